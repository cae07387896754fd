//! A pull that checks itself before it concludes anything: whatever went wrong with the rows on their way, nothing is lost.

use bytes::Bytes;
use redynamo::base::kind::Kind;
use redynamo::base::rng::Rng;
use redynamo::causality::expiry::Deadline;
use redynamo::model::{Draft, Fault, Ttl};

use super::key_ranges::live;
use super::real::{Flaw, Machine, Sync, refused};
use super::seeds::{Outcome, holds, is_caught};

const FLAWS: [Flaw; 5] = [
    Flaw::Skipped,
    Flaw::Twice,
    Flaw::CutOff,
    Flaw::Misplaced,
    Flaw::TakenForGone,
];

#[test]
fn whatever_becomes_of_rows_on_their_way_a_pull_that_checks_itself_loses_none() {
    for flaw in FLAWS {
        holds(&format!("{flaw:?}, checked"), 60, |seed| {
            pulled(seed, flaw, true)
        });
    }
}

#[test]
fn without_the_check_they_are_lost() {
    for flaw in FLAWS.into_iter().filter(|flaw| *flaw != Flaw::Twice) {
        is_caught(&format!("{flaw:?}, unchecked"), 20, |seed| {
            pulled(seed, flaw, false)
        });
    }
}

fn pulled(seed: u64, flaw: Flaw, checks: bool) -> Outcome {
    let (mut rng, [mine, theirs]) = (Rng::new(seed), [1, 2].map(Machine::new));
    for key in [&b"a"[..], b"b", b"c"] {
        let members = [3, 60, 700][rng.below(3) as usize];
        let mut from = 0;
        while from < members {
            let to = (from + [1, 7, 90][rng.below(3) as usize]).min(members);
            let (_, told) = theirs
                .run(|draft| add(draft, key, from, to))
                .map_err(refused)?;
            if rng.chance(0.5) {
                mine.apply(&told.expect("members were added"))
                    .map_err(refused)?;
            }
            from = to;
        }
    }
    let all = live(&theirs);
    // As long as something goes wrong nothing is joined; the network is bad for a while only.
    for tried in 0..6 {
        let mut sync = Sync::begin(&mine, &theirs).map_err(refused)?;
        (sync.page, sync.checks, sync.flaw) =
            (4 << 10, checks, (tried < 4).then(|| (flaw, rng.fork())));
        while sync.step(&mine, &theirs).map_err(refused)? {}
    }
    theirs.sync_from(&mine).map_err(refused)?;
    mine.sync_from(&theirs).map_err(refused)?;
    if live(&mine) == all && live(&theirs) == all {
        Ok(())
    } else {
        Err("lost")
    }
}

fn add(draft: &mut Draft, key: &[u8], from: u64, to: u64) -> Result<(), Fault> {
    draft.begin(key, Kind::Set)?;
    (from..to).try_for_each(|member| {
        let ttl = Ttl::Set(Deadline::Never);
        draft
            .put_element(key, Kind::Set, &member.to_be_bytes(), Bytes::new(), ttl)
            .map(drop)
    })
}

//! A sync verifies that all rows have arrived before it joins the peer's clock, so faults in transit lose no data.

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
fn a_sync_that_checks_for_missing_rows_loses_none_despite_transfer_faults() {
    for flaw in FLAWS {
        holds(&format!("{flaw:?}, checked"), 60, |seed| {
            pulled(seed, flaw, true)
        });
    }
}

#[test]
fn the_model_fails_if_a_sync_does_not_check_for_rows_lost_in_transfer() {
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
    // The first four syncs suffer faults and the last two do not. An incomplete sync must not join the clock.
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
    draft.open_key_for_write(key, Kind::Set)?;
    (from..to).try_for_each(|member| {
        let ttl = Ttl::Set(Deadline::Never);
        draft
            .put_element(key, Kind::Set, &member.to_be_bytes(), Bytes::new(), ttl)
            .map(drop)
    })
}

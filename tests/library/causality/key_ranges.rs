//! Syncs of large collections by digests of ever smaller key ranges. Replicas converge despite concurrent writes, and transfer
//! only the differing rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use redynamo::base::kind::Kind;
use redynamo::base::rng::Rng;
use redynamo::causality::expiry::Deadline;
use redynamo::causality::{Dot, Payload};
use redynamo::model::{Draft, Fault, RowKey, Ttl};

use super::real::{Machine, REGION, Sync, Told, refused};
use super::seeds::{Outcome, holds, is_caught};

/// The maximum bytes of rows in one sync message.
const PAGE: usize = 128 << 10;

const KEYS: [&[u8]; 2] = [b"a", b"b"];

/// The test oracle: every version created, with its row, and the versions that were replaced or removed.
#[derive(Default)]
struct Ghost {
    made: BTreeMap<Dot, Bytes>,
    gone: BTreeSet<Dot>,
}

impl Ghost {
    fn note(&mut self, told: &Told) {
        self.gone.extend(told.superseded());
        for (row, change) in &told.delta.rows {
            for version in &change.new {
                match &version.payload {
                    Payload::RangeTombstone(clear) => {
                        let of_key = self.made.iter().filter(|(dot, made)| {
                            clear.contains(**dot) && RowKey::belongs_to_key(made, row)
                        });
                        self.gone.extend(of_key.map(|(dot, _)| *dot));
                    }
                    _ => drop(self.made.insert(version.dot, row.clone())),
                }
            }
        }
    }

    fn judge(&self, live: &BTreeSet<Dot>) -> Outcome {
        let wanted: BTreeSet<Dot> = self
            .made
            .keys()
            .filter(|dot| !self.gone.contains(dot))
            .copied()
            .collect();
        if !wanted.is_subset(live) {
            Err("lost")
        } else if !live.is_subset(&wanted) {
            Err("resurrected")
        } else {
            Ok(())
        }
    }
}

fn add(draft: &mut Draft, key: &[u8], members: Range<u64>) -> Result<(), Fault> {
    draft.open_key_for_write(key, Kind::Set)?;
    for member in members {
        draft.put_element(
            key,
            Kind::Set,
            &name(member),
            Bytes::new(),
            Ttl::Set(Deadline::Never),
        )?;
    }
    Ok(())
}

fn remove(draft: &mut Draft, key: &[u8], members: Range<u64>) -> Result<(), Fault> {
    members.into_iter().try_for_each(|member| {
        draft
            .remove_element(key, Kind::Set, &name(member))
            .map(drop)
    })
}

/// Hashes a member's number into its name, so that consecutive members are scattered.
fn name(member: u64) -> [u8; 8] {
    member.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

/// Returns the dots of all visible versions, excluding range tombstones.
pub fn live(machine: &Machine) -> BTreeSet<Dot> {
    let Some(copied) = machine.replica.reader().copy_region(REGION).unwrap() else {
        return BTreeSet::new();
    };
    let mut dots = BTreeSet::new();
    for (_, cell) in copied.rows.map(Result::unwrap) {
        let content = cell
            .versions()
            .iter()
            .filter(|version| !matches!(version.payload, Payload::RangeTombstone(_)));
        dots.extend(content.map(|version| version.dot));
    }
    dots
}

#[test]
fn large_sets_converge_with_observed_remove_semantics() {
    holds("stretches", 40, |seed| diverge(seed, false));
}

#[test]
fn the_model_fails_if_a_sync_skips_a_differing_key_range() {
    is_caught("stretches, one skipped", 10, |seed| diverge(seed, true));
}

/// Runs two replicas that exchange data only through syncs, while both take writes.
fn diverge(seed: u64, skips: bool) -> Outcome {
    let mut rng = Rng::new(seed);
    let machines = Machine::some(2);
    let mut ghost = Ghost::default();
    let mut syncs: Vec<(usize, Sync)> = Vec::new();
    for _ in 0..120 {
        let me = rng.below(2) as usize;
        if rng.chance(0.25) {
            let key = KEYS[rng.below(2) as usize];
            let first = rng.below(1_500);
            let members = first..first + [1, 3, 40, 400][rng.below(4) as usize];
            let (_, told) = machines[me]
                .run(|draft| match rng.below(20) {
                    0..=12 => add(draft, key, members),
                    13..=18 => remove(draft, key, members),
                    _ => draft.remove(key).map(drop),
                })
                .map_err(refused)?;
            told.iter().for_each(|told| ghost.note(told));
        } else if syncs.is_empty() || rng.chance(0.1) {
            let mut sync = Sync::begin(&machines[me], &machines[1 - me]).map_err(refused)?;
            (sync.skips, sync.page) = (skips, 8 << rng.below(14));
            syncs.push((me, sync));
        } else {
            let at = rng.below(syncs.len() as u64) as usize;
            let (me, sync) = &mut syncs[at];
            if !sync
                .step(&machines[*me], &machines[1 - *me])
                .map_err(refused)?
            {
                syncs.swap_remove(at);
            }
        }
    }
    for me in [0, 1, 0, 1] {
        machines[me].sync_from(&machines[1 - me]).map_err(refused)?;
    }
    let (mine, theirs) = (live(&machines[0]), live(&machines[1]));
    if mine == theirs {
        ghost.judge(&mine)
    } else {
        Err("diverged")
    }
}

/// Lost messages and aborted syncs leave gaps in collections. Mixed sizes make key ranges uneven and page boundaries arbitrary.
#[test]
fn a_sync_fetches_all_missing_elements_of_collections() {
    holds("parts of collections", 300, parts);
}

fn parts(seed: u64) -> Outcome {
    let (mut rng, [mine, theirs]) = (Rng::new(seed), [1, 2].map(Machine::new));
    for key in 0..1 + rng.below(4) {
        let key = [b'a' + key as u8];
        let members = [100, 1_000, 4_000][rng.below(3) as usize];
        let mut from = 0;
        while from < members {
            let to = (from + [1, 5, 40, 300][rng.below(4) as usize]).min(members);
            let (_, told) = theirs
                .run(|draft| add_as_named(draft, &key, from..to))
                .map_err(refused)?;
            if rng.chance(0.5) {
                mine.apply(&told.expect("members were added"))
                    .map_err(refused)?;
            }
            from = to;
        }
    }
    let all = live(&theirs);
    let mut sync = Sync::begin(&mine, &theirs).map_err(refused)?;
    sync.page = 16 << 10;
    while sync.step(&mine, &theirs).map_err(refused)? {}
    // Sync in reverse too: a row that the first sync missed would be deleted from the source.
    theirs.sync_from(&mine).map_err(refused)?;
    if all.is_subset(&live(&mine)) && all.is_subset(&live(&theirs)) {
        Ok(())
    } else {
        Err("lost")
    }
}

/// Adds set members whose names sort in numeric order.
fn add_as_named(draft: &mut Draft, key: &[u8], members: Range<u64>) -> Result<(), Fault> {
    draft.open_key_for_write(key, Kind::Set)?;
    for member in members {
        let name = member.to_be_bytes();
        draft.put_element(
            key,
            Kind::Set,
            &name,
            Bytes::new(),
            Ttl::Set(Deadline::Never),
        )?;
    }
    Ok(())
}

#[test]
fn syncing_a_large_set_transfers_only_the_differing_members() {
    const MEMBERS: u64 = 200_000;
    let [mine, theirs, new] = [1, 2, 3].map(Machine::new);
    for first in (0..MEMBERS).step_by(5_000) {
        let (_, told) = theirs
            .run(|draft| add(draft, b"a", first..first + 5_000))
            .unwrap();
        mine.apply(&told.unwrap()).unwrap();
    }
    let change = |change: &dyn Fn(&mut Draft) -> Result<(), Fault>| {
        drop(theirs.run(|draft| change(draft)).unwrap())
    };

    change(&|draft| add(draft, b"a", MEMBERS..MEMBERS + 1));
    let one = mine.sync_counted(&theirs).unwrap();
    println!("one row differs: {one:?}");
    assert_eq!(one.rows, 1);
    assert!(
        one.bytes < 8 << 10 && (one.read as u64) < MEMBERS * 5 / 4,
        "{one:?}"
    );

    change(&|draft| (0..50).try_for_each(|n| add(draft, b"a", n * 1_000..n * 1_000 + 1)));
    change(&|draft| (50..100).try_for_each(|n| remove(draft, b"a", n * 1_000..n * 1_000 + 1)));
    let hundred = mine.sync_counted(&theirs).unwrap();
    println!("a hundred differ: {hundred:?}");
    assert_eq!(hundred.rows, 50);
    assert!(
        hundred.bytes < 128 << 10 && (hundred.read as u64) < MEMBERS * 3,
        "{hundred:?}"
    );
    assert_eq!(live(&mine).len() as u64, MEMBERS - 49);

    // A nearly empty replica fetches all rows without comparing digests.
    new.run(|draft| add(draft, b"a", 0..1)).unwrap();
    let all = new.sync_counted(&theirs).unwrap();
    println!("all differ: {all:?}");
    assert_eq!(all.rows as u64, MEMBERS - 49);
    assert!(
        all.longest < 200 && all.read <= all.questions && all.largest < PAGE + 200,
        "{all:?}"
    );
    let none = theirs.sync_counted(&Machine::new(4)).unwrap();
    assert!(none.bytes < 8 << 10, "{none:?}");
}

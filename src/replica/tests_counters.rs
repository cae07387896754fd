//! Tests counters in collections under message loss, syncs, restarts and purges. An increment must count unless a replica that
//! had seen it deleted its field or key.

use super::collections::{World, sweep};
use super::*;
use redynamo_causality::counter::counter_share_of;
use redynamo_model::KeyReader;

const KEY: &[u8] = b"a";
/// The number of hash fields. It exceeds `WALKED`, so deleting the hash writes its counter tombstones later instead of at once.
const FIELDS: u64 = 90;

struct Increment {
    field: String,
    dot: Dot,
    /// The first dot of the counter share that this increment belongs to.
    run: Dot,
    by: i64,
    removed: bool,
}

/// Replicas with a hash of counters, and the history of increments.
struct Counters {
    world: World,
    counted: Vec<Increment>,
}

impl Counters {
    fn new(seed: u64) -> Counters {
        Counters {
            world: World::new(seed),
            counted: Vec::new(),
        }
    }

    fn step(&mut self) {
        let (me, what) = (self.world.rng.below(3) as usize, self.world.rng.below(24));
        match what {
            0..=8 => self.count(me),
            9 => self.remove(me, None),
            10..=11 => {
                let field = self.world.rng.below(FIELDS).to_string();
                self.remove(me, Some(field));
            }
            more => self.world.go_on(me, 12 + more % 8),
        }
    }

    /// Increments several random fields.
    fn count(&mut self, me: usize) {
        for _ in 0..self.world.rng.below(24) {
            let field = self.world.rng.below(FIELDS).to_string();
            let by = self.world.rng.below(9) as i64 - 3;
            let (_, outgoing) = run(&self.world.replicas[me], |draft| {
                draft.open_key_for_write(KEY, Kind::Hash)?;
                Ok(draft
                    .increment_element(KEY, Kind::Hash, field.as_bytes(), by)
                    .unwrap())
            })
            .unwrap();
            let delta = outgoing.unwrap().0;
            let version = delta
                .rows
                .iter()
                .flat_map(|(_, change)| &change.new)
                .find(|version| counter_share_of(version).is_some());
            let (dot, run) = (
                version.unwrap().dot,
                version.and_then(counter_share_of).unwrap().0,
            );
            self.counted.push(Increment {
                field,
                dot,
                run,
                by,
                removed: false,
            });
            self.world.broadcast(me, delta);
        }
    }

    /// Deletes one field, or the whole key if `field` is `None`.
    fn remove(&mut self, me: usize, field: Option<String>) {
        let (replica, known) = (&self.world.replicas[me], clock(&self.world.replicas[me]));
        let (there, outgoing) = match &field {
            Some(field) => run(replica, |draft| {
                draft.remove_element(KEY, Kind::Hash, field.as_bytes())
            })
            .unwrap(),
            None => run(replica, |draft| draft.remove(KEY)).unwrap(),
        };
        if there {
            // A replica that has seen a counter share's total has implicitly seen all earlier increments of that share.
            let seen: BTreeMap<Dot, u64> = self
                .counted
                .iter()
                .filter(|one| known.contains(one.dot))
                .fold(BTreeMap::new(), |mut seen, one| {
                    let latest = seen.entry(one.run).or_default();
                    *latest = one.dot.counter.max(*latest);
                    seen
                });
            let goes =
                |one: &&mut Increment| field.as_ref().is_none_or(|field| *field == one.field);
            let known = |one: &&mut Increment| {
                seen.get(&one.run)
                    .is_some_and(|latest| one.dot.counter <= *latest)
            };
            self.counted
                .iter_mut()
                .filter(goes)
                .filter(known)
                .for_each(|one| one.removed = true);
        }
        outgoing
            .into_iter()
            .for_each(|(delta, _)| self.world.broadcast(me, delta));
    }

    /// Returns the expected value of each field.
    fn wanted(&self) -> BTreeMap<String, i64> {
        let mut wanted = BTreeMap::new();
        let left = self.counted.iter().filter(|one| !one.removed);
        left.for_each(|one| *wanted.entry(one.field.clone()).or_default() += one.by);
        wanted
    }

    fn shown(&self, of: usize) -> BTreeMap<String, i64> {
        let mut shown = BTreeMap::new();
        let view = self.world.replicas[of].with_region_view(REGION, 0, |view| {
            let Some(held) = view.open_collection(KEY, Kind::Hash)? else {
                return Ok(());
            };
            view.for_each_element(KEY, held, |element| {
                let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
                shown.insert(
                    text(&element.name),
                    text(&element.visible_value(0)).parse().unwrap(),
                );
                Ok::<(), Fault>(())
            })
        });
        view.unwrap();
        shown
    }
}

#[test]
fn deleting_a_hash_field_discards_only_the_increments_that_the_deleting_replica_saw() {
    check_increments(0..6);
}

fn check_increments(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut counters = Counters::new(seed);
        (0..150).for_each(|_| counters.step());
        for _ in 0..4 {
            (0..3).for_each(|of| sweep(&counters.world.replicas[of]));
            (0..3).for_each(|of| counters.world.forget(of));
            for (to, from) in [(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)] {
                counters.world.sync(to, from);
            }
        }
        for of in 0..3 {
            counters.world.check_facts(of);
            assert_eq!(
                counters.shown(of),
                counters.wanted(),
                "seed {seed}, replica {of}"
            );
        }
    }
}

mod long {
    #[test]
    #[ignore = "long: a minute of CPU"]
    fn replicas_match_the_reference_model_over_a_long_run_of_random_seeds() {
        super::check_increments(6..60);
    }
}

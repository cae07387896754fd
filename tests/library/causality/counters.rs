//! Rule 3 (counters): every increment counts once, despite concurrent SET, DEL and PUT. The oracle tracks the increments in each
//! version of a counter share, so it knows exactly which ones a reset removed.

use std::collections::{BTreeMap, BTreeSet};

use redynamo::base::rng::Rng;
use redynamo::causality::context::Context;
use redynamo::causality::counter::{
    CancelledIncrements, cancelled_by_replacing, cancelled_by_versions, counter_share_of, net_total,
};
use redynamo::causality::{Cell, Clock, CounterShare, Dot, Payload, Stamp, Value, Version};

use super::seeds::{Outcome, holds, is_caught};
use super::world::{Delta, Replica, Sweeping, below, broadcast, converge, other, pair, take};

const ROW: (u8, u8) = (0, 0);

/// How an actor's share of a counter is identified and extended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Runs {
    /// Correct: a counter share is identified by its first dot, and extended until it is superseded.
    FirstDot,
    /// Wrong: each actor has one permanent counter share, which restarts at 0 if its version is missing.
    ActorFromZero,
    /// Wrong after a replica drops its data: each actor has one permanent counter share, which resumes from the last recorded
    /// sum.
    ActorFromSeen,
}

/// How the counter sums recorded by concurrent SETs and DELs are merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sight {
    /// Correct: among all live values and counter tombstones, the record with the later dot wins.
    LaterDot,
    /// Wrong: the record with the larger counter sum wins.
    LargerSum,
    /// Wrong: only the counter sums recorded by the winning value are used.
    WinnerOnly,
}

/// The number of owners. They have the lowest replica indexes.
const OWNERS: usize = 3;

/// The index of the stand-in, which drops its data after W owners have synced from it.
const STAND_IN: usize = 3;

/// Whether and how the stand-in drops its data after a handoff.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Forgets {
    Never,
    /// Correct: the stand-in records its last dot when it drops its data, and never extends an older counter share.
    Marked,
    /// Wrong: the stand-in extends counter shares from before it dropped its data.
    Unmarked,
}

/// When a counter tombstone may be garbage-collected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tombstones {
    Stay,
    /// Correct: a tombstone is collected only when all conditions of rule 3 (counters) hold.
    WholeRule,
    /// Wrong: a tombstone is collected as soon as every owner has it.
    AllHaveIt,
    /// Wrong: only owners are checked for live counter shares before a tombstone is collected.
    OwnersAsked,
}

#[derive(Debug, Clone, Copy)]
struct Rules {
    runs: Runs,
    sight: Sight,
    forgets: Forgets,
    tombstones: Tombstones,
    /// Whether DEL also writes a range tombstone, whose hidden rows are purged later.
    clears: bool,
}

const RIGHT: Rules = Rules {
    runs: Runs::FirstDot,
    sight: Sight::LaterDot,
    forgets: Forgets::Never,
    tombstones: Tombstones::Stay,
    clears: false,
};

#[test]
fn every_counter_increment_is_applied_exactly_once() {
    holds("counter", 400, |seed| count(seed, RIGHT));
    holds("counter, clears", 400, |seed| {
        count(
            seed,
            Rules {
                clears: true,
                ..RIGHT
            },
        )
    });
}

#[test]
fn every_increment_counts_once_when_a_stand_in_drops_its_data() {
    holds("counter, forgets", 400, |seed| {
        count(
            seed,
            Rules {
                forgets: Forgets::Marked,
                ..RIGHT
            },
        )
    });
}

#[test]
fn every_increment_counts_once_when_tombstones_are_collected() {
    let rules = Rules {
        tombstones: Tombstones::WholeRule,
        ..RIGHT
    };
    holds("counter, voids go", 400, |seed| count(seed, rules));
    holds("counter, voids go, clears", 400, |seed| {
        count(
            seed,
            Rules {
                clears: true,
                ..rules
            },
        )
    });
    holds("counter, voids go, forgets", 400, |seed| {
        count(
            seed,
            Rules {
                forgets: Forgets::Marked,
                ..rules
            },
        )
    });
}

#[test]
fn the_model_fails_if_a_deleted_or_dropped_counter_share_is_reused() {
    is_caught("counter, run by actor from zero", 20, |seed| {
        count(
            seed,
            Rules {
                runs: Runs::ActorFromZero,
                ..RIGHT
            },
        )
    });
    let rules = Rules {
        runs: Runs::ActorFromSeen,
        forgets: Forgets::Marked,
        ..RIGHT
    };
    is_caught("counter, run by actor, forgets", 100, |seed| {
        count(seed, rules)
    });
    is_caught("counter, run goes on after forgetting", 800, |seed| {
        count(
            seed,
            Rules {
                forgets: Forgets::Unmarked,
                ..RIGHT
            },
        )
    });
}

#[test]
fn the_model_fails_if_concurrent_counter_resets_are_merged_incorrectly() {
    is_caught("counter, larger sum wins", 100, |seed| {
        count(
            seed,
            Rules {
                sight: Sight::LargerSum,
                ..RIGHT
            },
        )
    });
    is_caught("counter, seen of the winner only", 100, |seed| {
        count(
            seed,
            Rules {
                sight: Sight::WinnerOnly,
                ..RIGHT
            },
        )
    });
}

#[test]
fn the_model_fails_if_a_counter_tombstone_is_collected_too_early() {
    is_caught("counter, void goes when all have it", 800, |seed| {
        count(
            seed,
            Rules {
                tombstones: Tombstones::AllHaveIt,
                ..RIGHT
            },
        )
    });
}

/// Random histories rarely reach this case: a stand-in misses one tombstone, receives the next, and still holds the counter share
/// that both refer to.
#[test]
fn a_counter_tombstone_is_kept_while_a_non_owner_holds_deleted_increments() {
    let spoiled = |tombstones| {
        let mut world = World::new(Rules {
            tombstones,
            ..RIGHT
        });
        let increment = world.increment(STAND_IN, 5);
        (0..OWNERS).for_each(|owner| world.replicas[owner].apply(&increment));
        let missed = world.replace(0, None);
        (1..OWNERS).for_each(|owner| world.replicas[owner].apply(&missed));
        let heard = world.replace(0, None);
        (1..=STAND_IN).for_each(|to| world.replicas[to].apply(&heard));
        let gone = world.let_tombstones_go(0);
        world.increment(STAND_IN, 1);
        gone.into_iter().for_each(|gone| {
            world
                .replicas
                .iter_mut()
                .for_each(|replica| replica.apply(&gone))
        });
        converge(&mut world.replicas).unwrap();
        let cell = world.replicas[0].visible(ROW);
        world.value(&cell) != world.wanted(&cell)
    };
    assert!(
        spoiled(Tombstones::OwnersAsked),
        "what DEL took away is back"
    );
    assert!(!spoiled(Tombstones::WholeRule));
}

/// The replicas and the oracle's state for one random history.
struct World {
    rules: Rules,
    replicas: Vec<Replica>,
    network: Vec<(usize, Delta)>,
    /// The stand-in's dot counter when it last dropped its data.
    forgot: u64,
    /// The amount of each increment.
    added: Vec<i64>,
    /// The increments included in each version of a counter share.
    holds: BTreeMap<Dot, BTreeSet<usize>>,
    /// Increments that a SET, DEL or PUT had seen.
    removed: BTreeSet<usize>,
    /// Contexts that clients hold.
    contexts: Vec<Context>,
}

fn count(seed: u64, rules: Rules) -> Outcome {
    let mut rng = Rng::new(seed);
    let mut world = World::new(rules);
    for _ in 0..80 {
        world.step(&mut rng);
    }
    converge(&mut world.replicas)?;
    if rules.tombstones == Tombstones::WholeRule {
        while let Some(delta) = world.let_tombstones_go(0) {
            world
                .replicas
                .iter_mut()
                .for_each(|replica| replica.apply(&delta));
        }
        world.only_needed_tombstones_are_left()?;
    }
    let cell = world.replicas[0].visible(ROW);
    if world.value(&cell) == world.wanted(&cell) {
        Ok(())
    } else {
        Err("wrong")
    }
}

impl World {
    fn new(rules: Rules) -> Self {
        let sweeping = if rules.clears {
            Sweeping::Later
        } else {
            Sweeping::AtOnce
        };
        let replicas = (0..=STAND_IN as u64)
            .map(|actor| Replica {
                sweeping,
                ..Replica::new(actor)
            })
            .collect();
        World {
            rules,
            replicas,
            network: Vec::new(),
            forgot: 0,
            added: Vec::new(),
            holds: BTreeMap::new(),
            removed: BTreeSet::new(),
            contexts: Vec::new(),
        }
    }

    fn step(&mut self, rng: &mut Rng) {
        let me = below(rng, self.replicas.len());
        let delta = match rng.below(100) {
            0..35 => Some(self.increment(me, [1, 2, 3, -1, -2][below(rng, 5)])),
            35..45 => {
                // Use few SETs when tombstones are collected: overwriting a tombstone would mask its premature collection.
                let set = rng.chance(if self.rules.tombstones == Tombstones::Stay {
                    0.5
                } else {
                    0.05
                });
                Some(self.replace(me, set.then(|| 1000 + i128::from(rng.below(8000)))))
            }
            45..47 => {
                self.contexts.push(Context::from_versions(
                    self.replicas[me].visible(ROW).versions(),
                ));
                None
            }
            47..49 => self.put(rng, me),
            49..75 => {
                if let Some((to, delta)) = take(rng, &mut self.network)
                    && rng.chance(0.6)
                {
                    self.replicas[to].apply(&delta);
                }
                None
            }
            75..85 => {
                let (me, peer) = pair(&mut self.replicas, me, other(rng, me, STAND_IN + 1));
                me.sync_from(peer);
                None
            }
            85..90 if self.rules.forgets != Forgets::Never && me == STAND_IN => {
                self.forget(rng);
                None
            }
            90..97 => self.let_tombstones_go(me),
            97..99 => {
                self.replicas[me].sweep(ROW.0);
                None
            }
            _ => None,
        };
        if let Some(delta) = delta {
            broadcast(&mut self.network, me, STAND_IN + 1, &delta);
        }
    }

    /// Runs INCRBY on replica `me`.
    fn increment(&mut self, me: usize, by: i64) -> Delta {
        self.added.push(by);
        let mut held = BTreeSet::from([self.added.len() - 1]);
        let replica = &mut self.replicas[me];
        let cell = replica.visible(ROW);
        let own = own_versions(
            &cell,
            replica,
            if self.rules.forgets == Forgets::Marked {
                self.forgot
            } else {
                0
            },
        );
        let last = own.iter().max_by_key(|(_, version)| version.dot.counter);
        let (first, sum) = match (last, self.rules.runs) {
            (Some((run, version)), _) => {
                held.extend(&self.holds[&version.dot]);
                (
                    Some(*run),
                    counter_share_of(version).map_or(0, |(_, run)| run.sum),
                )
            }
            (None, Runs::FirstDot) => (None, 0),
            (None, Runs::ActorFromZero) => (Some(Dot::new(replica.actor, 0)), 0),
            (None, Runs::ActorFromSeen) => {
                let name = Dot::new(replica.actor, 0);
                (
                    Some(name),
                    cancelled_by_versions(cell.versions().iter())
                        .dot_counter_and_sum(name)
                        .map_or(0, |(_, sum)| sum),
                )
            }
        };
        let superseded = own
            .iter()
            .filter(|(run, _)| Some(*run) == first)
            .map(|(_, version)| version.dot)
            .collect();
        let delta = replica.commit(
            ROW,
            Payload::Share(CounterShare::new(first, sum + i128::from(by))),
            superseded,
        );
        self.holds
            .extend(delta.dots().map(|dot| (dot, held.clone())));
        delta
    }

    /// Runs SET with the value `base`, or DEL if it is `None`.
    fn replace(&mut self, me: usize, base: Option<i128>) -> Delta {
        let cell = self.replicas[me].visible(ROW);
        let seen = self.sees_replacing(&cell);
        self.removed
            .extend(cell.dots().filter_map(|dot| self.holds.get(&dot)).flatten());
        let replica = &mut self.replicas[me];
        match base {
            None if self.rules.clears => {
                let clear = Some(replica.clock.clone()); // read before the counter tombstone gets its dot
                let dot = replica.next_dot();
                replica.commit_at(
                    ROW,
                    Stamp::first_in_ms(dot.counter),
                    Payload::CounterTombstone(seen),
                    Vec::new(),
                    dot,
                    clear,
                )
            }
            None => replica.commit(ROW, Payload::CounterTombstone(seen), cell.dots().collect()),
            Some(base) => replica.commit(ROW, value(base, seen), cell.dots().collect()),
        }
    }

    /// Runs PUT with the causal context of a random earlier read.
    fn put(&mut self, rng: &mut Rng, me: usize) -> Option<Delta> {
        let Context { dots, seen, .. } = rng.pick(&self.contexts)?.clone();
        self.removed
            .extend(dots.iter().filter_map(|dot| self.holds.get(dot)).flatten());
        Some(self.replicas[me].commit(ROW, value(rng.below(1000).into(), seen), dots))
    }

    /// Drops the stand-in's data after W owners have synced from it. Its next sync may be from the owner that was left out.
    fn forget(&mut self, rng: &mut Rng) {
        let unreachable = below(rng, OWNERS);
        for owner in (0..OWNERS).filter(|owner| *owner != unreachable) {
            let (owner, stand_in) = pair(&mut self.replicas, owner, STAND_IN);
            owner.sync_from(stand_in);
        }
        let stand_in = &mut self.replicas[STAND_IN];
        self.forgot = stand_in.counter;
        stand_in.rows.clear();
        stand_in.clears.clear();
        stand_in.clock = Clock::new();
        if rng.chance(0.5) {
            let (stand_in, owner) = pair(&mut self.replicas, STAND_IN, below(rng, OWNERS));
            stand_in.sync_from(owner);
        }
    }

    fn let_tombstones_go(&mut self, me: usize) -> Option<Delta> {
        let cell = self.replicas[me].visible(ROW);
        let may_go = |version: &&Version| match (&version.payload, self.rules.tombstones) {
            (Payload::CounterTombstone(_), Tombstones::AllHaveIt) => self.replicas[..OWNERS]
                .iter()
                .all(|owner| owner.clock.contains(version.dot)),
            (Payload::CounterTombstone(seen), Tombstones::WholeRule | Tombstones::OwnersAsked) => {
                self.is_spent(version.dot, seen)
            }
            _ => false,
        };
        let spent: Vec<Dot> = cell
            .versions()
            .iter()
            .filter(may_go)
            .map(|version| version.dot)
            .collect();
        (!spent.is_empty()).then(|| self.replicas[me].remove_dots(ROW, spent))
    }

    /// Checks that, after convergence, every remaining counter tombstone refers to a live counter share.
    fn only_needed_tombstones_are_left(&self) -> Outcome {
        let cell = self.replicas[0].visible(ROW);
        let lives = |run: Dot| {
            cell.versions()
                .iter()
                .filter_map(counter_share_of)
                .any(|(name, _)| name == run)
        };
        let needed = |version: &Version| match &version.payload {
            Payload::CounterTombstone(seen) => seen.iter().any(|(run, ..)| lives(*run)),
            _ => true,
        };
        if cell.versions().iter().all(needed) {
            Ok(())
        } else {
            Err("void kept for nothing")
        }
    }

    /// Returns whether a counter tombstone can be collected: every owner and every actor that it names has it, every owner has
    /// all dots that those actors have issued, and none of them holds a live version of a named share.
    fn is_spent(&self, counter_tombstone: Dot, seen: &CancelledIncrements) -> bool {
        let named = |replica: &&Replica| seen.iter().any(|(run, ..)| run.actor == replica.actor);
        let (owners, stand_in) = self.replicas.split_at(OWNERS);
        let mut issued = Clock::new();
        self.replicas.iter().filter(named).for_each(|replica| {
            issued.add_interval(replica.actor, 1, replica.counter);
        });
        let named_stand_in = || stand_in.iter().filter(named);
        let holds_run = |replica: &Replica| {
            let cell = replica.visible(ROW);
            cell.versions()
                .iter()
                .filter_map(counter_share_of)
                .any(|(run, _)| seen.dot_counter_and_sum(run).is_some())
        };
        owners
            .iter()
            .chain(named_stand_in())
            .all(|replica| replica.clock.contains(counter_tombstone))
            && owners
                .iter()
                .all(|owner| owner.clock.covers(&issued) && !holds_run(owner))
            && (self.rules.tombstones == Tombstones::OwnersAsked
                || !named_stand_in().any(holds_run))
    }

    fn sees_replacing(&self, cell: &Cell) -> CancelledIncrements {
        let mut seen = self.sees(cell);
        let own = cell
            .versions()
            .iter()
            .filter_map(|version| Some((counter_share_of(version)?, version.dot.counter)));
        match self.rules.sight {
            Sight::LargerSum => own.for_each(|((run, state), counter)| {
                note_larger(&mut seen, run, counter, state.sum)
            }),
            _ => seen = cancelled_by_replacing(cell.versions().iter()),
        }
        seen
    }

    fn sees(&self, cell: &Cell) -> CancelledIncrements {
        let versions = cell.versions();
        match self.rules.sight {
            Sight::LaterDot => cancelled_by_versions(versions.iter()),
            Sight::WinnerOnly => winner(cell).map_or_else(
                || cancelled_by_versions(versions.iter()),
                |value| value.seen.clone(),
            ),
            Sight::LargerSum => {
                let mut seen = CancelledIncrements::default();
                for version in versions {
                    cancelled_by_versions([version].into_iter())
                        .iter()
                        .for_each(|(run, counter, sum)| {
                            note_larger(&mut seen, *run, *counter, *sum)
                        });
                }
                seen
            }
        }
    }

    /// Returns the counter value that a client reads.
    fn value(&self, cell: &Cell) -> i128 {
        base(cell) + net_total(cell.versions().iter(), &self.sees(cell)).unwrap_or(0)
    }

    /// Returns the counter value that the oracle expects.
    fn wanted(&self, cell: &Cell) -> i128 {
        let counted = (0..self.added.len()).filter(|increment| !self.removed.contains(increment));
        base(cell)
            + counted
                .map(|increment| i128::from(self.added[increment]))
                .sum::<i128>()
    }
}

/// Returns the live versions of the counter shares that `replica` has started since it last dropped its data.
fn own_versions<'a>(cell: &'a Cell, replica: &Replica, forgot: u64) -> Vec<(Dot, &'a Version)> {
    let runs = cell
        .versions()
        .iter()
        .filter_map(|version| Some((counter_share_of(version)?.0, version)));
    runs.filter(|(run, _)| run.actor == replica.actor && (run.counter > forgot || run.counter == 0))
        .collect()
}

fn value(base: i128, seen: CancelledIncrements) -> Payload {
    Payload::Value(Value {
        seen,
        ..Value::without_expiry(base.to_string().into())
    })
}

/// Returns the sibling that GET shows.
fn winner(cell: &Cell) -> Option<&Value> {
    let values = cell
        .versions()
        .iter()
        .filter_map(|version| match &version.payload {
            Payload::Value(value) => Some(((version.stamp, version.dot), value)),
            _ => None,
        });
    values
        .max_by_key(|(order, _)| *order)
        .map(|(_, value)| value)
}

fn base(cell: &Cell) -> i128 {
    winner(cell).map_or(0, |value| {
        std::str::from_utf8(value.data.inline_bytes())
            .unwrap()
            .parse()
            .unwrap()
    })
}

/// Merges incorrectly on purpose: keeps the larger sum of a counter share instead of the later one.
fn note_larger(seen: &mut CancelledIncrements, run: Dot, counter: u64, sum: i128) {
    if seen
        .dot_counter_and_sum(run)
        .is_none_or(|(_, known)| known < sum)
    {
        seen.retain(|name| name != run);
        seen.record_share_total(run, counter, sum);
    }
}

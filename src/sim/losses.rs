//! What nodes may forget, and when.
//!
//! An acknowledged write, deletion or clear is known to W replicas, and so outlives that W − 1 of them forget it: a power
//! cut takes an unsynced end, a disk is replaced by an empty one or by an older state of itself. Once each of what they
//! knew is known to W replicas again, and the node that forgot counts in quorums again, it is as if nothing had happened,
//! and others may forget. So the bound is: *at any time at most W − 1 nodes have forgotten something that is not healed*,
//! W the least that any command asks for, or all owners where there are fewer. Beyond it losses would be nobody's fault.
//!
//! What is healed is judged from outside, by what every replica holds, not by time: cuts and pauses may put it off for as
//! long as they last. A dot that nobody knows any more was never acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use super::world::{MachineRole, World};
use crate::base::id::{Db, Partition, Region};
use crate::causality::{Clock, Dot};
use crate::model::RowKey;
use crate::replica::Replica;
use crate::storage::Space;

/// What replicas knew when they forgot, by node, until that is healed.
#[derive(Debug, Default)]
pub struct Losses(BTreeMap<usize, Vec<Knowledge>>);

/// What a replica knows, by region.
type Knowledge = BTreeMap<Region, Known>;

/// What a replica knows of a region: what it has seen, and what of that is there.
#[derive(Debug, Default)]
struct Known {
    seen: Clock,
    live: BTreeSet<Dot>,
}

impl World {
    /// Whether node `at` may lose its data now. If so the loss is recorded, and must happen at
    /// once.
    pub fn forgets(&self, at: usize) -> bool {
        let Some(lost) = self.knowledge(at) else {
            return false;
        };
        self.heal_losses();
        let mut losses = self.losses.lock();
        let others = losses.0.keys().filter(|other| **other != at).count();
        let may = others
            < self
                .config
                .may_forget()
                .min(self.least_owners().saturating_sub(1));
        if may {
            losses.0.entry(at).or_default().push(lost);
        }
        may
    }

    /// How many own the region that has the fewest owners, as any node sees it: where some have left, W is no more.
    fn least_owners(&self) -> usize {
        let nodes = (0..self.len()).filter_map(|at| self.node(at));
        let least = nodes.filter_map(|(node, _)| {
            let ring = node.coordinator.view.load().ring.clone();
            let regions = ring.partitions().iter().flat_map(|at| {
                [0, 1].map(|db| Region {
                    db: Db(db),
                    partition: at,
                })
            });
            regions.map(|region| ring.owner_count(region)).min()
        });
        least.min().unwrap_or_default()
    }

    /// Records the loss of all that a running node holds. False if that cannot be determined now.
    pub(super) fn takes_along(&self, at: usize) -> bool {
        let Some(lost) = self.knowledge(at) else {
            return false;
        };
        self.losses.lock().0.entry(at).or_default().push(lost);
        true
    }

    /// Takes off the list what has healed.
    fn heal_losses(&self) {
        if self.losses.lock().0.is_empty() {
            return;
        }
        // Of one that is down, or in the middle of a write, nobody can say what it knows.
        let all: Option<Vec<Knowledge>> = self
            .members()
            .into_iter()
            .map(|at| self.knowledge(at))
            .collect();
        let Some(all) = all else { return };
        let need = |db| self.config.quorums_of(db).2;
        // A removed node that is still running goes on acknowledging writes.
        let stays = |at: usize| {
            !self.is_removed(at) && self.node(at).is_some_and(|(node, _)| node.health().votes)
        };
        let counts = |at: &usize| self.part(*at) == MachineRole::Gone || stays(*at);
        self.losses.lock().0.retain(|at, lost| {
            !counts(at) || !lost.iter().all(|lost| is_healed(lost, &all, &need))
        });
    }

    /// What a node that is up knows, if all of that is in its store.
    fn knowledge(&self, at: usize) -> Option<Knowledge> {
        let (node, _) = self.node(at)?;
        let replica = node.replica();
        let committer = replica.committer();
        if committer.committed() != committer.last() {
            return None;
        }
        replica
            .regions()
            .map(|region| Some((region, Known::of(replica, region)?)))
            .collect()
    }
}

impl Known {
    fn of(replica: &Replica, region: Region) -> Option<Known> {
        let (snapshot, _) = replica.anti_entropy().snapshot(region).ok()?;
        let mut seen = snapshot.clock;
        let clear = snapshot.clear.unwrap_or_default();
        let Partition(at) = region.partition;
        let tokens = replica.partitions().tokens(Partition(at))?;
        let bounds = (
            RowKey::bound(region.db, tokens.start().raw()),
            RowKey::bound(region.db, tokens.end().raw() + 1),
        );
        let rows = replica
            .store()
            .range(Space::Data, &bounds.0, &bounds.1, usize::MAX)
            .ok()?;
        let cells = rows
            .into_iter()
            .filter_map(|(row, _)| replica.reader().cell(region, &row).ok());
        let live = cells
            .flat_map(|cell| cell.dots().collect::<Vec<_>>())
            .filter(|dot| !clear.contains(*dot))
            .collect();
        seen.join(&clear);
        Some(Known { seen, live })
    }
}

/// Whether all that was lost is known to as many replicas as its database needs, or to nobody.
fn is_healed(lost: &Knowledge, all: &[Knowledge], need: &dyn Fn(Db) -> usize) -> bool {
    lost.iter().all(|(region, lost)| {
        let need = need(region.db);
        let now: Vec<&Known> = all.iter().filter_map(|known| known.get(region)).collect();
        dots(&lost.seen).all(|dot| {
            if lost.live.contains(&dot) {
                let seen = now.iter().filter(|known| known.seen.contains(dot)).count();
                seen == 0 || seen >= need
            } else {
                // That it is gone is known where it was seen and is not.
                let gone = |known: &&&Known| known.seen.contains(dot) && !known.live.contains(&dot);
                !now.iter().any(|known| known.live.contains(&dot))
                    || now.iter().filter(gone).count() >= need
            }
        })
    })
}

fn dots(clock: &Clock) -> impl Iterator<Item = Dot> + '_ {
    clock.iter().flat_map(|(actor, spans)| {
        spans.iter().flat_map(move |(low, high)| {
            (*low..=*high).map(move |counter| Dot::new(actor, counter))
        })
    })
}

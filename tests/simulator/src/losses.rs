//! Limits injected data loss to the amount that replication must tolerate.
//!
//! An acknowledged write, deletion or flush is on W replicas, so it survives if W − 1 of them lose it to a power cut, a wiped
//! disk or a rollback. A loss is healed once the lost data is on W replicas again and the node counts in quorums again. The bound
//! is: *at any time at most W − 1 nodes have an unhealed loss*. W is the lowest that any command requests, capped by the number
//! of owners. Beyond this bound, a lost write is not a bug.
//!
//! The simulator inspects the replicas to decide whether a loss is healed; a fixed wait would not do, since network partitions
//! and pauses can delay repair. A lost version that no replica knows needs no repair, because it cannot have been acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use super::world::{MachineRole, World};
use redynamo_base::id::{Db, Partition, Region};
use redynamo_causality::{Clock, Dot};
use redynamo_model::RowKey;
use redynamo_replica::Replica;
use redynamo_storage::Space;

/// For each node: its state just before each data loss that is not yet repaired.
#[derive(Debug, Default)]
pub(crate) struct Losses(BTreeMap<usize, Vec<Knowledge>>);

/// The versions that a replica knows, by region.
type Knowledge = BTreeMap<Region, Known>;

/// The versions that a replica has seen in a region, and those of them that are still live.
#[derive(Debug, Default)]
struct Known {
    seen: Clock,
    live: BTreeSet<Dot>,
}

impl World {
    /// Returns whether node `at` may lose its data without exceeding the number of losses that replication tolerates. If so, the
    /// loss counts against that number until it is repaired, and the caller must inject it at once.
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
                .min(self.least_owners().saturating_sub(1))
            && !(self.config.faults.spares_last_copies
                && others >= self.least_owners() / 2
                && self.has_last_copies(at, &lost, &losses));
        if may {
            losses.0.entry(at).or_default().push(lost);
        }
        may
    }

    /// Returns whether node `at` or one with an unhealed loss has applied a write that no other running node has.
    fn has_last_copies(&self, at: usize, own: &Knowledge, losses: &Losses) -> bool {
        let others = (0..self.len()).filter(|it| *it != at && !losses.0.contains_key(it));
        let others = Vec::from_iter(others.filter_map(|it| self.node(it)));
        let mut lost = losses.0.values().flatten().chain([own]).flatten();
        lost.any(|(region, known)| {
            !others
                .iter()
                .any(|(node, _)| node.replica().clock(*region).covers(&known.seen))
        })
    }

    /// Returns the smallest owner count of any region in any node's view. This caps W after members have left.
    fn least_owners(&self) -> usize {
        let nodes = (0..self.len()).filter_map(|at| self.node(at));
        let least = nodes.filter_map(|(node, _)| {
            let ring = node.executor.view().load().ring.clone();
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

    /// Saves the list of versions that node `at` knows before it loses its data, so that the simulator can tell when replication
    /// has repaired the loss. Returns false if they cannot be listed, because the node is down or has uncommitted writes.
    pub(super) fn takes_along(&self, at: usize) -> bool {
        let Some(lost) = self.knowledge(at) else {
            return false;
        };
        self.losses.lock().0.entry(at).or_default().push(lost);
        true
    }

    /// Stops tracking the simulated data losses of nodes once replication has repaired them.
    fn heal_losses(&self) {
        if self.losses.lock().0.is_empty() {
            return;
        }
        // Postpone the check if any node is down or has uncommitted writes, since its versions cannot be listed.
        let all: Option<Vec<Knowledge>> = self
            .members()
            .into_iter()
            .map(|at| self.knowledge(at))
            .collect();
        let Some(all) = all else { return };
        let need = |db| self.config.quorums_of(db).2;
        // Treat a removed node's data loss as unrepaired until the node stops, because until then it can acknowledge writes that
        // will vanish with it.
        let stays = |at: usize| {
            !self.is_removed(at) && self.node(at).is_some_and(|(node, _)| node.health().votes)
        };
        let counts = |at: &usize| self.part(*at) == MachineRole::Gone || stays(*at);
        self.losses.lock().0.retain(|at, lost| {
            !counts(at) || !lost.iter().all(|lost| is_healed(lost, &all, &need))
        });
    }

    /// Returns the versions that a node knows; `None` if it is down or has uncommitted writes.
    fn knowledge(&self, at: usize) -> Option<Knowledge> {
        let (node, _) = self.node(at)?;
        let replica = node.replica();
        let committer = replica.committer();
        if committer.committed() != committer.last_submitted() {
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
            RowKey::token_lower_bound(region.db, tokens.start().raw()),
            RowKey::token_lower_bound(region.db, tokens.end().raw() + 1),
        );
        let rows = replica
            .store()
            .range(Space::Data, &bounds.0, &bounds.1, usize::MAX)
            .ok()?;
        let cells = rows
            .into_iter()
            .filter_map(|(row, _)| replica.reader().read_cell(region, &row).ok());
        let live = cells
            .flat_map(|cell| cell.dots().collect::<Vec<_>>())
            .filter(|dot| !clear.contains(*dot))
            .collect();
        seen.join(&clear);
        Some(Known { seen, live })
    }
}

/// Returns whether a node's data loss is repaired: each write or deletion in `lost` is again known to a write quorum of replicas.
/// A version that no replica has needs no repair.
fn is_healed(lost: &Knowledge, all: &[Knowledge], need: &dyn Fn(Db) -> usize) -> bool {
    lost.iter().all(|(region, lost)| {
        let need = need(region.db);
        let now: Vec<&Known> = all.iter().filter_map(|known| known.get(region)).collect();
        dots(&lost.seen).all(|dot| {
            if lost.live.contains(&dot) {
                let seen = now.iter().filter(|known| known.seen.contains(dot)).count();
                seen == 0 || seen >= need
            } else {
                // A replica knows of a deletion if it has seen the version but does not store it.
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

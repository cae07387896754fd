//! Garbage collection of the range tombstones of deleted collections (see rule 2 (range tombstones)).
//!
//! Deleting a collection stores the coordinator's clock in the head row, so a replica that receives
//! a row late knows that it is deleted. Once every owner has seen this tombstone and all dots in
//! it, an ordinary causal removal drops it. It stays for as long as any owner is away.
//!
//! This module also completes the deletion of counters that another node incremented concurrently, so that only the concurrent
//! increments remain: see `Replica::subtract_deleted_counter_totals`.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;

use crate::Replicator;
use crate::fan_out::DeltaSender;
use crate::shared::throttle::WorkPriority;
use redynamo_base::id::{NodeId, Region};
use redynamo_causality::{Clock, Dot};
use redynamo_model::{Draft, Fault};
use redynamo_peer::env::blocking;
use redynamo_peer::{Request, Response, SyncRequest};

/// The number of counters reconciled per batch.
const COUNTERS_PER_BATCH: usize = 200;

/// Removes the range tombstones that all owners have seen, and reconciles deleted counters with concurrent increments.
#[derive(Clone, Copy)]
pub struct TombstoneCleaner<'a> {
    core: &'a Replicator,
    delta_sender: &'a Arc<DeltaSender>,
}

impl<'a> TombstoneCleaner<'a> {
    pub(crate) fn new(core: &'a Arc<Replicator>, delta_sender: &'a Arc<DeltaSender>) -> Self {
        TombstoneCleaner { core, delta_sender }
    }

    /// Returns the range tombstones in these head rows that every owner has seen.
    pub async fn range_tombstones_seen_by_all(
        self,
        region: Region,
        head_rows: &[Bytes],
    ) -> Result<Vec<(Bytes, Vec<Dot>)>, Fault> {
        let reclaimer = self.core.replica.reclaimer();
        let (mut due, mut spent) = (Vec::new(), Vec::new());
        for head in head_rows {
            let clears = reclaimer.removable_tombstones(region, head)?;
            due.extend((!clears.is_empty()).then_some((head, clears)));
        }
        if due.is_empty() {
            return Ok(spent);
        }
        let Some(clocks) = self.clocks_of_owners(region).await else {
            return Ok(spent);
        };
        for (head, clears) in due {
            let seen = clears.iter().filter(|(dot, clear)| {
                let by = |clock: &Clock| clock.contains(*dot) && clock.covers(clear);
                reclaimer.clock_covers(region, clear) && clocks.iter().all(by)
            });
            let dots: Vec<_> = seen.map(|(dot, _)| *dot).collect();
            spent.extend((!dots.is_empty()).then(|| (head.clone(), dots)));
        }
        Ok(spent)
    }

    /// Removes tombstones, given by row and dots, on all owners. Returns the number of rows.
    pub async fn remove_and_count(
        self,
        region: Region,
        spent: Vec<(Bytes, Vec<Dot>)>,
    ) -> Result<usize, Fault> {
        if spent.is_empty() {
            return Ok(0);
        }
        let (replica, delta_sender) = (self.core.replica.clone(), self.delta_sender.clone());
        let now = self.core.env.now_ms();
        let remove = move |draft: &mut Draft| {
            for (row, dots) in &spent {
                draft.editor().remove_tombstones(row, dots)?;
            }
            Ok::<_, Fault>(spent.len())
        };
        let removal = blocking(&*self.core.env, move || {
            let replicate = Some(|delta, _| delta_sender.replicate_best_effort(delta));
            replica.update(region, now, remove, replicate)
        });
        let (count, commit) = removal.await.ok_or(Fault::Stopped)??;
        // Keep removals from filling the commit queue, which would refuse the writes of clients.
        if let Some(commit) = commit {
            self.core.replica.committer().wait(commit.ticket).await?;
        }
        Ok(count)
    }

    /// Corrects counters in these keys that this node deleted while another node incremented them. The value at deletion is
    /// subtracted, so that only the concurrent increments remain. Does nothing while a peer may hold changes to the region that
    /// this node lacks.
    pub async fn reconcile_deleted_counters(
        self,
        region: Region,
        head_rows: &[Bytes],
    ) -> Result<(), Fault> {
        let reclaimer = self.core.replica.reclaimer();
        let mut due = Vec::new();
        for head in head_rows {
            due.extend(
                reclaimer
                    .has_deleted_counter_totals(region, head)?
                    .then_some(head),
            );
        }
        if due.is_empty() || !self.core.may_issue_dots() {
            return Ok(());
        }
        let (Some(owners), Some(others)) = (
            self.clocks_of_owners(region).await,
            self.clocks_of_non_owners(region).await,
        ) else {
            return Ok(());
        };
        let is_covered = |clock: &Clock| reclaimer.clock_covers(region, clock);
        if !owners.iter().chain(&others).all(is_covered) {
            return Ok(());
        }
        for head in due {
            let clears = reclaimer.removable_tombstones(region, head)?;
            let is_known = |clock: &Clock| {
                clears
                    .iter()
                    .all(|(dot, clear)| clock.contains(*dot) && clock.covers(clear))
            };
            let mut more = owners.iter().all(is_known);
            while more {
                let (replica, delta_sender) =
                    (self.core.replica.clone(), self.delta_sender.clone());
                let head = head.clone();
                let now = self.core.env.now_ms();
                let taken = blocking(&*self.core.env, move || {
                    let replicate = |delta, _| delta_sender.replicate_best_effort(delta);
                    replica
                        .subtract_deleted_counter_totals(
                            region,
                            &head,
                            now,
                            COUNTERS_PER_BATCH,
                            replicate,
                        )
                        .map(|(more, _)| more)
                });
                more = taken.await.unwrap_or(Ok(false))?;
                self.core
                    .throttle
                    .acquire_rows(WorkPriority::Repair, COUNTERS_PER_BATCH, 0)
                    .await;
            }
        }
        Ok(())
    }

    /// Fetches the region's clock from each other owner; `None` unless all respond.
    async fn clocks_of_owners(self, region: Region) -> Option<Vec<Clock>> {
        let owners = self.core.view.load().joint_owners(region);
        self.clocks_of(region, owners.into_iter()).await
    }

    /// Fetches the region's clock from each non-owner, since a former stand-in may still hold rows that a range tombstone must
    /// delete. Returns `None` if one refuses; the tombstone must then be kept.
    async fn clocks_of_non_owners(self, region: Region) -> Option<Vec<Clock>> {
        let view = self.core.view.load_full();
        let owners = self.core.view.load().joint_owners(region);
        let others = view.nodes.keys().filter(|node| !owners.contains(node));
        self.clocks_of(region, others.copied()).await
    }

    async fn clocks_of(
        self,
        region: Region,
        nodes: impl Iterator<Item = NodeId>,
    ) -> Option<Vec<Clock>> {
        let me = self.core.view.load().me;
        let asked = nodes.filter(|node| *node != me).map(|node| async move {
            let request = Request::Sync(SyncRequest::Snapshot(region));
            match self.core.call_peer(node, &request).await? {
                Response::Snapshot(snapshot) => Some(snapshot.clock),
                _ => None,
            }
        });
        join_all(asked).await.into_iter().collect()
    }
}

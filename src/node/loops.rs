//! A node's periodic background jobs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::shared::NodeCore;
use redynamo_base::id::Region;
use redynamo_base::memory::HEADROOM;
use redynamo_model::Fault;
use redynamo_peer::{LargeRequest, Request};
use redynamo_replica::{AcceptedWrites, Replica};
use redynamo_replication::shared::throttle::INTERVAL;
use redynamo_storage::max_page_bytes;

const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often to check for blocked clients whose keys have changed without a wake-up.
const WAITER_REPAIR_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between two batches of space reclamation: while work remains, and when idle.
const RECLAIM_BUSY_PAUSE: Duration = Duration::from_millis(10);
const RECLAIM_IDLE_PAUSE: Duration = Duration::from_millis(500);
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(250);
/// Housekeeping iterations between two checkpoints, which persist clocks and run store maintenance.
const ITERATIONS_PER_CHECKPOINT: u32 = 240;
const WARM_UP_RETRY: Duration = Duration::from_secs(10);
/// The pause between two searches for tombstones. It grows with the rows that the last one read in vain, so that searching takes
/// a small part of a core however large the collections are.
const MIN_COLLECTION_PAUSE: Duration = Duration::from_secs(1);
const MAX_COLLECTION_PAUSE: Duration = Duration::from_secs(600);
const COLLECTION_PAUSE_PER_ROW: Duration = Duration::from_micros(100);
/// The number of rows that one purge batch examines. Commands on the partition wait for the batch.
const PURGE_BATCH_ROWS: usize = 250;
/// A purge goes on after this many pauses, since a flush may be waiting for the disk space that it frees.
const MAX_PURGE_PAUSES: u32 = 100;

/// The small periodic jobs: expiry, purging, checkpoints and the like.
pub struct PeriodicJobs {
    core: Arc<NodeCore>,
    /// Whether expired keys are deleted in the background. `DEBUG SET-ACTIVE-EXPIRE 0` turns this off.
    reaping: AtomicBool,
}

impl PeriodicJobs {
    pub(super) fn new(core: &Arc<NodeCore>) -> Arc<PeriodicJobs> {
        Arc::new(PeriodicJobs {
            core: core.clone(),
            reaping: AtomicBool::new(true),
        })
    }

    /// Starts or stops deleting expired keys. Readers do not see them either way.
    pub fn set_active_expiry(&self, enabled: bool) {
        self.reaping.store(enabled, Ordering::Relaxed);
    }

    /// Deletes expired keys periodically. While more are waiting, it pauses only a millisecond between batches.
    pub(super) async fn expiry_loop(self: Arc<Self>) {
        let executor = &self.core.executor;
        while !self.core.is_stopping() {
            executor.reaper().record_restarted_or_left_nodes().await;
            let is_behind = self
                .core
                .replica()
                .write_acceptance()
                .accepts(AcceptedWrites::Removals)
                && self.reaping.load(Ordering::Relaxed)
                && executor
                    .reaper()
                    .reap_batch_and_check_for_more(self.core.options.max_skew)
                    .await;
            sleep(if is_behind {
                Duration::from_millis(1)
            } else {
                EXPIRY_INTERVAL
            })
            .await;
        }
    }

    /// Removes the rows that range tombstones hide.
    pub(super) async fn purge_deleted_rows_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            let takes = self
                .core
                .replica()
                .write_acceptance()
                .accepts(AcceptedWrites::Removals);

            let regions = self.core.replica().regions().filter(|_| takes);
            for region in regions.collect::<Vec<_>>() {
                if let Err(fault) = self.purge_tombstoned_rows(region).await {
                    tracing::debug!(%region, %fault, "could not purge deleted rows");
                }
                if let Err(fault) = self.purge_deleted_elements(region).await {
                    tracing::debug!(%region, %fault, "could not purge deleted keys");
                }
            }
            sleep(EXPIRY_INTERVAL).await;
        }
    }

    /// Removes the tombstones of deleted collections and counters once no node needs them.
    pub(super) async fn tombstone_collection_loop(self: Arc<Self>) {
        let (replica, collector) = (
            self.core.replica(),
            self.core.executor.tombstone_collector(),
        );
        while !self.core.is_stopping() {
            let takes = replica.write_acceptance().accepts(AcceptedWrites::Removals);
            let mut other_rows = 0;
            for region in Vec::from_iter(replica.regions().filter(|_| takes)) {
                match collector.collect_and_count_other_rows(region).await {
                    Ok(rows) => other_rows += rows,
                    Err(fault) => tracing::debug!(%region, %fault, "could not remove tombstones"),
                }
            }
            let pause = COLLECTION_PAUSE_PER_ROW * u32::try_from(other_rows).unwrap_or(u32::MAX);
            sleep(pause.clamp(MIN_COLLECTION_PAUSE, MAX_COLLECTION_PAUSE)).await;
        }
    }

    /// Keeps a purge from queueing deletions faster than they are stored. A full queue would refuse the writes of clients.
    ///
    /// Only full batches are paced. Until its purge ends, a region's writes must read the store, and most regions need one batch.
    async fn pause_purge(&self, was_batch_full: bool) -> Result<(), Fault> {
        // Flushes and compactions take memory that nothing can refuse, so a purge does not add to it near the limit.
        let is_working = |it: &Replica| {
            let usage = it.store().usage();
            usage.flushes_pending + usage.compactions_running > 0
        };
        for _ in 0..MAX_PURGE_PAUSES {
            if !HEADROOM.is_tight()
                || self.core.run_blocking_on_replica(is_working).await != Some(true)
            {
                break;
            }
            sleep(RECLAIM_BUSY_PAUSE).await;
        }
        if self.core.replica().committer().bytes_pending() >= max_page_bytes() {
            self.core.wait_for_commits().await?;
        }
        let rows = if was_batch_full { PURGE_BATCH_ROWS } else { 0 };
        self.core.pace_repair(rows, 0).await;
        Ok(())
    }

    /// Deletes the rows that a region's range tombstone hides, and then drops the tombstone.
    async fn purge_tombstoned_rows(self: &Arc<Self>, region: Region) -> Result<(), Fault> {
        let Some(ticket) = self
            .core
            .replica()
            .reclaimer()
            .commit_to_await_before_purge(region)
        else {
            return Ok(());
        };
        self.core.replica().committer().wait(ticket).await?;
        let mut from = Some(Bytes::new());
        while let Some(row) = from {
            let purge = move |it: &Replica| {
                it.reclaimer()
                    .purge_tombstoned_rows(region, ticket, &row, PURGE_BATCH_ROWS)
            };
            let step = self.core.run_blocking_on_replica(purge).await;
            let Some(step) = step else { return Ok(()) };
            from = step?;
            self.pause_purge(from.is_some()).await?;
        }
        self.core.wait_for_commits().await?;
        self.core.replica().reclaimer().drop_range_tombstone(region)
    }

    /// Deletes the collection elements that range tombstones hide.
    async fn purge_deleted_elements(self: &Arc<Self>, region: Region) -> Result<(), Fault> {
        let heads = self.core.replica().reclaimer().keys_to_purge(region);
        for head in &heads {
            self.purge_deleted_elements_of_key(region, head).await?;
        }
        Ok(())
    }

    async fn purge_deleted_elements_of_key(
        self: &Arc<Self>,
        region: Region,
        head_row: &Bytes,
    ) -> Result<(), Fault> {
        let replica = self.core.replica();
        let Some(hidden) = replica
            .reclaimer()
            .unpurged_tombstoned_dots(region, head_row)?
        else {
            return Ok(());
        };
        self.core.wait_for_commits().await?;
        let mut from = Some(Bytes::new());
        while let Some(row) = from {
            let head_row = head_row.clone();
            let purge = move |it: &Replica| {
                it.reclaimer().purge_tombstoned_rows_of_key(
                    region,
                    &head_row,
                    &row,
                    PURGE_BATCH_ROWS,
                )
            };
            let step = self.core.run_blocking_on_replica(purge).await;
            // The node is stopping and hidden rows may remain, so the key is not marked as purged.
            let Some(step) = step else { return Ok(()) };
            from = step?;
            self.pause_purge(from.is_some()).await?;
        }
        // Wait until the deletions are committed before marking the key as purged, so that no hidden row is still in the store by
        // then.
        self.core.wait_for_commits().await?;
        replica
            .reclaimer()
            .finish_key_purge(region, head_row, &hidden)
    }

    /// Adjusts the rate of background work several times a second.
    pub(super) async fn background_throttle_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            sleep(INTERVAL).await;
            self.core.executor.background_throttle().recompute_rate();
        }
    }

    /// Reclaims the disk space of deleted large values.
    pub(super) async fn disk_space_reclaim_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            let has_more = if self.core.replica().reclaimer().has_space_to_reclaim() {
                let turn = self
                    .core
                    .run_blocking_on_replica(|it| it.reclaimer().reclaim_next_space_batch());
                turn.await.unwrap_or(Ok(false))
            } else {
                Ok(false)
            };
            let has_more = has_more
                .inspect_err(|fault| tracing::debug!(%fault, "could not reclaim disk space"));
            sleep(if has_more == Ok(true) {
                RECLAIM_BUSY_PAUSE
            } else {
                RECLAIM_IDLE_PAUSE
            })
            .await;
        }
    }

    /// Reports the regions in which large commands or transfers are progressing, so that peers extend their timeouts.
    pub(super) async fn report_long_work_progress_loop(self: Arc<Self>) {
        let executor = &self.core.executor;
        while !self.core.is_stopping() {
            let regions = executor.progress_tracker().await_regions_to_report().await;
            let request = Request::Large(LargeRequest::Progress(regions));
            let view = executor.view().load();
            let others = view.nodes.keys().filter(|node| **node != view.me);
            for node in others.filter(|node| executor.transfers().can_peer_fetch_chunks(**node)) {
                drop(self.core.env.call(*node, &request));
            }
        }
    }

    pub(super) async fn repair_blocked_client_queues_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            sleep(WAITER_REPAIR_INTERVAL).await;
            self.core.executor.waiters().recheck_blocked_clients().await;
        }
    }

    /// Warms the row cache for the regions that startup loaded from a checkpoint without reading their rows.
    pub(super) async fn cache_warm_up_loop(self: Arc<Self>) {
        while !self.core.is_stopping()
            && self.core.replica().row_cache().is_warming_up()
            && self
                .core
                .replica()
                .write_acceptance()
                .check_operational()
                .is_ok()
        {
            let warming = self
                .core
                .run_blocking_on_replica(|it| it.checkpoints().warm_cache_with_next_batch());
            match warming.await {
                Some(Ok(_)) => {}
                Some(Err(fault)) => {
                    tracing::warn!("Cannot load some keys into the cache, retrying: {fault}");
                    sleep(WARM_UP_RETRY).await;
                }
                None => return,
            }
        }
    }

    pub(super) async fn housekeeping_loop(self: Arc<Self>) {
        let mut turn = 0u32;
        // Stop when the store fails: it will be reopened, or the process will exit.
        while !self.core.is_stopping()
            && self
                .core
                .replica()
                .write_acceptance()
                .check_operational()
                .is_ok()
        {
            turn = turn.wrapping_add(1);
            self.core.executor.long_replies().remove_idle_replies();
            self.core.executor.transfers().remove_idle_transfers();
            let tidy = turn.is_multiple_of(ITERATIONS_PER_CHECKPOINT);
            let done = self.core.run_blocking_on_replica(move |replica| {
                replica.run_maintenance()?;
                if tidy || replica.checkpoints().is_due() {
                    let _ = replica.checkpoints().write();
                    replica.store().run_maintenance()?;
                }
                Ok::<(), redynamo_storage::StoreError>(())
            });
            if let Some(Err(error)) = done.await {
                tracing::warn!("background maintenance of the store failed: {error}");
            }
            sleep(HOUSEKEEPING_INTERVAL).await;
        }
    }
}

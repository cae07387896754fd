//! Repairs rows for which this replica has missed an earlier update (see rule 11 (missed updates)).
//!
//! A replica may get a delta that supersedes a version it never had. It then cannot know which
//! older values that version superseded: one may remain, and hide the new value if its stamp is
//! ahead. So the replica fetches the row from the sender before it acknowledges. If the fetch
//! fails, the delta is applied but does not count towards the quorum, nor do later ones of that row
//! until a fetch succeeds.
//!
//! A counter increment also reveals a missed update, if its result includes a version that this replica has not seen.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Node;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::metrics::{self, Cause};
use redynamo_model::Delta;
use redynamo_replication::repair::sync::SyncError;
use redynamo_replication::shared::row_queries::split_into_batches;

/// The maximum number of requests for rows in flight.
const MAX_CONCURRENT_FETCHES: usize = 256;
/// The maximum number of rows that wait to be fetched. Anti-entropy repairs any that are dropped from the set.
const MAX_PENDING_ROWS: usize = 65_536;

/// The rows with missed updates that remain to be fetched.
pub(super) struct MissedUpdates {
    places: Semaphore,
    open: Mutex<BTreeSet<(Region, Bytes)>>,
}

impl MissedUpdates {
    pub(super) fn new() -> MissedUpdates {
        MissedUpdates {
            places: Semaphore::new(MAX_CONCURRENT_FETCHES),
            open: Mutex::default(),
        }
    }

    /// Records that the rows in `newly_missed` have missed an earlier update, and so must be fetched from a peer. Returns the
    /// rows of `delta` that await such a fetch, including those recorded by earlier calls.
    pub(super) fn note_and_list_rows_to_fetch(
        &self,
        delta: &Delta,
        newly_missed: Vec<Bytes>,
    ) -> Vec<Bytes> {
        let mut open = self.open.lock();
        if newly_missed.is_empty() && open.is_empty() {
            return newly_missed;
        }
        for row in newly_missed {
            metrics::GAPS.increment();
            if open.len() >= MAX_PENDING_ROWS {
                open.pop_first();
            }
            open.insert((delta.region, row));
        }
        let rows = delta.rows.iter().map(|(row, _)| row);
        rows.filter(|row| open.contains(&(delta.region, (*row).clone())))
            .cloned()
            .collect()
    }
}

impl Node {
    /// Fetches rows with missed updates from a peer. Returns whether all fetches succeeded.
    pub(super) async fn try_fetch_missed_updates(
        &self,
        from: NodeId,
        region: Region,
        rows: Vec<Bytes>,
    ) -> bool {
        let fetches =
            split_into_batches(&rows).map(|it| self.try_fetch_missed_rows(from, region, it));
        !join_all(fetches).await.contains(&false)
    }

    /// With a request for each row, the fetches would fall behind a client that writes many rows in each command.
    async fn try_fetch_missed_rows(&self, from: NodeId, region: Region, rows: &[Bytes]) -> bool {
        let puller = self.executor.anti_entropy_puller();
        let merged = if rows.len() > 1 {
            let batch = puller.sync_row_batch(from, region, rows);
            self.fetch_in_turn(region, batch).await
        } else {
            Some(vec![false])
        };
        let Some(merged) = merged else {
            return false;
        };
        let finish = rows.iter().zip(merged).map(|(row, is_merged)| async move {
            if !is_merged {
                Box::pin(self.fetch_in_turn(region, puller.sync_row(from, region, row))).await?;
            }
            metrics::repaired(Cause::Gap, 1);
            let mut open = self.missed_updates.open.lock();
            open.remove(&(region, row.clone()));
            Some(())
        });
        !join_all(finish).await.contains(&None)
    }

    /// The wait for a turn has its own timeout. With one for both, a long queue would start each fetch just before it is given up.
    async fn fetch_in_turn<T>(
        &self,
        region: Region,
        fetch: impl Future<Output = Result<T, SyncError>>,
    ) -> Option<T> {
        let (executor, time) = (&self.executor, self.options.peer_timeout);
        let waiting = self.missed_updates.places.acquire();
        let waiting = executor.with_extendable_timeout(Some(region), time, waiting);
        let _place = waiting.await.ok()?;
        let fetching = executor.with_extendable_timeout(Some(region), time, fetch);
        let fetched = fetching.await.ok()?;
        if let Err(error) = &fetched {
            tracing::debug!(%error, "could not fetch a missed row from another node");
        }
        fetched.ok()
    }
}

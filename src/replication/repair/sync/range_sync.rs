//! The requesting side of a range comparison: sends the queries of a [`RangeComparison`] to a peer, and merges the rows that differ.
//!
//! A comparison that a client command is waiting for does not queue behind background repairs. Otherwise writes to large
//! collections would time out after a failover.

use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::{AntiEntropyPuller, SyncError, SyncVolume};
use crate::shared::throttle::{WorkPriority, read_cost_bytes};
use redynamo_base::id::{NodeId, Region};
use redynamo_peer::env::blocking;
use redynamo_peer::{Response, SyncRequest};
use redynamo_replica::{ComparisonAction, RangeComparison, RangeHashes, RegionSyncSnapshot};

/// Each page waits for a round trip and for the peer's disk. Regions share that wait by being pulled together, but a large
/// collection lies in one region. So a node compares this many further parts of collections at once.
pub(super) const MAX_EXTRA_COMPARISONS: usize = 7;

impl AntiEntropyPuller {
    /// Runs `comparison` against a peer, and merges all differing rows.
    pub(super) async fn merge_key_ranges(
        &self,
        (peer, priority): (NodeId, WorkPriority),
        region: Region,
        comparison: RangeComparison,
        peer_snapshot: &Arc<RegionSyncSnapshot>,
    ) -> Result<SyncVolume, SyncError> {
        let source = (peer, region, priority);
        let (mut running, mut permits, mut changed) =
            (FuturesUnordered::new(), Vec::new(), SyncVolume::default());
        running.push(self.merge_next_page(source, comparison, peer_snapshot));
        while let Some(merged) = running.next().await {
            let Some((mut comparison, page)) = merged? else {
                permits.pop();
                continue;
            };
            changed += page;
            if let Ok(permit) = self.extra_comparisons.try_acquire()
                && let Some(part) = comparison.split_within_collection()
            {
                permits.push(permit);
                running.push(self.merge_next_page(source, part, peer_snapshot));
            }
            running.push(self.merge_next_page(source, comparison, peer_snapshot));
        }
        Ok(changed)
    }

    /// Advances a comparison by one request or merge. Returns `None` if it was complete.
    async fn merge_next_page(
        &self,
        source: (NodeId, Region, WorkPriority),
        mut comparison: RangeComparison,
        peer_snapshot: &Arc<RegionSyncSnapshot>,
    ) -> Result<Option<(RangeComparison, SyncVolume)>, SyncError> {
        let ((peer, region, priority), throttle) = (source, &self.core.throttle);
        let (replica, known) = (self.core.replica.clone(), peer_snapshot.clone());
        let permit = throttle.acquire_permit(priority).await;
        let read = blocking(&*self.core.env, move || {
            let next = comparison.next_action(&replica, region, &known);
            (comparison, next)
        });
        let (mut comparison, next) = read.await.ok_or(SyncError::Away)?;
        drop(permit);
        let (rows, bytes) = match next? {
            ComparisonAction::Done => return Ok(None),
            ComparisonAction::Merge(rows) => {
                throttle.acquire_rows(priority, rows.len(), 0).await;
                (rows, 0)
            }
            ComparisonAction::Ask(key_ranges) => {
                let row_counts = Vec::from_iter(key_ranges.iter().map(RangeHashes::row_count));
                let request = SyncRequest::Compare {
                    region,
                    key_ranges,
                    catch_up: priority == WorkPriority::CatchUp,
                };
                let Response::Compared(found) = self.call_peer_with_retry(peer, request).await?
                else {
                    return Err(SyncError::Away);
                };
                if found.incarnation != peer_snapshot.incarnation {
                    return Err(SyncError::Changed);
                }
                let (rows, bytes) = found.row_and_byte_counts();
                let read = read_cost_bytes(found.rows_compared(&row_counts));
                throttle.acquire_rows(priority, rows, bytes + read).await;
                let rows = comparison.advance_and_get_rows_to_merge(found);
                (rows.ok_or(SyncError::Away)?, bytes as u64)
            }
        };
        let rows = self.merge_peer_rows(source, rows, peer_snapshot).await?;
        Ok(Some((comparison, SyncVolume { rows, bytes })))
    }
}

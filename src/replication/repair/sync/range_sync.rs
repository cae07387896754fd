//! The requesting side of a range comparison: sends the queries of a [`RangeComparison`] to a peer, and merges the rows that differ.
//!
//! A comparison that a client command is waiting for does not queue behind background repairs. Otherwise writes to large
//! collections would time out after a failover.

use std::sync::Arc;

use super::{AntiEntropyPuller, SyncError, SyncVolume};
use crate::base::id::{NodeId, Region};
use crate::env::blocking;
use crate::peer::{Response, SyncRequest};
use crate::replica::{ComparisonAction, RangeComparison, RangeHashes, RegionSyncSnapshot};
use crate::replication::shared::throttle::{WorkPriority, read_cost_bytes};

impl AntiEntropyPuller {
    /// Runs `comparison` against a peer, and merges all differing rows.
    pub(super) async fn merge_key_ranges(
        &self,
        (peer, priority): (NodeId, WorkPriority),
        region: Region,
        mut comparison: RangeComparison,
        peer_snapshot: &Arc<RegionSyncSnapshot>,
    ) -> Result<SyncVolume, SyncError> {
        let throttle = &self.core.throttle;
        let source = (peer, region, priority);
        let mut changed = SyncVolume::default();
        loop {
            let replica = self.core.replica.clone();
            let known = peer_snapshot.clone();
            let permit = throttle.acquire_permit(priority).await;
            let read = blocking(&*self.core.env, move || {
                let next = comparison.next_action(&replica, region, &known);
                (comparison, next)
            });
            let (back, next) = read.await.ok_or(SyncError::Away)?;
            comparison = back;
            drop(permit);
            let key_ranges = match next? {
                ComparisonAction::Ask(key_ranges) => key_ranges,
                ComparisonAction::Merge(rows) => {
                    throttle.acquire_rows(priority, rows.len(), 0).await;
                    changed.rows += self.merge_peer_rows(source, rows, peer_snapshot).await?;
                    continue;
                }
                ComparisonAction::Done => return Ok(changed),
            };
            let row_counts = Vec::from_iter(key_ranges.iter().map(RangeHashes::row_count));
            let request = SyncRequest::Compare {
                region,
                key_ranges,
                catch_up: priority == WorkPriority::CatchUp,
            };
            let Response::Compared(found) = self.call_peer_with_retry(peer, request).await? else {
                return Err(SyncError::Away);
            };
            if found.incarnation != peer_snapshot.incarnation {
                return Err(SyncError::Changed);
            }
            let (rows, bytes) = found.row_and_byte_counts();
            let read = read_cost_bytes(found.rows_compared(&row_counts));
            throttle.acquire_rows(priority, rows, bytes + read).await;
            let rows = comparison
                .advance_and_get_rows_to_merge(found)
                .ok_or(SyncError::Away)?;
            changed.rows += self.merge_peer_rows(source, rows, peer_snapshot).await?;
            changed.bytes += bytes as u64;
        }
    }
}

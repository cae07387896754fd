//! Missed updates.
//!
//! Rows of which an earlier change did not arrive (see rule 11 (missed updates)).
//!
//! A replica may get a delta that supersedes a version it never had. It then cannot know which
//! older values that version superseded: one may remain, and hide the new value if its stamp is
//! ahead. So the replica fetches the row from the sender before it acknowledges. If the fetch
//! fails, the delta is applied but does not count towards the quorum, nor do later ones of that row
//! until a fetch succeeds.
//!
//! An increment has a gap as well where its coordinator counted a version that is unknown here.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Node;
use crate::base::id::{NodeId, Region};
use crate::metrics::{self, Cause};
use crate::model::Delta;

/// Rows that are fetched at once.
const AT_ONCE: usize = 256;
/// Rows that are remembered until they could be fetched. Of more, syncs heal those that were noted first.
const MOST: usize = 65_536;

/// Rows with gaps.
pub(super) struct MissedUpdates {
    places: Semaphore,
    open: Mutex<BTreeSet<(Region, Bytes)>>,
}

impl MissedUpdates {
    pub(super) fn new() -> MissedUpdates {
        MissedUpdates {
            places: Semaphore::new(AT_ONCE),
            open: Mutex::default(),
        }
    }

    /// Notes the rows of a delta that had a gap before it or have one since; answers them.
    pub(super) fn note(&self, delta: &Delta, new: Vec<Bytes>) -> Vec<Bytes> {
        let mut open = self.open.lock();
        if new.is_empty() && open.is_empty() {
            return new;
        }
        for row in new {
            metrics::GAPS.increment();
            if open.len() >= MOST {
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
    /// Fetches rows with gaps; says whether none is left in them.
    pub(super) async fn fill(
        self: Arc<Self>,
        from: NodeId,
        region: Region,
        rows: Vec<Bytes>,
    ) -> bool {
        let filled = join_all(rows.into_iter().map(|row| self.fetch(from, region, row))).await;
        filled.into_iter().all(|filled| filled)
    }

    async fn fetch(&self, from: NodeId, region: Region, row: Bytes) -> bool {
        let fetching = async {
            let _place = self.missed_updates.places.acquire().await;
            self.coordinator
                .syncs()
                .compare_row(from, region, &row)
                .await
        };
        match self
            .coordinator
            .within(Some(region), self.options.peer_timeout, fetching)
            .await
        {
            Ok(Ok(())) => {
                metrics::repaired(Cause::Gap, 1);
                self.missed_updates.open.lock().remove(&(region, row));
                true
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "a row was not fetched");
                false
            }
            Err(_) => false,
        }
    }
}

//! Syncs with peers whose programs compare whole leaves of the Merkle tree, not [key ranges](super::range_sync). A large
//! collection is sent whole by them where one element differs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::sync::{Brought, SyncError};
use super::throttle::Work;
use crate::base::id::{NodeId, Region};
use crate::causality::Cell;
use crate::env::blocking;
use crate::peer::{Request, Response};
use crate::replica::{LeafRows, Snapshot};
use crate::replication::Coordinator;

/// Most leaves that are asked about in one message.
const LEAVES_AT_ONCE: usize = 256;

impl Coordinator {
    /// Merges what differs in these leaves.
    pub(super) async fn merge_leaves(
        self: &Arc<Self>,
        (peer, work): (NodeId, Work),
        region: Region,
        leaves: &[u16],
        theirs: &Arc<Snapshot>,
    ) -> Result<Brought, SyncError> {
        let (mut rest, mut changed) = (leaves, Brought::default());
        while !rest.is_empty() {
            let (merged, done) = self
                .merge_first_leaves((peer, work), region, rest, theirs)
                .await?;
            changed += merged;
            rest = rest.get(done.max(1)..).unwrap_or_default();
        }
        Ok(changed)
    }

    /// Merges what differs in the first of these leaves; answers what that brought, and how many leaves they were.
    async fn merge_first_leaves(
        self: &Arc<Self>,
        (peer, work): (NodeId, Work),
        region: Region,
        leaves: &[u16],
        theirs: &Arc<Snapshot>,
    ) -> Result<(Brought, usize), SyncError> {
        let (replica, some) = (
            self.replica.clone(),
            leaves[..leaves.len().min(LEAVES_AT_ONCE)].to_vec(),
        );
        let permit = self.throttle.permit(work).await;
        let hashed = blocking(&*self.env, move || replica.hashed(region, &some));
        let mine = hashed.await.ok_or(SyncError::Away)??;
        drop(permit);
        let (mut changed, mut at, mut from) = (Brought::default(), 0, Bytes::new());
        // Rows of leaves that are compared whole are merged with nothing, unless the peer sends them.
        let mut unsaid: BTreeSet<Bytes> = mine.whole().iter().cloned().collect();
        while let Some(left) = mine.leaves.get(at..).filter(|left| !left.is_empty()) {
            let catch_up = work == Work::CatchUp;
            let request = Request::LeafRows {
                region,
                leaves: left.to_vec(),
                from: from.clone(),
                catch_up,
            };
            let Response::LeafRows(found) = self.ask_peer(peer, &request).await? else {
                return Err(SyncError::Away);
            };
            if found.incarnation != theirs.incarnation {
                return Err(SyncError::Changed);
            }
            let (rows, bytes) = found.weight();
            self.throttle.take_rows(work, rows, bytes).await;
            unsaid.retain(|row| {
                found
                    .rows
                    .binary_search_by(|(sent, _)| sent.cmp(row))
                    .is_err()
            });
            let next = found.next.clone();
            let lacking = mine.lacking(&found, &from).collect();
            let rows = self
                .merge_difference((region, work), found.rows, lacking, theirs)
                .await?;
            changed += Brought {
                rows,
                bytes: bytes as u64,
            };
            match next {
                // A peer that does not get on would keep this going for ever.
                Some((place, row)) if place > 0 || row > from => {
                    (at, from) = (at + usize::from(place), row)
                }
                Some(_) => return Err(SyncError::Away),
                None => break,
            }
        }
        changed.rows += self
            .merge_difference((region, work), LeafRows::new(), unsaid, theirs)
            .await?;
        Ok((changed, mine.leaves.len()))
    }

    /// Merges rows as a peer sent them, and with nothing those that it lacks, unless it has them otherwise and sent them.
    async fn merge_difference(
        &self,
        (region, work): (Region, Work),
        sent: LeafRows,
        lacking: BTreeSet<Bytes>,
        theirs: &Arc<Snapshot>,
    ) -> Result<u64, SyncError> {
        let mut rows: BTreeMap<Bytes, Cell> = lacking
            .into_iter()
            .map(|row| (row, Cell::default()))
            .collect();
        rows.extend(sent);
        self.merge((region, work), rows.into_iter().collect(), theirs)
            .await
    }
}

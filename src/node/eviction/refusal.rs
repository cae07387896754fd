//! Decides whether a command that adds data is refused.
//!
//! The eviction loop's finding that a node is full may be a tenth of a second old, and a replica may not have applied the latest
//! deletions. A client that has just freed space must not be refused, so each refusal rests on a new measurement by the
//! coordinators, which have applied every acknowledged deletion.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{join, join_all};

use super::{Evictor, turns};
use redynamo_base::id::NodeId;
use redynamo_peer::{ClusterRequest, Request, Response};

impl Evictor {
    /// Returns whether commands that add data must be refused. That costs a round trip to the other nodes, but only after the
    /// eviction loop has found a node full.
    pub async fn is_any_node_over_data_limit(self: &Arc<Self>) -> bool {
        let credit = self.client_write_credit();
        if !credit.is_data_limit_reached() {
            return false;
        }
        let (sizes, ()) = join(
            self.fetch_data_bytes_by_node(),
            turns::refresh_peer_data_usage(self),
        )
        .await;
        let Some(sizes) = sizes else { return true };
        let mut reports = self.reports.lock().clone();
        reports.insert(
            self.core.me,
            self.build_data_usage_report(&[], self.core.me),
        );
        let is_full = sizes.iter().any(|(node, size)| {
            let most = reports.get(node).and_then(|report| report.max_data);
            most.is_some_and(|most| *size > most)
        });
        if !is_full {
            credit.clear_data_limit_reached();
        }
        is_full
    }

    /// Returns, for each owner, the bytes of its data that this node coordinates.
    pub(crate) fn coordinated_bytes_by_owner(&self) -> Vec<(NodeId, u64)> {
        let (sizes, view) = (self.owned_region_sizes(), self.core.view());
        let mut owned = BTreeMap::new();
        for (region, size) in sizes {
            if view.coordinator(region.partition) == Some(view.me) {
                for owner in view.ring.owners_of(region) {
                    *owned.entry(*owner).or_insert(0) += size.bytes();
                }
            }
        }
        owned.into_iter().collect()
    }

    /// Returns the data size of each node according to the coordinators, or `None` if one of them does not tell.
    async fn fetch_data_bytes_by_node(&self) -> Option<BTreeMap<NodeId, u64>> {
        let view = self.core.executor.view().load_full();
        let coordinators = view.coordinating_nodes().into_iter();
        let asked = coordinators.map(|node| self.fetch_coordinated_bytes(node));
        let answers = join_all(Vec::from_iter(asked)).await;
        let mut sizes = BTreeMap::new();
        for answer in answers {
            for (owner, bytes) in answer? {
                let size: &mut u64 = sizes.entry(owner).or_default();
                *size = size.saturating_add(bytes);
            }
        }
        Some(sizes)
    }

    async fn fetch_coordinated_bytes(&self, node: NodeId) -> Option<Vec<(NodeId, u64)>> {
        if node == self.core.me {
            return Some(self.coordinated_bytes_by_owner());
        }
        let request = Request::Cluster(match self.db {
            None => ClusterRequest::Coordinated,
            Some(db) => ClusterRequest::DatabaseCoordinated { db },
        });
        match self.core.call_peer(node, request).await? {
            Response::Coordinated(owned) => Some(owned),
            _ => None,
        }
    }
}

//! Collects the status of all members, so that an operator can inspect the cluster through one node.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures_util::future::join_all;

use super::Node;
use redynamo_base::id::NodeId;
use redynamo_cluster::ClusterView;
use redynamo_peer::{ClusterRequest, Request, Response};
use redynamo_resp::Reply;

/// The source of a node's status report, implemented by the server.
pub trait StatusSource: Send + Sync {
    /// Returns the node's current status.
    fn build_status_report(&self) -> Reply;
}

/// Why a member's status is unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StatusFetchError {
    /// The member is considered down, and was not asked.
    #[error("the node is unreachable")]
    Unreached,
    /// The member did not respond in time.
    #[error("the request timed out")]
    Slow,
}

impl Node {
    /// Sets the source of this node's status report. Only the first call has an effect.
    pub fn set_status_source(&self, source: Weak<dyn StatusSource>) {
        let _ = self.described_by.set(source);
    }

    /// Returns this node's status, or nil if no server is attached.
    pub(super) fn status_report(&self) -> Reply {
        let by: Option<Arc<dyn StatusSource>> = self.described_by.get().and_then(Weak::upgrade);
        by.map_or(Reply::Nil, |by| by.build_status_report())
    }

    /// Requests the status of every member, and returns the results by node id.
    pub async fn fetch_status_reports(&self) -> BTreeMap<String, Result<Reply, StatusFetchError>> {
        let view = self.executor.view().load_full();
        let ids = view.nodes.keys();
        let asked =
            ids.map(|id| async { (id.to_string(), self.fetch_status_report(&view, *id).await) });
        join_all(asked).await.into_iter().collect()
    }

    async fn fetch_status_report(
        &self,
        view: &ClusterView,
        id: NodeId,
    ) -> Result<Reply, StatusFetchError> {
        if id == self.me {
            return Ok(self.status_report());
        }
        if !view.is_live(id) {
            return Err(StatusFetchError::Unreached);
        }
        let request = Request::Cluster(ClusterRequest::Describe);
        match self.call_peer(id, request).await {
            Some(Response::Reply { reply, .. }) => Ok(reply),
            _ => Err(StatusFetchError::Slow),
        }
    }
}

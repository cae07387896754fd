//! What nodes tell each other of themselves, for an operator who looks at the whole cluster through
//! one of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures_util::future::join_all;
use tokio::time::timeout;

use super::Node;
use crate::base::id::NodeId;
use crate::cluster::ClusterView;
use crate::peer::{ClusterRequest, Request, Response};
use crate::resp::Reply;

/// The source of a node's description: the server of its clients.
pub trait Describes: Send + Sync {
    /// How the node is now.
    fn describe(&self) -> Reply;
}

/// Why a member has not described itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoDescription {
    /// It is taken for dead, and was not asked.
    #[error("it is not reached")]
    Unreached,
    /// It did not answer in time.
    #[error("it takes too long")]
    Slow,
}

impl Node {
    /// Sets the source of this node's description. Once: it is served by one server for as long as
    /// it is there.
    pub fn set_description(&self, by: Weak<dyn Describes>) {
        let _ = self.described_by.set(by);
    }

    /// How this node is; nil if nobody knows.
    pub(super) fn description(&self) -> Reply {
        let by: Option<Arc<dyn Describes>> = self.described_by.get().and_then(Weak::upgrade);
        by.map_or(Reply::Nil, |by| by.describe())
    }

    /// What every member says of itself, by its id, or why it says nothing.
    pub async fn descriptions(&self) -> BTreeMap<String, Result<Reply, NoDescription>> {
        let view = self.coordinator.view.load_full();
        let asked = view
            .nodes
            .keys()
            .map(|id| async { (id.to_string(), self.description_of(&view, *id).await) });
        join_all(asked).await.into_iter().collect()
    }

    async fn description_of(&self, view: &ClusterView, id: NodeId) -> Result<Reply, NoDescription> {
        if id == self.me {
            return Ok(self.description());
        }
        if !view.is_live(id) {
            return Err(NoDescription::Unreached);
        }
        match timeout(
            self.options.peer_timeout,
            self.env
                .call(id, &Request::Cluster(ClusterRequest::Describe)),
        )
        .await
        {
            Ok(Ok(Response::Reply { reply, .. })) => Ok(reply),
            _ => Err(NoDescription::Slow),
        }
    }
}

//! Helpers for sending a change of shared state to the live peers, and syncing it to disk.

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::base::id::NodeId;
use crate::env::blocking;
use crate::node::{CurrentNode, Node};
use crate::peer::{Request, Response, ServerRequest};
use crate::storage::StoreError;

pub(super) fn live_peers(current: &CurrentNode) -> Vec<NodeId> {
    let view = current.get().coordinator.view().load_full();
    let is_live_peer = |id: &NodeId| *id != view.me && view.is_live(*id);
    view.nodes.keys().copied().filter(is_live_peer).collect()
}

/// Sends `request` to all live peers, and returns the responses that arrive within `peer-timeout-ms`.
pub(super) async fn ask_peers(current: &CurrentNode, request: ServerRequest) -> Vec<Response> {
    let request = Request::Server(request);
    let calls = live_peers(current).into_iter().map(|peer| {
        let node = current.get();
        let call = node.coordinator.env().call(peer, &request);
        timeout(node.options().peer_timeout, call)
    });
    let answers = join_all(calls).await;
    answers.into_iter().flatten().flatten().collect()
}

/// Commits and syncs all submitted changes. Resolves to `None` if the process is stopping.
pub(super) fn sync_store(
    node: &Node,
) -> impl Future<Output = Option<Result<(), StoreError>>> + use<> {
    let env = node.coordinator.env().clone();
    let committer = node.replica().committer().clone();
    async move {
        match committer.wait(committer.last_submitted()).await {
            Ok(()) => blocking(&*env, move || committer.sync()).await,
            Err(error) => Some(Err(error)),
        }
    }
}

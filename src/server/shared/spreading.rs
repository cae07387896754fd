//! Helpers for sending a change of shared state to the live peers, and syncing it to disk.

use futures_util::future::join_all;
use tokio::time::timeout;

use redynamo_base::id::NodeId;
use redynamo_node::{CurrentNode, Node};
use redynamo_peer::env::blocking;
use redynamo_peer::{Request, Response, ServerRequest};
use redynamo_storage::StoreError;

pub(crate) fn live_peers(current: &CurrentNode) -> Vec<NodeId> {
    let view = current.get().executor.view().load_full();
    let is_live_peer = |id: &NodeId| *id != view.me && view.is_live(*id);
    view.nodes.keys().copied().filter(is_live_peer).collect()
}

/// Sends `request` to all live peers, and returns the responses that arrive within `peer-timeout-ms`.
pub(crate) async fn ask_peers(current: &CurrentNode, request: ServerRequest) -> Vec<Response> {
    let request = Request::Server(request);
    let calls = live_peers(current).into_iter().map(|peer| {
        let node = current.get();
        let call = node.executor.env().call(peer, &request);
        timeout(node.options().peer_timeout, call)
    });
    let answers = join_all(calls).await;
    answers.into_iter().flatten().flatten().collect()
}

/// Commits and syncs all submitted changes. Resolves to `None` if the process is stopping.
pub(crate) fn sync_store(
    node: &Node,
) -> impl Future<Output = Option<Result<(), StoreError>>> + use<> {
    let env = node.executor.env().clone();
    let committer = node.replica().committer().clone();
    async move {
        match committer.wait(committer.last_submitted()).await {
            Ok(()) => blocking(&*env, move || committer.sync()).await,
            Err(error) => Some(Err(error)),
        }
    }
}

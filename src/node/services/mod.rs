//! The handlers of peer requests, one for each service of `peer/services`.
//!
//! ```text
//! link ─▶ Node::answer ─▶ large::inbound ─▶ dispatch ─▶ answer of the service ─▶ PendingResponse
//!                         waits behind      refuses if the store has failed, a script
//!                         large work        holds the rows, or the sender was removed
//! ```
//!
//! A request takes effect before [`Node::answer_peer_request`] returns, in the order of arrival. The returned future only waits for the
//! disk or for other nodes. The exceptions are [large work](redynamo_replication::shared::large), and the outcome of a step,
//! which is applied in [`lanes`].

pub(super) mod batches;
mod client_service;
mod cluster_service;
mod command_service;
mod delta_service;
mod fetch_service;
mod forwarded;
pub(super) mod intents;
pub(super) mod lanes;
mod large_service;
mod rows;
mod sync_service;
mod term_service;

use std::fmt::Display;
use std::sync::Arc;

use futures_util::future::FutureExt;
use tokio::time::Instant;

use crate::Node;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::metrics;
use redynamo_model::Fault;
use redynamo_peer::env::blocking;
use redynamo_peer::response::{failure_response, refuse, respond_now};
use redynamo_peer::{
    Action, ClientRequest, ClusterRequest, CommandRequest, FetchRequest, LargeRequest, PeerRefusal,
    PendingResponse, Query, Request, Response, StepRequest, SyncRequest, TermRequest,
};
use redynamo_replication::routing::Router;
use redynamo_replication::routing::inbound::{self, RequestHandler};
use redynamo_storage::CommitTicket;

impl Node {
    /// Handles a request of the peer `from`.
    pub fn answer_peer_request(
        self: &Arc<Self>,
        from: NodeId,
        request: Request,
    ) -> PendingResponse {
        inbound::answer_peer_request(self, from, request)
    }

    /// Waits while this node has too much of its peers' writes left to store or to apply.
    pub async fn wait_for_room_for_requests(&self) {
        self.replica().wait_for_commit_queue().await;
        self.lanes.wait_for_room().await;
    }

    /// Whether handling a request may be slow, so that later requests such as pings must not wait for it. This covers all
    /// commands, and requests that read many regions, since a long-running command may hold one of them.
    pub fn may_take_long(&self, request: &Request) -> bool {
        matches!(
            request,
            Request::Command(
                CommandRequest::Execute { .. }
                    | CommandRequest::Batch { .. }
                    | CommandRequest::Tally(_)
                    | CommandRequest::DrawKeys { .. }
                    | CommandRequest::Search(..)
                    | CommandRequest::Clear { .. }
            ) | Request::Sync(SyncRequest::Roots(_))
                | Request::Cluster(ClusterRequest::Describe)
                | Request::Fetch(FetchRequest::Feed { .. })
        )
    }
}

impl RequestHandler for Node {
    fn router(&self) -> &Arc<Router> {
        &self.executor
    }

    fn dispatch(self: &Arc<Self>, from: NodeId, request: Request) -> PendingResponse {
        if !works_without_store(&request)
            && let Err(fault) = self.replica().write_acceptance().check_operational()
        {
            // After a store failure, the in-memory state may differ from the disk. Refuse, so that the peer asks other replicas.
            return respond_now(failure_response(fault));
        }
        let scripts = self.executor.scripts().running();
        let is_wanted = |region| needs_locked_region(&request, region);
        if scripts.slow_script_holding_any(is_wanted).is_some() {
            // A script holds a region that the request needs. Refuse, since waiting would block a thread and the peer can ask
            // other replicas.
            return refuse(PeerRefusal::HeldByScript);
        }
        if would_show_part_of_batch(self, &request) && !self.gossip.has_same_membership(from) {
            // The sender was down when this site stopped serving reads, and may still serve them. See rule 35 (links).
            return refuse(PeerRefusal::failed("this site has only a part of a batch"));
        }
        if !self.view().is_member(from)
            && self.members.was_removed(from)
            && let Some(answer) = answer_removed_node(self, &request)
        {
            return respond_now(answer);
        }
        match request {
            Request::Cluster(request) => {
                cluster_service::answer_cluster_request(self, from, request)
            }
            Request::Command(request) => {
                command_service::answer_command_request(self, from, request)
            }
            Request::Delta(request) => delta_service::answer_delta_request(self, from, request),
            Request::Term(request) => term_service::answer_term_request(self, from, request),
            Request::Sync(request) => sync_service::answer_sync_request(self, from, request),
            Request::Fetch(request) => fetch_service::answer_fetch_request(self, from, request),
            Request::Large(request) => {
                large_service::answer_large_value_request(self, from, request)
            }
            Request::Client(request) => client_service::answer_client_request(self, from, request),
            Request::Step(request) => intents::answer_step_request(self, from, *request),
            Request::Server(request) => match self.executor.access_control() {
                Some(server) => server.answer_server_request(from, request),
                None => refuse(PeerRefusal::NoUsers),
            },
        }
    }

    fn apply_delta_and_ack(
        self: &Arc<Self>,
        from: NodeId,
        request: &Request,
    ) -> Result<PendingResponse, Fault> {
        let began = Instant::now();
        let applied = delta_service::apply_delta(self, request, self.env.now_ms())?;
        let note = move |_: &Response| metrics::REPLICA_DURATION.note(0, began.elapsed());
        Ok(delta_service::acknowledge(self, from, applied)
            .inspect(note)
            .boxed())
    }
}

/// Responds to a node that was removed from the cluster, refusing most requests because its layout is stale. Returns `None` for
/// requests made on behalf of its clients, which are handled normally.
fn answer_removed_node(node: &Node, request: &Request) -> Option<Response> {
    match request {
        Request::Cluster(ClusterRequest::Ping { .. }) => {
            Some(cluster_service::build_pong(node, None, None))
        }
        Request::Cluster(ClusterRequest::Members(_)) => {
            Some(Response::Members(node.members.membership()))
        }
        Request::Command(
            CommandRequest::Execute { .. }
            | CommandRequest::Batch { .. }
            | CommandRequest::Scan { .. }
            | CommandRequest::ScanRegions { .. }
            | CommandRequest::Tally(_)
            | CommandRequest::DrawKeys { .. }
            | CommandRequest::Search(..)
            | CommandRequest::Clear { .. },
        ) => None,
        // Allow fetches from a removed node: it may still be reading the large reply to a command that it forwarded.
        Request::Fetch(FetchRequest::Read(..) | FetchRequest::Enough(_)) => None,
        Request::Client(
            ClientRequest::Publish(_) | ClientRequest::Messages(..) | ClientRequest::Listening(_),
        ) => None,
        _ => Some(Response::Refused(PeerRefusal::Removed)),
    }
}

/// Responds with `response` once the store has committed all writes up to `ticket`.
fn respond_after_commit(node: &Node, ticket: CommitTicket, response: Response) -> PendingResponse {
    let committer = node.replica().committer().clone();
    if ticket <= committer.committed() {
        return respond_now(response);
    }
    async move {
        let stored = committer.wait(ticket).await;
        stored.map_or_else(failure_response, |()| response)
    }
    .boxed()
}

/// Responds with the result of `work`, which may block on the disk.
fn respond_after_blocking_work<E: Display>(
    node: &Arc<Node>,
    work: impl FnOnce() -> Result<Response, E> + Send + 'static,
) -> PendingResponse {
    let node = node.clone();
    async move {
        let response = blocking(&*node.env, || work().unwrap_or_else(failure_response)).await;
        response.unwrap_or(Response::Refused(PeerRefusal::Stopping))
    }
    .boxed()
}

/// Whether the sender could answer a read with the rows that it asks for, which are those of an incomplete batch from another site.
fn would_show_part_of_batch(node: &Node, request: &Request) -> bool {
    let site = node.executor.site();
    let is_of_part =
        |query: &Query| (query.row().first()).is_some_and(|db| site.is_loading(Db(*db)));
    match request {
        _ if !site.is_loading(Db::OWN) => false,
        Request::Sync(SyncRequest::Row { .. } | SyncRequest::Rows(_)) => true,
        Request::Step(step) => match &**step {
            // After a takeover, the sender would read its own rows.
            StepRequest::Gather { .. } => true,
            StepRequest::QueryUnlocked { queries } => queries.iter().any(is_of_part),
            StepRequest::Participate { action, .. } => match action {
                Action::Lock { queries, .. }
                | Action::LockAndReserve { queries, .. }
                | Action::Read { queries } => queries.iter().any(is_of_part),
                Action::LockAll { regions } => regions.iter().any(|it| site.is_loading(it.db)),
                _ => false,
            },
            _ => false,
        },
        _ => false,
    }
}

/// Whether a request can be handled even if the store has failed.
fn works_without_store(request: &Request) -> bool {
    matches!(
        request,
        Request::Client(_)
            | Request::Server(_)
            | Request::Cluster(
                ClusterRequest::Ping { .. }
                    | ClusterRequest::Members(_)
                    | ClusterRequest::Probe { .. }
            )
            | Request::Command(CommandRequest::Leave(_))
            | Request::Fetch(
                FetchRequest::Enough(_)
                    | FetchRequest::BackupCatalog(_)
                    | FetchRequest::IsWritingBackup(_)
                    | FetchRequest::Backup { .. }
            )
            | Request::Large(LargeRequest::Progress(_))
            | Request::Term(TermRequest::Writing(_))
    )
}

/// Returns whether a peer's request needs rows of `locked`, a region that a slow script has locked. Such a request is refused,
/// since it would block a thread. Forwarded commands are exempt, since they wait without blocking one.
fn needs_locked_region(request: &Request, locked: Region) -> bool {
    match request {
        Request::Sync(SyncRequest::Roots(partitions)) => partitions.contains(&locked.partition),
        Request::Command(
            CommandRequest::Tally(regions)
            | CommandRequest::DrawKeys { regions, .. }
            | CommandRequest::Clear { regions, .. },
        ) => regions.contains(&locked),
        request => request.region() == Some(locked),
    }
}

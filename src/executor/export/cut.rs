//! Cuts: snapshots of the whole cluster at one moment, from which exports and backups are made.
//!
//! ```text
//! open a feed at each node ─▶ the coordinators hold their steps ─▶ all take snapshots ─▶ the coordinators resume, and confirm
//! ```
//!
//! No step commits while every coordinator [holds](super::hold). The snapshots therefore contain only whole steps, and every step
//! that was acknowledged before. If a coordinator fails or is replaced meanwhile, the cut is discarded and taken again.
//!
//! An export needs only the coordinators' snapshots. In a backup the other nodes take part too, so that it survives the loss of
//! a file. Such a node is left out if it fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::{sleep, timeout};

use super::{ExportError, handle_feed_request, hold};
use crate::Executor;
use redynamo_base::id::{Db, NodeId, Partition, Region};
use redynamo_base::sort::{map_of, set_of};
use redynamo_base::timeouts;
use redynamo_base::wire::Wire;
use redynamo_causality::Clock;
use redynamo_cluster::BATCH_STREAMS;
use redynamo_commands::node::follow::Follower;
use redynamo_peer::{FeedPlan, FeedStep, FetchRequest, Response};
use redynamo_replication::shared::fetch::{ChunkFetchError, PeerChunkReader};
use redynamo_replication::step::scanner::{ScanScope, is_in_scope};
use redynamo_resp::Reply;

/// The pauses between attempts, in milliseconds. Together they outlast the failover of a node that has just died.
const RETRY_PAUSES_MS: [u64; 6] = [250, 500, 750, 1_500, 2_500, 2_500];
/// The number of pauses after which a cluster that lacks owners is no longer expected to regain them.
const PAUSES_FOR_OWNERS: usize = 3;

/// What a cut is taken for.
#[derive(Clone, Copy)]
pub(super) enum CutPurpose<'a> {
    Export(ScanScope, &'a Follower),
    Backup,
}

/// The snapshots of a cut, which stay on their nodes. Dropping it releases them.
pub struct ClusterCut {
    pub(super) executor: Arc<Executor>,
    /// The id of the cut, and of its feed on each node.
    pub number: u64,
    /// The nodes that have a snapshot.
    pub nodes: Vec<NodeId>,
    /// For a backup: the distinct sets of nodes whose snapshots hold all steps of a region.
    pub holders: Vec<Vec<NodeId>>,
    /// The coordinators with which the cut was begun.
    pub(super) shares: PartitionsByNode,
    /// The nodes that were asked to open a feed.
    asked: Vec<NodeId>,
}

pub(super) type PartitionsByNode = BTreeMap<NodeId, Vec<Partition>>;

impl CutPurpose<'_> {
    fn scope(self) -> ScanScope {
        match self {
            CutPurpose::Export(scope, _) => scope,
            CutPurpose::Backup => ScanScope::Everywhere,
        }
    }

    fn build_open_feed_request(self, partitions: Vec<Partition>) -> FeedStep {
        match self {
            CutPurpose::Export(_, wants) => FeedStep::Open(FeedPlan {
                partitions,
                version: wants.version,
                snapshot: !wants.without_keys,
                changes: !wants.snapshot_only,
            }),
            CutPurpose::Backup => FeedStep::OpenBackup(partitions),
        }
    }
}

impl ClusterCut {
    /// Takes a cut in which every live node copies all its regions. Retries only while `should_retry` is true.
    pub async fn for_backup(
        executor: &Arc<Executor>,
        should_retry: impl Fn() -> bool,
    ) -> Result<ClusterCut, ExportError> {
        ClusterCut::take(executor, CutPurpose::Backup, should_retry).await
    }

    /// Opens the feeds of a stream of batches, which takes its own cuts.
    pub(super) async fn for_stream(
        executor: &Arc<Executor>,
        only: &[Db],
    ) -> Result<ClusterCut, ExportError> {
        if !executor.view().load().all_support(BATCH_STREAMS) {
            return Err(ExportError::Outdated);
        }
        let shares = partitions_by_coordinator(executor, ScanScope::Everywhere)?;
        let mut cut = ClusterCut::new(executor, shares.keys().copied().collect(), &shares);
        let open = |node| FeedStep::OpenStream {
            partitions: shares.get(&node).cloned().unwrap_or_default(),
            only: only.to_vec(),
        };
        cut.request_all_drop_failed_optional(&shares, executor.peer_timeout(), open)
            .await?;
        Ok(cut)
    }

    pub fn has_same_coordinators(&self) -> bool {
        let view = self.executor.view().load();
        self.shares.iter().all(|(node, partitions)| {
            let mut coordinators = partitions.iter().map(|it| view.coordinator(*it));
            coordinators.all(|it| it == Some(*node))
        })
    }

    /// Keeps the nodes from dropping feeds that are not being read.
    pub async fn keep_alive(&self) -> Result<(), ExportError> {
        self.request_from_all_nodes(FeedStep::Keep).await
    }

    fn new(executor: &Arc<Executor>, nodes: Vec<NodeId>, shares: &PartitionsByNode) -> ClusterCut {
        ClusterCut {
            executor: executor.clone(),
            number: executor.env().random(),
            asked: nodes.clone(),
            nodes,
            holders: Vec::new(),
            shares: shares.clone(),
        }
    }

    pub(super) async fn take(
        executor: &Arc<Executor>,
        purpose: CutPurpose<'_>,
        should_retry: impl Fn() -> bool,
    ) -> Result<ClusterCut, ExportError> {
        let mut tried = 0;
        loop {
            let error = match ClusterCut::try_take(executor, purpose).await {
                Ok(cut) => return Ok(cut),
                Err(error) => error,
            };
            tracing::debug!(%error, "a snapshot of the cluster failed");
            let is_hopeless = tried >= PAUSES_FOR_OWNERS
                && matches!(error, ExportError::Owners(_) | ExportError::TooMany);
            let Some(pause) = RETRY_PAUSES_MS.get(tried).filter(|_| !is_hopeless) else {
                return Err(error);
            };
            sleep(Duration::from_millis(*pause)).await;
            if !should_retry() {
                return Err(error);
            }
            tried += 1;
        }
    }

    async fn try_take(
        executor: &Arc<Executor>,
        purpose: CutPurpose<'_>,
    ) -> Result<ClusterCut, ExportError> {
        let shares = partitions_by_coordinator(executor, purpose.scope())?;
        let nodes: Vec<NodeId> = {
            let view = executor.view().load();
            let is_backup = matches!(purpose, CutPurpose::Backup);
            let takes_part =
                |it: &NodeId| shares.contains_key(it) || is_backup && view.counts_in_quorum(*it);
            view.nodes.keys().copied().filter(takes_part).collect()
        };
        let mut cut = ClusterCut::new(executor, nodes, &shares);
        let open =
            |node| purpose.build_open_feed_request(shares.get(&node).cloned().unwrap_or_default());
        cut.request_all_drop_failed_optional(&shares, executor.peer_timeout(), open)
            .await?;
        // Lock the nodes in the same order as transactions do, to avoid deadlocks.
        let mut held = Vec::new();
        for node in shares.keys() {
            held.push(cut.request_from_node(*node, FeedStep::Hold).await?);
        }
        match purpose {
            CutPurpose::Export(..) => cut.request_from_all_nodes(FeedStep::Cut).await?,
            CutPurpose::Backup => cut.snapshot_all_replicas(&shares, held).await?,
        }
        try_join_all(
            shares
                .keys()
                .map(|node| cut.request_from_node(*node, FeedStep::Release)),
        )
        .await?;
        if partitions_by_coordinator(executor, purpose.scope())? != shares {
            return Err(ExportError::LayoutChanged);
        }
        Ok(cut)
    }

    /// Has every node copy its regions, and works out which copies are up to date with the clocks in `pause_replies`, the
    /// coordinators' replies to [`FeedStep::Hold`].
    async fn snapshot_all_replicas(
        &mut self,
        partitions_by_node: &PartitionsByNode,
        pause_replies: Vec<Reply>,
    ) -> Result<(), ExportError> {
        let mut clocks = Vec::new();
        for reply in pause_replies {
            clocks.extend(decode_reply::<Vec<(Region, Clock)>>(reply)?);
        }
        let limit = timeouts::node::replica_snapshot(self.executor.peer_timeout());
        let copy = |_| FeedStep::CutBackup(clocks.clone());
        let replies = self
            .request_all_drop_failed_optional(partitions_by_node, limit, copy)
            .await?;
        let mut holders = map_of(clocks.iter().map(|it| (it.0, Vec::new())));
        for (node, reply) in self.nodes.iter().zip(replies) {
            for region in decode_reply::<Vec<Region>>(reply)? {
                holders.entry(region).or_default().push(*node);
            }
        }
        self.holders = Vec::from_iter(set_of(holders.into_values()));
        Ok(())
    }

    /// Sends a step to all nodes, and returns the replies of those that remain in the cut. A peer that coordinates nothing is
    /// left out if it fails, or takes longer than `time_limit`.
    async fn request_all_drop_failed_optional(
        &mut self,
        partitions_by_node: &PartitionsByNode,
        time_limit: Duration,
        request_for: impl Fn(NodeId) -> FeedStep,
    ) -> Result<Vec<Reply>, ExportError> {
        let me = self.executor.view().load().me;
        let asked = self.nodes.iter().map(|node| {
            let is_needed = *node == me || partitions_by_node.contains_key(node);
            let asking = self.request_from_node(*node, request_for(*node));
            async move {
                if is_needed {
                    asking.await.map(Some)
                } else {
                    Ok(timeout(time_limit, asking).await.ok().and_then(Result::ok))
                }
            }
        });
        // Await all responses, even after an error, so that no node opens its feed after the request to close it.
        let answers = join_all(asked.collect::<Vec<_>>()).await;
        let answers = answers.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut has_answered = answers.iter().map(Option::is_some);
        self.nodes.retain(|_| has_answered.next() == Some(true));
        Ok(answers.into_iter().flatten().collect())
    }

    async fn request_from_all_nodes(&self, step: FeedStep) -> Result<(), ExportError> {
        let asked = self
            .nodes
            .iter()
            .map(|node| self.request_from_node(*node, step.clone()));
        try_join_all(asked).await.map(drop)
    }

    pub(super) async fn request_from_node(
        &self,
        node: NodeId,
        step: FeedStep,
    ) -> Result<Reply, ExportError> {
        send_feed_request(&self.executor, node, self.number, step).await
    }
}

impl Drop for ClusterCut {
    fn drop(&mut self) {
        for node in self.asked.drain(..) {
            let executor = self.executor.clone();
            let number = self.number;
            let close = async move {
                drop(send_feed_request(&executor, node, number, FeedStep::Close).await)
            };
            self.executor.env().spawn(Box::pin(close));
        }
    }
}

pub(super) fn decode_reply<T: Wire>(reply: Reply) -> Result<T, ExportError> {
    match reply {
        Reply::Bulk(bytes) => T::from_bytes(bytes).map_err(|_| ExportError::Lost),
        _ => Err(ExportError::Lost),
    }
}

/// Returns the partitions of `scope`, grouped by coordinator.
fn partitions_by_coordinator(
    executor: &Executor,
    scope: ScanScope,
) -> Result<PartitionsByNode, ExportError> {
    let view = executor.view().load();
    let mut shares = PartitionsByNode::new();
    let partitions = view.partitions();
    for partition in partitions.filter(|at| is_in_scope(scope, &view, *at)) {
        let mut regions = hold::regions_of(executor, partition);
        let node = view
            .coordinator(partition)
            .filter(|_| regions.all(|region| hold::has_owner_quorum_up(executor, &view, region)))
            .ok_or(ExportError::Owners(partition.0))?;
        shares.entry(node).or_default().push(partition);
    }
    Ok(shares)
}

async fn send_feed_request(
    executor: &Arc<Executor>,
    node: NodeId,
    feed_id: u64,
    step: FeedStep,
) -> Result<Reply, ExportError> {
    if node == executor.view().load().me {
        return handle_feed_request(executor, feed_id, step).await;
    }
    let reader = PeerChunkReader::new(executor.env(), node, timeouts::node::FEED_STEP);
    let request = FetchRequest::Feed {
        number: feed_id,
        step,
    };
    let name = || executor.view().load().name_or_id(node);
    match reader.fetch_chunk(request).await {
        Ok(Response::Reply { reply, .. }) => Ok(reply),
        Err(ChunkFetchError::Refused(why)) => Err(ExportError::Refused(name(), why)),
        _ => Err(ExportError::Silent(name())),
    }
}

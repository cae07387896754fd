//! Exports: the whole cluster as one RDB snapshot, and its changes after that as Redis commands.
//!
//! The exporting node opens a feed at the coordinator of each partition. All coordinators pause new writes and finish their
//! running steps, then all take snapshots, and then all resume. The export therefore contains only whole steps, and with each
//! step every write acknowledged before it began.

mod feed;
mod gate;
mod records;
mod summary;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

pub(super) use self::feed::Feeds;
pub(crate) use self::feed::run_feed_step;
pub use self::summary::ExportSummary;
use super::Coordinator;
use super::fetch::{PartError, PartReader};
use super::multi_key::scan::{ScanScope, is_asked};
use super::repair::sync::CatchUpError;
use crate::base::id::{NodeId, Partition};
use crate::base::timeouts;
use crate::commands::node::follow::Follower;
use crate::model::Fault;
use crate::peer::{FeedPlan, FeedStep, FetchRequest, PeerRefusal, Response};
use crate::replica::TapError;
use crate::resp::Reply;
use crate::resp::parts::items;

/// The approximate size of an export chunk. It is small because replicated writes share the connection.
const CHUNK_BYTES: usize = 256 << 10;
/// The interval between keepalive messages to the nodes that supply an export.
const KEEP_EVERY: Duration = Duration::from_secs(1);
/// The number of attempts to take the snapshot. An attempt can fail because a node has just died.
const TRIES: usize = 4;
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Why an export cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// Too few owners are available to export this partition completely.
    #[error("too few owners of partition {0} are up, or it has moved; see 'redynamo status'")]
    Owners(u16),
    /// The named node does not respond.
    #[error("{0} does not answer")]
    Silent(String),
    /// A coordinator has dropped its state for this export.
    #[error("a node has restarted, or has aborted the export")]
    Lost,
    /// Writes resumed before all nodes had taken their snapshots.
    #[error(
        "the nodes took more than half of peer-timeout-ms to take their snapshots, so writes resumed before all had finished"
    )]
    Slow,
    #[error(
        "{} exports and replicas are being served already, which is the maximum",
        feed::MAX_FEEDS
    )]
    TooMany,
    /// The layout changed while the export began.
    #[error("partitions are moving between nodes")]
    LayoutChanged,
    /// The libraries of functions cannot be read.
    #[error("too few nodes responded to read the function libraries")]
    NoFunctions,
    /// The named node refused a request.
    #[error("{0}: {1}")]
    Refused(String, PeerRefusal),
    /// This node may lack acknowledged writes.
    #[error(transparent)]
    CatchUp(#[from] CatchUpError),
    /// Changes that were buffered for the export have been lost.
    #[error(transparent)]
    Tap(#[from] TapError),
    /// Rows could not be read.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// A running export. Dropping it releases its state on all nodes that supply data.
pub struct Export {
    coordinator: Arc<Coordinator>,
    number: u64,
    sources: Vec<NodeId>,
}

/// One pass that reads from every node of an export. The first pass yields the snapshot; each later pass yields the changes since
/// the previous one, including all that were made before it began.
pub struct Round<'a> {
    export: &'a Export,
    sources: &'a [NodeId],
}

impl Export {
    /// Starts an export by taking a consistent snapshot on all coordinators.
    pub async fn begin(
        coordinator: &Arc<Coordinator>,
        scope: ScanScope,
        wants: &Follower,
    ) -> Result<Export, ExportError> {
        for _ in 1..TRIES {
            match Export::try_begin(coordinator, scope, wants).await {
                Ok(export) => return Ok(export),
                Err(error) => tracing::debug!(%error, "retrying a snapshot for an export"),
            }
            sleep(RETRY_AFTER).await;
        }
        Export::try_begin(coordinator, scope, wants).await
    }

    async fn try_begin(
        coordinator: &Arc<Coordinator>,
        scope: ScanScope,
        wants: &Follower,
    ) -> Result<Export, ExportError> {
        let shares = shares_of(coordinator, scope)?;
        let export = Export {
            coordinator: coordinator.clone(),
            number: coordinator.env.random(),
            sources: shares.keys().copied().collect(),
        };
        let opened = shares.iter().map(|(node, partitions)| {
            let plan = FeedPlan {
                partitions: partitions.clone(),
                version: wants.version,
                snapshot: !wants.without_keys,
                changes: !wants.snapshot_only,
            };
            export.ask(*node, FeedStep::Open(plan))
        });
        // Await all responses, even after an error, so that no node opens the export after the request to close it.
        join_all(opened)
            .await
            .into_iter()
            .try_for_each(|opened| opened.map(drop))?;
        // Lock the nodes in the same order as transactions do, to avoid deadlocks.
        for node in &export.sources {
            export.ask(*node, FeedStep::Hold).await?;
        }
        for step in [FeedStep::Cut, FeedStep::Release] {
            export.ask_all(step).await?;
        }
        if shares_of(coordinator, scope)? != shares {
            return Err(ExportError::LayoutChanged);
        }
        Ok(export)
    }

    /// Measures the snapshots of all nodes concurrently, and returns the totals.
    pub(crate) async fn measure(&self) -> Result<ExportSummary, ExportError> {
        let parts = self.sources.iter().map(|node| async {
            loop {
                match self.ask(*node, FeedStep::Measure).await? {
                    Reply::Nil => {}
                    reply => return ExportSummary::from_reply(&reply).ok_or(ExportError::Lost),
                }
            }
        });
        let mut sum = ExportSummary::default();
        try_join_all(parts)
            .await?
            .iter()
            .for_each(|part| sum.add(part));
        Ok(sum)
    }

    /// Returns a reader that fetches the export's data from each node in turn: the snapshot on the first call, and new changes on
    /// later calls. The previous reader must have been read to its end.
    pub fn round(&self) -> Round<'_> {
        Round {
            export: self,
            sources: &self.sources,
        }
    }

    /// Sends keepalives to all nodes of the export until one fails, and returns that error.
    pub async fn keep(&self) -> ExportError {
        loop {
            sleep(KEEP_EVERY).await;
            if let Err(error) = self.ask_all(FeedStep::Keep).await {
                return error;
            }
        }
    }

    async fn ask_all(&self, step: FeedStep) -> Result<(), ExportError> {
        try_join_all(
            self.sources
                .iter()
                .map(|node| self.ask(*node, step.clone())),
        )
        .await
        .map(drop)
    }

    async fn ask(&self, node: NodeId, step: FeedStep) -> Result<Reply, ExportError> {
        ask_feed(&self.coordinator, node, self.number, step).await
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        for node in self.sources.drain(..) {
            let coordinator = self.coordinator.clone();
            let number = self.number;
            let close =
                async move { drop(ask_feed(&coordinator, node, number, FeedStep::Close).await) };
            self.coordinator.env.spawn(Box::pin(close));
        }
    }
}

impl Round<'_> {
    /// Returns the export's next chunk, which may be empty, or `None` once every source node has finished its snapshot or current
    /// batch of changes.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ExportError> {
        let Some((node, others)) = self.sources.split_first() else {
            return Ok(None);
        };
        let reply = self.export.ask(*node, FeedStep::Read).await?;
        let [Reply::Bulk(bytes), Reply::Bool(ended)] = items(&reply) else {
            return Err(ExportError::Lost);
        };
        if *ended {
            self.sources = others;
        }
        Ok(Some(bytes.clone()))
    }
}

/// Returns the partitions to export, grouped by coordinator.
fn shares_of(
    coordinator: &Coordinator,
    scope: ScanScope,
) -> Result<BTreeMap<NodeId, Vec<Partition>>, ExportError> {
    let view = coordinator.view.load();
    let mut shares: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
    for partition in view
        .ring
        .partitions()
        .iter()
        .filter(|partition| is_asked(scope, &view, *partition))
    {
        let node = view
            .coordinator(partition)
            .ok_or(ExportError::Owners(partition.0))?;
        shares.entry(node).or_default().push(partition);
    }
    Ok(shares)
}

async fn ask_feed(
    coordinator: &Arc<Coordinator>,
    node: NodeId,
    number: u64,
    step: FeedStep,
) -> Result<Reply, ExportError> {
    if node == coordinator.view.load().me {
        return run_feed_step(coordinator, number, step).await;
    }
    let reader = PartReader::new(&coordinator.env, node, timeouts::node::FEED_STEP);
    match reader.next(FetchRequest::Feed { number, step }).await {
        Ok(Response::Reply { reply, .. }) => Ok(reply),
        Err(PartError::Refused(why)) => {
            Err(ExportError::Refused(member_name(coordinator, node), why))
        }
        _ => Err(ExportError::Silent(member_name(coordinator, node))),
    }
}

fn member_name(coordinator: &Coordinator, node: NodeId) -> String {
    coordinator
        .view
        .load()
        .nodes
        .get(&node)
        .map_or_else(|| node.to_string(), |standing| standing.member.name.clone())
}

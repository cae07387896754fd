//! Exports: the whole cluster as one RDB snapshot, and its changes after that as Redis commands.
//!
//! The exporting node takes a cut of the cluster, and reads it from a feed at the coordinator of each partition. Later cuts of
//! that feed give the batches of a Redis replica. Backups, the archive and linked sites are made from such cuts too.

mod batch_source;
mod batch_stream;
mod copies;
mod cut;
mod feed;
pub mod frame;
mod hold;
mod paced_cuts;
mod records;
mod redis_source;
mod replica_stream;
mod summary;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::sleep;

pub use self::batch_source::batch_memory_limit;
pub use self::batch_stream::{BatchReader, BatchStream, ClusterCopy, RegionPositions, StreamCut};
pub use self::copies::ReplicaSnapshot;
pub use self::cut::ClusterCut;
use self::cut::CutPurpose;
pub(super) use self::feed::ExportFeeds;
pub use self::feed::handle_feed_request;
pub use self::replica_stream::{ReplicaSink, ReplicaStream};
pub use self::summary::ExportSummary;
use super::Executor;
use redynamo_base::id::NodeId;
use redynamo_commands::node::follow::Follower;
use redynamo_model::Fault;
use redynamo_peer::{FeedStep, PeerRefusal};
use redynamo_replica::DirtyKeysError;
use redynamo_replication::repair::sync::CatchUpError;
use redynamo_replication::step::scanner::ScanScope;
use redynamo_resp::Reply;
use redynamo_resp::parts::items;

/// The approximate size of an export chunk. It is small because replicated writes share the connection.
const CHUNK_BYTES: usize = 256 << 10;
/// The interval between keepalive messages to the nodes that supply an export.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Why a cut cannot be taken, or an export cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// Too few owners are available to export this partition completely.
    #[error("too few owners of partition {0} are up, or it has moved; see 'redynamo status'")]
    Owners(u16),
    /// The named node does not respond.
    #[error("{0} does not answer")]
    Silent(String),
    /// A coordinator has dropped its state for this export.
    #[error("a node has restarted, or has discarded its snapshot")]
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
    /// A coordinator could not vouch that its snapshot has every committed step.
    #[error("a coordinator was replaced during the snapshot, or a transaction is undecided")]
    Unsettled,
    /// The layout changed while the export began.
    #[error("partitions are moving between nodes")]
    LayoutChanged,
    #[error("a node runs 0.4.0, which does not record batches")]
    Outdated,
    /// The libraries of functions cannot be read.
    #[error("too few nodes responded to read the function libraries")]
    NoFunctions,
    #[error("the definitions of the search indexes could not be read")]
    NoIndexes,
    /// The named node refused a request.
    #[error("{0}: {1}")]
    Refused(String, PeerRefusal),
    /// This node may lack acknowledged writes.
    #[error(transparent)]
    CatchUp(#[from] CatchUpError),
    /// Changes that were buffered for the export have been lost.
    #[error(transparent)]
    Changes(#[from] DirtyKeysError),
    /// Rows could not be read.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// A running export. Dropping it releases its state on all nodes that supply data.
pub struct Export {
    cut: ClusterCut,
}

/// One pass that reads from every node of an export. The first pass yields the snapshot; each later pass yields the changes since
/// the previous one, including all that were made before it began.
pub struct ExportReadPass<'a> {
    export: &'a Export,
    sources: &'a [NodeId],
}

impl Export {
    /// Starts an export by taking a consistent snapshot on all coordinators.
    pub async fn begin(
        executor: &Arc<Executor>,
        scope: ScanScope,
        follower: &Follower,
    ) -> Result<Export, ExportError> {
        let cut = ClusterCut::take(executor, CutPurpose::Export(scope, follower), || true).await?;
        Ok(Export { cut })
    }

    /// Measures the snapshots of all nodes concurrently, and returns the totals.
    pub async fn total_snapshot_summary(&self) -> Result<ExportSummary, ExportError> {
        let parts = self.cut.nodes.iter().map(|node| async {
            loop {
                match self.cut.request_from_node(*node, FeedStep::Measure).await? {
                    Reply::Nil => {}
                    reply => return ExportSummary::from_reply(&reply).ok_or(ExportError::Lost),
                }
            }
        });
        let mut sum = ExportSummary::default();
        for part in try_join_all(parts).await? {
            sum.add(&part);
        }
        Ok(sum)
    }

    /// Returns a reader that fetches the export's data from each node in turn: the snapshot on the first call, and new changes on
    /// later calls. The previous reader must have been read to its end.
    pub fn next_read_pass(&self) -> ExportReadPass<'_> {
        ExportReadPass {
            export: self,
            sources: &self.cut.nodes,
        }
    }

    /// Sends keepalives to all nodes of the export until one fails, and returns that error.
    pub async fn send_keepalives_until_error(&self) -> ExportError {
        loop {
            sleep(KEEPALIVE_INTERVAL).await;
            if let Err(error) = self.cut.keep_alive().await {
                return error;
            }
        }
    }
}

impl ExportReadPass<'_> {
    /// Returns the export's next chunk, which may be empty, or `None` once every source node has finished its snapshot or current
    /// batch of changes.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ExportError> {
        let Some((node, others)) = self.sources.split_first() else {
            return Ok(None);
        };
        let reply = self
            .export
            .cut
            .request_from_node(*node, FeedStep::Read)
            .await?;
        let [Reply::Bulk(bytes), Reply::Bool(ended)] = items(&reply) else {
            return Err(ExportError::Lost);
        };
        if *ended {
            self.sources = others;
        }
        Ok(Some(bytes.clone()))
    }
}

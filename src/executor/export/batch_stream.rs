//! A stream of batches: the changes of the cluster from one [cut](super::cut) to the next. See rule 34 (batches).
//!
//! ```text
//! the coordinators hold commits back ─▶ each swaps its feed's logs, resumes and confirms ─▶ the batch is read from all of them
//! ```
//!
//! The stream keeps no log of its own. Its receiver states the position of each region, and the first batch is the difference to
//! that. So a stream that breaks, as in a failover, is simply opened again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::try_join_all;
use tokio::time::{Duration, Instant};

use super::batch_source::{NodeCut, RegionAtCut};
use super::cut::decode_reply;
use super::frame::region_of_changes;
use super::paced_cuts::{PacedCuts, TakenCut};
use super::{ClusterCut, ExportError};
use crate::Executor;
use redynamo_base::codec::split_varint;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::sort::set_of;
use redynamo_causality::Clock;
use redynamo_peer::FeedStep;
use redynamo_replica::RegionPosition;
use redynamo_resp::Reply;
use redynamo_resp::parts::items;

pub type RegionPositions = BTreeMap<Region, RegionPosition>;

pub struct BatchStream {
    sources: Arc<ClusterCut>,
    /// The receiver's state once it has read all batches.
    positions: RegionPositions,
    /// Whether the receiver merges rows by their dots, and so may have dots that the sender lacks.
    receiver_merges: bool,
    next_number: u64,
    cuts: PacedCuts,
}

/// The end of a batch.
pub struct StreamCut {
    /// This node's time while all coordinators paused.
    pub at_ms: u64,
    /// Whether the batches up to this one give a state that existed. If not, a later batch completes them.
    pub is_whole: bool,
    /// The batches up to this one have all writes that were evaluated this long before the cut.
    pub running_for: Duration,
    /// The regions that have changed.
    pub positions: RegionPositions,
    /// The databases that lost all their former rows to flushes.
    pub flushed: Vec<Db>,
    pub changes: BatchReader,
    /// All rows at the cut, if they were asked for.
    pub copy: Option<BatchReader>,
}

/// Reads the frames of a batch, in the order of their regions. The coordinators keep a batch until it has been read to its end.
pub struct BatchReader {
    sources: Arc<ClusterCut>,
    number: u64,
    parts: Vec<BatchPart>,
    /// The part that has the current region.
    current: usize,
    /// The approximate size; `None` if regions have to be scanned.
    pub bytes: Option<usize>,
}

/// One coordinator's frames.
struct BatchPart {
    node: NodeId,
    /// The regions to compare, until the first request has been sent.
    since: Option<Vec<(Region, Clock)>>,
    received: BytesMut,
    has_ended: bool,
    next: Option<Bytes>,
}

impl BatchStream {
    /// Opens a stream of all databases, or of those in `only`.
    pub async fn open(executor: &Arc<Executor>, only: &[Db]) -> Result<BatchStream, ExportError> {
        Ok(BatchStream {
            sources: Arc::new(ClusterCut::for_stream(executor, only).await?),
            positions: RegionPositions::new(),
            receiver_merges: false,
            next_number: 0,
            cuts: PacedCuts::new(),
        })
    }

    /// Makes the first batch the difference to these positions, instead of a copy of everything.
    pub fn resume_from(&mut self, positions: RegionPositions) {
        self.positions = positions;
    }

    /// Like [`BatchStream::resume_from`], for another site.
    pub fn resume_for_site(&mut self, positions: RegionPositions) {
        (self.positions, self.receiver_merges) = (positions, true);
    }

    pub fn sources(&self) -> &Arc<ClusterCut> {
        &self.sources
    }

    pub fn positions(&self) -> &RegionPositions {
        &self.positions
    }

    /// Returns the time before which another cut would pause clients too much.
    pub fn earliest_next_cut(&self) -> Instant {
        self.cuts.earliest_next()
    }

    /// Ends the current batch. Returns `None` if a coordinator cannot pause at present; the batch then goes on.
    ///
    /// # Errors
    /// After an error the stream has to be opened again.
    pub async fn cut(&mut self, copies_all: bool) -> Result<Option<StreamCut>, ExportError> {
        let taken = self.cuts.take(&self.sources, self.next_number, copies_all);
        Ok(taken.await?.map(|it| self.end_batch(it, copies_all)))
    }

    /// Returns the databases in which the receiver has no rows outside the `flushed` regions.
    fn emptied_databases(&self, flushed: &BTreeSet<Region>) -> Vec<Db> {
        let mut dbs = set_of(flushed.iter().map(|it| it.db));
        for (region, position) in self.positions.iter().take_while(|_| !flushed.is_empty()) {
            if position.digest != Some(0) && !flushed.contains(region) {
                dbs.remove(&region.db);
            }
        }
        Vec::from_iter(dbs)
    }

    fn end_batch(&mut self, taken: TakenCut, copies_all: bool) -> StreamCut {
        let TakenCut {
            at_ms,
            is_whole,
            replies,
        } = taken;
        let (sources, number) = (self.sources.clone(), self.next_number);
        self.next_number += 2;
        let running_micros = replies.iter().map(|it| it.running_micros).max();
        let mut cut = StreamCut {
            at_ms,
            is_whole,
            running_for: Duration::from_micros(running_micros.unwrap_or(0)),
            positions: RegionPositions::new(),
            flushed: Vec::new(),
            changes: BatchReader::new(&sources, number, Some(0)),
            copy: copies_all.then(|| BatchReader::new(&sources, number + 1, None)),
        };
        let flushed = replies
            .iter()
            .flat_map(|it| &it.regions)
            .filter(|it| it.is_flushed);
        cut.flushed = self.emptied_databases(&set_of(flushed.map(|it| it.region)));
        for ((node, partitions), reply) in sources.shares.iter().zip(replies) {
            let mut listed = reply.regions;
            if let Some(copy) = &mut cut.copy {
                let regions = listed.iter().map(|it| (it.region, Clock::new()));
                copy.parts.push(BatchPart::new(*node, regions.collect()));
            }
            // The first cut lists all regions that the node has. The others have lost their rows.
            if number == 0 {
                let known = self.positions.keys().copied();
                let is_listed =
                    |region: &Region| (listed.binary_search_by_key(region, |it| it.region)).is_ok();
                let lost = known.filter(|it| partitions.contains(&it.partition) && !is_listed(it));
                listed.extend(Vec::from_iter(lost.map(|region| RegionAtCut {
                    region,
                    position: empty_position(),
                    logged_bytes: None,
                    is_flushed: false,
                })));
            }
            if !listed.is_empty() {
                let since = self.advance(listed, &mut cut);
                cut.changes.parts.push(BatchPart::new(*node, since));
            }
        }
        cut
    }

    /// Moves the positions to the cut, and returns the regions to compare, each with the dots that the receiver has.
    fn advance(&mut self, listed: Vec<RegionAtCut>, cut: &mut StreamCut) -> Vec<(Region, Clock)> {
        let (mut since, empty) = (Vec::new(), empty_position());
        for RegionAtCut {
            region,
            position,
            logged_bytes,
            ..
        } in listed
        {
            let former = self.positions.get(&region).unwrap_or(&empty);
            // A sender that has received a row of the receiver and deleted it again has its former digest.
            let has_same_rows = position.digest.is_some()
                && position.digest == former.digest
                && (!self.receiver_merges || position.clock == former.clock);
            match logged_bytes {
                Some(0) => continue,
                Some(_) => {}
                None if has_same_rows => continue,
                None if self.receiver_merges || position.clock.covers(&former.clock) => {
                    since.push((region, former.clock.clone()))
                }
                // The node has lost writes that the receiver has, so it may hold versions that those had replaced.
                None => since.push((region, Clock::new())),
            }
            cut.changes.bytes = (cut.changes.bytes.zip(logged_bytes)).map(|(sum, it)| sum + it);
            self.positions.insert(region, position.clone());
            cut.positions.insert(region, position);
        }
        since
    }
}

/// The rows of the cluster at one cut, to be read region by region.
pub struct ClusterCopy {
    sources: Arc<ClusterCut>,
    /// The regions that have ever had a row.
    pub positions: RegionPositions,
}

impl ClusterCopy {
    /// Takes a copy in which each region has the steps that held locks before.
    pub async fn take(executor: &Arc<Executor>) -> Result<ClusterCopy, ExportError> {
        let sources = BatchStream::open(executor, &[]).await?.sources;
        let mut positions = RegionPositions::new();
        // The regions need not show one moment, so the coordinators pause one by one.
        for node in sources.shares.keys() {
            sources.request_from_node(*node, FeedStep::Hold).await?;
            let step = FeedStep::CutBatch {
                number: 0,
                copies_all: false,
                pause: None,
            };
            let reply = sources.request_from_node(*node, step).await?;
            let cut = decode_reply::<NodeCut>(reply)
                .ok()
                .filter(|it| it.is_confirmed);
            let used = cut
                .ok_or(ExportError::Unsettled)?
                .regions
                .into_iter()
                .filter(|it| !it.position.clock.is_empty());
            positions.extend(used.map(|it| (it.region, it.position)));
        }
        Ok(ClusterCopy { sources, positions })
    }

    pub fn sources(&self) -> &Arc<ClusterCut> {
        &self.sources
    }

    /// Reads the rows of a region that have a dot outside `clock`, and possibly others. Each region can be read once.
    pub async fn rows_outside(
        &self,
        region: Region,
        clock: Clock,
    ) -> Result<BatchReader, ExportError> {
        let mut reader = BatchReader::new(&self.sources, 1, None);
        let has_rows = self
            .positions
            .get(&region)
            .is_some_and(|it| it.digest != Some(0));
        let mut shares = self.sources.shares.iter();
        if let Some((node, _)) = shares.find(|it| has_rows && it.1.contains(&region.partition)) {
            let split = FeedStep::SplitBatch {
                number: 0,
                region,
                to: 1,
            };
            self.sources.request_from_node(*node, split).await?;
            reader
                .parts
                .push(BatchPart::new(*node, vec![(region, clock)]));
        }
        Ok(reader)
    }
}

fn empty_position() -> RegionPosition {
    RegionPosition {
        clock: Clock::new(),
        digest: Some(0),
    }
}

impl BatchReader {
    fn new(sources: &Arc<ClusterCut>, number: u64, bytes: Option<usize>) -> BatchReader {
        BatchReader {
            sources: sources.clone(),
            number,
            parts: Vec::new(),
            current: 0,
            bytes,
        }
    }

    /// Waits until the coordinators have synced the batch's changes to their disks.
    pub async fn sync_disks(&self) -> Result<(), ExportError> {
        let sync = |part: &BatchPart| {
            self.sources
                .request_from_node(part.node, FeedStep::SyncDisk)
        };
        try_join_all(self.parts.iter().map(sync)).await.map(drop)
    }

    /// Returns the next encoded [`DataFrame`](super::frame::DataFrame), or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ExportError> {
        let (feeds, number) = (&*self.sources, self.number);
        if self.parts.iter().any(|it| it.since.is_some()) {
            try_join_all(self.parts.iter_mut().map(|it| it.read_ahead(feeds, number))).await?;
        }
        let Some(part) = self.parts.get_mut(self.current) else {
            return Ok(None);
        };
        part.read_ahead(feeds, number).await?;
        if part
            .next
            .as_deref()
            .is_none_or(|it| region_of_changes(it).is_some())
        {
            let regions = (self.parts.iter().enumerate())
                .filter_map(|(at, it)| Some((region_of_changes(it.next.as_deref()?)?, at)));
            self.current = regions.min().map_or(self.current, |(_, at)| at);
        }
        Ok(self.parts[self.current].next.take())
    }
}

impl BatchPart {
    fn new(node: NodeId, since: Vec<(Region, Clock)>) -> BatchPart {
        BatchPart {
            node,
            since: Some(since),
            received: BytesMut::new(),
            has_ended: false,
            next: None,
        }
    }

    /// Fetches the next frame, unless it is there or there is none.
    async fn read_ahead(&mut self, feeds: &ClusterCut, number: u64) -> Result<(), ExportError> {
        while self.next.is_none() {
            if let Some((len, rest)) = split_varint(&self.received)
                && rest.len() as u64 >= len
            {
                self.received.advance(self.received.len() - rest.len());
                self.next = Some(self.received.split_to(len as usize).freeze());
            } else if self.has_ended {
                return self
                    .received
                    .is_empty()
                    .then_some(())
                    .ok_or(ExportError::Lost);
            } else {
                let since = self.since.take();
                let step = FeedStep::ReadBatch { number, since };
                let reply = feeds.request_from_node(self.node, step).await?;
                let [Reply::Bulk(bytes), Reply::Bool(has_ended)] = items(&reply) else {
                    return Err(ExportError::Lost);
                };
                self.received.extend_from_slice(bytes);
                self.has_ended = *has_ended;
            }
        }
        Ok(())
    }
}

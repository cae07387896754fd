//! A node's state for one cut or stream of cuts: a [source](super::redis_source) of RDB records and commands for an export, a
//! [copy](super::copies) of its regions for a backup, or a [source](super::batch_source) of batches.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::ExportError;
use super::batch_source::{BatchSource, NodeCut, UnreadBatch};
use super::copies::{self, ReplicaSnapshot};
use super::hold::{CommandPause, check_owner_quorums_up, regions_of};
use super::redis_source::RedisSource;
use crate::Executor;
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::timeouts;
use redynamo_base::wire::Wire;
use redynamo_causality::Clock;
use redynamo_peer::env::blocking;
use redynamo_peer::{BriefPause, FeedStep};
use redynamo_replica::RegionPin;
use redynamo_replication::Replicator;
use redynamo_replication::shared::fetch::TransferTable;
use redynamo_replication::step::consensus::cuts;
use redynamo_resp::Reply;

/// The maximum number of exports that a node serves at once. Each keeps the store from dropping old tables, and may buffer
/// [many changes](super::redis_source::MAX_UNSENT_CHANGE_BYTES).
pub(super) const MAX_FEEDS: usize = 8;

type FeedTable = TransferTable<Arc<ExportFeed>, MAX_FEEDS>;

/// The exports and backups to which this node is supplying a snapshot or changes (its feeds).
#[derive(Default)]
pub(crate) struct ExportFeeds {
    exports: FeedTable,
    /// Backups and streams have their own limits, so that Redis replicas cannot prevent them.
    backups: FeedTable,
    streams: FeedTable,
    /// The number of times that this node has copied its regions for a backup.
    copies: AtomicU64,
}

impl ExportFeeds {
    /// Counts a copy of this node's regions, and returns its serial number.
    pub(super) fn next_snapshot_serial(&self) -> u64 {
        self.copies.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub(super) fn latest_snapshot_serial(&self) -> u64 {
        self.copies.load(Ordering::SeqCst)
    }

    fn table_holding_feed(&self, feed_id: u64) -> &FeedTable {
        let mut others = [&self.backups, &self.streams].into_iter();
        let found = others.find(|table| table.last_used(feed_id).is_some());
        found.unwrap_or(&self.exports)
    }

    /// Also closes the feed, which has no further use and holds up handoff.
    pub(super) fn remove_backup_snapshot(&self, feed_id: u64) -> Option<ReplicaSnapshot> {
        let feed = self.backups.get_and_touch(feed_id)?;
        self.backups.remove(feed_id);
        feed.copy.lock().take()
    }
}

/// What a feed serves. Lock a source only on threads that may block.
enum FeedUse {
    Export {
        source: Box<Mutex<RedisSource>>,
        has_changes: bool,
    },
    Backup,
    Stream(Mutex<BatchSource>),
}

struct ExportFeed {
    usage: FeedUse,
    /// The regions that this node coordinates in the cut.
    regions: Vec<Region>,
    /// The pause, and the time at which it ends by itself.
    hold: Mutex<Option<(CommandPause, Instant)>>,
    copy: Mutex<Option<ReplicaSnapshot>>,
    /// Keeps handoff from dropping a region before it is copied for a backup. The node that received the region may have copied
    /// its own regions just before, in which case neither copy would contain it.
    _pinned: Vec<RegionPin>,
}

/// Runs one operation on the feed with this id.
pub async fn handle_feed_request(
    executor: &Arc<Executor>,
    feed_id: u64,
    step: FeedStep,
) -> Result<Reply, ExportError> {
    let open = executor.feeds.table_holding_feed(feed_id);
    let feed = open
        .with_entry_mut(feed_id, |it| it.clone())
        .ok_or(ExportError::Lost);
    match step {
        FeedStep::Open(plan) => {
            let (partitions, has_changes) = (plan.partitions.clone(), plan.changes);
            let source = RedisSource::new(plan, client_regions(executor, &partitions));
            let source = Box::new(source.into());
            open_feed(
                executor,
                feed_id,
                &partitions,
                FeedUse::Export {
                    source,
                    has_changes,
                },
            )
            .await?;
        }
        FeedStep::OpenBackup(partitions) => {
            open_feed(executor, feed_id, &partitions, FeedUse::Backup).await?;
        }
        FeedStep::OpenStream { partitions, only } => {
            // A batch also has the internal database, with the functions and the definitions of indexes.
            let internal = partitions.iter().map(|it| Region {
                db: Db::OWN,
                partition: *it,
            });
            let regions = client_regions(executor, &partitions)
                .into_iter()
                .chain(internal)
                .filter(|it| only.is_empty() || only.contains(&it.db));
            let source = BatchSource::new(regions.collect());
            open_feed(
                executor,
                feed_id,
                &partitions,
                FeedUse::Stream(source.into()),
            )
            .await?;
        }
        FeedStep::HoldBriefly(pause) => {
            let feed = open.get_and_touch(feed_id).ok_or(ExportError::Lost)?;
            return Ok(Reply::Bool(try_hold_briefly(executor, &feed, pause).await));
        }
        FeedStep::CutBatch {
            number,
            copies_all,
            pause,
        } => {
            let feed = open.get_and_touch(feed_id).ok_or(ExportError::Lost)?;
            if let Some(pause) = pause
                && !try_hold_briefly(executor, &feed, pause).await
            {
                return Ok(Reply::Nil);
            }
            return cut_batch(executor, feed, number, copies_all).await;
        }
        FeedStep::Resume => drop(feed?.hold.lock().take()),
        FeedStep::Prepare => {
            let feed = open.get_and_touch(feed_id).ok_or(ExportError::Lost)?;
            let prepared = CommandPause::take_over_and_catch_up(executor, &feed.regions).await;
            return Ok(Reply::Bool(prepared.is_ok()));
        }
        FeedStep::ReadBatch { number, since } => {
            let feed = open.get_and_touch(feed_id).ok_or(ExportError::Lost)?;
            let read = move |feed: &ExportFeed, _: &Replicator| feed.read_batch(number, since);
            return run_on_blocking_thread(executor, feed, read).await;
        }
        FeedStep::SplitBatch { number, region, to } => {
            let split = move |feed: &ExportFeed, _: &Replicator| {
                feed.source()?.lock().split(number, region, to);
                Ok(())
            };
            run_on_blocking_thread(executor, feed?, split).await?;
        }
        FeedStep::SyncDisk => {
            let is_synced = executor.step_engine().consensus().try_sync_disk().await;
            is_synced.then_some(()).ok_or(ExportError::Lost)?;
        }
        FeedStep::Hold => return pause_writes(executor, &feed?, feed_id).await,
        FeedStep::Cut => {
            let feed = feed?;
            with_redis_source(executor, &feed, RedisSource::take_snapshot).await?;
            // If a region has moved since the export began, its snapshot could lack acknowledged writes.
            check_owner_quorums_up(executor, &feed.regions)?;
        }
        FeedStep::CutBackup(clocks) => {
            return snapshot_for_backup(executor, &feed?, &clocks).await;
        }
        FeedStep::Release => feed?.release(executor).await?,
        FeedStep::Measure => {
            return with_redis_source(executor, &feed?, |it, _| it.measure_next_chunk()).await;
        }
        FeedStep::Read => return with_redis_source(executor, &feed?, RedisSource::read).await,
        FeedStep::ReadCommands(part) => {
            let read = move |it: &mut RedisSource, core: &Replicator| it.read_commands(core, part);
            return with_redis_source(executor, &feed?, read).await;
        }
        FeedStep::Keep => {
            let feed = open.get_and_touch(feed_id).ok_or(ExportError::Lost)?;
            // End the export if the store has failed, since an open snapshot prevents reopening the store.
            executor.replica().write_acceptance().check_operational()?;
            if let FeedUse::Export {
                has_changes: true, ..
            } = feed.usage
            {
                check_owner_quorums_up(executor, &feed.regions)?;
            }
        }
        FeedStep::Close => open.remove(feed_id),
    }
    Ok(Reply::ok())
}

fn client_regions(executor: &Executor, partitions: &[Partition]) -> Vec<Region> {
    let mut regions = Vec::new();
    for partition in partitions {
        regions.extend(regions_of(executor, *partition));
    }
    regions.sort_unstable();
    regions
}

async fn open_feed(
    executor: &Arc<Executor>,
    feed_id: u64,
    partitions: &[Partition],
    usage: FeedUse,
) -> Result<(), ExportError> {
    let regions = client_regions(executor, partitions);
    CommandPause::take_over_and_catch_up(executor, &regions).await?;
    let (feeds, replica) = (&executor.feeds, executor.replica());
    let (table, _pinned) = match usage {
        FeedUse::Export { .. } => (&feeds.exports, Vec::new()),
        FeedUse::Stream(_) => {
            // Each failover reopens a stream, and its former feed stays if the request to close it is lost or comes too early.
            feeds.streams.make_room();
            (&feeds.streams, Vec::new())
        }
        FeedUse::Backup => (
            &feeds.backups,
            replica.regions().map(|it| replica.pin_region(it)).collect(),
        ),
    };
    let feed = ExportFeed {
        usage,
        regions,
        hold: Mutex::default(),
        copy: Mutex::default(),
        _pinned,
    };
    if !table.insert_if_not_full(feed_id, Arc::new(feed)) {
        return Err(ExportError::TooMany);
    }
    let watchdog = drop_feed_when_idle(Arc::downgrade(executor), feed_id);
    executor.env().spawn(Box::pin(watchdog));
    Ok(())
}

/// Pauses writes for the snapshot. For a backup, returns the clocks that the other owners have to reach.
async fn pause_writes(
    executor: &Arc<Executor>,
    feed: &Arc<ExportFeed>,
    feed_id: u64,
) -> Result<Reply, ExportError> {
    let deadline = Instant::now() + executor.peer_timeout();
    let pause = CommandPause::of_all_steps(executor, &feed.regions, (feed_id, deadline)).await?;
    // Even if the cut stalls, resume before the nodes that forwarded writes time out. A single node has none to consider.
    if executor.view().load().is_sole_member() {
        *feed.hold.lock() = Some((pause, deadline));
    } else {
        let longest = timeouts::node::cut_write_hold(executor.peer_timeout());
        keep_pause_until(executor, feed, pause, Instant::now() + longest);
    }
    if !matches!(feed.usage, FeedUse::Backup) {
        return Ok(Reply::ok());
    }
    let clocks = copies::clocks_of(executor, feed.regions.clone()).await?;
    Ok(Reply::Bulk(clocks.to_bytes()))
}

async fn try_hold_briefly(
    executor: &Arc<Executor>,
    feed: &Arc<ExportFeed>,
    pause: BriefPause,
) -> bool {
    let longest = timeouts::node::cut_write_hold(executor.peer_timeout());
    let end = Instant::now() + longest.min(Duration::from_millis(pause.limit_ms.into()));
    let held = CommandPause::of_commits(executor, &feed.regions, (pause.id, end)).await;
    held.map(|it| keep_pause_until(executor, feed, it, end))
        .is_ok()
}

fn keep_pause_until(
    executor: &Executor,
    feed: &Arc<ExportFeed>,
    pause: CommandPause,
    end: Instant,
) {
    *feed.hold.lock() = Some((pause, end));
    let feed = Arc::downgrade(feed);
    executor.env().spawn(Box::pin(async move {
        sleep_until(end).await;
        if let Some(feed) = feed.upgrade() {
            // A stream may be in its next pause by now.
            let ended = feed.hold.lock().take_if(|it| it.1 == end);
            drop(ended);
        }
    }));
}

/// Ends a batch and the pause. The batch counts even if the pause has not lasted, since its changes have left the feed.
async fn cut_batch(
    executor: &Arc<Executor>,
    feed: Arc<ExportFeed>,
    number: u64,
    copies_all: bool,
) -> Result<Reply, ExportError> {
    let cut = move |feed: &ExportFeed, core: &Replicator| match &feed.usage {
        FeedUse::Export { source, .. } => Ok((source.lock().cut(core)?, Vec::new())),
        _ => Ok((
            true,
            feed.source()?
                .lock()
                .cut(core.replica(), number, copies_all)?,
        )),
    };
    let listed = run_on_blocking_thread(executor, feed.clone(), cut).await;
    let committer = executor.replica().committer();
    let last_write = committer.last_submitted();
    let paused = feed.hold.lock().as_ref().map(|it| it.0.duration());
    let running = cuts::age_of_later_writes(executor.step_engine().consensus());
    let is_confirmed = feed.release(executor).await.is_ok()
        && check_owner_quorums_up(executor, &feed.regions).is_ok();
    // Like a reply, a batch may not show a write that is not stored yet.
    let stored = committer.wait(last_write).await;
    stored.map_err(|_| ExportError::Lost)?;
    let (has_all, regions) = listed?;
    let cut = NodeCut {
        is_confirmed: is_confirmed && has_all,
        paused_micros: paused.map_or(u64::MAX, |it| it.as_micros() as u64),
        running_micros: running.as_micros() as u64,
        regions,
    };
    Ok(Reply::Bulk(cut.to_bytes()))
}

/// Takes this node's snapshot for a backup, and returns the regions in which it has reached the coordinators' `clocks`.
async fn snapshot_for_backup(
    executor: &Arc<Executor>,
    feed: &Arc<ExportFeed>,
    clocks: &[(Region, Clock)],
) -> Result<Reply, ExportError> {
    if executor
        .step_engine()
        .consensus()
        .has_undelivered_sloppy_intents()
    {
        return Err(ExportError::Unsettled);
    }
    copies::await_regions_caught_up(executor, clocks).await;
    let copy = ReplicaSnapshot::take(executor).await?;
    check_owner_quorums_up(executor, &feed.regions)?;
    let covered = copy.up_to_date_regions(clocks);
    *feed.copy.lock() = Some(copy);
    Ok(Reply::Bulk(covered.to_bytes()))
}

async fn with_redis_source<T: Send + 'static>(
    executor: &Arc<Executor>,
    feed: &Arc<ExportFeed>,
    work: impl FnOnce(&mut RedisSource, &Replicator) -> Result<T, ExportError> + Send + 'static,
) -> Result<T, ExportError> {
    let work = |feed: &ExportFeed, core: &Replicator| match &feed.usage {
        FeedUse::Export { source, .. } => work(&mut source.lock(), core),
        _ => Err(ExportError::Lost),
    };
    run_on_blocking_thread(executor, feed.clone(), work).await
}

async fn run_on_blocking_thread<T: Send + 'static>(
    executor: &Arc<Executor>,
    feed: Arc<ExportFeed>,
    work: impl FnOnce(&ExportFeed, &Replicator) -> Result<T, ExportError> + Send + 'static,
) -> Result<T, ExportError> {
    let owned = executor.clone();
    blocking(&**executor.env(), move || work(&feed, &owned))
        .await
        .ok_or(ExportError::Lost)?
}

/// The request to close a feed may be lost, or its sender may die.
async fn drop_feed_when_idle(executor: Weak<Executor>, feed_id: u64) {
    let mut last_used = Instant::now();
    loop {
        sleep_until(last_used + timeouts::node::IDLE_FEED).await;
        let Some(executor) = executor.upgrade() else {
            return;
        };
        let open = executor.feeds.table_holding_feed(feed_id);
        match open.last_used(feed_id) {
            Some(used) if used > last_used => last_used = used,
            _ => return open.remove(feed_id),
        }
    }
}

impl ExportFeed {
    fn source(&self) -> Result<&Mutex<BatchSource>, ExportError> {
        match &self.usage {
            FeedUse::Stream(source) => Ok(source),
            _ => Err(ExportError::Lost),
        }
    }

    async fn release(&self, executor: &Arc<Executor>) -> Result<(), ExportError> {
        let hold = self.hold.lock().take();
        hold.ok_or(ExportError::Slow)?.0.release(executor).await
    }

    fn read_batch(
        &self,
        number: u64,
        since: Option<Vec<(Region, Clock)>>,
    ) -> Result<Reply, ExportError> {
        let taken = self.source()?.lock().take(number);
        let mut batch = match since {
            Some(since) => {
                let mut batch = taken.unwrap_or_else(|| UnreadBatch::of(BTreeMap::new()));
                batch.begin(since);
                batch
            }
            None => taken.ok_or(ExportError::Lost)?,
        };
        let (bytes, has_ended) = batch.next_chunk()?;
        if !has_ended {
            self.source()?.lock().put_back(number, batch);
        }
        Ok(Reply::array([Reply::Bulk(bytes), Reply::Bool(has_ended)]))
    }
}

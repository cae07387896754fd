//! A coordinator's side of an export: a snapshot of its partitions, then their changes, read by the exporting node.

use std::sync::{Arc, Weak};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::gate::{Closed, Gate};
use super::records::{Records, decode_row};
use super::{CHUNK_BYTES, ExportError};
use crate::base::id::{Db, Region};
use crate::base::timeouts;
use crate::commands::dump::changes::Changes;
use crate::env::blocking;
use crate::model::{Fault, View};
use crate::peer::{FeedPlan, FeedStep};
use crate::rdb::write::RdbVersion;
use crate::replica::Tap;
use crate::replication::fetch::SourceTable;
use crate::replication::quorum::to_meet_all;
use crate::replication::repair::sync::CatchUpError;
use crate::replication::step::locks::{Guard, KeyIds, Mode};
use crate::replication::step::{entry, takeover};
use crate::replication::{Coordinator, CoordinatorCore};
use crate::resp::Reply;

/// The maximum number of exports that a node serves at once. Each keeps the store from dropping old tables, and may buffer
/// [`TAP_BYTES`] of changes.
pub(super) const MAX_FEEDS: usize = 8;
/// The memory limit for an export's unsent changes. It equals Redis' default output buffer limit for a replica.
const TAP_BYTES: usize = 256 << 20;

/// The exports to which this node is supplying a snapshot or changes (its feeds).
#[derive(Default)]
pub(crate) struct Feeds {
    gate: Arc<Gate>,
    open: SourceTable<Arc<Feed>, MAX_FEEDS>,
}

impl Feeds {
    /// The gate at which new writes wait while an export takes its snapshot.
    pub(crate) fn gate(&self) -> &Arc<Gate> {
        &self.gate
    }
}

struct Feed {
    plan: FeedPlan,
    regions: Vec<Region>,
    hold: Mutex<Option<(Closed, Guard)>>,
    /// The data that remains to be exported. Lock it only on threads that may block.
    output: Mutex<Output>,
}

#[derive(Default)]
struct Output {
    /// A preliminary pass that computes the snapshot's length and RDB version, which must be sent before its data.
    to_measure: Option<Records>,
    to_send: Option<Records>,
    tap: Option<Arc<Tap>>,
    /// The changed regions that remain to be sent in the export's current pass.
    round: Vec<Region>,
    unsent: BytesMut,
}

/// Runs one operation on the export feed with this id.
pub(crate) async fn run_feed_step(
    coordinator: &Arc<Coordinator>,
    number: u64,
    step: FeedStep,
) -> Result<Reply, ExportError> {
    let open = &coordinator.feeds.open;
    let feed = open
        .with(number, |feed| feed.clone())
        .ok_or(ExportError::Lost);
    match step {
        FeedStep::Open(plan) => open_feed(coordinator, number, plan).await?,
        FeedStep::Hold => hold_writes(coordinator, &feed?).await?,
        FeedStep::Cut => return work_on(coordinator, feed?, Feed::cut).await,
        FeedStep::Release => drop(feed?.hold.lock().take().ok_or(ExportError::Slow)?),
        FeedStep::Measure => return work_on(coordinator, feed?, |feed, _| feed.measure()).await,
        FeedStep::Read => return work_on(coordinator, feed?, Feed::read).await,
        FeedStep::Keep => {
            let feed = open.touch(number).ok_or(ExportError::Lost)?;
            // End the export if the store has failed, since an open snapshot prevents reopening the store.
            coordinator.replica.intake().check_sound()?;
            if feed.plan.changes {
                check_exportable(coordinator, &feed.regions)?;
            }
        }
        FeedStep::Close => open.remove(number),
    }
    Ok(Reply::ok())
}

async fn open_feed(
    coordinator: &Arc<Coordinator>,
    number: u64,
    plan: FeedPlan,
) -> Result<(), ExportError> {
    let of_db = |db| {
        plan.partitions.iter().map(move |partition| Region {
            db: Db(db as u8),
            partition: *partition,
        })
    };
    let regions: Vec<Region> = (0..coordinator.databases).flat_map(of_db).collect();
    check_exportable(coordinator, &regions)?;
    if !takeover::await_settled(&coordinator.steps(), &regions).await {
        return Err(CatchUpError::TooMuch.into());
    }
    coordinator.syncs.catch_up(&regions).await?;
    let feed = Feed {
        plan,
        regions,
        hold: Mutex::default(),
        output: Mutex::default(),
    };
    if !coordinator.feeds.open.insert(number, Arc::new(feed)) {
        return Err(ExportError::TooMany);
    }
    coordinator.env.spawn(Box::pin(drop_when_abandoned(
        Arc::downgrade(coordinator),
        number,
    )));
    Ok(())
}

/// Fails unless this node owns each region and enough of its owners are available, since the export could otherwise miss
/// acknowledged writes. Stand-ins do not count, because they lack keys written before the outage.
fn check_exportable(coordinator: &CoordinatorCore, regions: &[Region]) -> Result<(), ExportError> {
    coordinator.replica.intake().check_sound()?;
    let view = coordinator.view.load();
    let speaks_for = |region: Region| {
        let owners = view.ring.owners_of(region);
        let needed = to_meet_all(owners.len(), coordinator.quorums.write_of(region.db).into())
            .min(owners.len() / 2 + 1);
        view.owns_region(region)
            && owners.iter().filter(|owner| view.counts(**owner)).count() >= needed
    };
    let lacking = regions
        .iter()
        .find(|region| !coordinator.replica.knows(**region) || !speaks_for(**region));
    lacking.map_or(Ok(()), |region| {
        Err(ExportError::Owners(region.partition.0))
    })
}

/// Pauses writes for the snapshot. Even if the export stalls, writes resume before the nodes that forwarded them time out.
async fn hold_writes(coordinator: &Arc<Coordinator>, feed: &Arc<Feed>) -> Result<(), ExportError> {
    let guard = entry::lock(
        &coordinator.steps(),
        KeyIds::new(),
        Mode::Everything,
        Instant::now() + coordinator.timeout,
    )
    .await;
    *feed.hold.lock() = Some((
        coordinator.feeds.gate().close(),
        guard.ok_or(ExportError::Slow)?,
    ));
    let feed = Arc::downgrade(feed);
    let longest = timeouts::node::export_write_hold(coordinator.timeout);
    coordinator.env.spawn(Box::pin(async move {
        sleep(longest).await;
        if let Some(feed) = feed.upgrade() {
            feed.hold.lock().take();
        }
    }));
    Ok(())
}

async fn work_on(
    coordinator: &Arc<Coordinator>,
    feed: Arc<Feed>,
    work: fn(&Feed, &CoordinatorCore) -> Result<Reply, ExportError>,
) -> Result<Reply, ExportError> {
    let owned = coordinator.clone();
    blocking(&*coordinator.env, move || work(&feed, &owned))
        .await
        .ok_or(ExportError::Lost)?
}

async fn drop_when_abandoned(coordinator: Weak<Coordinator>, number: u64) {
    loop {
        sleep(timeouts::node::IDLE_FEED).await;
        let Some(coordinator) = coordinator.upgrade() else {
            return;
        };
        let open = &coordinator.feeds.open;
        let is_abandoned = |used: Instant| used.elapsed() >= timeouts::node::IDLE_FEED;
        if open.last_used(number).is_none_or(is_abandoned) {
            return open.remove(number);
        }
    }
}

impl Feed {
    fn cut(&self, coordinator: &CoordinatorCore) -> Result<Reply, ExportError> {
        let replica = &coordinator.replica;
        let tap = self
            .plan
            .changes
            .then(|| replica.taps().open(&self.plan.partitions, TAP_BYTES));
        let mut first = Vec::new();
        let mut second = Vec::new();
        for region in self.regions.iter().filter(|_| self.plan.snapshot) {
            if let Some([one, other]) = replica
                .reader()
                .copy_region_twice(*region, tap.as_deref())?
            {
                first.push(one);
                second.push(other);
            }
        }
        // Check again that this node owns the regions: if one has moved since the export began, its snapshot could lack
        // acknowledged writes.
        check_exportable(coordinator, &self.regions)?;
        let now = coordinator.env.now_ms();
        let records = |copies| Some(Records::new(copies, now, self.plan.version));
        *self.output.lock() = Output {
            to_measure: records(first),
            to_send: records(second),
            tap,
            ..Output::default()
        };
        Ok(Reply::ok())
    }

    fn measure(&self) -> Result<Reply, ExportError> {
        let mut output = self.output.lock();
        let (_, ended) = output
            .to_measure
            .as_mut()
            .ok_or(ExportError::Lost)?
            .read()?;
        Ok(output
            .to_measure
            .take_if(|_| ended)
            .map_or(Reply::Nil, |records| records.summary.to_reply()))
    }

    /// Returns the export's next chunk, and whether it ends the snapshot or the current batch of changes.
    fn read(&self, coordinator: &CoordinatorCore) -> Result<Reply, ExportError> {
        let mut output = self.output.lock();
        let (bytes, ended) = match &mut output.to_send {
            Some(records) => records.read()?,
            None => output.read_changes(coordinator, self.plan.version)?,
        };
        if ended {
            output.to_send = None;
        }
        Ok(Reply::array([Reply::Bulk(bytes), Reply::Bool(ended)]))
    }
}

impl Output {
    fn read_changes(
        &mut self,
        coordinator: &CoordinatorCore,
        version: Option<RdbVersion>,
    ) -> Result<(Bytes, bool), ExportError> {
        let tap = self.tap.as_deref().ok_or(ExportError::Lost)?;
        if self.round.is_empty() && self.unsent.is_empty() {
            self.round = tap.dirty_regions()?;
        }
        while self.unsent.len() < CHUNK_BYTES
            && let Some(&region) = self.round.last()
        {
            let now = coordinator.env.now_ms();
            match coordinator
                .replica
                .view(region, now, |view| changes_of(view, tap, region, version))
            {
                // A script has locked the region. Leave the region in the list, so that its changes are read for the export's
                // next chunk.
                Err(ExportError::Fault(Fault::Busy(_))) => break,
                changes => changes?.finish(region.db, &mut self.unsent),
            }
            self.round.pop();
        }
        let bytes = if self.unsent.len() > CHUNK_BYTES {
            self.unsent.split_to(CHUNK_BYTES)
        } else {
            std::mem::take(&mut self.unsent)
        };
        Ok((
            bytes.freeze(),
            self.round.is_empty() && self.unsent.is_empty(),
        ))
    }
}

fn changes_of(
    view: &mut View,
    tap: &Tap,
    region: Region,
    version: Option<RdbVersion>,
) -> Result<Changes, ExportError> {
    // Read a dummy key to fail early if the region could not be locked. Failing after `tap.take` would lose the export's buffered
    // changes.
    view.cell(b"")?;
    let mut changes = Changes::new(version);
    for (head, dirty) in tap.take(region)? {
        changes.add(view, &decode_row(&head)?.key, &dirty)?;
    }
    Ok(changes)
}

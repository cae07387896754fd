//! A coordinator's side of an export: a snapshot of its partitions, then their changes, read by the exporting node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::gate::{Closed, Gate};
use super::records::{Records, decode_row};
use super::{CHUNK_BYTES, ExportError, KEEP_EVERY};
use crate::base::id::{Db, Region};
use crate::commands::dump::changes::Changes;
use crate::env::blocking;
use crate::model::{Fault, View};
use crate::peer::{FeedPlan, FeedStep};
use crate::rdb::write::RdbVersion;
use crate::replica::Tap;
use crate::replication::Coordinator;
use crate::replication::quorum::to_meet_all;
use crate::replication::repair::sync::CatchUpError;
use crate::replication::step::locks::{Guard, KeyIds, Mode};
use crate::replication::step::{entry, takeover};
use crate::resp::Reply;

/// Most feeds of a node. Each keeps the store from dropping old tables, and may fill a tap.
pub(super) const MAX_FEEDS: usize = 8;
/// Memory for the changes that a follower has not been sent: Redis' default limit for a replica.
const TAP_BYTES: usize = 256 << 20;
/// A feed is dropped when so many [`FeedStep::Keep`] are missing.
const MISSED_KEEPS: u32 = 30;

/// The feeds of a node.
#[derive(Default)]
pub struct Feeds {
    /// What new writes wait at.
    pub gate: Arc<Gate>,
    open: Mutex<BTreeMap<u64, Arc<Feed>>>,
}

struct Feed {
    plan: FeedPlan,
    regions: Vec<Region>,
    wanted: AtomicBool,
    hold: Mutex<Option<(Closed, Guard)>>,
    /// Locked by blocking work only.
    output: Mutex<Output>,
}

#[derive(Default)]
struct Output {
    /// The snapshot twice: followers are told its length and version before its first byte.
    to_measure: Option<Records>,
    to_send: Option<Records>,
    tap: Option<Arc<Tap>>,
    /// Dirty regions that this round has not come to.
    round: Vec<Region>,
    unsent: BytesMut,
}

impl Coordinator {
    /// Does a step of the feed with this number.
    pub async fn feed(self: &Arc<Self>, number: u64, step: FeedStep) -> Result<Reply, ExportError> {
        let feed = self
            .feeds
            .open
            .lock()
            .get(&number)
            .cloned()
            .ok_or(ExportError::Lost);
        match step {
            FeedStep::Open(plan) => self.open_feed(number, plan).await?,
            FeedStep::Hold => self.hold_writes(&feed?).await?,
            FeedStep::Cut => return self.work_on(feed?, Feed::cut).await,
            FeedStep::Release => drop(feed?.hold.lock().take().ok_or(ExportError::Slow)?),
            FeedStep::Measure => return self.work_on(feed?, |feed, _| feed.measure()).await,
            FeedStep::Read => return self.work_on(feed?, Feed::read).await,
            FeedStep::Keep => {
                let feed = feed?;
                feed.wanted.store(true, Ordering::Relaxed);
                // A store that has failed is opened again only when no snapshot holds it.
                self.replica.intake().check_sound()?;
                if feed.plan.changes {
                    self.check_speaks_for(&feed.regions)?;
                }
            }
            FeedStep::Close => drop(self.feeds.open.lock().remove(&number)),
        }
        Ok(Reply::ok())
    }

    async fn open_feed(self: &Arc<Self>, number: u64, plan: FeedPlan) -> Result<(), ExportError> {
        let of_db = |db| {
            plan.partitions.iter().map(move |partition| Region {
                db: Db(db as u8),
                partition: *partition,
            })
        };
        let regions: Vec<Region> = (0..self.databases).flat_map(of_db).collect();
        self.check_speaks_for(&regions)?;
        if !takeover::await_settled(self, &regions).await {
            return Err(CatchUpError::TooMuch.into());
        }
        self.syncs.catch_up(&regions).await?;
        let mut open = self.feeds.open.lock();
        if open.len() >= MAX_FEEDS {
            return Err(ExportError::TooMany);
        }
        let feed = Feed {
            plan,
            regions,
            wanted: false.into(),
            hold: Mutex::default(),
            output: Mutex::default(),
        };
        open.insert(number, Arc::new(feed));
        self.env
            .spawn(Box::pin(drop_when_abandoned(Arc::downgrade(self), number)));
        Ok(())
    }

    /// Refuses regions of which this node may lack acknowledged writes. Stand-ins do not count: they have no old keys.
    fn check_speaks_for(&self, regions: &[Region]) -> Result<(), ExportError> {
        self.replica.intake().check_sound()?;
        let view = self.view.load();
        let speaks_for = |region: Region| {
            let owners = view.ring.owners_of(region);
            let needed = to_meet_all(owners.len(), self.quorums.write_of(region.db).into())
                .min(owners.len() / 2 + 1);
            view.owns_region(region)
                && owners.iter().filter(|owner| view.counts(**owner)).count() >= needed
        };
        let lacking = regions
            .iter()
            .find(|region| !self.replica.knows(**region) || !speaks_for(**region));
        lacking.map_or(Ok(()), |region| {
            Err(ExportError::Owners(region.partition.0))
        })
    }

    /// Writes go on by themselves before the nodes that forwarded them give up, whatever becomes of the export.
    async fn hold_writes(self: &Arc<Self>, feed: &Arc<Feed>) -> Result<(), ExportError> {
        let guard = entry::lock(
            self,
            KeyIds::new(),
            Mode::Everything,
            Instant::now() + self.timeout,
        )
        .await;
        *feed.hold.lock() = Some((self.feeds.gate.close(), guard.ok_or(ExportError::Slow)?));
        let feed = Arc::downgrade(feed);
        let longest = self.timeout / 2;
        self.env.spawn(Box::pin(async move {
            sleep(longest).await;
            if let Some(feed) = feed.upgrade() {
                feed.hold.lock().take();
            }
        }));
        Ok(())
    }

    async fn work_on(
        self: &Arc<Self>,
        feed: Arc<Feed>,
        work: fn(&Feed, &Coordinator) -> Result<Reply, ExportError>,
    ) -> Result<Reply, ExportError> {
        let this = self.clone();
        blocking(&*self.env, move || work(&feed, &this))
            .await
            .ok_or(ExportError::Lost)?
    }
}

async fn drop_when_abandoned(coordinator: Weak<Coordinator>, number: u64) {
    loop {
        sleep(KEEP_EVERY * MISSED_KEEPS).await;
        let Some(coordinator) = coordinator.upgrade() else {
            return;
        };
        let mut open = coordinator.feeds.open.lock();
        if !open
            .get(&number)
            .is_some_and(|feed| feed.wanted.swap(false, Ordering::Relaxed))
        {
            open.remove(&number);
            return;
        }
    }
}

impl Feed {
    fn cut(&self, coordinator: &Coordinator) -> Result<Reply, ExportError> {
        let replica = &coordinator.replica;
        let tap = self
            .plan
            .changes
            .then(|| replica.taps().open(&self.plan.partitions, TAP_BYTES));
        let mut first = Vec::new();
        let mut second = Vec::new();
        for region in self.regions.iter().filter(|_| self.plan.snapshot) {
            if let Some([one, other]) = replica.copy_region_twice(*region, tap.as_deref())? {
                first.push(one);
                second.push(other);
            }
        }
        // A region may have been given away since the feed was opened.
        coordinator.check_speaks_for(&self.regions)?;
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

    /// Some bytes, and whether they end the snapshot or the round.
    fn read(&self, coordinator: &Coordinator) -> Result<Reply, ExportError> {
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
        coordinator: &Coordinator,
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
                // A script holds the region; the next read tries again.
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
    // A view that did not get the region's lock fails here, before anything is taken from the tap.
    view.cell(b"")?;
    let mut changes = Changes::new(version);
    for (head, dirty) in tap.take(region)? {
        changes.add(view, &decode_row(&head)?.key, &dirty)?;
    }
    Ok(changes)
}

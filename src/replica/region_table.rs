//! The table of a replica's regions, and the ways to lock one.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use tokio::task::block_in_place;

use super::identity::Identity;
use super::long_work::LongWork;
use super::region::RegionState;
use crate::base::id::{Db, Partition, Region};
use crate::base::timeouts::storage::{OUT_OF_ORDER_LOCK_WAIT, USUAL_LOCK_HOLD};
use crate::model::{Fault, KeySet};
use crate::ring::partition::Partitions;

/// Returns the error text for a region's waiters if a script has held the region for too long.
pub type Busy = Box<dyn Fn(Region) -> Option<String> + Send + Sync>;

/// Names the keys that some work needs. Called only while keys are reserved.
type Keys<'a> = &'a dyn Fn() -> KeySet;

/// The state of every region, each behind its own lock.
pub(super) struct RegionTable {
    /// One entry per database and partition, filled on first use.
    states: Vec<OnceLock<Box<Mutex<RegionState>>>>,
    partitions: Partitions,
    identity: Arc<Identity>,
    busy: OnceLock<Busy>,
    long_work: Arc<LongWork>,
}

/// The state of a region, locked.
pub(super) struct Locked<'a>(MutexGuard<'a, RegionState>);

impl Deref for Locked<'_> {
    type Target = RegionState;

    fn deref(&self) -> &RegionState {
        &self.0
    }
}

impl DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut RegionState {
        &mut self.0
    }
}

impl Drop for Locked<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.effort.end();
    }
}

impl RegionTable {
    /// An empty table for the clients' `databases` and the cluster's own.
    pub fn new(
        databases: u16,
        partitions: Partitions,
        identity: Arc<Identity>,
        long_work: Arc<LongWork>,
    ) -> RegionTable {
        let places = (usize::from(databases) + 1) * usize::from(partitions.count());
        RegionTable {
            states: (0..places).map(|_| OnceLock::new()).collect(),
            partitions,
            identity,
            busy: OnceLock::new(),
            long_work,
        }
    }

    /// Enters a region's stored state. Returns false if the region already has one.
    pub fn install(&self, region: Region, mut state: RegionState) -> bool {
        state.wake(&self.identity.incarnation(), self.identity.is_continued());
        self.states[self.place(region)]
            .set(Box::new(Mutex::new(state)))
            .is_ok()
    }

    /// Regions that have ever held something.
    pub fn all(&self) -> impl Iterator<Item = Region> + '_ {
        let count = usize::from(self.partitions.count());
        let last = self.states.len() / count - 1;
        self.states
            .iter()
            .enumerate()
            .filter(|(_, slot)| slot.get().is_some())
            .map(move |(at, _)| Region {
                db: if at / count == last {
                    Db::OWN
                } else {
                    Db((at / count) as u8)
                },
                partition: Partition((at % count) as u16),
            })
    }

    /// Whether the region lies within this node's databases and partitions: a peer's word is checked by this.
    pub fn knows(&self, region: Region) -> bool {
        let own = self.states.len() - usize::from(self.partitions.count());
        region.partition.0 < self.partitions.count()
            && (region.db == Db::OWN || self.place(region) < own)
    }

    /// Installs the check that [`RegionTable::lock_soon`] uses.
    pub fn set_busy(&self, busy: Busy) {
        let _ = self.busy.set(busy);
    }

    /// The region's state, locked, once none of its keys is reserved; made if it is new.
    pub fn lock(&self, region: Region) -> Locked<'_> {
        loop {
            if let Some(state) =
                self.unless_reserved(region, self.lock_beside(region), &KeySet::all)
            {
                return state;
            }
        }
    }

    /// Locks a region if it exists.
    pub fn existing(&self, region: Region) -> Option<Locked<'_>> {
        self.exists(region).then(|| self.lock(region))
    }

    /// Like [`RegionTable::lock`], but does not wait for a reservation: for what reads no rows. The state has nothing of
    /// the reservation's work until that is complete.
    pub fn lock_beside(&self, region: Region) -> Locked<'_> {
        let state = self.state(region);
        let locked = state.try_lock().or_else(|| self.lock_briefly(region));
        let locked = locked.unwrap_or_else(|| block_in_place(|| state.lock()));
        self.following(region, locked)
    }

    /// Like [`RegionTable::lock_beside`], but creates no region.
    pub fn existing_beside(&self, region: Region) -> Option<Locked<'_>> {
        self.exists(region).then(|| self.lock_beside(region))
    }

    /// Like [`RegionTable::lock`], for requests of clients and peers: fails with [`Fault::Busy`]
    /// once a script has held the region for too long.
    pub fn lock_soon(&self, region: Region) -> Result<Locked<'_>, Fault> {
        self.lock_for(region, &KeySet::all)
    }

    /// Like [`RegionTable::lock_soon`], but waits only for a reservation of some of these keys.
    #[inline]
    pub fn lock_for(&self, region: Region, keys: Keys) -> Result<Locked<'_>, Fault> {
        let state = self.state(region);
        loop {
            let locked = state.try_lock().map_or_else(|| self.wait_for(region), Ok)?;
            let locked = self.following(region, locked);
            if let Some(state) = self.unless_reserved(region, locked, keys) {
                return Ok(state);
            }
        }
    }

    /// Like [`RegionTable::lock_for`], for a caller that holds other regions: it gives up instead of waiting for long work.
    /// Unless those all come before this one (`in_order`), the holder may be waiting for the caller, and it hardly waits at all.
    pub fn lock_further(&self, region: Region, keys: Keys, in_order: bool) -> Option<Locked<'_>> {
        let locked = self.state(region).try_lock_for(OUT_OF_ORDER_LOCK_WAIT);
        let locked = locked.or_else(|| in_order.then(|| self.lock_briefly(region))?)?;
        let is_free = locked.reserved().is_none_or(|it| !it.overlaps(&keys()));
        is_free.then(|| self.following(region, locked))
    }

    /// Like [`RegionTable::lock_for`], but creates no region.
    pub fn existing_for(&self, region: Region, keys: Keys) -> Result<Option<Locked<'_>>, Fault> {
        let lock = || self.lock_for(region, keys);
        self.exists(region).then(lock).transpose()
    }

    /// Whether a region has ever held something.
    #[inline]
    pub fn exists(&self, region: Region) -> bool {
        let state = self.states.get(self.place(region));
        state.is_some_and(|state| state.get().is_some())
    }

    /// Locks a region if it exists and is free. For prefetching only: its actor may be out of date.
    pub fn peek(&self, region: Region) -> Option<Locked<'_>> {
        let state = self.states.get(self.place(region))?.get()?;
        state.try_lock().map(Locked)
    }

    /// Whether a region's lock, or some of these keys, are held by work that does not end in a moment.
    pub fn is_held(&self, region: Region, keys: Keys) -> bool {
        let state = self.states.get(self.place(region)).and_then(OnceLock::get);
        self.long_work.holds(region, keys)
            || state.is_some_and(|state| state.is_locked() && self.lock_briefly(region).is_none())
    }

    /// Gives up a lock if some of these keys are reserved, and blocks until they are free.
    #[inline]
    fn unless_reserved<'a>(
        &self,
        region: Region,
        state: Locked<'a>,
        keys: Keys,
    ) -> Option<Locked<'a>> {
        let Some(reserved) = state.reserved() else {
            return Some(state);
        };
        let keys = keys();
        if !reserved.overlaps(&keys) {
            return Some(state);
        }
        drop(state);
        block_in_place(|| self.long_work.block(region, &keys));
        None
    }

    /// Waits for a lock, until a script has held it for too long.
    #[cold]
    fn wait_for(&self, region: Region) -> Result<MutexGuard<'_, RegionState>, Fault> {
        let busy = || self.busy.get().and_then(|busy| busy(region));
        let wait = || loop {
            match (self.state(region).try_lock_for(USUAL_LOCK_HOLD), busy()) {
                (Some(locked), _) => return Ok(locked),
                (None, Some(message)) => return Err(Fault::Busy(message)),
                (None, None) => {}
            }
        };
        self.lock_briefly(region)
            .map_or_else(|| block_in_place(wait), Ok)
    }

    /// Waits for a lock for as long as it is normally held, and not at all for long work.
    pub fn lock_briefly(&self, region: Region) -> Option<MutexGuard<'_, RegionState>> {
        (0..STEPS)
            .take_while(|_| !self.long_work.holds_whole(region))
            .find_map(|_| self.state(region).try_lock_for(USUAL_LOCK_HOLD / STEPS))
    }

    /// Where a region is kept; the cluster's own database comes last, however many there are.
    fn place(&self, region: Region) -> usize {
        let count = usize::from(self.partitions.count());
        let first = match region.db {
            Db::OWN => self.states.len() - count,
            Db(db) => usize::from(db) * count,
        };
        first + usize::from(region.partition.0)
    }

    fn state(&self, region: Region) -> &Mutex<RegionState> {
        self.states[self.place(region)]
            .get_or_init(|| Box::new(Mutex::new(RegionState::new(&self.identity.incarnation()))))
    }

    /// A new actor counts in a region from when it is next used.
    fn following<'a>(&self, region: Region, mut state: MutexGuard<'a, RegionState>) -> Locked<'a> {
        state.follow(&self.identity.incarnation());
        state.effort.begin(region);
        Locked(state)
    }

    pub fn long_work(&self) -> &Arc<LongWork> {
        &self.long_work
    }
}

/// How often within [`USUAL_LOCK_HOLD`] a waiter checks whether the holder's work has become long.
const STEPS: u32 = 10;

//! The table of a replica's regions, and the ways to lock one.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::identity::Identity;
use super::long_work::{
    AccessRequest, ExpectedDuration, InterruptReason, LongWorkRegistry, RegionAccess,
};
use super::region::RegionState;
use redynamo_base::aside::block_in_place;
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::timeouts::storage::{OUT_OF_ORDER_LOCK_WAIT, USUAL_LOCK_HOLD};
use redynamo_model::{Fault, KeySet};
use redynamo_ring::partition::Partitions;
use redynamo_storage::Store;

/// Returns whether a slow script holds a region, or the error text for the region's waiters if it has for too long.
pub type BusyScriptCheck = Box<dyn Fn(Region) -> Result<bool, String> + Send + Sync>;

/// Returns the keys that an operation needs. Called only if some keys of the region are reserved.
type LazyKeys<'a> = &'a dyn Fn() -> KeySet;

/// The state of every region, each behind its own lock.
pub(super) struct RegionTable {
    /// One entry per database and partition, filled on first use.
    states: Vec<OnceLock<Box<Mutex<RegionState>>>>,
    partitions: Partitions,
    identity: Arc<Identity>,
    busy: OnceLock<BusyScriptCheck>,
    long_work: Arc<LongWorkRegistry>,
    store: Arc<dyn Store>,
    disk_waiters: Semaphore,
}

pub(super) struct LockedRegion<'a>(MutexGuard<'a, RegionState>);

impl Deref for LockedRegion<'_> {
    type Target = RegionState;

    fn deref(&self) -> &RegionState {
        &self.0
    }
}

impl DerefMut for LockedRegion<'_> {
    fn deref_mut(&mut self) -> &mut RegionState {
        &mut self.0
    }
}

impl Drop for LockedRegion<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.effort.end();
    }
}

impl RegionTable {
    /// Creates an empty table for the client databases and the cluster's internal database.
    pub(crate) fn new(
        databases: u16,
        partitions: Partitions,
        identity: Arc<Identity>,
        long_work: Arc<LongWorkRegistry>,
        store: Arc<dyn Store>,
    ) -> RegionTable {
        let places = (usize::from(databases) + 1) * usize::from(partitions.count());
        RegionTable {
            states: (0..places).map(|_| OnceLock::new()).collect(),
            partitions,
            identity,
            busy: OnceLock::new(),
            long_work,
            store,
            disk_waiters: Semaphore::new(MAX_DISK_WAITERS),
        }
    }

    /// Installs a region's stored state. Returns false if the region already has one.
    pub(crate) fn install_if_absent(&self, region: Region, mut state: RegionState) -> bool {
        let identity = &self.identity;
        state.resume_after_restart(&identity.incarnation(), identity.is_actor_reused());
        self.states[self.index_of(region)]
            .set(Box::new(Mutex::new(state)))
            .is_ok()
    }

    /// Returns the regions that have ever been used.
    pub(crate) fn all(&self) -> impl Iterator<Item = Region> + '_ {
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

    /// Returns whether the region lies within this node's databases and partitions. Validates peers' input.
    #[inline]
    pub(crate) fn is_valid_region(&self, region: Region) -> bool {
        let own = self.states.len() - usize::from(self.partitions.count());
        region.partition.0 < self.partitions.count()
            && (region.db == Db::OWN || self.index_of(region) < own)
    }

    /// Installs the check for regions that a script has locked for too long, which [`RegionTable::lock_unless_script_busy`] uses.
    pub(crate) fn set_busy_script_check(&self, busy: BusyScriptCheck) {
        let _ = self.busy.set(busy);
    }

    /// Locks a region, creating it if necessary. Waits until none of its keys is reserved.
    pub(crate) fn lock(&self, region: Region) -> LockedRegion<'_> {
        loop {
            let locked = self.lock_ignoring_reservation(region);
            if let Some(state) = self.keep_lock_or_wait_for_keys(region, locked, &KeySet::all) {
                return state;
            }
        }
    }

    /// Locks a region if it exists.
    pub(crate) fn lock_existing(&self, region: Region) -> Option<LockedRegion<'_>> {
        self.exists(region).then(|| self.lock(region))
    }

    /// Calls `read` under the region's lock. Returns the default value if the region does not exist.
    pub(crate) fn read<T: Default>(
        &self,
        region: Region,
        read: impl FnOnce(&RegionState) -> T,
    ) -> T {
        let state = self.lock_existing(region);
        state.map_or_else(T::default, |state| read(&state))
    }

    /// Like [`RegionTable::lock`], but does not wait for a long command that has reserved keys in the region. The returned state
    /// lacks that command's changes, and the caller must not read rows.
    pub(crate) fn lock_ignoring_reservation(&self, region: Region) -> LockedRegion<'_> {
        let state = self.state(region);
        let locked = state.try_lock().or_else(|| self.lock_with_timeout(region));
        let locked = locked.unwrap_or_else(|| block_in_place(|| state.lock()));
        self.prepare_locked_region(region, locked)
    }

    /// Locks a region if it exists, without waiting for a long command to release its reserved keys. The caller must not read
    /// rows, since that command may be changing them.
    #[inline]
    pub(crate) fn lock_existing_ignoring_reservation(
        &self,
        region: Region,
    ) -> Option<LockedRegion<'_>> {
        self.exists(region)
            .then(|| self.lock_ignoring_reservation(region))
    }

    /// Like [`RegionTable::lock`], for requests of clients and peers: fails with [`Fault::Busy`]
    /// once a script has held the region for too long.
    pub(crate) fn lock_unless_script_busy(
        &self,
        region: Region,
    ) -> Result<LockedRegion<'_>, Fault> {
        self.lock_for_keys(region, &KeySet::all)
    }

    /// Locks a region once none of `keys` is reserved. Fails if a script has held the region for too long.
    #[inline]
    pub(crate) fn lock_for_keys(
        &self,
        region: Region,
        keys: LazyKeys,
    ) -> Result<LockedRegion<'_>, Fault> {
        let state = self.state(region);
        loop {
            let locked = state
                .try_lock()
                .map_or_else(|| self.wait_for_lock(region), Ok)?;
            let locked = self.prepare_locked_region(region, locked);
            if let Some(state) = self.keep_lock_or_wait_for_keys(region, locked, keys) {
                return Ok(state);
            }
        }
    }

    /// Locks a region for a caller that already holds others. Returns `None` instead of waiting for a long-running operation.
    /// Unless all held regions sort before this one (`is_in_lock_order`), waiting could deadlock, so the timeout is very short.
    pub(crate) fn try_lock_while_holding_others(
        &self,
        region: Region,
        keys: LazyKeys,
        is_in_lock_order: bool,
    ) -> Option<LockedRegion<'_>> {
        let locked = self.state(region).try_lock_for(OUT_OF_ORDER_LOCK_WAIT);
        let locked =
            locked.or_else(|| is_in_lock_order.then(|| self.lock_with_timeout(region))?)?;
        let is_free = locked
            .reserved_keys()
            .is_none_or(|it| !it.overlaps(&keys()));
        is_free.then(|| self.prepare_locked_region(region, locked))
    }

    /// Locks a region if it exists, once none of `keys` is reserved. Fails if a script has held the region for too long.
    pub(crate) fn lock_existing_for_keys(
        &self,
        region: Region,
        keys: LazyKeys,
    ) -> Result<Option<LockedRegion<'_>>, Fault> {
        let lock = || self.lock_for_keys(region, keys);
        self.exists(region).then(lock).transpose()
    }

    /// Returns whether a region has ever been used.
    #[inline]
    pub(crate) fn exists(&self, region: Region) -> bool {
        self.existing_state(region).is_some()
    }

    /// Locks a region if it exists and is free. The caller must issue no dots, because the state's actor may be outdated.
    #[inline]
    pub(crate) fn try_lock_existing(&self, region: Region) -> Option<LockedRegion<'_>> {
        self.existing_state(region)?.try_lock().map(LockedRegion)
    }

    /// Returns whether a slow operation holds the region's lock or any of these keys.
    #[inline]
    pub(crate) fn is_held_by_long_work(&self, region: Region, keys: LazyKeys) -> bool {
        let state = self.existing_state(region);
        self.long_work.holds_keys(region, keys)
            || state.is_some_and(|it| it.is_locked() && self.lock_with_timeout(region).is_none())
    }

    /// Returns the lock if none of `keys` is reserved. Otherwise releases it, blocks until the keys are free, and returns `None`.
    #[inline]
    fn keep_lock_or_wait_for_keys<'a>(
        &self,
        region: Region,
        state: LockedRegion<'a>,
        keys: LazyKeys,
    ) -> Option<LockedRegion<'a>> {
        let Some(reserved) = state.reserved_keys() else {
            return Some(state);
        };
        let keys = keys();
        if !reserved.overlaps(&keys) {
            return Some(state);
        }
        drop(state);
        block_in_place(|| self.long_work.block_until_free(region, &keys));
        None
    }

    /// Waits for a region's lock. Fails once a script has held it for too long.
    #[cold]
    fn wait_for_lock(&self, region: Region) -> Result<MutexGuard<'_, RegionState>, Fault> {
        let busy = || self.busy.get().and_then(|busy| busy(region).err());
        let wait = || loop {
            match (self.state(region).try_lock_for(USUAL_LOCK_HOLD), busy()) {
                (Some(locked), _) => return Ok(locked),
                (None, Some(message)) => return Err(Fault::Busy(message)),
                (None, None) => {}
            }
        };
        self.lock_with_timeout(region)
            .map_or_else(|| block_in_place(wait), Ok)
    }

    /// Tries to lock a region, waiting at most `USUAL_LOCK_HOLD`. Returns `None` on timeout, or as soon as a long-running
    /// operation or a slow script holds the whole region: if each waiter held up its thread that long, the node would fall silent.
    pub(crate) fn lock_with_timeout(&self, region: Region) -> Option<MutexGuard<'_, RegionState>> {
        let turn = USUAL_LOCK_HOLD / LONG_WORK_CHECKS_PER_WAIT;
        let wait = || self.state(region).try_lock_for(turn);
        (0..LONG_WORK_CHECKS_PER_WAIT)
            .take_while(|_| !self.long_work.holds_whole_region(region))
            .take_while(|_| self.busy.get().is_none_or(|busy| busy(region) == Ok(false)))
            .find_map(|_| {
                // The holder may be waiting for the disk, which this thread's other tasks need not.
                if self.store.has_waiting_read()
                    && let Ok(_permit) = self.disk_waiters.try_acquire()
                {
                    block_in_place(wait)
                } else {
                    wait()
                }
            })
    }

    /// Returns a region's index in `states`. The cluster's internal database always comes last.
    #[inline]
    fn index_of(&self, region: Region) -> usize {
        let count = usize::from(self.partitions.count());
        let first = match region.db {
            Db::OWN => self.states.len() - count,
            Db(db) => usize::from(db) * count,
        };
        first + usize::from(region.partition.0)
    }

    /// Runs `work` with exclusive access to the keys in `access_request`. Restarts it if it is stopped for running long or for using an
    /// undeclared key, so a stopped run must change nothing.
    #[inline]
    pub(super) fn with_exclusive_key_access<T, E: From<Fault>>(
        &self,
        region: Region,
        mut access_request: AccessRequest,
        mut work: impl FnMut(&mut RegionAccess) -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            let mut access = self.acquire_access(region, access_request)?;
            let done = work(&mut access);
            match access.effort.interrupt_reason() {
                None => return done,
                Some(InterruptReason::Long) => access_request.length = ExpectedDuration::Long,
                Some(InterruptReason::Strayed) => access_request.keys = &KeySet::all,
                Some(InterruptReason::NoMemory) => return Err(Fault::NoMemory.into()),
            }
        }
    }

    /// Waits until the keys in `access_request` are free, then locks the region or reserves the keys.
    #[inline]
    pub(super) fn acquire_access(
        &self,
        region: Region,
        access_request: AccessRequest,
    ) -> Result<RegionAccess<'_>, Fault> {
        let mut access = if access_request.length == ExpectedDuration::Long {
            RegionAccess::reserve_keys(self, region, (access_request.keys)())?
        } else {
            RegionAccess::Locked(self.lock_for_keys(region, access_request.keys)?)
        };
        let when_long = access_request.length == ExpectedDuration::Unknown;
        access
            .effort
            .allow_interrupts(when_long, access_request.may_refuse);
        Ok(access)
    }

    #[inline]
    fn state(&self, region: Region) -> &Mutex<RegionState> {
        self.states[self.index_of(region)]
            .get_or_init(|| Box::new(Mutex::new(RegionState::new(&self.identity.incarnation()))))
    }

    #[inline]
    fn existing_state(&self, region: Region) -> Option<&Mutex<RegionState>> {
        Some(self.states.get(self.index_of(region))?.get()?)
    }

    /// Prepares a region that was just locked: switches it to the node's current actor, and starts counting the rows that the
    /// lock holder processes, to detect a long-running operation.
    fn prepare_locked_region<'a>(
        &self,
        region: Region,
        mut state: MutexGuard<'a, RegionState>,
    ) -> LockedRegion<'a> {
        state.refresh_actor(&self.identity.incarnation());
        state.effort.begin(region);
        LockedRegion(state)
    }

    pub(crate) fn long_work_registry(&self) -> &Arc<LongWorkRegistry> {
        &self.long_work
    }
}

/// How many times within [`USUAL_LOCK_HOLD`] a waiter checks whether the lock holder has become long-running.
const LONG_WORK_CHECKS_PER_WAIT: u32 = 10;
/// How many threads may wait for a lock without their tasks while a read waits for the disk. More could use up all threads.
const MAX_DISK_WAITERS: usize = 8;

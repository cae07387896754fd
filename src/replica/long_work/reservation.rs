//! Reservations let a long-running operation hold some keys of a region while commands on its other keys continue.
//!
//! ```text
//! lock: split ─▶ evaluate ─▶ lock: take dots ─▶ commit, fill the cache, replicate ─▶ lock: rejoin
//!                    ▲                │
//!                    └────────────────┘ other commands have issued dots meanwhile
//! ```
//!
//! The operation gets a private [`RegionState`], split off the region's, with a copy of the clock and the state derived from its
//! keys' rows. It applies its changes to that state without the lock. Until the two states are merged, only operations on other
//! keys may run. Operations on the whole region (a sync, a purge, a flush, a checkpoint, another reservation) wait, so they never
//! see a partial change.
//!
//! A command's dots must be consecutive, and cannot be renumbered because some appear in row keys. If another command has used
//! them meanwhile, a new range is reserved and the command is evaluated again. Unused reserved dots are never issued.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use super::HeldKeysGuard;
use crate::region::{KeyCounts, RegionState, ReservedKeys};
use crate::region_table::{LockedRegion, RegionTable};
use redynamo_base::id::Region;
use redynamo_model::{Fault, KeySet};

/// The keys that a command declares, and its expected duration.
#[derive(Clone, Copy)]
pub struct AccessRequest<'a> {
    /// Computes the command's declared keys. It is called only if this command or another needs a key reservation. A command that
    /// then accesses an undeclared key restarts, and reserves all keys of the region.
    pub keys: &'a dyn Fn() -> KeySet,
    pub length: ExpectedDuration,
    /// Whether the operation may be refused for lack of memory, as client commands may.
    pub may_refuse: bool,
}

/// An operation's expected duration, which decides whether it locks the region or reserves its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedDuration {
    /// The duration is unknown. The operation starts under the region's lock, and restarts with a key reservation if it runs
    /// long.
    Unknown,
    /// Expected to run long, so it reserves its keys from the start instead of running under the region's lock.
    Long,
    /// The operation holds the region's lock until it ends, and never switches to a key reservation.
    Any,
}

impl AccessRequest<'static> {
    /// Describes an operation that may access any key of a region. It holds the region's lock until it ends, and is never
    /// interrupted for running long or for lack of memory.
    pub(crate) const WHOLE_REGION: Self = AccessRequest {
        keys: &KeySet::all,
        length: ExpectedDuration::Any,
        may_refuse: false,
    };
}

/// Access to a region's state, through its lock or a reservation of keys.
pub(crate) enum RegionAccess<'a> {
    Locked(LockedRegion<'a>),
    Reserved(Box<Reservation<'a>>),
}

/// Keys that are reserved until this is dropped.
pub(crate) struct Reservation<'a> {
    regions: &'a RegionTable,
    region: Region,
    state: RegionState,
    /// The region's key counts when the reservation began.
    counts: KeyCounts,
    /// The highest dot counter reserved for the operation.
    dots_until: u64,
    _held: HeldKeysGuard,
}

impl RegionAccess<'_> {
    #[cold]
    pub(crate) fn reserve_keys(
        regions: &RegionTable,
        region: Region,
        keys: KeySet,
    ) -> Result<RegionAccess<'_>, Fault> {
        let keys = Arc::new(keys);
        let mut whole = regions.lock_unless_script_busy(region)?;
        let mut state = whole.split_off_for_reservation(&keys);
        state.fence = Some(ReservedKeys::Within(keys.clone()));
        whole.fence = Some(ReservedKeys::Around(keys.clone()));
        let mut held = regions
            .long_work_registry()
            .register_held_keys(region, keys);
        drop(whole);
        held.report_long_running();
        Ok(RegionAccess::Reserved(Box::new(Reservation {
            regions,
            region,
            counts: state.key_counts(),
            dots_until: state.counter,
            state,
            _held: held,
        })))
    }

    /// Claims the dot counters up to `last_dot_counter`, which a draft has used. Returns false if another command has issued dots meanwhile
    /// or the actor has changed. This call then reserves a new range, with which the caller must evaluate the command again.
    #[inline]
    pub(crate) fn try_claim_dots(&mut self, last_dot_counter: u64) -> bool {
        match self {
            RegionAccess::Locked(_) => true,
            RegionAccess::Reserved(reservation) => reservation.try_claim_dots(last_dot_counter),
        }
    }
}

impl Reservation<'_> {
    fn try_claim_dots(&mut self, last_dot_counter: u64) -> bool {
        if last_dot_counter <= self.dots_until {
            return true;
        }
        let mut whole = self.regions.lock_ignoring_reservation(self.region);
        if (whole.actor, whole.counter) == (self.state.actor, self.dots_until) {
            (whole.counter, self.dots_until) = (last_dot_counter, last_dot_counter);
            return true;
        }
        let count = last_dot_counter - self.state.counter;
        self.state.copy_dot_counter_from(&whole);
        whole.counter += count;
        self.dots_until = whole.counter;
        false
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut whole = self.regions.lock_ignoring_reservation(self.region);
        whole.merge_back(&mut self.state, &self.counts);
        whole.fence = None;
    }
}

impl Deref for RegionAccess<'_> {
    type Target = RegionState;

    #[inline]
    fn deref(&self) -> &RegionState {
        match self {
            RegionAccess::Locked(state) => state,
            RegionAccess::Reserved(reservation) => &reservation.state,
        }
    }
}

impl DerefMut for RegionAccess<'_> {
    #[inline]
    fn deref_mut(&mut self) -> &mut RegionState {
        match self {
            RegionAccess::Locked(state) => state,
            RegionAccess::Reserved(reservation) => &mut reservation.state,
        }
    }
}

#[cfg(test)]
mod tests;

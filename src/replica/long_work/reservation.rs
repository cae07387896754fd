//! Reservations: long work on some keys of a region, while commands for its other keys go on.
//!
//! ```text
//! lock: split ─▶ evaluate ─▶ lock: take dots ─▶ commit, fill the cache, tell peers ─▶ lock: rejoin
//!                    ▲                │
//!                    └────────────────┘ others have issued dots meanwhile
//! ```
//!
//! The work gets a [`RegionState`] of its own, split off the region's: what is derived from the rows of its keys, and a
//! copy of the clock. It runs the ordinary apply path on that, without the lock. Until the two rejoin, only work that names
//! other keys is let in. Whatever concerns the whole region (a sync, a sweep, a clear, a checkpoint, another reservation)
//! waits, so none of it ever sees half of the work.
//!
//! The dots of one command are consecutive, and some are part of row keys. So a command that finds its dots taken is
//! evaluated again with as many, which are set aside for it first. Dots that it then does not use are never issued.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use super::{Held, Stop};
use crate::base::id::Region;
use crate::model::{Fault, KeySet};
use crate::replica::region::{Fence, RegionState, Tally};
use crate::replica::region_table::{Locked, RegionTable};

/// The keys that a command names, and what is known of its length.
#[derive(Clone, Copy)]
pub struct Demand<'a> {
    /// Called only where long work is involved. A command that needs other keys is started over, with all keys.
    pub keys: &'a dyn Fn() -> KeySet,
    /// What becomes of it if it is long.
    pub length: Length,
    /// Whether it may be refused for the memory that it takes, as a client's command may.
    pub may_refuse: bool,
}

/// What is known of the length of some work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Length {
    /// It gets a reservation if it turns out to be long.
    Unknown,
    /// It gets one at once.
    Long,
    /// It keeps the region's lock however long it takes.
    Any,
}

impl Demand<'static> {
    /// All keys of a region, under its lock. Such work is never started over.
    pub const WHOLE: Self = Demand {
        keys: &KeySet::all,
        length: Length::Any,
        may_refuse: false,
    };
}

/// The state on which some work is done.
pub(in crate::replica) enum Access<'a> {
    Locked(Locked<'a>),
    Reserved(Box<Reservation<'a>>),
}

/// Keys that are reserved until this is dropped.
pub(in crate::replica) struct Reservation<'a> {
    regions: &'a RegionTable,
    region: Region,
    state: RegionState,
    /// The region's tally when the state was split off.
    counts: Tally,
    /// The last counter that is set aside for the work.
    dots_until: u64,
    _held: Held,
}

impl RegionTable {
    /// Does `work` on the keys that it names, and again each time that it was [stopped](super::Effort::stopped).
    /// Work that was stopped must change nothing.
    #[inline]
    pub(in crate::replica) fn within<T, E: From<Fault>>(
        &self,
        region: Region,
        mut demand: Demand,
        mut work: impl FnMut(&mut Access) -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            let mut access = self.access(region, demand)?;
            let done = work(&mut access);
            match access.effort.stopped() {
                None => return done,
                Some(Stop::Long) => demand.length = Length::Long,
                Some(Stop::Strayed) => demand.keys = &KeySet::all,
                Some(Stop::NoMemory) => return Err(Fault::NoMemory.into()),
            }
        }
    }

    /// The region's lock, or a reservation, once these keys are free.
    #[inline]
    pub(in crate::replica) fn access(
        &self,
        region: Region,
        demand: Demand,
    ) -> Result<Access<'_>, Fault> {
        let mut access = if demand.length == Length::Long {
            Access::Reserved(self.reserve(region, (demand.keys)())?)
        } else {
            Access::Locked(self.lock_for(region, demand.keys)?)
        };
        let when_long = demand.length == Length::Unknown;
        access.effort.allow_stops(when_long, demand.may_refuse);
        Ok(access)
    }

    #[cold]
    fn reserve(&self, region: Region, keys: KeySet) -> Result<Box<Reservation<'_>>, Fault> {
        let keys = Arc::new(keys);
        let mut whole = self.lock_soon(region)?;
        let mut state = whole.split_off(&keys);
        state.fence = Some(Fence::Within(keys.clone()));
        whole.fence = Some(Fence::Around(keys.clone()));
        let mut held = self.long_work().hold(region, keys);
        drop(whole);
        held.announce();
        Ok(Box::new(Reservation {
            regions: self,
            region,
            counts: state.tally(),
            dots_until: state.counter,
            state,
            _held: held,
        }))
    }
}

impl Access<'_> {
    /// Whether a draft may have the dots up to `last`. If not, it has to be made again from the state's new counter.
    #[inline]
    pub fn take_dots(&mut self, last: u64) -> bool {
        match self {
            Access::Locked(_) => true,
            Access::Reserved(reservation) => reservation.take_dots(last),
        }
    }
}

impl Reservation<'_> {
    fn take_dots(&mut self, last: u64) -> bool {
        if last <= self.dots_until {
            return true;
        }
        let mut whole = self.regions.lock_beside(self.region);
        if (whole.actor, whole.counter) == (self.state.actor, self.dots_until) {
            (whole.counter, self.dots_until) = (last, last);
            return true;
        }
        let count = last - self.state.counter;
        self.state.count_on_from(&whole);
        whole.counter += count;
        self.dots_until = whole.counter;
        false
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut whole = self.regions.lock_beside(self.region);
        whole.rejoin(&mut self.state, &self.counts);
        whole.fence = None;
    }
}

impl Deref for Access<'_> {
    type Target = RegionState;

    #[inline]
    fn deref(&self) -> &RegionState {
        match self {
            Access::Locked(state) => state,
            Access::Reserved(reservation) => &reservation.state,
        }
    }
}

impl DerefMut for Access<'_> {
    #[inline]
    fn deref_mut(&mut self) -> &mut RegionState {
        match self {
            Access::Locked(state) => state,
            Access::Reserved(reservation) => &mut reservation.state,
        }
    }
}

#[cfg(test)]
mod tests;

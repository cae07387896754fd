//! Which changes a replica accepts: none after a failed commit, and fewer when the disk is nearly
//! full.
//!
//! A commit that failed leaves in memory what the store does not have, and may never have. From
//! then on nothing that memory alone knows is served: point reads go to the store for rows that
//! were on their way (see the row cache), a region whose clear was on its way is not read, and
//! clocks, trees and counts are withheld. Only opening the store again ends that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwapOption;
use smallvec::SmallVec;

use super::region::RegionState;
use crate::model::draft::Changed;
use crate::model::{Fault, Visible};
use crate::storage::{Change, Committer, StoreError, Ticket};

/// Which changes a replica takes in, as far as there is room for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Intake {
    /// All.
    #[default]
    All,
    /// All changes for the time being, so that peers can take over before any is refused.
    Leaving,
    /// Removals, and peers' deltas so that this replica does not fall behind.
    Removals,
    /// None.
    Nothing,
}

/// Decides whether a replica accepts a change, and passes changes on to the committer.
pub struct IntakeGate {
    committer: Committer,
    /// The node has stopped and may issue no more dots.
    retired: AtomicBool,
    /// What is accepted, if not everything, and why.
    limit: ArcSwapOption<(Intake, String)>,
    /// Whether there has ever been a limit. Each write looks twice, and this is far cheaper to read.
    was_limited: AtomicBool,
}

impl IntakeGate {
    pub(super) fn new(committer: Committer) -> IntakeGate {
        IntakeGate {
            committer,
            retired: AtomicBool::new(false),
            limit: ArcSwapOption::empty(),
            was_limited: AtomicBool::new(false),
        }
    }

    /// Refuses everything from now on, because the node has stopped.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }

    /// Queues changes and their clock note. Checking the intake first is up to the caller.
    pub(super) fn submit(
        &self,
        changes: impl IntoIterator<Item = Change>,
        note: &[u8],
    ) -> Result<Ticket, Fault> {
        self.committer
            .submit(changes, note)
            .map_err(|error: StoreError| Fault::Store(error.to_string()))
    }

    /// The ticket of the latest submission.
    pub(super) fn last_submitted(&self) -> Ticket {
        self.committer.last()
    }

    /// Accepts only `intake` from now on. `why` becomes the error text of refused changes.
    pub fn set(&self, intake: Intake, why: impl Into<String>) {
        let why = why.into();
        self.was_limited
            .fetch_or(intake != Intake::All, Ordering::SeqCst);
        self.limit
            .store((intake != Intake::All).then(|| Arc::new((intake, why))));
    }

    /// Whether changes that need `least` are taken in now.
    pub fn takes(&self, least: Intake) -> bool {
        self.check_takes(least).is_ok()
    }

    /// Refuses unless every change is taken in, and will be.
    pub fn check_healthy(&self) -> Result<(), Fault> {
        self.check_takes(Intake::All)
    }

    /// Fails after a failed commit, or once the node has stopped.
    #[inline]
    pub fn check_sound(&self) -> Result<(), Fault> {
        if self.retired.load(Ordering::Relaxed) {
            return Err(Fault::NoWrites("this node is stopping".into()));
        }
        if self.committer.has_failed() {
            Err(Fault::NoWrites(
                self.committer
                    .failed()
                    .map_or(String::new(), |error| error.to_string()),
            ))
        } else {
            Ok(())
        }
    }

    #[inline]
    fn limit(&self) -> Option<Arc<(Intake, String)>> {
        let was_limited = self.was_limited.load(Ordering::SeqCst);
        was_limited.then(|| self.limit.load_full()).flatten()
    }

    /// Refuses a change that needs `least`.
    #[inline]
    pub fn check_takes(&self, least: Intake) -> Result<(), Fault> {
        self.check_sound()?;
        match self.limit() {
            Some(held) if held.0 > least => Err(Fault::NoWrites(held.1.clone())),
            _ => Ok(()),
        }
    }

    /// Refuses what a command changed, unless it may be taken in.
    pub(super) fn check_changed(&self, changed: &SmallVec<[Changed; 1]>) -> Result<(), Fault> {
        let gone = |changed: &Changed| Visible::of(changed.after.versions(), 0).is_none();
        match self.limit() {
            Some(held) if held.0 > Intake::Leaving && !changed.iter().all(gone) => {
                Err(Fault::NoWrites(held.1.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a region of which the store lacks a clear that memory has.
    #[inline]
    pub(super) fn check_stored(&self, state: &RegionState) -> Result<(), Fault> {
        let unsaved = state
            .hidden_until
            .is_some_and(|ticket| ticket > self.committer.committed());
        if unsaved { self.check_sound() } else { Ok(()) }
    }
}

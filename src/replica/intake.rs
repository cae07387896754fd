//! Which changes a replica accepts: none after a failed commit, and fewer when the disk is nearly
//! full.
//!
//! A failed commit leaves changes in memory that may never reach the store. From then on only stored data is served: point reads
//! of uncommitted rows go to the store, and clocks, trees and counts are withheld. A region cannot be read if the store lacks its
//! range tombstone, or a write that may have been confirmed. This lasts until the store is reopened.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwapOption;

use super::region::RegionState;
use redynamo_model::rank::holds_element;
use redynamo_model::{ChangedKey, Fault};
use redynamo_storage::{Change, CommitTicket, Committer};

/// Which changes a replica accepts, depending on its free disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum AcceptedWrites {
    #[default]
    All,
    /// Still accepts all changes, but reports itself unhealthy, so that peers take over coordination before it has to refuse
    /// writes.
    Leaving,
    /// Refuses clients' writes except deletions. Peers' deltas are still accepted, so that this replica does not fall behind.
    Removals,
    Nothing,
}

/// Decides whether a replica accepts a change, and passes changes on to the committer.
pub struct WriteAcceptance {
    committer: Committer,
    /// The node has stopped and may issue no more dots.
    retired: AtomicBool,
    /// The current restriction on changes, if any, and its reason.
    limit: ArcSwapOption<(AcceptedWrites, String)>,
    /// Whether `limit` was ever set. Each write checks the limit twice, and this flag is far cheaper to read.
    was_limited: AtomicBool,
}

impl WriteAcceptance {
    pub(super) fn new(committer: Committer) -> WriteAcceptance {
        WriteAcceptance {
            committer,
            retired: AtomicBool::new(false),
            limit: ArcSwapOption::empty(),
            was_limited: AtomicBool::new(false),
        }
    }

    /// Refuses everything from now on, because the node has stopped.
    pub(super) fn close(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }

    /// Queues changes for commit, with the record of their clock updates. The caller must first check that writes are accepted.
    pub(super) fn submit(
        &self,
        changes: impl IntoIterator<Item = Change>,
        clock_log_entry: &[u8],
    ) -> Result<CommitTicket, Fault> {
        Ok(self.committer.submit(changes, clock_log_entry)?)
    }

    /// Returns the commit ticket of the most recently queued change.
    pub(super) fn last_submitted_ticket(&self) -> CommitTicket {
        self.committer.last_submitted()
    }

    /// Restricts the kinds of changes that the replica accepts. `reason` becomes the error text of refused changes.
    pub fn set_accepted_writes(&self, intake: AcceptedWrites, reason: impl Into<String>) {
        let reason = reason.into();
        self.was_limited
            .fetch_or(intake != AcceptedWrites::All, Ordering::SeqCst);
        self.limit
            .store((intake != AcceptedWrites::All).then(|| Arc::new((intake, reason))));
    }

    /// Returns whether the replica accepts at least the kinds of changes that `required` allows.
    #[inline]
    pub fn accepts(&self, required: AcceptedWrites) -> bool {
        self.check_accepts(required).is_ok()
    }

    /// Fails unless the replica accepts all kinds of writes and is not about to restrict them.
    pub fn check_accepts_all_writes(&self) -> Result<(), Fault> {
        self.check_accepts(AcceptedWrites::All)
    }

    /// Fails after a failed commit, or once the node has stopped.
    #[inline]
    pub fn check_operational(&self) -> Result<(), Fault> {
        if self.retired.load(Ordering::Relaxed) {
            return Err(Fault::NoWrites("this node is stopping".into()));
        }
        if self.committer.has_failed() {
            let why = self.committer.failure().map(|error| error.to_string());
            return Err(Fault::NoWrites(why.unwrap_or_default()));
        }
        Ok(())
    }

    #[inline]
    fn write_restriction(&self) -> Option<Arc<(AcceptedWrites, String)>> {
        let was_limited = self.was_limited.load(Ordering::SeqCst);
        was_limited.then(|| self.limit.load_full()).flatten()
    }

    /// Fails if the store has failed, or if the replica currently restricts writes more tightly than the level `required`.
    #[inline]
    pub fn check_accepts(&self, required: AcceptedWrites) -> Result<(), Fault> {
        self.check_operational()?;
        match self.write_restriction() {
            Some(held) if held.0 > required => Err(Fault::NoWrites(held.1.clone())),
            _ => Ok(()),
        }
    }

    /// Fails if disk space is low and a command's changes are not all deletions.
    pub(super) fn check_disk_space_for(&self, changed: &[ChangedKey]) -> Result<(), Fault> {
        let gone = |key: &ChangedKey| key.cells().all(|(_, after)| !holds_element(after));
        match self.write_restriction() {
            Some(held) if held.0 > AcceptedWrites::Leaving && !changed.iter().all(gone) => {
                Err(Fault::NoWrites(held.1.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Fails if the store failed before committing the region's range tombstone or a confirmed write. A read would otherwise show
    /// the effect of a flush that was never stored, or miss that write.
    #[inline]
    pub(super) fn check_is_readable(&self, state: &RegionState) -> Result<(), Fault> {
        match state.hidden_until {
            Some(ticket) if ticket > self.committer.committed() => self.check_operational(),
            _ => latest_readable_ticket(&self.committer, state).map(drop),
        }
    }
}

/// Returns the ticket of the latest write that reads of a region may see.
#[inline]
pub(super) fn latest_readable_ticket(
    committer: &Committer,
    state: &RegionState,
) -> Result<CommitTicket, Fault> {
    match committer.failure() {
        None => Ok(CommitTicket(u64::MAX)),
        Some(why) if state.last_confirmed > committer.committed() => {
            Err(Fault::NoWrites(why.to_string()))
        }
        Some(_) => Ok(committer.committed()),
    }
}

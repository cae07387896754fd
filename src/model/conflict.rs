//! Conflict detection: whether a row holds a concurrent write that a command had not seen (see rule
//! 7 (terms)).

use super::delta::{Delta, adds_shares};
use super::visible::Visible;
use crate::causality::counter::{seen_over, share_of};
use crate::causality::expiry::of_key;
use crate::causality::{Cell, Dot, Payload, RowChange, Value, Version};

/// What became of the versions that an attempt at a command wrote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteOutcome {
    /// They live, and nothing that a reader sees lives beside them of which the command did not know.
    Stands,
    /// Not all of them live: a command that had seen them replaced them. Whether something else had
    /// been written beside them before, their rows can no longer tell.
    Replaced,
    /// Something that a reader sees lives beside them, and the command did not know of it.
    Contested,
}

impl Delta {
    /// Whether `cell`, a row that `change` of this delta has been applied to, shows something at `now` (milliseconds
    /// since the epoch) that the command had not seen. Increments are in no conflict with increments, nor with a
    /// deadline; and a deadline is none for what sets no value.
    pub fn conflicts(&self, change: &RowChange, cell: &Cell, now: u64) -> bool {
        let known = |dot: Dot| {
            change.new.iter().any(|version| version.dot == dot) || self.kept.contains(&dot)
        };
        let unknown: &dyn Fn(&&Version) -> bool = &|version| !known(version.dot);
        // Nearly always all of it is the command's own.
        if cell.versions().iter().all(|version| known(version.dot)) {
            return false;
        }
        let values = || {
            Visible::of(cell.versions(), now)
                .is_some_and(|v| v.values().any(|(version, _)| unknown(&version)))
        };
        let shares = || {
            cell.versions()
                .iter()
                .filter(unknown)
                .any(|version| counts(version, cell, now))
        };
        let deadlines = || {
            cell.versions()
                .iter()
                .filter(unknown)
                .any(|version| matches!(version.payload, Payload::Expiry(_)))
        };
        values() || (!adds_shares(change) && shares()) || (sets_values(change) && deadlines())
    }

    /// What became of what `change` of this delta wrote, now that its row is `cell`.
    pub fn outcome(&self, change: &RowChange, cell: &Cell, now: u64) -> WriteOutcome {
        let removes = |version: &&Version| version.payload.is_tombstone();
        let mut written = change
            .new
            .iter()
            .filter(|version| !removes(version))
            .peekable();
        if written.peek().is_none() {
            // What only removes has written nothing that could be beside anything.
            return WriteOutcome::Stands;
        }
        if written.any(|version| !cell.holds(version.dot)) {
            return WriteOutcome::Replaced;
        }
        if !self.conflicts(change, cell, now) {
            WriteOutcome::Stands
        } else if cell
            .versions()
            .iter()
            .any(|version| goes_on_from(version, change))
        {
            // The versions in between have not arrived yet, but their writer had seen this one.
            WriteOutcome::Replaced
        } else {
            WriteOutcome::Contested
        }
    }
}

/// Whether a version was made of what `change` wrote, by commands that change a part of a string.
fn goes_on_from(version: &Version, change: &RowChange) -> bool {
    let Payload::Value(Value {
        generation: Some(first),
        ..
    }) = &version.payload
    else {
        return false;
    };
    change
        .new
        .iter()
        .any(|own| own.dot == *first && own.dot != version.dot)
}

/// Whether a change decides about values: not only about counters' sums or when the key ends.
fn sets_values(change: &RowChange) -> bool {
    let ends = |version: &Version| matches!(version.payload, Payload::Expiry(_));
    let only_ends = !change.new.is_empty() && change.new.iter().all(ends);
    !only_ends && !adds_shares(change)
}

/// Whether a version is a live part of a counter's sum: the last of its share that is here, and not spent.
fn counts(version: &Version, cell: &Cell, now: u64) -> bool {
    let Some((share, _)) = share_of(version) else {
        return false;
    };
    let counter = version.dot.counter;
    let later = |other: &Version| {
        share_of(other).is_some_and(|(name, _)| name == share) && other.dot.counter > counter
    };
    let spent = seen_over(cell.versions().iter())
        .of(share)
        .is_some_and(|(covered, _)| counter <= covered);
    !spent
        && !cell.versions().iter().any(later)
        && !of_key(cell.versions()).hides(version.stamp, now)
}

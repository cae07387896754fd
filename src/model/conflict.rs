//! Conflict detection: whether a row holds a concurrent write that a command had not seen (see rule
//! 7 (terms)).

use super::delta::{Delta, only_increments_counter};
use super::visible::VisibleRow;
use redynamo_causality::counter::{cancelled_by_versions, counter_share_of};
use redynamo_causality::expiry::shares_expired_up_to_ms;
use redynamo_causality::{Cell, Dot, Payload, RowChange, Version};

/// Whether the versions that a command wrote are still live, were replaced, or conflict with a concurrent write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConflictStatus {
    /// The written versions are live, and no visible concurrent version exists.
    Stands,
    /// A later command replaced some of the written versions, so the rows cannot show whether the write had a conflict.
    Replaced,
    /// The row has a visible concurrent version that the command did not see.
    Contested,
}

impl Delta {
    /// Returns whether `cell`, after `change` was applied, has a version visible at `now` (Unix milliseconds) that the command
    /// had not seen. Increments do not conflict with each other, and an expiry conflicts only with a change that sets or removes
    /// values.
    pub fn has_concurrent_version(&self, change: &RowChange, cell: &Cell, now: u64) -> bool {
        let known = |dot: Dot| {
            change.new.iter().any(|version| version.dot == dot) || self.kept.contains(&dot)
        };
        let unknown: &dyn Fn(&&Version) -> bool = &|version| !known(version.dot);
        // Fast path: the command wrote or saw every version in the row.
        if cell.versions().iter().all(|version| known(version.dot)) {
            return false;
        }
        let values = || {
            VisibleRow::of(cell, now)
                .is_some_and(|v| v.values().any(|(version, _)| unknown(&version)))
        };
        let others = || cell.versions().iter().filter(unknown);
        let shares = || others().any(|version| contributes_to_counter(version, cell, now));
        let deadlines = || others().any(|version| matches!(version.payload, Payload::Expiry(_)));
        values()
            || (!only_increments_counter(change) && shares())
            || (sets_or_removes_values(change) && deadlines())
    }

    /// Returns whether the versions written by `change` are intact, replaced or in conflict in the current `cell`.
    pub fn conflict_status(&self, change: &RowChange, cell: &Cell, now: u64) -> ConflictStatus {
        let is_written = |version: &&Version| !version.payload.is_tombstone();
        let mut written = change.new.iter().filter(is_written).peekable();
        if written.peek().is_none() {
            // A pure deletion writes no version that could conflict.
            return ConflictStatus::Stands;
        }
        if written.any(|version| !cell.contains_dot(version.dot)) {
            return ConflictStatus::Replaced;
        }
        if !self.has_concurrent_version(change, cell, now) {
            ConflictStatus::Stands
        } else if cell.versions().iter().any(|it| derives_from(it, change)) {
            // This is no conflict: the row holds a version that was derived from this write, for example by `APPEND`, although
            // the versions in between have not arrived yet.
            ConflictStatus::Replaced
        } else {
            ConflictStatus::Contested
        }
    }
}

/// Returns whether `version` derives from a value that `change` wrote, through commands such as APPEND.
fn derives_from(version: &Version, change: &RowChange) -> bool {
    let Payload::Value(value) = &version.payload else {
        return false;
    };
    let first = value.generation.filter(|first| *first != version.dot);
    first.is_some_and(|first| change.new.iter().any(|own| own.dot == first))
}

/// Returns whether a change sets or removes values, as opposed to only incrementing or setting an expiry.
fn sets_or_removes_values(change: &RowChange) -> bool {
    let ends = |version: &Version| matches!(version.payload, Payload::Expiry(_));
    let only_ends = !change.new.is_empty() && change.new.iter().all(ends);
    !only_ends && !only_increments_counter(change)
}

/// Returns whether a version contributes to a counter: it holds an actor's latest sum, and is neither cancelled nor expired.
fn contributes_to_counter(version: &Version, cell: &Cell, now: u64) -> bool {
    let Some((share, _)) = counter_share_of(version) else {
        return false;
    };
    let counter = version.dot.counter;
    let later = |other: &Version| {
        counter_share_of(other).is_some_and(|(name, _)| name == share)
            && other.dot.counter > counter
    };
    let spent = cancelled_by_versions(cell.versions().iter())
        .dot_counter_and_sum(share)
        .is_some_and(|(covered, _)| counter <= covered);
    !spent
        && !cell.versions().iter().any(later)
        && Some(version.stamp.ms()) > shares_expired_up_to_ms(cell.versions(), now)
}

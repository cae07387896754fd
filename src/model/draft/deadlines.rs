//! Keeps a row's deadline right through merges. See rule 10 (expiry).
//!
//! A write that survives a concurrent removal must keep the deadline that it found. One of the two lacks the owners, and that one
//! does the work: such a write repeats the expiry, and such a removal leaves it in place. If the key is then created
//! anew without an expiry, it must say so, or it would expire with the repeated one.

use super::*;

impl RowEdit<'_> {
    /// Removes the deadlines that have passed, with the versions that they hide. Otherwise they would hide a new version, or a new
    /// deadline would uncover the old ones. For a head row, the caller first removes the elements that have expired.
    #[inline]
    pub(super) fn remove_passed_deadlines(&mut self) {
        let (versions, now) = (self.row.cell.versions(), self.context.moment.now);
        let has_passed = |version: &Version| match &version.payload {
            Payload::Value(value) => {
                expiry::value_deadline(version, value, versions) < Deadline::At(now)
            }
            Payload::Expiry(expiry) => expiry.deadline.is_some_and(|ms| ms < now),
            _ => false,
        };
        if versions.iter().any(has_passed) {
            self.remove_expired_versions();
        }
    }

    #[cold]
    fn remove_expired_versions(&mut self) {
        let (cell, now) = (self.row.cell.clone(), self.context.moment.now);
        let versions = cell.versions();
        let shares_end = expiry::shares_expired_up_to_ms(versions, now);
        let has_key_ended = expiry::key_level_deadline(versions) < Deadline::At(now);
        self.remove_versions_where(|version| match &version.payload {
            Payload::Value(value) => expiry::value_deadline(version, value, versions)
                .is_write_expired(version.stamp, versions, now),
            Payload::Share(_) => Some(version.stamp.ms()) <= shares_end,
            Payload::Expiry(it) => it
                .deadline
                .is_some_and(|ms| ms < now || (has_key_ended && it.is_inherited())),
            Payload::CounterTombstone(_) | Payload::RangeTombstone(_) => false,
        });
        // A value that has outlived an expiry must not fall back to the deadline that it had before.
        let values = VisibleRow::of(&cell, now)
            .into_iter()
            .flat_map(|it| it.values());
        let outlived = values.filter(|(version, value)| {
            value.deadline.is_some()
                && expiry::value_deadline(version, value, versions) < Deadline::At(now)
        });
        let mut generations = Vec::from_iter(
            outlived.map(|(version, value)| expiry::dot_of_last_ttl_reset(version, value)),
        );
        if !generations.is_empty() {
            generations.push(expiry::INHERITED);
            self.write_expiry(Deadline::Never, generations, 0);
        }
    }

    /// Makes sure that an increment or element, which has no room for its `deadline`, keeps it beside a concurrent removal.
    #[inline]
    pub(super) fn secure_deadline(&mut self, deadline: Deadline) {
        let mut stated = self
            .row
            .versions()
            .filter(|it| states_for_key(it, deadline));
        let is_due = match deadline {
            // A value says itself that it does not expire.
            Deadline::Never => {
                self.context.expects_merge()
                    && stated.next().is_none()
                    && self.row.cell.value_versions().next().is_none()
            }
            Deadline::At(_) => {
                stated.all(|it| self.context.is_sloppy() && self.row.before.contains_dot(it.dot))
            }
        };
        drop(stated);
        if is_due {
            self.inherit_deadline(deadline);
        }
    }

    pub(super) fn inherit_deadline(&mut self, deadline: Deadline) {
        self.row.supersede(|version| {
            version
                .payload
                .expiry()
                .is_some_and(|it| it.is_inherited() && it.is_key_level())
        });
        self.write_expiring(deadline, Payload::Expiry(Expiry::inherited(deadline)));
    }

    /// Like [`RowEdit::delete_content`], for a row that stays absent. Whatever creates it again removes the expiry that this leaves.
    pub(super) fn remove(&mut self) {
        if !self.context.is_sloppy() {
            return self.delete_content();
        }
        let kept = deadline_for_survivors(&self.row.cell, self.context.moment.now);
        let seen = self.supersede_and_cancel_increments(|version| {
            !kept.is_some_and(|it| states_for_key(version, it))
        });
        self.leave_counter_tombstone(seen);
    }
}

/// Returns the deadline that increments or elements need if they survive the removal of this row.
pub(super) fn deadline_for_survivors(cell: &Cell, now: u64) -> Option<Deadline> {
    Some(expiry::key_level_deadline(cell.versions()).unless_passed(now))
        .filter(|it| *it != Deadline::Never)
}

fn states_for_key(version: &Version, deadline: Deadline) -> bool {
    version
        .payload
        .expiry()
        .is_some_and(|it| it.is_key_level() && it.deadline == deadline.ms())
}

//! Edits of one row in a draft: which versions a write adds, and which it supersedes.

use super::*;

impl<'d> RowEdit<'d> {
    #[inline]
    pub(super) fn new(row: &'d mut Row, context: &'d mut DraftContext) -> RowEdit<'d> {
        RowEdit {
            row,
            context,
            key_ends: Deadline::Never,
            earliest: Stamp::default(),
        }
    }

    pub(super) fn visible(&self) -> Option<VisibleRow<'_>> {
        VisibleRow::of(&self.row.cell, self.context.moment.now)
    }

    pub(super) fn set(&mut self, data: StringData, ttl: Ttl) {
        let (deadline, generation, keeps_expiry) = match ttl {
            Ttl::Set(deadline) => (deadline, None, false),
            Ttl::Keep => {
                self.remove_passed_deadlines();
                self.inherited_ttl()
            }
        };
        let seen = self.supersede_and_cancel_increments(|version| {
            !(keeps_expiry && matches!(version.payload, Payload::Expiry(_)))
        });
        let value = value_payload(data, deadline, generation, seen);
        self.write_expiring(deadline, value);
    }

    /// Overwrites an existing element, preserving its position in insertion order.
    pub(super) fn set_keeping_insertion_order(&mut self, data: Bytes, deadline: Deadline) {
        let next = Dot::new(self.context.actor, self.context.counter + 1);
        let generation =
            order::dot_keeping_insertion_order(order::first_insertion(&self.row.cell), next);
        let seen = self.supersede_and_cancel_increments(|_| true);
        let value = value_payload(data.into(), deadline, generation, seen);
        self.write_expiring(deadline, value);
    }

    pub(super) fn replace_winning_value(&mut self, data: StringData) {
        let Some((winner, mut stamp)) = self.winner_among_siblings() else {
            return self.set(data, Ttl::Keep);
        };
        self.remove_passed_deadlines();
        let (deadline, generation, _) = self.inherited_ttl();
        let until = deadline.min(self.key_ends);
        let seen = self.supersede_and_cancel_increments(|version| match version.payload {
            Payload::Value(_) => version.dot == winner,
            Payload::Expiry(_) | Payload::RangeTombstone(_) => false,
            Payload::Share(_) | Payload::CounterTombstone(_) => true,
        });
        // Give the new value a later stamp than the value that it replaces, even if that stamp is ahead of this node's clock.
        // Otherwise `GET` could show another sibling.
        stamp = stamp.next().max(self.context.moment.stamp);
        stamp = until
            .ms()
            .map_or(stamp, |ms| stamp.min(Stamp::last_in_ms(ms)));
        let value = value_payload(data, deadline, generation, seen);
        self.write_with_stamp(stamp, value);
    }

    pub(super) fn increment(&mut self, by: i64) -> Result<i64, IncrError> {
        let Some(visible) = self.visible() else {
            self.delete_content();
            self.secure_deadline(Deadline::Never);
            self.write(Payload::Share(CounterShare::new(None, by.into())));
            return Ok(by);
        };
        let current = visible.integer().ok_or(IncrError::NotAnInteger)?;
        let sum = current.checked_add(by).ok_or(IncrError::Overflow)?;
        self.add_to_own_counter_share(by);
        Ok(sum)
    }

    /// Sets the deadline of the visible values. `last_element_write_ms` is the last write time of the key's collections, if it
    /// has any.
    pub(super) fn set_deadline(&mut self, deadline: Deadline, last_element_write_ms: Option<u64>) {
        self.remove_passed_deadlines();
        let values = self.visible().into_iter().flat_map(|it| it.values());
        let mut generations: Vec<Dot> = values
            .map(|(version, value)| expiry::dot_of_last_ttl_reset(version, value))
            .collect();
        // Release 0.4.0 reads a decimal share as a value of this generation.
        let has_decimals = self.row.versions().any(|it| it.payload.is_decimal_share());
        if has_decimals || (last_element_write_ms.is_some() && !generations.is_empty()) {
            generations.push(expiry::WHOLE_KEY);
        }
        let stamps = self.row.versions().map(|it| it.stamp.ms());
        let latest = stamps
            .chain(last_element_write_ms)
            .max()
            .unwrap_or_default();
        self.row
            .supersede(|version| matches!(version.payload, Payload::Expiry(_)));
        self.write_expiry(deadline, generations, latest);
    }

    /// Writes an expiry for versions that were written up to `last_write_ms`. If their clock was ahead, that may be after the
    /// deadline. The expiry then takes their stamp, so that they expire too.
    pub(super) fn write_expiry(
        &mut self,
        deadline: Deadline,
        ttl_generations: Vec<Dot>,
        last_write_ms: u64,
    ) {
        let expiry = Expiry {
            deadline: deadline.ms(),
            generations: ttl_generations,
        };
        let stamp = self
            .stamp_capped_at(deadline)
            .max(Stamp::first_in_ms(last_write_ms));
        self.write_with_stamp(stamp, Payload::Expiry(expiry));
    }

    /// Replaces the row's content with `values`.
    pub(super) fn put_visible_values(&mut self, values: &VisibleValues) {
        let seen = self.supersede_and_cancel_increments(|_| true);
        // Write the winning value last, because the higher dot wins among equal timestamps.
        for (data, deadline) in values.siblings.iter().chain([&values.winner]) {
            let value = value_payload(data.clone().into(), *deadline, None, seen.clone());
            self.write_expiring(*deadline, value);
        }
    }

    /// Writes a value that supersedes exactly the versions that the client has read.
    pub(super) fn put_with_context(&mut self, data: Bytes, deadline: Deadline, context: &Context) {
        self.supersede_dots_in_context(context);
        let seen = self.drop_own_deleted_counter_shares(context.seen.clone());
        let value = value_payload(data.into(), deadline, None, seen);
        self.write_expiring(deadline, value);
    }

    pub(super) fn remove_with_context(&mut self, context: &Context) {
        self.supersede_dots_in_context(context);
        self.leave_counter_tombstone(self.drop_own_deleted_counter_shares(context.seen.clone()));
    }

    pub(super) fn write(&mut self, payload: Payload) {
        self.write_expiring(Deadline::Never, payload);
    }

    /// Writes a version that expires at the future `deadline`.
    pub(super) fn write_expiring(&mut self, deadline: Deadline, payload: Payload) {
        self.write_with_stamp(self.stamp_capped_at(deadline), payload);
    }

    fn stamp_capped_at(&self, deadline: Deadline) -> Stamp {
        let capped = self.context.stamp_capped_at(deadline.min(self.key_ends));
        capped.max(self.earliest)
    }

    fn write_with_stamp(&mut self, stamp: Stamp, payload: Payload) {
        let stamp = self.marked_stamp(stamp, &payload);
        let dot = self.context.issue_dot();
        self.row.made.push(dot);
        Arc::make_mut(&mut self.row.cell).insert(Version {
            dot,
            stamp,
            payload,
        });
    }

    /// Returns the dot and stamp of the winning value, if the row has several concurrent values.
    fn winner_among_siblings(&self) -> Option<(Dot, Stamp)> {
        let visible = self.visible()?;
        let (winner, _) = visible.winning_sibling()?;
        (visible.values().count() > 1).then_some((winner.dot, winner.stamp))
    }

    /// Supersedes the versions that match `should_supersede`, which must include all values, increments and counter tombstones.
    /// Returns the per-actor counter sums that the new version cancels.
    pub(super) fn supersede_and_cancel_increments(
        &mut self,
        should_supersede: impl Fn(&Version) -> bool,
    ) -> CancelledIncrements {
        let seen = cancelled_by_replacing(self.row.versions());
        self.row.supersede(should_supersede);
        self.drop_own_deleted_counter_shares(seen)
    }

    /// Reduces `cancelled`, the totals of deleted counter shares, to the shares that may have increments unknown to this node:
    /// those of other actors, and this actor's from before a data loss, unless [only steps](super::fencing) write them. Shares
    /// still in the row are kept too. The rest need no record: the local clock has all their dots, so merging removes any
    /// remaining copy.
    pub(super) fn drop_own_deleted_counter_shares(
        &self,
        mut cancelled: CancelledIncrements,
    ) -> CancelledIncrements {
        let live = |share| has_counter_share(&self.row.cell, share);
        let DraftContext { actor, forgot, .. } = *self.context;
        cancelled.retain(|share| share.actor != actor || share.counter <= forgot || live(share));
        cancelled.retain(|share| !self.has_read_final_total(share) || live(share));
        cancelled
    }

    /// Deletes the row's content. If other actors have incremented it, leaves a counter tombstone, which records the deleted sums
    /// so that they can be subtracted from shares incremented concurrently.
    pub(super) fn delete_content(&mut self) {
        let seen = self.supersede_and_cancel_increments(|_| true);
        self.leave_counter_tombstone(seen);
    }

    /// Writes a counter tombstone for the shares that were incremented concurrently with a deletion. It subtracts the sums that
    /// the deletion saw (`cancelled`), so that only the concurrent increments remain.
    pub(super) fn subtract_deleted_increments(&mut self, cancelled: &CancelledIncrements) {
        let versions = self.row.cell.versions();
        let mut torn = cancelled.clone();
        let known = cancelled_by_versions(versions.iter());
        torn.retain(|share| {
            let removed = cancelled
                .dot_counter_and_sum(share)
                .map_or(0, |(counter, _)| counter);
            let went_on = versions.iter().any(|version| {
                version.dot.counter > removed
                    && counter_share_of(version).is_some_and(|(name, _)| name == share)
            });
            went_on
                && known
                    .dot_counter_and_sum(share)
                    .is_none_or(|(at, _)| at < removed)
        });
        self.leave_counter_tombstone(torn);
    }

    pub(super) fn leave_counter_tombstone(&mut self, cancelled: CancelledIncrements) {
        if !cancelled.is_empty() {
            self.write(Payload::CounterTombstone(cancelled));
        }
    }

    /// Returns what a `KEEPTTL` write inherits: the deadline, the dot of the write that last reset the TTL, and whether to keep
    /// the versions that `EXPIRE` and `PERSIST` wrote.
    fn inherited_ttl(&self) -> (Deadline, Option<Dot>, bool) {
        let Some(visible) = self.visible() else {
            return (Deadline::Never, None, false);
        };
        match visible.winning_sibling() {
            // The value repeats the deadline in force, because a concurrent removal may take the expiry away.
            Some((version, value)) => (
                visible.deadline(),
                Some(expiry::dot_of_last_ttl_reset(version, value)),
                true,
            ),
            // This counter consists only of increments, so there is no stored value whose expiry the new value could inherit by
            // reference. Copy the expiry time into the new value instead.
            None => (visible.deadline(), None, false),
        }
    }

    /// Returns the expiry of the row's visible value.
    pub(super) fn deadline(&self) -> Deadline {
        self.visible()
            .map_or(Deadline::Never, |visible| visible.deadline())
    }

    /// Adds `by` to this actor's share of the counter, starting a new share if necessary.
    fn add_to_own_counter_share(&mut self, by: i64) {
        self.remove_passed_deadlines();
        let until = expiry::latest_deadline(self.row.cell.versions());
        self.secure_deadline(until);
        let (first, sum) = self
            .supersede_own_counter_share(|it| !it.is_decimal())
            .unzip();
        let share = CounterShare::new(first, sum.unwrap_or(0).saturating_add(by.into()));
        self.write_expiring(until, Payload::Share(share));
    }

    /// Supersedes this actor's running sum in the counter, if any, and returns its id and value for the next increment.
    pub(super) fn supersede_own_counter_share(
        &mut self,
        is_of_kind: impl Fn(&CounterShare) -> bool,
    ) -> Option<(Dot, i128)> {
        let DraftContext { actor, forgot, .. } = *self.context;
        let own_versions = self.row.versions().filter(|it| it.dot.actor == actor);
        // Find this actor's newest counter share. It comes last, because versions are sorted by dot.
        let (name, sum) = own_versions
            .filter(|version| self.context.fencing.may_extend(version))
            .filter_map(counter_share_of)
            .filter(|(share, _)| share.actor == actor && share.counter > forgot)
            .rfind(|(_, share)| is_of_kind(share))
            .map(|(name, share)| (name, share.sum))?;
        self.row.supersede(|version| {
            version.dot.actor == actor
                && counter_share_of(version).is_some_and(|(share, _)| share == name)
        });
        Some((name, sum))
    }

    /// Supersedes exactly the versions that the client has read, including those that this replica has not received yet.
    fn supersede_dots_in_context(&mut self, context: &Context) {
        self.row
            .supersede(|version| context.dots.contains(&version.dot));
        self.row.mark_superseded(context.dots.iter().copied());
    }

    pub(super) fn undo_change(&mut self, change: &RowChange) {
        // Undoing a write leaves its counter shares, inherited expiries and range tombstones in place. A range tombstone cannot be
        // undone, because the rows that it hid may already be purged.
        let stays = |version: &Version| {
            counter_share_of(version).is_some()
                || version.payload.is_inherited_expiry()
                || matches!(version.payload, Payload::RangeTombstone(_))
        };
        let undone = change.new.iter().filter(|version| !stays(version));
        let withdrawn: SmallVec<Dot, 2> = undone.map(|version| version.dot).collect();
        let goes = |version: &Version| withdrawn.contains(&version.dot);
        let seen = cancelled_by_versions(self.row.versions().filter(|it| goes(it)));
        self.row.supersede(goes);
        self.row.mark_superseded(withdrawn.into_iter());
        self.row.mark_superseded(change.superseded.iter().copied());
        self.leave_counter_tombstone(self.drop_own_deleted_counter_shares(seen));
    }
}

fn value_payload(
    data: StringData,
    deadline: Deadline,
    generation: Option<Dot>,
    cancelled: CancelledIncrements,
) -> Payload {
    Payload::Value(Value {
        data,
        deadline: deadline.ms(),
        generation,
        seen: cancelled,
    })
}

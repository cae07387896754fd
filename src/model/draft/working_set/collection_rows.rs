//! Edits of a collection's rows that keep its key summary current, and the ways to clear a collection.

use super::*;
use crate::draft::collections::kind_summary_mut;
use crate::key_reader::{ExportedElement, HeadWithSummaries, PAGE_ROWS};
use crate::summarize::apply_row_change_to_summary;
use redynamo_base::kind::{RowRole, RowTag};
use redynamo_base::limits;
use redynamo_base::limits::{MAX_ROW_KEY_BYTES, MAX_SCORED_MEMBER_BYTES};
use redynamo_causality::{Clock, KindSummary};

/// Collections of up to this many rows are deleted row by row, which leaves no range tombstone to clean up.
fn row_by_row_delete_max_rows() -> u64 {
    if cfg!(test) || limits::are_shrunk() {
        4
    } else {
        128
    }
}

impl RowEditor<'_> {
    /// Writes collection rows that were exported from another key. Other content of `key` is kept.
    pub fn put_exported_elements(
        &mut self,
        key: &[u8],
        exported_elements: Vec<ExportedElement>,
    ) -> Result<(), Fault> {
        for ExportedElement { tag, name, image } in exported_elements {
            self.change_element(key, tag, &name, |edit| edit.put_visible_values(&image))?;
        }
        Ok(())
    }

    /// Supersedes only some versions of an element that is no counter, and writes `data` if it is given.
    pub fn replace_element_versions(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        is_replaced: impl Fn(&Version) -> bool,
        data: Option<Bytes>,
    ) -> Result<(), Fault> {
        self.change_element(key, kind.tag(), name, |edit| {
            edit.row.supersede(is_replaced);
            if let Some(data) = data {
                edit.write(Payload::Value(Value::without_expiry(data)));
            }
        })
    }

    /// Runs `change` on the row of an element.
    pub(in crate::draft) fn change_element<T>(
        &mut self,
        key: &[u8],
        tag: RowTag,
        name: &[u8],
        change: impl FnOnce(&mut RowEdit) -> T,
    ) -> Result<T, Fault> {
        let head_at = self.find_or_load_head(key)?;
        let head = &self.set.rows[head_at].key;
        let row = long_member::element_row_key(head, tag, name);
        let long = long_member::member_if_long(head, tag, name);
        let is_refused = |member: &[u8]| member.len() > MAX_SCORED_MEMBER_BYTES;
        if row.len() > MAX_ROW_KEY_BYTES || long.is_some_and(is_refused) {
            return Err(Fault::LongName);
        }
        self.change_row(head_at, tag, row, |edit| {
            let changed = change(edit);
            if let Some(member) = long {
                long_member::restore_member_in_score_cell(
                    Arc::make_mut(&mut edit.row.cell),
                    member,
                );
            }
            changed
        })
    }

    /// Runs `change` on a row of the key whose head row is at `head_index`.
    pub(in crate::draft) fn change_row<T>(
        &mut self,
        head_index: usize,
        tag: RowTag,
        row: Bytes,
        change: impl FnOnce(&mut RowEdit) -> T,
    ) -> Result<T, Fault> {
        *self.has_read = true;
        self.set.collections_mut(head_index);
        self.set.rows[head_index].more = true;
        let head = self.set.rows[head_index].cell.versions();
        let ends = expiry::key_level_deadline(head);
        let past = ends.expiry_cutoff_ms_if_passed(head, self.scope.context().moment.now);
        let at = self.find_or_load_element(head_index, row)?;
        let before = self.set.rows[at].cell.clone();
        let mut edit = self.set.edit(at, self.scope);
        match past {
            Some(until) => edit.remove_versions_written_up_to(until),
            None => edit.key_ends = ends,
        }
        let changed = change(&mut edit);
        // A version that had to be stamped after the element's own deadline expires only through an expiry with that stamp.
        if past.is_some() && edit.deadline() < Deadline::At(edit.earliest.ms()) {
            edit.set_deadline(edit.deadline(), None);
        }
        let adds = |it: &Version| !it.payload.is_tombstone() && !before.contains_dot(it.dot);
        if edit.context.expects_merge() && past.is_none() && edit.row.versions().any(adds) {
            self.set.edit(head_index, self.scope).secure_deadline(ends);
        }
        if let Ok([head, row]) = self.set.rows.get_disjoint_mut([head_index, at])
            && let Some(collections) = &mut head.collections
            && let Some((kind, (_, name))) = tag.kind().zip(RowKey::tag_and_element(&row.key))
        {
            let part = kind_summary_mut(&mut collections.parts, kind);
            apply_row_change_to_summary(part, tag, name, &before, &row.cell);
        }
        Ok(changed)
    }

    /// Deletes the element versions that the client's `context` covers.
    pub(in crate::draft) fn delete_elements_covered_by(
        &mut self,
        key: &[u8],
        context: &Context,
    ) -> Result<(), Fault> {
        let (Some(clear), parts) = (&context.clear, self.kind_summaries(key)?) else {
            return Ok(());
        };
        if parts.is_empty() {
            return Ok(());
        }
        let head = self.set.head_row_key(self.scope.context().region.db, key);
        let clock = self.row_source.region_clock(&head);
        let untouched = self.set.collections_of(&head).is_none();
        if untouched && parts.iter().all(|part| part.is_covered_by(clear, &clock)) {
            return self.delete_collections(key);
        }
        // Delete only the versions that the client had read (`clear`), so that later writes survive.
        self.remove_versions_covered_by(key, None, clear)
    }

    /// Removes the versions that `clock` contains from a key's rows, optionally only for one type.
    pub(in crate::draft) fn remove_versions_covered_by(
        &mut self,
        key: &[u8],
        kind: Option<Kind>,
        clock: &Clock,
    ) -> Result<(), Fault> {
        self.change_each_row(key, |tag, cell| {
            let wanted = kind.is_none() || tag.kind() == kind;
            let named = wanted && cell.dots().any(|dot| clock.contains(dot));
            named.then_some(|edit: &mut RowEdit| {
                edit.remove_versions_where(|version| clock.contains(version.dot))
            })
        })
    }

    /// Removes the tombstones `dots`, which no node may need any more, from a row. The draft must make no other changes.
    pub fn remove_tombstones(&mut self, row: &Bytes, dots: &[Dot]) -> Result<(), Fault> {
        let at = self.find_or_load_row(row.clone())?;
        let row = &mut self.set.rows[at];
        let held = dots
            .iter()
            .copied()
            .filter(|dot| row.cell.contains_dot(*dot));
        row.supersede_dots(held.collect());
        Ok(())
    }

    pub(in crate::draft) fn kind_summaries(&mut self, key: &[u8]) -> Result<KindSummaries, Fault> {
        Ok(self.head_with_summaries(key)?.kind_summaries().into())
    }

    /// Returns a key's head row and the draft's changed collection summaries. Unlike an ordinary read, this does not mark the
    /// write as conditional (dependent on data that it read).
    pub(in crate::draft) fn head_with_summaries(
        &mut self,
        key: &[u8],
    ) -> Result<HeadWithSummaries, Fault> {
        let at = self.find_or_load_head(key)?;
        let head = &self.set.rows[at];
        let changed = head.collections.as_ref().map(|it| it.parts.clone());
        check!(
            changed.is_some() || head.cell.summary() == head.before.summary(),
            "the summary of an untouched key has changed"
        );
        Ok(HeadWithSummaries {
            head: head.cell.clone(),
            changed,
        })
    }

    /// Deletes a key's collections, including expired ones: row by row if they are small, otherwise with a range tombstone.
    pub(in crate::draft) fn delete_collections(&mut self, key: &[u8]) -> Result<(), Fault> {
        let parts = self.kind_summaries(key)?;
        if parts.iter().all(KindSummary::has_only_tombstones) {
            return Ok(());
        }
        let rows: u64 = parts.iter().map(|part| part.rows).sum();
        let head_at = self.find_or_load_head(key)?;
        self.set.collections_mut(head_at);
        // A range tombstone records neither counter totals nor deadlines for the other site's writes.
        let by_row = rows <= row_by_row_delete_max_rows() || self.is_shared(head_at);
        let DraftContext { actor, forgot, .. } = self.draft_context_for(key)?;
        let is_foreign = |part: &KindSummary| part.may_have_unseen_increments(Some(actor), forgot);
        if by_row || (rows <= eager_counter_delete_max_rows() && parts.iter().any(is_foreign)) {
            self.delete_rows_one_by_one(key, by_row)?;
        }
        if !by_row {
            self.write_range_tombstone(head_at);
        }
        Ok(())
    }

    /// Keeps only the increments that other actors made to counters concurrently with their deletion, by subtracting the deleted
    /// totals. `cancelled` lists each row with its totals at the time of deletion.
    pub fn subtract_deleted_increments(
        &mut self,
        head: &Bytes,
        cancelled: &[((RowTag, Bytes), CancelledIncrements)],
    ) -> Result<(), Fault> {
        let head_at = self.find_or_load_row(head.clone())?;
        for ((tag, row), cancelled) in cancelled {
            if self.load_if_exists(head_at, row)? {
                self.change_row(head_at, *tag, row.clone(), |edit| {
                    edit.subtract_deleted_increments(cancelled)
                })?;
            }
        }
        Ok(())
    }

    /// Removes all but the tombstones from the head row of an absent or deleted key. Returns whether anything was removed.
    pub(in crate::draft) fn clear_head_row(&mut self, key: &[u8]) -> Result<bool, Fault> {
        let spent = |version: &Version| version.payload.is_tombstone();
        let at = self.find_or_load_head(key)?;
        let mut head = self.set.edit(at, self.scope);
        let all_spent = head.row.versions().all(spent);
        if !all_spent {
            head.delete_content();
        }
        Ok(!all_spent)
    }

    /// Like [`RowEditor::clear_head_row`], for a key that stays absent.
    pub(in crate::draft) fn remove_head_row(&mut self, key: &[u8]) -> Result<(), Fault> {
        let at = self.find_or_load_head(key)?;
        let mut head = self.set.edit(at, self.scope);
        if !head.row.versions().all(|it| it.payload.is_tombstone()) {
            head.remove();
        }
        Ok(())
    }

    /// Removes the element versions that the key's passed deadline hides, so that the deadline can be replaced.
    pub(in crate::draft) fn remove_expired_with_key(&mut self, key: &[u8]) -> Result<(), Fault> {
        let (at, now) = (
            self.find_or_load_head(key)?,
            self.scope.context().moment.now,
        );
        let Some(until) = expiry::elements_expired_up_to_ms(self.set.rows[at].cell.versions(), now)
        else {
            return Ok(());
        };
        // Every edit removes the expired versions of its row.
        self.change_each_row(key, |_, cell| {
            let has_expired = cell.versions().iter().any(|it| it.stamp.ms() <= until);
            has_expired.then_some(|_: &mut RowEdit| ())
        })
    }

    /// Applies the edit that `edit_for_row` returns to each element and metadata row of a key. Visits the draft's rows first,
    /// then the stored rows page by page.
    fn change_each_row<C: FnOnce(&mut RowEdit)>(
        &mut self,
        key: &[u8],
        edit_for_row: impl Fn(RowTag, &Cell) -> Option<C>,
    ) -> Result<(), Fault> {
        *self.has_read = true;
        let (head_at, known) = (self.find_or_load_head(key)?, self.set.rows.len());
        let head = self.set.rows[head_at].key.clone();
        let own = self.set.live_element_row_positions(head_at).into_iter();
        let own = own.map(|at| &self.set.rows[at]);
        let mut page: Vec<(Bytes, Arc<Cell>)> =
            own.map(|row| (row.key.clone(), row.cell.clone())).collect();
        let mut from = (!self.set.is_range_deleted(&head)).then(|| head.clone());
        let end = RowKey::key_upper_bound(&head);
        loop {
            for (row, cell) in page {
                let tag = RowKey::tag_and_element(&row).map(|(tag, _)| tag);
                let tag = tag.filter(|tag| {
                    matches!(tag.role(), RowRole::Element | RowRole::Side) && !cell.is_empty()
                });
                if let Some((tag, change)) =
                    tag.and_then(|tag| Some((tag, edit_for_row(tag, &cell)?)))
                {
                    // The row need not be read again.
                    if self.set.position_of(&row).is_none() {
                        self.set.push_row(row.clone(), cell, Some(head_at));
                    }
                    self.change_row(head_at, tag, row, change)?;
                }
            }
            let Some(first) = from else { return Ok(()) };
            (page, from) = self.row_source.range(&first, &end, PAGE_ROWS)?;
            page.retain(|(row, _)| self.set.position_of(row).is_none_or(|at| at >= known));
        }
    }

    /// Deletes a collection's rows one by one. Unless `delete_all_rows` is set, deletes only the rows for which a range tombstone
    /// is not enough, because it cannot record how much of a counter was deleted. These are the counters that may have increments
    /// unknown to this node, and the rows that record previously deleted amounts.
    fn delete_rows_one_by_one(&mut self, key: &[u8], delete_all_rows: bool) -> Result<(), Fault> {
        let DraftContext { actor, forgot, .. } = self.draft_context_for(key)?;
        let runs_elsewhere = |share: Dot| share.actor != actor || share.counter <= forgot;
        let foreign = |version: &Version| {
            counter_share_of(version).is_some_and(|(share, _)| runs_elsewhere(share))
                || cancelled_by_version(version).is_some()
        };
        self.change_each_row(key, |_, cell| {
            let wanted = delete_all_rows || cell.versions().iter().any(foreign);
            wanted.then_some(|edit: &mut RowEdit| edit.remove())
        })
    }

    /// Deletes the elements that `tombstone` covers. Others may remain, so the draft's summary of the key is only an upper bound.
    pub(in crate::draft) fn hide_elements(
        &mut self,
        head_at: usize,
        tombstone: &Clock,
    ) -> Result<(), Fault> {
        if !self.set.rows[head_at].more {
            return Ok(());
        }
        // The other site would take a tombstone of this one for a new deletion, and answer with another.
        if self.is_shared(head_at) {
            let head = RowKey::decode(self.set.rows[head_at].key.clone());
            let key = head.map_err(|error| Fault::Store(error.to_string()))?.key;
            let is_hidden = |version: &Version| tombstone.contains(version.dot);
            return self.change_each_row(&key, |_, cell| {
                let has_hidden = cell.versions().iter().any(is_hidden);
                has_hidden.then_some(|edit: &mut RowEdit| edit.row.supersede(is_hidden))
            });
        }
        let mut clear = tombstone.clone();
        self.set.collections_mut(head_at);
        self.set.rows[head_at].supersede_range_tombstones(&mut clear);
        for at in self.set.live_element_row_positions(head_at) {
            let row = self.set.edit(at, self.scope).row;
            row.supersede(|version| tombstone.contains(version.dot));
        }
        self.set
            .edit(head_at, self.scope)
            .write(Payload::RangeTombstone(clear));
        Ok(())
    }

    fn is_shared(&mut self, head_at: usize) -> bool {
        self.scope.context_for(&self.set.rows[head_at].key).backing == ReplicaBacking::TwoSites
    }

    fn write_range_tombstone(&mut self, head_index: usize) {
        let head = self.set.rows[head_index].key.clone();
        let mut clear = self.row_source.region_clock(&head);
        self.set.record_row_in_savepoint(head_index);
        self.set.rows[head_index].supersede_range_tombstones(&mut clear);
        self.set
            .edit(head_index, self.scope)
            .write(Payload::RangeTombstone(clear));
        let mut parts = KindSummaries::new();
        for at in self.set.live_element_row_positions(head_index) {
            self.set.record_row_in_savepoint(at);
            // Only counter tombstones survive the deletion. They stay counted, because the draft may change their rows again.
            let row = &mut self.set.rows[at];
            row.supersede(|version| !matches!(version.payload, Payload::CounterTombstone(_)));
            if let Some((tag, name)) = RowKey::tag_and_element(&row.key)
                && let Some(kind) = tag.kind().filter(|_| !row.cell.is_empty())
            {
                let part = kind_summary_mut(&mut parts, kind);
                apply_row_change_to_summary(part, tag, name, &Cell::default(), &row.cell);
            }
        }
        self.set.has_cleared = true;
        let collections = self.set.collections_mut(head_index);
        collections.cleared = true;
        collections.parts = parts;
    }
}

impl RowEdit<'_> {
    /// Removes the versions written at or before `cutoff_ms`, which have expired with the key, and stamps new versions after it.
    fn remove_versions_written_up_to(&mut self, cutoff_ms: u64) {
        if cutoff_ms >= self.context.moment.now {
            self.earliest = Stamp::first_in_ms(cutoff_ms.saturating_add(1));
        }
        self.remove_versions_where(|version| version.stamp.ms() <= cutoff_ms);
    }

    pub(in crate::draft) fn remove_versions_where(
        &mut self,
        should_remove: impl Fn(&Version) -> bool,
    ) {
        let seen = cancelled_by_replacing(self.row.versions().filter(|it| should_remove(it)));
        self.row.supersede(should_remove);
        self.leave_counter_tombstone(self.drop_own_deleted_counter_shares(seen));
    }
}

impl Row {
    /// Supersedes the row's range tombstones, and merges their clocks into the new `range_tombstone`.
    fn supersede_range_tombstones(&mut self, range_tombstone: &mut Clock) {
        self.cell
            .range_tombstones()
            .for_each(|(_, clock)| range_tombstone.join(clock));
        self.supersede_dots(self.cell.range_tombstones().map(|(dot, _)| dot).collect());
    }

    /// Supersedes the given versions, even if they are range tombstones.
    fn supersede_dots(&mut self, dots: SmallVec<Dot, 2>) {
        if !dots.is_empty() {
            Arc::make_mut(&mut self.cell).retain(|version| !dots.contains(&version.dot));
            self.superseded.extend(dots);
        }
    }
}

//! Edits of many of a collection's rows, and the ways to clear a collection.

use super::*;
use crate::draft::collections::kind_summary_mut;
use crate::key_reader::{ExportedElement, HeadWithSummaries, PAGE_ROWS};
use crate::name::compare_names;
use crate::summarize::apply_row_change_to_summary;
use redynamo_base::kind::{RowRole, RowTag};
use redynamo_base::limits;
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
            let target = self.open_element(key, tag, &name)?;
            let (value, deadline) = &image.winner;
            let is_plain = image.siblings.is_empty() && *deadline == Deadline::Never;
            if !is_plain || self.try_set_plain(&target, value, false).is_none() {
                self.change_cell(&target, |edit| edit.put_visible_values(&image));
            }
        }
        Ok(())
    }

    /// Sets the expiry time of a copied collection to `deadline`, that of its source. Set `key_has_string` if the key also holds
    /// a string, so that the expiry applies only to the collection.
    pub fn set_copied_key_deadline(
        &mut self,
        key: &[u8],
        key_has_string: bool,
        deadline: Deadline,
    ) -> Result<(), Fault> {
        if deadline == Deadline::Never {
            return Ok(());
        }
        let generations = if key_has_string {
            vec![expiry::WHOLE_KEY]
        } else {
            Vec::new()
        };
        // Counter tombstones keep the summary of an earlier collection, and with it that collection's last write time.
        let parts = self.kind_summaries(key)?;
        let latest = parts.iter().map(|part| part.latest).max().unwrap_or(0);
        let at = self.find_or_load_head(key)?;
        self.set
            .edit(at, self.scope)
            .write_expiry(deadline, generations, latest);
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
        let head_at = self.find_or_load_head(key)?;
        let is_named = |tag: RowTag, cell: CellRef| {
            (kind.is_none() || tag.kind() == kind) && cell.dots().any(|dot| clock.contains(dot))
        };
        for element in self.load_elements_where(head_at, is_named)? {
            self.change_loaded(element, |edit| {
                edit.remove_versions_where(|version| clock.contains(version.dot))
            });
        }
        Ok(())
    }

    /// Returns the `count` elements of a key in order, if the draft holds them all and they are [plain](WorkingSet::plain_element).
    pub(in crate::draft) fn all_elements_if_plain(
        &mut self,
        key: &[u8],
        (tag, count): (RowTag, u64),
    ) -> Result<Option<Vec<ElementAt>>, Fault> {
        let head_at = self.find_or_load_head(key)?;
        let loaded = self.set.keys[head_at].elements.as_ref();
        // An undone attempt leaves the count wrong.
        if self.set.withdrew || loaded.is_none_or(|it| (it.len() as u64) < count) {
            return Ok(None);
        }
        let mut all = Vec::from_iter(self.set.live_elements(head_at));
        let set = &*self.set;
        let is_plain =
            |it: &ElementAt| set.element(*it).0 == tag && set.plain_element(*it).is_some();
        if all.len() as u64 != count || !all.iter().all(is_plain) {
            return Ok(None);
        }
        all.sort_unstable_by(|a, b| compare_names(set.element_name(*a), set.element_name(*b)));
        Ok(Some(all))
    }

    /// Removes each element of one type, and leaves the key's deadline for those that the caller writes next.
    pub fn remove_all_elements(&mut self, key: &[u8], kind: Kind) -> Result<(), Fault> {
        let head_at = self.find_or_load_head(key)?;
        let elements = self.load_elements_where(head_at, |tag, _| tag == kind.tag())?;
        self.remove_elements(elements);
        Ok(())
    }

    /// Removes the tombstones `dots`, which no node may need any more, from a row. The draft must make no other changes.
    pub fn remove_tombstones(&mut self, row: &Bytes, dots: &[Dot]) -> Result<(), Fault> {
        self.edit_row_uncounted(row, |edit| {
            let held = dots.iter().filter(|dot| edit.row.cell.contains_dot(**dot));
            edit.row.supersede_dots(held.copied().collect());
        })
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
        let (head, collections) = (&self.set.keys[at].row, &self.set.keys[at].collections);
        let changed = collections.as_ref().map(|it| it.parts.clone());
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
        let by_row = rows.min(self.stored_row_count(head_at)) <= row_by_row_delete_max_rows()
            || self.is_shared(head_at);
        let DraftContext { actor, forgot, .. } = self.draft_context_for(key)?;
        let is_foreign = |part: &KindSummary| part.may_have_unseen_increments(Some(actor), forgot);
        if by_row || (rows <= eager_counter_delete_max_rows() && parts.iter().any(is_foreign)) {
            self.delete_rows_one_by_one(head_at, (actor, forgot), by_row)?;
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
        let head_at = self.find_or_load_head_of(head)?;
        for ((tag, row), cancelled) in cancelled {
            if let Some(element) = self.load_if_exists(head_at, *tag, &RowKey::element_of(row))? {
                self.change_loaded(element, |edit| edit.subtract_deleted_increments(cancelled));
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
        let Some(until) =
            expiry::elements_expired_up_to_ms(self.set.keys[at].row.cell.versions(), now)
        else {
            return Ok(());
        };
        let has_expired = |_, cell: CellRef| cell.writes().any(|(_, stamp)| stamp.ms() <= until);
        for element in self.load_elements_where(at, has_expired)? {
            // Every edit removes the expired versions of its row.
            self.change_loaded(element, |_| ());
        }
        Ok(())
    }

    /// Loads and returns those element and metadata rows of a key that are wanted and not empty: first the draft's, then the stored
    /// ones.
    fn load_elements_where(
        &mut self,
        key: usize,
        is_wanted: impl Fn(RowTag, CellRef) -> bool,
    ) -> Result<Vec<ElementAt>, Fault> {
        *self.has_read = true;
        let mut found = Vec::from_iter(self.set.live_elements(key));
        found.retain(|element| {
            let (tag, _, cell) = self.set.element(*element);
            is_wanted(tag, cell)
        });
        let head = self.set.keys[key].head.clone();
        if self.set.is_range_deleted(&head) {
            return Ok(found);
        }
        let stored = self.set.keys[key].row.before.summary();
        let only_tag = match stored.map(|it| &it.parts[..]) {
            Some([part]) if part.kind != Kind::Stream => Some(part.kind.tag()),
            _ => None,
        };
        let edits = self.set.edits_of(key);
        if let Some(tag) = only_tag {
            let mut wants_all = true;
            let mut take = |element: &[u8], stored: &[u8]| {
                let Some(cell) = CellRef::read(stored) else {
                    return false;
                };
                if !is_wanted(tag, cell) {
                    wants_all = false;
                } else if edits.find(tag, element).is_none() {
                    let at = edits.push_stored(tag, element, stored);
                    found.push(ElementAt { key, at });
                }
                true
            };
            let (from, to) = (
                RowKey::element(&head, tag, b""),
                RowKey::tag_upper_bound(&head, tag),
            );
            if (self
                .row_source
                .walk_cached((&from, &to), false, &mut take)?)
            .is_none()
            {
                if wants_all {
                    edits.mark_all_loaded(tag);
                }
                return Ok(found);
            }
        }
        let (end, mut from) = (RowKey::key_upper_bound(&head), Some(head));
        while let Some(first) = from {
            let page;
            (page, from) = self.row_source.range(&first, &end, PAGE_ROWS)?;
            for (row, cell) in page {
                if let Some((tag, element)) = RowKey::tag_and_element(&row)
                    && matches!(tag.role(), RowRole::Element | RowRole::Side)
                    && !cell.is_empty()
                    && is_wanted(tag, (&cell).into())
                    && edits.find(tag, element).is_none()
                {
                    let at = edits.push(tag, element, cell);
                    found.push(ElementAt { key, at });
                }
            }
        }
        Ok(found)
    }

    /// Deletes a collection's rows one by one. Unless `delete_all_rows` is set, deletes only the rows for which a range tombstone
    /// is not enough, because it cannot record how much of a counter was deleted. These are the counters that may have increments
    /// unknown to this node, and the rows that record previously deleted amounts.
    fn delete_rows_one_by_one(
        &mut self,
        key: usize,
        (actor, forgot): (ActorId, u64),
        delete_all_rows: bool,
    ) -> Result<(), Fault> {
        let runs_elsewhere = |share: Dot| share.actor != actor || share.counter <= forgot;
        let foreign = |version: &Version| {
            counter_share_of(version).is_some_and(|(share, _)| runs_elsewhere(share))
                || cancelled_by_version(version).is_some()
        };
        let is_wanted =
            |_, cell: CellRef| delete_all_rows || cell.decoded_versions().iter().any(foreign);
        let elements = self.load_elements_where(key, is_wanted)?;
        self.remove_elements(elements);
        Ok(())
    }

    /// Deletes the elements that `tombstone` covers. Others may remain, so the draft's summary of the key is only an upper bound.
    pub(in crate::draft) fn hide_elements(
        &mut self,
        head_at: usize,
        tombstone: &Clock,
    ) -> Result<(), Fault> {
        if !self.set.keys[head_at].more {
            return Ok(());
        }
        let hide = |edit: &mut RowEdit| edit.row.supersede(|it| tombstone.contains(it.dot));
        // The other site would take a tombstone of this one for a new deletion, and answer with another.
        if self.is_shared(head_at) {
            let has_hidden = |_, cell: CellRef| cell.dots().any(|dot| tombstone.contains(dot));
            for element in self.load_elements_where(head_at, has_hidden)? {
                self.change_loaded(element, hide);
            }
            return Ok(());
        }
        let mut clear = tombstone.clone();
        self.set.collections_mut(head_at);
        (self.set.key_mut(head_at).row).supersede_range_tombstones(&mut clear);
        for element in self.set.live_elements(head_at) {
            self.set.edit_element(element, self.scope, hide);
        }
        self.set
            .edit(head_at, self.scope)
            .write(Payload::RangeTombstone(clear));
        Ok(())
    }

    /// A deletion visits the draft's own rows anyway, so only these make a range tombstone worthwhile.
    fn stored_row_count(&self, head_at: usize) -> u64 {
        let stored = self.set.keys[head_at].row.before.summary();
        stored.map_or(0, |it| it.parts.iter().map(|part| part.rows).sum())
    }

    fn is_shared(&mut self, head_at: usize) -> bool {
        self.scope.context_for(&self.set.keys[head_at].head).backing == ReplicaBacking::TwoSites
    }

    fn write_range_tombstone(&mut self, head_index: usize) {
        let mut clear = (self.row_source).region_clock(&self.set.keys[head_index].head);
        (self.set.key_mut(head_index).row).supersede_range_tombstones(&mut clear);
        self.set
            .edit(head_index, self.scope)
            .write(Payload::RangeTombstone(clear));
        let mut parts = KindSummaries::new();
        for element in self.set.live_elements(head_index) {
            // Only counter tombstones survive the deletion. They stay counted, because the draft may change their rows again.
            self.set.edit_element(element, self.scope, |edit| {
                edit.row
                    .supersede(|version| !matches!(version.payload, Payload::CounterTombstone(_)))
            });
            let (tag, name, cell) = self.set.element(element);
            if let Some(kind) = tag.kind().filter(|_| !cell.is_empty()) {
                let part = kind_summary_mut(&mut parts, kind);
                apply_row_change_to_summary(part, tag, name, CellRef::Empty, cell);
            }
        }
        self.set.has_cleared = true;
        let collections = self.set.collections_mut(head_index);
        collections.cleared = true;
        collections.parts = parts;
    }
}

impl RowEdit<'_> {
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

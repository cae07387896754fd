//! Loads and edits single elements, and keeps their key's summary current.
//!
//! Setting or removing a [plain](PlainCell) element is left to a [writer](super::plain_writer). Every other edit works on the whole
//! cell, with a [`RowEdit`].

use super::plain_writer::plain_or_absent;
use super::*;
use crate::draft::collections::kind_summary_mut;
use crate::element_edits::Held;
use crate::summarize::apply_row_change_to_summary;
use redynamo_base::limits::{MAX_ROW_KEY_BYTES, MAX_SCORED_MEMBER_BYTES};
use redynamo_causality::PlainCell;

/// The positions of a loaded element and of its key.
#[derive(Debug, Clone, Copy)]
pub(in crate::draft) struct ElementAt {
    pub(super) key: usize,
    pub(super) at: usize,
}

/// An element that is about to be changed.
pub(in crate::draft) struct Target<'n> {
    element: ElementAt,
    long_member: Option<&'n [u8]>,
    /// The expiry of its key.
    key_ends: Deadline,
    /// If that has passed: the time up to which it hides writes.
    hidden_until: Option<u64>,
}

impl WorkingSet {
    #[inline]
    pub(super) fn edits_of(&mut self, key: usize) -> &mut ElementEdits {
        let seed = self.seed;
        self.keys[key]
            .elements
            .get_or_insert_with(|| ElementEdits::new(seed))
    }

    #[inline]
    pub(super) fn element(&self, ElementAt { key, at }: ElementAt) -> (RowTag, &[u8], CellRef<'_>) {
        let Some(edits) = &self.keys[key].elements else {
            return (RowTag::HEAD, &[], CellRef::Empty);
        };
        let (tag, name) = edits.name(at);
        (tag, &name[1..], edits.view(edits.current(at)))
    }

    #[inline]
    pub(super) fn element_name(&self, ElementAt { key, at }: ElementAt) -> &[u8] {
        let edits = self.keys[key].elements.as_ref();
        edits.map_or(&[], |it| it.name(at).1)
    }

    /// Returns an element's name and cell, if it is plain and has its whole name.
    #[inline]
    pub(in crate::draft) fn plain_element(
        &self,
        element: ElementAt,
    ) -> Option<(&[u8], PlainCell<'_>)> {
        let (tag, name, cell) = self.element(element);
        let is_abbreviated = long_member::may_be_abbreviated(tag, name);
        (!is_abbreviated).then_some((name, plain_or_absent(cell)??))
    }

    pub(in crate::draft) fn shared_element(&self, element: ElementAt) -> Arc<Cell> {
        Arc::new(self.element(element).2.to_cell())
    }

    /// Returns the elements of a key that the draft holds, except the empty ones.
    pub(super) fn live_elements(&mut self, key: usize) -> impl Iterator<Item = ElementAt> + use<> {
        let edits = self.keys[key].elements.as_mut();
        let positions = edits.map(|it| it.live_positions()).unwrap_or_default();
        positions.into_iter().map(move |at| ElementAt { key, at })
    }

    /// Adds an element that a scan has returned, unless it is loaded.
    pub(in crate::draft) fn find_or_push_element(
        &mut self,
        key: usize,
        tag: RowTag,
        element: &[u8],
        cell: &Arc<Cell>,
    ) -> ElementAt {
        let edits = self.edits_of(key);
        let found = edits.find(tag, element);
        let at = found.unwrap_or_else(|| edits.push(tag, element, cell.clone()));
        ElementAt { key, at }
    }

    /// Runs `change` on the whole cell of an element. If that changes it, also returns what it was, for [`Self::count_change`].
    pub(in crate::draft) fn edit_element<T>(
        &mut self,
        element: ElementAt,
        scope: &mut DraftScope,
        change: impl FnOnce(&mut RowEdit) -> T,
    ) -> (T, Option<Held>) {
        self.record_element_in_savepoint(element);
        let context = scope.context_for(&self.keys[element.key].head);
        let edits = self.edits_of(element.key);
        let (before, current) = edits.begin_edit(element.at);
        let mut row = Row::new(before, current);
        let result = change(&mut RowEdit::new(&mut row, context));
        let is_changed = row.is_changed();
        let dots = (row.made.len(), &row.superseded[..]);
        let former = is_changed.then(|| edits.finish_edit(element.at, row.cell, dots));
        (result, former)
    }

    /// Updates the summary of a key for the change of an element from `former`.
    #[inline]
    pub(in crate::draft) fn count_change(&mut self, element: ElementAt, former: Option<Held>) {
        self.collections_mut(element.key);
        let key = &mut self.keys[element.key];
        key.more = true;
        if let (Some(former), Some(edits), Some(collections)) =
            (former, &key.elements, &mut key.collections)
            && let (tag, name) = edits.name(element.at)
            && let Some(kind) = tag.kind()
        {
            let (before, after) = (edits.view(&former), edits.view(edits.current(element.at)));
            let part = kind_summary_mut(&mut collections.parts, kind);
            apply_row_change_to_summary(part, tag, &name[1..], before, after);
        }
    }
}

impl RowEditor<'_> {
    /// Takes the element's name as it is stored.
    #[inline]
    pub(in crate::draft) fn find_or_load_element(
        &mut self,
        key: usize,
        tag: RowTag,
        element: &[u8],
    ) -> Result<ElementAt, Fault> {
        let at = match self.set.edits_of(key).find(tag, element) {
            Some(at) => at,
            None => self.load_element(key, tag, element)?,
        };
        Ok(ElementAt { key, at })
    }

    /// Like [`Self::find_or_load_element`], but takes no memory for an element that does not exist.
    pub(in crate::draft) fn load_if_exists(
        &mut self,
        key: usize,
        tag: RowTag,
        element: &[u8],
    ) -> Result<Option<ElementAt>, Fault> {
        *self.has_read = true;
        let known = self.set.edits_of(key).len();
        let element = self.find_or_load_element(key, tag, element)?;
        let exists = !self.set.element(element).2.is_empty();
        if !exists && element.at == known {
            self.set.edits_of(key).unload_last();
        }
        Ok(exists.then_some(element))
    }

    #[inline]
    fn load_element(&mut self, key: usize, tag: RowTag, element: &[u8]) -> Result<usize, Fault> {
        let is_cleared = self.set.is_range_deleted(&self.set.keys[key].head);
        let (seed, key) = (self.set.seed, &mut self.set.keys[key]);
        let edits = key.elements.get_or_insert_with(|| ElementEdits::new(seed));
        let stored_head = (!is_cleared).then_some(&*key.row.before);
        edits.load(self.row_source, (&key.head, stored_head), (tag, element))
    }

    /// Loads an element for a change.
    #[inline]
    pub(in crate::draft) fn open_element<'n>(
        &mut self,
        key: &[u8],
        tag: RowTag,
        name: &'n [u8],
    ) -> Result<Target<'n>, Fault> {
        let head_at = self.find_or_load_head(key)?;
        let head = &self.set.keys[head_at].head;
        let stored_name = long_member::stored_element_name(head, tag, name);
        let long_member = long_member::member_if_long(head, tag, name);
        let is_refused = |member: &[u8]| member.len() > MAX_SCORED_MEMBER_BYTES;
        if head.len() + stored_name.len() > MAX_ROW_KEY_BYTES || long_member.is_some_and(is_refused)
        {
            return Err(Fault::LongName);
        }
        let element = self.find_or_load_element(head_at, tag, &stored_name)?;
        Ok(self.target(element, long_member))
    }

    /// From here on the key counts as written, even if the element stays as it is.
    #[inline]
    fn target<'n>(&mut self, element: ElementAt, long_member: Option<&'n [u8]>) -> Target<'n> {
        let (key_ends, hidden_until) = self.begin_write(element.key);
        Target {
            element,
            long_member,
            key_ends,
            hidden_until,
        }
    }

    /// Marks a key as written. Returns its expiry, and if that has passed, the time up to which it hides writes.
    #[inline]
    pub(super) fn begin_write(&mut self, key: usize) -> (Deadline, Option<u64>) {
        *self.has_read = true;
        self.set.collections_mut(key);
        self.set.keys[key].more = true;
        let head = self.set.keys[key].row.cell.versions();
        let (ends, now) = (
            expiry::key_level_deadline(head),
            self.scope.context().moment.now,
        );
        (ends, ends.expiry_cutoff_ms_if_passed(head, now))
    }

    /// Returns the element's cell, `Some(None)` if it is absent, or `None` if changing it needs its whole cell.
    #[inline]
    pub(in crate::draft) fn plain_cell(&self, target: &Target) -> Option<Option<PlainCell<'_>>> {
        let needs_cell = target.hidden_until.is_some() || target.long_member.is_some();
        plain_or_absent(self.set.element(target.element).2).filter(|_| !needs_cell)
    }

    /// Inserts or overwrites an element, and returns whether it is new. With `keeps_order`, an overwritten one keeps its place in
    /// insertion order.
    #[inline]
    pub(in crate::draft) fn set_element(
        &mut self,
        target: &Target,
        data: Bytes,
        ttl: Ttl,
        keeps_order: bool,
    ) -> bool {
        if ttl == Ttl::Set(Deadline::Never)
            && let Some(is_new) = self.try_set_plain(target, &data, keeps_order)
        {
            return is_new;
        }
        self.change_cell(target, |edit| {
            let is_new = edit.visible().is_none();
            match ttl {
                Ttl::Set(deadline) if keeps_order && !is_new => {
                    edit.set_keeping_insertion_order(data, deadline)
                }
                _ => edit.set(data.into(), ttl),
            }
            is_new
        })
    }

    /// Does what [`Self::set_element`] does without a deadline, unless that needs the whole cell.
    #[inline]
    pub(in crate::draft) fn try_set_plain(
        &mut self,
        target: &Target,
        value: &[u8],
        keeps_order: bool,
    ) -> Option<bool> {
        let (ElementAt { key, at }, tag) = (target.element, self.set.element(target.element).0);
        if target.hidden_until.is_some() || target.long_member.is_some() {
            return None;
        }
        let mut writer = self.plain_writer(key, tag, target.key_ends)?;
        let is_new = writer.try_set(at, value, keeps_order)?;
        if writer.expects_merge() {
            self.set
                .edit(key, self.scope)
                .secure_deadline(target.key_ends);
        }
        Some(is_new)
    }

    /// Removes an element if it is plain, or if `is_meant` says so. Returns whether it has.
    #[inline]
    pub(in crate::draft) fn remove_element_if(
        &mut self,
        element: ElementAt,
        is_meant: impl FnOnce(&RowEdit) -> bool,
    ) -> bool {
        let (target, tag) = (self.target(element, None), self.set.element(element).0);
        if target.hidden_until.is_none()
            && let Some(mut writer) = self.plain_writer(element.key, tag, target.key_ends)
            && writer.try_remove(element.at)
        {
            return true;
        }
        self.change_cell(&target, |edit| {
            let is_meant = is_meant(edit);
            if is_meant {
                edit.remove();
            }
            is_meant
        })
    }

    /// Runs `change` on the cell of an element.
    pub(in crate::draft) fn change_element<T>(
        &mut self,
        key: &[u8],
        tag: RowTag,
        name: &[u8],
        change: impl FnOnce(&mut RowEdit) -> T,
    ) -> Result<T, Fault> {
        let target = self.open_element(key, tag, name)?;
        Ok(self.change_cell(&target, change))
    }

    pub(in crate::draft) fn change_loaded<T>(
        &mut self,
        element: ElementAt,
        change: impl FnOnce(&mut RowEdit) -> T,
    ) -> T {
        let target = self.target(element, None);
        self.change_cell(&target, change)
    }

    pub(in crate::draft) fn change_cell<T>(
        &mut self,
        target: &Target,
        change: impl FnOnce(&mut RowEdit) -> T,
    ) -> T {
        let mut needs_deadline = false;
        let (changed, former) = self.set.edit_element(target.element, self.scope, |edit| {
            match target.hidden_until {
                Some(until) => edit.remove_versions_written_up_to(until),
                None => edit.key_ends = target.key_ends,
            }
            let changed = change(edit);
            if let Some(member) = target.long_member {
                let cell = Arc::make_mut(&mut edit.row.cell);
                long_member::restore_member_in_score_cell(cell, member);
            }
            // A version that had to be stamped after the element's own deadline expires only through an expiry with that stamp.
            if target.hidden_until.is_some() && edit.deadline() < Deadline::At(edit.earliest.ms()) {
                edit.set_deadline(edit.deadline(), None);
            }
            let adds = |it: &Version| !it.payload.is_tombstone() && edit.row.made.contains(&it.dot);
            needs_deadline = edit.context.expects_merge()
                && target.hidden_until.is_none()
                && edit.row.versions().any(adds);
            changed
        });
        if needs_deadline {
            let mut head = self.set.edit(target.element.key, self.scope);
            head.secure_deadline(target.key_ends);
        }
        self.set.count_change(target.element, former);
        changed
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
}

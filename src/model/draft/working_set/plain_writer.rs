//! Sets and removes [plain](PlainCell) elements in their stored form. What the elements of a key share is looked up once, so a
//! command that writes many costs little more for each than its bytes.

use super::*;
use crate::draft::collections::kind_summary_mut;
use crate::element_edits::MAX_COPIED_VALUE_BYTES;
use crate::summarize::apply_row_change_to_summary;
use redynamo_base::limits::MAX_ROW_KEY_BYTES;
use redynamo_causality::{KindSummary, PlainCell};

/// Writes the elements with one tag of a key that has not expired.
pub(super) struct PlainWriter<'w> {
    source: &'w mut dyn RowSource,
    /// The head row, and its stored cell unless the draft has deleted all stored elements.
    head: (&'w Bytes, Option<&'w Cell>),
    tag: RowTag,
    edits: &'w mut ElementEdits,
    summary: &'w mut KindSummary,
    context: &'w mut DraftContext,
    stamp: Stamp,
    max_value_bytes: usize,
    /// With its number, and the key's position.
    savepoint: Option<(&'w mut Savepoint, u32, usize)>,
    sorted: Option<&'w mut KeyChanges>,
}

/// Returns `Some(None)` for an absent element, and `None` for one that is not plain.
#[inline]
pub(super) fn plain_or_absent(cell: CellRef<'_>) -> Option<Option<PlainCell<'_>>> {
    match cell {
        CellRef::Plain(plain) => Some(Some(plain)),
        CellRef::Decoded(cell) if !cell.is_empty() => PlainCell::of(cell).map(Some),
        _ => Some(None),
    }
}

impl RowEditor<'_> {
    /// Call it after [`Self::begin_write`], which returns `key_ends`.
    #[inline]
    pub(super) fn plain_writer(
        &mut self,
        key: usize,
        tag: RowTag,
        key_ends: Deadline,
    ) -> Option<PlainWriter<'_>> {
        let is_cleared = self.set.is_range_deleted(&self.set.keys[key].head);
        let (seed, saves, loaded) = (self.set.seed, self.set.saves, &mut self.set.keys[key]);
        let context = self.scope.context_for(&loaded.head);
        Some(PlainWriter {
            max_value_bytes: MAX_COPIED_VALUE_BYTES.min(self.row_source.size_thresholds().paged),
            source: self.row_source,
            head: (&loaded.head, (!is_cleared).then_some(&loaded.row.before)),
            tag,
            edits: (loaded.elements).get_or_insert_with(|| ElementEdits::new(seed)),
            summary: kind_summary_mut(&mut loaded.collections.as_mut()?.parts, tag.kind()?),
            stamp: context.stamp_capped_at(key_ends),
            context,
            savepoint: (self.set.saved.as_mut()).map(|it| (it, saves, key)),
            sorted: loaded.sorted.as_deref_mut(),
        })
    }

    /// Sets `first` and the elements after it, up to one that needs its whole cell. Returns that one, and how many were new.
    pub(in crate::draft) fn put_plain_elements<N: AsRef<[u8]>, V: AsRef<[u8]>>(
        &mut self,
        (key, kind): (&[u8], Kind),
        first: (N, V),
        rest: &mut impl Iterator<Item = (N, V)>,
    ) -> Result<(Option<(N, V)>, u64), Fault> {
        let key = self.find_or_load_head(key)?;
        let (key_ends, hidden_until) = self.begin_write(key);
        let writer = self.plain_writer(key, kind.tag(), key_ends);
        let Some(mut writer) = writer.filter(|it| hidden_until.is_none() && !it.expects_merge())
        else {
            return Ok((Some(first), 0));
        };
        writer.edits.reserve(1 + rest.size_hint().0);
        let mut added = 0;
        for element in std::iter::once(first).chain(rest) {
            match writer.try_put(element.0.as_ref(), element.1.as_ref())? {
                Some(is_new) => added += u64::from(is_new),
                None => return Ok((Some(element), added)),
            }
        }
        Ok((None, added))
    }

    /// Removes loaded elements of one key.
    pub(super) fn remove_elements(&mut self, mut elements: Vec<ElementAt>) {
        if let Some(&first) = elements.first()
            && let (key_ends, None) = self.begin_write(first.key)
            && let tag = self.set.element(first).0
            && let Some(mut writer) = self.plain_writer(first.key, tag, key_ends)
        {
            elements.retain(|element| !writer.try_remove(element.at));
        }
        for element in elements {
            self.remove_element_if(element, |_| true);
        }
    }
}

impl PlainWriter<'_> {
    #[inline]
    pub(super) fn expects_merge(&self) -> bool {
        self.context.expects_merge()
    }

    fn try_put(&mut self, element: &[u8], value: &[u8]) -> Result<Option<bool>, Fault> {
        if self.head.0.len() + element.len() > MAX_ROW_KEY_BYTES {
            return Ok(None);
        }
        let at = match self.edits.find(self.tag, element) {
            Some(at) => at,
            None => (self.edits).load(self.source, self.head, (self.tag, element))?,
        };
        let keeps_order = order::is_kept(self.summary.kind, self.summary.count);
        Ok(self.try_set(at, value, keeps_order))
    }

    /// Returns whether the element is new, or `None` if setting it needs its whole cell. With `keeps_order`, an overwritten one keeps
    /// its place in insertion order.
    #[inline]
    pub(super) fn try_set(&mut self, at: usize, value: &[u8], keeps_order: bool) -> Option<bool> {
        let former = plain_or_absent(self.edits.view(self.edits.current(at)))?;
        let inserted = former.map(|it| order::insertion_of_plain(&it));
        if value.len() > self.max_value_bytes || !self.edits.is_unwritten(at) {
            return None;
        }
        let (dot, insertion) = (self.context.issue_dot(), inserted.flatten());
        let new = PlainCell {
            dot,
            stamp: self.stamp,
            generation: order::dot_keeping_insertion_order(insertion.filter(|_| keeps_order), dot),
            value,
        };
        self.write(at, Some(new));
        Some(inserted.is_none())
    }

    /// Returns false unless the element is plain, and has this writer's tag.
    #[inline]
    pub(super) fn try_remove(&mut self, at: usize) -> bool {
        let cell = plain_or_absent(self.edits.view(self.edits.current(at)));
        let is_plain = cell.flatten().is_some() && self.edits.name(at).0 == self.tag;
        if is_plain {
            self.write(at, None);
        }
        is_plain
    }

    #[inline]
    fn write(&mut self, at: usize, new: Option<PlainCell>) {
        if let Some(sorted) = &mut self.sorted {
            sorted.mark_stale(at);
        }
        if let Some((saved, number, key)) = &mut self.savepoint {
            saved
                .elements
                .extend(self.edits.save(at, *number).map(|undo| (*key, undo)));
        }
        let former = self.edits.write_plain(at, new);
        let (before, after) = (
            self.edits.view(&former),
            new.map_or(CellRef::Empty, CellRef::Plain),
        );
        let element = &self.edits.name(at).1[1..];
        apply_row_change_to_summary(self.summary, self.tag, element, before, after);
    }
}

//! A savepoint records a draft's state before one of several commands. It allows rolling back a failed command, and listing the
//! changes of that command alone.

use std::sync::Arc;

use bytes::Bytes;

use super::{Collections, ElementAt, LoadedKey, RowEditor, WorkingSet};
use crate::element_edits::Undo;
use crate::key_reader::is_expired_key;
use crate::name::strip_hash_prefix;
use crate::row::RowKey;
use crate::visible::VisibleRow;
use redynamo_base::id::Db;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::sort::IndirectSort;
use redynamo_causality::Cell;

/// The previous state of each row changed since the savepoint.
#[derive(Default)]
pub(super) struct Savepoint {
    keys: Vec<SavedKey>,
    /// Each with the position of its key, which is among `keys`.
    pub(super) elements: Vec<(usize, Undo)>,
}

struct SavedKey {
    at: usize,
    cell: Arc<Cell>,
    /// The lengths of the head row's `made` and `superseded` dot lists at the savepoint. The lists only grow, so their lengths suffice
    /// for a rollback.
    made: usize,
    superseded: usize,
    loaded_elements: usize,
    more: bool,
    collections: Option<Box<Collections>>,
}

/// A key's state before and after a command.
#[derive(Debug, Clone)]
pub struct KeyTransition {
    /// The encoded key of the head row.
    pub head: Bytes,
    /// The head row and key summary before the command.
    pub before: Arc<Cell>,
    /// The head row and key summary after the command.
    pub after: Arc<Cell>,
    /// The key's other changed rows, as `(row key, before, after)`.
    pub rows: Vec<(Bytes, Arc<Cell>, Arc<Cell>)>,
}

impl KeyTransition {
    /// Returns whether the command deleted or overwrote a key that had already expired.
    pub fn has_expired(&self, now: u64) -> bool {
        is_expired_key(&self.before, now) && !is_expired_key(&self.after, now)
    }

    /// Returns whether the visible elements of the key are unchanged.
    pub fn is_unchanged_for_readers(&self, now: u64) -> bool {
        let text = |cell: &Cell| VisibleRow::of(cell, now).map(|visible| visible.resolved_value());
        !is_expired_key(&self.before, now)
            && self.rows.iter().all(|(_, old, new)| text(old) == text(new))
    }

    /// Returns the expired hash fields that were removed or overwritten, sorted by deadline.
    pub fn expired_fields(&self, now: u64) -> Vec<Bytes> {
        let end = |cell: &Cell| VisibleRow::of(cell, 0).map(|it| it.deadline());
        let has_expired = |cell: &Cell| end(cell).is_some() && VisibleRow::of(cell, now).is_none();
        let mut rows: Vec<_> = self
            .rows
            .iter()
            .filter(|(_, before, after)| has_expired(before) && !has_expired(after))
            .collect();
        rows.sort_indirect_by_key(|(_, before, _)| end(before));
        rows.iter()
            .filter_map(|(row, ..)| hash_field_of_row(row))
            .collect()
    }

    /// Returns the existing hash fields that were changed or removed, in the order of the changes.
    pub fn changed_fields(&self, now: u64) -> Vec<Bytes> {
        let shows = |cell: &Cell| VisibleRow::of(cell, now).is_some();
        let rows = self.rows.iter().filter(|(_, before, _)| shows(before));
        rows.filter_map(|(row, ..)| hash_field_of_row(row))
            .collect()
    }

    /// Counts the rows that the command added (if `count_added` is true) or removed, among those that the filter accepts.
    pub fn count_added_or_removed(
        &self,
        now: u64,
        count_added: bool,
        includes_row: impl Fn(RowTag, &[u8]) -> bool,
    ) -> usize {
        let shows = |cell: &Cell| VisibleRow::of(cell, now).is_some();
        let meant = self.rows.iter().filter(|(row, ..)| {
            RowKey::tag_and_element(row).is_some_and(|(tag, name)| includes_row(tag, name))
        });
        meant
            .filter(|(_, before, after)| {
                (shows(before), shows(after)) == (!count_added, count_added)
            })
            .count()
    }
}

/// Returns the field name if `row` belongs to a hash.
fn hash_field_of_row(row: &Bytes) -> Option<Bytes> {
    let (tag, _) = RowKey::tag_and_element(row)?;
    (tag == Kind::Hash.tag()).then(|| strip_hash_prefix(&RowKey::element_of(row)))
}

impl RowEditor<'_> {
    /// Sets a savepoint, replacing the previous one.
    #[inline]
    pub fn set_savepoint(&mut self) {
        self.scope.advance_stamp();
        self.set.saves += 1;
        let saved = self.set.saved.get_or_insert_default();
        saved.keys.clear();
        saved.elements.clear();
    }

    /// Rolls back to the savepoint. Dots issued since then will be reused.
    pub fn roll_back(&mut self) {
        let Some(saved) = self.set.saved.take() else {
            return;
        };
        for (key, undo) in saved.elements {
            self.set.keys[key].mark_element_unsorted(undo.at);
            let unused = self.set.edits_of(key).undo(undo);
            self.scope.context_for(&self.set.keys[key].head).counter -= unused;
        }
        for saved in saved.keys {
            let key = &mut self.set.keys[saved.at];
            let context = self.scope.context_for(&key.head);
            context.counter -= (key.row.made.len() - saved.made) as u64;
            // Elements that were loaded after a deletion were taken for absent, without reading them.
            let is_cleared =
                |it: &Option<Box<Collections>>| it.as_ref().is_some_and(|it| it.cleared);
            if is_cleared(&key.collections)
                && !is_cleared(&saved.collections)
                && let Some(edits) = &mut key.elements
            {
                edits.unload_from(saved.loaded_elements);
                key.sorted = None;
            }
            key.row.made.truncate(saved.made);
            key.row.superseded.truncate(saved.superseded);
            (key.row.cell, key.more, key.collections) = (saved.cell, saved.more, saved.collections);
        }
    }
}

impl WorkingSet {
    /// Returns the keys changed since the savepoint.
    pub fn changes_since_savepoint(&self) -> Vec<KeyTransition> {
        let Some(saved) = &self.saved else {
            return Vec::new();
        };
        let transition = |saved: &SavedKey| {
            let key = &self.keys[saved.at];
            KeyTransition {
                head: key.head.clone(),
                before: key.cell_with_summary(&saved.cell, saved.collections.as_deref()),
                after: key.current_cell(),
                rows: Vec::new(),
            }
        };
        let mut changed = Vec::from_iter(saved.keys.iter().map(transition));
        for (key, undo) in &saved.elements {
            let key = &self.keys[*key];
            if let Some(((_, place), edits)) = key.kept.zip(key.elements.as_ref()) {
                let row = edits.get(undo.at).row_key(&key.head);
                let (before, after) =
                    (edits.share(&undo.cell), edits.share(edits.current(undo.at)));
                changed[place as usize].rows.push((row, before, after));
            }
        }
        changed
    }

    /// Saves a key in the current savepoint before its head row or its summary changes.
    #[inline]
    pub(super) fn record_key_in_savepoint(&mut self, at: usize) {
        let key = &mut self.keys[at];
        self.edited
            .insert(Db(key.head.first().copied().unwrap_or_default()));
        if let Some(saved) = &mut self.saved
            && key.kept.is_none_or(|(save, _)| save != self.saves)
        {
            key.kept = Some((self.saves, saved.keys.len() as u32));
            saved.keys.push(SavedKey {
                at,
                cell: key.row.cell.clone(),
                made: key.row.made.len(),
                superseded: key.row.superseded.len(),
                loaded_elements: key.elements.as_ref().map_or(0, |it| it.len()),
                more: key.more,
                collections: key.collections.clone(),
            });
        }
    }

    /// Saves an element in the current savepoint before it changes.
    #[inline]
    pub(super) fn record_element_in_savepoint(&mut self, element: ElementAt) {
        self.record_key_in_savepoint(element.key);
        let key = &mut self.keys[element.key];
        key.mark_element_unsorted(element.at);
        if let Some((saved, edits)) = self.saved.as_mut().zip(key.elements.as_mut())
            && let Some(undo) = edits.save(element.at, self.saves)
        {
            saved.elements.push((element.key, undo));
        }
    }
}

impl LoadedKey {
    /// Makes the next scan of this key see the change of an element.
    #[inline]
    fn mark_element_unsorted(&mut self, at: usize) {
        if let Some(sorted) = &mut self.sorted {
            sorted.mark_stale(at);
        }
    }
}

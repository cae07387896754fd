//! A savepoint records a draft's state before one of several commands. It allows rolling back a failed command, and listing the
//! changes of that command alone.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::{Collections, Row, RowEditor, WorkingSet};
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
    rows: Vec<SavedRow>,
}

struct SavedRow {
    at: usize,
    cell: Arc<Cell>,
    /// The lengths of the row's `made` and `superseded` dot lists at the savepoint. The lists only grow, so their lengths suffice
    /// for a rollback.
    made: usize,
    superseded: usize,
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
        self.set.saved.get_or_insert_default().rows.clear();
    }

    /// Rolls back to the savepoint. Dots issued since then will be reused.
    pub fn roll_back(&mut self) {
        let Some(saved) = self.set.saved.take() else {
            return;
        };
        for saved in saved.rows {
            self.set.mark_row_dirty_for_scans(saved.at);
            let row = &mut self.set.rows[saved.at];
            let context = self.scope.context_for(&row.key);
            context.counter -= (row.made.len() - saved.made) as u64;
            row.made.truncate(saved.made);
            row.superseded.truncate(saved.superseded);
            (row.cell, row.more, row.collections) = (saved.cell, saved.more, saved.collections);
        }
    }
}

impl WorkingSet {
    /// Returns the keys changed since the savepoint.
    pub fn changes_since_savepoint(&self) -> Vec<KeyTransition> {
        let Some(saved) = &self.saved else {
            return Vec::new();
        };
        let mut changed = Vec::<KeyTransition>::new();
        let mut places = BTreeMap::new();
        for before in &saved.rows {
            let row = &self.rows[before.at];
            let place = *places.entry(row.head_at).or_insert_with(|| {
                changed.push(self.key_transition(saved, &self.rows[row.head_at as usize]));
                changed.len() - 1
            });
            if row.head_at as usize != before.at {
                let change = (row.key.clone(), before.cell.clone(), row.cell.clone());
                changed[place].rows.push(change);
            }
        }
        changed
    }

    fn key_transition(&self, saved: &Savepoint, now: &Row) -> KeyTransition {
        let place = now.kept.filter(|(save, _)| *save == self.saves);
        let kept = place.and_then(|(_, place)| saved.rows.get(place as usize));
        let after = now.current_cell();
        let before = kept.map_or_else(
            || after.clone(),
            |kept| now.cell_with_summary(&kept.cell, kept.collections.as_deref()),
        );
        KeyTransition {
            head: now.key.clone(),
            before,
            after,
            rows: Vec::new(),
        }
    }

    /// Saves a row in the current savepoint before the row changes.
    pub(super) fn record_row_in_savepoint(&mut self, row_index: usize) {
        self.mark_row_dirty_for_scans(row_index);
        let row = &mut self.rows[row_index];
        self.edited
            .insert(Db(row.key.first().copied().unwrap_or_default()));
        if let Some(saved) = &mut self.saved
            && row.kept.is_none_or(|(save, _)| save != self.saves)
        {
            saved.rows.push(SavedRow {
                at: row_index,
                cell: row.cell.clone(),
                made: row.made.len(),
                superseded: row.superseded.len(),
                more: row.more,
                collections: row.collections.clone(),
            });
            row.kept = Some((self.saves, saved.rows.len() as u32 - 1));
        }
    }
}

//! The rows that a draft has loaded or changed, and the editor that loads them.
//!
//! Outside this module, a row changes only through [`WorkingSet::edit`] or [`WorkingSet::collections_mut`], which first record it for the
//! savepoint and for ordered reads.

mod collection_rows;
mod removal_dot;
mod savepoint;

pub use self::savepoint::KeyTransition;
use self::savepoint::Savepoint;
use super::*;
use crate::key_list::FlushMethod;

/// The rows of a draft, in the order in which they were loaded.
#[derive(Default)]
pub struct WorkingSet {
    rows: SmallVec<[Row; 1]>,
    /// The index of the head row that was last asked for. A command asks for it again at each element.
    last_head: usize,
    /// Maps row keys to indexes in `rows`. Built only when there are many rows.
    places: BTreeMap<Bytes, usize>,
    /// The draft's changed rows in sorted order, by head row key, so that scans can overlay them on the stored rows. Built only
    /// for keys that are scanned after a change.
    key_changes: BTreeMap<Bytes, KeyChanges>,
    /// Whether the draft has deleted a collection with a range tombstone.
    has_cleared: bool,
    /// The databases that the draft has flushed. Their stored rows read as absent.
    flushed: Vec<Db>,
    /// Whether the draft has undone the writes of an earlier attempt of the same command. If so, no collection is assumed to
    /// match its stored rows.
    withdrew: bool,
    saved: Option<Savepoint>,
    /// The number of savepoints set so far.
    saves: u32,
}

/// Loads and edits the rows of a draft, whatever the type of their key.
pub struct RowEditor<'d> {
    row_source: &'d mut dyn RowSource,
    scope: &'d mut DraftScope,
    set: &'d mut WorkingSet,
    has_read: &'d mut bool,
}

impl Draft<'_> {
    #[inline]
    pub fn editor(&mut self) -> RowEditor<'_> {
        RowEditor {
            row_source: self.row_source,
            scope: &mut self.scope,
            set: &mut self.rows,
            has_read: &mut self.has_read,
        }
    }
}

impl WorkingSet {
    pub(super) fn row_at(&self, row_index: usize) -> &Row {
        &self.rows[row_index]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter()
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Row> {
        self.rows.drain(..)
    }

    pub(super) fn head_row_key(&self, db: Db, key: &[u8]) -> Bytes {
        self.last_head_if_of(db, key)
            .map_or_else(|| RowKey::head(db, key), |row| row.key.clone())
    }

    fn last_head_if_of(&self, db: Db, key: &[u8]) -> Option<&Row> {
        self.rows
            .get(self.last_head)
            .filter(|row| row.key.first() == Some(&db.0) && RowKey::is_head_of(&row.key, key))
    }

    pub(super) fn edit<'d>(
        &'d mut self,
        row_index: usize,
        scope: &'d mut DraftScope,
    ) -> RowEdit<'d> {
        self.record_row_in_savepoint(row_index);
        let row = &mut self.rows[row_index];
        RowEdit {
            context: scope.context_for(&row.key),
            row,
            key_ends: Deadline::Never,
            earliest: Stamp::default(),
        }
    }

    /// Adds a loaded row to the draft, and returns its index.
    pub(super) fn push_row(&mut self, key: Bytes, cell: Arc<Cell>) -> usize {
        if self.rows.len() >= LINEAR_SEARCH_MAX_ROWS || !self.places.is_empty() {
            if self.places.is_empty() {
                self.build_row_index();
            }
            self.places.insert(key.clone(), self.rows.len());
        }
        let more = cell.summary().is_some();
        self.rows.push(Row {
            key,
            before: cell.clone(),
            cell,
            made: SmallVec::new(),
            superseded: SmallVec::new(),
            more,
            collections: None,
            kept: None,
        });
        let at = self.rows.len() - 1;
        self.mark_row_dirty_for_scans(at);
        at
    }

    fn build_row_index(&mut self) {
        let keys = self.rows.iter().map(|row| row.key.clone());
        self.places = keys.zip(0..).collect();
    }

    pub(super) fn position_of(&self, key: &Bytes) -> Option<usize> {
        if self.places.is_empty() {
            self.rows.iter().position(|row| row.key == *key)
        } else {
            self.places.get(key).copied()
        }
    }

    /// Returns whether the draft has changed no element of the key that `row` belongs to.
    pub(super) fn elements_unchanged(&self, row: &[u8]) -> bool {
        !self.withdrew && !self.is_in_flushed_db(row) && self.collections_of(row).is_none()
    }

    /// Returns the draft's changes to the key that `row` belongs to, sorted for scanning.
    pub(super) fn key_changes_for_row(&mut self, row: &[u8]) -> &mut KeyChanges {
        let head = RowKey::head_of(row).unwrap_or_default();
        let is_new = !self.key_changes.contains_key(&head);
        let all = is_new.then(|| self.element_row_positions(&head));
        let changes = self.key_changes.entry(head.clone()).or_default();
        changes.stale.extend(all.into_iter().flatten());
        changes.update_from_draft_rows(&head, &self.rows);
        changes
    }

    /// Records that the row at `row_index` is new or changing, so that the next scan of its key sees the change.
    #[inline]
    fn mark_row_dirty_for_scans(&mut self, row_index: usize) {
        let row = &self.rows[row_index].key;
        if !self.key_changes.is_empty()
            && let Some((head, changes)) =
                self.key_changes.range_mut::<Bytes, _>(..=row).next_back()
            && head != row
            && RowKey::belongs_to_key(row, head)
            && changes.stale.last() != Some(&row_index)
        {
            changes.stale.push(row_index);
        }
    }

    /// Returns the indexes of a key's rows in the draft, except the head row.
    fn element_row_positions(&self, head: &Bytes) -> Vec<usize> {
        let is_meant = |at: &usize| {
            let row = &self.rows[*at].key;
            row != head && RowKey::belongs_to_key(row, head)
        };
        if self.places.is_empty() {
            return (0..self.rows.len()).filter(is_meant).collect();
        }
        let places = self
            .places
            .range(head.clone()..RowKey::key_upper_bound(head));
        places.map(|(_, at)| *at).filter(is_meant).collect()
    }

    /// Returns the indexes of a key's rows in the draft, except the head row. Empty rows may be omitted.
    fn live_element_row_positions(&mut self, head: &Bytes) -> Vec<usize> {
        if self.places.is_empty() {
            return self.element_row_positions(head);
        }
        let live: Vec<Bytes> = self.key_changes_for_row(head).row_keys().cloned().collect();
        live.iter()
            .filter_map(|row| self.position_of(row))
            .collect()
    }

    /// Returns the mutable collection state of the key whose head row is at `head_index`.
    pub(super) fn collections_mut(&mut self, head_index: usize) -> &mut Collections {
        self.record_row_in_savepoint(head_index);
        let cleared = self.is_in_flushed_db(&self.rows[head_index].key);
        let head = &mut self.rows[head_index];
        head.collections.get_or_insert_with(|| {
            let stored = head.before.summary().map(|summary| summary.parts.clone());
            Box::new(Collections {
                cleared,
                parts: stored.unwrap_or_default(),
            })
        })
    }

    /// Returns the collection state of the key that `row` belongs to, if the draft has changed it.
    pub(super) fn collections_of(&self, row: &[u8]) -> Option<&Collections> {
        let last = self.rows.get(self.last_head);
        let head = if let Some(head) =
            last.filter(|it| it.collections.is_some() && RowKey::belongs_to_key(row, &it.key))
        {
            head
        } else if self.places.is_empty() {
            let is_head =
                |head: &&Row| head.collections.is_some() && RowKey::belongs_to_key(row, &head.key);
            self.rows.iter().find(is_head)?
        } else {
            &self.rows[self.position_of(&RowKey::head_of(row)?)?]
        };
        head.collections.as_deref()
    }

    /// Returns the head row keys of the collections that the draft has changed.
    #[inline]
    pub fn changed_collection_head_keys(&self) -> impl Iterator<Item = &Bytes> {
        let heads = self.rows.iter().filter(|row| row.collections.is_some());
        heads.map(|head| &head.key)
    }

    /// Returns whether the draft has deleted this row's collection or database with a range tombstone.
    #[inline]
    pub(super) fn is_range_deleted(&self, row: &[u8]) -> bool {
        self.has_cleared && self.collections_of(row).is_some_and(|it| it.cleared)
            || self.is_in_flushed_db(row)
    }

    pub(super) fn has_flushed(&self, db: Db) -> bool {
        self.flushed.contains(&db)
    }

    #[inline]
    fn is_in_flushed_db(&self, row: &[u8]) -> bool {
        self.flushed.iter().any(|db| row.first() == Some(&db.0))
    }
}

impl RowEditor<'_> {
    /// Sets how a new draft is ordered with steps. Regions that stand-ins serve stay unfenced.
    #[inline]
    pub fn set_fencing(&mut self, fencing: Fencing) {
        self.scope.set_fencing(fencing);
    }

    /// Sets [`DraftContext::may_be_partitioned`] for all regions of a new draft.
    #[inline]
    pub fn set_may_be_partitioned(&mut self, may_be: bool) {
        self.scope.set_may_be_partitioned(may_be);
    }

    /// Undoes an earlier attempt of the same command by deleting the versions that it wrote, except counter increments. The
    /// versions that it overwrote are not restored: the new delta supersedes them again, for replicas that missed the attempt.
    pub fn undo_attempt(&mut self, attempt: &Delta) -> Result<(), Fault> {
        self.set.withdrew = true;
        for (key, change) in &attempt.rows {
            let at = self.find_or_load_row(key.clone())?;
            self.set.edit(at, self.scope).undo_change(change);
        }
        Ok(())
    }

    /// Empties a database if the row source can. The draft then forgets its own changes there, and reuses their dots.
    pub fn flush(&mut self, db: Db) -> Result<FlushMethod, Fault> {
        if !self.set.has_flushed(db) {
            if self.row_source.flush(db)? == FlushMethod::ByListing {
                return Ok(FlushMethod::ByListing);
            }
            self.set.flushed.push(db);
        }
        self.set.rows.retain(|row| {
            let stays = row.key.first() != Some(&db.0);
            if !stays {
                self.scope.context_for(&row.key).counter -= row.made.len() as u64;
            }
            stays
        });
        // These refer to rows by their positions.
        self.set.key_changes.clear();
        self.set.build_row_index();
        self.set_savepoint();
        Ok(FlushMethod::AtCommit)
    }

    /// Returns the index of the key's head row in `rows`, loading the row if necessary.
    pub(super) fn find_or_load_head(&mut self, key: &[u8]) -> Result<usize, Fault> {
        let db = self.scope.context().region.db;
        if self.set.last_head_if_of(db, key).is_none() {
            self.set.last_head = self.find_or_load_row(RowKey::head(db, key))?;
        }
        Ok(self.set.last_head)
    }

    pub(super) fn find_or_load_row(&mut self, key: Bytes) -> Result<usize, Fault> {
        if let Some(at) = self.set.position_of(&key) {
            return Ok(at);
        }
        let cell = self.read_from_source(&key)?;
        Ok(self.set.push_row(key, cell))
    }

    /// Loads a row into the draft if it exists, and returns whether it does.
    pub(super) fn load_if_exists(&mut self, key: &Bytes) -> Result<bool, Fault> {
        *self.has_read = true;
        if let Some(at) = self.set.position_of(key) {
            return Ok(!self.set.rows[at].cell.is_empty());
        }
        let cell = self.read_from_source(key)?;
        let exists = !cell.is_empty();
        if exists {
            self.set.push_row(key.clone(), cell);
        }
        Ok(exists)
    }

    /// Reads a row that is not in the draft yet.
    pub(super) fn read_from_source(&mut self, key: &Bytes) -> Result<Arc<Cell>, Fault> {
        // The rows that the draft has deleted with a range tombstone read as empty. A head row is still read, which locks its key.
        let is_cleared = self.set.is_range_deleted(key);
        if is_cleared && !RowKey::is_head(key) {
            return Ok(Arc::default());
        }
        self.scope.lock_region_of(self.row_source, key)?;
        let cell = self.row_source.read_row(key)?;
        Ok(if is_cleared { Arc::default() } else { cell })
    }

    pub(super) fn draft_context_for(&mut self, key: &[u8]) -> Result<DraftContext, Fault> {
        if !self.scope.covers_all_keys() {
            return Ok(*self.scope.context());
        }
        let head = self.set.head_row_key(self.scope.context().region.db, key);
        self.scope.lock_region_of(self.row_source, &head)?;
        Ok(*self.scope.context_for(&head))
    }
}

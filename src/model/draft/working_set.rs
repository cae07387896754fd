//! The rows that a draft has loaded or changed, and the editor that loads them.
//!
//! Outside this module, a row changes only through [`WorkingSet::edit`] or [`WorkingSet::collections_mut`], which first record it for the
//! savepoint and for ordered reads.

mod collection_rows;
mod positions;
mod removal_dot;
mod savepoint;

use self::positions::RowPositions;
pub use self::savepoint::KeyTransition;
use self::savepoint::Savepoint;
use super::*;
use crate::key_list::FlushMethod;
use redynamo_base::kind::RowTag;

/// A transaction may delete and refill a key many times. Beyond this many rows, finding the live ones must not walk the others.
const MAX_WALKED_ROWS: usize = if cfg!(test) { 4 } else { 128 };

/// The rows of a draft, in the order in which they were loaded.
#[derive(Default)]
pub struct WorkingSet {
    rows: SmallVec<Row, 1>,
    /// The index of the head row that was last asked for. A command asks for it again at each element.
    last_head: usize,
    places: RowPositions,
    /// The changed rows of a key in sorted order, so that scans can overlay them on the stored rows. Built only
    /// for keys that are scanned after a change.
    key_changes: Vec<KeyChanges>,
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
    edited: DbSet,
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
    pub(super) fn new(actor: ActorId) -> WorkingSet {
        WorkingSet {
            places: RowPositions::with_seed(actor.0),
            ..WorkingSet::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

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

    /// Adds a loaded row to the draft, and returns its index. `head_at` is that of its head row, unless it is one itself.
    pub(super) fn push_row(
        &mut self,
        key: Bytes,
        cell: Arc<Cell>,
        head_at: Option<usize>,
    ) -> usize {
        // Growing in small steps would move each row several times.
        if self.rows.len() == self.rows.capacity() {
            self.rows.reserve(self.rows.len().max(15));
        }
        self.rows.push(Row {
            key,
            more: cell.summary().is_some(),
            before: cell.clone(),
            cell,
            made: SmallVec::new(),
            superseded: SmallVec::new(),
            collections: None,
            kept: None,
            head_at: 0,
            previous_at: 0,
            changes_at: None,
            has_site_versions: false,
            site_dots: None,
        });
        self.link_last_row(head_at)
    }

    fn link_last_row(&mut self, head_at: Option<usize>) -> usize {
        let at = self.rows.len() - 1;
        let head_at = head_at.unwrap_or(at);
        self.rows[at].previous_at = at as u32;
        self.rows[at].previous_at =
            std::mem::replace(&mut self.rows[head_at].previous_at, at as u32);
        (self.rows[at].head_at, self.rows[at].changes_at) = (head_at as u32, None);
        self.places.add_last(&self.rows);
        self.mark_row_dirty_for_scans(at);
        at
    }

    #[inline]
    pub(super) fn position_of(&self, key: &[u8]) -> Option<usize> {
        self.places.find(&self.rows, key.split_last()?)
    }

    /// Returns the index of the head row of the key that `row` belongs to.
    fn head_position_of(&self, row: &[u8]) -> Option<usize> {
        let last = self.rows.get(self.last_head);
        if last.is_some_and(|it| {
            it.head_at as usize == self.last_head && RowKey::belongs_to_key(row, &it.key)
        }) {
            return Some(self.last_head);
        }
        let (_, key) = RowKey::collection_prefix(row)?.split_last()?;
        self.places.find(&self.rows, (&RowTag::HEAD.byte(), key))
    }

    /// Returns whether the draft has changed no element of the key that `row` belongs to.
    pub(super) fn elements_unchanged(&self, row: &[u8]) -> bool {
        !self.withdrew && !self.is_in_flushed_db(row) && self.collections_of(row).is_none()
    }

    /// Returns the draft's changes to the key whose head row is at `head_at`, sorted for scanning.
    pub(super) fn key_changes_at(&mut self, head_at: usize) -> &mut KeyChanges {
        let at = match self.rows[head_at].changes_at {
            Some(at) => at as usize,
            None => {
                let mut changes = KeyChanges::default();
                changes.stale.extend(self.element_row_positions(head_at));
                self.rows[head_at].changes_at = Some(self.key_changes.len() as u32);
                self.key_changes.push(changes);
                self.key_changes.len() - 1
            }
        };
        let changes = &mut self.key_changes[at];
        changes.update_from_draft_rows(&self.rows[head_at].key, &self.rows);
        changes
    }

    /// Records that the row at `row_index` is new or changing, so that the next scan of its key sees the change.
    #[inline]
    fn mark_row_dirty_for_scans(&mut self, row_index: usize) {
        let head_at = self.rows[row_index].head_at as usize;
        if let Some(at) = self.rows[head_at].changes_at
            && let stale = &mut self.key_changes[at as usize].stale
            && head_at != row_index
            && stale.last() != Some(&row_index)
        {
            stale.push(row_index);
        }
    }

    /// Returns the indexes of a key's rows in the draft, except the head row, latest first.
    fn element_row_positions(&self, head_at: usize) -> impl Iterator<Item = usize> {
        let previous = |at: &usize| Some(self.rows[*at].previous_at as usize);
        std::iter::successors(previous(&head_at), previous).take_while(move |at| *at != head_at)
    }

    /// Returns the indexes of a key's rows in the draft, except the head row. Empty rows may be omitted.
    fn live_element_row_positions(&mut self, head_at: usize) -> Vec<usize> {
        let mut few = Vec::from_iter(self.element_row_positions(head_at).take(MAX_WALKED_ROWS));
        if few.len() < MAX_WALKED_ROWS {
            few.reverse();
            return few;
        }
        let live: Vec<Bytes> = self.key_changes_at(head_at).row_keys().cloned().collect();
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
        self.rows[self.head_position_of(row)?]
            .collections
            .as_deref()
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

    /// Names the databases that another site writes too, before a command runs.
    pub fn set_shared_databases(&mut self, shared: DbSet) {
        self.scope.set_shared_databases(shared);
    }

    /// Returns the databases in which commands have written since the last call, even if that has changed nothing.
    #[inline]
    pub fn take_edited_databases(&mut self) -> DbSet {
        std::mem::take(&mut self.set.edited)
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
        if self.scope.shared.contains(db) {
            return Err(Fault::SHARED_FLUSH);
        }
        self.set.edited.insert(db);
        if !self.set.has_flushed(db) {
            if self.row_source.flush(db)? == FlushMethod::ByListing {
                return Ok(FlushMethod::ByListing);
            }
            self.set.flushed.push(db);
        }
        // All else refers to rows by their positions.
        self.set.key_changes.clear();
        self.set.places.clear();
        for row in std::mem::take(&mut self.set.rows) {
            if row.key.first() == Some(&db.0) {
                self.scope.context_for(&row.key).counter -= row.made.len() as u64;
            } else {
                let head_at = self.set.head_position_of(&row.key);
                self.set.rows.push(row);
                self.set.link_last_row(head_at);
            }
        }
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
        if !RowKey::is_head(&key) {
            let head_at = self.find_or_load_head_of(&key)?;
            return self.find_or_load_element(head_at, key);
        }
        if let Some(at) = self.set.position_of(&key) {
            return Ok(at);
        }
        let cell = self.read_from_source(&key)?;
        Ok(self.set.push_row(key, cell, None))
    }

    /// Returns the index of the head row of the key that `row` belongs to.
    pub(super) fn find_or_load_head_of(&mut self, row: &[u8]) -> Result<usize, Fault> {
        if let Some(at) = self.set.head_position_of(row) {
            return Ok(at);
        }
        let head =
            RowKey::head_of(row).ok_or_else(|| Fault::Store("a row belongs to no key".into()))?;
        self.find_or_load_row(head)
    }

    pub(super) fn find_or_load_element(
        &mut self,
        head_at: usize,
        row: Bytes,
    ) -> Result<usize, Fault> {
        if let Some(at) = self.set.position_of(&row) {
            return Ok(at);
        }
        let cell = self.read_element_from_source(head_at, &row)?;
        Ok(self.set.push_row(row, cell, Some(head_at)))
    }

    /// Loads an element into the draft if it exists, and returns whether it does.
    pub(super) fn load_if_exists(&mut self, head_at: usize, row: &Bytes) -> Result<bool, Fault> {
        *self.has_read = true;
        if let Some(at) = self.set.position_of(row) {
            return Ok(!self.set.rows[at].cell.is_empty());
        }
        let cell = self.read_element_from_source(head_at, row)?;
        let exists = !cell.is_empty();
        if exists {
            self.set.push_row(row.clone(), cell, Some(head_at));
        }
        Ok(exists)
    }

    fn read_element_from_source(
        &mut self,
        head_at: usize,
        row: &Bytes,
    ) -> Result<Arc<Cell>, Fault> {
        // A key without a summary has no elements.
        if self.set.rows[head_at].before.summary().is_none() && !self.set.is_range_deleted(row) {
            return self.row_source.read_row_of_key_without_elements(row);
        }
        self.read_from_source(row)
    }

    /// Reads a row that is not in the draft yet.
    pub(super) fn read_from_source(&mut self, key: &Bytes) -> Result<Arc<Cell>, Fault> {
        // The rows that the draft has deleted with a range tombstone read as empty. A head row is still read, which locks its key.
        let is_cleared = self.set.is_range_deleted(key);
        if is_cleared && !RowKey::is_head(key) {
            return Ok(Cell::shared_empty());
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

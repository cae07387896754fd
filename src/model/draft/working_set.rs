//! The keys that a draft has loaded or changed, and the editor that loads them.
//!
//! Outside this module, a key changes only through [`WorkingSet::key_mut`] and the methods that call it, which first record it for the
//! savepoint and for ordered reads.

mod collection_rows;
mod element_rows;
mod plain_writer;
mod removal_dot;
mod savepoint;

pub(super) use self::element_rows::ElementAt;
pub use self::savepoint::KeyTransition;
use self::savepoint::Savepoint;
use super::*;
use crate::key_list::FlushMethod;
use crate::positions::Positions;
use redynamo_base::kind::RowTag;

/// The keys of a draft, in the order in which they were loaded.
#[derive(Default)]
pub struct WorkingSet {
    keys: SmallVec<LoadedKey, 1>,
    /// The index of the key that was last asked for. A command asks for it again at each element.
    last_key: usize,
    places: Positions,
    /// For [`Positions`].
    seed: u64,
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
            places: Positions::with_seed(actor.0),
            seed: actor.0,
            ..WorkingSet::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    #[inline]
    pub(super) fn key_at(&self, at: usize) -> &LoadedKey {
        &self.keys[at]
    }

    #[inline]
    pub(super) fn key_mut(&mut self, at: usize) -> &mut LoadedKey {
        self.record_key_in_savepoint(at);
        &mut self.keys[at]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &LoadedKey> {
        self.keys.iter()
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = LoadedKey> {
        self.keys.drain(..)
    }

    pub(super) fn head_row_key(&self, db: Db, key: &[u8]) -> Bytes {
        self.last_key_if(db, key)
            .map_or_else(|| RowKey::head(db, key), |it| it.head.clone())
    }

    #[inline]
    fn last_key_if(&self, db: Db, key: &[u8]) -> Option<&LoadedKey> {
        self.keys
            .get(self.last_key)
            .filter(|it| it.head.first() == Some(&db.0) && RowKey::is_head_of(&it.head, key))
    }

    /// Begins an edit of a head row.
    pub(super) fn edit<'d>(&'d mut self, at: usize, scope: &'d mut DraftScope) -> RowEdit<'d> {
        let key = self.key_mut(at);
        RowEdit::new(&mut key.row, scope.context_for(&key.head))
    }

    fn push_key(&mut self, key: LoadedKey) -> usize {
        // Growing in small steps would move each key several times.
        if self.keys.len() == self.keys.capacity() {
            self.keys.reserve(self.keys.len().max(7));
        }
        self.keys.push(key);
        let keys = &self.keys;
        self.places.catch_up(keys.len(), |at| name_of(&keys[at]));
        keys.len() - 1
    }

    /// Returns the index of the key that `row` belongs to.
    #[inline]
    fn position_of_key(&self, row: &[u8]) -> Option<usize> {
        let last = self.keys.get(self.last_key);
        if last.is_some_and(|it| RowKey::belongs_to_key(row, &it.head)) {
            return Some(self.last_key);
        }
        let (_, key) = RowKey::collection_prefix(row)?.split_last()?;
        let name_at = |at: usize| name_of(&self.keys[at]);
        self.places
            .find((RowTag::HEAD.byte(), key), self.keys.len(), name_at)
    }

    /// Returns the current cell of a row that the draft has loaded.
    pub(super) fn cell_if_loaded(&mut self, row: &[u8]) -> Option<Arc<Cell>> {
        let at = self.position_of_key(row)?;
        let key = &mut self.keys[at];
        if RowKey::is_head(row) {
            return Some(key.row.cell.clone());
        }
        let (edits, (tag, element)) = (key.elements.as_mut()?, RowKey::tag_and_element(row)?);
        let at = edits.find(tag, element)?;
        Some(edits.share(edits.current(at)))
    }

    /// Returns whether the draft has changed no element of the key that `row` belongs to.
    pub(super) fn elements_unchanged(&self, row: &[u8]) -> bool {
        !self.withdrew && !self.is_in_flushed_db(row) && self.collections_of(row).is_none()
    }

    /// Returns the draft's changes to the key at `at`, sorted for scanning.
    pub(super) fn key_changes_at(&mut self, at: usize) -> &mut KeyChanges {
        let key = &mut self.keys[at];
        let changes = key.sorted.get_or_insert_with(|| {
            let mut changes = Box::<KeyChanges>::default();
            changes
                .stale
                .extend(0..key.elements.as_ref().map_or(0, |it| it.len()));
            changes
        });
        if let Some(edits) = &key.elements {
            changes.update_from_draft_rows(&key.head, edits);
        }
        changes
    }

    /// Returns the mutable collection state of the key at `at`.
    #[inline]
    pub(super) fn collections_mut(&mut self, at: usize) -> &mut Collections {
        let cleared = self.is_in_flushed_db(&self.keys[at].head);
        let key = self.key_mut(at);
        key.collections.get_or_insert_with(|| {
            let stored = key.row.before.summary();
            let parts = stored.map(|it| it.parts.clone()).unwrap_or_default();
            Box::new(Collections { cleared, parts })
        })
    }

    /// Returns the collection state of the key that `row` belongs to, if the draft has changed it.
    pub(super) fn collections_of(&self, row: &[u8]) -> Option<&Collections> {
        self.keys[self.position_of_key(row)?].collections.as_deref()
    }

    /// Returns the head row keys of the collections that the draft has changed.
    #[inline]
    pub fn changed_collection_head_keys(&self) -> impl Iterator<Item = &Bytes> {
        let keys = self.keys.iter().filter(|key| key.collections.is_some());
        keys.map(|key| &key.head)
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

fn name_of(key: &LoadedKey) -> (u8, &[u8]) {
    let split = key.head.split_last();
    split.map_or((0, &[]), |(tag, key)| (*tag, key))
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
        for (row, change) in &attempt.rows {
            self.edit_row_uncounted(row, |edit| edit.undo_change(change))?;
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
        // The savepoint refers to keys by their positions.
        self.set.places.clear();
        for key in std::mem::take(&mut self.set.keys) {
            if key.head.first() == Some(&db.0) {
                let of_elements = key.elements.map_or(0, |it| it.issued_dot_count());
                self.scope.context_for(&key.head).counter -=
                    key.row.made.len() as u64 + of_elements;
            } else {
                self.set.push_key(key);
            }
        }
        self.set_savepoint();
        Ok(FlushMethod::AtCommit)
    }

    /// Returns the index of a key, loading its head row if necessary.
    #[inline]
    pub(super) fn find_or_load_head(&mut self, key: &[u8]) -> Result<usize, Fault> {
        let db = self.scope.context().region.db;
        if self.set.last_key_if(db, key).is_none() {
            let head = RowKey::head(db, key);
            self.set.last_key = match self.set.position_of_key(&head) {
                Some(at) => at,
                None => self.load_head(head)?,
            };
        }
        Ok(self.set.last_key)
    }

    /// Returns the index of the key that `row` belongs to.
    pub(super) fn find_or_load_head_of(&mut self, row: &Bytes) -> Result<usize, Fault> {
        match self.set.position_of_key(row) {
            Some(at) => Ok(at),
            None if RowKey::is_head(row) => self.load_head(row.clone()),
            None => self.load_head(RowKey::head_of(row).ok_or_else(row_of_no_key)?),
        }
    }

    fn load_head(&mut self, head: Bytes) -> Result<usize, Fault> {
        let cell = self.read_from_source(&head)?;
        Ok(self.set.push_key(LoadedKey {
            head,
            more: cell.summary().is_some(),
            row: Row::new(cell.clone(), cell),
            collections: None,
            elements: None,
            sorted: None,
            kept: None,
            has_site_elements: false,
            site_dots: None,
        }))
    }

    /// Edits any row, without updating its key's summary.
    fn edit_row_uncounted(
        &mut self,
        row: &Bytes,
        change: impl FnOnce(&mut RowEdit),
    ) -> Result<(), Fault> {
        let head_at = self.find_or_load_head_of(row)?;
        if RowKey::is_head(row) {
            change(&mut self.set.edit(head_at, self.scope));
        } else {
            let (tag, element) = RowKey::tag_and_element(row).ok_or_else(row_of_no_key)?;
            let element = self.find_or_load_element(head_at, tag, element)?;
            self.set.edit_element(element, self.scope, change);
        }
        Ok(())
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

fn row_of_no_key() -> Fault {
    Fault::Store("a row belongs to no key".into())
}

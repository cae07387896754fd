//! Copying compaction (a *move*): reclaims disk space by copying the live rows into a second LSM tree.
//!
//! A leveled merge drops overwritten and deleted rows, but the new entries are in top-level tables that span all keys, while the
//! old rows are at the bottom. Merging them needs as much free space as the data itself, which a nearly full disk lacks. Large
//! keyspaces therefore use two trees, divided at a split key (the *cut*):
//!
//! ```text
//! target tree: the copied rows before the split key
//! source tree: the rows from the split key on, and earlier tables that wait to be dropped
//! ```
//!
//! Each iteration copies the next live rows from the source LSM tree to the target tree, durably advances the split key that
//! divides the two, and drops the source tables that lie entirely before it. Only rows of tables that span the split key exist
//! twice, so this [`copy_overhead_bytes`] is all the extra space needed. After the last row, the trees swap roles. Concurrent reads and
//! writes choose their tree by the split key. The target tree may have another [block size](super::block_size).
//!
//! A crash after rows are copied but before that progress is recorded leaves stray copies in the target tree. They are dropped
//! when the store is opened, before any merge can include them.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use ::fjall::{AbstractTree, Error, Keyspace, Readable};
use bytes::Bytes;

use super::super::capacity::DiskCapacity;
use super::block_size::{TREES, block_bytes};
use super::stale::StaleEstimate;
use super::{
    FlushPosition, RESERVED_KEY, Space, Tables, encode_marker, ingest, keyspace_options, manifest,
};
use redynamo_base::codec::{Reader, put_bytes};

/// The maximum bytes copied per compaction step. Flushes wait while a step runs.
const STEP_BYTES: u64 = 16 << 20;
/// The minimum free disk space for compacting a keyspace by copying its live rows to another LSM tree.
pub(super) const MIN_FREE_BYTES_TO_COPY: u64 = 1 << 20;

/// For each keyspace: how its keys are split between its LSM trees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TreeSplits([TreeSplit; Space::ALL.len()]);

/// How the keys of one keyspace are split between its LSM trees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct TreeSplit {
    /// The index of the LSM tree that holds all rows, except those that a running compaction has copied.
    from: usize,
    /// The index of the LSM tree that a running compaction copies into; otherwise 0.
    into: usize,
    /// Compaction has copied the rows before this key.
    until: Bytes,
}

/// A key range within one tree: (tree index, start, end).
type TreeRange<'a> = (usize, &'a [u8], &'a [u8]);

/// Returns whether a keyspace uses copying compaction. Small keyspaces have only one tree.
pub(super) fn uses_copying_compaction(space: Space) -> bool {
    matches!(
        space,
        Space::Data | Space::Hints | Space::Pages | Space::Search
    )
}

/// Returns the name in fjall of an LSM tree other than a keyspace's first.
pub(super) fn tree_name(space: Space, tree: usize) -> String {
    format!("{}-{}", space.name(), tree + 1)
}

/// Returns an upper bound on the extra disk space for copying a tree's live rows in key order: the largest table of each sorted
/// run, since each table is deleted as soon as it is fully copied. Tombstones are not copied.
pub(super) fn copy_overhead_bytes(tree: &Keyspace) -> u64 {
    let version = tree.tree.current_version();
    let runs = version.iter_levels().flat_map(|level| level.iter());
    runs.filter_map(|run| {
        let tables = run.iter().map(|table| &table.metadata);
        let with_rows = tables.filter(|table| table.tombstone_count < table.item_count);
        with_rows.map(|table| table.file_size).max()
    })
    .sum()
}

impl TreeSplits {
    /// Returns the index of the tree that holds `key`.
    pub(crate) fn tree_of(&self, space: Space, key: &[u8]) -> usize {
        let cut = &self.0[space as usize];
        if key < &cut.until[..] {
            cut.into
        } else {
            cut.from
        }
    }

    /// Returns whether the split key begins with `prefix`, so that rows with that prefix may be in both trees.
    pub(super) fn is_within(&self, space: Space, prefix: &[u8]) -> bool {
        self.0[space as usize].until.starts_with(prefix)
    }

    /// Returns the index of the tree that holds all rows, or `None` while they are being copied.
    pub(super) fn only_tree(&self, space: Space) -> Option<usize> {
        let cut = &self.0[space as usize];
        cut.until.is_empty().then_some(cut.from)
    }

    /// Splits `[from, to)` into one range per tree, in key order. An empty `to` means no upper bound.
    pub(crate) fn ranges_by_tree<'a>(
        &'a self,
        space: Space,
        from: &'a [u8],
        to: &'a [u8],
    ) -> [Option<TreeRange<'a>>; 2] {
        let cut = &self.0[space as usize];
        let until = &cut.until[..];
        let passes_cut = to.is_empty() || to > until;
        let moved = (from < until).then_some((cut.into, from, if passes_cut { until } else { to }));
        let others = passes_cut.then(|| (cut.from, from.max(until), to));
        [moved, others]
    }

    fn encoded(&self) -> Vec<u8> {
        let mut out = vec![2];
        // 0.3.0 refuses an entry for search, so it is left out until it says something.
        let is_unused = self.0[Space::Search as usize] == TreeSplit::default();
        for cut in &self.0[..self.0.len() - usize::from(is_unused)] {
            out.extend([cut.from as u8, cut.into as u8]);
            put_bytes(&mut out, &cut.until);
        }
        out
    }

    /// Decodes how each keyspace is split between its LSM trees; `None` if the bytes are invalid.
    fn decode(raw: Bytes) -> Option<TreeSplits> {
        // Older data formats store a zero WAL position in this metadata row. Those formats have one LSM tree per keyspace, so
        // return the default, which places all rows in the first tree.
        if raw[..] == encode_marker(FlushPosition::default()) {
            return Some(TreeSplits::default());
        }
        let mut reader = Reader::new(raw);
        let version = reader.u8().ok()?;
        let mut cuts = TreeSplits::default();
        for cut in &mut cuts.0 {
            // The entries of the newer keyspaces may be missing.
            if reader.remaining() == 0 {
                break;
            }
            let from = usize::from(reader.u8().ok()?);
            let into = match version {
                // Format 4 has two trees per keyspace.
                1 => from ^ 1,
                2 => usize::from(reader.u8().ok()?),
                _ => return None,
            };
            let until = reader.bytes().ok()?;
            let into = if until.is_empty() { 0 } else { into };
            *cut = TreeSplit { from, into, until };
        }
        reader.finish().ok()?;
        let is_valid = |cut: &TreeSplit| {
            cut.from.max(cut.into) < TREES && (cut.until.is_empty() || cut.from != cut.into)
        };
        (matches!(version, 1 | 2) && cuts.0.iter().all(is_valid)).then_some(cuts)
    }
}

impl Tables {
    /// Restores compaction state at startup: loads its progress, drops copies left by a crash, and estimates the obsolete bytes.
    pub(super) fn restore_compaction_state(&self) -> Result<(), Error> {
        let damaged = || {
            Error::Io(std::io::Error::new(
                std::io::ErrorKind::InvalidData,
                "cannot read the saved compaction progress, which records which tables hold the rows",
            ))
        };
        if let Some(raw) = self.tree(Space::Node, 0).get(RESERVED_KEY)? {
            *self.cuts.write() = Arc::new(TreeSplits::decode(raw.into()).ok_or_else(damaged)?);
        }
        let cuts = self.cuts.read().clone();
        for space in Space::ALL {
            let cut = &cuts.0[space as usize];
            let exists =
                |tree: &usize| *tree == 0 || self.db.keyspace_exists(&tree_name(space, *tree));
            if !exists(&cut.from) || !exists(&cut.into) {
                return Err(damaged());
            }
            for tree in (0..TREES).filter(exists) {
                self.open_tree(space, tree)?;
                // Drop the copies that an interrupted compaction left behind.
                let copies = if tree == cut.into {
                    Bound::Included(&cut.until)
                } else {
                    Bound::Unbounded
                };
                if tree != cut.from {
                    drop_tables(self.tree(space, tree), copies, Bound::Unbounded)?;
                }
            }
            *self.stale[space as usize].lock() =
                StaleEstimate::from_table_metadata(self.trees_of(space));
        }
        Ok(())
    }

    fn open_tree(&self, space: Space, tree: usize) -> Result<(), Error> {
        if let Some(at) = tree.checked_sub(1)
            && let slot = &self.others[space as usize][at]
            && slot.get().is_none()
        {
            let options = || keyspace_options(self.compress, tree);
            let opened = self.db.keyspace(&tree_name(space, tree), options)?;
            manifest::sync_parent_dir(&opened)?;
            let _ = slot.set(opened);
        }
        Ok(())
    }

    /// Returns whether there is enough disk space to copy all live rows of a keyspace to another LSM tree. An unfinished copy
    /// would use up the space that deletions need, and free none.
    pub(super) fn has_space_to_copy(&self, space: Space, capacity: DiskCapacity) -> bool {
        self.disk_bytes_for_copy(space) <= capacity.free
    }

    pub(super) fn disk_bytes_for_copy(&self, space: Space) -> u64 {
        let overlap: u64 = self.trees_of(space).map(copy_overhead_bytes).sum();
        let needed = (overlap as f64 * self.live_fraction(space)) as u64;
        needed.saturating_add(MIN_FREE_BYTES_TO_COPY)
    }

    /// Returns whether compaction is partway through copying the keyspace's live rows to another LSM tree.
    pub(crate) fn is_copying(&self, space: Space) -> bool {
        self.cuts.read().only_tree(space).is_none()
    }

    /// Returns whether compaction is partway through copying the live rows out of `tree`.
    pub(super) fn is_copying_from(&self, space: Space, tree: &Keyspace) -> bool {
        let from = self.cuts.read().0[space as usize].from;
        self.is_copying(space) && std::ptr::eq(self.tree(space, from), tree)
    }

    /// Copies the next batch of a keyspace's live rows from one of its LSM trees to another, to reclaim disk space. Returns
    /// false if there is too little free space for the copy.
    pub(crate) fn copy_live_rows(
        &self,
        space: Space,
        capacity: DiskCapacity,
    ) -> Result<bool, String> {
        let _alone = self.writing.lock();
        self.run_update(|| {
            self.steps
                .measure_step(|| self.copy_next_batch(space, capacity))
        })
    }

    fn copy_next_batch(&self, space: Space, capacity: DiskCapacity) -> Result<bool, Error> {
        let DiskCapacity { free, size } = capacity;
        if !uses_copying_compaction(space) || free < MIN_FREE_BYTES_TO_COPY {
            return Ok(false);
        }
        let mut cuts = TreeSplits::clone(&self.cuts.read());
        let mut cut = cuts.0[space as usize].clone();
        if space == Space::Search
            && cut == TreeSplit::default()
            && self.tree(space, 0).table_count() == 0
        {
            // See `TreeSplits::encoded`.
            return Ok(false);
        }
        if cut.until.is_empty() {
            cut.into = self.copy_target_tree(space, cut.from);
            self.open_tree(space, cut.into)?;
        }
        let (from, into) = (self.tree(space, cut.from), self.tree(space, cut.into));
        if cut.until.is_empty() && into.table_count() > 0 {
            // Empty the target tree, so that obsolete rows from the previous compaction do not reappear.
            drop_tables(into, Bound::Unbounded, Bound::Unbounded)?;
        }
        // Keep the new tables small: the next compaction needs enough temporary space to copy a whole table.
        let most = STEP_BYTES.min(free / 8).min(size / 64);
        let mut left = self.db.snapshot().range(from, &cut.until[..]..);
        // Write each row at once: a collected row would keep its whole block in memory, including the obsolete rows in it.
        let (mut ingestion, mut bytes) = (None, 0);
        let next = loop {
            let Some(row) = left.next() else { break None };
            let (key, value) = row.into_inner()?;
            let is_enough = bytes >= most;
            bytes += (key.len() + value.len()) as u64;
            if is_enough || bytes > free / 2 {
                break Some(Bytes::from(key));
            }
            let ingestion = match &mut ingestion {
                Some(ingestion) => ingestion,
                None => {
                    manifest::check_run_limit(into)?;
                    ingestion.insert(into.start_ingestion()?)
                }
            };
            ingestion.write(key, value)?;
        };
        // Drop the iterator, whose snapshot prevents the deletion of tables.
        drop(left);
        match ingestion {
            Some(ingestion) => ingestion.finish()?,
            None if next.is_some() => return Ok(false),
            None => {}
        }
        if cut.until.is_empty() {
            self.stale[space as usize].lock().clear();
            if block_bytes(cut.into) > block_bytes(cut.from) {
                *self.enlarged_at[space as usize].lock() = Some(Instant::now());
            }
        }

        let moved = next.clone().map_or(Bound::Unbounded, Bound::Excluded);
        cuts.0[space as usize] = match next {
            Some(until) => TreeSplit { until, ..cut },
            None => TreeSplit {
                from: cut.into,
                ..TreeSplit::default()
            },
        };
        self.write_splits(&cuts)?;
        *self.cuts.write() = Arc::new(cuts);
        drop_tables(from, Bound::Unbounded, moved.as_ref())?;
        self.drop_old_manifests()?;
        Ok(true)
    }

    /// Deletes table files that no reader uses any more.
    pub(crate) fn delete_obsolete_files(&self) -> Result<(), String> {
        let _alone = self.writing.lock();
        self.run_update(|| self.drop_old_manifests())
    }

    /// Returns whether obsolete table files that were kept for open snapshots can now be deleted. The next merge would normally
    /// delete them, but on a full disk none may run.
    pub(crate) fn has_deletable_files(&self) -> bool {
        self.kept_for_readers.load(Ordering::Relaxed)
            && self.db.supervisor.snapshot_tracker.open_snapshots() == 0
    }

    /// Drops old manifests that no snapshot needs, which deletes the tables that only they list. fjall advances its garbage
    /// collection watermark only on ingestion, so this first rewrites a metadata row unchanged.
    pub(super) fn drop_old_manifests(&self) -> Result<(), Error> {
        let cuts = self.cuts.read().clone();
        self.write_splits(&cuts)?;
        let unseen = self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        for tree in self.all_trees() {
            tree.tree
                .get_version_history_lock()
                .maintenance(tree.path(), unseen)?;
        }
        // Record whether readers still keep obsolete table versions alive. Skip the `node` keyspace: it was just written to, so
        // it always has an obsolete version.
        let spaces = Space::ALL.into_iter().filter(|it| *it != Space::Node);
        let is_kept = spaces
            .flat_map(|space| self.trees_of(space))
            .any(|tree| tree.tree.version_free_list_len() > 0);
        self.kept_for_readers.store(is_kept, Ordering::Relaxed);
        self.empty_cache_if_mostly_stale();
        Ok(())
    }

    fn write_splits(&self, cuts: &TreeSplits) -> Result<(), Error> {
        let tree = self.tree(Space::Node, 0);
        // Each call adds a level 0 run to the metadata LSM tree. Compact that tree here, or the runs could pile up while the
        // merge thread is busy with another tree.
        if tree.tree.l0_run_count() >= super::merging::RUNS_BEHIND {
            tree.major_compact()?;
        }
        ingest(tree, Some(cuts.encoded()), |_| Ok(()))
    }
}

/// Drops the tables that lie entirely within a key range.
fn drop_tables(tree: &Keyspace, from: Bound<&Bytes>, to: Bound<&Bytes>) -> Result<(), Error> {
    Ok(tree
        .tree
        .drop_range::<&[u8], _>((from.map(|key| &key[..]), to.map(|key| &key[..])))?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::merging::{RUNS_TO_MERGE, level_0_runs};
    use super::super::tests::{LITTLE, all, memtable, open};
    use super::*;
    use redynamo_base::rng::Rng;

    #[test]
    fn incremental_compaction_loses_no_rows_despite_interleaved_writes_and_reopening() {
        let tmp = tempfile::tempdir().unwrap();
        let (mut dir, mut tables) = open(tmp.path());
        let mut rng = Rng::new(5);
        let mut model = BTreeMap::new();
        let mut passes = 0;
        for round in 1..=60u64 {
            let changes: BTreeMap<_, _> = (0..60)
                .map(|_| {
                    let value = (rng.below(3) > 0)
                        .then(|| vec![round as u8; 4_000 + rng.below(4_000) as usize]);
                    ((rng.below(200) as u16).to_be_bytes().to_vec(), value)
                })
                .collect();
            tables
                .ingest(
                    &memtable(&changes),
                    FlushPosition {
                        segment: round,
                        sequence: round,
                    },
                )
                .unwrap();
            for (key, value) in changes {
                match value {
                    Some(value) => drop(model.insert(key, value)),
                    None => drop(model.remove(&key)),
                }
            }
            let before = all(&tables);
            let held = tables.snapshot();
            assert!(tables.copy_live_rows(Space::Data, LITTLE).unwrap());
            passes += u32::from(!tables.is_copying(Space::Data));
            assert_eq!(before, model);
            assert_eq!(all(&tables), model, "round {round}");
            assert_eq!(
                tables
                    .rows(&held, &crate::span::Span::all(Space::Data))
                    .count(),
                model.len(),
                "a reader's moment stays"
            );
            let key = (rng.below(200) as u16).to_be_bytes().to_vec();
            assert_eq!(
                tables
                    .get(Space::Data, &key)
                    .unwrap()
                    .map(|value| value.to_vec()),
                model.get(&key).cloned()
            );
            drop(held);
            tables.merge(&|| LITTLE, &|| false).unwrap();
            if round % 7 == 0 {
                drop((tables, dir));
                (dir, tables) = open(tmp.path());
                assert_eq!(
                    tables.flush_position().unwrap(),
                    FlushPosition {
                        segment: round,
                        sequence: round
                    }
                );
            }
        }
        assert!(passes > 2, "all rows were moved {passes} times");
    }

    #[test]
    fn a_merge_of_the_tree_that_is_being_copied_leaves_half_of_the_free_space() {
        let tmp = tempfile::tempdir().unwrap();
        let (_dir, tables) = open(tmp.path());
        let rows = (0..200u8)
            .map(|n| (vec![n], Some(vec![n; 2_000])))
            .collect();
        for _ in 0..=RUNS_TO_MERGE {
            tables
                .ingest(&memtable(&rows), FlushPosition::default())
                .unwrap();
        }
        assert!(
            tables.copy_live_rows(Space::Data, LITTLE).unwrap() && tables.is_copying(Space::Data)
        );
        let source = tables.tree(Space::Data, 0);
        let needed = tables.disk_bytes_for_merge(source, LITTLE);
        let is_merged_with = |free| {
            tables
                .merge(&|| DiskCapacity { free, ..LITTLE }, &|| false)
                .unwrap();
            level_0_runs(source) < usize::from(RUNS_TO_MERGE)
        };
        assert!(!is_merged_with(needed * 3 / 2));
        assert!(is_merged_with(needed * 2));
    }

    #[test]
    fn interrupted_compaction_does_not_resurrect_deleted_rows() {
        let tmp = tempfile::tempdir().unwrap();
        let (dir, tables) = open(tmp.path());
        let rows = (0..200u8)
            .map(|n| (vec![n], Some(vec![n; 2_000])))
            .collect();
        tables
            .ingest(&memtable(&rows), FlushPosition::default())
            .unwrap();
        assert!(
            tables.copy_live_rows(Space::Data, LITTLE).unwrap() && tables.is_copying(Space::Data)
        );
        // Simulate a crash after compaction copied rows but before it recorded its progress, then delete those rows.
        let other = tables.tree(Space::Data, 1);
        let mut copies = memtable(&rows).range(Space::Data, &[150], b"");
        ingest(other, None, |write| {
            copies.try_for_each(|row| write(row.key_bytes(), row.value()))
        })
        .unwrap();
        drop((tables, dir));
        let (_dir, tables) = open(tmp.path());
        let removed = (150..200u8).map(|n| (vec![n], None)).collect();
        tables
            .ingest(&memtable(&removed), FlushPosition::default())
            .unwrap();
        while tables.is_copying(Space::Data) {
            assert!(tables.copy_live_rows(Space::Data, LITTLE).unwrap());
        }
        assert_eq!(all(&tables).len(), 150);
    }

    #[test]
    fn failed_compaction_makes_flushes_fail_until_reopening() {
        let tmp = tempfile::tempdir().unwrap();
        let (dir, tables) = open(tmp.path());
        let rows = (0..200u8)
            .map(|n| (vec![n], Some(vec![n; 2_000])))
            .collect();
        tables
            .ingest(&memtable(&rows), FlushPosition::default())
            .unwrap();
        assert!(tables.copy_live_rows(Space::Data, LITTLE).unwrap());
        // Move away the directory of the tables in which compaction records its progress, so that it copies the rows and then
        // fails.
        let lists = tables.tree(Space::Node, 0).path().join("tables");
        let aside = tmp.path().join("aside");
        std::fs::rename(&lists, &aside).unwrap();
        assert!(tables.copy_live_rows(Space::Data, LITTLE).is_err());
        std::fs::rename(&aside, &lists).unwrap();
        assert!(
            tables
                .ingest(&memtable(&rows), FlushPosition::default())
                .is_err()
        );
        drop((tables, dir));
        let (_dir, tables) = open(tmp.path());
        tables
            .ingest(&memtable(&rows), FlushPosition::default())
            .unwrap();
        assert_eq!(all(&tables).len(), 200);
    }

    #[test]
    fn compaction_reclaims_the_disk_space_of_deleted_rows() {
        let tmp = tempfile::tempdir().unwrap();
        let (_dir, tables) = open(tmp.path());
        let mut rng = Rng::new(9);
        let random = |rng: &mut Rng| {
            (0..500)
                .flat_map(|_| rng.next_u64().to_be_bytes())
                .collect::<Vec<u8>>()
        };
        let rows: BTreeMap<_, _> = (0..2_000u32)
            .map(|n| (n.to_be_bytes().to_vec(), Some(random(&mut rng))))
            .collect();
        tables
            .ingest(&memtable(&rows), FlushPosition::default())
            .unwrap();
        let removed = rows
            .into_keys()
            .filter(|key| key[3] % 4 > 0)
            .map(|key| (key, None))
            .collect();
        tables
            .ingest(&memtable(&removed), FlushPosition::default())
            .unwrap();
        let idle = DiskCapacity {
            free: 1 << 29,
            size: 1 << 30,
        };
        assert!(tables.is_worth_rewriting(Space::Data, 0, idle, false));
        while tables.copy_live_rows(Space::Data, LITTLE).unwrap() && tables.is_copying(Space::Data)
        {
        }
        assert!(!tables.is_worth_rewriting(Space::Data, 0, idle, false));
        let files = std::fs::read_dir(tables.tree(Space::Data, 0).path().join("tables")).unwrap();
        let files = files
            .chain(std::fs::read_dir(tables.tree(Space::Data, 1).path().join("tables")).unwrap());
        let bytes: u64 = files
            .map(|file| file.unwrap().metadata().unwrap().len())
            .sum();
        assert!(
            (2_000_000..2_600_000).contains(&bytes),
            "{bytes} bytes of 500 rows of 4 KB"
        );
        assert!(
            !tables
                .copy_live_rows(
                    Space::Data,
                    DiskCapacity {
                        free: MIN_FREE_BYTES_TO_COPY - 1,
                        ..LITTLE
                    }
                )
                .unwrap(),
            "there is no room"
        );
    }

    #[test]
    fn a_compaction_that_format_4_left_unfinished_continues_into_the_same_tree() {
        let mut raw = vec![1];
        for (from, until) in [(0, "m"), (0, ""), (1, "n"), (0, ""), (1, "")] {
            raw.push(from);
            put_bytes(&mut raw, until.as_bytes());
        }
        let cuts = TreeSplits::decode(raw.into()).unwrap();
        let trees = |space| [b"a", b"z"].map(|key| cuts.tree_of(space, key));
        assert_eq!(
            Space::ALL.map(trees),
            [[1, 0], [0, 0], [0, 1], [0, 0], [1, 1], [0, 0]]
        );
        let names = [Space::Data, Space::Hints, Space::Pages].map(|space| tree_name(space, 1));
        assert_eq!(names, ["data-2", "hints-2", "pages-2"]);
    }

    proptest! {
        #[test]
        fn compaction_progress_encoding_round_trips(from in 0..TREES, step in 1..TREES, until: Vec<u8>) {
            let into = if until.is_empty() { 0 } else { (from + step) % TREES };
            let mut cuts = TreeSplits::default();
            cuts.0[(from + step) % Space::ALL.len()] = TreeSplit { from, into, until: until.into() };
            prop_assert_eq!(TreeSplits::decode(cuts.encoded().into()), Some(cuts));
        }

        #[test]
        fn range_read_during_compaction_takes_each_key_from_either_the_old_or_the_new_lsm_tree(from: Vec<u8>, to: Vec<u8>, until: Vec<u8>, key: Vec<u8>) {
            let mut cuts = TreeSplits::default();
            cuts.0[0] = TreeSplit { from: 1, into: 4, until: until.into() };
            let within = |from: &[u8], to: &[u8]| key[..] >= *from && (to.is_empty() || key[..] < *to);
            let parts = cuts.ranges_by_tree(Space::Data, &from, &to).into_iter().flatten();
            let trees: Vec<usize> = parts.filter(|(_, from, to)| within(from, to)).map(|(tree, ..)| tree).collect();
            let expected = within(&from, &to).then(|| cuts.tree_of(Space::Data, &key));
            prop_assert_eq!(trees, Vec::from_iter(expected));
        }
    }
}

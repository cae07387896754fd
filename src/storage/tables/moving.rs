//! Copying compaction (a *move*): reclaims disk space by copying the live rows into a second LSM tree.
//!
//! A leveled merge drops overwritten and deleted rows, but the new entries are in top-level tables that span all keys, while the
//! old rows are at the bottom. Merging them needs as much free space as the data itself, which a nearly full disk lacks. Large
//! keyspaces therefore have two trees, divided at a split key (the *cut*):
//!
//! ```text
//! target tree: the copied rows before the split key
//! source tree: the rows from the split key on, and earlier tables that wait to be dropped
//! ```
//!
//! Each iteration copies the next live rows from the source LSM tree to the target tree, durably advances the split key that
//! divides the two, and drops the source tables that lie entirely before it. Only rows of tables that span the split key exist
//! twice, so this [`overlap`] is all the extra space needed. After the last row, the trees swap roles. Concurrent reads and
//! writes choose their tree by the split key.
//!
//! A crash after rows are copied but before that progress is recorded leaves stray copies in the target tree. They are dropped
//! when the store is opened, before any merge can include them.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ::fjall::{AbstractTree, Error, Keyspace, Readable};
use bytes::Bytes;

use super::super::capacity::DiskCapacity;
use super::stale::Stale;
use super::{
    Marker, RESERVED_KEY, Space, Tables, encode_marker, ingest, keyspace_options, manifest,
};
use crate::base::codec::{Reader, put_bytes};

/// The maximum bytes copied per compaction step. Flushes wait while a step runs.
const STEP_BYTES: u64 = 16 << 20;
/// The minimum free disk space for compacting a keyspace by copying its live rows to its other LSM tree.
pub(super) const LEAST_ROOM: u64 = 1 << 20;

/// For each keyspace: how its keys are split between its two LSM trees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Cuts([Cut; Space::ALL.len()]);

/// How the keys of one keyspace are split between its two LSM trees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Cut {
    /// The index (0 or 1) of the LSM tree that holds all rows, except those that a running compaction has copied to the other.
    from: usize,
    /// Compaction has copied the rows before this key to the keyspace's other LSM tree.
    until: Bytes,
}

/// A key range within one tree: (tree index, start, end).
type Part<'a> = (usize, &'a [u8], &'a [u8]);

/// Returns the name of the second LSM tree that a keyspace uses for copying compaction; `None` for small keyspaces, which have
/// only one tree.
pub(super) fn second_name(space: Space) -> Option<&'static str> {
    match space {
        Space::Data => Some("data-2"),
        Space::Hints => Some("hints-2"),
        Space::Pages => Some("pages-2"),
        Space::Clocks | Space::Node => None,
    }
}

/// Returns an upper bound on the extra disk space for copying a tree's live rows in key order: the largest table of each sorted
/// run, since each table is deleted as soon as it is fully copied. Tombstones are not copied.
pub(super) fn overlap(tree: &Keyspace) -> u64 {
    let version = tree.tree.current_version();
    let runs = version.iter_levels().flat_map(|level| level.iter());
    runs.filter_map(|run| {
        let tables = run.iter().map(|table| &table.metadata);
        let with_rows = tables.filter(|table| table.tombstone_count < table.item_count);
        with_rows.map(|table| table.file_size).max()
    })
    .sum()
}

impl Cuts {
    /// Returns the index of the tree that holds `key`.
    pub(crate) fn tree_of(&self, space: Space, key: &[u8]) -> usize {
        let cut = &self.0[space as usize];
        if key < &cut.until[..] {
            cut.other()
        } else {
            cut.from
        }
    }

    /// Splits `[from, to)` into one range per tree, in key order. An empty `to` means no upper bound.
    pub(crate) fn parts<'a>(
        &'a self,
        space: Space,
        from: &'a [u8],
        to: &'a [u8],
    ) -> [Option<Part<'a>>; 2] {
        let Cut { from: tree, until } = &self.0[space as usize];
        let moved = (from < &until[..]).then(|| {
            let to = if to.is_empty() || to > &until[..] {
                &until[..]
            } else {
                to
            };
            (self.0[space as usize].other(), from, to)
        });
        let others = (to.is_empty() || to > &until[..]).then(|| (*tree, from.max(&until[..]), to));
        [moved, others]
    }

    fn encoded(&self) -> Vec<u8> {
        let mut out = vec![1];
        for cut in &self.0 {
            out.push(u8::from(cut.from > 0));
            put_bytes(&mut out, &cut.until);
        }
        out
    }

    /// Decodes how each keyspace is split between its two LSM trees; `None` if the bytes are invalid.
    fn decode(raw: Bytes) -> Option<Cuts> {
        // Older data formats store a zero WAL position in this metadata row. Those formats have one LSM tree per keyspace, so
        // return the default, which places all rows in the first tree.
        if raw[..] == encode_marker(Marker::default()) {
            return Some(Cuts::default());
        }
        let mut reader = Reader::new(raw);
        let known = reader.u8().ok()? == 1;
        let mut cuts = Cuts::default();
        for cut in &mut cuts.0 {
            // Format 3 has no entry for the `pages` keyspace.
            if reader.remaining() == 0 {
                break;
            }
            *cut = Cut {
                from: usize::from(reader.u8().ok()?),
                until: reader.bytes().ok()?,
            };
        }
        reader.finish().ok()?;
        (known && cuts.0.iter().all(|cut| cut.from < 2)).then_some(cuts)
    }
}

impl Cut {
    fn other(&self) -> usize {
        1 - self.from.min(1)
    }
}

impl Tables {
    /// Restores compaction state at startup: loads its progress, drops copies left by a crash, and estimates the obsolete bytes.
    pub(super) fn take_up_moving(&self) -> Result<(), Error> {
        let damaged = || {
            Error::Io(std::io::Error::new(
                std::io::ErrorKind::InvalidData,
                "cannot read the saved compaction progress, which records which tables hold the rows",
            ))
        };
        if let Some(raw) = self.tree(Space::Node, 0).get(RESERVED_KEY)? {
            *self.cuts.write() = Arc::new(Cuts::decode(raw.into()).ok_or_else(damaged)?);
        }
        let cuts = self.cuts.read().clone();
        for space in Space::ALL {
            let cut = &cuts.0[space as usize];
            match second_name(space).filter(|name| self.db.keyspace_exists(name)) {
                // Drop the copies that an interrupted compaction left in the keyspace's other LSM tree. A keyspace with only one
                // tree is skipped, since this would drop its live rows.
                Some(name) => {
                    self.open_second(space, name)?;
                    drop_tables(
                        self.tree(space, cut.other()),
                        Bound::Included(&cut.until),
                        Bound::Unbounded,
                    )?;
                }
                None if *cut != Cut::default() => return Err(damaged()),
                None => {}
            }
            *self.stale[space as usize].lock() = Stale::of(self.trees_of(space));
        }
        Ok(())
    }

    fn open_second(&self, space: Space, name: &str) -> Result<(), Error> {
        if self.seconds[space as usize].get().is_none() {
            let tree = self.db.keyspace(name, || keyspace_options(self.compress))?;
            manifest::sync_names(&tree)?;
            let _ = self.seconds[space as usize].set(tree);
        }
        Ok(())
    }

    /// Returns whether there is enough disk space to copy all live rows of a keyspace to its other LSM tree. An unfinished copy
    /// would use up the space that deletions need, and free none.
    pub(super) fn has_space_to_move(&self, space: Space, capacity: DiskCapacity) -> bool {
        let overlap: u64 = self.trees_of(space).map(overlap).sum();
        let needed = (overlap as f64 * self.live_share(space)) as u64;
        needed.saturating_add(LEAST_ROOM) <= capacity.free
    }

    /// Returns whether compaction is partway through copying the keyspace's live rows to its other LSM tree.
    pub(crate) fn is_moving(&self, space: Space) -> bool {
        !self.cuts.read().0[space as usize].until.is_empty()
    }

    /// Copies the next batch of a keyspace's live rows from one of its two LSM trees to the other, to reclaim disk space. Returns
    /// false if there is too little free space for the copy.
    pub(crate) fn move_rows(&self, space: Space, capacity: DiskCapacity) -> Result<bool, String> {
        let _alone = self.writing.lock();
        self.change(|| self.steps.take(|| self.move_some(space, capacity)))
    }

    fn move_some(
        &self,
        space: Space,
        DiskCapacity { free, size }: DiskCapacity,
    ) -> Result<bool, Error> {
        let Some(name) = second_name(space) else {
            return Ok(false);
        };
        self.open_second(space, name)?;
        let mut cuts = Cuts::clone(&self.cuts.read());
        let cut = cuts.0[space as usize].clone();
        let (from, into) = (self.tree(space, cut.from), self.tree(space, cut.other()));
        // Keep the new tables small: the next compaction needs enough temporary space to copy a whole table.
        let most = STEP_BYTES.min(free / 8).min(size / 64);
        let mut bytes = 0;
        let mut rows = Vec::new();
        let mut left = self
            .db
            .snapshot()
            .range::<&[u8], _>(from, (Bound::Included(&cut.until[..]), Bound::Unbounded));
        let next = loop {
            let Some(row) = left.next() else { break None };
            let (key, value) = row.into_inner()?;
            if bytes >= most {
                break Some(Bytes::from(key));
            }
            bytes += (key.len() + value.len()) as u64;
            rows.push((key, value));
        };
        // Drop the iterator, whose snapshot prevents the deletion of tables.
        drop(left);
        if free < LEAST_ROOM || bytes > free / 2 {
            return Ok(false);
        }
        if cut.until.is_empty() {
            self.stale[space as usize].lock().clear();
            if into.table_count() > 0 {
                // Empty the target tree, so that obsolete rows from the previous compaction do not reappear.
                drop_tables(into, Bound::Unbounded, Bound::Unbounded)?;
            }
        }
        if !rows.is_empty() {
            manifest::check_runs(into)?;
            let mut ingestion = into.start_ingestion()?;
            rows.into_iter()
                .try_for_each(|(key, value)| ingestion.write(key, value))?;
            ingestion.finish()?;
        }
        let moved = next.clone().map_or(Bound::Unbounded, Bound::Excluded);
        cuts.0[space as usize] = match next {
            Some(until) => Cut { until, ..cut },
            None => Cut {
                from: cut.other(),
                until: Bytes::new(),
            },
        };
        self.write_cuts(&cuts)?;
        *self.cuts.write() = Arc::new(cuts);
        drop_tables(from, Bound::Unbounded, moved.as_ref())?;
        self.forget_lists()?;
        Ok(true)
    }

    /// Deletes table files that no reader uses any more.
    pub(crate) fn let_go(&self) -> Result<(), String> {
        let _alone = self.writing.lock();
        self.change(|| self.forget_lists())
    }

    /// Returns whether obsolete table files that were kept for open snapshots can now be deleted. The next merge would normally
    /// delete them, but on a full disk none may run.
    pub(crate) fn has_files_to_let_go(&self) -> bool {
        self.kept_for_readers.load(Ordering::Relaxed)
            && self.db.supervisor.snapshot_tracker.open_snapshots() == 0
    }

    /// Drops old manifests that no snapshot needs, which deletes the tables that only they list. fjall advances its garbage
    /// collection watermark only on ingestion, so this first rewrites a metadata row unchanged.
    pub(super) fn forget_lists(&self) -> Result<(), Error> {
        let cuts = self.cuts.read().clone();
        self.write_cuts(&cuts)?;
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
        Ok(())
    }

    fn write_cuts(&self, cuts: &Cuts) -> Result<(), Error> {
        let tree = self.tree(Space::Node, 0);
        // Each call adds a level 0 run to the metadata LSM tree. Compact that tree here, or the runs could pile up while the
        // merge thread is busy with another tree.
        if tree.tree.l0_run_count() >= super::merging::RUNS_BEHIND {
            tree.major_compact()?;
        }
        ingest(tree, std::iter::empty(), Some(cuts.encoded()))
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

    use super::super::tests::{LITTLE, all, memtable, open};
    use super::*;
    use crate::base::rng::Rng;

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
                    Marker {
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
            assert!(tables.move_rows(Space::Data, LITTLE).unwrap());
            passes += u32::from(!tables.is_moving(Space::Data));
            assert_eq!(before, model);
            assert_eq!(all(&tables), model, "round {round}");
            assert_eq!(
                tables.rows(&held, Space::Data, b"", b"").count(),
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
                    tables.marker().unwrap(),
                    Marker {
                        segment: round,
                        sequence: round
                    }
                );
            }
        }
        assert!(passes > 2, "all rows were moved {passes} times");
    }

    #[test]
    fn interrupted_compaction_does_not_resurrect_deleted_rows() {
        let tmp = tempfile::tempdir().unwrap();
        let (dir, tables) = open(tmp.path());
        let rows = (0..200u8)
            .map(|n| (vec![n], Some(vec![n; 2_000])))
            .collect();
        tables.ingest(&memtable(&rows), Marker::default()).unwrap();
        assert!(tables.move_rows(Space::Data, LITTLE).unwrap() && tables.is_moving(Space::Data));
        // Simulate a crash after compaction copied rows but before it recorded its progress, then delete those rows.
        let other = tables.tree(Space::Data, 1);
        ingest(other, memtable(&rows).range(Space::Data, &[150], b""), None).unwrap();
        drop((tables, dir));
        let (_dir, tables) = open(tmp.path());
        let removed = (150..200u8).map(|n| (vec![n], None)).collect();
        tables
            .ingest(&memtable(&removed), Marker::default())
            .unwrap();
        while tables.is_moving(Space::Data) {
            assert!(tables.move_rows(Space::Data, LITTLE).unwrap());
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
        tables.ingest(&memtable(&rows), Marker::default()).unwrap();
        assert!(tables.move_rows(Space::Data, LITTLE).unwrap());
        // Move away the directory of the tables in which compaction records its progress, so that it copies the rows and then
        // fails.
        let lists = tables.tree(Space::Node, 0).path().join("tables");
        let aside = tmp.path().join("aside");
        std::fs::rename(&lists, &aside).unwrap();
        assert!(tables.move_rows(Space::Data, LITTLE).is_err());
        std::fs::rename(&aside, &lists).unwrap();
        assert!(tables.ingest(&memtable(&rows), Marker::default()).is_err());
        drop((tables, dir));
        let (_dir, tables) = open(tmp.path());
        tables.ingest(&memtable(&rows), Marker::default()).unwrap();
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
        tables.ingest(&memtable(&rows), Marker::default()).unwrap();
        let removed = rows
            .into_keys()
            .filter(|key| key[3] % 4 > 0)
            .map(|key| (key, None))
            .collect();
        tables
            .ingest(&memtable(&removed), Marker::default())
            .unwrap();
        let idle = DiskCapacity {
            free: 1 << 29,
            size: 1 << 30,
        };
        assert!(tables.is_stale(Space::Data, 0, idle, false));
        while tables.move_rows(Space::Data, LITTLE).unwrap() && tables.is_moving(Space::Data) {}
        assert!(!tables.is_stale(Space::Data, 0, idle, false));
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
                .move_rows(
                    Space::Data,
                    DiskCapacity {
                        free: LEAST_ROOM - 1,
                        ..LITTLE
                    }
                )
                .unwrap(),
            "there is no room"
        );
    }

    proptest! {
        #[test]
        fn compaction_progress_encoding_round_trips(from in 0usize..2, until: Vec<u8>) {
            let mut cuts = Cuts::default();
            cuts.0[Space::Hints as usize] = Cut { from, until: until.into() };
            prop_assert_eq!(Cuts::decode(cuts.encoded().into()), Some(cuts));
        }

        #[test]
        fn range_read_during_compaction_takes_each_key_from_either_the_old_or_the_new_lsm_tree(from: Vec<u8>, to: Vec<u8>, until: Vec<u8>, key: Vec<u8>) {
            let mut cuts = Cuts::default();
            cuts.0[0] = Cut { from: 1, until: until.into() };
            let within = |from: &[u8], to: &[u8]| key[..] >= *from && (to.is_empty() || key[..] < *to);
            let parts = cuts.parts(Space::Data, &from, &to).into_iter().flatten();
            let trees: Vec<usize> = parts.filter(|(_, from, to)| within(from, to)).map(|(tree, ..)| tree).collect();
            let expected = within(&from, &to).then(|| cuts.tree_of(Space::Data, &key));
            prop_assert_eq!(trees, Vec::from_iter(expected));
        }
    }
}

//! Making room: rows are moved into another tree, and what was stale stays behind.
//!
//! Merging two levels of tables rids them of replaced and removed rows, but the tables that say so lie at the top, each
//! over all keys, and those that hold the rows lie at the bottom: getting from one to the other takes as much room as there
//! are rows. On a disk that is nearly full there is none. So a space that holds much has two trees:
//!
//! ```text
//! into: rows before the cut, written anew      from: rows from the cut on; before it, tables that wait to be dropped
//! ```
//!
//! A step writes the next few rows into the other tree, says durably that the cut is behind them,
//! and drops the tables that lie before it. Until then the moved rows of the tables across the cut are
//! there twice: that [`overlap`] is all the room that a move takes. When the last row has been moved the trees change roles. Concurrent reads and writes go by the
//! cut.
//!
//! A step that was interrupted before the cut was written has left rows behind the cut in the other tree. They are dropped
//! when the store is opened, before anything is merged with them.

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

/// Most bytes that one step moves: writers wait for as long as that takes.
const STEP_BYTES: u64 = 16 << 20;
/// With less room than this nothing is moved.
pub(super) const LEAST_ROOM: u64 = 1 << 20;

/// Where the rows of all spaces lie.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Cuts([Cut; Space::ALL.len()]);

/// Where the rows of one space lie.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Cut {
    /// The tree that rows are moved out of; all are there if none has been moved.
    from: usize,
    /// Rows before this one have been moved into the other tree.
    until: Bytes,
}

/// A part of a range: the tree in which it lies, and its bounds.
type Part<'a> = (usize, &'a [u8], &'a [u8]);

/// The name of a space's second tree; none of a space that is small.
pub(super) fn second_name(space: Space) -> Option<&'static str> {
    match space {
        Space::Data => Some("data-2"),
        Space::Hints => Some("hints-2"),
        Space::Pages => Some("pages-2"),
        Space::Clocks | Space::Node => None,
    }
}

/// The most room that moving a tree's rows takes: the cut lies in one table of each run. Removals are not moved.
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
    /// The tree in which a row lies.
    pub fn tree_of(&self, space: Space, key: &[u8]) -> usize {
        let cut = &self.0[space as usize];
        if key < &cut.until[..] {
            cut.other()
        } else {
            cut.from
        }
    }

    /// The parts of `[from, to)`, in order; an empty `to` means no upper end.
    pub fn parts<'a>(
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

    /// None for what [`Cuts::encoded`] has not made.
    fn decode(raw: Bytes) -> Option<Cuts> {
        // What older formats have there instead.
        if raw[..] == encode_marker(Marker::default()) {
            return Some(Cuts::default());
        }
        let mut reader = Reader::new(raw);
        let known = reader.u8().ok()? == 1;
        let mut cuts = Cuts::default();
        for cut in &mut cuts.0 {
            // Format 3 has no pages.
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
    /// Reads where rows lie, drops what a move that was interrupted has left, and estimates what is stale.
    pub(super) fn take_up_moving(&self) -> Result<(), Error> {
        let damaged = || {
            Error::Io(std::io::Error::new(
                std::io::ErrorKind::InvalidData,
                "it cannot be read where rows lie",
            ))
        };
        if let Some(raw) = self.tree(Space::Node, 0).get(RESERVED_KEY)? {
            *self.cuts.write() = Arc::new(Cuts::decode(raw.into()).ok_or_else(damaged)?);
        }
        let cuts = self.cuts.read().clone();
        for space in Space::ALL {
            let cut = &cuts.0[space as usize];
            match second_name(space).filter(|name| self.db.keyspace_exists(name)) {
                // Only with two trees is one of them not the one that has all.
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

    /// Whether a move can be expected to end. One that cannot would use up the room that deletions need, and free none.
    pub(super) fn has_space_to_move(&self, space: Space, capacity: DiskCapacity) -> bool {
        let overlap: u64 = self.trees_of(space).map(overlap).sum();
        let needed = (overlap as f64 * self.live_share(space)) as u64;
        needed.saturating_add(LEAST_ROOM) <= capacity.free
    }

    /// Whether rows of a space are being moved.
    pub fn is_moving(&self, space: Space) -> bool {
        !self.cuts.read().0[space as usize].until.is_empty()
    }

    /// Moves the next rows of a space. Says whether anything was done: without room nothing is.
    pub fn move_rows(&self, space: Space, capacity: DiskCapacity) -> Result<bool, String> {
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
        // The tables of this move are the overlap of the next.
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
        // It keeps tables from being let go.
        drop(left);
        if free < LEAST_ROOM || bytes > free / 2 {
            return Ok(false);
        }
        if cut.until.is_empty() {
            self.stale[space as usize].lock().clear();
            if into.table_count() > 0 {
                // What was stale when rows were moved out of it must not come back.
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
    pub fn let_go(&self) -> Result<(), String> {
        let _alone = self.writing.lock();
        self.change(|| self.forget_lists())
    }

    /// Whether files were kept for readers that have ended since. On a full disk no later merge would come to delete them.
    pub fn has_files_to_let_go(&self) -> bool {
        self.kept_for_readers.load(Ordering::Relaxed)
            && self.db.supervisor.snapshot_tracker.open_snapshots() == 0
    }

    /// Tables stay on disk while a list that names them is remembered. A list is forgotten once a later one is older than every
    /// snapshot, which fjall checks only when something is ingested: so this ingests the cuts.
    pub(super) fn forget_lists(&self) -> Result<(), Error> {
        let cuts = self.cuts.read().clone();
        self.write_cuts(&cuts)?;
        let unseen = self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        for tree in self.all_trees() {
            tree.tree
                .get_version_history_lock()
                .maintenance(tree.path(), unseen)?;
        }
        // The tree of the cuts has just got a new list, so it always has an older one.
        let spaces = Space::ALL.into_iter().filter(|it| *it != Space::Node);
        let is_kept = spaces
            .flat_map(|space| self.trees_of(space))
            .any(|tree| tree.tree.version_free_list_len() > 0);
        self.kept_for_readers.store(is_kept, Ordering::Relaxed);
        Ok(())
    }

    fn write_cuts(&self, cuts: &Cuts) -> Result<(), Error> {
        let tree = self.tree(Space::Node, 0);
        // Each call adds a run, and a long merge of another tree may make any number of calls.
        if tree.tree.l0_run_count() >= super::merging::RUNS_BEHIND {
            tree.major_compact()?;
        }
        ingest(tree, std::iter::empty(), Some(cuts.encoded()))
    }
}

/// Drops the tables that lie between two keys with all of their rows.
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
    fn rows_are_the_same_whatever_is_moved_written_merged_and_opened_again_meanwhile() {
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
    fn what_an_interrupted_step_has_left_is_never_seen() {
        let tmp = tempfile::tempdir().unwrap();
        let (dir, tables) = open(tmp.path());
        let rows = (0..200u8)
            .map(|n| (vec![n], Some(vec![n; 2_000])))
            .collect();
        tables.ingest(&memtable(&rows), Marker::default()).unwrap();
        assert!(tables.move_rows(Space::Data, LITTLE).unwrap() && tables.is_moving(Space::Data));
        // As if the process had ended before the cut was written; then what it had copied was removed.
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
    fn after_a_move_that_failed_nothing_goes_into_tables_until_they_are_opened_again() {
        let tmp = tempfile::tempdir().unwrap();
        let (dir, tables) = open(tmp.path());
        let rows = (0..200u8)
            .map(|n| (vec![n], Some(vec![n; 2_000])))
            .collect();
        tables.ingest(&memtable(&rows), Marker::default()).unwrap();
        assert!(tables.move_rows(Space::Data, LITTLE).unwrap());
        // The rows can be moved, the cut cannot be written.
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
    fn moving_rows_rids_the_disk_of_what_was_removed_and_takes_little_room() {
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
        fn cuts_survive_their_encoding(from in 0usize..2, until: Vec<u8>) {
            let mut cuts = Cuts::default();
            cuts.0[Space::Hints as usize] = Cut { from, until: until.into() };
            prop_assert_eq!(Cuts::decode(cuts.encoded().into()), Some(cuts));
        }

        #[test]
        fn the_parts_of_a_range_are_all_of_it(from: Vec<u8>, to: Vec<u8>, until: Vec<u8>, key: Vec<u8>) {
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

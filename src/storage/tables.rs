//! Rows in sorted tables on disk: the only files that name fjall are this one and those below it.
//!
//! One database, a keyspace per [`Space`], and a second one for those that hold much, into which rows are moved to make
//! room: see [`moving`]. Rows come in sorted bulk, a segment of the write-ahead log at a time, and past fjall's own journal and
//! memtables. What was made sure of in its 3.1 (with lsm-tree 3.1):
//!
//! - when an ingestion is finished its table and the list of tables are synced; the directory of the tables is not, so
//!   [`Tables::ingest`] does that;
//! - an ingested table has one sequence number, higher than all before, and appears to readers at once;
//! - nothing slows an ingestion down when compaction falls behind: [`Tables::behind`] is for the caller to look at;
//! - an ingestion asks a worker for a step of compaction, whatever room that takes; so there are no workers, and
//!   [`Tables::merge`] takes the steps for which there is room. Only fjall's memtables would need one;
//! - tables that were merged or dropped stay on disk as long as a list of tables that names them is remembered; a list is
//!   forgotten when a later one is older than every snapshot, which is looked at when something is ingested: so
//!   [`Tables::let_go`] ingests a row, and does so again when the readers that were in its way have ended;
//! - unsorted rows, and keys over 65,535 bytes, panic inside it: rows come from a memtable, which sorts, and were checked;
//! - it makes an empty database where files are missing: a directory that was finished must have them all;
//! - what a failed compaction has written stays on disk until the database is opened again.

mod moving;

use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use ::fjall::compaction::Leveled;
use ::fjall::config::CompressionPolicy;
use ::fjall::{
    AbstractTree, CompressionType, Database, Error, Keyspace, KeyspaceCreateOptions, Readable,
    Snapshot,
};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustix::process::{Resource, getrlimit};

use self::moving::Cuts;
use super::disk_options::DiskOptions;
use super::format::{DataDir, OpenError};
use super::memtable::{Memtable, Row};
use super::room::Room;
use super::wal::Marker;
use super::{MAX_ROW_KEY_BYTES, RESERVED_KEY, Space, StoreError, StoreUsage};
use crate::base::codec::Reader;

/// Runs of unmerged tables at which rows should come no faster than compaction merges them.
const RUNS_BEHIND: usize = 24;

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Unmerged tables of a tree from which on they are merged.
const UNMERGED: u8 = 8;

/// The sorted tables of all spaces, in one fjall database.
pub(super) struct Tables {
    db: Database,
    /// Of each space the tree that it always has.
    trees: [Keyspace; Space::ALL.len()],
    /// The second ones, made when rows are moved for the first time.
    seconds: [OnceLock<Keyspace>; Space::ALL.len()],
    /// Which rows lie in which. Held while a tree is chosen and asked, so that no row is looked for where it was.
    cuts: RwLock<Arc<Cuts>>,
    /// Held while tables are written: a move takes the rows as they are.
    writing: Mutex<()>,
    /// Set when a move has failed: the disk may say already what `cuts` does not, so that nothing goes into tables before the
    /// store has been opened again.
    adrift: AtomicBool,
    /// Set while tables that were merged or dropped are kept for a reader.
    kept_for_readers: AtomicBool,
    /// Bytes of rows in tables that later ones have replaced or removed, by space: an estimate.
    stale: [AtomicU64; Space::ALL.len()],
    /// Sizes of a table: at most, and at least. Merging two levels looks at 50 tables of its size: much larger ones would never
    /// be merged.
    table_bytes: (u64, u64),
    compress: bool,
    steps: Steps,
}

/// What merging and moving have done.
#[derive(Default)]
struct Steps {
    running: AtomicU64,
    done: AtomicU64,
    micros: AtomicU64,
}

/// All rows in tables at one moment.
pub(super) struct Moment {
    snapshot: Snapshot,
    cuts: Arc<Cuts>,
}

/// One space of the tables at one moment.
pub(super) struct FrozenTables {
    moment: Moment,
    trees: [Keyspace; 2],
    space: Space,
}

impl Moment {
    fn rows(
        &self,
        trees: [&Keyspace; 2],
        space: Space,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = Result<(Bytes, Bytes), StoreError>> + use<> {
        let [before, behind] = self.cuts.parts(space, from, to).map(|part| {
            let (tree, from, to) = part?;
            let bounds = bounds(from, to)?;
            Some(self.snapshot.range::<&[u8], _>(trees[tree], bounds))
        });
        let rows = before
            .into_iter()
            .flatten()
            .chain(behind.into_iter().flatten());
        let pair = |row: ::fjall::Guard| {
            row.into_inner()
                .map(|(key, value)| (key.into(), value.into()))
        };
        rows.map(move |row| pair(row).map_err(unreadable))
            .filter(|row| match row {
                Ok((key, _)) => *key != RESERVED_KEY[..],
                Err(_) => true,
            })
    }
}

impl FrozenTables {
    /// One row.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let tree = &self.trees[self.moment.cuts.tree_of(self.space, key)];
        let value = self.moment.snapshot.get(tree, key).map_err(unreadable)?;
        Ok(value.map(Bytes::from))
    }

    /// Rows of `[from, to)`, in order.
    pub fn rows(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), StoreError>> + use<> {
        self.moment
            .rows(self.trees.each_ref(), self.space, from, to)
    }
}

impl Tables {
    /// Opens the tables of a data directory, or makes them if it is fresh.
    pub fn open(dir: &DataDir, options: &DiskOptions) -> Result<Tables, OpenError> {
        if !dir.is_fresh() {
            check_files(dir)?;
        }
        guarded(dir, || open_database(dir, options))
    }

    /// One row.
    pub fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let cuts = self.cuts.read();
        self.tree(space, cuts.tree_of(space, key))
            .get(key)
            .map(|value| value.map(Bytes::from))
            .map_err(unreadable)
    }

    /// All rows as they are now.
    pub fn snapshot(&self) -> Moment {
        let cuts = self.cuts.read();
        Moment {
            snapshot: self.db.snapshot(),
            cuts: cuts.clone(),
        }
    }

    /// Rows of `[from, to)` at a moment, in order; an empty `to` means no upper end.
    pub fn rows(
        &self,
        moment: &Moment,
        space: Space,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = Result<(Bytes, Bytes), StoreError>> + use<> {
        moment.rows([0, 1].map(|tree| self.tree(space, tree)), space, from, to)
    }

    /// One space as it is now.
    pub fn freeze(&self, space: Space) -> FrozenTables {
        let moment = self.snapshot();
        let trees = [0, 1].map(|tree| self.tree(space, tree).clone());
        FrozenTables {
            moment,
            trees,
            space,
        }
    }

    /// Takes in all rows of a memtable, durably: first those, then the marker that says so.
    /// Idempotent.
    pub fn ingest(&self, memtable: &Memtable, marker: Marker) -> Result<(), String> {
        let _alone = self.writing.lock();
        if self.adrift.load(Ordering::Relaxed) {
            return Err("moving rows has failed".into());
        }
        catch_unwind(AssertUnwindSafe(|| {
            for space in [Space::Pages, Space::Data, Space::Hints, Space::Node] {
                let replaced =
                    self.replaced_by(space, memtable.range(space, b"", b""), memtable.rows(space));
                self.stale[space as usize].fetch_add(replaced, Ordering::Relaxed);
                if memtable.rows(space) > 0 {
                    self.ingest_space(space, memtable, None)
                        .map_err(|e| reason(&e))?;
                }
            }
            self.ingest_space(Space::Clocks, memtable, Some(marker))
                .map_err(|e| reason(&e))
        }))
        .unwrap_or_else(|_| Err("writing tables panicked".into()))
    }

    /// How far the tables have come.
    pub fn marker(&self) -> Result<Marker, StoreError> {
        match self.get(Space::Clocks, &RESERVED_KEY)? {
            None => Ok(Marker::default()),
            Some(raw) => {
                decode_marker(raw).ok_or_else(|| StoreError::Damaged("the tables' marker".into()))
            }
        }
    }

    /// Writes the lists of tables once more. They may have been read from memory that a failed sync has left, and are about to be
    /// all that knows of some rows.
    pub fn confirm(&self) -> Result<(), String> {
        let nothing = (Bound::Included(&b""[..]), Bound::Included(&b""[..]));
        guarded_step(|| {
            Ok(self
                .all_trees()
                .try_for_each(|tree| tree.tree.drop_range::<&[u8], _>(nothing))?)
        })
    }

    /// Whether merging is so far behind that more rows would make reading slow. Where there is no room for it, waiting would
    /// not help.
    pub fn behind(&self, room: Room) -> bool {
        self.all_trees().any(|tree| {
            tree.tree.l0_run_count() >= RUNS_BEHIND && self.room_to_merge(tree, room) <= room.free
        })
    }

    /// Whether every tree has too few unmerged tables for a merge.
    #[cfg(test)]
    pub fn are_merged(&self) -> bool {
        self.all_trees()
            .all(|tree| tree.tree.l0_run_count() < UNMERGED.into())
    }

    /// Merges tables until that is not needed anywhere, there is no room for it, or `stop` says so. Beside everything else.
    /// Says whether anything was done.
    pub fn merge(&self, room: &dyn Fn() -> Room, stop: &dyn Fn() -> bool) -> Result<bool, String> {
        guarded_step(|| {
            let mut any = false;
            for space in Space::ALL {
                for tree in self.trees_of(space) {
                    any |= self.merge_tree(space, tree, room, stop)?;
                }
            }
            Ok(any)
        })
    }

    fn merge_tree(
        &self,
        space: Space,
        tree: &Keyspace,
        room: &dyn Fn() -> Room,
        stop: &dyn Fn() -> bool,
    ) -> ::fjall::Result<bool> {
        let mut any = false;
        // What a step did shows in the number of the list of tables.
        while !stop() && self.room_to_merge(tree, room()) <= room().free {
            let leveled = leveled(self.table_size(room()));
            let (before, bytes) = (tree.tree.current_version().id(), tree.disk_space());
            let unseen = self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
            let merged = self.steps.take(|| {
                tree.tree.compact(leveled, unseen)?;
                Ok::<_, Error>(tree.tree.current_version().id() != before)
            })?;
            if !merged {
                break;
            }
            any = true;
            if room().is_short() {
                let _alone = self.writing.lock();
                self.forget_lists()?;
            }
            let less = bytes.saturating_sub(tree.disk_space());
            let stale = &self.stale[space as usize];
            stale.store(
                stale.load(Ordering::Relaxed).saturating_sub(less),
                Ordering::Relaxed,
            );
        }
        Ok(any)
    }

    /// What the next merge may write before it deletes anything: all tables that were not merged yet, what they are merged
    /// with, and below that a dozen tables.
    fn room_to_merge(&self, tree: &Keyspace, room: Room) -> u64 {
        let version = tree.tree.current_version();
        let mut levels = version.iter_levels().map(|level| level.size());
        let unmerged = levels.next().unwrap_or_default();
        let (first, all) = levels.fold((0, unmerged), |(first, all), bytes| {
            (if first == 0 { bytes } else { first }, all + bytes)
        });
        let table = self.table_size(room);
        (unmerged + first.min(table * u64::from(UNMERGED) * 2) + 12 * table).min(all)
    }

    fn table_size(&self, room: Room) -> u64 {
        let (most, least) = self.table_bytes;
        room.part().min(most).max(least)
    }

    /// The tables' part of the store's usage.
    pub fn usage(&self, room: Room) -> StoreUsage {
        let steps = |number: &AtomicU64| number.load(Ordering::Relaxed);
        StoreUsage {
            disk_bytes: self.all_trees().map(Keyspace::disk_space).sum(),
            tables: self.all_trees().map(|tree| tree.table_count() as u64).sum(),
            merge_bytes: self
                .all_trees()
                .map(|tree| self.room_to_merge(tree, room))
                .max()
                .unwrap_or_default(),
            compactions_running: steps(&self.steps.running),
            compactions_done: steps(&self.steps.done),
            compaction_micros: steps(&self.steps.micros),
            cache_bytes: self.db.cache_size(),
            cache_limit_bytes: self.db.cache_capacity(),
            ..StoreUsage::default()
        }
    }

    fn tree(&self, space: Space, tree: usize) -> &Keyspace {
        let second = self.seconds[space as usize].get().filter(|_| tree > 0);
        second.unwrap_or(&self.trees[space as usize])
    }

    fn trees_of(&self, space: Space) -> impl Iterator<Item = &Keyspace> {
        [&self.trees[space as usize]]
            .into_iter()
            .chain(self.seconds[space as usize].get())
    }

    fn all_trees(&self) -> impl Iterator<Item = &Keyspace> {
        Space::ALL
            .into_iter()
            .flat_map(|space| self.trees_of(space))
    }

    /// The rows of one space in order, the marker among them under the key that no row has.
    pub fn ingest_space(
        &self,
        space: Space,
        memtable: &Memtable,
        marker: Option<Marker>,
    ) -> Result<(), Error> {
        let (cuts, marker) = (self.cuts.read().clone(), marker.map(encode_marker));
        for (tree, from, to) in cuts.parts(space, b"", b"").into_iter().flatten() {
            // The last part has no end, and the marker.
            let marker = marker.clone().filter(|_| to.is_empty());
            ingest(
                self.tree(space, tree),
                memtable.range(space, from, to),
                marker,
            )?;
        }
        Ok(())
    }
}

impl Steps {
    /// Takes a step, which counts if it says that it did anything.
    fn take<E>(&self, step: impl FnOnce() -> Result<bool, E>) -> Result<bool, E> {
        self.running.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let done = step();
        self.micros.fetch_add(
            u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
        self.running.fetch_sub(1, Ordering::Relaxed);
        self.done
            .fetch_add(u64::from(matches!(done, Ok(true))), Ordering::Relaxed);
        done
    }
}

/// Writes rows into tables of a tree, in order, and `reserved` under the key that no row has.
fn ingest(
    tree: &Keyspace,
    rows: impl Iterator<Item = Row>,
    mut reserved: Option<Vec<u8>>,
) -> Result<(), Error> {
    let mut rows = rows.peekable();
    if rows.peek().is_none() && reserved.is_none() {
        return Ok(());
    }
    let mut ingestion = tree.start_ingestion()?;
    for row in rows {
        if row.key() > &RESERVED_KEY[..]
            && let Some(reserved) = reserved.take()
        {
            ingestion.write(RESERVED_KEY.as_slice(), reserved)?;
        }
        match row.value() {
            Some(value) => ingestion.write(row.key_bytes(), value)?,
            None => ingestion.write_tombstone(row.key_bytes())?,
        }
    }
    if let Some(reserved) = reserved {
        ingestion.write(RESERVED_KEY.as_slice(), reserved)?;
    }
    ingestion.finish()?;
    Ok(File::open(tree.path().join("tables"))?.sync_all()?)
}

/// Says an error or a panic of fjall's as a text.
fn guarded_step<T>(step: impl FnOnce() -> ::fjall::Result<T>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(step))
        .unwrap_or_else(|_| Err(Error::Io(io::Error::other("it panicked"))))
        .map_err(|error| reason(&error))
}

fn open_database(dir: &DataDir, options: &DiskOptions) -> Result<Tables, OpenError> {
    let failed = |e| open_error(dir.path(), e);
    let db = Database::builder(dir.rows()).max_cached_files(Some(most_open_tables()));
    let db = db
        .cache_size(options.cache_bytes)
        .worker_threads_unchecked(0)
        .open()
        .map_err(failed)?;
    if let Some(lost) = Space::ALL
        .iter()
        .find(|s| dir.has_space(**s) && !db.keyspace_exists(s.name()))
    {
        return Err(OpenError::damaged(
            dir.path(),
            format!("the rows of '{}' are gone", lost.name()),
        ));
    }
    let open = |space: Space| {
        db.keyspace(space.name(), || keyspace_options(options.compress))
            .map_err(failed)
    };
    let trees = [
        open(Space::Data)?,
        open(Space::Clocks)?,
        open(Space::Hints)?,
        open(Space::Node)?,
        open(Space::Pages)?,
    ];
    let tables = Tables {
        db,
        trees,
        seconds: Default::default(),
        compress: options.compress,
        cuts: RwLock::default(),
        writing: Mutex::default(),
        adrift: AtomicBool::default(),
        kept_for_readers: AtomicBool::default(),
        stale: Default::default(),
        table_bytes: (options.table_bytes, 0),
        steps: Steps::default(),
    };
    tables.take_up_moving().map_err(failed)?;
    let largest = tables
        .all_trees()
        .map(moving::largest_table)
        .max()
        .unwrap_or_default();
    let tables = Tables {
        table_bytes: (options.table_bytes, largest / 40),
        ..tables
    };
    Ok(tables)
}

/// Tables that are kept open: as many as fjall does by itself, or a quarter of the files that this process may open.
fn most_open_tables() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(files / 4)
        .unwrap_or(usize::MAX)
        .clamp(10, 900)
}

/// Filters stay at fjall's default on all levels (point reads of absent rows are common: every write reads first).
fn keyspace_options(compress: bool) -> KeyspaceCreateOptions {
    let compression = if compress {
        // The upper levels are rewritten often and read most.
        CompressionPolicy::new([
            CompressionType::None,
            CompressionType::None,
            CompressionType::Lz4,
        ])
    } else {
        CompressionPolicy::disabled()
    };
    // How it is merged is said anew for each step.
    KeyspaceCreateOptions::default().data_block_compression_policy(compression)
}

fn leveled(table_bytes: u64) -> Arc<Leveled> {
    Arc::new(
        Leveled::default()
            .with_l0_threshold(UNMERGED)
            .with_table_target_size(table_bytes),
    )
}

fn encode_marker(Marker { segment, sequence }: Marker) -> Vec<u8> {
    [segment.to_be_bytes(), sequence.to_be_bytes()].concat()
}

fn decode_marker(raw: Bytes) -> Option<Marker> {
    let mut reader = Reader::new(raw);
    let marker = Marker {
        segment: reader.u64().ok()?,
        sequence: reader.u64().ok()?,
    };
    reader.finish().ok().map(|()| marker)
}

/// fjall makes a new database where its version file is gone, and a new journal where there is none.
fn check_files(dir: &DataDir) -> Result<(), OpenError> {
    let rows = dir.rows();
    if !rows.join("version").is_file() {
        return Err(OpenError::damaged(dir.path(), "the database is gone"));
    }
    match newest_fjall_log(&rows) {
        Ok(Some(_)) => Ok(()),
        Ok(None) => Err(OpenError::damaged(
            dir.path(),
            "the database's journal is gone",
        )),
        Err(source) => Err(OpenError::Io { path: rows, source }),
    }
}

/// Some damage makes fjall panic instead of returning.
fn guarded<T>(dir: &DataDir, open: impl FnOnce() -> Result<T, OpenError>) -> Result<T, OpenError> {
    catch_unwind(AssertUnwindSafe(open)).unwrap_or_else(|_| {
        Err(OpenError::damaged(
            dir.path(),
            "the database cannot be opened",
        ))
    })
}

fn open_error(path: &Path, error: Error) -> OpenError {
    match error {
        Error::Locked => OpenError::InUse(path.to_owned()),
        Error::Io(source) => OpenError::Io {
            path: path.to_owned(),
            source,
        },
        other => OpenError::damaged(path, other.to_string()),
    }
}

fn newest_fjall_log(dir: &Path) -> io::Result<Option<PathBuf>> {
    let mut newest = None;
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let number = name
            .to_str()
            .and_then(|n| n.strip_suffix(".jnl")?.parse::<u64>().ok());
        newest = newest.max(number);
    }
    Ok(newest.map(|n| dir.join(format!("{n}.jnl"))))
}

fn reason(error: &Error) -> String {
    match error {
        Error::Poisoned => "compaction failed; is the disk full or broken?".into(),
        // The engine's own text is its debug form; a cause from the system says more.
        other => std::iter::successors(Some(other as &dyn std::error::Error), |it| it.source())
            .find_map(|cause| cause.downcast_ref::<std::io::Error>())
            .map_or_else(|| other.to_string(), ToString::to_string),
    }
}

fn unreadable(error: Error) -> StoreError {
    StoreError::Damaged(reason(&error).into())
}

/// Bounds that fjall can take: no key in it is longer than [`MAX_ROW_KEY_BYTES`], so a longer bound stands between the
/// key that it begins with and the next.
fn bounds<'a>(from: &'a [u8], to: &'a [u8]) -> Option<Bounds<'a>> {
    if !to.is_empty() && from >= to {
        return None;
    }
    let start = from
        .get(..MAX_ROW_KEY_BYTES)
        .filter(|_| from.len() > MAX_ROW_KEY_BYTES);
    let end = to
        .get(..MAX_ROW_KEY_BYTES)
        .filter(|_| to.len() > MAX_ROW_KEY_BYTES);
    let start = start.map_or(Bound::Included(from), Bound::Excluded);
    let end = end.map_or(
        if to.is_empty() {
            Bound::Unbounded
        } else {
            Bound::Excluded(to)
        },
        Bound::Included,
    );
    match (start, end) {
        (Bound::Excluded(a), Bound::Included(b)) if a == b => None,
        both => Some(both),
    }
}

//! Rows in sorted tables on disk: the only files that name fjall are this one and those below it.
//!
//! One database, a keyspace per [`Space`], and a second one for those that hold much, into which rows are moved to make
//! room: see [`moving`]. Rows come in sorted bulk, a segment of the write-ahead log at a time, and past fjall's own journal and
//! memtables. fjall has no workers here, since they would merge whatever room that takes: see [`merging`].
//!
//! This rests on details of fjall and lsm-tree, some of them hidden from their documentation. Both versions are therefore
//! pinned, and `tables/assumptions.rs` has a test for each detail. What they sync, and in which order, is tested in `disk/crashes`.

#[cfg(test)]
mod assumptions;
mod compression;
pub(super) mod manifest;
mod merging;
mod moving;
mod stale;
#[cfg(test)]
pub(super) mod tests;

use std::fs;
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use ::fjall::{AbstractTree, Database, Error, Keyspace, KeyspaceCreateOptions, Readable, Snapshot};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustix::process::{Resource, getrlimit};

use self::moving::Cuts;
use self::stale::Stale;
use super::capacity::DiskCapacity;
use super::damage::is_loss;
use super::disk_options::DiskOptions;
use super::format::{DataDir, OpenError};
use super::memtable::{Memtable, Row};
use super::wal::Marker;
use super::{
    Damage, DamagedPart, FileCheck, MAX_ROW_KEY_BYTES, RESERVED_KEY, Space, StoreError, StoreUsage,
};
use crate::base::codec::Reader;

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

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
    /// Why a change of the tables has failed. The disk may then be ahead of what is known here, and the next change would write
    /// over the list of tables that is in force. So there is none before the store has been opened again.
    failure: OnceLock<String>,
    /// The spaces whose tables need merging and cannot be merged.
    stalled: [AtomicBool; Space::ALL.len()],
    /// Set while tables that were merged or dropped are kept for a reader.
    kept_for_readers: AtomicBool,
    stale: [Mutex<Stale>; Space::ALL.len()],
    /// Size of a table where there is much room.
    table_bytes: u64,
    compress: bool,
    steps: Steps,
    damage: Arc<Damage>,
    /// Set while merging rests because it has met a damaged table.
    has_met_damage: AtomicBool,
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
    damage: Arc<Damage>,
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
        let damage = self.damage.clone();
        rows.map(move |row| pair(row).map_err(|error| unreadable(&damage, &error)))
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
        let value = self.moment.snapshot.get(tree, key);
        let value = value.map_err(|error| unreadable(&self.moment.damage, &error))?;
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
            manifest::prepare(dir)?;
        }
        guarded(dir, || {
            let tables = open_database(dir, options)?;
            if !tables.all_trees().any(compression::is_outdated) {
                return Ok(tables);
            }
            drop(tables);
            // fjall only logs a failed merge of its own list, which may then be in force without being synced.
            manifest::prepare(dir)?;
            compression::update(&dir.rows()).map_err(|e| open_error(dir.path(), e))?;
            open_database(dir, options)
        })
    }

    /// One row.
    pub fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let cuts = self.cuts.read();
        self.tree(space, cuts.tree_of(space, key))
            .get(key)
            .map(|value| value.map(Bytes::from))
            .map_err(|error| unreadable(&self.damage, &error))
    }

    /// All rows as they are now.
    pub fn snapshot(&self) -> Moment {
        let cuts = self.cuts.read();
        Moment {
            snapshot: self.db.snapshot(),
            cuts: cuts.clone(),
            damage: self.damage.clone(),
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
        self.change(|| {
            for space in [Space::Pages, Space::Data, Space::Hints, Space::Node] {
                if memtable.rows(space) > 0 {
                    self.count_stale(space, memtable, || self.ingest_space(space, memtable, None))?;
                }
            }
            self.ingest_space(Space::Clocks, memtable, Some(marker))
        })
    }

    /// Runs what changes tables, unless a change has failed. Says an error or a panic of fjall's as a text.
    fn change<T>(&self, step: impl FnOnce() -> ::fjall::Result<T>) -> Result<T, String> {
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        catch_unwind(AssertUnwindSafe(step))
            .unwrap_or_else(|_| Err(Error::Io(io::Error::other("it panicked"))))
            .map_err(|error| {
                if is_garbled(&error) {
                    // Tables are read before a list is written, so the disk is not ahead.
                    self.has_met_damage.store(true, Ordering::Relaxed);
                    return unreadable(&self.damage, &error).to_string();
                }
                self.failure.get_or_init(|| reason(&error)).clone()
            })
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
        self.change(|| {
            Ok(self
                .all_trees()
                .try_for_each(|tree| tree.tree.drop_range::<&[u8], _>(nothing))?)
        })
    }

    /// The tables' part of the store's usage.
    pub fn usage(&self, capacity: DiskCapacity) -> StoreUsage {
        let steps = |number: &AtomicU64| number.load(Ordering::Relaxed);
        StoreUsage {
            disk_bytes: self.all_trees().map(Keyspace::disk_space).sum(),
            tables: self.all_trees().map(|tree| tree.table_count() as u64).sum(),
            merge_bytes: self
                .all_trees()
                .map(|tree| {
                    self.space_to_merge(tree, capacity)
                        .max(moving::overlap(tree))
                })
                .max()
                .unwrap_or_default(),
            is_congested: self.is_congested(),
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
    manifest::check_runs(tree)?;
    let mut ingestion = tree.start_ingestion()?;
    for (at, row) in rows.enumerate() {
        if row.key() > &RESERVED_KEY[..]
            && let Some(reserved) = reserved.take()
        {
            ingestion.write(RESERVED_KEY.as_slice(), reserved)?;
        }
        match row.value() {
            Some(value) => ingestion.write(row.key_bytes(), value)?,
            // A row that came and went since the last flush needs no marker. The first is written anyway: a flush
            // that is repeated after a crash must sync the list of tables.
            None if at > 0 && matches!(tree.contains_key(row.key()), Ok(false)) => {}
            None => ingestion.write_tombstone(row.key_bytes())?,
        }
    }
    if let Some(reserved) = reserved {
        ingestion.write(RESERVED_KEY.as_slice(), reserved)?;
    }
    ingestion.finish()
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
        failure: OnceLock::new(),
        stalled: Default::default(),
        kept_for_readers: AtomicBool::default(),
        stale: Default::default(),
        table_bytes: options.table_bytes,
        steps: Steps::default(),
        damage: dir.damage().clone(),
        has_met_damage: AtomicBool::default(),
    };
    manifest::sync_names(&tables.trees[0]).map_err(OpenError::io(dir.path()))?;
    tables.take_up_moving().map_err(failed)?;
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
    // How it is merged is said anew for each step.
    KeyspaceCreateOptions::default().data_block_compression_policy(compression::policy(compress))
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
        return Err(OpenError::damaged(dir.path(), "rows/version is gone"));
    }
    match newest_fjall_log(&rows) {
        Ok(Some(_)) => Ok(()),
        Ok(None) => Err(OpenError::damaged(dir.path(), "rows/0.jnl is gone")),
        Err(source) => Err(OpenError::Io { path: rows, source }),
    }
}

/// Some damage makes fjall panic instead of returning.
fn guarded<T>(dir: &DataDir, open: impl FnOnce() -> Result<T, OpenError>) -> Result<T, OpenError> {
    catch_unwind(AssertUnwindSafe(open)).unwrap_or_else(|_| {
        Err(OpenError::damaged(
            dir.path(),
            FileCheck::explain(dir.path(), "the database cannot be opened"),
        ))
    })
}

/// Opening also writes, so an error of the system is no sign of damage: the disk may be full.
fn open_error(path: &Path, error: Error) -> OpenError {
    match error {
        Error::Locked => OpenError::InUse(path.to_owned()),
        _ if is_garbled(&error) => {
            OpenError::damaged(path, FileCheck::explain(path, reason(&error)))
        }
        Error::Io(source) => OpenError::io(path)(source),
        other => OpenError::io(path)(io::Error::other(reason(&other))),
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

fn io_cause(error: &Error) -> Option<&io::Error> {
    std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source())
        .find_map(|cause| cause.downcast_ref())
}

/// Whether fjall has read bytes that it did not write.
fn is_garbled(error: &Error) -> bool {
    match io_cause(error).map(io::Error::kind) {
        Some(kind) => matches!(
            kind,
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData
        ),
        None => !matches!(error, Error::Poisoned | Error::Locked),
    }
}

/// The engine's own text is its debug form, which tells an operator nothing.
fn reason(error: &Error) -> String {
    match io_cause(error) {
        Some(cause) => cause.to_string(),
        None if is_garbled(error) => "bytes do not match their checksum".into(),
        None => "compaction failed; is the disk full or broken?".into(),
    }
}

#[cold]
fn unreadable(damage: &Damage, error: &Error) -> StoreError {
    let what = format!("a table in rows/keyspaces: {}", reason(error));
    if is_garbled(error) || io_cause(error).is_some_and(is_loss) {
        damage.note(DamagedPart::SomeTable, what)
    } else {
        StoreError::Unreachable(what.into())
    }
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

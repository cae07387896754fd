//! Sorted tables on disk. Within the store, only this module and its submodules use fjall.
//!
//! One fjall database holds an LSM tree per [`Space`]. Large keyspaces have further trees, into which live rows are copied to
//! reclaim space ([`moving`]). Rows are bulk-ingested one WAL segment at a time, bypassing fjall's journal and memtables. fjall's
//! workers are disabled because they merge without regard to free disk space: see [`merging`].
//!
//! This module relies on internals of fjall and lsm-tree, some undocumented. Both versions are therefore pinned, and
//! `tables/assumptions.rs` tests each assumption. `disk/crashes` tests their sync behaviour.

#[cfg(test)]
mod assumptions;
mod block_cache;
mod block_size;
mod blocks;
mod key_writer;
pub(super) mod manifest;
mod merging;
mod moving;
mod policies;
mod reading;
mod skipping;
mod stale;
#[cfg(test)]
pub(super) mod tests;
mod write_back;

use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use ::fjall::config::BlockSizePolicy;
use ::fjall::{AbstractTree, Database, Error, Keyspace, KeyspaceCreateOptions};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustix::process::{Resource, getrlimit};

use self::block_size::{TREES, block_bytes, detach_from_block};
pub(super) use self::blocks::is_block_row;
use self::moving::TreeSplits;
pub(super) use self::reading::{FrozenTables, TablesSnapshot};
use self::stale::StaleEstimate;
pub(super) use self::write_back::FlushStep;
use self::write_back::ingest;
use super::capacity::DiskCapacity;
use super::damage::is_data_loss;
use super::disk_options::DiskOptions;
use super::edits::split_element_row;
use super::format::{DataDir, OpenError, parse_file_names};
use super::pack::StoredHead;
use super::span::Span;
use super::wal::FlushPosition;
use super::{
    Damage, DamagedPart, MAX_ROW_KEY_BYTES, RESERVED_KEY, RowIterator, Space, StoreError,
    StoreFileVerifier, StoreUsage,
};
use redynamo_base::codec::Reader;

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The sorted tables of all keyspaces, in one fjall database.
pub(super) struct Tables {
    db: Database,
    /// The first LSM tree of each keyspace. Unlike the others, it always exists.
    trees: [Keyspace; Space::ALL.len()],
    /// The other LSM trees of each keyspace, created on demand. Copying live rows from one tree to another reclaims disk space.
    others: [[OnceLock<Keyspace>; TREES - 1]; Space::ALL.len()],
    /// How each keyspace's keys are divided between its LSM trees. A lookup holds this lock throughout, so that compaction
    /// cannot move its row to the other tree meanwhile.
    cuts: RwLock<Arc<TreeSplits>>,
    /// Blocks flushes while compaction copies rows between LSM trees, so that the rows do not change meanwhile.
    writing: Mutex<()>,
    /// The error of a failed table update. The manifest on disk may then be newer than the one in memory, and another update
    /// would overwrite it, so all updates fail until the store is reopened.
    failure: OnceLock<String>,
    /// For each keyspace: whether a merge is overdue but cannot run.
    stalled: [AtomicBool; Space::ALL.len()],
    /// Set while tables that were merged or dropped are kept for a reader.
    kept_for_readers: AtomicBool,
    stale: [Mutex<StaleEstimate>; Space::ALL.len()],
    /// The CPU time that reads have spent skipping tombstones since [`Space::Data`] was last rewritten.
    skipped_micros: Arc<AtomicU64>,
    /// The size of a WAL segment, and thus of a flush.
    segment_bytes: u64,
    /// The largest target size of a table.
    table_bytes: u64,
    /// The memory for table indexes.
    index_limit: u64,
    /// For each keyspace: when the last copy into larger blocks began.
    enlarged_at: [Mutex<Option<Instant>>; Space::ALL.len()],
    compress: bool,
    /// Whether flushes may [pack](crate::pack) keys.
    packs: AtomicBool,
    steps: CompactionCounters,
    damage: Arc<Damage>,
    /// Set while merging is suspended because of a corrupt table.
    has_met_damage: AtomicBool,
}

/// Compaction counters, for metrics.
#[derive(Default)]
struct CompactionCounters {
    running: AtomicU64,
    done: AtomicU64,
    micros: AtomicU64,
}

impl Tables {
    /// Opens the tables of a data directory, or creates them if the directory is new.
    pub(crate) fn open(dir: &DataDir, options: &DiskOptions) -> Result<Tables, OpenError> {
        if !dir.is_fresh() {
            check_files(dir)?;
            manifest::verify_and_repair(dir)?;
        }
        catch_open_panic(dir, || {
            let tables = open_database(dir, options)?;
            if !tables.all_trees().any(policies::is_outdated) {
                return Ok(tables);
            }
            drop(tables);
            // Sync the manifests again, since opening the database may have left one unsynced: if compacting its metadata tree
            // fails, fjall logs the error without returning it, and the new manifest may already be in use.
            manifest::verify_and_repair(dir)?;
            policies::upgrade_policies(&dir.tables_dir()).map_err(|e| open_error(dir.path(), e))?;
            open_database(dir, options)
        })
    }

    pub(crate) fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if space == Space::Data && split_element_row(key).is_some() {
            // Its two lookups must see the same tables.
            return self.snapshot().get(self.trees_by_index(space), space, key);
        }
        reading::without_elements(&self.damage, space, key, self.get_stored(space, key)?)
    }

    pub(crate) fn get_head(&self, head: &[u8]) -> Result<Option<StoredHead>, StoreError> {
        reading::decode_head(&self.damage, self.get_stored(Space::Data, head)?)
    }

    fn get_stored(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let cuts = self.cuts.read();
        let tree = cuts.tree_of(space, key);
        let stored = self.tree(space, tree).get(key);
        let stored = stored.map_err(|error| read_error(&self.damage, &error))?;
        Ok(stored.map(|value| detach_from_block(tree, value)))
    }

    pub(crate) fn snapshot(&self) -> TablesSnapshot {
        let cuts = self.cuts.read();
        TablesSnapshot {
            snapshot: self.db.snapshot(),
            cuts: cuts.clone(),
            damage: self.damage.clone(),
        }
    }

    /// Returns the rows of `span` in a snapshot.
    pub(crate) fn rows(&self, moment: &TablesSnapshot, span: &Span) -> RowIterator {
        let rows = moment.rows(self.trees_by_index(span.space), span);
        match span.space {
            Space::Data => Box::new(skipping::SlowScanTimer::new(
                rows,
                self.skipped_micros.clone(),
            )),
            _ => rows,
        }
    }

    /// Takes a snapshot of one keyspace.
    pub(crate) fn snapshot_keyspace(&self, space: Space) -> FrozenTables {
        self.snapshot().frozen(self.trees_by_index(space), space)
    }

    /// Runs a table update, unless an earlier one has failed. Converts fjall's errors and panics to messages.
    fn run_update<T>(&self, step: impl FnOnce() -> ::fjall::Result<T>) -> Result<T, String> {
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        catch_unwind(AssertUnwindSafe(step))
            .unwrap_or_else(|_| Err(Error::Io(io::Error::other("the storage engine panicked"))))
            .map_err(|error| {
                if is_corruption(&error) {
                    // Corrupt data is detected while reading, before the update writes a manifest. The tables are thus unchanged,
                    // so record the damage but allow later updates.
                    self.has_met_damage.store(true, Ordering::Relaxed);
                    return read_error(&self.damage, &error).to_string();
                }
                self.failure.get_or_init(|| describe_error(&error)).clone()
            })
    }

    /// Returns the WAL position up to which rows have been flushed.
    pub(crate) fn flush_position(&self) -> Result<FlushPosition, StoreError> {
        match self.get(Space::Clocks, &RESERVED_KEY)? {
            None => Ok(FlushPosition::default()),
            Some(raw) => decode_marker(raw).ok_or_else(|| {
                StoreError::Damaged("the tables' checkpoint marker is invalid".into())
            }),
        }
    }

    /// Rewrites the LSM trees' manifests to make them durable: after a failed sync, they may exist only in the page cache. Call
    /// it before deleting flushed WAL segments.
    pub(crate) fn rewrite_manifests(&self) -> Result<(), String> {
        let nothing = (Bound::Included(&b""[..]), Bound::Included(&b""[..]));
        self.run_update(|| {
            Ok(self
                .all_trees()
                .try_for_each(|tree| tree.tree.drop_range::<&[u8], _>(nothing))?)
        })
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.all_trees().map(Keyspace::disk_space).sum()
    }

    /// Returns the usage statistics of the tables.
    pub(crate) fn usage(&self, capacity: DiskCapacity) -> StoreUsage {
        let steps = |number: &AtomicU64| number.load(Ordering::Relaxed);
        let merge_bytes = |space| self.disk_bytes_for_compaction(space, capacity);
        StoreUsage {
            disk_bytes: self.disk_bytes(),
            tables: self.all_trees().map(|tree| tree.table_count() as u64).sum(),
            merge_bytes: Space::ALL.map(merge_bytes).into_iter().fold(0, u64::max),
            is_congested: self.is_level_0_congested(),
            compactions_running: steps(&self.steps.running),
            compactions_done: steps(&self.steps.done),
            compaction_micros: steps(&self.steps.micros),
            cache_bytes: self.db.cache_size(),
            cache_limit_bytes: self.db.cache_capacity(),
            index_bytes: self.index_bytes(),
            index_limit_bytes: self.index_limit,
            ..StoreUsage::default()
        }
    }

    fn tree(&self, space: Space, tree: usize) -> &Keyspace {
        let other = tree
            .checked_sub(1)
            .and_then(|at| self.others[space as usize][at].get());
        other.unwrap_or(&self.trees[space as usize])
    }

    fn trees_of(&self, space: Space) -> impl Iterator<Item = &Keyspace> {
        [&self.trees[space as usize]]
            .into_iter()
            .chain(self.others[space as usize].iter().filter_map(OnceLock::get))
    }

    fn all_trees(&self) -> impl Iterator<Item = &Keyspace> {
        Space::ALL.into_iter().flat_map(|it| self.trees_of(it))
    }

    fn trees_by_index(&self, space: Space) -> [&Keyspace; TREES] {
        std::array::from_fn(|tree| self.tree(space, tree))
    }
}

impl CompactionCounters {
    /// Runs one compaction step and adds its duration to the statistics. Counts a completed compaction only if `step` returns
    /// `Ok(true)`.
    fn measure_step<E>(&self, step: impl FnOnce() -> Result<bool, E>) -> Result<bool, E> {
        self.running.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        let done = step();
        let micros = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.micros.fetch_add(micros, Ordering::Relaxed);
        self.running.fetch_sub(1, Ordering::Relaxed);
        self.done
            .fetch_add(u64::from(matches!(done, Ok(true))), Ordering::Relaxed);
        done
    }
}

fn open_database(dir: &DataDir, options: &DiskOptions) -> Result<Tables, OpenError> {
    let failed = |e| open_error(dir.path(), e);
    let db = Database::builder(dir.tables_dir()).max_cached_files(Some(max_open_tables()));
    let db = db
        .cache_size(options.cache_bytes)
        .worker_threads_unchecked(0)
        .open()
        .map_err(failed)?;
    let is_lost = |s: &Space| dir.has_keyspace(*s) && !db.keyspace_exists(s.name());
    if let Some(lost) = Space::ALL.into_iter().find(is_lost) {
        let what = format!("the rows of '{}' are missing", lost.name());
        return Err(OpenError::damaged(dir.path(), what));
    }
    let open = |space: Space| {
        db.keyspace(space.name(), || keyspace_options(options.compress, 0))
            .map_err(failed)
    };
    let trees = [
        open(Space::Data)?,
        open(Space::Clocks)?,
        open(Space::Hints)?,
        open(Space::Node)?,
        open(Space::Pages)?,
        open(Space::Search)?,
    ];
    let tables = Tables {
        db,
        trees,
        others: Default::default(),
        index_limit: options.index_bytes,
        enlarged_at: Default::default(),
        compress: options.compress,
        packs: AtomicBool::new(true),
        cuts: RwLock::default(),
        writing: Mutex::default(),
        failure: OnceLock::new(),
        stalled: Default::default(),
        kept_for_readers: AtomicBool::default(),
        stale: Default::default(),
        skipped_micros: Arc::default(),
        segment_bytes: options.segment_bytes,
        table_bytes: options.table_bytes,
        steps: CompactionCounters::default(),
        damage: dir.damage().clone(),
        has_met_damage: AtomicBool::default(),
    };
    manifest::sync_parent_dir(&tables.trees[0]).map_err(OpenError::io(dir.path()))?;
    tables.restore_compaction_state().map_err(failed)?;
    Ok(tables)
}

/// Returns the limit on open table files: a quarter of the process's descriptor limit, capped at fjall's default.
fn max_open_tables() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (files / 4).clamp(10, 900) as usize
}

/// Keeps fjall's default Bloom filters on all levels. Lookups of absent rows are common, since every write reads first.
fn keyspace_options(compress: bool, tree: usize) -> KeyspaceCreateOptions {
    // No compaction strategy is set here, since each merge passes its own.
    KeyspaceCreateOptions::default()
        .data_block_size_policy(BlockSizePolicy::all(block_bytes(tree)))
        .data_block_compression_policy(policies::compression(compress))
        .filter_block_partitioning_policy(policies::partitioning())
        .index_block_partitioning_policy(policies::partitioning())
}

fn encode_marker(FlushPosition { segment, sequence }: FlushPosition) -> Vec<u8> {
    [segment.to_be_bytes(), sequence.to_be_bytes()].concat()
}

fn decode_marker(raw: Bytes) -> Option<FlushPosition> {
    let mut reader = Reader::new(raw);
    let marker = FlushPosition {
        segment: reader.u64().ok()?,
        sequence: reader.u64().ok()?,
    };
    reader.finish().ok().map(|()| marker)
}

/// Checks that fjall's version file and journal exist. If they are missing, fjall silently creates a new database or journal.
fn check_files(dir: &DataDir) -> Result<(), OpenError> {
    let rows = dir.tables_dir();
    if !rows.join("version").is_file() {
        return Err(OpenError::damaged(dir.path(), "rows/version is missing"));
    }
    let log_number = |name: &str| name.strip_suffix(".jnl")?.parse::<u64>().ok();
    let logs = parse_file_names(&rows, log_number).map_err(OpenError::io(&rows))?;
    if logs.is_empty() {
        return Err(OpenError::damaged(dir.path(), "rows/0.jnl is missing"));
    }
    Ok(())
}

/// Converts a panic during opening into an error, since fjall panics on some corrupt files.
fn catch_open_panic<T>(
    dir: &DataDir,
    open: impl FnOnce() -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    catch_unwind(AssertUnwindSafe(open))
        .unwrap_or_else(|_| Err(damaged_store(dir.path(), "the database cannot be opened")))
}

/// Classifies an error from opening the database. An I/O error does not imply corruption: opening also writes, and the disk may
/// be full.
fn open_error(path: &Path, error: Error) -> OpenError {
    match error {
        Error::Locked => OpenError::InUse(path.to_owned()),
        _ if is_corruption(&error) => damaged_store(path, &describe_error(&error)),
        Error::Io(source) => OpenError::io(path)(source),
        other => OpenError::io(path)(io::Error::other(describe_error(&other))),
    }
}

/// Reports `what`, and the damaged file if a check of the store finds one.
pub(super) fn damaged_store(dir: &Path, what: &str) -> OpenError {
    OpenError::damaged(dir, StoreFileVerifier::message_with_damaged_file(dir, what))
}

fn io_cause(error: &Error) -> Option<&io::Error> {
    std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source())
        .find_map(|cause| cause.downcast_ref())
}

/// Returns whether a fjall error indicates corrupt data.
fn is_corruption(error: &Error) -> bool {
    match io_cause(error).map(io::Error::kind) {
        Some(kind) => matches!(
            kind,
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData
        ),
        None => !matches!(error, Error::Poisoned | Error::Locked),
    }
}

/// Describes an error for operators, since fjall displays only its debug form.
fn describe_error(error: &Error) -> String {
    match io_cause(error) {
        Some(cause) => cause.to_string(),
        None if is_corruption(error) => "bytes do not match their checksum".into(),
        None => "compaction failed; is the disk full or broken?".into(),
    }
}

#[cold]
fn read_error(damage: &Damage, error: &Error) -> StoreError {
    let what = format!("a table in rows/keyspaces: {}", describe_error(error));
    if is_corruption(error) || io_cause(error).is_some_and(is_data_loss) {
        damage.record_failed_read(DamagedPart::SomeTable, what)
    } else {
        StoreError::Unreachable(what.into())
    }
}

/// Converts a range to bounds that fjall accepts. A bound longer than [`MAX_ROW_KEY_BYTES`] is truncated, and its inclusivity
/// adjusted so that it selects the same keys.
fn bounds<'a>(from: &'a [u8], to: &'a [u8]) -> Option<Bounds<'a>> {
    if !to.is_empty() && from >= to {
        return None;
    }
    let truncated = |key: &'a [u8]| {
        key.get(..MAX_ROW_KEY_BYTES)
            .filter(|it| it.len() < key.len())
    };
    let start = truncated(from).map_or(Bound::Included(from), Bound::Excluded);
    let end = match to {
        [] => Bound::Unbounded,
        _ => truncated(to).map_or(Bound::Excluded(to), Bound::Included),
    };
    match (start, end) {
        (Bound::Excluded(a), Bound::Included(b)) if a == b => None,
        both => Some(both),
    }
}

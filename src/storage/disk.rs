//! The on-disk store: a write-ahead log, memtables over sorted tables, and a flush thread.
//!
//! ```text
//! write ─▶ the WAL: one frame of a segment ─▶ memtable of that segment, by the sort thread
//!                                                │ segment full: sealed, a new one begins
//!                                                ▼
//!                            flush thread: segment synced ─▶ rows, sorted ─▶ tables (synced) ─▶ memtable dropped, segment deleted
//! get, range, visit: memtables, newest first, over the tables
//! ```
//!
//! - A write returns once its frame is in the kernel, so it survives a process crash. [`Durability::Synced`] and [`Store::sync`]
//!   sync the segment without blocking other writes.
//! - Readers see batches atomically: a batch enters the memtable under one lock, and a reader snapshots the memtables and tables
//!   under that lock. Rows flushed meanwhile are identical in both.
//! - A flush writes one keyspace at a time. It is idempotent, so it is simply repeated after a crash; the segment is therefore
//!   synced first under every policy. The tables record the last flushed segment. If the later segments have a gap, the store
//!   does not open.
//! - The number of unflushed segments is bounded. At the limit writes block, which [`Store::can_write_without_stall`] reports in advance.
//! - After a failed append, sync or ingestion, the store is read-only until it is reopened.

mod background;
mod downgrade;
mod early_flush;
mod layers;
mod sorting;

use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use self::background::{lower_thread_priority, staggered};
use self::layers::{FrozenLayers, Layers, MergeIterator, UnflushedEntries, UnflushedKey};
use self::sorting::UnsortedFrames;
use super::blobs::BlobFiles;
use super::capacity::DiskCapacity;
use super::disk_options::DiskOptions;
use super::disk_waits::DiskWaits;
use super::edits::{key_of_row, one_change_per_row, row_of, split_element_row};
use super::format::{DataDir, FORMAT_VERSION, Fingerprint, OpenError, boot_id};
use super::memtable::Memtable;
use super::segment::AppendedRows;
use super::span::Span;
use super::staged::{self, Stage, StagedFile};
use super::tables::{FlushStep, Tables, damaged_store};
use super::wal::{self, RecoveredWal, SealedSegment, Wal, Writer};
use super::{
    Batch, Blobs, Change, Damage, Durability, KeyspaceSnapshot, RangeResult, RowIterator, Space,
    StagedBatch, Store, StoreError, StoreUsage, StoredKey, StoredPage, Visitor, aside, check_key,
};
use redynamo_base::timeouts::storage::{
    FLUSH_RECHECK, MERGE_INTERVAL, STAGED_FLUSH_WAIT, STORE_IDLE_AFTER,
};

/// After skipping this many elements of one key, a scan of head rows seeks to the next key.
const SKIPPED_ROWS_BEFORE_SEEK: usize = 64;

/// A [`Store`] in a data directory, with its sort, flush and merge threads.
pub struct DiskStore {
    shared: Arc<Shared>,
    blobs: Arc<BlobFiles>,
    waits: Arc<DiskWaits>,
    threads: Vec<JoinHandle<()>>,
    fingerprint: Fingerprint,
    // Declared last, so that the directory lock is released after everything else is closed.
    dir: DataDir,
}

/// State shared by the store and its background threads.
struct Shared {
    path: PathBuf,
    tables: Tables,
    wal: Wal,
    /// The memtables. Read the active one through [`Shared::current_memtables`], which first inserts queued rows.
    rows: RwLock<Layers>,
    unsorted: UnsortedFrames,
    /// The size at which a WAL segment is sealed, adjusted to the available disk space.
    segment_bytes: AtomicU64,
    /// When a WAL segment was last sealed.
    sealed_at: Mutex<Instant>,
    options: DiskOptions,
    failed: OnceLock<StoreError>,
    stopping: Mutex<bool>,
    /// Signalled when there may be a segment to flush. Used with the `stopping` mutex.
    work: Condvar,
    /// Signalled when a segment has been flushed. Used with the WAL writer lock.
    flushed: Condvar,
}

impl DiskStore {
    /// Opens the data directory at `path`, creating it if necessary.
    pub fn open(path: &Path, options: DiskOptions) -> Result<Self, OpenError> {
        let mut store = DiskStore::open_without_threads(path, options, boot_id())?;
        store.spawn("redynamo-carry", Shared::flush_loop)?;
        store.spawn("redynamo-merge", Shared::merge_loop)?;
        store.spawn("redynamo-sort", Shared::memtable_insert_loop)?;
        if aside::has_damaged_store(path).map_err(OpenError::io(path))? {
            store.begin_refill()?;
        }
        Ok(store)
    }

    /// Restores the node's metadata into the empty store that replaces a damaged one. Without it, the node would create a new
    /// cluster.
    fn begin_refill(&self) -> Result<(), OpenError> {
        let path = self.dir.path();
        self.dir.damage().set_refilling(true);
        let first = self.range(Space::Node, b"", b"", 1);
        if first.map_err(to_open_error(path))?.is_empty() {
            let rows = aside::read_node_rows(path)
                .ok_or_else(|| OpenError::damaged(path, "its file NODE cannot be read"))?;
            self.write(rows, Durability::Synced)
                .map_err(to_open_error(path))?;
        }
        Ok(())
    }

    fn open_without_threads(
        path: &Path,
        options: DiskOptions,
        boot: u128,
    ) -> Result<Self, OpenError> {
        let mut dir = DataDir::open(path)?;
        let tables = Tables::open(&dir, &options)?;
        let waits = Arc::<DiskWaits>::default();
        let blobs = BlobFiles::open(dir.ensure_blobs_dir()?, dir.damage().clone(), waits.clone())
            .map_err(OpenError::io(path))?;
        let (wal, recovered) = open_wal(&mut dir, &tables, boot)?;
        let fingerprint = dir.fingerprint()?;
        let sealed = recovered.sealed.into_iter().map(Arc::new).collect();
        let shared = Arc::new(Shared {
            path: path.to_owned(),
            tables,
            wal,
            rows: RwLock::new(Layers {
                active: Memtable::default(),
                staged: None,
                sealed,
            }),
            unsorted: UnsortedFrames::default(),
            segment_bytes: AtomicU64::new(0),
            sealed_at: Mutex::new(Instant::now()),
            options: DiskOptions {
                segments_waiting: options.segments_waiting.max(1),
                ..options
            },
            failed: OnceLock::new(),
            stopping: Mutex::new(false),
            work: Condvar::new(),
            flushed: Condvar::new(),
        });
        shared.fit_segment_size();
        Ok(DiskStore {
            shared,
            blobs: Arc::new(blobs),
            threads: Vec::new(),
            waits,
            fingerprint,
            dir,
        })
    }

    /// Validates a batch, and returns it as the directory's format logs it.
    fn prepare(&self, mut batch: Batch) -> Result<Batch, StoreError> {
        match self.dir.format() {
            FORMAT_VERSION => batch.iter_mut().for_each(Change::drop_implied_removals),
            _ => batch = one_change_per_row(batch),
        }
        batch.iter().try_for_each(Change::validate).map(|()| batch)
    }

    fn make_durable(&self, durability: Durability) -> Result<(), StoreError> {
        match durability {
            Durability::Buffered => Ok(()),
            Durability::Synced => self.sync(),
        }
    }

    fn spawn(&mut self, name: &str, body: fn(&Shared)) -> Result<(), OpenError> {
        let shared = self.shared.clone();
        let thread = thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || body(&shared));
        self.threads
            .push(thread.map_err(OpenError::io(self.dir.path()))?);
        Ok(())
    }
}

impl Store for DiskStore {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if check_key(key).is_err() {
            return Ok(None);
        }
        let known = self.shared.current_memtables().get(space, key);
        known.map_or_else(
            || {
                self.waits
                    .look_up(key, || self.shared.tables.get(space, key))
            },
            Ok,
        )
    }

    fn visit(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        for row in self.iter_range(space, from, to) {
            let (key, value) = row?;
            if visit(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn visit_heads(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        let mut from = Some(Bytes::copy_from_slice(from));
        while let Some(first) = from.take() {
            let span = Span {
                wants_only_heads: true,
                ..Span::new(Space::Data, &first, to)
            };
            let mut skipped = 0;
            for row in self.waits.iterate(|| self.shared.merged_rows(span)) {
                let (row, value) = row?;
                skipped = split_element_row(&row).map_or(0, |_| skipped + 1);
                if skipped == 0 && visit(&row, &value).is_break() {
                    break;
                }
                if skipped >= SKIPPED_ROWS_BEFORE_SEEK {
                    from = key_of_row(&row)
                        .map(|key| row_of(key, &[u8::MAX]))
                        .filter(|end| *end > row);
                    if from.is_some() {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    fn get_key(&self, head: &[u8]) -> Result<Option<StoredKey>, StoreError> {
        if check_key(head).is_err() {
            return Ok(None);
        }
        let unflushed = UnflushedKey::new(self.shared.current_memtables().newest_first(), head);
        unflushed.over(|| (self.waits).look_up(head, || self.shared.tables.get_head(head)))
    }

    fn range(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult {
        let rows = || self.shared.merged_rows(Span::new(space, from, to));
        self.waits.read(|| rows().take(limit).collect())
    }

    fn range_back(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult {
        let rows = || {
            self.shared
                .merged_rows(Span::new(space, from, to).descending())
        };
        self.waits.read(|| rows().take(limit).collect())
    }

    fn page(
        &self,
        space: Space,
        range: Range<&[u8]>,
        descends: bool,
        limit: usize,
    ) -> Result<StoredPage, StoreError> {
        let span = Span {
            descends,
            ..Span::new(space, range.start, range.end)
        };
        self.waits
            .read(|| StoredPage::from_rows(self.shared.merged_rows(span), limit))
    }

    fn iter_range(&self, space: Space, from: &[u8], to: &[u8]) -> RowIterator {
        self.waits
            .iterate(|| self.shared.merged_rows(Span::new(space, from, to)))
    }

    fn iter_range_back(&self, space: Space, from: &[u8], to: &[u8]) -> RowIterator {
        let span = Span::new(space, from, to).descending();
        self.waits.iterate(|| self.shared.merged_rows(span))
    }

    fn snapshot_keyspace(&self, space: Space) -> Result<Arc<dyn KeyspaceSnapshot>, StoreError> {
        let layers = self.shared.current_memtables();
        let tables = self.shared.tables.snapshot_keyspace(space);
        Ok(Arc::new(FrozenLayers::new(
            space,
            &layers,
            tables,
            self.waits.clone(),
        )))
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        (self.shared).append(&self.prepare(batch)?, self.is_format_raised())?;
        self.make_durable(durability)
    }

    fn stage(&self, batch: Batch) -> Result<StagedBatch, StoreError> {
        let batch = self.prepare(batch)?;
        self.shared.check_not_failed()?;
        let file = StagedFile::write(self.shared.wal.dir(), batch).map_err(|error| {
            StoreError::NoSpace(
                format!("a large change cannot be written to its staging file: {error}").into(),
            )
        })?;
        self.shared.await_flushes_for_staged();
        Ok(StagedBatch(Stage::File(Box::new(file))))
    }

    fn write_staged(
        &self,
        staged: StagedBatch,
        batch: Batch,
        durability: Durability,
    ) -> Result<(), StoreError> {
        match staged.0 {
            Stage::Plain(first) => self.write([first, batch].concat(), durability),
            Stage::File(file) => {
                self.shared.append_staged(*file, self.prepare(batch)?)?;
                self.make_durable(durability)
            }
        }
    }

    fn blobs(&self) -> Arc<dyn Blobs> {
        self.blobs.clone()
    }

    fn damage(&self) -> Arc<Damage> {
        self.dir.damage().clone()
    }

    fn await_flushes(&self, timeout: Duration) {
        self.shared.await_flush_backlog(0, timeout);
    }

    fn raise_format(&self) -> Result<(), StoreError> {
        if !self.is_format_raised() {
            let cannot = |error| StoreError::Failed(format!("{error}").into());
            self.dir.set_format(FORMAT_VERSION).map_err(cannot)?;
            tracing::info!(
                "The data directory now has format {FORMAT_VERSION}: run 'redynamo downgrade' before a return to 0.4.0"
            );
        }
        Ok(())
    }

    fn is_format_raised(&self) -> bool {
        self.dir.format() == FORMAT_VERSION
    }

    fn begin_flush(&self) {
        let mut writer = self.shared.wal.writer();
        let has_space = self.shared.rows.read().sealed.len() < self.shared.options.segments_waiting;
        if has_space && !writer.is_empty() {
            // The error can be ignored: the store records it and returns it from the next write.
            let _ = self.shared.seal_segment(&mut writer);
        }
    }

    fn has_slow_lookups(&self) -> bool {
        self.waits.is_slow()
    }

    fn has_waiting_read(&self) -> bool {
        self.waits.has_waiting_read()
    }

    fn can_write_without_stall(&self) -> bool {
        // Do not block on the WAL lock. If another thread holds it, assume that a write need not wait for a flush, although that
        // thread may itself be waiting for one.
        self.shared.wal.try_writer().is_none_or(|writer| {
            !self.shared.is_segment_full(&writer) || self.shared.can_rotate(&writer)
        })
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.shared.check_not_failed()?;
        self.shared.wal.sync().map_err(|e| {
            self.shared
                .fail(format!("the journal cannot be synced: {e}"))
        })
    }

    fn mark(&self) -> Result<Option<Bytes>, StoreError> {
        self.dir.read_mark_file()
    }

    fn set_mark(&self, value: &[u8]) -> Result<(), StoreError> {
        self.dir.set_mark(value)
    }

    fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    fn boot_id(&self) -> u128 {
        boot_id()
    }

    fn usage(&self) -> StoreUsage {
        let written = self.shared.wal.len();
        let rows = self.shared.rows.read();
        let waiting: u64 = rows.sealed.iter().map(|sealed| sealed.bytes).sum();
        let tables = self.shared.tables.usage(self.shared.capacity());
        let wal_bytes = written.saturating_add(waiting);
        StoreUsage {
            disk_bytes: tables.disk_bytes + wal_bytes + self.blobs.disk_bytes(),
            wal_bytes,
            wal_segments: rows.sealed.len() as u64 + 1,
            // Memtable rows point into their WAL frame buffers, so the two sizes are about equal.
            memtable_bytes: wal_bytes,
            flushes_pending: rows.sealed.len() as u64,
            // A failed store does not merge tables until it is reopened, so it does not report congestion.
            is_congested: tables.is_congested && self.shared.check_not_failed().is_ok(),
            ..tables
        }
    }

    fn run_maintenance(&self) -> Result<(), StoreError> {
        self.shared.check_not_failed()
    }
}

impl Drop for DiskStore {
    fn drop(&mut self) {
        *self.shared.stopping.lock() = true;
        self.shared.work.notify_all();
        self.shared.unsorted.enough.notify_all();
        self.threads.drain(..).for_each(|thread| {
            let _ = thread.join();
        });
    }
}

impl std::fmt::Debug for DiskStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskStore")
            .field("dir", &self.dir.path())
            .finish_non_exhaustive()
    }
}

impl Shared {
    fn append(&self, batch: &[Change], may_repeat: bool) -> Result<(), StoreError> {
        self.check_not_failed()?;
        let mut writer = self.wal.writer();
        if self.is_segment_full(&writer) {
            self.seal_segment(&mut writer)?;
        }
        self.queue_for_memtable(self.append_to_wal(&mut writer, batch, may_repeat)?);
        Ok(())
    }

    /// Commits a large batch that is already in its own file: starts a WAL segment that refers to it, and adopts its memtable.
    fn append_staged(&self, mut file: StagedFile, mut batch: Batch) -> Result<(), StoreError> {
        self.check_not_failed()?;
        let mut writer = self.wal.writer();
        if !writer.is_empty() {
            self.seal_segment(&mut writer)?;
        }
        batch.insert(0, file.wal_reference());
        let (rows, mut written) = (self.append_to_wal(&mut writer, &batch, false)?, Vec::new());
        rows.read(|space, row| written.push((space, row)))
            .map_err(|e| self.fail(format!("cannot read the journal's rows: {e}")))?;
        self.wal.add_staged_bytes(&mut writer, file.bytes);
        file.memtable.put_all(written.into_iter().skip(1));
        let mut layers = self.current_memtables_mut();
        (layers.active, layers.staged) = (file.memtable, Some(file.number));
        Ok(())
    }

    fn append_to_wal(
        &self,
        writer: &mut Writer,
        batch: &[Change],
        may_repeat: bool,
    ) -> Result<AppendedRows, StoreError> {
        self.wal
            .append(writer, batch, may_repeat)
            .map_err(|e| self.fail(format!("the journal cannot be written: {e}")))
    }

    /// Waits until the flush backlog has capacity for two more WAL segments, which committing a large batch may add, so that
    /// other writers do not stall. Gives up after `STAGED_FLUSH_WAIT`.
    fn await_flushes_for_staged(&self) {
        let most = self.options.segments_waiting.saturating_sub(2);
        self.await_flush_backlog(most, STAGED_FLUSH_WAIT);
    }

    /// Blocks until at most `most` WAL segments remain to be flushed, the store fails, or `timeout` elapses.
    fn await_flush_backlog(&self, most: usize, timeout: Duration) {
        let must_wait = || self.rows.read().sealed.len() > most && self.check_not_failed().is_ok();
        if must_wait() {
            let mut writer = self.wal.writer();
            self.flushed
                .wait_while_for(&mut writer, |_| must_wait(), timeout);
        }
    }

    fn is_segment_full(&self, writer: &Writer) -> bool {
        writer.len() >= staggered(self.segment_bytes.load(Ordering::Relaxed), writer.salt())
    }

    fn can_rotate(&self, writer: &Writer) -> bool {
        writer.has_spare() && self.rows.read().sealed.len() < self.options.segments_waiting
    }

    /// Hands the current WAL segment to the flush thread and starts a new one. Blocks while too many segments await flushing.
    fn seal_segment(&self, writer: &mut MutexGuard<'_, Writer>) -> Result<(), StoreError> {
        while self.rows.read().sealed.len() >= self.options.segments_waiting {
            self.check_not_failed()?;
            self.flushed.wait(writer);
        }
        self.check_not_failed()?;
        let (marker, bytes) = self
            .wal
            .rotate(writer)
            .map_err(|e| self.fail(format!("cannot start a new journal segment: {e}")))?;
        let mut layers = self.current_memtables_mut();
        let memtable = Arc::new(std::mem::take(&mut layers.active));
        let staged = layers.staged.take();
        layers.sealed.push(Arc::new(SealedSegment {
            marker,
            memtable,
            bytes,
            staged,
        }));
        drop(layers);
        *self.sealed_at.lock() = Instant::now();
        drop(self.stopping.lock());
        self.work.notify_all();
        Ok(())
    }

    /// Returns the rows of `span` from a consistent snapshot of the memtables and tables.
    fn merged_rows(&self, span: Span) -> MergeIterator {
        let memtables = self.current_memtables();
        let entries = UnflushedEntries::new(memtables.newest_first(), span);
        let snapshot = self.tables.snapshot();
        drop(memtables);
        entries.over(|span| self.tables.rows(&snapshot, span))
    }

    /// Runs the flush thread, which prepares a spare WAL segment and flushes the oldest sealed one to the tables.
    fn flush_loop(&self) {
        lower_thread_priority();
        while let Some(oldest) = self.await_flush_work() {
            let done = catch_unwind(AssertUnwindSafe(|| self.flush_one(oldest.as_deref())))
                .unwrap_or_else(|_| Err("flushing rows to tables panicked".into()));
            if let Err(reason) = done {
                self.fail(format!("rows cannot be written into tables: {reason}"));
                return self.notify_flushed();
            }
        }
    }

    /// Waits for work. Returns a segment to flush, `Some(None)` if only a spare segment is needed, or `None` if the store is
    /// closing.
    fn await_flush_work(&self) -> Option<Option<Arc<SealedSegment>>> {
        let mut stopping = self.stopping.lock();
        loop {
            if *stopping {
                return None;
            }
            let oldest = self.rows.read().sealed.first().cloned();
            if oldest.is_some() && !self.tables.is_merging_behind() {
                return Some(oldest);
            }
            match self.wal.try_writer().map(|writer| writer.has_spare()) {
                Some(false) => return Some(None),
                Some(true) if oldest.is_none() => self.work.wait(&mut stopping),
                _ => drop(self.work.wait_for(&mut stopping, FLUSH_RECHECK)),
            }
        }
    }

    fn flush_one(&self, oldest: Option<&SealedSegment>) -> Result<(), String> {
        let text = |error: io::Error| error.to_string();
        self.wal.ensure_spare_segment().map_err(text)?;
        let Some(oldest) = oldest else { return Ok(()) };
        self.wal
            .sync_through(oldest.marker)
            .map_err(|e| format!("the journal cannot be synced: {e}"))?;
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let step = FlushStep::new(from, oldest.bytes, self.capacity());
            next = (self.tables).ingest_step(&oldest.memtable, oldest.marker, &step)?;
            if next.is_some() && !self.await_room_for_flush_step() {
                return Ok(());
            }
        }
        // Keep the memtable in a variable, so that it is freed outside the lock.
        let gone = self.rows.write().sealed.remove(0);
        self.wal.remove(gone.marker.segment).map_err(text)?;
        self.notify_flushed();
        let staged = gone.staged.map(|it| staged::path_of(self.wal.dir(), it));
        staged.map_or(Ok(()), std::fs::remove_file).map_err(text)
    }

    /// Returns false if the store is closing. The flush is then repeated when it opens.
    fn await_room_for_flush_step(&self) -> bool {
        let must_wait = || {
            self.check_not_failed().is_ok()
                && (self.tables.is_merging_behind()
                    || self.tables.awaits_reclaimed_space(self.capacity()))
        };
        let mut stopping = self.stopping.lock();
        while !*stopping && must_wait() {
            self.work.wait_for(&mut stopping, FLUSH_RECHECK);
        }
        !*stopping
    }

    /// Runs the merge thread, which merges tables and reclaims disk space until the store closes.
    fn merge_loop(&self) {
        lower_thread_priority();
        let mut checked_at = Instant::now();
        let mut written = 0;
        let mut checked_len = 0;
        while self.sleep_until_merge_check() && self.check_not_failed().is_ok() {
            let before = std::mem::replace(&mut written, self.wal.writer().len());
            if before == written && checked_len != written {
                checked_len = written;
                self.seal_if_mostly_tombstones();
            }
            self.seal_if_large_for_its_tables();
            if checked_at.elapsed() >= STORE_IDLE_AFTER {
                checked_at = Instant::now();
                self.seal_to_reclaim_disk();
            }
            if let Err(reason) = self.compact() {
                self.fail(format!("tables cannot be merged: {reason}"));
                return self.notify_flushed();
            }
        }
    }

    fn fit_segment_size(&self) {
        let fitting = self.capacity().target_file_bytes();
        let bytes = fitting.min(self.options.segment_bytes);
        self.segment_bytes.store(bytes, Ordering::Relaxed);
    }

    fn compact(&self) -> Result<(), String> {
        self.fit_segment_size();
        let busy = || self.sealed_at.lock().elapsed() < STORE_IDLE_AFTER;
        self.tables
            .compact(&|| self.capacity(), &|| *self.stopping.lock(), &busy)
    }

    /// Returns the free and total disk space, or unlimited space if the query fails.
    fn capacity(&self) -> DiskCapacity {
        let disk = DiskCapacity::measure(&self.path).unwrap_or(DiskCapacity {
            free: u64::MAX,
            size: u64::MAX,
        });
        disk.without_others_files(self.tables.disk_bytes())
    }

    /// Sleeps until the next merge check. Returns false if the store is closing.
    fn sleep_until_merge_check(&self) -> bool {
        let mut stopping = self.stopping.lock();
        if !*stopping {
            self.work.wait_for(&mut stopping, MERGE_INTERVAL);
        }
        !*stopping
    }

    fn notify_flushed(&self) {
        // Take the WAL lock to avoid a lost wakeup: a waiter holds it between its check and its wait.
        drop(self.wal.writer());
        self.flushed.notify_all();
    }

    fn check_not_failed(&self) -> Result<(), StoreError> {
        self.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    fn fail(&self, reason: String) -> StoreError {
        let error = self
            .failed
            .get_or_init(|| StoreError::Failed(reason.into()));
        self.flushed.notify_all();
        error.clone()
    }
}

fn to_open_error(dir: &Path) -> impl FnOnce(StoreError) -> OpenError + '_ {
    move |error| match error {
        StoreError::Damaged(what) => damaged_store(dir, &what),
        other => OpenError::io(dir)(io::Error::other(other)),
    }
}

/// Creates the WAL of a new data directory, or recovers the existing one.
fn open_wal(
    dir: &mut DataDir,
    tables: &Tables,
    boot: u128,
) -> Result<(Wal, RecoveredWal), OpenError> {
    let place = dir.wal_dir();
    let recovered = if dir.is_fresh() {
        dir.recreate_wal_dir()?;
        RecoveredWal::none()
    } else {
        let marker = tables.flush_position().map_err(to_open_error(dir.path()))?;
        wal::recover(&place, marker, boot)?
    };
    if recovered.has_lost_end {
        dir.damage().note_lost_wal_tail();
    }
    if let Some(notice) = &recovered.notice {
        tracing::warn!("{}: {notice}", dir.path().display());
    }
    let begun = Wal::open(&place, boot, &recovered).map_err(OpenError::io(&place))?;
    dir.install_format_file()?;
    if recovered.flushed {
        tables
            .rewrite_manifests()
            .map_err(|e| OpenError::io(dir.path())(io::Error::other(e)))?;
    }
    recovered
        .remove_obsolete_files()
        .map_err(OpenError::io(&place))?;
    Ok((begun, recovered))
}

#[cfg(test)]
mod crashes;
#[cfg(test)]
mod key_tests;
#[cfg(test)]
mod tests;

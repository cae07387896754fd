//! The write-ahead log (WAL): segment files that hold all writes in order until they are flushed to tables. Its directory and
//! metrics are called `journal`.
//!
//! Each batch is one frame and one `write(2)`, so it survives a process crash once [`Wal::append`] returns. [`Wal::sync`] makes
//! it survive a power failure, without blocking appends. A segment and its directory entry are synced before its first frame is
//! written, in advance if possible ([`Wal::ensure_spare_segment`]).
//!
//! Recovery ([`recover`]) distinguishes three cases:
//!
//! - *A torn tail*: no valid frame follows the invalid data. The tail was never acknowledged, or was unsynced at a power cut, and
//!   is truncated. If it has the length of a full frame it may be corruption instead, so the node is notified that it may have
//!   lost a write.
//! - *A gap in the unsynced tail*: pages reach the disk in any order, so valid frames may follow a gap. If the machine has
//!   rebooted and no later frame records the missing one as synced, the log is truncated at the gap.
//! - *Corruption*: all other cases. The store refuses to open, since it would lose acknowledged writes.
//!
//! After a failed append or sync, the file is left unchanged for recovery to read. That data may exist only in the page cache:
//! Linux marks pages clean after a failed sync, and the next sync skips them. Recovery therefore rewrites the data before syncing
//! it, unless the machine has rebooted and the data came from the disk.
//!
//! This write-ahead log replaces fjall's write path, which costs 2.5 to 5 µs a row, syncs under the lock that all
//! writes need, sleeps in the caller under back-pressure, and silently truncates its log at the first bad frame.

mod repeats;

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};

use self::repeats::RepeatFinder;
use super::Change;
use super::damage::is_data_loss;
use super::file_check::BadFile;
use super::format::{OpenError, parse_file_names, sync_dir};
use super::memtable::Memtable;
use super::segment::{self, AppendedRows, HEADER_BYTES, Header};
use super::staged;
use redynamo_base::metrics;

/// The size of the buffers in which frames are encoded. A larger frame gets its own buffer.
const BLOCK_BYTES: usize = 1024 * 1024;

/// The WAL position up to which all rows have been flushed to tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct FlushPosition {
    /// The last segment whose rows are all in tables.
    pub(crate) segment: u64,
    /// The sequence number of the last frame in `segment`.
    pub(crate) sequence: u64,
}

pub(super) struct Wal {
    dir: PathBuf,
    boot: u128,
    writer: Mutex<Writer>,
    /// Whether an fsync has failed. This stays set, because a later fsync would report success without writing the lost data. The
    /// mutex is held during each sync, so that no sync returns while an earlier one is still writing its files.
    sync_failed: Mutex<bool>,
    synced: AtomicU64,
    /// The size of the active segment, readable without the append lock.
    len: AtomicU64,
}

/// The active WAL segment and the other state needed for appending, protected by the append lock.
pub(super) struct Writer {
    segment: Segment,
    len: u64,
    sequence: u64,
    next_number: u64,
    spare: Option<Segment>,
    /// Full segments that no sync has covered yet, oldest first.
    unsynced: Vec<Segment>,
    block: BytesMut,
}

struct Segment {
    file: Arc<File>,
    number: u64,
    salt: u64,
    /// The size of the file, without that of a staged batch.
    file_len: u64,
    repeats: RepeatFinder,
}

/// A full or recovered WAL segment that awaits flushing.
#[derive(Debug)]
pub(super) struct SealedSegment {
    /// The WAL position at the end of this segment.
    pub(crate) marker: FlushPosition,
    pub(crate) memtable: Arc<Memtable>,
    /// The segment's size on disk.
    pub(crate) bytes: u64,
    /// The id of the separate file of a large batch, if this segment starts with a reference to one.
    pub(crate) staged: Option<u64>,
}

impl Wal {
    /// Opens the WAL in `dir` for writing, with a new segment after those that [`recover`] found.
    pub(crate) fn open(dir: &Path, boot: u128, found: &RecoveredWal) -> io::Result<Wal> {
        let writer = Writer {
            segment: Segment::create(dir, found.next_number, boot)?,
            len: HEADER_BYTES as u64,
            sequence: found.last,
            next_number: found.next_number.saturating_add(1),
            spare: None,
            unsynced: Vec::new(),
            block: BytesMut::new(),
        };
        Ok(Wal {
            dir: dir.to_owned(),
            boot,
            len: AtomicU64::new(writer.len),
            writer: Mutex::new(writer),
            sync_failed: Mutex::new(false),
            synced: AtomicU64::new(found.last),
        })
    }

    /// Bytes in the segment that is being written.
    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }

    /// Takes the append lock.
    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock()
    }

    /// Takes the append lock if it is free.
    pub(crate) fn try_writer(&self) -> Option<MutexGuard<'_, Writer>> {
        self.writer.try_lock()
    }

    /// Appends a frame, to which later ones may refer if `may_repeat`. After an error, recovery may or may not find the frame.
    pub(crate) fn append(
        &self,
        writer: &mut Writer,
        changes: &[Change],
        may_repeat: bool,
    ) -> io::Result<AppendedRows> {
        let repeats = writer.segment.repeats.find(changes);
        let len = segment::frame_len(changes, &repeats);
        if writer.block.capacity() < len {
            writer.block = BytesMut::with_capacity(len.max(BLOCK_BYTES));
        }
        let (salt, sequence) = (writer.segment.salt, writer.sequence.saturating_add(1));
        let synced = self.synced.load(Ordering::Acquire);
        segment::put_frame(
            &mut writer.block,
            salt,
            sequence,
            synced,
            (changes, &repeats),
        );
        let frame = writer.block.split().freeze();
        (&*writer.segment.file).write_all(&frame)?;
        let segment = &mut writer.segment;
        if may_repeat {
            (segment.repeats).add_frame((&frame, segment.file_len), changes, &repeats);
        }
        segment.file_len = segment.file_len.saturating_add(len as u64);
        writer.sequence = sequence;
        writer.len = writer.len.saturating_add(len as u64);
        self.len.store(writer.len, Ordering::Relaxed);
        let encoded = frame.slice(segment::FRAME_HEADER_BYTES.min(frame.len())..);
        Ok(AppendedRows { encoded, repeats })
    }

    /// Switches to the spare segment or a new one. Returns the end position and size of the previous segment.
    pub(crate) fn rotate(&self, writer: &mut Writer) -> io::Result<(FlushPosition, u64)> {
        let next = match writer.spare.take() {
            Some(spare) => spare,
            None => Segment::create(&self.dir, writer.next_segment_number(), self.boot)?,
        };
        let full = std::mem::replace(&mut writer.segment, next);
        let bytes = std::mem::replace(&mut writer.len, HEADER_BYTES as u64);
        let marker = FlushPosition {
            segment: full.number,
            sequence: writer.sequence,
        };
        writer.unsynced.push(full);
        self.len.store(writer.len, Ordering::Relaxed);
        Ok((marker, bytes))
    }

    /// Creates the next segment in advance, unless a spare one exists.
    pub(crate) fn ensure_spare_segment(&self) -> io::Result<()> {
        self.reserve_spare_number()
            .map_or(Ok(()), |number| self.create_spare(number))
    }

    /// Allocates a number for the next WAL segment, so that its file can be created in advance. Returns `None` if such a spare
    /// segment already exists.
    fn reserve_spare_number(&self) -> Option<u64> {
        let mut writer = self.writer.lock();
        writer.spare.is_none().then(|| writer.next_segment_number())
    }

    /// Creates the next segment's file without holding the append lock, so that appends continue.
    fn create_spare(&self, number: u64) -> io::Result<()> {
        let spare = Segment::create(&self.dir, number, self.boot)?;
        let mut writer = self.writer.lock();
        if writer.segment.number < number && writer.spare.is_none() {
            writer.spare = Some(spare);
            return Ok(());
        }
        drop(writer);
        // A concurrent rotation has created a later segment. Discard this one, since segments must be used in numeric order.
        self.remove(number)
    }

    /// Syncs all frames appended before this call.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut failed = self.sync_failed.lock();
        let mut writer = self.writer.lock();
        let mut files: Vec<_> = writer.unsynced.drain(..).map(|full| full.file).collect();
        files.push(writer.segment.file.clone());
        let (upto, began) = (writer.sequence, Instant::now());
        drop(writer);
        if self.sync_files(&mut failed, &files, upto)? {
            metrics::SYNC_DURATION.note(0, began.elapsed());
        }
        Ok(())
    }

    /// Syncs and closes the sealed segments up to `marker`.
    pub(crate) fn sync_through(&self, marker: FlushPosition) -> io::Result<()> {
        let mut failed = self.sync_failed.lock();
        let mut writer = self.writer.lock();
        let covered = |full: &mut Segment| full.number <= marker.segment;
        let segments = writer.unsynced.extract_if(.., covered);
        let files: Vec<_> = segments.map(|full| full.file).collect();
        drop(writer);
        self.sync_files(&mut failed, &files, marker.sequence)
            .map(drop)
    }

    /// Syncs the files that hold the frames up to `upto`. Returns false if they were already synced.
    fn sync_files(&self, failed: &mut bool, files: &[Arc<File>], upto: u64) -> io::Result<bool> {
        if upto <= self.synced.load(Ordering::Acquire) {
            return Ok(false);
        }
        if *failed {
            return Err(io::Error::other(
                "an earlier fsync of the journal has failed",
            ));
        }
        let done = files.iter().try_for_each(|file| file.sync_data());
        *failed = done.is_err();
        done?;
        self.synced.store(upto, Ordering::Release);
        Ok(true)
    }

    /// Counts the `bytes` of a large batch's separate file towards the size of the active segment.
    pub(crate) fn add_staged_bytes(&self, writer: &mut Writer, bytes: u64) {
        writer.len = writer.len.saturating_add(bytes);
        self.len.store(writer.len, Ordering::Relaxed);
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Deletes a flushed or unused segment.
    pub(crate) fn remove(&self, number: u64) -> io::Result<()> {
        fs::remove_file(path_of(&self.dir, number))
    }
}

impl Writer {
    /// Bytes in the segment that is being written.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns the random number of the segment that is being written.
    pub(crate) fn salt(&self) -> u64 {
        self.segment.salt
    }

    /// Whether the segment that is being written has no frame yet.
    pub fn is_empty(&self) -> bool {
        self.len == HEADER_BYTES as u64
    }

    /// Returns whether the next segment has already been created.
    pub(crate) fn has_spare(&self) -> bool {
        self.spare.is_some()
    }

    /// Redirects writes to `file`, to simulate a failing disk in tests.
    #[cfg(test)]
    pub(crate) fn redirect_writes_to(&mut self, file: File) {
        self.segment.file = Arc::new(file);
    }

    fn next_segment_number(&mut self) -> u64 {
        self.next_number = self.next_number.saturating_add(1);
        self.next_number.saturating_sub(1)
    }
}

impl Segment {
    fn create(dir: &Path, number: u64, boot: u128) -> io::Result<Segment> {
        let salt = RandomState::new().hash_one(number);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .open(path_of(dir, number))?;
        file.write_all(&Header { number, salt, boot }.encode())?;
        file.sync_all()?;
        sync_dir(dir)?;
        let file = Arc::new(file);
        Ok(Segment {
            file,
            number,
            salt,
            file_len: HEADER_BYTES as u64,
            repeats: RepeatFinder::default(),
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct RecoveredWal {
    /// The non-empty unflushed segments, oldest first.
    pub(crate) sealed: Vec<SealedSegment>,
    /// The sequence number of the last recovered frame.
    last: u64,
    next_number: u64,
    /// The files to delete once a new segment exists.
    obsolete: Vec<PathBuf>,
    /// Whether `obsolete` includes segments that were already flushed to tables. Once these are deleted, the tables hold the only
    /// copy of their rows.
    pub(crate) flushed: bool,
    /// Recovery discarded a full-length but corrupt last frame.
    pub(crate) has_lost_end: bool,
    /// A warning to log for the operator.
    pub(crate) notice: Option<String>,
}

impl RecoveredWal {
    /// Returns the recovery result for a new write-ahead log, which has nothing to replay.
    pub(crate) fn none() -> RecoveredWal {
        RecoveredWal {
            next_number: 1,
            ..RecoveredWal::default()
        }
    }

    /// Deletes the obsolete files, such as flushed and empty segments.
    pub(crate) fn remove_obsolete_files(&self) -> io::Result<()> {
        self.obsolete.iter().try_for_each(fs::remove_file)
    }
}

/// A segment file read during recovery.
struct FoundSegment {
    path: PathBuf,
    header: Header,
    raw: Bytes,
}

impl FoundSegment {
    /// Makes the first `end` bytes durable even if an earlier sync failed. They are rewritten in place, which needs no disk space
    /// and is safe to interrupt.
    fn rewrite_durably(&self, end: usize, boot: u128) -> io::Result<()> {
        let file = File::options().write(true).open(&self.path)?;
        if self.header.boot == boot {
            file.write_all_at(self.raw.get(..end).unwrap_or(&self.raw), 0)?;
        }
        file.sync_data()
    }
}

/// The position of the first missing or invalid frame.
#[derive(Clone, Copy)]
struct Gap {
    segment: usize,
    at: usize,
    /// The sequence number of the first missing frame.
    missing: u64,
}

/// Replays the WAL in `dir`, truncates an incomplete tail and syncs the rest, as the module header describes. `marker` is the
/// position already flushed to tables.
pub(super) fn recover(
    dir: &Path,
    marker: FlushPosition,
    boot: u128,
) -> Result<RecoveredWal, OpenError> {
    let mut recovered = RecoveredWal {
        last: marker.sequence,
        next_number: marker.segment,
        ..RecoveredWal::none()
    };
    let segments = find_segments(dir, marker, &mut recovered)?;
    let mut gap = None;
    for (segment, found) in segments.iter().enumerate() {
        let (sealed, at) = replay(dir, found, &mut recovered.last).map_err(|error| {
            if error.raw_os_error().is_some() && !is_data_loss(&error) {
                return OpenError::io(dir)(error);
            }
            let name = name_of(found.header.number);
            damage_error(dir, format!("rows in {name} of the journal: {error}"))
        })?;
        if at == HEADER_BYTES {
            recovered.obsolete.push(found.path.clone());
        } else {
            recovered.sealed.push(sealed);
        }
        if at < found.raw.len() {
            recovered.has_lost_end = segment::is_corrupt_frame(&found.raw, at, found.header.salt);
            gap = Some(Gap {
                segment,
                at,
                missing: recovered.last.saturating_add(1),
            });
            break;
        }
    }
    if let Some(gap) = gap {
        recovered.notice = check_truncatable(dir, &segments, gap, boot)?;
        truncate_at_gap(&segments, gap).map_err(OpenError::io(dir))?;
    }
    let kept = gap.map_or(segments.len(), |gap| gap.segment + 1);
    for (segment, found) in segments.iter().take(kept).enumerate() {
        let end = gap
            .filter(|gap| gap.segment == segment)
            .map_or(found.raw.len(), |gap| gap.at);
        found
            .rewrite_durably(end, boot)
            .map_err(OpenError::io(&found.path))?;
    }
    sync_dir(dir).map_err(OpenError::io(dir))?;
    let committed: Vec<u64> = recovered.sealed.iter().filter_map(|it| it.staged).collect();
    let unnamed = staged::uncommitted_files(dir, &committed).map_err(OpenError::io(dir))?;
    recovered.obsolete.extend(unnamed);
    Ok(recovered)
}

/// Reads the unflushed segments, oldest first.
fn find_segments(
    dir: &Path,
    marker: FlushPosition,
    recovered: &mut RecoveredWal,
) -> Result<Vec<FoundSegment>, OpenError> {
    let mut segments = Vec::new();
    for (number, path) in segment_files(dir).map_err(read_error(dir, dir))? {
        recovered.next_number = recovered.next_number.max(number);
        if number <= marker.segment {
            recovered.flushed = true;
            recovered.obsolete.push(path);
            continue;
        }
        let raw = Bytes::from(fs::read(&path).map_err(read_error(dir, &path))?);
        match Header::read(&raw) {
            Ok(header) if header.number == number => {
                segments.push(FoundSegment { path, header, raw })
            }
            // The segment's creation was interrupted. It holds no frames, since the header is synced first.
            Err(_) if raw.len() <= HEADER_BYTES => recovered.obsolete.push(path),
            _ => {
                let what = format!("{} of the journal has no valid header", name_of(number));
                return Err(damage_error(dir, what));
            }
        }
    }
    recovered.next_number = recovered.next_number.saturating_add(1);
    if segments.is_empty() {
        Err(damage_error(dir, "the journal is missing"))
    } else {
        Ok(segments)
    }
}

/// Replays a segment's consecutive frames after sequence number `last`. Also returns the offset at which they end.
fn replay(dir: &Path, found: &FoundSegment, last: &mut u64) -> io::Result<(SealedSegment, usize)> {
    let mut memtable = Memtable::default();
    let mut at = HEADER_BYTES;
    let (mut staged, mut staged_bytes) = (None, Ok(0));
    while let Some(frame) = segment::frame_at(&found.raw, at, found.header.salt) {
        if frame.sequence != last.saturating_add(1) {
            break;
        }
        let earlier = |range: Range<usize>| (range.end <= at).then(|| found.raw.slice(range));
        segment::read_rows_and_repeats(&frame.rows, earlier, |space, row| {
            match staged::referenced_file(space, &row) {
                Some(number) => {
                    staged = Some(number);
                    staged_bytes = staged::replay(dir, number, &mut memtable);
                }
                None => memtable.put(space, row),
            }
        })
        .map_err(io::Error::other)?;
        *last = frame.sequence;
        at = at.saturating_add(frame.len);
    }
    let sealed = SealedSegment {
        marker: FlushPosition {
            segment: found.header.number,
            sequence: *last,
        },
        memtable: Arc::new(memtable),
        bytes: at as u64 + staged_bytes?,
        staged,
    };
    Ok((sealed, at))
}

/// Checks that recovery may truncate the WAL at `gap`, where its sequence of valid frames breaks off. Returns a warning if
/// truncation discards valid frames after that point.
fn check_truncatable(
    dir: &Path,
    segments: &[FoundSegment],
    gap: Gap,
    boot: u128,
) -> Result<Option<String>, OpenError> {
    let (mut frames, mut synced, mut at) = (0u64, 0, gap.at);
    for found in segments.iter().skip(gap.segment) {
        while let Some((begin, frame)) = segment::find_frame(&found.raw, at, found.header.salt) {
            at = begin.saturating_add(frame.len);
            (frames, synced) = (frames + 1, frame.synced.max(synced));
        }
        at = HEADER_BYTES;
    }
    let Some(found) = segments.get(gap.segment).filter(|_| frames > 0) else {
        return Ok(None);
    };
    let name = name_of(found.header.number);
    let at = gap.at;
    if found.header.boot == boot || synced >= gap.missing {
        let what = format!(
            "{name} of the journal, byte {at}: a corrupt record is followed by valid records"
        );
        return Err(damage_error(dir, what));
    }
    Ok(Some(format!(
        "{name} of the journal ends at byte {at}: {frames} writes after that point had not been synced when the machine stopped"
    )))
}

/// Truncates the WAL at `gap`, where a frame is missing. Later segments are deleted first, newest to oldest, so that the next
/// recovery finds the same gap if this one is interrupted.
fn truncate_at_gap(segments: &[FoundSegment], gap: Gap) -> io::Result<()> {
    for found in segments.iter().skip(gap.segment + 1).rev() {
        fs::remove_file(&found.path)?;
    }
    if let Some(found) = segments.get(gap.segment) {
        let file = File::options().write(true).open(&found.path)?;
        file.set_len(gap.at as u64)?;
    }
    Ok(())
}

fn damage_error(dir: &Path, what: impl Into<String>) -> OpenError {
    OpenError::damaged(dir.parent().unwrap_or(dir), what)
}

fn read_error<'a>(dir: &'a Path, path: &'a Path) -> impl FnOnce(io::Error) -> OpenError + 'a {
    move |error| BadFile::error_mapper(path)(error).into_open_error(dir.parent().unwrap_or(dir))
}

fn segment_files(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = parse_file_names(dir, |name| {
        Some((name.strip_prefix("segment-")?.parse().ok()?, dir.join(name)))
    })?;
    files.sort_unstable();
    Ok(files)
}

fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(name_of(number))
}

fn name_of(number: u64) -> String {
    format!("segment-{number:012}")
}

#[cfg(test)]
mod tests;

//! The data directory: its format version, lock, fingerprint and `MARK` file.
//!
//! ```text
//! FORMAT      text: magic, format version, creating program version, checksum
//! LOCK        held while a process uses the directory; its inode is part of the fingerprint
//! MARK        a value for detecting data loss: magic, version, length, value, xxh3 of these fields
//! journal/    WAL segments that are not flushed to tables yet
//! rows/       sorted tables
//! blobs/      large values
//! NODE, damaged/   see `aside`
//! FORMAT.loading, redynamo-load/   replaces FORMAT while Redis' files are loaded; the importer's state
//! backups/    backups, by name
//! ```
//!
//! The directory may also hold other files, such as a configuration, a log or Redis' data files. They are never modified.
//!
//! A directory is created in this order: `LOCK`, `FORMAT.new`, `rows/`, `blobs/`, `journal/`, and finally `FORMAT.new` is renamed
//! to `FORMAT`. A directory without `FORMAT` thus holds no data, and an interrupted creation is simply repeated. Format 1 is
//! refused. Format 2 has one tree per keyspace, and formats before 4 lack pages, blobs and staged batches. Format 5 adds
//! checkpoints and their notes, intents, JSON, Bloom filters and trees with larger blocks. Format 6 adds edit lists in the log and
//! packed keys and their blocks in the tables; rows of format 5 stay valid beside them, so nothing is converted. An upgrade replaces
//! `FORMAT` as its last action, before any write in the new format. Files are replaced by writing and syncing a new file, renaming it,
//! and syncing the directory.

use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::damage::is_data_loss;
use super::file_check::{BadFile, check_small_file};
use super::{Damage, Space, StoreError, aside};
use redynamo_base::codec::Reader;

/// The data format that this version writes. Increment it for any on-disk change that an older version would misread.
pub const FORMAT_VERSION: u32 = 6;

/// The format of release 0.4.0. An upgraded directory keeps it until it is [raised](super::Store::raise_format).
pub const FORMER_FORMAT: u32 = 5;

/// The oldest format that this program migrates.
const OLDEST_FORMAT: u32 = 2;

const FORMAT: &str = "FORMAT";
const FORMAT_NEW: &str = "FORMAT.new";
const FORMAT_LOADING: &str = "FORMAT.loading";
const LOAD_STATE: &str = "redynamo-load";
const LOCK: &str = "LOCK";
const MARK: &str = "MARK";
const MARK_NEW: &str = "MARK.new";
pub(super) const ROWS: &str = "rows";
const WAL: &str = "journal";
const BLOBS: &str = "blobs";
/// The first format with pages and blobs.
const PAGES_FORMAT: u32 = 4;
/// The subdirectory for backups.
pub const BACKUPS: &str = "backups";
/// The store's file and directory names. If one exists without the `FORMAT` file, the data directory's creation was interrupted,
/// or it is damaged or belongs to another program.
const CONTENT_FILES: [&str; 4] = [ROWS, WAL, MARK, BLOBS];
/// The files and folders that make up a store.
pub(super) const STORE_FILES: [&str; 5] = [FORMAT, MARK, ROWS, WAL, BLOBS];

const FORMAT_MAGIC: &str = "redynamo data directory";
const MARK_MAGIC: u32 = 0x5244_4d4b;
const MARK_VERSION: u8 = 1;

/// Why a data directory cannot be opened. Each error displays as one line.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory is already open in this or another process.
    #[error("{} is in use by another process: stop that one, or choose another 'dir'", .0.display())]
    InUse(PathBuf),
    /// The directory has no `FORMAT` file, but contains an entry that the store would overwrite.
    #[error(
        "{} is not a redynamo data directory, but contains the reserved name '{name}'; choose another directory, or restore its FORMAT file",
        .dir.display()
    )]
    NotOurs {
        dir: PathBuf,
        /// The name of the existing file or directory that creating a store would overwrite.
        name: &'static str,
    },
    /// The directory has a newer format than this version supports.
    #[error("{} has data format {found}; this program knows up to {FORMAT_VERSION}", .dir.display())]
    UnknownFormat {
        dir: PathBuf,
        /// The version in the `FORMAT` file.
        found: u32,
    },
    /// The directory's format is too old to migrate.
    #[error(
        "{} has data format {found}, which this program no longer reads; start a version that writes format {OLDEST_FORMAT} on it once",
        .dir.display()
    )]
    ObsoleteFormat {
        dir: PathBuf,
        /// The version in the `FORMAT` file.
        found: u32,
    },
    /// A file in the directory is missing or corrupt.
    #[error("{} is damaged: {what}", .dir.display())]
    Damaged { dir: PathBuf, what: String },
    #[error("{}: {source}", .path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl OpenError {
    pub(crate) fn damaged(dir: &Path, what: impl Into<String>) -> Self {
        OpenError::Damaged {
            dir: dir.to_owned(),
            what: what.into(),
        }
    }

    /// Returns a function that attaches `path` to an I/O error.
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + '_ {
        |source| OpenError::Io {
            path: path.to_owned(),
            source,
        }
    }
}

/// Identifies the physical location of a data directory: a hash of the machine id, the device number and the lock file's inode.
/// Copying or restoring the directory changes it. A spurious change (a device renumbered at boot) only costs a new actor id and a
/// catch-up with the other replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(pub u128);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Returns the kernel's boot id, or 0 if it is unavailable.
pub(crate) fn boot_id() -> u128 {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let digits: String = text.trim().chars().filter(|c| *c != '-').collect();
    u128::from_str_radix(&digits, 16).unwrap_or(0)
}

/// A locked data directory. No other process can open it until this value is dropped.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    lock: File,
    fresh: bool,
    version: AtomicU32,
    /// Serializes updates of the `MARK` and `FORMAT` files, each of which has one temporary file.
    marking: Mutex<()>,
    damage: Arc<Damage>,
}

impl Drop for DataDir {
    /// Unlocks explicitly. Closing is not enough, since a forked child shares the descriptor until it calls `exec`.
    fn drop(&mut self) {
        if let Err(error) = self.lock.unlock() {
            tracing::warn!(
                "{} stays locked until this process ends: {error}",
                self.path.display()
            );
        }
    }
}

impl DataDir {
    /// Opens the data directory at `path`, or starts to create it. If it [`is_fresh`](Self::is_fresh), call
    /// [`install_format_file`](Self::install_format_file) after creating its contents.
    pub(crate) fn open(path: &Path) -> Result<Self, OpenError> {
        fs::create_dir_all(path).map_err(OpenError::io(path))?;
        if !aside::is_replacement_requested(path) {
            check_no_foreign_files(path)?;
        }
        let lock = take_lock(path)?;
        if aside::is_replacement_requested(path) {
            aside::move_damaged_store(path).map_err(OpenError::io(path))?;
        }
        // Check again under the lock: another process may have created the directory meanwhile.
        let fresh = !exists(&path.join(FORMAT))?;
        let version = if fresh {
            FORMAT_VERSION
        } else {
            check_format(path)?
        };
        let dir = DataDir {
            path: path.to_owned(),
            lock,
            fresh,
            version: version.into(),
            marking: Mutex::new(()),
            damage: Arc::default(),
        };
        if fresh {
            dir.begin_creation()?;
        }
        Ok(dir)
    }

    /// Whether the directory is being created.
    pub(crate) fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Returns the registry of corrupt data in this directory.
    pub(crate) fn damage(&self) -> &Arc<Damage> {
        &self.damage
    }

    /// Returns the directory of the sorted tables.
    pub(crate) fn tables_dir(&self) -> PathBuf {
        self.path.join(ROWS)
    }

    /// Returns the directory of the WAL segments.
    pub(crate) fn wal_dir(&self) -> PathBuf {
        self.path.join(WAL)
    }

    /// Creates an empty WAL directory, replacing any existing one.
    pub(crate) fn recreate_wal_dir(&self) -> Result<(), OpenError> {
        let wal = self.wal_dir();
        remove_dir(&wal)?;
        fs::create_dir(&wal).map_err(OpenError::io(&wal))?;
        sync_dir(&self.path).map_err(OpenError::io(&self.path))
    }

    /// Returns whether the keyspace must already exist, given the directory's format. Search indexes can be built again.
    pub(crate) fn has_keyspace(&self, space: Space) -> bool {
        !self.fresh
            && space != Space::Search
            && (space != Space::Pages || self.format() >= PAGES_FORMAT)
    }

    /// Creates the blob directory if necessary and returns its path. Copy tools may omit an empty directory.
    pub(crate) fn ensure_blobs_dir(&self) -> Result<PathBuf, OpenError> {
        let blobs = self.path.join(BLOBS);
        if !exists(&blobs)? {
            fs::create_dir(&blobs).map_err(OpenError::io(&blobs))?;
            sync_dir(&self.path).map_err(OpenError::io(&self.path))?;
        }
        Ok(blobs)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Completes the creation or upgrade of the directory by installing its `FORMAT` file.
    pub(crate) fn install_format_file(&mut self) -> Result<(), OpenError> {
        if self.fresh {
            let target = self.path.join(FORMAT);
            fs::rename(self.path.join(FORMAT_NEW), &target).map_err(OpenError::io(&target))?;
            self.sync_paths()?;
            self.fresh = false;
        } else if self.format() < FORMER_FORMAT {
            self.set_format(FORMER_FORMAT)?;
        }
        Ok(())
    }

    /// Returns the format that may be written.
    pub(crate) fn format(&self) -> u32 {
        self.version.load(Ordering::Acquire)
    }

    /// Durably changes the directory's format.
    pub(crate) fn set_format(&self, version: u32) -> Result<(), OpenError> {
        let _one_at_a_time = self.marking.lock();
        replace_file(
            &self.path,
            FORMAT_NEW,
            FORMAT,
            encode_format(version).as_bytes(),
        )
        .map_err(OpenError::io(&self.path.join(FORMAT)))?;
        self.version.store(version, Ordering::Release);
        Ok(())
    }

    pub(crate) fn fingerprint(&self) -> Result<Fingerprint, OpenError> {
        let meta = self.lock.metadata().map_err(OpenError::io(&self.path))?;
        let mut text = machine_id();
        text.put_u64(meta.dev());
        text.put_u64(meta.ino());
        Ok(Fingerprint(xxh3_128(&text)))
    }

    /// Reads the `MARK` file, if it exists. Returns [`StoreError::Damaged`] on a checksum mismatch.
    pub(crate) fn read_mark_file(&self) -> Result<Option<Bytes>, StoreError> {
        match fs::read(self.path.join(MARK)) {
            Ok(raw) => decode_mark(raw).map(Some).ok_or_else(|| {
                StoreError::Damaged("the MARK file of the data directory is corrupt".into())
            }),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) if is_data_loss(&e) => Err(StoreError::Damaged(
                format!("cannot read the MARK file of the data directory: {e}").into(),
            )),
            Err(e) => Err(StoreError::Unreachable(format!("{MARK}: {e}").into())),
        }
    }

    /// Replaces the `MARK` file durably. After an error, the file holds either the old or the new value.
    pub(crate) fn set_mark(&self, value: &[u8]) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        replace_file(&self.path, MARK_NEW, MARK, &encode_mark(value)).map_err(|e| {
            StoreError::Failed(
                format!("the MARK file of the data directory cannot be written: {e}").into(),
            )
        })
    }

    fn begin_creation(&self) -> Result<(), OpenError> {
        for name in [ROWS, WAL, BLOBS, LOAD_STATE] {
            remove_dir(&self.path.join(name))?;
        }
        for name in [MARK, MARK_NEW] {
            remove_file(&self.path.join(name))?;
        }
        let note = self.path.join(FORMAT_NEW);
        write_synced(&note, encode_format(FORMAT_VERSION).as_bytes())
            .map_err(OpenError::io(&note))?;
        // Remove `FORMAT.loading` last, after a sync. If the process crashes earlier, that file shows the next start that the
        // leftover files are redynamo's own and may be deleted.
        let loading = self.path.join(FORMAT_LOADING);
        if exists(&loading)? {
            self.sync_paths()?;
            remove_file(&loading)?;
        }
        self.sync_paths()
    }

    fn sync_paths(&self) -> Result<(), OpenError> {
        sync_dir(&self.path).map_err(OpenError::io(&self.path))?;
        // Sync the parent directory, so that the data directory's own entry survives a crash. Ignore permission errors, which
        // occur for example if the data directory is a mount point: this process did not create the entry then.
        if let Some(parent) = self.path.parent().filter(|p| !p.as_os_str().is_empty()) {
            ignore_error_kind(io::ErrorKind::PermissionDenied, sync_dir(parent))
                .map_err(OpenError::io(parent))?;
        }
        Ok(())
    }
}

/// Marks the data directory as not yet fully created, so that the next open discards the store and creates an empty one. Backups
/// are kept.
pub fn mark_for_recreation(path: &Path) -> Result<(), OpenError> {
    let note = path.join(FORMAT_NEW);
    write_synced(&note, encode_format(FORMAT_VERSION).as_bytes()).map_err(OpenError::io(&note))?;
    sync_dir(path).map_err(OpenError::io(path))?;
    // Remove the `FORMAT` file last. If a crash left `MARK` without `FORMAT`, the next start would mistake `MARK` for another
    // program's file.
    for name in [aside::NODE_FILE, MARK, MARK_NEW, FORMAT] {
        remove_file(&path.join(name))?;
    }
    sync_dir(path).map_err(OpenError::io(path))
}

/// Marks the open, empty store at `path` as being loaded, so that an interrupted load is never served. Until [`finish_load`],
/// reopening discards the store, and earlier releases refuse to open it. Returns a directory for temporary files, which is
/// deleted when the load is finished or discarded.
pub fn begin_load(path: &Path) -> Result<PathBuf, OpenError> {
    rename_synced(path, FORMAT, FORMAT_LOADING)?;
    Ok(path.join(LOAD_STATE))
}

/// Commits the data written since [`begin_load`]. The store must already be synced.
pub fn finish_load(path: &Path) -> Result<(), OpenError> {
    remove_dir(&path.join(LOAD_STATE))?;
    rename_synced(path, FORMAT_LOADING, FORMAT)
}

fn rename_synced(dir: &Path, from: &str, to: &str) -> Result<(), OpenError> {
    fs::rename(dir.join(from), dir.join(to))
        .and_then(|()| sync_dir(dir))
        .map_err(OpenError::io(dir))
}

/// Refuses to initialize a directory if that would overwrite another program's files.
fn check_no_foreign_files(path: &Path) -> Result<(), OpenError> {
    for name in CONTENT_FILES {
        let taken = exists(&path.join(name))?;
        // The entry may belong to another redynamo process that is creating this directory. `FORMAT` or `FORMAT.new` then exists;
        // do not report foreign files, since locking the directory will fail later.
        let ours = (name != MARK && exists(&path.join(FORMAT_NEW))?) || exists(&path.join(FORMAT))?;
        if taken && !ours && !exists(&path.join(FORMAT_LOADING))? {
            let dir = path.to_owned();
            return Err(OpenError::NotOurs { dir, name });
        }
    }
    Ok(())
}

fn take_lock(path: &Path) -> Result<File, OpenError> {
    let name = path.join(LOCK);
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&name)
        .map_err(OpenError::io(&name))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenError::InUse(path.to_owned())),
        Err(TryLockError::Error(source)) => Err(OpenError::Io { path: name, source }),
    }
}

fn encode_format(version: u32) -> String {
    let body = format!(
        "{FORMAT_MAGIC}\nformat {version}\ncreated by {}\n",
        env!("CARGO_PKG_VERSION")
    );
    format!("{body}checksum {:016x}\n", xxh3_64(body.as_bytes()))
}

/// Reads the directory's format version and checks that it is supported.
pub fn check_format(dir: &Path) -> Result<u32, OpenError> {
    let path = dir.join(FORMAT);
    let raw = fs::read(&path).map_err(OpenError::io(&path))?;
    let damaged = || OpenError::damaged(dir, "its FORMAT file cannot be read");
    let text = std::str::from_utf8(&raw).map_err(|_| damaged())?;
    let (body, sum) = text.rsplit_once("checksum ").ok_or_else(damaged)?;
    if u64::from_str_radix(sum.trim_end(), 16) != Ok(xxh3_64(body.as_bytes())) {
        return Err(damaged());
    }
    let mut lines = body.lines();
    if lines.next() != Some(FORMAT_MAGIC) {
        return Err(damaged());
    }
    let found = lines
        .next()
        .and_then(|l| l.strip_prefix("format ")?.parse::<u32>().ok())
        .ok_or_else(damaged)?;
    let dir = dir.to_owned();
    match found {
        OLDEST_FORMAT..=FORMAT_VERSION => Ok(found),
        1..OLDEST_FORMAT => Err(OpenError::ObsoleteFormat { dir, found }),
        _ => Err(OpenError::UnknownFormat { dir, found }),
    }
}

/// Verifies `FORMAT` and `MARK`, and returns those that fail.
pub(super) fn bad_files(dir: &Path) -> Vec<BadFile> {
    let is_format = |_| !matches!(check_format(dir), Err(OpenError::Damaged { .. }));
    let format = check_small_file(&dir.join(FORMAT), is_format).err();
    let mark = check_small_file(&dir.join(MARK), |raw| decode_mark(raw).is_some()).err();
    // A missing `MARK` file is not an error.
    let mark = mark.filter(|bad| bad.source.kind() != io::ErrorKind::NotFound);
    format.into_iter().chain(mark).collect()
}

fn encode_mark(value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(value.len().saturating_add(32));
    out.put_u32(MARK_MAGIC);
    out.put_u8(MARK_VERSION);
    out.put_u64(value.len() as u64);
    out.put_slice(value);
    out.put_u64(xxh3_64(&out));
    out
}

/// Returns the value stored in a `MARK` file; `None` if the file's contents are invalid.
fn decode_mark(raw: Vec<u8>) -> Option<Bytes> {
    let body = raw.len().checked_sub(8)?;
    let expected = xxh3_64(raw.get(..body)?);
    let mut reader = Reader::new(raw.into());
    let known = reader.u32().ok()? == MARK_MAGIC && reader.u8().ok()? == MARK_VERSION;
    let len = usize::try_from(reader.u64().ok()?).ok()?;
    let value = reader.take(len).ok()?;
    let sum = reader.u64().ok()?;
    reader.finish().ok()?;
    (known && sum == expected).then_some(value)
}

fn machine_id() -> Vec<u8> {
    fs::read("/etc/machine-id")
        .or_else(|_| fs::read("/var/lib/dbus/machine-id"))
        .unwrap_or_default()
}

/// Atomically and durably replaces the file `name` in `dir` with `content`.
pub(super) fn replace_file(
    dir: &Path,
    temporary: &str,
    name: &str,
    content: &[u8],
) -> io::Result<()> {
    let new = dir.join(temporary);
    write_synced(&new, content)?;
    fs::rename(&new, dir.join(name))?;
    sync_dir(dir)
}

fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Makes changes to a directory's entries durable.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Parses the names in `dir`, skipping those that `parse` rejects or that are not UTF-8.
pub(super) fn parse_file_names<T>(
    dir: &Path,
    parse: impl Fn(&str) -> Option<T>,
) -> io::Result<Vec<T>> {
    let mut parsed = Vec::new();
    for entry in fs::read_dir(dir)? {
        parsed.extend(entry?.file_name().to_str().and_then(&parse));
    }
    Ok(parsed)
}

/// Treats an error of this kind as success.
fn ignore_error_kind(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == kind => Ok(()),
        other => other,
    }
}

pub(super) fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    ignore_error_kind(io::ErrorKind::NotFound, result)
}

fn exists(path: &Path) -> Result<bool, OpenError> {
    path.try_exists().map_err(OpenError::io(path))
}

fn remove_file(path: &Path) -> Result<(), OpenError> {
    ignore_not_found(fs::remove_file(path)).map_err(OpenError::io(path))
}

fn remove_dir(path: &Path) -> Result<(), OpenError> {
    ignore_not_found(fs::remove_dir_all(path)).map_err(OpenError::io(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn made(path: &Path) -> DataDir {
        let mut dir = DataDir::open(path).unwrap();
        dir.install_format_file().unwrap();
        dir
    }

    #[test]
    fn data_directory_is_initialized_only_on_the_first_open() {
        let tmp = tempfile::tempdir().unwrap();
        let path = tmp.path().join("a/b");
        let mut dir = DataDir::open(&path).unwrap();
        assert!(dir.is_fresh());
        dir.install_format_file().unwrap();
        drop(dir);
        assert!(!DataDir::open(&path).unwrap().is_fresh());
    }

    #[test]
    fn partially_created_data_directory_is_recreated() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path()).unwrap();
        fs::create_dir(dir.tables_dir()).unwrap();
        fs::write(dir.tables_dir().join("half"), "x").unwrap();
        dir.recreate_wal_dir().unwrap();
        drop(dir);
        let again = DataDir::open(tmp.path()).unwrap();
        assert!(again.is_fresh());
        assert!(!again.tables_dir().exists() && !again.wal_dir().exists());
    }

    #[test]
    fn resetting_a_data_directory_discards_the_store_and_keeps_backups() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = made(tmp.path());
        dir.set_mark(b"used").unwrap();
        dir.recreate_wal_dir().unwrap();
        fs::create_dir(tmp.path().join(BACKUPS)).unwrap();
        drop(dir);
        mark_for_recreation(tmp.path()).unwrap();
        let again = DataDir::open(tmp.path()).unwrap();
        assert!(
            again.is_fresh()
                && !again.wal_dir().exists()
                && again.read_mark_file().unwrap().is_none()
        );
        assert!(tmp.path().join(BACKUPS).exists());
    }

    #[test]
    fn opening_a_locked_data_directory_fails_with_an_in_use_error() {
        let tmp = tempfile::tempdir().unwrap();
        let _held = made(tmp.path());
        let error = DataDir::open(tmp.path()).unwrap_err();
        assert!(matches!(error, OpenError::InUse(_)));
        assert_eq!(
            error.to_string(),
            format!(
                "{} is in use by another process: stop that one, or choose another 'dir'",
                tmp.path().display()
            )
        );
    }

    #[test]
    fn closing_releases_the_directory_lock_despite_an_inherited_descriptor() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = made(tmp.path());
        let _inherited = dir.lock.try_clone().unwrap();
        drop(dir);
        DataDir::open(tmp.path()).unwrap();
    }

    #[test]
    fn unrelated_files_in_the_data_directory_are_preserved() {
        let tmp = tempfile::tempdir().unwrap();
        for name in ["redis.conf", "dump.rdb", "redis.log", ".hidden"] {
            fs::write(tmp.path().join(name), name).unwrap();
        }
        assert!(made(tmp.path()).path().join(FORMAT).exists());
        assert!(!DataDir::open(tmp.path()).unwrap().is_fresh());
        assert_eq!(fs::read(tmp.path().join("dump.rdb")).unwrap(), b"dump.rdb");
    }

    #[test]
    fn directory_with_a_conflicting_file_name_is_refused_and_left_unchanged() {
        for name in ["rows", "journal", "MARK"] {
            let tmp = tempfile::tempdir().unwrap();
            fs::write(tmp.path().join(name), "theirs").unwrap();
            let error = DataDir::open(tmp.path()).unwrap_err();
            assert!(
                error.to_string().contains(&format!(
                    "is not a redynamo data directory, but contains the reserved name '{name}'"
                )),
                "{error}"
            );
            assert_eq!(fs::read_dir(tmp.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn newer_data_format_is_refused_with_its_version_in_the_error() {
        let tmp = tempfile::tempdir().unwrap();
        drop(made(tmp.path()));
        let body = format!("{FORMAT_MAGIC}\nformat 7\ncreated by 9.0.0\n");
        let text = format!("{body}checksum {:016x}\n", xxh3_64(body.as_bytes()));
        fs::write(tmp.path().join(FORMAT), text).unwrap();
        let error = DataDir::open(tmp.path()).unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("has data format 7; this program knows up to 6"),
            "{error}"
        );
    }

    fn made_in_format(path: &Path, version: u32) -> String {
        drop(made(path));
        let body = format!("{FORMAT_MAGIC}\nformat {version}\ncreated by 0.1.0\n");
        let text = format!("{body}checksum {:016x}\n", xxh3_64(body.as_bytes()));
        fs::write(path.join(FORMAT), &text).unwrap();
        text
    }

    #[test]
    fn a_directory_of_format_1_is_refused_and_left_as_it_was() {
        let tmp = tempfile::tempdir().unwrap();
        let text = made_in_format(tmp.path(), 1);
        let error = DataDir::open(tmp.path()).unwrap_err().to_string();
        assert!(
            error.contains("has data format 1, which this program no longer reads"),
            "{error}"
        );
        assert_eq!(fs::read_to_string(tmp.path().join(FORMAT)).unwrap(), text);
    }

    #[test]
    fn format_2_directory_is_upgraded_only_when_opening_completes() {
        let tmp = tempfile::tempdir().unwrap();
        made_in_format(tmp.path(), 2);
        let mut dir = DataDir::open(tmp.path()).unwrap();
        assert!(!dir.is_fresh());
        assert_eq!(check_format(tmp.path()).unwrap(), 2);
        dir.install_format_file().unwrap();
        assert_eq!(check_format(tmp.path()).unwrap(), FORMER_FORMAT);
    }

    #[test]
    fn corruption_of_any_byte_in_the_format_file_is_detected() {
        let tmp = tempfile::tempdir().unwrap();
        drop(made(tmp.path()));
        let path = tmp.path().join(FORMAT);
        let good = fs::read(&path).unwrap();
        for at in 0..good.len().saturating_sub(1) {
            let mut bad = good.clone();
            bad[at] ^= 4;
            fs::write(&path, bad).unwrap();
            assert!(
                matches!(DataDir::open(tmp.path()), Err(OpenError::Damaged { .. })),
                "byte {at}"
            );
        }
    }

    #[test]
    fn mark_file_can_be_replaced_and_survives_reopening() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = made(tmp.path());
        assert_eq!(dir.read_mark_file(), Ok(None));
        dir.set_mark(b"one").unwrap();
        dir.set_mark(b"").unwrap();
        assert_eq!(dir.read_mark_file(), Ok(Some(Bytes::new())));
        dir.set_mark(b"three").unwrap();
        drop(dir);
        assert_eq!(
            made(tmp.path()).read_mark_file(),
            Ok(Some(Bytes::from_static(b"three")))
        );
    }

    #[test]
    fn corrupt_mark_file_is_reported_and_can_be_replaced() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = made(tmp.path());
        dir.set_mark(b"value").unwrap();
        let good = fs::read(tmp.path().join(MARK)).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            fs::write(tmp.path().join(MARK), &bad).unwrap();
            assert_eq!(
                dir.read_mark_file(),
                Err(StoreError::Damaged(
                    "the MARK file of the data directory is corrupt".into()
                ))
            );
            fs::write(tmp.path().join(MARK), &good[..at]).unwrap();
            assert!(dir.read_mark_file().is_err(), "cut at {at}");
        }
        dir.set_mark(b"new").unwrap();
        assert_eq!(dir.read_mark_file(), Ok(Some(Bytes::from_static(b"new"))));
    }

    #[test]
    fn directory_fingerprint_survives_reopening_and_differs_for_a_copy() {
        let tmp = tempfile::tempdir().unwrap();
        let (here, copy) = (tmp.path().join("here"), tmp.path().join("copy"));
        let first = made(&here).fingerprint().unwrap();
        assert_eq!(made(&here).fingerprint().unwrap(), first);
        fs::create_dir(&copy).unwrap();
        for name in [FORMAT, LOCK] {
            fs::copy(here.join(name), copy.join(name)).unwrap();
        }
        assert_ne!(made(&copy).fingerprint().unwrap(), first);
    }

    proptest! {
        #[test]
        fn mark_file_encoding_round_trips_and_rejects_random_bytes(raw: Vec<u8>, value: Vec<u8>) {
            prop_assert_eq!(decode_mark(raw), None);
            prop_assert_eq!(decode_mark(encode_mark(&value)), Some(Bytes::from(value)));
        }
    }
}

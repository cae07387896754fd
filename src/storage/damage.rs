//! The registry of corrupt data. Reads and scrubs record unreadable parts here, and higher layers repair them.
//!
//! The registry is kept only in memory. After a restart, the next read or scrub finds the damage again.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;

use super::StoreError;
use redynamo_base::metrics;

/// The command that shows operators the runbook for corrupt data.
pub const DAMAGE_HELP: &str = "redynamo help RedynamoDataDamaged";

/// A file or value in a store that is corrupt or missing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DamagedPart {
    /// A file that the whole store depends on, such as a table.
    File(PathBuf),
    /// Some sorted table is corrupt. fjall does not report which one, so a scrub has to find it.
    SomeTable,
    /// The large value (a blob or a set of pages) with this id.
    Value(u64),
}

/// The known damage in one open store.
#[derive(Debug, Default)]
pub struct Damage {
    parts: Mutex<BTreeMap<DamagedPart, String>>,
    failed_reads: AtomicU64,
    is_refilling: AtomicBool,
    has_lost_end: AtomicBool,
}

impl Damage {
    /// Records a failed read of `part`, and returns the error for the reader.
    pub fn record_failed_read(&self, part: DamagedPart, what: String) -> StoreError {
        self.failed_reads.fetch_add(1, Ordering::Relaxed);
        let error = StoreError::Damaged(what.as_str().into());
        let is_located = part != DamagedPart::SomeTable;
        if !is_located && self.first_file_error().is_some() {
            return error;
        }
        if self.parts.lock().insert(part, what.clone()).is_none() {
            metrics::DAMAGE_FOUND.add(is_located.into());
            tracing::error!(
                "Stored data is damaged: {what}. It will be replaced if another owner has an intact copy: {DAMAGE_HELP}"
            );
        }
        error
    }

    /// Makes a damaged blob count as a file that the whole store depends on.
    pub fn extend_to_store(&self, part: &DamagedPart) {
        let mut parts = self.parts.lock();
        if let (DamagedPart::Value(id), Some(what)) = (part, parts.get(part).cloned()) {
            parts.insert(DamagedPart::File(format!("{id:016x}").into()), what);
        }
    }

    /// Removes a repaired or deleted file or value from the list of corrupt data.
    pub fn forget(&self, part: &DamagedPart) {
        self.parts.lock().remove(part);
    }

    pub fn has(&self, part: &DamagedPart) -> bool {
        self.parts.lock().contains_key(part)
    }

    /// Returns all damaged parts with their error messages.
    pub fn parts(&self) -> BTreeMap<DamagedPart, String> {
        self.parts.lock().clone()
    }

    /// Returns the error message of the first damaged file.
    pub fn first_file_error(&self) -> Option<String> {
        let parts = self.parts.lock();
        let (part, what) = parts.first_key_value()?;
        matches!(part, DamagedPart::File(_)).then(|| what.clone())
    }

    /// Returns whether the damage affects the whole store rather than individual values.
    pub fn affects_whole_store(&self) -> bool {
        let parts = self.parts.lock();
        let first = parts.keys().next();
        first.is_some_and(|part| !matches!(part, DamagedPart::Value(_)))
    }

    /// Returns the number of reads that failed on damaged data.
    #[inline]
    pub fn failed_reads(&self) -> u64 {
        self.failed_reads.load(Ordering::Relaxed)
    }

    /// Returns whether this store is being refilled to replace a [damaged one](super::aside).
    #[inline]
    pub fn is_refilling(&self) -> bool {
        self.is_refilling.load(Ordering::Relaxed)
    }

    pub fn set_refilling(&self, is_refilling: bool) {
        self.is_refilling.store(is_refilling, Ordering::Relaxed);
    }

    /// Whether the write-ahead log ended with a frame that was written in full and is unreadable. It may have been acknowledged.
    pub fn has_lost_wal_tail(&self) -> bool {
        self.has_lost_end.load(Ordering::Relaxed)
    }

    pub(super) fn note_lost_wal_tail(&self) {
        self.has_lost_end.store(true, Ordering::Relaxed);
    }
}

/// Returns whether a read error means that data is lost. A lack of memory, file descriptors or permissions does not.
pub(super) fn is_data_loss(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData
    ) || matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
}

/// Creates the error for a checksum mismatch.
pub(super) fn checksum_error() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the data does not match its checksum",
    )
}

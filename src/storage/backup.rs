//! Backup storage: the file format, the locations that hold backups, and their catalog.
//!
//! All operations block on disk or network I/O.

pub mod catalog;
mod directory;
mod file;
pub mod pieces;

use std::fmt::Display;
use std::io::{self, Read, Write};

pub use self::directory::BackupDirectory;
pub use self::file::{
    BackupReader, BackupWriter, FileSummary, FramePosition, PackedFrame, corruption_error,
};

/// A directory or a bucket. It holds backups by name, and each backup is a flat set of files.
pub trait Location: Display + Send + Sync {
    /// Lists the names of all backups.
    fn backups(&self) -> io::Result<Vec<String>>;

    /// Lists a backup's files; empty if there is no such backup.
    fn files(&self, backup: &str) -> io::Result<Vec<String>>;

    fn open(&self, backup: &str, file: &str) -> io::Result<Box<dyn Read + Send>>;

    /// Creates a file. An existing file of that name remains until the new one is committed.
    fn create(&self, backup: &str, file: &str) -> io::Result<Box<dyn Upload>>;

    /// Removes a file, if it exists. Removing a backup's last file removes the backup.
    fn remove(&self, backup: &str, file: &str) -> io::Result<()>;
}

/// A file that is being written. Dropping it without a commit discards what was written.
pub trait Upload: Write + Send {
    /// Makes the file durable and visible under its final name.
    fn commit(self: Box<Self>) -> io::Result<()>;
}

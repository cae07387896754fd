//! Backups at rest: the format of their files, the locations that hold them, and the catalog of what is there.
//!
//! Everything here blocks, on a disk or on the network.

mod bucket;
pub mod catalog;
mod directory;
mod file;
mod s3;

use std::fmt::Display;
use std::io::{self, Read, Write};

pub use self::bucket::Bucket;
pub use self::directory::BackupDirectory;
pub use self::file::{
    BackupFormat, BackupReader, BackupWriter, FileSummary, FramePosition, damage,
};

/// A directory or a bucket. It holds backups by name, and each backup is a flat set of files.
pub trait Location: Display + Send + Sync {
    /// The names of all backups.
    fn backups(&self) -> io::Result<Vec<String>>;

    /// The names of a backup's files; empty if there is no such backup.
    fn files(&self, backup: &str) -> io::Result<Vec<String>>;

    /// Reads a file from its beginning.
    fn open(&self, backup: &str, file: &str) -> io::Result<Box<dyn Read + Send>>;

    /// Begins a file. An existing one stays until the new one is committed.
    fn create(&self, backup: &str, file: &str) -> io::Result<Box<dyn Upload>>;

    /// Removes a file, if it exists. A backup ends with its last file.
    fn remove(&self, backup: &str, file: &str) -> io::Result<()>;
}

/// A file that is being written. Dropping it without a commit discards what was written.
pub trait Upload: Write + Send {
    /// Makes the file durable and gives it its name.
    fn commit(self: Box<Self>) -> io::Result<()>;
}

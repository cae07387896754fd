//! Checking the files of a store against their checksums, in steps that a caller can throttle.
//!
//! The check reads files directly and bypasses the block cache, so it works both on an open store and on one that fails to open.
//! Blobs are checked through the rows that refer to them, and the WAL during replay.

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use super::damage::{checksum_error, is_data_loss};
use super::format::{self, OpenError};
use super::tables::manifest::{self, ListedTable};

/// The number of bytes read per iteration.
const STEP_BYTES: usize = 256 << 10;

/// A store file that is damaged or could not be read, and the error.
#[derive(Debug)]
pub struct BadFile {
    pub path: PathBuf,
    pub(crate) source: io::Error,
}

impl Display for BadFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source.kind() {
            io::ErrorKind::NotFound => write!(f, "{} is missing", self.path.display()),
            _ => write!(f, "{}: {}", self.path.display(), self.source),
        }
    }
}

impl BadFile {
    pub(super) fn error_mapper(path: &Path) -> impl FnOnce(io::Error) -> BadFile + '_ {
        |source| BadFile {
            path: path.to_owned(),
            source,
        }
    }

    /// Returns whether the file's data is lost rather than temporarily inaccessible.
    pub fn is_damaged(&self) -> bool {
        is_data_loss(&self.source)
    }

    /// Converts the failed check into an error for opening the data directory `dir`.
    pub(super) fn into_open_error(self, dir: &Path) -> OpenError {
        if self.is_damaged() {
            OpenError::damaged(dir, self.to_string())
        } else {
            OpenError::io(&self.path)(self.source)
        }
    }
}

/// An iterator that verifies the files that a store had when the check started. Each item is a count of bytes read, or a bad
/// file.
pub struct StoreFileVerifier {
    bad: Vec<BadFile>,
    tables: Vec<ListedTable>,
    /// The open file and running checksum of the last entry in `tables`.
    reading: Option<(File, Box<Xxh3>)>,
}

impl StoreFileVerifier {
    /// Checks the metadata files in `dir` and lists its tables. Blocks on I/O, as does each iteration.
    pub fn start(dir: &Path) -> StoreFileVerifier {
        let rows = dir.join(format::ROWS);
        let (mut bad, mut tables) = (format::bad_files(dir), Vec::new());
        bad.extend(manifest::check_version(&rows).err());
        let trees = manifest::list_tree_dirs(&rows).map_err(|error| bad.push(error));
        for tree in trees.unwrap_or_default() {
            match manifest::listed_tables(&tree) {
                Ok(listed) => tables.extend(listed),
                Err(error) => bad.push(error),
            }
        }
        StoreFileVerifier {
            bad,
            tables,
            reading: None,
        }
    }

    /// Appends the first damaged file in `dir` to an error message that lacks a file name.
    pub fn message_with_damaged_file(dir: &Path, what: impl Display) -> String {
        let mut bad = StoreFileVerifier::start(dir).filter_map(Result::err);
        let first = bad.find(BadFile::is_damaged);
        first.map_or_else(|| what.to_string(), |bad| format!("{what} ({bad})"))
    }

    /// Reads and hashes the next chunk of a table. Returns 0 at the end of the file.
    fn hash_next_chunk(&mut self, table: &ListedTable) -> io::Result<usize> {
        let (file, mut hasher) = match self.reading.take() {
            Some(reading) => reading,
            None => (File::open(table.path())?, Box::default()),
        };
        let mut part = Vec::with_capacity(STEP_BYTES);
        (&file).take(STEP_BYTES as u64).read_to_end(&mut part)?;
        if !part.is_empty() {
            hasher.update(&part);
            self.reading = Some((file, hasher));
        } else if hasher.digest128() != table.checksum {
            return Err(checksum_error());
        }
        Ok(part.len())
    }
}

impl Iterator for StoreFileVerifier {
    type Item = Result<usize, BadFile>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(bad) = self.bad.pop() {
            return Some(Err(bad));
        }
        let table = self.tables.pop()?;
        Some(match self.hash_next_chunk(&table) {
            Ok(0) => Ok(0),
            Ok(bytes) => {
                self.tables.push(table);
                Ok(bytes)
            }
            Err(error) => match manifest::listed_tables(&table.tree) {
                Ok(listed) if listed.contains(&table) => {
                    Err(BadFile::error_mapper(&table.path())(error))
                }
                // Ignore the read error if the manifest no longer lists the table: a concurrent compaction has replaced it.
                listed => listed.map(|_| 0),
            },
        })
    }
}

/// Reads a small file into memory and validates it with `is_intact`.
pub(super) fn check_small_file(
    path: &Path,
    is_intact: impl FnOnce(Vec<u8>) -> bool,
) -> Result<(), BadFile> {
    fs::read(path)
        .and_then(|raw| is_intact(raw).then_some(()).ok_or_else(checksum_error))
        .map_err(BadFile::error_mapper(path))
}

//! Checking the files of a store against their checksums, in steps that a caller can throttle.
//!
//! It reads the directory and nothing else, so it works beside an open store, past its block cache, and on one that does not open.
//! Blobs are checked through the rows that name them, and the write-ahead log when it is replayed.

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use super::damage::{is_loss, mismatch};
use super::format::{self, OpenError};
use super::tables::manifest::{self, ListedTable};

/// Bytes that one step reads.
const STEP_BYTES: usize = 256 << 10;

/// A file that did not pass its check.
#[derive(Debug)]
pub struct BadFile {
    /// Which file.
    pub path: PathBuf,
    /// What is wrong.
    pub source: io::Error,
}

impl Display for BadFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source.kind() {
            io::ErrorKind::NotFound => write!(f, "{} is gone", self.path.display()),
            _ => write!(f, "{}: {}", self.path.display(), self.source),
        }
    }
}

impl BadFile {
    pub(super) fn at(path: &Path) -> impl FnOnce(io::Error) -> BadFile + '_ {
        |source| BadFile {
            path: path.to_owned(),
            source,
        }
    }

    /// Whether its bytes are lost, and not just out of reach.
    pub fn is_damaged(&self) -> bool {
        is_loss(&self.source)
    }

    /// Why the data directory `dir` does not open.
    pub(super) fn into_open_error(self, dir: &Path) -> OpenError {
        if self.is_damaged() {
            OpenError::damaged(dir, self.to_string())
        } else {
            OpenError::io(&self.path)(self.source)
        }
    }
}

/// A check of the files that a store had when it began. Each item is a step: the bytes that it read, or a bad file.
pub struct FileCheck {
    bad: Vec<BadFile>,
    tables: Vec<ListedTable>,
    /// The last of `tables`, as far as it is read.
    reading: Option<(File, Box<Xxh3>)>,
}

impl FileCheck {
    /// Checks the small files of the data directory `dir`, and lists its tables. Blocks, as each step does.
    pub fn of(dir: &Path) -> FileCheck {
        let rows = dir.join(format::ROWS);
        let (mut bad, mut tables) = (format::bad_files(dir), Vec::new());
        bad.extend(manifest::check_version(&rows).err());
        let trees = manifest::trees(&rows).map_err(|error| bad.push(error));
        for tree in trees.unwrap_or_default() {
            match manifest::listed_tables(&tree) {
                Ok(listed) => tables.extend(listed),
                Err(error) => bad.push(error),
            }
        }
        FileCheck {
            bad,
            tables,
            reading: None,
        }
    }

    /// Adds the first damaged file of `dir` to an error that names none.
    pub fn explain(dir: &Path, what: impl Display) -> String {
        let mut bad = FileCheck::of(dir).filter_map(Result::err);
        let first = bad.find(BadFile::is_damaged);
        first.map_or_else(|| what.to_string(), |bad| format!("{what} ({bad})"))
    }

    /// Reads the next part of a table; 0 bytes at its end.
    fn read_on(&mut self, table: &ListedTable) -> io::Result<usize> {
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
            return Err(mismatch());
        }
        Ok(part.len())
    }
}

impl Iterator for FileCheck {
    type Item = Result<usize, BadFile>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(bad) = self.bad.pop() {
            return Some(Err(bad));
        }
        let table = self.tables.pop()?;
        Some(match self.read_on(&table) {
            Ok(0) => Ok(0),
            Ok(bytes) => {
                self.tables.push(table);
                Ok(bytes)
            }
            Err(error) => match manifest::listed_tables(&table.tree) {
                Ok(listed) if listed.contains(&table) => Err(BadFile::at(&table.path())(error)),
                // A merge has replaced it meanwhile.
                listed => listed.map(|_| 0),
            },
        })
    }
}

/// Checks a file that is read at once.
pub(super) fn check_small(
    path: &Path,
    is_intact: impl FnOnce(Vec<u8>) -> bool,
) -> Result<(), BadFile> {
    fs::read(path)
        .and_then(|raw| is_intact(raw).then_some(()).ok_or_else(mismatch))
        .map_err(BadFile::at(path))
}

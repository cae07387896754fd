//! The state directory of an import. It may also contain unrelated files of the user.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use super::error::{ImportError, Result};

/// The file that identifies the import. It is locked while the import runs.
const IDENTITY: &str = "redynamo-import.lock";

pub(crate) struct StateDirectory {
    pub(crate) path: PathBuf,
    lock: File,
    /// Whether the importer created or named the directory, and so may remove it.
    is_own: bool,
}

/// The parameters that must match for an import to resume.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct ImportIdentity {
    pub(crate) cluster_id: String,
    /// A description of the source, with its hash slots or file sizes, and of the key filter.
    pub(crate) source: String,
    /// Whether `--skip` was used to keep the target's existing keys. A resumed import cannot switch to replacing them, because
    /// the source's changes to those keys were discarded.
    pub(crate) skips: bool,
}

/// Creates a directory that only its owner can read, since the import state contains the source's data.
fn create_private(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Opens a file for reading and writing, and keeps its contents.
pub(crate) fn open_or_create(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.open(path)
}

impl StateDirectory {
    pub(crate) fn open(path: PathBuf, named_by_user: bool) -> Result<StateDirectory> {
        let is_own = !named_by_user || !path.exists();
        create_private(&path)?;
        let lock = open_or_create(&path.join(IDENTITY))?;
        match lock.try_lock() {
            Ok(()) => Ok(StateDirectory { path, lock, is_own }),
            Err(TryLockError::WouldBlock) => Err(ImportError::Locked),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }

    /// Returns the source, target and options that the previous import run recorded, if any.
    pub(crate) fn identity(&self) -> io::Result<Option<ImportIdentity>> {
        let mut text = String::new();
        (&self.lock).read_to_string(&mut text)?;
        let [cluster_id, skips, source] = text.splitn(3, '\n').collect::<Vec<_>>()[..] else {
            return Ok(None);
        };
        Ok(Some(ImportIdentity {
            cluster_id: cluster_id.to_owned(),
            source: source.to_owned(),
            skips: skips == "true",
        }))
    }

    pub(crate) fn set_identity(&self, identity: &ImportIdentity) -> io::Result<()> {
        let text = format!(
            "{}\n{}\n{}",
            identity.cluster_id, identity.skips, identity.source
        );
        self.lock.write_all_at(text.as_bytes(), 0)?;
        self.lock.set_len(text.len() as u64)?;
        self.lock.sync_data()
    }

    fn path_of(&self, number: usize) -> PathBuf {
        self.path.join(format!("redynamo-source-{number}"))
    }

    /// Creates and returns the state subdirectory for one source primary or file.
    pub(crate) fn part(&self, number: usize) -> io::Result<PathBuf> {
        let path = self.path_of(number);
        create_private(&path).map(|()| path)
    }

    pub(crate) fn parts(&self) -> Vec<PathBuf> {
        let paths = (0..).map(|number| self.path_of(number));
        paths.take_while(|path| path.exists()).collect()
    }

    pub(crate) fn clear(&self) -> io::Result<()> {
        self.parts().iter().rev().try_for_each(fs::remove_dir_all)
    }

    pub(crate) fn remove(self) -> io::Result<()> {
        self.clear()?;
        fs::remove_file(self.path.join(IDENTITY))?;
        if self.is_own {
            // Fails, as intended, if the directory contains other files.
            let _ = fs::remove_dir(&self.path);
        }
        Ok(())
    }
}

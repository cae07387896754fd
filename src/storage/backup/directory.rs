//! Backups in a directory: one subdirectory each.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::super::capacity::DiskCapacity;
use super::super::format::{ignore_not_found, sync_dir};
use super::{Location, Upload};

#[derive(Debug, Clone)]
pub struct BackupDirectory {
    root: PathBuf,
    reserve: u64,
}

impl BackupDirectory {
    /// Uses the directory `root`, which is created when the first file is written.
    pub fn new(root: PathBuf) -> BackupDirectory {
        BackupDirectory { root, reserve: 0 }
    }

    /// Makes backups leave `bytes` of disk space free if this directory is on the same disk as `data`, so that a backup cannot
    /// fill the disk and stop the node's writes.
    pub fn with_disk_reserve(self, data: &Path, bytes: u64) -> BackupDirectory {
        let device = |path: &Path| {
            let path = std::path::absolute(path).ok()?;
            path.ancestors()
                .find_map(|path| fs::metadata(path).ok())
                .map(|found| found.dev())
        };
        let shares_disk = device(&self.root) == device(data);
        let reserve = if shares_disk { bytes } else { 0 };
        BackupDirectory { reserve, ..self }
    }

    /// Renames a file of a backup, durably.
    pub fn rename(&self, backup: &str, from: &str, to: &str) -> io::Result<()> {
        let directory = self.root.join(backup);
        fs::rename(directory.join(from), directory.join(to))?;
        sync_dir(&directory)
    }
}

impl fmt::Display for BackupDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.root.display().fmt(f)
    }
}

impl Location for BackupDirectory {
    fn backups(&self) -> io::Result<Vec<String>> {
        names_in(&self.root, Path::is_dir)
    }

    fn files(&self, backup: &str) -> io::Result<Vec<String>> {
        names_in(&self.root.join(backup), Path::is_file)
    }

    fn open(&self, backup: &str, file: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(BufReader::new(File::open(
            self.root.join(backup).join(file),
        )?)))
    }

    fn create(&self, backup: &str, file: &str) -> io::Result<Box<dyn Upload>> {
        let path = self.root.join(backup);
        fs::create_dir_all(&path)?;
        sync_dir(&self.root)?;
        let temporary = format!("{file}.unfinished");
        Ok(Box::new(NewFile {
            file: File::create(path.join(&temporary))?,
            directory: self.clone(),
            backup: backup.to_owned(),
            name: file.to_owned(),
            temporary,
        }))
    }

    fn remove(&self, backup: &str, file: &str) -> io::Result<()> {
        let directory = self.root.join(backup);
        ignore_not_found(fs::remove_file(directory.join(file)))?;
        // Removing the directory fails harmlessly while it contains other files.
        let _ = fs::remove_dir(directory);
        Ok(())
    }
}

fn names_in(directory: &Path, wanted: fn(&Path) -> bool) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let entries = entries.iter().filter(|entry| wanted(&entry.path()));
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.collect())
}

struct NewFile {
    file: File,
    directory: BackupDirectory,
    backup: String,
    name: String,
    temporary: String,
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let BackupDirectory { root, reserve } = &self.directory;
        if *reserve > 0
            && DiskCapacity::measure(root)?.free < reserve.saturating_add(bytes.len() as u64)
        {
            let why = "the disk is too full: the node needs the remaining space for its data (disk-free-min)";
            return Err(io::Error::new(ErrorKind::StorageFull, why));
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Upload for NewFile {
    fn commit(self: Box<Self>) -> io::Result<()> {
        self.file.sync_all()?;
        // The verification that follows should read the disk and not the page cache.
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
        self.directory
            .rename(&self.backup, &self.temporary, &self.name)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // After a commit the temporary file does not exist, so this removes nothing.
        let _ = self.directory.remove(&self.backup, &self.temporary);
    }
}

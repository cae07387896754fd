//! The file that holds the process id while the node runs (`pidfile`). As in Redis, the node starts even if it cannot write the
//! file.

use std::fs;
use std::path::{Path, PathBuf};

/// The pid file. It is removed on drop if it still contains this process's id.
#[derive(Debug)]
pub(crate) struct PidFile(PathBuf);

impl PidFile {
    /// Writes the pid file, overwriting a stale one.
    pub(crate) fn write(path: &Path) -> Option<PidFile> {
        match fs::write(path, content()) {
            Ok(()) => Some(PidFile(path.to_owned())),
            Err(error) => {
                tracing::info!("Failed to write PID file {}: {error}", path.display());
                None
            }
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // Another process may have overwritten the file with its own id.
        if fs::read_to_string(&self.0).is_ok_and(|found| found == content())
            && let Err(error) = fs::remove_file(&self.0)
        {
            tracing::info!("Could not remove PID file {}: {error}", self.0.display());
        }
    }
}

fn content() -> String {
    format!("{}\n", std::process::id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_is_written_and_removed_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.pid");
        fs::write(&path, "1\nand more\n").unwrap();
        let held = PidFile::write(&path).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            format!("{}\n", std::process::id())
        );
        drop(held);
        assert!(!path.exists());
    }

    #[test]
    fn pid_file_of_another_process_is_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.pid");
        let held = PidFile::write(&path).unwrap();
        fs::write(&path, "1\n").unwrap();
        drop(held);
        assert_eq!(fs::read_to_string(&path).unwrap(), "1\n");
    }

    #[test]
    fn unwritable_pid_file_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        assert!(PidFile::write(&dir.path().join("missing/x.pid")).is_none());
    }
}

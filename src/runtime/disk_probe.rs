//! Checks whether the data directory's disk accepts writes, bypassing the store, which may hang.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

/// The name of the temporary file that tests the disk.
const PROBE: &str = "PROBE";
const PROBE_BYTES: usize = 256 * 1024;

/// Writes, syncs and removes a file in `dir`.
pub(crate) fn probe(dir: &Path) -> io::Result<()> {
    let path = dir.join(PROBE);
    let written = File::create(&path).and_then(|mut file| {
        file.write_all(&vec![0x5a; PROBE_BYTES])?;
        file.sync_all()
    });
    let removed = fs::remove_file(&path);
    written.and(removed)
}

/// Runs operations on a disk that may hang: one at a time, and no new one while one hangs.
pub(crate) struct DiskCallRunner<T> {
    asked: Option<JoinHandle<T>>,
}

impl<T> Default for DiskCallRunner<T> {
    fn default() -> Self {
        DiskCallRunner { asked: None }
    }
}

impl<T: Send + 'static> DiskCallRunner<T> {
    /// Runs the disk operation `question` on a blocking thread, and returns `None` if it exceeds `time_limit`. The next call then
    /// waits for that same operation instead of starting its own, so a hung disk blocks only one thread.
    pub(crate) async fn run_with_timeout(
        &mut self,
        time_limit: Duration,
        question: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let asked = self.asked.get_or_insert_with(|| spawn_blocking(question));
        let answer = timeout(time_limit, asked).await.ok()?;
        self.asked = None;
        answer.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_succeeds_on_a_writable_disk_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        probe(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(probe(&dir.path().join("missing")).is_err());
    }

    #[tokio::test]
    async fn no_new_disk_probe_starts_until_a_hung_one_has_returned_its_result() {
        let mut questions = DiskCallRunner::default();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let hanging = move || {
            let _ = ended.recv();
            1
        };
        assert_eq!(
            questions
                .run_with_timeout(Duration::from_millis(1), hanging)
                .await,
            None
        );
        assert_eq!(
            questions
                .run_with_timeout(Duration::from_millis(1), || 2)
                .await,
            None
        );
        end.send(()).unwrap();
        assert_eq!(
            questions
                .run_with_timeout(Duration::from_secs(60), || 3)
                .await,
            Some(1)
        );
        assert_eq!(
            questions
                .run_with_timeout(Duration::from_secs(60), || 4)
                .await,
            Some(4)
        );
    }
}

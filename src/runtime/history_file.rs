//! Keeps the node's [history](redynamo_base::history) across restarts.
//!
//! The file lies beside the store, so that it outlasts a store that fails or is replaced. A thread of its own writes it, so that
//! nothing waits for that.

use std::fs;
use std::io;
use std::path::Path;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use super::private_file;
use redynamo_base::history::HISTORY;

const FILE_NAME: &str = "history.jsonl";
/// Events come in bursts, which then share a write.
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// Loads the history from the data directory, and saves it there after each change.
pub(super) fn load_and_keep_saved(dir: &Path) -> io::Result<()> {
    let path = dir.join(FILE_NAME);
    match fs::read(&path) {
        Ok(bytes) => HISTORY.load(&String::from_utf8_lossy(&bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(
            "{} cannot be read, so the history begins anew: {error}",
            path.display()
        ),
    }
    let keep_saved = move || {
        loop {
            HISTORY.wait_for_change();
            while let Err(error) = save(&path) {
                tracing::debug!(%error, "the history could not be saved");
                thread::sleep(PAUSE_AFTER_FAILURE);
            }
            thread::sleep(PAUSE);
        }
    };
    thread::Builder::new()
        .name("redynamo-events".into())
        .spawn(keep_saved)
        .map(drop)
}

/// Saves the events that the thread has not got to, before the process exits.
pub(super) fn save_before_exit(dir: &Path) {
    if let Err(error) = save(&dir.join(FILE_NAME)) {
        tracing::debug!(%error, "the history could not be saved");
    }
}

fn save(path: &Path) -> io::Result<()> {
    static SAVING: Mutex<()> = Mutex::new(());
    let _saving = SAVING.lock();
    private_file::replace(path, HISTORY.encode().as_bytes())
}

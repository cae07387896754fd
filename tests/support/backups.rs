//! Waits for backups, and copies their files.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::process::TIMEOUT;
use super::wire::{Value, Wire};

/// Waits for the running backup or restore to finish, and returns its status.
pub fn wait_for_backup(wire: &mut Wire) -> Value {
    let began = Instant::now();
    loop {
        let status = wire.say("DYNAMO.BACKUP");
        if matches!(status.field("running").text().as_str(), "0" | "f") {
            return status;
        }
        assert!(began.elapsed() < TIMEOUT, "{status:?}");
        sleep(Duration::from_millis(20));
    }
}

pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

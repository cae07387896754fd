//! A process that writes, moves and merges rows is killed at one system call after the other: what is there afterwards is what
//! its last batch had made of the rows.
//!
//! The test starts its own program again below strace, which kills it, with a directory in the environment.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use super::tests::{LITTLE, all, memtable, open};
use super::{Marker, Space};
use crate::base::rng::Rng;

const DIR: &str = "REDYNAMO_MOVE_TEST_DIR";
const THIS_TEST: &str = "storage::tables::moving::kills::rows_are_those_of_the_last_batch_wherever_in_a_move_a_process_is_killed";
/// What changes files, or their names.
const CALLS: &str =
    "write,pwrite64,openat,rename,renameat,renameat2,unlink,unlinkat,fsync,fdatasync,ftruncate";
/// How often the process is killed, and after how many such calls of one thread at most: it makes about so many.
const KILLS: usize = 40;
const MOST_CALLS: u64 = 700;
/// Batches that a process writes before it ends by itself.
const BATCHES: u64 = 12;

type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// What a batch changes.
fn changes(batch: u64) -> Changes {
    let mut rng = Rng::new(batch);
    let change = |rng: &mut Rng| {
        let value =
            (rng.below(3) > 0).then(|| vec![batch as u8; 4_000 + rng.below(4_000) as usize]);
        ((rng.below(200) as u16).to_be_bytes().to_vec(), value)
    };
    (0..60).map(|_| change(&mut rng)).collect()
}

#[test]
#[ignore = "needs strace"]
fn rows_are_those_of_the_last_batch_wherever_in_a_move_a_process_is_killed() {
    if let Some(path) = std::env::var_os(DIR) {
        return move_rows_until_killed(Path::new(&path));
    }
    let tmp = tempfile::tempdir().unwrap();
    let mut rng = Rng::new(3);
    let mut model = BTreeMap::new();
    let mut written = 0;
    let mut moving = 0;
    for kill in 0..KILLS {
        let inject = format!(
            "inject={CALLS}:signal=SIGKILL:when={}",
            1 + rng.below(MOST_CALLS)
        );
        let mut command = Command::new("strace");
        command.args([
            "--quiet=all",
            "--follow-forks",
            "--output=/dev/null",
            "-e",
            &inject,
        ]);
        command
            .arg(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", THIS_TEST])
            .env(DIR, tmp.path());
        command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .expect("strace is not installed");
        let (_dir, tables) = open(tmp.path());
        // A batch that was not written to its end is written again, as it would be from the write-ahead log.
        let now = tables.marker().unwrap().segment + 1;
        moving += usize::from(tables.is_moving(Space::Data));
        tables
            .ingest(
                &memtable(&changes(now)),
                Marker {
                    segment: now,
                    sequence: now,
                },
            )
            .unwrap();
        for (key, value) in (written + 1..=now).flat_map(changes) {
            match value {
                Some(value) => drop(model.insert(key, value)),
                None => drop(model.remove(&key)),
            }
        }
        written = now;
        assert!(
            all(&tables) == model,
            "kill {kill}, after {now} batches: {inject}"
        );
    }
    assert!(
        written as usize > KILLS && moving > KILLS / 4,
        "{written} batches, {moving} times in the middle of a move"
    );
}

/// What the process below strace does.
fn move_rows_until_killed(path: &Path) {
    let (_dir, tables) = open(path);
    let written = tables.marker().unwrap().segment;
    for batch in written + 1..=written + BATCHES {
        tables
            .ingest(
                &memtable(&changes(batch)),
                Marker {
                    segment: batch,
                    sequence: batch,
                },
            )
            .unwrap();
        tables.move_rows(Space::Data, LITTLE).unwrap();
        tables.merge(&|| LITTLE, &|| false).unwrap();
    }
}

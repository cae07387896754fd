//! Repeatedly kills a writing process with SIGKILL. Acknowledged writes must survive, and no batch may be torn.
//!
//! The test runs its own binary as a child, with a data directory in the environment. The child prints each acknowledged commit
//! until it is killed.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use redynamo::base::rng::Rng;
use redynamo::storage::{
    Change, Committer, DiskOptions, DiskStore, Durability, Space, Store, SyncPolicy, replay_notes,
};

const DIR: &str = "REDYNAMO_KILL_TEST_DIR";
const TASKS: u64 = 4;

#[test]
fn acknowledged_writes_survive_sigkill_with_fsync_always() {
    kill_and_check("always", 8);
}

#[test]
fn acknowledged_writes_survive_sigkill_without_fsync() {
    kill_and_check("no", 8);
}

fn kill_and_check(policy: &str, rounds: u64) {
    if let Some(dir) = std::env::var_os(DIR) {
        return commit_until_killed(Path::new(&dir), policy);
    }
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = [0; TASKS as usize];
    let mut rng = Rng::new(7);
    for round in 0..rounds {
        let lines = 20 + rng.below(400) as usize;
        run_until_killed(dir.path(), lines, &mut acknowledged);
        let found = check(dir.path());
        for (task, (found, said)) in found.iter().zip(&acknowledged).enumerate() {
            assert!(
                found >= said,
                "round {round}, task {task}: {found} found of {said} acknowledged"
            );
        }
        acknowledged = found;
    }
}

/// Kills the child after `lines` commits, and records every acknowledgement that it printed.
fn run_until_killed(dir: &Path, lines: usize, acknowledged: &mut [u64]) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", thread::current().name().unwrap(), "--nocapture"])
        .env(DIR, dir);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let said = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    let mut seen = 0;
    for line in said {
        let Some((task, number)) = line
            .strip_prefix("ack ")
            .and_then(|rest| rest.split_once(' '))
        else {
            continue;
        };
        acknowledged[task.parse::<usize>().unwrap()] = number.parse().unwrap();
        seen += 1;
        if seen == lines {
            child.kill().unwrap();
        }
    }
    child.wait().unwrap();
    assert!(
        seen >= lines,
        "the child ended by itself after {seen} commits"
    );
}

/// Opens the child's store, checks that its commits are complete and contiguous, and returns their number per task.
fn check(dir: &Path) -> [u64; TASKS as usize] {
    let store = DiskStore::open(dir, DiskOptions::default()).unwrap();
    let mut noted = [0u64; TASKS as usize];
    replay_notes(&store, |_, notes| {
        notes.iter().for_each(|task| noted[usize::from(*task)] += 1)
    })
    .unwrap();
    for (task, noted) in noted.iter().enumerate() {
        for space in [Space::Data, Space::Hints] {
            let rows = store
                .range(
                    space,
                    &key(task as u64, 0),
                    &key(task as u64 + 1, 0),
                    usize::MAX,
                )
                .unwrap();
            let expected: Vec<_> = (1..=*noted).map(|n| key(task as u64, n)).collect();
            assert!(
                rows.iter()
                    .map(|(key, _)| &key[..])
                    .eq(expected.iter().map(|k| &k[..])),
                "a gap or a torn batch"
            );
        }
    }
    noted
}

/// The main loop of the child process.
fn commit_until_killed(dir: &Path, policy: &str) {
    let policy = if policy == "always" {
        SyncPolicy::Always
    } else {
        SyncPolicy::No
    };
    let from = check(dir);
    let store = DiskStore::open(dir, DiskOptions::default()).unwrap();
    let committer = Committer::new(Arc::new(store), policy).unwrap();
    let thread = thread::spawn({
        let committer = committer.clone();
        move || committer.run_commit_loop()
    });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .unwrap();
    runtime.block_on(async {
        let tasks = (0..TASKS)
            .map(|task| tokio::spawn(commit_forever(committer.clone(), task, from[task as usize])));
        for task in tasks.collect::<Vec<_>>() {
            task.await.unwrap();
        }
    });
    thread.join().unwrap();
}

async fn commit_forever(committer: Committer, task: u64, from: u64) {
    for number in from + 1..=u64::MAX {
        let rows = [Space::Data, Space::Hints]
            .map(|space| Change::put(space, key(task, number), vec![7; 200]));
        let ticket = committer.submit(rows, &[task as u8]).unwrap();
        committer.wait(ticket).await.unwrap();
        // A broken pipe means the parent is gone.
        writeln!(std::io::stdout().lock(), "ack {task} {number}").unwrap();
    }
}

fn key(task: u64, number: u64) -> Vec<u8> {
    [task.to_be_bytes(), number.to_be_bytes()].concat()
}

/// The number of rows that are repeatedly overwritten and deleted. Stale data soon exceeds live data, which triggers compaction.
const REWRITTEN: u64 = 400;
/// The key of the row that counts the batches written.
const COUNT: &[u8] = b"count";

#[test]
fn overwritten_rows_have_their_latest_values_after_sigkill() {
    if let Some(dir) = std::env::var_os(DIR) {
        return rewrite_until_killed(Path::new(&dir));
    }
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng::new(11);
    let mut batches = 0;
    for round in 0..8 {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", thread::current().name().unwrap(), "--nocapture"])
            .env(DIR, dir.path());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .map_while(Result::ok);
        let mut said = lines.filter_map(|line| line.strip_prefix("batch ")?.parse::<u64>().ok());
        let first = said.next().expect("it writes something");
        let reader = thread::spawn(move || said.last().unwrap_or(first));
        // Run long enough for table maintenance, which happens twice per second.
        thread::sleep(Duration::from_millis(700 + rng.below(600)));
        child.kill().unwrap();
        child.wait().unwrap();
        let acknowledged = reader.join().unwrap();
        let store = open_small(dir.path());
        let found = count_of(&store);
        assert!(
            found >= acknowledged && found > batches,
            "round {round}: {found} of {acknowledged} batches"
        );
        batches = found;
        let rows = store
            .range(
                Space::Data,
                &0u64.to_be_bytes(),
                &REWRITTEN.to_be_bytes(),
                usize::MAX,
            )
            .unwrap();
        let rows: Vec<(Vec<u8>, Vec<u8>)> = rows
            .iter()
            .map(|(key, value)| (key.to_vec(), value.to_vec()))
            .collect();
        let expected: Vec<_> = (0..REWRITTEN)
            .filter_map(|row| Some((row.to_be_bytes().to_vec(), value_after(row, batches)?)))
            .collect();
        assert!(
            rows == expected,
            "round {round}: {} rows, not {}",
            rows.len(),
            expected.len()
        );
    }
}

/// The main loop of the child process.
fn rewrite_until_killed(dir: &Path) {
    let store = open_small(dir);
    for batch in count_of(&store) + 1..=u64::MAX {
        let row = row_of(batch);
        let change = match value_after(row, batch) {
            Some(value) => Change::put(Space::Data, row.to_be_bytes().to_vec(), value),
            None => Change::remove(Space::Data, row.to_be_bytes().to_vec()),
        };
        let count = Change::put(Space::Node, COUNT.to_vec(), batch.to_be_bytes().to_vec());
        store
            .write(vec![change, count], Durability::Buffered)
            .unwrap();
        writeln!(std::io::stdout().lock(), "batch {batch}").unwrap();
    }
}

fn open_small(dir: &Path) -> DiskStore {
    let options = DiskOptions {
        segment_bytes: 512 << 10,
        table_bytes: 256 << 10,
        ..DiskOptions::default()
    };
    DiskStore::open(dir, options).unwrap()
}

fn count_of(store: &DiskStore) -> u64 {
    let count = store.get(Space::Node, COUNT).unwrap();
    count.map_or(0, |count| u64::from_be_bytes(count[..].try_into().unwrap()))
}

/// Returns the row that a batch changes. Each row changes once per `REWRITTEN` batches.
fn row_of(batch: u64) -> u64 {
    batch * 7 % REWRITTEN
}

/// Returns a row's expected value after `batches` batches. Every third change deletes the row.
fn value_after(row: u64, batches: u64) -> Option<Vec<u8>> {
    let last = (batches.saturating_sub(REWRITTEN - 1).max(1)..=batches)
        .find(|batch| row_of(*batch) == row)?;
    let cycle = last / REWRITTEN;
    (!(cycle + row).is_multiple_of(3)).then(|| last.to_be_bytes().repeat(100 + row as usize))
}

//! The child process's workload, and the expected contents of the store after any number of commits.
//!
//! Each commit is derived from the seed and its number. Background work runs inline between commits, so a seed always makes the
//! same system calls. After an error, the store is used a little longer, as other threads would use it, and is then reopened.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::trace::SPARED_CALLS;
use crate::capacity::DiskCapacity;
use crate::disk::key_tests::edit_some_key;
use crate::edits::one_change_per_row;
use crate::tables::tests::{add_run, key, make_former_database, noise};
use crate::wal::{RecoveredWal, Wal};
use crate::{Batch, Change, DiskOptions, DiskStore, Durability, Space, Store};
use redynamo_base::rng::Rng;

const PLAN: &str = "REDYNAMO_CRASH_PLAN";
const NOTE: &str = "redynamo-note ";

/// The workload operations and their relative frequencies.
pub const STEPS: [(&str, usize); 8] = [
    ("commit", 36),
    ("sync", 2),
    ("flush", 16),
    ("merge", 4),
    ("move", 5),
    ("let go", 1),
    ("mark", 1),
    ("open", 1),
];
const STEPS_OF_A_PROCESS: u64 = 66;

const OPTIONS: DiskOptions = DiskOptions {
    cache_bytes: 1 << 20,
    index_bytes: 1 << 20,
    segment_bytes: 3_000,
    // Never block writes: no flush thread is running to unblock them.
    segments_waiting: usize::MAX,
    table_bytes: 1_000,
    compress: true,
};
/// The disk capacity that the test reports to compaction. The `size` is tiny, so that compaction copies only 8 KB at a time.
const ROOM: DiskCapacity = DiskCapacity {
    free: 1 << 30,
    size: 512 << 10,
};

/// The key in the `node` keyspace that holds the number of the last commit.
const COUNT: &[u8] = b"count";
/// The workload replaces its single blob once in this many commits.
const BLOB_EVERY: u64 = 6;
const BLOB_BYTES: usize = 9_000;
/// The number of initial commits that use only features of the old on-disk format 2, for testing migration.
const FORMER_COMMITS: u64 = 4;

/// The parameters of one child process.
pub(super) struct Plan {
    pub dir: PathBuf,
    pub seed: u64,
    pub process: u64,
    pub boot: u64,
    pub flushes_without_sync: bool,
}

/// A progress report that the child emits between system calls. The numbers identify commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum WorkloadReport {
    Step(String),
    Opened(u64),
    Writing(u64),
    Written(u64),
    Synced(u64),
    Marking(u64),
    Marked(u64),
    Failed(String),
    Wrong(String),
    Done,
}

/// A workload failure: an error from the store, or wrong data.
enum Trouble {
    Error(String),
    Wrong(String),
}

impl<E: ToString> From<E> for Trouble {
    fn from(error: E) -> Trouble {
        Trouble::Error(error.to_string())
    }
}

impl Plan {
    pub(crate) fn put_into_environment(&self, command: &mut Command) {
        let (dir, planted) = (self.dir.display(), u8::from(self.flushes_without_sync));
        let (seed, process, boot) = (self.seed, self.process, self.boot);
        command.env(PLAN, format!("{seed} {process} {boot} {planted} {dir}"));
    }

    pub(crate) fn from_environment() -> Option<Plan> {
        let text = std::env::var(PLAN).ok()?;
        let words: Vec<&str> = text.splitn(5, ' ').collect();
        let number = |at: usize| words[at].parse::<u64>().unwrap();
        Some(Plan {
            seed: number(0),
            process: number(1),
            boot: number(2),
            flushes_without_sync: number(3) == 1,
            dir: words[4].into(),
        })
    }
}

impl WorkloadReport {
    /// Makes this progress report appear in the strace output, by passing it as the path of a `readlink` call. That call changes
    /// nothing, and no faults are injected into it.
    fn emit_to_trace(&self) {
        let _ = fs::read_link(format!("{NOTE}{self:?}"));
    }

    pub fn parse(path: &str) -> Option<WorkloadReport> {
        let note = path.strip_prefix(NOTE)?;
        let (kind, rest) = note.split_once('(').unwrap_or((note, ""));
        let text = rest.trim_end_matches(')').trim_matches('"').to_owned();
        Some(match kind {
            "Step" => WorkloadReport::Step(text),
            "Opened" => WorkloadReport::Opened(text.parse().ok()?),
            "Writing" => WorkloadReport::Writing(text.parse().ok()?),
            "Written" => WorkloadReport::Written(text.parse().ok()?),
            "Synced" => WorkloadReport::Synced(text.parse().ok()?),
            "Marking" => WorkloadReport::Marking(text.parse().ok()?),
            "Marked" => WorkloadReport::Marked(text.parse().ok()?),
            "Failed" => WorkloadReport::Failed(text),
            "Wrong" => WorkloadReport::Wrong(text),
            _ => WorkloadReport::Done,
        })
    }
}

fn generate_batch(seed: u64, number: u64) -> Batch {
    let mut rng = Rng::new((seed << 32) | number);
    let spaces = [
        Space::Data,
        Space::Data,
        Space::Data,
        Space::Clocks,
        Space::Hints,
        Space::Pages,
    ];
    let spaces = &spaces[..spaces.len() - usize::from(number <= FORMER_COMMITS)];
    let change = |_| {
        let (space, row) = (*rng.pick(spaces).unwrap(), key(rng.below(40)));
        if rng.chance(0.25) {
            return Change::remove(space, row);
        }
        let half = noise(rng.next_u64(), rng.below(600) as usize);
        Change::put(space, row, half.repeat(2))
    };
    let count = Change::put(Space::Node, COUNT, key(number));
    let mut batch: Batch = (0..4).map(change).chain([count]).collect();
    if number > FORMER_COMMITS {
        batch.extend(edit_some_key(&mut rng));
        batch.push(write_or_repeat_intent(&mut rng));
    }
    batch
}

/// Writes a row that holds others, or one of those, which the log may then hold as a repeat.
fn write_or_repeat_intent(rng: &mut Rng) -> Change {
    static ROWS: Bytes = Bytes::from_static(b"k1=one k2=two k1=six k2=ten k1=nil ");
    if rng.chance(0.5) {
        return Change::put(Space::Node, "intent", ROWS.clone());
    }
    let at = 7 * rng.below(5) as usize;
    Change::put(
        Space::Hints,
        ROWS.slice(at..at + 2),
        ROWS.slice(at + 2..at + 7),
    )
}

fn rows_after(seed: u64, commits: u64) -> BTreeMap<(Space, Bytes), Bytes> {
    let mut rows = BTreeMap::new();
    for Change {
        space, key, value, ..
    } in (1..=commits).flat_map(|number| one_change_per_row(generate_batch(seed, number)))
    {
        match value {
            Some(value) => rows.insert((space, key), value),
            None => rows.remove(&(space, key)),
        };
    }
    rows
}

/// Returns the id of the blob in use after `commits` commits, or 0 if there is none.
fn blob_id_after(commits: u64) -> u64 {
    commits - commits % BLOB_EVERY
}

fn decode_u64(raw: Bytes) -> u64 {
    u64::from_be_bytes(raw[..].try_into().unwrap())
}

/// Checks that the store holds exactly a prefix of the commits, and returns its length.
fn verify(store: &DiskStore, seed: u64) -> Result<u64, Trouble> {
    let commits = store.get(Space::Node, COUNT)?.map_or(0, decode_u64);
    let mut rows = BTreeMap::new();
    for space in Space::ALL {
        for (key, value) in store.range(space, b"", b"", usize::MAX)? {
            if store.get(space, &key)?.as_ref() != Some(&value) {
                return Err(Trouble::Wrong(format!(
                    "a read and a scan of {space:?} differ"
                )));
            }
            rows.insert((space, key), value);
        }
    }
    if rows != rows_after(seed, commits) {
        return Err(Trouble::Wrong(format!(
            "rows differ from those of {commits} commits"
        )));
    }
    let blob = blob_id_after(commits);
    if blob > 0 && store.blobs().read(blob, 0..BLOB_BYTES)? != noise(blob, BLOB_BYTES) {
        return Err(Trouble::Wrong(format!("blob {blob} differs")));
    }
    Ok(commits)
}

/// Opens and verifies a directory after a power cut, optionally flushing its WAL. Returns the commit count and the `MARK` file's
/// value.
pub(crate) fn recover(
    dir: &Path,
    seed: u64,
    boot: u64,
    flushes: bool,
) -> Result<(u64, Option<u64>), String> {
    let recover = || {
        let store = DiskStore::open_without_threads(dir, OPTIONS, boot.into())?;
        let commits = verify(&store, seed)?;
        if flushes {
            while flush(&store)? {}
            if verify(&store, seed)? != commits {
                return Err(Trouble::Wrong("flushing has changed the rows".into()));
            }
        }
        Ok((commits, store.mark()?.map(decode_u64)))
    };
    recover().map_err(|(Trouble::Error(what) | Trouble::Wrong(what))| what)
}

/// Flushes the oldest sealed segment. Returns false if there is none.
fn flush(store: &DiskStore) -> Result<bool, String> {
    let oldest = store.shared.rows.read().sealed.first().cloned();
    store.shared.flush_one(oldest.as_deref())?;
    Ok(oldest.is_some())
}

/// Planted bug: flushes a WAL segment without syncing it first.
fn flush_without_sync(store: &DiskStore) -> Result<(), Trouble> {
    let shared = &store.shared;
    let oldest = shared.rows.read().sealed.first().cloned();
    if let Some(oldest) = oldest {
        shared.tables.ingest(&oldest.memtable, oldest.marker)?;
        shared.rows.write().sealed.remove(0);
        shared.wal.remove(oldest.marker.segment)?;
    }
    Ok(())
}

/// Creates a format 2 directory with commits in both its tables and its WAL. Returns the number of commits.
pub(crate) fn create_format_2_dir(dir: &Path, seed: u64) -> u64 {
    let (_db, trees) = make_former_database(&dir.join("rows"), &Space::ALL[..4]);
    for ((space, key), value) in rows_after(seed, FORMER_COMMITS / 2) {
        add_run(&trees[space as usize], [(key.to_vec(), value.to_vec())]);
    }
    fs::create_dir(dir.join("journal")).unwrap();
    let wal = Wal::open(&dir.join("journal"), 0, &RecoveredWal::none()).unwrap();
    for number in FORMER_COMMITS / 2 + 1..=FORMER_COMMITS {
        wal.append(&mut wal.writer(), &generate_batch(seed, number), false)
            .unwrap();
    }
    let format = "redynamo data directory\nformat 2\ncreated by 0.1.0\n";
    let checksum = xxh3_64(format.as_bytes());
    fs::write(
        dir.join("FORMAT"),
        format!("{format}checksum {checksum:016x}\n"),
    )
    .unwrap();
    FORMER_COMMITS
}

/// Runs the workload in the child process.
pub(super) fn run(plan: &Plan) {
    // Fault injection skips the first `SPARED_CALLS` opens and writes. Spend them on dummy writes, so that any system call of the
    // workload can be made to fail.
    (0..SPARED_CALLS).for_each(|_| fs::write("/dev/null", "-").unwrap());
    let mut rng = Rng::new((plan.seed << 8) | plan.process);
    let steps = STEPS.map(|(step, times)| vec![step; times]).concat();
    let mut open = None;
    let mut steps_until_reopening = u64::MAX;
    for _ in 0..STEPS_OF_A_PROCESS {
        let is_due = open.is_none() || steps_until_reopening == 0;
        let step = if is_due {
            "open"
        } else {
            rng.pick(&steps).unwrap()
        };
        WorkloadReport::Step(step.into()).emit_to_trace();
        steps_until_reopening = steps_until_reopening.saturating_sub(1);
        let done = match &mut open {
            Some(open) if step != "open" => Session::run_step(open, step, &mut rng),
            _ => {
                (open, steps_until_reopening) = (None, u64::MAX);
                Session::open(plan).map(|session| open = Some(session))
            }
        };
        match done {
            Ok(()) => {}
            Err(Trouble::Error(why)) => {
                WorkloadReport::Failed(why).emit_to_trace();
                steps_until_reopening = steps_until_reopening.min(rng.below(8));
            }
            Err(Trouble::Wrong(what)) => WorkloadReport::Wrong(what).emit_to_trace(),
        }
    }
    drop(open);
    WorkloadReport::Done.emit_to_trace();
}

struct Session<'a> {
    plan: &'a Plan,
    store: DiskStore,
    commits: u64,
    /// The id of the newest blob that the workload has written. Commits may refer to blobs up to this id.
    named_blob: u64,
}

impl Session<'_> {
    fn open(plan: &Plan) -> Result<Session<'_>, Trouble> {
        // Some processes have no memory for indexes, so that copying compactions change the block size in both directions.
        let is_short = (plan.seed + plan.process).is_multiple_of(3);
        let options = DiskOptions {
            index_bytes: if is_short { 0 } else { OPTIONS.index_bytes },
            ..OPTIONS
        };
        let store = DiskStore::open_without_threads(&plan.dir, options, plan.boot.into())?;
        let commits = verify(&store, plan.seed)?;
        WorkloadReport::Opened(commits).emit_to_trace();
        Ok(Session {
            plan,
            store,
            commits,
            named_blob: blob_id_after(commits),
        })
    }

    fn run_step(&mut self, step: &str, rng: &mut Rng) -> Result<(), Trouble> {
        let tables = &self.store.shared.tables;
        match step {
            "commit" => self.commit(rng)?,
            "sync" => {
                self.store.sync()?;
                self.note_synced()?;
            }
            "flush" if self.plan.flushes_without_sync => flush_without_sync(&self.store)?,
            "flush" => drop(flush(&self.store)?),
            "merge" => drop(tables.merge(&|| ROOM, &|| false)?),
            "move" => {
                let space = rng.pick(&[Space::Data, Space::Data, Space::Pages, Space::Hints]);
                tables.copy_live_rows(*space.unwrap(), ROOM)?;
            }
            "let go" => tables.delete_obsolete_files()?,
            _ => {
                WorkloadReport::Marking(self.commits).emit_to_trace();
                self.store.set_mark(&key(self.commits))?;
                WorkloadReport::Marked(self.commits).emit_to_trace();
            }
        }
        Ok(())
    }

    fn commit(&mut self, rng: &mut Rng) -> Result<(), Trouble> {
        let (store, number) = (&self.store, self.commits + 1);
        if blob_id_after(number) > self.named_blob {
            store.blobs().remove(number)?;
            let mut blob = store.blobs().create(number, BLOB_BYTES)?;
            blob.write(&noise(number, BLOB_BYTES))?;
            blob.finish()?;
            self.named_blob = number;
        }
        let (mut batch, is_synced) = (generate_batch(self.plan.seed, number), rng.chance(0.05));
        let durability = if is_synced {
            Durability::Synced
        } else {
            Durability::Buffered
        };
        WorkloadReport::Writing(number).emit_to_trace();
        if rng.chance(0.1) {
            let rest = batch.split_off(3);
            store.write_staged(store.stage(batch)?, rest, durability)?;
        } else {
            store.write(batch, durability)?;
        }
        self.commits = number;
        WorkloadReport::Written(number).emit_to_trace();
        if is_synced {
            self.note_synced()
        } else {
            Ok(())
        }
    }

    /// Reports that all commits are synced, and deletes the blobs that recovery cannot need any more.
    fn note_synced(&self) -> Result<(), Trouble> {
        WorkloadReport::Synced(self.commits).emit_to_trace();
        let blobs = self.store.blobs();
        let mut ids = blobs.list()?;
        ids.sort_unstable();
        for id in ids
            .into_iter()
            .filter(|id| *id < blob_id_after(self.commits))
        {
            blobs.remove(id)?;
        }
        Ok(())
    }
}

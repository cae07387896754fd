//! The real store under power cuts, kills, full disks and failing calls, driven by a seed.
//!
//! fjall uses the file system directly, so its I/O cannot be mocked. Instead, a child process runs a [`workload`] under strace,
//! which records its system calls and makes some fail ([`trace`]). The calls are replayed into a disk [`model`] that tracks
//! synced data. To simulate a power cut, the model writes out one possible resulting directory and the store is opened on it. The
//! store must hold a prefix of the commits that includes all synced ones.
//!
//! Each seed runs several processes in sequence, starting from a new data directory or one in the old format 2. Each process
//! starts on the files left by the previous one, with or without a power cut, so recovery is interrupted too. The workload is
//! single-threaded, so races are not explored.
//!
//! `REDYNAMO_SEED=7` runs one seed. For the long tests, `REDYNAMO_CRASHES=10000` sets the minimum number of power cuts, and
//! `REDYNAMO_SEEDS=100` the number of seeds with failing calls. Planted bugs that need a full disk are in
//! `tables/tests/planted.rs`.

mod model;
mod trace;
mod workload;

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use self::model::ModelDisk;
use self::trace::{Call, Fault, SyscallTrace};
use self::workload::{Plan, WorkloadReport};
use crate::tables::tests::quick_dir;
use redynamo_base::rng::Rng;

/// The number of child processes run in sequence for each seed.
const PROCESSES: u64 = 4;

/// A bug that is injected deliberately, to verify that the crash test detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Plant {
    /// Planted bug: a WAL segment is neither synced nor closed before it is flushed to tables.
    FlushWithoutSync,
    /// Syncs are ignored for files and directories whose path contains this string.
    NoSyncOf(&'static str),
}

/// The durability guarantees that the store has given the workload so far.
#[derive(Debug, Default)]
struct DurabilityPromises {
    /// The number of commits that must survive a power cut.
    synced: u64,
    /// The number of commits that must survive a process crash.
    written: u64,
    /// The number of commits started, an upper bound on those recovered.
    begun: u64,
    /// The values that the `MARK` file may have after a crash.
    marks: BTreeSet<Option<u64>>,
    /// A failure was injected since the store was last opened, so errors are expected.
    may_fail: bool,
}

/// Statistics and findings from a range of seeds.
#[derive(Debug, Default)]
struct Report {
    cuts: u64,
    failed_calls: u64,
    /// The kinds of workload operations that changed files.
    steps: BTreeSet<String>,
    findings: Vec<String>,
}

/// The state of one crash test run, whose random choices derive from `seed`.
struct Run<'a> {
    seed: u64,
    plant: Option<Plant>,
    /// The chance of a power cut after a call that changes the disk.
    cut_chance: f64,
    rng: Rng,
    home: PathBuf,
    boot: u64,
    disk: ModelDisk,
    promises: DurabilityPromises,
    report: &'a mut Report,
}

impl DurabilityPromises {
    fn apply_report(&mut self, note: &WorkloadReport) -> Result<(), String> {
        match *note {
            WorkloadReport::Opened(found) if !(self.written..=self.begun).contains(&found) => {
                return Err(format!("{found} commits after reopening, of {self:?}"));
            }
            // Opening the store syncs all recovered commits, so each of them must survive any later crash.
            WorkloadReport::Opened(found) => {
                (self.synced, self.written, self.begun) = (found, found, found);
                self.may_fail = false;
            }
            WorkloadReport::Writing(commit) => self.begun = self.begun.max(commit),
            WorkloadReport::Written(commit) => self.written = commit,
            WorkloadReport::Synced(commit) => self.synced = commit,
            WorkloadReport::Marking(mark) => drop(self.marks.insert(Some(mark))),
            WorkloadReport::Marked(mark) => self.marks = [Some(mark)].into(),
            WorkloadReport::Failed(ref why) if !self.may_fail => {
                return Err(format!("no fault, but {why}"));
            }
            WorkloadReport::Wrong(ref what) => return Err(what.clone()),
            WorkloadReport::Step(_) | WorkloadReport::Failed(_) | WorkloadReport::Done => {}
        }
        Ok(())
    }
}

impl Run<'_> {
    fn root(&self) -> PathBuf {
        self.home.join("disk")
    }

    fn run(&mut self) {
        let mut last = SyscallTrace::default();
        for process in 0..PROCESSES {
            let plan = Plan {
                dir: self.root().join("data"),
                seed: self.seed,
                process,
                boot: self.boot,
                flushes_without_sync: self.plant == Some(Plant::FlushWithoutSync),
            };
            let fault = Fault::pick_random(&mut self.rng, &last).filter(|_| self.plant.is_none());
            last = SyscallTrace::trace_child(&plan, fault.as_ref(), &self.home.join("record"));
            let before = self.report.findings.len();
            let context = format!("seed {}, process {process}, {fault:?}", self.seed);
            self.replay_trace(&last, &context, fault.is_some_and(|fault| fault.kills()));
            if self.report.findings.len() > before {
                return;
            }
        }
    }

    /// Replays recorded system calls into the disk model, checking simulated power cuts along the way. In half of the cases, a
    /// power cut ends the replay.
    fn replay_trace(&mut self, record: &SyscallTrace, context: &str, is_killed: bool) {
        let end = self.rng.below(2 * record.calls.len() as u64) as usize;
        let mut step = String::from("open");
        for (at, call) in record.calls.iter().enumerate() {
            let checked = self.apply(call, &mut step).and_then(|changed| {
                if changed && self.rng.chance(self.cut_chance) {
                    self.check_a_power_cut()?;
                }
                Ok(())
            });
            if let Err(what) = checked {
                let finding = format!("{context}, call {at}, in {step}: {what}");
                self.report.findings.push(finding);
            }
            if at == end {
                return self.cut_the_power();
            }
        }
        let is_done = record
            .calls
            .iter()
            .any(|call| matches!(call, Call::Note(WorkloadReport::Done)));
        assert!(is_done || is_killed, "{context}: the child ended early");
        // Comparing the model with the real directory also verifies that all relevant system calls were recorded.
        self.disk.assert_is_like(&self.root());
        self.disk.close_all();
    }

    /// Replays one system call. Returns whether it may have changed which data can or must survive a power cut.
    fn apply(&mut self, call: &Call, step: &mut String) -> Result<bool, String> {
        if let Call::Failed { .. } = call {
            self.promises.may_fail = true;
            self.report.failed_calls += 1;
        }
        match (call, self.plant) {
            (Call::Note(WorkloadReport::Step(next)), _) => {
                next.clone_into(step);
                let held = self.disk.deleted_but_open();
                held.map_or(Ok(false), |path| Err(format!("{path} is deleted but open")))
            }
            (Call::Note(note), _) => self.promises.apply_report(note).map(|()| true),
            (Call::Sync(fd), Some(Plant::NoSyncOf(part))) if self.disk.path(*fd).contains(part) => {
                Ok(false)
            }
            _ => {
                let changed = self.disk.apply(call);
                if changed {
                    self.report.steps.insert(step.clone());
                }
                Ok(changed)
            }
        }
    }

    fn check_a_power_cut(&mut self) -> Result<(), String> {
        let copy = self.home.join("cut");
        self.report.cuts += 1;
        self.disk.write_after_a_power_cut(&copy, &mut self.rng);
        let flushes = self.rng.chance(0.1);
        let found = workload::recover(&copy.join("data"), self.seed, self.boot + 1, flushes);
        fs::remove_dir_all(copy).unwrap();
        let ((commits, mark), promised) = (found?, &self.promises);
        if (promised.synced..=promised.begun).contains(&commits) && promised.marks.contains(&mark) {
            return Ok(());
        }
        Err(format!(
            "{commits} commits and mark {mark:?}, of {promised:?}"
        ))
    }

    fn cut_the_power(&mut self) {
        let root = self.root();
        fs::remove_dir_all(&root).unwrap();
        self.disk.write_after_a_power_cut(&root, &mut self.rng);
        self.disk = ModelDisk::from_dir(&root);
        self.boot += 1;
        self.promises.written = self.promises.synced;
    }
}

/// Runs seeds until one finds an error. Continues past the end of `seeds` until `least_cuts` power cuts have been checked.
fn run_seeds(seeds: Range<u64>, least_cuts: u64, cut_chance: f64, plant: Option<Plant>) -> Report {
    let mut report = Report::default();
    for seed in seeds.start.. {
        if seed >= seeds.end && report.cuts >= least_cuts {
            break;
        }
        let home = quick_dir();
        let root = home.path().join("disk");
        let commits = make_directory(&root, seed);
        let mut run = Run {
            seed,
            plant,
            cut_chance,
            rng: Rng::new(seed),
            home: home.path().to_owned(),
            boot: 1,
            disk: ModelDisk::from_dir(&root),
            promises: DurabilityPromises {
                synced: commits,
                written: commits,
                begun: commits,
                marks: [None].into(),
                may_fail: false,
            },
            report: &mut report,
        };
        run.run();
        if !report.findings.is_empty() {
            break;
        }
    }
    report
}

/// Creates a seed's initial directory and returns the number of commits in it.
fn make_directory(root: &Path, seed: u64) -> u64 {
    fs::create_dir(root).unwrap();
    if seed.is_multiple_of(2) {
        0
    } else {
        workload::create_format_2_dir(&root.join("data"), seed)
    }
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

fn assert_seeds_keep_the_promises(seeds: u64, least_cuts: u64, cut_chance: f64) {
    let one = env_number("REDYNAMO_SEED");
    let report = run_seeds(
        one.map_or(0..seeds, |seed| seed..seed + 1),
        one.map_or(least_cuts, |_| 0),
        cut_chance,
        None,
    );
    let (cuts, failed) = (report.cuts, report.failed_calls);
    println!("{cuts} power cuts, {failed} failed calls");
    let first = &report.findings[..report.findings.len().min(5)];
    assert!(first.is_empty(), "{}", first.join("\n"));
    let steps = workload::STEPS.map(|(step, _)| step);
    let missed: Vec<_> = steps
        .iter()
        .filter(|it| !report.steps.contains(**it))
        .collect();
    assert!(
        one.is_some() || missed.is_empty() && failed > 0,
        "never {missed:?}"
    );
}

/// The name of the test that also serves as the child process's entry point.
const CHILD: &str =
    "disk::crashes::recovery_yields_a_prefix_of_the_commits_that_includes_all_synced_ones";

#[test]
#[ignore = "needs strace"]
fn recovery_yields_a_prefix_of_the_commits_that_includes_all_synced_ones() {
    match Plan::from_environment() {
        Some(plan) => workload::run(&plan),
        None => assert_seeds_keep_the_promises(4, 0, 0.03),
    }
}

#[test]
#[ignore = "needs strace"]
fn crash_test_detects_a_flush_that_skips_syncing_and_closing_the_segment() {
    let findings = run_seeds(0..10, 0, 0.05, Some(Plant::FlushWithoutSync)).findings;
    for symptom in ["rows differ", "is deleted but open"] {
        assert!(
            findings.iter().any(|it| it.contains(symptom)),
            "{findings:?}"
        );
    }
}

#[test]
#[ignore = "needs strace"]
fn crash_test_detects_a_missing_sync_for_every_kind_of_file() {
    for part in ["segment-", "staged-", "/tables", "/.tmp", "/blobs", "MARK"] {
        let report = run_seeds(0..10, 0, 0.02, Some(Plant::NoSyncOf(part)));
        assert!(!report.findings.is_empty(), "{part}");
    }
}

mod long {
    #[test]
    #[ignore = "long: cuts the power after every call that changes the disk, and needs strace"]
    fn synced_commits_survive_a_power_cut_after_any_system_call() {
        let cuts = super::env_number("REDYNAMO_CRASHES").unwrap_or(10_000);
        super::assert_seeds_keep_the_promises(8, cuts, 1.0);
    }

    #[test]
    #[ignore = "long: many processes with failing calls, and needs strace"]
    fn synced_commits_survive_injected_system_call_failures() {
        let seeds = super::env_number("REDYNAMO_SEEDS").unwrap_or(100);
        super::assert_seeds_keep_the_promises(seeds, 0, 0.005);
    }
}

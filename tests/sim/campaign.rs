//! Runs many seeds on all cores, and summarizes the results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{Write, stderr};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;
use simulator::{Choice, Plant, Report, SimConfig, run};

use super::{number, simulate};

/// Totals over several simulation runs.
#[derive(Debug, Default)]
pub struct Summary {
    seeds: u64,
    simulated: Duration,
    busy: Duration,
    commands: usize,
    outcomes: [usize; 3],
    faults: BTreeMap<&'static str, u64>,
    refusals: BTreeMap<String, u64>,
    /// The seeds that violated a guarantee.
    pub failed: Vec<u64>,
}

pub fn run_seed(seed: u64, plant: Option<Plant>) -> Report {
    run_watched(
        seed,
        &Choice {
            plant,
            ..choice(false)
        },
    )
}

/// Runs one seed, and prints it if the run hangs.
pub fn run_watched(seed: u64, choice: &Choice) -> Report {
    let _running = watchdog(seed);
    simulate(run(seed, choice))
}

/// Prints the seed every minute until the result is dropped, and finally exits. A simulated timeout cannot detect a spinning
/// task, which stops simulated time. The time that this thread waits for a processor does not count, so load cannot end a run.
pub fn watchdog(seed: u64) -> mpsc::Sender<()> {
    const MINUTE: Duration = Duration::from_secs(60);
    const MOST_MINUTES: u32 = 15;
    let thread = std::fs::canonicalize(THIS_THREAD).unwrap_or_default();
    let (began, waited_before) = (Instant::now(), scheduler_times(&thread).waiting);
    let (running, ended) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        for minutes in 1..=MOST_MINUTES {
            while began.elapsed() + waited_before
                < MINUTE * minutes + scheduler_times(&thread).waiting
            {
                if ended.recv_timeout(MINUTE / 4) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
            if ended.try_recv() != Err(TryRecvError::Empty) {
                return;
            }
            // Not `eprintln`, which the test harness holds back until the test ends.
            let _ = writeln!(stderr(), "seed {seed} has run for {minutes} min");
        }
        std::process::exit(1);
    });
    running
}

/// Reads the simulation options from the environment. With `collections`, half of the commands use collections.
pub fn choice(collections: bool) -> Choice {
    let still = number("REDYNAMO_STILL").is_some_and(|still| still > 0);
    let alike = number("REDYNAMO_ALIKE").is_some_and(|alike| alike > 0);
    let only_links = number("REDYNAMO_ONLY_LINKS").is_some_and(|only| only > 0);
    Choice {
        collections,
        still,
        alike,
        only_links,
        ..Choice::default()
    }
}

/// Runs all of `seeds`, one runtime per thread, and prints those that fail; `collections` as for [`choice`].
pub fn run_all(seeds: std::ops::Range<u64>, collections: bool) -> Summary {
    run_all_as(seeds, &choice(collections))
}

/// Runs all of `seeds` with `choice`, one runtime per thread, and prints those that fail.
pub fn run_all_as(seeds: std::ops::Range<u64>, choice: &Choice) -> Summary {
    let next = AtomicU64::new(seeds.start);
    let sum = Mutex::new(Summary::default());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) =
                    Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < seeds.end)
                {
                    if number("REDYNAMO_ALIKE") == Some(0)
                        && SimConfig::draw(&mut Rng::new(seed)).second.is_none()
                    {
                        continue;
                    }
                    let began = cpu_time();
                    let report = run_watched(seed, choice);
                    sum.lock().unwrap().add(&report, cpu_time() - began);
                }
            });
        }
    });
    sum.into_inner().unwrap()
}

const THIS_THREAD: &str = "/proc/thread-self";

/// How long a thread has run, and waited for a processor. Both are zero if the system does not report them.
struct SchedulerTimes {
    running: Duration,
    waiting: Duration,
}

fn scheduler_times(thread: &Path) -> SchedulerTimes {
    let text = std::fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
    let mut times = text
        .split(' ')
        .map_while(|nanos| nanos.parse().ok())
        .map(Duration::from_nanos);
    SchedulerTimes {
        running: times.next().unwrap_or_default(),
        waiting: times.next().unwrap_or_default(),
    }
}

pub fn cpu_time() -> Duration {
    scheduler_times(Path::new(THIS_THREAD)).running
}

impl Summary {
    fn add(&mut self, report: &Report, busy: Duration) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.busy += busy;
        self.commands += report.ops.0;
        self.outcomes
            .iter_mut()
            .zip(report.ops.1)
            .for_each(|(sum, more)| *sum += more);
        for (kind, count) in &report.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (why, count) in &report.refusals {
            *self.refusals.entry(why.clone()).or_default() += count;
        }
        if !report.violations.is_empty() {
            tell(report, 1);
            self.failed.push(report.seed);
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.simulated.as_secs_f64() / 3600.0;
        let cpu = self.busy.as_secs_f64();
        let speed = self.simulated.as_secs_f64() / cpu.max(f64::EPSILON);
        let [done, not_done, unknown] = self.outcomes;
        writeln!(
            f,
            "{} seeds, {hours:.1} simulated hours in {cpu:.1} s of CPU: {speed:.0} times as fast",
            self.seeds
        )?;
        writeln!(
            f,
            "{} commands: {done} done, {not_done} not done, {unknown} unknown",
            self.commands
        )?;
        let mut refusals: Vec<_> = self
            .refusals
            .iter()
            .map(|(why, count)| (*count, why))
            .collect();
        refusals.sort_unstable_by(|a, b| b.cmp(a));
        refusals
            .iter()
            .take(12)
            .try_for_each(|(count, why)| writeln!(f, "  {count} {why}"))?;
        let faults = self
            .faults
            .iter()
            .map(|(kind, count)| format!("{count} {kind}"));
        writeln!(
            f,
            "{} faults: {}",
            self.faults.values().sum::<u64>(),
            faults.collect::<Vec<_>>().join(", ")
        )?;
        write!(f, "{} seeds broke a promise", self.failed.len())
    }
}

/// Prints a run's configuration, its faults, and the first `lines` lines of each violation.
pub fn tell(report: &Report, lines: usize) {
    let Report {
        seed,
        config,
        violations,
        faults,
        refusals,
        ..
    } = report;
    println!("seed {seed}: {config:?}\n  faults: {faults:?}\n  refusals: {refusals:?}");
    violations.iter().for_each(|violation| {
        violation
            .lines()
            .take(lines)
            .for_each(|line| println!("  {line}"))
    });
    let collections = if config.collections {
        "REDYNAMO_COLLECTIONS=1 "
    } else {
        ""
    };
    println!(
        "  replay: {collections}REDYNAMO_SEED={seed} cargo test --release --test sim seeds_keep -- --nocapture"
    );
}

/// Removes as many faults as possible from a failing run while it still fails in the same way, and returns the reduced run.
pub fn shrink(failing: Report) -> Report {
    let kinds: BTreeSet<String> = failing
        .violations
        .iter()
        .map(|violation| kind(violation))
        .collect();
    let mut smallest = failing;
    let mut left_out = BTreeSet::new();
    let mut step = smallest.named_faults.len().div_ceil(2);
    while step > 0 {
        let mut at = 0;
        while at < smallest.named_faults.len() {
            let more = smallest.named_faults.iter().skip(at).take(step).copied();
            let fewer = left_out.iter().copied().chain(more).collect();
            let choice = Choice {
                left_out: fewer,
                ..choice(smallest.config.collections)
            };
            let report = simulate(run(smallest.seed, &choice));
            // Require the same kind of violation: fewer faults may expose a different bug.
            if report
                .violations
                .iter()
                .any(|violation| kinds.contains(&kind(violation)))
            {
                (smallest, left_out) = (report, choice.left_out);
            } else {
                at += step;
            }
        }
        step /= 2;
    }
    println!(
        "seed {} fails with {} faults of all that it drew",
        smallest.seed,
        smallest.named_faults.len()
    );
    smallest
}

/// Returns a violation's message without its keys, values and node ids.
fn kind(violation: &str) -> String {
    violation
        .lines()
        .next()
        .unwrap_or_default()
        .split(' ')
        .filter(|word| word.chars().all(|letter| letter.is_ascii_lowercase()))
        .collect::<Vec<_>>()
        .join(" ")
}

//! The history, statistics and coordination state shared by all threads of a run.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use simulator::history::{Deed, History, Op, Outcome};

use super::queue::HandedOut;

/// Commands may fail for this long after a fault, until all nodes have detected it.
const DETECTION: Duration = Duration::from_secs(3);

/// The command categories that use strict quorums.
pub const STRICT_KINDS: [&str; 3] = ["strict", "strict read", "lock"];

/// Whether clients should run, pause or exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Phase {
    Work,
    Rest,
    End,
}

/// Command counts by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Counts {
    pub done: u64,
    pub not_done: u64,
    pub unknown: u64,
}

/// Counts of one kind of command.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Tally {
    pub all: Counts,
    /// Counts only commands that should succeed: they ran between faults, at least [`DETECTION`] after the last one, on a node
    /// with lossless links to a write quorum.
    pub calm: Counts,
}

/// The history and statistics shared by all threads of a run.
pub struct Logbook {
    pub history: Mutex<History>,
    tallies: Mutex<BTreeMap<&'static str, Tally>>,
    /// Error counts by message, with digits masked.
    errors: Mutex<BTreeMap<String, u64>>,
    violations: Mutex<Vec<String>>,
    /// A line for every command and every fault.
    lines: Mutex<BufWriter<File>>,
    /// The client that certainly holds each lock now.
    holders: Mutex<BTreeMap<u64, usize>>,
    handed_out: Mutex<HandedOut>,
    began: Instant,
    last_fault: AtomicU64,
    /// A bitmask of the nodes that can reach a sloppy write quorum.
    able: AtomicU64,
    /// A bitmask of the nodes that can reach a strict write quorum for every key.
    able_if_strict: AtomicU64,
    phase: AtomicU8,
    resting: AtomicUsize,
    round: AtomicU64,
}

impl Logbook {
    /// Creates a logbook that appends to `clients.log` in `dir`.
    pub fn new(dir: &Path) -> Logbook {
        let lines = File::options()
            .create(true)
            .append(true)
            .open(dir.join("clients.log"))
            .unwrap();
        Logbook {
            history: Mutex::default(),
            tallies: Mutex::default(),
            errors: Mutex::default(),
            violations: Mutex::default(),
            lines: Mutex::new(BufWriter::new(lines)),
            holders: Mutex::default(),
            handed_out: Mutex::default(),
            began: Instant::now(),
            last_fault: AtomicU64::new(0),
            able: AtomicU64::new(u64::MAX),
            able_if_strict: AtomicU64::new(u64::MAX),
            phase: AtomicU8::new(Phase::Rest as u8),
            resting: AtomicUsize::new(0),
            round: AtomicU64::new(0),
        }
    }

    /// Returns the next timestamp of the shared logical clock.
    pub fn moment(&self) -> u64 {
        self.history.lock().unwrap().moment()
    }

    /// Records an operation that started at `began` and has just finished.
    pub fn note(&self, client: usize, began: u64, key: &Bytes, deed: Deed, outcome: Outcome) {
        let mut history = self.history.lock().unwrap();
        let ended = history.moment();
        history.note(
            key,
            Op {
                client,
                began,
                ended,
                deed,
                outcome,
                wrote: None,
            },
        );
    }

    /// Counts the outcome of a command that was sent to node `at`.
    pub fn count(&self, kind: &'static str, at: usize, began: Instant, outcome: Outcome) {
        let mut tallies = self.tallies.lock().unwrap();
        let tally = tallies.entry(kind).or_default();
        tally.all.add(outcome);
        if self.is_calm(kind, at, began) {
            tally.calm.add(outcome);
        }
    }

    /// Counts a failed command under its error message.
    pub fn count_error(&self, kind: &str, at: usize, began: Instant, text: &str) {
        let error: String = text
            .chars()
            .map(|c| if c.is_ascii_digit() { '#' } else { c })
            .take(90)
            .collect();
        let when = if self.is_calm(kind, at, began) {
            "calm, "
        } else {
            ""
        };
        *self
            .errors
            .lock()
            .unwrap()
            .entry(format!("{when}{error}"))
            .or_default() += 1;
    }

    fn is_calm(&self, kind: &str, at: usize, began: Instant) -> bool {
        let able = if STRICT_KINDS.contains(&kind) {
            &self.able_if_strict
        } else {
            &self.able
        };
        let able = able.load(Ordering::Relaxed) >> at & 1 == 1;
        able && began
            > self.began
                + Duration::from_millis(self.last_fault.load(Ordering::Relaxed))
                + DETECTION
    }

    /// Records that a fault has just started or ended.
    pub fn fault(&self) {
        self.last_fault
            .store(self.began.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// Records which nodes can reach a sloppy write quorum, and which a strict one.
    pub fn set_able(&self, sloppy: &[usize], strict: &[usize]) {
        for (able, nodes) in [(&self.able, sloppy), (&self.able_if_strict, strict)] {
            able.store(
                nodes.iter().fold(0, |bits, node| bits | 1 << node),
                Ordering::Relaxed,
            );
        }
    }

    pub fn violation(&self, what: String) {
        self.line(format_args!("VIOLATION {what}"));
        self.violations.lock().unwrap().push(what);
    }

    /// Writes a line with the time to the run's log.
    pub fn line(&self, line: std::fmt::Arguments) {
        let at = self.began.elapsed().as_secs_f64();
        let _ = writeln!(self.lines.lock().unwrap(), "{at:>9.3} {line}");
    }

    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().unwrap().clone()
    }

    pub fn tallies(&self) -> BTreeMap<&'static str, Tally> {
        self.tallies.lock().unwrap().clone()
    }

    pub fn errors(&self) -> BTreeMap<String, u64> {
        self.errors.lock().unwrap().clone()
    }

    pub fn phase(&self) -> Phase {
        [Phase::Work, Phase::Rest, Phase::End][usize::from(self.phase.load(Ordering::SeqCst))]
    }

    pub fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::SeqCst);
    }

    /// Returns the number of paused clients.
    pub fn resting(&self) -> &AtomicUsize {
        &self.resting
    }

    pub fn round(&self) -> u64 {
        self.round.load(Ordering::Relaxed)
    }

    pub fn next_round(&self) {
        self.round.fetch_add(1, Ordering::Relaxed);
    }

    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns the record of counter values and queue elements that clients have received.
    pub fn handed_out(&self) -> MutexGuard<'_, HandedOut> {
        self.handed_out.lock().unwrap()
    }

    /// Records that `client` acquired a lock, and reports a violation if the lock is already held.
    pub fn locked(&self, lock: u64, client: usize) {
        if let Some(other) = self.holders.lock().unwrap().insert(lock, client) {
            self.violation(format!(
                "client {client} was given lock {lock}, which client {other} holds"
            ));
        }
    }

    /// Records that a lock is about to be released.
    pub fn unlocks(&self, lock: u64) {
        self.holders.lock().unwrap().remove(&lock);
    }
}

impl Counts {
    pub fn add(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Done => self.done += 1,
            Outcome::NotDone => self.not_done += 1,
            Outcome::Unknown => self.unknown += 1,
        }
    }

    pub fn total(self) -> u64 {
        self.done + self.not_done + self.unknown
    }

    /// Returns the percentage of acknowledged commands.
    pub fn rate(self) -> f64 {
        100.0 * self.done as f64 / self.total().max(1) as f64
    }

    pub fn plus(self, other: Counts) -> Counts {
        Counts {
            done: self.done + other.done,
            not_done: self.not_done + other.not_done,
            unknown: self.unknown + other.unknown,
        }
    }
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Counts {
            done,
            not_done,
            unknown,
        } = self;
        write!(
            f,
            "{:>7} done {not_done:>6} not done {unknown:>5} unknown: {:.2} %",
            done,
            self.rate()
        )
    }
}

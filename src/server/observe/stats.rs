//! Server statistics: calls, time and failures per command, and counts of bytes and connections.
//!
//! Counters are per-thread atomics, indexed by command. `INFO`, `LATENCY` and /metrics sum them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use redynamo_base::lanes::Lanes;
use redynamo_base::metrics::{BUCKETS_US, COUNTS_ANYTHING, bucket_of};
use redynamo_base::sort::IndirectSort;
use redynamo_commands::core::call_counts::{ScriptCalls, hits_and_misses};
use redynamo_commands::{Spec, everything, place};
use redynamo_resp::Reply;

/// The error codes that always have their own counter. Scripts can return arbitrary other codes.
const CODES: &str = "BUSY BUSYGROUP BUSYKEY CROSSSLOT DENIED ERR EXECABORT INVALIDOBJ LOADING MISCONF MOVED NOAUTH \
    NOGROUP NOPERM NOPROTO NOREPLICAS NOSCRIPT NOTBUSY OOM READONLY TRYAGAIN UNAVAILABLE UNBLOCKED \
    UNKILLABLE UNKNOWN WRONGPASS WRONGTYPE";
/// The label for error codes that have no counter of their own.
const OTHER: &str = "other";
/// The number of distinct error codes beyond which new ones are counted as [`OTHER`]; Redis has the same limit. Codes in
/// [`CODES`] always get their own counter.
const MOST_CODES: usize = 128;
const CODE_BYTES: usize = 64;

/// A number that only grows until it is reset.
#[derive(Debug, Default)]
pub struct Sum(AtomicU64);

impl Sum {
    pub(crate) fn add(&self, n: u64) {
        if COUNTS_ANYTHING {
            self.0.fetch_add(n, Ordering::Relaxed);
        }
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub struct CommandStats {
    /// Calls that ran.
    pub calls: Sum,
    /// The total duration of the calls, in microseconds.
    pub usec: Sum,
    /// Calls that ran and returned an error.
    pub failed: Sum,
    /// Calls that were refused before they ran.
    pub rejected: Sum,
    /// Calls within a transaction or script, whose time counts only for that. They would hide a slow one in a histogram.
    pub untimed: Sum,
    /// The latency histogram of the other calls: a call count for each bound in [`BUCKETS_US`], and one for longer calls.
    pub buckets: [Sum; BUCKETS_US.len() + 1],
}

/// Everything that a server counts.
#[derive(Debug, Default)]
pub struct Stats {
    counts: Lanes<ThreadCounts>,
    /// Counts of error replies by code. Beyond [`MOST_CODES`], unknown codes share one counter.
    errors: dashmap::DashMap<String, u64>,
}

/// The counters of one thread.
#[derive(Debug, Default)]
pub struct ThreadCounts {
    commands: PerCommand,
    /// Connections accepted.
    pub connections: Sum,
    /// Connections refused.
    pub rejected_connections: Sum,
    /// Bytes read from clients.
    pub input_bytes: Sum,
    /// Bytes written to clients.
    pub output_bytes: Sum,
    /// The number of reads from client sockets.
    pub(crate) reads: Sum,
    /// The number of writes to client sockets.
    pub(crate) writes: Sum,
    /// The number of key lookups that found the key.
    pub hits: Sum,
    /// Keys that a command asked for and did not find.
    pub misses: Sum,
    /// Requests with an unknown command.
    pub unknown_commands: Sum,
}

/// The statistics of all commands, in the order of the command table.
#[derive(Debug)]
struct PerCommand(Box<[CommandStats]>);

impl Default for PerCommand {
    fn default() -> Self {
        PerCommand(everything().map(|_| CommandStats::default()).collect())
    }
}

impl CommandStats {
    fn sums(&self) -> impl Iterator<Item = &Sum> {
        [
            &self.calls,
            &self.usec,
            &self.failed,
            &self.rejected,
            &self.untimed,
        ]
        .into_iter()
        .chain(&self.buckets)
    }
}

impl Stats {
    /// Returns the calling thread's counters.
    pub(crate) fn here(&self) -> &ThreadCounts {
        self.counts.mine()
    }

    /// Sums one counter over all threads.
    pub fn total(&self, what: impl Fn(&ThreadCounts) -> &Sum) -> u64 {
        self.counts.all().map(|counts| what(counts).get()).sum()
    }

    fn of(&self, spec: &'static Spec) -> Option<&CommandStats> {
        self.here().commands.0.get(place(spec)?)
    }

    /// Counts a call that ran.
    pub fn ran(&self, spec: &'static Spec, took: Duration, failed: bool) {
        let Some(stats) = self.of(spec).filter(|_| COUNTS_ANYTHING) else {
            return;
        };
        let micros = took.as_micros() as u64;
        stats.calls.add(1);
        stats.usec.add(micros);
        stats.failed.add(failed.into());
        stats.buckets[bucket_of(micros)].add(1);
    }

    /// Counts a call that ran within a transaction's step.
    pub(crate) fn ran_in_step(&self, spec: &'static Spec, reply: &Reply) {
        self.ran_untimed(spec, 1, reply.is_error().into());
        self.looked_up(spec, reply);
    }

    pub(crate) fn script_called(&self, calls: &ScriptCalls) {
        for it in &calls.commands {
            self.ran_untimed(it.spec, it.calls.into(), it.failed.into());
        }
        self.count_lookups((calls.hits, calls.misses));
    }

    pub(crate) fn ran_untimed(&self, spec: &'static Spec, calls: u64, failed: u64) {
        if let Some(stats) = self.of(spec) {
            stats.calls.add(calls);
            stats.untimed.add(calls);
            stats.failed.add(failed);
        }
    }

    /// Counts keyspace hits and misses from the reply of a read.
    pub fn looked_up(&self, spec: &Spec, reply: &Reply) {
        self.count_lookups(hits_and_misses(spec, reply));
    }

    #[inline]
    fn count_lookups(&self, (hits, misses): (u64, u64)) {
        if hits > 0 {
            self.here().hits.add(hits);
        }
        if misses > 0 {
            self.here().misses.add(misses);
        }
    }

    /// Counts a call that was refused before it ran.
    pub(crate) fn rejected(&self, spec: &'static Spec) {
        if let Some(stats) = self.of(spec) {
            stats.rejected.add(1);
        }
    }

    /// Counts an error reply by its code: the first word.
    pub fn error(&self, text: &[u8]) {
        let code = text.split(|byte| *byte == b' ').next().unwrap_or_default();
        let code = str::from_utf8(code)
            .ok()
            .filter(|code| code.len() <= CODE_BYTES)
            .unwrap_or(OTHER);
        let is_ours = CODES.split(' ').any(|ours| ours == code);
        let has_own_counter =
            is_ours || self.errors.contains_key(code) || self.errors.len() < MOST_CODES;
        let label = if has_own_counter { code } else { OTHER };
        *self.errors.entry(label.to_owned()).or_default() += 1;
    }

    /// The number of error replies for each code, sorted by code.
    pub fn errors(&self) -> Vec<(String, u64)> {
        let mut counts = Vec::from_iter(self.errors.clone());
        counts.sort_indirect();
        counts
    }

    /// Counts of error replies, by a fixed set of codes that no client can extend.
    pub fn known_errors(&self) -> BTreeMap<&'static str, u64> {
        let mut known = BTreeMap::new();
        for error in &self.errors {
            let ours = CODES.split(' ').find(|code| code == error.key());
            *known.entry(ours.unwrap_or(OTHER)).or_default() += *error.value();
        }
        known
    }

    /// Returns each command with its statistics, summed over all threads.
    pub fn commands(&self) -> impl Iterator<Item = (&'static Spec, CommandStats)> {
        everything().enumerate().map(|(at, spec)| {
            let all = CommandStats::default();
            let of_threads = self.counts.all().filter_map(|it| it.commands.0.get(at));
            for stats in of_threads.filter(|it| it.calls.get() + it.rejected.get() > 0) {
                all.sums()
                    .zip(stats.sums())
                    .for_each(|(sum, more)| sum.add(more.get()));
            }
            (spec, all)
        })
    }

    /// Calls of all commands that ran.
    pub(crate) fn total_calls(&self) -> u64 {
        let commands = self.counts.all().flat_map(|counts| &counts.commands.0);
        commands.map(|stats| stats.calls.get()).sum()
    }

    /// Resets all statistics, for `CONFIG RESETSTAT`.
    pub(crate) fn reset(&self) {
        for counts in self.counts.all() {
            let of_commands = counts.commands.0.iter().flat_map(CommandStats::sums);
            let sums = [
                &counts.connections,
                &counts.rejected_connections,
                &counts.input_bytes,
                &counts.output_bytes,
                &counts.reads,
                &counts.writes,
                &counts.hits,
                &counts.misses,
                &counts.unknown_commands,
            ];
            of_commands.chain(sums).for_each(Sum::reset);
        }
        self.errors.clear();
    }
}

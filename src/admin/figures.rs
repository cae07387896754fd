//! What this node has done in the last hour, for the console's charts.
//!
//! The samples travel as one line of the node's status report, which nodes of any release pass on. They are kept as that text,
//! and only the page reads it, so a report costs one copy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use redynamo_base::memory::HEADROOM;
use redynamo_base::metrics::{self, BUCKETS_US};
use redynamo_commands::core::spec::{Flags, Group};
use redynamo_peer::env::blocking;
use redynamo_server::Server;
use redynamo_server::observe::stats::Stats;
use redynamo_server::observe::system::{Process, now_ms};

/// Samples end at multiples of this on the wall clock, so those of different nodes can be added up.
pub(crate) const SAMPLE_MS: u64 = 15_000;
const SAMPLES_KEPT: usize = (3_600_000 / SAMPLE_MS) as usize;

/// Like the counters that it is made of, it belongs to the process.
static LAST_HOUR: Mutex<SampleText> = Mutex::new(SampleText::new());

/// The work of a node since its start, or since `CONFIG RESETSTAT`.
#[derive(Default)]
struct WorkDone {
    /// The commands of its own clients, without those that only ask about the cluster.
    commands: u64,
    errors: u64,
    latencies: [u64; BUCKETS_US.len() + 1],
    /// The commands, transactions, scripts and batches that it has coordinated, for the clients of any node.
    steps: u64,
    /// The quorums that it has gathered. Unlike `steps`, this covers unfenced writes, but counts a round of many steps as one.
    quorums: u64,
}

impl WorkDone {
    fn read(stats: &Stats) -> WorkDone {
        let leased = metrics::LEASED_READS.get();
        let quorums = metrics::QUORUM_DURATION.all().map(|(_, it)| it.count);
        let mut work = WorkDone {
            steps: leased + metrics::LOCAL_STEPS.get() + metrics::SPANNING_STEPS.get(),
            quorums: leased + quorums.sum::<u64>(),
            ..WorkDone::default()
        };
        for (spec, stats) in stats.commands() {
            // A prefix such as `DYNAMO.WITH` is left out too, since the command behind it counts.
            if spec.group == Group::Dynamo && !spec.is_work_on_keys() || spec.name == "QUIT" {
                continue;
            }
            work.commands += stats.calls.get() + stats.rejected.get();
            work.errors += stats.failed.get() + stats.rejected.get();
            if !spec.flags.has(Flags::BLOCKING) {
                let buckets = work.latencies.iter_mut().zip(&stats.buckets);
                buckets.for_each(|(sum, it)| *sum += it.get());
            }
        }
        work
    }

    fn counts(&self) -> impl Iterator<Item = u64> {
        [self.commands, self.errors, self.steps, self.quorums]
            .into_iter()
            .chain(self.latencies)
    }
}

/// The counters and the process at one moment.
struct Reading {
    at: Instant,
    work: WorkDone,
    process: Process,
}

impl Reading {
    /// It reads files, so it must not run on an I/O thread.
    fn take(server: &Server) -> Reading {
        Reading {
            at: Instant::now(),
            work: WorkDone::read(server.stats()),
            process: Process::read(),
        }
    }

    /// Returns the numbers of a sample: its end in seconds, its length and the CPU time in milliseconds, the resident KB, and
    /// the growth of each of [`WorkDone::counts`].
    fn since(&self, before: &Reading, end_ms: u64) -> Vec<u64> {
        let cpu_ms = |it: &Reading| (it.process.user_us + it.process.system_us) / 1000;
        let head = [
            end_ms / 1000,
            self.at.duration_since(before.at).as_millis() as u64,
            cpu_ms(self).saturating_sub(cpu_ms(before)),
            self.process.resident >> 10,
        ];
        let pairs = self.work.counts().zip(before.work.counts());
        // A counter that has fallen was reset.
        let grown = pairs.map(|(now, then)| now.checked_sub(then).unwrap_or(now));
        head.into_iter().chain(grown).collect()
    }
}

/// Samples, oldest first. Each is followed by a blank, and has commas between its numbers, of which 0 is left out.
struct SampleText {
    text: String,
    count: usize,
}

impl SampleText {
    const fn new() -> SampleText {
        SampleText {
            text: String::new(),
            count: 0,
        }
    }

    fn push(&mut self, numbers: &[u64]) {
        if self.count < SAMPLES_KEPT {
            self.count += 1;
        } else if let Some(end) = self.text.find(' ') {
            self.text.drain(..=end);
        }
        let shown = numbers.iter().map(|it| match it {
            0 => String::new(),
            _ => it.to_string(),
        });
        self.text += &Vec::from_iter(shown).join(",");
        self.text.push(' ');
    }
}

/// Takes samples for as long as the node runs.
pub async fn keep_figures(server: Arc<Server>) {
    let mut before: Option<Reading> = None;
    loop {
        let (env, server) = (server.node().executor.env().clone(), server.clone());
        let now = blocking(&*env, move || Reading::take(&server)).await;
        // The timer and the wall clock differ a little, so take the nearest multiple.
        let wall_ms = now_ms();
        let end_ms = (wall_ms + SAMPLE_MS / 2) / SAMPLE_MS * SAMPLE_MS;
        if let Some((now, before)) = now.as_ref().zip(before.as_ref()) {
            LAST_HOUR.lock().push(&now.since(before, end_ms));
        }
        before = now;
        sleep(Duration::from_millis(end_ms + SAMPLE_MS - wall_ms)).await;
    }
}

/// Returns the lines for this node's status report.
pub(crate) fn report_lines(stats: &Stats) -> String {
    let WorkDone {
        commands,
        errors,
        latencies,
        steps,
        quorums,
    } = WorkDone::read(stats);
    let latencies = latencies.map(|it| it.to_string()).join(",");
    // A node that is short of memory refuses large replies, and its console is needed most then.
    let samples = if HEADROOM.is_tight() {
        String::new()
    } else {
        LAST_HOUR.lock().text.clone()
    };
    format!(
        "client_commands:{commands}\r\nclient_errors:{errors}\r\nclient_latencies:{latencies}\r\n\
         coordinated_steps:{steps}\r\ncoordinated_quorums:{quorums}\r\nsamples:{samples}\r\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{run, server};

    #[test]
    fn a_sample_has_what_clients_did_since_the_last_also_after_a_reset() {
        let server = server();
        let mut before = Reading::take(&server);
        for (lines, expected) in [
            (&["set k v", "get k", "lpop k", "dynamo hints"][..], [3, 1]),
            (&["get k"], [1, 0]),
            (&["config resetstat", "get k"], [2, 0]),
        ] {
            lines.iter().for_each(|line| drop(run(&server, line)));
            let now = Reading::take(&server);
            let sample = now.since(&before, 45_000);
            assert_eq!((sample[0], &sample[4..6]), (45, &expected[..]), "{lines:?}");
            before = now;
        }
    }

    #[test]
    fn only_the_last_hour_is_kept() {
        let mut samples = SampleText::new();
        (1..=1000).for_each(|at| samples.push(&[at, 0, 7]));
        assert!(samples.text.starts_with("761,,7 762,,7 ") && samples.text.ends_with(" 1000,,7 "));
    }
}

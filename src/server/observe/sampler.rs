//! Statistics sampled once a second, because they need repeated readings (rates, peaks) or requests to other nodes (cluster-wide
//! key counts).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use super::stats::Stats;
use super::system::{self, now_ms};
use redynamo_base::id::{Db, Region};
use redynamo_base::sort::set_of;
use redynamo_commands::core::facts::KeyspaceFacts;
use redynamo_node::CurrentNode;
use redynamo_replica::KeyCounts;

#[derive(Debug)]
pub(crate) struct Samples {
    pub(crate) commands_per_s: u64,
    /// Bytes received from clients per second.
    pub(crate) input_per_s: f64,
    /// Bytes a second to clients.
    pub(crate) output_per_s: f64,
    /// The most memory that was ever seen allocated, in bytes.
    pub(crate) peak: u64,
    /// The bytes allocated at startup.
    pub(crate) startup: u64,
    /// When all writes were last observed to be synced, in seconds since the epoch.
    pub(crate) synced_s: u64,
    /// The cluster-wide key counts per database.
    pub(crate) keyspace: BTreeMap<Db, KeyCounts>,
    last: Sums,
    /// The database that the current sample counts in addition to those known to have keys. It cycles through all databases, so
    /// that one with keys only on other nodes is eventually found.
    turn: u8,
}

/// Counter totals at one instant.
#[derive(Debug, Clone, Copy)]
struct Sums {
    at: Instant,
    commands: u64,
    input: u64,
    output: u64,
}

impl Samples {
    pub(crate) fn new() -> Samples {
        let allocated = system::allocated();
        Samples {
            commands_per_s: 0,
            input_per_s: 0.0,
            output_per_s: 0.0,
            peak: allocated,
            startup: allocated,
            synced_s: system::wall().as_secs(),
            keyspace: BTreeMap::new(),
            last: Sums::zero(),
            turn: 0,
        }
    }

    /// Returns the commands, input bytes and output bytes per second.
    pub(crate) fn rates(&self) -> (u64, f64, f64) {
        (self.commands_per_s, self.input_per_s, self.output_per_s)
    }

    /// Records the allocated bytes, and returns the peak.
    pub(crate) fn note_memory(&mut self, allocated: u64) -> u64 {
        self.peak = self.peak.max(allocated);
        self.peak
    }

    /// Resets the memory peak and the baseline for rates, for `CONFIG RESETSTAT`.
    pub(crate) fn restart_peaks(&mut self) {
        self.peak = system::allocated();
        self.last = Sums::zero();
    }

    fn note_sums(&mut self, now: Sums) {
        let elapsed = now.at.saturating_duration_since(self.last.at);
        let seconds = elapsed.as_secs_f64().max(1e-3);
        // Saturate, because the counters may have been reset since the last sample.
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        self.commands_per_s = rate(now.commands, self.last.commands).round() as u64;
        self.input_per_s = rate(now.input, self.last.input);
        self.output_per_s = rate(now.output, self.last.output);
        self.last = now;
    }
}

impl Sums {
    fn zero() -> Sums {
        Sums {
            at: Instant::now(),
            commands: 0,
            input: 0,
            output: 0,
        }
    }
}

/// Collects this node's rates and peaks, and the cluster-wide key count of each database, once a second.
pub struct Sampler {
    current: CurrentNode,
    samples: Mutex<Samples>,
}

impl Sampler {
    pub(crate) fn new(current: &CurrentNode) -> Self {
        Self {
            current: current.clone(),
            samples: Mutex::new(Samples::new()),
        }
    }

    pub(crate) fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock()
    }

    pub(crate) async fn sample(&self, stats: &Stats) {
        let sums = Sums {
            at: Instant::now(),
            commands: stats.total_calls(),
            input: stats.total(|all| &all.input_bytes),
            output: stats.total(|all| &all.output_bytes),
        };
        {
            let mut samples = self.samples.lock();
            samples.note_sums(sums);
            samples.note_memory(system::allocated());
            samples.synced_s = self.synced_s(samples.synced_s);
        }
        if !self.is_alone() {
            self.sample_keyspace().await;
        }
    }

    /// Returns the latest Unix time, in seconds, at which all writes were seen to be synced: now if they are, otherwise the
    /// previous result `before`.
    pub(crate) fn synced_s(&self, before: u64) -> u64 {
        let committer = self.current.get().replica().committer().clone();
        if committer.synced() >= committer.last_submitted() {
            system::wall().as_secs()
        } else {
            before
        }
    }

    /// The databases that have keys: local counts on a single node, otherwise the latest sample of
    /// the cluster.
    pub fn keyspace(&self) -> Vec<KeyspaceFacts> {
        let mut tallies = if self.is_alone() {
            self.tallies(|_| true)
        } else {
            self.samples.lock().keyspace.clone()
        };
        let ttls = self.mean_ttls_ms();
        let facts = |(db, tally): (Db, KeyCounts)| KeyspaceFacts {
            db,
            keys: tally.keys,
            expires: tally.expiring,
            siblings: tally.siblings,
            avg_ttl_ms: ttls.get(&db).copied().unwrap_or(0),
        };
        tallies.retain(|_, tally| tally.keys > 0);
        tallies.into_iter().map(facts).collect()
    }

    /// Counts the keys that this node coordinates, per database. The counts of all nodes add up to the cluster's.
    pub fn coordinated_keyspace(&self) -> BTreeMap<Db, KeyCounts> {
        let view = self.current.get().executor.view().load_full();
        self.tallies(|region| view.coordinator(region.partition) == Some(view.me))
    }

    fn is_alone(&self) -> bool {
        let node = self.current.get();
        node.executor.view().load().is_sole_member()
    }

    fn tallies(&self, counts: impl Fn(Region) -> bool) -> BTreeMap<Db, KeyCounts> {
        let replica = self.current.get().replica().clone();
        let mut tallies: BTreeMap<Db, KeyCounts> = BTreeMap::new();
        for region in replica
            .regions()
            .filter(|it| it.db != Db::OWN && counts(*it))
        {
            let tally = tallies.entry(region.db).or_default();
            tally.add(&replica.key_counts(region));
        }
        tallies
    }

    /// The mean TTL of each database's expiring keys. This node's keys serve as a random sample of
    /// the cluster's.
    fn mean_ttls_ms(&self) -> BTreeMap<Db, u64> {
        let (replica, now) = (self.current.get().replica().clone(), u128::from(now_ms()));
        let mut sums: BTreeMap<Db, (u128, u128)> = BTreeMap::new();
        for region in replica.regions() {
            let ends = replica.deadline_sum(region);
            let (keys, ms) = sums.entry(region.db).or_default();
            (*keys, *ms) = (*keys + u128::from(ends.keys), *ms + ends.ms);
        }
        let mean =
            |(keys, ms): (u128, u128)| ms.checked_div(keys).unwrap_or(0).saturating_sub(now) as u64;
        sums.into_iter().map(|(db, sum)| (db, mean(sum))).collect()
    }

    async fn sample_keyspace(&self) {
        for db in self.dbs_to_ask() {
            let node = self.current.get();
            // On failure keep the previous count, so that an unreachable node does not lower it.
            if let Ok(tally) = node.executor.scanner().db_key_counts(db).await {
                self.samples.lock().keyspace.insert(db, tally);
            }
        }
    }

    /// Returns the databases whose keys this sample counts across the cluster: those known to be in use, plus one in rotation, to
    /// discover databases that have keys only on other nodes.
    fn dbs_to_ask(&self) -> BTreeSet<Db> {
        let node = self.current.get();
        let mut local = set_of(node.replica().regions().map(|it| it.db));
        local.remove(&Db::OWN);
        let mut samples = self.samples.lock();
        let next = u16::from(samples.turn) + 1;
        let databases = node.options().databases;
        samples.turn = if next < databases { next as u8 } else { 0 };
        let in_use = samples.keyspace.iter().filter(|(_, tally)| tally.keys > 0);
        let known = in_use.map(|(db, _)| *db);
        known.chain(local).chain([Db(samples.turn)]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn rates_are_computed_between_consecutive_samples() {
        let mut samples = Samples::new();
        let start = samples.last.at;
        let sums = |after_ms: u64, sum: u64| Sums {
            at: start + Duration::from_millis(after_ms),
            commands: sum,
            input: sum,
            output: 2 * sum,
        };
        samples.note_sums(sums(1_000, 100));
        samples.note_sums(sums(3_000, 500));
        assert_eq!(
            (
                samples.commands_per_s,
                samples.input_per_s,
                samples.output_per_s
            ),
            (200, 200.0, 400.0)
        );
        samples.note_sums(sums(4_000, 0));
        assert_eq!(samples.commands_per_s, 0, "the sums were reset");
    }

    #[test]
    fn peak_memory_never_decreases() {
        let mut samples = Samples::new();
        let peak = samples.peak;
        assert_eq!(samples.note_memory(peak + 10), peak + 10);
        assert_eq!(samples.note_memory(1), peak + 10);
    }
}

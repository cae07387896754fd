//! The soak test. Each round injects overlapping faults under load, ends them, pauses the clients, waits for convergence, and
//! checks the data against the history.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::logbook::STRICT_KINDS;
use bytes::Bytes;
use redynamo::base::rng::Rng;
use simulator::history::{Deed, Op, Outcome};

use super::arena::within;
use super::check::check_all;
use super::client::Client;
use super::cluster::{Cluster, Held, STRICT_DATABASE};
use super::damage::StoreFile;
use super::large::Large;
use super::load::{Mode, Worker};
use super::logbook::{Counts, Logbook, Phase};
use super::nemesis::{Fault, Nemesis};
use super::net::address;
use super::number;
use super::old::Old;
use super::sickness::Sickness;

/// The clients of each node.
const CLIENTS: [Mode; 4] = [Mode::Sloppy, Mode::Sloppy, Mode::Default, Mode::Strict];

/// Keys that are written at the beginning and never again.
const KEPT: u64 = 1_000;
/// The minimum and maximum duration of a round's fault phase.
const RAGE_MS: (u64, u64) = (15_000, 30_000);
/// The share of rounds with long faults, during which hints run out, buffers fill and timers back off.
const LONG: f64 = 0.25;
const LONG_RAGE_MS: (u64, u64) = (60_000, 120_000);
/// All keys are checked once in this many rounds. Other rounds check only recently written keys.
const ALL_KEYS_EVERY: u64 = 5;
/// How long a command of unknown outcome may still take effect.
const UNKNOWN_FOR: Duration = Duration::from_secs(15);
/// The number of commands needed to judge a failure rate of 0.1 %.
const MANY: u64 = 10_000;
/// The default duration of a run.
const ORDINARY: Duration = Duration::from_secs(60);

pub const MENU: &[Fault] = &[
    Fault::Partition,
    Fault::Partition,
    Fault::Partition,
    Fault::Partition,
    Fault::Loss,
    Fault::LagThenKill,
    Fault::LagThenKill,
    Fault::Kill,
    Fault::Kill,
    Fault::Kill,
    Fault::Kill,
    Fault::Pause,
    Fault::Pause,
    Fault::Sick(Sickness::CannotConnect),
    Fault::Sick(Sickness::CannotBeReached),
    Fault::Sick(Sickness::HungDisk),
    Fault::Sick(Sickness::SlowDisk),
    Fault::Sick(Sickness::Starved),
    Fault::Sick(Sickness::Flapping),
    Fault::Sick(Sickness::WrongClockAtStart),
    Fault::Clock,
    Fault::FullDisk,
    Fault::NearlyFullDisk,
    Fault::NearlyFullDisk,
    Fault::Addresses,
    Fault::Addresses,
    Fault::Addresses,
    Fault::FlippedBit(StoreFile::Table),
    Fault::FlippedBit(StoreFile::Table),
    Fault::FlippedBit(StoreFile::Segment),
    Fault::FlippedBit(StoreFile::Segment),
    Fault::FlippedBit(StoreFile::Blob),
    Fault::FlippedBit(StoreFile::Blob),
    Fault::Blackout,
    Fault::Wipe,
    Fault::Wipe,
    Fault::Rollback,
    Fault::Wipe,
    Fault::Leave,
    Fault::Leave,
    Fault::Leave,
    Fault::Leave,
    Fault::Weight,
    Fault::Weight,
    Fault::Owners,
];

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn every_fault_leaves_acknowledged_writes_and_deletions_intact() {
    within(
        "mixed::every_fault_leaves_acknowledged_writes_and_deletions_intact",
        |dir| {
            let time = number("REDYNAMO_SOAK_MINUTES")
                .map_or(ORDINARY, |minutes| Duration::from_secs(60 * minutes));
            let seed =
                number("REDYNAMO_SEED").unwrap_or_else(|| u64::from(std::process::id()) ^ clock());
            let nodes = number("REDYNAMO_SOAK_NODES").map_or(5, |nodes| nodes.clamp(3, 7) as usize);
            println!("REDYNAMO_SEED={seed}: {nodes} nodes for {time:?}");
            Run::begin(dir, seed, nodes).go_on_for(time);
        },
    );
}

pub fn clock() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64
}

struct Run {
    cluster: Cluster,
    book: Arc<Logbook>,
    old: Arc<Old>,
    large: Arc<Large>,
    nemesis: Nemesis,
    rng: Rng,
    told: Instant,
    /// Per round, the time until all nodes were ready, and until the replicas converged.
    healed: Vec<(Duration, Duration)>,
}

impl Run {
    fn begin(dir: &Path, seed: u64, nodes: usize) -> Run {
        let cluster = Cluster::of(nodes, 2, dir, &["--strict-databases", STRICT_DATABASE]);
        let mut rng = Rng::new(seed);
        let book = Arc::new(Logbook::new(dir));
        let mut menu = MENU.to_vec();
        if let Ok(names) = std::env::var("REDYNAMO_SOAK_FAULTS") {
            menu.retain(|fault| names.split(',').any(|name| format!("{fault:?}") == name));
            assert!(!menu.is_empty(), "no fault is called {names}");
        }
        let nemesis = Nemesis::new(rng.fork(), &menu, &book);
        let old = Old::begin(&cluster, &book);
        let large = Large::begin(&cluster);
        let mut run = Run {
            cluster,
            book,
            old,
            large,
            nemesis,
            rng,
            told: Instant::now(),
            healed: Vec::new(),
        };
        run.write_what_is_kept();
        run.cluster.scrub().unwrap();
        run
    }

    fn write_what_is_kept(&mut self) {
        let mut wire = self.cluster.nodes[0].wire(Duration::from_secs(10)).unwrap();
        for id in 0..KEPT {
            let key = Bytes::from(format!("p{id}"));
            let value = Bytes::from(format!("kept {id}"));
            let began = self.book.moment();
            assert!(!wire.call(&[b"SET", key.as_ref(), &value]).is_error());
            self.book
                .note(usize::MAX, began, &key, Deed::Set(value), Outcome::Done);
        }
    }

    fn go_on_for(mut self, time: Duration) {
        let end = Instant::now() + time;
        let workers = self.workers();
        let clients = workers.len();
        scope(|scope| {
            for worker in workers {
                scope.spawn(move || worker.run());
            }
            let old = self.old.clone();
            let rng = self.rng.fork();
            let addresses: Vec<_> = (0..self.cluster.len()).map(address).collect();
            scope.spawn(move || old.change(&addresses, rng));
            let (large, book) = (self.large.clone(), self.book.clone());
            let (nodes, rng) = (self.cluster.len(), self.rng.fork());
            scope.spawn(move || large.change(nodes, &book, rng));
            while Instant::now() < end && self.book.violations().is_empty() {
                self.round(clients, end);
            }
            if self.book.violations().is_empty() {
                self.look(true);
            }
            self.book.set_phase(Phase::End);
        });
        let calm = self.report();
        let violations = self.book.violations();
        assert!(
            violations.is_empty(),
            "{} violations, the first of them:\n{}",
            violations.len(),
            violations[0]
        );
        assert!(
            calm.total() < MANY || calm.rate() >= 99.9,
            "with nothing in their way: {calm}"
        );
    }

    fn workers(&mut self) -> Vec<Worker> {
        let addresses: Vec<_> = (0..self.cluster.len()).map(address).collect();
        let modes = CLIENTS
            .into_iter()
            .flat_map(|mode| addresses.iter().map(move |_| mode));
        let worker = |(number, mode)| {
            Worker::new(
                Client::new(number, &addresses, self.rng.fork(), &self.book),
                mode,
            )
        };
        modes.enumerate().map(worker).collect()
    }

    fn round(&mut self, clients: usize, end: Instant) {
        self.book.next_round();
        self.book.set_phase(Phase::Work);
        let long = self.rng.chance(LONG);
        let (least, most) = if long { LONG_RAGE_MS } else { RAGE_MS };
        let rage = Duration::from_millis(least + self.rng.below(most - least));
        self.nemesis.last_long(long);
        self.nemesis.rage(
            &mut self.cluster,
            rage.min(
                end.saturating_duration_since(Instant::now())
                    .max(Duration::from_secs(5)),
            ),
        );
        let whole = self.nemesis.heal(&mut self.cluster);
        self.book.set_phase(Phase::Rest);
        while self.book.resting().load(Ordering::SeqCst) < clients {
            sleep(Duration::from_millis(10));
        }
        match whole {
            Ok(whole) => self.healed.push((whole, Duration::ZERO)),
            Err(why) => return self.book.violation(why),
        }
        self.look(self.book.round().is_multiple_of(ALL_KEYS_EVERY));
        if self.told.elapsed() > Duration::from_secs(60) {
            self.told = Instant::now();
            self.tell();
        }
    }

    /// Waits until the replicas converge, then checks the data against the history.
    fn look(&mut self, everywhere: bool) {
        let ops = self.ops(everywhere);
        let keys: Vec<Bytes> = ops.keys().cloned().collect();
        match self.cluster.wait_until_equal(keys.clone()) {
            Ok(equal) => self
                .healed
                .iter_mut()
                .next_back()
                .into_iter()
                .for_each(|(_, took)| *took = equal),
            Err(why) => return self.book.violation(why),
        }
        for (node, log) in self.cluster.nodes.iter().map(|node| (node, node.log())) {
            // These log messages indicate that a node detected an internal bug.
            for sign in ["panicked", "had not come", "the sync is restarted"]
                .into_iter()
                .filter(|sign| log.contains(sign))
            {
                self.book.violation(format!("{}: {sign}", node.name));
            }
        }
        match self.held_alike(&ops, &keys) {
            Ok(held) => {
                let wrong = check_all(ops.iter().map(|(key, ops)| (key, ops.as_slice())), &held);
                wrong.into_iter().for_each(|what| self.book.violation(what));
            }
            Err(why) => self.book.violation(why),
        }
        self.old.look(&self.cluster);
        if let Err(why) = self.large.look(&self.cluster) {
            self.book.violation(why);
        }
        self.look_at_queues();
        self.nemesis.all_is_equal();
    }

    fn look_at_queues(&self) {
        let queues = self.book.handed_out().queues();
        for (at, (key, queue)) in queues.iter().enumerate() {
            let left = self.cluster.queue(at % self.cluster.len(), key);
            if let Err(why) = left.and_then(|left| queue.check(&left)) {
                self.book.violation(format!("{key:?}: {why}"));
            }
        }
    }

    /// Reads `keys` through all nodes, and returns the values if they agree. Keys with an in-doubt write may disagree for up to
    /// `UNKNOWN_FOR`.
    fn held_alike(
        &self,
        ops: &BTreeMap<Bytes, Vec<Op>>,
        keys: &[Bytes],
    ) -> Result<BTreeMap<Bytes, Held>, String> {
        let until = Instant::now() + UNKNOWN_FOR;
        loop {
            let first = self.cluster.read(0, keys)?;
            let mut differing = BTreeSet::new();
            for node in 1..self.cluster.len() {
                let held = self.cluster.read(node, keys)?;
                differing.extend(keys.iter().filter(|key| first.get(*key) != held.get(*key)));
            }
            let unknown = |key: &&Bytes| ops[*key].iter().any(|op| op.outcome == Outcome::Unknown);
            match differing
                .iter()
                .find(|key| !unknown(key) || Instant::now() > until)
            {
                Some(key) => {
                    return Err(format!(
                        "{key:?} is answered otherwise by one node than by another"
                    ));
                }
                None if differing.is_empty() => return Ok(first),
                None => sleep(Duration::from_secs(1)),
            }
        }
    }

    /// Returns the histories of the recently written keys, or of all keys if `everywhere` is set.
    fn ops(&self, everywhere: bool) -> BTreeMap<Bytes, Vec<Op>> {
        let history = self.book.history.lock().unwrap();
        let round = self.book.round();
        let recent = |key: &Bytes| {
            let text = String::from_utf8_lossy(key).into_owned();
            let of_round = |round: u64| {
                ["a", "r"]
                    .iter()
                    .any(|kind| text.starts_with(&format!("{kind}{round}-")))
            };
            !matches!(key.first(), Some(b'a' | b'r' | b'p'))
                || of_round(round)
                || of_round(round.saturating_sub(1))
        };
        let keys = history.keys().filter(|(key, _)| everywhere || recent(key));
        keys.map(|(key, ops)| (key.clone(), ops.to_vec())).collect()
    }

    /// Prints a one-line progress report.
    fn tell(&self) {
        let all = self
            .book
            .tallies()
            .values()
            .fold(Counts::default(), |sum, tally| sum.plus(tally.all));
        println!(
            "{:>6.1} min, round {}: {all}; faults {:?}; violations {}",
            self.book.elapsed().as_secs_f64() / 60.0,
            self.book.round(),
            self.nemesis.counts,
            self.book.violations().len()
        );
    }

    /// Prints the final report, and returns the outcome counts of commands that no fault should have affected.
    fn report(&self) -> Counts {
        let mut all = Counts::default();
        let mut calm = Counts::default();
        let mut calm_strict = Counts::default();
        println!(
            "after {:?} and {} rounds",
            self.book.elapsed(),
            self.book.round()
        );
        for (kind, tally) in self.book.tallies() {
            println!("  {kind:<12} {}", tally.all);
            all = all.plus(tally.all);
            calm = calm.plus(tally.calm);
            if STRICT_KINDS.contains(&kind) {
                calm_strict = calm_strict.plus(tally.calm);
            }
        }
        println!("  {:<12} {all}", "all");
        println!("  {:<12} {calm}", "calm");
        println!("  {:<12} {calm_strict}", "calm, strict");
        self.book
            .errors()
            .iter()
            .for_each(|(error, count)| println!("  {count:>6} times {error}"));
        println!(
            "  faults {:?}, restarts after full disks {}",
            self.nemesis.counts, self.nemesis.restarts_for_disks
        );
        let longest = |of: fn(&(Duration, Duration)) -> Duration| {
            self.healed.iter().map(of).max().unwrap_or_default()
        };
        println!(
            "  whole within {:?}, equal within {:?} more",
            longest(|took| took.0),
            longest(|took| took.1)
        );
        for violation in self.book.violations().iter().take(40) {
            println!("  VIOLATION {violation}");
        }
        calm
    }
}

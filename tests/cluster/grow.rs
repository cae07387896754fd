//! Adding, removing and replacing nodes under load. No write is lost, no existing key reads as missing, and data movement is near
//! the minimum.
//!
//! `REDYNAMO_GROW_KEYS` sets the number of keys, `REDYNAMO_GROW_TO` the sequence of cluster sizes, and `REDYNAMO_GROW_SLOWER` the
//! allowed p99 latency factor during a change, which needs a dedicated machine: `REDYNAMO_GROW_KEYS=1000000 REDYNAMO_GROW_TO="2 3
//! 5 8 3" REDYNAMO_GROW_SLOWER=2 cargo test --release --test cluster grows_and_shrinks -- --ignored --nocapture`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;
use tempfile::TempDir;

use super::process::{ALONE, Node, TIMEOUT};
use super::wire::{Value, Wire, request};

/// The number of clients that read and write in the background.
const CLIENTS: u64 = 4;
/// The pipeline depth for loading and verifying all keys.
const AT_ONCE: u64 = 500;

/// The default number of keys.
const ORDINARY: u64 = 40_000;

fn keys() -> u64 {
    std::env::var("REDYNAMO_GROW_KEYS").map_or(ORDINARY, |text| text.parse().unwrap())
}

fn sizes() -> Vec<usize> {
    let text = std::env::var("REDYNAMO_GROW_TO").unwrap_or_else(|_| "2 3 5 3".to_owned());
    text.split_whitespace()
        .map(|size| size.parse().unwrap())
        .collect()
}

/// Returns the extra time allowed for a layout change with more than the default number of keys.
fn longer() -> Duration {
    Duration::from_millis(2 * keys().saturating_sub(ORDINARY))
}

/// A cluster whose size changes during a test.
struct Growing {
    nodes: Vec<Node>,
    made: usize,
    dir: TempDir,
    /// The client ports of the current members.
    ports: Arc<Mutex<Vec<u16>>>,
}

impl Growing {
    fn of_one() -> Growing {
        let dir = tempfile::tempdir().unwrap();
        let mut growing = Growing {
            nodes: Vec::new(),
            made: 0,
            dir,
            ports: Arc::default(),
        };
        growing.add(&[]);
        growing
    }

    fn add(&mut self, words: &[&str]) {
        self.made += 1;
        let mut node = Node::new(self.dir.path(), &format!("node-{}", self.made), words);
        if let Some(first) = self.nodes.first() {
            node.words.extend([
                "--join".to_owned(),
                format!("127.0.0.1:{}", first.peer_port),
            ]);
        }
        node.serve();
        self.ports.lock().unwrap().push(node.port);
        self.nodes.push(node);
    }

    /// Returns a node's reply to `DYNAMO.LAYOUT`.
    fn layout(&self, at: usize) -> Value {
        self.nodes[at].wire().say("DYNAMO.LAYOUT")
    }

    /// Waits until every node reports at least this layout version and no change in progress.
    fn wait_for(&self, version: i64) {
        let began = Instant::now();
        for at in 0..self.nodes.len() {
            loop {
                let layout = self.layout(at);
                if layout.field("version").int() >= version && *layout.field("change") == Value::Nil
                {
                    break;
                }
                assert!(
                    began.elapsed() < TIMEOUT * 5 + longer(),
                    "{}: {layout:?}",
                    self.nodes[at].name
                );
                sleep(Duration::from_millis(50));
            }
        }
    }

    /// Waits until node `at` reports at least `count` staged layout changes.
    fn wait_until_staged(&self, at: usize, count: usize) {
        let began = Instant::now();
        while self.layout(at).field("staged").items().len() < count {
            assert!(began.elapsed() < TIMEOUT, "{:?}", self.layout(at));
            sleep(Duration::from_millis(20));
        }
    }

    /// Resizes the cluster in one layout change. Returns the partitions and rows moved, each as a multiple of the minimum.
    fn become_so_many(&mut self, count: usize) -> (f64, f64) {
        let before = self.nodes.len();
        let version = self.layout(0).field("version").int();
        for _ in before..count {
            self.add(&["--join-staged", "yes"]);
        }
        for leaving in count..before {
            let name = &self.nodes[leaving].name;
            assert_eq!(
                self.nodes[0]
                    .wire()
                    .say(&format!("DYNAMO.LAYOUT STAGE LEAVE {name}")),
                Value::from("OK")
            );
        }
        let teller = count.min(before) - 1;
        let began = Instant::now();
        self.wait_until_staged(teller, before.abs_diff(count));
        let plan = self.nodes[teller].wire().say("DYNAMO.LAYOUT PLAN");
        let moved = plan.field("partitions-moved").int() as f64;
        let least = plan.field("least-possible").int() as f64;
        assert_eq!(
            self.nodes[teller].wire().say("DYNAMO.LAYOUT COMMIT"),
            Value::from("OK")
        );
        while self.nodes.len() > count {
            let mut gone = self.nodes.pop().unwrap();
            // A leaving node transfers and deletes its data before it exits.
            while gone.ended().is_none() && began.elapsed() < longer() {
                sleep(Duration::from_millis(20));
            }
            assert!(
                gone.wait_for_the_end().success(),
                "{} did not leave in order",
                gone.name
            );
            self.ports.lock().unwrap().retain(|port| *port != gone.port);
        }
        self.wait_for(version + 1);
        let rows: i64 = (0..self.nodes.len())
            .map(|at| self.pulled_rows(at, version + 1))
            .sum();
        let partitions = self.layout(0).field("partitions").int() as f64;
        let due = least / partitions * keys() as f64;
        let took = began.elapsed().as_secs_f64();
        println!(
            "{before} to {count} nodes in {took:.1} s: {moved} partitions moved, {least} at least; {rows} rows, {due:.0} at least"
        );
        (moved / least, rows as f64 / due)
    }

    fn pulled_rows(&self, at: usize, version: i64) -> i64 {
        let transfers = self.nodes[at].wire().say("DYNAMO.TRANSFERS");
        if transfers.field("pulled-for").int() == version {
            transfers.field("pulled-rows").int()
        } else {
            0
        }
    }
}

/// Running background clients.
struct Load {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<BTreeMap<u64, u64>>>,
    told: Arc<Told>,
}

/// Retry and latency statistics of all clients.
#[derive(Default)]
struct Told {
    /// Commands that were tried again.
    retried: AtomicU64,
    /// Command latencies since the last report.
    times: Mutex<Vec<Duration>>,
}

impl Told {
    /// Prints and resets the latency statistics. Returns the p99 in milliseconds.
    fn print_times(&self, during: &str) -> f64 {
        let mut times = std::mem::take(&mut *self.times.lock().unwrap());
        times.sort();
        let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize].as_secs_f64() * 1e3;
        println!(
            "{during}: {} commands, p50 {:.2} ms, p99 {:.2} ms",
            times.len(),
            at(0.5),
            at(0.99)
        );
        at(0.99)
    }
}

impl Load {
    fn begin(ports: &Arc<Mutex<Vec<u16>>>) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let told = Arc::<Told>::default();
        let clients = (0..CLIENTS).map(|name| {
            let mut client = Client::new(name, ports.clone(), told.clone());
            let stop = stop.clone();
            thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    client.step();
                }
                client.written
            })
        });
        let clients = clients.collect();
        Load {
            stop,
            clients,
            told,
        }
    }

    /// Stops the clients, and returns the last value written to each key.
    fn end(self) -> BTreeMap<u64, u64> {
        self.stop.store(true, Ordering::Relaxed);
        let written = self
            .clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect();
        println!(
            "{} commands were answered only when they were tried again",
            self.told.retried.load(Ordering::Relaxed)
        );
        written
    }
}

/// A client that reads and writes only the keys whose number modulo `CLIENTS` equals its own.
struct Client {
    name: u64,
    ports: Arc<Mutex<Vec<u16>>>,
    told: Arc<Told>,
    rng: Rng,
    wire: Option<Wire>,
    written: BTreeMap<u64, u64>,
    turn: u64,
}

impl Client {
    fn new(name: u64, ports: Arc<Mutex<Vec<u16>>>, told: Arc<Told>) -> Client {
        Client {
            name,
            ports,
            told,
            rng: Rng::new(name),
            wire: None,
            written: BTreeMap::new(),
            turn: 0,
        }
    }

    fn step(&mut self) {
        let key = self.rng.below(keys() / CLIENTS) * CLIENTS + self.name;
        let expected = self.written.get(&key).copied().unwrap_or_default();
        let seen = self.ask(&["GET", &format!("key:{key}")]);
        assert_eq!(
            seen,
            Value::from(value(key, expected).as_str()),
            "key {key}"
        );
        if self.rng.chance(0.5) {
            self.turn += 1;
            assert_eq!(
                self.ask(&["SET", &format!("key:{key}"), &value(key, self.turn)]),
                Value::from("OK")
            );
            self.written.insert(key, self.turn);
        }
        sleep(Duration::from_millis(2));
    }

    /// Retries a command until it succeeds. Retrying after an unknown outcome is safe, because the writes are idempotent.
    fn ask(&mut self, words: &[&str]) -> Value {
        let began = Instant::now();
        loop {
            if self.wire.is_none() || self.rng.chance(0.02) {
                let ports = self.ports.lock().unwrap().clone();
                self.wire = self
                    .rng
                    .pick(&ports)
                    .and_then(|port| Wire::open(*port).ok());
            }
            let answer = self.wire.as_mut().map(|wire| wire.try_call(words));
            match answer {
                Some(Ok(Value::Error(why))) => {
                    let may = ["NOREPLICAS", "UNKNOWN", "UNAVAILABLE"]
                        .iter()
                        .any(|code| why.starts_with(code));
                    assert!(may, "{words:?}: {why}");
                    self.wire = None;
                }
                Some(Ok(value)) => {
                    self.told.times.lock().unwrap().push(began.elapsed());
                    return value;
                }
                _ => self.wire = None,
            }
            self.told.retried.fetch_add(1, Ordering::Relaxed);
            assert!(began.elapsed() < TIMEOUT, "{words:?} is not answered");
            sleep(Duration::from_millis(10));
        }
    }
}

fn value(key: u64, turn: u64) -> String {
    format!("{turn} of {key}")
}

fn fill(wire: &mut Wire) {
    for from in (0..keys()).step_by(AT_ONCE as usize) {
        let some = from..(from + AT_ONCE).min(keys());
        let sets: Vec<_> = some
            .map(|key| request(&["SET", &format!("key:{key}"), &value(key, 0)]))
            .collect();
        assert!(
            wire.pipeline(&sets)
                .iter()
                .all(|reply| *reply == Value::from("OK"))
        );
    }
}

fn check(wire: &mut Wire, written: &BTreeMap<u64, u64>) {
    for from in (0..keys()).step_by(AT_ONCE as usize) {
        let some: Vec<u64> = (from..(from + AT_ONCE).min(keys())).collect();
        let gets: Vec<_> = some
            .iter()
            .map(|key| request(&["GET", &format!("key:{key}")]))
            .collect();
        for (key, seen) in some.iter().zip(wire.pipeline(&gets)) {
            let expected = value(*key, written.get(key).copied().unwrap_or_default());
            assert_eq!(seen, Value::from(expected.as_str()), "key {key}");
        }
    }
}

/// Returns how long baseline latency is measured between layout changes.
fn calm() -> Duration {
    Duration::from_secs(1 + keys() / 50_000)
}

#[test]
fn nodes_join_by_themselves_and_a_dead_one_is_replaced_in_one_step() {
    let mut cluster = Growing::of_one();
    let sets: Vec<_> = (0..200)
        .map(|key| request(&["SET", &format!("key:{key}"), "1"]))
        .collect();
    assert!(
        cluster.nodes[0]
            .wire()
            .pipeline(&sets)
            .iter()
            .all(|reply| *reply == Value::from("OK"))
    );
    (0..3).for_each(|_| cluster.add(&[]));
    // Several joins may share one layout change, so wait for ownership instead of a layout version.
    let began = Instant::now();
    let owns = |layout: &Value| {
        layout
            .field("nodes")
            .items()
            .iter()
            .filter(|node| node.field("owned").int() > 0)
            .count()
    };
    while owns(&cluster.layout(0)) < 4 {
        assert!(began.elapsed() < TIMEOUT, "{:?}", cluster.layout(0));
        sleep(Duration::from_millis(50));
    }
    let version = cluster.layout(0).field("version").int();
    cluster.wait_for(version);
    cluster.add(&["--join-staged", "yes"]);
    cluster.wait_until_staged(0, 1);
    cluster.nodes[1].kill();
    let replace = "DYNAMO.REPLACE node-2 node-5";
    let began = Instant::now();
    while let Value::Error(why) = cluster.nodes[0].wire().say(replace) {
        assert!(
            why.contains("is live") && began.elapsed() < TIMEOUT,
            "{why}"
        );
        sleep(Duration::from_millis(100));
    }
    let gone = cluster.nodes.remove(1);
    cluster.wait_for(version + 1);
    for node in &cluster.nodes {
        let gets: Vec<_> = (0..200)
            .map(|key| request(&["GET", &format!("key:{key}")]))
            .collect();
        assert!(
            node.wire()
                .pipeline(&gets)
                .iter()
                .all(|reply| *reply == Value::from("1")),
            "{}",
            node.name
        );
    }
    let mut gone = gone;
    gone.start();
    assert!(!gone.wait_for_the_end().success());
    assert!(
        gone.log().contains("was removed from its cluster"),
        "{}",
        gone.log()
    );
}

#[test]
fn a_drained_node_owns_partitions_again_after_it_rejoins() {
    let mut growing = Growing::of_one();
    for _ in 0..3 {
        growing.add(&[]);
    }
    let mut wire = growing.nodes[0].wire();
    assert_eq!(wire.say("SET k v"), Value::from("OK"));
    let owned = |wire: &mut Wire| {
        let layout = wire.say("DYNAMO.LAYOUT");
        let nodes = layout.field("nodes").items().iter();
        let named = nodes.map(|node| (node.field("node").text(), node.field("owned").int()));
        named.collect::<BTreeMap<_, _>>()["node-4"]
    };
    let orders = [
        ("DRAIN node-4", false),
        ("JOIN node-4", true),
        ("DRAIN node-4", false),
        ("ZONE node-4 west", false),
        ("JOIN node-4 ZONE east", true),
    ];
    for (order, owns) in orders {
        let began = Instant::now();
        // The previous layout change may still be in progress.
        while wire.say(&format!("DYNAMO.{order}")) != Value::from("OK") {
            assert!(
                began.elapsed() < TIMEOUT,
                "{order}: {:?}",
                wire.say("DYNAMO.LAYOUT")
            );
            sleep(Duration::from_millis(50));
        }
        while (owned(&mut wire) > 0) != owns {
            assert!(
                began.elapsed() < TIMEOUT,
                "{order}: {:?}",
                wire.say("DYNAMO.LAYOUT")
            );
            sleep(Duration::from_millis(50));
        }
    }
}

mod long {
    use super::*;
    use crate::damage::tool;

    /// A leaving node may learn of its own removal before it exits, which must not be an error.
    #[test]
    #[ignore = "long: several changes of the layout under load"]
    fn a_cluster_grows_and_shrinks_under_load_and_loses_nothing() {
        let _alone = ALONE
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner());
        let mut cluster = Growing::of_one();
        fill(&mut cluster.nodes[0].wire());
        let load = Load::begin(&cluster.ports);
        sleep(calm());
        let mut before = load.told.print_times("before anything moves");
        let most =
            std::env::var("REDYNAMO_GROW_SLOWER").map_or(f64::MAX, |text| text.parse().unwrap());
        for count in sizes() {
            let (partitions, rows) = cluster.become_so_many(count);
            let meanwhile = load.told.print_times("meanwhile");
            sleep(calm());
            let after = load.told.print_times("after it");
            // Latency also depends on the cluster size, so compare with the slower baseline.
            let slower = meanwhile / before.max(after);
            println!(
                "{slower:.2} times as long as without it; {partitions:.2} times the least partitions, {rows:.2} times the least rows"
            );
            assert!(slower <= most, "commands took {slower} times as long");
            before = after;
            assert!(
                partitions <= 1.1,
                "{partitions} times as many partitions as had to"
            );
            // Concurrent writes that are in flight when replicas compare their data add to the rows transferred.
            assert!(rows <= 1.2, "{rows} times as many rows as had to");
        }
        let written = load.end();
        for node in &mut cluster.nodes {
            assert!(node.terminate().success());
            assert!(tool(node.start(), &["wait"]).0);
        }
        cluster
            .nodes
            .iter()
            .for_each(|node| check(&mut node.wire(), &written));
    }
}

#[test]
fn the_plan_for_a_fourth_node_warns_of_sloppy_databases() {
    let mut cluster = Growing::of_one();
    let mut wire = cluster.nodes[0].wire();
    assert_eq!(wire.say("SET key 1"), Value::from("OK"));
    let mut warning_with = |strict: &str| {
        let reply = wire.call(&["CONFIG", "SET", "strict-databases", strict]);
        assert_eq!(reply, Value::from("OK"));
        wire.say("DYNAMO.LAYOUT PLAN").field("warning").clone()
    };
    for staged in 1..=3 {
        assert_eq!(warning_with("1"), Value::Nil);
        cluster.add(&["--join-staged", "yes"]);
        cluster.wait_until_staged(0, staged);
    }
    let warning = warning_with("1").text();
    assert!(warning.contains("databases 0 2 3 "), "{warning}");
    assert!(warning.ends_with("strict-databases all"), "{warning}");
    assert_eq!(warning_with("all"), Value::Nil);
}

//! Client-side caching never leaves a stale value: see rule 21 (invalidation).
//!
//! Clients on all nodes read, write and cache a few keys under faults. Each checks its cached values against untracked reads. If
//! they differ, an invalidation must arrive in time. The key is not written meanwhile, since that would mask a lost invalidation.
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds. Every fifth seed has no faults, except that in half of those the
//! nodes' polls for changed keys fail.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use parking_lot::Mutex;
use redynamo::base::id::Db;
use redynamo::base::rng::Rng;
use redynamo::commands::core::caching::{TrackingMode, TrackingOptions, WriterId};
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::commands::core::spec::ClusterCall;
use redynamo::commands::resolve;
use redynamo::env::{CallError, Env};
use redynamo::executor::Executor;
use redynamo::executor::scripts::{read_keys, script};
use redynamo::executor::tracking::{Invalidation, InvalidationDelay, TrackingTable};
use redynamo::lua::Program;
use redynamo::node::NodeOptions;
use redynamo::peer::{ClientRequest, Request, Response};
use redynamo::replication::Task;
use redynamo::resp::{Arguments, Reply};
use simulator::config::Faults;
use simulator::layouts::Operators;
use simulator::{SimConfig, World, assertions, nemesis};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::campaign::{cpu_time, watchdog};
use super::scenarios::{config, started};
use super::{number, seed_count, simulate};

/// How many seeds `.ci/run` runs.
const SEEDS: u64 = 30;
/// A hash, a counter and three strings.
const KEYS: [&str; 5] = ["h", "n", "a", "b", "c"];
/// How long clients continue after the faults end, while hinted handoff and syncs merge divergent writes.
const HEALING: Duration = Duration::from_millis(1_200);
/// Timeouts are counted in sleeps of this length, so that a long pause of the client's node counts as only one.
const STEP: Duration = Duration::from_millis(20);
const STALE: &str = "a stale value";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A gap in a peer's log of changed keys is treated as no change.
    GapIgnored,
    /// Only the first entry of each page of changed keys is processed.
    PageCut,
    /// A failed poll for changed keys is treated as no change.
    FailureIgnored,
    /// Every write on another node is attributed to the first client, so NOLOOP suppresses its invalidation.
    WrongWriter,
    /// A key is tracked only after it has been read.
    RememberedAfterRead,
    /// An invalidation may overtake a reply.
    NotHeldBack,
    /// A script's keys are tracked without checking whether they changed while it ran.
    ScriptUnchecked,
}

#[derive(Debug, Default)]
struct Tally {
    /// The number of cached values that matched a fresh read.
    hits: u64,
    /// The number of cached values invalidated individually.
    by_key: u64,
    /// The number of cached values dropped by an invalidation of the whole cache.
    by_all: u64,
}

#[test]
fn no_client_side_cache_keeps_a_stale_value() {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let count = seed_count(SEEDS);
    let (tally, mut failed) = (Arc::default(), Vec::new());
    for seed in first..first + count {
        let violations = run_seed(seed, None, &tally);
        if !violations.is_empty() {
            println!(
                "REDYNAMO_FIRST={seed} REDYNAMO_SEEDS=1\n  {}",
                violations.join("\n  ")
            );
            failed.push(seed);
        }
    }
    let tally = tally.lock();
    println!("{count} seeds in {:.1?} of CPU: {tally:?}", cpu_time());
    assert!(failed.is_empty(), "seeds {failed:?}");
    // Require cache hits and per-key invalidations: a node that always invalidated everything would also pass.
    assert!(tally.hits.min(tally.by_key) >= 5 * count.saturating_sub(5));
}

#[test]
fn a_noloop_client_learns_promptly_that_its_write_expired_before_it_was_stored() {
    simulate(async {
        let world = started(config(3, 3, 1), 1).await;
        let executor = world.node(0).unwrap().0.executor.clone();
        let options = Arc::new(TrackingOptions {
            mode: TrackingMode::Broadcast,
            prefixes: [Bytes::from("k")].into(),
            no_loop: true,
            writer_number: 0.into(),
            redirect: None,
            redirect_broken: false.into(),
        });
        let (table, (sender, received)) = (executor.tracking().table(), mpsc::channel());
        table.enable(1, options.clone(), move |it| drop(sender.send(it)));
        executor.tracking().await_all_peers_polled().await;
        table.discard_invalidations(1);
        table.delay_invalidations(1, InvalidationDelay::Nothing);
        (0..3).for_each(|at| world.set_slow_disk(at, true));
        for key in (0..30).map(|number| format!("k{number}")) {
            let quorum = Quorum {
                writer: Some(options.writer()),
                ..Quorum::PLAIN
            };
            let task = task_of(&format!("SET {key} 1 PX 1"), quorum);
            assert_eq!(executor.run(task).await.reply, Reply::ok());
            sleep(Duration::from_millis(200)).await;
            let names_key =
                |it| matches!(it, Invalidation::Keys(keys) if keys.iter().any(|it| *it == key));
            assert!(received.try_iter().any(names_key), "{key}");
        }
        world.end();
    });
}

#[test]
#[ignore = "slow: searches for a seed"]
fn injected_invalidation_bugs_are_detected_as_stale_values() {
    for bug in [
        Bug::GapIgnored,
        Bug::PageCut,
        Bug::FailureIgnored,
        Bug::WrongWriter,
        Bug::RememberedAfterRead,
        Bug::NotHeldBack,
        Bug::ScriptUnchecked,
    ] {
        let shows = |seed: &u64| {
            let violations = run_seed(*seed, Some(bug), &Arc::default());
            violations.iter().any(|it| it.starts_with(STALE))
        };
        // Seeds without faults are the cheapest, and the least likely to invalidate everything.
        let seed = (0..2_000).step_by(5).find(shows);
        println!("{bug:?}: seed {seed:?}");
        assert!(seed.is_some(), "{bug:?} is not found");
    }
}

/// Generates a random configuration like the main simulation's, with a shorter fault phase.
fn draw(seed: u64, rng: &mut Rng) -> SimConfig {
    let mut drawn = std::iter::repeat_with(|| SimConfig::draw(rng));
    let mut config = drawn
        .find(|it| it.old.is_empty() && it.nodes <= 5 && !it.is_calm())
        .unwrap();
    config.chaos = Duration::from_millis(2_000 + rng.below(2_000));
    if seed.is_multiple_of(5) {
        (config.faults, config.operators, config.drift) =
            (Faults::default(), Operators::default(), 0);
        config.options.peer_timeout = NodeOptions::default().peer_timeout;
        config.chaos = Duration::ZERO;
    }
    config
}

fn run_seed(seed: u64, bug: Option<Bug>, tally: &Arc<Mutex<Tally>>) -> Vec<String> {
    let _running = watchdog(seed);
    simulate(async {
        let mut rng = Rng::new(seed);
        let world = World::new(draw(seed, &mut rng), rng.fork(), None);
        world.start_all();
        assert!(world.settled(Duration::from_secs(60)).await, "seed {seed}");
        // Fail the polls directly. Other lasting faults also change the cluster view, which invalidates all keys anyway.
        let fail_from = (seed % 10 == 5).then(|| Instant::now() + HEALING / 2);
        if bug.is_some() || fail_from.is_some() {
            spoil_polls(&world, bug, fail_from);
        }
        let run = Arc::new(Run {
            end: Instant::now() + world.config.chaos + HEALING,
            world: world.clone(),
            bug,
            tally: tally.clone(),
            frozen: Mutex::default(),
            connections: 0.into(),
        });
        let faults = async {
            let sources = nemesis::unleash(&world);
            sleep(world.config.chaos).await;
            drop(sources);
            world.calm();
        };
        let clients = (0..world.len().max(3)).map(|number| run.connect_until_the_end(number));
        tokio::join!(faults, join_all(clients));
        world.end();
        let mut violations = assertions::take();
        violations.extend_from_slice(world.oracle.lock().violations());
        violations
    })
}

/// Injects `bug` into the polls for changed keys, and drops all their responses after `fail_from`.
fn spoil_polls(world: &World, bug: Option<Bug>, fail_from: Option<Instant>) {
    let last_pages = Arc::new(Mutex::new(BTreeMap::new()));
    *world.net.interceptor.lock() = Some(Arc::new(move |ends, request, send| {
        let (call, last_pages) = (send(&request), last_pages.clone());
        if !matches!(request, Request::Client(ClientRequest::KeyLog(_))) {
            return call;
        }
        let spoiled = async move {
            let is_lost = fail_from.is_some_and(|from| Instant::now() >= from);
            let answer = if is_lost {
                Err(CallError::NoAnswer)
            } else {
                call.await
            };
            let mut page = match answer {
                Ok(Response::KeyLog(page)) => page,
                failed if bug == Some(Bug::FailureIgnored) => {
                    sleep(STEP).await;
                    let last = last_pages.lock().get(&ends).cloned();
                    return last.map_or(failed, |page| Ok(Response::KeyLog(page)));
                }
                failed => return failed,
            };
            let mut empty = page.clone();
            empty.changes = Some(Vec::new());
            last_pages.lock().insert(ends, empty.clone());
            match (bug, &mut page.changes) {
                (Some(Bug::GapIgnored), None) => page = empty,
                (Some(Bug::PageCut), Some(changes)) => changes.truncate(1),
                (Some(Bug::WrongWriter), Some(changes)) => {
                    changes
                        .iter_mut()
                        .for_each(|it| it.writer = Some(WriterId::MIN));
                }
                _ => {}
            }
            Ok(Response::KeyLog(page))
        };
        spoiled.boxed()
    }));
}

struct Run {
    world: Arc<World>,
    bug: Option<Bug>,
    end: Instant,
    tally: Arc<Mutex<Tally>>,
    /// For each key, the time until which clients must not write it.
    frozen: Mutex<BTreeMap<&'static str, Instant>>,
    connections: AtomicU64,
}

impl Run {
    /// Runs a client until the test ends. If its node stops, the client reconnects with an empty cache.
    async fn connect_until_the_end(self: &Arc<Self>, number: usize) {
        let at = number % self.world.len();
        while Instant::now() < self.end {
            if let Some((node, env)) = self.world.node(at).filter(|_| self.world.serves(at)) {
                let client = Client::new(self.clone(), node.executor.clone(), number as u64);
                let (open, closed) = oneshot::channel::<()>();
                env.spawn(client.work().map(move |()| drop(open)).boxed());
                let _ = closed.await;
            }
            sleep(5 * STEP).await;
        }
    }

    fn is_frozen(&self, key: &str) -> bool {
        self.frozen
            .lock()
            .get(key)
            .is_some_and(|until| Instant::now() < *until)
    }
}

/// A caching client, together with the server-side tracking state of its connection.
struct Client {
    run: Arc<Run>,
    executor: Arc<Executor>,
    table: Arc<TrackingTable>,
    id: u64,
    options: Arc<TrackingOptions>,
    cache: Arc<Mutex<BTreeMap<Bytes, Reply>>>,
}

impl Client {
    fn new(run: Arc<Run>, executor: Arc<Executor>, id: u64) -> Client {
        let (mode, prefixes) = match run.world.below(4) {
            0 => (TrackingMode::Broadcast, KEYS.map(Bytes::from).into()),
            _ => (TrackingMode::Reads, [].into()),
        };
        let options = TrackingOptions {
            mode,
            prefixes,
            no_loop: run.world.below(2) == 0,
            // As on a real node, a new connection has a new number. A late write of the former one is another client's.
            writer_number: (run.connections.fetch_add(1, Ordering::Relaxed) << 32).into(),
            redirect: None,
            redirect_broken: false.into(),
        };
        let table = executor.tracking().table();
        table.set_max_keys(if run.world.below(8) == 0 { 3 } else { 0 });
        Client {
            run,
            executor,
            table,
            id,
            options: Arc::new(options),
            cache: Arc::default(),
        }
    }

    async fn work(self) {
        let (cache, tally) = (self.cache.clone(), self.run.tally.clone());
        self.table
            .enable(self.id, self.options.clone(), move |invalidation| {
                let (mut cache, mut tally) = (cache.lock(), tally.lock());
                match invalidation {
                    Invalidation::Keys(keys) => {
                        tally.by_key +=
                            keys.iter().filter_map(|key| cache.remove(key)).count() as u64
                    }
                    Invalidation::All => tally.by_all += std::mem::take(&mut *cache).len() as u64,
                }
            });
        self.executor.tracking().await_all_peers_polled().await;
        self.table.discard_invalidations(self.id);
        self.table
            .delay_invalidations(self.id, InvalidationDelay::Nothing);
        let world = &self.run.world;
        while Instant::now() < self.run.end && world.below(200) > 0 {
            let key = KEYS[world.below(KEYS.len() as u64) as usize];
            if world.below(5) == 0 {
                self.write(key).await;
            } else if self.cached(key).is_some() {
                self.check(key).await;
            } else {
                self.read(key).await;
            }
            sleep(Duration::from_millis(1 + world.below(90))).await;
        }
        join_all(KEYS.map(|key| self.check(key))).await;
        self.table.disable(self.id);
    }

    fn cached(&self, key: &str) -> Option<Reply> {
        self.cache.lock().get(key.as_bytes()).cloned()
    }

    async fn read(&self, key: &'static str) {
        let Client { run, table, id, .. } = self;
        let (name, remembers) = (Bytes::from(key), self.options.mode == TrackingMode::Reads);
        if run.bug != Some(Bug::NotHeldBack) {
            table.delay_invalidations(*id, InvalidationDelay::Everything);
        }
        let reply = if remembers && run.world.below(4) == 0 {
            self.read_by_script(key).await
        } else {
            let is_late = run.bug == Some(Bug::RememberedAfterRead);
            table.track_keys(*id, (remembers && !is_late).then_some(&name));
            let reply = value_at(&self.executor, key).await;
            self.await_connection().await;
            table.track_keys(*id, (remembers && is_late).then_some(&name));
            reply
        };
        if !reply.is_error() {
            self.cache.lock().insert(name, reply);
        }
        table.delay_invalidations(*id, InvalidationDelay::Nothing);
    }

    async fn read_by_script(&self, key: &'static str) -> Reply {
        let program = Arc::new(Program::new("return redis.call(unpack(ARGV))".into()).unwrap());
        let args = words(&read_of(key));
        let mut task = script::build_eval_task(
            Db(0),
            Quorum::PLAIN,
            &program.into(),
            true,
            None,
            &key.into(),
            (&[], &args),
        );
        script::enable_read_key_reporting(&mut task);
        let started = self
            .executor
            .start_atomic_cross_slot_task(task, ClientMode::Standalone);
        let result = self
            .executor
            .await_finished(started)
            .await
            .fetch_whole_reply()
            .await
            .reply;
        self.await_connection().await;
        if self.run.bug == Some(Bug::ScriptUnchecked) {
            self.table
                .delay_invalidations(self.id, InvalidationDelay::Everything);
        }
        read_keys::track_and_strip_read_keys(result, &self.table, self.id)
    }

    /// Simulates the delay of a reply while its connection waits to be scheduled or finishes a pipeline.
    async fn await_connection(&self) {
        sleep(Duration::from_millis(self.run.world.below(20))).await;
    }

    async fn write(&self, key: &'static str) {
        let Client {
            run,
            executor,
            options,
            ..
        } = self;
        let value = run.world.below(1_000_000);
        let line = match (key, run.world.below(24)) {
            (_, 0) => "FLUSHDB".to_owned(),
            (_, 1..=3) => format!("DEL {key}"),
            ("h", 4..=8) => format!("HDEL h {}", value % 2),
            ("h", _) => format!("HSET h {} {value}", value % 2),
            ("n", _) => "INCR n".to_owned(),
            (_, 4..=9) => format!("SET {key} {value} PX {}", 1 + value % 500),
            (_, 10..=11) => format!("PEXPIRE {key} {}", 1 + value % 500),
            (_, 12) => format!("DYNAMO.PUT {key} - {value}"),
            (_, 13..=14) => format!("DYNAMO.PUT {key} - {value} PX {}", 1 + value % 500),
            (_, 15..=17) => format!("MSET a {value} b {value} c {value}"),
            _ => format!("SET {key} {value}"),
        };
        let writer = options.no_loop.then(|| options.writer());
        let task = task_of(
            &line,
            Quorum {
                writer,
                ..Quorum::PLAIN
            },
        );
        let keys: Vec<Bytes> = task.as_call().keys().cloned().collect();
        let is_written = |key: &str| keys.is_empty() || keys.iter().any(|it| it == key);
        if KEYS.iter().any(|key| is_written(key) && run.is_frozen(key)) {
            return;
        }
        let now = run.world.net.now_ms();
        tracing::trace!("{now} ms: client {} sends {line} as {writer:?}", self.id);
        let reply = if keys.is_empty() {
            executor
                .run_cluster_call(ClusterCall::Flush(Some(Db(0))), task, None.into())
                .await
                .reply
        } else {
            executor.run(task).await.reply
        };
        tracing::trace!(
            "{} ms: client {}: {line}: {reply:?}",
            run.world.net.now_ms(),
            self.id
        );
        // With NOLOOP a client must itself evict the keys that it writes.
        self.cache
            .lock()
            .retain(|key, _| !options.no_loop || !keys.contains(key));
    }

    async fn check(&self, key: &'static str) {
        let (world, Some(cached)) = (&self.run.world, self.cached(key)) else {
            return;
        };
        // Read from another node only without faults, since it might be across a network partition.
        let other = world
            .node(world.below(world.len() as u64) as usize)
            .filter(|_| world.config.is_calm());
        let asked = other.map_or(self.executor.clone(), |(node, _)| node.executor.clone());
        let value = value_at(&asked, key).await;
        if value.is_error() || value == cached {
            self.run.tally.lock().hits += u64::from(value == cached);
            return;
        }
        // Allow time for one expiry check, one poll in flight, and one poll that times out.
        let allowed = Duration::from_millis(750) + 2 * world.config.options.peer_timeout;
        for _ in 0..allowed.as_millis() / STEP.as_millis() {
            if self.cached(key).is_none() {
                return;
            }
            self.run
                .frozen
                .lock()
                .insert(key, Instant::now() + 2 * STEP);
            sleep(STEP).await;
        }
        let (now, id, options) = (world.net.now_ms(), self.id, &self.options);
        let stale = format!(
            "{STALE} at {now} ms: client {id} keeps {key} = {cached:?}, not {value:?}; {options:?}"
        );
        world.oracle.lock().violate(stale);
    }
}

fn words(line: &str) -> Arguments {
    line.split(' ')
        .map(|word| Bytes::from(word.to_owned()))
        .collect()
}

fn task_of(line: &str, quorum: Quorum) -> Task {
    let args = words(line);
    Task::new(resolve(&args).unwrap(), args, Db(0), quorum)
}

fn read_of(key: &str) -> String {
    match key {
        "h" => "HMGET h 0 1".to_owned(),
        _ => format!("GET {key}"),
    }
}

async fn value_at(executor: &Arc<Executor>, key: &str) -> Reply {
    let task = task_of(&read_of(key), Quorum::PLAIN);
    executor.run(task).await.reply.into_whole()
}

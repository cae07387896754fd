//! With default settings no lock has two winners and no queue loses or repeats a job, whatever faults follow each other. Where
//! the owners of every key keep a connected majority, clients are also served.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use redynamo::commands::core::session::ClientMode;
use redynamo::config::StrictDatabases;
use redynamo::env::Env;
use redynamo::resp::Reply;
use simulator::config::Weather;
use simulator::net::Cut;
use simulator::sickness::Sickness;
use simulator::world::Crash;
use simulator::{SimConfig, World};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::campaign::watchdog;
use super::fitness::separate;
use super::growth::script_task;
use super::lagging::owners_in_order;
use super::scenarios::{config, send, started};
use super::{number, seed_count, simulate};

const QUEUES: u64 = 4;
const FAULTS_IN_TURN: usize = 2;
/// The writes that a lagging owner misses. With small pages, their repair takes longer than a command may wait.
const MISSED: usize = 200;
const LONGEST_PAUSE: Duration = Duration::from_secs(3);

/// As job libraries do, these number a job, and store it apart from the queue.
const ADD: &str = "local id = redis.call('INCR', KEYS[2]) redis.call('HSET', KEYS[3], id, ARGV[1]) \
                   return redis.call('RPUSH', KEYS[1], id)";
const TAKE: &str =
    "local id = redis.call('LPOP', KEYS[1]) return id and redis.call('HGET', KEYS[3], id)";

/// What the clients were told.
#[derive(Default)]
struct Ledger {
    locks: BTreeSet<String>,
    /// The acknowledged jobs, each with its queue.
    added: BTreeMap<String, u64>,
    taken: BTreeSet<String>,
    /// For each queue, the pops of unknown outcome. Each may have taken a job.
    unknown: [usize; QUEUES as usize],
    violations: Vec<String>,
}

struct Application {
    world: Arc<World>,
    ledger: RefCell<Ledger>,
    began: Instant,
    is_over: Cell<bool>,
}

impl Application {
    fn report(&self, violation: String) {
        let violation = format!("{violation}, at {:?}", self.began.elapsed());
        self.ledger.borrow_mut().violations.push(violation);
    }

    /// Runs a script on a queue. The keys of the last queue have different owners.
    async fn eval(&self, at: usize, text: &str, queue: u64, args: &[bytes::Bytes]) -> Reply {
        let keys = ["wait", "id", "jobs"].map(|name| match queue + 1 {
            QUEUES => format!("q{queue}{name}"),
            _ => format!("{{q{queue}}}{name}"),
        });
        let task = script_task(text, &keys.each_ref().map(String::as_str), args);
        let Some((node, env)) = self.world.node(at) else {
            return Reply::Error("the node is down".into());
        };
        let (sender, reply) = oneshot::channel();
        env.spawn(Box::pin(async move {
            let executor = &node.executor;
            let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
            _ = sender.send(executor.await_finished(started).await.reply);
        }));
        reply.await.unwrap_or(Reply::NilArray)
    }

    async fn add(&self, at: usize, queue: u64, job: String) {
        let reply = match queue % 2 {
            0 => send(&self.world, at, &format!("RPUSH {{q{queue}}} {job}")).await,
            _ => self.eval(at, ADD, queue, &[job.clone().into()]).await,
        };
        if let Reply::Int(_) = reply {
            self.ledger.borrow_mut().added.insert(job, queue);
        }
    }

    /// Returns whether it got a job.
    async fn take(&self, at: usize, queue: u64) -> bool {
        let reply = match queue % 2 {
            0 => send(&self.world, at, &format!("LPOP {{q{queue}}}")).await,
            _ => self.eval(at, TAKE, queue, &[]).await,
        };
        match &reply {
            Reply::Bulk(job) => {
                let job = String::from_utf8_lossy(job).into_owned();
                if !self.ledger.borrow_mut().taken.insert(job.clone()) {
                    self.report(format!("job {job} ran twice"));
                }
            }
            Reply::Nil => {}
            Reply::Error(text) if !text.starts_with(b"UNKNOWN") => {}
            _ => self.ledger.borrow_mut().unknown[queue as usize] += 1,
        }
        matches!(reply, Reply::Bulk(_))
    }

    async fn lock(&self, at: usize, queue: u64) {
        let key = format!("{{q{queue}}}lock{}", self.began.elapsed().as_secs() / 3);
        if send(&self.world, at, &format!("SET {key} {at} NX")).await == Reply::ok()
            && !self.ledger.borrow_mut().locks.insert(key.clone())
        {
            self.report(format!("{key} has two winners"));
        }
    }

    async fn run_client(&self, at: usize) {
        for turn in (0..).take_while(|_| !self.is_over.get()) {
            let queue = self.world.below(QUEUES);
            match self.world.below(3) {
                _ if self.world.node(at).is_none() => {}
                0 => self.add(at, queue, format!("{at}.{turn}")).await,
                1 => _ = self.take(at, queue).await,
                _ => self.lock(at, queue).await,
            }
            self.pause(50, 600).await;
        }
    }

    async fn pause(&self, least_ms: u64, most_ms: u64) {
        let ms = least_ms + self.world.below(most_ms - least_ms);
        sleep(Duration::from_millis(ms)).await;
    }

    async fn expect_service(&self, at: usize, fault: &str) {
        let probe = async |queue| {
            let began = Instant::now();
            let reply = send(&self.world, at, &format!("INCR {{q{queue}}}probe")).await;
            let took = began.elapsed();
            if !matches!(reply, Reply::Int(_)) || took > LONGEST_PAUSE {
                self.report(format!("{fault}: node {at} got {reply:?} after {took:?}"));
            }
        };
        join_all((0..QUEUES).map(probe)).await;
    }

    async fn overwrite_much(&self, at: usize) {
        let value = "v".repeat(300);
        let pairs = String::from_iter((0..MISSED).map(|key| format!(" {{q0}}{key} {value}")));
        send(&self.world, at, &format!("MSET{pairs}")).await;
    }

    /// An owner misses much and returns, and then the coordinator dies.
    async fn fail_over_beside_lagging_owner(&self, is_judged: bool) {
        let (world, mut owners) = (&self.world, owners_in_order(&self.world, "{q0}"));
        world.fork().shuffle(&mut owners[1..]);
        self.overwrite_much(owners[0]).await;
        world.set_paused(owners[1], true);
        self.pause(2_500, 3_000).await;
        self.overwrite_much(owners[0]).await;
        world.set_paused(owners[1], false);
        self.pause(500, 1_500).await;
        world.crash(owners[0], Crash::Kill);
        if is_judged {
            self.expect_service(owners[2], "a lagging owner").await;
        }
        self.pause(0, 4_000).await;
    }

    /// Service `is_judged` only if the cluster was well before.
    async fn inject_fault(&self, is_judged: bool) {
        let (world, mut order) = (&self.world, Vec::from_iter(0..self.world.len()));
        world.fork().shuffle(&mut order);
        let (one, other) = order.split_at(order.len() / 2);
        let cut = Some([Cut::Refuse, Cut::Swallow, Cut::Stall][world.below(3) as usize]);
        match world.below(6) {
            0 => self.fail_over_beside_lagging_owner(is_judged).await,
            1 => {
                separate(world, one, &other[1..], cut);
                self.pause(3_000, 5_000).await;
                if is_judged {
                    self.expect_service(other[0], "a bridge").await;
                }
            }
            2 => {
                world.crash(order[0], Crash::Kill);
                self.pause(0, 2_000).await;
                world.crash(order[1], Crash::Kill);
                self.pause(1_000, 4_000).await;
            }
            3 => {
                world.set_cut(order[1], order[2], cut);
                let sickness = *world.fork().pick(&Sickness::ALL).unwrap();
                let time = Duration::from_secs(2 + world.below(4));
                sickness.befall(world, order[0], time, 1).await;
            }
            _ => {
                separate(world, one, other, cut);
                self.pause(2_000, 7_000).await;
            }
        }
        world.net.heal_all();
        world.start_all();
    }

    /// Takes jobs until none is missing, since hints may still bring some.
    async fn drain(&self, queue: u64) {
        let began = Instant::now();
        loop {
            while self.take(0, queue).await {}
            let (lost, unknown) = {
                let ledger = self.ledger.borrow();
                let mut lost = ledger.added.clone();
                lost.retain(|job, of| *of == queue && !ledger.taken.contains(job));
                (lost, ledger.unknown[queue as usize])
            };
            if lost.len() <= unknown {
                return;
            }
            if began.elapsed() > Duration::from_secs(30) {
                return self.report(format!("{lost:?} never ran; {unknown} pops are unknown"));
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}

fn default_config(seed: u64) -> SimConfig {
    let mut config = config([5, 4, 5, 3, 6][seed as usize % 5], 3, 8);
    (config.spread, config.page, config.hint_limit) = (false, 512, 16 << 10);
    config.options.sync_interval = Duration::from_secs(10);
    config
}

fn violations(config: SimConfig, seed: u64) -> Vec<String> {
    let _running = watchdog(seed);
    simulate(async {
        let world = started(config, seed).await;
        world.net.set_weather(Weather {
            delay_ms: 1 + world.below(30),
            ..Weather::default()
        });
        let application = Application {
            world: world.clone(),
            ledger: RefCell::default(),
            began: Instant::now(),
            is_over: false.into(),
        };
        application.expect_service(0, "no fault").await;
        let faults = async {
            for turn in 0..FAULTS_IN_TURN {
                application.pause(0, 2_000).await;
                application.inject_fault(turn == 0).await;
            }
            application.pause(500, 1_500).await;
            application.is_over.set(true);
        };
        let clients = (0..world.len()).map(|at| application.run_client(at));
        join(faults, join_all(clients)).await;
        world.calm();
        if !world.settled(Duration::from_secs(60)).await {
            application.report(world.unready());
        }
        join_all((0..QUEUES).map(|queue| application.drain(queue))).await;
        application.expect_service(0, "after the faults").await;
        world.end();
        let mut found = application.ledger.into_inner().violations;
        found.extend(simulator::assertions::take());
        found.extend_from_slice(world.oracle.lock().violations());
        found
    })
}

#[test]
fn default_clients_get_one_winner_and_every_job_once() {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let seeds =
        number("REDYNAMO_SEED").map_or(first..first + seed_count(40), |seed| seed..seed + 1);
    let failure = |seed| {
        let found = violations(default_config(seed), seed);
        Some(format!("REDYNAMO_SEED={seed}: {}", found.first()?))
    };
    let failures = Vec::from_iter(seeds.filter_map(failure));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_checker_finds_two_winners_and_lost_and_repeated_jobs_in_a_sloppy_database() {
    let mut unseen = vec!["two winners", "ran twice", "never ran"];
    let has_seen_all = (0..200).any(|seed| {
        let mut config = default_config(seed);
        config.options.sloppy = StrictDatabases::All;
        let found = violations(config, seed).concat();
        unseen.retain(|it| !found.contains(it));
        unseen.is_empty()
    });
    assert!(has_seen_all, "{unseen:?}");
}

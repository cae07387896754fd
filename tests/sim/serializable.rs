//! Commands, transactions and scripts are strictly serializable wherever quorums consist of owners only. See
//! `tests/support/list_append` and `tests/support/single_keys`.
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds. `REDYNAMO_SEED=k` replays one, and prints its configuration and
//! history. `REDYNAMO_LOG=1` adds the nodes' logs, and `REDYNAMO_SHRINK=1` first removes the faults that the failure does not
//! need. Every fifth seed has no faults, and two in five have [faults aimed at steps](super::step_faults).

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, join3};
use parking_lot::Mutex;
use redynamo::base::id::Db;
use redynamo::base::rng::Rng;
use redynamo::commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::commands::resolve;
use redynamo::commands::transactions::WatchedKey;
use redynamo::config::StrictDatabases;
use redynamo::env::Env;
use redynamo::executor::Executor;
use redynamo::executor::scripts::script;
use redynamo::lua::Program;
use redynamo::node::{Node, NodeOptions};
use redynamo::replication::shared::transaction;
use redynamo::replication::{CommandResult, Task};
use redynamo::resp::{Arguments, Reply};
use redynamo::ring::Partitions;
use simulator::config::{Faults, Weather};
use simulator::env::SimEnv;
use simulator::layouts::Operators;
use simulator::nemesis::{self, FaultName};
use simulator::{SimConfig, World, assertions, check};
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::campaign::{cpu_time, watchdog};
use super::connections::{Findings, Flaw};
use super::list_append::history::{Kind, Outcome};
use super::list_append::requests::{Command, Connection, Keyspace, Request, SCRIPT};
use super::list_append::workload::{KINDS, Tally, Workload, too_few};
use super::plants::steps::Bug;
use super::single_keys::plan::NOT_LINEARIZABLE;
use super::step_faults::StepFaults;
use super::wire::Value;
use super::{number, seed_count, simulate};

/// How many seeds of each test `.ci/run` runs.
const SEEDS: u64 = 20;
/// How long a client waits for an answer.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// How long nodes may take to recover after the faults end.
pub const HEALING: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    OneNode,
    /// Three nodes with sloppy quorums, which are effectively strict because every node is an owner.
    ThreeNodes,
    /// Four to seven nodes with strict databases.
    Strict,
    /// Three nodes with R = W = 1, which is not serializable.
    Unfenced,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    Anywhere,
    /// All keys share one database and one hash tag.
    OneSlot,
}

#[test]
fn any_keys_on_one_node_are_strictly_serializable() {
    run_seeds(Shape::OneNode, Keys::Anywhere);
}

#[test]
fn any_keys_on_three_nodes_are_strictly_serializable() {
    run_seeds(Shape::ThreeNodes, Keys::Anywhere);
}

#[test]
fn any_keys_with_strict_quorums_are_strictly_serializable() {
    run_seeds(Shape::Strict, Keys::Anywhere);
}

#[test]
fn keys_of_one_slot_on_three_nodes_are_strictly_serializable() {
    run_seeds(Shape::ThreeNodes, Keys::OneSlot);
}

#[test]
fn keys_of_one_slot_with_strict_quorums_are_strictly_serializable() {
    run_seeds(Shape::Strict, Keys::OneSlot);
}

#[test]
fn the_checker_detects_non_linearizable_histories_when_fencing_is_disabled() {
    let found = (0..500).filter(|seed| !is_calm(*seed)).find_map(|seed| {
        let (violations, _) =
            Case::new(Shape::Unfenced, Keys::OneSlot, seed).run(&Mutex::default());
        violations
            .into_iter()
            .find(|it| it.starts_with(NOT_LINEARIZABLE))
    });
    println!("{}", found.expect("some seed shows it"));
}

pub fn is_calm(seed: u64) -> bool {
    seed.is_multiple_of(5)
}

pub fn has_step_faults(seed: u64) -> bool {
    seed % 5 >= 3
}

pub fn has_only_step_faults(seed: u64) -> bool {
    seed % 5 == 4
}

fn run_seeds(shape: Shape, keys: Keys) {
    let case = |seed| Case::new(shape, keys, seed);
    if let Some(seed) = number("REDYNAMO_SEED") {
        return case(seed).replay();
    }
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let seeds = first..first + seed_count(SEEDS);
    let (left, tally) = (Mutex::new(seeds.clone()), Mutex::default());
    let (failed, busy) = (Mutex::new(BTreeSet::new()), Mutex::new(Duration::ZERO));
    let work = || {
        for seed in std::iter::from_fn(|| left.lock().next()) {
            let run = AssertUnwindSafe(|| case(seed).run(&tally).0);
            let violations = catch_unwind(run).unwrap_or_else(|_| vec!["a panic".to_owned()]);
            if !violations.is_empty() {
                println!("REDYNAMO_SEED={seed}\n  {}", violations.join("\n  "));
                failed.lock().insert(seed);
            }
        }
        *busy.lock() += cpu_time();
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    let (tally, failed, busy) = (tally.into_inner(), failed.into_inner(), busy.into_inner());
    println!("seeds {seeds:?} in {busy:.1?} of CPU; (done, sent) under faults: {tally:?}");
    assert!(failed.is_empty(), "seeds {failed:?}");
    // A few seeds may never have a quorum, so require progress only in total over all seeds.
    let with_faults = seeds.filter(|seed| !is_calm(*seed)).count();
    assert_eq!(too_few(&tally, 3 * with_faults.saturating_sub(4)), None);
}

/// The parameters that determine a simulation run.
pub struct Case {
    shape: Shape,
    keys: Keys,
    seed: u64,
    left_out: BTreeSet<FaultName>,
    is_printed: bool,
    pub flaw: Option<Flaw>,
    pub bug: Option<Bug>,
}

impl Case {
    pub fn new(shape: Shape, keys: Keys, seed: u64) -> Case {
        Case {
            shape,
            keys,
            seed,
            left_out: BTreeSet::new(),
            is_printed: false,
            flaw: None,
            bug: None,
        }
    }

    fn replay(mut self) {
        if number("REDYNAMO_SHRINK").is_some() {
            self.shrink();
        }
        self.is_printed = true;
        let (violations, _) = self.run(&Mutex::default());
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    /// Leaves out each fault without which the first violation still occurs.
    fn shrink(&mut self) {
        let name = |violation: &String| violation.split(' ').next().map(str::to_owned);
        let (violations, faults) = self.run(&Mutex::default());
        let Some(wanted) = violations.first().map(name) else {
            return;
        };
        for fault in faults.into_iter().rev() {
            self.left_out.insert(fault);
            let (violations, _) = self.run(&Mutex::default());
            if violations.iter().all(|it| name(it) != wanted) {
                self.left_out.remove(&fault);
            }
        }
    }

    /// Generates random settings and faults, restricted to clusters that guarantee serializability.
    pub fn draw(&self, rng: &mut Rng) -> SimConfig {
        let mut drawn = std::iter::repeat_with(|| SimConfig::draw(rng).alike());
        let mut config = drawn.find(|it| it.old.is_empty() && !it.is_calm()).unwrap();
        config.options.databases = 3;
        config.nodes = match self.shape {
            Shape::OneNode => 1,
            Shape::ThreeNodes | Shape::Unfenced => 3,
            Shape::Strict => 4 + rng.below(4) as usize,
        };
        let (replicas, read, write) = match (config.nodes, rng.below(16)) {
            _ if self.shape == Shape::Unfenced => (3, 1, 1),
            (5.., 0..=3) => (5, 3, 3),
            (5.., 4) => (5, 2, 4),
            (4.., 5) => (3, 1, 3),
            (4.., 6) => (3, 3, 2),
            _ => (3, 2, 2),
        };
        config.replicas = replicas;
        (config.options.read_quorum, config.options.write_quorum) = (read, write);
        let partitions = match self.keys {
            Keys::Anywhere => [2, 4, 4, 8][rng.below(4) as usize],
            // Use one partition, so that every targeted fault affects the test keys.
            Keys::OneSlot => 1,
        };
        config.partitions = Partitions::new(partitions).unwrap();
        config.clients = config.nodes.max(4);
        config.think = Duration::from_millis((10 + rng.below(30)) * config.clients as u64);
        config.chaos = Duration::from_millis(3_000 + rng.below(4_000));
        config.faults.shortage = 0.0;
        config.faults.spares_last_copies = true;
        // A wide transaction has some 20 KB, and each part takes a round trip. In parts of 16 bytes it would hold its keys for
        // three seconds, and a few in a row would outlast their clients' timeout without any fault.
        config.text_sizes.part = config.text_sizes.part.max(64);
        config.operators = Operators::draw(&config, rng);
        config.options.strict = StrictDatabases::All;
        if self.shape != Shape::Strict {
            config.options.strict = NodeOptions::default().strict;
            // With more members than N there would be stand-ins.
            config.operators.spares = 0;
            config.operators.replicas.clear();
        }
        // Up to W - 1 nodes are removed while they run, and R of those may answer stale reads: a documented limit.
        if read < write || is_calm(self.seed) {
            config.operators = Operators::default();
        }
        if has_only_step_faults(self.seed) {
            let weather = Weather {
                loss: 0.0,
                ..config.faults.weather
            };
            (config.faults, config.operators) = Default::default();
            config.faults.weather = weather;
            config.options.failure_timeout = Duration::from_millis(300);
            config.options.peer_timeout = Duration::from_millis(300 + rng.below(500));
        }
        if is_calm(self.seed) {
            (config.faults, config.drift) = (Faults::default(), 0);
            config.options.peer_timeout = NodeOptions::default().peer_timeout;
            // Without faults only contention can expose a bug, so shorten the think time.
            (config.think, config.chaos) = (config.think / 8, config.chaos / 8);
        }
        config
    }

    /// Runs the simulation and returns its violations and faults. Adds the operations of the fault phase to `tally`.
    pub fn run(&self, tally: &Mutex<Tally>) -> (Vec<String>, Vec<FaultName>) {
        let _running = watchdog(self.seed);
        simulate(async {
            let run = self.begin();
            let mut violations = Vec::new();
            let ended = run.go(is_calm(self.seed), tally, &mut violations).await;
            violations.extend(ended.err());
            if self.is_printed {
                let (config, faults) = (&run.world.config, run.world.faults());
                println!("{config:?}\nleases: {}\nfaults: {faults:?}", run.has_leases);
            }
            run.world.end();
            violations.append(&mut run.findings.violations.lock());
            violations.extend(assertions::take());
            violations.extend_from_slice(run.world.oracle.lock().violations());
            (
                [run.workload.anomalies(), violations].concat(),
                run.world.happened(),
            )
        })
    }

    pub fn begin(&self) -> Run {
        let mut rng = Rng::new(self.seed);
        let config = self.draw(&mut rng);
        let keyspace = Keyspace {
            // Key names include the seed, so that each seed spreads them differently over the partitions.
            prefixes: match self.keys {
                Keys::Anywhere => vec![format!("{}:", self.seed); 2],
                Keys::OneSlot => vec![format!("{{{}}}", self.seed)],
            },
            wide: (config.text_sizes.paged / 16).max(30),
        };
        let world = World::new(config, rng.fork(), None);
        world.leave_out(&self.left_out);
        world.start_all();
        let (net, is_printed) = (world.net.clone(), self.is_printed);
        let workload = Workload::new(keyspace, rng.fork(), move |step| {
            if is_printed {
                eprintln!("{} ms: {step}", net.now_ms());
            }
        });
        let findings = Findings::of(&world);
        Run {
            step_faults: StepFaults::install(&world, self.bug),
            findings,
            seed: self.seed,
            flaw: self.flaw,
            world,
            workload,
            keys: self.keys,
            has_leases: rng.chance(0.6),
        }
    }
}

pub struct Run {
    pub world: Arc<World>,
    pub workload: Workload,
    pub keys: Keys,
    pub has_leases: bool,
    pub seed: u64,
    pub flaw: Option<Flaw>,
    pub findings: Arc<Findings>,
    step_faults: Arc<StepFaults>,
}

impl Run {
    /// Runs the workload during and after the faults, then reads all keys.
    pub async fn go(
        &self,
        is_calm: bool,
        tally: &Mutex<Tally>,
        violations: &mut Vec<String>,
    ) -> Result<(), String> {
        let Run {
            world, workload, ..
        } = self;
        self.ready().await?;
        let faults = nemesis::unleash(world);
        tokio::select! {
            biased;
            () = self.contend(world.config.chaos) => {}
            () = self.step_faults.inject(world), if has_step_faults(self.seed) => {}
        }
        drop(faults);
        self.step_faults.end();
        let (since, when) = if is_calm {
            (0, "without any fault")
        } else {
            workload.count(0, &mut tally.lock());
            world.calm();
            world.rests(HEALING).await?;
            self.ready().await?;
            // Terms, leases and clock skew estimates need a moment to recover after the faults.
            sleep(Duration::from_secs(2) + 4 * world.config.options.max_skew).await;
            (workload.moment(), "after all was healed")
        };
        self.contend(world.config.think).await;
        // Without contention every operation must succeed, even a transaction with WATCH.
        for (kind, at) in KINDS.into_iter().zip(world.members().into_iter().cycle()) {
            workload.step(kind, &mut self.connect(at)?).await;
        }
        let connections = world.members().into_iter().map(|at| self.connect(at));
        let mut connections = connections.collect::<Result<Vec<_>, _>>()?;
        // Read before and after anti-entropy, which must not resurrect data.
        workload.read_all(&mut connections).await;
        violations.extend(self.converge().await.err());
        connections.rotate_left(1);
        workload.read_all(&mut connections).await;
        violations.extend(workload.failures(since, when));
        Ok(())
    }

    async fn ready(&self) -> Result<(), String> {
        if self.world.settled(HEALING).await {
            Ok(())
        } else {
            Err(format!("nodes are not ready:{}", self.world.unready()))
        }
    }

    async fn converge(&self) -> Result<(), String> {
        let (world, end) = (&self.world, Instant::now() + HEALING);
        loop {
            sleep(world.config.options.sync_interval).await;
            let equal = check::converged(world).and_then(|()| check::given_back(world));
            if equal.is_ok() || Instant::now() >= end {
                return equal.and_then(|()| check::sound(world));
            }
        }
    }

    /// Each machine has its own clients, so that one which is paused or cut off does not hold up those of the others.
    async fn contend(&self, time: Duration) {
        let (world, end) = (&self.world, Instant::now() + time);
        let client = |number: usize| async move {
            while Instant::now() < end {
                if let Ok(mut connection) = self.connect(number % world.len()) {
                    // The pipelines write the watched keys so often that few such transactions commit, so send twice as many.
                    if world.below(KINDS.len() as u64) == 0 {
                        self.workload.step(Kind::Watched, &mut connection).await;
                    } else {
                        self.workload.any_step(&mut connection).await;
                    }
                }
                let think = world.below(world.config.think.as_millis() as u64);
                sleep(Duration::from_millis(1 + think)).await;
            }
        };
        // The single-key clients send simultaneously, to get high contention from few commands.
        let single_client = |number: usize| async move {
            let mut ticks = interval(world.config.think * 3 / 2);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            while ticks.tick().await < end {
                if let Ok(mut connection) = self.connect(number % world.len()) {
                    self.workload.any_single(&mut connection).await;
                }
            }
        };
        let numbers = 0..world.config.clients.max(world.len());
        join3(
            join_all(numbers.clone().map(client)),
            join_all(numbers.map(single_client)),
            self.use_connections(end),
        )
        .await;
    }

    pub fn connect(&self, at: usize) -> Result<SimConnection, String> {
        self.connect_to(&self.world, at)
    }

    /// Connects to a node of this or another site.
    pub fn connect_to(&self, world: &Arc<World>, at: usize) -> Result<SimConnection, String> {
        if !self.has_leases {
            // Disable leases on every connect, since a restart enables them again.
            for (node, _) in (0..world.len()).filter_map(|at| world.node(at)) {
                node.executor.leases().set_enabled(false);
            }
        }
        let serving = world.node(at).filter(|_| world.serves(at));
        let (node, env) = serving.ok_or_else(|| format!("node {at} takes no clients"))?;
        Ok(SimConnection {
            world: world.clone(),
            at,
            node,
            env,
            keys: self.keys,
            flaw: self.flaw,
            watched: Vec::new(),
        })
    }
}

/// A client connection to one incarnation of a simulated node.
pub struct SimConnection {
    world: Arc<World>,
    at: usize,
    pub node: Arc<Node>,
    pub env: Arc<SimEnv>,
    pub flaw: Option<Flaw>,
    keys: Keys,
    watched: Vec<WatchedKey>,
}

impl SimConnection {
    /// Whether the node that accepted this connection still runs. If not, a request is certain to have no effect.
    fn is_open(&self) -> bool {
        let running = self.world.node(self.at);
        running.is_some_and(|(node, _)| Arc::ptr_eq(&node, &self.node))
    }
}

impl Connection for SimConnection {
    fn node(&self) -> usize {
        self.at
    }

    async fn send(&mut self, request: Request) -> Result<Value, Outcome> {
        if !self.is_open() {
            return Err(Outcome::NotDone("the connection is closed".into()));
        }
        let (executor, keys) = (self.node.executor.clone(), self.keys);
        let mut watched = std::mem::take(&mut self.watched);
        if self.flaw == Some(Flaw::WatchesForgotten) {
            watched.clear();
        }
        let (tell, told) = oneshot::channel();
        self.env.spawn(Box::pin(async move {
            let finished = serve(&executor, keys, &mut watched, request).await;
            if let Some(reply) = received(finished).await {
                let _ = tell.send((reply, watched));
            }
        }));
        let (reply, watched) = timeout(TIMEOUT, told)
            .await
            .map_err(|_| Outcome::Open("no answer".into()))?
            .map_err(|_| Outcome::Open("the connection broke".into()))?;
        reply.inspect(|_| self.watched = watched)
    }
}

/// Returns a result as its client sees it. `None` if a streamed reply fails midway, which closes a real connection.
pub async fn received(finished: CommandResult) -> Option<Result<Value, Outcome>> {
    let was_error = finished.reply.is_error();
    let CommandResult { outcome, reply, .. } = finished.fetch_whole_reply().await;
    (was_error || !reply.is_error()).then(|| match (outcome, value_of(reply)) {
        (CommandOutcome::Done, reply) => Ok(reply),
        (CommandOutcome::NotDone(Obstacle::Rejected), it) => Err(Outcome::Malformed(it.text())),
        (CommandOutcome::NotDone(_), reply) => Err(Outcome::NotDone(reply.text())),
        (CommandOutcome::Unknown(_), reply) => Err(Outcome::Unknown(reply.text())),
    })
}

/// Executes a request as the real server would.
async fn serve(
    executor: &Arc<Executor>,
    spread: Keys,
    watched: &mut Vec<WatchedKey>,
    request: Request,
) -> CommandResult {
    let quorum = Quorum::default();
    let task = match request {
        Request::Command(_) => {
            let task = task_of(request, spread, &[]);
            return executor.await_finished(executor.start(task)).await;
        }
        Request::Watch { db, key } => {
            match executor
                .fetch_watched_key_fingerprints(Db(db), quorum, &[key.into()])
                .await
            {
                Ok(seen) => watched.extend(seen),
                Err(failed) => return failed,
            }
            return Reply::ok().into();
        }
        request => task_of(request, spread, &std::mem::take(watched)),
    };
    let started = match spread {
        Keys::Anywhere => executor.start_atomic_cross_slot_task(task, ClientMode::Standalone),
        Keys::OneSlot => executor.start(task),
    };
    executor.await_finished(started).await
}

pub fn task_of(request: Request, spread: Keys, watched: &[WatchedKey]) -> Task {
    let quorum = Quorum::default();
    let bytes = |words: Vec<String>| words.into_iter().map(Bytes::from).collect::<Arguments>();
    match request {
        Request::Command(Command { db, words }) => {
            let args = bytes(words);
            Task::new(resolve(&args).unwrap(), args, Db(db), quorum)
        }
        Request::Watch { .. } => unreachable!("a watch is no task"),
        Request::Transaction(commands) => {
            let commands = commands.into_iter().map(|it| (Db(it.db), bytes(it.words)));
            let commands: Vec<_> = commands.collect();
            let queued = commands.iter().map(|(db, args)| (*db, args));
            transaction::build_exec_task(commands[0].0, quorum, watched, queued)
        }
        Request::Script { db, keys, args } => {
            let (keys, args) = (bytes(keys), bytes(args));
            let program = Arc::new(Program::new(SCRIPT.into()).unwrap()).into();
            let place = match spread {
                Keys::Anywhere => keys.first().cloned().unwrap_or_default(),
                // Route the script by the key of its first command.
                Keys::OneSlot => args[3].clone(),
            };
            script::build_eval_task(
                Db(db),
                quorum,
                &program,
                false,
                None,
                &place,
                (&keys, &args),
            )
        }
    }
}

fn value_of(reply: Reply) -> Value {
    match reply.into_whole() {
        Reply::Nil | Reply::NilArray => Value::Nil,
        Reply::Int(number) => Value::Int(number),
        Reply::Simple(text) | Reply::Bulk(text) => Value::Text(text.to_vec()),
        Reply::Double(number) => number.to_string().as_str().into(),
        Reply::Map(pairs) | Reply::Pairs(pairs) => Value::Many(
            pairs
                .into_iter()
                .flat_map(<[Reply; 2]>::from)
                .map(value_of)
                .collect(),
        ),
        Reply::Array(items) | Reply::Set(items) => {
            Value::Many(items.into_iter().map(value_of).collect())
        }
        Reply::Error(text) => Value::Error(String::from_utf8_lossy(&text).into_owned()),
        other => Value::Error(format!("{other:?}")),
    }
}

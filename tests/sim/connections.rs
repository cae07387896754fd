//! Clients that rely on what a connection promises: they pipeline, give up on a command, and watch keys that come and go. They
//! run beside the clients of [`serializable`](super::serializable). See rule 22 (order of a connection) and rule 24 (watches).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, join3};
use parking_lot::Mutex;
use redynamo::base::id::Db;
use redynamo::commands::core::requester::Requester;
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::env::Env;
use redynamo::executor::Executor;
use redynamo::node::Failover;
use redynamo::peer::{CommandRequest, Request as PeerRequest};
use redynamo::replication::shared::transaction;
use redynamo::replication::{CommandResult, Task};
use redynamo::resp::Reply;
use simulator::World;
use simulator::clients::run_in_order;
use simulator::net::{Cut, PendingCall};
use simulator::world::Crash;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::list_append::history::Outcome;
use super::list_append::requests::{Command, Connection, Request};
use super::list_append::workload::pipelines::Pipelining;
use super::ranked::Cluster;
use super::scenarios::{config, coordinated_by, send, started};
use super::serializable::{
    self, Case, Keys, Run, Shape, SimConnection, TIMEOUT, is_calm, received,
};
use super::simulate;
use super::wire::Value;

const SENT_AGAIN: &str = "SentAgain";
const WATCH_MISSED: &str = "WatchMissed";

/// A deliberate bug of connections, which the checkers must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// Pipelined commands wait only for earlier ones on the same key.
    KeysRunApart,
    /// Pipelined commands wait only for earlier ones at the same coordinator.
    CoordinatorsRunApart,
    /// Commands do not learn that their connection has closed.
    CloseUnnoticed,
    /// A transaction does not check the keys that its connection watches.
    WatchesForgotten,
}

/// What these clients have found in a run.
#[derive(Default)]
pub struct Findings {
    last_key: AtomicU64,
    /// For the key of each impatient client: whether its command was forwarded, and whether the client has left.
    impatient: Mutex<BTreeMap<Bytes, (bool, bool)>>,
    pub violations: Mutex<Vec<String>>,
}

#[test]
fn the_checker_finds_pipelines_that_run_out_of_order() {
    assert_found(Flaw::KeysRunApart, "its connection sent");
    assert_found(Flaw::CoordinatorsRunApart, "its connection sent");
}

#[test]
fn the_checker_finds_commands_that_are_sent_again_after_their_client_left() {
    assert_found(Flaw::CloseUnnoticed, SENT_AGAIN);
}

#[test]
fn the_checker_finds_a_watch_that_misses_a_key_that_came_and_went() {
    assert_found(Flaw::WatchesForgotten, WATCH_MISSED);
}

fn assert_found(flaw: Flaw, wanted: &str) {
    let found = (0..500).find_map(|seed| {
        let mut case = Case::new(Shape::ThreeNodes, Keys::Anywhere, seed);
        case.flaw = Some(flaw);
        let violations = case.run(&Mutex::default()).0;
        Some((seed, violations.into_iter().find(|it| it.contains(wanted))?))
    });
    let (seed, violation) = found.expect("some seed shows it");
    println!("seed {seed}: {violation}");
}

impl Findings {
    /// Returns findings that see every forwarded command of `world`.
    pub fn of(world: &World) -> Arc<Findings> {
        let findings = Arc::new(Findings::default());
        let seeing = findings.clone();
        let intercept =
            move |_, request: PeerRequest, send: &dyn Fn(&PeerRequest) -> PendingCall| {
                match &request {
                    PeerRequest::Command(CommandRequest::Execute { hops: 1, args, .. }) => {
                        args.iter().for_each(|arg| seeing.note_forwarded(arg));
                    }
                    PeerRequest::Command(CommandRequest::Batch { commands, .. }) => {
                        let args = commands.iter().flat_map(|it| &it.args);
                        args.for_each(|arg| seeing.note_forwarded(arg));
                    }
                    _ => {}
                }
                send(&request)
            };
        *world.net.interceptor.lock() = Some(Arc::new(intercept));
        findings
    }

    fn note_forwarded(&self, key: &Bytes) {
        if let Some((was_sent, has_left)) = self.impatient.lock().get_mut(key)
            && std::mem::replace(was_sent, true)
            && *has_left
        {
            let what = format!("{SENT_AGAIN} for {key:?}, after its connection had closed");
            self.violations.lock().push(what);
        }
    }
}

impl Run {
    /// Runs one client of each kind for each machine, until `end`.
    pub async fn use_connections(&self, end: Instant) {
        let world = &self.world;
        let think = || sleep(Duration::from_millis(1 + world.below(self.think_ms() * 4)));
        let clients_of = |at| {
            let pipelines = async move {
                while Instant::now() < end {
                    if let Ok(mut connection) = self.connect(at) {
                        self.workload.pipeline(&mut connection).await;
                    }
                    think().await;
                }
            };
            let impatient = async move {
                while Instant::now() < end {
                    self.give_up_on_a_write(at).await;
                    think().await;
                }
            };
            let watches = async move {
                while Instant::now() < end {
                    self.watch_a_key(at).await;
                    think().await;
                }
            };
            join3(pipelines, impatient, watches)
        };
        join_all((0..world.len()).map(clients_of)).await;
    }

    fn think_ms(&self) -> u64 {
        1 + self.world.config.think.as_millis() as u64
    }

    /// Returns a key that no other client uses.
    fn private_key(&self) -> String {
        let number = self.findings.last_key.fetch_add(1, Ordering::Relaxed);
        format!("{{own{number}}}")
    }

    /// Sends a write, alone or in a pipeline, and closes the connection if the reply is late.
    async fn give_up_on_a_write(&self, at: usize) {
        let Ok(connection) = self.connect(at) else {
            return;
        };
        let (key, requester) = (self.private_key(), Requester::default());
        let mut tasks = vec![task_of(words(&format!("SET {key} first")))];
        if self.world.below(2) == 0 {
            tasks.push(task_of(words(&format!("DEL {key}:other"))));
        }
        for task in &mut tasks {
            task.requester = (self.flaw != Some(Flaw::CloseUnnoticed)).then(|| requester.clone());
        }
        let (key, impatient) = (Bytes::from(key), &self.findings.impatient);
        impatient.lock().insert(key.clone(), (false, false));
        let limit = self
            .world
            .below(self.world.config.options.peer_timeout.as_millis() as u64);
        let limit = Duration::from_millis(20 + limit);
        if timeout(limit, connection.start_pipeline(tasks))
            .await
            .is_err()
        {
            requester.note_gave_up();
            impatient.lock().entry(key).or_default().1 = true;
        }
    }

    /// Watches an absent key or a set, while another client either leaves it alone, or writes it and restores its state.
    async fn watch_a_key(&self, at: usize) -> Option<()> {
        let (world, key) = (&self.world, self.private_key());
        let mut watcher = self.connect(at).ok()?;
        let changes = if world.below(2) == 0 {
            ["SET # v", "DEL #"]
        } else {
            if world.below(2) == 0 {
                watcher
                    .send(command(&format!("SADD {key} kept")))
                    .await
                    .ok()?;
            }
            ["SADD # member", "SREM # member"]
        };
        let is_written = world.below(3) > 0;
        let target = if is_written {
            key.clone()
        } else {
            format!("{key}:neighbour")
        };
        let changes = changes.map(|it| words(&it.replace('#', &target)));
        let pause = || sleep(Duration::from_millis(world.below(self.think_ms() * 2)));

        watcher
            .send(Request::Watch {
                db: 0,
                key: key.clone(),
            })
            .await
            .ok()?;
        pause().await;
        let mut writer = self
            .connect(world.below(world.len() as u64) as usize)
            .ok()?;
        if world.below(2) == 0 {
            writer
                .send(Request::Transaction(changes.into()))
                .await
                .ok()?;
        } else {
            for change in changes {
                writer.send(Request::Command(change)).await.ok()?;
            }
        }
        pause().await;
        let claim = vec![words(&format!("DEL {key}"))];
        let is_aborted = watcher.send(Request::Transaction(claim)).await.ok()? == Value::Nil;
        let what = if is_written && !is_aborted {
            format!("{WATCH_MISSED} the writes to {key}")
        } else if !is_written && is_aborted && is_calm(self.seed) {
            format!("WatchAborted without a write to {key}, and without a fault")
        } else {
            return None;
        };
        self.findings.violations.lock().push(what);
        None
    }
}

impl SimConnection {
    /// Runs commands at the node, as a connection runs the requests of one read.
    fn start_pipeline(&self, tasks: Vec<Task>) -> oneshot::Receiver<Vec<CommandResult>> {
        let (executor, flaw) = (self.node.executor.clone(), self.flaw);
        let (tell, told) = oneshot::channel();
        self.env.spawn(Box::pin(async move {
            let _ = tell.send(if flaw == Some(Flaw::KeysRunApart) {
                run_apart(&executor, tasks).await
            } else if flaw == Some(Flaw::CoordinatorsRunApart) {
                run_in_order(&executor, tasks, ClientMode::Cluster).await
            } else {
                run_in_order(&executor, tasks, ClientMode::Standalone).await
            });
        }));
        told
    }
}

async fn run_apart(executor: &Arc<Executor>, tasks: Vec<Task>) -> Vec<CommandResult> {
    let (mut results, mut running, mut keys) = (Vec::new(), Vec::new(), Vec::new());
    for task in tasks {
        if keys.contains(&task.args[1]) {
            results.extend(join_all(std::mem::take(&mut running)).await);
            keys.clear();
        }
        keys.push(task.args[1].clone());
        running.push(executor.run(task));
    }
    results.extend(join_all(running).await);
    results
}

impl Pipelining for SimConnection {
    async fn send_all(&mut self, requests: Vec<Request>) -> Vec<Result<Value, Outcome>> {
        let count = requests.len();
        let tasks = requests
            .into_iter()
            .map(|it| serializable::task_of(it, Keys::Anywhere, &[]));
        let running = self.start_pipeline(tasks.collect());
        let Ok(Ok(results)) = timeout(TIMEOUT, running).await else {
            return vec![Err(Outcome::Open("no answer".into())); count];
        };
        let mut replies = Vec::new();
        for finished in results {
            let reply = timeout(TIMEOUT, received(finished)).await.ok().flatten();
            replies.push(reply.unwrap_or(Err(Outcome::Open("the reply broke off".into()))));
        }
        replies
    }
}

pub fn words(line: &str) -> Command {
    let words = line.split(' ').map(str::to_owned).collect();
    Command { db: 0, words }
}

fn command(line: &str) -> Request {
    Request::Command(words(line))
}

pub fn task_of(command: Command) -> Task {
    serializable::task_of(Request::Command(command), Keys::Anywhere, &[])
}

/// The successor catches up from the third owner, and so never sees the writes themselves.
#[test]
fn a_watch_survives_a_failover_to_an_owner_that_missed_writes_to_other_keys() {
    simulate(async {
        let cluster = Cluster::ordinary(config(3, 3, 1), 1).await;
        let (watcher, quorum) = (cluster.node(2).executor.clone(), Quorum::default());
        let keys = ["quiet", "written"].map(Bytes::from);
        let watched = watcher
            .fetch_watched_key_fingerprints(Db(0), quorum, &keys)
            .await
            .unwrap();
        sleep(Duration::from_millis(100)).await;
        cluster.part(0, 1, Some(Cut::Refuse));
        for line in ["SET other v", "DEL other", "SET written v", "DEL written"] {
            assert!(!cluster.ask(0, quorum, line).await.is_error());
        }
        cluster.kill(0);
        cluster.follows(2, 1).await;
        for (key, is_aborted) in watched.chunks(1).zip([false, true]) {
            let task = transaction::build_exec_task(Db(0), quorum, key, std::iter::empty());
            let reply = watcher.run(task).await.reply;
            assert!(!reply.is_error(), "{reply:?}");
            assert_eq!(reply == Reply::NilArray, is_aborted, "{key:?}");
        }
        cluster.world.end();
    });
}

/// Watches a key through node 2 just after writing it, and checks after `pause` that `EXEC` aborts only if it was written again.
async fn check_watch(world: &World, key: String, pause: Duration) {
    let (watcher, quorum) = (world.node(2).unwrap().0.executor.clone(), Quorum::default());
    let write =
        async |line: &str| assert!(!send(world, 2, &line.replace('#', &key)).await.is_error());
    write("SADD # kept").await;
    if world.below(2) == 0 {
        write("DEL #").await;
    }
    let keys = [Bytes::from(key.clone())];
    let watched = watcher
        .fetch_watched_key_fingerprints(Db(0), quorum, &keys)
        .await
        .unwrap();
    let is_written = world.below(3) == 0;
    if is_written {
        write("SADD # member").await;
        write("SREM # member").await;
    }
    sleep(pause).await;
    let task = transaction::build_exec_task(Db(0), quorum, &watched, std::iter::empty());
    let reply = watcher.run(task).await.reply;
    assert!(!reply.is_error(), "{reply:?}");
    assert_eq!(reply == Reply::NilArray, is_written, "{key}");
}

/// Makes keys come and go until `end`, so that the owners always differ a little.
async fn write_other_keys(world: &World, end: Instant) {
    let client = async |number| {
        while Instant::now() < end {
            send(world, 1, &format!("SET other:{number} v")).await;
            send(world, 1, &format!("DEL other:{number}")).await;
        }
    };
    join_all((0..3).map(client)).await;
}

/// Three nodes with one partition, which node 0 coordinates.
async fn one_region(seed: u64) -> Arc<World> {
    let mut config = config(3, 3, 1);
    config.spread = false;
    config.faults.weather.delay_ms = 1 + seed % 8;
    config.faults.weather.reordering = if seed.is_multiple_of(2) { 0.3 } else { 0.0 };
    started(config, seed).await
}

#[test]
fn planned_handovers_under_load_abort_only_the_watches_of_written_keys() {
    for seed in 0..super::seed_count(8) {
        simulate(async {
            let world = &one_region(seed).await;
            let end = Instant::now() + Duration::from_secs(4);
            let client = async |client| {
                for round in (0..).take_while(|_| Instant::now() < end) {
                    let pause = Duration::from_millis(world.below(4_u64 << client));
                    check_watch(world, format!("{seed}:{client}:{round}"), pause).await;
                }
            };
            let operator = async {
                for to in (1..).take_while(|_| Instant::now() < end) {
                    sleep(Duration::from_millis(1_200)).await;
                    let gossip = &world.node(0).unwrap().0.gossip;
                    gossip.fail_over(Failover::To(world.id(to % 3))).unwrap();
                }
            };
            join3(
                join_all((0..10).map(client)),
                write_other_keys(world, end),
                operator,
            )
            .await;
            world.end();
        });
    }
}

/// As arq enqueues jobs. It takes an aborted transaction for a duplicate, and drops the job.
#[test]
fn a_watch_survives_a_coordinator_that_dies_at_any_moment() {
    for seed in 0..super::seed_count(200) {
        simulate(async {
            let (world, quorum) = (&one_region(seed).await, Quorum::default());
            let death = Instant::now() + Duration::from_millis(300 + world.below(200));
            let client = async |client: usize| {
                let node = world.node(1 + client % 2).unwrap().0.executor.clone();
                for job in (0..).take_while(|_| Instant::now() < death) {
                    let key = [Bytes::from(format!("{seed}:{client}:{job}"))];
                    let watching = node.fetch_watched_key_fingerprints(Db(0), quorum, &key);
                    let watched = watching.await.unwrap();
                    sleep(Duration::from_millis(world.below(10))).await;
                    let args = [Bytes::from("INCR"), key[0].clone()].into_iter().collect();
                    let commands = std::iter::once((Db(0), &args));
                    let task = transaction::build_exec_task(Db(0), quorum, &watched, commands);
                    assert_eq!(
                        node.run(task).await.reply,
                        Reply::array([Reply::Int(1)]),
                        "{key:?}"
                    );
                }
            };
            let kill = async {
                tokio::time::sleep_until(death).await;
                world.crash(0, Crash::Kill);
            };
            join3(
                join_all((0..10).map(client)),
                write_other_keys(world, death),
                kill,
            )
            .await;
            world.end();
        });
    }
}

/// Anti-entropy runs several times between `WATCH` and the kill.
#[test]
fn the_death_of_a_busy_coordinator_aborts_only_the_watches_of_written_keys() {
    for seed in 0..super::seed_count(8) {
        simulate(async {
            let world = &one_region(seed).await;
            let time = Duration::from_secs(3);
            let client = |client| check_watch(world, format!("{seed}:{client}"), time * 2);
            let kill = async {
                sleep(time).await;
                world.crash(0, Crash::Kill);
            };
            join3(
                join_all((0..10).map(client)),
                write_other_keys(world, Instant::now() + time),
                kill,
            )
            .await;
            world.end();
        });
    }
}

/// The sender's clients connect to another node and go on, so a later try would overwrite their next writes.
#[test]
fn a_forwarded_command_is_not_tried_again_after_its_sender_has_died() {
    let mut checked = 0;
    for (sender, hung) in (0..5).flat_map(|at| [(at, (at + 1) % 5), (at, (at + 2) % 5)]) {
        simulate(async {
            let world = started(config(5, 3, 16), 5).await;
            let other = (0..5).find(|it| ![sender, hung].contains(it)).unwrap();
            let partitions = world.config.partitions;
            let keeps_majority = |key: &String| {
                !world
                    .owners(partitions.of_key(key.as_bytes()))
                    .contains(&sender)
            };
            let [Some(first), Some(second)] =
                [other, hung].map(|at| coordinated_by(&world, at).take(200).find(keeps_majority))
            else {
                return world.end();
            };
            let set = |value| format!("MSET {first} {value} {second} {value}");
            assert_eq!(send(&world, other, &set("old")).await, Reply::ok());
            world.set_paused(hung, true);
            let late = set("late");
            let _ = timeout(Duration::from_millis(50), send(&world, sender, &late)).await;
            world.crash(sender, Crash::Kill);
            sleep(Duration::from_secs(20)).await;
            let read = send(&world, other, &format!("GET {first}")).await;
            assert_eq!(read, Reply::bulk("old"), "{sender} died, {hung} hung");
            checked += 1;
            world.end();
        });
    }
    assert!(checked >= 3, "{checked}");
}

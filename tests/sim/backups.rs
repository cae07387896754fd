//! A backup is one moment of the cluster. Clients take backups during the workload and the faults of [`super::serializable`].
//! Each backup is then restored, and enters the history as one transaction that read every key while the backup ran. So the
//! history is serializable only if the backup holds a state that once existed, with all that was acknowledged before it began.
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds. `REDYNAMO_SEED=k` replays one, with the logs if `REDYNAMO_LOG=1`.

use std::future::{pending, ready};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{FutureExt, join, join_all};
use parking_lot::Mutex;
use redynamo::base::id::{Db, NodeId};
use redynamo::commands::node::follow::Follower;
use redynamo::env::CallError;
use redynamo::executor::export::{Export, ExportError};
use redynamo::peer::{Action, FeedStep, FetchRequest, Request, Response, StepRequest, SyncRequest};
use redynamo::replication::step::scanner::ScanScope;
use redynamo::resp::Reply;
use simulator::backups::{Vault, export};
use simulator::check::given_back;
use simulator::clients::ask;
use simulator::net::PendingCall;
use simulator::world::Crash;
use simulator::{SimConfig, World, assertions};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::campaign::watchdog;
use super::list_append::history::Outcome;
use super::list_append::requests::{self, Connection};
use super::scenarios::{config, coordinated_by, keys_of, send, started};
use super::serializable::{Case, Keys, Run, Shape, is_calm};
use super::wire::Value;
use super::{number, seed_count, simulate};

/// How many seeds of each test `.ci/run` runs.
const SEEDS: u64 = 10;
/// The most backups that clients take while the workload of one seed runs.
const BACKUPS: usize = 5;

#[test]
fn backups_of_three_nodes_restore_a_state_that_once_existed() {
    run_seeds(|seed| run(Shape::ThreeNodes, seed, |_| {}));
}

#[test]
fn backups_of_larger_clusters_restore_a_state_that_once_existed() {
    run_seeds(|seed| run(Shape::Strict, seed, |_| {}));
}

#[test]
#[ignore = "slow: searches for a seed"]
fn the_checker_detects_backups_for_which_coordinators_do_not_pause() {
    let skip_pauses = |world: &World| {
        intercept(world, |_, request| match feed_step(request)? {
            // The reply lists no clocks.
            FeedStep::Hold => Some(answer(Reply::bulk("\0"))),
            FeedStep::Release => Some(answer(Reply::ok())),
            _ => None,
        });
    };
    let mut calm = (0..500).filter(|seed| is_calm(*seed));
    let found = calm.find_map(|seed| {
        let (violations, _) = run(Shape::Strict, seed, skip_pauses);
        violations.into_iter().find(|it| it.starts_with("Cycle"))
    });
    println!("{}", found.expect("some seed shows it"));
}

/// `run` returns the violations of a seed, and how many restores it has checked.
pub fn run_seeds(run: impl Fn(u64) -> (Vec<String>, usize) + Sync) {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let mut seeds = first..first + seed_count(SEEDS);
    if let Some(seed) = number("REDYNAMO_SEED") {
        seeds = seed..seed + 1;
    }
    let (left, failed) = (Mutex::new(seeds.clone()), Mutex::new(Vec::new()));
    let restored = AtomicUsize::new(0);
    let work = || {
        for seed in std::iter::from_fn(|| left.lock().next()) {
            let (violations, count) = run(seed);
            restored.fetch_add(count, Ordering::Relaxed);
            if !violations.is_empty() {
                println!("REDYNAMO_SEED={seed}\n  {}", violations.join("\n  "));
                failed.lock().push(seed);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    println!("seeds {seeds:?}: {restored:?} copies were checked");
    assert_eq!(failed.into_inner(), [0; 0], "seeds that failed");
}

/// A backup that clients have asked for.
pub struct Taken {
    pub name: String,
    /// The times of the request and of the last reply, on the workload's clock.
    pub span: (u64, u64),
    pub result: Result<(), String>,
}

/// Runs one seed, and returns its violations and the number of backups that could be restored.
fn run(shape: Shape, seed: u64, plant: impl FnOnce(&World)) -> (Vec<String>, usize) {
    let (_running, dir) = (watchdog(seed), tempfile::tempdir().unwrap());
    simulate(async {
        let (run, vault) = (
            Case::new(shape, Keys::Anywhere, seed).begin(),
            Vault::new(dir.path()),
        );
        let (world, tally) = (&run.world, Mutex::default());
        plant(world);
        let (mut violations, mut taken, is_over) = (Vec::new(), Vec::new(), Mutex::new(false));
        let clients = async {
            let ended = run.go(is_calm(seed), &tally, &mut violations).await;
            *is_over.lock() = true;
            ended
        };
        let operator = async {
            world.settled(Duration::from_secs(60)).await;
            while taken.len() < BACKUPS && !*is_over.lock() {
                let pause = world.below(world.config.chaos.as_millis() as u64 / 3);
                sleep(Duration::from_millis(pause)).await;
                taken.push(back_up(&run, &vault, taken.len()).await);
            }
        };
        let (ended, ()) = join(clients, operator).await;
        violations.extend(ended.err());
        taken.push(back_up(&run, &vault, taken.len()).await);
        world.end();
        violations.extend_from_slice(world.oracle.lock().violations());
        let mut restored = 0;
        for (at, backup) in taken.iter().enumerate() {
            if let Err(why) = &backup.result
                && (is_calm(seed) || at + 1 == taken.len())
            {
                violations.push(format!("{} failed without any fault: {why}", backup.name));
            }
            match check(&run, &vault, dir.path(), backup).await {
                Ok(is_restored) => restored += usize::from(is_restored),
                Err(why) => violations.push(format!("{}: {why}", backup.name)),
            }
        }
        violations.append(&mut run.findings.violations.lock());
        violations.extend(assertions::take());
        ([run.workload.anomalies(), violations].concat(), restored)
    })
}

/// Asks one node for a backup, or several at about the same time.
pub async fn back_up(run: &Run, vault: &Arc<Vault>, count: usize) -> Taken {
    let (world, name) = (&run.world, format!("backup-{count}"));
    let (mut rng, mut members) = (world.fork(), world.members());
    rng.shuffle(&mut members);
    members.truncate(if rng.chance(0.3) { 3 } else { 1 });
    let began = run.workload.moment();
    let asked = members.into_iter().map(|at| {
        let (name, delay) = (&name, Duration::from_millis(rng.below(50)));
        async move {
            sleep(delay).await;
            vault.back_up(world, at, name).await
        }
    });
    let results = join_all(asked.collect::<Vec<_>>()).await;
    Taken {
        span: (began, run.workload.moment()),
        result: results.into_iter().reduce(Result::or).unwrap(),
        name,
    }
}

/// Restores a backup, possibly after the loss of one node's file, and adds its contents to the history. Returns false if the
/// restore refuses the backup as incomplete.
async fn check(run: &Run, vault: &Arc<Vault>, root: &Path, backup: &Taken) -> Result<bool, String> {
    let (world, name) = (&run.world, &backup.name);
    if world.below(2) == 0 {
        lose_file(
            &root.join(name),
            world.id(world.below(world.len() as u64) as usize),
        );
    }
    let Some(copy) = vault.restore(world, name, world.below(2) == 0).await? else {
        return Ok(false);
    };
    let connection = &mut Restored(&copy);
    run.workload.read_copy(backup.span, connection).await;
    copy.end();
    Ok(true)
}

fn lose_file(directory: &Path, node: NodeId) {
    let _ = std::fs::remove_file(directory.join(format!("{node}.json")));
}

/// A connection to the node into which a backup was restored.
pub struct Restored<'a>(pub &'a World);

impl Connection for Restored<'_> {
    fn node(&self) -> usize {
        0
    }

    async fn send(&mut self, request: requests::Request) -> Result<Value, Outcome> {
        fn value_of(reply: Reply) -> Value {
            match reply.into_whole() {
                Reply::Nil => Value::Nil,
                Reply::Bulk(text) => Value::Text(text.to_vec()),
                Reply::Array(items) => Value::Many(items.into_iter().map(value_of).collect()),
                other => Value::Error(format!("{other:?}")),
            }
        }
        let requests::Request::Command(command) = request else {
            panic!("a copy is read key by key");
        };
        let words: Vec<&[u8]> = command.words.iter().map(String::as_bytes).collect();
        Ok(value_of(ask(self.0, 0, Db(command.db), &words).await.reply))
    }
}

/// Lets `instead` answer requests in place of the node to which they are sent.
fn intercept(
    world: &World,
    instead: impl Fn(NodeId, &Request) -> Option<PendingCall> + Send + Sync + 'static,
) {
    let hook = move |(_, to), request: Request, send: &dyn Fn(&Request) -> PendingCall| {
        instead(to, &request).unwrap_or_else(|| send(&request))
    };
    *world.net.interceptor.lock() = Some(Arc::new(hook));
}

pub fn answer(reply: Reply) -> PendingCall {
    ready(Ok(Response::from(reply))).boxed()
}

fn feed_step(request: &Request) -> Option<&FeedStep> {
    match request {
        Request::Fetch(FetchRequest::Feed { step, .. }) => Some(step),
        _ => None,
    }
}

/// Runs `cut` at node 2, and returns its result with two keys that nodes 0 and 1 coordinate. After the cut has begun, and before
/// it pauses them, a transaction sets both keys to `new`. Node 1 does not learn its outcome until the cut is tried again.
async fn with_undecided_transaction<T>(
    cut: impl AsyncFnOnce(&World) -> T,
) -> (Arc<World>, String, T) {
    let world = started(config(3, 1, 8), 1).await;
    let [a, b] = [0, 1].map(|at| coordinated_by(&world, at).next().unwrap());
    assert_eq!(
        send(&world, 0, &format!("MSET {a} old {b} old")).await,
        Reply::ok()
    );
    let (second, opened) = (world.id(1), AtomicUsize::new(0));
    let hook = move |(_, to), request: Request, send: &dyn Fn(&Request) -> PendingCall| {
        let is_open = matches!(
            feed_step(&request),
            Some(FeedStep::Open(_) | FeedStep::OpenBackup(_))
        );
        if is_open && to == second && opened.fetch_add(1, Ordering::SeqCst) == 0 {
            let later = |response| sleep(Duration::from_secs(15)).map(move |()| response);
            return send(&request).then(later).boxed();
        }
        let tells_outcome = matches!(&request, Request::Step(step) if matches!(
            **step,
            StepRequest::Judge { .. } | StepRequest::Participate { action: Action::Commit { .. }, .. }
        ));
        if tells_outcome && opened.load(Ordering::SeqCst) < 2 {
            return ready(Err(CallError::NoAnswer)).boxed();
        }
        send(&request)
    };
    *world.net.interceptor.lock() = Some(Arc::new(hook));
    let transaction = async {
        sleep(Duration::from_secs(1)).await;
        send(&world, 0, &format!("MSET {a} new {b} new")).await;
        assert_eq!(
            send(&world, 0, &format!("GET {a}")).await,
            Reply::bulk("new")
        );
    };
    let (result, ()) = join(cut(&world), transaction).await;
    world.end();
    (world, format!("{a} {b}"), result)
}

#[test]
fn an_export_waits_for_the_outcome_of_a_transaction_that_one_coordinator_has_applied() {
    simulate(async {
        let (.., records) = with_undecided_transaction(async |world| export(world, 2).await).await;
        let records = records.unwrap();
        assert_eq!(records.windows(3).filter(|it| *it == b"new").count(), 2);
    });
}

#[test]
fn a_backup_waits_for_the_outcome_of_a_transaction_that_one_coordinator_has_applied() {
    let dir = tempfile::tempdir().unwrap();
    simulate(async {
        let vault = Vault::new(dir.path());
        let back_up = async |world: &World| vault.back_up(world, 2, "b").await;
        let (world, keys, result) = with_undecided_transaction(back_up).await;
        assert_eq!(result, Ok(()));
        assert_eq!(restored(&vault, &world, &keys).await.unwrap(), both("new"));
    });
}

fn both(value: &'static str) -> Reply {
    Reply::array([Reply::bulk(value), Reply::bulk(value)])
}

/// Returns the values of `keys` in the backup `b`; `None` if it is incomplete.
async fn restored(vault: &Arc<Vault>, source: &World, keys: &str) -> Option<Reply> {
    let copy = vault.restore(source, "b", false).await.unwrap()?;
    let values = send(&copy, 0, &format!("MGET {keys}")).await;
    copy.end();
    Some(values)
}

/// Starts three nodes, of which node 0 coordinates all keys.
async fn three_nodes() -> Arc<World> {
    let config = SimConfig {
        spread: false,
        ..config(3, 3, 8)
    };
    let world = started(config, 1).await;
    assert_eq!(send(&world, 0, "MSET a old b old").await, Reply::ok());
    sleep(Duration::from_millis(100)).await;
    world
}

#[test]
fn files_of_replicas_that_have_not_applied_a_transaction_make_no_complete_backup() {
    let dir = tempfile::tempdir().unwrap();
    simulate(async {
        let (world, vault) = (three_nodes().await, Vault::new(dir.path()));
        intercept(&world, |_, request| {
            let spreads = match request {
                Request::Step(step) => matches!(
                    **step,
                    StepRequest::Conclude { .. } | StepRequest::Judge { .. }
                ),
                request => matches!(request, Request::Sync(SyncRequest::Roots(_))),
            };
            spreads.then(|| pending().boxed())
        });
        assert_eq!(send(&world, 0, "MSET a new b new").await, Reply::ok());
        assert_eq!(vault.back_up(&world, 1, "b").await, Ok(()));
        world.end();
        assert_eq!(restored(&vault, &world, "a b").await, Some(both("new")));
        lose_file(&dir.path().join("b"), world.id(0));
        assert_eq!(restored(&vault, &world, "a b").await, None);
    });
}

#[test]
fn a_backup_is_taken_again_when_the_coordinator_dies_during_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    simulate(async {
        let (world, vault) = (three_nodes().await, Vault::new(dir.path()));
        let (victim, coordinator) = (Arc::downgrade(&world), world.id(0));
        intercept(&world, move |to, request| {
            let victim = victim.upgrade().filter(|_| to == coordinator)?;
            let kill = async move {
                victim.crash(0, Crash::Kill);
                Err(CallError::NoAnswer)
            };
            matches!(feed_step(request)?, FeedStep::CutBackup(_)).then(|| kill.boxed())
        });
        assert_eq!(vault.back_up(&world, 1, "b").await, Ok(()));
        assert!(world.node(0).is_none());
        world.end();
        assert_eq!(restored(&vault, &world, "a b").await, Some(both("old")));
    });
}

#[test]
fn the_later_file_of_a_node_that_was_cut_off_does_not_spoil_the_backup_of_the_others() {
    let dir = tempfile::tempdir().unwrap();
    simulate(async {
        let (world, vault) = (three_nodes().await, Vault::new(dir.path()));
        world.crash(2, Crash::Stop);
        assert_eq!(vault.back_up(&world, 0, "b").await, Ok(()));
        world.start(2);
        assert!(world.settled(Duration::from_secs(30)).await);
        assert_eq!(send(&world, 0, "SET a new").await, Reply::ok());
        sleep(Duration::from_secs(1)).await;
        (0..2).for_each(|at| world.crash(at, Crash::Stop));
        let _ = vault.back_up(&world, 2, "b").await;
        world.end();
        assert_eq!(dir.path().join("b").read_dir().unwrap().count(), 6);
        assert_eq!(restored(&vault, &world, "a b").await, Some(both("old")));
    });
}

fn lose_requests_to_close(world: &World) {
    intercept(world, |_, request| {
        let lost = ready(Err(CallError::NoAnswer));
        matches!(feed_step(request)?, FeedStep::Close).then(|| lost.boxed())
    });
}

#[test]
fn a_written_backup_holds_up_no_handoff_although_its_cut_is_never_closed() {
    let dir = tempfile::tempdir().unwrap();
    simulate(async {
        let (world, vault) = (started(config(5, 3, 4), 1).await, Vault::new(dir.path()));
        let keys = Vec::from_iter(keys_of(&world, 0).take(30));
        world.crash(0, Crash::Stop);
        sleep(Duration::from_secs(5)).await;
        for key in keys {
            assert_eq!(send(&world, 1, &format!("SET {key} v")).await, Reply::ok());
        }
        lose_requests_to_close(&world);
        assert_eq!(vault.back_up(&world, 1, "b").await, Ok(()));
        assert!(given_back(&world).is_err());
        world.start(0);
        sleep(Duration::from_secs(15)).await;
        assert_eq!(given_back(&world), Ok(()));
        world.end();
    });
}

#[test]
fn abandoned_exports_give_way_30_seconds_after_their_last_keepalive() {
    simulate(async {
        let world = three_nodes().await;
        let (node, wants) = (world.node(1).unwrap().0, Follower::default());
        lose_requests_to_close(&world);
        let abandon = |_| async {
            let export = Export::begin(&node.executor, ScanScope::Everywhere, &wants);
            let export = export.await.unwrap();
            let keepalives = export.send_keepalives_until_error();
            assert!(timeout(Duration::from_secs(3), keepalives).await.is_err());
        };
        join_all((0..8).map(abandon)).await;
        let abandoned = Instant::now();
        sleep(Duration::from_secs(25)).await;
        assert!(matches!(export(&world, 0).await, Err(ExportError::TooMany)));
        sleep_until(abandoned + Duration::from_secs(30)).await;
        export(&world, 0).await.unwrap();
        world.end();
    });
}

//! A database that is listed under faults shows one moment. These clients run beside those of
//! [`serializable`](super::serializable).

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use redynamo::base::id::Db;
use redynamo::commands::core::outcome::CommandOutcome;
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::commands::core::spec::ClusterCall;
use redynamo::commands::resolve;
use redynamo::env::Env;
use redynamo::executor::scripts::script;
use redynamo::lua::Program;
use redynamo::replication::Task;
use redynamo::resp::{Arguments, Reply};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::serializable::{Case, Keys, Run, Shape, TIMEOUT, is_calm};
use super::{number, simulate};

/// Creates the token or gives it a new name, and returns how many there were.
const MOVE: &str = "local found = redis.call('KEYS', 'token:*') \
                    if #found == 0 then redis.call('SET', ARGV[1], 1) else redis.call('RENAME', found[1], ARGV[1]) end \
                    return #found";

/// Does the same by flushing the database.
const RELOAD: &str = "local found = redis.call('DBSIZE') redis.call('SET', 'token:flushed', 1) redis.call('FLUSHDB') \
    redis.call('SADD', ARGV[1], 1, 2) return found";

/// A database that the other clients do not use.
const TOKENS: Db = Db(2);

#[derive(Default)]
struct Seen {
    moves: AtomicU64,
    listings: AtomicU64,
    wrong: Mutex<Vec<String>>,
}

/// Sends a script that moves the token, or else `KEYS`, and returns how many tokens it found. `is_step` is false to list without locks.
async fn count_tokens(run: &Run, at: usize, moves: bool, is_step: bool) -> Option<usize> {
    let connection = run.connect(at).ok()?;
    let (db, quorum, pattern) = (TOKENS, Quorum::default(), Bytes::from("token:*"));
    let task = if moves {
        let program =
            Arc::new(Program::new([MOVE, RELOAD][run.world.below(2) as usize].into()).unwrap())
                .into();
        let name = [format!("token:{}", run.world.below(1_000)).into()];
        script::build_eval_task(
            db,
            quorum,
            &program,
            false,
            None,
            &Bytes::new(),
            (&[], &name),
        )
    } else {
        let args = Arguments::from_iter(["KEYS".into(), pattern.clone()]);
        Task::new(resolve(&args).unwrap(), args, db, quorum)
    };
    let (executor, (tell, told)) = (connection.node.executor.clone(), oneshot::channel());
    connection.env.spawn(Box::pin(async move {
        let finished = if moves || is_step {
            executor
                .await_finished(executor.start_atomic_cross_slot_task(task, ClientMode::Standalone))
                .await
        } else {
            executor
                .run_cluster_call(ClusterCall::Keys(pattern), task, None.into())
                .await
        };
        let _ = tell.send(finished.fetch_whole_reply().await);
    }));
    let finished = timeout(TIMEOUT, told).await.ok()?.ok()?;
    match (finished.outcome, finished.reply) {
        (CommandOutcome::Done, Reply::Int(count)) => Some(count as usize),
        (CommandOutcome::Done, Reply::Array(keys)) => Some(keys.len()),
        _ => None,
    }
}

/// Runs one seed, and returns what went wrong.
fn run_seed(shape: Shape, seed: u64, is_step: bool, totals: &mut [u64; 2]) -> Vec<String> {
    simulate(async {
        let (run, seen) = (
            &Case::new(shape, Keys::Anywhere, seed).begin(),
            &Seen::default(),
        );
        let client = |number: usize| async move {
            let (at, moves) = (number / 2, number.is_multiple_of(2));
            loop {
                let pause = run.world.config.think.as_millis() as u64 * 4;
                sleep(Duration::from_millis(1 + run.world.below(pause))).await;
                let existed = seen.moves.load(SeqCst) > 0;
                let Some(count) = count_tokens(run, at, moves, is_step).await else {
                    continue;
                };
                if count > 1 || count == 0 && existed {
                    let what = format!("node {at} found {count} tokens (script: {moves})");
                    seen.wrong.lock().push(what);
                }
                let counter = if moves { &seen.moves } else { &seen.listings };
                counter.fetch_add(1, SeqCst);
            }
        };
        let (tally, mut violations) = (Mutex::default(), Vec::new());
        let is_over = Duration::from_millis(500) + run.world.config.chaos;
        let clients = timeout(is_over, join_all((0..2 * run.world.len()).map(client)));
        let (ended, _) = tokio::join!(run.go(is_calm(seed), &tally, &mut violations), clients);
        run.world.end();
        totals[0] += seen.moves.load(SeqCst);
        totals[1] += seen.listings.load(SeqCst);
        violations.extend(ended.err());
        [
            seen.wrong.lock().clone(),
            run.workload.anomalies(),
            violations,
        ]
        .concat()
    })
}

#[test]
fn a_key_that_is_being_renamed_or_reloaded_is_listed_once_under_any_faults() {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let (count, mut totals) = (number("REDYNAMO_SEEDS").unwrap_or(12), [0; 2]);
    for seed in first..first + count {
        let shape = [Shape::OneNode, Shape::ThreeNodes, Shape::Strict][seed as usize % 3];
        assert_eq!(run_seed(shape, seed, true, &mut totals), [""; 0], "{seed}");
    }
    assert!(totals.iter().all(|total| *total > 3 * count), "{totals:?}");
}

#[test]
#[ignore = "slow: searches for a seed"]
fn the_checker_finds_a_listing_without_locks() {
    let is_found = |seed| {
        let violations = run_seed(Shape::Strict, seed, false, &mut [0; 2]);
        violations.iter().any(|it| it.contains("tokens"))
    };
    assert!((0..300).any(is_found));
}

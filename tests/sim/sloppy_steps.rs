//! With sloppy quorums and more than N nodes, each transaction is applied atomically and at most once under random faults.
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use redynamo::base::id::Db;
use redynamo::base::rng::Rng;
use redynamo::commands::core::outcome::CommandOutcome;
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::env::Env;
use redynamo::node::NodeOptions;
use redynamo::replication::shared::transaction;
use redynamo::resp::{Arguments, Reply};
use redynamo::ring::Partitions;
use simulator::layouts::Operators;
use simulator::{SimConfig, World, check, nemesis};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::scenarios::{send, started};
use super::{number, seed_count, simulate};

const KEYS: u64 = 12;
const HEALING: Duration = Duration::from_secs(60);

/// A transaction that adds its name to two sets, and 1 to the counter of each.
#[derive(Debug)]
struct Sent {
    name: String,
    keys: [u64; 2],
    outcome: Option<CommandOutcome>,
}

fn draw(rng: &mut Rng) -> SimConfig {
    let mut drawn = std::iter::repeat_with(|| SimConfig::draw(rng).alike());
    let mut config = drawn.find(|it| it.old.is_empty() && !it.is_calm()).unwrap();
    (config.nodes, config.replicas) = (4 + rng.below(3) as usize, 3);
    (config.options.read_quorum, config.options.write_quorum) = (2, 2);
    config.options.strict = NodeOptions::default().strict;
    config.partitions = Partitions::new(8).unwrap();
    config.chaos = Duration::from_secs(6);
    config.operators = Operators::draw(&config, rng);
    config.sloppy()
}

async fn transact(world: &World, at: usize, name: &str, keys: [u64; 2]) -> Option<CommandOutcome> {
    let lines = keys.map(|key| [format!("SADD set{key} {name}"), format!("INCR count{key}")]);
    timeout(
        Duration::from_secs(20),
        exec(world, at, lines.as_flattened()),
    )
    .await
    .ok()?
}

/// Runs commands as one transaction, without a time limit. `None` if the node is down.
pub async fn exec(world: &World, at: usize, lines: &[String]) -> Option<CommandOutcome> {
    Some(exec_with_reply(world, at, lines).await?.0)
}

pub async fn exec_with_reply(
    world: &World,
    at: usize,
    lines: &[String],
) -> Option<(CommandOutcome, Reply)> {
    let (node, env) = world.node(at).filter(|_| world.serves(at))?;
    let words = |line: &String| {
        line.split(' ')
            .map(|word| Bytes::from(word.to_owned()))
            .collect()
    };
    let commands: Vec<Arguments> = lines.iter().map(words).collect();
    let task = transaction::build_exec_task(
        Db(0),
        Quorum::PLAIN,
        &[],
        commands.iter().map(|args| (Db(0), args)),
    );
    let (executor, (tell, told)) = (node.executor.clone(), oneshot::channel());
    env.spawn(Box::pin(async move {
        let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
        let finished = executor.await_finished(started).await;
        let _ = tell.send((finished.outcome, finished.reply));
    }));
    told.await.ok()
}

async fn send_under_faults(world: &Arc<World>) -> Vec<Sent> {
    let (_faults, end) = (nemesis::unleash(world), Instant::now() + world.config.chaos);
    let client = |at: usize| async move {
        let mut sent = Vec::new();
        while Instant::now() < end {
            let (name, first) = (format!("{at}-{}", sent.len()), world.below(KEYS));
            let keys = [first, (first + 1 + world.below(KEYS - 1)) % KEYS];
            let outcome = transact(world, at, &name, keys).await;
            sent.push(Sent {
                name,
                keys,
                outcome,
            });
            sleep(Duration::from_millis(1 + world.below(400))).await;
        }
        sent
    };
    join_all((0..world.len()).map(client))
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn heal(world: &Arc<World>) -> Result<(), String> {
    world.calm();
    world.rests(HEALING).await?;
    let end = Instant::now() + HEALING;
    loop {
        sleep(Duration::from_secs(2)).await;
        let mut nodes = world.members().into_iter().filter_map(|at| world.node(at));
        let healed = match nodes.find_map(|(node, _)| node.replica().intents().all().pop()) {
            Some(intent) => Err(format!("{:?} stays", intent.id)),
            None if !world.settled(HEALING).await => Err(world.unready()),
            None => check::converged(world).and_then(|()| check::given_back(world)),
        };
        if healed.is_ok() || Instant::now() > end {
            return healed;
        }
    }
}

/// Returns how many transactions were acknowledged.
async fn run(world: &Arc<World>) -> Result<usize, String> {
    let sent = send_under_faults(world).await;
    heal(world).await?;
    let (at, mut found) = (world.members()[0], BTreeSet::new());
    for key in 0..KEYS {
        let Reply::Array(names) = send(world, at, &format!("SORT set{key} ALPHA")).await else {
            return Err(format!("set{key} cannot be read"));
        };
        let count = send(world, at, &format!("INCRBY count{key} 0")).await;
        if count != Reply::Int(names.len() as i64) {
            return Err(format!("count{key} is {count:?} for {names:?}"));
        }
        let own = sent
            .iter()
            .filter(|it| names.contains(&Reply::bulk(it.name.clone())));
        found.extend(own.map(|it| (key, &it.name)));
    }
    for one in &sent {
        match (
            one.keys.map(|key| found.contains(&(key, &one.name))),
            one.outcome,
        ) {
            ([true, true], outcome) if outcome.is_none_or(|it| it.may_be_done()) => {}
            ([false, false], outcome) if outcome != Some(CommandOutcome::Done) => {}
            (kept, _) => return Err(format!("{kept:?} of {one:?}")),
        }
    }
    Ok(sent
        .iter()
        .filter(|it| it.outcome == Some(CommandOutcome::Done))
        .count())
}

#[test]
fn sloppy_quorum_transactions_are_atomic_under_random_faults() {
    let (first, count) = (number("REDYNAMO_FIRST").unwrap_or(0), seed_count(20));
    let (mut acknowledged, mut failures) = (0, Vec::new());
    for seed in first..first + count {
        let ended = simulate(async {
            let world = started(draw(&mut Rng::new(seed)), seed).await;
            let ended = run(&world).await;
            world.end();
            ended
        });
        match ended {
            Ok(done) => acknowledged += done as u64,
            Err(why) => failures.push(format!("seed {seed}: {why}")),
        }
    }
    println!("{acknowledged} transactions were acknowledged in {count} seeds");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(acknowledged >= 10 * count.saturating_sub(4));
}

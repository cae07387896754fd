//! Transactions apply atomically and at most once when their coordinator is cut off, killed or deposed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::{Db, Partition};
use redynamo::base::rng::Rng;
use redynamo::commands::core::session::Quorum;
use redynamo::config::StrictDatabases;
use redynamo::env::Env;
use redynamo::replication::shared::transaction;
use redynamo::resp::Reply;
use simulator::net::Cut;
use simulator::world::Crash;
use simulator::{World, check};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::scenarios::{config, send, started, started_deaf};
use super::simulate;

/// In each round every client runs one transaction on that round's keys.
const ROUNDS: usize = 30;

/// Runs a transaction that sets two keys to `text` and increments a third. Returns `None` if no reply arrives.
async fn transact(
    world: &Arc<World>,
    at: usize,
    quorum: Quorum,
    round: usize,
    text: &str,
) -> Option<Reply> {
    execute(
        world,
        at,
        quorum,
        [
            format!("SET a{round} {text}"),
            format!("INCR n{round}"),
            format!("SET b{round} {text}"),
        ],
    )
    .await
}

/// Sends one transaction of these commands.
async fn execute<const N: usize>(
    world: &Arc<World>,
    at: usize,
    quorum: Quorum,
    lines: [String; N],
) -> Option<Reply> {
    let (node, env) = world.node(at)?;
    let commands = lines.map(|line| {
        line.split(' ')
            .map(|word| Bytes::copy_from_slice(word.as_bytes()))
            .collect()
    });
    let task = transaction::build_exec_task(
        Db(0),
        quorum,
        &[],
        commands.iter().map(|args| (Db(0), args)),
    );
    let (tell, told) = oneshot::channel();
    env.spawn(Box::pin(async move {
        let _ = tell.send(node.executor.run(task).await.reply);
    }));
    timeout(Duration::from_secs(20), told).await.ok()?.ok()
}

/// Runs one transaction per round, and returns which were acknowledged.
async fn client(world: Arc<World>, at: usize, quorum: Quorum) -> Vec<bool> {
    let mut done = Vec::new();
    for round in 0..ROUNDS {
        let reply = transact(&world, at, quorum, round, &format!("{at}")).await;
        done.push(matches!(reply, Some(Reply::Array(_))));
        sleep(Duration::from_millis(world.below(120))).await;
    }
    done
}

/// Injects random link failures and crashes for a while.
async fn trouble(world: &Arc<World>, seed: u64) {
    let mut rng = Rng::new(seed ^ 0x7a);
    for _ in 0..8 {
        sleep(Duration::from_millis(rng.below(700))).await;
        let (one, other) = (rng.below(3) as usize, rng.below(3) as usize);
        match rng.below(4) {
            0 => world.crash(one, Crash::Kill),
            1 => world.start(one),
            cut if one != other => {
                let cut = if cut == 2 { Cut::Swallow } else { Cut::Stall };
                world.set_cut(one, other, Some(cut));
                world.set_cut(other, one, Some(cut));
                sleep(Duration::from_millis(rng.below(3_000))).await;
                world.set_cut(one, other, None);
                world.set_cut(other, one, None);
            }
            _ => {}
        }
    }
    (0..3).for_each(|at| world.start(at));
    world.calm();
}

async fn ask_of(world: &World, key: &str, round: usize) -> Reply {
    send(world, round % 3, &format!("GET {key}{round}")).await
}

fn number(reply: &Reply) -> i64 {
    match reply {
        Reply::Bulk(text) => String::from_utf8_lossy(text).parse().unwrap(),
        Reply::Nil => 0,
        other => panic!("{other:?}"),
    }
}

fn stay_whole(quorum: Quorum, databases: StrictDatabases, seeds: std::ops::Range<u64>) {
    let mut acknowledged = 0;
    for seed in seeds {
        acknowledged += simulate(async {
            let mut config = config(3, 3, 1);
            config.options.strict = databases.clone();
            let world = started(config, seed).await;
            let clients = (0..3)
                .map(|at| tokio::spawn(client(world.clone(), at, quorum)))
                .collect::<Vec<_>>();
            trouble(&world, seed).await;
            let mut done = [0; ROUNDS];
            for client in clients {
                client
                    .await
                    .unwrap()
                    .into_iter()
                    .zip(&mut done)
                    .for_each(|(own, all)| *all += i64::from(own));
            }
            assert!(world.settled(Duration::from_secs(60)).await);
            sleep(Duration::from_secs(10)).await;
            assert_eq!(check::converged(&world), Ok(()), "seed {seed}");
            for (round, done) in done.iter().enumerate() {
                let one = ask_of(&world, "a", round).await;
                let other = ask_of(&world, "b", round).await;
                assert_eq!(one, other, "seed {seed}: both or neither of round {round}");
                let counted = number(&ask_of(&world, "n", round).await);
                assert!(
                    (*done..=3).contains(&counted),
                    "seed {seed}, round {round}: {counted} counted, {done} done"
                );
            }
            world.end();
            done.iter().sum::<i64>()
        });
    }
    assert!(acknowledged > 0, "nothing was ever done");
}

#[test]
fn transactions_are_atomic_under_coordinator_failures() {
    stay_whole(Quorum::default(), StrictDatabases::These(Vec::new()), 0..10);
}

#[test]
fn strict_quorum_transactions_are_atomic_under_coordinator_failures() {
    stay_whole(
        Quorum {
            strict: Some(true),
            ..Quorum::default()
        },
        StrictDatabases::These(Vec::new()),
        100..110,
    );
}

#[test]
fn transactions_in_strict_databases_apply_atomically_and_at_most_once() {
    stay_whole(Quorum::default(), StrictDatabases::All, 200..210);
}

/// Two owners that do not reach each other, and both reach the third, depose each other again and again.
fn stay_whole_between_two(quorum: Quorum, databases: StrictDatabases, seeds: std::ops::Range<u64>) {
    let mut acknowledged = 0;
    let mut deposals = 0;
    for seed in seeds {
        let before = redynamo::metrics::DEPOSALS.get() + redynamo::metrics::CONFLICTS.get();
        acknowledged += simulate(async {
            let mut config = config(3, 3, 1);
            config.options.strict = databases.clone();
            let world = started_deaf(config, seed).await;
            let owners = world.owners(Partition(0));
            world.set_cut(owners[0], owners[1], Some(Cut::Refuse));
            world.set_cut(owners[1], owners[0], Some(Cut::Refuse));
            sleep(Duration::from_secs(4)).await;
            let mut done = [0; ROUNDS];
            for (round, done) in done.iter_mut().enumerate() {
                let begin = |at: usize| {
                    transact(
                        &world,
                        owners[at],
                        quorum,
                        round,
                        if at == 0 { "0" } else { "1" },
                    )
                };
                let (one, other) = tokio::join!(begin(0), begin(1));
                let is_done = |reply: Option<Reply>| matches!(reply, Some(Reply::Array(_)));
                *done = i64::from(is_done(one)) + i64::from(is_done(other));
            }
            world.calm();
            assert!(world.settled(Duration::from_secs(60)).await);
            sleep(Duration::from_secs(10)).await;
            assert_eq!(check::converged(&world), Ok(()), "seed {seed}");
            for (round, done) in done.iter().enumerate() {
                let one = ask_of(&world, "a", round).await;
                let other = ask_of(&world, "b", round).await;
                assert_eq!(one, other, "seed {seed}: both or neither of round {round}");
                let counted = number(&ask_of(&world, "n", round).await);
                assert!(
                    (*done..=2).contains(&counted),
                    "seed {seed}, round {round}: {counted} counted, {done} done"
                );
            }
            world.end();
            done.iter().sum::<i64>()
        });
        deposals += redynamo::metrics::DEPOSALS.get() + redynamo::metrics::CONFLICTS.get() - before;
    }
    assert!(
        acknowledged > 0 && deposals > 0,
        "{acknowledged} done, {deposals} doubts"
    );
}

#[test]
fn competing_coordinators_apply_transactions_atomically_and_at_most_once() {
    stay_whole_between_two(
        Quorum::default(),
        StrictDatabases::These(Vec::new()),
        300..305,
    );
}

#[test]
fn competing_coordinators_apply_strict_transactions_atomically_and_at_most_once() {
    stay_whole_between_two(Quorum::default(), StrictDatabases::All, 400..405);
}

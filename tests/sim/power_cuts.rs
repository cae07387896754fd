//! A power cut of all nodes may take the last second of writes, but never a part of a step. See rule 23 (power cuts).
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds.

use std::time::Duration;

use futures_util::future::join_all;
use redynamo::resp::Reply;
use redynamo::sim::world::Crash;
use redynamo::sim::{SimConfig, World};
use redynamo::storage::SyncPolicy;
use tokio::time::{sleep, timeout};

use super::scenarios::{config, send, started};
use super::sloppy_steps::exec;
use super::{number, simulate};

const ACCOUNTS: u64 = 24;
const SEEDS: u64 = 12;

#[test]
fn transfers_survive_power_cuts_wholly_or_not_at_all() {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    for seed in first..first + number("REDYNAMO_SEEDS").unwrap_or(SEEDS) {
        assert_eq!(totals(seed, SyncPolicy::EverySec), [0, 0], "seed {seed}");
    }
}

/// `appendfsync no` turns off the sync that the promise needs.
#[test]
fn the_checker_finds_split_transfers_if_intents_are_not_synced() {
    assert!((0..100).any(|seed| totals(seed, SyncPolicy::No) != [0, 0]));
}

/// Returns the sum of all balances after each of two power cuts.
fn totals(seed: u64, sync: SyncPolicy) -> Vec<i64> {
    simulate(async {
        let config = SimConfig {
            sync,
            spread: seed % 8 >= 4,
            ..config([5, 3, 4, 6][seed as usize % 4], 3, 16)
        };
        let (world, mut totals) = (started(config, seed).await, Vec::new());
        for _ in 0..2 {
            let clients = join_all((0..world.len()).map(|at| transfer(&world, at)));
            let _ = timeout(Duration::from_millis(300 + world.below(1_500)), clients).await;
            (0..world.len()).for_each(|at| world.crash(at, Crash::PowerCut));
            world.start_all();
            assert!(world.settled(Duration::from_secs(60)).await);
            totals.push(total(&world).await);
        }
        world.end();
        totals
    })
}

async fn transfer(world: &World, at: usize) {
    loop {
        let (from, to) = (world.below(ACCOUNTS), world.below(ACCOUNTS));
        let amount = 1 + world.below(1_000);
        let (debit, credit) = (
            format!("DECRBY {from} {amount}"),
            format!("INCRBY {to} {amount}"),
        );
        exec(world, at, &[debit, credit]).await;
        sleep(Duration::from_millis(1 + world.below(40))).await;
    }
}

async fn total(world: &World) -> i64 {
    let accounts = Vec::from_iter((0..ACCOUNTS).map(|it| it.to_string()));
    match send(world, 0, &format!("MGET {}", accounts.join(" "))).await {
        Reply::Array(balances) => balances.iter().map(balance_of).sum(),
        other => panic!("{other:?}"),
    }
}

fn balance_of(reply: &Reply) -> i64 {
    match reply {
        Reply::Bulk(text) => std::str::from_utf8(text).unwrap().parse().unwrap(),
        _ => 0,
    }
}

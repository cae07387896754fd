//! A power cut of all nodes may take the last second of writes, but never a part of a step. See rule 23 (power cuts).
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, join_all, select};
use redynamo::base::id::{Db, Term};
use redynamo::config::StrictDatabases;
use redynamo::env::Env;
use redynamo::model::RowKey;
use redynamo::peer::{Request, RowQuestion, StepRequest, SyncRequest};
use redynamo::resp::Reply;
use redynamo::storage::SyncPolicy;
use simulator::clients::ask;
use simulator::net::Cut;
use simulator::world::Crash;
use simulator::{SimConfig, World};
use tokio::time::sleep;

use super::scenarios::{config, send, started};
use super::sloppy_steps::exec;
use super::{number, seed_count, simulate};

const ACCOUNTS: usize = 24;
const SEEDS: u64 = 12;

/// What happens in the moments before the power cut.
#[derive(Debug, Clone, Copy)]
enum Prelude {
    Nothing,
    /// The nodes lose power one after the other, as on batteries that last for different times.
    Staggered,
    /// A node is cut off, and returns shortly before the end. It has then repaired some of what it missed.
    Lagging,
}

#[test]
fn transfers_survive_power_cuts_wholly_or_not_at_all() {
    run_seeds(Prelude::Nothing);
}

#[test]
fn transfers_stay_whole_if_the_nodes_lose_power_one_after_the_other() {
    run_seeds(Prelude::Staggered);
}

#[test]
fn transfers_stay_whole_if_power_fails_while_a_node_catches_up() {
    run_seeds(Prelude::Lagging);
}

#[test]
fn an_owner_holds_a_step_back_after_a_gap_and_applies_it_once_the_coordinator_has_synced() {
    simulate(async {
        let mut config = config(3, 3, 16);
        (config.spread, config.options.sync_interval) = (false, Duration::from_secs(3_600));
        let world = started(config, 0).await;
        assert_eq!(send(&world, 0, "SET first 1").await, Reply::ok());
        world.set_cut(0, 2, Some(Cut::Refuse));
        assert_eq!(send(&world, 0, "SET missed 1").await, Reply::ok());
        world.set_cut(0, 2, None);
        *world.net.interceptor.lock() = Some(Arc::new(|_, request, send| {
            let syncs =
                matches!(&request, Request::Step(it) if matches!(**it, StepRequest::Sync { .. }));
            let delay = sleep(Duration::from_millis(if syncs { 200 } else { 0 }));
            let answer = send(&request);
            delay.then(|()| answer).boxed()
        }));
        let written = ask(&world, 0, Db(0), &[b"SET", b"later", b"1"]).await;
        let (region, dot) = written.wrote.unwrap();
        let replica = world.node(2).unwrap().0.replica().clone();
        sleep(Duration::from_millis(50)).await;
        assert!(replica.intents().all().is_empty() && !replica.has_seen_dot(region, dot));
        // The outcome has arrived meanwhile. If it was ignored, the owner asks for it only after a timeout.
        sleep(Duration::from_millis(250)).await;
        assert!(replica.has_seen_dot(region, dot));
        world.end();
    });
}

#[test]
fn a_row_that_a_peer_has_fetched_survives_a_power_cut_of_its_source() {
    for seed in 0..20 {
        simulate(async {
            let world = started(config(3, 3, 16), seed).await;
            let written = ask(&world, 0, Db(0), &[b"SET", b"k", b"1"]).await;
            sleep(Duration::from_millis(50)).await;
            let ((region, dot), dots) = (written.wrote.unwrap(), Vec::new());
            let row = RowKey::head(Db(0), b"k");
            let request = Request::Sync(match seed % 2 {
                0 => SyncRequest::Row { region, row, dots },
                _ => SyncRequest::Rows(vec![RowQuestion { region, row, dots }]),
            });
            let fetching = world.node(2).unwrap().1.call(world.id(0), &request);
            fetching.await.unwrap();
            (0..3).for_each(|at| world.crash(at, Crash::PowerCut));
            world.start(0);
            let source = world.node(0).unwrap().0;
            assert!(source.replica().has_seen_dot(region, dot), "seed {seed}");
            world.end();
        });
    }
}

/// `appendfsync no` turns off the sync that the promise needs.
#[test]
fn the_checker_finds_split_transfers_if_intents_are_not_synced() {
    assert!((0..100).any(|seed| totals(seed, SyncPolicy::No, Prelude::Nothing) != [0, 0]));
}

fn run_seeds(prelude: Prelude) {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let seeds = first..first + seed_count(SEEDS);
    let is_split = |seed: &u64| totals(*seed, SyncPolicy::EverySec, prelude) != [0, 0];
    let split = Vec::from_iter(seeds.filter(is_split));
    assert!(split.is_empty(), "{prelude:?}: seeds {split:?}");
}

/// Returns the sum of all balances after each of two power cuts.
fn totals(seed: u64, sync: SyncPolicy, prelude: Prelude) -> Vec<i64> {
    simulate(async {
        // Steps across coordinators are synced, which would protect their neighbours. The preludes need steps that are not.
        let (nodes, spread) = match prelude {
            Prelude::Nothing => ([5, 3, 4, 6][seed as usize % 4], seed % 8 >= 4),
            Prelude::Staggered => (4 + seed as usize % 2, false),
            Prelude::Lagging => (3, false),
        };
        let mut config = SimConfig {
            sync,
            spread,
            ..config(nodes, 3, 16)
        };
        if matches!(prelude, Prelude::Staggered) && seed % 4 >= 2 {
            config.options.strict = StrictDatabases::All;
        }
        let (world, mut totals) = (started(config, seed).await, Vec::new());
        let accounts = accounts(&world, prelude);
        for _ in 0..2 {
            let clients = join_all((0..world.len()).map(|at| transfer(&world, at, &accounts)));
            select(pin!(clients), pin!(cut_power(&world, prelude))).await;
            world.calm();
            world.start_all();
            assert!(world.settled(Duration::from_secs(60)).await);
            if let Prelude::Staggered = prelude {
                await_sloppy_steps(&world).await;
            }
            totals.push(total(&world, &accounts).await);
        }
        world.end();
        totals
    })
}

async fn cut_power(world: &World, prelude: Prelude) {
    let pause = |most| sleep(Duration::from_millis(world.below(most)));
    sleep(Duration::from_millis(300)).await;
    pause(1_500).await;
    let first = world.below(world.len() as u64) as usize;
    if let Prelude::Lagging = prelude {
        for (cut, most) in [(Some(Cut::Refuse), 600), (None, 400)] {
            for other in (0..world.len()).filter(|at| *at != first) {
                world.set_cut(first, other, cut);
                world.set_cut(other, first, cut);
            }
            pause(most).await;
        }
    }
    for at in (first..world.len()).chain(0..first) {
        world.crash(at, Crash::PowerCut);
        if let Prelude::Staggered = prelude {
            pause(600).await;
        }
    }
}

/// Waits until the steps that ran on stand-ins, while most of their owners had no power, are delivered. Only then are they promised
/// to be whole: see rule 20 (sloppy parts). A strict database has none.
async fn await_sloppy_steps(world: &World) {
    let nodes = Vec::from_iter((0..world.len()).filter_map(|at| world.node(at)));
    let intents = || nodes.iter().flat_map(|it| it.0.replica().intents().all());
    for _ in 0..600 {
        if intents().all(|it| it.id.term != Term::NONE) {
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
    panic!("a step on stand-ins is never delivered");
}

/// Returns the names of the accounts. With a prelude, they all have the same owners.
fn accounts(world: &World, prelude: Prelude) -> Vec<String> {
    let owners = |name: &String| {
        BTreeSet::from_iter(world.owners(world.config.partitions.of_key(name.as_bytes())))
    };
    let first = owners(&0.to_string());
    let suits = |name: &String| matches!(prelude, Prelude::Nothing) || owners(name) == first;
    let names = (0..u32::MAX).map(|it| it.to_string());
    names.filter(suits).take(ACCOUNTS).collect()
}

async fn transfer(world: &World, at: usize, accounts: &[String]) {
    let any = || &accounts[world.below(ACCOUNTS as u64) as usize];
    loop {
        let (from, to) = (any(), any());
        let amount = 1 + world.below(1_000);
        let (debit, credit) = (
            format!("DECRBY {from} {amount}"),
            format!("INCRBY {to} {amount}"),
        );
        exec(world, at, &[debit, credit]).await;
        sleep(Duration::from_millis(1 + world.below(40))).await;
    }
}

async fn total(world: &World, accounts: &[String]) -> i64 {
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

//! Expiry on one node never deletes a key whose TTL extension other nodes have acknowledged.

use std::time::Duration;

use redynamo::base::id::Db;
use redynamo::config::StrictDatabases;
use redynamo::node::LayoutRequest;
use redynamo::resp::Reply;
use redynamo::sim::clients::ask;
use redynamo::sim::net::Cut;
use redynamo::sim::world::Crash;
use redynamo::sim::{SimConfig, World, check};
use tokio::time::sleep;

use super::ranked::{Cluster, SLOPPY};
use super::scenarios::{config, started};
use super::simulate;

const LONG: Duration = Duration::from_secs(60);

/// How a node is isolated from the others.
#[derive(Debug, Clone, Copy)]
enum Alone {
    Cut(Cut),
    Asleep,
    Dead,
}

/// Each case has commands that create an expiring key, extend its TTL, and check that it exists.
const WAYS: &[(&str, &str, &str)] = &[
    ("SET k v PX 9000", "PERSIST k", "EXISTS k"),
    ("SET k v PX 9000", "PEXPIRE k 900000", "EXISTS k"),
    ("SET k v PX 9000", "GETEX k PERSIST", "EXISTS k"),
    ("SET k v PX 9000", "SET k w EX 900", "EXISTS k"),
    ("SET k 1 PX 9000", "PERSIST k", "INCRBY k 0"),
    ("HSET k f v;PEXPIRE k 9000", "PERSIST k", "HLEN k"),
    ("ZADD k 1 m;PEXPIRE k 9000", "PEXPIRE k 900000", "ZCARD k"),
    (
        "HSETEX k PX 9000 FIELDS 1 f v",
        "HPERSIST k FIELDS 1 f",
        "HEXISTS k f",
    ),
    (
        "HSETEX k PX 9000 FIELDS 1 f v",
        "HPEXPIRE k 900000 FIELDS 1 f",
        "HEXISTS k f",
    ),
];

async fn send(world: &World, at: usize, db: Db, words: &str) -> Reply {
    let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
    ask(world, at, db, &args).await.reply
}

/// Counts the keys that are missing on any node despite an acknowledged TTL extension.
async fn ended(db: Db, how: Alone) -> usize {
    let mut config: SimConfig = config(3, 3, 16);
    config.options.strict = StrictDatabases::These(vec![1]);
    let world = started(config, 1).await;
    // Use enough keys that each node coordinates some.
    let keys: Vec<(String, &(&str, &str, &str))> = WAYS
        .iter()
        .enumerate()
        .flat_map(|(way, it)| (0..6).map(move |n| (format!("{way}-{n}"), it)))
        .collect();
    let words = |words: &str, key: &str| words.replace(" k", &format!(" {key}"));
    for (key, (make, ..)) in &keys {
        for make in make.split(';') {
            let made = send(&world, 0, db, &words(make, key)).await;
            assert!(!matches!(made, Reply::Error(_)), "{make}: {made:?}");
        }
    }
    match how {
        Alone::Cut(cut) => {
            for at in 0..2 {
                world.set_cut(at, 2, Some(cut));
                world.set_cut(2, at, Some(cut));
            }
        }
        Alone::Asleep => world.set_paused(2, true),
        Alone::Dead => world.crash(2, Crash::Kill),
    }
    sleep(Duration::from_millis(1_500)).await;
    for (key, (_, extend, _)) in &keys {
        let mut told = send(&world, 0, db, &words(extend, key)).await;
        // Retry until the other nodes detect that node 2 is unreachable.
        while matches!(told, Reply::Error(_)) {
            told = send(&world, 0, db, &words(extend, key)).await;
        }
    }
    sleep(Duration::from_secs(14)).await;
    for (key, (.., there)) in &keys {
        assert_eq!(
            send(&world, 1, db, &words(there, key)).await,
            Reply::Int(1),
            "{key}: {there} while one is alone"
        );
    }
    world.calm();
    assert!(world.settled(LONG).await);
    sleep(Duration::from_secs(5)).await;
    check::converged(&world).unwrap();
    let mut ended = 0;
    for at in 0..3 {
        for (key, (.., there)) in &keys {
            ended += usize::from(send(&world, at, db, &words(there, key)).await != Reply::Int(1));
        }
    }
    world.end();
    ended
}

#[test]
fn a_ttl_extension_survives_expiry_on_an_isolated_node() {
    for how in [
        Alone::Cut(Cut::Swallow),
        Alone::Cut(Cut::Stall),
        Alone::Asleep,
        Alone::Dead,
    ] {
        for db in [Db(0), Db(1)] {
            assert_eq!(simulate(ended(db, how)), 0, "{how:?}");
        }
    }
}

#[test]
fn expired_keys_are_not_deleted_until_enough_replicas_return() {
    simulate(async {
        let world = started(config(3, 3, 4), 1).await;
        assert_eq!(send(&world, 0, Db(0), "SET k v PX 1000").await, Reply::ok());
        (1..3).for_each(|at| world.crash(at, Crash::Kill));
        sleep(Duration::from_secs(10)).await;
        let held = |at: usize| {
            let replica = world.node(at).unwrap().0.replica().clone();
            replica
                .regions()
                .map(|region| replica.tally(region).keys)
                .sum::<u64>()
        };
        assert_eq!(held(0), 1);
        world.start_all();
        assert!(world.settled(LONG).await);
        sleep(Duration::from_secs(5)).await;
        assert_eq!([held(0), held(1), held(2)], [0; 3]);
        world.end();
    });
}

#[test]
fn a_ttl_removal_survives_if_one_replica_is_isolated_and_the_other_removed() {
    simulate(async {
        let cluster = Cluster::start(3, 1).await;
        assert_eq!(
            cluster.ask(0, SLOPPY, "SET k v PX 15000").await,
            Reply::ok()
        );
        (1..3).for_each(|other| cluster.part(0, other, Some(Cut::Swallow)));
        sleep(Duration::from_secs(8)).await;
        assert_eq!(cluster.insist(1, SLOPPY, "PERSIST k").await, Reply::Int(1));
        let removed = cluster.node(2).me;
        cluster.kill(2);
        cluster
            .node(0)
            .layout
            .stage_edit(&LayoutRequest::Remove(removed), true)
            .unwrap();
        sleep(Duration::from_secs(20)).await;
        cluster.part(0, 1, None);
        sleep(Duration::from_secs(20)).await;
        assert_eq!(cluster.insist(0, SLOPPY, "GET k").await, Reply::bulk("v"));
        cluster.world.end();
    });
}

#[test]
fn a_ttl_removal_survives_if_the_stand_in_is_isolated_and_the_owner_wiped() {
    persist_and_wipe(1);
}

#[test]
fn a_ttl_removal_survives_if_the_owner_is_isolated_and_the_stand_in_wiped() {
    persist_and_wipe(3);
}

/// Makes owner 1 and stand-in 3 acknowledge a PERSIST. One of them then restarts with an empty disk, while the other stays
/// unreachable.
fn persist_and_wipe(wiped: usize) {
    simulate(async {
        let cluster = Cluster::start(4, 1).await;
        sleep(LONG).await;
        assert_eq!(
            cluster.ask(0, SLOPPY, "SET k v PX 25000").await,
            Reply::ok()
        );
        sleep(Duration::from_secs(1)).await;
        for (one, other) in [(0, 1), (0, 3), (2, 1), (2, 3)] {
            cluster.part(one, other, Some(Cut::Swallow));
        }
        sleep(Duration::from_secs(8)).await;
        assert_eq!(cluster.insist(1, SLOPPY, "PERSIST k").await, Reply::Int(1));
        cluster.part(1, 3, Some(Cut::Swallow));
        cluster.world.crash(cluster.order[wiped], Crash::Wipe);
        cluster.part(wiped, 0, None);
        cluster.part(wiped, 2, None);
        cluster.revive(wiped);
        sleep(LONG).await;
        assert!(cluster.node(wiped).health().votes);
        cluster.heal().await;
        assert_eq!(cluster.insist(0, SLOPPY, "GET k").await, Reply::bulk("v"));
        cluster.world.end();
    });
}

/// The simulator counts keys only when none is about to expire. Node clocks may be far ahead of simulated time by then.
#[test]
fn the_checker_judges_key_expiry_by_skewed_node_clocks_rather_than_simulated_time() {
    simulate(async {
        let world = started(config(3, 3, 4), 1).await;
        (0..3).for_each(|at| world.set_clock(at, 3_600_000));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(send(&world, 0, Db(0), "SET k v PX 3000").await, Reply::ok());
        let ends_within = |seconds| check::ends_within(&world, Duration::from_secs(seconds));
        assert_eq!((ends_within(1), ends_within(4)), (Ok(false), Ok(true)));
        world.end();
    });
}

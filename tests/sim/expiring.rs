//! Expiry on one node never deletes a key whose TTL extension other nodes have acknowledged, and depends only on the present
//! clock.

use std::time::Duration;

use redynamo::base::id::Db;
use redynamo::config::StrictDatabases;
use redynamo::node::LayoutRequest;
use redynamo::resp::Reply;
use simulator::clients::ask;
use simulator::net::Cut;
use simulator::world::Crash;
use simulator::{SimConfig, World, check};
use tokio::time::sleep;

use super::ranked::{Cluster, PLAIN};
use super::scenarios::{config, coordinated_by, started};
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
                .map(|region| replica.key_counts(region).keys)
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
        assert_eq!(cluster.ask(0, PLAIN, "SET k v PX 15000").await, Reply::ok());
        (1..3).for_each(|other| cluster.part(0, other, Some(Cut::Swallow)));
        sleep(Duration::from_secs(8)).await;
        assert_eq!(cluster.insist(1, PLAIN, "PERSIST k").await, Reply::Int(1));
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
        assert_eq!(cluster.insist(0, PLAIN, "GET k").await, Reply::bulk("v"));
        cluster.world.end();
    });
}

#[test]
fn a_ttl_removal_survives_if_the_stand_in_is_isolated_and_the_owner_wiped() {
    persist_and_wipe(1, false);
}

#[test]
fn a_ttl_removal_survives_if_the_owner_is_isolated_and_the_stand_in_wiped() {
    persist_and_wipe(3, false);
}

#[test]
fn a_loss_of_data_is_remembered_across_restarts() {
    persist_and_wipe(1, true);
    persist_and_wipe(3, true);
}

/// Makes owner 1 and stand-in 3 acknowledge a PERSIST. One of them then restarts with an empty disk, while the other stays
/// unreachable. With `restarts`, the reachable nodes later restart with their disks.
fn persist_and_wipe(wiped: usize, restarts: bool) {
    simulate(async {
        let cluster = Cluster::start(4, 1).await;
        sleep(LONG).await;
        assert_eq!(cluster.ask(0, PLAIN, "SET k v PX 25000").await, Reply::ok());
        sleep(Duration::from_secs(1)).await;
        for (one, other) in [(0, 1), (0, 3), (2, 1), (2, 3)] {
            cluster.part(one, other, Some(Cut::Swallow));
        }
        sleep(Duration::from_secs(8)).await;
        assert_eq!(cluster.insist(1, PLAIN, "PERSIST k").await, Reply::Int(1));
        cluster.part(1, 3, Some(Cut::Swallow));
        cluster.world.crash(cluster.order[wiped], Crash::Wipe);
        cluster.part(wiped, 0, None);
        cluster.part(wiped, 2, None);
        cluster.revive(wiped);
        sleep(LONG).await;
        for place in [wiped, 2, 0].into_iter().filter(|_| restarts) {
            cluster.kill(place);
            cluster.revive(place);
            sleep(LONG).await;
        }
        assert!(cluster.node(wiped).health().votes);
        cluster.heal().await;
        assert_eq!(cluster.insist(0, PLAIN, "GET k").await, Reply::bulk("v"));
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

const HOURS_AHEAD: i64 = 2 * 3_600_000;

/// Each case has commands that create a key, and commands that give it 5 s to live.
const SHORT_LIVES: &[(&str, &str)] = &[
    ("SET k v", "PEXPIRE k 5000"),
    ("SET k v", "GETEX k PX 5000;APPEND k w"),
    ("SET k v", "SET k w PX 5000;SET k x KEEPTTL"),
    ("SET k v EX 9", "PEXPIRE k 5000;PERSIST k;PEXPIRE k 5000"),
    ("INCR k", "PEXPIRE k 5000;INCR k"),
    ("INCR k", "PEXPIRE k 5000;INCRBYFLOAT k 1"),
    ("HSET k f v", "PEXPIRE k 5000;HINCRBY k g 1"),
    ("HSET k f v", "HPEXPIRE k 5000 FIELDS 1 f"),
    ("HSET k f v", "HGETEX k PX 5000 FIELDS 1 f"),
    ("HINCRBY k f 1", "HPEXPIRE k 5000 FIELDS 1 f;HINCRBY k f 1"),
    ("HSET k f v", "PEXPIRE k 5000;HPEXPIRE k 900000 FIELDS 1 f"),
    ("ZINCRBY k 1 m", "PEXPIRE k 5000;RENAME k r;RENAME r k"),
    ("RPUSH k v", "PEXPIRE k 5000;RPUSH k w"),
    ("XADD k * f v;XGROUP CREATE k g 0", "PEXPIRE k 5000"),
];

/// Runs the commands in `lines` on `key`, and returns the last reply.
async fn run(world: &World, at: usize, key: &str, lines: &str) -> Reply {
    let mut reply = Reply::Nil;
    for line in lines.split(';') {
        let line = line.replace(" k", &format!(" {key}"));
        reply = send(world, at, Db(0), &line).await;
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
    reply
}

#[test]
fn a_time_to_live_does_not_depend_on_a_clock_that_was_once_ahead() {
    for (nodes, restarts) in [(1, false), (1, true), (3, false), (3, true)] {
        simulate(async {
            let world = started(config(nodes, 3, 8), 1).await;
            let cases = || SHORT_LIVES.iter().enumerate();
            // No two clocks agree, so that node 0 cannot know that its own is wrong, and keeps coordinating.
            world.set_clock(nodes - 1, -2_000);
            world.set_clock(0, HOURS_AHEAD);
            let mut keys = Vec::new();
            for (n, (make, end)) in cases() {
                let key = coordinated_by(&world, 0).nth(n).unwrap();
                run(&world, 0, &key, make).await;
                keys.push((key, end));
            }
            (0..nodes).for_each(|at| world.set_clock(at, 0));
            for at in (0..nodes).filter(|_| restarts) {
                world.crash(at, Crash::Kill);
                world.start(at);
                assert!(world.settled(LONG).await);
            }
            let at = nodes - 1;
            for (n, (make, end)) in cases() {
                run(&world, at, &format!("new{n}"), make).await;
                keys.push((format!("new{n}"), end));
            }
            for (key, end) in &keys {
                run(&world, at, key, end).await;
                let ttl = run(&world, at, key, "PTTL k").await;
                assert!(
                    matches!(ttl, Reply::Int(-1..=5000)),
                    "{key}, {end}: {ttl:?}"
                );
            }
            run(&world, at, "idle", "SET k v").await;
            sleep(Duration::from_secs(21)).await;
            let left = run(&world, at, "", "KEYS *").await;
            let size = run(&world, at, "", "DBSIZE").await;
            assert_eq!(
                size,
                Reply::Int(1),
                "{nodes}, {restarts}: {left:?} of {keys:?}"
            );
            let idle = run(&world, at, "idle", "OBJECT IDLETIME k").await;
            assert!(matches!(idle, Reply::Int(20..)), "{idle:?}");
            for (key, end) in &keys {
                let new = run(&world, at, key, "SADD k m;PTTL k").await;
                assert_eq!(new, Reply::Int(-1), "{key}, {end}");
            }
            sleep(Duration::from_secs(5)).await;
            check::converged(&world).unwrap();
            world.end();
        });
    }
}

/// The hash outlives its deadline through a field that was written later on the other side of a network partition.
#[test]
fn a_write_is_not_hidden_by_a_passed_expiry_from_a_clock_that_was_ahead() {
    simulate(async {
        let mut config = config(2, 2, 8);
        (config.options.read_quorum, config.options.write_quorum) = (1, 1);
        let world = started(config, 1).await;
        let key = &coordinated_by(&world, 0).next().unwrap();
        world.set_clock(0, HOURS_AHEAD);
        run(&world, 0, key, "HSET k old v").await;
        sleep(Duration::from_secs(1)).await;
        for (from, to) in [(0, 1), (1, 0)] {
            world.set_cut(from, to, Some(Cut::Swallow));
        }
        sleep(Duration::from_secs(10)).await;
        run(&world, 1, key, "PEXPIRE k 30000").await;
        run(&world, 0, key, "HSET k late v").await;
        world.set_clock(0, 0);
        world.calm();
        assert!(world.settled(LONG).await);
        sleep(Duration::from_secs(40)).await;
        assert_eq!(run(&world, 0, key, "HLEN k").await, Reply::Int(1));
        let written = "HSET k new v;HSETEX k PX 5000 FIELDS 1 brief v;HLEN k";
        assert_eq!(run(&world, 0, key, written).await, Reply::Int(3));
        sleep(Duration::from_secs(6)).await;
        assert_eq!(run(&world, 0, key, "HLEN k").await, Reply::Int(2));
        world.end();
    });
}

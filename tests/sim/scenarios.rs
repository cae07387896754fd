//! Regression scenarios for bugs found by random simulation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::{Db, Partition, Region};
use redynamo::base::rng::Rng;
use redynamo::commands::core::session::Quorum;
use redynamo::commands::resolve;
use redynamo::model::RowKey;
use redynamo::node::NodeOptions;
use redynamo::replication::Task;
use redynamo::replication::shared::trace::{Trace, await_result_and_trace_events};
use redynamo::resp::{Arguments, Reply};
use redynamo::ring::Partitions;
use redynamo::storage::SyncPolicy;
use simulator::clients::ask;
use simulator::config::Faults;
use simulator::layouts::Operators;
use simulator::net::Cut;
use simulator::world::Crash;
use simulator::{Plant, SimConfig, World, check};
use tokio::time::sleep;

use super::simulate;

const LONG: Duration = Duration::from_secs(30);

/// Returns a fault-free configuration with N = `replicas` and majority quorums.
pub fn config(nodes: usize, replicas: u8, partitions: u16) -> SimConfig {
    let majority = replicas.min(nodes as u8) / 2 + 1;
    SimConfig {
        site: 0,
        without_demotions: false,
        nodes,
        replicas,
        unbatched: false,
        spread: true,
        drift: 0,
        second: None,
        zones: 0,
        partitions: Partitions::new(partitions).unwrap(),
        options: NodeOptions {
            databases: 2,
            read_quorum: majority,
            write_quorum: majority,
            sync_interval: Duration::from_secs(1),
            ..NodeOptions::default()
        },
        sync: SyncPolicy::EverySec,
        cache_bytes: 1 << 20,
        hint_limit: 1 << 20,
        clients: 0,
        strict_clients: 0,
        think: Duration::ZERO,
        keys: 0,
        chaos: Duration::ZERO,
        faults: Faults::default(),
        flushes: false,
        collections: false,
        contended: false,
        old: Vec::new(),
        page: 128 << 10,
        text_sizes: Default::default(),
        operators: Operators::default(),
    }
}

/// Like [`config`], with the largest W at which writes are unfenced, and an R that meets it. From N = 4 on, such a write
/// waits for a peer, and so learns of later terms and conflicts.
pub fn unfenced(nodes: usize, replicas: u8, partitions: u16) -> SimConfig {
    let mut config = config(nodes, replicas, partitions);
    config.options.write_quorum = replicas / 2;
    assert!(replicas > 1, "a sole owner is a majority");
    config.options.read_quorum = replicas + 1 - config.options.write_quorum;
    config
}

pub async fn started(config: SimConfig, seed: u64) -> Arc<World> {
    started_with(config, seed, None).await
}

/// Starts a cluster whose nodes ignore their peers' reachability reports. Two coordinators can then coexist for as long as a link
/// is broken, instead of only briefly. No pre-vote keeps them from deposing each other.
pub async fn started_deaf(mut config: SimConfig, seed: u64) -> Arc<World> {
    config.without_demotions = true;
    started_with(config, seed, Some(Plant::OwnEyesOnly)).await
}

/// Starts a cluster, with a planted bug if one is given, and waits until it is ready.
pub async fn started_with(config: SimConfig, seed: u64, plant: Option<Plant>) -> Arc<World> {
    let world = World::new(config, Rng::new(seed), plant);
    world.start_all();
    assert!(world.settled(LONG).await);
    world
}

pub async fn send(world: &World, at: usize, words: &str) -> Reply {
    let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
    ask(world, at, Db(0), &args).await.reply
}

/// Keys `k0`, `k1` … of which node `at` is an owner.
pub fn keys_of(world: &World, at: usize) -> impl Iterator<Item = String> {
    let view = world.node(at).unwrap().0.executor.view().load_full();
    let partitions = world.config.partitions;
    let id = world.id(at);
    (0..1_000_000).map(|n| format!("k{n}")).filter(move |key| {
        view.ring
            .owners(partitions.of_key(key.as_bytes()))
            .contains(&id)
    })
}

/// Keys `k0`, `k1` … that node `at` coordinates when all nodes are up.
pub fn coordinated_by(world: &World, at: usize) -> impl Iterator<Item = String> {
    let view = world.node(at).unwrap().0.executor.view().load_full();
    let partitions = world.config.partitions;
    let id = world.id(at);
    keys_of(world, at)
        .filter(move |key| view.coordinator(partitions.of_key(key.as_bytes())) == Some(id))
}

/// Runs a command, and returns the messages of its trace.
pub async fn explained(world: &World, at: usize, words: &str) -> Vec<String> {
    let executor = world.node(at).unwrap().0.executor.clone();
    let args: Arguments = words
        .split(' ')
        .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
        .collect();
    let task = Task::new(resolve(&args).unwrap(), args, Db(0), Quorum::default());
    let trace = Trace::begin();
    let (started, ()) = trace.start_command_in_trace(|| (executor.start(task), ()));
    let (_, steps) = await_result_and_trace_events(&executor, &trace, started).await;
    steps.into_iter().map(|step| step.what).collect()
}

fn starts_with(reply: &Reply, prefix: &str) -> bool {
    matches!(reply, Reply::Error(text) if text.starts_with(prefix.as_bytes()))
}

#[test]
fn an_mset_without_one_sole_owner_is_refused_whole_or_done_whole_by_a_stand_in() {
    simulate(async {
        let world = started(config(2, 1, 8), 1).await;
        let mine = keys_of(&world, 0).next().unwrap();
        let theirs = keys_of(&world, 1).next().unwrap();
        world.crash(1, Crash::Kill);
        let mset = format!("MSET {mine} 1 {theirs} 1");
        let told = send(&world, 0, &format!("DYNAMO.WITH STRICT {mset}")).await;
        assert!(starts_with(&told, "NOREPLICAS"), "{told:?}");
        assert_eq!(send(&world, 0, &format!("GET {mine}")).await, Reply::Nil);
        assert_eq!(send(&world, 0, &mset).await, Reply::ok());
        world.calm();
        assert!(world.settled(LONG).await);
        sleep(LONG).await;
        for key in [mine, theirs] {
            assert_eq!(
                send(&world, 1, &format!("GET {key}")).await,
                Reply::bulk("1")
            );
        }
        world.end();
    });
}

#[test]
fn flushdb_reports_an_unknown_outcome_if_a_sole_owner_is_unreachable() {
    simulate(async {
        let world = started(config(2, 1, 8), 2).await;
        let mine = keys_of(&world, 0).next().unwrap();
        send(&world, 0, &format!("SET {mine} 1")).await;
        world.set_cut(0, 1, Some(Cut::Swallow));
        let told = send(&world, 0, "FLUSHDB").await;
        assert!(starts_with(&told, "UNKNOWN"), "{told:?}");
        assert_eq!(send(&world, 0, &format!("GET {mine}")).await, Reply::Nil);
        world.end();
    });
}

/// A read repair must contain each row once: a duplicate would delete the repaired version, and syncs would spread the loss.
#[test]
fn read_repair_does_not_delete_a_key_that_mget_names_twice() {
    simulate(async {
        let mut config = config(3, 3, 8);
        (config.options.read_quorum, config.options.sync_interval) =
            (3, Duration::from_secs(3_600));
        let world = started(config, 9).await;
        let key = coordinated_by(&world, 0).next().unwrap();
        assert_eq!(
            send(&world, 0, &format!("SET {key} old")).await,
            Reply::ok()
        );
        sleep(Duration::from_millis(100)).await;
        world.set_cut(0, 2, Some(Cut::Swallow));
        assert_eq!(
            send(&world, 0, &format!("SET {key} new")).await,
            Reply::ok()
        );
        world.set_cut(0, 2, None);
        let new = || Reply::bulk("new");
        assert_eq!(
            send(&world, 0, &format!("MGET {key} {key}")).await,
            Reply::Array(vec![new(), new()])
        );
        sleep(Duration::from_millis(100)).await;
        assert_eq!(send(&world, 2, &format!("GET {key}")).await, new());
        assert_eq!(send(&world, 0, &format!("GET {key}")).await, new());
        world.end();
    });
}

#[test]
fn a_trace_lists_unresponsive_and_repaired_replicas() {
    simulate(async {
        let mut config = config(3, 3, 8);
        (config.options.read_quorum, config.options.sync_interval) =
            (3, Duration::from_secs(3_600));
        let world = started(config, 9).await;
        let key = coordinated_by(&world, 0).next().unwrap();
        let third = world.node(2).unwrap().0.own_member().unwrap().name;
        let has = |steps: &[String], what: &str| {
            steps.iter().any(|step| *step == what.replace("{}", &third))
        };
        world.set_cut(0, 2, Some(Cut::Swallow));
        let steps = explained(&world, 0, &format!("SET {key} new")).await;
        assert!(
            has(&steps, "does not wait for {}")
                && has(&steps, "has reached the quorum: 2 replicas"),
            "{steps:#?}"
        );
        world.set_cut(0, 2, None);
        let steps = explained(&world, 0, &format!("GET {key}")).await;
        assert!(
            has(&steps, "repairs rows that differ from {}")
                && has(&steps, "has reached the quorum: 3 replicas"),
            "{steps:#?}"
        );
        world.crash(2, Crash::Kill);
        sleep(LONG).await;
        let steps = explained(&world, 0, &format!("SET {key} newer")).await;
        assert!(
            has(&steps, "continues without {}, which is down"),
            "{steps:#?}"
        );
        world.end();
    });
}

#[test]
fn a_rename_deletes_its_source_although_the_link_breaks_once_the_target_is_written() {
    simulate(async {
        let world = started(config(2, 1, 8), 3).await;
        let target = keys_of(&world, 0).next().unwrap();
        let source = keys_of(&world, 1).next().unwrap();
        send(&world, 0, &format!("SET {source} 1")).await;
        let (node, env) = world.node(0).unwrap();
        env.set_slow_disk(true);
        let renaming = tokio::spawn({
            let world = world.clone();
            let words = format!("RENAME {source} {target}");
            async move { send(&world, 0, &words).await }
        });
        let region = Region {
            db: Db(0),
            partition: world.config.partitions.of_key(target.as_bytes()),
        };
        let row = RowKey::head(Db(0), target.as_bytes());
        while node
            .replica()
            .reader()
            .read_cell(region, &row)
            .unwrap()
            .is_empty()
        {
            sleep(Duration::from_millis(1)).await;
        }
        world.set_cut(0, 1, Some(Cut::Refuse));
        assert_eq!(renaming.await.unwrap(), Reply::ok());
        world.calm();
        assert!(world.settled(LONG).await);
        assert_eq!(
            send(&world, 1, &format!("MGET {source} {target}")).await,
            Reply::array([Reply::Nil, Reply::bulk("1")])
        );
        world.end();
    });
}

/// A deadline hides only versions stamped at or before it, so a version must never be stamped after its own deadline.
#[test]
fn a_key_expires_even_if_written_after_the_clock_moved_backwards() {
    simulate(async {
        let world = started(config(1, 1, 1), 4).await;
        world.set_clock(0, 5_000);
        for key in ["k", "n"] {
            send(&world, 0, &format!("SET {key} 1 PX 60000")).await;
        }
        world.set_clock(0, 0);
        // Cover a plain value, an append that keeps its TTL, and counters with and without an initial SET.
        for words in [
            "SET v 1 PX 100",
            "SET k 1 PX 100",
            "APPEND k 2",
            "SET n 1 PX 100",
            "INCR n",
            "INCR m",
        ] {
            send(&world, 0, words).await;
        }
        send(&world, 0, "PEXPIRE m 100").await;
        sleep(Duration::from_secs(10)).await;
        for key in ["v", "k", "n", "m"] {
            assert_eq!(
                send(&world, 0, &format!("GET {key}")).await,
                Reply::Nil,
                "{key}"
            );
        }
        world.end();
    });
}

/// Readers and the reaper must agree that a deadline passes at the end of its millisecond, as in Redis.
#[test]
fn a_key_that_expires_in_the_millisecond_of_an_expiry_check_is_deleted() {
    simulate(async {
        let world = started(config(1, 1, 256), 5).await;
        let keys = keys_of(&world, 0).scan([false; 256], |taken, key| {
            let partition = world.config.partitions.of_key(key.as_bytes());
            Some((!std::mem::replace(&mut taken[usize::from(partition.0)], true)).then_some(key))
        });
        // Put one key in each region, with staggered TTLs, so that some expiry check runs in the exact millisecond of a deadline.
        for (at, key) in keys.flatten().take(256).enumerate() {
            send(&world, 0, &format!("SET {key} 1 PX {}", 2_000 - at)).await;
        }
        sleep(Duration::from_secs(5)).await;
        let (node, _) = world.node(0).unwrap();
        let left = |partition| {
            node.replica()
                .key_counts(Region {
                    db: Db(0),
                    partition,
                })
                .keys
        };
        assert_eq!(world.config.partitions.iter().map(left).sum::<u64>(), 0);
        world.end();
    });
}

/// Without the lost increments, GETDEL would return too small a value, and the remainder would reappear doubled.
#[test]
fn a_coordinator_that_lost_increments_acknowledges_no_write_until_it_recovers() {
    for seed in 0..10 {
        simulate(async {
            let (world, at) = forgetful(seed).await;
            let told = send(&world, at, "INCR n").await;
            assert!(
                told.is_error() && !world.node(at).unwrap().0.health().votes,
                "seed {seed}: {told:?}"
            );
            let unknown = starts_with(&told, "UNKNOWN");
            heal(&world).await;
            let Reply::Bulk(now) = send(&world, at, "GET n").await else {
                panic!("nothing is left")
            };
            let now: i64 = std::str::from_utf8(&now).unwrap().parse().unwrap();
            assert!(now == 12 || (unknown && now == 13), "seed {seed}: {now}");
            count(&world, at, 3).await;
            assert_eq!(
                send(&world, at, "GETDEL n").await,
                Reply::bulk((now + 3).to_string()),
                "seed {seed}"
            );
            sleep(Duration::from_secs(5)).await;
            assert_eq!(send(&world, at, "GET n").await, Reply::Nil, "seed {seed}");
            assert_eq!(check::converged(&world), Ok(()));
            world.end();
        });
    }
}

/// FLUSHDB, DBSIZE, KEYS and SCAN name no rows to fetch, so the coordinator must first pull from N − W other owners.
#[test]
fn scans_and_flushes_right_after_failover_cover_all_acknowledged_keys() {
    for (seed, words, expected) in [
        (0, "FLUSHDB", Reply::ok()),
        (1, "DBSIZE", Reply::Int(1)),
        (2, "KEYS *", Reply::Array(vec![Reply::bulk("k")])),
        (
            3,
            "SCAN 0",
            Reply::Array(vec![Reply::bulk("0"), Reply::Array(vec![Reply::bulk("k")])]),
        ),
    ] {
        simulate(async {
            let (world, at) = taken_over_without_a_write(seed).await;
            assert!(
                !world
                    .node(at)
                    .unwrap()
                    .0
                    .executor
                    .terms()
                    .is_authoritative(Partition(0))
            );
            assert_eq!(send(&world, at, words).await, expected, "{words}");
            world.start_all();
            heal(&world).await;
            let left = if words == "FLUSHDB" {
                Reply::Nil
            } else {
                Reply::bulk("1")
            };
            assert_eq!(send(&world, at, "GET k").await, left, "{words}");
            world.end();
        });
    }
}

/// Returns a three-node cluster and its second node, which has just replaced the dead coordinator. Only the third node has the
/// last acknowledged write.
async fn taken_over_without_a_write(seed: u64) -> (Arc<World>, usize) {
    let world = started(config(3, 3, 1), seed).await;
    let owners = world
        .node(0)
        .unwrap()
        .0
        .executor
        .view()
        .load_full()
        .ring
        .owners(Partition(0))
        .to_vec();
    let node_of = |owner: usize| (0..3).find(|at| world.id(*at) == owners[owner]).unwrap();
    let (first, second) = (node_of(0), node_of(1));
    part(&world, first, &[second], Some(Cut::Refuse));
    assert_eq!(send(&world, first, "SET k 1").await, Reply::ok());
    part(&world, first, &[second], None);
    world.crash(first, Crash::Kill);
    while world
        .node(second)
        .unwrap()
        .0
        .executor
        .view()
        .load()
        .coordinator(Partition(0))
        != Some(owners[1])
    {
        sleep(Duration::from_millis(1)).await;
    }
    (world, second)
}

/// Increments a counter to 12, then cuts the coordinator's power so that it loses the latest increments. After restarting, it
/// reaches only the peer that also lacks them.
async fn forgetful(seed: u64) -> (Arc<World>, usize) {
    let world = started(config(3, 3, 1), seed).await;
    let view = world.node(0).unwrap().0.executor.view().load_full();
    let coordinator = view.coordinator(Partition(0)).unwrap();
    let at = (0..3).find(|at| world.id(*at) == coordinator).unwrap();
    let (near, far) = ((at + 1) % 3, (at + 2) % 3);
    count(&world, at, 5).await;
    sleep(Duration::from_secs(3)).await;
    part(&world, far, &[at, near], Some(Cut::Refuse));
    count(&world, at, 7).await;
    world.crash(at, Crash::PowerCut);
    part(&world, far, &[at], None);
    part(&world, near, &[at, far], Some(Cut::Refuse));
    world.start(at);
    sleep(Duration::from_secs(10)).await;
    (world, at)
}

async fn count(world: &World, at: usize, times: usize) {
    for _ in 0..times {
        let told = send(world, at, "INCR n").await;
        assert!(!told.is_error(), "{told:?}");
    }
}

async fn heal(world: &World) {
    world.calm();
    assert!(world.settled(LONG).await);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(check::converged(world), Ok(()));
}

fn part(world: &World, one: usize, others: &[usize], cut: Option<Cut>) {
    for other in others {
        world.set_cut(one, *other, cut);
        world.set_cut(*other, one, cut);
    }
}

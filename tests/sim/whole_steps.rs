//! Multi-key commands stay atomic and isolated under contention, network partitions, concurrent `FLUSHDB` and clock skew.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use redynamo::base::id::{Db, Region};
use redynamo::commands::core::caching::WriterId;
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::executor::scripts::script;
use redynamo::lua::Program;
use redynamo::node::LayoutRequest;
use redynamo::resp::Reply;
use redynamo::storage::SyncPolicy;
use simulator::clients::{Asking, ask_as};
use simulator::net::Cut;
use simulator::world::Crash;
use simulator::{SimConfig, World, check};
use tokio::time::sleep;

use super::scenarios::{config, coordinated_by, send, started};
use super::simulate;

const LONG: Duration = Duration::from_secs(10);

async fn cluster(nodes: usize) -> Arc<World> {
    started(
        SimConfig {
            spread: false,
            ..config(nodes, 3, 32)
        },
        1,
    )
    .await
}

/// A key of each of five coordinators.
fn five_keys(world: &World) -> [String; 5] {
    [0, 1, 2, 3, 4].map(|at| coordinated_by(world, at).next().unwrap())
}

async fn set_all(world: &World, at: usize, keys: &[String], value: usize) {
    let pairs: String = keys.iter().map(|key| format!(" {key} {value}")).collect();
    assert_eq!(send(world, at, &format!("MSET{pairs}")).await, Reply::ok());
}

async fn assert_all_equal(world: &World, at: usize, keys: &[String]) {
    let reply = send(world, at, &format!("MGET {}", keys.join(" "))).await;
    assert!(
        matches!(&reply, Reply::Array(values) if values.iter().all(|it| *it == values[0])),
        "{reply:?}"
    );
}

/// Cuts nodes 0 and 1 off from the other three.
pub async fn cut_off_two(world: &World) {
    for (one, other) in (0..2).flat_map(|one| (2..5).map(move |other| (one, other))) {
        world.set_cut(one, other, Some(Cut::Swallow));
        world.set_cut(other, one, Some(Cut::Swallow));
    }
    sleep(LONG).await;
}

#[test]
fn multi_key_commands_stay_isolated_during_a_network_partition_and_converge() {
    simulate(async {
        let mut config = config(5, 3, 32).sloppy();
        config.spread = false;
        let world = &started(config, 1).await;
        let keys = &Vec::from_iter((0..12).map(|n| format!("key{n}")));
        cut_off_two(world).await;
        for at in [0, 2] {
            assert_eq!(
                send(world, at, &format!("SADD set0 token{at}")).await,
                Reply::Int(1)
            );
        }
        let client = |at: usize| async move {
            let (token, mut moved) = (if at < 2 { 0 } else { 2 }, 0);
            for round in 0..10 {
                set_all(world, at, keys, round * 5 + at).await;
                assert_all_equal(world, at, keys).await;
                let moving = format!("SMOVE set{round} set{} token{token}", round + 1);
                moved += usize::from(send(world, at, &moving).await == Reply::Int(1));
            }
            moved
        };
        assert_eq!(join_all((0..5).map(client)).await.iter().sum::<usize>(), 20);

        world.calm();
        assert!(world.settled(LONG * 6).await);
        sleep(LONG * 2).await;
        check::converged(world).unwrap();
        assert_all_equal(world, 0, keys).await;
        for set in 0..=10 {
            assert_eq!(
                send(world, 4, &format!("SCARD set{set}")).await,
                Reply::Int(if set == 10 { 2 } else { 0 })
            );
        }
        assert!((0..5).all(|at| {
            world
                .node(at)
                .unwrap()
                .0
                .replica()
                .intents()
                .all()
                .is_empty()
        }));
        world.end();
    });
}

#[test]
fn a_long_queue_of_msets_across_coordinators_causes_no_errors() {
    simulate(async {
        let mut config = SimConfig {
            spread: false,
            ..config(5, 3, 32)
        };
        config.options.peer_timeout = Duration::from_millis(100);
        let world = &started(config, 1).await;
        // Node 4 coordinates none of these keys, so it forwards its commands.
        let keys = &five_keys(world)[..4];
        let began = tokio::time::Instant::now();
        // The writes of clients that track keys share no round, so each waits for its turn.
        let steps = join_all((0..200).map(async |client| {
            let quorum = Quorum {
                writer: WriterId::new(1 + client),
                ..Quorum::PLAIN
            };
            let pairs = keys.iter().flat_map(|key| [key.as_bytes(), b"v"]);
            let args = Vec::from_iter([&b"MSET"[..]].into_iter().chain(pairs));
            let asking = Asking {
                db: Db(0),
                quorum,
                wrote: None,
            };
            assert_eq!(
                ask_as(world, client as usize % 5, asking, &args)
                    .await
                    .reply,
                Reply::ok()
            );
        }));
        let single = async {
            sleep(Duration::from_millis(50)).await;
            for key in keys {
                assert_eq!(
                    send(world, 4, &format!("SET {key} single")).await,
                    Reply::ok()
                );
            }
        };
        join(steps, single).await;
        assert!(
            began.elapsed() > world.config.options.peer_timeout * 10,
            "the queue was too short to show anything"
        );
        world.end();
    });
}

/// Relies on the assertion that a write never reuses a dot that one of its rows already has.
#[test]
fn a_script_and_a_client_both_succeed_in_writing_a_key_that_the_script_did_not_declare() {
    simulate(async {
        let world = &cluster(5).await;
        let keys = &five_keys(world)[..2];
        let (busy, declared) = (
            format!("{{{}}}busy", keys[1]),
            Vec::from_iter(keys.iter().cloned().map(Bytes::from)),
        );
        // Build a chain of keys that each name the next. Following each link costs the script a round trip.
        assert_eq!(
            send(
                world,
                0,
                &format!("MSET {busy}1 {busy}2 {busy}2 {busy}3 {busy}3 {busy}")
            )
            .await,
            Reply::ok()
        );
        let text = "local key = ARGV[1] .. 1 for _ = 1, 3 do key = redis.call('GET', key) end return redis.call('SET', key, 'script')";
        let program = Arc::new(Program::new(text.into()).unwrap()).into();
        let task = script::build_eval_task(
            Db(0),
            Quorum::PLAIN,
            &program,
            false,
            None,
            &declared[0],
            (&declared, &[busy.clone().into()]),
        );
        let executor = world.node(0).unwrap().0.executor.clone();
        for round in 0..20 {
            let running =
                executor.start_atomic_cross_slot_task(task.clone(), ClientMode::Standalone);
            let writing = async {
                sleep(Duration::from_millis(round % 5)).await;
                send(world, 1, &format!("SET {busy} client")).await
            };
            let (ran, written) = join(executor.await_finished(running), writing).await;
            assert_eq!((ran.reply, written), (Reply::ok(), Reply::ok()));
        }
        world.end();
    });
}

#[test]
fn flushdb_is_atomic_across_coordinators() {
    simulate(async {
        let world = &cluster(5).await;
        let keys = &five_keys(world);
        for round in 0..40 {
            set_all(world, 0, keys, 0).await;
            let flushing = async {
                sleep(Duration::from_millis(round / 2)).await;
                assert_eq!(
                    send(world, round as usize % 5, "FLUSHDB").await,
                    Reply::ok()
                );
            };
            let others = async {
                sleep(Duration::from_millis(5)).await;
                join(set_all(world, 1, keys, 1), assert_all_equal(world, 2, keys)).await;
            };
            join(flushing, others).await;
            assert_all_equal(world, 3, keys).await;
        }
        world.end();
    });
}

/// A peer sends such a flush request if it has not yet learned that the real coordinator is ready.
#[test]
fn a_flush_request_sent_to_a_non_coordinator_succeeds() {
    simulate(async {
        let mut config = SimConfig {
            spread: false,
            ..config(3, 3, 32)
        };
        config.options.databases = 16;
        let world = started(config, 1).await;
        assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
        let partitions = world.config.partitions;
        let regions = (0..16).flat_map(|db| {
            partitions.iter().map(move |partition| Region {
                db: Db(db),
                partition,
            })
        });
        let (regions, asked) = (
            Vec::from_iter(regions),
            world.node(1).unwrap().0.executor.clone(),
        );
        assert_eq!(
            asked
                .database_flusher()
                .clear_here(&regions, Some(asked.env().uptime_ms()))
                .await
                .map(drop),
            Ok(())
        );
        assert_eq!(send(&world, 0, "GET k").await, Reply::Nil);
        world.end();
    });
}

#[test]
fn database_wide_commands_and_large_writes_survive_coordinator_failover() {
    let large = format!("APPEND large {}", "x".repeat(300_000));
    for (words, reply) in [
        ("DBSIZE", Reply::Int(1)),
        ("KEYS *", Reply::array([Reply::bulk("k")])),
        ("RANDOMKEY", Reply::bulk("k")),
        ("FLUSHALL", Reply::ok()),
        (
            "SCRIPT LOAD return",
            Reply::bulk("63143b6f8007b98c53ca2149822777b3566f9241"),
        ),
        (&large, Reply::Int(300_000)),
    ] {
        simulate(async {
            let world = cluster(3).await;
            assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
            world.set_paused(0, true);
            let killing = async {
                sleep(Duration::from_millis(50)).await;
                world.crash(0, Crash::Kill);
            };
            assert_eq!(
                join(send(&world, 2, words), killing).await.0,
                reply,
                "{words:.20}"
            );
            world.end();
        });
    }
}

/// Commands that create an expiring key `@`, and a command that finds it expired. `#` is a key of another coordinator, if there
/// is one.
const WAYS_TO_EXPIRE: &[(&str, &str)] = &[
    ("SET @ v PX 100000", "GET @"),
    ("SET @ v PX 100000", "MGET @ #"),
    ("SET @ v PX 100000", "SET @ w XX"),
    ("SET @ v PX 100000", "RENAME @ #"),
    ("INCR @;PEXPIRE @ 100000", "TTL @"),
    ("SADD @ m;PEXPIRE @ 100000", "SUNIONSTORE # @"),
    ("RPUSH @ a b;PEXPIRE @ 100000", "LRANGE @ 0 -1"),
    ("HSETEX @ PX 100000 FIELDS 1 f v", "HGET @ f"),
];

#[test]
fn an_expired_key_does_not_reappear_on_a_node_whose_clock_is_behind() {
    for (nodes, has_leases) in [(3, true), (3, false), (5, true)] {
        simulate(async {
            let world = cluster(nodes).await;
            world
                .node(0)
                .unwrap()
                .0
                .executor
                .leases()
                .set_enabled(has_leases);
            let tag = coordinated_by(&world, 0).next().unwrap();
            let other = coordinated_by(&world, nodes - 3).nth(1).unwrap();
            let fill = |way: usize, words: &str| {
                words
                    .replace('@', &format!("{{{tag}}}{way}"))
                    .replace('#', &other)
            };
            for (way, (make, _)) in WAYS_TO_EXPIRE.iter().enumerate() {
                for words in make.split(';') {
                    assert!(!send(&world, 0, &fill(way, words)).await.is_error());
                }
            }
            // Wait until the coordinator can rule out that a stand-in holds a TTL extension.
            sleep(Duration::from_secs(70)).await;
            for _ in 0..2 {
                assert_eq!(send(&world, 0, &fill(0, "EXISTS @")).await, Reply::Int(1));
                sleep(Duration::from_millis(50)).await;
            }
            // No two clocks agree, so that node 0 cannot know that its own is wrong, and keeps coordinating.
            (1..nodes).for_each(|at| world.set_clock(at, -1_000 * at as i64));
            world.set_clock(0, 30_000);
            for (way, (_, find)) in WAYS_TO_EXPIRE.iter().enumerate() {
                send(&world, 0, &fill(way, find)).await;
            }
            world.crash(0, Crash::Kill);
            for (way, how) in WAYS_TO_EXPIRE.iter().enumerate() {
                assert_eq!(
                    send(&world, 1, &fill(way, "EXISTS @")).await,
                    Reply::Int(0),
                    "{nodes} nodes, {how:?}"
                );
            }
            world.end();
        });
    }
}

#[test]
fn a_coordinator_whose_disk_fails_during_a_write_loses_its_read_leases() {
    for after_ms in 0..8 {
        simulate(async move {
            let world = &cluster(3).await;
            let (node, _) = world.node(0).unwrap();
            let region = node.executor.region_of(Db(0), b"k");
            assert_eq!(send(world, 0, "INCR k").await, Reply::Int(1));
            for _ in 0..10 {
                send(world, 0, "GET k").await;
                sleep(Duration::from_millis(20)).await;
            }
            assert!(node.executor.leases().has_lease_quorum(region));
            let failing = async {
                sleep(Duration::from_millis(after_ms)).await;
                world.break_disk(0);
                while !node.replica().committer().has_failed() {
                    sleep(Duration::from_millis(1)).await;
                }
                assert!(!node.executor.leases().has_lease_quorum(region));
            };
            let counting = async {
                for _ in 0..10 {
                    if let Reply::Int(count) = send(world, 0, "INCR k").await {
                        let read = send(world, 0, "GET k").await;
                        assert!(
                            read.is_error() || read == Reply::Bulk(count.to_string().into()),
                            "{read:?}"
                        );
                    }
                }
            };
            tokio::time::timeout(LONG * 10, join(failing, counting))
                .await
                .unwrap();
            world.end();
        });
    }
}

#[test]
fn a_node_whose_disk_has_failed_still_forwards_writes_after_the_coordinator_restarts() {
    simulate(async {
        let world = &cluster(3).await;
        world.break_disk(2);
        assert_eq!(send(world, 0, "INCR k").await, Reply::Int(1));
        world.crash(0, Crash::Kill);
        world.start(0);
        sleep(LONG).await;
        assert_eq!(send(world, 0, "INCR k").await, Reply::Int(2));
        assert_eq!(send(world, 2, "INCR k").await, Reply::Int(3));
        world.end();
    });
}

#[test]
fn commands_stay_atomic_while_a_cluster_shrinks_to_one_node() {
    for seed in 0..4 {
        simulate(async move {
            let world = &started(
                SimConfig {
                    spread: false,
                    sync: SyncPolicy::Always,
                    ..config(2, 1, 4)
                },
                seed,
            )
            .await;
            let (node, keys) = (
                &world.node(0).unwrap().0,
                &Vec::from_iter((0..6).map(|n| format!("key{n}"))),
            );
            set_all(world, 0, keys, 0).await;
            sleep(LONG).await;
            node.layout
                .stage_edit(&LayoutRequest::Leave(world.id(1)), true)
                .unwrap();
            let client = |number: usize| async move {
                let (mut counts, mut rounds_alone) = (Vec::new(), 0);
                while rounds_alone < 3 {
                    sleep(Duration::from_millis(1 + world.below(10))).await;
                    if number < 2 {
                        set_all(world, 0, keys, world.below(1_000) as usize).await;
                        assert_all_equal(world, 0, keys).await;
                    } else {
                        match send(world, 0, "INCR n").await {
                            Reply::Int(count) => counts.push(count),
                            reply => panic!("{reply:?}"),
                        }
                    }
                    rounds_alone +=
                        usize::from(node.executor.view().load().is_sole_member_and_owner());
                }
                counts
            };
            let clients = tokio::time::timeout(LONG * 3, join_all((0..8).map(client)));
            let mut counts = clients.await.unwrap().concat();
            counts.sort_unstable();
            assert!(
                counts.iter().zip(1..).all(|(count, right)| *count == right),
                "seed {seed}: a number is missing or was given twice"
            );
            world.end();
        });
    }
}

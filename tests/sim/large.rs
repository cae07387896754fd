//! Values whose transfer outlasts many peer timeouts. These tests use tiny chunks, each of which takes a round trip.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use redynamo::base::id::Db;
use redynamo::base::rng::Rng;
use redynamo::commands::core::session::Quorum;
use redynamo::commands::resolve;
use redynamo::model::SizeThresholds;
use redynamo::node::{Failover, LayoutRequest};
use redynamo::peer::{Request, Response, StepRequest};
use redynamo::replication::Task;
use redynamo::resp::{Arguments, Reply};
use simulator::config::Weather;
use simulator::world::Crash;
use simulator::{SimConfig, World};
use tokio::time::{Instant, sleep};

use super::scenarios::{config, coordinated_by, keys_of, send, started, unfenced};
use super::simulate;
use super::sloppy_steps::exec;

const LEN: usize = 30_000;

/// Three nodes, a key that node 1 coordinates, and a small key in the same partition.
async fn slow_cluster(seed: u64) -> (Arc<World>, String, String) {
    slow_cluster_of(config(3, 3, 8), seed).await
}

async fn slow_cluster_of(config: SimConfig, seed: u64) -> (Arc<World>, String, String) {
    let text_sizes = SizeThresholds {
        edited: 100,
        paged: 100,
        blob: 1_000,
        message: 1_000,
        part: 16,
        long_rows: 100,
    };
    let config = SimConfig {
        text_sizes,
        ..config
    };
    let world = started(config, seed).await;
    world.net.set_weather(Weather {
        delay_ms: 20,
        ..Weather::default()
    });
    let key = coordinated_by(&world, 1).next().unwrap();
    let small = format!("{{{key}}}small");
    (world, key, small)
}

fn value() -> Bytes {
    (0..LEN).map(|at| (at % 251) as u8).collect()
}

/// Sets the large value through node 0, however long that takes.
async fn set_large(world: Arc<World>, key: String) -> Reply {
    write_large(world, "SET", key).await
}

async fn write_large(world: Arc<World>, command: &'static str, key: String) -> Reply {
    let args: Arguments = [command.into(), key.into(), value()].into_iter().collect();
    run(world, args).await
}

async fn run(world: Arc<World>, args: Arguments) -> Reply {
    let task = Task::new(resolve(&args).unwrap(), args, Db(0), Quorum::default());
    let executor = world.node(0).unwrap().0.executor.clone();
    executor.run(task).await.reply
}

#[test]
fn a_large_write_lasting_ten_peer_timeouts_succeeds_without_blocking_small_writes() {
    for seed in 0..3 {
        simulate(async {
            let (world, key, small) = slow_cluster(seed).await;
            let (began, timeout) = (Instant::now(), world.config.options.peer_timeout);
            let large = tokio::spawn(set_large(world.clone(), key.clone()));
            while !large.is_finished() {
                let asked = Instant::now();
                assert!(!send(&world, 2, &format!("INCR {small}")).await.is_error());
                assert!(asked.elapsed() < timeout / 4, "{:?}", asked.elapsed());
            }
            assert_eq!(large.await.unwrap(), Reply::ok());
            assert!(began.elapsed() > timeout * 10, "{:?}", began.elapsed());
            let length = send(&world, 2, &format!("STRLEN {key}")).await;
            assert_eq!(length, Reply::Int(LEN as i64));
            world.end();
        });
    }
}

/// A participant gets an intent for each set of owners, and fetches them in turn.
#[test]
fn a_large_intent_stays_on_offer_while_the_one_before_it_is_fetched() {
    simulate(async {
        let (world, ..) = slow_cluster_of(config(6, 3, 64), 0).await;
        let view = world.node(0).unwrap().0.executor.view().load_full();
        let owners_of = |key: &String| {
            let partition = world.config.partitions.of_key(key.as_bytes());
            let mut owners = view.ring.owners(partition).to_vec();
            owners.sort_unstable();
            owners
        };
        let by_owners = |at| {
            let keys = coordinated_by(&world, at).take(100);
            BTreeMap::from_iter(keys.map(|key| (owners_of(&key), key)))
        };
        let keys = (1..6).map(by_owners).find(|it| it.len() > 1).unwrap();
        let keys = Vec::from_iter(keys.into_values().take(2));
        let own = coordinated_by(&world, 0).next().unwrap();
        let mut args = vec!["MSET".into(), own.into(), "small".into()];
        args.extend(keys.iter().flat_map(|it| [it.clone().into(), value()]));
        let reply = run(world.clone(), args.into_iter().collect()).await;
        assert_eq!(reply, Reply::ok());
        for key in keys {
            let length = send(&world, 2, &format!("STRLEN {key}")).await;
            assert_eq!(length, Reply::Int(LEN as i64));
        }
        world.end();
    });
}

#[test]
fn a_large_write_succeeds_despite_continuous_small_writes_to_the_same_key() {
    simulate(async {
        let (world, key, _) = slow_cluster(0).await;
        let large = tokio::spawn(write_large(world.clone(), "GETSET", key.clone()));
        while !large.is_finished() {
            assert_eq!(send(&world, 2, &format!("SET {key} a")).await, Reply::ok());
        }
        assert_eq!(large.await.unwrap(), Reply::bulk("a"));
        world.end();
    });
}

#[test]
fn a_large_write_is_acknowledged_while_its_partition_gets_another_coordinator() {
    simulate(async {
        let (world, key, small) = slow_cluster_of(config(4, 3, 8), 0).await;
        let large = tokio::spawn(write_large(world.clone(), "GETSET", key.clone()));
        let node = world.node(1).unwrap().0;
        let region = node.executor.region_of(Db(0), key.as_bytes());
        while node.replica().key_counts(region).keys == 0 {
            sleep(Duration::from_millis(10)).await;
        }
        let wish = LayoutRequest::Join {
            node: world.id(1),
            weight: Some(0),
            zone: None,
        };
        node.layout.stage_edit(&wish, true).unwrap();
        while !large.is_finished() {
            let told = send(&world, 2, &format!("INCR {small}")).await;
            assert!(!told.is_error(), "{told:?}");
        }
        assert_eq!(large.await.unwrap(), Reply::Nil);
        world.rests(Duration::from_secs(600)).await.unwrap();
        let view = node.executor.view().load();
        assert_ne!(view.coordinator(region.partition), Some(world.id(1)));
        world.end();
    });
}

#[test]
fn a_large_command_is_acknowledged_while_the_original_coordinator_rejoins() {
    simulate(async {
        let (world, key, small) = slow_cluster(0).await;
        world.crash(1, Crash::Kill);
        sleep(Duration::from_secs(10)).await;
        let members: String = (0..500).map(|at| format!(" {at}")).collect();
        let (words, asked) = (["SADD ", &key, &members].concat(), world.clone());
        let large = tokio::spawn(async move {
            let args: Arguments = words.split(' ').map(|it| it.to_owned().into()).collect();
            run(asked, args).await
        });
        let node = world.node(0).unwrap().0;
        let region = node.executor.region_of(Db(0), key.as_bytes());
        let has_it = |at| world.node(at).unwrap().0.replica().key_counts(region).keys > 0;
        while !has_it(0) && !has_it(2) {
            sleep(Duration::from_millis(10)).await;
        }
        world.start(1);
        while !large.is_finished() {
            send(&world, 2, &format!("INCR {small}")).await;
        }
        assert_eq!(large.await.unwrap(), Reply::Int(500));
        world.end();
    });
}

#[test]
fn a_stalled_transfer_of_a_large_value_times_out() {
    simulate(async {
        let (world, key, _) = slow_cluster_of(unfenced(3, 3, 8), 0).await;
        let large = tokio::spawn(set_large(world.clone(), key));
        let timeout = world.config.options.peer_timeout;
        sleep(timeout * 3).await;
        world.set_paused(1, true);
        let stopped = Instant::now();
        assert!(large.await.unwrap().is_error());
        assert!(stopped.elapsed() < timeout * 3, "{:?}", stopped.elapsed());
        world.end();
    });
}

/// Fetching the value takes longer than the interval between patches. A replica that dropped the patches received meanwhile would
/// never have the base version of the next one.
#[test]
fn a_replica_catches_up_on_a_large_value_that_is_continuously_modified() {
    simulate(async {
        let (world, key, _) = slow_cluster(1).await;
        world.crash(2, Crash::Kill);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(set_large(world.clone(), key.clone()).await, Reply::ok());
        world.start(2);
        let mut wanted = value().to_vec();
        let mut patch = async |at: usize, prefix: &str| {
            wanted[at] = b'x';
            send(&world, 1, &format!("{prefix}SETRANGE {key} {at} x")).await
        };
        // These patches take 19 s, and transferring the value takes 15 s.
        for at in 0..800 {
            assert!(!patch(at * 7, "").await.is_error());
        }
        let asked = Instant::now();
        assert!(!patch(1, "DYNAMO.WITH W 3 ").await.is_error());
        let took = asked.elapsed();
        assert!(took < world.config.options.peer_timeout / 4, "{took:?}");
        let region = world
            .node(2)
            .unwrap()
            .0
            .executor
            .region_of(Db(0), key.as_bytes());
        let node = world.node(2).unwrap().0;
        // An owner acknowledges a step's intent, and applies it when the outcome arrives, at most one network delay later.
        if !node.replica().intents().all().is_empty() {
            sleep(Duration::from_millis(25)).await;
        }
        let held = node
            .replica()
            .with_region_view(region, 0, |view| view.string_bytes(key.as_bytes()));
        assert!(held.unwrap().unwrap() == wanted);
        world.end();
    });
}

/// A takeover waits for the other coordinator's large writes, so two deposed coordinators could deadlock.
#[test]
fn a_takeover_does_not_wait_for_a_large_write_of_a_deposed_coordinator() {
    simulate(async {
        let (world, key, _) = slow_cluster_of(unfenced(4, 4, 8), 0).await;
        let executor = world.node(1).unwrap().0.executor.clone();
        let partition = executor.region_of(Db(0), key.as_bytes()).partition;
        let is_waited_for = || {
            !executor
                .terms()
                .partitions_with_large_writes(&[partition])
                .is_empty()
        };
        let latest = |at: usize| {
            world
                .node(at)
                .unwrap()
                .0
                .replica()
                .terms()
                .latest(partition)
        };
        let large = tokio::spawn(set_large(world.clone(), key.clone()));
        while !is_waited_for() {
            sleep(Duration::from_millis(1)).await;
        }
        let rival = latest(1).next(world.id(2));
        for at in [0, 2, 3] {
            let node = world.node(at).unwrap().0;
            node.replica()
                .terms()
                .adopt_term_if_newer(partition, rival)
                .unwrap();
        }
        while latest(1) <= rival {
            assert!(!large.is_finished());
            sleep(Duration::from_millis(1)).await;
        }
        assert!(!is_waited_for(), "it is taking over again");
        world.end();
    });
}

/// Tells node 0 to leave, and waits until it owns no partition.
async fn hand_over_to_leave(world: &Arc<World>) {
    for own in keys_of(world, 0).take(10) {
        assert_eq!(send(world, 1, &format!("SET {own} a")).await, Reply::ok());
    }
    let (leaving, node) = (world.node(0).unwrap().0, world.id(0));
    leaving
        .layout
        .stage_edit(&LayoutRequest::Leave(node), true)
        .unwrap();
    // Once the node owns no partition, no layout change waits for its commands.
    let has_handed_over = || {
        let view = leaving.executor.view().load();
        !view.epoch.is_changing() && view.ring.partitions().iter().all(|at| !view.owns(at))
    };
    while !has_handed_over() {
        sleep(Duration::from_millis(1)).await;
    }
}

#[test]
fn a_large_write_is_acknowledged_while_the_node_that_it_was_sent_to_leaves() {
    simulate(async {
        let (world, key, _) = slow_cluster_of(config(4, 3, 8), 0).await;
        hand_over_to_leave(&world).await;
        let large = tokio::spawn(set_large(world.clone(), key));
        assert_eq!(large.await.unwrap(), Reply::ok());
        sleep(Duration::from_secs(30)).await;
        let view = world.node(1).unwrap().0.executor.view().load_full();
        assert!(
            !view.nodes.contains_key(&world.id(0)),
            "it leaves afterwards"
        );
        world.end();
    });
}

/// Peers refuse the two-phase commit requests of a node that has left, so it could not learn the outcome.
#[test]
fn a_flush_is_acknowledged_while_the_node_that_it_was_sent_to_leaves() {
    for seed in 0..40 {
        simulate(async move {
            let world = started(config(4, 3, 8), seed).await;
            world.net.set_weather(Weather {
                delay_ms: 20,
                ..Weather::default()
            });
            let operated = world.clone();
            tokio::spawn(async move { hand_over_to_leave(&operated).await });
            let (leaving, began) = (world.node(0).unwrap().0, Instant::now());
            while !leaving.members.has_left() {
                assert!(began.elapsed() < Duration::from_secs(60), "it never leaves");
                assert_eq!(send(&world, 0, "FLUSHDB").await, Reply::ok(), "{seed}");
                sleep(Duration::from_millis(20 + 5 * seed)).await;
            }
            world.end();
        });
    }
}

/// When a participant fails, the runner asks its peers for the outcome, and may have to try again.
#[test]
fn a_leaving_node_finishes_a_flush_whose_participant_fails() {
    for seed in 0..40 {
        simulate(async move {
            let world = started(config(4, 3, 8), seed).await;
            world.net.set_weather(Weather {
                delay_ms: 120,
                ..Weather::default()
            });
            let operated = world.clone();
            let fault = tokio::spawn(async move {
                hand_over_to_leave(&operated).await;
                sleep(Duration::from_millis(10_000 + 53 * seed)).await;
                if seed % 2 == 0 {
                    operated.set_paused(1, true);
                } else {
                    operated.crash(1, Crash::Kill);
                }
            });
            while !fault.is_finished() {
                assert_eq!(send(&world, 0, "FLUSHDB").await, Reply::ok(), "{seed}");
            }
            sleep(Duration::from_secs(10)).await;
            assert!(world.node(0).unwrap().0.members.has_left(), "{seed}");
            world.end();
        });
    }
}

/// A replica that loses a version without getting its successor can never apply the patch between them. See rule 13 (patches).
#[test]
fn a_repair_never_leaves_a_replica_without_a_value_that_is_being_edited() {
    for seed in 0..10 {
        simulate(async {
            let (world, key, _) = &slow_cluster(seed).await;
            let set = format!("SET {key} {}", "a".repeat(200));
            assert_eq!(send(world, 1, &set).await, Reply::ok());
            sleep(Duration::from_secs(2)).await;
            world.net.set_weather(Weather {
                delay_ms: 20,
                reordering: 0.3,
                loss: 0.02,
                ..Weather::default()
            });
            let repeat = |line: String| async move {
                for _ in 0..100 {
                    send(world, 1, &line).await;
                    sleep(Duration::from_millis(world.below(20))).await;
                }
            };
            let clients = [
                format!("APPEND {key} b"),
                format!("DYNAMO.WITH R 3 GET {key}"),
            ];
            let watching = async {
                loop {
                    for (node, _) in (0..3).filter_map(|at| world.node(at)) {
                        let region = node.executor.region_of(Db(0), key.as_bytes());
                        assert_eq!(node.replica().key_counts(region).keys, 1, "seed {seed}");
                    }
                    sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                biased;
                _ = join_all(clients.map(repeat)) => {}
                () = watching => {}
            }
            world.end();
        });
    }
}

/// Loses the chosen requests of steps that node 2 sends or receives.
fn lose(world: &World, is_lost: fn(&StepRequest) -> bool) {
    let owner = world.id(2);
    *world.net.interceptor.lock() =
        Some(Arc::new(move |(from, to), request, send| match &request {
            Request::Step(step) if [from, to].contains(&owner) && is_lost(step) => {
                Box::pin(ready(Ok(Response::Done)))
            }
            _ => send(&request),
        }));
}

fn tells_outcome(request: &StepRequest) -> bool {
    matches!(
        request,
        StepRequest::Conclude { .. } | StepRequest::Judge { .. }
    )
}

/// A takeover rejects a part that is in no clock and no intent, and the step's other parts would then be discarded.
#[test]
fn an_owner_that_drops_an_overtaken_patch_still_knows_that_its_step_committed() {
    simulate(async {
        let mut config = config(3, 3, 8);
        config.options.sync_interval = Duration::from_secs(3_600);
        let (world, key, _) = &slow_cluster_of(config, 0).await;
        let run = async |line: String| {
            assert!(!send(world, 1, &line).await.is_error());
            sleep(Duration::from_secs(1)).await;
        };
        run(format!("SET {key} {}", "a".repeat(200))).await;
        lose(world, tells_outcome);
        run(format!("APPEND {key} b")).await;
        lose(world, |_| true);
        run(format!("APPEND {key} c")).await;
        run(format!("DYNAMO.WITH R 3 GET {key}")).await;
        let replica = world.node(2).unwrap().0.replica().clone();
        let part = replica.intents().all()[0].id;
        assert!(!replica.clock(part.region).contains(part.dot));
        lose(world, |_| false);
        sleep(Duration::from_secs(1)).await;
        assert!(replica.intents().all().is_empty());
        assert!(replica.clock(part.region).contains(part.dot));
        world.end();
    });
}

/// Anti-entropy is off, as it is for a region that the node no longer owns.
#[test]
fn a_successor_fetches_the_base_of_an_open_patch_from_the_coordinator_of_its_region() {
    simulate(async {
        let mut config = config(3, 3, 8);
        config.options.sync_interval = Duration::from_secs(3_600);
        let (world, ..) = &slow_cluster_of(config, 0).await;
        let partition = |key: &String| world.config.partitions.of_key(key.as_bytes());
        let small = coordinated_by(world, 2)
            .take(50)
            .min_by_key(partition)
            .unwrap();
        let large = coordinated_by(world, 1)
            .find(|it| partition(it) > partition(&small))
            .unwrap();
        let fail_over = async |how| {
            world.node(1).unwrap().0.gossip.fail_over(how).unwrap();
            sleep(Duration::from_secs(2)).await;
        };
        fail_over(Failover::To(world.id(1))).await;
        lose(world, |_| true);
        send(world, 1, &format!("SET {large} {}", "a".repeat(200))).await;
        lose(world, tells_outcome);
        exec(
            world,
            1,
            &[format!("SET {small} 1"), format!("APPEND {large} b")],
        )
        .await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(world.node(2).unwrap().0.replica().intents().all().len(), 1);
        fail_over(Failover::Reset).await;
        lose(world, |_| false);
        assert_eq!(
            send(world, 2, &format!("INCR {small}")).await,
            Reply::Int(2)
        );
        world.end();
    });
}

/// A finished intent returns when a peer that still has it is read for another takeover.
#[test]
fn a_takeover_locks_an_intent_that_returns_while_a_large_one_is_decoded() {
    for seed in 0..30 {
        simulate(async {
            let (world, key, small) = &slow_cluster(seed).await;
            world.net.set_weather(Weather::default());
            lose(world, tells_outcome);
            send(world, 1, &format!("DYNAMO.WITH W 3 SET {small} 1")).await;
            let line = format!("DYNAMO.WITH W 3 SET {key} {}", "a".repeat(1_100));
            send(world, 1, &line).await;
            let successor = world.node(2).unwrap().0;
            let log = successor.replica().intents();
            let open = log.all();
            let are_large = Vec::from_iter(open.iter().map(|it| it.is_large()));
            assert_eq!(are_large, [false, true]);
            let come_and_go = async {
                let mut rng = Rng::new(seed);
                for _ in 0..200 {
                    log.remove(&open[0].id).unwrap();
                    sleep(Duration::from_millis(rng.below(3))).await;
                    log.merge_from_peer(Vec::new(), vec![(*open[0]).clone()])
                        .unwrap();
                    sleep(Duration::from_millis(1 + rng.below(2))).await;
                }
            };
            let to_successor = Failover::To(world.id(2));
            successor.gossip.fail_over(to_successor).unwrap();
            let line = format!("INCR {small}");
            let (reply, ()) = tokio::join!(send(world, 2, &line), come_and_go);
            assert_eq!(reply, Reply::Int(2));
            world.end();
        });
    }
}

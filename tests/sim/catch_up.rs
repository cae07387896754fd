//! A new coordinator catches up quickly, regardless of the number of partitions and of the throttle on background repair.

use std::time::Duration;

use redynamo::base::id::{Db, Partition, Region};
use redynamo::causality::expiry::Deadline;
use redynamo::model::{Delta, Fault, Ttl};
use redynamo::node::LayoutRequest;
use redynamo::peer::{CommandRequest, Request};
use redynamo::replication::shared::throttle::ThrottleSettings;
use redynamo::resp::Reply;
use simulator::World;
use simulator::net::Cut;
use simulator::world::Crash;
use tokio::time::{Instant, sleep, timeout};

use super::growth::intercept;
use super::ranked::{Cluster, PLAIN};
use super::scenarios::{config, send, started};
use super::simulate;

/// Writes about four 1 KB rows per partition on one node, without replicating them.
fn put_everywhere(world: &World, at: usize) {
    let (node, env) = world.node(at).unwrap();
    for key in (0..u64::from(world.config.partitions.count()) * 4).map(|n| format!("key:{n}")) {
        let region = Region {
            db: Db(0),
            partition: world.config.partitions.of_key(key.as_bytes()),
        };
        let set = node.replica().update(
            region,
            redynamo::env::Env::now_ms(&*env),
            |draft| {
                draft.set(
                    key.as_bytes(),
                    vec![b'v'; 1000].into(),
                    Ttl::Set(Deadline::Never),
                )
            },
            None::<fn(Delta, bool)>,
        );
        let set: Result<_, Fault> = set;
        set.unwrap();
    }
}

/// Partitions that a node coordinates.
fn coordinated(world: &World, at: usize) -> Vec<Partition> {
    let (node, _) = world.node(at).unwrap();
    let view = node.executor.view().load();
    view.ring
        .partitions()
        .iter()
        .filter(|partition| view.coordinator(*partition) == Some(node.me))
        .collect()
}

/// Commands pay a round trip until the catch-up ends, so it must not wait for the throttle of repairs.
#[test]
fn a_new_coordinator_catches_up_quickly_despite_the_repair_throttle() {
    simulate(async {
        let mut config = config(3, 3, 1024);
        config.options.sync_interval = Duration::from_secs(3600);
        let world = started(config, 1).await;
        let slow = ThrottleSettings {
            limit: Some(Duration::from_nanos(1)),
            floor: 1,
            throttle: true,
            ..ThrottleSettings::default()
        };
        (0..3).for_each(|at| {
            world
                .node(at)
                .unwrap()
                .0
                .executor
                .background_throttle()
                .set_settings(slow)
        });
        [1, 2].iter().for_each(|at| put_everywhere(&world, *at));
        let before = [1, 2].map(|at| coordinated(&world, at));
        let began = Instant::now();
        world.crash(0, Crash::Kill);
        let is_authoritative = |at: usize| {
            let mine = coordinated(&world, at);
            let (node, _) = world.node(at).unwrap();
            mine.len() > before[at - 1].len()
                && mine
                    .iter()
                    .all(|partition| node.executor.terms().is_authoritative(*partition))
        };
        while !(is_authoritative(1) && is_authoritative(2)) {
            assert!(began.elapsed() < Duration::from_secs(300), "not settled");
            sleep(Duration::from_millis(1)).await;
        }
        let taken: usize = [1, 2]
            .iter()
            .map(|at| coordinated(&world, *at).len() - before[at - 1].len())
            .sum();
        println!(
            "{taken} partitions, all different, were settled {:?} after their coordinator's end",
            began.elapsed()
        );
        assert!(
            taken > 300 && began.elapsed() < Duration::from_secs(5),
            "{taken}, {:?}",
            began.elapsed()
        );
        let rows = |at: usize, partition| {
            world
                .node(at)
                .unwrap()
                .0
                .replica()
                .key_counts(Region {
                    db: Db(0),
                    partition,
                })
                .keys
        };
        let whole = |partition: &Partition| rows(1, *partition) == rows(2, *partition);
        assert!(
            coordinated(&world, 1)
                .iter()
                .filter(|at| !before[0].contains(at))
                .any(whole),
            "what they lacked was pulled"
        );
        world.end();
    });
}

/// W must be capped at the number of owners, or the coordinator would read from N − W + 1 = 0 of them.
#[test]
fn a_non_owner_coordinator_reads_from_the_sole_owner_even_if_w_exceeds_n() {
    simulate(async {
        let mut config = config(2, 1, 8);
        config.options.write_quorum = 2;
        let world = started(config, 1).await;
        for partition in world.config.partitions.iter() {
            let owner = world.owners(partition)[0];
            let hears = |at: usize| {
                world
                    .node(at)
                    .unwrap()
                    .0
                    .executor
                    .terms()
                    .peers_needed_for_takeover(
                        Region {
                            db: Db(0),
                            partition,
                        },
                        2,
                    )
            };
            assert_eq!((hears(owner), hears(1 - owner)), (0, 1), "{partition:?}");
        }
        world.end();
    });
}

/// Starts a node in isolation, and asserts that it counts in quorums only after its links are restored.
async fn starts_and_counts_only_when_it_hears_others(world: &World, at: usize) {
    let others = (0..world.len()).filter(|other| *other != at);
    let ways: Vec<(usize, usize)> = others
        .flat_map(|other| [(at, other), (other, at)])
        .collect();
    ways.iter()
        .for_each(|(from, to)| world.set_cut(*from, *to, Some(Cut::Refuse)));
    world.start(at);
    let counts = || {
        world
            .node(at)
            .unwrap()
            .0
            .executor
            .view()
            .load()
            .counts_in_quorum(world.id(at))
    };
    sleep(Duration::from_secs(30)).await;
    assert!(!counts(), "it has heard nobody");
    ways.iter()
        .for_each(|(from, to)| world.set_cut(*from, *to, None));
    let began = Instant::now();
    while !counts() {
        assert!(
            began.elapsed() < Duration::from_secs(300),
            "it has heard everybody"
        );
        sleep(Duration::from_millis(50)).await;
    }
}

/// W must be capped at the number of owners, or a wiped node would count in quorums without syncing from any.
#[test]
fn a_wiped_node_joins_quorums_only_after_syncing_even_if_w_exceeds_n() {
    simulate(async {
        let mut config = config(2, 2, 8);
        config.options.write_quorum = 3;
        let world = started(config, 1).await;
        assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
        world.crash(1, Crash::Wipe);
        starts_and_counts_only_when_it_hears_others(&world, 1).await;
        world.end();
    });
}

/// In the outdated layout on its disk the node owns nothing, so it would see no need to sync.
#[test]
fn a_rolled_back_node_joins_quorums_only_after_learning_the_current_layout() {
    simulate(async {
        let world = started(config(3, 2, 8), 1).await;
        assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
        for weight in [0, 1] {
            let wish = LayoutRequest::Join {
                node: world.id(2),
                weight: Some(weight),
                zone: None,
            };
            world
                .node(0)
                .unwrap()
                .0
                .layout
                .stage_edit(&wish, true)
                .unwrap();
            world.rests(Duration::from_secs(60)).await.unwrap();
            if weight == 0 {
                world.remember_disk(2);
            }
        }
        world.crash(2, Crash::RollBack { with_mark: false });
        starts_and_counts_only_when_it_hears_others(&world, 2).await;
        world.end();
    });
}

/// Only a stand-in still has the writes that it accepted for the removed owner.
#[test]
fn a_wiped_owner_whose_co_owner_was_removed_joins_quorums_only_after_asking_all_members() {
    simulate(async {
        let cluster = Cluster::of(config(4, 2, 1), 1).await;
        let world = &cluster.world;
        let [emptied, removed, stand_in, witness] = [0, 1, 2, 3];
        cluster.kill(removed);
        assert_eq!(cluster.insist(emptied, PLAIN, "SET k v").await, Reply::ok());
        [emptied, witness]
            .into_iter()
            .for_each(|other| cluster.part(other, stand_in, Some(Cut::Refuse)));
        let removal = LayoutRequest::Remove(world.id(cluster.order[removed]));
        while cluster
            .node(witness)
            .layout
            .stage_edit(&removal, true)
            .is_err()
        {
            sleep(Duration::from_millis(10)).await;
        }
        world.crash(cluster.order[emptied], Crash::Wipe);
        cluster.revive(emptied);
        let id = world.id(cluster.order[emptied]);
        let counts = || {
            cluster
                .node(emptied)
                .executor
                .view()
                .load()
                .counts_in_quorum(id)
        };
        sleep(Duration::from_secs(30)).await;
        assert!(!counts(), "it has not heard who has it");
        [emptied, witness]
            .into_iter()
            .for_each(|other| cluster.part(other, stand_in, None));
        while !counts() {
            sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(cluster.ask(emptied, PLAIN, "GET k").await, Reply::bulk("v"));
        world.end();
    });
}

/// Large work anywhere extends a timeout, and a busy cluster may always have some.
#[test]
fn a_lost_request_holds_up_neither_catch_up_nor_listings_beside_endless_large_work() {
    simulate(async {
        let world = &started(config(3, 3, 4), 1).await;
        let busy = world.node(1).unwrap().0;
        tokio::spawn(async move {
            loop {
                busy.executor
                    .progress_tracker()
                    .record_local_progress(Region {
                        db: Db(0),
                        partition: Partition(0),
                    });
                sleep(Duration::from_millis(50)).await;
            }
        });
        let lose_requests = || {
            let healed = Instant::now() + Duration::from_secs(2);
            intercept(world, move |_, request, send| match request {
                Request::Command(CommandRequest::Execute { .. } | CommandRequest::Batch { .. }) => {
                    send(&request)
                }
                Request::Sync(_) | Request::Command(_) if Instant::now() < healed => {
                    Box::pin(std::future::pending())
                }
                _ => send(&request),
            });
        };
        for (line, expected) in [("DBSIZE", Reply::Int(0)), ("KEYS *", Reply::Array(vec![]))] {
            lose_requests();
            assert_eq!(
                timeout(Duration::from_secs(30), send(world, 0, line)).await,
                Ok(expected)
            );
        }
        world.crash(2, Crash::Kill);
        lose_requests();
        world.start(2);
        assert!(world.settled(Duration::from_secs(30)).await);
        world.end();
    });
}

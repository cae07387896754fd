//! Hinted handoff and anti-entropy: writes accepted while an owner was down reach all owners.

use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::{Db, Partition, Region};
use redynamo::model::Delta;
use redynamo::node::Node;
use redynamo::peer::{Request, Response, SyncRequest};
use redynamo::resp::Reply;
use simulator::config::Weather;
use simulator::net::Cut;
use simulator::world::Crash;
use simulator::{World, check};
use tokio::time::{Instant, sleep};

use super::ranked::{Cluster, PLAIN};
use super::scenarios::{config, coordinated_by, keys_of, send, started};
use super::simulate;

/// Hints are sent only after their write has committed and was synced, which may wait 50 ms. See rule 23 (power cuts).
const UNTIL_HINTS: Duration = Duration::from_millis(200);

fn node(world: &World, at: usize) -> Arc<Node> {
    world.node(at).unwrap().0
}

/// Counts the hints stored on all running nodes.
fn hints(world: &World) -> u64 {
    let of = |at: usize| {
        node(world, at)
            .replica()
            .hints()
            .stats()
            .values()
            .map(|kept| kept.count)
            .sum::<u64>()
    };
    (0..world.len())
        .filter(|at| world.node(*at).is_some())
        .map(of)
        .sum()
}

/// Counts the regions that nodes hold without owning them.
fn outside(world: &World) -> usize {
    let of = |at: usize| {
        let node = node(world, at);
        let view = node.executor.view().load_full();
        node.replica()
            .reclaimer()
            .unowned_regions(|region| view.owns_region(region))
            .len()
    };
    (0..world.len())
        .filter(|at| world.node(*at).is_some())
        .map(of)
        .sum()
}

/// Waits until all hints and all regions on non-owners are handed off. Returns the time taken.
async fn handed_off(world: &World) -> Duration {
    let began = Instant::now();
    while hints(world) > 0 || outside(world) > 0 {
        assert!(
            began.elapsed() < Duration::from_secs(120),
            "{} hints, {} regions",
            hints(world),
            outside(world)
        );
        sleep(Duration::from_millis(50)).await;
    }
    began.elapsed()
}

#[test]
fn hints_reach_their_owners_and_are_then_dropped_on_a_lossy_network() {
    for seed in 0..6 {
        simulate(async {
            let mut config = config(5, 3, 4);
            // Disable periodic syncs, so that only handoff can deliver the writes.
            config.options.sync_interval = Duration::from_secs(3_600);
            let world = started(config, seed).await;
            let (away, other) = (seed as usize % 5, (seed as usize + 1) % 5);
            let keys: Vec<String> = keys_of(&world, away).take(30).collect();
            world.crash(away, Crash::Kill);
            while node(&world, other)
                .executor
                .view()
                .load()
                .is_live(world.id(away))
            {
                sleep(Duration::from_millis(10)).await;
            }
            for round in 0..3 {
                for key in &keys {
                    let told = send(&world, other, &format!("SET {key} {round}")).await;
                    assert_eq!(told, Reply::ok(), "seed {seed}, {key}");
                }
            }
            sleep(UNTIL_HINTS).await;
            assert!(
                hints(&world) >= 90 && outside(&world) > 0,
                "{} {}",
                hints(&world),
                outside(&world)
            );
            sleep(Duration::from_secs(30)).await;
            assert!(
                hints(&world) >= 90,
                "nothing is let go of while its owner is away"
            );
            world.net.set_weather(Weather {
                loss: 0.2,
                duplication: 0.2,
                reordering: 0.3,
                delay_ms: 30,
            });
            world.start(away);
            handed_off(&world).await;
            world.calm();
            sleep(Duration::from_secs(5)).await;
            assert_eq!(check::converged(&world), Ok(()), "seed {seed}");
            for key in &keys {
                assert_eq!(
                    send(&world, away, &format!("GET {key}")).await,
                    Reply::bulk("2"),
                    "seed {seed}, {key}"
                );
            }
            world.end();
        });
    }
}

#[test]
fn a_stand_in_that_crashes_completes_its_handoff_after_restarting() {
    simulate(async {
        let world = started(config(5, 3, 4), 3).await;
        let keys: Vec<String> = keys_of(&world, 0).take(20).collect();
        world.crash(0, Crash::Kill);
        sleep(Duration::from_secs(3)).await;
        for key in &keys {
            assert_eq!(send(&world, 1, &format!("INCR {key}")).await, Reply::Int(1));
        }
        sleep(UNTIL_HINTS).await;
        let kept = hints(&world);
        assert!(kept >= 20);
        (1..5).for_each(|at| world.crash(at, Crash::Kill));
        world.start_all();
        assert!(world.settled(Duration::from_secs(60)).await);
        handed_off(&world).await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(check::converged(&world), Ok(()));
        for key in &keys {
            assert_eq!(
                send(&world, 2, &format!("GET {key}")).await,
                Reply::bulk("1")
            );
        }
        world.end();
    });
}

#[test]
fn all_owner_pairs_sync_periodically_and_a_dead_owner_is_reported_overdue() {
    simulate(async {
        let world = started(config(3, 3, 16), 1).await;
        let period = world.config.options.sync_interval;
        sleep(period * 20).await;
        for _ in 0..100 {
            sleep(Duration::from_millis(77)).await;
            let status = node(&world, 0).sync_schedule.sync_status();
            assert_eq!(
                (status.pairs, status.overdue, status.period),
                (32, 0, period)
            );
            let oldest = status.oldest.unwrap();
            assert!(oldest.once && oldest.age <= period * 2, "{oldest:?}");
        }
        world.crash(1, Crash::Kill);
        sleep(period * 60).await;
        let status = node(&world, 0).sync_schedule.sync_status();
        let (oldest, live) = (status.oldest.unwrap(), status.oldest_live.unwrap());
        assert!(
            oldest.peer == world.id(1) && oldest.age >= period * 59,
            "{oldest:?}"
        );
        assert!(
            live.peer == world.id(2) && live.age <= period * 2 && status.overdue == 16,
            "{live:?}"
        );
        world.start(1);
        sleep(period * 5).await;
        assert_eq!(node(&world, 0).sync_schedule.sync_status().overdue, 0);
        world.end();
    });
}

#[test]
fn a_manually_requested_sync_runs_immediately() {
    simulate(async {
        let mut config = config(3, 3, 16);
        config.options.sync_interval = Duration::from_secs(3_600);
        let world = started(config, 1).await;
        sleep(Duration::from_secs(600)).await;
        let own = node(&world, 0);
        let age = |partition| {
            let pairs = own
                .sync_schedule
                .sync_ages()
                .into_iter()
                .filter(|pair| pair.partition == partition);
            pairs.map(|pair| pair.age).max().unwrap()
        };
        assert!(age(Partition(3)) >= Duration::from_secs(500));
        assert_eq!(
            own.sync_schedule
                .schedule_syncs_now(Some(Partition(3)), None),
            2
        );
        sleep(Duration::from_secs(5)).await;
        assert!(
            age(Partition(3)) <= Duration::from_secs(5)
                && age(Partition(4)) >= Duration::from_secs(500)
        );
        assert_eq!(own.sync_schedule.schedule_syncs_now(None, None), 32);
        sleep(Duration::from_secs(5)).await;
        assert!(
            own.sync_schedule
                .sync_ages()
                .iter()
                .all(|pair| pair.age <= Duration::from_secs(5))
        );
        assert_eq!(own.sync_schedule.sync_status().wanted, 0);
        world.end();
    });
}

/// The values share one Merkle leaf and span several messages. A row sent in an earlier page must not be treated as deleted.
#[test]
fn a_sync_of_large_values_that_span_several_pages_loses_none() {
    simulate(async {
        let mut config = config(3, 3, 8);
        config.options.sync_interval = Duration::from_secs(3_600);
        let world = started(config, 3).await;
        let slot = coordinated_by(&world, 0).next().unwrap();
        let write = async |letter: &str| {
            for n in 0..12 {
                let told = send(
                    &world,
                    0,
                    &format!("SET {{{slot}}}{n} {}", letter.repeat(9_000)),
                )
                .await;
                assert_eq!(told, Reply::ok());
            }
            sleep(Duration::from_millis(100)).await;
        };
        write("a").await;
        [0, 1]
            .iter()
            .for_each(|other| world.set_cut(*other, 2, Some(Cut::Swallow)));
        write("b").await;
        [0, 1]
            .iter()
            .for_each(|other| world.set_cut(*other, 2, None));
        for _ in 0..3 {
            (0..3).for_each(|at| {
                assert!(
                    node(&world, at)
                        .sync_schedule
                        .schedule_syncs_now(None, None)
                        > 0
                )
            });
            sleep(Duration::from_secs(20)).await;
        }
        for n in 0..12 {
            assert_eq!(
                send(&world, 0, &format!("GET {{{slot}}}{n}")).await,
                Reply::bulk("b".repeat(9_000)),
                "{n}"
            );
        }
        world.end();
    });
}

/// The stand-in holds fields that the owners have replaced. Each pull gets them all, in small pages, and so takes longer than
/// the first timeout.
#[test]
fn handoff_completes_even_if_the_transfer_takes_longer_than_its_initial_request_timeout() {
    simulate(async {
        let mut config = config(4, 3, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        config.options.peer_timeout = Duration::from_millis(400);
        config.page = 1 << 10;
        let first_timeout = 30 * config.options.peer_timeout;
        let cluster = Cluster::in_world(started(config, 1).await).await;
        let set_fields = async |letter: &str| {
            for field in 0..250 {
                let words = format!("HSET h {field} {}", letter.repeat(1_000));
                assert!(!cluster.ask(0, PLAIN, &words).await.is_error());
            }
            sleep(Duration::from_secs(1)).await;
        };
        cluster.kill(2);
        sleep(Duration::from_secs(5)).await;
        set_fields("a").await;
        cluster.part(0, 3, Some(Cut::Refuse));
        set_fields("b").await;
        cluster.part(0, 3, None);
        sleep(Duration::from_secs(5)).await;
        cluster.world.net.set_weather(Weather {
            delay_ms: 100,
            ..Weather::default()
        });

        // This owner is up to date, so its sync gives a lower bound on the duration of later ones.
        let pull = Request::Sync(SyncRequest::Pull(Region {
            db: Db(0),
            partition: Partition(0),
        }));
        let began = Instant::now();
        let pulled = cluster
            .node(0)
            .answer_peer_request(cluster.node(3).me, pull)
            .await;
        let took = began.elapsed();
        assert!(matches!(pulled, Response::Done), "{pulled:?}");
        assert!(took > first_timeout.mul_f64(1.3), "{took:?}");

        assert_eq!(outside(&cluster.world), 1);
        cluster.revive(2);
        sleep(10 * took).await;
        assert_eq!(outside(&cluster.world), 0);
        cluster.world.end();
    });
}

#[test]
fn a_hint_addressed_to_the_local_node_is_removed() {
    simulate(async {
        let cluster = Cluster::start(3, 1).await;
        let keeper = cluster.node(1);
        let delta = Delta::new(Region {
            db: Db(0),
            partition: Partition(0),
        });
        keeper
            .replica()
            .apply_with_hint(keeper.me, &delta, 0, false)
            .unwrap();
        assert_eq!(hints(&cluster.world), 1);
        handed_off(&cluster.world).await;
        cluster.world.end();
    });
}

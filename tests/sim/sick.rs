//! While a majority of a key's owners is healthy, their clients are served. See rule 25 (leadership).
//!
//! Clients of every node increment counters while one node is sick, and after it has returned. [`Service`] judges what they got.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all, join3, join4};
use redynamo::base::id::{NodeId, Term};
use redynamo::cluster::{DemotionPhase, DemotionReason};
use redynamo::config::StrictDatabases;
use redynamo::node::Failover;
use redynamo::resp::Reply;
use simulator::net::Cut;
use simulator::sickness::Sickness;
use simulator::world::Crash;
use simulator::{SimConfig, World};
use tokio::time::{Instant, sleep};

use super::scenarios::{config, send, started};
use super::{number, seed_count, simulate};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The longest pause when a fault begins, and when the node returns.
const PAUSES: (Duration, Duration) = (seconds(3), Duration::from_millis(250));
/// A slow coordinator is left within this time.
const LEFT_WITHIN: Duration = seconds(10);
const KEYS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// One node coordinates all keys.
    Three,
    FiveSloppy,
    FiveStrict,
}

impl Shape {
    const ALL: [Shape; 3] = [Shape::Three, Shape::FiveSloppy, Shape::FiveStrict];

    fn config(self) -> SimConfig {
        let mut config = config(if self == Shape::Three { 3 } else { 5 }, 3, 16);
        config.spread = false;
        config.options.sync_interval = seconds(10);
        if self == Shape::FiveStrict {
            config.options.strict = StrictDatabases::All;
        }
        config
    }
}

/// One `INCR` as its client saw it. Times count from the start of the clients.
#[derive(Debug)]
struct Call {
    node: usize,
    key: usize,
    began: Duration,
    ended: Duration,
    reply: Reply,
}

/// What the clients of a cluster got.
struct Service {
    calls: Vec<Call>,
    /// How often the coordinator of one partition changed, at most, as the observing node saw it.
    changes: usize,
}

impl Service {
    /// Runs clients on all nodes, and watches the coordinators from node `observer`, for `time`.
    async fn during(world: &World, observer: usize, time: Duration) -> Service {
        let start = Instant::now();
        let client = |node: usize| async move {
            let mut calls = Vec::new();
            while start.elapsed() < time {
                let (key, began) = (world.below(KEYS as u64) as usize, start.elapsed());
                let reply = send(world, node, &format!("INCR counter:{key}")).await;
                let ended = start.elapsed();
                calls.push(Call {
                    node,
                    key,
                    began,
                    ended,
                    reply,
                });
                sleep(Duration::from_millis(50 + world.below(200))).await;
            }
            calls
        };
        let watching = async {
            let mut last = coordinators(world, observer);
            let mut changes = vec![0; last.len()];
            while start.elapsed() < time {
                sleep(Duration::from_millis(50)).await;
                for (at, now) in coordinators(world, observer).into_iter().enumerate() {
                    changes[at] += usize::from(std::mem::replace(&mut last[at], now) != now);
                }
            }
            changes.into_iter().max().unwrap()
        };
        let (calls, changes) = join(join_all((0..world.len()).map(client)), watching).await;
        let calls = calls.into_iter().flatten().collect();
        Service { calls, changes }
    }

    /// Describes the calls of nodes other than `sick` that failed, or that took longer than `limit` allows at their start.
    fn outages(&self, sick: usize, limit: impl Fn(Duration) -> Duration) -> Vec<String> {
        let is_bad = |it: &&Call| it.reply.is_error() || it.ended - it.began > limit(it.began);
        let healthy = self.calls.iter().filter(|it| it.node != sick);
        healthy.filter(is_bad).map(|it| format!("{it:?}")).collect()
    }

    /// Describes each increment, through any node, that returned no more than one that had ended before it began, or the same as
    /// another.
    fn wrong_counts(&self) -> Vec<String> {
        let counted = self.calls.iter().filter_map(|call| match call.reply {
            Reply::Int(count) => Some(((call.key, count), call)),
            _ => None,
        });
        let mut counted = Vec::from_iter(counted);
        counted.sort_by_key(|(count, _)| *count);
        // From the highest count down, note when the first call with a higher count ended.
        let (mut first_end, mut former, mut wrong) = ([Duration::MAX; KEYS], None, Vec::new());
        for (count, call) in counted.into_iter().rev() {
            if former.replace(count) == Some(count) || first_end[call.key] < call.began {
                wrong.push(format!("{call:?}"));
            }
            first_end[call.key] = first_end[call.key].min(call.ended);
        }
        wrong
    }
}

/// Returns the median time of increments of one counter until `end`, through each node but `sick` in turn. The other clients
/// send too few: half of theirs may meet the occasional delay of a healthy disk.
async fn median_time(world: &World, sick: usize, key: usize, end: Instant) -> Duration {
    let healthy = (0..world.len()).filter(|at| *at != sick).cycle();
    let mut times = Vec::new();
    for node in healthy.take_while(|_| Instant::now() < end) {
        let began = Instant::now();
        let reply = send(world, node, &format!("INCR counter:{key}")).await;
        if reply.is_error() {
            return Duration::MAX;
        }
        times.push(began.elapsed());
        sleep(Duration::from_millis(100)).await;
    }
    times.sort();
    times[times.len() / 2]
}

#[test]
fn the_checker_finds_a_count_that_repeats_or_goes_back() {
    let wrong_among = |calls: [(u64, i64); 2]| {
        let call = |(began, count)| Call {
            node: 0,
            key: 0,
            began: seconds(began),
            ended: seconds(began + 2),
            reply: Reply::Int(count),
        };
        Service {
            calls: calls.map(call).into(),
            changes: 0,
        }
        .wrong_counts()
        .len()
    };
    assert_eq!(wrong_among([(0, 1), (3, 2)]), 0);
    assert_eq!(wrong_among([(0, 2), (1, 1)]), 0, "they overlap");
    assert_eq!(wrong_among([(0, 2), (3, 1)]), 1);
    assert_eq!(wrong_among([(0, 1), (1, 1)]), 1);
}

fn coordinators(world: &World, observer: usize) -> Vec<Option<NodeId>> {
    let view = world.node(observer).unwrap().0.executor.view().load_full();
    let partitions = view.ring.partitions().iter();
    partitions.map(|at| view.coordinator(at)).collect()
}

fn terms(world: &World, observer: usize) -> Vec<Term> {
    let node = world.node(observer).unwrap().0;
    let partitions = world.config.partitions.iter();
    partitions
        .map(|at| node.replica().terms().latest(at))
        .collect()
}

/// Starts a cluster, and uses every counter once.
async fn in_use(config: SimConfig, seed: u64) -> Arc<World> {
    let world = started(config, seed).await;
    for key in 0..KEYS {
        assert_eq!(
            send(&world, 0, &format!("SET counter:{key} 0")).await,
            Reply::ok()
        );
    }
    sleep(seconds(1)).await;
    world
}

/// Makes one node sick and lets it return. Returns the violations of safety and liveness.
fn violations(config: SimConfig, sickness: Sickness, sick: usize, seed: u64) -> Vec<String> {
    let time = match sickness {
        Sickness::Flapping => seconds(20),
        Sickness::Starved | Sickness::SlowDisk => LEFT_WITHIN + seconds(4),
        _ => seconds(6),
    };
    simulate(async {
        let world = in_use(config, seed).await;
        let (begins, ends) = (seconds(1), seconds(1) + time);
        let observer = (sick + 1) % world.len();
        let fault = async {
            sleep(begins).await;
            let has_role = || {
                let mut healthy = (0..world.len()).filter(|at| *at != sick);
                healthy.any(|at| coordinators(&world, at).contains(&Some(world.id(sick))))
            };
            let at_the_limit = async {
                sleep(time.min(LEFT_WITHIN)).await;
                has_role()
            };
            join(sickness.befall(&world, sick, time, 1), at_the_limit)
                .await
                .1
                || has_role()
        };
        let serving = Service::during(&world, observer, ends + seconds(4));
        // A disk shows itself slow only while it has writes, and the sick node may own none of the counters.
        let (start, keys) = (Instant::now(), (0..).map(|key| key % 100));
        let writing = async {
            for key in keys.take_while(|_| sickness == Sickness::SlowDisk && start.elapsed() < ends)
            {
                send(&world, observer, &format!("SET other:{key} 1")).await;
                sleep(Duration::from_millis(20)).await;
            }
        };
        let is_slow = matches!(sickness, Sickness::Starved | Sickness::SlowDisk);
        let timing = join_all((0..KEYS).filter(|_| is_slow).map(async |key| {
            sleep(begins + LEFT_WITHIN).await;
            median_time(&world, sick, key, start + ends).await
        }));
        let (service, kept_its_role, (), medians) = join4(serving, fault, writing, timing).await;
        let is_left = begins + PAUSES.0 + seconds(1);
        let mut found = service.outages(sick, |began| match sickness {
            Sickness::Starved | Sickness::SlowDisk | Sickness::Flapping if began < ends => PAUSES.0,
            _ if began < is_left => PAUSES.0,
            _ => PAUSES.1,
        });
        found.extend(service.wrong_counts());
        if medians.iter().any(|median| *median > PAUSES.1 / 5) {
            found.push(format!("commands still take {medians:?}"));
        }
        if kept_its_role {
            found.push("the sick node still coordinates".to_owned());
        }
        if service.changes > 1 {
            found.push(format!("a coordinator changed {} times", service.changes));
        }
        if !world.settled(seconds(30)).await {
            found.push(world.unready());
        }
        world.end();
        found.extend(simulator::assertions::take());
        found.extend_from_slice(world.oracle.lock().violations());
        found
    })
}

/// Each node is sick in turn. `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose further runs, and `REDYNAMO_SEED` replays one.
fn check(sickness: Sickness) {
    let cases = Shape::ALL.map(|shape| (0..shape.config().nodes).map(move |sick| (shape, sick)));
    let cases: Vec<_> = cases.into_iter().flatten().collect();
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let seeds = first..first + seed_count(cases.len() as u64);
    let seeds = number("REDYNAMO_SEED").map_or(seeds, |seed| seed..seed + 1);
    let failure = |seed: u64| {
        let (shape, sick) = cases[seed as usize % cases.len()];
        let found = violations(shape.config(), sickness, sick, seed);
        let shown = found
            .iter()
            .take(4)
            .cloned()
            .collect::<Vec<_>>()
            .join("\n  ");
        (!found.is_empty())
            .then(|| format!("REDYNAMO_SEED={seed}: {shape:?}, node {sick}\n  {shown}"))
    };
    let failures: Vec<String> = seeds.filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn clients_are_served_while_a_node_is_paused_and_when_it_wakes() {
    check(Sickness::Paused);
}

#[test]
fn clients_are_served_while_a_node_is_isolated_and_when_it_returns() {
    check(Sickness::Isolated);
}

#[test]
fn clients_are_served_while_a_node_responds_but_cannot_connect() {
    check(Sickness::CannotConnect);
}

/// With this seed the coordinator finds both other owners down while it still takes a stand-in for reachable.
#[test]
fn a_coordinator_that_cannot_connect_gives_no_forwarded_write_to_stand_ins() {
    let found = violations(
        Shape::FiveSloppy.config(),
        Sickness::CannotConnect,
        4,
        179_870_737,
    );
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn clients_are_served_while_a_node_connects_but_cannot_be_reached() {
    check(Sickness::CannotBeReached);
}

#[test]
fn clients_are_served_while_a_disk_hangs() {
    check(Sickness::HungDisk);
}

#[test]
fn clients_are_served_by_another_node_while_a_disk_is_slow() {
    check(Sickness::SlowDisk);
}

#[test]
fn a_slow_disk_is_noticed_although_many_of_its_writes_are_quick() {
    for (shape, seed) in [
        (Shape::FiveStrict, 180_011_034),
        (Shape::Three, 180_010_467),
    ] {
        assert_eq!(
            violations(shape.config(), Sickness::SlowDisk, 0, seed),
            [""; 0]
        );
    }
}

#[test]
fn a_slow_disk_is_noticed_although_it_is_often_idle_or_the_cpu_is_busy() {
    for seed in 0..10 {
        simulate(async {
            let world = in_use(Shape::Three.config(), seed).await;
            world.set_slow_disk(0, true);
            if seed % 2 == 1 {
                world.node(0).unwrap().1.set_busy();
            }
            let began = Instant::now();
            while coordinators(&world, 1).contains(&Some(world.id(0))) {
                assert!(began.elapsed() < LEFT_WITHIN, "seed {seed}");
                send(&world, 1, "INCR counter:0").await;
                sleep(Duration::from_millis(600 + world.below(300))).await;
            }
            world.end();
        });
    }
}

#[test]
fn clients_are_served_at_full_speed_soon_after_a_node_becomes_slow() {
    check(Sickness::Starved);
}

#[test]
fn a_sick_coordinator_is_left_while_large_values_are_written() {
    let cases = [
        (Sickness::HungDisk, PAUSES.0),
        (Sickness::SlowDisk, LEFT_WITHIN),
        (Sickness::Starved, LEFT_WITHIN),
    ];
    for (seed, (sickness, limit)) in (0..9).zip(cases.into_iter().cycle()) {
        simulate(async {
            let mut config = Shape::Three.config();
            config.text_sizes.blob = 32 << 10;
            let (world, time) = (in_use(config, seed).await, limit + seconds(3));
            let (start, case) = (Instant::now(), format!("{sickness:?}, seed {seed}"));
            // Also through the sick node, whose commands may never end.
            let writing = join_all((0..3).map(async |at| {
                let line = format!("SET large:{at} {}", "x".repeat(40 << 10));
                while start.elapsed() < time {
                    let reply = send(&world, at, &line).await;
                    assert!(at == 0 || reply == Reply::ok(), "{case}: {reply:?}");
                    sleep(Duration::from_millis(200)).await;
                }
            }));
            let fault = async {
                sleep(seconds(1)).await;
                sickness.befall(&world, 0, time, 1).await;
            };
            let at_the_limit = async {
                sleep(seconds(1) + limit).await;
                assert!(
                    !coordinators(&world, 1).contains(&Some(world.id(0))),
                    "{case}"
                );
            };
            let (service, ..) = join4(
                Service::during(&world, 1, time),
                writing,
                fault,
                at_the_limit,
            )
            .await;
            assert_eq!(service.outages(0, |_| PAUSES.0), [""; 0], "{case}");
            world.end();
        });
    }
}

/// As with a low CPU limit on every node: only the one that coordinates reaches it.
#[test]
fn the_role_stops_moving_if_every_coordinator_is_slow() {
    for seed in 0..5 {
        simulate(async {
            let (world, time) = (in_use(Shape::Three.config(), seed).await, seconds(60));
            let starving = async {
                let began = Instant::now();
                while began.elapsed() < time {
                    let coordinator = coordinators(&world, 1)[0];
                    let at = (0..3).find(|at| Some(world.id(*at)) == coordinator);
                    Sickness::Starved
                        .befall(&world, at.unwrap(), Duration::from_millis(210), 1)
                        .await;
                }
            };
            let (service, ()) = join(Service::during(&world, 1, time), starving).await;
            assert_eq!(service.changes, 2, "seed {seed}");
            assert_eq!(service.wrong_counts(), [""; 0], "seed {seed}");
            world.end();
        });
    }
}

#[test]
fn clients_are_served_while_a_node_hangs_again_and_again() {
    check(Sickness::Flapping);
}

#[test]
fn the_liveness_checker_finds_each_sickness_in_a_cluster_without_demotions() {
    for sickness in Sickness::ALL.into_iter().chain([Sickness::SlowDisk]) {
        let config = SimConfig {
            without_demotions: true,
            ..Shape::Three.config()
        };
        let found = violations(config, sickness, 0, 0);
        assert!(!found.is_empty(), "{sickness:?}");
        if sickness == Sickness::Starved {
            assert!(
                found.iter().any(|it| it.contains("still take")),
                "{sickness:?}: {found:?}"
            );
        }
    }
}

#[test]
fn a_node_that_was_isolated_claims_no_term_and_deposes_nobody() {
    for seed in 0..5 {
        simulate(async {
            let world = in_use(Shape::Three.config(), seed).await;
            let serving = Service::during(&world, 1, seconds(12));
            let while_away = async {
                sleep(seconds(5)).await;
                terms(&world, 1)
            };
            let fault = Sickness::Isolated.befall(&world, 0, seconds(6), 1);
            let (_, (), while_away) = join3(serving, fault, while_away).await;
            assert!(while_away.iter().all(|term| term.node == world.id(1)));
            assert_eq!(terms(&world, 1), while_away, "seed {seed}");
            world.end();
        });
    }
}

/// Restarts node 0 with its clock an hour ahead. Returns how many locks were lost or granted twice, and that node's fault.
fn locks_broken_by_a_fast_clock(config: SimConfig) -> (usize, Option<DemotionReason>) {
    simulate(async {
        let world = in_use(config, 1).await;
        world.crash(0, Crash::Stop);
        sleep(seconds(3)).await;
        let keys: Vec<String> = (0..40).map(|at| format!("lock:{at}")).collect();
        for key in &keys {
            assert_eq!(
                send(&world, 1, &format!("SET {key} anna EX 1800")).await,
                Reply::ok()
            );
        }
        world.set_clock(0, 3_600_000);
        world.start(0);
        let mut broken = 0;
        for (round, key) in keys.iter().enumerate().take(30) {
            sleep(Duration::from_millis(500)).await;
            let second_lock = send(&world, round % 3, &format!("SET {key} ben NX")).await;
            broken += usize::from(second_lock != Reply::Nil);
        }
        for key in &keys {
            broken += usize::from(send(&world, 1, &format!("EXISTS {key}")).await != Reply::Int(1));
        }
        let view = world.node(1).unwrap().0.executor.view().load_full();
        let fault = view.active_demotion_reason(world.id(0));
        world.end();
        (broken, fault)
    })
}

#[test]
fn a_node_that_restarts_with_a_fast_clock_expires_nothing() {
    for shape in Shape::ALL {
        let found = locks_broken_by_a_fast_clock(shape.config());
        assert_eq!(found, (0, Some(DemotionReason::WrongClock)), "{shape:?}");
    }
}

#[test]
fn a_fast_clock_breaks_locks_in_a_cluster_without_demotions() {
    let config = SimConfig {
        without_demotions: true,
        ..Shape::Three.config()
    };
    assert_ne!(locks_broken_by_a_fast_clock(config).0, 0);
}

/// Pauses node 0, and returns how long after its return it coordinates again; `None` if not within five minutes.
async fn time_to_return(world: &World) -> Option<Duration> {
    Sickness::Paused.befall(world, 0, seconds(4), 1).await;
    let woke = Instant::now();
    while woke.elapsed() < seconds(300) {
        if coordinators(world, 1).contains(&Some(world.id(0))) {
            return Some(woke.elapsed());
        }
        sleep(seconds(1)).await;
    }
    None
}

#[test]
fn a_node_gets_its_share_back_later_after_each_failure() {
    simulate(async {
        let world = in_use(Shape::FiveStrict.config(), 1).await;
        let usual = coordinators(&world, 1);
        for probation in [30, 60, 120] {
            let took = time_to_return(&world).await.unwrap().as_secs();
            assert!((probation..probation + 5).contains(&took), "{took} s");
            assert_eq!(coordinators(&world, 1), usual);
        }
        world.end();
    });
}

#[test]
fn a_node_never_takes_its_role_back_where_one_node_coordinates_all_keys() {
    simulate(async {
        let world = in_use(Shape::Three.config(), 1).await;
        assert_eq!(time_to_return(&world).await, None);
        let view = world.node(2).unwrap().0.executor.view().load_full();
        assert_eq!(
            view.demotion(world.id(0)).unwrap().phase,
            DemotionPhase::Recovered
        );
        world.end();
    });
}

#[test]
fn a_requested_failover_moves_the_role_and_fails_no_command() {
    for (seed, shape) in (0..).zip(Shape::ALL) {
        simulate(async {
            let world = in_use(shape.config(), seed).await;
            let usual = coordinators(&world, 1);
            let request = async |at: usize, failover| {
                world
                    .node(at)
                    .unwrap()
                    .0
                    .gossip
                    .fail_over(failover)
                    .unwrap();
                sleep(seconds(2)).await;
                let seen = coordinators(&world, 0);
                assert!((1..world.len()).all(|at| coordinators(&world, at) == seen));
                seen
            };
            let operator = async {
                let [first, third] = [0, 2].map(|at| world.id(at));
                assert!(
                    !request(1, Failover::From(first))
                        .await
                        .contains(&Some(first))
                );
                let moved = request(0, Failover::To(third)).await;
                for (at, coordinator) in world.config.partitions.iter().zip(moved) {
                    assert_eq!(coordinator == Some(third), world.owners(at).contains(&2));
                }
                assert_eq!(request(2, Failover::Reset).await, usual);
            };
            let (service, ()) = join(Service::during(&world, 1, seconds(7)), operator).await;
            let nobody = world.len();
            assert_eq!(
                service.outages(nobody, |_| seconds(1) / 2),
                [""; 0],
                "{shape:?}"
            );
            assert_eq!(service.wrong_counts(), [""; 0], "{shape:?}");
            world.end();
        });
    }
}

/// The links to the nodes that could stand in return before those to the owners.
#[test]
fn a_node_that_returns_link_by_link_uses_no_stand_in_for_owners_that_run() {
    for sick in 0..5 {
        simulate(async {
            let world = in_use(Shape::FiveSloppy.config(), sick as u64).await;
            let set_cut = |other, cut| {
                world.set_cut(sick, other, cut);
                world.set_cut(other, sick, cut);
            };
            let others = || (1..5).map(|step| (sick + step) % 5);
            let fault = async {
                others().for_each(|other| set_cut(other, Some(Cut::Refuse)));
                sleep(seconds(5)).await;
                for other in others() {
                    set_cut(other, None);
                    sleep(seconds(2)).await;
                }
            };
            let (service, ()) =
                join(Service::during(&world, (sick + 1) % 5, seconds(15)), fault).await;
            assert_eq!(service.wrong_counts(), [""; 0], "node {sick}");
            world.end();
        });
    }
}

/// Tells node `from` at once that it cannot connect to node `to`, as a real link does when it is reset.
fn refuse_connection(world: &World, from: usize, to: usize) {
    let (node, _) = world.node(from).unwrap();
    node.gossip.note_connect_failed(world.id(to));
}

/// Returns the faults that nodes 0 to 2 ascribe to themselves.
fn own_faults(world: &World) -> Vec<DemotionReason> {
    let fault = |at| {
        let view = world.node(at).unwrap().0.executor.view().load_full();
        view.active_demotion_reason(view.me)
    };
    (0..3).filter_map(fault).collect()
}

#[test]
fn the_survivors_of_two_deaths_do_not_take_themselves_for_cut_off() {
    for seed in 0..12 {
        simulate(async {
            let world = in_use(Shape::FiveSloppy.config(), seed).await;
            sleep(Duration::from_millis(world.below(250))).await;
            for at in 3..5 {
                match seed % 2 {
                    0 => {
                        world.crash(at, Crash::Kill);
                        (0..3).for_each(|survivor| refuse_connection(&world, survivor, at));
                    }
                    _ => world.set_paused(at, true),
                }
            }
            for _ in 0..250 {
                sleep(Duration::from_millis(20)).await;
                assert_eq!(own_faults(&world), [], "seed {seed}");
            }
            world.end();
        });
    }
}

#[test]
fn a_node_that_returns_while_two_others_are_dead_becomes_well() {
    for sick in 0..3 {
        simulate(async {
            let world = in_use(Shape::FiveSloppy.config(), 1).await;
            world.set_paused(sick, true);
            sleep(seconds(4)).await;
            (3..5).for_each(|at| world.crash(at, Crash::Kill));
            world.set_paused(sick, false);
            sleep(seconds(10)).await;
            assert_eq!(own_faults(&world), [], "node {sick}");
            world.end();
        });
    }
}

#[test]
fn reads_are_served_while_their_coordinator_cannot_connect() {
    for seed in 0..30 {
        simulate(async {
            let shape = Shape::ALL[seed as usize % 3];
            let world = &in_use(shape.config(), seed).await;
            let read = |key| async move {
                for _ in 0..60 {
                    let reply = send(world, 1, &format!("GET counter:{key}")).await;
                    assert_eq!(reply, Reply::bulk("0"), "seed {seed}, {shape:?}");
                    sleep(Duration::from_millis(50)).await;
                }
            };
            let fault = Sickness::CannotConnect.befall(world, 0, seconds(6), 1);
            let resets = async {
                sleep(Duration::from_millis(100)).await;
                (1..world.len())
                    .filter(|_| seed % 2 == 0)
                    .for_each(|to| refuse_connection(world, 0, to));
            };
            join3(join_all((0..KEYS).map(read)), fault, resets).await;
            world.end();
        });
    }
}

//! Failovers beside an owner that has missed much. See rule 18 (fences) and rule 31 (applied writes).

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use redynamo::base::id::NodeId;
use redynamo::peer::{Request, StepRequest, SyncRequest};
use redynamo::resp::Reply;
use simulator::World;
use simulator::net::Cut;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::growth::step_of;
use super::scenarios::{config, send, started};
use super::simulate;

const LONGEST_PAUSE: Duration = Duration::from_secs(3);

/// A cluster, and the owners of the keys `{a}…` in the order in which they coordinate.
async fn cluster(nodes: usize) -> (Arc<World>, [usize; 3]) {
    let mut config = config(nodes, 3, 8);
    config.spread = false;
    let world = started(config, 1).await;
    assert_eq!(send(&world, 0, "SET {a}old 1").await, Reply::ok());
    sleep(Duration::from_secs(2)).await;
    let owners = owners_in_order(&world, "{a}").try_into().unwrap();
    (world, owners)
}

/// The owners of `key`, in the order in which they coordinate as node 0 sees it.
pub fn owners_in_order(world: &World, key: &str) -> Vec<usize> {
    let executor = world.node(0).unwrap().0.executor.clone();
    let region = executor.region_of(redynamo::base::id::Db(0), key.as_bytes());
    let place = |id| (0..world.len()).find(|at| world.id(*at) == id).unwrap();
    let order = executor.view().load().coordinator_order(region);
    order.into_iter().map(place).collect()
}

/// Lets no comparison of rows end, as if each had millions before it. Also loses the requests for which `is_lost` holds, given
/// their receiver.
fn stall_repairs(
    world: &World,
    is_lost: impl Fn(NodeId, &Request) -> bool + Send + Sync + 'static,
) {
    super::growth::intercept(world, move |to, request, send| {
        if matches!(request, Request::Sync(SyncRequest::Compare { .. })) || is_lost(to, &request) {
            pending().boxed()
        } else {
            send(&request)
        }
    });
}

/// Stalls repairs, and loses the intents that are sent to node `at`.
fn withhold_steps(world: &World, at: usize) {
    let id = world.id(at);
    stall_repairs(world, move |to, request| {
        to == id && matches!(step_of(request), Some(StepRequest::AcceptNumbered { .. }))
            || matches!(request, Request::Delta(_))
    });
}

/// Makes node `away` miss a write, and return without being able to catch up.
async fn fall_behind(world: &World, away: usize, writer: usize) {
    withhold_steps(world, away);
    world.set_paused(away, true);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(send(world, writer, "SET {a}old 2").await, Reply::ok());
    sleep(Duration::from_secs(1)).await;
    stall_repairs(world, |_, _| false);
    world.set_paused(away, false);
    sleep(Duration::from_secs(1)).await;
    assert!(!world.node(away).unwrap().0.is_ready());
}

async fn assert_served(world: &World, at: usize, line: &str, expected: Reply) {
    let began = Instant::now();
    assert_eq!(send(world, at, line).await, expected, "{line}");
    assert!(began.elapsed() <= LONGEST_PAUSE, "{:?}", began.elapsed());
}

#[test]
fn a_successor_with_every_write_does_not_wait_for_a_lagging_owner() {
    for (nodes, has_restarted) in [(3, false), (5, false), (3, true)] {
        simulate(async {
            let (world, [first, away, healthy]) = cluster(nodes).await;
            if has_restarted {
                world.crash(healthy, Crash::Kill);
                world.start(healthy);
                sleep(Duration::from_secs(5)).await;
            }
            fall_behind(&world, away, first).await;
            world.crash(first, Crash::Kill);
            assert_served(&world, healthy, "INCR {a}old", Reply::Int(3)).await;
            assert_served(&world, healthy, "DBSIZE", Reply::Int(1)).await;
            world.end();
        });
    }
}

#[test]
fn a_successor_gets_the_last_steps_from_a_lagging_owner_without_comparing_rows() {
    simulate(async {
        let (world, [first, away, healthy]) = cluster(3).await;
        assert_eq!(send(&world, first, "SET {a}gone 1").await, Reply::ok());
        fall_behind(&world, away, first).await;
        withhold_steps(&world, healthy);
        assert_eq!(send(&world, first, "INCR {a}new").await, Reply::Int(1));
        assert_eq!(send(&world, first, "DEL {a}gone").await, Reply::Int(1));
        sleep(Duration::from_millis(100)).await;
        world.crash(first, Crash::Kill);
        assert_served(&world, healthy, "INCR {a}new", Reply::Int(2)).await;
        assert_served(&world, healthy, "GET {a}gone", Reply::Nil).await;
        world.end();
    });
}

#[test]
fn a_region_serves_while_the_takeover_of_another_goes_on() {
    simulate(async {
        let (world, [first, second, _]) = cluster(3).await;
        withhold_steps(&world, second);
        assert_eq!(send(&world, first, "SET {a}old 2").await, Reply::ok());
        sleep(Duration::from_millis(100)).await;
        world.crash(first, Crash::Kill);
        assert_served(&world, second, "INCR {b}", Reply::Int(1)).await;
        world.end();
    });
}

#[test]
fn a_successor_that_lacks_much_leaves_the_role_to_an_owner_that_has_it() {
    simulate(async {
        let (world, [first, second, third]) = cluster(3).await;
        withhold_steps(&world, second);
        for round in 0..60 {
            let pairs = String::from_iter((0..200).map(|at| format!(" {{a}}{at} {round}")));
            let line = format!("MSET{pairs}");
            assert_eq!(send(&world, first, &line).await, Reply::ok());
        }
        stall_repairs(&world, |_, _| false);
        world.crash(first, Crash::Kill);
        assert_served(&world, third, "INCR {a}7", Reply::Int(60)).await;
        world.end();
    });
}

#[test]
fn a_slow_takeover_gives_no_command_to_stand_ins() {
    simulate(async {
        let (world, [first, second, _]) = cluster(4).await;
        withhold_steps(&world, second);
        assert_eq!(send(&world, first, "SET {a}old 2").await, Reply::ok());
        sleep(Duration::from_millis(100)).await;
        stall_repairs(&world, |_, request| {
            matches!(step_of(request), Some(StepRequest::Conclude { .. }))
        });
        assert_eq!(send(&world, first, "SET {a}lock 1").await, Reply::ok());
        world.crash(first, Crash::Kill);
        sleep(LONGEST_PAUSE).await;
        let lines = [
            "SET {a}lock 2 NX",
            "INCR {a}lock",
            "GET {a}lock",
            "DEL {a}lock",
        ];
        for reply in join_all(lines.map(|line| send(&world, second, line))).await {
            assert!(format!("{reply:?}").contains("not done"), "{reply:?}");
        }
        *world.net.interceptor.lock() = None;
        sleep(Duration::from_secs(6)).await;
        assert_served(&world, second, "INCR {a}lock", Reply::Int(2)).await;
        world.end();
    });
}

/// The deletion names the second version, so the successor's clock has every dot while its row still has the first.
#[test]
fn a_successor_whose_clock_hides_a_missed_write_compares_its_rows() {
    simulate(async {
        let (world, [first, second, _]) = cluster(3).await;
        withhold_steps(&world, second);
        assert_eq!(send(&world, first, "SET {a}old 2").await, Reply::ok());
        stall_repairs(&world, |_, request| matches!(request, Request::Sync(_)));
        assert_eq!(send(&world, first, "DEL {a}old").await, Reply::Int(1));
        sleep(Duration::from_secs(2)).await;
        world.crash(first, Crash::Kill);
        super::growth::intercept(&world, |_, request, send| match request {
            Request::Sync(SyncRequest::Roots(_)) => pending().boxed(),
            _ => send(&request),
        });
        assert_served(&world, second, "INCR {a}old", Reply::Int(1)).await;
        world.end();
    });
}

#[test]
fn a_restarted_node_catches_up_although_one_peer_cannot_connect_to_it() {
    for blind in 0..2 {
        simulate(async {
            let (world, owners) = cluster(3).await;
            world.crash(owners[2], Crash::Stop);
            world.set_cut(owners[blind], owners[2], Some(Cut::HalfOpen));
            assert_served(&world, owners[0], "INCR {a}old", Reply::Int(2)).await;
            sleep(LONGEST_PAUSE).await;
            world.start(owners[2]);
            sleep(Duration::from_secs(5)).await;
            for _ in 0..100 {
                assert!(world.node(owners[2]).unwrap().0.is_ready());
                sleep(Duration::from_millis(37)).await;
            }
            world.end();
        });
    }
}

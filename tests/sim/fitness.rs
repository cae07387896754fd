//! An owner coordinates only where its writes reach a majority in time. See rule 25 (leadership).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use redynamo::peer::{ClusterRequest, Request};
use redynamo::replica::AcceptedWrites;
use redynamo::resp::Reply;
use simulator::World;
use simulator::net::Cut;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::growth::intercept;
use super::lagging::owners_in_order;
use super::scenarios::{config, coordinated_by, send, started};
use super::simulate;

async fn five_nodes(seed: u64) -> Arc<World> {
    let mut config = config(5, 3, 32);
    config.spread = false;
    started(config, seed).await
}

/// Cuts or heals all links between two groups of nodes.
pub fn separate(world: &World, one: &[usize], other: &[usize], cut: Option<Cut>) {
    for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
        world.set_cut(a, b, cut);
        world.set_cut(b, a, cut);
    }
}

#[test]
fn all_keys_are_served_through_every_node_while_one_is_a_bridge() {
    for seed in 0..5 {
        simulate(async {
            let world = five_nodes(seed).await;
            let mut order = [0, 1, 2, 3, 4];
            world.fork().shuffle(&mut order);
            separate(&world, &order[..2], &order[2..4], Some(Cut::Stall));
            sleep(Duration::from_secs(4)).await;
            for (count, at) in (1..).zip(order.into_iter().rev()) {
                for key in 0..40 {
                    let reply = send(&world, at, &format!("INCR k{key}")).await;
                    assert_eq!(reply, Reply::Int(count), "{order:?}, node {at}, key {key}");
                }
            }
            world.end();
        });
    }
}

#[test]
fn stand_ins_serve_at_once_where_the_running_owners_cannot_reach_each_other() {
    simulate(async {
        let world = five_nodes(1).await;
        let owners = owners_in_order(&world, "k");
        world.crash(owners[2], Crash::Kill);
        separate(&world, &owners[..1], &owners[1..2], Some(Cut::Stall));
        sleep(Duration::from_secs(5)).await;
        for at in (0..5).filter(|at| *at != owners[2]) {
            let began = Instant::now();
            assert_eq!(send(&world, at, "SET k 1").await, Reply::ok(), "node {at}");
            assert!(began.elapsed() < Duration::from_secs(1), "node {at}");
            assert!(send(&world, at, "INCR k").await.is_error(), "node {at}");
        }
        world.end();
    });
}

#[test]
fn a_node_that_answers_no_ping_in_time_is_demoted_although_late_responses_keep_it_live() {
    simulate(async {
        let world = five_nodes(1).await;
        let (slow, key) = (world.id(4), coordinated_by(&world, 4).next().unwrap());
        sleep(Duration::from_secs(6)).await;
        intercept(&world, move |to, request, send| {
            let delay_ms = match request {
                _ if to != slow => 0,
                Request::Cluster(ClusterRequest::Ping { .. }) => 2_500,
                _ => 400,
            };
            let response = send(&request);
            Box::pin(async move {
                sleep(Duration::from_millis(delay_ms)).await;
                response.await
            })
        });
        let (began, line) = (Instant::now(), format!("INCR {key}"));
        while owners_in_order(&world, &key)[0] == 4 {
            assert!(began.elapsed() < Duration::from_secs(10));
            let replies = join_all((0..4).map(|at| send(&world, at, &line))).await;
            assert!(!replies.iter().any(Reply::is_error), "{replies:?}");
        }
        world.end();
    });
}

fn restrict(world: &World, at: usize, accepted: AcceptedWrites) {
    let (node, _) = world.node(at).unwrap();
    let acceptance = node.replica().write_acceptance();
    acceptance.set_accepted_writes(accepted, "the disk is full");
}

#[test]
fn keys_are_read_and_deleted_while_the_first_owners_disk_is_full_and_the_others_nearly() {
    for restarts in [false, true] {
        simulate(async {
            let mut config = config(3, 3, 8);
            config.spread = false;
            let world = started(config, 1).await;
            let reply = send(&world, 0, "MSET k 1 k0 1 k1 1 k2 1").await;
            assert_eq!(reply, Reply::ok());
            let owners = owners_in_order(&world, "k");
            if restarts {
                (0..3).for_each(|at| world.crash(at, Crash::Kill));
                world.start_all();
            }
            let levels = [
                AcceptedWrites::Nothing,
                AcceptedWrites::Removals,
                AcceptedWrites::Removals,
            ];
            for (at, accepted) in owners.iter().zip(levels) {
                restrict(&world, *at, accepted);
                if !restarts {
                    sleep(Duration::from_secs(2)).await;
                }
            }
            sleep(Duration::from_secs(5)).await;
            for at in 0..3 {
                let reply = send(&world, at, &format!("DEL k{at}")).await;
                assert_eq!(reply, Reply::Int(1), "node {at}, restarts: {restarts}");
            }
            // No successor could store its fence now, so the coordinator must keep its role.
            restrict(&world, owners[1], AcceptedWrites::Nothing);
            sleep(Duration::from_secs(5)).await;
            for at in 0..3 {
                let reply = send(&world, at, "STRLEN k").await;
                assert_eq!(reply, Reply::Int(1), "node {at}, restarts: {restarts}");
            }
            world.end();
        });
    }
}

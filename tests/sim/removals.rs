//! Permanently failed members can be removed from the layout, regardless of the state of the other nodes.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use redynamo::base::id::Partition;
use redynamo::cluster::LayoutEditTarget;
use redynamo::node::{LayoutRequest, Node};
use redynamo::resp::Reply;
use simulator::World;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::scenarios::{config, send, started};
use super::simulate;

const KEYS: usize = 60;
const LONG: Duration = Duration::from_secs(60);

fn node(world: &World, at: usize) -> Arc<Node> {
    world.node(at).unwrap().0
}

/// Starts a cluster, writes the test keys, and waits for their replication.
async fn filled(nodes: usize) -> Arc<World> {
    let world = started(config(nodes, 3, 16), 1).await;
    for key in 0..KEYS {
        let told = send(&world, 0, &format!("SET key:{key} 1")).await;
        assert_eq!(told, Reply::ok());
    }
    sleep(Duration::from_secs(2)).await;
    world
}

/// Waits until the first `left` nodes are the whole layout, and reads all keys from them.
async fn go_on_alone(world: &World, left: usize) {
    let rests = |at| {
        let members = node(world, at).membership();
        members.layouts.change_in_progress().is_none()
            && members.active_layout().members().len() == left
    };
    let began = Instant::now();
    while !(0..left).all(rests) {
        assert!(began.elapsed() < LONG, "the removed keep their places");
        sleep(Duration::from_millis(50)).await;
    }
    for key in 0..KEYS {
        let told = send(world, key % left, &format!("GET key:{key}")).await;
        assert_eq!(told, Reply::bulk("1"), "key {key}");
    }
}

/// Only a ready node drops removed members from the layout, so readiness must not depend on those members.
#[test]
fn a_restarted_owner_does_not_wait_for_removed_owners() {
    for left in [2, 1] {
        simulate(async {
            let world = filled(left + 2).await;
            (0..left + 2).for_each(|at| world.crash(at, Crash::Kill));
            (0..left).for_each(|at| world.start(at));
            sleep(Duration::from_secs(10)).await;
            assert!((0..left).all(|at| !node(&world, at).is_ready()));
            for gone in [left, left + 1] {
                let removal = LayoutRequest::Remove(world.id(gone));
                node(&world, 0).layout.stage_edit(&removal, true).unwrap();
            }
            go_on_alone(&world, left).await;
            world.end();
        });
    }
}

#[test]
fn a_dead_member_can_be_removed_although_a_staged_layout_gives_it_all_partitions() {
    simulate(async {
        let world = filled(3).await;
        let layout = node(&world, 0).layout.clone();
        let drain = LayoutRequest::Join {
            node: world.id(1),
            weight: Some(0),
            zone: None,
        };
        layout
            .stage_edit(&LayoutRequest::Leave(world.id(0)), false)
            .unwrap();
        layout.stage_edit(&drain, false).unwrap();
        world.crash(2, Crash::Wipe);
        sleep(Duration::from_secs(5)).await;
        layout
            .stage_edit(&LayoutRequest::Remove(world.id(2)), true)
            .unwrap();
        go_on_alone(&world, 2).await;
        assert_eq!(
            layout.commit(&[]),
            Err(redynamo::cluster::ProposalError::NoOwners.into())
        );
        world.end();
    });
}

/// The removed node can neither finish its transfer nor wait for a source. A busy loop would stop simulated time, so another
/// thread enforces the timeout.
#[test]
fn a_removed_node_does_not_busy_loop_when_it_has_no_peer_to_fetch_a_partition_from() {
    let scenario = async {
        let world = started(config(2, 1, 1), 1).await;
        let owner = world.owners(Partition(0))[0];
        let removed = node(&world, owner);
        let mut members = removed.membership();
        members.stage_replication_factor(2);
        members
            .propose_layout_change(&[LayoutEditTarget::Replicas])
            .unwrap();
        members.remove(removed.me);
        members.advance_layout_change(world.id(1 - owner), true);
        assert_eq!(
            members.partitions_to_pull(removed.me),
            [(Partition(0), vec![])].into()
        );
        removed.members.merge_membership(&members);
        sleep(Duration::from_secs(1)).await;
        assert!(removed.members.why_membership_ended().is_some());
        world.end();
    };
    let (tell, told) = mpsc::channel();
    thread::spawn(move || {
        simulate(scenario);
        tell.send(())
    });
    assert_eq!(told.recv_timeout(LONG * 2), Ok(()));
}

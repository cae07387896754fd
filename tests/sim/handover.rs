//! A partition's coordinator changes while clients write continuously with strict quorums.

use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::{Db, Partition, Region};
use redynamo::node::{Failover, LayoutRequest};
use redynamo::resp::Reply;
use simulator::World;
use simulator::clients::{Asking, ask_as};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::ranked::STRICT;
use super::scenarios::{config, send, started};
use super::simulate;

const HANDOVERS: usize = 4;

async fn append(world: Arc<World>, at: usize) -> Reply {
    let asking = Asking {
        db: Db(0),
        quorum: STRICT,
        wrote: None,
    };
    ask_as(&world, at, asking, &[b"APPEND", b"log", b"."])
        .await
        .reply
}

/// Repeatedly drains the coordinator and restores the previous one, which still holds a stale row.
async fn hand_over(world: Arc<World>) {
    let layout = || world.node(0).unwrap().0.layout.clone();
    let weigh = |at, weight| LayoutRequest::Join {
        node: world.id(at),
        weight: Some(weight),
        zone: None,
    };
    let mut drained = None;
    for _ in 0..HANDOVERS {
        sleep(Duration::from_millis(30)).await;
        let coordinator = world.owners(Partition(0))[0];
        if let Some(former) = drained.replace(coordinator) {
            layout().stage_edit(&weigh(former, 1), false).unwrap();
        }
        layout().stage_edit(&weigh(coordinator, 0), false).unwrap();
        layout().commit(&[]).unwrap();
        world.rests(Duration::from_secs(60)).await.unwrap();
        assert_ne!(world.owners(Partition(0))[0], coordinator);
    }
}

/// Every node gets a command each millisecond, whether or not the last one was answered.
async fn errors_during_handovers(replicas: u8, seed: u64) -> Vec<Reply> {
    let nodes = usize::from(replicas) + 1;
    let world = started(config(nodes, replicas, 1), seed).await;
    let operator = tokio::spawn(hand_over(world.clone()));
    let mut commands = JoinSet::new();
    while !operator.is_finished() {
        for at in 0..nodes {
            commands.spawn(append(world.clone(), at));
        }
        sleep(Duration::from_millis(1)).await;
    }
    operator.await.unwrap();
    let replies = commands.join_all().await;
    world.end();
    replies.into_iter().filter(Reply::is_error).collect()
}

/// The old coordinator's writes must finish before the new one claims its term. Otherwise an APPEND in progress may end with
/// UNKNOWN.
#[test]
fn no_write_fails_during_a_planned_coordinator_change() {
    let errors = [(1, 0), (1, 1), (3, 0), (3, 1)].map(|(replicas, seed)| {
        let errors = simulate(errors_during_handovers(replicas, seed));
        (errors.len(), errors.into_iter().next())
    });
    assert!(errors.iter().all(|(count, _)| *count == 0), "{errors:?}");
}

/// A node that has just become the coordinator resends its refused commands to itself. They must follow the role if it moves on.
#[test]
fn no_write_fails_if_the_role_moves_twice_in_quick_succession() {
    for gap_ms in 1..30 {
        simulate(async {
            let world = started(config(3, 3, 1), gap_ms).await;
            let owners = world.owners(Partition(0));
            let gossip = world.node(owners[1]).unwrap().0.gossip.clone();
            let move_to = |at| gossip.fail_over(Failover::To(world.id(at))).unwrap();
            let mut commands = JoinSet::new();
            for ms in 0..50 {
                commands.spawn(append(world.clone(), owners[1]));
                if ms == 10 {
                    move_to(owners[1]);
                } else if ms == 10 + gap_ms {
                    move_to(owners[2]);
                }
                sleep(Duration::from_millis(1)).await;
            }
            let error = commands.join_all().await.into_iter().find(Reply::is_error);
            assert_eq!(error, None, "{gap_ms} ms apart");
            assert_eq!(send(&world, 0, "STRLEN log").await, Reply::Int(50));
            world.end();
        });
    }
}

/// If the former coordinator ran the flush itself, it would claim a term and depose the current one.
#[test]
fn a_former_coordinator_forwards_a_flush_without_claiming_a_term() {
    simulate(async {
        let world = started(config(4, 3, 1), 0).await;
        let (db, partition) = (Db(0), Partition(0));
        hand_over(world.clone()).await;
        assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
        let coordinator = world.owners(partition)[0];
        let term = || {
            let (node, _) = world.node(coordinator).unwrap();
            node.replica().terms().latest(partition)
        };
        let before = term();
        for &other in &world.owners(partition)[1..] {
            assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
            let other = world.node(other).unwrap().0.executor.clone();
            let cleared = other
                .database_flusher()
                .clear_here(&[Region { db, partition }], None)
                .await;
            assert_eq!(cleared.map(|dots| dots.len()), Ok(1));
            assert_eq!(send(&world, 0, "GET k").await, Reply::Nil);
            assert_eq!(term(), before);
        }
        world.end();
    });
}

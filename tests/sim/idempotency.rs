//! Writes that are to be done once although their coordinator ends: those of scripts whose keys lie in several partitions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use redynamo::base::id::Db;
use redynamo::commands::core::session::Quorum;
use redynamo::commands::resolve;
use redynamo::replication::Task;
use redynamo::resp::{Arguments, Reply};
use redynamo::sim::World;
use redynamo::sim::net::Cut;
use redynamo::sim::world::Crash;
use tokio::time::sleep;

use super::scenarios::{coordinated_by, send, started, unfenced};
use super::simulate;

const LISTS: usize = 12;

/// Pushes to lists of which node 2 coordinates each, while it ends after so many microseconds; how often the outcome was
/// unknown, and how many elements there are then.
async fn push_while_it_ends(
    world: &Arc<World>,
    insists: bool,
    after_us: u64,
) -> (usize, Vec<Reply>) {
    let lists: Vec<String> = coordinated_by(world, 2).take(LISTS).collect();
    let coordinator = world.node(0).unwrap().0.coordinator.clone();
    let pushes = lists.iter().map(|list| {
        let args: Arguments = ["RPUSH", list, "x"]
            .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
            .into_iter()
            .collect();
        let quorum = Quorum {
            insists,
            ..Quorum::default()
        };
        let coordinator = coordinator.clone();
        let task = Task::new(resolve(&args).unwrap(), args, Db(0), quorum);
        async move { coordinator.run(task).await.reply }
    });
    let ending = async {
        sleep(Duration::from_micros(after_us)).await;
        world.crash(2, Crash::Kill);
    };
    let (replies, ()) = tokio::join!(join_all(pushes), ending);
    let unknown = replies.iter().filter(|reply| reply.is_error()).count();
    assert!(
        replies
            .iter()
            .all(|reply| reply.is_error() || *reply == Reply::Int(1)),
        "{replies:?}"
    );
    let mut lengths = Vec::new();
    for list in &lists {
        lengths.push(send(world, 1, &format!("LLEN {list}")).await);
    }
    (unknown, lengths)
}

/// Half of a job queue's script leaves a job that exists and is in no queue, and adding it again does nothing.
#[test]
fn what_must_be_done_once_is_done_once_although_its_coordinator_ends() {
    let mut unknown = 0;
    let mut lost = 0;
    for seed in 0..40 {
        simulate(async {
            let world = started(unfenced(3, 3, 8), seed).await;
            // A node that has just started cannot rule out that it forgot a write.
            sleep(Duration::from_secs(10)).await;
            let (errors, lengths) = push_while_it_ends(&world, true, seed * 100).await;
            assert_eq!(
                (errors, lengths),
                (0, vec![Reply::Int(1); LISTS]),
                "seed {seed}"
            );
            world.end();
        });
        simulate(async {
            let world = started(unfenced(3, 3, 8), seed).await;
            // A node that has just started cannot rule out that it forgot a write.
            sleep(Duration::from_secs(10)).await;
            let (errors, lengths) = push_while_it_ends(&world, false, seed * 100).await;
            unknown += errors;
            lost += lengths
                .iter()
                .filter(|length| **length == Reply::Int(0))
                .count();
            world.end();
        });
    }
    // Else the other half shows nothing.
    assert!(
        unknown > lost && lost > 0,
        "{unknown} outcomes were unknown, {lost} pushes lost"
    );
}

/// The node that passes a write on is the one that finds the coordinator silent. The sender must repeat the write all the same.
#[test]
fn a_write_that_was_passed_on_is_repeated_when_its_coordinator_ends() {
    for seed in 0..40 {
        simulate(async {
            let world = started(unfenced(3, 3, 8), seed).await;
            world.set_cut(0, 2, Some(Cut::Swallow));
            world.set_cut(2, 0, Some(Cut::Swallow));
            sleep(Duration::from_secs(10)).await;
            let (errors, lengths) = push_while_it_ends(&world, true, seed * 100).await;
            assert_eq!(
                (errors, lengths),
                (0, vec![Reply::Int(1); LISTS]),
                "seed {seed}"
            );
            world.end();
        });
    }
}

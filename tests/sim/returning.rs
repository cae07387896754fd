//! A coordinator that rejoins a running cluster deposes no node needlessly, and causes no unknown outcomes.

use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::{Partition, Term};
use simulator::World;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::scenarios::{config, coordinated_by, explained, started};
use super::simulate;

const LONG: Duration = Duration::from_secs(30);

/// Returns node 0's latest terms for the partitions that node 0 or node 1 normally coordinates.
fn terms_of_others(world: &Arc<World>) -> Vec<(Partition, Term)> {
    let node = world.node(0).unwrap().0;
    let view = node.executor.view().load_full();
    let others = view
        .ring
        .partitions()
        .iter()
        .filter(|at| view.ring.owners(*at)[0] != world.id(2));
    others
        .map(|at| (at, node.replica().terms().latest(at)))
        .collect()
}

/// A node that sees no peer yet considers itself the coordinator of every partition. It must claim no term until it has tried to
/// contact each member.
#[test]
fn a_restarting_node_does_not_depose_the_coordinators_of_other_partitions() {
    for seed in 0..20 {
        simulate(async {
            let world = started(config(3, 3, 16), seed).await;
            // The node that was started first coordinated everything for a moment.
            sleep(Duration::from_secs(5)).await;
            let before = terms_of_others(&world);
            assert!(before.iter().all(|(_, term)| *term != Term::NONE));
            world.crash(2, Crash::Kill);
            sleep(Duration::from_secs(5)).await;
            world.start(2);
            assert!(world.settled(LONG).await);
            assert_eq!(terms_of_others(&world), before, "seed {seed}");
            world.end();
        });
    }
}

#[test]
fn no_write_is_retried_while_a_restarted_node_resumes_coordinating() {
    for seed in 0..20 {
        simulate(async {
            let world = started(config(3, 3, 4), seed).await;
            let keys: Vec<String> = coordinated_by(&world, 2).take(8).collect();
            world.crash(2, Crash::Kill);
            sleep(Duration::from_secs(5)).await;
            world.start(2);
            // Write continuously until well after the restarted node has resumed coordinating.
            let writing = keys.iter().enumerate().map(|(at, key)| {
                let world = world.clone();
                async move {
                    let end = Instant::now() + Duration::from_secs(4);
                    while Instant::now() < end {
                        let steps = explained(&world, at % 2, &format!("RPUSH {key} x")).await;
                        assert!(
                            steps.iter().all(|step| !step.starts_with("retries after")),
                            "seed {seed}: {steps:#?}"
                        );
                    }
                }
            });
            futures_util::future::join_all(writing).await;
            world.end();
        });
    }
}

//! A coordinator that returns to a live cluster deposes no node needlessly, and puts no write in
//! doubt.

use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::{Partition, Term};
use redynamo::sim::World;
use redynamo::sim::world::Crash;
use tokio::time::{Instant, sleep};

use super::scenarios::{config, coordinated_by, explained, started};
use super::simulate;

const LONG: Duration = Duration::from_secs(30);

/// The latest terms that node 0 knows of the partitions that it or node 1 coordinates when all are there.
fn terms_of_others(world: &Arc<World>) -> Vec<(Partition, Term)> {
    let node = world.node(0).unwrap().0;
    let view = node.coordinator.view.load_full();
    let others = view
        .ring
        .partitions()
        .iter()
        .filter(|at| view.ring.owners(*at)[0] != world.id(2));
    others
        .map(|at| (at, node.replica().terms().latest(at)))
        .collect()
}

/// A node that sees no peer yet takes itself for every partition's coordinator. It claims nothing until each member has
/// answered or failed to.
#[test]
fn who_starts_again_deposes_nobody_before_it_has_seen_them() {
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
fn no_write_is_doubted_because_its_coordinator_returns() {
    for seed in 0..20 {
        simulate(async {
            let world = started(config(3, 3, 4), seed).await;
            let keys: Vec<String> = coordinated_by(&world, 2).take(8).collect();
            world.crash(2, Crash::Kill);
            sleep(Duration::from_secs(5)).await;
            world.start(2);
            // A client writes at any moment until it coordinates again, and a while longer.
            let writing = keys.iter().enumerate().map(|(at, key)| {
                let world = world.clone();
                async move {
                    let end = Instant::now() + Duration::from_secs(4);
                    while Instant::now() < end {
                        let steps = explained(&world, at % 2, &format!("RPUSH {key} x")).await;
                        assert!(
                            steps.iter().all(|step| !step.starts_with("thinks again")),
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

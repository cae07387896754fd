//! Acknowledgements by zone: a write that two zones acknowledged survives the loss of one.

use std::sync::Arc;
use std::time::Duration;

use redynamo::resp::Reply;
use simulator::World;
use simulator::world::Crash;
use tokio::time::sleep;

use super::scenarios::{config, send, started};
use super::simulate;

const KEYS: usize = 40;

/// Two nodes in each of two zones, where every key has an owner in each; nodes 0 and 2 are in the first.
async fn two_zones(asked: u8) -> Arc<World> {
    let mut config = config(4, 2, 16);
    (config.zones, config.options.read_quorum) = (2, 1);
    let world = started(config, 1).await;
    (0..4).for_each(|at| {
        world
            .node(at)
            .unwrap()
            .0
            .executor
            .quorums()
            .set_required_write_zones(asked)
    });
    world
}

/// Writes while an owner in the second zone is down, then kills the first zone. Returns the number of surviving keys.
async fn left_of_writes_in(asked: u8) -> usize {
    let world = two_zones(asked).await;
    world.crash(1, Crash::Kill);
    sleep(Duration::from_secs(10)).await;
    for key in 0..KEYS {
        assert_eq!(
            send(&world, 0, &format!("SET k{key} v")).await,
            Reply::ok(),
            "{key}"
        );
    }
    [0, 2].iter().for_each(|at| world.crash(*at, Crash::Kill));
    sleep(Duration::from_secs(10)).await;
    let mut left = 0;
    for key in 0..KEYS {
        left +=
            usize::from(send(&world, 3, &format!("GET k{key}")).await == Reply::bulk_static("v"));
    }
    world.end();
    left
}

#[test]
fn a_two_zone_write_survives_a_zone_failure_even_if_it_used_a_stand_in() {
    assert_eq!(simulate(left_of_writes_in(2)), KEYS);
    assert!(
        simulate(left_of_writes_in(1)) < KEYS,
        "the next stand-in may be in the zone that is lost"
    );
}

#[test]
fn a_two_zone_write_is_refused_without_effect_if_only_one_zone_is_reachable() {
    simulate(async {
        let world = two_zones(2).await;
        [1, 3].iter().for_each(|at| world.crash(*at, Crash::Kill));
        sleep(Duration::from_secs(10)).await;
        let refused = send(&world, 0, "SET k v").await;
        assert_eq!(
            refused,
            Reply::error("NOREPLICAS not done: replicas in 1 of 2 zones reachable")
        );
        assert_eq!(send(&world, 0, "GET k").await, Reply::Nil);
        [0, 2].iter().for_each(|at| {
            world
                .node(*at)
                .unwrap()
                .0
                .executor
                .quorums()
                .set_required_write_zones(1)
        });
        assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
        world.end();
    });
}

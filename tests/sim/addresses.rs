//! Nodes that move to new addresses or swap them: see rule 15 (identity).
//!
//! `REDYNAMO_MOVING_SEEDS=n` runs n seeds with address changes, starting at `REDYNAMO_FIRST`.

use std::sync::Arc;
use std::time::Duration;

use redynamo::base::rng::Rng;
use redynamo::cluster::Member;
use redynamo::node::AdmitOutcome;
use redynamo::peer::HandshakeRefusal;
use redynamo::resp::Reply;
use simulator::world::Crash;
use simulator::{SimConfig, World};
use tokio::time::sleep;

use super::campaign::{run_seed, tell};
use super::plants::search::is_cheap;
use super::ranked::bulk;
use super::scenarios::{config, send, started};
use super::{number, simulate};

/// Starts a cluster whose nodes connect to peers by address and have no `join` list.
async fn dialling(nodes: usize) -> Arc<World> {
    let mut config = config(nodes, 3, 1);
    config.faults.moves = true;
    let world = started(config, 1).await;
    assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
    for at in 0..nodes {
        // Persist the membership, as a real process does at startup.
        world.node(at).unwrap().0.members.store_current_membership();
    }
    world
}

/// Stops all nodes, and swaps these pairs of addresses.
fn move_all(world: &World, swaps: &[(usize, usize)]) {
    (0..world.len()).for_each(|at| world.crash(at, Crash::Stop));
    for (one, other) in swaps {
        world.swap_addresses(*one, *other);
    }
}

async fn assert_heals(world: &World) {
    assert!(
        world.settled(Duration::from_secs(30)).await,
        "{}",
        world.unready()
    );
    assert_eq!(send(world, 1, "GET k").await, bulk("v"));
    assert_eq!(world.oracle.lock().violations().first(), None);
}

#[test]
fn the_cluster_recovers_from_any_address_permutation_without_a_join_list() {
    for (nodes, permutations) in [(2, 2), (3, 6), (4, 24)] {
        simulate(async {
            let world = dialling(nodes).await;
            for n in 0..permutations {
                let swaps = [(1, n % 2), (2, n / 2 % 3), (3, n / 6)];
                move_all(&world, &swaps[..nodes - 1]);
                for at in 0..nodes {
                    world.start(at);
                    sleep(Duration::from_millis(world.below(2) * 300)).await;
                }
                assert_heals(&world).await;
            }
            world.end();
        });
    }
}

#[test]
fn nodes_that_all_change_address_reconnect_through_one_join_address() {
    simulate(async {
        let world = dialling(3).await;
        move_all(&world, &[(0, 3), (1, 4), (2, 5)]);
        world.start_all();
        assert!(!world.settled(Duration::from_secs(5)).await);
        world.set_join_list([2]);
        assert_heals(&world).await;
        world.end();
    });
}

/// Incarnation numbers follow the clock, so the peers may know a higher one than a restored node starts with.
#[test]
fn a_node_whose_clock_once_was_ahead_returns_from_an_old_disk_at_a_new_address() {
    simulate(async {
        let world = dialling(3).await;
        sleep(Duration::from_secs(2)).await;
        world.remember_disk(1);
        let own = world.node(1).unwrap().0;
        let mut ahead = own.membership();
        ahead.members.get_mut(&own.me).unwrap().incarnation = 500;
        own.members.merge_membership(&ahead);
        drop(own);
        sleep(Duration::from_secs(2)).await;
        world.crash(1, Crash::RollBack { with_mark: true });
        world.swap_addresses(1, 3);
        world.start(1);
        sleep(Duration::from_secs(10)).await;
        let own = world.node(1).unwrap().0;
        assert_eq!(own.members.why_membership_ended(), None);
        assert_eq!(own.own_member().unwrap().incarnation, 502);
        assert_heals(&world).await;
        world.end();
    });
}

/// A machine that vanishes closes no connections, so its peers consider it live for a while.
#[test]
fn a_moved_node_is_rejected_as_a_duplicate_only_if_its_old_address_responds() {
    simulate(async {
        let world = started(config(3, 3, 1), 1).await;
        let members = world.node(0).unwrap().0.members.clone();
        let moved = Member {
            incarnation: 2,
            peer_port: 77,
            ..world.node(1).unwrap().0.own_member().unwrap()
        };
        let admit = || members.admit(moved.clone(), false);
        assert!(matches!(admit().await, Ok(AdmitOutcome::Dismissed(_))));
        let earlier = Member {
            incarnation: 0,
            ..moved.clone()
        };
        let reception = members.admit(earlier, false).await;
        assert!(matches!(reception, Ok(AdmitOutcome::Dismissed(_))));
        world.set_paused(1, true);
        assert!(matches!(
            admit().await,
            Err(HandshakeRefusal::MayRunElsewhere { .. })
        ));
        sleep(Duration::from_secs(3)).await;
        assert_eq!(admit().await, Ok(AdmitOutcome::Known(1)));
        world.end();
    });
}

#[test]
fn guarantees_hold_in_simulations_where_nodes_swap_addresses() {
    let wanted = number("REDYNAMO_MOVING_SEEDS");
    let suits = |seed: &u64| {
        let config = SimConfig::draw(&mut Rng::new(*seed));
        config.faults.moves && (wanted.is_some() || is_cheap(&config))
    };
    let seeds = (number("REDYNAMO_FIRST").unwrap_or(0)..).filter(suits);
    let (mut moves, mut failed) = (0, Vec::new());
    for seed in seeds.take(wanted.unwrap_or(4) as usize) {
        let report = run_seed(seed, None);
        moves += report.faults.get("addresses change hands").unwrap_or(&0);
        if !report.violations.is_empty() {
            tell(&report, 10);
            failed.push(seed);
        }
    }
    assert!(moves > 0 && failed.is_empty(), "seeds {failed:?}");
}

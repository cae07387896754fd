//! Membership: failure detection under message loss, network partitions and pauses, and the admission and removal of members.

use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::{NodeId, Partition, Term};
use redynamo::cluster::{Member, MemberState, PeerLiveness};
use redynamo::node::{AdmitOutcome, LayoutRequest, Node};
use redynamo::peer::{PeerRefusal, Request, Response, TermRequest};
use simulator::World;
use simulator::config::Weather;
use simulator::net::Cut;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::scenarios::{config, keys_of, send, started};
use super::{number, simulate};

fn node(world: &World, at: usize) -> Arc<Node> {
    world.node(at).unwrap().0
}

fn verdict(world: &World, by: usize, about: usize) -> PeerLiveness {
    let opinions = node(world, by).liveness.peer_diagnoses();
    opinions
        .into_iter()
        .find(|(id, _)| *id == world.id(about))
        .unwrap()
        .1
        .verdict
}

fn lives(world: &World, by: usize, about: usize) -> bool {
    node(world, by)
        .executor
        .view()
        .load()
        .is_live(world.id(about))
}

/// Waits until node `by` considers node `about` down, and returns the time taken.
async fn noticed(world: &World, by: usize, about: usize) -> Duration {
    let began = Instant::now();
    while lives(world, by, about) {
        sleep(Duration::from_millis(10)).await;
    }
    began.elapsed()
}

#[test]
fn no_node_is_declared_down_at_twenty_percent_message_loss() {
    simulate(async {
        let world = started(config(5, 3, 4), 1).await;
        world.net.set_weather(Weather {
            loss: 0.2,
            delay_ms: 20,
            reordering: 0.1,
            ..Weather::default()
        });
        let end = Instant::now() + Duration::from_secs(200);
        while Instant::now() < end {
            sleep(Duration::from_millis(100)).await;
            let pairs = (0..5).flat_map(|by| (0..5).map(move |about| (by, about)));
            let away = pairs
                .filter(|(by, about)| !lives(&world, *by, *about))
                .collect::<Vec<_>>();
            assert!(away.is_empty(), "{away:?}");
        }
        world.end();
    });
}

#[test]
fn a_dead_paused_or_unreachable_node_is_detected_within_three_seconds() {
    simulate(async {
        for seed in 0..10 {
            let world = started(config(3, 3, 1), seed).await;
            world.net.set_weather(Weather {
                loss: 0.2,
                delay_ms: 20,
                ..Weather::default()
            });
            sleep(Duration::from_secs(20)).await;
            world.set_paused(1, true);
            let paused = noticed(&world, 0, 1).await;
            world.set_cut(0, 2, Some(Cut::Swallow));
            let cut = noticed(&world, 0, 2).await;
            world.calm();
            while !lives(&world, 0, 2) || !lives(&world, 0, 1) {
                sleep(Duration::from_millis(10)).await;
            }
            world.crash(1, Crash::Kill);
            let dead = noticed(&world, 0, 1).await;
            let most = Duration::from_secs(3);
            assert!(
                paused <= most && cut <= most && dead <= most / 4,
                "seed {seed}: {paused:?} {cut:?} {dead:?}"
            );
            world.end();
        }
    });
}

#[test]
fn connection_resets_during_requests_mark_no_node_as_down() {
    simulate(async {
        let world = started(config(3, 3, 1), 3).await;
        let end = Instant::now() + Duration::from_secs(60);
        while Instant::now() < end {
            drop(tokio::spawn({
                let world = world.clone();
                async move { send(&world, 0, "SET k v").await }
            }));
            sleep(Duration::from_millis(7)).await;
            (1..3).for_each(|peer| world.net.break_link(world.id(0), world.id(peer)));
            assert!((0..3).all(|about| lives(&world, 0, about)));
        }
        world.end();
    });
}

#[test]
fn the_failure_detector_distinguishes_a_broken_link_from_a_dead_node() {
    simulate(async {
        let world = started(config(5, 3, 4), 1).await;
        [(0, 1), (1, 0)]
            .iter()
            .for_each(|(from, to)| world.set_cut(*from, *to, Some(Cut::Swallow)));
        world.crash(2, Crash::Kill);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(
            (verdict(&world, 0, 1), verdict(&world, 1, 0)),
            (PeerLiveness::Cut, PeerLiveness::Cut)
        );
        assert_eq!(
            (verdict(&world, 0, 2), verdict(&world, 3, 1)),
            (PeerLiveness::Dead, PeerLiveness::Live)
        );
        [3, 4].iter().for_each(|at| world.crash(*at, Crash::Kill));
        sleep(Duration::from_secs(20)).await;
        assert_eq!(
            verdict(&world, 0, 2),
            PeerLiveness::Away,
            "nobody is left who could be asked"
        );
        assert!(node(&world, 0).members.has_lost_all_peers());
        world.calm();
        sleep(Duration::from_secs(5)).await;
        assert!(
            (1..5).all(|about| verdict(&world, 0, about) == PeerLiveness::Live)
                && !node(&world, 0).members.has_lost_all_peers()
        );
        world.end();
    });
}

#[test]
fn a_removed_member_is_notified_and_never_readmitted() {
    simulate(async {
        let world = started(config(4, 3, 4), 1).await;
        let gone = world.id(3);
        let removal = LayoutRequest::Remove(gone);
        assert!(
            node(&world, 0)
                .layout
                .stage_edit(&removal, true)
                .unwrap_err()
                .to_string()
                .contains("is live")
        );
        world.crash(3, Crash::Kill);
        noticed(&world, 0, 3).await;
        node(&world, 0).layout.stage_edit(&removal, true).unwrap();
        assert!(
            node(&world, 0)
                .layout
                .stage_edit(&removal, true)
                .unwrap_err()
                .to_string()
                .contains("no member")
        );
        sleep(Duration::from_secs(2)).await;
        let views = (0..3).map(|at| node(&world, at).executor.view().load_full());
        assert!(
            views
                .into_iter()
                .all(|view| !view.nodes.contains_key(&gone) && view.nodes.len() == 3)
        );
        let claims = |by: NodeId| {
            node(&world, 0).answer_peer_request(
                by,
                Request::Term(TermRequest::Claim(vec![(Partition(0), Term::NONE)])),
            )
        };
        assert!(matches!(
            claims(gone).await,
            Response::Refused(PeerRefusal::Removed)
        ));
        assert!(matches!(claims(world.id(1)).await, Response::Terms(_)));
        // The removed node restarts from its old disk, unaware of its removal.
        let mut member = node(&world, 0).membership().members[&gone].clone();
        (member.incarnation, member.state, member.decision) = (1_000, MemberState::Up, 0);
        for joining in [false, true] {
            let throttle = node(&world, 1).members.admit(member.clone(), joining).await;
            assert!(
                matches!(throttle, Ok(AdmitOutcome::Dismissed(why)) if why.contains("was removed"))
            );
        }
        assert!(
            !node(&world, 1)
                .executor
                .view()
                .load()
                .nodes
                .contains_key(&gone)
        );
        world.start(3);
        assert!(
            node(&world, 3)
                .members
                .wait_until_membership_ends()
                .await
                .contains("was removed from its cluster")
        );
        world.end();
    });
}

#[test]
fn a_joining_node_is_admitted_even_if_gossip_announces_it_during_its_handshake() {
    simulate(async {
        let world = started(config(3, 3, 4), 1).await;
        let here = node(&world, 0);
        let newcomer = Member {
            id: NodeId(9),
            name: "new".into(),
            ..here.own_member().unwrap()
        };
        let mut told = here.membership();
        told.members.insert(newcomer.id, newcomer.clone());
        let (throttle, ()) = tokio::join!(here.members.admit(newcomer, false), async {
            here.members.merge_membership(&told)
        });
        assert!(
            matches!(throttle, Ok(AdmitOutcome::Known(_))),
            "{throttle:?}"
        );
        world.end();
    });
}

#[test]
fn a_new_node_may_take_a_members_name_only_if_no_node_can_reach_that_member() {
    simulate(async {
        let world = started(config(3, 3, 4), 1).await;
        sleep(Duration::from_secs(5)).await;
        assert!(!send(&world, 0, "SET k v").await.is_error());
        let newcomer = |name: &str| Member {
            id: NodeId(9),
            name: name.into(),
            ..node(&world, 0).own_member().unwrap()
        };
        let taken = node(&world, 0)
            .members
            .admit(newcomer("n1"), true)
            .await
            .unwrap_err();
        assert!(taken.to_string().contains("is taken by node"), "{taken}");
        [(0, 1), (1, 0)]
            .iter()
            .for_each(|(from, to)| world.set_cut(*from, *to, Some(Cut::Refuse)));
        sleep(Duration::from_secs(5)).await;
        assert!(!lives(&world, 0, 1) && lives(&world, 2, 1));
        assert!(
            node(&world, 0)
                .members
                .admit(newcomer("n1"), true)
                .await
                .is_err(),
            "others reach it"
        );
        world.crash(1, Crash::Kill);
        sleep(Duration::from_secs(5)).await;
        assert!(
            node(&world, 0)
                .members
                .admit(newcomer("n1"), false)
                .await
                .is_err(),
            "who is a member has no need of a place"
        );
        assert_eq!(
            node(&world, 0).members.admit(newcomer("n1"), true).await,
            Ok(AdmitOutcome::Known(1))
        );
        assert!(
            !node(&world, 0)
                .membership()
                .members
                .contains_key(&NodeId(9)),
            "it will be known by the member's id"
        );
        assert!(keys_of(&world, 0).next().is_some());
        world.end();
    });
}

#[test]
fn a_node_overrides_its_stale_member_record_but_stops_if_another_takes_its_id() {
    simulate(async {
        let world = started(config(2, 2, 4), 1).await;
        let (own, other) = (node(&world, 1), node(&world, 0));
        let mut past = own.membership();
        past.members.get_mut(&own.me).unwrap().incarnation = 500;
        own.members.merge_membership(&past);
        assert_eq!(own.own_member().unwrap().incarnation, 501);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(other.membership(), own.membership());
        let mut twin = own.membership();
        let member = twin.members.get_mut(&own.me).unwrap();
        (member.incarnation, member.peer_port) = (600, 77);
        other.members.merge_membership(&twin);
        assert!(
            own.members
                .wait_until_membership_ends()
                .await
                .contains("another node took the place of this one")
        );
        world.end();
    });
}

/// Every node pings every other, so a change spreads in one round, and traffic per node is linear in the cluster size.
/// `REDYNAMO_MEMBERS=200` sets the size; that run takes minutes.
#[test]
fn news_of_a_membership_change_reaches_a_large_cluster_within_seconds() {
    let nodes = number("REDYNAMO_MEMBERS").unwrap_or(30) as usize;
    simulate(async {
        let world = started(config(nodes, 3, 256), 1).await;
        let bytes = world.net.delivered();
        let began = Instant::now();
        let last = world.id(nodes - 1);
        node(&world, 0)
            .layout
            .stage_edit(
                &LayoutRequest::Join {
                    node: last,
                    weight: Some(3),
                    zone: None,
                },
                false,
            )
            .unwrap();
        let told = node(&world, 0).membership();
        while !(0..nodes).all(|at| node(&world, at).membership() == told) {
            sleep(Duration::from_millis(10)).await;
        }
        let took = began.elapsed();
        sleep(Duration::from_secs(2)).await;
        let rate =
            (world.net.delivered() - bytes) as f64 / began.elapsed().as_secs_f64() / nodes as f64;
        println!("{nodes} nodes: all knew after {took:?}; {rate:.0} bytes per node and second");
        assert!(took < Duration::from_secs(15) && rate < 2_000.0 * nodes as f64);
        world.end();
    });
}

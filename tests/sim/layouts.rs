//! Clusters that grow, shrink and permanently lose nodes under write load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use redynamo::base::id::{Db, Partition, Region};
use redynamo::base::rng::Rng;
use redynamo::cluster::{LayoutEditTarget, Membership};
use redynamo::config::StrictDatabases;
use redynamo::node::{LayoutRequest, Node};
use redynamo::replication::shared::throttle::WorkPriority;
use redynamo::resp::Reply;
use redynamo::ring::Partitions;
use simulator::config::Weather;
use simulator::layouts::Operators;
use simulator::net::Cut;
use simulator::world::Crash;
use simulator::{SimConfig, World, check};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::scenarios::{config, send, started};
use super::simulate;

const KEYS: usize = 60;
const LONG: Duration = Duration::from_secs(60);

fn with_spares(nodes: usize, spares: usize) -> SimConfig {
    let mut config = SimConfig {
        operators: Operators {
            spares,
            ..Operators::default()
        },
        ..config(nodes, 3, 16)
    };
    // Use R = W = 2 even if the cluster starts with one node.
    (config.options.read_quorum, config.options.write_quorum) = (2, 2);
    config
}

fn node(world: &World, at: usize) -> Arc<Node> {
    world.node(at).unwrap().0
}

/// Writes all keys again through the current members.
async fn write(world: &World, round: usize) {
    let members = world.members();
    for key in 0..KEYS {
        let told = send(
            world,
            members[key % members.len()],
            &format!("SET key:{key} {round}"),
        )
        .await;
        assert_eq!(told, Reply::ok(), "key {key} in round {round}");
    }
}

/// Reads all keys through every member, and checks their values.
async fn read(world: &World, round: usize) {
    for at in world.members() {
        for key in 0..KEYS {
            let told = send(world, at, &format!("GET key:{key}")).await;
            assert_eq!(
                told,
                Reply::bulk(round.to_string()),
                "key {key} at node {at} in round {round}"
            );
        }
    }
}

/// Reads and writes until the layout change completes. No command may be refused, and no read may be stale.
async fn serve_until_it_rests(world: &Arc<World>, round: usize) -> Membership {
    let rests = tokio::spawn({
        let world = world.clone();
        async move { world.rests(LONG).await }
    });
    let mut last: BTreeMap<usize, usize> = (0..KEYS).map(|key| (key, round)).collect();
    for turn in 0.. {
        if rests.is_finished() {
            break;
        }
        let key = turn * 7 % KEYS;
        let members = world.members();
        let one = members[turn % members.len()];
        let other = members[(turn / 3) % members.len()];
        let seen = send(world, one, &format!("GETSET key:{key} {}", round + turn)).await;
        if seen == Reply::NilArray && !world.members().contains(&one) {
            // The node left before replying, so the write may or may not have been applied.
            let now = send(world, world.members()[0], &format!("GET key:{key}")).await;
            assert!(
                [last[&key], round + turn]
                    .map(|value| Reply::bulk(value.to_string()))
                    .contains(&now),
                "{now:?}"
            );
            assert_eq!(
                send(
                    world,
                    world.members()[0],
                    &format!("SET key:{key} {}", round + turn)
                )
                .await,
                Reply::ok()
            );
        } else {
            assert_eq!(
                seen,
                Reply::bulk(last[&key].to_string()),
                "key {key} at node {one}, turn {turn}"
            );
        }
        last.insert(key, round + turn);
        let told = send(world, other, &format!("GET key:{key}")).await;
        // A node that has left may refuse the read, but must not return a wrong value.
        let has_left =
            !world.members().contains(&other) && matches!(told, Reply::Error(_) | Reply::NilArray);
        let is_right = told == Reply::bulk((round + turn).to_string());
        assert!(
            is_right || has_left,
            "key {key} at node {other}, turn {turn}: {told:?}"
        );
        sleep(Duration::from_millis(5)).await;
    }
    rests.await.unwrap().unwrap();
    node(world, world.members()[0]).membership()
}

async fn all_is_well(world: &World) {
    let began = Instant::now();
    while let Err(why) = check::converged(world).and_then(|()| check::given_back(world)) {
        assert!(began.elapsed() < LONG, "{why}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// A new node requests partitions only once all members know it; before that, writes would reach too few new owners.
#[test]
fn a_cluster_grows_from_one_node_to_five_and_shrinks_to_three_under_load() {
    simulate(async {
        let world = started(with_spares(1, 4), 1).await;
        write(&world, 1).await;
        let mut round = 1_000;
        for joining in [vec![1], vec![2], vec![3, 4]] {
            write(&world, round).await;
            let before = node(&world, 0).membership().active_layout();
            for at in &joining {
                world.join(*at).await;
            }
            let after = serve_until_it_rests(&world, round).await.active_layout();
            let moved = before.moves(&after).len() as u64;
            let least = after.min_moves(&before);
            println!(
                "{} nodes: {moved} partitions moved, {least} at least",
                world.members().len()
            );
            assert!(joining.len() > 1 || moved == least);
            assert!(
                world
                    .members()
                    .iter()
                    .all(|at| after.share(world.id(*at)).owned > 0)
            );
            all_is_well(&world).await;
            round += 10_000;
        }
        write(&world, round).await;
        for leaving in [1, 3] {
            node(&world, 2)
                .layout
                .stage_edit(&LayoutRequest::Leave(world.id(leaving)), false)
                .unwrap();
        }
        node(&world, 4).layout.commit(&[]).unwrap_err();
        sleep(Duration::from_secs(1)).await;
        node(&world, 4).layout.commit(&[]).unwrap();
        serve_until_it_rests(&world, round).await;
        assert_eq!(world.members(), [0, 2, 4]);
        all_is_well(&world).await;
        write(&world, 7).await;
        read(&world, 7).await;
        world.end();
    });
}

/// A coordinator asks each node that it has pulled rows from for read leases, even a former owner.
#[test]
fn a_node_leaves_although_reads_never_pause() {
    simulate(async {
        let world = started(with_spares(4, 0), 1).await;
        write(&world, 1).await;
        let (leaver, partitions) = (world.id(3), Vec::from_iter((0..16).map(Partition)));
        let load = async |at| {
            for turn in 0..=usize::MAX {
                let executor = node(&world, at).executor.clone();
                let puller = executor.anti_entropy_puller();
                puller
                    .sync_with(leaver, &partitions, WorkPriority::CatchUp)
                    .await;
                send(&world, at, &format!("GET key:{}", turn % KEYS)).await;
                sleep(Duration::from_millis(5)).await;
            }
        };
        node(&world, 0)
            .layout
            .stage_edit(&LayoutRequest::Leave(leaver), true)
            .unwrap();
        tokio::select! {
            biased;
            rested = world.rests(LONG) => rested.unwrap(),
            _ = join_all([0, 1, 2].map(&load)) => unreachable!(),
        }
        assert_eq!(world.members(), [0, 1, 2]);
        world.end();
    });
}

#[test]
fn every_node_estimates_the_remaining_transfer_time_of_a_new_owner() {
    simulate(async {
        let mut config = with_spares(3, 1);
        config.partitions = Partitions::new(64).unwrap();
        let world = started(config, 1).await;
        write(&world, 1).await;
        world.join(3).await;
        let mut told = BTreeSet::new();
        let began = Instant::now();
        while told.len() < 4 {
            assert!(began.elapsed() < LONG, "only {told:?}");
            for at in 0..4 {
                let gains = node(&world, at)
                    .membership()
                    .gained_and_copied_counts()
                    .get(&world.id(3))
                    .copied()
                    .unwrap_or_default();
                told.extend(
                    node(&world, at)
                        .layout
                        .transfer_time_left(gains)
                        .map(|_| at),
                );
            }
            sleep(Duration::from_millis(1)).await;
        }
        world.rests(LONG).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        assert_eq!(
            node(&world, 0).layout.transfer_elapsed(),
            None,
            "nothing is on its way"
        );
        world.end();
    });
}

#[test]
fn one_of_two_concurrent_layout_changes_applies_and_the_other_stays_staged() {
    simulate(async {
        let world = started(with_spares(4, 0), 2).await;
        write(&world, 1).await;
        sleep(Duration::from_secs(2)).await;
        let wish = |at: usize, weight| LayoutRequest::Join {
            node: world.id(at),
            weight: Some(weight),
            zone: None,
        };
        // Two nodes propose layout changes concurrently.
        node(&world, 0)
            .layout
            .stage_edit(&wish(1, 3), true)
            .unwrap();
        node(&world, 2)
            .layout
            .stage_edit(&wish(3, 5), true)
            .unwrap();
        let layouts = || [0, 2].map(|at| node(&world, at).membership().latest_layout().hash());
        assert_ne!(layouts()[0], layouts()[1]);
        world.rests(LONG).await.unwrap();
        let settled = node(&world, 1).membership();
        let weights = [1, 3].map(|at| settled.active_layout().member(world.id(at)).unwrap().weight);
        assert!(weights == [3, 1] || weights == [1, 5], "{weights:?}");
        let refused = if weights[0] == 3 { 3 } else { 1 };
        assert_eq!(
            settled.staged_edits(),
            [LayoutEditTarget::Member(world.id(refused))]
        );
        node(&world, 3).layout.commit(&[]).unwrap();
        world.rests(LONG).await.unwrap();
        let settled = node(&world, 0).membership().active_layout();
        assert_eq!(
            [1, 3].map(|at| settled.member(world.id(at)).unwrap().weight),
            [3, 5]
        );
        read(&world, 1).await;
        world.end();
    });
}

#[test]
fn replacing_a_dead_node_moves_exactly_its_partitions_to_the_replacement() {
    simulate(async {
        let mut config = with_spares(4, 1);
        config.options.joins_staged = true;
        let world = started(config, 3).await;
        write(&world, 1).await;
        sleep(Duration::from_secs(2)).await;
        let before = node(&world, 0).membership().active_layout();
        world.join(4).await;
        world.crash(2, Crash::Wipe);
        let (gone, by) = (world.id(2), world.id(4));
        let replace = LayoutRequest::Replace { gone, by };
        assert!(
            node(&world, 0)
                .layout
                .stage_edit(&replace, true)
                .unwrap_err()
                .to_string()
                .contains("is live")
        );
        sleep(Duration::from_secs(5)).await;
        assert!(
            node(&world, 0)
                .membership()
                .active_layout()
                .member(by)
                .is_none(),
            "it waits for somebody who says so"
        );
        node(&world, 0).layout.stage_edit(&replace, true).unwrap();
        while node(&world, 1)
            .membership()
            .active_layout()
            .member(by)
            .is_none()
        {
            sleep(Duration::from_millis(50)).await;
        }
        let after = node(&world, 0).membership().active_layout();
        let moves = before.moves(&after);
        assert!(
            moves
                .iter()
                .all(|one| (one.from, one.to) == (Some(gone), by)),
            "{moves:?}"
        );
        assert_eq!(moves.len() as u64, before.share(gone).owned);
        for at in [0, 1, 3, 4] {
            assert_eq!(send(&world, at, "GET key:0").await, Reply::bulk("1"));
        }
        world.end();
    });
}

#[test]
fn a_layout_change_completes_despite_crashes_at_random_points() {
    simulate(async {
        for seed in 0..20 {
            let world = started(with_spares(3, 1), seed).await;
            write(&world, 1).await;
            world.join(3).await;
            let mut rng = Rng::new(seed);
            for _ in 0..3 {
                sleep(Duration::from_millis(rng.below(400))).await;
                let at = rng.below(4) as usize;
                world.crash(at, Crash::Kill);
                sleep(Duration::from_millis(rng.below(3_000))).await;
                world.start(at);
            }
            world
                .rests(LONG)
                .await
                .unwrap_or_else(|why| panic!("seed {seed}: {why}"));
            assert!(world.settled(LONG).await);
            all_is_well(&world).await;
            read(&world, 1).await;
            world.end();
        }
    });
}

/// No node is ready while all wait for the lost one, so a node that is not ready must accept the removal.
#[test]
fn a_dead_member_can_be_removed_even_while_its_absence_keeps_all_nodes_unready() {
    simulate(async {
        let world = started(with_spares(3, 0), 8).await;
        write(&world, 1).await;
        sleep(Duration::from_secs(2)).await;
        // Node 2 is lost, node 1 restarts empty and node 0 restarts intact, so neither survivor can become ready.
        [1, 2].iter().for_each(|at| world.crash(*at, Crash::Wipe));
        world.crash(0, Crash::Kill);
        [0, 1].iter().for_each(|at| world.start(*at));
        let removal = LayoutRequest::Remove(world.id(2));
        assert!(
            node(&world, 0)
                .layout
                .stage_edit(&removal, true)
                .unwrap_err()
                .to_string()
                .contains("has not yet checked")
        );
        sleep(Duration::from_secs(10)).await;
        assert!([0, 1].iter().all(|at| !node(&world, *at).is_ready()));
        node(&world, 0).layout.stage_edit(&removal, true).unwrap();
        while ![0, 1].iter().all(|at| node(&world, *at).is_ready()) {
            sleep(Duration::from_millis(50)).await;
        }
        for key in 0..KEYS {
            assert_eq!(
                send(&world, key % 2, &format!("GET key:{key}")).await,
                Reply::bulk("1")
            );
        }
        world.end();
    });
}

#[test]
fn reads_see_all_writes_while_an_unreplicated_cluster_grows_over_slow_links() {
    simulate(async {
        let config = SimConfig {
            operators: Operators {
                spares: 2,
                ..Operators::default()
            },
            ..config(3, 1, 16)
        };
        let world = started(config, 1).await;
        write(&world, 1).await;
        sleep(Duration::from_secs(2)).await;
        world.net.set_weather(Weather {
            delay_ms: 50,
            ..Weather::default()
        });
        world.join(3).await;
        let clients: JoinSet<bool> = (0..KEYS)
            .map(|key| finds_its_own(world.clone(), key))
            .collect();
        let found = clients.join_all().await;
        world.end();
        assert_eq!(found, [true; KEYS]);
    });
}

/// Reads and sometimes writes a key through each node in turn. Returns whether every read saw the latest write.
async fn finds_its_own(world: Arc<World>, key: usize) -> bool {
    let end = Instant::now() + LONG / 4;
    let mut last = 1;
    for turn in 2.. {
        if Instant::now() > end {
            break;
        }
        if (turn + key).is_multiple_of(4) {
            if send(&world, turn % 3, &format!("SET key:{key} {turn}")).await != Reply::ok() {
                // The key briefly had two coordinators, so the write's outcome is unknown.
                break;
            }
            last = turn;
        }
        if send(&world, (turn + 1) % 3, &format!("GET key:{key}")).await
            != Reply::bulk(last.to_string())
        {
            return false;
        }
    }
    true
}

#[test]
fn an_isolated_node_delays_a_layout_change_but_no_commands() {
    simulate(async {
        let world = started(with_spares(5, 1), 6).await;
        write(&world, 1).await;
        sleep(Duration::from_secs(2)).await;
        let ways: Vec<(usize, usize)> = (0..6)
            .filter(|at| *at != 4)
            .flat_map(|at| [(4, at), (at, 4)])
            .collect();
        ways.iter()
            .for_each(|(from, to)| world.set_cut(*from, *to, Some(Cut::Refuse)));
        sleep(Duration::from_secs(3)).await;
        world.join(5).await;
        sleep(Duration::from_secs(10)).await;
        let members = node(&world, 0).membership();
        assert!(
            members.layouts.change_in_progress().is_some()
                && members.nodes_blocking_change().contains(&world.id(4))
        );
        for key in 0..KEYS {
            assert_eq!(
                send(&world, key % 4, &format!("GETSET key:{key} 2")).await,
                Reply::bulk("1")
            );
        }
        ways.iter()
            .for_each(|(from, to)| world.set_cut(*from, *to, None));
        world.rests(LONG).await.unwrap();
        all_is_well(&world).await;
        read(&world, 2).await;
        world.end();
    });
}

#[test]
fn the_replication_factor_of_a_database_changes_without_client_errors() {
    simulate(async {
        let world = started(with_spares(5, 0), 6).await;
        let mut round = 1_000;
        let key = Partition(0);
        for (own, owners) in [(Some(1), 1), (Some(5), 5), (Some(2), 2), (None, 3)] {
            write(&world, round).await;
            node(&world, round % 5)
                .layout
                .stage_edit(&LayoutRequest::ReplicasOf(Db(0), own), true)
                .unwrap();
            let settled = serve_until_it_rests(&world, round).await.active_layout();
            let count = |db: u8| {
                settled
                    .owners_of(Region {
                        db: Db(db),
                        partition: key,
                    })
                    .len()
            };
            assert_eq!((count(0), count(1)), (owners, 3));
            all_is_well(&world).await;
            round += 10_000;
        }
        write(&world, 7).await;
        read(&world, 7).await;
        world.end();
    });
}

#[test]
fn a_non_owner_coordinator_reads_from_a_sole_owner_that_has_just_restarted() {
    simulate(async {
        let world = started(with_spares(4, 0), 7).await;
        node(&world, 0)
            .layout
            .stage_edit(&LayoutRequest::ReplicasOf(Db(0), Some(1)), true)
            .unwrap();
        world.rests(LONG).await.unwrap();
        write(&world, 1).await;
        all_is_well(&world).await;
        let asked = |key: usize| format!("DYNAMO.WITH STRICT GET key:{key}");
        let mut proxied = 0;
        for at in [3, 1, 2] {
            world.crash(at, Crash::Kill);
            sleep(Duration::from_secs(5)).await;
            world.start(at);
            while !world.settled(Duration::from_millis(50)).await {
                for key in 0..KEYS {
                    let region = Region {
                        db: Db(0),
                        partition: world
                            .config
                            .partitions
                            .of_key(format!("key:{key}").as_bytes()),
                    };
                    let view = node(&world, 0).executor.view().load_full();
                    let elsewhere = view.coordinator(region.partition)
                        != view.ring.owners_of(region).first().copied();
                    match send(&world, 0, &asked(key)).await {
                        // Reads fail while the key's only owner is still considered down.
                        Reply::Error(_) => {}
                        told => {
                            assert_eq!(
                                told,
                                Reply::bulk("1"),
                                "key {key} while node {at} comes back"
                            );
                            proxied += usize::from(elsewhere);
                        }
                    }
                }
            }
        }
        assert!(proxied > 0);
        read(&world, 1).await;
        world.end();
    });
}

/// An unreachable member may hold data, so the initial layout must not be recomputed without a data transfer.
#[test]
fn a_join_loses_no_writes_held_only_by_an_unreachable_node() {
    simulate(async {
        let mut config = with_spares(3, 1);
        (
            config.replicas,
            config.options.read_quorum,
            config.options.write_quorum,
        ) = (1, 1, 1);
        config.options.strict = StrictDatabases::All;
        let world = started(config, 9).await;
        // Isolate node 0, so that its peers never learn that it has data.
        let ways = [(0, 1), (0, 2), (1, 0), (2, 0)];
        ways.iter()
            .for_each(|(from, to)| world.set_cut(*from, *to, Some(Cut::Refuse)));
        let mut written = Vec::new();
        for key in 0..KEYS {
            if send(&world, 0, &format!("SET key:{key} 1")).await == Reply::ok() {
                written.push(key);
            }
        }
        assert!(!written.is_empty());
        world.crash(0, Crash::Kill);
        ways.iter()
            .for_each(|(from, to)| world.set_cut(*from, *to, None));
        world.join(3).await;
        assert!(world.members().contains(&3));
        for key in &written {
            assert_ne!(
                send(&world, 1, &format!("GET key:{key}")).await,
                Reply::Nil,
                "key {key}"
            );
        }
        world.start(0);
        world.rests(LONG).await.unwrap();
        assert!(world.settled(LONG).await);
        for key in &written {
            assert_eq!(
                send(&world, 1, &format!("GET key:{key}")).await,
                Reply::bulk("1"),
                "key {key}"
            );
        }
        world.end();
    });
}

#[test]
fn a_layout_change_finishes_after_its_only_pending_owner_is_removed() {
    simulate(async {
        let mut config = with_spares(3, 1);
        (
            config.replicas,
            config.options.read_quorum,
            config.options.write_quorum,
        ) = (1, 1, 1);
        let world = started(config, 10).await;
        write(&world, 1).await;
        sleep(Duration::from_secs(2)).await;
        world.join(3).await;
        let gone = world.id(3);
        while node(&world, 0)
            .membership()
            .latest_layout()
            .member(gone)
            .is_none()
        {
            sleep(Duration::from_millis(1)).await;
        }
        world.crash(3, Crash::Wipe);
        assert!(
            node(&world, 0)
                .membership()
                .layouts
                .change_in_progress()
                .is_some()
        );
        sleep(Duration::from_secs(5)).await;
        node(&world, 0)
            .layout
            .stage_edit(&LayoutRequest::Remove(gone), true)
            .unwrap();
        let began = Instant::now();
        while [0, 1, 2].iter().any(|at| {
            node(&world, *at)
                .membership()
                .latest_layout()
                .member(gone)
                .is_some()
        }) {
            assert!(began.elapsed() < LONG, "it still waits");
            sleep(Duration::from_millis(50)).await;
        }
        for key in 0..KEYS {
            assert_eq!(
                send(&world, key % 3, &format!("GET key:{key}")).await,
                Reply::bulk("1"),
                "key {key}"
            );
        }
        world.end();
    });
}

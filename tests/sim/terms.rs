//! A coordinator learns of later terms and missed writes before it writes: see rule 7 (terms).

use std::time::Duration;

use redynamo::base::id::{ActorId, Db, Partition, Region, Term};
use redynamo::causality::{Dot, RowChange};
use redynamo::commands::core::session::Quorum;
use redynamo::config::StrictDatabases;
use redynamo::model::{Delta, RowKey};
use redynamo::resp::Reply;
use simulator::net::Cut;
use tokio::time::sleep;

use super::ranked::{Cluster, STRICT, bulk};
use super::scenarios::{config, coordinated_by, send, started, unfenced};
use super::simulate;

/// If a coordinator learned of a later term only while writing, a healthy cluster could return UNKNOWN.
#[test]
fn a_coordinator_learns_a_later_term_from_its_peers_before_writing() {
    for seed in 0..10 {
        simulate(async {
            let cluster = Cluster::start(3, seed).await;
            assert_eq!(cluster.ask(0, STRICT, "SET k a").await, Reply::ok());
            let node = cluster.world.id(cluster.order[2]);
            let term = |number| [(Partition(0), Term { number, node })];
            // The third owner has claimed terms 8 and 9, but the first has received only the claim for 8.
            cluster
                .node(2)
                .replica()
                .terms()
                .grant_terms(&term(9))
                .unwrap();
            cluster
                .node(0)
                .replica()
                .terms()
                .grant_terms(&term(8))
                .unwrap();
            assert_eq!(
                cluster.ask(0, STRICT, "DYNAMO.WITH W 3 GETSET k b").await,
                bulk("a"),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

/// A returning owner may know a later term. The coordinator must confirm its terms with that owner, or the next strict write
/// would return UNKNOWN.
#[test]
fn a_strict_write_succeeds_after_an_owner_that_claimed_a_term_while_isolated_returns() {
    for seed in 0..10 {
        simulate(async {
            let cluster = Cluster::of(config(2, 2, 1), seed).await;
            assert_eq!(cluster.ask(0, STRICT, "SET k a").await, Reply::ok());
            cluster.part(0, 1, Some(Cut::Refuse));
            cluster.follows(1, 1).await;
            // The isolated owner grants itself a term.
            let partition = Partition(0);
            let node = cluster.world.id(cluster.order[1]);
            let number = cluster.node(0).replica().terms().latest(partition).number + 1;
            cluster
                .node(1)
                .replica()
                .terms()
                .grant_terms(&[(partition, Term { number, node })])
                .unwrap();
            cluster.heal().await;
            assert_eq!(
                cluster.ask(0, STRICT, "GETSET k b").await,
                bulk("a"),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

/// Disconnects two owners until `parted` returns true. Meanwhile the second grants itself a later term.
async fn with_a_later_term_elsewhere(seed: u64, parted: impl Fn(&Cluster) -> bool) -> Cluster {
    let cluster = Cluster::of(config(2, 2, 1), seed).await;
    assert_eq!(cluster.ask(0, STRICT, "SET k a").await, Reply::ok());
    cluster.part(0, 1, Some(Cut::Refuse));
    cluster.follows(1, 1).await;
    while !parted(&cluster) {
        sleep(Duration::from_millis(1)).await;
    }
    let partition = Partition(0);
    let node = cluster.world.id(cluster.order[1]);
    let number = cluster.node(0).replica().terms().latest(partition).number + 1;
    cluster
        .node(1)
        .replica()
        .terms()
        .grant_terms(&[(partition, Term { number, node })])
        .unwrap();
    cluster.world.net.heal_all();
    cluster
}

fn sees(cluster: &Cluster, by: usize, other: usize) -> bool {
    cluster
        .node(by)
        .coordinator
        .view()
        .load()
        .counts_in_quorum(cluster.world.id(cluster.order[other]))
}

/// The returning owner may have coordinated briefly. Learning its term only during a write would make that write return UNKNOWN.
#[test]
fn a_strict_write_succeeds_right_after_an_owner_with_a_later_term_reconnects() {
    for seed in 0..10 {
        simulate(async {
            let cluster = with_a_later_term_elsewhere(seed, |cluster| !sees(cluster, 0, 1)).await;
            while !(sees(&cluster, 0, 1) && sees(&cluster, 1, 0)) {
                sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(
                cluster.ask(0, STRICT, "GETSET k b").await,
                bulk("a"),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

#[test]
fn a_strict_write_succeeds_right_after_an_interim_coordinator_steps_down() {
    for seed in 0..10 {
        simulate(async {
            let cluster = with_a_later_term_elsewhere(seed, |_| true).await;
            cluster.follows(1, 0).await;
            sleep(Duration::from_millis(50)).await;
            assert_eq!(
                cluster.ask(0, STRICT, "GETSET k b").await,
                bulk("a"),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

/// The owner still has the value that the missed write replaced. With a later timestamp, that stale value would hide the next
/// write.
#[test]
fn an_owner_fetches_a_missed_write_before_acknowledging_a_later_one() {
    for seed in 0..20 {
        simulate(async {
            let config = if seed < 10 {
                config(3, 3, 1)
            } else {
                unfenced(4, 4, 1)
            };
            let owners = config.replicas;
            let cluster = Cluster::of(config, seed).await;
            let all = Quorum {
                write: Some(owners),
                ..STRICT
            };
            assert_eq!(cluster.ask(0, all, "SET k first").await, Reply::ok());
            cluster.part(0, 2, Some(Cut::Refuse));
            assert_eq!(
                cluster
                    .ask(
                        0,
                        Quorum {
                            write: Some(1),
                            ..STRICT
                        },
                        "SET k missed"
                    )
                    .await,
                Reply::ok()
            );
            cluster.part(0, 2, None);
            for other in (1..owners.into()).filter(|place| *place != 2) {
                cluster.part(0, other, Some(Cut::Refuse));
            }
            assert_eq!(cluster.ask(0, STRICT, "SET k last").await, Reply::ok());
            let region = Region {
                db: Db(0),
                partition: Partition(0),
            };
            let cell = cluster
                .node(2)
                .replica()
                .reader()
                .read_cell(region, &RowKey::head(Db(0), b"k"))
                .unwrap();
            assert_eq!(cell.versions().len(), 1, "seed {seed}");
            cluster.heal().await;
            cluster.world.end();
        });
    }
}

/// The node restarts before its failure is detected. It reconnects to its peers one by one, and considers each the coordinator in
/// turn.
#[test]
fn a_quick_restart_of_a_replica_does_not_fail_the_next_write() {
    for seed in 0..10 {
        simulate(async {
            let mut config = config(3, 3, 1);
            config.options.write_quorum = 3;
            let cluster = Cluster::of(config, seed).await;
            assert_eq!(cluster.ask(0, STRICT, "SET k a").await, Reply::ok());
            cluster.part(0, 2, Some(Cut::Refuse));
            cluster.part(1, 2, Some(Cut::Refuse));
            cluster.kill(2);
            cluster.revive(2);
            for other in [1, 0] {
                cluster.follows(2, other + 1).await;
                sleep(Duration::from_millis(20)).await;
                cluster.part(other, 2, None);
            }
            cluster.follows(2, 0).await;
            sleep(Duration::from_millis(300)).await;
            assert_eq!(
                cluster.ask(0, STRICT, "GETSET k b").await,
                bulk("a"),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

/// While a flush syncs one partition, its node loses and reclaims another. The node then holds that partition's term but lacks
/// its latest rows.
#[test]
fn a_database_flush_first_syncs_a_partition_that_briefly_had_another_coordinator() {
    for strict in [StrictDatabases::All, StrictDatabases::These(Vec::new())] {
        simulate(async {
            let mut config = config(3, 3, 16);
            config.options.strict = strict;
            let world = started(config, 0).await;
            let node = |at| world.node(at).unwrap().0;
            let row_of = |key: &str| RowKey::head(Db(0), key.as_bytes());
            let region_of = |key: &str| Region {
                db: Db(0),
                partition: world
                    .config
                    .partitions
                    .of_token(RowKey::token_of(&row_of(key)).unwrap()),
            };
            let key = coordinated_by(&world, 0).next().unwrap();
            let (lost, row) = (region_of(&key), row_of(&key));
            let mut regions = coordinated_by(&world, 0).map(|key| region_of(&key));
            let pulled = regions.find(|region| *region != lost).unwrap();
            assert_eq!(send(&world, 0, &format!("SET {key} a")).await, Reply::ok());
            sleep(Duration::from_secs(1)).await;

            // Simulate a write of the key by another coordinator, stored only on the two other nodes.
            let first = node(0);
            let cell = first.replica().reader().read_cell(lost, &row).unwrap();
            let mut missed = cell.versions()[0].clone();
            missed.dot = Dot::new(ActorId(77), 1);
            let change = RowChange {
                new: [missed].into_iter().collect(),
                superseded: cell.dots().collect(),
            };
            let delta = Delta::of_row(lost, row.clone(), change);
            let theirs = first
                .replica()
                .terms()
                .latest(lost.partition)
                .next(world.id(1));
            for other in [node(1), node(2)] {
                other
                    .replica()
                    .terms()
                    .adopt_term_if_newer(lost.partition, theirs)
                    .unwrap();
                other.replica().apply(&delta, 0, false).unwrap();
            }

            first.coordinator.terms().revoke_authority(pulled.partition);
            let claim_again = async {
                first
                    .replica()
                    .terms()
                    .adopt_term_if_newer(lost.partition, theirs)
                    .unwrap();
                first
                    .coordinator
                    .terms()
                    .claim_terms(&[lost.partition])
                    .await
            };
            let regions = [lost, pulled];
            let flush = first
                .coordinator
                .database_flusher()
                .clear_here(&regions, None);
            assert_eq!(tokio::join!(biased; flush, claim_again).0.err(), None);
            sleep(Duration::from_secs(5)).await;
            assert_eq!(send(&world, 1, &format!("GET {key}")).await, Reply::Nil);
            world.end();
        });
    }
}

//! A coordinator learns of later terms and missed writes before it writes: see rule 7 (terms).

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::{FutureExt, pending};
use redynamo::base::id::{ActorId, Db, Partition, Region, Term};
use redynamo::causality::{Dot, RowChange};
use redynamo::commands::core::session::Quorum;
use redynamo::config::StrictDatabases;
use redynamo::model::{Delta, RowKey};
use redynamo::peer::{Request, Response, SyncRequest};
use redynamo::replication::shared::throttle::WorkPriority;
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
        .executor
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

/// Lets an owner miss a write of `fields` fields, and then get the next one from a slow peer.
/// Returns the number of its requests for rows, and of the fields in which the owner has no stale version afterwards.
fn repair_missed_fields(fields: usize, is_peer_busy: bool) -> (usize, usize) {
    simulate(async {
        let mut config = config(3, 3, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        let delay = config.options.peer_timeout * 9 / 10;
        let cluster = Cluster::of(config, 0).await;
        let write = async |value: &str| {
            let pairs = (0..fields).map(|at| format!(" {at} {value}"));
            let line = format!("HSET k{}", String::from_iter(pairs));
            assert!(matches!(cluster.ask(0, STRICT, &line).await, Reply::Int(_)));
        };
        write("a").await;
        sleep(Duration::from_millis(100)).await;
        let (record, recorded) = mpsc::channel();
        *cluster.world.net.interceptor.lock() = Some(Arc::new(move |_, request, send| {
            let rows = match &request {
                Request::Sync(SyncRequest::Row { row, .. }) => vec![row.clone()],
                Request::Sync(SyncRequest::Rows(all)) if is_peer_busy => {
                    let answer = Response::Rows(vec![None; all.len()]);
                    return sleep(delay).map(|()| Ok(answer)).boxed();
                }
                Request::Sync(SyncRequest::Rows(all)) => {
                    Vec::from_iter(all.iter().map(|it| it.row.clone()))
                }
                // Neither hints nor anti-entropy may do the repair.
                Request::Sync(_) | Request::Delta(_) => return pending().boxed(),
                _ => return send(&request),
            };
            record.send(rows).unwrap();
            let answer = send(&request);
            sleep(delay).then(|()| answer).boxed()
        }));
        cluster.part(0, 2, Some(Cut::Refuse));
        write("b").await;
        cluster.part(0, 2, None);
        write("c").await;
        sleep(Duration::from_secs(5)).await;
        let (owner, db, partition) = (cluster.node(2), Db(0), Partition(0));
        let requests = Vec::from_iter(recorded.try_iter());
        let mut repaired = BTreeSet::from_iter(requests.concat());
        repaired.retain(|row| {
            let reader = owner.replica().reader();
            let cell = reader.read_cell(Region { db, partition }, row).unwrap();
            cell.value_data().map(|it| it.inline_bytes()[0]).eq(*b"c")
        });
        cluster.world.end();
        (requests.len(), repaired.len())
    })
}

#[test]
fn missed_fields_are_fetched_in_batches() {
    let (requests, repaired) = repair_missed_fields(3_000, false);
    assert_eq!(repaired, 3_000);
    assert!((1..30).contains(&requests), "{requests}");
}

/// There are more of them than can be fetched at once, so some spend most of a timeout in the queue.
#[test]
fn missed_fields_that_a_batch_leaves_out_are_fetched_singly() {
    assert_eq!(repair_missed_fields(500, true), (500, 500));
}

#[test]
fn a_sync_completes_although_thousands_of_its_rows_arrive_from_elsewhere() {
    simulate(async {
        let mut config = config(3, 3, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        let cluster = Cluster::of(config, 0).await;
        let is_first = AtomicBool::new(true);
        *cluster.world.net.interceptor.lock() =
            Some(Arc::new(move |_, request, send| match request {
                Request::Delta(_) => pending().boxed(),
                Request::Sync(SyncRequest::Leaves { .. }) if is_first.swap(false, Relaxed) => {
                    let answer = send(&request);
                    sleep(Duration::from_secs(2)).then(|()| answer).boxed()
                }
                _ => send(&request),
            }));
        cluster.part(0, 2, Some(Cut::Refuse));
        let pairs = String::from_iter((0..3_000).map(|at| format!(" {at} v")));
        let reply = cluster.ask(0, STRICT, &format!("HSET k{pairs}")).await;
        assert_eq!(reply, Reply::Int(3_000));
        sleep(Duration::from_millis(100)).await;
        cluster.part(0, 2, None);
        let owner = cluster.node(2);
        let puller = owner.executor.anti_entropy_puller();
        let pull = |place: usize| {
            let peer = cluster.world.id(cluster.order[place]);
            puller.sync_with(peer, &[Partition(0)], WorkPriority::CatchUp)
        };
        let (one, other) = tokio::join!(pull(0), pull(1));
        assert_eq!((one.ended, other.ended), (None, None));
        cluster.world.end();
    });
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

            first.executor.terms().revoke_authority(pulled.partition);
            let claim_again = async {
                first
                    .replica()
                    .terms()
                    .adopt_term_if_newer(lost.partition, theirs)
                    .unwrap();
                first.executor.terms().claim_terms(&[lost.partition]).await
            };
            let regions = [lost, pulled];
            let flush = first.executor.database_flusher().clear_here(&regions, None);
            assert_eq!(tokio::join!(biased; flush, claim_again).0.err(), None);
            sleep(Duration::from_secs(5)).await;
            assert_eq!(send(&world, 1, &format!("GET {key}")).await, Reply::Nil);
            world.end();
        });
    }
}

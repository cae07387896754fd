//! Read leases allow local reads, and expire before a new coordinator acknowledges its first write.

use std::time::Duration;

use redynamo::base::id::{Db, Partition, Region};
use redynamo::commands::core::session::Quorum;
use redynamo::resp::Reply;
use simulator::net::Cut;
use simulator::{Plant, SimConfig};
use tokio::time::{Instant, sleep};

use super::ranked::{Cluster, PLAIN, STRICT, bulk};
use super::scenarios::{config, explained, started_with};
use super::simulate;

const REGION: Region = Region {
    db: Db(0),
    partition: Partition(0),
};

/// Starts a cluster, writes `k`, and reads it for `ms` milliseconds so that the coordinator holds read leases.
async fn leased(config: SimConfig, plant: Option<Plant>, ms: u64) -> Cluster {
    let cluster = Cluster::in_world(started_with(config, ms, plant).await).await;
    assert_eq!(cluster.insist(0, STRICT, "SET k old").await, Reply::ok());
    sleep(Duration::from_secs(3)).await;
    assert!(!holds(&cluster), "without reads there are no leases");
    assert!(holds_after_reads(&cluster, ms).await);
    cluster
}

fn holds(cluster: &Cluster) -> bool {
    cluster.node(0).executor.leases().has_lease_quorum(REGION)
}

async fn holds_after_reads(cluster: &Cluster, ms: u64) -> bool {
    let end = Instant::now() + Duration::from_millis(ms);
    while Instant::now() < end {
        assert_eq!(cluster.ask(0, STRICT, "GET k").await, bulk("old"));
        sleep(Duration::from_millis(3)).await;
    }
    holds(cluster)
}

fn cut_off_the_coordinator(cluster: &Cluster) {
    [1, 2]
        .into_iter()
        .for_each(|other| cluster.part(0, other, Some(Cut::Refuse)));
}

/// Reads `k` with the REPORT option, and returns the report's fields.
async fn reported(cluster: &Cluster, quorum: Quorum) -> Vec<(Reply, Reply)> {
    let quorum = Quorum {
        report: true,
        ..quorum
    };
    match cluster.ask(0, quorum, "GET k").await {
        Reply::Map(pairs) => pairs,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_read_under_leases_contacts_no_peer_and_is_reported_as_leased() {
    simulate(async {
        let cluster = leased(config(3, 3, 1), None, 100).await;
        let says_leased = (bulk("leased"), Reply::Int(1));
        let began = Instant::now();
        assert!(reported(&cluster, PLAIN).await.contains(&says_leased));
        let steps = explained(&cluster.world, cluster.order[0], "GET k").await;
        assert!(steps.contains(&"holds read leases, and reads locally".into()));
        assert_eq!(began.elapsed(), Duration::ZERO, "{steps:?}");
        let all = Quorum {
            read: Some(3),
            ..PLAIN
        };
        assert!(!reported(&cluster, all).await.contains(&says_leased));
        cluster.node(0).executor.leases().set_enabled(false);
        assert!(!reported(&cluster, PLAIN).await.contains(&says_leased));
        cluster.world.end();
    });
}

#[test]
fn a_new_coordinator_acknowledges_no_write_before_the_old_lease_expires() {
    let stale_reads = |plant| {
        let moments = (100..240).step_by(7);
        let runs = moments.flat_map(|ms| [-25_000, 25_000].map(|drift| (ms, drift)));
        let is_stale = |(ms, drift): &(u64, i64)| {
            simulate(async {
                let drift = *drift;
                let config = SimConfig {
                    drift,
                    ..config(3, 3, 1)
                };
                let cluster = leased(config, plant, *ms).await;
                cut_off_the_coordinator(&cluster);
                // Report the coordinator as dead to its peers, so that they take over immediately.
                let former = cluster.world.id(cluster.order[0]);
                (1..3).for_each(|place| cluster.node(place).gossip.note_connect_failed(former));
                assert_eq!(cluster.insist(1, STRICT, "SET k new").await, Reply::ok());
                let read = cluster.ask(0, STRICT, "GET k").await;
                cluster.world.end();
                read == bulk("old")
            })
        };
        runs.filter(is_stale).count()
    };
    assert_eq!(stale_reads(None), 0);
    assert!(stale_reads(Some(Plant::LeaseTooLong)) > 0);
}

#[test]
fn a_paused_coordinator_serves_no_read_under_an_expired_lease() {
    let read = |plant| {
        simulate(async move {
            let cluster = leased(config(3, 3, 1), plant, 100).await;
            cluster.world.set_paused(cluster.order[0], true);
            cut_off_the_coordinator(&cluster);
            assert_eq!(cluster.insist(1, STRICT, "SET k new").await, Reply::ok());
            cluster.world.set_paused(cluster.order[0], false);
            let read = cluster.ask(0, STRICT, "GET k").await;
            cluster.world.end();
            read
        })
    };
    assert!(read(None).is_error());
    assert_eq!(read(Some(Plant::PauseUnnoticed)), bulk("old"));
}

#[test]
fn a_takeover_waits_for_lease_expiry_only_if_the_holder_is_unreachable() {
    let waited = |is_cut_off| {
        simulate(async move {
            let cluster = leased(config(3, 3, 1), None, 100).await;
            if is_cut_off {
                cut_off_the_coordinator(&cluster);
            }
            let (began, terms) = (Instant::now(), cluster.node(1).executor.terms().clone());
            assert_eq!(terms.claim_terms(&[Partition(0)]).await.len(), 1);
            assert!(!holds(&cluster));
            cluster.world.end();
            began.elapsed()
        })
    };
    assert!(waited(false) < Duration::from_millis(50));
    assert!(waited(true) > Duration::from_millis(100));
}

/// A restarted owner may have lost terms while keeping rows written under them.
#[test]
fn a_coordinator_syncs_from_a_restarted_owner_before_asking_it_for_a_read_lease() {
    simulate(async {
        let cluster = leased(config(3, 3, 1), None, 100).await;
        let (leases, owner) = (cluster.node(0).executor.leases().clone(), cluster.node(1));
        let is_asked = || !leases.build_request(owner.me).terms.is_empty();
        assert!(is_asked());
        let life = || cluster.node(0).membership().members[&owner.me].incarnation;
        cluster.kill(1);
        cluster.revive(1);
        while life() == 1 {
            holds_after_reads(&cluster, 1).await;
        }
        assert!(!is_asked());
        assert!(holds_after_reads(&cluster, 5_000).await && is_asked());
        cluster.kill(2);
        assert!(holds_after_reads(&cluster, 3_000).await, "one is enough");
        cluster.world.end();
    });
}

//! A granted term stays binding after the granting owner loses its disk or is replaced: see rule 7 (terms).

use std::time::Duration;

use redynamo::base::id::{Db, Partition, Region, Term};
use redynamo::node::LayoutRequest;
use redynamo::resp::Reply;
use simulator::net::Cut;
use simulator::world::Crash;
use tokio::time::sleep;

use super::ranked::{Cluster, STRICT, bulk, starts_with};
use super::scenarios::config;
use super::simulate;

const REGION: Region = Region {
    db: Db(0),
    partition: Partition(0),
};

fn latest(cluster: &Cluster, place: usize) -> Term {
    cluster
        .node(place)
        .replica()
        .terms()
        .latest(REGION.partition)
}

/// Writes a value, so that the first owner has a term.
async fn first_write(cluster: &Cluster) {
    assert_eq!(cluster.ask(0, STRICT, "SET first a").await, Reply::ok());
    sleep(Duration::from_millis(100)).await;
}

/// Makes the second owner claim a term that only the third owner learns of.
fn claim_unnoticed(cluster: &Cluster) -> Term {
    let term = Term {
        number: latest(cluster, 0).number + 1,
        node: cluster.world.id(cluster.order[1]),
    };
    for place in [1, 2] {
        let node = cluster.node(place);
        node.replica()
            .terms()
            .grant_terms(&[(REGION.partition, term)])
            .unwrap();
    }
    term
}

fn cut_off_second(cluster: &Cluster) {
    for other in (0..cluster.order.len()).filter(|place| *place != 1) {
        cluster.part(1, other, Some(Cut::Refuse));
    }
}

async fn wipe_third(cluster: &Cluster) {
    cluster.world.crash(cluster.order[2], Crash::Wipe);
    cluster.revive(2);
    sleep(Duration::from_secs(10)).await;
}

fn drain_third(cluster: &Cluster, by: usize) {
    let drained = LayoutRequest::Join {
        node: cluster.world.id(cluster.order[2]),
        weight: Some(0),
        zone: None,
    };
    cluster.node(by).layout.stage_edit(&drained, true).unwrap();
}

/// Asserts that the first owner writes only under a term later than `term`, although it cannot reach the claimant.
async fn assert_term_is_honoured(cluster: &Cluster, term: Term) {
    cut_off_second(cluster);
    assert_eq!(
        cluster.insist(0, STRICT, "SET k acknowledged").await,
        Reply::ok()
    );
    assert!(latest(cluster, 0) > term);
    cluster.heal().await;
    assert_eq!(cluster.ask(0, STRICT, "GET k").await, bulk("acknowledged"));
    cluster.world.end();
}

#[test]
fn a_wiped_owner_honours_a_term_that_it_granted_earlier() {
    for seed in 0..5 {
        simulate(async {
            let cluster = Cluster::start(3, seed).await;
            first_write(&cluster).await;
            let term = claim_unnoticed(&cluster);
            wipe_third(&cluster).await;
            assert_term_is_honoured(&cluster, term).await;
        });
    }
}

/// With N = 4 and W = 3, two peers suffice to recover a wiped owner's writes, but a term that it granted may be known only to the
/// claimant.
#[test]
fn a_wiped_owner_joins_quorums_only_after_learning_terms_from_w_peers() {
    for seed in 0..5 {
        simulate(async {
            let cluster = Cluster::of(config(4, 4, 1), seed).await;
            first_write(&cluster).await;
            cut_off_second(&cluster);
            let term = claim_unnoticed(&cluster);
            wipe_third(&cluster).await;
            let told = cluster.ask(0, STRICT, "SET k a").await;
            assert!(starts_with(&told, "NOREPLICAS"), "seed {seed}: {told:?}");
            cluster.heal().await;
            assert!(latest(&cluster, 2) >= term, "seed {seed}");
            cluster.world.end();
        });
    }
}

#[test]
fn a_new_owner_honours_terms_granted_by_its_predecessor() {
    for seed in 0..5 {
        simulate(async {
            let cluster = Cluster::start(4, seed).await;
            first_write(&cluster).await;
            let term = claim_unnoticed(&cluster);
            drain_third(&cluster, 0);
            cluster.world.rests(Duration::from_secs(60)).await.unwrap();
            assert_term_is_honoured(&cluster, term).await;
        });
    }
}

/// The new owners may have finished syncing, so only the claim itself informs them of the term.
#[test]
fn a_term_claimed_during_an_ownership_change_needs_the_new_owners_too() {
    for seed in 0..5 {
        simulate(async {
            let cluster = Cluster::start(4, seed).await;
            first_write(&cluster).await;
            // The change waits for the dead node.
            cluster.kill(0);
            drain_third(&cluster, 1);
            cluster.part(1, 3, Some(Cut::Refuse));
            sleep(Duration::from_secs(10)).await;
            let second = cluster.node(1);
            let terms = second.executor.terms();
            assert!(!terms.is_authoritative(REGION.partition), "seed {seed}");
            cluster.part(1, 3, None);
            sleep(Duration::from_secs(10)).await;
            assert!(terms.is_authoritative(REGION.partition), "seed {seed}");
            assert_eq!(latest(&cluster, 3), latest(&cluster, 1), "seed {seed}");
            cluster.world.end();
        });
    }
}

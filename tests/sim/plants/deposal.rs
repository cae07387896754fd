//! Scenarios for bugs that show when a coordinator was deposed and does not know it: see rule 7 (terms) and
//! rule 14 (read leases).
//!
//! Of three owners the first is deposed, the second succeeds it, and the third is in the quorums of both. Scenarios of
//! unfenced writes have a fourth owner, which does as the third. Terms and conflict detection prevent many of the same races, so
//! each scenario uses a race that only the disabled safeguard prevents.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use redynamo::base::id::{Db, Partition, Region};
use redynamo::env::CallError;
use redynamo::node::LayoutRequest;
use redynamo::peer::{Request, SyncRequest};
use redynamo::resp::Reply;
use redynamo::resp::parts::{field, items};
use simulator::SimConfig;
use simulator::config::Second;
use simulator::net::{Cut, PendingCall};
use tokio::time::sleep;

use super::scenario::{Trial, Verdict, reads_show, stall, unfenced_without_syncs, without_syncs};
use crate::ranked::{Cluster, PLAIN, STRICT, bulk};
use crate::scenarios::{config, unfenced};
use crate::simulate;

const FIRST: usize = 0;
const SECOND: usize = 1;
const THIRD: usize = 2;

const REGION: Region = Region {
    db: Db(0),
    partition: Partition(0),
};

/// Long enough to deliver a message and commit its write.
const MOMENT: Duration = Duration::from_millis(150);

/// Makes timeouts so long that the first owner detects no failure during a scenario.
fn slow_to_suspect(mut config: SimConfig) -> SimConfig {
    config.options.peer_timeout = Duration::from_secs(3);
    config.options.failure_timeout = Duration::from_secs(10);
    config
}

/// Starts a cluster in which all owners have `k`.
async fn with_old_value(trial: Trial, config: SimConfig) -> Cluster {
    let cluster = trial.start(config).await;
    let written = cluster.ask(FIRST, STRICT, "SET k old");
    assert_eq!(written.await, Reply::ok());
    sleep(Duration::from_secs(10)).await;
    cluster
}

/// Stalls the first owner's links, and makes the second take over immediately.
async fn depose(cluster: &Cluster) {
    stall(cluster, SECOND..cluster.order.len());
    // Wait for responses in flight, which would mark the first owner as live again.
    sleep(Duration::from_millis(10)).await;
    let first = cluster.node(FIRST).me;
    for place in SECOND..cluster.order.len() {
        cluster.node(place).gossip.note_connect_failed(first);
    }
    let terms = cluster.node(SECOND).executor.terms().clone();
    for _ in 0..1_000 {
        if terms.is_authoritative(REGION.partition) {
            return;
        }
        sleep(Duration::from_millis(5)).await;
    }
    panic!("the second owner does not take over");
}

/// Starts a command on the deposed coordinator, then restores its link to the third owner.
async fn ask_deposed(cluster: &Cluster, words: &str) -> Reply {
    let heal = async {
        sleep(Duration::from_millis(1)).await;
        (THIRD..cluster.order.len()).for_each(|place| cluster.part(FIRST, place, None));
    };
    tokio::join!(cluster.ask(FIRST, STRICT, words), heal).0
}

/// Lets a write that the first owner has just begun reach the third, whose answers stay stalled.
async fn deliver_unanswered(cluster: &Cluster) {
    for to in &cluster.order[THIRD..] {
        cluster.world.set_cut(cluster.order[FIRST], *to, None);
    }
    sleep(MOMENT).await;
}

pub fn both_coordinators_grant_a_lock(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_old_value(trial, slow_to_suspect(without_syncs(3))).await;
        depose(&cluster).await;
        let taken = cluster.ask(SECOND, STRICT, "SET lock b NX").await;
        assert_eq!(taken, Reply::ok());
        if ask_deposed(&cluster, "SET lock a NX").await == Reply::ok() {
            return Err("two clients hold one lock".into());
        }
        Ok(())
    })
}

/// The successor has written nothing yet, so the other owners know its term only from the claim. A plain SET meets no conflict.
pub fn both_coordinators_write_in_turn(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_old_value(trial, slow_to_suspect(unfenced_without_syncs())).await;
        depose(&cluster).await;
        assert_eq!(ask_deposed(&cluster, "SET k a").await, Reply::ok());
        cluster.kill(FIRST);
        assert_eq!(cluster.ask(SECOND, STRICT, "SET k b").await, Reply::ok());
        let read = cluster.insist(SECOND, STRICT, "DYNAMO.GET k").await;
        if items(field(&read, "siblings")).len() != 1 {
            return Err("two writes, one after the other, become siblings".into());
        }
        Ok(())
    })
}

/// The successor deletes a value and dies, so only the third owner's disk has its term.
pub fn the_granter_of_a_term_restarts(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_old_value(trial, slow_to_suspect(without_syncs(3))).await;
        depose(&cluster).await;
        assert_eq!(cluster.ask(SECOND, STRICT, "DEL k").await, Reply::Int(1));
        cluster.kill(SECOND);
        cluster.kill(THIRD);
        cluster.revive(THIRD);
        if ask_deposed(&cluster, "GETSET k new").await == bulk("old") {
            return Err("GETSET returns a value whose deletion was acknowledged".into());
        }
        Ok(())
    })
}

/// The deposed coordinator's write reaches the third owner after the successor has synced from it. Its term is older, so terms do
/// not alert the successor.
pub fn a_late_write_precedes_a_conditional_one(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_old_value(trial, slow_to_suspect(unfenced_without_syncs())).await;
        depose(&cluster).await;
        // Reads return the sibling with the later timestamp. This clock skew is within the limit.
        cluster.world.set_clock(cluster.order[FIRST], 400);
        let die = async {
            deliver_unanswered(&cluster).await;
            cluster.kill(FIRST);
        };
        tokio::join!(cluster.ask(FIRST, STRICT, "HSETNX h owner a"), die);
        let taken = cluster.ask(SECOND, STRICT, "HSETNX h owner b").await;
        let owner = cluster.insist(SECOND, STRICT, "HGET h owner").await;
        if taken == Reply::Int(1) && owner != bulk("b") {
            return Err(format!("HSETNX has set the field, and it holds {owner:?}"));
        }
        Ok(())
    })
}

/// Fails all syncs, so that only a quorum read can tell a node what it has missed.
fn allow_no_sync(cluster: &Cluster) {
    let intercept = |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| match &request {
        Request::Sync(it) if !matches!(it, SyncRequest::Row { .. }) => {
            ready(Err(CallError::NoAnswer)).boxed()
        }
        _ => send(&request),
    };
    *cluster.world.net.interceptor.lock() = Some(Arc::new(intercept));
}

/// The deposed coordinator still has a value that the successor has deleted.
pub fn a_deposed_coordinator_reads(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_old_value(trial, slow_to_suspect(unfenced_without_syncs())).await;
        depose(&cluster).await;
        assert_eq!(cluster.ask(SECOND, STRICT, "DEL k").await, Reply::Int(1));
        allow_no_sync(&cluster);
        if ask_deposed(&cluster, "GET k").await == bulk("old") {
            return Err("a read returns a value whose deletion was acknowledged".into());
        }
        Ok(())
    })
}

pub fn a_deposed_coordinator_reads_siblings(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_old_value(trial, slow_to_suspect(unfenced_without_syncs())).await;
        depose(&cluster).await;
        for words in ["DYNAMO.PUT r - a", "DYNAMO.PUT r - b"] {
            assert!(!cluster.ask(SECOND, STRICT, words).await.is_error());
        }
        let read = ask_deposed(&cluster, "DYNAMO.GET r").await;
        if !read.is_error() && items(field(&read, "siblings")).len() != 2 {
            return Err("a read misses one of two acknowledged siblings".into());
        }
        Ok(())
    })
}

/// The network delays a forwarded command until long after its client has received UNKNOWN.
pub fn a_forwarded_command_arrives_late(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_old_value(trial, unfenced_without_syncs()).await;
        stall(&cluster, [SECOND]);
        assert!(cluster.ask(SECOND, STRICT, "SET k late").await.is_error());
        sleep(Duration::from_secs(10)).await;
        assert_eq!(
            cluster.insist(FIRST, STRICT, "SET k new").await,
            Reply::ok()
        );
        cluster.part(FIRST, SECOND, None);
        sleep(Duration::from_secs(2)).await;
        if cluster.insist(FIRST, STRICT, "GET k").await != bulk("new") {
            return Err("a command that was given up replaces a later write".into());
        }
        Ok(())
    })
}

/// The node must have its commands relayed, and not take stand-ins for the owners: see rule 25 (leadership).
pub fn a_node_reaches_the_owners_only_through_another(trial: Trial) -> Verdict {
    const REMOTE: usize = 3;
    simulate(async {
        let cluster = with_old_value(trial, config(5, 3, 1)).await;
        (FIRST..=THIRD).for_each(|owner| cluster.part(owner, REMOTE, Some(Cut::Refuse)));
        sleep(Duration::from_secs(10)).await;
        let read = cluster.ask(REMOTE, PLAIN, "GET k").await;
        if read != bulk("old") {
            return Err(format!(
                "a node whose peer reaches all owners reads {read:?}"
            ));
        }
        Ok(())
    })
}

/// The third node owns the partition only in another database. It coordinates while the two owners of `k` catch up after a restart.
pub fn a_node_coordinates_a_region_that_it_does_not_own(trial: Trial) -> Verdict {
    simulate(async {
        let mut config = unfenced(3, 2, 1);
        config.second = Some(Second {
            replicas: 3,
            read: 3,
            write: 1,
        });
        config.options.database_quorums = vec![(1, 3, 1)];
        let cluster = with_old_value(trial, config).await;
        (FIRST..THIRD).for_each(|owner| cluster.kill(owner));
        sleep(Duration::from_secs(5)).await;
        allow_no_sync(&cluster);
        (FIRST..THIRD).for_each(|owner| cluster.revive(owner));
        reads_show(&cluster, &bulk("old")).await
    })
}

/// Reads until the first owner holds leases.
async fn read_until_leased(cluster: &Cluster) {
    for _ in 0..1_000 {
        assert_eq!(cluster.ask(FIRST, STRICT, "GET k").await, bulk("old"));
        if cluster
            .node(FIRST)
            .executor
            .leases()
            .has_lease_quorum(REGION)
        {
            return;
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("the coordinator gets no leases");
}

/// Deposes the lease holder, overwrites `k`, and checks that the lease holder does not return the old value.
async fn leases_end_in_time(cluster: &Cluster) -> Verdict {
    depose(cluster).await;
    assert_eq!(cluster.ask(SECOND, STRICT, "SET k new").await, Reply::ok());
    cluster.world.set_paused(cluster.order[FIRST], false);
    if cluster.ask(FIRST, STRICT, "GET k").await == bulk("old") {
        return Err("a read under leases returns a value that was replaced".into());
    }
    Ok(())
}

/// Starts a cluster whose coordinator holds read leases. Syncs are enabled, since it gets leases only from owners that it has
/// synced from.
async fn with_leases(trial: Trial) -> Cluster {
    let mut config = slow_to_suspect(without_syncs(3));
    config.options.sync_interval = Duration::from_secs(1);
    let cluster = with_old_value(trial, config).await;
    read_until_leased(&cluster).await;
    cluster
}

pub fn a_lease_holder_is_deposed(trial: Trial) -> Verdict {
    simulate(async { leases_end_in_time(&with_leases(trial).await).await })
}

pub fn a_lease_holder_is_paused(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_leases(trial).await;
        cluster.world.set_paused(cluster.order[FIRST], true);
        leases_end_in_time(&cluster).await
    })
}

/// Changes the layout without moving the tested key, by changing another database's N.
pub fn a_lease_holder_is_deposed_in_a_new_layout(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = with_leases(trial).await;
        // Stall the third owner, so that the layout change lasts long enough to trigger the bug.
        stall(&cluster, [THIRD]);
        let wish = LayoutRequest::ReplicasOf(Db(1), Some(2));
        cluster.node(FIRST).layout.stage_edit(&wish, true).unwrap();
        sleep(Duration::from_secs(1)).await;
        cluster.part(FIRST, THIRD, None);
        cluster.world.rests(Duration::from_secs(60)).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        read_until_leased(&cluster).await;
        sleep(Duration::from_secs(1)).await;
        leases_end_in_time(&cluster).await
    })
}

//! Scenarios for bugs that acknowledge a write which too few owners have. The owners that have it then die, and the others
//! are read: see promise 3 (no lost writes).

use std::time::Duration;

use redynamo::base::id::Partition;
use redynamo::config::StrictDatabases;
use redynamo::resp::Reply;
use simulator::config::Second;
use tokio::time::sleep;

use super::scenario::{Trial, Verdict, reads_show, stall, unfenced_without_syncs, without_syncs};
use crate::ranked::{Cluster, STRICT, bulk};
use crate::simulate;

/// If `SET k v` was acknowledged, it must outlive the first `dying` owners.
async fn outlives(cluster: &Cluster, written: Reply, dying: usize) -> Verdict {
    (0..dying).for_each(|place| cluster.kill(place));
    if written.is_error() {
        return Ok(());
    }
    reads_show(cluster, &bulk("v")).await
}

/// Starts a cluster and writes once, so that the next write needs no takeover.
async fn serving(trial: Trial, owners: u8) -> Cluster {
    let cluster = trial.start(without_syncs(owners)).await;
    assert_eq!(cluster.ask(0, STRICT, "SET first v").await, Reply::ok());
    sleep(Duration::from_secs(1)).await;
    cluster
}

pub fn no_owner_answers(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = serving(trial, 3).await;
        stall(&cluster, [1, 2]);
        let written = cluster.ask(0, STRICT, "SET k v").await;
        outlives(&cluster, written, 1).await
    })
}

/// N = 5 and W = 3, and the write reaches two owners.
pub fn one_of_four_owners_answers(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = serving(trial, 5).await;
        stall(&cluster, [2, 3, 4]);
        let written = cluster.ask(0, STRICT, "SET k v").await;
        outlives(&cluster, written, 2).await
    })
}

/// The second owner's disk fails while the write is in flight. After an earlier failure the coordinator would already exclude
/// that owner.
pub fn an_owner_refuses(trial: Trial) -> Verdict {
    simulate(async {
        let cluster = serving(trial, 3).await;
        stall(&cluster, [1, 2]);
        let fail = async {
            let second = cluster.node(1);
            cluster.world.break_disk(cluster.order[1]);
            // Force a disk write, so that the node detects the failure.
            let terms = second.replica().terms();
            let next = terms.latest(Partition(0)).next(second.me);
            terms.adopt_term_if_newer(Partition(0), next).unwrap();
            while second
                .replica()
                .write_acceptance()
                .check_operational()
                .is_ok()
            {
                sleep(Duration::from_millis(1)).await;
            }
            cluster.part(0, 1, None);
        };
        let (written, ()) = tokio::join!(cluster.ask(0, STRICT, "SET k v"), fail);
        cluster.kill(0);
        cluster.world.repair_disk(cluster.order[1]);
        outlives(&cluster, written, 1).await
    })
}

/// The bug drops a quarter of the batches, and each write is a batch of its own.
pub fn one_owner_acknowledges_many_writes(trial: Trial) -> Verdict {
    const WRITES: usize = 100;
    simulate(async {
        let cluster = trial.start(unfenced_without_syncs()).await;
        stall(&cluster, [2, 3]);
        for key in 0..WRITES {
            let written = cluster.ask(0, STRICT, &format!("SET k{key} v")).await;
            assert_eq!(written, Reply::ok());
        }
        cluster.kill(0);
        for key in 0..WRITES {
            if cluster.insist(1, STRICT, &format!("GET k{key}")).await != bulk("v") {
                return Err(format!("k{key} was acknowledged and is lost"));
            }
        }
        Ok(())
    })
}

pub fn the_coordinator_dies_after_a_flush(trial: Trial) -> Verdict {
    simulate(async {
        let mut config = without_syncs(3);
        config.options.strict = StrictDatabases::All;
        let cluster = trial.start(config).await;
        assert_eq!(cluster.ask(0, STRICT, "SET k v").await, Reply::ok());
        assert_eq!(cluster.ask(0, STRICT, "FLUSHDB").await, Reply::ok());
        cluster.kill(0);
        reads_show(&cluster, &Reply::Nil).await
    })
}

/// The first database has N = R = W = 1, and the second has three owners. No other node may answer for the dead owner.
pub fn a_sole_owner_dies(trial: Trial) -> Verdict {
    simulate(async {
        let mut config = without_syncs(3);
        config.replicas = 1;
        config.second = Some(Second {
            replicas: 3,
            read: 2,
            write: 2,
        });
        (config.options.read_quorum, config.options.write_quorum) = (1, 1);
        config.options.database_quorums = vec![(1, 2, 2)];
        let cluster = trial.start(config).await;
        stall(&cluster, [1, 2]);
        let written = cluster.ask(0, STRICT, "SET k v").await;
        assert_eq!(written, Reply::ok());
        outlives(&cluster, written, 1).await
    })
}

/// All owners die. One returns at the address of another, takes writes if it can, and dies. Then the two others return.
pub fn an_owner_returns_at_the_address_of_another(trial: Trial) -> Verdict {
    simulate(async {
        let mut config = without_syncs(3);
        config.faults.moves = true;
        let cluster = trial.start(config).await;
        assert_eq!(cluster.ask(0, STRICT, "SET k old").await, Reply::ok());
        sleep(Duration::from_secs(2)).await;
        (0..3).for_each(|place| cluster.kill(place));
        cluster
            .world
            .swap_addresses(cluster.order[0], cluster.order[1]);
        cluster.revive(0);
        sleep(Duration::from_secs(8)).await;
        let is_acknowledged = cluster.ask(0, STRICT, "SET k new").await == Reply::ok();
        cluster.kill(0);
        (1..3).for_each(|place| cluster.revive(place));
        sleep(Duration::from_secs(20)).await;
        if let error @ Reply::Error(_) = cluster.ask(2, STRICT, "GET k").await {
            return Err(format!("two of three owners are up, and reply {error:?}"));
        }
        reads_show(&cluster, &bulk(if is_acknowledged { "new" } else { "old" })).await
    })
}

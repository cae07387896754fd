//! Scenarios for bugs that let an owner count in quorums after it has lost a write: see rule 6 (amnesia).

use std::time::Duration;

use redynamo::resp::Reply;
use redynamo::storage::SyncPolicy;
use simulator::world::Crash;
use tokio::time::sleep;

use super::scenario::{Trial, Verdict, reads_show, stall, without_syncs};
use crate::ranked::{STRICT, bulk};
use crate::simulate;

/// Two owners have a write. The first dies, and the second loses it and meets the third, which never had it. Reads must fail
/// until the first is back.
fn an_owner_forgets(trial: Trial, crash: Crash) -> Verdict {
    simulate(async {
        let mut config = without_syncs(3);
        config.sync = SyncPolicy::No;
        let cluster = trial.start(config).await;
        assert_eq!(cluster.ask(0, STRICT, "SET first v").await, Reply::ok());
        sleep(Duration::from_secs(3)).await;
        cluster.world.remember_disk(cluster.order[1]);
        stall(&cluster, [2]);
        assert_eq!(cluster.ask(0, STRICT, "SET k v").await, Reply::ok());
        cluster.kill(0);
        cluster.world.crash(cluster.order[1], crash);
        cluster.revive(1);
        reads_show(&cluster, &bulk("v")).await?;
        cluster.revive(0);
        cluster.part(0, 2, None);
        match cluster.insist(2, STRICT, "GET k").await {
            read if read == bulk("v") => Ok(()),
            read => Err(format!("an acknowledged write reads {read:?}")),
        }
    })
}

pub fn an_owner_loses_its_disk(trial: Trial) -> Verdict {
    an_owner_forgets(trial, Crash::Wipe)
}

/// The machine boots with its disk as it was before the write. A power cut has that effect, but only by chance.
pub fn an_owner_loses_unsynced_writes(trial: Trial) -> Verdict {
    an_owner_forgets(trial, Crash::RollBack { with_mark: true })
}

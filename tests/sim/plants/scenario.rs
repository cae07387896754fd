//! Helpers that run the scenarios for planted bugs and check for lost writes.
//!
//! A scenario is a scripted sequence of commands and faults. It returns any violated guarantee, and panics if its setup fails.
//! Its result must be the same for every seed, so that it does not depend on task scheduling.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use redynamo::resp::Reply;
use simulator::net::Cut;
use simulator::{Plant, SimConfig, World};
use tokio::time::sleep;

use crate::ranked::{Cluster, STRICT};
use crate::scenarios::{config, started_with, unfenced};

/// The result of a scenario. An error describes the violated guarantee.
pub type Verdict = Result<(), String>;

pub type Scenario = fn(Trial) -> Verdict;

/// One run of a scenario.
#[derive(Debug, Clone, Copy)]
pub struct Trial {
    pub plant: Option<Plant>,
    pub seed: u64,
    /// Whether batches and leases are off, as some bugs need. They are then also off in the run without the bug.
    unbatched: bool,
}

impl Trial {
    /// Starts a cluster of one partition.
    pub async fn start(self, config: SimConfig) -> Cluster {
        Cluster::in_world(self.start_world(config).await).await
    }

    pub async fn start_world(self, mut config: SimConfig) -> Arc<World> {
        config.unbatched |= self.unbatched;
        started_with(config, self.seed, self.plant).await
    }
}

/// Checks that, for each seed, the scenario fails with the planted bug and passes without it.
pub fn check(scenario: Scenario, plant: Plant, seeds: Range<u64>) -> Result<String, String> {
    let mut broken = String::new();
    for seed in seeds {
        let unbatched = plant.needs_single_messages();
        let run = |plant| {
            scenario(Trial {
                plant,
                seed,
                unbatched,
            })
        };
        run(None).map_err(|why| format!("seed {seed} fails without the bug: {why}"))?;
        broken = run(Some(plant))
            .err()
            .ok_or(format!("seed {seed} breaks no promise"))?;
    }
    Ok(broken)
}

/// `owners` nodes that own one partition. No periodic sync repairs what the scenario has arranged.
pub fn without_syncs(owners: u8) -> SimConfig {
    let mut config = config(owners.into(), owners, 1);
    config.options.sync_interval = Duration::from_secs(3_600);
    config
}

/// Like [`without_syncs`], with N = 4, R = 3 and W = 2: writes are unfenced, and still wait for a peer.
pub fn unfenced_without_syncs() -> SimConfig {
    let mut config = unfenced(4, 4, 1);
    config.options.sync_interval = Duration::from_secs(3_600);
    config
}

/// Holds back all messages between the coordinator and these nodes.
pub fn stall(cluster: &Cluster, places: impl IntoIterator<Item = usize>) {
    for place in places {
        cluster.part(0, place, Some(Cut::Stall));
    }
}

/// Reads `k` at one node after the other for ten seconds. Each read must fail, or return `expected`.
pub async fn reads_show(cluster: &Cluster, expected: &Reply) -> Verdict {
    let is_up = |place: &usize| cluster.world.node(cluster.order[*place]).is_some();
    for place in (0..cluster.order.len()).filter(is_up).cycle().take(100) {
        let read = cluster.ask(place, STRICT, "GET k").await;
        if !read.is_error() && read != *expected {
            return Err(format!(
                "a read returns {read:?}, although {expected:?} was acknowledged"
            ));
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

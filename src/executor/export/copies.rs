//! A node's snapshot for a backup: a copy of every region that it stores, whether or not it coordinates the region.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::ExportError;
use crate::Executor;
use redynamo_base::id::Region;
use redynamo_base::timeouts;
use redynamo_causality::Clock;
use redynamo_peer::env::blocking;
use redynamo_replica::RegionCopy;

/// How often a replica checks whether it has applied the last steps before a cut.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Point-in-time copies of all regions of this node. The store retains their data until they are dropped.
pub struct ReplicaSnapshot {
    /// The position among the copies that this node has taken, from 1. Cuts exclude each other, so all nodes copy for two cuts in
    /// the same order.
    pub serial: u64,
    /// The regions that have any history, in ascending order.
    pub regions: Vec<(Region, RegionCopy)>,
}

impl ReplicaSnapshot {
    /// Copies the regions one after the other. Only during a cut do the copies show one moment.
    pub async fn take(executor: &Executor) -> Result<ReplicaSnapshot, ExportError> {
        let serial = executor.feeds.next_snapshot_serial();
        let replica = executor.replica().clone();
        let copy = move || -> Result<ReplicaSnapshot, ExportError> {
            let mut regions = Vec::new();
            for region in replica.regions() {
                let copied = replica.reader().copy_region(region)?;
                regions.extend(copied.map(|copied| (region, copied)));
            }
            Ok(ReplicaSnapshot { serial, regions })
        };
        let copied = blocking(&**executor.env(), copy).await;
        copied.ok_or(ExportError::Lost)?
    }

    /// Returns the serial number of the latest copy that this node has begun.
    pub fn latest_snapshot_serial(executor: &Executor) -> u64 {
        executor.feeds.latest_snapshot_serial()
    }

    /// Removes and returns the copy that this node took for the cut with this id.
    pub fn take_from_cut(executor: &Executor, cut_id: u64) -> Option<ReplicaSnapshot> {
        executor.feeds.remove_backup_snapshot(cut_id)
    }

    /// Returns the regions whose copy has every step of the region's clock in `clocks`.
    pub(super) fn up_to_date_regions(&self, clocks: &[(Region, Clock)]) -> Vec<Region> {
        let is_covered = |(region, clock): &&(Region, Clock)| {
            let found = self.regions.binary_search_by_key(region, |it| it.0);
            found.is_ok_and(|at| self.regions[at].1.known.clock.covers(clock))
        };
        clocks.iter().filter(is_covered).map(|it| it.0).collect()
    }
}

/// Returns the clocks of those `regions` that have been written.
pub(super) async fn clocks_of(
    executor: &Executor,
    regions: Vec<Region>,
) -> Result<Vec<(Region, Clock)>, ExportError> {
    let replica = executor.replica().clone();
    let read = move || {
        let clocks = regions.into_iter().map(|it| (it, replica.clock(it)));
        clocks.filter(|(_, clock)| !clock.is_empty()).collect()
    };
    let clocks = blocking(&**executor.env(), read).await;
    clocks.ok_or(ExportError::Lost)
}

/// Waits briefly until this node's own regions have reached the coordinators' `clocks`. An owner learns the outcome of a step a
/// moment after its coordinator has applied it.
pub(super) async fn await_regions_caught_up(executor: &Arc<Executor>, clocks: &[(Region, Clock)]) {
    let deadline = Instant::now() + timeouts::node::replica_lag(executor.peer_timeout());
    let mut behind = clocks.to_vec();
    behind.retain(|(region, _)| {
        executor.replica().is_valid_region(*region) && executor.view().load().owns_region(*region)
    });
    loop {
        let replica = executor.replica().clone();
        let compare = move || {
            behind.retain(|(region, clock)| !replica.reclaimer().clock_covers(*region, clock));
            behind
        };
        behind = blocking(&**executor.env(), compare)
            .await
            .unwrap_or_default();
        if behind.is_empty() || Instant::now() >= deadline {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

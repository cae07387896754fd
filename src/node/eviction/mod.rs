//! Eviction: keeps the data of every node within `max-data`, and within what fits on its disk.
//!
//! ```text
//! each iteration: collect the data sizes of all nodes ─▶ set how much local clients may write ─▶ evict for the fullest node
//! ```
//!
//! Only a key's coordinator has its access statistics, but the node that is over its limit may be another owner. Each coordinator
//! therefore evicts a share of that node's excess, in proportion to how much of that node's data it coordinates. The loop runs
//! only if an eviction policy or a limit is set.
//!
//! Each limit has an [`Evictor`] with its own loop and write credit: one for all data of a node, and one for each database in
//! `database-max-data`. So a full database holds up no other.

mod disk_bound;
mod evictors;
mod refusal;
mod turns;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use self::disk_bound::DiskDataLimit;
pub use self::disk_bound::DiskMeasurement;
pub use self::evictors::{DatabaseUsage, Evictors};
use super::shared::NodeCore;
use redynamo_base::eviction::EvictionRules;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_cluster::QUOTAS;
use redynamo_executor::write_credit::WriteCredit;
use redynamo_peer::DataUsageReport;
use redynamo_replica::RegionSize;

/// Measures the data that one limit applies to, and runs its eviction loop.
pub struct Evictor {
    core: Arc<NodeCore>,
    /// The database whose limit this is; `None` for the node's.
    db: Option<Db>,
    credit: Arc<WriteCredit>,
    state: Mutex<EvictorState>,
    /// The last known size of each region, used when a region is locked during a measurement.
    sizes: Mutex<BTreeMap<Region, RegionSize>>,
    /// The latest size report of each peer.
    reports: Mutex<BTreeMap<NodeId, DataUsageReport>>,
}

#[derive(Default)]
struct EvictorState {
    rules: EvictionRules,
    /// The memory that access statistics may take.
    stats_bytes: u64,
    /// The latest disk measurement. `None` until the node has started and received the cluster's settings.
    disk: Option<DiskMeasurement>,
    disk_bound: Option<DiskDataLimit>,
    is_running: bool,
    is_exhausted: bool,
}

impl Evictor {
    fn new(core: &Arc<NodeCore>, db: Option<Db>) -> Arc<Evictor> {
        let credits = core.executor.write_credits();
        let credit = db.map_or(credits.of_node(), |db| credits.open_for_database(db));
        Arc::new(Evictor {
            core: core.clone(),
            db,
            credit: credit.clone(),
            state: Mutex::default(),
            sizes: Mutex::default(),
            reports: Mutex::default(),
        })
    }

    pub fn client_write_credit(&self) -> &WriteCredit {
        &self.credit
    }

    fn configure(self: &Arc<Self>, rules: EvictionRules) {
        let mut state = self.state.lock();
        if state.rules != rules {
            self.reports.lock().clear();
            state.is_exhausted = false;
            state.disk_bound = state.disk_bound.filter(|_| rules.evicts());
            state.rules = rules;
            self.reset_credit_and_start_eviction(&mut state);
        }
    }

    /// Sets the memory that access statistics may grow to.
    pub fn set_stats_memory_limit(&self, bytes: u64) {
        self.state.lock().stats_bytes = bytes;
    }

    /// Records a measurement of the disk. Nothing is evicted before the first.
    fn record_disk_measurement(self: &Arc<Self>, disk: DiskMeasurement) {
        let mut state = self.state.lock();
        if state.disk.replace(disk).is_none() {
            self.reset_credit_and_start_eviction(&mut state);
        }
    }

    fn reset_credit_and_start_eviction(self: &Arc<Self>, state: &mut EvictorState) {
        let is_on = state.rules.is_on() && state.disk.is_some();
        self.client_write_credit().reset(is_on);
        if is_on && !std::mem::replace(&mut state.is_running, true) {
            self.core.spawn(turns::run_eviction_loop(self.clone()));
        }
    }

    /// Returns whether the limit applies. That of a database does not while some member's version lacks such limits, and none
    /// does at a site that follows another.
    fn is_in_force(&self) -> bool {
        self.core.executor.site().is_writable()
            && (self.db.is_none() || self.core.view().all_support(QUOTAS))
    }

    /// Returns this node's data size and limits.
    pub fn data_usage_report(&self) -> DataUsageReport {
        self.build_data_usage_report(&self.owned_region_sizes(), self.core.me)
    }

    /// Returns this node's data size and limits for a peer. An urgent request also wakes the eviction loop.
    pub(crate) fn data_usage_report_for_peer(
        &self,
        peer: NodeId,
        is_urgent: bool,
    ) -> DataUsageReport {
        if is_urgent {
            self.client_write_credit()
                .eviction_task_notifier()
                .notify_one();
        }
        self.build_data_usage_report(&self.owned_region_sizes(), peer)
    }

    /// Returns the sizes of the owned regions of client databases. Data held as a stand-in is excluded, since handoff removes it.
    fn owned_region_sizes(&self) -> Vec<(Region, RegionSize)> {
        let (replica, view) = (self.core.replica(), self.core.view());
        let owned = replica
            .regions()
            .filter(|it| self.db.map_or(it.db != Db::OWN, |db| it.db == db))
            .filter(|it| view.owns_region(*it));
        // A script may hold the locks of many regions. After one lock wait times out, use the last known size of each locked
        // region instead of waiting again.
        let (mut measured, mut waits) = (Vec::new(), true);
        for region in owned {
            let size = replica.reclaimer().region_size(region, waits);
            waits &= size.is_some();
            measured.push((region, size));
        }
        let mut sizes = self.sizes.lock();
        let known = measured.into_iter().filter_map(|(region, size)| {
            let size = size.or_else(|| sizes.get(&region).copied())?;
            sizes.insert(region, size);
            Some((region, size))
        });
        known.collect()
    }

    fn build_data_usage_report(
        &self,
        sizes: &[(Region, RegionSize)],
        recipient: NodeId,
    ) -> DataUsageReport {
        let (view, state) = (self.core.view(), self.state.lock());
        let theirs = sizes
            .iter()
            .filter(|(region, _)| view.coordinator(region.partition) == Some(recipient));
        let (rules, disk) = (&state.rules, state.disk);
        DataUsageReport {
            data: total_region_bytes(sizes),
            yours: total_region_bytes(theirs),
            max_data: disk.and_then(|disk| rules.max_data?.on_disk(disk.size)),
            disk_bound: state.disk_bound.map(|bound| bound.bytes),
            disk_space: self.watched_disk(&state).and_then(|it| it.writable_bytes()),
            is_exhausted: state.is_exhausted || !rules.evicts(),
        }
    }

    /// Returns the disk, if this evictor keeps it from filling.
    fn watched_disk(&self, state: &EvictorState) -> Option<DiskMeasurement> {
        state
            .disk
            .filter(|_| self.db.is_none() && state.rules.evicts())
    }
}

fn total_region_bytes<'a>(sizes: impl IntoIterator<Item = &'a (Region, RegionSize)>) -> u64 {
    sizes.into_iter().map(|(_, size)| size.bytes()).sum()
}

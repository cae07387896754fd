//! The evictors of a node, one for each limit.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{DiskMeasurement, Evictor};
use crate::shared::NodeCore;
use redynamo_base::eviction::EvictionRules;
use redynamo_base::id::{Db, Region};
use redynamo_replica::RegionSize;

pub struct Evictors {
    node: Arc<Evictor>,
    /// An evictor stays, idle, when its limit is removed.
    databases: Mutex<BTreeMap<Db, Arc<Evictor>>>,
}

/// What a node holds of one database.
#[derive(Debug, Clone, Copy, Default)]
pub struct DatabaseUsage {
    pub keys: u64,
    pub bytes: u64,
    /// The part that the node coordinates. These parts of all nodes add up to one copy of the database.
    pub coordinated_keys: u64,
    pub coordinated_bytes: u64,
    /// The database's own limit on this node.
    pub max_data: Option<u64>,
    /// Whether commands that add data are refused because of that limit.
    pub is_full: bool,
}

impl Evictors {
    pub(crate) fn new(core: &Arc<NodeCore>) -> Evictors {
        Evictors {
            node: Evictor::new(core, None),
            databases: Mutex::default(),
        }
    }

    pub fn of_node(&self) -> &Arc<Evictor> {
        &self.node
    }

    /// Returns the evictor of a database. One is made on first use, since a peer may learn of a limit before this node does.
    pub fn of_database(&self, db: Db) -> Arc<Evictor> {
        let mut databases = self.databases.lock();
        let new = || {
            let evictor = Evictor::new(&self.node.core, Some(db));
            evictor.state.lock().disk = self.node.state.lock().disk;
            evictor
        };
        databases.entry(db).or_insert_with(new).clone()
    }

    pub fn configure(&self, rules: &EvictionRules) {
        let core = &self.node.core;
        core.replica()
            .access_stats()
            .configure(rules, core.env.now_ms());
        self.node.configure(rules.clone());
        for rule in &rules.databases {
            self.of_database(rule.db);
        }
        for (db, evictor) in &*self.databases.lock() {
            evictor.configure(rules.of_database(*db));
        }
    }

    /// Records a measurement of the disk. Nothing is evicted before the first.
    pub fn record_disk_measurement(&self, disk: DiskMeasurement) {
        self.node.record_disk_measurement(disk);
        for evictor in self.databases.lock().values() {
            evictor.record_disk_measurement(disk);
        }
    }

    /// Returns the sizes of the regions of `db` that this node coordinates.
    pub fn coordinated_regions(&self, db: Db) -> Vec<(Region, RegionSize)> {
        let (mut sizes, view) = (self.node.owned_region_sizes(), self.node.core.view());
        sizes.retain(|(it, _)| it.db == db && view.coordinator(it.partition) == Some(view.me));
        sizes
    }

    /// Returns the databases that have data on this node, or a limit. It reads no rows.
    pub fn usage_by_database(&self) -> BTreeMap<Db, DatabaseUsage> {
        let (sizes, view) = (self.node.owned_region_sizes(), self.node.core.view());
        let mut all = BTreeMap::<Db, DatabaseUsage>::new();
        for (region, size) in sizes.iter().filter(|(_, size)| size.keys > 0) {
            let usage = all.entry(region.db).or_default();
            usage.keys += size.keys;
            usage.bytes += size.bytes();
            if view.coordinator(region.partition) == Some(view.me) {
                usage.coordinated_keys += size.keys;
                usage.coordinated_bytes += size.bytes();
            }
        }
        for (db, evictor) in &*self.databases.lock() {
            if let Some(bytes) = evictor.build_data_usage_report(&[], view.me).max_data {
                let usage = all.entry(*db).or_default();
                usage.max_data = Some(bytes);
                usage.is_full = evictor.credit.is_data_limit_reached();
            }
        }
        all
    }
}

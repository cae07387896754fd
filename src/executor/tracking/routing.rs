//! The parts of the cluster view that client tracking needs.

use xxhash_rust::xxh3::xxh3_64;

use redynamo_base::id::{Db, NodeId, Region};
use redynamo_cluster::{ClusterView, Health};

pub(super) struct Routing {
    /// A hash of the live nodes and each partition's coordinator. While all live peers have the same hash, polling them misses no
    /// change to a key that this node's clients have read.
    pub(crate) digest: u64,
    /// The live peers, which are polled for changed keys.
    pub(crate) peers: Vec<NodeId>,
    /// Whether all members are live and healthy.
    pub(crate) is_healthy: bool,
    /// Whether this node coordinates each partition.
    is_coordinator: Vec<bool>,
}

impl Routing {
    pub(crate) fn from_view(view: &ClusterView) -> Routing {
        let partitions = view.ring.partitions();
        let coordinators: Vec<_> = partitions.iter().map(|at| view.coordinator(at)).collect();
        let live = || view.nodes.keys().copied().filter(|it| view.is_live(*it));
        let ids = coordinators.iter().copied().chain(live().map(Some));
        let bytes = ids.flat_map(|id| id.map_or(0, |id| id.0).to_be_bytes());
        Routing {
            // The last byte is part of the digest that peers of 0.4.0 compute.
            digest: xxh3_64(&bytes.chain([1]).collect::<Vec<u8>>()),
            peers: live().filter(|it| *it != view.me).collect(),
            is_healthy: view
                .nodes
                .values()
                .all(|it| it.live && it.health == Health::HEALTHY),
            is_coordinator: coordinators.iter().map(|it| *it == Some(view.me)).collect(),
        }
    }

    /// Returns whether this node coordinates `region`. Always false for the internal database, which clients cannot read and so
    /// never track.
    pub(crate) fn coordinates(&self, region: Region) -> bool {
        region.db != Db::OWN
            && self.is_coordinator.get(usize::from(region.partition.0)) == Some(&true)
    }
}

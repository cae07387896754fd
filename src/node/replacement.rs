//! Decides when a node may discard a damaged store and refill an empty one from its peers: see rule 6 (amnesia).
//!
//! Most of a damaged store is still readable, and may be the only copy of some data. A node therefore keeps it until peers have
//! all its data. Damaged owners replace their stores one at a time, in id order, so that their partitions keep a quorum. A
//! damaged owner reports itself as not ready, which is how the others know of it.

use super::Node;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_causality::Clock;
use redynamo_cluster::{ClusterView, Membership};
use redynamo_peer::{Request, Response, SyncRequest};
use redynamo_ring::Ring;

/// Why a damaged store is kept.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplacementRefusal {
    /// The layout gives some keys no other owner.
    #[error("this node is the only owner of some keys")]
    SoleOwner,
    /// The membership is unknown, so an empty store could not rejoin the cluster.
    #[error("the data directory has no NODE file that lists other members to recover from")]
    NoMembers,
    /// This node must wait for the named owner, which is down, is refilling its store, or is due to replace its own damaged store
    /// first.
    #[error("this node is waiting for {0} to be up and ready")]
    WaitsFor(String),
    /// The region has writes of which no other owner has a reliable copy.
    #[error("no intact owner has a complete copy of this node's data in {0}")]
    OnlyCopy(Region),
}

/// Checks that every region that `me` owns has another owner.
pub fn check_not_sole_owner(membership: &Membership, me: NodeId) -> Result<(), ReplacementRefusal> {
    let ring = Ring::new(membership.current_owners().layout);
    let is_other = |id: &NodeId| *id != me && membership.is_current_member(*id);
    let mut dbs = ring.dbs_with_own_n().iter().copied().chain([Db::OWN]);
    let is_sole = dbs.any(|db| {
        ring.partitions().iter().any(|partition| {
            let owners = ring.owners_of(Region { db, partition });
            owners.contains(&me) && !owners.iter().any(is_other)
        })
    });
    if is_sole {
        return Err(ReplacementRefusal::SoleOwner);
    }
    Ok(())
}

impl Node {
    /// Checks that this node's damaged store may now be replaced with an empty one, which the other owners refill.
    ///
    /// `damage_blocks_reads` means that the damage makes reads fail, so peers cannot sync from this store. The store may then be
    /// replaced in two cases: undamaged owners have all its data; or every write reached a second node, and this node has the
    /// lowest id of the damaged owners.
    pub async fn check_store_replaceable(
        &self,
        damage_blocks_reads: bool,
    ) -> Result<(), ReplacementRefusal> {
        check_not_sole_owner(&self.membership(), self.me)?;
        // Exchange health states first. If two nodes are damaged, at least one then knows of the other, so they do not both
        // discard their stores at once.
        self.gossip.ping_all().await;
        let view = self.executor.view().load_full();
        let mut awaited = co_owners(&view);
        awaited.retain(|id| {
            !(is_ready_voter(&view, *id) || view.counts_in_quorum(*id) && *id > self.me)
        });
        let is_turn = awaited.is_empty();
        awaited.retain(|id| !(damage_blocks_reads && view.is_live(*id)));
        if let Some(id) = awaited.first() {
            return Err(ReplacementRefusal::WaitsFor(self.name_of(*id)));
        }
        let trusts_quorums = damage_blocks_reads
            && is_turn
            && view.nodes.keys().all(|id| view.counts_in_quorum(*id));
        for region in self.replica().regions().collect::<Vec<_>>() {
            let mut sources = view.live_joint_peers(region);
            sources.retain(|id| view.counts_in_quorum(*id));
            // Count only undamaged owners as sources for refilling the store. Damaged owners count too if it is this node's turn
            // to replace its store and there are at least two sources, since two owners are unlikely to be damaged in the same
            // rows.
            if !is_turn || sources.len() < 2 {
                sources.retain(|id| is_ready_voter(&view, *id));
            }
            let has_second_copy = trusts_quorums
                && !sources.is_empty()
                && self.executor.quorums().configured_w(region.db) > 1;
            if !has_second_copy && !self.peers_cover_own_clock(&sources, region).await {
                return Err(ReplacementRefusal::OnlyCopy(region));
            }
        }
        // Check the other owners' health again: one may meanwhile have found its own store damaged, and be relying on this node's
        // copy of the data.
        self.gossip.ping_all().await;
        let now = self.executor.view().load();
        let state = |view: &ClusterView, id| (view.counts_in_quorum(id), is_ready_voter(view, id));
        let has_changed = |id: &NodeId| state(&now, *id) != state(&view, *id);
        match co_owners(&now).into_iter().find(has_changed) {
            Some(id) => Err(ReplacementRefusal::WaitsFor(self.name_of(id))),
            None => Ok(()),
        }
    }

    /// Whether there are other owners, and all of them are ready.
    pub fn are_other_owners_ready(&self) -> bool {
        let view = self.executor.view().load();
        co_owners(&view).iter().all(|id| is_ready_voter(&view, *id))
            && check_not_sole_owner(&self.membership(), self.me).is_ok()
    }

    /// Whether the combined clocks of `peers` cover this node's clock for a region.
    async fn peers_cover_own_clock(&self, peers: &[NodeId], region: Region) -> bool {
        let (mine, mut theirs) = (self.replica().clock(region), Clock::new());
        for peer in peers {
            if theirs.covers(&mine) {
                break;
            }
            let request = Request::Sync(SyncRequest::Snapshot(region));
            if let Some(Response::Snapshot(it)) = self.call_peer(*peer, request).await {
                theirs.join(&it.clock);
            }
        }
        theirs.covers(&mine)
    }
}

/// The other members that share a partition with this node.
fn co_owners(view: &ClusterView) -> Vec<NodeId> {
    let shares = |id: &NodeId| {
        let mut sharers = view.partitions().map(|at| view.joint_partition_owners(at));
        *id != view.me && sharers.any(|all| all.contains(id) && all.contains(&view.me))
    };
    view.nodes.keys().copied().filter(shares).collect()
}

fn is_ready_voter(view: &ClusterView, id: NodeId) -> bool {
    view.counts_in_quorum(id) && view.nodes.get(&id).is_some_and(|node| node.health.ready)
}

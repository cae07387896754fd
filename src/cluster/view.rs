//! The cluster view: an immutable snapshot of layout, members and liveness that is replaced atomically. Every request reads one.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::zip;
use std::sync::Arc;

use smallvec::SmallVec;

use super::demotions::{Demotion, DemotionReason};
pub use super::fitness::MemberStatus;
use super::fitness::{OwnerSets, choose_coordinator, is_majority_of};
use super::groups::{CoordinatorOrder, first_partitions_with_same_owners};
use super::layouts::CurrentOwners;
use super::member::DEMOTIONS;
use super::slots::SlotMap;
use redynamo_base::id::{Db, NodeId, Partition, Region};
use redynamo_base::sort::IndirectSort;
use redynamo_ring::Ring;

/// One of the N replica positions in a quorum, filled by an owner or a stand-in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaSlot {
    pub node: NodeId,
    /// The owner that `node` substitutes for; `None` if `node` fills the slot as an owner.
    pub stands_in_for: Option<NodeId>,
    /// Whether the node counts in quorums.
    pub votes: bool,
    /// The node's role in the quorum of the current owners, and in the second quorum that writes need during a layout change.
    pub roles: [QuorumRole; 2],
}

/// The role of a replica in the quorum of one owner set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumRole {
    /// The node does not count in this quorum, either as an owner or as a stand-in.
    Neither,
    /// The node counts in this quorum in place of an owner.
    StandIn,
    Owner,
}

impl ReplicaSlot {
    /// Creates an owner's replica slot, given the active and the pending owners.
    fn of_owner(node: NodeId, is_voter: bool, owner_sets: [&[NodeId]; 2]) -> ReplicaSlot {
        let is_in = |owners: &[NodeId]| {
            if owners.contains(&node) {
                QuorumRole::Owner
            } else {
                QuorumRole::Neither
            }
        };
        ReplicaSlot {
            node,
            stands_in_for: None,
            votes: is_voter,
            roles: owner_sets.map(is_in),
        }
    }

    /// Returns this replica slot with `node` as a stand-in for its owner.
    pub fn with_stand_in(&self, node: NodeId) -> ReplicaSlot {
        let owner = self.stands_in_for.unwrap_or(self.node);
        let roles = self.roles.map(|side| match side {
            QuorumRole::Neither => side,
            _ => QuorumRole::StandIn,
        });
        ReplicaSlot {
            node,
            stands_in_for: Some(owner),
            votes: true,
            roles,
        }
    }

    /// Returns whether this replica counts in a quorum: that of the current owners (`owner_set_index` 0), or the second one that
    /// writes need during a layout change (`owner_set_index` 1). `owners_only` excludes stand-ins.
    pub fn counts_in_quorum(&self, owner_set_index: usize, owners_only: bool) -> bool {
        let role = self
            .roles
            .get(owner_set_index)
            .copied()
            .unwrap_or(QuorumRole::Neither);
        self.votes && (role == QuorumRole::Owner || (role == QuorumRole::StandIn && !owners_only))
    }
}

/// The replicas that a command uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaSlots {
    list: SmallVec<ReplicaSlot, 4>,
    /// The numbers of active and of pending owners. The second is 0 except during a layout change.
    pub owners: [usize; 2],
}

impl ReplicaSlots {
    /// Fills vacant replica slots during a layout change when no stand-in is left: an outgoing owner stands in for an incoming
    /// owner, and vice versa.
    fn fill_vacant_slots(&mut self, vacant: impl Iterator<Item = ReplicaSlot>) {
        let one_sided = |slot: &&mut ReplicaSlot| {
            slot.votes && slot.stands_in_for.is_none() && slot.roles[0] != slot.roles[1]
        };
        let mut free = self.list.iter_mut().filter(one_sided);
        for vacant in vacant {
            let lacks = |slot: &&mut ReplicaSlot| {
                zip(slot.roles, vacant.roles)
                    .any(|it| it == (QuorumRole::Neither, QuorumRole::Owner))
            };
            let Some(slot) = free.find(lacks) else {
                return;
            };
            for (side, other) in slot.roles.iter_mut().zip(vacant.roles) {
                if *side == QuorumRole::Neither && other == QuorumRole::Owner {
                    *side = QuorumRole::StandIn;
                }
            }
        }
    }
}

impl std::ops::Deref for ReplicaSlots {
    type Target = [ReplicaSlot];

    fn deref(&self) -> &[ReplicaSlot] {
        &self.list
    }
}

/// A period during which ownership does not change. Each command holds a reference to the epoch in which it started, so the
/// reference count shows when all have ended.
#[derive(Debug, PartialEq, Eq)]
pub struct OwnershipEpoch {
    /// The active owners and their stand-ins.
    pub ring: Arc<Ring>,
    /// For each partition whose owners are changing: the second owner set, in which writes also need a quorum.
    pending_owners: BTreeMap<Partition, Vec<NodeId>>,
    /// Identifies the layout change in progress.
    change: Option<u128>,
    /// For each partition: the lowest-numbered partition that has the same owners.
    groups: Vec<Partition>,
}

impl OwnershipEpoch {
    /// Captures the current owners. Reuses the preference lists of `previous` if the layout is unchanged.
    pub fn new(owners: CurrentOwners, previous: Option<&OwnershipEpoch>) -> OwnershipEpoch {
        let ring = match previous {
            Some(epoch) if *epoch.ring.layout() == owners.layout => epoch.ring.clone(),
            _ => Arc::new(Ring::new(owners.layout)),
        };
        OwnershipEpoch {
            groups: first_partitions_with_same_owners(&ring, &owners.pending_owners),
            ring,
            pending_owners: owners.pending_owners,
            change: owners.change,
        }
    }

    pub fn owner_sets(&self, partition: Partition) -> OwnerSets<'_> {
        let pending = self.pending_owners.get(&partition);
        [self.ring.owners(partition), pending.map_or(&[], |it| it)]
    }

    /// Returns whether a layout change is in progress.
    pub fn is_changing(&self) -> bool {
        self.change.is_some()
    }
}

/// A snapshot of the cluster state that requests need.
pub struct ClusterView {
    pub me: NodeId,
    /// The owners of each partition.
    pub ring: Arc<Ring>,
    /// The current owners, and the pending ones that writes must reach as well.
    pub epoch: Arc<OwnershipEpoch>,
    /// All members, including this node.
    pub nodes: BTreeMap<NodeId, MemberStatus>,
    /// The coordinator of each partition, by partition number; `None` if no candidate is live.
    coordinators: Vec<Option<NodeId>>,
    /// The slot map for Redis Cluster clients.
    pub slots: SlotMap,
    /// For each partition: this node is the only replica in databases whose replication factor is at most this number.
    sole: Vec<u8>,
    is_sole_everywhere: bool,
    has_demotions: bool,
    /// Whether all members of the layout count in quorums.
    is_whole: bool,
}

impl ClusterView {
    /// Builds the view of node `me` from the status of all members.
    pub fn new(
        me: NodeId,
        epoch: Arc<OwnershipEpoch>,
        nodes: BTreeMap<NodeId, MemberStatus>,
    ) -> Self {
        let ring = epoch.ring.clone();
        let succession = CoordinatorOrder::new(&ring, &nodes);
        let coordinators = ring.partitions().iter().map(|partition| {
            let usual = succession.sort_owners(ring.owners(partition));
            let order = sort_demoted_last(usual, (&ring, partition), &nodes);
            choose_coordinator(
                &nodes,
                epoch.owner_sets(partition),
                &order,
                ring.stand_ins(partition),
            )
        });
        let coordinators: Vec<Option<NodeId>> = coordinators.collect();
        let of = |partition: Partition| *coordinators.get(usize::from(partition.0))?;
        let slots = SlotMap::new(&ring, &nodes, of);
        let mut view = ClusterView {
            me,
            coordinators,
            ring,
            epoch,
            nodes,
            sole: Vec::new(),
            is_sole_everywhere: false,
            has_demotions: false,
            is_whole: false,
            slots,
        };
        view.sole = Vec::from_iter(view.partitions().map(|at| view.max_n_as_sole_replica(at)));
        view.is_sole_everywhere =
            view.is_sole_member() && view.sole.iter().all(|most| *most == u8::MAX);
        view.has_demotions = !view.is_sole_member() && view.supports(me, DEMOTIONS);
        let mut ids = view.ring.preference_list(Partition(0)).iter();
        view.is_whole = !view.epoch.is_changing() && ids.all(|id| view.counts_in_quorum(*id));
        view
    }

    fn max_n_as_sole_replica(&self, partition: Partition) -> u8 {
        let mut ids = self.ring.preference_list(partition).iter();
        // A sole owner is not always the only replica: while it is excluded from quorums, writes also go to a stand-in, if one is
        // available.
        let sits_alone = self.counts_in_quorum(self.me)
            || !ids.any(|id| *id != self.me && self.counts_in_quorum(*id));
        match self.ring.owners(partition) {
            _ if !sits_alone || self.is_changing_owners(partition) => 0,
            [only] if *only == self.me => u8::MAX,
            [first, ..] if *first == self.me => 1,
            _ => 0,
        }
    }

    /// Returns the coordinator of `partition`: preferably a live owner, otherwise a live stand-in.
    pub fn coordinator(&self, partition: Partition) -> Option<NodeId> {
        *self.coordinators.get(usize::from(partition.0))?
    }

    /// The nodes that coordinate at least one partition.
    pub fn coordinating_nodes(&self) -> BTreeSet<NodeId> {
        self.coordinators.iter().flatten().copied().collect()
    }

    pub fn partitions(&self) -> impl Iterator<Item = Partition> + use<> {
        self.ring.partitions().iter()
    }

    /// Returns the next hop to `node`: the node itself, or a relay if it is not directly reachable.
    #[inline]
    pub fn next_hop(&self, node: NodeId) -> NodeId {
        self.nodes.get(&node).and_then(|it| it.via).unwrap_or(node)
    }

    /// Returns the live owners of `partition` other than this node.
    pub fn live_peers(&self, partition: Partition) -> SmallVec<NodeId, 4> {
        let owners = self.ring.owners(partition).iter().copied();
        owners
            .filter(|id| *id != self.me && self.is_live(*id))
            .collect()
    }

    pub fn is_changing_owners(&self, partition: Partition) -> bool {
        self.epoch.pending_owners.contains_key(&partition)
    }

    /// Returns the second set of owners that a region has during a layout change, or an empty list. A write needs a quorum in
    /// this set as well as among the current owners.
    #[inline]
    pub fn pending_owners(&self, region: Region) -> &[NodeId] {
        let pending = self.epoch.pending_owners.get(&region.partition);
        pending.map_or(&[], |it| self.ring.owners_in_other_layout(region, it))
    }

    /// Returns a region's owners; during a layout change, both the old and the new ones.
    pub fn joint_owners(&self, region: Region) -> SmallVec<NodeId, 4> {
        union(self.ring.owners_of(region), self.pending_owners(region))
    }

    /// Returns whether this node owns a region; during a layout change, in either the old or the new layout.
    pub fn is_joint_owner(&self, region: Region) -> bool {
        self.owns_region(region) || self.pending_owners(region).contains(&self.me)
    }

    /// Returns a region's live owners except this node; during a layout change, both the old and the new ones.
    pub fn live_joint_peers(&self, region: Region) -> SmallVec<NodeId, 4> {
        let mut holders = self.joint_owners(region);
        holders.retain(|id| *id != self.me && self.is_live(*id));
        holders
    }

    /// Returns the owners of `partition` in any database; during a layout change, both the old and the new ones.
    pub fn joint_partition_owners(&self, partition: Partition) -> SmallVec<NodeId, 4> {
        let [current, pending] = self.epoch.owner_sets(partition);
        union(current, pending)
    }

    /// Returns the replicas for a command in `region`: the live owners in order, then an available stand-in for each owner that
    /// is down or does not count in quorums (Dynamo paper §4.6). During a layout change both owner sets are included, and an
    /// owner from one may stand in for an owner from the other.
    pub fn replica_slots(&self, region: Region) -> ReplicaSlots {
        let owners = self.ring.owners_of(region);
        let pending_owners = self.pending_owners(region);
        let mut replica_slots = ReplicaSlots {
            list: SmallVec::new(),
            owners: [owners.len(), pending_owners.len()],
        };
        let mut vacant: SmallVec<ReplicaSlot, 4> = SmallVec::new();
        let newcomers = pending_owners.iter().filter(|id| !owners.contains(id));
        for owner in owners.iter().chain(newcomers) {
            let standing = self.nodes.get(owner).filter(|standing| standing.live);
            let votes = standing.is_some_and(|standing| standing.health.votes);
            let slot = ReplicaSlot::of_owner(*owner, votes, [owners, pending_owners]);
            if standing.is_some() {
                replica_slots.list.push(slot);
            }
            if !votes {
                vacant.push(slot);
            }
        }
        let is_free = |id: &&NodeId| self.counts_in_quorum(**id) && !pending_owners.contains(id);
        let stand_ins = self.ring.stand_ins_of(region).iter().filter(is_free);
        let mut vacant = vacant.into_iter();
        for (node, slot) in stand_ins.zip(vacant.by_ref()) {
            replica_slots.list.push(slot.with_stand_in(*node));
        }
        replica_slots.fill_vacant_slots(vacant);
        replica_slots
    }

    /// Returns every node that could accept a write for a region: the current replicas and the unused stand-ins.
    pub fn write_candidates(&self, region: Region, slots: &ReplicaSlots) -> Vec<ReplicaSlot> {
        let sits = |node: NodeId| slots.iter().any(|slot| slot.node == node);
        let stand_ins = self.ring.stand_ins_of(region).iter();
        let others = stand_ins.filter(|node| self.counts_in_quorum(**node) && !sits(**node));
        let slot = |node: &NodeId| ReplicaSlot {
            node: *node,
            stands_in_for: None,
            votes: true,
            roles: [QuorumRole::StandIn; 2],
        };
        slots.iter().copied().chain(others.map(slot)).collect()
    }

    /// Finds a stand-in in the same zone as `owner`, and returns the owner's replica slot filled by it. The stand-in must count
    /// in quorums and satisfy `is_free`.
    pub fn stand_in_from_same_zone(
        &self,
        region: Region,
        owner: NodeId,
        is_free: impl Fn(NodeId) -> bool,
    ) -> Option<ReplicaSlot> {
        let fits = |node: &NodeId| {
            self.counts_in_quorum(*node)
                && self.zone_of(*node) == self.zone_of(owner)
                && is_free(*node)
        };
        let node = self.ring.stand_ins_of(region).iter().copied().find(fits)?;
        let owner_sets = [self.ring.owners_of(region), self.pending_owners(region)];
        Some(ReplicaSlot::of_owner(owner, false, owner_sets).with_stand_in(node))
    }

    /// Returns a node's zone from the layout, or its self-reported zone if it is not in the layout.
    pub fn zone_of(&self, node: NodeId) -> &str {
        match self.ring.layout().member(node) {
            Some(placed) => &placed.zone,
            None => self.nodes.get(&node).map_or("", |it| &it.member.zone),
        }
    }

    pub fn zones_of(&self, nodes: impl IntoIterator<Item = NodeId>) -> BTreeSet<&str> {
        nodes.into_iter().map(|node| self.zone_of(node)).collect()
    }

    /// Whether `node` is a member that has not been removed.
    #[inline]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// A member's name, or the id of any other node.
    pub fn name_or_id(&self, node: NodeId) -> String {
        let status = self.nodes.get(&node);
        status.map_or_else(|| node.to_string(), |it| it.member.name.clone())
    }

    /// Returns whether `node` has announced support for `feature`, one of the bits of [`super::FEATURES`].
    pub fn supports(&self, node: NodeId, features: u64) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|standing| standing.member.features & features == features)
    }

    /// Whether all members announce all of these features.
    pub fn all_support(&self, features: u64) -> bool {
        self.nodes.keys().all(|node| self.supports(*node, features))
    }

    /// Whether `node` is live and counts in quorums.
    #[inline]
    pub fn counts_in_quorum(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|standing| standing.live && standing.health.votes)
    }

    pub fn is_voting_owner(&self, node: NodeId, region: Region) -> bool {
        self.ring.owners_of(region).contains(&node)
            && (self.counts_in_quorum(node) || self.next_hop(node) != node)
    }

    /// Whether this node owns a region of `partition`.
    #[inline]
    pub fn owns(&self, partition: Partition) -> bool {
        self.ring.owners(partition).contains(&self.me)
    }

    #[inline]
    pub fn owns_region(&self, region: Region) -> bool {
        self.ring.owners_of(region).contains(&self.me)
    }

    /// Returns whether this node does not own the region, but owns its partition in a database with more replicas. Such a node
    /// may coordinate the region while none of the region's owners is ready.
    pub fn owns_partition_but_not_region(&self, region: Region) -> bool {
        self.owns(region.partition) && !self.owns_region(region)
    }

    /// Returns whether this node is the only replica of a region.
    #[inline]
    pub fn is_sole_replica(&self, region: Region) -> bool {
        match self.sole.get(usize::from(region.partition.0)).copied() {
            None | Some(0) => false,
            Some(u8::MAX) => true,
            Some(most) => self.ring.owner_count(region) <= usize::from(most),
        }
    }

    #[inline]
    pub fn is_live(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|standing| standing.live)
    }

    /// Returns the owners of a region, in the order in which they become its coordinator.
    pub fn coordinator_order(&self, region: Region) -> SmallVec<NodeId, 4> {
        let usual =
            CoordinatorOrder::new(&self.ring, &self.nodes).sort_owners(self.ring.owners_of(region));
        sort_demoted_last(usual, (&self.ring, region.partition), &self.nodes)
    }

    /// Returns whether this node takes part in [demotions](super::demotions) and pre-votes. A single node does not. Nor do the nodes
    /// of some simulations, which let coordinators compete in order to show that safety depends on neither.
    pub fn has_demotions(&self) -> bool {
        self.has_demotions
    }

    pub fn demotion(&self, node: NodeId) -> Option<Demotion> {
        self.nodes.get(&node)?.demotion
    }

    /// Returns why `node` is sick, if it is.
    pub fn active_demotion_reason(&self, node: NodeId) -> Option<DemotionReason> {
        self.demotion(node)?.active_demotion_reason()
    }

    /// Returns whether `node` is fit to coordinate a partition, whichever its owners are.
    pub fn can_coordinate(&self, node: NodeId) -> bool {
        let status = self.nodes.get(&node);
        status.is_some_and(|it| it.unreached.is_none() && it.is_fit([&[node], &[]]))
    }

    /// Returns whether `node` is fit to coordinate the owners of `partition`.
    pub fn is_fit_for(&self, node: NodeId, partition: Partition) -> bool {
        let status = self.nodes.get(&node);
        status.is_some_and(|it| it.is_fit(self.epoch.owner_sets(partition)))
    }

    #[inline]
    pub fn is_self_ready(&self) -> bool {
        self.nodes.get(&self.me).is_some_and(|it| it.health.ready)
    }

    /// Returns whether a fit node other than `candidate` coordinates `partition`.
    pub fn has_other_healthy_coordinator(&self, partition: Partition, candidate: NodeId) -> bool {
        let coordinator = self.coordinator(partition);
        coordinator.is_some_and(|node| node != candidate && self.is_fit_for(node, partition))
    }

    pub fn is_member_majority_live(&self) -> bool {
        self.nodes.values().filter(|it| it.live).count() > self.nodes.len() / 2
    }

    /// Returns whether `node` usually coordinates some partitions and other nodes the rest, so that its role spreads the load.
    pub fn normally_coordinates_some_not_all(&self, node: NodeId) -> bool {
        (1..usize::from(self.ring.partitions().count()))
            .contains(&self.partitions_normally_coordinated(node))
    }

    /// Returns how many partitions a node coordinates when all nodes are ready and none is demoted.
    pub fn partitions_normally_coordinated(&self, node: NodeId) -> usize {
        let succession = CoordinatorOrder::new(&self.ring, &self.nodes);
        let leads =
            |at: &Partition| succession.sort_owners(self.ring.owners(*at)).first() == Some(&node);
        self.ring.partitions().iter().filter(leads).count()
    }

    /// Returns the lowest-numbered partition with the same owners as `partition`. It identifies the group of partitions that
    /// share these owners.
    #[inline]
    pub fn first_partition_with_same_owners(&self, partition: Partition) -> Partition {
        let group = self.epoch.groups.get(usize::from(partition.0));
        group.copied().unwrap_or(partition)
    }

    /// Returns a key that is equal only for regions with the same owners.
    #[inline]
    pub fn owner_set_key(&self, region: Region) -> (Partition, usize) {
        let group = self.first_partition_with_same_owners(region.partition);
        (group, self.ring.owner_count(region))
    }

    /// Returns whether the nodes selected by `is_counted` are a majority of both the active and the pending owners of a region.
    pub fn is_majority(&self, region: Region, is_counted: impl Fn(NodeId) -> bool) -> bool {
        is_majority_of(
            [self.ring.owners_of(region), self.pending_owners(region)],
            is_counted,
        )
    }

    /// Returns whether a majority of a region's owners is live and counts in quorums.
    #[inline]
    pub fn has_live_majority(&self, region: Region) -> bool {
        self.is_whole || self.is_majority(region, |node| self.counts_in_quorum(node))
    }

    /// Returns whether this node reaches a majority of a region's owners. Those behind a relay count unless they are all cut off
    /// from each other.
    pub fn has_live_or_relayed_majority(&self, region: Region) -> bool {
        let is_reached = |node| self.counts_in_quorum(node) || self.next_hop(node) != node;
        let is_fit = |node: &NodeId| self.is_fit_for(*node, region.partition);
        self.has_live_majority(region)
            || self.is_majority(region, is_reached)
                && self.ring.owners_of(region).iter().any(is_fit)
    }

    /// Returns the only evidence on which stand-ins may replace a majority of the owners. See rule 20 (sloppy parts).
    pub fn is_majority_out_of_reach(&self, region: Region) -> bool {
        // Without demotions, a coordinator that is cut off never gets a successor.
        !(self.has_live_majority(region)
            || self.has_demotions && self.has_live_or_relayed_majority(region))
    }

    /// Whether this node reaches a member, directly or through another.
    pub fn reaches_directly_or_by_relay(&self, node: NodeId) -> bool {
        node == self.me || self.is_live(self.next_hop(node))
    }

    /// Returns whether any node besides the owners could accept writes for a region.
    pub fn has_stand_ins(&self, region: Region) -> bool {
        let is_new = |node| !self.ring.owners_of(region).contains(node);
        !self.ring.stand_ins_of(region).is_empty() || self.pending_owners(region).iter().any(is_new)
    }

    /// Returns whether two or more members are out of reach, and so could form a write quorum of their own.
    pub fn may_be_partitioned(&self) -> bool {
        self.nodes.values().filter(|it| !it.live).count() >= 2
    }

    /// Returns whether this node is the only member and the only owner in the layout.
    pub fn is_sole_member_and_owner(&self) -> bool {
        self.is_sole_everywhere
    }

    /// Returns whether this node is the only member.
    #[inline]
    pub fn is_sole_member(&self) -> bool {
        self.nodes.len() == 1
    }
}

/// Moves the demoted nodes to the end of `owners`. An owner that stores more databases of the partition stays ahead of one that
/// stores fewer, which could not run steps in the others.
fn sort_demoted_last(
    mut owners: SmallVec<NodeId, 4>,
    (ring, partition): (&Ring, Partition),
    nodes: &BTreeMap<NodeId, MemberStatus>,
) -> SmallVec<NodeId, 4> {
    let databases_lacked = |id: &NodeId| {
        let kinds = ring.dbs_with_own_n().iter().copied().chain([Db::OWN]);
        let lacks = |db: &Db| !ring.owners_of(Region { db: *db, partition }).contains(id);
        kinds.filter(lacks).count()
    };
    let demotion = |id: &NodeId| nodes.get(id).and_then(|it| it.demotion);
    owners
        .sort_indirect_by_key(|id| (databases_lacked(id), Demotion::owner_sort_key(demotion(id))));
    owners
}

/// Returns `owners`, followed by the nodes of `pending` that are not among them.
fn union(owners: &[NodeId], pending: &[NodeId]) -> SmallVec<NodeId, 4> {
    let others = pending.iter().filter(|id| !owners.contains(id));
    owners.iter().chain(others).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::MemberState;
    use crate::{Demotions, Health, Member};
    use redynamo_ring::partition::Partitions;
    use redynamo_ring::{LayoutMember, plan};

    fn standing(id: u64, live: bool, votes: bool) -> (NodeId, MemberStatus) {
        let member = Member {
            id: NodeId(id),
            incarnation: 1,
            name: format!("n{id}"),
            host: "h".into(),
            port: 1,
            cluster_port: 0,
            tls_port: 0,
            sentinel: None,
            peer_port: 2,
            zone: "z".into(),
            weight: 1,
            features: 0,
            state: MemberState::Up,
            decision: 0,
        };
        (
            NodeId(id),
            MemberStatus {
                member,
                live,
                health: Health {
                    votes,
                    ..Health::default()
                },
                via: None,
                demotion: None,
                unreached: None,
            },
        )
    }

    fn view_of(replicas: u8, nodes: &[(NodeId, MemberStatus)]) -> ClusterView {
        let members: Vec<_> = nodes
            .iter()
            .map(|(id, _)| LayoutMember {
                id: *id,
                weight: 1,
                zone: "z".into(),
            })
            .collect();
        let layout = plan(&members, Partitions::new(16).unwrap(), replicas, None);
        let epoch = OwnershipEpoch::new(
            CurrentOwners {
                layout,
                pending_owners: BTreeMap::new(),
                change: None,
            },
            None,
        );
        ClusterView::new(nodes[0].0, Arc::new(epoch), nodes.iter().cloned().collect())
    }

    #[test]
    fn several_features_are_supported_only_if_every_member_has_each() {
        let mut nodes = [standing(1, true, true), standing(2, true, true)];
        (nodes[0].1.member.features, nodes[1].1.member.features) = (0b11, 0b01);
        let view = view_of(2, &nodes);
        assert!(view.all_support(0b01) && !view.all_support(0b11));
    }

    #[test]
    fn an_owner_that_has_not_caught_up_coordinates_rather_than_one_with_a_wrong_clock() {
        let (mut nodes, mut demotions) = (
            [1, 2, 3].map(|id| standing(id, id < 3, true)),
            Demotions::default(),
        );
        demotions.demote(&[NodeId(1)], DemotionReason::WrongClock, 0);
        demotions.demote(&[NodeId(2)], DemotionReason::NotReady, 0);
        nodes
            .iter_mut()
            .for_each(|(id, it)| it.demotion = demotions.get(*id));
        assert_eq!(view_of(3, &nodes).coordinating_nodes(), [NodeId(2)].into());
    }

    /// Returns for how many of 16 partitions the first node is the only replica.
    fn sole(replicas: u8, nodes: &[(NodeId, MemberStatus)]) -> usize {
        let view = view_of(replicas, nodes);
        view.ring
            .partitions()
            .iter()
            .filter(|at| {
                view.is_sole_replica(Region {
                    db: Db(0),
                    partition: *at,
                })
            })
            .count()
    }

    #[test]
    fn node_is_sole_replica_only_without_other_owners_or_stand_ins() {
        let me = standing(1, true, true);
        let other = standing(2, true, true);
        let away = standing(2, false, true);
        assert_eq!(sole(3, std::slice::from_ref(&me)), 16);
        assert_eq!(sole(2, &[me.clone(), other.clone()]), 0);
        assert_eq!(
            sole(2, &[me.clone(), away.clone()]),
            0,
            "an owner that is away will come back"
        );
        assert_eq!(sole(1, &[me, away]), 8);
        let amnesiac = standing(1, true, false);
        assert_eq!(
            sole(1, &[amnesiac.clone(), other]),
            0,
            "another one sits for it as well"
        );
        assert_eq!(sole(1, &[amnesiac]), 16, "nobody else is there");
    }
}

//! A partition's preference list has its owners, then all other members in the order in which they stand in for unreachable
//! owners (Dynamo paper, §4.6). The lists are precomputed per layout, because every request uses one.
//!
//! Stand-ins are in ring order, with members of the least-used zone first, so that a stand-in is in another failure domain if
//! possible. Members of weight 0 come last, and keep the store writable when no other node is reachable.

use std::collections::HashMap;

use super::layout::Layout;
use super::partition::Partitions;
use redynamo_base::id::{Db, NodeId, Partition, Region};
use redynamo_base::sort::{IndirectSort, set_of};

/// A member's role for a region or partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberRole {
    /// One of the N nodes that store the data.
    Owner,
    /// Accepts writes in place of an unreachable owner.
    StandIn,
}

/// An immutable layout with precomputed preference lists for routing requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    layout: Layout,
    hash: u128,
    /// The preference lists of all partitions, concatenated. Each list has all members.
    lists: Vec<NodeId>,
    /// The replication factors by database number: the current ones and, during a change, the next ones.
    replicas: [Vec<u8>; 2],
    /// While replication factors are being changed: whether each partition has switched to the new ones. Otherwise empty.
    turned: Vec<bool>,
    /// The databases that override the replication factor in the current or the next layout.
    dbs_with_own_n: Vec<Db>,
}

impl Ring {
    /// Computes the preference lists of `layout`, with one entry per partition and member.
    pub fn new(layout: Layout) -> Ring {
        let mut dbs_with_own_n = set_of(layout.replicas.overrides().keys().copied());
        let (mut next, mut turned) = (Vec::new(), Vec::new());
        if let Some((replicas, partitions)) = &layout.turning {
            next = replicas.factors_by_db();
            turned.extend(layout.partitions.iter().map(|at| partitions.contains(&at)));
            dbs_with_own_n.extend(replicas.overrides().keys());
        }
        Ring {
            dbs_with_own_n: dbs_with_own_n.into_iter().collect(),
            hash: layout.hash(),
            lists: preference_lists(&layout),
            replicas: [layout.replicas().factors_by_db(), next],
            turned,
            layout,
        }
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns the cached hash of the layout.
    pub fn hash(&self) -> u128 {
        self.hash
    }

    pub fn partitions(&self) -> Partitions {
        self.layout.partitions()
    }

    /// Returns all members in order of preference for `partition`: its owners first. Empty if there is no such partition.
    pub fn preference_list(&self, partition: Partition) -> &[NodeId] {
        let members = self.layout.members().len();
        let start = usize::from(partition.0) * members;
        self.lists.get(start..start + members).unwrap_or(&[])
    }

    /// Returns a region's replication factor. During a layout change, `other` selects the layout that the partition does not use:
    /// the new one before it switches, and the old one afterwards.
    #[inline]
    fn replicas(&self, region: Region, other: bool) -> usize {
        let turned = self.turned.get(usize::from(region.partition.0)) == Some(&true);
        let next = !self.turned.is_empty() && turned != other;
        self.replicas[usize::from(next)]
            .get(usize::from(region.db.0))
            .map_or(1, |count| usize::from(*count))
    }

    /// Returns the databases that override the replication factor in the current or the next layout. All other databases have the
    /// same owners.
    pub fn dbs_with_own_n(&self) -> &[Db] {
        &self.dbs_with_own_n
    }

    #[inline]
    pub fn owner_count(&self, region: Region) -> usize {
        self.replicas(region, false)
            .min(self.owners(region.partition).len())
    }

    /// Returns every node that owns a region of `partition`, coordinator first.
    #[inline]
    pub fn owners(&self, partition: Partition) -> &[NodeId] {
        self.layout.owners(partition)
    }

    /// Returns a region's owners: the first N owners of its partition, where N is its database's replication factor.
    #[inline]
    pub fn owners_of(&self, region: Region) -> &[NodeId] {
        self.first_n_owners(region, self.owners(region.partition), false)
    }

    /// During a layout change, returns a region's owners in the layout that its partition is not currently using. `others` lists
    /// the partition's owners in that layout; the result is its first N nodes, with N taken from that layout.
    pub fn owners_in_other_layout<'a>(&self, region: Region, others: &'a [NodeId]) -> &'a [NodeId] {
        self.first_n_owners(region, others, true)
    }

    #[inline]
    fn first_n_owners<'a>(
        &self,
        region: Region,
        owners: &'a [NodeId],
        other: bool,
    ) -> &'a [NodeId] {
        owners.get(..self.replicas(region, other)).unwrap_or(owners)
    }

    /// Returns the stand-ins of a region, in order. A node that owns other regions of its partition comes first.
    pub fn stand_ins_of(&self, region: Region) -> &[NodeId] {
        self.preference_list(region.partition)
            .get(self.owner_count(region)..)
            .unwrap_or(&[])
    }

    /// Returns the non-owners of `partition`, in the order in which they stand in for owners.
    pub fn stand_ins(&self, partition: Partition) -> &[NodeId] {
        self.preference_list(partition)
            .get(self.owners(partition).len()..)
            .unwrap_or(&[])
    }

    /// Returns a region's preference list with each member's role.
    pub fn roles(&self, region: Region) -> impl Iterator<Item = (NodeId, MemberRole)> {
        let owners = self.owner_count(region);
        let role = move |at| {
            if at < owners {
                MemberRole::Owner
            } else {
                MemberRole::StandIn
            }
        };
        self.preference_list(region.partition)
            .iter()
            .enumerate()
            .map(move |(at, node)| (*node, role(at)))
    }

    /// Returns the role of `node` for a region, or `None` if it is not a member.
    #[cfg(test)]
    fn role(&self, region: Region, node: NodeId) -> Option<MemberRole> {
        self.roles(region)
            .find(|(other, _)| *other == node)
            .map(|(_, role)| role)
    }
}

/// Returns the preference lists of all partitions, concatenated.
///
/// Members are ordered by their first appearance as an owner along the ring. Visiting the partitions in reverse and moving each
/// one's owners to the front yields that order. Two passes handle the wrap-around.
pub(super) fn preference_lists(layout: &Layout) -> Vec<NodeId> {
    let domains = StandInOrder::new(layout);
    let mut walk: Vec<NodeId> = layout.members().iter().map(|member| member.id).collect();
    let mut backwards = Vec::new();
    for last_round in [false, true] {
        for partition in layout.partitions().iter().rev() {
            let owners = layout.owners(partition);
            for owner in owners.iter().rev() {
                move_to_front(&mut walk, *owner);
            }
            if last_round {
                backwards.push(domains.sorted(&walk, owners.len()));
            }
        }
    }
    backwards.into_iter().rev().flatten().collect()
}

fn move_to_front(walk: &mut [NodeId], node: NodeId) {
    if let Some(at) = walk.iter().position(|other| *other == node) {
        walk[..=at].rotate_right(1);
    }
}

/// The sort criteria for stand-ins: each member's zone number, and whether its weight is non-zero.
struct StandInOrder {
    of: HashMap<NodeId, (usize, bool)>,
    zones: usize,
}

impl StandInOrder {
    fn new(layout: &Layout) -> StandInOrder {
        let members = layout.members().iter();
        let zones = set_of(members.clone().map(|m| m.zone.as_str()));
        let number: HashMap<&str, usize> = zones.iter().copied().zip(0..).collect();
        let of = members.map(|m| (m.id, (number[m.zone.as_str()], m.weight > 0)));
        StandInOrder {
            of: of.collect(),
            zones: zones.len(),
        }
    }

    /// Orders a preference list. The first `owners` nodes of `walk` keep their positions; the stand-ins after them are sorted by
    /// the number of earlier nodes in their zone, so that the least-used zone comes first.
    fn sorted(&self, walk: &[NodeId], owners: usize) -> Vec<NodeId> {
        let mut used = vec![0; self.zones];
        let ranked = walk.iter().enumerate().map(|(at, node)| {
            let (zone, owning) = self.of[node];
            used[zone] += 1;
            // Sort members of weight 0 last, but only among the stand-ins. Owners must keep their order, because a
            // database with a smaller N is owned by the first N nodes of the list.
            let is_last = at >= owners && !owning;
            let zone_uses = if at < owners { 0 } else { used[zone] };
            ((at >= owners, is_last, zone_uses), *node)
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_indirect_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, node)| node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{LayoutMember, plan};
    use super::*;
    use proptest::prelude::*;

    fn member(id: u64, weight: u32, zone: &str) -> LayoutMember {
        LayoutMember {
            id: NodeId(id),
            weight,
            zone: zone.into(),
        }
    }

    fn region(partition: Partition) -> Region {
        Region {
            db: Db(0),
            partition,
        }
    }

    fn ring(members: &[LayoutMember], replicas: u8) -> Ring {
        Ring::new(plan(members, Partitions::new(64).unwrap(), replicas, None))
    }

    #[test]
    fn an_owner_that_is_leaving_is_not_its_own_stand_in() {
        let members = |weight| {
            [
                member(1, weight, "a"),
                member(2, 1, "a"),
                member(3, 1, "a"),
                member(4, 1, "a"),
            ]
        };
        let partitions = Partitions::new(64).unwrap();
        let before = plan(&members(1), partitions, 3, None);
        let after = plan(&members(0), partitions, 3, Some(&before));
        let ring = Ring::new(before.transitional(&after, &partitions.iter().collect()));
        assert!(partitions.iter().any(|at| ring.owners(at)[0] == NodeId(1)));
        for partition in partitions.iter() {
            assert_eq!(
                ring.preference_list(partition)[..3],
                *ring.owners(partition)
            );
        }
    }

    /// A reference implementation that picks the stand-ins one at a time.
    fn stand_ins_naively(layout: &Layout, partition: Partition) -> Vec<NodeId> {
        let count = layout.partitions().count();
        let ahead = (0..count).flat_map(|step| {
            layout
                .owners(Partition((partition.0 + step) % count))
                .to_vec()
        });
        let mut walk: Vec<NodeId> = Vec::new();
        for node in ahead.chain(layout.members().iter().map(|m| m.id)) {
            if !walk.contains(&node) {
                walk.push(node);
            }
        }
        let member = |node: &NodeId| layout.member(*node).unwrap();
        let mut list = layout.owners(partition).to_vec();
        while list.len() < walk.len() {
            let used = |node: &NodeId| {
                list.iter()
                    .filter(|l| member(l).zone == member(node).zone)
                    .count()
            };
            let left = walk.iter().filter(|node| !list.contains(node));
            list.push(
                *left
                    .min_by_key(|node| (member(node).weight == 0, used(node)))
                    .unwrap(),
            );
        }
        list.split_off(layout.owners(partition).len())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn stand_ins_walk_the_ring_and_prefer_the_least_used_zone(
            nodes in prop::collection::vec((0u32..4, 0usize..4), 1..9), replicas in 1u8..5
        ) {
            let zones = ["a", "b", "c", "d"];
            let members: Vec<_> = (1..).zip(&nodes).map(|(id, (w, z))| member(id, *w, zones[*z])).collect();
            let ring = ring(&members, replicas);
            for partition in ring.partitions().iter() {
                prop_assert_eq!(ring.stand_ins(partition), stand_ins_naively(ring.layout(), partition));
                prop_assert_eq!(ring.owners(partition), &ring.preference_list(partition)[..ring.owners(partition).len()]);
                prop_assert_eq!(ring.preference_list(partition).len(), members.len());
            }
        }
    }

    #[test]
    fn the_first_stand_in_comes_from_a_zone_without_owners() {
        let members: Vec<_> = (0..8)
            .map(|id| member(id, 1, ["a", "b", "c", "d"][id as usize % 4]))
            .collect();
        let ring = ring(&members, 3);
        for partition in ring.partitions().iter() {
            let zones: std::collections::BTreeSet<u64> = ring.preference_list(partition)[..4]
                .iter()
                .map(|node| node.0 % 4)
                .collect();
            assert_eq!(zones.len(), 4);
        }
    }

    #[test]
    fn members_of_weight_zero_come_last_in_preference_lists_regardless_of_zone() {
        let ring = ring(
            &[
                member(1, 1, "a"),
                member(2, 1, "a"),
                member(3, 1, "a"),
                member(9, 0, "b"),
            ],
            2,
        );
        for partition in ring.partitions().iter() {
            assert_eq!(ring.preference_list(partition).last(), Some(&NodeId(9)));
            assert_eq!(
                ring.role(region(partition), NodeId(9)),
                Some(MemberRole::StandIn)
            );
        }
    }

    #[test]
    fn lookups_of_unknown_nodes_and_partitions_return_nothing() {
        let ring = ring(&[member(1, 1, "a")], 3);
        assert_eq!(
            ring.role(region(Partition(0)), NodeId(1)),
            Some(MemberRole::Owner)
        );
        assert_eq!(ring.role(region(Partition(0)), NodeId(2)), None);
        assert!(ring.preference_list(Partition(64)).is_empty());
    }
}

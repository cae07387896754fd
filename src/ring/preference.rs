//! Preference lists: for each partition its owners in order, then every other member in the order in which they stand
//! in for owners that are away (paper §4.6). All lists are made once for a layout, because each request looks at one.
//!
//! Stand-ins come as a walk along the ring meets them, a member of the zone least used so far going first; so an
//! owner's place is taken in another failure domain if there is one left. Members that own nothing come last: they keep
//! the store writeable when nobody else is there.

use std::collections::{BTreeSet, HashMap};

use super::layout::Layout;
use super::partition::Partitions;
use crate::base::id::{Db, NodeId, Partition, Region};

/// What a member is to a region, or to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberRole {
    /// One of its N nodes.
    Owner,
    /// Takes writes for an owner that is away.
    StandIn,
}

/// A layout made ready for requests. Immutable: share it, and replace it as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    layout: Layout,
    hash: u128,
    /// One list of all members after the other, in the order of partitions.
    lists: Vec<NodeId>,
    /// N by database; while N changes, once more as it is to be.
    replicas: [Vec<u8>; 2],
    /// By partition: whether N is as it is to be. Empty unless N changes.
    turned: Vec<bool>,
    /// Databases with an N of their own, now or as it is to be.
    dbs_with_own_n: Vec<Db>,
}

impl Ring {
    /// Works out the preference lists of `layout`: one entry per partition and member.
    pub fn new(layout: Layout) -> Ring {
        let next = layout
            .turning
            .as_ref()
            .map_or_else(Vec::new, |(next, _)| next.table());
        let turned = layout
            .turning
            .iter()
            .flat_map(|_| layout.partitions().iter().map(|at| layout.has_turned(at)));
        let own = layout.replicas().own().keys();
        let dbs_with_own_n: BTreeSet<Db> = own
            .chain(
                layout
                    .turning
                    .iter()
                    .flat_map(|(next, _)| next.own().keys()),
            )
            .copied()
            .collect();
        Ring {
            dbs_with_own_n: dbs_with_own_n.into_iter().collect(),
            hash: layout.hash(),
            lists: preference_lists(&layout),
            replicas: [layout.replicas().table(), next],
            turned: turned.collect(),
            layout,
        }
    }

    /// The layout this was made from.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The layout's hash, worked out once.
    pub fn hash(&self) -> u128 {
        self.hash
    }

    /// How many partitions there are.
    pub fn partitions(&self) -> Partitions {
        self.layout.partitions()
    }

    /// Where `key` lives.
    pub fn partition_of(&self, key: &[u8]) -> Partition {
        self.partitions().of_key(key)
    }

    /// All members in order of preference for `partition`: its owners first. Empty if there is no such partition.
    pub fn preference(&self, partition: Partition) -> &[NodeId] {
        let members = self.layout.members().len();
        let start = usize::from(partition.0) * members;
        self.lists.get(start..start + members).unwrap_or(&[])
    }

    /// N of a region; with `other` as it is on the other side of a change.
    fn replicas(&self, region: Region, other: bool) -> usize {
        let turned = self
            .turned
            .get(usize::from(region.partition.0))
            .copied()
            .unwrap_or(false);
        let next = !self.turned.is_empty() && turned != other;
        self.replicas[usize::from(next)]
            .get(usize::from(region.db.0))
            .copied()
            .unwrap_or(1)
            .into()
    }

    /// Databases that have an N of their own, or have had one until now: all others have the same owners.
    pub fn dbs_with_own_n(&self) -> &[Db] {
        &self.dbs_with_own_n
    }

    /// How many owners a region has.
    pub fn owner_count(&self, region: Region) -> usize {
        self.replicas(region, false)
            .min(self.owners(region.partition).len())
    }

    /// Every node that owns a region of `partition`, coordinator first.
    pub fn owners(&self, partition: Partition) -> &[NodeId] {
        self.layout.owners(partition)
    }

    /// The owners of a region: as many of its partition's as its database's N.
    pub fn owners_of(&self, region: Region) -> &[NodeId] {
        self.first_of(region, self.owners(region.partition), false)
    }

    /// Of the nodes that own its partition on the other side of a change, the ones that own a
    /// region there.
    pub fn others_of<'a>(&self, region: Region, others: &'a [NodeId]) -> &'a [NodeId] {
        self.first_of(region, others, true)
    }

    fn first_of<'a>(&self, region: Region, owners: &'a [NodeId], other: bool) -> &'a [NodeId] {
        owners.get(..self.replicas(region, other)).unwrap_or(owners)
    }

    /// The stand-ins of a region, in order. A node that owns other regions of its partition comes
    /// first.
    pub fn stand_ins_of(&self, region: Region) -> &[NodeId] {
        self.preference(region.partition)
            .get(self.owner_count(region)..)
            .unwrap_or(&[])
    }

    /// The members that own nothing of `partition`, in the order in which they stand in.
    pub fn stand_ins(&self, partition: Partition) -> &[NodeId] {
        self.preference(partition)
            .get(self.owners(partition).len()..)
            .unwrap_or(&[])
    }

    /// The preference list of a region, with what each member is to it.
    pub fn roles(&self, region: Region) -> impl Iterator<Item = (NodeId, MemberRole)> {
        let owners = self.owner_count(region);
        let role = move |at| {
            if at < owners {
                MemberRole::Owner
            } else {
                MemberRole::StandIn
            }
        };
        self.preference(region.partition)
            .iter()
            .enumerate()
            .map(move |(at, node)| (*node, role(at)))
    }

    /// What `node` is to a region; none for a stranger.
    pub fn role(&self, region: Region, node: NodeId) -> Option<MemberRole> {
        self.roles(region)
            .find(|(other, _)| *other == node)
            .map(|(_, role)| role)
    }

    /// The coordinator of `partition` according to `is_live`: the first live owner, or else the
    /// first live stand-in.
    pub fn first_live(
        &self,
        partition: Partition,
        is_live: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, MemberRole)> {
        let live = |list: &[NodeId], role| {
            list.iter()
                .copied()
                .find(|node| is_live(*node))
                .map(|node| (node, role))
        };
        live(self.owners(partition), MemberRole::Owner)
            .or_else(|| live(self.stand_ins(partition), MemberRole::StandIn))
    }
}

/// The preference lists of all partitions, one after the other.
///
/// A walk along the ring meets members as owners. Seen backwards, the order of first meetings is a list in which the
/// owners of each partition move to the front; going round twice joins the end of the ring to its beginning.
pub(super) fn preference_lists(layout: &Layout) -> Vec<NodeId> {
    let domains = Domains::new(layout);
    let mut walk: Vec<NodeId> = layout.members().iter().map(|member| member.id).collect();
    let mut backwards = Vec::new();
    for last_round in [false, true] {
        for partition in layout.partitions().iter().rev() {
            let owners = layout.owners(partition);
            owners
                .iter()
                .rev()
                .for_each(|owner| move_to_front(&mut walk, *owner));
            if last_round {
                // The owners themselves are met first.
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

/// What stand-ins are sorted by: each member's zone, by number, and whether it owns anything.
struct Domains {
    of: HashMap<NodeId, (usize, bool)>,
    zones: usize,
}

impl Domains {
    fn new(layout: &Layout) -> Domains {
        let zones: BTreeSet<&str> = layout
            .members()
            .iter()
            .map(|member| member.zone.as_str())
            .collect();
        let number: HashMap<&str, usize> = zones
            .iter()
            .enumerate()
            .map(|(at, zone)| (*zone, at))
            .collect();
        let of = layout
            .members()
            .iter()
            .map(|m| (m.id, (number[m.zone.as_str()], m.weight > 0)));
        Domains {
            of: of.collect(),
            zones: zones.len(),
        }
    }

    /// `walk`, which begins with so many `owners`, with its stand-ins in order of preference. Taking the next one of
    /// the least used zone again and again is sorting by how often a member's zone is used before it.
    fn sorted(&self, walk: &[NodeId], owners: usize) -> Vec<NodeId> {
        let mut used = vec![0; self.zones];
        let ranked = walk.iter().enumerate().map(|(at, node)| {
            let (zone, owning) = self.of[node];
            used[zone] += 1;
            (
                (
                    at >= owners,
                    // An owner that is leaving keeps its place: a database with a smaller N takes the first of the list.
                    at >= owners && !owning,
                    if at < owners { 0 } else { used[zone] },
                ),
                *node,
            )
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_by_key(|(rank, _)| *rank);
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
        let ring = Ring::new(before.between(&after, &partitions.iter().collect()));
        assert!(partitions.iter().any(|at| ring.owners(at)[0] == NodeId(1)));
        for partition in partitions.iter() {
            assert_eq!(ring.preference(partition)[..3], *ring.owners(partition));
        }
    }

    /// Stand-ins as the module's words have them, taken one by one.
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
                prop_assert_eq!(ring.owners(partition), &ring.preference(partition)[..ring.owners(partition).len()]);
                prop_assert_eq!(ring.preference(partition).len(), members.len());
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
            let zones: BTreeSet<u64> = ring.preference(partition)[..4]
                .iter()
                .map(|node| node.0 % 4)
                .collect();
            assert_eq!(zones.len(), 4);
        }
    }

    #[test]
    fn members_without_weight_stand_in_last_even_in_a_zone_of_their_own() {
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
            assert_eq!(ring.preference(partition).last(), Some(&NodeId(9)));
            assert_eq!(
                ring.role(region(partition), NodeId(9)),
                Some(MemberRole::StandIn)
            );
        }
    }

    #[test]
    fn the_first_live_owner_coordinates_and_a_stand_in_only_when_no_owner_is_live() {
        let members: Vec<_> = (1..=5).map(|id| member(id, 1, "a")).collect();
        let ring = ring(&members, 3);
        let partition = ring.partition_of(b"foo");
        let list = ring.preference(partition).to_vec();
        for dead in 0..=5 {
            let role = if dead < 3 {
                MemberRole::Owner
            } else {
                MemberRole::StandIn
            };
            let live = |node| !list[..dead].contains(&node);
            assert_eq!(
                ring.first_live(partition, live),
                list.get(dead).map(|node| (*node, role))
            );
        }
    }

    #[test]
    fn strangers_and_partitions_that_do_not_exist_have_no_place() {
        let ring = ring(&[member(1, 1, "a")], 3);
        assert_eq!(
            ring.role(region(Partition(0)), NodeId(1)),
            Some(MemberRole::Owner)
        );
        assert_eq!(ring.role(region(Partition(0)), NodeId(2)), None);
        assert!(ring.preference(Partition(64)).is_empty());
        assert_eq!(ring.first_live(Partition(64), |_| true), None);
    }
}

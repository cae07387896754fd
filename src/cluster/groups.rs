//! A group is a set of partitions with the same owners. One node coordinates a whole group, so a command or transaction whose
//! keys lie in one group needs one round trip. A cluster with no more members than replicas has only one group.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::member::SPREADS_COORDINATORS;
use super::view::MemberStatus;
use redynamo_base::id::{NodeId, Partition};
use redynamo_base::sort::IndirectSort;
use redynamo_ring::Ring;

type Owners = SmallVec<NodeId, 4>;

/// Decides in which order the owners of a partition become its coordinator, if none is [demoted](super::demotions).
pub(super) struct CoordinatorOrder {
    /// Each member's position when sorted by name. Empty if owners become coordinator in preference list order instead.
    ranks: BTreeMap<NodeId, usize>,
}

impl CoordinatorOrder {
    pub(crate) fn new(ring: &Ring, nodes: &BTreeMap<NodeId, MemberStatus>) -> CoordinatorOrder {
        let keeps_ring_order = |MemberStatus { member, .. }: &MemberStatus| {
            member.features & SPREADS_COORDINATORS != 0 || member.cluster_port > 0
        };
        // If databases have different replication factors, choose coordinators in preference list order instead of by name: only
        // the first owners store every database.
        let mut members = Vec::new();
        if ring.dbs_with_own_n().is_empty() && !nodes.values().any(keeps_ring_order) {
            members.extend(ring.preference_list(Partition(0)));
        }
        members.sort_indirect_by_key(|id| (nodes.get(id).map(|it| &it.member.name), *id));
        CoordinatorOrder {
            ranks: members.into_iter().zip(0..).collect(),
        }
    }

    /// Returns the owners in the order in which they become coordinator. Picture all members in a circle, sorted by name: the
    /// order follows the circle, starting at the owner that has the most non-owners directly before it. Unlike starting at the
    /// lowest name, this favours no member.
    pub(crate) fn sort_owners(&self, owners: &[NodeId]) -> Owners {
        let mut owners = Owners::from(owners);
        let (count, members) = (owners.len(), self.ranks.len());
        if members > 0 {
            let rank = |id: &NodeId| self.ranks.get(id).copied().unwrap_or(0);
            owners.sort_indirect_by_key(rank);
            let gap = |at: usize| {
                (members + rank(&owners[at % count]) - rank(&owners[(at + count - 1) % count]))
                    % members
            };
            let gaps_from =
                |&first: &usize| SmallVec::<usize, 4>::from_iter((first..first + count).map(gap));
            let first = (0..count).rev().max_by_key(gaps_from);
            owners.rotate_left(first.unwrap_or(0));
        }
        owners
    }
}

/// Maps each partition to the first partition with the same owners and pending owners in every database.
pub(super) fn first_partitions_with_same_owners(
    ring: &Ring,
    pending_owners: &BTreeMap<Partition, Vec<NodeId>>,
) -> Vec<Partition> {
    let set = |owners: &[NodeId]| {
        let mut owners = Owners::from(owners);
        if ring.dbs_with_own_n().is_empty() {
            owners.sort_unstable();
        }
        owners
    };
    let mut firsts = BTreeMap::new();
    let group = |at| {
        *firsts
            .entry((
                set(ring.owners(at)),
                pending_owners.get(&at).map(|it| set(it)),
            ))
            .or_insert(at)
    };
    ring.partitions().iter().map(group).collect()
}

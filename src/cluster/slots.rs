//! The slot map for Redis Cluster clients. Each slot is served by one node: its coordinator, or else the first live node of its
//! preference list that has cluster mode enabled.
//!
//! The map lists no replicas, although every owner could serve reads: several client libraries cannot handle a node that is
//! master of one slot and replica of another.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::view::MemberStatus;
use redynamo_base::id::{NodeId, Partition};
use redynamo_ring::Ring;

/// A range of hash slots and the node that serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotRange {
    pub first: u16,
    /// The last slot, inclusive.
    pub last: u16,
    pub node: NodeId,
}

/// The served hash slots in ascending order. Adjacent ranges of the same node are merged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotMap {
    pub ranges: Vec<SlotRange>,
    /// A hash of the ranges and of their nodes' addresses.
    pub hash: u64,
}

impl SlotMap {
    /// Builds the slot map from the ring, the members' status and each partition's coordinator.
    pub(super) fn new(
        ring: &Ring,
        nodes: &BTreeMap<NodeId, MemberStatus>,
        coordinator: impl Fn(Partition) -> Option<NodeId>,
    ) -> SlotMap {
        let has_cluster_mode =
            |id: &NodeId| nodes.get(id).is_some_and(|it| it.member.cluster_port > 0);
        if !nodes.keys().any(has_cluster_mode) {
            return SlotMap::default();
        }
        let is_live = |id: &NodeId| nodes.get(id).is_some_and(|standing| standing.live);
        let mut ranges: Vec<SlotRange> = Vec::new();
        for partition in ring.partitions().iter() {
            let preferred = ring.preference_list(partition).iter().copied();
            let others = preferred.filter(is_live);
            let mut candidates = coordinator(partition).into_iter().chain(others);
            let Some(node) = candidates.find(has_cluster_mode) else {
                continue;
            };
            let slots = ring.partitions().slots(partition);
            let (first, last) = (slots.start, slots.end.saturating_sub(1));
            let adjoins = |it: &SlotRange| it.node == node && it.last.wrapping_add(1) == first;
            match ranges.last_mut() {
                Some(range) if adjoins(range) => range.last = last,
                _ => ranges.push(SlotRange { first, last, node }),
            }
        }
        let hash = hash_slot_map(&ranges, nodes);
        SlotMap { ranges, hash }
    }

    /// Returns the node that serves a slot.
    pub fn node_of(&self, slot: u16) -> Option<NodeId> {
        let at = self.ranges.partition_point(|range| range.last < slot);
        let range = self.ranges.get(at)?;
        (range.first <= slot).then_some(range.node)
    }
}

fn hash_slot_map(ranges: &[SlotRange], nodes: &BTreeMap<NodeId, MemberStatus>) -> u64 {
    let mut text = Vec::new();
    for SlotRange { first, last, node } in ranges {
        text.extend([first.to_be_bytes(), last.to_be_bytes()].concat());
        text.extend(node.0.to_be_bytes());
    }
    for (id, MemberStatus { member, .. }) in nodes {
        if ranges.iter().any(|range| range.node == *id) {
            text.extend(member.host.as_bytes());
            text.extend(member.cluster_port.to_be_bytes());
        }
    }
    xxh3_64(&text)
}

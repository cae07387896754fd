//! Ideal loads: each node's share by weight, within the constraints on a partition's owners.
//!
//! **Owners.** Each partition has r distinct owners, where r is N or the number of nodes with non-zero weight, whichever is
//! smaller. Owners are spread over zones as evenly as zone sizes allow: for some ℓ, a zone with at most ℓ nodes contributes all
//! of them, and any other zone contributes ℓ or ℓ + 1. So owners span min(N, zones) zones, and a zone failure loses as few as
//! possible.
//!
//! **Load.** With Q partitions, a zone holds `least` to `most` replicas of each, and a node holds at most Q in total. Zone
//! constraints take precedence over weights. Ideal loads come from *water-filling*: a node's load is min(Q, λ · weight) for a
//! common level λ. A zone that would leave its bounds is fixed at the bound and gets its own level. This minimizes Σ
//! load²/weight.
//!
//! Ideal loads are exact fractions. An assignment of whole partitions exists in which every node and zone holds its ideal load,
//! rounded up or down: spreading each partition over all nodes is a fractional flow, which can be rounded to an integer flow.

use std::collections::BTreeMap;

use super::layout::LayoutMember;
use super::partition::Partitions;
use redynamo_base::id::NodeId;

/// A non-negative, fractional number of partition replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    of: u128,
    parts: u128,
}

impl Share {
    /// Creates the fraction `of / parts`. `parts` must not be 0.
    pub(super) fn new(of: u128, parts: u128) -> Share {
        Share { of, parts }
    }

    pub(super) fn floor(self) -> u64 {
        (self.of / self.parts) as u64
    }

    pub(super) fn ceil(self) -> u64 {
        self.of.div_ceil(self.parts) as u64
    }

    /// Returns whether `load` is this share, rounded up or down.
    pub(super) fn rounds_to(self, load: u64) -> bool {
        (self.floor()..=self.ceil()).contains(&load)
    }
}

/// The number of partition replicas that each zone and node should hold, given the members' weights.
#[derive(Debug)]
pub(super) struct IdealLoads {
    /// The number of owners of each partition.
    pub(super) owners: u64,
    /// The zones that have nodes of non-zero weight, sorted by name.
    pub(super) zones: Vec<Zone>,
}

/// A zone, and the number of partition replicas that it should hold.
#[derive(Debug)]
pub(super) struct Zone {
    pub(super) name: String,
    /// The zone's nodes of non-zero weight, sorted by id.
    pub(super) nodes: Vec<Node>,
    /// The minimum number of each partition's owners in this zone.
    pub(super) least: u64,
    /// The maximum number of each partition's owners in this zone.
    pub(super) most: u64,
    /// The ideal total number of partition replicas in this zone.
    pub(super) share: Share,
}

/// A node, and the number of partition replicas that it should hold.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) weight: u32,
    /// The ideal number of partitions on this node.
    pub(super) share: Share,
}

impl IdealLoads {
    /// Computes the ideal loads of `members`, whose ids must be distinct and sorted.
    pub(super) fn new(
        members: &[LayoutMember],
        partitions: Partitions,
        replicas: u8,
    ) -> IdealLoads {
        let mut by_zone: BTreeMap<&str, Vec<Node>> = BTreeMap::new();
        for LayoutMember { id, weight, zone } in members.iter().filter(|member| member.weight > 0) {
            by_zone.entry(zone).or_default().push(Node {
                id: *id,
                weight: *weight,
                share: Share::new(0, 1),
            });
        }
        let sizes: Vec<u64> = by_zone.values().map(|nodes| nodes.len() as u64).collect();
        let owners = sizes.iter().sum::<u64>().min(replicas.into());
        let level = even_replicas_per_zone(&sizes, owners);
        let zones = by_zone
            .into_iter()
            .map(|(name, nodes)| Zone::new(name, nodes, level))
            .collect();
        let mut ideal = IdealLoads { owners, zones };
        ideal.distribute_replicas(partitions.count().into());
        ideal
    }

    /// Returns all nodes of non-zero weight, grouped by zone.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.zones.iter().flat_map(|zone| &zone.nodes)
    }

    /// Maps each node to the index of its zone.
    pub(super) fn zone_indexes(&self) -> BTreeMap<NodeId, usize> {
        let zones = self.zones.iter().enumerate();
        let nodes = zones.flat_map(|(at, zone)| zone.nodes.iter().map(move |n| (n.id, at)));
        nodes.collect()
    }

    /// Distributes all partition replicas over the zones in proportion to weight, within each zone's minimum and maximum. Each
    /// iteration pins either the zones below their minimum or those above their maximum, whichever are further out in total
    /// (pinning the others would only push them further out), and redistributes the remaining replicas.
    fn distribute_replicas(&mut self, partitions: u128) {
        let mut places = partitions * u128::from(self.owners);
        let mut free: Vec<&mut Zone> = self.zones.iter_mut().collect();
        loop {
            let level = Level::of(free.iter().flat_map(|zone| &zone.nodes), places, partitions);
            free.iter_mut().for_each(|zone| zone.set_shares(level));
            let short: u128 = free.iter().map(|it| it.scaled_shortfall(partitions)).sum();
            let over: u128 = free.iter().map(|zone| zone.scaled_excess(partitions)).sum();
            if short == 0 && over == 0 {
                return;
            }
            free.retain_mut(|zone| {
                let bound = if short >= over && zone.scaled_shortfall(partitions) > 0 {
                    zone.least
                } else if over >= short && zone.scaled_excess(partitions) > 0 {
                    zone.most
                } else {
                    return true;
                };
                let held = partitions * u128::from(bound);
                zone.set_shares(Level::of(zone.nodes.iter(), held, partitions));
                places -= held;
                false
            });
        }
    }
}

impl Zone {
    fn new(name: &str, nodes: Vec<Node>, level: u64) -> Zone {
        let size = nodes.len() as u64;
        Zone {
            name: name.into(),
            nodes,
            least: size.min(level),
            most: size.min(level + 1),
            share: Share::new(0, 1),
        }
    }

    fn set_shares(&mut self, level: Level) {
        for node in &mut self.nodes {
            node.share = level.share(node.weight);
        }
        let sum = self.nodes.iter().map(|node| node.share.of).sum();
        self.share = Share::new(sum, level.weight);
    }

    /// Returns the number of replicas by which the zone's ideal load falls short of its minimum, or 0. The result is multiplied
    /// by `share.parts` to keep it an integer.
    fn scaled_shortfall(&self, partitions: u128) -> u128 {
        (partitions * u128::from(self.least) * self.share.parts).saturating_sub(self.share.of)
    }

    /// Returns the number of replicas by which the zone's ideal load exceeds its maximum, or 0. The result is multiplied by
    /// `share.parts` to keep it an integer.
    fn scaled_excess(&self, partitions: u128) -> u128 {
        self.share
            .of
            .saturating_sub(partitions * u128::from(self.most) * self.share.parts)
    }
}

/// The water-filling level: `places / weight` replicas per unit of weight, and at most `cap` per node.
#[derive(Debug, Clone, Copy)]
struct Level {
    places: u128,
    weight: u128,
    cap: u128,
}

impl Level {
    /// Returns the replicas per unit of weight at which `nodes` hold `places` replicas in total, and at most `cap` each.
    fn of<'a>(nodes: impl Iterator<Item = &'a Node> + Clone, places: u128, cap: u128) -> Level {
        let mut level = Level {
            places,
            weight: 0,
            cap,
        };
        loop {
            let full = nodes.clone().filter(|node| level.reaches_cap(node.weight));
            let rest = places - cap * full.count() as u128;
            let weight = nodes
                .clone()
                .filter(|node| !level.reaches_cap(node.weight))
                .map(|node| u128::from(node.weight))
                .sum();
            if weight == 0 {
                return Level {
                    places: cap,
                    weight: 1,
                    cap,
                };
            }
            if level.weight == weight {
                return level;
            }
            level.places = rest;
            level.weight = weight;
        }
    }

    /// Returns whether a node of this weight reaches the per-node limit on replicas. False while the total weight is 0.
    fn reaches_cap(self, weight: u32) -> bool {
        self.weight > 0 && u128::from(weight) * self.places >= self.cap * self.weight
    }

    fn share(self, weight: u32) -> Share {
        let uncapped = u128::from(weight) * self.places;
        Share::new(uncapped.min(self.cap * self.weight), self.weight)
    }
}

/// Returns the largest number of a partition's replicas that every zone can be given without exceeding `owners` in total. A zone
/// with fewer nodes than that (`sizes`) takes one replica per node.
fn even_replicas_per_zone(sizes: &[u64], owners: u64) -> u64 {
    let dealt = |level: u64| sizes.iter().map(|&size| size.min(level)).sum::<u64>();
    (1..=owners)
        .take_while(|&level| dealt(level) <= owners)
        .last()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ideal(nodes: &[(u32, usize)], partitions: u16, replicas: u8) -> IdealLoads {
        let member = |(id, (weight, zone)): (u64, &(u32, usize))| LayoutMember {
            id: NodeId(id),
            weight: *weight,
            zone: zone.to_string(),
        };
        let members: Vec<_> = (1..).zip(nodes).map(member).collect();
        IdealLoads::new(&members, Partitions::new(partitions).unwrap(), replicas)
    }

    fn value(share: Share) -> f64 {
        share.of as f64 / share.parts as f64
    }

    fn loads(ideal: &IdealLoads) -> Vec<f64> {
        let mut nodes: Vec<&Node> = ideal.nodes().collect();
        nodes.sort_by_key(|node| node.id);
        nodes.iter().map(|node| value(node.share)).collect()
    }

    #[test]
    fn within_one_zone_target_replica_counts_are_proportional_to_node_weights() {
        assert_eq!(
            loads(&ideal(&[(1, 0), (2, 0), (4, 0), (4, 0), (5, 0)], 16, 3)),
            [3.0, 6.0, 12.0, 12.0, 15.0]
        );
    }

    #[test]
    fn no_node_owns_a_partition_twice_however_heavy_it_is() {
        assert_eq!(
            loads(&ideal(&[(1, 0), (1, 0), (100, 0)], 16, 2)),
            [8.0, 8.0, 16.0]
        );
        assert_eq!(loads(&ideal(&[(1, 0), (7, 0), (100, 0)], 16, 3)), [16.0; 3]);
    }

    #[test]
    fn zones_keep_their_minimum_and_maximum_replica_counts_despite_extreme_node_weights() {
        assert_eq!(
            loads(&ideal(&[(1, 0), (9, 1), (9, 1), (18, 1)], 16, 2)),
            [16.0, 4.0, 4.0, 8.0]
        );
        assert_eq!(
            loads(&ideal(&[(90, 0), (90, 0), (1, 1), (3, 2)], 16, 2)),
            [8.0, 8.0, 4.0, 12.0]
        );
    }

    #[test]
    fn replicas_are_spread_over_zones_as_evenly_as_zone_sizes_allow() {
        let bounds = |nodes: &[(u32, usize)], replicas| -> Vec<(u64, u64)> {
            ideal(nodes, 16, replicas)
                .zones
                .iter()
                .map(|zone| (zone.least, zone.most))
                .collect()
        };
        let sizes = |sizes: &[usize]| -> Vec<(u32, usize)> {
            sizes
                .iter()
                .enumerate()
                .flat_map(|(zone, &size)| vec![(1, zone); size])
                .collect()
        };
        assert_eq!(bounds(&sizes(&[3, 3, 3, 3]), 3), [(0, 1); 4]);
        assert_eq!(bounds(&sizes(&[3, 3]), 3), [(1, 2); 2]);
        assert_eq!(bounds(&sizes(&[3, 3]), 4), [(2, 3); 2]);
        assert_eq!(bounds(&sizes(&[1, 4]), 5), [(1, 1), (4, 4)]);
        assert_eq!(bounds(&sizes(&[1, 4, 2]), 5), [(1, 1), (2, 3), (2, 2)]);
        assert_eq!(bounds(&sizes(&[2]), 5), [(2, 2)]);
    }

    #[test]
    fn partitions_have_no_owners_if_all_weights_are_zero() {
        let ideal = ideal(&[(0, 0), (0, 1)], 16, 3);
        assert_eq!((ideal.owners, ideal.zones.len()), (0, 0));
    }

    proptest! {
        /// The targets are optimal if the zone rules let no replica move to a node with fewer replicas per unit of weight. This
        /// minimizes Σ load²/weight.
        #[test]
        fn target_replica_counts_add_up_and_follow_node_weights_as_far_as_zones_allow(
            nodes in prop::collection::vec((0u32..11, 0usize..5), 1..20), replicas in 1u8..6,
        ) {
            const NEAR: f64 = 1e-6;
            let ideal = ideal(&nodes, 64, replicas);
            let places: f64 = ideal.nodes().map(|node| value(node.share)).sum();
            prop_assert!((places - 64.0 * ideal.owners as f64).abs() < NEAR);
            for (at, zone) in ideal.zones.iter().enumerate() {
                let share = value(zone.share);
                prop_assert!(zone.least as f64 * 64.0 <= share + NEAR && share <= zone.most as f64 * 64.0 + NEAR);
                prop_assert!((zone.nodes.iter().map(|node| value(node.share)).sum::<f64>() - share).abs() < NEAR);
                for (other_at, other) in ideal.zones.iter().enumerate() {
                    let can_give = share > zone.least as f64 * 64.0 + NEAR;
                    let can_take = value(other.share) + NEAR < other.most as f64 * 64.0;
                    if at != other_at && !(can_give && can_take) {
                        continue;
                    }
                    for (from, to) in zone.nodes.iter().flat_map(|from| other.nodes.iter().map(move |to| (from, to))) {
                        let level = |node: &Node| value(node.share) / f64::from(node.weight);
                        prop_assert!(value(to.share) + NEAR > 64.0 || level(from) <= level(to) + NEAR);
                    }
                }
            }
        }
    }
}

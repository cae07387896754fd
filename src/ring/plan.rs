//! The planner computes the next layout from the members, the replication factor and the previous layout. It is deterministic, so
//! all nodes compute the same result.
//!
//! Its guarantees, in order of precedence:
//! 1. A partition has r distinct owners: N, or all nodes of non-zero weight if there are fewer.
//! 2. The owners span min(N, zones) zones, as evenly as the zones allow.
//! 3. Every node and every zone owns its ideal load, rounded up or down (by weight, subject to 1 and 2: see `ideal`).
//! 4. The number of moves is the exact **minimum** subject to 1 to 3.
//! 5. Every position in the owner lists is balanced: a node coordinates its load / r, rounded. When it fails, its co-owners take
//!    over in proportion to the partitions that they share with it. A list uses all zones before it repeats one. With
//!    per-database replication factors, a change of N alone keeps existing positions instead.
//! 6. Co-owners are spread by hash, so that many nodes help to rebuild a lost node.
//!
//! # Algorithm
//!
//! **Choosing** owners is one min-cost flow problem. Each partition supplies one unit of flow per replica. A unit flows to a
//! zone, then over an edge of capacity 1 to a node in that zone, then to the sink:
//!
//! ```text
//!            ┌─ least ──────────────────┐
//!   source ──┤                          ├─► zone of p ─┬─1─► node ─┬─ ⌊ideal⌋ ─────────────► sink
//!            └─ rest ─► partition p ─1──┘              └─1─► …     └─1─► zone ─┬─ ⌊…⌋ ─────►
//!                                                                              └─1─► spill ─►
//! ```
//!
//! Keeping an owner costs 0 and adding one costs 1, so the cheapest maximum flow moves the fewest replicas. The capacities of
//! source and sink both equal the total number of replicas, so all their edges are saturated. Each zone therefore gets its
//! minimum in each partition, and each node gets its ideal load rounded down. Extra replicas pass through edges that limit the
//! rounding per zone and in total, so nodes and zones stay within one of their ideal. The flow also chooses which nodes are
//! rounded up. The `ideal` module shows that such a flow exists.
//!
//! **Ordering** the owners solves one min-cost flow per position in the owner lists. Each partition supplies one unit, which may
//! flow to any of its unplaced owners in a least-used zone. A node's target is its total if every partition were split evenly
//! among its candidates. Each (preceding owner, node) pair is balanced too, which spreads the load of a failed node. Keeping a
//! position costs 0, so few coordinators change.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::flow::{EdgeId, Network, Vertex};
use super::ideal::{IdealLoads, Share, Zone};
use super::layout::{Layout, LayoutMember, MAX_REPLICAS};
use super::partition::Partitions;
use super::replicas::Replicas;
use redynamo_base::id::{NodeId, Partition};
use redynamo_base::sort::IndirectSort;

/// Owners of each partition, in ring order.
type Owners = Vec<Vec<NodeId>>;

/// Plans the layout that follows `previous`. The order of `members` does not matter; for duplicate ids the lower weight is used.
/// `replicas` is clamped to 1..=[`MAX_REPLICAS`]. The partition count is fixed per cluster: if `previous` has a different one,
/// only its version and hash are used.
pub fn plan(
    members: &[LayoutMember],
    partitions: Partitions,
    replicas: impl Into<Replicas>,
    previous: Option<&Layout>,
) -> Layout {
    let mut members = members.to_vec();
    members.sort_indirect();
    members.dedup_by_key(|member| member.id);
    let replicas = replicas.into().clamped(MAX_REPLICAS);
    let ideal = IdealLoads::new(&members, partitions, replicas.max_factor());
    let before = PreviousLayout(previous.filter(|layout| layout.partitions() == partitions));
    let chosen = choose_owners(&ideal, partitions, before);
    // A database with replication factor N is stored on the first N owners of each partition. If databases have their own factors
    // and the members are unchanged, keep the owners' order, so that changing one factor moves no other database.
    let stays = !replicas.overrides().is_empty()
        && previous.is_some_and(|layout| layout.members == members);
    let owners = order_owners(&ideal, partitions, chosen, before, stays);
    Layout {
        version: previous.map_or(1, |layout| layout.version().saturating_add(1)),
        parent: previous.map_or(0, Layout::hash),
        partitions,
        replicas,
        members,
        owners,
        turning: None,
    }
}

/// Chooses the owners of each partition, without ordering them.
fn choose_owners(ideal: &IdealLoads, partitions: Partitions, before: PreviousLayout) -> Owners {
    let mut dealer = AssignmentNetwork::new();
    let drains = add_weight_limits(&mut dealer, ideal, partitions);
    let floating = ideal.owners - ideal.zones.iter().map(|zone| zone.least).sum::<u64>();
    for partition in shuffled(partitions, before.version()) {
        let place = dealer.net.add_vertex();
        dealer.add_source_edge(place, floating);
        let zones = sorted(ideal.zones.iter().zip(&drains), |(zone, _)| {
            zone_affinity(partition, zone)
        });
        for (zone, drains) in zones {
            let entry = dealer.net.add_vertex();
            dealer.add_source_edge(entry, zone.least);
            dealer.net.add_edge(place, entry, zone.most - zone.least, 0);
            let nodes = sorted(zone.nodes.iter().zip(drains), |(node, _)| {
                node_affinity(partition, node.id, node.share)
            });
            for (node, drain) in nodes {
                let kept = before.was_owner(partition, node.id, ideal.owners);
                dealer.add_candidate_edge(partition, entry, node.id, *drain, kept);
            }
        }
    }
    dealer.solve(partitions)
}

/// Adds the flow network's edges to the sink, which limit how many replicas each node and zone receives. Returns the nodes'
/// vertices, grouped by zone in the order of [`IdealLoads`].
fn add_weight_limits(
    dealer: &mut AssignmentNetwork,
    ideal: &IdealLoads,
    partitions: Partitions,
) -> Vec<Vec<Vertex>> {
    let places = u64::from(partitions.count()) * ideal.owners;
    let shares = ideal.zones.iter().map(|zone| {
        let of_nodes = zone.nodes.iter().map(|node| node.share);
        (zone.share, of_nodes.collect())
    });
    dealer.add_load_limits(places, shares.collect())
}

/// Orders each partition's owners, one position at a time. If `stays` is set, nodes keep their previous positions.
fn order_owners(
    ideal: &IdealLoads,
    partitions: Partitions,
    mut chosen: Owners,
    before: PreviousLayout,
    stays: bool,
) -> Owners {
    let zone_of = ideal.zone_indexes();
    let mut ordered: Owners = vec![Vec::new(); chosen.len()];
    for position in 0..ideal.owners as usize {
        let eligible = |((partition, list), left): ((Partition, &Vec<NodeId>), &Vec<NodeId>)| {
            let fresh = nodes_in_least_used_zones(list, left, &zone_of);
            let kept = fresh
                .iter()
                .copied()
                .find(|node| stays && before.had_position(partition, position, *node));
            kept.map_or(fresh, |node| vec![node])
        };
        let lists = partitions.iter().zip(&ordered).zip(&chosen);
        let eligible = lists.map(eligible).collect();
        let next = assign_position(position, partitions, &ordered, eligible, before);
        for ((list, left), next) in ordered.iter_mut().zip(&mut chosen).zip(next) {
            left.retain(|owner| !next.contains(owner));
            list.extend(next);
        }
    }
    ordered
}

/// Returns the nodes in `left` whose zones appear least often in `list`.
fn nodes_in_least_used_zones(
    list: &[NodeId],
    left: &[NodeId],
    zone_of: &BTreeMap<NodeId, usize>,
) -> Vec<NodeId> {
    let used = |node: &NodeId| {
        list.iter()
            .filter(|listed| zone_of.get(listed) == zone_of.get(node))
            .count()
    };
    let least = left.iter().map(used).min();
    left.iter()
        .filter(|node| Some(used(node)) == least)
        .copied()
        .collect()
}

/// Picks, for each partition, which of its `eligible` owners takes `position` in its owner list, balancing the nodes.
fn assign_position(
    position: usize,
    partitions: Partitions,
    ordered: &Owners,
    eligible: Owners,
    before: PreviousLayout,
) -> Owners {
    let mut shares: BTreeMap<NodeId, BTreeMap<Option<NodeId>, u128>> = BTreeMap::new();
    for (list, eligible) in ordered.iter().zip(&eligible) {
        for node in eligible {
            let pairs = shares.entry(*node).or_default();
            *pairs.entry(list.last().copied()).or_default() +=
                SHARE_DENOMINATOR / eligible.len() as u128;
        }
    }
    let mut dealer = AssignmentNetwork::new();
    let drains = add_position_limits(&mut dealer, partitions, &shares);
    for ((partition, list), eligible) in partitions.iter().zip(ordered).zip(eligible) {
        let place = dealer.net.add_vertex();
        dealer.add_source_edge(place, 1);
        for node in sorted(eligible.into_iter(), |node| {
            node_affinity(partition, *node, Share::new(1, 1))
        }) {
            let kept = before.had_position(partition, position, node);
            let drain = drains[&(node, list.last().copied())];
            dealer.add_candidate_edge(partition, place, node, drain, kept);
        }
    }
    dealer.solve(partitions)
}

/// The denominator for fractions of a partition. It is divisible by every owner count up to [`MAX_REPLICAS`].
const SHARE_DENOMINATOR: u128 = 720_720;

/// Adds the flow network's edges to the sink for one position in the owner lists. They limit how often each node takes that
/// position, in total and after each preceding owner.
fn add_position_limits(
    dealer: &mut AssignmentNetwork,
    partitions: Partitions,
    shares: &BTreeMap<NodeId, BTreeMap<Option<NodeId>, u128>>,
) -> BTreeMap<(NodeId, Option<NodeId>), Vertex> {
    let share = |parts| Share::new(parts, SHARE_DENOMINATOR);
    let groups = shares.values().map(|pairs| {
        let of_pairs = pairs.values().map(|p| share(*p));
        (share(pairs.values().sum()), of_pairs.collect())
    });
    let drains = dealer.add_load_limits(partitions.count().into(), groups.collect());
    let names = shares
        .iter()
        .flat_map(|(node, pairs)| pairs.keys().map(|last| (*node, *last)));
    names.zip(drains.into_iter().flatten()).collect()
}

/// Shuffles the partitions by a hash of the layout version. Earlier partitions tend to keep their owners. In ring order, the same
/// ranges would move together every time, until a few nodes shared most of their partitions.
fn shuffled(partitions: Partitions, version: u64) -> Vec<Partition> {
    sorted(partitions.iter(), |partition| {
        xxh3_64_with_seed(&partition.0.to_be_bytes(), version)
    })
}

/// Returns the sort key of `zone` as a candidate for `partition`: a hash, scaled down for zones that should own more.
fn zone_affinity(partition: Partition, zone: &Zone) -> u64 {
    affinity(partition, zone.name.as_bytes(), zone.share)
}

/// Returns the sort key of `node` as a candidate for `partition`: a hash, scaled down for nodes that should own more.
fn node_affinity(partition: Partition, node: NodeId, share: Share) -> u64 {
    affinity(partition, &node.0.to_be_bytes(), share)
}

fn affinity(partition: Partition, name: &[u8], share: Share) -> u64 {
    xxh3_64_with_seed(name, partition.0.into()) / share.ceil().max(1)
}

fn sorted<T>(items: impl Iterator<Item = T>, key: impl Fn(&T) -> u64) -> Vec<T> {
    let mut items: Vec<T> = items.collect();
    items.sort_by_cached_key(key);
    items
}

/// The previous layout, if any.
#[derive(Clone, Copy)]
struct PreviousLayout<'a>(Option<&'a Layout>);

impl PreviousLayout<'_> {
    fn version(self) -> u64 {
        self.0.map_or(0, Layout::version)
    }

    /// Returns whether `node` owned `partition` in the previous layout. If that layout has per-database replication factors, only
    /// its first `count` owners are considered, since owners later in the list store fewer databases.
    fn was_owner(self, partition: Partition, node: NodeId, count: u64) -> bool {
        let owners = self.owners(partition);
        let with_overrides = self.0.filter(|it| !it.replicas().overrides().is_empty());
        let first = with_overrides.and_then(|_| owners.get(..count as usize));
        first.unwrap_or(owners).contains(&node)
    }

    fn had_position(self, partition: Partition, position: usize, node: NodeId) -> bool {
        self.owners(partition).get(position) == Some(&node)
    }

    fn owners(&self, partition: Partition) -> &[NodeId] {
        self.0.map_or(&[], |layout| layout.owners(partition))
    }
}

/// A flow network that assigns partitions to nodes.
struct AssignmentNetwork {
    net: Network,
    source: Vertex,
    sink: Vertex,
    offers: Vec<(Partition, NodeId, EdgeId)>,
}

impl AssignmentNetwork {
    fn new() -> AssignmentNetwork {
        let mut net = Network::default();
        let (source, sink) = (net.add_vertex(), net.add_vertex());
        AssignmentNetwork {
            net,
            source,
            sink,
            offers: Vec::new(),
        }
    }

    /// Adds an edge from the flow network's source to the vertex `at`, with capacity `places` and no cost.
    fn add_source_edge(&mut self, at: Vertex, places: u64) {
        self.net.add_edge(self.source, at, places, 0);
    }

    /// Adds an edge of capacity 1 to the flow network; flow through it assigns `partition` to `node`. It costs 0 if the previous
    /// layout has this assignment (`kept`) and otherwise 1, so the cheapest flow moves the fewest partitions.
    fn add_candidate_edge(
        &mut self,
        partition: Partition,
        at: Vertex,
        node: NodeId,
        drain: Vertex,
        kept: bool,
    ) {
        let pipe = self.net.add_edge(at, drain, 1, u32::from(!kept));
        self.offers.push((partition, node, pipe));
    }

    /// Adds a vertex for each target load in `groups`, and returns the vertices. Their edges to the sink carry `places` units of
    /// flow in total, and give each vertex and each group its target, rounded up or down.
    fn add_load_limits(
        &mut self,
        places: u64,
        groups: Vec<(Share, Vec<Share>)>,
    ) -> Vec<Vec<Vertex>> {
        let spill = self.net.add_vertex();
        let mut due = 0;
        let mut drains = Vec::new();
        for (group, shares) in groups {
            let remainder = self.net.add_vertex();
            let taken = shares.iter().map(|share| share.floor()).sum();
            let limit = |share| self.add_load_limit(share, remainder);
            drains.push(shares.into_iter().map(limit).collect());
            self.add_rounding_edges(remainder, group, taken, spill);
            due += group.floor();
        }
        self.net.add_edge(spill, self.sink, places - due, 0);
        drains
    }

    fn add_load_limit(&mut self, share: Share, remainder: Vertex) -> Vertex {
        let at = self.net.add_vertex();
        self.add_rounding_edges(at, share, 0, remainder);
        at
    }

    /// Adds edges that limit a load to its fractional target `share`, rounded down or up. The edge from `at` to the sink carries
    /// `share` rounded down, less the `taken` units that other edges carry. The edge to `remainder` carries the extra unit for
    /// rounding up.
    fn add_rounding_edges(&mut self, at: Vertex, share: Share, taken: u64, remainder: Vertex) {
        self.net.add_edge(at, self.sink, share.floor() - taken, 0);
        self.net
            .add_edge(at, remainder, share.ceil() - share.floor(), 0);
    }

    /// Solves the min-cost flow, and returns each partition's owners.
    fn solve(mut self, partitions: Partitions) -> Owners {
        self.net.min_cost_max_flow(self.source, self.sink);
        let mut owners = vec![Vec::new(); partitions.count().into()];
        for (partition, node, pipe) in self.offers {
            if self.net.flow_through(pipe) > 0 {
                owners[usize::from(partition.0)].push(node);
            }
        }
        owners
    }
}

#[cfg(test)]
mod tests;

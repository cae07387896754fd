//! A small, exact min-cost max-flow solver.
//!
//! The planner's networks are wide and shallow, with costs of 0 or 1. There are few distinct path lengths, so the solver
//! saturates all shortest paths of one length at once, as in Dinic's algorithm. Edges are tried in insertion order, so the result
//! is deterministic.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Vertex(usize);

/// A handle to an edge, for querying its flow after solving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EdgeId(usize);

/// A flow network. Edge `i` has the reverse edge `i ^ 1`.
#[derive(Debug, Default)]
pub(super) struct Network {
    edges: Vec<Edge>,
    leaving: Vec<Vec<usize>>,
}

#[derive(Debug)]
struct Edge {
    to: usize,
    capacity: u64,
    cost: i64,
}

impl Network {
    pub(super) fn add_vertex(&mut self) -> Vertex {
        self.leaving.push(Vec::new());
        Vertex(self.leaving.len() - 1)
    }

    /// Adds an edge with a `capacity` and a `cost` per unit. A vertex's edges are tried in insertion order.
    pub(super) fn add_edge(
        &mut self,
        from: Vertex,
        to: Vertex,
        capacity: u64,
        cost: u32,
    ) -> EdgeId {
        let pipe = self.edges.len();
        let cost = i64::from(cost);
        let both_ways = [(from.0, to.0, capacity, cost), (to.0, from.0, 0, -cost)];
        for (from, to, capacity, cost) in both_ways {
            self.leaving[from].push(self.edges.len());
            self.edges.push(Edge { to, capacity, cost });
        }
        EdgeId(pipe)
    }

    /// Returns the flow through an edge.
    pub(super) fn flow_through(&self, pipe: EdgeId) -> u64 {
        self.edges[pipe.0 ^ 1].capacity
    }

    /// Computes a minimum-cost maximum flow from `source` to `sink`, and returns its value.
    pub(super) fn min_cost_max_flow(&mut self, source: Vertex, sink: Vertex) -> u64 {
        let mut potential = vec![0; self.leaving.len()];
        let mut total = 0;
        while self.update_potentials(source.0, sink.0, &mut potential) {
            loop {
                let levels = self.levels(source.0, &potential);
                if levels[sink.0] == UNREACHED {
                    break;
                }
                total += self.send_blocking_flow(source.0, sink.0, levels, &potential);
            }
        }
        total
    }

    /// Raises the potentials so that the edges on cheapest paths have reduced cost 0 and none has less (Dijkstra's
    /// algorithm on reduced costs). False if the sink cannot be reached any more.
    fn update_potentials(&self, source: usize, sink: usize, potential: &mut [i64]) -> bool {
        let mut distance = vec![i64::MAX; potential.len()];
        let mut next = BinaryHeap::from([Reverse((0, source))]);
        distance[source] = 0;
        while let Some(Reverse((so_far, at))) = next.pop() {
            if so_far > distance[at] {
                continue;
            }
            for edge in self.residual_edges(at) {
                let there = so_far + self.reduced_cost(at, edge, potential);
                if there < distance[edge.to] {
                    distance[edge.to] = there;
                    next.push(Reverse((there, edge.to)));
                }
            }
        }
        let farthest = distance[sink];
        if farthest == i64::MAX {
            return false;
        }
        for (potential, distance) in potential.iter_mut().zip(distance) {
            *potential += distance.min(farthest);
        }
        true
    }

    /// Returns each vertex's distance from the source, counting only edges of reduced cost 0.
    fn levels(&self, source: usize, potential: &[i64]) -> Vec<usize> {
        let mut levels = vec![UNREACHED; potential.len()];
        let mut queue = VecDeque::from([source]);
        levels[source] = 0;
        while let Some(at) = queue.pop_front() {
            for edge in self.residual_edges(at) {
                if self.reduced_cost(at, edge, potential) == 0 && levels[edge.to] == UNREACHED {
                    levels[edge.to] = levels[at] + 1;
                    queue.push_back(edge.to);
                }
            }
        }
        levels
    }

    /// Sends a blocking flow through the level graph, and returns its value. Dead ends are marked unreachable so that they are
    /// not revisited.
    fn send_blocking_flow(
        &mut self,
        source: usize,
        sink: usize,
        mut levels: Vec<usize>,
        potential: &[i64],
    ) -> u64 {
        let mut tried = vec![0; levels.len()];
        let mut path: Vec<usize> = Vec::new();
        let mut total = 0;
        loop {
            let at = path.last().map_or(source, |&edge| self.edges[edge].to);
            if at == sink {
                total += self.augment(&path);
                path.clear();
                continue;
            }
            let untried = &self.leaving[at][tried[at]..];
            let climbs = |edge: &Edge| {
                edge.capacity > 0
                    && levels[edge.to] == levels[at] + 1
                    && self.reduced_cost(at, edge, potential) == 0
            };
            match untried.iter().position(|&edge| climbs(&self.edges[edge])) {
                Some(skipped) => {
                    path.push(untried[skipped]);
                    tried[at] += skipped;
                }
                None if path.pop().is_some() => levels[at] = UNREACHED,
                None => return total,
            }
        }
    }

    /// Augments `path` by its bottleneck capacity.
    fn augment(&mut self, path: &[usize]) -> u64 {
        let capacities = path.iter().map(|&edge| self.edges[edge].capacity);
        let amount = capacities.min().unwrap_or(0);
        for &edge in path {
            self.edges[edge].capacity -= amount;
            self.edges[edge ^ 1].capacity += amount;
        }
        amount
    }

    fn residual_edges(&self, at: usize) -> impl Iterator<Item = &Edge> {
        self.leaving[at]
            .iter()
            .map(|&edge| &self.edges[edge])
            .filter(|edge| edge.capacity > 0)
    }

    fn reduced_cost(&self, from: usize, edge: &Edge, potential: &[i64]) -> i64 {
        edge.cost + potential[from] - potential[edge.to]
    }
}

/// The level of an unreachable vertex. Adding 1 neither overflows nor yields a valid level.
const UNREACHED: usize = usize::MAX - 1;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Assigns workers to jobs with the flow solver, at most one worker per job. Returns the number of jobs taken and the total
    /// cost.
    fn assign(costs: &[Vec<Option<u32>>], jobs: usize) -> (u64, u64) {
        let mut net = Network::default();
        let (source, sink) = (net.add_vertex(), net.add_vertex());
        let replica_slots: Vec<Vertex> = (0..jobs).map(|_| net.add_vertex()).collect();
        let mut pipes = Vec::new();
        for worker in costs {
            let vertex = net.add_vertex();
            net.add_edge(source, vertex, 1, 0);
            for (replica_slot, cost) in replica_slots.iter().zip(worker) {
                pipes.extend(cost.map(|cost| (net.add_edge(vertex, *replica_slot, 1, cost), cost)));
            }
        }
        for replica_slot in replica_slots {
            net.add_edge(replica_slot, sink, 1, 0);
        }
        let taken = net.min_cost_max_flow(source, sink);
        (
            taken,
            pipes
                .iter()
                .map(|&(pipe, cost)| net.flow_through(pipe) * u64::from(cost))
                .sum(),
        )
    }

    /// Solves the assignment by brute force: most jobs taken, then least cost.
    fn assign_naively(costs: &[Vec<Option<u32>>], used: u32) -> (u64, u64) {
        let Some((worker, rest)) = costs.split_first() else {
            return (0, 0);
        };
        let idle = assign_naively(rest, used);
        let busy = worker
            .iter()
            .enumerate()
            .filter(|(job, _)| used & (1 << job) == 0)
            .filter_map(|(job, cost)| {
                let (taken, sum) = assign_naively(rest, used | (1 << job));
                cost.map(|cost| (taken + 1, sum + u64::from(cost)))
            });
        busy.fold(idle, |best, other| {
            if (other.0, Reverse(other.1)) > (best.0, Reverse(best.1)) {
                other
            } else {
                best
            }
        })
    }

    proptest! {
        #[test]
        fn min_cost_assignment_matches_brute_force(
            costs in prop::collection::vec(prop::collection::vec(prop::option::of(0u32..4), 4), 1..5)
        ) {
            prop_assert_eq!(assign(&costs, 4), assign_naively(&costs, 0));
        }
    }

    #[test]
    fn maximum_flow_equals_the_minimum_cut() {
        let mut net = Network::default();
        let (source, middle, sink) = (net.add_vertex(), net.add_vertex(), net.add_vertex());
        let wide = net.add_edge(source, middle, 10, 0);
        let cheap = net.add_edge(middle, sink, 2, 0);
        let dear = net.add_edge(middle, sink, 3, 1);
        assert_eq!(net.min_cost_max_flow(source, sink), 5);
        assert_eq!(
            [wide, cheap, dear].map(|pipe| net.flow_through(pipe)),
            [5, 2, 3]
        );
    }
}

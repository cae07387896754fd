//! The dependency graph between transactions, and cycle detection.

use std::collections::{BTreeMap, VecDeque};

use super::history::{Key, Kind, Outcome, Step};

/// The number of starting points tried when shortening a cycle. Each search takes linear time.
const SEARCHES: usize = 32;

/// The reason why one transaction must precede another.
#[derive(Debug, Clone, Copy)]
pub enum Dependency {
    WriteWrite(Key),
    WriteRead(Key),
    ReadWrite(Key),
    RealTime,
    /// One connection sent both commands, in this order.
    Connection,
}

/// The first vertices are transactions. The rest form a chain of acknowledgement times, which encodes real-time order with a
/// linear number of edges.
pub struct Graph {
    steps: usize,
    edges: Vec<Vec<(usize, Dependency)>>,
}

impl Graph {
    /// Builds a graph with the edges of real time and of pipelines. In real time, an unacknowledged transaction precedes no other.
    pub fn new(steps: &[Step]) -> Graph {
        let mut done: Vec<usize> = (0..steps.len()).collect();
        done.retain(|at| steps[*at].outcome == Outcome::Done);
        done.sort_by_key(|at| steps[*at].ended);
        let mut graph = Graph {
            steps: steps.len(),
            edges: vec![Vec::new(); steps.len() + done.len()],
        };
        for (moment, at) in (steps.len()..).zip(&done) {
            graph.add(*at, moment, Dependency::RealTime);
            if moment > steps.len() {
                graph.add(moment - 1, moment, Dependency::RealTime);
            }
        }
        for (at, step) in steps.iter().enumerate() {
            let earlier = done.partition_point(|other| steps[*other].ended < step.began);
            if earlier > 0 {
                graph.add(steps.len() + earlier - 1, at, Dependency::RealTime);
            }
        }
        graph.add_pipelines(steps);
        graph
    }

    /// Orders the commands of each pipeline, which are recorded in order and share their start.
    fn add_pipelines(&mut self, steps: &[Step]) {
        let mut last = BTreeMap::new();
        for (at, step) in steps.iter().enumerate() {
            if step.kind == Kind::Pipelined
                && let Some(earlier) = last.insert(step.began, at)
            {
                self.add(earlier, at, Dependency::Connection);
            }
        }
    }

    pub fn add(&mut self, from: usize, to: usize, why: Dependency) {
        if from != to {
            self.edges[from].push((to, why));
        }
    }

    /// Returns the transactions of a short cycle, each with its edge to the next.
    pub fn short_cycle(&self) -> Option<Vec<(usize, Dependency)>> {
        let steps = self.any_cycle()?.into_iter().filter(|at| *at < self.steps);
        let cycles = steps
            .rev()
            .take(SEARCHES)
            .filter_map(|at| self.shortest_through(at));
        cycles.min_by_key(Vec::len)
    }

    /// Finds a cycle by depth-first search. It is iterative, because a path may be as long as the history.
    fn any_cycle(&self) -> Option<Vec<usize>> {
        let mut untried: Vec<_> = self.edges.iter().map(|edges| edges.iter()).collect();
        let mut depth = vec![None; self.edges.len()];
        for root in 0..self.steps {
            let mut path = vec![root];
            depth[root] = Some(0);
            while let Some(&at) = path.last() {
                if let Some(&(next, _)) = untried[at].next() {
                    if let Some(begin) = depth[next].replace(path.len()) {
                        return Some(path.split_off(begin));
                    }
                    path.push(next);
                } else {
                    depth[at] = None;
                    path.pop();
                }
            }
        }
        None
    }

    /// Finds the shortest cycle through `start` by 0-1 breadth-first search, where timestamp vertices cost nothing.
    fn shortest_through(&self, start: usize) -> Option<Vec<(usize, Dependency)>> {
        let mut came_from = vec![None; self.edges.len()];
        let mut queue = VecDeque::from([start]);
        while came_from[start].is_none() {
            let at = queue.pop_front()?;
            for &(next, why) in &self.edges[at] {
                if came_from[next].is_none() {
                    came_from[next] = Some((at, why));
                    if next < self.steps {
                        queue.push_back(next);
                    } else {
                        queue.push_front(next);
                    }
                }
            }
        }
        let back = std::iter::successors(came_from[start], |(at, _)| {
            came_from[*at].filter(|_| *at != start)
        });
        let mut cycle: Vec<_> = back.filter(|(at, _)| *at < self.steps).collect();
        cycle.reverse();
        Some(cycle)
    }
}

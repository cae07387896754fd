//! A model of layout changes ([`redynamo::cluster::change`]). Each node has its own membership state, gossip merges these in any
//! order, and slow reads and writes overlap changes of owners. Every later read must see an acknowledged write, and every change
//! must finish.

use std::collections::BTreeSet;

use redynamo::base::id::{ClusterId, NodeId, Partition};
use redynamo::base::rng::Rng;
use redynamo::cluster::{
    CurrentOwners, LayoutEditTarget, Layouts, Member, MemberState, Membership, Placement,
};
use redynamo::ring::Partitions;

use super::seeds::{Outcome, holds, is_caught};

const NODES: usize = 6;
/// The number of initial members. The other nodes join later.
const FOUNDERS: usize = 4;
const KEY: Partition = Partition(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    Right,
    /// Wrong: a node advances the layout change before its requests under the earlier layout have finished.
    UndrainedSteps,
    /// Wrong: new owners report that they hold a partition without fetching its rows.
    PullsNothing,
    /// Wrong: a write needs a quorum of the current owners only, not of the pending owners.
    OneQuorum,
    /// Wrong: a former owner drops a partition while other nodes still read from it.
    DropsEarly,
    /// Wrong: a removed node still counts as a future owner.
    NoReplacementOwners,
}

#[test]
fn layout_changes_finish_and_reads_see_all_acknowledged_writes() {
    holds("layout changes", 400, |seed| change(seed, Rule::Right));
}

#[test]
fn the_model_fails_with_incorrect_layout_change_protocols() {
    for rule in [
        Rule::UndrainedSteps,
        Rule::PullsNothing,
        Rule::OneQuorum,
        Rule::DropsEarly,
    ] {
        is_caught(&format!("layout changes, {rule:?}"), 400, |seed| {
            change(seed, rule)
        });
    }
}

#[test]
fn layout_changes_finish_even_if_all_pending_owners_fail_permanently() {
    holds("layout changes of one copy", 600, |seed| {
        change_of_one_copy(seed, Rule::Right)
    });
    is_caught("layout changes, NobodyInherits", 600, |seed| {
        change_of_one_copy(seed, Rule::NoReplacementOwners)
    });
    is_caught("layout changes of one copy, PullsNothing", 600, |seed| {
        change_of_one_copy(seed, Rule::PullsNothing)
    });
}

struct Node {
    id: NodeId,
    knows: Membership,
    rows: BTreeSet<u32>,
}

/// A read or write in progress, under the layout that its coordinator knew at the start.
struct Doing {
    by: usize,
    /// The simulation step until which the request is delayed.
    wakes: u64,
    force: CurrentOwners,
    /// The row to write, or `None` for a read.
    row: Option<u32>,
    /// The rows that a read must find: those acknowledged before it began.
    must: BTreeSet<u32>,
    to_ask: Vec<NodeId>,
    asked: BTreeSet<NodeId>,
    found: BTreeSet<u32>,
}

struct World {
    rng: Rng,
    rule: Rule,
    nodes: Vec<Node>,
    doing: Vec<Doing>,
    acknowledged: BTreeSet<u32>,
    written: u32,
    /// The size of both the read quorum and the write quorum.
    quorum: usize,
    wiped: bool,
    /// Nodes that have failed permanently.
    gone: BTreeSet<NodeId>,
    /// The number of simulation steps so far.
    now: u64,
}

fn change(seed: u64, rule: Rule) -> Outcome {
    go_through(World::new(seed, rule, 3))
}

/// Runs the model with N = 1, where the only pending owner may fail permanently.
fn change_of_one_copy(seed: u64, rule: Rule) -> Outcome {
    go_through(World::new(seed, rule, 1))
}

fn go_through(mut world: World) -> Outcome {
    for _ in 0..600 {
        world.step()?;
    }
    world.calm()
}

fn member(id: NodeId) -> Member {
    Member {
        id,
        incarnation: 1,
        name: id.to_string(),
        host: String::new(),
        port: 1,
        cluster_port: 0,
        tls_port: 0,
        sentinel: None,
        peer_port: 2,
        zone: String::new(),
        weight: 1,
        features: 0,
        state: MemberState::Up,
        decision: 0,
    }
}

impl World {
    fn new(seed: u64, rule: Rule, replicas: u8) -> World {
        let id = |at: usize| NodeId(at as u64 + 1);
        let mut founders = Membership {
            cluster: ClusterId(1),
            key: [0; 32],
            partitions: Partitions::new(1).unwrap(),
            replicas,
            members: (0..FOUNDERS).map(|at| (id(at), member(id(at)))).collect(),
            layouts: Layouts::default(),
            link: None,
        };
        founders.freeze_layout(founders.active_layout());
        (FOUNDERS..NODES).for_each(|at| drop(founders.members.insert(id(at), member(id(at)))));
        let node = |at| Node {
            id: id(at),
            knows: founders.clone(),
            rows: BTreeSet::new(),
        };
        World {
            rng: Rng::new(seed),
            rule,
            nodes: (0..NODES).map(node).collect(),
            doing: Vec::new(),
            acknowledged: BTreeSet::new(),
            written: 0,
            quorum: usize::from(replicas).div_ceil(2),
            // Disable disk wipes with N = 1: no other replica could restore the data.
            wiped: replicas == 1,
            gone: BTreeSet::new(),
            now: 0,
        }
    }

    fn pick(&mut self, below: usize) -> usize {
        self.rng.below(below as u64) as usize
    }

    fn step(&mut self) -> Outcome {
        self.now += 1;
        let at = self.pick(NODES);
        if self.gone.contains(&self.nodes[at].id) {
            return Ok(());
        }
        match self.rng.below(100) {
            0..10 => self.begin(at),
            10..38 => return self.go_on(),
            38..60 => {
                let others = [(); 3].map(|()| self.pick(NODES));
                others.into_iter().for_each(|other| self.gossip(at, other));
            }
            60..84 => self.advance(at),
            84..94 => self.pull(at),
            94..97 => self.propose(at),
            97 if !self.wiped => self.wipe(at),
            97 if self.quorum == 1 => self.remove(at),
            _ => self.crash(at),
        }
        Ok(())
    }

    fn begin(&mut self, by: usize) {
        let force = self.nodes[by].knows.current_owners();
        let owners = force.layout.owners(KEY).to_vec();
        let pending_owners = force.pending_owners.get(&KEY).cloned().unwrap_or_default();
        let writes = self.rng.chance(0.5);
        self.written += u32::from(writes);
        let mut to_ask = owners;
        to_ask.extend(if writes { pending_owners } else { Vec::new() });
        to_ask.sort_unstable();
        to_ask.dedup();
        self.rng.shuffle(&mut to_ask);
        let (row, must) = (writes.then_some(self.written), self.acknowledged.clone());
        // Delay some requests for a long time.
        let wakes = self.now
            + if self.rng.chance(0.3) {
                self.rng.below(300)
            } else {
                0
            };
        self.doing.push(Doing {
            by,
            wakes,
            force,
            row,
            must,
            to_ask,
            asked: BTreeSet::new(),
            found: BTreeSet::new(),
        });
    }

    /// Delivers a random pending request to one more node, and completes it once it has its quorums.
    fn go_on(&mut self) -> Outcome {
        let awake: Vec<usize> = (0..self.doing.len())
            .filter(|at| self.doing[*at].wakes <= self.now)
            .collect();
        let Some(at) = self.rng.pick(&awake).copied() else {
            return Ok(());
        };
        let mut doing = self.doing.swap_remove(at);
        let Some(node) = doing.to_ask.pop() else {
            return Ok(());
        };
        if self.rng.chance(0.9) && !self.gone.contains(&node) {
            let rows = &mut self.nodes[node.0 as usize - 1].rows;
            rows.extend(doing.row);
            doing.found.extend(rows.iter());
            doing.asked.insert(node);
        }
        let have = |owners: &[NodeId]| owners.iter().filter(|id| doing.asked.contains(id)).count();
        let pending_owners = doing
            .force
            .pending_owners
            .get(&KEY)
            .filter(|_| doing.row.is_some() && self.rule != Rule::OneQuorum);
        let enough = |owners: &[NodeId]| have(owners) >= self.quorum.min(owners.len());
        if !enough(doing.force.layout.owners(KEY))
            || !pending_owners.is_none_or(|pending_owners| enough(pending_owners))
        {
            self.doing.push(doing);
            return Ok(());
        }
        match doing.row {
            Some(row) => drop(self.acknowledged.insert(row)),
            None if !doing.must.is_subset(&doing.found) => {
                return Err("what was acknowledged is not read");
            }
            None => {}
        }
        Ok(())
    }

    fn gossip(&mut self, from: usize, to: usize) {
        if [from, to]
            .iter()
            .any(|at| self.gone.contains(&self.nodes[*at].id))
        {
            return;
        }
        let theirs = self.nodes[from].knows.clone();
        self.nodes[to].knows.merge(&theirs);
    }

    fn advance(&mut self, at: usize) {
        let Node { id, knows, rows } = &mut self.nodes[at];
        let now = knows.current_owners();
        let drained = self
            .doing
            .iter()
            .all(|doing| doing.by != at || doing.force == now);
        knows.advance_layout_change(*id, drained || self.rule == Rule::UndrainedSteps);
        let now = knows.current_owners();
        let held = |owners: &[NodeId]| owners.contains(id);
        let reads = held(now.layout.owners(KEY));
        let holds = reads
            || now
                .pending_owners
                .get(&KEY)
                .is_some_and(|pending_owners| held(pending_owners));
        if !holds || (self.rule == Rule::DropsEarly && !reads) {
            let given = std::mem::take(rows);
            // Hand the dropped rows off to the current owners.
            let owners = now.layout.owners(KEY).to_vec();
            owners
                .iter()
                .for_each(|owner| self.nodes[owner.0 as usize - 1].rows.extend(&given));
        }
    }

    fn pull(&mut self, at: usize) {
        let (id, knows) = (self.nodes[at].id, &self.nodes[at].knows);
        let wanted = knows.partitions_to_pull(id);
        for (partition, owners) in wanted {
            for owner in owners
                .into_iter()
                .filter(|_| self.rule != Rule::PullsNothing)
            {
                let theirs = self.nodes[owner.0 as usize - 1].rows.clone();
                self.nodes[at].rows.extend(theirs);
            }
            self.nodes[at].knows.add_copied_partitions(id, &[partition]);
        }
    }

    /// Makes node `at` propose adding a random node to the layout or removing it, as an operator would.
    fn propose(&mut self, at: usize) {
        let about = self.pick(NODES);
        let about = self.nodes[about].id;
        let knows = &mut self.nodes[at].knows;
        let mut next = knows.clone();
        let place = match next.latest_placement(about) {
            Some(_) if next.latest_layout().members().len() > 3 => None,
            _ => Some(Placement {
                weight: 1,
                zone: String::new(),
            }),
        };
        next.stage_placement(about, place);
        if next
            .propose_layout_change(&[LayoutEditTarget::Member(about)])
            .is_ok()
        {
            knows.merge(&next);
        }
    }

    /// Restarts a node with its disk intact.
    fn crash(&mut self, at: usize) {
        self.doing.retain(|doing| doing.by != at);
        let Node { id, knows, .. } = &mut self.nodes[at];
        knows.members.get_mut(id).unwrap().incarnation += 1;
    }

    /// Permanently fails and removes a node that serves no reads yet.
    fn remove(&mut self, by: usize) {
        let is_read = |id: &NodeId| {
            self.nodes
                .iter()
                .any(|node| node.knows.current_owners().layout.owners(KEY).contains(id))
        };
        let left = (0..NODES)
            .map(|at| self.nodes[at].id)
            .filter(|id| !self.gone.contains(id) && !is_read(id));
        let left: Vec<NodeId> = left.filter(|id| *id != self.nodes[by].id).collect();
        // Future owners are picked more often than other nodes.
        let next = self.nodes[by].knows.latest_layout().owners(KEY).to_vec();
        let next: Vec<NodeId> = left
            .iter()
            .filter(|id| next.contains(id))
            .copied()
            .collect();
        let Some(id) = self
            .rng
            .pick(if next.is_empty() { &left } else { &next })
            .copied()
        else {
            return;
        };
        if self.gone.len() < 3 {
            self.gone.insert(id);
            self.doing.retain(|doing| self.nodes[doing.by].id != id);
            if self.rule != Rule::NoReplacementOwners {
                self.nodes[by].knows.remove(id);
            }
        }
    }

    /// Restarts a node on an empty disk, and refills it from a quorum of the other owners.
    fn wipe(&mut self, at: usize) {
        self.wiped = true;
        self.crash(at);
        let (id, force) = (self.nodes[at].id, self.nodes[at].knows.current_owners());
        // Drop the pending requests that had reached this node; losing their writes is outside this model.
        self.doing.retain(|doing| !doing.asked.contains(&id));
        self.nodes[at].rows.clear();
        let pending_owners = force.pending_owners.get(&KEY).cloned().unwrap_or_default();
        for owners in [force.layout.owners(KEY).to_vec(), pending_owners]
            .into_iter()
            .filter(|owners| owners.contains(&id))
        {
            for owner in owners
                .into_iter()
                .filter(|owner| *owner != id)
                .take(self.quorum)
            {
                let theirs = self.nodes[owner.0 as usize - 1].rows.clone();
                self.nodes[at].rows.extend(theirs);
            }
        }
    }

    /// Repeats all removals, since the node that made one may have failed before gossiping it.
    fn remove_again(&mut self) {
        if let Some(node) = self
            .nodes
            .iter_mut()
            .find(|node| !self.gone.contains(&node.id))
        {
            self.gone
                .iter()
                .for_each(|gone| _ = node.knows.remove(*gone));
        }
    }

    fn calm(&mut self) -> Outcome {
        self.now = u64::MAX;
        if self.rule != Rule::NoReplacementOwners {
            self.remove_again();
        }
        for _ in 0..40 {
            while !self.doing.is_empty() {
                self.go_on()?;
            }
            for at in (0..NODES)
                .filter(|at| !self.gone.contains(&self.nodes[*at].id))
                .collect::<Vec<_>>()
            {
                (0..NODES).for_each(|other| self.gossip(other, at));
                self.advance(at);
                self.pull(at);
            }
        }
        let mut left = self
            .nodes
            .iter()
            .filter(|node| !self.gone.contains(&node.id))
            .peekable();
        let owners = left.peek().map_or(Vec::new(), |node| {
            node.knows.active_layout().owners(KEY).to_vec()
        });
        if left.any(|node| node.knows.layouts.change_in_progress().is_some()) {
            return Err("a change does not end");
        }
        let has = |row: &u32, owner: &&NodeId| self.nodes[owner.0 as usize - 1].rows.contains(row);
        let kept = |row: &u32| owners.iter().filter(|owner| has(row, owner)).count() >= self.quorum;
        if self.acknowledged.iter().all(kept) {
            Ok(())
        } else {
            Err("acknowledged, and below W in the end")
        }
    }
}

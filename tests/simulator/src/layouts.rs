//! Simulated operators, who add and remove members and change layouts at random times, on several nodes at once. They retry
//! refused requests later.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::config::SimConfig;
use super::nemesis::Source;
use super::plant::Plant;
use super::world::{Crash, MachineRole, World};
use redynamo_base::id::{Db, NodeId};
use redynamo_base::rng::Rng;
use redynamo_cluster::{LayoutEditTarget, Member, MemberState, Membership};
use redynamo_node::{AdmitOutcome, LayoutRequest, Node};

/// The layout changes that simulated operators may make in a run.
#[derive(Debug, Clone, Default)]
pub struct Operators {
    pub count: usize,
    /// The number of spare machines that may join the cluster.
    pub spares: usize,
    /// The replication factors that operators may switch the cluster to.
    pub replicas: Vec<u8>,
    /// The replication factors that operators may switch database 1 to.
    pub second: Vec<u8>,
}

impl Operators {
    /// Chooses at random which layout changes a run may make, without advancing `rng`. No permitted change alters whether R + W >
    /// N or 2W > N, so the same guarantees can be checked throughout the run.
    pub fn draw(config: &SimConfig, rng: &Rng) -> Operators {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0x1a40);
        if rng.chance(0.4) {
            return Operators::default();
        }
        let read = usize::from(config.options.read_quorum);
        let write = usize::from(config.options.write_quorum);
        let fits = |owners: usize| {
            let meets = |sum: usize| (sum > owners) == (sum > config.owners());
            owners >= read.max(write) && meets(read + write) && meets(2 * write)
        };
        let spares = (1 + rng.below(3)) as usize;
        let most = config.nodes + spares;
        let spares = if fits(most.min(config.replicas.into())) {
            spares
        } else {
            0
        };
        let replicas = (1..=5u8)
            .filter(|n| fits(usize::from(*n).min(config.nodes)) && fits(usize::from(*n).min(most)));
        Operators {
            count: 1 + rng.below(2) as usize,
            spares,
            replicas: replicas.collect(),
            second: Vec::new(),
        }
    }
}

impl World {
    /// Joins an unused machine to the cluster through a running node.
    pub async fn join(&self, at: usize) {
        let sponsor = (0..self.len())
            .filter(|other| *other != at)
            .find_map(|other| self.node(other));
        let Some((sponsor, _)) = sponsor.filter(|_| self.part(at) == MachineRole::Spare) else {
            return;
        };
        if sponsor.members.admit(self.member(at, 1), true).await == Ok(AdmitOutcome::New) {
            self.set_part(at, MachineRole::Member);
            self.seed_membership(at, sponsor.membership());
            self.start(at);
            self.count("join");
        }
    }

    /// Returns whether a node accepts clients. A removed node does not, nor does a new node before it is ready and reaches a
    /// peer.
    pub fn serves(&self, at: usize) -> bool {
        let Some((node, _)) = self.node(at) else {
            return false;
        };
        let is_new = at >= self.config.nodes
            && !self.has_served(at)
            && (!node.is_ready() || node.is_isolated());
        let serves = node.members.why_membership_ended().is_none() && !is_new;
        if serves {
            self.note_serving(at);
        }
        serves
    }

    /// Stops the nodes that were removed from the cluster. Like a real process, each first finishes its pending commands.
    async fn bury(&self) {
        for at in 0..self.len() {
            let dismissed = || {
                let node = self.node(at).map(|(node, _)| node);
                node.filter(|node| node.members.why_membership_ended().is_some())
            };
            if let Some(node) = dismissed() {
                node.drain_forwarded_commands().await;
            }
            if dismissed().is_some() && self.takes_along(at) {
                self.crash(at, Crash::Stop);
                self.set_part(at, MachineRole::Gone);
            }
        }
    }

    /// Whether any node knows that a machine's node was removed.
    pub(crate) fn is_removed(&self, at: usize) -> bool {
        let knows = |node: &Node| {
            node.membership()
                .members
                .get(&self.id(at))
                .is_some_and(|member| !member.is_current_member())
        };
        (0..self.len())
            .filter_map(|other| self.node(other))
            .any(|(node, _)| knows(&node))
    }

    /// Waits until no layout change is in progress, all members are in the latest layout, and all permanently failed nodes are
    /// removed. Fails after `timeout`.
    pub async fn rests(&self, timeout: Duration) -> Result<(), String> {
        let end = Instant::now() + timeout;
        loop {
            self.bury().await;
            self.remove_the_gone();
            let nodes: Vec<Arc<Node>> = (0..self.len())
                .filter_map(|at| self.node(at))
                .map(|(node, _)| node)
                .collect();
            // Start the layout change for nodes that asked to leave during an earlier change. The request is refused until the
            // earlier change ends, so the loop repeats it.
            let leaving = nodes
                .iter()
                .filter(|node| node.layout.is_leaving())
                .map(|node| LayoutEditTarget::Member(node.me));
            let leaving: Vec<LayoutEditTarget> = leaving.collect();
            // Start a layout change that only removes the leaving nodes. If that is refused, as when only members of weight 0
            // would remain, include all other staged changes too.
            let commit = |node: &Arc<Node>| {
                drop(
                    node.layout
                        .commit(&leaving)
                        .or_else(|_| node.layout.commit(&[])),
                )
            };
            nodes
                .iter()
                .filter(|_| !leaving.is_empty())
                .for_each(commit);
            let restless: Vec<String> = nodes
                .iter()
                .filter_map(|node| self.keeps_from_rest(node, &nodes[0]))
                .collect();
            if restless.is_empty() {
                return Ok(());
            }
            if Instant::now() >= end {
                return Err(format!(
                    "a change of layout does not end:\n    {}",
                    restless.join("\n    ")
                ));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Checks that each drained member (weight 0) would get a nonzero weight again if an operator ran `join` for it without
    /// specifying one.
    pub(crate) fn drained_nodes_can_join(&self) -> Result<(), String> {
        for (node, _) in (0..self.len()).filter_map(|at| self.node(at)) {
            let is_drained = |members: &Membership| {
                members
                    .staged_placement(node.me)
                    .is_some_and(|place| place.weight == 0)
            };
            let weight = (self.plant() == Some(Plant::JoinKeepsWeight)).then_some(0);
            let join = LayoutRequest::Join {
                node: node.me,
                weight,
                zone: None,
            };
            let joined = || {
                node.layout
                    .preview_edit(&join)
                    .map_err(|why| why.to_string())
            };
            if is_drained(&node.membership()) && is_drained(&joined()?.0) {
                return Err(format!("{} joins and stays drained", node.me));
            }
        }
        Ok(())
    }

    /// Describes why the layout is not yet stable according to `node`; `None` if it is stable.
    fn keeps_from_rest(&self, node: &Node, other: &Node) -> Option<String> {
        let (members, latest) = (node.membership(), node.membership().latest_layout());
        let is_there = |id: &NodeId| {
            members
                .members
                .get(id)
                .is_some_and(|member| member.is_current_member())
        };
        let gone = latest
            .members()
            .iter()
            .map(|member| member.id)
            .filter(|id| !is_there(id));
        // Permanently failed nodes must be removed from the member list, even if they never entered the layout.
        let broken = (0..self.len())
            .filter(|at| self.part(*at) == MachineRole::Gone)
            .map(|at| self.id(at))
            .filter(is_there);
        let gone: Vec<NodeId> = gone.chain(broken).collect();
        let placeless = self
            .members()
            .into_iter()
            .map(|at| self.id(at))
            .filter(|id| latest.member(*id).is_none());
        let placeless: Vec<NodeId> = placeless.collect();
        let agrees = latest.hash() == other.membership().latest_layout().hash();
        let changes = members.layouts.change_in_progress().is_some();
        let leaves = node.layout.is_leaving();
        let rests = !changes && !leaves && agrees && gone.is_empty() && placeless.is_empty();
        (!rests).then(|| {
            let me = node.me;
            let version = latest.version();
            let ready = node.is_ready();
            let waits = members.nodes_blocking_change();
            let left = members.unswitched_partitions().len();
            let staged = members.staged_edits();
            format!(
                "{me}, ready {ready}, leaves {leaves}: layout {version}, agrees {agrees}, changes {changes}, waits for \
                 {waits:?} in {left} partitions; gone {gone:?}, placeless {placeless:?}, staged {staged:?}"
            )
        })
    }

    fn remove_the_gone(&self) {
        for gone in (0..self.len()).filter(|at| self.part(*at) == MachineRole::Gone) {
            let there = |node: &Arc<Node>| {
                node.membership()
                    .members
                    .get(&self.id(gone))
                    .is_some_and(|member| member.is_current_member())
            };
            let nodes = (0..self.len())
                .filter_map(|at| self.node(at))
                .map(|(node, _)| node);
            // Ask each node in turn to remove the member `gone`. They refuse while it still appears live; the next call then
            // tries again.
            let _ = nodes.filter(there).find(|node| {
                node.layout
                    .stage_edit(&LayoutRequest::Remove(self.id(gone)), true)
                    .is_ok()
            });
        }
    }

    /// Returns the members that, according to every node, are neither leaving nor being drained.
    fn staying(&self) -> Vec<usize> {
        let known: Vec<Membership> = (0..self.len())
            .filter_map(|at| self.node(at))
            .map(|(node, _)| node.membership())
            .collect();
        let owns = |members: &Membership, id| {
            members
                .staged_placement(id)
                .is_none_or(|place| place.weight > 0)
        };
        let stays = |members: &Membership, member: &Member| {
            members.state_of(member) == MemberState::Up && owns(members, member.id)
        };
        let says = |members: &Membership, id| {
            members
                .members
                .get(&id)
                .is_none_or(|member| stays(members, member))
        };
        let all_say = |id: NodeId| known.iter().all(|members| says(members, id));
        self.members()
            .into_iter()
            .filter(|at| all_say(self.id(*at)))
            .collect()
    }
}

impl Source {
    /// Makes random layout changes in a loop, as an operator would.
    pub(super) async fn operate(mut self) {
        loop {
            self.pause(200, 2_500).await;
            self.world.bury().await;
            let acts = self.acts();
            let (spares, replicas) = {
                let spares =
                    (0..self.world.len()).filter(|at| self.world.part(*at) == MachineRole::Spare);
                (
                    spares.collect::<Vec<_>>(),
                    self.world.config.operators.replicas.clone(),
                )
            };
            if self.world.config.faults.ambushes > 0 && self.rng.chance(0.3) {
                if acts {
                    self.hand_over().await;
                }
                continue;
            }
            let staying = self.world.staying();
            let one = self.rng.pick(&staying).copied();
            let what = self.rng.below(10);
            let weight = self.rng.below(4) as u32;
            let other = self.rng.pick(&replicas).copied();
            let (Some(one), true) = (one, acts) else {
                continue;
            };
            let id = self.world.id(one);
            // Keep at least as many members as the initial N, for which the quorums are sized.
            let may_shrink = staying.len() > self.world.config.most_owners();
            let may_break = may_shrink && !self.world.config.is_calm();
            let second = self.world.config.operators.second.clone();
            if !second.is_empty() && self.rng.chance(0.4) {
                let replicas = self.rng.pick(&second).copied();
                self.submit(
                    "other N of a database",
                    &LayoutRequest::ReplicasOf(Db(1), replicas),
                );
                continue;
            }
            match what {
                0..=3 if !spares.is_empty() => self.world.join(spares[0]).await,
                4 | 5 if may_shrink => self.submit("leave", &LayoutRequest::Leave(id)),
                6 if may_break => self.lose(one).await,
                7 => other
                    .into_iter()
                    .for_each(|n| self.submit("other N", &LayoutRequest::Replicas(n))),
                8 if may_break => self.forsake(one),
                _ => self.weigh(id, weight.max(1)),
            }
        }
    }

    /// Forces an ownership change in a database, by changing its N or by draining `owner`.
    pub(super) fn take_from(&mut self, owner: usize, db: Db) {
        let second = self.world.config.operators.second.clone();
        if db == Db(1) && !second.is_empty() {
            let replicas = self.rng.pick(&second).copied();
            self.submit(
                "other N of a database",
                &LayoutRequest::ReplicasOf(db, replicas),
            );
        } else if self.world.staying().len() > self.world.config.most_owners() {
            self.weigh(self.world.id(owner), 0);
        }
    }

    pub(super) fn weigh(&mut self, node: NodeId, weight: u32) {
        self.submit(
            "other weight",
            &LayoutRequest::Join {
                node,
                weight: Some(weight),
                zone: None,
            },
        );
    }

    /// Submits a layout change request to a random node.
    fn submit(&mut self, kind: &'static str, edit: &LayoutRequest) {
        let at = self.node();
        let received = self.world.node(at).is_some_and(|(node, _)| {
            let received = node.layout.stage_edit(edit, true).is_ok();
            // If the node refuses the edit, try instead to commit edits that were staged while an earlier layout change was
            // running.
            received || node.layout.commit(&[]).is_ok()
        });
        if received {
            self.world.count(kind);
        }
    }

    /// Removes a member that may merely be isolated, if enough others remain. It keeps running and accepting writes for a while.
    pub(super) fn forsake(&mut self, at: usize) {
        let others = self
            .world
            .staying()
            .into_iter()
            .filter(|other| *other != at)
            .count();
        if others >= self.world.config.most_owners() && self.world.forgets(at) {
            self.submit(
                "removal of one that is silent",
                &LayoutRequest::Remove(self.world.id(at)),
            );
            if self.world.is_removed(at) {
                self.world.forsaken.lock().insert(at);
            }
        }
    }

    /// Fails a machine permanently and removes it from the cluster.
    async fn lose(&mut self, at: usize) {
        if self.world.node(at).is_none() || !self.world.forgets(at) {
            return;
        }
        self.world.crash(at, Crash::Wipe);
        self.world.set_part(at, MachineRole::Gone);
        for _ in 0..20 {
            self.pause(100, 500).await;
            self.submit("removal", &LayoutRequest::Remove(self.world.id(at)));
        }
    }
}

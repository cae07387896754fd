//! A simulated cluster whose nodes start, crash and restart from their disks.
//!
//! The caller supplies a paused, single-threaded tokio runtime, so time advances only when all tasks are idle.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::addresses::{Dialler, HOST};
use super::config::{SimConfig, Weather};
use super::disk::{self, SimDisk};
use super::env::{Pace, SimEnv, WallClock};
use super::losses::Losses;
use super::nemesis::FaultName;
use super::net::{Cut, Net};
use super::oracle::Oracle;
use super::plant::Plant;
use redynamo_base::codec::Reader;
use redynamo_base::id::{ActorId, ClusterId, Db, NodeId, Partition, Region};
use redynamo_base::rng::Rng;
use redynamo_causality::Dot;
use redynamo_causality::context::{ContextKey, ContextSigner};
use redynamo_cluster::{
    DEMOTIONS, DemotionPhase, FEATURES, Layouts, Member, MemberState, Membership,
};
use redynamo_node::{Failover, MEMBERSHIP_KEY, Node};
use redynamo_peer::env::Env;
use redynamo_replica::{Options, Replica};
use redynamo_replication::shared::throttle::ThrottleSettings;
use redynamo_ring::{Replicas, plan};
use redynamo_storage::{Space, Store, SyncPolicy};

/// A simulated cluster: its machines, network and oracle.
pub struct World {
    pub config: SimConfig,
    pub net: Arc<Net>,
    /// Records every version that nodes send or store, for the consistency checks.
    pub oracle: Arc<Mutex<Oracle>>,
    machines: Vec<Machine>,
    rng: Mutex<Rng>,
    plant: Option<Plant>,
    /// Injected data losses that are not yet repaired.
    pub(super) losses: Mutex<Losses>,
    /// Machines that were removed from the cluster while possibly still running. The simulator keeps its own list because
    /// `is_removed` relies on running nodes, and all that know of a removal may be down.
    pub(super) forsaken: Mutex<BTreeSet<usize>>,
    /// The number of injected faults, by kind.
    faults: Mutex<BTreeMap<&'static str, u64>>,
    /// The faults injected so far, and the faults to omit.
    named: Mutex<(Vec<FaultName>, BTreeSet<FaultName>)>,
    delivery: JoinHandle<()>,
}

/// The ways in which a node can be stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// The process shuts down cleanly.
    Stop,
    /// The process is killed. The disk keeps all writes.
    Kill,
    /// The machine loses power. Only synced writes are certain to survive.
    PowerCut,
    /// The node restarts with an empty disk.
    Wipe,
    /// The node restarts from an older snapshot of its disk.
    RollBack {
        /// Whether the `MARK` file, by which a node detects data loss, is rolled back together with the rows.
        with_mark: bool,
    },
}

/// A machine's role in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineRole {
    /// The machine has not joined yet.
    Spare,
    /// The machine belongs to the cluster, whether up or down.
    Member,
    /// The machine has left permanently.
    Gone,
}

/// A simulated machine: the state that survives restarts, and its running node, if any.
struct Machine {
    id: NodeId,
    disk: Arc<SimDisk>,
    clock: Arc<WallClock>,
    running: Mutex<Running>,
    part: Mutex<MachineRole>,
    /// The membership that the node received when it joined.
    received: Mutex<Option<Membership>>,
}

#[derive(Default)]
struct Running {
    incarnation: u64,
    /// The value of `incarnation` when the node last accepted clients. If the two differ, it has not accepted any since it last
    /// started.
    served: u64,
    up: Option<(Arc<Node>, Arc<SimEnv>)>,
}

impl World {
    /// Creates a cluster without starting its nodes.
    pub fn new(mut config: SimConfig, mut rng: Rng, plant: Option<Plant>) -> Arc<World> {
        if plant.is_some_and(Plant::needs_single_messages) {
            // Disable batching and leases: the planted bug cannot alter batches, and leases would skip the read requests that it
            // corrupts.
            (config.unbatched, config.drift) = (true, 0);
        }
        if plant.is_some() {
            super::assertions::note_planted();
        }
        let oracle = Arc::new(Mutex::new(Oracle::new(config.partitions)));
        let net = Net::new(oracle.clone(), rng.fork(), config.faults.weather, plant);
        let machines = (0..config.nodes + config.operators.spares).map(|at| Machine {
            id: NodeId(0x1000 + at as u64),
            disk: SimDisk::new(oracle.clone(), rng.fork(), plant),
            clock: Arc::new(WallClock::new(
                skew(&mut rng, config.faults.skew_ms),
                rng.below(2_000) as i64 - 1_000,
            )),
            running: Mutex::default(),
            part: Mutex::new(if at < config.nodes {
                MachineRole::Member
            } else {
                MachineRole::Spare
            }),
            received: Mutex::default(),
        });
        let machines = machines.collect();
        let delivery = tokio::spawn(net.clone().run());
        Arc::new(World {
            config,
            net,
            oracle,
            machines,
            rng: Mutex::new(rng),
            plant,
            losses: Mutex::default(),
            forsaken: Mutex::default(),
            faults: Mutex::default(),
            named: Mutex::default(),
            delivery,
        })
    }

    /// Returns a partition's owners in the first database, in order, according to a running node. Empty if no node runs.
    pub fn owners(&self, partition: Partition) -> Vec<usize> {
        self.owners_of(Region {
            db: Db(0),
            partition,
        })
    }

    /// Returns a region's owners, in order, according to a running node. Empty if no node runs.
    pub fn owners_of(&self, region: Region) -> Vec<usize> {
        let Some((node, _)) = (0..self.len()).find_map(|at| self.node(at)) else {
            return Vec::new();
        };
        let view = node.executor.view().load_full();
        view.ring
            .owners_of(region)
            .iter()
            .filter_map(|id| (0..self.len()).find(|at| self.id(*at) == *id))
            .collect()
    }

    fn cluster(&self) -> ClusterId {
        ClusterId(7 + 2 * u64::from(self.config.site))
    }

    pub(crate) fn plant(&self) -> Option<Plant> {
        self.plant
    }

    pub fn part(&self, at: usize) -> MachineRole {
        *self.machines[at].part.lock()
    }

    pub(super) fn set_part(&self, at: usize, part: MachineRole) {
        *self.machines[at].part.lock() = part;
    }

    /// Gives a machine the membership to use when it starts with an empty disk.
    pub(super) fn seed_membership(&self, at: usize, membership: Membership) {
        *self.machines[at].received.lock() = Some(membership);
    }

    /// Returns the indexes of the member machines, whether up or down.
    pub fn members(&self) -> Vec<usize> {
        (0..self.len())
            .filter(|at| self.part(*at) == MachineRole::Member)
            .collect()
    }

    /// Returns the number of machines, including stopped and unused ones.
    pub fn len(&self) -> usize {
        self.machines.len()
    }

    pub fn is_empty(&self) -> bool {
        self.machines.is_empty()
    }

    pub fn id(&self, at: usize) -> NodeId {
        self.machines[at].id
    }

    /// Returns a machine's node and its environment, if the node is running.
    pub fn node(&self, at: usize) -> Option<(Arc<Node>, Arc<SimEnv>)> {
        self.machines[at].running.lock().up.clone()
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.rng.lock().below(bound)
    }

    /// Returns an independent random generator, seeded from the simulation's generator.
    pub fn fork(&self) -> Rng {
        self.rng.lock().fork()
    }

    /// Starts a stopped node from the contents of its disk.
    pub fn start(&self, at: usize) {
        let machine = &self.machines[at];
        let mut running = machine.running.lock();
        if running.up.is_some() || self.part(at) != MachineRole::Member {
            return;
        }
        let Some(membership) = self.membership(at, running.incarnation + 1) else {
            return self.set_part(at, MachineRole::Gone);
        };
        running.incarnation += 1;
        tracing::trace!(
            "{} ms: node {at} starts incarnation {}",
            self.net.now_ms(),
            running.incarnation
        );
        let incarnation = (machine.id, running.incarnation);
        let env = SimEnv::new(
            incarnation.0,
            incarnation.1,
            self.net.clone(),
            (machine.clock.clone(), self.pace(at)),
            self.fork(),
        );
        let returning = running.incarnation > 1 && self.plant != Some(Plant::WipeUnnoticed);
        let opened = self
            .open(machine, returning)
            .or_else(|why| self.replace_disk(machine, why));
        let replica = match opened {
            Ok(replica) => replica,
            Err(why) => {
                return self
                    .oracle
                    .lock()
                    .violate(format!("node {} cannot open its disk: {why}", machine.id));
            }
        };
        machine.disk.take_notice_of_rollback();
        replica.hints().set_limit(self.config.hint_limit);
        disk::drive(&env, replica.committer().clone());
        if self.plant == Some(Plant::DotsReused) {
            replica.identity().confirm_actor();
        }
        let node = Node::new(
            env.clone(),
            replica,
            membership,
            incarnation.0,
            self.config.options.clone(),
        );
        let rules = ThrottleSettings {
            page: self.config.page,
            ..ThrottleSettings::default()
        };
        node.executor.background_throttle().set_settings(rules);
        if self.config.unbatched {
            node.executor.disable_peer_batching();
            node.executor.leases().set_enabled(false);
        }
        running.up = Some((node.clone(), env.clone()));
        if self.plant == Some(Plant::ReapedUnasked) {
            node.executor
                .env()
                .spawn(Box::pin(super::plant::reap_unasked(node.clone())));
        }
        if self.plant == Some(Plant::LeaseKeptOverLayouts) {
            env.spawn(Box::pin(super::leases::keep_over_layouts(node.clone())));
        }
        if self.config.faults.moves {
            Dialler::start(self, &node, &env);
        }
        self.net.up(incarnation, node.clone(), env);
        node.start();
    }

    /// Returns the drift settings of a machine's monotonic clock.
    fn pace(&self, at: usize) -> Pace {
        Pace {
            drift: self.config.drift * [-1, 1, 0][at % 3],
            stands_still: self.plant == Some(Plant::PauseUnnoticed),
        }
    }

    /// Retries a node's start with an empty disk, as an operator would, after the node has detected and refused a rolled-back
    /// disk.
    fn replace_disk(&self, machine: &Machine, why: String) -> Result<Arc<Replica>, String> {
        if !machine.disk.take_notice_of_rollback() {
            return Err(why);
        }
        self.count("disk refused");
        machine.disk.wipe();
        self.open(machine, true)
    }

    /// Starts all nodes that are down.
    pub fn start_all(&self) {
        (0..self.len()).for_each(|at| self.start(at));
    }

    /// Stops a node. Before a crash that loses data, the caller must check that replication tolerates it ([`World::forgets`]).
    pub fn crash(&self, at: usize, crash: Crash) {
        let machine = &self.machines[at];
        let Some((node, env)) = machine.running.lock().up.take() else {
            return;
        };
        tracing::trace!("{} ms: node {at} ends: {crash:?}", self.net.now_ms());
        env.end();
        node.stop();
        self.net.down(machine.id);
        let missed = node.replica().anti_entropy().rows_missed_by_pulls();
        if missed > 0 && self.plant.is_none() {
            self.oracle.lock().violate(format!(
                "node {at} was not brought {missed} rows that a peer had"
            ));
        }
        if crash == Crash::Stop {
            stop_in_order(node.replica());
        }
        super::check::reported_moves_happened(self, &node);
        machine.disk.set_broken(false);
        let kind = match crash {
            Crash::Stop => "stop",
            Crash::Kill => "kill",
            Crash::PowerCut => "power cut",
            Crash::Wipe => "wipe",
            Crash::RollBack { .. } => "rollback",
        };
        self.count(kind);
        match crash {
            Crash::Stop | Crash::Kill => {}
            Crash::PowerCut => machine.disk.cut_power(),
            Crash::Wipe => machine.disk.wipe(),
            Crash::RollBack { with_mark } => {
                machine
                    .disk
                    .roll_back(with_mark, self.config.sync == SyncPolicy::Always);
            }
        }
    }

    /// Counts an injected fault of this kind.
    pub fn count(&self, kind: &'static str) {
        tracing::trace!("{} ms: {kind}", self.net.now_ms());
        *self.faults.lock().entry(kind).or_default() += 1;
    }

    /// Returns the number of injected faults, by kind.
    pub fn faults(&self) -> BTreeMap<&'static str, u64> {
        self.faults.lock().clone()
    }

    /// Sets the faults that this run omits.
    pub fn leave_out(&self, faults: &BTreeSet<FaultName>) {
        self.named.lock().1 = faults.clone();
    }

    /// Returns whether to inject a fault, and records it if so.
    pub fn admits(&self, fault: FaultName) -> bool {
        let (happened, left_out) = &mut *self.named.lock();
        let admitted = !left_out.contains(&fault);
        if admitted {
            happened.push(fault);
        }
        admitted
    }

    /// Returns the injected faults in order.
    pub fn happened(&self) -> Vec<FaultName> {
        self.named.lock().0.clone()
    }

    /// Pauses or resumes a node, if it is up.
    pub fn set_paused(&self, at: usize, paused: bool) {
        let Some((_, env)) = self.node(at) else {
            return;
        };
        env.set_paused(paused);
        self.net.set_paused(self.id(at), paused);
        if paused {
            self.count("pause");
        }
    }

    /// Returns whether a node has accepted clients since it last started.
    pub(super) fn has_served(&self, at: usize) -> bool {
        let running = self.machines[at].running.lock();
        running.served == running.incarnation
    }

    pub(super) fn note_serving(&self, at: usize) {
        let mut running = self.machines[at].running.lock();
        running.served = running.incarnation;
    }

    /// Returns the nodes that have the write `dot`, plus stopped or departed nodes, which may have it.
    pub(crate) fn may_have(&self, region: Region, dot: Dot) -> BTreeSet<usize> {
        let may = |at: &usize| {
            self.part(*at) != MachineRole::Spare
                && self
                    .node(*at)
                    .is_none_or(|(node, _)| node.replica().has_seen_dot(region, dot))
        };
        (0..self.len()).filter(may).collect()
    }

    /// Takes a snapshot of a running node's disk for [`Crash::RollBack`].
    pub fn remember_disk(&self, at: usize) {
        if let Some((node, _)) = self.node(at) {
            self.machines[at]
                .disk
                .remember(node.replica().identity().is_fsync_always_recorded());
        }
    }

    /// Sets whether a running node's disk is slow.
    pub fn set_slow_disk(&self, at: usize, slow: bool) {
        let Some((_, env)) = self.node(at) else {
            return;
        };
        env.set_slow_disk(slow);
        if slow {
            self.count("slow disk");
        }
    }

    /// Cuts the directed link between two nodes, or restores it if `cut` is `None`.
    pub fn set_cut(&self, from: usize, to: usize, cut: Option<Cut>) {
        let (from, to) = (self.id(from), self.id(to));
        match cut {
            Some(cut) => self.net.add_cut(0, from, to, cut),
            None => self.net.heal_cut(0, from, to),
        }
    }

    /// Makes all writes to a running node's disk fail.
    pub fn break_disk(&self, at: usize) {
        let running = self.machines[at].running.lock();
        if running.up.is_some() {
            self.machines[at].disk.set_broken(true);
            self.count("sick disk");
        }
    }

    /// Repairs a failing disk and restarts its node.
    pub fn repair_disk(&self, at: usize) {
        if self.machines[at].disk.is_broken() {
            self.crash(at, Crash::Kill);
            self.start(at);
        }
    }

    /// Sets a node's wall clock `ahead_ms` ahead of true time.
    pub fn set_clock(&self, at: usize, ahead_ms: i64) {
        self.machines[at].clock.set(ahead_ms);
    }

    /// Returns the time of each machine, whether or not its node runs.
    pub fn wall_clocks(&self) -> Vec<u64> {
        self.machines.iter().map(|it| it.clock.now_ms()).collect()
    }

    /// Gives a node's wall clock a random offset of up to `most_ms`.
    pub(crate) fn disturb_clock(&self, at: usize, most_ms: u64) {
        self.machines[at]
            .clock
            .set(skew(&mut self.rng.lock(), most_ms));
        self.count("clock jump");
    }

    /// Ends all faults and starts the stopped nodes. If clocks were skewed, all are moved ahead by twice the maximum skew, so
    /// that keys whose TTL was set on a fast clock do not expire late.
    pub fn calm(&self) {
        self.net.set_weather(Weather {
            delay_ms: 3,
            ..Weather::default()
        });
        self.net.heal_all();
        for at in 0..self.len() {
            self.set_paused(at, false);
            self.set_slow_disk(at, false);
            self.node(at).inspect(|(_, env)| env.set_hung_disk(false));
            self.repair_disk(at);
            if self.config.faults.skew_ms > 0 {
                self.set_clock(at, 2 * self.config.faults.skew_ms as i64);
            }
        }
        self.start_all();
    }

    /// Waits until all nodes are well, and gives each its usual share of coordination back, as an operator would.
    pub async fn restore_roles(&self) {
        let nodes = || self.members().into_iter().filter_map(|at| self.node(at));
        let is_demoted = |(node, _): (Arc<Node>, Arc<SimEnv>)| {
            let view = node.executor.view().load();
            let mut demotions = view.nodes.values().filter_map(|it| it.demotion);
            demotions.any(|it| it.phase != DemotionPhase::Lifted)
        };
        for _ in 0..1_000 {
            if !nodes().any(is_demoted) {
                return;
            }
            nodes().for_each(|(node, _)| drop(node.gossip.fail_over(Failover::Reset)));
            sleep(Duration::from_millis(50)).await;
        }
        let why = format!("a node stays demoted:{}", self.unready());
        self.oracle.lock().violate(why);
    }

    /// Waits until every node sees all members as ready. Returns false after `timeout`.
    pub async fn settled(&self, timeout: Duration) -> bool {
        let step = Duration::from_millis(50);
        for _ in 0..timeout.as_millis() / step.as_millis() {
            if self.members().into_iter().all(|at| {
                self.node(at)
                    .is_some_and(|(node, _)| knows_all_ready(&node))
            }) {
                return true;
            }
            sleep(step).await;
        }
        false
    }

    /// Describes, one line per node, why it does not see all members as ready.
    pub fn unready(&self) -> String {
        let why = |at: usize| {
            let Some((node, _)) = self.node(at) else {
                return format!("\n    node {at} is down");
            };
            if knows_all_ready(&node) {
                return String::new();
            }
            let view = node.executor.view().load_full();
            let away = view
                .nodes
                .values()
                .filter(|standing| !standing.live)
                .map(|standing| standing.member.id);
            let behind = view
                .ring
                .partitions()
                .iter()
                .filter(|at| view.owns(*at) && !node.executor.terms().is_caught_up(*at));
            let away: Vec<NodeId> = away.collect();
            let behind: Vec<Partition> = behind.collect();
            let health = node.health();
            let amnesiac = node.replica().identity().is_amnesiac();
            let proven = node.replica().identity().is_actor_confirmed();
            let known = node.liveness.is_seen_live_by_all();
            format!(
                "\n    node {at}: {health:?}, amnesiac {amnesiac}, proven {proven}, known to all {known}, behind in \
                 {behind:?}, does not see {away:?}"
            )
        };
        self.members().into_iter().map(why).collect()
    }

    /// Opens a stopped node's replica as a restart would.
    pub(crate) fn open_again(&self, at: usize) -> Result<Arc<Replica>, String> {
        self.open(&self.machines[at], true)
    }

    /// Stops all nodes and the network.
    pub fn end(&self) {
        (0..self.len()).for_each(|at| self.crash(at, Crash::Kill));
        self.delivery.abort();
    }

    fn open(&self, machine: &Machine, returning: bool) -> Result<Arc<Replica>, String> {
        let sealer = ContextSigner {
            cluster: self.cluster(),
            key: ContextKey::derive(b"sim"),
        };
        let options = Options {
            databases: self.config.options.databases,
            partitions: self.config.partitions,
            cache_bytes: self.config.cache_bytes,
            sealer,
            hash_seed: 11 + u64::from(self.config.site),
            fresh_actor: ActorId(self.rng.lock().next_u64()),
            returning,
            max_skew_ms: self.config.options.max_skew.as_millis() as u64,
            sync: self.config.sync,
            text_sizes: self.config.text_sizes,
        };
        Replica::open(machine.disk.clone(), options)
            .map(Arc::new)
            .map_err(|error| error.to_string())
    }

    /// Returns the membership with which a node starts, from its disk or else from other nodes; `None` if it is not a member.
    fn membership(&self, own: usize, incarnation: u64) -> Option<Membership> {
        let stored = |at: usize| {
            let raw = self.machines[at]
                .disk
                .get(Space::Node, MEMBERSHIP_KEY)
                .ok()??;
            Membership::read(&mut Reader::new(raw)).ok()
        };
        let is_empty = self.machines[own].disk.mark().ok().flatten().is_none();
        let of_others = || {
            let up = (0..self.len()).find_map(|at| self.running_membership(at, own));
            up.or_else(|| (0..self.len()).find_map(stored))
        };
        let received = || self.machines[own].received.lock().clone();
        let known = if is_empty {
            let settled = of_others().filter(|others| !others.has_provisional_layout());
            settled.or_else(received)
        } else {
            stored(own).or_else(received)
        };
        // A real node learns who the members are only from one of them, and with that of the link.
        let mut membership = known.unwrap_or_else(|| Membership {
            link: of_others().and_then(|others| others.link),
            ..self.founders()
        });
        let described = self.member(own, incarnation);
        let member = membership
            .members
            .get_mut(&described.id)
            .filter(|member| member.is_current_member())?;
        *member = Member {
            state: member.state,
            decision: member.decision,
            ..described
        };
        Some(membership)
    }

    /// Returns the membership of node `at` if it is running and is not `own`, the node being started.
    fn running_membership(&self, at: usize, own: usize) -> Option<Membership> {
        if at == own {
            None
        } else {
            self.node(at).map(|(node, _)| node.membership())
        }
    }

    /// Returns the member record that a machine's node announces.
    pub(super) fn member(&self, at: usize, incarnation: u64) -> Member {
        Member {
            id: self.id(at),
            incarnation,
            name: format!("n{at}"),
            host: HOST.into(),
            port: 1,
            cluster_port: 0,
            tls_port: 0,
            sentinel: None,
            peer_port: self.net.addresses.lock().port(at, incarnation),
            zone: if self.config.zones == 0 {
                String::new()
            } else {
                format!("z{}", at % self.config.zones)
            },
            weight: 1,
            features: FEATURES & !(u64::from(self.config.without_demotions) * DEMOTIONS)
                | (u64::from(self.config.spread) * redynamo_cluster::SPREADS_COORDINATORS),
            state: MemberState::Up,
            decision: 0,
        }
    }

    pub(super) fn founders(&self) -> Membership {
        let members = (0..self.config.nodes).map(|at| (self.id(at), self.member(at, 1)));
        let founders = Membership {
            cluster: self.cluster(),
            key: [1; 32],
            partitions: self.config.partitions,
            replicas: self.config.replicas,
            members: members.collect(),
            layouts: Layouts::default(),
            link: None,
        };
        let replicas = match self.plant {
            Some(Plant::OneNForAll) => self.config.all_replicas().max_factor().into(),
            _ => self.config.all_replicas(),
        };
        if self.config.second.is_some() {
            with_own(founders, replicas)
        } else {
            founders
        }
    }
}

/// Sets an initial layout with per-database replication factors.
fn with_own(mut founders: Membership, replicas: Replicas) -> Membership {
    let members = founders.active_layout().members().to_vec();
    founders.freeze_layout(Arc::new(plan(
        &members,
        founders.partitions,
        replicas,
        None,
    )));
    founders
}

/// Shuts a replica down cleanly, as the runtime does. Disk errors are ignored.
fn stop_in_order(replica: &Replica) {
    let _ = replica.checkpoints().write();
    replica.committer().commit_pending();
    let _ = replica.record_clean_shutdown();
}

fn knows_all_ready(node: &Node) -> bool {
    node.executor
        .view()
        .load()
        .nodes
        .values()
        .all(|standing| standing.live && standing.health == redynamo_cluster::Health::HEALTHY)
}

/// Returns a random clock offset of up to `most` milliseconds in either direction.
fn skew(rng: &mut Rng, most: u64) -> i64 {
    rng.below(2 * most + 1) as i64 - most as i64
}

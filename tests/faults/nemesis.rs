//! Injects seeded random faults, up to three at a time, and reverts each after a while.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;

use super::cluster::{Cluster, HEALED_WITHIN};
use super::damage::StoreFile;
use super::logbook::Logbook;
use super::net::{Cut, Layer, between};
use super::node::Node;
use super::sickness::{Sick, Sickness};

/// The maximum number of concurrent faults.
const AT_ONCE: usize = 3;
/// The maximum number of nodes that are killed, paused or wiped at once, unless the whole cluster is killed.
const OUT_AT_ONCE: usize = 2;
/// How many keys are overwritten while a node is made to lag.
const MISSED_WRITES: usize = 40_000;
/// The initial replication factor.
const REPLICAS: usize = 3;
/// The time in which a node should recover without a restart once its disk has free space.
const DISK_RECOVERS_WITHIN: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Partition,
    Loss,
    Kill,
    /// A node misses many writes and returns, and another is killed before it has caught up.
    LagThenKill,
    Blackout,
    Pause,
    Sick(Sickness),
    Clock,
    Wipe,
    /// Replaces a node's data directory with an older copy.
    Rollback,
    FullDisk,
    /// Fills a disk, leaving between 1 MB and twice the node's reserve free.
    NearlyFullDisk,
    FlippedBit(StoreFile),
    /// Two or more nodes restart at each other's addresses.
    Addresses,
    /// A member transfers its data, leaves, and rejoins as a new member.
    Leave,
    /// Changes a member's weight, and so its share of the partitions.
    Weight,
    /// Changes the replication factor.
    Owners,
}

/// The shape of a network partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pattern {
    /// Two groups of nearly equal size.
    Halves,
    /// One node is isolated from all others.
    Alone,
    /// Two separated groups, and one node that reaches both.
    Bridge,
    /// Packets between two groups are dropped in one direction only.
    OneWay,
    /// Each node reaches only its two neighbours.
    Ring,
}

pub const PATTERNS: [Pattern; 5] = [
    Pattern::Halves,
    Pattern::Alone,
    Pattern::Bridge,
    Pattern::OneWay,
    Pattern::Ring,
];

impl Pattern {
    /// Returns the (sender, receiver) pairs to block. The order of `nodes` determines the groups.
    pub fn ways(self, nodes: &[usize]) -> Vec<(usize, usize)> {
        let group = |part: &[usize]| part.to_vec();
        let (first, rest) = nodes.split_first().unwrap();
        match self {
            Pattern::Halves => between(&[
                group(&nodes[..nodes.len() / 2]),
                group(&nodes[nodes.len() / 2..]),
            ]),
            Pattern::Alone => between(&[vec![*first], group(rest)]),
            Pattern::Bridge => between(&[
                group(&rest[..rest.len() / 2]),
                group(&rest[rest.len() / 2..]),
            ]),
            Pattern::OneWay => {
                let (deaf, heard) = nodes.split_at(nodes.len() / 2);
                deaf.iter()
                    .flat_map(|to| heard.iter().map(move |from| (*from, *to)))
                    .collect()
            }
            Pattern::Ring => {
                let far = |a: usize, b: usize| {
                    !matches!(a.abs_diff(b), 0 | 1) && a.abs_diff(b) != nodes.len() - 1
                };
                let all = (0..nodes.len()).flat_map(|a| (0..nodes.len()).map(move |b| (a, b)));
                all.filter(|(a, b)| far(*a, *b))
                    .map(|(a, b)| (nodes[a], nodes[b]))
                    .collect()
            }
        }
    }
}

/// The action that reverts a fault.
enum Undo {
    Mend(u64),
    Start(usize),
    GoOn(usize),
    Cure(Sick),
    Free(usize),
    /// Scrubs the damaged node, even if its address has changed.
    Scrub,
    Nothing,
}

struct Active {
    until: Instant,
    undo: Undo,
}

/// The fault injector of a run.
pub struct Nemesis {
    rng: Rng,
    book: Arc<Logbook>,
    active: Vec<Active>,
    menu: Vec<Fault>,
    /// The node that was wiped, rolled back or damaged since the replicas last converged. Losing a second node's data could
    /// destroy the last copy.
    forgot: Option<usize>,
    /// Whether the node in `forgot` has corrupt files. A snapshot of it would reintroduce the corruption unnoticed.
    is_damaged: bool,
    /// Whether a layout change was requested since the layout was last stable.
    changing: bool,
    /// The replication factor of the last stable layout.
    replicas: usize,
    /// Whether network partitions and pauses may last longer than a minute.
    long: bool,
    /// The node that was asked to leave since the layout was last stable.
    leaver: Option<usize>,
    pub counts: BTreeMap<Fault, u64>,
    /// The number of restarts that nodes needed to recover from a full disk.
    pub restarts_for_disks: u64,
}

impl Nemesis {
    /// Creates an injector that picks faults from `menu`. Repeating an entry increases its probability.
    pub fn new(rng: Rng, menu: &[Fault], book: &Arc<Logbook>) -> Nemesis {
        Nemesis {
            rng,
            book: book.clone(),
            active: Vec::new(),
            menu: menu.to_vec(),
            forgot: None,
            is_damaged: false,
            changing: false,
            replicas: REPLICAS,
            long: false,
            leaver: None,
            counts: BTreeMap::new(),
            restarts_for_disks: 0,
        }
    }

    /// Sets whether subsequent faults may last longer than a minute.
    pub fn last_long(&mut self, long: bool) {
        self.long = long;
    }

    /// Injects faults for a while. Some are still active afterwards.
    pub fn rage(&mut self, cluster: &mut Cluster, time: Duration) {
        let end = Instant::now() + time;
        let mut next = Instant::now() + self.span(200, 1_500);
        while Instant::now() < end {
            self.undo(cluster, Instant::now());
            if Instant::now() >= next && self.active.len() < AT_ONCE {
                self.strike(cluster);
                next = Instant::now() + self.span(200, 3_000);
            }
            self.look_for_ends(cluster);
            sleep(Duration::from_millis(50));
        }
    }

    /// Reverts all faults, waits for the cluster to recover, and returns the recovery time.
    pub fn heal(&mut self, cluster: &mut Cluster) -> Result<Duration, String> {
        self.undo(cluster, Instant::now() + Duration::from_secs(3_600));
        cluster.nodes.iter_mut().for_each(|node| node.set_clock(0));
        self.book.fault();
        self.revive_full_disks(cluster);
        self.book.line(format_args!("HEALED"));
        let began = Instant::now();
        self.let_layouts_rest(cluster)?;
        let damages = |fault: &Fault| matches!(fault, Fault::FlippedBit(_));
        let scrubbed = if self.menu.iter().any(damages) {
            cluster.scrub()
        } else {
            Ok(())
        };
        let healed = scrubbed.and_then(|()| cluster.wait_until_whole());
        self.look_for_ends(cluster);
        healed.map(|_| began.elapsed())
    }

    /// Waits until no layout change is in progress, and any node that left has rejoined.
    fn let_layouts_rest(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        let began = Instant::now();
        while let Err(why) = cluster.layouts_rest() {
            if began.elapsed() > HEALED_WITHIN {
                return Err(format!("a change of layout does not end: {why}"));
            }
            self.look_for_ends(cluster);
            sleep(Duration::from_millis(100));
        }
        self.leaver = None;
        self.changing = false;
        self.replicas = cluster.replicas()?;
        Ok(())
    }

    /// Records that the replicas have converged, so that one node may safely lose its data again.
    pub fn all_is_equal(&mut self) {
        self.forgot = None;
        self.is_damaged = false;
    }

    fn strike(&mut self, cluster: &mut Cluster) {
        let fault = *self.rng.pick(&self.menu).unwrap();
        // Draw all random values even if the fault is skipped, so that the sequence stays reproducible.
        let order = self.order(cluster.len());
        let time = self.span(500, 8_000);
        let amount = self.rng.below(1_000);
        let lasts = self.long
            && matches!(fault, Fault::Partition | Fault::Pause | Fault::Sick(_))
            && amount.is_multiple_of(2);
        let time = if lasts { time * 12 } else { time };
        // Record the fault first, so that failures during its injection count as expected.
        self.book.fault();
        let Some((undo, told)) = self.commit(cluster, fault, &order, amount) else {
            return;
        };
        println!(
            "  {:>8.3} s: {fault:?} {told} for {time:?}",
            self.book.elapsed().as_secs_f64()
        );
        self.book
            .line(format_args!("FAULT {fault:?} {told} for {time:?}"));
        if let (Fault::Sick(Sickness::HungDisk), [Undo::Cure(sick)]) = (fault, &undo[..]) {
            cluster.nodes[sick.node].note_hung_disk(time);
        }
        *self.counts.entry(fault).or_default() += 1;
        self.book.fault();
        self.active.extend(undo.into_iter().map(|undo| Active {
            until: Instant::now() + time,
            undo,
        }));
        self.tell_who_is_able(cluster);
    }

    /// Injects a fault if the cluster's state allows it. Returns its undo actions and a description.
    fn commit(
        &mut self,
        cluster: &mut Cluster,
        fault: Fault,
        order: &[usize],
        amount: u64,
    ) -> Option<(Vec<Undo>, String)> {
        let busy = self.busy();
        let free = order
            .iter()
            .copied()
            .find(|node| !busy.contains(node) && cluster.nodes[*node].runs());
        let able = free.filter(|_| busy.len() < OUT_AT_ONCE);
        match fault {
            Fault::Partition => Some(partition(cluster, order, amount)),
            Fault::Loss => Some(loss(cluster, order, amount)),
            Fault::Kill => {
                let node = able?;
                cluster.nodes[node].kill();
                Some((vec![Undo::Start(node)], cluster.nodes[node].name.clone()))
            }
            Fault::LagThenKill => {
                let &[away, killed, writer] = order.first_chunk().filter(|_| busy.is_empty())?;
                self.make_lag(cluster, away, writer);
                let nodes = &mut cluster.nodes;
                nodes[killed].kill();
                let told = format!("{}, then {}", nodes[away].name, nodes[killed].name);
                Some((vec![Undo::Start(killed)], told))
            }
            Fault::Blackout if busy.is_empty() => {
                cluster.nodes.iter_mut().for_each(|node| node.kill());
                Some((
                    (0..cluster.len()).map(Undo::Start).collect(),
                    "of all".to_owned(),
                ))
            }
            Fault::Blackout => None,
            Fault::Pause => {
                let node = able?;
                cluster.nodes[node].pause();
                Some((vec![Undo::GoOn(node)], cluster.nodes[node].name.clone()))
            }
            Fault::Sick(sickness) => {
                let node = able.filter(|node| cluster.nodes[*node].is_ready())?;
                let sick = Sick::begin(cluster, node, sickness);
                Some((vec![Undo::Cure(sick)], cluster.nodes[node].name.clone()))
            }
            Fault::Clock => {
                let node = &mut cluster.nodes[order[0]];
                let off = wrong_by(amount);
                node.set_clock(off);
                // The clock stays skewed until it is set again.
                Some((vec![Undo::Nothing], format!("{} by {off} ms", node.name)))
            }
            Fault::Wipe | Fault::Rollback | Fault::FlippedBit(_) if self.forgot.is_some() => None,
            Fault::Wipe => {
                let node = &mut cluster.nodes[able?];
                node.kill();
                node.wipe();
                // The snapshot belongs to the node's previous incarnation.
                node.drop_snapshot();
                Some((self.forgetful(node, "wiped"), node.name.clone()))
            }
            Fault::Rollback => {
                let node = able.filter(|node| cluster.nodes[*node].has_snapshot())?;
                let node = &mut cluster.nodes[node];
                node.kill();
                node.roll_back();
                Some((self.forgetful(node, "rolled back"), node.name.clone()))
            }
            Fault::FlippedBit(kind) => self.damage(&mut cluster.nodes[able?], kind, amount),
            Fault::Addresses => self.rotate_addresses(cluster, order, amount),
            Fault::FullDisk | Fault::NearlyFullDisk => {
                let node = order
                    .iter()
                    .copied()
                    .find(|node| !busy.contains(node) && cluster.nodes[*node].has_small_disk())?;
                if fault == Fault::FullDisk {
                    cluster.nodes[node].fill_disk();
                } else {
                    cluster.nodes[node].nearly_fill_disk((1 + amount % 40) << 20);
                }
                Some((vec![Undo::Free(node)], cluster.nodes[node].name.clone()))
            }
            Fault::Leave | Fault::Weight => {
                self.change_layout_under_a_cut(cluster, fault, order, amount)
            }
            Fault::Owners => self.change_layout(cluster, fault, order, amount),
        }
    }

    /// Pauses node `away` while many keys are overwritten through `writer`. Other faults may make some of these writes fail.
    fn make_lag(&self, cluster: &Cluster, away: usize, writer: usize) {
        self.book.set_able(&[], &[]);
        cluster.nodes[away].pause();
        sleep(Duration::from_millis(2_500));
        let end = Instant::now() + Duration::from_secs(4);
        for first in (0..MISSED_WRITES)
            .step_by(500)
            .take_while(|_| Instant::now() < end)
        {
            let pairs =
                String::from_iter((first..first + 500).map(|key| format!(" {{{first}}}{key} 1")));
            cluster.order(writer, &format!("MSET{pairs}"));
        }
        cluster.nodes[away].go_on();
        sleep(Duration::from_millis(500));
    }

    /// Flips a bit in a node's files, and either kills the node or schedules a scrub.
    fn damage(
        &mut self,
        node: &mut Node,
        kind: StoreFile,
        amount: u64,
    ) -> Option<(Vec<Undo>, String)> {
        let place = node.flip_a_bit(kind, &mut Rng::new(amount))?;
        (self.forgot, self.is_damaged) = (Some(node.number), true);
        if kind == StoreFile::Segment || amount.is_multiple_of(2) {
            node.kill();
            Some((
                vec![Undo::Start(node.number)],
                format!("{}, killed: {place}", node.name),
            ))
        } else {
            Some((vec![Undo::Scrub], format!("{}: {place}", node.name)))
        }
    }

    /// Rotates node addresses. One node restarts immediately, at the address of a member that is still down.
    fn rotate_addresses(
        &mut self,
        cluster: &mut Cluster,
        order: &[usize],
        amount: u64,
    ) -> Option<(Vec<Undo>, String)> {
        let busy = self.busy();
        let count = match busy.len() {
            0 => [2, 2, 3, order.len()][amount as usize % 4],
            1 => 2,
            _ => return None,
        };
        let free = order.iter().copied().filter(|at| !busy.contains(at));
        let places: Vec<usize> = free.take(count).collect();
        cluster.rotate_addresses(&places);
        for place in [&mut self.forgot, &mut self.leaver].into_iter().flatten() {
            if let Some(at) = places.iter().position(|it| it == place) {
                *place = places[(at + count - 1) % count];
            }
        }
        cluster.nodes[places[0]].start();
        let moved = |at: &usize| format!("{} to {}", cluster.nodes[*at].name, at + 1);
        let told: Vec<String> = places.iter().map(moved).collect();
        Some((
            places[1..].iter().copied().map(Undo::Start).collect(),
            told.join(", "),
        ))
    }

    /// Partitions the network, and requests a layout change on one side.
    fn change_layout_under_a_cut(
        &mut self,
        cluster: &mut Cluster,
        fault: Fault,
        order: &[usize],
        amount: u64,
    ) -> Option<(Vec<Undo>, String)> {
        let (undo, cut) = partition(cluster, order, amount);
        let Some((_, change)) = self.change_layout(cluster, fault, order, amount) else {
            self.active.extend(undo.into_iter().map(|undo| Active {
                until: Instant::now(),
                undo,
            }));
            return None;
        };
        Some((undo, format!("{change}, under {cut}")))
    }

    /// Requests a layout change through one node. This fault needs no undo action.
    fn change_layout(
        &mut self,
        cluster: &Cluster,
        fault: Fault,
        order: &[usize],
        amount: u64,
    ) -> Option<(Vec<Undo>, String)> {
        let [by, about] = [order.first()?, order.last()?].map(|at| &cluster.nodes[*at]);
        let change = match fault {
            // At least N nodes must remain.
            Fault::Leave if self.leaver.is_some() || cluster.len() <= REPLICAS => return None,
            Fault::Leave => format!("DYNAMO.LEAVE {}", about.name),
            Fault::Weight => format!("DYNAMO.WEIGHT {} {}", about.name, 1 + amount % 3),
            // Quorums with R = W = 2 overlap for both N = 2 and N = 3.
            _ => format!("DYNAMO.REPLICAS {}", REPLICAS as u64 - amount % 2),
        };
        if !cluster.order(by.number, &change) {
            return None;
        }
        self.changing = true;
        if fault == Fault::Leave {
            self.leaver = Some(about.number);
        }
        Some((Vec::new(), format!("{change} at {}", by.name)))
    }

    fn forgetful(&mut self, node: &Node, how: &str) -> Vec<Undo> {
        node.note(how);
        self.forgot = Some(node.number);
        vec![Undo::Start(node.number)]
    }

    fn undo(&mut self, cluster: &mut Cluster, due: Instant) {
        let (over, active) = std::mem::take(&mut self.active)
            .into_iter()
            .partition(|active: &Active| active.until <= due);
        self.active = active;
        for Active { undo, .. } in over {
            self.book.fault();
            match undo {
                Undo::Mend(cut) => cluster.net.mend(cut),
                Undo::Start(node) => {
                    let node = &mut cluster.nodes[node];
                    let is_damaged = self.is_damaged && self.forgot == Some(node.number);
                    if !is_damaged
                        && node.data().exists()
                        && (!node.has_snapshot() || self.rng.chance(0.3))
                    {
                        node.take_snapshot();
                    }
                    node.start();
                }
                Undo::GoOn(node) => cluster.nodes[node].go_on(),
                Undo::Cure(sick) => sick.end(cluster),
                Undo::Free(node) => cluster.nodes[node].free_disk(),
                // If the node is unreachable, it is scrubbed at the end of the round.
                Undo::Scrub => _ = self.forgot.map(|node| cluster.nodes[node].begin_scrub()),
                Undo::Nothing => {}
            }
            self.book.fault();
        }
        self.tell_who_is_able(cluster);
    }

    /// Records which nodes can reach a quorum. With R = W = 2, one healthy peer is enough. A node that lost data votes only after
    /// it has synchronized, by rule 6 (amnesia). During a layout change the future owners, which may be any nodes, must reply
    /// too, by rule 5 (ownership change).
    fn tell_who_is_able(&self, cluster: &Cluster) {
        let busy = self.busy();
        let is_well = |node: &usize| {
            !busy.contains(node) && ![self.leaver, self.forgot].contains(&Some(*node))
        };
        let well: Vec<usize> = (0..cluster.len()).filter(is_well).collect();
        let meet =
            |a: usize, b: usize| a != b && cluster.net.is_clear(a, b) && cluster.net.is_clear(b, a);
        let needed = if self.changing { cluster.len() - 1 } else { 1 };
        let reached = |node: usize| well.iter().filter(|other| meet(node, **other)).count();
        let mut able = well.clone();
        able.retain(|node| reached(*node) >= needed);
        // Any node may own a key, so strict quorums need all nodes connected, or all but one if N = 3 and the layout is stable.
        let may_lack_one = !self.changing && self.replicas == REPLICAS;
        let lacking = (0..cluster.len())
            .filter(|_| may_lack_one)
            .map(Some)
            .chain([None]);
        let groups = lacking.map(|lacks| {
            (0..cluster.len())
                .filter(|node| Some(*node) != lacks)
                .collect::<Vec<_>>()
        });
        let is_whole = |group: &Vec<usize>| {
            group
                .iter()
                .all(|a| well.contains(a) && group.iter().all(|b| a == b || meet(*a, *b)))
        };
        let able_if_strict: Vec<usize> = groups.filter(is_whole).flatten().collect();
        self.book.set_able(&able, &able_if_strict);
    }

    /// A node whose disk was full should take writes again by itself; one that does not is restarted, and counted.
    fn revive_full_disks(&mut self, cluster: &mut Cluster) {
        let timeout = Instant::now() + DISK_RECOVERS_WITHIN;
        for node in cluster
            .nodes
            .iter_mut()
            .filter(|node| node.has_small_disk())
        {
            while !node.is_ready() {
                if Instant::now() > timeout {
                    self.restarts_for_disks += 1;
                    node.note("restarted: its disk had been full");
                    self.book.fault();
                    node.kill();
                    node.start();
                    break;
                }
                sleep(Duration::from_millis(500));
            }
        }
    }

    fn look_for_ends(&self, cluster: &mut Cluster) {
        for node in &mut cluster.nodes {
            if let Some(status) = node.ended() {
                let left = self.leaver == Some(node.number) && node.has_left();
                if !left && !node.found_no_room_to_start() && !node.gave_up_hung_disk() {
                    self.book
                        .violation(format!("{} ended by itself with {status}", node.name));
                }
                node.kill();
                if left {
                    self.book.fault();
                    node.note("left, and comes as another");
                    node.wipe();
                    node.drop_snapshot();
                }
                node.start();
            }
        }
    }

    /// Returns the nodes that are down, paused, sick or have a full disk.
    fn busy(&self) -> Vec<usize> {
        let node = |active: &Active| match active.undo {
            Undo::Start(node) | Undo::GoOn(node) | Undo::Free(node) => Some(node),
            Undo::Cure(ref sick) => Some(sick.node),
            Undo::Mend(_) | Undo::Scrub | Undo::Nothing => None,
        };
        self.active.iter().filter_map(node).collect()
    }

    fn order(&mut self, nodes: usize) -> Vec<usize> {
        let mut order: Vec<usize> = (0..nodes).collect();
        self.rng.shuffle(&mut order);
        order
    }

    fn span(&mut self, least_ms: u64, most_ms: u64) -> Duration {
        Duration::from_millis(least_ms + self.rng.below(most_ms - least_ms))
    }
}

fn partition(cluster: &mut Cluster, order: &[usize], amount: u64) -> (Vec<Undo>, String) {
    // Favour an even split, which is the most disruptive partition.
    let pattern = *PATTERNS
        .get(amount as usize % 7)
        .unwrap_or(&Pattern::Halves);
    let cut = if amount.is_multiple_of(3) {
        Cut::Reset
    } else {
        Cut::Swallow
    };
    let told = format!(
        "{pattern:?} {cut:?} {:?}",
        order.iter().map(|node| node + 1).collect::<Vec<_>>()
    );
    (
        vec![Undo::Mend(cluster.net.cut(Layer {
            ways: pattern.ways(order),
            cut,
        }))],
        told,
    )
}

/// Drops 5 to 30 % of the packets of one node or of all nodes.
fn loss(cluster: &mut Cluster, order: &[usize], amount: u64) -> (Vec<Undo>, String) {
    let part = 0.05 + 0.25 * (amount / 2) as f64 / 500.0;
    let all: Vec<Vec<usize>> = order.iter().map(|node| vec![*node]).collect();
    let (ways, whose) = match amount % 2 {
        0 => (between(&all), "everyone".to_owned()),
        _ => (
            Pattern::Alone.ways(order),
            cluster.nodes[order[0]].name.clone(),
        ),
    };
    (
        vec![Undo::Mend(cluster.net.cut(Layer {
            ways,
            cut: Cut::Lose(part),
        }))],
        format!("{part:.2} of {whose}"),
    )
}

/// Returns a clock offset in milliseconds: up to an hour, but usually far less.
fn wrong_by(amount: u64) -> i64 {
    let most = [300, 2_000, 60_000, 3_600_000][amount as usize % 4];
    let off = (amount / 8) as i64 * most / 125;
    if amount % 8 < 4 { off } else { -off }
}

//! Decides when a node is [demoted](redynamo_cluster::demotions), and when this node has recovered. See rule 25 (leadership).
//!
//! A node judges its own links, disk and clock. Whether it is unreachable or slow, a majority of the members judges.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::shared::NodeCore;
use super::watch::Liveness;
use redynamo_base::history::log_event;
use redynamo_base::id::NodeId;
use redynamo_base::sort::set_of;
use redynamo_base::timeouts;
use redynamo_cluster::fitness::is_majority_of;
use redynamo_cluster::symptoms::{ConditionTimer, CpuUse, PingDelays, is_clock_wrong};
use redynamo_cluster::{
    ClusterView, Demotion, DemotionPhase, DemotionReason, Demotions, Detector, FreeSpaceLevel,
    HealthAssessment, REPORTS_REACH,
};
use redynamo_storage::CommitTicket;

/// This node's part in choosing the coordinators.
pub struct Leadership {
    core: Arc<NodeCore>,
    liveness: Arc<Liveness>,
    /// Locked after the failure detector.
    state: Mutex<LeadershipState>,
}

#[derive(Default)]
struct LeadershipState {
    demotions: Demotions,
    /// The incarnation in which each member was last ready. Only these members are demoted for being away, so that the order in
    /// which the nodes of a cluster start does not matter.
    seen_ready: BTreeMap<NodeId, u64>,
    /// Whether this node has been ready since it started.
    was_ready: bool,
    delays: PingDelays,
    /// For each member, including this node: the members that it finds slow.
    slow: BTreeMap<NodeId, Vec<NodeId>>,
    cpu: CpuUse,
    /// How long the slower of the last two sampled writes took to be stored.
    disk_wait: Duration,
    /// The last committed ticket, while later ones wait.
    stall: ConditionTimer<CommitTicket>,
    /// The last synced ticket, while something waits for a sync.
    sync_stall: ConditionTimer<CommitTicket>,
    /// When a healthy node would have stored the large data that this one has begun to store.
    bulk_due: Duration,
    bulk_checked: Duration,
    cut_off: ConditionTimer<()>,
    /// Runs while this node's full disk keeps the other owners from deleting keys.
    full: ConditionTimer<()>,
    /// The number of this node's demotion, while it is well.
    recovery: ConditionTimer<u64>,
    /// The number of the last demotion after which this node began to catch up.
    caught_up_for: u64,
    /// The number of the last demotion of an earlier run of this node.
    restarted_after: u64,
}

/// An operator's request to move coordination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failover {
    /// This node is to coordinate only where no other owner can.
    From(NodeId),
    /// This node is to coordinate all partitions that it owns.
    To(NodeId),
    /// All nodes that are well get their usual place back.
    Reset,
}

/// Why coordination was not moved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each text says what its variant means")]
pub enum FailoverError {
    #[error("a failover needs several nodes")]
    Unsupported,
    #[error("this node reaches too few other nodes")]
    NoMajority,
    #[error("no other owner of its partitions is well and has caught up")]
    NoSuccessor,
    #[error("that node is not well, has not caught up, or owns no partition")]
    Unfit,
}

impl Leadership {
    pub(super) fn new(core: &Arc<NodeCore>, liveness: &Arc<Liveness>) -> Arc<Leadership> {
        Arc::new(Leadership {
            core: core.clone(),
            liveness: liveness.clone(),
            state: Mutex::default(),
        })
    }

    /// Returns what to add to a ping to `peer`, or to the response to its ping; `None` if it is not a member.
    pub(super) fn assessment_to_send(&self, peer: NodeId) -> Option<HealthAssessment> {
        let takes_part = |view: &ClusterView| view.has_demotions() && view.is_member(peer);
        if !takes_part(&self.core.view()) {
            return None;
        }
        let (now, used) = (self.liveness.now(), self.core.env.cpu_time());
        let mut state = self.state.lock();
        Some(HealthAssessment {
            is_busy: state.cpu.record_and_check_busy(now, used),
            disk_wait_ms: state.disk_wait.as_millis() as u64,
            slow: state.slow.get(&self.core.me).cloned().unwrap_or_default(),
            demotions: state.demotions.clone(),
        })
    }

    /// Records a peer's assessment. `round_trip` is given if it came in response to a ping.
    pub(super) fn note_assessment(
        &self,
        peer: NodeId,
        assessment: HealthAssessment,
        round_trip: Option<Duration>,
    ) {
        let (now, timeout) = (self.liveness.now(), self.core.options.failure_timeout);
        let mut state = self.state.lock();
        let (is_busy, disk_wait) = if self.large_data_explains_delays(&mut state, now) {
            (true, Duration::ZERO)
        } else {
            (
                assessment.is_busy,
                Duration::from_millis(assessment.disk_wait_ms),
            )
        };
        state.demotions.merge(&assessment.demotions);
        state.slow.insert(peer, assessment.slow);
        if let Some(took) = round_trip {
            let sent = now.saturating_sub(took);
            let disk_delay = disk_wait.saturating_sub(timeouts::node::usual_disk_wait(timeout));
            state
                .delays
                .record_ping(peer, (took, is_busy), disk_delay, sent, timeout);
        }
    }

    /// Records a ping that got no response in time. Late responses to other requests may keep such a peer live, and no load excuses it.
    pub(super) fn note_ping_timeout(&self, peer: NodeId) {
        let (now, timeout) = (self.liveness.now(), self.core.options.failure_timeout);
        let mut state = self.state.lock();
        if !self.large_data_explains_delays(&mut state, now) {
            state
                .delays
                .record_timeout(peer, now.saturating_sub(timeout), timeout);
        }
    }

    /// Samples how long writes wait for this node's disk, so that peers can tell if it is slow.
    pub(super) async fn disk_wait_sampling_loop(self: Arc<Self>) {
        let (timeout, mut suspect_until) = (self.core.options.failure_timeout, Instant::now());
        let mut former = Duration::ZERO;
        while !self.core.is_stopping() {
            if !self.core.view().is_sole_member() {
                // A sample at a random moment sees only the rest of a wait, or an idle disk, and so can miss a slow one.
                if Instant::now() < suspect_until {
                    self.wait_for_next_store_write().await;
                }
                let waited = self.measure_disk_wait().await;
                // A write that joins a batch late hardly waits, so one short sample does not clear a disk.
                self.state.lock().disk_wait = waited.max(std::mem::replace(&mut former, waited));
                if waited > timeouts::node::usual_disk_wait(timeout) {
                    suspect_until = Instant::now() + timeout;
                }
            }
            sleep(timeouts::node::ping_sample(timeout)).await;
        }
    }

    /// Returns for how long the writes submitted so far were seen to be uncommitted. The time until this task is woken would also
    /// include its wait for a busy thread.
    async fn measure_disk_wait(&self) -> Duration {
        let committer = self.core.replica().committer();
        let (interval, _) = timeouts::node::next_write(self.core.options.failure_timeout);
        let (last, began, mut waited) =
            (committer.last_submitted(), Instant::now(), Duration::ZERO);
        loop {
            let elapsed = began.elapsed();
            if committer.committed() >= last || committer.has_failed() {
                return waited;
            }
            waited = elapsed;
            sleep(interval).await;
        }
    }

    /// Returns when a write is submitted, or none has come for a while. It polls, so that writes pay nothing for it.
    async fn wait_for_next_store_write(&self) {
        let committer = self.core.replica().committer();
        let (interval, limit) = timeouts::node::next_write(self.core.options.failure_timeout);
        let (before, began) = (committer.last_submitted(), Instant::now());
        while committer.last_submitted() == before && began.elapsed() < limit {
            sleep(interval).await;
        }
    }

    /// Pings and writes may wait behind the data of a large command, but only for as long as its size explains: a sick node never
    /// finishes it.
    fn large_data_explains_delays(&self, state: &mut LeadershipState, now: Duration) -> bool {
        let bytes = self.core.replica().committer().take_bulk_bytes();
        // Counted from now, a trickle of data would excuse every check.
        let since = std::mem::replace(&mut state.bulk_checked, now);
        let due = since + timeouts::node::slowest_transfer(bytes);
        state.bulk_due = state.bulk_due.max(due);
        let progress = self.core.executor.progress_tracker();
        now < state.bulk_due && progress.extended_deadline(None).is_some()
    }

    /// Demotes the members that have become sick, and advances this node's own demotion. Returns all demotions.
    pub(super) fn update_demotions(&self, detector: &Detector, now: Duration) -> Demotions {
        let (view, mut state) = (self.core.view(), self.state.lock());
        state.demotions.retain(|node| view.is_member(node));
        let has_large_work = self.large_data_explains_delays(&mut state, now);
        if !view.has_demotions() {
            return Demotions::default();
        }
        let mut review = DemotionReview {
            core: &self.core,
            view: &view,
            detector,
            now,
            live: Vec::new(),
            state: &mut state,
        };
        review.update_live_and_slow_peers();
        review.demote_faulty_peers();
        review.update_own_demotion(has_large_work);
        state.demotions.clone()
    }

    /// Changes the demotions as an operator asks. The caller must then update the view and ping the peers.
    pub(super) fn apply_failover(&self, failover: Failover) -> Result<(), FailoverError> {
        let view = self.core.view();
        if !view.has_demotions() {
            return Err(FailoverError::Unsupported);
        }
        if !view.is_member_majority_live() {
            return Err(FailoverError::NoMajority);
        }
        let is_well = |node: &NodeId| {
            view.can_coordinate(*node) && view.active_demotion_reason(*node).is_none()
        };
        let well: Vec<NodeId> = view.nodes.keys().copied().filter(is_well).collect();
        let co_owners = |node: NodeId| {
            let owners = view.ring.partitions().iter().map(|at| view.ring.owners(at));
            let mut shared = set_of(
                owners
                    .filter(|owners| owners.contains(&node))
                    .flat_map(|owners| owners.iter().copied()),
            );
            shared.retain(|other| *other != node && well.contains(other));
            Vec::from_iter(shared)
        };
        let (now_ms, demotions) = (self.core.env.now_ms(), &mut self.state.lock().demotions);
        match failover {
            Failover::From(node) if co_owners(node).is_empty() => {
                return Err(FailoverError::NoSuccessor);
            }
            // A sick node is already last, and must stay marked as sick.
            Failover::From(node) if view.active_demotion_reason(node).is_some() => {}
            Failover::From(node) => demotions.demote(&[node], DemotionReason::Request, now_ms),
            Failover::To(node)
                if !well.contains(&node) || view.ring.layout().share(node).owned == 0 =>
            {
                return Err(FailoverError::Unfit);
            }
            Failover::To(node) => {
                demotions.advance_to_phase(node, DemotionPhase::Lifted);
                demotions.demote(&co_owners(node), DemotionReason::Request, now_ms);
            }
            Failover::Reset => well
                .iter()
                .for_each(|node| demotions.advance_to_phase(*node, DemotionPhase::Lifted)),
        }
        Ok(())
    }
}

/// One pass over the evidence.
struct DemotionReview<'a> {
    core: &'a NodeCore,
    /// The members and the layout. Liveness comes from `detector`, which is more recent.
    view: &'a ClusterView,
    detector: &'a Detector,
    now: Duration,
    /// The peers that respond.
    live: Vec<NodeId>,
    state: &'a mut LeadershipState,
}

impl DemotionReview<'_> {
    fn update_live_and_slow_peers(&mut self) {
        let (me, state) = (self.core.me, &mut *self.state);
        let is_live = |node: &NodeId| *node != me && self.detector.is_live(*node, self.now);
        self.live = self.view.nodes.keys().copied().filter(is_live).collect();
        for (node, standing) in &self.view.nodes {
            if self.live.contains(node) && self.detector.health(*node).ready {
                state.seen_ready.insert(*node, standing.member.incarnation);
            }
        }
        state.delays.retain(|peer| self.live.contains(&peer));
        state.slow.retain(|peer, _| self.live.contains(peer));
        let timeout = self.core.options.failure_timeout;
        let slow = state.delays.slow_among(&self.live, timeout);
        state.slow.insert(me, slow);
    }

    /// Demotes each peer that a majority of the members, including this node, misses or finds slow.
    fn demote_faulty_peers(&mut self) {
        let (now_ms, timeout) = (self.core.env.now_ms(), self.core.options.failure_timeout);
        let demotions = &self.state.demotions;
        let is_overloaded = demotions.slowness_follows_coordinator_role(now_ms, timeout);
        for peer in self.core.peer_ids() {
            if self.state.demotions.active_demotion_reason(peer).is_some() {
                continue;
            }
            if let Some(reason) = self.reason_to_demote_absent_peer(peer)
                && self.is_majority(1 + self.count_unavailable_reports(peer))
            {
                self.demote(peer, reason);
            } else if !is_overloaded
                && self.member_reports_slow(self.core.me, peer)
                && self.is_majority(1 + self.count_slow_reports(peer))
            {
                self.demote(peer, DemotionReason::Slow);
            }
        }
    }

    /// Returns why a peer that was ready is away. One that has not restarted says so itself if it is no longer ready: its reports
    /// may overtake each other, so an old one proves nothing.
    fn reason_to_demote_absent_peer(&self, peer: NodeId) -> Option<DemotionReason> {
        let was_ready_in = *self.state.seen_ready.get(&peer)?;
        let has_restarted = self.view.nodes.get(&peer)?.member.incarnation > was_ready_in;
        if self.live.contains(&peer) {
            (has_restarted && !self.detector.health(peer).ready).then_some(DemotionReason::NotReady)
        } else {
            Some(DemotionReason::Unreachable)
        }
    }

    fn update_own_demotion(&mut self, has_large_work: bool) {
        if self
            .core
            .executor
            .step_engine()
            .consensus()
            .take_far_behind_flag()
        {
            self.core.request_catch_up();
        }
        let (me, is_ready) = (self.core.me, self.core.is_ready());
        let (ailment, own) = (
            self.reason_to_demote_self(has_large_work),
            self.state.demotions.get(me),
        );
        // Disks often fill together, and then the others' reports of free space are about to change.
        let is_in_the_way = self.is_full_and_ahead_of_owners_with_space().then_some(());
        let full_for = self
            .state
            .full
            .update_time_in_state(is_in_the_way, self.now);
        let must_yield = full_for >= Some(self.core.options.failure_timeout);
        match (ailment, own) {
            (Some(reason), _) if own.and_then(Demotion::active_demotion_reason) != ailment => {
                self.demote(me, reason)
            }
            (Some(_), _) => {}
            (None, _) if must_yield => self.demote(me, DemotionReason::NotReady),
            (None, Some(own)) if own.phase == DemotionPhase::Sick => {
                self.recover_from_demotion(own)
            }
            (None, _) if !is_ready && self.state.was_ready => {
                self.demote(me, DemotionReason::NotReady)
            }
            (None, Some(own)) if own.phase == DemotionPhase::Recovered => {
                self.fail_back_after_probation(own)
            }
            (None, _) => {}
        }
        self.state.was_ready |= is_ready;
        if !self.view.all_support(REPORTS_REACH) {
            self.state.demotions.clear_reports();
        } else if self.state.demotions.active_demotion_reason(me) == Some(DemotionReason::CutOff) {
            let unreached = self.unreached_peers();
            self.state.demotions.report_unreached(me, unreached);
        }
    }

    /// Returns the fault that this node notices in itself, if any.
    fn reason_to_demote_self(&mut self, has_large_work: bool) -> Option<DemotionReason> {
        let (options, committer) = (&self.core.options, self.core.replica().committer());
        let committed = committer.committed();
        let waits = committer.last_submitted() > committed && !committer.has_failed();
        let stalled = self
            .state
            .stall
            .update_time_in_state(waits.then_some(committed), self.now);
        let syncs = self
            .core
            .executor
            .step_engine()
            .consensus()
            .awaits_disk_sync();
        let synced = syncs.then(|| committer.synced());
        let stalled = stalled.max(self.state.sync_stall.update_time_in_state(synced, self.now));
        // Large data that arrives later does not make a stalled disk well.
        let was_stalled = self.state.demotions.active_demotion_reason(self.core.me)
            == Some(DemotionReason::StalledDisk);
        let stalled = stalled.filter(|_| was_stalled || !has_large_work);
        let is_cut_off = self.is_cut_off_from_owner_majority();
        let cut_off = self
            .state
            .cut_off
            .update_time_in_state(is_cut_off.then_some(()), self.now);
        let peers = self.view.nodes.keys();
        let ahead_ms: Vec<i64> = peers
            .filter_map(|it| self.detector.clock_offset_ms(*it))
            .collect();
        let skew_ms = options.max_skew.as_millis() as u64;
        // A node without a successor stops without resigning, and then refuses writes.
        if self.core.has_resigned() || self.core.is_stopping() {
            Some(DemotionReason::Stopping)
        } else if is_clock_wrong(&ahead_ms, self.view.nodes.len(), skew_ms) {
            Some(DemotionReason::WrongClock)
        } else if stalled >= Some(timeouts::node::stalled_disk(options.failure_timeout)) {
            Some(DemotionReason::StalledDisk)
        } else if cut_off >= Some(timeouts::node::cut_off(options.failure_timeout)) {
            Some(DemotionReason::CutOff)
        } else {
            None
        }
    }

    /// Returns whether this node coordinates with a full disk, although a majority of the owners could store deletions. That happens
    /// when none of them is ready. Without such a majority no successor could take over, so the node stays, and serves reads.
    fn is_full_and_ahead_of_owners_with_space(&self) -> bool {
        if self.core.health().room != FreeSpaceLevel::Full {
            return false;
        }
        let (view, me) = (self.view, self.core.me);
        let stores = |node| {
            let health = self.detector.health(node);
            self.live.contains(&node) && health.votes && health.room != FreeSpaceLevel::Full
        };
        let place = |node| Demotion::owner_sort_key(self.state.demotions.get(node));
        let would_succeed = |node: &NodeId| stores(*node) && place(*node) >= place(me);
        let coordinated = view
            .partitions()
            .filter(|at| view.coordinator(*at) == Some(me));
        let mut groups = coordinated.map(|at| view.epoch.owner_sets(at));
        groups.any(|owners| is_majority_of(owners, stores) && owners[0].iter().any(would_succeed))
    }

    /// Returns the peers that would not confirm a write of this node.
    fn unreached_peers(&self) -> Vec<NodeId> {
        let confirms = |node: &NodeId| {
            self.live.contains(node)
                && self.detector.health(*node).votes
                && self.state.demotions.active_demotion_reason(*node)
                    != Some(DemotionReason::StalledDisk)
        };
        let peers = self.view.nodes.keys().filter(|it| **it != self.core.me);
        peers.copied().filter(|it| !confirms(it)).collect()
    }

    /// Returns whether this node lacks a majority of some partition's owners only because of its own links: enough of them ping
    /// it, or respond to a third node.
    fn is_cut_off_from_owner_majority(&self) -> bool {
        let view = self.view;
        if self.live.len() + 1 == view.nodes.len() || !self.state.was_ready {
            return false;
        }
        let unreached = self.unreached_peers();
        let is_reached = |node| view.is_member(node) && !unreached.contains(&node);
        let is_running = |node| {
            let is_relayed = view.next_hop(node) != node;
            is_reached(node)
                || !self.live.contains(&node)
                    && self
                        .detector
                        .is_alive_but_unreachable(node, is_relayed, self.now)
        };
        let owned = view.partitions().filter(|at| view.owns(*at));
        let mut groups = owned.map(|at| view.epoch.owner_sets(at));
        groups
            .any(|owners| !is_majority_of(owners, is_reached) && is_majority_of(owners, is_running))
    }

    /// Catches up on what this node missed while it was sick, and ends the sickness once no peer sees a fault.
    fn recover_from_demotion(&mut self, Demotion { number, reason, .. }: Demotion) {
        let me = self.core.me;
        if !self.state.was_ready {
            (self.state.restarted_after, self.state.caught_up_for) = (number, number);
        }
        let missed_writes = matches!(
            reason,
            DemotionReason::Unreachable | DemotionReason::CutOff | DemotionReason::StalledDisk
        );
        if std::mem::replace(&mut self.state.caught_up_for, number) != number && missed_writes {
            self.core.request_catch_up();
        }
        // A single broken link does not keep a node sick, but it does keep it from getting its role back.
        let complaints = self
            .count_unavailable_reports(me)
            .max(self.count_slow_reports(me));
        let is_well = self.core.is_ready() && self.is_majority(1 + self.live.len() - complaints);
        let well_for = self
            .state
            .recovery
            .update_time_in_state(is_well.then_some(number), self.now);
        // The demotion of a slow node can reach it before the complaints that caused it. And a peer that still complains would
        // demote this node again, until it has heard that the others no longer do.
        let is_settled = reason != DemotionReason::Slow && complaints == 0
            || well_for >= Some(self.core.options.failure_timeout);
        if is_well && is_settled {
            log_event!(info, Node, "This node is well again");
            self.state
                .demotions
                .advance_to_phase(me, DemotionPhase::Recovered);
        }
    }

    /// Gives this node its usual place back once it has been well for long enough, if that spreads the load.
    fn fail_back_after_probation(&mut self, own: Demotion) {
        let (me, number) = (self.core.me, own.number);
        let is_well = self.core.is_ready()
            && self.count_unavailable_reports(me) + self.count_slow_reports(me) == 0
            && self.is_majority(1 + self.live.len());
        let well_for = self
            .state
            .recovery
            .update_time_in_state(is_well.then_some(number), self.now);
        // A restart mends most faults, so the first one needs no probation.
        let strikes = match own.reason {
            DemotionReason::Request => return,
            DemotionReason::Stopping => 0,
            _ => own
                .failures
                .saturating_sub((self.state.restarted_after == number).into()),
        };
        let probation = timeouts::node::probation(self.core.options.failure_timeout, strikes);
        if well_for >= Some(probation) && self.view.normally_coordinates_some_not_all(me) {
            self.state
                .demotions
                .advance_to_phase(me, DemotionPhase::Lifted);
        }
    }

    fn demote(&mut self, node: NodeId, reason: DemotionReason) {
        let (name, phrase) = (self.core.name_of(node), reason.description());
        if reason != DemotionReason::Stopping {
            log_event!(
                warn,
                Node,
                "Node {name} ({node}) {phrase}: it coordinates only where no other node can"
            );
        }
        let now_ms = self.core.env.now_ms();
        self.state.demotions.demote(&[node], reason, now_ms);
    }

    fn is_majority(&self, member_count: usize) -> bool {
        member_count > self.view.nodes.len() / 2
    }

    /// Counts the live peers, other than `node`, that report `node` as unreachable or not ready.
    fn count_unavailable_reports(&self, node: NodeId) -> usize {
        let misses = |peer: &&NodeId| {
            **peer != node && self.detector.reports_unavailable(**peer, node, self.now)
        };
        self.live.iter().filter(misses).count()
    }

    fn count_slow_reports(&self, node: NodeId) -> usize {
        let peers = self.live.iter();
        peers
            .filter(|peer| self.member_reports_slow(**peer, node))
            .count()
    }

    fn member_reports_slow(&self, member: NodeId, node: NodeId) -> bool {
        let slow = self.state.slow.get(&member);
        slow.is_some_and(|slow| slow.contains(&node))
    }
}

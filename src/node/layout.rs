//! This node's role in layout changes: it reports its progress, pulls its new partitions, and proposes the changes that operators
//! request (see [`redynamo_cluster::change`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::membership::Members;
use super::shared::NodeCore;
use super::watch::Liveness;
use redynamo_base::id::{Db, NodeId, Partition};
use redynamo_base::metrics;
use redynamo_base::timeouts;
use redynamo_cluster::view::OwnershipEpoch;
use redynamo_cluster::{
    LayoutEditTarget, Member, MemberState, Membership, Placement, ProposalError,
};
use redynamo_replication::repair::sync::{PullResult, SyncVolume};
use redynamo_replication::shared::throttle::WorkPriority;
use redynamo_replication::step::consensus::takeover;
use redynamo_ring::Layout;

/// The interval at which a layout change in progress is checked or retried, unless a notification arrives sooner.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The polling interval while no layout change is in progress.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of partitions pulled between two progress reports to peers.
const PARTITIONS_PER_REPORT: usize = 16;
/// The maximum number of peers that are notified of a membership change directly.
const MAX_NOTIFIED_PEERS: usize = 8;

/// Why an operator's change of the layout is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// This node has not caught up, so it may not know of a layout change that other nodes have started.
    #[error("this node has not caught up with the others yet")]
    NotCaughtUp,
    /// This node has just started, and does not know yet which peers are live.
    #[error("this node has not yet checked which nodes are up")]
    LivenessUnknown,
    /// The staged changes would leave no member with a positive weight.
    #[error("no node would be left to own the data")]
    NoOwnersLeft,
    /// There are no staged changes to commit.
    #[error("nothing is staged")]
    NothingStaged,
    /// The node to be changed is unknown, or was removed.
    #[error("no such member")]
    NotPresent,
    /// The node to be removed is unknown, or was removed.
    #[error("there is no member {0}")]
    NoMember(NodeId),
    /// The node to be removed still runs.
    #[error("node {name} ({id}) is live: use 'redynamo leave', or stop it first")]
    Live { name: String, id: NodeId },
    /// The node to be replaced has no place in the layout.
    #[error("the node to be replaced owns nothing: name the dead node first, then the new one")]
    NothingToReplace,
    /// The replacement is unknown, leaving or removed.
    #[error("the replacement node is not a member")]
    NoReplacement,
    /// The staged edits could not be proposed as a new layout.
    #[error(transparent)]
    Proposal(#[from] ProposalError),
}

/// An operator's request to change the layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayoutRequest {
    /// Adds a member to the layout, or changes its weight or zone. Omitted values default to the member's own.
    Join {
        node: NodeId,
        /// The member's relative share of the data; 0 for no data.
        weight: Option<u32>,
        zone: Option<String>,
    },
    /// Changes a member's failure zone, even if the member is not in the layout yet.
    Zone { node: NodeId, zone: String },
    /// Makes a member hand off all its data and shut down.
    Leave(NodeId),
    /// Removes a permanently failed member, and assigns its position in the layout to another member.
    Replace { gone: NodeId, by: NodeId },
    /// Removes a permanently failed member.
    Remove(NodeId),
    /// Removes several permanently failed members atomically.
    RemoveAll(BTreeSet<NodeId>),
    /// Sets the default replication factor N.
    Replicas(u8),
    /// Sets the replication factor of one database; `None` restores the default.
    ReplicasOf(Db, Option<u8>),
}

/// This node's transfer progress in the latest layout change that assigned it new partitions.
#[derive(Debug, Clone, Copy, Default)]
pub struct LayoutTransfer {
    /// The version of the target layout; 0 before the first transfer.
    pub version: u64,
    /// The number of partitions pulled completely.
    pub partitions: usize,
    /// The amount of data received, including that of unfinished partitions.
    pub brought: SyncVolume,
}

impl LayoutTransfer {
    fn begin(&mut self, version: u64) {
        if self.version != version {
            *self = LayoutTransfer {
                version,
                ..LayoutTransfer::default()
            };
        }
    }
}

/// Carries out layout changes on this node, including their partition transfers.
pub struct LayoutChanges {
    core: Arc<NodeCore>,
    liveness: Arc<Liveness>,
    members: Arc<Members>,
    transfer: Mutex<LayoutTransfer>,
    /// The version of the layout whose partitions are being transferred, and the start time.
    pulling: Mutex<Option<(u64, Instant)>>,
}

impl LayoutChanges {
    pub(super) fn new(
        core: &Arc<NodeCore>,
        liveness: &Arc<Liveness>,
        members: &Arc<Members>,
    ) -> Arc<LayoutChanges> {
        Arc::new(LayoutChanges {
            core: core.clone(),
            liveness: liveness.clone(),
            members: members.clone(),
            transfer: Mutex::default(),
            pulling: Mutex::default(),
        })
    }

    /// Advances layout changes until the node stops.
    pub(super) async fn layout_change_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            let pause = if self.advance_and_check_in_progress() {
                CHANGE_POLL_INTERVAL
            } else {
                IDLE_POLL_INTERVAL
            };
            let _ = timeout(pause, self.core.layout_due.notified()).await;
        }
    }

    /// Publishes this node's progress, and advances the layout change if possible. Returns whether a change is in progress.
    fn advance_and_check_in_progress(self: &Arc<Self>) -> bool {
        let mut membership = self.members.lock();
        self.note_transfer_start(&membership);
        let changing = membership.layouts.change_in_progress().is_some();
        if !membership.is_current_member(self.core.me) {
            return false;
        }
        let founded = self.freeze_initial_layout_if_due(&mut membership);
        if membership.has_provisional_layout() {
            return false;
        }
        let drained = changing
            && self.view_matches_membership(&membership)
            && self.members.are_old_epoch_commands_done()
            // A removed node that is unaware of the new layout could still use a read lease to serve stale reads.
            && !self.core.executor.given_leases().may_have_unexpired_leases();
        let before = membership.active_layout().version();
        let news = founded
            | membership.advance_layout_change(self.core.me, drained)
            | self.auto_apply_joins_and_leaves(&mut membership);
        if !news {
            return changing;
        }
        let version = membership.active_layout().version();
        if version > before {
            tracing::info!("Layout {version} is in force");
        }
        if !membership.is_current_member(self.core.me) {
            self.leave_cluster();
            return false;
        }
        self.members.store_membership(&membership);
        drop(membership);
        self.publish_membership();
        true
    }

    /// Freezes the layout once the cluster holds its first data. From then on only a layout change
    /// replaces it, and a new node owns nothing until it has pulled its partitions. Returns whether
    /// this call froze it.
    pub(super) fn freeze_initial_layout_if_due(&self, membership: &mut Membership) -> bool {
        let founds = membership.has_provisional_layout()
            && self.core.holds_data()
            && membership.current_members().count() > 1;
        if founds {
            membership.freeze_layout(membership.active_layout());
        }
        founds
    }

    /// Notifies the peers that this node has left the cluster, and shuts it down. The departure is not stored locally, so if the
    /// node restarts before any peer has learned of it, the node repeats this procedure.
    fn leave_cluster(self: &Arc<Self>) {
        let this = self.clone();
        self.core.spawn(async move {
            while !this.core.is_stopping() {
                let others = this.core.live_peers_except(this.core.me);
                let informed = this.members.exchange_members_with_all(others).await;
                if !informed.is_empty() {
                    this.drain_client_commands().await;
                    return this.members.leave();
                }
                sleep(CHANGE_POLL_INTERVAL).await;
            }
        });
    }

    /// Whether a client command needs this node to stay a member. Peers accept two-phase commit requests only from members, and only
    /// members receive the progress reports that extend the timeout of a long operation.
    fn has_commands_blocking_leave(&self) -> bool {
        let executor = &self.core.executor;
        executor
            .step_engine()
            .two_phase()
            .is_driving_two_phase_commit()
            || executor.in_flight_budget().shares() > 0
                && executor
                    .progress_tracker()
                    .extended_deadline(None)
                    .is_some()
    }

    /// Waits until no client command is in progress, for at most the peer timeout.
    async fn drain_client_commands(&self) {
        let finished = self.core.executor.in_flight_budget().until_unused();
        let _ = timeout(self.core.options.peer_timeout, finished).await;
    }

    /// Whether the current cluster view reflects the partition ownership in `membership`.
    fn view_matches_membership(&self, membership: &Membership) -> bool {
        let view = self.core.view();
        OwnershipEpoch::new(membership.current_owners(), Some(&view.epoch)) == *view.epoch
    }

    /// Makes the changes that need no operator: entering the layout after joining, completing a departure, and taking removed
    /// members out of the layout. Returns whether the membership changed.
    fn auto_apply_joins_and_leaves(&self, membership: &mut Membership) -> bool {
        if membership.layouts.change_in_progress().is_some() || !self.core.is_ready() {
            return false;
        }
        let Some(own) = membership.members.get(&self.core.me).cloned() else {
            return false;
        };
        let latest = membership.latest_layout();
        let has_place = latest.member(self.core.me).is_some();
        if membership.state_of(&own) == MemberState::Leaving
            && !has_place
            // Until then this node may stand in for an owner, and acknowledge a write that it would take with it.
            && self.view_matches_membership(membership)
            && self.members.are_old_epoch_commands_done()
            && self.holds_no_regions_or_hints()
        {
            return !self.has_commands_blocking_leave() && membership.remove(self.core.me);
        }
        let mut news = false;
        if own.state == MemberState::Up && !has_place && !membership.has_staged_edit(self.core.me) {
            let Member { weight, zone, .. } = own;
            membership.stage_placement(self.core.me, Some(Placement { weight, zone }));
            news = true;
        }
        let staged = membership.staged_edits();
        let removed = |id: &NodeId| !membership.is_current_member(*id);
        // This node joins the layout only after the peers know its health. Otherwise they would count it as unavailable, and find
        // too few of the new owners for a quorum.
        let has_met = self.liveness.now()
            >= timeouts::node::first_contact(self.core.options.failure_timeout)
            && !self.core.is_isolated();
        let takes_place = !has_place
            && !self.core.options.joins_staged
            && has_met
            && self.liveness.is_seen_live_over_working_links();
        let joins = |id: &NodeId| *id == self.core.me && takes_place;
        let due = |subject: &LayoutEditTarget| matches!(subject, LayoutEditTarget::Member(id) if removed(id) || joins(id));
        let due: Vec<LayoutEditTarget> = staged.into_iter().filter(due).collect();
        if !due.is_empty()
            && let Ok(next) = membership.propose_layout_change(&due)
        {
            log_proposal(&next);
            news = true;
        }
        news
    }

    /// Whether this node has handed off all its regions and hints.
    fn holds_no_regions_or_hints(&self) -> bool {
        let hints = self.core.replica().hints().stats();
        // The intent of a step on stand-ins is the only record of its writes until it is delivered.
        let intents = self.core.replica().intents().all();
        hints.values().all(|kept| kept.count == 0)
            && intents.iter().all(|it| it.id.needs_majority())
            && self.core.stored_regions_except(|_| false).is_empty()
    }

    /// Applies a changed membership to the view, notifies peers, and wakes the layout loop.
    fn publish_membership(self: &Arc<Self>) {
        self.members.refresh_view(true);
        self.send_membership_to_peers();
        self.core.layout_due.notify_one();
    }

    /// Sends the membership to up to [`MAX_NOTIFIED_PEERS`] live peers. The others learn of it through pings.
    pub(super) fn send_membership_to_peers(self: &Arc<Self>) {
        let me = self.core.me;
        for peer in self.core.random_live_peers(me, MAX_NOTIFIED_PEERS) {
            let this = self.clone();
            self.core.spawn(async move {
                this.members.try_exchange_members(peer).await;
            });
        }
    }

    /// Pulls the partitions that layout changes assign to this node.
    pub(super) async fn partition_transfer_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            let work = {
                let membership = self.members.lock();
                let wanted = membership.partitions_to_pull(self.core.me);
                // Usually there is nothing to pull, so compute the layout only when needed.
                (!wanted.is_empty()).then(|| (membership.latest_layout(), wanted))
            };
            let trusted = self.core.replica().identity().is_actor_confirmed()
                && !self.core.replica().identity().is_amnesiac();
            let went_on = match work {
                Some((next, wanted)) if trusted => self.pull_new_partitions(&next, wanted).await,
                _ => false,
            };
            if !went_on {
                let _ = timeout(CHANGE_POLL_INTERVAL, self.core.transfer_due.notified()).await;
            }
        }
    }

    /// Pulls newly assigned partitions from all their owners. Returns whether this call completed all of them.
    async fn pull_new_partitions(
        self: &Arc<Self>,
        target: &Layout,
        sources: BTreeMap<Partition, Vec<NodeId>>,
    ) -> bool {
        let sources: Vec<(Partition, Vec<NodeId>)> = sources.into_iter().collect();
        self.transfer.lock().begin(target.version());
        let mut all = true;
        for group in sources.chunks(PARTITIONS_PER_REPORT) {
            let mut responders: BTreeMap<Partition, usize> = BTreeMap::new();
            // Pull each partition from its owners in turn. The owner asked first sends the most data, so vary it by partition to
            // spread the load.
            let rounds = group.iter().map(|(_, owners)| owners.len()).max();
            for round in 0..rounds.unwrap_or_default() {
                let mut peers: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
                for (partition, owners) in group.iter().filter(|(_, owners)| round < owners.len()) {
                    let at = (usize::from(partition.0) + round) % owners.len();
                    peers.entry(owners[at]).or_default().push(*partition);
                }
                let pulls = peers.iter().map(|(peer, some)| self.pull_from(*peer, some));
                for pulled in join_all(pulls).await {
                    metrics::TRANSFERRED_ROWS.add(pulled.brought.rows);
                    self.transfer.lock().brought += pulled.brought;
                    let votes = pulled.partitions.into_iter().filter(|_| pulled.votes);
                    votes.for_each(|partition| *responders.entry(partition).or_default() += 1);
                }
            }
            let whole = |(at, owners): &&(Partition, Vec<NodeId>)| {
                responders.get(at).copied().unwrap_or(0) == owners.len()
            };
            let whole: Vec<Partition> = group.iter().filter(whole).map(|(at, _)| *at).collect();
            // Report success only if every partition of the group was pulled and new progress was recorded. Otherwise, with no
            // owner left to pull from, the caller would retry without pausing.
            all &= self.record_copied_partitions(target, &whole) && whole.len() == group.len();
        }
        all
    }

    /// Pulls the intents and rows of partitions from an owner, and the terms that it has granted.
    async fn pull_from(&self, owner: NodeId, partitions: &[Partition]) -> PullResult {
        let executor = &self.core.executor;
        let syncs = executor.anti_entropy_puller();
        let has_intents = takeover::try_copy_fences_and_intents(
            executor.step_engine().consensus(),
            owner,
            partitions,
        )
        .await;
        let mut pulled = syncs
            .sync_with(owner, partitions, WorkPriority::Repair)
            .await;
        pulled.votes &= has_intents;
        if pulled.votes && !pulled.partitions.is_empty() {
            let terms = executor.terms();
            pulled.votes = terms.adopt_peer_terms_if_voting(owner, partitions).await == Some(true);
        }
        pulled
    }

    /// Records in the membership that this node has copied `partitions` for the layout `target`, and notifies its peers. Returns
    /// whether the membership changed.
    fn record_copied_partitions(
        self: &Arc<Self>,
        target: &Layout,
        partitions: &[Partition],
    ) -> bool {
        let mut membership = self.members.lock();
        // The partitions were pulled for the layout `target`. Record nothing if another proposed layout has replaced it
        // meanwhile.
        let is_same = *membership.latest_layout() == *target;
        if !is_same
            || partitions.is_empty()
            || !membership.add_copied_partitions(self.core.me, partitions)
        {
            return false;
        }
        self.members.store_membership(&membership);
        drop(membership);
        metrics::TRANSFERRED_PARTITIONS.add(partitions.len() as u64);
        self.transfer.lock().partitions += partitions.len();
        self.publish_membership();
        true
    }

    /// Stages an operator's layout request, and starts the change if `commit` is set.
    ///
    /// # Errors
    /// An error changes nothing, except that the request stays staged after a [`LayoutError::Proposal`].
    pub fn stage_edit(
        self: &Arc<Self>,
        edit: &LayoutRequest,
        commit: bool,
    ) -> Result<(), LayoutError> {
        // Removing a member always takes effect: it leaves the layout automatically, even if proposing the new layout fails
        // below.
        let is_sure = matches!(edit, LayoutRequest::Remove(_) | LayoutRequest::RemoveAll(_));
        // Allow a removal even if this node has not caught up, since it may be unable to until the dead member is removed.
        if is_sure {
            self.check_liveness_known()?;
        } else {
            self.check_caught_up()?;
        }
        let commits = commit && (!is_sure || self.check_caught_up().is_ok());
        let proposed = self.update_membership(|next| {
            next.freeze_layout(next.active_layout());
            let subjects = self.stage_edit_in(next, edit)?;
            let has_owners = |edits: &[LayoutEditTarget]| {
                let planned = next.plan_layout(edits);
                planned.members().iter().any(|member| member.weight > 0)
            };
            // Some member must keep a non-zero weight, or no node would own the data. Check this with all staged edits applied.
            // For a member's removal, it is enough that this holds after the removal alone, since the other edits may be waiting
            // for it.
            if !(has_owners(&next.staged_edits()) || is_sure && has_owners(&subjects)) {
                return Err(LayoutError::NoOwnersLeft);
            }
            // Stage the edit and start its layout change in one membership update. Otherwise the automatic removal of a replaced
            // member could start its own layout change in between.
            Ok(if commits && !subjects.is_empty() {
                propose_layout(next, &subjects)
            } else {
                Ok(())
            })
        })?;
        if is_sure { Ok(()) } else { proposed }
    }

    /// Previews a layout edit: returns the resulting membership, and the members or replication factors that it changes.
    pub fn preview_edit(
        &self,
        edit: &LayoutRequest,
    ) -> Result<(Membership, Vec<LayoutEditTarget>), LayoutError> {
        let mut next = self.members.membership();
        next.freeze_layout(next.active_layout());
        let subjects = self.stage_edit_in(&mut next, edit)?;
        Ok((next, subjects))
    }

    /// Starts the staged layout changes selected by `targets`, or all staged changes if `targets` is empty.
    pub fn commit(self: &Arc<Self>, targets: &[LayoutEditTarget]) -> Result<(), LayoutError> {
        self.check_caught_up()?;
        self.update_membership(|next| propose_layout(next, targets))
    }

    /// Discards the staged changes.
    pub fn revert(self: &Arc<Self>) -> Result<(), LayoutError> {
        self.update_membership(|next| {
            next.discard_staged_edits();
            Ok(())
        })
    }

    /// Fails if this node is still catching up, because it may not yet know of a layout change that other nodes have started.
    fn check_caught_up(&self) -> Result<(), LayoutError> {
        let is_ready = self.core.is_ready();
        is_ready.then_some(()).ok_or(LayoutError::NotCaughtUp)
    }

    /// Fails if this node has just started, and does not know yet which peers are live.
    fn check_liveness_known(&self) -> Result<(), LayoutError> {
        let is_known =
            self.core.is_ready() || self.liveness.now() >= self.core.options.failure_timeout;
        is_known.then_some(()).ok_or(LayoutError::LivenessUnknown)
    }

    /// Updates the membership atomically, stores it, and notifies the peers.
    fn update_membership<T>(
        self: &Arc<Self>,
        update: impl FnOnce(&mut Membership) -> Result<T, LayoutError>,
    ) -> Result<T, LayoutError> {
        let mut membership = self.members.lock();
        let mut next = membership.clone();
        let decided = update(&mut next)?;
        self.members.note_restarts_and_removals(&next, &membership);
        self.members.store_membership(&next);
        *membership = next;
        drop(membership);
        self.publish_membership();
        Ok(decided)
    }

    /// Stages a layout edit in `membership`, and returns the members or replication factors that it changes.
    fn stage_edit_in(
        &self,
        membership: &mut Membership,
        edit: &LayoutRequest,
    ) -> Result<Vec<LayoutEditTarget>, LayoutError> {
        match edit {
            LayoutRequest::Join { node, weight, zone } => {
                let own = configured_placement(membership, *node)?;
                let place = membership
                    .staged_placement(*node)
                    .unwrap_or_else(|| own.clone());
                // Without an explicit weight, a member keeps its current one. If that is 0, so that it owns no data, use the
                // weight from its configuration.
                let usual = if place.weight == 0 {
                    own.weight
                } else {
                    place.weight
                };
                let weight = weight.unwrap_or(usual);
                let zone = zone.clone().unwrap_or(place.zone);
                membership.stage_placement(*node, Some(Placement { weight, zone }));
                Ok(vec![LayoutEditTarget::Member(*node)])
            }
            LayoutRequest::Zone { node, zone } => {
                let own = configured_placement(membership, *node)?;
                let place = membership.staged_placement(*node).unwrap_or(own);
                let zone = zone.clone();
                membership.stage_placement(*node, Some(Placement { zone, ..place }));
                Ok(vec![LayoutEditTarget::Member(*node)])
            }
            LayoutRequest::Leave(node) => {
                configured_placement(membership, *node)?;
                membership.stage_departure(*node);
                Ok(vec![LayoutEditTarget::Member(*node)])
            }
            LayoutRequest::Remove(node) => self.stage_removal_in(membership, *node),
            LayoutRequest::RemoveAll(nodes) => {
                let each = nodes
                    .iter()
                    .map(|node| self.stage_removal_in(membership, *node));
                Ok(each.collect::<Result<Vec<_>, _>>()?.concat())
            }
            LayoutRequest::Replace { gone, by } => {
                let place = membership
                    .latest_placement(*gone)
                    .ok_or(LayoutError::NothingToReplace)?;
                if membership.members.get(by).map(|it| membership.state_of(it))
                    != Some(MemberState::Up)
                {
                    return Err(LayoutError::NoReplacement);
                }
                let mut subjects = self.stage_removal_in(membership, *gone)?;
                membership.stage_placement(*by, Some(place));
                subjects.push(LayoutEditTarget::Member(*by));
                Ok(subjects)
            }
            LayoutRequest::Replicas(replicas) => {
                membership.stage_replication_factor(*replicas);
                Ok(vec![LayoutEditTarget::Replicas])
            }
            LayoutRequest::ReplicasOf(db, replicas) => {
                membership.stage_db_replication_factor(*db, *replicas);
                Ok(vec![LayoutEditTarget::ReplicasOf(*db)])
            }
        }
    }

    fn stage_removal_in(
        &self,
        membership: &mut Membership,
        id: NodeId,
    ) -> Result<Vec<LayoutEditTarget>, LayoutError> {
        if id == self.core.me || self.core.view().is_live(id) {
            let member = membership.members.get(&id);
            let name = member.map(|it| it.name.clone()).unwrap_or_default();
            return Err(LayoutError::Live { name, id });
        }
        if membership.remove(id) {
            Ok(vec![LayoutEditTarget::Member(id)])
        } else {
            Err(LayoutError::NoMember(id))
        }
    }

    /// Records when the transfer phase of the current layout change began.
    fn note_transfer_start(&self, membership: &Membership) {
        let version = membership
            .is_in_joint_phase()
            .then(|| membership.latest_layout().version());
        let mut pulling = self.pulling.lock();
        if pulling.map(|(known, _)| known) != version {
            *pulling = version.map(|version| (version, Instant::now()));
        }
    }

    /// Returns how long the current layout change has been transferring partitions.
    pub fn transfer_elapsed(&self) -> Option<Duration> {
        self.pulling.lock().map(|(_, since)| since.elapsed())
    }

    /// Estimates the remaining transfer time of a new owner that has received `copied` of its `total` partitions. Returns `None`
    /// if it has received none or all.
    pub fn transfer_time_left(&self, (total, copied): (usize, usize)) -> Option<Duration> {
        let took = self
            .transfer_elapsed()
            .filter(|_| 0 < copied && copied < total)?;
        Some(took.mul_f64((total - copied) as f64 / copied as f64))
    }

    /// Returns the progress of this node's latest partition transfer.
    pub fn transfer_progress(&self) -> LayoutTransfer {
        *self.transfer.lock()
    }

    pub fn is_leaving(&self) -> bool {
        let membership = self.members.lock();
        let own = membership.members.get(&self.core.me);
        own.is_some_and(|own| membership.state_of(own) == MemberState::Leaving)
    }
}

/// Proposes a layout with the staged changes selected by `targets`, or with all of them if `targets` is empty.
fn propose_layout(
    membership: &mut Membership,
    targets: &[LayoutEditTarget],
) -> Result<(), LayoutError> {
    let mut wanted = membership.staged_edits();
    wanted.retain(|at| targets.is_empty() || targets.contains(at));
    if !wanted.is_empty() {
        let proposed = membership.propose_layout_change(&wanted)?;
        log_proposal(&proposed);
    } else if targets.is_empty() {
        return Err(LayoutError::NothingStaged);
    }
    Ok(())
}

fn log_proposal(target: &Layout) {
    let (version, hash) = (target.version(), target.hash());
    tracing::info!("Layout {version} ({hash:032x}) is being applied");
}

/// Returns the weight and zone that a member is configured with.
fn configured_placement(members: &Membership, node: NodeId) -> Result<Placement, LayoutError> {
    let present = members
        .members
        .get(&node)
        .filter(|it| it.is_current_member());
    let member = present.ok_or(LayoutError::NotPresent)?;
    Ok(Placement {
        weight: member.weight,
        zone: member.zone.clone(),
    })
}

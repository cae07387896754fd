//! Changes of layout as this node takes part in them: it says how far it has come, pulls what it is to own, and proposes
//! what it was told to (see [`crate::cluster::change`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::membership::Members;
use super::shared::NodeCore;
use super::watch::Liveness;
use crate::base::id::{Db, NodeId, Partition};
use crate::base::timeouts;
use crate::cluster::view::OwnershipEpoch;
use crate::cluster::{Member, MemberState, Membership, Placement, ProposalError, Subject};
use crate::metrics;
use crate::replication::repair::sync::{Brought, Pulled};
use crate::replication::repair::throttle::Work;
use crate::replication::step::takeover;
use crate::ring::Layout;

/// The polling interval when there is no notification.
const PAUSE: Duration = Duration::from_millis(100);
/// How often to look while no change is on its way.
const IDLE: Duration = Duration::from_secs(1);
/// How often to look whether commands are over.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Partitions that are pulled before others are told that they are here.
const AT_ONCE: usize = 16;
/// Others that are told at once what is new.
const NOTIFIED_AT_ONCE: usize = 8;

/// Why an operator's change of the layout is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// This node may not know of a change that the others have begun.
    #[error("this node has not caught up with the others yet")]
    NotCaughtUp,
    /// This node has just started, and all peers still look dead.
    #[error("this node has not looked yet who is live")]
    LivenessUnknown,
    /// The staged changes would take the weight of every member.
    #[error("nobody would be left to own anything")]
    NoOwnersLeft,
    /// A commit has nothing to do.
    #[error("nothing is staged")]
    NothingStaged,
    /// The node to be changed is unknown, or was removed.
    #[error("no such member")]
    NotPresent,
    /// The node to be removed is unknown, or was removed.
    #[error("there is no member {0}")]
    NoMember(NodeId),
    /// The node to be removed still runs.
    #[error("node {name} ({id}) is live: have it leave, or stop it first")]
    Live {
        /// The node's name.
        name: String,
        /// The node's id.
        id: NodeId,
    },
    /// The node to be replaced has no place in the layout.
    #[error("the node to be replaced owns nothing: name the dead node first, then the new one")]
    NothingToReplace,
    /// The replacement is unknown, leaving or removed.
    #[error("the node that is to take its place is no member")]
    NoReplacement,
    /// The staged changes cannot begin.
    #[error(transparent)]
    Proposal(#[from] ProposalError),
}

/// What an operator wants of the next layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayoutRequest {
    /// A member gets a place: of this weight and zone, or those that it names itself.
    Join {
        /// The member.
        node: NodeId,
        /// Its part of the data, relative to others'; 0: none.
        weight: Option<u32>,
        /// Its failure zone.
        zone: Option<String>,
    },
    /// A member stands in another zone, whether it has a place or not.
    Zone {
        /// The member.
        node: NodeId,
        /// Its failure zone.
        zone: String,
    },
    /// A member gives all that it has to the others, and ends.
    Leave(NodeId),
    /// A member that is away for good goes, and another gets its place.
    Replace {
        /// The member that is away.
        gone: NodeId,
        /// The member that gets its place.
        by: NodeId,
    },
    /// A member that is away for good goes.
    Remove(NodeId),
    /// Several such members go, or none of them.
    RemoveAll(BTreeSet<NodeId>),
    /// N.
    Replicas(u8),
    /// N of one database; none: that of all others.
    ReplicasOf(Db, Option<u8>),
}

/// What this node has pulled for the latest change of layout in which it was to own something.
#[derive(Debug, Clone, Copy, Default)]
pub struct Transfer {
    /// Version of that layout; 0 before the first.
    pub version: u64,
    /// Partitions that it has all of.
    pub partitions: usize,
    /// What came with them, and with those that it is pulling.
    pub brought: Brought,
}

impl Transfer {
    fn begin(&mut self, version: u64) {
        if self.version != version {
            *self = Transfer {
                version,
                ..Transfer::default()
            };
        }
    }
}

/// This node's part in changes of layout, and the transfers that they need.
pub struct LayoutChanges {
    core: Arc<NodeCore>,
    liveness: Arc<Liveness>,
    members: Arc<Members>,
    transfer: Mutex<Transfer>,
    /// Of which layout new owners pull their partitions, and since when.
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

    /// Takes part in changes of layout.
    pub(super) async fn layout_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            let pause = if self.go_on() { PAUSE } else { IDLE };
            let _ = timeout(pause, self.core.layout_due.notified()).await;
        }
    }

    /// Says how far this node has come, and does what follows. Whether a change is on its way.
    fn go_on(self: &Arc<Self>) -> bool {
        let mut membership = self.members.lock();
        self.note_pulling(&membership);
        let changing = membership.layouts.change().is_some();
        if !membership
            .members
            .get(&self.core.me)
            .is_some_and(Member::is_present)
        {
            return false;
        }
        let founded = self.found(&mut membership);
        if membership.is_founding() {
            return false;
        }
        let drained = changing && self.acts_by(&membership) && self.members.past_is_over();
        let before = membership.settled().version();
        let news = founded
            | membership.advance(self.core.me, drained)
            | self.see_to_itself(&mut membership);
        if !news {
            return changing;
        }
        if membership.settled().version() > before {
            tracing::info!("Layout {} is in force", membership.settled().version());
        }
        if !membership
            .members
            .get(&self.core.me)
            .is_some_and(Member::is_present)
        {
            self.part();
            return false;
        }
        self.members.keep(&membership);
        drop(membership);
        self.members.refresh(true);
        self.spread();
        self.core.layout_due.notify_one();
        true
    }

    /// Freezes the layout once the cluster holds its first data. From then on only a layout change
    /// replaces it, and a new node owns nothing until it has pulled its partitions. Returns whether
    /// this call froze it.
    pub(super) fn found(&self, membership: &mut Membership) -> bool {
        let founds =
            membership.is_founding() && self.core.holds_data() && membership.present().count() > 1;
        if founds {
            membership.settle_on(membership.settled());
        }
        founds
    }

    /// Tells the others that this node has left, and ends. Nothing of it is written down here: one that starts again before
    /// anybody has heard of it leaves once more.
    fn part(self: &Arc<Self>) {
        let this = self.clone();
        self.core.env.spawn(Box::pin(async move {
            while !this.core.is_stopping() {
                let others = this.core.others_live(this.core.me);
                let exchanged = join_all(
                    others
                        .into_iter()
                        .map(|peer| this.members.exchange_members(peer)),
                )
                .await;
                if exchanged.contains(&true) {
                    this.finish_commands().await;
                    return this.members.leave();
                }
                sleep(PAUSE).await;
            }
        }));
    }

    /// Whether a client's command may be waiting for large work. Only members hear of its progress, so this node stays one.
    fn may_await_large_work(&self) -> bool {
        let coordinator = &self.core.coordinator;
        coordinator.load().shares() > 0 && coordinator.progress.later(None).is_some()
    }

    /// Waits for a moment in which no client's command is under way, but not for ever: they may come all the time.
    async fn finish_commands(&self) {
        let end = Instant::now() + self.core.options.peer_timeout;
        while self.core.coordinator.load().shares() > 0 && Instant::now() < end {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the view is that of these members.
    fn acts_by(&self, membership: &Membership) -> bool {
        let view = self.core.coordinator.view.load();
        OwnershipEpoch::new(membership.in_force(), Some(&view.epoch)) == *view.epoch
    }

    /// The steps that this node takes without an operator: taking its place after joining, ending
    /// after leaving, and taking removed members out of the layout.
    fn see_to_itself(&self, membership: &mut Membership) -> bool {
        if membership.layouts.change().is_some() || !self.core.is_ready() {
            return false;
        }
        let Some(own) = membership.members.get(&self.core.me).cloned() else {
            return false;
        };
        let latest = membership.latest();
        let has_place = latest.member(self.core.me).is_some();
        if membership.state_of(&own) == MemberState::Leaving && !has_place && self.holds_nothing() {
            return !self.may_await_large_work() && membership.remove(self.core.me);
        }
        let mut news = false;
        if own.state == MemberState::Up && !has_place && !membership.has_staged_edit(self.core.me) {
            membership.stage_edit(
                self.core.me,
                Some(Placement {
                    weight: own.weight,
                    zone: own.zone,
                }),
            );
            news = true;
        }
        let staged = membership.staged();
        let removed = |id: &NodeId| {
            !membership
                .members
                .get(id)
                .is_some_and(|member| member.is_present())
        };
        // A peer that has not heard yet how this node is would find too few of the new owners.
        let has_met = self.liveness.now()
            >= timeouts::node::first_contact(self.core.options.failure_timeout)
            && !self.core.is_isolated();
        let takes_place = !has_place
            && !self.core.options.joins_staged
            && has_met
            && self.liveness.is_known_to_all();
        let joins = |id: &NodeId| *id == self.core.me && takes_place;
        let due =
            |subject: &Subject| matches!(subject, Subject::Member(id) if removed(id) || joins(id));
        let due: Vec<Subject> = staged.into_iter().filter(due).collect();
        if !due.is_empty() {
            news |= membership
                .propose(&due)
                .inspect(|next| log_proposal(next))
                .is_ok();
        }
        news
    }

    /// Whether this node has given back all that it ever held.
    fn holds_nothing(&self) -> bool {
        let kept = self
            .core
            .replica()
            .hints()
            .stats()
            .values()
            .any(|kept| kept.count > 0);
        !kept
            && self
                .core
                .replica()
                .reclaimer()
                .regions_outside(|_| false)
                .is_empty()
    }

    /// Tells others what this node knows of the members: all, or as many as that in a large cluster, where pings do the rest.
    pub(super) fn spread(self: &Arc<Self>) {
        for peer in self.core.some_live(self.core.me, NOTIFIED_AT_ONCE) {
            let this = self.clone();
            self.core.env.spawn(Box::pin(async move {
                this.members.exchange_members(peer).await;
            }));
        }
    }

    /// Pulls what this node is to own.
    pub(super) async fn transfer_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            let work = {
                let membership = self.members.lock();
                let wanted = membership.to_pull(self.core.me);
                // Nearly always there is nothing: no layout is made for that.
                (!wanted.is_empty()).then(|| (membership.latest(), wanted))
            };
            let trusted = self.core.replica().identity().is_proven()
                && !self.core.replica().identity().is_amnesiac();
            let went_on = match work {
                Some((next, wanted)) if trusted => self.pull_to_own(&next, wanted).await,
                _ => false,
            };
            if !went_on {
                let _ = timeout(PAUSE, self.core.transfer_due.notified()).await;
            }
        }
    }

    /// Pulls partitions from all their owners; says whether this node holds all of them now, and did not before.
    async fn pull_to_own(
        self: &Arc<Self>,
        next: &Layout,
        wanted: BTreeMap<Partition, Vec<NodeId>>,
    ) -> bool {
        let wanted: Vec<(Partition, Vec<NodeId>)> = wanted.into_iter().collect();
        self.transfer.lock().begin(next.version());
        let mut all = true;
        for group in wanted.chunks(AT_ONCE) {
            let mut responders: BTreeMap<Partition, usize> = BTreeMap::new();
            // Each partition begins with another of its owners: the first has the most to send.
            for round in 0..group
                .iter()
                .map(|(_, owners)| owners.len())
                .max()
                .unwrap_or_default()
            {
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
            let whole: Vec<Partition> = group
                .iter()
                .filter(whole)
                .map(|(partition, _)| *partition)
                .collect();
            let coordinator = &self.core.coordinator;
            coordinator.writer().note_inherited(|region| {
                whole.contains(&region.partition) && !coordinator.view.load().owns_region(region)
            });
            // Where no owner is left nothing above waits, so the loop must not go on unless it gets somewhere.
            all &= self.note_pulled(next, &whole) && whole.len() == group.len();
        }
        all
    }

    /// Pulls the intents and rows of partitions from an owner, and the terms that it has granted.
    async fn pull_from(&self, owner: NodeId, partitions: &[Partition]) -> Pulled {
        let coordinator = &self.core.coordinator;
        let syncs = coordinator.syncs();
        let has_intents = takeover::inherit(coordinator, owner, partitions).await;
        let mut pulled = syncs.sync_with(owner, partitions, Work::Repair).await;
        pulled.votes &= has_intents;
        if pulled.votes && !pulled.partitions.is_empty() {
            pulled.votes = coordinator.terms().learn_from(owner, partitions).await == Some(true);
        }
        pulled
    }

    /// Says whether that is news.
    fn note_pulled(self: &Arc<Self>, next: &Layout, partitions: &[Partition]) -> bool {
        let news = {
            let mut membership = self.members.lock();
            // Another proposed layout may have won meanwhile.
            let is_same = *membership.latest() == *next;
            let news =
                is_same && !partitions.is_empty() && membership.hold(self.core.me, partitions);
            if news {
                self.members.keep(&membership);
            }
            news
        };
        if news {
            metrics::TRANSFERRED_PARTITIONS.add(partitions.len() as u64);
            self.transfer.lock().partitions += partitions.len();
            self.members.refresh(true);
            self.spread();
            self.core.layout_due.notify_one();
        }
        news
    }

    /// Stages what an operator wants, and, if told to, has it happen.
    ///
    /// # Errors
    /// Nothing has changed then, except that the wish stays staged after a [`LayoutError::Proposal`].
    pub fn stage_edit(
        self: &Arc<Self>,
        edit: &LayoutRequest,
        commit: bool,
    ) -> Result<(), LayoutError> {
        match edit {
            // Those that are left may wait for the member that is to go, and not be ready before
            // that is done.
            LayoutRequest::Remove(_) | LayoutRequest::RemoveAll(_) => {
                self.check_liveness_known()?
            }
            _ => self.check_informed()?,
        }
        // A member that was removed loses its places without being asked for it again.
        let is_sure = matches!(edit, LayoutRequest::Remove(_) | LayoutRequest::RemoveAll(_));
        let commits = commit && (!is_sure || self.check_informed().is_ok());
        let proposed = self.decide(|next| {
            next.settle_on(next.settled());
            let subjects = self.note_edit(next, edit)?;
            let has_owners = |edits: &[Subject]| {
                let planned = next.planned(edits);
                planned.members().iter().any(|member| member.weight > 0)
            };
            // A removal takes effect alone. What else is staged may be waiting for that very member.
            if !(has_owners(&next.staged()) || is_sure && has_owners(&subjects)) {
                return Err(LayoutError::NoOwnersLeft);
            }
            // In the same decision, or a replaced member's removal could begin by itself first.
            Ok(if commits && !subjects.is_empty() {
                propose(next, &subjects)
            } else {
                Ok(())
            })
        })?;
        if is_sure { Ok(()) } else { proposed }
    }

    /// The membership that `wish` would produce, and the parts of the next layout that it concerns.
    pub fn suppose(&self, edit: &LayoutRequest) -> Result<(Membership, Vec<Subject>), LayoutError> {
        let mut next = self.members.membership();
        next.settle_on(next.settled());
        let subjects = self.note_edit(&mut next, edit)?;
        Ok((next, subjects))
    }

    /// Has what was staged happen: all of it, or what these are about.
    pub fn commit(self: &Arc<Self>, subjects: &[Subject]) -> Result<(), LayoutError> {
        self.check_informed()?;
        self.decide(|next| propose(next, subjects))
    }

    /// Takes back what was staged.
    pub fn revert(self: &Arc<Self>) -> Result<(), LayoutError> {
        self.decide(|next| {
            next.revert();
            Ok(())
        })
    }

    /// Refuses on a node that has just started, which may not know of a change that the others have
    /// begun.
    fn check_informed(&self) -> Result<(), LayoutError> {
        if self.core.is_ready() {
            Ok(())
        } else {
            Err(LayoutError::NotCaughtUp)
        }
    }

    /// Refuses on a node that has just started, to which all peers still look dead.
    fn check_liveness_known(&self) -> Result<(), LayoutError> {
        let knows_liveness =
            self.core.is_ready() || self.liveness.now() >= self.core.options.failure_timeout;
        if knows_liveness {
            Ok(())
        } else {
            Err(LayoutError::LivenessUnknown)
        }
    }

    /// Changes what is known of the members, all of it or nothing, and tells the others.
    fn decide<T>(
        self: &Arc<Self>,
        decide: impl FnOnce(&mut Membership) -> Result<T, LayoutError>,
    ) -> Result<T, LayoutError> {
        let decided = {
            let mut membership = self.members.lock();
            let mut next = membership.clone();
            let decided = decide(&mut next)?;
            self.members.note_incarnations(&next, &membership);
            self.members.keep(&next);
            *membership = next;
            decided
        };
        self.members.refresh(true);
        self.spread();
        self.core.layout_due.notify_one();
        Ok(decided)
    }

    /// Notes a wish; answers what it is about.
    fn note_edit(
        &self,
        next: &mut Membership,
        edit: &LayoutRequest,
    ) -> Result<Vec<Subject>, LayoutError> {
        match edit {
            LayoutRequest::Join { node, weight, zone } => {
                let own = own_place(next, *node)?;
                let place = next.staged_place(*node).unwrap_or_else(|| own.clone());
                // One that was drained joins again as it would for the first time.
                let usual = if place.weight == 0 {
                    own.weight
                } else {
                    place.weight
                };
                let weight = weight.unwrap_or(usual);
                let zone = zone.clone().unwrap_or(place.zone);
                next.stage_edit(*node, Some(Placement { weight, zone }));
                Ok(vec![Subject::Member(*node)])
            }
            LayoutRequest::Zone { node, zone } => {
                let own = own_place(next, *node)?;
                let place = next.staged_place(*node).unwrap_or(own);
                next.stage_edit(
                    *node,
                    Some(Placement {
                        zone: zone.clone(),
                        ..place
                    }),
                );
                Ok(vec![Subject::Member(*node)])
            }
            LayoutRequest::Leave(node) => {
                next.members
                    .get(node)
                    .filter(|member| member.is_present())
                    .ok_or(LayoutError::NotPresent)?;
                next.stage_departure(*node);
                Ok(vec![Subject::Member(*node)])
            }
            LayoutRequest::Remove(node) => self.note_removal(next, *node),
            LayoutRequest::RemoveAll(nodes) => {
                let each = nodes.iter().map(|node| self.note_removal(next, *node));
                Ok(each.collect::<Result<Vec<_>, _>>()?.concat())
            }
            LayoutRequest::Replace { gone, by } => {
                let place = next.place_of(*gone).ok_or(LayoutError::NothingToReplace)?;
                if next
                    .members
                    .get(by)
                    .is_none_or(|member| next.state_of(member) != MemberState::Up)
                {
                    return Err(LayoutError::NoReplacement);
                }
                let mut subjects = self.note_removal(next, *gone)?;
                next.stage_edit(*by, Some(place));
                subjects.push(Subject::Member(*by));
                Ok(subjects)
            }
            LayoutRequest::Replicas(replicas) => {
                next.stage_replicas(*replicas);
                Ok(vec![Subject::Replicas])
            }
            LayoutRequest::ReplicasOf(db, replicas) => {
                next.stage_replicas_of(*db, *replicas);
                Ok(vec![Subject::ReplicasOf(*db)])
            }
        }
    }

    fn note_removal(&self, next: &mut Membership, id: NodeId) -> Result<Vec<Subject>, LayoutError> {
        let name = next
            .members
            .get(&id)
            .map(|member| member.name.clone())
            .unwrap_or_default();
        if id == self.core.me || self.core.coordinator.view.load().is_live(id) {
            return Err(LayoutError::Live { name, id });
        }
        if next.remove(id) {
            Ok(vec![Subject::Member(id)])
        } else {
            Err(LayoutError::NoMember(id))
        }
    }

    /// Notes since when new owners pull, whichever they are.
    fn note_pulling(&self, membership: &Membership) {
        let version = membership.is_joint().then(|| membership.latest().version());
        let mut pulling = self.pulling.lock();
        if pulling.map(|(known, _)| known) != version {
            *pulling = version.map(|version| (version, Instant::now()));
        }
    }

    /// For how long new owners have pulled what they are to own by the change on its way.
    pub fn pulling_for(&self) -> Option<Duration> {
        self.pulling.lock().map(|(_, since)| since.elapsed())
    }

    /// How long a new owner needs for what it lacks, if it goes on as it did: of so many partitions it holds some. None if it
    /// lacks nothing, or nobody knows yet.
    pub fn time_left(&self, (due, held): (usize, usize)) -> Option<Duration> {
        let took = self.pulling_for().filter(|_| 0 < held && held < due)?;
        Some(took.mul_f64((due - held) as f64 / held as f64))
    }

    /// What this node has pulled lately in order to own it.
    pub fn transfer(&self) -> Transfer {
        *self.transfer.lock()
    }

    /// Whether this node is on its way out.
    pub fn is_leaving(&self) -> bool {
        let membership = self.members.lock();
        let own = membership.members.get(&self.core.me);
        own.is_some_and(|own| membership.state_of(own) == MemberState::Leaving)
    }
}

/// Begins the staged changes that `subjects` name, or all if there are none.
fn propose(next: &mut Membership, subjects: &[Subject]) -> Result<(), LayoutError> {
    let mut wanted = next.staged();
    wanted.retain(|at| subjects.is_empty() || subjects.contains(at));
    if !wanted.is_empty() {
        let proposed = next.propose(&wanted)?;
        log_proposal(&proposed);
    } else if subjects.is_empty() {
        return Err(LayoutError::NothingStaged);
    }
    Ok(())
}

fn log_proposal(next: &Layout) {
    tracing::info!(
        "Layout {} ({:032x}) is on its way",
        next.version(),
        next.hash()
    );
}

/// The place that a member names itself.
fn own_place(members: &Membership, node: NodeId) -> Result<Placement, LayoutError> {
    let member = members
        .members
        .get(&node)
        .filter(|member| member.is_present())
        .ok_or(LayoutError::NotPresent)?;
    Ok(Placement {
        weight: member.weight,
        zone: member.zone.clone(),
    })
}

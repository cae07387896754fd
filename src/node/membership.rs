//! Members and views: learning of others, admitting newcomers, and swapping the view when something changed.
//!
//! Pings carry a digest of members and layout; the full set travels only if that differs. An id belongs to one node at
//! a time: a second claimant is dismissed while the first answers, and the first once a later incarnation has started.
//! A node without its directory gets the id of its name back if no node reaches that member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::former_addresses::FormerAddresses;
use super::shared::NodeCore;
use super::watch::Liveness;
use crate::base::id::{NodeId, Partition};
use crate::base::timeouts;
use crate::cluster::view::{OwnershipEpoch, Standing};
use crate::cluster::{ClusterView, Digest, Health, Member, Membership};
use crate::metrics;
use crate::peer::{ClusterRequest, Objection, Request, Response};
use crate::storage::{Change, Space};

/// The key in [`Space::Node`] under which the membership is stored.
pub const MEMBERSHIP_KEY: &[u8] = b"membership";

/// Why a node ends that was told to leave.
const LEFT: &str = "this node has left its cluster: the others have what it had";

/// Why a node is no member any more.
enum Departure {
    /// It was told to leave, and has handed over its data.
    Left,
    /// It was removed or replaced.
    Dismissed(String),
}

/// The members as this node knows them. It alone stores them and swaps the view.
pub struct Members {
    core: Arc<NodeCore>,
    liveness: Arc<Liveness>,
    membership: Mutex<Membership>,
    former_addresses: Mutex<FormerAddresses>,
    /// Digest of the membership, for pings.
    digest: Mutex<Digest>,
    /// There are others, some were live, and now none is.
    lonely: AtomicBool,
    /// The incarnation of the last life that its disk knows of.
    last_incarnation: AtomicU64,
    /// Others know of a later life than its disk does.
    outlived: AtomicBool,
    /// Why this node is no member any more.
    dismissed: OnceLock<Departure>,
    /// Notified when this node stops being a member.
    dismissal: Notify,
    /// Former ownership epochs of which something may still be under way.
    past: Mutex<Vec<Weak<OwnershipEpoch>>>,
}

impl Members {
    pub(super) fn new(
        core: &Arc<NodeCore>,
        liveness: &Arc<Liveness>,
        membership: Membership,
        digest: Digest,
    ) -> Arc<Members> {
        let former = FormerAddresses::load(&**core.replica().store(), MEMBERSHIP_KEY, &membership);
        Arc::new(Members {
            core: core.clone(),
            liveness: liveness.clone(),
            membership: Mutex::new(membership),
            former_addresses: Mutex::new(former),
            digest: Mutex::new(digest),
            lonely: AtomicBool::new(false),
            last_incarnation: AtomicU64::new(u64::MAX),
            outlived: AtomicBool::new(false),
            dismissed: OnceLock::new(),
            dismissal: Notify::new(),
            past: Mutex::default(),
        })
    }

    /// Stores the members as they were when the node was made.
    pub fn keep_membership(&self) {
        self.keep(&self.membership.lock());
    }

    /// Takes over what another node knows of the members.
    pub fn learn(&self, theirs: &Membership) {
        // A stopped node would take its own successor for a stranger under its id.
        if self.core.is_stopping() {
            return;
        }
        let changed = {
            let mut mine = self.membership.lock();
            let before = mine.clone();
            let changed = mine.merge(theirs);
            if changed {
                self.stand_for_itself(&mut mine, before.members.get(&self.core.me).cloned());
                self.note_incarnations(&mine, &before);
                self.keep_owners(&mut mine, &before);
                self.note_refusal(&mine, &before);
                self.former_addresses.lock().note_moves(&before, &mine);
                self.keep(&mine);
            }
            changed
        };
        if changed {
            self.refresh(true);
            self.core.layout_due.notify_one();
            self.core.transfer_due.notify_one();
        }
    }

    /// What this node holds does not change hands because a member came or went: only a change of
    /// layout does that.
    fn keep_owners(&self, members: &mut Membership, before: &Membership) {
        if members.is_founding() && self.core.holds_data() {
            let settled = before.settled();
            if settled != members.settled() {
                members.settle_on(settled);
            }
        }
    }

    /// Another node's proposal has won over the one that was known here.
    fn note_refusal(&self, members: &Membership, before: &Membership) {
        let next =
            |members: &Membership| members.layouts.change().map(|change| change.next.clone());
        if let (Some(lost), Some(won)) = (next(before), next(members))
            && lost != won
            && lost.version() == won.version()
        {
            metrics::LAYOUTS_REFUSED.increment();
            tracing::warn!(
                "Two layouts {} were proposed: {:032x} is on its way, {:032x} is refused, and what it was made for is staged",
                won.version(),
                won.hash(),
                lost.hash(),
            );
        }
    }

    /// Resets the failure detector's knowledge of members that restarted or were removed.
    pub(super) fn note_incarnations(&self, members: &Membership, before: &Membership) {
        let mut detector = self.liveness.detector();
        for (id, former) in &before.members {
            match members.members.get(id) {
                Some(member) if !member.is_present() => detector.forget(*id),
                Some(member) if member.incarnation > former.incarnation => detector.began(*id),
                _ => {}
            }
        }
    }

    /// Acts on the peers' record of this node. The node ends if it was removed, or if another
    /// process started a later incarnation under its id. If a former incarnation of its own only
    /// looks later because the clock was set back, it takes a higher one.
    fn stand_for_itself(&self, members: &mut Membership, own: Option<Member>) {
        // One that has left by itself is about to end.
        let own = own.filter(Member::is_present);
        let (Some(own), Some(recorded)) = (own, members.members.get_mut(&self.core.me)) else {
            return;
        };
        if !recorded.is_present() {
            self.dismiss(&removed(self.core.me));
        } else if recorded.incarnation > own.incarnation {
            let is_here = recorded.peer_port == own.peer_port
                && (recorded.host == own.host || own.host.is_empty());
            if is_here {
                self.is_outlived();
                let incarnation = recorded.incarnation.saturating_add(1);
                *recorded = Member {
                    incarnation,
                    state: recorded.state,
                    decision: recorded.decision,
                    ..own
                };
            } else {
                let place = recorded.peer_addr();
                self.dismiss(&format!(
                    "another node took the place of this one: it is at {place} under the same id"
                ));
            }
        }
    }

    /// From its disk this node knows that its last life had this incarnation; 0 if it had none.
    pub fn remembers(&self, last_incarnation: u64) {
        self.last_incarnation
            .store(last_incarnation, Ordering::Relaxed);
    }

    /// Takes in a welcome. It is true of the cluster even if it comes from another member than was dialled.
    pub fn welcomed(&self, membership: &Membership, former: Option<u64>) {
        self.was_known(former);
        self.learn(membership);
    }

    /// Where to look for the members that this node does not reach: at `seeds` and at the addresses that members have
    /// left, unless a live member is there. Nowhere if it reaches all.
    pub fn addresses_to_search(&self, seeds: &[String]) -> BTreeSet<String> {
        let view = self.core.coordinator.view.load();
        let mut former = self.former_addresses.lock();
        if view.nodes.values().all(|it| it.live) {
            if let Some(change) = former.clear() {
                // If this fails, the next start only has some useless hints.
                let _ = self.core.replica().committer().submit([change], &[]);
            }
            return BTreeSet::new();
        }
        let mut addresses: BTreeSet<String> = seeds.iter().cloned().chain(former.all()).collect();
        for standing in view.nodes.values().filter(|it| it.live) {
            addresses.remove(&standing.member.peer_addr());
        }
        addresses
    }

    /// Others knew this node under the incarnation `former` until now. If that is later than the
    /// last life that its disk knows of, the disk is an older one, or another process took this
    /// node's place meanwhile: what it acknowledged then is not here.
    fn was_known(&self, former: Option<u64>) {
        let own = self.member().map(|member| member.incarnation);
        if former.is_some_and(|former| former > self.last_incarnation.load(Ordering::Relaxed))
            && former != own
        {
            self.is_outlived();
        }
    }

    fn is_outlived(&self) {
        if !self.outlived.swap(true, Ordering::Relaxed) {
            tracing::warn!("Others know of a later life of this node than its disk does");
            self.core.catch_up_due.notify_one();
        }
    }

    /// This node is no member any more: it is to end, and to say why.
    pub fn dismiss(&self, why: &str) {
        self.depart(Departure::Dismissed(why.to_owned()));
    }

    /// Ends this node after it has handed over its data.
    pub(super) fn leave(&self) {
        self.depart(Departure::Left);
    }

    /// Whether this node is no member any more since it was told to leave, and did.
    pub fn has_left(&self) -> bool {
        matches!(self.dismissed.get(), Some(Departure::Left))
    }

    fn depart(&self, departure: Departure) {
        if self.dismissed.set(departure).is_ok() {
            self.dismissal.notify_one();
        }
    }

    pub(super) fn was_removed(&self, id: NodeId) -> bool {
        self.membership
            .lock()
            .members
            .get(&id)
            .is_some_and(|member| !member.is_present())
    }

    /// Why this node is no member any more, if it is none.
    pub fn why_dismissed(&self) -> Option<&str> {
        self.dismissed.get().map(|departure| match departure {
            Departure::Left => LEFT,
            Departure::Dismissed(why) => why.as_str(),
        })
    }

    /// Resolves when this node is no member any more, and says why.
    pub async fn dismissed(&self) -> String {
        loop {
            if let Some(why) = self.why_dismissed() {
                return why.to_owned();
            }
            self.dismissal.notified().await;
        }
    }

    /// Admits a newcomer, a member that returned with a later incarnation, or, if it is `joining`, one without a
    /// directory that comes in the place of a member that is away.
    pub async fn admit(&self, newcomer: Member, joining: bool) -> Result<Reception, Objection> {
        let mut next = self.membership();
        if let Some(member) = next.members.get(&newcomer.id).cloned() {
            if let Some(why) = self.displaced(&member, &newcomer).await? {
                return Ok(Reception::Dismissed(why));
            }
            next.members.insert(newcomer.id, newcomer);
            self.learn(&next);
            return Ok(Reception::Known(member.incarnation));
        }
        let may_hold_data = self.may_hold_data().await;
        next = self.membership();
        if let Some(other) = next.named(&newcomer.name) {
            let id = other.id;
            let incarnation = other.incarnation;
            if id == newcomer.id {
                // Others have told of it meanwhile.
                return Ok(Reception::Known(incarnation));
            }
            let taken = Objection::NameTaken {
                name: newcomer.name.clone(),
                by: id,
            };
            // One that has just started does not know which members are live.
            let knows = self.liveness.now() >= self.core.options.failure_timeout;
            let free = id != self.core.me
                && joining
                && knows
                && !self.liveness.is_reached_by_anyone(id, u64::MAX).await;
            return if free {
                Ok(Reception::Known(incarnation))
            } else {
                Err(taken)
            };
        }
        if may_hold_data {
            // It owns nothing until it has what it is to own.
            next.settle_on(next.settled());
        }
        next.members.insert(newcomer.id, newcomer);
        self.learn(&next);
        Ok(Reception::New)
    }

    /// Why a node that comes under the id of a member cannot be it, if so: it was removed, or it answers elsewhere.
    ///
    /// A member that has just moved is still taken for live at its old address. So only a new answer from there ends the
    /// newcomer. While there is just older evidence, or that of others, it is refused and dials again.
    async fn displaced(
        &self,
        member: &Member,
        newcomer: &Member,
    ) -> Result<Option<String>, Objection> {
        let (id, incarnation, at) = (member.id, member.incarnation, member.peer_addr());
        if !member.is_present() {
            return Ok(Some(removed(id)));
        }
        if newcomer.incarnation <= incarnation || newcomer.peer_addr() == at {
            return Ok(None);
        }
        let answers = id == self.core.me || self.liveness.answers(id, incarnation).await;
        let is_reached = answers || self.liveness.is_reached_by_anyone(id, incarnation).await;
        // Others may have told of its new place meanwhile.
        let known = self.lock().members.get(&id).map(|it| it.incarnation);
        if !is_reached || known >= Some(newcomer.incarnation) {
            Ok(None)
        } else if answers {
            Ok(Some(format!(
                "another node took the place of this one: {id} is live at {at}"
            )))
        } else {
            Err(Objection::MayRunElsewhere { id, at })
        }
    }

    /// Whether any member may hold data. A member that does not answer may, and may be the only one
    /// to know it.
    async fn may_hold_data(&self) -> bool {
        if self.core.holds_data() || !self.membership().is_founding() {
            return true;
        }
        let exchanged = join_all(
            self.core
                .others()
                .into_iter()
                .map(|peer| self.await_member(peer)),
        )
        .await;
        exchanged.contains(&false) || self.core.holds_data() || !self.membership().is_founding()
    }

    /// Whether a member tells what it knows: one that was admitted a moment ago is not there yet.
    async fn await_member(&self, peer: NodeId) -> bool {
        let asking = async {
            while !self.exchange_members(peer).await {
                sleep(timeouts::node::NEW_MEMBER_RETRY).await;
            }
        };
        timeout(timeouts::node::NEW_MEMBER, asking).await.is_ok()
    }

    /// Forms the opinion anew and swaps the view if it differs.
    pub(super) fn refresh(&self, members_changed: bool) {
        let membership = self.membership.lock();
        let old = self.core.coordinator.view.load_full();
        let own = self.core.health();
        let opinion = {
            let detector = self.liveness.detector();
            let now = self.liveness.now();
            let ids = || membership.present().map(|member| member.id);
            let of = |id: NodeId| {
                if detector.is_live(id, now) {
                    PeerStatus {
                        live: true,
                        health: detector.health(id),
                        via: None,
                    }
                } else {
                    PeerStatus {
                        via: detector.way_to(id, now, ids()),
                        ..PeerStatus::default()
                    }
                }
            };
            let own = PeerStatus {
                live: true,
                health: own,
                via: None,
            };
            ids()
                .map(|id| (id, if id == self.core.me { own } else { of(id) }))
                .collect::<BTreeMap<_, _>>()
        };
        let same = |standing: &Standing| {
            let Standing {
                live, health, via, ..
            } = *standing;
            opinion.get(&standing.member.id) == Some(&PeerStatus { live, health, via })
        };
        if !members_changed && old.nodes.values().all(same) {
            return;
        }
        let nodes = standings(&membership, self.core.me, own, |id| {
            opinion.get(&id).copied().unwrap_or_default()
        });
        let epoch = if members_changed {
            epoch_of(&membership, &old)
        } else {
            old.epoch.clone()
        };
        if !Arc::ptr_eq(&epoch, &old.epoch) {
            self.past.lock().push(Arc::downgrade(&old.epoch));
        }
        let view = ClusterView::new(self.core.me, epoch, nodes);
        *self.digest.lock() = membership.digest(view.ring.layout());
        self.log_changes(&old, &view);
        let serves = |view: &ClusterView, id| {
            view.nodes
                .get(id)
                .is_some_and(|node| node.live && node.health.ready)
        };
        let is_missed = old
            .nodes
            .keys()
            .any(|id| serves(&old, id) && !serves(&view, id));
        self.revoke_authority(&old, &view);
        self.core.coordinator.steps().follow(&old, &view);
        self.core.coordinator.leases().follow(&old, &view);
        let moved = view.slots.hash != old.slots.hash;
        self.core.coordinator.swap(view);
        if is_missed {
            // Ping at once, or peers may keep sending this node commands for a node that it cannot
            // reach.
            self.liveness.hurry();
        }
        if moved {
            self.core.coordinator.slots_moved().notify_one();
        }
        self.core.coordinator.waiters().queues().note_move();
    }

    /// A partition that this node begins to coordinate, or to own, may have seen writes that it has not.
    fn revoke_authority(&self, old: &ClusterView, new: &ClusterView) {
        let incarnation = |view: &ClusterView, id| {
            view.nodes
                .get(id)
                .filter(|node| node.live)
                .map(|node| node.member.incarnation)
        };
        // A node that restarted quickly was never seen as down, so incarnations are compared.
        let came_up = new
            .nodes
            .keys()
            .filter(|id| new.is_live(**id) && incarnation(new, id) != incarnation(old, id));
        came_up.for_each(|id| {
            self.core
                .coordinator
                .terms()
                .doubt_grants_of(*id, &new.ring)
        });
        let was_mine = |partition: &Partition| old.coordinator(*partition) == Some(self.core.me);
        // A node that comes up sees the others one by one, and each may coordinate until the next
        // is seen.
        let changes_hands =
            |partition: &Partition| old.coordinator(*partition) != new.coordinator(*partition);
        let left = new
            .ring
            .partitions()
            .iter()
            .filter(changes_hands)
            .filter_map(|at| Some((at, new.coordinator(at)?)));
        self.core
            .coordinator
            .terms()
            .hand_over(left.filter(|(_, next)| *next != self.core.me));
        for partition in new.ring.partitions().iter() {
            let mine = new.coordinator(partition) == Some(self.core.me);
            // A node that becomes an owner by a change of layout holds all that the others do.
            let changing = old.epoch.is_changing() || new.epoch.is_changing();
            let moved = !changing && old.ring.owners(partition) != new.ring.owners(partition);
            // Coordinating a region for its owners did not give this node all of its rows.
            let gained = |(region, _)| new.owns_region(region) && !old.owns_region(region);
            let gains = || {
                changing
                    && self
                        .core
                        .coordinator
                        .terms()
                        .kinds(new, partition)
                        .into_iter()
                        .any(gained)
            };
            if moved && !new.is_alone() {
                self.core
                    .coordinator
                    .terms()
                    .set_caught_up(partition, false);
            } else if mine && (!was_mine(&partition) || gains()) {
                self.core.coordinator.terms().revoke_authority(partition);
            }
        }
        self.core.catch_up_due.notify_one();
    }

    fn log_changes(&self, old: &ClusterView, new: &ClusterView) {
        for (id, standing) in &new.nodes {
            let name = &standing.member.name;
            match old.nodes.get(id).map(|before| before.live) {
                None => tracing::info!("Node {name} ({id}) joined"),
                Some(false) if standing.live => tracing::info!("Node {name} ({id}) is up"),
                Some(true) if !standing.live => tracing::warn!("Node {name} ({id}) is down"),
                _ => {}
            }
        }
        self.note_loneliness(old, new);
    }

    /// Logs once when this node has lost all of its peers. It keeps serving what it can.
    fn note_loneliness(&self, old: &ClusterView, new: &ClusterView) {
        let live =
            |view: &ClusterView| view.nodes.values().filter(|standing| standing.live).count();
        let others = new.nodes.len().saturating_sub(1);
        if live(new) > 1 || others == 0 {
            if self.lonely.swap(false, Ordering::Relaxed) {
                tracing::info!("This node is not alone any more");
            }
        } else if live(old) > 1 && !self.lonely.swap(true, Ordering::Relaxed) {
            tracing::warn!("This node is alone: none of {others} other members answers");
        }
    }

    pub(super) fn keep(&self, membership: &Membership) {
        let change = Change::put(Space::Node, MEMBERSHIP_KEY, membership.encode());
        let addresses = self.former_addresses.lock().to_store();
        let changes = [change].into_iter().chain(addresses);
        if let Err(error) = self.core.replica().committer().submit(changes, &[]) {
            tracing::warn!("the membership could not be stored: {error}");
        }
    }

    /// Tells a peer what this node knows of the members, and learns what it knows. Whether it has heard.
    pub(super) async fn exchange_members(&self, peer: NodeId) -> bool {
        let call = self.core.env.call(
            peer,
            &Request::Cluster(ClusterRequest::Members(self.membership())),
        );
        let Ok(Ok(Response::Members(theirs))) = timeout(self.core.options.peer_timeout, call).await
        else {
            return false;
        };
        self.learn(&theirs);
        true
    }

    /// Whether there are other members, some were live, and now none is.
    pub fn is_lonely(&self) -> bool {
        self.lonely.load(Ordering::Relaxed)
    }

    /// Digest of what this node knows of the members.
    pub fn digest(&self) -> Digest {
        *self.digest.lock()
    }

    /// This node's own description.
    pub fn member(&self) -> Option<Member> {
        self.membership.lock().members.get(&self.core.me).cloned()
    }

    /// The members as this node knows them.
    pub fn membership(&self) -> Membership {
        self.membership.lock().clone()
    }

    /// Whether all commands of earlier ownership epochs have ended.
    pub(super) fn past_is_over(&self) -> bool {
        let mut past = self.past.lock();
        past.retain(|epoch| epoch.strong_count() > 0);
        // The holder of a lease may have been removed, and not know of the change.
        past.is_empty() && !self.core.coordinator.given_leases().any_lasts()
    }

    /// Locks the membership. After a change the caller must `keep` it, unlock, and `refresh`.
    pub(super) fn lock(&self) -> MutexGuard<'_, Membership> {
        self.membership.lock()
    }

    /// Whether peers have named a later life of this node than its disk knows, since the last call.
    pub(super) fn take_outlived(&self) -> bool {
        self.outlived.swap(false, Ordering::Relaxed)
    }
}

/// How a node that dials is met.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reception {
    /// It is a member from now on.
    New,
    /// It was one before, under this incarnation; or it is to take the place of the member of its name, which had it.
    Known(u64),
    /// It was one, and is none any more: it was removed, or another process has its id.
    Dismissed(String),
}

fn removed(id: NodeId) -> String {
    format!("node {id} was removed from its cluster: to join again it needs an empty directory")
}

/// The ownership epoch for this membership; the previous one if ownership is unchanged.
fn epoch_of(membership: &Membership, old: &ClusterView) -> Arc<OwnershipEpoch> {
    let epoch = OwnershipEpoch::new(membership.in_force(), Some(&old.epoch));
    if epoch == *old.epoch {
        old.epoch.clone()
    } else {
        Arc::new(epoch)
    }
}

/// How another node looks from here: see [`Standing`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerStatus {
    live: bool,
    health: Health,
    via: Option<NodeId>,
}

/// Everyone's standing, given how this node is; `others` says how another one looks from here.
pub fn standings(
    membership: &Membership,
    me: NodeId,
    own: Health,
    others: impl Fn(NodeId) -> PeerStatus,
) -> BTreeMap<NodeId, Standing> {
    let standing = |member: &Member| {
        let seen = if member.id == me {
            PeerStatus {
                live: true,
                health: own,
                via: None,
            }
        } else {
            others(member.id)
        };
        let PeerStatus { live, health, via } = seen;
        (
            member.id,
            Standing {
                member: member.clone(),
                live,
                health,
                via,
            },
        )
    };
    membership.present().map(standing).collect()
}

//! Cluster membership: merges peers' records, admits new nodes, and replaces the cluster view after a change.
//!
//! Pings carry a digest of members and layout; the full membership is sent only if digests differ. An id belongs to one node at a
//! time: a second claimant is dismissed while the first responds, and the first is dismissed once a later incarnation has
//! started. A node that lost its data directory regains its id by name, if no node can reach the old member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::former_addresses::FormerAddresses;
use super::leadership::Leadership;
use super::role_watch::RoleWatch;
use super::shared::NodeCore;
use super::watch::Liveness;
use redynamo_base::history::log_event;
use redynamo_base::id::{NodeId, Partition};
use redynamo_base::metrics;
use redynamo_base::sort::set_of;
use redynamo_base::timeouts;
use redynamo_cluster::view::{MemberStatus, OwnershipEpoch};
use redynamo_cluster::{ClusterView, Demotions, Health, Member, Membership, MembershipDigest};
use redynamo_peer::env::blocking;
use redynamo_peer::{ClusterRequest, HandshakeRefusal, Request, Response};
use redynamo_storage::{Change, CommitTicket, Space};

/// The key in [`Space::Node`] under which the membership is stored.
pub const MEMBERSHIP_KEY: &[u8] = b"membership";

/// The shutdown message of a node that has left its cluster on request.
const LEFT_CLUSTER_MESSAGE: &str =
    "this node has left its cluster: its data has moved to the other nodes";

/// Why a node has stopped being a member.
enum Departure {
    /// The node left on request, and has handed off its data.
    Left,
    /// The node was removed or replaced.
    Dismissed(String),
}

/// This node's copy of the membership. Only this type stores the membership and replaces the cluster view.
pub struct Members {
    core: Arc<NodeCore>,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    pub roles: RoleWatch,
    membership: Mutex<Membership>,
    former_addresses: Mutex<FormerAddresses>,
    /// The commit that has the last change of the link to another site.
    link_ticket: Mutex<CommitTicket>,
    /// Digest of the membership, for pings.
    digest: Mutex<MembershipDigest>,
    /// Whether this node has lost contact with all its peers.
    lonely: AtomicBool,
    /// The members that this node has seen go down. It finds the others up when it starts, or when they join, which is no event.
    missed: Mutex<BTreeSet<NodeId>>,
    /// This node's previous incarnation, as recorded on its disk.
    last_incarnation: AtomicU64,
    /// Whether peers know a later incarnation of this node than its disk records.
    outlived: AtomicBool,
    /// The latest incarnation of this node that the first peer to admit it knew. That peer has checked that it no longer runs.
    predecessor: OnceLock<u64>,
    /// Set when this node stops being a member.
    dismissed: OnceLock<Departure>,
    /// Notified when this node stops being a member.
    dismissal: Notify,
    /// Earlier assignments of partitions to owners. Each stays alive while a command that started under it is running.
    past: Mutex<Vec<Weak<OwnershipEpoch>>>,
}

impl Members {
    pub(super) fn new(
        core: &Arc<NodeCore>,
        liveness: &Arc<Liveness>,
        leadership: &Arc<Leadership>,
        membership: Membership,
        digest: MembershipDigest,
    ) -> Arc<Members> {
        let former = FormerAddresses::load(&**core.replica().store(), MEMBERSHIP_KEY, &membership);
        Arc::new(Members {
            core: core.clone(),
            liveness: liveness.clone(),
            leadership: leadership.clone(),
            roles: RoleWatch::new(core),
            membership: Mutex::new(membership),
            former_addresses: Mutex::new(former),
            link_ticket: Mutex::new(CommitTicket(0)),
            digest: Mutex::new(digest),
            lonely: AtomicBool::new(false),
            missed: Mutex::default(),
            last_incarnation: AtomicU64::new(u64::MAX),
            outlived: AtomicBool::new(false),
            predecessor: OnceLock::new(),
            dismissed: OnceLock::new(),
            dismissal: Notify::new(),
            past: Mutex::default(),
        })
    }

    /// Stores the current membership.
    pub fn store_current_membership(&self) {
        self.store_membership(&self.membership.lock());
    }

    /// Merges a peer's membership into this node's.
    pub fn merge_membership(&self, incoming: &Membership) {
        // Ignore gossip while stopping. Reopening the store creates a new `Node`, which this one would mistake for another
        // process that uses its id.
        if self.core.is_stopping() {
            return;
        }
        let mut mine = self.membership.lock();
        let before = mine.clone();
        if mine.merge(incoming) {
            self.reconcile_own_record(&mut mine, before.members.get(&self.core.me).cloned());
            self.note_restarts_and_removals(&mine, &before);
            self.freeze_layout_if_has_data(&mut mine, &before);
            self.warn_if_layout_proposal_lost(&mine, &before);
            self.former_addresses
                .lock()
                .record_address_changes(&before, &mine);
            self.store_membership(&mine);
            if mine.link != before.link {
                *self.link_ticket.lock() = self.core.replica().committer().last_submitted();
                self.core.executor.set_link(mine.link.as_deref());
            }
            drop(mine);
            self.refresh_view(true);
            self.core.layout_due.notify_one();
            self.core.transfer_due.notify_one();
        }
    }

    /// Freezes the initial layout if this node holds data. Until it is frozen, the layout is computed from the member list, so a
    /// change of members would reassign partitions without moving their data.
    fn freeze_layout_if_has_data(&self, members: &mut Membership, before: &Membership) {
        if members.has_provisional_layout() && self.core.holds_data() {
            let settled = before.active_layout();
            if settled != members.active_layout() {
                members.freeze_layout(settled);
            }
        }
    }

    /// Logs a warning and increments a metric if the layout proposal in `before` has lost to a concurrent proposal with the same
    /// version number.
    fn warn_if_layout_proposal_lost(&self, members: &Membership, before: &Membership) {
        let next = |members: &Membership| {
            members
                .layouts
                .change_in_progress()
                .map(|change| change.next.clone())
        };
        if let (Some(lost), Some(won)) = (next(before), next(members))
            && lost != won
            && lost.version() == won.version()
        {
            metrics::LAYOUTS_REFUSED.increment();
            tracing::warn!(
                "Two layouts with version {} were proposed concurrently: {:032x} is being applied; {:032x} was rejected, and its changes are staged again",
                won.version(),
                won.hash(),
                lost.hash(),
            );
        }
    }

    /// Resets the failure detector's knowledge of members that restarted or were removed.
    pub(super) fn note_restarts_and_removals(&self, members: &Membership, before: &Membership) {
        let mut detector = self.liveness.detector();
        for (id, former) in &before.members {
            match members.members.get(id) {
                Some(member) if !member.is_current_member() => detector.forget(*id),
                Some(member) if member.incarnation > former.incarnation => {
                    detector.note_restart(*id)
                }
                _ => {}
            }
        }
    }

    /// Compares this node's member record with the one received from peers. Shuts the node down if it was removed, or if a later
    /// incarnation with its id runs at another address. If the higher incarnation number is that of an earlier run, for
    /// example because the clock was set back, the node takes a still higher one.
    fn reconcile_own_record(&self, members: &mut Membership, own_record: Option<Member>) {
        // Do nothing if this node has left the cluster voluntarily, since it is already shutting down.
        let own_record = own_record.filter(Member::is_current_member);
        let (Some(own_record), Some(recorded)) =
            (own_record, members.members.get_mut(&self.core.me))
        else {
            return;
        };
        if !recorded.is_current_member() {
            self.end_own_membership(&removal_message(self.core.me));
        } else if recorded.incarnation > own_record.incarnation {
            let is_here = recorded.peer_port == own_record.peer_port
                && (recorded.host == own_record.host || own_record.host.is_empty());
            if is_here || self.predecessor.get() >= Some(&recorded.incarnation) {
                self.mark_disk_outdated();
                let incarnation = recorded.incarnation.saturating_add(1);
                *recorded = Member {
                    incarnation,
                    state: recorded.state,
                    decision: recorded.decision,
                    ..own_record
                };
            } else if self.predecessor.get().is_none()
                && self.liveness.now() < self.core.options.failure_timeout
            {
                // This node has just started, and a peer is about to tell it whether that incarnation still runs.
                *recorded = own_record;
            } else {
                let place = recorded.peer_addr();
                self.end_own_membership(&format!(
                    "another node took the place of this one: it is at {place} under the same id"
                ));
            }
        }
    }

    /// Sets this node's previous incarnation as read from disk; 0 on the first start.
    pub fn set_previous_incarnation(&self, last_incarnation: u64) {
        self.last_incarnation
            .store(last_incarnation, Ordering::Relaxed);
    }

    /// Merges the membership from a handshake. It is valid even if a different member than the dialled one sent it.
    pub fn merge_from_handshake(
        &self,
        membership: &Membership,
        last_seen_incarnation: Option<u64>,
    ) {
        self.detect_outdated_disk(last_seen_incarnation);
        self.predecessor
            .get_or_init(|| last_seen_incarnation.unwrap_or_default());
        self.merge_membership(membership);
    }

    /// Returns the addresses at which to search for unreachable members: `seeds` and former addresses, except those of live
    /// members. The result is empty if all members are live.
    pub fn rediscovery_addresses(&self, seeds: &[String]) -> BTreeSet<String> {
        let view = self.core.view();
        let mut former = self.former_addresses.lock();
        if view.nodes.values().all(|it| it.live) {
            if let Some(change) = former.clear() {
                // If deleting the stored addresses fails, the next start merely dials some stale ones.
                let _ = self.core.replica().committer().submit([change], &[]);
            }
            return BTreeSet::new();
        }
        let mut addresses = set_of(seeds.iter().cloned().chain(former.all()));
        for standing in view.nodes.values().filter(|it| it.live) {
            addresses.remove(&standing.member.peer_addr());
        }
        addresses
    }

    /// Marks the disk as outdated if `last_seen_incarnation`, the last incarnation of this node that a peer knows, is later than
    /// the one recorded on disk. The disk is then an old copy, or another process used this node's id, so acknowledged writes may
    /// be missing.
    fn detect_outdated_disk(&self, last_seen_incarnation: Option<u64>) {
        let own = self.incarnation_of(self.core.me);
        if last_seen_incarnation
            .is_some_and(|seen| seen > self.last_incarnation.load(Ordering::Relaxed))
            && last_seen_incarnation != own
        {
            self.mark_disk_outdated();
        }
    }

    fn mark_disk_outdated(&self) {
        if !self.outlived.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "Other nodes have seen a later run of this node than its disk records: its data directory is out of date"
            );
            self.core.catch_up_due.notify_one();
        }
    }

    /// Ends this node's membership, so that it shuts down and reports `why`.
    pub fn end_own_membership(&self, why: &str) {
        self.signal_departure(Departure::Dismissed(why.to_owned()));
    }

    /// Shuts this node down after it has handed off its data.
    pub(super) fn leave(&self) {
        self.signal_departure(Departure::Left);
    }

    /// Whether this node has left the cluster on request.
    pub fn has_left(&self) -> bool {
        matches!(self.dismissed.get(), Some(Departure::Left))
    }

    fn signal_departure(&self, departure: Departure) {
        if self.dismissed.set(departure).is_ok() {
            self.dismissal.notify_one();
        }
    }

    pub(super) fn was_removed(&self, id: NodeId) -> bool {
        self.lock().members.get(&id).map(Member::is_current_member) == Some(false)
    }

    /// Returns why this node's membership ended, or `None` while it is a member.
    #[inline]
    pub fn why_membership_ended(&self) -> Option<&str> {
        self.dismissed.get().map(|departure| match departure {
            Departure::Left => LEFT_CLUSTER_MESSAGE,
            Departure::Dismissed(why) => why.as_str(),
        })
    }

    /// Waits until this node's membership ends, and returns the reason.
    pub async fn wait_until_membership_ends(&self) -> String {
        loop {
            if let Some(why) = self.why_membership_ended() {
                return why.to_owned();
            }
            self.dismissal.notified().await;
        }
    }

    /// Admits a new node or a restarted member. If `joining` is set, a node with an empty directory may also replace an
    /// unreachable member of the same name.
    pub async fn admit(
        &self,
        newcomer: Member,
        joining: bool,
    ) -> Result<AdmitOutcome, HandshakeRefusal> {
        let mut next = self.membership();
        if let Some(member) = next.members.get(&newcomer.id).cloned() {
            if let Some(why) = self.reason_to_reject_rejoin(&member, &newcomer).await? {
                return Ok(AdmitOutcome::Dismissed(why));
            }
            next.members.insert(newcomer.id, newcomer);
            self.merge_membership(&next);
            return Ok(AdmitOutcome::Known(member.incarnation));
        }
        let may_hold_data = self.any_member_may_hold_data().await;
        next = self.membership();
        if let Some(other) = next.member_named(&newcomer.name) {
            let id = other.id;
            let incarnation = other.incarnation;
            if id == newcomer.id {
                // Gossip from a peer has added the joining node to the membership in the meantime.
                return Ok(AdmitOutcome::Known(incarnation));
            }
            let taken = HandshakeRefusal::NameTaken {
                name: newcomer.name.clone(),
                by: id,
            };
            // A joining node may reuse an existing member's name only if that member is down. This node can tell whether a member
            // is down only after it has itself been running for one failure timeout.
            let knows = self.liveness.now() >= self.core.options.failure_timeout;
            let free = id != self.core.me
                && joining
                && knows
                && !self.liveness.is_reached_by_anyone(id, u64::MAX).await;
            return if free {
                Ok(AdmitOutcome::Known(incarnation))
            } else {
                Err(taken)
            };
        }
        if may_hold_data {
            // Freeze the layout, so that the new node owns no partition before it has pulled the data.
            next.freeze_layout(next.active_layout());
        }
        next.members.insert(newcomer.id, newcomer);
        self.merge_membership(&next);
        Ok(AdmitOutcome::New)
    }

    /// Returns the reason to dismiss a node that claims a member's id: the member was removed, or responds at another address.
    ///
    /// A member that has just moved still appears live at its old address. So the connecting node is dismissed as a duplicate
    /// only if the old address responds to a new call from this node. If only other nodes report reaching it, the connection is
    /// merely refused, and the connecting node tries again.
    async fn reason_to_reject_rejoin(
        &self,
        member: &Member,
        newcomer: &Member,
    ) -> Result<Option<String>, HandshakeRefusal> {
        let (id, incarnation, at) = (member.id, member.incarnation, member.peer_addr());
        if !member.is_current_member() {
            return Ok(Some(removal_message(id)));
        }
        if newcomer.incarnation == incarnation || newcomer.peer_addr() == at {
            return Ok(None);
        }
        let answers = id == self.core.me || self.liveness.is_responding(id, incarnation).await;
        let is_reached = answers || self.liveness.is_reached_by_anyone(id, incarnation).await;
        // Read the member's incarnation again. If a peer has meanwhile reported the newcomer's incarnation or a later one, the
        // member has only changed its address, and there is no conflict.
        let known = self.incarnation_of(id);
        if !is_reached || known > Some(incarnation) && known >= Some(newcomer.incarnation) {
            Ok(None)
        } else if answers {
            Ok(Some(format!(
                "another node took the place of this one: {id} is live at {at}"
            )))
        } else {
            Err(HandshakeRefusal::MayRunElsewhere { id, at })
        }
    }

    /// Whether any member may hold data. An unresponsive member is assumed to hold some.
    async fn any_member_may_hold_data(&self) -> bool {
        if self.core.holds_data() || !self.membership().has_provisional_layout() {
            return true;
        }
        let peers = self.core.peer_ids().into_iter();
        let exchanged =
            join_all(peers.map(|peer| self.try_exchange_members_with_retry(peer))).await;
        exchanged.contains(&false)
            || self.core.holds_data()
            || !self.membership().has_provisional_layout()
    }

    /// Exchanges memberships with a peer, with retries since a new member may not be listening yet. Returns whether that
    /// succeeded.
    async fn try_exchange_members_with_retry(&self, peer: NodeId) -> bool {
        let asking = async {
            while !self.try_exchange_members(peer).await {
                sleep(timeouts::node::NEW_MEMBER_RETRY).await;
            }
        };
        timeout(timeouts::node::NEW_MEMBER, asking).await.is_ok()
    }

    /// Re-evaluates the liveness and health of all members, and replaces the cluster view if anything changed.
    pub(super) fn refresh_view(&self, members_changed: bool) {
        let membership = self.membership.lock();
        let executor = &self.core.executor;
        let old = executor.view().load_full();
        self.roles.observe(&self.core, &old);
        let demotions = self
            .leadership
            .update_demotions(&self.liveness.detector(), self.liveness.now());
        let own = self.core.health();
        let opinion = {
            let detector = self.liveness.detector();
            let now = self.liveness.now();
            let ids = || membership.current_members().map(|member| member.id);
            let of = |id: NodeId| {
                if detector.is_live(id, now) {
                    PeerStatus::live(detector.health(id))
                } else {
                    PeerStatus {
                        via: detector.find_relay(id, now, ids()),
                        ..PeerStatus::default()
                    }
                }
            };
            let own = PeerStatus::live(own);
            ids()
                .map(|id| (id, if id == self.core.me { own } else { of(id) }))
                .collect::<BTreeMap<_, _>>()
        };
        let same = |standing: &MemberStatus| {
            let MemberStatus {
                live, health, via, ..
            } = *standing;
            opinion.get(&standing.member.id) == Some(&PeerStatus { live, health, via })
        };
        let mut statuses = old.nodes.iter();
        let is_reranked = statuses.any(|(id, it)| {
            (it.demotion, it.unreached.as_deref())
                != (demotions.get(*id), demotions.unreached_by(*id))
        });
        if !members_changed && !is_reranked && old.nodes.values().all(same) {
            return;
        }
        let nodes = member_statuses(&membership, (self.core.me, own), &demotions, |id| {
            opinion.get(&id).copied().unwrap_or_default()
        });
        let epoch = if members_changed {
            ownership_epoch_for(&membership, &old)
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
        let mut ids = old.nodes.keys();
        let is_missed = ids.any(|id| serves(&old, id) && !serves(&view, id));
        self.core.senders.on_view_change(&old, &view);
        self.update_terms_on_view_change(&old, &view);
        executor
            .step_engine()
            .consensus()
            .on_view_change(&old, &view);
        executor.leases().on_view_change(&old, &view);
        executor.set_view(view);
        if is_missed || is_reranked {
            // Ping at once, to tell peers which members are demoted, and which this node cannot reach. Otherwise they may keep
            // sending it commands to relay to those members.
            self.liveness.ping_now();
        }
        executor.waiters().queues().notify_coordinator_change();
    }

    /// Requires a catch-up for partitions that this node begins to coordinate or own, since it may have missed their writes.
    fn update_terms_on_view_change(&self, old: &ClusterView, new: &ClusterView) {
        let terms = self.core.terms();
        let incarnation = |view: &ClusterView, id| {
            Some(view.nodes.get(id).filter(|it| it.live)?.member.incarnation)
        };
        // Find the nodes that have just come up. Compare incarnations, because a node that restarted quickly was never seen as
        // down.
        for id in new.nodes.keys() {
            if new.is_live(*id) && incarnation(new, id) != incarnation(old, id) {
                terms.invalidate_grants_of(*id, &new.ring);
            }
        }
        let was_mine = |partition: &Partition| old.coordinator(*partition) == Some(self.core.me);
        // Send this node's terms to every new coordinator, even if this node was not the previous one: a starting node discovers
        // its peers one by one, so its choice of coordinator may change several times.
        let changes_hands =
            |partition: &Partition| old.coordinator(*partition) != new.coordinator(*partition);
        let changed = new.partitions().filter(changes_hands);
        let left = changed.filter_map(|at| Some((at, new.coordinator(at)?)));
        terms.send_terms_to_successors(left.filter(|(_, next)| *next != self.core.me));
        for partition in new.partitions() {
            let mine = new.coordinator(partition) == Some(self.core.me);
            // Catch up only if the owners changed outside a layout change, since a layout change itself transfers all data to the
            // new owners.
            let changing = old.epoch.is_changing() || new.epoch.is_changing();
            let moved = !changing && old.ring.owners(partition) != new.ring.owners(partition);
            // A node that becomes an owner of a region is no longer authoritative, even if it was already the coordinator: as a
            // non-owner it did not receive all of the region's rows.
            let gained = |(region, _)| new.owns_region(region) && !old.owns_region(region);
            let quorums = || terms.distinct_write_quorums(new, partition);
            let gains = || changing && quorums().into_iter().any(gained);
            if moved && !new.is_sole_member() {
                terms.set_caught_up(partition, false);
            } else if mine && (!was_mine(&partition) || gains()) {
                terms.revoke_authority(partition);
            }
        }
        self.core.catch_up_due.notify_one();
    }

    fn log_changes(&self, old: &ClusterView, new: &ClusterView) {
        let mut missed = self.missed.lock();
        missed.retain(|id| new.is_member(*id));
        for (id, standing) in &new.nodes {
            let name = &standing.member.name;
            match old.nodes.get(id).map(|before| before.live) {
                None => log_event!(info, Layout, "Node {name} ({id}) joined"),
                Some(false) if standing.live && missed.remove(id) => {
                    log_event!(info, Node, "Node {name} ({id}) is up")
                }
                Some(false) if standing.live => tracing::info!("Node {name} ({id}) is up"),
                Some(true) if !standing.live => {
                    missed.insert(*id);
                    log_event!(warn, Node, "Node {name} ({id}) is down")
                }
                _ => {}
            }
        }
        for (id, standing) in old
            .nodes
            .iter()
            .filter(|(id, _)| !new.nodes.contains_key(id))
        {
            log_event!(
                info,
                Layout,
                "Node {} ({id}) has left the cluster",
                standing.member.name
            );
        }
        let version = new.ring.layout().version();
        if !new.epoch.is_changing()
            && (old.epoch.is_changing() || old.ring.layout().version() != version)
        {
            let owners = new.ring.layout().members().len();
            log_event!(
                debug,
                Layout,
                "Layout {version} is in force, with data on {owners} of the nodes"
            );
        }
        let has_stand_ins = |view: &ClusterView| {
            !self
                .core
                .executor
                .dbs_with_stand_ins(view.ring.layout())
                .is_empty()
        };
        if !Arc::ptr_eq(&old.ring, &new.ring) && has_stand_ins(new) && !has_stand_ins(old) {
            let rule = self.core.executor.describe_stand_ins(new.ring.layout());
            log_event!(
                info,
                Layout,
                "The cluster has more nodes than copies of a key: {rule}"
            );
        }
        self.log_isolation(old, new);
    }

    /// Logs once when this node has lost all of its peers. It keeps serving what it can.
    fn log_isolation(&self, old: &ClusterView, new: &ClusterView) {
        let live =
            |view: &ClusterView| view.nodes.values().filter(|standing| standing.live).count();
        let others = new.nodes.len().saturating_sub(1);
        if live(new) > 1 || others == 0 {
            if self.lonely.swap(false, Ordering::Relaxed) {
                tracing::info!("This node can reach other members again");
            }
        } else if live(old) > 1 && !self.lonely.swap(true, Ordering::Relaxed) {
            log_event!(
                warn,
                Node,
                "This node is alone: none of {others} other members answers"
            );
        }
    }

    pub(super) fn store_membership(&self, membership: &Membership) {
        let change = Change::put(Space::Node, MEMBERSHIP_KEY, membership.encode());
        let addresses = self.former_addresses.lock().to_store_change();
        let changes = [change].into_iter().chain(addresses);
        if let Err(error) = self.core.replica().committer().submit(changes, &[]) {
            tracing::warn!("the membership could not be stored: {error}");
        }
    }

    /// Syncs the link as it is now, whatever `appendfsync` says, and returns whether that has succeeded. A node that forgot having
    /// yielded the home would write again. See rule 36 (homes).
    pub(super) fn sync_link(&self) -> impl Future<Output = bool> + use<> {
        let (ticket, env) = (*self.link_ticket.lock(), self.core.env.clone());
        let committer = self.core.replica().committer().clone();
        async move {
            if committer.synced() >= ticket {
                return ticket == CommitTicket(0) || !committer.has_failed();
            }
            committer.wait(ticket).await.is_ok()
                && blocking(&*env, move || committer.sync().is_ok()).await == Some(true)
        }
    }

    /// Exchanges memberships with several peers concurrently. Returns the peers that responded.
    pub(super) async fn exchange_members_with_all(&self, peers: Vec<NodeId>) -> Vec<NodeId> {
        let exchange = |peer| async move { self.try_exchange_members(peer).await.then_some(peer) };
        let responders = join_all(peers.into_iter().map(exchange)).await;
        responders.into_iter().flatten().collect()
    }

    /// Exchanges memberships with a peer. Returns whether the peer responded.
    pub(super) async fn try_exchange_members(&self, peer: NodeId) -> bool {
        self.exchange_members(peer).await.is_some()
    }

    /// Exchanges memberships with a peer, and returns the peer's. Its link is on the peer's disk.
    pub(super) async fn exchange_members(&self, peer: NodeId) -> Option<Membership> {
        let request = Request::Cluster(ClusterRequest::Members(self.membership()));
        let Response::Members(theirs) = self.core.call_peer(peer, request).await? else {
            return None;
        };
        self.merge_membership(&theirs);
        Some(theirs)
    }

    /// Whether this node has lost contact with all its peers.
    pub fn has_lost_all_peers(&self) -> bool {
        self.lonely.load(Ordering::Relaxed)
    }

    /// Returns the digest of the membership and layout.
    pub fn digest(&self) -> MembershipDigest {
        *self.digest.lock()
    }

    /// Returns this node's own member record.
    pub fn own_member(&self) -> Option<Member> {
        self.membership.lock().members.get(&self.core.me).cloned()
    }

    pub(super) fn incarnation_of(&self, id: NodeId) -> Option<u64> {
        Some(self.lock().members.get(&id)?.incarnation)
    }

    pub fn membership(&self) -> Membership {
        self.membership.lock().clone()
    }

    /// Whether all commands that started before the latest change of partition ownership have ended.
    pub(super) fn are_old_epoch_commands_done(&self) -> bool {
        let mut past = self.past.lock();
        past.retain(|epoch| epoch.strong_count() > 0);
        past.is_empty()
    }

    /// Locks the membership. After changing it, the caller must store it (`store_membership`), unlock, and update the view (`refresh_view`).
    pub(super) fn lock(&self) -> MutexGuard<'_, Membership> {
        self.membership.lock()
    }

    /// Returns whether peers have reported a later incarnation of this node than its disk records, and resets that flag. If so,
    /// the disk may have been rolled back, and the node must switch to a new actor.
    pub(super) fn take_disk_outdated_flag(&self) -> bool {
        self.outlived.swap(false, Ordering::Relaxed)
    }
}

/// The result of admitting a connecting node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdmitOutcome {
    /// The node has become a member.
    New,
    /// The node is a known member, or replaces the member of the same name. Holds that member's previous incarnation.
    Known(u64),
    /// The node was removed, or another process has its id.
    Dismissed(String),
}

fn removal_message(id: NodeId) -> String {
    format!("node {id} was removed from its cluster: to join again it needs an empty directory")
}

/// Returns the partition ownership for this membership, reusing the epoch of `old` if ownership is unchanged.
fn ownership_epoch_for(membership: &Membership, old: &ClusterView) -> Arc<OwnershipEpoch> {
    let epoch = OwnershipEpoch::new(membership.current_owners(), Some(&old.epoch));
    if epoch == *old.epoch {
        old.epoch.clone()
    } else {
        Arc::new(epoch)
    }
}

/// A peer's liveness and health as this node sees them: see [`MemberStatus`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct PeerStatus {
    live: bool,
    health: Health,
    via: Option<NodeId>,
}

impl PeerStatus {
    fn live(health: Health) -> PeerStatus {
        PeerStatus {
            live: true,
            health,
            via: None,
        }
    }
}

/// Returns the status of every member, using `own_health` for this node and `peer_status` for its peers.
pub(crate) fn member_statuses(
    membership: &Membership,
    (me, own_health): (NodeId, Health),
    demotions: &Demotions,
    peer_status: impl Fn(NodeId) -> PeerStatus,
) -> BTreeMap<NodeId, MemberStatus> {
    let standing = |member: &Member| {
        let seen = if member.id == me {
            PeerStatus::live(own_health)
        } else {
            peer_status(member.id)
        };
        let PeerStatus { live, health, via } = seen;
        let status = MemberStatus {
            member: member.clone(),
            live,
            health,
            via,
            demotion: demotions.get(member.id),
            unreached: demotions.unreached_by(member.id).map(Vec::from),
        };
        (member.id, status)
    };
    membership.current_members().map(standing).collect()
}

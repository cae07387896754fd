//! Catch-up: a node pulls a partition from enough other owners before it coordinates from its local data alone. A node that may
//! have lost data also recovers every write that it acknowledged before it counts in quorums and issues dots again (see rule 6
//! (amnesia)).
//!
//! This node and any N − W other owners intersect every write quorum, so together they have every acknowledged write. A
//! coordinator claims a term from those owners before it pulls (see rule 7 (terms)). Until it is authoritative, it claims the
//! term and fetches each key before it evaluates a command. A node that has just started or returned lets others coordinate if
//! possible, and catches up without claiming terms.
//!
//! A write that this node acknowledged and lost is on W − 1 other owners, so any N − W + 1 others include one that has it. Only
//! voting owners count for this. Pulling from all other owners, voting or not, also suffices, since there is nothing more to
//! learn: that is how a cluster recovers after all nodes lost power together. A node that lost data has also forgotten which
//! terms it granted, and learns them again before it counts in quorums.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::gossip::Gossip;
use super::membership::Members;
use super::shared::NodeCore;
use super::verify::SyncSchedule;
use super::watch::Liveness;
use redynamo_base::id::{ActorId, NodeId, Partition, Region};
use redynamo_base::sort::{map_of, set_of};
use redynamo_cluster::ClusterView;
use redynamo_peer::env::blocking;
use redynamo_replica::AcceptedWrites;
use redynamo_replication::leadership::term::GrantedTerm;
use redynamo_replication::repair::sync::SyncError;
use redynamo_replication::shared::quorum::min_overlapping_owners;
use redynamo_replication::shared::throttle::WorkPriority;
use redynamo_replication::step::consensus::takeover;

/// How long the catch-up loop waits before it retries or checks for new work.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait after a request to catch up, so that a burst of requests is handled together.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// How long background catch-up runs before this node retries the terms that it has failed to obtain.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The number of partitions pulled per batch.
const PARTITIONS_PER_BATCH: usize = 32;

/// The peers that this node has pulled from since it started or detected a possible loss of data.
pub(super) struct RecoveryProgress {
    began: Instant,
    /// For each partition, the owners pulled from, and whether each counted in quorums at that time.
    responders: BTreeMap<Partition, BTreeMap<NodeId, bool>>,
    /// Peers from which this node has pulled any data that they hold as stand-ins.
    stand_ins: BTreeSet<NodeId>,
    /// Peers that have sent their membership and layouts.
    informants: BTreeSet<NodeId>,
}

impl RecoveryProgress {
    fn new() -> RecoveryProgress {
        RecoveryProgress {
            began: Instant::now(),
            responders: BTreeMap::new(),
            stand_ins: BTreeSet::new(),
            informants: BTreeSet::new(),
        }
    }

    /// Whether a partition was fully pulled from `peer` while that peer counted in quorums.
    fn has_pulled(&self, peer: NodeId, partition: Partition) -> bool {
        self.responders
            .get(&partition)
            .and_then(|responders| responders.get(&peer))
            .is_some_and(|votes| *votes)
    }
}

/// Brings this node up to date, and decides when it is ready.
pub struct CatchUp {
    core: Arc<NodeCore>,
    liveness: Arc<Liveness>,
    members: Arc<Members>,
    gossip: Arc<Gossip>,
    sync_schedule: Arc<SyncSchedule>,
    /// Whether this node has been ready since it started.
    was_ready: AtomicBool,
}

impl CatchUp {
    pub(super) fn new(
        core: &Arc<NodeCore>,
        liveness: &Arc<Liveness>,
        members: &Arc<Members>,
        gossip: &Arc<Gossip>,
        sync_schedule: &Arc<SyncSchedule>,
    ) -> Arc<CatchUp> {
        Arc::new(CatchUp {
            core: core.clone(),
            liveness: liveness.clone(),
            members: members.clone(),
            gossip: gossip.clone(),
            sync_schedule: sync_schedule.clone(),
            was_ready: AtomicBool::new(false),
        })
    }

    pub(super) async fn catch_up_loop(self: Arc<Self>) {
        let mut recollection = RecoveryProgress::new();
        while !self.core.is_stopping() {
            if self.core.replica().identity().is_actor_suspended()
                || self.members.take_disk_outdated_flag()
            {
                if !self.try_become_amnesiac().await {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                recollection = RecoveryProgress::new();
            }
            self.catch_up(&mut recollection).await;
            if timeout(POLL_INTERVAL, self.core.catch_up_due.notified())
                .await
                .is_ok()
            {
                sleep(DEBOUNCE_DELAY).await;
            }
        }
    }

    /// Takes a new actor id and stops counting in quorums, because a peer has shown that this node's disk is outdated.
    async fn try_become_amnesiac(&self) -> bool {
        tracing::warn!(
            "This node takes a new actor id and is excluded from quorums until it has caught up with the other nodes"
        );
        self.core.mark_not_caught_up();
        let taken = self.switch_to_new_actor_id(true).await;
        self.members.refresh_view(false);
        taken
    }

    async fn switch_to_new_actor_id(&self, amnesiac: bool) -> bool {
        let replica = self.core.replica().clone();
        let fresh = ActorId(self.core.env.random());
        match blocking(&*self.core.env, move || {
            replica.identity().switch_actor(fresh, amnesiac)
        })
        .await
        {
            Some(Ok(())) => true,
            Some(Err(error)) => {
                tracing::warn!("could not allocate a new actor id: {error}");
                false
            }
            None => false,
        }
    }

    /// Pulls missing writes from the live owners, for the partitions in which this node is behind or may have lost data.
    /// Partitions that it coordinates come first, and their terms are claimed before the pull, so that no write is missed. The
    /// slower pull of the rest is interrupted when this node has to claim another term.
    async fn catch_up(self: &Arc<Self>, progress: &mut RecoveryProgress) {
        if !self
            .core
            .replica()
            .write_acceptance()
            .accepts(AcceptedWrites::Removals)
            || self.liveness.is_discovering_peers()
        {
            return;
        }
        self.core
            .terms()
            .reconfirm_grants(&self.coordinated_partitions())
            .await;
        let (behind, coordinated) = self.stale_and_unclaimed_partitions();
        let trusts_itself = self.is_recovered();
        if behind.is_empty() && coordinated.is_empty() && trusts_itself {
            return self.become_ready();
        }
        if !behind.is_empty() && !self.liveness.is_seen_live_over_working_links() {
            // Postpone the sync until the peers consider this node live. Until then they send it no new writes, so it would fall
            // behind again.
            return self.replace_unconfirmed_actor_id(progress).await;
        }
        let supported = self.core.terms().claimable_partitions(&coordinated).await;
        let holds = self.core.terms().claim_terms(&supported).await;
        self.pull_partitions(&coordinated, &holds, WorkPriority::CatchUp, progress)
            .await;
        let left: BTreeSet<Partition> = if trusts_itself {
            self.stale_and_unclaimed_partitions()
                .0
                .into_iter()
                .collect()
        } else {
            self.owned_or_pending_partitions().into_iter().collect()
        };
        let left: Vec<Partition> = left.into_iter().collect();
        let unclaimed = BTreeMap::new();
        tokio::select! {
            biased;
            () = self.wait_until_term_claim_is_due(&coordinated) => return self.core.catch_up_due.notify_one(),
            () = self.pull_partitions(&left, &unclaimed, WorkPriority::Repair, progress) => {}
        }
        self.advance_recovery(progress).await;
        self.replace_unconfirmed_actor_id(progress).await;
        self.become_ready();
    }

    /// Waits until some partition needs this node to claim a term. Partitions in `already_tried`, whose claim was already
    /// attempted, count only after [`CLAIM_RETRY_INTERVAL`] has passed.
    async fn wait_until_term_claim_is_due(&self, already_tried: &[Partition]) {
        let began = Instant::now();
        loop {
            let unclaimed = self.stale_and_unclaimed_partitions().1;
            let again = began.elapsed() >= CLAIM_RETRY_INTERVAL && !unclaimed.is_empty();
            if again
                || unclaimed
                    .iter()
                    .any(|partition| !already_tried.contains(partition))
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Pulls partitions in batches from all their live owners, and marks each as caught up if enough owners responded.
    async fn pull_partitions(
        self: &Arc<Self>,
        partitions: &[Partition],
        granted_terms: &BTreeMap<Partition, GrantedTerm>,
        priority: WorkPriority,
        progress: &mut RecoveryProgress,
    ) {
        let mut away = BTreeSet::new();
        for group in partitions.chunks(PARTITIONS_PER_BATCH) {
            let mut responders = map_of(group.iter().map(|at| (*at, Vec::new())));
            let needed = set_of(
                group
                    .iter()
                    .copied()
                    .filter(|at| self.must_pull_partition_again(*at, granted_terms)),
            );
            for (peer, mut partitions) in self.partitions_by_live_owner(group) {
                partitions.retain(|partition| {
                    needed.contains(partition) || !progress.has_pulled(peer, *partition)
                });
                if partitions.is_empty() || away.contains(&peer) {
                    continue;
                }
                if !self.is_recovered()
                    && !takeover::try_copy_fences_and_intents(
                        self.core.executor.step_engine().consensus(),
                        peer,
                        &partitions,
                    )
                    .await
                {
                    away.insert(peer);
                    continue;
                }
                let pulled = self
                    .core
                    .pull_partitions_from(peer, &partitions, priority)
                    .await;

                if pulled.ended == Some(SyncError::Away) {
                    away.insert(peer);
                }
                self.sync_schedule.record_synced(peer, &pulled.partitions);
                for partition in pulled.partitions {
                    progress
                        .responders
                        .entry(partition)
                        .or_default()
                        .insert(peer, pulled.votes);
                    if pulled.votes {
                        responders.entry(partition).or_default().push(peer);
                    }
                }
                self.mark_caught_up_partitions(&responders, granted_terms);
            }
            self.mark_caught_up_partitions(&responders, granted_terms);
        }
    }

    /// Returns whether a partition must be pulled even from peers that it was pulled from before. That is so if this node has
    /// just obtained a term for it (listed in `granted_terms`), or has not yet caught up on it.
    fn must_pull_partition_again(
        &self,
        partition: Partition,
        granted_terms: &BTreeMap<Partition, GrantedTerm>,
    ) -> bool {
        granted_terms.contains_key(&partition) || !self.core.terms().is_caught_up(partition)
    }

    fn mark_caught_up_partitions(
        &self,
        responders: &BTreeMap<Partition, Vec<NodeId>>,
        granted_terms: &BTreeMap<Partition, GrantedTerm>,
    ) {
        for (partition, others) in responders {
            if self
                .core
                .terms()
                .intersects_all_write_quorums(*partition, others)
                || self.all_other_owners_responded(*partition, others)
            {
                self.core.terms().set_caught_up(*partition, true);
            }
            let Some(granted_term) = granted_terms.get(partition) else {
                continue;
            };
            let mut granted = others.clone();
            granted.retain(|peer| granted_term.granted.contains(peer));
            let terms = self.core.terms();
            if terms.intersects_all_write_quorums(*partition, &granted) {
                terms.set_authoritative(*partition, granted_term);
            }
        }
    }

    /// Returns whether this node owns `partition` and every other owner is among `responders` or was removed from the cluster.
    /// Waiting for removed owners would deadlock, since only a caught-up node takes them out of the layout. A true result does
    /// not make this node authoritative.
    fn all_other_owners_responded(&self, partition: Partition, responders: &[NodeId]) -> bool {
        let view = self.core.view();
        let is_awaited = |id: &NodeId| {
            *id != self.core.me && view.nodes.contains_key(id) && !responders.contains(id)
        };
        view.owns(partition) && !view.ring.owners(partition).iter().any(is_awaited)
    }

    /// Returns whether this node's actor id is confirmed as safe to use, and the node is not amnesiac.
    fn is_recovered(&self) -> bool {
        self.core.replica().identity().is_actor_confirmed()
            && !self.core.replica().identity().is_amnesiac()
    }

    /// Advances this node's recovery after a start. Once it has synced from enough owners, it may write under its actor id again.
    /// If it may have lost data, it counts in quorums only after it has also synced from all stand-ins and relearned the terms
    /// that it granted.
    async fn advance_recovery(self: &Arc<Self>, progress: &mut RecoveryProgress) {
        if self.is_recovered() || self.core.replica().identity().is_actor_suspended() {
            return;
        }
        if !self.knows_current_layout(progress).await
            || !self.has_pulled_from_enough_owners(progress)
        {
            return;
        }
        self.core.replica().identity().confirm_actor();
        if !self.core.replica().identity().is_amnesiac()
            || !self.try_pull_from_all_live_peers(progress).await
        {
            return;
        }
        let (executor, peers) = (
            &self.core.executor,
            self.core.live_peers_except(self.core.me),
        );
        if !executor
            .terms()
            .try_recover_granted_terms(&peers, &self.owned_or_pending_partitions())
            .await
        {
            return;
        }
        let replica = self.core.replica().clone();
        match blocking(&*self.core.env, move || replica.identity().mark_recovered()).await {
            Some(Ok(())) => tracing::info!(
                "This node has recovered all acknowledged writes, and counts in quorums"
            ),
            Some(Err(error)) => {
                tracing::warn!("could not record on disk that this node has recovered: {error}")
            }
            None => {}
        }
        self.members.refresh_view(false);
    }

    /// Whether this node has learned the current layout from a voting member, or else from all members. After data loss its
    /// stored layout may be stale, and may assign it no partitions, in which case no sync would reveal the newer layout.
    async fn knows_current_layout(&self, progress: &mut RecoveryProgress) -> bool {
        let mut missing = self.core.peer_ids();
        missing.retain(|peer| !progress.informants.contains(peer));
        progress
            .informants
            .extend(self.members.exchange_members_with_all(missing).await);
        // Read the member list again, since the exchange with the peers may have added members.
        let others = self.core.peer_ids();
        let view = self.core.view();
        let has_reported = |peer: &NodeId| progress.informants.contains(peer);
        let counts = |peer: &NodeId| {
            view.nodes
                .get(peer)
                .is_some_and(|standing| standing.health.votes)
        };
        others.iter().all(has_reported)
            || others.iter().any(|peer| has_reported(peer) && counts(peer))
    }

    /// Returns whether this node has synced enough to recover the writes that it may have lost: each partition from N − W + 1
    /// voting owners, or from all other owners. During a layout change, this must hold for each owner set, old and new, that
    /// includes this node. Removed members are ignored.
    fn has_pulled_from_enough_owners(&self, progress: &RecoveryProgress) -> bool {
        let view = self.core.view();
        let enough = |region: Region, owners: &[NodeId], need: usize| {
            let responders = |id: &NodeId| progress.responders.get(&region.partition)?.get(id);
            let is_there = |id: &&NodeId| **id != self.core.me && view.nodes.contains_key(id);
            let votes = owners
                .iter()
                .filter(|id| responders(id) == Some(&true))
                .count();
            // After replacing a damaged store, require a response from an owner that counts in quorums. Otherwise owners that all
            // lost their data could sync with each other and consider themselves caught up.
            let has_source = votes > 0 || !self.core.replica().known_damage().is_refilling();
            has_source
                && (votes >= need
                    || owners
                        .iter()
                        .filter(is_there)
                        .all(|id| responders(id).is_some()))
        };
        !self.any_local_owner_set_matches(&view, |region, owners, need| {
            !enough(region, owners, need)
        })
    }

    /// Whether so many owners were removed that the remaining owners may lack an acknowledged write.
    fn too_many_owners_removed(&self, progress: &RecoveryProgress) -> bool {
        let view = self.core.view();
        let lacks = |region: Region, owners: &[NodeId], need: usize| {
            let votes = owners
                .iter()
                .filter(|id| progress.has_pulled(**id, region.partition))
                .count();
            votes < need && owners.iter().any(|id| !view.nodes.contains_key(id))
        };
        self.any_local_owner_set_matches(&view, lacks)
    }

    /// Whether `test` holds for any current or future owner set that includes this node. `test` receives the region, its owners,
    /// and the number of other owners needed to intersect every write quorum.
    fn any_local_owner_set_matches(
        &self,
        view: &ClusterView,
        test: impl Fn(Region, &[NodeId], usize) -> bool,
    ) -> bool {
        let kinds = |partition| self.core.terms().distinct_write_quorums(view, partition);
        let mut kinds = self
            .owned_or_pending_partitions()
            .into_iter()
            .flat_map(kinds);
        kinds.any(|(region, write)| {
            let sets = [view.ring.owners_of(region), view.pending_owners(region)];
            let mut mine = sets.into_iter().filter(|owners| owners.contains(&view.me));
            mine.any(|owners| {
                let write = self.core.executor.guaranteed_copies(owners.len(), write);
                let need = min_overlapping_owners(owners.len(), write).min(owners.len() - 1);
                test(region, owners, need)
            })
        })
    }

    /// Pulls this node's partitions from all live members, which may hold data as stand-ins or former owners. Returns whether all
    /// pulls succeeded. If too few owners remain to recover from, returns false until every member has been pulled from,
    /// including those now down.
    async fn try_pull_from_all_live_peers(
        self: &Arc<Self>,
        progress: &mut RecoveryProgress,
    ) -> bool {
        let mine = self.owned_or_pending_partitions();
        for peer in self.core.live_peers_except(self.core.me) {
            if progress.stand_ins.contains(&peer) {
                continue;
            }
            let pulled = self
                .core
                .pull_partitions_from(peer, &mine, WorkPriority::Repair)
                .await;
            if pulled.ended.is_some() {
                return false;
            }
            progress.stand_ins.insert(peer);
        }
        !self.too_many_owners_removed(progress)
            || self
                .core
                .peer_ids()
                .iter()
                .all(|peer| progress.stand_ins.contains(peer))
    }

    /// Takes a new actor id if no peer confirms in time that this node's data is current. Writing under the old id could then
    /// reuse the dots of lost writes, whereas a new id has issued none.
    async fn replace_unconfirmed_actor_id(&self, progress: &RecoveryProgress) {
        let waited = progress.began.elapsed() >= self.core.options.peer_timeout;
        if self.core.replica().identity().is_actor_confirmed()
            || !waited
            || !self.coordinates_anything()
        {
            return;
        }
        tracing::info!(
            "No other node is available to confirm that this node's data is current: it takes a new actor id for its writes"
        );
        self.switch_to_new_actor_id(false).await;
    }

    fn coordinates_anything(&self) -> bool {
        let view = self.core.view();
        view.ring
            .partitions()
            .iter()
            .any(|partition| view.coordinator(partition) == Some(self.core.me))
    }

    /// Whether this node has caught up as far as possible, and counts in quorums. This can be true without the node being ready:
    /// while a member is down, peers may be unable to confirm that this node's actor id is safe to reuse.
    pub fn is_caught_up_as_far_as_possible(&self) -> bool {
        let view = self.core.view();
        self.core.is_ready()
            || view.nodes.values().any(|standing| !standing.live)
                && self.core.health().votes
                && !self.core.replica().known_damage().affects_whole_store()
                && self.stale_and_unclaimed_partitions().0.is_empty()
    }

    fn become_ready(self: &Arc<Self>) {
        let (view, behind) = (self.core.view(), self.stale_and_unclaimed_partitions().0);
        // A partition that has lost its other owners must not keep a returning node from the rest of its partitions.
        let is_orphaned = |at: &Partition| {
            let mut others = view.ring.owners(*at).iter().filter(|id| **id != view.me);
            others.all(|id| !view.reaches_directly_or_by_relay(*id))
        };
        let has_returned = self.was_ready.load(Ordering::Relaxed) && view.is_member_majority_live();
        let leases = self.core.executor.given_leases();
        let is_whole = self.is_recovered()
            && behind.iter().all(|at| has_returned && is_orphaned(at))
            && !leases.may_have_pre_restart_leases();
        self.was_ready.fetch_or(is_whole, Ordering::Relaxed);
        if is_whole && !self.core.swap_ready_flag(true) {
            tracing::info!("This node has caught up and may coordinate its partitions");
            // Ping all peers, so that they agree at once on who coordinates.
            let this = self.clone();
            self.core.spawn(async move { this.gossip.ping_all().await });
        }
    }

    /// Returns the owned partitions that are not caught up, and the coordinated partitions in which this node is not
    /// authoritative.
    fn stale_and_unclaimed_partitions(&self) -> (Vec<Partition>, Vec<Partition>) {
        let (mut behind, mut unclaimed) = (self.owned_partitions(), self.coordinated_partitions());
        behind.retain(|at| !self.core.terms().is_caught_up(*at));
        unclaimed.retain(|at| !self.core.terms().is_authoritative(*at));
        (behind, unclaimed)
    }

    /// Partitions that this node owns and coordinates.
    fn coordinated_partitions(&self) -> Vec<Partition> {
        self.core
            .partitions_where(|view, at| view.owns(at) && view.coordinator(at) == Some(view.me))
    }

    pub(super) fn owned_partitions(&self) -> Vec<Partition> {
        self.core.partitions_where(|view, at| view.owns(at))
    }

    /// Returns the partitions that this node owns, including those that it gains or loses in the current layout change.
    fn owned_or_pending_partitions(&self) -> Vec<Partition> {
        self.core
            .partitions_where(|view, at| view.joint_partition_owners(at).contains(&view.me))
    }

    /// Maps each live peer to those of `partitions` that it owns, or will own after the layout change in progress.
    pub(super) fn partitions_by_live_owner(
        &self,
        partitions: &[Partition],
    ) -> BTreeMap<NodeId, Vec<Partition>> {
        let view = self.core.view();
        let mut peers: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
        for partition in partitions {
            for peer in view
                .joint_partition_owners(*partition)
                .into_iter()
                .filter(|id| *id != self.core.me && view.is_live(*id))
            {
                peers.entry(peer).or_default().push(*partition);
            }
        }
        peers
    }
}

//! Takeovers: before a node runs a step in a region, it decides all parts of earlier terms. See rule 18 (fences).
//!
//! ```text
//! pre-vote, claim a term ─▶ gather fences, intents and rows from a majority ─▶ store the fence on a majority ─▶ serve
//! ```
//!
//! The fence accepts every part gathered from that majority, unless an earlier fence has rejected it. The keys of the intents
//! stay locked until their [outcome](super::verdict) is known. A takeover begins with the first command that needs it, and covers
//! all regions of that database which have the same owners. Each serves as soon as it is [gathered](super::gather) and fenced.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::calls::{self, send_step_request_with_deadline};
use super::gather::{
    DotsByRegion, Gathering, add_issued_dots, await_region_unlocked, claim_terms_and_pull_intents,
};
use super::stuck_locks::RegionsWithStuckLocks;
use super::{Consensus, leftovers};
use crate::Replicator;
use crate::shared::quorum::Nodes;
use crate::shared::trace::{self, TraceEvent};
use crate::shared::watched::fetch_watches;
use redynamo_base::id::{ActorId, Db, NodeId, Partition, Region, Term};
use redynamo_base::invariant::{check, enforce};
use redynamo_base::metrics;
use redynamo_base::sort::{map_of, set_of};
use redynamo_base::timeouts::replication::{FENCE_FOR_PEER, STEP, STEP_POLL};
use redynamo_causality::Clock;
use redynamo_cluster::{ClusterView, DemotionReason};
use redynamo_model::KeySet;
use redynamo_model::intent::{Fence, Intent};
use redynamo_peer::{StepRequest, StepResponse};
use redynamo_replica::AcceptedWrites;

/// Tracks the regions that this node has taken over as coordinator, that is, those for which a majority of the owners have stored
/// its fence.
pub(crate) struct Fences {
    core: Arc<Replicator>,
    me: NodeId,
    /// The term number of each region's fence, or 0 if it has none. Indexed by database and partition.
    terms: Vec<AtomicU64>,
    /// The regions that are being taken over, and whether a command waits for each.
    in_progress: Mutex<BTreeMap<Region, bool>>,
    ended: Notify,
    found_intents: Notify,
}

/// Why this node could not take over a region as its coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TakeoverError {
    /// Another node coordinates the region.
    Moved,
    /// Too few owners are reachable, or this node cannot act as an owner. Only the view tells whether stand-ins may serve.
    NoMajority,
    /// This node's takeover of the region did not finish before the caller's deadline.
    Late,
}

impl Fences {
    pub(crate) fn new(core: &Arc<Replicator>) -> Fences {
        let count =
            usize::from(core.databases + 1) * usize::from(core.replica.partitions().count());
        Fences {
            core: core.clone(),
            me: core.view.load().me,
            terms: (0..count).map(|_| AtomicU64::new(0)).collect(),
            in_progress: Mutex::default(),
            ended: Notify::new(),
            found_intents: Notify::new(),
        }
    }

    /// Returns the term of this node's fence, unless a later term is known or this node may have lost data.
    #[inline]
    pub(crate) fn term(&self, region: Region) -> Option<Term> {
        let term = Term {
            number: self.atomic_term_number(region)?.load(Ordering::SeqCst),
            node: self.me,
        };
        let replica = &self.core.replica;
        (term.number > 0
            && replica.terms().latest(region.partition) == term
            && !replica.identity().is_actor_suspended()
            && replica.write_acceptance().check_operational().is_ok())
        .then_some(term)
    }

    /// Stops running steps in `region` under this term. The next step needs a new term and fence.
    pub(crate) fn resign(&self, region: Region, term: Term) {
        if let Some(place) = self
            .atomic_term_number(region)
            .filter(|_| term.node == self.me)
        {
            let _ = place.compare_exchange(term.number, 0, Ordering::SeqCst, Ordering::SeqCst);
        }
    }

    pub(crate) fn on_view_change(&self, old: &ClusterView, new: &ClusterView) {
        let may_serve = !new.is_sole_member_and_owner() && new.counts_in_quorum(self.me);
        for partition in new.ring.partitions().iter() {
            let has_moved = old.coordinator(partition) == Some(self.me)
                && new.coordinator(partition) != Some(self.me);
            for db in self.core.client_dbs().chain([Db::OWN]) {
                let region = Region { db, partition };
                if let Some(place) = self.atomic_term_number(region)
                    && place.load(Ordering::SeqCst) > 0
                    && (!may_serve
                        || has_moved
                        || !old.owns_region(region)
                        || !new.owns_region(region))
                {
                    place.store(0, Ordering::SeqCst);
                }
            }
        }
    }

    pub(super) async fn wait_until_takeover_finds_intents(&self) {
        self.found_intents.notified().await;
    }

    fn end_takeovers(&self, regions: &BTreeSet<Region>) {
        self.in_progress
            .lock()
            .retain(|it, _| !regions.contains(it));
        self.ended.notify_waiters();
    }

    fn atomic_term_number(&self, region: Region) -> Option<&AtomicU64> {
        let partitions = usize::from(self.core.replica.partitions().count());
        // The internal database comes first.
        let db = if region.db == Db::OWN {
            0
        } else {
            usize::from(region.db.0) + 1
        };
        self.terms
            .get(db * partitions + usize::from(region.partition.0))
    }
}

/// Returns whether this node could take a region over now.
fn can_take_over(core: &Replicator, view: &ClusterView, region: Region) -> bool {
    view.owns_region(region)
        && view.counts_in_quorum(view.me)
        && view.has_live_majority(region)
        && core
            .replica
            .write_acceptance()
            .accepts(AcceptedWrites::Removals)
}

/// Waits until this node has taken over a region as coordinator, retrying until `deadline` while `is_still_needed` is true. Fails
/// at once if no majority of the owners is available, except that with `wait_for_stable_view` it keeps waiting for a short time
/// after the cluster view has changed. Set `skip_pre_vote` if the coordinator has invited this node.
pub(crate) async fn await_takeover(
    consensus: &Arc<Consensus>,
    region: Region,
    (deadline, wait_for_stable_view): (Instant, bool),
    skip_pre_vote: bool,
    is_still_needed: impl Fn() -> bool,
) -> Result<Term, TakeoverError> {
    let (fences, mut has_begun) = (&consensus.fences, false);
    loop {
        let mut ended = pin!(fences.ended.notified());
        ended.as_mut().enable();
        {
            let view = consensus.core.view.load();
            match fences.term(region) {
                Some(term) if view.has_live_majority(region) => return Ok(term),
                _ if !is_still_needed() => return Err(TakeoverError::Moved),
                _ if consensus.core.is_overdue(deadline) => return Err(TakeoverError::Late),
                _ if can_take_over(&consensus.core, &view, region) => {
                    spawn_takeover(consensus, &view, region, skip_pre_vote)
                }
                _ if wait_for_stable_view && consensus.core.has_view_changed_recently() => {}
                // This node does not own the region, and coordinates it only until one of its owners is ready. A majority of the
                // owners is reachable, so keep waiting instead of failing.
                _ if view.owns_partition_but_not_region(region)
                    && view.has_live_majority(region) => {}
                // Other nodes reach the owners. Either this node's links return, or it is replaced as coordinator.
                _ if view.owns_region(region)
                    && !view.has_live_majority(region)
                    && !view.is_majority_out_of_reach(region) => {}
                _ => return Err(TakeoverError::NoMajority),
            }
        }
        if !std::mem::replace(&mut has_begun, true) {
            trace::record_event(TraceEvent::Claims(region.partition));
        }
        let _ = timeout(STEP_POLL, ended).await;
    }
}

/// Waits until this node has [taken over](await_takeover) a region. Gives up if its view names another coordinator.
pub(crate) async fn await_takeover_if_coordinator(
    consensus: &Arc<Consensus>,
    region: Region,
    deadline: Instant,
) -> Result<Term, TakeoverError> {
    let is_own =
        || consensus.core.view.load().coordinator(region.partition) == Some(consensus.fences.me);
    await_takeover(consensus, region, (deadline, false), false, is_own).await
}

/// Waits until all committed steps of earlier terms are applied, in those regions that this node can fence. Returns false on
/// timeout.
pub async fn await_earlier_steps_applied(consensus: &Arc<Consensus>, regions: &[Region]) -> bool {
    let deadline = Instant::now() + STEP.of(consensus.core.timeout);
    let locks = &consensus.locks;
    let has_leftovers = |at: &Region| {
        leftovers::has_unfinished_step_in(consensus, &consensus.core.view.load(), *at)
    };
    let is_blocked = || regions.iter().any(has_leftovers);
    let is_late = || consensus.core.is_overdue(deadline);
    if !locks.try_wait_until_unblocked(is_blocked, is_late).await {
        return false;
    }
    if consensus.core.view.load().is_sole_member_and_owner() {
        return true;
    }
    regions
        .iter()
        .for_each(|region| _ = term_or_start_takeover(consensus, *region));
    for region in regions {
        let fenced = await_takeover_if_coordinator(consensus, *region, deadline).await;
        let is_blocked = || fenced.is_ok() && locks.has_undecided_intent_locks(*region);
        let is_late = || {
            Instant::now() >= deadline
                && !RegionsWithStuckLocks::snapshot(consensus).may_extend_lock_wait([*region])
        };
        if fenced == Err(TakeoverError::Late)
            || !locks.try_wait_until_unblocked(is_blocked, is_late).await
        {
            return false;
        }
    }
    true
}

/// Returns the terms under which this node has applied every committed step of `regions`, or `None` if it may lack one. The caller
/// has paused commits. A region in which no step can commit needs no term.
pub fn terms_if_all_steps_applied(
    consensus: &Consensus,
    regions: &[Region],
) -> Option<Vec<(Region, Term)>> {
    let (view, intents) = (
        consensus.core.view.load(),
        consensus.replica.intents().all(),
    );
    let is_still = |region: Region| {
        let mut parts = intents.iter().flat_map(|it| it.parts());
        !parts.any(|part| part.region == region)
            && (view.is_sole_member_and_owner()
                || view.ring.owner_count(region) == 2 && !view.has_live_majority(region)
                || !consensus
                    .replica
                    .write_acceptance()
                    .accepts(AcceptedWrites::Removals))
    };
    let mut terms = Vec::new();
    for &region in regions {
        // Read the term first: a takeover locks the keys of undecided steps before it publishes its term.
        match consensus.fences.term(region) {
            Some(term) if !consensus.locks.has_undecided_intent_locks(region) => {
                terms.push((region, term))
            }
            None if is_still(region) => {}
            _ => return None,
        }
    }
    (!consensus.has_undelivered_sloppy_intents()).then_some(terms)
}

/// Returns the term under which this node has fenced `region`. If there is none, returns `None`, and starts a takeover if this
/// node is the region's coordinator.
pub(crate) fn term_or_start_takeover(consensus: &Arc<Consensus>, region: Region) -> Option<Term> {
    let (term, view) = (consensus.fences.term(region), consensus.core.view.load());
    if term.is_none()
        && view.coordinator(region.partition) == Some(view.me)
        && can_take_over(&consensus.core, &view, region)
    {
        spawn_takeover(consensus, &view, region, false);
    }
    term
}

/// Returns whether this node can confirm that, before this call, no coordinator with a later term had committed anything in these
/// regions. Relies on read leases if it holds them, and otherwise asks the owners.
pub async fn confirm_terms_are_current(consensus: &Consensus, terms: &[(Region, Term)]) -> bool {
    let view = consensus.core.view.load_full();
    let mut unleased = BTreeMap::new();
    for &(region, term) in terms {
        // Ask enough peers that, together with this node, they include a member of every majority that could have granted a later
        // term.
        let others = view.ring.owner_count(region).saturating_sub(1) / 2;
        if others > 0 && !consensus.leases.check_lease_quorum_and_renew(&view, region) {
            unleased.insert((region.partition, others), (region, term, others));
        }
    }
    let unleased: Vec<_> = unleased.into_values().collect();
    let unconfirmed = || Box::pin(consensus.terms.regions_with_unconfirmed_term(&unleased));
    let is_held = |&(region, term): &(Region, Term)| consensus.fences.term(region) == Some(term);
    (unleased.is_empty() || unconfirmed().await.is_empty()) && terms.iter().all(is_held)
}

/// Fences a region with a term later than `term`, so that no further write can commit under `term`.
pub(crate) async fn try_fence_with_later_term(
    consensus: &Arc<Consensus>,
    region: Region,
    term: Term,
) -> bool {
    // Refuse while a script runs in the region. A new term would abort the script, and it may be the forwarded command whose
    // outcome the requesting peer awaits.
    if consensus.core.has_slow_script_in(region) {
        return false;
    }
    consensus.terms.adopt_term_if_later(region.partition, term);
    consensus.fences.resign(region, term);
    let deadline = Instant::now() + FENCE_FOR_PEER.of(consensus.core.timeout);
    let fenced = await_takeover_if_coordinator(consensus, region, deadline).await;
    fenced.is_ok_and(|own| own > term)
}

/// Copies a peer's fences and intents to this node, a new or recovering owner. Call before pulling that peer's rows.
pub async fn try_copy_fences_and_intents(
    consensus: &Arc<Consensus>,
    peer: NodeId,
    partitions: &[Partition],
) -> bool {
    if !consensus.core.view.load().nodes.contains_key(&peer) {
        return true;
    }
    let claims = partitions.iter().map(|at| (*at, Term::NONE)).collect();
    let gathered = claim_terms_and_pull_intents(consensus, peer, None, claims).await;
    gathered.is_some() && consensus.core.await_pending_writes_stored().await.is_ok()
}

/// Starts to take over `target`, and the other regions of its database that have the same owners and need this node's fence.
fn spawn_takeover(
    consensus: &Arc<Consensus>,
    view: &ClusterView,
    target: Region,
    skip_pre_vote: bool,
) {
    if !consensus.core.may_issue_dots() || consensus.given_leases.may_have_pre_restart_leases() {
        return;
    }
    let mut in_progress = consensus.fences.in_progress.lock();
    if in_progress.insert(target, true).is_some() {
        return;
    }
    let is_due = |it: &Region| {
        view.coordinator(it.partition) == Some(view.me)
            && view.owner_set_key(*it) == view.owner_set_key(target)
            && !in_progress.contains_key(it)
            && consensus.fences.term(*it).is_none()
    };
    let all = view.partitions().map(|partition| Region {
        partition,
        ..target
    });
    let mut regions = set_of(all.filter(is_due));
    in_progress.extend(regions.iter().map(|it| (*it, false)));
    drop(in_progress);
    regions.insert(target);
    let consensus = consensus.clone();
    consensus.core.env.clone().spawn(Box::pin(async move {
        claim_terms_and_fence(&consensus, target, &mut regions, skip_pre_vote).await;
        if regions.contains(&target) {
            // Back off, so that a competing takeover can finish.
            consensus.fences.ended.notify_waiters();
            consensus.terms.back_off_before_next_claim(4).await;
        }
        consensus.fences.end_takeovers(&regions);
    }));
}

/// Claims terms for `regions`, and fences each as soon as it is gathered. Removes those that it has fenced.
async fn claim_terms_and_fence(
    consensus: &Arc<Consensus>,
    target: Region,
    regions: &mut BTreeSet<Region>,
    skip_pre_vote: bool,
) {
    let (view, actor) = (consensus.core.view.load_full(), consensus.replica.actor());
    let (fences, log) = (&consensus.fences, consensus.replica.intents());
    let region = |partition| Region {
        partition,
        ..target
    };
    // The layout may have changed since the regions were chosen.
    let is_due = |it: &&Region| {
        view.owner_set_key(**it) == view.owner_set_key(target)
            && fences.term(**it).is_none()
            && !consensus.core.has_slow_script_in(**it)
    };
    // Find the term of each region's existing fence, so that it is not reused. Two fences of the same term could disagree about
    // which parts are accepted.
    let spent = |it: &Region| {
        (
            it.partition,
            log.fence(*it).map_or(Term::NONE, |it| it.term),
        )
    };
    let spent = Vec::from_iter(regions.iter().filter(is_due).map(spent));
    let is_supported = |at, others: &[NodeId]| {
        skip_pre_vote
            || view.is_majority(region(at), |node| node == view.me || others.contains(&node))
    };
    let claims = consensus
        .terms
        .claim_later_terms(&spent, is_supported)
        .await;
    if claims.is_empty() {
        return;
    }
    metrics::TAKEOVERS.increment();
    // The takeover may follow a network partition that this node did not notice, so assume that stand-ins hold writes that the
    // owners lack.
    consensus.lost_copies.mark_handoff_incomplete();
    let is_awaited = |region| fences.in_progress.lock().get(&region) == Some(&true);
    let gathering = Gathering::new(consensus, &view, target, claims, &is_awaited);
    let fencing = async {
        while let Some(terms) = gathering.next_regions().await {
            let mut fenced = set_of(terms.keys().copied());
            fence(consensus, (&view, actor), target, terms).await?;
            fenced.retain(|it| fences.term(*it).is_some() && regions.remove(it));
            fences.end_takeovers(&fenced);
        }
        Some(())
    };
    tokio::select! {
        biased;
        _ = fencing => {}
        never = gathering.pull_from_owners() => match never {},
    }
}

/// Stores the fences of gathered regions on a majority, and begins to serve them. `view` and `actor` are from before the claim.
async fn fence(
    consensus: &Arc<Consensus>,
    (view, actor): (&ClusterView, ActorId),
    target_region: Region,
    terms: BTreeMap<Region, Term>,
) -> Option<()> {
    let (fences, log) = (&consensus.fences, consensus.replica.intents());
    let former_coordinators = terms
        .keys()
        .filter_map(|it| Some(log.fence(*it)?.term.node))
        .collect();
    let (decided, intents) = compute_fences(consensus, terms).await;
    let gathered = Instant::now();
    decided.first()?;
    store_on_majority(consensus, view, target_region, &decided, &intents).await?;
    Box::pin(copy_watches_from_peers(
        consensus,
        &decided,
        former_coordinators,
    ))
    .await;
    // The keys that such a step has only read are not locked here. See rule 29 (unlocked reads).
    if intents.iter().any(|it| !it.elsewhere.is_empty()) {
        tokio::time::sleep_until(gathered + STEP_POLL).await;
    }
    let open = lock_keys_of(consensus, &intents).await;
    let is_same = consensus.replica.actor() == actor
        && can_take_over(&consensus.core, &consensus.core.view.load(), target_region);
    check!(
        intents
            .iter()
            .all(|it| consensus.locks.is_intent_undecided(&it.id) || log.get(&it.id).is_none()),
        "a takeover ends although the keys of an open intent are not locked"
    );
    consensus.locks.record_unknown_writes();
    for (region, fence) in decided.iter().filter(|_| is_same) {
        check!(
            log.fence(*region)
                .is_some_and(|stored| stored.term > fence.term || stored == *fence),
            "{region} is served under term {} without its fence, or has two",
            fence.term
        );
        // Each step that the fence accepts is now applied here, or among the intents. See rule 31 (applied writes).
        if let Some(open) = &open {
            let local = consensus.replica.anti_entropy();
            let applied = fence
                .kept
                .without(open.get(region).unwrap_or(&Clock::new()));
            local.record_applied(*region, local.applied_writes(*region).incarnation, &applied);
        }
        fences
            .atomic_term_number(*region)?
            .store(fence.term.number, Ordering::SeqCst);
    }
    if !intents.is_empty() {
        fences.found_intents.notify_one();
    }
    is_same.then_some(())
}

/// Copies the watches of a majority of the owners, and of each former coordinator that is not sick. The new `fences` keep those
/// from beginning more. See rule 24 (watches).
async fn copy_watches_from_peers(
    consensus: &Consensus,
    fences: &[(Region, Fence)],
    mut former_coordinators: BTreeSet<NodeId>,
) {
    let (view, regions) = (
        consensus.core.view.load_full(),
        &Vec::from_iter(fences.iter().map(|it| it.0)),
    );
    let Some(&region) = regions.first() else {
        return;
    };
    former_coordinators.retain(|node| {
        *node != view.me
            && view.is_live(*node)
            && matches!(
                view.active_demotion_reason(*node),
                None | Some(DemotionReason::Stopping)
            )
    });
    let copy_from = |peer| async move {
        for watches in fetch_watches(&consensus.core, peer, regions).await {
            consensus.replica.try_adopt_peer_watches(&watches);
        }
        peer
    };
    let mut peers = former_coordinators.clone();
    peers.extend(view.live_joint_peers(region));
    let mut pending: FuturesUnordered<_> = peers.into_iter().map(copy_from).collect();
    let mut done = BTreeSet::from([view.me]);
    while !(done.is_superset(&former_coordinators)
        && view.is_majority(region, |node| done.contains(&node)))
        && let Some(peer) = pending.next().await
    {
        done.insert(peer);
    }
}

/// Computes the new fences of these regions, and returns them with the intents that they accept.
async fn compute_fences(
    consensus: &Consensus,
    mut terms: BTreeMap<Region, Term>,
) -> (Vec<(Region, Fence)>, Vec<Intent>) {
    // Read the intents before the clocks: an intent that is applied and removed meanwhile then shows in the clock.
    let log = consensus.replica.intents();
    let (former, mut intents) =
        log.snapshot_fences_and_intents(|region| terms.contains_key(&region));
    let former = map_of(former);
    terms.retain(|region, term| former.get(region).is_none_or(|fence| fence.term < *term));
    let mut fences = BTreeMap::new();
    for (region, term) in terms {
        await_region_unlocked(consensus, region).await;
        let mut kept = consensus.replica.clock(region);
        former.get(&region).inspect(|fence| kept.join(&fence.kept));
        fences.insert(region, Fence { term, kept });
    }
    intents.retain(|intent| {
        let mut is_kept = false;
        for part in intent.parts() {
            if !former.get(&part.region).is_some_and(|it| it.rejects(part))
                && let Some(fence) = fences.get_mut(&part.region)
            {
                fence.kept.add(part.dot);
                is_kept = true;
            }
        }
        is_kept
    });
    for (region, fence) in &fences {
        enforce!(
            former
                .get(region)
                .is_none_or(|it| it.term < fence.term && fence.kept.covers(&it.kept)),
            "the fence of {region} in term {} does not follow the one before",
            fence.term
        );
    }
    (fences.into_iter().collect(), intents)
}

async fn store_on_majority(
    consensus: &Arc<Consensus>,
    view: &ClusterView,
    target_region: Region,
    fences: &[(Region, Fence)],
    intents: &[Intent],
) -> Option<()> {
    let store = |node| async move {
        let request = StepRequest::Fence {
            fences: fences.to_vec(),
            intents: intents.to_vec(),
        };
        let response = send_step_request_with_deadline(
            consensus,
            node,
            request,
            consensus.core.call_deadline(),
        )
        .await;
        calls::check_deposed_and_record_terms(consensus, &response);
        matches!(response, StepResponse::Done).then_some(node)
    };
    // Store the fences locally first, so that this node never reuses their terms.
    let mut stored = Nodes::from([store(view.me).await?]);
    let peers = view.live_joint_peers(target_region);
    let mut others: FuturesUnordered<_> = peers.into_iter().map(store).collect();
    while !view.is_majority(target_region, |node| stored.contains(&node)) {
        stored.extend(others.next().await?);
    }
    Some(())
}

/// Locks each intent's keys until the intent is removed. If it cannot be decoded, locks its whole regions. Returns the dots
/// that the intents have issued, if they all say so.
async fn lock_keys_of(consensus: &Consensus, intents: &[Intent]) -> Option<DotsByRegion> {
    // Decode all before locking any. While a large intent is decoded, an earlier one could be removed, which unlocks its keys,
    // and then be copied from a peer again.
    let (mut decoded, mut issued) = (Vec::new(), Some(DotsByRegion::new()));
    for intent in intents {
        let deltas = calls::decode_intent_deltas(consensus, intent).await;
        match (&mut issued, &deltas) {
            (Some(issued), Ok(deltas)) if deltas.iter().all(|it| it.first.is_some()) => {
                add_issued_dots(issued, deltas)
            }
            _ => issued = None,
        }
        decoded.push(Vec::from_iter(deltas.iter().flatten().map(|it| it.keys())));
    }
    let locks = &consensus.locks;
    for (intent, keys) in intents.iter().zip(decoded) {
        let mut keys = keys.into_iter();
        for part in intent.parts() {
            let keys = keys.next().unwrap_or_else(KeySet::all);
            locks.lock_undecided_intent_keys(intent.id, part.region, keys);
        }
        if consensus.replica.intents().get(&intent.id).is_none() {
            locks.unlock_decided_intent_keys(&intent.id);
        }
    }
    issued
}

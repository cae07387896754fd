//! How a new coordinator gets the fences, intents and rows of a majority. See rule 18 (fences).
//!
//! It compares rows only where an owner has a write that is neither applied here nor among the intents. So the work follows what
//! this node lacks, however much that owner has missed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Consensus;
use super::calls::{self, send_step_request_with_deadline};
use crate::shared::quorum::Nodes;
use crate::shared::throttle::WorkPriority;
use redynamo_base::id::{Db, NodeId, Partition, Region, Term};
use redynamo_base::sort::{map_of, set_of};
use redynamo_base::timeouts::replication::FENCE_TOGETHER;
use redynamo_causality::Clock;
use redynamo_cluster::{APPLIED_WRITES, ClusterView};
use redynamo_model::intent::Intent;
use redynamo_model::{Delta, KeySet};
use redynamo_peer::{Gathered, StepRequest, StepResponse};
use redynamo_replica::intent_payload::decode_deltas;

/// The number of regions pulled from one peer concurrently.
const MAX_CONCURRENT_PULLS: usize = 16;
/// Pulling more writes than this takes longer than passing the role on.
const MAX_WRITES_PULLED: u64 = 10_000;

pub(super) type DotsByRegion = BTreeMap<Region, Clock>;

/// The gathering of regions that have the same database and owners as `target`.
pub(super) struct Gathering<'a> {
    consensus: &'a Arc<Consensus>,
    view: &'a ClusterView,
    target: Region,
    claims: Vec<(Partition, Term)>,
    /// Whether a command waits for a region, which is then pulled first.
    is_awaited: &'a (dyn Fn(Region) -> bool + Sync),
    /// The regions that are not handed out yet, each with its term and the owners whose writes are here.
    open: Mutex<BTreeMap<Region, (Term, Nodes)>>,
    has_ended: AtomicBool,
    progressed: Notify,
}

impl<'a> Gathering<'a> {
    pub(super) fn new(
        consensus: &'a Arc<Consensus>,
        view: &'a ClusterView,
        target: Region,
        claims: Vec<(Partition, Term)>,
        is_awaited: &'a (dyn Fn(Region) -> bool + Sync),
    ) -> Self {
        let open = |&(partition, term): &_| {
            (
                Region {
                    partition,
                    ..target
                },
                (term, Nodes::from([view.me])),
            )
        };
        Gathering {
            consensus,
            view,
            target,
            open: Mutex::new(map_of(claims.iter().map(open))),
            claims,
            is_awaited,
            has_ended: false.into(),
            progressed: Notify::new(),
        }
    }

    /// Waits for regions that are gathered from a majority, and returns them with their terms. `None` if no more will be.
    pub(super) async fn next_regions(&self) -> Option<BTreeMap<Region, Term>> {
        self.await_gathered(1).await;
        let time = FENCE_TOGETHER.of(self.consensus.core.timeout);
        let _ = timeout(time, self.await_gathered(usize::MAX)).await;
        let mut open = self.open.lock();
        let gathered = open.iter().filter(|(_, it)| self.is_majority(&it.1));
        let gathered = map_of(gathered.map(|(region, (term, _))| (*region, *term)));
        open.retain(|region, _| !gathered.contains_key(region));
        Some(gathered).filter(|it| !it.is_empty())
    }

    /// Waits until `count` of the open regions are gathered, or all that can be.
    async fn await_gathered(&self, count: usize) {
        let has_enough = || {
            let open = self.open.lock();
            open.values().filter(|it| self.is_majority(&it.1)).count() >= count.min(open.len())
        };
        while !has_enough() && !self.has_ended.load(Ordering::Relaxed) {
            self.progressed.notified().await;
        }
    }

    fn is_majority(&self, owners: &Nodes) -> bool {
        self.view
            .is_majority(self.target, |node| owners.contains(&node))
    }

    /// Does the work for [`Self::next_regions`], for as long as it is polled.
    pub(super) async fn pull_from_owners(&self) -> Infallible {
        let peers = self.view.live_joint_peers(self.target);
        join_all(peers.into_iter().map(|peer| self.pull_from(peer))).await;
        self.has_ended.store(true, Ordering::Relaxed);
        self.progressed.notify_one();
        std::future::pending().await
    }

    async fn pull_from(&self, peer: NodeId) -> Option<()> {
        let (consensus, db) = (self.consensus, Some(self.target.db));
        let gathered = claim_terms_and_pull_intents(consensus, peer, db, self.claims.clone()).await;
        let digests = gathered.filter(|it| it.votes)?.digests;
        let used = set_of(digests.iter().map(|it| it.0));
        let mut unused = Vec::from_iter(self.open.lock().keys().copied());
        unused.retain(|it| !used.contains(it));
        unused
            .into_iter()
            .for_each(|it| self.record_source(it, peer));

        let clocks = digests.into_iter().map(|it| self.clock_if_ahead(peer, it));
        let mut ahead = map_of(join_all(clocks).await.into_iter().flatten());
        self.subtract_intents(peer, &mut ahead);
        if !ahead.is_empty() && self.fetch_recent_steps(peer, &ahead).await.is_some() {
            self.subtract_intents(peer, &mut ahead);
        }
        if self.should_give_way_to(peer, &ahead) {
            consensus.is_far_behind.store(true, Ordering::Relaxed);
        }
        let regions = std::iter::from_fn(|| {
            let awaited = ahead.keys().find(|it| (self.is_awaited)(**it));
            let next = *awaited.or(ahead.keys().next())?;
            ahead.remove(&next).map(|_| next)
        });
        let pull = |region| self.pull_rows(peer, region);
        stream::iter(regions)
            .for_each_concurrent(MAX_CONCURRENT_PULLS, pull)
            .await;
        Some(())
    }

    /// Returns the peer's clock of a region if it may have a write that this node lacks.
    async fn clock_if_ahead(
        &self,
        peer: NodeId,
        (region, digest): (Region, (u128, u64)),
    ) -> Option<(Region, Clock)> {
        let (replica, anti_entropy) = (&self.consensus.replica, &self.consensus.anti_entropy);
        await_region_unlocked(self.consensus, region).await;
        if replica.reclaimer().merkle_root_and_clock_hash(region) != digest {
            let theirs = anti_entropy.fetch_snapshot(peer, region).await.ok()?;
            if !anti_entropy.has_all_writes(region, &theirs.clock) {
                return Some((region, Arc::unwrap_or_clone(theirs).clock));
            }
        }
        self.record_source(region, peer);
        None
    }

    /// Removes the dots of this node's intents from a peer's clocks, since the fence will accept these intents. Then removes the
    /// regions in which the peer is no longer ahead.
    fn subtract_intents(&self, peer: NodeId, ahead: &mut DotsByRegion) {
        let (log, mut issued) = (self.consensus.replica.intents(), DotsByRegion::new());
        let (_, intents) = log.snapshot_fences_and_intents(|it| ahead.contains_key(&it));
        let small = intents
            .iter()
            .filter(|it| it.id.needs_majority() && !it.is_large());
        for deltas in small.flat_map(decode_deltas) {
            add_issued_dots(&mut issued, &deltas);
        }
        ahead.retain(|region, theirs| {
            if let Some(issued) = issued.get(region) {
                *theirs = theirs.without(issued);
            }
            let has_all = self.consensus.anti_entropy.has_all_writes(*region, theirs);
            if has_all {
                self.record_source(*region, peer);
            }
            !has_all
        });
    }

    /// Adds the peer's [recent steps](super::recent_steps) that this node lacks to its intents.
    async fn fetch_recent_steps(&self, peer: NodeId, ahead: &DotsByRegion) -> Option<()> {
        let (consensus, replica) = (self.consensus, &self.consensus.replica);
        if self.view.nodes.get(&peer)?.health.ready || !self.view.supports(peer, APPLIED_WRITES) {
            return None;
        }
        let clocks = ahead.keys().map(|it| (*it, replica.clock(*it))).collect();
        let (request, deadline) = (
            StepRequest::RecentSteps { clocks },
            consensus.core.call_deadline(),
        );
        let response = send_step_request_with_deadline(consensus, peer, request, deadline).await;
        let StepResponse::RecentSteps { mut intents } = response else {
            return None;
        };
        intents.retain(|it| !it.is_large() && calls::has_valid_regions(&consensus.core, it));
        replica
            .intents()
            .merge_from_peer(Vec::new(), intents)
            .ok()
            .map(drop)
    }

    /// Returns whether `peer` would replace a dead coordinator much sooner. A live one may still be sending what this node lacks.
    fn should_give_way_to(&self, peer: NodeId, ahead: &DotsByRegion) -> bool {
        let (view, replica) = (self.view, &self.consensus.replica);
        let missing = |(region, theirs): (&Region, &Clock)| {
            theirs.without(&replica.clock(*region)).dot_count()
        };
        let former = replica.intents().fence(self.target);
        former.is_some_and(|it| !view.is_live(it.term.node))
            && view.ring.owners_of(self.target).contains(&peer)
            && view.is_fit_for(peer, self.target.partition)
            && ahead.iter().map(missing).fold(0, u64::saturating_add) > MAX_WRITES_PULLED
    }

    async fn pull_rows(&self, peer: NodeId, region: Region) {
        let latest = self.consensus.replica.terms().latest(region.partition);
        let is_needed = self
            .open
            .lock()
            .get(&region)
            .is_some_and(|it| it.0 == latest);
        let pull = self
            .consensus
            .anti_entropy
            .sync_region(peer, region, WorkPriority::CatchUp);
        if is_needed && pull.await.is_ok() {
            self.record_source(region, peer);
        }
    }

    fn record_source(&self, region: Region, peer: NodeId) {
        self.open
            .lock()
            .entry(region)
            .and_modify(|it| it.1.push(peer));
        self.progressed.notify_one();
    }
}

pub(super) fn add_issued_dots(issued: &mut DotsByRegion, deltas: &[Delta]) {
    for delta in deltas {
        delta.add_issued_dots_to(issued.entry(delta.region).or_default());
    }
}

/// Waits asynchronously while a slow script or a long command holds a region.
pub(super) async fn await_region_unlocked(consensus: &Consensus, region: Region) {
    consensus
        .core
        .running_scripts
        .await_no_slow_script_in(region)
        .await;
    consensus
        .transfers
        .await_keys_released(region, KeySet::all)
        .await;
}

/// Asks a peer to grant the terms in `claims`, and merges the peer's fences and intents into the local ones.
pub(super) async fn claim_terms_and_pull_intents(
    consensus: &Arc<Consensus>,
    peer: NodeId,
    db: Option<Db>,
    claims: Vec<(Partition, Term)>,
) -> Option<Gathered> {
    let replica = &consensus.replica;
    let request = StepRequest::Gather { db, claims };
    let response =
        send_step_request_with_deadline(consensus, peer, request, consensus.core.call_deadline())
            .await;
    calls::check_deposed_and_record_terms(consensus, &response);
    let StepResponse::Gathered { mut gathered } = response else {
        return None;
    };
    let (intents, digests) = (&gathered.intents, &gathered.digests);
    let is_valid = intents
        .iter()
        .all(|it| calls::has_valid_regions(&consensus.core, it))
        && digests.iter().all(|(at, _)| replica.is_valid_region(*at));
    if !is_valid
        || !calls::try_fetch_large_intent_data(consensus, peer, &mut gathered.intents).await
    {
        return None;
    }
    let fences = std::mem::take(&mut gathered.fences);
    let intents = std::mem::take(&mut gathered.intents);
    // Ask only for its side effect: if a dot belongs to this node but it has no record of issuing it, the replica learns
    // that its disk has lost writes. See rule 6 (amnesia).
    for part in intents.iter().flat_map(Intent::parts) {
        _ = replica.has_seen_dot(part.region, part.dot);
    }
    replica.intents().merge_from_peer(fences, intents).ok()?;
    Some(gathered)
}

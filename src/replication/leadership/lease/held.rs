//! The read leases that this node holds.
//!
//! An owner that has lost its disk may have forgotten terms, and could grant a lease to a deposed coordinator. So a lease is
//! requested only for partitions that were synced from that owner since its last start and under the current layout.

mod confirm;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::lease_duration_ms;
use crate::Replicator;
use crate::leadership::term::HeldTerms;
use crate::shared::quorum::min_overlapping_owners;
use redynamo_base::id::{NodeId, Partition, Region, Term};
use redynamo_base::invariant::check;
use redynamo_cluster::ClusterView;
use redynamo_peer::GrantedLeases;

/// The leases of each partition, by owner.
pub struct HeldLeases {
    core: Arc<Replicator>,
    terms: Arc<HeldTerms>,
    places: Vec<Mutex<SmallVec<Lessor, 2>>>,
    /// Counts the changes of the cluster view that have invalidated read leases. A granted lease is discarded if this count has
    /// changed since it was requested.
    voided: AtomicU64,
    /// When a read last needed a read lease (`wanted_ms`), and when a read last requested a lease renewal (`urged_ms`).
    wanted_ms: AtomicU64,
    urged_ms: AtomicU64,
    urge: Notify,
    is_on: AtomicBool,
}

/// An owner from which this node has synced the partition, and the last lease that it granted.
#[derive(Debug, Clone, Copy)]
struct Lessor {
    node: NodeId,
    term: Term,
    until_ms: u64,
}

/// The value of the lease invalidation counter when a lease was requested. If the counter has changed when the response arrives,
/// the lease is outdated and is ignored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseGeneration(u64);

/// The leases that one peer is asked for.
#[derive(Debug, Clone)]
pub struct LeaseRequest {
    /// The partitions to lease, in ascending order, each with this node's term.
    pub terms: Vec<(Partition, Term)>,
    peer: NodeId,
    asked_ms: u64,
    mark: LeaseGeneration,
}

impl HeldLeases {
    pub(crate) fn new(core: &Arc<Replicator>, terms: &Arc<HeldTerms>) -> Arc<HeldLeases> {
        let partitions = core.replica.partitions().count();
        Arc::new(HeldLeases {
            core: core.clone(),
            terms: terms.clone(),
            places: (0..partitions).map(|_| Mutex::default()).collect(),
            voided: 0.into(),
            wanted_ms: 0.into(),
            urged_ms: 0.into(),
            urge: Notify::new(),
            is_on: true.into(),
        })
    }

    /// Enables or disables requesting and using leases.
    pub fn set_enabled(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Returns whether leases allow a local read instead of a quorum read with R = `read_quorum`. Triggers renewal if they expire
    /// soon.
    pub(crate) fn allow_local_read(
        &self,
        view: &ClusterView,
        region: Region,
        read_quorum: usize,
    ) -> bool {
        // Leases can replace a quorum read only up to R = N − W + 1. A client that sets a higher R also wants to see writes with
        // fewer than W acknowledgements, which the lease holder may lack.
        let most = min_overlapping_owners(view.ring.owner_count(region), self.write_quorum(region));
        (2..=most).contains(&read_quorum) && self.check_lease_quorum_and_renew(view, region)
    }

    /// Returns whether this node holds enough valid leases on a region. Triggers renewal if they expire soon.
    #[inline]
    pub(crate) fn check_lease_quorum_and_renew(&self, view: &ClusterView, region: Region) -> bool {
        if !self.is_on.load(Ordering::Relaxed) {
            return false;
        }
        let now_ms = self.core.env.uptime_ms();
        let length_ms = lease_duration_ms(self.core.timeout);
        let until_ms = self.lease_quorum_expiry_uptime_ms(view, region);
        if self.wanted_ms.load(Ordering::Relaxed) != now_ms {
            self.wanted_ms.store(now_ms, Ordering::Relaxed);
        }
        if until_ms < now_ms + length_ms / 2
            && self.urged_ms.load(Ordering::Relaxed) + length_ms / 4 <= now_ms
        {
            self.urged_ms.store(now_ms, Ordering::Relaxed);
            self.urge.notify_one();
        }
        now_ms < until_ms
    }

    /// Returns whether this node holds enough unexpired read leases to serve reads of a region without querying peers.
    pub fn has_lease_quorum(&self, region: Region) -> bool {
        self.core.env.uptime_ms()
            < self.lease_quorum_expiry_uptime_ms(&self.core.view.load(), region)
    }

    /// Returns the owners from which this node holds a valid lease on a region.
    pub(crate) fn lessors(&self, region: Region) -> Vec<NodeId> {
        let now_ms = self.core.env.uptime_ms();
        let leases = self
            .lessors_in_current_term(&self.core.view.load(), region)
            .into_iter();
        let holding = leases.filter(|it| it.until_ms > now_ms);
        holding.map(|it| it.node).collect()
    }

    /// Returns the uptime in milliseconds until which this node holds enough read leases on `region`, or 0 if it has too few.
    /// There are enough if this node and the granting owners together intersect every write quorum and every quorum that grants a
    /// term.
    fn lease_quorum_expiry_uptime_ms(&self, view: &ClusterView, region: Region) -> u64 {
        // Use no leases after a storage failure: this node may lack the rows of a committed step, so a local read could be stale.
        if self.core.replica.committer().has_failed() {
            return 0;
        }
        let owners = view.ring.owner_count(region);
        let write = self.write_quorum(region).clamp(1, owners.max(1));
        let needed = owners.saturating_sub(write).max(write - 1).max(1);
        let mut leases = self.lessors_in_current_term(view, region);
        // Each lease counts as one owner below, so the leases must come from distinct peers. See rule 14 (read leases).
        check!(
            (0..leases.len()).all(|at| leases[at].node != view.me
                && leases[..at].iter().all(|it| it.node != leases[at].node)),
            "the leases on {region} are not from distinct other owners"
        );
        leases.sort_unstable_by_key(|it| std::cmp::Reverse(it.until_ms));
        leases.get(needed - 1).map_or(0, |it| it.until_ms)
    }

    /// Returns the read leases that the region's owners granted for this node's current term; none unless this node is
    /// authoritative.
    fn lessors_in_current_term(&self, view: &ClusterView, region: Region) -> SmallVec<Lessor, 4> {
        let term = self.terms.authoritative_term_in_region(view, region);
        let owners = view.ring.owners_of(region);
        let counts = |it: &&Lessor| Some(it.term) == term && owners.contains(&it.node);
        let place = self.places.get(usize::from(region.partition.0));
        place.map_or_else(SmallVec::new, |place| {
            place.lock().iter().filter(counts).copied().collect()
        })
    }

    pub(super) fn write_quorum(&self, region: Region) -> usize {
        self.core.quorums.configured_w(region.db).into()
    }

    /// Waits until a read requests early lease renewal, because the leases would expire before the next regular ping.
    pub async fn await_renewal_request(&self) {
        self.urge.notified().await;
    }

    /// Builds the lease request for a ping to `peer`. It is empty unless there were recent reads.
    pub fn build_request(&self, peer: NodeId) -> LeaseRequest {
        let (mark, asked_ms) = (self.generation(), self.core.env.uptime_ms());
        let (view, wanted_ms) = (self.core.view.load(), &self.wanted_ms);
        let since_ms = asked_ms.saturating_sub(wanted_ms.load(Ordering::Relaxed));
        let asks = u128::from(since_ms) < self.core.timeout.as_millis()
            && self.is_on.load(Ordering::Relaxed)
            && !view.epoch.is_changing();
        let term_of = |(at, place): (Partition, &Mutex<SmallVec<Lessor, 2>>)| {
            let is_asked = view.coordinator(at) == Some(view.me)
                && place.lock().iter().any(|it| it.node == peer);
            Some((at, is_asked.then(|| self.terms.authoritative_term(at))??))
        };
        let places = self.places.iter().take_while(|_| asks);
        let places = view.ring.partitions().iter().zip(places);
        LeaseRequest {
            terms: places.filter_map(term_of).collect(),
            peer,
            asked_ms,
            mark,
        }
    }

    /// Records the leases that a peer has granted.
    pub fn record_grants(&self, request: &LeaseRequest, grants: &GrantedLeases) {
        // Shorten the lease by 1/16 to allow for clock drift, and by 1 ms per node for clock resolution.
        let ms = (grants.ms - grants.ms / 16).saturating_sub(2);
        let until_ms = request.asked_ms.saturating_add(ms);
        for partition in &grants.partitions {
            let found = request.terms.binary_search_by_key(partition, |it| it.0);
            let Some((_, term)) = found.ok().and_then(|at| request.terms.get(at)) else {
                continue;
            };
            self.update_lessors_if_current(*partition, request.mark, |lessors| {
                for it in lessors.iter_mut().filter(|it| it.node == request.peer) {
                    (it.term, it.until_ms) = (it.term, it.until_ms).max((*term, until_ms));
                }
            });
        }
    }

    pub(crate) fn generation(&self) -> LeaseGeneration {
        LeaseGeneration(self.voided.load(Ordering::SeqCst))
    }

    /// Records that these partitions were synced from a voting peer, which may then be asked for leases. Does nothing if leases
    /// were invalidated after `generation_before_sync`, which the caller obtains before the sync.
    pub(crate) fn record_synced_from(
        &self,
        node: NodeId,
        partitions: &[Partition],
        generation_before_sync: LeaseGeneration,
    ) {
        for partition in partitions {
            self.update_lessors_if_current(*partition, generation_before_sync, |lessors| {
                if lessors.iter().all(|it| it.node != node) {
                    lessors.push(Lessor {
                        node,
                        term: Term::NONE,
                        until_ms: 0,
                    });
                }
            });
        }
    }

    /// Drops the leases from nodes that may have lost state, and all leases when the layout changes.
    pub fn on_view_change(&self, old: &ClusterView, new: &ClusterView) {
        let incarnation = |view: &ClusterView, node| {
            let standing = view.nodes.get(&node);
            standing.map(|it| it.member.incarnation)
        };
        let has_lapsed = |node: NodeId| {
            !Arc::ptr_eq(&old.epoch, &new.epoch)
                || incarnation(old, node) != incarnation(new, node)
                || new.is_live(node) && !new.counts_in_quorum(node)
        };
        if old.nodes.keys().any(|it| *it != old.me && has_lapsed(*it)) {
            self.voided.fetch_add(1, Ordering::SeqCst);
            for place in &self.places {
                place.lock().retain(|it| !has_lapsed(it.node));
            }
        }
    }

    fn update_lessors_if_current(
        &self,
        partition: Partition,
        expected_generation: LeaseGeneration,
        change: impl FnOnce(&mut SmallVec<Lessor, 2>),
    ) {
        if let Some(place) = self.places.get(usize::from(partition.0)) {
            let mut lessors = place.lock();
            if self.generation().0 == expected_generation.0 {
                change(&mut lessors);
            }
        }
    }
}

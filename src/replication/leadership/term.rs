//! Terms: which node coordinates a partition (see rule 7 (terms)).
//!
//! A coordinator obtains a term from N − W other owners, then reads from those same owners, then evaluates commands. These nodes
//! intersect every write quorum, so the read sees all acknowledged writes, and an earlier coordinator's later writes are answered
//! with "deposed". The order matters: a read before the claim would miss writes acknowledged in between.
//!
//! A [`GrantedTerm`] is a term with the owners that granted it. All commands of the partition use it until a later term becomes
//! known; commands that arrive while it is being claimed wait for it. Once the coordinator has pulled the whole partition from
//! those owners, it is *authoritative*, and evaluates commands without first reading from peers. Replies still need a
//! [lease](super::lease) or a quorum.
//!
//! Only a node that considers itself the coordinator may claim a term, because every claim deposes the current holder. Where
//! it can, it first asks in a [`partitions_passing_pre_vote`] whether the owners agree. Other owners catch up without a claim.
//!
//! Owners and the coordinator check a delta's term after applying the delta. If they checked first, a new coordinator could
//! obtain a later term and read between the check and the write, and would miss a write that is then acknowledged.
//!
//! Only current owners are read from: a former owner may have dropped the partition, and waiting for it would never
//! end. How grants outlast a lost disk and a change of owners is in [`succession`].

mod handover;
mod pre_vote;
mod succession;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::{Instant, sleep, timeout_at};

pub(crate) use self::handover::LargeWriteGuard;
use super::lease::GivenLeases;
use crate::Replicator;
use crate::shared::change_stream::PeerCallFuture;
use crate::shared::quorum::{Nodes, min_overlapping_owners};
use redynamo_base::id::{Db, NodeId, Partition, Region, Term};
use redynamo_base::invariant::check;
use redynamo_base::metrics;
use redynamo_base::sort::set_of;
use redynamo_base::timeouts::replication::{CLAIM, CLAIM_BACKOFF};
use redynamo_cluster::ClusterView;
use redynamo_peer::{Request, Response, TermRequest};
use redynamo_ring::Ring;

/// The maximum number of attempts to claim a term while other nodes compete for it.
const MAX_CLAIM_TRIES: u32 = 4;

/// A term of this node, and the owners that granted it.
#[derive(Debug, Clone)]
pub struct GrantedTerm {
    pub term: Term,
    /// The other owners that granted the term.
    pub granted: Nodes,
    /// When grants were last requested. `owners` lists the current and pending owners at that time.
    asked: Instant,
    owners: Nodes,
}

impl GrantedTerm {
    fn new(term: Term, grantors: Nodes) -> GrantedTerm {
        GrantedTerm {
            term,
            granted: grantors,
            asked: Instant::now(),
            owners: Nodes::new(),
        }
    }
}

/// The state of this node's term for one partition.
#[derive(Default)]
struct PartitionTerm {
    granted_term: Option<GrantedTerm>,
    /// The last term that this node claimed. It is reused while no later term is known.
    claimed: Option<Term>,
    authoritative: bool,
    caught_up: bool,
    /// Owners that have not granted this node's term since they last became live. They may know of a later term.
    unasked: Nodes,
    /// The number of large writes whose data replicas may still be fetching from this node.
    slow_writes: usize,
}

/// The terms to request from each peer.
type TermClaimsByPeer = BTreeMap<NodeId, Vec<(Partition, Term)>>;

/// The result of one round of term claims.
#[derive(Default)]
struct ClaimResult {
    granted: BTreeMap<Partition, Nodes>,
    /// Whether a peer reported a later term.
    refused: bool,
}

/// The terms that this node holds or claims, by partition.
pub struct HeldTerms {
    core: Arc<Replicator>,
    given_leases: Arc<GivenLeases>,
    places: Vec<Mutex<PartitionTerm>>,
    /// One lock per partition, so that one command claims the term while the others wait.
    turns: Vec<tokio::sync::Mutex<()>>,
}

impl HeldTerms {
    pub(crate) fn new(core: &Arc<Replicator>, given_leases: &Arc<GivenLeases>) -> Arc<HeldTerms> {
        let partitions = core.replica.partitions().count();
        Arc::new(HeldTerms {
            core: core.clone(),
            given_leases: given_leases.clone(),
            places: (0..partitions).map(|_| Mutex::default()).collect(),
            turns: (0..partitions).map(|_| Default::default()).collect(),
        })
    }

    /// Returns whether this node may evaluate commands in its regions of `partition` without first reading from peers.
    #[inline]
    pub fn is_authoritative(&self, partition: Partition) -> bool {
        self.authoritative_term(partition).is_some()
    }

    /// Returns whether enough owners have granted this node a term that it has claimed.
    pub fn was_granted(&self, partition: Partition, term: Term) -> bool {
        let granted = |place: &mut PartitionTerm| place.granted_term.as_ref().map(|it| it.term);
        self.with_partition(partition, granted) == Some(Some(term))
    }

    /// Returns whether this node may evaluate commands in a region without first reading from peers.
    pub(crate) fn is_authoritative_in_region(&self, region: Region) -> bool {
        self.authoritative_term_in_region(&self.core.view.load(), region)
            .is_some()
    }

    /// Returns the term under which this node is authoritative for a region. Always `None` for a region that it does not own: it
    /// coordinates that only until an owner is ready, and may drop the rows at any time.
    pub(crate) fn authoritative_term_in_region(
        &self,
        view: &ClusterView,
        region: Region,
    ) -> Option<Term> {
        self.authoritative_term(region.partition)
            .filter(|_| view.owns_region(region))
    }

    /// Returns the term under which this node is authoritative for its regions of `partition`, if any.
    pub(crate) fn authoritative_term(&self, partition: Partition) -> Option<Term> {
        let term = self.with_partition(partition, |place| {
            let held = place.granted_term.as_ref()?;
            place.authoritative.then_some(held.term)
        })??;
        (self.core.replica.terms().latest(partition) == term).then_some(term)
    }

    /// Marks this node as authoritative for `partition`. The caller must have synced it from the owners after they granted the
    /// term. The node gains no authority if a later term has become known, or if too few pending owners have granted the term.
    pub fn set_authoritative(&self, partition: Partition, granted_term: &GrantedTerm) {
        if self.intersects_pending_owner_quorums(partition, &granted_term.granted) {
            self.set_authoritative_under_term(partition, granted_term.term);
        }
    }

    /// Marks this node as authoritative for `partition` without claiming a term. Only for a node that has no peers.
    pub fn set_authoritative_as_sole_node(&self, partition: Partition) {
        self.set_authoritative_under_term(partition, self.core.replica.terms().latest(partition));
    }

    fn set_authoritative_under_term(&self, partition: Partition, term: Term) {
        check!(
            term <= self.core.replica.terms().latest(partition),
            "this node became coordinator under term {term}, which it has not stored"
        );
        self.with_partition(partition, |place| {
            let granted_term = place
                .granted_term
                .get_or_insert_with(|| GrantedTerm::new(term, Nodes::new()));
            place.authoritative |= granted_term.term == term;
            place.caught_up = true;
        });
        self.core.notify_view_or_authority_change();
    }

    /// Makes this node read from peers before it evaluates commands, because it may have missed writes.
    pub fn revoke_authority(&self, partition: Partition) {
        self.with_partition(partition, |place| place.authoritative = false);
    }

    /// Returns whether this node has pulled `partition` from enough other owners since it last may have missed writes.
    #[inline]
    pub fn is_caught_up(&self, partition: Partition) -> bool {
        self.with_partition(partition, |place| place.caught_up)
            .unwrap_or(false)
    }

    /// Records whether this node has caught up on `partition`. If it has not, it also ceases to be the partition's authoritative
    /// coordinator.
    pub fn set_caught_up(&self, partition: Partition, is_caught_up: bool) {
        self.with_partition(partition, |place| {
            place.caught_up = is_caught_up;
            place.authoritative &= is_caught_up;
        });
    }

    /// Returns how many other owners a new coordinator must get its term and rows from, so as to intersect every write quorum: N
    /// − W, plus one if this node does not count in quorums.
    pub fn peers_needed_for_takeover(&self, region: Region, write_quorum: usize) -> usize {
        let view = self.core.view.load();
        let owners = view.ring.owner_count(region);
        let owns = view.owns_region(region);
        let here = owns && view.counts_in_quorum(view.me);
        min_overlapping_owners(owners, write_quorum)
            .saturating_sub(here.into())
            .min(owners.saturating_sub(owns.into()))
    }

    /// Returns the regions of `partition` whose quorums must be checked separately, each with its write quorum. One region
    /// represents all databases with the default replication factor, and has their smallest W. Each database with its own factor
    /// adds one more.
    pub fn distinct_write_quorums(
        &self,
        view: &ClusterView,
        partition: Partition,
    ) -> SmallVec<(Region, usize), 4> {
        let dbs_with_own_n = view.ring.dbs_with_own_n();
        let quorums = &self.core.quorums;
        let region = |db| Region { db, partition };
        let rest = (region(Db::OWN), quorums.min_configured_w(dbs_with_own_n));
        let own = |db: &Db| (region(*db), usize::from(quorums.configured_w(*db)).max(1));
        let own = dbs_with_own_n.iter().map(own);
        [rest].into_iter().chain(own).collect()
    }

    /// Returns whether this node and `peers` together intersect every write quorum: `peers` must include N − W owners of each
    /// region of `partition` that this node owns.
    pub fn intersects_all_write_quorums(&self, partition: Partition, peers: &[NodeId]) -> bool {
        let view = self.core.view.load();
        let mut kinds = self.distinct_write_quorums(&view, partition).into_iter();
        let has_responded = |(region, write)| {
            !view.owns_region(region) || self.intersects_region_write_quorums(region, write, peers)
        };
        view.owns(partition) && kinds.all(has_responded)
    }

    /// Returns whether this node and `peers` together include a member of every write quorum of `region`, so that reading from
    /// them finds every acknowledged write.
    pub(crate) fn intersects_region_write_quorums(
        &self,
        region: Region,
        write_quorum: usize,
        peers: &[NodeId],
    ) -> bool {
        self.count_owners_among(region, peers)
            >= self.peers_needed_for_takeover(region, write_quorum)
    }

    /// Claims terms for partitions that this node is about to coordinate, and returns the terms held. Before
    /// [`HeldTerms::set_authoritative`], the caller must pull from [enough](HeldTerms::intersects_all_write_quorums) of the owners in
    /// [`GrantedTerm::granted`].
    pub async fn claim_terms(&self, partitions: &[Partition]) -> BTreeMap<Partition, GrantedTerm> {
        let wanting = |at: &Partition| {
            self.held_term(*at).is_none_or(|held| {
                !self.intersects_all_write_quorums(*at, &self.live_grantors(*at, &held))
                    || !self.intersects_pending_owner_quorums(*at, &held.granted)
            })
        };
        let wanting: Vec<Partition> = partitions.iter().copied().filter(wanting).collect();
        self.claim_and_detect_later_term(&wanting, |_, _| false)
            .await;
        let held = |at: &Partition| Some((*at, self.held_term(*at)?));
        partitions.iter().filter_map(held).collect()
    }

    /// For each partition in `terms_to_exceed`, returns a term that this node holds and that is later than the given one. Claims
    /// a new term where necessary, if the owners that support this node satisfy `is_quorum`.
    pub(crate) async fn claim_later_terms(
        &self,
        terms_to_exceed: &[(Partition, Term)],
        is_quorum: impl Fn(Partition, &[NodeId]) -> bool,
    ) -> Vec<(Partition, Term)> {
        let me = self.core.view.load().me;
        let usable = |&(partition, spent): &(Partition, Term)| {
            let term = self.held_term(partition)?.term;
            (term > spent && term.node == me).then_some((partition, term))
        };
        let wanting = terms_to_exceed.iter().filter(|it| usable(it).is_none());
        let wanting: Vec<Partition> = wanting.map(|it| it.0).collect();
        let wanting = self.partitions_passing_pre_vote(&wanting, is_quorum).await;
        for &(partition, spent) in terms_to_exceed.iter().filter(|it| wanting.contains(&it.0)) {
            self.adopt_term_if_later(partition, spent);
            self.with_partition(partition, |place| place.claimed.take_if(|it| *it <= spent));
        }
        self.claim_and_detect_later_term(&wanting, |_, by| !by.is_empty())
            .await;
        terms_to_exceed.iter().filter_map(usable).collect()
    }

    /// Stops counting `node`, which has just become reachable, among the owners that granted this node's terms. It may have
    /// forgotten those grants, or granted a later term, and must be asked again.
    pub fn invalidate_grants_of(&self, node: NodeId, ring: &Ring) {
        let is_owned = |at: &Partition| ring.owners(*at).contains(&node);
        for partition in ring.partitions().iter().filter(is_owned) {
            self.with_partition(partition, |place| {
                if let Some(granted_term) = &mut place.granted_term {
                    granted_term.granted.retain(|granter| *granter != node);
                }
                if !place.unasked.contains(&node) {
                    place.unasked.push(node);
                }
            });
        }
    }

    /// For each partition whose latest term belongs to this node, sends that term to the next coordinator. If that node was still
    /// starting when the term was claimed, it would otherwise learn of the term only during its first write.
    pub fn send_terms_to_successors(&self, partitions: impl Iterator<Item = (Partition, NodeId)>) {
        let mut own = TermClaimsByPeer::new();
        for (partition, next) in partitions {
            let term = self.core.replica.terms().latest(partition);
            if term.node == self.core.view.load().me {
                own.entry(next).or_default().push((partition, term));
            }
        }
        for (next, terms) in own {
            drop(self.send_claims(next, terms));
        }
    }

    fn send_claims(&self, peer: NodeId, claims: Vec<(Partition, Term)>) -> PeerCallFuture {
        let request = Request::Term(TermRequest::Claim(claims));
        self.core.env.call(peer, &request)
    }

    /// Asks the owners that came up after this node claimed its terms to grant those terms. Such an owner may have coordinated
    /// under a later term while disconnected; without asking, this node would learn that only after making a write.
    pub async fn reconfirm_grants(&self, partitions: &[Partition]) {
        let mut doubted = TermClaimsByPeer::new();
        for partition in partitions {
            let unasked = self
                .with_partition(*partition, |place| place.unasked.clone())
                .unwrap_or_default();
            let Some(held) = self.held_term(*partition).filter(|_| !unasked.is_empty()) else {
                continue;
            };
            let view = self.core.view.load();
            for peer in view.live_peers(*partition) {
                if unasked.contains(&peer) && view.counts_in_quorum(peer) {
                    let claim = (*partition, held.term);
                    doubted.entry(peer).or_default().push(claim);
                }
            }
        }
        if doubted.is_empty() {
            return;
        }
        let claims = set_of(doubted.values().flatten().copied());
        let claimed = self.ask_for_grants(doubted, |_| false).await;
        for (partition, term) in claims {
            let granted = claimed.granted.get(&partition).cloned().unwrap_or_default();
            self.with_partition(partition, |place| place.record_grants(term, granted));
        }
    }

    /// Returns this node's term for a region, claiming one if needed. `peer_grants_needed` is how many other owners should grant
    /// it; a term with fewer grants may be returned.
    pub(crate) async fn get_or_claim_term(
        &self,
        region: Region,
        peer_grants_needed: usize,
    ) -> Option<GrantedTerm> {
        let partition = region.partition;
        let suffice =
            |granted: &[NodeId]| self.count_owners_among(region, granted) >= peer_grants_needed;
        let _turn = self.turns.get(usize::from(partition.0))?.lock().await;
        for tried in 0..MAX_CLAIM_TRIES {
            if let Some(granted_term) = self.held_term(partition)
                && (suffice(&self.live_grantors(partition, &granted_term))
                    && self.intersects_pending_owner_quorums(partition, &granted_term.granted)
                    || self.were_grants_requested_recently(partition, &granted_term))
            {
                return Some(granted_term);
            }
            // Wait for at least one owner's grant even if the quorum requires none, so that this node learns of a later term
            // before it writes instead of afterwards.
            let enough = |_, by: &Nodes| {
                !by.is_empty()
                    && suffice(by)
                    && self.intersects_pending_owner_quorums(partition, by)
            };
            if !self.claim_and_detect_later_term(&[partition], enough).await {
                return self.held_term(partition);
            }
            self.back_off_before_next_claim(tried).await;
        }
        None
    }

    fn count_owners_among(&self, region: Region, nodes: &[NodeId]) -> usize {
        let view = self.core.view.load();
        let owners = view.ring.owners_of(region);
        nodes.iter().filter(|node| owners.contains(node)).count()
    }

    /// Returns whether the partition's current owners were already asked to grant this term within the last peer timeout, so that
    /// asking again is pointless.
    fn were_grants_requested_recently(
        &self,
        partition: Partition,
        granted_term: &GrantedTerm,
    ) -> bool {
        granted_term.asked.elapsed() < self.core.timeout
            && granted_term.owners == self.core.view.load().joint_partition_owners(partition)
    }

    /// Backs off briefly, so that another node's claim can finish.
    pub(crate) async fn back_off_before_next_claim(&self, retries: u32) {
        let most = CLAIM_BACKOFF.as_micros() as u64 * (1 << retries.min(6));
        sleep(Duration::from_micros(self.core.env.random() % most)).await;
    }

    /// Returns the term that this node holds, if no later one is known.
    pub(crate) fn held_term(&self, partition: Partition) -> Option<GrantedTerm> {
        let granted_term = self.with_partition(partition, |place| place.granted_term.clone())??;
        (self.core.replica.terms().latest(partition) == granted_term.term).then_some(granted_term)
    }

    /// Forgets which owners granted `term`, so that the next command must request grants again. Used when too few of those owners
    /// respond.
    pub(crate) fn forget_grants(&self, partition: Partition, term: Term) {
        self.with_partition(partition, |place| {
            if place.granted_term.take_if(|it| it.term == term).is_some() {
                place.authoritative = false;
            }
        });
    }

    /// Returns whether a peer confirms that it knows no later term than this one.
    pub(crate) async fn peer_confirms_term(
        &self,
        peer: NodeId,
        partition: Partition,
        term: Term,
    ) -> bool {
        let claim = TermClaimsByPeer::from([(peer, vec![(partition, term)])]);
        let claimed = self.ask_for_grants(claim, |_| false).await;
        claimed.granted.contains_key(&partition)
    }

    /// Returns the regions whose term too few owners confirm. Each entry of `terms_and_acks_needed` has a region, its term, and
    /// the number of confirmations needed.
    pub(crate) async fn regions_with_unconfirmed_term(
        &self,
        terms_and_acks_needed: &[(Region, Term, usize)],
    ) -> Vec<Region> {
        let claims = set_of(
            terms_and_acks_needed
                .iter()
                .map(|(at, term, _)| (at.partition, *term)),
        );
        let claims = Vec::from_iter(claims);
        let confirmed = |(region, _, others): &(Region, Term, usize), by: &Nodes| {
            self.count_owners_among(*region, by) >= *others
        };
        let mut by_partition = BTreeMap::<_, Vec<_>>::new();
        for held in terms_and_acks_needed {
            by_partition.entry(held.0.partition).or_default().push(held);
        }
        let enough = |at, by: &Nodes| {
            by_partition
                .get(&at)
                .into_iter()
                .flatten()
                .all(|held| confirmed(held, by))
        };
        let claimed = self.ask_owners_for_grants(&claims, enough).await;
        let nobody = Nodes::new();
        let holds = |held: &&(Region, Term, usize)| {
            let by = claimed.granted.get(&held.0.partition).unwrap_or(&nobody);
            confirmed(held, by) && self.core.replica.terms().latest(held.0.partition) == held.1
        };
        let unconfirmed = terms_and_acks_needed.iter().filter(|held| !holds(held));
        unconfirmed.map(|(at, ..)| *at).collect()
    }

    /// Returns the nodes that granted `granted_term` and are still live owners of the partition. Owners added by a later layout
    /// are not included, since they do not know the term.
    pub(crate) fn live_grantors(&self, partition: Partition, granted_term: &GrantedTerm) -> Nodes {
        let view = self.core.view.load();
        let owns =
            |node: &NodeId| view.is_live(*node) && view.ring.owners(partition).contains(node);
        granted_term.granted.iter().copied().filter(owns).collect()
    }

    /// Sends the owners one request to grant a term for each partition: the term that this node holds, or else a new one. Waits
    /// for all responses, or until `is_quorum` is true for every partition's granting nodes. Returns whether
    /// an owner knew a later term.
    async fn claim_and_detect_later_term(
        &self,
        partitions: &[Partition],
        is_quorum: impl Fn(Partition, &Nodes) -> bool,
    ) -> bool {
        self.await_former_coordinator_writes(partitions).await;
        let claims = Vec::from_iter(partitions.iter().map(|at| (*at, self.term_to_claim(*at))));
        if claims.is_empty() {
            return false;
        }
        check!(
            claims
                .iter()
                .all(|(_, term)| term.node == self.core.view.load().me),
            "this node claimed another node's term"
        );
        let Ok((latest, ticket)) = self.core.replica.terms().grant_terms(&claims) else {
            return false;
        };
        let began = Instant::now();
        let sharers = |at: &Partition| self.core.view.load().joint_partition_owners(*at);
        let owners: Vec<Nodes> = partitions.iter().map(sharers).collect();
        // Like every other owner, this node may accept the new term only after the read leases that it gave to an earlier
        // coordinator have expired.
        let own_grant = self.given_leases.await_end_of_earlier_leases(&claims);
        let (claimed, ()) = join(self.ask_owners_for_grants(&claims, is_quorum), own_grant).await;
        if self.core.replica.committer().wait(ticket).await.is_err() {
            return false;
        }
        for ((partition, term), owners) in claims.into_iter().zip(owners) {
            let granted = claimed.granted.get(&partition).cloned().unwrap_or_default();
            self.with_partition(partition, |place| {
                place.record_grants(term, granted);
                if let Some(granted_term) = &mut place.granted_term {
                    granted_term.asked = began;
                    granted_term.owners = owners;
                }
            });
        }
        claimed.refused
            || latest
                .iter()
                .any(|(at, term)| self.core.replica.terms().latest(*at) != *term)
    }

    /// Returns the term to request from the owners: the one that this node last claimed if no later one is known, and otherwise a
    /// new one.
    fn term_to_claim(&self, partition: Partition) -> Term {
        let known = self.core.replica.terms().latest(partition);
        if self.with_partition(partition, |place| place.claimed == Some(known)) == Some(true) {
            return known;
        }
        metrics::TERMS_CLAIMED.increment();
        let next = known.next(self.core.view.load().me);
        self.with_partition(partition, |place| place.claimed = Some(next));
        next
    }

    async fn ask_owners_for_grants(
        &self,
        claims: &[(Partition, Term)],
        is_quorum: impl Fn(Partition, &Nodes) -> bool,
    ) -> ClaimResult {
        let mut by_peer = TermClaimsByPeer::new();
        for claim in claims {
            for peer in other_live_owners(&self.core.view.load(), claim.0) {
                by_peer.entry(peer).or_default().push(*claim);
            }
        }
        let nobody = Nodes::new();
        let has_enough = |claimed: &ClaimResult| {
            claims
                .iter()
                .all(|(at, _)| is_quorum(*at, claimed.granted.get(at).unwrap_or(&nobody)))
        };
        self.ask_for_grants(by_peer, has_enough).await
    }

    /// Asks each peer to grant the terms listed for it, and collects the responses until `has_enough` returns true.
    async fn ask_for_grants(
        &self,
        by_peer: TermClaimsByPeer,
        has_enough: impl Fn(&ClaimResult) -> bool,
    ) -> ClaimResult {
        let mut asked: FuturesUnordered<BoxFuture<'_, _>> = FuturesUnordered::new();
        for (peer, claims) in by_peer {
            let call = self.send_claims(peer, claims.clone());
            asked.push(Box::pin(async move { (peer, claims, call.await) }));
        }
        let mut claimed = ClaimResult::default();
        let deadline = Instant::now() + CLAIM.of(self.core.timeout);
        while !has_enough(&claimed)
            && let Ok(Some((peer, claims, answer))) = timeout_at(deadline, asked.next()).await
        {
            if let Ok(Response::Terms(terms)) = answer {
                self.record_grants(&mut claimed, peer, &claims, &terms);
            }
        }
        claimed
    }

    fn record_grants(
        &self,
        result: &mut ClaimResult,
        peer: NodeId,
        claims: &[(Partition, Term)],
        peer_terms: &[(Partition, Term)],
    ) {
        for (partition, known) in peer_terms {
            let Some((_, term)) = claims.iter().find(|(at, _)| at == partition) else {
                continue;
            };
            if known == term {
                // `granted` must list only peers. This node's own vote for the term is added separately, and would count twice.
                check!(
                    peer != self.core.view.load().me,
                    "this node was counted among the other nodes that granted term {term}"
                );
                result.granted.entry(*partition).or_default().push(peer);
            } else if known > term {
                result.refused = true;
                self.adopt_term_if_later(*partition, *known);
            }
        }
    }

    /// Stores a term that a peer reported, if it is later than the known one.
    pub(crate) fn adopt_term_if_later(&self, partition: Partition, term: Term) {
        // Ignore a failure to store the term, since a peer will report the term again.
        let _ = self
            .core
            .replica
            .terms()
            .adopt_term_if_newer(partition, term);
    }

    #[inline]
    fn with_partition<T>(
        &self,
        partition: Partition,
        access: impl FnOnce(&mut PartitionTerm) -> T,
    ) -> Option<T> {
        let place = self.places.get(usize::from(partition.0))?;
        Some(access(&mut place.lock()))
    }
}

/// Returns the other live owners of `partition`, including pending ones.
fn other_live_owners(view: &ClusterView, partition: Partition) -> impl Iterator<Item = NodeId> {
    let owners = view.joint_partition_owners(partition).into_iter();
    owners.filter(|id| *id != view.me && view.is_live(*id))
}

impl PartitionTerm {
    fn record_grants(&mut self, term: Term, grantors: Nodes) {
        self.unasked.retain(|node| !grantors.contains(node));
        match &mut self.granted_term {
            Some(granted_term) if granted_term.term == term => {
                grantors.into_iter().for_each(|node| {
                    if !granted_term.granted.contains(&node) {
                        granted_term.granted.push(node);
                    }
                });
            }
            Some(granted_term) if granted_term.term > term => {}
            _ => {
                self.granted_term = Some(GrantedTerm::new(term, grantors));
                self.authoritative = false;
            }
        }
    }
}

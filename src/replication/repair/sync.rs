//! Anti-entropy: synchronizes a region between two replicas, which repairs any missed write (see rule 1 (clock join)).
//!
//! Each node pulls from its peers. It fetches a snapshot of the peer's clock and Merkle tree, compares the trees, merges the rows
//! of differing leaves, and finally joins the snapshot's clock. An identical region costs one entry in one message. Several
//! regions are pulled concurrently, because a pull mostly waits for the peer, the disks and the throttle.

mod applied;
mod range_sync;
mod row_sync;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;

use crate::Replicator;
use crate::leadership::lease::HeldLeases;
use crate::leadership::term::{GrantedTerm, HeldTerms};
use crate::shared::large::{LargeTransfers, TransferError};
use crate::shared::throttle::WorkPriority;
use crate::shared::watched::fetch_watches;
use redynamo_base::id::{NodeId, Partition, Region, Term};
use redynamo_base::metrics;
use redynamo_base::sort::set_of;
use redynamo_base::timeouts::replication::PULL;
use redynamo_model::{Fault, RowKey};
use redynamo_peer::env::{CallError, blocking};
use redynamo_peer::{Request, Response, SyncRequest};
use redynamo_replica::{
    AntiEntropyPullGuard, KeyRange, LeafRows, RangeComparison, RegionPin, RegionSyncSnapshot,
    row_and_byte_counts,
};
use redynamo_storage::tree::LEAVES_PER_BRANCH;

/// The number of partitions whose Merkle roots one message requests.
const PARTITIONS_PER_ROOTS_REQUEST: usize = 64;

/// Returns how many regions are pulled from one peer concurrently. Repairs use fewer, to leave threads for commands.
const fn max_concurrent_pulls(work: WorkPriority) -> usize {
    match work {
        WorkPriority::Repair => 4,
        WorkPriority::CatchUp => 16,
    }
}

/// Why this node could not catch up on the acknowledged writes of whole regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CatchUpError {
    /// Too few replicas supplied their data to form a quorum.
    #[error("this node has not caught up with the others: too few replicas answered")]
    FewAnswers,
    /// Fetching the missing rows from peers timed out.
    #[error("this node has not caught up with the others: there is too much data to fetch")]
    TooMuch,
}

/// The result of pulling partitions from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PullResult {
    pub brought: SyncVolume,
    /// Whether the peer counts in quorums, that is, has lost no acknowledged write.
    pub votes: bool,
    /// The partitions that were pulled completely.
    pub partitions: Vec<Partition>,
    /// Why the pull ended before the remaining partitions were done.
    pub ended: Option<SyncError>,
}

/// The amount of data that a sync transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SyncVolume {
    /// The number of local rows changed.
    pub rows: u64,
    /// The bytes of rows received.
    pub bytes: u64,
}

impl AddAssign for SyncVolume {
    fn add_assign(&mut self, more: SyncVolume) {
        self.rows += more.rows;
        self.bytes += more.bytes;
    }
}

/// Why a sync ended early. It is safe to retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyncError {
    /// The peer does not answer.
    #[error("the peer does not answer")]
    Away,
    /// The region was dropped or rolled back on one side meanwhile.
    #[error("one of the two nodes dropped or rolled back the region during the sync")]
    Changed,
    /// The check at the end of the sync found rows of the peer that the sync had not transferred.
    #[error("the sync missed some rows")]
    Missed,
    /// This node's rows could not be read or changed.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl From<TransferError> for SyncError {
    fn from(error: TransferError) -> SyncError {
        match error {
            TransferError::Broken => SyncError::Away,
            TransferError::Fault(fault) => SyncError::Fault(fault),
        }
    }
}

/// The pulling side of anti-entropy.
pub struct AntiEntropyPuller {
    core: Arc<Replicator>,
    terms: Arc<HeldTerms>,
    leases: Arc<HeldLeases>,
    transfers: Arc<LargeTransfers>,
    extra_comparisons: Semaphore,
}

impl AntiEntropyPuller {
    pub(crate) fn new(
        core: &Arc<Replicator>,
        terms: &Arc<HeldTerms>,
        leases: &Arc<HeldLeases>,
        transfers: &Arc<LargeTransfers>,
    ) -> AntiEntropyPuller {
        AntiEntropyPuller {
            core: core.clone(),
            terms: terms.clone(),
            leases: leases.clone(),
            transfers: transfers.clone(),
            extra_comparisons: Semaphore::new(range_sync::MAX_EXTRA_COMPARISONS),
        }
    }

    /// Prevents handoff from dropping those `regions` that this node does not own, so that rows fetched for a command remain
    /// until it is evaluated. This is needed because a peer may ask this node to coordinate a region that, in this node's view,
    /// it does not coordinate.
    pub(crate) fn pin_unowned_regions(&self, regions: &[Region]) -> Vec<RegionPin> {
        let view = self.core.view.load();
        let replica = &self.core.replica;
        let is_foreign = |at: &&Region| !view.owns_region(**at) && replica.is_valid_region(**at);
        let foreign = regions.iter().filter(is_foreign);
        foreign.map(|region| replica.pin_region(*region)).collect()
    }

    /// Pulls any acknowledged writes that this node may lack, before a command reads whole regions. Skips regions in which it is
    /// confirmed as authoritative. With sloppy quorums, the reachable replicas suffice.
    pub async fn catch_up(&self, regions: &[Region]) -> Result<(), CatchUpError> {
        self.catch_up_and_list_unconfirmed(regions).await.map(drop)
    }

    /// Pulls missing writes before a scan ([`AntiEntropyPuller::catch_up`]). For a region in which too few owners respond, pulls from a
    /// sloppy quorum of R replicas instead, and fails if that is unavailable too.
    pub(crate) async fn catch_up_for_scan(&self, regions: &[Region]) -> Result<(), CatchUpError> {
        let unanswered = self.catch_up_and_list_unconfirmed(regions).await?;
        for some in unanswered.chunks(PARTITIONS_PER_ROOTS_REQUEST) {
            let asked = Vec::from_iter(
                some.iter()
                    .map(|region| self.pull_from_read_quorum(*region)),
            );
            try_join_all(asked).await?;
        }
        Ok(())
    }

    /// Pulls missing writes from the owners. Returns the regions with sloppy quorums for which too few owners responded.
    async fn catch_up_and_list_unconfirmed(
        &self,
        regions: &[Region],
    ) -> Result<Vec<Region>, CatchUpError> {
        let (whole, mut lacking) = self.split_by_authority(regions);
        let unconfirmed = self
            .leases
            .regions_with_unconfirmed_term(&whole)
            .await
            .into_iter();
        let (doubtful, mut unanswered): (Vec<_>, _) =
            unconfirmed.partition(|it| self.leases.may_be_stale(*it, &whole));
        lacking.extend(doubtful);
        let no_claim = |_| std::future::ready(BTreeMap::new());
        let pulled = self
            .claim_terms_then_pull(no_claim, &lacking, regions)
            .await?;
        if pulled.is_none() {
            unanswered.extend(lacking);
        }
        Ok(unanswered)
    }

    async fn pull_from_read_quorum(&self, region: Region) -> Result<(), CatchUpError> {
        let view = self.core.view.load_full();
        let need = usize::from(self.core.quorums.configured_r(region.db))
            .min(view.ring.owner_count(region));
        let (mut responders, mut asked) = (0, FuturesUnordered::new());
        for slot in view.replica_slots(region).to_vec() {
            match (slot.counts_in_quorum(0, false), slot.node == view.me) {
                (true, true) => responders += 1,
                (true, false) => asked.push(self.try_catch_up_with_peer(slot.node, region)),
                (false, _) => {}
            }
        }
        while responders < need {
            responders += usize::from(asked.next().await.ok_or(CatchUpError::FewAnswers)?);
        }
        Ok(())
    }

    /// Returns whether this node then has all that `peer` had applied in `regions`.
    pub(crate) async fn try_pull_regions(&self, peer: NodeId, regions: &[Region]) -> bool {
        for some in regions.chunks(PARTITIONS_PER_ROOTS_REQUEST) {
            let asked =
                Vec::from_iter(some.iter().map(|it| self.try_catch_up_with_peer(peer, *it)));
            if join_all(asked).await.contains(&false) {
                return false;
            }
        }
        true
    }

    /// Syncs a region from a peer if needed, and returns whether this node then has all the peer's writes. The need is decided by
    /// comparing clocks, because a stand-in's Merkle digest always differs from an owner's.
    async fn try_catch_up_with_peer(&self, peer: NodeId, region: Region) -> bool {
        let reading = async {
            let request = Request::Sync(SyncRequest::Snapshot(region));
            let Ok(Response::Snapshot(theirs)) = self.core.env.call(peer, &request).await else {
                return false;
            };
            self.core.replica.clock(region).covers(&theirs.clock)
                || self
                    .sync_region(peer, region, WorkPriority::CatchUp)
                    .await
                    .is_ok()
        };
        self.core
            .with_extendable_timeout(Some(region), self.core.timeout, reading)
            .await
            .unwrap_or(false)
    }

    /// Pulls missing writes before `FLUSHDB` or `FLUSHALL`. Unlike [`AntiEntropyPuller::catch_up`], it claims a term first; otherwise the
    /// flush would miss writes that another coordinator acknowledges meanwhile.
    ///
    /// Returns, for each region, the term under which this node has all acknowledged writes, if any. This may not be its latest
    /// term.
    pub(crate) async fn claim_terms_and_catch_up(
        &self,
        regions: &[Region],
    ) -> Result<BTreeMap<Region, Term>, CatchUpError> {
        let (mut whole, lacking) = self.split_by_authority(regions);
        let claim =
            |partitions: Vec<Partition>| async move { self.terms.claim_terms(&partitions).await };
        let pulled = self.claim_terms_then_pull(claim, &lacking, regions).await?;
        let holds = pulled.unwrap_or_default();
        let claimed = |region: &Region| Some((*region, holds.get(&region.partition)?.term));
        whole.extend(lacking.iter().filter_map(claimed));
        for (partition, granted_term) in &holds {
            self.terms.set_authoritative(*partition, granted_term);
        }
        Ok(whole.into_iter().collect())
    }

    /// Splits `regions` into those where this node is authoritative (with their terms) and the rest.
    fn split_by_authority(&self, regions: &[Region]) -> (Vec<(Region, Term)>, Vec<Region>) {
        let view = self.core.view.load();
        let (mut whole, mut lacking) = (Vec::new(), Vec::new());
        for region in regions {
            match self.terms.authoritative_term_in_region(&view, *region) {
                Some(term) => whole.push((*region, term)),
                None => lacking.push(*region),
            }
        }
        (whole, lacking)
    }

    /// Calls `claim` to obtain terms for `stale_regions`, pulls their rows from peers, and returns the terms. If too few
    /// peers respond, returns `None`, or an error if any of `all_regions` uses strict quorums.
    async fn claim_terms_then_pull<Claiming: Future<Output = BTreeMap<Partition, GrantedTerm>>>(
        &self,
        claim: impl FnOnce(Vec<Partition>) -> Claiming,
        stale_regions: &[Region],
        all_regions: &[Region],
    ) -> Result<Option<BTreeMap<Partition, GrantedTerm>>, CatchUpError> {
        if stale_regions.is_empty() {
            return Ok(Some(BTreeMap::new()));
        }
        let strict = all_regions
            .iter()
            .any(|it| self.core.quorums.is_strict(it.db));
        let partitions = set_of(stale_regions.iter().map(|region| region.partition));
        let partitions: Vec<Partition> = partitions.into_iter().collect();
        let claiming = claim(partitions.clone());
        let pulling = async {
            let holds = claiming.await;
            let enough = self
                .pull_all_acknowledged_writes(&partitions, stale_regions, &holds)
                .await;
            (enough, holds)
        };
        let time = PULL.of(self.core.timeout);
        match self.core.with_extendable_timeout(None, time, pulling).await {
            Ok((true, holds)) => Ok(Some(holds)),
            Ok((false, _)) if !strict => Ok(None),
            Ok((false, _)) => Err(CatchUpError::FewAnswers),
            Err(_) => Err(CatchUpError::TooMuch),
        }
    }

    /// Pulls from all replicas. Returns whether enough responded to supply every acknowledged write of `partitions`, and of the
    /// regions in `extra_regions`. Where this node claimed a term, only the peers that granted it count.
    async fn pull_all_acknowledged_writes(
        &self,
        partitions: &[Partition],
        extra_regions: &[Region],
        held_terms: &BTreeMap<Partition, GrantedTerm>,
    ) -> bool {
        let mut peers: BTreeMap<NodeId, BTreeSet<Partition>> = BTreeMap::new();
        for partition in partitions {
            let view = self.core.view.load();
            for (region, _) in self.terms.distinct_write_quorums(&view, *partition) {
                let slots = view.replica_slots(region);
                for slot in slots.iter().filter(|slot| slot.node != view.me) {
                    peers.entry(slot.node).or_default().insert(*partition);
                }
            }
        }
        let mut responders: BTreeMap<Partition, Vec<NodeId>> = BTreeMap::new();
        for (peer, shared) in peers {
            let shared: Vec<Partition> = shared.into_iter().collect();
            let pulled = self
                .sync_with_extra_regions(peer, &shared, extra_regions, WorkPriority::CatchUp)
                .await;
            for at in pulled.partitions {
                if pulled.votes
                    && held_terms
                        .get(&at)
                        .is_none_or(|it| it.granted.contains(&peer))
                {
                    responders.entry(at).or_default().push(peer);
                }
            }
        }
        let of = |partition: &Partition| responders.get(partition).map_or(&[][..], Vec::as_slice);
        let enough = |region: &Region| {
            let write = self.core.quorums.configured_w(region.db).into();
            self.terms
                .intersects_region_write_quorums(*region, write, of(&region.partition))
        };
        let owned = |at: &Partition| {
            !self.core.view.load().owns(*at) || self.terms.intersects_all_write_quorums(*at, of(at))
        };
        partitions.iter().all(owned) && extra_regions.iter().all(enough)
    }

    /// Pulls the differing rows from `peer`, for the regions of these partitions that this node owns or is about to own.
    pub async fn sync_with(
        &self,
        peer: NodeId,
        partitions: &[Partition],
        priority: WorkPriority,
    ) -> PullResult {
        self.sync_with_extra_regions(peer, partitions, &[], priority)
            .await
    }

    /// Pulls the differing rows from `peer` for this node's regions of `partitions`. The regions in `extra_regions` are pulled
    /// too, even if this node does not own them.
    async fn sync_with_extra_regions(
        &self,
        peer: NodeId,
        partitions: &[Partition],
        extra_regions: &[Region],
        priority: WorkPriority,
    ) -> PullResult {
        let mut pulled = PullResult {
            brought: SyncVolume::default(),
            votes: true,
            partitions: Vec::new(),
            ended: None,
        };
        let mark = self.leases.generation();
        for chunk in partitions.chunks(PARTITIONS_PER_ROOTS_REQUEST) {
            let syncing =
                self.sync_partition_batch(peer, chunk, extra_regions, priority, &mut pulled);
            if let Err(error) = syncing.await {
                pulled.ended = Some(error);
                if pulled.ended == Some(SyncError::Away) {
                    break;
                }
            }
        }
        if pulled.votes {
            self.leases
                .record_synced_from(peer, &pulled.partitions, mark);
        }
        pulled
    }

    async fn sync_partition_batch(
        &self,
        peer: NodeId,
        partitions: &[Partition],
        extra_regions: &[Region],
        priority: WorkPriority,
        pulled: &mut PullResult,
    ) -> Result<(), SyncError> {
        let unverified = match priority {
            WorkPriority::Repair => self.writes_to_verify(peer, partitions).await,
            WorkPriority::CatchUp => Vec::new(),
        };
        let request = SyncRequest::Roots(partitions.to_vec());
        let Response::Roots { regions, votes } = self.call_peer_with_retry(peer, request).await?
        else {
            return Err(SyncError::Away);
        };
        pulled.votes &= votes;
        let mine = self.merkle_roots_and_clock_hashes(partitions);
        let view = self.core.view.load_full();
        // Skip regions that this node does not hold, such as those of a database with a lower N.
        let wanted = |region: Region| {
            self.core.replica.is_valid_region(region)
                && (view.is_joint_owner(region) || extra_regions.contains(&region))
        };
        let differs = |(region, root, clock): &(Region, u128, u64)| {
            wanted(*region) && mine.get(region) != Some(&(*root, *clock))
        };
        let differing = Vec::from_iter(regions.into_iter().filter(differs).map(|(at, ..)| at));
        let mut left: Vec<Partition> = differing.iter().map(|region| region.partition).collect();
        let syncs = differing.into_iter().map(|region| async move {
            (
                region.partition,
                self.sync_region(peer, region, priority).await,
            )
        });
        let mut syncs = stream::iter(syncs).buffer_unordered(max_concurrent_pulls(priority));
        let mut ended = Ok(());
        while let Some((partition, synced)) = syncs.next().await {
            match synced {
                Ok(brought) => {
                    pulled.brought += brought;
                    left.iter()
                        .position(|at| *at == partition)
                        .map(|place| left.swap_remove(place));
                }
                // An unreachable peer will not answer for the remaining regions either.
                Err(SyncError::Away) => {
                    ended = Err(SyncError::Away);
                    break;
                }
                Err(error) => ended = Err(error),
            }
        }
        let synced = partitions.iter().filter(|at| !left.contains(at));
        pulled.partitions.extend(synced);
        if ended != Err(SyncError::Away) {
            let was_pulled = |it: Region| wanted(it) && !left.contains(&it.partition);
            self.record_verified_writes(peer, unverified, was_pulled)
                .await;
        }
        ended
    }

    /// Runs anti-entropy for one region: fetches the rows that differ on `peer`, and merges them into this replica. A catch-up,
    /// for which commands wait, needs only the acknowledged writes.
    pub async fn sync_region(
        &self,
        peer: NodeId,
        region: Region,
        priority: WorkPriority,
    ) -> Result<SyncVolume, SyncError> {
        let incarnation = self.core.replica.anti_entropy().region_incarnation(region);
        let (source, theirs) = ((peer, region), self.fetch_snapshot(peer, region).await?);
        match priority {
            WorkPriority::CatchUp => self.pull_missing_writes(source, incarnation, theirs).await,
            WorkPriority::Repair => {
                self.pull_region(source, incarnation, &theirs, priority)
                    .await
            }
        }
    }

    /// `incarnation` is the local one from before the peer's snapshot was fetched.
    async fn pull_region(
        &self,
        (peer, region): (NodeId, Region),
        incarnation: u64,
        theirs: &Arc<RegionSyncSnapshot>,
        priority: WorkPriority,
    ) -> Result<SyncVolume, SyncError> {
        let local = self.core.replica.anti_entropy();
        let pulling = self.core.replica.begin_pull(region, theirs);
        let (changed, differed) = self
            .merge_differing_leaves(peer, region, theirs, priority)
            .await?;
        self.verify_pull_missed_no_rows((peer, region), theirs, &pulling, &differed)
            .await?;
        pulling.mark_verified();
        // The peer has seen the rows of the writes that will arrive here only as dots. See rule 24 (watches).
        let watches = self.core.replica.watches();
        if watches.any_in(region) {
            for theirs in Box::pin(fetch_watches(&self.core, peer, &[region])).await {
                watches.merge_writes_checked_by_peer(&theirs);
            }
        }
        let ticket = loop {
            let doubtful = pulling.take_rows_to_recheck().ok_or(SyncError::Changed)?;
            self.sync_rows(peer, region, &Vec::from_iter(doubtful))
                .await?;
            let request = SyncRequest::Incarnation(region);
            let Response::Number(now) = self.call_peer_with_retry(peer, request).await? else {
                return Err(SyncError::Away);
            };
            match local.merge_peer_clock(region, theirs, incarnation, now)? {
                Some(ticket) => break ticket,
                None if pulling.has_rows_to_recheck() => {}
                None => return Err(SyncError::Changed),
            }
        };
        let stored = self.core.replica.committer().wait(ticket);
        stored.await.map_err(Fault::from)?;
        metrics::SYNCED_REGIONS.increment();
        metrics::repaired(metrics::Cause::Sync, changed.rows);
        Ok(changed)
    }

    /// Verifies that a pull missed nothing: asks the peer which of the expected versions it holds, and fetches any that are
    /// missing here. Otherwise they would count as deleted once the clocks are joined. `differing_leaves` holds the Merkle leaves
    /// that differed when the pull began, with the peer's hashes.
    async fn verify_pull_missed_no_rows(
        &self,
        (peer, region): (NodeId, Region),
        peer_snapshot: &RegionSyncSnapshot,
        pull_guard: &AntiEntropyPullGuard,
        differing_leaves: &[(u16, u128)],
    ) -> Result<(), SyncError> {
        let due = pull_guard.dots_to_verify();
        let local = self.core.replica.anti_entropy();
        let leaves = local.differing_leaves(region, differing_leaves);
        if due.is_empty() || leaves.is_empty() {
            return Ok(());
        }
        let mut missing = Vec::new();
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let request = SyncRequest::Held {
                region,
                leaves: leaves.clone(),
                from: from.clone(),
                due: due.clone(),
            };
            let Response::Held(held) = self.call_peer_with_retry(peer, request).await? else {
                return Err(SyncError::Away);
            };
            if held.incarnation != peer_snapshot.incarnation {
                return Err(SyncError::Changed);
            }
            missing.extend(pull_guard.missing_rows(&held.rows)?);
            next = held.next;
            if next.as_ref().is_some_and(|next| *next <= from) {
                return Err(SyncError::Away);
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let count = missing.len();
        local.record_rows_missed_by_pull(count);
        tracing::error!(
            "{region}: {count} rows from node {peer} did not arrive: the sync is restarted"
        );
        for row in &missing {
            let mut all = self.fetch_row_delta(peer, region, row, Vec::new()).await?;
            self.transfers
                .fetch_large_values((peer, region), &mut all, true)
                .await?;
            for (row, change) in &all.rows {
                pull_guard.restore_versions(row, &change.new)?;
            }
        }
        Err(SyncError::Missed)
    }

    /// Merges the rows of all differing Merkle leaves. Also returns those leaves with the peer's hashes.
    async fn merge_differing_leaves(
        &self,
        peer: NodeId,
        region: Region,
        peer_snapshot: &Arc<RegionSyncSnapshot>,
        priority: WorkPriority,
    ) -> Result<(SyncVolume, Vec<(u16, u128)>), SyncError> {
        let local = self.core.replica.anti_entropy();
        let mine = local.branch_hashes(region);
        let branches: Vec<u8> = (0..peer_snapshot.branches.len())
            .filter(|at| mine.get(*at) != peer_snapshot.branches.get(*at))
            .map(|at| at as u8)
            .collect();
        if branches.is_empty() {
            return Ok((SyncVolume::default(), Vec::new()));
        }
        let request = SyncRequest::Leaves {
            region,
            branches: branches.clone(),
        };
        let Response::Leaves(hashes) = self.call_peer_with_retry(peer, request).await? else {
            return Err(SyncError::Away);
        };
        // Local rows are listed from the store, so pending commits must reach it first.
        self.core
            .await_pending_writes_stored()
            .await
            .map_err(Fault::from)?;
        let mut differing: Vec<(u16, u128)> = Vec::new();
        for (branch, theirs) in branches.iter().zip(hashes.chunks(LEAVES_PER_BRANCH)) {
            let mine = local.leaf_hashes(region, usize::from(*branch));
            let leaves = theirs
                .iter()
                .enumerate()
                .filter(|(at, hash)| mine.get(*at).unwrap_or(&0) != *hash);
            let first = usize::from(*branch) * LEAVES_PER_BRANCH;
            differing.extend(leaves.map(|(at, hash)| ((first + at) as u16, *hash)));
        }
        let key_ranges = differing
            .iter()
            .map(|(leaf, _)| local.key_range_of_leaf(region, *leaf));
        let comparison = RangeComparison::from_ranges(key_ranges);
        let brought = self
            .merge_key_ranges((peer, priority), region, comparison, peer_snapshot)
            .await?;
        Ok((brought, differing))
    }

    /// Fetches the keys whose head rows are `head_rows` from `peer`, with their elements, and merges them into this replica for a
    /// command that needs them. The peer's clock is not joined, since the rest of the region is not compared.
    pub(crate) async fn sync_keys(
        &self,
        peer: NodeId,
        region: Region,
        head_rows: &[Bytes],
    ) -> Result<(), SyncError> {
        if head_rows.is_empty() {
            return Ok(());
        }
        let theirs = self.fetch_snapshot(peer, region).await?;
        self.core
            .await_pending_writes_stored()
            .await
            .map_err(Fault::from)?;
        let keys = set_of(head_rows.iter());
        let key_ranges = keys.into_iter().map(|head| KeyRange {
            from: head.clone(),
            to: RowKey::key_upper_bound(head),
        });
        let comparison = RangeComparison::from_ranges(key_ranges);
        let changed = self
            .merge_key_ranges((peer, WorkPriority::CatchUp), region, comparison, &theirs)
            .await?;
        metrics::repaired(metrics::Cause::Read, changed.rows);
        Ok(())
    }

    /// Merges a peer's rows, in ascending order. Rows that the peer lacks come as empty cells.
    pub(super) async fn merge_peer_rows(
        &self,
        (peer, region, priority): (NodeId, Region, WorkPriority),
        mut rows: LeafRows,
        peer_snapshot: &Arc<RegionSyncSnapshot>,
    ) -> Result<u64, SyncError> {
        if rows.is_empty() {
            return Ok(0);
        }
        metrics::SYNC_COMPARED_ROWS.add(rows.len() as u64);
        let replica = self.core.replica.clone();
        let peer_snapshot = peer_snapshot.clone();
        let _turn = self
            .transfers
            .fetch_response_values((peer, region), &mut rows, Some(priority))
            .await?;
        let (count, bytes) = row_and_byte_counts(&rows);
        let permit = self.core.throttle.acquire_permit(priority).await;
        let merged = blocking(&*self.core.env, move || {
            replica
                .anti_entropy()
                .merge_rows(region, &rows, peer_snapshot.known_dots())
        })
        .await;
        permit.record_and_release(count, bytes);
        Ok(merged.ok_or(SyncError::Away)??)
    }

    /// Returns the Merkle root and clock hash of each local region of these partitions.
    pub(crate) fn merkle_roots_and_clock_hashes(
        &self,
        partitions: &[Partition],
    ) -> BTreeMap<Region, (u128, u64)> {
        let local = self.core.replica.anti_entropy();
        let digests = |at: &Partition| local.region_digests(self.core.databases, *at);
        let all = partitions.iter().flat_map(digests);
        all.map(|(region, root, clock)| (region, (root, clock)))
            .collect()
    }

    pub(crate) async fn fetch_snapshot(
        &self,
        peer: NodeId,
        region: Region,
    ) -> Result<Arc<RegionSyncSnapshot>, SyncError> {
        match self
            .call_peer_with_retry(peer, SyncRequest::Snapshot(region))
            .await?
        {
            Response::Snapshot(snapshot) => Ok(Arc::new(snapshot)),
            _ => Err(SyncError::Away),
        }
    }

    /// Sends an idempotent request, and retries once if the link broke.
    async fn call_peer_with_retry(
        &self,
        peer: NodeId,
        request: SyncRequest,
    ) -> Result<Response, SyncError> {
        let request = &Request::Sync(request);
        let ask = || {
            self.core
                .query_peer(peer, request, PULL.of(self.core.timeout))
        };
        let mut answer = ask().await;
        if let Some(Err(CallError::NoAnswer)) = answer {
            answer = ask().await;
        }
        match answer {
            Some(Ok(response)) => Ok(self
                .transfers
                .fetch_response_if_large(peer, response)
                .await?),
            _ => Err(SyncError::Away),
        }
    }
}

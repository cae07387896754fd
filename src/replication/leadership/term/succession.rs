//! Preserves a term's grants when a granting owner loses its disk or is replaced.
//!
//! An owner that grants a term promises to acknowledge no write under an earlier term. So a new or recovering owner first learns
//! the terms that were granted in its place, and a term claimed during an ownership change needs grants from both old and new
//! owners.

use futures_util::future::join_all;
use tokio::time::timeout;

use super::HeldTerms;
use crate::shared::quorum::min_overlapping_owners;
use redynamo_base::id::{NodeId, Partition, Region, Term};
use redynamo_base::sort::map_of;
use redynamo_peer::Response;

impl HeldTerms {
    /// Fetches and stores a peer's latest terms. Returns `Some(false)` if the peer is recovering from data loss, and `None` on
    /// failure.
    pub async fn adopt_peer_terms_if_voting(
        &self,
        peer: NodeId,
        partitions: &[Partition],
    ) -> Option<bool> {
        let claim_nothing = partitions.iter().map(|at| (*at, Term::NONE)).collect();
        let call = self.send_claims(peer, claim_nothing);
        match timeout(self.core.timeout, call).await.ok()?.ok()? {
            Response::Terms(terms) => {
                let (_, ticket) = self.core.replica.terms().grant_terms(&terms).ok()?;
                self.core.replica.committer().wait(ticket).await.ok()?;
                Some(true)
            }
            Response::NonVoting => Some(false),
            _ => None,
        }
    }

    /// Fetches from `peers` the terms that this node may have granted before it lost data. Returns whether enough responded.
    ///
    /// Each term that this node granted is also known to N − W of the other N − 1 owners, so any W of them include one that knows
    /// it. If W = N, no response is required: a coordinator then needs grants only to store a fence.
    pub async fn try_recover_granted_terms(
        &self,
        peers: &[NodeId],
        partitions: &[Partition],
    ) -> bool {
        let ask = |peer| async move {
            Some((
                peer,
                self.adopt_peer_terms_if_voting(peer, partitions).await?,
            ))
        };
        let answers = join_all(peers.iter().copied().map(ask)).await;
        let reported = map_of(answers.into_iter().flatten());
        let view = self.core.view.load();
        let is_enough = |owners: &[NodeId], write: usize| {
            let is_awaited = |id: &NodeId| {
                *id != view.me && view.nodes.contains_key(id) && !reported.contains_key(id)
            };
            let informants = owners.iter().filter(|id| reported.get(id) == Some(&true));
            !owners.contains(&view.me)
                || self.core.guaranteed_copies(owners.len(), write) >= owners.len()
                || informants.count() >= write
                || !owners.iter().any(is_awaited)
        };
        let mut regions = partitions.iter().flat_map(|at| self.regions_of(*at));
        regions.all(|region| {
            let write = self.core.quorums.configured_w(region.db).into();
            is_enough(view.ring.owners_of(region), write)
                && is_enough(view.pending_owners(region), write)
        })
    }

    /// Returns whether this node and `grantors` intersect every write quorum of the partition's pending owners, if any.
    pub(crate) fn intersects_pending_owner_quorums(
        &self,
        partition: Partition,
        grantors: &[NodeId],
    ) -> bool {
        let view = self.core.view.load();
        let has_granted = |id: &&NodeId| {
            grantors.contains(id) || **id == view.me && view.counts_in_quorum(view.me)
        };
        let is_bound = |(region, write)| {
            // Ignore removed members, which cannot acknowledge writes.
            let pending = view.pending_owners(region).iter();
            let present = pending.filter(|id| view.nodes.contains_key(id));
            present.clone().filter(has_granted).count()
                >= min_overlapping_owners(present.count(), write)
        };
        !view.is_changing_owners(partition)
            || self
                .distinct_write_quorums(&view, partition)
                .into_iter()
                .all(is_bound)
    }

    fn regions_of(&self, partition: Partition) -> impl Iterator<Item = Region> {
        let databases = self.core.client_dbs();
        databases.map(move |db| Region { db, partition })
    }
}

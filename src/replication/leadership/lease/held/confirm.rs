//! Confirms that a coordinator was not deposed, before it answers from its own rows.
//!
//! Local state cannot confirm this: a deposed node that peers cannot reach still considers itself authoritative until it sends a
//! write.

use super::HeldLeases;
use redynamo_base::id::{NodeId, Region, Term};

impl HeldLeases {
    /// Returns the regions whose term is confirmed neither by leases nor by enough owners to intersect every write quorum. Adopts
    /// any later term that an owner reports.
    pub(crate) async fn regions_with_unconfirmed_term(
        &self,
        held_terms: &[(Region, Term)],
    ) -> Vec<Region> {
        let to_ask = |&(region, term): &(Region, Term)| {
            let write = self.write_quorum(region);
            let others = self.terms.peers_needed_for_takeover(region, write);
            let is_certain = self.terms.authoritative_term(region.partition) == Some(term)
                && (others == 0 || self.has_lease_quorum(region));
            (!is_certain).then_some((region, term, others))
        };
        let asked: Vec<_> = held_terms.iter().filter_map(to_ask).collect();
        if asked.is_empty() {
            return Vec::new();
        }
        self.terms.regions_with_unconfirmed_term(&asked).await
    }

    /// Asks the owners to confirm this node's terms in `held_terms`, and returns the regions that another coordinator may have
    /// written to. With sloppy quorums, an unconfirmed region is returned only if a later term is known.
    pub(crate) async fn possibly_stale_regions(
        &self,
        held_terms: &[(Region, Term)],
    ) -> Vec<Region> {
        let mut doubtful = self.regions_with_unconfirmed_term(held_terms).await;
        doubtful.retain(|region| self.may_be_stale(*region, held_terms));
        doubtful
    }

    /// Returns whether this node's copy of `region` must be treated as stale, given that the owners did not confirm this node's
    /// term. It must if the database uses strict quorums, or if a term later than the one in `held_terms` is known.
    pub(crate) fn may_be_stale(&self, region: Region, held_terms: &[(Region, Term)]) -> bool {
        let latest = self.core.replica.terms().latest(region.partition);
        self.core.quorums.is_strict(region.db) || !held_terms.contains(&(region, latest))
    }

    /// Returns whether this node has every acknowledged write that `peer` has as an owner of a region.
    pub(crate) async fn has_all_writes_of(&self, peer: NodeId, region: Region) -> bool {
        let view = self.core.view.load_full();
        let Some(term) = self.terms.authoritative_term_in_region(&view, region) else {
            return false;
        };
        !view.joint_owners(region).contains(&peer)
            || self.has_lease_quorum(region)
            || self
                .terms
                .peer_confirms_term(peer, region.partition, term)
                .await
    }
}

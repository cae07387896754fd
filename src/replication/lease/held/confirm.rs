//! Confirms that a coordinator was not deposed, before it answers from its own rows.
//!
//! Authority alone proves nothing: a node that no peer can call keeps it for as long as it sends no write.

use super::HeldLeases;
use crate::base::id::{NodeId, Region, Term};

impl HeldLeases {
    /// The regions whose term is confirmed neither by leases nor by enough owners to meet every write quorum. A later term
    /// that an owner names is adopted.
    pub(in crate::replication) async fn unconfirmed(&self, held: &[(Region, Term)]) -> Vec<Region> {
        let to_ask = |&(region, term): &(Region, Term)| {
            let others = self.terms.others_to_read(region, self.write_of(region));
            let is_certain = self.terms.authoritative(region.partition) == Some(term)
                && (others == 0 || self.hold(region));
            (!is_certain).then_some((region, term, others))
        };
        let asked: Vec<_> = held.iter().filter_map(to_ask).collect();
        if asked.is_empty() {
            return Vec::new();
        }
        self.terms.outlived(&asked).await
    }

    /// The regions that this node may not answer for as a whole. In a sloppy database the owners that can be reached will do.
    pub(in crate::replication) async fn doubtful(&self, held: &[(Region, Term)]) -> Vec<Region> {
        let mut doubtful = self.unconfirmed(held).await;
        doubtful.retain(|region| self.is_doubtful(*region, held));
        doubtful
    }

    /// Whether an unconfirmed region is strict, or known to have a later term.
    pub(in crate::replication) fn is_doubtful(
        &self,
        region: Region,
        held: &[(Region, Term)],
    ) -> bool {
        let latest = self.core.replica.terms().latest(region.partition);
        self.core.quorums.is_strict(region.db) || !held.contains(&(region, latest))
    }

    /// Whether this node has every acknowledged write that `peer` has as an owner of a region.
    pub(in crate::replication) async fn has_all_of(&self, peer: NodeId, region: Region) -> bool {
        let view = self.core.view.load_full();
        let Some(term) = self.terms.authoritative_in(&view, region) else {
            return false;
        };
        !view.holders(region).contains(&peer)
            || self.hold(region)
            || self.terms.is_latest_at(peer, region.partition, term).await
    }
}

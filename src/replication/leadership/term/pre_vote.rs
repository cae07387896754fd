//! Pre-vote: a node asks whether the owners want it as coordinator before it claims a term. See rule 25 (leadership).
//!
//! A claim deposes the current coordinator even if it fails, because every owner that sees the later term refuses the earlier
//! one. A pre-vote changes nothing. Correctness does not depend on it.

use std::collections::BTreeMap;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::{HeldTerms, Nodes, other_live_owners};
use redynamo_base::id::{NodeId, Partition, Term};
use redynamo_base::sort::map_of;
use redynamo_base::timeouts::replication::CLAIM;
use redynamo_peer::{Request, Response, TermRequest};

impl HeldTerms {
    /// Returns those of `partitions` whose term this node holds, or could obtain from enough owners to become authoritative.
    pub async fn claimable_partitions(&self, partitions: &[Partition]) -> Vec<Partition> {
        let has_term = |at: &Partition| self.held_term(*at).is_some();
        let (mut held, wanting): (Vec<_>, Vec<_>) = partitions.iter().copied().partition(has_term);
        let enough = |at, by: &[NodeId]| self.intersects_all_write_quorums(at, by);
        held.extend(self.partitions_passing_pre_vote(&wanting, enough).await);
        held
    }

    /// Asks the other owners of `partitions` for their support. Returns the partitions whose supporters satisfy `is_quorum`.
    pub(super) async fn partitions_passing_pre_vote(
        &self,
        partitions: &[Partition],
        is_quorum: impl Fn(Partition, &[NodeId]) -> bool,
    ) -> Vec<Partition> {
        let view = self.core.view.load_full();
        if !view.has_demotions() {
            return partitions.to_vec();
        }
        let mut by_peer = BTreeMap::<NodeId, Vec<Partition>>::new();
        for at in partitions {
            for peer in other_live_owners(&view, *at) {
                by_peer.entry(peer).or_default().push(*at);
            }
        }
        drop(view);
        let ask = |(peer, partitions)| {
            let request = Request::Term(TermRequest::PreVote(partitions));
            let call = self.core.env.call(peer, &request);
            async move { (peer, call.await) }
        };
        let mut answers: FuturesUnordered<_> = by_peer.into_iter().map(ask).collect();
        let mut supporters = map_of(partitions.iter().map(|at| (*at, Nodes::new())));
        let deadline = Instant::now() + CLAIM.of(self.core.timeout);
        while !supporters.iter().all(|(at, by)| is_quorum(*at, by))
            && let Ok(Some((peer, answer))) = timeout_at(deadline, answers.next()).await
        {
            if let Ok(Response::Terms(supported)) = answer {
                for (at, _) in supported {
                    supporters.entry(at).and_modify(|by| by.push(peer));
                }
            }
        }
        supporters.retain(|at, by| is_quorum(*at, by));
        supporters.into_keys().collect()
    }

    /// Answers the pre-vote of `candidate`: returns those of `partitions` that have no other fit coordinator, with their terms.
    pub fn answer_pre_vote(
        &self,
        candidate: NodeId,
        partitions: &[Partition],
    ) -> Vec<(Partition, Term)> {
        let (view, terms) = (self.core.view.load(), self.core.replica.terms());
        let supported = partitions
            .iter()
            .filter(|at| !view.has_other_healthy_coordinator(**at, candidate));
        supported.map(|at| (*at, terms.latest(*at))).collect()
    }
}

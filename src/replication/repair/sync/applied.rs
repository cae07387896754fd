//! Spares a coordinator the comparison with an owner that has nothing new. See rule 31 (applied writes).

use std::sync::Arc;

use tokio::time::sleep;

use super::{AntiEntropyPuller, SyncError, SyncVolume};
use crate::shared::throttle::WorkPriority;
use redynamo_base::id::{NodeId, Partition, Region};
use redynamo_base::timeouts::replication::STEP_POLL;
use redynamo_causality::Clock;
use redynamo_cluster::APPLIED_WRITES;
use redynamo_peer::{Request, Response, StepRequest, StepResponse};
use redynamo_replica::{AppliedWrites, RegionSyncSnapshot};

/// What a peer had applied in a region before a pull, and so this node will have applied after it.
pub(super) struct AppliedAtPeer {
    region: Region,
    own_incarnation: u64,
    theirs: AppliedWrites,
}

impl AntiEntropyPuller {
    /// Returns whether a peer whose clock is `theirs` can have no acknowledged write that this node lacks.
    pub(crate) fn has_all_writes(&self, region: Region, theirs: &Clock) -> bool {
        let owners = self.core.view.load().ring.owner_count(region);
        // A takeover vouches only for writes that a majority has stored.
        usize::from(self.core.quorums.configured_w(region.db)) > owners / 2
            && !self.core.has_slow_script_in(region)
            && self.core.replica.anti_entropy().has_applied(region, theirs)
    }

    /// Pulls a region, but only until the peer's writes are applied here: most of them are already on their way.
    pub(super) async fn pull_missing_writes(
        &self,
        source: (NodeId, Region),
        incarnation: u64,
        theirs: Arc<RegionSyncSnapshot>,
    ) -> Result<SyncVolume, SyncError> {
        let arrived = async {
            while !self.has_all_writes(source.1, &theirs.clock) {
                sleep(STEP_POLL).await;
            }
        };
        tokio::select! {
            biased;
            () = arrived => Ok(SyncVolume::default()),
            pulled = self.pull_region(source, incarnation, &theirs, WorkPriority::CatchUp) => pulled,
        }
    }

    /// Before a pull, asks the peer about the regions in which this node cannot vouch for every dot, as after a start.
    pub(super) async fn writes_to_verify(
        &self,
        peer: NodeId,
        partitions: &[Partition],
    ) -> Vec<AppliedAtPeer> {
        let (replica, local) = (&self.core.replica, self.core.replica.anti_entropy());
        let is_due = |it: &Region| {
            partitions.contains(&it.partition)
                && !self.core.has_slow_script_in(*it)
                && local.has_unverified_dots(*it)
        };
        let regions = Vec::from_iter(replica.regions().filter(is_due));
        let theirs = self.fetch_applied_writes(peer, regions.clone()).await;
        let news = |(region, theirs): (Region, AppliedWrites)| {
            let own = local.applied_writes(region);
            (!own.dots.covers(&theirs.dots)).then_some(AppliedAtPeer {
                region,
                own_incarnation: own.incarnation,
                theirs,
            })
        };
        regions.into_iter().zip(theirs).filter_map(news).collect()
    }

    /// Records the peer's writes as applied in the regions that were pulled, unless it has lost them meanwhile.
    pub(super) async fn record_verified_writes(
        &self,
        peer: NodeId,
        mut before: Vec<AppliedAtPeer>,
        was_pulled: impl Fn(Region) -> bool,
    ) {
        before.retain(|it| was_pulled(it.region));
        let regions = before.iter().map(|it| it.region).collect();
        let after = self.fetch_applied_writes(peer, regions).await;
        let local = self.core.replica.anti_entropy();
        for (before, after) in before.into_iter().zip(after) {
            if before.theirs.incarnation == after.incarnation {
                local.record_applied(before.region, before.own_incarnation, &before.theirs.dots);
            }
        }
    }

    /// The result may lack the last regions, or all.
    async fn fetch_applied_writes(&self, peer: NodeId, regions: Vec<Region>) -> Vec<AppliedWrites> {
        if regions.is_empty() || !self.core.view.load().supports(peer, APPLIED_WRITES) {
            return Vec::new();
        }
        let request = Request::Step(Box::new(StepRequest::Applied { regions }));
        if let Some(Ok(Response::Step(response))) = self
            .core
            .query_peer(peer, &request, self.core.timeout)
            .await
            && let StepResponse::Applied { regions } = *response
        {
            regions
        } else {
            Vec::new()
        }
    }
}

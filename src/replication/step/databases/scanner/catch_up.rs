//! Makes sure that this node's rows show every acknowledged write, before a scan, a count or a search reads them without locks.
//!
//! A majority has each such write, but perhaps only as an intent, which a sync does not carry. Only the coordinator is sure to have
//! applied it.

use tokio::time::Instant;

use super::{KeyScanner, regions_by_node};
use crate::repair::sync::CatchUpError;
use crate::step::consensus::takeover;
use crate::step::databases::sweep_error::KeyspaceCommandError;
use crate::step::entry;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::timeouts::replication::{COMMIT_POLL, STEP};
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::IntentPart;
use redynamo_replica::{AcceptedWrites, RegionPin};

impl KeyScanner<'_> {
    /// Spares later reads of `regions` from confirming the term with peers.
    pub(super) fn request_leases(self, regions: &[Region]) {
        let view = self.core.view.load();
        for region in regions {
            self.databases
                .consensus
                .leases
                .allow_local_read(&view, *region, 2);
        }
    }

    /// Applies or fetches the acknowledged writes of `regions`. That takes work for each region, here and on the other owners, so
    /// concurrent commands share it.
    async fn pin_and_catch_up(
        self,
        regions: &[Region],
    ) -> Result<Vec<RegionPin>, KeyspaceCommandError> {
        let pinned = self
            .databases
            .consensus
            .anti_entropy
            .pin_unowned_regions(regions);
        let catch_up = Box::pin(async {
            self.await_prepared_steps(regions).await?;
            if !takeover::await_earlier_steps_applied(&self.databases.consensus, regions).await {
                return Err(KeyspaceCommandError::Unsettled);
            }
            Ok(self
                .databases
                .consensus
                .anti_entropy
                .catch_up_for_scan(regions)
                .await?)
        });
        self.databases
            .catch_ups
            .run(regions.to_vec(), catch_up)
            .await?;
        Ok(pinned)
    }

    /// Waits for the steps that this node has prepared. Their runner acknowledges them even if its order to apply them is lost.
    async fn await_prepared_steps(self, regions: &[Region]) -> Result<(), KeyspaceCommandError> {
        let replica = &self.core.replica;
        let deadline = Instant::now() + STEP.of(self.core.timeout);
        let is_unapplied = |part: &IntentPart| {
            regions.contains(&part.region)
                && self.databases.consensus.own_coordinator_term(part.region) == Some(part.term)
                && !replica.has_seen_dot(part.region, part.dot)
        };
        for intent in replica.intents().all() {
            while !self.databases.two_phase.participants.is_empty()
                && intent.parts().any(is_unapplied)
                && replica.intents().get(&intent.id).is_some()
                && !self
                    .databases
                    .consensus
                    .locks
                    .is_intent_undecided(&intent.id)
            {
                if Instant::now() >= deadline {
                    return Err(KeyspaceCommandError::Unsettled);
                }
                tokio::time::sleep(COMMIT_POLL).await;
            }
        }
        Ok(())
    }

    /// Waits until this node, as their coordinator, has applied every acknowledged write of `regions`.
    pub async fn await_acknowledged_writes(
        self,
        regions: &[Region],
    ) -> Result<Vec<RegionPin>, KeyspaceCommandError> {
        self.request_leases(regions);
        let pinned = self.pin_and_catch_up(regions).await?;
        if !self.regions_that_may_lack_steps(regions)?.is_empty() {
            return Err(KeyspaceCommandError::Rival);
        }
        Ok(pinned)
    }

    /// Catches up whether or not this node coordinates `regions`. Another node is asked if it relays for the coordinator, if the
    /// coordinator's copy is damaged, or while views differ.
    ///
    /// Fails rather than ask `asker` back, which might ask this node again.
    pub(super) async fn fetch_acknowledged_writes(
        self,
        regions: &[Region],
        asker: Option<NodeId>,
    ) -> Result<Vec<RegionPin>, KeyspaceCommandError> {
        let pinned = self.pin_and_catch_up(regions).await?;
        let mut lacking = self.regions_that_may_lack_steps(regions)?;
        let view = self.core.view.load_full();
        lacking.retain(|it| {
            !entry::lacks_quorum_overlap(self.core, &view, it.0, Quorum::default(), true)
        });
        for (coordinator, regions) in regions_by_node(&lacking) {
            // The coordinator answers a count only after it has applied its steps.
            let has_caught_up = coordinator != view.me
                && Some(coordinator) != asker
                && self
                    .key_counts_of_peer(coordinator, regions.clone())
                    .await
                    .is_some()
                && self
                    .databases
                    .consensus
                    .anti_entropy
                    .try_pull_regions(coordinator, &regions)
                    .await;
            if !has_caught_up {
                return Err(KeyspaceCommandError::Rival);
            }
        }
        Ok(pinned)
    }

    /// Returns the regions in which steps can commit without this node, each with its coordinator. Fails if a step may have
    /// committed that no node can apply now.
    fn regions_that_may_lack_steps(
        self,
        regions: &[Region],
    ) -> Result<Vec<(Region, NodeId)>, KeyspaceCommandError> {
        let (view, replica) = (self.core.view.load(), &self.core.replica);
        let (mut lacking, mut stalled) = (Vec::new(), Vec::new());
        if view.is_sole_member_and_owner() {
            return Ok(lacking);
        }
        let can_write = replica.write_acceptance().accepts(AcceptedWrites::Removals);
        for &region in regions {
            if !replica.is_valid_region(region)
                || self
                    .databases
                    .consensus
                    .own_coordinator_term(region)
                    .is_some()
            {
                continue;
            }
            let has_majority = view.has_live_majority(region);
            let can_take_over = |node: &NodeId| {
                has_majority && (*node != view.me || can_write && view.owns_region(region))
            };
            if let Some(coordinator) = view.coordinator(region.partition).filter(can_take_over) {
                lacking.push((region, coordinator));
            } else if !entry::may_run_without_majority(
                &self.databases.core,
                region,
                Quorum::default(),
                true,
            ) {
                // Each of two owners has every intent, and so has each owner if R = 1 suffices.
                let has_all_intents = view.counts_in_quorum(view.me)
                    && (view.ring.owner_count(region) <= 2
                        || self.core.quorums.configured_r(region.db) <= 1);
                if !(view.owns_region(region) && (has_majority || has_all_intents)) {
                    return Err(CatchUpError::FewAnswers.into());
                }
                stalled.push(region);
            }
        }
        let is_unapplied = |part: &IntentPart| {
            stalled.contains(&part.region) && !replica.has_seen_dot(part.region, part.dot)
        };
        if !stalled.is_empty()
            && replica
                .intents()
                .all()
                .iter()
                .any(|it| it.parts().any(is_unapplied))
        {
            return Err(KeyspaceCommandError::Unsettled);
        }
        Ok(lacking)
    }
}

//! The parts of a step in regions where no majority of the owners is reachable. See rule 20 (sloppy parts).
//!
//! A part stored on a sloppy quorum cannot be rejected, so only the parts that need a majority decide whether the step commits.
//! First, W nodes store one intent with all sloppy parts. After a commit, the runner delivers the intent's deltas to their
//! replicas. Unless it reports having done so, each of the W nodes delivers them too, which is safe because delivery is
//! idempotent.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::TwoPhase;
use crate::read::vetted::PeerCheckedVersions;
use crate::shared::quorum::{Nodes, check_quorum, distinct_nodes};
use crate::shared::write_error::WriteError;
use crate::step::consensus::calls::{self, send_step_request, send_step_request_with_deadline};
use crate::step::consensus::{Consensus, apply};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::invariant::enforce;
use redynamo_base::metrics;
use redynamo_base::timeouts::replication::NESTED_CALL;
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::{Intent, IntentPart};
use redynamo_model::{Delta, Fault};
use redynamo_peer::{StepRequest, StepResponse};

/// The parts of a step that must use a sloppy quorum, because a majority of their regions' owners is unreachable. They are stored
/// together as one intent.
pub(super) struct SloppyQuorumIntent {
    intent: Intent,
    /// The nodes that store the intent.
    holders: Nodes,
    /// Whether W of the holders have stored the intent.
    is_stored: bool,
}

impl SloppyQuorumIntent {
    /// Packs into one intent a step's deltas for the regions that use a sloppy quorum, because no majority of their owners is
    /// reachable. Returns `None` if there are no such deltas.
    pub(crate) fn from_deltas(
        consensus: &Consensus,
        deltas: Vec<(IntentPart, Delta)>,
        majority_parts: &[IntentPart],
    ) -> Result<Option<SloppyQuorumIntent>, Fault> {
        let (parts, mut deltas): (Vec<IntentPart>, Vec<Delta>) = deltas.into_iter().unzip();
        let Some((&id, further)) = parts.split_first() else {
            return Ok(None);
        };
        let pieces = consensus
            .replica
            .large_values()
            .encode_intent_payload(&mut deltas)?;
        let intent = Intent {
            id,
            further: further.to_vec(),
            elsewhere: majority_parts.to_vec(),
            replies: Bytes::new(),
            pieces,
        };
        Ok(Some(SloppyQuorumIntent::new(consensus, intent)))
    }

    fn new(consensus: &Consensus, intent: Intent) -> SloppyQuorumIntent {
        let view = consensus.core.view.load();
        let slots = view.replica_slots(intent.id.region);
        SloppyQuorumIntent {
            intent,
            holders: distinct_nodes(slots.iter().map(|slot| slot.node).chain([view.me])),
            is_stored: false,
        }
    }

    /// Stores the step's intent on W nodes. This must succeed before any of the step's writes is applied; otherwise one disk
    /// failure could leave the step half applied.
    pub(crate) async fn store_on_write_quorum(
        &mut self,
        consensus: &Arc<Consensus>,
        quorum: Quorum,
    ) -> Result<(), WriteError> {
        let region = self.intent.id.region;
        let owners = consensus.core.view.load().ring.owner_count(region);
        let required = consensus.core.quorums.for_write(region.db, quorum, owners);
        let need = required.replicas;
        let deadline = consensus.core.call_deadline();
        let storing = self.holders.iter().map(|node| {
            let intent = self.intent.clone();
            send_step_request_with_deadline(
                consensus,
                *node,
                StepRequest::Accept { intent },
                deadline,
            )
        });
        let (mut storing, mut have) = (storing.collect::<FuturesUnordered<_>>(), 0);
        while have < need {
            let Some(answer) = storing.next().await else {
                return Err(WriteError::FewAcks { have, need });
            };
            have += usize::from(matches!(answer, StepResponse::Done));
        }
        self.is_stored = true;
        Ok(())
    }

    /// [Delivers](try_deliver) the intent, and then has its holders remove it.
    pub(crate) async fn try_deliver_to_coordinators(
        &self,
        consensus: &Arc<Consensus>,
        coordinator_of: impl Fn(Region) -> Option<NodeId>,
        quorum: Quorum,
    ) -> bool {
        enforce!(
            self.is_stored,
            "a sloppy part is delivered before its intent is stored"
        );
        let intent = &self.intent;
        let is_delivered = try_deliver(consensus, intent, coordinator_of, quorum).await;
        for node in self.holders.iter().filter(|_| is_delivered) {
            drop(send_step_request(
                consensus,
                *node,
                StepRequest::Delivered { id: intent.id },
            ));
        }
        is_delivered
    }
}

/// Asks the node that `coordinator_of` returns for each region to apply and replicate a committed intent's writes to that region.
/// Returns whether all writes have reached `quorum`.
pub(super) async fn try_deliver(
    consensus: &Arc<Consensus>,
    intent: &Intent,
    coordinator_of: impl Fn(Region) -> Option<NodeId>,
    quorum: Quorum,
) -> bool {
    let mut by_node = BTreeMap::<Option<NodeId>, Vec<Region>>::new();
    for part in intent.parts() {
        let node = coordinator_of(part.region);
        by_node.entry(node).or_default().push(part.region);
    }
    let deadline = Instant::now() + NESTED_CALL.of(consensus.core.timeout);
    let answers = by_node.into_iter().map(|(node, regions)| async move {
        let request = StepRequest::Deliver {
            intent: intent.clone(),
            regions,
            quorum,
        };
        Some(send_step_request_with_deadline(consensus, node?, request, deadline).await)
    });
    join_all(answers)
        .await
        .iter()
        .all(|answer| matches!(answer, Some(StepResponse::Done)))
}

/// Stops an undecided step from locking its keys here, if its outcome cannot be learned before owners return and its databases
/// are sloppy. Should it prove committed, it is merged with the later writes like any concurrent one.
pub fn unlock_keys_if_majority_lost(consensus: &Consensus, intent: &Intent) {
    let (view, step) = (consensus.core.view.load(), intent.parts_needing_majority());
    let is_sloppy = |part: &IntentPart| {
        !consensus.core.quorums.is_strict(part.region.db) && view.has_stand_ins(part.region)
    };
    if consensus.awaits_outcome_of(intent)
        && step.iter().all(is_sloppy)
        && step
            .iter()
            .any(|part| !view.has_live_or_relayed_majority(part.region))
        && !consensus.core.has_view_changed_recently()
    {
        // The step may have added to this node's shares of counters. See rule 3 (counters).
        let evaluator = consensus.replica.evaluator();
        intent
            .parts()
            .for_each(|it| evaluator.start_new_counter_shares(it.region));
        consensus.locks.unlock_undecided_intent_keys(&intent.id);
    }
}

/// Delivers a committed intent that the node running its step failed to deliver. Returns whether it may be removed.
pub async fn try_redeliver_committed_intent(consensus: &Arc<Consensus>, intent: &Intent) -> bool {
    let mut parts = SloppyQuorumIntent::new(consensus, intent.clone());
    let receiver = |region: Region| consensus.core.view.load().coordinator(region.partition);
    parts
        .store_on_write_quorum(consensus, Quorum::PLAIN)
        .await
        .is_ok()
        && parts
            .try_deliver_to_coordinators(consensus, receiver, Quorum::PLAIN)
            .await
}

/// Applies a committed intent's deltas, and replicates them to a sloppy quorum ([`StepRequest::Deliver`]).
pub(crate) async fn apply_and_replicate(
    consensus: &Arc<Consensus>,
    intent: &Intent,
    regions: &[Region],
    quorum: Quorum,
) -> Result<(), WriteError> {
    let mut deltas = calls::decode_intent_deltas(consensus, intent).await?;
    deltas.retain(|delta| regions.contains(&delta.region));
    let regions: Vec<Region> = deltas.iter().map(|delta| delta.region).collect();
    // Ownership changes wait until this reference to the cluster view is dropped.
    let view = consensus.core.view.load_full();
    let _pinned = consensus.anti_entropy.pin_unowned_regions(&regions);
    for delta in &mut deltas {
        apply::drop_patches_with_stale_base(&consensus.replica, delta);
    }
    apply::apply_committed_parts(consensus, Vec::from_iter(&deltas), None).await?;
    // The intent is removed once all its parts are delivered, so from then on this copy must survive a power cut.
    if !calls::try_sync_commit_to_disk(consensus, consensus.replica.committer().last_submitted())
        .await
    {
        return Err(WriteError::Unconfirmed);
    }
    let mut copies = Vec::new();
    for delta in deltas {
        let region = delta.region;
        let owners = view.ring.owner_count(region);
        let need = consensus.core.quorums.for_write(region.db, quorum, owners);
        // Check that a quorum is reachable before sending the delta. Otherwise each failed retry would store more hints.
        check_quorum(&view, region, need)?;
        copies.push(consensus.delta_sender.copy_to_quorum(delta, need));
    }
    let copies = join_all(copies).await;
    copies.into_iter().try_for_each(|copied| copied.map(drop))
}

/// Reads these keys from a sloppy quorum, and merges their versions locally.
pub(super) async fn read_and_merge_sloppy_quorum(
    two_phase: &Arc<TwoPhase>,
    (region, head_rows): (Region, &[Bytes]),
    quorum: Quorum,
    is_write: bool,
) -> Result<PeerCheckedVersions, WriteError> {
    let (view, quorums) = (two_phase.core.view.load_full(), &two_phase.core.quorums);
    let owners = view.ring.owner_count(region);
    let reader = &two_phase.reader;
    let (_, mut asking) =
        reader.plan_read(&view, region, quorums.for_read(region.db, quorum, owners));
    if is_write {
        let need = quorums.for_write(region.db, quorum, owners);
        check_quorum(&view, region, need)
            .inspect_err(|_| metrics::WRITE_QUORUM_FAILURES.increment())?;
        let write = quorums.configured_w(region.db).into();
        let others = two_phase
            .consensus
            .terms
            .peers_needed_for_takeover(region, write);
        asking.others = others.min(asking.candidates.len());
    }
    let (responders, vetted) = reader.merge_from_peers(region, head_rows, &asking).await?;
    if !is_write && responders.len() < asking.others {
        metrics::READ_QUORUM_FAILURES.increment();
        return Err(WriteError::FewAnswers {
            have: responders.len(),
            need: asking.others,
        });
    }
    Ok(vetted)
}

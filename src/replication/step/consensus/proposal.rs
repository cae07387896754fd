//! A coordinator's side of replicating a step: it proposes the intents, and applies them once the step has committed.
//!
//! A part is *chosen*, in the consensus sense, once a majority of its region's owners has stored it. If the coordinator cannot
//! tell whether that happened, it gives up its fence, which forces a new [takeover](super::takeover) to accept or reject the
//! part. See rule 17 (intents).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::{Duration, Instant};

use super::apply::{self, remove_intent};
use super::calls::{self, send_step_request};
use super::{Consensus, gaps, verdict};
use crate::shared::effects::PubSubBatch;
use crate::shared::quorum::{Nodes, distinct_nodes};
use crate::shared::trace::{self, TraceEvent};
use crate::shared::write_error::WriteError;
use crate::{CommandResult, Replicator, RequiredQuorum};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::invariant::{check, enforce};
use redynamo_base::memory::COUNTED_FROM;
use redynamo_base::metrics::{self, Acknowledged};
use redynamo_base::timeouts::replication::{OUTCOME, STAND_IN_AFTER, SYNC_BEFORE_HINTS};
use redynamo_causality::StringData;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::caching::WriterId;
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::{Intent, IntentPart};
use redynamo_model::{Delta, Fault, KeySet};
use redynamo_peer::{DeltaRequest, Request, StepRequest, StepResponse};
use redynamo_replica::Rejection;
use redynamo_replica::intent_payload::EvaluatedPart;

/// The steps that this node is replicating, keyed by their first part: the parts, and whether a majority has stored them.
#[derive(Default)]
pub(super) struct OpenStepProposals(Mutex<BTreeMap<IntentPart, (Vec<IntentPart>, bool)>>);

impl OpenStepProposals {
    fn register_under_first_part(&self, parts: Vec<IntentPart>) -> Option<IntentPart> {
        let first = *parts.first()?;
        check!(
            parts.is_sorted() && parts.iter().all(IntentPart::needs_majority),
            "a step's parts are out of order, or lack a term"
        );
        let former = self.0.lock().insert(first, (parts, false));
        check!(former.is_none(), "{} names two steps", first.dot);
        Some(first)
    }

    fn mark_stored_by_majority(&self, first_part: &IntentPart) {
        if let Some((_, chosen)) = self.0.lock().get_mut(first_part) {
            *chosen = true;
        }
    }

    fn unregister(&self, first_part: &IntentPart) {
        self.0.lock().remove(first_part);
    }

    /// Returns whether a majority has stored a part; `None` if this node is not currently replicating it.
    pub(crate) fn is_stored_by_majority(&self, part: &IntentPart) -> Option<bool> {
        let open = self.0.lock();
        open.values()
            .find(|(parts, _)| parts.binary_search(part).is_ok())
            .map(|(_, chosen)| *chosen)
    }
}

/// The result of a step that failed to commit, or whose outcome is unknown.
pub(crate) enum StepCommitError {
    /// The step will never commit, and may be retried.
    Aborted,
    /// The step will never commit, because the local store refused it.
    Fault(Fault),
    /// The step may have committed.
    Unknown(WriteError),
}

/// Tracks whether the owners accept the parts of a step that this node coordinates. If it is dropped before the outcome is known,
/// the next takeover decides whether those parts are accepted.
pub(crate) struct StepProposal {
    consensus: Arc<Consensus>,
    first: Option<IntentPart>,
    proposals: Vec<IntentProposal>,
    is_undecided: bool,
    began: Instant,
    pub(crate) contents: StepCommandInfo,
}

/// Describes the commands of a step.
pub(crate) struct StepCommandInfo {
    pub(crate) commands: usize,
    /// The client that sent all the commands, if it uses `CLIENT TRACKING`. Needed for `NOLOOP`.
    pub(crate) writer: Option<WriterId>,
    /// Whether each command lies within one intent, so that a power cut may keep some intents and lose others.
    pub(crate) is_divisible: bool,
}

/// An intent that is being replicated to the owners.
struct IntentProposal {
    intent: Arc<Intent>,
    /// What the intent holds, as this node has evaluated it. If it is empty, the intent is decoded.
    changes: Vec<EvaluatedPart>,
    /// The cluster view when replication began. Ownership changes wait until it is dropped.
    view: Arc<ClusterView>,
    /// One of the intent's regions for each distinct set of owners. Its regions normally share their owners, but may not if the
    /// layout has changed since the intent was built.
    regions: SmallVec<Region, 1>,
    answers: FuturesUnordered<BoxFuture<'static, (NodeId, StepResponse)>>,
    asked: Nodes,
    answered: Nodes,
    stored: Nodes,
}

/// Returns the reply to a write whose outcome is not known.
pub(crate) fn unknown_outcome_error(why: &WriteError) -> CommandResult {
    metrics::UNKNOWN_OUTCOMES.increment();
    CommandResult::unknown_outcome(why)
}

/// Groups a step's deltas into one intent per set of owners. `all_parts` lists every part of the step.
pub(crate) fn group_deltas_into_intents(
    consensus: &Consensus,
    deltas: Vec<(IntentPart, Delta)>,
    all_parts: &[IntentPart],
    replies: &Bytes,
) -> Result<Vec<Intent>, Fault> {
    let is_large = deltas
        .iter()
        .any(|(_, it)| consensus.transfers.is_large(it));
    let _in_progress = deltas
        .first()
        .filter(|_| is_large)
        .map(|(part, _)| consensus.core.begin_large_operation(part.region));
    let encode = |deltas: &mut [Delta]| {
        consensus
            .replica
            .large_values()
            .encode_intent_payload(deltas)
    };
    let intents = group_by_owners(consensus, deltas, (all_parts, replies), encode)?;
    Ok(intents.into_iter().map(|(intent, _)| intent).collect())
}

/// Like [`group_deltas_into_intents`], for a whole step that this node has evaluated. Each intent comes with its changes, unless they
/// have large values, which only the intent has in the form to store.
fn group_changes_into_intents(
    consensus: &Consensus,
    changes: Vec<(IntentPart, EvaluatedPart)>,
    all_parts: &[IntentPart],
    replies: &Bytes,
) -> Result<Vec<(Intent, Vec<EvaluatedPart>)>, Fault> {
    let pages = consensus.replica.large_values();
    let sizes = pages.size_thresholds();
    let bytes = changes
        .iter()
        .map(|(_, it)| it.changes.approx_bytes_if_inline(sizes.paged));
    let Some(bytes) = bytes.sum::<Option<usize>>() else {
        let deltas = changes
            .into_iter()
            .map(|(part, it)| (part, it.changes.to_delta()));
        let intents = group_deltas_into_intents(consensus, deltas.collect(), all_parts, replies)?;
        return Ok(intents.into_iter().map(|it| (it, Vec::new())).collect());
    };
    let _in_progress = all_parts
        .first()
        .filter(|_| bytes > sizes.message)
        .map(|part| consensus.core.begin_large_operation(part.region));
    let encode = |parts: &mut [EvaluatedPart]| {
        let share = bytes / all_parts.len() * parts.len();
        pages.encode_inline_parts(parts, share)
    };
    group_by_owners(consensus, changes, (all_parts, replies), encode)
}

fn group_by_owners<T>(
    consensus: &Consensus,
    contents: Vec<(IntentPart, T)>,
    (all_parts, replies): (&[IntentPart], &Bytes),
    encode: impl Fn(&mut [T]) -> Result<Vec<StringData>, Fault>,
) -> Result<Vec<(Intent, Vec<T>)>, Fault> {
    let view = consensus.core.view.load();
    let mut groups = BTreeMap::<_, (Vec<IntentPart>, Vec<T>)>::new();
    for (part, content) in contents {
        let owners = view.owner_set_key(part.region);
        groups.entry(owners).or_default().extend([(part, content)]);
    }
    let intent = |(mut parts, mut contents): (Vec<IntentPart>, Vec<T>)| {
        let is_elsewhere = |part: &&IntentPart| {
            parts.len() < all_parts.len() && parts.binary_search(part).is_err()
        };
        let elsewhere = all_parts.iter().filter(is_elsewhere).copied().collect();
        let pieces = encode(&mut contents)?;
        let intent = Intent {
            id: parts.remove(0),
            further: parts,
            elsewhere,
            replies: replies.clone(),
            pieces,
        };
        Ok((intent, contents))
    };
    groups.into_values().map(intent).collect()
}

/// Commits and applies a step that only this node coordinates. `changes` must be sorted by part. `messages` are
/// published before any owner learns of the commit, and so could take them for sent.
pub(crate) async fn replicate_and_apply_step(
    consensus: &Arc<Consensus>,
    changes: Vec<(IntentPart, EvaluatedPart)>,
    (replies, messages): (Bytes, PubSubBatch),
    contents: StepCommandInfo,
    quorum: Quorum,
) -> Result<StepProposal, StepCommitError> {
    let parts: Vec<IntentPart> = changes.iter().map(|(part, _)| *part).collect();
    let intents = group_changes_into_intents(consensus, changes, &parts, &replies)
        .map_err(StepCommitError::Fault)?;
    let mut proposal = StepProposal::for_parts(consensus, parts);
    proposal.contents = contents;
    let mut pass = None;
    let committed = match proposal.propose(intents).await {
        Ok(()) => {
            pass = Some(consensus.core.gate.pass_round().await);
            proposal.mark_chosen();
            true
        }
        Err(StepCommitError::Unknown(why)) => Box::pin(proposal.await_commit_decision())
            .await
            .ok_or(StepCommitError::Unknown(why))?,
        Err(error) => return Err(error),
    };
    if committed {
        consensus.publisher.publish_batch(&messages);
    }
    proposal.apply_outcome(committed).await;
    drop(pass);
    if committed {
        return Ok(proposal);
    }
    let intents = Vec::from_iter(proposal.proposals.iter().map(|it| &*it.intent));
    let is_final = verdict::try_make_rejection_final(consensus, &intents, quorum);
    Err(if Box::pin(is_final).await {
        StepCommitError::Aborted
    } else {
        StepCommitError::Unknown(WriteError::Unconfirmed)
    })
}

/// Returns whether this node's clock shows a part of `intent`. Regions that a long command holds are not checked.
fn is_intent_applied(core: &Replicator, intent: &Intent) -> bool {
    let replica = &core.replica;
    intent.parts().any(|part| {
        !replica.is_held_by_long_work(part.region, &KeySet::all)
            && replica.clock(part.region).contains(part.dot)
    })
}

impl StepProposal {
    /// Registers sorted parts as pending. Must be called before any other node learns of them.
    pub(crate) fn for_parts(consensus: &Arc<Consensus>, parts: Vec<IntentPart>) -> StepProposal {
        StepProposal {
            consensus: consensus.clone(),
            first: consensus.open_proposals.register_under_first_part(parts),
            proposals: Vec::new(),
            is_undecided: false,
            began: Instant::now(),
            contents: StepCommandInfo {
                commands: 1,
                writer: None,
                is_divisible: false,
            },
        }
    }

    /// Keeps only these sorted parts pending. Returns false, and changes nothing, unless they all are.
    pub(crate) fn try_narrow_to(&mut self, parts: &[IntentPart]) -> bool {
        let mut open = self.consensus.open_proposals.0.lock();
        let (Some(former), Some(&first)) = (self.first, parts.first()) else {
            return false;
        };
        let are_pending = open
            .get(&former)
            .is_some_and(|(all, _)| parts.iter().all(|it| all.binary_search(it).is_ok()));
        if are_pending {
            open.remove(&former);
            open.insert(first, (parts.to_vec(), false));
            self.first = Some(first);
        }
        are_pending
    }

    pub(crate) fn has_proposed(&self) -> bool {
        !self.proposals.is_empty()
    }

    /// Sends the intents to the owners, and returns once a majority has stored each.
    pub(crate) async fn propose(
        &mut self,
        intents: Vec<(Intent, Vec<EvaluatedPart>)>,
    ) -> Result<(), StepCommitError> {
        let consensus = self.consensus.clone();
        for (intent, changes) in intents {
            // If the local store rejects an intent, it is never sent, so the step can safely abort.
            let failure = match IntentProposal::store_and_send_to_owners(
                &consensus,
                intent,
                changes,
                self.contents.is_divisible,
            ) {
                Ok(proposal) => {
                    self.proposals.push(proposal);
                    continue;
                }
                Err(Rejection::Deposed(_)) => StepCommitError::Aborted,
                Err(Rejection::Fault(fault)) => StepCommitError::Fault(fault),
            };
            self.apply_outcome(false).await;
            return Err(failure);
        }
        self.is_undecided = true;
        let deadline = consensus.core.call_deadline();
        for proposal in &mut self.proposals {
            let is_chosen = proposal.try_collect_enough_acks(
                &consensus,
                deadline,
                IntentProposal::has_majority_of_acks,
            );
            if !is_chosen.await {
                let need = proposal.view.ring.owner_count(proposal.intent.id.region) / 2 + 1;
                let have = proposal.stored.len();
                self.resign_terms();
                return Err(StepCommitError::Unknown(WriteError::FewAcks { have, need }));
            }
        }
        check!(
            self.proposals.iter().all(|it| {
                let has_stored = |node| it.stored.contains(&node);
                let mut parts = it.intent.parts();
                parts.all(|part| it.view.is_majority(part.region, has_stored))
            }),
            "a part counts as chosen although no majority has stored it"
        );
        Ok(())
    }

    /// Lets other nodes learn that a majority has stored the proposed parts. They may then apply them.
    pub(crate) fn mark_chosen(&self) {
        if let Some(first) = &self.first {
            self.consensus.open_proposals.mark_stored_by_majority(first);
        }
    }

    /// Asks the coordinators of all parts whether the step has committed. `None` if they do not answer in time.
    pub(crate) async fn await_commit_decision(&mut self) -> Option<bool> {
        let Some(proposal) = self.proposals.first().filter(|_| self.is_undecided) else {
            return Some(false);
        };
        trace::record_event(TraceEvent::ResolvesConflict);
        let parts = proposal.intent.parts_needing_majority();
        let deadline = Instant::now() + OUTCOME.of(self.consensus.core.timeout);
        verdict::await_commit_decision(&self.consensus, &parts, deadline).await
    }

    /// Publishes the messages of a committed step whose runner has left it.
    pub(crate) fn republish_pubsub_messages(&self) {
        for proposal in &self.proposals {
            self.consensus
                .publisher
                .republish_intent_messages(&proposal.intent);
        }
    }

    /// Applies the intents if their step has `committed`, and sends the outcome to the owners.
    pub(crate) async fn apply_outcome(&mut self, committed: bool) {
        let mut is_whole = true;
        for proposal in &mut self.proposals {
            check!(
                committed || !is_intent_applied(&self.consensus.core, &proposal.intent),
                "step {} is aborted, but was applied",
                proposal.intent.id.dot
            );
            proposal.announce_outcome(&self.consensus, committed);
            let applied = if committed {
                proposal
                    .apply_locally(&self.consensus, self.contents.writer)
                    .await
            } else {
                Ok(())
            };
            let forgotten =
                applied.and_then(|()| remove_intent(&self.consensus, &proposal.intent, committed));
            if let Err(fault) = forgotten {
                tracing::debug!(%fault, "a committed transaction could not be applied");
                is_whole = false;
            }
        }
        if !is_whole {
            self.resign_terms();
        }
        self.is_undecided = false;
    }

    /// Waits until a committed step is stored on as many replicas as `quorum` requires. Returns the nodes that store the first of
    /// the step's intents.
    pub(crate) async fn await_quorum(mut self, quorum: Quorum) -> Result<Nodes, WriteError> {
        let (consensus, mut copies) = (self.consensus.clone(), Vec::new());
        for mut proposal in std::mem::take(&mut self.proposals) {
            let region = proposal.intent.id.region;
            let owners = proposal.view.ring.owner_count(region);
            let need = consensus.core.quorums.for_write(region.db, quorum, owners);
            let mut reached = Ok(None);
            if need.exceeds_majority(owners) {
                reached = Box::pin(proposal.await_quorum(&consensus, need)).await;
            }
            if copies.is_empty() {
                proposal.record_ack_metrics(need, self.began, self.contents.commands);
            }
            let has_hints = !matches!(reached, Ok(None));
            copies.push(reached.map(|nodes| nodes.unwrap_or_else(|| proposal.stored.clone())));
            proposal.collect_late_acks_in_background(&consensus, has_hints);
        }
        let copies: Vec<Nodes> = copies.into_iter().collect::<Result<_, _>>()?;
        Ok(copies.into_iter().next().unwrap_or_default())
    }

    /// Gives up the terms of the step's regions, so that the next command claims a new term and resolves the step.
    fn resign_terms(&self) {
        for part in self.proposals.iter().flat_map(|it| it.intent.parts()) {
            self.consensus.fences.resign(part.region, part.term);
        }
    }
}

impl Drop for StepProposal {
    fn drop(&mut self) {
        // If the step is undecided, give up the term before unregistering the step. While this node holds the term, it reports
        // unregistered steps as rejected, although this one may still commit.
        if self.is_undecided {
            self.resign_terms();
            let parts = self.proposals.iter().flat_map(|it| it.intent.parts());
            let evaluator = self.consensus.replica.evaluator();
            parts.for_each(|part| evaluator.start_new_counter_shares(part.region));
        }
        if let Some(first) = &self.first {
            self.consensus.open_proposals.unregister(first);
        }
    }
}

impl IntentProposal {
    /// Stores an intent here, and sends it to the other owners.
    fn store_and_send_to_owners(
        consensus: &Arc<Consensus>,
        intent: Intent,
        mut changes: Vec<EvaluatedPart>,
        may_skip_disk_sync: bool,
    ) -> Result<IntentProposal, Rejection> {
        let view = consensus.core.view.load_full();
        check!(
            !is_intent_applied(&consensus.core, &intent),
            "step {} was applied before it was proposed",
            intent.id.dot
        );
        let (ticket, intent) = consensus.replica.intents().accept(intent)?;
        (changes.iter_mut()).for_each(|part| part.share_keys_with(&intent));
        check!(
            intent.parts().all(|part| {
                let fence = consensus.replica.intents().fence(part.region);
                fence.is_some_and(|fence| fence.term >= part.term)
            }),
            "step {} is proposed in a term that has no fence",
            intent.id.dot
        );
        consensus
            .publisher
            .on_intent_stored_or_removed(&intent, true);
        let mut regions = SmallVec::<Region, 1>::new();
        for part in intent.parts() {
            let differs = |it: &Region| view.owner_set_key(*it) != view.owner_set_key(part.region);
            if regions.iter().all(differs) {
                regions.push(part.region);
            }
        }
        let holders = distinct_nodes(regions.iter().flat_map(|it| view.joint_owners(*it)));
        let (answers, me, mut asked) = (FuturesUnordered::new(), view.me, Nodes::new());
        let mut numbers = consensus.intent_numbers.lock_send_counters();
        for peer in holders.into_iter().filter(|it| *it != me) {
            let next = numbers.entry(peer).or_default();
            let number = std::mem::replace(next, *next + 1);
            if !view.is_live(peer) {
                continue;
            }
            let intent = Intent::clone(&intent);
            let request = if view.next_hop(peer) == peer {
                StepRequest::AcceptNumbered {
                    intent,
                    number,
                    is_divisible: may_skip_disk_sync,
                }
            } else {
                StepRequest::Accept { intent }
            };
            let answer = send_step_request(consensus, peer, request);
            answers.push(answer.map(move |answer| (peer, answer)).boxed());
            asked.push(peer);
        }
        drop(numbers);
        let stored = calls::ack_when_stored(
            consensus,
            ticket,
            intent.needs_fsync() && !may_skip_disk_sync,
        );
        answers.push(stored.map(move |answer| (me, answer)).boxed());
        trace::record_event(TraceEvent::Replicates(asked.len()));
        Ok(IntentProposal {
            intent,
            changes,
            view,
            regions,
            answers,
            asked,
            answered: Nodes::new(),
            stored: Nodes::new(),
        })
    }

    fn has_majority_of_acks(&self) -> bool {
        self.regions.iter().all(|region| {
            self.view
                .is_majority(*region, |node| self.stored.contains(&node))
        })
    }

    /// Collects the owners' responses until `has_enough_acks` returns true. Returns false on timeout, if this coordinator is
    /// deposed, or if too few owners accept.
    async fn try_collect_enough_acks(
        &mut self,
        consensus: &Consensus,
        deadline: Instant,
        has_enough_acks: impl Fn(&IntentProposal) -> bool,
    ) -> bool {
        let collecting = async {
            while !has_enough_acks(self) {
                let (node, answer) = self.answers.next().await?;
                self.answered.push(node);
                if let StepResponse::Done = answer {
                    trace::record_event(if node == self.view.me {
                        TraceEvent::Stored
                    } else {
                        TraceEvent::Has(node, None)
                    });
                    enforce!(
                        !self.stored.contains(&node),
                        "node {node} counts twice for one intent"
                    );
                    self.stored.push(node);
                    continue;
                }
                trace::record_event(TraceEvent::Refused(node));
                if calls::check_deposed_and_record_terms(consensus, &answer) {
                    return None;
                }
            }
            Some(())
        };
        let collected = consensus
            .core
            .progress
            .timeout_at(None, deadline, collecting);
        matches!(collected.await, Ok(Some(())))
    }

    /// Sends the step's outcome to the owners that were sent its intent, except those still fetching a large intent.
    fn announce_outcome(&self, consensus: &Arc<Consensus>, committed: bool) {
        let id = self.intent.id;
        for peer in &self.asked {
            if !self.intent.is_large() || self.answered.contains(peer) {
                calls::notify_peer(consensus, *peer, StepRequest::Conclude { id, committed });
            }
        }
    }

    async fn apply_locally(
        &mut self,
        consensus: &Consensus,
        writer: Option<WriterId>,
    ) -> Result<(), Fault> {
        if self.changes.is_empty() {
            let deltas = calls::decode_intent_deltas(consensus, &self.intent).await?;
            return apply::apply_committed_parts(consensus, Vec::from_iter(&deltas), writer).await;
        }
        apply::apply_committed_parts(consensus, std::mem::take(&mut self.changes), writer).await
    }

    /// Waits until the step is stored on the quorum `need`, which may be larger than a majority. Returns `None` if enough owners
    /// store it in time. Otherwise resends the deltas, to stand-ins too, and returns the nodes that stored them.
    async fn await_quorum(
        &mut self,
        consensus: &Arc<Consensus>,
        need: RequiredQuorum,
    ) -> Result<Option<Nodes>, WriteError> {
        let is_met = |it: &IntentProposal| {
            let has_stored = |node| it.stored.contains(&node);
            let mut regions = it.regions.iter();
            regions.all(|region| need.is_met_by_owners(&it.view, *region, has_stored))
        };
        let deadline = Instant::now() + STAND_IN_AFTER.of(consensus.core.timeout);
        if self
            .try_collect_enough_acks(consensus, deadline, is_met)
            .await
        {
            return Ok(None);
        }
        gaps::try_sync_disks_on_nodes(consensus, &self.stored, Duration::ZERO).await;
        let deltas = calls::decode_intent_deltas(consensus, &self.intent).await;
        let deltas = deltas.map_err(|_| WriteError::Unconfirmed)?;
        let copy = |delta| consensus.delta_sender.copy_to_quorum(delta, need);
        let mut copies = join_all(deltas.into_iter().map(copy)).await.into_iter();
        copies.try_fold(None, |first, nodes| Ok(first.or(Some(nodes?))))
    }

    fn record_ack_metrics(&self, need: RequiredQuorum, began: Instant, command_count: usize) {
        let took = began.elapsed();
        for node in self.asked.iter().filter(|it| !self.answered.contains(it)) {
            trace::record_event(TraceEvent::Leaves(*node));
        }
        trace::record_event(TraceEvent::Enough(self.stored.len()));
        metrics::STREAM_BATCHES.add(self.asked.len() as u64);
        metrics::STREAM_CHANGES.add((self.asked.len() * command_count) as u64);
        for _ in 0..command_count {
            metrics::write_waited(need.replicas, took);
            for node in &self.stored {
                metrics::acknowledged(if *node == self.view.me {
                    Acknowledged::Coordinator
                } else {
                    Acknowledged::Owner
                });
            }
        }
    }

    /// Awaits the remaining owners' responses to an intent in a background task. The task tells those owners the outcome of a
    /// large intent, and stores hints for owners that missed the intent.
    fn collect_late_acks_in_background(
        mut self,
        consensus: &Arc<Consensus>,
        hints_already_sent: bool,
    ) {
        let region = self.intent.id.region;
        let needs_hints = !hints_already_sent && !self.view.ring.stand_ins_of(region).is_empty();
        if !needs_hints && !self.intent.is_large() {
            return;
        }
        // Keep the intent as possible hints for owners that do not respond, unless it is large or too many writes are still
        // replicating. Without a hint, anti-entropy repairs such an owner.
        let weight = self.intent.pieces.iter().map(StringData::len).sum();
        let entered = (needs_hints && weight <= COUNTED_FROM)
            .then(|| consensus.backlog.enter(weight))
            .flatten();
        let consensus = consensus.clone();
        consensus.core.env.clone().spawn(Box::pin(async move {
            self.try_collect_enough_acks(&consensus, consensus.core.call_deadline(), |_| false)
                .await;
            if self.intent.is_large() {
                self.announce_outcome(&consensus, true);
            }
            if entered.is_some() {
                self.send_hints(&consensus).await;
            }
            drop(entered);
        }));
    }

    async fn send_hints(self, consensus: &Arc<Consensus>) {
        let (view, mut hints) = (consensus.core.view.load_full(), Vec::new());
        let has_all = |region: &Region| {
            let holders = self.view.joint_owners(*region);
            holders
                .iter()
                .all(|node| *node == view.me || self.stored.contains(node))
        };
        if self.regions.iter().all(has_all) {
            return;
        }
        let deltas = calls::decode_intent_deltas(consensus, &self.intent).await;
        for delta in deltas.unwrap_or_default() {
            let holders = self.view.joint_owners(delta.region);
            let stand_ins = view.ring.stand_ins_of(delta.region).iter();
            let stand_ins =
                stand_ins.filter(|node| view.counts_in_quorum(**node) && !holders.contains(node));
            let missing = holders
                .iter()
                .filter(|node| **node != view.me && !self.stored.contains(node));
            for (&owner, stand_in) in missing.zip(stand_ins) {
                let request = Request::Delta(DeltaRequest::Keep {
                    owner,
                    delta: delta.clone(),
                    conditional: false,
                });
                hints.push((*stand_in, request));
            }
        }
        if hints.is_empty()
            || !gaps::try_sync_disks_on_nodes(consensus, &self.stored, SYNC_BEFORE_HINTS).await
        {
            return;
        }
        metrics::HINTS_SENT.add(hints.len() as u64);
        let send = |(stand_in, request): (NodeId, Request)| {
            consensus
                .transfers
                .call_peer_chunked_if_large(stand_in, &request)
        };
        let kept = Vec::from_iter(hints.into_iter().map(send));
        let _ = consensus
            .core
            .with_extendable_timeout(None, consensus.core.timeout, join_all(kept))
            .await;
    }
}

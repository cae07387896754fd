//! Sends a write to a sloppy quorum. Owners apply the delta, and stand-ins also store it as a hint. The next stand-in in the
//! preference list replaces a failed or slow replica (Dynamo paper, §4.6).
//!
//! ```text
//! send to all ─▶ responses ─▶ a quorum has stored it: reply, and continue in the background
//!                    ├─▶ failed, refused or late: the next stand-in stores a hint for that owner
//!                    └─▶ deposed, or a conflict: see `resolve`
//! ```
//!
//! A small delta is sent in the owner's [stream](super::shared::change_stream). Unless the stream is late, the fan-out needs
//! no call, timer or task of its own.
//!
//! A slow owner and its stand-in may both get the delta, which is harmless: W counts distinct nodes. If the nodes that
//! have it are in fewer than `write-zones` zones, a stand-in of a missing zone gets it too.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::FutureExt;
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

use super::Replicator;
use super::leadership::term::{HeldTerms, LargeWriteGuard};
use super::shared::change_stream::{ChangeStreams, DeliveryReceipt, DeliveryState, PeerCallFuture};
use super::shared::large::LargeTransfers;
use super::shared::peer_latency::PeerLatencies;
use super::shared::quorum::{Nodes, RequiredQuorum, nodes_counted_in_quorum};
use super::shared::trace::{self, TraceEvent};
use super::shared::write_error::WriteError;
use redynamo_base::id::{Db, NodeId, Partition, Region, Term};
use redynamo_base::invariant::check;
use redynamo_base::memory::{Budget, COUNTED_FROM, Share};
use redynamo_base::metrics;
use redynamo_base::timeouts::replication::STAND_IN_AFTER;
use redynamo_cluster::view::{QuorumRole, ReplicaSlot, ReplicaSlots};
use redynamo_model::Delta;
use redynamo_peer::env::CallError;
use redynamo_peer::{AckException, DeltaRequest, Request};
use redynamo_storage::{CommitTicket, CommitWait};

/// The maximum number of rows in a delta that is batched with others for replication. A larger delta is sent separately, so that
/// it does not delay the batch.
const MAX_STREAMED_ROWS: usize = 256;

/// A replica's response to a delta. `Ok(None)` means that it was stored normally.
type Ack = Result<Option<AckException>, CallError>;

/// The source of a pending acknowledgement.
enum AckSource {
    /// The response to a batch in the change stream.
    Streamed(DeliveryReceipt),
    /// The response to a request that was sent individually, outside the change stream.
    Called(PeerCallFuture),
    /// The commit of the write to this node's own store.
    Committed(CommitTicket, CommitWait),
}

/// The result of polling the pending acknowledgements.
enum AckPoll {
    /// The replica at this index of `pending` has responded.
    Answer(usize, Ack),
    /// No replica has responded yet. The caller needs no timer: it is woken when the batch that carries the write is acknowledged
    /// or becomes overdue.
    Timely,
    /// No response yet. Nothing will wake the task when the response is overdue, so the caller must set a timer.
    Unwatched,
}

/// The term and flags with which a delta is sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SendOptions {
    /// The coordinator's term, if it holds one.
    pub(crate) term: Option<Term>,
    /// Whether stand-ins check a conditional write for conflicting versions. Their rows are often stale, so they never check in a
    /// strict quorum, and only once per write in a sloppy one.
    pub(crate) stand_ins_check: bool,
}

impl SendOptions {
    /// Returns the options for a non-strict delta that stand-ins do not check for conflicts.
    pub(crate) fn without_stand_in_conflict_check(term: Option<Term>) -> SendOptions {
        SendOptions {
            term,
            stand_ins_check: false,
        }
    }
}

/// The state of replicating one delta.
pub(crate) struct FanOut {
    delta: Delta,
    /// Large deltas are excluded from the peers' latency statistics.
    is_large: bool,
    /// A guard that delays a new coordinator's takeover while replicas fetch this large write and its client waits.
    slow: Option<LargeWriteGuard>,
    conditional: bool,
    stand_ins_check: bool,
    /// The replicas that have not answered yet.
    pending: SmallVec<(ReplicaSlot, AckSource), 3>,
    /// The nodes that were sent the delta or have it: none gets it twice.
    used: Nodes,
    /// The nodes that a stand-in has already replaced.
    replaced: Nodes,
    /// The replicas that have stored the delta.
    stored: SmallVec<ReplicaSlot, 4>,
    /// The numbers of current and pending owners: see [`ReplicaSlots::owners`].
    owners: [usize; 2],
    began: Instant,
    /// The time at which stand-ins are used for the replicas that have not responded. Computed only once a timer is needed.
    late_at: Option<Instant>,
    hurried: bool,
    /// The latest term that a replica reported when it found this coordinator deposed.
    deposed: Option<Term>,
    /// The replicas that reported versions concurrent with this write.
    conflicts: Nodes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FanOutResult {
    /// A quorum has stored the delta.
    Enough,
    /// A replica reported a later term or a conflict.
    Doubted,
    /// No quorum was reached before the replicas or the time ran out.
    Short,
}

/// Sends the deltas of writes to owners and stand-ins.
pub(crate) struct DeltaSender {
    core: Arc<Replicator>,
    terms: Arc<HeldTerms>,
    streams: Arc<ChangeStreams>,
    transfers: Arc<LargeTransfers>,
    peer_latencies: Arc<PeerLatencies>,
    backlog: Arc<Budget>,
}

impl DeltaSender {
    pub(crate) fn new(
        core: &Arc<Replicator>,
        terms: &Arc<HeldTerms>,
        streams: &Arc<ChangeStreams>,
        transfers: &Arc<LargeTransfers>,
        peer_latencies: &Arc<PeerLatencies>,
        backlog_budget: &Arc<Budget>,
    ) -> Arc<Self> {
        Arc::new(DeltaSender {
            core: core.clone(),
            terms: terms.clone(),
            streams: streams.clone(),
            transfers: transfers.clone(),
            peer_latencies: peer_latencies.clone(),
            backlog: backlog_budget.clone(),
        })
    }

    /// Sends the delta to all other replicas; the requests are queued before this returns. If this node is a stand-in, it also
    /// stores a hint.
    pub(crate) fn start_fan_out(
        &self,
        slots: &ReplicaSlots,
        delta: Delta,
        options: SendOptions,
        conditional: bool,
    ) -> Box<FanOut> {
        if let Some(owner) = self.local_replica_slot(slots).stands_in_for {
            let hints = self.core.replica.hints();
            // Ignore a failure to store the hint: the owner still receives the change when this stand-in hands off the region.
            let _ = hints.store_for_own_write(owner, &delta, self.core.env.now_ms());
        }
        let view = self.core.view.load();
        // The term must be recorded before use, or this node could claim it again after a restart. See rule 7 (terms).
        check!(
            options.term <= Some(self.core.replica.terms().latest(delta.region.partition)),
            "a write was sent under term {:?}, which this node has not stored",
            options.term
        );
        let is_large = self.transfers.is_large(&delta);
        let is_slow = is_large || delta.large_values().next().is_some();
        let is_small = !is_slow && delta.clear.is_none() && delta.rows.len() <= MAX_STREAMED_ROWS;
        let slow = is_slow.then(|| self.terms.begin_large_write(delta.region.partition));
        let mut request = Request::Delta(DeltaRequest::Apply {
            delta,
            term: options.term,
            conditional,
        });
        let others = || slots.iter().filter(|it| it.node != view.me);
        let mut pending = SmallVec::new();
        for owner in others().filter(|it| it.stands_in_for.is_none()) {
            if let Request::Delta(DeltaRequest::Apply {
                conditional: checks,
                ..
            }) = &mut request
            {
                // Only current owners check for conflicts, since any competing write reaches one of them. Pending owners may hold
                // stale rows, and would report false conflicts.
                *checks = conditional && owner.roles[0] != QuorumRole::Neither;
            }
            let expected = if is_small && self.core.sends_batches_to(&view, owner.node) {
                AckSource::Streamed(self.streams.send(owner.node, &request))
            } else {
                AckSource::Called(
                    self.transfers
                        .call_peer_chunked_if_large(owner.node, &request),
                )
            };
            pending.push((*owner, expected));
        }
        let mut fan_out = Box::new(FanOut {
            delta: delta_of_request(request),
            is_large,
            slow,
            conditional,
            stand_ins_check: conditional && options.stand_ins_check,
            pending,
            used: slots.iter().map(|it| it.node).collect(),
            replaced: SmallVec::new(),
            stored: SmallVec::new(),
            owners: slots.owners,
            began: Instant::now(),
            late_at: None,
            hurried: false,
            deposed: None,
            conflicts: SmallVec::new(),
        });
        trace::record_event(TraceEvent::Replicates(others().count()));
        for slot in others() {
            if let Some(owner) = slot.stands_in_for {
                fan_out.send_hint(self, *slot, owner);
            }
        }
        fan_out
    }

    /// Sends a delta that has committed to all replica slots, and returns the nodes that have it once they meet `need`.
    pub(crate) async fn copy_to_quorum(
        self: &Arc<Self>,
        delta: Delta,
        need: RequiredQuorum,
    ) -> Result<Nodes, WriteError> {
        let slots = self.core.view.load().replica_slots(delta.region);
        let under = SendOptions::without_stand_in_conflict_check(None);
        let mut fan_out = self.start_fan_out(&slots, delta, under, false);
        let ticket = self.core.replica.committer().last_submitted();
        self.add_local_commit_as_ack(&mut fan_out, &slots, ticket);
        let deadline = self.core.call_deadline();
        let copies = match fan_out.await_acks(self, need, deadline).await {
            FanOutResult::Enough => Ok(fan_out.stored.iter().map(|it| it.node).collect()),
            _ => Err(fan_out.quorum_error(self, need)),
        };
        self.finish_fan_out_in_background(fan_out);
        copies
    }

    /// Continues the fan-out after the reply, so that a replica that fails later still gets a
    /// stand-in.
    pub(crate) fn finish_fan_out_in_background(self: &Arc<Self>, mut fan_out: Box<FanOut>) {
        fan_out.stop_delaying_takeover();
        // Do not keep a very large delta in memory. Anti-entropy repairs any replica that misses it.
        if fan_out.is_large && fan_out.delta.approx_bytes() > COUNTED_FROM {
            return self.core.env.drop_aside(fan_out);
        }
        let view = self.core.view.load();
        let has_stand_ins = !view.ring.stand_ins_of(fan_out.delta.region).is_empty();
        // Await the remaining responses if a stand-in could replace a replica that fails. Also await those to requests sent
        // outside a batch, because they are used to measure the peer's latency and health.
        let is_watched = has_stand_ins || !fan_out.has_no_pending_direct_calls();
        if is_watched
            && !fan_out.pending.is_empty()
            && let Some(entered) = self.backlog.enter(fan_out.delta.approx_bytes())
        {
            self.clone().collect_late_acks(fan_out, entered);
        }
    }

    /// Collects a write's outstanding replica acknowledgements in the background. As long as all are responses to stream batches
    /// that are not overdue, it waits with a callback, to save the cost of a task. Otherwise it spawns a task.
    fn collect_late_acks(self: Arc<Self>, mut fan_out: Box<FanOut>, budget_share: Share) {
        let mut context = Context::from_waker(Waker::noop());
        while fan_out.has_no_pending_direct_calls() {
            match fan_out.poll_next_ack(&self, false, &mut context) {
                AckPoll::Answer(at, ack) => fan_out.handle_ack(&self, at, ack),
                AckPoll::Timely => {
                    if let Some(receipt) = fan_out.first_pending_stream_receipt() {
                        receipt.on_response_or_overdue(move || {
                            self.resume_ack_collection(fan_out, budget_share)
                        });
                    }
                    return;
                }
                AckPoll::Unwatched => break,
            }
        }
        if !fan_out.pending.is_empty() {
            self.spawn_ack_collector(fan_out, budget_share);
        }
    }

    /// Resumes collecting a write's acknowledgements, after the batch that carried it to a replica was acknowledged or became
    /// overdue. For an overdue batch, a separate task continues the wait.
    fn resume_ack_collection(self: Arc<Self>, fan_out: Box<FanOut>, budget_share: Share) {
        let receipt = fan_out.first_pending_stream_receipt();
        match receipt.map(|it| it.poll_delivery(Waker::noop())) {
            Some(DeliveryState::Late) => self.spawn_ack_collector(fan_out, budget_share),
            _ => self.collect_late_acks(fan_out, budget_share),
        }
    }

    fn spawn_ack_collector(self: Arc<Self>, mut fan_out: Box<FanOut>, budget_share: Share) {
        self.core.env.clone().spawn(Box::pin(async move {
            let deadline = fan_out.began + self.core.timeout;
            // No client is waiting, so give slow replicas the full timeout before using stand-ins.
            fan_out.hurried = true;
            while let FanOutResult::Doubted = fan_out
                .await_acks(&self, RequiredQuorum::NEVER_MET, deadline)
                .await
            {
                fan_out.clear_conflict_reports();
            }
            fan_out.hedge_with_stand_ins(&self);
            drop(budget_share);
        }));
    }

    /// Records in `fan_out` that this coordinator was deposed, if this node knows a term later than `term`. Call it after the
    /// local commit, because until then a new coordinator may read this node's rows and miss the write.
    pub(crate) fn mark_if_deposed(&self, region: Region, term: Term, fan_out: &mut FanOut) {
        let known = self.core.replica.terms().latest(region.partition);
        if known > term {
            fan_out.mark_deposed(known);
        }
    }

    /// Sends a delta to the other live owners, without a term and without waiting.
    pub(crate) fn replicate_best_effort(&self, delta: Delta) {
        let peers = self.core.view.load().live_joint_peers(delta.region);
        let request = Request::Delta(DeltaRequest::Apply {
            delta,
            term: None,
            conditional: false,
        });
        peers
            .iter()
            .for_each(|peer| drop(self.transfers.call_peer_chunked_if_large(*peer, &request)));
    }

    fn local_replica_slot(&self, slots: &[ReplicaSlot]) -> ReplicaSlot {
        let me = self.core.view.load().me;
        let none = ReplicaSlot {
            node: me,
            stands_in_for: None,
            votes: false,
            roles: [QuorumRole::Neither; 2],
        };
        *slots.iter().find(|it| it.node == me).unwrap_or(&none)
    }

    /// Adds the local commit to a fan-out as this node's acknowledgement.
    pub(crate) fn add_local_commit_as_ack(
        &self,
        fan_out: &mut FanOut,
        slots: &[ReplicaSlot],
        ticket: CommitTicket,
    ) {
        let slot = self.local_replica_slot(slots);
        let expected = AckSource::Committed(ticket, CommitWait::default());
        fan_out.used.push(slot.node);
        fan_out.pending.insert(0, (slot, expected));
    }
}

impl FanOut {
    /// Waits until a quorum has stored the delta, or a replica reports a later term or a conflict.
    pub(crate) async fn await_acks(
        &mut self,
        delta_sender: &DeltaSender,
        need: RequiredQuorum,
        mut deadline: Instant,
    ) -> FanOutResult {
        let (progress, region) = (&delta_sender.core.progress, Some(self.delta.region));
        loop {
            if self.deposed.is_some() || !self.conflicts.is_empty() {
                return FanOutResult::Doubted;
            }
            let enough =
                need.is_met_by_ack_counts(self.owners, |side| self.ack_count(side, need.strict));
            if enough
                && (need.zones <= 1 || !self.check_zone_shortfall_and_hint(delta_sender, need))
            {
                return FanOutResult::Enough;
            }
            if self.pending.is_empty() {
                return FanOutResult::Short;
            }
            let awaits_commit = self.stored.len() + 1 >= need.replicas;
            let timely =
                poll_fn(
                    |context| match self.poll_next_ack(delta_sender, awaits_commit, context) {
                        AckPoll::Answer(at, ack) => Poll::Ready(Some((at, ack))),
                        AckPoll::Timely => Poll::Pending,
                        AckPoll::Unwatched => Poll::Ready(None),
                    },
                );
            if let Some((at, ack)) = timely.await {
                self.handle_ack(delta_sender, at, ack);
                continue;
            }
            let until = if self.hurried {
                deadline
            } else {
                self.stand_in_hedge_deadline(delta_sender).min(deadline)
            };
            let answer = poll_fn(
                |context| match self.poll_next_ack(delta_sender, true, context) {
                    AckPoll::Answer(at, ack) => Poll::Ready((at, ack)),
                    _ => Poll::Pending,
                },
            );
            match Box::pin(timeout_at(until, answer)).await {
                Ok((at, ack)) => self.handle_ack(delta_sender, at, ack),
                Err(_) if until < deadline => match progress.extended_deadline(region) {
                    Some(later) if self.is_large => self.late_at = Some(later),
                    _ => self.hedge_with_stand_ins(delta_sender),
                },
                Err(_) => match progress.extended_deadline(region) {
                    Some(later) => deadline = later,
                    None => return FanOutResult::Short,
                },
            }
        }
    }

    /// Polls for the next acknowledgement from a replica. Unless `awaits_local_commit` is set, this node's own commit is reported
    /// only if it is already complete; waiting for it is left to the task that sends the batch of deltas.
    fn poll_next_ack(
        &mut self,
        delta_sender: &DeltaSender,
        awaits_local_commit: bool,
        context: &mut Context<'_>,
    ) -> AckPoll {
        let (committer, mut polled) = (delta_sender.core.replica.committer(), AckPoll::Unwatched);
        for (at, (_, expected)) in self.pending.iter_mut().enumerate() {
            let ack = match expected {
                AckSource::Streamed(receipt) => match receipt.poll_delivery(context.waker()) {
                    DeliveryState::Answered(ack) => Poll::Ready(ack),
                    DeliveryState::Timely => {
                        polled = AckPoll::Timely;
                        Poll::Pending
                    }
                    DeliveryState::Late => Poll::Pending,
                },
                AckSource::Called(call) => call
                    .poll_unpin(context)
                    .map_ok(|it| AckException::from_response(&it)),
                AckSource::Committed(ticket, wait)
                    if awaits_local_commit || *ticket <= committer.committed() =>
                {
                    let stored = committer.poll_committed(*ticket, wait, context);
                    stored.map_ok(|()| None).map_err(|_| CallError::NoAnswer)
                }
                AckSource::Committed(..) => Poll::Pending,
            };
            if let Poll::Ready(ack) = ack {
                return AckPoll::Answer(at, ack);
            }
        }
        polled
    }

    fn stand_in_hedge_deadline(&mut self, delta_sender: &DeltaSender) -> Instant {
        let peers = self.pending.iter();
        let peers = peers.filter(|(_, expected)| !matches!(expected, AckSource::Committed(..)));
        let late =
            peers.map(|(it, _)| delta_sender.peer_latencies.stand_in_fallback_delay(it.node));
        let late = late.max().unwrap_or(Duration::ZERO);
        // Cap the wait, so that enough time remains to try a stand-in.
        let most = STAND_IN_AFTER.of(delta_sender.core.timeout);
        let late = if self.is_large { most } else { late.min(most) };
        *self.late_at.get_or_insert(self.began + late)
    }

    fn has_no_pending_direct_calls(&self) -> bool {
        let mut expected = self.pending.iter().map(|(_, expected)| expected);
        !expected.any(|expected| matches!(expected, AckSource::Called(_)))
    }

    fn first_pending_stream_receipt(&self) -> Option<DeliveryReceipt> {
        self.pending.iter().find_map(|it| match &it.1 {
            AckSource::Streamed(receipt) => Some(receipt.clone()),
            _ => None,
        })
    }

    /// Returns whether too few zones have stored the delta. In a sloppy quorum, also sends it to a stand-in in each zone not yet
    /// reached.
    fn check_zone_shortfall_and_hint(
        &mut self,
        delta_sender: &DeltaSender,
        need: RequiredQuorum,
    ) -> bool {
        let view = delta_sender.core.view.load();
        let region = self.delta.region;
        if need.zone_shortfall(&view, region, &self.stored).is_none() {
            return false;
        }
        let pending = self.pending.iter().map(|(slot, _)| slot);
        let sent: SmallVec<ReplicaSlot, 8> = self.stored.iter().chain(pending).copied().collect();
        if !need.strict && need.zone_shortfall(&view, region, &sent).is_some() {
            let mut reached = view.zones_of(sent.iter().map(|slot| slot.node));
            for owner in view.joint_owners(region) {
                let is_free = |node| !self.used.contains(&node);
                if reached.insert(view.zone_of(owner))
                    && let Some(slot) = view.stand_in_from_same_zone(region, owner, is_free)
                {
                    self.send_hint(delta_sender, slot, owner);
                }
            }
        }
        true
    }

    /// Counts the acknowledgements toward the quorum of the current owners (side 0) or pending owners (side 1).
    pub(crate) fn ack_count(&self, joint_quorum_side: usize, strict: bool) -> usize {
        nodes_counted_in_quorum(&self.stored, joint_quorum_side, strict).count()
    }

    /// Returns the error that describes the missed quorum.
    pub(super) fn quorum_error(
        &self,
        delta_sender: &DeltaSender,
        need: RequiredQuorum,
    ) -> WriteError {
        let view = delta_sender.core.view.load();
        let lacks = need.zone_shortfall(&view, self.delta.region, &self.stored);
        let (have, need) = (self.ack_count(0, need.strict), need.replicas);
        match lacks {
            Some(zones) => WriteError::FewZoneAcks { have, need, zones },
            None => WriteError::FewAcks { have, need },
        }
    }

    pub(super) fn acked_slots(&self) -> &[ReplicaSlot] {
        &self.stored
    }

    /// Returns the replicas that have not answered yet.
    pub(super) fn pending_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.pending.iter().map(|(slot, _)| slot.node)
    }

    /// Drops the guard that delays a new coordinator's takeover while replicas fetch this large write. Call it once no client
    /// waits for the write.
    pub(super) fn stop_delaying_takeover(&mut self) {
        self.slow = None;
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn delta(&self) -> &Delta {
        &self.delta
    }

    /// Returns whether the write depends on data that its command read.
    pub(super) fn is_conditional_write(&self) -> bool {
        self.conditional
    }

    /// Returns the latest term known to have deposed this coordinator, if any.
    pub(crate) fn deposing_term(&self) -> Option<Term> {
        self.deposed
    }

    /// Records that a later term exists.
    pub(super) fn mark_deposed(&mut self, term: Term) {
        self.deposed = self.deposed.max(Some(term));
    }

    /// Returns the replicas that reported versions concurrent with this write.
    pub(super) fn nodes_with_conflicts(&self) -> &[NodeId] {
        &self.conflicts
    }

    /// Clears the replicas' reports of later terms and conflicts, so that waiting for acknowledgements can continue.
    fn clear_conflict_reports(&mut self) {
        self.deposed = None;
        self.conflicts.clear();
    }

    /// Sends the delta to a stand-in, as a hint for `owner`.
    fn send_hint(&mut self, delta_sender: &DeltaSender, slot: ReplicaSlot, owner: NodeId) {
        metrics::HINTS_SENT.increment();
        let request = Request::Delta(DeltaRequest::Keep {
            owner,
            delta: self.delta.clone(),
            conditional: self.stand_ins_check,
        });
        let call = delta_sender
            .transfers
            .call_peer_chunked_if_large(slot.node, &request);
        self.used.push(slot.node);
        self.pending.push((slot, AckSource::Called(call)));
    }

    /// Handles the response of the replica at index `pending_index` of `pending`.
    fn handle_ack(&mut self, delta_sender: &DeltaSender, pending_index: usize, ack: Ack) {
        let (slot, expected) = self.pending.remove(pending_index);
        let node = slot.node;
        check!(
            self.stored.iter().all(|it| it.node != node),
            "node {node} counts twice towards a quorum"
        );
        if let Ok(Some(AckException::Delayed(number))) = ack {
            let request = Request::Delta(DeltaRequest::Delayed(number));
            let call = delta_sender.core.env.call(node, &request);
            return self.pending.push((slot, AckSource::Called(call)));
        }
        if ack.is_ok() && matches!(expected, AckSource::Called(_)) && !self.is_large {
            delta_sender
                .peer_latencies
                .record(node, self.began.elapsed());
        }
        trace::record_event(match (ack, expected) {
            (Ok(None), AckSource::Committed(..)) => TraceEvent::Stored,
            (Ok(None), _) => TraceEvent::Has(node, slot.stands_in_for),
            _ => TraceEvent::Refused(node),
        });
        match ack {
            Ok(None) => self.stored.push(slot),
            Ok(Some(AckException::Deposed(term))) => self.mark_deposed(term),
            Ok(Some(AckException::Conflict)) => self.conflicts.push(node),
            Ok(Some(AckException::NonVoting)) => {
                self.stored.push(ReplicaSlot {
                    votes: false,
                    ..slot
                });
                // The replica stored the delta but reports that it does not count towards the quorum, so send the delta to a
                // stand-in too. Skip this if that was known beforehand, because a stand-in was chosen then.
                if slot.votes {
                    self.send_to_next_stand_in(delta_sender, slot);
                }
            }
            _ => self.send_to_next_stand_in(delta_sender, slot),
        }
    }

    /// Sends the delta to a stand-in for each replica that has not responded. Late responses still count.
    fn hedge_with_stand_ins(&mut self, delta_sender: &DeltaSender) {
        self.hurried = true;
        let me = delta_sender.core.view.load().me;
        let pending = self.pending.iter().map(|(slot, _)| *slot);
        let late: SmallVec<ReplicaSlot, 4> = pending.filter(|it| it.node != me).collect();
        for slot in late {
            self.send_to_next_stand_in(delta_sender, slot);
        }
    }

    /// Sends the delta to the next unused stand-in, as a hint for this replica slot's owner.
    fn send_to_next_stand_in(&mut self, delta_sender: &DeltaSender, slot: ReplicaSlot) {
        if self.replaced.contains(&slot.node) {
            return;
        }
        self.replaced.push(slot.node);
        let view = delta_sender.core.view.load();
        let stand_ins = view.ring.stand_ins_of(self.delta.region);
        let is_free = |node: &NodeId| view.counts_in_quorum(*node) && !self.used.contains(node);
        if let Some(node) = stand_ins.iter().copied().find(is_free) {
            let owner = slot.stands_in_for.unwrap_or(slot.node);
            self.send_hint(delta_sender, slot.with_stand_in(node), owner);
        }
    }
}

fn delta_of_request(request: Request) -> Delta {
    match request {
        Request::Delta(DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. }) => {
            delta
        }
        // Only `Apply` and `Keep` carry a delta. For any other request, return an empty placeholder.
        _ => Delta::new(Region {
            db: Db(0),
            partition: Partition(0),
        }),
    }
}

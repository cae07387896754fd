//! The node that drives a two-phase commit (the runner). It asks the [participants](super::participant) to lock and read keys,
//! reserve dots, prepare and commit.
//!
//! A step has committed as soon as all participants have prepared, whatever becomes of the runner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::{FutureExt, join, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::TwoPhase;
use super::remote_rows::RemoteRows;
use super::sloppy::{self, SloppyQuorumIntent};
use super::wake_ups::OrderedWakeUps;
use crate::shared::trace::{self, TraceEvent};
use crate::shared::write_error::WriteError;
use crate::step::consensus::calls::{send_step_request, send_step_request_with_deadline};
use crate::step::consensus::{proposal, verdict};
use crate::{CommandResult, Replicator};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::timeouts::replication::{NESTED_CALL, OUTCOME, STEP, STEP_POLL};
use redynamo_causality::Dot;
use redynamo_cluster::SCRIPT_SEEDS;
use redynamo_commands::CommandError;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::{DotSource, Intent, IntentPart};
use redynamo_model::{Delta, RowKey};
use redynamo_peer::{Action, Found, LockWait, StepRequest, StepResponse};
use redynamo_resp::Reply;

/// The maximum number of tries after the original deadline. Without it, failing steps could extend each other's deadlines
/// forever, since each looks like progress to the others.
const MAX_LATE_TRIES: u32 = 8;

/// The ids of the steps that this node is running. One whose scripts are being evaluated has the time at which that began.
#[derive(Default)]
pub(crate) struct RunningSteps(Mutex<BTreeMap<u64, Option<Instant>>>);

impl RunningSteps {
    fn begin(&self, step_id: u64) {
        self.0.lock().insert(step_id, None);
    }

    fn end(&self, step_id: u64) {
        self.0.lock().remove(&step_id);
    }

    pub(crate) fn set_evaluating(&self, step_id: u64, since: Option<Instant>) {
        self.0.lock().entry(step_id).and_modify(|it| *it = since);
    }

    /// Tells a participant whether a step is still running, and whether its script is busy.
    pub(crate) fn report(&self, core: &Replicator, asker: NodeId, step_id: u64) -> StepResponse {
        let Some(since) = self.0.lock().get(&step_id).copied() else {
            return StepResponse::Declined;
        };
        let since = since.filter(|_| core.view.load().supports(asker, SCRIPT_SEEDS));
        match since.and_then(|it| core.running_scripts.busy_error_since(it)) {
            Some(error) => StepResponse::Failed {
                outcome: CommandOutcome::NotDone(Obstacle::Busy),
                reply: Reply::error(error),
            },
            None => StepResponse::Done,
        }
    }
}

/// One try at a step. When it is dropped, the participants release their locks.
pub(crate) struct TwoPhaseCommit<'a> {
    two_phase: &'a Arc<TwoPhase>,
    quorum: Quorum,
    pub(crate) number: u64,
    /// The rows received from the participants.
    pub(crate) rows: RemoteRows,
    /// The node that coordinates each region of the step.
    pub(crate) coordinators: BTreeMap<Region, NodeId>,
    participants: BTreeSet<NodeId>,
    /// Whether an intent may have left this node.
    has_proposed: bool,
    /// Whether participants may hold dots that they should release if the step ends early.
    pub(crate) has_asked_for_dots: bool,
}

/// When a step stops waiting for its locks.
pub(crate) struct LockDeadline {
    pub(crate) at: Instant,
    /// Whether the deadline was set by the node that forwarded the command, and so cannot be extended. Other deadlines are
    /// extended as long as the lock queue advances.
    pub(crate) is_fixed: bool,
    /// The original deadline, before any extension.
    first: Instant,
    /// How many tries have failed after the original deadline.
    late_tries: u32,
}

impl LockDeadline {
    pub(crate) fn new(at: Instant, is_fixed: bool) -> LockDeadline {
        LockDeadline {
            at,
            is_fixed,
            first: at,
            late_tries: 0,
        }
    }

    /// Counts a failed try, and returns whether another one may follow.
    pub(crate) fn count_failure_and_may_retry(&mut self, core: &Replicator) -> bool {
        let now = Instant::now();
        self.late_tries += u32::from(now >= self.first);
        now < self.at || self.late_tries <= MAX_LATE_TRIES && !core.is_overdue(self.at)
    }
}

pub(crate) type ParticipantActions = Vec<(NodeId, Action)>;

/// Why a try at a step across coordinators ended early.
pub(crate) enum CrossNodeStepError {
    /// Another step holds a key.
    Contended,
    /// A participant has failed or lost its term. Nothing was done.
    Aborted,
    /// The step ends with this result, and is not retried.
    With(Box<CommandResult>),
}

impl<E: Into<CommandError>> From<E> for CrossNodeStepError {
    fn from(error: E) -> CrossNodeStepError {
        CrossNodeStepError::from_result(error.into().into())
    }
}

impl CrossNodeStepError {
    pub(crate) fn from_result(finished: CommandResult) -> CrossNodeStepError {
        CrossNodeStepError::With(Box::new(finished))
    }
}

/// A step's deltas, grouped into the intents that its owners must store.
pub(crate) struct PackedIntents {
    /// The last dot that the step issued in each region.
    pub(crate) dots: Vec<(Region, Dot)>,
    /// The parts that need a majority of owners. They alone decide whether the step commits.
    fenced: Vec<IntentPart>,
    prepares: ParticipantActions,
    /// The intents that more than a majority must store before the reply.
    beyond_majority: Vec<Intent>,
    sloppy: Option<SloppyQuorumIntent>,
}

impl<'a> TwoPhaseCommit<'a> {
    pub(crate) fn new(two_phase: &'a Arc<TwoPhase>, quorum: Quorum) -> TwoPhaseCommit<'a> {
        let number = two_phase.consensus.next_step_or_attempt_id();
        two_phase.running.begin(number);
        TwoPhaseCommit {
            two_phase,
            quorum,
            number,
            rows: RemoteRows::new(two_phase.replica.clone()),
            coordinators: BTreeMap::new(),
            participants: BTreeSet::new(),
            has_proposed: false,
            has_asked_for_dots: false,
        }
    }

    pub(crate) fn has_participants(&self) -> bool {
        !self.participants.is_empty()
    }

    /// Makes a node a participant. Returns whether it is a new one.
    pub(crate) fn add_participant_if_new(&mut self, node: NodeId) -> bool {
        let is_new = self.participants.insert(node);
        if is_new {
            trace::record_event(TraceEvent::Participant(node));
        }
        is_new
    }

    /// Sends actions to participants concurrently, and records the rows that they return.
    pub(crate) async fn send_actions(
        &mut self,
        actions: ParticipantActions,
    ) -> Result<(), CrossNodeStepError> {
        let reserves = matches!(actions.first(), Some((_, Action::Reserve { .. })));
        let requests: Vec<_> = actions
            .into_iter()
            .map(|(node, action)| self.call_participant(node, action, None))
            .collect();
        join_all(requests)
            .await
            .into_iter()
            .try_for_each(|response| self.record_response(response, reserves))
    }

    /// Sends all participants their first lock request at once. If one has to queue, releases the locks at higher nodes, waits for that
    /// one, and asks the higher ones again. So a step waits for long only in node order, and steps cannot deadlock.
    pub(crate) async fn await_locks_in_parallel(
        &mut self,
        mut actions: ParticipantActions,
        deadline: &mut LockDeadline,
    ) -> Result<(), CrossNodeStepError> {
        while !actions.is_empty() {
            let requests = Vec::from_iter(
                actions
                    .iter()
                    .map(|(node, action)| self.call_participant(*node, action.clone(), None)),
            );
            let granted = join_all(requests)
                .await
                .into_iter()
                .take_while(|it| !matches!(it, StepResponse::Queued));
            let mut rest = actions.into_iter();
            granted
                .zip(&mut rest)
                .try_for_each(|(response, _)| self.record_response(response, false))?;
            let Some((queued, mut action)) = rest.next() else {
                break;
            };
            actions = rest.collect();
            let releases = Vec::from_iter(
                actions
                    .iter()
                    .map(|(node, _)| self.call_participant(*node, Action::Confirm, None)),
            );
            if let Action::LockAndReserve { wait, .. } = &mut action {
                *wait = LockWait::InOrder;
            }
            let (released, locked) = join(
                join_all(releases),
                self.await_locks(vec![(queued, action)], deadline),
            )
            .await;
            locked?;
            // A release that is still on its way could take away the new locks.
            released
                .into_iter()
                .try_for_each(|response| self.record_response(response, false))?;
        }
        Ok(())
    }

    /// Sends each participant its lock request, and waits for the response before asking the next participant.
    pub(crate) async fn await_locks(
        &mut self,
        actions: ParticipantActions,
        deadline: &mut LockDeadline,
    ) -> Result<(), CrossNodeStepError> {
        for (node, action) in actions {
            let response = loop {
                let until = deadline.is_fixed.then_some(deadline.at);
                match self.call_participant(node, action.clone(), until).await {
                    StepResponse::Queued
                        if !deadline.is_fixed && deadline.late_tries <= MAX_LATE_TRIES =>
                    {
                        deadline.at = deadline
                            .at
                            .max(Instant::now() + STEP.of(self.two_phase.core.timeout));
                    }
                    StepResponse::Queued if self.two_phase.core.is_overdue(deadline.at) => {
                        return Err(CrossNodeStepError::Contended);
                    }
                    StepResponse::Queued => {}
                    response => break response,
                }
            };
            self.record_response(response, false)?;
        }
        Ok(())
    }

    /// Ends a read-only step. Fails unless every participant confirms that its locks were held throughout.
    pub(crate) async fn confirm_locks_held(&mut self) -> Result<(), CrossNodeStepError> {
        let participants = std::mem::take(&mut self.participants).into_iter();
        self.send_actions(participants.map(|node| (node, Action::Confirm)).collect())
            .await
    }

    /// Asks each region's coordinator to reserve `counts` dots. Returns false if the reserved dots differ from those with which
    /// the draft numbered its writes.
    pub(crate) async fn reserve_dots_and_check_unchanged(
        &mut self,
        counts: &BTreeMap<Region, u64>,
        adds_data: impl Fn(&Region) -> bool,
    ) -> Result<bool, CrossNodeStepError> {
        let action = |node: &NodeId| {
            let own = counts
                .iter()
                .filter(|(region, _)| self.coordinators.get(region) == Some(node));
            let counts: Vec<_> = own.map(|(region, count)| (*region, *count)).collect();
            let grows = counts.iter().any(|(region, _)| adds_data(region));
            (*node, Action::Reserve { counts, grows })
        };
        let (before, actions) = (
            self.rows.last_dots(),
            self.participants.iter().map(action).collect(),
        );
        self.send_actions(actions).await?;
        self.rows.reserved.clone_from(counts);
        Ok(before == self.rows.last_dots())
    }

    /// Packs deltas, which must be sorted by region, into intents for each coordinator. `replies` has the encoded client replies
    /// that each stores in its intents, so that they survive a failover.
    pub(crate) fn group_deltas_into_intents(
        &self,
        deltas: Vec<(IntentPart, Delta)>,
        mut replies: BTreeMap<NodeId, BytesMut>,
        is_divisible: bool,
    ) -> Result<PackedIntents, CrossNodeStepError> {
        let dots = deltas
            .iter()
            .map(|(part, _)| (part.region, part.dot))
            .collect();
        let (deltas, sloppy): (Vec<_>, Vec<_>) = deltas
            .into_iter()
            .partition(|(part, _)| part.needs_majority());
        let fenced: Vec<IntentPart> = deltas.iter().map(|(part, _)| *part).collect();
        let mut by_node = BTreeMap::<NodeId, Vec<(IntentPart, Delta)>>::new();
        for (part, delta) in deltas {
            let node = self
                .coordinators
                .get(&part.region)
                .ok_or(CrossNodeStepError::Aborted)?;
            by_node.entry(*node).or_default().push((part, delta));
        }
        let (mut prepares, mut beyond_majority) = (Vec::new(), Vec::new());
        for (node, deltas) in by_node {
            let own = replies.remove(&node).unwrap_or_default().freeze();
            let intents = proposal::group_deltas_into_intents(
                &self.two_phase.consensus,
                deltas,
                &fenced,
                &own,
            )?;
            let needs_more = |it: &&Intent| {
                it.parts()
                    .any(|part| exceeds_majority(&self.two_phase.core, part.region, self.quorum))
            };
            beyond_majority.extend(intents.iter().filter(needs_more).cloned());
            prepares.push((
                node,
                if is_divisible && sloppy.is_empty() {
                    Action::PrepareDivisible { intents }
                } else {
                    Action::Prepare { intents }
                },
            ));
        }
        let sloppy = SloppyQuorumIntent::from_deltas(&self.two_phase.consensus, sloppy, &fenced)?;
        Ok(PackedIntents {
            dots,
            fenced,
            prepares,
            beyond_majority,
            sloppy,
        })
    }

    /// Sends the intents to the participants. The step has committed once this succeeds.
    pub(crate) async fn prepare(
        &mut self,
        packed: &mut PackedIntents,
    ) -> Result<(), CrossNodeStepError> {
        let two_phase = self.two_phase;
        self.has_proposed = true;
        if let Some(sloppy) = &mut packed.sloppy
            && let Err(why) =
                Box::pin(sloppy.store_on_write_quorum(&two_phase.consensus, self.quorum)).await
        {
            // Storing the intent for the sloppy-quorum regions failed. If the step has no other regions, its outcome is unknown:
            // a node that did store the intent may still apply it. Otherwise the step is aborted, because its other parts were
            // never sent.
            return Err(if packed.fenced.is_empty() {
                CrossNodeStepError::from_result(proposal::unknown_outcome_error(&why))
            } else {
                CrossNodeStepError::Aborted
            });
        }
        if let Err(ended) = self
            .send_actions(std::mem::take(&mut packed.prepares))
            .await
        {
            self.release_participants();
            let deadline = Instant::now() + OUTCOME.of(two_phase.core.timeout);
            match Box::pin(verdict::await_commit_decision(
                &two_phase.consensus,
                &packed.fenced,
                deadline,
            ))
            .await
            {
                Some(true) => {}
                Some(false) => {
                    let intents = Vec::from_iter(&packed.beyond_majority);
                    let is_final = verdict::try_make_rejection_final(
                        &two_phase.consensus,
                        &intents,
                        self.quorum,
                    );
                    return Err(if Box::pin(is_final).await {
                        ended
                    } else {
                        CrossNodeStepError::from_result(proposal::unknown_outcome_error(
                            &WriteError::Unconfirmed,
                        ))
                    });
                }
                None => {
                    // A participant that the prepare has not reached yet may still let reads pass.
                    sleep(STEP_POLL).await;
                    return Err(CrossNodeStepError::from_result(
                        proposal::unknown_outcome_error(&WriteError::NoMajority),
                    ));
                }
            }
        }
        trace::record_event(TraceEvent::Prepared(packed.dots.len()));
        Ok(())
    }

    /// Makes the participants apply a committed step. See [`Action::Commit`] for the arguments. Fails if the requested write
    /// quorum may not have been reached.
    pub(crate) async fn commit(
        &mut self,
        packed: &PackedIntents,
        ready_keys: &[Bytes],
        is_blocking_command: bool,
    ) -> Result<(), CrossNodeStepError> {
        let (two_phase, quorum, mut is_delivered) = (self.two_phase, self.quorum, true);
        if let Some(sloppy) = &packed.sloppy {
            let participant = |region| self.coordinators.get(&region).copied();
            is_delivered = Box::pin(sloppy.try_deliver_to_coordinators(
                &two_phase.consensus,
                participant,
                quorum,
            ))
            .await;
        }
        let (actions, wake_ups) = self.take_commit_actions(ready_keys, is_blocking_command);
        let has_participants = !actions.is_empty();
        let applied = self.send_actions(actions).await;
        if let Some(wake_ups) = wake_ups {
            wake_ups.start_after(async {}).await;
        }
        if applied.is_err() || !has_participants {
            if matches!(&applied, Err(CrossNodeStepError::With(it)) if matches!(it.outcome, CommandOutcome::Unknown(_)))
            {
                return applied;
            }
            // No participant has counted the copies, as after a handover. The present coordinators do.
            let coordinator =
                |region: Region| two_phase.core.view.load().coordinator(region.partition);
            for intent in &packed.beyond_majority {
                is_delivered = is_delivered
                    && Box::pin(sloppy::try_deliver(
                        &two_phase.consensus,
                        intent,
                        coordinator,
                        quorum,
                    ))
                    .await;
            }
        }
        is_delivered.then_some(()).ok_or_else(|| {
            CrossNodeStepError::from_result(proposal::unknown_outcome_error(
                &WriteError::Unconfirmed,
            ))
        })
    }

    /// Returns whether the clients of a committed step need not wait until it is applied. Its keys stay locked until then.
    pub(crate) fn may_reply_before_apply(&self, packed: &PackedIntents) -> bool {
        packed.sloppy.is_none()
            && packed
                .fenced
                .chunk_by(|one, next| one.region.db == next.region.db)
                .all(|parts| {
                    may_reply_at_commit(&self.two_phase.core, parts[0].region, self.quorum)
                })
    }

    /// Like [`Self::commit`], but sends the requests at once. The result resolves when the blocked clients are served.
    pub(crate) fn commit_in_background(
        &mut self,
        ready_keys: &[Bytes],
        is_blocking_command: bool,
    ) -> impl Future<Output = ()> + use<> {
        let (actions, wake_ups) = self.take_commit_actions(ready_keys, is_blocking_command);
        let calls = Vec::from_iter(actions.into_iter().map(|(node, action)| {
            send_step_request(&self.two_phase.consensus, node, self.build_request(action))
        }));
        let limit = self.two_phase.core.timeout;
        let applied = async move { drop(timeout(limit, join_all(calls)).await) };
        match wake_ups {
            Some(wake_ups) => wake_ups.start_after(applied).left_future(),
            None => applied.right_future(),
        }
    }

    /// Returns the orders to commit, and the wake-ups that they leave out.
    fn take_commit_actions(
        &mut self,
        ready_keys: &[Bytes],
        blocking: bool,
    ) -> (ParticipantActions, Option<OrderedWakeUps>) {
        let (participants, quorum) = (std::mem::take(&mut self.participants), self.quorum);
        let coordinator = |head: &Bytes| {
            self.coordinators.get(&RowKey::region_of(
                head,
                self.two_phase.replica.partitions(),
            )?)
        };
        let is_awaited = |head: &&Bytes| self.rows.awaited.contains(*head);
        let awaited = ready_keys.iter().filter(is_awaited);
        let awaited = awaited.filter_map(|head| Some((*coordinator(head)?, head.clone())));
        let wake_ups = OrderedWakeUps::of(self.two_phase, awaited.collect(), blocking);
        let action = |node: NodeId| {
            let fed = ready_keys
                .iter()
                .filter(|head| coordinator(head) == Some(&node))
                .filter(|head| wake_ups.is_none() || !is_awaited(head))
                .cloned()
                .collect();
            (
                node,
                Action::Commit {
                    quorum,
                    fed,
                    blocking,
                },
            )
        };
        (participants.into_iter().map(action).collect(), wake_ups)
    }

    fn call_participant(
        &self,
        node: NodeId,
        action: Action,
        deadline: Option<Instant>,
    ) -> impl Future<Output = StepResponse> + use<'a> {
        send_step_request_with_deadline(
            &self.two_phase.consensus,
            node,
            self.build_request(action),
            deadline
                .unwrap_or_else(|| Instant::now() + NESTED_CALL.of(self.two_phase.core.timeout)),
        )
    }

    /// Stores the rows and region states from a participant's response. The draft numbers its writes from each region's last
    /// issued dot; once known, that dot is updated only by a reservation, which `is_dot_reservation` is for all its regions.
    fn record_response(
        &mut self,
        response: StepResponse,
        is_dot_reservation: bool,
    ) -> Result<(), CrossNodeStepError> {
        match response {
            StepResponse::Done => Ok(()),
            StepResponse::Read { regions, found } => {
                for found in &found {
                    match found {
                        Found::Reserved { region, .. } => drop(self.rows.regions.remove(region)),
                        Found::Contended { key, runner } => self
                            .two_phase
                            .predictions
                            .contended_keys
                            .record_report(*key, *runner),
                        _ => {}
                    }
                }
                for (region, (term, dots)) in regions {
                    let known = self
                        .rows
                        .regions
                        .get(&region)
                        .filter(|_| !is_dot_reservation);
                    let last = known.map_or(dots.last, |(_, known)| known.last);
                    self.rows
                        .regions
                        .insert(region, (term, DotSource { last, ..dots }));
                }
                found
                    .into_iter()
                    .for_each(|found| self.rows.add_query_result(found));
                Ok(())
            }
            StepResponse::Contended | StepResponse::Queued => Err(CrossNodeStepError::Contended),
            StepResponse::Failed { outcome, reply } => {
                Err(CrossNodeStepError::from_result(CommandResult {
                    outcome,
                    ..CommandResult::from_reply(reply)
                }))
            }
            _ => Err(CrossNodeStepError::Aborted),
        }
    }

    fn build_request(&self, action: Action) -> StepRequest {
        StepRequest::Participate {
            runner: self.two_phase.core.view.load().me,
            step: self.number,
            action,
        }
    }

    fn release_participants(&mut self) {
        self.two_phase.running.end(self.number);
        for node in std::mem::take(&mut self.participants) {
            drop(send_step_request(
                &self.two_phase.consensus,
                node,
                self.build_request(if self.has_proposed || !self.has_asked_for_dots {
                    Action::Leave
                } else {
                    Action::Confirm
                }),
            ));
        }
    }
}

fn exceeds_majority(core: &Replicator, region: Region, quorum: Quorum) -> bool {
    let owners = core.view.load().ring.owner_count(region);
    core.quorums
        .for_write(region.db, quorum, owners)
        .exceeds_majority(owners)
}

/// Returns whether a client needs no more than the commit. One with `CLIENT TRACKING` waits for its own invalidations.
pub(crate) fn may_reply_at_commit(core: &Replicator, region: Region, quorum: Quorum) -> bool {
    quorum.writer.is_none() && !exceeds_majority(core, region, quorum)
}

impl Drop for TwoPhaseCommit<'_> {
    fn drop(&mut self) {
        self.release_participants();
    }
}

//! Rounds: commands whose keys all have this coordinator, run in order over one draft and committed as one step.

use std::cell::{Cell, LazyCell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use super::Rounds;
use super::on_draft::{RoundMember, answer_to_result, evaluate_round};
use crate::shared::effects::PendingEffects;
use crate::shared::evaluator::KeyFacts;
use crate::shared::hooks::{ReadyKeys, ScriptRows};
use crate::shared::inbox::ReturnAddress;
use crate::shared::load::LoadGuard;
use crate::shared::progress::ProgressGuard;
use crate::shared::trace::{self, Trace, TraceEvent};
use crate::step::consensus::proposal::{self, StepCommandInfo, StepCommitError, StepProposal};
use crate::step::consensus::stuck_locks::RegionsWithStuckLocks;
use crate::step::consensus::{resend, takeover};
use crate::step::entry::{self, KEYS_LOCKED_ERROR, bytes_in_round, needs_stored_rows};
use crate::step::locks::{KeyLockGuard, LockWaiter, QueuedTask, TaskBatch};
use crate::step::stand_ins;
use crate::{CommandResult, MANY_ARGUMENTS, Replicator, StartedCommand, Task};
use redynamo_base::id::{Region, Term};
use redynamo_base::invariant::{check, enforce};
use redynamo_base::metrics;
use redynamo_base::timeouts::replication::{STEP_POLL, URGENT_AFTER};
use redynamo_cluster::ClusterView;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::spec::Handler;
use redynamo_commands::{Answer, CommandError};
use redynamo_model::intent::{IntentPart, KeyId};
use redynamo_model::{Draft, Fault, KeySet};
use redynamo_replica::intent_payload::EvaluatedPart;
use redynamo_replica::{AccessRequest, ExpectedDuration, StepScope};
use redynamo_resp::Reply;

/// A batch of commands that share their key locks and commit as one step.
struct Round {
    guard: KeyLockGuard,
    jobs: Vec<QueuedTask>,
    has_script: bool,
    in_progress: Option<ProgressGuard>,
    /// The time of the last evaluation.
    now_ms: Option<u64>,
}

/// The result of evaluating a round's commands.
struct RoundEvaluation {
    answers: Vec<Answer>,
    terms: BTreeMap<Region, Term>,
    /// The head rows of the collections that were changed.
    heads: Vec<Bytes>,
}

/// Why a draft was dropped.
enum DraftDropReason {
    /// The round's command at this index failed, and its changes cannot be removed from the shared draft.
    Job(usize, CommandError),
    /// A key is locked by another step, or this node has not taken over its region as coordinator.
    Contended,
    /// The command at this index must not use a key that was released while a step on it is undecided.
    InDoubt(usize),
    Fault(Fault),
}

impl From<Fault> for DraftDropReason {
    fn from(fault: Fault) -> DraftDropReason {
        DraftDropReason::Fault(fault)
    }
}

/// Queues a command to run in a round (a batch of commands that commit together) once its keys can be locked.
pub(crate) fn queue_task_for_round(
    rounds: &Arc<Rounds>,
    view: &ClusterView,
    home: Region,
    task: Task,
    load_guard: LoadGuard,
    caller: ReturnAddress,
) {
    let trace = Trace::current();
    let class = (
        task.db,
        view.first_partition_with_same_owners(home.partition),
        task.quorum,
        task.options.one_database,
    );
    let job = QueuedTask {
        class: (trace.is_none() && rounds.script_turns.is_fast_enough_to_batch(&task))
            .then_some(class),
        has_script: task.has_script(),
        needs_stored_rows: needs_stored_rows(&task),
        bytes: bytes_in_round(&task),
        began: Instant::now(),
        is_in_time: false,
        _entered: load_guard,
        failed_reads: rounds.replica.known_damage().failed_reads(),
        keys: task.key_ids().clone(),
        written: Default::default(),
        task,
        home,
        trace,
        caller,
    };
    enqueue_lock_waiter(rounds, LockWaiter::Job(job), false);
}

/// Queues a lock request, at the front if `at_front` is set.
pub(super) fn enqueue_lock_waiter(rounds: &Arc<Rounds>, waiter: LockWaiter, at_front: bool) {
    if rounds
        .locks
        .enqueue_and_try_claim_dispatcher(waiter, at_front)
    {
        rounds
            .core
            .env
            .spawn(Box::pin(grant_locks_and_start_rounds(rounds.clone())));
    }
}

/// Returns jobs to the front of the lock queue.
fn requeue_at_front(
    rounds: &Arc<Rounds>,
    jobs: impl IntoIterator<Item = QueuedTask, IntoIter: DoubleEndedIterator>,
) {
    for mut job in jobs.into_iter().rev() {
        job.class = job
            .class
            .filter(|_| rounds.script_turns.is_fast_enough_to_batch(&job.task));
        job.is_in_time = false;
        enqueue_lock_waiter(rounds, LockWaiter::Job(job), true);
    }
}

/// Grants key locks to queued commands, batching them into rounds, until no lock request is waiting.
async fn grant_locks_and_start_rounds(rounds: Arc<Rounds>) {
    let locks = &rounds.locks;
    let partitions = rounds.replica.partitions();
    let busy = |job: &QueuedTask| {
        rounds
            .core
            .running_scripts
            .busy_error_in(|region| job.keys.iter().any(|key| key.region(partitions) == region))
    };
    loop {
        // Let other ready connections queue their commands first, so that they share a round.
        yield_now().await;
        let now = Instant::now();
        let out_of_reach = RegionsWithStuckLocks::snapshot(&rounds.consensus);
        let is_late = |job: &QueuedTask| {
            now > job.began + STEP_POLL
                && now >= job.task.deadline(&rounds.core, job.began)
                && !out_of_reach
                    .may_extend_lock_wait(job.keys.iter().map(|key| key.region(partitions)))
        };
        let is_urgent = |job: &QueuedTask| now > job.began + URGENT_AFTER.of(rounds.core.timeout);
        let pass =
            locks.grant_queued_requests(is_urgent, |job| is_late(job) || busy(job).is_some());
        for (guard, turn) in pass.turns {
            drop(turn.send(guard));
        }
        for job in pass.expelled {
            let refusal = busy(&job).map_or_else(
                || entry::timeout_error(&job.task, KEYS_LOCKED_ERROR),
                CommandResult::from,
            );
            job.notify_caller_task_ran(StartedCommand::Done(refusal));
        }
        let mut granted = pass.rounds.into_iter().map(Round::new).map(|round| {
            let trace = round.jobs.first().and_then(|job| job.trace.clone());
            Trace::instrument(trace, round.evaluate_and_commit(rounds.clone()))
        });
        // If this task is about to exit, it runs the last round itself, which saves waking a thread.
        let own = (!pass.goes_on).then(|| granted.next_back());
        granted.for_each(|round| rounds.core.env.spawn(round));
        match own {
            Some(Some(round)) => return round.await,
            Some(None) => return,
            None => {}
        }
        let _ = timeout(STEP_POLL, locks.locks_or_queue_changed()).await;
    }
}

impl Round {
    fn new(
        TaskBatch {
            guard,
            jobs,
            has_script,
            ..
        }: TaskBatch,
    ) -> Round {
        Round {
            guard,
            jobs,
            has_script,
            in_progress: None,
            now_ms: None,
        }
    }

    async fn evaluate_and_commit(mut self, rounds: Arc<Rounds>) {
        trace::record_event(TraceEvent::Locked);
        self.in_progress = report_progress_if_large(&rounds.core, &self.jobs);
        let (mut noted, mut turn) = (Vec::new(), None);
        let is_slow = |job: &QueuedTask| !rounds.script_turns.is_fast_enough_to_batch(&job.task);
        if let [job] = &mut self.jobs[..]
            && is_slow(job)
        {
            job.is_in_time = rounds.evaluator.check_deadline(&job.task).is_ok();
            turn = Box::pin(rounds.script_turns.acquire_permit(&rounds.core, job.home)).await;
        } else if self.has_script && self.jobs.iter().any(is_slow) {
            // A script has proved slow while it waited. In a shared round it would run without a permit.
            return requeue_at_front(&rounds, self.jobs);
        }
        while !self.jobs.is_empty() {
            let dropped = match self.run_tasks_on_shared_draft(&rounds, &mut noted) {
                Ok((evaluated, changes)) => {
                    drop(turn);
                    let unused = noted.drain(evaluated.answers.len()..);
                    unused.for_each(|mut noted| rounds.evaluator.discard_effects(&mut noted));
                    requeue_at_front(&rounds, self.jobs.split_off(evaluated.answers.len()));
                    return self.commit(&rounds, evaluated, changes, noted).await;
                }
                Err(dropped) => dropped,
            };
            noted
                .iter_mut()
                .for_each(|noted| rounds.evaluator.discard_effects(noted));
            metrics::STEP_RESTARTS.increment();
            let (at, error) = match dropped {
                DraftDropReason::Job(at, error) => (at, error),
                DraftDropReason::Fault(fault) if self.jobs.len() == 1 => (0, fault.into()),
                // Retry the jobs separately: a single one may fit in memory, or be a deletion, which a full disk still accepts.
                DraftDropReason::Fault(_) => {
                    self.jobs.iter_mut().for_each(|job| job.class = None);
                    return self.requeue_or_reroute_tasks(&rounds);
                }
                DraftDropReason::Contended => return self.requeue_or_reroute_tasks(&rounds),
                DraftDropReason::InDoubt(at) => {
                    let refusal =
                        StartedCommand::Done(CommandResult::too_few_replicas(KEYS_LOCKED_ERROR));
                    self.jobs.remove(at).notify_caller_task_ran(refusal);
                    continue;
                }
            };
            let job = self.jobs.remove(at);
            // The job may need a whole database, which a round cannot lock.
            if error.outcome() == CommandOutcome::NotDone(Obstacle::OtherRegion)
                && job.task.options.any_keys
                && !job.task.is_batch()
            {
                send_across_coordinators(job, self.now_ms);
            } else {
                job.notify_caller_task_ran(StartedCommand::Done(error.into()));
            }
        }
    }

    /// Retries this round's commands. Those whose regions this node still coordinates return to the front of the lock queue; the
    /// others are routed again.
    fn requeue_or_reroute_tasks(self, rounds: &Arc<Rounds>) {
        let mut staying = Vec::new();
        let partitions = rounds.replica.partitions();
        let is_fenced = |key: &KeyId| {
            rounds
                .consensus
                .fences
                .term(key.region(partitions))
                .is_some()
        };
        for job in self.jobs {
            let is_at_home = rounds
                .consensus
                .fences
                .term(job.home)
                .is_some_and(|term| job.may_run_under(term));
            if !is_at_home {
                job.return_for_rerouting();
            } else if job.keys.iter().all(is_fenced) {
                staying.push(job);
            } else {
                send_across_coordinators(job, self.now_ms);
            }
        }
        requeue_at_front(rounds, staying);
    }

    fn run_tasks_on_shared_draft(
        &mut self,
        rounds: &Rounds,
        effects: &mut Vec<PendingEffects>,
    ) -> Result<(RoundEvaluation, Vec<(IntentPart, EvaluatedPart)>), DraftDropReason> {
        let Round {
            guard,
            jobs,
            in_progress,
            now_ms,
            ..
        } = self;
        let replica = &rounds.replica;
        let named: Vec<KeyId> = jobs.iter().flat_map(|job| &job.keys).copied().collect();
        let regions = named.iter().map(|key| key.region(replica.partitions()));
        let keys = LazyCell::new(|| named.iter().map(|key| key.1).collect::<KeySet>());
        let (first, alone) = (&jobs[0].task, jobs.len() == 1);
        let scope = StepScope {
            db: first.db,
            databases: first.selectable_database_count(&rounds.core),
            regions: regions.chain(jobs.iter().map(|job| job.home)).collect(),
            demand: AccessRequest {
                keys: &|| KeySet::clone(&keys),
                length: if alone {
                    first.expected_duration(&rounds.replica)
                } else {
                    ExpectedDuration::Any
                },
                may_refuse: true,
            },
            now: &|| rounds.core.env.now_ms(),
        };
        let prefetched = jobs
            .iter()
            .filter(|_| !alone)
            .filter_map(|job| job.task.spec.keys.single(&job.task.args));
        replica.reader().prefetch_keys(first.db, prefetched, true);
        effects.resize_with(jobs.len(), PendingEffects::default);
        let (used, fencing) = (RefCell::default(), rounds.consensus.fencing());
        let (evaluated, changes) =
            replica
                .evaluator()
                .evaluate_step_to_parts(scope, &used, |draft| {
                    *now_ms = Some(draft.now());
                    draft.editor().set_fencing(fencing);
                    draft
                        .editor()
                        .set_may_be_partitioned(rounds.core.view.load().may_be_partitioned());
                    let answers = evaluate_jobs(rounds, jobs, (draft, effects), &used)?;
                    *in_progress = report_progress_if_large(&rounds.core, jobs);
                    // Read the terms before checking the locks. A takeover locks the keys of undecided steps before it publishes its
                    // term, so in the other order this round could see the new term but miss those locks.
                    let terms = draft
                        .locked_regions()
                        .iter()
                        .map(|region| Some((*region, rounds.consensus.fences.term(*region)?)));
                    let terms: BTreeMap<Region, Term> = terms
                        .collect::<Option<_>>()
                        .ok_or(DraftDropReason::Contended)?;
                    let is_in_place = |job: &QueuedTask| {
                        terms
                            .get(&job.home)
                            .is_some_and(|term| job.may_run_under(*term))
                    };
                    let all: Vec<KeyId> = jobs.iter().flat_map(|job| &job.keys).copied().collect();
                    if !jobs.iter().all(is_in_place) || !guard.try_add_keys(&all) {
                        return Err(DraftDropReason::Contended);
                    }
                    let is_in_doubt = |job: &QueuedTask| {
                        rounds.locks.any_unlocked_while_undecided(&job.keys)
                            && stand_ins::needs_decided_keys(&rounds.core, job.home, &job.task)
                    };
                    if let Some(at) = jobs.iter().position(is_in_doubt) {
                        return Err(DraftDropReason::InDoubt(at));
                    }
                    rounds.consensus.publisher.delete_accessed_expired_keys(
                        draft,
                        &mut effects[0],
                        |region| {
                            rounds
                                .consensus
                                .lost_copies
                                .may_delete_expired(&rounds.core, region)
                        },
                    )?;
                    Ok(RoundEvaluation {
                        answers,
                        terms,
                        heads: draft
                            .working_set()
                            .changed_collection_head_keys()
                            .cloned()
                            .collect(),
                    })
                })?;
        trace::record_event(TraceEvent::Evaluated);
        // `changes` and `terms` are both sorted by region, and cover every region of the draft.
        let parts = changes.into_iter().zip(&evaluated.terms);
        let parts = parts
            .map(|(part, (&region, &term))| {
                let dot = part.changes.last_dot();
                (IntentPart { region, term, dot }, part)
            })
            .collect();
        Ok((evaluated, parts))
    }

    async fn commit(
        mut self,
        rounds: &Arc<Rounds>,
        evaluated: RoundEvaluation,
        changes: Vec<(IntentPart, EvaluatedPart)>,
        mut effects: Vec<PendingEffects>,
    ) {
        let parts: Vec<IntentPart> = changes.iter().map(|(part, _)| *part).collect();
        check!(
            changes
                .iter()
                .flat_map(|(_, part)| &part.changes.keys)
                .all(|changed| {
                    KeyId::of_row(&changed.head).is_some_and(|key| self.guard.may_write(&key))
                }),
            "a step changes a key that it has not locked"
        );
        enforce!(
            self.jobs.iter().all(|job| {
                let mut in_home = parts.iter().filter(|part| part.region == job.home);
                in_home.all(|part| job.may_run_under(part.term))
            }),
            "a forwarded write runs under another term than its attempt names"
        );
        let committed = if changes.is_empty() {
            let terms = Vec::from_iter(evaluated.terms.iter().map(|(at, term)| (*at, *term)));
            takeover::confirm_terms_are_current(&rounds.consensus, &terms)
                .await
                .then_some(None)
                .ok_or(StepCommitError::Aborted)
        } else {
            let (mut replies, mut commands) = (BytesMut::new(), 0);
            let messages = rounds.consensus.publisher.take_messages_for_intent(
                &mut effects,
                &mut replies,
                &|| rounds.consensus.next_step_or_attempt_id(),
            );
            for (job, answer) in self.jobs.iter().zip(&evaluated.answers) {
                resend::append_recoverable_reply(&job.task, answer, &mut replies);
                commands += match answer {
                    Ok(Reply::Array(all)) if job.task.is_batch() => all.len(),
                    _ => 1,
                };
            }
            let contents = StepCommandInfo {
                commands,
                writer: self.jobs[0].task.quorum.writer,
                is_divisible: self.can_split_by_owners(rounds, &parts),
            };
            proposal::replicate_and_apply_step(
                &rounds.consensus,
                changes,
                (replies.freeze(), messages),
                contents,
                self.jobs[0].task.quorum,
            )
            .await
            .map(Some)
        };
        let failure = match committed {
            Ok(proposal) => {
                for (job, effects) in self.jobs.iter_mut().zip(&mut effects) {
                    job.written = std::mem::take(&mut effects.script_partitions);
                }
                effects
                    .into_iter()
                    .for_each(|effects| rounds.consensus.publisher.publish_effects(effects));
                return self
                    .await_quorum_and_reply(rounds, evaluated, &parts, proposal)
                    .await;
            }
            Err(failure) => failure,
        };
        effects
            .iter_mut()
            .for_each(|effects| rounds.evaluator.discard_effects(effects));
        for job in self.jobs {
            match (&failure, job.task.spec.in_step()) {
                (StepCommitError::Aborted, _) | (_, Handler::Read(_)) => job.return_for_rerouting(),
                (StepCommitError::Fault(fault), _) => job.notify_caller_task_ran(
                    StartedCommand::Done(CommandError::from(fault.clone()).into()),
                ),
                (StepCommitError::Unknown(why), _) => job.notify_caller_task_ran(
                    StartedCommand::Done(proposal::unknown_outcome_error(why)),
                ),
            }
        }
    }

    /// Returns whether the round's parts have different owners although no command's keys have, as in a pipeline of `SET`s.
    fn can_split_by_owners(&self, rounds: &Rounds, parts: &[IntentPart]) -> bool {
        let view = rounds.core.view.load();
        let mut jobs = self.jobs.iter();
        !entry::are_all_equal(parts.iter().map(|part| view.owner_set_key(part.region)))
            && jobs.all(|job| {
                entry::is_divisible(&rounds.core, &job.task, Some(&job.keys), |it| {
                    view.owner_set_key(it)
                })
            })
    }

    /// Releases the locks of a committed round, waits for the write quorum, and replies to the round's commands.
    async fn await_quorum_and_reply(
        self,
        rounds: &Arc<Rounds>,
        evaluated: RoundEvaluation,
        parts: &[IntentPart],
        proposal: Option<StepProposal>,
    ) {
        let Round { guard, jobs, .. } = self;
        drop(guard);
        metrics::LOCAL_STEPS.add(jobs.len() as u64);
        let copies = match proposal {
            Some(proposal) => proposal.await_quorum(jobs[0].task.quorum).await,
            None => Ok([rounds.core.view.load().me].into_iter().collect()),
        };
        let partitions = rounds.replica.partitions();
        for (mut job, answer) in jobs.into_iter().zip(evaluated.answers) {
            let writes = answer.is_ok() && matches!(job.task.spec.in_step(), Handler::Write(_));
            let mut finished = answer_to_result(&job.task, answer);
            if !writes {
                job.notify_caller_task_ran(StartedCommand::Done(finished));
                continue;
            }
            job.written
                .add(job.keys.iter().map(|key| key.region(partitions).partition));
            finished.wrote = job
                .written
                .select(parts.iter().map(|it| (it.region, it.dot)));
            let finished = match &copies {
                Ok(nodes) if job.task.quorum.report => {
                    let owners = rounds.core.view.load().ring.owner_count(job.home);
                    let need = rounds.core.quorums.for_write_task(&job.task, owners);
                    rounds.core.with_quorum_report(
                        finished,
                        job.home,
                        need.replicas,
                        nodes.iter().copied(),
                    )
                }
                Ok(_) => finished,
                Err(why) => proposal::unknown_outcome_error(why),
            };
            let mut started = StartedCommand::Done(finished);
            if rounds.waiters.has_blocked_clients() {
                // Select the changed keys whose blocked clients this command must wake. A single-key command selects only its own
                // key. A script may use keys that it does not declare, so it selects all that the round changed, as does a
                // multi-key command.
                let is_own = |head: &&Bytes| {
                    job.keys.len() != 1
                        || job.has_script
                        || KeyId::of_row(head).as_ref() == job.keys.first()
                };
                let heads = evaluated.heads.iter().filter(is_own).cloned().collect();
                let (fed, is_blocking) = (
                    ReadyKeys::Heads(job.task.rows_that_may_unblock_clients(heads)),
                    job.task.spec.waits.is_some(),
                );
                started = rounds.waiters.clone().delay_reply_for_blocked_clients(
                    fed,
                    is_blocking,
                    started,
                );
            }
            job.notify_caller_task_ran(started);
        }
    }
}

/// Routes a job again, as one that no round can run.
fn send_across_coordinators(mut job: QueuedTask, evaluated_at_ms: Option<u64>) {
    let state = job.task.step_state_mut();
    (state.spans, state.evaluated_at_ms) = (true, evaluated_at_ms);
    job.return_for_rerouting();
}

/// Reports a job with very many keys as a large operation, so that other nodes extend their timeouts.
fn report_progress_if_large(core: &Replicator, jobs: &[QueuedTask]) -> Option<ProgressGuard> {
    let large = jobs.iter().find(|job| job.keys.len() >= MANY_ARGUMENTS)?;
    Some(core.begin_large_operation(large.home))
}

/// A queued command, and the keys that the draft has accessed since the command before it.
struct RunningJob<'a> {
    rounds: &'a Rounds,
    job: &'a mut QueuedTask,
    accessed_keys: &'a RefCell<Vec<KeyId>>,
}

impl RoundMember for RunningJob<'_> {
    fn task(&self) -> &Task {
        &self.job.task
    }

    fn admit(&self) -> Result<(), CommandError> {
        if self.job.is_in_time {
            return Ok(());
        }
        self.rounds.evaluator.check_deadline(&self.job.task)
    }

    /// Moves the keys that the command has accessed to those that it must lock.
    fn has_run(self) {
        let (keys, mut accessed) = (&mut self.job.keys, self.accessed_keys.borrow_mut());
        if !accessed.is_empty() && accessed[..] != keys[..] {
            keys.extend(accessed.iter());
            keys.sort_unstable();
            keys.dedup();
        }
        accessed.clear();
    }
}

fn evaluate_jobs(
    rounds: &Rounds,
    jobs: &mut [QueuedTask],
    shared: (&mut Draft, &mut [PendingEffects]),
    accessed_keys: &RefCell<Vec<KeyId>>,
) -> Result<Vec<Answer>, DraftDropReason> {
    let is_awaited = |db, key: &Bytes| rounds.waiters.is_awaited(db, key);
    let lacked_term = Cell::new(false);
    let has_term = |region| {
        let has_term = rounds.consensus.fences.term(region).is_some();
        lacked_term.set(lacked_term.get() || !has_term);
        has_term
    };
    let may_end_batch =
        rounds.waiters.has_blocked_clients() && jobs.iter().any(|it| it.task.is_batch());
    let facts = KeyFacts {
        digest_offset: &|head| rounds.key_watcher.watch_digest_offset(head),
        is_awaited: may_end_batch.then_some(&is_awaited),
        has_missing_rows: false,
        script_rows: ScriptRows::InRound {
            has_term: &has_term,
        },
    };
    let mut answers = Vec::with_capacity(jobs.len());
    let members = jobs.iter_mut().map(|job| RunningJob {
        rounds,
        job,
        accessed_keys,
    });
    let evaluated = evaluate_round(rounds, members, shared, &facts, &mut answers);
    if lacked_term.get() {
        return Err(DraftDropReason::Contended);
    }
    evaluated.map_err(|error| DraftDropReason::Job(answers.len(), error))?;
    Ok(answers)
}

//! Runs a command, transaction or script over any keys and databases as one step on a single node. See rule 16 (one step).

mod rounds;

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

pub(super) use self::rounds::SingleNodeRounds;
use super::{Router, key_by_key};
use crate::shared::effects::{PendingEffects, WriterScope};
use crate::shared::hooks::ReadyKeys;
use crate::shared::inbox::Recipient;
use crate::shared::script_call;
use crate::shared::trace::{self, TraceEvent};
use crate::step::rounds::on_draft::evaluate_round;
use crate::{CommandResult, StartedCommand, Task};
use redynamo_base::id::Region;
use redynamo_base::memory::HEADROOM;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::spec::{Handler, ReadFn};
use redynamo_commands::{Answer, CommandError};
use redynamo_model::{Draft, Fault, KeySet};
use redynamo_replica::{AccessRequest, ExpectedDuration, StepCommit, StepScope};
use redynamo_resp::Reply;

/// The maximum number of keys to prefetch. More rows would be evicted from the CPU cache before use.
const MAX_PREFETCHED_KEYS: usize = 256;

/// Why a step has changed nothing, and the index of the task that caused it, if one did.
struct StepFailure(CommandError, Option<usize>);

impl From<Fault> for StepFailure {
    fn from(fault: Fault) -> StepFailure {
        StepFailure(fault.into(), None)
    }
}

/// Submits a task that names keys in `regions`.
pub(super) fn submit_task(
    router: &Arc<Router>,
    regions: BTreeSet<Region>,
    task: Task,
    caller: Recipient,
) -> Option<StartedCommand> {
    let now = router.env.now_ms();
    // Record key accesses for eviction. Scripts record their own as they run.
    for (db, call) in task.calls() {
        if !script_call::is_eval(call.spec) {
            router.record_key_access(db, &call, now);
        }
    }
    if task.is_plain_command() {
        let tokens = task.key_ids().iter().map(|it| it.1);
        let keys = tokens.zip(task.as_call().keys().map(|key| &key[..]));
        let keys = SmallVec::<_, 32>::from_iter(keys.take(MAX_PREFETCHED_KEYS));
        let writes = matches!(task.spec.in_step(), Handler::Write(_));
        router
            .replica
            .reader()
            .prefetch_keys_with_tokens(task.db, &keys, writes);
    } else if rounds::should_join(router, &task) {
        rounds::join(router, regions, task, caller.address());
        return None;
    }
    Some(run_alone(router, regions, task))
}

fn run_alone(router: &Arc<Router>, regions: BTreeSet<Region>, task: Task) -> StartedCommand {
    if let Some(first) = regions.first() {
        trace::record_event(TraceEvent::Coordinates(first.partition));
    }
    let had_failed = router.replica.committer().has_failed();
    let ran = match task.spec.in_step() {
        Handler::Write(_) => match run_writes(router, regions, slice::from_ref(&task)) {
            Ok(mut started) => started.pop().ok_or(Fault::Stopped.into()),
            Err(StepFailure(error, _)) => Err(error),
        },
        Handler::Read(read) => run_read(router, regions, &task, read)
            .map(|reply| router.reply_once_stored(reply.into(), None, had_failed)),
        _ => Err(Obstacle::OtherRegion.into()),
    };
    match ran {
        Err(error) if key_by_key::may_succeed_key_by_key(&task, error.outcome()) => {
            router.start_key_by_key(task)
        }
        Err(CommandError::Fault(Fault::Stopped)) => router.start(task),
        Err(error) => router.reply_once_stored(error.into(), None, had_failed),
        Ok(started) => started,
    }
}

/// Calls `run` with what a step of `tasks` declares.
#[inline]
fn with_scope<T>(
    router: &Router,
    regions: BTreeSet<Region>,
    tasks: &[Task],
    run: impl FnOnce(StepScope) -> T,
) -> T {
    let keys = LazyCell::new(|| {
        let mut keys = tasks[0].key_set();
        tasks[1..]
            .iter()
            .for_each(|it| keys.union_with(&it.key_set()));
        keys
    });
    run(StepScope {
        db: tasks[0].db,
        databases: tasks[0].selectable_database_count(router),
        regions,
        demand: AccessRequest {
            keys: &|| KeySet::clone(&keys),
            length: match tasks {
                [task] => task.expected_duration(&router.replica),
                _ => ExpectedDuration::Any,
            },
            may_refuse: true,
        },
        now: &|| router.env.now_ms(),
    })
}

fn run_read(router: &Router, regions: BTreeSet<Region>, task: &Task, read: ReadFn) -> Answer {
    let (publisher, mut misses) = (&router.publisher, Vec::new());
    let reply = with_scope(router, regions, slice::from_ref(task), |scope| {
        router
            .replica
            .evaluator()
            .run_read_only_step(scope, |view| {
                misses = publisher.key_miss_events(task, view);
                task.run_read(read, &router.site, view)
            })
    })?;
    publisher.publish_keyspace_events(misses);
    trace::record_event(TraceEvent::Evaluated);
    // Check that the reply fits under `maxmemory`. So far it shares its values with the cache, but encoding it will copy them.
    if HEADROOM.is_limited() {
        HEADROOM.check(reply.memory())?;
    }
    Ok(reply)
}

/// Runs tasks in order over a draft. Returns fewer replies if they are slow, but at least one.
fn evaluate_writes(
    router: &Router,
    tasks: &[Task],
    draft: &mut Draft,
    effects: &mut [PendingEffects],
) -> Result<SmallVec<Reply, 1>, StepFailure> {
    let mut answers = SmallVec::<Answer, 1>::new();
    let evaluated = router.evaluator.with_local_facts(|facts| {
        evaluate_round(
            router.steps.rounds(),
            tasks.iter(),
            (draft, effects),
            facts,
            &mut answers,
        )
    });
    evaluated.map_err(|error| StepFailure(error, Some(answers.len())))?;
    Ok(answers
        .into_iter()
        .map(|it| it.unwrap_or_else(CommandError::into_reply))
        .collect())
}

/// Commits the first tasks, usually all, as one step.
fn run_writes(
    router: &Arc<Router>,
    regions: BTreeSet<Region>,
    tasks: &[Task],
) -> Result<SmallVec<StartedCommand, 1>, StepFailure> {
    let mut effects = SmallVec::<_, 1>::from_iter(tasks.iter().map(|_| PendingEffects::default()));
    let discard = |all: &mut [PendingEffects]| {
        all.iter_mut()
            .for_each(|it| router.evaluator.discard_effects(it))
    };
    let (had_failed, mut turn) = (router.replica.committer().has_failed(), None);
    let writer = tasks[0].quorum.writer.map(WriterScope::enter);
    let done = with_scope(router, regions, tasks, |scope| {
        router
            .replica
            .evaluator()
            .run_and_commit_step(scope, |draft| {
                trace::record_event(TraceEvent::Locked);
                // The step may have been restarted.
                drop(turn.take());
                discard(&mut effects[1..]);
                let replies = evaluate_writes(router, tasks, draft, &mut effects);
                // Abort if an export is taking its snapshot: it may have copied some regions already, and would get half the step.
                if router.write_gate().is_closed() {
                    return Err(Fault::Stopped.into());
                }
                replies.map(|replies| {
                    effects[0].expired = draft.count_overwritten_expired_keys();
                    let publishing = effects.iter().find(|it| it.has_messages());
                    turn = publishing.and_then(|it| router.evaluator.lock_publish_order(it));
                    (
                        replies,
                        Vec::from_iter(draft.working_set().changed_collection_head_keys().cloned()),
                    )
                })
            })
    });
    drop(writer);
    let ((replies, changed), commit) = done.inspect_err(|_| discard(&mut effects))?;
    effects
        .into_iter()
        .for_each(|it| router.publisher.publish_effects(it));
    drop(turn);
    let finish = |(task, reply)| match commit {
        Some(commit) => reply_after_commit(router, task, reply, commit, &changed),
        None => router.reply_once_stored(CommandResult::completed(reply, None), None, had_failed),
    };
    Ok(tasks.iter().zip(replies).map(finish).collect())
}

/// Holds a reply back until its step is stored, and the clients that are blocked on the `changed` keys are served.
fn reply_after_commit(
    router: &Arc<Router>,
    task: &Task,
    reply: Reply,
    commit: StepCommit,
    changed: &[Bytes],
) -> StartedCommand {
    trace::record_event(TraceEvent::Replicates(0));
    let started = StartedCommand::Committed(
        CommandResult::completed(reply, Some(commit.last)),
        commit.ticket,
    );
    if !router.waiters.has_blocked_clients() {
        return started;
    }
    let fed = ReadyKeys::Heads(task.rows_that_may_unblock_clients(changed.to_vec()));
    let waiters = router.waiters.clone();
    let started = waiters.delay_reply_for_blocked_clients(fed, task.spec.waits.is_some(), started);
    if !commit.has_flushed {
        return started;
    }
    let router = router.clone();
    StartedCommand::Later(Box::pin(async move {
        // Wake the clients that are blocked on a deleted consumer group.
        router.waiters.clone().recheck_blocked_keys().await;
        router.await_finished(started).await
    }))
}

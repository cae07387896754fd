//! Runs a command, transaction or script over any keys and databases as one step on a single node. See rule 16 (one step).

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Router, key_by_key};
use crate::base::id::Region;
use crate::commands::CommandError;
use crate::commands::core::outcome::Obstacle;
use crate::commands::core::spec::Handler;
use crate::memory::HEADROOM;
use crate::model::{Fault, KeySet};
use crate::replica::{AccessRequest, StepScope};
use crate::replication::shared::effects::{PendingEffects, WriterScope};
use crate::replication::shared::hooks::ReadyKeys;
use crate::replication::shared::script_call;
use crate::replication::shared::trace::{self, TraceEvent};
use crate::replication::{CommandResult, StartedCommand, Task};

/// The maximum number of keys to prefetch. More rows would be evicted from the CPU cache before use.
const MAX_PREFETCHED_KEYS: usize = 256;

/// Starts a task that names keys in `regions`.
pub(super) fn start_task(
    router: &Arc<Router>,
    regions: BTreeSet<Region>,
    task: Task,
) -> StartedCommand {
    let now = router.env.now_ms();
    // Record key accesses for eviction. Scripts record their own as they run.
    for (db, call) in task.calls() {
        if !script_call::is_eval(call.spec) {
            router.record_key_access(db, &call, now);
        }
    }
    if task.is_plain_command() {
        let reader = router.replica.reader();
        reader.prefetch_keys_for_write(task.db, task.as_call().keys().take(MAX_PREFETCHED_KEYS));
    }
    let had_failed = router.replica.committer().has_failed();
    let ran = {
        let keys = LazyCell::new(|| task.key_set());
        let scope = StepScope {
            db: task.db,
            databases: task.selectable_database_count(router),
            regions,
            demand: AccessRequest {
                keys: &|| KeySet::clone(&keys),
                length: task.expected_duration(&router.replica),
                may_refuse: true,
            },
            now: &|| router.env.now_ms(),
        };
        run_atomic_step(router, &task, scope)
    };
    match ran {
        Err(error) if key_by_key::may_succeed_key_by_key(&task, error.outcome()) => {
            router.start_key_by_key(task)
        }
        Err(CommandError::Fault(Fault::Stopped)) => router.start(task),
        Err(error) => router.reply_once_stored(error.into(), None, had_failed),
        Ok(StartedCommand::Done(finished)) => router.reply_once_stored(finished, None, had_failed),
        Ok(started) => started,
    }
}

fn run_atomic_step(
    router: &Arc<Router>,
    task: &Task,
    scope: StepScope,
) -> Result<StartedCommand, CommandError> {
    if let Some(first) = scope.regions.first() {
        trace::record_event(TraceEvent::Coordinates(first.partition));
    }
    match task.spec.in_step() {
        Handler::Write(_) => run_atomic_write_step(router, task, scope),
        Handler::Read(read) => {
            let (publisher, mut misses) = (&router.publisher, Vec::new());
            let reply = router
                .replica
                .evaluator()
                .run_read_only_step(scope, |view| {
                    misses = publisher.key_miss_events(task, view);
                    read(&task.as_call(), view)
                })?;
            publisher.publish_keyspace_events(misses);
            trace::record_event(TraceEvent::Evaluated);
            // Check that the reply fits under `maxmemory`. So far it shares its values with the cache, but encoding it will
            // copy them.
            if HEADROOM.is_limited() {
                HEADROOM.check(reply.memory())?;
            }
            Ok(StartedCommand::Done(reply.into()))
        }
        _ => Err(Obstacle::OtherRegion.into()),
    }
}

fn run_atomic_write_step(
    router: &Arc<Router>,
    task: &Task,

    scope: StepScope,
) -> Result<StartedCommand, CommandError> {
    let (mut noted, mut turn) = (PendingEffects::default(), None);
    let writer = task.quorum.writer.map(WriterScope::enter);
    let done = router
        .replica
        .evaluator()
        .run_and_commit_step(scope, |draft| {
            trace::record_event(TraceEvent::Locked);
            drop(turn.take());
            let reply = router.evaluator.run_write(task, draft, &mut noted);
            // Abort if an export is taking its snapshot: it may have copied some regions already, and would get half the step.
            if router.write_gate().is_closed() {
                return Err(Fault::Stopped.into());
            }
            reply.map(|reply| {
                turn = router.evaluator.lock_publish_order(&noted);
                let changed =
                    Vec::from_iter(draft.working_set().changed_collection_head_keys().cloned());
                (reply, changed)
            })
        });
    drop(writer);
    let ((reply, changed), commit) =
        done.inspect_err(|_| router.evaluator.discard_effects(&mut noted))?;
    router.publisher.publish_effects(noted);
    drop(turn);
    let Some(commit) = commit else {
        return Ok(StartedCommand::Done(CommandResult::completed(reply, None)));
    };
    trace::record_event(TraceEvent::Replicates(0));
    let started = StartedCommand::Committed(
        CommandResult::completed(reply, Some(commit.last)),
        commit.ticket,
    );
    if !router.waiters.has_blocked_clients() {
        return Ok(started);
    }
    let fed = ReadyKeys::Heads(task.rows_that_may_unblock_clients(changed));
    let waiters = router.waiters.clone();
    let started = waiters.delay_reply_for_blocked_clients(fed, task.spec.waits.is_some(), started);
    if !commit.has_flushed {
        return Ok(started);
    }
    let router = router.clone();
    Ok(StartedCommand::Later(Box::pin(async move {
        // Wake the clients that are blocked on a deleted consumer group.
        router.waiters.clone().recheck_blocked_keys().await;
        router.await_finished(started).await
    })))
}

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
use crate::replication::{Finished, Started, Task};

/// The maximum number of keys to prefetch. More rows would be evicted from the CPU cache before use.
const MAX_PREFETCHED_KEYS: usize = 256;

/// Starts a task that names keys in `regions`.
pub(super) fn start(router: &Arc<Router>, regions: BTreeSet<Region>, task: Task) -> Started {
    let now = router.env.now_ms();
    // Record key accesses for eviction. Scripts record their own as they run.
    for (db, call) in task.calls() {
        if !script_call::is_eval(call.spec) {
            router.record_key_access(db, &call, now);
        }
    }
    if task.is_command() {
        let reader = router.replica.reader();
        reader.prefetch(task.db, task.call().keys().take(MAX_PREFETCHED_KEYS));
    }
    let had_failed = router.replica.committer().has_failed();
    let ran = {
        let keys = LazyCell::new(|| task.key_set());
        let scope = StepScope {
            db: task.db,
            databases: task.reachable_databases(router),
            regions,
            demand: AccessRequest {
                keys: &|| KeySet::clone(&keys),
                length: task.expected_duration(&router.replica),
                may_refuse: true,
            },
            now: &|| router.env.now_ms(),
        };
        run_step(router, &task, scope)
    };
    match ran {
        Err(error) if key_by_key::may_succeed_key_by_key(&task, error.outcome()) => {
            router.start_key_by_key(task)
        }
        Err(CommandError::Fault(Fault::Stopped)) => router.start(task),
        Err(error) => router.reply_once_stored(error.into(), None, had_failed),
        Ok(Started::Done(finished)) => router.reply_once_stored(finished, None, had_failed),
        Ok(started) => started,
    }
}

fn run_step(router: &Arc<Router>, task: &Task, scope: StepScope) -> Result<Started, CommandError> {
    if let Some(first) = scope.regions.first() {
        trace::note(TraceEvent::Coordinates(first.partition));
    }
    match task.spec.in_step() {
        Handler::Write(_) => write_step(router, task, scope),
        Handler::Read(read) => {
            let (publisher, mut misses) = (&router.publisher, Vec::new());
            let reply = router.replica.evaluator().view_step(scope, |view| {
                misses = publisher.key_miss_events(task, view);
                read(&task.call(), view)
            })?;
            publisher.notify(misses);
            trace::note(TraceEvent::Evaluated);
            // Check that the reply fits under `maxmemory`. So far it shares its values with the cache, but encoding it will
            // copy them.
            if HEADROOM.is_limited() {
                HEADROOM.check(reply.memory())?;
            }
            Ok(Started::Done(reply.into()))
        }
        _ => Err(Obstacle::OtherRegion.into()),
    }
}

fn write_step(
    router: &Arc<Router>,
    task: &Task,

    scope: StepScope,
) -> Result<Started, CommandError> {
    let (mut noted, mut turn) = (PendingEffects::default(), None);
    let writer = task.quorum.writer.map(WriterScope::enter);
    let done = router.replica.evaluator().update_step(scope, |draft| {
        trace::note(TraceEvent::Locked);
        drop(turn.take());
        let reply = router.evaluator.run_write(task, draft, &mut noted);
        // Abort if an export is taking its snapshot: it may have copied some regions already, and would get half the step.
        if router.gate().is_closed() {
            return Err(Fault::Stopped.into());
        }
        reply.map(|reply| {
            turn = router.evaluator.lock_publish_order(&noted);
            let changed = Vec::from_iter(draft.working_set().changed_collections().cloned());
            (reply, changed)
        })
    });
    drop(writer);
    let ((reply, changed), commit) = done.inspect_err(|_| router.evaluator.discard(&mut noted))?;
    router.publisher.publish_effects(noted);
    drop(turn);
    let Some(commit) = commit else {
        return Ok(Started::Done(Finished::done(reply, None)));
    };
    trace::note(TraceEvent::Replicates(0));
    let started = Started::Committed(Finished::done(reply, Some(commit.last)), commit.ticket);
    if !router.waiters.any() {
        return Ok(started);
    }
    let fed = ReadyKeys::Heads(task.ready_heads(changed));
    let waiters = router.waiters.clone();
    let started = waiters.serve_before_reply(fed, task.spec.waits.is_some(), started);
    if !commit.has_flushed {
        return Ok(started);
    }
    let router = router.clone();
    Ok(Started::Later(Box::pin(async move {
        // Wake the clients that are blocked on a deleted consumer group.
        router.waiters.clone().recheck().await;
        router.await_finished(started).await
    })))
}

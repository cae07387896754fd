//! When a cluster shrinks to one node, writes stop using key locks. Commands first wait for the steps
//! that were still open (leftovers), whose deltas assume unchanged rows. See rule 16 (one step).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::StepEngine;
use super::entry::{self, LOCKED};
use super::is_overdue;
use super::locks::KeyIds;
use crate::base::id::{Db, Region};
use crate::cluster::ClusterView;
use crate::model::intent::Intent;
use crate::replication::scripts::{script, transaction};
use crate::replication::{Started, StepRouter, Task};

/// Returns whether steps may still be unfinished although the cluster has shrunk to this node.
#[inline]
fn may_exist(steps: &StepEngine, view: &ClusterView) -> bool {
    view.is_sole_everywhere() && steps.may_have_leftovers.load(Ordering::SeqCst)
}

/// Returns whether a task must wait for a step that was still running when the cluster shrank to this node.
#[inline]
pub(crate) fn hold_up(steps: &StepEngine, view: &ClusterView, task: &Task) -> bool {
    may_exist(steps, view) && concern_task(steps, task)
}

/// Returns whether `region` may still be changed by a step that was open when the cluster shrank to this node.
pub(crate) fn are_in(steps: &StepEngine, view: &ClusterView, region: Region) -> bool {
    may_exist(steps, view)
        && (concern(steps, |it| it == region) || steps.locks.has_doubts_in(region))
}

/// Starts a task once it is no longer [blocked](hold_up) by steps that were still running when atomic steps were disabled.
pub fn wait(
    steps: &StepRouter<'_>,
    task: Task,
    start: impl FnOnce(Task) -> Started + Send + 'static,
) -> Started {
    let deadline = task.deadline(&steps.core, Instant::now());
    let steps = steps.owned();
    Started::Later(Box::pin(async move {
        let is_blocked = || hold_up(&steps, &steps.core.view.load(), &task);
        let is_late = || is_overdue(&steps.core, deadline);
        let locks = &steps.locks;
        if !locks.wait_while(is_blocked, is_late).await {
            return entry::timed_out(&task, LOCKED);
        }
        steps.core.finish(start(task)).await
    }))
}

fn concern_task(steps: &StepEngine, task: &Task) -> bool {
    let (locks, partitions) = (&steps.locks, steps.replica.partitions());
    if script::is(task.spec) || transaction::has_scripts(task) || transaction::uses_all_keys(task) {
        return concern(steps, |_| true) || locks.is_in_use();
    }
    let keys: KeyIds = entry::key_ids(task);
    concern(steps, |region| {
        keys.iter().any(|key| key.region(partitions) == region)
    }) || locks.is_busy(|| keys)
}

/// Returns whether commands must wait for a step that was left unfinished when steps were disabled. That is so if any step holds
/// key locks, or if a region selected by `is_meant` has an intent whose keys are not yet locked. Clears `may_have_leftovers` once
/// no unfinished step remains.
fn concern(steps: &StepEngine, is_meant: impl Fn(Region) -> bool) -> bool {
    // Read the locks before the intents. A step appears in those before it releases its locks, so the opposite order
    // could miss it.
    let (is_running, has_locks) = (steps.locks.has_holders(), steps.locks.is_in_use());
    let mut intents = steps.replica.intents().all();
    intents.retain(|intent| intent.id.is_fenced());
    if !has_locks && intents.is_empty() {
        steps.may_have_leftovers.store(false, Ordering::SeqCst);
    }
    let is_open = |intent: &Arc<Intent>| {
        !steps.awaits(intent) && intent.parts().any(|part| is_meant(part.region))
    };
    is_running || intents.iter().any(is_open)
}

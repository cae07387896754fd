//! When a cluster shrinks to one node, writes stop using key locks. Commands first wait for the steps
//! that were still open (leftovers), whose deltas assume unchanged rows. See rule 16 (one step).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::entry;
use super::locks::KeyIds;
use super::{StepEngine, is_overdue};
use crate::Task;
use redynamo_base::id::Region;
use redynamo_cluster::ClusterView;
use redynamo_model::intent::Intent;

/// Returns whether steps may still be unfinished although the cluster has shrunk to this node.
#[inline]
fn may_have_unfinished_steps(steps: &StepEngine, view: &ClusterView) -> bool {
    view.is_sole_member_and_owner() && steps.may_have_leftovers.load(Ordering::SeqCst)
}

/// Returns whether a task must wait for a step that was still running when the cluster shrank to this node.
#[inline]
pub(crate) fn must_await_unfinished_steps(
    steps: &StepEngine,
    view: &ClusterView,
    task: &Task,
) -> bool {
    may_have_unfinished_steps(steps, view) && unfinished_steps_block_task(steps, task)
}

/// Returns whether `region` may still be changed by a step that was open when the cluster shrank to this node.
pub(crate) fn has_unfinished_step_in(
    steps: &StepEngine,
    view: &ClusterView,
    region: Region,
) -> bool {
    may_have_unfinished_steps(steps, view)
        && (unfinished_steps_block_regions(steps, |it| it == region)
            || steps.locks.has_undecided_intent_locks(region))
}

/// Waits until a task is no longer [held up](must_wait). Returns false if its time is up first.
pub(crate) async fn try_await_unfinished_steps(steps: &StepEngine, task: &Task) -> bool {
    let deadline = task.deadline(&steps.core, Instant::now());
    let is_blocked = || must_await_unfinished_steps(steps, &steps.core.view.load(), task);
    let is_late = || is_overdue(&steps.core, deadline);
    steps
        .locks
        .try_wait_until_unblocked(is_blocked, is_late)
        .await
}

fn unfinished_steps_block_task(steps: &StepEngine, task: &Task) -> bool {
    let (locks, partitions) = (&steps.locks, steps.replica.partitions());
    if task.has_script() || task.operates_on_whole_database() {
        return unfinished_steps_block_regions(steps, |_| true) || locks.has_locks_or_waiters();
    }
    let keys: KeyIds = entry::key_ids(task);
    unfinished_steps_block_regions(steps, |region| {
        keys.iter().any(|key| key.region(partitions) == region)
    }) || locks.has_writer_or_waiter(&keys)
}

/// Returns whether commands must wait for a step that was left unfinished when steps were disabled. That is so if any step holds
/// key locks, or if a region selected by `region_filter` has an intent whose keys are not yet locked. Clears `may_have_leftovers`
/// once no unfinished step remains.
fn unfinished_steps_block_regions(
    steps: &StepEngine,
    region_filter: impl Fn(Region) -> bool,
) -> bool {
    // Read the locks before the intents. A step appears in those before it releases its locks, so the opposite order
    // could miss it.
    let (is_running, has_locks) = (
        steps.locks.has_holders(),
        steps.locks.has_locks_or_waiters(),
    );
    let mut intents = steps.replica.intents().all();
    intents.retain(|intent| intent.id.needs_majority());
    if !has_locks && intents.is_empty() {
        steps.may_have_leftovers.store(false, Ordering::SeqCst);
    }
    let is_open = |intent: &Arc<Intent>| {
        !steps.awaits_outcome_of(intent) && intent.parts().any(|part| region_filter(part.region))
    };
    is_running || intents.iter().any(is_open)
}

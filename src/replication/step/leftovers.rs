//! When a cluster shrinks to one node, writes stop using key locks. Commands first wait for the steps
//! that were still open (leftovers), whose deltas assume unchanged rows. See rule 16 (one step).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::entry::{self, LOCKED};
use super::locks::KeyIds;
use super::{StepEngine, is_overdue};
use crate::base::id::{Db, Region};
use crate::cluster::ClusterView;
use crate::model::intent::Intent;
use crate::replication::shared::transaction;
use crate::replication::{Started, Task};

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

/// Waits until a task is no longer [held up](hold_up). Returns false if its time is up first.
pub(crate) async fn wait(steps: &StepEngine, task: &Task) -> bool {
    let deadline = task.deadline(&steps.core, Instant::now());
    let is_blocked = || hold_up(steps, &steps.core.view.load(), task);
    steps
        .locks
        .wait_while(is_blocked, || is_overdue(&steps.core, deadline))
        .await
}

fn concern_task(steps: &StepEngine, task: &Task) -> bool {
    let (locks, partitions) = (&steps.locks, steps.replica.partitions());
    if task.has_script() || task.uses_all_keys() {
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

//! When a cluster shrinks to one node, writes stop using key locks. Commands first wait for the steps
//! that were still open (leftovers), whose deltas assume unchanged rows. See rule 16 (one step).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::Consensus;
use crate::Task;
use crate::step::locks::KeyIds;
use redynamo_base::id::Region;
use redynamo_cluster::ClusterView;
use redynamo_model::intent::Intent;

/// Returns whether steps may still be unfinished although the cluster has shrunk to this node.
#[inline]
fn may_have_unfinished_steps(consensus: &Consensus, view: &ClusterView) -> bool {
    view.is_sole_member_and_owner() && consensus.may_have_leftovers.load(Ordering::SeqCst)
}

/// Returns whether a task must wait for a step that was still running when the cluster shrank to this node.
#[inline]
pub(crate) fn must_await_unfinished_steps(
    consensus: &Consensus,
    view: &ClusterView,
    task: &Task,
) -> bool {
    may_have_unfinished_steps(consensus, view) && unfinished_steps_block_task(consensus, task)
}

/// Returns whether `region` may still be changed by a step that was open when the cluster shrank to this node.
pub(crate) fn has_unfinished_step_in(
    consensus: &Consensus,
    view: &ClusterView,
    region: Region,
) -> bool {
    may_have_unfinished_steps(consensus, view)
        && (unfinished_steps_block_regions(consensus, |it| it == region)
            || consensus.locks.has_undecided_intent_locks(region))
}

/// Waits until a task is no longer [held up](must_await_unfinished_steps). Returns false if its time is up first.
pub(crate) async fn try_await_unfinished_steps(consensus: &Consensus, task: &Task) -> bool {
    let deadline = task.deadline(&consensus.core, Instant::now());
    let is_blocked = || must_await_unfinished_steps(consensus, &consensus.core.view.load(), task);
    let is_late = || consensus.core.is_overdue(deadline);
    consensus
        .locks
        .try_wait_until_unblocked(is_blocked, is_late)
        .await
}

fn unfinished_steps_block_task(consensus: &Consensus, task: &Task) -> bool {
    let (locks, partitions) = (&consensus.locks, consensus.replica.partitions());
    if task.has_script() || task.operates_on_whole_database() {
        return unfinished_steps_block_regions(consensus, |_| true) || locks.has_locks_or_waiters();
    }
    let keys: KeyIds = task.key_ids().clone();
    unfinished_steps_block_regions(consensus, |region| {
        keys.iter().any(|key| key.region(partitions) == region)
    }) || locks.has_writer_or_waiter(&keys)
}

/// Returns whether commands must wait for a step that was left unfinished when steps were disabled. That is so if any step holds
/// key locks, or if a region selected by `region_filter` has an intent whose keys are not yet locked. Clears `may_have_leftovers`
/// once no unfinished step remains.
fn unfinished_steps_block_regions(
    consensus: &Consensus,
    region_filter: impl Fn(Region) -> bool,
) -> bool {
    // Read the locks before the intents. A step appears in those before it releases its locks, so the opposite order
    // could miss it.
    let (is_running, has_locks) = (
        consensus.locks.has_holders(),
        consensus.locks.has_locks_or_waiters(),
    );
    let mut intents = consensus.replica.intents().all();
    intents.retain(|intent| intent.id.needs_majority());
    if !has_locks && intents.is_empty() {
        consensus.may_have_leftovers.store(false, Ordering::SeqCst);
    }
    let is_open = |intent: &Arc<Intent>| {
        !consensus.awaits_outcome_of(intent)
            && intent.parts().any(|part| region_filter(part.region))
    };
    is_running || intents.iter().any(is_open)
}

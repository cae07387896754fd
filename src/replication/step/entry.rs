//! What a task needs before it can be a step: a quorum that overlaps all others, its keys, and the mode of their locks.

use super::locks::{KeyIds, KeyLockMode};
use crate::shared::quorum::check_quorum;
use crate::shared::script_call;
use crate::shared::transaction::QueuedCommands;
use crate::{CommandResult, Replicator, Task};
use redynamo_base::id::{Db, Region};
use redynamo_base::metrics;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::{Group, Handler};
use redynamo_commands::{Call, CommandError};

pub(crate) const KEYS_LOCKED_ERROR: &str = "another command keeps these keys locked";
pub(crate) const NO_TAKEOVER_ERROR: &str = "no node could take over these keys in time";

/// The bytes that each argument adds to a round's size besides its length, since each may become a collection element.
const ARGUMENT_BYTES: usize = 128;

/// Returns the region whose coordinator runs a step: that of its first key.
pub(crate) fn first_key_region(core: &Replicator, task: &Task) -> Region {
    match task.key_ids().first() {
        Some(key) => key.region(core.replica.partitions()),
        None => core.region_of(task.db, b""),
    }
}

/// Returns whether the quorums are too small to guarantee overlap: W is not a majority of the owners or, for a read, R + W <= N.
pub fn lacks_quorum_overlap(
    core: &Replicator,
    view: &ClusterView,
    region: Region,
    quorum: Quorum,
    is_read: bool,
) -> bool {
    if region.db == Db::OWN {
        return false;
    }
    let (quorums, owners) = (&core.quorums, view.ring.owner_count(region));
    if is_read {
        let write = quorums.default_write_quorum(region.db, owners).replicas;
        write <= owners / 2
            || quorums.for_read(region.db, quorum, owners).replicas + write <= owners
    } else {
        quorums.for_write(region.db, quorum, owners).replicas <= owners / 2
    }
}

/// Returns whether a read or write may run without consensus when no majority of the region's owners is available.
pub fn may_run_without_majority(
    core: &Replicator,
    region: Region,
    quorum: Quorum,
    is_read: bool,
) -> bool {
    let view = core.view.load();
    let is_strict = core.quorums.is_strict_for(region.db, quorum);
    view.is_sole_member_and_owner()
        || lacks_quorum_overlap(core, &view, region, quorum, is_read)
        || !is_strict && view.has_stand_ins(region)
}

/// Returns the error for a command that timed out before it ran. For a forwarded command, the error allows a resend.
pub(crate) fn timeout_error(task: &Task, why: &str) -> CommandResult {
    match task.until_ms {
        Some(_) => CommandError::from(Obstacle::TooLate).into(),
        None => CommandResult::too_few_replicas(why),
    }
}

/// Counts a quorum failure, and returns the error for a command that cannot run because no majority of its region's owners is
/// available.
pub(crate) fn no_majority_error(core: &Replicator, region: Region, task: &Task) -> CommandResult {
    let view = core.view.load();
    let owners = view.ring.owner_count(region);
    let need = core.quorums.for_write_task(task, owners);
    match task.spec.in_step() {
        Handler::Read(_) => metrics::READ_QUORUM_FAILURES.increment(),
        _ => metrics::WRITE_QUORUM_FAILURES.increment(),
    }
    match check_quorum(&view, region, need) {
        Err(why) => CommandResult::too_few_replicas(why),
        Ok(()) => CommandResult::too_few_replicas(NO_TAKEOVER_ERROR),
    }
}

pub(crate) fn lock_mode_of(task: &Task) -> KeyLockMode {
    let reads = |(_, call): (_, Call)| matches!(call.spec.in_step(), Handler::Read(_));
    if task.calls().all(reads) {
        KeyLockMode::Shared
    } else {
        KeyLockMode::Exclusive
    }
}

/// Returns whether a task reads stored dots or digests, which a draft does not keep up to date.
pub(crate) fn needs_stored_rows(task: &Task) -> bool {
    task.spec.name.starts_with('.') && task.is_plain_command()
        || task.spec.group == Group::Dynamo
        || task
            .queued_commands()
            .is_some_and(QueuedCommands::has_watches)
}

pub(crate) fn bytes_in_round(task: &Task) -> usize {
    let all: usize = task.args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum();
    if !task.has_script() {
        return all;
    }
    // A script's text is not stored, and can be far longer than its arguments.
    all - task
        .script_calls()
        .map(|call| script_call::text(&call).len())
        .sum::<usize>()
}

/// Returns whether a power cut could keep one intent of a task and lose another without splitting a command or transaction. `keys` are
/// all that it uses, if they are known. Regions lie in one intent if `intent_of` is the same for them.
pub(super) fn is_divisible<T: PartialEq>(
    core: &Replicator,
    task: &Task,
    keys: Option<&KeyIds>,
    intent_of: impl Fn(Region) -> T,
) -> bool {
    let regions_of =
        |(db, call): (Db, Call)| Vec::from_iter(call.keys().map(|key| core.region_of(db, key)));
    match task
        .queued_commands()
        .filter(|_| task.is_batch() && !task.has_script())
    {
        Some(queue) => queue
            .atomic_groups(&task.args)
            .all(|calls| are_all_equal(calls.flat_map(regions_of).map(&intent_of))),
        None => keys.is_some_and(|keys| {
            are_all_equal(
                keys.iter()
                    .map(|key| intent_of(key.region(core.replica.partitions()))),
            )
        }),
    }
}

pub(crate) fn are_all_equal<T: PartialEq>(mut items: impl Iterator<Item = T>) -> bool {
    let first = items.next();
    items.all(|it| Some(it) == first)
}

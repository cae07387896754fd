//! Which tasks stand-ins serve in the default mode. See rule 32 (decisions).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::entry::lacks_quorum_overlap;
use crate::shared::quorum::QuorumMode;
use crate::shared::script_call;
use crate::shared::transaction::QueuedCommands;
use crate::{CommandResult, Replicator, Task};
use redynamo_base::id::Region;
use redynamo_base::metrics;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::kind::CommandKind;
use redynamo_commands::core::session::Quorum;
use redynamo_model::RowKey;
use redynamo_resp::Reply;

/// Returns whether neither the database nor the client has chosen to let every command go on without a majority.
pub(crate) fn is_guarded(core: &Replicator, region: Region, quorum: Quorum) -> bool {
    let view = core.view.load();
    core.quorums.mode(region.db, quorum) != QuorumMode::Sloppy
        && !view.is_sole_member_and_owner()
        && !lacks_quorum_overlap(core, &view, region, quorum, false)
}

/// Returns whether there is a reason to run a task without a term. A takeover that is slow or fails is none.
pub(crate) fn may_skip_takeover(
    core: &Replicator,
    view: &ClusterView,
    region: Region,
    quorum: Quorum,
    is_read: bool,
) -> bool {
    view.is_majority_out_of_reach(region)
        || view.is_sole_member_and_owner()
        || lacks_quorum_overlap(core, view, region, quorum, is_read)
}

/// Returns whether the stored values decide what a task does, apart from its scripts.
pub(crate) fn decides(task: &Task) -> bool {
    task.queued_commands()
        .is_some_and(QueuedCommands::has_watches)
        || task
            .calls()
            .any(|(_, call)| matches!(call.kind(), CommandKind::Counts | CommandKind::Decides))
}

/// Returns whether a task must not use keys that a step of unknown outcome may have changed. See rule 20 (sloppy parts).
pub(crate) fn needs_decided_keys(core: &Replicator, region: Region, task: &Task) -> bool {
    task.quorum.strict == Some(true)
        || is_guarded(core, region, task.quorum) && (task.has_script() || decides(task))
}

/// Returns whether one of a task's reads has found nothing in a key that was read without any owner. `exists` has the head rows of
/// these keys.
pub(crate) fn has_found_nothing(
    task: &Task,
    reply: &Reply,
    exists: &BTreeMap<Bytes, bool>,
) -> bool {
    let replies = match (task.queued_commands(), reply) {
        (Some(_), Reply::Array(replies)) => replies,
        _ => std::slice::from_ref(reply),
    };
    let mut reads = task
        .calls()
        .zip(replies)
        .filter(|((_, call), _)| call.kind() == CommandKind::Reads);
    reads.any(|((db, call), reply)| {
        let is_empty = lacks_a_value(reply);
        let is_missed = |exists: &bool| !exists || is_empty;
        if script_call::is_eval(call.spec) || call.reads_undeclared_keys() {
            exists.values().any(is_missed)
        } else {
            call.keys()
                .any(|key| exists.get(&RowKey::head(db, key)).is_some_and(is_missed))
        }
    })
}

/// A stand-in may hold some elements of a key and lack those that were asked for.
fn lacks_a_value(reply: &Reply) -> bool {
    let is_nothing = |it: &Reply| {
        matches!(
            it,
            Reply::Nil | Reply::NilArray | Reply::NotYet(_) | Reply::Int(0) | Reply::Bool(false)
        )
    };
    match reply {
        Reply::Array(all) | Reply::Set(all) => all.is_empty() || all.iter().any(is_nothing),
        Reply::Map(all) | Reply::Pairs(all) | Reply::Named(all) => all.is_empty(),
        Reply::Encoded { count, nils, .. } => *count == 0 || *nils > 0,
        Reply::ByProtocol(forms) => lacks_a_value(&forms[0]),
        _ => is_nothing(reply),
    }
}

pub(crate) fn refuse_decision() -> CommandResult {
    metrics::WRITE_QUORUM_FAILURES.increment();
    CommandResult::too_few_replicas(
        "this command depends on the stored value, and a majority of its key's owners is out of reach; see sloppy-databases",
    )
}

pub(crate) fn refuse_empty_read() -> CommandResult {
    metrics::READ_QUORUM_FAILURES.increment();
    CommandResult::too_few_replicas(
        "no owner of this key is reachable, and the stand-ins have found nothing; see sloppy-databases",
    )
}

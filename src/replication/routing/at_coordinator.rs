//! The [paths](super::path) of a task at its coordinator that may end in routing it again.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::Router;
use super::path::TaskWaitReason;
use crate::read::head_rows_of;
use crate::shared::core::NextHop;
use crate::shared::hooks::ReadyKeys;
use crate::shared::inbox::{LocalTry, Recipient};
use crate::shared::load::LoadGuard;
use crate::step::entry::{
    KEYS_LOCKED_ERROR, NO_TAKEOVER_ERROR, lock_mode_of, may_run_without_majority,
    no_majority_error, timeout_error,
};
use crate::step::locks::KeyLockMode;

use crate::step::consensus::resend;
use crate::step::consensus::takeover::{self, TakeoverError};
use crate::step::rounds::{leased_reads, lock_requests, round};
use crate::step::{across, stand_ins};
use crate::unfenced::UnfencedWrite;
use crate::{CommandResult, MAX_HOPS, StartedCommand, Task};
use redynamo_base::id::{Region, Term};
use redynamo_base::invariant::check;
use redynamo_base::sort::map_of;
use redynamo_cluster::ClusterView;
use redynamo_commands::CommandError;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::spec::Handler;
use redynamo_model::RowKey;
use redynamo_model::key_reader::{kind_of_head, may_have_expired_data};

/// The maximum number of times that a command is rerouted. This bounds stack use, since each retry's future nests in the previous
/// one.
const MAX_REROUTES: u32 = 32;

/// Runs a quorum read without read leases, then asks the owners to confirm that this node's term is still the latest. Otherwise
/// the read could miss a newer coordinator's write, because peers' responses omit intents that are not applied yet.
pub(super) fn read_and_confirm_term(
    router: &Arc<Router>,
    view: &ClusterView,
    region: Region,
    task: Task,
    term: Term,
) -> StartedCommand {
    let reading = start_without_key_locks(router, view, region, task.clone());
    let router = router.clone();
    let began = Instant::now();
    StartedCommand::Later(Box::pin(async move {
        let finished = router.await_finished(reading).await;
        let is_confirmed =
            takeover::confirm_terms_are_current(router.steps.consensus(), &[(region, term)]).await;
        let started = match (is_confirmed, finished.lacked_replicas()) {
            // The quorum read can fail if a collection changes faster than it is compared with a peer. Retry with the key locked.
            (true, true) if !router.must_query_replicas(&router.view.load(), region, &task) => {
                start_in_commit_round(&router, &router.view.load(), region, task)
            }
            (true, false) if !task.quorum.report && must_delete_expired(&router, region, &task) => {
                start_in_commit_round(&router, &router.view.load(), region, task)
            }
            (true, _) => return finished,
            (false, _) => reroute(&router, task, began),
        };
        router.await_finished(started).await
    }))
}

/// Returns whether a read must run as a step in order to delete expired data in its keys.
fn must_delete_expired(router: &Router, region: Region, task: &Task) -> bool {
    let has_expired = |row: &Bytes| {
        let cell = router.replica.reader().read_cell(region, row);
        cell.is_ok_and(|cell| may_have_expired_data(&cell, router.env.now_ms()))
    };
    head_rows_of(region, task).iter().any(has_expired)
        && router.lost_copies.may_delete_expired(&router.core, region)
}

pub(super) fn start_after_takeover(
    router: &Arc<Router>,
    view: &ClusterView,
    region: Region,
    task: Task,
) -> StartedCommand {
    let entered = match LoadGuard::admit(&router.load, view, &task.args) {
        Ok(entered) => entered,
        Err(overloaded) => return StartedCommand::Done(overloaded),
    };
    let (router, began) = (router.clone(), Instant::now());
    StartedCommand::Later(Box::pin(async move {
        let only_reads = lock_mode_of(&task) == KeyLockMode::Shared;
        let has_stand_ins = may_run_without_majority(&router.core, region, task.quorum, only_reads);
        // Only a step can run a script and then drop its writes.
        let may_decide = stand_ins::decides(&task) || task.has_script() && !task.options.any_keys;
        let may_go_on = has_stand_ins
            && !(may_decide && stand_ins::is_guarded(&router.core, region, task.quorum));
        let deadline = task.deadline(&router.core, began);
        let may_go_further = || !matches!(router.next_hop(region, &task), NextHop::Here);
        // A coordinator whose copy of a value is damaged asks another owner to run the command.
        let is_invited = task.hops > MAX_HOPS;
        // While views differ, a command can use up its hops at a node that the owners would refuse as coordinator. Its sender
        // routes it anew. That may be this node itself, if it was the coordinator when it resent the command.
        let is_stranded = || {
            let view = router.view.load();
            task.hops > 0
                && !is_invited
                && view.has_demotions()
                && view.has_other_healthy_coordinator(region.partition, view.me)
                && !may_go_further()
        };
        let is_here = || !may_go_further() && !is_stranded();
        let waited = takeover::await_takeover(
            router.steps.consensus(),
            region,
            (deadline, !may_go_on),
            is_invited,
            is_here,
        )
        .await;
        let mut entered = task.options.any_keys.then_some(entered);
        let is_read = matches!(task.spec.in_step(), Handler::Read(_)) && !task.options.any_keys;
        let started = match waited {
            _ if !task.allows_retry(false) => return CommandResult::client_disconnected(),
            Err(TakeoverError::Moved) if is_stranded() => {
                return CommandError::from(Obstacle::TooLate).into();
            }
            Ok(_) | Err(TakeoverError::Moved) => reroute(&router, task, began),
            Err(TakeoverError::Late) => return timeout_error(&task, NO_TAKEOVER_ERROR),
            Err(TakeoverError::NoMajority) => {
                let view = router.view.load();
                let has_evidence = stand_ins::may_skip_takeover(
                    &router.core,
                    &view,
                    region,
                    task.quorum,
                    only_reads,
                );
                match (has_stand_ins && has_evidence, may_go_on) {
                    (true, true) => {
                        start_on_stand_ins(&router, &view, region, task, entered.take())
                    }
                    (true, false) => return stand_ins::refuse_decision(),
                    _ if is_read && may_read_locally(&router, region, &task) => {
                        start_unfenced_task(&router, &view, region, task, None)
                    }
                    // The owners may be about to take over, or their failure to show.
                    _ if may_go_on && router.has_view_changed_recently() => {
                        reroute(&router, task, began)
                    }
                    _ => return no_majority_error(&router.core, region, &task),
                }
            }
        };
        drop(entered);
        router.await_finished(started).await
    }))
}

/// Starts a task whose region has no majority. `load` is given if it may use any keys.
fn start_on_stand_ins(
    router: &Arc<Router>,
    view: &ClusterView,
    region: Region,
    task: Task,
    load: Option<LoadGuard>,
) -> StartedCommand {
    if task.options.attempt.is_some() {
        return StartedCommand::Done(resend::owners_unreachable_error());
    }
    if load.is_some() && !view.is_sole_member_and_owner() {
        return across::spawn_cross_node_step(router.steps.across(), region, task, load);
    }
    // An owner that can be reached would coordinate.
    if view.is_voting_owner(view.me, region) || !stand_ins::is_guarded(router, region, task.quorum)
    {
        return start_unfenced_task(router, view, region, task, None);
    }
    let (router, pinned) = (
        router.clone(),
        router.anti_entropy.pin_unowned_regions(&[region]),
    );
    let started = start_unfenced_task(&router, view, region, task.clone(), None);
    StartedCommand::Later(Box::pin(async move {
        let (finished, _pinned) = (router.await_finished(started).await, pinned);
        let exists = |head: Bytes| {
            let cell = router.replica.reader().read_cell(region, &head);
            (
                head,
                cell.is_ok_and(|it| kind_of_head(&it, router.env.now_ms()).is_some()),
            )
        };
        let keys = || map_of(head_rows_of(region, &task).into_iter().map(exists));
        let has_only_read =
            finished.outcome == CommandOutcome::Done && finished.wrote.all().is_empty();
        if has_only_read && stand_ins::has_found_nothing(&task, &finished.reply, &keys()) {
            return stand_ins::refuse_empty_read();
        }
        finished
    }))
}

/// Returns whether this node may serve a read from its own rows, without reaching a majority. R must be 1, and the region must
/// have no pending intents, which only an owner can tell. With more than two owners this node may have missed a step, so the client
/// must also have requested R = 1 explicitly.
fn may_read_locally(router: &Router, region: Region, task: &Task) -> bool {
    let view = router.view.load();
    let owners = view.ring.owner_count(region);
    router.quorums.for_read_task(task, owners).replicas == 1
        && view.is_voting_owner(view.me, region)
        && (owners <= 2 || task.quorum.read.is_some())
        && router
            .replica
            .intents()
            .snapshot_fences_and_intents(|it| it == region)
            .1
            .is_empty()
}

/// Routes a task again after a try that had no effect.
pub(super) fn reroute(router: &Arc<Router>, mut task: Task, began: Instant) -> StartedCommand {
    let (router, deadline) = (router.clone(), task.deadline(&router.core, began));
    let state = task.step_state_mut();
    (state.deadline, state.reroutes) = (Some(deadline), state.reroutes + 1);
    let reroutes = state.reroutes;
    StartedCommand::Later(Box::pin(async move {
        if let Some(tried) = reroutes.checked_sub(3) {
            if reroutes > MAX_REROUTES || router.is_overdue(deadline) {
                return timeout_error(&task, NO_TAKEOVER_ERROR);
            }
            router.terms.back_off_before_next_claim(tried).await;
        }
        if !task.allows_retry(false) {
            return CommandResult::client_disconnected();
        }
        router.run_with_streamed_reply(task).await
    }))
}

/// Starts a task whose keys all have this coordinator.
pub(super) fn start_in_commit_round(
    router: &Arc<Router>,
    view: &ClusterView,
    region: Region,
    task: Task,
) -> StartedCommand {
    router.with_own_inbox(|caller| submit_to_commit_round(router, view, region, task, caller))
}

/// Like [`start_in_commit_round`], for a caller with an inbox.
#[inline]
pub(super) fn submit_to_commit_round(
    router: &Arc<Router>,
    view: &ClusterView,
    region: Region,
    task: Task,
    caller: Recipient,
) -> Option<StartedCommand> {
    let rounds = router.steps.rounds();
    if let Handler::Read(read) = task.spec.in_step() {
        let failed_reads = router.replica.known_damage().failed_reads();
        if let Some(finished) = leased_reads::try_read_without_locks(rounds, view, &task, read) {
            let tried = LocalTry {
                task,
                region,
                failed_reads,
            };
            return Some(router.retry_on_corruption(tried, finished));
        }
    }
    match LoadGuard::admit(&router.load, view, &task.args) {
        Ok(entered) => {
            round::queue_task_for_round(rounds, view, region, task, entered, caller.address())
        }
        Err(overloaded) => return Some(StartedCommand::Done(overloaded)),
    }
    None
}

/// Starts a single-region task without an intent, once no step holds its keys. `term_to_confirm` is given only for a read, which
/// afterwards checks that this node still coordinates under that term.
pub(super) fn start_unfenced_task(
    router: &Arc<Router>,
    view: &ClusterView,
    region: Region,
    task: Task,
    term_to_confirm: Option<Term>,
) -> StartedCommand {
    let options = task.options;
    if options.attempt.is_some() {
        return StartedCommand::Done(resend::wrong_term_error(None));
    }
    if options.any_keys {
        // The cluster has shrunk to this node.
        return reroute(router, task, Instant::now());
    }
    let start = move |router: &Arc<Router>, view: &ClusterView, task| match term_to_confirm {
        Some(term) => read_and_confirm_term(router, view, region, task, term),
        None => start_without_key_locks(router, view, region, task),
    };
    let (keys, mode) = (task.key_ids().clone(), lock_mode_of(&task));
    check!(
        mode == KeyLockMode::Shared
            || stand_ins::may_skip_takeover(router, view, region, task.quorum, false),
        "a write to {region} is unfenced although a majority of its owners is within reach"
    );
    if let Some(_guard) = router.steps.locks().try_lock(&keys, mode) {
        return start(router, view, task);
    }
    let (router, deadline) = (router.clone(), task.deadline(router, Instant::now()));
    StartedCommand::Later(Box::pin(async move {
        let Some(guard) =
            lock_requests::lock_keys_with_deadline(router.steps.rounds(), keys, mode, deadline)
                .await
        else {
            return timeout_error(&task, KEYS_LOCKED_ERROR);
        };
        let started = start(&router, &router.view.load(), task);
        drop(guard);
        router.await_finished(started).await
    }))
}

/// Starts a single-region task without regard to steps. A write is applied locally and then replicated.
#[inline]
pub(super) fn start_without_key_locks(
    router: &Arc<Router>,
    view: &ClusterView,
    region: Region,
    task: Task,
) -> StartedCommand {
    match task.spec.run {
        Handler::Read(read) => return router.reader.start_read(view, region, task, read),
        Handler::Write(_) if router.gate.is_closed() => {
            return router.wait_then_start_task(TaskWaitReason::Gate, region, task);
        }
        Handler::Write(_) => {}
        _ => {
            return StartedCommand::Done(CommandResult::too_few_replicas(
                "this command has no key",
            ));
        }
    }
    // A script may write undeclared keys, so its arguments do not determine which blocked clients to wake.
    let fed = (!task.has_script() && router.waiters.has_blocked_clients())
        .then(|| task.keys_that_may_unblock_clients());
    let is_blocking = task.spec.waits.is_some();
    let started = if view.is_sole_replica(region) {
        router.writer.write_as_sole_owner(region, &task)
    } else {
        write_unfenced(router, view, region, task)
    };
    // Check for blocked clients only after starting the write, so that none is missed. A client that blocks after this check will
    // find the written data itself.
    if !router.waiters.has_blocked_clients() {
        return started;
    }
    let heads = fed.map(|keys| {
        keys.iter()
            .map(|key| RowKey::head(region.db, key))
            .collect()
    });
    let fed = heads.map_or(ReadyKeys::AllIn(region), ReadyKeys::Heads);
    router
        .waiters
        .clone()
        .delay_reply_for_blocked_clients(fed, is_blocking, started)
}

fn write_unfenced(
    router: &Arc<Router>,
    view: &ClusterView,
    region: Region,
    task: Task,
) -> StartedCommand {
    let writing = match router.writer.start_write(view, region, task) {
        UnfencedWrite::Done(finished) => return StartedCommand::Done(finished),
        UnfencedWrite::Later(writing) => writing,
    };
    let router = router.clone();
    StartedCommand::Later(Box::pin(async move {
        match writing.await {
            Ok(finished) => finished,
            Err(mut task) => Box::pin(router.forward(region, &mut task, None, None)).await,
        }
    }))
}

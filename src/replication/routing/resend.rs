//! Resends forwarded writes safely, so that clients see a failover only as a delay. See rule 19 (attempts).
//!
//! ```text
//! attempt ─▶ no response ─▶ a later term fences the region ─▶ ask the owners ─▶ committed: return the stored reply
//!    ▲                                                                      └─▶ a majority knows of no such step
//!    └──────────────────────────────────────────────────────────────────────────────┘
//! ```

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use super::Router;
use super::forward::FirstTry;
use crate::shared::script_call;
use crate::step::consensus::resend::{
    OWNERS_UNREACHABLE, negotiate_term_for_retry, recover_forwarded_write_outcome,
};
use crate::step::two_phase::runner::LockDeadline;
use crate::step::{across, entry};
use crate::{CommandResult, Task};
use redynamo_base::id::{NodeId, Region, Term};
use redynamo_base::metrics;
use redynamo_base::timeouts::replication::{AWAIT_SUCCESSOR, NESTED_CALL, STEP_POLL};
use redynamo_cluster::{ClusterView, Health};
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle, SILENT};
use redynamo_commands::core::spec::Handler;
use redynamo_model::intent::KeyId;
use redynamo_peer::Attempt;
use redynamo_resp::Reply;

/// The maximum size of a forwarded command that can be retried after a failover without being applied twice. Larger commands are
/// excluded because the protocol transfers a command a second time whenever the sender's term is outdated.
const MAX_RESENDABLE_BYTES: usize = 8 << 20;

/// Forwards a client's command, and resends it as long as it is certain to have had no effect.
pub(super) async fn forward_with_retries(
    router: &Arc<Router>,
    region: Region,
    task: &mut Task,
    mut runner: Option<NodeId>,
    mut first: Option<FirstTry>,
) -> CommandResult {
    let (mut began, mut is_fenced, mut was_late) = (None, true, false);
    // The term learned from the coordinator's last refusal. The next attempt uses it even if the local store has failed to record
    // it.
    let mut learned = Term::NONE;
    let (mut deadline, mut has_failed) = (None, false);
    for tried in 0u32.. {
        if tried > 0 && !task.allows_retry(has_failed) {
            return CommandResult::client_disconnected();
        }
        if first.is_none()
            && runner.is_none()
            && should_run_locally(router, &router.view.load(), region, task, was_late)
        {
            task.options.attempt = None;
            let started =
                across::spawn_cross_node_step(router.steps.across(), region, task.clone(), None);
            return Box::pin(router.await_finished(started)).await;
        }
        let (view, sent, answered) = match first.take() {
            Some(FirstTry { view, answered }) => (view, answered.sent, Some(answered)),
            None => (router.view.load_full(), Instant::now(), None),
        };
        let began = *began.get_or_insert(sent);
        is_fenced = is_fenced && is_fenced_write(router, &view, region, task);
        if answered.is_none() {
            begin_attempt(router, &view, (region, learned), task, is_fenced);
        }
        let attempt = task.options.attempt;
        let finished = router.send_once(region, task, runner, answered).await;
        runner = runner.filter(|_| {
            tried == 0 && finished.outcome == CommandOutcome::NotDone(Obstacle::OtherTerm)
        });
        has_failed |= matches!(
            finished.outcome,
            SILENT | CommandOutcome::NotDone(Obstacle::TooLate)
        );
        // A coordinator that has lost its majority cannot learn the outcome, but its successor can.
        let is_failover_due = || has_majority_without_coordinator(router, &view, region, task);
        let awaits_successor =
            || is_failover_due() && began.elapsed() < AWAIT_SUCCESSOR.of(router.timeout);
        let outcome = match finished.outcome {
            CommandOutcome::Unknown(_) if attempt.is_some() && is_failover_due() => SILENT,
            outcome => outcome,
        };
        match (outcome, attempt) {
            (CommandOutcome::NotDone(Obstacle::OtherTerm), Some(attempt)) => match finished.reply {
                Reply::Bulk(term) => {
                    learned = Box::pin(negotiate_term_for_retry(
                        router.steps.consensus(),
                        region,
                        attempt,
                        term,
                    ))
                    .await
                }
                // Stand-ins are not for a coordinator whose own links have failed: see rule 25 (leadership).
                Reply::Int(OWNERS_UNREACHABLE) if awaits_successor() => {}
                _ => is_fenced = false,
            },
            (CommandOutcome::NotDone(Obstacle::TooLate), _) => was_late = true,
            (CommandOutcome::NotDone(Obstacle::NoReplicas), _)
                if awaits_successor() && !router.must_query_replicas(&view, region, task) => {}
            (SILENT, Some(attempt)) => {
                match Box::pin(recover_forwarded_write_outcome(
                    router.steps.consensus(),
                    &view,
                    (region, task.quorum),
                    attempt,
                    sent,
                ))
                .await
                {
                    Some(Some((dots, reply)))
                        if is_commit_enough_to_ack(router, &view, region, task) =>
                    {
                        // The connection's later commands are as late as a resent one would be.
                        task.allows_retry(true);
                        return CommandResult::completed(reply, dots);
                    }
                    Some(None) => {
                        metrics::RESENT_COMMANDS.increment();
                        was_late |= sent.elapsed() > NESTED_CALL.of(router.timeout);
                    }
                    recalled => {
                        metrics::UNKNOWN_OUTCOMES.increment();
                        if recalled.is_none() {
                            Box::pin(await_forwarded_write_expiry(router, task, sent)).await;
                        }
                        return finished;
                    }
                }
            }
            (SILENT, None) if is_fenced => {
                Box::pin(await_forwarded_write_expiry(router, task, sent)).await;
                return finished;
            }
            _ => return finished,
        }
        if let Some(tried) = tried.checked_sub(2) {
            let deadline = deadline
                .get_or_insert_with(|| LockDeadline::new(task.deadline(&router.core, began), true));
            if !deadline.count_failure_and_may_retry(&router.core) {
                break;
            }
            Box::pin(router.terms.back_off_before_next_claim(tried)).await;
        }
    }
    CommandResult::too_few_replicas(
        "the coordinator of these keys could not run the command in time",
    )
}

/// Numbers the first attempt at a task, if it is a write whose outcome can be found out later.
#[inline]
pub(super) fn begin_first_attempt(
    router: &Router,
    view: &ClusterView,
    region: Region,
    task: &mut Task,
) -> Option<Attempt> {
    let is_fenced = is_fenced_write(router, view, region, task);
    begin_attempt(router, view, (region, Term::NONE), task, is_fenced)
}

/// Gives a task a new attempt under the latest term of its region, which is at least `learned`.
fn begin_attempt(
    router: &Router,
    view: &ClusterView,
    (region, learned): (Region, Term),
    task: &mut Task,
    is_fenced: bool,
) -> Option<Attempt> {
    let attempt = (is_fenced && can_recover_lost_reply(view, task)).then(|| Attempt {
        number: router.steps.consensus().next_step_or_attempt_id(),
        term: router.replica.terms().latest(region.partition).max(learned),
    });
    task.options.attempt = attempt;
    attempt
}

/// Returns whether owners that this node reaches could serve a task without the node that coordinated it in `earlier_view`.
fn has_majority_without_coordinator(
    router: &Router,
    earlier_view: &ClusterView,
    region: Region,
    task: &Task,
) -> bool {
    let (view, former) = (
        router.view.load(),
        earlier_view.coordinator(region.partition),
    );
    let is_well = |node| {
        let standing = view.nodes.get(&node);
        Some(node) != former && standing.is_some_and(|it| it.live && it.health == Health::HEALTHY)
    };
    let partitions = router.replica.partitions();
    let mut regions = task.key_ids().iter().map(|it| it.region(partitions));
    view.has_demotions()
        && is_commit_enough_to_ack(router, &view, region, task)
        && view.is_majority(region, is_well)
        && regions.all(|it| view.has_live_majority(it))
}

/// Returns whether this node should run a step although another node coordinates its first key. It does if it coordinates any of
/// the keys, which saves a hop; but the calls of a script meet on one node, where they can share a round.
/// It may also run a step that timed out on the other node (`timed_out_on_peer`), because here the
/// step can wait for as long as its lock queue advances.
pub(super) fn should_run_locally(
    router: &Router,
    view: &ClusterView,
    first_key_region: Region,
    task: &Task,
    timed_out_on_peer: bool,
) -> bool {
    if !task.options.any_keys {
        return false;
    }
    let partitions = router.replica.partitions();
    let is_own = |key: &KeyId| view.coordinator(key.region(partitions).partition) == Some(view.me);
    let is_apart =
        |partition| view.coordinator(partition) != view.coordinator(first_key_region.partition);
    let starts_with_script = task
        .calls()
        .next()
        .is_some_and(|it| script_call::is_eval(it.1.spec));
    view.is_member(view.me)
        && (!starts_with_script && task.key_ids().iter().any(is_own)
            || timed_out_on_peer && view.ring.partitions().iter().any(is_apart))
}

fn is_fenced_write(router: &Router, view: &ClusterView, region: Region, task: &Task) -> bool {
    matches!(task.spec.in_step(), Handler::Write(_))
        && !view.is_sole_member_and_owner()
        && !entry::lacks_quorum_overlap(&router.core, view, region, task.quorum, false)
}

fn can_recover_lost_reply(view: &ClusterView, task: &Task) -> bool {
    view.is_member(view.me)
        && task.args.iter().map(Bytes::len).sum::<usize>() <= MAX_RESENDABLE_BYTES
}

/// Returns whether knowing that a write has committed is enough to acknowledge it. It is not if W exceeds a majority of the
/// owners, or if the client asked for a quorum report (`REPORT`).
fn is_commit_enough_to_ack(
    router: &Router,
    view: &ClusterView,
    region: Region,
    task: &Task,
) -> bool {
    let owners = view.ring.owner_count(region);
    !task.quorum.report
        && !router
            .quorums
            .for_write_task(task, owners)
            .exceeds_majority(owners)
}

/// Waits until a forwarded write's start deadline has passed, so that it cannot start after its client gets `UNKNOWN`.
async fn await_forwarded_write_expiry(router: &Router, task: &Task, sent_at: Instant) {
    sleep_until(sent_at + router.time_limit_of_forwarded(&task.args) + STEP_POLL).await;
}

//! Forwards one task unchanged to its coordinator, or goes on with one whose first try in a [batch](super::batches) has not succeeded.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{Router, resend};
use crate::shared::core::PASSED_TO_RUNNER;
use crate::shared::hooks::ClientCaches;
use crate::shared::trace::{self, TraceEvent};
use crate::step::entry::timeout_error;
use crate::{CommandResult, MAX_HOPS, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::metrics;
use redynamo_base::timeouts::replication::LIVENESS_CHECK;
use redynamo_cluster::{ClusterView, DemotionReason, ORDERS_TURNS};
use redynamo_commands::CommandError;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle, SILENT};
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::Flags;
use redynamo_peer::env::CallError;
use redynamo_peer::{CommandRequest, PeerRefusal, Request, Response};

/// What a peer has answered to a command.
pub(super) struct PeerAnswer {
    pub(super) node: NodeId,
    pub(super) sent: Instant,
    pub(super) answer: Result<Response, CallError>,
}

/// A try that a batch has made, under the task's present attempt.
pub(super) struct FirstTry {
    /// The view when it was sent.
    pub(super) view: Arc<ClusterView>,
    pub(super) answered: PeerAnswer,
}

impl Router {
    /// Forwards a command to its coordinator. If the request cannot be sent, tries the other owners and then, with sloppy
    /// quorums, the stand-ins. An unanswered write is resent only if it is known to have had no effect.
    pub(super) async fn forward(
        self: &Arc<Self>,
        region: Region,
        task: &mut Task,
        runner: Option<NodeId>,
        first: Option<FirstTry>,
    ) -> CommandResult {
        let finished =
            if first.is_some() || task.hops == 0 && !self.view.load().is_sole_member_and_owner() {
                resend::forward_with_retries(self, region, task, runner, first).await
            } else {
                self.send_once(region, task, runner, None).await
            };
        if let (Some(writer), CommandOutcome::Unknown(_)) = (task.quorum.writer, finished.outcome) {
            self.caches.note_write_with_unknown_outcome(writer);
        }
        finished
    }

    /// Sends a task to the `runner` of the steps on a hot key, or else to its coordinator.
    pub(super) async fn send_once(
        self: &Arc<Self>,
        region: Region,
        task: &Task,
        runner: Option<NodeId>,
        answered: Option<PeerAnswer>,
    ) -> CommandResult {
        let Some(runner) = runner else {
            return self.send_to_coordinator(region, task, None, answered).await;
        };
        let passed = Task {
            hops: PASSED_TO_RUNNER,
            ..task.clone()
        };
        let finished =
            Box::pin(self.send_to_coordinator(region, &passed, Some(runner), None)).await;
        match finished.outcome {
            // The coordinators may still be able to run it, so have it sent again.
            CommandOutcome::NotDone(Obstacle::NoReplicas | Obstacle::TooLate) => {
                self.steps.across().forget_shared_runner(runner);
                CommandError::from(Obstacle::TooLate).into()
            }
            CommandOutcome::Unknown(_) => {
                self.steps.across().forget_shared_runner(runner);
                finished
            }
            _ => finished,
        }
    }

    /// Forwards a command to its coordinator, falling back to the preference list. If `only_node` is set, tries just that node.
    /// If a node has `answered` already, goes on from there.
    pub(super) async fn send_to_coordinator(
        self: &Arc<Self>,
        region: Region,
        task: &Task,
        only_node: Option<NodeId>,
        mut answered: Option<PeerAnswer>,
    ) -> CommandResult {
        metrics::FORWARDS.add(answered.is_none().into());
        let hops = task.hops.saturating_add(1);
        if hops > 1 && hops != PASSED_TO_RUNNER {
            metrics::SECOND_HOPS.increment();
        }
        let (writes, is_traced) = (task.spec.flags.has(Flags::WRITE), trace::is_active());
        let mut tried: SmallVec<NodeId, 4> = SmallVec::new();
        let mut refused = None;
        let misanswered =
            || CommandResult::unknown_outcome("the coordinator sent an unexpected reply");
        loop {
            let mut _unreported = None;
            let PeerAnswer { node, sent, answer } = match answered.take() {
                Some(answered) => answered,
                None => {
                    let Some(node) = (match only_node {
                        Some(node) => tried.is_empty().then_some(node),
                        None => self.next_node_to_try(region, task, &tried),
                    }) else {
                        break;
                    };
                    if !tried.is_empty() && !task.allows_retry(true) {
                        return CommandResult::client_disconnected();
                    }
                    let is_coordinator =
                        self.view.load().coordinator(region.partition) == Some(node);
                    _unreported = (!is_coordinator && hops != PASSED_TO_RUNNER)
                        .then(|| InvalidateCachesOnDrop(&*self.caches));
                    if node == self.view.load().me {
                        return Box::pin(self.run(Task {
                            hops: MAX_HOPS,
                            ..task.clone()
                        }))
                        .await;
                    }
                    self.ask_coordinator(node, region, task, hops).await
                }
            };
            tried.push(node);
            let answer = match answer {
                Ok(answer) => {
                    let fetched = self.transfers.fetch_response_if_large(node, answer).await;
                    fetched.map_err(|_| CallError::NoAnswer)
                }
                failed => failed,
            };
            match answer {
                Ok(response @ (Response::Finished { .. } | Response::Step(_))) => {
                    let unfold = |reply| {
                        if is_traced {
                            trace::move_peer_events_into_trace(reply)
                        } else {
                            reply
                        }
                    };
                    let finished =
                        CommandResult::from_response(response, unfold).unwrap_or_else(misanswered);
                    trace::record_event(TraceEvent::Answered(node));
                    // The coordinator did not run the command if it could not start it in time. Retry at the same node if a large
                    // operation in the region explains the delay.
                    let was_held_up = finished.outcome
                        == CommandOutcome::NotDone(Obstacle::TooLate)
                        && task.until_ms.is_none()
                        && !task.options.any_keys
                        && self.progress.last_progress_at(Some(region)) >= Some(sent);
                    if !was_held_up || !task.allows_retry(true) {
                        return finished;
                    }
                    tried.pop();
                }
                Ok(Response::Long { shape, number }) => {
                    return self
                        .long_replies
                        .stream_reply_from_peer(node, shape, number)
                        .await;
                }
                Ok(Response::Named(replies)) => {
                    return self
                        .long_replies
                        .stream_map_reply_from_peer(node, replies)
                        .await;
                }
                // The node refused without any effect, so the next one may be tried.
                Ok(Response::Refused(why)) => refused = Some(why),
                Err(CallError::NotSent) => {}
                Ok(_) if writes => return misanswered(),
                Err(CallError::NoAnswer) if writes => {
                    metrics::UNKNOWN_OUTCOMES.add(task.options.attempt.is_none().into());
                    return CommandResult::failed(SILENT, "");
                }
                _ => {}
            }
        }
        match refused {
            // The time that the first node gave has run out here, and that node can send the command again.
            Some(why @ PeerRefusal::TooLate) => timeout_error(task, &why.to_string()),
            Some(why) => CommandResult::too_few_replicas(why),
            None => CommandResult::too_few_replicas("no replica of this key is reachable"),
        }
    }

    /// Returns how long a coordinator may take to claim a term, read from its peers and reach a quorum.
    pub(super) fn time_limit_of_forwarded(&self, args: &[Bytes]) -> Duration {
        self.timeout + self.peer_timeout_for_args(args)
    }

    /// Sends one command and waits for the response. The time limit restarts whenever the peer fetches a part of the command.
    async fn ask_coordinator(
        &self,
        node: NodeId,
        region: Region,
        task: &Task,
        hops: u8,
    ) -> PeerAnswer {
        trace::record_event(TraceEvent::SendsOn(node));
        let (step, time_limit) = (task.options, self.time_limit_of_forwarded(&task.args));
        let request = Request::Command(CommandRequest::Execute {
            hops,
            db: task.db,
            quorum: Quorum {
                trace: trace::is_active(),
                ..task.quorum
            },
            args: task.args.to_vec(),
            until_ms: self.latest_start_in_peer_uptime_ms(node, time_limit, task.until_ms),
            step,
            turn: task
                .turn()
                .filter(|_| self.view.load().supports(node, ORDERS_TURNS)),
        });
        let sent = Instant::now();
        let (mut call, lent) = self.transfers.forward_command(node, region, &request);
        drop(request);
        let can_resend = !task.spec.flags.has(Flags::WRITE) || step.attempt.is_some();
        let extended = || Some(lent.as_ref()?.last_fetched_at()? + time_limit);
        let regions = (region, (!step.any_keys).then_some(region));
        let deadline = Instant::now() + time_limit;
        let waited =
            self.await_coordinator(node, regions, &mut call, deadline, can_resend, extended);
        let answer = waited.await;
        PeerAnswer { node, sent, answer }
    }

    /// Waits for a response from the coordinator of `region` until `deadline`, or the later one that `extended` returns. The wait is
    /// also extended while a large operation in `used` (in any region for `None`) makes progress. With `can_resend`, it ends as soon as
    /// the peer is down or is replaced for a stalled disk, because its successor serves other clients from then on.
    pub(super) async fn await_coordinator(
        &self,
        node: NodeId,
        (region, used): (Region, Option<Region>),
        call: &mut (impl Future<Output = Result<Response, CallError>> + Unpin),
        mut deadline: Instant,
        can_resend: bool,
        extended: impl Fn() -> Option<Instant>,
    ) -> Result<Response, CallError> {
        let is_gone = || {
            let view = self.view.load();
            let is_stalled = view.active_demotion_reason(node) == Some(DemotionReason::StalledDisk);
            !view.is_live(node)
                || is_stalled && view.has_other_healthy_coordinator(region.partition, node)
        };
        loop {
            let check = deadline.min(Instant::now() + LIVENESS_CHECK.of(self.timeout) / 4);
            if let Ok(answer) = self.progress.timeout_at(used, check, &mut *call).await {
                return answer;
            }
            if can_resend && is_gone() {
                return Err(CallError::NoAnswer);
            }
            if Instant::now() < deadline {
                continue;
            }
            // Keep waiting for the coordinator while a large command or transfer progresses in any region, since the forwarded
            // command may be queued behind a large step. A timeout would lead to a new term, which would abort that step.
            let behind_a_step = || {
                let view = self.view.load();
                self.progress
                    .extended_deadline(None)
                    .filter(|_| view.is_live(node))
            };
            deadline = extended()
                .filter(|later| *later > Instant::now())
                .or_else(behind_a_step)
                .ok_or(CallError::NoAnswer)?;
        }
    }

    /// Returns the coordinator of a region, or the next live one of its preference list after those that were tried.
    fn next_node_to_try(&self, region: Region, task: &Task, tried: &[NodeId]) -> Option<NodeId> {
        let view = self.view.load();
        let untried = |node: &NodeId| !tried.contains(node);
        let first = view
            .coordinator(region.partition)
            .map(|node| view.next_hop(node))
            .filter(untried);
        first.or_else(|| {
            let stand_ins = view.ring.stand_ins_of(region).iter().copied();
            view.coordinator_order(region)
                .into_iter()
                .chain(stand_ins.filter(|_| !self.uses_strict_quorum(task)))
                .find(|node| view.is_live(*node) && untried(node))
        })
    }

    pub(super) fn uses_strict_quorum(&self, task: &Task) -> bool {
        self.quorums.is_strict_for(task.db, task.quorum)
    }

    /// Returns the latest time, on the clock of `node`, at which it may start a request: the earlier of `timeout` from now and
    /// the local uptime `until_ms`. Returns `None` if the peer has not reported its clock yet.
    pub(super) fn latest_start_in_peer_uptime_ms(
        &self,
        node: NodeId,
        timeout: Duration,
        until_ms: Option<u64>,
    ) -> Option<u64> {
        let latest = self.env.uptime_ms() + timeout.as_millis() as u64;
        self.uptimes.peer_uptime_lower_bound_ms(
            node,
            until_ms.map_or(latest, |until_ms| until_ms.min(latest)),
        )
    }
}

/// Held while a node runs a command in a partition that it does not coordinate. Only coordinators report which keys change, so
/// dropping it invalidates all keys in clients' caches.
struct InvalidateCachesOnDrop<'a>(&'a dyn ClientCaches);

impl Drop for InvalidateCachesOnDrop<'_> {
    fn drop(&mut self) {
        self.0.invalidate_all();
    }
}

//! Routing: a command is either evaluated locally or forwarded unchanged to its coordinator.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::scripts::{script, transaction};
use super::shared::Onwards;
use super::step::locks::{Guard, Mode};
use super::step::{entry, leftovers, resend};
use super::trace::{self, Step};
use super::{Coordinator, Finished, MANY_ARGUMENTS, MAX_HOPS, Started, Task};
use crate::base::id::{Db, NodeId, Region};
use crate::base::limits::MAX_KEY_BYTES;
use crate::base::timeouts::replication::LIVENESS_CHECK;
use crate::cluster::{ClusterView, Reason};
use crate::commands::Call;
use crate::commands::core::outcome::{CommandOutcome, Obstacle, SILENT};
use crate::commands::core::session::{ClientMode, Quorum};
use crate::commands::core::spec::{Flags, Group, Handler};
use crate::env::CallError;
use crate::metrics;
use crate::peer::{CommandRequest, Request, Response};
use crate::replication::load::Entered;
use crate::resp::Reply;

impl Coordinator {
    /// Starts a command that reads or writes keys. The caller has checked its arity.
    pub fn start(self: &Arc<Self>, task: Task) -> Started {
        if task.args.len() >= MANY_ARGUMENTS {
            self.env.step_aside();
        }
        if task.step.as_ref().is_some_and(|it| it.options.any_keys) {
            return self.start_in(entry::home_of(&self.steps, &task), task);
        }
        match self.regions_of(&task) {
            Regions::TooLong => Started::Done(Finished::reply(Reply::error(format!(
                "ERR key is longer than {MAX_KEY_BYTES} bytes"
            )))),
            _ if task.call().reads_undeclared_keys() => self.start_across(task, KeyRegions::new()),
            Regions::One(region) => self.start_in(region, task),
            Regions::Many(regions) => self.start_across(task, regions),
        }
    }

    /// Starts a command whose keys lie in several regions: as one atomic step if possible, and otherwise key by key.
    fn start_across(self: &Arc<Self>, task: Task, _: KeyRegions) -> Started {
        let this = self.clone();
        self.multi_key()
            .start_step(task, ClientMode::Standalone, move |task| {
                this.start_key_by_key(task)
            })
    }

    pub async fn run(self: &Arc<Self>, task: Task) -> Finished {
        self.run_streamed(task).await.gathered().await
    }

    /// Runs a command to completion. A long reply may still have to be fetched from the node that produced it.
    pub(super) async fn run_streamed(self: &Arc<Self>, task: Task) -> Finished {
        let began = Instant::now();
        let finished = self.finish(self.start(task)).await;
        self.note(began.elapsed(), &finished.reply);
        finished
    }

    /// Reports a client command's latency to the throttle, which slows background work when latency rises. Failed commands are
    /// not reported.
    pub fn note(&self, took: Duration, reply: &Reply) {
        if !reply.is_error() {
            self.throttle.note(took);
        }
    }

    /// Starts a command whose keys all lie in `region`. The caller has checked the key length limit.
    pub(super) fn start_in(self: &Arc<Self>, region: Region, mut task: Task) -> Started {
        let view = self.view.load();
        if leftovers::hold_up(&self.steps, &view, &task) {
            let this = self.clone();
            return leftovers::wait(&self.steps(), task, move |task| this.start_in(region, task));
        }
        match self.onwards_in(&view, region, &task) {
            Onwards::Here => {
                trace::note(Step::Coordinates(region.partition));
                trace::note_absent_owners(&view, region);
            }
            Onwards::Elsewhere => {
                let entered = match Entered::admit(&self.load, &view, &task.args) {
                    Ok(entered) => entered,
                    Err(overloaded) => return Started::Done(overloaded),
                };
                let this = self.clone();
                return Started::Later(Box::pin(async move {
                    let _entered = entered;
                    this.forward(region, &mut task).await
                }));
            }
            Onwards::Nowhere(why) => return Started::Done(Finished::not_done(why)),
        }
        if self.scripts.running().holding(region).is_some() {
            let this = self.clone();
            return Started::Later(Box::pin(async move {
                match this.scripts.running().wait_for(region).await {
                    Ok(()) => this.run_streamed(task).await,
                    Err(busy) => busy.into(),
                }
            }));
        }
        if self.replica.long_work().holds(region, || task.key_set()) {
            let this = self.clone();
            return Started::Later(Box::pin(async move {
                this.transfers.await_keys(region, || task.key_set()).await;
                this.run_streamed(task).await
            }));
        }
        if task.needs_preparing(&self.replica) {
            return super::large::start_prepared(self, region, task);
        }
        if transaction::is_batch(task.spec) {
            let calls = transaction::calls_of(&task);
            // Blocked clients must be served after each write of a pipeline, which a step can do only after its last.
            let is_awaited = |(db, call): &(Db, Call)| self.waiters.is_awaited(*db, call);
            if task.spec.flags.has(Flags::WRITE) && calls.iter().rev().skip(1).any(is_awaited) {
                return script::needs_more(task);
            }
            let now = self.env.now_ms();
            for (db, call) in calls {
                self.note_use(db, &call, now);
            }
            return self.start_here(&view, region, task);
        }
        if !task.spec.no_touch {
            let (now, writes) = (self.env.now_ms(), task.spec.flags.has(Flags::WRITE));
            let note = |key: &Bytes| self.replica.access_stats().note(task.db, key, now, writes);
            match task.spec.keys.single(&task.args) {
                Some(key) => note(key),
                None => task.call().keys().for_each(note),
            }
        }
        if view.is_sole(region) || task.hops > MAX_HOPS {
            self.start_here(&view, region, task)
        } else {
            self.with_detour(region, task, |task| self.start_here(&view, region, task))
        }
    }

    #[inline]
    fn start_here(self: &Arc<Self>, view: &ClusterView, region: Region, task: Task) -> Started {
        if view.is_sole_everywhere() && task.step.is_none() {
            return self.start_unfenced(view, region, task);
        }
        if self.feeds.gate().is_closed() && matches!(task.spec.in_step(), Handler::Write(_)) {
            return self.start_after_gate(task);
        }
        entry::start(&self.steps(), view, region, task)
    }

    fn start_after_gate(self: &Arc<Self>, task: Task) -> Started {
        let this = self.clone();
        Started::Later(Box::pin(async move {
            this.feeds.gate().pass().await;
            this.run(task).await
        }))
    }

    /// Starts a single-region command without the atomic commit protocol. A write is applied locally and then replicated. A read
    /// does not wait for the outcome of unfinished steps.
    #[inline]
    pub(super) fn start_unfenced(
        self: &Arc<Self>,
        view: &ClusterView,
        region: Region,
        task: Task,
    ) -> Started {
        match task.spec.run {
            Handler::Read(read) => self.reader.start_read(view, region, task, read),
            Handler::Write(_) if self.feeds.gate().is_closed() => self.start_after_gate(task),
            Handler::Write(write) => self.waiters.serving(region, task, |task| {
                self.writer
                    .start_write(view, region, task, write, || Router(self.clone()))
            }),
            _ => Started::Done(Finished::not_done("this command has no key")),
        }
    }

    /// Forwards a command to its coordinator. If the request cannot be sent, tries the other owners and then, with sloppy
    /// quorums, the stand-ins. An unanswered write is resent only if it is known to have had no effect.
    pub(super) async fn forward(self: &Arc<Self>, region: Region, task: &mut Task) -> Finished {
        let finished = if task.hops == 0 && !self.view.load().is_sole_everywhere() {
            resend::forward(&self.steps(), region, task).await
        } else {
            self.send(region, task, None).await
        };
        if let (Some(writer), CommandOutcome::Unknown(_)) = (task.quorum.writer, finished.outcome) {
            self.tracking.table().note_unknown_write(writer);
        }
        finished
    }

    /// Forwards a command to its coordinator, falling back to the preference list. If `only` is set, tries just that node.
    pub(super) async fn send(
        self: &Arc<Self>,
        region: Region,
        task: &Task,
        only: Option<NodeId>,
    ) -> Finished {
        metrics::FORWARDS.increment();
        let hops = task.hops.saturating_add(1);
        if hops > 1 {
            metrics::SECOND_HOPS.increment();
        }
        let quorum = Quorum {
            trace: trace::is_kept(),
            ..task.quorum
        };
        let writes = task.spec.flags.has(Flags::WRITE);
        // Allow the coordinator time to claim a term, read from its peers and reach a quorum.
        let time_limit = self.timeout + self.timeout_for(&task.args);
        let resent = !writes || task.step_options().attempt.is_some();
        let mut tried: SmallVec<[NodeId; 4]> = SmallVec::new();
        let mut refused = None;
        let misanswered = || Finished::unknown("the coordinator sent an unexpected reply");
        while let Some(node) = match only {
            Some(node) => tried.is_empty().then_some(node),
            None => self.next_to_try(region, task, &tried),
        } {
            if !tried.is_empty() && !task.allows_retry(true) {
                return Finished::abandoned();
            }
            let _unreported = self
                .tracking
                .running_at(&self.view.load(), node, region.partition);
            if node == self.view.load().me {
                return Box::pin(self.run(Task {
                    hops: MAX_HOPS,
                    ..task.clone()
                }))
                .await;
            }
            tried.push(node);
            trace::note(Step::SendsOn(node));
            let request = Request::Command(CommandRequest::Execute {
                hops,
                db: task.db,
                quorum,
                args: task.args.to_vec(),
                until_ms: self.until(node, time_limit, task.until_ms),
                step: task.step_options(),
            });
            let sent = Instant::now();
            match self
                .ask_coordinator(node, region, request, (time_limit, resent))
                .await
            {
                Ok(
                    response @ (Response::Finished { .. }
                    | Response::Reply { .. }
                    | Response::Step(_)),
                ) => {
                    let unfold = |reply| {
                        if quorum.trace {
                            trace::absorb(reply)
                        } else {
                            reply
                        }
                    };
                    let finished = Finished::received(response, unfold).unwrap_or_else(misanswered);
                    trace::note(Step::Answered(node));
                    // The coordinator did not run the command if it could not start it in time. Retry at the same node if a large
                    // operation in the region explains the delay.
                    let was_held_up = finished.outcome
                        == CommandOutcome::NotDone(Obstacle::TooLate)
                        && task.until_ms.is_none()
                        && !task.step_options().any_keys
                        && self.progress.last(Some(region)) >= Some(sent);
                    if !was_held_up || !task.allows_retry(true) {
                        return finished;
                    }
                    tried.pop();
                }
                Ok(Response::Long { shape, number }) => {
                    return self.long_replies.long_at(node, shape, number).await;
                }
                Ok(Response::Named(replies)) => {
                    return self.long_replies.named_at(node, replies).await;
                }
                // The node refused without any effect, so the next one may be tried.
                Ok(Response::Refused(why)) => refused = Some(why),
                Err(CallError::NotSent) => {}
                Ok(_) if writes => return misanswered(),
                Err(CallError::NoAnswer) if writes => {
                    metrics::UNKNOWN_OUTCOMES.add(task.step_options().attempt.is_none().into());
                    return Finished::failed(SILENT, "");
                }
                _ => {}
            }
        }
        refused.map_or_else(
            || Finished::not_done("no replica of this key is reachable"),
            Finished::not_done,
        )
    }

    /// Sends a command and waits for `time_limit`. The limit restarts whenever the peer fetches a part of the command, and is
    /// extended while a large operation in the region makes progress. If the command can safely be `resent`, the wait ends as
    /// soon as the peer is down or is replaced for a stalled disk, because its successor serves other clients from then on.
    async fn ask_coordinator(
        &self,
        node: NodeId,
        region: Region,
        request: Request,
        (time_limit, resent): (Duration, bool),
    ) -> Result<Response, CallError> {
        let (mut call, lent) = self.transfers.forward(node, region, &request);
        let is_gone = move || {
            let view = self.view.load();
            let is_stalled = view.sickness(node) == Some(Reason::StalledDisk);
            !view.is_live(node) || is_stalled && view.prefers_other(region.partition, node)
        };
        // The timeout is extended while a large operation makes progress in the command's region. If the command may use any
        // keys, progress in any region (`None`) counts.
        let region =
            (!matches!(request, Request::Command(CommandRequest::Execute { step, .. }) if step.any_keys)).then_some(region);
        drop(request);
        let mut deadline = Instant::now() + time_limit;
        let answer = loop {
            let check = deadline.min(Instant::now() + LIVENESS_CHECK.of(self.timeout) / 4);
            if let Ok(answer) = self.progress.timeout_at(region, check, &mut call).await {
                break answer?;
            }
            if resent && is_gone() {
                return Err(CallError::NoAnswer);
            }
            if Instant::now() < deadline {
                continue;
            }
            let later = lent.as_ref().and_then(|lent| lent.last_read());
            let later = later.map(|read| read + time_limit);
            // Keep waiting for the coordinator while a large command or transfer progresses in any region, since the forwarded
            // command may be queued behind a large step. A timeout would lead to a new term, which would abort that step.
            let behind_a_step = || {
                let view = self.view.load();
                self.progress.later(None).filter(|_| view.is_live(node))
            };
            deadline = later
                .filter(|later| *later > Instant::now())
                .or_else(behind_a_step)
                .ok_or(CallError::NoAnswer)?;
        };
        let fetched = self.transfers.fetch_answer(node, answer).await;
        fetched.map_err(|_| CallError::NoAnswer)
    }

    /// Returns the coordinator of a region, or the next live one of its preference list after those that were tried.
    fn next_to_try(&self, region: Region, task: &Task, tried: &[NodeId]) -> Option<NodeId> {
        let view = self.view.load();
        let untried = |node: &NodeId| !tried.contains(node);
        let first = view
            .coordinator(region.partition)
            .map(|node| view.way_to(node))
            .filter(untried);
        first.or_else(|| {
            let stand_ins = view.ring.stand_ins_of(region).iter().copied();
            view.succession(region)
                .into_iter()
                .chain(stand_ins.filter(|_| !self.is_strict(task)))
                .find(|node| view.is_live(*node) && untried(node))
        })
    }

    pub(super) fn is_strict(&self, task: &Task) -> bool {
        task.quorum
            .strict
            .unwrap_or_else(|| self.quorums.is_strict(task.db))
    }

    /// Returns whether a task is a read or write whose keys are all declared in its arguments and all lie in `region`.
    pub(super) fn lies_in(&self, region: Region, task: &Task) -> bool {
        matches!(task.spec.run, Handler::Read(_) | Handler::Write(_))
            && matches!(self.regions_of(task), Regions::One(own) if own == region)
            && !transaction::is_batch(task.spec)
            && transaction::calls_of(task)
                .iter()
                .all(|(_, call)| !call.reads_undeclared_keys())
    }

    fn regions_of(&self, task: &Task) -> Regions {
        let single = task.spec.keys.single(&task.args);
        if let Some(key) = single {
            return if key.len() <= MAX_KEY_BYTES {
                Regions::One(self.region_of(task.db, key))
            } else {
                Regions::TooLong
            };
        }
        let mut regions = SmallVec::new();
        for key in task.call().keys() {
            if key.len() > MAX_KEY_BYTES {
                return Regions::TooLong;
            }
            regions.push(self.region_of(task.db, key));
        }
        match regions.split_first() {
            Some((first, others)) if others.iter().all(|region| region == first) => {
                Regions::One(*first)
            }
            _ => Regions::Many(regions),
        }
    }
}

/// A restricted handle to the `Coordinator`, with which a write outside a step can forward itself or lock its keys.
pub(super) struct Router(Arc<Coordinator>);

impl Router {
    /// Sends the write to the node that has become its coordinator.
    pub(crate) async fn forward(&self, region: Region, task: &mut Task) -> Finished {
        self.0.forward(region, task).await
    }

    /// Locks an unfenced write's keys so that no step can use them, then waits until no long-running command holds them. Returns
    /// `None` if the locks are not granted by `deadline`.
    pub(crate) async fn lock(
        &self,
        region: Region,
        task: &Task,
        deadline: Instant,
    ) -> Option<Guard> {
        let Router(coordinator) = self;
        let guard = entry::lock(
            &coordinator.steps(),
            entry::key_ids(task),
            Mode::Exclusive,
            deadline,
        )
        .await?;
        coordinator
            .transfers
            .await_keys(region, || task.key_set())
            .await;
        Some(guard)
    }
}

/// The region of each key of a command.
type KeyRegions = SmallVec<[Region; 16]>;

/// Which regions the keys of a command lie in.
enum Regions {
    One(Region),
    /// The region of each key, in order.
    Many(KeyRegions),
    TooLong,
}

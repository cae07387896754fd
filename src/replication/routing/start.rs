//! Starts a task on the [path](super::path) that is chosen for it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::at_coordinator::{
    read_and_confirm_term, reroute, start_after_takeover, start_unfenced_task,
    start_without_key_locks, submit_to_commit_round,
};
use super::path::{ExecutionPath, LocalExecutionPath, TaskWaitReason};
use super::{Router, key_by_key, single_node, unlocked_reads};
use crate::shared::inbox::{LocalTry, Recipient, TaskInbox, TaskOutcome};
use crate::shared::load::LoadGuard;
use crate::shared::trace::{self, TraceEvent};
use crate::shared::transaction::is_watch_fingerprint_command;
use crate::step::consensus::leftovers;
use crate::step::{across, entry};
use crate::{CommandResult, MANY_ARGUMENTS, StartedCommand, Task};
use redynamo_base::id::Region;
use redynamo_cluster::ClusterView;
use redynamo_commands::CommandError;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::core::spec::Flags;
use redynamo_peer::env::blocking;
use redynamo_replica::pages::PreparedBlob;
use redynamo_resp::Reply;

pub const MULTI_PARTITION_REPORT_ERROR: &str =
    "ERR REPORT is for commands whose keys lie in one partition";

impl Router {
    /// Starts a task that reads or writes keys. The caller has checked its arity.
    pub fn start(self: &Arc<Self>, task: Task) -> StartedCommand {
        self.with_own_inbox(|caller| self.submit(&self.view.load(), task, caller))
    }

    /// Like [`Router::start`], but returns `None` if the task is queued for a round or a peer. Its outcome then comes to `caller`,
    /// who passes it to [`Router::resume`]. No change of owners completes while `view` is held.
    pub fn submit(
        self: &Arc<Self>,
        view: &ClusterView,
        task: Task,
        caller: Recipient,
    ) -> Option<StartedCommand> {
        if task.args.len() >= MANY_ARGUMENTS {
            self.env.step_aside();
        }
        if task.options.any_keys {
            let home = entry::first_key_region(&self.core, &task);
            return self.submit_in_region(view, home, task, caller);
        }
        match self.single_region_of_keys(&task) {
            Ok(Some(region)) => self.submit_in_region(view, region, task, caller),
            Ok(None) => Some(self.start_atomic_cross_slot_task(task, ClientMode::Standalone)),
            Err(error) => Some(StartedCommand::Done(error.into())),
        }
    }

    /// Goes on with a task that has left its queue.
    #[inline]
    pub fn resume(self: &Arc<Self>, outcome: TaskOutcome) -> StartedCommand {
        match outcome {
            TaskOutcome::Ran(started) => started,
            TaskOutcome::RanHere(tried, finished) => self.retry_on_corruption(*tried, finished),
            TaskOutcome::Displaced(task, began) => reroute(self, *task, began),
        }
    }

    /// Submits a task for a caller that has no inbox.
    #[inline]
    pub(super) fn with_own_inbox(
        self: &Arc<Self>,
        submit: impl FnOnce(Recipient) -> Option<StartedCommand>,
    ) -> StartedCommand {
        let inbox = TaskInbox::default();
        submit(Recipient(&inbox, 0)).unwrap_or_else(|| {
            let this = self.clone();
            StartedCommand::Later(Box::pin(async move {
                let started = this.resume(inbox.next().await.1);
                this.await_finished(started).await
            }))
        })
    }

    /// Starts a task as one step that may use any keys and, for a client in standalone mode, any databases.
    pub fn start_atomic_cross_slot_task(
        self: &Arc<Self>,
        mut task: Task,
        mode: ClientMode,
    ) -> StartedCommand {
        if task.quorum.report {
            return match self.single_region_of_keys(&task) {
                Ok(Some(region)) if task.spec.in_draft.is_none() => {
                    let view = self.view.load();
                    self.with_own_inbox(|caller| self.submit_in_region(&view, region, task, caller))
                }
                other => StartedCommand::Done(
                    other
                        .err()
                        .unwrap_or(MULTI_PARTITION_REPORT_ERROR.into())
                        .into(),
                ),
            };
        }
        task.allow_any_keys(mode);
        if self.view.load().is_sole_member_and_owner() {
            return self.start(task);
        }
        let started = self.start(task.clone());
        if matches!(&started, StartedCommand::Done(it) if it.outcome.may_be_done()) {
            return started;
        }
        let this = self.clone();
        StartedCommand::Later(Box::pin(async move {
            let finished = this.await_finished(started).await;
            let started = this.retry_refused_step(task, finished);
            this.await_finished(started).await
        }))
    }

    /// Runs a step over any keys in another way, if it has `finished` without effect and there is one.
    pub(super) fn retry_refused_step(
        self: &Arc<Self>,
        mut task: Task,
        finished: CommandResult,
    ) -> StartedCommand {
        if key_by_key::may_succeed_key_by_key(&task, finished.outcome) {
            self.start_key_by_key(task)
        } else if finished.needs_other_regions()
            && (task.is_plain_command() || self.view.load().is_sole_member_and_owner())
        {
            // The coordinator runs an older version, or the cluster has shrunk meanwhile.
            task.step_state_mut().runs_here = true;
            self.start(task)
        } else {
            StartedCommand::Done(finished)
        }
    }

    /// Returns whether a write that starts now runs, or queues for its keys, before [`Router::start`] returns.
    pub fn runs_before_later_tasks(&self, task: &Task) -> bool {
        let mut task = task.clone();
        if !matches!(self.single_region_of_keys(&task), Ok(Some(_))) {
            task.options.any_keys = true;
        }
        let home = entry::first_key_region(&self.core, &task);
        matches!(
            self.choose_path(&self.view.load(), home, &task),
            ExecutionPath::SingleNode(_)
                | ExecutionPath::Coordinate(LocalExecutionPath::Direct | LocalExecutionPath::Round)
        )
    }

    pub async fn run(self: &Arc<Self>, task: Task) -> CommandResult {
        self.run_with_streamed_reply(task)
            .await
            .fetch_whole_reply()
            .await
    }

    /// Runs a command to completion. A long reply may still have to be fetched from the node that produced it.
    pub(super) async fn run_with_streamed_reply(self: &Arc<Self>, task: Task) -> CommandResult {
        let began = Instant::now();
        let finished = self.await_finished(self.start(task)).await;
        self.record_latency(began.elapsed(), &finished.reply);
        finished
    }

    /// Reports a client command's latency to the throttle, which slows background work when latency rises. Failed commands are
    /// not reported.
    #[inline]
    pub fn record_latency(&self, took: Duration, reply: &Reply) {
        if !reply.is_error() {
            self.throttle.record_latency(took);
        }
    }

    /// Submits a task whose first key lies in `home`.
    pub(super) fn submit_in_region(
        self: &Arc<Self>,
        view: &ClusterView,
        home: Region,
        mut task: Task,
        caller: Recipient,
    ) -> Option<StartedCommand> {
        Some(match self.choose_path(view, home, &task) {
            ExecutionPath::Refuse(finished) => StartedCommand::Done(*finished),
            ExecutionPath::Wait(delay) => self.wait_then_start_task(delay, home, task),
            ExecutionPath::SingleNode(regions) => {
                return single_node::submit_task(self, regions, task, caller);
            }
            ExecutionPath::RunHere => {
                across::spawn_cross_node_step(self.steps.across(), home, task, None)
            }
            ExecutionPath::ReadWithoutLocks(reads) => {
                unlocked_reads::start(self, view, task, reads)
            }
            ExecutionPath::Forward(runner) => {
                let entered = match LoadGuard::admit(&self.load, view, &task.args) {
                    Ok(entered) => entered,
                    Err(overloaded) => return Some(StartedCommand::Done(overloaded)),
                };
                if runner.is_none()
                    && let Some(batch) = self.choose_batch(view, home, &mut task)
                {
                    self.add_to_batch(batch, (home, task), entered, caller.address());
                    return None;
                }
                let this = self.clone();
                StartedCommand::Later(Box::pin(async move {
                    let _entered = entered;
                    this.forward(home, &mut task, runner, None).await
                }))
            }
            ExecutionPath::Coordinate(path) => {
                trace::record_event(TraceEvent::Coordinates(home.partition));
                trace::record_down_owners(view, home);
                self.record_access_to_keys(&task);
                if !is_watch_fingerprint_command(task.spec) || view.is_sole_replica(home) {
                    return self.submit_as_coordinator(view, home, path, task, caller);
                }
                self.start_replicated_watch(task, |task| {
                    self.with_own_inbox(|own| {
                        self.submit_as_coordinator(view, home, path, task, own)
                    })
                })
            }
        })
    }

    #[inline]
    fn record_access_to_keys(&self, task: &Task) {
        let now = self.env.now_ms();
        match task
            .spec
            .keys
            .single(&task.args)
            .filter(|_| !task.spec.no_touch)
        {
            Some(key) => self.replica.access_stats().record_access(
                task.db,
                key,
                now,
                task.spec.flags.has(Flags::WRITE),
            ),
            None => task
                .calls()
                .for_each(|(db, call)| self.record_key_access(db, &call, now)),
        }
    }

    #[inline]
    fn submit_as_coordinator(
        self: &Arc<Self>,
        view: &ClusterView,
        home: Region,
        path: LocalExecutionPath,
        task: Task,
        caller: Recipient,
    ) -> Option<StartedCommand> {
        if let LocalExecutionPath::LeasedRead(_, read) = path {
            let failed_reads = self.replica.known_damage().failed_reads();
            if let Some(finished) = self.reader.read_if_leased(view, home, &task, read) {
                let tried = LocalTry {
                    task,
                    region: home,
                    failed_reads,
                };
                return Some(self.retry_on_corruption(tried, finished));
            }
        }
        let start = |task, start: &dyn Fn(Task) -> StartedCommand| {
            Some(self.start_with_retry_on_corruption(view, home, task, start))
        };
        match path {
            LocalExecutionPath::Direct => Some(start_without_key_locks(self, view, home, task)),
            LocalExecutionPath::LeasedRead(term, _) if !self.leases.is_enabled() => {
                start(task, &|task| {
                    read_and_confirm_term(self, view, home, task, term)
                })
            }
            // A round confirms the term once for all its reads.
            LocalExecutionPath::LeasedRead(..) | LocalExecutionPath::Round => {
                submit_to_commit_round(self, view, home, task, caller)
            }
            LocalExecutionPath::Unfenced => start(task, &|task| {
                start_unfenced_task(self, view, home, task, None)
            }),
            LocalExecutionPath::QuorumRead(term) => start(task, &|task| {
                start_unfenced_task(self, view, home, task, Some(term))
            }),
            LocalExecutionPath::Takeover => {
                start(task, &|task| start_after_takeover(self, view, home, task))
            }
            LocalExecutionPath::Across => start(task, &|task| match LoadGuard::admit(
                &self.load, view, &task.args,
            ) {
                Ok(entered) => {
                    across::spawn_cross_node_step(self.steps.across(), home, task, Some(entered))
                }
                Err(overloaded) => StartedCommand::Done(overloaded),
            }),
        }
    }

    /// Waits out a delay, and then chooses the task's path anew.
    pub(super) fn wait_then_start_task(
        self: &Arc<Self>,
        delay: TaskWaitReason,
        home: Region,
        mut task: Task,
    ) -> StartedCommand {
        let this = self.clone();
        StartedCommand::Later(Box::pin(async move {
            match delay {
                TaskWaitReason::Disk(rows) => {
                    this.disk_reads().read_ahead(rows).await;
                    task.step_state_mut().has_read_ahead = true;
                }
                TaskWaitReason::Leftovers
                    if !leftovers::try_await_unfinished_steps(this.steps.consensus(), &task)
                        .await =>
                {
                    return entry::timeout_error(&task, entry::KEYS_LOCKED_ERROR);
                }
                TaskWaitReason::Leftovers => {}
                TaskWaitReason::NextView => {
                    return this
                        .await_finished(reroute(&this, task, Instant::now()))
                        .await;
                }
                TaskWaitReason::Blobs => return this.store_large_args_then_run(home, task).await,
                TaskWaitReason::Gate => this.gate.wait_until_open().await,
                TaskWaitReason::Regions(regions) => {
                    let keys = task.key_set();
                    while this.is_blocked_by_long_command(&regions, || keys.clone()) {
                        for region in &regions {
                            if let Err(busy) = this
                                .running_scripts
                                .await_slow_script_or_busy_error(*region)
                                .await
                            {
                                return busy.into();
                            }
                            this.transfers
                                .await_keys_released(*region, || keys.clone())
                                .await;
                        }
                    }
                }
            }
            this.run_with_streamed_reply(task).await
        }))
    }

    /// Writes a task's large arguments to blobs on another thread, and then runs it.
    async fn store_large_args_then_run(
        self: &Arc<Self>,
        home: Region,
        task: Task,
    ) -> CommandResult {
        let (pages, in_progress) = (
            self.replica.large_values().clone(),
            self.progress.begin(home),
        );
        let large = task.args.iter().filter(|arg| pages.needs_new_blob(arg));
        let large: Vec<Bytes> = large.cloned().collect();
        let prepare = move || {
            large
                .into_iter()
                .map(|arg| pages.write_blob_in_advance(arg))
                .collect()
        };
        let prepared: Vec<PreparedBlob> = match blocking(&*self.env, prepare).await {
            Some(Ok(prepared)) => prepared,
            Some(Err(fault)) => return CommandError::Fault(fault).into(),
            None => return CommandResult::too_few_replicas("this node is stopping"),
        };
        drop(in_progress);
        let finished = self.run_with_streamed_reply(task).await;
        self.env.drop_aside(prepared);
        finished
    }

    /// Returns the region of a task's keys, if it names them all and they have only one.
    #[inline]
    pub(super) fn single_region_of_keys(
        &self,
        task: &Task,
    ) -> Result<Option<Region>, CommandError> {
        if task.as_call().reads_undeclared_keys() {
            return Ok(None);
        }
        task.check_key_lengths()?;
        let partitions = self.replica.partitions();
        let mut regions = task.key_ids().iter().map(|key| key.region(partitions));
        let first = regions.next();
        Ok(first.filter(|_| regions.all(|region| Some(region) == first)))
    }
}

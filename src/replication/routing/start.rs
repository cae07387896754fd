//! Starts a task on the [path](super::path) that is chosen for it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::at_coordinator::{
    read_and_confirm_term, reroute, start_after_takeover, start_in_commit_round,
    start_unfenced_task, start_without_key_locks,
};
use super::path::{ExecutionPath, LocalExecutionPath, TaskWaitReason};
use super::{Router, key_by_key, single_node, unlocked_reads};
use crate::shared::load::LoadGuard;
use crate::shared::trace::{self, TraceEvent};
use crate::shared::transaction::is_watch_fingerprint_command;
use crate::step::consensus::leftovers;
use crate::step::{across, entry};
use crate::{CommandResult, MANY_ARGUMENTS, MAX_HOPS, StartedCommand, Task};
use redynamo_base::id::Region;
use redynamo_cluster::ClusterView;
use redynamo_commands::CommandError;
use redynamo_commands::core::errors::check_key_length;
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
        if task.args.len() >= MANY_ARGUMENTS {
            self.env.step_aside();
        }
        if task.step.as_ref().is_some_and(|it| it.options.any_keys) {
            return self.start_in_region(entry::first_key_region(&self.core, &task), task);
        }
        match self.single_region_of_keys(&task) {
            Ok(Some(region)) => self.start_in_region(region, task),
            Ok(None) => self.start_atomic_cross_slot_task(task, ClientMode::Standalone),
            Err(error) => StartedCommand::Done(error.into()),
        }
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
                    self.start_in_region(region, task)
                }
                other => StartedCommand::Done(
                    other
                        .err()
                        .unwrap_or(MULTI_PARTITION_REPORT_ERROR.into())
                        .into(),
                ),
            };
        }
        let options = &mut task.step_state_mut().options;
        (options.any_keys, options.one_database) = (true, mode == ClientMode::Cluster);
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
            let started = if key_by_key::may_succeed_key_by_key(&task, finished.outcome) {
                this.start_key_by_key(task)
            } else if finished.needs_other_regions()
                && (task.is_plain_command() || this.view.load().is_sole_member_and_owner())
            {
                // The coordinator runs an older version, or the cluster has shrunk meanwhile.
                task.step_state_mut().runs_here = true;
                this.start(task)
            } else {
                return finished;
            };
            this.await_finished(started).await
        }))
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

    /// Starts a task whose first key lies in `home`.
    pub(super) fn start_in_region(
        self: &Arc<Self>,
        home: Region,
        mut task: Task,
    ) -> StartedCommand {
        // Hold the view while starting: an ownership change cannot complete while the view is referenced.
        let view = self.view.load();
        let local = match self.choose_path(&view, home, &task) {
            ExecutionPath::Refuse(finished) => return StartedCommand::Done(*finished),
            ExecutionPath::Wait(delay) => return self.wait_then_start_task(delay, home, task),
            ExecutionPath::SingleNode(regions) => {
                return single_node::start_task(self, regions, task);
            }
            ExecutionPath::RunHere => {
                return across::spawn_cross_node_step(self.steps.across(), home, task, None);
            }
            ExecutionPath::ReadWithoutLocks(reads) => {
                return unlocked_reads::start(self, &view, task, reads);
            }
            ExecutionPath::Forward(runner) => {
                let (this, entered) = match LoadGuard::admit(&self.load, &view, &task.args) {
                    Ok(entered) => (self.clone(), entered),
                    Err(overloaded) => return StartedCommand::Done(overloaded),
                };
                return StartedCommand::Later(Box::pin(async move {
                    let _entered = entered;
                    this.forward(home, &mut task, runner).await
                }));
            }
            ExecutionPath::Coordinate(local) => local,
        };
        trace::record_event(TraceEvent::Coordinates(home.partition));
        trace::record_down_owners(&view, home);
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
        let start = |task| self.start_as_coordinator(&view, home, local, task);
        if view.is_sole_replica(home) || task.is_batch() {
            return start(task);
        }
        let start = |task: Task| {
            if is_watch_fingerprint_command(task.spec) {
                self.start_replicated_watch(task, start)
            } else {
                start(task)
            }
        };
        if task.hops > MAX_HOPS {
            start(task)
        } else {
            self.start_with_retry_on_corruption(home, task, start)
        }
    }

    #[inline]
    fn start_as_coordinator(
        self: &Arc<Self>,
        view: &ClusterView,
        home: Region,
        path: LocalExecutionPath,
        task: Task,
    ) -> StartedCommand {
        match path {
            LocalExecutionPath::Direct => start_without_key_locks(self, view, home, task),
            LocalExecutionPath::Unfenced => start_unfenced_task(self, view, home, task, None),
            LocalExecutionPath::Takeover => start_after_takeover(self, view, home, task),
            LocalExecutionPath::QuorumRead(term) => {
                start_unfenced_task(self, view, home, task, Some(term))
            }
            LocalExecutionPath::LeasedRead(term, read) => {
                match self.reader.read_if_leased(view, home, &task, read) {
                    Some(finished) => StartedCommand::Done(finished),
                    // A round confirms the term once for all its reads.
                    None if self.leases.is_enabled() => {
                        start_in_commit_round(self, view, home, entry::key_ids(&task), task)
                    }
                    None => read_and_confirm_term(self, view, home, task, term),
                }
            }
            LocalExecutionPath::Round(keys) => start_in_commit_round(self, view, home, keys, task),
            LocalExecutionPath::Across => match LoadGuard::admit(&self.load, view, &task.args) {
                Ok(entered) => {
                    across::spawn_cross_node_step(self.steps.across(), home, task, Some(entered))
                }
                Err(overloaded) => StartedCommand::Done(overloaded),
            },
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
    fn single_region_of_keys(&self, task: &Task) -> Result<Option<Region>, CommandError> {
        let region_of = |key: &Bytes| check_key_length(key).map(|()| self.region_of(task.db, key));
        let call = task.as_call();
        if call.reads_undeclared_keys() {
            return Ok(None);
        }
        if let Some(key) = task.spec.keys.single(&task.args) {
            return region_of(key).map(Some);
        }
        let mut only = None;
        for key in call.keys() {
            let region = region_of(key)?;
            if *only.get_or_insert(region) != region {
                return Ok(None);
            }
        }
        Ok(only)
    }
}

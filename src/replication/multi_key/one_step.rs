//! Runs a command, transaction or script over any keys and databases as one step on a single node. See rule 16 (one step). In a
//! cluster, the work is passed to [`step`](crate::replication::step).
//!
//! Work that cannot be one step is detected before it changes anything, and runs through the caller's fallback.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::id::{Db, Region};
use crate::base::limits::MAX_KEY_BYTES;
use crate::cluster::{ClusterView, LISTINGS};
use crate::commands::core::handling::Mark;
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::commands::core::session::{ClientMode, Quorum};
use crate::commands::core::spec::Handler;
use crate::commands::{Call, CommandError};
use crate::memory::HEADROOM;
use crate::model::{Fault, KeySet};
use crate::replica::{Demand, StepScope};
use crate::replication::pubsub::events::Noted;
use crate::replication::scripts::{script, transaction};
use crate::replication::step::{across, entry, leftovers};
use crate::replication::trace::{self, Step};
use crate::replication::tracking::Attribution;
use crate::replication::{Coordinator, CoordinatorCore, Finished, Started, Task, WriteCommand};

/// The maximum number of keys to prefetch. More rows would be evicted from the CPU cache before use.
const MOST_PREFETCHED: usize = 256;

/// A handle for starting multi-key commands as one atomic step.
#[derive(Clone, Copy)]
pub struct MultiKey<'a> {
    coordinator: &'a Arc<Coordinator>,
    core: &'a CoordinatorCore,
}

impl Coordinator {
    pub fn multi_key(self: &Arc<Self>) -> MultiKey<'_> {
        MultiKey {
            coordinator: self,
            core: &self.core,
        }
    }
}

impl MultiKey<'_> {
    /// Returns whether a command with keys in any partitions can run as one atomic step. It cannot with the `REPORT` option,
    /// whose reply describes the replicas of only one partition.
    pub(crate) fn takes_steps(self, quorum: Quorum) -> bool {
        !quorum.report
    }

    /// Starts a task as one step, or calls `otherwise` if that is impossible.
    pub fn start_step(
        self,
        task: Task,
        mode: ClientMode,
        otherwise: impl FnOnce(Task) -> Started + Send + 'static,
    ) -> Started {
        // Hold the cluster view while starting the step: an ownership change cannot complete while the view is referenced.
        let view = self.core.view.load();
        if !self.takes_steps(task.quorum) {
            return otherwise(task);
        }
        if leftovers::hold_up(&self.coordinator.steps, &view, &task) {
            let this = self.coordinator.clone();
            return leftovers::wait(&self.coordinator.steps(), task, move |task| {
                this.multi_key().start_step(task, mode, otherwise)
            });
        }
        let calls = transaction::calls_of(&task);
        let Some(regions) = self.named_regions(&calls) else {
            return otherwise(task);
        };
        let keys = LazyCell::new(|| task.key_set());
        let keys = || KeySet::clone(&keys);
        if self.is_held_up(&task, &regions, &keys) {
            let (this, keys, task) = (self.coordinator.clone(), keys(), task.clone());
            return Started::Later(Box::pin(async move {
                match this.multi_key().await_regions(&task, &regions, &keys).await {
                    Ok(()) => {
                        this.finish(this.multi_key().start_step(task, mode, otherwise))
                            .await
                    }
                    Err(busy) => busy.into(),
                }
            }));
        }
        let is_command = !transaction::is(task.spec) && !script::is(task.spec);
        if !view.is_sole_everywhere() {
            return self.start_cluster_step(task.clone(), mode, is_command, otherwise);
        }
        let now = self.core.env.now_ms();
        // Record key accesses for eviction. Scripts are skipped, because they record their own as they run.
        for (db, call) in calls.iter().filter(|(_, call)| !script::is(call.spec)) {
            self.core.note_use(*db, call, now);
        }
        if is_command {
            self.core
                .replica
                .reader()
                .prefetch(task.db, task.call().keys().take(MOST_PREFETCHED));
        }
        let scope = StepScope {
            db: task.db,
            databases: if mode == ClientMode::Cluster {
                0
            } else {
                self.core.databases
            },
            regions,
            demand: Demand {
                keys: &keys,
                length: task.length(&self.core.replica),
                may_refuse: true,
            },
            now: &|| self.core.env.now_ms(),
        };
        let had_failed = self.core.replica.committer().has_failed();
        match self.run_step(&task, scope) {
            Err(error) if is_no_step(error.outcome(), is_command) => otherwise(task.clone()),
            Err(CommandError::Fault(Fault::Stopped)) => {
                self.start_step(task.clone(), mode, otherwise)
            }
            Err(error) => self.core.once_stored(error.into(), None, had_failed),
            Ok(Started::Done(finished)) => self.core.once_stored(finished, None, had_failed),
            Ok(started) => started,
        }
    }

    /// Sends a step to the coordinator of its first key.
    fn start_cluster_step(
        self,
        task: Task,
        mode: ClientMode,
        is_command: bool,
        otherwise: impl FnOnce(Task) -> Started + Send + 'static,
    ) -> Started {
        let view = self.core.view.load();
        let is_listing = is_command && matches!(task.spec.in_step(), Handler::Read(_));
        if is_listing && task.spec.has(Mark::UsesAllKeys) && self.reads_unfenced(&view, &task) {
            return otherwise(task);
        }
        let mut step = task.clone();
        let options = &mut step.step_mut().options;
        (options.any_keys, options.one_database) = (true, mode == ClientMode::Cluster);
        // A node of 0.3.0 cannot evaluate such a step, and for a client in cluster mode it covers the slots of this node.
        let stays = mode == ClientMode::Cluster || !view.all_can(LISTINGS);
        let (steps, this) = (self.coordinator.steps(), self.coordinator.clone());
        let started = if stays && transaction::uses_all_keys(&step) {
            across::start(&steps, entry::home_of(&steps, &step), step, None)
        } else {
            self.coordinator.start(step)
        };
        if matches!(&started, Started::Done(it) if !is_no_step(it.outcome, is_command)) {
            return started;
        }
        Started::Later(Box::pin(async move {
            match this.finish(started).await {
                finished if is_no_step(finished.outcome, is_command) => {
                    // If the cluster has meanwhile shrunk to this node, the task can run as a local step after all.
                    let is_sole = this.view.load().is_sole_everywhere();
                    this.finish(if is_sole {
                        this.multi_key().start_step(task, mode, otherwise)
                    } else {
                        otherwise(task)
                    })
                    .await
                }
                finished => finished,
            }
        }))
    }

    /// Returns whether any part of the task's database is read without a majority of its owners, and so without a lock.
    fn reads_unfenced(self, view: &ClusterView, task: &Task) -> bool {
        view.ring.partitions().iter().any(|partition| {
            let (steps, db) = (&self.coordinator.steps, task.db);
            let region = Region { db, partition };
            entry::is_weak(self.core, view, region, task.quorum, true)
                || !view.reaches_majority(region)
                    && (view.ring.owner_count(region) <= 2
                        || entry::may_go_unfenced(steps, region, task.quorum, true))
        })
    }

    /// Returns the regions of the keys that commands name or list; `None` if a key is too long.
    fn named_regions(self, calls: &[(Db, Call)]) -> Option<BTreeSet<Region>> {
        let partitions = self.core.replica.partitions();
        let lists = |(_, call): &&(Db, Call)| call.spec.has(Mark::UsesAllKeys);
        let listed = calls.iter().filter(lists).flat_map(|&(db, _)| {
            let all = partitions.iter();
            all.map(move |partition| Some(Region { db, partition }))
        });
        let keys = calls
            .iter()
            .flat_map(|(db, call)| call.keys().map(move |key| (*db, key)));
        // Skip the empty key, which is the placeholder for a script that declares no keys. Its region is locked later if a
        // command does access it.
        keys.filter(|(_, key)| !key.is_empty())
            .map(|(db, key)| (key.len() <= MAX_KEY_BYTES).then(|| self.core.region_of(db, key)))
            .chain(listed)
            .collect()
    }

    /// Returns whether running the step now would block the thread: because an export has paused writes, a slow script holds one
    /// of its regions, or a long command holds one of its keys.
    fn is_held_up(
        self,
        task: &Task,
        regions: &BTreeSet<Region>,
        keys: &impl Fn() -> KeySet,
    ) -> bool {
        let (running, long_work) = (
            self.coordinator.scripts.running(),
            self.core.replica.long_work(),
        );
        self.coordinator.feeds.gate().is_closed()
            && matches!(task.spec.in_step(), Handler::Write(_))
            || running
                .holding_one_of(|held| regions.contains(&held))
                .is_some()
            || regions.iter().any(|region| long_work.holds(*region, keys))
    }

    /// Waits until no export pauses writes, no script holds `regions`, and no long command has reserved `keys`, so that the step
    /// can run without blocking its thread.
    async fn await_regions(
        self,
        task: &Task,
        regions: &BTreeSet<Region>,
        keys: &KeySet,
    ) -> Result<(), CommandError> {
        while self.is_held_up(task, regions, &|| keys.clone()) {
            self.coordinator.feeds.gate().pass().await;
            for region in regions {
                self.coordinator.scripts.running().wait_for(*region).await?;
                self.coordinator
                    .transfers
                    .await_keys(*region, || keys.clone())
                    .await;
            }
        }
        Ok(())
    }

    fn run_step(self, task: &Task, scope: StepScope) -> Result<Started, CommandError> {
        if let Some(first) = scope.regions.first() {
            trace::note(Step::Coordinates(first.partition));
        }
        match task.spec.in_step() {
            Handler::Write(write) => self.write_step(task, write, scope),
            Handler::Read(read) => {
                let (publisher, mut misses) = (&self.coordinator.publisher, Vec::new());
                let reply = self.core.replica.evaluator().view_step(scope, |view| {
                    misses = publisher.misses_of(task, view);
                    read(&task.call(), view)
                })?;
                publisher.notify(misses);
                trace::note(Step::Evaluated);
                // Check that the reply fits under `maxmemory`. So far it shares its values with the cache, but encoding it will
                // copy them.
                if HEADROOM.is_limited() {
                    HEADROOM.check(reply.memory())?;
                }
                Ok(Started::Done(reply.into()))
            }
            _ => Err(Obstacle::OtherRegion.into()),
        }
    }

    fn write_step(
        self,
        task: &Task,
        command: WriteCommand,
        scope: StepScope,
    ) -> Result<Started, CommandError> {
        let (mut noted, mut turn) = (Noted::default(), None);
        let writer = task.quorum.writer.map(Attribution::to);
        let done = self.core.replica.evaluator().update_step(scope, |draft| {
            trace::note(Step::Locked);
            drop(turn.take());
            let reply = self
                .coordinator
                .evaluator
                .change(&task.call(), command, draft, &mut noted);
            // Abort if an export is taking its snapshot: it may have copied some regions already, and would get half the step.
            if self.coordinator.feeds.gate().is_closed() {
                return Err(Fault::Stopped.into());
            }
            reply.map(|reply| {
                turn = self.coordinator.publisher.take_turn(&noted);
                (
                    reply,
                    draft
                        .working_set()
                        .changed_collections()
                        .cloned()
                        .collect::<Vec<_>>(),
                )
            })
        });
        drop(writer);
        let ((reply, changed), commit) =
            done.inspect_err(|_| self.coordinator.evaluator.discard(&mut noted))?;
        self.coordinator.publisher.publish_noted(noted);
        drop(turn);
        let Some(commit) = commit else {
            return Ok(Started::Done(Finished::done(reply, None)));
        };
        trace::note(Step::Replicates(0));
        let started = Started::Committed(Finished::done(reply, Some(commit.last)), commit.ticket);
        Ok(self
            .coordinator
            .waiters
            .serving_changed(task, changed, started))
    }
}

/// Returns whether a task that failed as one atomic step must be rerun in non-atomic pieces: it needs another region, or it is a
/// single command that ran out of memory. Such a command may fit key by key, which lets a large `DEL` succeed when memory is
/// short.
fn is_no_step(outcome: CommandOutcome, is_command: bool) -> bool {
    outcome == CommandOutcome::NotDone(Obstacle::OtherRegion)
        || is_command && outcome == CommandOutcome::NotDone(Obstacle::NoMemory)
}

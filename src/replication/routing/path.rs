//! Decides how a task runs: [`Router::choose_path`]. It is called anew after each wait, and after a try without effect. What shows
//! only once a task has started changes its path in these places:
//!
//! | where | when | the task then runs |
//! |---|---|---|
//! | `single_node` | a quick script or transaction runs on a single node | in a round with others |
//! | `at_coordinator` | a quorum read fails, or meets expired data | in a round |
//! | `at_coordinator` | a takeover finds no majority | on [stand-ins](stand_ins): across coordinators, or unfenced |
//! | `at_coordinator` | a read of several keys finds them unlocked and leased | at once, instead of in a round |
//! | `resend` | this node coordinates one of its keys, or it has timed out on a peer | across coordinators, from here |
//! | `key_by_key` | it lacks memory for one step | in pieces |

use std::cell::LazyCell;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Router, unlocked_reads};
use crate::shared::core::{NextHop, PASSED_TO_RUNNER};
use crate::shared::quorum::check_quorum;
use crate::shared::write_error::WriteError;
use crate::step::consensus::{leftovers, resend};
use crate::step::{entry, stand_ins};
use crate::{CommandResult, MAX_HOPS, Task};
use redynamo_base::id::{NodeId, Region, Term};
use redynamo_base::metrics;
use redynamo_cluster::ClusterView;
use redynamo_commands::CommandError;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::spec::{Handler, ReadFn};
use redynamo_model::KeySet;
use redynamo_model::intent::KeyId;

pub(super) enum ExecutionPath {
    Refuse(Box<CommandResult>),
    Wait(TaskWaitReason),
    /// One step under the locks of these regions, in a cluster of one node.
    SingleNode(BTreeSet<Region>),
    /// A step across coordinators that this node runs, although it may coordinate none of the keys.
    RunHere,
    /// A read at several coordinators, which takes locks only if it meets a write.
    ReadWithoutLocks(unlocked_reads::DividedReads),
    /// Another node coordinates the first key, or is this runner of the steps on a hot key.
    Forward(Option<NodeId>),
    /// This node coordinates the first key.
    Coordinate(LocalExecutionPath),
}

pub(super) enum LocalExecutionPath {
    /// On one region of a single node, which needs neither terms nor key locks.
    Direct,
    /// Without an intent, because the quorum need not overlap all others.
    Unfenced,
    /// After this node has fenced the region. Without a majority, on stand-ins or not at all.
    Takeover,
    /// A read that must query replicas.
    QuorumRead(Term),
    /// A read of one key that no step has locked.
    LeasedRead(Term, ReadFn),
    /// A step whose keys all have this coordinator.
    Round,
    /// A step across coordinators, or over a whole database.
    Across,
}

/// What a task waits for before its path is chosen anew.
pub(super) enum TaskWaitReason {
    /// Steps that were open when the cluster shrank to this node.
    Leftovers,
    /// A slow script or a long command in one of these regions, which would block the thread.
    Regions(BTreeSet<Region>),
    /// The reading of these rows from disk.
    Disk(Vec<Bytes>),
    /// The writing of its large arguments.
    Blobs,
    /// The cut for an export or backup.
    Gate,
    /// A view with more replicas, which often follows a change.
    NextView,
}

fn refuse(why: impl Into<CommandResult>) -> ExecutionPath {
    ExecutionPath::Refuse(Box::new(why.into()))
}

impl Router {
    /// Chooses the path of a task whose first key lies in `first_key_region`.
    #[inline]
    pub(super) fn choose_path(
        &self,
        view: &ClusterView,
        first_key_region: Region,
        task: &Task,
    ) -> ExecutionPath {
        let (options, handler) = (task.options, task.spec.in_step());
        let (is_single, is_read) = (
            view.is_sole_member_and_owner(),
            matches!(handler, Handler::Read(_)),
        );
        let shortfall =
            || (!is_read).then(|| self.path_if_quorum_unreachable(view, first_key_region, task))?;
        let disk = || {
            self.disk_reads()
                .slow_rows_of(task)
                .map(|rows| ExecutionPath::Wait(TaskWaitReason::Disk(rows)))
        };
        if let Err(obstacle) = self.site.check_loaded(task) {
            return refuse(CommandError::from(obstacle));
        }
        if leftovers::must_await_unfinished_steps(self.steps.consensus(), view, task) {
            return ExecutionPath::Wait(TaskWaitReason::Leftovers);
        }
        if is_single && options.attempt.is_some() {
            return refuse(resend::wrong_term_error(None));
        }
        if options.any_keys
            && (is_single || task.hops == PASSED_TO_RUNNER || task.hops == 0 && !task.is_batch())
        {
            match self.regions_of_keys(task) {
                Err(error) => return refuse(error),
                Ok(_) if is_single && !is_read && self.gate.is_closed() => {
                    return ExecutionPath::Wait(TaskWaitReason::Gate);
                }
                Ok(regions) if self.is_blocked_by_long_command(&regions, || task.key_set()) => {
                    return ExecutionPath::Wait(TaskWaitReason::Regions(regions));
                }
                Ok(regions) if is_single => {
                    return disk().unwrap_or(ExecutionPath::SingleNode(regions));
                }
                Ok(_) if must_run_here(task) => {
                    return shortfall().unwrap_or(ExecutionPath::RunHere);
                }
                Ok(_) => {}
            }
        }
        if options.any_keys && task.hops < MAX_HOPS && task.turn().is_none() {
            if let Some(reads) = unlocked_reads::divide(self, view, task) {
                return ExecutionPath::ReadWithoutLocks(reads);
            }
            match self
                .steps
                .across()
                .shared_runner_for(view, first_key_region, task)
            {
                Some(runner) if runner != view.me => return ExecutionPath::Forward(Some(runner)),
                Some(_) if task.hops == 0 => {
                    return shortfall().unwrap_or(ExecutionPath::RunHere);
                }
                _ => {}
            }
        }
        match self.next_hop_in_view(view, first_key_region, task) {
            NextHop::Here => {}
            NextHop::Elsewhere => return ExecutionPath::Forward(None),
            NextHop::Nowhere(why) => return refuse(CommandResult::too_few_replicas(why)),
        }

        if self
            .running_scripts
            .slow_script_holding(first_key_region)
            .is_some()
            || self
                .replica
                .long_work_registry()
                .holds_keys(first_key_region, || task.key_set())
        {
            return ExecutionPath::Wait(TaskWaitReason::Regions([first_key_region].into()));
        }
        if task.needs_blob_files_for_args(&self.replica) {
            return ExecutionPath::Wait(TaskWaitReason::Blobs);
        }
        if let Some(path) = disk() {
            return path;
        }
        if is_single {
            return ExecutionPath::Coordinate(LocalExecutionPath::Direct);
        }
        // An owner whose data is damaged passes reads on to another owner. A takeover there would depose the coordinator.
        let is_detour = is_read && task.hops > MAX_HOPS;
        if !options.any_keys
            && (is_detour
                || entry::lacks_quorum_overlap(self, view, first_key_region, task.quorum, is_read))
        {
            return ExecutionPath::Coordinate(LocalExecutionPath::Unfenced);
        }

        let term = self
            .steps
            .consensus()
            .own_coordinator_term(first_key_region);
        let Some(term) = term.filter(|_| {
            view.has_live_majority(first_key_region)
                || is_read && can_confirm_term(view, first_key_region)
        }) else {
            return ExecutionPath::Coordinate(LocalExecutionPath::Takeover);
        };
        if options.attempt.is_some_and(|attempt| attempt.term != term) {
            return refuse(resend::wrong_term_error(Some(term)));
        }
        let (locks, keys) = (self.steps.locks(), task.key_ids());
        if locks.any_unlocked_while_undecided(keys)
            && stand_ins::needs_decided_keys(self, first_key_region, task)
        {
            return refuse(CommandResult::too_few_replicas(entry::KEYS_LOCKED_ERROR));
        }
        if let Handler::Read(read) = handler
            && !options.any_keys
        {
            if self.must_query_replicas(view, first_key_region, task) {
                return ExecutionPath::Coordinate(LocalExecutionPath::QuorumRead(term));
            }
            if keys.len() == 1 && !locks.must_read_wait(keys) {
                return ExecutionPath::Coordinate(LocalExecutionPath::LeasedRead(term, read));
            }
        }
        if let Some(path) = shortfall() {
            return path;
        }
        let is_here = |key: &KeyId| {
            let region = key.region(self.replica.partitions());
            region == first_key_region
                || view.has_live_majority(region)
                    && self
                        .steps
                        .consensus()
                        .own_coordinator_term(region)
                        .is_some()
        };
        let spans = task.step.as_ref().is_some_and(|it| it.spans)
            || task.spec.has(Mark::UsesAllKeys)
            || !keys.iter().all(is_here);
        ExecutionPath::Coordinate(if spans {
            LocalExecutionPath::Across
        } else {
            LocalExecutionPath::Round
        })
    }

    /// Returns whether a read must query replicas, because it uses `REPORT` or an R above a majority.
    pub(super) fn must_query_replicas(
        &self,
        view: &ClusterView,
        region: Region,
        task: &Task,
    ) -> bool {
        let owners = view.ring.owner_count(region);
        task.quorum.report || self.quorums.for_read_task(task, owners).replicas > owners / 2 + 1
    }

    /// Returns the path of a write that asks for more than a majority, if too few replicas are reachable for that.
    fn path_if_quorum_unreachable(
        &self,
        view: &ClusterView,
        region: Region,
        task: &Task,
    ) -> Option<ExecutionPath> {
        let owners = view.ring.owner_count(region);
        let need = self.quorums.for_write_task(task, owners);
        let why = need
            .exceeds_majority(owners)
            .then(|| check_quorum(view, region, need))?
            .err()?;
        // A runner need not own the keys of its step.
        if why == WriteError::NoOwner {
            return None;
        }
        if view.has_live_majority(region) && self.has_view_changed_recently() {
            return Some(ExecutionPath::Wait(TaskWaitReason::NextView));
        }
        metrics::WRITE_QUORUM_FAILURES.increment();
        Some(refuse(CommandResult::too_few_replicas(why)))
    }

    /// Returns the regions of the keys that a task names or lists.
    fn regions_of_keys(&self, task: &Task) -> Result<BTreeSet<Region>, CommandError> {
        task.check_key_lengths()?;
        let partitions = self.replica.partitions();
        let mut regions = BTreeSet::new();
        for key in task.key_ids() {
            regions.insert(key.region(partitions));
        }
        for (db, _) in task.calls().filter(|it| it.1.spec.has(Mark::UsesAllKeys)) {
            regions.extend(partitions.iter().map(|partition| Region { db, partition }));
        }
        Ok(regions)
    }

    /// Returns whether a slow script holds one of `regions`, or a long command holds one of `keys` there.
    pub(super) fn is_blocked_by_long_command(
        &self,
        regions: &BTreeSet<Region>,
        keys: impl FnOnce() -> KeySet,
    ) -> bool {
        let (keys, long_work) = (LazyCell::new(keys), self.replica.long_work_registry());
        self.running_scripts
            .slow_script_holding_any(|held| regions.contains(&held))
            .is_some()
            || regions
                .iter()
                .any(|region| long_work.holds_keys(*region, || KeySet::clone(&keys)))
    }
}

/// Returns whether this node must evaluate a step. For a client in cluster mode a database consists of its own node's slots.
fn must_run_here(task: &Task) -> bool {
    task.hops == PASSED_TO_RUNNER
        || task.step.as_ref().is_some_and(|it| it.runs_here)
        || task
            .calls()
            .any(|(_, call)| call.spec.has(Mark::AskedWithinStep))
        || task.operates_on_whole_database() && task.options.one_database
}

/// Returns whether a majority of the current owners can confirm this node's term. A read needs no pending owners.
fn can_confirm_term(view: &ClusterView, region: Region) -> bool {
    let owners = view.ring.owners_of(region);
    owners
        .iter()
        .filter(|it| view.counts_in_quorum(**it))
        .count()
        > owners.len() / 2
}

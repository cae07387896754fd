//! Runs the commands of a client's pipeline in order, and in as few round trips as possible. See rule 22 (order of a connection).
//!
//! ```text
//! SET a, INCR b, GET c ─▶ one batch ─▶ one step at the coordinator ─▶ three replies
//!                                   └▶ no effect ─▶ shorter batches, down to single commands
//! ```
//!
//! A batch runs like a transaction, so its commands stay in order, and it is resent after a failover like a single write. The
//! commands for one coordinator form a lane, in which a batch starts when the one before it has finished. Lanes run concurrently.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::Router;
use crate::base::id::{NodeId, Region};
use crate::base::limits::MAX_KEY_BYTES;
use crate::base::timeouts::replication::SLOW_REFUSAL;
use crate::cluster::ClusterView;
use crate::commands::Call;
use crate::commands::core::handling::Mark;
use crate::commands::core::outcome::CommandOutcome;
use crate::commands::core::spec::{Flags, Group, Handler};
use crate::metrics;
use crate::replication::shared::transaction;
use crate::replication::step::entry;
use crate::replication::{CommandResult, StartedCommand, Task};
use crate::resp::Reply;

/// The size limit of a batch. It keeps a batch below the number of arguments at which a command counts as long work.
const BATCH_BYTES: usize = 120 << 10;
/// The bytes that each argument adds to a batch's size besides its length.
const ARGUMENT_BYTES: usize = 192;

/// The commands of one connection whose replies are outstanding.
#[derive(Default)]
pub struct Pipeline {
    /// The commands that need no lane, each with its position: the first one if it has started, and the refused ones.
    started: Vec<(usize, StartedCommand)>,
    queued: Vec<Command>,
    has_writes: bool,
}

struct Command {
    position: usize,
    task: Task,
    /// The region of each key. There is at least one.
    regions: SmallVec<[Region; 2]>,
}

/// Results, each with the position of its command.
type Results = Vec<(usize, CommandResult)>;

impl Pipeline {
    /// Returns whether a command can wait in a pipeline: it reads or writes the keys that it names, and does not block.
    pub fn can_queue(call: &Call) -> bool {
        let Call { spec, args } = *call;
        matches!(spec.run, Handler::Read(_) | Handler::Write(_))
            && spec.allows(args.len())
            && (spec.waits.is_none() && !spec.has(Mark::Debugs))
            && !call.reads_undeclared_keys()
            && (spec.keys.single(args).is_some() || call.keys().next().is_some())
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.started.len() + self.queued.len()
    }

    pub(crate) fn has_writes(&self) -> bool {
        self.has_writes
    }

    /// Adds a command that the pipeline [takes](Pipeline::can_queue). If no command precedes it and it finishes at once, as a read
    /// under a lease does, returns its result instead.
    #[inline]
    pub fn queue_or_run_now(&mut self, router: &Arc<Router>, task: Task) -> Option<CommandResult> {
        let region_of = |key: &Bytes| router.region_of(task.db, key);
        let regions: SmallVec<_> = match task.spec.keys.single(&task.args) {
            Some(key) => SmallVec::from_slice(&[region_of(key)]),
            None => task.as_call().keys().map(region_of).collect(),
        };
        let is_local = || {
            let view = router.view.load();
            coordinator_of(&view, &regions) == Some(view.me)
        };
        let (position, writes) = (self.len(), matches!(task.spec.run, Handler::Write(_)));
        if position > 0 || writes || !is_local() {
            self.has_writes |= writes;
            self.queued.push(Command {
                position,
                task,
                regions,
            });
            return None;
        }
        match router.start(task) {
            StartedCommand::Done(finished) => return Some(finished),
            started => self.started.push((position, started)),
        }
        None
    }

    /// Adds the result of a request that was refused, so that it keeps its place among the replies.
    pub(crate) fn add_finished(&mut self, finished: CommandResult) {
        self.started
            .push((self.len(), StartedCommand::Done(finished)));
    }

    /// Runs all commands, and returns their results in order.
    pub async fn run(&mut self, router: &Arc<Router>) -> Vec<CommandResult> {
        let mut results = Results::with_capacity(self.len());
        let Pipeline {
            started, queued, ..
        } = std::mem::take(self);
        for (position, started) in started {
            results.push((position, router.await_finished(started).await));
        }
        let mut rest = &queued[..];
        while !rest.is_empty() {
            let lanes = take_commands_by_coordinator(&router.view.load(), &mut rest);
            let running = lanes
                .values()
                .map(|lane| run_commands_in_order(router, lane));
            results.extend(join_all(running).await.into_iter().flatten());
        }
        results.sort_unstable_by_key(|(position, _)| *position);
        results.into_iter().map(|(_, finished)| finished).collect()
    }
}

impl Command {
    fn is_write(&self) -> bool {
        matches!(self.task.spec.run, Handler::Write(_))
    }

    fn args_size_bytes(&self) -> usize {
        let args = self.task.args.iter();
        args.map(|arg| ARGUMENT_BYTES + arg.len()).sum()
    }

    /// Returns whether the command gives the same result as part of a step, and whether such a step can run now.
    fn can_run_in_batch(&self, router: &Router, view: &ClusterView) -> bool {
        let (task, spec) = (&self.task, self.task.spec);
        let node = coordinator_of(view, &self.regions);
        let is_plain = spec.in_draft.is_none()
            && spec.group != Group::Dynamo
            && !(spec.has(Mark::UsesAccessTime) || spec.flags.has(Flags::NO_MULTI))
            && (task.args.iter().all(|arg| arg.len() <= MAX_KEY_BYTES)
                || task.as_call().keys().all(|key| key.len() <= MAX_KEY_BYTES));
        let suits = |region: &Region| {
            let owners = view.ring.owner_count(*region);
            // A small quorum is chosen so as not to wait for other nodes. At its coordinator, such a command needs no batch.
            let is_weak = || {
                entry::lacks_quorum_overlap(router, view, *region, task.quorum, !self.is_write())
            };
            view.has_live_majority(*region)
                && router.quorums.for_read_task(task, owners).replicas <= owners / 2 + 1
                && !(node == Some(view.me) && is_weak())
        };
        // No single node could tell whether clients are blocked on the keys of a write across coordinators.
        (is_plain && !view.is_sole_member_and_owner() && !task.quorum.report)
            && (node.is_some() || !self.is_write())
            && self.regions.iter().all(suits)
    }
}

/// Returns the node that coordinates all these regions, if there is one.
#[inline]
fn coordinator_of(view: &ClusterView, regions: &[Region]) -> Option<NodeId> {
    let mut nodes = regions.iter().map(|it| view.coordinator(it.partition));
    let first = nodes.next()?;
    first.filter(|_| nodes.all(|node| node == first))
}

/// Removes from `remaining` the leading commands that may run side by side, and groups them by coordinator. Commands that span
/// coordinators share keys with any lane, so they run apart from the others.
fn take_commands_by_coordinator<'c>(
    view: &ClusterView,
    remaining: &mut &'c [Command],
) -> BTreeMap<Option<NodeId>, Vec<&'c Command>> {
    let (mut lanes, mut spans) = (BTreeMap::<_, Vec<_>>::new(), None);
    while let Some((command, later)) = remaining.split_first() {
        let node = coordinator_of(view, &command.regions);
        if *spans.get_or_insert(node.is_none()) != node.is_none() {
            break;
        }
        lanes.entry(node).or_default().push(command);
        *remaining = later;
    }
    lanes
}

/// Runs commands in order. The length of a batch halves when one is refused, and doubles when one has run.
async fn run_commands_in_order(router: &Arc<Router>, mut lane: &[&Command]) -> Results {
    let (mut results, mut most) = (Results::with_capacity(lane.len()), usize::MAX);
    let mut is_retry = false;
    while let Some(first) = lane.first() {
        let (batch, rest) = lane.split_at(batch_length(router, lane, most).max(1));
        let finished = match batch {
            _ if first.task.is_abandoned_by_client()
                || is_retry && !first.task.allows_retry(false) =>
            {
                vec![CommandResult::client_disconnected(); batch.len()]
            }
            [_] => vec![Box::pin(router.await_finished(router.start(first.task.clone()))).await],
            _ => run_batch(router, batch).await,
        };
        is_retry = finished.is_empty();
        if is_retry {
            most = batch.len() / 2;
            continue;
        }
        results.extend(batch.iter().map(|it| it.position).zip(finished));
        (lane, most) = (rest, most.saturating_mul(2));
    }
    results
}

/// Returns how many of the leading commands, up to `max_commands`, can form a batch.
fn batch_length(router: &Router, lane: &[&Command], max_commands: usize) -> usize {
    let (view, mut bytes) = (router.view.load(), 0);
    let joins = |command: &&&Command| {
        bytes += command.args_size_bytes();
        bytes <= BATCH_BYTES
            && (command.task.db, command.task.quorum) == (lane[0].task.db, lane[0].task.quorum)
            && command.can_run_in_batch(router, &view)
    };
    lane.iter().take(max_commands).take_while(joins).count()
}

/// Runs several commands as one step. Returns no results if the step had no effect and a shorter one may succeed.
async fn run_batch(router: &Arc<Router>, commands: &[&Command]) -> Vec<CommandResult> {
    let (first, began) = (commands[0], Instant::now());
    let mut batch = transaction::build_pipeline_batch_task(
        &first.task,
        commands.iter().any(|it| it.is_write()),
        commands.iter().map(|it| &it.task.args),
    );
    batch.step_state_mut().options.any_keys = true;
    let (node, me) = {
        let view = router.view.load();
        (coordinator_of(&view, &first.regions), view.me)
    };
    let started = router.start_in_region(first.regions[0], batch);
    let finished = router.await_finished(started).await;
    let Reply::Array(replies) = finished.reply else {
        // Shorter batches would each wait as long again.
        let is_final = !matches!(finished.outcome, CommandOutcome::NotDone(_))
            || finished.lacked_replicas()
                && began.elapsed() >= SLOW_REFUSAL.of(router.timeout)
                && batch_length(router, commands, 2) == 2;
        return vec![finished; if is_final { commands.len() } else { 0 }];
    };
    if replies.len() != commands.len() {
        let unknown = CommandResult::unknown_outcome("the coordinator sent an unexpected reply");
        return vec![unknown; commands.len()];
    }
    if node.is_some_and(|node| node != me) {
        metrics::FORWARDS.add(commands.len() as u64 - 1);
        metrics::FORWARDED_BATCHES.increment();
    }
    let result_of = |(command, reply): (&&Command, Reply)| {
        if reply.is_error() || !command.is_write() {
            return reply.into();
        }
        CommandResult::completed(reply, finished.wrote.in_regions(&command.regions))
    };
    commands.iter().zip(replies).map(result_of).collect()
}

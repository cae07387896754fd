//! Runs the commands of a client's pipeline in order, and in as few round trips as possible. See rule 22 (order of a connection).
//!
//! ```text
//! SET a, INCR b, GET c ─▶ one batch ─▶ one step at the coordinator ─▶ three replies
//!                                   └▶ no effect ─▶ shorter batches, down to single commands
//! ```
//!
//! A batch runs like a transaction, so its commands stay in order, and it is resent after a failover like a single write. It may hold
//! scripts and transactions, and span coordinators. In a lane, a batch starts when the one before it has finished. A pipeline is one
//! lane, unless its client expects no order between coordinators: then each has a lane, and these run concurrently.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::Router;
use crate::shared::script_call;
use crate::shared::transaction;
use crate::step::entry;
use crate::{CommandResult, StartedCommand, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_base::metrics;
use redynamo_base::timeouts::replication::SLOW_REFUSAL;
use redynamo_cluster::ClusterView;
use redynamo_commands::Call;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::core::spec::{Flags, Group, Handler};
use redynamo_resp::Reply;

/// The size limit of a batch. It keeps a batch below the number of arguments at which a command counts as long work.
const BATCH_BYTES: usize = 120 << 10;
/// The bytes that each argument adds to a batch's size besides its length.
const ARGUMENT_BYTES: usize = 192;

/// Commands for up to this many coordinators in a row go to each in turn. That takes about as long as one step across them, and holds
/// no key for longer than a single command does.
const MAX_SEPARATE_RUNS: usize = 2;

/// Runs a script or transaction that needs the answers of its client's node.
pub type AskingRunner<'a> = dyn Fn(Task) -> BoxFuture<'a, CommandResult> + Sync + 'a;

/// What the lanes of a pipeline share.
#[derive(Clone, Copy)]
struct LaneRunner<'r, 'a> {
    router: &'r Arc<Router>,
    mode: ClientMode,
    run_asking: Option<&'r AskingRunner<'a>>,
}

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

    pub fn has_writes(&self) -> bool {
        self.has_writes
    }

    /// Adds a command that the pipeline [takes](Pipeline::can_queue), or a script or transaction that names a key, watches none and
    /// selects no database. If nothing precedes it and it finishes at once, as a read under a lease does, returns its result instead.
    #[inline]
    pub fn queue_or_run_now(&mut self, router: &Arc<Router>, task: Task) -> Option<CommandResult> {
        let region_of = |key: &Bytes| router.region_of(task.db, key);
        let regions: SmallVec<_> = match task.spec.keys.single(&task.args) {
            Some(key) => SmallVec::from_slice(&[region_of(key)]),
            None if task.queued_commands().is_some() => task
                .named_keys()
                .into_iter()
                .map(|it| region_of(it.1))
                .collect(),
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
    pub fn add_finished(&mut self, finished: CommandResult) {
        self.started
            .push((self.len(), StartedCommand::Done(finished)));
    }

    /// Runs all commands, and returns their results in order.
    pub async fn run(
        &mut self,
        router: &Arc<Router>,
        mode: ClientMode,
        run_asking: Option<&AskingRunner<'_>>,
    ) -> Vec<CommandResult> {
        let runner = LaneRunner {
            router,
            mode,
            run_asking,
        };
        let mut results = Results::with_capacity(self.len());
        let Pipeline {
            started, queued, ..
        } = std::mem::take(self);
        for (position, started) in started {
            results.push((position, router.await_finished(started).await));
        }
        let mut rest = &queued[..];
        while !rest.is_empty() {
            let lanes = runner.take_lanes(&mut rest);
            let running = lanes.values().map(|lane| runner.run_in_order(lane));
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

    /// A script's text counts less, since it is only passed along.
    fn args_size_bytes(&self) -> usize {
        let all: usize = self
            .task
            .args
            .iter()
            .map(|arg| ARGUMENT_BYTES + arg.len())
            .sum();
        let text = if self.task.is_script() {
            script_call::text(&self.task.as_call()).len()
        } else {
            0
        };
        all - text + text / 4
    }

    /// Returns whether the command gives the same result as part of a step, and whether such a step can run now.
    fn can_run_in_batch(&self, router: &Router, view: &ClusterView) -> bool {
        let task = &self.task;
        let node = coordinator_of(view, &self.regions);
        // A script that is killed would fail only itself in a batch, but must fail its whole transaction.
        let is_plain = task.is_script() == task.has_script()
            && task
                .calls()
                .all(|(_, call)| gives_same_result_in_batch(&call));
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
        is_plain
            && !view.is_sole_member_and_owner()
            && !task.quorum.report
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

pub(super) fn gives_same_result_in_batch(call: &Call) -> bool {
    let spec = call.spec;
    spec.in_draft.is_none()
        && spec.group != Group::Dynamo
        && !(spec.has(Mark::UsesAccessTime) || spec.flags.has(Flags::NO_MULTI))
        && (call.args.iter().all(|arg| arg.len() <= MAX_KEY_BYTES)
            || call.keys().all(|key| key.len() <= MAX_KEY_BYTES))
}

impl LaneRunner<'_, '_> {
    /// Removes from `remaining` the leading commands that may run side by side, and groups them into lanes.
    fn take_lanes<'c>(
        self,
        remaining: &mut &'c [Command],
    ) -> BTreeMap<Option<NodeId>, Vec<&'c Command>> {
        let view = self.router.view.load();
        let is_weak = |it: &Command| {
            entry::lacks_quorum_overlap(self.router, &view, it.regions[0], it.task.quorum, false)
        };
        let keeps_order =
            self.mode == ClientMode::Standalone && !remaining.first().is_some_and(is_weak);
        if keeps_order {
            return [(None, std::mem::take(remaining).iter().collect())].into();
        }
        let (mut lanes, mut spans) = (BTreeMap::<_, Vec<_>>::new(), None);
        while let Some((command, later)) = remaining.split_first() {
            // Commands that span coordinators share keys with any lane, as may a script, so they run apart from the others.
            let node =
                coordinator_of(&view, &command.regions).filter(|_| !command.task.has_script());
            if *spans.get_or_insert(node.is_none()) != node.is_none() {
                break;
            }
            lanes.entry(node).or_default().push(command);
            *remaining = later;
        }
        lanes
    }

    /// Runs commands in order. The length of a batch halves when one is refused, and doubles when one has run.
    async fn run_in_order(self, mut lane: &[&Command]) -> Results {
        let (mut results, mut most) = (Results::with_capacity(lane.len()), usize::MAX);
        let mut is_retry = false;
        while let Some(first) = lane.first() {
            let batch =
                self.shorten_to_one_coordinator(&lane[..self.batch_length(lane, most).max(1)]);
            let finished = match batch {
                _ if first.task.is_abandoned_by_client()
                    || is_retry && !first.task.allows_retry(false) =>
                {
                    vec![CommandResult::client_disconnected(); batch.len()]
                }
                [_] => vec![Box::pin(self.run_alone(&first.task)).await],
                _ => self.run_batch(batch).await,
            };
            is_retry = finished.is_empty();
            most = match finished.len() {
                0 => batch.len() / 2,
                some if some < batch.len() => 2 * some,
                _ => most.saturating_mul(2),
            };
            lane = &lane[finished.len()..];
            results.extend(batch.iter().map(|it| it.position).zip(finished));
        }
        results
    }

    async fn run_alone(self, task: &Task) -> CommandResult {
        let router = self.router;
        if task.is_plain_command() {
            return router.await_finished(router.start(task.clone())).await;
        }
        let finished = router
            .await_finished(router.start_atomic_cross_slot_task(task.clone(), self.mode))
            .await;
        match self.run_asking {
            Some(run) if finished.needs_other_regions() => run(task.clone()).await,
            _ => finished,
        }
    }

    /// Returns how many of the leading commands, up to `max_commands`, can form a batch.
    fn batch_length(self, lane: &[&Command], max_commands: usize) -> usize {
        let (view, mut bytes) = (self.router.view.load(), 0);
        let joins = |command: &&&Command| {
            bytes += command.args_size_bytes();
            bytes <= BATCH_BYTES
                && (command.task.db, command.task.quorum) == (lane[0].task.db, lane[0].task.quorum)
                && command.can_run_in_batch(self.router, &view)
        };
        lane.iter().take(max_commands).take_while(joins).count()
    }

    /// Ends a batch with writes after its first coordinator, if it has no more than [`MAX_SEPARATE_RUNS`].
    fn shorten_to_one_coordinator<'b, 'c>(self, batch: &'b [&'c Command]) -> &'b [&'c Command] {
        let view = self.router.view.load();
        let node = |command: &Command| coordinator_of(&view, &command.regions);
        let runs = SmallVec::<[_; 3]>::from_iter(
            batch
                .chunk_by(|one, next| node(one) == node(next))
                .take(MAX_SEPARATE_RUNS + 1),
        );
        let is_short = runs.len() <= MAX_SEPARATE_RUNS
            && runs
                .iter()
                .all(|run| node(run[0]).is_some() && !run[0].task.has_script());
        if is_short && batch.iter().any(|it| it.is_write()) {
            runs[0]
        } else {
            batch
        }
    }

    /// Runs several commands as one step, and returns the results of those that ran. There are none if a shorter batch may succeed.
    async fn run_batch(self, commands: &[&Command]) -> Vec<CommandResult> {
        let (router, first, began) = (self.router, commands[0], Instant::now());
        let mut batch = transaction::build_pipeline_batch_task(
            &first.task,
            commands.iter().any(|it| it.is_write()),
            commands.iter().map(|it| &it.task),
        );
        let one_database = self.mode == ClientMode::Cluster && batch.has_script();
        let options = &mut batch.step_state_mut().options;
        (options.any_keys, options.one_database) = (true, one_database);
        let is_forwarded = {
            let view = router.view.load();
            commands
                .iter()
                .all(|it| coordinator_of(&view, &it.regions).is_some_and(|node| node != view.me))
        };
        let started = router.start_in_region(first.regions[0], batch);
        let finished = router.await_finished(started).await;
        let Reply::Array(replies) = finished.reply else {
            // Shorter batches would each wait as long again.
            let is_final = !matches!(finished.outcome, CommandOutcome::NotDone(_))
                || finished.lacked_replicas()
                    && began.elapsed() >= SLOW_REFUSAL.of(router.timeout)
                    && self.batch_length(commands, 2) == 2;
            return vec![finished; if is_final { commands.len() } else { 0 }];
        };
        let (mut replies, mut has_all_writes) = (replies.into_iter(), false);
        let result_of = |command: &&Command| {
            let reply = match command.task.queued_commands() {
                Some(queue) if replies.len() < queue.len() => return None,
                Some(queue) => Reply::array(replies.by_ref().take(queue.len())),
                None => replies.next()?,
            };
            // A script may write any key. The connection needs to learn of each write only once.
            Some(
                if command.task.is_script() && !std::mem::replace(&mut has_all_writes, true) {
                    CommandResult::completed(reply, finished.wrote.clone())
                } else if reply.is_error() || !command.is_write() {
                    reply.into()
                } else {
                    CommandResult::completed(reply, finished.wrote.in_regions(&command.regions))
                },
            )
        };
        let results = Vec::from_iter(commands.iter().map_while(result_of));
        if results.is_empty() || replies.len() > 0 {
            let unknown =
                CommandResult::unknown_outcome("the coordinator sent an unexpected reply");
            return vec![unknown; commands.len()];
        }
        if is_forwarded {
            metrics::FORWARDS.add(results.len() as u64 - 1);
            metrics::FORWARDED_BATCHES.increment();
        }
        results
    }
}

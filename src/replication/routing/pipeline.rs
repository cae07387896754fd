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
//!
//! A pipeline has no task or future: its connection polls it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::{BoxFuture, FutureExt};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::Router;
use crate::shared::inbox::{Recipient, TaskInbox};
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
use redynamo_peer::ReplyEncoding;
use redynamo_resp::Reply;
use redynamo_storage::CommitTicket;

/// The size limit of a batch. It keeps a batch below the number of arguments at which a command counts as long work.
const BATCH_BYTES: usize = 120 << 10;
/// The bytes that each argument adds to a batch's size besides its length.
const ARGUMENT_BYTES: usize = 192;

/// Commands for up to this many coordinators in a row go to each in turn. That takes about as long as one step across them, and holds
/// no key for longer than a single command does.
const MAX_SEPARATE_RUNS: usize = 2;

/// Runs a script or transaction that needs the answers of its client's node.
pub type AskingRunner<'a> = dyn Fn(Task) -> BoxFuture<'static, CommandResult> + 'a;

/// A command's result, and the commit that its reply must wait for. Only a single node leaves that wait to the caller.
pub type PipelineResult = (CommandResult, Option<CommitTicket>);

/// What a pipeline needs to start its commands.
#[derive(Clone, Copy)]
pub struct PipelineRoute<'a> {
    pub router: &'a Arc<Router>,
    pub view: &'a ClusterView,
    pub mode: ClientMode,
    pub run_asking: Option<&'a AskingRunner<'a>>,
}

/// The commands of one connection whose replies are outstanding.
#[derive(Default)]
pub struct Pipeline {
    /// All commands begin here.
    main: Lane,
    /// Whether they also run there.
    is_ordered: bool,
    side_by_side: Vec<Lane>,
    results: Results,
    count: usize,
    has_writes: bool,
}

struct Command {
    position: usize,
    /// It names at least one key.
    task: Task,
}

/// Commands that run in order.
#[derive(Default)]
struct Lane {
    commands: VecDeque<Command>,
    running: Option<Try>,
    /// How the try goes on; `None` while it is queued, and its outcome comes to `inbox`.
    started: Option<StartedCommand>,
    inbox: TaskInbox,
    /// The length of a batch halves when one is refused, and doubles when one has run.
    longest_batch: Option<usize>,
    is_retry: bool,
}

/// What a lane waits for.
#[derive(Clone, Copy)]
enum Try {
    /// The command at this position, which has left the lane.
    Single(usize),
    /// This many leading commands, since this time.
    Batch(usize, Instant),
    /// The first command, as a step over any keys.
    Step,
    /// A refused step, in another way.
    RetriedStep,
}

/// Results, each with the position of its command.
type Results = VecDeque<(usize, PipelineResult)>;

impl Pipeline {
    /// Returns whether a command can wait in a pipeline: it reads or writes the keys that it names, and does not block.
    pub fn can_queue(call: &Call) -> bool {
        let Call { spec, args } = *call;
        matches!(spec.run, Handler::Read(_) | Handler::Write(_))
            && spec.allows(args.len())
            && spec
                .waits
                .is_none_or(|it| matches!((it.timeout)(call), Ok(None)))
            && !spec.has(Mark::Debugs)
            && !call.reads_undeclared_keys()
            && (spec.keys.single(args).is_some() || call.keys().next().is_some())
    }

    pub fn has_writes(&self) -> bool {
        self.has_writes
    }

    /// Adds a command that the pipeline [takes](Pipeline::can_queue), or a script or transaction that names a key, watches none and
    /// selects no database. If nothing precedes it and it finishes at once, as a read under a lease does, returns its result instead.
    #[inline]
    pub fn queue_or_run_now(&mut self, route: PipelineRoute, task: Task) -> Option<PipelineResult> {
        let (view, writes) = (route.view, matches!(task.spec.run, Handler::Write(_)));
        let may_finish = || {
            task.is_plain_command() && view.is_sole_member()
                || !writes && coordinator_of(view, &task) == Some(view.me)
        };
        let (position, main) = (self.count, &mut self.main);
        if position > 0 || !may_finish() {
            main.commands.push_back(Command { position, task });
        } else {
            match route.router.submit(view, task, Recipient(&main.inbox, 0)) {
                Some(StartedCommand::Done(finished)) => return Some((finished, None)),
                Some(StartedCommand::Committed(finished, ticket)) if view.is_sole_member() => {
                    return Some((finished, Some(ticket)));
                }
                started => (main.running, main.started) = (Some(Try::Single(0)), started),
            }
        }
        self.has_writes |= writes;
        self.count += 1;
        None
    }

    /// Adds the result of a request that was refused, so that it keeps its place among the replies.
    pub fn add_finished(&mut self, finished: CommandResult) {
        self.results.push_back((self.count, (finished, None)));
        self.count += 1;
    }

    /// Runs all commands. None may be added from the first poll until all [results](Pipeline::next_result) are taken.
    pub fn poll(&mut self, route: PipelineRoute, context: &mut Context<'_>) -> Poll<()> {
        let results = &mut self.results;
        while !self.is_ordered {
            ready!(self.main.poll_try(route, results, context));
            self.side_by_side
                .retain_mut(|lane| lane.poll(route, results, context).is_pending());
            if !self.side_by_side.is_empty() {
                return Poll::Pending;
            }
            self.is_ordered = route.keeps_order(&self.main.commands);
            if !self.is_ordered {
                self.side_by_side = route.take_lanes(&mut self.main.commands);
            }
        }
        ready!(self.main.poll(route, results, context));
        (self.is_ordered, self.count, self.has_writes) = (false, 0, false);
        if results.len() > 1 {
            let results = results.make_contiguous();
            results.sort_unstable_by_key(|(position, _)| *position);
        }
        Poll::Ready(())
    }

    /// Takes the result of the earliest command.
    #[inline]
    pub fn next_result(&mut self) -> Option<PipelineResult> {
        self.results.pop_front().map(|(_, result)| result)
    }

    /// Frees the buffers, unless commands are outstanding.
    pub fn release(&mut self) {
        if self.count == 0 {
            *self = Pipeline::default();
        }
    }
}

impl Lane {
    #[inline]
    fn poll(
        &mut self,
        route: PipelineRoute,
        results: &mut Results,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        loop {
            ready!(self.poll_try(route, results, context));
            if self.commands.is_empty() {
                (self.longest_batch, self.is_retry) = (None, false);
                return Poll::Ready(());
            }
            self.start_try(route, results);
        }
    }

    fn start_try(&mut self, route: PipelineRoute, results: &mut Results) {
        let (commands, caller) = (&*self.commands.make_contiguous(), Recipient(&self.inbox, 0));
        let length = route.batch_length(commands, self.longest_batch.unwrap_or(usize::MAX));
        let Command { position, task } = &commands[0];
        if task.is_abandoned_by_client() || self.is_retry && !task.allows_retry(false) {
            let refuse = |it: Command| (it.position, (CommandResult::client_disconnected(), None));
            results.extend(self.commands.drain(..length).map(refuse));
            self.is_retry = false;
        } else if length > 1 {
            self.running = Some(Try::Batch(length, Instant::now()));
            self.started = route.submit_batch(&commands[..length], caller);
        } else if route.is_step_over_any_keys(task) {
            // These try the other ways by themselves.
            let retries = task.quorum.report || route.view.is_sole_member_and_owner();
            self.running = Some(if retries { Try::RetriedStep } else { Try::Step });
            self.started = route.submit_step(task, caller);
        } else {
            self.running = Some(Try::Single(*position));
            let submit = |it: Command| route.router.submit(route.view, it.task, caller);
            self.started = self.commands.pop_front().and_then(submit);
        }
    }

    /// Waits for the running try, if there is one, and adds its results.
    #[inline]
    fn poll_try(
        &mut self,
        route: PipelineRoute,
        results: &mut Results,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        while let Some(running) = self.running {
            let result = ready!(self.poll_result(route, context));
            self.running = None;
            let (length, count) = match running {
                Try::Single(position) => {
                    results.push_back((position, result));
                    (1, 1)
                }
                Try::Batch(length, began) => {
                    let (batch, before) =
                        (&self.commands.make_contiguous()[..length], results.len());
                    route.split_result(batch, result, began, results);
                    (length, self.commands.drain(..results.len() - before).len())
                }
                Try::Step | Try::RetriedStep => {
                    self.retry_step_or_add_result(route, running, result, results);
                    (1, 1)
                }
            };
            self.is_retry = count == 0;
            self.longest_batch = match count {
                0 => Some(length / 2),
                some if some < length => Some(2 * some),
                _ => self.longest_batch.map(|it| it.saturating_mul(2)),
            };
        }
        Poll::Ready(())
    }

    #[inline]
    fn poll_result(
        &mut self,
        route: PipelineRoute,
        context: &mut Context<'_>,
    ) -> Poll<PipelineResult> {
        let started = match self.started.take() {
            Some(started) => started,
            None => route.router.resume(ready!(self.inbox.poll_next(context)).1),
        };
        let mut later = match started {
            StartedCommand::Done(finished) => return Poll::Ready((finished, None)),
            StartedCommand::Committed(finished, ticket) if route.view.is_sole_member() => {
                return Poll::Ready((finished, Some(ticket)));
            }
            // The next command may go to another node, which must not store it first.
            StartedCommand::Committed(finished, ticket) => {
                let router = route.router.clone();
                async move { router.await_commit(finished, ticket).await }.boxed()
            }
            StartedCommand::Later(later) => later,
        };
        let polled = later.poll_unpin(context);
        self.started = polled.is_pending().then_some(StartedCommand::Later(later));
        polled.map(|finished| (finished, None))
    }

    /// Tries the other ways to run a step that has had no effect.
    fn retry_step_or_add_result(
        &mut self,
        route: PipelineRoute,
        tried: Try,
        (finished, ticket): PipelineResult,
        results: &mut Results,
    ) {
        let Some(command) = self.commands.pop_front() else {
            return;
        };
        let asks = finished.needs_other_regions() && !command.task.is_plain_command();
        if matches!(tried, Try::Step) && !finished.outcome.may_be_done() {
            let step = route.step_of(&command.task);
            self.started = Some(route.router.retry_refused_step(step, finished));
            self.running = Some(Try::RetriedStep);
            self.commands.push_front(command);
        } else if let Some(run) = route.run_asking.filter(|_| asks) {
            self.started = Some(StartedCommand::Later(run(command.task)));
            self.running = Some(Try::Single(command.position));
        } else {
            results.push_back((command.position, (finished, ticket)));
        }
    }
}

impl Command {
    fn regions(&self, view: &ClusterView) -> impl Iterator<Item = Region> {
        let partitions = view.ring.partitions();
        self.task
            .key_ids()
            .iter()
            .map(move |key| key.region(partitions))
    }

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
        let is_local = coordinator_of(view, task) == Some(view.me);
        // A script that is killed would fail only itself in a batch, but must fail its whole transaction.
        let is_plain = task.is_script() == task.has_script()
            && task
                .calls()
                .all(|(_, call)| gives_same_result_in_batch(&call));
        let suits = |region: Region| {
            let owners = view.ring.owner_count(region);
            // A small quorum is chosen so as not to wait for other nodes. At its coordinator, such a command needs no batch.
            let is_weak =
                || entry::lacks_quorum_overlap(router, view, region, task.quorum, !self.is_write());
            view.has_live_majority(region)
                && router.quorums.for_read_task(task, owners).replicas <= owners / 2 + 1
                && !(is_local && is_weak())
        };
        is_plain
            && !view.is_sole_member_and_owner()
            && !task.quorum.report
            && self.regions(view).all(suits)
    }
}

/// Returns the node that coordinates all keys of a task, if there is one.
#[inline]
fn coordinator_of(view: &ClusterView, task: &Task) -> Option<NodeId> {
    let partitions = view.ring.partitions();
    let mut nodes = task
        .key_ids()
        .iter()
        .map(|key| view.coordinator(key.region(partitions).partition));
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

impl PipelineRoute<'_> {
    /// Returns whether the commands form one lane.
    #[inline]
    fn keeps_order(self, commands: &VecDeque<Command>) -> bool {
        let is_weak = |it: &Command| {
            let region = entry::first_key_region(self.router, &it.task);
            entry::lacks_quorum_overlap(self.router, self.view, region, it.task.quorum, false)
        };
        commands.len() <= 1
            || self.mode == ClientMode::Standalone && !commands.front().is_some_and(is_weak)
            || entry::are_all_equal(commands.iter().map(|it| self.lane_of(it)))
    }

    /// Commands that span coordinators share keys with any lane, as may a script, so they run apart from the others.
    fn lane_of(self, Command { task, .. }: &Command) -> Option<NodeId> {
        coordinator_of(self.view, task).filter(|_| !task.has_script())
    }

    /// Removes from `remaining` the leading commands that may run side by side, and groups them into lanes.
    fn take_lanes(self, remaining: &mut VecDeque<Command>) -> Vec<Lane> {
        let (mut lanes, mut spans) = (BTreeMap::<_, Lane>::new(), None);
        while let Some(node) = remaining.front().map(|it| self.lane_of(it))
            && *spans.get_or_insert(node.is_none()) == node.is_none()
        {
            let lane = lanes.entry(node).or_default();
            lane.commands.extend(remaining.pop_front());
        }
        lanes.into_values().collect()
    }

    fn is_step_over_any_keys(self, task: &Task) -> bool {
        !task.is_plain_command()
            || task.key_ids().len() > 1
                && matches!(self.router.single_region_of_keys(task), Ok(None))
    }

    /// Returns a copy of `task` that may use any keys. Only scripts and transactions are kept within a client's database.
    fn step_of(self, task: &Task) -> Task {
        let mut step = task.clone();
        step.allow_any_keys(if task.is_plain_command() {
            ClientMode::Standalone
        } else {
            self.mode
        });
        step
    }

    fn submit_step(self, task: &Task, caller: Recipient) -> Option<StartedCommand> {
        if task.quorum.report {
            return Some(
                self.router
                    .start_atomic_cross_slot_task(task.clone(), self.mode),
            );
        }
        self.router.submit(self.view, self.step_of(task), caller)
    }

    /// Returns how many of the leading commands run next: at least one, and up to `max_commands`. A batch with writes ends after its
    /// first coordinator, if it has no more than [`MAX_SEPARATE_RUNS`].
    fn batch_length(self, lane: &[Command], max_commands: usize) -> usize {
        if lane.len() == 1 {
            return 1;
        }
        let batch = &lane[..self.count_compatible(lane, max_commands).max(1)];
        let node = |command: &Command| coordinator_of(self.view, &command.task);
        let runs = SmallVec::<_, 3>::from_iter(
            batch
                .chunk_by(|one, next| node(one) == node(next))
                .take(MAX_SEPARATE_RUNS + 1),
        );
        let is_short = runs.len() <= MAX_SEPARATE_RUNS
            && runs
                .iter()
                .all(|run| node(&run[0]).is_some() && !run[0].task.has_script());
        if is_short && batch.iter().any(Command::is_write) {
            runs[0].len()
        } else {
            batch.len()
        }
    }

    /// Returns how many of the leading commands, up to `max_commands`, can form a batch.
    fn count_compatible(self, lane: &[Command], max_commands: usize) -> usize {
        let mut bytes = 0;
        let joins = |command: &&Command| {
            bytes += command.args_size_bytes();
            bytes <= BATCH_BYTES
                && (command.task.db, command.task.quorum) == (lane[0].task.db, lane[0].task.quorum)
                && command.can_run_in_batch(self.router, self.view)
        };
        lane.iter().take(max_commands).take_while(joins).count()
    }

    /// Submits several commands as one step.
    fn submit_batch(self, commands: &[Command], caller: Recipient) -> Option<StartedCommand> {
        let (first, tasks) = (&commands[0].task, commands.iter().map(|it| &it.task));
        let has_writes = commands.iter().any(Command::is_write);
        let mut batch = transaction::build_pipeline_batch_task(first, has_writes, tasks);
        batch.allow_any_keys(if batch.has_script() {
            self.mode
        } else {
            ClientMode::Standalone
        });
        // A change of protocol waits for the pipeline.
        batch.encoding = first
            .encoding
            .protocol()
            .map_or(ReplyEncoding::None, ReplyEncoding::Items);
        self.router.submit(self.view, batch, caller)
    }

    /// Adds the results of those `commands` that have run in a batch. There are none if a shorter batch may succeed.
    fn split_result(
        self,
        commands: &[Command],
        (finished, ticket): PipelineResult,
        began: Instant,
        results: &mut Results,
    ) {
        let (view, before) = (self.view, results.len());
        let fail_all = |results: &mut Results, failure: CommandResult| {
            results.extend(
                commands
                    .iter()
                    .map(|it| (it.position, (failure.clone(), ticket))),
            );
        };
        let Reply::Array(replies) = finished.reply else {
            // Shorter batches would each wait as long again.
            let is_final = !matches!(finished.outcome, CommandOutcome::NotDone(_))
                || finished.lacked_replicas()
                    && began.elapsed() >= SLOW_REFUSAL.of(self.router.timeout)
                    && self.count_compatible(commands, 2) == 2;
            if is_final {
                fail_all(results, finished);
            }
            return;
        };
        let (mut replies, mut wrote) = (replies.into_iter(), finished.wrote);
        let result_of = |command: &Command| {
            let reply = match command.task.queued_commands() {
                Some(queue) if replies.len() < queue.len() => return None,
                Some(queue) => Reply::array(replies.by_ref().take(queue.len())),
                None => replies.next()?,
            };
            // The connection needs to learn of each write only once. A script may have written any key, even if it has failed.
            let finished = if command.task.is_script() || command.is_write() && !reply.is_error() {
                CommandResult::completed(reply, std::mem::take(&mut wrote))
            } else {
                reply.into()
            };
            Some((command.position, (finished, ticket)))
        };
        results.extend(commands.iter().map_while(result_of));
        let count = results.len() - before;
        if count == 0 || replies.len() > 0 {
            results.truncate(before);
            let why = "the coordinator sent an unexpected reply";
            return fail_all(results, CommandResult::unknown_outcome(why));
        }
        if commands
            .iter()
            .all(|it| coordinator_of(view, &it.task).is_some_and(|node| node != view.me))
        {
            metrics::FORWARDS.add(count as u64 - 1);
            metrics::FORWARDED_BATCHES.increment();
        }
    }
}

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

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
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
    /// The first command, if it was submitted at once.
    first: Option<Option<StartedCommand>>,
    queued: Lane,
    results: Results,
    inbox: TaskInbox,
    has_writes: bool,
}

struct Command {
    position: usize,
    /// It names at least one key.
    task: Task,
}

/// Commands that run in order.
type Lane = VecDeque<Command>;

/// Results, each with the position of its command.
type Results = VecDeque<(usize, CommandResult)>;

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
        usize::from(self.first.is_some()) + self.queued.len() + self.results.len()
    }

    pub fn has_writes(&self) -> bool {
        self.has_writes
    }

    /// Adds a command that the pipeline [takes](Pipeline::can_queue), or a script or transaction that names a key, watches none and
    /// selects no database. If nothing precedes it and it finishes at once, as a read under a lease does, returns its result instead.
    #[inline]
    pub fn queue_or_run_now(&mut self, router: &Arc<Router>, task: Task) -> Option<CommandResult> {
        let is_local = || {
            let view = router.view.load();
            coordinator_of(&view, &task) == Some(view.me)
        };
        let (position, writes) = (self.len(), matches!(task.spec.run, Handler::Write(_)));
        if position > 0 || writes || !is_local() {
            self.has_writes |= writes;
            self.queued.push_back(Command { position, task });
            return None;
        }
        match router.submit(task, Recipient(&self.inbox, 0)) {
            Some(StartedCommand::Done(finished)) => return Some(finished),
            submitted => self.first = Some(submitted),
        }
        None
    }

    /// Adds the result of a request that was refused, so that it keeps its place among the replies.
    pub fn add_finished(&mut self, finished: CommandResult) {
        self.results.push_back((self.len(), finished));
    }

    /// Runs all commands. Their [results](Pipeline::next_result) must be taken before further commands are added, and the pipeline
    /// must be dropped if this is cancelled.
    pub async fn run(
        &mut self,
        router: &Arc<Router>,
        mode: ClientMode,
        run_asking: Option<&AskingRunner<'_>>,
    ) {
        let runner = LaneRunner {
            router,
            mode,
            run_asking,
        };
        if let Some(first) = self.first.take() {
            let finished = router.await_submitted(first, &self.inbox).await;
            self.results.push_front((0, finished));
        }
        if runner.keeps_order(&self.queued) {
            runner
                .run_in_order(&mut self.queued, &self.inbox, &mut self.results)
                .await;
        } else {
            Box::pin(runner.run_in_lanes(&mut self.queued, &mut self.results)).await;
        }
        self.has_writes = false;
        if self.results.len() > 1 {
            let results = self.results.make_contiguous();
            results.sort_unstable_by_key(|(position, _)| *position);
        }
    }

    /// Takes the result of the earliest command.
    #[inline]
    pub fn next_result(&mut self) -> Option<CommandResult> {
        self.results.pop_front().map(|(_, finished)| finished)
    }

    /// Frees the buffers, unless commands are outstanding.
    pub fn release(&mut self) {
        if self.len() == 0 {
            *self = Pipeline::default();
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

impl LaneRunner<'_, '_> {
    /// Returns whether the commands form one lane.
    fn keeps_order(self, commands: &Lane) -> bool {
        let is_weak = |it: &Command| {
            let (router, region) = (self.router, entry::first_key_region(self.router, &it.task));
            entry::lacks_quorum_overlap(router, &router.view.load(), region, it.task.quorum, false)
        };
        commands.len() <= 1
            || self.mode == ClientMode::Standalone && !commands.front().is_some_and(is_weak)
    }

    async fn run_in_lanes(self, remaining: &mut Lane, results: &mut Results) {
        while !remaining.is_empty() {
            let running = self
                .take_lanes(remaining)
                .into_values()
                .map(|mut lane| async move {
                    let mut results = Results::new();
                    self.run_in_order(&mut lane, &TaskInbox::default(), &mut results)
                        .await;
                    results
                });
            results.extend(join_all(running).await.into_iter().flatten());
        }
    }

    /// Removes from `remaining` the leading commands that may run side by side, and groups them into lanes.
    fn take_lanes(self, remaining: &mut Lane) -> BTreeMap<Option<NodeId>, Lane> {
        if self.keeps_order(remaining) {
            return [(None, std::mem::take(remaining))].into();
        }
        let view = self.router.view.load();
        let (mut lanes, mut spans) = (BTreeMap::<_, Lane>::new(), None);
        while let Some(Command { task, .. }) = remaining.front() {
            // Commands that span coordinators share keys with any lane, as may a script, so they run apart from the others.
            let node = coordinator_of(&view, task).filter(|_| !task.has_script());
            if *spans.get_or_insert(node.is_none()) != node.is_none() {
                break;
            }
            lanes.entry(node).or_default().extend(remaining.pop_front());
        }
        lanes
    }

    /// Runs commands in order. The length of a batch halves when one is refused, and doubles when one has run.
    async fn run_in_order(self, lane: &mut Lane, inbox: &TaskInbox, results: &mut Results) {
        let (router, mut most, mut is_retry) = (self.router, usize::MAX, false);
        while !lane.is_empty() {
            let (commands, before) = (&*lane.make_contiguous(), results.len());
            let (length, first) = (self.batch_length(commands, most), &commands[0]);
            if first.task.is_abandoned_by_client() || is_retry && !first.task.allows_retry(false) {
                let refuse = |it: Command| (it.position, CommandResult::client_disconnected());
                results.extend(lane.drain(..length).map(refuse));
            } else if length > 1 {
                let (batch, began) = (&commands[..length], Instant::now());
                let submitted = self.submit_batch(batch, inbox);
                let finished = router.await_submitted(submitted, inbox).await;
                self.split_result(batch, finished, began, results);
                lane.drain(..results.len() - before);
            } else if self.is_step_over_any_keys(&first.task) {
                let submitted = self.submit_step(&first.task, inbox);
                let mut finished = router.await_submitted(submitted, inbox).await;
                if !finished.outcome.may_be_done() {
                    finished = Box::pin(self.retry_step(&first.task, finished)).await;
                }
                results.push_back((first.position, finished));
                lane.pop_front();
            } else {
                let position = first.position;
                let submitted = lane
                    .pop_front()
                    .and_then(|it| router.submit(it.task, Recipient(inbox, 0)));
                results.push_back((position, router.await_submitted(submitted, inbox).await));
            }
            let finished = results.len() - before;
            is_retry = finished == 0;
            most = match finished {
                0 => length / 2,
                some if some < length => 2 * some,
                _ => most.saturating_mul(2),
            };
        }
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

    fn submit_step(self, task: &Task, inbox: &TaskInbox) -> Option<StartedCommand> {
        if task.quorum.report {
            return Some(
                self.router
                    .start_atomic_cross_slot_task(task.clone(), self.mode),
            );
        }
        self.router.submit(self.step_of(task), Recipient(inbox, 0))
    }

    /// Tries the other ways to run a step that has `finished` without effect.
    async fn retry_step(self, task: &Task, mut finished: CommandResult) -> CommandResult {
        if !task.quorum.report {
            let started = self.router.retry_refused_step(self.step_of(task), finished);
            finished = self.router.await_finished(started).await;
        }
        match self.run_asking {
            Some(run) if finished.needs_other_regions() && !task.is_plain_command() => {
                run(task.clone()).await
            }
            _ => finished,
        }
    }

    /// Returns how many of the leading commands run next: at least one, and up to `max_commands`. A batch with writes ends after its
    /// first coordinator, if it has no more than [`MAX_SEPARATE_RUNS`].
    fn batch_length(self, lane: &[Command], max_commands: usize) -> usize {
        if lane.len() == 1 {
            return 1;
        }
        let view = self.router.view.load();
        let batch = &lane[..self.count_compatible(&view, lane, max_commands).max(1)];
        let node = |command: &Command| coordinator_of(&view, &command.task);
        let runs = SmallVec::<[_; 3]>::from_iter(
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
    fn count_compatible(self, view: &ClusterView, lane: &[Command], max_commands: usize) -> usize {
        let mut bytes = 0;
        let joins = |command: &&Command| {
            bytes += command.args_size_bytes();
            bytes <= BATCH_BYTES
                && (command.task.db, command.task.quorum) == (lane[0].task.db, lane[0].task.quorum)
                && command.can_run_in_batch(self.router, view)
        };
        lane.iter().take(max_commands).take_while(joins).count()
    }

    /// Submits several commands as one step.
    fn submit_batch(self, commands: &[Command], inbox: &TaskInbox) -> Option<StartedCommand> {
        let (first, tasks) = (&commands[0].task, commands.iter().map(|it| &it.task));
        let has_writes = commands.iter().any(Command::is_write);
        let mut batch = transaction::build_pipeline_batch_task(first, has_writes, tasks.clone());
        batch.allow_any_keys(if batch.has_script() {
            self.mode
        } else {
            ClientMode::Standalone
        });
        let protocol = |task: &Task| match task.encoding {
            ReplyEncoding::Whole(protocol) | ReplyEncoding::Items(protocol) => Some(protocol),
            ReplyEncoding::None => None,
        };
        if let Some(protocol) =
            protocol(first).filter(|it| tasks.map(protocol).all(|own| own == Some(*it)))
        {
            batch.encoding = ReplyEncoding::Items(protocol);
        }
        self.router.submit(batch, Recipient(inbox, 0))
    }

    /// Adds the results of those `commands` that have run in a batch. There are none if a shorter batch may succeed.
    fn split_result(
        self,
        commands: &[Command],
        finished: CommandResult,
        began: Instant,
        results: &mut Results,
    ) {
        let (view, before) = (self.router.view.load(), results.len());
        let fail_all = |results: &mut Results, failure: CommandResult| {
            results.extend(commands.iter().map(|it| (it.position, failure.clone())));
        };
        let Reply::Array(replies) = finished.reply else {
            // Shorter batches would each wait as long again.
            let is_final = !matches!(finished.outcome, CommandOutcome::NotDone(_))
                || finished.lacked_replicas()
                    && began.elapsed() >= SLOW_REFUSAL.of(self.router.timeout)
                    && self.count_compatible(&view, commands, 2) == 2;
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
            Some((command.position, finished))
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
            .all(|it| coordinator_of(&view, &it.task).is_some_and(|node| node != view.me))
        {
            metrics::FORWARDS.add(count as u64 - 1);
            metrics::FORWARDED_BATCHES.increment();
        }
    }
}

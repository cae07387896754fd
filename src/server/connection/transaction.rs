//! Transactions: queues commands after `MULTI`, and runs them at `EXEC`.
//!
//! The commands on keys run as one step, which also publishes the transaction's messages. Other commands (`PING`, `SELECT`, `WAIT`)
//! run afterwards on this node. They run first if they decide what the step may do, as a login or a `SCRIPT LOAD` does.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::{BatchContext, Called, Connection, Rest, Running, credit, later, messaging};
use crate::dispatch::Server;
use crate::dispatch::questions::searches_in_step;
use crate::dispatch::recording::{client_event, record_outcome};
use crate::dispatch::tracking::lists_reads;
use crate::observe::slow::HeldArguments;
use redynamo_base::id::Db;
use redynamo_base::memory::HEADROOM;
use redynamo_base::num::parse_i64;
use redynamo_commands::core::caching::TrackingMode;
use redynamo_commands::core::errors::{check_key_length, miscounted};
use redynamo_commands::core::handling::{InMulti, Mark};
use redynamo_commands::core::host::Host;
use redynamo_commands::core::session::{ClientMode, Quorum};
use redynamo_commands::core::spec::{ClusterCall, Flags, Group, Handler};
use redynamo_commands::node::debug;
use redynamo_commands::node::pubsub::News;
use redynamo_commands::transactions::{ABORTED, Multi, NOT_IN_MULTI, WatchedKey, aborted};
use redynamo_commands::{Call, CommandError, Prefixed, Session, Spec};
use redynamo_executor::scripts::read_keys;
use redynamo_node::Node;
use redynamo_peer::ReplyEncoding;
use redynamo_replica::INDEXED_DB;
use redynamo_replication::routing::pipeline::Pipeline;
use redynamo_replication::shared::trace::Trace;
use redynamo_replication::shared::transaction;
use redynamo_replication::{CommandResult, StartedCommand, Task};
use redynamo_resp::{Arguments, Reply};
use redynamo_storage::CommitTicket;

/// The memory overhead of a command queued by `MULTI`, excluding its arguments.
const QUEUED_BYTES: u64 = 64;
/// The memory that `EXEC` needs per queued command, in addition to a copy of its arguments.
const EXECUTED_BYTES: usize = 512;

/// A command that waits for EXEC.
pub(super) struct Queued {
    spec: &'static Spec,
    args: Arguments,
    /// The database in which the queued command will run.
    db: Db,
    /// The options of a `DYNAMO.WITH` or `DYNAMO.TRACE` that stood before the command.
    prefix: Quorum,
    /// Whether the command is a script whose reply also lists the keys that it read, for `CLIENT TRACKING`.
    lists_reads: bool,
    role: Role,
}

/// When a queued command runs.
enum Role {
    /// After the step. So does a command whose user has lost the permission for it, and only it then fails.
    Deferred,
    /// Within the step; a script or a message as this internal command.
    InStep(Option<Arguments>),
    /// It has run or was refused already.
    Answered(Reply),
}

impl Queued {
    fn call(&self) -> Call<'_> {
        Call {
            spec: self.spec,
            args: &self.args,
        }
    }

    fn spec_and_args(&self) -> (Option<&'static Spec>, &[Bytes]) {
        (Some(self.spec), &self.args)
    }

    fn uses_keys(&self) -> bool {
        let spec = Prefixed::of(&self.call()).map_or(self.spec, |it| it.inner.spec);
        matches!(
            spec.in_step(),
            Handler::Read(_) | Handler::Write(_) | Handler::Script(_)
        ) || spec.has(Mark::AskedWithinStep)
    }

    /// Returns the call with which the command is part of the step, if it is.
    fn in_step(&self) -> Option<Call<'_>> {
        match &self.role {
            Role::InStep(Some(internal)) => Some(transaction::look_up(internal)),
            Role::InStep(None) => Some(self.call()),
            _ => None,
        }
    }

    /// Whether the command authenticates (`AUTH`, `HELLO … AUTH`) or changes ACL users.
    fn changes_rights(&self) -> bool {
        let says_auth = || self.args.iter().any(|it| it.eq_ignore_ascii_case(b"AUTH"));
        self.spec.has(Mark::ChangesUsers) || self.spec.flags.has(Flags::NO_AUTH) && says_auth()
    }

    fn flushes_indexes(&self, session: &Session) -> bool {
        let Handler::Cluster(parse) = self.spec.run else {
            return false;
        };
        matches!(parse(&self.call(), session), Ok(ClusterCall::Flush(only)) if only.is_none() || self.db == INDEXED_DB)
    }

    /// Whether the command is a subcommand of `SCRIPT` or `FUNCTION`.
    fn manages_scripts(&self) -> bool {
        self.spec.group == Group::Scripting && matches!(self.spec.run, Handler::Cluster(_))
    }
}

impl Connection {
    /// Handles a request between `MULTI` and `EXEC`.
    pub(super) fn serve_in_transaction(
        &mut self,
        batch: &BatchContext,
        called: Called,
        args: Arguments,
    ) -> Option<Rest> {
        let (spec, db) = self.admit_in_transaction(called, &args)?;
        self.last = Some(spec);
        let node = &batch.node;
        match spec.in_multi {
            InMulti::Executes => return self.exec(batch, spec, args),
            InMulti::AtOnce => {
                return later(move |this, node| {
                    Box::pin(async move {
                        this.drain(node).await;
                        this.show(Some(spec), &args);
                        let (finished, _) = finished(this.start_now(node, spec, args)).await;
                        if this.session.multi.is_none() {
                            this.queue.clear();
                        }
                        this.take_unwatched(finished, Some(spec));
                    })
                });
            }
            InMulti::Queued if spec.flags.has(Flags::NO_MULTI) => self.refuse(NOT_IN_MULTI.into()),
            InMulti::Queued if !credit::try_pay((&self.session, db), node, Some(spec), &args) => {
                return later(move |this, node| {
                    Box::pin(async move {
                        let (session, stats) = ((&this.session, db), &this.server.stats);
                        match credit::pay(session, stats, node, Some(spec), &args).await {
                            Ok(()) => this.enqueue(spec, args, db),
                            Err(full) => this.refuse(full),
                        }
                    })
                });
            }
            InMulti::Queued => self.enqueue(spec, args, db),
        }
        None
    }

    /// Returns a request's command and the database in which it will run, or else rejects the request.
    fn admit_in_transaction(
        &mut self,
        called: Called,
        args: &Arguments,
    ) -> Option<(&'static Spec, Db)> {
        let spec = match called {
            Ok(spec) => spec,
            Err(error) => {
                self.server.stats.here().unknown_commands.add(1);
                self.refuse(error);
                return None;
            }
        };
        let last = self.queue.last();
        let db = last.map_or(self.session.db, |last| self.db_after(last));
        let admitted = if spec.allows(args.len()) {
            self.server
                .admits(&mut self.session, &Call { spec, args }, db)
        } else {
            Err(miscounted(spec, args))
        };
        if let Err(error) = admitted {
            self.server.stats.rejected(spec);
            self.reject(spec, error);
            return None;
        }
        Some((spec, db))
    }

    /// Rejects a command. If it is `EXEC` itself, the transaction is discarded.
    fn reject(&mut self, spec: &'static Spec, error: CommandError) {
        if spec.in_multi != InMulti::Executes {
            return self.refuse(error);
        }
        self.refuse(aborted(error));
        (self.session.multi, self.session.watched) = (None, None);
        self.queue.clear();
    }

    pub(super) fn refuse(&mut self, error: CommandError) {
        if let Some(multi) = &mut self.session.multi {
            multi.failed = true;
        }
        self.take_unwatched(error.into_reply().into(), None);
    }

    fn enqueue(&mut self, spec: &'static Spec, args: Arguments, db: Db) {
        let most = self.server.settings.config().client_query_buffer_limit;
        if let Some(multi) = &mut self.session.multi {
            multi.queued = multi.queued.saturating_add(1);
            let bytes: u64 = args.iter().map(|arg| arg.len() as u64).sum();
            multi.bytes = multi.bytes.saturating_add(bytes + QUEUED_BYTES);
            // The connection closes if the queue exceeds `client-query-buffer-limit`.
            self.session.closing |= multi.bytes > most;
            let needed = multi.bytes as usize + self.queue.len() * EXECUTED_BYTES;
            if let Err(refused) = HEADROOM.check(needed) {
                self.queue = Vec::new();
                return self.refuse(refused.into());
            }
        }
        self.queue.push(Queued {
            spec,
            args,
            db,
            prefix: Quorum::PLAIN,
            lists_reads: false,
            role: Role::Deferred,
        });
        self.take_unwatched(Reply::status("QUEUED").into(), None);
    }

    fn exec(&mut self, batch: &BatchContext, spec: &'static Spec, args: Arguments) -> Option<Rest> {
        let (node, is_pipelined) = (&batch.node, self.may_pipeline_transaction());
        let must_wait = !is_pipelined && !self.waiting.is_empty()
            || self.server.pause.active().is_some()
            || node.replica().is_commit_queue_full()
            || node.executor.publisher().has_backlog()
            || node.replica().change_log().is_over_limit();
        if !must_wait {
            return self.start_transaction(batch, (spec, &args), is_pipelined);
        }
        later(move |this, node| {
            Box::pin(async move {
                if !is_pipelined {
                    this.drain(node).await;
                }
                if this.session.multi.is_some_and(|it| !it.failed) {
                    this.await_turn_of_transaction(node).await;
                }
                let exec = (spec, &args);
                let rest =
                    this.start_transaction(&BatchContext::of(node.clone()), exec, is_pipelined);
                if let Some(rest) = rest {
                    rest(this, node).await;
                }
            })
        })
    }

    /// Waits out a pause, and for room in the commit queue and on the links, and for the indexer.
    async fn await_turn_of_transaction(&mut self, node: &Node) {
        if self.server.pause.active().is_some() {
            let runs: Vec<_> = self.queue.iter().map(|it| (it.spec, &it.args)).collect();
            Box::pin(self.server.wait_out_pause(node, &self.client, &runs)).await;
        }
        node.replica().wait_for_commit_queue().await;
        let publisher = node.executor.publisher();
        if self
            .queue
            .iter()
            .any(|it| publisher.must_pace_write(it.spec))
        {
            publisher.pace_write().await;
        }
        node.executor
            .searcher()
            .pace(self.queue.iter().map(Queued::spec_and_args))
            .await;
    }

    fn start_transaction(
        &mut self,
        batch: &BatchContext,
        (spec, args): (&'static Spec, &Arguments),
        is_pipelined: bool,
    ) -> Option<Rest> {
        let multi = self.session.multi.take().unwrap_or_default();
        let watched = self.session.watched.take().map(|it| it.lock().clone());
        let queue = std::mem::take(&mut self.queue);
        let mut running = Running::unwatched(Some(spec), self.now);
        let Multi { failed: false, .. } = multi else {
            self.show(Some(spec), args);
            self.take_answer(Reply::error(ABORTED).into(), None, running);
            return None;
        };
        let queue = self.placed(queue);
        running.metered = self.server.key_costs.begin(queue.iter().map(Queued::call));
        for Queued { db, spec, args, .. } in &queue {
            self.server.show(&self.session, *db, spec, args);
            self.server.hot.see(Some(spec), args);
        }
        running.held = hold_step(&self.server, &queue);
        running.begin_trace(&self.server);
        self.show(Some(spec), args);
        if is_pipelined && !self.is_traced_alone(&running) {
            self.add_transaction_to_pipeline(batch, queue, running);
            return None;
        }
        later(|this, node| {
            Box::pin(async move {
                let trace = running.trace.as_ref().map(|it| &it.0);
                let watched = watched.unwrap_or_default();
                this.session.executes = true;
                let (finished, ticket) = this.run_transaction(node, queue, &watched, trace).await;
                this.session.executes = false;
                this.take_answer(finished, ticket, running);
            })
        })
    }

    /// Returns whether the queued transaction can join the pipeline: it consists only of commands that its step can run.
    fn may_pipeline_transaction(&mut self) -> bool {
        if self.session.watched.is_some()
            || self.session.tracking.is_some()
            || self.server.pause.active().is_some()
        {
            return false;
        }
        self.refresh();
        let publishes = publishes_in_step(&self.queue);
        let fits = |call: Call| {
            (Pipeline::can_queue(&call) || publishes && News::of(&call).is_some())
                && call.keys().all(|key| check_key_length(key).is_ok())
                && self.session.may(&call, self.session.db).is_ok()
        };
        !self.queue.is_empty() && self.queue.iter().map(Queued::call).all(fits)
    }

    fn add_transaction_to_pipeline(
        &mut self,
        batch: &BatchContext,
        mut queue: Vec<Queued>,
        mut running: Running,
    ) {
        for queued in &mut queue {
            queued.role =
                Role::InStep(News::of(&queued.call()).map(transaction::encode_publish_call));
            running.inner.push(queued.spec);
        }
        let mut task = task_of_step(
            &self.session,
            (self.session.db, self.session.quorum),
            &queue,
            &[],
        );
        task.encoding = ReplyEncoding::Items(self.session.protocol);
        self.add_to_pipeline(batch, task, running);
        queue.clear();
        self.queue = queue;
    }

    async fn run_transaction(
        &mut self,
        node: &Arc<Node>,
        mut queue: Vec<Queued>,
        watched: &[WatchedKey],
        trace: Option<&Trace>,
    ) -> (CommandResult, Option<CommitTicket>) {
        let (db, early) = (self.session.db, count_early(&queue));
        let executor = &node.executor;
        if early > 0 {
            let checking = executor.are_watched_keys_unchanged(self.session.quorum, watched);
            match checking.await {
                Ok(true) => {}
                Ok(false) => return (Reply::NilArray.into(), None),
                Err(failed) => return (failed, None),
            }
        }
        let publishes = publishes_in_step(&queue);
        let searches = searches_in_step(
            node,
            &self.session,
            queue.iter().map(|it| (it.call(), it.uses_keys())),
        );
        let mut selected = db;
        for (at, queued) in queue.iter_mut().enumerate() {
            self.refresh();
            queued.db = selected;
            if self.session.may(&queued.call(), selected).is_ok() {
                selected = self.db_after(queued);
                queued.role = if searches.contains(&at) {
                    Role::InStep(None)
                } else {
                    self.role_of(node, queued, publishes).await
                };
            }
            if at < early
                && matches!(queued.role, Role::Deferred)
                && !queued.spec.has(Mark::WaitsForWrites)
            {
                queued.role = Role::Answered(self.run_queued(node, queued).await);
            }
        }
        if self.session.tracking.is_some() {
            self.track_queued(node, &queue);
        }
        let quorum = quorum_of_step(self.session.quorum, node, &queue);
        let (data, ticket) = self
            .run_step(node, (db, quorum), &queue, watched, trace)
            .await;
        record_flushes(&self.session, &queue, &data);
        if !matches!(data.reply, Reply::Array(_)) {
            self.session.db = db;
        }
        (self.with_local_replies(node, queue, data).await, ticket)
    }

    /// Decides when a permitted command runs, and takes off its prefix if it is part of the step.
    async fn role_of(&mut self, node: &Arc<Node>, queued: &mut Queued, publishes: bool) -> Role {
        if !queued.uses_keys() {
            let news = News::of(&queued.call()).filter(|_| publishes);
            return news.map_or(Role::Deferred, |it| {
                Role::InStep(Some(transaction::encode_publish_call(it)))
            });
        }
        if let Some(Prefixed { quorum, inner }) = Prefixed::of(&queued.call()) {
            (queued.prefix, queued.spec, queued.args) =
                (quorum, inner.spec, inner.args.iter().cloned().collect());
        }
        queued.lists_reads = matches!(queued.spec.run, Handler::Script(_))
            && lists_reads(&self.session, self.session.quorum);
        let call = queued.call();
        let checked = debug::admits(call.spec, &self.session, &*self.server)
            .and_then(|()| call.keys().try_for_each(check_key_length));
        let script = checked.and_then(|()| match call.spec.run {
            Handler::Script(parse) => parse(&call).map(Some),
            _ => Ok(None),
        });
        let internal = match script {
            Ok(None) => Ok(None),
            Ok(Some(called)) => {
                let session = Session {
                    db: queued.db,
                    ..self.session.clone()
                };
                self.server
                    .held_script(node, &session, called, &queued.args)
                    .await
                    .map(Some)
            }
            Err(error) => Err(error.into_reply()),
        };
        internal
            .inspect_err(|_| self.server.stats.ran_untimed(call.spec, 1, 1))
            .map_or_else(Role::Answered, Role::InStep)
    }

    /// Runs the transaction's step. Its reply is an array unless it had no effect, or its outcome is unknown.
    async fn run_step(
        &mut self,
        node: &Arc<Node>,
        (db, quorum): (Db, Quorum),
        queue: &[Queued],
        watched: &[WatchedKey],
        trace: Option<&Trace>,
    ) -> (CommandResult, Option<CommitTicket>) {
        if queue.iter().all(|it| it.in_step().is_none()) && watched.is_empty() {
            return (Reply::Array(Vec::new()).into(), None);
        }
        let session = &self.session;
        let task = || task_of_step(session, (db, quorum), queue, watched);
        let start = || {
            (
                node.executor
                    .start_atomic_cross_slot_task(task(), session.mode),
                (),
            )
        };
        let (started, ()) = trace.map_or_else(start, |it| it.start_command_in_trace(start));
        match finished(started).await {
            (data, _) if data.needs_other_regions() => (
                Box::pin(self.server.run_with_questions(node, session, task())).await,
                None,
            ),
            done => done,
        }
    }

    /// Registers the queued commands for `CLIENT TRACKING`.
    fn track_queued(&mut self, node: &Arc<Node>, queue: &[Queued]) {
        // A queued `CLIENT CACHING` takes effect only after the transaction's reads have run, so track all of those reads.
        if let Some(tracking) = &mut self.session.tracking
            && queue.iter().any(|it| it.spec.has(Mark::ChangesTracking))
        {
            tracking.caching = tracking.options.mode == TrackingMode::OptIn;
        }
        let (server, session) = (&self.server, &self.session);
        for queued in queue.iter().filter(|it| it.in_step().is_some()) {
            server.track(node, session, &queued.call(), session.quorum);
        }
    }

    /// Determines the database in which each queued command will run, following any `SELECT` in the transaction.
    fn placed(&self, mut queue: Vec<Queued>) -> Vec<Queued> {
        let mut db = self.session.db;
        for queued in &mut queue {
            queued.db = db;
            db = self.db_after(queued);
        }
        queue
    }

    /// Returns the selected database after `queued` has run. Only a valid `SELECT` changes it.
    fn db_after(&self, queued: &Queued) -> Db {
        if !queued.spec.has(Mark::SelectsDb) || self.session.mode == ClientMode::Cluster {
            return queued.db;
        }
        let number = queued.args.get(1).and_then(|arg| parse_i64(arg));
        number
            .and_then(|number| u8::try_from(number).ok())
            .filter(|chosen| u32::from(*chosen) < self.server.databases())
            .map_or(queued.db, Db)
    }

    /// Runs the transaction's keyless commands, and merges their replies with those of the data commands in queue order.
    async fn with_local_replies(
        &mut self,
        node: &Arc<Node>,
        queue: Vec<Queued>,
        data: CommandResult,
    ) -> CommandResult {
        let Reply::Array(replies) = data.reply else {
            return data;
        };
        // Record the transaction's writes first, so that a `WAIT` in the same transaction includes them.
        self.wrote.record(&data.wrote, self.is_alone);
        let tracked = self.session.tracking.as_ref().map(|it| it.options.clone());
        let mut replies = replies.into_iter();
        let mut all = Vec::with_capacity(queue.len());
        for queued in queue {
            all.push(if queued.in_step().is_some() {
                let mut reply = replies.next().unwrap_or(Reply::Nil);
                if queued.flushes_indexes(&self.session) {
                    reply = Box::pin(node.executor.searcher().drop_indexes_after(reply.into()))
                        .await
                        .reply;
                }
                let tracking = &self.server.tracking;
                if queued.lists_reads {
                    reply = read_keys::track_and_strip_read_keys(reply, tracking, self.session.id);
                }
                // A `CLIENT TRACKING` inside `MULTI` runs after the transaction's data commands, so the keys that they read were
                // not tracked. Invalidate the client's whole cache.
                if let Some(now) = &self.session.tracking
                    && tracked
                        .as_ref()
                        .is_none_or(|it| !Arc::ptr_eq(it, &now.options))
                {
                    tracking.invalidate_all_for(self.session.id);
                }
                self.server.stats.ran_in_step(queued.spec, &reply);
                Prefixed::reply_within_step(queued.prefix, reply)
            } else if let Role::Answered(reply) = queued.role {
                reply
            } else {
                self.run_queued(node, &queued).await
            });
        }
        CommandResult {
            reply: Reply::Array(all),
            ..data
        }
    }

    fn start_now(
        &mut self,
        node: &Arc<Node>,
        spec: &'static Spec,
        args: Arguments,
    ) -> StartedCommand {
        let (server, session) = (&self.server, &mut self.session);
        server.start(node, session, Ok(spec), args, &self.wrote).0
    }

    async fn run_queued(&mut self, node: &Arc<Node>, queued: &Queued) -> Reply {
        messaging::pace(node, Some(queued.spec), &queued.args).await;
        let (spec, began) = (queued.spec, Instant::now());
        let held = self.server.slow.hold(Some(spec), &queued.args);
        let started = self.start_now(node, spec, queued.args.clone());
        let (finished, _) = finished(started).await;
        self.wrote.record(&finished.wrote, self.is_alone);
        let took = began.elapsed();
        self.server.stats.ran(spec, took, finished.reply.is_error());
        if let Some(held) = held {
            self.server.slow.note(held, took, &self.session, Vec::new);
        }
        finished.reply
    }
}

/// Holds a transaction's step for the slow log. As in Redis, an entry names a command and not `EXEC`: the step's first.
fn hold_step(server: &Server, queue: &[Queued]) -> Option<HeldArguments> {
    let mut on_keys = queue.iter().filter(|it| it.uses_keys());
    let first = on_keys.next()?;
    let mut held = server.slow.hold(Some(first.spec), &first.args)?;
    held.companions = on_keys.count();
    Some(held)
}

/// Adds the step's flushes to the history. `step` is its result.
fn record_flushes(session: &Session, queue: &[Queued], step: &CommandResult) {
    for (at, queued) in queue.iter().filter(|it| it.in_step().is_some()).enumerate() {
        let reply = match &step.reply {
            Reply::Array(replies) => replies.get(at),
            Reply::NilArray => None,
            failure => Some(failure),
        };
        if let Some((event, reply)) = client_event(session, &queued.call(), queued.db).zip(reply) {
            record_outcome(event, step.outcome, reply);
        }
    }
}

/// Returns the highest demands of the step's commands.
fn quorum_of_step(own: Quorum, node: &Node, queue: &[Queued]) -> Quorum {
    let mut asked = queue.iter().filter(|it| it.in_step().is_some()).map(|it| {
        let prefix = Quorum {
            report: false,
            trace: false,
            ..it.prefix
        };
        (it.db, prefix.or(own))
    });
    let first = asked.next().map_or(own, |(_, quorum)| quorum);
    asked.fold(first, |all, (db, next)| {
        node.executor.quorums().stricter_of(db, all, next)
    })
}

fn task_of_step(
    session: &Session,
    (db, quorum): (Db, Quorum),
    queue: &[Queued],
    watched: &[WatchedKey],
) -> Task {
    let commands = queue.iter().filter_map(|it| Some((it.db, it.in_step()?)));
    Task {
        requester: session.requester.clone(),
        ..transaction::build_exec_task_of_calls(db, quorum, watched, commands)
    }
}

/// Returns whether the transaction's messages are part of its step, so that subscribers receive them in the order of the writes.
/// They stay apart if there is no step, or if they must keep their place among subscriptions.
fn publishes_in_step(queue: &[Queued]) -> bool {
    let mut of_pubsub = queue
        .iter()
        .filter(|it| it.spec.group == Group::PubSub)
        .peekable();
    of_pubsub.peek().is_some()
        && of_pubsub.all(|it| News::of(&it.call()).is_some())
        && queue.iter().any(Queued::uses_keys)
}

/// Returns the length of the part of the queue whose commands without keys run before the step. The step's permissions are checked,
/// and its scripts looked up, before it runs. So it must follow the logins and the changes of users and scripts that precede a part
/// of it.
fn count_early(queue: &[Queued]) -> usize {
    let through_last = |decides: fn(&Queued) -> bool, depends: fn(&Queued) -> bool| {
        let last = queue.iter().rposition(depends).unwrap_or(0);
        let deciding = queue[..last].iter().rposition(decides);
        deciding.map_or(0, |at| at + 1)
    };
    let of_rights = through_last(Queued::changes_rights, |it| {
        it.uses_keys() || News::of(&it.call()).is_some()
    });
    let of_scripts = through_last(Queued::manages_scripts, |it| {
        matches!(it.spec.run, Handler::Script(_) | Handler::Prefix(_))
    });
    of_rights.max(of_scripts)
}

/// Awaits a started command. Returns its result, and the commit that its reply must wait for.
async fn finished(started: StartedCommand) -> (CommandResult, Option<CommitTicket>) {
    match started {
        StartedCommand::Done(finished) => (finished, None),
        StartedCommand::Committed(finished, ticket) => (finished, Some(ticket)),
        StartedCommand::Later(later) => (later.await.fetch_whole_reply().await, None),
    }
}

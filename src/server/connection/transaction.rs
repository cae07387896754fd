//! Transactions: queues commands after `MULTI`, and runs them at `EXEC`.
//!
//! If the cluster supports atomic steps, or all keys are in one region, the commands on keys run as one atomic command. That command
//! also publishes the transaction's messages. Other commands without keys (`PING`, `SELECT`, `WAIT`) run afterwards on this node.
//! Otherwise all commands run in order, like a pipeline.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Called, Connection, Running, credit};
use crate::base::id::{Db, Region};
use crate::base::limits::MAX_KEY_BYTES;
use crate::base::num::parse_i64;
use crate::cluster::NUMBERED_MESSAGES;
use crate::commands::core::caching::TrackingMode;
use crate::commands::core::errors::miscounted;
use crate::commands::core::handling::{InMulti, InScript, Mark};
use crate::commands::core::host::Host;
use crate::commands::core::session::{ClientMode, Quorum};
use crate::commands::core::spec::{Flags, Group, Handler};
use crate::commands::node::pubsub::News;
use crate::commands::transactions::{ABORTED, Multi, NOT_IN_MULTI, WatchedKey, aborted};
use crate::commands::{Call, CommandError, Session, Spec};
use crate::memory::HEADROOM;
use crate::node::Node;
use crate::replication::pipeline::Pipeline;
use crate::replication::scripts::script::{needs_more, wants_more};
use crate::replication::scripts::{read_keys, transaction};
use crate::replication::{Finished, Started, Task};
use crate::resp::{Arguments, Reply};
use crate::server::tracking::lists_reads;
use crate::storage::Ticket;

/// The maximum number of commands that collect in a pipeline when a transaction cannot run as one step.
const PIPELINED: usize = 1000;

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
    /// For a script or a message: the internal command that stands for it, or the error if the script is refused or unknown.
    held: Option<Result<Arguments, Reply>>,
    /// Whether the user lost permission for the command after it was queued. Only this command then fails.
    denied: bool,
}

impl Queued {
    fn call(&self) -> Call<'_> {
        Call {
            spec: self.spec,
            args: &self.args,
        }
    }

    /// Returns whether the command reads or writes stored data. `DEBUG` is excluded, because the connection must first be checked
    /// against `enable-debug-command`.
    fn is_data(&self) -> bool {
        let uses_rows = matches!(self.spec.in_step(), Handler::Read(_) | Handler::Write(_));
        !self.denied
            && (matches!(self.held, Some(Ok(_))) || uses_rows && !self.spec.has(Mark::Debugs))
    }

    /// Returns whether the command has key arguments and reads no undeclared keys.
    fn names_its_keys(&self) -> bool {
        let call = self.call();
        !call.reads_undeclared_keys() && call.keys().next().is_some()
    }

    fn data(&self) -> &Arguments {
        match &self.held {
            Some(Ok(held)) => held,
            _ => &self.args,
        }
    }

    /// Whether the command accesses no key, and so can be deferred until the transaction's data commands have run.
    fn can_wait(&self) -> bool {
        self.denied
            || match self.spec.run {
                Handler::Session(_) | Handler::Node(_) => true,
                Handler::Script(_) => matches!(self.held, Some(Err(_))),
                Handler::Cluster(_) => {
                    matches!(self.spec.group, Group::Scripting | Group::PubSub)
                        || matches!(self.spec.in_script, InScript::DoesNotWait(_))
                }
                _ => false,
            }
    }

    /// Whether the command authenticates (`AUTH`, `HELLO … AUTH`) or changes ACL users.
    fn changes_rights(&self) -> bool {
        let says_auth = || {
            self.args
                .iter()
                .any(|arg| arg.eq_ignore_ascii_case(b"AUTH"))
        };
        self.spec.has(Mark::ChangesUsers) || self.spec.flags.has(Flags::NO_AUTH) && says_auth()
    }

    fn calls_script(&self) -> bool {
        self.held.is_some() && matches!(self.spec.run, Handler::Script(_))
    }

    /// Whether the command is a subcommand of `SCRIPT` or `FUNCTION`.
    fn manages_scripts(&self) -> bool {
        self.spec.group == Group::Scripting && matches!(self.spec.run, Handler::Cluster(_))
    }

    fn keys(&self) -> impl Iterator<Item = (Db, &bytes::Bytes)> {
        let positions = self.spec.keys.positions(&self.args);
        positions
            .into_iter()
            .filter_map(|at| self.args.get(at))
            .map(|key| (self.db, key))
    }
}

impl Connection {
    /// Handles a request between `MULTI` and `EXEC`.
    pub(super) async fn serve_in_transaction(
        &mut self,
        node: &Arc<Node>,
        called: Called,
        args: Arguments,
        began: &mut Instant,
    ) {
        let spec = match called {
            Ok(spec) if spec.allows(args.len()) => spec,
            Ok(spec) => {
                self.server.stats.rejected(spec);
                return self.reject(spec, miscounted(spec, &args), began);
            }
            Err(error) => {
                self.server.stats.here().unknown_commands.add(1);
                return self.refuse(error, began);
            }
        };
        let db = self
            .queue
            .last()
            .map_or(self.session.db, |last| self.db_after(last));
        if let Err(error) = self
            .server
            .admits(&mut self.session, &Call { spec, args: &args }, db)
        {
            self.server.stats.rejected(spec);
            return self.reject(spec, error, began);
        }
        self.last = Some(spec);
        match spec.in_multi {
            InMulti::Executes => {
                self.session.executes = true;
                Box::pin(self.exec(node, spec, &args, began)).await;
                self.session.executes = false;
            }
            InMulti::AtOnce => {
                self.show(Some(spec), &args);
                let (started, _) =
                    self.server
                        .start(node, &mut self.session, Ok(spec), args, &self.wrote);
                let finished = finished(started).await.0;
                if self.session.multi.is_none() {
                    self.queue.clear();
                }
                self.take_answer(
                    finished,
                    None,
                    Running::unwatched(Some(spec), *began),
                    began,
                );
            }
            InMulti::Queued if spec.flags.has(Flags::NO_MULTI) => {
                self.refuse(NOT_IN_MULTI.into(), began)
            }
            InMulti::Queued => {
                match credit::pay(&self.session, &self.server.stats, node, Some(spec), &args).await
                {
                    Ok(()) => self.enqueue(spec, args, db, began),
                    Err(full) => self.refuse(full, began),
                }
            }
        }
    }

    /// Rejects a command. If it is `EXEC` itself, the transaction is discarded.
    fn reject(&mut self, spec: &'static Spec, error: CommandError, began: &mut Instant) {
        if spec.in_multi != InMulti::Executes {
            return self.refuse(error, began);
        }
        self.refuse(aborted(error), began);
        (self.session.multi, self.session.watched) = (None, None);
        self.queue.clear();
    }

    pub(super) fn refuse(&mut self, error: CommandError, began: &mut Instant) {
        if let Some(multi) = &mut self.session.multi {
            multi.failed = true;
        }
        self.take_answer(
            error.into_reply().into(),
            None,
            Running::unwatched(None, *began),
            began,
        );
    }

    fn enqueue(&mut self, spec: &'static Spec, args: Arguments, db: Db, began: &mut Instant) {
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
                return self.refuse(refused.into(), began);
            }
        }
        self.queue.push(Queued {
            spec,
            args,
            db,
            held: None,
            denied: false,
        });
        let queued = Finished::reply(Reply::status("QUEUED"));
        self.take_answer(queued, None, Running::unwatched(None, *began), began);
    }

    async fn exec(
        &mut self,
        node: &Arc<Node>,
        spec: &'static Spec,
        args: &Arguments,
        began: &mut Instant,
    ) {
        self.drain(node).await;
        let multi = self.session.multi.take().unwrap_or_default();
        let watched = self
            .session
            .watched
            .take()
            .map(|watched| watched.lock().clone())
            .unwrap_or_default();
        let queue = std::mem::take(&mut self.queue);
        let mut running = Running::unwatched(Some(spec), *began);
        let Multi { failed: false, .. } = multi else {
            self.show(Some(spec), args);
            return self.take_answer(Reply::error(ABORTED).into(), None, running, began);
        };
        if self.server.pause.active().is_some() {
            let runs: Vec<_> = queue
                .iter()
                .map(|queued| (queued.spec, &queued.args))
                .collect();
            Box::pin(self.server.wait_out_pause(node, &self.client, &runs)).await;
        }
        node.replica().keep_up().await;
        let mut queue = self.placed(queue);
        running.metered = self.server.key_costs.begin(queue.iter().map(Queued::call));
        queue.iter().for_each(|queued| {
            self.server
                .show(&self.session, queued.db, queued.spec, &queued.args)
        });
        self.show(Some(spec), args);
        if self.session.tracking.is_some() {
            self.track_queued(node, &queue);
        }
        self.hold_scripts(node, &mut queue).await;
        let is_step = node
            .coordinator
            .multi_key()
            .takes_steps(self.session.quorum);
        let publishes = queue.iter().any(|it| it.spec.group == Group::PubSub);
        if publishes && is_step && node.coordinator.view().load().all_can(NUMBERED_MESSAGES) {
            hold_messages(&mut queue);
        }
        let mut at_once = self.run_at_once(node, &queue, &watched, is_step).await;
        // If a 0.2.0 node has joined meanwhile, retry as a single-region transaction, which is still atomic.
        if is_step && !self.is_alone && at_once.as_ref().is_some_and(|(data, _)| wants_more(data)) {
            at_once = self.run_at_once(node, &queue, &watched, false).await;
        }
        let (finished, ticket) = match at_once {
            Some((data, ticket)) if !wants_more(&data) => {
                (self.with_local_replies(node, queue, data).await, ticket)
            }
            _ => self.exec_in_order(node, queue, watched).await,
        };
        self.take_answer(finished, ticket, running, began);
    }

    /// Registers the queued commands for `CLIENT TRACKING`.
    fn track_queued(&mut self, node: &Arc<Node>, queue: &[Queued]) {
        // A queued `CLIENT CACHING` takes effect only after the transaction's reads have run, so track all of those reads.
        if let Some(tracking) = &mut self.session.tracking
            && queue.iter().any(|it| it.spec.has(Mark::ChangesTracking))
        {
            tracking.caching = tracking.options.mode == TrackingMode::OptIn;
        }
        for Queued { spec, args, .. } in queue.iter().filter(|it| !it.denied) {
            self.server.track(
                node,
                &self.session,
                &Call { spec, args },
                self.session.quorum,
            );
        }
    }

    /// Looks up the code of each script or function that the transaction calls, and stores it, or the error, with the queued
    /// command.
    async fn hold_scripts(&mut self, node: &Arc<Node>, queue: &mut [Queued]) {
        for queued in queue.iter_mut().filter(|queued| !queued.denied) {
            let (spec, args) = (queued.spec, &queued.args);
            let Handler::Script(parse) = spec.run else {
                continue;
            };
            let session = Session {
                db: queued.db,
                ..self.session.clone()
            };
            queued.held = Some(match parse(&Call { spec, args }) {
                Ok(called) => self.server.held_script(node, &session, called, args).await,
                Err(error) => Err(error.into_reply()),
            });
        }
    }

    /// Determines the database in which each queued command will run, following any `SELECT` in the transaction. Also checks ACL
    /// permissions again, since they may have changed after the command was queued.
    fn placed(&mut self, mut queue: Vec<Queued>) -> Vec<Queued> {
        self.refresh();
        let mut db = self.session.db;
        for queued in &mut queue {
            queued.db = db;
            queued.denied = self.session.may(&queued.call(), db).is_err();
            db = self.db_after(queued);
        }
        queue
    }

    /// Returns the selected database after `queued` has run. Only a valid `SELECT` changes it.
    fn db_after(&self, queued: &Queued) -> Db {
        if !queued.spec.has(Mark::SelectsDb)
            || queued.denied
            || self.session.mode == ClientMode::Cluster
        {
            return queued.db;
        }
        let chosen = queued
            .args
            .get(1)
            .and_then(|arg| u8::try_from(parse_i64(arg)?).ok());
        chosen
            .filter(|chosen| u32::from(*chosen) < self.server.databases())
            .map_or(queued.db, Db)
    }

    /// Runs a transaction's data commands as one atomic command, or returns `None` if they cannot run atomically.
    async fn run_at_once(
        &mut self,
        node: &Arc<Node>,
        queue: &[Queued],
        watched: &[WatchedKey],
        is_step: bool,
    ) -> Option<(Finished, Option<Ticket>)> {
        if !fits_a_draft(queue) {
            return None;
        }
        let (coordinator, quorum) = (&node.coordinator, self.session.quorum);
        let data = || data_of(queue).map(|queued| (queued.db, queued.data()));
        let task_of = |db, watched| Task {
            requester: self.session.requester.clone(),
            ..transaction::task(db, quorum, watched, data())
        };
        if is_step && (data().next().is_some() || !watched.is_empty()) {
            let (task, mode) = (task_of(self.session.db, watched), self.session.mode);
            return Some(
                finished(coordinator.multi_key().start_step(task, mode, needs_more)).await,
            );
        }
        let region = region_of_all(node, queue)?;
        let lies_there = |key: &WatchedKey| coordinator.region_of(key.db, &key.key) == region;
        let (inside, outside): (Vec<_>, Vec<_>) = watched.iter().cloned().partition(lies_there);
        if let Some(finished) = changed(node, quorum, &outside).await {
            return Some((finished, None));
        }
        Some(finished(coordinator.start(task_of(region.db, &inside))).await)
    }

    /// Runs the transaction's keyless commands, and merges their replies with those of the data commands in queue order.
    async fn with_local_replies(
        &mut self,
        node: &Arc<Node>,
        queue: Vec<Queued>,
        data: Finished,
    ) -> Finished {
        let Reply::Array(mut replies) = data.reply else {
            return data;
        };
        // Record the transaction's writes first, so that a `WAIT` in the same transaction includes them.
        self.wrote.note(&data.wrote, self.is_alone);
        if lists_reads(&self.session, self.session.quorum) {
            for (_, reply) in data_of(&queue)
                .zip(&mut replies)
                .filter(|(it, _)| it.calls_script())
            {
                let result = std::mem::replace(reply, Reply::Nil);
                *reply = read_keys::detach(result, &self.server.tracking, self.session.id);
            }
        }
        let tracked = self.session.tracking.as_ref().map(|it| it.options.clone());
        let mut replies = replies.into_iter();
        let mut all = Vec::with_capacity(queue.len());
        for queued in queue {
            all.push(if queued.is_data() {
                let reply = replies.next().unwrap_or(Reply::Nil);
                // A `CLIENT TRACKING` inside `MULTI` runs after the transaction's data commands, so the keys that they read were
                // not tracked. Invalidate the client's whole cache.
                if let Some(now) = &self.session.tracking
                    && tracked
                        .as_ref()
                        .is_none_or(|it| !Arc::ptr_eq(it, &now.options))
                {
                    self.server.tracking.invalidate_all_for(self.session.id);
                }
                self.server
                    .stats
                    .ran(queued.spec, Duration::ZERO, reply.is_error());
                reply
            } else if let Some(Err(refused)) = queued.held {
                self.server.stats.ran(queued.spec, Duration::ZERO, true);
                refused
            } else {
                self.run_queued(node, queued).await.0.reply
            });
        }
        Finished {
            reply: Reply::Array(all),
            ..data
        }
    }

    /// Runs the queued commands in order, like a pipeline.
    async fn exec_in_order(
        &mut self,
        node: &Arc<Node>,
        queue: Vec<Queued>,
        watched: Vec<WatchedKey>,
    ) -> (Finished, Option<Ticket>) {
        if let Some(finished) = changed(node, self.session.quorum, &watched).await {
            return (finished, None);
        }
        let specs = Vec::from_iter(queue.iter().map(|queued| queued.spec));
        let (mut replies, mut last) = (Vec::with_capacity(queue.len()), None);
        let mut pipeline = Pipeline::default();
        for Queued { spec, args, .. } in queue {
            let is_pipelined = !self.is_alone
                && self.session.tracking.is_none()
                && Pipeline::takes(&Call { spec, args: &args });
            if !is_pipelined || pipeline.len() >= PIPELINED {
                self.collect(node, &mut pipeline, &mut replies).await;
            }
            node.replica().keep_up().await;
            let (server, session) = (&self.server, &mut self.session);
            let result = if is_pipelined {
                server
                    .start_pipelined(node, session, (spec, args), &mut pipeline)
                    .0
            } else {
                let (started, _) = server.start(node, session, Ok(spec), args, &self.wrote);
                let (result, ticket) = finished(started).await;
                last = last.max(ticket);
                Some(result)
            };
            result.into_iter().for_each(|it| pipeline.add_finished(it));
        }
        self.collect(node, &mut pipeline, &mut replies).await;
        for (spec, reply) in specs.into_iter().zip(&replies) {
            self.server
                .stats
                .ran(spec, Duration::ZERO, reply.is_error());
        }
        (Finished::done(Reply::Array(replies), None), last)
    }

    /// Runs the commands in `pipeline`, and appends their replies to `replies`.
    async fn collect(&mut self, node: &Node, pipeline: &mut Pipeline, replies: &mut Vec<Reply>) {
        for finished in pipeline.run(&node.coordinator).await {
            self.wrote.note(&finished.wrote, self.is_alone);
            let is_remote = !self.is_alone;
            replies.push(
                if is_remote {
                    finished.gathered().await
                } else {
                    finished
                }
                .reply,
            );
        }
    }

    async fn run_queued(&mut self, node: &Arc<Node>, queued: Queued) -> (Finished, Option<Ticket>) {
        let (spec, began) = (queued.spec, Instant::now());
        let (started, _) =
            self.server
                .start(node, &mut self.session, Ok(spec), queued.args, &self.wrote);
        let (finished, ticket) = finished(started).await;
        self.wrote.note(&finished.wrote, self.is_alone);
        self.server
            .stats
            .ran(spec, began.elapsed(), finished.reply.is_error());
        (finished, ticket)
    }
}

fn data_of(queue: &[Queued]) -> impl Iterator<Item = &Queued> {
    queue.iter().filter(|queued| queued.is_data())
}

/// Makes the transaction's messages part of its step, so that subscribers receive them in the order of the writes. They stay apart
/// if there is no step, or if they must keep their place among subscriptions or logins.
fn hold_messages(queue: &mut [Queued]) {
    let is_in_the_way = |it: &Queued| {
        it.changes_rights() || it.spec.group == Group::PubSub && News::of(&it.call()).is_none()
    };
    if data_of(queue).next().is_none() || queue.iter().any(is_in_the_way) {
        return;
    }
    for queued in queue.iter_mut().filter(|it| !it.denied) {
        if let Some(news) = News::of(&queued.call()) {
            queued.held = Some(Ok(transaction::publishing(news)));
        }
    }
}

/// Returns whether the transaction can run atomically: each command is a data command, or can be deferred until those have run.
fn fits_a_draft(queue: &[Queued]) -> bool {
    let fits = |queued: &Queued| {
        queued.is_data() && queued.keys().all(|(_, key)| key.len() <= MAX_KEY_BYTES)
    };
    let from_first = |is: fn(&Queued) -> bool| queue.iter().skip_while(move |queued| !is(queued));
    // An atomic transaction checks permissions and looks up scripts before any of its commands runs. It therefore cannot contain
    // a data command after a login or ACL change, or a script call after a command that manages scripts.
    queue.iter().all(|queued| queued.can_wait() || fits(queued))
        && !from_first(Queued::changes_rights)
            .any(|queued| queued.is_data() || queued.calls_script())
        && !from_first(Queued::manages_scripts).any(Queued::calls_script)
}

/// Returns the region that contains all keys, if its coordinator can run the commands atomically.
fn region_of_all(node: &Node, queue: &[Queued]) -> Option<Region> {
    if !data_of(queue).all(Queued::names_its_keys) {
        return None;
    }
    node.coordinator
        .one_region(data_of(queue).flat_map(Queued::keys))
}

/// Returns the reply of `EXEC` if a watched key has changed or cannot be checked.
async fn changed(node: &Node, quorum: Quorum, watched: &[WatchedKey]) -> Option<Finished> {
    match node.coordinator.is_unchanged(quorum, watched).await {
        Ok(true) => None,
        Ok(false) => Some(Reply::NilArray.into()),
        Err(finished) => Some(finished),
    }
}

/// Awaits a started command. Returns its result, and the commit that its reply must wait for.
pub(super) async fn finished(started: Started) -> (Finished, Option<Ticket>) {
    match started {
        Started::Done(finished) => (finished, None),
        Started::Committed(finished, ticket) => (finished, Some(ticket)),
        Started::Later(later) => (later.await.gathered().await, None),
    }
}

//! A client connection: reads the available input, starts every complete request, and writes all replies at once.
//!
//! A connection is data, and has no task. A [batch](crate::clients::batching) takes the [`steps`] of all connections that are ready.
//! Between them each waits in its [`slot`], or [`apart`]. This file starts one request, and takes its result.
//!
//! Commands on keys, scripts and transactions go to a [`Pipeline`], which runs them in order. Any other request waits for those first.
//! On a single node they take effect at once, and their replies wait for one shared commit. [`exchange`] writes the replies and
//! handles clients that do not read them.

mod apart;
mod closing;
mod credit;
mod exchange;
mod follow;
mod former_home;
mod invalidations;
pub(crate) mod listener;
mod messaging;
mod metering;
mod moving;
mod pushes;
mod reply_buffer;
mod request_reader;
mod running;
mod slot;
mod slot_refresh;
mod steps;
mod transaction;
mod turn;
mod waiting;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use futures_util::future::{BoxFuture, FutureExt};

use self::exchange::Exchange;
use self::metering::Metering;
use self::reply_buffer::ReplyBuffer;
use self::request_reader::{Decoded, RequestReader};
use self::slot::ClientSlot;
use self::slot_refresh::SlotRefresh;
use self::steps::ServedClient;
use self::transaction::Queued;
use self::turn::{PipelineTurn, unless_too_large};
use self::waiting::Waiting;
use crate::clients::Client;
use crate::clients::batching::BatchContext;
use crate::dispatch::scripts::script_for_pipeline;
use crate::dispatch::{Server, task_of};
use crate::observe::key_costs::MeteredCalls;
use crate::observe::slow::HeldArguments;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::host::Pause;
use redynamo_commands::core::requester::Requester;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::core::spec::Handler;
use redynamo_commands::{Call, CommandError, Session, Spec};
use redynamo_config::Requirement;
use redynamo_executor::blocking::waiting::found_no_data;
use redynamo_node::Node;
use redynamo_peer::ReplyEncoding;
use redynamo_replication::routing::pipeline::{Pipeline, PipelineRoute};
use redynamo_replication::shared::trace::Trace;
use redynamo_replication::{CommandResult, ConnectionWrites, StartedCommand, Task};
use redynamo_resp::{Arguments, Decoder, Limits, Reply, encode};
use redynamo_ring::Token;
use redynamo_storage::CommitTicket;
use redynamo_tls::Stream;

/// Replies of a pipeline are written when they reach this size, not only at its end.
const FLUSH_BYTES: usize = 256 * 1024;

/// Why a connection ends.
#[derive(Debug)]
enum End {
    /// The client left, or its socket failed.
    Gone,
    /// The connection closes after the buffered replies are written.
    AfterReply,
}

/// The measurements of a command in progress.
struct Running {
    spec: Option<&'static Spec>,
    began: Instant,
    held: Option<HeldArguments>,
    /// The command's trace, if any, and whether it is exported to a collector.
    trace: Option<(Trace, bool)>,
    /// The command's keys and request size, recorded only while a `HOTKEYS` measurement is active.
    metered: Option<Box<MeteredCalls>>,
    /// The command behind a prefix such as `DYNAMO.WITH`.
    wrapped: Option<&'static Spec>,
    /// The commands of a transaction that waits in the pipeline.
    inner: Vec<&'static Spec>,
}

/// How a request joins the pipeline.
#[allow(clippy::large_enum_variant, reason = "a script would need a box")]
enum Pipelined {
    No,
    /// With the token of its only key, if that is known already.
    Command(Option<Token>),
    Script(Task),
}

/// The part of a request that must wait, and for which its connection leaves the batch.
type Rest = Box<dyn for<'a> FnOnce(&'a mut Connection, &'a Arc<Node>) -> BoxFuture<'a, ()> + Send>;

fn later(
    rest: impl for<'a> FnOnce(&'a mut Connection, &'a Arc<Node>) -> BoxFuture<'a, ()> + Send + 'static,
) -> Option<Rest> {
    Some(Box::new(rest))
}

/// The result of looking up a request's command.
type Called = Result<&'static Spec, CommandError>;

struct Connection {
    server: Arc<Server>,
    client: Arc<Client>,
    session: Session,
    requests: RequestReader,
    replies: ReplyBuffer,
    exchange: Exchange,
    turn: PipelineTurn,
    /// When the last command ended, or the batch began.
    now: Instant,
    metering: Metering,
    /// The measurements of the commands in `pipeline`, in the same order.
    waiting: Vec<Running>,
    pipeline: Pipeline,
    wrote: ConnectionWrites,
    /// Whether the node had no peers when the last command began.
    is_alone: bool,
    /// Commands that wait for EXEC.
    queue: Vec<Queued>,
    /// Whether the client was asked to move to another node.
    was_moved: bool,
    slot_refresh: SlotRefresh,
    /// Set when a blocking command found no data and must block.
    waits: Option<Waiting>,
    last: Option<&'static Spec>,
    /// Whether the session may have changed since it was last copied to the client registry.
    altered: bool,
    /// Whether the decoder uses the larger request size limits of an authenticated client.
    trusted: bool,
}

impl Server {
    /// Serves a client until the connection ends. It is registered at once, because others may be accepted before its handshake.
    pub fn serve(self: Arc<Self>, socket: Stream, tls: Requirement, session: Session) {
        let client = self.clients.add(session.clone());
        let id = session.id;
        let is_pending = !session.authenticated || tls == Requirement::Yes;
        self.logins.limits().set_pending(id, is_pending);
        let mut decoder = Decoder::new(self.limits(&session));
        decoder.set_budget(self.node().replica().large_values().memory_budget().clone());
        let now = Instant::now();
        let mut connection = Connection {
            requests: RequestReader::new(decoder),
            trusted: session.authenticated,
            metering: Metering::new(self.user_meters.of(&session.user)),
            session,
            replies: ReplyBuffer::default(),
            exchange: Exchange::default(),
            turn: PipelineTurn::new(now),
            now,
            waiting: Vec::new(),
            pipeline: Pipeline::default(),
            wrote: ConnectionWrites::default(),
            is_alone: self.node().executor.view().load().is_sole_member(),
            queue: Vec::new(),
            was_moved: false,
            slot_refresh: SlotRefresh::default(),
            waits: None,
            last: None,
            altered: false,
            client: client.clone(),
            server: self.clone(),
        };
        let slot = ClientSlot::new(&self.batches);
        let _ = client.waker.set(slot.clone().into());
        tokio::spawn(async move {
            let meeting = Box::pin(async {
                self.await_startup().await;
                self.meet(socket, tls, &mut connection.session).await
            });
            let Some(Some(stream)) = slot.unless_killed(&client, meeting).await else {
                return connection.close();
            };
            self.logins.limits().set_pending(id, !connection.trusted);
            connection.altered = true;
            connection.follow_login();
            let mut state = client.state.lock();
            (state.session, state.active) = (connection.session.clone(), Instant::now().into());
            drop(state);
            self.clients.note_change();
            slot.admit(ServedClient::new(connection, stream));
        });
    }

    fn limits(&self, session: &Session) -> Limits {
        let max_bulk =
            usize::try_from(self.settings.config().proto_max_bulk_len).unwrap_or(usize::MAX);
        Limits {
            max_bulk,
            authenticated: session.authenticated && !session.is_sentinel,
            ..Limits::default()
        }
    }
}

impl Connection {
    fn close(self) {
        let (server, id) = (self.server.clone(), self.session.id);
        self.client.mailbox.close();
        if self.session.tracking.is_some() {
            server.tracking.disable(id);
        }
        drop(self);
        server.clients.remove(id);
        server.logins.limits().set_pending(id, false);
        if server.pubsub.forget(id) {
            server.shared.subscriptions().note_change();
        }
    }

    /// Applies changes of the ACL user to the session.
    fn refresh(&mut self) {
        self.altered |= self.session.early.is_some();
        self.server.refresh(&mut self.session);
        self.follow_login();
    }

    /// Updates the meter and the request limits when the client's authentication state changes.
    fn follow_login(&mut self) {
        if self.altered {
            self.metering
                .follow_user(&self.session, &self.server.user_meters);
        }
        if self.trusted != self.session.authenticated {
            self.trusted = self.session.authenticated;
            self.requests.set_limits(self.server.limits(&self.session));
            let limits = self.server.logins.limits();
            limits.set_pending(self.session.id, !self.trusted);
        }
    }

    /// Returns whether the client has shut the node down.
    fn ends_node(&self) -> bool {
        self.session.closing && self.last.is_some_and(|spec| spec.has(Mark::StopsNode))
    }

    /// Returns whether the socket is left open until the process exits. One with unread requests is not, because the kernel would
    /// then reset it and discard the replies that it has not delivered.
    fn stays_open(&self) -> bool {
        self.ends_node() || self.server.clients.is_stopping() && self.requests.is_empty()
    }

    /// Returns whether no further request may start: the node is stopping, has dismissed the client, or the client has left during
    /// a failover.
    #[inline]
    fn must_end(&self) -> bool {
        self.server.clients.is_stopping()
            || self.client.is_dismissed.load(Ordering::SeqCst)
            || self.is_abandoned()
    }

    #[inline]
    fn is_abandoned(&self) -> bool {
        let requester = self.session.requester.as_ref();
        requester.is_some_and(Requester::is_abandoned)
    }

    /// Starts a request, and returns the part of it that must wait.
    fn serve_one(
        &mut self,
        batch: &BatchContext,
        request: Decoded,
        pipelined: Pipelined,
    ) -> Option<Rest> {
        let (node, Decoded { called, args, .. }) = (&batch.node, request);
        let spec = called.as_ref().ok().copied();
        if self.session.tracking.is_some() {
            invalidations::prepare_tracking(&mut self.session, spec);
        }
        if self.session.multi.is_some() {
            self.altered = true;
            return self.serve_in_transaction(batch, called, args);
        }
        self.altered |= matches!(pipelined, Pipelined::No)
            && !spec.is_some_and(|spec| matches!(spec.run, Handler::Read(_) | Handler::Write(_)));
        if self.session.mode == ClientMode::Cluster
            && let Some(moved) = self.refresh_slots(node, spec, &args, self.now)
        {
            self.take_unwatched(moved.into(), None);
            return None;
        }
        if self.server.pause.active().is_some()
            || node.replica().is_commit_queue_full()
            || self.must_await_peers(node, spec, &args)
            || node.executor.searcher().must_pace(spec, &args)
            || !credit::try_pay((&self.session, self.session.db), node, spec, &args)
        {
            return later(|this, node| this.serve_in_turn(node, called, args).boxed());
        }
        self.start_one(batch, called, args, pipelined)
    }

    /// Returns whether a command stays out of the pipeline, where nothing is traced. It does unless it runs with others.
    #[inline]
    fn is_traced_alone(&self, running: &Running) -> bool {
        running.trace.is_some()
            && self.waiting.is_empty()
            && (self.is_alone || self.requests.is_empty())
    }

    #[inline]
    fn how_pipelined(&self, node: &Node, request: &Decoded) -> Pipelined {
        let (Ok(spec), None, args) = (&request.called, &self.session.multi, &request.args) else {
            return Pipelined::No;
        };
        // A key is tracked when its read is added. An earlier write that ran only afterwards would end that tracking.
        let is_tracked = self.session.tracking.is_some() && matches!(spec.run, Handler::Read(_));
        if Pipeline::can_queue(&Call { spec, args }) && !(is_tracked && self.pipeline.has_writes())
        {
            return Pipelined::Command(request.token);
        }
        script_for_pipeline(node, &self.session, spec, args)
            .map_or(Pipelined::No, Pipelined::Script)
    }

    /// Waits for earlier requests, pauses and backpressure, then starts the request.
    async fn serve_in_turn(&mut self, node: &Arc<Node>, called: Called, args: Arguments) {
        let spec = called.as_ref().ok().copied();
        self.drain(node).await;
        self.share_subscriptions().await;
        if let Some(spec) = spec.filter(|spec| spec.allows(args.len()))
            && self.server.pause.active().is_some()
        {
            self.server
                .wait_out_pause(node, &self.client, &[(spec, &args)])
                .await;
        }
        let payer = (&self.session, self.session.db);
        if let Err(full) = credit::pay(payer, &self.server.stats, node, spec, &args).await {
            return self.refuse(full);
        }
        node.replica().wait_for_commit_queue().await;
        messaging::pace(node, spec, &args).await;
        node.executor.searcher().pace([(spec, &args[..])]).await;
        if self.must_end() {
            return;
        }
        let token = None;
        let request = Decoded {
            called,
            args,
            token,
        };
        let pipelined = self.how_pipelined(node, &request);
        let rest = self.start_one(
            &BatchContext::of(node.clone()),
            request.called,
            request.args,
            pipelined,
        );
        if let Some(rest) = rest {
            rest(self, node).await;
        }
    }

    fn start_one(
        &mut self,
        batch: &BatchContext,
        called: Called,
        args: Arguments,
        pipelined: Pipelined,
    ) -> Option<Rest> {
        let spec = called.as_ref().ok().copied();
        self.is_alone = batch.view.is_sole_member();
        self.show(spec, &args);
        let mut running = Running::begin(&self.server, spec, &args, self.now);
        let is_pipelined = !matches!(pipelined, Pipelined::No) && !self.is_traced_alone(&running);
        let Some(spec) = spec.filter(|_| is_pipelined) else {
            return self.start_unpipelined(&batch.node, called, args, running);
        };
        let call = Call { spec, args: &args };
        if let Err(refused) = self
            .server
            .admit_for_pipeline(&batch.node, &mut self.session, &call)
        {
            running.spec = None;
            self.follow_login();
            self.take_answer(refused.into_reply().into(), None, running);
            return None;
        }
        self.last = Some(spec);
        let session = &self.session;
        let mut task = match pipelined {
            Pipelined::Script(task) => task,
            Pipelined::Command(Some(token)) => {
                task_of(session, spec, args, session.quorum).with_token(token)
            }
            _ => task_of(session, spec, args, session.quorum),
        };
        task.encoding = ReplyEncoding::Whole(session.protocol);
        self.add_to_pipeline(batch, task, running);
        None
    }

    #[inline]
    fn add_to_pipeline(&mut self, batch: &BatchContext, task: Task, running: Running) {
        let route = route_of(batch, &self.session);
        match self.pipeline.queue_or_run_now(route, task) {
            Some((finished, ticket)) => self.take_answer(finished, ticket, running),
            None => self.waiting.push(running),
        }
    }

    fn start_unpipelined(
        &mut self,
        node: &Arc<Node>,
        called: Called,
        args: Arguments,
        mut running: Running,
    ) -> Option<Rest> {
        let may_wait = waiting::may_wait(&self.session, running.spec, &args);
        let (server, session) = (&self.server, &mut self.session);
        let start = || server.start(node, session, called, args, &self.wrote);
        let (started, ran) = match &running.trace {
            Some((trace, _)) => trace.start_command_in_trace(start),
            None => start(),
        };
        self.follow_login();
        self.last = ran.or(self.last);
        running.spec = ran;
        let (finished, ticket) = match started {
            StartedCommand::Done(finished) => (finished, None),
            StartedCommand::Committed(finished, ticket) => (finished, Some(ticket)),
            StartedCommand::Later(result) => {
                return later(|this, _| {
                    Box::pin(async move {
                        let finished = match &may_wait {
                            Some(_) => result.await.fetch_whole_reply().await,
                            None => unless_too_large(result.await, running.spec),
                        };
                        this.answer_or_block((finished, None), may_wait, running);
                    })
                });
            }
        };
        self.answer_or_block((finished, ticket), may_wait, running);
        None
    }

    /// Blocks the client if a blocking command has found no data.
    fn answer_or_block(
        &mut self,
        (finished, ticket): (CommandResult, Option<CommitTicket>),
        may_wait: Option<Waiting>,
        running: Running,
    ) {
        match may_wait.filter(|_| found_no_data(&finished.reply)) {
            Some(waiting) => self.waits = Some(waiting.after(finished.reply, running.held)),
            None => self.take_answer(finished, ticket, running),
        }
    }

    /// Buffers a finished command's reply, or queues it if earlier replies are still pending.
    #[inline]
    fn take_answer(
        &mut self,
        finished: CommandResult,
        ticket: Option<CommitTicket>,
        running: Running,
    ) {
        if running.spec.is_some() {
            self.now = Instant::now();
        }
        if let Some(ticket) = ticket {
            self.replies.depend_on(ticket);
        }
        if self.waiting.is_empty() {
            self.complete(finished, running, self.now);
        } else {
            self.pipeline.add_finished(finished);
            self.waiting.push(running);
        }
    }

    /// Like [`Self::take_answer`], for a command that is neither traced nor considered for the slow log.
    fn take_unwatched(&mut self, done: CommandResult, spec: Option<&'static Spec>) {
        self.take_answer(done, None, Running::unwatched(spec, self.now));
    }

    fn complete(&mut self, finished: CommandResult, mut running: Running, now: Instant) {
        // A client that has closed only its own direction still reads. ioredis does so when a node leaves the slot map: it repeats
        // an unanswered command at another node, but would pass an error on to the application.
        if finished.lacked_replicas() && self.is_abandoned() {
            self.replies.end_here();
        }
        if finished.reply.is_error() || self.replies.has_end() {
            former_home::close_in_place_of_refusal(self, &finished, running.spec);
        }
        let CommandResult { reply, wrote, .. } = finished;
        self.wrote.record(&wrote, self.is_alone);
        let took = self.record(&mut running, &reply, now);
        let wanted = self.session.wants_reply() || matches!(reply, Reply::Several(_));
        let metered = running.metered.filter(|_| running.spec.is_some());
        let metered = metered.map(|it| (it.weights(&reply), self.replies.total_bytes(), it));
        if wanted {
            self.replies
                .push(reply, self.session.protocol, &self.server.current);
        }
        if let Some((weights, before, calls)) = metered {
            let bytes = self.replies.total_bytes().saturating_sub(before) as u64;
            self.server.key_costs.end(&calls, took, bytes, &weights);
        }
    }

    /// Encodes `reply` directly into the output buffer, in the session's protocol.
    fn encode(&mut self, reply: &Reply) {
        encode(reply, self.session.protocol, self.replies.buffer());
    }

    /// Runs the commands in the pipeline, and buffers their replies.
    fn poll_pipeline(&mut self, batch: &BatchContext, context: &mut Context<'_>) -> Poll<()> {
        let (server, session) = (&self.server, &self.session);
        let run_asking = |task| {
            let (server, node, session) = (server.clone(), batch.node.clone(), session.clone());
            async move { server.run_with_questions(&node, &session, task).await }.boxed()
        };
        let route = PipelineRoute {
            run_asking: Some(&run_asking),
            ..route_of(batch, session)
        };
        ready!(self.pipeline.poll(route, context));
        self.now = Instant::now();
        let mut waiting = std::mem::take(&mut self.waiting);
        for running in waiting.drain(..) {
            if let Some((finished, ticket)) = self.pipeline.next_result() {
                ticket.inspect(|it| self.replies.depend_on(*it));
                self.complete(unless_too_large(finished, running.spec), running, self.now);
            }
        }
        self.waiting = waiting;
        Poll::Ready(())
    }

    async fn drain(&mut self, node: &Arc<Node>) {
        if !self.waiting.is_empty() {
            poll_fn(|context| self.poll_pipeline(&BatchContext::of(node.clone()), context)).await;
        }
    }

    /// Copies the connection's state to the register that `CLIENT LIST` reads.
    fn publish(&mut self) {
        let mut state = self.client.state.lock();
        state.active = state.active.max(self.now.into());
        self.client.is_idle.store(false, Ordering::Relaxed);
        state.last = self.last;
        state.query_buffer = self.requests.undecoded().len();
        drop(state);
        if std::mem::take(&mut self.altered) {
            publish_session(&self.session, &self.client, &self.server);
        }
    }
}

#[inline]
fn route_of<'a>(batch: &'a BatchContext, session: &Session) -> PipelineRoute<'a> {
    PipelineRoute {
        router: &batch.node.executor,
        view: &batch.view,
        mode: session.mode,
        run_asking: None,
    }
}

/// Copies a session to the register, if it has changed in what other clients can see.
fn publish_session(own: &Session, client: &Client, server: &Server) {
    let mut state = client.state.lock();
    let seen = &state.session;
    let changed = (seen.db, seen.protocol, seen.multi) != (own.db, own.protocol, own.multi)
        || (seen.authenticated, seen.subscribed) != (own.authenticated, own.subscribed)
        || (seen.no_evict, seen.no_touch) != (own.no_evict, own.no_touch)
        || (seen.monitors, seen.notices, seen.login.removals)
            != (own.monitors, own.notices, own.login.removals)
        || (&seen.name, &seen.lib_name, &seen.lib_ver, &seen.user)
            != (&own.name, &own.lib_name, &own.lib_ver, &own.user);
    let options = |it: &Session| it.tracking.as_ref().map(|it| Arc::as_ptr(&it.options));
    if changed || options(seen) != options(own) {
        state.session = own.clone();
    }
    server.clients.note_change();
}

impl Server {
    /// Waits while a `CLIENT PAUSE` applies to any of these commands.
    async fn wait_out_pause(
        &self,
        node: &Node,
        client: &Client,
        runs: &[(&'static Spec, &Arguments)],
    ) {
        let mut writes = false;
        for (spec, args) in runs {
            writes |= self.is_writing_script(node, spec, args).await;
        }
        let holds = |pause: &Pause| writes || runs.iter().any(|(spec, _)| pause.holds(spec));
        if self.pause.active().as_ref().is_some_and(holds) {
            client.paused.store(true, Ordering::Relaxed);
            self.pause.wait(holds).await;
            client.paused.store(false, Ordering::Relaxed);
        }
    }
}

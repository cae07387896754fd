//! A client connection: reads the available input, starts every complete request, and writes all replies at once.
//!
//! Pipelined requests that this node can evaluate take effect immediately and in order; their replies wait for one shared commit.
//! In a cluster, commands on keys, scripts and transactions collect in a [`Pipeline`], even a single one, and it runs them in order. Any other request
//! waits for those first.
//! [`exchange`] writes the replies and handles clients that do not read them.
//!
//! The request path uses plain functions, and futures only where it must wait, because large futures are costly to move. No
//! `arc_swap` guard is held across an await: a thread has only eight fast guards, and further loads are slow.

mod closing;
mod credit;
mod exchange;
mod follow;
mod invalidations;
pub(crate) mod listener;
mod messaging;
mod metering;
mod moving;
mod phases;
mod pushes;
mod reply_buffer;
mod request_reader;
mod running;
mod slot_refresh;
mod transaction;
mod turn;
mod waiting;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use tokio::task::yield_now;
use tokio::time::sleep;

use self::exchange::Exchange;
use self::metering::Metering;
use self::reply_buffer::ReplyBuffer;
use self::request_reader::{Decoded, RequestReader};
use self::slot_refresh::SlotRefresh;
use self::transaction::{Queued, finished};
use self::turn::{PipelineTurn, unless_too_large};
use self::waiting::Waiting;
use crate::clients::Client;
use crate::dispatch::Server;
use crate::dispatch::scripts::script_for_pipeline;
use crate::observe::key_costs::MeteredCalls;
use crate::observe::slow::HeldArguments;
use redynamo_base::memory::NO_MEMORY;
use redynamo_base::metrics;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::host::Pause;
use redynamo_commands::core::requester::Requester;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::core::spec::Handler;
use redynamo_commands::{Call, CommandError, Session, Spec};
use redynamo_config::Requirement;
use redynamo_executor::blocking::waiting::found_no_data;
use redynamo_node::Node;
use redynamo_replication::routing::pipeline::Pipeline;
use redynamo_replication::shared::trace::Trace;
use redynamo_replication::{CommandResult, ConnectionWrites, MANY_ARGUMENTS, StartedCommand, Task};
use redynamo_resp::{Arguments, Decoder, Limits, ProtocolError, Reply, encode};
use redynamo_storage::{CommitTicket, StoreError};
use redynamo_tls::Stream;

/// Replies of a pipeline are written when they reach this size, not only at its end.
const FLUSH_BYTES: usize = 256 * 1024;

const SPEAKS_HTTP: &str = "It looks like somebody is sending POST or Host: commands to redynamo. This is likely due to an \
attacker attempting to use Cross Protocol Scripting to compromise your redynamo instance. Connection aborted.";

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
enum Pipelined {
    No,
    Command,
    Script(Box<Task>),
}

/// The remaining asynchronous work of a request, if any.
type Rest<'a> = Option<BoxFuture<'a, ()>>;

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
    phases: phases::Phases,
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
    /// Starts the task that serves a client until the connection ends. The client is registered at once, because others may be
    /// accepted before its task first runs.
    pub fn serve(self: Arc<Self>, socket: Stream, tls: Requirement, session: Session) {
        let client = self.clients.add(session.clone());
        let id = session.id;
        let is_pending = !session.authenticated || tls == Requirement::Yes;
        self.logins.limits().set_pending(id, is_pending);
        let mut decoder = Decoder::new(self.limits(&session));
        decoder.set_budget(self.node().replica().large_values().memory_budget().clone());
        let mut connection = Box::new(Connection {
            requests: RequestReader::new(decoder),
            trusted: session.authenticated,
            metering: Metering::new(self.user_meters.of(&session.user)),
            session,
            replies: ReplyBuffer::default(),
            exchange: Exchange::default(),
            turn: PipelineTurn::new(),
            phases: phases::Phases::default(),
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
        });
        // Keep this future small, since it is most of an idle client's memory: capture the connection's state only once, and box
        // the futures of rarely used code.
        tokio::spawn(async move {
            Box::pin(self.await_startup()).await;
            let task = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
            let _ = client.task.set(task);
            tokio::select! {
                biased;
                () = client.kill.notified() => {}
                () = connection.run(socket, tls) => {}
            }
            client.mailbox.close();
            if connection.session.tracking.is_some() {
                self.tracking.disable(id);
            }
            drop(connection);
            self.clients.remove(id);
            self.logins.limits().set_pending(id, false);
            if self.pubsub.forget(id) {
                self.shared.subscriptions().note_change();
            }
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
    async fn run(&mut self, socket: Stream, tls: Requirement) {
        let Some(mut stream) = Box::pin(self.server.meet(socket, tls, &mut self.session)).await
        else {
            return;
        };
        let limits = self.server.logins.limits();
        limits.set_pending(self.session.id, !self.trusted);
        self.altered = true;
        self.follow_login();
        self.client.state.lock().session = self.session.clone();
        self.server.clients.note_change();
        loop {
            // Requests that were buffered during a wait are served before more input is read.
            let waited = match self.waits.take() {
                Some(waiting) => Some(Box::pin(self.wait(waiting, &mut stream)).await),
                None if self.metering.is_waiting() => {
                    Box::pin(self.metering.wait(&self.server.clients, &self.client)).await;
                    Some(Ok(()))
                }
                None => None,
            };
            let read = match waited {
                Some(waited) => waited,
                None if self.session.receives_pushes() => self.read_or_push(&mut stream).await,
                None if self.may_be_moved() => self.read_or_move(&mut stream).await,
                None => self.read(&mut stream).await,
            };
            self.phases.let_others_read().await;
            // The `Node` can be replaced, and commit tickets are valid only for their own `Node`, so the whole batch uses one
            // instance. Hold an `Arc`, not an `arc_swap` guard: a thread has only eight fast guards.
            let node = self.server.current.get();
            let ended = match read {
                Ok(()) if self.must_end() => Err(End::AfterReply),
                Ok(()) if self.must_queue() => Box::pin(self.queue_batch(&node, &mut stream)).await,
                Ok(()) => self.serve_batch(&node, &mut stream).await,
                Err(end) => Err(end),
            };
            self.publish();
            // Reload the session's ACL user. A concurrent ACL change may have missed this connection, because a login during the
            // batch was not visible to it until now.
            self.refresh();
            match ended {
                Ok(()) if !self.session.closing => {}
                Err(End::Gone) => return,
                Ok(()) | Err(End::AfterReply) if self.session.follower.command.is_some() => {
                    let _ = Box::pin(self.become_follower(&node, &mut stream)).await;
                    return;
                }
                Ok(()) | Err(End::AfterReply) => {
                    self.server.pubsub.end_subscriptions(self.session.id);
                    let _ = Box::pin(self.close_after_replies(&node, &mut stream)).await;
                    if self.stays_open() {
                        // As in Redis, the socket closes only at process exit, so a client that sees it close can restart the
                        // node at once.
                        std::mem::forget(stream);
                    }
                    return;
                }
            }
        }
    }

    /// Sends the remaining replies, then uses the connection to stream a snapshot and subsequent changes.
    async fn become_follower(&mut self, node: &Node, stream: &mut Stream) -> Result<(), End> {
        self.finish_batch(node, stream).await?;
        self.send_all(stream).await?;
        self.session.closing = false;
        self.client.state.lock().session = self.session.clone();
        self.server.clients.note_change();
        self.server
            .serve_follower(&self.client, &self.session, stream)
            .await;
        Ok(())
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

    /// Returns whether the client may have gone on at another node while this one hung. A client of Sentinel need not have closed
    /// its connection for that.
    async fn has_moved_on(&mut self, stream: &Stream, hang: Instant) -> bool {
        // Tokio takes a new socket to be readable, and learns of its end only when it next polls, which it does before a timer fires.
        sleep(Duration::from_millis(1)).await;
        let was_open_before = || self.client.state.lock().active.into_std() < hang;
        stream.is_closed() || self.session.is_sentinel_data && was_open_before()
    }

    /// Starts every complete buffered request, and writes the replies.
    async fn serve_batch(&mut self, node: &Arc<Node>, stream: &mut Stream) -> Result<(), End> {
        self.refresh();
        let mut began = Instant::now();
        if self.session.requester.is_none() && !node.executor.view().load().is_sole_member() {
            self.session.requester = Some(Requester::default());
        }
        let requester = self.session.requester.clone();
        if requester.is_some()
            && let Some(hang) = self.server.hangs.recent_hang(began)
            && Box::pin(self.has_moved_on(stream, hang)).await
        {
            return Err(End::AfterReply);
        }
        self.turn.begin_batch();
        self.encode_invalidations();
        loop {
            match self
                .requests
                .next_request(&self.server, node, &self.session)
            {
                Ok(Some(request)) => {
                    if is_http(&request.args) {
                        let Session { id, addr, .. } = &self.session;
                        tracing::warn!(
                            "Possible SECURITY ATTACK detected. {SPEAKS_HTTP} id={id} addr={addr}"
                        );
                        return Err(End::Gone);
                    }
                    if self.metering.must_wait(&self.session, &request.called) {
                        self.requests.put_back(request);
                        return self.finish_batch(node, stream).await;
                    }
                    if request.args.len() >= MANY_ARGUMENTS {
                        node.executor.env().step_aside();
                    }
                    let mut timer = std::mem::take(&mut self.exchange.close_check);
                    if let Some(rest) = self.serve_one(node, request, &mut began) {
                        closing::watch((stream, &mut timer), requester.as_ref(), rest).await;
                    }
                    self.exchange.close_check = timer;
                    if self.session.closing || self.must_end() {
                        return Err(End::AfterReply);
                    }
                    if self.waits.is_some() {
                        return self.finish_batch(node, stream).await;
                    }
                    if self.ends_turn() {
                        self.finish_batch(node, stream).await?;
                        if self.is_abandoned() {
                            return Err(End::AfterReply);
                        }
                        yield_now().await;
                        began = Instant::now();
                    }
                }
                Ok(None) => {
                    // Yield, or a large request whose socket is always readable would monopolize this thread.
                    if self.requests.held() >= FLUSH_BYTES {
                        yield_now().await;
                    }
                    return self.finish_batch(node, stream).await;
                }
                Err(ProtocolError::NoMemory) => {
                    metrics::OVERLOADS.increment();
                    self.altered = true;
                    self.refuse(NO_MEMORY.into(), &mut began);
                }
                Err(error) => {
                    Box::pin(self.drain(node)).await;
                    self.encode(&Reply::Error(error.reply()));
                    return Err(End::AfterReply);
                }
            }
        }
    }

    /// Starts a request, and returns any waiting as a boxed future. Few requests wait here, and an
    /// async function would move its whole state in memory for each of them.
    fn serve_one<'a>(
        &'a mut self,
        node: &'a Arc<Node>,
        request: Decoded,
        began: &'a mut Instant,
    ) -> Rest<'a> {
        let Decoded { called, args } = request;
        if self.session.tracking.is_some() {
            invalidations::prepare_tracking(&mut self.session, called.as_ref().ok().copied());
        }
        if self.session.multi.is_some() {
            self.altered = true;
            return self.serve_in_transaction(node, called, args, began);
        }
        let spec = called.as_ref().ok().copied();
        self.altered |=
            !spec.is_some_and(|spec| matches!(spec.run, Handler::Read(_) | Handler::Write(_)));
        if self.session.mode == ClientMode::Cluster
            && let Some(moved) = self.refresh_slots(node, spec, &args, *began)
        {
            self.take_unwatched(moved.into(), None, began);
            return None;
        }
        let pipelined = self.how_pipelined(node, spec, &args);
        if !self.waiting.is_empty()
            && matches!(pipelined, Pipelined::No)
            && !spec.is_some_and(|it| it.has(Mark::BeginsTransaction))
            || self.server.pause.active().is_some()
            || node.replica().is_commit_queue_full()
            || self.must_await_peers(node, spec, &args)
            || node.executor.searcher().must_pace(spec, &args)
            || !credit::try_pay(&self.session, node, spec, &args)
        {
            return Some(Box::pin(self.serve_in_turn(node, called, args, began)));
        }
        self.start_one(node, called, args, pipelined, began)
    }

    /// Returns whether commands on keys go through the pipeline.
    #[inline]
    fn uses_pipeline(&self) -> bool {
        !self.is_alone || !self.waiting.is_empty()
    }

    /// Returns whether a command stays out of the pipeline, where nothing is traced. It does unless it comes with others.
    #[inline]
    fn is_traced_alone(&self, running: &Running) -> bool {
        running.trace.is_some() && self.waiting.is_empty() && self.requests.is_empty()
    }

    #[inline]
    fn how_pipelined(
        &self,
        node: &Arc<Node>,
        spec: Option<&'static Spec>,
        args: &Arguments,
    ) -> Pipelined {
        let Some(spec) = spec.filter(|_| self.uses_pipeline()) else {
            return Pipelined::No;
        };
        // A key is tracked when its read is added. An earlier write that ran only afterwards would end that tracking.
        let is_tracked = self.session.tracking.is_some() && matches!(spec.run, Handler::Read(_));
        if Pipeline::can_queue(&Call { spec, args }) && !(is_tracked && self.pipeline.has_writes())
        {
            return Pipelined::Command;
        }
        let script = script_for_pipeline(node, &self.session, spec, args);
        script.map_or(Pipelined::No, |task| Pipelined::Script(Box::new(task)))
    }

    /// Waits for earlier requests, pauses and backpressure, then starts the request.
    async fn serve_in_turn(
        &mut self,
        node: &Arc<Node>,
        called: Called,
        args: Arguments,
        began: &mut Instant,
    ) {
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
        if let Err(full) = credit::pay(
            (&self.session, self.session.db),
            &self.server.stats,
            node,
            spec,
            &args,
        )
        .await
        {
            return self.refuse(full, began);
        }
        node.replica().wait_for_commit_queue().await;
        messaging::pace(node, spec, &args).await;
        node.executor.searcher().pace([(spec, &args[..])]).await;
        let pipelined = self.how_pipelined(node, spec, &args);
        if !self.must_end()
            && let Some(rest) = self.start_one(node, called, args, pipelined, began)
        {
            rest.await;
        }
    }

    fn start_one<'a>(
        &'a mut self,
        node: &Arc<Node>,
        called: Called,
        args: Arguments,
        pipelined: Pipelined,
        began: &'a mut Instant,
    ) -> Rest<'a> {
        let spec = called.as_ref().ok().copied();
        self.is_alone = node.executor.view().load().is_sole_member();
        self.show(spec, &args);
        let may_wait = waiting::may_wait(&self.session, spec, &args);
        let mut running = Running::begin(&self.server, spec, &args, *began);
        let is_pipelined = !matches!(pipelined, Pipelined::No) && !self.is_traced_alone(&running);
        let (server, session) = (&self.server, &mut self.session);
        let (started, ran) = if let Some(spec) = spec.filter(|_| is_pipelined) {
            let script = if let Pipelined::Script(task) = pipelined {
                Some(task)
            } else {
                None
            };
            let (finished, ran) =
                server.start_pipelined(node, session, (spec, args), script, &mut self.pipeline);
            (finished.map(StartedCommand::Done), ran)
        } else {
            let start = || server.start(node, session, called, args, &self.wrote);
            let (started, ran) = match &running.trace {
                Some((trace, _)) => trace.start_command_in_trace(start),
                None => start(),
            };
            (Some(started), ran)
        };
        self.follow_login();
        self.last = ran.or(self.last);
        running.spec = ran;
        match (started, may_wait) {
            (None, _) => self.waiting.push(running),
            (Some(started), Some(waiting)) => {
                return Some(Box::pin(
                    self.wait_if_nothing(started, waiting, running, began),
                ));
            }
            (Some(StartedCommand::Done(finished)), None) => {
                self.take_answer(finished, None, running, began)
            }
            (Some(StartedCommand::Committed(finished, ticket)), None) => {
                self.take_answer(finished, Some(ticket), running, began)
            }
            (Some(StartedCommand::Later(later)), None) => {
                return Some(Box::pin(async move {
                    let finished = unless_too_large(later.await, running.spec);
                    self.take_answer(finished, None, running, began);
                }));
            }
        }
        None
    }

    /// Blocks the client if a blocking command has found no data.
    async fn wait_if_nothing(
        &mut self,
        started: StartedCommand,
        waiting: Waiting,
        running: Running,
        began: &mut Instant,
    ) {
        let (finished, ticket) = finished(started).await;
        if found_no_data(&finished.reply) {
            self.waits = Some(waiting.after(finished.reply, running.held));
        } else {
            self.take_answer(finished, ticket, running, began);
        }
    }

    /// Buffers a finished command's reply, or queues it if earlier replies are still pending.
    fn take_answer(
        &mut self,
        finished: CommandResult,
        ticket: Option<CommitTicket>,
        running: Running,
        began: &mut Instant,
    ) {
        *began = Instant::now();
        if let Some(ticket) = ticket {
            self.replies.depend_on(ticket);
        }
        if self.waiting.is_empty() {
            self.complete(finished, running, *began);
        } else {
            self.pipeline.add_finished(finished);
            self.waiting.push(running);
        }
    }

    /// Like [`Self::take_answer`], for a command that is neither traced nor considered for the slow log.
    fn take_unwatched(
        &mut self,
        done: CommandResult,
        spec: Option<&'static Spec>,
        began: &mut Instant,
    ) {
        self.take_answer(done, None, Running::unwatched(spec, *began), began);
    }

    fn complete(&mut self, finished: CommandResult, mut running: Running, now: Instant) {
        // A client that has closed only its own direction still reads. ioredis does so when a node leaves the slot map: it repeats
        // an unanswered command at another node, but would pass an error on to the application.
        if finished.lacked_replicas() && self.is_abandoned() {
            self.replies.end_here();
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
    async fn drain(&mut self, node: &Node) {
        if self.waiting.is_empty() {
            return;
        }
        let (server, session) = (&self.server, &self.session);
        let run_asking = move |task| {
            async move {
                server
                    .run_with_questions(&server.node(), session, task)
                    .await
            }
            .boxed()
        };
        self.pipeline
            .run(&node.executor, session.mode, Some(&run_asking))
            .await;
        let (mut waiting, now) = (std::mem::take(&mut self.waiting), Instant::now());
        for running in waiting.drain(..) {
            if let Some(finished) = self.pipeline.next_result() {
                self.complete(unless_too_large(finished, running.spec), running, now);
            }
        }
        self.waiting = waiting;
    }

    /// Returns whether the client is in a blocking command.
    fn is_blocked(&self) -> bool {
        self.client.state.lock().unblock.is_some()
    }

    /// Copies the connection's state to the register that `CLIENT LIST` reads.
    fn publish(&mut self) {
        let mut state = self.client.state.lock();
        state.active = tokio::time::Instant::now();
        self.client.is_idle.store(false, Ordering::Relaxed);
        state.last = self.last;
        state.query_buffer = self.requests.undecoded().len();
        drop(state);
        if std::mem::take(&mut self.altered) {
            publish_session(&self.session, &self.client, &self.server);
        }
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

/// Detects an HTTP request. Any web page can make a browser send one with commands in its body, and a `POST` or `Host:` line
/// always precedes the body.
fn is_http(args: &Arguments) -> bool {
    args.first().is_some_and(|name| {
        name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"Host:")
    })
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

    /// Waits for the commit that a batch's replies depend on.
    async fn committed(&self, node: &Node, ticket: CommitTicket) -> Result<(), StoreError> {
        let began = Instant::now();
        let committed = node.replica().committer().wait(ticket).await;
        // One latency sample covers the batch, since all its writes waited for the same commit.
        node.executor
            .background_throttle()
            .record_latency(began.elapsed());
        self.spikes.note("commit", began.elapsed());
        committed
    }
}

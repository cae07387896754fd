//! The steps in which a client is served. None of them waits, so a [batch](crate::clients::batching) can take the same step for all
//! its clients.
//!
//! ```text
//! Receiving ─▶ Received ─▶ Starting ─▶ Finishing ─▶ Sending ─▶ Receiving, or Starting if the turn has left requests
//!                            ▲  ▼
//!                          Draining
//! ```

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use super::apart::WaitApart;
use super::closing::CloseWatch;
use super::request_reader::Decoded;
use super::turn::{must_flush, must_queue};
use super::{BatchContext, Connection, End, Pipelined, Rest};
use crate::clients::batching::BatchPhase;
use redynamo_base::memory::NO_MEMORY;
use redynamo_base::metrics;
use redynamo_commands::Session;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::requester::Requester;
use redynamo_node::Node;
use redynamo_replication::{CommandResult, MANY_ARGUMENTS};
use redynamo_resp::{Arguments, ProtocolError, Reply};
use redynamo_storage::CommitWait;
use redynamo_tls::Stream;

const SPEAKS_HTTP: &str = "It looks like somebody is sending POST or Host: commands to redynamo. This is likely due to an \
attacker attempting to use Cross Protocol Scripting to compromise your redynamo instance. Connection aborted.";

/// A connection with its socket, and how far it has been served.
pub(super) struct ServedClient {
    pub(super) connection: Connection,
    pub(super) stream: Stream,
    pub(super) stage: Stage,
    /// The node that runs the present requests. It can be replaced, and commit tickets are valid only for their own.
    node: Option<Arc<Node>>,
    pub(super) close_watch: CloseWatch,
    commit_wait: Option<(Instant, CommitWait)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Receiving,
    Received,
    Starting,
    /// The next request must follow the results of earlier ones.
    Draining,
    /// No further request starts before the replies are sent.
    Finishing,
    Sending,
}

/// A step is ready when the client has reached its next phase, or must first wait apart.
type Stepped = Poll<Result<Option<WaitApart>, End>>;

impl ServedClient {
    pub(super) fn new(connection: Connection, stream: Stream) -> ServedClient {
        ServedClient {
            connection,
            stream,
            stage: Stage::Receiving,
            node: None,
            close_watch: CloseWatch::default(),
            commit_wait: None,
        }
    }

    #[inline]
    pub(super) fn phase(&self) -> BatchPhase {
        match self.stage {
            Stage::Receiving => BatchPhase::Receive,
            Stage::Sending if self.connection.replies.awaits_commit() => BatchPhase::Commit,
            Stage::Sending => BatchPhase::Send,
            _ => BatchPhase::Run,
        }
    }

    pub(super) fn node(&self) -> Arc<Node> {
        let current = || self.connection.server.current.get();
        self.node.clone().unwrap_or_else(current)
    }

    /// Takes the step of the client's phase. The first client that needs the batch's context sets it.
    #[inline]
    pub(super) fn step(
        &mut self,
        batch: &mut Option<BatchContext>,
        context: &mut Context<'_>,
    ) -> Stepped {
        if self.connection.client.is_killed() {
            return Poll::Ready(Err(End::Gone));
        }
        match self.stage {
            Stage::Receiving => self.receive(context),
            Stage::Sending => self.send(context),
            _ => {
                let current = || BatchContext::of(self.connection.server.current.get());
                let batch = batch.get_or_insert_with(current);
                match &self.node {
                    Some(own) if !Arc::ptr_eq(own, &batch.node) => {
                        self.run(&mut BatchContext::of(own.clone()), context)
                    }
                    _ => self.run(batch, context),
                }
            }
        }
    }

    fn receive(&mut self, context: &mut Context<'_>) -> Stepped {
        if self.connection.awaits_more_than_input() {
            return Poll::Ready(Ok(Some(WaitApart::AwaitRequests)));
        }
        ready!(self.connection.poll_requests(&mut self.stream, context))?;
        self.stage = Stage::Received;
        Poll::Ready(Ok(None))
    }

    /// Starts the buffered requests, and collects their results.
    fn run(&mut self, batch: &mut BatchContext, context: &mut Context<'_>) -> Stepped {
        self.connection.now = batch.now;
        if self.stage == Stage::Received
            && let Some(wait) = self.begin_turn(batch)?
        {
            return Poll::Ready(Ok(Some(wait)));
        }
        let stepped = loop {
            if self.stage != Stage::Starting {
                if self.poll_results(batch, context).is_pending() {
                    break Poll::Pending;
                }
                if self.stage == Stage::Finishing {
                    self.stage = Stage::Sending;
                    break Poll::Ready(Ok(None));
                }
            }
            self.stage = Stage::Starting;
            match self.start_next(batch) {
                Ok(None) => {}
                other => break Poll::Ready(other.map(|rest| rest.map(WaitApart::Request))),
            }
        };
        // The clock is read when a command ends. Only forwarding one takes too little time to matter to the next client's slow log.
        let connection = &self.connection;
        let is_exact = connection.waiting.len() <= usize::from(!connection.is_alone);
        batch.now = if is_exact {
            connection.now
        } else {
            Instant::now()
        };
        stepped
    }

    fn begin_turn(&mut self, batch: &BatchContext) -> Result<Option<WaitApart>, End> {
        let connection = &mut self.connection;
        if connection.must_end() {
            return Err(End::AfterReply);
        }
        (self.node, self.stage) = (Some(batch.node.clone()), Stage::Starting);
        connection.refresh();
        connection.turn.reset_limit();
        connection.encode_invalidations();
        let requester = &mut connection.session.requester;
        if requester.is_none() && !batch.view.is_sole_member() {
            *requester = Some(Requester::default());
        }
        let hangs = requester.as_ref().map(|_| &connection.server.hangs);
        let hang = hangs.and_then(|it| it.recent_hang(batch.now));
        Ok((hang.is_some() || must_queue(connection)).then_some(WaitApart::AwaitTurn { hang }))
    }

    /// Starts the next request, or moves on to the stage that must come first.
    #[inline]
    fn start_next(&mut self, batch: &BatchContext) -> Result<Option<Rest>, End> {
        let connection = &mut self.connection;
        if connection.session.closing || connection.must_end() {
            return Err(End::AfterReply);
        }
        // A single node runs a request before it starts the next, so that the slow log has the time of each.
        if connection.is_alone && !connection.waiting.is_empty() {
            self.stage = Stage::Draining;
            return Ok(None);
        }
        if connection.waits.is_some() || must_flush(connection) {
            let has_more = connection.waits.is_none() && !connection.requests.is_empty();
            self.stop_starting(has_more);
            return Ok(None);
        }
        let Connection {
            requests,
            server,
            session,
            ..
        } = connection;
        match requests.next_request(server, batch, session) {
            Ok(Some(request)) => return self.start_request(batch, request),
            Ok(None) => self.stop_starting(false),
            Err(ProtocolError::NoMemory) => {
                metrics::OVERLOADS.increment();
                connection.altered = true;
                connection.refuse(NO_MEMORY.into());
            }
            // The decoder repeats its error.
            Err(_) if !connection.waiting.is_empty() => self.stage = Stage::Draining,
            Err(error) => {
                connection.encode(&Reply::Error(error.reply()));
                return Err(End::AfterReply);
            }
        }
        Ok(None)
    }

    #[inline]
    fn start_request(
        &mut self,
        batch: &BatchContext,
        request: Decoded,
    ) -> Result<Option<Rest>, End> {
        let (connection, spec) = (&mut self.connection, request.called.as_ref().ok().copied());
        if spec.is_none() && is_http(&request.args) {
            let Session { id, addr, .. } = &connection.session;
            tracing::warn!("Possible SECURITY ATTACK detected. {SPEAKS_HTTP} id={id} addr={addr}");
            return Err(End::Gone);
        }
        if request.args.len() >= MANY_ARGUMENTS {
            batch.node.executor.env().step_aside();
        }
        let pipelined = connection.how_pipelined(&batch.node, &request);
        if !connection.waiting.is_empty()
            && matches!(pipelined, Pipelined::No)
            && connection.session.multi.is_none()
            && !spec.is_some_and(|it| it.has(Mark::BeginsTransaction))
        {
            connection.requests.put_back(request);
            self.stage = Stage::Draining;
            return Ok(None);
        }
        let session = &connection.session;
        if connection.metering.must_wait(session, &request.called) {
            connection.requests.put_back(request);
            self.stop_starting(false);
            return Ok(None);
        }
        connection.turn.count_request(connection.now);
        Ok(connection.serve_one(batch, request, pipelined))
    }

    fn stop_starting(&mut self, has_more: bool) {
        let connection = &mut self.connection;
        connection.turn.stop(connection.waiting.len(), has_more);
        self.stage = Stage::Finishing;
    }

    /// Runs the commands in the pipeline, and buffers their replies.
    #[inline]
    pub(super) fn poll_results(
        &mut self,
        batch: &BatchContext,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        let connection = &mut self.connection;
        if connection.waiting.is_empty() {
            return Poll::Ready(());
        }
        let requester = connection.session.requester.clone();
        let watched = (&self.stream, requester.as_ref());
        self.close_watch
            .poll(watched, connection.now, context, |context| {
                connection.poll_pipeline(batch, context)
            })
    }

    fn send(&mut self, context: &mut Context<'_>) -> Stepped {
        let connection = &self.connection;
        if connection.session.has_unshared_subscriptions
            || connection.replies.has_streamed()
            || connection.redirects() == Some(true)
        {
            return Poll::Ready(Ok(Some(WaitApart::Send)));
        }
        ready!(self.poll_commit(context));
        self.connection.seal_replies()?;
        self.connection.write_at_once(&mut self.stream)?;
        self.end_turn()?;
        let is_ahead = self.connection.has_too_much_unread();
        Poll::Ready(Ok(is_ahead.then_some(WaitApart::AwaitReader)))
    }

    /// Waits for the commit that the replies depend on. The first client of a batch writes the log for all.
    #[inline]
    pub(super) fn poll_commit(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let connection = &mut self.connection;
        let (Some((ticket, at)), Some(node)) = (connection.replies.commit(), &self.node) else {
            return Poll::Ready(());
        };
        let committer = node.replica().committer();
        if committer.committed() < ticket {
            let begin = || (Instant::now(), CommitWait::without_yielding());
            let (began, wait) = self.commit_wait.get_or_insert_with(begin);
            let committed = ready!(committer.poll_committed(ticket, wait, context));
            let took = began.elapsed();
            node.executor.background_throttle().record_latency(took);
            connection.server.spikes.note("commit", took);
            if let Err(error) = committed {
                // One error replaces all replies that depend on the commit. The client cannot match replies to requests after that.
                connection.replies.truncate(at);
                connection.encode(&CommandResult::unknown_outcome(error).reply);
                connection.client.dismiss();
            }
        }
        self.commit_wait = None;
        connection.replies.forget_commit();
        Poll::Ready(())
    }

    pub(super) fn end_turn(&mut self) -> Result<(), End> {
        let connection = &mut self.connection;
        connection.publish();
        // A concurrent ACL change may have missed this connection, because a login during the turn was not visible to it until now.
        connection.refresh();
        if connection.session.closing || connection.must_end() {
            return Err(End::AfterReply);
        }
        if connection.turn.has_more() {
            self.stage = Stage::Starting;
        } else {
            (self.node, self.stage) = (None, Stage::Receiving);
        }
        Ok(())
    }

    /// Removes the client from the node.
    pub(super) fn close(self, stays_open: bool) {
        self.connection.close();
        if stays_open {
            // As in Redis, the socket closes only at process exit, so a client that sees it close can restart the node at once.
            std::mem::forget(self.stream);
        }
    }
}

/// Detects an HTTP request. Any web page can make a browser send one with commands in its body, and a `POST` or `Host:` line
/// always precedes the body.
fn is_http(args: &Arguments) -> bool {
    args.first().is_some_and(|name| {
        name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"Host:")
    })
}

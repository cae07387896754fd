//! A connection's socket I/O. Replies are written at the end of their batch. Unsent bytes are buffered and written while further
//! requests are read, because many clients send a whole pipeline before they read the first reply.
//!
//! Requests keep running while their unread replies fit into [`MOST_UNREAD`], or into `client-output-buffer-limit` if that is
//! set. Later requests are still read, but wait, so client and node never deadlock. Under `maxmemory` all connections also share
//! a buffer budget. When half of it is used, requests wait until earlier replies are read; when all is used, a connection with
//! over a megabyte of pending requests is closed.
//!
//! Small buffers are not counted, but add up over thousands of connections. So a connection frees them between batches when it is
//! idle, when there are very many clients, or when [free memory](HEADROOM) is low. When memory is exhausted, a client that reads
//! no replies is disconnected.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::listener::close_and_drain;
use super::{Connection, End, FLUSH_BYTES, closing, publish_session};
use crate::clients::Unread;
use redynamo_base::limits::{MAX_BUFFERED_UNAUTHENTICATED, PART_TAKEN_WITHIN};
use redynamo_base::memory::{HEADROOM, Share};
use redynamo_base::metrics;
use redynamo_commands::Session;
use redynamo_config::OutputLimit;
use redynamo_node::Node;
use redynamo_peer::lazy_timer::LazyTimer;
use redynamo_replication::CommandResult;
use redynamo_replication::shared::large::long_replies::{
    count_remaining_elements, encode_next_elements,
};
use redynamo_resp::{Long, Protocol, Reply};
use redynamo_tls::{HANDSHAKE, Stream, UNEXPECTED_TLS};

/// The buffer capacity reserved for a socket read.
const READ_BYTES: usize = 16 * 1024;
/// The buffer capacity reserved for a socket read under memory pressure.
const FRUGAL_READ_BYTES: usize = 2 * 1024;
/// The smallest socket read buffer, used when memory is low and very many waiting clients each hold one.
const LEAST_READ_BYTES: usize = 256;
/// Without a configured limit, a client's requests pause when it has this many bytes of unread replies.
const MOST_UNREAD: usize = 16 << 20;
/// As in Redis, this much output is exempt from `client-output-buffer-limit`, so that too low a limit can still be corrected.
const UNLIMITED_BYTES: usize = 16 * 1024;
/// A connection that buffers less than this does not count against the shared buffer budget.
const COUNTED_BYTES: usize = 64 * 1024;
/// How often the limits of a client that reads slowly are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The I/O state of a connection.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// Reply bytes that the socket has not accepted yet.
    unsent: BytesMut,
    unread: Unread,
    /// This connection's reservation in the buffer budget of all clients.
    counted: Option<Share>,
    /// Whether requests or invalidations have arrived that are not processed yet.
    has_read: bool,
    /// Whether the client has closed its sending side. It may still read.
    at_end: bool,
    /// Whether the client has sent any bytes.
    has_spoken: bool,
    pub(super) close_check: LazyTimer,
}

impl Exchange {
    pub(super) fn unsent(&self) -> usize {
        self.unsent.len()
    }
}

impl Connection {
    /// Waits for requests, invalidations or a shutdown, and writes pending output meanwhile.
    pub(super) async fn read(&mut self, stream: &mut Stream) -> Result<(), End> {
        while !std::mem::take(&mut self.exchange.has_read) {
            if self.exchange.at_end {
                return Err(End::AfterReply);
            }
            let idle = self.server.settings.config().timeout;
            let idle = idle.filter(|_| !self.session.receives_pushes() && !self.is_blocked());
            match idle {
                Some(idle) => timeout(idle, self.go_on(stream))
                    .await
                    .map_err(|_| End::Gone)??,
                None => self.go_on(stream).await?,
            }
        }
        Ok(())
    }

    /// Reads input or writes pending output, whichever is possible first.
    async fn go_on(&mut self, stream: &mut Stream) -> Result<(), End> {
        let limit = self.server.settings.config().client_query_buffer_limit;
        if self.requests.pending_bytes() as u64 > limit {
            return Err(self.close_because("its requests exceed client-query-buffer-limit"));
        }
        if !self.trusted
            && self.requests.undecoded().len() + self.exchange.unsent.len()
                > MAX_BUFFERED_UNAUTHENTICATED
        {
            return Err(self.close_because("it has not logged in, and does not read its replies"));
        }
        self.count_buffers()?;
        let is_frugal = self.server.clients.must_be_frugal();
        if is_frugal {
            self.release_buffers();
        }
        let read = if self.exchange.unsent.is_empty() {
            let read = poll_fn(
                |context| match self.poll_input(context, stream, is_frugal) {
                    Poll::Pending if self.client.mailbox.has_mail() || self.must_end() => {
                        Poll::Ready(None)
                    }
                    read => read.map(Some),
                },
            );
            let Some(read) = read.await else {
                self.exchange.has_read = true;
                return Ok(());
            };
            read
        } else {
            self.reserve_input(is_frugal);
            let Exchange { unsent, at_end, .. } = &mut self.exchange;
            let (mut reader, mut writer) = tokio::io::split(stream);
            let is_exhausted = HEADROOM.is_exhausted();
            tokio::select! {
                sent = writer.write_buf(unsent) => return self.note_sent(sent),
                read = reader.read_buf(self.requests.buffer()), if !*at_end && !is_exhausted => read,
                () = sleep(CHECK_INTERVAL) => return self.check_stalled(is_exhausted),
            }
        };
        match read.map_err(|_| End::Gone)? {
            0 => self.exchange.at_end = true,
            _ if !self.exchange.has_spoken
                && self.requests.undecoded().starts_with(&[HANDSHAKE, 3]) =>
            {
                let from = &self.session.addr;
                tracing::warn!("A client from {from} is refused: {UNEXPECTED_TLS}");
                metrics::TLS_HANDSHAKES_FAILED.increment();
                return Err(End::Gone);
            }
            count => {
                self.exchange.has_spoken = true;
                self.exchange.has_read = true;
                self.server.stats.here().reads.add(1);
                self.server.stats.here().input_bytes.add(count as u64);
            }
        }
        Ok(())
    }

    /// Polls for input. An idle connection, or any under memory pressure, frees its buffers while it waits.
    #[inline]
    fn poll_input(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut Stream,
        is_frugal: bool,
    ) -> Poll<std::io::Result<usize>> {
        self.reserve_input(is_frugal);
        let read = pin!(stream.read_buf(self.requests.buffer())).poll(context);
        if read.is_pending() && (is_frugal || self.client.is_idle.load(Ordering::Relaxed)) {
            self.release_buffers();
        }
        read
    }

    #[inline]
    fn reserve_input(&mut self, is_frugal: bool) {
        let capacity = if !is_frugal {
            READ_BYTES
        } else if self.requests.held() < FRUGAL_READ_BYTES
            && self.server.clients.is_crowded()
            && HEADROOM.is_tight()
        {
            LEAST_READ_BYTES
        } else {
            FRUGAL_READ_BYTES
        };
        let input = self.requests.buffer();
        if input.capacity() - input.len() < capacity {
            // Growing may copy the buffered input, so at least double the capacity to amortize the cost.
            input.reserve(capacity.max(input.len()));
        }
    }

    /// Frees the buffers that are empty.
    fn release_buffers(&mut self) {
        let buffers = [self.replies.buffer(), &mut self.exchange.unsent];
        for buffer in buffers.into_iter().filter(|buffer| buffer.is_empty()) {
            *buffer = BytesMut::new();
        }
        self.requests.release();
        self.queue.shrink_to(self.queue.len() * 2);
        self.waiting.shrink_to_fit();
        self.pipeline.release();
        self.exchange.close_check = LazyTimer::default();
    }

    /// Disconnects a client that has stopped reading, if memory has stayed exhausted or its output buffer limit is exceeded.
    fn check_stalled(&mut self, was_exhausted: bool) -> Result<(), End> {
        if was_exhausted && HEADROOM.is_exhausted() {
            return Err(self.close_for_memory());
        }
        self.check_limit()
    }

    /// Logs why the connection is closed.
    fn close_because(&self, why: &str) -> End {
        let Session { id, addr, .. } = &self.session;
        tracing::info!("Client id={id} addr={addr} closed: {why}.");
        End::Gone
    }

    fn close_for_memory(&self) -> End {
        self.close_because("client buffers use more memory than maxmemory allows")
    }

    /// Charges this connection's buffers to the budget shared by all clients. Closes the connection if they outgrow the budget.
    fn count_buffers(&mut self) -> Result<(), End> {
        let all = self.server.clients.buffers();
        let bytes = self.requests.undecoded().len() + self.exchange.unsent.len();
        let before = self.exchange.counted.take().map_or(0, |it| it.bytes());
        if bytes < COUNTED_BYTES {
            // The backlog was large and is now small. Reallocate the input buffer to free memory, since it never shrinks by
            // itself.
            if before > 0 {
                *self.requests.buffer() = BytesMut::from(self.requests.undecoded());
            }
            return Ok(());
        }
        // When the memory budget is exhausted, close the connection only if its backlog of unparsed requests is large and
        // growing. Unsent replies are already limited by backpressure.
        if bytes > before
            && self.requests.undecoded().len() > 4 * FLUSH_BYTES + READ_BYTES
            && !all.has_capacity(bytes)
        {
            return Err(self.close_for_memory());
        }
        self.exchange.counted = Some(all.force(bytes));
        Ok(())
    }

    /// Whether the connection's requests have to wait until its client has read some replies.
    fn has_too_much_unread(&self) -> bool {
        let (limit, unread) = (self.limit(), self.exchange.unsent.len());
        limit.hard == 0 && limit.soft == 0 && unread > MOST_UNREAD
            || unread > COUNTED_BYTES && self.server.clients.buffers().is_half_used()
            || unread > 0 && self.server.clients.must_be_frugal()
    }

    fn note_sent(&mut self, sent: std::io::Result<usize>) -> Result<(), End> {
        sent.map_err(|_| End::Gone)?;
        let unsent = &mut self.exchange.unsent;
        if unsent.is_empty() {
            self.client.state.lock().output = 0;
            if unsent.capacity() > kept_bytes() {
                *unsent = BytesMut::new();
            }
        }
        self.check_limit()
    }

    /// Waits for the batch's pending commands and its commit, then sends the replies.
    pub(super) async fn finish_batch(
        &mut self,
        node: &Node,
        stream: &mut Stream,
    ) -> Result<(), End> {
        let waited = self.waiting.len();
        if waited > 0 {
            let requester = self.session.requester.clone();
            let mut timer = std::mem::take(&mut self.exchange.close_check);
            closing::watch(
                (stream, &mut timer),
                requester.as_ref(),
                pin!(self.drain(node)),
            )
            .await;
            self.exchange.close_check = timer;
        }
        if self.session.has_unshared_subscriptions {
            self.share_subscriptions().await;
        }
        self.metering.report();
        self.turn.end(waited, self.replies.encoded_bytes());
        let (mut ended, commit) = (Ok(()), self.replies.take_commit());
        if commit.is_none() && waited == 0 {
            self.phases.let_others_run().await;
        }
        if let Some((ticket, at)) = commit
            && let Err(error) = self.server.committed(node, ticket).await
        {
            // The commit failed, so one error replaces all replies that depend on it. The client cannot match replies to requests
            // after that, so the connection closes.
            self.replies.truncate(at);
            self.encode(&CommandResult::unknown_outcome(error).reply);
            ended = Err(End::AfterReply);
        }
        // Send invalidations after the replies, or the client could cache a value that is already invalidated. With `REDIRECT`
        // they use another connection, so they wait until the replies are written.
        if self.redirects() == Some(false) {
            self.release_invalidations();
        }
        self.encode_invalidations();
        self.check_limit()?;
        // Once the client has its reply, `CLIENT LIST` and `CLIENT KILL` must see its new name, user or subscriptions.
        if self.altered {
            publish_session(&self.session, &self.client, &self.server);
        }
        if !self.replies.is_empty() {
            self.write(stream).await?;
        }
        if self.redirects() == Some(true) {
            Box::pin(self.send_all(stream)).await?;
            self.release_invalidations();
        }
        ended
    }

    /// Writes as much output as the socket accepts. While too much is unread, new requests are buffered but not run.
    pub(super) async fn write(&mut self, stream: &mut Stream) -> Result<(), End> {
        self.replies.discard_after_end();
        self.server.stats.here().writes.add(1);
        let size = self.replies.encoded_bytes();
        self.server.stats.here().output_bytes.add(size as u64);
        let mut written = 0;
        for (place, protocol, long) in self.replies.take_streamed() {
            self.exchange
                .unsent
                .unsplit(self.replies.buffer().split_to(place - written));
            Box::pin(self.write_long(stream, protocol, &long)).await?;
            written = place;
        }
        let unsent = &mut self.exchange.unsent;
        let sent = if unsent.is_empty() {
            send_now(stream, self.replies.buffer())?
        } else {
            0
        };
        if sent < self.replies.encoded_bytes() {
            self.replies.buffer().advance(sent);
            unsent.unsplit(self.replies.buffer().split());
            unsent.advance(send_now(stream, unsent)?);
        }
        self.note_output(size);
        self.count_buffers()?;
        // If memory is exhausted and many clients are connected, disconnect a client with unsent replies at once. During the
        // usual one-second grace period, thousands more could accumulate replies.
        if self.exchange.unsent() > 0 && self.server.clients.is_crowded() && HEADROOM.is_exhausted()
        {
            return Err(self.close_for_memory());
        }
        while !self.exchange.unsent.is_empty() && self.has_too_much_unread() {
            Box::pin(self.go_on(stream)).await?;
        }
        Ok(())
    }

    /// Writes all pending output, and buffers the requests that arrive meanwhile.
    pub(super) async fn send_all(&mut self, stream: &mut Stream) -> Result<(), End> {
        while !self.exchange.unsent.is_empty() {
            self.go_on(stream).await?;
        }
        Ok(())
    }

    /// Streams a long reply, fetching and writing one part at a time.
    async fn write_long(
        &mut self,
        stream: &mut Stream,
        protocol: Protocol,
        long: &Long,
    ) -> Result<(), End> {
        let env = self.server.node().executor.env().clone();
        let mut part = BytesMut::new();
        let mut more = true;
        let shape = long.shape();
        let count = count_remaining_elements(&*env, long)
            .await
            .ok_or(End::Gone)?;
        shape.put_head(count, protocol, &mut part);
        while more {
            let put = move |item: &Reply, left, out: &mut BytesMut| {
                shape.put_item(item, left, protocol, out)
            };
            let read = encode_next_elements(&*env, long, part, FLUSH_BYTES, put).await;
            (part, more) = read.map_err(|broken| {
                tracing::info!("Client id={} closed: {broken}", self.session.id);
                End::Gone
            })?;
            self.server.stats.here().output_bytes.add(part.len() as u64);
            self.exchange.unsent.unsplit(part.split());
            timeout(PART_TAKEN_WITHIN, self.send_all(stream))
                .await
                .map_err(|_| End::Gone)??;
        }
        Ok(())
    }

    /// The output buffer limit of the client's class.
    fn limit(&self) -> OutputLimit {
        let config = self.server.settings.config();
        if self.session.receives_pushes() {
            config.pubsub_output_limit
        } else {
            config.output_limit
        }
    }

    /// Closes the connection if its unread output exceeds `client-output-buffer-limit`.
    fn check_limit(&mut self) -> Result<(), End> {
        let limit = self.limit();
        let waiting = (self.replies.total_bytes() + self.exchange.unsent.len())
            .saturating_sub(UNLIMITED_BYTES) as u64;
        if !self.exchange.unread.is_too_much(waiting, &limit) {
            return Ok(());
        }
        let Session { id, addr, .. } = &self.session;
        tracing::info!("Client id={id} addr={addr} closed for overcoming of output buffer limits.");
        Err(End::Gone)
    }

    fn note_output(&mut self, size: usize) {
        self.replies.buffer().clear();
        let mut state = self.client.state.lock();
        state.output = self.exchange.unsent.len();
        state.output_peak = state.output_peak.max(size.max(state.output));
        if self.replies.buffer().capacity() > kept_bytes() {
            *self.replies.buffer() = BytesMut::new();
        }
    }

    /// Closes the connection after all replies are written. Further input is discarded.
    pub(super) async fn close_after_replies(
        &mut self,
        node: &Node,
        stream: &mut Stream,
    ) -> Result<(), End> {
        self.client.mailbox.close();
        self.finish_batch(node, stream).await?;
        while !self.exchange.unsent.is_empty() {
            self.go_on(stream).await?;
            // Keep a byte, which shows that requests are unread.
            self.requests.buffer().truncate(1);
        }
        if self.stays_open() {
            drop(stream.flush().await);
        } else if self.session.closing {
            drop(stream.shutdown().await);
        } else {
            close_and_drain(stream).await;
        }
        Ok(())
    }
}

/// Returns the capacity, in bytes, above which a connection frees an empty output buffer instead of reusing it.
fn kept_bytes() -> usize {
    if HEADROOM.is_limited() {
        COUNTED_BYTES
    } else {
        FLUSH_BYTES * 2
    }
}

/// Writes without blocking, and returns the number of bytes written.
fn send_now(stream: &mut Stream, bytes: &[u8]) -> Result<usize, End> {
    match stream.try_write(bytes) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        sent => sent.map_err(|_| End::Gone),
    }
}

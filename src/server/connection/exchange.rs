//! A connection's socket I/O. Replies are written at the end of their turn. Unsent bytes are buffered and written while further
//! requests are read, because many clients send a whole pipeline before they read the first reply.
//!
//! Requests keep running while their unread replies fit into [`MOST_UNREAD`], or into `client-output-buffer-limit` if that is
//! set. Later requests are still read, but wait, so client and node never deadlock. Under `maxmemory` all connections also share
//! a buffer budget. When half of it is used, requests wait until earlier replies are read; when all is used, a connection with
//! over a megabyte of pending requests is closed.
//!
//! Small buffers are not counted, but add up over thousands of connections. So a connection frees them between turns when it is
//! idle, when there are very many clients, or when [free memory](HEADROOM) is low. When memory is exhausted, a client that reads
//! no replies is disconnected.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::listener::close_and_drain;
use super::moving::encode_notice;
use super::{Connection, End, FLUSH_BYTES, publish_session};
use crate::clients::Unread;
use redynamo_base::limits::{MAX_BUFFERED_UNAUTHENTICATED, PART_TAKEN_WITHIN};
use redynamo_base::memory::{HEADROOM, Share};
use redynamo_base::metrics;
use redynamo_commands::Session;
use redynamo_config::OutputLimit;
use redynamo_peer::lazy_timer::LazyTimer;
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
    idle_timer: LazyTimer,
}

impl Exchange {
    pub(super) fn unsent(&self) -> usize {
        self.unsent.len()
    }
}

impl Connection {
    /// Returns whether the connection has more to do between turns than [`Self::poll_requests`].
    #[inline]
    pub(super) fn awaits_more_than_input(&self) -> bool {
        self.waits.is_some()
            || self.metering.is_waiting()
            || self.session.receives_pushes()
            || !self.exchange.unsent.is_empty()
    }

    /// Waits for requests, invalidations, a notice or a shutdown. No output may be pending.
    pub(super) fn poll_requests(
        &mut self,
        stream: &mut Stream,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), End>> {
        while !std::mem::take(&mut self.exchange.has_read) {
            if self.exchange.at_end {
                return Poll::Ready(Err(End::AfterReply));
            }
            if encode_notice(self) {
                break;
            }
            let is_frugal = self.check_buffers()?;
            match self.poll_input(context, stream, is_frugal) {
                Poll::Ready(read) => self.note_read(read)?,
                Poll::Pending if self.client.mailbox.has_mail() || self.must_end() => break,
                Poll::Pending => {
                    let Some(idle) = idle_timeout(self) else {
                        return Poll::Pending;
                    };
                    let deadline = self.client.state.lock().active + idle;
                    ready!(self.exchange.idle_timer.poll_until(deadline, context));
                    return Poll::Ready(Err(End::Gone));
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Like [`Self::poll_requests`], and writes pending output meanwhile.
    pub(super) async fn read(&mut self, stream: &mut Stream) -> Result<(), End> {
        while !(self.exchange.unsent.is_empty() || self.exchange.has_read || self.exchange.at_end) {
            let longest = idle_timeout(self).unwrap_or(Duration::MAX);
            let exchanged = Box::pin(timeout(longest, self.go_on(stream)));
            exchanged.await.map_err(|_| End::Gone)??;
        }
        poll_fn(|context| self.poll_requests(stream, context)).await
    }

    /// Enforces the limits of the buffers before a read. Returns whether they must be kept small.
    #[inline]
    fn check_buffers(&mut self) -> Result<bool, End> {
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
        Ok(is_frugal)
    }

    /// Writes pending output or reads input, whichever is possible first.
    async fn go_on(&mut self, stream: &mut Stream) -> Result<(), End> {
        let is_frugal = self.check_buffers()?;
        self.reserve_input(is_frugal);
        let Exchange { unsent, at_end, .. } = &mut self.exchange;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let is_exhausted = HEADROOM.is_exhausted();
        tokio::select! {
            sent = writer.write_buf(unsent) => self.note_sent(sent),
            read = reader.read_buf(self.requests.buffer()), if !*at_end && !is_exhausted => self.note_read(read),
            () = sleep(CHECK_INTERVAL) => self.check_stalled(is_exhausted),
        }
    }

    #[inline]
    fn note_read(&mut self, read: std::io::Result<usize>) -> Result<(), End> {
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
    #[inline]
    pub(super) fn has_too_much_unread(&self) -> bool {
        let (unread, clients) = (self.exchange.unsent.len(), &self.server.clients);
        let is_unlimited = |limit: OutputLimit| limit.hard == 0 && limit.soft == 0;
        unread > MOST_UNREAD && is_unlimited(self.limit())
            || unread > COUNTED_BYTES && clients.buffers().is_half_used()
            || unread > 0 && clients.must_be_frugal()
    }

    fn note_sent(&mut self, sent: std::io::Result<usize>) -> Result<(), End> {
        sent.map_err(|_| End::Gone)?;
        let unsent = &mut self.exchange.unsent;
        if unsent.is_empty() {
            let mut state = self.client.state.lock();
            (state.output, state.active) = (0, tokio::time::Instant::now());
            drop(state);
            if unsent.capacity() > kept_bytes() {
                *unsent = BytesMut::new();
            }
        }
        self.check_limit()
    }

    /// Does what must precede the sending of a turn's replies, whose commit has ended.
    pub(super) fn seal_replies(&mut self) -> Result<(), End> {
        self.metering.report();
        self.turn.end(self.replies.encoded_bytes());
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
        Ok(())
    }

    /// Writes as much output as the socket accepts. While too much is unread, new requests are buffered but not run.
    pub(super) async fn write(&mut self, stream: &mut Stream) -> Result<(), End> {
        let (size, mut written) = (count_output(self), 0);
        for (place, protocol, long) in self.replies.take_streamed() {
            self.exchange
                .unsent
                .unsplit(self.replies.buffer().split_to(place - written));
            Box::pin(self.write_long(stream, protocol, &long)).await?;
            written = place;
        }
        self.write_buffer(stream, size)?;
        self.await_reader(stream).await
    }

    /// Like [`Self::write`], if no reply is streamed, and without waiting for the client.
    #[inline]
    pub(super) fn write_at_once(&mut self, stream: &mut Stream) -> Result<(), End> {
        if self.replies.is_empty() {
            return Ok(());
        }
        let size = count_output(self);
        self.write_buffer(stream, size)
    }

    fn write_buffer(&mut self, stream: &mut Stream, size: usize) -> Result<(), End> {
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
        Ok(())
    }

    pub(super) async fn await_reader(&mut self, stream: &mut Stream) -> Result<(), End> {
        while self.has_too_much_unread() {
            Box::pin(self.go_on(stream)).await?;
        }
        Ok(())
    }

    /// Writes all pending output, and buffers the requests that arrive meanwhile.
    pub(super) async fn send_all(&mut self, stream: &mut Stream) -> Result<(), End> {
        while !self.exchange.unsent.is_empty() {
            Box::pin(self.go_on(stream)).await?;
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
    pub(super) async fn shut_down(&mut self, stream: &mut Stream) -> Result<(), End> {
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

/// Returns whether a client that sends nothing is idle.
pub(super) fn only_awaits_requests(
    Connection {
        session, client, ..
    }: &Connection,
) -> bool {
    !session.receives_pushes() && client.state.lock().unblock.is_none()
}

#[inline]
fn idle_timeout(connection: &Connection) -> Option<Duration> {
    let timeout = connection.server.settings.config().timeout;
    timeout.filter(|_| only_awaits_requests(connection))
}

/// Returns the size of the replies that are about to be written, and adds it to the statistics.
#[inline]
fn count_output(
    Connection {
        replies, server, ..
    }: &mut Connection,
) -> usize {
    replies.discard_after_end();
    let (counts, size) = (server.stats.here(), replies.encoded_bytes());
    counts.writes.add(1);
    counts.output_bytes.add(size as u64);
    size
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

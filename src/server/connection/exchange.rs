//! What goes over a connection's socket. Replies leave when their batch is done; what the client does not take at once is kept,
//! and sent while more of its requests are read: many clients send a whole pipeline before they read the first reply.
//!
//! Requests keep running while their unread replies fit into [`MOST_UNREAD`], or into
//! `client-output-buffer-limit` if that is set. Later requests are still read, but wait. So client
//! and node never deadlock, however large the replies, and beyond that limit the node buffers only
//! requests. Under `maxmemory` all connections share a bound as well: from half of it on, requests wait behind any unread
//! reply, and beyond all of it a connection is closed whose waiting requests exceed a megabyte.
//!
//! Small buffers are not counted, and add up over thousands of connections. So when it is idle, in a crowd, and while the
//! [headroom](HEADROOM) is tight, a connection keeps none between its batches. When that is exhausted a client that takes no replies is closed.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::stream::FuturesOrdered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::{Connection, End, FLUSH_BYTES};
use crate::base::limits::{MAX_BUFFERED_UNAUTHENTICATED, PART_TAKEN_WITHIN};
use crate::commands::Session;
use crate::config::OutputLimit;
use crate::memory::{HEADROOM, Share};
use crate::metrics;
use crate::node::Node;
use crate::replication::Finished;
use crate::replication::large::long_replies::{count, read_on};
use crate::resp::{Long, Protocol, Reply, encode};
use crate::server::clients::Unread;
use crate::server::listener::close_and_drain;
use crate::tls::{HANDSHAKE, Stream, UNEXPECTED_TLS};

/// Bytes that a read makes room for.
const READ_BYTES: usize = 16 * 1024;
/// Bytes that a read makes room for while buffers are to be small.
const FRUGAL_READ_BYTES: usize = 2 * 1024;
/// Bytes that a read makes room for when a crowd is short of memory: all of it may wait for a turn with such a buffer.
const LEAST_READ_BYTES: usize = 256;
/// Bytes of replies that a client may leave unread while its requests are run on, if no limit is set.
const MOST_UNREAD: usize = 16 << 20;
/// Replies up to this size fall under no limit, as in Redis: however small the limit is, it can be set right again.
const UNLIMITED_BYTES: usize = 16 * 1024;
/// A connection that buffers less is not counted.
const COUNTED_BYTES: usize = 64 * 1024;
/// How often a client is looked at that reads too slowly.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The I/O state of a connection.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// Replies that the client has not taken yet.
    unsent: BytesMut,
    unread: Unread,
    /// What it buffers, as a part of all connections'.
    counted: Option<Share>,
    /// Requests or invalidations have come, and nobody has looked at them.
    has_read: bool,
    /// The client sends nothing more. It may still read.
    at_end: bool,
    /// The client has sent something.
    has_spoken: bool,
}

impl Exchange {
    /// Bytes that the client has not taken.
    pub(super) fn unsent(&self) -> usize {
        self.unsent.len()
    }
}

impl Connection {
    /// Waits for requests or invalidations, and sends meanwhile what is unsent.
    pub(super) async fn read(&mut self, stream: &mut Stream) -> Result<(), End> {
        while !std::mem::take(&mut self.exchange.has_read) {
            if self.exchange.at_end {
                return Err(End::AfterReply);
            }
            let idle = self.server.settings.config().timeout;
            let idle = idle.filter(|_| !self.session.hears() && !self.is_blocked());
            match idle {
                Some(idle) => timeout(idle, self.go_on(stream))
                    .await
                    .map_err(|_| End::Gone)??,
                None => self.go_on(stream).await?,
            }
        }
        Ok(())
    }

    /// Reads some of what the client sends, or sends some of what it has not taken, whichever can be done first.
    async fn go_on(&mut self, stream: &mut Stream) -> Result<(), End> {
        let limit = self.server.settings.config().client_query_buffer_limit;
        if self.requests.pending_bytes() as u64 > limit {
            let Session { id, addr, .. } = &self.session;
            tracing::info!(
                "Client id={id} addr={addr} closed: its requests are more than client-query-buffer-limit."
            );
            return Err(End::Gone);
        }
        if !self.trusted
            && self.requests.undecoded().len() + self.exchange.unsent.len()
                > MAX_BUFFERED_UNAUTHENTICATED
        {
            let Session { id, addr, .. } = &self.session;
            tracing::info!(
                "Client id={id} addr={addr} closed: it has not logged in, and does not read its replies."
            );
            return Err(End::Gone);
        }
        self.count_buffers()?;
        let is_frugal = self.server.clients.must_be_frugal();
        if is_frugal {
            self.release_buffers();
        }
        let read = if self.exchange.unsent.is_empty() {
            let read = poll_fn(
                |context| match self.poll_input(context, stream, is_frugal) {
                    Poll::Pending if self.client.mailbox.has_mail() => Poll::Ready(None),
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
                tracing::warn!(
                    "A client from {} is refused: {UNEXPECTED_TLS}",
                    self.session.addr
                );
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

    /// Reads what has come. An idle connection, or one of a crowd, has no buffers while it waits.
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
            // What waits may have to be moved for that: it is not moved again before as much has come.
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
        self.touched.shrink_to_fit();
        self.queue.shrink_to(self.queue.len() * 2);
        if self.waiting.is_empty() {
            self.waiting = FuturesOrdered::new();
        }
    }

    /// The client has taken no replies for a while. That ends it if no memory was free before, nor is now.
    fn check_stalled(&mut self, was_exhausted: bool) -> Result<(), End> {
        if was_exhausted && HEADROOM.is_exhausted() {
            return Err(self.close_for_memory());
        }
        self.check_limit()
    }

    fn close_for_memory(&self) -> End {
        let Session { id, addr, .. } = &self.session;
        tracing::info!(
            "Client id={id} addr={addr} closed: clients buffer more than maxmemory allows."
        );
        End::Gone
    }

    /// Ends the connection if its buffers have grown beyond what all together may take.
    fn count_buffers(&mut self) -> Result<(), End> {
        let (all, bytes) = (
            self.server.clients.buffers(),
            self.requests.undecoded().len() + self.exchange.unsent.len(),
        );
        let before = self
            .exchange
            .counted
            .take()
            .map_or(0, |share| share.bytes());
        if bytes < COUNTED_BYTES {
            // A buffer that was large once would stay so.
            if before > 0 {
                *self.requests.buffer() = BytesMut::from(self.requests.undecoded());
            }
            return Ok(());
        }
        // Its replies stop by themselves, so only requests that go on coming are a reason.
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

    /// Waits for what the replies depend on, then sends them.
    pub(super) async fn finish_batch(
        &mut self,
        node: &Node,
        stream: &mut Stream,
    ) -> Result<(), End> {
        let waited = self.waiting.len();
        self.drain().await;
        self.turn.end(waited, self.replies.encoded_bytes());
        let mut ended = Ok(());
        if let Some((ticket, at)) = self.replies.take_commit()
            && let Err(error) = self.server.committed(node, ticket).await
        {
            // None of these may be called done. Which they were the client cannot tell from here on: it has to ask.
            self.replies.truncate(at);
            encode(
                &Finished::unknown(error).reply,
                self.session.protocol,
                self.replies.buffer(),
            );
            ended = Err(End::AfterReply);
        }
        // Invalidations follow the replies: in the same write, or on another connection once the socket has taken these.
        if self.redirects() == Some(false) {
            self.release_invalidations();
        }
        self.encode_invalidations();
        self.check_limit()?;
        if !self.replies.is_empty() {
            self.write(stream).await?;
        }
        if self.redirects() == Some(true) {
            Box::pin(self.send_all(stream)).await?;
            self.release_invalidations();
        }
        ended
    }

    /// Sends the replies, as far as the client takes them. While it leaves too many unread, its requests are read and wait.
    pub(super) async fn write(&mut self, stream: &mut Stream) -> Result<(), End> {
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
        // Thousands more could stall in the second that a single client is given.
        if self.exchange.unsent() > 0 && self.server.clients.is_crowded() && HEADROOM.is_exhausted()
        {
            return Err(self.close_for_memory());
        }
        while !self.exchange.unsent.is_empty() && self.has_too_much_unread() {
            Box::pin(self.go_on(stream)).await?;
        }
        Ok(())
    }

    /// Sends everything; requests that come meanwhile wait.
    pub(super) async fn send_all(&mut self, stream: &mut Stream) -> Result<(), End> {
        while !self.exchange.unsent.is_empty() {
            self.go_on(stream).await?;
        }
        Ok(())
    }

    /// Reads and sends a part at a time.
    async fn write_long(
        &mut self,
        stream: &mut Stream,
        protocol: Protocol,
        long: &Long,
    ) -> Result<(), End> {
        let env = self.server.node().coordinator.env.clone();
        let mut part = BytesMut::new();
        let mut more = true;
        let shape = long.shape();
        shape.put_head(
            count(&*env, long).await.ok_or(End::Gone)?,
            protocol,
            &mut part,
        );
        while more {
            let put = move |item: &Reply, left, out: &mut BytesMut| {
                shape.put_item(item, left, protocol, out)
            };
            let read = read_on(&*env, long, part, FLUSH_BYTES, put).await;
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
        if self.session.hears() {
            config.pubsub_output_limit
        } else {
            config.output_limit
        }
    }

    /// Ends the connection if its client leaves more unread than `client-output-buffer-limit` lets it.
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

    /// Ends the connection once the client has what it was answered. What it still sends is not run.
    pub(super) async fn close_after_replies(
        &mut self,
        node: &Node,
        stream: &mut Stream,
    ) -> Result<(), End> {
        self.client.mailbox.close();
        self.finish_batch(node, stream).await?;
        while !self.exchange.unsent.is_empty() {
            self.go_on(stream).await?;
            self.requests.buffer().clear();
        }
        if !self.session.closing {
            close_and_drain(stream).await;
        } else if !self.ends_node() {
            drop(stream.shutdown().await);
        }
        Ok(())
    }
}

/// The largest empty buffer that a connection keeps.
fn kept_bytes() -> usize {
    if HEADROOM.is_limited() {
        COUNTED_BYTES
    } else {
        FLUSH_BYTES * 2
    }
}

/// Sends what the kernel takes at once.
fn send_now(stream: &mut Stream, bytes: &[u8]) -> Result<usize, End> {
    match stream.try_write(bytes) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        sent => sent.map_err(|_| End::Gone),
    }
}

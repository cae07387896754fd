//! The waits for which a client leaves its batch. It then has a task of its own, which takes the same [steps](super::steps), until
//! the client waits for nothing but input.
//!
//! Thousands of clients may wait here, so each wait has its own box, of its own size.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::steps::{ServedClient, Stage};
use super::turn::must_queue;
use super::{BatchContext, End, Rest};

pub(super) enum WaitApart {
    /// The client is blocked, subscribed, limited to a rate, or has not read its replies.
    AwaitRequests,
    /// The node has hung at this time, or is short of memory.
    AwaitTurn {
        hang: Option<Instant>,
    },
    Request(Rest),
    /// A reply is streamed, or must wait for more than a commit.
    Send,
    /// The client must read replies before its next request starts.
    AwaitReader,
}

/// The connection has ended.
pub(super) struct Ended {
    pub(super) stays_open: bool,
}

impl ServedClient {
    /// Waits, and then serves the client until it can return to the batches.
    pub(super) async fn go_on_apart(&mut self, wait: Result<WaitApart, End>) -> Result<(), Ended> {
        let served = async {
            self.wait_apart(wait?).await?;
            while self.stage != Stage::Receiving || self.connection.awaits_more_than_input() {
                self.step_apart().await?;
            }
            Ok(())
        };
        let stays_open = match served.await {
            Ok(()) => return Ok(()),
            Err(End::Gone) => false,
            Err(End::AfterReply) => Box::pin(self.end()).await,
        };
        Err(Ended { stays_open })
    }

    async fn step_apart(&mut self) -> Result<(), End> {
        let was_sending = self.stage == Stage::Sending;
        if let Some(wait) = poll_fn(|context| self.step(&mut None, context)).await? {
            self.wait_apart(wait).await?;
        }
        // A client that always has further requests must not keep the thread.
        if was_sending && (self.stage == Stage::Starting || self.connection.requests.held() > 0) {
            yield_now().await;
        }
        Ok(())
    }

    fn wait_apart(&mut self, wait: WaitApart) -> BoxFuture<'_, Result<(), End>> {
        match wait {
            WaitApart::AwaitRequests => self.await_requests().boxed(),
            WaitApart::AwaitTurn { hang } => self.await_turn(hang).boxed(),
            WaitApart::Request(rest) => self.finish_request(rest).map(Ok).boxed(),
            WaitApart::Send => Box::pin(async {
                self.send_replies().await?;
                self.end_turn()
            }),
            WaitApart::AwaitReader => self.connection.await_reader(&mut self.stream).boxed(),
        }
    }

    /// Requests that were buffered during a wait are served before more input is read.
    async fn await_requests(&mut self) -> Result<(), End> {
        let (connection, stream) = (&mut self.connection, &mut self.stream);
        if let Some(waiting) = connection.waits.take() {
            Box::pin(connection.wait(waiting, stream)).await?;
        } else if connection.metering.is_waiting() {
            let clients = &connection.server.clients;
            Box::pin(connection.metering.wait(clients, &connection.client)).await;
        } else if connection.session.receives_pushes() {
            connection.read_or_push(stream).await?;
        } else {
            connection.read(stream).await?;
        }
        self.stage = Stage::Received;
        Ok(())
    }

    /// Under `maxmemory`, serves the buffered requests once the throttle that all clients share admits that many.
    async fn await_turn(&mut self, hang: Option<Instant>) -> Result<(), End> {
        if let Some(hang) = hang
            && Box::pin(self.has_moved_on(hang)).await
        {
            return Err(End::AfterReply);
        }
        if !must_queue(&self.connection) {
            return Ok(());
        }
        let clients = self.connection.server.clients.clone();
        let bytes = self.connection.requests.pending_bytes();
        let served = async {
            while self.stage != Stage::Receiving {
                self.step_apart().await?;
            }
            Ok(())
        };
        clients.throttle(bytes, served).await
    }

    /// Returns whether the client may have gone on at another node while this one hung. A client of Sentinel need not have closed
    /// its connection for that.
    async fn has_moved_on(&mut self, hang: Instant) -> bool {
        // Tokio takes a new socket to be readable, and learns of its end only when it next polls, which it does before a timer fires.
        sleep(Duration::from_millis(1)).await;
        let connection = &self.connection;
        let was_open_before = || connection.client.state.lock().active.into_std() < hang;
        self.stream.is_closed() || connection.session.is_sentinel_data && was_open_before()
    }

    async fn finish_request(&mut self, rest: Rest) {
        let (node, began) = (self.node(), self.connection.now);
        let requester = self.connection.session.requester.clone();
        let mut rest = rest(&mut self.connection, &node);
        let (watch, stream) = (&mut self.close_watch, &mut self.stream);
        poll_fn(|context| {
            let watched = (&*stream, requester.as_ref());
            watch.poll(watched, began, context, |context| rest.poll_unpin(context))
        })
        .await;
    }

    /// Waits for the results of the requests that have started and for their commit, and sends the replies.
    async fn send_replies(&mut self) -> Result<(), End> {
        poll_fn(|context| self.poll_results(&BatchContext::of(self.node()), context)).await;
        self.connection.share_subscriptions().await;
        poll_fn(|context| self.poll_commit(context)).await;
        let (connection, stream) = (&mut self.connection, &mut self.stream);
        connection.seal_replies()?;
        if !connection.replies.is_empty() {
            connection.write(stream).await?;
        }
        if connection.redirects() == Some(true) {
            connection.send_all(stream).await?;
            connection.release_invalidations();
        }
        Ok(())
    }

    /// Sends the remaining replies. Returns whether the socket is then left open.
    async fn end(&mut self) -> bool {
        let connection = &mut self.connection;
        connection.publish();
        connection.refresh();
        if connection.session.follower.command.is_some() {
            let _ = Box::pin(self.become_follower()).await;
            return false;
        }
        let pubsub = &connection.server.pubsub;
        pubsub.end_subscriptions(connection.session.id);
        connection.client.mailbox.close();
        if self.send_replies().await.is_ok() {
            let _ = self.connection.shut_down(&mut self.stream).await;
        }
        self.connection.stays_open()
    }

    /// Uses the connection to stream a snapshot and subsequent changes.
    async fn become_follower(&mut self) -> Result<(), End> {
        self.send_replies().await?;
        let (connection, stream) = (&mut self.connection, &mut self.stream);
        connection.send_all(stream).await?;
        connection.session.closing = false;
        let (server, client) = (&connection.server, &connection.client);
        client.state.lock().session = connection.session.clone();
        server.clients.note_change();
        Box::pin(server.serve_follower(client, &connection.session, stream)).await;
        Ok(())
    }
}

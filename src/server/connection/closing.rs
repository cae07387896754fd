//! Notices that a client closes its connection while its commands wait for other nodes.

use std::task::{Context, Poll};

use tokio::time::Instant;

use redynamo_base::timeouts::server::CLOSE_CHECK;
use redynamo_commands::core::requester::Requester;
use redynamo_peer::lazy_timer::LazyTimer;
use redynamo_tls::Stream;

/// Watches the waits of one connection, one after the other.
#[derive(Default)]
pub(super) struct CloseWatch {
    timer: LazyTimer,
    next_check: Option<Instant>,
    /// Whether the present wait has outlasted its first check.
    is_long: bool,
}

impl CloseWatch {
    /// Polls `work`, whose wait has begun at `now` if this is its first poll. Tells `requester` if the connection closes meanwhile.
    #[inline]
    pub(super) fn poll(
        &mut self,
        (stream, requester): (&Stream, Option<&Requester>),
        now: std::time::Instant,
        context: &mut Context<'_>,
        work: impl FnOnce(&mut Context<'_>) -> Poll<()>,
    ) -> Poll<()> {
        let Some(requester) = requester else {
            return work(context);
        };
        // The socket wakes nobody for a close while requests are unread. So check before each poll of `work`, which may resend a
        // command, and periodically for the commands that run in tasks of their own.
        if self.is_long && stream.is_closed() {
            requester.note_gave_up();
        }
        if work(context).is_ready() {
            self.next_check = None;
            if std::mem::take(&mut self.is_long) {
                requester.end_wait();
            }
            return Poll::Ready(());
        }
        let next_check = self.next_check.get_or_insert((now + CLOSE_CHECK).into());
        while self.timer.poll_until(*next_check, context).is_ready() {
            *next_check = Instant::now() + CLOSE_CHECK;
            if !std::mem::replace(&mut self.is_long, true) && stream.is_closed() {
                requester.note_closed();
            }
        }
        Poll::Pending
    }
}

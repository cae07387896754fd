//! Notices that a client closes its connection while its commands wait for other nodes.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

use tokio::time::{Instant, sleep};

use redynamo_base::timeouts::server::CLOSE_CHECK;
use redynamo_commands::core::requester::Requester;
use redynamo_peer::lazy_timer::LazyTimer;
use redynamo_tls::Stream;

/// Runs `work`, and tells `requester` if the connection closes meanwhile.
pub(super) async fn watch(
    (stream, timer): (&Stream, &mut LazyTimer),
    requester: Option<&Requester>,
    mut work: impl Future<Output = ()> + Unpin,
) {
    let Some(requester) = requester else {
        return work.await;
    };
    if timer
        .timeout_at(Instant::now() + CLOSE_CHECK, &mut work)
        .await
        .is_none()
    {
        Box::pin(watch_long_wait(stream, requester, work)).await;
    }
}

async fn watch_long_wait(
    stream: &Stream,
    requester: &Requester,
    mut work: impl Future<Output = ()> + Unpin,
) {
    if stream.is_closed() {
        requester.note_closed();
        return work.await;
    }
    // The socket wakes no task for a close while requests are unread. So check before each poll of `work`, which may resend a
    // command, and periodically for the commands that run in tasks of their own.
    let mut tick = pin!(sleep(CLOSE_CHECK));
    poll_fn(|context| {
        if stream.is_closed() {
            requester.note_gave_up();
        }
        while tick.as_mut().poll(context) == Poll::Ready(()) {
            tick.set(sleep(CLOSE_CHECK));
        }
        Pin::new(&mut work).poll(context)
    })
    .await;
    requester.end_wait();
}

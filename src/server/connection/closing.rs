//! Notices that a client closes its connection while its commands wait for other nodes.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::time::{sleep, timeout};

use redynamo_base::timeouts::server::CLOSE_CHECK;
use redynamo_commands::core::requester::Requester;
use redynamo_tls::Stream;

/// Runs `work`, and tells `requester` if the connection closes meanwhile.
pub(super) async fn watch(stream: &Stream, requester: &Requester, work: impl Future<Output = ()>) {
    let mut work = pin!(work);
    if timeout(CLOSE_CHECK, &mut work).await.is_ok() {
        return;
    }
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
        work.as_mut().poll(context)
    })
    .await;
    requester.end_wait();
}

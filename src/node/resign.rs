//! Resigning before shutdown. Peers take over coordination, and this node still completes the commands that they have already
//! forwarded. No client is left with an unknown outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::Node;
use redynamo_base::timeouts;
use redynamo_peer::{PendingResponse, Response};

/// After this long without a forwarded command, none is assumed to be in flight.
const FORWARDING_QUIET_PERIOD: Duration = Duration::from_millis(50);

/// Whether this node has given up coordinating in order to shut down. Also counts the forwarded commands begun and answered since
/// then, so that shutdown can wait for them.
#[derive(Default)]
pub(super) struct Resignation {
    given: AtomicBool,
    begun: AtomicU64,
    answered: AtomicU64,
}

impl Resignation {
    pub(super) fn has_resigned(&self) -> bool {
        self.given.load(Ordering::Relaxed)
    }
}

impl Node {
    /// Hands coordination over to peers where possible. This node then forwards new commands to them.
    pub async fn resign_as_coordinator(self: &Arc<Self>) {
        self.resignation.given.store(true, Ordering::Relaxed);
        self.gossip.ping_all().await;
    }

    /// Waits, up to a time limit, until peers stop forwarding commands and all forwarded commands are answered.
    pub async fn drain_forwarded_commands(&self) {
        let Resignation {
            begun, answered, ..
        } = &self.resignation;
        let quiet = async {
            loop {
                let before = begun.load(Ordering::Relaxed);
                sleep(FORWARDING_QUIET_PERIOD).await;
                if begun.load(Ordering::Relaxed) == before
                    && answered.load(Ordering::Relaxed) == before
                {
                    return;
                }
            }
        };
        let _ = timeout(timeouts::node::RESIGNATION, quiet).await;
    }

    /// If this node has handed coordination to its peers in order to shut down, tracks the pending response to a forwarded
    /// command, so that shutdown waits for it.
    pub(super) fn track_response_for_shutdown(
        self: &Arc<Self>,
        answer: PendingResponse,
    ) -> PendingResponse {
        if !self.resignation.has_resigned() {
            return answer;
        }
        self.resignation.begun.fetch_add(1, Ordering::Relaxed);
        let node = self.clone();
        let count = move |_: &Response| {
            node.resignation.answered.fetch_add(1, Ordering::Relaxed);
        };
        answer.inspect(count).boxed()
    }
}

//! Resigning before shutdown. Peers take over coordination, and commands that they forwarded before
//! they heard of it are still answered. So no client is left with an unknown outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::Node;
use crate::base::timeouts;
use crate::peer::{PendingResponse, Response};

/// When no command has come for so long, none is on its way.
const QUIET: Duration = Duration::from_millis(50);

/// Whether a node has given up coordinating, and the commands that others have sent it since.
#[derive(Default)]
pub(super) struct Resignation {
    given: AtomicBool,
    begun: AtomicU64,
    answered: AtomicU64,
}

impl Resignation {
    pub(super) fn is_given(&self) -> bool {
        self.given.load(Ordering::Relaxed)
    }
}

impl Node {
    /// Has others coordinate in its place, as far as they can; what is asked here from now on is sent on to them.
    pub async fn resign(self: &Arc<Self>) {
        self.resignation.given.store(true, Ordering::Relaxed);
        self.gossip.ping_all().await;
    }

    /// Waits until the others send it no commands any more, and have the answers to those that they had sent.
    pub async fn be_forgotten(&self) {
        let Resignation {
            begun, answered, ..
        } = &self.resignation;
        let quiet = async {
            loop {
                let before = begun.load(Ordering::Relaxed);
                sleep(QUIET).await;
                if begun.load(Ordering::Relaxed) == before
                    && answered.load(Ordering::Relaxed) == before
                {
                    return;
                }
            }
        };
        let _ = timeout(timeouts::node::RESIGNATION, quiet).await;
    }

    /// Counts an answer to a command that came after the resignation.
    pub(super) fn answer_late(self: &Arc<Self>, answer: PendingResponse) -> PendingResponse {
        if !self.resignation.is_given() {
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

//! Wakes the clients that are blocked on a step's keys at several coordinators.
//!
//! Redis serves the keys in the order in which they were written, and that decides who gets what if a client waits for several of
//! them. So the runner lets the step be applied everywhere first, and then asks one coordinator after the other.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use tokio::time::{Instant, timeout_at};

use super::TwoPhase;
use crate::StartedCommand;
use crate::shared::hooks::ReadyKeys;
use redynamo_base::id::NodeId;
use redynamo_base::timeouts::replication::BLOCKED_TURN;
use redynamo_cluster::ORDERS_TURNS;
use redynamo_peer::{CommandRequest, Request};
use redynamo_resp::Reply;

/// The head rows of the awaited keys that a step has changed, in order, with their coordinators.
pub(super) struct OrderedWakeUps {
    two_phase: Arc<TwoPhase>,
    keys: Vec<(NodeId, Bytes)>,
    is_blocking_command: bool,
}

impl OrderedWakeUps {
    /// Returns `None` if the coordinators are to wake the clients when they apply the step.
    pub(super) fn of(
        two_phase: &Arc<TwoPhase>,
        keys: Vec<(NodeId, Bytes)>,
        is_blocking_command: bool,
    ) -> Option<OrderedWakeUps> {
        let is_needed = keys.iter().any(|(node, _)| *node != keys[0].0);
        let is_possible = || {
            let view = two_phase.core.view.load();
            let can_ask = |node| view.is_live(node) && view.supports(node, ORDERS_TURNS);
            keys.iter().all(|(node, _)| can_ask(*node))
        };
        (is_needed && is_possible()).then(|| OrderedWakeUps {
            two_phase: two_phase.clone(),
            keys,
            is_blocking_command,
        })
    }

    /// Wakes the clients once `applied` resolves, even if the result is dropped. That resolves when they are served.
    pub(super) fn start_after(
        self,
        applied: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let core = self.two_phase.core.clone();
        let served = core.spawn_detached(async move {
            applied.await;
            // Once the time is up, the remaining coordinators are asked at once.
            let deadline = Instant::now() + BLOCKED_TURN;
            for keys in self.keys.chunk_by(|one, next| one.0 == next.0) {
                let heads = keys.iter().map(|(_, head)| head.clone()).collect();
                let _ = timeout_at(deadline, self.wake_at(keys[0].0, heads)).await;
            }
            Reply::Nil.into()
        });
        served.map(drop).boxed()
    }

    async fn wake_at(&self, node: NodeId, heads: Vec<Bytes>) {
        let (core, blocking) = (&self.two_phase.core, self.is_blocking_command);
        if node != core.view.load().me {
            let request = Request::Command(CommandRequest::Wake { heads, blocking });
            return drop(core.env.call(node, &request).await);
        }
        let waiters = self.two_phase.rounds.waiters.clone();
        let done = StartedCommand::Done(Reply::Nil.into());
        let serving =
            waiters.delay_reply_for_blocked_clients(ReadyKeys::Heads(heads), blocking, done);
        core.await_finished(serving).await;
    }
}

//! Batches of a coordinator's [stream of changes](crate::replication::change_stream): applied in one go, committed together and
//! acknowledged with one number.
//!
//! A change that has to wait goes on by itself, and its sender asks for its answer apart. It is not sent again: applied a
//! second time, it would seem to be in conflict with the changes after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{FutureExt, Shared};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::{Instant, sleep};

use super::Node;
use super::answer::{Answer, now};
use crate::base::id::NodeId;
use crate::metrics;
use crate::peer::{Acknowledgement, ChangeBatch, Exception, Request, Response};
use crate::storage::Ticket;

/// Changes whose rows are prefetched together.
const AT_ONCE: usize = 16;

/// The answers to delayed changes, until their senders have had time to ask for them.
#[derive(Default, Clone)]
pub(super) struct DelayedAnswers(Arc<Mutex<BTreeMap<u64, Shared<Answer>>>>);

impl Node {
    /// Answers [`Request::Changes`].
    pub(super) fn receive_batch(self: &Arc<Self>, from: NodeId, batch: &ChangeBatch) -> Answer {
        let (began, now_ms) = (Instant::now(), self.env.now_ms());
        let (mut count, mut exceptions, mut ticket) = (0, Vec::new(), Ticket::default());
        let mut changes = batch.changes();
        let mut some = SmallVec::<[Request; AT_ONCE]>::new();
        loop {
            some.extend(changes.by_ref().take(AT_ONCE));
            if some.is_empty() {
                break;
            }
            let deltas = some.iter().filter_map(Request::delta);
            self.replica().look_at_deltas(deltas);
            for change in &some {
                let exception = self.take_streamed(from, change, now_ms, &mut ticket);
                exceptions.extend(exception.map(|exception| (count, exception)));
                count += 1;
            }
            some.clear();
        }
        let acknowledgement = Acknowledgement { count, exceptions };
        let stored = self.stored(ticket, Response::UpTo(acknowledgement));
        let note = move |_: &Response| {
            let took = began.elapsed();
            (0..count).for_each(|_| metrics::REPLICA_DURATION.note(0, took));
        };
        stored.inspect(note).boxed()
    }

    /// Applies a change if that can be done at once, and raises `ticket` to the commit that its answer waits for.
    fn take_streamed(
        self: &Arc<Self>,
        from: NodeId,
        change: &Request,
        now_ms: u64,
        ticket: &mut Ticket,
    ) -> Option<Exception> {
        if !self.may_apply_at_once(change) {
            return Some(self.delay(self.answer(from, change.clone())));
        }
        match self.apply_delta(change, now_ms) {
            Ok(applied) if applied.needs_only_its_commit() => {
                *ticket = applied.ticket.max(*ticket);
                Exception::of(&applied.response)
            }
            Ok(applied) => Some(self.delay(self.acknowledge(from, applied))),
            Err(_) => Some(Exception::Refused),
        }
    }

    fn may_apply_at_once(&self, change: &Request) -> bool {
        let Some(delta) = change.delta() else {
            return false;
        };
        let (region, coordinator) = (delta.region, &self.coordinator);
        let rows = delta.rows.iter().map(|(row, _)| row);
        self.replica().knows(region)
            && delta.large_texts().next().is_none()
            && !self.has_to_wait(change, region)
            && !coordinator.transfers.lines.is_any_taken(region, rows)
            && coordinator.scripts.running.holding(region).is_none()
    }

    fn delay(&self, answer: Answer) -> Exception {
        let (number, answer) = (self.env.random(), answer.shared());
        let (all, kept) = (self.delayed.clone(), self.options.peer_timeout);
        all.0.lock().insert(number, answer.clone());
        self.env.spawn(Box::pin(async move {
            answer.await;
            sleep(kept).await;
            all.0.lock().remove(&number);
        }));
        Exception::Delayed(number)
    }

    /// Answers [`Request::Delayed`].
    pub(super) fn answer_delayed(&self, number: u64) -> Answer {
        match self.delayed.0.lock().get(&number) {
            Some(answer) => answer.clone().boxed(),
            None => now(Response::Refused("that was too long ago".into())),
        }
    }
}

//! Batches of a coordinator's [stream of changes](crate::replication::change_stream): applied region by region, committed together
//! and acknowledged with one number.
//!
//! A change that has to wait goes on by itself, and its sender asks for its answer apart. It is not sent again: applied a
//! second time, it would seem to be in conflict with the changes after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{FutureExt, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Node;
use super::answer::{Answer, now};
use crate::base::id::NodeId;
use crate::base::invariant::check;
use crate::metrics;
use crate::peer::{Acknowledgement, ChangeBatch, Exception, PeerRefusal, Request, Response};
use crate::storage::Ticket;

/// Changes whose rows are prefetched together.
const AT_ONCE: usize = 16;

/// A change with its number in its batch.
type Numbered<'a> = (u32, &'a Request);

/// What has come of a batch so far.
#[derive(Default)]
struct BatchOutcome {
    exceptions: Vec<(u32, Exception)>,
    /// The commit that the acknowledgement waits for.
    ticket: Ticket,
}

/// The answers to delayed changes, until their senders have had time to ask for them.
#[derive(Default, Clone)]
pub(super) struct DelayedAnswers(Arc<Mutex<BTreeMap<u64, Shared<Answer>>>>);

impl Node {
    /// Answers [`Request::Changes`].
    pub(super) fn receive_batch(self: &Arc<Self>, from: NodeId, batch: &ChangeBatch) -> Answer {
        let (began, now_ms) = (Instant::now(), self.env.now_ms());
        let changes: Vec<Request> = batch.changes().collect();
        for some in changes.chunks(AT_ONCE) {
            let deltas = some.iter().filter_map(Request::delta);
            self.replica().look_at_deltas(deltas);
        }
        // Terms are per partition, so only changes of different partitions may change places.
        let mut sorted: Vec<Numbered> = (0..).zip(&changes).collect();
        sorted.sort_by_key(|(_, change)| change.region().map(|region| region.partition));
        let mut outcome = BatchOutcome::default();
        for run in sorted.chunk_by(|a, b| a.1.region() == b.1.region()) {
            self.take_run(from, run, now_ms, &mut outcome);
        }
        let BatchOutcome {
            mut exceptions,
            ticket,
        } = outcome;
        exceptions.sort_unstable_by_key(|(number, _)| *number);
        let count = changes.len() as u32;
        // The sender takes a change without an exception for stored.
        check!(
            exceptions
                .iter()
                .map(|(number, _)| *number)
                .chain([count])
                .is_sorted_by(|a, b| a < b),
            "the exceptions of a batch of {count} are {exceptions:?}"
        );
        let acknowledgement = Acknowledgement { count, exceptions };
        let stored = self.stored(ticket, Response::UpTo(acknowledgement));
        let note = move |_: &Response| {
            let took = began.elapsed();
            (0..count).for_each(|_| metrics::REPLICA_DURATION.note(0, took));
        };
        stored.inspect(note).boxed()
    }

    /// Takes the changes of one region in order. One that is delayed may make those behind it wait as well.
    fn take_run(
        self: &Arc<Self>,
        from: NodeId,
        mut run: &[Numbered],
        now_ms: u64,
        outcome: &mut BatchOutcome,
    ) {
        loop {
            let ready = run.iter().take_while(|it| self.may_apply_at_once(it.1));
            let (ready, rest) = run.split_at(ready.count());
            self.apply_together(from, ready, now_ms, outcome);
            let Some(((number, waits), rest)) = rest.split_first() else {
                return;
            };
            let delayed = self.delay(self.answer(from, Request::clone(waits)));
            outcome.exceptions.push((*number, delayed));
            run = rest;
        }
    }

    /// Applies changes of one region under one lock.
    fn apply_together(
        self: &Arc<Self>,
        from: NodeId,
        changes: &[Numbered],
        now_ms: u64,
        outcome: &mut BatchOutcome,
    ) {
        let Some(region) = changes.first().and_then(|(_, first)| first.region()) else {
            return;
        };
        let deltas = changes.iter().filter_map(|(_, change)| match change {
            Request::Apply {
                delta, conditional, ..
            } => Some((delta, *conditional)),
            _ => None,
        });
        let applied = self.replica().apply_all(region, deltas, now_ms);
        for ((number, change), applied) in changes.iter().zip(applied) {
            let exception = match applied.and_then(|applied| self.judge(change, applied)) {
                Ok(applied) if applied.needs_only_its_commit() => {
                    outcome.ticket = applied.ticket.max(outcome.ticket);
                    Exception::of(&applied.response)
                }
                Ok(applied) => Some(self.delay(self.acknowledge(from, applied))),
                Err(_) => Some(Exception::Refused),
            };
            outcome.exceptions.extend(exception.map(|it| (*number, it)));
        }
    }

    pub(super) fn may_apply_at_once(&self, change: &Request) -> bool {
        let Request::Apply { delta, .. } = change else {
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
            None => now(Response::Refused(PeerRefusal::AnswerForgotten)),
        }
    }
}

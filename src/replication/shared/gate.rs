//! The gate at which writes wait while a cut is taken. See rule 34 (batches).
//!
//! A step passes it as late as possible: when a majority has stored it, and before any other node or client learns that. So a cut
//! waits neither for locks nor for evaluation or replication, and stops no reads.
//!
//! A step across coordinators may have passed here, and be held back by the same cut elsewhere. It then comes after the cut.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use redynamo_base::id::{NodeId, Partition};

/// The node that drives a step's two-phase commit, and the number that it gave the step.
pub(crate) type StepId = (NodeId, u64);

/// A step may join again before its former participant has ended, so each ticket has a number of its own.
type TicketId = (StepId, u64);

#[derive(Default)]
pub struct WriteGate {
    /// The length of `state.cuts`, which rounds read without the mutex.
    closers: AtomicUsize,
    /// The rounds that have passed, and are not applied yet.
    passed_rounds: AtomicUsize,
    state: Mutex<GateState>,
    changed: Notify,
}

#[derive(Default)]
struct GateState {
    /// The cuts that keep the gate closed.
    cuts: Vec<u64>,
    /// The participants on this node, and those of them that have passed.
    tickets: BTreeMap<TicketId, Option<PassedStep>>,
    last_ticket: u64,
}

#[derive(Default)]
struct PassedStep {
    /// The partitions of its other parts.
    elsewhere: Vec<Partition>,
    /// The cuts that have held it back there.
    comes_after: Vec<u64>,
}

/// Keeps the gate closed for a cut.
pub struct WritePauseGuard {
    gate: Arc<WriteGate>,
    pub(crate) cut: u64,
    pub closed_at: Instant,
}

/// Held by a round until it is applied.
pub(crate) struct RoundPass<'a>(&'a WriteGate);

/// Held by a participant from its first request until its step is applied or aborted.
pub(crate) struct StepTicket {
    gate: Arc<WriteGate>,
    id: TicketId,
}

impl WriteGate {
    /// Closes the gate. `cut` names this pause at all coordinators.
    pub fn close(self: &Arc<Self>, cut: u64) -> WritePauseGuard {
        self.change(|state| state.cuts.push(cut));
        WritePauseGuard {
            gate: self.clone(),
            cut,
            closed_at: Instant::now(),
        }
    }

    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.closers.load(Ordering::SeqCst) > 0
    }

    pub(crate) async fn wait_until_open(&self) {
        self.wait_for(|state| state.cuts.is_empty().then_some(()))
            .await;
    }

    pub(crate) async fn pass_round(&self) -> RoundPass<'_> {
        loop {
            // Count first, so that a cut which this round does not see sees the round.
            self.passed_rounds.fetch_add(1, Ordering::SeqCst);
            let pass = RoundPass(self);
            if !self.is_closed() {
                return pass;
            }
            drop(pass);
            Box::pin(self.wait_until_open()).await;
        }
    }

    pub(crate) fn ticket_for(self: &Arc<Self>, step: StepId) -> StepTicket {
        let mut state = self.state.lock();
        state.last_ticket += 1;
        let (gate, id) = (self.clone(), (step, state.last_ticket));
        state.tickets.insert(id, None);
        StepTicket { gate, id }
    }

    /// Waits until `cut` has closed the gate, and returns whether `step` has yet to pass it.
    pub(crate) async fn holds_back(&self, step: StepId, cut: u64) -> bool {
        let answer = |state: &mut GateState| {
            let mut tickets = state.tickets.range((step, 0)..=(step, u64::MAX));
            let is_waiting = matches!(tickets.next_back(), Some((_, None)));
            state.cuts.contains(&cut).then_some(is_waiting)
        };
        self.wait_for(answer).await
    }

    fn change(&self, change: impl FnOnce(&mut GateState)) {
        let mut state = self.state.lock();
        change(&mut state);
        // Nobody waits for a change unless the gate is closed before or after it.
        if self.closers.swap(state.cuts.len(), Ordering::SeqCst) + state.cuts.len() > 0 {
            self.changed.notify_waiters();
        }
    }

    async fn wait_for<T>(&self, mut check: impl FnMut(&mut GateState) -> Option<T>) -> T {
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(found) = check(&mut self.state.lock()) {
                return found;
            }
            changed.await;
        }
    }
}

impl WritePauseGuard {
    /// Returns the steps across coordinators that have passed, each with the partitions of its other parts.
    pub(crate) fn passed_steps(&self) -> Vec<(TicketId, Vec<Partition>)> {
        let state = self.gate.state.lock();
        let tickets = state.tickets.iter();
        Vec::from_iter(tickets.filter_map(|(id, it)| Some((*id, it.as_ref()?.elsewhere.clone()))))
    }

    /// Records that this cut holds a passed step back at another coordinator.
    pub(crate) fn put_after_cut(&self, ticket: TicketId) {
        self.gate.change(|state| {
            if let Some(Some(step)) = state.tickets.get_mut(&ticket) {
                step.comes_after.push(self.cut);
            }
        });
    }

    /// Waits until all steps that come before the cut are applied or aborted.
    pub(crate) async fn await_earlier_steps(&self) {
        let have_ended = |state: &mut GateState| {
            let mut passed = state.tickets.values().flatten();
            let are_after = passed.all(|it| it.comes_after.contains(&self.cut));
            (are_after && self.gate.passed_rounds.load(Ordering::SeqCst) == 0).then_some(())
        };
        self.gate.wait_for(have_ended).await;
    }
}

impl StepTicket {
    /// Waits until the gate is open. The step has further parts in the partitions `elsewhere`.
    pub(crate) async fn pass(&self, mut elsewhere: Vec<Partition>) {
        let try_pass = |state: &mut GateState| {
            let ticket = state.tickets.entry(self.id).or_default();
            if state.cuts.is_empty() {
                ticket.get_or_insert_with(|| PassedStep {
                    elsewhere: std::mem::take(&mut elsewhere),
                    comes_after: Vec::new(),
                });
            }
            ticket.as_ref().map(drop)
        };
        self.gate.wait_for(try_pass).await;
    }

    /// Makes all cuts wait for the step, because stand-ins may deliver its writes at any time.
    pub(crate) fn pass_at_once(&self) {
        let mut state = self.gate.state.lock();
        state.tickets.insert(self.id, Some(PassedStep::default()));
    }

    /// Waits for the cuts that come before the step, so that it may be applied.
    pub(crate) async fn await_earlier_cuts(&self) {
        let have_ended = |state: &mut GateState| {
            let passed = state.tickets.get(&self.id).into_iter().flatten();
            let mut earlier = passed.flat_map(|it| &it.comes_after);
            earlier.all(|it| !state.cuts.contains(it)).then_some(())
        };
        if self.gate.is_closed() {
            Box::pin(self.gate.wait_for(have_ended)).await;
        }
    }
}

impl Drop for WritePauseGuard {
    fn drop(&mut self) {
        self.gate.change(|state| {
            if let Some(at) = state.cuts.iter().position(|it| *it == self.cut) {
                state.cuts.swap_remove(at);
            }
        });
    }
}

impl Drop for RoundPass<'_> {
    fn drop(&mut self) {
        if self.0.passed_rounds.fetch_sub(1, Ordering::SeqCst) == 1 && self.0.is_closed() {
            self.0.changed.notify_waiters();
        }
    }
}

impl Drop for StepTicket {
    fn drop(&mut self) {
        self.gate
            .change(|state| drop(state.tickets.remove(&self.id)));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const STEP: StepId = (NodeId(1), 7);

    fn is_ready(future: impl Future) -> bool {
        future.now_or_never().is_some()
    }

    #[test]
    fn a_cut_waits_for_the_rounds_that_have_passed_and_holds_later_ones_back() {
        let gate = Arc::new(WriteGate::default());
        let pass = gate.pass_round().now_or_never().unwrap();
        let closed = gate.close(1);
        assert!(!is_ready(closed.await_earlier_steps()));
        assert!(!is_ready(gate.pass_round()));
        drop(pass);
        assert!(is_ready(closed.await_earlier_steps()));
        drop(closed);
        assert!(is_ready(gate.pass_round()));
    }

    #[test]
    fn a_step_that_has_not_passed_is_held_back_and_not_awaited() {
        let gate = Arc::new(WriteGate::default());
        let ticket = gate.ticket_for(STEP);
        assert!(!is_ready(gate.holds_back(STEP, 1)), "it may still pass");
        let closed = gate.close(1);
        assert!(is_ready(closed.await_earlier_steps()));
        assert_eq!(gate.holds_back(STEP, 1).now_or_never(), Some(true));
        assert!(!is_ready(ticket.pass(Vec::new())));
        drop(ticket);
        assert_eq!(gate.holds_back(STEP, 1).now_or_never(), Some(false));
    }

    #[test]
    fn a_step_that_one_cut_holds_back_elsewhere_follows_that_cut_and_precedes_another() {
        let gate = Arc::new(WriteGate::default());
        let ticket = gate.ticket_for(STEP);
        assert!(is_ready(ticket.pass(vec![Partition(3)])));
        let (one, other) = (gate.close(1), gate.close(2));
        assert_eq!(gate.holds_back(STEP, 1).now_or_never(), Some(false));
        assert!(!is_ready(one.await_earlier_steps()));
        one.put_after_cut(one.passed_steps()[0].0);
        assert!(is_ready(one.await_earlier_steps()));
        assert!(!is_ready(ticket.await_earlier_cuts()));
        drop(one);
        assert!(is_ready(ticket.await_earlier_cuts()));
        assert!(!is_ready(other.await_earlier_steps()));
        drop(ticket);
        assert!(is_ready(other.await_earlier_steps()));
    }
}

//! Where a caller learns what has become of the tasks that it has queued for a round or a peer.
//!
//! A connection, or a batch from a peer, has one inbox for all its tasks. So a task that waits needs no future or channel of its own.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{CommandResult, StartedCommand, Task};
use redynamo_base::id::Region;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_resp::Reply;

/// How a task has left its queue. [`Router::resume`](crate::routing::Router::resume) takes it from there.
pub enum TaskOutcome {
    Ran(StartedCommand),
    /// It has run on this node, but [may need another owner](may_need_other_owner).
    RanHere(Box<LocalTry>, CommandResult),
    /// The task, which was submitted at this time, had no effect and must be routed again.
    Displaced(Box<Task>, Instant),
}

/// A task that its coordinator has tried, as needed to retry it on another owner.
pub struct LocalTry {
    pub(crate) task: Task,
    pub(crate) region: Region,
    /// The number of reads that had failed on damaged data when the task started.
    pub(crate) failed_reads: u64,
}

/// Returns whether a result may stem from damaged data, or may still meet some because its reply is streamed.
#[inline]
pub(crate) fn may_need_other_owner(finished: &CommandResult) -> bool {
    failed_as_unavailable(finished) || matches!(finished.reply, Reply::Long(_))
}

#[inline]
pub(crate) fn failed_as_unavailable(finished: &CommandResult) -> bool {
    matches!(
        finished.outcome,
        CommandOutcome::NotDone(Obstacle::Unavailable | Obstacle::NoReplicas)
    )
}

/// The outcomes of one caller's tasks. It is allocated when the first task is queued.
#[derive(Default)]
pub struct TaskInbox(OnceLock<Arc<Mutex<Arrivals>>>);

#[derive(Default)]
struct Arrivals {
    outcomes: VecDeque<(u16, TaskOutcome)>,
    waker: Option<Waker>,
}

/// An inbox, and the number by which its owner knows one task.
#[derive(Clone, Copy)]
pub struct Recipient<'a>(pub &'a TaskInbox, pub u16);

/// Travels with a queued task, and delivers exactly one outcome.
pub struct ReturnAddress {
    arrivals: Option<Arc<Mutex<Arrivals>>>,
    number: u16,
}

impl TaskInbox {
    fn arrivals(&self) -> &Arc<Mutex<Arrivals>> {
        self.0.get_or_init(Arc::default)
    }

    /// Waits for the next outcome, and returns it with the number of its task.
    pub fn next(&self) -> impl Future<Output = (u16, TaskOutcome)> {
        poll_fn(|context| self.poll_next(context))
    }

    #[inline]
    pub fn poll_next(&self, context: &mut Context<'_>) -> Poll<(u16, TaskOutcome)> {
        let mut arrivals = self.arrivals().lock();
        let outcome = arrivals.outcomes.pop_front();
        if outcome.is_none() {
            arrivals.waker = Some(context.waker().clone());
        }
        outcome.map_or(Poll::Pending, Poll::Ready)
    }

    /// Returns the next outcome if it has arrived.
    pub fn try_next(&self) -> Option<(u16, TaskOutcome)> {
        self.0.get()?.lock().outcomes.pop_front()
    }

    /// Makes room for the outcomes of `count` tasks at once.
    pub fn with_capacity(count: usize) -> TaskInbox {
        let inbox = TaskInbox::default();
        inbox.arrivals().lock().outcomes.reserve(count);
        inbox
    }
}

impl Recipient<'_> {
    pub fn address(self) -> ReturnAddress {
        ReturnAddress {
            arrivals: Some(self.0.arrivals().clone()),
            number: self.1,
        }
    }

    /// Delivers the outcome of a task that was never queued.
    pub fn deliver(self, outcome: TaskOutcome) {
        push(self.0.arrivals(), self.1, outcome);
    }
}

impl ReturnAddress {
    pub fn deliver(mut self, outcome: TaskOutcome) {
        if let Some(arrivals) = self.arrivals.take() {
            push(&arrivals, self.number, outcome);
        }
    }
}

impl Drop for ReturnAddress {
    fn drop(&mut self) {
        if let Some(arrivals) = self.arrivals.take() {
            let stopped = CommandResult::unknown_outcome("this node is stopping");
            push(&arrivals, self.number, stopped.into());
        }
    }
}

fn push(arrivals: &Mutex<Arrivals>, number: u16, outcome: TaskOutcome) {
    let mut arrivals = arrivals.lock();
    arrivals.outcomes.push_back((number, outcome));
    let waker = arrivals.waker.take();
    drop(arrivals);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl From<CommandResult> for TaskOutcome {
    #[inline]
    fn from(finished: CommandResult) -> TaskOutcome {
        TaskOutcome::Ran(StartedCommand::Done(finished))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn each_address_delivers_one_outcome_even_if_its_task_is_dropped() {
        let inbox = TaskInbox::default();
        let [dropped, used] = [3, 4].map(|number| Recipient(&inbox, number).address());
        assert!(inbox.next().now_or_never().is_none());
        tokio::spawn(async move {
            used.deliver(CommandResult::from(Reply::ok()).into());
            drop(dropped);
        });
        for (number, is_done) in [(4, true), (3, false)] {
            let (got, TaskOutcome::Ran(StartedCommand::Done(finished))) = inbox.next().await else {
                panic!("no result")
            };
            assert_eq!(got, number);
            assert_eq!(finished.outcome == CommandOutcome::Done, is_done);
            assert!(finished.outcome.may_be_done());
        }
        assert!(inbox.try_next().is_none());
    }
}

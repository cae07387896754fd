//! Serves the clients that one poll of the sockets has woken as one batch, in one task.
//!
//! ```text
//! all receive ─▶ all run their commands ─▶ all send, last those whose writes share the commit ─▶ all wait for input
//! ```
//!
//! Each phase then finds its code in the processor's caches. A client that must wait leaves the batch, and joins another when it is
//! woken. A command that holds its thread first [hands](redynamo_base::aside) the other clients over to a new batch.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use redynamo_base::aside::with_hand_over;
use redynamo_base::tally::Tallied;
use redynamo_cluster::ClusterView;
use redynamo_node::Node;

/// A larger batch would delay its first reply, and use up its task's budget of tokio operations.
const MAX_CLIENTS: usize = 64;

/// What a batch does for all its clients before it goes on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchPhase {
    Receive,
    Run,
    Send,
    /// Sending replies that depend on a commit.
    Commit,
}

/// What the commands of a batch share, so that it is read once.
pub(crate) struct BatchContext {
    pub(crate) node: Arc<Node>,
    /// No change of owners completes while this is held, so a `BatchContext` must not outlast a wait.
    pub(crate) view: Arc<ClusterView>,
    pub(crate) now: Instant,
}

impl BatchContext {
    pub(crate) fn of(node: Arc<Node>) -> BatchContext {
        BatchContext {
            view: node.executor.view().load_full(),
            now: Instant::now(),
            node,
        }
    }
}

pub(crate) trait BatchMember: Send {
    /// Takes the client's step in this phase, and returns the client if it stays. The first that needs the context sets it.
    fn go_through(
        self: Box<Self>,
        phase: BatchPhase,
        batch: &mut Option<BatchContext>,
    ) -> Option<Box<dyn BatchMember>>;

    fn join_batch(self: Box<Self>);

    /// Joins a batch once other clients have had their turn.
    fn join_batch_after_poll(self: Box<Self>);
}

type Batch = VecDeque<Box<dyn BatchMember>>;

thread_local! {
    /// The batch that this thread serves, without the client whose step it is taking.
    static SERVED: RefCell<Batch> = const { RefCell::new(Batch::new()) };
}

/// The batches that have not begun, oldest first. Each has a task that is about to serve it.
#[derive(Default)]
pub(crate) struct OpenBatches(Mutex<VecDeque<Batch>>);

impl OpenBatches {
    /// Spreads the clients of a poll over one batch for each thread.
    pub(crate) fn add(self: &Arc<Self>, runtime: &Handle, client: Box<dyn BatchMember>) {
        let (threads, mut open) = (runtime.metrics().num_workers(), self.0.lock());
        if let Some(first) = open.len().checked_sub(threads)
            && let Some(smallest) = open.range_mut(first..).min_by_key(|it| it.len())
            && smallest.len() < MAX_CLIENTS
        {
            return smallest.push_back(client);
        }
        let mut batch = Batch::with_capacity(MAX_CLIENTS);
        batch.push_back(client);
        open.push_back(batch);
        drop(open);
        let mut claim = Claim(Some(self.clone()));
        Tallied::Tasks.add(1);
        runtime.spawn(async move { serve(claim.take()) });
    }
}

/// A task's right to the oldest batch. If the runtime stops first, the batch is dropped, so that its clients release the node.
struct Claim(Option<Arc<OpenBatches>>);

impl Claim {
    fn take(&mut self) -> Batch {
        let oldest = self.0.take().and_then(|it| it.0.lock().pop_front());
        oldest.unwrap_or_default()
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.take();
    }
}

fn serve(batch: Batch) {
    use BatchPhase::{Commit, Receive, Run, Send};
    SERVED.set(batch);
    let hand_over = || SERVED.take().into_iter().for_each(|it| it.join_batch());
    with_hand_over(hand_over, || {
        for phase in [Receive, Run, Send, Commit, Receive] {
            let mut shared = None;
            for _ in 0..SERVED.with_borrow(Batch::len) {
                let next = SERVED.with_borrow_mut(Batch::pop_front);
                if let Some(staying) = next.and_then(|it| it.go_through(phase, &mut shared)) {
                    SERVED.with_borrow_mut(|batch| batch.push_back(staying));
                }
            }
        }
    });
    for with_further_requests in SERVED.take() {
        with_further_requests.join_batch_after_poll();
    }
}

//! Where a client is between its [batches](crate::clients::batching): in its slot while it waits for its socket, a result or a commit,
//! and for any other wait in a task of its own, [apart](super::apart).

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::yield_now;

use super::End;
use super::apart::WaitApart;
use super::steps::ServedClient;
use crate::clients::Client;
use crate::clients::batching::{BatchContext, BatchMember, BatchPhase, OpenBatches};
use redynamo_base::tally::Tallied;

/// A client, and the slot to which it returns.
struct SlottedClient {
    client: ServedClient,
    slot: Arc<ClientSlot>,
    waker: Waker,
}

/// Where a client waits. It is also the waker of everything that the client waits for.
pub(super) struct ClientSlot {
    occupant: Mutex<Occupant>,
    batches: Arc<OpenBatches>,
    runtime: Handle,
}

enum Occupant {
    Waiting(Box<SlottedClient>),
    InBatch {
        was_woken: bool,
    },
    /// The client has a task of its own.
    Apart(Waker),
}

impl Wake for ClientSlot {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut occupant = self.occupant.lock();
        match &mut *occupant {
            Occupant::InBatch { was_woken } => *was_woken = true,
            Occupant::Apart(task) => task.wake_by_ref(),
            Occupant::Waiting(_) => {
                let left =
                    std::mem::replace(&mut *occupant, Occupant::InBatch { was_woken: false });
                drop(occupant);
                if let Occupant::Waiting(client) = left {
                    self.join_batch(client);
                }
            }
        }
    }
}

impl ClientSlot {
    pub(super) fn new(batches: &Arc<OpenBatches>) -> Arc<ClientSlot> {
        Arc::new(ClientSlot {
            occupant: Mutex::new(Occupant::InBatch { was_woken: false }),
            batches: batches.clone(),
            runtime: Handle::current(),
        })
    }

    /// Lets batches serve a new client.
    pub(super) fn admit(self: Arc<Self>, client: ServedClient) {
        let (slot, waker) = (self.clone(), self.clone().into());
        self.return_to_batches(Box::new(SlottedClient {
            client,
            slot,
            waker,
        }));
    }

    /// Runs `work` in the calling task, which the slot wakes meanwhile. Returns `None` if the client is killed.
    pub(super) async fn unless_killed<T>(
        &self,
        client: &Client,
        mut work: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let task = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        *self.occupant.lock() = Occupant::Apart(task);
        poll_fn(|context| {
            if client.is_killed() {
                return Poll::Ready(None);
            }
            pin!(&mut work).poll(context).map(Some)
        })
        .await
    }

    fn return_to_batches(&self, client: Box<SlottedClient>) {
        *self.occupant.lock() = Occupant::InBatch { was_woken: false };
        self.join_batch(client);
    }

    fn join_batch(&self, client: Box<SlottedClient>) {
        self.batches.add(&self.runtime, client);
    }
}

impl BatchMember for SlottedClient {
    fn go_through(
        mut self: Box<Self>,
        phase: BatchPhase,
        batch: &mut Option<BatchContext>,
    ) -> Option<Box<dyn BatchMember>> {
        if self.client.phase() != phase {
            return Some(self);
        }
        let SlottedClient { client, waker, .. } = &mut *self;
        let step = AssertUnwindSafe(|| client.step(batch, &mut Context::from_waker(waker)));
        // A panic ends only its own connection.
        match catch_unwind(step).unwrap_or(Poll::Ready(Err(End::Gone))) {
            Poll::Ready(Ok(None)) => return Some(self),
            Poll::Pending => self.wait(),
            Poll::Ready(Ok(Some(wait))) => self.leave(Ok(wait)),
            Poll::Ready(Err(End::Gone)) => self.client.close(false),
            Poll::Ready(Err(end)) => self.leave(Err(end)),
        }
        None
    }

    fn join_batch(self: Box<Self>) {
        self.slot.clone().join_batch(self);
    }

    fn join_batch_after_poll(self: Box<Self>) {
        // This leaves the waker with tokio.
        let _ = pin!(yield_now()).poll(&mut Context::from_waker(&self.waker));
        self.wait();
    }
}

impl SlottedClient {
    #[inline]
    fn wait(self: Box<Self>) {
        let slot = self.slot.clone();
        let mut occupant = slot.occupant.lock();
        if matches!(*occupant, Occupant::InBatch { was_woken: false }) {
            *occupant = Occupant::Waiting(self);
        } else {
            drop(occupant);
            slot.return_to_batches(self);
        }
    }

    #[cold]
    fn leave(mut self: Box<Self>, wait: Result<WaitApart, End>) {
        Tallied::Tasks.add(1);
        tokio::spawn(async move {
            let (slot, shared) = (self.slot.clone(), self.client.connection.client.clone());
            let apart = Box::pin(self.client.go_on_apart(wait));
            match slot.unless_killed(&shared, apart).await {
                Some(Ok(())) => slot.return_to_batches(self),
                Some(Err(ended)) => self.client.close(ended.stays_open),
                None => self.client.close(false),
            }
        });
    }
}

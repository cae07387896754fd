//! Carries messages to the other nodes, in order and once each, also across a broken link.
//!
//! The batches for a peer are numbered, sent at once, and kept until the peer confirms them. After a failure they are sent again.
//! If too many have piled up, the oldest are dropped. The peer notices the gap and disconnects its subscribers, as Redis does with
//! a subscriber that has fallen too far behind. So a subscriber that stays connected has missed nothing that a living node sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::sleep;

use redynamo_base::id::NodeId;
use redynamo_base::memory::HEADROOM;
use redynamo_base::timeouts::replication::RESEND_MESSAGES;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{BatchPosition, ClientRequest, Request, Response};
use redynamo_replication::Replicator;

/// The memory overhead charged per batch.
const BATCH_OVERHEAD_BYTES: usize = 256;

/// The number of a batch, and the call that sends it.
type PendingCall = (u64, BoxFuture<'static, Result<Response, CallError>>);

/// The batches that peers have not confirmed.
pub(super) struct Outboxes {
    core: Arc<Replicator>,
    peers: Mutex<BTreeMap<NodeId, Outbox>>,
}

struct Outbox {
    peer: NodeId,
    /// The run of the peer for which the batches are meant. Its subscribers end with it.
    incarnation: u64,
    /// The position of the first batch in `kept`.
    position: BatchPosition,
    kept: VecDeque<Bytes>,
    bytes: usize,
    /// The calls that are not answered yet, each with the number of its batch.
    calls: VecDeque<PendingCall>,
    /// Whether a call has failed, and none has succeeded since. New batches are then only kept.
    is_interrupted: bool,
    has_task: bool,
}

impl Outboxes {
    pub(super) fn new(core: &Arc<Replicator>) -> Arc<Outboxes> {
        Arc::new(Outboxes {
            core: core.clone(),
            peers: Mutex::default(),
        })
    }

    /// Sends a batch to a run of a peer. While the link is down, the batch is kept only if the peer `has_subscribers` for it.
    pub(super) fn send(
        self: &Arc<Self>,
        (peer, incarnation): (NodeId, u64),
        batch: &Bytes,
        has_subscribers: impl FnOnce() -> bool,
    ) {
        let (env, mut peers) = (&**self.core.env(), self.peers.lock());
        let new = || Outbox::new(peer, incarnation, env.random());
        let outbox = peers.entry(peer).or_insert_with(new);
        if outbox.incarnation < incarnation {
            *outbox = new();
        }
        if outbox.is_interrupted && !has_subscribers() {
            return;
        }
        outbox.push(env, batch.clone());
        outbox.trim_to_max_bytes(HEADROOM.queue_limit());
        if outbox.kept.is_empty() {
            // Should the dropped batch not arrive, this empty one shows the gap.
            outbox.push(env, Bytes::new());
        }
        if !std::mem::replace(&mut outbox.has_task, true) {
            let series = outbox.position.series;
            env.spawn(Box::pin(self.clone().resend_until_confirmed(peer, series)));
        }
    }

    /// Awaits the answers of a peer and resends batches, until all are confirmed or the outbox is gone.
    async fn resend_until_confirmed(self: Arc<Self>, peer: NodeId, series_id: u64) {
        let env = &**self.core.env();
        while let Some(Some((number, call))) =
            self.with_outbox(peer, series_id, Outbox::pop_pending_call)
        {
            match call.await {
                Ok(Response::Number(next)) if next > number => {
                    self.with_outbox(peer, series_id, |it| it.confirm_batches_before(env, next));
                }
                _ => {
                    self.with_outbox(peer, series_id, Outbox::abandon_pending_calls);
                    sleep(RESEND_MESSAGES).await;
                    self.drop_stale_outboxes();
                    self.with_outbox(peer, series_id, |it| it.send_batches(env, 0..1));
                }
            }
        }
    }

    fn with_outbox<T>(
        &self,
        peer: NodeId,
        series_id: u64,
        work: impl FnOnce(&mut Outbox) -> T,
    ) -> Option<T> {
        let mut peers = self.peers.lock();
        let outbox = peers.get_mut(&peer);
        outbox
            .filter(|it| it.position.series == series_id)
            .map(work)
    }

    /// Drops the outboxes of peers that have restarted or left.
    fn drop_stale_outboxes(&self) {
        let view = self.core.view().load();
        self.peers.lock().retain(|peer, outbox| {
            let standing = view.nodes.get(peer);
            standing.is_some_and(|it| it.member.incarnation <= outbox.incarnation)
        });
    }
}

impl Outbox {
    fn new(peer: NodeId, incarnation: u64, series_id: u64) -> Outbox {
        Outbox {
            peer,
            incarnation,
            position: BatchPosition {
                series: series_id,
                ..BatchPosition::default()
            },
            kept: VecDeque::new(),
            bytes: 0,
            calls: VecDeque::new(),
            is_interrupted: false,
            has_task: false,
        }
    }

    fn push(&mut self, env: &dyn Env, batch: Bytes) {
        self.bytes += BATCH_OVERHEAD_BYTES + batch.len();
        self.kept.push_back(batch);
        if !self.is_interrupted {
            self.send_batches(env, self.kept.len() - 1..self.kept.len());
        }
    }

    /// Sends the batches at these indexes of `kept`.
    fn send_batches(&mut self, env: &dyn Env, indexes: std::ops::Range<usize>) {
        for (at, batch) in indexes.filter_map(|at| Some((at, self.kept.get(at)?))) {
            let number = self.position.oldest + at as u64;
            let position = BatchPosition {
                number,
                ..self.position
            };
            let request = Request::Client(ClientRequest::Messages(position, batch.clone()));
            self.calls
                .push_back((number, env.call(self.peer, &request)));
        }
    }

    fn drop_oldest_batch(&mut self) -> bool {
        let Some(batch) = self.kept.pop_front() else {
            return false;
        };
        self.bytes -= BATCH_OVERHEAD_BYTES + batch.len();
        self.position.oldest += 1;
        true
    }

    fn trim_to_max_bytes(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes && self.drop_oldest_batch() {}
        // The answer to a later batch confirms the dropped ones too.
        while (self.calls.front()).is_some_and(|(number, _)| *number < self.position.oldest) {
            self.calls.pop_front();
        }
    }

    fn pop_pending_call(&mut self) -> Option<PendingCall> {
        self.has_task = !self.calls.is_empty();
        self.is_interrupted &= self.has_task;
        self.calls.pop_front()
    }

    /// Notes that the peer has all batches before `next_batch_number`.
    fn confirm_batches_before(&mut self, env: &dyn Env, next_batch_number: u64) {
        self.position.confirmed = self.position.confirmed.max(next_batch_number);
        while self.position.oldest < next_batch_number && self.drop_oldest_batch() {}
        if std::mem::take(&mut self.is_interrupted) {
            self.send_batches(env, 0..self.kept.len());
        }
    }

    fn abandon_pending_calls(&mut self) {
        self.is_interrupted = true;
        self.calls.clear();
    }
}

/// How far a peer's batches have been received.
#[derive(Default)]
pub(super) struct ReceivedBatches {
    series: u64,
    /// The number of the batch that is due.
    pub(super) next: u64,
}

/// What to do with a batch that has arrived.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BatchArrival {
    /// Whether the sender has dropped batches that never arrived.
    pub(super) follows_loss: bool,
    /// False for a repeated batch, and for one that has overtaken others. The sender repeats the latter.
    pub(super) is_due: bool,
}

impl ReceivedBatches {
    pub(super) fn record_arrival(&mut self, position: BatchPosition) -> BatchArrival {
        if std::mem::replace(&mut self.series, position.series) != position.series {
            self.next = position.confirmed;
        }
        let follows_loss = self.next < position.oldest && self.next < position.number;
        if follows_loss {
            self.next = position.oldest;
        }
        let is_due = position.number == self.next;
        self.next = self.next.saturating_add(is_due.into());
        BatchArrival {
            follows_loss,
            is_due,
        }
    }
}

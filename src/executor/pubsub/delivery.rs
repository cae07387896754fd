//! Carries messages to the other nodes, in order and once each, also across a broken link.
//!
//! The batches for a peer are numbered, and kept until the peer confirms them. After a failure they are sent again. While the peer
//! is live, a backlog [slows its senders](super::pacing). While it is down and too many batches pile up, the oldest are dropped. The
//! peer notices the gap and disconnects its subscribers, as Redis does with a subscriber that has fallen too far behind. So a
//! subscriber that stays connected has missed nothing that a living node sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::subscriber_counts::Interest;
use redynamo_base::id::NodeId;
use redynamo_base::memory::HEADROOM;
use redynamo_base::timeouts::replication::{PACED_PEER_CHECK, RESEND_MESSAGES};
use redynamo_cluster::view::MemberStatus;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{BatchPosition, ClientRequest, Request, Response};
use redynamo_replication::Replicator;

/// The memory overhead charged per batch.
const BATCH_OVERHEAD_BYTES: usize = 256;
/// The most that is kept for a live peer. Only writes that publish very much at once can reach it.
const MAX_BACKLOG_BYTES: usize = 512 << 20;

/// What has published a batch. Each origin has its own backlog, so that it waits only for its own kind.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    /// A client's `PUBLISH`.
    Client,
    /// A script, a transaction or a keyspace event.
    Write,
}

impl Origin {
    /// Returns the bytes of unconfirmed batches at which their senders wait.
    fn window(self) -> usize {
        match self {
            Origin::Client => HEADROOM.queue_limit() / 4,
            Origin::Write => HEADROOM.queue_limit(),
        }
    }
}

/// An encoded batch for one peer.
pub(super) struct OutgoingBatch {
    pub(super) encoded: Bytes,
    pub(super) origin: Origin,
    /// Whether the batch must enter the link at once, since the commit of its step must not overtake it.
    pub(super) precedes_commit: bool,
}

impl OutgoingBatch {
    fn bytes(&self) -> usize {
        BATCH_OVERHEAD_BYTES + self.encoded.len()
    }
}

/// The call that sends a batch.
struct PendingCall {
    number: u64,
    bytes: usize,
    answer: BoxFuture<'static, Result<Response, CallError>>,
}

/// The batches that peers have not confirmed.
pub(super) struct Outboxes {
    core: Arc<Replicator>,
    peers: Mutex<BTreeMap<NodeId, Outbox>>,
    /// Whether any window is full. Cached because every command checks it.
    has_backlog: AtomicBool,
    /// Notified when a window is no longer full.
    drained: Notify,
}

struct Outbox {
    peer: NodeId,
    /// The run of the peer for which the batches are meant. Its subscribers end with it.
    incarnation: u64,
    /// The position of the first batch in `kept`.
    position: BatchPosition,
    kept: VecDeque<OutgoingBatch>,
    /// The size of `kept`, by origin.
    bytes: [usize; 2],
    /// How many batches at the end of `kept` are not sent yet.
    unsent: usize,
    /// The calls that are not answered yet.
    calls: VecDeque<PendingCall>,
    /// The size of their batches.
    bytes_in_flight: usize,
    /// Whether a call has failed, and none has succeeded since. New batches are then only kept.
    is_interrupted: bool,
    /// Whether the peer was also considered down at the last failure.
    is_down: bool,
    has_task: bool,
}

impl Outboxes {
    pub(super) fn new(core: &Arc<Replicator>) -> Arc<Outboxes> {
        Arc::new(Outboxes {
            core: core.clone(),
            peers: Mutex::default(),
            has_backlog: AtomicBool::default(),
            drained: Notify::new(),
        })
    }

    /// Sends a batch to the current run of a peer. One that may have no subscribers there does not pile up during an outage.
    pub(super) fn send(
        self: &Arc<Self>,
        MemberStatus { member, live, .. }: &MemberStatus,
        batch: OutgoingBatch,
        interest: Interest,
    ) {
        let (env, mut peers) = (&**self.core.env(), self.peers.lock());
        let new = || Outbox::new(member.id, member.incarnation, env.random());
        let outbox = peers.entry(member.id).or_insert_with(new);
        if outbox.incarnation < member.incarnation {
            *outbox = new();
        }
        let is_behind = outbox.total_bytes() > Origin::Client.window();
        if interest != Interest::Some && !live && (outbox.is_interrupted || is_behind) {
            return;
        }
        outbox.push(env, batch);
        if outbox.full_windows() > 0 {
            self.has_backlog.store(true, Ordering::Relaxed);
        }
        if !std::mem::replace(&mut outbox.has_task, true) {
            let (peer, series) = (member.id, outbox.position.series);
            env.spawn(Box::pin(self.clone().resend_until_confirmed(peer, series)));
        }
    }

    #[inline]
    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog.load(Ordering::Relaxed)
    }

    /// Returns whether the window of `origin` is full for a live peer that `is_concerned`.
    pub(super) fn is_full(&self, origin: Origin, is_concerned: impl Fn(NodeId) -> bool) -> bool {
        let (view, peers) = (self.core.view().load(), self.peers.lock());
        let mut full = peers.values().filter(|it| it.is_full(origin));
        full.any(|it| view.is_live(it.peer) && is_concerned(it.peer))
    }

    /// Waits while [`Outboxes::is_full`].
    pub(super) async fn await_room(&self, origin: Origin, is_concerned: impl Fn(NodeId) -> bool) {
        loop {
            let drained = self.drained.notified();
            if !self.is_full(origin, &is_concerned) {
                return;
            }
            let _ = timeout(PACED_PEER_CHECK, drained).await;
        }
    }

    /// Awaits the answers of a peer and resends batches, until all are confirmed or the outbox is gone.
    async fn resend_until_confirmed(self: Arc<Self>, peer: NodeId, series_id: u64) {
        let env = &**self.core.env();
        while let Some(Some(call)) = self.with_outbox(peer, series_id, Outbox::pop_pending_call) {
            match call.answer.await {
                Ok(Response::Number(next)) if next > call.number => {
                    self.with_outbox(peer, series_id, |it| it.confirm(env, next, call.bytes));
                }
                _ => {
                    let is_down = !self.core.view().load().is_live(peer);
                    self.with_outbox(peer, series_id, |it| it.interrupt(is_down));
                    sleep(RESEND_MESSAGES).await;
                    self.drop_stale_outboxes();
                    self.with_outbox(peer, series_id, |it| it.send_next_batch(env));
                }
            }
        }
        self.note_windows(&self.peers.lock());
    }

    fn with_outbox<T>(
        &self,
        peer: NodeId,
        series_id: u64,
        work: impl FnOnce(&mut Outbox) -> T,
    ) -> Option<T> {
        let mut peers = self.peers.lock();
        let outbox = peers.get_mut(&peer);
        let outbox = outbox.filter(|it| it.position.series == series_id)?;
        let (before, result) = (outbox.full_windows(), work(outbox));
        if outbox.full_windows() != before {
            self.note_windows(&peers);
        }
        Some(result)
    }

    /// Updates `has_backlog`, and wakes the senders that wait.
    fn note_windows(&self, peers: &BTreeMap<NodeId, Outbox>) {
        let has_backlog = peers.values().any(|it| it.full_windows() > 0);
        if self.has_backlog.swap(has_backlog, Ordering::Relaxed) {
            self.drained.notify_waiters();
        }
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
            bytes: [0; 2],
            unsent: 0,
            calls: VecDeque::new(),
            bytes_in_flight: 0,
            is_interrupted: false,
            is_down: false,
            has_task: false,
        }
    }

    /// Returns whether the peer is too far behind the senders of this origin, and worth waiting for.
    fn is_full(&self, origin: Origin) -> bool {
        !self.is_down && self.bytes[origin as usize] > origin.window()
    }

    fn total_bytes(&self) -> usize {
        self.bytes.iter().sum()
    }

    fn full_windows(&self) -> u8 {
        u8::from(self.is_full(Origin::Client)) + u8::from(self.is_full(Origin::Write))
    }

    fn push(&mut self, env: &dyn Env, batch: OutgoingBatch) {
        // Trim first, so that a live peer gets a batch of any size.
        self.trim_to_max_bytes((HEADROOM.limit() / 16).min(MAX_BACKLOG_BYTES));
        let must_flush = batch.precedes_commit;
        self.keep(batch);
        if self.is_interrupted {
            self.trim_if_down();
        } else if must_flush {
            while self.send_next_batch(env) {}
        } else {
            self.fill_link(env);
        }
    }

    fn keep(&mut self, batch: OutgoingBatch) {
        self.bytes[batch.origin as usize] += batch.bytes();
        self.unsent += 1;
        self.kept.push_back(batch);
    }

    /// Sends batches, but leaves most of the link's queue to replication.
    fn fill_link(&mut self, env: &dyn Env) {
        while self.bytes_in_flight <= HEADROOM.queue_limit() && self.send_next_batch(env) {}
    }

    /// Sends the first unsent batch; false if there is none.
    fn send_next_batch(&mut self, env: &dyn Env) -> bool {
        let at = self.kept.len() - self.unsent;
        let Some(batch) = self.kept.get(at) else {
            return false;
        };
        let number = self.position.oldest + at as u64;
        let position = BatchPosition {
            number,
            ..self.position
        };
        let request = Request::Client(ClientRequest::Messages(position, batch.encoded.clone()));
        self.unsent -= 1;
        self.bytes_in_flight += batch.bytes();
        self.calls.push_back(PendingCall {
            number,
            bytes: batch.bytes(),
            answer: env.call(self.peer, &request),
        });
        true
    }

    fn drop_oldest_batch(&mut self) -> bool {
        let Some(batch) = self.kept.pop_front() else {
            return false;
        };
        self.bytes[batch.origin as usize] -= batch.bytes();
        self.unsent = self.unsent.min(self.kept.len());
        self.position.oldest += 1;
        true
    }

    /// Drops the oldest batches beyond `max_bytes`, and returns whether there were any.
    fn trim_to_max_bytes(&mut self, max_bytes: usize) -> bool {
        let oldest = self.position.oldest;
        while self.total_bytes() > max_bytes && self.drop_oldest_batch() {}
        self.position.oldest > oldest
    }

    fn trim_if_down(&mut self) {
        if self.is_down && self.trim_to_max_bytes(HEADROOM.queue_limit()) && self.kept.is_empty() {
            // Should the dropped batch not have arrived, this empty one shows the gap.
            self.keep(OutgoingBatch {
                encoded: Bytes::new(),
                origin: Origin::Write,
                precedes_commit: false,
            });
        }
    }

    fn pop_pending_call(&mut self) -> Option<PendingCall> {
        self.has_task = !self.calls.is_empty();
        self.is_interrupted &= self.has_task;
        self.is_down &= self.has_task;
        self.calls.pop_front()
    }

    /// Notes the answer to a call with this many bytes: the peer has all batches before `next_batch_number`.
    fn confirm(&mut self, env: &dyn Env, next_batch_number: u64, bytes: usize) {
        self.bytes_in_flight -= bytes;
        self.position.confirmed = self.position.confirmed.max(next_batch_number);
        while self.position.oldest < next_batch_number && self.drop_oldest_batch() {}
        (self.is_interrupted, self.is_down) = (false, false);
        self.fill_link(env);
    }

    /// Abandons the pending calls after one has failed.
    fn interrupt(&mut self, is_down: bool) {
        (self.is_interrupted, self.is_down) = (true, is_down);
        self.calls.clear();
        (self.bytes_in_flight, self.unsent) = (0, self.kept.len());
        self.trim_if_down();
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

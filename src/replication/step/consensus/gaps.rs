//! Keeps a power cut from preserving half of a step on an owner that missed its intent. See rule 23 (power cuts).
//!
//! Such an owner learns of the step in pieces: from hints, from repairs, and from later steps that built on it. It may keep a piece
//! while the other owners lose the whole step with their last second. So the step is synced to disk before a piece is passed on.
//! An owner notices that it has missed an intent because its coordinator numbers them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, OptionFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use super::{Consensus, calls};
use redynamo_base::id::NodeId;
use redynamo_base::timeouts::replication::SYNC_AFTER_GAP;
use redynamo_peer::{StepRequest, StepResponse};

/// The numbers of the intents that this node sends and receives, by peer.
#[derive(Default)]
pub(super) struct IntentSequenceNumbers {
    sent: Mutex<BTreeMap<NodeId, u64>>,
    received: Mutex<BTreeMap<NodeId, ReceivedIntents>>,
}

#[derive(Default)]
struct ReceivedIntents {
    next: u64,
    /// Keeps the intents and outcomes that wait behind a gap in order. Each of them holds a clone.
    queue: Arc<tokio::sync::Mutex<()>>,
}

impl IntentSequenceNumbers {
    /// Returns the number of the next intent for each peer. Send under this lock, so that intents leave in order.
    pub(super) fn lock_send_counters(&self) -> MutexGuard<'_, BTreeMap<NodeId, u64>> {
        self.sent.lock()
    }
}

/// Notes that an intent has arrived. If it follows a gap, returns a future that resolves once its coordinator has synced the missed
/// steps, or has failed to. An intent that `has_unfetched_values` is stored only after a transfer, and so leaves a gap itself.
pub(crate) fn delay_intent_after_sequence_gap(
    consensus: &Arc<Consensus>,
    from: NodeId,
    sequence_number: u64,
    has_unfetched_values: bool,
) -> Option<BoxFuture<'static, OwnedMutexGuard<()>>> {
    let mut all = consensus.intent_numbers.received.lock();
    let received = all.entry(from).or_default();
    // A coordinator that has restarted begins at 0, and its takeover has synced all earlier steps.
    let has_gap = sequence_number != 0 && sequence_number != received.next;
    received.next = if has_unfetched_values {
        0
    } else {
        sequence_number.wrapping_add(1)
    };
    if !has_gap && Arc::strong_count(&received.queue) == 1 {
        return None;
    }
    let queue = received.queue.clone();
    drop(all);
    let syncing = has_gap
        .then(|| calls::send_step_request(consensus, from, StepRequest::Sync { delay_ms: 0 }));
    let deadline = Instant::now() + SYNC_AFTER_GAP.of(consensus.core.timeout);
    let waiting = async move {
        let turn = queue.lock_owned().await;
        if let Some(syncing) = syncing {
            let _ = timeout_at(deadline, syncing).await;
        }
        turn
    };
    Some(waiting.boxed())
}

/// Has `nodes` sync what they have stored so far, and returns whether all did. They may `delay` that, to share one sync among many
/// steps. Nodes that have left the cluster are not asked.
pub(super) async fn try_sync_disks_on_nodes(
    consensus: &Arc<Consensus>,
    nodes: &[NodeId],
    delay: Duration,
) -> bool {
    let (view, deadline) = (
        consensus.core.view.load_full(),
        consensus.core.call_deadline(),
    );
    let delay_ms = delay.as_millis() as u64;
    let members = nodes.iter().filter(|it| view.nodes.contains_key(it));
    let asked = members.map(|node| {
        calls::send_step_request_with_deadline(
            consensus,
            *node,
            StepRequest::Sync { delay_ms },
            deadline,
        )
    });
    let answers = join_all(asked.collect::<Vec<_>>()).await;
    answers.iter().all(|it| matches!(it, StepResponse::Done))
}

impl Consensus {
    /// If intents of `from` wait behind a gap, returns a future that resolves after they are stored. A step's outcome must not
    /// overtake its intent: it would be ignored, and later patches would then lack their base.
    #[inline]
    pub fn wait_for_delayed_intents(
        &self,
        from: NodeId,
    ) -> Option<impl Future<Output = OwnedMutexGuard<()>> + use<>> {
        let all = self.intent_numbers.received.lock();
        let queue = &all.get(&from)?.queue;
        (Arc::strong_count(queue) > 1).then(|| queue.clone().lock_owned())
    }

    /// Syncs all that this node has stored so far, and returns whether that has succeeded.
    pub fn try_sync_disk(&self) -> impl Future<Output = bool> + use<> {
        calls::try_sync_commit_to_disk(self, self.replica.committer().last_submitted())
    }

    /// Syncs all that this node has stored so far. Call it before passing rows of steps to a replica that lacks them. A failure is
    /// not reported, because the rows are then better sent than lost.
    pub fn sync_disk_before_repair(&self) -> impl Future<Output = ()> + use<> {
        let last = self.replica.committer().last_submitted();
        let is_due = !self.core.view.load().is_sole_member_and_owner()
            && self.replica.committer().synced() < last;
        let syncing = is_due.then(|| calls::try_sync_commit_to_disk(self, last));
        OptionFuture::from(syncing).map(drop)
    }
}

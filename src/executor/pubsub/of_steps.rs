//! The messages and keyspace events of a step. They are published when the step commits, while its keys are still locked, so
//! subscribers receive them in the order of the writes.
//!
//! If they have subscribers, they also travel in the step's intent. A coordinator sends them before it reports the commit. So an
//! owner that learns of the commit only after a takeover cannot be sure that they were sent, and repeats them. They carry an id, by
//! which a receiver drops a second copy.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use bytes::BytesMut;

use super::Publisher;
use redynamo_base::id::NodeId;
use redynamo_base::wire::Wire;
use redynamo_model::intent::{Intent, IntentPart, put_pubsub_messages};
use redynamo_replication::shared::effects::{PendingEffects, PubSubBatch};
use redynamo_replication::shared::hooks::{StepPubSub, Subscribers};

/// The most messages and bytes that an intent carries. A step with more publishes them only from its coordinator.
const MAX_INTENT_MESSAGES: usize = 4_096;
const MAX_INTENT_MESSAGE_BYTES: usize = 256 << 10;
/// How many ids are remembered of each sender. Only the steps that were running when it failed can be repeated.
const MAX_IDS_PER_SENDER: usize = 4_096;

/// What a node remembers of steps with messages.
#[derive(Default)]
pub(super) struct StepMessageDedup {
    /// The intents that this process has received from their coordinator. Others were found on a disk, and may be long published.
    open: BTreeSet<IntentPart>,
    /// The steps that were delivered lately, by sender. Repeats are kept under `None`, where later traffic does not displace them.
    delivered: BTreeMap<Option<NodeId>, RecentIds>,
}

#[derive(Default)]
struct RecentIds {
    set: HashSet<u64>,
    order: VecDeque<u64>,
}

impl StepMessageDedup {
    /// Notes the arrival of a step's messages, and returns whether it is the first.
    pub(super) fn record_if_new(&mut self, from: Option<NodeId>, step_id: u64) -> bool {
        let is_new = self.delivered.values().all(|it| !it.set.contains(&step_id));
        let recent = self.delivered.entry(from).or_default();
        if recent.set.insert(step_id) {
            recent.order.push_back(step_id);
        }
        if recent.order.len() > MAX_IDS_PER_SENDER
            && let Some(oldest) = recent.order.pop_front()
        {
            recent.set.remove(&oldest);
        }
        is_new
    }
}

impl StepPubSub for Publisher {
    fn take_messages_for_intent(
        &self,
        effects: &mut [PendingEffects],
        replies: &mut BytesMut,
        new_id: &dyn Fn() -> u64,
    ) -> PubSubBatch {
        let count: usize = effects
            .iter()
            .map(|it| it.events.len() + it.news.len())
            .sum();
        let mut batch = PubSubBatch::default();
        if count == 0 || count > MAX_INTENT_MESSAGES {
            return batch;
        }
        for effects in effects {
            for event in effects.events.drain(..) {
                self.append_event_messages(event, &mut batch.news);
            }
            batch.news.append(&mut effects.news);
        }
        let sizes = batch.news.iter().map(|it| it.weight());
        if sizes.sum::<usize>() <= MAX_INTENT_MESSAGE_BYTES
            && batch.news.iter().any(|it| self.subscriber_count(it) > 0)
        {
            batch.step = Some(new_id());
            put_pubsub_messages(replies, &batch.to_bytes());
        }
        batch
    }

    fn on_intent_stored_or_removed(&self, intent: &Intent, is_unresolved: bool) {
        if intent.has_pubsub_messages() {
            let open = &mut self.steps.lock().open;
            if is_unresolved {
                open.insert(intent.id);
            } else {
                open.remove(&intent.id);
            }
        }
    }

    fn republish_intent_messages(&self, intent: &Intent) {
        let is_open = self.steps.lock().open.remove(&intent.id);
        if let (true, (Some(messages), _)) = (is_open, intent.pubsub_messages_and_replies())
            && let Ok(mut batch) = PubSubBatch::from_bytes(messages)
        {
            batch.is_repeat = true;
            self.publish_batch(&batch);
        }
    }
}

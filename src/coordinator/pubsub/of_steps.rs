//! The messages and keyspace events of a step. They are published when the step commits, while its keys are still locked, so
//! subscribers receive them in the order of the writes.
//!
//! If they have subscribers, they also travel in the step's intent. A coordinator sends them before it reports the commit. So an
//! owner that learns of the commit only after a takeover cannot be sure that they were sent, and repeats them. They carry an id, by
//! which a receiver drops a second copy.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use bytes::BytesMut;

use super::Publisher;
use crate::base::id::NodeId;
use crate::base::wire::Wire;
use crate::cluster::NUMBERED_MESSAGES;
use crate::model::intent::{Intent, Part, put_messages};
use crate::replication::shared::effects::{MessageBatch, PendingEffects};
use crate::replication::shared::hooks::{StepMessages, Subscribers};

/// The most messages and bytes that an intent carries. A step with more publishes them only from its coordinator.
const MAX_INTENT_MESSAGES: usize = 4_096;
const MAX_INTENT_MESSAGE_BYTES: usize = 256 << 10;
/// How many ids are remembered of each sender. Only the steps that were running when it failed can be repeated.
const MAX_IDS_PER_SENDER: usize = 4_096;

/// What a node remembers of steps with messages.
#[derive(Default)]
pub(super) struct StepsWithMessages {
    /// The intents that this process has received from their coordinator. Others were found on a disk, and may be long published.
    open: BTreeSet<Part>,
    /// The steps that were delivered lately, by sender. Repeats are kept under `None`, where later traffic does not displace them.
    delivered: BTreeMap<Option<NodeId>, RecentIds>,
}

#[derive(Default)]
struct RecentIds {
    set: HashSet<u64>,
    order: VecDeque<u64>,
}

impl StepsWithMessages {
    /// Notes the arrival of a step's messages, and returns whether it is the first.
    pub(super) fn record_if_new(&mut self, from: Option<NodeId>, id: u64) -> bool {
        let is_new = self.delivered.values().all(|it| !it.set.contains(&id));
        let recent = self.delivered.entry(from).or_default();
        if recent.set.insert(id) {
            recent.order.push_back(id);
        }
        if recent.order.len() > MAX_IDS_PER_SENDER
            && let Some(oldest) = recent.order.pop_front()
        {
            recent.set.remove(&oldest);
        }
        is_new
    }
}

impl StepMessages for Publisher {
    fn take_for_step(
        &self,
        noted: &mut [PendingEffects],
        replies: &mut BytesMut,
        new_id: &dyn Fn() -> u64,
    ) -> MessageBatch {
        let count: usize = noted.iter().map(|it| it.events.len() + it.news.len()).sum();
        let mut batch = MessageBatch::default();
        if count == 0 || count > MAX_INTENT_MESSAGES {
            return batch;
        }
        for noted in noted {
            for event in noted.events.drain(..) {
                self.append_event_messages(event, &mut batch.news);
            }
            batch.news.append(&mut noted.news);
        }
        let sizes = batch.news.iter().map(|it| it.weight());
        if sizes.sum::<usize>() <= MAX_INTENT_MESSAGE_BYTES
            && self.core.view().load().all_support(NUMBERED_MESSAGES)
            && batch.news.iter().any(|it| self.receivers(it) > 0)
        {
            batch.step = Some(new_id());
            put_messages(replies, &batch.to_bytes());
        }
        batch
    }

    fn note_intent(&self, intent: &Intent, is_open: bool) {
        if intent.has_messages() {
            let open = &mut self.steps.lock().open;
            if is_open {
                open.insert(intent.id);
            } else {
                open.remove(&intent.id);
            }
        }
    }

    fn repeat_messages(&self, intent: &Intent) {
        let is_open = self.steps.lock().open.remove(&intent.id);
        if let (true, (Some(messages), _)) = (is_open, intent.messages_and_replies())
            && let Ok(mut batch) = MessageBatch::from_bytes(messages)
        {
            batch.is_repeat = true;
            self.publish_batch(&batch);
        }
    }
}

//! What replication needs of the features above it. [`Executor`](redynamo_executor::Coordinator) supplies them.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;

use super::effects::{PendingEffects, PubSubBatch, ScriptMonitorLines};
use crate::{StartedCommand, Task};
use redynamo_base::id::{Db, Region};
use redynamo_commands::Call;
use redynamo_commands::core::caching::WriterId;
use redynamo_commands::core::call_counts::ScriptCalls;
use redynamo_commands::core::errors::Answer;
use redynamo_commands::core::questions::Questions;
use redynamo_commands::events::{self, Classes, Event};
use redynamo_commands::node::pubsub::News;
use redynamo_lua::ScriptLog;
use redynamo_model::intent::Intent;
use redynamo_model::{Draft, Fault, View};

#[derive(Clone)]
pub struct Hooks {
    pub scripts: Arc<dyn ScriptRunner>,
    pub publisher: Arc<dyn Subscribers>,
    pub waiters: Arc<dyn BlockedClients>,
    pub caches: Arc<dyn ClientCaches>,
}

pub trait ScriptRunner: Send + Sync {
    /// Runs a call of [`.EVAL`](super::script_call) over `draft`.
    fn run(&self, call: &Call, draft: &mut Draft, context: ScriptContext) -> Answer;
}

/// Where a running script leaves its effects, and whom it asks.
pub struct ScriptContext<'a> {
    /// Called after each successful command on data.
    pub note: &'a mut dyn FnMut(&Call, &mut Draft),
    pub news: &'a mut Vec<News>,
    pub monitored: &'a mut ScriptMonitorLines,
    pub log: &'a mut ScriptLog,
    pub calls: &'a mut ScriptCalls,
    pub questions: Option<&'a dyn Questions>,
    pub rows: ScriptRows<'a>,
}

/// Where the rows of a script come from.
#[derive(Clone, Copy)]
pub enum ScriptRows<'a> {
    /// From this node, whose regions the script holds.
    Local,
    /// Likewise, but a region counts only if this node has its term. The rows of any other may be outdated or absent.
    InRound {
        has_term: &'a dyn Fn(Region) -> bool,
    },
    /// From their coordinators, so that the script holds no region here. `TIME` gives `time_ms` in each evaluation.
    Fetched { time_ms: u64 },
}

/// The subscribers and monitors of all nodes.
pub trait Subscribers: StepPubSub + Send + Sync {
    fn enabled_event_classes(&self) -> Classes;

    /// Publishes a change's events, messages and `MONITOR` lines, and counts its expired keys and the calls of its scripts.
    fn publish_effects(&self, effects: PendingEffects);

    fn publish_keyspace_events(&self, events: Vec<Event>);

    /// Returns how many subscribers of all nodes a message would reach.
    fn subscriber_count(&self, message: &News) -> usize;

    /// Sends messages to the subscribers of all nodes without waiting. Returns the number of local receivers.
    fn publish_batch(&self, batch: &PubSubBatch) -> usize;
}

/// Lets the messages of a step travel in its intent, so that they survive its coordinator.
pub trait StepPubSub {
    /// Takes the messages and events out of `effects`, unless they are very many. Adds them to `replies`, which must still be
    /// empty, if they should survive this node. `new_id` returns a number that is unique in the cluster.
    fn take_messages_for_intent(
        &self,
        effects: &mut [PendingEffects],
        replies: &mut BytesMut,
        new_id: &dyn Fn() -> u64,
    ) -> PubSubBatch;

    /// Notes that this node has stored an intent on its coordinator's request (`is_stored`), or has removed it.
    fn on_intent_stored_or_removed(&self, intent: &Intent, is_stored: bool);

    /// Publishes the messages of a committed step whose coordinator or runner may have failed before it did so.
    fn republish_intent_messages(&self, intent: &Intent);
}

impl dyn Subscribers {
    /// Deletes the expired keys and fields that a step encountered in the selected regions, and records their events.
    pub(crate) fn delete_accessed_expired_keys(
        &self,
        draft: &mut Draft,
        effects: &mut PendingEffects,
        region_filter: impl Fn(Region) -> bool,
    ) -> Result<(), Fault> {
        for head in draft.head_keys_with_expired_data(region_filter) {
            draft.editor().set_savepoint();
            draft.delete_expired_data_of_key(head)?;
            if self.enabled_event_classes().any() {
                effects.events.extend(events::of_reaping(draft));
            }
        }
        effects.expired = draft.count_overwritten_expired_keys();
        Ok(())
    }

    /// Returns the `keymiss` events of a read, or of a batch of reads, if they are enabled.
    #[inline]
    pub(crate) fn key_miss_events(&self, task: &Task, view: &mut View) -> Vec<Event> {
        if !self.enabled_event_classes().has_misses() {
            return Vec::new();
        }
        let misses = task.calls().map(|(_, call)| events::of_misses(&call, view));
        misses.flatten().collect()
    }

    /// Publishes one keyspace event of the generic class.
    pub fn publish_generic_keyspace_event(&self, db: Db, name: &'static str, key: &Bytes) {
        if self.enabled_event_classes().any() {
            let name = Bytes::from_static(name.as_bytes());
            self.publish_keyspace_events(vec![Event::new(Classes::GENERIC, name, db, key)]);
        }
    }
}

/// The clients that are blocked on keys that this node coordinates.
///
/// `is_blocking` says that the write is itself a blocking command. It then skips the keys whose clients another task is already
/// waking, since that task may be waiting for this very command.
pub trait BlockedClients: Send + Sync {
    fn has_blocked_clients(&self) -> bool;

    /// Returns whether a client is blocked on a key.
    fn is_awaited(&self, db: Db, key: &Bytes) -> bool;

    /// Delays a write's reply until the clients that are blocked on `ready_keys` are served.
    fn delay_reply_for_blocked_clients(
        self: Arc<Self>,
        ready_keys: ReadyKeys,
        is_blocking: bool,
        started: StartedCommand,
    ) -> StartedCommand;

    /// Wakes the clients whose keys have changed without a wake-up, as by a flush.
    fn recheck_blocked_keys(self: Arc<Self>) -> BoxFuture<'static, ()>;
}

/// The keys that may have gained data for blocked clients.
pub enum ReadyKeys {
    /// The keys with these head rows, whose clients are served in this order.
    Heads(Vec<Bytes>),
    AllIn(Region),
}

/// The caches of the clients that use `CLIENT TRACKING`.
pub trait ClientCaches: Send + Sync {
    fn invalidate_all(&self);

    /// Notes that the outcome of a client's write is unknown, so that `NOLOOP` does not hide its invalidation.
    fn note_write_with_unknown_outcome(&self, writer: WriterId);
}

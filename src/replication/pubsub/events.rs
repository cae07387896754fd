//! Keyspace events. The coordinator of a change publishes them to the subscribers of all nodes.
//!
//! A step's events are published after it commits, and an unfenced write's once it is applied in local memory. So events are also
//! published for an unfenced write that is later withdrawn because of a conflict.

use std::sync::atomic::Ordering;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::MutexGuard;

use super::Publisher;
use super::monitors::ScriptLines;
use super::publish::MessageBatch;
use crate::base::id::{Db, Region};
use crate::base::timeouts::replication::PUBLISH_TURN;
use crate::commands::events::{self, Classes, Event};
use crate::commands::node::pubsub::News;
use crate::metrics;
use crate::model::{Draft, Fault, View};
use crate::replication::Task;
use crate::replication::scripts::transaction;

/// The number of messages at which a series of events is sent on, which bounds the size of a request.
const EVENTS_AT_ONCE: usize = 64;

/// The events and messages to publish once a change is in memory.
#[derive(Default)]
pub(in crate::replication) struct Noted {
    pub(crate) events: Vec<Event>,
    pub(crate) news: Vec<News>,
    pub(crate) monitored: ScriptLines,
    /// The number of expired keys that the write replaced before background expiry could count them.
    pub(crate) expired: usize,
    /// `WATCH` compares key digests, so a write without a visible effect applies an offset that cancels its change to the digest.
    /// These are the offsets applied, by head row, so that they can be undone if the write is discarded.
    pub(crate) offsets: Vec<(Bytes, u128)>,
}

impl Publisher {
    /// Deletes the expired keys and fields that a step encountered in the selected regions, and records their events.
    pub(in crate::replication) fn reap_met(
        &self,
        draft: &mut Draft,
        noted: &mut Noted,
        is_meant: impl Fn(Region) -> bool,
    ) -> Result<(), Fault> {
        for head in draft.expired_keys(is_meant) {
            draft.editor().save();
            draft.reap_all(head)?;
            if self.classes().any() {
                noted.events.extend(events::of_reaping(draft));
            }
        }
        noted.expired = draft.outlived();
        Ok(())
    }

    /// Publishes a change's events, messages and `MONITOR` lines, and counts its expired keys.
    pub(in crate::replication) fn publish_noted(&self, noted: Noted) {
        if noted.expired > 0 {
            metrics::EXPIRED_KEYS.add(noted.expired as u64);
        }
        if !noted.monitored.lines.is_empty() {
            self.show(&noted.monitored.lines);
        }
        self.notify(noted.events);
        noted
            .news
            .into_iter()
            .for_each(|news| _ = self.publish(news));
    }

    /// Returns the right to publish next, if `noted` has something to publish. A write on a single node takes it under its locks,
    /// and keeps it until it has published, so that another thread's later write cannot overtake it. The wait is limited, because
    /// a long command may need the caller's locks while it has the turn.
    #[inline]
    pub(in crate::replication) fn take_turn(&self, noted: &Noted) -> Option<MutexGuard<'_, ()>> {
        let is_needed = !noted.events.is_empty() || !noted.news.is_empty();
        is_needed.then(|| self.turn.try_lock_for(PUBLISH_TURN))?
    }

    /// Returns the `keymiss` events of a read, or of a batch of reads, if they are enabled.
    #[inline]
    pub(in crate::replication) fn misses_of(&self, task: &Task, view: &mut View) -> Vec<Event> {
        if !self.classes().has_misses() {
            return Vec::new();
        }
        let calls = transaction::calls_of(task);
        let misses = calls.iter().map(|(_, call)| events::of_misses(call, view));
        misses.flatten().collect()
    }

    #[inline]
    pub(crate) fn notify(&self, noted: impl IntoIterator<Item = Event>) {
        let mut batch = MessageBatch::default();
        for event in noted {
            self.add_messages_of(event, &mut batch.news);
            if batch.news.len() >= EVENTS_AT_ONCE {
                self.publish_batch(&std::mem::take(&mut batch));
            }
        }
        if !batch.news.is_empty() {
            self.publish_batch(&batch);
        }
    }

    /// Appends an event's message for each channel that is enabled.
    pub(super) fn add_messages_of(&self, event: Event, messages: &mut Vec<News>) {
        let classes = self.classes();
        if !classes.has(event.class) {
            return;
        }
        let (db, name, key, fields) = (event.db, &event.name, &event.key, &event.fields);
        let mut send = |kind: &str, of: &[u8], message| {
            messages.push(News {
                shard: false,
                channel: channel(kind, db, of),
                message,
            });
        };
        if classes.has(Classes::KEYSPACE) {
            send("keyspace", key, name.clone());
        }
        if classes.has(Classes::KEYEVENT) {
            send("keyevent", name, key.clone());
        }
        if !classes.has_subkeys() || fields.is_empty() {
            return;
        }
        let mut publish = |class, kind: &str, of: &[&[u8]], message: &[&[u8]]| {
            if classes.has(class) {
                send(kind, &of.concat(), message.concat().into());
            }
        };
        let counted = |text: &[u8]| [format!("{}:", text.len()).as_bytes(), text].concat();
        let list = Vec::from_iter(fields.iter().map(|field| counted(field))).join(&b',');
        publish(
            Classes::SUBKEYSPACE,
            "subkeyspace",
            &[key],
            &[name, b"|", &list],
        );
        publish(
            Classes::SUBKEYEVENT,
            "subkeyevent",
            &[name],
            &[&counted(key), b"|", &list],
        );
        // A newline separates key and field in the channel name, so a key with a newline would be ambiguous.
        if !key.contains(&b'\n') {
            for field in fields {
                publish(
                    Classes::SUBKEYSPACE_ITEM,
                    "subkeyspaceitem",
                    &[key, b"\n", field],
                    &[name],
                );
            }
        }
        publish(
            Classes::SUBKEYSPACE_EVENT,
            "subkeyspaceevent",
            &[name, b"|", key],
            &[&list],
        );
    }

    /// Publishes the keyspace event that the client's command declares for `key`. Used when the command was carried out as a
    /// series of internal commands.
    pub(in crate::replication) fn notify_own(&self, task: &Task, key: &Bytes) {
        if self.classes().any() {
            self.notify([events::own(task.spec, task.db, key)]);
        }
    }

    /// Publishes one keyspace event of the generic class.
    pub(crate) fn notify_generic(&self, db: Db, name: &'static str, key: &Bytes) {
        if self.classes().any() {
            let name = Bytes::from_static(name.as_bytes());
            self.notify([Event::new(Classes::GENERIC, name, db, key)]);
        }
    }

    pub(crate) fn set_classes(&self, classes: Classes) {
        self.classes.store(classes.0, Ordering::Relaxed);
    }

    pub(crate) fn classes(&self) -> Classes {
        Classes(self.classes.load(Ordering::Relaxed))
    }
}

fn channel(kind: &str, db: Db, of: &[u8]) -> Bytes {
    let mut name = BytesMut::with_capacity(kind.len() + of.len() + 10);
    name.put_slice(format!("__{kind}@{}__:", db.0).as_bytes());
    name.put_slice(of);
    name.freeze()
}

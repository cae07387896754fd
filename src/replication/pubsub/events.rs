//! Keyspace events, published by the node that coordinates the change: to the subscribers of all
//! nodes, as any message is.
//!
//! A step's events are sent once it has committed, and an unfenced write's when it is in this node's memory. One that is
//! withdrawn later, because another coordinator wrote beside it, has been told of all the same.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{BufMut, Bytes, BytesMut};

use super::monitors::ScriptLines;
use crate::base::id::{Db, Region};
use crate::commands::events::{self, Classes, Event};
use crate::commands::node::pubsub::News;
use crate::metrics;
use crate::model::{Draft, Fault};
use crate::replication::{Coordinator, Task};

/// Which events are published.
#[derive(Default)]
pub struct Notified(AtomicU32);

impl Notified {
    /// Sets the classes of events to publish.
    pub fn set(&self, classes: Classes) {
        self.0.store(classes.0, Ordering::Relaxed);
    }

    /// The classes of events that are published.
    pub fn classes(&self) -> Classes {
        Classes(self.0.load(Ordering::Relaxed))
    }
}

/// The events and messages to publish once a change is in memory.
#[derive(Default)]
pub(in crate::replication) struct Noted {
    pub events: Vec<Event>,
    pub news: Vec<News>,
    pub monitored: ScriptLines,
    /// How many expired keys the write replaced before the reaper could delete and count them.
    pub expired: usize,
    /// What it added to the digests of watched keys that it wrote without a change.
    pub offsets: Vec<(Bytes, u128)>,
}

impl Coordinator {
    /// Has `reap` delete what has ended of a key, or of its fields, tells the other owners of that, and subscribers.
    pub fn reap_key(
        &self,
        region: Region,
        now: u64,
        reap: impl FnOnce(&mut Draft) -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        let told = self.notified.classes().any();
        let mut noted = Noted::default();
        let reap = |draft: &mut Draft| {
            if told {
                draft.save();
            }
            reap(draft)?;
            noted.expired = draft.outlived();
            noted.events = events::of_reaping(draft);
            Ok::<(), Fault>(())
        };
        self.replica
            .update(region, now, reap, Some(|delta, _| self.replicate(delta)))?;
        self.tell_of(noted);
        Ok(())
    }

    /// Deletes the expired keys and fields that a step has met in some regions, and notes their events.
    pub(in crate::replication) fn reap_met(
        &self,
        draft: &mut Draft,
        noted: &mut Noted,
        is_meant: impl Fn(Region) -> bool,
    ) -> Result<(), Fault> {
        for head in draft.expired_keys(is_meant) {
            draft.save();
            draft.reap_all(head)?;
            if self.notified.classes().any() {
                noted.events.extend(events::of_reaping(draft));
            }
        }
        noted.expired = draft.outlived();
        Ok(())
    }

    /// Counts and publishes what a change has to tell of.
    pub(in crate::replication) fn tell_of(&self, noted: Noted) {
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

    /// Publishes keyspace events.
    pub fn notify(&self, noted: impl IntoIterator<Item = Event>) {
        let classes = self.notified.classes();
        for Event {
            class,
            name,
            db,
            key,
            fields,
        } in noted
        {
            if !classes.has(class) {
                continue;
            }
            if classes.has(Classes::KEYSPACE) {
                let channel = channel("keyspace", db, &key);
                self.publish(News {
                    shard: false,
                    channel,
                    message: name.clone(),
                });
            }
            if classes.has(Classes::KEYEVENT) {
                let channel = channel("keyevent", db, &name);
                self.publish(News {
                    shard: false,
                    channel,
                    message: key.clone(),
                });
            }
            if classes.has_subkeys() && !fields.is_empty() {
                self.notify_subkeys(classes, db, (&name, &key), &fields);
            }
        }
    }

    /// Publishes an event with its fields.
    fn notify_subkeys(
        &self,
        classes: Classes,
        db: Db,
        (name, key): (&[u8], &[u8]),
        fields: &[Bytes],
    ) {
        let publish = |class, kind: &str, of: &[&[u8]], message: &[&[u8]]| {
            if classes.has(class) {
                self.publish(News {
                    shard: false,
                    channel: channel(kind, db, &of.concat()),
                    message: message.concat().into(),
                });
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
        // A subscriber could not tell where such a key ends.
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

    /// Publishes that a command has written a key, whose work was done by commands between nodes.
    pub(in crate::replication) fn notify_own(&self, task: &Task, key: &Bytes) {
        if self.notified.classes().any() {
            self.notify([events::own(task.spec, task.db, key)]);
        }
    }

    /// Publishes one keyspace event.
    pub fn notify_one(&self, db: Db, class: Classes, name: &'static str, key: &Bytes) {
        if self.notified.classes().any() {
            let name = Bytes::from_static(name.as_bytes());
            self.notify([Event::new(class, name, db, key)]);
        }
    }
}

fn channel(kind: &str, db: Db, of: &[u8]) -> Bytes {
    let mut name = BytesMut::with_capacity(kind.len() + of.len() + 10);
    name.put_slice(format!("__{kind}@{}__:", db.0).as_bytes());
    name.put_slice(of);
    name.freeze()
}

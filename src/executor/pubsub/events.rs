//! Keyspace events. The coordinator of a change publishes them to the subscribers of all nodes.
//!
//! A step's events are published after it commits, and an unfenced write's once it is applied in local memory. So events are also
//! published for an unfenced write that is later withdrawn because of a conflict.

use std::sync::atomic::Ordering;

use bytes::{BufMut, Bytes, BytesMut};

use super::Publisher;
use redynamo_base::id::Db;
use redynamo_commands::events::{Classes, Event};
use redynamo_commands::node::pubsub::News;
use redynamo_replication::shared::hooks::Subscribers;

impl Publisher {
    /// Appends an event's message for each channel that is enabled.
    pub(super) fn append_event_messages(&self, event: Event, messages: &mut Vec<News>) {
        let classes = self.enabled_event_classes();
        if !classes.has(event.class) {
            return;
        }
        let (db, name, key, fields) = (event.db, &event.name, &event.key, &event.fields);
        let mut send = |kind: &str, of: &[u8], message| {
            messages.push(News {
                shard: false,
                channel: event_channel_name(kind, db, of),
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
        let join = |parts: &[&[u8]]| Bytes::from(parts.concat());
        let counted = |text: &[u8]| [format!("{}:", text.len()).as_bytes(), text].concat();
        let list = Vec::from_iter(fields.iter().map(|field| counted(field))).join(&b',');
        if classes.has(Classes::SUBKEYSPACE) {
            send("subkeyspace", key, join(&[name, b"|", &list]));
        }
        if classes.has(Classes::SUBKEYEVENT) {
            send("subkeyevent", name, join(&[&counted(key), b"|", &list]));
        }
        // A newline separates key and field in the channel name, so a key with a newline would be ambiguous.
        if classes.has(Classes::SUBKEYSPACE_ITEM) && !key.contains(&b'\n') {
            for field in fields {
                send("subkeyspaceitem", &join(&[key, b"\n", field]), name.clone());
            }
        }
        if classes.has(Classes::SUBKEYSPACE_EVENT) {
            send("subkeyspaceevent", &join(&[name, b"|", key]), list.into());
        }
    }

    pub fn set_event_classes(&self, classes: Classes) {
        self.classes.store(classes.0, Ordering::Relaxed);
    }
}

fn event_channel_name(kind: &str, db: Db, key_or_event: &[u8]) -> Bytes {
    let mut name = BytesMut::with_capacity(kind.len() + key_or_event.len() + 10);
    name.put_slice(format!("__{kind}@{}__:", db.0).as_bytes());
    name.put_slice(key_or_event);
    name.freeze()
}

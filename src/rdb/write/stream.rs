//! Encodes a stream as RDB: entries in listpacks, then counters and consumer groups. An entry id is a `u128` with the
//! milliseconds in its upper half.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};

use super::listpack::Listpack;
use super::{EncodedValue, RdbVersion, put_length, put_string};
use redynamo_base::sort::IndirectSort;
use redynamo_base::type_settings::IdempotencyWindow;

/// The encoding of streams before Redis 7.
pub const STREAM_WITHOUT_COUNTERS: u8 = 15;
const STREAM_WITH_COUNTERS: u8 = 19;
const STREAM_WITH_ACTIVITY: u8 = 21;
const STREAM_OF_REDIS_8: u8 = 27;

/// The size limits of a stream node, equal to Redis' defaults.
const NODE_ENTRIES: i64 = 100;
const NODE_BYTES: usize = 4096;
/// Flags an entry that has the same field names as its node's master entry.
const SAME_FIELDS: i64 = 2;

#[derive(Debug, Default)]
pub struct StreamState {
    /// The last generated entry id.
    pub last: u128,
    /// The highest id that was deleted.
    pub deleted: u128,
    /// How many entries were ever added.
    pub added: u64,
    pub groups: BTreeMap<Bytes, GroupState>,
    /// The retention limits for the messages of idempotent producers.
    pub window: IdempotencyWindow,
    /// The entry id and idempotency id of each producer's messages.
    pub producers: BTreeMap<Bytes, BTreeSet<(u128, Bytes)>>,
    /// The number of idempotent messages ever added, and the number of duplicates.
    pub message_totals: [u64; 2],
}

#[derive(Debug, Default)]
pub struct GroupState {
    /// The last id that was delivered.
    pub last: u128,
    /// The number of entries that the group has read, if known.
    pub read: Option<u64>,
    pub consumers: BTreeMap<Bytes, ConsumerState>,
    /// The pending entries that `XNACK` has released from their consumers, in the order of release.
    pub released: Vec<Delivery>,
}

#[derive(Debug, Default)]
pub struct ConsumerState {
    /// The time of the consumer's last read attempt.
    pub seen_ms: u64,
    /// The time of the consumer's last successful read.
    pub active_ms: Option<u64>,
    /// The entries that the consumer has not acknowledged.
    pub pending: Vec<Delivery>,
}

/// An entry that was delivered and not acknowledged.
#[derive(Debug)]
pub struct Delivery {
    pub id: u128,
    /// The time of the last delivery.
    pub at_ms: u64,
    /// The number of deliveries.
    pub count: u64,
}

/// Encodes a stream, entry by entry.
#[derive(Debug, Default)]
pub struct StreamWriter {
    newest: RdbVersion,
    has_legacy_listpack: bool,
    body: Vec<u8>,
    nodes: u64,
    open: Option<Node>,
    length: u64,
    first: Option<u128>,
    last: u128,
}

/// A block of stream entries, encoded relative to the id and field names of its first entry.
#[derive(Debug)]
struct Node {
    id: u128,
    names: Vec<Bytes>,
    count: i64,
    entries: Listpack,
}

impl StreamWriter {
    /// Creates a writer that omits data which version `newest` does not support.
    pub fn new(newest: RdbVersion) -> StreamWriter {
        StreamWriter {
            newest,
            ..StreamWriter::default()
        }
    }

    /// Adds an entry with a higher id than all before it. Names and values alternate in `fields`.
    pub fn entry(&mut self, id: u128, fields: &[Bytes]) {
        let size: usize = fields.iter().map(Bytes::len).sum();
        let is_full =
            |node: &Node| node.count >= NODE_ENTRIES || node.entries.bytes() + size >= NODE_BYTES;
        if self.open.as_ref().is_some_and(is_full) {
            self.close_node();
        }
        let node = self.open.get_or_insert_with(|| Node {
            id,
            names: fields.iter().step_by(2).cloned().collect(),
            count: 0,
            entries: Listpack::new(self.newest),
        });
        node.add(id, fields);
        self.first.get_or_insert(id);
        self.last = id;
        self.length += 1;
    }

    fn close_node(&mut self) {
        let Some(node) = self.open.take() else { return };
        let mut header = Listpack::new(self.newest);
        let deleted = 0;
        [node.count, deleted, node.names.len() as i64]
            .into_iter()
            .for_each(|number| header.integer(number));
        node.names.iter().for_each(|name| header.string(name));
        header.integer(0);
        put_string(&mut self.body, &node.id.to_be_bytes());
        header.put_with(&node.entries, &mut self.body);
        self.nodes += 1;
        self.has_legacy_listpack |= header.is_legacy || node.entries.is_legacy;
    }

    pub fn finish(mut self, mut state: StreamState) -> EncodedValue {
        self.close_node();
        // Before Redis 8.8, the RDB format requires a consumer for every pending entry. So assign the entries that `XNACK`
        // released to a consumer with an empty name.
        for group in state.groups.values_mut() {
            if self.newest != RdbVersion::Redis88 && !group.released.is_empty() {
                let nameless = group.consumers.entry(Bytes::new()).or_default();
                nameless.pending.append(&mut group.released);
            }
        }
        let mut consumers = state.groups.values().flat_map(|it| it.consumers.values());
        // Redis defaults a consumer's active time to its seen time, so the newer encoding is needed only if they differ.
        let has_activity = consumers.any(|consumer| consumer.active_ms != Some(consumer.seen_ms));
        let (encoding, version) = match self.newest {
            RdbVersion::Redis5 => (STREAM_WITHOUT_COUNTERS, RdbVersion::Redis5),
            RdbVersion::Redis88 => (STREAM_OF_REDIS_8, RdbVersion::Redis88),
            _ if has_activity && self.newest >= RdbVersion::Redis72 => {
                (STREAM_WITH_ACTIVITY, RdbVersion::Redis72)
            }
            _ => (STREAM_WITH_COUNTERS, RdbVersion::Redis7),
        };
        let added = state.added.max(self.length);
        let out = &mut self.body;
        put_length(out, self.length);
        put_id(out, state.last.max(self.last));
        if version >= RdbVersion::Redis7 {
            put_id(out, self.first.unwrap_or(0));
            put_id(out, state.deleted);
            put_length(out, added);
        }
        put_length(out, state.groups.len() as u64);
        for (name, group) in &state.groups {
            put_string(out, name);
            put_id(out, group.last);
            if version >= RdbVersion::Redis7 {
                put_length(out, group.read.map_or(u64::MAX, |read| read.min(added)));
            }
            put_deliveries(out, group, version);
        }
        if version == RdbVersion::Redis88 {
            put_producers(out, &state);
        }
        let mut value = EncodedValue::new(encoding, version, self.nodes, self.body.into());
        value.has_legacy_listpack = self.has_legacy_listpack;
        value
    }
}

impl Node {
    fn add(&mut self, id: u128, fields: &[Bytes]) {
        let same = self.names.iter().eq(fields.iter().step_by(2));
        let pairs = fields.len() as i64 / 2;
        self.entries.integer(if same { SAME_FIELDS } else { 0 });
        for (own, first) in halves(id).into_iter().zip(halves(self.id)) {
            self.entries.integer(own.wrapping_sub(first).cast_signed());
        }
        // Omit the field names if they equal the master entry's. Either form ends with the entry's listpack item count.
        if same {
            for value in fields.iter().skip(1).step_by(2) {
                self.entries.string(value);
            }
            self.entries.integer(3 + pairs);
        } else {
            self.entries.integer(pairs);
            fields.iter().for_each(|item| self.entries.string(item));
            self.entries.integer(4 + 2 * pairs);
        }
        self.count += 1;
    }
}

/// Encodes the group's pending entries, then each consumer with its pending ids.
fn put_deliveries(out: &mut Vec<u8>, group: &GroupState, version: RdbVersion) {
    let owned = group.consumers.values().flat_map(|it| &it.pending);
    let mut pending: Vec<&Delivery> = owned.chain(&group.released).collect();
    pending.sort_indirect_by_key(|delivery| delivery.id);
    put_length(out, pending.len() as u64);
    for delivery in pending {
        out.put_u128(delivery.id);
        out.put_u64_le(delivery.at_ms);
        put_length(out, delivery.count);
    }
    put_length(out, group.consumers.len() as u64);
    for (name, consumer) in &group.consumers {
        put_string(out, name);
        out.put_u64_le(consumer.seen_ms);
        if version >= RdbVersion::Redis72 {
            out.put_i64_le(consumer.active_ms.map_or(-1, u64::cast_signed));
        }
        put_delivery_ids(out, &consumer.pending);
    }
    if version == RdbVersion::Redis88 {
        put_delivery_ids(out, &group.released);
    }
}

fn put_delivery_ids(out: &mut Vec<u8>, deliveries: &[Delivery]) {
    put_length(out, deliveries.len() as u64);
    deliveries.iter().for_each(|it| out.put_u128(it.id));
}

fn put_producers(out: &mut Vec<u8>, state: &StreamState) {
    put_length(out, state.window.seconds);
    put_length(out, state.window.size);
    put_length(out, state.producers.len() as u64);
    for (producer, messages) in &state.producers {
        // After a network partition heals, a producer may have more deduplication records than the stream allows. Omit the
        // oldest.
        let surplus = messages.len().saturating_sub(state.window.size as usize);
        put_string(out, producer);
        put_length(out, (messages.len() - surplus) as u64);
        for (id, name) in messages.iter().skip(surplus) {
            put_string(out, name);
            put_id(out, *id);
        }
    }
    for total in state.message_totals {
        put_length(out, total);
    }
}

fn halves(id: u128) -> [u64; 2] {
    [(id >> 64) as u64, id as u64]
}

fn put_id(out: &mut Vec<u8>, id: u128) {
    halves(id)
        .into_iter()
        .for_each(|half| put_length(out, half));
}

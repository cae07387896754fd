//! The tracking table: which clients of this node may have cached which keys. As in Redis, it ignores databases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::queue::{Invalidation, InvalidationQueue};
use redynamo_base::invariant::check;
use redynamo_base::memory::HEADROOM;
use redynamo_commands::core::caching::{TrackingMode, TrackingOptions, WriterId};
use redynamo_commands::core::facts::TrackingFacts;
use redynamo_peer::ChangedKeys;

/// The number of hash buckets for which the time of the last change is kept.
const BUCKETS: usize = 1 << 14;
/// The memory overhead of a table entry.
const ENTRY_BYTES: usize = 128;
/// Tracked keys may use at most `maxmemory` divided by this.
const MEMORY_DIVISOR: usize = 16;

/// Which invalidations are delayed until a client's replies have been sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvalidationDelay {
    /// Delay no invalidations, because all replies have been sent.
    Nothing,
    /// Delay only the invalidations caused by the client's own writes. Used during a blocking command, which may wait too long
    /// for all invalidations to be held back.
    OwnChanges,
    /// Delay all invalidations. Otherwise one could overtake an unsent reply that contains the old value, which the client would
    /// then cache.
    Everything,
}

/// The tracking clients of a node, by their ids, and their keys.
#[derive(Default)]
pub struct TrackingTable(Mutex<Table>);

#[derive(Default)]
struct Table {
    clients: BTreeMap<u64, TrackingClient>,
    /// Ordered by key hash, so that evicting entries in order picks random keys.
    keys: BTreeMap<u64, Entry>,
    prefixes: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The total number of (key, client) pairs being tracked.
    items: usize,
    bytes: usize,
    /// The maximum number of tracked keys; 0 for no limit.
    max_keys: usize,
    last_evicted: u64,
    /// A logical clock that advances with each change.
    time: u64,
    /// For each hash bucket of keys, the value of `time` at its last change. This detects a key that changed while a client's
    /// command was reading it. Empty while no client uses tracking.
    changed_at: Vec<u64>,
    all_changed_at: u64,
}

struct Entry {
    key: Bytes,
    /// Sorted client ids, possibly including disconnected clients.
    clients: SmallVec<u64, 2>,
}

struct TrackingClient {
    options: Arc<TrackingOptions>,
    deliver: Box<dyn Fn(Invalidation) + Send>,
    hold_back: InvalidationDelay,
    held: InvalidationQueue,
    /// The table's change counter (`time`) when the client's last command began. If the command reads a key that has changed
    /// since, the key is invalidated at once.
    began_at: u64,
}

impl TrackingClient {
    /// Sends or queues an invalidation. Returns false instead if the client made the write itself and uses `NOLOOP`.
    fn send_unless_noloop(&mut self, invalidation: Invalidation, writer: Option<WriterId>) -> bool {
        let is_own = writer == Some(self.options.writer());
        check!(
            self.hold_back != InvalidationDelay::Nothing || self.held.is_empty(),
            "an invalidation is still held back after the replies were sent"
        );
        match self.hold_back {
            _ if is_own && self.options.no_loop => return false,
            InvalidationDelay::OwnChanges if is_own => self.held.push(invalidation),
            InvalidationDelay::Everything => self.held.push(invalidation),
            InvalidationDelay::OwnChanges | InvalidationDelay::Nothing => {
                (self.deliver)(invalidation)
            }
        }
        true
    }
}

impl TrackingTable {
    /// Enables `CLIENT TRACKING` for a client, or changes its options. Its invalidations are delayed until [`Self::delay_invalidations`]
    /// releases them. `deliver` is called with locks held, so it must only queue the invalidation.
    pub fn enable(
        &self,
        client: u64,
        options: Arc<TrackingOptions>,
        deliver: impl Fn(Invalidation) + Send + 'static,
    ) {
        let mut table = self.0.lock();
        let held = table.remove_client(client).map(|former| former.held);
        for prefix in &options.prefixes {
            let clients = table.prefixes.entry(prefix.clone()).or_default();
            clients.insert(client);
        }
        let reader = TrackingClient {
            options,
            deliver: Box::new(deliver),
            hold_back: InvalidationDelay::Everything,
            held: held.unwrap_or_default(),
            began_at: table.time,
        };
        table.clients.insert(client, reader);
        if table.changed_at.is_empty() {
            table.changed_at = vec![0; BUCKETS];
        }
    }

    /// Removes a client. Its id is removed from the key entries lazily.
    pub fn disable(&self, client: u64) {
        let mut table = self.0.lock();
        table.remove_client(client);
        if table.clients.is_empty() {
            let empty = Table {
                max_keys: table.max_keys,
                ..Table::default()
            };
            let former = std::mem::replace(&mut *table, empty);
            // Release the lock before freeing the old table, so that writers do not wait.
            drop((table, former));
        }
    }

    /// Discards a client's queued invalidations. Call it only when the client has just enabled tracking, and so has cached
    /// nothing that they could invalidate.
    pub fn discard_invalidations(&self, client: u64) {
        if let Some(reader) = self.0.lock().clients.get_mut(&client) {
            reader.held.take();
        }
    }

    /// Sets which of a client's invalidations are delayed, so that they do not overtake its replies. Call it before the client's
    /// command starts, and again with [`InvalidationDelay::Nothing`] once the replies are queued for sending.
    pub fn delay_invalidations(&self, client: u64, hold_back: InvalidationDelay) {
        let Table { clients, time, .. } = &mut *self.0.lock();
        if let Some(reader) = clients.get_mut(&client) {
            (reader.hold_back, reader.began_at) = (hold_back, *time);
            if hold_back == InvalidationDelay::Nothing {
                reader.held.take().into_iter().for_each(&reader.deliver);
            }
        }
    }

    /// Remembers keys that a client is about to read.
    pub fn track_keys<'k>(&self, client: u64, keys: impl IntoIterator<Item = &'k Bytes>) {
        for key in keys {
            self.0.lock().insert(client, key);
        }
    }

    /// Starts tracking keys for a client after its command has already read them. If a key may have changed since the command
    /// began, the client gets an invalidation after the reply.
    pub fn track_keys_after_read<'k>(
        &self,
        client: u64,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) {
        for key in keys {
            let (mut table, hash) = (self.0.lock(), xxh3_64(key));
            let Some(reader) = table.clients.get_mut(&client) else {
                return;
            };
            reader.hold_back = InvalidationDelay::Everything;
            let began_at = reader.began_at;
            table.insert(client, key);
            if table.changed_at[hash as usize % BUCKETS].max(table.all_changed_at) > began_at {
                table.invalidate_entry(hash, None, Some(client));
            }
        }
    }

    /// Invalidates `keys` for one client, if it has read them.
    pub fn invalidate_for<'k>(&self, client: u64, keys: impl IntoIterator<Item = &'k Bytes>) {
        for key in keys {
            self.0
                .lock()
                .invalidate_entry(xxh3_64(key), None, Some(client));
        }
    }

    pub fn invalidate_all_for(&self, client: u64) {
        if let Some(reader) = self.0.lock().clients.get_mut(&client) {
            reader.send_unless_noloop(Invalidation::All, None);
        }
    }

    pub fn set_max_keys(&self, max_keys: usize) {
        let mut table = self.0.lock();
        table.max_keys = max_keys;
        table.evict_excess();
    }

    /// Returns the tracking statistics for `INFO`.
    pub fn stats(&self) -> TrackingFacts {
        let table = self.0.lock();
        TrackingFacts {
            clients: table.clients.len(),
            keys: table.keys.len(),
            items: table.items,
            prefixes: table.prefixes.len(),
        }
    }

    /// Invalidates the whole cache of a client whose write has an unknown outcome, and gives the client a new writer id. If the
    /// write takes effect later, `NOLOOP` then does not suppress its invalidation.
    pub(crate) fn invalidate_after_in_doubt_write(&self, writer: WriterId) {
        let mut table = self.0.lock();
        let mut readers = table.clients.values_mut();
        if let Some(reader) = readers.find(|it| it.options.writer() == writer) {
            reader.options.renew_writer();
            reader.send_unless_noloop(Invalidation::All, None);
        }
    }

    pub(super) fn has_clients(&self) -> bool {
        !self.0.lock().clients.is_empty()
    }

    pub(super) fn invalidate(&self, ChangedKeys { keys, writer }: &ChangedKeys) {
        let table = &mut *self.0.lock();
        if table.clients.is_empty() {
            return;
        }
        table.time += 1;
        for hash in keys.iter().map(|key| xxh3_64(key)) {
            table.changed_at[hash as usize % BUCKETS] = table.time;
            table.invalidate_entry(hash, *writer, None);
        }
        for (prefix, clients) in &table.prefixes {
            let fitting = keys.iter().filter(|key| key.starts_with(prefix));
            // Copy the keys, so that a queued key does not keep a whole key log page alive.
            let fitting: Vec<Bytes> = fitting.map(|key| Bytes::copy_from_slice(key)).collect();
            for client in clients.iter().take_while(|_| !fitting.is_empty()) {
                if let Some(reader) = table.clients.get_mut(client) {
                    reader.send_unless_noloop(Invalidation::Keys(fitting.clone()), *writer);
                }
            }
        }
    }

    pub(super) fn invalidate_all(&self) {
        let table = &mut *self.0.lock();
        table.time += 1;
        (table.all_changed_at, table.items, table.bytes) = (table.time, 0, 0);
        for reader in table.clients.values_mut() {
            reader.send_unless_noloop(Invalidation::All, None);
        }
        table.keys.clear();
    }
}

impl Table {
    fn remove_client(&mut self, client: u64) -> Option<TrackingClient> {
        let reader = self.clients.remove(&client)?;
        for prefix in &reader.options.prefixes {
            if let Some(clients) = self.prefixes.get_mut(prefix)
                && clients.remove(&client)
                && clients.is_empty()
            {
                self.prefixes.remove(prefix);
            }
        }
        Some(reader)
    }

    fn insert(&mut self, client: u64, key: &Bytes) {
        let hash = xxh3_64(key);
        if self.keys.get(&hash).is_some_and(|entry| entry.key != key) {
            self.invalidate_entry(hash, None, None);
        }
        let entry = self.keys.entry(hash).or_insert_with(|| {
            self.bytes += ENTRY_BYTES + key.len();
            Entry {
                key: Bytes::copy_from_slice(key),
                clients: SmallVec::new(),
            }
        });
        if entry.clients.binary_search(&client).is_ok() {
            return;
        }
        self.items -= entry.clients.len();
        // Prune disconnected clients, or a key that never changes would collect the id of every client that ever read it.
        if entry.clients.len() == entry.clients.capacity() {
            entry.clients.retain(|id| self.clients.contains_key(id));
        }
        let at = entry.clients.partition_point(|id| *id < client);
        entry.clients.insert(at, client);
        check!(
            entry.clients.is_sorted(),
            "the readers of a tracked key are out of order, so that one may be missed"
        );
        self.items += entry.clients.len();
        self.evict_excess();
    }

    fn evict_excess(&mut self) {
        while (1..self.keys.len()).contains(&self.max_keys)
            || self.bytes + self.items * size_of::<u64>() > HEADROOM.limit() / MEMORY_DIVISOR
        {
            let mut next = self.keys.range(self.last_evicted..).chain(&self.keys);
            let Some((&hash, _)) = next.next() else {
                return;
            };
            self.last_evicted = hash;
            self.invalidate_entry(hash, None, None);
        }
    }

    /// Invalidates a key for all clients that track it, or just for the client in `only_client`. A `NOLOOP` client that wrote the
    /// key keeps tracking it, since it may have read the key again.
    fn invalidate_entry(
        &mut self,
        key_hash: u64,
        writer: Option<WriterId>,
        only_client: Option<u64>,
    ) {
        let Some(Entry { key, clients }) = self.keys.get_mut(&key_hash) else {
            return;
        };
        self.items -= clients.len();
        clients.retain(|id| {
            only_client.is_some_and(|only| only != *id)
                || self.clients.get_mut(id).is_some_and(|reader| {
                    (only_client.is_some() || reader.options.mode != TrackingMode::Broadcast)
                        && !reader.send_unless_noloop(Invalidation::Keys(vec![key.clone()]), writer)
                })
        });
        self.items += clients.len();
        if clients.is_empty() {
            self.bytes -= ENTRY_BYTES + key.len();
            self.keys.remove(&key_hash);
        }
    }
}

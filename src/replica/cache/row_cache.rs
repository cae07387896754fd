//! The row cache: the one place in memory of a hot key.
//!
//! ```text
//! hash of the key ─▶ shard ─▶ a short string or counter, in its stored form
//!                          └▶ or the head row with its summary, and the key's elements in order
//! ```
//!
//! A write changes the entry in place. `maxmemory` bounds all shards together, so one collection may fill the cache.
//! A head row stays until it is committed. Elements may leave at once, since a miss finds them among the
//! [pending rows](super::pending).
//!
//! The scan at start loads the head rows. As long as a shard has never had to evict one it is *complete*: what it does not have
//! does not exist, and neither a read of an absent key nor the first write of a new one asks the store.
//!
//! Entries are found by a keyed hash, not by the key: comparing stored keys was half of what a write cost, nearly all of it
//! waiting for memory. A shard compares 96 bits. The chance that any of a trillion keys meets another one's entry among a billion is
//! below 2⁻³², and without the cluster's secret nobody can search for such a pair.
//!
//! A command that needs several keys prefetches them ([`RowCache::prefetch`]): a lookup takes two or more dependent memory loads, and
//! taking a lock keeps the next lookup from starting meanwhile. With all locks taken first, the lookups overlap.

use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::access_stats::AccessStats;
use super::elements::CachedRows;
use super::row_table::{CachedKey, RowTable, Uncommitted};
use crate::base::codec::Reader;
use crate::base::lanes::Lanes;
use crate::base::scratch;
use crate::base::stream_settings::StreamSettings;
use crate::causality::{Cell, Clock};
use crate::metrics::COUNTS_ANYTHING;
use crate::model::compact::CompactLimits;
use crate::model::{Fault, RowKey};
use crate::storage::{Committer, Space, Store, Ticket};

/// The cache of all regions' keys.
pub struct RowCache {
    /// By the upper quarter of the hash; a power of two.
    shards: Box<[Shard]>,
    committer: Committer,
    pub(super) seed: u64,
    /// Bytes that it may hold.
    capacity: AtomicU64,
    weight: AtomicU64,
    hand: Mutex<Hand>,
    /// The rows of large collections that were deleted. Freeing them would hold up commands.
    garbage: Mutex<Vec<CachedRows>>,
    hits: Lanes<AtomicU64>,
    misses: AtomicU64,
    /// How often something was drawn at random.
    draws: AtomicU64,
    /// When and how often keys were used.
    access_stats: AccessStats,
    stream_settings: RwLock<StreamSettings>,
    compact_limits: RwLock<CompactLimits>,
    allows_module_types: AtomicBool,
}

/// A shard of the cache, aligned to its own CPU cache lines.
#[repr(align(128))]
struct Shard {
    rows: RwLock<RowTable>,
    /// The rows that were removed last, oldest first, each with the submission that removed it.
    removed: Mutex<VecDeque<(u128, Ticket)>>,
}

/// Removed rows that a shard goes on knowing as absent: locks and the like are soon written again.
const REMOVED_KEPT: usize = 32;

/// Where eviction goes on. It passes [`STEPS`] places of one shard, then of the next.
#[derive(Default)]
struct Hand {
    steps: usize,
    /// Nothing could be evicted when this much was committed.
    stuck_at: Option<Ticket>,
}

/// A head row for the cache.
pub struct NewHead<'a> {
    /// See [`RowCache::hash`].
    pub hash: u128,
    /// Its cell.
    pub cell: Arc<Cell>,
    /// The stored form of the cell; empty if that is blank.
    pub stored: &'a [u8],
    /// Whether the key has no visible row but those that are put after this.
    pub starts_empty: bool,
}

const STEPS: usize = 16;
/// A longer head row is kept decoded, so that a read shares its value and does not copy it.
const PACKED_BYTES: usize = 1024;
/// Larger collections are freed in the background.
const GARBAGE_BYTES: usize = 1 << 20;
/// Rows that are prefetched together.
pub const AT_ONCE: usize = 16;

/// Most shards: many more than threads that serve.
const SHARDS: usize = 64;

/// Bytes that a shard should hold at least.
const SHARD_BYTES: u64 = 256 << 10;

impl RowCache {
    /// A cache of about `bytes` bytes in front of what `committer` feeds. It calls itself complete: the caller fills it
    /// with [`RowCache::warm`] before anyone asks.
    pub fn new(bytes: u64, committer: Committer, seed: u64) -> Self {
        let count = ((bytes / SHARD_BYTES) as usize).clamp(1, SHARDS);
        let count = count.next_power_of_two();
        let shard = |_| Shard {
            rows: RwLock::new(RowTable::new()),
            removed: Mutex::default(),
        };
        RowCache {
            shards: (0..count).map(shard).collect(),
            committer,
            seed,
            capacity: bytes.into(),
            weight: AtomicU64::new(0),
            hand: Mutex::default(),
            garbage: Mutex::default(),
            hits: Lanes::default(),
            misses: AtomicU64::new(0),
            draws: AtomicU64::new(0),
            access_stats: AccessStats::default(),
            stream_settings: RwLock::default(),
            compact_limits: RwLock::default(),
            allows_module_types: AtomicBool::new(true),
        }
    }

    /// When and how often keys were used.
    pub fn access_stats(&self) -> &AccessStats {
        &self.access_stats
    }

    /// Changes the settings of streams.
    pub fn set_stream_settings(&self, settings: StreamSettings) {
        *self.stream_settings.write() = settings;
    }

    /// Sets up to which sizes collections count as compact.
    pub fn set_compact_limits(&self, limits: CompactLimits) {
        *self.compact_limits.write() = limits;
    }

    /// See [`RowSource::stream_settings`](crate::model::RowSource::stream_settings).
    pub fn stream_settings(&self) -> StreamSettings {
        *self.stream_settings.read()
    }

    /// Sets whether all members can store JSON documents and Bloom filters.
    pub fn allow_module_types(&self, allowed: bool) {
        self.allows_module_types.store(allowed, Ordering::Relaxed);
    }

    /// See [`RowSource::allows_module_types`](crate::model::RowSource::allows_module_types).
    pub fn allows_module_types(&self) -> bool {
        self.allows_module_types.load(Ordering::Relaxed)
    }

    /// See [`RowSource::compact_limits`](crate::model::RowSource::compact_limits).
    pub fn compact_limits(&self) -> CompactLimits {
        *self.compact_limits.read()
    }

    /// See [`RowSource::chance`](crate::model::RowSource::chance).
    pub fn chance(&self) -> u64 {
        let drawn = self.draws.fetch_add(1, Ordering::Relaxed);
        xxh3_128_with_seed(&drawn.to_be_bytes(), self.seed) as u64
    }

    /// Caches a stored head row, as long as all of its shard fit.
    pub(in crate::replica) fn warm(&self, row: &[u8], cell: &Arc<Cell>, stored: &[u8]) {
        let hash = self.hash(row);
        if !self.shard(hash).rows.read().has_lost() {
            self.put_head(
                NewHead {
                    hash,
                    cell: cell.clone(),
                    stored,
                    starts_empty: false,
                },
                Ticket(0),
            );
        }
    }

    /// Puts a head row that was submitted with `ticket`.
    pub(in crate::replica) fn put_head(&self, head: NewHead, ticket: Ticket) {
        let NewHead {
            hash,
            mut cell,
            stored,
            starts_empty,
        } = head;
        let is_packed = cell.summary().is_none() && stored.len() <= PACKED_BYTES;
        let starts_empty = starts_empty || cell.summary().is_none();
        if !is_packed
            && cell
                .texts()
                .any(|it| it.large().is_none() && it.weight() <= PACKED_BYTES)
        {
            // It may have been unpacked, and would keep its whole block of scratch memory.
            cell = decode_shared(Bytes::copy_from_slice(stored)).unwrap_or(cell);
        }
        let mut former = CachedKey::default();
        let put = |key: &mut CachedKey| match key {
            CachedKey::Packed(packed) if is_packed && packed.len() == stored.len() => {
                packed.copy_from_slice(stored)
            }
            _ if is_packed => former = std::mem::replace(key, CachedKey::Packed(stored.into())),
            CachedKey::Decoded(decoded) if !starts_empty => decoded.0 = cell,
            _ => {
                let decoded = Box::new((cell, CachedRows::new(starts_empty)));
                former = std::mem::replace(key, CachedKey::Decoded(decoded));
            }
        };
        self.change(self.shard(hash), |table| table.put(hash, ticket, put));
        if let CachedKey::Decoded(decoded) = former
            && decoded.1.weight() > GARBAGE_BYTES
        {
            self.garbage.lock().push(decoded.1);
        }
        // Without a ticket it says that a reader found nothing.
        if stored.is_empty() && ticket > Ticket(0) {
            self.note_removed(hash, ticket);
        }
        self.make_room();
    }

    /// Puts the stored form of any other row, which is empty if the row is absent.
    pub(in crate::replica) fn put_element(&self, row: &[u8], stored: &[u8]) {
        if let Some(kin) = RowKey::kin(row) {
            self.change_rows(kin, |rows| rows.put(&row[kin.len() - 1..], stored));
        }
    }

    /// Changes the cached rows of a key, if it is cached.
    pub(super) fn change_rows(&self, kin: &[u8], change: impl FnOnce(&mut CachedRows)) {
        let hash = self.hash(kin);
        self.change(self.shard(hash), |table| table.change_rows(hash, change));
        self.make_room();
    }

    /// Reads the head row and the cached rows of a key. Never after a failed commit, which may have left rows here that the store lacks.
    pub(super) fn read_rows<T>(
        &self,
        kin: &[u8],
        read: impl FnOnce(&Cell, &CachedRows) -> Option<T>,
    ) -> Option<T> {
        let hash = self.hash(kin);
        match self.shard(hash).rows.read().get(hash)? {
            CachedKey::Decoded(key) if !self.has_failed() => read(&key.0, &key.1),
            _ => None,
        }
    }

    #[inline]
    fn change(&self, shard: &Shard, change: impl FnOnce(&mut RowTable)) {
        let mut table = shard.rows.write();
        let before = table.weight();
        change(&mut table);
        if table.weight() != before {
            self.weight
                .fetch_add(table.weight().wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Notes a removed key, and forgets earlier ones whose removal the store has. Otherwise an empty database would fill the
    /// cache in time.
    fn note_removed(&self, hash: u128, ticket: Ticket) {
        let shard = self.shard(hash);
        let mut removed = shard.removed.lock();
        removed.push_back((hash, ticket));
        while removed.len() > REMOVED_KEPT
            && let Some(&(hash, ticket)) = removed.front()
            && ticket <= self.committer.committed()
        {
            removed.pop_front();
            // It may have been written since, and removed once more.
            self.change(shard, |table| table.remove_absent(hash, self.uncommitted()));
        }
        if removed.capacity() > 8 * removed.len().max(REMOVED_KEPT) {
            removed.shrink_to_fit();
        }
    }

    /// Call it under a shard's lock, so that it covers all that was put there.
    fn uncommitted(&self) -> Uncommitted {
        Uncommitted {
            committed: self.committer.committed(),
            last: self.committer.last(),
        }
    }

    /// Evicts until the cache fits, or holds only what is uncommitted.
    #[inline]
    fn make_room(&self) {
        if self.weight() > self.capacity() {
            self.evict(&mut self.hand.lock());
        }
    }

    fn evict(&self, hand: &mut Hand) {
        let committed = self.committer.committed();
        let (mut in_vain, mut round) = (0, 0);
        while self.weight() > self.capacity() && hand.stuck_at != Some(committed) {
            let turn = hand.steps / STEPS;
            self.change(&self.shards[turn % self.shards.len()], |table| {
                let (uncommitted, weight) = (self.uncommitted(), table.weight());
                round = round.max(table.round() * self.shards.len());
                while hand.steps / STEPS == turn
                    && table.weight() >= weight
                    && table.evict_next(uncommitted)
                {
                    (hand.steps, in_vain) = (hand.steps.wrapping_add(1), in_vain + 1);
                }
                if table.weight() < weight {
                    in_vain = 0;
                }
            });
            if in_vain > 3 * round {
                hand.stuck_at = Some(committed).filter(|it| *it < self.committer.last());
                return;
            }
        }
    }

    /// Frees the memory of deleted collections.
    pub fn free_garbage(&self) {
        let garbage = std::mem::take(&mut *self.garbage.lock());
        drop(garbage);
    }

    /// Prefetches head rows into the processor's cache, interleaved so that their memory loads overlap.
    /// Waits for no lock.
    pub fn prefetch(&self, hashes: impl Iterator<Item = u128>) {
        let mut shards = SmallVec::<[_; AT_ONCE]>::new();
        for hash in hashes {
            if let Some(shard) = self.shard(hash).rows.try_read() {
                shards.push((hash, shard));
            }
        }
        // No step branches on what it loads, or a wrong guess would cancel the loads behind it.
        let places = shards.iter().map(|(hash, shard)| shard.touch(*hash));
        black_box(places.fold(0, |seen, place| seen ^ place));
        let rows = shards
            .iter()
            .filter_map(|(hash, shard)| match shard.peek(*hash) {
                CachedKey::Packed(row) => Some(usize::from(
                    row.first()? ^ row.get(row.len() / 2)? ^ row.last()?,
                )),
                CachedKey::Decoded(key) => Some(key.0.touch()),
            });
        black_box(rows.fold(0, |seen, row| seen ^ row));
    }

    fn shard(&self, hash: u128) -> &Shard {
        &self.shards[(hash >> 96) as usize & (self.shards.len() - 1)]
    }

    /// The hash under which a key is cached, given its head row or the [kin](RowKey::kin) of any of its rows.
    pub fn hash(&self, kin: &[u8]) -> u128 {
        xxh3_128_with_seed(kin.split_last().map_or(kin, |(_, key)| key), self.seed)
    }

    /// Bytes in use, as weighed.
    pub fn weight(&self) -> u64 {
        self.weight.load(Ordering::Relaxed)
    }

    /// Changes how many bytes it may hold.
    pub fn resize(&self, bytes: u64) {
        // In steps, since commands that need room wait for each.
        let mut step = self.weight();
        loop {
            step = step.saturating_sub(SHARD_BYTES).max(bytes);
            let mut hand = self.hand.lock();
            self.capacity.store(step, Ordering::Relaxed);
            self.evict(&mut hand);
            if step == bytes {
                return;
            }
        }
    }

    /// How many bytes it may hold.
    pub fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Point reads that were answered from memory since the start.
    pub fn hits(&self) -> u64 {
        self.hits
            .all()
            .map(|hits| hits.load(Ordering::Relaxed))
            .sum()
    }

    /// Reads that the store had to answer since the start.
    pub fn misses(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }

    /// Whether a commit has failed. From then on nobody may see what the store never got.
    pub(super) fn has_failed(&self) -> bool {
        self.committer.has_failed()
    }

    /// The latest submission that reads may see.
    pub(super) fn latest(&self) -> Ticket {
        if self.has_failed() {
            self.committer.committed()
        } else {
            Ticket(u64::MAX)
        }
    }

    /// The head row of a key with what is hidden of it, as it is stored or will be. For `kin` see [`RowCache::hash`].
    #[inline]
    pub(super) fn head(&self, store: &dyn Store, kin: &[u8]) -> Result<Arc<Cell>, Fault> {
        let hash = self.hash(kin);
        let table = self.shard(hash).rows.read();
        let cell = match table.get(hash) {
            Some(_) if self.has_failed() && !table.is_stored(hash, self.uncommitted()) => None,
            Some(CachedKey::Packed(stored)) => Some(unpack(stored)?),
            Some(CachedKey::Decoded(key)) => Some(key.0.clone()),
            None => (!table.has_lost()).then(Arc::default),
        };
        drop(table);
        let Some(cell) = cell else {
            return self.load_head(store, kin, hash);
        };
        self.count_hit();
        Ok(cell)
    }

    fn load_head(&self, store: &dyn Store, kin: &[u8], hash: u128) -> Result<Arc<Cell>, Fault> {
        self.count_miss();
        let stored = read_stored(store, &RowKey::head_of(kin).unwrap_or_default())?;
        let cell = decode_shared(Bytes::copy_from_slice(&stored))?;
        if !self.has_failed() {
            self.put_head(
                NewHead {
                    hash,
                    cell: cell.clone(),
                    stored: &stored,
                    starts_empty: false,
                },
                Ticket(0),
            );
        }
        Ok(cell)
    }

    pub(super) fn count_hit(&self) {
        if COUNTS_ANYTHING {
            self.hits.mine().fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn count_miss(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }
}

/// The stored form of a row; empty if it is absent.
pub(super) fn read_stored(store: &dyn Store, row: &[u8]) -> Result<Bytes, Fault> {
    let stored = store.get(Space::Data, row);
    Ok(stored?.unwrap_or_default())
}

/// Like [`decode_shared`], for a cell that does not outlive its command.
#[inline]
pub(super) fn unpack(stored: &[u8]) -> Result<Arc<Cell>, Fault> {
    match Cell::read_plain(stored, scratch::copy) {
        Some(cell) => Ok(Arc::new(cell)),
        None => decode_shared(scratch::copy(stored)),
    }
}

/// Reads a stored cell without copying it. No bytes are a blank cell.
pub(super) fn decode_shared(stored: Bytes) -> Result<Arc<Cell>, Fault> {
    if stored.is_empty() {
        return Ok(Arc::default());
    }
    let plain = Cell::read_plain(&stored, |value| stored.slice_ref(value));
    plain.map_or_else(|| read_cell(stored), Ok).map(Arc::new)
}

/// Reads a stored cell. Copies it: a slice of the store's block would keep the block alive.
pub fn decode(raw: &[u8]) -> Result<Cell, Fault> {
    read_cell(Bytes::copy_from_slice(raw))
}

fn read_cell(stored: Bytes) -> Result<Cell, Fault> {
    Cell::read_stored(&mut Reader::new(stored))
        .map_err(|error| Fault::Store(format!("a stored row cannot be read: {error}")))
}

/// The cell without the versions that `clear` superseded.
pub fn without_hidden(mut cell: Arc<Cell>, clear: Option<&Clock>) -> Arc<Cell> {
    if let Some(clear) = clear
        && cell.dots().any(|dot| clear.contains(dot))
    {
        Arc::make_mut(&mut cell).retain(|version| !clear.contains(version.dot));
    }
    cell
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{ActorId, Db};
    use crate::causality::{Dot, Payload, Stamp, Value, Version};
    use crate::storage::{Change, MemoryStore, SyncPolicy};

    fn cache(bytes: u64) -> RowCache {
        let committer = Committer::new(Arc::new(MemoryStore::new()), SyncPolicy::No).unwrap();
        RowCache::new(bytes, committer, 7)
    }

    fn is_complete(cache: &RowCache) -> bool {
        !cache.shards.iter().any(|it| it.rows.read().has_lost())
    }

    fn cell(counter: u64) -> Arc<Cell> {
        let payload = Payload::Value(Value::plain("v".into()));
        Arc::new(Cell::of([Version {
            dot: Dot::new(ActorId(1), counter),
            stamp: Stamp::default(),
            payload,
        }]))
    }

    fn row(key: u64) -> Bytes {
        RowKey::head(Db(0), &key.to_be_bytes())
    }

    fn put(cache: &RowCache, key: u64, cell: Arc<Cell>, ticket: Ticket) {
        let mut stored = Vec::new();
        if !cell.is_blank() {
            cell.put_stored(&mut stored);
        }
        cache.put_head(
            NewHead {
                hash: cache.hash(&row(key)),
                cell,
                stored: &stored,
                starts_empty: false,
            },
            ticket,
        );
    }

    fn has(cache: &RowCache, key: u64) -> bool {
        let hash = cache.hash(&row(key));
        cache.shard(hash).rows.read().get(hash).is_some()
    }

    fn submit(cache: &RowCache) -> Ticket {
        cache
            .committer
            .submit([Change::remove(Space::Data, "any")], &[])
            .unwrap()
    }

    #[test]
    fn a_cache_is_complete_while_rows_are_only_replaced_and_no_longer_once_one_had_to_go() {
        let cache = cache(1 << 20);
        (0..20_000).for_each(|n| put(&cache, n % 256, cell(n), Ticket(0)));
        assert!(is_complete(&cache));
        (0..20_000).for_each(|n| put(&cache, n, cell(n), Ticket(0)));
        assert!(!is_complete(&cache));
        assert!(cache.weight() <= 1 << 20);
    }

    #[test]
    fn a_removed_row_leaves_once_the_store_has_its_removal_unless_it_was_written_again() {
        let cache = cache(100_000);
        (0..100).for_each(|key| put(&cache, key, Arc::default(), submit(&cache)));
        assert!(
            (0..100).all(|key| has(&cache, key)),
            "the store still has them"
        );
        put(&cache, 0, cell(1), submit(&cache));
        cache.committer.commit_pending();
        put(&cache, 1, Arc::default(), submit(&cache));
        assert_eq!([0, 1, 2].map(|key| has(&cache, key)), [true, true, false]);
        assert!(is_complete(&cache));
    }

    #[test]
    fn what_is_not_committed_stays_however_full_the_cache_is() {
        let cache = cache(1 << 20);
        (0..20_000).for_each(|n| put(&cache, n, cell(n), submit(&cache)));
        let store = MemoryStore::new();
        cache.prefetch((0..20_010).map(|n| cache.hash(&row(n))));
        for n in 0..20_000 {
            assert_eq!(cache.head(&store, &row(n)), Ok(cell(n)));
        }
    }

    #[test]
    fn rows_that_are_used_outlast_a_scan() {
        let (cache, mut misses) = (cache(100_000), 0);
        for round in 0..20_000 {
            put(&cache, 100 + round, cell(0), Ticket(0));
            if !has(&cache, round % 100) {
                put(&cache, round % 100, cell(0), Ticket(0));
                misses += 1;
            }
        }
        assert!(misses < 200, "{misses}");
    }
}

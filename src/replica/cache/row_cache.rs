//! The row cache, which holds the only in-memory entry for a hot key.
//!
//! ```text
//! hash of the key ─▶ shard ─▶ a short string or a small collection, in its stored form
//!                          └▶ or the head row with its summary, and the key's elements in order
//! ```
//!
//! A write updates the entry in place. `maxmemory` bounds all shards together, so one collection may fill the cache. A head row
//! cannot be evicted until it is committed. Elements can, because a miss finds them among the [pending rows](super::pending).
//!
//! Head rows are loaded at startup. After that, a shard that never evicted one is *complete*: a key that it lacks does not exist, so
//! neither reading an absent key nor writing a new one reads the store.
//!
//! Entries are identified by 96 bits of a keyed hash, not by the key, because the memory stalls of comparing keys would be half
//! the cost of a write. The chance that any of a trillion keys collides with one of a billion entries is below 2⁻³², and
//! searching for a collision requires the cluster's secret.
//!
//! A command that needs several keys prefetches them ([`RowCache::prefetch_heads_into_cpu_cache`]): a lookup takes two or more dependent memory loads, and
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
use super::cached_key::{CachedElements, CachedKey, HeadRowToCache};
use super::elements::CachedRows;
use super::row_table::{RowTable, UncommittedTickets};
use redynamo_base::codec::Reader;
use redynamo_base::lanes::Lanes;
use redynamo_base::metrics::COUNTS_ANYTHING;
use redynamo_base::scratch;
use redynamo_base::tally::Tallied;
use redynamo_base::type_settings::TypeSettings;
use redynamo_causality::{Cell, CellRef, Clock, PlainCell};
use redynamo_model::compact::CompactLimits;
use redynamo_model::{Fault, PeekedCell, RowKey};
use redynamo_storage::pack::split_packed_row;
use redynamo_storage::{CommitTicket, Committer, EditList, Space, Store};

pub struct RowCache {
    /// Indexed by the upper 32 bits of the hash. The count is a power of two.
    shards: Box<[Shard]>,
    committer: Committer,
    seed: u64,
    /// The size limit in bytes.
    capacity: AtomicU64,
    weight: AtomicU64,
    hand: Mutex<ClockEvictionHand>,
    /// The rows of deleted large collections. They are freed in the background to avoid delaying commands.
    garbage: Mutex<Vec<CachedRows>>,
    hits: Lanes<AtomicU64>,
    misses: AtomicU64,
    /// What the store said at the last miss: see [`Store::has_slow_lookups`].
    are_misses_slow: AtomicBool,
    /// Whether the cache is still being filled for the regions that started from a checkpoint. Until that ends, a cache miss does
    /// not prove that a key is absent, so every miss reads the store.
    is_cold: AtomicBool,
    /// The number of random numbers generated so far.
    draws: AtomicU64,
    access_stats: AccessStats,
    type_settings: RwLock<TypeSettings>,
    compact_limits: RwLock<CompactLimits>,
}

/// A shard of the cache, aligned to its own CPU cache lines.
#[repr(align(128))]
struct Shard {
    rows: RwLock<RowTable>,
    /// The hashes of recently deleted rows, oldest first, each with the commit ticket of its deletion.
    removed: Mutex<VecDeque<(u128, CommitTicket)>>,
}

/// The number of deleted rows that a shard keeps cached as absent, because keys such as locks are soon written again.
const MAX_DELETED_PER_SHARD: usize = 32;

/// The position of the CLOCK eviction hand. It visits [`EVICTION_STEPS_PER_SHARD`] slots of one shard, then moves to the next shard.
#[derive(Default)]
struct ClockEvictionHand {
    steps: usize,
    /// The last committed ticket at the time when cache eviction last found nothing to evict. Uncommitted head rows cannot be
    /// evicted, so eviction pauses until the next commit.
    stuck_at: Option<CommitTicket>,
}

const EVICTION_STEPS_PER_SHARD: usize = 16;
/// Deleted collections larger than this are freed in the background.
const MAX_INLINE_FREE_BYTES: usize = 1 << 20;
/// The number of rows that are prefetched together.
pub(crate) const PREFETCH_BATCH_ROWS: usize = 16;

/// The maximum number of shards, well above the number of worker threads.
const MAX_SHARDS: usize = 64;

/// The minimum size of a shard in bytes.
const MIN_SHARD_BYTES: u64 = 256 << 10;

impl RowCache {
    /// Creates a cache of about `capacity_bytes` bytes. It initially treats uncached keys as absent, so the caller must load all stored
    /// keys with [`RowCache::preload_head`] before the first read.
    pub(crate) fn new(capacity_bytes: u64, committer: Committer, seed: u64) -> Self {
        let count = ((capacity_bytes / MIN_SHARD_BYTES) as usize).clamp(1, MAX_SHARDS);
        let count = count.next_power_of_two();
        let shard = |_| Shard {
            rows: RwLock::new(RowTable::new()),
            removed: Mutex::default(),
        };
        RowCache {
            shards: (0..count).map(shard).collect(),
            committer,
            seed,
            capacity: capacity_bytes.into(),
            weight: AtomicU64::new(0),
            hand: Mutex::default(),
            garbage: Mutex::default(),
            hits: Lanes::default(),
            misses: AtomicU64::new(0),
            are_misses_slow: AtomicBool::new(false),
            is_cold: AtomicBool::new(false),
            draws: AtomicU64::new(0),
            access_stats: AccessStats::default(),
            type_settings: RwLock::default(),
            compact_limits: RwLock::default(),
        }
    }

    pub(crate) fn access_stats(&self) -> &AccessStats {
        &self.access_stats
    }

    pub fn set_type_settings(&self, settings: TypeSettings) {
        *self.type_settings.write() = settings;
    }

    /// Sets the size limits up to which collections count as compactly encoded.
    pub fn set_compact_encoding_limits(&self, limits: CompactLimits) {
        *self.compact_limits.write() = limits;
    }

    pub fn type_settings(&self) -> TypeSettings {
        *self.type_settings.read()
    }

    pub fn compact_encoding_limits(&self) -> CompactLimits {
        *self.compact_limits.read()
    }

    /// Returns a pseudo-random number.
    pub(crate) fn next_random(&self) -> u64 {
        let drawn = self.draws.fetch_add(1, Ordering::Relaxed);
        xxh3_128_with_seed(&drawn.to_be_bytes(), self.seed) as u64
    }

    /// Preloads a stored head row into the cache at startup. Does nothing once the row's cache shard has filled up and evicted a
    /// key.
    pub(crate) fn preload_head(&self, row: &[u8], cell: &Arc<Cell>, stored: &[u8]) {
        let hash = self.hash(row);
        if !self.shard(hash).rows.read().has_ever_evicted_stored_key() {
            let head = HeadRowToCache::new(cell.clone(), stored);
            self.put_head(hash, head, CommitTicket(0));
        }
    }

    /// Caches a head row that was submitted to storage with `ticket`, under the hash of its key.
    pub(crate) fn put_head(&self, hash: u128, head: HeadRowToCache, ticket: CommitTicket) {
        let (stored, mut former) = (head.stored, CachedKey::default());
        self.modify_shard(self.shard(hash), |table| {
            table.upsert_with(hash, ticket, |key| former = key.put_head(head))
        });
        if let CachedKey::Decoded(decoded) = former
            && decoded.1.memory_bytes() > MAX_INLINE_FREE_BYTES
        {
            self.garbage.lock().push(decoded.1);
        }
        // Record a deletion only if a write emptied the row. Ticket 0 means that a read merely found the key absent.
        if stored.is_empty() && ticket > CommitTicket(0) {
            self.record_deleted_key(hash, ticket);
        }
        self.evict_to_capacity();
    }

    /// Caches an encoded row other than a head row. An empty `stored` means that the row is absent.
    pub(crate) fn put_element(&self, row: &[u8], stored: &[u8]) {
        if let Some(kin) = RowKey::collection_prefix(row) {
            self.modify_elements(kin, |rows| rows.put(&row[kin.len() - 1..], stored));
        }
    }

    /// Applies edits that were submitted to storage to the key with this hash, if it is cached.
    pub(crate) fn apply_edits(&self, hash: u128, list: &EditList) {
        self.modify_shard(self.shard(hash), |table| {
            table.modify(hash, |key| key.apply(list))
        });
        self.evict_to_capacity();
    }

    /// Gives a cached key all its elements.
    pub(super) fn put_elements(&self, hash: u128, all: &EditList) {
        self.modify_shard(self.shard(hash), |table| {
            table.modify(hash, |key| key.put_elements(all))
        });
        self.evict_to_capacity();
    }

    /// Changes the cached rows of a key, if it is cached. A packed key is decoded for that.
    pub(super) fn modify_elements(&self, row_prefix: &[u8], change: impl FnOnce(&mut CachedRows)) {
        let hash = self.hash(row_prefix);
        self.modify_shard(self.shard(hash), |table| {
            table.modify(hash, |key| _ = key.decode().map(|it| change(&mut it.1)))
        });
        self.evict_to_capacity();
    }

    /// Calls `read` with a key's cached elements. Returns `None` after a failed commit, because the cache may then
    /// hold rows that the store lacks.
    pub(super) fn with_cached_elements<T>(
        &self,
        row_prefix: &[u8],
        read: impl FnOnce(CachedElements) -> Option<T>,
    ) -> Option<T> {
        let hash = self.hash(row_prefix);
        let table = self.shard(hash).rows.read();
        let elements = table.get(hash)?.elements()?;
        (!self.has_commit_failed()).then(|| read(elements))?
    }

    #[inline]
    fn modify_shard(&self, shard: &Shard, change: impl FnOnce(&mut RowTable)) {
        let mut table = shard.rows.write();
        let before = table.memory_bytes();
        change(&mut table);
        if table.memory_bytes() != before {
            self.weight
                .fetch_add(table.memory_bytes().wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Records a deleted key, and drops the entries of older deletions that are committed. Otherwise deleted keys would
    /// eventually fill the cache.
    fn record_deleted_key(&self, hash: u128, ticket: CommitTicket) {
        let shard = self.shard(hash);
        let mut removed = shard.removed.lock();
        removed.push_back((hash, ticket));
        while removed.len() > MAX_DELETED_PER_SHARD
            && let Some(&(hash, ticket)) = removed.front()
            && ticket <= self.committer.committed()
        {
            removed.pop_front();
            // Check the entry again: the key may since have been written and deleted once more.
            self.modify_shard(shard, |table| {
                table.remove_if_deleted(hash, self.uncommitted_tickets())
            });
        }
        if removed.capacity() > 8 * removed.len().max(MAX_DELETED_PER_SHARD) {
            removed.shrink_to_fit();
        }
    }

    /// Returns the tickets of writes that are queued but not yet committed. Call it while holding a cache shard's lock, so that
    /// the shard cannot gain a row with a later ticket.
    fn uncommitted_tickets(&self) -> UncommittedTickets {
        UncommittedTickets {
            committed: self.committer.committed(),
            last: self.committer.last_submitted(),
        }
    }

    /// Evicts entries until the cache is within its capacity, or holds only uncommitted rows.
    #[inline]
    fn evict_to_capacity(&self) {
        if self.memory_bytes() > self.capacity() {
            self.evict_until_within_capacity(&mut self.hand.lock());
        }
    }

    fn evict_until_within_capacity(&self, hand: &mut ClockEvictionHand) {
        let committed = self.committer.committed();
        let (mut in_vain, mut round) = (0, 0);
        while self.memory_bytes() > self.capacity() && hand.stuck_at != Some(committed) {
            let turn = hand.steps / EVICTION_STEPS_PER_SHARD;
            self.modify_shard(&self.shards[turn % self.shards.len()], |table| {
                let (uncommitted, weight) = (self.uncommitted_tickets(), table.memory_bytes());
                round = round.max(table.slot_count() * self.shards.len());
                while hand.steps / EVICTION_STEPS_PER_SHARD == turn
                    && table.memory_bytes() >= weight
                    && table.try_evict_next_slot(uncommitted)
                {
                    (hand.steps, in_vain) = (hand.steps.wrapping_add(1), in_vain + 1);
                }
                if table.memory_bytes() < weight {
                    in_vain = 0;
                }
            });
            if in_vain > 3 * round {
                hand.stuck_at = Some(committed).filter(|it| *it < self.committer.last_submitted());
                return;
            }
        }
    }

    /// Frees the memory of deleted collections.
    pub(crate) fn free_deleted_collections(&self) {
        let garbage = std::mem::take(&mut *self.garbage.lock());
        drop(garbage);
    }

    /// Prefetches head rows into the processor's cache, interleaved so that their memory loads overlap.
    /// Waits for no lock.
    pub(crate) fn prefetch_heads_into_cpu_cache(&self, hashes: impl Iterator<Item = u128>) {
        let mut shards = SmallVec::<_, PREFETCH_BATCH_ROWS>::new();
        for hash in hashes {
            if let Some(shard) = self.shard(hash).rows.try_read() {
                shards.push((hash, shard));
            }
        }
        // Read each entry to bring it into the CPU cache. Combine the values with XOR instead of branching on them, since a
        // mispredicted branch would cancel the following memory loads.
        let places = shards
            .iter()
            .map(|(hash, shard)| shard.prefetch_slot_into_cpu_cache(*hash));
        black_box(places.fold(0, |seen, place| seen ^ place));
        let rows = shards
            .iter()
            .filter_map(|(hash, shard)| match shard.peek(*hash) {
                CachedKey::Packed(row) => Some(usize::from(
                    row.first()? ^ row.get(row.len() / 2)? ^ row.last()?,
                )),
                CachedKey::Decoded(key) => Some(key.0.prefetch_cache_lines()),
            });
        black_box(rows.fold(0, |seen, row| seen ^ row));
    }

    pub fn is_warming_up(&self) -> bool {
        self.is_cold.load(Ordering::Acquire)
    }

    pub(crate) fn set_warming_up(&self, is_warming_up: bool) {
        self.is_cold.store(is_warming_up, Ordering::Release);
    }

    pub(super) fn hash_seed(&self) -> u64 {
        self.seed
    }

    fn shard(&self, hash: u128) -> &Shard {
        &self.shards[(hash >> 96) as usize & (self.shards.len() - 1)]
    }

    /// Returns the hash under which a key is cached, given its head row or the [key and tag prefix](RowKey::collection_prefix) of any of its
    /// rows.
    pub(crate) fn hash(&self, row_prefix: &[u8]) -> u128 {
        Tallied::Hashes.add(1);
        xxh3_128_with_seed(
            row_prefix.split_last().map_or(row_prefix, |(_, key)| key),
            self.seed,
        )
    }

    /// Returns the estimated memory usage in bytes.
    #[inline]
    pub fn memory_bytes(&self) -> u64 {
        self.weight.load(Ordering::Relaxed)
    }

    /// Sets the capacity in bytes, evicting entries if necessary.
    pub fn resize(&self, capacity_bytes: u64) {
        // Shrink in small steps and release the eviction lock after each, so that commands that need the lock are not stalled.
        let mut step = self.memory_bytes();
        loop {
            step = step.saturating_sub(MIN_SHARD_BYTES).max(capacity_bytes);
            let mut hand = self.hand.lock();
            self.capacity.store(step, Ordering::Relaxed);
            self.evict_until_within_capacity(&mut hand);
            if step == capacity_bytes {
                return;
            }
        }
    }

    /// Returns the capacity in bytes.
    #[inline]
    pub fn capacity(&self) -> u64 {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Returns the number of point reads served from memory since startup.
    pub fn hits(&self) -> u64 {
        self.hits.all().map(|it| it.load(Ordering::Relaxed)).sum()
    }

    /// Returns the number of reads that went to the store since startup.
    pub fn misses(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }

    /// Returns whether a commit has failed. After that, reads must not return uncommitted rows.
    pub(super) fn has_commit_failed(&self) -> bool {
        self.committer.has_failed()
    }

    pub(super) fn committer(&self) -> &Committer {
        &self.committer
    }

    /// Returns a key's latest submitted head row, including versions that range tombstones hide, or `None` on a miss. `row_prefix` is
    /// the prefix (key and row type) of any of the key's rows.
    #[inline]
    pub(super) fn get_head(&self, row_prefix: &[u8]) -> Result<Option<PeekedCell>, Fault> {
        let hash = self.hash(row_prefix);
        let table = self.shard(hash).rows.read();
        let cell = match table.get(hash) {
            Some(_)
                if self.has_commit_failed()
                    && !table.is_committed(hash, self.uncommitted_tickets()) =>
            {
                None
            }
            Some(CachedKey::Packed(stored)) => {
                let (head, _) = split_packed_row(stored);
                Some(PeekedCell::Own(decode_into_scratch(head)?))
            }
            Some(CachedKey::Decoded(key)) => Some(PeekedCell::Shared(key.0.clone())),
            None => (!table.has_ever_evicted_stored_key() && !self.is_warming_up())
                .then(|| PeekedCell::Own(Cell::default())),
        };
        drop(table);
        if cell.is_some() {
            self.count_hit();
        }
        Ok(cell)
    }

    pub(super) fn count_hit(&self) {
        if COUNTS_ANYTHING {
            self.hits.mine().fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn count_miss(&self, store: &dyn Store) {
        self.misses.fetch_add(1, Ordering::Relaxed);
        self.are_misses_slow
            .store(store.has_slow_lookups(), Ordering::Relaxed);
    }

    #[inline]
    pub fn are_misses_slow(&self) -> bool {
        self.are_misses_slow.load(Ordering::Relaxed)
    }

    /// Returns whether reading a row would go to the store.
    pub fn would_miss(&self, row: &[u8]) -> bool {
        let Some(prefix) = RowKey::collection_prefix(row) else {
            return false;
        };
        let hash = self.hash(prefix);
        let table = self.shard(hash).rows.read();
        match table.get(hash) {
            Some(CachedKey::Decoded(key)) if !RowKey::is_head(row) => {
                key.1.get(&row[prefix.len() - 1..]).is_none()
            }
            Some(_) => false,
            None => table.has_ever_evicted_stored_key() || self.is_warming_up(),
        }
    }
}

/// Reads an encoded row from the store. The result is empty if the row is absent.
pub(super) fn read_encoded_cell_or_empty(store: &dyn Store, row: &[u8]) -> Result<Bytes, Fault> {
    Ok(store.get(Space::Data, row)?.unwrap_or_default())
}

/// Decodes a cached cell for use within one command. Empty input yields a blank cell.
#[inline]
pub(crate) fn decode_into_scratch(stored: &[u8]) -> Result<Cell, Fault> {
    match CellRef::read(stored) {
        Some(cell) => Ok(cell.to_cell()),
        None => decode_stored_cell(scratch::copy(stored)),
    }
}

/// Decodes a stored cell without copying it. Empty input yields a blank cell.
pub(crate) fn decode_zero_copy(stored: Bytes) -> Result<Arc<Cell>, Fault> {
    if stored.is_empty() {
        return Ok(Arc::default());
    }
    let plain = PlainCell::read(&stored).map(|it| it.to_cell(|value| stored.slice_ref(value)));
    plain
        .map_or_else(|| decode_stored_cell(stored), Ok)
        .map(Arc::new)
}

/// Decodes a copy of a stored cell, because a slice would keep the store's block alive.
pub fn copy_and_decode_cell(raw: &[u8]) -> Result<Cell, Fault> {
    decode_stored_cell(Bytes::copy_from_slice(raw))
}

fn decode_stored_cell(stored: Bytes) -> Result<Cell, Fault> {
    Cell::read_stored(&mut Reader::new(stored))
        .map_err(|error| Fault::Store(format!("a stored row cannot be read: {error}")))
}

/// Returns the cell without the versions that `range_tombstone` hides.
pub(crate) fn without_tombstoned_versions(
    mut cell: Arc<Cell>,
    range_tombstone: Option<&Clock>,
) -> Arc<Cell> {
    if let Some(range_tombstone) = range_tombstone
        && cell.dots().any(|dot| range_tombstone.contains(dot))
    {
        Arc::make_mut(&mut cell).retain(|version| !range_tombstone.contains(version.dot));
    }
    cell
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::id::{ActorId, Db};
    use redynamo_causality::{Dot, Payload, Stamp, Value, Version};
    use redynamo_storage::{Change, MemoryStore, SyncPolicy};

    fn cache(bytes: u64) -> RowCache {
        let committer = Committer::new(Arc::new(MemoryStore::new()), SyncPolicy::No).unwrap();
        RowCache::new(bytes, committer, 7)
    }

    fn is_complete(cache: &RowCache) -> bool {
        !cache
            .shards
            .iter()
            .any(|it| it.rows.read().has_ever_evicted_stored_key())
    }

    fn cell(counter: u64) -> Arc<Cell> {
        let payload = Payload::Value(Value::without_expiry("v".into()));
        Arc::new(Cell::from_versions([Version {
            dot: Dot::new(ActorId(1), counter),
            stamp: Stamp::default(),
            payload,
        }]))
    }

    fn row(key: u64) -> Bytes {
        RowKey::head(Db(0), &key.to_be_bytes())
    }

    fn put(cache: &RowCache, key: u64, cell: Arc<Cell>, ticket: CommitTicket) {
        let mut stored = Vec::new();
        if !cell.has_nothing_to_store() {
            cell.put_stored(&mut stored);
        }
        let head = HeadRowToCache::new(cell, &stored);
        cache.put_head(cache.hash(&row(key)), head, ticket);
    }

    fn has(cache: &RowCache, key: u64) -> bool {
        let hash = cache.hash(&row(key));
        cache.shard(hash).rows.read().get(hash).is_some()
    }

    fn submit(cache: &RowCache) -> CommitTicket {
        cache
            .committer
            .submit([Change::remove(Space::Data, "any")], &[])
            .unwrap()
    }

    #[test]
    fn row_cache_reports_that_it_holds_every_key_until_it_first_evicts_one() {
        let cache = cache(1 << 20);
        (0..20_000).for_each(|n| put(&cache, n % 256, cell(n), CommitTicket(0)));
        assert!(is_complete(&cache));
        (0..20_000).for_each(|n| put(&cache, n, cell(n), CommitTicket(0)));
        assert!(!is_complete(&cache));
        assert!(cache.memory_bytes() <= 1 << 20);
    }

    #[test]
    fn deleted_row_leaves_the_cache_after_commit_unless_it_was_rewritten() {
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
    fn full_cache_never_evicts_uncommitted_rows() {
        let cache = cache(1 << 20);
        (0..20_000).for_each(|n| put(&cache, n, cell(n), submit(&cache)));
        cache.prefetch_heads_into_cpu_cache((0..20_010).map(|n| cache.hash(&row(n))));
        for n in 0..20_000 {
            let head = cache.get_head(&row(n)).unwrap();
            assert_eq!(head.map(PeekedCell::into_shared), Some(cell(n)));
        }
    }

    #[test]
    fn frequently_used_rows_stay_cached_during_a_scan() {
        let (cache, mut misses) = (cache(100_000), 0);
        for round in 0..20_000 {
            put(&cache, 100 + round, cell(0), CommitTicket(0));
            if !has(&cache, round % 100) {
                put(&cache, round % 100, cell(0), CommitTicket(0));
                misses += 1;
            }
        }
        assert!(misses < 200, "{misses}");
    }
}

//! The row cache.
//!
//! The cache of hot head rows, decoded. Bounded by `maxmemory`; what is not yet committed stays in it, because the store
//! does not have it.
//!
//! The scan at start fills it. As long as a shard has never had to let go of a row it is *complete*: what it does not have
//! does not exist, and neither a read of an absent key nor the first write of a new one asks the store.
//!
//! Entries are found by a keyed 128-bit hash of the row key, not by the key: comparing stored keys was half of what a
//! write cost on this node's side, nearly all of it waiting for memory. Two rows of one hash are not to be expected in the
//! life of a cluster (below 2⁻⁶⁰ for ten billion rows), and without the cluster's secret nobody can look for them.
//!
//! The cache is sharded, with a lock per shard. A command that needs several rows prefetches them
//! ([`RowCache::look_at`]): a lookup takes three or four dependent memory loads, and taking a lock
//! keeps the next lookup from starting meanwhile. With all locks taken first, the lookups overlap.

mod ranges;

use std::collections::{BTreeSet, VecDeque};
use std::hint::black_box;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::access_stats::AccessStats;
use super::queue_ends::QueueEnd;
use super::ranks::LARGE;
use super::row_table::RowTable;
use crate::base::budget::Budget;
use crate::base::codec::Reader;
use crate::base::id::Db;
use crate::base::kind::Kind;
use crate::base::lanes::Lanes;
use crate::base::stream_settings::StreamSettings;
use crate::causality::text::Paged;
use crate::causality::{Cell, Clock, KeySummary, Text};
use crate::metrics::COUNTS_ANYTHING;
use crate::model::compact::CompactLimits;
use crate::model::look::RowPage;
use crate::model::view::{CellScroll, KeyUsage};
use crate::model::{Fault, ReadText, RowKey, RowSource, TextSizes, TouchedRow, rank, summarize};
use crate::replica::long_work::{LongWork, ROW_BYTES};
use crate::replica::pages::Pages;
use crate::replica::region::{RegionState, row_hash};
use crate::storage::{Committer, Space, Store, Ticket};

/// The cache of all regions' heads.
pub struct RowCache {
    /// By the upper half of the hash; a power of two.
    shards: Box<[Shard]>,
    committer: Committer,
    seed: u64,
    /// Bytes that it may hold.
    capacity: AtomicU64,
    hits: Lanes<AtomicU64>,
    misses: AtomicU64,
    /// How often something was drawn at random.
    draws: AtomicU64,
    /// When and how often keys were used.
    access_stats: AccessStats,
    stream_settings: RwLock<StreamSettings>,
    compact_limits: RwLock<CompactLimits>,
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

impl Shard {
    /// Notes a removed row, and lets go of earlier ones whose removal the store has. Else an empty database would fill the
    /// cache in time.
    fn note_removed(&self, hash: u128, ticket: Ticket, committed: Ticket) {
        let mut removed = self.removed.lock();
        removed.push_back((hash, ticket));
        while removed.len() > REMOVED_KEPT
            && let Some(&(hash, ticket)) = removed.front()
            && ticket <= committed
        {
            removed.pop_front();
            // It may have been written since, and removed once more.
            self.rows.write().remove_blank(hash, committed);
        }
        if removed.capacity() > 8 * removed.len().max(REMOVED_KEPT) {
            removed.shrink_to_fit();
        }
    }
}

/// Rows that are prefetched together.
pub(super) const AT_ONCE: usize = 16;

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
            rows: RwLock::new(RowTable::new(bytes / count as u64)),
            removed: Mutex::default(),
        };
        RowCache {
            shards: (0..count).map(shard).collect(),
            committer,
            seed,
            capacity: bytes.into(),
            hits: Lanes::default(),
            misses: AtomicU64::new(0),
            draws: AtomicU64::new(0),
            access_stats: AccessStats::default(),
            stream_settings: RwLock::default(),
            compact_limits: RwLock::default(),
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

    /// See [`RowSource::stream_settings`].
    pub fn stream_settings(&self) -> StreamSettings {
        *self.stream_settings.read()
    }

    /// See [`RowSource::compact_limits`].
    pub fn compact_limits(&self) -> CompactLimits {
        *self.compact_limits.read()
    }

    /// See [`RowSource::chance`].
    pub fn chance(&self) -> u64 {
        let drawn = self.draws.fetch_add(1, Ordering::Relaxed);
        xxh3_128_with_seed(&drawn.to_be_bytes(), self.seed) as u64
    }

    /// Takes in a stored row, as long as all of its shard fit.
    pub fn warm(&self, row: &Bytes, cell: &Arc<Cell>) {
        let hash = self.hash(row);
        let has_lost = |shard: &Shard| shard.rows.read().has_lost();
        if !self.shard(hash).is_some_and(has_lost) {
            self.put_at(hash, cell.clone(), Ticket(0));
        }
    }

    /// Puts a row that was submitted with `ticket`.
    pub fn put(&self, row: &[u8], cell: Arc<Cell>, ticket: Ticket) {
        self.put_at(self.hash(row), cell, ticket);
    }

    /// Like [`RowCache::put`], for a caller that already has the row's hash.
    pub fn put_at(&self, hash: u128, cell: Arc<Cell>, ticket: Ticket) {
        // Without a ticket a blank cell says that a reader found nothing.
        let is_removal = cell.is_blank() && ticket > Ticket(0);
        if let Some(shard) = self.shard(hash) {
            let committed = self.committer.committed();
            shard.rows.write().put(hash, cell, ticket, committed);
            if is_removal {
                shard.note_removed(hash, ticket, committed);
            }
        }
    }

    /// Prefetches rows into the processor's cache, interleaved so that their memory loads overlap.
    /// Waits for no lock.
    pub fn look_at(&self, hashes: impl Iterator<Item = u128>) {
        let locked = |hash: u128| Some((hash, self.shard(hash)?.rows.try_read()?));
        let shards: SmallVec<[_; AT_ONCE]> = hashes.filter_map(locked).collect();
        // No step branches on what it loads, or a wrong guess would cancel the loads behind it.
        let places = shards.iter().map(|(hash, shard)| shard.touch(*hash));
        black_box(places.fold(0, |seen, place| seen ^ place));
        let cells = shards.iter().filter_map(|(hash, shard)| shard.peek(*hash));
        let cells: SmallVec<[&Arc<Cell>; AT_ONCE]> = cells.collect();
        let touch = |cell: &Arc<Cell>| Arc::strong_count(cell) ^ cell.touch();
        black_box(cells.iter().fold(0, |seen, cell| seen ^ touch(cell)));
        let values = cells.iter().filter_map(|cell| {
            let value = cell.versions().first()?.payload.text()?.whole();
            Some(value.first()? ^ value.get(value.len() / 2)? ^ value.last()?)
        });
        black_box(values.fold(0, |seen, value| seen ^ value));
    }

    fn shard(&self, hash: u128) -> Option<&Shard> {
        self.shards
            .get((hash >> 64) as usize & (self.shards.len() - 1))
    }

    /// The hash under which a row is cached.
    pub fn hash(&self, row: &[u8]) -> u128 {
        xxh3_128_with_seed(row, self.seed)
    }

    /// Bytes in use, as weighed.
    pub fn weight(&self) -> u64 {
        self.shards
            .iter()
            .map(|shard| shard.rows.read().weight())
            .sum()
    }

    /// Changes how many bytes it may hold.
    pub fn resize(&self, bytes: u64) {
        self.capacity.store(bytes, Ordering::Relaxed);
        let bytes = bytes / self.shards.len() as u64;
        for shard in &self.shards {
            let committed = self.committer.committed();
            shard.rows.write().set_capacity(bytes, committed);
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

    /// Point reads that the store had to answer since the start.
    pub fn misses(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }

    /// The rows of a region: from the cache, else from the store, without what clears hide.
    pub fn of_region<'a>(
        &'a self,
        (store, pages): (&'a dyn Store, &'a Pages),
        state: &'a RegionState,
        long_work: &'a Arc<LongWork>,
    ) -> RegionRows<'a> {
        RegionRows {
            cache: self,
            store,
            pages,
            long_work,
            state,
        }
    }

    /// A row with what is hidden of it, as it is stored or will be.
    pub(in crate::replica) fn load(
        &self,
        store: &dyn Store,
        row: &Bytes,
    ) -> Result<Arc<Cell>, Fault> {
        let hash = self.hash(row);
        let Some(shard) = self.shard(hash) else {
            return read_stored(store, row);
        };
        let rows = shard.rows.read();
        let (known, is_complete) = (rows.get(hash), !rows.has_lost());
        drop(rows);
        if let Some((cell, ticket)) = known {
            // After a failure nobody may see what the store never got.
            if self.committer.has_failed() && ticket > self.committer.committed() {
                return read_stored(store, row);
            }
            self.found();
            return Ok(cell);
        }
        if is_complete {
            self.found();
            return Ok(Arc::default());
        }
        self.misses.fetch_add(1, Ordering::Relaxed);
        let cell = read_stored(store, row)?;
        self.put(row, cell.clone(), Ticket(0));
        Ok(cell)
    }

    fn found(&self) {
        if COUNTS_ANYTHING {
            self.hits.mine().fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn read_stored(store: &dyn Store, row: &[u8]) -> Result<Arc<Cell>, Fault> {
    let stored = store
        .get(Space::Data, row)
        .map_err(|error| Fault::Store(error.to_string()))?;
    Ok(Arc::new(match stored {
        Some(raw) => decode(&raw)?,
        None => Cell::default(),
    }))
}

/// Reads a stored cell. Copies it: a slice of the store's block would keep the block alive.
pub fn decode(raw: &[u8]) -> Result<Cell, Fault> {
    Cell::read_stored(&mut Reader::new(Bytes::copy_from_slice(raw)))
        .map_err(|error| Fault::Store(format!("a stored row cannot be read: {error}")))
}

/// Rows of one region, whose lock the caller holds.
pub struct RegionRows<'a> {
    cache: &'a RowCache,
    store: &'a dyn Store,
    pages: &'a Pages,
    state: &'a RegionState,
    long_work: &'a Arc<LongWork>,
}

impl RegionRows<'_> {
    #[inline]
    fn spend(&self, rows: usize) -> Result<(), Fault> {
        self.state.effort.spend(rows, self.long_work)
    }

    fn spent_on(&self, page: Result<RowPage, Fault>) -> Result<RowPage, Fault> {
        page.and_then(|page| self.spend(page.0.len()).map(|()| page))
    }
}

impl ReadText for RegionRows<'_> {
    fn source(&mut self) -> &mut dyn RowSource {
        self
    }
}

impl RowSource for RegionRows<'_> {
    fn head(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        self.spend(1)?;
        self.state.check_fence(row)?;
        let cell = without_hidden(self.cache.load(self.store, row)?, self.state.clear.as_ref());
        if cell.is_blank() {
            return Ok(cell);
        }
        if RowKey::is_head(row) {
            return if self.is_doubtful(&cell) {
                self.with_sound_facts(row, cell)
            } else {
                Ok(cell)
            };
        }
        let Some(head) = RowKey::head_of(row) else {
            return Ok(cell);
        };
        let head = self.cache.load(self.store, &head)?;
        Ok(without_hidden(cell, head.hides().as_deref()))
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let page = self.page(QueueEnd::First, from, to, limit);
        self.spent_on(page)
    }

    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let page = self.page(QueueEnd::Last, from, to, limit);
        self.spent_on(page)
    }

    fn outermost(&mut self, kin: &[u8], last: bool) -> Result<Option<(Bytes, Arc<Cell>)>, Fault> {
        let side = if last {
            QueueEnd::Last
        } else {
            QueueEnd::First
        };
        // After a failed commit the cache may hold uncommitted rows, which must not be served.
        let known = !self.cache.committer.has_failed();
        let Some(row) = known
            .then(|| self.state.queue_ends.borrow_mut().outermost(side, kin))
            .flatten()
        else {
            return Ok(None);
        };
        let cell = self.head(&row)?;
        Ok((!cell.is_empty()).then_some((row, cell)))
    }

    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        let state = self.state;
        if self.is_large(row)? {
            state.ranks.borrow_mut().rank(self, row)
        } else {
            rank::walked(self, row)
        }
    }

    fn at_rank(&mut self, kin: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        let state = self.state;
        if self.is_large(kin)? {
            state.ranks.borrow_mut().at_rank(self, kin, rank)
        } else {
            rank::found(self, kin, rank)
        }
    }

    fn scroll(&mut self, from: &Bytes, to: &Bytes) -> Result<CellScroll, Fault> {
        self.scrolled(from, to, false)
    }

    fn scroll_back(&mut self, from: &Bytes, to: &Bytes) -> Result<CellScroll, Fault> {
        self.scrolled(from, to, true)
    }

    fn read_pages(&mut self, paged: &Paged, range: Range<usize>) -> Result<Bytes, Fault> {
        self.spend(1 + range.len() / ROW_BYTES)?;
        self.pages.read(paged, range)
    }

    fn open_pages(&mut self, paged: &Paged) -> Result<Text, Fault> {
        self.pages.open(paged)
    }

    fn text_sizes(&self) -> TextSizes {
        self.pages.sizes()
    }

    fn budget(&self) -> Option<Arc<Budget>> {
        Some(self.pages.budget().clone())
    }

    fn clock(&self, _: &[u8]) -> Clock {
        self.state.clock.clone()
    }

    fn chance(&mut self) -> u64 {
        self.cache.chance()
    }

    fn usage(&self, db: Db, key: &[u8], now: u64) -> KeyUsage {
        self.cache.access_stats.of(db, key, now)
    }

    fn restore_usage(&self, db: Db, key: &[u8], now: u64, usage: KeyUsage) {
        self.cache.access_stats.restore(db, key, now, usage);
    }

    fn stream_settings(&self) -> StreamSettings {
        self.cache.stream_settings()
    }

    fn compact_limits(&self) -> CompactLimits {
        self.cache.compact_limits()
    }
}

impl RegionRows<'_> {
    /// Whether rank counts are used for this row's collection. Never after a failed commit: they
    /// may include uncommitted rows.
    fn is_large(&mut self, row: &Bytes) -> Result<bool, Fault> {
        let Some((head, (tag, _))) = RowKey::head_of(row).zip(RowKey::split(row)) else {
            return Ok(false);
        };
        let head = self.head(&head)?;
        let part = tag.kind().and_then(|kind| head.summary()?.part(kind));
        Ok(part.is_some_and(|part| part.count > LARGE) && !self.cache.committer.has_failed())
    }

    /// Whether a clear of the region has come since a key's summary was made.
    fn is_doubtful(&self, head: &Cell) -> bool {
        self.state.clear.is_some()
            && head
                .summary()
                .is_some_and(|summary| summary.under != self.state.under)
    }

    /// The head row, with a key summary that reflects the region's clear.
    fn with_sound_facts(&self, row: &Bytes, mut head: Arc<Cell>) -> Result<Arc<Cell>, Fault> {
        let (Some(clear), Some(summary)) = (&self.state.clear, head.summary()) else {
            return Ok(head);
        };
        let mut sound = if summary
            .parts
            .iter()
            .all(|part| part.lies_within(clear, &self.state.clock))
        {
            KeySummary {
                parts: SmallVec::new(),
                ..summary.clone()
            }
        } else {
            self.recount(row, &head, &head, &[])?
        };
        sound.under = self.state.under;
        Arc::make_mut(&mut head).set_summary(Some(Box::new(sound)));
        Ok(head)
    }

    /// Counts a key's rows anew: its head row was `before` and will be `after`, and of its other rows these are `touched`.
    pub fn recount(
        &self,
        row: &Bytes,
        before: &Cell,
        after: &Cell,
        touched: &[TouchedRow],
    ) -> Result<KeySummary, Fault> {
        let fresh = summarize::fresh_clears(before, after).fold(Clock::new(), |mut all, clear| {
            all.join(clear);
            all
        });
        let mut summary = summarize::recount(before, after);
        let mut count = |row: &[u8], cell: &Arc<Cell>| {
            let left = without_hidden(cell.clone(), Some(&fresh));
            summarize::count_row(&mut summary, row, &left, |row, cell| {
                row_hash(self.cache.seed, row, cell)
            });
        };
        let mut from = RowKey::element(row, Kind::Hash.tag(), b"");
        let end = RowKey::after_key(row);
        // There may be as many of them as rows.
        let changes: BTreeSet<&Bytes> = touched.iter().map(|touched| &touched.row).collect();
        loop {
            let (page, next) = self.shown(
                before,
                self.stored(QueueEnd::First, &from, &end, RECOUNTED_AT_ONCE)?,
            );
            page.iter()
                .filter(|(row, _)| !changes.contains(row))
                .for_each(|(row, cell)| count(row, cell));
            match next {
                Some(next) => from = next,
                None => break,
            }
        }
        touched
            .iter()
            .for_each(|touched| count(&touched.row, &touched.after));
        Ok(summary)
    }
}

/// Rows that are read in one go when a key is counted anew.
const RECOUNTED_AT_ONCE: usize = 1_000;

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
    use crate::base::id::ActorId;
    use crate::causality::{Dot, Payload, Stamp, Value, Version};
    use crate::storage::{MemoryStore, SyncPolicy};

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

    #[test]
    fn a_cache_is_complete_while_rows_are_only_replaced_and_no_longer_once_one_had_to_go() {
        let cache = cache(1 << 20);
        (0..1_000u64).for_each(|n| cache.put(&[n as u8], cell(n), Ticket(0)));
        assert!(is_complete(&cache));
        (0..20_000u64).for_each(|n| cache.put(&n.to_be_bytes(), cell(n), Ticket(0)));
        assert!(!is_complete(&cache));
        assert!(cache.weight() <= 1 << 20);
    }

    #[test]
    fn a_removed_row_leaves_once_the_store_has_its_removal_unless_it_was_written_again() {
        let cache = cache(1 << 20);
        let shard = &cache.shards[0];
        let remove = |hash: u128, ticket, committed| {
            let (ticket, committed) = (Ticket(ticket), Ticket(committed));
            shard
                .rows
                .write()
                .put(hash, Arc::default(), ticket, committed);
            shard.note_removed(hash, ticket, committed);
        };
        (0..100).for_each(|hash| remove(hash, 1, 0));
        let has = |hash| shard.rows.read().peek(hash).is_some();
        assert!((0..100).all(has), "the store still has them");
        cache.put_at(0, cell(1), Ticket(1));
        remove(1, 2, 0);
        remove(100, 2, 1);
        let held = [0, 1, 2].map(has);
        assert_eq!(held, [true, true, false]);
        assert!(is_complete(&cache));
    }

    #[test]
    fn what_is_not_committed_stays_however_full_the_cache_is() {
        let cache = cache(1 << 20);
        (0..20_000u64).for_each(|n| cache.put(&n.to_be_bytes(), cell(n), Ticket(1)));
        let store = MemoryStore::new();
        cache.look_at((0..20_010u64).map(|n| cache.hash(&n.to_be_bytes())));
        for n in 0..20_000u64 {
            let row = Bytes::copy_from_slice(&n.to_be_bytes());
            assert_eq!(cache.load(&store, &row), Ok(cell(n)));
        }
    }
}

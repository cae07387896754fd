//! Tracks when and how often keys are used, for eviction, `OBJECT IDLETIME` and `OBJECT FREQ`. These statistics are neither
//! stored nor replicated.
//!
//! A small hash table holds the last access time, in seconds, of recently used keys; a colliding key overwrites the entry. Under
//! an LRU or LFU policy, a [`UsageTable`] also covers all keys of the databases with that policy. Other policies omit it, because it
//! outgrows the CPU caches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};

use arc_swap::{ArcSwapOption, Guard};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::usage_table::{INITIAL_COUNT, UsageTable, lfu_decay_steps};
use redynamo_base::eviction::{EvictionOrder, EvictionRules};
use redynamo_base::id::Db;
use redynamo_model::view::KeyUsage;

/// The size of the table of recently used keys; a power of two.
const RECENT_KEYS: usize = 1 << 15;
/// The bits of an entry that come from the key's hash. The lowest 32 bits hold the access time in seconds.
const HASH_TAG_MASK: u64 = u64::MAX << 40;
/// Marks an entry whose access time was set by `RESTORE`.
const BACKDATED: u64 = 1 << 32;

/// The orders of eviction that need a [`UsageTable`].
const TABLES: [EvictionOrder; 2] = [EvictionOrder::Lru, EvictionOrder::Lfu];

pub struct AccessStats {
    recent: Box<[AtomicU64]>,
    /// One for each of [`TABLES`] that some database uses.
    tables: [ArcSwapOption<UsageTable>; TABLES.len()],
    /// For each database, the position of its table; one past the end if it has none. Every command checks this, and it is cheaper
    /// to read than `tables`.
    table_places: [AtomicU8; 256],
    log_factor: AtomicU64,
    /// The time before which other processes or nodes may have served reads that are not recorded here.
    since_ms: AtomicU64,
}

impl Default for AccessStats {
    fn default() -> Self {
        AccessStats {
            recent: (0..RECENT_KEYS).map(|_| AtomicU64::new(0)).collect(),
            tables: Default::default(),
            table_places: [const { AtomicU8::new(TABLES.len() as u8) }; 256],
            log_factor: AtomicU64::new(0),
            since_ms: AtomicU64::new(0),
        }
    }
}

impl AccessStats {
    /// Starts collecting the statistics that the eviction policies need.
    pub fn configure(&self, rules: &EvictionRules, now_ms: u64) {
        let order_of = |db| rules.policy_of(Db(db)).map(|policy| policy.order);
        for (table, order) in self.tables.iter().zip(TABLES) {
            let is_needed = (0..=u8::MAX).any(|db| order_of(db) == Some(order));
            if is_needed != table.load().is_some() {
                let new = || Arc::new(UsageTable::new(order == EvictionOrder::Lfu, now_ms));
                table.store(is_needed.then(new));
            }
        }
        for (db, place) in (0..=u8::MAX).zip(&self.table_places) {
            let at = TABLES.iter().position(|it| order_of(db) == Some(*it));
            place.store(at.unwrap_or(TABLES.len()) as u8, Relaxed);
        }
        self.log_factor.store(rules.log_factor, Relaxed);
    }

    #[inline]
    fn table_place(&self, db: Db) -> usize {
        self.table_places[usize::from(db.0)].load(Relaxed).into()
    }

    fn table_of(&self, db: Db) -> Guard<Option<Arc<UsageTable>>> {
        let table = self.tables.get(self.table_place(db));
        table.map_or_else(Guard::default, ArcSwapOption::load)
    }

    /// Records that this node begins to serve keys whose earlier reads it does not know.
    pub fn begin_tracking(&self, now_ms: u64) {
        self.since_ms.store(now_ms, Relaxed);
    }

    /// Ages the statistics, and grows the tables to fit these numbers of keys within `max_bytes`. May be slow.
    pub fn age_and_grow_usage_tables(
        &self,
        now_ms: u64,
        decay_minutes: u64,
        key_counts: &[(Db, u64)],
        max_bytes: u64,
    ) {
        let in_use = self.tables.iter().filter(|it| it.load().is_some()).count();
        for (place, table) in self.tables.iter().enumerate() {
            let current = table.load_full();
            let Some(all) = &current else { continue };
            let own = key_counts
                .iter()
                .filter(|it| self.table_place(it.0) == place);
            let keys = own.map(|(_, keys)| keys).sum();
            all.age_entries(now_ms, decay_minutes);
            if let Some(grown) = all.grown_copy(keys, max_bytes / in_use.max(1) as u64) {
                table.compare_and_swap(&current, Some(Arc::new(grown)));
            }
        }
    }

    /// Prefetches a key's last access time into the CPU cache.
    pub(crate) fn prefetch_last_access_slot(&self, db: Db, key: &[u8]) -> u64 {
        self.last_access_slot(hash(db, key)).load(Relaxed)
    }

    /// Records an access to a key.
    #[inline]
    pub fn record_access(&self, db: Db, key: &[u8], now_ms: u64, is_write: bool) {
        let hash = hash(db, key);
        let (recent, new) = (
            self.last_access_slot(hash),
            pack_hash_and_access_time(hash, now_ms),
        );
        if recent.load(Relaxed) != new {
            recent.store(new, Relaxed);
        }
        if self.table_place(db) < TABLES.len() {
            self.record_in_usage_table(db, hash, is_write);
        }
    }

    #[inline(never)]
    fn record_in_usage_table(&self, db: Db, hash: u64, is_write: bool) {
        if let Some(all) = &*self.table_of(db) {
            all.record_access(hash, is_write, self.log_factor.load(Relaxed));
        }
    }

    /// Removes the statistics of an evicted key.
    pub fn forget(&self, db: Db, key: &[u8]) {
        if let Some(all) = &*self.table_of(db) {
            all.forget(hash(db, key));
        }
    }

    /// Sets a key's access frequency under an LFU policy, and otherwise its last access time.
    pub(crate) fn set_usage(&self, db: Db, key: &[u8], now_ms: u64, usage: KeyUsage) {
        let (hash, all) = (hash(db, key), self.table_of(db));
        let lfu = all.as_ref().filter(|all| all.counts);
        match (lfu, usage.frequency, usage.last_ms) {
            (Some(all), Some(count), _) => all.set(hash, count),
            (None, _, Some(ms)) => self.last_access_slot(hash).store(
                pack_hash_and_access_time(hash, ms.min(now_ms)) | BACKDATED,
                Relaxed,
            ),
            _ => {}
        }
    }

    /// Returns a key's last access time and frequency, if known.
    pub fn usage_of(&self, db: Db, key: &[u8], now_ms: u64) -> KeyUsage {
        let hash = hash(db, key);
        let held = self.last_access_slot(hash).load(Relaxed);
        let time_of = |entry: u64| u64::from(entry as u32) * 1000;
        let recent = Some(held).filter(|it| *it != 0 && (it ^ hash) & HASH_TAG_MASK == 0);
        // Another key's entry may have replaced this key's, which was then no later than that one.
        let lost_until = match recent {
            None if self.table_place(db) < TABLES.len() => 0,
            None if held & BACKDATED != 0 => now_ms,
            None => time_of(held),
            Some(_) => 0,
        };
        let mut usage = KeyUsage {
            last_ms: recent.map(time_of),
            unknown_until_ms: lost_until.max(self.since_ms.load(Relaxed)),
            frequency: None,
            backdated: recent.is_some_and(|it| it & BACKDATED != 0),
        };
        match &*self.table_of(db) {
            Some(all) if all.counts => {
                // A key last used before the LFU policy was set has no frequency counter. Estimate one as if the key had been
                // used once, at that time.
                let once = |last: u64| {
                    INITIAL_COUNT.saturating_sub(lfu_decay_steps(now_ms.saturating_sub(last), 1))
                };
                let count = all.lfu_count_or_lru_period(hash);
                usage.frequency = Some(count.or(usage.last_ms.map(once)).unwrap_or(0));
            }
            Some(all) if !usage.backdated => {
                // The LRU table's access times are approximate, because keys may share an entry. If this key's last access is
                // known to the second, never report a later time.
                let latest = usage.last_ms.map_or(now_ms, |second| second + 999);
                let period = all
                    .lfu_count_or_lru_period(hash)
                    .map(|period| all.lru_period_start_ms(period).min(latest));
                usage.last_ms = usage.last_ms.max(period);
            }
            _ => {}
        }
        usage
    }

    #[inline]
    fn last_access_slot(&self, hash: u64) -> &AtomicU64 {
        &self.recent[hash as usize & (RECENT_KEYS - 1)]
    }
}

fn hash(db: Db, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, db.0.into())
}

#[inline]
fn pack_hash_and_access_time(hash: u64, ms: u64) -> u64 {
    (hash & HASH_TAG_MASK) | (ms / 1000).min(u32::MAX.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::eviction::EvictionPolicy;

    #[test]
    fn last_access_time_is_recorded_per_key_and_database() {
        let access_stats = AccessStats::default();
        assert_eq!(
            access_stats.usage_of(Db(0), b"k", 9_000),
            KeyUsage::default()
        );
        access_stats.record_access(Db(0), b"k", 7_500, false);
        assert_eq!(
            access_stats.usage_of(Db(0), b"k", 9_000).last_ms,
            Some(7_000)
        );
        assert_eq!(access_stats.usage_of(Db(1), b"k", 9_000).last_ms, None);
    }

    #[test]
    fn lru_and_lfu_policies_keep_access_statistics_for_99_percent_of_200_000_keys() {
        for name in ["allkeys-lru", "allkeys-lfu"] {
            let (stats, policy) = (AccessStats::default(), EvictionPolicy::named(name));
            stats.configure(
                &EvictionRules {
                    policy,
                    ..EvictionRules::default()
                },
                0,
            );
            stats.age_and_grow_usage_tables(7_000, 1, &[(Db(0), 200_000)], 1 << 20);
            let keys = || (0..200_000u32).map(u32::to_be_bytes);
            keys().for_each(|key| stats.record_access(Db(0), &key, 7_000, false));
            let usages = keys().map(|key| stats.usage_of(Db(0), &key, 9_000));
            let known = usages.filter(|it| {
                it.frequency
                    .map_or(it.last_ms == Some(7_000), |count| count > 0)
            });
            assert!(known.count() > 198_000, "{name}");
        }
    }
}

//! The recency or the frequency of all keys, in entries of 16 bits: 8 of the key's hash, and 8 of state.
//!
//! Each key maps to one bucket of eight entries. A full bucket drops its coldest entry, and a key without an entry is ranked by
//! its last write. Up to 3 % of the keys share an entry with another key. Updates take no locks, so an access may be lost.
//!
//! For LFU the state is Redis' logarithmic counter. For LRU, time is divided into numbered periods, and the state is the period
//! of the key's last access. When the numbers run out, adjacent periods are merged, such that the error in a key's idle time
//! stays a fraction of that time.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64};

use parking_lot::Mutex;

use redynamo_base::lanes::Lanes;
use redynamo_base::rng::Rng;

const WAYS: usize = 8;
/// The minimum number of buckets. The number is always a power of two.
const MIN_BUCKETS: usize = 1 << 13;
/// The LFU counter of a new key.
pub(crate) const INITIAL_COUNT: u8 = 5;
const PERIODS: usize = 256;
/// An LRU entry stores a one-byte number of a time period instead of an access time. When all numbers are in use, periods are
/// merged until this many remain.
const KEPT_PERIODS: usize = 160;
const MINUTE_MS: u64 = 60_000;

type Bucket = [AtomicU16; WAYS];

pub(crate) struct UsageTable {
    buckets: Box<[Bucket]>,
    /// Whether entries hold access frequencies (for LFU) instead of coarse access times (for LRU).
    pub(crate) counts: bool,
    /// LRU access times are stored as period numbers. This holds each period's start, in milliseconds since the epoch.
    starts: [AtomicU64; PERIODS],
    current: AtomicU8,
    /// Whether any key was accessed during the current LRU time period.
    is_current_used: AtomicBool,
    /// The ids of the time periods in use, oldest first. For LRU, a key's last access time is stored as such an id.
    periods: Mutex<Vec<u8>>,
    draws: Lanes<AtomicU64>,
}

impl UsageTable {
    pub(crate) fn new(is_lfu: bool, now_ms: u64) -> UsageTable {
        UsageTable {
            buckets: (0..MIN_BUCKETS).map(|_| Bucket::default()).collect(),
            counts: is_lfu,
            starts: std::array::from_fn(|_| AtomicU64::new(now_ms)),
            current: AtomicU8::new(0),
            is_current_used: AtomicBool::new(false),
            periods: Mutex::new(vec![0]),
            draws: Lanes::default(),
        }
    }

    /// Returns a larger copy of the table, if `key_count` keys need one and `max_bytes` allows it. An entry has too few hash bits to
    /// determine its new bucket, so it is copied into every candidate.
    pub(crate) fn grown_copy(&self, key_count: u64, max_bytes: u64) -> Option<UsageTable> {
        let needed = (key_count / WAYS as u64 * 3 / 2).next_power_of_two();
        let allowed = 1u64 << (max_bytes / size_of::<Bucket>() as u64).checked_ilog2()?;
        let count = usize::try_from(needed.min(allowed)).ok()?;
        let copy_entry = |entry: &AtomicU16| AtomicU16::new(entry.load(Relaxed));
        let copy = |at: usize| self.bucket(at as u64).each_ref().map(copy_entry);
        (count > self.buckets.len()).then(|| UsageTable {
            buckets: (0..count).map(copy).collect(),
            counts: self.counts,
            starts: self.starts.each_ref().map(|it| it.load(Relaxed).into()),
            current: AtomicU8::new(self.current.load(Relaxed)),
            is_current_used: AtomicBool::new(true),
            periods: Mutex::new(self.periods.lock().clone()),
            draws: Lanes::default(),
        })
    }

    /// Records a use of the key with this hash.
    pub(crate) fn record_access(&self, hash: u64, is_write: bool, log_factor: u64) {
        let state = if self.counts {
            // If a key's first access is a read, start its LFU counter one below the initial count, since the key may not exist.
            // If the client then creates the key, the write raises the counter to the initial count. The failed read thus gives
            // the key no advantage over other new keys.
            let first = INITIAL_COUNT - u8::from(!is_write);
            self.lfu_count_or_lru_period(hash).map_or(first, |count| {
                let odds = u64::from(count.saturating_sub(INITIAL_COUNT)) * log_factor + 1;
                let seed = hash.wrapping_add(self.draws.mine().fetch_add(1, Relaxed));
                count.saturating_add(u8::from(Rng::new(seed).below(odds) == 0))
            })
        } else {
            if !self.is_current_used.load(Relaxed) {
                self.is_current_used.store(true, Relaxed);
            }
            self.current.load(Relaxed)
        };
        self.set(hash, state);
    }

    /// Stores `lfu_count_or_period` for the key with this hash: its access counter under LFU, or the number of the time period of its last
    /// access under LRU.
    pub(crate) fn set(&self, hash: u64, lfu_count_or_period: u8) {
        let warmth = |entry: &&AtomicU16| match entry.load(Relaxed).to_be_bytes() {
            [0, _] => None,
            [_, count] if self.counts => Some(u64::from(count)),
            [_, period] => Some(self.lru_period_start_ms(period)),
        };
        let new = u16::from_be_bytes([hash_fingerprint(hash), lfu_count_or_period]);
        let entry = self
            .entry(hash)
            .or_else(|| self.bucket(hash).iter().min_by_key(warmth));
        if let Some(entry) = entry.filter(|entry| entry.load(Relaxed) != new) {
            entry.store(new, Relaxed);
        }
    }

    /// Frees a key's entry.
    pub(crate) fn forget(&self, hash: u64) {
        if let Some(entry) = self.entry(hash) {
            entry.store(0, Relaxed);
        }
    }

    /// Returns a key's LFU counter or LRU period.
    pub(crate) fn lfu_count_or_lru_period(&self, hash: u64) -> Option<u8> {
        self.entry(hash).map(|entry| entry.load(Relaxed) as u8)
    }

    /// Returns the start of an LRU time period, in milliseconds since the epoch.
    pub(crate) fn lru_period_start_ms(&self, period: u8) -> u64 {
        self.starts[usize::from(period)].load(Relaxed)
    }

    /// Advances time: decays the LFU counters, or starts a new LRU period. May scan the whole table.
    pub(crate) fn age_entries(&self, now_ms: u64, decay_minutes: u64) {
        let start = &self.starts[usize::from(self.current.load(Relaxed))];
        let elapsed = now_ms.abs_diff(start.load(Relaxed));
        if self.counts {
            let decay = lfu_decay_steps(elapsed, decay_minutes);
            if decay > 0 {
                self.update_all_entries(|count| count.saturating_sub(decay));
            }
            if decay > 0 || decay_minutes == 0 {
                start.store(now_ms, Relaxed);
            }
        } else if !self.is_current_used.load(Relaxed) {
            start.store(now_ms, Relaxed);
        } else if elapsed >= 10 + (self.buckets.len() / MIN_BUCKETS) as u64 {
            // For LRU, the table records only the time period in which a key was last accessed. Starting a period may require a
            // table scan to merge old ones, so a larger table starts them less often.
            self.begin_lru_period(now_ms);
        }
    }

    fn begin_lru_period(&self, now_ms: u64) {
        let mut periods = self.periods.lock();
        if periods.len() == PERIODS {
            self.merge_adjacent_access_periods(&mut periods, now_ms);
        }
        if let Some(free) = (0..=u8::MAX).find(|it| !periods.contains(it)) {
            periods.push(free);
            self.starts[usize::from(free)].store(now_ms, Relaxed);
            self.is_current_used.store(false, Relaxed);
            self.current.store(free, Relaxed);
        }
    }

    /// For LRU, a key's last access is stored as the one-byte number of a time period. This frees numbers for reuse by merging
    /// adjacent periods, starting with those that are shortest relative to their age. The current period is kept.
    fn merge_adjacent_access_periods(&self, periods: &mut Vec<u8>, now_ms: u64) {
        let mut merged: [u8; PERIODS] = std::array::from_fn(|period| period as u8);
        let age =
            |period: u8| u128::from(now_ms.saturating_sub(self.lru_period_start_ms(period))) + 1;
        while periods.len() > KEPT_PERIODS {
            let span = |at: &usize| age(periods[at - 1]) * 1024 / age(periods[at + 1]);
            let at = (1..periods.len() - 1).min_by_key(span).unwrap_or(1);
            let gone = periods.remove(at);
            for target in merged.iter_mut().filter(|target| **target == gone) {
                *target = periods[at - 1];
            }
        }
        self.update_all_entries(|period| merged[usize::from(period)]);
    }

    fn update_all_entries(&self, change: impl Fn(u8) -> u8) {
        for entry in self.buckets.iter().flatten() {
            let old = entry.load(Relaxed);
            let [tag, state] = old.to_be_bytes();
            let new = u16::from_be_bytes([tag, change(state)]);
            if tag != 0 && new != old {
                // Ignore a failed exchange: a concurrent access has updated the entry, and its value takes precedence.
                let _ = entry.compare_exchange(old, new, Relaxed, Relaxed);
            }
        }
    }

    fn bucket(&self, hash: u64) -> &Bucket {
        &self.buckets[hash as usize & (self.buckets.len() - 1)]
    }

    fn entry(&self, hash: u64) -> Option<&AtomicU16> {
        self.bucket(hash)
            .iter()
            .find(|entry| entry.load(Relaxed) >> 8 == u16::from(hash_fingerprint(hash)))
    }
}

/// Returns how much an LFU counter decays in `ms` milliseconds.
pub(crate) fn lfu_decay_steps(ms: u64, decay_minutes: u64) -> u8 {
    let steps = (ms / MINUTE_MS).checked_div(decay_minutes).unwrap_or(0);
    steps.try_into().unwrap_or(u8::MAX)
}

/// Returns the hash bits stored in an entry. They are never 0, which marks a free entry.
fn hash_fingerprint(hash: u64) -> u8 {
    ((hash >> 56) as u8).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(key: u64) -> u64 {
        Rng::new(key).next_u64()
    }

    #[test]
    fn lru_idle_times_stay_within_20_percent_as_the_table_ages_and_grows() {
        let table = UsageTable::new(false, 0);
        for second in 0..3_000 {
            table.age_entries(second * 1000, 1);
            table.record_access(hash(second), true, 10);
        }
        assert!(table.grown_copy(1_000_000, 128 << 10).is_none());
        let table = table.grown_copy(100_000, u64::MAX).unwrap();
        let is_wrong = |second: &u64| {
            let shown = table
                .lru_period_start_ms(table.lfu_count_or_lru_period(hash(*second)).unwrap())
                / 1000;
            shown.abs_diff(*second) > (3_000 - second) / 5
        };
        assert!((0..3_000).filter(is_wrong).count() < 10);
    }

    #[test]
    fn lfu_counter_of_a_hot_key_survives_many_cold_keys_and_decays_over_time() {
        let table = UsageTable::new(true, 0);
        (0..10_000).for_each(|_| table.record_access(hash(0), true, 10));
        (1..200_000).for_each(|key| table.record_access(hash(key), true, 10));
        let count = table.lfu_count_or_lru_period(hash(0)).unwrap();
        assert!((35..65).contains(&count), "{count}");
        table.age_entries(10 * MINUTE_MS, 2);
        table.age_entries(90 * MINUTE_MS, 0);
        assert_eq!(table.lfu_count_or_lru_period(hash(0)), Some(count - 5));
    }
}

//! Access statistics (LRU, LFU).
//!
//! When keys were last used, and how often: what OBJECT IDLETIME and FREQ answer, and redis-cli finds hot keys by.
//!
//! A fixed-size hash table with one entry per key; a colliding key takes the entry over. It knows
//! the most recent keys, costs one cache line per command, and is neither stored nor replicated.
//! Frequencies work as in Redis: a logarithmic counter that drops by one per idle minute.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::base::id::Db;
use crate::model::view::KeyUsage;

/// Keys that can be known; a power of two.
const PLACES: usize = 1 << 15;
/// The counter of a key that was just met.
const INITIAL: u8 = 5;
/// While frequencies are not counted, the counter of a key whose time `RESTORE` gave.
const BACKDATED: u8 = 0;
/// How much harder each step of the counter is than the one before.
const STEEPNESS: u64 = 10;

/// The table.
pub struct AccessStats {
    places: Box<[AtomicU64]>,
    /// Whether frequencies are counted.
    counted: AtomicBool,
    draws: AtomicU64,
}

/// What is in a place: 24 bits of the key's hash, its counter, and a time in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    tag: u32,
    counter: u8,
    at: u32,
}

impl Place {
    fn of(packed: u64) -> Place {
        Place {
            tag: (packed >> 40) as u32,
            counter: (packed >> 32) as u8,
            at: packed as u32,
        }
    }

    fn packed(self) -> u64 {
        u64::from(self.tag) << 40 | u64::from(self.counter) << 32 | u64::from(self.at)
    }

    /// The counter, less by one for each minute since.
    fn counter_at(self, now: u32) -> u8 {
        let minutes = now.saturating_sub(self.at) / 60;
        self.counter
            .saturating_sub(minutes.try_into().unwrap_or(u8::MAX))
    }
}

impl Default for AccessStats {
    fn default() -> Self {
        let places = (0..PLACES).map(|_| AtomicU64::new(0)).collect();
        AccessStats {
            places,
            counted: AtomicBool::new(false),
            draws: AtomicU64::new(0),
        }
    }
}

impl AccessStats {
    /// Says whether frequencies are to be counted.
    pub fn count(&self, counted: bool) {
        self.counted.store(counted, Relaxed);
    }

    /// Prefetches the entry of a key.
    pub fn touch(&self, db: Db, key: &[u8]) -> u64 {
        self.place(db, key).0.map_or(0, |place| place.load(Relaxed))
    }

    /// A command uses a key.
    pub fn note(&self, db: Db, key: &[u8], now_ms: u64) {
        let (Some(place), tag) = self.place(db, key) else {
            return;
        };
        let old = Place::of(place.load(Relaxed));
        let at = seconds(now_ms);
        let new = if self.counted.load(Relaxed) {
            self.counted_on(old, tag, at)
        } else {
            Place {
                tag,
                counter: INITIAL,
                at,
            }
        };
        if new != old {
            place.store(new.packed(), Relaxed);
        }
    }

    /// Takes over the frequency of a key if frequencies are counted, else the time of its last use.
    pub fn restore(&self, db: Db, key: &[u8], now_ms: u64, usage: KeyUsage) {
        let (Some(place), tag) = self.place(db, key) else {
            return;
        };
        let restored = if self.counted.load(Relaxed) {
            usage.frequency.map(|counter| Place {
                tag,
                counter,
                at: seconds(now_ms),
            })
        } else {
            usage.last_ms.map(|ms| Place {
                tag,
                counter: BACKDATED,
                at: seconds(ms).max(1),
            })
        };
        if let Some(restored) = restored {
            place.store(restored.packed(), Relaxed);
        }
    }

    /// What is known of a key.
    pub fn of(&self, db: Db, key: &[u8], now_ms: u64) -> KeyUsage {
        let (place, tag) = self.place(db, key);
        let known = place
            .map(|place| Place::of(place.load(Relaxed)))
            .filter(|known| known.tag == tag && known.at > 0);
        let frequency = || known.map_or(0, |known| known.counter_at(seconds(now_ms)));
        KeyUsage {
            last_ms: known.map(|known| u64::from(known.at).saturating_mul(1000)),
            frequency: self.counted.load(Relaxed).then(frequency),
            backdated: known.is_some_and(|known| known.counter == BACKDATED),
        }
    }

    /// Counts one use. The higher a key's counter, the less likely it grows, and the less likely
    /// another key evicts it.
    fn counted_on(&self, old: Place, tag: u32, at: u32) -> Place {
        let counter = old.counter_at(at);
        let steps = u64::from(counter.saturating_sub(INITIAL)).saturating_mul(STEEPNESS);
        let draw = xxh3_64_with_seed(&tag.to_be_bytes(), self.draws.fetch_add(1, Relaxed));
        let moves = draw.is_multiple_of(steps.saturating_add(1));
        if old.tag == tag {
            Place {
                tag,
                counter: counter.saturating_add(moves.into()),
                at,
            }
        } else if moves {
            Place {
                tag,
                counter: INITIAL,
                at,
            }
        } else {
            old
        }
    }

    fn place(&self, db: Db, key: &[u8]) -> (Option<&AtomicU64>, u32) {
        let hash = xxh3_64_with_seed(key, db.0.into());
        (
            self.places.get(hash as usize & (PLACES - 1)),
            (hash >> 40) as u32,
        )
    }
}

fn seconds(ms: u64) -> u32 {
    (ms / 1000).try_into().unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_use_of_a_key_is_known() {
        let access_stats = AccessStats::default();
        assert_eq!(access_stats.of(Db(0), b"k", 9_000), KeyUsage::default());
        access_stats.note(Db(0), b"k", 7_500);
        assert_eq!(access_stats.of(Db(0), b"k", 9_000).last_ms, Some(7_000));
        assert_eq!(access_stats.of(Db(1), b"k", 9_000).last_ms, None);
    }

    #[test]
    fn what_is_used_often_counts_more_and_less_after_a_while() {
        let access_stats = AccessStats::default();
        access_stats.count(true);
        for _ in 0..10_000 {
            access_stats.note(Db(0), b"hot", 60_000);
        }
        access_stats.note(Db(0), b"cold", 60_000);
        let frequency = |key: &[u8], now| access_stats.of(Db(0), key, now).frequency.unwrap();
        let hot = frequency(b"hot", 60_000);
        assert!(hot > 20 && frequency(b"cold", 60_000) <= INITIAL, "{hot}");
        assert_eq!(frequency(b"hot", 60_000 + 10 * 60_000), hot - 10);
        assert_eq!(frequency(b"never", 60_000), 0);
    }
}

//! Which keys are used most lately. One command in 64 is looked at; of the keys seen there the heaviest are kept (Metwally
//! et al. 2005, Space-Saving), and what is old fades. So a key that takes a hundredth of the load is there, and a quiet
//! one may be there by chance.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::base::lanes::Lanes;
use crate::commands::Spec;
use crate::commands::core::spec::Handler;
use crate::metrics::COUNTS_ANYTHING;
use crate::resp::Arguments;

/// One command in so many is looked at: a power of two.
const ONE_IN: u64 = 64;
/// Keys that are kept.
const KEPT: usize = 64;
/// After this time a use counts half.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// Bytes of a key that are shown.
const MAX_BYTES: usize = 64;

/// An estimate of the most used keys.
#[derive(Debug, Default)]
pub struct HotKeys {
    commands: Lanes<AtomicU64>,
    kept: Mutex<Kept>,
}

/// The keys kept, in lists side by side: they are looked through for most keys that come, and numbers are quick to compare.
#[derive(Debug, Default)]
struct Kept {
    keys: Vec<Bytes>,
    /// What stands for each in comparisons.
    hashes: Vec<u64>,
    /// How often each was seen, less what has faded.
    seen: Vec<f64>,
    at: Option<Instant>,
}

impl HotKeys {
    /// A command of a client is about to run.
    pub fn see(&self, spec: Option<&Spec>, args: &Arguments) {
        if !COUNTS_ANYTHING {
            return;
        }
        // Spread over the numbers, so that no rhythm of a client keeps step with it.
        let number = self
            .commands
            .mine()
            .fetch_add(1, Ordering::Relaxed)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        if number >> (u64::BITS - ONE_IN.trailing_zeros()) == 0
            && let Some(spec) =
                spec.filter(|spec| matches!(spec.run, Handler::Read(_) | Handler::Write(_)))
        {
            let positions = spec.keys.positions(args);
            self.note(
                positions.into_iter().filter_map(|at| args.get(at)),
                Instant::now(),
            );
        }
    }

    fn note<'a>(&self, keys: impl Iterator<Item = &'a Bytes>, now: Instant) {
        let mut kept = self.kept.lock();
        kept.fade(now);
        keys.for_each(|key| kept.count(key));
    }

    /// Keys with how many commands a second they get, the hottest first.
    pub fn hottest(&self, now: Instant) -> Vec<(Bytes, f64)> {
        let mut kept = self.kept.lock();
        kept.fade(now);
        let each = ONE_IN as f64 * std::f64::consts::LN_2 / HALF_LIFE.as_secs_f64();
        let mut keys: Vec<_> = kept
            .keys
            .iter()
            .cloned()
            .zip(kept.seen.iter().map(|seen| seen * each))
            .collect();
        keys.sort_by(|a, b| b.1.total_cmp(&a.1));
        keys
    }
}

impl Kept {
    fn fade(&mut self, now: Instant) {
        let since = self
            .at
            .replace(now)
            .map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        let left = 0.5f64.powf(since.as_secs_f64() / HALF_LIFE.as_secs_f64());
        self.seen.iter_mut().for_each(|seen| *seen *= left);
    }

    fn count(&mut self, key: &Bytes) {
        let shown = key.get(..MAX_BYTES).unwrap_or(key);
        let hash = xxh3_64(shown);
        if let Some(at) = self.hashes.iter().position(|known| *known == hash) {
            self.seen[at] += 1.0;
        } else if self.keys.len() < KEPT {
            self.keys.push(Bytes::copy_from_slice(shown));
            self.hashes.push(hash);
            self.seen.push(1.0);
        } else {
            let mut least = 0;
            for (at, seen) in self.seen.iter().enumerate() {
                least = if *seen < self.seen[least] { at } else { least };
            }
            // It may have been seen as often as the one that it replaces, for all that is known.
            self.seen[least] += 1.0;
            self.keys[least] = Bytes::copy_from_slice(shown);
            self.hashes[least] = hash;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::lookup;

    #[test]
    fn a_key_with_a_part_of_the_load_is_found_among_thousands_and_forgotten_when_it_cools() {
        let hot = HotKeys::default();
        let start = Instant::now();
        for round in 0..6_000u32 {
            let key = if round % 10 == 0 {
                "hot".to_owned()
            } else {
                format!("cold:{round}")
            };
            hot.note(
                [&Bytes::from(key)].into_iter(),
                start + Duration::from_millis(u64::from(round) * 10),
            );
        }
        // 100 looks a second are 6,400 commands, a tenth of them for one key.
        let end = start + Duration::from_secs(60);
        let (key, rate) = hot.hottest(end).swap_remove(0);
        assert_eq!(key, "hot");
        assert!((600.0..800.0).contains(&rate), "{rate}");
        assert!(hot.hottest(end + HALF_LIFE * 10)[0].1 < 1.0);
    }

    #[test]
    fn one_command_in_64_is_looked_at_whatever_their_rhythm() {
        let hot = HotKeys::default();
        let commands = ["get a", "mset b 1 c 2", "ping"].map(|line| -> Arguments {
            line.split(' ')
                .map(|word| Bytes::copy_from_slice(word.as_bytes()))
                .collect()
        });
        for round in 0..64_000 {
            let args = &commands[round % 3];
            hot.see(lookup(args).ok(), args);
        }
        let seen = |key: &str| {
            let kept = hot.kept.lock();
            kept.keys
                .iter()
                .position(|known| known == key)
                .map_or(0.0, |at| kept.seen[at])
        };
        assert!(
            [seen("a"), seen("b"), seen("c")]
                .iter()
                .all(|seen| (250.0..420.0).contains(seen)),
            "{hot:?}"
        );
        assert_eq!(hot.kept.lock().keys.len(), 3);
    }
}

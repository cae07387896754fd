//! Estimates the hottest keys. One command in 64 is sampled, the most frequent keys are kept (Metwally et al. 2005,
//! Space-Saving), and counts decay. A key with a hundredth of the load is listed, and a rarely used one may be listed by chance.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use redynamo_base::lanes::Lanes;
use redynamo_base::metrics::COUNTS_ANYTHING;
use redynamo_base::sort::IndirectSort;
use redynamo_commands::{Call, Prefixed, Spec};
use redynamo_resp::Arguments;

/// One in this many commands is sampled. It must be a power of two.
const ONE_IN: u64 = 64;
/// The number of keys that are tracked.
const KEPT: usize = 64;
/// The half-life of access counts.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// Keys are truncated to this length.
const MAX_BYTES: usize = 64;

/// An estimate of the most used keys.
#[derive(Debug, Default)]
pub struct HotKeys {
    commands: Lanes<AtomicU64>,
    kept: Mutex<Kept>,
}

/// The tracked keys, in parallel arrays: most samples need a linear search, which is fast over plain numbers.
#[derive(Debug, Default)]
struct Kept {
    keys: Vec<Bytes>,
    /// The hash of each key, for searching.
    hashes: Vec<u64>,
    /// The decayed sample count of each key.
    seen: Vec<f64>,
    at: Option<Instant>,
}

impl HotKeys {
    /// Counts a command that is about to run, and records its keys if it is sampled.
    pub(crate) fn see(&self, spec: Option<&'static Spec>, args: &Arguments) {
        if !COUNTS_ANYTHING {
            return;
        }
        // Choose the sampled commands by a hash of the command count. Sampling every n-th command could always pick the same one
        // from a periodic workload.
        let count = self.commands.mine().fetch_add(1, Ordering::Relaxed);
        let number = count.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        if number >> (u64::BITS - ONE_IN.trailing_zeros()) == 0
            && let Some(spec) = spec.filter(|spec| spec.allows(args.len()))
        {
            let call = Call { spec, args };
            let Call { spec, args } = Prefixed::of(&call).map_or(call, |it| it.inner);
            if spec.is_work_on_keys() {
                let positions = spec.keys.positions(args);
                let keys = positions.into_iter().filter_map(|at| args.get(at));
                self.note(keys, Instant::now());
            }
        }
    }

    fn note<'a>(&self, keys: impl Iterator<Item = &'a Bytes>, now: Instant) {
        let mut kept = self.kept.lock();
        kept.fade(now);
        keys.for_each(|key| kept.count(key));
    }

    /// Returns keys with their estimated commands per second, the hottest first.
    pub fn hottest(&self, now: Instant) -> Vec<(Bytes, f64)> {
        let mut kept = self.kept.lock();
        kept.fade(now);
        let each = ONE_IN as f64 * std::f64::consts::LN_2 / HALF_LIFE.as_secs_f64();
        let rates = kept.seen.iter().map(|seen| seen * each);
        let mut keys: Vec<_> = kept.keys.iter().cloned().zip(rates).collect();
        keys.sort_indirect_by(|a, b| b.1.total_cmp(&a.1));
        keys
    }
}

impl Kept {
    fn fade(&mut self, now: Instant) {
        let since = now.saturating_duration_since(self.at.replace(now).unwrap_or(now));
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
            // As in Space-Saving, the new key inherits the count of the key that it replaces.
            self.seen[least] += 1.0;
            self.keys[least] = Bytes::copy_from_slice(shown);
            self.hashes[least] = hash;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_commands::lookup;

    #[test]
    fn a_hot_key_is_found_among_thousands_and_its_rate_decays() {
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
        // 100 samples per second represent 6,400 commands per second. A tenth use the key `hot`, so its rate should be about 640.
        let end = start + Duration::from_secs(60);
        let (key, rate) = hot.hottest(end).swap_remove(0);
        assert_eq!(key, "hot");
        assert!((600.0..800.0).contains(&rate), "{rate}");
        assert!(hot.hottest(end + HALF_LIFE * 10)[0].1 < 1.0);
    }

    #[test]
    fn one_command_in_64_is_sampled_in_a_periodic_workload() {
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

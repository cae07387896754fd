//! Choosing keys to evict: the coldest of a sample.
//!
//! Rows are sorted by key hash, so consecutive rows form a random sample that costs one seek. Each region has a cursor that wraps
//! around, and contributes in proportion to its number of keys.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Reclaimer;
use crate::Replica;
use crate::cache::usage_table::{INITIAL_COUNT, lfu_decay_steps};
use crate::data_size::DataSize;
use crate::read::break_if;
use crate::region::RegionState;
use redynamo_base::eviction::{EvictionOrder, EvictionPolicy, EvictionRules};
use redynamo_base::id::{Db, Region};
use redynamo_base::kind::Kind;
use redynamo_base::rng::Rng;
use redynamo_causality::Cell;
use redynamo_causality::expiry::key_level_deadline;
use redynamo_model::key_reader::{kind_of_head, last_write_ms};
use redynamo_model::{RowKey, VisibleRow};

/// The minimum number of consecutive keys that eviction samples from a region, to amortize the cost of the seek.
const MIN_CONSECUTIVE_KEYS: u64 = 16;
/// The (minimum, maximum) number of keys read for one sample.
const MIN_SAMPLE_KEYS: u64 = 128;
const MAX_SAMPLE_KEYS: u64 = 16_384;
/// The maximum number of keys chosen for eviction at once.
const MAX_VICTIMS: u64 = 1024;

#[derive(Debug, Clone, Copy)]
pub struct RegionSize {
    pub keys: u64,
    expiring: u64,
    pub(super) data: DataSize,
}

impl RegionSize {
    /// Returns the region's size as `max-data` counts it.
    pub fn bytes(&self) -> u64 {
        self.data.bytes()
    }

    /// Returns an upper bound on the number of keys that `policy` may evict.
    pub(crate) fn max_evictable_keys(&self, policy: EvictionPolicy) -> u64 {
        if policy.is_volatile {
            self.expiring
        } else {
            self.keys
        }
    }
}

/// A key to evict.
#[derive(Debug)]
pub struct Victim {
    pub db: Db,
    pub key: Bytes,
    /// The key's last write time, in milliseconds since the epoch.
    pub written_ms: u64,
    /// Whether the key may be evicted only while it has an expiry.
    pub needs_expiry: bool,
    bytes: u64,
    /// The eviction priority; the lowest is evicted first.
    rank: (u8, u64),
}

/// Samples keys to choose which to evict.
pub struct VictimPicker {
    /// The token at which each region's next sample begins.
    cursors: BTreeMap<Region, u64>,
    /// The number of keys sampled since an evictable key was last found.
    keys_read_without_victim: u64,
    rng: Rng,
}

impl Reclaimer<'_> {
    /// Returns a region's size, or `None` if the region is locked. With `wait_for_lock`, first waits briefly for the lock.
    pub fn region_size(&self, region: Region, wait_for_lock: bool) -> Option<RegionSize> {
        let size = |state: &RegionState| {
            let tally = state.key_counts();
            RegionSize {
                keys: tally.keys,
                expiring: tally.expiring,
                data: state.size,
            }
        };
        match self.regions.try_lock_existing(region) {
            Some(state) => Some(size(&state)),
            None if wait_for_lock => self.regions.lock_with_timeout(region).as_deref().map(size),
            None => None,
        }
    }
}

impl VictimPicker {
    pub fn new(seed: u64) -> VictimPicker {
        VictimPicker {
            cursors: BTreeMap::new(),
            keys_read_without_victim: 0,
            rng: Rng::new(seed),
        }
    }

    /// Chooses keys to evict, totalling up to about `bytes_to_free`. Returns `None` if the policies allow evicting no key of these
    /// regions. Blocks.
    ///
    /// The priorities of different policies cannot be compared, so each policy frees a share in proportion to its data.
    pub fn pick(
        &mut self,
        replica: &Replica,
        mut regions: Vec<(Region, RegionSize)>,
        rules: &EvictionRules,
        bytes_to_free: u64,
        now: u64,
    ) -> Option<Vec<Victim>> {
        let policy_of = |(region, _): &(Region, RegionSize)| rules.policy_of(region.db);
        let bytes = |all: &[(Region, RegionSize)]| all.iter().map(|it| it.1.bytes()).sum::<u64>();
        regions.retain(|it| policy_of(it).is_some_and(|own| it.1.max_evictable_keys(own) > 0));
        let (total, mut victims) = (bytes(&regions).max(1), None::<Vec<Victim>>);
        while let Some(policy) = regions.first().map(policy_of) {
            let alike = Vec::from_iter(regions.extract_if(.., |it| policy_of(it) == policy));
            let share = bytes_to_free as f64 * (bytes(&alike) as f64 / total as f64);
            let rules = EvictionRules {
                policy,
                ..rules.clone()
            };
            let share = (share.ceil() as u64).max(1);
            if let Some(more) = self.pick_by_policy(replica, alike, &rules, share, now) {
                victims.get_or_insert_default().extend(more);
            }
        }
        victims
    }

    /// Like [`Self::pick`], for regions that all have keys which the policy of `rules` may evict.
    fn pick_by_policy(
        &mut self,
        replica: &Replica,
        regions: Vec<(Region, RegionSize)>,
        rules: &EvictionRules,
        bytes_to_free: u64,
        now: u64,
    ) -> Option<Vec<Victim>> {
        let (policy, samples) = (rules.policy?, rules.samples.clamp(1, 64));
        let sum =
            |of: &dyn Fn(&RegionSize) -> u64| regions.iter().map(|(_, size)| of(size)).sum::<u64>();
        let (keys, eligible) = (sum(&|it| it.keys), sum(&|it| it.max_evictable_keys(policy)));
        let average = sum(&RegionSize::bytes).checked_div(keys)?.max(1);
        let count = bytes_to_free.div_ceil(average).min(MAX_VICTIMS);
        let to_read =
            ((count * samples).max(MIN_SAMPLE_KEYS) * keys / eligible).min(MAX_SAMPLE_KEYS);
        // Commit pending writes first: sampling reads the store directly, and would miss keys that the counts above include.
        replica.committer.commit_pending();
        let mut sample = Vec::new();
        for (region, size) in &regions {
            let share = to_read as f64 * size.keys as f64 / keys as f64;
            let run = (share.ceil() as u64)
                .max(MIN_CONSECUTIVE_KEYS)
                .min(size.keys);
            if self.rng.chance(share / run as f64) {
                self.keys_read_without_victim += run;
                sample.extend(self.sample_region(replica, (*region, size), run, rules, now));
            }
        }
        if sample.is_empty() {
            // A volatile policy may never find a key: a hash whose fields alone have TTLs counts as expiring, but cannot be
            // evicted. So give up after enough unsuccessful sampling.
            return (!policy.is_volatile || self.keys_read_without_victim < 4 * keys)
                .then(Vec::new);
        }
        self.keys_read_without_victim = 0;
        sample.sort_unstable_by_key(|victim| victim.rank);
        sample.truncate((sample.len() as u64).div_ceil(samples).min(MAX_VICTIMS) as usize);
        let mut chosen = 0;
        sample.retain(|victim| {
            let is_needed = chosen < bytes_to_free;
            chosen += victim.bytes;
            is_needed
        });
        Some(sample)
    }

    /// Samples a region's keys, continuing where the last sample ended. Returns the evictable ones with their eviction
    /// priorities.
    fn sample_region(
        &mut self,
        replica: &Replica,
        (region, size): (Region, &RegionSize),
        mut keys_to_sample: u64,
        rules: &EvictionRules,
        now: u64,
    ) -> Vec<Victim> {
        let (mut found, db) = (Vec::new(), region.db);
        let reader = replica.reader();
        let cursor = self.cursors.entry(region).or_default();
        for (from, to) in [(*cursor, u64::MAX), (0, *cursor)] {
            let walked = reader.walk_heads(region, from, to, |token, key, head| {
                *cursor = token.raw() + 1;
                keys_to_sample -= u64::from(kind_of_head(head, 0).is_some());
                let rank = eviction_priority(replica, (db, &key, head), rules, now, &mut self.rng);
                if let Some(rank) = rank {
                    let row = RowKey::head_with_token(db, token, &key);
                    found.push(Victim {
                        db,
                        bytes: size.data.estimate_key_bytes(&row, head),
                        key,
                        written_ms: last_write_ms(head).unwrap_or(0),
                        needs_expiry: rules.policy.is_some_and(|it| it.is_volatile),
                        rank,
                    });
                }
                break_if(keys_to_sample == 0)
            });
            if let Err(fault) = walked {
                tracing::debug!(%region, %fault, "could not sample keys for eviction");
            }
            if keys_to_sample == 0 {
                break;
            }
        }
        found
    }
}

/// Returns a key's place in the order of eviction; `None` if it must stay. Expired keys come first.
fn eviction_priority(
    replica: &Replica,
    (db, key, head): (Db, &Bytes, &Cell),
    rules: &EvictionRules,
    now: u64,
    rng: &mut Rng,
) -> Option<(u8, u64)> {
    let deadline = match kind_of_head(head, now) {
        None => return kind_of_head(head, 0).map(|_| (0, 0)),
        Some(Kind::Text) => VisibleRow::from_versions(head.versions(), now)?
            .deadline()
            .ms(),
        Some(_) => key_level_deadline(head.versions()).unless_passed(now).ms(),
    };
    let policy = rules
        .policy
        .filter(|it| !it.is_volatile || deadline.is_some())?;
    let written = last_write_ms(head)?;
    let usage = replica.access_stats().usage_of(db, key, now);
    Some(match policy.order {
        EvictionOrder::Lru => (0, usage.last_access_ms(written)),
        EvictionOrder::Lfu => {
            // After a restart or a failover, a key's last write is its only known access. So use at least the LFU counter of a
            // key created at that time.
            let decay = lfu_decay_steps(now.saturating_sub(written), rules.decay_minutes);
            let least = INITIAL_COUNT.saturating_sub(decay);
            let frequency = usage.frequency.unwrap_or(0).max(least);
            (frequency, usage.last_access_ms(written))
        }
        EvictionOrder::Lrm => (0, written),
        EvictionOrder::Ttl => (0, deadline?),
        EvictionOrder::Random => (0, rng.next_u64()),
    })
}

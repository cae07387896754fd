//! Cheap latency histograms from a microsecond to a minute. With eight buckets per power of two, quantiles are accurate to about
//! a tenth. Many threads can record into [`Latencies`]; a [`DecayingWindow`] gives old samples less weight.

use std::iter::Sum;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The number of buckets per power of two.
const PARTS: u64 = 8;
/// The number of powers of two that the buckets cover, starting at 8 microseconds.
const OCTAVES: u64 = 23;
pub(crate) const BUCKETS: usize = ((OCTAVES + 1) * PARTS) as usize;

#[inline]
fn bucket_of(took: Duration) -> usize {
    let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    if micros < PARTS {
        return micros as usize;
    }
    let octave = u64::from(micros.ilog2()) - u64::from(PARTS.ilog2());
    let part = (micros >> octave) - PARTS;
    (((octave + 1) * PARTS + part) as usize).min(BUCKETS - 1)
}

fn upper_bound(bucket: usize) -> Duration {
    let (octave, part) = (bucket as u64 / PARTS, bucket as u64 % PARTS);
    let micros = match octave {
        0 => part + 1,
        octave => (PARTS + part + 1) << (octave - 1),
    };
    Duration::from_micros(micros)
}

/// A histogram that collects latencies until [`Latencies::take`] drains it.
#[derive(Debug)]
pub struct Latencies([AtomicU32; BUCKETS]);

impl Default for Latencies {
    #[inline]
    fn default() -> Self {
        Latencies([const { AtomicU32::new(0) }; BUCKETS])
    }
}

impl Latencies {
    #[inline]
    pub fn note(&self, took: Duration) {
        self.0[bucket_of(took)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts and resets them.
    #[inline]
    pub fn take(&self) -> BucketCounts {
        let mut counts = BucketCounts::default();
        for (bucket, count) in self.0.iter().enumerate() {
            if count.load(Ordering::Relaxed) > 0 {
                counts.add(bucket, count.swap(0, Ordering::Relaxed));
            }
        }
        counts
    }
}

/// The sample counts of a histogram's non-empty buckets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketCounts {
    buckets: Vec<(usize, u32)>,
    total: u64,
}

impl BucketCounts {
    fn add(&mut self, bucket: usize, count: u32) {
        self.buckets.push((bucket, count));
        self.total += u64::from(count);
    }

    /// The number of samples.
    pub fn total(&self) -> u64 {
        self.total
    }
}

impl Sum for BucketCounts {
    fn sum<I: Iterator<Item = BucketCounts>>(all: I) -> Self {
        let mut sum = BucketCounts::default();
        for (bucket, count) in all.flat_map(|counts| counts.buckets) {
            sum.add(bucket, count);
        }
        sum
    }
}

impl FromIterator<Duration> for BucketCounts {
    fn from_iter<I: IntoIterator<Item = Duration>>(all: I) -> Self {
        let latencies = Latencies::default();
        all.into_iter().for_each(|took| latencies.note(took));
        latencies.take()
    }
}

/// A latency histogram in which older samples weigh less.
#[derive(Debug, Clone)]
pub struct DecayingWindow {
    weights: Box<[f32; BUCKETS]>,
    total: f32,
}

impl Default for DecayingWindow {
    fn default() -> Self {
        DecayingWindow {
            weights: Box::new([0.0; BUCKETS]),
            total: 0.0,
        }
    }
}

impl DecayingWindow {
    pub fn note(&mut self, took: Duration) {
        self.weights[bucket_of(took)] += 1.0;
        self.total += 1.0;
    }

    /// Adds a batch of samples.
    pub fn add(&mut self, counts: &BucketCounts) {
        for (bucket, count) in &counts.buckets {
            self.weights[*bucket] += *count as f32;
        }
        self.total += counts.total as f32;
    }

    /// Multiplies the weight of every sample by `part`.
    pub fn fade(&mut self, part: f32) {
        self.weights.iter_mut().for_each(|weight| *weight *= part);
        self.total = self.weights.iter().sum();
    }

    /// Returns the effective number of samples, in which older samples count for less than one.
    pub fn weight(&self) -> f32 {
        self.total
    }

    /// Returns the latency at the quantile `part` (0 to 1), or `None` without samples. Overestimates by less than a quarter, and
    /// never underestimates.
    pub fn quantile(&self, part: f32) -> Option<Duration> {
        if self.total < 0.5 {
            return None;
        }
        let rank = self.total * part;
        let mut below = 0.0;
        let last = self.weights.iter().rposition(|weight| *weight > 0.0)?;
        let reached = self.weights.iter().position(|weight| {
            below += weight;
            below >= rank && below > 0.0
        });
        Some(upper_bound(reached.unwrap_or(last).min(last)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn micros(micros: u64) -> Duration {
        Duration::from_micros(micros)
    }

    proptest! {
        #[test]
        fn the_latency_histogram_rounds_a_duration_up_by_at_most_an_eighth(us in 0u64..60_000_000) {
            let bound = upper_bound(bucket_of(micros(us)));
            prop_assert!(micros(us) < bound, "{us} {bound:?}");
            prop_assert!(bound <= micros(us + us / 8 + 1), "{us} {bound:?}");
        }
    }

    #[test]
    fn latency_bucket_bounds_increase_and_huge_durations_fall_into_the_last_bucket() {
        assert!((1..BUCKETS).all(|at| upper_bound(at) > upper_bound(at - 1)));
        assert_eq!(bucket_of(Duration::from_secs(1 << 40)), BUCKETS - 1);
        assert!(upper_bound(BUCKETS - 1) >= Duration::from_secs(60));
    }

    #[test]
    fn latency_quantiles_are_never_underestimated_and_at_most_a_seventh_too_high() {
        let mut window = DecayingWindow::default();
        assert_eq!(window.quantile(0.99), None);
        window.add(&(1..=1000).map(micros).collect());
        let near = |part: f32, us: u64| {
            let found = window.quantile(part).unwrap();
            assert!(
                found >= micros(us) && found <= micros(us + us / 7 + 1),
                "{part}: {found:?}"
            );
        };
        near(0.5, 500);
        near(0.99, 990);
        near(1.0, 1000);
        near(0.0, 1);
    }

    #[test]
    fn latency_quantiles_follow_recent_samples_as_old_ones_decay() {
        let mut window = DecayingWindow::default();
        window.add(&std::iter::repeat_n(micros(100), 1000).collect());
        for _ in 0..20 {
            window.fade(0.5);
            window.add(&std::iter::repeat_n(micros(5000), 10).collect());
        }
        assert!(window.quantile(0.5) >= Some(micros(5000)));
        assert!(window.weight() < 21.0);
    }

    #[test]
    fn take_drains_the_histogram() {
        let latencies = Latencies::default();
        (0..5).for_each(|_| latencies.note(micros(7)));
        assert_eq!(latencies.take().total(), 5);
        assert_eq!(latencies.take(), BucketCounts::default());
    }
}

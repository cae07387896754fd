//! Duration histograms with fixed buckets, recorded in atomics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::{COUNTS_ANYTHING, Metric, MetricKind, Timings};

/// The upper bounds of the buckets, in microseconds. Longer durations fall into the `+Inf` bucket.
pub const BUCKETS_US: [u64; 16] = [
    25, 50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 102_400, 409_600,
    1_638_400, 6_553_600,
];

/// The bucket that a time falls into.
#[inline]
pub fn bucket_of(micros: u64) -> usize {
    // Compute the index with a logarithm instead of searching `BUCKETS_US`, because this runs for every command. Each bound is
    // twice the previous one up to index `DOUBLING`, and four times after that.
    let doublings = (micros.saturating_sub(1) / BUCKETS_US[0])
        .checked_ilog2()
        .map_or(0, |log| log as usize + 1);
    if doublings <= DOUBLING {
        doublings
    } else {
        (DOUBLING + (doublings - DOUBLING).div_ceil(2)).min(BUCKETS_US.len())
    }
}

/// The index of the last histogram bucket whose upper bound is twice the previous bound.
const DOUBLING: usize = 12;

/// The maximum number of series in one histogram.
const MOST_SERIES: usize = 8;

/// A histogram metric of durations, with one series for each of a fixed set of label combinations.
#[derive(Debug)]
pub struct Times {
    metric: Metric,
    series: &'static [&'static [&'static str]],
    sets: [Set; MOST_SERIES],
}

/// The bucket counts and sum of one series.
#[derive(Debug)]
struct Set {
    buckets: [AtomicU64; BUCKETS_US.len() + 1],
    micros: AtomicU64,
}

impl Times {
    pub(super) const fn new(
        name: &'static str,
        labels: &'static [&'static str],
        series: &'static [&'static [&'static str]],
        help: &'static str,
    ) -> Times {
        assert!(
            !series.is_empty() && series.len() <= MOST_SERIES,
            "a few series"
        );
        let metric = Metric {
            name,
            kind: MetricKind::Histogram,
            labels,
            help,
        };
        Times {
            metric,
            series,
            sets: [const { Set::new() }; MOST_SERIES],
        }
    }

    pub fn metric(&self) -> &Metric {
        &self.metric
    }

    /// Records a duration in the series with this index.
    #[inline]
    pub fn note(&self, series: usize, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        if let Some(set) = self.sets.get(series).filter(|_| COUNTS_ANYTHING) {
            set.buckets[bucket_of(micros)].fetch_add(1, Ordering::Relaxed);
            set.micros.fetch_add(micros, Ordering::Relaxed);
        }
    }

    /// Returns the label values and a snapshot of each series.
    pub fn all(&self) -> impl Iterator<Item = (&'static [&'static str], Timings)> + '_ {
        let timings = self.sets.iter().map(Set::timings);
        self.series.iter().copied().zip(timings)
    }

    pub(crate) fn reset(&self) {
        self.sets.iter().for_each(Set::reset);
    }
}

impl Set {
    const fn new() -> Set {
        Set {
            buckets: [const { AtomicU64::new(0) }; BUCKETS_US.len() + 1],
            micros: AtomicU64::new(0),
        }
    }

    fn timings(&self) -> Timings {
        let counts = self.buckets.each_ref().map(|it| it.load(Ordering::Relaxed));
        Timings::of(&counts, self.micros.load(Ordering::Relaxed))
    }

    fn reset(&self) {
        for number in self.buckets.iter().chain([&self.micros]) {
            number.store(0, Ordering::Relaxed);
        }
    }
}

impl Timings {
    /// Builds a snapshot from the counts for [`BUCKETS_US`] and `+Inf`, and a sum in microseconds.
    pub fn of(counts: &[u64; BUCKETS_US.len() + 1], micros: u64) -> Timings {
        let mut so_far = 0;
        let cumulative = BUCKETS_US.iter().zip(counts).map(|(us, count)| {
            so_far += count;
            (*us as f64 / 1e6, so_far)
        });
        // The count is derived from the buckets, so that `+Inf` is never below a lower bucket despite concurrent updates.
        Timings {
            cumulative: cumulative.collect(),
            count: counts.iter().sum(),
            sum: micros as f64 / 1e6,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_falls_into_the_smallest_bucket_that_contains_it() {
        let near = BUCKETS_US
            .iter()
            .flat_map(|bound| [bound - 1, *bound, bound + 1]);
        for micros in near.chain([0, 1, 307_200, u64::MAX]) {
            assert_eq!(
                bucket_of(micros),
                BUCKETS_US.partition_point(|bound| *bound < micros),
                "{micros}"
            );
        }
    }

    #[test]
    fn durations_are_counted_per_series_in_cumulative_buckets() {
        static TIMES: Times = Times::new("x_seconds", &["op"], &[&["read"], &["write"]], "Help.");
        for micros in [25, 26, 50, 7_000_000] {
            TIMES.note(1, Duration::from_micros(micros));
        }
        TIMES.note(MOST_SERIES, Duration::ZERO);
        let all: Vec<_> = TIMES.all().collect();
        assert_eq!((all.len(), all[0].0, all[0].1.count), (2, &["read"][..], 0));
        let Timings {
            cumulative,
            count,
            sum,
        } = &all[1].1;
        assert_eq!(
            (&cumulative[..3], *count),
            (&[(0.000025, 1), (0.00005, 3), (0.0001, 3)][..], 4)
        );
        assert!((sum - 7.000101).abs() < 1e-9, "{sum}");
        TIMES.reset();
        assert_eq!(
            TIMES.all().map(|(_, timings)| timings.count).sum::<u64>(),
            0
        );
    }
}

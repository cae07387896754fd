//! Pure logic that detects stalled commits and decides which writes to accept for the free disk space and index memory.
//!
//! Deletions are accepted with less free disk space than other writes, but still need some, because they use space before they
//! free it. A node that is low on space stops coordinating. It still counts in read quorums, since reads would otherwise fail
//! when all disks fill. It resumes when free space exceeds the threshold by a quarter of `disk-free-min`.

use std::time::Duration;

use redynamo_base::memory::index_limit;
use redynamo_replica::AcceptedWrites;
use redynamo_storage::StoreUsage;

/// The watchdog counts at most this much stall time between two checks, so that a process that was suspended is not considered
/// hung.
const MAX_CHECK_GAP: Duration = Duration::from_secs(1);

/// Measures how long a progress counter has been stuck behind its target.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    reached: u64,
    checked: Option<Duration>,
    still: Duration,
}

impl Watchdog {
    /// Returns how long work has been pending (`goal` ahead of `reached`) without progress. `now`
    /// comes from any monotonic clock.
    pub(crate) fn measure_stall(&mut self, now: Duration, goal: u64, reached: u64) -> Duration {
        let last = self.checked.unwrap_or(now);
        let since = now.saturating_sub(last).min(MAX_CHECK_GAP);
        let moved = reached != self.reached || goal <= reached;
        self.still = if moved {
            Duration::ZERO
        } else {
            self.still + since
        };
        (self.reached, self.checked) = (reached, Some(now));
        self.still
    }
}

/// The default of `disk-free-min`, in bytes. If the setting has this value and an eighth of the disk is smaller, that eighth is
/// used instead.
const DEFAULT_MIN_FREE_BYTES: u64 = 64 << 20;

/// The free disk space that is required, by purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskNeeds {
    /// The value of `disk-free-min`.
    set: u64,
    /// The effective `disk-free-min`. Deletions may use half of this reserve, compactions and flushes all of it.
    least: u64,
    /// The space needed to flush the memtables.
    unwritten: u64,
    /// The space needed for the next compaction.
    merging: u64,
    /// Whether the store cannot accept writes until the next compaction finishes.
    is_congested: bool,
}

impl DiskNeeds {
    /// Computes the requirements from `disk-free-min` (`set`), the disk's `size` and the store's `usage`.
    pub(crate) fn from_usage(set: u64, size: u64, usage: &StoreUsage) -> DiskNeeds {
        let least = if set == DEFAULT_MIN_FREE_BYTES {
            set.min(size / 8)
        } else {
            set
        };
        DiskNeeds {
            set,
            least,
            unwritten: usage.memtable_bytes,
            merging: usage.merge_bytes,
            is_congested: usage.is_congested,
        }
    }

    /// Returns the free space below which only deletions are accepted; 0 if there is no limit.
    pub(crate) fn min_free_bytes(&self) -> u64 {
        match self.least {
            0 => 0,
            least => least
                .saturating_add(self.unwritten)
                .saturating_add(self.merging),
        }
    }

    /// Returns the free space needed to accept all writes again, including space for flushes and compaction.
    pub(crate) fn free_bytes_to_resume(self) -> u64 {
        [self.least / 4, self.unwritten, self.merging]
            .into_iter()
            .fold(self.least, u64::saturating_add)
    }

    /// Returns the disk space requirements, excluding the space for the next compaction.
    pub(crate) fn without_merge_space(self) -> DiskNeeds {
        DiskNeeds { merging: 0, ..self }
    }

    /// Which changes to accept with `free` bytes left, given the previous level `before`. A
    /// restriction is lifted only with some margin, so that it does not flap.
    pub(crate) fn allowed_intake(&self, free: u64, before: AcceptedWrites) -> AcceptedWrites {
        let spare = |given_up: bool| if given_up { self.least / 4 } else { 0 };
        if self.is_congested || free < self.least / 2 + spare(before == AcceptedWrites::Nothing) / 2
        {
            AcceptedWrites::Nothing
        } else if free < self.min_free_bytes() + spare(before != AcceptedWrites::All) {
            AcceptedWrites::Removals
        } else {
            AcceptedWrites::All
        }
    }

    /// Returns whether free disk space is so low that writes could reach the limit at any moment.
    pub(crate) fn is_near_limit(&self, free: u64) -> bool {
        self.least > 0 && free < self.min_free_bytes().saturating_add(DEFAULT_MIN_FREE_BYTES)
    }

    /// Returns whether half of the disk space reserve is used up. Writes are then refused at once, without the usual delay that
    /// lets peers take over.
    pub(crate) fn is_critically_low(&self, free: u64) -> bool {
        free < self.min_free_bytes().saturating_sub(self.least / 2)
    }

    /// Returns the message that explains why writes are restricted.
    pub(crate) fn restriction_message(&self, free: u64) -> String {
        if self.is_congested {
            return format!(
                "too many tables wait to be merged, which needs up to {} of disk space, and {} are free",
                format_megabytes(self.merging),
                format_megabytes(free)
            );
        }
        let part = if self.least < self.set {
            let least = format_megabytes(self.least);
            format!(", capped at an eighth of the disk, {least}")
        } else {
            String::new()
        };
        let work = self.unwritten.saturating_add(self.merging);
        format!(
            "only {} of the disk are free, and {} are required: 'disk-free-min' is {}{part}, and {} are for flushes and \
             compaction",
            format_megabytes(free),
            format_megabytes(self.min_free_bytes().saturating_add(self.least / 4)),
            format_megabytes(self.set),
            format_megabytes(work)
        )
    }
}

/// The memory that table indexes use. They cannot be evicted, so at the limit only deletions are accepted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexMemory {
    used: u64,
    limit: u64,
}

impl IndexMemory {
    pub(crate) fn from_usage(maxmemory: Option<u64>, usage: &StoreUsage) -> IndexMemory {
        IndexMemory {
            used: usage.index_bytes,
            limit: index_limit(maxmemory, usage.index_limit_bytes).unwrap_or(u64::MAX),
        }
    }

    /// Returns whether a few flushes could reach the limit.
    pub(crate) fn is_near_limit(&self) -> bool {
        self.used > self.limit / 2
    }

    /// Returns why only deletions are accepted, if so. The restriction is lifted with some margin, so that it does not flap.
    pub(crate) fn restriction_message(&self, before: AcceptedWrites) -> Option<String> {
        let margin = if before == AcceptedWrites::All {
            0
        } else {
            self.limit / 8
        };
        (self.used > self.limit - margin).then(|| format!(
            "table indexes need {} of memory, and have {}: raise 'maxmemory', or delete keys with long names, fields or members",
            format_megabytes(self.used),
            format_megabytes(self.limit)
        ))
    }
}

/// Formats a byte count in megabytes.
pub(crate) fn format_megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / (1024.0 * 1024.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn table_indexes_restrict_writes_only_above_an_eighth_of_an_explicit_maxmemory() {
        let refuses = |maxmemory: Option<u64>, used: u64, before| {
            let usage = StoreUsage {
                index_bytes: used << 20,
                index_limit_bytes: 32 << 20,
                ..StoreUsage::default()
            };
            IndexMemory::from_usage(maxmemory.map(|it| it << 20), &usage)
                .restriction_message(before)
                .is_some()
        };
        assert!(
            refuses(Some(256), 33, AcceptedWrites::All)
                && !refuses(Some(256), 32, AcceptedWrites::All)
        );
        assert!(
            refuses(Some(256), 29, AcceptedWrites::Removals)
                && !refuses(Some(256), 28, AcceptedWrites::Removals)
        );
        assert!(!refuses(Some(512), 33, AcceptedWrites::Removals), "raised");
        assert!(!refuses(Some(128), 32, AcceptedWrites::All), "lowered");
        assert!(!refuses(None, 1_000, AcceptedWrites::All));
    }

    #[test]
    fn stall_time_grows_only_while_pending_work_makes_no_progress() {
        let mut dog = Watchdog::default();
        assert_eq!(
            dog.measure_stall(ms(0), 5, 3),
            ms(0),
            "it may have come this far just now"
        );
        assert_eq!(dog.measure_stall(ms(200), 5, 3), ms(200));
        assert_eq!(
            dog.measure_stall(ms(400), 9, 3),
            ms(400),
            "more to do is no progress"
        );
        assert_eq!(
            dog.measure_stall(ms(600), 9, 4),
            ms(0),
            "a little progress is enough"
        );
        assert_eq!(dog.measure_stall(ms(800), 9, 4), ms(200));
        assert_eq!(dog.measure_stall(ms(1_000), 9, 9), ms(0));
        assert_eq!(
            dog.measure_stall(ms(9_000), 9, 9),
            ms(0),
            "nothing to do is no standstill"
        );
        assert_eq!(dog.measure_stall(ms(9_100), 10, 9), ms(100));
    }

    #[test]
    fn the_watchdog_counts_a_long_process_suspension_as_only_a_one_second_stall() {
        let mut dog = Watchdog::default();
        dog.measure_stall(ms(0), 5, 3);
        assert_eq!(dog.measure_stall(ms(600_000), 5, 3), MAX_CHECK_GAP);
        assert_eq!(dog.measure_stall(ms(600_100), 5, 5), ms(0));
    }

    const MIB: u64 = 1 << 20;

    #[test]
    fn low_disk_space_restricts_writes_with_hysteresis() {
        use AcceptedWrites::{All, Leaving, Nothing, Removals};
        let needs = DiskNeeds::from_usage(
            800,
            1 << 40,
            &StoreUsage {
                memtable_bytes: 50,
                merge_bytes: 150,
                ..StoreUsage::default()
            },
        );
        let cases = [
            (1000, All, All),
            (999, All, Removals),
            (400, All, Removals),
            (399, All, Nothing),
            (0, All, Nothing),
            (999, Leaving, Removals),
            (1199, Leaving, Removals),
            (1200, Leaving, All),
            (1000, Removals, Removals),
            (1199, Removals, Removals),
            (1200, Removals, All),
            (399, Removals, Nothing),
            (499, Nothing, Nothing),
            (500, Nothing, Removals),
            (1199, Nothing, Removals),
            (1200, Nothing, All),
        ];
        for (free, before, after) in cases {
            assert_eq!(
                needs.allowed_intake(free, before),
                after,
                "{free} free, {before:?} before"
            );
        }
        let none = DiskNeeds::from_usage(
            0,
            1 << 40,
            &StoreUsage {
                merge_bytes: 150,
                ..StoreUsage::default()
            },
        );
        for before in [All, Removals, Nothing] {
            assert_eq!(none.allowed_intake(0, before), All, "no margin, no limit");
        }
    }

    #[test]
    fn compaction_backlog_blocks_writes_regardless_of_the_disk_reserve() {
        let usage = StoreUsage {
            merge_bytes: 90 * MIB,
            is_congested: true,
            ..StoreUsage::default()
        };
        for set in [0, DEFAULT_MIN_FREE_BYTES] {
            let needs = DiskNeeds::from_usage(set, 1 << 40, &usage);
            assert_eq!(
                needs.allowed_intake(60 * MIB, AcceptedWrites::Removals),
                AcceptedWrites::Nothing
            );
            let message = needs.restriction_message(60 * MIB);
            assert!(
                message.contains("merged, which needs up to 90.0 MB"),
                "{message}"
            );
        }
    }

    #[test]
    fn free_disk_space_counts_as_low_near_the_reserve_and_critical_below_half_of_it() {
        let needs = DiskNeeds::from_usage(
            12 * MIB,
            100 * MIB,
            &StoreUsage {
                memtable_bytes: 9 * MIB,
                ..StoreUsage::default()
            },
        );
        let seen = [85, 84, 15, 14].map(|free| {
            (
                needs.is_near_limit(free * MIB),
                needs.is_critically_low(free * MIB),
            )
        });
        assert_eq!(
            seen,
            [(false, false), (true, false), (true, false), (true, true)]
        );
        assert!(
            !DiskNeeds::from_usage(0, 100 * MIB, &StoreUsage::default()).is_near_limit(0),
            "no margin, no limit"
        );
    }

    #[test]
    fn low_disk_message_states_the_configured_and_effective_reserve() {
        let usage = StoreUsage {
            memtable_bytes: MIB,
            merge_bytes: 2 * MIB,
            ..StoreUsage::default()
        };
        let message =
            DiskNeeds::from_usage(32 * MIB, 100 * MIB, &usage).restriction_message(30 * MIB);
        assert!(
            message.starts_with("only 30.0 MB of the disk are free, and 43.0 MB are required"),
            "{message}"
        );
        assert!(
            message.contains("'disk-free-min' is 32.0 MB, and 3.0 MB are for"),
            "{message}"
        );
        let small = DiskNeeds::from_usage(DEFAULT_MIN_FREE_BYTES, 80 * MIB, &usage);
        assert_eq!(small.min_free_bytes(), 13 * MIB);
        let message = small.restriction_message(MIB);
        assert!(
            message
                .contains("'disk-free-min' is 64.0 MB, capped at an eighth of the disk, 10.0 MB"),
            "{message}"
        );
    }
}

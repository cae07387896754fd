//! Derives a limit on the data size from a nearly full disk. The caller supplies times and sizes.
//!
//! An LSM tree frees space long after a deletion, so evicting until space is free would evict everything. Instead the limit is
//! lowered once, by the fraction that the files must shrink. It is lowered again only if compaction has stopped and space is
//! still low.

/// How long disk space must stay low, with no compaction running, before eviction lowers the data size limit again.
const GRACE_MS: u64 = 3_000;

/// A measurement of the disk, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskMeasurement {
    /// The capacity of the disk.
    pub size: u64,
    pub free: u64,
    /// The total size of the store's files.
    pub stored: u64,
    /// The free space that the node needs to accept writes.
    pub reserve: u64,
    /// Whether a flush or a compaction is running.
    pub is_compacting: bool,
}

impl DiskMeasurement {
    /// Returns the disk space available to the store: the size of its files plus the free space, minus the reserve. If it is 0,
    /// even evicting all keys would leave no room for writes.
    fn usable_bytes(&self) -> u64 {
        self.free
            .saturating_add(self.stored)
            .saturating_sub(self.reserve)
    }

    /// Returns how many bytes clients may write before the next disk measurement. Each byte needs four bytes of free space: it is
    /// stored in the write-ahead log and in a table, and each copy raises the required reserve by as much again.
    pub(super) fn writable_bytes(&self) -> Option<u64> {
        let usable = self.usable_bytes();
        (usable > 0).then(|| self.bytes_above_reserve().saturating_sub(usable / 32) / 4)
    }

    fn bytes_above_reserve(&self) -> u64 {
        self.free.saturating_sub(self.reserve)
    }

    /// Estimates the data size at which the disk would have `free_bytes` left, from the ratio of the current size `data_bytes` to
    /// the size of the files. Overwritten rows that await compaction can only lower the estimate.
    fn max_data_for_free_space(&self, data_bytes: u64, free_bytes: u64) -> u64 {
        let files = self
            .free
            .saturating_add(self.stored)
            .saturating_sub(free_bytes);
        (data_bytes as f64 * files as f64 / self.stored.max(1) as f64) as u64
    }
}

/// The limit on the data size that a nearly full disk imposes.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskDataLimit {
    pub(crate) bytes: u64,
    /// The target amount of free disk space.
    free: u64,
    /// Since when space has been low with no eviction or compaction in progress.
    idle_since_ms: u64,
    has_flushed: bool,
}

impl DiskDataLimit {
    /// Computes the data size above which keys are evicted to keep the disk from filling, given the `previous` limit and a new
    /// measurement. Returns `None` if no limit is needed.
    pub(crate) fn recompute(
        previous: Option<DiskDataLimit>,
        disk: &DiskMeasurement,
        data_bytes: u64,
        now_ms: u64,
    ) -> Option<DiskDataLimit> {
        let usable = disk.usable_bytes();
        let is_short = disk.bytes_above_reserve() < usable / 16;
        let kept = previous.filter(|it| usable > 0 && data_bytes > 0 && disk.free / 2 < it.free);
        if let Some(mut bound) = kept {
            bound.bytes = bound
                .bytes
                .max(disk.max_data_for_free_space(data_bytes, bound.free));
            if !is_short || disk.is_compacting || data_bytes > bound.bytes {
                bound.idle_since_ms = now_ms;
            }
            if now_ms < bound.idle_since_ms + GRACE_MS {
                return Some(bound);
            }
        }
        // Choose how much disk space eviction should keep free. A busy store compacts only once stale rows fill almost half of
        // the free space, so add a margin to the reserve; otherwise writes would be refused before compaction starts.
        let margin = disk.reserve.clamp(usable / 5, usable / 2);
        let free = disk.reserve.saturating_add(margin);
        (is_short && data_bytes > 0).then(|| DiskDataLimit {
            bytes: disk.max_data_for_free_space(data_bytes, free),
            free,
            idle_since_ms: now_ms,
            has_flushed: false,
        })
    }

    /// Returns whether to flush the memtable, so that compaction can free the space of evicted keys. True at most once each time
    /// the data limit is lowered.
    pub(crate) fn take_memtable_flush_request(&mut self, now_ms: u64) -> bool {
        now_ms >= self.idle_since_ms + GRACE_MS / 10
            && !std::mem::replace(&mut self.has_flushed, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(stored: u64) -> DiskMeasurement {
        DiskMeasurement {
            size: 1100,
            free: 1100 - stored,
            stored,
            reserve: 100,
            is_compacting: false,
        }
    }

    #[test]
    fn eviction_for_disk_space_waits_for_compaction_before_lowering_its_target_again() {
        let cut = DiskDataLimit::recompute(None, &disk(960), 1920, 0);
        let after = |disk, now| DiskDataLimit::recompute(cut, &disk, 1600, now).map(|it| it.bytes);
        assert_eq!(after(disk(960), GRACE_MS - 1), Some(1600));
        assert_eq!(
            after(
                DiskMeasurement {
                    is_compacting: true,
                    ..disk(990)
                },
                60_000
            ),
            Some(1600)
        );
        assert_eq!(after(disk(800), 60_000), Some(1600));
        assert_eq!(after(disk(1000), GRACE_MS), Some(1280));
        assert_eq!(after(disk(640), 0), Some(2000));
        assert_eq!(after(disk(400), 0), None);
    }

    #[test]
    fn disk_usage_triggers_no_eviction_if_space_suffices_or_the_reserve_is_unattainable() {
        assert!(DiskDataLimit::recompute(None, &disk(900), 900, 0).is_none());
        let hopeless = DiskMeasurement {
            reserve: 2000,
            ..disk(900)
        };
        assert!(
            DiskDataLimit::recompute(None, &hopeless, 900, 0).is_none()
                && hopeless.writable_bytes().is_none()
        );
    }
}

//! Turns a nearly full disk into a bound on the data. Time and sizes are arguments.
//!
//! An LSM tree frees space long after a deletion, so evicting until there is room would evict everything. Instead the data is cut once,
//! by the share that the files must shrink. It is cut again only if the store has stopped compacting and room is still short.

/// How long an idle store may stay short of room before the next cut, in milliseconds.
const GRACE_MS: u64 = 3_000;

/// A measurement of the disk, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskFigures {
    /// The whole disk.
    pub size: u64,
    /// What is free.
    pub free: u64,
    /// The store's files.
    pub stored: u64,
    /// What must be free for the node to accept writes.
    pub reserve: u64,
    /// Whether a flush or a compaction is running.
    pub is_compacting: bool,
}

impl DiskFigures {
    /// What the store's files could take. If that is 0, no eviction helps.
    fn usable(&self) -> u64 {
        self.free
            .saturating_add(self.stored)
            .saturating_sub(self.reserve)
    }

    /// What clients may write before the next measurement. A byte takes room in the log, in a table, and in the reserve for both.
    pub(super) fn room(&self) -> Option<u64> {
        (self.usable() > 0).then(|| self.spare().saturating_sub(self.usable() / 32) / 4)
    }

    fn spare(&self) -> u64 {
        self.free.saturating_sub(self.reserve)
    }

    /// How much of `data` fits if so many bytes are to be free. Stale rows make the result too low, never too high.
    fn fitting(&self, data: u64, free: u64) -> u64 {
        let files = self.free.saturating_add(self.stored).saturating_sub(free);
        (data as f64 * files as f64 / self.stored.max(1) as f64) as u64
    }
}

/// The bound that a disk sets.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskBound {
    pub bytes: u64,
    /// The free space that it aims at.
    free: u64,
    /// Since when room has been short with nothing under way to free some.
    idle_since_ms: u64,
    has_flushed: bool,
}

impl DiskBound {
    /// The bound after a measurement; `None` while there is room.
    pub fn next(
        former: Option<DiskBound>,
        disk: &DiskFigures,
        data: u64,
        now_ms: u64,
    ) -> Option<DiskBound> {
        let usable = disk.usable();
        let is_short = disk.spare() < usable / 16;
        let kept = former.filter(|it| usable > 0 && data > 0 && disk.free / 2 < it.free);
        if let Some(mut bound) = kept {
            bound.bytes = bound.bytes.max(disk.fitting(data, bound.free));
            if !is_short || disk.is_compacting || data > bound.bytes {
                bound.idle_since_ms = now_ms;
            }
            if now_ms < bound.idle_since_ms + GRACE_MS {
                return Some(bound);
            }
        }
        // A busy store compacts when stale rows have taken almost half of the free space. That should come before the reserve.
        let free = disk
            .reserve
            .saturating_add(disk.reserve.clamp(usable / 5, usable / 2));
        (is_short && data > 0).then(|| DiskBound {
            bytes: disk.fitting(data, free),
            free,
            idle_since_ms: now_ms,
            has_flushed: false,
        })
    }

    /// True once after a cut that has freed nothing: the deletions may still be in the memtable, where no compaction sees them.
    pub fn take_flush(&mut self, now_ms: u64) -> bool {
        now_ms >= self.idle_since_ms + GRACE_MS / 10
            && !std::mem::replace(&mut self.has_flushed, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(stored: u64) -> DiskFigures {
        DiskFigures {
            size: 1100,
            free: 1100 - stored,
            stored,
            reserve: 100,
            is_compacting: false,
        }
    }

    #[test]
    fn data_is_cut_once_while_the_files_are_slow_to_shrink() {
        let cut = DiskBound::next(None, &disk(960), 1920, 0);
        let after = |disk, now| DiskBound::next(cut, &disk, 1600, now).map(|it| it.bytes);
        assert_eq!(after(disk(960), GRACE_MS - 1), Some(1600));
        assert_eq!(
            after(
                DiskFigures {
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
    fn there_is_no_bound_while_there_is_room_or_if_eviction_cannot_help() {
        assert!(DiskBound::next(None, &disk(900), 900, 0).is_none());
        let hopeless = DiskFigures {
            reserve: 2000,
            ..disk(900)
        };
        assert!(DiskBound::next(None, &hopeless, 900, 0).is_none() && hopeless.room().is_none());
    }
}

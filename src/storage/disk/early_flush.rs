//! The reasons to flush a WAL segment before it is full. The merge thread checks them.

use std::time::Duration;

use super::Shared;
use super::background::staggered;
use crate::Space;
use crate::memtable::{Content, Rows};
use crate::span::Span;

/// The minimum number of memtable tombstones that justifies an early flush to free memory.
pub(super) const EARLY_FLUSH_TOMBSTONES: usize = 10_000;

/// A smaller or younger segment is not worth the syncs of a flush.
const SMALL_SEGMENT_BYTES: u64 = 8 << 20;
const SMALL_SEGMENT_AGE: Duration = Duration::from_secs(1);

impl Shared {
    /// A memtable keeps every version that its segment has logged, which for a busy queue is many times the data. Large segments only
    /// pay where they save merges of large tables.
    pub(super) fn seal_if_large_for_its_tables(&self) {
        let enough = SMALL_SEGMENT_BYTES.max(self.tables.disk_bytes() / 2);
        let enough = staggered(enough, self.wal.writer().salt());
        let is_old = self.sealed_at.lock().elapsed() >= SMALL_SEGMENT_AGE;
        if is_old && self.wal.len() >= enough && self.rows.read().sealed.is_empty() {
            self.seal_unless_that_waits();
        }
    }

    /// Seals the active WAL segment early if its rows overwrite or delete much data in the tables. That disk space can be
    /// reclaimed only after the segment is flushed, and on an idle node the segment would never fill up.
    pub(super) fn seal_to_reclaim_disk(&self) {
        let tables = &self.tables;
        let removes_much = Space::ALL.into_iter().any(|space| {
            let replaced = tables.bytes_replaced_by(space, || self.active_entries(space));
            replaced > 0 && tables.would_reclaim(space, replaced, self.capacity())
        });
        if removes_much {
            self.seal_unless_that_waits();
        }
    }

    /// Seals the active segment early if its memtable is mostly tombstones. Deleted rows hold memory until a flush, which an idle
    /// node would otherwise never reach.
    pub(super) fn seal_if_mostly_tombstones(&self) {
        let entries = || self.active_entries(Space::Data);
        let count = entries().estimate_row_count();
        let removed = if count < EARLY_FLUSH_TOMBSTONES {
            0
        } else {
            let rows = entries().flatten_within(Span::all(Space::Data));
            rows.filter(|row| row.content() == Content::Removed).count()
        };
        if removed >= EARLY_FLUSH_TOMBSTONES.max(count / 2) {
            self.seal_unless_that_waits();
        }
    }

    fn active_entries(&self, space: Space) -> Rows {
        self.current_memtables().active.range(space, b"", b"")
    }

    fn seal_unless_that_waits(&self) {
        let mut writer = self.wal.writer();
        if self.can_rotate(&writer) {
            // The error can be ignored: the store records it and returns it from the next write.
            let _ = self.seal_segment(&mut writer);
        }
    }
}

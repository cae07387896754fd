//! An in-memory log of the keys that a coordinator recently changed. Polling peers keep their own positions, so a poll may safely
//! be lost or repeated.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::queue::queued_bytes;
use redynamo_base::memory::HEADROOM;
use redynamo_peer::{ChangedKeys, KeyLogPage};

/// The approximate size limit of one poll response.
const PAGE_BYTES: usize = 256 << 10;

pub(super) struct ChangedKeyLog {
    changes: VecDeque<ChangedKeys>,
    bytes: usize,
    /// The position of the oldest change.
    first: u64,
    pub(crate) last_read: Instant,
}

impl ChangedKeyLog {
    /// Creates a log with a random first position, so that a position from an earlier log is detected as a gap.
    pub(crate) fn new(position_seed: u64) -> ChangedKeyLog {
        ChangedKeyLog {
            changes: VecDeque::new(),
            bytes: 0,
            first: position_seed >> 1,
            last_read: Instant::now(),
        }
    }

    pub(crate) fn push(&mut self, changed: ChangedKeys) {
        self.bytes += queued_bytes(&changed.keys);
        self.changes.push_back(changed);
        while self.bytes > HEADROOM.queue_limit()
            && let Some(oldest) = self.changes.pop_front()
        {
            self.bytes -= queued_bytes(&oldest.keys);
            self.first += 1;
        }
    }

    /// Discards the log and skips a position. Every polling peer then finds that it has missed changes, and invalidates all keys
    /// that its clients cache.
    pub(crate) fn clear_and_leave_gap(&mut self) {
        (self.first, self.bytes) = (self.end_position() + 1, 0);
        self.changes.clear();
    }

    /// Returns a page of changed keys, starting at `log_position`. Its `changes` is `None` if the log does not contain that
    /// position.
    pub(crate) fn read_page(
        &mut self,
        log_position: Option<u64>,
        routing_digest: u64,
    ) -> KeyLogPage {
        self.last_read = Instant::now();
        let Some(log_position) =
            log_position.filter(|it| (self.first..=self.end_position()).contains(it))
        else {
            return KeyLogPage {
                routing: routing_digest,
                changes: None,
                next: self.end_position(),
            };
        };
        let (mut changes, mut bytes) = (Vec::new(), 0);
        for changed in self.changes.range((log_position - self.first) as usize..) {
            changes.push(changed.clone());
            bytes += queued_bytes(&changed.keys);
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        KeyLogPage {
            routing: routing_digest,
            next: log_position + changes.len() as u64,
            changes: Some(changes),
        }
    }

    fn end_position(&self) -> u64 {
        self.first + self.changes.len() as u64
    }
}

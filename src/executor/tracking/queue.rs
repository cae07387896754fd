//! A client's pending invalidations. On overflow, they collapse into one invalidation of all keys.

use bytes::Bytes;

use redynamo_base::memory::{HEADROOM, STEP};

/// The memory overhead of a queued key.
pub(super) const KEY_BYTES: usize = 96;

pub(super) fn queued_bytes(keys: &[Bytes]) -> usize {
    keys.iter().map(|key| KEY_BYTES + key.len()).sum()
}

/// What a client must drop from its cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Invalidation {
    /// The client must drop the keys with these names, whichever database it read them from.
    Keys(Vec<Bytes>),
    All,
}

#[derive(Default)]
pub struct InvalidationQueue {
    waiting: Vec<Invalidation>,
    bytes: usize,
}

impl InvalidationQueue {
    /// Appends an invalidation. On overflow, replaces the queue with [`Invalidation::All`].
    pub fn push(&mut self, invalidation: Invalidation) {
        if let Invalidation::Keys(keys) = &invalidation {
            self.bytes += queued_bytes(keys);
        }
        if self.bytes > HEADROOM.queue_limit() || self.bytes >= STEP && HEADROOM.is_exhausted() {
            (self.waiting, self.bytes) = (vec![Invalidation::All], 0);
        } else if invalidation != Invalidation::All || self.waiting.last() != Some(&invalidation) {
            self.waiting.push(invalidation);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn take(&mut self) -> Vec<Invalidation> {
        std::mem::take(self).waiting
    }
}

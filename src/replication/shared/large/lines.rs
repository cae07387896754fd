//! Queues in which changes wait behind a large change, so that they take effect in arrival order.
//!
//! The order matters only for efficiency: if a patch is applied before the version that it modifies has arrived, the receiver
//! must fetch the whole value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;

use redynamo_base::id::Region;
use redynamo_base::ongoing::{Ending, Ongoing};
use redynamo_base::sort::IndirectSort;
use redynamo_model::KeySet;

/// The maximum number of queued requests. Further deltas are refused, and anti-entropy repairs their rows.
const MAX_QUEUED_REQUESTS: usize = 65_536;

/// The key of a queue: a row of a region, or the whole region if the row key is empty.
type ChangeQueueKey = (Region, Bytes);

/// FIFO queues, per row and per region, in which changes wait behind a large change. Only the tail of each non-empty queue is
/// stored.
#[derive(Default)]
pub(crate) struct ChangeQueues {
    last: Mutex<BTreeMap<ChangeQueueKey, QueueTail>>,
    places: AtomicUsize,
}

/// The tail of a queue.
struct QueueTail {
    ended: Ending,
    /// The keys of all requests that have entered the queue since it was last empty, used to detect whether a new request would
    /// overtake one of them. Set only in the queue of a whole region.
    keys: KeySet,
}

/// A position in one or more queues. Dropping it lets the next waiters proceed.
pub(crate) struct QueuePosition {
    all: Arc<ChangeQueues>,
    lines: SmallVec<ChangeQueueKey, 1>,
    ahead: SmallVec<Ending, 1>,
    own: Ongoing,
}

impl ChangeQueues {
    pub(crate) fn is_full(&self) -> bool {
        self.queued_count() >= MAX_QUEUED_REQUESTS
    }

    /// Returns the total number of queued requests.
    fn queued_count(&self) -> usize {
        self.places.load(Ordering::Relaxed)
    }

    /// Whether a request is queued on any of these rows.
    pub(crate) fn is_any_row_queued<'a>(
        &self,
        region: Region,
        mut rows: impl Iterator<Item = &'a Bytes>,
    ) -> bool {
        self.queued_count() > 0
            && rows.any(|row| self.last.lock().contains_key(&(region, row.clone())))
    }

    /// Whether a request for these keys would overtake a request in the region's queue.
    pub(crate) fn is_any_key_queued(&self, region: Region, keys: impl FnOnce() -> KeySet) -> bool {
        let overlaps = |last: &QueueTail| last.keys.overlaps(&keys());
        let line = || (region, Bytes::new());
        self.queued_count() > 0 && self.last.lock().get(&line()).is_some_and(overlaps)
    }

    /// Enters a region's queue for the given keys.
    pub(crate) fn enqueue_for_region(
        self: &Arc<Self>,
        region: Region,
        keys: &KeySet,
    ) -> QueuePosition {
        let place = self.enqueue_for_rows(region, [Bytes::new()].into_iter());
        if let Some(last) = self.last.lock().get_mut(&(region, Bytes::new())) {
            last.keys.union_with(keys);
        }
        place
    }

    /// Queues a request behind the earlier requests for each of `rows`. It joins all these queues atomically, so that two
    /// requests cannot wait for each other.
    pub(crate) fn enqueue_for_rows(
        self: &Arc<Self>,
        region: Region,
        rows: impl Iterator<Item = Bytes>,
    ) -> QueuePosition {
        let mut lines: SmallVec<ChangeQueueKey, 1> = rows.map(|row| (region, row)).collect();
        lines.sort_indirect();
        lines.dedup();
        let own = Ongoing::new();
        let mut last = self.last.lock();
        let enter = |line: &ChangeQueueKey| match last.get_mut(line) {
            Some(last) => Some(std::mem::replace(&mut last.ended, own.end())),
            None => {
                let (ended, keys) = (own.end(), KeySet::default());
                last.insert(line.clone(), QueueTail { ended, keys });
                None
            }
        };
        let ahead = lines.iter().filter_map(enter).collect();
        self.places.fetch_add(1, Ordering::Relaxed);
        QueuePosition {
            all: self.clone(),
            lines,
            ahead,
            own,
        }
    }
}

impl QueuePosition {
    /// Waits until the preceding requests have left the queues.
    pub(crate) async fn wait_for_turn(&mut self) {
        while let Some(ahead) = self.ahead.last() {
            ahead.wait().await;
            self.ahead.pop();
        }
    }
}

impl Drop for QueuePosition {
    fn drop(&mut self) {
        let mut last = self.all.last.lock();
        for line in &self.lines {
            let is_own = |tail: &QueueTail| self.own.has_end(&tail.ended);
            if last.get(line).is_some_and(is_own) {
                last.remove(line);
            }
        }
        self.all.places.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use redynamo_base::id::{Db, Partition};

    #[test]
    fn request_for_several_rows_waits_for_earlier_requests_on_each_of_them() {
        let region = Region {
            db: Db(0),
            partition: Partition(0),
        };
        let lines = Arc::new(ChangeQueues::default());
        let enter = |rows: &[&'static str]| {
            lines.enqueue_for_rows(region, rows.iter().map(|it| (*it).into()))
        };
        let is_due = |place: &mut QueuePosition| place.wait_for_turn().now_or_never().is_some();
        let (mut a, mut b, mut both) = (enter(&["a"]), enter(&["b"]), enter(&["b", "a", "b"]));
        assert!(is_due(&mut a) && is_due(&mut b) && !is_due(&mut both));
        drop(b);
        assert!(!is_due(&mut both));
        drop(a);
        assert!(is_due(&mut both) && lines.is_any_row_queued(region, [&"a".into()].into_iter()));
        drop(both);
        assert!(lines.last.lock().is_empty() && lines.queued_count() == 0);
    }
}

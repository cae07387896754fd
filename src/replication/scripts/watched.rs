//! Keeps `WATCH` from failing on writes that change nothing visible.
//!
//! Adding an existing member gives it a new dot, so that it survives a concurrent removal, and
//! deliveries to a group write rows of the stream. `WATCH` compares dots, so it would see a change
//! where Redis sees none. For recently watched keys the coordinator therefore keeps a correction
//! that cancels such writes in the digest. After a failover, or too long after the `WATCH`, the
//! correction is lost and the key counts as changed.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;

use crate::commands::events::{has_changed_nothing, may_change_nothing};
use crate::commands::{Answer, Call};
use crate::model::{Became, Draft, RowKey, View};
use crate::replica::Replica;
use crate::resp::Reply;

/// The maximum number of watched keys whose no-op writes are remembered, so that `WATCH` does not count them as changes.
const KEPT: usize = 10_000;
/// For this long after the most recent `WATCH`, a write that leaves a watched key unchanged does not count as modifying it.
const LATELY_MS: u64 = 60_000;

/// Lets `WATCH` ignore a write that changed no value, by cancelling its effect on the digest that `EXEC` compares.
pub(in crate::replication) struct Watched {
    /// Until this Unix time in milliseconds, a write that leaves a watched key's value unchanged does not count as a change. Each
    /// `WATCH` extends the time.
    until_ms: AtomicU64,
    /// For each watched key's head row, the value to XOR into its digest to cancel out no-op writes.
    digest_offset: Mutex<Cache<Bytes, u128>>,
}

impl Default for Watched {
    fn default() -> Self {
        Watched {
            until_ms: AtomicU64::new(0),
            digest_offset: Mutex::new(Cache::new(KEPT)),
        }
    }
}

impl Watched {
    /// Returns the correction to XOR into a key's digest before `WATCH` compares it. The correction cancels writes that changed
    /// the digest but not the value, such as `SADD` of an existing member.
    pub(crate) fn digest_offset(&self, head: &Bytes) -> u128 {
        self.digest_offset.lock().get(head).copied().unwrap_or(0)
    }

    fn begin(&self, head: Bytes, now: u64) {
        self.until_ms
            .store(now.saturating_add(LATELY_MS), Ordering::Relaxed);
        let mut digest_offset = self.digest_offset.lock();
        if digest_offset.get(&head).is_none() {
            digest_offset.insert(head, 0);
        }
    }
    /// `.SEEN key`: the WATCH fingerprint of a key that this node coordinates.
    pub(crate) fn see(&self, call: &Call, view: &mut View) -> Answer {
        let key = call.arg(1);
        let now = view.now();
        let head = RowKey::head(view.db(), key);
        let cell = view.cell(key)?;
        self.begin(head.clone(), now);
        Ok(Reply::Bulk(super::transaction::fingerprint(
            &cell,
            now,
            self.digest_offset(&head),
        )))
    }

    /// Returns whether a command may rewrite a watched key without changing its visible value. If so, call
    /// [`Watched::note_no_op`] afterwards, so that `WATCH` does not see the rewrite as a change.
    pub(crate) fn may_be_no_op(&self, call: &Call, draft: &Draft) -> bool {
        draft.now() < self.until_ms.load(Ordering::Relaxed)
            && may_change_nothing(call.spec)
            && call.keys().any(|key| {
                self.digest_offset
                    .lock()
                    .peek(&RowKey::head(draft.db(), key))
                    .is_some()
            })
    }

    /// Keeps writes without a visible effect from aborting a `WATCH`: for each watched key that was so rewritten since the
    /// draft's savepoint, records a correction that cancels the change of its digest. Also appends the corrections to `noted`,
    /// for rollback.
    pub(crate) fn note_no_op(
        &self,
        replica: &Replica,
        call: &Call,
        draft: &Draft,
        noted: &mut Vec<(Bytes, u128)>,
    ) {
        let is_unchanged = |became: &Became| has_changed_nothing(call.spec, became, draft.now());
        for became in draft
            .working_set()
            .changed_since()
            .into_iter()
            .filter(is_unchanged)
        {
            let hash = |row, cell| replica.row_hash(row, cell);
            let by = became.rows.iter().fold(0, |by, (row, before, after)| {
                by ^ hash(row, before) ^ hash(row, after)
            });
            self.toggle_offset(&became.head, by);
            noted.push((became.head, by));
        }
    }

    /// XORs `by` into a key's digest offset. `WATCH` combines the offset with the key's digest to cancel out writes that changed
    /// nothing visible. A second call with the same value undoes the first.
    pub(crate) fn toggle_offset(&self, head: &Bytes, by: u128) {
        if let Some(mut digest_offset) = self.digest_offset.lock().get_mut(head) {
            *digest_offset ^= by;
        }
    }
}

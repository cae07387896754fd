//! Invalidates cached keys when they expire. An expired key is hidden immediately, but in a cluster its rows are deleted only
//! later, and not while too many nodes are down: see rule 10 (expiry).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::sleep;

use super::ClientCacheTracker;
use super::queue::KEY_BYTES;
use redynamo_base::memory::HEADROOM;
use redynamo_base::timeouts::replication::{REAPER_OVERDUE, TRACKING_PAUSE};
use redynamo_causality::expiry::value_deadline;
use redynamo_causality::{Cell, Payload};
use redynamo_model::Fault;
use redynamo_peer::ChangedKeys;
use redynamo_peer::env::blocking;
use redynamo_replication::shared::hooks::ClientCaches;

/// In a one-node cluster, deleting an expired key normally sends its invalidation. If the key is still not deleted this long
/// after it expired, the invalidation is sent anyway.
const REAPER_GRACE_MS: u64 = 500;
/// The wall clock counts as set back if it falls this far behind the monotonic clock between two checks.
const MIN_CLOCK_JUMP_MS: u64 = 100;

/// A reading of the wall clock and the monotonic clock.
#[derive(Clone, Copy)]
pub(super) struct TimeReading {
    now_ms: u64,
    uptime_ms: u64,
}

/// The times at which individual siblings expire. Each may change a key's visible value, and so must invalidate client caches.
/// The expiry index does not suffice, since it holds only the time at which the whole key expires.
#[derive(Default)]
pub(super) struct SiblingDeadlines {
    keys: BTreeSet<(u64, Bytes)>,
    bytes: usize,
    /// The earliest and latest expiry time of the siblings that were left out of `keys` because it had reached its memory limit.
    dropped: Option<(u64, u64)>,
}

impl SiblingDeadlines {
    fn add(&mut self, deadline: u64, key: &[u8]) {
        if self.bytes >= HEADROOM.queue_limit() {
            let (first, last) = self.dropped.unwrap_or((deadline, deadline));
            self.dropped = Some((first.min(deadline), last.max(deadline)));
        } else if self.keys.insert((deadline, Bytes::copy_from_slice(key))) {
            self.bytes += KEY_BYTES + key.len();
        }
    }

    /// Removes and returns the keys with an expired sibling. Returns `None` if some such keys may be missing, because entries
    /// were dropped when the list reached its size limit.
    fn take_due(&mut self, now: u64) -> Option<Vec<Bytes>> {
        let later = self.keys.split_off(&(now, Bytes::new()));
        let due = std::mem::replace(&mut self.keys, later);
        let sizes = due.iter().map(|(_, key)| KEY_BYTES + key.len());
        self.bytes -= sizes.sum::<usize>();
        let is_complete = self.dropped.is_none_or(|(first, _)| first >= now);
        self.dropped.take_if(|(_, last)| *last < now);
        is_complete.then(|| due.into_iter().map(|(_, key)| key).collect())
    }
}

impl ClientCacheTracker {
    pub(super) fn read_wall_time_and_uptime(&self) -> TimeReading {
        TimeReading {
            now_ms: self.env.now_ms(),
            uptime_ms: self.env.uptime_ms(),
        }
    }

    /// If a row has several concurrent values, records when each expires, so that clients' cached copies of the key are
    /// invalidated then. Ignores times before `earliest_ms`.
    pub(super) fn record_sibling_deadlines(
        &self,
        key: &[u8],
        cell: &Cell,
        earliest_ms: impl Fn() -> u64,
    ) {
        if cell.value_versions().count() < 2 {
            return;
        }
        for version in cell.versions() {
            if let Payload::Value(value) = &version.payload
                && let Some(deadline) = value_deadline(version, value, cell.versions()).ms()
                && deadline >= earliest_ms()
            {
                self.state.lock().siblings.add(deadline, key);
            }
        }
    }

    /// When client tracking starts, records the expiry times of existing siblings, so that clients' cached copies of a key are
    /// invalidated when one of its siblings expires. Only the few regions that have siblings are scanned.
    pub(super) async fn scan_sibling_deadlines(self: &Arc<Self>, since: TimeReading) {
        for region in self.replica.regions().collect::<Vec<_>>() {
            let this = self.clone();
            let find = move || {
                if this.replica.key_counts(region).siblings == 0 {
                    return Ok(());
                }
                this.replica
                    .reader()
                    .for_each_head_row(region, |key, cell| {
                        this.record_sibling_deadlines(key, cell, || since.now_ms)
                    })
            };
            if let Some(Err(fault)) = blocking(&*self.env, find).await {
                tracing::debug!(%region, %fault, "could not read a key's siblings");
            }
        }
    }

    /// Invalidates keys in client caches as they expire. Never returns.
    pub(super) async fn run_expiry_invalidation(self: &Arc<Self>, mut last: TimeReading) {
        let mut reported_until = last.now_ms;
        loop {
            sleep(TRACKING_PAUSE).await;
            let (this, clocks) = (self.clone(), self.read_wall_time_and_uptime());
            let elapsed = clocks.uptime_ms.saturating_sub(last.uptime_ms);
            let is_set_back = clocks.now_ms + MIN_CLOCK_JUMP_MS < last.now_ms + elapsed;
            let is_alone = self.state.lock().routing.peers.is_empty();
            let grace = if is_alone { REAPER_GRACE_MS } else { 0 };
            let until = clocks.now_ms.saturating_sub(grace);
            // Report the keys that expired since the last check. If the wall clock was set back slightly, start that much
            // earlier: keys that expired in that interval became visible again, and clients may have cached them.
            let period = reported_until.min(until.saturating_sub(elapsed))..until;
            (last, reported_until) = (clocks, until);
            match blocking(&*self.env, move || this.invalidate_expired_keys(period)).await {
                // The clock was set back, so expired but undeleted keys are visible again, and will expire again.
                _ if is_set_back => {
                    self.invalidate_all();
                    self.scan_sibling_deadlines(clocks).await;
                }
                Some(Ok(())) => {}
                _ => self.invalidate_all(),
            }
        }
    }

    fn invalidate_expired_keys(&self, period_ms: Range<u64>) -> Result<(), Fault> {
        let report = |keys| {
            self.report_changed_keys(&mut self.state.lock(), ChangedKeys { keys, writer: None })
        };
        let mut regions: Vec<_> = self.replica.regions().collect();
        let mut state = self.state.lock();
        regions.retain(|region| state.routing.coordinates(*region));
        let siblings = state.siblings.take_due(period_ms.end);
        let is_healthy = state.routing.is_healthy;
        drop(state);
        siblings.map_or_else(|| self.invalidate_all(), report);
        let overdue = period_ms
            .end
            .saturating_sub(REAPER_OVERDUE.of(self.timeout).as_millis() as u64);
        for region in regions {
            let first = self.replica.key_counts(region).next_deadline;
            // Some expiries are noticed only when the expired data is deleted: those dropped from the in-memory expiry index, and
            // those of all but a hash's earliest field. If that deletion is overdue, clients may be caching expired data, so
            // invalidate all keys.
            if !is_healthy && (1..overdue).contains(&first) {
                self.invalidate_all();
                break;
            }
            if (1..period_ms.end).contains(&first) {
                let reader = self.replica.reader();
                report(reader.keys_expiring(region, period_ms.clone())?);
            }
        }
        Ok(())
    }
}

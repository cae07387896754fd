//! The replica's hybrid logical clock, and how far peers may advance it.

use redynamo_causality::{Hlc, Moment, Stamp};
use redynamo_model::Delta;

/// How much further than a peer's clock the stamps may be ahead of a command's time, which was read before the command waited.
const LEEWAY_MS: u64 = 10_000;

/// The source of this replica's timestamps.
pub(super) struct HybridTimestampSource {
    hlc: Hlc,
    max_skew_ms: u64,
}

impl HybridTimestampSource {
    pub(crate) fn new(max_skew_ms: u64) -> HybridTimestampSource {
        HybridTimestampSource {
            hlc: Hlc::default(),
            max_skew_ms,
        }
    }

    /// Returns the time and hybrid timestamp for a new write. Stamps that are far ahead stem from a wall clock that has been
    /// corrected since. They are not continued, or writes would seem to come after deadlines that still lie in the future.
    #[inline]
    pub(crate) fn tick(&self, now: u64) -> Moment {
        if self.latest().ms().saturating_sub(now) > self.max_skew_ms.saturating_add(LEEWAY_MS) {
            self.hlc.rewind(now);
        }
        self.hlc.tick(now)
    }

    #[inline]
    pub(crate) fn latest(&self) -> Stamp {
        self.hlc.last()
    }

    /// Continues after a stamp that this node has stored or issued.
    pub(crate) fn resume_after(&self, latest: Stamp) {
        let _ = self.hlc.observe(latest, latest.ms(), 0);
    }

    /// Advances the clock to a delta's stamps, except those too far ahead of `now`.
    pub(crate) fn observe(&self, delta: &Delta, now: u64) {
        let versions = delta.rows.iter().flat_map(|(_, change)| &change.new);
        self.observe_stamps(versions.map(|version| version.stamp), now);
    }

    pub(crate) fn observe_stamps(&self, stamps: impl Iterator<Item = Stamp>, now: u64) {
        for stamp in stamps {
            if let Err(ahead) = self.hlc.observe(stamp, now, self.max_skew_ms) {
                redynamo_base::metrics::CLOCK_SKEW_REJECTED.increment();
                tracing::debug!(%ahead, "a peer's timestamp was ignored because it is too far in the future");
            }
        }
    }
}

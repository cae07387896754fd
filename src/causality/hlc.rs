//! Hybrid logical clock (Kulkarni et al. 2014): wall time that does not follow small steps backwards. It is used only to pick the
//! sibling that a plain read returns, and to decide whether a write came before or after a deadline.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Milliseconds since the Unix epoch in the upper 48 bits, a logical count in the lower 16.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Stamp(pub u64);

impl Stamp {
    /// Returns the first stamp in millisecond `ms`.
    #[inline]
    pub fn first_in_ms(ms: u64) -> Stamp {
        Stamp(ms.min(u64::MAX >> 16) << 16)
    }

    /// Returns the last stamp in millisecond `ms`.
    #[inline]
    pub fn last_in_ms(ms: u64) -> Stamp {
        Stamp(Stamp::first_in_ms(ms).0 | 0xffff)
    }

    /// Returns the next even stamp. A counter share may then set the lowest bit without changing the order of writes.
    #[inline]
    pub fn next(self) -> Stamp {
        Stamp((self.0 | 1).saturating_add(1))
    }

    /// Returns the wall time in milliseconds.
    pub fn ms(self) -> u64 {
        self.0 >> 16
    }
}

/// The time at which a command runs: the wall time for expiry checks, and the timestamp for its writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    /// Wall time in milliseconds since the Unix epoch.
    pub now: u64,
    /// The timestamp of the command's writes. Never earlier than `now`.
    pub stamp: Stamp,
}

/// A peer's timestamp is further ahead of the local wall clock than allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a timestamp is {ahead_ms} ms ahead of this node's clock")]
pub struct TooFarAhead {
    pub(crate) ahead_ms: u64,
}

/// A node's hybrid logical clock. Concurrent threads receive distinct stamps.
#[derive(Debug, Default)]
pub struct Hlc(AtomicU64);

impl Hlc {
    /// Issues a stamp at wall time `now` (milliseconds) that is greater than every stamp issued or observed so far.
    #[inline]
    pub fn tick(&self, now: u64) -> Moment {
        let floor = Stamp::first_in_ms(now).0;
        let next = |last: u64| floor.max(Stamp(last).next().0);
        let (Ok(last) | Err(last)) = self.0.try_update(Relaxed, Relaxed, |it| Some(next(it)));
        let stamp = Stamp(next(last));
        Moment { now, stamp }
    }

    /// Advances the clock to a peer's stamp. Rejects a stamp that is too far ahead, so that one bad clock cannot drag the cluster
    /// forward. The caller still merges the peer's data, because merging does not depend on time.
    pub fn observe(&self, stamp: Stamp, now: u64, max_ahead_ms: u64) -> Result<(), TooFarAhead> {
        let ahead_ms = stamp.ms().saturating_sub(now);
        if ahead_ms > max_ahead_ms {
            return Err(TooFarAhead { ahead_ms });
        }
        self.0.fetch_max(stamp.0, Relaxed);
        Ok(())
    }

    /// Sets the clock back to wall time `now`.
    pub fn rewind(&self, now: u64) {
        self.0.fetch_min(Stamp::first_in_ms(now).0, Relaxed);
    }

    /// Returns the greatest stamp issued or observed.
    #[inline]
    pub fn last(&self) -> Stamp {
        Stamp(self.0.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_rise_even_when_the_wall_clock_steps_back() {
        let hlc = Hlc::default();
        let first = hlc.tick(1_000).stamp;
        let second = hlc.tick(400).stamp;
        assert!(second > first);
        assert_eq!(second.ms(), 1_000);
    }

    #[test]
    fn clock_advances_past_a_peer_timestamp_unless_it_is_too_far_ahead() {
        let hlc = Hlc::default();
        hlc.tick(1_000);
        assert_eq!(hlc.observe(Stamp::first_in_ms(1_400), 1_000, 500), Ok(()));
        assert!(hlc.tick(1_000).stamp > Stamp::first_in_ms(1_400));
        assert_eq!(
            hlc.observe(Stamp::first_in_ms(9_000), 1_000, 500),
            Err(TooFarAhead { ahead_ms: 8_000 })
        );
        assert!(hlc.last() < Stamp::first_in_ms(9_000));
    }

    #[test]
    fn timestamps_after_a_restart_exceed_the_persisted_high_water_mark() {
        let hlc = Hlc(AtomicU64::new(Stamp::first_in_ms(5_000).0));
        assert!(hlc.tick(1_000).stamp > Stamp::first_in_ms(5_000));
    }
}

//! Counts the commands and time of each user, and spaces out the commands of those that have a rate.
//!
//! Each command of such a user reserves the next free moment, one interval after the one before (the generic cell rate
//! algorithm). So connections are served in the order in which they ask, and none starves.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use super::stats::Sum;
use redynamo_base::lanes::Lanes;

/// After a pause, a user may send at once the commands of this much time.
const BURST: Duration = Duration::from_millis(100);

/// The meters of all users that have connected, or have a rate.
#[derive(Default)]
pub struct UserMeters(Mutex<BTreeMap<Bytes, Arc<UserMeter>>>);

pub struct UserMeter {
    name: Bytes,
    counts: Lanes<UserCounts>,
    /// Commands per second on all nodes together; 0 for no limit.
    rate: AtomicU32,
    /// The time between two commands at this node.
    interval_ns: AtomicU64,
    /// The next free moment, counted from `epoch`.
    next_ns: AtomicU64,
    epoch: Instant,
    rate_changed: Notify,
    sample: Mutex<UserSample>,
}

#[derive(Default)]
struct UserCounts {
    commands: Sum,
    usec: Sum,
    waited_usec: Sum,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UserTotals {
    pub commands: u64,
    /// The time for which a connection had commands in progress, summed over the connections.
    pub usec: u64,
    /// Likewise, the time for which they waited because of the rate.
    pub waited_usec: u64,
}

struct UserSample {
    at: Instant,
    totals: UserTotals,
    per_second: UserTotals,
}

impl UserMeters {
    pub(crate) fn of(&self, name: &[u8]) -> Arc<UserMeter> {
        let mut meters = self.0.lock();
        if let Some(meter) = meters.get(name) {
            return meter.clone();
        }
        let meter = Arc::new(UserMeter::new(Bytes::copy_from_slice(name)));
        meters.insert(meter.name.clone(), meter.clone());
        meter
    }

    /// Returns the meters in the order of their names.
    pub fn all(&self) -> Vec<Arc<UserMeter>> {
        self.0.lock().values().cloned().collect()
    }

    pub(crate) fn set_rates(&self, rates: &[(String, u32)]) {
        // Holding the meters keeps a sample from dropping them before they have their rates.
        let limited = rates
            .iter()
            .map(|(name, rate)| (name.as_bytes(), (self.of(name.as_bytes()), *rate)));
        let limited = BTreeMap::from_iter(limited);
        for meter in self.all() {
            meter.set_rate(limited.get(&meter.name[..]).map_or(0, |(_, rate)| *rate));
        }
    }

    /// Updates the figures per second, and drops the meters of users that no longer exist.
    pub(crate) fn sample(&self, exists: impl Fn(&[u8]) -> bool) {
        self.0.lock().retain(|name, meter| {
            meter.take_sample();
            Arc::strong_count(meter) > 1 || meter.has_rate() || exists(name)
        });
    }

    pub(crate) fn reset(&self) {
        for meter in self.all() {
            for counts in meter.counts.all() {
                [&counts.commands, &counts.usec, &counts.waited_usec]
                    .into_iter()
                    .for_each(Sum::reset);
            }
        }
    }
}

impl UserMeter {
    fn new(name: Bytes) -> UserMeter {
        let now = Instant::now();
        UserMeter {
            name,
            counts: Lanes::default(),
            rate: AtomicU32::new(0),
            interval_ns: AtomicU64::new(0),
            next_ns: AtomicU64::new(0),
            epoch: now.checked_sub(BURST).unwrap_or(now),
            rate_changed: Notify::new(),
            sample: Mutex::new(UserSample {
                at: now,
                totals: UserTotals::default(),
                per_second: UserTotals::default(),
            }),
        }
    }

    #[inline]
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// Returns the name for `INFO` and metrics. What has a meaning there, or is no text, is percent-encoded.
    pub fn label(&self) -> String {
        let mut label = String::new();
        let encode = |label: &mut String, bytes: &[u8]| {
            bytes
                .iter()
                .for_each(|byte| _ = write!(label, "%{byte:02X}"));
        };
        for chunk in self.name.utf8_chunks() {
            for it in chunk.valid().chars() {
                if it.is_control() || it.is_whitespace() || "%:,=#\"\\".contains(it) {
                    encode(&mut label, it.encode_utf8(&mut [0; 4]).as_bytes());
                } else {
                    label.push(it);
                }
            }
            encode(&mut label, chunk.invalid());
        }
        label
    }

    #[inline]
    pub(crate) fn count(&self, commands: u64, time: Duration) {
        let counts = self.counts.mine();
        counts.commands.add(commands);
        counts.usec.add(time.as_micros() as u64);
    }

    pub(crate) fn count_wait(&self, time: Duration) {
        self.counts.mine().waited_usec.add(time.as_micros() as u64);
    }

    pub fn totals(&self) -> UserTotals {
        let sum = |of: fn(&UserCounts) -> &Sum| self.counts.all().map(|it| of(it).get()).sum();
        UserTotals {
            commands: sum(|it| &it.commands),
            usec: sum(|it| &it.usec),
            waited_usec: sum(|it| &it.waited_usec),
        }
    }

    /// Returns how fast the totals grew between the last two samples.
    pub fn per_second(&self) -> UserTotals {
        self.sample.lock().per_second
    }

    fn take_sample(&self) {
        let (at, totals, mut last) = (Instant::now(), self.totals(), self.sample.lock());
        let seconds = (at - last.at).as_secs_f64().max(1e-3);
        let growth = |of: fn(&UserTotals) -> u64| {
            (of(&totals).saturating_sub(of(&last.totals)) as f64 / seconds).round() as u64
        };
        let per_second = UserTotals {
            commands: growth(|it| it.commands),
            usec: growth(|it| it.usec),
            waited_usec: growth(|it| it.waited_usec),
        };
        *last = UserSample {
            at,
            totals,
            per_second,
        };
    }

    pub fn rate(&self) -> u32 {
        self.rate.load(Relaxed)
    }

    #[inline]
    pub(crate) fn has_rate(&self) -> bool {
        self.rate() > 0
    }

    fn set_rate(&self, rate: u32) {
        if self.rate() != rate {
            self.set_share(rate.into());
            self.rate.store(rate, Relaxed);
            self.next_ns.store(0, Relaxed);
            self.rate_changed.notify_waiters();
        }
    }

    /// Sets the part of the rate that this node's connections get.
    pub(crate) fn set_share(&self, per_second: f64) {
        let interval = if per_second > 0.0 {
            1e9 / per_second
        } else {
            0.0
        };
        self.interval_ns.store(interval as u64, Relaxed);
    }

    /// Returns the commands per second that this node's connections need; `u64::MAX` if they get fewer than they want.
    pub(crate) fn demand(&self) -> u64 {
        let recent = self.per_second();
        let is_booked = self.next_ns.load(Relaxed) > self.now_ns() + self.interval_ns.load(Relaxed);
        if recent.waited_usec > 0 || is_booked {
            u64::MAX
        } else {
            recent.commands
        }
    }

    /// Reserves the moment for a command, and returns it unless it has come.
    pub(crate) fn reserve(&self) -> Option<Instant> {
        let (now, interval) = (self.now_ns(), self.interval_ns.load(Relaxed));
        let free = |next: u64| next.max(now.saturating_sub(BURST.as_nanos() as u64));
        let after = |next| Some(free(next).saturating_add(interval));
        let due = free(self.next_ns.try_update(Relaxed, Relaxed, after).ok()?);
        (due > now).then(|| self.epoch + Duration::from_nanos(due))
    }

    /// Resolves when the rate changes, which cancels all reservations.
    pub(crate) fn rate_changed(&self) -> Notified<'_> {
        self.rate_changed.notified()
    }

    fn now_ns(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn commands_beyond_a_short_burst_are_spaced_by_the_rate() {
        let meters = UserMeters::default();
        meters.set_rates(&[("web".into(), 100)]);
        let (meter, now) = (meters.of(b"web"), Instant::now());
        let waits = |count| {
            let wait = |_| meter.reserve().map_or(0, |due| (due - now).as_millis());
            Vec::from_iter((0..count).map(wait))
        };
        assert_eq!(waits(11), [0; 11]);
        assert_eq!(meter.demand(), 0);
        assert_eq!(waits(3), [10, 20, 30]);
        assert_eq!(meter.demand(), u64::MAX);

        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(waits(12)[10..], [0, 60_010]);
        meters.set_rates(&[]);
        assert!(!meter.has_rate() && !meters.of(b"other").has_rate());
    }

    #[tokio::test(start_paused = true)]
    async fn a_meter_stays_while_its_user_exists_is_connected_or_has_a_rate() {
        let meters = UserMeters::default();
        meters.set_rates(&[("limited".into(), 1)]);
        let connected = meters.of(b"connected");
        meters.of(b"deleted");
        meters.of(b"existing").count(10, Duration::from_millis(4));
        tokio::time::advance(Duration::from_secs(2)).await;
        meters.sample(|name| name == b"existing");
        let names = Vec::from_iter(meters.all().iter().map(|it| it.label()));
        assert_eq!(
            names,
            [connected.label(), "existing".into(), "limited".into()]
        );
        let recent = meters.of(b"existing").per_second();
        assert_eq!((recent.commands, recent.usec), (5, 2000));
    }

    #[test]
    fn a_label_cannot_break_a_line_of_info_or_a_metric() {
        let meter = UserMeter::new(Bytes::from_static(b"a:b,c=\"\\%\r\n\xc3\xa9\xff"));
        assert_eq!(meter.label(), "a%3Ab%2Cc%3D%22%5C%25%0D%0A\u{e9}%FF");
    }
}

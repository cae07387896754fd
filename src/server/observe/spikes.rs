//! The latency monitor: records events that took at least `latency-monitor-threshold`, for `LATENCY`.
//!
//! As in Redis, each event keeps its latest 160 samples, and a sample is the maximum within one second.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::system;
use redynamo_commands::Spec;
use redynamo_commands::core::facts::LatencyEvent;
use redynamo_commands::core::spec::Flags;

/// The number of samples kept per event.
const KEPT: usize = 160;

/// The latency spikes of each event.
#[derive(Debug, Default)]
pub(crate) struct Spikes {
    /// The minimum latency that is recorded, in milliseconds; 0 disables the monitor.
    threshold: AtomicU64,
    events: Mutex<BTreeMap<&'static str, Event>>,
}

#[derive(Debug, Default)]
struct Event {
    /// Pairs of Unix time in seconds and latency in milliseconds, oldest first.
    samples: VecDeque<(u64, u64)>,
    max_ms: u64,
}

impl Spikes {
    /// Sets the minimum duration that is recorded; 0 disables the monitor.
    pub(crate) fn set_threshold(&self, ms: u64) {
        self.threshold.store(ms, Ordering::Relaxed);
    }

    /// Reports a command's duration to the latency monitor, unless it is a blocking command such as `BLPOP`.
    pub(crate) fn ran(&self, spec: &Spec, took: Duration) {
        if !spec.flags.has(Flags::BLOCKING) {
            let is_fast = spec.flags.has(Flags::FAST);
            self.note(if is_fast { "fast-command" } else { "command" }, took);
        }
    }

    /// Records an event's duration if it reaches the threshold.
    pub(crate) fn note(&self, event: &'static str, took: Duration) {
        let ms = took.as_millis() as u64;
        let threshold = self.threshold.load(Ordering::Relaxed);
        if threshold > 0 && ms >= threshold {
            self.keep(event, system::wall().as_secs(), ms);
        }
    }

    fn keep(&self, event: &'static str, now: u64, ms: u64) {
        let mut events = self.events.lock();
        let event = events.entry(event).or_default();
        event.max_ms = event.max_ms.max(ms);
        match event.samples.back_mut() {
            Some((at, longest)) if *at == now => *longest = ms.max(*longest),
            _ => event.samples.push_back((now, ms)),
        }
        if event.samples.len() > KEPT {
            event.samples.pop_front();
        }
    }

    /// Returns all recorded events, sorted by name.
    pub(crate) fn events(&self) -> Vec<LatencyEvent> {
        let events = self.events.lock();
        let shown = |(name, event): (&&'static str, &Event)| LatencyEvent {
            name,
            samples: event.samples.iter().copied().collect(),
            max_ms: event.max_ms,
        };
        events.iter().map(shown).collect()
    }

    /// Removes the named events, or all if `names` is empty. Returns the number removed.
    pub(crate) fn reset(&self, names: &[Bytes]) -> usize {
        let mut events = self.events.lock();
        let before = events.len();
        events.retain(|name, _| {
            let is_same = |named: &Bytes| named.eq_ignore_ascii_case(name.as_bytes());
            !names.is_empty() && !names.iter().any(is_same)
        });
        before - events.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_commands::find;

    #[test]
    fn no_spike_is_recorded_below_the_threshold_or_when_disabled() {
        let spikes = Spikes::default();
        spikes.note("command", Duration::from_secs(9));
        spikes.set_threshold(100);
        spikes.note("command", Duration::from_millis(99));
        assert!(spikes.events().is_empty());
        spikes.ran(find(b"keys").unwrap(), Duration::from_millis(100));
        spikes.ran(find(b"get").unwrap(), Duration::from_millis(100));
        spikes.ran(find(b"wait").unwrap(), Duration::from_secs(1));
        assert_eq!(
            spikes
                .events()
                .iter()
                .map(|event| event.name)
                .collect::<Vec<_>>(),
            ["command", "fast-command"]
        );
    }

    #[test]
    fn latency_history_keeps_the_worst_spike_per_second_and_only_the_last_160_samples() {
        let spikes = Spikes::default();
        for (at, ms) in [(1, 900), (2, 5), (2, 7), (2, 6)] {
            spikes.keep("command", at, ms);
        }
        assert_eq!(spikes.events()[0].samples, [(1, 900), (2, 7)]);
        (3..200).for_each(|at| spikes.keep("command", at, 1));
        let event = spikes.events().remove(0);
        assert_eq!(
            (event.samples.len(), event.samples[0].0, event.max_ms),
            (160, 40, 900)
        );
    }

    #[test]
    fn reset_removes_the_named_events_or_all() {
        let spikes = Spikes::default();
        ["a", "b", "c"]
            .into_iter()
            .for_each(|event| spikes.keep(event, 1, 1));
        assert_eq!(
            (
                spikes.reset(&["B".into(), "x".into()]),
                spikes.events().len()
            ),
            (1, 2)
        );
        assert_eq!((spikes.reset(&[]), spikes.events().len()), (2, 0));
    }
}

//! When a coordinator's keys may last have changed. See rule 29 (unlocked reads).

use tokio::time::{Duration, Instant};

use redynamo_model::intent::KeyId;

/// Keys share these entries, so a write may make an unrelated read take locks.
const ENTRIES: u64 = 16_381;

/// All times are microseconds since `start`.
pub(super) struct WriteTimes {
    start: Instant,
    of_keys: Vec<u64>,
    of_all: u64,
}

impl WriteTimes {
    pub(crate) fn new() -> WriteTimes {
        WriteTimes {
            start: Instant::now(),
            of_keys: vec![0; ENTRIES as usize],
            of_all: 0,
        }
    }

    pub(crate) fn record(&mut self, keys: &[KeyId]) {
        let now = self.now();
        keys.iter()
            .for_each(|key| self.of_keys[index_of_key(key)] = now);
    }

    pub(super) fn record_for_all_keys(&mut self) {
        self.of_all = self.now();
    }

    pub(super) fn time_since_last(&self, keys: &[KeyId]) -> Duration {
        let last = keys
            .iter()
            .map(|key| self.of_keys[index_of_key(key)])
            .fold(self.of_all, u64::max);
        Duration::from_micros(self.now().saturating_sub(last + 1))
    }

    fn now(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }
}

fn index_of_key(key: &KeyId) -> usize {
    (key.1.raw() % ENTRIES) as usize
}

//! Tracks the data that this node holds for peers to fetch in chunks (sources): long replies, loans and exports.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Data that peers are fetching from this node, keyed by transfer id, with last-use times. Holds at most `MAX` entries.
pub(crate) struct SourceTable<T, const MAX: usize = { usize::MAX }>(
    Mutex<BTreeMap<u64, (T, Instant)>>,
);

impl<T, const MAX: usize> Default for SourceTable<T, MAX> {
    fn default() -> Self {
        SourceTable(Mutex::default())
    }
}

impl<T: Clone, const MAX: usize> SourceTable<T, MAX> {
    /// Adds an entry under id `number`. Returns false if the table is full.
    pub(crate) fn insert(&self, number: u64, source: T) -> bool {
        let mut all = self.0.lock();
        let fits = all.len() < MAX;
        if fits {
            all.insert(number, (source, Instant::now()));
        }
        fits
    }

    /// Returns the entry with id `number`, and resets its idle time.
    pub(crate) fn touch(&self, number: u64) -> Option<T> {
        let mut all = self.0.lock();
        let (source, used) = all.get_mut(&number)?;
        *used = Instant::now();
        Some(source.clone())
    }

    /// Runs `access` on the entry with id `number`, without resetting its idle time.
    pub(crate) fn with<R>(&self, number: u64, access: impl FnOnce(&mut T) -> R) -> Option<R> {
        Some(access(&mut self.0.lock().get_mut(&number)?.0))
    }

    pub(crate) fn last_used(&self, number: u64) -> Option<Instant> {
        self.0.lock().get(&number).map(|(_, used)| *used)
    }

    pub(crate) fn remove(&self, number: u64) {
        self.0.lock().remove(&number);
    }

    /// Drops each entry for which `keep`, given the entry and its idle time, returns false.
    pub(crate) fn retain(&self, keep: impl Fn(&T, Duration) -> bool) {
        let mut all = self.0.lock();
        all.retain(|_, (source, used)| keep(source, used.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn at_the_transfer_limit_a_new_transfer_is_refused_until_an_idle_one_is_dropped() {
        let sources = SourceTable::<char, 2>::default();
        assert!(sources.insert(1, 'a') && sources.insert(2, 'b') && !sources.insert(3, 'c'));
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(sources.touch(1), Some('a'));
        assert_eq!(sources.with(2, |source| *source), Some('b'));
        sources.retain(|_, idle| idle < Duration::from_secs(1));
        assert_eq!((sources.touch(1), sources.touch(2)), (Some('a'), None));
        assert!(sources.insert(3, 'c'));
    }
}

//! The holder's side: the sources that peers are reading.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Up to `MAX` sources by number, each with the time of its last use.
pub(crate) struct SourceTable<T, const MAX: usize = { usize::MAX }>(
    Mutex<BTreeMap<u64, (T, Instant)>>,
);

impl<T, const MAX: usize> Default for SourceTable<T, MAX> {
    fn default() -> Self {
        SourceTable(Mutex::default())
    }
}

impl<T: Clone, const MAX: usize> SourceTable<T, MAX> {
    /// Adds a source. Returns false if the table is full.
    pub(crate) fn insert(&self, number: u64, source: T) -> bool {
        let mut all = self.0.lock();
        let fits = all.len() < MAX;
        if fits {
            all.insert(number, (source, Instant::now()));
        }
        fits
    }

    /// Returns a source, and resets its idle time.
    pub(crate) fn touch(&self, number: u64) -> Option<T> {
        let mut all = self.0.lock();
        let (source, used) = all.get_mut(&number)?;
        *used = Instant::now();
        Some(source.clone())
    }

    /// Runs `access` on a source without resetting its idle time.
    pub(crate) fn with<R>(&self, number: u64, access: impl FnOnce(&mut T) -> R) -> Option<R> {
        Some(access(&mut self.0.lock().get_mut(&number)?.0))
    }

    pub(crate) fn last_used(&self, number: u64) -> Option<Instant> {
        self.0.lock().get(&number).map(|(_, used)| *used)
    }

    pub(crate) fn remove(&self, number: u64) {
        self.0.lock().remove(&number);
    }

    /// Drops each source that `keep` rejects, given the source and its idle time.
    pub(crate) fn retain(&self, keep: impl Fn(&T, Duration) -> bool) {
        let mut all = self.0.lock();
        all.retain(|_, (source, used)| keep(source, used.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_table_accepts_a_source_after_an_idle_one_is_dropped() {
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

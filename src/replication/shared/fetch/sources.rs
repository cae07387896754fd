//! Tracks the data that this node holds for peers to fetch in chunks (sources): long replies, loans and exports.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Data that peers are fetching from this node, keyed by transfer id, with last-use times. Holds at most `MAX` entries.
pub struct TransferTable<T, const MAX: usize = { usize::MAX }>(Mutex<BTreeMap<u64, (T, Instant)>>);

impl<T, const MAX: usize> Default for TransferTable<T, MAX> {
    fn default() -> Self {
        TransferTable(Mutex::default())
    }
}

impl<T: Clone, const MAX: usize> TransferTable<T, MAX> {
    /// Adds an entry under id `transfer_id`. Returns false if the table is full.
    pub fn insert_if_not_full(&self, transfer_id: u64, source: T) -> bool {
        let mut all = self.0.lock();
        let fits = all.len() < MAX;
        if fits {
            all.insert(transfer_id, (source, Instant::now()));
        }
        fits
    }

    /// Drops the entry that has been idle longest, if the table is full.
    pub fn make_room(&self) {
        let mut all = self.0.lock();
        let idlest = all.iter().min_by_key(|(_, (_, used))| *used);
        if let Some(id) = idlest.map(|(id, _)| *id).filter(|_| all.len() >= MAX) {
            all.remove(&id);
        }
    }

    /// Returns the entry with id `transfer_id`, and resets its idle time.
    pub fn get_and_touch(&self, transfer_id: u64) -> Option<T> {
        let mut all = self.0.lock();
        let (source, used) = all.get_mut(&transfer_id)?;
        *used = Instant::now();
        Some(source.clone())
    }

    /// Runs `access` on the entry with id `transfer_id`, without resetting its idle time.
    pub fn with_entry_mut<R>(
        &self,
        transfer_id: u64,
        access: impl FnOnce(&mut T) -> R,
    ) -> Option<R> {
        Some(access(&mut self.0.lock().get_mut(&transfer_id)?.0))
    }

    pub fn last_used(&self, transfer_id: u64) -> Option<Instant> {
        self.0.lock().get(&transfer_id).map(|(_, used)| *used)
    }

    pub fn remove(&self, transfer_id: u64) {
        self.0.lock().remove(&transfer_id);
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
        let sources = TransferTable::<char, 2>::default();
        assert!(
            sources.insert_if_not_full(1, 'a')
                && sources.insert_if_not_full(2, 'b')
                && !sources.insert_if_not_full(3, 'c')
        );
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(sources.get_and_touch(1), Some('a'));
        assert_eq!(sources.with_entry_mut(2, |source| *source), Some('b'));
        sources.retain(|_, idle| idle < Duration::from_secs(1));
        assert_eq!(
            (sources.get_and_touch(1), sources.get_and_touch(2)),
            (Some('a'), None)
        );
        assert!(sources.insert_if_not_full(3, 'c'));
    }
}

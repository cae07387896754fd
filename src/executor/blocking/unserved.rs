//! Notes which awaited keys have changed, so that a change that no command reports still wakes their clients: a flush, an expiry, a
//! repair, or a step that a new coordinator completes. Keys that do not change cost nothing.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::queues::{AwaitedKey, WaitQueues};
use redynamo_base::id::Region;
use redynamo_model::RowKey;
use redynamo_replica::{ObservedKey, RowObserver};
use redynamo_replication::Replicator;

/// The awaited keys that have changed since their clients were last woken.
pub(super) struct UnservedChanges {
    queues: Arc<WaitQueues>,
    is_observing: Mutex<bool>,
    noted: Mutex<Noted>,
}

#[derive(Default)]
struct Noted {
    /// The keys that have changed since the last check.
    fresh: BTreeSet<AwaitedKey>,
    /// The keys that the last check has left to the commands that changed them.
    overdue: BTreeSet<AwaitedKey>,
    cleared: BTreeSet<Region>,
}

impl UnservedChanges {
    pub(super) fn new(queues: &Arc<WaitQueues>) -> Arc<UnservedChanges> {
        Arc::new(UnservedChanges {
            queues: queues.clone(),
            is_observing: Mutex::new(false),
            noted: Mutex::default(),
        })
    }

    pub(super) fn note(&self, key: AwaitedKey) {
        self.noted.lock().fresh.insert(key);
    }

    /// Call this before waking the clients of `key`.
    pub(super) fn forget(&self, key: &AwaitedKey) {
        let mut noted = self.noted.lock();
        noted.fresh.remove(key);
        noted.overdue.remove(key);
    }

    /// Returns the keys that had changed already at the last call. The command that has changed a key since then may be about to
    /// wake its clients, in an order that only it knows.
    pub(super) fn take_overdue(self: &Arc<Self>, core: &Replicator) -> Vec<AwaitedKey> {
        self.catch_up(core);
        let mut noted = self.noted.lock();
        let fresh = std::mem::take(&mut noted.fresh);
        Vec::from_iter(std::mem::replace(&mut noted.overdue, fresh))
    }

    pub(super) fn take_all(self: &Arc<Self>, core: &Replicator) -> Vec<AwaitedKey> {
        self.catch_up(core);
        let mut noted = self.noted.lock();
        let mut all = std::mem::take(&mut noted.overdue);
        all.append(&mut noted.fresh);
        Vec::from_iter(all)
    }

    /// Observes the replica just while clients are blocked, and notes the keys of the regions that were cleared.
    fn catch_up(self: &Arc<Self>, core: &Replicator) {
        self.set_observing(core, self.queues.has_waiters());
        let cleared = std::mem::take(&mut self.noted.lock().cleared);
        if !cleared.is_empty() {
            let mut keys = self.queues.keys();
            keys.retain(|(db, key)| cleared.contains(&core.region_of(*db, key)));
            self.noted.lock().fresh.extend(keys);
        }
    }

    pub(super) fn set_observing(self: &Arc<Self>, core: &Replicator, is_wanted: bool) {
        let mut is_observing = self.is_observing.lock();
        if std::mem::replace(&mut *is_observing, is_wanted) != is_wanted {
            let observer: Weak<UnservedChanges> = Arc::downgrade(self);
            core.replica().set_observing(observer, is_wanted);
            // A client may have queued just as the last check ended the observation.
            let unobserved = self.queues.keys();
            self.noted.lock().fresh.extend(unobserved);
        }
    }
}

impl RowObserver for UnservedChanges {
    fn before_keys_change(&self, _: Region, keys: &mut dyn Iterator<Item = ObservedKey<'_>>) {
        // No client waits for a string.
        for changed in keys.filter(|it| it.has_elements()) {
            if let Ok(RowKey { db, key, .. }) = RowKey::decode(changed.head().clone())
                && let Some(key) = self.queues.find_key(&(db, key))
            {
                self.note(key);
            }
        }
    }

    fn before_region_cleared(&self, region: Region) {
        self.noted.lock().cleared.insert(region);
    }
}

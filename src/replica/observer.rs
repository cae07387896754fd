//! Reports row changes to observers, for client-side caching and blocked clients. Without an observer, a write pays only for checking a flag.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::RwLock;
use smallvec::SmallVec;

use super::Replica;
use super::apply::KeyUpdate;
use redynamo_base::id::{Db, Region};
use redynamo_causality::CellRef;

/// A key whose rows gain or lose versions.
#[derive(Clone, Copy)]
pub struct ObservedKey<'a>(&'a KeyUpdate);

impl<'a> ObservedKey<'a> {
    pub fn head(self) -> &'a Bytes {
        &self.0.head
    }

    /// Returns whether the key has or had a collection.
    pub fn has_elements(self) -> bool {
        !self.0.has_no_collections()
    }

    fn has_changed(self) -> bool {
        self.0.made.is_some() && self.0.elements.is_none() || self.cells().next().is_some()
    }

    /// Returns the changed rows, before and after. Purges and page repairs rewrite a row without changing it. The elements in
    /// another node's edit lists are missing; they have no siblings.
    pub fn cells(self) -> impl Iterator<Item = (CellRef<'a>, CellRef<'a>)> {
        (self.0.cells()).filter(|(before, after)| !before.dots().eq(after.dots()))
    }
}

/// Observes changes to client databases. It is called while the keys are locked, so any later read sees the change.
pub trait RowObserver: Send + Sync {
    /// Called before rows of a region gain or lose versions.
    fn before_keys_change(&self, region: Region, keys: &mut dyn Iterator<Item = ObservedKey<'_>>);

    /// Called before a region is flushed or dropped.
    fn before_region_cleared(&self, region: Region);
}

#[derive(Default)]
pub(super) struct ObserverSlot {
    is_set: AtomicBool,
    observers: RwLock<Vec<Weak<dyn RowObserver>>>,
}

impl ObserverSlot {
    #[inline]
    pub(crate) fn notify_rows_if_observed(&self, region: Region, updates: &[KeyUpdate]) {
        if self.is_set.load(Ordering::SeqCst) {
            self.notify_row_changes(region, updates);
        }
    }

    #[cold]
    fn notify_row_changes(&self, region: Region, updates: &[KeyUpdate]) {
        for observer in self.observers_of(region) {
            let keys = updates.iter().map(ObservedKey);
            observer.before_keys_change(region, &mut keys.filter(|it| it.has_changed()));
        }
    }

    pub(crate) fn notify_region_cleared(&self, region: Region) {
        for observer in self.observers_of(region) {
            observer.before_region_cleared(region);
        }
    }

    fn observers_of(&self, region: Region) -> SmallVec<Arc<dyn RowObserver>, 2> {
        let observers = self.observers.read();
        let interested = observers.iter().filter(|_| region.db != Db::OWN);
        interested.filter_map(Weak::upgrade).collect()
    }
}

impl Replica {
    /// Adds or removes an observer.
    pub fn set_observing(&self, observer: Weak<dyn RowObserver>, is_observing: bool) {
        let mut all = self.observer.observers.write();
        all.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&observer));
        all.extend(is_observing.then_some(observer));
        self.observer
            .is_set
            .store(!all.is_empty(), Ordering::SeqCst);
    }
}

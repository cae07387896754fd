//! Reports row changes to observers, for client-side caching and blocked clients. Without an observer, a write pays only for checking a flag.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::RwLock;
use smallvec::SmallVec;

use super::Replica;
use super::apply::RowUpdate;
use redynamo_base::id::{Db, Region};
use redynamo_causality::Cell;

/// A row's key, and its cell before and after a change.
pub type ObservedRow<'a> = (&'a Bytes, &'a Cell, &'a Cell);

/// Observes changes to client databases. It is called while the keys are locked, so any later read sees the change.
pub trait RowObserver: Send + Sync {
    /// Called before rows of a region gain or lose versions.
    fn before_rows_change(&self, region: Region, rows: &mut dyn Iterator<Item = ObservedRow<'_>>);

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
    pub(crate) fn notify_rows_if_observed(&self, region: Region, updates: &[RowUpdate]) {
        if self.is_set.load(Ordering::SeqCst) {
            self.notify_row_changes(region, updates);
        }
    }

    #[cold]
    fn notify_row_changes(&self, region: Region, updates: &[RowUpdate]) {
        for observer in self.observers_of(region) {
            // Skip purges and page repairs, which rewrite a row without changing its versions.
            let changed = updates
                .iter()
                .filter(|it| !it.before.dots().eq(it.after.dots()));
            let mut rows = changed.map(|it| (&it.row, &*it.before, &*it.after));
            observer.before_rows_change(region, &mut rows);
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

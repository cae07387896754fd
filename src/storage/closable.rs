//! A store that can be closed while it is shared. Later calls fail.
//!
//! A failed store must release its threads and directory lock before it can be reopened, but tasks, caches and committers may
//! still hold references to it.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;

use super::wait_group::{WaitGroup, WaitToken};
use crate::{
    Batch, Blobs, Damage, DiskOptions, DiskStore, Durability, Fingerprint, KeyspaceSnapshot,
    OpenError, RangeResult, RowIterator, Space, StagedBatch, Store, StoreError, StoreUsage,
    StoredPage, Visitor,
};

type StoreResult<T> = Result<T, StoreError>;

/// The reference to the store that the calls in progress share. The token is dropped after the reference.
struct StoreInUse {
    store: Arc<dyn Store>,
    _token: WaitToken,
}

/// A store that can be closed while it is shared.
pub struct ClosableStore {
    inner: ArcSwapOption<StoreInUse>,
    calls: WaitGroup,
    fingerprint: Fingerprint,
    boot: u128,
    /// The blob store stays open: it holds no lock or thread, and the reopened store assigns different blob ids.
    blobs: Arc<dyn Blobs>,
}

impl ClosableStore {
    // `open` and `share` make the trait objects here. The caller is compiled without optimization, and so would be its copies of
    // the trait's default methods.
    #[inline(never)]
    pub fn open(dir: &Path, options: DiskOptions) -> Result<ClosableStore, OpenError> {
        Ok(ClosableStore::new(Box::new(DiskStore::open(dir, options)?)))
    }

    #[inline(never)]
    pub fn share(self: &Arc<Self>) -> Arc<dyn Store> {
        self.clone()
    }

    fn new(store: Box<dyn Store>) -> ClosableStore {
        let (store, (calls, _token)) = (Arc::<dyn Store>::from(store), WaitGroup::new());
        ClosableStore {
            fingerprint: store.fingerprint(),
            boot: store.boot_id(),
            blobs: store.blobs(),
            inner: ArcSwapOption::from_pointee(StoreInUse { store, _token }),
            calls,
        }
    }

    /// Blocks up to `timeout` for calls in progress, then drops the store. Returns false if a call is still running.
    pub fn close(&self, timeout: Duration) -> bool {
        // Keep a reference, so that the slow drop of the store runs on this thread and not in the last call.
        let store = self.inner.swap(None).map(|open| open.store.clone());
        store.is_none() || self.calls.wait(timeout)
    }

    fn with_store<T>(&self, call: impl FnOnce(&dyn Store) -> StoreResult<T>) -> StoreResult<T> {
        match self.inner.load().as_ref() {
            Some(open) => call(&*open.store),
            None => Err(StoreError::Failed("the store is being reopened".into())),
        }
    }
}

impl Store for ClosableStore {
    fn get(&self, space: Space, key: &[u8]) -> StoreResult<Option<Bytes>> {
        self.with_store(|store| store.get(space, key))
    }

    fn visit(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: &mut Visitor<'_>,
    ) -> StoreResult<()> {
        self.with_store(|store| store.visit(space, from, to, visit))
    }

    fn visit_heads(&self, from: &[u8], to: &[u8], visit: &mut Visitor<'_>) -> StoreResult<()> {
        self.with_store(|store| store.visit_heads(from, to, visit))
    }

    fn get_key(&self, head: &[u8]) -> StoreResult<Option<crate::StoredKey>> {
        self.with_store(|store| store.get_key(head))
    }

    fn range(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult {
        self.with_store(|store| store.range(space, from, to, limit))
    }

    fn range_back(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult {
        self.with_store(|store| store.range_back(space, from, to, limit))
    }

    fn page(
        &self,
        space: Space,
        range: Range<&[u8]>,
        descends: bool,
        limit: usize,
    ) -> StoreResult<StoredPage> {
        self.with_store(|store| store.page(space, range, descends, limit))
    }

    fn iter_range(&self, space: Space, from: &[u8], to: &[u8]) -> RowIterator {
        let rows = self.with_store(|store| Ok(store.iter_range(space, from, to)));
        rows.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
    }

    fn iter_range_back(&self, space: Space, from: &[u8], to: &[u8]) -> RowIterator {
        let rows = self.with_store(|store| Ok(store.iter_range_back(space, from, to)));
        rows.unwrap_or_else(|error| Box::new(std::iter::once(Err(error))))
    }

    fn write(&self, batch: Batch, durability: Durability) -> StoreResult<()> {
        self.with_store(|store| store.write(batch, durability))
    }

    fn snapshot_keyspace(&self, space: Space) -> StoreResult<Arc<dyn KeyspaceSnapshot>> {
        self.with_store(|store| store.snapshot_keyspace(space))
    }

    fn stage(&self, batch: Batch) -> StoreResult<StagedBatch> {
        self.with_store(|store| store.stage(batch))
    }

    fn write_staged(
        &self,
        staged: StagedBatch,
        batch: Batch,
        durability: Durability,
    ) -> StoreResult<()> {
        self.with_store(|store| store.write_staged(staged, batch, durability))
    }

    fn blobs(&self) -> Arc<dyn Blobs> {
        self.blobs.clone()
    }

    fn damage(&self) -> Arc<Damage> {
        self.with_store(|store| Ok(store.damage()))
            .unwrap_or_default()
    }

    fn await_flushes(&self, timeout: Duration) {
        if let Some(open) = self.inner.load_full() {
            open.store.await_flushes(timeout);
        }
    }

    fn raise_format(&self) -> StoreResult<()> {
        self.with_store(|store| store.raise_format())
    }

    fn is_format_raised(&self) -> bool {
        self.with_store(|store| Ok(store.is_format_raised()))
            .unwrap_or(false)
    }

    fn begin_flush(&self) {
        if let Some(open) = self.inner.load().as_ref() {
            open.store.begin_flush();
        }
    }

    fn has_slow_lookups(&self) -> bool {
        self.with_store(|store| Ok(store.has_slow_lookups()))
            .unwrap_or(false)
    }

    fn has_waiting_read(&self) -> bool {
        self.with_store(|store| Ok(store.has_waiting_read()))
            .unwrap_or(false)
    }

    fn can_write_without_stall(&self) -> bool {
        self.with_store(|store| Ok(store.can_write_without_stall()))
            .unwrap_or(true)
    }

    fn sync(&self) -> StoreResult<()> {
        self.with_store(|store| store.sync())
    }

    fn mark(&self) -> StoreResult<Option<Bytes>> {
        self.with_store(|store| store.mark())
    }

    fn set_mark(&self, value: &[u8]) -> StoreResult<()> {
        self.with_store(|store| store.set_mark(value))
    }

    fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    fn boot_id(&self) -> u128 {
        self.boot
    }

    fn usage(&self) -> StoreUsage {
        self.with_store(|store| Ok(store.usage()))
            .unwrap_or_default()
    }

    fn run_maintenance(&self) -> StoreResult<()> {
        self.with_store(|store| store.run_maintenance())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, MemoryStore};
    use std::ops::ControlFlow;

    #[test]
    fn reads_and_syncs_return_an_error_after_the_store_is_closed() {
        let store = ClosableStore::new(Box::new(MemoryStore::new()));
        store
            .write(vec![Change::put(Space::Data, "k", "v")], Durability::Synced)
            .unwrap();
        assert_eq!(store.get(Space::Data, b"k"), Ok(Some("v".into())));
        assert!(store.close(Duration::ZERO));
        assert!(matches!(
            store.get(Space::Data, b"k"),
            Err(StoreError::Failed(_))
        ));
        assert!(matches!(store.sync(), Err(StoreError::Failed(_))));
        assert!(store.close(Duration::ZERO), "it is closed already");
    }

    #[test]
    fn closable_store_delegates_to_the_wrapped_store() {
        let below = MemoryStore::new();
        let (fingerprint, boot) = (below.fingerprint(), below.boot_id());
        let store = ClosableStore::new(Box::new(below));
        assert_eq!(
            (
                store.fingerprint(),
                store.boot_id(),
                store.can_write_without_stall()
            ),
            (fingerprint, boot, true)
        );
        store.set_mark(b"mark").unwrap();
        assert_eq!(store.mark(), Ok(Some("mark".into())));
    }

    #[test]
    fn close_times_out_while_a_call_is_in_progress() {
        let store = ClosableStore::new(Box::new(MemoryStore::new()));
        store
            .write(vec![Change::put(Space::Data, "k", "v")], Durability::Synced)
            .unwrap();
        let closed = std::thread::scope(|scope| {
            let (sender, receiver) = std::sync::mpsc::channel();
            let (end, ended) = std::sync::mpsc::channel::<()>();
            let store = &store;
            scope.spawn(move || {
                store.visit(Space::Data, b"", b"", &mut |_, _| {
                    sender.send(()).unwrap();
                    let _ = ended.recv();
                    ControlFlow::Break(())
                })
            });
            receiver.recv().unwrap();
            let closed = store.close(Duration::from_millis(20));
            end.send(()).unwrap();
            closed
        });
        assert!(!closed);
    }
}

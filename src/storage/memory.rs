//! An in-memory store with injectable disk faults, for simulation and tests.
//!
//! The store keeps the current state, the synced state, and the batches between the two. A crash loses a suffix of these batches,
//! never part of one. The `MARK` file is synced when set, as on disk. While the store is in use, a test can fail its writes,
//! corrupt a row, wipe it or restore a snapshot.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::edits::one_change_per_row;
use super::{
    Batch, BlobWriter, Blobs, Change, Durability, Fingerprint, RangeResult, Space, Store,
    StoreError, StoreUsage, Visitor,
};
use redynamo_model::RowKey;
use redynamo_model::row::next_row_key;

/// A [`Store`] in memory into which tests can inject disk faults.
#[derive(Debug, Default)]
pub struct MemoryStore {
    /// Copied on write, so that a reader keeps its snapshot.
    rows: RwLock<Arc<Rows>>,
    disk: Mutex<Disk>,
    faults: RwLock<Faults>,
    blobs: MemoryBlobs,
}

/// Finished blobs. Their creation and removal are durable immediately.
#[derive(Debug, Clone, Default)]
struct MemoryBlobs(Arc<Mutex<BTreeMap<u64, Bytes>>>);

struct MemoryBlobWriter {
    blobs: MemoryBlobs,
    id: u64,
    bytes: Vec<u8>,
}

/// A snapshot of a disk: rows, blobs and `MARK` file.
#[derive(Debug, Clone, Default)]
pub struct DiskImage {
    rows: Rows,
    blobs: BTreeMap<u64, Bytes>,
    mark: Option<Bytes>,
}

type Rows = [BTreeMap<Bytes, Bytes>; Space::ALL.len()];

/// The synced state of the disk, and the unsynced batches after it.
#[derive(Debug, Default)]
struct Disk {
    synced: Rows,
    tail: Vec<Batch>,
    mark: Option<Bytes>,
    fingerprint: u128,
    /// The number of simulated reboots.
    boots: u64,
    batches: u64,
    syncs: u64,
}

#[derive(Debug, Default)]
struct Faults {
    writes_fail: Option<Arc<str>>,
    rotten: BTreeSet<(Space, Bytes)>,
    mark_rotten: bool,
}

impl MemoryStore {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of batches that a power cut could lose.
    pub fn unsynced_batches(&self) -> usize {
        self.disk.lock().tail.len()
    }

    /// Returns the total numbers of batches written and of syncs.
    pub fn write_and_sync_counts(&self) -> (u64, u64) {
        let disk = self.disk.lock();
        (disk.batches, disk.syncs)
    }

    /// Simulates a power cut in which the first `keep` unsynced batches survive. Injected faults persist. A process crash loses
    /// nothing and needs no call.
    pub fn crash(&self, keep: usize) {
        let mut disk = self.disk.lock();
        let mut tail = std::mem::take(&mut disk.tail);
        tail.truncate(keep);
        tail.into_iter()
            .for_each(|batch| apply(&mut disk.synced, batch));
        disk.boots = disk.boots.saturating_add(1);
        *self.rows.write() = Arc::new(disk.synced.clone());
    }

    /// Makes all writes and syncs fail, as on a full or broken disk. Reads still succeed.
    pub fn fail_writes(&self, reason: &str) {
        self.faults.write().writes_fail = Some(reason.into());
    }

    /// Makes writes succeed again.
    pub fn stop_failing_writes(&self) {
        self.faults.write().writes_fail = None;
    }

    /// Simulates a checksum mismatch: reads of this row fail until it is rewritten.
    #[cfg(test)]
    fn corrupt_row(&self, space: Space, key: &[u8]) {
        self.faults
            .write()
            .rotten
            .insert((space, Bytes::copy_from_slice(key)));
    }

    /// Makes reads of the `MARK` file fail until it is rewritten.
    #[cfg(test)]
    fn corrupt_mark_file(&self) {
        self.faults.write().mark_rotten = true;
    }

    /// Simulates a disk replacement: clears all data and injected faults, and changes the fingerprint that identifies the disk.
    pub fn wipe(&self) {
        self.load_image(DiskImage::default());
        *self.faults.write() = Faults::default();
        let mut disk = self.disk.lock();
        disk.fingerprint = disk.fingerprint.wrapping_add(1);
    }

    /// Takes a snapshot for `restore`.
    pub fn snapshot(&self) -> DiskImage {
        let mark = self.disk.lock().mark.clone();
        DiskImage {
            rows: Rows::clone(&self.rows.read()),
            blobs: self.blobs.0.lock().clone(),
            mark,
        }
    }

    /// Restores the rows from a snapshot, and the `MARK` file too if `with_mark`. A `MARK` file that is newer than the rows lets
    /// a node detect the rollback.
    pub fn restore(&self, snapshot: &DiskImage, with_mark: bool) {
        let mut image = snapshot.clone();
        if !with_mark {
            image.mark = self.disk.lock().mark.clone();
        }
        self.load_image(image);
    }

    /// Changes the fingerprint, as if the disk had moved to another machine.
    pub fn set_fingerprint(&self, fingerprint: Fingerprint) {
        self.disk.lock().fingerprint = fingerprint.0;
    }

    /// Simulates a reboot without data loss.
    pub fn reboot(&self) {
        let mut disk = self.disk.lock();
        disk.boots = disk.boots.saturating_add(1);
    }

    fn load_image(&self, snapshot: DiskImage) {
        let mut disk = self.disk.lock();
        disk.tail.clear();
        disk.synced = snapshot.rows.clone();
        disk.mark = snapshot.mark;
        *self.blobs.0.lock() = snapshot.blobs;
        *self.rows.write() = Arc::new(snapshot.rows);
    }

    fn check_writable(&self) -> Result<(), StoreError> {
        match &self.faults.read().writes_fail {
            Some(reason) => Err(StoreError::Failed(reason.clone())),
            None => Ok(()),
        }
    }

    fn clear_corruption(&self, batch: &[Change]) {
        let rotten = &mut self.faults.write().rotten;
        if !rotten.is_empty() {
            rotten.retain(|(space, key)| !batch.iter().any(|c| c.space == *space && c.key == *key));
        }
    }

    fn check_not_corrupt(&self, space: Space, key: &[u8]) -> Result<(), StoreError> {
        let rotten = &self.faults.read().rotten;
        if !rotten.is_empty() && rotten.contains(&(space, Bytes::copy_from_slice(key))) {
            return Err(StoreError::Damaged(
                format!("a corrupt row in {}", space.name()).into(),
            ));
        }
        Ok(())
    }

    fn collect_rows<'a>(
        &self,
        space: Space,
        rows: impl Iterator<Item = (&'a Bytes, &'a Bytes)>,
    ) -> RangeResult {
        let rows = rows.map(|(key, value)| (key.clone(), value.clone()));
        rows.map(|row| self.check_not_corrupt(space, &row.0).map(|()| row))
            .collect()
    }
}

impl Store for MemoryStore {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.check_not_corrupt(space, key)?;
        Ok(self.rows.read()[space as usize].get(key).cloned())
    }

    fn visit(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        let rows = self.rows.read().clone();
        for (key, value) in rows_between(&rows, space, from, to) {
            self.check_not_corrupt(space, key)?;
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn range(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult {
        let rows = self.rows.read();
        self.collect_rows(space, rows_between(&rows, space, from, to).take(limit))
    }

    fn range_back(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult {
        let rows = self.rows.read();
        let descending = rows_between(&rows, space, from, to).rev();
        self.collect_rows(space, descending.take(limit))
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        batch.iter().try_for_each(Change::validate)?;
        self.check_writable()?;
        self.clear_corruption(&batch);
        let mut disk = self.disk.lock();
        disk.batches = disk.batches.saturating_add(1);
        apply(Arc::make_mut(&mut self.rows.write()), batch.clone());
        disk.tail.push(batch);
        if durability == Durability::Synced {
            disk.sync();
        }
        Ok(())
    }

    fn blobs(&self) -> Arc<dyn Blobs> {
        Arc::new(self.blobs.clone())
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.check_writable()?;
        self.disk.lock().sync();
        Ok(())
    }

    fn mark(&self) -> Result<Option<Bytes>, StoreError> {
        if self.faults.read().mark_rotten {
            return Err(StoreError::Damaged(
                "the MARK file of the data directory is corrupt".into(),
            ));
        }
        Ok(self.disk.lock().mark.clone())
    }

    fn set_mark(&self, value: &[u8]) -> Result<(), StoreError> {
        self.check_writable()?;
        self.faults.write().mark_rotten = false;
        self.disk.lock().mark = Some(Bytes::copy_from_slice(value));
        Ok(())
    }

    fn fingerprint(&self) -> Fingerprint {
        Fingerprint(self.disk.lock().fingerprint)
    }

    fn boot_id(&self) -> u128 {
        u128::from(self.disk.lock().boots) + 1
    }

    fn usage(&self) -> StoreUsage {
        let rows = self.rows.read();
        let size = |(key, value): (&Bytes, &Bytes)| key.len().saturating_add(value.len()) as u64;
        StoreUsage {
            disk_bytes: rows.iter().flatten().map(size).sum(),
            ..StoreUsage::default()
        }
    }

    fn run_maintenance(&self) -> Result<(), StoreError> {
        self.check_writable()
    }
}

impl Blobs for MemoryBlobs {
    fn create(&self, id: u64, len: usize) -> Result<Box<dyn BlobWriter>, StoreError> {
        let (blobs, bytes) = (self.clone(), Vec::with_capacity(len));
        Ok(Box::new(MemoryBlobWriter { blobs, id, bytes }))
    }

    fn read(&self, id: u64, range: Range<usize>) -> Result<Bytes, StoreError> {
        let blobs = self.0.lock();
        let blob = blobs.get(&id).filter(|blob| range.end <= blob.len());
        blob.map(|blob| blob.slice(range))
            .ok_or_else(|| StoreError::Damaged(format!("blob {id:016x} is missing").into()))
    }

    fn remove(&self, id: u64) -> Result<(), StoreError> {
        self.0.lock().remove(&id);
        Ok(())
    }

    fn list(&self) -> Result<Vec<u64>, StoreError> {
        Ok(self.0.lock().keys().copied().collect())
    }
}

impl BlobWriter for MemoryBlobWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), StoreError> {
        self.blobs.0.lock().insert(self.id, self.bytes.into());
        Ok(())
    }
}

impl Disk {
    fn sync(&mut self) {
        self.syncs = self.syncs.saturating_add(1);
        std::mem::take(&mut self.tail)
            .into_iter()
            .for_each(|batch| apply(&mut self.synced, batch));
    }
}

/// Returns the rows in `[from, to)`. An empty `to` means no upper bound.
fn rows_between<'a>(
    rows: &'a Rows,
    space: Space,
    from: &[u8],
    to: &[u8],
) -> btree_map::Range<'a, Bytes, Bytes> {
    let end = match to {
        b"" => Bound::Unbounded,
        to => Bound::Excluded(to.max(from)),
    };
    rows[space as usize].range::<[u8], _>((Bound::Included(from), end))
}

fn apply(rows: &mut Rows, batch: Batch) {
    for change in one_change_per_row(batch) {
        let rows = &mut rows[change.space as usize];
        match change.value {
            Some(_) if change.is_edit_list => {
                let elements = next_row_key(&change.key)..RowKey::key_upper_bound(&change.key);
                rows.extract_if(elements, |_, _| true).for_each(drop);
            }
            Some(value) => drop(rows.insert(change.key, value)),
            None => drop(rows.remove(&change.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, value: &'static str) -> Batch {
        vec![
            Change::put(Space::Data, key, value),
            Change::put(Space::Clocks, key, value),
        ]
    }

    fn keys(store: &MemoryStore, space: Space) -> Vec<Bytes> {
        store
            .range(space, b"", b"", usize::MAX)
            .unwrap()
            .into_iter()
            .map(|(key, _)| key)
            .collect()
    }

    #[test]
    fn power_cut_loses_only_whole_batches_from_the_unsynced_tail() {
        for (keep, left) in [(0, 1), (1, 2), (2, 3), (9, 3)] {
            let store = MemoryStore::new();
            store.write(put("a", "1"), Durability::Synced).unwrap();
            store.write(put("b", "2"), Durability::Buffered).unwrap();
            store.write(put("c", "3"), Durability::Buffered).unwrap();
            assert_eq!(store.unsynced_batches(), 2);
            store.crash(keep);
            assert_eq!(keys(&store, Space::Data).len(), left);
            assert_eq!(keys(&store, Space::Clocks), keys(&store, Space::Data));
            assert_eq!(store.unsynced_batches(), 0);
        }
    }

    #[test]
    fn synced_write_also_syncs_earlier_writes() {
        let store = MemoryStore::new();
        store.write(put("a", "1"), Durability::Buffered).unwrap();
        store.write(put("b", "2"), Durability::Synced).unwrap();
        store
            .write(vec![Change::remove(Space::Data, "a")], Durability::Buffered)
            .unwrap();
        store.crash(0);
        assert_eq!(keys(&store, Space::Data), ["a", "b"]);
        assert_eq!(store.write_and_sync_counts(), (3, 1));
    }

    #[test]
    fn injected_write_failure_leaves_the_store_read_only_until_cleared() {
        let store = MemoryStore::new();
        store.write(put("a", "1"), Durability::Buffered).unwrap();
        store.fail_writes("no space left");
        let failed = Err(StoreError::Failed("no space left".into()));
        assert_eq!(store.write(put("b", "2"), Durability::Buffered), failed);
        assert_eq!(store.sync(), failed);
        assert_eq!(store.set_mark(b"m"), failed);
        assert_eq!(store.run_maintenance(), failed);
        assert_eq!(keys(&store, Space::Data), ["a"]);
        store.stop_failing_writes();
        store.write(put("b", "2"), Durability::Buffered).unwrap();
        assert_eq!(keys(&store, Space::Data), ["a", "b"]);
    }

    #[test]
    fn reading_a_corrupt_row_fails_until_it_is_rewritten() {
        let store = MemoryStore::new();
        store.write(put("a", "1"), Durability::Synced).unwrap();
        store.corrupt_row(Space::Data, b"a");
        assert!(matches!(
            store.get(Space::Data, b"a"),
            Err(StoreError::Damaged(_))
        ));
        assert!(matches!(
            store.range(Space::Data, b"", b"", 9),
            Err(StoreError::Damaged(_))
        ));
        assert_eq!(store.get(Space::Clocks, b"a"), Ok(Some("1".into())));
        store.write(put("a", "2"), Durability::Buffered).unwrap();
        assert_eq!(store.get(Space::Data, b"a"), Ok(Some("2".into())));
    }

    #[test]
    fn restoring_a_snapshot_rolls_back_the_mark_file_only_on_request() {
        let store = MemoryStore::new();
        store.write(put("a", "1"), Durability::Synced).unwrap();
        store.set_mark(b"1").unwrap();
        let old = store.snapshot();
        store.write(put("b", "2"), Durability::Synced).unwrap();
        store.set_mark(b"2").unwrap();
        store.restore(&old, false);
        assert_eq!(
            (keys(&store, Space::Data).len(), store.mark()),
            (1, Ok(Some("2".into())))
        );
        store.restore(&old, true);
        assert_eq!(store.mark(), Ok(Some("1".into())));
    }

    #[test]
    fn a_wiped_memory_store_has_no_data_no_injected_faults_and_a_new_disk_identity() {
        let store = MemoryStore::new();
        let before = store.fingerprint();
        store.write(put("a", "1"), Durability::Synced).unwrap();
        store.set_mark(b"1").unwrap();
        store.corrupt_mark_file();
        store.fail_writes("broken");
        store.wipe();
        assert_eq!(
            (keys(&store, Space::Data).len(), store.mark()),
            (0, Ok(None))
        );
        assert_ne!(store.fingerprint(), before);
        store.write(put("b", "1"), Durability::Buffered).unwrap();
    }
}

//! A tap records which keys of some partitions have changed since they were last sent to a Redis replica. Each key or row is
//! recorded once, however often it changes. While no tap exists, a write pays only for checking a flag.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::apply::RowUpdate;
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::kind::RowTag;
use redynamo_model::dirty::DirtyKey;
use redynamo_model::summarize::added_tombstones;
use redynamo_model::{Fault, RowKey, RowSource};

/// The memory overhead of a recorded key or row, in addition to its name and data.
const ENTRY_BYTES: usize = 200;

/// The registry of a replica's change recorders.
#[derive(Default)]
pub struct ChangeTrackers {
    any: AtomicBool,
    all: Mutex<Vec<Weak<ChangeTracker>>>,
}

/// Records which keys change in the selected partitions. Recording stops when this value is dropped.
pub struct ChangeTracker {
    partitions: BTreeSet<Partition>,
    limit: usize,
    noted: Mutex<Result<RecordedChanges, ChangeTrackerError>>,
}

/// Why the recording of changed keys failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeTrackerError {
    /// The recorded changes exceeded the memory limit.
    #[error("the follower is too far behind: the changes buffered for it exceed the memory limit")]
    Overflow,
    /// Rows could not be read.
    #[error(transparent)]
    Fault(#[from] Fault),
}

#[derive(Default)]
struct RecordedChanges {
    regions: BTreeMap<Region, DirtyRegion>,
    bytes: usize,
}

#[derive(Default)]
struct DirtyRegion {
    /// The changed keys, by head row key.
    keys: BTreeMap<Bytes, DirtyKey>,
    bytes: usize,
}

impl ChangeTrackers {
    #[inline]
    pub(super) fn any_open(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// Starts recording the changes of some partitions, using up to `max_bytes` bytes.
    pub fn open(&self, partitions: &[Partition], max_bytes: usize) -> Arc<ChangeTracker> {
        let tap = Arc::new(ChangeTracker {
            partitions: partitions.iter().copied().collect(),
            limit: max_bytes,
            noted: Mutex::new(Ok(RecordedChanges::default())),
        });
        let mut all = self.all.lock();
        all.push(Arc::downgrade(&tap));
        self.any.store(true, Ordering::SeqCst);
        tap
    }

    /// Records the rows that are about to change, so that they are later sent to the Redis replicas that follow this region.
    #[cold]
    pub(super) fn mark_rows_dirty(
        &self,
        row_source: &mut impl RowSource,
        region: Region,
        rows: &[RowUpdate],
    ) {
        self.record_in_each_tracker(region, |dirty| {
            rows.iter()
                .try_for_each(|row| dirty.mark_row_dirty(row_source, row))
        });
    }

    /// Marks every key of a region as changed before the region is emptied. A Redis follower must delete them one by one, because
    /// Redis has no command that empties part of a database.
    pub(super) fn mark_all_keys_dirty(
        &self,
        region: Region,
        stored_rows: impl Fn() -> Result<Vec<Bytes>, Fault>,
    ) {
        self.record_in_each_tracker(region, |dirty| {
            for head in stored_rows()?.into_iter().filter(|it| RowKey::is_head(it)) {
                dirty.bytes += ENTRY_BYTES + head.len();
                dirty.keys.insert(head, DirtyKey::Whole);
            }
            Ok(())
        });
    }

    /// Calls `record_change` to record a change in each [`ChangeTracker`] (a Redis replica's set of unsent changes) that covers `region`. An error
    /// invalidates that tap, but never fails the write.
    fn record_in_each_tracker(
        &self,
        region: Region,
        mut record_change: impl FnMut(&mut DirtyRegion) -> Result<(), Fault>,
    ) {
        let mut all = self.all.lock();
        all.retain(|tap| tap.strong_count() > 0);
        if all.is_empty() {
            self.any.store(false, Ordering::SeqCst);
        }
        let covers = |tap: &Arc<ChangeTracker>| {
            region.db != Db::OWN && tap.partitions.contains(&region.partition)
        };
        let open = all.iter().filter_map(Weak::upgrade);
        let taps: Vec<_> = open.filter(covers).collect();
        drop(all);
        for tap in taps {
            // Move the region's set of changed keys out of the mutex that all regions share, so that other regions are not
            // blocked while `record_change` reads the store.
            let Ok(mut dirty) = tap.take_region_changes(region) else {
                continue;
            };
            let noted = record_change(&mut dirty).map(|()| dirty);
            tap.put_back_region_changes(region, noted);
        }
    }
}

impl ChangeTracker {
    /// Returns the regions in which something has changed.
    pub fn dirty_regions(&self) -> Result<Vec<Region>, ChangeTrackerError> {
        self.with_changes(|noted| noted.regions.keys().copied().collect())
    }

    /// Takes the changed keys of a region, by head row. The caller holds the region's lock.
    pub fn take_dirty_keys(
        &self,
        region: Region,
    ) -> Result<BTreeMap<Bytes, DirtyKey>, ChangeTrackerError> {
        self.with_changes(|noted| {
            let dirty = noted.regions.remove(&region).unwrap_or_default();
            noted.bytes -= dirty.bytes;
            dirty.keys
        })
    }

    /// Removes and returns a region's recorded changes. The caller must return them with [`ChangeTracker::put_back_region_changes`]; the region stays
    /// listed as changed meanwhile.
    fn take_region_changes(&self, region: Region) -> Result<DirtyRegion, ChangeTrackerError> {
        self.with_changes(|noted| {
            let dirty = std::mem::take(noted.regions.entry(region).or_default());
            noted.bytes -= dirty.bytes;
            dirty
        })
    }

    fn put_back_region_changes(&self, region: Region, dirty: Result<DirtyRegion, Fault>) {
        let mut state = self.noted.lock();
        let Ok(noted) = &mut *state else { return };
        match dirty {
            Ok(dirty) if noted.bytes + dirty.bytes <= self.limit => {
                noted.bytes += dirty.bytes;
                noted.regions.insert(region, dirty);
            }
            Ok(_) => *state = Err(ChangeTrackerError::Overflow),
            Err(fault) => *state = Err(fault.into()),
        }
    }

    fn with_changes<T>(
        &self,
        work: impl FnOnce(&mut RecordedChanges) -> T,
    ) -> Result<T, ChangeTrackerError> {
        let mut noted = self.noted.lock();
        noted.as_mut().map(work).map_err(|error| error.clone())
    }
}

impl DirtyRegion {
    fn mark_row_dirty(
        &mut self,
        row_source: &mut impl RowSource,
        row_update: &RowUpdate,
    ) -> Result<(), Fault> {
        let RowUpdate {
            row,
            tag,
            before,
            after,
            ..
        } = row_update;
        let Some(head) = RowKey::head_of(row) else {
            return Ok(());
        };
        let dirty = match self.keys.entry(head) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                self.bytes += ENTRY_BYTES + new.key().len();
                let head = row_source.read_row(new.key())?;
                new.insert(DirtyKey::new(&head))
            }
        };
        let DirtyKey::Rows { kind, former, .. } = dirty else {
            return Ok(());
        };
        // Updates for a follower are normally derived by comparing an element's old and new value. The pages of a large old value
        // are freed before then, so resend the whole key instead.
        let was_large = *tag != RowTag::HEAD && before.has_large_value();
        if was_large || *tag == RowTag::HEAD && added_tombstones(before, after).next().is_some() {
            *dirty = DirtyKey::Whole;
        } else if tag.kind() == Some(*kind) && !former.contains_key(row) {
            let versions = before.versions();
            let data: usize = versions.iter().map(|it| it.payload.data_len()).sum();
            self.bytes += ENTRY_BYTES + row.len() + data;
            let copies = versions
                .iter()
                .map(|version| version.detached_from_receive_buffer());
            former.insert(Bytes::copy_from_slice(row), Arc::new(copies.collect()));
        }
        Ok(())
    }
}

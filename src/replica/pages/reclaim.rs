//! Reclaims the space of deleted large values, including garbage left by a previous run.

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::LargeValueStore;
use super::blob::Blob;
use super::layout::{DELETED_KEYS, deletion_marker_key, parse_deletion_marker, value_key_range};
use redynamo_causality::Cell;
use redynamo_model::Fault;
use redynamo_model::row::next_row_key;
use redynamo_storage::{Change, CommitTicket, Space, StoreError};

/// The maximum (rows, bytes) of pages removed in one batch.
const RECLAIM_BATCH_ROWS: usize = 2_000;
const RECLAIM_BATCH_BYTES: usize = 4 << 20;

/// Deleted values that still occupy disk space.
#[derive(Default)]
pub(super) struct DeletedLargeValues {
    /// Blobs, each with the commit ticket of the write that released it.
    blobs: Vec<(CommitTicket, Arc<Blob>)>,
    texts: VecDeque<DeletedText>,
}

struct DeletedText {
    id: u64,
    /// The commit to wait for before deleting the value's pages. Until then, some of them may not have reached the store.
    ticket: CommitTicket,
    /// The row at which removal resumes.
    from: Bytes,
}

impl DeletedLargeValues {
    pub(crate) fn add(&mut self, blobs: Vec<Arc<Blob>>, value_ids: Vec<u64>, ticket: CommitTicket) {
        self.blobs
            .extend(blobs.into_iter().map(|blob| (ticket, blob)));
        self.texts
            .extend(value_ids.into_iter().map(|id| DeletedText {
                id,
                ticket,
                from: value_key_range(id).start,
            }));
    }
}

impl LargeValueStore {
    /// Counts the blob references of a row during the startup scan.
    pub(crate) fn add_blob_references(&self, stored: &Cell) {
        self.blobs.lock().add_references(stored, &self.blob_store);
    }

    /// Queues unreferenced blobs and partly removed values for deletion. Call it after the startup scan.
    ///
    /// # Errors
    /// Fails if a row refers to a missing blob.
    pub(crate) fn queue_garbage_at_startup(&self) -> Result<(), StoreError> {
        let listed = self.blob_store.files.list()?;
        let mut unused: BTreeSet<u64> = listed.into_iter().collect();
        if let Some(lost) = self.blobs.lock().ids().find(|id| !unused.remove(id)) {
            return Err(StoreError::Damaged(
                format!("blobs/{lost:016x} is missing").into(),
            ));
        }
        self.blob_store.unused.lock().extend(unused);
        let (from, to) = (DELETED_KEYS.start, DELETED_KEYS.end);
        let deleted = self.store.range(Space::Pages, from, to, usize::MAX)?;
        let ids = deleted
            .iter()
            .filter_map(|(key, _)| parse_deletion_marker(key));
        self.garbage
            .lock()
            .add(Vec::new(), ids.collect(), CommitTicket(0));
        Ok(())
    }

    pub(crate) fn has_garbage(&self) -> bool {
        let garbage = self.garbage.lock();
        !garbage.blobs.is_empty()
            || !garbage.texts.is_empty()
            || !self.blob_store.unused.lock().is_empty()
            || !self.pending.lock().rows.is_empty()
    }

    /// Deletes unused blobs and one batch of the pages of deleted values. Returns whether more pages remain. Blocks.
    pub(crate) fn delete_next_garbage_batch(&self) -> Result<bool, Fault> {
        let committed = self.committer.committed();
        self.pending.lock().drop_committed(committed);
        let is_due = |(ticket, _): &(CommitTicket, _)| *ticket <= committed;
        if self.garbage.lock().blobs.iter().any(is_due) {
            // Sync first, so that a power failure cannot restore a row whose blob is deleted.
            self.committer.sync()?;
            self.garbage.lock().blobs.retain(|blob| !is_due(blob));
        }
        let unused = std::mem::take(&mut *self.blob_store.unused.lock());
        for id in unused {
            // Only log a failure: the next startup finds the unreferenced blob, and its deletion is retried.
            if let Err(error) = self.blob_store.files.remove(id) {
                tracing::warn!("Could not free the disk space of a deleted value: {error}");
            }
        }
        self.purge_deleted_pages(committed)
    }

    fn purge_deleted_pages(&self, committed: CommitTicket) -> Result<bool, Fault> {
        let (mut removed, mut bytes) = (Vec::new(), 0);
        let mut has_more = false;
        while !has_more && let Some(mut text) = self.pop_deleted_value(committed) {
            let (from, to) = (text.from.clone(), value_key_range(text.id).end);
            self.store
                .visit(Space::Pages, &from, &to, &mut |key, row| {
                    has_more = removed.len() >= RECLAIM_BATCH_ROWS || bytes >= RECLAIM_BATCH_BYTES;
                    if has_more {
                        return ControlFlow::Break(());
                    }
                    removed.push(Change::remove(Space::Pages, Bytes::copy_from_slice(key)));
                    (text.from, bytes) = (next_row_key(key), bytes + row.len());
                    ControlFlow::Continue(())
                })?;
            if has_more {
                self.garbage.lock().texts.push_front(text);
            } else {
                removed.push(Change::remove(Space::Pages, deletion_marker_key(text.id)));
            }
        }
        self.committer.submit(removed, &[])?;
        Ok(has_more)
    }

    fn pop_deleted_value(&self, committed: CommitTicket) -> Option<DeletedText> {
        let texts = &mut self.garbage.lock().texts;
        let is_due = texts.front()?.ticket <= committed;
        is_due.then(|| texts.pop_front())?
    }
}

//! Reference counting for blobs, the files that hold very large values.
//!
//! A blob is deleted when its last [`Blob`] handle is dropped. Readers hold a handle, and so does the [`BlobTable`] while a
//! stored row refers to the blob. Deleting a large file is slow, so dropping only queues it for the next
//! [reclaim](super::LargeValueStore::reclaim).

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;

use redynamo_base::invariant::check;
use redynamo_causality::text::{LargeString, StringReadError, TextSource};
use redynamo_causality::{Cell, StringData};
use redynamo_model::Fault;
use redynamo_storage::{BlobWriter, Blobs, Store, StoreError};

/// A store's blob files, and the ids of those awaiting deletion.
pub(super) struct BlobStore {
    pub(crate) files: Arc<dyn Blobs>,
    pub(crate) unused: Mutex<Vec<u64>>,
}

/// A handle that keeps a blob from being deleted.
pub(super) struct Blob {
    pub(crate) id: u64,
    pub(crate) len: usize,
    pub(crate) store: Arc<BlobStore>,
}

/// The blobs that stored rows refer to, with reference counts. A clone is cheap, and keeps all its blobs alive.
#[derive(Clone, Default)]
pub(super) struct BlobTable(RedBlackTreeMapSync<u64, (Arc<Blob>, usize)>);

/// A blob that is being written. Dropped unfinished, it is deleted.
pub struct NewBlob {
    writer: Box<dyn BlobWriter>,
    written: usize,
    blob: Blob,
}

impl BlobStore {
    pub(crate) fn new(store: &dyn Store) -> Arc<BlobStore> {
        Arc::new(BlobStore {
            files: store.blobs(),
            unused: Mutex::default(),
        })
    }
}

impl Blob {
    /// Returns the blob that backs `text`, if it belongs to `store`.
    pub(crate) fn backing_blob_of(text: &StringData, store: &Arc<BlobStore>) -> Option<Arc<Blob>> {
        let LargeString::Open(source) = text.as_large()? else {
            return None;
        };
        let source: Arc<dyn Any + Send + Sync> = source.clone();
        let blob = source.downcast::<Blob>().ok()?;
        Arc::ptr_eq(&blob.store, store).then_some(blob)
    }
}

impl TextSource for Blob {
    fn size(&self) -> usize {
        self.len
    }

    fn read(&self, range: Range<usize>) -> Result<Bytes, StringReadError> {
        let read = self.store.files.read(self.id, range);
        read.map_err(|error| StringReadError::Store(error.to_string()))
    }
}

impl Drop for Blob {
    fn drop(&mut self) {
        self.store.unused.lock().push(self.id);
    }
}

impl BlobTable {
    pub(crate) fn get(&self, id: u64) -> Result<Arc<Blob>, Fault> {
        let found = self.0.get(&id).map(|(blob, _)| blob.clone());
        found.ok_or_else(|| Fault::Store(format!("blob {id:016x} is not known")))
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Increments a blob's reference count.
    pub(crate) fn add(&mut self, blob: Arc<Blob>) {
        let uses = self.0.get(&blob.id).map_or(0, |(_, uses)| *uses);
        self.0.insert_mut(blob.id, (blob, uses + 1));
    }

    /// Increments the reference count of each blob that a stored cell refers to.
    pub(crate) fn add_references(&mut self, stored: &Cell, store: &Arc<BlobStore>) {
        let texts = stored.value_data().filter_map(StringData::as_paged);
        for extent in texts.flat_map(|paged| &paged.extents) {
            self.add_stored_blob_reference(extent.blob, extent.len, store);
        }
    }

    /// Counts a reference to a blob that is already on disk, and returns the blob.
    pub(crate) fn add_stored_blob_reference(
        &mut self,
        id: u64,
        len: usize,
        store: &Arc<BlobStore>,
    ) -> Arc<Blob> {
        let blob = self.get(id).unwrap_or_else(|_| {
            let store = store.clone();
            Arc::new(Blob { id, len, store })
        });
        self.add(blob.clone());
        blob
    }

    /// Decrements a blob's reference count, and returns the blob.
    pub(crate) fn release(&mut self, id: u64) -> Option<Arc<Blob>> {
        check!(
            self.0.contains_key(&id),
            "blob {id:016x} is released more often than it is referenced"
        );
        let (blob, uses) = self.0.get(&id)?.clone();
        if uses > 1 {
            self.0.insert_mut(id, (blob.clone(), uses - 1));
        } else {
            self.0.remove_mut(&id);
        }
        Some(blob)
    }
}

impl NewBlob {
    pub(super) fn begin(store: &Arc<BlobStore>, id: u64, len: usize) -> Result<NewBlob, Fault> {
        let store = store.clone();
        Ok(NewBlob {
            writer: store.files.create(id, len).map_err(to_write_fault)?,
            written: 0,
            blob: Blob { id, len, store },
        })
    }

    /// Appends `bytes` to the blob. Blocks the thread on disk I/O.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        self.written += bytes.len();
        self.writer.write(bytes).map_err(to_write_fault)
    }

    /// Syncs the blob, and returns it as a value that a row can store without copying. Blocks.
    pub fn finish_as_value(self) -> Result<StringData, Fault> {
        self.finish_as_blob()
            .map(|blob| StringData::from_source(blob))
    }

    pub(super) fn finish_as_blob(self) -> Result<Arc<Blob>, Fault> {
        if self.written != self.blob.len {
            return Err(Fault::Store(
                "a large value has an unexpected length".into(),
            ));
        }
        self.writer.finish().map_err(to_write_fault)?;
        Ok(Arc::new(self.blob))
    }
}

fn to_write_fault(error: StoreError) -> Fault {
    Fault::NoWrites(error.to_string())
}

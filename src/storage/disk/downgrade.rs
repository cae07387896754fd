//! Returns a data directory to the format of the former release.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;

use super::{DiskStore, to_open_error};
use crate::format::{FORMER_FORMAT, OpenError, check_format};
use crate::{Change, DiskOptions, Durability, EditList, Space, Store, StoreError};
use redynamo_model::RowKey;

/// The number of keys between two reports of progress.
const KEYS_PER_BATCH: usize = if cfg!(test) { 3 } else { 20_000 };

impl DiskStore {
    /// Rewrites the packed keys of a closed directory as rows, empties its log, and only then lowers its format. It can thus be
    /// interrupted and repeated. Calls `progress` with the number of keys read so far.
    pub fn downgrade(
        path: &Path,
        options: DiskOptions,
        mut progress: impl FnMut(u64),
    ) -> Result<(), OpenError> {
        // Opening would create a directory that is missing.
        check_format(path)?;
        let store = DiskStore::open(path, options)?;
        store.shared.tables.stop_packing();
        store
            .unpack_all_keys(&mut progress)
            .map_err(to_open_error(path))?;
        store.dir.set_format(FORMER_FORMAT)
    }

    fn unpack_all_keys(&self, progress: &mut impl FnMut(u64)) -> Result<(), StoreError> {
        self.flush_all()?;
        let (mut from, mut keys) = (Bytes::new(), 0);
        loop {
            let mut heads = Vec::new();
            self.visit_heads(&from, b"", &mut |head, _| {
                heads.push(Bytes::copy_from_slice(head));
                if heads.len() < KEYS_PER_BATCH {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
            let Some(last) = heads.last() else {
                self.flush_all()?;
                let removed = self.shared.tables.remove_unlisted_blocks();
                return removed.map_err(|reason| self.shared.fail(reason));
            };
            (from, keys) = ([last, &[0][..]].concat().into(), keys + heads.len() as u64);
            // A flush rewrites each key that has a list.
            let touch = |head| Change::edit_elements(head, EditList::EMPTY);
            let mut packed = Vec::new();
            for head in heads {
                if !self.shared.tables.is_loose(&head)? {
                    // This fails for a key whose elements are lost, which the former format cannot express.
                    let end = RowKey::key_upper_bound(&head);
                    self.visit(Space::Data, &head, &end, &mut |_, _| {
                        ControlFlow::Continue(())
                    })?;
                    packed.push(touch(head));
                }
            }
            if !packed.is_empty() {
                self.write(packed, Durability::Buffered)?;
            }
            progress(keys);
        }
    }

    fn flush_all(&self) -> Result<(), StoreError> {
        while !self.shared.wal.writer().is_empty() || self.usage().flushes_pending > 0 {
            self.shared.check_not_failed()?;
            if self.usage().is_congested {
                return Err(StoreError::NoSpace(
                    "there is too little disk space to merge tables".into(),
                ));
            }
            self.begin_flush();
            self.await_flushes(Duration::from_secs(1));
        }
        // The flush thread deletes a segment just after it has dropped its memtable, and ends its work before the store closes.
        self.sync()
    }
}

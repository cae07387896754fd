//! Reads rows outside a command: single rows, scans, copies of regions and prefetching.

pub(super) mod backup;
mod draw;
mod prefetch;
mod sendable;
pub(super) mod shown;
pub(super) mod siblings;
pub(super) mod walk;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::cache::region_rows::RegionRows;
use crate::cache::row_cache::{RowCache, decode_zero_copy};
use crate::region::{RegionState, token_span};
use crate::region_table::RegionTable;
use crate::{LargeValueStore, LongWorkRegistry, Replica, WriteAcceptance};
use redynamo_base::id::Region;
use redynamo_causality::{Cell, Clock};
use redynamo_model::{Fault, KeySet, RowKey, RowSource};
use redynamo_ring::partition::Partitions;
use redynamo_storage::{Committer, Space, Store, StoredKey};

/// Read-only access to a replica's rows.
pub struct RowReader<'a> {
    store: &'a dyn Store,
    committer: &'a Committer,
    partitions: Partitions,
    regions: &'a RegionTable,
    long_work: &'a Arc<LongWorkRegistry>,
    row_cache: &'a RowCache,
    pages: &'a Arc<LargeValueStore>,
    intake: &'a WriteAcceptance,
}

impl Replica {
    #[inline]
    pub fn reader(&self) -> RowReader<'_> {
        RowReader {
            store: &*self.store,
            committer: &self.committer,
            partitions: self.partitions,
            regions: &self.regions,
            long_work: &self.long_work,
            row_cache: &self.row_cache,
            pages: &self.pages,
            intake: &self.intake,
        }
    }
}

impl<'a> RowReader<'a> {
    /// Returns the rows of a region whose lock the caller holds.
    #[inline]
    pub(super) fn locked_region_rows(&self, state: &'a RegionState) -> RegionRows<'a> {
        let sources = (self.row_cache, self.store, &**self.pages);
        RegionRows::new(sources, state, self.long_work)
    }

    /// Returns the dots that range tombstones hide in a row: the region's tombstone and, for a collection element, the key's.
    pub(super) fn tombstoned_dots(
        &self,
        state: &RegionState,
        row: &Bytes,
    ) -> Result<Option<Clock>, Fault> {
        if !RowKey::is_head(row)
            && let Some(head) = RowKey::head_of(row)
            && let Some(hides) = self
                .locked_region_rows(state)
                .read_row(&head)?
                .tombstoned_dots()
        {
            let mut hides = hides.into_owned();
            state.clear.iter().for_each(|clear| hides.join(clear));
            return Ok(Some(hides));
        }
        Ok(state.clear.clone())
    }

    /// Reads a row from the store, and after a head row the first elements, so that the next read does not wait for the disk.
    pub fn read_ahead(&self, row: &Bytes) -> Result<(), Fault> {
        // Enough to load the first block of each table. The command may need no more.
        const FIRST_ROWS: usize = 8;
        if !RowKey::is_head(row) {
            return Ok(self.store.get(Space::Data, row).map(drop)?);
        }
        if let Some(StoredKey {
            head,
            elements: None,
        }) = self.store.get_key(row)?
            && decode_zero_copy(head)?.summary().is_some()
        {
            self.store.page(
                Space::Data,
                row..&RowKey::key_upper_bound(row),
                false,
                FIRST_ROWS,
            )?;
        }
        Ok(())
    }

    /// Returns the local versions of a row.
    pub fn read_cell(&self, region: Region, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        let keys = || KeySet::of_row(row);
        let Some(state) = self.regions.lock_existing_for_keys(region, &keys)? else {
            return Ok(Arc::default());
        };
        self.intake.check_is_readable(&state)?;
        self.locked_region_rows(&state).read_row(row)
    }
}

/// Returns the half-open range of a region's row keys.
pub(super) fn row_bounds(partitions: Partitions, region: Region) -> [Bytes; 2] {
    let (first, width) = token_span(partitions, region.partition);
    [first, first + width].map(|token| RowKey::token_lower_bound(region.db, token))
}

/// Ends a scan if `is_done`.
pub(super) fn break_if(is_done: bool) -> ControlFlow<()> {
    if is_done {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}

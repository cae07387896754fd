//! Computes a region's counts and Merkle tree from its rows, where they cannot be kept up change by change.

use bytes::Bytes;

use super::RowWriter;
use crate::region::{RegionState, merkle_leaf_of};
use crate::row_hashes::merkle_hash_change;
use redynamo_base::id::Region;
use redynamo_causality::Cell;
use redynamo_model::{Fault, RowKey, RowSource, reindex};

impl RowWriter<'_> {
    /// Rebuilds a region's counts and Merkle tree from the rows that its range tombstone does not hide. Takes linear time.
    pub(super) fn rebuild_derived_state(
        &self,
        state: &mut RegionState,
        region: Region,
    ) -> Result<(), Fault> {
        state.reset_derived_state();
        let mut fault = None;
        for row in self.reader.stored_row_keys(region)? {
            match self.reader.locked_region_rows(state).read_row(&row) {
                Ok(cell) => self.add_head_to_derived_state(state, &row, &cell),
                Err(error) => fault = Some(error),
            }
            let rebuilt = reindex::repairs_for_index_row(
                &mut self.reader.locked_region_rows(state),
                &row,
                None,
            );
            rebuilt
                .and_then(|rows| self.store_elements(state, rows))
                .unwrap_or_else(|error| fault = Some(error));
        }
        fault.map_or(Ok(()), Err)
    }

    /// Adds a visible head row to the region's counts and Merkle tree. The key's elements are included through its key summary.
    pub(crate) fn add_head_to_derived_state(
        &self,
        state: &mut RegionState,
        row: &Bytes,
        cell: &Cell,
    ) {
        let Some(token) = RowKey::token_of(row).filter(|_| RowKey::is_head(row)) else {
            return;
        };
        state.update_tombstone_cleanup_list(row, cell);
        let leaf = merkle_leaf_of(self.partitions, token);
        let hash = merkle_hash_change(self.hash_seed, row, &Cell::default(), cell);
        state.tree.xor_into_leaf(leaf, hash);
        state.update_key_counts_and_expiry(token, &Cell::default(), cell);
        state
            .size
            .account_for_head_change(row, &Cell::default(), cell);
    }

    /// Adds a stored row of any kind to a derived state that is computed from scratch.
    pub(crate) fn add_row_to_derived_state(
        &self,
        state: &mut RegionState,
        row: &Bytes,
        cell: &Cell,
    ) {
        self.add_head_to_derived_state(state, row, cell);
        state.size.account_for_element(row, cell);
    }
}

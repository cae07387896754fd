//! Finds the tombstones of deleted collections and counters, and tells whether this replica still needs them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::Reclaimer;
use crate::Replica;
use crate::cache::row_cache::copy_and_decode_cell;
use crate::intent_payload::decode_deltas;
use crate::tombstone_index::{TombstoneCounts, deleted_counter_elements, dots_of_deleted_counter};
use redynamo_base::id::Region;
use redynamo_base::kind::RowRole;
use redynamo_causality::Dot;
use redynamo_model::{Fault, RowKey, RowSource};
use redynamo_storage::Space;

/// A page ends after it has read this many rows, or has found this many bytes of row keys.
const ROWS_PER_PAGE: usize = if cfg!(test) { 3 } else { 250 };
const FOUND_BYTES_PER_PAGE: usize = 32 << 10;

/// The row key of a deleted counter, and the dots of its tombstones.
pub type DeletedCounter = (Bytes, Vec<Dot>);

/// Where a search for tombstones resumes. The default is the start of a region.
#[derive(Debug, Clone, Default)]
pub struct TombstoneCursor {
    token: u64,
    row: Bytes,
}

/// One page of a search for tombstones.
#[derive(Debug, Default)]
pub struct TombstonePage {
    /// Head rows with a range tombstone.
    pub collections: Vec<Bytes>,
    pub counters: Vec<DeletedCounter>,
    pub rows_read: usize,
    pub next: Option<TombstoneCursor>,
    found_bytes: usize,
}

impl TombstonePage {
    fn is_full(&self) -> bool {
        self.rows_read >= ROWS_PER_PAGE || self.found_bytes >= FOUND_BYTES_PER_PAGE
    }

    /// Adds a stored row's tombstones. Returns where to resume if the following rows need not be read now.
    fn add_row(
        &mut self,
        row: &[u8],
        raw: &[u8],
        with_counters: bool,
    ) -> Result<Option<Bytes>, Fault> {
        if self.is_full() {
            return Ok(Some(Bytes::copy_from_slice(row)));
        }
        self.rows_read += 1;
        if RowKey::tag_and_element(row).is_none_or(|(tag, _)| tag.role() == RowRole::Index) {
            return Ok(None);
        }
        let cell = copy_and_decode_cell(raw)?;
        if cell.range_tombstones().next().is_some() {
            self.collections.push(Bytes::copy_from_slice(row));
            self.found_bytes += row.len();
        }
        let dots = Vec::from_iter(dots_of_deleted_counter(&cell));
        if with_counters && !dots.is_empty() {
            self.counters.push((Bytes::copy_from_slice(row), dots));
            self.found_bytes += row.len();
        }
        let needs_elements = with_counters && deleted_counter_elements(&cell) > 0;
        let skips_elements = cell.summary().is_some() && !needs_elements;
        Ok(skips_elements.then(|| RowKey::key_upper_bound(row)))
    }
}

impl Reclaimer<'_> {
    /// Counts a region's tombstones, without waiting for a large command.
    pub fn tombstones_in(&self, region: Region) -> TombstoneCounts {
        let state = self.regions.lock_existing_ignoring_reservation(region);
        state.map(|it| it.tombstones.total()).unwrap_or_default()
    }

    /// Counts the tombstones of all regions.
    pub fn tombstones(&self) -> TombstoneCounts {
        let mut total = TombstoneCounts::default();
        for region in self.regions.all() {
            total.add(self.tombstones_in(region));
        }
        total
    }

    /// Reads the next page of a region's stored tombstones. Blocks.
    pub fn find_tombstones(
        &self,
        region: Region,
        mut at: TombstoneCursor,
        with_counters: bool,
    ) -> Result<TombstonePage, Fault> {
        let is_wanted = |it: &TombstoneCounts| it.collections > 0 || with_counters;
        let next_span = |from| {
            self.regions
                .read(region, |it| it.tombstones.next_span(from, is_wanted))
        };
        let mut page = TombstonePage::default();
        while let Some(span) = next_span(at.token) {
            if page.is_full() {
                page.next = Some(at);
                break;
            }
            let [first, end] = span.map(|token| RowKey::token_lower_bound(region.db, token));
            let (first, mut resume) = (first.max(at.row), Ok(None));
            self.store
                .visit(Space::Data, &first, &end, &mut |row, raw| {
                    resume = page.add_row(row, raw, with_counters);
                    match resume {
                        Ok(None) => ControlFlow::Continue(()),
                        _ => ControlFlow::Break(()),
                    }
                })?;
            let (token, row) = resume?.map_or((span[1], end), |row| (span[0], row));
            at = TombstoneCursor { token, row };
        }
        Ok(page)
    }

    /// Returns the head rows of the deleted collections for which this replica has saved counter totals.
    pub fn keys_with_saved_counter_totals(&self, region: Region) -> Vec<Bytes> {
        let Some(mut state) = self.regions.try_lock_existing(region) else {
            return Vec::new();
        };
        let mut heads = std::mem::take(&mut state.tombstones.with_saved_totals);
        heads.retain(|head| {
            let cell = self.reader.locked_region_rows(&state).read_row(head);
            cell.map_or(true, |cell| cell.summary().is_some_and(|it| it.remembers))
        });
        state.tombstones.with_saved_totals = heads.clone();
        heads.into_iter().collect()
    }
}

impl Replica {
    /// Returns for each deleted counter whether nothing that this node stores can bring one of its shares back. Blocks.
    pub fn check_counters_are_gone(
        &self,
        region: Region,
        counters: &[DeletedCounter],
        is_owner: bool,
    ) -> Result<Vec<bool>, Fault> {
        // Read the intents before the rows, so that a share that moves from one to the other is found.
        let mut proposed = BTreeSet::new();
        for intent in self.intents.all() {
            if intent.parts().any(|part| part.region == region) {
                let rows = decode_deltas(&intent)?
                    .into_iter()
                    .flat_map(|delta| delta.rows);
                proposed.extend(rows.map(|(row, _)| row));
            }
        }
        let has_hints = self.hints.has_hints_for_partition(region.partition);
        let has_copy = is_owner || self.regions.read(region, |it| !it.has_no_history());
        let is_gone = |(row, dots): &DeletedCounter| {
            if has_hints
                || proposed.contains(row)
                || RowKey::region_of(row, self.partitions) != Some(region)
            {
                return Ok(false);
            }
            let cell = || self.reader().read_cell(region, row);
            Ok(!has_copy || dots_of_deleted_counter(&*cell()?).eq(dots.iter().copied()))
        };
        counters.iter().map(is_gone).collect()
    }
}

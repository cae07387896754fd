//! Rebuilds index rows after a range tombstone. If the tombstone hides only some versions of an element, its index row may be
//! wrong and is recomputed from the remaining versions.

use std::sync::Arc;

use bytes::Bytes;

use super::element_edits::ElementEdits;
use super::key_reader::PAGE_ROWS;
use super::row::RowKey;
use super::summarize::{element_key_of_index_row, index_row_of};
use super::view::{Fault, RowSource};
use redynamo_base::kind::{RowRole, RowTag};
use redynamo_base::sort::set_of;
use redynamo_causality::{Cell, Clock};

/// Rows to write. An empty cell deletes its row.
type Rows = Vec<(Bytes, Arc<Cell>)>;

/// Returns the index updates for a key that `range_tombstone` partly deletes. The caller updates the index rows of
/// the elements in `edits`.
pub fn index_updates_for_key(
    row_source: &mut impl RowSource,
    head: &Bytes,
    range_tombstone: Option<&Clock>,
    edits: Option<&ElementEdits>,
) -> Result<Rows, Fault> {
    let mut rebuilt = Vec::new();
    let edits = edits.into_iter().flat_map(ElementEdits::iter);
    let changes = set_of(edits.map(|edit| edit.row_key(head)));
    for tag in [
        RowTag::HASH_ENDS,
        RowTag::ZSET_INDEX,
        RowTag::STREAM_PENDING,
    ] {
        let mut from = Some(RowKey::element(head, tag, b""));
        let end = RowKey::tag_upper_bound(head, tag);
        while let Some(first) = from {
            let (rows, next) = row_source.range(&first, &end, PAGE_ROWS)?;
            for (row, cell) in rows {
                if !element_key_of_index_row(head, &row, &cell)
                    .is_some_and(|element| changes.contains(&element))
                {
                    rebuilt.extend(repairs_for_index_row(row_source, &row, range_tombstone)?);
                }
            }
            from = next;
        }
    }
    Ok(rebuilt)
}

/// Checks an index row against its element, and returns the row changes that repair it. The result is empty if `row` is correct
/// or is not an index row.
pub fn repairs_for_index_row(
    row_source: &mut impl RowSource,
    row: &Bytes,
    range_tombstone: Option<&Clock>,
) -> Result<Rows, Fault> {
    let is_index =
        RowKey::tag_and_element(row).is_some_and(|(tag, _)| tag.role() == RowRole::Index);
    let Some(head) = RowKey::head_of(row).filter(|_| is_index) else {
        return Ok(Vec::new());
    };
    let index = row_source.read_row(row)?;
    let Some(element) = element_key_of_index_row(&head, row, &index) else {
        return Ok(Vec::new());
    };
    let is_hidden = |dot| range_tombstone.is_some_and(|it| it.contains(dot));
    if index.dots().all(is_hidden) {
        return Ok(Vec::new());
    }
    let mut cell = Arc::unwrap_or_clone(row_source.read_row(&element)?);
    cell.retain(|version| !is_hidden(version.dot));
    let right = RowKey::tag_and_element(&element)
        .and_then(|(tag, _)| index_row_of(&head, tag, &element, &cell));
    let right = right.map(|(row, cell)| (row, Arc::new(cell)));
    let is_right = right.as_ref().is_some_and(|(right, _)| right == row);
    let rows = [(row.clone(), Arc::default())].into_iter().chain(right);
    Ok(rows.filter(|_| !is_right).collect())
}

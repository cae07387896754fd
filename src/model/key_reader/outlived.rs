//! Reads a collection that has outlived its deadline, because a node that did not know of it wrote afterwards. See rule 10
//! (expiry).

use std::collections::{BTreeMap, btree_map};
use std::ops::Range;

use super::*;
use crate::summarize::index_row_of;
use redynamo_causality::counter::{cancelled_by_replacing, counter_share_of};

/// Returns an element's cell without the versions that expired with the key, or `None` if nothing is visible.
pub fn unexpired_cell(
    mut cell: Arc<Cell>,
    collection: CollectionInfo,
    now: u64,
) -> Option<Arc<Cell>> {
    if let Some(until) = collection.hidden_until
        && cell.versions().iter().any(|it| it.stamp.ms() <= until)
    {
        let cancelled =
            cancelled_by_replacing(cell.versions().iter().filter(|it| it.stamp.ms() <= until));
        let cell = Arc::make_mut(&mut cell);
        cell.retain(|version| version.stamp.ms() > until);
        // Increments that were cancelled stay so, as when a write removes these versions. The record borrows a superseded dot.
        let mut extended = cell
            .versions()
            .iter()
            .filter_map(|it| Some((counter_share_of(it)?.1.first?, it.stamp)));
        if let Some((dot, stamp)) =
            extended.find(|(id, _)| cancelled.dot_counter_and_sum(*id).is_some())
        {
            let payload = Payload::CounterTombstone(cancelled);
            cell.insert(Version {
                dot,
                stamp,
                payload,
            });
        }
    }
    VisibleRow::of(&cell, now)?;
    Some(cell)
}

/// Derives a range of a sorted set's index from its members. The scores in the stored index include expired versions.
pub(super) fn score_index_rows(
    reader: &mut (impl KeyReader + ?Sized),
    key: &[u8],
    collection: CollectionInfo,
    range: Range<Bytes>,
) -> Result<btree_map::IntoIter<Bytes, Arc<Cell>>, Fault> {
    let (head, tag, now) = (reader.head_row_key(key), Kind::Zset.tag(), reader.now());
    let (from, to) = ElementRange::default().row_bounds(&head, tag);
    let (mut index, mut from) = (BTreeMap::new(), Some(from));
    while let Some(first) = from {
        let members;
        (members, from) = reader.read_row_page(&first, &to, PAGE_ROWS)?;
        index.extend(members.into_iter().filter_map(|(row, cell)| {
            let (row, cell) =
                index_row_of(&head, tag, &row, &*unexpired_cell(cell, collection, now)?)?;
            range.contains(&row).then(|| (row, Arc::new(cell)))
        }));
    }
    Ok(index.into_iter())
}

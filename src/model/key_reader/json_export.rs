//! Decides between the [rivals](crate::json_rivals) in a JSON document that is copied, since the copy gets other dots.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::*;
use crate::json_rivals::{LostWrites, ancestor_names};

/// Removes the versions that have lost to a rival from a page of a key's rows.
pub(super) fn hide_lost_writes(
    reader: &mut (impl KeyReader + ?Sized),
    key: &[u8],
    document: CollectionInfo,
    rows: &mut [KeyedCell],
) -> Result<(), Fault> {
    let mut containers = BTreeMap::new();
    for (row, cell) in rows {
        let Some((_, name)) = RowKey::tag_and_element(row).filter(|it| it.0 == Kind::Json.tag())
        else {
            continue;
        };
        let mut lost = LostWrites::default();
        for name in ancestor_names(name) {
            let container = match containers.entry(name.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(reader.element(key, document, &name)?),
            };
            container.iter().for_each(|it| lost.enter(&it.cell));
        }
        *cell = unexpired_cell(cell.clone(), document, reader.now()).unwrap_or_default();
        lost.enter(cell);
        lost.hide_in(cell);
    }
    Ok(())
}

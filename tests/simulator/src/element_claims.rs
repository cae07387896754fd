//! Checks what a batch claims about the elements of its keys. The store on disk trusts these claims and drops what they leave out,
//! which the simulator's store would not show.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use redynamo_model::RowKey;
use redynamo_model::row::next_row_key;
use redynamo_storage::{Change, Space, Store};

/// For each head row, the only names that its key may have after the batch.
pub(crate) struct ElementClaims(BTreeMap<Bytes, BTreeSet<Vec<u8>>>);

impl ElementClaims {
    pub(crate) fn of(batch: &[Change]) -> ElementClaims {
        let (mut claims, mut edited) = (BTreeMap::<_, BTreeSet<_>>::new(), BTreeSet::new());
        let data = || batch.iter().filter(|change| change.space == Space::Data);
        for change in data() {
            let Some(list) = change.edit_list() else {
                edited.extend(RowKey::head_of(&change.key).filter(|head| *head != change.key));
                continue;
            };
            edited.insert(change.key.clone());
            if list.is_whole() {
                claims.insert(change.key.clone(), BTreeSet::new());
            }
            if let Some(names) = claims.get_mut(&change.key) {
                let edits = list.unpacked();
                let written = edits.iter().filter(|edit| edit.value.is_some());
                names.extend(written.map(|edit| edit.name.to_vec()));
            }
        }
        let is_alone = |row: &Bytes| RowKey::is_head(row) && !edited.contains(row);
        claims.extend(
            data()
                .filter(|it| is_alone(&it.key))
                .map(|it| (it.key.clone(), BTreeSet::new())),
        );
        ElementClaims(claims)
    }

    pub(crate) fn first_false_one(&self, store: &dyn Store) -> Option<String> {
        self.0.iter().find_map(|(head, names)| {
            let (from, to) = (next_row_key(head), RowKey::key_upper_bound(head));
            let rows = store.range(Space::Data, &from, &to, names.len() + 1).ok()?;
            let (row, _) = rows
                .iter()
                .find(|(row, _)| !names.contains(&row[head.len() - 1..]))?;
            Some(format!(
                "a batch would make the store on disk lose the row {row:?}"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use redynamo_base::id::Db;
    use redynamo_storage::{Durability, EditListWriter, MemoryStore};

    use super::*;

    #[test]
    fn a_batch_that_overlooks_an_element_is_found() {
        let head = RowKey::head(Db(0), b"key");
        let list = |name: &[u8], is_whole| {
            let mut list = EditListWriter::default();
            if is_whole {
                list.begin_whole();
            }
            list.push(name, Some(b"value"));
            Change::edit_elements(head.clone(), list.take())
        };
        let is_false = |batch: Vec<Change>| {
            let store = MemoryStore::new();
            store
                .write(vec![list(b"\x01old", true)], Durability::Buffered)
                .unwrap();
            store.write(batch.clone(), Durability::Buffered).unwrap();
            ElementClaims::of(&batch).first_false_one(&store).is_some()
        };
        let put_head = || Change::put(Space::Data, head.clone(), "head");
        assert!(is_false(vec![list(b"\x01new", true)]) && is_false(vec![put_head()]));
        assert!(
            !is_false(vec![list(b"\x01old", true)])
                && !is_false(vec![put_head(), list(b"\x01new", false)])
        );
    }
}

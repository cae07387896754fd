//! Copies a key to another name. Each element gets a new dot: a replica takes a missing row whose dot it has seen for deleted, so an
//! element cannot keep its dot under another name.

use std::ops::Range;

use super::*;
use crate::key_reader::{CollectionInfo, KeyContents, PAGE_ROWS};
use crate::order::Insertion;
use redynamo_causality::PlainCell;

/// Plain elements that were read from the cache or the draft, in one buffer.
#[derive(Default)]
struct PlainPage {
    bytes: Vec<u8>,
    /// The name, the value and the insertion of each.
    elements: Vec<(Range<usize>, Range<usize>, Insertion)>,
}

impl Draft<'_> {
    /// Moves the visible content of `key` to `new_key`, overwriting the destination.
    pub fn rename(&mut self, key: &[u8], new_key: &[u8]) -> Result<(), Fault> {
        self.copy(key, (self.db(), new_key))?;
        self.remove(key).map(drop)
    }

    /// Copies the visible content of `key` to `new_key` in `db`, overwriting the destination.
    pub fn copy(&mut self, key: &[u8], (db, new_key): (Db, &[u8])) -> Result<(), Fault> {
        let (holds, image) = (self.contents(key)?, self.string_siblings(key)?);
        self.in_database(db, |draft| {
            draft.editor().delete_collections(new_key)?;
            draft.editor().clear_head_row(new_key)?;
            if let Some(image) = &image {
                draft.put_string_siblings(new_key, image)?;
            }
            draft
                .editor()
                .set_copied_key_deadline(new_key, holds.text, holds.ends)
        })?;
        let mut from = copy_plain_pages(self, (key, &holds), (db, new_key))?;
        while let Some(first) = from {
            let (elements, next) = self.export_element_page(key, &first)?;
            self.in_database(db, |draft| {
                draft.editor().put_exported_elements(new_key, elements)
            })?;
            from = next;
        }
        Ok(())
    }
}

/// Copies a collection for as long as its pages are in memory and plain. Returns the cursor of the rest, if there is any.
fn copy_plain_pages(
    draft: &mut Draft,
    (key, holds): (&[u8], &KeyContents),
    (db, new_key): (Db, &[u8]),
) -> Result<Option<Bytes>, Fault> {
    let (kind, count) = match holds.parts[..] {
        [] => return Ok(None),
        [
            CollectionInfo {
                kind,
                count,
                hidden_until: None,
            },
        ] if kind != Kind::Stream => (kind, count),
        _ => return Ok(Some(Bytes::new())),
    };
    let (head, tag, mut page) = (draft.head_row_key(key), kind.tag(), PlainPage::default());
    let keeps_order = order::is_kept(kind, count);
    let write = |draft: &mut Draft, page: &mut PlainPage| {
        if keeps_order {
            order::sort_by_insertion(&mut page.elements, |it| it.2);
        }
        let elements = page.elements.drain(..);
        let elements = elements.map(|it| (&page.bytes[it.0], &page.bytes[it.1]));
        draft.in_database(db, |draft| {
            draft.put_elements((new_key, kind), elements, Bytes::copy_from_slice)
        })?;
        page.bytes.clear();
        Ok::<_, Fault>(())
    };
    // Programs fill a key and rename it in one transaction.
    if let Some(own) = draft.editor().all_elements_if_plain(key, (tag, count))? {
        for some in own.chunks(order::MAX_ORDERED_ELEMENTS as usize) {
            let plain = some.iter().filter_map(|it| draft.rows.plain_element(*it));
            plain.for_each(|(name, cell)| page.push(name, cell));
            write(draft, &mut page)?;
        }
        return Ok(None);
    }
    let end = RowKey::tag_upper_bound(&head, tag);
    let mut from = Some(RowKey::element(&head, tag, b""));
    while let Some(first) = &from {
        let mut take = |name: &[u8], stored: &[u8]| {
            let plain =
                PlainCell::read(stored).filter(|_| !long_member::may_be_abbreviated(tag, name));
            plain.map(|cell| page.push(name, cell)).is_some()
        };
        let next = draft.walk_cached_rows((first, &end), false, &mut take)?;
        // The insertion order is kept within a page, so a small key must not be cut into two.
        if next.is_some() && page.elements.len() < PAGE_ROWS {
            break;
        }
        write(draft, &mut page)?;
        from = next;
    }
    Ok(from)
}

impl PlainPage {
    fn push(&mut self, name: &[u8], plain: PlainCell) {
        let [name, value] = [name, plain.value].map(|part| {
            self.bytes.extend_from_slice(part);
            self.bytes.len() - part.len()..self.bytes.len()
        });
        (self.elements).push((name, value, order::insertion_of_plain(&plain)));
    }
}

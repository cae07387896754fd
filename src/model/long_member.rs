//! Members of sorted sets that do not fit in a row key. Job queues keep whole jobs as members.
//!
//! The member's row and its index row are named by an abbreviation: the member's first kilobyte, then its digest. The member
//! itself follows the score in the value of both rows. Readers get an ordinary [`Element`] with the whole name, so commands need
//! to know of this only where they compute a position in the index.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use super::name::HASH_BYTES;
use super::score::SCORE_BYTES;
use super::{Element, RowKey};
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::limits::MAX_ROW_KEY_BYTES;
use redynamo_causality::{Cell, StringData};

/// The length of what precedes the member in a name: its hash, or in the index its score.
const PREFIX_BYTES: usize = HASH_BYTES;
const _: () = assert!(PREFIX_BYTES == SCORE_BYTES);

/// The bytes of a member that its abbreviation keeps. They order it among the members with the same score.
const ABBREVIATION_KEPT_BYTES: usize = 1024;

const ABBREVIATION_BYTES: usize = PREFIX_BYTES + ABBREVIATION_KEPT_BYTES + SHA256_OUTPUT_LEN;

#[inline]
pub(crate) fn may_be_abbreviated(tag: RowTag, name: &[u8]) -> bool {
    name.len() == ABBREVIATION_BYTES && is_sorted_set_tag(tag)
}

/// Returns the member in `name` if the name needs an abbreviation under the key whose head row is `head`.
#[inline]
pub(crate) fn member_if_long<'a>(head: &[u8], tag: RowTag, name: &'a [u8]) -> Option<&'a [u8]> {
    let is_long = head.len() + name.len() > MAX_ROW_KEY_BYTES && is_sorted_set_tag(tag);
    name.get(PREFIX_BYTES..).filter(|_| is_long)
}

/// Returns the name under which an element or its index row is stored.
#[inline]
pub(crate) fn stored_element_name<'a>(head: &[u8], tag: RowTag, name: &'a [u8]) -> Cow<'a, [u8]> {
    match member_if_long(head, tag, name).zip(name.get(..PREFIX_BYTES + ABBREVIATION_KEPT_BYTES)) {
        Some((member, kept)) => [kept, digest(&SHA256, member).as_ref()].concat().into(),
        None => name.into(),
    }
}

/// Returns the row key of the element `name`.
#[inline]
pub(crate) fn element_row_key(head: &[u8], tag: RowTag, name: &[u8]) -> Bytes {
    RowKey::element(head, tag, &stored_element_name(head, tag, name))
}

/// Appends `member` to the scores in its cell that lack it.
pub(crate) fn restore_member_in_score_cell(cell: &mut Cell, member: &[u8]) {
    for text in cell
        .value_data_mut()
        .filter(|text| text.len() == SCORE_BYTES)
    {
        *text = StringData::Whole([&text.inline_bytes()[..], member].concat().into());
    }
}

/// Returns the member that is attached to a cell of a sorted set, if it has one.
#[inline]
pub fn member_stored_in_cell(cell: &Cell) -> Option<Bytes> {
    let mut values = cell.value_data().map(StringData::inline_bytes);
    let value = values.find(|value| value.len() > SCORE_BYTES)?;
    Some(value.slice(SCORE_BYTES..))
}

/// Converts a row of any collection to an element. A long member moves from the value back into the name.
#[inline]
pub fn row_to_element(row: &Bytes, mut cell: Arc<Cell>) -> Element {
    let mut name = RowKey::element_of(row);
    if name.len() == ABBREVIATION_BYTES
        && RowKey::tag_and_element(row).is_some_and(|(tag, _)| is_sorted_set_tag(tag))
        && let Some(member) = member_stored_in_cell(&cell)
    {
        name = [&name[..PREFIX_BYTES], &member[..]].concat().into();
        for text in Arc::make_mut(&mut cell).value_data_mut() {
            let value = text.inline_bytes();
            *text = StringData::Whole(value.slice(..SCORE_BYTES.min(value.len())));
        }
    }
    Element { name, cell }
}

#[inline]
fn is_sorted_set_tag(tag: RowTag) -> bool {
    tag == Kind::Zset.tag() || tag == RowTag::ZSET_INDEX
}

//! Edit lists: the changes to the elements of one key, as one record of the log.
//!
//! ```text
//! list        0 · edit…  |  whole list  |  3 · length · removal… · whole list
//! whole list  2 · run  |  4 · (length · run)…
//! edit        name length · value length + 1, or 0 for a removal · name · value        (lengths are varints)
//! ```
//!
//! Here a key's **elements** are all its rows but the head, and a row's name is what follows the key: its tag and element. Edits
//! come in any order, and the last one of a name wins.
//!
//! A list means the same as a [`Change`] for each edit. It also tells the store two things, which spare it from reading:
//!
//! - A **whole** list leaves the key with no elements but those that it writes. The store forgets the earlier ones, so it does not
//!   log the removals. Its elements are sorted and [packed](crate::pack), in one run or in blocks, and the memtable and the tables
//!   take them as they are. Removals of length 0 stand for any, which only the newest format can store.
//! - A batch that changes the head of a key with elements has a list for that key, which may be empty. A head that comes without
//!   one replaces a packed key.

use std::borrow::Cow;

use bytes::Bytes;
use smallvec::SmallVec;

use super::pack::{BLOCK_BYTES, MAX_HEAD_BYTES, PackedRun, Packer, take, take_number};
use super::{Batch, Change, Space};
use redynamo_base::codec::{DecodeError, Decoded, put_bytes, put_varint, split_varint};
use redynamo_base::scratch::carve;
use redynamo_model::RowKey;
use redynamo_model::name::HASH_BYTES;

const PARTIAL: u8 = 0;
const PACKED: u8 = 2;
const AFTER_REMOVALS: u8 = 3;
const BLOCKS: u8 = 4;
const UNNAMED_REMOVALS: [u8; 2] = [AFTER_REMOVALS, 0];

/// Each thread keeps a writer.
const MAX_KEPT_BUFFER_BYTES: usize = 1 << 20;

/// An encoded list of edits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EditList(Bytes);

/// The edits of a list, in a buffer that has all their bytes.
#[derive(Debug)]
pub struct UnpackedEdits<'a>(Cow<'a, Bytes>);

/// The change of one element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edit<'a> {
    pub name: &'a [u8],
    /// `None` removes the element.
    pub value: Option<&'a [u8]>,
    /// The name and the value, which are adjacent.
    pub(crate) both: &'a [u8],
}

/// Encodes the edits of one key.
#[derive(Debug, Default)]
pub struct EditListWriter {
    edits: Vec<u8>,
    /// The removals of a whole list.
    removals: Vec<u8>,
    is_whole: bool,
}

impl EditListWriter {
    /// Makes the list a whole one. Its removals then take effect before its writes, and `size_bytes` leaves them out.
    pub fn begin_whole(&mut self) {
        self.is_whole = true;
    }

    pub fn is_whole(&self) -> bool {
        self.is_whole
    }

    #[inline]
    pub fn push(&mut self, name: &[u8], value: Option<&[u8]>) {
        if value.is_none() && self.is_whole {
            return put_edit(&mut self.removals, name, None);
        }
        put_edit(&mut self.edits, name, value);
    }

    pub fn size_bytes(&self) -> usize {
        self.edits.len()
    }

    /// Returns the list of the edits so far, and starts a partial one.
    pub fn take(&mut self) -> EditList {
        let (edits, removals) = (&self.edits, &self.removals);
        if edits.is_empty() && !self.is_whole {
            return EditList::EMPTY;
        }
        let list = carve(16 + removals.len() + edits.len(), |out| {
            if !removals.is_empty() {
                out.push(AFTER_REMOVALS);
                put_bytes(out, removals);
            }
            if !self.is_whole {
                out.push(PARTIAL);
                out.extend_from_slice(edits);
            } else if edits.len() <= MAX_HEAD_BYTES {
                put_as_run(edits, out);
            } else {
                put_as_blocks(edits, out);
            }
        });
        self.clear();
        EditList(list)
    }

    /// Forgets the edits so far.
    pub fn clear(&mut self) {
        for buffer in [&mut self.edits, &mut self.removals] {
            buffer.clear();
            buffer.shrink_to(MAX_KEPT_BUFFER_BYTES);
        }
        self.is_whole = false;
    }
}

fn put_as_run(edits: &[u8], out: &mut Vec<u8>) {
    out.push(PACKED);
    let mut packer = Packer::appending_to(std::mem::take(out));
    for edit in last_edits_in_order(edits) {
        packer.push(edit.name, edit.value.unwrap_or_default());
    }
    *out = packer.take();
}

fn put_as_blocks(edits: &[u8], out: &mut Vec<u8>) {
    out.push(BLOCKS);
    let mut packer = Packer::default();
    for edit in last_edits_in_order(edits) {
        if packer.size_bytes() >= BLOCK_BYTES {
            let mut block = packer.take();
            put_bytes(out, &block);
            block.clear();
            packer = Packer::appending_to(block);
        }
        packer.push(edit.name, edit.value.unwrap_or_default());
    }
    put_bytes(out, &packer.take());
}

#[inline]
fn put_edit(out: &mut Vec<u8>, name: &[u8], value: Option<&[u8]>) {
    match (name.len(), value.map_or(0, |it| it.len() + 1)) {
        (name_len @ ..0x80, value_len @ ..0x80) => out.extend([name_len as u8, value_len as u8]),
        (name_len, value_len) => {
            put_varint(out, name_len as u64);
            put_varint(out, value_len as u64);
        }
    }
    out.extend_from_slice(name);
    value.inspect(|value| out.extend_from_slice(value));
}

#[inline]
fn read_edits(mut rest: &[u8]) -> impl Iterator<Item = Edit<'_>> {
    std::iter::from_fn(move || {
        let (name_len, after) = split_varint(rest)?;
        let (value_len, after) = split_varint(after)?;
        let len = name_len.checked_add(value_len.saturating_sub(1))?;
        let both;
        (both, rest) = after.split_at_checked(usize::try_from(len).ok()?)?;
        let (name, value) = both.split_at(name_len as usize);
        let value = (value_len > 0).then_some(value);
        Some(Edit { name, value, both })
    })
}

/// Returns the last edit of each name, in the order of the names.
fn last_edits_in_order(encoded: &[u8]) -> impl Iterator<Item = Edit<'_>> {
    let edits = SmallVec::<_, 32>::from_iter(read_edits(encoded));
    // The first bytes mostly decide, and numbers are sorted much faster than edits.
    let first_bytes = |name: &[u8]| {
        let padded = || std::array::from_fn(|at| name.get(at).copied().unwrap_or(0));
        u64::from_be_bytes(name.first_chunk().copied().unwrap_or_else(padded))
    };
    let keys = edits.iter().map(|edit| first_bytes(edit.name));
    let mut order = SmallVec::<_, 32>::from_iter(keys.zip(0..));
    let name_at = |at: usize| edits[at].name;
    order.sort_unstable_by(|a, b| {
        let in_full = || name_at(a.1).cmp(name_at(b.1)).then(b.1.cmp(&a.1));
        a.0.cmp(&b.0).then_with(in_full)
    });
    order.dedup_by(|a, b| a.0 == b.0 && name_at(a.1) == name_at(b.1));
    order.into_iter().map(move |(_, at)| edits[at])
}

impl EditList {
    /// Says that a key's elements stay as they are.
    pub const EMPTY: EditList = EditList(Bytes::from_static(&[PARTIAL]));

    pub fn of_one(name: &[u8], value: Option<&[u8]>) -> EditList {
        EditList(carve(name.len() + value.map_or(0, <[u8]>::len), |out| {
            out.push(PARTIAL);
            put_edit(out, name, value);
        }))
    }

    /// Returns the whole list that writes these elements.
    pub fn of_run(run: PackedRun) -> EditList {
        EditList([&[PACKED], run.bytes()].concat().into())
    }

    /// Fails for a list of an unknown form, which would be read as one that removes all elements.
    #[inline]
    pub fn check_form(bytes: &[u8]) -> Decoded<()> {
        let is_known = matches!(bytes, [PARTIAL | PACKED | AFTER_REMOVALS | BLOCKS, ..]);
        is_known
            .then_some(())
            .ok_or(DecodeError::Unknown("edit list"))
    }

    /// Wraps bytes that [`EditList::bytes`] returned.
    pub fn from_bytes(bytes: Bytes) -> EditList {
        EditList(bytes)
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the encoded removals of a whole list, and the list without them.
    #[inline]
    fn split_removals(&self) -> (&[u8], &[u8]) {
        let split = || {
            let (len, rest) = split_varint(self.0.strip_prefix(&[AFTER_REMOVALS])?)?;
            rest.split_at_checked(usize::try_from(len).ok()?)
        };
        split().unwrap_or((&[], &self.0))
    }

    pub fn is_whole(&self) -> bool {
        self.0.first().is_some_and(|form| *form != PARTIAL)
    }

    pub fn is_empty(&self) -> bool {
        self.0.len() <= 1
    }

    /// Marks a whole list whose writer does not know the names of the elements that it removes.
    pub fn with_unnamed_removals(&self) -> EditList {
        EditList(carve(2 + self.0.len(), |out| {
            out.extend(UNNAMED_REMOVALS);
            out.extend_from_slice(self.split_removals().1);
        }))
    }

    #[inline]
    pub fn has_unnamed_removals(&self) -> bool {
        self.0.starts_with(&UNNAMED_REMOVALS)
    }

    /// Returns all elements that the key has afterwards, if this is a short whole list.
    #[inline]
    pub fn packed(&self) -> Option<PackedRun<'_>> {
        let (_, list) = self.split_removals();
        list.strip_prefix(&[PACKED]).map(PackedRun::new)
    }

    /// Returns the runs of a whole list, in order.
    #[inline]
    pub fn runs(&self) -> impl Iterator<Item = PackedRun<'_>> {
        let (_, list) = self.split_removals();
        let mut blocks = list.strip_prefix(&[BLOCKS]).unwrap_or_default();
        let blocks = std::iter::from_fn(move || {
            let len = take_number(&mut blocks).ok()?;
            take(&mut blocks, len).ok().map(PackedRun::new)
        });
        self.packed().into_iter().chain(blocks)
    }

    /// Returns the runs that may hold names of `[from, to]`. An empty `to` means no upper bound.
    pub(crate) fn runs_within(&self, (from, to): (&[u8], &[u8])) -> SmallVec<PackedRun<'_>, 4> {
        let mut runs = SmallVec::from_iter(self.runs());
        let later = runs.get(1..).unwrap_or_default();
        let first = later.partition_point(|run| !run.begins_after(from));
        let last = later.partition_point(|run| to.is_empty() || !run.begins_after(to));
        runs.truncate(last + 1);
        runs.drain(..first.min(runs.len()));
        runs
    }

    /// Returns the edits that are not packed: those of a partial list, or the removals of a whole one.
    #[inline]
    fn loose_edits(&self) -> &[u8] {
        let partial = self.0.strip_prefix(&[PARTIAL]);
        partial.unwrap_or_else(|| self.split_removals().0)
    }

    /// Returns all edits, including the removals of a whole list.
    #[inline]
    pub fn unpacked(&self) -> UnpackedEdits<'_> {
        if !self.is_whole() {
            return UnpackedEdits(Cow::Borrowed(&self.0));
        }
        let mut all = [&[PARTIAL], self.loose_edits()].concat();
        for run in self.runs() {
            run.for_each(|name, value| put_edit(&mut all, name, Some(value)));
        }
        UnpackedEdits(Cow::Owned(all.into()))
    }

    /// Returns the length of the longest name, if that is above `max_len`.
    pub(crate) fn name_len_above(&self, max_len: usize) -> Option<usize> {
        // A run has all bytes of a name but its hash.
        let may_hold_one = |bytes: &[u8]| bytes.len() + HASH_BYTES > max_len;
        if !may_hold_one(&self.0) {
            return None;
        }
        let lengths = read_edits(self.loose_edits()).map(|edit| edit.name.len());
        let mut longest = lengths.max().unwrap_or(0);
        for run in self.runs().filter(|run| may_hold_one(run.bytes())) {
            run.for_each(|name, _| longest = longest.max(name.len()));
        }
        (longest > max_len).then_some(longest)
    }

    /// Returns the list for those who know what it means that it is whole.
    pub fn without_implied_removals(&self) -> EditList {
        EditList(self.0.slice_ref(self.split_removals().1))
    }

    /// Appends the run that this list makes of `former`.
    pub fn put_edited_run(&self, former: PackedRun, out: &mut Vec<u8>) {
        if self.is_whole() {
            return (self.runs()).for_each(|run| out.extend_from_slice(run.bytes()));
        }
        let edits = last_edits_in_order(self.loose_edits());
        former.put_edited(edits.map(|it| (it.name, it.value)), out);
    }

    /// Returns the value that the list gives an element, or `Some(None)` if it removes it.
    pub fn find(&self, name: &[u8]) -> Option<Option<Bytes>> {
        let in_run = |run: &PackedRun| run.with_value(name, |it| it.map(Bytes::copy_from_slice));
        if let Some(value) = self.runs_within((name, name)).first().and_then(in_run) {
            return Some(Some(value));
        }
        let edits = read_edits(self.loose_edits());
        let last = edits.filter(|edit| edit.name == name).last()?;
        Some(last.value.map(|it| self.0.slice_ref(it)))
    }
}

impl UnpackedEdits<'_> {
    /// Iterates over the edits in the order in which they take effect.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Edit<'_>> {
        read_edits(self.0.get(1..).unwrap_or_default())
    }

    /// Returns a name or value of these edits without copying it.
    pub fn share(&self, part: &[u8]) -> Bytes {
        self.0.slice_ref(part)
    }
}

/// Splits the row key of an element into its key and its name. Returns `None` for a head row, or a row of no key.
#[inline]
pub fn split_element_row(row: &[u8]) -> Option<(&[u8], &[u8])> {
    let key = key_of_row(row)?;
    Some((key, &row[key.len()..])).filter(|(_, name)| *name != HEAD_NAME)
}

/// The name of a head row.
pub(crate) const HEAD_NAME: &[u8] = &[0];

/// Returns the prefix that all rows of a key share.
#[inline]
pub(crate) fn key_of_row(row: &[u8]) -> Option<&[u8]> {
    Some(RowKey::collection_prefix(row)?.split_last()?.1)
}

/// Returns the row key for `name` under `key`.
pub(crate) fn row_of(key: &[u8], name: &[u8]) -> Bytes {
    [key, name].concat().into()
}

impl Change {
    /// Creates the change of the elements of the key whose head row is `head`.
    pub fn edit_elements(head: Bytes, list: EditList) -> Change {
        Change {
            is_edit_list: true,
            ..Change::put(Space::Data, head, list.0)
        }
    }

    /// Returns how many entries the change adds to the memtable's trees at most. A whole list stays packed.
    pub fn sorted_row_count(&self) -> usize {
        let list = self.edit_list().filter(|list| !list.is_whole());
        list.map_or(1, |list| list.unpacked().iter().count())
    }

    /// Drops what the log of the newest format need not hold.
    pub(crate) fn drop_implied_removals(&mut self) {
        if let Some(list) = &mut self.value
            && self.is_edit_list
            && list.first() == Some(&AFTER_REMOVALS)
        {
            *list = EditList(std::mem::take(list)).without_implied_removals().0;
        }
    }

    pub fn edit_list(&self) -> Option<EditList> {
        let list = self.value.as_ref().filter(|_| self.is_edit_list);
        list.cloned().map(EditList)
    }
}

/// Replaces each edit list by a change for each of its rows. Unnamed removals stay, as a list that writes nothing.
pub fn one_change_per_row(batch: Batch) -> Batch {
    let mut rows = Vec::with_capacity(batch.len());
    for change in batch {
        let Some((list, key)) = change.edit_list().zip(key_of_row(&change.key)) else {
            rows.push(change);
            continue;
        };
        if list.has_unnamed_removals() {
            let nothing = EditList::of_run(PackedRun::default()).with_unnamed_removals();
            rows.push(Change::edit_elements(change.key.clone(), nothing));
        }
        let edits = list.unpacked();
        rows.extend(edits.iter().map(|edit| Change {
            value: edit.value.map(|value| edits.share(value)),
            ..Change::remove(Space::Data, row_of(key, edit.name))
        }));
    }
    rows
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Edits = Vec<(Vec<u8>, Option<Vec<u8>>)>;

    /// Some names come twice, and some differ only after their eighth byte.
    fn any_edits() -> impl Strategy<Value = Edits> {
        let name = (
            prop_oneof![Just(0), Just(8)],
            prop::collection::vec(0..3u8, 0..3),
        );
        let name = name.prop_map(|(same, rest)| [vec![1; same], rest].concat());
        prop::collection::vec((name, any::<Option<Vec<u8>>>()), 0..30)
    }

    fn list_of(edits: &Edits, is_whole: bool) -> EditList {
        let mut writer = EditListWriter::default();
        if is_whole {
            writer.begin_whole();
        }
        (edits.iter()).for_each(|(name, value)| writer.push(name, value.as_deref()));
        let list = writer.take();
        assert_eq!(writer.take(), EditList::EMPTY);
        list
    }

    fn read(list: &EditList) -> Edits {
        let owned = |edit: Edit| (edit.name.to_vec(), edit.value.map(<[u8]>::to_vec));
        list.unpacked().iter().map(owned).collect()
    }

    #[test]
    fn a_long_whole_list_is_packed_in_blocks_and_its_format_is_stable() {
        let edit = |name: u8| (vec![1, name], Some(vec![7; BLOCK_BYTES]));
        let list = list_of(&Vec::from_iter([3, 1, 2, 4].map(edit)), true);
        let block = |name: u8| [&[209, 1, 0, 2, 1, name, 200, 1, 0, 0, 0][..], &[7; 200]].concat();
        let blocks = [1, 2, 3, 4].map(block).concat();
        assert_eq!(list.bytes()[..], [&[BLOCKS], &blocks[..]].concat());
        assert_eq!(list.runs_within((&[1, 2, 0], &[1, 3])).len(), 2);
        assert!(EditList::check_form(list.bytes()).is_ok() && EditList::check_form(&[1]).is_err());
    }

    proptest! {
        #[test]
        fn a_partial_list_returns_its_edits_in_order(edits in any_edits()) {
            let list = list_of(&edits, false);
            prop_assert_eq!((read(&list), list.is_whole()), (edits, false));
        }

        #[test]
        fn every_form_of_a_list_has_the_last_edit_of_each_name(former in any_edits(), mut edits in any_edits(), is_whole: bool) {
            let list = list_of(&edits, is_whole);
            edits.sort_by_key(|(_, value)| is_whole && value.is_some());
            let mut last = BTreeMap::from_iter(edits);
            prop_assert_eq!(&BTreeMap::from_iter(read(&list)), &last);
            for (name, value) in &last {
                prop_assert_eq!(list.find(name), Some(value.clone().map(Bytes::from)));
            }
            prop_assert_eq!((list.find(&[9]), list.is_whole()), (None, is_whole));
            prop_assert_eq!(list.name_len_above(8), last.keys().map(Vec::len).filter(|len| *len > 8).max());

            let (mut before, mut after) = (Vec::new(), Vec::new());
            list_of(&former, false).put_edited_run(PackedRun::default(), &mut before);
            list.put_edited_run(PackedRun::new(&before), &mut after);
            let mut elements = BTreeMap::from_iter(former.into_iter().filter(|_| !is_whole));
            elements.extend(last.clone());
            elements.retain(|_, value| value.is_some());
            prop_assert_eq!(read(&EditList::of_run(PackedRun::new(&after))), Vec::from_iter(elements));

            last.retain(|_, value| !is_whole || value.is_some());
            prop_assert_eq!(&BTreeMap::from_iter(read(&list.without_implied_removals())), &last);
            prop_assert!(!list.has_unnamed_removals());
            if is_whole {
                let unnamed = list.with_unnamed_removals();
                prop_assert!(unnamed.is_whole() && unnamed.has_unnamed_removals());
                prop_assert_eq!(unnamed.without_implied_removals(), list.without_implied_removals());
                prop_assert_eq!(BTreeMap::from_iter(read(&unnamed)), last);
            }
        }

        #[test]
        fn reading_random_bytes_as_a_list_does_not_panic(raw in prop::collection::vec(prop_oneof![0..6u8, any::<u8>()], 0..60)) {
            let list = EditList(raw.into());
            read(&list.without_implied_removals());
            list.find(&[1]);
            list.name_len_above(2);
            list.put_edited_run(PackedRun::default(), &mut Vec::new());
        }
    }
}

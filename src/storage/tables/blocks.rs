//! Blocks: the [packed](crate::pack) elements of a key that are too many for its head row, in rows of a few kilobytes.
//!
//! ```text
//! directory, in the head row   for each block in order: number · size · length of its bound · bound     (numbers are varints)
//! row key of a block           key · 0xff · number 2
//! ```
//!
//! A block holds the names from its bound up to the next one. The first also holds those below its bound. So an element takes two
//! lookups and no seek, and a deletion reads only the directory.
//!
//! Blocks lie beside their head row, because a flush replaces only the rows of one table atomically. No element has their tag.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::edits::{EditList, split_element_row};
use crate::memtable::Row;
use crate::pack::{
    BLOCK_BYTES, MAX_HEAD_BYTES, PackedRun, Packer, StoredElements, common_prefix_len, take,
    take_number,
};
use redynamo_base::codec::{DecodeError, Decoded, put_bytes, put_varint};

const TAG: u8 = u8::MAX;
/// A name above those of all elements and blocks.
pub(super) const END_OF_KEY: &[u8] = &[TAG, u8::MAX];

/// The limit of a key's blocks together. A flush holds them in memory, and may have to unpack them all.
const MAX_KEY_BYTES: usize = if cfg!(test) { 4_000 } else { 4 << 20 };
/// The limit of the average row key of elements, beyond a few long ones. Packing drops what row keys share, so longer ones could
/// unpack to a thousand times their size, in memory or in the indexes of tables.
const MAX_MEAN_ROW_KEY_BYTES: usize = 256;
const MAX_LONG_ROW_KEY_BYTES: usize = 2 * MAX_HEAD_BYTES;

/// An entry of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlockEntry<'a> {
    pub(super) number: u16,
    pub(super) size: usize,
    pub(super) bound: &'a [u8],
}

pub(super) fn decode_directory(mut directory: &[u8]) -> Decoded<Vec<BlockEntry<'_>>> {
    let mut entries = Vec::with_capacity(directory.len() / 6);
    while !directory.is_empty() {
        let number = take_number(&mut directory)?;
        let (size, len) = (take_number(&mut directory)?, take_number(&mut directory)?);
        entries.push(BlockEntry {
            number: u16::try_from(number).map_err(|_| DecodeError::Invalid("block number"))?,
            size: size.min(MAX_KEY_BYTES),
            bound: take(&mut directory, len)?,
        });
    }
    Ok(entries)
}

/// Returns the blocks that may hold names of `[from, to)`. An empty `to` means no upper bound.
pub(super) fn blocks_within<'d, 'a>(
    directory: &'d [BlockEntry<'a>],
    (from, to): (&[u8], &[u8]),
) -> &'d [BlockEntry<'a>] {
    let later = directory.get(1..).unwrap_or_default();
    let first = later.partition_point(|it| it.bound <= from);
    let last = later.partition_point(|it| to.is_empty() || it.bound < to);
    directory.get(first..=last).unwrap_or_default()
}

pub(super) fn block_name(number: u16) -> [u8; 3] {
    let [high, low] = number.to_be_bytes();
    [TAG, high, low]
}

#[inline]
pub(crate) fn is_block_row(row: &[u8]) -> bool {
    matches!(row, [.., TAG, _, _]) && matches!(split_element_row(row), Some((_, [TAG, _, _])))
}

/// Builds a packed key from its elements and the stored blocks that stay, which come in the order of their names.
#[derive(Default)]
pub(super) struct KeyPacker {
    blocks: Vec<NextBlock>,
    /// The size of `blocks`.
    size: usize,
    open: Packer,
    /// The number of elements in the new blocks, and the size of their row keys.
    pushed: usize,
    row_key_bytes: usize,
    /// The bound of the open block.
    bound: Vec<u8>,
    /// The last element of a full block, while the next has none.
    last_name: Option<Vec<u8>>,
}

struct NextBlock {
    bound: Vec<u8>,
    size: usize,
    /// `None` for a new block.
    number: Option<u16>,
    /// Empty for a block that stays.
    elements: Vec<u8>,
}

/// What a flush writes for a packed key.
#[derive(Default)]
pub(super) struct PackedKey {
    pub(super) elements: StoredElements,
    /// The new blocks under their names, in order.
    pub(super) written: Vec<Row>,
    /// The numbers of the stored blocks that stay.
    pub(super) kept: BTreeSet<u16>,
    pub(super) written_bytes: usize,
    pub(super) size: usize,
    /// An estimate: it takes the blocks that stay to be like the new ones.
    pub(super) element_count: usize,
}

impl PackedKey {
    /// Takes the runs of a whole list as they are. Returns `None` if the key is too large.
    pub(super) fn of_list(key: &[u8], list: &EditList) -> Option<PackedKey> {
        // The names of a single run are short enough, since it fits a head row even unpacked.
        if let Some(run) = list.packed().map(PackedRun::bytes)
            && (1..=MAX_HEAD_BYTES).contains(&run.len())
            && key.len() <= MAX_MEAN_ROW_KEY_BYTES
        {
            return Some(PackedKey {
                elements: StoredElements::Packed(list.bytes().slice_ref(run)),
                ..PackedKey::default()
            });
        }
        let mut packer = KeyPacker::default();
        (list.runs()).try_for_each(|run| packer.push_block(key, run))?;
        packer.finish()
    }
}

impl KeyPacker {
    /// Returns `None` if the key has become too large.
    pub(super) fn push(&mut self, key: &[u8], name: &[u8], value: &[u8]) -> Option<()> {
        self.note_name(key, name);
        self.has_room_for(self.open.size_bytes() + value.len())?;
        self.open.push(name, value);
        if self.open.size_bytes() >= BLOCK_BYTES {
            self.end_block();
            self.last_name = Some(name.to_vec());
        }
        Some(())
    }

    /// Like [`Self::push`], for all elements of a block.
    fn push_block(&mut self, key: &[u8], run: PackedRun) -> Option<()> {
        let mut last_name = Vec::new();
        run.for_each(|name, _| {
            self.note_name(key, name);
            name.clone_into(&mut last_name);
        });
        self.has_room_for(run.bytes().len())?;
        self.add_block(run.bytes().to_vec());
        self.last_name = Some(last_name);
        Some(())
    }

    fn note_name(&mut self, key: &[u8], name: &[u8]) {
        self.pushed += 1;
        self.row_key_bytes += key.len() + name.len();
        if let Some(last) = self.last_name.take() {
            let len = common_prefix_len(&last, name) + 1;
            self.bound = name[..len.min(name.len())].to_vec();
        }
    }

    fn has_room_for(&self, bytes: usize) -> Option<()> {
        let max_row_key_bytes = MAX_LONG_ROW_KEY_BYTES + self.pushed * MAX_MEAN_ROW_KEY_BYTES;
        (self.row_key_bytes <= max_row_key_bytes && self.size + bytes <= MAX_KEY_BYTES)
            .then_some(())
    }

    /// Keeps a stored block, which holds the names up to `next_bound`.
    pub(super) fn keep(&mut self, block: &BlockEntry, next_bound: &[u8]) {
        self.end_block();
        self.size += block.size;
        self.blocks.push(NextBlock {
            bound: block.bound.to_vec(),
            size: block.size,
            number: Some(block.number),
            elements: Vec::new(),
        });
        (self.bound, self.last_name) = (next_bound.to_vec(), None);
    }

    fn end_block(&mut self) {
        let elements = self.open.take();
        self.add_block(elements);
    }

    fn add_block(&mut self, elements: Vec<u8>) {
        let size = elements.len();
        self.size += size;
        match self.blocks.last_mut() {
            _ if size == 0 => {}
            // Otherwise each insertion into a full block would split off a tiny one.
            Some(last) if last.number.is_none() && size < BLOCK_BYTES / 2 => {
                last.elements.extend(elements);
                last.size += size;
            }
            _ => self.blocks.push(NextBlock {
                bound: std::mem::take(&mut self.bound),
                size,
                number: None,
                elements,
            }),
        }
    }

    /// Returns `None` if the directory would be too long.
    pub(super) fn finish(mut self) -> Option<PackedKey> {
        self.end_block();
        let new_bytes = self.blocks.iter().map(|it| it.elements.len()).sum();
        let mut packed = PackedKey {
            elements: StoredElements::Loose,
            written: Vec::new(),
            kept: self.blocks.iter().filter_map(|it| it.number).collect(),
            written_bytes: new_bytes,
            size: self.size,
            element_count: (self.pushed * self.size)
                .checked_div(new_bytes)
                .unwrap_or(0),
        };
        if packed.kept.is_empty() && self.size <= MAX_HEAD_BYTES {
            let runs = self.blocks.into_iter().map(|it| it.elements);
            if let Some(all) = runs.reduce(|all, run| [all, run].concat()) {
                packed.elements = StoredElements::Packed(all.into());
            }
            return Some(packed);
        }
        let mut free = (0..u16::from(TAG) << 8).filter(|it| !packed.kept.contains(it));
        let mut directory = Vec::new();
        for block in self.blocks {
            let number = block.number.or_else(|| free.next())?;
            put_varint(&mut directory, number.into());
            put_varint(&mut directory, block.size as u64);
            put_bytes(&mut directory, &block.bound);
            if block.number.is_none() {
                packed
                    .written
                    .push(block_row(number, Some(&block.elements)));
            }
        }
        packed.written_bytes += directory.len();
        let fits = directory.len() <= MAX_HEAD_BYTES;
        packed.elements = StoredElements::Blocks(directory.into());
        fits.then_some(packed)
    }
}

/// Returns the change that writes or removes a block, under its name.
pub(super) fn block_row(number: u16, elements: Option<&[u8]>) -> Row {
    let name = block_name(number);
    let both = Bytes::from([&name, elements.unwrap_or_default()].concat());
    Row::new(both, name.len() as u16, elements.is_none())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_format_is_stable() {
        let mut packer = KeyPacker::default();
        let kept = BlockEntry {
            number: 0,
            size: 300,
            bound: b"",
        };
        packer.keep(&kept, b"\x01b");
        for name in [b"\x01bat", b"\x01bee"] {
            packer.push(b"key", name, &[7; BLOCK_BYTES]).unwrap();
        }
        let packed = packer.finish().unwrap();
        let directory = b"\0\xac\x02\0\x01\xd3\x01\x02\x01b\x02\xd3\x01\x03\x01be";
        assert_eq!(
            packed.elements,
            StoredElements::Blocks(directory[..].into())
        );
        let names = Vec::from_iter(packed.written.iter().map(Row::key));
        assert_eq!(names, [b"\xff\0\x01", b"\xff\0\x02"]);
    }

    #[test]
    fn only_a_few_long_row_keys_are_packed_however_much_they_share() {
        let long = [1; 500];
        for (key, stem) in [(&long[..], &b""[..]), (b"", &long)] {
            let mut packer = KeyPacker::default();
            let is_packed = |last: &u8| packer.push(key, &[stem, &[*last]].concat(), b"").is_some();
            assert_eq!((0..100).take_while(is_packed).count(), 4);
        }
    }

    proptest! {
        #[test]
        fn random_bytes_do_not_panic(raw in prop::collection::vec(prop_oneof![0..6u8, any::<u8>()], 0..60)) {
            if let Ok(directory) = decode_directory(&raw) {
                blocks_within(&directory, (&[1], &[3]));
            }
        }
    }
}

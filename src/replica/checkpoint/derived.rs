//! The stored form of a region's derived state: Merkle tree, counts, size and deadlines.
//!
//! A checkpoint and the incremental records after it ("notes") use the same encoding: a list of entries that are added to the
//! state. Entries commute, so the notes of a reservation may interleave with those of other keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BufMut;

use super::CheckpointState;
use crate::data_size::DataSize;
use crate::expiry_index::{ExpiryIndex, ExpirySum, head_deadline};
use crate::region::{RegionState, key_count_changes, merkle_leaf_of};
use crate::tombstone_index::TombstoneIndex;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_signed, put_varint};
use redynamo_causality::{Cell, Stamp};
use redynamo_ring::partition::Partitions;
use redynamo_storage::tree::{BRANCHES, HashTree, LEAVES};

/// The tag that ends a list of checkpoint entries. The replica's latest stamp follows it.
const END: u8 = 0;
const LEAF_HASH: u8 = 1;
const COUNTS: u8 = 2;
const SIZE: u8 = 3;
const DEADLINE_SUM: u8 = 4;
const LEAF_DEADLINE: u8 = 5;
const PAGES: u8 = 6;
const BLOB_LEAF: u8 = 7;

/// Encodes a region's Merkle hashes, counts and deadlines, or changes to them, into a buffer.
pub(crate) struct DerivedStateWriter<'a>(pub(crate) &'a mut Vec<u8>);

impl DerivedStateWriter<'_> {
    /// Encodes a region's whole Merkle tree, counts, size and deadlines.
    pub(crate) fn put_region(&mut self, state: &RegionState, partitions: Partitions) {
        let hashes = (0..BRANCHES).flat_map(|branch| state.tree.leaves(branch));
        hashes
            .enumerate()
            .for_each(|(leaf, hash)| self.put_leaf_hash(leaf, hash));
        self.put_counts_if_nonzero(COUNTS, state.key_counts().to_array().map(u64::cast_signed));
        self.put_data_size_change(&state.size);
        let sum = state.expiry_index.deadline_sum();
        self.put_deadline_sum(sum.keys.cast_signed(), sum.ms.cast_signed());
        let leaf_of = |token| merkle_leaf_of(partitions, token);
        let earliest = state.expiry_index.earliest_by_leaf(leaf_of);
        for (leaf, deadline) in (0..).zip(earliest).filter(|it| it.1 != u64::MAX) {
            self.put_leaf_deadline(leaf, deadline);
        }
        if state.has_pages {
            self.put_large_value_markers(state.blob_leaves.iter().copied());
        }
    }

    /// Encodes how a changed head row affects the counts and deadlines. `hash` is the value to XOR into its Merkle leaf.
    #[inline]
    pub(crate) fn put_head_change(&mut self, leaf: usize, hash: u128, before: &Cell, after: &Cell) {
        self.put_leaf_hash(leaf, hash);
        let (counts, may_expire) = key_count_changes(before, after);
        self.put_counts_if_nonzero(COUNTS, counts);
        if may_expire
            && let (old, new) = (head_deadline(before), head_deadline(after))
            && old != new
        {
            let keys = i64::from(new.is_some()) - i64::from(old.is_some());
            self.put_deadline_sum(keys, new.map_or(0, i128::from) - old.map_or(0, i128::from));
            new.into_iter()
                .for_each(|new| self.put_leaf_deadline(leaf, new));
        }
    }

    #[inline]
    pub(crate) fn put_data_size_change(&mut self, change: &DataSize) {
        self.put_counts_if_nonzero(SIZE, change.to_array());
    }

    /// Records that the region has paged values, and that rows in these Merkle leaves refer to blobs.
    pub(crate) fn put_large_value_markers(&mut self, blob_leaves: impl IntoIterator<Item = usize>) {
        self.0.put_u8(PAGES);
        blob_leaves
            .into_iter()
            .for_each(|leaf| self.put_leaf_header(BLOB_LEAF, leaf));
    }

    #[inline]
    pub(crate) fn finish(self, latest: Stamp) {
        self.0.push(END);
        self.0.put_u64(latest.0);
    }

    #[inline]
    fn put_leaf_header(&mut self, entry_type: u8, leaf: usize) {
        let [high, low] = (leaf as u16).to_be_bytes();
        self.0.extend([entry_type, high, low]);
    }

    #[inline]
    fn put_leaf_hash(&mut self, leaf: usize, hash: u128) {
        if hash != 0 {
            self.put_leaf_header(LEAF_HASH, leaf);
            self.0.put_u128(hash);
        }
    }

    #[inline]
    fn put_counts_if_nonzero(&mut self, entry_type: u8, numbers: [i64; 4]) {
        if numbers != [0; 4] {
            self.0.push(entry_type);
            numbers.into_iter().for_each(|it| put_signed(self.0, it));
        }
    }

    fn put_deadline_sum(&mut self, expiring_keys: i64, deadline_sum_ms: i128) {
        self.0.push(DEADLINE_SUM);
        put_signed(self.0, expiring_keys);
        self.0.put_i128(deadline_sum_ms);
    }

    fn put_leaf_deadline(&mut self, leaf: usize, earliest_deadline_ms: u64) {
        self.put_leaf_header(LEAF_DEADLINE, leaf);
        put_varint(self.0, earliest_deadline_ms);
    }
}

/// A region's Merkle tree, counts and deadlines, accumulated from its checkpoint and the changes logged since.
#[derive(Default)]
pub(crate) struct DerivedState {
    tree: HashTree,
    counts: [i64; 4],
    size: [i64; 4],
    deadline_sum: ExpirySum,
    earliest: BTreeMap<usize, u64>,
    has_pages: bool,
    blob_leaves: BTreeSet<usize>,
    latest: Stamp,
}

impl DerivedState {
    /// Decodes and adds a checkpoint or a logged change. Sums wrap, because the changes are read before their checkpoint.
    pub(crate) fn replay_entries(&mut self, reader: &mut Reader) -> Decoded<()> {
        loop {
            match reader.u8()? {
                LEAF_HASH => self
                    .tree
                    .xor_into_leaf(read_merkle_leaf_index(reader)?, reader.u128()?),
                COUNTS => read_and_add_counts(&mut self.counts, reader)?,
                SIZE => read_and_add_counts(&mut self.size, reader)?,
                DEADLINE_SUM => {
                    let sum = &mut self.deadline_sum;
                    sum.keys = sum.keys.wrapping_add_signed(reader.signed()?);
                    sum.ms = sum.ms.wrapping_add_signed(reader.i128()?);
                }
                LEAF_DEADLINE => {
                    let earliest = self
                        .earliest
                        .entry(read_merkle_leaf_index(reader)?)
                        .or_insert(u64::MAX);
                    *earliest = reader.varint()?.min(*earliest);
                }
                PAGES => self.has_pages = true,
                BLOB_LEAF => _ = self.blob_leaves.insert(read_merkle_leaf_index(reader)?),
                END => {
                    self.latest = self.latest.max(Stamp(reader.u64()?));
                    return Ok(());
                }
                _ => return Err(DecodeError::Unknown("checkpoint entry")),
            }
        }
    }

    /// Moves the recovered Merkle tree, counts and deadlines into a newly opened region. Returns the latest stamp.
    pub(crate) fn restore_into(
        self,
        state: &mut RegionState,
        checkpoint: CheckpointState,
    ) -> Stamp {
        state.tree = self.tree;
        state.add_to_key_counts(self.counts);
        state.size = DataSize::from_array(self.size);
        state.expiry_index = ExpiryIndex::from_checkpoint(self.deadline_sum, self.earliest);
        (state.has_pages, state.blob_leaves) = (self.has_pages, self.blob_leaves);
        state.tombstones = TombstoneIndex::awaiting_warm_up();
        state.checkpoint = checkpoint;
        self.latest
    }
}

fn read_merkle_leaf_index(reader: &mut Reader) -> Decoded<usize> {
    let leaf = usize::from(reader.u16()?);
    (leaf < LEAVES)
        .then_some(leaf)
        .ok_or(DecodeError::Invalid("leaf number"))
}

fn read_and_add_counts(sums: &mut [i64; 4], reader: &mut Reader) -> Decoded<()> {
    for sum in sums {
        *sum = sum.wrapping_add(reader.signed()?);
    }
    Ok(())
}

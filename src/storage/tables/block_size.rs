//! Chooses the block size of each keyspace, so that its table indexes fit in memory.
//!
//! A table's index has the whole last key of each block, and its top level has the last key of every 4 KB of index. lsm-tree
//! always keeps the top level in memory. Row keys contain key names, fields and members, so they can be long:
//!
//! | row keys | memory as a share of the rows, with blocks of 4 KB | 32 KB | 256 KB |
//! |---|---|---|---|
//! | 100 bytes | 0.1 % | 0.01 % | 0.002 % |
//! | 1 KB | 6 % | 0.8 % | 0.1 % |
//! | 8 KB | 100 % | 25 % | 3 % |
//!
//! Larger blocks slow uncached reads, so a keyspace uses them only while it has to. fjall fixes the block size when it creates a
//! tree. Each size therefore has its own pair of trees, and [copying compaction](super::moving) changes the size.

use std::time::Duration;

use ::fjall::{AbstractTree, Keyspace, Slice};
use bytes::Bytes;

use super::moving::uses_copying_compaction;
use super::{Space, Tables};

/// The target sizes of a table block before compression.
pub(super) const BLOCK_SIZES: [u32; 3] = [4 << 10, 32 << 10, 256 << 10];
/// The maximum number of LSM trees of a keyspace. At most two of them hold rows.
pub(super) const TREES: usize = 2 * BLOCK_SIZES.len();
/// The size of the parts into which lsm-tree divides an index.
const INDEX_PARTITION_BYTES: u64 = 4096;
/// How long blocks stay enlarged at least. Each change rewrites the keyspace, so it must not follow every burst of long keys.
const KEEP_ENLARGED: Duration = Duration::from_secs(3600);
/// How long a copy into larger blocks may delay flushes. Beyond that, an error serves clients better than a timeout.
const MAX_FLUSH_DELAY: Duration = Duration::from_secs(2);

pub(super) fn block_bytes(tree: usize) -> u32 {
    BLOCK_SIZES[tree / 2]
}

/// Converts a key or value that was read from `tree`. A slice would keep its whole block alive, so those of large blocks are copied.
pub(super) fn detach_from_block(tree: usize, slice: Slice) -> Bytes {
    if block_bytes(tree) > BLOCK_SIZES[0] {
        Bytes::copy_from_slice(&slice)
    } else {
        slice.into()
    }
}

/// Returns the memory that the top-level indexes of a tree would need with blocks of `new` bytes, or need now if that is `None`.
fn index_bytes(tree: &Keyspace, new: Option<u32>) -> u64 {
    let now = tree.config.data_block_size_policy[0];
    let version = tree.tree.current_version();
    let sizes = version.iter_tables().map(|table| {
        let mut top = u64::from(table.regions.tli.size());
        let per_block = top / table.metadata.data_block_count.max(1);
        if table.regions.index.is_none() {
            // A table of redynamo 0.2 has an index of one level. Estimate the top level that its next merge will give it.
            top = top * per_block.min(INDEX_PARTITION_BYTES) / INDEX_PARTITION_BYTES;
        }
        // A block holds at least one row, however long its key is.
        top * per_block.max(now.into()) / per_block.max(new.unwrap_or(now).into())
    });
    sizes.sum()
}

impl Tables {
    /// Returns the tree into which a copying compaction should copy the rows of tree `from`.
    pub(super) fn copy_target_tree(&self, space: Space, from: usize) -> usize {
        let (source, size) = (self.tree(space, from), block_bytes(from));
        // Grow well below the limit: writes continue during the copy, and a merge holds the indexes of its input and its output.
        let must_grow = index_bytes(source, None) > self.index_limit / 4;
        let enlarged_at = *self.enlarged_at[space as usize].lock();
        let may_shrink = enlarged_at.is_none_or(|at| at.elapsed() >= KEEP_ENLARGED);
        let fits = |tree: &usize| match block_bytes(*tree) {
            other if other == size => !must_grow,
            other if other < size && !may_shrink => false,
            other => index_bytes(source, Some(other)) <= self.index_limit / 16,
        };
        let tree = (0..TREES).step_by(2).find(fits).unwrap_or(TREES - 2);
        tree + usize::from(tree == from)
    }

    /// Returns whether a keyspace needs a copying compaction to change its block size, and none is running.
    pub(super) fn needs_block_size_change(&self, space: Space) -> bool {
        let only = self.cuts.read().only_tree(space);
        uses_copying_compaction(space)
            && only
                .is_some_and(|it| block_bytes(self.copy_target_tree(space, it)) != block_bytes(it))
    }

    /// Returns whether flushes should wait for a copy into larger blocks, rather than take the indexes to their limit.
    pub(super) fn awaits_larger_blocks(&self, space: Space) -> bool {
        let began = *self.enlarged_at[space as usize].lock();
        began.is_some_and(|at| at.elapsed() < MAX_FLUSH_DELAY)
            && self.is_copying(space)
            && self.index_bytes() > self.index_limit / 2
    }

    /// Returns the memory that the top-level indexes of all tables need.
    pub(super) fn index_bytes(&self) -> u64 {
        self.all_trees().map(|tree| index_bytes(tree, None)).sum()
    }

    /// Returns the size of the largest table that a merge has memory for. lsm-tree buffers a table's whole index while writing it,
    /// and rows that compress well can have an index larger than themselves.
    pub(super) fn max_table_bytes(&self, tree: &Keyspace) -> u64 {
        let version = tree.tree.current_version();
        let regions = version.iter_tables().map(|table| &table.regions);
        let indexes = regions.map(|it| u64::from(it.index.unwrap_or(it.tli).size()));
        let rows_per_index = tree.disk_space() / indexes.sum::<u64>().max(1);
        rows_per_index.saturating_mul(self.index_limit / 8)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Range;

    use super::super::tests::{all, key, memtable, noise, open_with};
    use super::super::{DiskCapacity, FlushPosition};
    use super::*;

    const LIMIT: u64 = 512 << 10;
    const ROOM: DiskCapacity = DiskCapacity {
        free: 1 << 40,
        size: 1 << 40,
    };

    fn rows(
        numbers: Range<u64>,
        key_bytes: usize,
        value: Option<&[u8]>,
    ) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
        numbers
            .map(|n| {
                (
                    [noise(n, key_bytes - 3), b"end".into()].concat(),
                    value.map(Vec::from),
                )
            })
            .collect()
    }

    fn flush(tables: &Tables, rows: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) {
        tables
            .ingest(&memtable(rows), FlushPosition::default())
            .unwrap();
    }

    /// Runs all due compactions, and returns the resulting block size in KB.
    fn tidy(tables: &Tables) -> u32 {
        tables.compact(&|| ROOM, &|| false, &|| false).unwrap();
        block_bytes(tables.cuts.read().only_tree(Space::Data).unwrap()) >> 10
    }

    #[test]
    fn blocks_grow_only_as_far_as_the_indexes_require() {
        for (key_bytes, kilobytes) in [(100, 4), (1_000, 32), (8_000, 256)] {
            let tmp = tempfile::tempdir().unwrap();
            let (_dir, tables) = open_with(tmp.path(), LIMIT);
            let count = 400_000 / key_bytes as u64;
            for n in 0..8 {
                flush(
                    &tables,
                    &rows(n * count..(n + 1) * count, key_bytes, Some(b"v")),
                );
                tidy(&tables);
            }
            assert_eq!(tidy(&tables), kilobytes);
            let pinned = tables
                .all_trees()
                .map(|it| it.tree.pinned_block_index_size() as u64);
            let pinned: u64 = pinned.sum();
            assert!(pinned < LIMIT / 3, "{pinned}");
            assert!(pinned.abs_diff(tables.index_bytes()) < 2_000);
            assert!(
                all(&tables)
                    .keys()
                    .eq(rows(0..8 * count, key_bytes, None).keys())
            );
        }
    }

    #[test]
    fn deleting_long_keys_frees_their_indexes_however_much_other_data_there_is() {
        let tmp = tempfile::tempdir().unwrap();
        let (dir, tables) = open_with(tmp.path(), LIMIT);
        let others = (0..300).map(|n| (key(n), Some(noise(n, 100_000))));
        flush(&tables, &others.collect());
        flush(&tables, &rows(0..50, 60_000, Some(b"v")));
        assert_eq!(tidy(&tables), 256);
        assert!(tables.index_bytes() > LIMIT);
        flush(&tables, &rows(0..50, 60_000, None));
        tidy(&tables);
        assert!(tables.index_bytes() < 2_000, "{}", tables.index_bytes());
        assert_eq!(tidy(&tables), 256, "blocks do not shrink at once");
        drop((tables, dir));
        let (_dir, tables) = open_with(tmp.path(), LIMIT);
        assert_eq!(tidy(&tables), 4);
        assert_eq!(all(&tables).len(), 300);
    }

    #[test]
    fn flushes_wait_until_the_copy_into_larger_blocks_has_begun() {
        let tmp = tempfile::tempdir().unwrap();
        let (_dir, tables) = open_with(tmp.path(), LIMIT);
        flush(&tables, &rows(0..50, 8_000, Some(b"v")));
        let check = || {
            assert!(tables.is_merging_behind() || !tables.needs_block_size_change(Space::Data));
            false
        };
        tables.compact(&|| ROOM, &check, &|| false).unwrap();
        assert!(!tables.needs_block_size_change(Space::Data));
    }

    #[test]
    fn flushes_wait_for_larger_blocks_unless_the_disk_has_no_space_for_the_copy() {
        let tmp = tempfile::tempdir().unwrap();
        let (_dir, tables) = open_with(tmp.path(), LIMIT);
        flush(&tables, &rows(0..50, 8_000, Some(b"v")));
        assert!(tables.is_merging_behind());
        let full = DiskCapacity { free: 0, ..ROOM };
        tables.compact(&|| full, &|| false, &|| false).unwrap();
        assert!(tables.needs_block_size_change(Space::Data) && !tables.is_merging_behind());
    }
}

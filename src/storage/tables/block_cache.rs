//! Empties lsm-tree's block cache once it is mostly of tables that are gone.
//!
//! The cache drops a block only to admit another, so an emptied node would keep all of it. It has no call to remove blocks, but it
//! takes a block's size from its header. Blocks without data can therefore displace all others, and are then removed themselves by
//! growing beyond what it admits.

use ::fjall::{AbstractTree, Keyspace, Slice};
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, BlockOffset, GlobalTableId};
use lsm_tree::{Cache, Checksum};

use super::{Space, Tables};

/// A smaller cache is left alone.
const MIN_FREED_BYTES: u64 = 4 << 20;
/// So many empty blocks fill the cache. Each must fit into one of its shards, of which it has at most 256.
const BLOCKS_PER_CACHE: u64 = 4096;
/// Blocks that were read often survive the first rounds.
const ROUNDS: u64 = 6;

impl Tables {
    pub(super) fn empty_cache_if_mostly_stale(&self) {
        let cached = self.db.cache_size();
        if cached > MIN_FREED_BYTES && cached / 2 > self.all_trees().map(cacheable_bytes).sum() {
            empty(&self.tree(Space::Data, 0).tree.tree_config().cache);
        }
    }
}

/// Estimates what a tree's blocks take before compression. One large row makes a block of any size, so this can be too little.
fn cacheable_bytes(tree: &Keyspace) -> u64 {
    let block = u64::from(tree.config.data_block_size_policy[0]);
    let version = tree.tree.current_version();
    let tables = version.iter_tables().map(|table| &table.metadata);
    tables
        .map(|table| table.file_size + table.data_block_count * block)
        .sum()
}

pub(super) fn empty(cache: &Cache) {
    let no_table = GlobalTableId::from((u64::MAX, u64::MAX));
    let block = |size: u64| Block {
        header: Header {
            block_type: BlockType::Data,
            checksum: Checksum::from_raw(0),
            data_length: 0,
            uncompressed_length: u32::try_from(size).unwrap_or(u32::MAX),
        },
        data: Slice::empty(),
    };
    let offsets = || (0..ROUNDS * BLOCKS_PER_CACHE).map(BlockOffset);
    for offset in offsets() {
        cache.insert_block(no_table, offset, block(cache.capacity() / BLOCKS_PER_CACHE));
        // Only a block that has been read displaces others that have.
        drop(cache.get_block(no_table, offset));
    }
    offsets().for_each(|offset| cache.insert_block(no_table, offset, block(u64::MAX)));
}

//! How tables are written. All levels are alike, because lsm-tree applies the policies of level 1 to ingested tables and to all
//! tables merged with them.
//!
//! - Tables are compressed on all levels or on none. Otherwise compaction would decompress rows and could fill the disk.
//! - Filters and indexes are partitioned into blocks of 4 KB. Otherwise a lookup that misses the block cache would read megabytes.
//!
//! Versions up to 0.2 do neither on the top levels. fjall fixes a keyspace's policies at creation, so this module rewrites them
//! directly in fjall's metadata tree, `keyspaces/0`. Existing tables keep their form until they are compacted.

use std::path::Path;

use ::fjall::config::{CompressionPolicy, PartitioningPolicy};
use ::fjall::{AbstractTree, AnyTree, CompressionType, Error, Keyspace, SeqNo};

use crate::format::parse_file_names;

/// The per-level compression policy of redynamo 0.2 and earlier.
pub(super) const LEGACY_COMPRESSION: [CompressionType; 3] = [
    CompressionType::None,
    CompressionType::None,
    CompressionType::Lz4,
];
/// The policies of redynamo 0.2 in fjall's encoding: the number of levels, then one byte per level.
const LEGACY_POLICIES_ENCODED: [(&str, &[u8]); 3] = [
    ("data_block_compression_policy", &[3, 0, 0, 1]),
    ("filter_block_partitioning_policy", &[4, 0, 0, 0, 1]),
    ("index_block_partitioning_policy", &[4, 0, 0, 0, 1]),
];
/// The encoding of both "lz4 on all levels" and "partitioned on all levels".
const ALL_LEVELS_ENCODED: [u8; 2] = [1, 1];

pub(super) fn compression(compress: bool) -> CompressionPolicy {
    CompressionPolicy::all(if compress {
        CompressionType::Lz4
    } else {
        CompressionType::None
    })
}

pub(super) fn partitioning() -> PartitioningPolicy {
    PartitioningPolicy::all(true)
}

pub(super) fn is_outdated(tree: &Keyspace) -> bool {
    tree.config.data_block_compression_policy[..] == LEGACY_COMPRESSION
        || tree.config.filter_block_partitioning_policy[..] != [true]
}

/// Atomically replaces the policies of 0.2 in all keyspaces. The database in `rows` must be closed.
pub(super) fn upgrade_policies(rows: &Path) -> Result<(), Error> {
    // Returns the default value of the type that an accessor returns. fjall does not export the tree's configuration type, so it
    // cannot be named directly.
    fn default_of<T: Default>(_: fn(&AnyTree) -> &T) -> T {
        T::default()
    }
    let mut config = default_of(AnyTree::tree_config);
    let keyspaces = rows.join("keyspaces");
    config.path = keyspaces.join("0");
    let settings = config.open()?;
    let seqno = settings.get_highest_seqno().map_or(0, |last| last + 1);
    for id in parse_file_names(&keyspaces, |name| name.parse::<u64>().ok())? {
        for (name, former) in LEGACY_POLICIES_ENCODED {
            let key = [b"c", &id.to_be_bytes()[..], name.as_bytes()].concat();
            let policy = settings.get(&key, SeqNo::MAX)?;
            if policy.is_some_and(|policy| policy[..] == *former) {
                settings.insert(key, ALL_LEVELS_ENCODED.as_slice(), seqno);
            }
        }
    }
    Ok(settings.flush_active_memtable(0)?)
}

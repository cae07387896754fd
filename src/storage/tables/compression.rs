//! Tables are compressed on all levels or on none, so that rewriting rows never makes them larger.
//!
//! Versions up to 0.2 leave the top two levels uncompressed. lsm-tree applies the policy of level 1 to ingested tables and to all
//! tables merged with them, so compaction would decompress rows and could fill the disk. fjall fixes a keyspace's policy at
//! creation, so this module rewrites it directly in fjall's metadata tree, `keyspaces/0`.

use std::path::Path;

use ::fjall::config::CompressionPolicy;
use ::fjall::{AbstractTree, AnyTree, CompressionType, Error, Keyspace, SeqNo};

/// The per-level compression policy of redynamo 0.2 and earlier.
pub(super) const FORMER: [CompressionType; 3] = [
    CompressionType::None,
    CompressionType::None,
    CompressionType::Lz4,
];
/// The compression policy of redynamo 0.2 in fjall's encoding: the number of levels, then one byte per level.
const FORMER_ENCODED: [u8; 4] = [3, 0, 0, 1];
/// lz4 on all levels, as fjall stores it.
const ENCODED: [u8; 2] = [1, 1];

pub(super) fn policy(compress: bool) -> CompressionPolicy {
    CompressionPolicy::all(if compress {
        CompressionType::Lz4
    } else {
        CompressionType::None
    })
}

pub(super) fn is_outdated(tree: &Keyspace) -> bool {
    tree.config.data_block_compression_policy[..] == FORMER
}

/// Atomically replaces the 0.2 compression policy in all keyspaces. The database in `rows` must be closed.
pub(super) fn update(rows: &Path) -> Result<(), Error> {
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
    for entry in std::fs::read_dir(keyspaces)? {
        let name = entry?.file_name();
        let Some(id) = name.to_str().and_then(|id| id.parse::<u64>().ok()) else {
            continue;
        };
        let key = [
            b"c",
            &id.to_be_bytes()[..],
            b"data_block_compression_policy",
        ]
        .concat();
        let policy = settings.get(&key, SeqNo::MAX)?;
        if policy.is_some_and(|policy| policy[..] == FORMER_ENCODED) {
            settings.insert(key, ENCODED.as_slice(), seqno);
        }
    }
    Ok(settings.flush_active_memtable(0)?)
}

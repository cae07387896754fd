//! The fallback for a command whose keys span partitions and that cannot run as one atomic step.

use crate::base::kind::Kind;

/// How a command runs when its keys span partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Across {
    /// Each partition runs the command for its own keys, and the replies are combined.
    Split(Combine),
    /// The first key's coordinator fetches copies of the other keys, runs the command, and sends the writes to their
    /// coordinators. Not atomic across partitions.
    Gather,
}

/// How the per-partition replies of a split command are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Combine {
    /// The partitions' integer replies are summed.
    Sum,
    /// Each partition returns one element per key, and the elements are merged in the order of the command's keys.
    Interleave,
    /// `OK` if all replies are `OK`, otherwise the first other reply.
    AllOk,
}

/// An operation that combines several sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Inter,
    Union,
    /// The members of the first set that are in no other.
    Diff,
}

/// How a command whose keys span partitions is broken down into single-key commands, if it cannot run atomically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyByKey {
    /// Not applicable: the command has one key, is split by partition, or does not access rows.
    None,
    /// Fetches all keys, and runs the handler over the copies. The default for reads.
    Read,
    /// Copies the key, then removes the source.
    Rename,
    /// Copies the key and then removes the source, unless the target exists (`RENAMENX`).
    RenameIfAbsent,
    /// `MSETNX`: checks that none of the keys exists, then sets them all.
    SetAllIfNone,
    /// Checks the condition of `MSETEX`, then sets each key.
    SetAllExpiring,
    /// Adds a member to one set, then removes it from the other.
    MoveMember,
    /// Combines sets, and stores the result.
    StoreSet(Operation),
    /// Counts the members of an intersection: `SINTERCARD` with `Kind::Set`, or `ZINTERCARD`, which also accepts plain sets, with
    /// `Kind::Zset`.
    CountCommon(Kind),
    /// Computes a sorted set from the source keys, and stores it in the first key, as `ZUNIONSTORE` does.
    StoreSorted,
    /// Runs a geo search and stores the result in the command's first key, as `GEOSEARCHSTORE` does.
    StorePlaces,
    /// Runs a geo search and stores the result in the command's last key, as `GEORADIUS ... STORE` does.
    StorePlacesLast,
    /// Combines strings bit by bit, and stores the result.
    BitOperation,
    /// Merges HyperLogLogs into the first key.
    MergeCounts,
    /// Runs `SORT`, fetching the keys that its `BY` and `GET` patterns name.
    Sort,
    /// Moves an element from one list to another.
    MoveElement,
    /// Reads each stream at its own coordinator.
    ReadStreams,
    /// Tries the keys in order until one has an element, as `BLPOP` does. The command must set `Spec::waits`.
    FirstOf,
}

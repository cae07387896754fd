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
    /// Integers are added.
    Sum,
    /// Arrays with one element per key are put in the order of the keys.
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

/// How an [`Across::Gather`] command is broken down into single-key commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyByKey {
    /// Not applicable: the command has one key, is split by partition, or does not access rows.
    None,
    /// Fetches all keys, and runs the handler over the copies. The default for reads.
    Read,
    /// Copies the key, then removes the source.
    Rename,
    /// Like `Rename`, unless the target exists.
    RenameIfAbsent,
    /// Checks that no key exists, then sets all.
    SetAllIfNone,
    /// Checks the condition of `MSETEX`, then sets each key.
    SetAllExpiring,
    /// Adds a member to one set, then removes it from the other.
    MoveMember,
    /// Combines sets, and stores the result.
    StoreSet(Operation),
    /// Counts the members of an intersection. The inputs are sets or collections of the given type.
    CountCommon(Kind),
    /// Stores members of sorted sets in the first key.
    StoreSorted,
    /// Stores the result of a geo search in the first key.
    StorePlaces,
    /// Stores the result of a geo search in the last key.
    StorePlacesLast,
    /// Combines strings bit by bit, and stores the result.
    BitOperation,
    /// Merges HyperLogLogs into the first key.
    MergeCounts,
    /// Sorts, and reads the keys that patterns name.
    Sort,
    /// Moves an element from one list to another.
    MoveElement,
    /// Reads each stream at its own coordinator.
    ReadStreams,
    /// Tries the keys in order until one has an element. The command must declare `waits`.
    FirstOf,
}

//! How a command runs when its keys lie in several partitions and it cannot be a step.

use crate::base::kind::Kind;

/// What becomes of a command whose keys lie in several partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Across {
    /// Each partition answers for its own keys, and the answers are put together.
    Split(Combine),
    /// The coordinator of the first key gathers the other keys' images, runs the command, and sends what it writes to
    /// the others' coordinators. Not atomic across partitions.
    Gather,
}

/// How the answers of a split command become one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Combine {
    /// Integers are added.
    Sum,
    /// Arrays with one element per key are put in the order of the keys.
    Interleave,
    /// `OK` if all say so, else the first that does not.
    AllOk,
}

/// An operation that combines several sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// The intersection.
    Inter,
    /// The union.
    Union,
    /// The members of the first set that are in no other.
    Diff,
}

/// The single-key commands that make up a command which is [`Across::Gather`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyByKey {
    /// It has one key, is split, or does not run over rows.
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
    /// Counts the members that sets, and collections of this kind, have in common.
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
    /// Tries the keys in order until one has an element. The row must declare `waits`.
    FirstOf,
}

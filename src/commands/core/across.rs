//! How a command runs when its keys lie in several partitions.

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

/// What is made of several sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// What all have.
    Inter,
    /// What any has.
    Union,
    /// What the first has and no other.
    Diff,
}

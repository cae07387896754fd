//! How a command over several partitions runs if it is too large for `maxmemory` as one step.

use redynamo_base::kind::Kind;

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

/// How a command is broken down into commands on one partition, which are not atomic together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyByKey {
    /// The command would need as much memory in pieces, and is refused.
    None,
    /// Each partition runs the command for its own keys, and the replies are combined.
    Split(Combine),
    /// Copies the key a page at a time, then removes the source.
    Rename,
    /// Like `Rename`, unless the target exists (`RENAMENX`).
    RenameIfAbsent,
    /// `COPY` or `MOVE`, a page at a time.
    Copy,
    /// Counts the members of an intersection: `SINTERCARD` with `Kind::Set`, or `ZINTERCARD`, which also accepts plain sets, with
    /// `Kind::Zset`.
    CountCommon(Kind),
}

/// An operation that combines several sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Inter,
    Union,
    /// The members of the first set that are in no other.
    Diff,
}

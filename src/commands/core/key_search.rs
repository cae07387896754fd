//! Key specifications for `COMMAND INFO`, for commands whose key positions depend on their arguments.

/// A rule for locating keys among a command's arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeySearch {
    /// One key at this position.
    At(usize),
    /// A key count followed by the keys: (position of the count, distance between keys).
    Counted(usize, usize),
    /// One key after a keyword. The search for the keyword starts at the given position.
    After(&'static str, i64),
    /// All arguments after a keyword. A negative start position searches backwards.
    AllAfter(&'static str, i64),
    /// The first half of the arguments after a keyword.
    HalfAfter(&'static str, i64),
    /// Clients must use `COMMAND GETKEYS`.
    Unknown,
}

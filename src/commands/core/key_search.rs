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
    /// All arguments after the keyword are keys. The keyword is searched from the given position, backwards if negative.
    AllAfter(&'static str, i64),
    /// The first half of the arguments after the keyword are keys, as in `XREAD ... STREAMS`.
    HalfAfter(&'static str, i64),
    /// Clients must use `COMMAND GETKEYS`.
    Unknown,
}

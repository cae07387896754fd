//! How clients can find the keys that a function finds here: the key specifications of `COMMAND INFO`.

/// One place at which keys may stand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeySearch {
    /// One key at this position.
    At(usize),
    /// As many as the argument at a position says, behind it, and so far apart.
    Counted(usize, usize),
    /// One key behind a word, which is looked for from a position on.
    After(&'static str, i64),
    /// All arguments behind a word. From a negative position it is looked for backwards.
    AllAfter(&'static str, i64),
    /// The first half of the arguments behind a word.
    HalfAfter(&'static str, i64),
    /// Only `COMMAND GETKEYS` can tell.
    Unknown,
}

//! What a family needs to express the changes of a key as commands for a Redis replica.

/// Whether the difference between two states of a collection could be put into commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Patch {
    Written,
    Impossible,
}

/// Collects the commands.
pub(in crate::commands) trait CommandSink {
    /// Appends one command.
    fn command(&mut self, words: &[&[u8]]);
}

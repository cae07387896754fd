//! Shared types for translating a key's changes into commands for a Redis replica.

/// Whether a collection's changes could be expressed as incremental commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Patch {
    Written,
    Impossible,
}

/// Collects commands for a Redis replica.
pub(in crate::commands) trait CommandSink {
    fn command(&mut self, words: &[&[u8]]);
}

//! Shared types for translating a key's changes into commands for a Redis replica.

/// Whether a collection's changes could be expressed as incremental commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PatchOutcome {
    Written,
    Impossible,
}

/// Collects commands for a Redis replica.
pub(crate) trait CommandSink {
    fn command(&mut self, words: &[&[u8]]);
}

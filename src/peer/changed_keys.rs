//! Invalidations for client-side caching: the changed keys that a coordinator sends to other nodes.

use bytes::Bytes;

use redynamo_base::wire::wire;
use redynamo_commands::core::caching::WriterId;

/// The names of keys that changed together, for invalidating client-side caches. Their database is not recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedKeys {
    pub keys: Vec<Bytes>,
    /// The client that changed the keys, if it uses `CLIENT TRACKING`, so that `NOLOOP` can skip its own writes.
    pub writer: Option<WriterId>,
}

/// A part of a node's log of changed keys.
#[derive(Debug, Clone)]
pub struct KeyLogPage {
    /// A digest of the responder's routing state: which nodes are live, and which are coordinators.
    pub routing: u64,
    /// The log entries after the requested position. `None` if any key may have changed.
    pub changes: Option<Vec<ChangedKeys>>,
    /// The log position from which the next request should read.
    pub next: u64,
}

wire!(struct ChangedKeys { keys, writer });
wire!(struct KeyLogPage { routing, changes, next });

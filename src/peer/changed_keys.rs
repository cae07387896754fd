//! The names of changed keys, on their way from a coordinator to the nodes whose clients cache.

use bytes::{BufMut, Bytes};

use crate::base::codec::DecodeError;
use crate::base::wire::wire;
use crate::commands::core::caching::WriterId;

/// Keys that have changed together, in any database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedKeys {
    /// Their names.
    pub keys: Vec<Bytes>,
    /// The client that changed them, if it marks its writes.
    pub writer: Option<WriterId>,
}

/// A part of a node's log of changed keys.
#[derive(Debug, Clone)]
pub struct KeyLogPage {
    /// The digest of the live nodes and coordinators that the node sees.
    pub routing: u64,
    /// What follows the position that was asked for. `None` if any key may have changed.
    pub changes: Option<Vec<ChangedKeys>>,
    /// The position to ask for next.
    pub next: u64,
}

wire!(WriterId, |it, out| out.put_u64(it.get()), |reader| {
    WriterId::new(reader.u64()?).ok_or(DecodeError::Invalid("writer"))?
});
wire!(struct ChangedKeys { keys, writer });
wire!(struct KeyLogPage { routing, changes, next });

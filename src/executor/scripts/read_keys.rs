//! The keys that a tracking client's script has read. They are known only where it ran, so they travel back inside its reply.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::tracking::TrackingTable;
use redynamo_commands::Call;
use redynamo_commands::core::spec::Flags;
use redynamo_resp::Reply;

/// If the names of the keys that a script reads exceed this size, the client's whole cache is invalidated instead.
const MAX_KEY_NAME_BYTES: usize = 128 << 10;

#[derive(Default)]
pub(super) struct ReadKeys {
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

impl ReadKeys {
    /// Records the keys of a read-only command that the script ran.
    pub(crate) fn record(&mut self, call: &Call) {
        for key in call.keys().filter(|_| call.spec.flags.has(Flags::READONLY)) {
            if self.bytes <= MAX_KEY_NAME_BYTES && self.keys.insert(key.clone()) {
                self.bytes += key.len();
            }
        }
    }

    /// Returns an array of the script's reply and the keys that it read, for client-side caching. The key list is nil if it is
    /// too large.
    pub(crate) fn attach_to(self, reply: Reply) -> Reply {
        let keys = if self.bytes <= MAX_KEY_NAME_BYTES {
            Reply::array(self.keys.into_iter().map(Reply::Bulk))
        } else {
            Reply::Nil
        };
        Reply::Array(vec![reply, keys])
    }
}

/// Splits a script's result into its reply and [the keys that it read](super::script::enable_read_key_reporting). Tracks those keys for the
/// client's cache, and returns the reply.
pub fn track_and_strip_read_keys(result: Reply, table: &TrackingTable, client: u64) -> Reply {
    // A non-array result is an error, and has no keys attached.
    let Reply::Array(mut parts) = result else {
        return result;
    };
    if let Some(Reply::Array(keys)) = parts.pop() {
        let keys = keys.iter().filter_map(|key| match key {
            Reply::Bulk(key) => Some(key),
            _ => None,
        });
        table.track_keys_after_read(client, keys);
    } else {
        table.invalidate_all_for(client);
    }
    parts.pop().unwrap_or(Reply::Nil)
}

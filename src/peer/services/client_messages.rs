//! Requests about state that the clients of all nodes share: channels, cached keys, scripts and users.

use bytes::Bytes;

use crate::codec::{Compact, codec, messages};
use redynamo_commands::acl::UserRecord;
use redynamo_commands::node::pubsub::{Listening, News};
use redynamo_commands::scripting::Notice;

/// The place of a batch of messages among all that one node sends to another.
#[derive(Debug, Clone, Copy, Default)]
pub struct BatchPosition {
    /// A random id, which changes when the numbers begin at 0 again.
    pub series: u64,
    pub number: u64,
    /// The receiver has confirmed all batches before this number.
    pub confirmed: u64,
    /// The sender cannot repeat the batches before this number.
    pub oldest: u64,
}

codec!(struct BatchPosition { series, number as Compact, confirmed as Compact, oldest as Compact });

messages! {
    #[derive(Debug, Clone)]
    pub enum ClientRequest: "request" {
        /// Delivers a published message to the receiver's subscribers. Sent only by 0.4.0, while its record of the receiver
        /// dates from an earlier release.
        32 => Publish(news: News),
        /// Delivers an encoded batch of messages to the receiver's subscribers. The response is the number of the batch that it
        /// expects next.
        73 => Messages(position: BatchPosition, batch: Bytes),
        /// Queries the receiver's subscriptions, for `PUBSUB`.
        33 => Listening(question: Listening),
        /// Reads the receiver's log of changed keys from a position. `None` requests the position of the log's end.
        72 => KeyLog(from: Option<u64> as Compact),
        /// Asks the receiver to look up a cached script, empty its script cache, reload its functions, or kill a running script.
        38 => Scripts(notice: Notice),
        /// Sends ACL users for the receiver to merge.
        48 => Users {
            /// Some or all of the sender's users.
            records: Vec<UserRecord>,
            /// A digest of all the sender's ACL users. If it is given, and the receiver's own digest differs after merging
            /// `records`, the receiver responds with all its users.
            digest: Option<u128>,
        },
    }
}

//! Requests about state that the clients of all nodes share: channels, cached keys, scripts and users.

use crate::commands::acl::UserRecord;
use crate::commands::node::pubsub::{Listening, News};
use crate::commands::scripting::Notice;
use crate::peer::codec::{Compact, messages};

messages! {
    #[derive(Debug, Clone)]
    pub enum ClientRequest: "request" {
        /// Delivers a published message to the receiver's subscribers.
        32 => Publish(news: News),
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

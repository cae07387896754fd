//! Requests about state that the clients of all nodes share: channels, cached keys, scripts and users.

use crate::commands::acl::UserRecord;
use crate::commands::node::pubsub::{Listening, News};
use crate::commands::scripting::Notice;
use crate::peer::codec::{Compact, messages};

messages! {
    #[derive(Debug, Clone)]
    pub enum ClientRequest: "request" {
        /// A message for your subscribers.
        32 => Publish(news: News),
        /// Which subscriptions does your node have?
        33 => Listening(question: Listening),
        /// Which keys have changed, from this position of your key log on? Without one: where does the log end?
        72 => KeyLog(from: Option<u64> as Compact),
        /// About the scripts that you keep, or run.
        38 => Scripts(notice: Notice),
        /// Take in these users.
        48 => Users {
            /// Some of mine, or all.
            records: Vec<UserRecord>,
            /// My digest, if you are to answer with all of yours where your own is another.
            digest: Option<u128>,
        },
    }
}

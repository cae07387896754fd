//! What the servers of two nodes tell each other, so that their clients see one Redis.

use bytes::Bytes;

use crate::base::wire::wire;
use crate::config::SettingRecord;
use crate::peer::codec::messages;

messages! {
    /// A request to a peer that announces [`SHARED_STATE`](crate::cluster::SHARED_STATE).
    #[derive(Debug, Clone)]
    pub enum ServerRequest: Wire {
        /// Merge these settings, and answer with all of yours unless they then have this digest.
        1 => Settings {
            /// All of mine, or none.
            records: Vec<SettingRecord>,
            /// The digest of all of mine.
            digest: u128,
        },
        /// Numbers of my subscribers. The answer is 1, or 0 if an earlier update is missing.
        2 => Subscribers {
            /// What has changed.
            update: CountUpdate,
        },
        /// I have started: send me the numbers of your subscribers, then answer.
        3 => SendSubscribers,
        /// Show these lines to your monitors.
        4 => Monitored {
            /// As `MONITOR` prints them.
            lines: Vec<Bytes>,
        },
        /// `CLIENT PAUSE`.
        5 => Pause {
            /// For how long.
            ms: u64,
            /// Whether reads go on.
            only_writes: bool,
        },
        /// `CLIENT UNPAUSE`.
        6 => Unpause,
    }
}

messages! {
    /// What clients listen to.
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Topic: Wire {
        /// `MONITOR`.
        1 => Commands,
        /// A channel or shard channel.
        2 => Channel {
            /// Of its name and kind. A collision would falsify a count, and no delivery.
            hash: u64,
        },
        /// All channels that a pattern fits. Patterns sort last.
        3 => Pattern {
            /// The pattern.
            glob: Bytes,
        },
    }
}

/// One of a series of updates, which together give the numbers of a node's subscribers.
#[derive(Debug, Clone)]
pub struct CountUpdate {
    /// The random id of the series.
    pub series: u64,
    /// Its place in the series. Number 0 replaces all that was known.
    pub number: u64,
    /// How many subscribers some topics have now.
    pub counts: Vec<(Topic, usize)>,
}

wire!(struct CountUpdate { series, number, counts });

//! What the servers of two nodes tell each other, so that their clients see one Redis.

use bytes::Bytes;

use crate::base::wire::wire;
use crate::config::SettingRecord;

/// A request to a peer that announces [`SHARED_STATE`](crate::cluster::SHARED_STATE).
#[derive(Debug, Clone)]
pub enum ServerRequest {
    /// Merge these settings, and answer with all of yours unless they then have this digest.
    Settings {
        /// All of mine, or none.
        records: Vec<SettingRecord>,
        /// The digest of all of mine.
        digest: u128,
    },
    /// Numbers of my subscribers. The answer is 1, or 0 if an earlier update is missing.
    Subscribers {
        /// What has changed.
        update: CountUpdate,
    },
    /// I have started: send me the numbers of your subscribers, then answer.
    SendSubscribers,
    /// Show these lines to your monitors.
    Monitored {
        /// As `MONITOR` prints them.
        lines: Vec<Bytes>,
    },
    /// `CLIENT PAUSE`.
    Pause {
        /// For how long.
        ms: u64,
        /// Whether reads go on.
        only_writes: bool,
    },
    /// `CLIENT UNPAUSE`.
    Unpause,
}

wire!(enum ServerRequest {
    1 => Settings { records, digest },
    2 => Subscribers { update },
    3 => SendSubscribers {},
    4 => Monitored { lines },
    5 => Pause { ms, only_writes },
    6 => Unpause {},
});

/// What clients listen to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// `MONITOR`.
    Commands,
    /// A channel or shard channel.
    Channel {
        /// Of its name and kind. A collision would falsify a count, and no delivery.
        hash: u64,
    },
    /// All channels that a pattern fits. Patterns sort last.
    Pattern {
        /// The pattern.
        glob: Bytes,
    },
}

wire!(enum Topic {
    1 => Commands {},
    2 => Channel { hash },
    3 => Pattern { glob },
});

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

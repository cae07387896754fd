//! Requests that share settings, clients, subscribers, monitors and pauses between nodes, so that clients see one Redis server.

use bytes::Bytes;

use crate::codec::messages;
use redynamo_base::id::{Db, Region};
use redynamo_base::wire::wire;
use redynamo_config::SettingRecord;

messages! {
    /// A request about state that the servers of a cluster share.
    #[derive(Debug, Clone)]
    pub enum ServerRequest: Wire {
        /// Sends settings to merge. The receiver returns all its settings if their digest then differs from `digest`.
        1 => Settings {
            /// All of the sender's settings, or none to compare digests only.
            records: Vec<SettingRecord>,
            /// The digest of all the sender's settings.
            digest: u128,
        },
        /// Updates the sender's subscriber counts, to or from 0.4.0. The response is 1, or 0 if an earlier update is missing.
        2 => Subscribers {
            update: CountUpdate,
        },
        /// Sent at startup: asks the receiver to send its subscriber counts before it responds.
        3 => SendSubscribers,
        /// Delivers formatted lines to the receiver's `MONITOR` clients.
        4 => Monitored {
            lines: Vec<Bytes>,
        },
        /// Applies `CLIENT PAUSE` on the receiver.
        5 => Pause {
            ms: u64,
            only_writes: bool,
        },
        /// Applies `CLIENT UNPAUSE` on the receiver.
        6 => Unpause,
        7 => Inspect {
            request: InspectRequest,
        },
        /// Updates the sender's subscriber counts, and may renew the receiver's lease on them. The response is that of `Subscribers`.
        8 => LeasedSubscribers {
            update: CountUpdate,
            terms: LeaseTerms,
        },
        /// Runs `CLIENT LIST`, `KILL` or `UNBLOCK` on the receiver's clients. The response is a reply.
        9 => Clients {
            args: Vec<Bytes>,
        },
        /// Tells, for each user with a rate, its commands per second at the sender; `u64::MAX` if they have had to wait.
        10 => Demands {
            demands: Vec<(Bytes, u64)>,
        },
    }
}

messages! {
    /// A request for the operator's view of the whole cluster. The response is a reply.
    #[derive(Debug, Clone)]
    pub enum InspectRequest: Wire {
        /// Requests the latest events that the receiver has seen.
        1 => Events {
            count: usize,
        },
        /// Requests the receiver's slow log and hot keys.
        2 => Activity,
        /// Requests a page of the keys and elements that have siblings.
        3 => Siblings {
            region: Region,
            /// The token at which the page starts.
            from: u64,
            in_collections: bool,
        },
        /// Sends actor ids, each with the name of its node.
        4 => Writers {
            names: Vec<(u64, Bytes)>,
        },
        /// Requests what each database and user uses at the receiver.
        20 => Usage,
        /// Requests the largest keys and prefixes in a sample of the keys that the receiver coordinates.
        21 => Largest {
            db: Db,
            prefix: Bytes,
            samples: u64,
        },
    }
}

messages! {
    /// The target of a subscription.
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Topic: Wire {
        /// The command stream of `MONITOR`.
        1 => Commands,
        /// A channel or shard channel.
        2 => Channel {
            /// The hash of the channel's name and kind. A collision affects subscriber counts, but loses no message.
            hash: u64,
        },
        /// All channels that match a pattern. This variant must be declared last, so that one range scan over sorted topics finds
        /// all patterns.
        3 => Pattern {
            glob: Bytes,
        },
    }
}

/// An incremental update of a node's subscriber counts.
#[derive(Debug, Clone)]
pub struct CountUpdate {
    /// A random id for the sender's current series of updates. `number` counts from 0 within each series.
    pub series: u64,
    /// The update's sequence number. Update 0 replaces all earlier subscriber counts of the sender.
    pub number: u64,
    /// The current subscriber count of each listed topic.
    pub counts: Vec<(Topic, usize)>,
}

wire!(struct CountUpdate { series, number, counts });

/// How far the receiver of a [`CountUpdate`] may rely on its copy of the counts.
#[derive(Debug, Clone, Copy)]
pub struct LeaseTerms {
    /// Whether the update leaves no change unsent.
    pub is_complete: bool,
    /// Whether the update grants a lease, which counts from the arrival of the update before it.
    pub renews: bool,
}

wire!(struct LeaseTerms { is_complete, renews });

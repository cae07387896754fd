//! What a node that exports the cluster asks of the coordinators. Each keeps a feed for it, under a number.

use bytes::BufMut;

use super::codec::{codec, messages};
use crate::base::codec::DecodeError;
use crate::base::id::Partition;
use crate::rdb::write::RdbVersion;

/// What a feed is to deliver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedPlan {
    /// Of which partitions.
    pub partitions: Vec<Partition>,
    /// In which version of RDB; none for the oldest that holds each value.
    pub version: Option<RdbVersion>,
    /// Whether the keys that are there.
    pub snapshot: bool,
    /// Whether the changes after that.
    pub changes: bool,
}

messages! {
    /// The steps of a feed, in their order.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub enum FeedStep: "step of a feed" {
        /// Catch up with the other owners, and make the feed.
        0 => Open(plan: FeedPlan),
        /// Hold back new writes.
        1 => Hold,
        /// Take the snapshot.
        2 => Cut,
        /// Let writes go on. Refused if they already have.
        3 => Release,
        /// Measure more of the snapshot, and answer its summary at the end.
        4 => Measure,
        /// Send more of the snapshot or, after it, of a round of changes.
        5 => Read,
        /// The feed is still wanted.
        6 => Keep,
        /// It is wanted no more.
        7 => Close,
    }
}

codec!(struct FeedPlan { partitions, version as VersionOrZero, snapshot, changes });
codec!(
    VersionOrZero for Option<RdbVersion>,
    |version, out| out.put_u8(version.map_or(0, |version| version as u8)),
    |reader| match reader.u8()? {
        0 => None,
        number => Some(RdbVersion::from_number(number.into()).ok_or(DecodeError::Invalid("RDB version"))?),
    }
);

//! Requests from a node that exports or backs up the cluster. Each node that takes part keeps a feed: its share of the snapshot
//! and of later changes.

use bytes::BufMut;

use super::codec::{codec, messages};
use redynamo_base::codec::DecodeError;
use redynamo_base::id::{Partition, Region};
use redynamo_causality::Clock;
use redynamo_rdb::write::RdbVersion;

/// The data that an export requests from one coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedPlan {
    pub partitions: Vec<Partition>,
    /// The RDB version; `None` selects the oldest version that can represent each value.
    pub version: Option<RdbVersion>,
    /// Whether to send a snapshot of the existing keys.
    pub snapshot: bool,
    /// Whether to send the changes made after the snapshot.
    pub changes: bool,
}

messages! {
    /// The operations that an exporting node requests from a coordinator, in the order of their use.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub enum FeedStep: "export request" {
        /// Catches up with the other owners, and starts the export on this coordinator.
        0 => Open(plan: FeedPlan),
        /// Like `Open`, for a backup in which this node coordinates these partitions, possibly none.
        8 => OpenBackup(partitions: Vec<Partition>),
        /// Pauses new writes. For a backup, returns the clocks of the coordinated regions.
        1 => Hold,
        /// Takes the snapshot of the exported regions, while writes are paused.
        2 => Cut,
        /// Like `Cut`, for a backup: copies all regions of this node, and returns those that have reached these clocks.
        9 => CutBackup(clocks: Vec<(Region, Clock)>),
        /// Resumes writes. Fails if the pause has already timed out, or the coordinator was replaced.
        3 => Release,
        /// Adds the next chunk of the snapshot to its size and key counts, without sending the data. Returns the totals after the
        /// last chunk.
        4 => Measure,
        /// Returns the next chunk of the snapshot or, after the snapshot, of the changes.
        5 => Read,
        /// Keeps the export alive by resetting its idle timeout.
        6 => Keep,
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

//! Requests from a node that exports or backs up the cluster. Each node that takes part keeps a feed: its share of the snapshot
//! and of later changes.

use bytes::BufMut;

use super::codec::{Compact, codec, messages};
use redynamo_base::codec::DecodeError;
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::wire::wire;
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

/// The pause of one cut of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BriefPause {
    /// Names the pause at all coordinators.
    pub id: u64,
    /// It ends by itself after this time.
    pub limit_ms: u32,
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
        /// Like `Open`, for a stream of batches. It has all databases unless `only` names some.
        10 => OpenStream { partitions: Vec<Partition>, only: Vec<Db> },
        /// Holds commits back. Replies whether those that had begun have ended in time.
        11 => HoldBriefly(pause: BriefPause),
        /// Ends the batch `number` and resumes writes. With `copies_all`, the batch `number + 1` holds all rows. Replies whether
        /// the pause and the coordinator's terms have lasted, and for how long, and lists the regions that may have changed.
        /// With `pause` it first does `HoldBriefly`, and replies nil if that fails.
        12 => CutBatch { number: u64, copies_all: bool, pause: Option<BriefPause> },
        /// Resumes writes without a cut.
        13 => Resume,
        /// Catches up again after a cut has failed. Replies whether that has succeeded.
        14 => Prepare,
        /// Returns the next chunk of a batch. The first request lists the regions to compare, with the receiver's clocks.
        15 => ReadBatch { number: u64, since: Option<Vec<(Region, Clock)>> },
        /// Moves one region of the batch `number` to the batch `to`.
        16 => SplitBatch { number: u64, region: Region, to: u64 },
        /// Waits until a power cut cannot take back what the batches so far hold.
        17 => SyncDisk,
        /// Like `Read` after the snapshot, without `MULTI` and `EXEC`. Also replies whether the chunk ends with a whole command, and
        /// whether field expiries are waiting.
        18 => ReadCommands(part: CommandPart as Compact),
    }
}

messages! {
    /// The commands for a Redis replica that a request asks for.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum CommandPart: Wire {
        /// Those of the changes so far.
        0 => Changes,
        /// Those that the last `CutBatch` has generated.
        1 => Cut,
        /// The expiries of the hash fields in the commands so far.
        2 => FieldExpiries,
    }
}

codec!(struct BriefPause { id, limit_ms });
codec!(struct FeedPlan { partitions, version as VersionOrZero, snapshot, changes });
codec!(
    VersionOrZero for Option<RdbVersion>,
    |version, out| out.put_u8(version.map_or(0, |version| version as u8)),
    |reader| match reader.u8()? {
        0 => None,
        number => Some(RdbVersion::from_number(number.into()).ok_or(DecodeError::Invalid("RDB version"))?),
    }
);

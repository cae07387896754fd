//! What a node that exports the cluster asks of the coordinators. Each keeps a feed for it, under a number.

use bytes::{BufMut, BytesMut};

use super::parts::{put_all, read_all};
use crate::base::codec::{DecodeError, Decoded, Reader};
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

/// The steps of a feed, in their order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedStep {
    /// Catch up with the other owners, and make the feed.
    Open(FeedPlan),
    /// Hold back new writes.
    Hold,
    /// Take the snapshot.
    Cut,
    /// Let writes go on. Refused if they already have.
    Release,
    /// Measure more of the snapshot, and answer its summary at the end.
    Measure,
    /// Send more of the snapshot or, after it, of a round of changes.
    Read,
    /// The feed is still wanted.
    Keep,
    /// It is wanted no more.
    Close,
}

impl FeedStep {
    pub(super) fn put(&self, out: &mut BytesMut) {
        match self {
            FeedStep::Open(FeedPlan {
                partitions,
                version,
                snapshot,
                changes,
            }) => {
                out.put_u8(0);
                put_all(out, partitions, |out, partition| out.put_u16(partition.0));
                out.put_slice(&[
                    version.map_or(0, |version| version as u8),
                    u8::from(*snapshot),
                    u8::from(*changes),
                ]);
            }
            FeedStep::Hold => out.put_u8(1),
            FeedStep::Cut => out.put_u8(2),
            FeedStep::Release => out.put_u8(3),
            FeedStep::Measure => out.put_u8(4),
            FeedStep::Read => out.put_u8(5),
            FeedStep::Keep => out.put_u8(6),
            FeedStep::Close => out.put_u8(7),
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Decoded<FeedStep> {
        Ok(match reader.u8()? {
            0 => FeedStep::Open(FeedPlan {
                partitions: read_all(reader, |reader| reader.u16().map(Partition))?,
                version: match reader.u8()? {
                    0 => None,
                    number => Some(
                        RdbVersion::from_number(number.into())
                            .ok_or(DecodeError::Invalid("RDB version"))?,
                    ),
                },
                snapshot: reader.u8()? != 0,
                changes: reader.u8()? != 0,
            }),
            1 => FeedStep::Hold,
            2 => FeedStep::Cut,
            3 => FeedStep::Release,
            4 => FeedStep::Measure,
            5 => FeedStep::Read,
            6 => FeedStep::Keep,
            7 => FeedStep::Close,
            _ => return Err(DecodeError::Invalid("step of a feed")),
        })
    }
}

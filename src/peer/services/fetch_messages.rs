//! Requests that [fetch data in parts](crate::replication::fetch).

use std::ops::Range;

use crate::peer::FeedStep;
use crate::peer::codec::{Codec, codec, messages};
use crate::storage::backup::FramePosition;

messages! {
    #[derive(Debug, Clone)]
    pub enum FetchRequest: "request" {
        /// The next elements of the long reply of this number.
        36 => Part(number: u64),
        /// These bytes of the loan of this number.
        51 => Read(number: u64, range: Range<usize> as StartAndLength),
        /// No more of it, or of the loan of this number.
        37 => Enough(number: u64),
        /// Do a step of an export of mine.
        49 => Feed {
            /// Which export.
            number: u64,
            step: FeedStep,
        },
        /// Which files of this backup are in your data directory?
        60 => BackupCatalog(name: String),
        /// What lies at this place of one of your files of a backup?
        47 => Backup {
            /// Which backup.
            name: String,
            /// Which file of it, from 0 on.
            number: u32,
            /// Where a frame begins.
            place: FramePosition,
        },
    }
}

/// Most bytes of a loan that are handed out at once.
const MAX_PART_BYTES: usize = 4 << 20;

codec!(
    StartAndLength for Range<usize>,
    |range, out| (range.start as u32, range.len() as u32).put(out),
    |reader| {
        let (start, len) = (reader.u32()? as usize, reader.u32()? as usize);
        start..start + len.min(MAX_PART_BYTES)
    }
);

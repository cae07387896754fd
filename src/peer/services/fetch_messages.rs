//! Requests that [fetch data in parts](redynamo_replication::shared::fetch).

use std::ops::Range;

use crate::FeedStep;
use crate::codec::{Codec, codec, messages};
use redynamo_base::id::NodeId;
use redynamo_storage::backup::FramePosition;

messages! {
    #[derive(Debug, Clone)]
    pub enum FetchRequest: "request" {
        /// Requests the next elements of a streamed reply, which the receiver keeps under this id.
        36 => Part(number: u64),
        /// Requests a byte range of the loan with this id.
        51 => Read(number: u64, range: Range<usize> as StartAndLength),
        /// Releases the long reply or loan with this id.
        37 => Enough(number: u64),
        /// Runs one operation of an export on the receiver, such as taking or reading the snapshot.
        49 => Feed {
            /// The id of the export.
            number: u64,
            step: FeedStep,
        },
        /// Has the receiver write its snapshot of a cut to the named backup.
        80 => WriteBackup {
            name: String,
            /// The id of the cut.
            number: u64,
            /// The nodes that take part.
            nodes: Vec<NodeId>,
            /// The sets of nodes from each of which the backup needs a file.
            holders: Vec<Vec<NodeId>>,
        },
        /// Asks whether the receiver is still working on its file of the named backup.
        81 => IsWritingBackup(name: String),
        /// Asks the node that writes the archive to store its next moment at once, and to name it.
        132 => NextMoment,
        /// Tells that the named backup is done, since it keeps a moment of the archive.
        133 => MomentKept { name: String, number: u64, moment_ms: u64 },
        /// Lists the files of the named backup in the receiver's data directory.
        60 => BackupCatalog(name: String),
        /// Reads one frame of a backup file on the receiver.
        47 => Backup {
            name: String,
            /// The zero-based index of the file in the backup.
            number: u32,
            place: FramePosition,
        },
    }
}

/// The maximum number of bytes that one [`FetchRequest::Read`] returns.
const MAX_PART_BYTES: usize = 4 << 20;

codec!(
    StartAndLength for Range<usize>,
    |range, out| (range.start as u32, range.len() as u32).put(out),
    |reader| {
        let (start, len) = (reader.u32()? as usize, reader.u32()? as usize);
        start..start + len.min(MAX_PART_BYTES)
    }
);

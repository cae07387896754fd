//! Requests that compare replicas: single rows for quorum reads, and whole regions for anti-entropy.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};

use crate::RowQuestion;
use crate::codec::{codec, messages};
use crate::key_ranges::{put_key_ranges, read_key_ranges};
use redynamo_base::id::{Partition, Region};
use redynamo_causality::{Clock, Dot};
use redynamo_replica::{DeletedCounter, RangeHashes};

messages! {
    #[derive(Debug, Clone)]
    pub enum SyncRequest: "request" {
        /// Compares one row. The response lists the versions that the sender lacks, and which of the sender's dots the receiver
        /// has superseded or not seen.
        5 => Row {
            region: Region,
            /// Encoded row key.
            row: Bytes,
            /// The dots of the sender's live versions of the row.
            dots: Vec<Dot>,
        },
        /// A batch of [`SyncRequest::Row`] requests.
        56 => Rows(questions: Vec<RowQuestion>),
        /// Requests the Merkle root and clock hash of each region in these partitions.
        6 => Roots(partitions: Vec<Partition>),
        /// Starts a sync by requesting a snapshot of the region's clock and other metadata.
        7 => Snapshot(region: Region),
        /// Requests the leaf hashes under these branches of a region's Merkle tree.
        8 => Leaves {
            region: Region,
            branches: Vec<u8>,
        },
        /// Describes the sender's rows in some key ranges, and requests the rows that differ on the receiver.
        40 => Compare {
            region: Region,
            /// The key ranges in ascending order, each with a digest or with hashes of the sender's rows.
            key_ranges: Vec<RangeHashes> as SharedPrefixes,
            /// Whether the sync is a catch-up that client commands wait for, rather than background repair.
            catch_up: bool as CompareFlags,
        },
        /// Asks which of the given versions are live on the receiver, and in which rows.
        45 => Held {
            region: Region,
            /// The Merkle tree leaves to search.
            leaves: BTreeSet<u16>,
            /// The encoded row key at which the search resumes.
            from: Bytes,
            /// The dots of the versions to search for.
            due: Clock,
        },
        /// Requests the incarnation of a region, to detect that the region was dropped during a sync.
        10 => Incarnation(region: Region),
        /// Asks an owner to pull a region from the sender, for example before the sender drops its copy.
        17 => Pull(region: Region),
        /// Asks for each deleted counter whether the receiver can do without its tombstones.
        98 => DeletedCounters {
            region: Region,
            counters: Vec<DeletedCounter>,
        },
        /// Asks whether the receiver knows of copies that were lost since the cluster was last whole. The response is 0 if not.
        99 => LostCopies,
    }
}

/// Flag bits of [`SyncRequest::Compare`]. `NAME_THE_END` is always sent, and no longer read.
const CATCH_UP: u8 = 1;
const NAME_THE_END: u8 = 2;

codec!(
    CompareFlags for bool,
    |catch_up, out| out.put_u8(if *catch_up { CATCH_UP } else { 0 } | NAME_THE_END),
    |reader| reader.u8()? & CATCH_UP != 0
);
codec!(SharedPrefixes for Vec<RangeHashes>, |it, out| put_key_ranges(out, it), |reader| read_key_ranges(reader)?);

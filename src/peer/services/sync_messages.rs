//! Requests that compare replicas: single rows for quorum reads, and whole regions for anti-entropy.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};

use crate::base::id::{Partition, Region};
use crate::causality::{Clock, Dot};
use crate::peer::RowQuestion;
use crate::peer::codec::{codec, messages};
use crate::peer::key_ranges::{put_described, read_described};
use crate::replica::Described;

messages! {
    #[derive(Debug, Clone)]
    pub enum SyncRequest: "request" {
        /// These are the dots of my cell of a row: what do I lack, what of it is gone, what have you not seen?
        5 => Row {
            region: Region,
            /// Encoded row key.
            row: Bytes,
            /// My dots.
            dots: Vec<Dot>,
        },
        /// Several [`Request::Row`]s.
        56 => Rows(questions: Vec<RowQuestion>),
        /// Roots of your regions of these partitions, with a hash of their clocks.
        6 => Roots(partitions: Vec<Partition>),
        /// What you know of a region, as of now: the beginning of a sync.
        7 => Snapshot(region: Region),
        /// Leaf hashes under these branches of a region's tree.
        8 => Leaves {
            region: Region,
            /// Numbers of branches.
            branches: Vec<u8>,
        },
        /// This is what I have in some key ranges of a region, ascending: what do you have that is not in them?
        40 => Compare {
            region: Region,
            /// What I have.
            key_ranges: Vec<Described> as SharedPrefixes,
            /// Commands wait for it.
            catch_up: bool as CompareFlags,
        },
        /// Which of these versions live in these leaves of a region, and where?
        45 => Held {
            region: Region,
            /// In which leaves.
            leaves: BTreeSet<u16>,
            /// Encoded row key to go on from.
            from: Bytes,
            /// Which versions.
            due: Clock,
        },
        /// Is the region still the one that I began to sync with?
        10 => Incarnation(region: Region),
        /// Pull this region from me: I am about to forget it.
        17 => Pull(region: Region),
    }
}

/// Flags of [`Request::Compare`]. Without the second, 0.2.0 does not say in which key range its answer ended.
const CATCH_UP: u8 = 1;
const NAME_THE_END: u8 = 2;

codec!(
    CompareFlags for bool,
    |catch_up, out| out.put_u8(if *catch_up { CATCH_UP } else { 0 } | NAME_THE_END),
    |reader| reader.u8()? & CATCH_UP != 0
);
codec!(SharedPrefixes for Vec<Described>, |it, out| put_described(out, it), |reader| read_described(reader)?);

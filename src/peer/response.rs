//! Responses. All services share them, since most can be the result of several requests.

use std::fmt::Display;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::{BoxFuture, FutureExt, ready};

use super::codec::{Codec, Trailing, codec, messages};
use super::key_ranges::{put_found, read_found};
use super::{Acknowledgement, FillReport, KeyLogPage, PeerRefusal, StepResponse};
use crate::base::codec::{Decoded, Reader};
use crate::base::id::{Partition, Region, Term};
use crate::causality::Dot;
use crate::causality::cell::RowAnswer;
use crate::causality::text::Loan;
use crate::cluster::{Digest, Health, Membership, Outlook};
use crate::commands::acl::UserRecord;
use crate::commands::core::outcome::CommandOutcome;
use crate::config::SettingRecord;
use crate::replica::{HeldVersions, RangeFindings, Snapshot, Tally};
use crate::resp::{Reply, ReplyShape};
use crate::storage::backup::FramePosition;
use crate::storage::backup::catalog::CatalogEntry;

/// Read leases that an owner has given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leased {
    /// How long they last from when they were given.
    pub ms: u64,
    /// What they are on.
    pub partitions: Vec<Partition>,
}

codec!(struct Leased { ms, partitions });

messages! {
    /// What is answered.
    #[derive(Debug, Clone)]
    pub enum Response: "response" {
        /// Done, and stored.
        4 => Done,
        /// Not done, and why.
        5 => Refused(why: PeerRefusal),
        /// Done, and stored, by a node that counts in no quorum for now; or not answered for that reason.
        14 => NonVoting,
        /// A number.
        11 => Number(number: u64),
        /// The answer to a ping: the same about me.
        1 => Pong {
            /// Digest of the membership.
            digest: Digest,
            health: Health,
            /// Its wall time, in milliseconds.
            now_ms: u64,
            /// What it sees.
            outlook: Outlook,
            /// The read leases that it gives, if it was asked for any.
            leased: Option<Leased> as Trailing,
        },
        /// The members that I know now.
        2 => Members(members: Membership),
        /// How many milliseconds ago the node answered; none if it never did.
        18 => LastContact(ago_ms: Option<u64>),
        /// How full I am.
        69 => Fill(report: FillReport),
        /// The result of a command, for a peer that reads [outcomes](crate::cluster::OUTCOMES).
        31 => Finished {
            /// Whether the command was done.
            outcome: CommandOutcome,
            /// For WAIT.
            wrote: Option<(Region, Dot)>,
            /// As the client is to see it.
            reply: Reply,
        },
        /// The result of a command for any other peer, or an answer that has the form of a reply.
        3 => Reply {
            /// For WAIT.
            wrote: Option<(Region, Dot)>,
            /// As the client is to see it.
            reply: Reply,
        },
        /// The reply is long: it is kept, and its elements are to be asked for by this number.
        19 => Long {
            /// What they make up.
            shape: ReplyShape,
            number: u64,
        },
        /// Several long replies, each under its name: name, what its elements make up, and its number.
        22 => Named(replies: Vec<(Reply, ReplyShape, u64)>),
        /// The regions are cleared; these are the [dots](Delta::dot_of_clear) of the clears.
        32 => Cleared(dots: Vec<(Region, Dot)>),
        /// Keys with their tokens, and the token to go on from.
        12 => Keys {
            /// Token and key.
            keys: Vec<(u64, Bytes)>,
            /// Where to go on, if there may be more.
            next: Option<u64>,
        },
        /// Sums of tallies.
        13 => Tally(tally: Tally),
        /// What became of a batch of changes.
        29 => UpTo(acknowledgement: Acknowledgement),
        /// Done, and stored, but a later term is known.
        15 => Deposed(term: Term),
        /// Done, and stored, but the row has live versions that the delta did not see.
        16 => Conflict,
        /// The latest terms known of these partitions.
        17 => Terms(terms: Vec<(Partition, Term)>),
        /// The answer about a row.
        6 => Row(answer: RowAnswer),
        /// An answer for each question. None where that would be large or late: ask it alone.
        30 => Rows(answers: Vec<Option<RowAnswer>>),
        /// What is held of some partitions.
        7 => Roots {
            /// This node counts in quorums: it holds all that it ever acknowledged.
            votes: bool,
            /// Regions with root and clock hash.
            regions: Vec<(Region, u128, u64)>,
        },
        /// A region's state.
        8 => Snapshot(snapshot: Snapshot),
        /// Leaf hashes, in the order of the branches asked for.
        9 => Leaves(hashes: Vec<u128>),
        /// What lives of some versions.
        24 => Held(versions: HeldVersions),
        /// Elements of a long reply.
        20 => Part {
            /// How many were left, these included.
            left: u64,
            /// One after the other, encoded.
            items: Bytes,
        },
        /// A large answer: fetch its encoding from me.
        27 => Lent(loan: Loan),
        /// Bytes of a loan.
        28 => Bytes(part: Bytes),
        /// The files of a backup in the node's data directory.
        35 => BackupCatalog(entry: Box<CatalogEntry>),
        /// A frame of a backup, and where the next one begins; none behind the last, and of a file that is not there.
        25 => Backup(frame: Option<(Bytes, FramePosition)>),
        /// Keys that have changed.
        72 => KeyLog(page: KeyLogPage),
        /// What I know of users now.
        26 => Users {
            /// All of them, if they were asked for.
            records: Vec<UserRecord>,
            /// The digest of all.
            digest: u128,
        },
        /// The cluster's settings as I know them.
        66 => Settings(records: Vec<SettingRecord>),
        /// The answer to a request about steps.
        36 => Step(response: Box<StepResponse>),
    }
    irregular(put_compared, read_compared) {
        /// What differs in some key ranges, and where to go on.
        21 | 23 => Compared(RangeFindings),
    }
}

fn put_compared(response: &Response, out: &mut BytesMut) {
    if let Response::Compared(found) = response {
        out.put_u8(if found.reached.is_some() { 23 } else { 21 });
        put_found(out, found);
    }
}

fn read_compared(_number: u8, reader: &mut Reader) -> Decoded<Response> {
    read_found(reader).map(Response::Compared)
}

impl Response {
    /// Appends number and content.
    pub fn put(&self, out: &mut BytesMut) {
        Codec::put(self, out);
    }

    /// Reads what [`Response::put`] wrote.
    pub fn read(body: Bytes) -> Decoded<Response> {
        let mut reader = Reader::new(body);
        let response = Codec::read(&mut reader)?;
        reader.finish().map(|()| response)
    }
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Response {
        Response::Reply { reply, wrote: None }
    }
}

/// A response that may still wait for the disk or for other nodes.
pub type PendingResponse = BoxFuture<'static, Response>;

/// Responds without waiting.
pub fn now(response: Response) -> PendingResponse {
    ready(response).boxed()
}

/// Refuses a request without waiting.
pub fn refuse(why: PeerRefusal) -> PendingResponse {
    now(Response::Refused(why))
}

/// The response to a request whose work failed.
pub fn refused(error: impl Display) -> Response {
    Response::Refused(PeerRefusal::failed(error))
}

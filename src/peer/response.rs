//! Responses to peer requests. All peer services share one response type, since most responses answer several kinds of request.

use std::fmt::Display;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::{BoxFuture, FutureExt, ready};

use super::codec::{Codec, Trailing, codec, messages};
use super::key_ranges::{put_findings, read_findings};
use super::{
    Acknowledgement, BatchReplies, DataUsageReport, KeyLogPage, PeerRefusal, StepResponse,
};
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::{NodeId, Partition, Region, Term};
use redynamo_causality::Dot;
use redynamo_causality::cell::DotComparison;
use redynamo_causality::text::Loan;
use redynamo_cluster::{Health, HealthAssessment, Membership, MembershipDigest, PingReport};
use redynamo_commands::acl::UserRecord;
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_config::SettingRecord;
use redynamo_replica::{HeldVersions, KeyCounts, RangeDifferences, RegionSyncSnapshot};
use redynamo_resp::{Reply, ReplyShape};
use redynamo_storage::backup::FramePosition;
use redynamo_storage::backup::catalog::CatalogEntry;

/// Read leases that an owner has given.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GrantedLeases {
    /// The duration of the leases, measured from the grant.
    pub ms: u64,
    pub partitions: Vec<Partition>,
}

codec!(struct GrantedLeases { ms, partitions });

messages! {
    /// The response to a peer request.
    #[derive(Debug, Clone)]
    pub enum Response: "response" {
        /// The request was executed, and its changes are stored.
        4 => Done,
        /// The request was not executed.
        5 => Refused(why: PeerRefusal),
        /// The responder does not currently count in quorums. For a write, it has stored the delta anyway; for a read, it returns
        /// no data.
        14 => NonVoting,
        11 => Number(number: u64),
        /// The response to a ping, with the responder's membership digest and health.
        1 => Pong {
            /// Digest of the membership.
            digest: MembershipDigest,
            health: Health,
            /// The responder's wall-clock time.
            now_ms: u64,
            /// The responder's uptime, and the members that it considers unavailable.
            outlook: PingReport,
            /// The read leases granted, if any were requested.
            leased: Option<GrantedLeases> as Trailing,
            /// Sent only together with `leased`.
            assessment: Option<HealthAssessment> as Trailing,
        },
        /// The responder's membership after the merge.
        2 => Members(members: Membership),
        /// The milliseconds since the probed node last responded; `None` if there is no contact.
        18 => LastContact(ago_ms: Option<u64>),
        /// The responder's data size and limits.
        69 => Fill(report: DataUsageReport),
        /// For each owner, the bytes of its data that the responder coordinates.
        93 => Coordinated(owned: Vec<(NodeId, u64)>),
        /// A command's reply and whether it took effect.
        31 => Finished {
            outcome: CommandOutcome,
            /// The write that a later `WAIT` waits for.
            wrote: Option<(Region, Dot)>,
            reply: Reply,
        },
        /// A result in RESP form. It answers requests other than forwarded commands, and forwarded commands from a peer that
        /// cannot decode `CommandResult`.
        3 => Reply {
            /// The region and last dot of the command's write, if any, so that a later `WAIT` can count its replicas.
            wrote: Option<(Region, Dot)>,
            reply: Reply,
        },
        122 => Replies(replies: BatchReplies),
        /// A reply too long for one message. The requester fetches its elements in parts, using `number`.
        19 => Long {
            /// The RESP type of the whole reply.
            shape: ReplyShape,
            number: u64,
        },
        /// A reply of name-value pairs whose values are fetched separately. Each entry has the name, the value's RESP type, and
        /// the id with which to fetch the value.
        22 => Named(replies: Vec<(Reply, ReplyShape, u64)>),
        /// The requested regions were flushed. Lists the [dot](redynamo_model::Delta::dot_of_flush_or_empty_delta) of each region's flush, for
        /// `WAIT`.
        32 => Cleared(dots: Vec<(Region, Dot)>),
        /// One page of a key scan.
        12 => Keys {
            /// Each key with its token (its position on the hash ring).
            keys: Vec<(u64, Bytes)>,
            /// The hash ring position at which the scan continues, if more keys may follow.
            next: Option<u64>,
        },
        /// The total key counts of the requested regions.
        13 => Tally(tally: KeyCounts),
        /// The result of a batch of changes.
        29 => UpTo(acknowledgement: Acknowledgement),
        /// The delta is stored, but the responder knows this later term.
        15 => Deposed(term: Term),
        /// The delta is stored, but the row has live versions that the writer did not see.
        16 => Conflict,
        /// The latest coordinator term that the responder knows for each of these partitions.
        17 => Terms(terms: Vec<(Partition, Term)>),
        /// The differences between the responder's and the requester's versions of a row.
        6 => Row(answer: DotComparison),
        /// One result per requested row. `None` if the result is large or would have to wait; that row must be requested
        /// separately.
        30 => Rows(answers: Vec<Option<DotComparison>>),
        /// The Merkle roots of the requested partitions.
        7 => Roots {
            /// Whether the responder counts in quorums, that is, holds every write that it has acknowledged.
            votes: bool,
            /// Each region with its Merkle root and clock hash.
            regions: Vec<(Region, u128, u64)>,
        },
        /// A region's clock and other metadata at the start of a sync.
        8 => Snapshot(snapshot: RegionSyncSnapshot),
        /// The Merkle tree's leaf hashes under the requested branches, in request order.
        9 => Leaves(hashes: Vec<u128>),
        /// The subset of the requested versions that the responder holds as live versions.
        24 => Held(versions: HeldVersions),
        /// Whether the responder agrees, for each item of the request.
        98 => Agreed(answers: Vec<bool>),
        /// Elements of a long reply.
        20 => Part {
            /// The number of remaining elements, including those in this part.
            left: u64,
            /// The encoded elements, concatenated.
            items: Bytes,
        },
        /// Announces a large response, which the requester must fetch in parts.
        27 => Lent(loan: Loan),
        /// The requested byte range of a loan.
        28 => Bytes(part: Bytes),
        /// The files of a backup in the node's data directory.
        35 => BackupCatalog(entry: Box<CatalogEntry>),
        /// A frame of a backup file, and the position of the next frame. `None` at the end of the file, or if the file does not
        /// exist.
        25 => Backup(frame: Option<(Bytes, FramePosition)>),
        /// A page of the responder's log of changed keys, for client-side caching.
        72 => KeyLog(page: KeyLogPage),
        /// The state of the responder's ACL users after the merge.
        26 => Users {
            /// All of the responder's ACL users if their digest differs from the requester's; otherwise empty.
            records: Vec<UserRecord>,
            /// The digest of all the responder's users.
            digest: u128,
        },
        /// The responder's copy of the cluster-wide settings.
        66 => Settings(records: Vec<SettingRecord>),
        36 => Step(response: Box<StepResponse>),
    }
    irregular(put_compared, read_compared) {
        /// The differences found in the compared key ranges, and the position at which to resume.
        21 | 23 => Compared(RangeDifferences),
    }
}

fn put_compared(response: &Response, out: &mut BytesMut) {
    if let Response::Compared(found) = response {
        out.put_u8(if found.reached.is_some() { 23 } else { 21 });
        put_findings(out, found);
    }
}

fn read_compared(_number: u8, reader: &mut Reader) -> Decoded<Response> {
    read_findings(reader).map(Response::Compared)
}

impl Response {
    /// Encodes the message number and the fields into `out`.
    #[inline]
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
pub fn respond_now(response: Response) -> PendingResponse {
    ready(response).boxed()
}

/// Refuses a request without waiting.
pub fn refuse(why: PeerRefusal) -> PendingResponse {
    respond_now(Response::Refused(why))
}

/// The response to a request whose work failed.
pub fn failure_response(error: impl Display) -> Response {
    Response::Refused(PeerRefusal::failed(error))
}

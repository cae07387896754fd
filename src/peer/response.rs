//! Requests and responses.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;

use super::awaited::Awaited;
use super::batch::{Acknowledgement, ChangeBatch};
use super::changed_keys::KeyLogPage;
use super::export::FeedStep;
use super::fill::FillReport;
use super::idempotency::IdempotencyId;
use super::question::RowQuestion;
use super::refusal::PeerRefusal;
use super::scripts::FailoverUpdate;
use super::server_messages::ServerRequest;
use super::step_messages::{StepOptions, StepRequest, StepResponse};
use crate::base::id::{Db, NodeId, Partition, Region, Term};
use crate::base::kind::Kind;
use crate::causality::cell::RowAnswer;
use crate::causality::text::Loan;
use crate::causality::{Clock, Dot};
use crate::cluster::{Digest, Health, Membership, Outlook};
use crate::commands::acl::UserRecord;
use crate::commands::core::outcome::CommandOutcome;
use crate::commands::core::session::Quorum;
use crate::commands::node::pubsub::{Listening, News};
use crate::commands::scripting::Notice;
use crate::config::SettingRecord;
use crate::model::{Delta, KeySet};
use crate::replica::{Described, HeldVersions, RangeFindings, Snapshot, Tally};
use crate::resp::{Reply, ReplyShape};
use crate::storage::backup::FramePosition;
use crate::storage::backup::catalog::CatalogEntry;

/// What one node asks of another.
#[derive(Debug, Clone)]
pub enum Request {
    /// I am here; this is the digest of the members I know, and how I am.
    Ping {
        /// Digest of the membership.
        digest: Digest,
        /// How it is.
        health: Health,
        /// The sender takes the receiver for live.
        sees_you: bool,
        /// What it sees. A node of 0.2.0 that has no record of the receiver leaves it out.
        outlook: Option<Outlook>,
        /// Give me read leases under these terms.
        leases: Vec<(Partition, Term)>,
    },
    /// These are the members I know.
    Members(Membership),
    /// A command whose coordinator you are, as it came from the client.
    Execute {
        /// How often it was forwarded, this time included.
        hops: u8,
        /// The client's database.
        db: Db,
        /// The client's quorums.
        quorum: Quorum,
        /// Name and arguments.
        args: Vec<Bytes>,
        /// The id of a write that a node of 0.2.0 may resend.
        idempotency_id: Option<IdempotencyId>,
        /// Until when it may be begun, as your clock shows it.
        until_ms: Option<u64>,
        /// The default, unless all members have [steps](crate::cluster::STEPS).
        step: StepOptions,
    },
    /// A request about steps.
    Step(Box<StepRequest>),
    /// From 0.2.0 only: have you heard of this idempotent write, and what was the reply?
    IdempotencyId(u64),
    /// From 0.2.0 only: about a script that one of us finishes if the other ends in the middle of it.
    FailoverLog(FailoverUpdate),
    /// A delta of a region that you own.
    Apply {
        /// What changed.
        delta: Delta,
        /// The coordinator's term; none where it does not matter (repairs, hints, what has expired).
        term: Option<Term>,
        /// Whether live versions that it did not see are to be told.
        conditional: bool,
        /// It was made, or stands, under the term as a strict write.
        exact: bool,
    },
    /// The next changes of my stream.
    Changes(ChangeBatch),
    /// What became of the change that you have delayed under this number?
    Delayed(u64),
    /// Under which terms were these written, as far as you were told?
    Written {
        /// Where.
        region: Region,
        /// Which.
        dots: Vec<Dot>,
    },
    /// A delta of a region whose `owner` is away: apply it, and keep it as a hint.
    Keep {
        /// The owner that the hint is for.
        owner: NodeId,
        /// What changed.
        delta: Delta,
        /// Whether live versions that it did not see are to be told.
        conditional: bool,
    },
    /// I claim these terms: grant them unless you know later ones, and say what you know then.
    Claim(Vec<(Partition, Term)>),
    /// Pull this region from me: I am about to forget it.
    Pull(Region),
    /// When did you last hear of this node?
    Probe {
        /// Which.
        node: NodeId,
        /// Its last life that is meant: a node that knows of a later one has heard nothing of it.
        life: u64,
    },
    /// These are the dots of my cell of a row: what do I lack, what of it is gone, what have you not seen?
    Row {
        /// Where.
        region: Region,
        /// Encoded row key.
        row: Bytes,
        /// My dots.
        dots: Vec<Dot>,
    },
    /// Several [`Request::Row`]s.
    Rows(Vec<RowQuestion>),
    /// Roots of your regions of these partitions, with a hash of their clocks.
    Roots(Vec<Partition>),
    /// What you know of a region, as of now: the beginning of a sync.
    Snapshot(Region),
    /// Leaf hashes under these branches of a region's tree.
    Leaves {
        /// Where.
        region: Region,
        /// Numbers of branches.
        branches: Vec<u8>,
    },
    /// This is what I have in some key ranges of a region, ascending: what do you have that is not in them?
    Compare {
        /// Where.
        region: Region,
        /// What I have.
        key_ranges: Vec<Described>,
        /// Commands wait for it.
        catch_up: bool,
    },
    /// Which files of this backup are in your data directory?
    BackupCatalog(String),
    /// What lies at this place of one of your files of a backup?
    Backup {
        /// Which backup.
        name: String,
        /// Which file of it, from 0 on.
        number: u32,
        /// Where a frame begins.
        place: FramePosition,
    },
    /// Which of these versions live in these leaves of a region, and where?
    Held {
        /// Where.
        region: Region,
        /// In which leaves.
        leaves: BTreeSet<u16>,
        /// Encoded row key to go on from.
        from: Bytes,
        /// Which versions.
        due: Clock,
    },
    /// Is the region still the one that I began to sync with?
    Incarnation(Region),
    /// Visible keys of a region from a token on.
    Scan {
        /// Where.
        region: Region,
        /// First token.
        from: u64,
        /// About how many.
        count: u32,
        /// Only those that are of this kind.
        of: Option<Kind>,
    },
    /// Tallies of regions.
    Tally(Vec<Region>),
    /// How full are you?
    Fill {
        /// My clients are running out of credit: evict now.
        is_urgent: bool,
    },
    /// Clear these regions, as their coordinator.
    Clear {
        /// Which.
        regions: Vec<Region>,
        /// Until when it may be begun, as your clock shows it.
        until_ms: Option<u64>,
    },
    /// Have you seen this dot; and, if asked for, is it on your disk?
    Has {
        /// Where.
        region: Region,
        /// The dot.
        dot: Dot,
        /// Wait until it is synced.
        synced: bool,
    },
    /// Which keys have changed, from this position of your key log on? Without one: where does the log end?
    KeyLog(Option<u64>),
    /// A message for your subscribers.
    Publish(News),
    /// Which subscriptions does your node have?
    Listening(Listening),
    /// A request for the server of your clients.
    Server(ServerRequest),
    /// About the scripts that you keep, or run.
    Scripts(Notice),
    /// How are you? For an operator who looks at the whole cluster.
    Describe,
    /// A client of mine waits for keys that you coordinate: answer when its turn has come, with the number of the key.
    Await(Awaited),
    /// It waits no more: its number.
    Leave(u64),
    /// The next elements of the long reply of this number.
    Part(u64),
    /// No more of it, or of the loan of this number.
    Enough(u64),
    /// A large request: fetch it from me.
    Lent {
        /// Its encoding.
        loan: Loan,
        /// The region that it is about.
        region: Region,
        /// The keys of its delta; none if it carries a command.
        keys: Option<KeySet>,
    },
    /// These bytes of the loan of this number.
    Read(u64, Range<usize>),
    /// I am busy with something large in these regions, and getting on.
    Progress(Vec<Region>),
    /// In which of these partitions, and under which terms, have you large writes that are not acknowledged yet?
    Writing(Vec<Partition>),
    /// Do a step of an export of mine.
    Feed {
        /// Which export.
        number: u64,
        /// Which step.
        step: FeedStep,
    },
    /// Take in these users.
    Users {
        /// Some of mine, or all.
        records: Vec<UserRecord>,
        /// My digest, if you are to answer with all of yours where your own is another.
        digest: Option<u128>,
    },
}

/// Read leases that an owner has given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leased {
    /// How long they last from when they were given.
    pub ms: u64,
    /// What they are on.
    pub partitions: Vec<Partition>,
}

/// What is answered.
#[derive(Debug, Clone)]
pub enum Response {
    /// The answer to a ping: the same about me.
    Pong {
        /// Digest of the membership.
        digest: Digest,
        /// How it is.
        health: Health,
        /// Its wall time, in milliseconds.
        now_ms: u64,
        /// What it sees.
        outlook: Outlook,
        /// The read leases that it gives, if it was asked for any.
        leased: Option<Leased>,
    },
    /// The members that I know now.
    Members(Membership),
    /// The regions are cleared; these are the [dots](Delta::dot_of_clear) of the clears.
    Cleared(Vec<(Region, Dot)>),
    /// The result of a command, for a peer that reads [outcomes](crate::cluster::OUTCOMES).
    Finished {
        /// As the client is to see it.
        reply: Reply,
        /// For WAIT.
        wrote: Option<(Region, Dot)>,
        /// Whether the command was done.
        outcome: CommandOutcome,
    },
    /// The result of a command for any other peer, or an answer that has the form of a reply.
    Reply {
        /// As the client is to see it.
        reply: Reply,
        /// For WAIT.
        wrote: Option<(Region, Dot)>,
    },
    /// The reply is long: it is kept, and its elements are to be asked for by this number.
    Long {
        /// What they make up.
        shape: ReplyShape,
        /// Its number.
        number: u64,
    },
    /// Several long replies, each under its name: name, what its elements make up, and its number.
    Named(Vec<(Reply, ReplyShape, u64)>),
    /// Elements of a long reply.
    Part {
        /// How many were left, these included.
        left: u64,
        /// One after the other, encoded.
        items: Bytes,
    },
    /// A large answer: fetch its encoding from me.
    Lent(Loan),
    /// The answer to a request about steps.
    Step(Box<StepResponse>),
    /// Keys that have changed.
    KeyLog(KeyLogPage),
    /// Bytes of a loan.
    Bytes(Bytes),
    /// Done, and stored.
    Done,
    /// What became of a batch of changes.
    UpTo(Acknowledgement),
    /// Done, and stored, by a node that counts in no quorum for now; or not answered for that reason.
    NonVoting,
    /// Done, and stored, but a later term is known.
    Deposed(Term),
    /// Done, and stored, but the row has live versions that the delta did not see.
    Conflict,
    /// The latest terms known of these partitions.
    Terms(Vec<(Partition, Term)>),
    /// How many milliseconds ago the node answered; none if it never did.
    Heard(Option<u64>),
    /// Not done, and why.
    Refused(PeerRefusal),
    /// The answer about a row.
    Row(RowAnswer),
    /// An answer for each question. None where that would be large or late: ask it alone.
    Rows(Vec<Option<RowAnswer>>),
    /// What is held of some partitions.
    Roots {
        /// Regions with root and clock hash.
        regions: Vec<(Region, u128, u64)>,
        /// This node counts in quorums: it holds all that it ever acknowledged.
        votes: bool,
    },
    /// A region's state.
    Snapshot(Snapshot),
    /// Leaf hashes, in the order of the branches asked for.
    Leaves(Vec<u128>),
    /// What differs in some key ranges, and where to go on.
    Compared(RangeFindings),
    /// What lives of some versions.
    Held(HeldVersions),
    /// The files of a backup in the node's data directory.
    BackupCatalog(Box<CatalogEntry>),
    /// A frame of a backup, and where the next one begins; none behind the last, and of a file that is not there.
    Backup(Option<(Bytes, FramePosition)>),
    /// A number.
    Number(u64),
    /// Keys with their tokens, and the token to go on from.
    Keys {
        /// Token and key.
        keys: Vec<(u64, Bytes)>,
        /// Where to go on, if there may be more.
        next: Option<u64>,
    },
    /// The cluster's settings as I know them.
    Settings(Vec<SettingRecord>),
    /// Sums of tallies.
    Tally(Tally),
    /// How full I am.
    Fill(FillReport),
    /// What I know of users now.
    Users {
        /// All of them, if they were asked for.
        records: Vec<UserRecord>,
        /// The digest of all.
        digest: u128,
    },
}

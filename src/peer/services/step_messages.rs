//! The requests and responses of [steps](crate::replication::step).

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::base::codec::{DecodeError, Reader, put_bytes};
use crate::base::id::{ActorId, Db, NodeId, Partition, Region, Term};
use crate::base::wire::wire;
use crate::causality::{Cell, Dot};
use crate::commands::core::outcome::CommandOutcome;
use crate::commands::core::session::Quorum;
use crate::model::intent::{DotSource, Fence, Intent, Part};
use crate::peer::codec::messages;
use crate::resp::Reply;

/// How a forwarded command is to run as a step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StepOptions {
    /// It may use keys of any region. The coordinator of its first key runs it.
    pub any_keys: bool,
    /// It may select no other database.
    pub one_database: bool,
    /// Set if its sender will ask for the outcome when no answer comes.
    pub attempt: Option<Attempt>,
}

/// One sending of a forwarded write. See rule 19 (attempts).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    /// Identifies it.
    pub number: u64,
    /// The only term under which it may run.
    pub term: Term,
}

messages! {
    /// A request about steps.
    #[derive(Debug, Clone)]
    pub enum StepRequest: Wire {
        /// To an owner: store an intent.
        1 => Accept { intent: Intent },
        /// To an owner: apply an intent if its step has `committed`, and remove it.
        2 => Conclude { id: Part, committed: bool },
        /// To an owner: grant these terms, then send the fences and intents of their partitions, in one database or in all.
        3 => Gather { db: Option<Db>, claims: Vec<(Partition, Term)> },
        /// To an owner: store fences, and the intents that they keep.
        4 => Fence { fences: Vec<(Region, Fence)>, intents: Vec<Intent> },
        /// To a coordinator: are these parts chosen?
        5 => Judge { parts: Vec<Part> },
        /// To a coordinator: fence a region with a later term than this one.
        6 => Supersede { region: Region, term: Term },
        /// To an owner: which steps include this attempt of a forwarded command?
        7 => Recall { attempt: u64 },
        /// To a coordinator that takes part in the step of this number, which `runner` evaluates.
        8 => Participate { runner: NodeId, step: u64, action: Action },
        /// To a runner: is it still at work on this step?
        9 => IsRunning { step: u64 },
        /// To a coordinator: apply the sloppy parts of a committed step in these regions, and copy them to `quorum`.
        11 => Deliver { intent: Intent, regions: Vec<Region>, quorum: Quorum },
        /// To a node that stores sloppy parts: remove them.
        12 => Delivered { id: Part },
        /// To an owner: does it issue the dots of this actor, and remember all that it has written?
        13 => IsActor { actor: ActorId },
        /// Pass an encoded request on to a node that the sender cannot reach.
        10 => Relay { to: NodeId, request: Bytes },
    }
}

messages! {
    /// What a runner asks of a participant.
    #[derive(Debug, Clone)]
    pub enum Action: Wire {
        /// Join the step: lock the keys of these queries, and answer them. The locks are `shared` if the step cannot write.
        1 => Lock { waits: bool, shared: bool, quorum: Quorum, queries: Vec<Query> },
        /// Join a step that clears these regions, and fence them.
        8 => TakeOver { regions: Vec<Region> },
        /// Wait for a lock on all keys, and name those of these regions that were ever written.
        9 => LockAll { regions: Vec<Region> },
        /// Answer more queries, if their keys are locked for the step or are free.
        2 => Read { queries: Vec<Query> },
        /// Issue so many dots in these regions, and confirm the terms of all others that were read. A step that `grows` needs room.
        3 => Reserve { counts: Vec<(Region, u64)>, grows: bool },
        /// Have the owners accept these intents.
        4 => Prepare { intents: Vec<Intent> },
        /// Apply them, release the locks, reach `quorum`, and serve the clients that wait for the keys of the head rows in `fed`.
        /// If the step's command is `blocking`, its client may be one of them.
        5 => Commit { quorum: Quorum, fed: Vec<Bytes>, blocking: bool },
        /// Confirm the terms of what was read, and release the locks.
        6 => Confirm,
        /// The runner gives up. A participant that has prepared finds the outcome by itself.
        7 => Leave,
    }
}

messages! {
    /// A read of one key's rows.
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Query: Wire {
        /// A row. With a head row come the elements of a small collection.
        1 => Row { row: Bytes },
        /// Up to `limit` rows of `[row, to)`, and about so many `bytes`.
        2 => Range { row: Bytes, to: Bytes, descends: bool, limit: usize, bytes: usize },
        /// The rank of a row.
        3 => Rank { row: Bytes },
        /// The row of the same key and tag that has this rank.
        4 => AtRank { row: Bytes, rank: u64 },
        /// Bytes of the paged value `id` of a head row.
        5 => Pages { row: Bytes, id: u64, start: usize, end: usize },
    }
}

messages! {
    /// A part of the answer to a [`Query`].
    #[derive(Debug, Clone)]
    pub enum Found: Wire {
        /// All rows of `[from, to)`.
        1 => Rows { from: Bytes, to: Bytes, rows: Vec<(Bytes, Arc<Cell>)> },
        /// The correction to the `WATCH` fingerprint of a key.
        2 => DigestOffset { head: Bytes, offset: u128 },
        /// The step is to delete the expired keys that it meets in this region.
        6 => Reapable { region: Region },
        /// Answers [`Query::Rank`].
        3 => Rank { row: Bytes, rank: u64 },
        /// Answers [`Query::AtRank`].
        4 => AtRank { row: Bytes, rank: u64, found: Option<Bytes> },
        /// Answers [`Query::Pages`].
        5 => Pages { id: u64, start: usize, bytes: Bytes },
    }
}

messages! {
    /// What is known of some parts. The verdict on several sets of parts is the greatest of theirs.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum PartState: Wire {
        /// All are chosen.
        1 => Chosen,
        /// One is not decided yet, or its coordinator cannot be reached.
        2 => Open,
        /// One will never be chosen.
        3 => Rejected,
        /// One has been applied, so the step has committed.
        4 => Committed,
    }
}

/// An owner's answer to [`StepRequest::Gather`].
#[derive(Debug, Clone)]
pub struct Gathered {
    /// Whether it counts in quorums.
    pub votes: bool,
    /// Its fences.
    pub fences: Vec<(Region, Fence)>,
    /// Its intents.
    pub intents: Vec<Intent>,
    /// The digests of its rows and clocks after those were read, if one database was asked for.
    pub digests: Vec<(Region, (u128, u64))>,
}

messages! {
    /// The answer to a [`StepRequest`].
    #[derive(Debug, Clone)]
    pub enum StepResponse: Wire {
        /// It is done and stored.
        1 => Done,
        /// It may not have been done, or does not count. Also stands for an answer that never came.
        2 => Declined,
        /// Later terms are known.
        3 => Deposed { terms: Vec<(Partition, Term)> },
        /// Answers [`StepRequest::Gather`].
        4 => Gathered { gathered: Gathered },
        /// Answers [`StepRequest::Judge`].
        5 => Judged { verdict: PartState },
        /// Parts and encoded replies of the steps that include an attempt. None is missing of the last `complete_ms`.
        6 => Recalled {
            committed: Option<(Part, Bytes)>,
            open: Vec<(Vec<Part>, Bytes)>,
            complete_ms: u64,
        },
        /// Another step holds a key.
        7 => Contended,
        /// The step waits for its keys in a queue that moves. It keeps its place if the request is repeated.
        11 => Queued,
        /// What was read, and where the dots of its regions begin.
        8 => Read { regions: Vec<(Region, (Term, DotSource))>, found: Vec<Found> },
        /// The result of a forwarded step that has written to several regions.
        10 => Wrote { reply: Reply, dots: Vec<(Region, Dot)> },
        /// The step ends with this error.
        9 => Failed { outcome: CommandOutcome, reply: Reply },
    }
}

impl StepRequest {
    /// The intents that it carries.
    pub fn intents_mut(&mut self) -> &mut [Intent] {
        match self {
            StepRequest::Accept { intent } | StepRequest::Deliver { intent, .. } => {
                std::slice::from_mut(intent)
            }
            StepRequest::Fence { intents, .. }
            | StepRequest::Participate {
                action: Action::Prepare { intents },
                ..
            } => intents,
            _ => &mut [],
        }
    }
}

impl StepResponse {
    /// A region from which it has rows.
    pub fn region(&self) -> Option<Region> {
        match self {
            StepResponse::Read { regions, .. } => regions.first().map(|(region, _)| *region),
            _ => None,
        }
    }

    /// About how many bytes of rows it has.
    pub fn weight(&self) -> usize {
        match self {
            StepResponse::Wrote { reply, .. } => reply.weight(),
            StepResponse::Read { found, .. } => found.iter().map(Found::weight).sum(),
            _ => 0,
        }
    }
}

impl Query {
    /// A row key that identifies its key.
    pub fn row(&self) -> &Bytes {
        let (Query::Row { row }
        | Query::Range { row, .. }
        | Query::Rank { row }
        | Query::AtRank { row, .. }
        | Query::Pages { row, .. }) = self;
        row
    }
}

impl Found {
    /// About how many bytes it takes.
    pub fn weight(&self) -> usize {
        let of_row = |(row, cell): &(Bytes, Arc<Cell>)| {
            64 + row.len() + cell.texts().map(|text| text.weight()).sum::<usize>()
        };
        match self {
            Found::Rows { rows, .. } => rows.iter().map(of_row).sum(),
            Found::Pages { bytes, .. } => bytes.len(),
            _ => 0,
        }
    }
}

wire!(struct StepOptions { any_keys, one_database, attempt });
wire!(struct Attempt { number, term });
wire!(struct Gathered { votes, fences, intents, digests });

wire!(Reply, |it, out| it.put(out), |reader| Reply::read(reader)?);
wire!(
    CommandOutcome,
    |it, out| out.put_u8(it.number()),
    |reader| { CommandOutcome::of_number(reader.u8()?).ok_or(DecodeError::Unknown("outcome"))? }
);
wire!(
    Arc<Cell>,
    |it, out| {
        let mut stored = BytesMut::new();
        it.put_stored(&mut stored);
        put_bytes(out, &stored);
    },
    |reader| Arc::new(Cell::read_stored(&mut Reader::new(reader.bytes()?))?)
);

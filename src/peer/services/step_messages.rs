//! The requests and responses of [steps](crate::replication::step).

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::parts::{put_quorum, read_quorum};
use crate::base::codec::{DecodeError, Reader, put_bytes};
use crate::base::id::{ActorId, Db, NodeId, Partition, Region, Term};
use crate::base::wire::wire;
use crate::causality::{Cell, Dot};
use crate::commands::core::outcome::CommandOutcome;
use crate::commands::core::session::Quorum;
use crate::model::intent::{DotSource, Fence, Intent, Part};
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

/// A request about steps.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum StepRequest {
    /// To an owner: store an intent.
    Accept { intent: Intent },
    /// To an owner: apply an intent if its step has `committed`, and remove it.
    Conclude { id: Part, committed: bool },
    /// To an owner: grant these terms, then send the fences and intents of their partitions, in one database or in all.
    Gather {
        db: Option<Db>,
        claims: Vec<(Partition, Term)>,
    },
    /// To an owner: store fences, and the intents that they keep.
    Fence {
        fences: Vec<(Region, Fence)>,
        intents: Vec<Intent>,
    },
    /// To a coordinator: are these parts chosen?
    Judge { parts: Vec<Part> },
    /// To a coordinator: fence a region with a later term than this one.
    Supersede { region: Region, term: Term },
    /// To an owner: which steps include this attempt of a forwarded command?
    Recall { attempt: u64 },
    /// To a coordinator that takes part in the step of this number, which `runner` evaluates.
    Participate {
        runner: NodeId,
        step: u64,
        action: Action,
    },
    /// To a runner: is it still at work on this step?
    IsRunning { step: u64 },
    /// To a coordinator: apply the sloppy parts of a committed step in these regions, and copy them to `quorum`.
    Deliver {
        intent: Intent,
        regions: Vec<Region>,
        quorum: Quorum,
    },
    /// To a node that stores sloppy parts: remove them.
    Delivered { id: Part },
    /// To an owner: does it issue the dots of this actor, and remember all that it has written?
    IsActor { actor: ActorId },
    /// Pass an encoded request on to a node that the sender cannot reach.
    Relay { to: NodeId, request: Bytes },
}

/// What a runner asks of a participant.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Action {
    /// Join the step: lock the keys of these queries, and answer them. The locks are `shared` if the step cannot write.
    Lock {
        waits: bool,
        shared: bool,
        quorum: Quorum,
        queries: Vec<Query>,
    },
    /// Join a step that clears these regions, and fence them.
    TakeOver { regions: Vec<Region> },
    /// Wait for a lock on all keys, and name those of these regions that were ever written.
    LockAll { regions: Vec<Region> },
    /// Answer more queries, if their keys are locked for the step or are free.
    Read { queries: Vec<Query> },
    /// Issue so many dots in these regions, and confirm the terms of all others that were read. A step that `grows` needs room.
    Reserve {
        counts: Vec<(Region, u64)>,
        grows: bool,
    },
    /// Have the owners accept these intents.
    Prepare { intents: Vec<Intent> },
    /// Apply them, release the locks, reach `quorum`, and serve the clients that wait for the keys of the head rows in `fed`.
    /// If the step's command is `blocking`, its client may be one of them.
    Commit {
        quorum: Quorum,
        fed: Vec<Bytes>,
        blocking: bool,
    },
    /// Confirm the terms of what was read, and release the locks.
    Confirm,
    /// The runner gives up. A participant that has prepared finds the outcome by itself.
    Leave,
}

/// A read of one key's rows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Query {
    /// A row. With a head row come the elements of a small collection.
    Row { row: Bytes },
    /// Up to `limit` rows of `[row, to)`, and about so many `bytes`.
    Range {
        row: Bytes,
        to: Bytes,
        descends: bool,
        limit: usize,
        bytes: usize,
    },
    /// The rank of a row.
    Rank { row: Bytes },
    /// The row of the same key and tag that has this rank.
    AtRank { row: Bytes, rank: u64 },
    /// Bytes of the paged value `id` of a head row.
    Pages {
        row: Bytes,
        id: u64,
        start: usize,
        end: usize,
    },
}

/// A part of the answer to a [`Query`].
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Found {
    /// All rows of `[from, to)`.
    Rows {
        from: Bytes,
        to: Bytes,
        rows: Vec<(Bytes, Arc<Cell>)>,
    },
    /// The correction to the `WATCH` fingerprint of a key.
    DigestOffset { head: Bytes, offset: u128 },
    /// The step is to delete the expired keys that it meets in this region.
    Reapable { region: Region },
    /// Answers [`Query::Rank`].
    Rank { row: Bytes, rank: u64 },
    /// Answers [`Query::AtRank`].
    AtRank {
        row: Bytes,
        rank: u64,
        found: Option<Bytes>,
    },
    /// Answers [`Query::Pages`].
    Pages { id: u64, start: usize, bytes: Bytes },
}

/// What is known of some parts. The verdict on several sets of parts is the greatest of theirs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartState {
    /// All are chosen.
    Chosen,
    /// One is not decided yet, or its coordinator cannot be reached.
    Open,
    /// One will never be chosen.
    Rejected,
    /// One has been applied, so the step has committed.
    Committed,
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

/// The answer to a [`StepRequest`].
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum StepResponse {
    /// It is done and stored.
    Done,
    /// It may not have been done, or does not count. Also stands for an answer that never came.
    Declined,
    /// Later terms are known.
    Deposed { terms: Vec<(Partition, Term)> },
    /// Answers [`StepRequest::Gather`].
    Gathered { gathered: Gathered },
    /// Answers [`StepRequest::Judge`].
    Judged { verdict: PartState },
    /// Parts and encoded replies of the steps that include an attempt. None is missing of the last `complete_ms`.
    Recalled {
        committed: Option<(Part, Bytes)>,
        open: Vec<(Vec<Part>, Bytes)>,
        complete_ms: u64,
    },
    /// Another step holds a key.
    Contended,
    /// The step waits for its keys in a queue that moves. It keeps its place if the request is repeated.
    Queued,
    /// What was read, and where the dots of its regions begin.
    Read {
        regions: Vec<(Region, (Term, DotSource))>,
        found: Vec<Found>,
    },
    /// The result of a forwarded step that has written to several regions.
    Wrote {
        reply: Reply,
        dots: Vec<(Region, Dot)>,
    },
    /// The step ends with this error.
    Failed {
        outcome: CommandOutcome,
        reply: Reply,
    },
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

wire!(enum StepRequest {
    1 => Accept { intent },
    2 => Conclude { id, committed },
    3 => Gather { db, claims },
    4 => Fence { fences, intents },
    5 => Judge { parts },
    6 => Supersede { region, term },
    7 => Recall { attempt },
    8 => Participate { runner, step, action },
    9 => IsRunning { step },
    10 => Relay { to, request },
    11 => Deliver { intent, regions, quorum },
    12 => Delivered { id },
    13 => IsActor { actor },
});
wire!(enum Action {
    1 => Lock { waits, shared, quorum, queries },
    2 => Read { queries },
    3 => Reserve { counts, grows },
    4 => Prepare { intents },
    5 => Commit { quorum, fed, blocking },
    6 => Confirm {},
    7 => Leave {},
    8 => TakeOver { regions },
    9 => LockAll { regions },
});
wire!(enum Query {
    1 => Row { row },
    2 => Range { row, to, descends, limit, bytes },
    3 => Rank { row },
    4 => AtRank { row, rank },
    5 => Pages { row, id, start, end },
});
wire!(enum Found {
    1 => Rows { from, to, rows },
    2 => DigestOffset { head, offset },
    3 => Rank { row, rank },
    4 => AtRank { row, rank, found },
    5 => Pages { id, start, bytes },
    6 => Reapable { region },
});
wire!(enum PartState {
    1 => Chosen {},
    2 => Open {},
    3 => Rejected {},
    4 => Committed {},
});
wire!(enum StepResponse {
    1 => Done {},
    2 => Declined {},
    3 => Deposed { terms },
    4 => Gathered { gathered },
    5 => Judged { verdict },
    6 => Recalled { committed, open, complete_ms },
    7 => Contended {},
    8 => Read { regions, found },
    9 => Failed { outcome, reply },
    10 => Wrote { reply, dots },
    11 => Queued {},
});
wire!(struct StepOptions { any_keys, one_database, attempt });
wire!(struct Attempt { number, term });
wire!(struct Gathered { votes, fences, intents, digests });
wire!(Quorum, |it, out| put_quorum(*it, out), |reader| {
    read_quorum(reader)?
});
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

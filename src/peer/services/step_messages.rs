//! The requests and responses of steps, which `replication::step` sends and answers.

use std::sync::Arc;

use bytes::Bytes;

use crate::codec::messages;
use redynamo_base::id::{ActorId, Db, NodeId, Partition, Region, Term};
use redynamo_base::wire::wire;
use redynamo_causality::Clock;
use redynamo_causality::{Cell, Dot};
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::{DotSource, Fence, Intent, IntentPart, KeyId};
use redynamo_replica::AppliedWrites;
use redynamo_replica::RegionWatches;
use redynamo_resp::Reply;

/// How a forwarded command is to run as a step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StepOptions {
    /// Whether the command may use keys of any region. The coordinator of its first key runs it.
    pub any_keys: bool,
    /// Whether the command is forbidden to select another database.
    pub one_database: bool,
    /// Set if the sender will query the outcome when no response arrives.
    pub attempt: Option<Attempt>,
}

/// One attempt to forward a write to its coordinator. See rule 19 (attempts).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    pub number: u64,
    /// The only term in which the coordinator may run this write. Once a later term has begun, the sender knows that a delayed
    /// copy of the attempt can no longer start.
    pub term: Term,
}

messages! {
    /// A request of the protocol that commits steps atomically.
    #[derive(Debug, Clone)]
    pub enum StepRequest: Wire {
        /// To an owner: store an intent.
        1 => Accept { intent: Intent },
        /// To an owner: apply an intent if its step has `committed`, and remove it.
        2 => Conclude { id: IntentPart, committed: bool },
        /// To an owner: grant these terms, then return the fences and intents of their partitions, for one database or for all.
        3 => Gather { db: Option<Db>, claims: Vec<(Partition, Term)> },
        /// To an owner: store a new coordinator's decisions on earlier terms (fences), and the intents that survive them.
        4 => Fence { fences: Vec<(Region, Fence)>, intents: Vec<Intent> },
        /// To a coordinator: report whether consensus has chosen these parts of a step.
        5 => Judge { parts: Vec<IntentPart> },
        /// To a coordinator: obtain a term later than `term`, and resolve the region's unfinished writes.
        6 => Supersede { region: Region, term: Term },
        /// To an owner: return the steps that contain the forwarded command with this attempt id, so that the sender can
        /// determine whether the command took effect.
        7 => Recall { attempt: u64 },
        /// To a participating coordinator: perform `action` for a step that the node `runner` evaluates.
        8 => Participate { runner: NodeId, step: u64, action: Action },
        /// To the node that evaluates a step: report whether the step is still running.
        9 => IsRunning { step: u64 },
        /// To a coordinator: apply a committed step's writes in these regions, and replicate them to `quorum`.
        11 => Deliver { intent: Intent, regions: Vec<Region>, quorum: Quorum },
        /// Asks a node to remove the intent that it stores for a sloppy-quorum step, because the step's writes have all been
        /// delivered.
        12 => Delivered { id: IntentPart },
        /// To an owner: report whether `actor` is its current actor id, and it still has every write made under that id.
        13 => IsActor { actor: ActorId },
        /// To an owner: store an intent. `number` counts the sender's intents for this owner, including those that it could not
        /// send. An intent that `is_divisible` needs no sync, because each command of its step lies within one intent.
        14 => AcceptNumbered { intent: Intent, number: u64, is_divisible: bool },
        /// To an owner: sync to disk what it has stored so far, after `delay_ms` at the latest.
        16 => Sync { delay_ms: u64 },
        /// To an owner: note changes to a watched key too. It declines if it has applied writes that the sender had not checked.
        15 => Watch { watches: RegionWatches },
        /// To an owner: return its watches in these regions.
        17 => Watches { regions: Vec<Region> },
        /// To any node: return the keys that its clients watch.
        18 => WatchedKeys,
        /// To a coordinator: run this `.READS` batch if its keys are not locked.
        19 => ReadUnlocked { db: Db, args: Vec<Bytes> },
        /// To a coordinator: answer these queries if their keys are not locked.
        20 => QueryUnlocked { queries: Vec<Query> },
        /// To an owner: which writes of these regions has it applied in full?
        22 => Applied { regions: Vec<Region> },
        /// To an owner that is catching up: send the steps that it has lately applied, and that these clocks lack.
        23 => RecentSteps { clocks: Vec<(Region, Clock)> },
        /// To a participant: confirm that the step cannot commit before `cut` has ended there.
        24 => HoldsBack { runner: NodeId, step: u64, cut: u64 },
        /// Pass an encoded request on to a node that the sender cannot reach.
        10 => Relay { to: NodeId, request: Bytes },
    }
}

messages! {
    /// A request from the node that evaluates a step to a participating coordinator.
    #[derive(Debug, Clone)]
    pub enum Action: Wire {
        /// Join the step: lock the keys of these queries, and return the query results. The locks are `shared` if the step cannot
        /// write. With `waits`, the participant waits for keys that are already locked.
        1 => Lock { waits: bool, shared: bool, quorum: Quorum, queries: Vec<Query> },
        /// Join a step that flushes these regions. The participant first completes its takeover of them, which accepts or rejects
        /// the writes of earlier terms.
        8 => TakeOver { regions: Vec<Region> },
        /// Lock all keys of the receiving coordinator, waiting if necessary, and report which of these regions were ever written
        /// to.
        9 => LockAll { regions: Vec<Region> },
        /// Run further queries, if their keys are locked by this step or are unlocked.
        2 => Read { queries: Vec<Query> },
        /// Reserve `counts` dots in each region that the step writes, and confirm the terms of the regions that it only read. If
        /// the step adds data (`grows`), also check for free space.
        3 => Reserve { counts: Vec<(Region, u64)>, grows: bool },
        /// Replicate these intents to the owners.
        4 => Prepare { intents: Vec<Intent> },
        /// Apply the prepared intents, release the locks, and wait for `quorum`. Then serve the clients blocked on `fed`, the
        /// head rows of the keys that received data. `blocking` is set if the step is itself a blocking command, such as
        /// `BLMOVE`, whose own client may be blocked on those keys.
        5 => Commit { quorum: Quorum, fed: Vec<Bytes>, blocking: bool },
        /// Verify that no later coordinator has taken over the regions that were read, and release the locks. The step has proposed
        /// nothing, so its dots are released too.
        6 => Confirm,
        /// Stop taking part in the step. A participant that has already prepared its intents must find out for itself whether the
        /// step committed.
        7 => Leave,
        /// Like `Lock` if it `is_first`, and otherwise like `Read`. Then, if it can, the participant reserves `counts` dots in these
        /// regions, in place of those that it had reserved there.
        10 => LockAndReserve { is_first: bool, wait: LockWait, shared: bool, quorum: Quorum, queries: Vec<Query>, counts: Vec<(Region, u64)> },
        /// Like `Prepare`, but without a sync, because each command of the step lies within one intent.
        11 => PrepareDivisible { intents: Vec<Intent> },
    }
}

messages! {
    /// How long a participant waits for keys that are locked.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum LockWait: Wire {
        1 => Never,
        /// For a few round trips, since the wait may be part of a deadlock. A step's first request then keeps its place in the queue.
        2 => Briefly,
        /// As long as the lock queue advances. The runner holds no locks at higher nodes, so there is no deadlock.
        3 => InOrder,
    }
}

messages! {
    /// A read of one key's rows.
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Query: Wire {
        /// Reads one row. For the head row of a small collection, the elements are returned too.
        1 => Row { row: Bytes },
        /// Reads the rows in `[row, to)`, up to `limit` rows and approximately `bytes` bytes.
        2 => Range { row: Bytes, to: Bytes, descends: bool, limit: usize, bytes: usize },
        /// Reads a head row like `Row`, and `count` rows at each end of a list, sorted set or stream. No elements are
        /// returned if their digest is `unless`.
        6 => HeadAndEnds { row: Bytes, count: usize, unless: Option<u128> },
        /// Reads the rank of a row in its collection.
        3 => Rank { row: Bytes },
        /// Reads the row at position `rank` in the collection or index that `row` belongs to.
        4 => AtRank { row: Bytes, rank: u64 },
        /// Reads a byte range of the large value `id` that belongs to `row`.
        5 => Pages { row: Bytes, id: u64, start: usize, end: usize },
    }
}

messages! {
    /// One item of the data that a participant returns for a [`Query`].
    #[derive(Debug, Clone)]
    pub enum Found: Wire {
        /// All rows of `[from, to)`.
        1 => Rows { from: Bytes, to: Bytes, rows: Vec<(Bytes, Arc<Cell>)> },
        /// The value to XOR into the digest of the key with head row `head`, with which `WATCH` tells whether it was written.
        2 => DigestOffset { head: Bytes, offset: u128 },
        /// The step should delete the expired keys that it encounters in this region.
        6 => Reapable { region: Region },
        /// The position of `row` in its collection.
        3 => Rank { row: Bytes, rank: u64 },
        /// The result of a lookup by rank: `found` is the row at position `rank` of the collection, or `None` if there is no such
        /// row.
        4 => AtRank { row: Bytes, rank: u64, found: Option<Bytes> },
        /// The bytes of the large value `id`, from offset `start`.
        5 => Pages { id: u64, start: usize, bytes: Bytes },
        /// The `count` dots after the one that the response gives for `region` belong to the step.
        7 => Reserved { region: Region, count: u64 },
        /// A client is blocked on the key with this head row.
        8 => Awaited { head: Bytes },
        /// The step has waited for this key behind another runner. If that goes on, both should pass their tasks to `runner`.
        9 => Contended { key: KeyId, runner: NodeId },
        /// The digest of a key's elements when a query was answered without a lock.
        10 => Digest { head: Bytes, digest: u128 },
        /// An undecided step may yet add to the counters that were read.
        11 => UndecidedSteps,
    }
}

messages! {
    /// Whether consensus has chosen some parts of a step. The state of several parts is the maximum of their individual states,
    /// so the order of the variants matters.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum PartState: Wire {
        /// Each part is stored on a majority of its region's owners, and so is chosen in the consensus sense.
        1 => Chosen,
        /// Some part is undecided, or its coordinator is unreachable.
        2 => Open,
        /// Some part will never be chosen, so the step cannot commit.
        3 => Rejected,
        /// Some part has been applied, so the step has committed.
        4 => Committed,
    }
}

/// The fences and intents that an owner reports to a new coordinator, in response to [`StepRequest::Gather`].
#[derive(Debug, Clone)]
pub struct Gathered {
    /// Whether the owner counts in quorums.
    pub votes: bool,
    pub fences: Vec<(Region, Fence)>,
    pub intents: Vec<Intent>,
    /// The digests of each region's rows and clock, taken after the intents were read. Present only if one database was
    /// requested.
    pub digests: Vec<(Region, (u128, u64))>,
}

messages! {
    #[derive(Debug, Clone)]
    pub enum StepResponse: Wire {
        /// The request was executed, and its changes are stored.
        1 => Done,
        /// The requester must not count this node towards a quorum, and cannot assume that the request was executed. Also used in
        /// place of a response that never arrived.
        2 => Declined,
        /// The requesting coordinator has been replaced: the responder knows these newer terms for its partitions.
        3 => Deposed { terms: Vec<(Partition, Term)> },
        /// The fences and intents that an owner reports to a new coordinator.
        4 => Gathered { gathered: Gathered },
        /// Whether the requested parts of a step are accepted, rejected, undecided or already applied.
        5 => Judged { verdict: PartState },
        /// The committed and the undecided steps that contain a forwarded write, with their encoded replies. The responder's
        /// records are complete for the last `complete_ms` milliseconds.
        6 => Recalled {
            committed: Option<(Vec<(Region, Dot)>, Bytes)>,
            open: Vec<(Vec<IntentPart>, Bytes)>,
            complete_ms: u64,
        },
        /// Another step holds the lock on a requested key.
        7 => Contended,
        /// The step waits in a lock queue that is making progress. It keeps its position if the request is repeated.
        11 => Queued,
        /// The query results, and the term and next dot of each region that was read.
        8 => Read { regions: Vec<(Region, (Term, DotSource))>, found: Vec<Found> },
        /// The result of a forwarded step that has written to several regions.
        10 => Wrote { reply: Reply, dots: Vec<(Region, Dot)> },
        /// An owner's watches.
        12 => Watches { watches: Vec<RegionWatches> },
        /// The keys that a node's clients watch.
        13 => WatchedKeys { keys: Vec<KeyId> },
        /// The replies of reads whose keys no step has locked for writing in the last `micros` microseconds.
        14 => Unchanged { replies: Vec<Reply>, micros: u64 },
        /// Like `Unchanged`, for queries.
        15 => UnchangedRows { found: Vec<Found>, micros: u64 },
        /// The applied writes of each requested region, in order.
        17 => Applied { regions: Vec<AppliedWrites> },
        /// The intents of committed steps.
        18 => RecentSteps { intents: Vec<Intent> },
        /// The step ends with this error.
        9 => Failed { outcome: CommandOutcome, reply: Reply },
    }
}

impl StepRequest {
    /// Returns the intents that the request carries.
    pub fn intents_mut(&mut self) -> &mut [Intent] {
        match self {
            StepRequest::Accept { intent }
            | StepRequest::AcceptNumbered { intent, .. }
            | StepRequest::Deliver { intent, .. } => std::slice::from_mut(intent),
            StepRequest::Fence { intents, .. }
            | StepRequest::Participate {
                action: Action::Prepare { intents } | Action::PrepareDivisible { intents },
                ..
            } => intents,
            _ => &mut [],
        }
    }
}

impl StepResponse {
    /// Returns the first region of a `Read` response.
    pub fn region(&self) -> Option<Region> {
        match self {
            StepResponse::Read { regions, .. } => regions.first().map(|(region, _)| *region),
            _ => None,
        }
    }

    /// Returns the approximate size of the response's data in bytes.
    pub fn approximate_bytes(&self) -> usize {
        match self {
            StepResponse::Unchanged { replies, .. } => replies.iter().map(Reply::weight).sum(),
            StepResponse::Wrote { reply, .. } => reply.weight(),
            StepResponse::Read { found, .. } | StepResponse::UnchangedRows { found, .. } => {
                found.iter().map(Found::approximate_bytes).sum()
            }
            _ => 0,
        }
    }
}

impl Query {
    /// Returns the row key of the query, which identifies the key being read.
    pub fn row(&self) -> &Bytes {
        let (Query::Row { row }
        | Query::Range { row, .. }
        | Query::HeadAndEnds { row, .. }
        | Query::Rank { row }
        | Query::AtRank { row, .. }
        | Query::Pages { row, .. }) = self;
        row
    }
}

impl Found {
    /// Returns the approximate size in bytes.
    pub fn approximate_bytes(&self) -> usize {
        let of_row = |(row, cell): &(Bytes, Arc<Cell>)| {
            64 + row.len()
                + cell
                    .value_data()
                    .map(|text| text.approx_bytes())
                    .sum::<usize>()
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

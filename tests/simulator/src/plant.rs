//! Planted bugs: deliberate defects that test whether the simulator detects errors.
//!
//! All bugs are injected at a node's boundary (messages, disk, startup parameters), so the code under test is unmodified.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::config::{Faults, SimConfig};
use super::loans::forget_bases;
use super::planted_writes::{acknowledgement, change_deltas, deltas_of, is_same_write};
use redynamo_base::id::{ActorId, NodeId, Partition};
use redynamo_base::kind::{Kind, RowTag};
use redynamo_causality::cell::{DotComparison, RowChange};
use redynamo_causality::{Cell, Clock, Payload, Value, Version};
use redynamo_cluster::{Membership, PingReport};
use redynamo_model::score::to_stored_bytes;
use redynamo_model::{Delta, RowKey};
use redynamo_node::{Node, NodeOptions};
use redynamo_peer::env::CallError;
use redynamo_peer::{
    Acknowledgement, ClusterRequest, CommandRequest, DeltaRequest, FetchRequest, Request, Response,
    StepResponse, SyncRequest, TermRequest,
};
use redynamo_replica::{RangeDifferences, SHUTDOWN_MARKER_KEY};
use redynamo_storage::{Batch, Space, SyncPolicy};

macro_rules! plants {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate bug that the simulator should detect.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Plant {
            $($(#[$doc])* $name,)*
        }

        impl Plant {
            pub const ALL: &[Plant] = &[$(Plant::$name,)*];
        }
    };
}

plants! {
    /// Planted bug: a delta omits the versions that it replaced.
    SupersededForgotten,
    /// Planted bug: a delta is acknowledged and not applied.
    AcknowledgedUnapplied,
    /// Planted bug: a write to a peer that does not reply counts as acknowledged.
    SilenceIsConsent,
    /// Planted bug: a write that a peer refuses counts as acknowledged.
    RefusalIsConsent,
    /// Planted bug: one peer's acknowledgement counts for two.
    CountedTwice,
    /// Planted bug: a stand-in counts towards a quorum although the client requested a strict one.
    StandInCountsAsOwner,
    /// Planted bug: a forwarded command runs twice.
    ForwardedTwice,
    /// Planted bug: a forwarded command with an unknown outcome is reported as unsent, so it is retried.
    RetriedBlindly,
    /// Planted bug: a deposed coordinator receives success instead of a rejection.
    DeposedNotReceived,
    /// Planted bug: a conditional write that conflicts with an unseen version is reported as successful.
    ConflictNotReceived,
    /// Planted bug: every claim of a coordinator term is granted.
    ClaimsGrantedBlindly,
    /// Planted bug: coordinator terms are not persisted across restarts.
    TermsForgotten,
    /// Planted bug: a replica always replies to a read that it has no newer versions.
    RowsUnasked,
    /// Planted bug: a replica's reply to a read omits deletions.
    RowsWithoutDeletions,
    /// Planted bug: read repair keeps the latest version and drops its siblings.
    RepairByTime,
    /// Planted bug: anti-entropy merges the peer's clock before it has fetched the rows.
    ClockBeforeRows,
    /// Planted bug: anti-entropy takes the peer's clock from after the Merkle tree comparison, so writes made in between count as
    /// seen without being fetched.
    ClockAfterTrees,
    /// Planted bug: anti-entropy ignores the peer's clock, so the peer's deletions do not propagate.
    SyncIgnoresDeletions,
    /// Planted bug: Merkle trees always compare as equal.
    TreesAlwaysEqual,
    /// Planted bug: rows received in anti-entropy lack their latest version.
    SyncedRowsStale,
    /// Planted bug: anti-entropy skips the last row of each response.
    PagesCutShort,
    /// Planted bug: anti-entropy skips the last of the differing key ranges.
    KeyRangesSkipped,
    /// Planted bug: a database flush also deletes later writes.
    ClearReachesTooFar,
    /// Planted bug: a database flush is acknowledged but not applied.
    ClearNotReceived,
    /// Planted bug: an owner acknowledges a request to pull data from a stand-in without pulling it.
    PulledInWordOnly,
    /// Planted bug: a replica applies a patch to zeros instead of to the previous value.
    PatchOverNothing,
    /// Planted bug: the disk stores the row of a patched value but drops its changed sectors.
    SectorsUnwritten,
    /// Planted bug: in a multi-part transfer, every part is read from offset 0.
    PartsMisplaced,
    /// Planted bug: a stand-in stores a hint but not the written rows.
    HintWithoutRows,
    /// Planted bug: after handoff, a stand-in deletes its rows but keeps the clock that covers them.
    RowsForgottenWithoutClock,
    /// Planted bug: the disk reports a successful sync without syncing.
    DiskLies,
    /// Planted bug: a storage batch is written without one of its rows.
    BatchTorn,
    /// Planted bug: clock updates are not persisted with the rows.
    NotesForgotten,
    /// Planted bug: a restarted node resets its version counter to the initial value without consulting its peers.
    DotsReused,
    /// Planted bug: a node that restarts with a wiped disk acts as a new node, without noticing that it has lost data.
    WipeUnnoticed,
    /// Planted bug: a node does not detect that its machine rebooted.
    BootUnnoticed,
    /// Planted bug: a node that has lost data counts in quorums.
    AmnesiaIgnored,
    /// Planted bug: a score increment is replicated as the resulting absolute score.
    ScoresSentAsValues,
    /// Planted bug: the score index of sorted sets is not written to disk.
    PlacesForgotten,
    /// Planted bug: expiry times of hash fields are not replicated.
    DeadlinesNotSent,
    /// Planted bug: `WAIT` counts replicas that lack the write.
    WaitBelievesAll,
    /// Planted bug: a page of a scan misses a key.
    ScansCutShort,
    /// Planted bug: partitions switch owners before the new owners have copied them.
    HeldInWordOnly,
    /// Planted bug: a layout change advances on behalf of members that have not received the new layout.
    LayoutNotReceived,
    /// Planted bug: during an ownership change, writes need no quorum of the new owners.
    NewOwnersSkipped,
    /// Planted bug: an old owner deletes a partition as soon as the layout change starts.
    FormerOwnersForget,
    /// Planted bug: a removed node is treated as a member and is not notified of its removal.
    RemovedNodeAccepted,
    /// Planted bug: every database gets the highest replication factor but keeps its own R and W, so its quorums may not overlap.
    OneNForAll,
    /// Planted bug: anti-entropy skips every database whose replication factor is lower than another database's.
    FewerOwnersUncompared,
    /// Planted bug: a node that coordinates a region without owning it receives empty replies to its reads.
    ProxyUnanswered,
    /// Planted bug: anti-entropy treats all rows that did not fit in the first response as equal.
    PagesTakenForAll,
    /// Planted bug: the values of two rows in an anti-entropy response are swapped.
    RowsMisplaced,
    /// Planted bug: forwarded commands have no deadline.
    CommandsWithoutEnd,
    /// Planted bug: a coordinator deletes expired keys based on its own copy, without consulting the other replicas.
    ReapedUnasked,
    /// Planted bug: nodes do not learn which peers other nodes can reach.
    OwnEyesOnly,
    /// Planted bug: no data is copied when a layout change only reorders a partition's owners.
    OrderAloneUnpulled,
    /// Planted bug: a drained node keeps its weight of 0 when it rejoins.
    JoinKeepsWeight,
    /// Planted bug: the network delay of a reply is counted as clock skew.
    DelayTakenForSkew,
    /// Planted bug: each row of a collection is found by scanning from the first row, so reading or recounting takes quadratic
    /// time.
    RowsSoughtFromTheFirst,
    /// Planted bug: a replica acknowledges a batch of deltas without applying it.
    BatchUnapplied,
    /// Planted bug: a read lease lasts longer for its holder than for the owner that gave it.
    LeaseTooLong,
    /// Planted bug: a paused node's clock stops, so it considers expired leases valid when it resumes.
    PauseUnnoticed,
    /// Planted bug: read leases survive a layout change and never expire.
    LeaseKeptOverLayouts,
    /// Planted bug: the handshake accepts any node at a member's address as that member.
    AddressTakenForMember,
}

impl Plant {
    /// Applies the planted bug to a request in transit.
    pub fn on_request(self, request: &mut Request) {
        match (self, request) {
            (Plant::SupersededForgotten, request) => change_deltas(request, |delta| {
                let changes = delta.rows.iter_mut();
                changes.for_each(|(_, change)| change.superseded.clear());
            }),
            (Plant::ScoresSentAsValues, request) => change_deltas(request, |delta| {
                let versions = delta.rows.iter_mut().flat_map(|(_, it)| &mut it.new);
                versions.for_each(send_as_value);
            }),
            (Plant::PatchOverNothing, request) => change_deltas(request, forget_bases),
            (Plant::PartsMisplaced, Request::Fetch(FetchRequest::Read(_, range))) => {
                *range = 0..range.len()
            }
            (Plant::DeadlinesNotSent, request) => change_deltas(request, |delta| {
                let rows = delta.rows.iter_mut();
                let fields = rows.filter(|(row, _)| is_of(row, Kind::Hash.tag()));
                fields.flat_map(|(_, it)| &mut it.new).for_each(forget_end);
            }),
            (Plant::HeldInWordOnly, Request::Cluster(ClusterRequest::Members(members))) => {
                let left = members.unswitched_partitions();
                for id in members.layout_participants().incarnations.into_keys() {
                    members.add_copied_partitions(id, &left);
                }
            }
            (Plant::OrderAloneUnpulled, Request::Cluster(ClusterRequest::Members(members))) => {
                let (settled, latest) = (members.active_layout(), members.latest_layout());
                let same = |at: &Partition| {
                    let stays = |owner| latest.owners(*at).contains(owner);
                    settled.owners(*at).len() == latest.owners(*at).len()
                        && settled.owners(*at).iter().all(stays)
                };
                let left: Vec<Partition> = members
                    .unswitched_partitions()
                    .into_iter()
                    .filter(same)
                    .collect();
                for id in members.layout_participants().incarnations.into_keys() {
                    members.add_copied_partitions(id, &left);
                }
            }
            (Plant::LayoutNotReceived, Request::Cluster(ClusterRequest::Members(members))) => {
                for id in members.layout_participants().incarnations.into_keys() {
                    members.advance_layout_change(id, true);
                }
            }
            (
                Plant::CommandsWithoutEnd,
                Request::Command(
                    CommandRequest::Execute { until_ms, .. }
                    | CommandRequest::Batch { until_ms, .. }
                    | CommandRequest::Clear { until_ms, .. },
                ),
            ) => {
                *until_ms = None;
            }
            (
                Plant::OwnEyesOnly,
                Request::Cluster(ClusterRequest::Ping {
                    outlook: Some(outlook),
                    ..
                }),
            ) => miss_everybody(outlook),
            (Plant::KeyRangesSkipped, Request::Sync(SyncRequest::Compare { key_ranges, .. })) => {
                drop(key_ranges.pop())
            }
            (Plant::ClearReachesTooFar, request) => change_deltas(request, |delta| {
                if let Some(clear) = &mut delta.clear {
                    let actors: Vec<_> = clear.iter().map(|(actor, _)| actor).collect();
                    actors.into_iter().for_each(|it| reach_too_far(clear, it));
                }
            }),
            _ => {}
        }
    }

    /// Returns the faulty response that replaces the real one from `node`, if any. `chance` is a random number below 100.
    pub fn answer(self, node: &Arc<Node>, request: &Request, chance: u64) -> Option<Response> {
        match (self, request) {
            (Plant::AcknowledgedUnapplied, _) if chance < 25 => acknowledgement(request),
            (Plant::ClearNotReceived, _) => acknowledgement(request)
                .filter(|_| deltas_of(request).iter().any(|it| it.clear.is_some())),
            (Plant::BatchUnapplied, Request::Delta(DeltaRequest::Changes(batch)))
                if chance < 25 =>
            {
                let count = batch.changes().count() as u32;
                let exceptions = Vec::new();
                Some(Response::UpTo(Acknowledgement { count, exceptions }))
            }
            (Plant::PulledInWordOnly, Request::Sync(SyncRequest::Pull(_))) => Some(Response::Done),
            (Plant::ClaimsGrantedBlindly, Request::Term(TermRequest::Claim(claims))) => {
                Some(Response::Terms(claims.clone()))
            }
            (Plant::RowsUnasked, Request::Sync(SyncRequest::Row { .. })) => {
                Some(Response::Row(DotComparison::default()))
            }
            (Plant::AmnesiaIgnored, Request::Sync(SyncRequest::Row { region, row, dots })) => node
                .replica()
                .anti_entropy()
                .compare_dots(*region, row, dots)
                .ok()
                .map(Response::Row),
            (Plant::WaitBelievesAll, Request::Delta(DeltaRequest::Has { .. })) => {
                Some(Response::Done)
            }
            (Plant::NewOwnersSkipped, _) => {
                let view = node.executor.view().load();
                let is_new =
                    |it: &Delta| view.is_joint_owner(it.region) && !view.owns_region(it.region);
                acknowledgement(request).filter(|_| deltas_of(request).iter().any(is_new))
            }
            (Plant::FormerOwnersForget, Request::Cluster(ClusterRequest::Members(_))) => {
                forget_what_moves(node);
                None
            }
            (Plant::LayoutNotReceived, Request::Cluster(ClusterRequest::Members(theirs)))
                if chance < 90 =>
            {
                node.members.merge_membership(&Membership {
                    layouts: node.membership().layouts,
                    ..theirs.clone()
                });
                Some(Response::Members(node.membership()))
            }
            _ => None,
        }
    }

    /// Returns the node that appears to have sent a request: `from`, unless the planted bug falsifies the sender.
    pub(crate) fn asker(self, node: &Arc<Node>, from: NodeId) -> NodeId {
        let members = node.membership();
        let is_reached = self != Plant::RemovedNodeAccepted
            || members.current_members().any(|member| member.id == from);
        let other = members
            .current_members()
            .map(|member| member.id)
            .find(|id| *id != node.me);
        if is_reached {
            from
        } else {
            other.unwrap_or(from)
        }
    }

    /// Applies the planted bug to a response in transit from `answerer` to `asker`.
    pub fn on_response(
        self,
        asked: &Request,
        asker: &Arc<Node>,
        answerer: Option<&Arc<Node>>,
        response: &mut Response,
    ) {
        match (self, asked, response) {
            (Plant::DeposedNotReceived, _, it @ Response::Deposed(_))
            | (Plant::ConflictNotReceived, _, it @ Response::Conflict) => *it = Response::Done,
            (Plant::RefusalIsConsent, _, it @ Response::Refused(_))
            | (Plant::AmnesiaIgnored, _, it @ Response::NonVoting) => {
                if let Some(done) = acknowledgement(asked) {
                    *it = done;
                }
            }
            (Plant::RefusalIsConsent | Plant::AmnesiaIgnored, _, Response::Step(step)) => {
                match &mut **step {
                    StepResponse::Gathered { gathered } if self == Plant::AmnesiaIgnored => {
                        gathered.votes = true
                    }
                    it @ StepResponse::Declined if acknowledgement(asked).is_some() => {
                        *it = StepResponse::Done
                    }
                    _ => {}
                }
            }
            (Plant::DeposedNotReceived, _, Response::Step(step)) => {
                if let StepResponse::Deposed { .. } = **step {
                    **step = StepResponse::Done;
                }
            }
            (Plant::AmnesiaIgnored, _, Response::Pong { health, .. }) => health.votes = true,
            (Plant::RemovedNodeAccepted, _, Response::Members(theirs)) => {
                drop(
                    asker
                        .own_member()
                        .map(|own| theirs.members.insert(own.id, own)),
                );
            }
            (Plant::LayoutNotReceived, _, Response::Members(theirs)) => {
                theirs.layouts = asker.membership().layouts
            }
            (Plant::SyncIgnoresDeletions, _, Response::Snapshot(snapshot)) => {
                snapshot.clock = Clock::new()
            }
            (
                Plant::ClockBeforeRows,
                Request::Sync(SyncRequest::Snapshot(region)),
                Response::Snapshot(snapshot),
            ) => {
                let own = asker.replica().anti_entropy().region_incarnation(*region);
                // Ignore errors: the deliberate bug then merely has no effect on this message.
                let _ = asker.replica().anti_entropy().merge_peer_clock(
                    *region,
                    snapshot,
                    own,
                    snapshot.incarnation,
                );
            }
            (
                Plant::ClockAfterTrees,
                Request::Sync(SyncRequest::Snapshot(region)),
                Response::Snapshot(snapshot),
            ) => {
                if let Some(Ok((later, _))) =
                    answerer.map(|node| node.replica().anti_entropy().snapshot(*region))
                {
                    snapshot.clock = later.clock;
                }
            }
            (
                Plant::TreesAlwaysEqual,
                Request::Sync(SyncRequest::Snapshot(region)),
                Response::Snapshot(snapshot),
            ) => {
                snapshot.branches = asker.replica().anti_entropy().branch_hashes(*region);
            }
            (Plant::FewerOwnersUncompared, _, Response::Roots { regions, .. }) => {
                let view = asker.executor.view().load();
                regions.retain(|(at, ..)| {
                    view.ring.owner_count(*at) == view.ring.owners(at.partition).len()
                });
            }
            (
                Plant::ProxyUnanswered,
                Request::Sync(SyncRequest::Row { region, .. }),
                Response::Row(answer),
            ) if asker
                .executor
                .view()
                .load()
                .owns_partition_but_not_region(*region) =>
            {
                *answer = DotComparison::default();
            }
            (Plant::RepairByTime, _, Response::Row(answer)) => keep_latest(answer),
            (Plant::RowsWithoutDeletions, _, Response::Row(answer)) => {
                answer.change.superseded.clear()
            }
            (Plant::SyncedRowsStale, _, Response::Compared(RangeDifferences { rows, .. })) => {
                rows.iter_mut().for_each(|(_, cell)| forget_latest(cell))
            }
            (Plant::PagesCutShort, _, Response::Compared(RangeDifferences { rows, .. })) => {
                drop(rows.pop())
            }
            (Plant::PagesTakenForAll, _, Response::Compared(found)) => found.reached = None,
            (Plant::RowsMisplaced, _, Response::Compared(RangeDifferences { rows, .. })) => {
                if let [.., (_, one), (_, other)] = &mut rows[..] {
                    std::mem::swap(one, other);
                }
            }
            (Plant::DelayTakenForSkew, _, Response::Pong { now_ms, .. }) => {
                *now_ms -= asker.executor.env().now_ms().saturating_sub(*now_ms);
            }
            (Plant::OwnEyesOnly, _, Response::Pong { outlook, .. }) => miss_everybody(outlook),
            (Plant::LeaseTooLong, _, Response::Pong { leased, .. }) => {
                leased.iter_mut().for_each(|it| it.ms *= 16)
            }
            (Plant::ScansCutShort, _, Response::Keys { keys, .. }) => drop(keys.pop()),
            _ => {}
        }
    }

    /// Returns the result that a caller receives for an unanswered request.
    pub(crate) fn silence(self, asked: &Request) -> Result<Response, CallError> {
        match (self, asked) {
            (Plant::SilenceIsConsent, _) => acknowledgement(asked).ok_or(CallError::NoAnswer),
            (
                Plant::RetriedBlindly,
                Request::Command(
                    CommandRequest::Execute { .. }
                    | CommandRequest::Batch { .. }
                    | CommandRequest::Clear { .. },
                ),
            ) => Err(CallError::NotSent),
            _ => Err(CallError::NoAnswer),
        }
    }

    /// Returns whether the bug makes the caller stop waiting for the response early.
    pub(crate) fn is_impatient(self, request: &Request) -> bool {
        self == Plant::SilenceIsConsent && acknowledgement(request).is_some()
    }

    /// Whether runs of `config` can expose this bug.
    pub fn shows_in(self, config: &SimConfig) -> bool {
        let Faults {
            wipes,
            rollbacks,
            power_cuts,
            crashes,
            cuts,
            ambushes,
            sick_disks,
            ..
        } = config.faults;
        let forgets = config.forgets();
        let strict = config.all_strict();
        let sloppy = config.strict_clients == 0;
        let stands_in = config.nodes > config.owners();
        let first_has_fewer = config
            .second
            .is_some_and(|second| second.replicas > config.replicas);
        match self {
            Plant::FewerOwnersUncompared | Plant::ProxyUnanswered | Plant::OrderAloneUnpulled
                if config.second.is_none() =>
            {
                false
            }
            Plant::OneNForAll => {
                first_has_fewer && config.quorums_meet() && strict && cuts + ambushes > 0
            }
            Plant::FewerOwnersUncompared => cuts + ambushes > 0,
            Plant::ProxyUnanswered => first_has_fewer && strict && crashes + ambushes > 0,
            Plant::OrderAloneUnpulled => {
                config.operators.count > 0 && strict && cuts + ambushes > 0
            }
            Plant::PulledInWordOnly => {
                stands_in && !strict && ambushes > 0 && config.hint_limit == 0
            }
            Plant::PatchOverNothing | Plant::SectorsUnwritten | Plant::PartsMisplaced => {
                config.has_large_values() && config.replicas > 1
            }
            Plant::HintWithoutRows | Plant::RowsForgottenWithoutClock => {
                stands_in && sloppy && crashes + cuts > 0
            }
            // These bugs make a new owner miss data. They show when there is a single owner, because no other replica can then
            // supply that data.
            Plant::HeldInWordOnly | Plant::LayoutNotReceived | Plant::NewOwnersSkipped
                if config.owners() == 1 =>
            {
                config.operators.count > 0 && strict
            }
            Plant::PagesTakenForAll | Plant::RowsMisplaced => !config.old.is_empty(),
            Plant::RowsSoughtFromTheFirst => !config.old.is_empty(),
            Plant::ReapedUnasked => !config.old.is_empty() && cuts + ambushes > 0,
            Plant::JoinKeepsWeight => config.operators.count > 0 && ambushes > 0,
            Plant::CommandsWithoutEnd => cuts + config.faults.pauses > 0,
            Plant::RemovedNodeAccepted => {
                config.operators.count > 0 && config.may_forget() > 0 && cuts + ambushes > 0
            }
            // These bugs alter unfenced writes and their quorum reads.
            Plant::BatchUnapplied
            | Plant::ConflictNotReceived
            | Plant::ClaimsGrantedBlindly
            | Plant::RowsUnasked
            | Plant::RowsWithoutDeletions
            | Plant::RepairByTime => {
                !config.writes_meet() && config.quorums_meet() && strict && cuts + ambushes > 0
            }
            _ if !config.shows_much() => false,
            Plant::LeaseTooLong | Plant::PauseUnnoticed | Plant::LeaseKeptOverLayouts
                if !strict =>
            {
                false
            }
            Plant::LeaseTooLong => cuts + ambushes + config.faults.pauses > 0,
            Plant::PauseUnnoticed => config.faults.pauses > 0,
            Plant::LeaseKeptOverLayouts => config.operators.count > 0 && cuts + ambushes > 0,
            Plant::HeldInWordOnly
            | Plant::LayoutNotReceived
            | Plant::NewOwnersSkipped
            | Plant::FormerOwnersForget => {
                config.operators.count > 0 && strict && cuts + ambushes > 0
            }
            Plant::WipeUnnoticed => forgets && wipes && strict && ambushes > 0,
            Plant::DotsReused => forgets && rollbacks,
            Plant::BootUnnoticed => {
                forgets && power_cuts && strict && ambushes > 0 && config.sync == SyncPolicy::No
            }
            Plant::AmnesiaIgnored => forgets && strict && ambushes > 0,
            Plant::DiskLies => power_cuts && crashes > 0 && config.sync == SyncPolicy::Always,
            Plant::StandInCountsAsOwner => stands_in && strict && cuts + ambushes > 0,
            Plant::ClearReachesTooFar => config.flushes,
            Plant::ClearNotReceived => config.flushes && strict && ambushes > 0,
            Plant::RefusalIsConsent => strict && sick_disks && ambushes > 0,
            // Counting a peer's acknowledgement twice is harmful only if W > 2. Otherwise the coordinator and that peer are a
            // true quorum.
            Plant::CountedTwice => config.write_quorum() > 2 && strict && cuts + ambushes > 0,
            Plant::SupersededForgotten
            | Plant::AcknowledgedUnapplied
            | Plant::SilenceIsConsent
            | Plant::DeposedNotReceived
            | Plant::TermsForgotten
            | Plant::ClockAfterTrees => strict && ambushes > 0,
            Plant::AddressTakenForMember => config.faults.moves,
            _ => true,
        }
    }

    /// Returns whether the bug needs large values to take effect.
    pub(crate) fn is_about_large_values(self) -> bool {
        matches!(
            self,
            Plant::PatchOverNothing | Plant::SectorsUnwritten | Plant::PartsMisplaced
        )
    }

    /// Returns whether the bug alters the requests of unfenced writes and quorum reads, which are otherwise batched or left out.
    pub fn needs_single_messages(self) -> bool {
        matches!(
            self,
            Plant::ConflictNotReceived
                | Plant::ClaimsGrantedBlindly
                | Plant::RowsUnasked
                | Plant::RowsWithoutDeletions
                | Plant::RepairByTime
                | Plant::ProxyUnanswered
        )
    }

    /// Returns whether only collection commands can expose the bug.
    pub fn is_about_collections(self) -> bool {
        matches!(
            self,
            Plant::ScoresSentAsValues | Plant::PlacesForgotten | Plant::DeadlinesNotSent
        )
    }

    /// Returns whether the planted bug counts the acknowledgement of request `one` a second time, for request `other`.
    pub(crate) fn confuses(self, one: &Request, other: &Request) -> bool {
        self == Plant::CountedTwice && is_same_write(one, other)
    }

    /// Applies the planted bug to a batch before it is written. `chance` is a random number.
    pub(crate) fn on_batch(self, batch: &mut Batch, chance: u64) {
        let hints = batch
            .iter()
            .any(|change| change.space == Space::Hints && change.value.is_some());
        let forgets = batch
            .iter()
            .any(|change| change.space == Space::Data && change.value.is_none());
        match self {
            Plant::BatchTorn if chance.is_multiple_of(20) => {
                if let Some(at) = batch.iter().position(|change| change.space == Space::Data) {
                    batch.remove(at);
                }
            }
            Plant::PlacesForgotten => {
                batch.retain(|change| {
                    change.space != Space::Data || !is_of(&change.key, RowTag::ZSET_INDEX)
                });
            }
            Plant::NotesForgotten => batch.retain(|change| !is_note(change.space, &change.key)),
            Plant::TermsForgotten => batch.retain(|change| !is_term(change.space, &change.key)),
            Plant::SectorsUnwritten => {
                batch.retain(|change| change.space != Space::Pages || change.key.last() == Some(&0))
            }
            Plant::HintWithoutRows if hints => batch.retain(|change| change.space != Space::Data),
            Plant::RowsForgottenWithoutClock if forgets => {
                batch.retain(|change| change.space != Space::Clocks)
            }
            _ => {}
        }
    }
}

/// Implements [`Plant::ReapedUnasked`]: deletes expired keys without consulting other replicas.
pub(crate) async fn reap_unasked(node: Arc<Node>) {
    let executor = &node.executor;
    let replica = node.replica();
    loop {
        sleep(Duration::from_millis(100)).await;
        let NodeOptions {
            max_skew,
            peer_timeout,
            ..
        } = *node.options();
        let now = executor
            .env()
            .now_ms()
            .saturating_sub((max_skew + peer_timeout).as_millis() as u64);
        let view = executor.view().load_full();
        for region in replica
            .regions()
            .filter(|region| view.coordinator(region.partition) == Some(node.me))
        {
            for expired in replica
                .reclaimer()
                .expired_keys(region, now, 100)
                .unwrap_or_default()
            {
                let _ = executor.reaper().reap_key(region, now, |draft| {
                    draft.delete_expired(&expired.key, |_| false)
                });
            }
        }
    }
}

fn miss_everybody(outlook: &mut PingReport) {
    outlook.misses = (0..32).map(|at| NodeId(0x1000 + at)).collect();
}

/// Returns the contents of a `MARK` file with the clean-shutdown flag set, so that a crashed node wrongly trusts its stored
/// clocks. The flag follows a format byte and three 8-byte fields.
pub(crate) fn forget_counting(mark: &[u8]) -> Bytes {
    const CLEAN: usize = 1 + 8 + 8 + 8;
    let mut mark = mark.to_vec();
    mark.iter_mut()
        .skip(CLEAN)
        .take(1)
        .for_each(|clean| *clean = 1);
    mark.into()
}

/// If `key` is that of the row which proves a clean shutdown, returns a forged value for it. The value must equal the dot counter
/// limit in the `MARK` file: the 8 bytes after the format byte and the actor id.
pub(crate) fn end_of(space: Space, key: &[u8], mark: &Bytes) -> Option<Bytes> {
    ((space, key) == (Space::Node, SHUTDOWN_MARKER_KEY))
        .then(|| mark.iter().copied().skip(1 + 8).take(8).collect())
}

/// Returns whether a row belongs to the log of clock updates rather than to a clock checkpoint.
fn is_note(space: Space, key: &Bytes) -> bool {
    space == Space::Clocks && key.len() == 9
}

fn is_of(row: &Bytes, tag: RowTag) -> bool {
    RowKey::tag_and_element(row).is_some_and(|(of, _)| of == tag)
}

fn forget_end(version: &mut Version) {
    match &mut version.payload {
        Payload::Value(value) => value.deadline = None,
        Payload::Expiry(expiry) => expiry.deadline = None,
        Payload::Share(_) | Payload::CounterTombstone(_) | Payload::RangeTombstone(_) => {}
    }
}

fn send_as_value(version: &mut Version) {
    if let Payload::Share(share) = version.payload
        && let Some(reached) = share.score()
    {
        version.payload = Payload::Value(Value::without_expiry(to_stored_bytes(f64::from_bits(
            reached.score,
        ))));
    }
}

/// Deletes the regions that the pending layout assigns to other nodes.
fn forget_what_moves(node: &Arc<Node>) {
    let members = node.membership();
    let Some(change) = members.layouts.change_in_progress() else {
        return;
    };
    for region in node
        .replica()
        .reclaimer()
        .unowned_regions(|region| change.next.owners_of(region).contains(&node.me))
    {
        // Ignore errors: the deliberate bug then merely has no effect on this region.
        let _ = node.replica().reclaimer().drop_region_if_unchanged(
            region,
            node.replica()
                .reclaimer()
                .merkle_root_and_clock_hash(region),
            || false,
        );
    }
}

fn is_term(space: Space, key: &Bytes) -> bool {
    space == Space::Node && key.starts_with(b"term")
}

fn reach_too_far(clear: &mut Clock, actor: ActorId) {
    let last = clear.highest_counter(actor);
    clear.add_interval(actor, last + 1, last + 1_000);
}

fn keep_latest(answer: &mut DotComparison) {
    let RowChange { new, superseded } = &mut answer.change;
    if let Some(latest) = new.iter().map(|version| (version.stamp, version.dot)).max() {
        superseded.extend(
            new.iter()
                .map(|version| version.dot)
                .filter(|dot| *dot != latest.1),
        );
        new.retain(|version| version.dot == latest.1);
    }
}

fn forget_latest(cell: &mut Cell) {
    if let Some(latest) = cell
        .versions()
        .iter()
        .map(|version| (version.stamp, version.dot))
        .max()
    {
        cell.retain(|version| version.dot != latest.1);
    }
}

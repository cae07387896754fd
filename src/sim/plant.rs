//! Planted bugs: deliberate defects that test whether the simulator detects errors.
//!
//! All bugs are injected at a node's boundary (messages, disk, startup parameters), so the code under test is the unmodified
//! production code.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::config::{Faults, SimConfig};
use super::loans::forget_bases;
use crate::base::id::{ActorId, NodeId, Partition};
use crate::base::kind::{Kind, Tag};
use crate::causality::cell::{RowAnswer, RowChange};
use crate::causality::{Cell, Clock, CounterShare, Payload, Value, Version};
use crate::cluster::{Membership, Outlook};
use crate::env::CallError;
use crate::model::score::to_value;
use crate::model::{Delta, RowKey};
use crate::node::{Node, NodeOptions};
use crate::peer::{
    Acknowledgement, ClusterRequest, CommandRequest, DeltaRequest, FetchRequest, Request, Response,
    SyncRequest, TermRequest,
};
use crate::replica::{LAST_KEY, RangeFindings};
use crate::storage::{Batch, Space, SyncPolicy};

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
    /// A delta omits the versions that it replaced.
    SupersededForgotten,
    /// A delta is acknowledged and not applied.
    AcknowledgedUnapplied,
    /// A write to a peer that does not reply counts as acknowledged.
    SilenceIsConsent,
    /// A write that a peer refuses counts as acknowledged.
    RefusalIsConsent,
    /// One peer's acknowledgement counts for two.
    CountedTwice,
    /// A stand-in counts towards a quorum although the client requested a strict one.
    StandInCountsAsOwner,
    /// A forwarded command runs twice.
    ForwardedTwice,
    /// A forwarded command with an unknown outcome is reported as unsent, so it is retried.
    RetriedBlindly,
    /// A deposed coordinator receives success instead of a rejection.
    DeposedNotReceived,
    /// A conditional write that conflicts with an unseen version is reported as successful.
    ConflictNotReceived,
    /// Every claim of a coordinator term is granted.
    ClaimsGrantedBlindly,
    /// Coordinator terms are not persisted across restarts.
    TermsForgotten,
    /// A replica always replies to a read that it has no newer versions.
    RowsUnasked,
    /// A replica's reply to a read omits deletions.
    RowsWithoutDeletions,
    /// Read repair keeps the latest version and drops its siblings.
    RepairByTime,
    /// Anti-entropy merges the peer's clock before it has fetched the rows.
    ClockBeforeRows,
    /// Anti-entropy uses a peer's clock that is newer than the compared Merkle trees.
    ClockAfterTrees,
    /// Anti-entropy ignores the peer's clock, so the peer's deletions do not propagate.
    SyncIgnoresDeletions,
    /// Merkle trees always compare as equal.
    TreesAlwaysEqual,
    /// Anti-entropy receives rows that are older than the clock that it started with.
    SyncedRowsStale,
    /// Anti-entropy skips the last row of each page.
    PagesCutShort,
    /// Anti-entropy skips the last of the differing key ranges.
    KeyRangesSkipped,
    /// A database flush also covers future writes.
    ClearReachesTooFar,
    /// A database flush is acknowledged but not applied.
    ClearNotReceived,
    /// An owner acknowledges a request to pull data from a stand-in without pulling it.
    PulledInWordOnly,
    /// A replica writes a patch over zeros instead of over its base.
    PatchOverNothing,
    /// The disk stores the row of a patched value but drops its changed sectors.
    SectorsUnwritten,
    /// In a multi-part transfer, every part is read from offset 0.
    PartsMisplaced,
    /// A stand-in stores a hint but not the written rows.
    HintWithoutRows,
    /// After handoff, a stand-in deletes its rows but keeps the clock that covers them.
    RowsForgottenWithoutClock,
    /// The disk reports a successful sync without syncing.
    DiskLies,
    /// A batch loses a row.
    BatchTorn,
    /// Clock updates are not persisted with the rows.
    NotesForgotten,
    /// A restarted node resets its version counter to the initial value without consulting its peers.
    DotsReused,
    /// A node that restarts with a wiped disk considers itself new.
    WipeUnnoticed,
    /// A node does not detect that its machine rebooted.
    BootUnnoticed,
    /// A node that has lost data counts in quorums.
    AmnesiaIgnored,
    /// A score increment is replicated as the resulting absolute score.
    ScoresSentAsValues,
    /// The score index of sorted sets is not written to disk.
    PlacesForgotten,
    /// Expiry times of hash fields are not replicated.
    DeadlinesNotSent,
    /// `WAIT` counts replicas that lack the write.
    WaitBelievesAll,
    /// A page of a scan misses a key.
    ScansCutShort,
    /// Partitions switch owners before the new owners have copied them.
    HeldInWordOnly,
    /// Members are assumed to use a layout that they have not received.
    LayoutNotReceived,
    /// During an ownership change, writes need no quorum of the new owners.
    NewOwnersSkipped,
    /// An old owner deletes a partition as soon as the layout change starts.
    FormerOwnersForget,
    /// A removed node is treated as a member and is not notified of its removal.
    RemovedNodeAccepted,
    /// All databases use the highest replication factor, regardless of their quorum sizes.
    OneNForAll,
    /// Anti-entropy skips databases that have fewer owners than their partition.
    FewerOwnersUncompared,
    /// A node that coordinates a region without owning it receives empty replies to its reads.
    ProxyUnanswered,
    /// Anti-entropy treats all rows beyond the first page as equal.
    PagesTakenForAll,
    /// The values of two rows in an anti-entropy page are swapped.
    RowsMisplaced,
    /// Forwarded commands have no deadline.
    CommandsWithoutEnd,
    /// A coordinator deletes expired keys based on its own copy, without consulting the other replicas.
    ReapedUnasked,
    /// Nodes do not learn which peers other nodes can reach.
    OwnEyesOnly,
    /// No data is copied when a layout change only reorders a partition's owners.
    OrderAloneUnpulled,
    /// Both ends of a broken link act as coordinator, and conflicts between their writes go undetected.
    TwoCoordinators,
    /// A drained node keeps its weight of 0 when it rejoins.
    JoinKeepsWeight,
    /// The network delay of a reply is counted as clock skew.
    DelayTakenForSkew,
    /// Each row of a collection is found by scanning from the first row, so reading or recounting takes quadratic time.
    RowsSoughtFromTheFirst,
    /// A batch is acknowledged and not applied.
    BatchUnapplied,
    /// A read lease lasts longer for its holder than for the owner that gave it.
    LeaseTooLong,
    /// A paused node's clock stops, so it considers expired leases valid when it resumes.
    PauseUnnoticed,
    /// Read leases survive a layout change and never expire.
    LeaseKeptOverLayouts,
    /// The handshake assumes that the node at a member's address is that member.
    AddressTakenForMember,
}

impl Plant {
    /// Applies the planted bug to a request in transit.
    pub fn on_request(self, request: &mut Request) {
        match (self, request) {
            (
                Plant::SupersededForgotten,
                Request::Delta(
                    DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
                ),
            ) => {
                delta
                    .rows
                    .iter_mut()
                    .for_each(|(_, change)| change.superseded.clear());
            }
            (
                Plant::ScoresSentAsValues,
                Request::Delta(
                    DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
                ),
            ) => {
                delta
                    .rows
                    .iter_mut()
                    .flat_map(|(_, change)| &mut change.new)
                    .for_each(send_as_value);
            }
            (Plant::PatchOverNothing, Request::Delta(DeltaRequest::Apply { delta, .. })) => {
                forget_bases(delta)
            }
            (Plant::PartsMisplaced, Request::Fetch(FetchRequest::Read(_, range))) => {
                *range = 0..range.len()
            }
            (
                Plant::DeadlinesNotSent,
                Request::Delta(
                    DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
                ),
            ) => {
                let fields = delta
                    .rows
                    .iter_mut()
                    .filter(|(row, _)| is_of(row, Kind::Hash.tag()));
                fields
                    .flat_map(|(_, change)| &mut change.new)
                    .for_each(forget_end);
            }
            (Plant::HeldInWordOnly, Request::Cluster(ClusterRequest::Members(members))) => {
                let left = members.left();
                for id in members.taking_part().incarnations.into_keys() {
                    members.hold(id, &left);
                }
            }
            (Plant::OrderAloneUnpulled, Request::Cluster(ClusterRequest::Members(members))) => {
                let (settled, latest) = (members.settled(), members.latest());
                let same = |at: &Partition| {
                    let stays = |owner| latest.owners(*at).contains(owner);
                    settled.owners(*at).len() == latest.owners(*at).len()
                        && settled.owners(*at).iter().all(stays)
                };
                let left: Vec<Partition> = members.left().into_iter().filter(same).collect();
                for id in members.taking_part().incarnations.into_keys() {
                    members.hold(id, &left);
                }
            }
            (Plant::LayoutNotReceived, Request::Cluster(ClusterRequest::Members(members))) => {
                for id in members.taking_part().incarnations.into_keys() {
                    members.advance(id, true);
                }
            }
            (
                Plant::CommandsWithoutEnd,
                Request::Command(
                    CommandRequest::Execute { until_ms, .. }
                    | CommandRequest::Clear { until_ms, .. },
                ),
            ) => {
                *until_ms = None;
            }
            (Plant::TwoCoordinators, Request::Delta(DeltaRequest::Apply { exact, .. })) => {
                *exact = false
            }
            (
                Plant::OwnEyesOnly | Plant::TwoCoordinators,
                Request::Cluster(ClusterRequest::Ping {
                    outlook: Some(outlook),
                    ..
                }),
            ) => miss_everybody(outlook),
            (Plant::KeyRangesSkipped, Request::Sync(SyncRequest::Compare { key_ranges, .. })) => {
                drop(key_ranges.pop())
            }
            (
                Plant::ClearReachesTooFar,
                Request::Delta(DeltaRequest::Apply {
                    delta:
                        Delta {
                            clear: Some(clear), ..
                        },
                    ..
                }),
            ) => {
                let actors: Vec<_> = clear.iter().map(|(actor, _)| actor).collect();
                actors
                    .into_iter()
                    .for_each(|actor| reach_too_far(clear, actor));
            }
            _ => {}
        }
    }

    /// Returns the faulty response that replaces the real one from `node`, if any. `chance` is a random number below 100.
    pub fn answer(self, node: &Arc<Node>, request: &Request, chance: u64) -> Option<Response> {
        match (self, request) {
            (
                Plant::AcknowledgedUnapplied,
                Request::Delta(DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. }),
            ) if chance < 25 => Some(Response::Done),
            (
                Plant::ClearNotReceived,
                Request::Delta(
                    DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
                ),
            ) => delta.clear.is_some().then_some(Response::Done),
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
                Some(Response::Row(RowAnswer::default()))
            }
            (Plant::AmnesiaIgnored, Request::Sync(SyncRequest::Row { region, row, dots })) => node
                .replica()
                .anti_entropy()
                .answer(*region, row, dots)
                .ok()
                .map(Response::Row),
            (Plant::WaitBelievesAll, Request::Delta(DeltaRequest::Has { .. })) => {
                Some(Response::Done)
            }
            (Plant::NewOwnersSkipped, Request::Delta(DeltaRequest::Apply { delta, .. })) => {
                let view = node.coordinator.view().load();
                let at = delta.region;
                (view.holds(at) && !view.owns_region(at)).then_some(Response::Done)
            }
            (Plant::FormerOwnersForget, Request::Cluster(ClusterRequest::Members(_))) => {
                forget_what_moves(node);
                None
            }
            (Plant::LayoutNotReceived, Request::Cluster(ClusterRequest::Members(theirs)))
                if chance < 90 =>
            {
                node.members.learn(&Membership {
                    layouts: node.membership().layouts,
                    ..theirs.clone()
                });
                Some(Response::Members(node.membership()))
            }
            _ => None,
        }
    }

    /// Returns the sender to which `node` attributes a request from `from`.
    pub(crate) fn asker(self, node: &Arc<Node>, from: NodeId) -> NodeId {
        let members = node.membership();
        let is_reached =
            self != Plant::RemovedNodeAccepted || members.present().any(|member| member.id == from);
        let other = members
            .present()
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
            (
                Plant::RefusalIsConsent,
                Request::Delta(DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. }),
                it @ Response::Refused(_),
            )
            | (Plant::DeposedNotReceived, _, it @ Response::Deposed(_))
            | (Plant::ConflictNotReceived, _, it @ Response::Conflict)
            | (
                Plant::AmnesiaIgnored,
                Request::Delta(DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. }),
                it @ Response::NonVoting,
            ) => {
                *it = Response::Done;
            }
            (Plant::AmnesiaIgnored, _, Response::Pong { health, .. }) => health.votes = true,
            (Plant::RemovedNodeAccepted, _, Response::Members(theirs)) => {
                drop(asker.member().map(|own| theirs.members.insert(own.id, own)));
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
                let own = asker.replica().anti_entropy().incarnation(*region);
                // If it fails the bug has no effect, this once.
                let _ = asker.replica().anti_entropy().join(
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
                snapshot.branches = asker.replica().anti_entropy().branches(*region);
            }
            (Plant::FewerOwnersUncompared, _, Response::Roots { regions, .. }) => {
                let view = asker.coordinator.view().load();
                regions.retain(|(at, ..)| {
                    view.ring.owner_count(*at) == view.ring.owners(at.partition).len()
                });
            }
            (
                Plant::ProxyUnanswered,
                Request::Sync(SyncRequest::Row { region, .. }),
                Response::Row(answer),
            ) if asker.coordinator.view().load().is_proxy(*region) => {
                *answer = RowAnswer::default();
            }
            (Plant::RepairByTime, _, Response::Row(answer)) => keep_latest(answer),
            (Plant::RowsWithoutDeletions, _, Response::Row(answer)) => {
                answer.change.superseded.clear()
            }
            (Plant::SyncedRowsStale, _, Response::Compared(RangeFindings { rows, .. })) => {
                rows.iter_mut().for_each(|(_, cell)| forget_latest(cell))
            }
            (Plant::PagesCutShort, _, Response::Compared(RangeFindings { rows, .. })) => {
                drop(rows.pop())
            }
            (Plant::PagesTakenForAll, _, Response::Compared(found)) => found.reached = None,
            (Plant::RowsMisplaced, _, Response::Compared(RangeFindings { rows, .. })) => {
                if let [.., (_, one), (_, other)] = &mut rows[..] {
                    std::mem::swap(one, other);
                }
            }
            (Plant::DelayTakenForSkew, _, Response::Pong { now_ms, .. }) => {
                *now_ms -= asker.coordinator.env().now_ms().saturating_sub(*now_ms);
            }
            (Plant::OwnEyesOnly | Plant::TwoCoordinators, _, Response::Pong { outlook, .. }) => {
                miss_everybody(outlook)
            }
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
            (
                Plant::SilenceIsConsent,
                Request::Delta(DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. }),
            ) => Ok(Response::Done),
            (
                Plant::RetriedBlindly,
                Request::Command(CommandRequest::Execute { .. } | CommandRequest::Clear { .. }),
            ) => Err(CallError::NotSent),
            _ => Err(CallError::NoAnswer),
        }
    }

    /// Returns whether the bug makes the caller stop waiting for the response early.
    pub(crate) fn is_impatient(self, request: &Request) -> bool {
        self == Plant::SilenceIsConsent
            && matches!(
                request,
                Request::Delta(DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. })
            )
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
            // With a single owner, no other replica can supply the data that the new owner missed.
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
            _ if !config.shows_much() => false,
            _ if self.is_about_streams_or_leases() && !strict => false,
            Plant::BatchUnapplied => ambushes > 0,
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
            // Double counting matters only if W > 2: the coordinator and one peer already make two.
            Plant::CountedTwice => config.write_quorum() > 2 && strict && cuts + ambushes > 0,
            Plant::SupersededForgotten
            | Plant::AcknowledgedUnapplied
            | Plant::SilenceIsConsent
            | Plant::DeposedNotReceived
            | Plant::ConflictNotReceived
            | Plant::ClaimsGrantedBlindly
            | Plant::TermsForgotten
            | Plant::RowsUnasked
            | Plant::RowsWithoutDeletions
            | Plant::ClockAfterTrees => strict && ambushes > 0,
            Plant::TwoCoordinators => strict && config.contended && cuts + ambushes > 0,
            Plant::RepairByTime => strict,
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

    /// Returns whether the bug needs batched replication or read leases to take effect.
    pub fn is_about_streams_or_leases(self) -> bool {
        matches!(
            self,
            Plant::BatchUnapplied
                | Plant::LeaseTooLong
                | Plant::PauseUnnoticed
                | Plant::LeaseKeptOverLayouts
        )
    }

    /// Returns whether only collection commands can expose the bug.
    pub fn is_about_collections(self) -> bool {
        matches!(
            self,
            Plant::ScoresSentAsValues | Plant::PlacesForgotten | Plant::DeadlinesNotSent
        )
    }

    /// Returns whether the bug treats the response to `one` as a response to `other` too.
    pub(crate) fn confuses(self, one: &Request, other: &Request) -> bool {
        match (self, one, other) {
            (
                Plant::CountedTwice,
                Request::Delta(DeltaRequest::Apply { delta: one, .. }),
                Request::Delta(DeltaRequest::Apply { delta: other, .. }),
            ) => one == other,
            _ => false,
        }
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
                    change.space != Space::Data || !is_of(&change.key, Tag::ZSET_INDEX)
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
    let coordinator = &node.coordinator;
    let replica = node.replica();
    loop {
        sleep(Duration::from_millis(100)).await;
        let NodeOptions {
            max_skew,
            peer_timeout,
            ..
        } = *node.options();
        let now = coordinator
            .env()
            .now_ms()
            .saturating_sub((max_skew + peer_timeout).as_millis() as u64);
        let view = coordinator.view().load_full();
        for region in replica
            .regions()
            .filter(|region| view.coordinator(region.partition) == Some(node.me))
        {
            for expired in replica
                .reclaimer()
                .expired(region, now, 100)
                .unwrap_or_default()
            {
                let _ = coordinator
                    .reaper()
                    .reap_key(region, now, |draft| draft.reap(&expired.key, |_| false));
            }
        }
    }
}

fn miss_everybody(outlook: &mut Outlook) {
    outlook.misses = (0..32).map(|at| NodeId(0x1000 + at)).collect();
}

/// Sets the `MARK` file's clean-shutdown flag, so that the node trusts its stored clocks. The flag follows the format, actor,
/// ceiling and floor fields.
pub(crate) fn forget_counting(mark: &[u8]) -> Bytes {
    const CLEAN: usize = 1 + 8 + 8 + 8;
    let mut mark = mark.to_vec();
    mark.iter_mut()
        .skip(CLEAN)
        .take(1)
        .for_each(|clean| *clean = 1);
    mark.into()
}

/// Fakes the last row that a clean shutdown writes. Its value is the `MARK` file's counter ceiling, which follows the format and
/// actor fields.
pub(crate) fn end_of(space: Space, key: &[u8], mark: &Bytes) -> Option<Bytes> {
    ((space, key) == (Space::Node, LAST_KEY))
        .then(|| mark.iter().copied().skip(1 + 8).take(8).collect())
}

/// Returns whether a row belongs to the log of clock updates rather than to a clock checkpoint.
fn is_note(space: Space, key: &Bytes) -> bool {
    space == Space::Clocks && key.len() == 9
}

fn is_of(row: &Bytes, tag: Tag) -> bool {
    RowKey::split(row).is_some_and(|(of, _)| of == tag)
}

fn forget_end(version: &mut Version) {
    match &mut version.payload {
        Payload::Value(value) => value.deadline = None,
        Payload::Expiry(expiry) => expiry.deadline = None,
        Payload::Share(_) | Payload::CounterTombstone(_) | Payload::RangeTombstone(_) => {}
    }
}

fn send_as_value(version: &mut Version) {
    if let Payload::Share(CounterShare {
        reached: Some(reached),
        ..
    }) = version.payload
    {
        version.payload = Payload::Value(Value::plain(to_value(f64::from_bits(reached.score))));
    }
}

/// Deletes the regions that the pending layout assigns to other nodes.
fn forget_what_moves(node: &Arc<Node>) {
    let members = node.membership();
    let Some(change) = members.layouts.change() else {
        return;
    };
    for region in node
        .replica()
        .reclaimer()
        .regions_outside(|region| change.next.owners_of(region).contains(&node.me))
    {
        // If it fails the bug has no effect, this once.
        let _ = node.replica().reclaimer().forget_region(
            region,
            node.replica().reclaimer().digest(region),
            || false,
        );
    }
}

fn is_term(space: Space, key: &Bytes) -> bool {
    space == Space::Node && key.starts_with(b"term")
}

fn reach_too_far(clear: &mut Clock, actor: ActorId) {
    let last = clear.highest(actor);
    clear.add_interval(actor, last + 1, last + 1_000);
}

fn keep_latest(answer: &mut RowAnswer) {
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

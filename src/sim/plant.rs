//! Planted bugs: what the simulator must catch, to be worth believing when it catches nothing.
//!
//! All of them are planted where nodes meet their world (messages on their way, what a disk does, with what a node is
//! started), so that the code under test carries no switch and is the code that ships.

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
        /// A bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Plant {
            $($(#[$doc])* $name,)*
        }

        impl Plant {
            /// All of them.
            pub const ALL: &[Plant] = &[$(Plant::$name,)*];
        }
    };
}

plants! {
    /// A delta does not say what it replaced.
    SupersededForgotten,
    /// A delta is acknowledged and not applied.
    AcknowledgedUnapplied,
    /// A peer that does not answer counts as one that has it.
    SilenceIsConsent,
    /// A peer that refuses counts as one that has it.
    RefusalIsConsent,
    /// One peer's acknowledgement counts for two.
    CountedTwice,
    /// A stand-in counts as the owner it sits for, although a client said that only owners count.
    StandInCountsAsOwner,
    /// A forwarded command runs twice.
    ForwardedTwice,
    /// A forwarded command of which nothing is known is said not to have been sent, so that it is sent again.
    RetriedBlindly,
    /// A deposed coordinator is told that all is well.
    DeposedUnheard,
    /// A conditional change that had not seen everything is told that all is well.
    ConflictUnheard,
    /// Whatever term is claimed is granted.
    ClaimsGrantedBlindly,
    /// Terms do not outlive a restart.
    TermsForgotten,
    /// A replica that is asked about a row says that it has nothing to add.
    RowsUnasked,
    /// What is gone is not said of a row.
    RowsWithoutDeletions,
    /// Read repair keeps the latest version and drops its siblings.
    RepairByTime,
    /// A sync takes over the peer's clock before it has the rows.
    ClockBeforeRows,
    /// A sync takes the peer's clock as it is later than the trees.
    ClockAfterTrees,
    /// A sync learns nothing of what the peer has seen, so that what was deleted there stays here.
    SyncIgnoresDeletions,
    /// Every tree looks like every other.
    TreesAlwaysEqual,
    /// A sync gets rows that are older than the clock it began with.
    SyncedRowsStale,
    /// A sync misses the last row of each page.
    PagesCutShort,
    /// Of the key ranges that differ, the last is never asked about.
    KeyRangesSkipped,
    /// A clear names changes that are yet to come.
    ClearReachesTooFar,
    /// A clear is acknowledged and not applied.
    ClearUnheard,
    /// An owner that is to pull from a stand-in says that it has and has not.
    PulledInWordOnly,
    /// A replica writes a patch over zeros instead of over its base.
    PatchOverNothing,
    /// A disk takes the row of a patched value without its new sectors.
    SectorsUnwritten,
    /// Each part of a loan is read from its beginning.
    PartsMisplaced,
    /// A stand-in keeps a hint and not the rows.
    HintWithoutRows,
    /// A stand-in forgets the rows it gave back, and keeps the clock that says it has seen them.
    RowsForgottenWithoutClock,
    /// A disk says that it has synced and has not.
    DiskLies,
    /// A batch loses a row.
    BatchTorn,
    /// What clocks gained is not stored with the rows.
    NotesForgotten,
    /// A node that starts again counts from where its first life began, and asks nobody.
    DotsReused,
    /// A node that comes back with nothing takes itself for new.
    WipeUnnoticed,
    /// A node does not notice that its machine went down.
    BootUnnoticed,
    /// A node that has forgotten something counts in quorums.
    AmnesiaIgnored,
    /// An increment of a score is told as what the score has come to.
    ScoresToldAsValues,
    /// Members of sorted sets are not stored where their scores say.
    PlacesForgotten,
    /// Others are not told when fields of hashes end.
    EndsUntold,
    /// WAIT counts replicas that do not have it.
    WaitBelievesAll,
    /// A page of a scan misses a key.
    ScansCutShort,
    /// Partitions change hands before their new owners have pulled them.
    HeldInWordOnly,
    /// Members are taken to act by a layout that they have not heard of.
    LayoutUnheard,
    /// While owners change a write needs no quorum of the new ones.
    NewOwnersUntold,
    /// A node that is to give up a partition forgets it at once.
    FormerOwnersForget,
    /// A removed node is treated as a member, and is not told of its removal.
    RemovedHeard,
    /// All databases have as many owners as the one that has most, whatever their quorums are sized for.
    OneNForAll,
    /// Only those regions of a partition are compared that all of its owners own.
    FewerOwnersUncompared,
    /// A node that coordinates a region without owning it is not told of its rows.
    ProxyUnanswered,
    /// What a page of a comparison did not come to is taken for equal.
    PagesTakenForAll,
    /// Of two rows of a page each gets what the other one has.
    RowsMisplaced,
    /// A forwarded command may be begun whenever it arrives.
    CommandsWithoutEnd,
    /// A coordinator deletes what has expired by its own rows, without hearing the others.
    ReapedUnasked,
    /// Nodes do not hear which peers the others reach.
    OwnEyesOnly,
    /// Owners of a partition that only change places are taken to hold all that is to be theirs.
    OrderAloneUnpulled,
    /// Both ends of a broken link coordinate, and neither learns what the other has built on.
    TwoCoordinators,
    /// A drained node joins with the weight that it has.
    JoinKeepsWeight,
    /// The time that an answer has waited counts as an error of its sender's clock.
    DelayTakenForSkew,
    /// Each row of a collection is sought from the first one, so that reading or recounting it costs the square of its size.
    RowsSoughtFromTheFirst,
    /// A batch is acknowledged and not applied.
    BatchUnapplied,
    /// A read lease lasts longer for its holder than for the owner that gave it.
    LeaseTooLong,
    /// The clock of a paused node stands still, so that it takes its leases for good when it goes on.
    PauseUnnoticed,
    /// Leases are not given up at a change of layout, and last for good.
    LeaseKeptOverLayouts,
    /// A welcome names the member that was dialled, whichever node sends it.
    AddressTakenForMember,
}

impl Plant {
    /// What becomes of a request on its way.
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
                Plant::ScoresToldAsValues,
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
                Plant::EndsUntold,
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
            (Plant::LayoutUnheard, Request::Cluster(ClusterRequest::Members(members))) => {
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

    /// What `node` answers in place of what it would. `chance` is a number below 100.
    pub fn answer(self, node: &Arc<Node>, request: &Request, chance: u64) -> Option<Response> {
        match (self, request) {
            (
                Plant::AcknowledgedUnapplied,
                Request::Delta(DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. }),
            ) if chance < 25 => Some(Response::Done),
            (
                Plant::ClearUnheard,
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
            (Plant::NewOwnersUntold, Request::Delta(DeltaRequest::Apply { delta, .. })) => {
                let view = node.coordinator.view.load();
                let at = delta.region;
                (view.holds(at) && !view.owns_region(at)).then_some(Response::Done)
            }
            (Plant::FormerOwnersForget, Request::Cluster(ClusterRequest::Members(_))) => {
                forget_what_moves(node);
                None
            }
            (Plant::LayoutUnheard, Request::Cluster(ClusterRequest::Members(theirs)))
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

    /// The peer that `node` takes a request of `from` to come from.
    pub fn asker(self, node: &Arc<Node>, from: NodeId) -> NodeId {
        let members = node.membership();
        let is_reached =
            self != Plant::RemovedHeard || members.present().any(|member| member.id == from);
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

    /// What becomes of a response to what `asker` asked of `answerer`.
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
            | (Plant::DeposedUnheard, _, it @ Response::Deposed(_))
            | (Plant::ConflictUnheard, _, it @ Response::Conflict)
            | (
                Plant::AmnesiaIgnored,
                Request::Delta(DeltaRequest::Apply { .. } | DeltaRequest::Keep { .. }),
                it @ Response::NonVoting,
            ) => {
                *it = Response::Done;
            }
            (Plant::AmnesiaIgnored, _, Response::Pong { health, .. }) => health.votes = true,
            (Plant::RemovedHeard, _, Response::Members(theirs)) => {
                drop(asker.member().map(|own| theirs.members.insert(own.id, own)));
            }
            (Plant::LayoutUnheard, _, Response::Members(theirs)) => {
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
                let view = asker.coordinator.view.load();
                regions.retain(|(at, ..)| {
                    view.ring.owner_count(*at) == view.ring.owners(at.partition).len()
                });
            }
            (
                Plant::ProxyUnanswered,
                Request::Sync(SyncRequest::Row { region, .. }),
                Response::Row(answer),
            ) if asker.coordinator.view.load().is_proxy(*region) => {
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
                *now_ms -= asker.coordinator.env.now_ms().saturating_sub(*now_ms);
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

    /// The result that a caller gets for an unanswered request.
    pub fn silence(self, asked: &Request) -> Result<Response, CallError> {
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

    /// Whether an answer is not waited for.
    pub fn is_impatient(self, request: &Request) -> bool {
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
            // With one owner a partition goes from one node to another, and nobody else has what the new one lacks.
            Plant::HeldInWordOnly | Plant::LayoutUnheard | Plant::NewOwnersUntold
                if config.owners() == 1 =>
            {
                config.operators.count > 0 && strict
            }
            Plant::PagesTakenForAll | Plant::RowsMisplaced => !config.old.is_empty(),
            Plant::RowsSoughtFromTheFirst => !config.old.is_empty(),
            Plant::ReapedUnasked => !config.old.is_empty() && cuts + ambushes > 0,
            Plant::JoinKeepsWeight => config.operators.count > 0 && ambushes > 0,
            Plant::CommandsWithoutEnd => cuts + config.faults.pauses > 0,
            Plant::RemovedHeard => {
                config.operators.count > 0 && config.may_forget() > 0 && cuts + ambushes > 0
            }
            _ if !config.shows_much() => false,
            _ if self.is_about_streams_or_leases() && !strict => false,
            Plant::BatchUnapplied => ambushes > 0,
            Plant::LeaseTooLong => cuts + ambushes + config.faults.pauses > 0,
            Plant::PauseUnnoticed => config.faults.pauses > 0,
            Plant::LeaseKeptOverLayouts => config.operators.count > 0 && cuts + ambushes > 0,
            Plant::HeldInWordOnly
            | Plant::LayoutUnheard
            | Plant::NewOwnersUntold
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
            Plant::ClearUnheard => config.flushes && strict && ambushes > 0,
            Plant::RefusalIsConsent => strict && sick_disks && ambushes > 0,
            // A coordinator and one other are two.
            Plant::CountedTwice => config.write_quorum() > 2 && strict && cuts + ambushes > 0,
            Plant::SupersededForgotten
            | Plant::AcknowledgedUnapplied
            | Plant::SilenceIsConsent
            | Plant::DeposedUnheard
            | Plant::ConflictUnheard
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

    /// Whether it needs values that are paged.
    pub fn is_about_large_values(self) -> bool {
        matches!(
            self,
            Plant::PatchOverNothing | Plant::SectorsUnwritten | Plant::PartsMisplaced
        )
    }

    /// Whether it needs changes that travel in batches, or read leases.
    pub fn is_about_streams_or_leases(self) -> bool {
        matches!(
            self,
            Plant::BatchUnapplied
                | Plant::LeaseTooLong
                | Plant::PauseUnnoticed
                | Plant::LeaseKeptOverLayouts
        )
    }

    /// Whether only clients that use collections can notice it.
    pub fn is_about_collections(self) -> bool {
        matches!(
            self,
            Plant::ScoresToldAsValues | Plant::PlacesForgotten | Plant::EndsUntold
        )
    }

    /// Whether the answer to one request is taken for the answer to another of the same node as well.
    pub fn confuses(self, one: &Request, other: &Request) -> bool {
        match (self, one, other) {
            (
                Plant::CountedTwice,
                Request::Delta(DeltaRequest::Apply { delta: one, .. }),
                Request::Delta(DeltaRequest::Apply { delta: other, .. }),
            ) => one == other,
            _ => false,
        }
    }

    /// What of a batch reaches the disk. `chance` is a random number.
    pub fn on_batch(self, batch: &mut Batch, chance: u64) {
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

/// What a node does by itself under [`Plant::ReapedUnasked`].
pub async fn reap_unasked(node: Arc<Node>) {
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
            .env
            .now_ms()
            .saturating_sub((max_skew + peer_timeout).as_millis() as u64);
        let view = coordinator.view.load_full();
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

/// A mark that says that its node stopped in order, so that its stored clocks are all it ever counted: after format,
/// actor, ceiling and floor.
pub fn forget_counting(mark: &[u8]) -> Bytes {
    const CLEAN: usize = 1 + 8 + 8 + 8;
    let mut mark = mark.to_vec();
    mark.iter_mut()
        .skip(CLEAN)
        .take(1)
        .for_each(|clean| *clean = 1);
    mark.into()
}

/// The row that a node that stopped in order would have written last: the mark's ceiling, after
/// format and actor.
pub fn end_of(space: Space, key: &[u8], mark: &Bytes) -> Option<Bytes> {
    ((space, key) == (Space::Node, LAST_KEY))
        .then(|| mark.iter().copied().skip(1 + 8).take(8).collect())
}

/// Whether a row is one of the log of notes; records of whole clocks begin with another letter.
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

/// Forgets what the layout on its way gives to others.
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

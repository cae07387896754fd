//! An unfenced write: evaluate under a term, commit here, tell the other replica slots, answer at W. It serves where a write
//! cannot be a [step](super::step), and on a single node.
//!
//! ```text
//! authoritative ────────▶ evaluate ─▶ tell ─▶ W have it ─▶ reply
//! not ─▶ claim ─▶ hear ──────┘          │
//!                    ▲                  └─▶ deposed, or a conflict: see `resolve`
//!                    └──────────────────────────┘
//! ```
//!
//! A command that changed nothing, or failed on what it found, is answered by [`unchanged`].
//!
//! Right after the view has changed, a write that finds too few replicas waits for the next view, a quarter of
//! `peer-timeout-ms` at most. At other times it is refused at once.

mod change;
pub(super) mod fan_out;
mod resolve;
pub(super) mod strict;
pub mod term;
mod unchanged;
mod write_error;

use std::fmt::Display;
use std::sync::Arc;

use tokio::time::{Duration, Instant, sleep, timeout_at};

use self::fan_out::{FanOut, FanOutResult, Nodes, Under};
use self::term::GrantedTerm;
pub use self::write_error::WriteError;
use super::load::Entered;
use super::pubsub::events::Noted;
use super::quorum::Need;
use super::read::Asking;
use super::repair::sync::CatchUpError;
use super::route::Onwards;
use super::scripts::script;
use super::scripts::transaction;
use super::step::entry;
use super::step::locks::Mode;
use super::trace::{self, Step};
use super::vetted::Vetted;
use super::{Coordinator, Finished, Started, Task, WriteCommand, former_scripts};
use crate::base::budget::COUNTED_FROM;
use crate::base::id::{NodeId, Region, Term};
use crate::causality::Dot;
use crate::cluster::ClusterView;
use crate::cluster::view::{QuorumRole, ReplicaSlot, ReplicaSlots};
use crate::commands::core::outcome::CommandOutcome;
use crate::commands::{Call, CommandError};
use crate::metrics::{self, Acknowledged};
use crate::model::{Delta, Draft};
use crate::peer::Request;
use crate::replica::{Commit, Pinned};
use crate::resp::Reply;

/// For how many timeouts a write is still followed after its client was told UNKNOWN.
const GIVEN_UP_FOR: u32 = 10;
/// How often to look whether a command that waits may go on.
const PAUSE: Duration = Duration::from_millis(10);

/// A change that is committed here, with its fan-out.
type Replicated = Commit<Box<FanOut>>;

/// A write on its way.
pub(super) struct Writing {
    pub region: Region,
    pub task: Task,
    pub command: WriteCommand,
    pub need: Need,
    /// Until when it may take.
    pub deadline: Instant,
    /// Its client was told that the outcome is unknown.
    pub abandoned: bool,
    /// Whether the write was evaluated again after the peers' versions were merged.
    pub heard: bool,
    /// How often it has started over.
    repeats: u32,
    /// Counts the write towards this node's load.
    _entered: Entered,
    /// Keeps the fetched rows of a region that this node does not own.
    _pinned: Vec<Pinned>,
}

/// A write that was evaluated and committed here, and is being replicated.
pub(super) struct Attempt {
    pub reply: Reply,
    /// Done, unless it was withdrawn and its second evaluation failed.
    pub outcome: CommandOutcome,
    /// The term under which the delta is sent.
    pub term: Term,
    /// The last dot that it gave.
    pub last: Dot,
    /// It ended counters' runs, whose sums only its reply tells.
    pub took_sums: bool,
    pub fan_out: Box<FanOut>,
}

impl Coordinator {
    pub(super) fn start_write(
        self: &Arc<Self>,
        view: &ClusterView,
        region: Region,
        task: Task,
        command: WriteCommand,
    ) -> Started {
        // Other owners of the partition coordinate while the region's only owner is not ready, so
        // strict writes need a term even there.
        let needs_term =
            || view.ring.owners(region.partition).len() > 1 && self.quorums.write(&task, 1).strict;
        if view.is_sole(region) && !needs_term() {
            return self.write_alone(region, &task, command);
        }
        let replica_slots = view.replica_slots(region);
        let owners = view.ring.owner_count(region);
        let need = self.quorums.write(&task, owners);
        let slots_filled = self.has_replica_slots(view, &replica_slots, region, need);
        if let Err(why) = &slots_filled
            && !self.is_view_fresh()
        {
            return Started::Done(self.too_few(why));
        }
        let entered = match self.load.admit(view, &task.args) {
            Ok(entered) => entered,
            Err(overloaded) => return Started::Done(overloaded),
        };
        let deadline = Instant::now() + self.timeout_for(&task.args);
        let writing = Writing {
            region,
            task,
            command,
            need,
            deadline,
            abandoned: false,
            heard: false,
            repeats: 0,
            _entered: entered,
            _pinned: self.syncs.pin(&[region]),
        };
        let hears = need.strict
            && (self.terms.has_unheard(region.partition)
                || self.has_siblings(region, &writing.task));
        let authoritative = self
            .terms
            .authoritative_in(view, region)
            .filter(|_| slots_filled.is_ok() && !hears && self.may_give_dots());
        let Some(term) = authoritative else {
            let this = self.clone();
            return Started::Later(Box::pin(
                async move { this.write_after_asking(writing).await },
            ));
        };
        let this = self.clone();
        match self.evaluate(&writing, &replica_slots, term, |_| Ok(())) {
            Ok((_, Some(attempt))) if writing.task.is_followed => {
                Started::Replicating(Box::pin(this.conclude(writing, attempt)))
            }
            Ok((_, Some(attempt))) => Started::Later(Box::pin(this.conclude(writing, attempt))),
            unchanged => this.start_found(view, writing, unchanged.map(|it| it.0), term),
        }
    }

    /// Whether enough replicas can be told, and this node may coordinate.
    pub(super) fn has_replica_slots(
        &self,
        view: &ClusterView,
        replica_slots: &ReplicaSlots,
        region: Region,
        need: Need,
    ) -> Result<(), WriteError> {
        let live = |side| {
            replica_slots
                .iter()
                .filter(|replica_slot| replica_slot.counts(side, need.strict))
                .count()
        };
        if need.strict && !view.owns_region(region) && (live(0) == 0 || !view.is_proxy(region)) {
            return Err(WriteError::NoOwner);
        }
        if need.is_met(replica_slots.owners, live) {
            if need.zones > 1 {
                match need.lacks_zones(view, region, &view.takers(region, replica_slots)) {
                    Some(zones) => Err(WriteError::FewZones(zones)),
                    None => Ok(()),
                }
            } else {
                Ok(())
            }
        } else if live(0) < need.replicas {
            Err(WriteError::FewReachable {
                have: live(0),
                need: need.replicas,
            })
        } else {
            Err(WriteError::FewPendingOwners)
        }
    }

    /// Whether enough nodes are in reach to write some key of the first database.
    pub fn reaches_a_write_quorum(&self) -> bool {
        let (view, db) = (self.view.load(), crate::base::id::Db(0));
        view.ring.partitions().iter().any(|partition| {
            let region = Region { db, partition };
            let need = self.quorums.write_all(db, view.ring.owner_count(region));
            let slots = view.replica_slots(region);
            need.is_met(slots.owners, |side| {
                slots
                    .iter()
                    .filter(|it| it.counts(side, need.strict))
                    .count()
            })
        })
    }

    /// Writes as the sole owner, without a term or a fan-out.
    fn write_alone(&self, region: Region, task: &Task, command: WriteCommand) -> Started {
        let nobody = None::<fn(Delta, bool)>;
        let reported = |finished| {
            if task.quorum.report {
                self.reported(finished, region, 1, [self.view.load().me])
            } else {
                finished
            }
        };
        let mut noted = Noted::default();
        let change = |call: &Call, draft: &mut Draft| self.change(call, command, draft, &mut noted);
        let had_failed = self.replica.committer().has_failed();
        match self.update(region, task, change, nobody) {
            Ok((reply, None)) => {
                self.tell_of(noted);
                self.once_stored(
                    reported(Finished::done(reply, None)),
                    Some(region),
                    had_failed,
                )
            }
            Ok((reply, Some(commit))) => {
                trace::note(Step::Tells(0));
                self.tell_of(noted);
                let finished = reported(Finished::done(reply, Some((region, commit.last))));
                Started::Committed(finished, commit.ticket)
            }
            Err(error) => self.once_stored(error.into(), Some(region), had_failed),
        }
    }

    /// A coordinator that is not authoritative may lack what a quorum has: it claims a term, asks, and only then evaluates.
    pub(super) async fn write_after_asking(self: Arc<Self>, mut writing: Writing) -> Finished {
        writing.task.is_followed = false;
        self.await_dots(writing.deadline).await;
        if let Err(why) = self.await_replica_slots(&writing).await {
            return self.too_few(why);
        }
        let has_script = script::is(writing.task.spec) || transaction::has_scripts(&writing.task);
        if has_script {
            self.await_authority(&writing).await;
        }
        if let Onwards::Elsewhere = self.onwards(writing.region, &writing.task) {
            // Another coordinator took over, or came back, and nothing is written yet.
            return self.forward(writing.region, &mut writing.task).await;
        }
        let taking_over = self.take_over(&writing, None, &[]);
        let (term, vetted) = match self
            .progress
            .patiently(Some(writing.region), writing.deadline, taking_over)
            .await
        {
            Ok(Ok(taken)) => taken,
            Ok(Err(why)) => return self.too_few(why),
            Err(_) => return self.too_few(WriteError::SlowTakeover),
        };
        if has_script && let Err(why) = Box::pin(self.pull_for_script(&writing)).await {
            return self.too_few(why);
        }
        let keys = entry::key_ids(&writing.task);
        let Some(guard) = entry::lock(&self, keys, Mode::Exclusive, writing.deadline).await else {
            return Finished::not_done(entry::LOCKED);
        };
        self.await_keys(writing.region, || self.key_set(&writing.task))
            .await;
        let replica_slots = self.view.load().replica_slots(writing.region);
        let mut is_vetted = true;
        let check = |draft: &mut Draft| {
            is_vetted = self.is_vetted(&vetted, &writing.task, |key| draft.stored(key));
            is_vetted
                .then_some(())
                .ok_or_else(|| "ERR ask again".into())
        };
        let evaluated = self.evaluate(&writing, &replica_slots, term, check);
        drop(guard);
        match evaluated {
            Ok((_, Some(attempt))) => self.conclude(writing, attempt).await,
            Ok((reply, None)) => self.found(writing, Ok(reply), term).await,
            Err(_) if !is_vetted => self.decide_again(writing).await,
            Err(error) => self.found(writing, Err(error), term).await,
        }
    }

    /// Whether this node's actor is its own beyond doubt.
    pub(super) fn may_give_dots(&self) -> bool {
        self.replica.identity().is_proven() && !self.replica.identity().is_doubted()
    }

    /// Waits until this node may issue dots and claim terms, leaving a quarter of a timeout before `deadline`.
    /// After a start, or a doubt about the actor, it soon may or sees another coordinator, so a
    /// command waits rather than fails.
    async fn await_dots(&self, deadline: Instant) {
        let latest = deadline.checked_sub(self.timeout / 4).unwrap_or(deadline);
        let may_write = || self.may_give_dots() && !self.given_leases.may_have_forgotten();
        while !may_write() && Instant::now() < latest {
            sleep(PAUSE).await;
        }
    }

    /// Too few may be seen only because the view is a moment old: then the next one may show more, or another coordinator.
    async fn await_replica_slots(&self, writing: &Writing) -> Result<(), WriteError> {
        let Writing { region, need, .. } = *writing;
        loop {
            let view = self.view.load_full();
            let Err(why) = self.has_replica_slots(&view, &view.replica_slots(region), region, need)
            else {
                return Ok(());
            };
            if let Onwards::Elsewhere = self.onwards(region, &writing.task) {
                return Ok(());
            }
            if !self.is_view_fresh() || Instant::now() + self.timeout / 2 >= writing.deadline {
                return Err(why);
            }
            sleep(PAUSE).await;
        }
    }

    /// A script's keys are not known in advance, so it waits until the whole partition has been
    /// pulled. If that does not happen in time, a sloppy one runs on the rows that are here.
    async fn await_authority(self: &Arc<Self>, writing: &Writing) {
        let latest = writing
            .deadline
            .checked_sub(self.timeout / 2)
            .unwrap_or(writing.deadline);
        if self.view.load().is_proxy(writing.region) {
            // It never is authoritative here: owners that are not ready have to be asked each time.
            let _ = timeout_at(latest, self.syncs.catch_up(&[writing.region])).await;
            return;
        }
        while !self.terms.is_authoritative_in(writing.region) && Instant::now() < latest {
            sleep(PAUSE).await;
        }
    }

    /// A strict script may read keys that it has not declared, so it needs the whole region, pulled after the claim.
    async fn pull_for_script(&self, writing: &Writing) -> Result<(), CatchUpError> {
        if !writing.need.strict || self.terms.is_authoritative_in(writing.region) {
            return Ok(());
        }
        let pulled = timeout_at(writing.deadline, self.syncs.catch_up(&[writing.region])).await;
        pulled.unwrap_or(Err(CatchUpError::TooMuch))
    }

    fn too_few(&self, why: impl Display) -> Finished {
        metrics::WRITE_QUORUM_FAILURES.increment();
        Finished::not_done(why)
    }

    /// Obtains and returns a term later than `deposed`, and reads the rows from the owners that
    /// granted it and from `also`. In a sloppy quorum any reachable replica will do.
    pub(super) async fn take_over(
        self: &Arc<Self>,
        writing: &Writing,
        deposed: Option<Term>,
        also: &[NodeId],
    ) -> Result<(Term, Vetted), WriteError> {
        if let Some(term) = deposed {
            self.terms.adopt(writing.region.partition, term);
        }
        for tried in 0.. {
            match self.try_to_take_over(writing, also).await {
                Err(why) if Instant::now() + self.timeout / 8 >= writing.deadline => {
                    return Err(why);
                }
                // A live replica may answer the next time.
                Err(_) => self.terms.step_back(tried + 2).await,
                term => return term,
            }
        }
        Err(WriteError::Rival)
    }

    async fn try_to_take_over(
        self: &Arc<Self>,
        writing: &Writing,
        also: &[NodeId],
    ) -> Result<(Term, Vetted), WriteError> {
        let region = writing.region;
        let strict = writing.need.strict;
        trace::note(Step::Claims(region.partition));
        let others = self
            .terms
            .others_to_hear(region, self.quorums.write_of(region.db).into());
        let granted_term = self
            .terms
            .granted_term(region, others, strict)
            .await
            .ok_or(WriteError::Rival)?;
        let asking = self.to_hear(&granted_term, others, writing, also);
        if strict && asking.candidates.len() < asking.others {
            return Err(WriteError::FewGrants {
                have: asking.candidates.len(),
                need: others,
            });
        }
        let granted = &granted_term.granted;
        if strict && !self.terms.binds_pending_owners(region.partition, granted) {
            return Err(WriteError::FewPendingGrants);
        }
        let rows = self.rows_of(region, &writing.task);
        let (heard, vetted) = self.hear_and_vet(region, &rows, &asking).await?;
        if heard.len() >= asking.others {
            if strict && !self.remove_deposed(region, &rows).await? {
                return Err(WriteError::WritersUnknown);
            }
            return Ok((granted_term.term, vetted));
        }
        // Others must be asked to grant it, next time.
        self.terms.let_go(region.partition, granted_term.term);
        if strict {
            Err(WriteError::FewAnswers {
                have: heard.len(),
                need: asking.others,
            })
        } else {
            Ok((granted_term.term, Vetted::default()))
        }
    }

    /// The replicas to read before a write is evaluated: the owners that granted the term, then, in
    /// a sloppy quorum, the other replica slots.
    fn to_hear(
        &self,
        granted_term: &GrantedTerm,
        others: usize,
        writing: &Writing,
        also: &[NodeId],
    ) -> Asking {
        let mut candidates: Nodes = also.iter().copied().collect();
        let view = self.view.load();
        let region = writing.region;
        let mut granted = self.terms.live_of(region.partition, granted_term);
        granted.retain(|node| view.ring.owners_of(region).contains(node) && !also.contains(node));
        let mut others = also.len() + others.saturating_sub(also.len());
        candidates.extend(granted);
        if !writing.need.strict {
            let replica_slots = view.replica_slots(region);
            let sitting = replica_slots
                .iter()
                .filter(|replica_slot| replica_slot.roles[0] != QuorumRole::Neither);
            let sitting = sitting.map(|replica_slot| replica_slot.node);
            let more: Nodes = sitting
                .filter(|node| *node != view.me && !candidates.contains(node))
                .collect();
            candidates.extend(more);
            others = others.min(candidates.len());
        }
        Asking {
            others,
            candidates,
            timeout: self.timeout / 2,
            repairs: false,
        }
    }

    /// Runs the command over a draft, commits it here and tells the other replica slots, in the order of changes.
    /// `check` may refuse first, under the region's lock.
    fn evaluate(
        &self,
        writing: &Writing,
        replica_slots: &ReplicaSlots,
        term: Term,
        mut check: impl FnMut(&mut Draft) -> Result<(), CommandError>,
    ) -> Result<(Reply, Option<Attempt>), CommandError> {
        let under = Under {
            term: Some(term),
            stand_ins_look: !writing.need.strict,
            exact: self.is_exact(writing),
        };
        let mut noted = Noted::default();
        let replicate = |delta, conditional| {
            let delta = Delta {
                answered: writing.task.idempotency_id.map(former_scripts::tag),
                ..delta
            };
            self.replicate_to_slots(replica_slots, delta, under, conditional)
        };
        let change = |call: &Call, draft: &mut Draft| {
            check(draft)?;
            let answer = self.unless_damaged(call.spec, || {
                self.change(call, writing.command, draft, &mut noted)
            });
            self.mark_removals(draft);
            trace::note(Step::Evaluated);
            answer
        };
        let (reply, commit) =
            self.update(writing.region, &writing.task, change, Some(replicate))?;
        self.tell_of(noted);
        Ok(self.attempted(writing.region, replica_slots, term, reply, commit))
    }

    /// What was evaluated, as an attempt.
    pub(super) fn attempted(
        &self,
        region: Region,
        replica_slots: &ReplicaSlots,
        term: Term,
        reply: Reply,
        commit: Option<Replicated>,
    ) -> (Reply, Option<Attempt>) {
        let Some(Commit {
            last,
            ticket,
            told: Some(mut fan_out),
            took_sums,
            ..
        }) = commit
        else {
            return (reply, None);
        };
        fan_out.commit_here(self.replica_slot_here(replica_slots), ticket);
        self.doubt_if_deposed(region, term, &mut fan_out);
        (
            reply.clone(),
            Some(Attempt {
                reply,
                outcome: CommandOutcome::Done,
                term,
                last,
                took_sums,
                fan_out,
            }),
        )
    }

    /// Marks the fan-out as deposed if this node knows a later term. Call it after the commit: a
    /// coordinator that got its grant before then may have read the rows without this write.
    pub(super) fn doubt_if_deposed(&self, region: Region, term: Term, fan_out: &mut FanOut) {
        let known = self.replica.terms().latest(region.partition);
        if known > term {
            fan_out.depose(known);
        }
    }

    /// Sends a delta to the other live owners, without a term and without waiting.
    pub fn replicate(&self, delta: Delta) {
        let peers = self.view.load().live_holders(delta.region);
        let request = Request::Apply {
            delta,
            term: None,
            conditional: false,
            exact: false,
        };
        peers
            .iter()
            .for_each(|peer| drop(self.transfers.call(*peer, &request)));
    }

    /// Tells the replica slots; a stand-in that coordinates keeps the hint itself.
    pub(super) fn replicate_to_slots(
        &self,
        replica_slots: &ReplicaSlots,
        delta: Delta,
        under: Under,
        conditional: bool,
    ) -> Box<FanOut> {
        if let Some(owner) = self.replica_slot_here(replica_slots).stands_in_for {
            // If the hint cannot be stored, handing off the region delivers the change.
            let _ = self
                .replica
                .hints()
                .keep_own(owner, &delta, self.env.now_ms());
        }
        self.start_fan_out(replica_slots, delta, under, conditional)
    }

    /// This node's replica slot.
    pub(super) fn replica_slot_here(&self, replica_slots: &[ReplicaSlot]) -> ReplicaSlot {
        let me = self.view.load().me;
        let none = ReplicaSlot {
            node: me,
            stands_in_for: None,
            votes: false,
            roles: [QuorumRole::Neither; 2],
        };
        replica_slots
            .iter()
            .copied()
            .find(|replica_slot| replica_slot.node == me)
            .unwrap_or(none)
    }

    /// Answers when enough replicas have the change. The others' acknowledgements are not waited for.
    pub(super) async fn conclude(
        self: Arc<Self>,
        writing: Writing,
        mut attempt: Attempt,
    ) -> Finished {
        let Need {
            replicas, strict, ..
        } = writing.need;
        for tried in 0.. {
            match attempt
                .fan_out
                .await_acks(&self, writing.need, writing.deadline)
                .await
            {
                FanOutResult::Enough => break,
                FanOutResult::Short => {
                    let why = attempt.fan_out.shortfall(&self, writing.need);
                    return self.give_up(writing, attempt, why);
                }
                FanOutResult::Doubted => {
                    if let Err(why) = self.resolve_in_time(&writing, &mut attempt, tried).await {
                        return self.give_up(writing, attempt, why);
                    }
                }
            }
        }
        let Attempt {
            reply,
            outcome,
            last,
            fan_out,
            ..
        } = attempt;
        fan_out
            .waited_for()
            .for_each(|node| trace::note(Step::Leaves(node)));
        trace::note(Step::Enough(fan_out.have(0, strict)));
        metrics::write_waited(replicas, fan_out.took());
        self.note_acknowledged(fan_out.stored());
        let stored = fan_out.stored().iter().copied();
        let finished = self.finished(&writing, reply, Some(last), stored);
        self.finish_fan_out(fan_out);
        Finished {
            outcome,
            ..finished
        }
    }

    fn note_acknowledged(&self, stored: &[ReplicaSlot]) {
        let me = self.view.load().me;
        for ReplicaSlot {
            node,
            stands_in_for,
            votes,
            ..
        } in stored
        {
            metrics::acknowledged(match (*node == me, stands_in_for, votes) {
                (_, _, false) => Acknowledged::NonVoting,
                (true, ..) => Acknowledged::Coordinator,
                (_, None, _) => Acknowledged::Owner,
                (_, Some(_), _) => Acknowledged::StandIn,
            });
        }
    }

    /// Replies that the outcome is unknown. The write is still replicated, and is withdrawn if
    /// another coordinator turns out to have written concurrently: otherwise both writes would seem
    /// to have succeeded.
    fn give_up(
        self: Arc<Self>,
        writing: Writing,
        mut attempt: Attempt,
        why: WriteError,
    ) -> Finished {
        attempt.fan_out.release_term();
        if writing.abandoned {
            return Finished::unknown(why);
        }
        metrics::UNKNOWN_OUTCOMES.increment();
        let weight = attempt.fan_out.delta().weight().min(COUNTED_FROM);
        if let Some(entered) = self.behind.enter(weight) {
            let deadline = Instant::now() + self.timeout * GIVEN_UP_FOR;
            let writing = Writing {
                deadline,
                abandoned: true,
                _entered: entered,
                ..writing
            };
            self.env.clone().spawn(Box::pin(async move {
                drop(Box::pin(self.conclude(writing, attempt)).await)
            }));
        }
        Finished::unknown(why)
    }

    fn finished(
        &self,
        writing: &Writing,
        reply: Reply,
        last: Option<Dot>,
        stored: impl IntoIterator<Item = ReplicaSlot>,
    ) -> Finished {
        let Writing {
            region, task, need, ..
        } = writing;
        let finished = Finished::done(reply, last.map(|last| (*region, last)));
        if !task.quorum.report {
            return finished;
        }
        let mut nodes: Nodes = stored
            .into_iter()
            .map(|replica_slot| replica_slot.node)
            .collect();
        if nodes.is_empty() {
            // It changed nothing: this node alone decided so.
            nodes.push(self.view.load().me);
        }
        self.reported(finished, *region, need.replicas, nodes)
    }
}

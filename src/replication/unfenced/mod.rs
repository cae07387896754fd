//! Unfenced writes: evaluate under a term, commit locally, send the delta to the other replicas, and reply after W
//! acknowledgements. Used on a single node, and where a write cannot be a [step](super::step).
//!
//! ```text
//! authoritative ────────▶ evaluate ─▶ send ─▶ W have stored it ─▶ reply
//! not ─▶ claim ─▶ read ──────┘          │
//!                    ▲                  └─▶ deposed, or a conflict: see `resolve`
//!                    └──────────────────────────┘
//! ```
//!
//! [`unchanged`] handles commands that changed nothing, or failed because of the data that they read.
//!
//! Right after the view has changed, a write that finds too few replicas waits for the next view, a quarter of
//! `peer-timeout-ms` at most. At other times it is refused at once.

mod resolve;
mod unchanged;

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::{Duration, Instant, timeout_at};

use super::fan_out::{DeltaSender, FanOut, FanOutResult, SendOptions};
use super::leadership::lease::{GivenLeases, HeldLeases};
use super::leadership::term::{GrantedTerm, HeldTerms};
use super::read::vetted::PeerCheckedVersions;
use super::read::{QuorumReadPlan, QuorumReader, head_rows_of};
use super::repair::sync::AntiEntropyPuller;
use super::shared::core::NextHop;
use super::shared::effects::PendingEffects;
use super::shared::evaluator::Evaluator;
use super::shared::hooks::Subscribers;
use super::shared::large::LargeTransfers;
use super::shared::load::LoadGuard;
use super::shared::quorum::{
    Nodes, RequiredQuorum, check_quorum, check_slots_can_meet_quorum, nodes_counted_in_quorum,
};
use super::shared::trace::{self, TraceEvent};
use super::shared::write_error::WriteError;
use super::step::entry;
use super::step::locks::KeyLockMode;
use super::step::rounds::{Rounds, lock_requests};
use super::{CommandResult, Replicator, StartedCommand, Task};
use redynamo_base::id::{NodeId, Region, Term};
use redynamo_base::memory::{Budget, COUNTED_FROM};
use redynamo_base::metrics::{self, Acknowledged};
use redynamo_base::timeouts::replication::{
    ABANDONED_WRITE, DOTS_MARGIN, READ_BEFORE_WRITE, RETRY_MARGIN, TAKEOVER_MARGIN,
};
use redynamo_causality::{Cell, Dot};
use redynamo_cluster::ClusterView;
use redynamo_cluster::view::{QuorumRole, ReplicaSlot, ReplicaSlots};
use redynamo_commands::CommandError;
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_model::{Delta, Draft, ReplicaBacking};
use redynamo_replica::{Commit, RegionPin};
use redynamo_resp::Reply;

/// A locally committed write, with the state of its replication to the other replicas.
type ReplicatingCommit = Commit<Box<FanOut>>;

/// An unfenced write after its synchronous part has run.
pub(super) enum UnfencedWrite {
    Done(CommandResult),
    Later(BoxFuture<'static, FinishedOrRerouted>),
}

/// A write's result, or its task if another node became the coordinator before anything was written.
type FinishedOrRerouted = Result<CommandResult, Box<Task>>;

/// The state of an unfenced write in progress.
pub(super) struct WriteInProgress {
    pub(crate) region: Region,
    pub(crate) task: Task,
    pub(crate) need: RequiredQuorum,
    pub(crate) deadline: Instant,
    /// Whether the client has already received `UNKNOWN`.
    pub(crate) abandoned: bool,
    /// Whether the write was evaluated again after the peers' versions were merged.
    pub(crate) reevaluated: bool,
    /// How many times the write has been restarted.
    repeats: u32,
    /// Counts the write towards this node's load.
    _entered: LoadGuard,
    /// Prevents a region that this node does not own from being dropped while the write uses the rows fetched into it.
    _pinned: Vec<RegionPin>,
}

/// A write that was evaluated and committed here, and is being replicated.
pub(super) struct ReplicationAttempt {
    pub reply: Reply,
    /// `Done`, unless the write had to be undone and the command failed when it was run again.
    pub outcome: CommandOutcome,
    /// The term under which the delta is sent.
    pub term: Term,
    /// The last dot that the write issued.
    pub last: Dot,
    /// Whether the write deleted or overwrote a counter. If so, evaluating the write again after a conflict would no longer find
    /// the counter's old total.
    pub took_sums: bool,
    pub fan_out: Box<FanOut>,
}

/// Coordinates unfenced writes, and resolves their conflicts.
pub struct UnfencedWriter {
    core: Arc<Replicator>,
    load: Arc<Budget>,
    backlog: Arc<Budget>,
    terms: Arc<HeldTerms>,
    leases: Arc<HeldLeases>,
    given_leases: Arc<GivenLeases>,
    anti_entropy: Arc<AntiEntropyPuller>,
    reader: Arc<QuorumReader>,
    evaluator: Arc<Evaluator>,
    delta_sender: Arc<DeltaSender>,
    publisher: Arc<dyn Subscribers>,
    rounds: Arc<Rounds>,
    transfers: Arc<LargeTransfers>,
}

impl UnfencedWriter {
    #[expect(clippy::too_many_arguments)]
    pub(super) fn new(
        core: &Arc<Replicator>,
        in_flight_budget: &Arc<Budget>,
        backlog_budget: &Arc<Budget>,
        terms: &Arc<HeldTerms>,
        leases: &Arc<HeldLeases>,
        given_leases: &Arc<GivenLeases>,
        anti_entropy: &Arc<AntiEntropyPuller>,
        reader: &Arc<QuorumReader>,
        evaluator: &Arc<Evaluator>,
        delta_sender: &Arc<DeltaSender>,
        publisher: &Arc<dyn Subscribers>,
        rounds: &Arc<Rounds>,
        transfers: &Arc<LargeTransfers>,
    ) -> Arc<Self> {
        Arc::new(UnfencedWriter {
            core: core.clone(),
            load: in_flight_budget.clone(),
            backlog: backlog_budget.clone(),
            terms: terms.clone(),
            leases: leases.clone(),
            given_leases: given_leases.clone(),
            anti_entropy: anti_entropy.clone(),
            reader: reader.clone(),
            evaluator: evaluator.clone(),
            delta_sender: delta_sender.clone(),
            publisher: publisher.clone(),
            rounds: rounds.clone(),
            transfers: transfers.clone(),
        })
    }

    pub(super) fn start_write(
        self: &Arc<Self>,
        view: &ClusterView,
        region: Region,
        task: Task,
    ) -> UnfencedWrite {
        let slots = view.replica_slots(region);
        let owners = view.ring.owner_count(region);
        let need = self.core.quorums.for_write_task(&task, owners);
        let slots_filled = check_slots_can_meet_quorum(view, &slots, region, need);
        if let Err(why) = &slots_filled
            && !self.core.has_view_changed_recently()
        {
            return UnfencedWrite::Done(quorum_failure(why));
        }
        let entered = match LoadGuard::admit(&self.load, view, &task.args) {
            Ok(entered) => entered,
            Err(overloaded) => return UnfencedWrite::Done(overloaded),
        };
        let deadline = Instant::now() + self.core.peer_timeout_for_args(&task.args);
        let writing = WriteInProgress {
            region,
            task,
            need,
            deadline,
            abandoned: false,
            reevaluated: false,
            repeats: 0,
            _entered: entered,
            _pinned: self.anti_entropy.pin_unowned_regions(&[region]),
        };
        let authoritative = self
            .terms
            .authoritative_term_in_region(view, region)
            .filter(|_| slots_filled.is_ok() && self.core.may_issue_dots());
        let Some(term) = authoritative else {
            return UnfencedWrite::Later(Box::pin(self.clone().write_after_quorum_read(writing)));
        };
        let this = self.clone();
        match self.commit_locally_and_replicate(&writing, &slots, term, |_| Ok(())) {
            Ok((_, Some(attempt))) => UnfencedWrite::Later(Box::pin(
                this.await_quorum_and_reply(writing, attempt).map(Ok),
            )),
            unchanged => {
                this.start_confirming_noop_write(view, writing, unchanged.map(|it| it.0), term)
            }
        }
    }

    /// Returns whether a write quorum is reachable for at least one partition of database 0.
    pub fn is_any_write_quorum_reachable(&self) -> bool {
        let (view, db) = (self.core.view.load(), redynamo_base::id::Db(0));
        view.ring.partitions().iter().any(|partition| {
            let region = Region { db, partition };
            let owners = view.ring.owner_count(region);
            let need = self.core.quorums.default_write_quorum(db, owners);
            let slots = view.replica_slots(region);
            need.is_met_by(slots.owners, &slots)
        })
    }

    /// Writes as the sole owner, without a term or a fan-out.
    pub(super) fn write_as_sole_owner(&self, region: Region, task: &Task) -> StartedCommand {
        let nobody = None::<fn(Delta, bool)>;
        let reported = |finished| {
            if task.quorum.report {
                self.core
                    .with_quorum_report(finished, region, 1, [self.core.view.load().me])
            } else {
                finished
            }
        };
        let (mut noted, mut turn) = (PendingEffects::default(), None);
        let change = |draft: &mut Draft| {
            drop(turn.take());
            let answer = self.evaluator.run_write(task, draft, &mut noted);
            turn = self.evaluator.lock_publish_order(&noted);
            answer
        };
        let had_failed = self.core.replica.committer().has_failed();
        let once_stored = |it| self.core.reply_once_stored(it, Some(region), had_failed);
        match self
            .evaluator
            .evaluate_and_commit(region, task, change, nobody)
        {
            Ok((reply, None)) => {
                self.publisher.publish_effects(noted);
                once_stored(reported(CommandResult::completed(reply, None)))
            }
            Ok((reply, Some(commit))) => {
                trace::record_event(TraceEvent::Replicates(0));
                self.publisher.publish_effects(noted);
                let finished =
                    reported(CommandResult::completed(reply, Some((region, commit.last))));
                StartedCommand::Committed(finished, commit.ticket)
            }
            Err(error) => once_stored(error.into()),
        }
    }

    /// Runs a write on a coordinator that may lack acknowledged writes: claims a term and reads from peers, then evaluates the
    /// command.
    pub(super) async fn write_after_quorum_read(
        self: Arc<Self>,
        writing: WriteInProgress,
    ) -> FinishedOrRerouted {
        self.await_writable(writing.deadline).await;
        if let Err(why) = self.await_enough_live_replicas(&writing).await {
            return Ok(quorum_failure(why));
        }
        let has_script = writing.task.has_script();
        if has_script {
            self.await_partition_catch_up(&writing).await;
        }
        if let NextHop::Elsewhere = self.core.next_hop(writing.region, &writing.task) {
            return Err(Box::new(writing.task));
        }
        let taking_over = self.claim_term_and_read_peers(&writing, None, &[]);
        let progress = &self.core.progress;
        let taken = progress.timeout_at(Some(writing.region), writing.deadline, taking_over);
        let (term, vetted) = match taken.await {
            Ok(Ok(taken)) => taken,
            Ok(Err(why)) => return Ok(quorum_failure(why)),
            Err(_) => return Ok(quorum_failure(WriteError::SlowTakeover)),
        };
        let keys = writing.task.key_ids().clone();
        let Some(guard) = lock_requests::lock_keys_with_deadline(
            &self.rounds,
            keys,
            KeyLockMode::Exclusive,
            writing.deadline,
        )
        .await
        else {
            return Ok(CommandResult::too_few_replicas(entry::KEYS_LOCKED_ERROR));
        };
        self.transfers
            .await_keys_released(writing.region, || writing.task.key_set())
            .await;

        let slots = self.core.view.load().replica_slots(writing.region);
        let mut is_vetted = true;
        let check = |draft: &mut Draft| {
            is_vetted = self
                .reader
                .have_peers_checked_versions(&vetted, &writing.task, |key| draft.stored_head(key));
            is_vetted
                .then_some(())
                .ok_or_else(|| "ERR ask again".into())
        };
        let evaluated = self.commit_locally_and_replicate(&writing, &slots, term, check);
        drop(guard);
        match evaluated {
            Ok((_, Some(attempt))) => Ok(self.await_quorum_and_reply(writing, attempt).await),
            Ok((reply, None)) => {
                self.confirm_noop_write_with_peers(writing, Ok(reply), term)
                    .await
            }
            Err(_) if !is_vetted => self.retry_write(writing).await,
            Err(error) => {
                self.confirm_noop_write_with_peers(writing, Err(error), term)
                    .await
            }
        }
    }

    /// Waits until this node may write: read leases granted before its restart must have expired, and its actor id must be
    /// confirmed as safe to use. Both take little time, so commands wait instead of failing. Gives up `DOTS_MARGIN` before
    /// `deadline`.
    async fn await_writable(&self, deadline: Instant) {
        let latest = earlier_by(deadline, DOTS_MARGIN.of(self.core.timeout));
        let may_write = async {
            self.given_leases.await_pre_restart_lease_expiry().await;
            self.core.replica.identity().wait_until_actor_usable().await;
        };
        let _ = timeout_at(latest, may_write).await;
    }

    /// Checks that enough replicas are live. Shortly after a view change, waits for the next view, which may have more replicas
    /// or another coordinator.
    async fn await_enough_live_replicas(
        &self,
        writing: &WriteInProgress,
    ) -> Result<(), WriteError> {
        let WriteInProgress { region, need, .. } = *writing;
        let latest = earlier_by(writing.deadline, TAKEOVER_MARGIN.of(self.core.timeout));
        loop {
            let changed = self.core.view_or_authority_changed();
            let view = self.core.view.load_full();
            let Err(why) = check_quorum(&view, region, need) else {
                return Ok(());
            };
            if let NextHop::Elsewhere = self.core.next_hop(region, &writing.task) {
                return Ok(());
            }
            let until = latest.min(self.core.view_considered_stable_at());
            if Instant::now() >= until {
                return Err(why);
            }
            let _ = timeout_at(until, changed).await;
        }
    }

    /// Waits until the whole partition has been pulled from peers, because a script's keys are not known in advance. After a
    /// timeout, the script runs on the local rows.
    async fn await_partition_catch_up(&self, writing: &WriteInProgress) {
        let latest = earlier_by(writing.deadline, TAKEOVER_MARGIN.of(self.core.timeout));
        let region = writing.region;
        if self.core.view.load().owns_partition_but_not_region(region) {
            // This node does not own the region, and coordinates it only because no owner is ready. It never becomes
            // authoritative, so it must pull the region from peers before every script.
            let _ = timeout_at(latest, self.anti_entropy.catch_up(&[region])).await;
            return;
        }
        while Instant::now() < latest {
            let changed = self.core.view_or_authority_changed();
            if self.terms.is_authoritative_in_region(region) {
                return;
            }
            let _ = timeout_at(latest, changed).await;
        }
    }

    /// Obtains and returns a term later than `deposing_term`. Then reads the write's rows from the owners that granted the term,
    /// and from `extra_peers`. The reachable replicas suffice.
    pub(super) async fn claim_term_and_read_peers(
        &self,
        writing: &WriteInProgress,
        deposing_term: Option<Term>,
        extra_peers: &[NodeId],
    ) -> Result<(Term, PeerCheckedVersions), WriteError> {
        if let Some(term) = deposing_term {
            self.terms
                .adopt_term_if_later(writing.region.partition, term);
        }
        for tried in 0.. {
            match self
                .try_claim_term_and_read_peers(writing, extra_peers)
                .await
            {
                Err(why)
                    if Instant::now() + RETRY_MARGIN.of(self.core.timeout) >= writing.deadline =>
                {
                    return Err(why);
                }
                // Back off and retry, since a live replica may respond next time.
                Err(_) => self.terms.back_off_before_next_claim(tried + 2).await,
                term => return term,
            }
        }
        Err(WriteError::Rival)
    }

    async fn try_claim_term_and_read_peers(
        &self,
        writing: &WriteInProgress,
        extra_peers: &[NodeId],
    ) -> Result<(Term, PeerCheckedVersions), WriteError> {
        let region = writing.region;
        trace::record_event(TraceEvent::Claims(region.partition));
        let write = self.core.quorums.configured_w(region.db);
        let others = self.terms.peers_needed_for_takeover(region, write.into());
        let claimed = self.terms.get_or_claim_term(region, others).await;
        let granted_term = claimed.ok_or(WriteError::Rival)?;
        let asking = self.peers_to_read(&granted_term, others, writing, extra_peers);
        let rows = head_rows_of(region, &writing.task);
        let (responders, vetted) = self.reader.merge_from_peers(region, &rows, &asking).await?;
        if responders.len() >= asking.others {
            return Ok((granted_term.term, vetted));
        }
        // Too few of the owners that granted the term have responded. Forget their grants, so that the next write can request the
        // term from other owners.
        self.terms
            .forget_grants(region.partition, granted_term.term);
        Ok((granted_term.term, PeerCheckedVersions::default()))
    }

    /// Returns the replicas to read before a write is evaluated: the owners that granted the term, then, in a sloppy quorum, the
    /// other replica slots.
    fn peers_to_read(
        &self,
        granted_term: &GrantedTerm,
        responses_needed: usize,
        writing: &WriteInProgress,
        extra_peers: &[NodeId],
    ) -> QuorumReadPlan {
        let mut candidates: Nodes = extra_peers.iter().copied().collect();
        let view = self.core.view.load();
        let region = writing.region;
        let mut granted = self.terms.live_grantors(region.partition, granted_term);
        granted.retain(|node| {
            view.ring.owners_of(region).contains(node) && !extra_peers.contains(node)
        });
        let responses_needed =
            extra_peers.len() + responses_needed.saturating_sub(extra_peers.len());
        candidates.extend(granted);
        if !writing.need.strict {
            let slots = view.replica_slots(region);
            let sitting = slots.iter().filter(|it| it.roles[0] != QuorumRole::Neither);
            let sitting = sitting.map(|slot| slot.node);
            let more: Nodes = sitting
                .filter(|node| *node != view.me && !candidates.contains(node))
                .collect();
            candidates.extend(more);
        }
        self.plan_read_before_write(responses_needed.min(candidates.len()), candidates)
    }

    /// Returns the options of the quorum read that precedes a write, which needs responses from `responses_needed` of the
    /// `candidates`.
    fn plan_read_before_write(&self, responses_needed: usize, candidates: Nodes) -> QuorumReadPlan {
        QuorumReadPlan {
            others: responses_needed,
            candidates,
            timeout: READ_BEFORE_WRITE.of(self.core.timeout),
        }
    }

    /// Returns a local row, or an empty cell if it cannot be read.
    fn cell_or_empty(&self, region: Region, row: &Bytes) -> Arc<Cell> {
        let cell = self.core.replica.reader().read_cell(region, row);
        cell.unwrap_or_default()
    }

    /// Runs the command over a draft, commits it locally, and sends the delta to the other replicas in commit order.
    /// `precondition` runs first, under the region's lock, and may refuse the write.
    fn commit_locally_and_replicate(
        &self,
        writing: &WriteInProgress,
        slots: &ReplicaSlots,
        term: Term,
        mut precondition: impl FnMut(&mut Draft) -> Result<(), CommandError>,
    ) -> Result<(Reply, Option<ReplicationAttempt>), CommandError> {
        let under = SendOptions {
            term: Some(term),
            stand_ins_check: !writing.need.strict,
        };
        let mut noted = PendingEffects::default();
        let replicate = |delta, conditional| {
            self.delta_sender
                .start_fan_out(slots, delta, under, conditional)
        };
        let change = |draft: &mut Draft| {
            precondition(draft)?;
            draft.set_replica_backing(self.classify_write_quorum(writing.region, slots));
            let answer = self
                .evaluator
                .run_and_fail_on_corruption(&writing.task, || {
                    self.evaluator.run_write(&writing.task, draft, &mut noted)
                });
            self.evaluator.issue_dot_for_removals(draft);
            trace::record_event(TraceEvent::Evaluated);
            answer
        };
        let (reply, commit) = self.evaluator.evaluate_and_commit(
            writing.region,
            &writing.task,
            change,
            Some(replicate),
        )?;
        self.publisher.publish_effects(noted);
        Ok(self.track_replication_of_commit(writing.region, slots, term, reply, commit))
    }

    /// Returns what an unfenced write to these replicas rests on.
    fn classify_write_quorum(&self, region: Region, slots: &ReplicaSlots) -> ReplicaBacking {
        let owners = slots.owners[0];
        let reached = nodes_counted_in_quorum(slots, 0, true).count();
        let write = usize::from(self.core.quorums.configured_w(region.db)).min(owners);
        let may_have_missed_writes =
            reached + write <= owners && !self.terms.is_authoritative_in_region(region);
        if may_have_missed_writes || self.rounds.consensus.has_undecided_step_in(region) {
            ReplicaBacking::PartialCopy
        } else if reached < write {
            ReplicaBacking::StandIns
        } else {
            ReplicaBacking::Owners
        }
    }

    /// Returns the reply of a locally committed write, and the `ReplicationAttempt` that tracks its replication. There is no `ReplicationAttempt` if
    /// the write changed nothing.
    pub(super) fn track_replication_of_commit(
        &self,
        region: Region,
        slots: &ReplicaSlots,
        term: Term,
        reply: Reply,
        commit: Option<ReplicatingCommit>,
    ) -> (Reply, Option<ReplicationAttempt>) {
        let Some(Commit {
            last,
            ticket,
            replicated: Some(mut fan_out),
            took_sums,
            ..
        }) = commit
        else {
            return (reply, None);
        };
        self.delta_sender
            .add_local_commit_as_ack(&mut fan_out, slots, ticket);
        self.delta_sender
            .mark_if_deposed(region, term, &mut fan_out);
        let attempt = ReplicationAttempt {
            reply,
            outcome: CommandOutcome::Done,
            term,
            last,
            took_sums,
            fan_out,
        };
        (attempt.reply.clone(), Some(attempt))
    }

    /// Waits for a write quorum, resolving any conflicts, and returns the write's result.
    pub(super) async fn await_quorum_and_reply(
        self: Arc<Self>,
        writing: WriteInProgress,
        mut attempt: ReplicationAttempt,
    ) -> CommandResult {
        let WriteInProgress { need, deadline, .. } = writing;
        for tried in 0.. {
            let acks = attempt
                .fan_out
                .await_acks(&self.delta_sender, need, deadline);
            match acks.await {
                FanOutResult::Enough => break,
                FanOutResult::Short => {
                    let why = attempt.fan_out.quorum_error(&self.delta_sender, need);
                    return self.give_up_with_unknown_outcome(writing, attempt, why);
                }
                FanOutResult::Doubted => {
                    let resolving =
                        self.resolve_conflict_by_deadline(&writing, &mut attempt, tried);
                    if let Err(why) = resolving.await {
                        return self.give_up_with_unknown_outcome(writing, attempt, why);
                    }
                }
            }
        }
        let fan_out = attempt.fan_out;
        fan_out
            .pending_nodes()
            .for_each(|node| trace::record_event(TraceEvent::Leaves(node)));
        trace::record_event(TraceEvent::Enough(fan_out.ack_count(0, need.strict)));
        metrics::write_waited(need.replicas, fan_out.elapsed());
        self.record_ack_metrics(fan_out.acked_slots());
        let stored = fan_out.acked_slots().iter().copied();
        let mut finished = self.build_result(&writing, attempt.reply, Some(attempt.last), stored);
        finished.outcome = attempt.outcome;
        self.delta_sender.finish_fan_out_in_background(fan_out);
        finished
    }

    fn record_ack_metrics(&self, acked_slots: &[ReplicaSlot]) {
        let me = self.core.view.load().me;
        for slot in acked_slots {
            metrics::acknowledged(match (slot.node == me, slot.stands_in_for, slot.votes) {
                (_, _, false) => Acknowledged::NonVoting,
                (true, ..) => Acknowledged::Coordinator,
                (_, None, _) => Acknowledged::Owner,
                (_, Some(_), _) => Acknowledged::StandIn,
            });
        }
    }

    /// Stops waiting for a write, and replies that its outcome is unknown. Replication continues in the background if capacity
    /// allows. The write is then undone if another coordinator turns out to have written concurrently, since otherwise both
    /// writes would seem to have succeeded.
    fn give_up_with_unknown_outcome(
        self: Arc<Self>,
        writing: WriteInProgress,
        mut attempt: ReplicationAttempt,
        why: WriteError,
    ) -> CommandResult {
        attempt.fan_out.stop_delaying_takeover();
        if writing.abandoned {
            return CommandResult::unknown_outcome(why);
        }
        metrics::UNKNOWN_OUTCOMES.increment();
        let weight = attempt.fan_out.delta().approx_bytes().min(COUNTED_FROM);
        if let Some(entered) = self.backlog.enter(weight) {
            let deadline = Instant::now() + ABANDONED_WRITE.of(self.core.timeout);
            let writing = WriteInProgress {
                deadline,
                abandoned: true,
                _entered: entered.into(),
                ..writing
            };
            self.core.env.clone().spawn(Box::pin(async move {
                drop(Box::pin(self.await_quorum_and_reply(writing, attempt)).await)
            }));
        }
        CommandResult::unknown_outcome(why)
    }

    fn build_result(
        &self,
        writing: &WriteInProgress,
        reply: Reply,
        last_dot: Option<Dot>,
        acked_slots: impl IntoIterator<Item = ReplicaSlot>,
    ) -> CommandResult {
        let WriteInProgress { region, need, .. } = *writing;
        let finished = CommandResult::completed(reply, last_dot.map(|last_dot| (region, last_dot)));
        if !writing.task.quorum.report {
            return finished;
        }
        let mut nodes: Nodes = acked_slots.into_iter().map(|slot| slot.node).collect();
        if nodes.is_empty() {
            // A write that changed nothing was sent to no replica, so its `REPORT` reply lists only this node.
            nodes.push(self.core.view.load().me);
        }
        self.core
            .with_quorum_report(finished, region, need.replicas, nodes)
    }
}

fn quorum_failure(why: impl Display) -> CommandResult {
    metrics::WRITE_QUORUM_FAILURES.increment();
    CommandResult::too_few_replicas(why)
}

fn earlier_by(deadline: Instant, time: Duration) -> Instant {
    deadline.checked_sub(time).unwrap_or(deadline)
}

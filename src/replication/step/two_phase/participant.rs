//! A participant in a two-phase commit that a [runner](super::runner) drives. It locks and reads its keys, issues their dots, and
//! replicates their intents. One task per step handles the runner's actions in order.
//!
//! If the node that drives the commit fails, an unprepared participant releases its locks, and a prepared one determines the
//! outcome itself.

mod idling;
mod locking;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::{FutureExt, OptionFuture, try_join_all};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Duration, Instant};

use super::reserved_dots::ReservedDots;
use super::{TwoPhase, sloppy};
use crate::read::vetted::PeerCheckedVersions;
use crate::shared::gate::{StepId, StepTicket};
use crate::shared::hooks::ReadyKeys;
use crate::shared::write_error::WriteError;
use crate::step::consensus::calls::{StepResponseFuture, done_or_declined, ready_response};
use crate::step::consensus::proposal::{self, StepCommitError, StepProposal};
use crate::step::consensus::takeover::{self, TakeoverError};
use crate::step::entry;
use crate::step::locks::{KeyIds, KeyLockGuard, KeyLockMode};
use crate::step::rows::row_answers;
use crate::step::stand_ins;
use crate::{CommandResult, Replicator, StartedCommand};
use redynamo_base::id::{Region, Term};
use redynamo_base::sort::{map_of, set_of};
use redynamo_base::timeouts::replication::UNORDERED_LOCK;
use redynamo_causality::{Dot, KeySummary};
use redynamo_cluster::CLEAN_DELETIONS;
use redynamo_commands::CommandError;
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::{DotSource, Intent, IntentPart, KeyId};
use redynamo_model::{Fault, KeySet, RowKey, RowSource};
use redynamo_peer::{Action, Found, LockWait, Query, StepResponse};
use redynamo_replica::{AcceptedWrites, RegionPin};
use redynamo_resp::Reply;

type ActionRequest = (Action, oneshot::Sender<StepResponse>);

/// The steps in which this node takes part.
#[derive(Default)]
pub(crate) struct Participants {
    listening: Mutex<BTreeMap<StepId, mpsc::UnboundedSender<ActionRequest>>>,
    /// Cloned by each participant, which may outlast its runner to learn the outcome.
    presence: Arc<()>,
    /// The moving average of the time that replicating a step's intents takes, in microseconds.
    prepare_micros: AtomicU64,
}

struct Participant {
    two_phase: Arc<TwoPhase>,
    id: StepId,
    reserved: ReservedDots,
    /// The replication of the step's intents. It is declared before `guard` to be dropped first: if the outcome is unknown, this
    /// node must give up its terms before other commands can lock the keys.
    proposal: Option<StepProposal>,
    guard: Option<KeyLockGuard>,
    /// Likewise dropped after `proposal`, so that a cut finds the step applied or the terms given up.
    ticket: Option<StepTicket>,
    /// The pending lock request. It is kept so that the step does not lose its queue position when it asks again.
    place: Option<oneshot::Receiver<KeyLockGuard>>,
    mode: KeyLockMode,
    quorum: Quorum,
    /// The term under which the step first read each region; [`Term::NONE`] if no majority of the region's owners was available.
    terms: BTreeMap<Region, Term>,
    /// The digest of each collection when the step first read it, by head row. A later read is declined if the digest has
    /// changed.
    digests: BTreeMap<Bytes, u128>,
    /// The step's parts that use a sloppy quorum, because no majority of their region's owners is available.
    sloppy: Vec<IntentPart>,
    /// Prevents handoff from dropping the regions that this node serves as a stand-in.
    pinned: Vec<RegionPin>,
    _presence: Arc<()>,
}

/// Passes a two-phase commit request to the task that serves step `id` on this node. The task's channel needs no size limit,
/// because the runner awaits each response before it sends another request.
pub(crate) fn dispatch_action(
    two_phase: &Arc<TwoPhase>,
    id: StepId,
    action: Action,
) -> StepResponseFuture {
    let mut all = two_phase.participants.listening.lock();
    if matches!(
        action,
        Action::Lock { .. }
            | Action::TakeOver { .. }
            | Action::LockAndReserve { is_first: true, .. }
    ) && !all.contains_key(&id)
    {
        let (sender, requests) = mpsc::unbounded_channel();
        all.insert(id, sender);
        let participant = Participant {
            two_phase: two_phase.clone(),
            id,
            reserved: ReservedDots::default(),
            proposal: None,
            guard: None,
            ticket: Some(two_phase.core.gate.ticket_for(id)),
            place: None,
            mode: KeyLockMode::Everything,
            quorum: Quorum::PLAIN,
            terms: BTreeMap::new(),
            digests: BTreeMap::new(),
            sloppy: Vec::new(),
            pinned: Vec::new(),
            _presence: two_phase.participants.presence.clone(),
        };
        let serving = participant.serve_actions(requests);
        two_phase.core.env.spawn(Box::pin(serving));
    }
    let (answer, answered) = oneshot::channel();
    match all.get(&id).map(|requests| requests.send((action, answer))) {
        Some(Ok(())) => answered
            .map(|it| it.unwrap_or(StepResponse::Declined))
            .boxed(),
        _ => ready_response(StepResponse::Declined),
    }
}

impl Participants {
    pub(crate) fn is_empty(&self) -> bool {
        Arc::strong_count(&self.presence) == 1
    }

    fn record_prepare_time(&self, took: Duration) {
        let (former, took) = (
            self.prepare_micros.load(Ordering::Relaxed),
            took.as_micros() as u64,
        );
        self.prepare_micros.store(
            if former == 0 {
                took
            } else {
                former - former / 8 + took / 8
            },
            Ordering::Relaxed,
        );
    }

    /// Returns about how long `count` round trips take under the present load, up to a limit.
    pub(crate) fn round_trips(&self, core: &Replicator, count: u32) -> Duration {
        let one = Duration::from_micros(self.prepare_micros.load(Ordering::Relaxed).max(500));
        (one * count).min(UNORDERED_LOCK.of(core.timeout))
    }

    fn remove(&self, id: StepId) {
        self.listening.lock().remove(&id);
    }
}

impl Participant {
    async fn serve_actions(mut self, mut requests: mpsc::UnboundedReceiver<ActionRequest>) {
        let (two_phase, id, mut last) = (self.two_phase.clone(), self.id, None);
        while let Some((action, answer)) = self.next_request(&mut requests).await {
            let is_last = matches!(
                action,
                Action::Commit { .. } | Action::Confirm | Action::Leave
            );
            let handled = self.handle_action(action).await;
            let response = handled.unwrap_or_else(|error| failure_response(error.into()));
            let goes_on = !is_last
                && matches!(
                    response,
                    StepResponse::Done | StepResponse::Read { .. } | StepResponse::Queued
                );
            if matches!(response, StepResponse::Contended) {
                self.release_dots();
            }
            if !goes_on {
                last = Some((answer, response));
                break;
            }
            drop(answer.send(response));
        }
        // Leave before responding, because the runner may have this node join again.
        two_phase.participants.remove(id);
        if let Some((answer, response)) = last {
            drop(answer.send(response));
        }
        if let Some(proposal) = &mut self.proposal
            && let Some(committed) = Box::pin(proposal.await_commit_decision()).await
        {
            if committed {
                OptionFuture::from(self.ticket.as_ref().map(StepTicket::await_earlier_cuts)).await;
                proposal.republish_pubsub_messages();
            }
            proposal.apply_outcome(committed).await;
        }
        self.unlock();
    }

    async fn handle_action(&mut self, action: Action) -> Result<StepResponse, CommandError> {
        let mode_of = |shared| {
            if shared {
                KeyLockMode::Shared
            } else {
                KeyLockMode::Exclusive
            }
        };
        if matches!(
            action,
            Action::Reserve { .. } | Action::Prepare { .. } | Action::PrepareDivisible { .. }
        ) {
            self.guard.iter().for_each(KeyLockGuard::stop_reads);
        }
        match action {
            // A request that was delayed or repeated must not release the dots of a proposal.
            Action::LockAndReserve { .. } | Action::Reserve { .. } | Action::Confirm
                if self
                    .proposal
                    .as_ref()
                    .is_some_and(StepProposal::has_proposed) =>
            {
                Ok(StepResponse::Declined)
            }
            Action::Lock {
                waits,
                shared,
                quorum,
                queries,
            } => {
                (self.mode, self.quorum) = (mode_of(shared), quorum);
                self.lock_and_read(
                    &queries,
                    if waits {
                        LockWait::InOrder
                    } else {
                        LockWait::Never
                    },
                )
                .await
            }
            Action::Read { queries } => self.lock_and_read(&queries, LockWait::Never).await,
            Action::LockAndReserve {
                wait,
                shared,
                quorum,
                queries,
                counts,
                ..
            } => {
                (self.mode, self.quorum) = (mode_of(shared), quorum);
                let mut response = self.lock_and_read(&queries, wait).await?;
                if let StepResponse::Read { regions, found } = &mut response {
                    self.note_new_keys(&queries, found);
                    self.reserve_dots_if_possible(&counts, regions, found);
                }
                Ok(response)
            }
            Action::TakeOver { regions } => self.become_coordinator_of(regions).await,
            Action::LockAll { regions } => self.lock_all_keys(regions).await,
            Action::Reserve { counts, grows } => self.reserve_dots(map_of(counts), grows).await,
            Action::Prepare { intents } => self.prepare(intents, false).await,
            Action::PrepareDivisible { intents } => self.prepare(intents, true).await,
            Action::Commit {
                quorum,
                fed,
                blocking,
            } => Ok(self.commit(quorum, fed, blocking).await),
            Action::Confirm => {
                self.release_dots();
                Ok(done_or_declined(
                    self.confirm_still_coordinator(|_| true).await,
                ))
            }
            Action::Leave => Ok(StepResponse::Done),
        }
    }

    /// Records this node's term for each region, taking the region over if needed. Returns false if that fails, or if a term has
    /// changed during the step.
    async fn try_acquire_coordinator_terms(
        &mut self,
        regions: &BTreeSet<Region>,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let (two_phase, is_read) = (&self.two_phase, self.mode == KeyLockMode::Shared);
        if !regions
            .iter()
            .all(|it| two_phase.replica.is_valid_region(*it))
        {
            return Ok(false);
        }
        regions
            .iter()
            .for_each(|region| _ = takeover::term_or_start_takeover(&two_phase.consensus, *region));
        let scripts = &two_phase.core.running_scripts;
        for &region in regions {
            scripts.await_slow_script_or_busy_error(region).await?;
            let term = match takeover::await_takeover_if_coordinator(
                &two_phase.consensus,
                region,
                deadline,
            )
            .await
            {
                Ok(term) => term,
                Err(TakeoverError::NoMajority)
                    if self.mode != KeyLockMode::Everything
                        && entry::may_run_without_majority(
                            &two_phase.core,
                            region,
                            self.quorum,
                            is_read,
                        )
                        && stand_ins::may_skip_takeover(
                            &two_phase.core,
                            &two_phase.core.view.load(),
                            region,
                            self.quorum,
                            is_read,
                        ) =>
                {
                    self.pinned.extend(
                        two_phase
                            .consensus
                            .anti_entropy
                            .pin_unowned_regions(&[region]),
                    );
                    Term::NONE
                }
                Err(_) => return Ok(false),
            };
            if *self.terms.entry(region).or_insert(term) != term {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn has_undecided_intent_locks(&self) -> bool {
        self.terms
            .keys()
            .any(|region| self.two_phase.locks.has_undecided_intent_locks(*region))
    }

    /// Releases the step's locks. A part that was written with a sloppy quorum, and is not applied here yet, may still arrive and
    /// update this node's counter shares. Later increments in its region therefore start new shares, so that they cannot conflict
    /// with it. See rule 3 (counters).
    fn unlock(&mut self) {
        let replica = &self.two_phase.replica;
        for part in self.sloppy.drain(..) {
            if !replica.has_seen_dot(part.region, part.dot) {
                replica.evaluator().start_new_counter_shares(part.region);
            }
        }
        drop(self.proposal.take());
        (self.guard, self.ticket) = (None, None);
        if self.place.take().is_some() {
            self.two_phase.locks.notify_request_withdrawn();
        }
    }

    async fn become_coordinator_of(
        &mut self,
        regions: Vec<Region>,
    ) -> Result<StepResponse, CommandError> {
        let regions = set_of(regions);
        let deadline = self.two_phase.core.call_deadline();
        let has_all = self
            .try_acquire_coordinator_terms(&regions, deadline)
            .await?;
        // Discard the terms recorded so far, since they may already be outdated: taking over one region can start a new
        // term for all databases of its partition. The step would otherwise fail when it notices that the term has changed.
        self.terms.clear();
        Ok(done_or_declined(has_all))
    }

    async fn lock_all_keys(&mut self, regions: Vec<Region>) -> Result<StepResponse, CommandError> {
        let mut regions = set_of(regions);
        let deadline = self.two_phase.core.call_deadline();
        if !self
            .try_acquire_coordinator_terms(&regions, deadline)
            .await?
        {
            return Ok(StepResponse::Declined);
        }
        if let Some(refusal) = self
            .lock_keys_or_return_refusal(&KeyIds::new(), LockWait::InOrder, deadline)
            .await
        {
            return Ok(refusal);
        }
        if self.has_undecided_intent_locks() {
            return Ok(StepResponse::Contended);
        }
        regions.retain(|region| !self.two_phase.replica.clock(*region).is_empty());
        Ok(self.build_read_response(&regions, Vec::new())?)
    }

    /// Locks the keys of the queries, and reads the requested rows.
    async fn lock_and_read(
        &mut self,
        queries: &[Query],
        wait: LockWait,
    ) -> Result<StepResponse, CommandError> {
        let two_phase = self.two_phase.clone();
        let (replica, deadline) = (&two_phase.replica, two_phase.core.call_deadline());
        let keys: Option<KeyIds> = queries.iter().map(|it| KeyId::of_row(it.row())).collect();
        let Some(keys) = keys else {
            return Ok(StepResponse::Declined);
        };
        if let Some(rows) = two_phase
            .core
            .disk_reads()
            .slow_rows(queries.iter().map(|it| it.row().clone()))
        {
            Box::pin(two_phase.core.disk_reads().read_ahead(rows)).await;
        }
        let regions = set_of(keys.iter().map(|key| key.region(replica.partitions())));
        if !self
            .try_acquire_coordinator_terms(&regions, deadline)
            .await?
        {
            return Ok(StepResponse::Declined);
        }
        if let Some(refusal) = self
            .lock_keys_or_return_refusal(&keys, wait, deadline)
            .await
        {
            return Ok(refusal);
        }
        // A participant does not see the commands, so any write may be one that decides.
        let may_decide = |it: &Region| {
            self.mode != KeyLockMode::Shared
                && stand_ins::is_guarded(&two_phase.core, *it, self.quorum)
        };
        if two_phase.locks.any_unlocked_while_undecided(&keys)
            && (self.quorum.strict == Some(true) || regions.iter().any(may_decide))
        {
            return Ok(failure_response(CommandResult::too_few_replicas(
                entry::KEYS_LOCKED_ERROR,
            )));
        }
        let vetted = match self.read_and_merge_sloppy_quorum(queries).await {
            Ok(vetted) => vetted,
            Err(_) if two_phase.core.has_view_changed_recently() => {
                return Ok(StepResponse::Declined);
            }
            Err(why) => return Ok(failure_response(CommandResult::too_few_replicas(why))),
        };

        let is_large = queries.len() >= crate::MANY_ARGUMENTS;
        let _in_progress = regions
            .first()
            .filter(|_| is_large)
            .map(|region| two_phase.core.begin_large_operation(*region));
        let (mut found, now) = (Vec::new(), two_phase.core.env.now_ms());
        for (query, key) in queries.iter().zip(keys) {
            if row_answers::is_just_answered(query, &found) {
                continue;
            }
            let region = key.region(replica.partitions());
            let head = RowKey::head_of(query.row()).unwrap_or_default();
            let key_set = || KeySet::from_iter([key.1]);
            two_phase
                .consensus
                .transfers
                .await_keys_released(region, key_set)
                .await;
            let cell = replica.evaluator().read_rows_with_key_locked(key, |rows| {
                row_answers::answer_query(rows, query, &mut found)?;
                rows.read_row(&head)
            })?;
            // Abort the step if the key has changed since the step first read it. This can happen despite the key's lock, because
            // hint delivery and anti-entropy do not take it. See also rule 12 (late versions).
            let digest = cell.summary().map_or(0, KeySummary::digest);
            let is_late = |it: &PeerCheckedVersions| {
                let stale = it.peers_with_stale_answers(replica.remote_write_counts());
                it.unchecked_peers(&cell).chain(stale).next().is_some()
            };
            if *self.digests.entry(head.clone()).or_insert(digest) != digest
                || vetted.get(&region).is_some_and(is_late)
            {
                return Ok(StepResponse::Declined);
            }
            if matches!(query, Query::Row { row } | Query::HeadAndEnds { row, .. } if *row == head)
            {
                let offset = two_phase.rounds.key_watcher.watch_digest_offset(&head);
                found.extend((offset != 0).then(|| Found::DigestOffset {
                    head: head.clone(),
                    offset,
                }));
                if let Ok(RowKey { db, key, .. }) = RowKey::decode(head) {
                    replica.access_stats().record_access(
                        db,
                        &key,
                        now,
                        self.mode == KeyLockMode::Exclusive,
                    );
                }
            }
        }
        let reapable = regions.iter().filter(|region| {
            !vetted.contains_key(region)
                && two_phase
                    .consensus
                    .lost_copies
                    .may_delete_expired(&two_phase.core, **region)
        });
        found.extend(reapable.map(|&region| Found::Reapable { region }));
        if self.two_phase.locks.has_undecided_intents()
            && self.two_phase.core.view.load().all_support(CLEAN_DELETIONS)
        {
            found.push(Found::UndecidedSteps);
        }
        Ok(self.build_read_response(&regions, found)?)
    }

    /// Reads the queried keys from a sloppy quorum, and merges their versions into this replica. This applies only to regions in
    /// which the step has no term, because no majority of owners is reachable.
    fn read_and_merge_sloppy_quorum(
        &self,
        queries: &[Query],
    ) -> impl Future<Output = Result<BTreeMap<Region, PeerCheckedVersions>, WriteError>> {
        let (two_phase, quorum, writes) = (
            &self.two_phase,
            self.quorum,
            self.mode != KeyLockMode::Shared,
        );
        let mut heads = BTreeMap::<Region, BTreeSet<Bytes>>::new();
        for row in queries.iter().map(Query::row) {
            if let Some(region) = RowKey::region_of(row, two_phase.replica.partitions())
                && self.terms.get(&region) == Some(&Term::NONE)
            {
                let head = RowKey::head_of(row);
                heads.entry(region).or_default().extend(head);
            }
        }
        let reading = heads.into_iter().map(move |(region, heads)| async move {
            let heads = Vec::from_iter(heads);
            let merged =
                sloppy::read_and_merge_sloppy_quorum(two_phase, (region, &heads), quorum, writes);
            Ok((region, merged.await?))
        });
        try_join_all(reading).map(|responders| responders.map(map_of))
    }

    /// Builds a read response from `query_results` and each region's term and dot counter.
    fn build_read_response(
        &self,
        regions: &BTreeSet<Region>,
        query_results: Vec<Found>,
    ) -> Result<StepResponse, Fault> {
        let terms = self.terms.iter().filter(|(at, _)| regions.contains(at));
        let evaluator = self.two_phase.replica.evaluator();
        let regions = terms.map(|(&at, &term)| Ok((at, (term, evaluator.reserve_dots(at, 0)?))));
        Ok(StepResponse::Read {
            regions: regions.collect::<Result<_, Fault>>()?,
            found: query_results,
        })
    }

    /// Reserves dots for a step that may yet lock further keys. In any unusual state it reserves none: the runner then sends
    /// [`Action::Reserve`], which finds out what the step may do.
    fn reserve_dots_if_possible(
        &mut self,
        counts: &[(Region, u64)],
        regions: &mut Vec<(Region, (Term, DotSource))>,
        found: &mut Vec<Found>,
    ) {
        let two_phase = &self.two_phase;
        let is_held = |(region, term): (&Region, &Term)| {
            two_phase.consensus.fences.term(*region) == Some(*term)
                && !two_phase.core.has_slow_script_in(*region)
        };
        if counts.is_empty()
            || !self.terms.iter().all(is_held)
            || !two_phase
                .replica
                .write_acceptance()
                .accepts(AcceptedWrites::Leaving)
        {
            return;
        }
        self.proposal = None;
        let mut all = map_of(regions.drain(..));
        for &(region, count) in counts.iter().filter(|it| is_valid_count(it.1)) {
            if let Some(&term) = self.terms.get(&region)
                && let Ok(dots) = self.reserved.reserve(two_phase, (region, term), count)
            {
                all.insert(region, (term, dots));
                found.push(Found::Reserved { region, count });
            }
        }
        regions.extend(all);
        self.proposal = Some(StepProposal::for_parts(
            &two_phase.consensus,
            self.reserved.possible_parts(),
        ));
    }

    /// Releases the dots of a step that has proposed none of them, and will not.
    fn release_dots(&mut self) {
        self.proposal = None;
        self.reserved.release_beyond(&self.two_phase, &[]);
    }

    /// Reserves `counts` dots in the regions that the step writes. For regions that the step only read, confirms that this node
    /// is still the coordinator; that is enough, because the step already holds all its locks.
    async fn reserve_dots(
        &mut self,
        counts: BTreeMap<Region, u64>,
        adds_data: bool,
    ) -> Result<StepResponse, CommandError> {
        self.release_dots();
        let (two_phase, replica) = (&self.two_phase, &self.two_phase.replica);
        let is_held = |(region, term): (&Region, &Term)| match *term {
            Term::NONE => two_phase.core.may_issue_dots(),
            term => two_phase.consensus.fences.term(*region) == Some(term),
        };
        if !self
            .confirm_still_coordinator(|at| !counts.contains_key(at))
            .await
            || !self.terms.iter().all(is_held)
        {
            return Ok(StepResponse::Declined);
        }
        if adds_data {
            replica
                .write_acceptance()
                .check_accepts(AcceptedWrites::Leaving)?;
        }
        let (mut regions, mut parts) = (Vec::new(), Vec::new());
        for (&region, &term) in &self.terms {
            if let Some(&count) = counts.get(&region)
                && is_valid_count(count)
            {
                let dots = self.reserved.reserve(two_phase, (region, term), count)?;
                let dot = Dot::new(dots.last.actor, dots.last.counter + count);
                parts.push(IntentPart { region, term, dot });
                regions.push((region, (term, dots)));
            }
        }
        (parts, self.sloppy) = parts.into_iter().partition(IntentPart::needs_majority);
        if let Some(ticket) = self.ticket.as_ref().filter(|_| !self.sloppy.is_empty()) {
            ticket.pass_at_once();
        }
        self.proposal = Some(StepProposal::for_parts(&two_phase.consensus, parts));
        Ok(StepResponse::Read {
            regions,
            found: Vec::new(),
        })
    }

    async fn prepare(
        &mut self,
        intents: Vec<Intent>,
        is_divisible: bool,
    ) -> Result<StepResponse, CommandError> {
        let mut parts = Vec::from_iter(intents.iter().flat_map(Intent::parts).copied());
        parts.sort_unstable();
        let (Some(proposal), Some(ticket)) = (&mut self.proposal, &self.ticket) else {
            return Ok(StepResponse::Declined);
        };
        if !proposal.try_narrow_to(&parts) {
            return Ok(StepResponse::Declined);
        }
        let elsewhere = intents.iter().flat_map(|it| &it.elsewhere);
        let elsewhere = Vec::from_iter(elsewhere.map(|it| it.region.partition));
        self.reserved.release_beyond(&self.two_phase, &parts);
        proposal.contents.is_divisible = is_divisible;
        let (undecoded, began) = (
            intents.into_iter().map(|it| (it, Vec::new())).collect(),
            Instant::now(),
        );
        let proposed = proposal.propose(undecoded).await;
        self.two_phase
            .participants
            .record_prepare_time(began.elapsed());
        match proposed {
            Ok(()) => {
                ticket.pass(elsewhere).await;
                proposal.mark_chosen();
                Ok(StepResponse::Done)
            }
            Err(StepCommitError::Fault(fault)) => Err(fault.into()),
            Err(_) => Ok(StepResponse::Declined),
        }
    }

    async fn commit(
        &mut self,
        quorum: Quorum,
        ready_keys: Vec<Bytes>,
        is_blocking_command: bool,
    ) -> StepResponse {
        // The step may have used none of the keys that it has locked here.
        if !self
            .proposal
            .as_ref()
            .is_some_and(StepProposal::has_proposed)
        {
            self.release_dots();
        }
        let mut proposal = self
            .proposal
            .take()
            .unwrap_or_else(|| StepProposal::for_parts(&self.two_phase.consensus, Vec::new()));
        proposal.contents.writer = quorum.writer;
        OptionFuture::from(self.ticket.as_ref().map(StepTicket::await_earlier_cuts)).await;
        proposal.apply_outcome(true).await;
        self.unlock();
        let reached = proposal.await_quorum(quorum).await;
        let (waiters, done) = (
            self.two_phase.rounds.waiters.clone(),
            StartedCommand::Done(Reply::Nil.into()),
        );
        let serving = waiters.delay_reply_for_blocked_clients(
            ReadyKeys::Heads(ready_keys),
            is_blocking_command,
            done,
        );
        self.two_phase.core.await_finished(serving).await;
        if self.mode == KeyLockMode::Everything {
            // Wake the clients that are blocked on a deleted consumer group.
            self.two_phase
                .rounds
                .waiters
                .clone()
                .recheck_blocked_keys()
                .await;
        }
        reached.map_or_else(
            |why| failure_response(proposal::unknown_outcome_error(&why)),
            |_| StepResponse::Done,
        )
    }

    fn confirm_still_coordinator(
        &self,
        region_filter: impl Fn(&Region) -> bool,
    ) -> impl Future<Output = bool> {
        let two_phase = &self.two_phase;
        let all = self.terms.iter().map(|(at, term)| (*at, *term));
        let terms =
            Vec::from_iter(all.filter(|(at, term)| *term != Term::NONE && region_filter(at)));
        async move { takeover::confirm_terms_are_current(&two_phase.consensus, &terms).await }
    }
}

fn is_valid_count(dots: u64) -> bool {
    (1..=u32::MAX.into()).contains(&dots)
}

fn failure_response(CommandResult { outcome, reply, .. }: CommandResult) -> StepResponse {
    StepResponse::Failed { outcome, reply }
}

//! Quorum reads: query replicas until R have responded, merge their versions, evaluate the command, and repair stale replicas.
//!
//! A read takes one round trip. The query carries the row's local dots. The response lists the versions missing locally, the dots
//! that were superseded, and the dots that the peer has not seen. If a replica is slow, the next one is queried too.
//!
//! A coordinator that holds [leases](super::leadership::lease) reads locally.
//!
//! A peer's response for a head row includes the digest of the key's elements. If that differs from the local digest, the
//! differing elements are found by comparing digests of row ranges, and merged. Unlike in anti-entropy, the peer's clock is not
//! merged.

pub(super) mod vetted;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use smallvec::SmallVec;
use tokio::time::error::Elapsed;
use tokio::time::{Duration, Instant, timeout_at};

use self::vetted::{Dots, PeerCheckedVersions};
use super::leadership::lease::HeldLeases;
use super::repair::sync::{AntiEntropyPuller, SyncError};
use super::shared::change_stream::ChangeStreams;
use super::shared::hooks::Subscribers;
use super::shared::large::{LargeTransfers, VersionedValues};
use super::shared::load::LoadGuard;
use super::shared::lost_copies::ReplicaLossTracker;
use super::shared::peer_latency::PeerLatencies;
use super::shared::quorum::{Nodes, RequiredQuorum, nodes_counted_in_quorum};
use super::shared::trace::{self, TraceEvent};
use super::shared::transaction;
use super::shared::watched::KeyWatcher;
use super::{CommandResult, Replicator, StartedCommand, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::memory::Budget;
use redynamo_base::metrics;
use redynamo_causality::cell::value_data_by_dot;
use redynamo_causality::{Cell, Dot, DotComparison, StringData, Version};
use redynamo_cluster::ClusterView;
use redynamo_cluster::view::ReplicaSlot;
use redynamo_commands::{Answer, Call};
use redynamo_model::{Delta, Fault, RowKey, View};
use redynamo_peer::{DeltaRequest, Request, Response, RowQuestion};
use redynamo_replica::AccessRequest;
use redynamo_resp::Reply;

/// The largest collection, in rows, that a read repairs if this node already has all acknowledged writes. Larger ones are left to
/// anti-entropy.
const MAX_READ_REPAIR_ROWS: u64 = 16_384;

/// The error for a command whose rows receive new versions faster than peers can be queried about them.
const KEEPS_CHANGING_ERROR: &str = "other nodes keep changing this key";

/// A command that changes nothing.
pub(crate) type ReadCommand = fn(&Call, &mut View) -> Answer;

/// One peer's results for the queried rows; `None` if the peer failed or does not vote.
type PeerAnswers = (NodeId, Option<Vec<AnswerWithDigest>>);

/// A peer's result for a row, and the local digest of the key's elements at the time of the query.
type AnswerWithDigest = (DotComparison, u128);

/// Row keys with a peer's result for each.
struct AnsweredRows<'a>(&'a [Bytes], &'a mut [AnswerWithDigest]);

impl VersionedValues for AnsweredRows<'_> {
    fn versioned_values_mut(&mut self) -> impl Iterator<Item = (&Bytes, Dot, &mut StringData)> {
        let rows = self.0.iter().zip(&mut *self.1);
        rows.flat_map(|(row, (answer, _))| {
            value_data_by_dot(&mut answer.change.new).map(move |(dot, text)| (row, dot, text))
        })
    }
}

fn has_large_value((answer, _): &AnswerWithDigest) -> bool {
    let is_large = |version: &Version| {
        version
            .payload
            .value_data()
            .and_then(StringData::as_large)
            .is_some()
    };
    answer.change.new.iter().any(is_large)
}

/// The state of a quorum query in progress.
struct QuorumQuery<'a> {
    region: Region,
    rows: &'a [Bytes],
    asked: FuturesUnordered<BoxFuture<'a, PeerAnswers>>,
    /// Peers whose responses are merged and count toward the quorum.
    responders: Nodes,
    /// Peers that have not answered, and when each was asked.
    pending: SmallVec<(NodeId, Instant), 4>,
    /// Peers to ask in place of failed or slow ones.
    left: std::slice::Iter<'a, NodeId>,
    /// Peers that were asked because others were slow.
    hedges: Nodes,
    /// The last dot that this node issued before the query began.
    last_own: Dot,
    vetted: PeerCheckedVersions,
}

/// The parameters of a quorum read: the peers to query, the number that must respond, and the timeout.
pub(crate) struct QuorumReadPlan {
    /// The number of peers that must respond.
    pub others: usize,
    /// The peers in order of preference. As many as must respond are queried first; the rest replace failed or slow ones.
    pub candidates: Nodes,
    /// The timeout of the whole query.
    pub timeout: Duration,
}

/// The result of merging a peer's response.
struct AnswerMergeResult {
    /// The head rows of keys whose element digests differ at the peer.
    differing: Vec<Bytes>,
    /// The head rows of collections that differ at the peer and have more than [`MAX_READ_REPAIR_ROWS`] rows. Their repair may be left to
    /// anti-entropy.
    large: Vec<Bytes>,
}

/// Coordinates reads of one region's keys. A read is served locally if this node alone is a quorum or holds read leases.
/// Otherwise it queries a quorum, and repairs stale replicas.
pub(crate) struct QuorumReader {
    core: Arc<Replicator>,
    load: Arc<Budget>,
    leases: Arc<HeldLeases>,
    anti_entropy: Arc<AntiEntropyPuller>,
    streams: Arc<ChangeStreams>,
    transfers: Arc<LargeTransfers>,
    peer_latencies: Arc<PeerLatencies>,
    key_watcher: Arc<KeyWatcher>,
    publisher: Arc<dyn Subscribers>,
    lost_copies: Arc<ReplicaLossTracker>,
}

impl QuorumReader {
    #[expect(clippy::too_many_arguments)]
    pub(crate) fn new(
        core: &Arc<Replicator>,
        in_flight_budget: &Arc<Budget>,
        leases: &Arc<HeldLeases>,
        anti_entropy: &Arc<AntiEntropyPuller>,
        streams: &Arc<ChangeStreams>,
        transfers: &Arc<LargeTransfers>,
        peer_latencies: &Arc<PeerLatencies>,
        key_watcher: &Arc<KeyWatcher>,
        publisher: &Arc<dyn Subscribers>,
        lost_copies: &Arc<ReplicaLossTracker>,
    ) -> Arc<Self> {
        Arc::new(QuorumReader {
            core: core.clone(),
            load: in_flight_budget.clone(),
            leases: leases.clone(),
            anti_entropy: anti_entropy.clone(),
            streams: streams.clone(),
            transfers: transfers.clone(),
            peer_latencies: peer_latencies.clone(),
            key_watcher: key_watcher.clone(),
            publisher: publisher.clone(),
            lost_copies: lost_copies.clone(),
        })
    }

    pub(crate) fn start_read(
        self: &Arc<Self>,
        view: &ClusterView,
        region: Region,
        task: Task,
        command: ReadCommand,
    ) -> StartedCommand {
        if view.is_sole_replica(region) && view.counts_in_quorum(view.me) {
            return self.read_without_peers(view, region, &task, command);
        }
        if let Some(finished) = self.read_if_leased(view, region, &task, command) {
            return StartedCommand::Done(finished);
        }
        let owners = view.ring.owner_count(region);
        let need = self.core.quorums.for_read_task(&task, owners);
        let (here, asking) = self.plan_read(view, region, need);
        if asking.others == 0 {
            return self.read_without_peers(view, region, &task, command);
        }
        let entered = match LoadGuard::admit(&self.load, view, &task.args) {
            Ok(entered) => entered,
            Err(overloaded) => return StartedCommand::Done(overloaded),
        };
        let this = self.clone();
        StartedCommand::Later(Box::pin(async move {
            let _entered = entered;
            let _pinned = this.anti_entropy.pin_unowned_regions(&[region]);
            let rows = head_rows_of(region, &task);
            let began = Instant::now();
            let was_sound = this
                .core
                .replica
                .write_acceptance()
                .check_operational()
                .is_ok();
            let (responders, finished) = loop {
                let (responders, vetted) = match this.merge_from_peers(region, &rows, &asking).await
                {
                    Ok(responders) => responders,
                    Err(fault) => return CommandResult::too_few_replicas(fault),
                };
                // Fail the read if the local store failed meanwhile. Peers sent only the versions that this node lacked, and the
                // failure may have lost some that it held only in memory.
                let why = if was_sound
                    && this
                        .core
                        .replica
                        .write_acceptance()
                        .check_operational()
                        .is_err()
                {
                    "the store of this node has just failed".to_owned()
                } else if responders.len() < asking.others {
                    let have = need.replicas - asking.others + responders.len();
                    format!("{have} of {} replicas answered", need.replicas)
                } else {
                    let waited = began.elapsed();
                    trace::record_event(TraceEvent::Enough(
                        responders.len() + usize::from(here.is_some()),
                    ));
                    match this
                        .read_local_if_peers_checked(region, &task, command, &vetted, |_| true)
                    {
                        Some(finished) => {
                            metrics::read_waited(need.replicas, waited);
                            break (responders, finished);
                        }
                        None if waited < asking.timeout => continue,
                        None => KEEPS_CHANGING_ERROR.to_owned(),
                    }
                };
                metrics::READ_QUORUM_FAILURES.increment();
                return CommandResult::too_few_replicas(why);
            };
            if !task.quorum.report {
                return finished;
            }
            let responders = here.into_iter().chain(responders);
            this.core
                .with_quorum_report(finished, region, need.replicas, responders)
        }))
    }

    /// Reads locally under leases. Returns `None` if leases are lacking, the node may have lost data, or an expired key must be
    /// deleted first.
    #[inline]
    pub(crate) fn read_if_leased(
        &self,
        view: &ClusterView,
        region: Region,
        task: &Task,
        command: ReadCommand,
    ) -> Option<CommandResult> {
        let owners = view.ring.owner_count(region);
        let need = self.core.quorums.for_read_task(task, owners);
        if !self.leases.allow_local_read(view, region, need.replicas) {
            return None;
        }
        let is_final = |has_met_expired: bool| {
            self.core
                .replica
                .write_acceptance()
                .check_operational()
                .is_ok()
                && self.core.may_issue_dots()
                && !(has_met_expired && self.lost_copies.may_delete_expired(&self.core, region))
        };
        let vetted = PeerCheckedVersions::default();
        let finished =
            self.read_local_if_peers_checked(region, task, command, &vetted, is_final)?;
        metrics::LEASED_READS.increment();
        trace::record_event(TraceEvent::Leased);
        Some(if task.quorum.report {
            self.with_quorum_report_from_leases(finished, region, need.replicas)
        } else {
            finished
        })
    }

    /// Reads from the local replica only, when this node alone satisfies the read quorum.
    #[inline]
    fn read_without_peers(
        &self,
        view: &ClusterView,
        region: Region,
        task: &Task,
        command: ReadCommand,
    ) -> StartedCommand {
        let had_failed = self.core.replica.committer().has_failed();
        let finished = self
            .read_local_if_peers_checked(
                region,
                task,
                command,
                &PeerCheckedVersions::default(),
                |_| true,
            )
            .unwrap_or_else(|| CommandResult::too_few_replicas(KEEPS_CHANGING_ERROR));
        trace::record_event(TraceEvent::Enough(1));
        let finished = if task.quorum.report {
            self.core.with_quorum_report(finished, region, 1, [view.me])
        } else {
            finished
        };
        self.core
            .reply_once_stored(finished, Some(region), had_failed)
    }

    /// Returns whether this node counts toward the read quorum, and which peers to query: owners first, then stand-ins.
    pub(crate) fn plan_read(
        &self,
        view: &ClusterView,
        region: Region,
        need: RequiredQuorum,
    ) -> (Option<NodeId>, QuorumReadPlan) {
        let slots = view.replica_slots(region);
        // A single node has no peer to query, so it reads its own store even after a storage failure.
        let counts_here =
            |slot: &ReplicaSlot| slot.counts_in_quorum(0, need.strict) || view.is_sole_member();
        let is_counted = slots.iter().any(|it| it.node == view.me && counts_here(it));
        let here = is_counted.then_some(view.me);
        let others =
            nodes_counted_in_quorum(&slots, 0, need.strict).filter(|node| *node != view.me);
        let candidates = others.collect();
        let asking = QuorumReadPlan {
            others: need.replicas - usize::from(here.is_some()),
            candidates,
            timeout: self.core.timeout,
        };
        (here, asking)
    }

    /// Evaluates a quorum read on the local rows. Returns `None` if they have since gained a version that was not checked against
    /// the responding peers, or if `accept_result` rejects the result. Its argument is [`View::has_read_expired_key`].
    #[inline]
    fn read_local_if_peers_checked(
        &self,
        region: Region,
        task: &Task,
        command: ReadCommand,
        checked: &PeerCheckedVersions,
        accept_result: impl FnOnce(bool) -> bool,
    ) -> Option<CommandResult> {
        let mut misses = Vec::new();
        let call = task.as_call();
        let demand = AccessRequest {
            keys: &|| task.key_set(),
            length: task.expected_duration(&self.core.replica),
            may_refuse: true,
        };
        let now = self.core.env.now_ms();
        let (answer, has_met_expired) =
            self.core
                .replica
                .with_view_of_keys((region, demand), now, |view| {
                    trace::record_event(TraceEvent::Locked);
                    if !self.have_peers_checked_versions(checked, task, |key| view.cell(key)) {
                        None
                    } else if transaction::is_watch_fingerprint_command(call.spec) {
                        Some((
                            self.key_watcher.watch_key(&call, view),
                            view.has_read_expired_key(),
                        ))
                    } else {
                        misses = self.publisher.key_miss_events(task, view);
                        Some((
                            task.run_read(command, &self.core.site, view),
                            view.has_read_expired_key(),
                        ))
                    }
                })?;
        trace::record_event(TraceEvent::Evaluated);
        accept_result(has_met_expired).then(|| {
            self.publisher.publish_keyspace_events(misses);
            answer.into()
        })
    }

    /// Returns whether the peers' responses to a quorum read cover every local version of the command's keys. A version that
    /// arrived later may be one that a peer knows is deleted. `read_cell` reads a key under the region's lock. Unreadable rows
    /// are skipped, since the command will fail on them.
    pub(crate) fn have_peers_checked_versions(
        &self,
        checked: &PeerCheckedVersions,
        task: &Task,
        mut read_cell: impl FnMut(&[u8]) -> Result<Arc<Cell>, Fault>,
    ) -> bool {
        checked.is_empty()
            || checked
                .peers_with_stale_answers(self.core.replica.remote_write_counts())
                .next()
                .is_none()
                && task
                    .as_call()
                    .keys()
                    .filter_map(|key| read_cell(key).ok())
                    .all(|cell| checked.unchecked_peers(&cell).next().is_none())
    }

    /// Queries peers about rows, and merges their versions locally. Returns the peers that responded, which may be too few, and
    /// the versions that were checked against each.
    pub(crate) async fn merge_from_peers(
        &self,
        region: Region,
        rows: &[Bytes],
        plan: &QuorumReadPlan,
    ) -> Result<(Nodes, PeerCheckedVersions), Fault> {
        if plan.others == 0 || rows.is_empty() {
            return Ok((Nodes::new(), PeerCheckedVersions::default()));
        }
        let mut question = self.start_query(region, rows, plan)?;
        let pending = question.pending.iter();
        let delays = pending.map(|(peer, _)| self.peer_latencies.hedge_delay(*peer));
        let late = delays.max().unwrap_or_default();
        let now = Instant::now();
        let mut deadline = now + plan.timeout;
        let mut late_at = now + late;
        while question.responders.len() < plan.others {
            match timeout_at(late_at.min(deadline), question.asked.next()).await {
                Ok(Some((peer, Some(answers)))) => {
                    self.merge_answers_toward_quorum(&mut question, peer, answers, deadline)
                        .await?;
                    self.requery_unchecked_peers(&mut question)?;
                }
                // Replace a failed peer with the next candidate.
                Ok(Some((peer, None))) => {
                    trace::record_event(TraceEvent::Refused(peer));
                    question.pending.retain(|(pending, _)| *pending != peer);
                    self.query_next_peer(&mut question);
                }
                Err(_) if late_at < deadline => {
                    late_at = deadline;
                    self.send_hedged_reads(&mut question);
                }
                Err(_) => match self.core.progress.extended_deadline(Some(region)) {
                    Some(later) => (deadline, late_at) = (later, later),
                    None => break,
                },
                Ok(None) => break,
            }
        }
        self.record_slow_peers(&question);
        let vetted = question.vetted.retain_peers(&question.responders);
        Ok((question.responders, vetted))
    }

    /// Queries a peer again if this node has since received versions that the peer may have deleted. See rule 12 (late versions).
    fn requery_unchecked_peers<'a>(&'a self, query: &mut QuorumQuery<'a>) -> Result<(), Fault> {
        let vetted = &query.vetted;
        let mut unsure: Nodes = vetted
            .peers_with_stale_answers(self.core.replica.remote_write_counts())
            .collect();
        for row in query.rows {
            let cell = self.core.replica.reader().read_cell(query.region, row)?;
            unsure.extend(vetted.unchecked_peers(&cell));
        }
        for peer in unsure {
            if let Some(at) = query.responders.iter().position(|it| *it == peer) {
                tracing::trace!(%peer, "a newer version arrived after the peer was queried");
                query.responders.remove(at);
                self.add_peer_to_query(query, peer);
            }
        }
        Ok(())
    }

    /// Merges the rows in a peer's response into this replica, and counts the peer toward the read quorum. If data that the
    /// read needs cannot be fetched from the peer, the next peer is queried instead.
    async fn merge_answers_toward_quorum<'a>(
        &'a self,
        query: &mut QuorumQuery<'a>,
        peer: NodeId,
        mut answers: Vec<AnswerWithDigest>,
        deadline: Instant,
    ) -> Result<(), Fault> {
        trace::record_event(TraceEvent::Answered(peer));
        self.record_answer_latency(query, peer);
        let region = query.region;
        let rows = query.rows;
        let mut turn = None;
        if answers.iter().any(has_large_value) {
            let mut rows = AnsweredRows(rows, &mut answers);
            let fetching = self
                .transfers
                .fetch_response_values((peer, region), &mut rows, None);
            let Ok(fetched) = Box::pin(fetching).await else {
                self.query_next_peer(query);
                return Ok(());
            };
            turn = fetched;
        }
        let received = answers.iter().flat_map(|(answer, _)| &answer.change.new);
        let dots = received.map(|version| version.dot);
        query.vetted.mark_checked(peer, dots);
        let AnswerMergeResult {
            mut differing,
            large,
        } = self.merge_answers(peer, query, answers)?;
        drop(turn);
        let has_all = || Box::pin(self.leases.has_all_writes_of(peer, region));
        if !large.is_empty() && !has_all().await {
            differing.extend(large);
        }
        // If a collection's elements cannot be synced with the peer, it still counts if this node has all its acknowledged writes.
        let synced = self
            .sync_collection_elements(peer, region, &differing, deadline)
            .await;
        if matches!(synced, Ok(Ok(()))) || has_all().await {
            query.responders.push(peer);
        } else {
            self.query_next_peer(query);
        }
        Ok(())
    }

    /// Syncs the elements of keys whose digests differ at a peer.
    async fn sync_collection_elements(
        &self,
        peer: NodeId,
        region: Region,
        head_rows: &[Bytes],
        deadline: Instant,
    ) -> Result<Result<(), SyncError>, Elapsed> {
        if head_rows.is_empty() {
            return Ok(Ok(()));
        }
        let levelling = self.anti_entropy.sync_keys(peer, region, head_rows);
        let progress = &self.core.progress;
        Box::pin(progress.timeout_at(Some(region), deadline, levelling)).await
    }

    fn start_query<'a>(
        &'a self,
        region: Region,
        rows: &'a [Bytes],
        plan: &'a QuorumReadPlan,
    ) -> Result<QuorumQuery<'a>, Fault> {
        let last_own = self.core.replica.last_issued_dot(region)?;
        let keys = rows.iter().filter_map(|row| RowKey::token_of(row));
        let mut question = QuorumQuery {
            region,
            rows,
            asked: FuturesUnordered::new(),
            responders: Nodes::new(),
            pending: SmallVec::new(),
            left: plan.candidates.iter(),
            hedges: Nodes::new(),
            last_own,
            vetted: PeerCheckedVersions::new(last_own, keys),
        };
        self.peer_latencies.credit_hedge_budget();
        for _ in 0..plan.others {
            self.query_next_peer(&mut question);
        }
        Ok(question)
    }

    /// Queries the next peer that has not been asked yet, and returns that peer.
    fn query_next_peer<'a>(&'a self, query: &mut QuorumQuery<'a>) -> Option<NodeId> {
        let peer = *query.left.next()?;
        self.add_peer_to_query(query, peer);
        Some(peer)
    }

    fn add_peer_to_query<'a>(&'a self, query: &mut QuorumQuery<'a>, peer: NodeId) {
        trace::record_event(TraceEvent::Asks(peer));
        query.pending.push((peer, Instant::now()));
        let arrivals = self.core.replica.remote_write_counts();
        query.vetted.record_remote_write_count(peer, arrivals);
        let mut named = Dots::new();
        let asked = self.query_rows(peer, query.region, query.rows, &mut named);
        query.asked.push(asked);
        query.vetted.mark_checked(peer, named);
    }

    /// Queries one more peer for each slow one, within the hedge budget.
    fn send_hedged_reads<'a>(&'a self, query: &mut QuorumQuery<'a>) {
        for _ in 0..query.pending.len() {
            if query.left.len() == 0 || !self.peer_latencies.try_spend_hedge_budget() {
                return;
            }
            metrics::HEDGED_READS.increment();
            trace::record_event(TraceEvent::Hedges);
            let peer = self.query_next_peer(query);
            query.hedges.extend(peer);
        }
    }

    fn record_answer_latency(&self, query: &mut QuorumQuery, peer: NodeId) {
        if let Some(at) = query.pending.iter().position(|it| it.0 == peer) {
            self.peer_latencies
                .record(peer, query.pending.remove(at).1.elapsed());
        }
    }

    /// Records the elapsed time as the latency of peers that have not answered. Also counts, for the metrics, the hedged (extra)
    /// requests that were answered while an original request was still pending.
    fn record_slow_peers(&self, query: &QuorumQuery) {
        let is_hedge = |peer: &NodeId| query.hedges.contains(peer);
        if query.pending.iter().any(|(peer, _)| !is_hedge(peer)) {
            let won = query.responders.iter().filter(|peer| is_hedge(peer));
            metrics::HEDGES_WON.add(won.count() as u64);
        }
        for (peer, asked) in &query.pending {
            self.peer_latencies.record(*peer, asked.elapsed());
            trace::record_event(TraceEvent::Leaves(*peer));
        }
    }

    /// Asks a peer to compare its versions of `rows` with the local ones. Adds the dots of those local versions to `sent_dots`.
    fn query_rows<'a>(
        &'a self,
        peer: NodeId,
        region: Region,
        rows: &'a [Bytes],
        sent_dots: &mut Dots,
    ) -> BoxFuture<'a, PeerAnswers> {
        let takes_batches = self.core.sends_batches_to(&self.core.view.load(), peer);
        let reader = self.core.replica.reader();
        let ask = |row: &Bytes| {
            let cell = reader.read_cell(region, row).unwrap_or_default();
            let dots = cell.dots().collect();
            sent_dots.extend(cell.dots());
            let row = row.clone();
            let question = RowQuestion { region, row, dots };
            let call = if takes_batches {
                self.streams.query_row(peer, question)
            } else {
                self.core.env.call(peer, &question.into_single_request())
            };
            (call, element_digest_and_count(&cell).0)
        };
        let calls: Vec<_> = rows.iter().map(ask).collect();
        Box::pin(async move {
            let mut answers = Vec::with_capacity(calls.len());
            for (call, digest) in calls {
                let Ok(answer) = call.await else {
                    return (peer, None);
                };
                match self.transfers.fetch_response_if_large(peer, answer).await {
                    Ok(Response::Row(answer)) => answers.push((answer, digest)),
                    _ => return (peer, None),
                }
            }
            (peer, Some(answers))
        })
    }

    /// Applies a peer's newer versions locally, and sends it the versions that it lacks. Stand-ins are not repaired, since they
    /// hold only the writes sent to them.
    fn merge_answers(
        &self,
        peer: NodeId,
        query: &QuorumQuery,
        answers: Vec<AnswerWithDigest>,
    ) -> Result<AnswerMergeResult, Fault> {
        let QuorumQuery { region, rows, .. } = *query;
        let replica = &self.core.replica;
        let mut repair = Delta::new(region);
        let (mut differing, mut large) = (Vec::new(), Vec::new());
        for (row, (answer, _)) in rows.iter().zip(&answers) {
            if answer.change.is_empty() && answer.unseen.is_empty() {
                continue;
            }
            metrics::repaired(metrics::Cause::Read, 1);
            trace::record_event(TraceEvent::Repairs(peer));
            let delta = Delta::of_row(region, row.clone(), answer.change.clone());
            replica.apply(&delta, self.core.env.now_ms(), false)?;
            let change = replica
                .anti_entropy()
                .row_change_missing_at_peer(region, row, answer)?;
            // If the row was written since the query, the change would remove a version and lack its successor. See rule 13
            // (patches).
            let cell = replica.reader().read_cell(region, row)?;
            if !change.is_empty() && query.vetted.were_versions_compared_with(peer, &cell) {
                repair.rows.push((row.clone(), change));
            }
        }
        let is_sent =
            !repair.is_empty() && self.core.view.load().joint_owners(region).contains(&peer);
        let request = Request::Delta(DeltaRequest::Apply {
            delta: repair,
            term: None,
            conditional: false,
        });
        if is_sent {
            // Do not wait for the read repair. If it fails, anti-entropy repairs the peer.
            drop(self.transfers.call_peer_chunked_if_large(peer, &request));
        }
        for (row, (answer, asked)) in rows.iter().zip(&answers) {
            let (digest, size) =
                element_digest_and_count(&*replica.reader().read_cell(region, row)?);
            // Ignore a digest mismatch caused only by this node's own writes since the query. Do not ignore it if versions
            // arrived from other nodes meanwhile, since those may be stale.
            let differs = answer.digest != digest
                && (answer.digest != *asked
                    || replica.has_remote_changes_since(region, query.last_own));
            if differs && size <= MAX_READ_REPAIR_ROWS {
                differing.push(row.clone());
            } else if differs {
                large.push(row.clone());
            }
        }
        Ok(AnswerMergeResult { differing, large })
    }

    /// Builds the `REPORT` reply for a leased read. The owners that granted the leases are listed as having responded.
    pub(crate) fn with_quorum_report_from_leases(
        &self,
        finished: CommandResult,
        region: Region,
        read_quorum: usize,
    ) -> CommandResult {
        let mut nodes = vec![self.core.view.load().me];
        nodes.extend(self.leases.lessors(region));
        nodes.truncate(read_quorum);
        let mut finished = self
            .core
            .with_quorum_report(finished, region, read_quorum, nodes);
        if let Reply::Map(pairs) = &mut finished.reply {
            pairs.push((Reply::bulk("leased"), Reply::Int(1)));
        }
        finished
    }
}

/// Returns the digest and count of a key's element rows, from the summary in its head row.
fn element_digest_and_count(head: &Cell) -> (u128, u64) {
    head.summary().map_or((0, 0), |local| {
        let rows = local.parts.iter().map(|part| part.rows).sum();
        (local.digest(), rows)
    })
}

/// Returns the head rows of a command's keys, deduplicated because a delta must not contain a row twice.
pub(crate) fn head_rows_of(region: Region, task: &Task) -> Vec<Bytes> {
    let mut rows = Vec::from_iter(
        task.as_call()
            .keys()
            .map(|key| RowKey::head(region.db, key)),
    );
    if rows.len() > 1 {
        rows.sort_unstable();
        rows.dedup();
    }
    rows
}

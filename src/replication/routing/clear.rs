//! `FLUSHDB` and `FLUSHALL`. Regions are cleared in [one step](flush) where possible. Each remaining region is cleared by its
//! coordinator as an unfenced write.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep};

use super::Router;
use crate::fan_out::{DeltaSender, FanOut, FanOutResult, SendOptions};
use crate::step::databases::flush;
use crate::step::databases::sweep_error::KeyspaceCommandError;
use crate::step::scanner::{ScanScope, regions_by_node};
use crate::{CommandResult, Replicator, Task};
use redynamo_base::id::{Db, NodeId, Region, Term};
use redynamo_base::timeouts::replication::{CLEAR, CLEAR_BACKOFF, CLEAR_CALL, CLEAR_START};
use redynamo_causality::Dot;
use redynamo_commands::CommandError;
use redynamo_model::Fault;
use redynamo_model::draft::Remnant;
use redynamo_peer::env::{blocking, let_ready_tasks_run};
use redynamo_peer::{CommandRequest, Request, Response};
use redynamo_resp::Reply;
use redynamo_storage::CommitTicket;

const REMNANTS_PER_DELTA: usize = 512;

/// A region's range tombstone or a batch of its remnants that is being replicated, with the state needed to resend it.
struct PendingClear {
    under: SendOptions,
    ticket: CommitTicket,
    fan_out: Box<FanOut>,
}

/// For each flushed region, the [dot](redynamo_model::Delta::dot_of_flush_or_empty_delta) with which `WAIT` checks which replicas have applied the
/// flush.
type FlushMarkerDots = Vec<(Region, Dot)>;

/// The pending response of a peer that was asked to clear regions.
type PeerClearFuture = BoxFuture<'static, Result<FlushMarkerDots, KeyspaceCommandError>>;

/// Empties regions at their coordinators.
#[derive(Clone, Copy)]
pub struct DatabaseFlusher<'a> {
    router: &'a Arc<Router>,
    delta_sender: &'a Arc<DeltaSender>,
    core: &'a Replicator,
}

impl Router {
    pub fn database_flusher(self: &Arc<Self>) -> DatabaseFlusher<'_> {
        DatabaseFlusher {
            router: self,
            delta_sender: &self.delta_sender,
            core: &self.core,
        }
    }
}

impl DatabaseFlusher<'_> {
    pub async fn flush(self, scope: ScanScope, only_db: Option<Db>, task: &Task) -> CommandResult {
        let dbs = only_db.map_or_else(|| self.core.client_dbs().collect(), |db| vec![db]);
        if dbs.iter().any(|db| self.core.site.shared().contains(*db)) {
            return CommandError::from(Fault::SHARED_FLUSH).into();
        }
        let sources = dbs
            .iter()
            .map(|db| self.router.scanner().node_for_each_region(scope, *db));
        let mut shares = match sources.collect::<Result<Vec<_>, _>>() {
            Ok(sources) => regions_by_node(&sources.concat()),
            Err(why) => return CommandResult::too_few_replicas(why),
        };
        let mut left: Vec<Region> = shares.values().flatten().copied().collect();
        let fenced = match flush::flush_regions_atomically(
            self.router.step_engine().two_phase(),
            &mut left,
            Some(task),
        )
        .await
        {
            Ok(dots) => dots,
            Err(failed) => return *failed,
        };
        left.sort_unstable();
        shares.retain(|_, regions| {
            regions.retain(|region| left.binary_search(region).is_ok());
            !regions.is_empty()
        });
        let asked = shares.into_iter().map(|(node, regions)| async move {
            if node == self.core.view.load().me {
                self.clear_here(&regions, None).await
            } else {
                self.clear_on_peer(node, regions, None).await
            }
        });
        // Report any failure as an unknown outcome, because other nodes may already have cleared their regions.
        let answers = join_all(asked).await;
        let done: Result<Vec<_>, _> = answers.into_iter().chain([Ok(fenced)]).collect();
        done.map_or_else(CommandResult::unknown_outcome, |dots| {
            CommandResult::completed(Reply::ok(), dots.concat())
        })
    }

    /// Asks another node to clear regions. The request is sent before the future is polled.
    fn clear_on_peer(
        self,
        node: NodeId,
        regions: Vec<Region>,
        until_ms: Option<u64>,
    ) -> PeerClearFuture {
        let time = CLEAR_START.of(self.core.timeout);
        let until_ms = self
            .router
            .latest_start_in_peer_uptime_ms(node, time, until_ms);
        let request = Request::Command(CommandRequest::Clear { regions, until_ms });
        let call = self.core.env.call(node, &request);
        let this = self.router.clone();
        async move {
            let timeout = CLEAR_CALL.of(this.timeout);
            match this.with_extendable_timeout(None, timeout, call).await {
                Ok(Ok(Response::Cleared(dots))) => Ok(dots),
                Ok(Ok(Response::Done)) => Ok(Vec::new()),
                Ok(Ok(Response::Refused(why))) => Err(KeyspaceCommandError::Refused(why)),
                _ => Err(KeyspaceCommandError::ClearUnanswered(node)),
            }
        }
        .boxed()
    }

    /// Deletes all keys of `regions` as their coordinator. If another node has taken over a region, forwards the request to it,
    /// but only until this node's uptime reaches `until_ms`.
    pub async fn clear_here(
        self,
        regions: &[Region],
        until_ms: Option<u64>,
    ) -> Result<FlushMarkerDots, KeyspaceCommandError> {
        let latest =
            self.core.env.uptime_ms() + CLEAR_START.of(self.core.timeout).as_millis() as u64;
        let until_ms = until_ms.unwrap_or(latest);
        let mut passed_on = Vec::new();
        let own = self
            .clear_or_forward(regions, until_ms, &mut passed_on)
            .await;
        let all: Result<Vec<_>, _> = join_all(passed_on).await.into_iter().chain([own]).collect();
        Ok(all?.concat())
    }

    async fn clear_or_forward(
        self,
        regions: &[Region],
        until_ms: u64,
        forwarded: &mut Vec<PeerClearFuture>,
    ) -> Result<FlushMarkerDots, KeyspaceCommandError> {
        let mut known = regions.to_vec();
        known.retain(|region| self.core.replica.is_valid_region(*region));
        let deadline = Instant::now() + CLEAR.of(self.core.timeout);
        let _epoch = self.core.view.load().epoch.clone();
        let _pinned = self.router.anti_entropy.pin_unowned_regions(&known);
        let (mut left, mut dots) = (known, Vec::new());
        for tried in 0.. {
            let cleared = flush::flush_regions_atomically(
                self.router.step_engine().two_phase(),
                &mut left,
                None,
            )
            .await;
            dots.extend(cleared.map_err(|_| KeyspaceCommandError::StepFailed)?);
            forwarded.extend(self.forward_to_new_coordinators(&mut left, until_ms));
            let whole = match self
                .router
                .anti_entropy
                .claim_terms_and_catch_up(&left)
                .await
            {
                // Catching up can fail if this node briefly considered its peers down, or has much to sync. Retry.
                Err(_) if Instant::now() < deadline => {
                    self.router.terms.back_off_before_next_claim(tried).await;
                    continue;
                }
                caught_up => caught_up?,
            };
            left = self
                .clear_and_list_deposed_regions(&left, &whole, deadline, &mut dots)
                .await?;
            if left.is_empty() {
                break;
            }
            // Retry the remaining regions: another coordinator took them over, and may have written keys that the flush missed.
            if Instant::now() >= deadline {
                return Err(KeyspaceCommandError::Rival);
            }
            self.router.terms.back_off_before_next_claim(tried).await;
        }
        // Wake the clients that are blocked on a deleted consumer group.
        self.router.waiters.clone().recheck_blocked_keys().await;
        Ok(dots)
    }

    /// Removes the regions that have a new coordinator from `regions`, and asks that node to clear them, to avoid deposing it.
    /// Only the holder of the latest term is asked, which prevents forwarding loops.
    fn forward_to_new_coordinators(
        self,
        regions: &mut Vec<Region>,
        until_ms: u64,
    ) -> Vec<PeerClearFuture> {
        let view = self.core.view.load();
        let has_time =
            self.core.env.uptime_ms() + (self.core.timeout.as_millis() as u64) < until_ms;
        let mut successors = BTreeMap::<NodeId, Vec<Region>>::new();
        regions.retain(|region| {
            let node = self.core.replica.terms().latest(region.partition).node;
            let is_passed = has_time
                && node != view.me
                && view.coordinator(region.partition) == Some(node)
                && view.is_live(node);
            if is_passed {
                successors.entry(node).or_default().push(*region);
            }
            !is_passed
        });
        let ask = |(node, regions)| self.clear_on_peer(node, regions, Some(until_ms));
        successors.into_iter().map(ask).collect()
    }

    /// Makes one attempt to flush the regions. `held_terms` gives, for each region, the term under which this node collected all
    /// its writes. Returns the regions whose term this node has since lost. They must be retried, because a flush deletes only
    /// the writes that this node knows.
    async fn clear_and_list_deposed_regions(
        self,
        regions: &[Region],
        held_terms: &BTreeMap<Region, Term>,
        deadline: Instant,
        dots: &mut FlushMarkerDots,
    ) -> Result<Vec<Region>, KeyspaceCommandError> {
        let mut clearing = Vec::new();
        let mut empty = Vec::new();
        let mut deposed = Vec::new();
        for region in regions {
            let remnants = self.find_remnants(*region).await?;
            let view = self.core.view.load();
            let strict = self.core.quorums.is_strict(region.db);
            let slots = view.replica_slots(*region);
            let held = self.router.terms.held_term(region.partition);
            let term = held.map(|it| it.term);
            if held_terms
                .get(region)
                .map_or(strict, |it| term != Some(*it))
            {
                deposed.push(*region);
                continue;
            }
            let under = SendOptions::without_stand_in_conflict_check(term);
            let replicate = |delta| self.delta_sender.start_fan_out(&slots, delta, under, false);
            self.core
                .site
                .check_writable()
                .map_err(|_| KeyspaceCommandError::StepFailed)?;
            let issues_dot = self.core.may_issue_dots();
            let replica = &self.core.replica;
            match replica.clear_region(*region, issues_dot, replicate)? {
                Some((ticket, mut fan_out)) => {
                    self.delta_sender
                        .add_local_commit_as_ack(&mut fan_out, &slots, ticket);
                    if let Some(term) = term {
                        self.delta_sender
                            .mark_if_deposed(*region, term, &mut fan_out);
                    }
                    dots.extend(
                        fan_out
                            .delta()
                            .dot_of_flush_or_empty_delta()
                            .map(|dot| (*region, dot)),
                    );
                    clearing.push(PendingClear {
                        under,
                        ticket,
                        fan_out,
                    });
                    clearing.extend(self.leave_remnants(*region, &remnants, under).await?);
                }
                None => empty.extend(term.map(|term| (*region, term))),
            }
        }
        // Confirm this node's term for the regions that are empty here. If it was deposed, the new coordinator may have written
        // keys that must be deleted too.
        deposed.extend(self.router.leases.possibly_stale_regions(&empty).await);
        deposed.extend(
            self.await_quorums_and_list_deposed(clearing, deadline)
                .await?,
        );
        deposed.dedup();
        Ok(deposed)
    }

    /// Returns what the flush of a region must leave, because a node that is out of reach may be writing its keys.
    async fn find_remnants(self, region: Region) -> Result<Vec<Remnant>, Fault> {
        let view = self.core.view.load_full();
        if view.nodes.keys().all(|node| view.is_live(*node)) || !self.core.may_issue_dots() {
            return Ok(Vec::new());
        }
        let (replica, now) = (self.core.replica.clone(), self.core.env.now_ms());
        let find = move || replica.reader().remnants_of_flush(region, now);
        blocking(&*self.core.env, find)
            .await
            .unwrap_or(Err(Fault::Stopped))
    }

    /// Writes the remnants of a flushed region, and starts to replicate them.
    async fn leave_remnants(
        self,
        region: Region,
        remnants: &[Remnant],
        under: SendOptions,
    ) -> Result<Vec<PendingClear>, Fault> {
        let mut pending = Vec::new();
        for batch in remnants.chunks(REMNANTS_PER_DELTA) {
            let (slots, now) = (
                self.core.view.load().replica_slots(region),
                self.core.env.now_ms(),
            );
            let replicate =
                Some(|delta, _| self.delta_sender.start_fan_out(&slots, delta, under, false));
            let ((), commit) = self.core.replica.update(
                region,
                now,
                |draft| batch.iter().try_for_each(|it| it.leave_in(draft)),
                replicate,
            )?;
            if let Some((ticket, Some(mut fan_out))) = commit.map(|it| (it.ticket, it.replicated)) {
                self.delta_sender
                    .add_local_commit_as_ack(&mut fan_out, &slots, ticket);
                pending.push(PendingClear {
                    under,
                    ticket,
                    fan_out,
                });
            }
            let_ready_tasks_run().await;
        }
        Ok(pending)
    }

    /// Waits until a quorum has stored each range tombstone. Returns the regions in which this node was deposed.
    ///
    /// An overloaded peer may lose its connection before it responds, so the tombstones are resent for up to one peer timeout
    /// after the first failure. Resending is safe, because a tombstone does not delete later writes.
    async fn await_quorums_and_list_deposed(
        self,
        mut pending: Vec<PendingClear>,
        deadline: Instant,
    ) -> Result<Vec<Region>, KeyspaceCommandError> {
        let mut deposed = Vec::new();
        let mut give_up_at = None;
        let mut tried = 0u32;
        loop {
            let mut short = Vec::new();
            for mut one in pending {
                let region = one.fan_out.delta().region;
                let owners = self.core.view.load().ring.owner_count(region);
                let need = self.core.quorums.default_write_quorum(region.db, owners);
                let acks = one.fan_out.await_acks(self.delta_sender, need, deadline);
                match acks.await {
                    FanOutResult::Enough => {
                        self.delta_sender.finish_fan_out_in_background(one.fan_out)
                    }
                    FanOutResult::Doubted => {
                        if let Some(term) = one.fan_out.deposing_term() {
                            self.router
                                .terms
                                .adopt_term_if_later(region.partition, term);
                        }
                        deposed.push(region);
                    }
                    FanOutResult::Short => {
                        let now = Instant::now();
                        if now >= *give_up_at.get_or_insert(deadline.min(now + self.core.timeout)) {
                            let have = one.fan_out.ack_count(0, need.strict);
                            let need = need.replicas;
                            return Err(KeyspaceCommandError::FewCleared { have, need, region });
                        }
                        short.push(one);
                    }
                }
            }
            if short.is_empty() {
                return Ok(deposed);
            }
            // Back off exponentially before resending the tombstones, because each resend may make stand-ins store another hint
            // for every region.
            sleep(CLEAR_BACKOFF.of(self.core.timeout) * (1 << tried.min(3))).await;
            tried += 1;
            for one in &mut short {
                let (delta_sender, delta) = (self.delta_sender, one.fan_out.delta().clone());
                let slots = self.core.view.load().replica_slots(delta.region);
                one.fan_out = delta_sender.start_fan_out(&slots, delta, one.under, false);
                delta_sender.add_local_commit_as_ack(&mut one.fan_out, &slots, one.ticket);
            }
            pending = short;
        }
    }
}

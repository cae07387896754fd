//! Hinted handoff: a stand-in delivers its hints to the owners. Regions that this node holds but does not own are handed off and
//! then dropped (see rule 4 (handoff)).
//!
//! Hints are the fast path for short outages. Losing them loses no data, because owners pull the whole region before it is
//! dropped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};

use super::shared::NodeCore;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::metrics;
use redynamo_base::sort::map_of;
use redynamo_base::timeouts;
use redynamo_cluster::ClusterView;
use redynamo_model::Delta;
use redynamo_peer::env::CallError;
use redynamo_peer::{DeltaRequest, PeerRefusal, Request, Response, SyncRequest};
use redynamo_replica::Replica;
use redynamo_replication::shared::throttle::WorkPriority;

/// The interval between checks for data to hand off.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between attempts to deliver hints during shutdown.
const SHUTDOWN_PAUSE: Duration = Duration::from_millis(20);
/// The maximum bytes of hints in flight to one owner.
const WINDOW_BYTES: usize = 256 << 10;
/// The maximum number of batches of hints that one call of `deliver_hints` sends to an owner.
const MAX_BATCHES_PER_DELIVERY: usize = 16;
/// The initial and the maximum delay after a failed attempt.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(8);
/// After dropping a handed-off region, handoff pauses for `DROP_PAUSE_FACTOR` times as long as the drop took, but at most `MAX_DROP_PAUSE`. A drop
/// delays all other writes, so the pause keeps the share of delayed commands below 1 %.
const DROP_PAUSE_FACTOR: u32 = 200;
const MAX_DROP_PAUSE: Duration = Duration::from_secs(10);

/// Exponential backoff for handoffs: the next retry time and the current delay for each item `K` whose last attempt failed.
#[derive(Debug)]
struct BackOff<K>(BTreeMap<K, (Instant, Duration)>);

impl<K: Ord + Copy> BackOff<K> {
    fn new() -> Self {
        BackOff(BTreeMap::new())
    }

    fn is_due(&self, key: K) -> bool {
        let retry = self.0.get(&key);
        retry.is_none_or(|(at, _)| Instant::now() >= *at)
    }

    fn note_attempt(&mut self, key: K, succeeded: bool) {
        let last = self.0.get(&key).filter(|_| !succeeded);
        let pause = last.map_or(INITIAL_BACKOFF, |&(_, last)| (last * 2).min(MAX_BACKOFF));
        self.0.insert(key, (Instant::now() + pause, pause));
    }
}

/// The progress of handing off a region: which owners have copied it from this node since its `digest` last changed. Each owner
/// is recorded with its incarnation, because it may lose the copy in a restart.
#[derive(Debug, Default)]
struct HandoffProgress {
    digest: (u128, u64),
    to: BTreeMap<NodeId, u64>,
    /// The number of pulls of the region that timed out. Each doubles the timeout, so that a slow pull eventually succeeds.
    timeouts: u32,
}

/// Delivers hints, and gives back regions that this node does not own.
pub struct Handoff {
    core: Arc<NodeCore>,
}

impl Handoff {
    pub(super) fn new(core: &Arc<NodeCore>) -> Arc<Handoff> {
        Arc::new(Handoff { core: core.clone() })
    }

    /// Delivers hints to all live owners concurrently, in order for each owner.
    pub(super) async fn hint_delivery_loop(self: Arc<Self>) {
        let mut back_off = BackOff::new();
        while !self.core.is_stopping() {
            let stats = self.core.replica().hints().stats();
            let kept = stats.into_iter().filter(|(_, kept)| kept.count > 0);
            let ends = self.core.resignation.has_resigned();
            let is_due =
                |id: &NodeId| (ends || back_off.is_due(*id)) && self.can_deliver_hints(*id);
            let due: Vec<NodeId> = kept.map(|(id, _)| id).filter(is_due).collect();
            let this = &self;
            let deliveries = due
                .into_iter()
                .map(|owner| async move { (owner, this.deliver_hints(owner).await) });
            for (owner, delivered) in join_all(deliveries).await {
                back_off.note_attempt(owner, delivered);
            }
            sleep(if ends { SHUTDOWN_PAUSE } else { CHECK_INTERVAL }).await;
        }
    }

    /// Waits until all hints for live owners are delivered, and returns the number of remaining hints.
    pub async fn drain_hints_and_count_remaining(&self) -> u64 {
        let (core, hints) = (&self.core, self.core.replica().hints());
        let is_done = || {
            let mut owners = hints.stats().into_iter();
            !owners.any(|(owner, kept)| kept.count > 0 && self.can_deliver_hints(owner))
        };
        core.wait_until(&core.handed_off, is_done).await;
        hints.stats().values().map(|kept| kept.count).sum()
    }

    /// Whether an owner's hints can be delivered: the owner is live, or it has left and the current owners receive them.
    fn can_deliver_hints(&self, owner: NodeId) -> bool {
        let view = self.core.view();
        view.nodes.get(&owner).is_none_or(|standing| standing.live)
    }

    /// Delivers up to [`MAX_BATCHES_PER_DELIVERY`] batches of hints to an owner. Returns false on any failure.
    async fn deliver_hints(self: &Arc<Self>, owner: NodeId) -> bool {
        let mut after = None;
        for _ in 0..MAX_BATCHES_PER_DELIVERY {
            let read = move |it: &Replica| it.hints().read_after(owner, after, WINDOW_BYTES);
            let read = self.core.run_blocking_on_replica(read).await;
            let Some(Ok(hints)) = read else { return false };
            let Some((last, ..)) = hints.last() else {
                return true;
            };
            after = Some(*last);
            let sent = hints.len();
            let rows = hints.iter().map(|(number, _, it)| (*number, it.rows.len()));
            let rows = map_of(rows);
            let delivered = self.deliver_hint_batch(owner, hints).await;
            let all = delivered.len() == sent;
            metrics::HINTS_DELIVERED.add(delivered.len() as u64);
            let rows: usize = delivered.iter().filter_map(|number| rows.get(number)).sum();
            metrics::repaired(metrics::Cause::Hint, rows as u64);
            if !self.delete_delivered_hints(owner, delivered).await || !all {
                return false;
            }
        }
        true
    }

    /// Sends hints, and returns the ids of the acknowledged ones.
    async fn deliver_hint_batch(
        self: &Arc<Self>,
        owner: NodeId,
        hints: Vec<(u64, u64, Delta)>,
    ) -> Vec<u64> {
        let (rows, bytes) = hints.iter().fold((0, 0), |sum, (.., delta)| {
            (sum.0 + delta.rows.len(), sum.1 + delta.approx_bytes())
        });
        self.core.pace_repair(rows, bytes).await;
        // Send all hints in order before waiting for any response.
        let sent: Vec<_> = hints
            .into_iter()
            .map(|(number, _, delta)| (number, delta.region, self.send_hint(owner, delta)))
            .collect();
        let executor = &self.core.executor;
        let time_limit = timeouts::node::hint_delivery(executor.peer_timeout());
        let arrived = sent.into_iter().map(|(number, region, calls)| async move {
            // `calls` is empty if this node has become the region's only owner. The hint then counts as delivered, since this
            // node has already applied its delta.
            let answers =
                executor.with_extendable_timeout(Some(region), time_limit, join_all(calls));
            let is_stored = answers.await.ok()?.iter().all(is_delta_stored);
            is_stored.then_some(number)
        });
        join_all(arrived).await.into_iter().flatten().collect()
    }

    fn send_hint(
        &self,
        owner: NodeId,
        delta: Delta,
    ) -> Vec<BoxFuture<'static, Result<Response, CallError>>> {
        let view = self.core.view();
        let holders = view.joint_owners(delta.region);
        // Send the hint to all other nodes that hold the region if its intended owner has left, no longer holds the region, or is
        // this node. The last case arises when a stand-in in the old layout is an owner in the new one.
        let is_peer = owner != self.core.me && view.nodes.contains_key(&owner);
        let to: Vec<NodeId> = if is_peer && holders.contains(&owner) {
            vec![owner]
        } else {
            Vec::from_iter(holders.into_iter().filter(|id| *id != self.core.me))
        };
        let request = Request::Delta(DeltaRequest::Apply {
            delta,
            term: None,
            conditional: false,
        });
        to.into_iter()
            .map(|peer| {
                self.core
                    .executor
                    .transfers()
                    .call_peer_chunked_if_large(peer, &request)
            })
            .collect()
    }

    async fn delete_delivered_hints(&self, owner: NodeId, hint_ids: Vec<u64>) -> bool {
        if hint_ids.is_empty() {
            return true;
        }
        let deleted = self.core.replica().hints().delete(owner, &hint_ids);
        self.core.handed_off.notify_waiters();
        match deleted {
            Ok(ticket) => self.core.replica().committer().wait(ticket).await.is_ok(),
            Err(fault) => {
                tracing::debug!(%owner, %fault, "could not delete delivered hints");
                false
            }
        }
    }

    /// Hands off the regions that this node stores but does not own, and then drops them. A region is postponed while one of its
    /// owners is down and this node still has hints for its partition.
    pub(super) async fn region_handoff_loop(
        self: Arc<Self>,
        is_restoring: impl Fn() -> bool + Send,
    ) {
        let mut back_off = BackOff::new();
        let mut given = BTreeMap::new();
        let mut rests_until = Instant::now();
        while !self.core.is_stopping() {
            let held = self.regions_to_hand_off();
            given.retain(|region, _| held.contains(region));
            for region in held {
                if !back_off.is_due(region) || self.core.is_stopping() {
                    continue;
                }
                let given = given.entry(region).or_default();
                if !self.hand_off_region(region, given).await {
                    back_off.note_attempt(region, false);
                } else if Instant::now() >= rests_until {
                    let began = Instant::now();
                    let forgotten = self.drop_if_unchanged(region, given.digest).await;
                    rests_until = Instant::now()
                        + self.pause_length_after_region_drop(began.elapsed(), is_restoring());
                    back_off.note_attempt(region, forgotten);
                }
            }
            sleep(CHECK_INTERVAL * 2).await;
        }
    }

    /// Returns how long handoff pauses after dropping a region, so that clients are not slowed down. The pause grows with the
    /// time that the drop took, and is zero if no clients could be delayed.
    fn pause_length_after_region_drop(&self, drop_time: Duration, restoring: bool) -> Duration {
        if restoring {
            // Do not pause while a backup is being restored: the restore waits for the handoff, and would take seconds longer per
            // region.
            return Duration::ZERO;
        }
        let slice = self.core.executor.background_throttle().current_rate();
        if slice.foreground.is_some() && !self.core.partitions_where(ClusterView::owns).is_empty() {
            (drop_time * DROP_PAUSE_FACTOR).min(MAX_DROP_PAUSE)
        } else {
            Duration::ZERO
        }
    }

    fn regions_to_hand_off(&self) -> Vec<Region> {
        let view = self.core.view();
        let all_live = |region| view.joint_owners(region).iter().all(|id| view.is_live(*id));
        let mut held = self
            .core
            .stored_regions_except(|it| self.must_keep_region(it));
        held.retain(|it| {
            all_live(*it)
                || !self
                    .core
                    .replica()
                    .hints()
                    .has_hints_for_partition(it.partition)
        });
        held
    }

    /// Whether this node must keep its copy of a region instead of handing it off. It must if it is one of the region's replicas,
    /// or if it coordinates the region while the owners are not ready, since it then evaluates commands on that copy.
    fn must_keep_region(&self, region: Region) -> bool {
        let view = self.core.view();
        view.is_joint_owner(region)
            || (view.owns_partition_but_not_region(region)
                && view.coordinator(region.partition) == Some(self.core.me))
    }

    /// Asks every live owner to pull a region, skipping those that already have its current contents. Returns whether they all
    /// have the contents as of the start of the call, and at least W of them count in quorums.
    async fn hand_off_region(
        self: &Arc<Self>,
        region: Region,
        progress: &mut HandoffProgress,
    ) -> bool {
        let digest = self
            .core
            .replica()
            .reclaimer()
            .merkle_root_and_clock_hash(region);
        if progress.digest != digest {
            progress.digest = digest;
            progress.to.clear();
        }
        // Owners pull from the store, so pending writes must be committed first.
        if self.core.wait_for_commits().await.is_err() {
            return false;
        }
        let Some(live) = self.live_owners_if_quorum(region) else {
            return false;
        };
        self.ask_remaining_owners_to_pull(region, &live, progress)
            .await;
        live.iter()
            .all(|(owner, incarnation)| progress.to.get(owner) == Some(incarnation))
    }

    /// Drops a region if it still has this digest. Returns whether it was dropped.
    async fn drop_if_unchanged(self: &Arc<Self>, region: Region, digest: (u128, u64)) -> bool {
        let committer = self.core.replica().committer();
        // Check again at the moment of dropping whether to keep the region: a new layout may have made this node an owner.
        let this = self.clone();
        let forget = move |it: &Replica| {
            it.reclaimer()
                .drop_region_if_unchanged(region, digest, || this.must_keep_region(region))
        };
        let Some(Ok(Some(ticket))) = self.core.run_blocking_on_replica(forget).await else {
            return false;
        };
        let stored = committer.wait(ticket).await.is_ok();
        metrics::REGIONS_GIVEN_BACK.add(stored.into());
        self.core.handed_off.notify_waiters();
        stored
    }

    /// Returns the live owners of a region with their incarnations, or `None` if they cannot form a write quorum.
    fn live_owners_if_quorum(&self, region: Region) -> Option<BTreeMap<NodeId, u64>> {
        let view = self.core.view();
        let owners = view.joint_owners(region);
        let live = live_incarnations(&view, &owners);
        let votes = live.keys().filter(|id| view.counts_in_quorum(**id)).count();
        let need = usize::from(self.core.executor.quorums().configured_w(region.db))
            .clamp(1, owners.len().max(1));
        (votes >= need).then_some(live)
    }

    async fn ask_remaining_owners_to_pull(
        &self,
        region: Region,
        owner_incarnations: &BTreeMap<NodeId, u64>,
        progress: &mut HandoffProgress,
    ) {
        let time_limit =
            timeouts::node::region_pull(self.core.executor.peer_timeout(), progress.timeouts);
        let began = Instant::now();
        let left = owner_incarnations
            .iter()
            .filter(|(owner, incarnation)| progress.to.get(owner) != Some(incarnation));
        let pulls = left.map(|(owner, incarnation)| async move {
            let request = Request::Sync(SyncRequest::Pull(region));
            let answer = timeout(time_limit, self.core.env.call(*owner, &request)).await;
            matches!(answer, Ok(Ok(Response::Done))).then_some((*owner, *incarnation))
        });
        let pulled = join_all(pulls.collect::<Vec<_>>()).await;
        progress.timeouts += u32::from(began.elapsed() >= time_limit);
        progress.to.extend(pulled.into_iter().flatten());
    }

    /// Asks every other live owner to pull a region from this node. Returns whether all succeeded.
    pub(super) async fn ask_owners_to_pull(&self, region: Region) -> bool {
        let view = self.core.executor.view().load_full();
        let mut live = live_incarnations(&view, view.ring.owners_of(region));
        live.remove(&self.core.me);
        // Give the owners the longest pull timeout at once. A normal handoff reaches it by doubling the timeout on each retry,
        // but this function does not retry.
        let mut given = HandoffProgress {
            timeouts: timeouts::node::PULL_DOUBLINGS,
            ..HandoffProgress::default()
        };
        self.ask_remaining_owners_to_pull(region, &live, &mut given)
            .await;
        given.to.len() == live.len()
    }

    /// Pulls a region that `from` is handing off.
    pub(super) async fn pull_offered_region(
        self: Arc<Self>,
        from: NodeId,
        region: Region,
    ) -> Response {
        if !self.core.replica().is_valid_region(region) || !self.core.view().is_joint_owner(region)
        {
            return Response::Refused(PeerRefusal::NotOwner(region));
        }
        let syncs = self.core.executor.anti_entropy_puller();
        match syncs.sync_region(from, region, WorkPriority::Repair).await {
            Ok(_) => Response::Done,
            Err(error) => Response::Refused(PeerRefusal::failed(error)),
        }
    }
}

/// Whether the response shows that the peer has stored the delta.
fn is_delta_stored(answer: &Result<Response, CallError>) -> bool {
    matches!(
        answer,
        Ok(Response::Done | Response::NonVoting | Response::Deposed(_) | Response::Conflict)
    )
}

/// Returns the live nodes among `owners`, with their incarnations.
fn live_incarnations(view: &ClusterView, owners: &[NodeId]) -> BTreeMap<NodeId, u64> {
    let known = owners.iter().filter_map(|owner| view.nodes.get(owner));
    let live = known.filter(|it| it.live).map(|it| &it.member);
    live.map(|it| (it.id, it.incarnation)).collect()
}

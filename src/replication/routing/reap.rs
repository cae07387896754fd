//! Deletes (reaps) expired keys. A region's coordinator does this for all replicas. See rule 10 (expiry).
//!
//! An expired key is hidden from all readers at once. Deleting it takes more care: a node that was
//! cut off or paused may have acknowledged a longer TTL. So the coordinator first reads from enough
//! peers to know every acknowledged write. While too many are away, expired keys stay hidden but
//! stored.
//!
//! A step also deletes the expired keys that it encounters, provided that no stand-in can hold an undelivered write that extended
//! their TTL. A key that one client saw as expired then cannot reappear under a coordinator with a slower clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};

use super::Router;
use crate::read::QuorumReadPlan;
use crate::shared::effects::PendingEffects;
use crate::shared::lost_copies::{HintedHandoffStatus, ReplicaLossTracker};
use crate::shared::quorum::{Nodes, min_overlapping_owners};
use crate::step::consensus::{leftovers, takeover};
use crate::step::rounds::lock_requests;
use crate::{Replicator, Task, arguments};
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::kind::Kind;
use redynamo_base::sort::set_of;
use redynamo_cluster::{CLEAN_DELETIONS, ClusterView};
use redynamo_commands::core::session::Quorum;
use redynamo_commands::{events, resolve};
use redynamo_model::{Draft, Fault, Fencing, RowKey};
use redynamo_peer::env::blocking;
use redynamo_peer::{Request, Response, SyncRequest};
use redynamo_replica::{AcceptedWrites, ExpiredKey};

/// The minimum and maximum number of keys deleted per region and pass. The batch grows by one key per millisecond of backlog, to
/// keep up with many pipelining writers.
const MIN_BATCH_KEYS: usize = 200;
const MAX_BATCH_KEYS: usize = 2_000;
/// The number of regions processed concurrently. Most of the time is spent waiting for peers.
const MAX_CONCURRENT_REGIONS: usize = 8;

/// The regions that each node holds as a stand-in. Nodes that did not respond are omitted.
type StandInRegions = BTreeMap<NodeId, BTreeSet<Region>>;

/// Deletes expired keys in the regions that this node coordinates.
#[derive(Clone, Copy)]
pub struct ExpiredKeyReaper<'a> {
    router: &'a Arc<Router>,
    lost_copies: &'a ReplicaLossTracker,
    core: &'a Replicator,
}

impl Router {
    pub fn reaper(self: &Arc<Self>) -> ExpiredKeyReaper<'_> {
        ExpiredKeyReaper {
            router: self,
            lost_copies: &self.lost_copies,
            core: &self.core,
        }
    }
}

impl ExpiredKeyReaper<'_> {
    /// Records which members have restarted or left, and so may have lost acknowledged writes. Must be called regularly, even
    /// while no expired keys are being deleted.
    pub async fn record_restarted_or_left_nodes(self) {
        let view = self.core.view.load_full();
        let has_healed = self.lost_copies.update_and_check_healed(&view);
        let were_lost = self.core.replica.identity().knows_of_lost_copies();
        let are_lost =
            were_lost && !has_healed || !self.lost_copies.removed_members(&view).is_empty();
        let intake = self.core.replica.write_acceptance();
        if are_lost != were_lost && intake.accepts(AcceptedWrites::Removals) {
            let replica = self.core.replica.clone();
            let record = move || replica.identity().record_lost_copies(are_lost);
            if let Some(Err(error)) = blocking(&*self.core.env, record).await {
                tracing::debug!(%error, "could not record whether copies are lost");
            }
        }
    }

    /// Asks the restarted members whether they have lost data. That matters only while another member is missing.
    async fn refresh_intact_members(self, view: &ClusterView) {
        let mut asked = self.lost_copies.restarted_members(view);
        let is_whole = view.nodes.keys().all(|node| view.counts_in_quorum(*node));
        asked.retain(|node| {
            !is_whole && view.is_live(*node) && view.supports(*node, CLEAN_DELETIONS)
        });
        let answers = asked.into_iter().map(|node| async move {
            let is_intact = if node == view.me {
                !self.core.replica.identity().knows_of_lost_copies()
            } else {
                let answer = self
                    .core
                    .call_peer(node, &Request::Sync(SyncRequest::LostCopies));
                matches!(answer.await, Some(Response::Number(0)))
            };
            is_intact.then_some((node, view.nodes.get(&node)?.member.incarnation))
        });
        let intact = join_all(answers).await.into_iter().flatten();
        self.lost_copies.set_intact_members(intact.collect());
    }

    /// Checks that handoff is complete for the regions that this node coordinates, by asking all members whether they still hold
    /// rows of them as stand-ins.
    async fn refresh_hinted_handoff_status(self, view: &ClusterView) {
        let partitions = view.ring.partitions().iter();
        let regions: Vec<Region> = partitions
            .filter(|it| view.coordinator(*it) == Some(view.me))
            .flat_map(|partition| {
                self.core
                    .client_dbs()
                    .map(move |db| Region { db, partition })
            })
            .filter(|region| !self.core.quorums.is_strict(region.db))
            .collect();
        let strays = self.fetch_stand_in_regions(view, &regions).await;
        let has_none = |node: &NodeId| {
            let is_own = |region: &Region| view.joint_owners(*region).contains(node);
            strays.get(node).map_or_else(
                || regions.iter().all(is_own),
                |held| held.iter().all(is_own),
            )
        };
        if view.nodes.keys().all(has_none) {
            self.lost_copies.confirm_handoff();
        } else {
            self.lost_copies.mark_handoff_incomplete();
        }
    }

    /// Deletes expired keys by running the cheap read `TYPE` on each: a step deletes any expired key that it reads. Returns
    /// whether all succeeded.
    async fn try_expire_keys_by_reading(self, db: Db, expired: &[ExpiredKey]) -> bool {
        let reads = expired.iter().map(|ExpiredKey { key, .. }| async move {
            let args = arguments([Bytes::from_static(b"TYPE"), key.clone()]);
            let task = Task::new(resolve(&args).ok()?, args, db, Quorum::PLAIN);
            Some(self.router.await_finished(self.router.start(task)).await)
                .filter(|finished| !finished.reply.is_error())
        });
        join_all(reads).await.iter().all(Option::is_some)
    }

    /// Deletes a batch of expired keys in each region that this node coordinates. `max_clock_skew` is the largest clock
    /// difference to other nodes. Returns whether more may be left.
    pub async fn reap_batch_and_check_for_more(self, max_clock_skew: Duration) -> bool {
        let view = self.core.view.load_full();
        if !view.is_sole_member_and_owner()
            && self.lost_copies.hinted_handoff_status() == HintedHandoffStatus::Likely
        {
            self.refresh_hinted_handoff_status(&view).await;
        }
        // Delay the deletion by the clock skew plus the peer timeout. A node whose clock is behind may still have extended the
        // key's TTL, and that write needs time to arrive.
        let late = if view.is_sole_member() {
            Duration::ZERO
        } else {
            max_clock_skew + self.core.timeout
        };
        let late_ms = late.as_millis() as u64;
        let now = self.core.env.now_ms().saturating_sub(late_ms);
        let now_in = |region: &Region| {
            let known_until = self
                .core
                .site
                .extensions_known_until(region.db)
                .unwrap_or(0);
            now.min(
                known_until.saturating_sub((max_clock_skew + self.core.timeout).as_millis() as u64),
            )
        };
        let is_due = |region: &Region| {
            let first = self.core.replica.key_counts(*region).next_deadline;
            first != 0
                && first <= now_in(region)
                && view.coordinator(region.partition) == Some(view.me)
        };
        let due = self.core.replica.regions().filter(is_due);
        let mut due: Vec<Region> = due
            .filter(|region| self.router.terms.is_authoritative_in_region(*region))
            .collect();
        if !due.is_empty() {
            self.refresh_intact_members(&view).await;
        }
        due.retain(|region| self.live_nodes_hold_all_writes(&view, *region));
        if due.is_empty() {
            return false;
        }
        let strays = self.fetch_stand_in_regions(&view, &due).await;
        if strays
            .iter()
            .any(|(node, held)| held.iter().any(|at| !view.joint_owners(*at).contains(node)))
        {
            self.lost_copies.restart_hinted_handoff_timer();
        }
        let reaped = due.into_iter().map(|region| {
            let view = &view;
            let (strays, now) = (&strays, now_in(&region));
            async move {
                let reaped = self
                    .reap_region_and_check_for_more(view, region, now, strays)
                    .await;
                reaped.inspect_err(
                    |fault| tracing::debug!(%region, %fault, "could not delete expired data"),
                ) == Ok(true)
            }
        });
        stream::iter(reaped)
            .buffer_unordered(MAX_CONCURRENT_REGIONS)
            .collect::<Vec<bool>>()
            .await
            .contains(&true)
    }

    async fn reap_region_and_check_for_more(
        self,
        view: &ClusterView,
        region: Region,
        now: u64,
        stand_in_regions: &StandInRegions,
    ) -> Result<bool, Fault> {
        // Delete no expired keys until the intents of earlier terms are resolved. An unapplied intent may extend a key's TTL, and
        // querying the owners' rows would not reveal that.
        let fence = match (!view.is_sole_member_and_owner()).then(|| {
            takeover::term_or_start_takeover(self.router.step_engine().consensus(), region)
        }) {
            Some(None) => return Ok(false),
            None if leftovers::has_unfinished_step_in(
                self.router.steps.consensus(),
                view,
                region,
            ) =>
            {
                return Ok(false);
            }
            term => term.flatten().map(|term| (region, term)),
        };
        let behind = now.saturating_sub(self.core.replica.key_counts(region).next_deadline);
        let batch = MIN_BATCH_KEYS + behind.min((MAX_BATCH_KEYS - MIN_BATCH_KEYS) as u64) as usize;
        let replica = self.core.replica.clone();
        let expired = blocking(&*self.core.env, move || {
            replica.reclaimer().expired_keys(region, now, batch)
        })
        .await;
        let expired = expired.unwrap_or(Ok(Vec::new()))?;
        let found: usize = expired.iter().map(|it| it.fields.len().max(1)).sum();
        if !self
            .try_sync_expired_keys(view, region, &expired, stand_in_regions)
            .await?
            || !takeover::confirm_terms_are_current(self.router.steps.consensus(), fence.as_slice())
                .await
            || self.lost_copies.may_delete_expired(self.router, region)
                && !self.try_expire_keys_by_reading(region.db, &expired).await
        {
            return Ok(false);
        }
        for ExpiredKey { key, fields } in expired {
            let Some(_guard) = lock_requests::try_lock(self.router.steps.rounds(), region.db, &key)
            else {
                continue;
            };
            // With the key's lock and a confirmed term, the deletion follows all steps as if it were one.
            let fencing = fence.map(|_| self.router.steps.consensus().fencing());
            self.reap_key(region, now, |draft| {
                draft
                    .editor()
                    .set_fencing(fencing.unwrap_or(Fencing::Unfenced));
                draft.editor().set_shared_databases(self.core.site.shared());
                draft.delete_expired(&key, |field| fields.contains(field))
            })?;
        }
        Ok(found >= MIN_BATCH_KEYS)
    }

    /// Merges the peers' versions of keys that have expired here. Returns whether this node now
    /// knows all acknowledged writes to them.
    async fn try_sync_expired_keys(
        self,
        view: &ClusterView,
        region: Region,
        expired: &[ExpiredKey],
        stand_in_regions: &StandInRegions,
    ) -> Result<bool, Fault> {
        let mut others = view.live_joint_peers(region);
        let held = stand_in_regions
            .iter()
            .filter(|(_, held)| held.contains(&region));
        others.extend(held.map(|(node, _)| *node));
        if expired.is_empty() || others.is_empty() {
            return Ok(self.responders_hold_all_writes(view, region, &others, stand_in_regions));
        }
        let rows = expired.iter().flat_map(|ExpiredKey { key, fields }| {
            let head = RowKey::head(region.db, key);
            let fields = fields
                .iter()
                .map(|field| RowKey::element(&head, Kind::Hash.tag(), field));
            fields.chain([head.clone()]).collect::<Vec<Bytes>>()
        });
        let rows: Vec<Bytes> = rows.collect();
        let asking = QuorumReadPlan {
            others: others.len(),
            candidates: others,
            timeout: self.core.timeout,
        };
        let reader = &self.router.reader;
        let (responders, _) = reader.merge_from_peers(region, &rows, &asking).await?;
        Ok(self.responders_hold_all_writes(view, region, &responders, stand_in_regions))
    }

    /// Returns whether the live nodes together are certain to hold every acknowledged write of the region.
    fn live_nodes_hold_all_writes(self, view: &ClusterView, region: Region) -> bool {
        let live = Nodes::from_iter(view.nodes.keys().copied().filter(|it| view.is_live(*it)));
        self.responders_hold_all_writes(view, region, &live, &StandInRegions::new())
    }

    /// Returns whether `responders` and this node together hold every acknowledged write of a region. With strict quorums, that
    /// takes N − W + 1 owners. Otherwise any W nodes may have acknowledged a write, so fewer than W nodes may be missing.
    fn responders_hold_all_writes(
        self,
        view: &ClusterView,
        region: Region,
        responders: &[NodeId],
        stand_in_regions: &StandInRegions,
    ) -> bool {
        let write = usize::from(self.core.quorums.configured_w(region.db)).max(1);
        let has_responded = |node: &NodeId| {
            if *node == view.me {
                !self.core.replica.identity().is_amnesiac()
            } else {
                responders.contains(node)
            }
        };
        if self.core.quorums.is_strict(region.db) {
            let mut owner_sets =
                [view.ring.owners_of(region), view.pending_owners(region)].into_iter();
            let is_met =
                |owners: &[NodeId]| owners.iter().filter(|node| has_responded(node)).count();
            return owner_sets.all(|owners| {
                owners.is_empty() || is_met(owners) >= min_overlapping_owners(owners.len(), write)
            });
        }
        let holders = view.joint_owners(region);
        let has_nothing = |node: &NodeId| {
            !holders.contains(node)
                && stand_in_regions
                    .get(node)
                    .is_some_and(|held| !held.contains(&region))
        };
        // A removed member may have held acknowledged writes, so count it as a node that has not responded until it is out of the
        // layout.
        let placed = view.ring.preference_list(region.partition).iter();
        let removed = placed.filter(|node| !view.nodes.contains_key(node));
        let nodes = view.nodes.keys().chain(removed);
        let silent = nodes.filter(|node| !has_responded(node) && !has_nothing(node));
        let mut unanswered = set_of(silent.copied());
        if !unanswered.is_empty() {
            // Also count nodes as missing that may have lost data in a restart. Such an owner is exempt if no
            // stand-in is missing, because it has then recovered its data.
            let lacks_stand_in = unanswered.iter().any(|node| !holders.contains(node));
            let restarted = self
                .lost_copies
                .members_that_may_lack_writes(view)
                .into_iter();
            unanswered.extend(restarted.filter(|node| lacks_stand_in || !holders.contains(node)));
            unanswered.extend(self.lost_copies.removed_members(view));
        }
        unanswered.len() < write.min(view.ring.owner_count(region).max(1))
    }

    /// Asks the live non-owners which of these regions they hold as stand-ins.
    async fn fetch_stand_in_regions(
        self,
        view: &ClusterView,
        regions: &[Region],
    ) -> StandInRegions {
        let is_sloppy = |region: &&Region| !self.core.quorums.is_strict(region.db);
        let loose = || regions.iter().filter(is_sloppy);
        let is_asked = |node: &NodeId| *node != view.me && view.is_live(*node);
        let peers = view.nodes.keys().copied().filter(is_asked);
        let asked = peers.filter_map(|node| {
            let foreign = loose().filter(|region| !view.joint_owners(**region).contains(&node));
            let foreign = set_of(foreign.map(|region| region.partition));
            (!foreign.is_empty()).then_some(async move {
                let request = Request::Sync(SyncRequest::Roots(foreign.into_iter().collect()));
                match self.core.call_peer(node, &request).await? {
                    Response::Roots { regions, votes } if votes => {
                        Some((node, regions.into_iter().map(|it| it.0).collect()))
                    }
                    _ => None,
                }
            })
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Runs `reap` to delete an expired key or its expired fields, then replicates the deletion and publishes its events.
    pub fn reap_key(
        self,
        region: Region,
        now: u64,
        reap: impl FnOnce(&mut Draft) -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        let has_events = self.router.publisher.enabled_event_classes().any();
        let mut noted = PendingEffects::default();
        let reap = |draft: &mut Draft| {
            if has_events {
                draft.editor().set_savepoint();
            }
            reap(draft)?;
            noted.expired = draft.count_overwritten_expired_keys();
            noted.events = events::of_reaping(draft);
            Ok::<(), Fault>(())
        };
        let replicate = Some(|delta, _| self.router.delta_sender.replicate_best_effort(delta));
        self.core.replica.update(region, now, reap, replicate)?;
        self.router.publisher.publish_effects(noted);
        Ok(())
    }
}

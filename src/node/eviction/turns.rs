//! The eviction loop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::disk_bound::DiskDataLimit;
use super::{Evictor, total_region_bytes};
use redynamo_base::eviction::EvictionRules;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::sort::IndirectSort;
use redynamo_base::timeouts;
use redynamo_cluster::ClusterView;
use redynamo_peer::env::blocking;
use redynamo_peer::{ClusterRequest, DataUsageReport, Request, Response};
use redynamo_replica::{RegionSize, Victim, VictimPicker};

/// The two sleeps after an iteration that evicted nothing: a mandatory one, then one that blocked writers may interrupt.
const MIN_IDLE_PAUSE: Duration = Duration::from_millis(2);
const INTERRUPTIBLE_IDLE_PAUSE: Duration = Duration::from_millis(100);
/// Writes wait for eviction once a node's data exceeds its size limit by 1/`SLACK` of that limit (4 %).
const OVERSHOOT_DIVISOR: u64 = 25;
/// Eviction frees an extra 1/`BATCH` of the data size limit, so that keys are evicted in batches instead of after every write.
const EXTRA_EVICTION_DIVISOR: u64 = 100;
/// Eviction normally spares a key that was written after it was selected. After this many consecutive iterations that evict
/// nothing, such keys are evicted too.
const MAX_EMPTY_ITERATIONS: u32 = 3;

/// The state that the eviction loop keeps between iterations.
struct EvictionLoop {
    evictor: Arc<Evictor>,
    picker: VictimPicker,
    /// The data size of each node in the previous iteration.
    before: BTreeMap<NodeId, u64>,
}

/// A node's data size and limits, and the regions from which the local node can evict keys to free space on that node.
struct NodeDataUsage {
    node: NodeId,
    report: DataUsageReport,
    regions: Vec<(Region, RegionSize)>,
}

/// Runs the eviction loop until the node stops or the settings disable it.
pub(super) async fn run_eviction_loop(evictor: Arc<Evictor>) {
    let (env, executor) = (&*evictor.core.env, &evictor.core.executor);
    let mut turns = EvictionLoop {
        evictor: evictor.clone(),
        picker: VictimPicker::new(env.random()),
        before: BTreeMap::new(),
    };
    let mut failures = 0u32;
    while let Some(rules) = current_rules_or_mark_stopped(&evictor) {
        if !evictor.is_in_force() {
            evictor.credit.grant(u64::MAX, false);
            sleep(INTERRUPTIBLE_IDLE_PAUSE).await;
            continue;
        }
        refresh_peer_data_usage(&evictor).await;
        let plan = move || (turns.plan_evictions(&rules), turns, rules);
        let Some((victims, same, rules)) = blocking(env, plan).await else {
            return;
        };
        turns = same;
        if !victims.is_empty() && evictor.state.lock().rules == rules {
            let insists = failures >= MAX_EMPTY_ITERATIONS;
            if executor.try_evict_keys(&victims, insists).await {
                failures = 0;
                continue;
            }
            failures = failures.saturating_add(1);
        }
        sleep(MIN_IDLE_PAUSE * failures.clamp(1, 50)).await;
        let woken = evictor.credit.eviction_task_notifier().notified();
        let _ = timeout(INTERRUPTIBLE_IDLE_PAUSE, woken).await;
    }
}

fn current_rules_or_mark_stopped(evictor: &Evictor) -> Option<EvictionRules> {
    let mut state = evictor.state.lock();
    state.is_running = state.rules.is_on() && !evictor.core.is_stopping();
    if !state.is_running {
        evictor.client_write_credit().reset(false);
    }
    state.is_running.then(|| state.rules.clone())
}

/// Refreshes the size reports of all live peers. A late response is used in a later iteration.
pub(super) async fn refresh_peer_data_usage(evictor: &Arc<Evictor>) {
    let (env, executor) = (&evictor.core.env, &evictor.core.executor);
    let view = executor.view().load_full();
    let is_urgent = evictor.credit.take_refill_requested_flag();
    let request = Request::Cluster(match evictor.db {
        None => ClusterRequest::Fill { is_urgent },
        Some(db) => ClusterRequest::DatabaseFill { db, is_urgent },
    });
    evictor.reports.lock().retain(|node, _| view.is_live(*node));
    let mut answers = Vec::new();
    for &node in view.nodes.keys() {
        if node != view.me && view.is_live(node) {
            let call = timeout(executor.peer_timeout(), env.call(node, &request));
            let (evictor, (done, answered)) = (evictor.clone(), oneshot::channel());
            env.spawn(Box::pin(async move {
                match call.await {
                    Ok(Ok(Response::Fill(report))) => evictor.reports.lock().insert(node, report),
                    _ => evictor.reports.lock().remove(&node),
                };
                let _ = done.send(());
            }));
            answers.push(answered);
        }
    }
    let _ = timeout(timeouts::node::FILL_REPORT, join_all(answers)).await;
}

impl EvictionLoop {
    /// Measures the data, sets how much clients may write, and chooses the keys to evict. May block.
    fn plan_evictions(&mut self, rules: &EvictionRules) -> Vec<Victim> {
        let core = self.evictor.core.clone();
        let (view, now) = (core.executor.view().load_full(), core.env.now_ms());
        let mut sizes = self.evictor.owned_region_sizes();
        self.update_disk_data_limit(total_region_bytes(&sizes));
        let own = self.evictor.build_data_usage_report(&sizes, view.me);
        sizes.retain(|(region, _)| view.coordinator(region.partition) == Some(view.me));
        let mut fills = self.data_usage_by_node(&view, own, &sizes);
        let coordinators = view.coordinating_nodes();
        self.grant_write_credit(rules, &fills, &coordinators);

        if self.evictor.db.is_none() {
            let keys = Vec::from_iter(sizes.iter().map(|(region, size)| (region.db, size.keys)));
            let stats_bytes = self.evictor.state.lock().stats_bytes;
            let stats = core.replica().access_stats();
            stats.age_and_grow_usage_tables(now, rules.decay_minutes, &keys, stats_bytes);
        }

        fills.retain(|fill| fill.bytes_to_evict().is_some());
        fills.sort_indirect_by_key(NodeDataUsage::bytes_to_evict);
        let is_needed = !fills.is_empty() && coordinators.contains(&view.me);
        let victims = fills.into_iter().rev().find_map(|fill| {
            let bytes = fill.bytes_to_evict()?;
            self.picker
                .pick(core.replica(), fill.regions, rules, bytes, now)
        });
        let mut state = self.evictor.state.lock();
        state.is_exhausted = is_needed && victims.is_none() && state.rules == *rules;
        victims.unwrap_or_default()
    }

    fn update_disk_data_limit(&self, data_bytes: u64) {
        let (mut state, now) = (self.evictor.state.lock(), self.evictor.core.env.uptime_ms());
        let (former, disk) = (state.disk_bound, self.evictor.watched_disk(&state));
        state.disk_bound =
            disk.and_then(|disk| DiskDataLimit::recompute(former, &disk, data_bytes, now));
        if let (None, Some(bound)) = (former, state.disk_bound) {
            tracing::warn!(
                "The disk is nearly full: keys are evicted above {} bytes of data",
                bound.bytes
            );
        }
        if let Some(bound) = &mut state.disk_bound
            && bound.take_memtable_flush_request(now)
        {
            drop(state);
            self.evictor.core.replica().store().begin_flush();
        }
    }

    /// Returns how full each node is. For the regions that this node coordinates, the local `sizes` are used, since a peer may
    /// not have applied the latest evictions.
    fn data_usage_by_node(
        &self,
        view: &ClusterView,
        own_report: DataUsageReport,
        sizes: &[(Region, RegionSize)],
    ) -> Vec<NodeDataUsage> {
        let mut reports = self.evictor.reports.lock().clone();
        reports.insert(view.me, own_report);
        let fill = |(node, mut report): (NodeId, DataUsageReport)| {
            let mut regions = sizes.to_vec();
            regions.retain(|(region, _)| view.ring.owners_of(*region).contains(&node));
            let (others, mine) = (
                report.data.saturating_sub(report.yours),
                total_region_bytes(&regions),
            );
            // A node's data size is the sum of the regions that this node coordinates (`mine`) and the rest (`others`). Cap that
            // sum, because a region is counted in both while the two nodes disagree about its coordinator.
            report.data = others.saturating_add(mine).min(report.data.max(mine));
            report.yours = mine;
            NodeDataUsage {
                node,
                report,
                regions,
            }
        };
        reports.into_iter().map(fill).collect()
    }

    /// Sets how many more bytes this node's clients may write before they must wait for eviction: their share of the space left
    /// on the fullest node.
    fn grant_write_credit(
        &mut self,
        rules: &EvictionRules,
        fills: &[NodeDataUsage],
        coordinators: &BTreeSet<NodeId>,
    ) {
        let is_exhausted = |node: &NodeId| {
            fills
                .iter()
                .any(|it| it.node == *node && it.report.is_exhausted)
        };
        let is_stuck = coordinators.iter().all(is_exhausted)
            && fills.iter().any(|it| it.bytes_to_evict().is_some());
        let is_over =
            |it: &NodeDataUsage| it.report.max_data.is_some_and(|most| it.report.data > most);
        let is_full = is_stuck && fills.iter().any(is_over);
        let capacities = fills
            .iter()
            .filter_map(|fill| fill.writable_bytes(self.before.get(&fill.node).copied()));
        let capacity = capacities.min().filter(|_| !is_stuck);
        let credit = capacity.map_or(u64::MAX, |capacity| capacity.div_ceil(fills.len() as u64));
        self.before = fills.iter().map(|it| (it.node, it.report.data)).collect();
        let state = self.evictor.state.lock();
        if state.rules == *rules {
            self.evictor.client_write_credit().grant(credit, is_full);
        }
    }
}

impl NodeDataUsage {
    /// Returns this coordinator's share of the bytes to evict from the node that sent the report; `None` if that node's data is
    /// within its limit.
    fn bytes_to_evict(&self) -> Option<u64> {
        let DataUsageReport { data, yours, .. } = self.report;
        let bound = self.report.eviction_threshold().filter(|it| data > *it)?;
        let mut excess = data - bound + bound / EXTRA_EVICTION_DIVISOR;
        // If other coordinators also evict this node's data, cap the batch. They act concurrently on size reports of different
        // ages, and together could evict too much.
        if yours < data {
            excess = excess.min(data.div_ceil(OVERSHOOT_DIVISOR));
        }
        Some((excess as f64 * yours as f64 / data as f64).ceil() as u64)
    }

    /// Returns how many more bytes clients may write to the node. If its data is far above the limit, they may write only half of
    /// what was freed since the size was `previous_data_bytes`, so that the data keeps shrinking.
    fn writable_bytes(&self, previous_data_bytes: Option<u64>) -> Option<u64> {
        let data = self.report.data;
        let freed = previous_data_bytes.unwrap_or(0).saturating_sub(data);
        let below = |bound: u64| match bound
            .saturating_add(bound / OVERSHOOT_DIVISOR + 1)
            .saturating_sub(data)
        {
            0 => freed / 2,
            capacity => capacity,
        };
        let capacity = self.report.eviction_threshold().map(below);
        capacity.into_iter().chain(self.report.disk_space).min()
    }
}

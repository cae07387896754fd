//! The anti-entropy schedule, which records when each partition was compared with each other owner. The least recently compared
//! pair comes next, so that every pair is compared within one period.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::shared::NodeCore;
use redynamo_base::id::{NodeId, Partition};
use redynamo_base::sort::IndirectSort;
use redynamo_cluster::{FreeSpaceLevel, Health};
use redynamo_replication::shared::throttle::WorkPriority;

/// How many times per anti-entropy period the scheduler checks for comparisons that are due.
const CHECKS_PER_PERIOD: u32 = 8;
/// The number of partitions compared per batch.
const PARTITIONS_PER_BATCH: usize = 32;
/// For how many periods comparisons with a peer are put off while either node is catching up.
const CATCH_UP_PERIODS: u32 = 6;

/// A partition, and a peer with which anti-entropy compares it.
type SyncPair = (Partition, NodeId);

#[derive(Default)]
struct SyncScheduleState {
    verified: BTreeMap<SyncPair, Instant>,
    /// The (partition, peer) pairs for which immediate anti-entropy was requested.
    wanted: BTreeSet<SyncPair>,
    running: Option<(NodeId, usize)>,
    /// Since when comparisons with each peer have been put off.
    postponed: BTreeMap<NodeId, Instant>,
}

/// The time since anti-entropy last compared a partition with one of its other owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncAge {
    pub partition: Partition,
    pub peer: NodeId,
    /// The time since the last comparison, or since this node started if there was none.
    pub age: Duration,
    /// Whether the partition has been compared with this peer since this node started.
    pub once: bool,
}

/// The progress of anti-entropy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncStatus {
    /// The time within which every partition should be compared with every other owner.
    pub period: Duration,
    /// The number of comparisons due per period: one for each other owner of each partition that this node owns.
    pub pairs: usize,
    /// The number of (partition, peer) pairs not compared within two anti-entropy periods.
    pub overdue: usize,
    /// The number of (partition, live peer) pairs not compared within two anti-entropy periods.
    pub overdue_live: usize,
    /// The least recently compared (partition, peer) pair; `None` if this node shares no partition.
    pub oldest: Option<SyncAge>,
    /// The least recently compared (partition, peer) pair whose peer is live.
    pub oldest_live: Option<SyncAge>,
    /// The peer of the running anti-entropy comparison, and the number of partitions being compared.
    pub running: Option<(NodeId, usize)>,
    /// The number of (partition, peer) comparisons that an operator has requested and that are still pending.
    pub wanted: usize,
}

/// Schedules the comparisons of partitions with their other owners.
pub struct SyncSchedule {
    core: Arc<NodeCore>,
    began: Instant,
    state: Mutex<SyncScheduleState>,
    wakeup: Notify,
}

impl SyncSchedule {
    pub(super) fn new(core: &Arc<NodeCore>) -> Arc<SyncSchedule> {
        Arc::new(SyncSchedule {
            core: core.clone(),
            began: Instant::now(),
            state: Mutex::default(),
            wakeup: Notify::new(),
        })
    }

    /// Compares every partition with every other live owner, least recently compared first.
    pub(super) async fn sync_loop(self: Arc<Self>) {
        while !self.core.is_stopping() {
            let pause = self.core.options.sync_interval / CHECKS_PER_PERIOD;
            let jitter = Duration::from_millis(
                self.core.env.random() % (pause.as_millis() as u64 / 2).max(1),
            );
            let _ = timeout(pause + jitter, self.wakeup.notified()).await;
            let mut away = BTreeSet::new();
            for (peer, partitions) in self.partitions_due_for_sync() {
                if !away.contains(&peer) && !self.try_sync_with_peer(peer, &partitions).await {
                    away.insert(peer);
                }
            }
        }
    }

    /// Returns the comparisons that are due, as batches of partitions per peer, oldest first.
    fn partitions_due_for_sync(&self) -> Vec<(NodeId, Vec<Partition>)> {
        let after =
            self.core.options.sync_interval - self.core.options.sync_interval / CHECKS_PER_PERIOD;
        let wanted = self.state.lock().wanted.clone();
        let view = self.core.view();
        let (mut due, postponed) = (self.sync_ages(), self.update_postponed_peers());
        due.retain(|pair| {
            view.is_live(pair.peer)
                && (pair.age >= after && !postponed.contains(&pair.peer)
                    || wanted.contains(&(pair.partition, pair.peer)))
        });
        due.sort_indirect_by_key(|pair| std::cmp::Reverse(pair.age));
        let mut batches: Vec<(NodeId, Vec<Partition>)> = Vec::new();
        for (partition, peer) in due.iter().map(|pair| (pair.partition, pair.peer)) {
            let mut open = batches.iter_mut();
            match open.find(|(with, some)| *with == peer && some.len() < PARTITIONS_PER_BATCH) {
                Some((_, some)) => some.push(partition),
                None => batches.push((peer, vec![partition])),
            }
        }
        batches
    }

    /// Returns the peers whose comparison can wait. A node that catches up compares all its partitions anyway. Further syncs
    /// from or to it would move the same rows again, at the cost of its catch-up.
    fn update_postponed_peers(&self) -> BTreeSet<NodeId> {
        // A node with a full disk is not ready either, but does not catch up.
        let catches_up = |it: Health| !it.ready && it.room == FreeSpaceLevel::Enough;
        let (view, own) = (self.core.view(), self.core.health());
        let mut state = self.state.lock();
        let nodes = view.nodes.iter();
        let waiting = nodes.filter(|(_, it)| it.live && (catches_up(own) || catches_up(it.health)));
        let since = |peer| {
            state
                .postponed
                .get(peer)
                .copied()
                .unwrap_or_else(Instant::now)
        };
        state.postponed = waiting.map(|(peer, _)| (*peer, since(peer))).collect();
        let limit = self.core.options.sync_interval * CATCH_UP_PERIODS;
        let recent = state
            .postponed
            .iter()
            .filter(|(_, since)| since.elapsed() < limit);
        recent.map(|(peer, _)| *peer).collect()
    }

    async fn try_sync_with_peer(self: &Arc<Self>, peer: NodeId, partitions: &[Partition]) -> bool {
        self.state.lock().running = Some((peer, partitions.len()));
        let pulled = self
            .core
            .pull_partitions_from(peer, partitions, WorkPriority::Repair)
            .await;
        self.state.lock().running = None;
        self.record_synced(peer, &pulled.partitions);

        pulled.ended.is_none()
    }

    /// Records that these partitions were fully pulled from `peer`.
    pub(super) fn record_synced(&self, peer: NodeId, partitions: &[Partition]) {
        let mut state = self.state.lock();
        for partition in partitions {
            state.verified.insert((*partition, peer), Instant::now());
            state.wanted.remove(&(*partition, peer));
        }
    }

    fn sync_age(&self, (partition, peer): SyncPair) -> SyncAge {
        let at = self.state.lock().verified.get(&(partition, peer)).copied();
        SyncAge {
            partition,
            peer,
            age: at.unwrap_or(self.began).elapsed(),
            once: at.is_some(),
        }
    }

    /// Returns each (owned partition, other owner) pair, with the time since its last comparison.
    pub fn sync_ages(&self) -> Vec<SyncAge> {
        let view = self.core.view();
        let mut ages = Vec::new();
        for partition in self.core.partitions_where(|_, at| view.owns(at)) {
            let owners = view.ring.owners(partition).iter();
            let peers = owners.filter(|owner| **owner != self.core.me);
            ages.extend(peers.map(|peer| self.sync_age((partition, *peer))));
        }
        ages
    }

    /// Returns the progress of anti-entropy.
    pub fn sync_status(&self) -> SyncStatus {
        let period = self.core.options.sync_interval;
        let pairs = self.sync_ages();
        let view = self.core.view();
        let oldest =
            |pairs: &mut dyn Iterator<Item = &SyncAge>| pairs.max_by_key(|pair| pair.age).copied();
        let postponed = self.update_postponed_peers();
        let overdue = || {
            pairs
                .iter()
                .filter(|pair| pair.age > period * 2 && !postponed.contains(&pair.peer))
        };
        let state = self.state.lock();
        SyncStatus {
            period,
            pairs: pairs.len(),
            overdue: overdue().count(),
            overdue_live: overdue().filter(|pair| view.is_live(pair.peer)).count(),
            oldest: oldest(&mut pairs.iter()),
            oldest_live: oldest(&mut pairs.iter().filter(|pair| view.is_live(pair.peer))),
            running: state.running,
            // Count the pending `schedule_syncs_now` requests, ignoring those for a partition that this node and the peer no longer both
            // own.
            wanted: pairs
                .iter()
                .filter(|pair| state.wanted.contains(&(pair.partition, pair.peer)))
                .count(),
        }
    }

    /// Schedules an immediate comparison, optionally limited to one partition or peer. Returns the number of (partition, peer)
    /// pairs scheduled.
    pub fn schedule_syncs_now(&self, partition: Option<Partition>, peer: Option<NodeId>) -> usize {
        let mut pairs = self.sync_ages();
        pairs.retain(|pair| partition.is_none_or(|partition| partition == pair.partition));
        pairs.retain(|pair| peer.is_none_or(|peer| peer == pair.peer));
        let wanted = pairs.iter().map(|pair| (pair.partition, pair.peer));
        self.state.lock().wanted.extend(wanted);
        self.wakeup.notify_one();
        pairs.len()
    }
}

//! What all parts of a node share: its id, environment, options, coordinator and readiness.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::Guard;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::NodeOptions;
use super::resign::Resignation;
use super::senders::CommandSenders;
use redynamo_base::id::{NodeId, Partition, Region};
use redynamo_cluster::{ClusterView, FreeSpaceLevel, Health};
use redynamo_executor::Executor;
use redynamo_peer::env::{Env, blocking};
use redynamo_peer::{Request, Response};
use redynamo_replica::{AcceptedWrites, Replica};
use redynamo_replication::leadership::term::HeldTerms;
use redynamo_replication::repair::sync::PullResult;
use redynamo_replication::shared::throttle::WorkPriority;
use redynamo_storage::{Space, StoreError};

/// The state that every part of a node may use, and the signals by which they wake each other.
pub struct NodeCore {
    pub me: NodeId,
    pub executor: Arc<Executor>,
    pub(super) env: Arc<dyn Env>,
    pub(super) options: NodeOptions,
    /// Wakes the catch-up task when this node may need to catch up with its peers.
    pub(super) catch_up_due: Notify,
    /// Notified when a layout change may advance.
    pub(super) layout_due: Notify,
    /// Notified when a layout change may have assigned this node new partitions, whose data it must pull.
    pub(super) transfer_due: Notify,
    /// Notified when hints or a region were handed off and deleted, and when the node stops.
    pub(super) handed_off: Notify,
    pub(super) resignation: Resignation,
    pub(super) senders: CommandSenders,
    /// Whether this node has caught up with its partitions.
    ready: AtomicBool,
    stopping: AtomicBool,
}

impl NodeCore {
    pub(super) fn new(
        me: NodeId,
        executor: Executor,
        env: Arc<dyn Env>,
        options: NodeOptions,
        ready: bool,
    ) -> Arc<NodeCore> {
        Arc::new(NodeCore {
            me,
            executor: Arc::new(executor),
            env,
            options,
            catch_up_due: Notify::new(),
            layout_due: Notify::new(),
            transfer_due: Notify::new(),
            handed_off: Notify::new(),
            resignation: Resignation::default(),
            senders: CommandSenders::default(),
            ready: AtomicBool::new(ready),
            stopping: AtomicBool::new(false),
        })
    }

    /// Records whether this node has caught up, and returns the previous value.
    pub(super) fn swap_ready_flag(&self, ready: bool) -> bool {
        self.ready.swap(ready, Ordering::Relaxed)
    }

    /// Marks this node as not ready, and all partitions as not caught up.
    pub(super) fn mark_not_caught_up(&self) {
        self.swap_ready_flag(false);
        for partition in self.replica().partitions().iter() {
            self.terms().set_caught_up(partition, false);
        }
    }

    /// Marks this node as not ready after it has missed writes, so that it catches up before it coordinates again.
    pub fn request_catch_up(&self) {
        if !self.view().is_sole_member() {
            self.mark_not_caught_up();
            self.catch_up_due.notify_one();
        }
    }

    /// Stops the background loops at their next iteration.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.catch_up_due.notify_one();
        self.handed_off.notify_waiters();
        self.executor.searcher().wake_upkeep();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    #[inline]
    pub fn replica(&self) -> &Arc<Replica> {
        self.executor.replica()
    }

    pub(super) fn view(&self) -> Guard<Arc<ClusterView>> {
        self.executor.view().load()
    }

    pub(super) fn terms(&self) -> &HeldTerms {
        self.executor.terms()
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.env.spawn(Box::pin(task));
    }

    /// Runs `work` on a thread that may block. Returns `None` if the node is stopping.
    pub(super) async fn run_blocking_on_replica<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Replica) -> T + Send + 'static,
    ) -> Option<T> {
        let replica = self.replica().clone();
        blocking(&*self.env, move || work(&replica)).await
    }

    /// Waits until all writes that were submitted so far are committed.
    pub(super) async fn wait_for_commits(&self) -> Result<(), StoreError> {
        let committer = self.replica().committer();
        committer.wait(committer.last_submitted()).await
    }

    /// Waits for a condition that changes only with the view, or when `event` notifies its waiters.
    pub async fn wait_until(&self, event: &Notify, is_met: impl Fn() -> bool) {
        loop {
            let notified = event.notified();
            let changed = self.executor.view_or_authority_changed();
            if is_met() {
                return;
            }
            tokio::select! {
                biased;
                () = notified => {}
                () = changed => {}
            }
            // Yield, so that a steady stream of events cannot keep the caller's timeout from firing.
            yield_now().await;
        }
    }

    /// Calls a peer. Returns `None` if the call fails or exceeds the peer timeout.
    pub(super) async fn call_peer(&self, peer: NodeId, request: Request) -> Option<Response> {
        let call = self.env.call(peer, &request);
        timeout(self.options.peer_timeout, call).await.ok()?.ok()
    }

    /// Waits until the background throttle admits this much repair work.
    pub(super) async fn pace_repair(&self, rows: usize, bytes: usize) {
        let throttle = self.executor.background_throttle();
        throttle
            .acquire_rows(WorkPriority::Repair, rows, bytes)
            .await;
    }

    /// Pulls partitions from a peer, and logs a failure.
    pub(super) async fn pull_partitions_from(
        &self,
        peer: NodeId,
        partitions: &[Partition],
        priority: WorkPriority,
    ) -> PullResult {
        let pulled = self
            .executor
            .anti_entropy_puller()
            .sync_with(peer, partitions, priority)
            .await;
        if let Some(error) = &pulled.ended {
            tracing::debug!(%peer, %error, "a sync with another node ended unexpectedly");
        }
        pulled
    }

    /// Returns the stored regions for which `is_excluded` is false.
    pub(super) fn stored_regions_except(
        &self,
        is_excluded: impl Fn(Region) -> bool,
    ) -> Vec<Region> {
        self.replica().reclaimer().unowned_regions(is_excluded)
    }

    /// Returns the partitions that satisfy `test` in the current view.
    pub(super) fn partitions_where(
        &self,
        test: impl Fn(&ClusterView, Partition) -> bool,
    ) -> Vec<Partition> {
        let view = self.view();
        view.partitions().filter(|at| test(&view, *at)).collect()
    }

    /// Reads a big-endian number from [`Space::Node`]; `None` if it is missing or unreadable.
    pub fn read_metadata_u64(&self, key: &[u8]) -> Option<u64> {
        let raw = self.replica().store().get(Space::Node, key).ok()??;
        raw.first_chunk().copied().map(u64::from_be_bytes)
    }

    pub fn options(&self) -> &NodeOptions {
        &self.options
    }

    /// Whether this node may coordinate: it has caught up, has not resigned, and its store accepts writes.
    pub fn is_ready(&self) -> bool {
        let may = self.ready.load(Ordering::Relaxed) && !self.resignation.has_resigned();
        // A node with a damaged table reports not ready, so that peers coordinate instead and do not rely on its copies. So
        // does one with a damaged intent: its takeovers would never end, because no peer can fetch that intent.
        let replica = self.replica();
        let is_damaged = replica.known_damage().affects_whole_store()
            || !replica.intents().damaged_blobs().is_empty();
        may && (!is_damaged || self.view().is_sole_member())
            && replica.write_acceptance().accepts(AcceptedWrites::All)
    }

    /// Returns the health state that this node reports to its peers.
    pub fn health(&self) -> Health {
        // Low disk space does not exclude a node from quorums: it still serves reads, and stores its peers' deltas while it can.
        let intake = self.replica().write_acceptance();
        let votes = intake.check_operational().is_ok() && !self.replica().identity().is_amnesiac();
        let room = if intake.accepts(AcceptedWrites::Leaving) {
            FreeSpaceLevel::Enough
        } else if intake.accepts(AcceptedWrites::Removals) {
            FreeSpaceLevel::Short
        } else {
            FreeSpaceLevel::Full
        };
        Health {
            ready: self.is_ready(),
            votes,
            room,
        }
    }

    /// Whether this node has handed coordination over to peers in order to shut down.
    pub fn has_resigned(&self) -> bool {
        self.resignation.has_resigned()
    }

    pub(super) fn holds_data(&self) -> bool {
        self.replica().regions().next().is_some()
    }

    /// Whether this node has peers and none of them is live.
    pub fn is_isolated(&self) -> bool {
        let view = self.view();
        !view.is_sole_member() && view.nodes.values().filter(|standing| standing.live).count() == 1
    }

    pub(super) fn peer_ids(&self) -> Vec<NodeId> {
        let view = self.view();
        let members = view.nodes.keys().copied();
        members.filter(|id| *id != self.me).collect()
    }

    pub(super) fn live_peers_except(&self, excluded: NodeId) -> Vec<NodeId> {
        let view = self.view();
        let mut peers = self.peer_ids();
        peers.retain(|id| *id != excluded && view.is_live(*id));
        peers
    }

    /// At most `max_count` live peers other than `excluded`, chosen at random.
    pub(super) fn random_live_peers(&self, excluded: NodeId, max_count: usize) -> Vec<NodeId> {
        let mut others = self.live_peers_except(excluded);
        while others.len() > max_count {
            others.swap_remove(self.env.random() as usize % others.len());
        }
        others
    }

    pub(super) fn name_of(&self, id: NodeId) -> String {
        let name = self.view().nodes.get(&id).map(|it| it.member.name.clone());
        name.unwrap_or_default()
    }
}

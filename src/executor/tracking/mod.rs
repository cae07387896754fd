//! Client-side caching: how a change anywhere reaches the clients that may have cached its key. See rule 21 (invalidation).
//!
//! ```text
//! coordinator's replica ─▶ its key log ◀─ long poll ─ client's node: tracking table ─▶ connection
//! ```
//!
//! Reads are served from the coordinator's rows, so the coordinator reports every change to them. It knows nothing about clients:
//! each node with tracking clients receives all changed keys, and looks them up in its own table. So tracking a read costs no
//! message, and a failover moves no state.
//!
//! Nothing runs, and the replica is not observed, unless this node has a tracking client or is polled.

mod deadlines;
mod key_log;
mod polling;
mod queue;
mod readers;
mod routing;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use self::deadlines::SiblingDeadlines;
use self::key_log::ChangedKeyLog;
pub use self::queue::Invalidation;
pub use self::queue::InvalidationQueue;
pub use self::readers::{InvalidationDelay, TrackingTable};
use self::routing::Routing;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::timeouts::replication::{FLUSH_INVALIDATION, KEY_LOG_KEPT, TRACKING_PAUSE};
use redynamo_cluster::ClusterView;
use redynamo_commands::core::caching::WriterId;
use redynamo_model::RowKey;
use redynamo_model::key_reader::may_have_expired_data;
use redynamo_peer::ChangedKeys;
use redynamo_peer::env::Env;
use redynamo_replica::{ObservedKey, Replica, RowObserver};
use redynamo_replication::shared::effects::WriterScope;
use redynamo_replication::shared::hooks::ClientCaches;

/// Invalidation for client-side caching (`CLIENT TRACKING`). Tells peers which keys this node has changed as coordinator, and
/// collects the changed keys of all nodes to notify its own clients.
pub struct ClientCacheTracker {
    env: Arc<dyn Env>,
    replica: Arc<Replica>,
    timeout: Duration,
    state: Mutex<State>,
    /// Notified when an entry is added to the log of changed keys.
    logged: Notify,
    /// Notified when the first poll of a peer has ended.
    connected: Notify,
}

struct State {
    routing: Routing,
    /// This node's clients that have tracking enabled, and the keys that they have read.
    table: Arc<TrackingTable>,
    /// The log of changed keys. Present only while peers are polling this node.
    log: Option<ChangedKeyLog>,
    /// The peers that are polled, and whether their first poll has ended.
    polled: BTreeMap<NodeId, bool>,
    siblings: SiblingDeadlines,
    /// Whether this is registered as an observer of the replica.
    is_active: bool,
    /// Until this time, cleared regions are not reported individually, because a running flush will invalidate all keys.
    flushing_until: Option<Instant>,
}

/// A guard that, when dropped, tells the `CLIENT TRACKING` clients of all nodes to invalidate their whole caches.
pub(super) struct InvalidateAllOnDrop<'a>(&'a ClientCacheTracker);

impl Drop for InvalidateAllOnDrop<'_> {
    fn drop(&mut self) {
        self.0.invalidate_all();
    }
}

impl ClientCacheTracker {
    pub(super) fn new(
        env: Arc<dyn Env>,
        replica: Arc<Replica>,
        view: &ClusterView,
        timeout: Duration,
    ) -> Arc<ClientCacheTracker> {
        let state = State {
            routing: Routing::from_view(view),
            table: Arc::default(),
            log: None,
            polled: BTreeMap::new(),
            siblings: SiblingDeadlines::default(),
            is_active: false,
            flushing_until: None,
        };
        Arc::new(ClientCacheTracker {
            env,
            replica,
            timeout,
            state: Mutex::new(state),
            logged: Notify::new(),
            connected: Notify::new(),
        })
    }

    pub fn table(&self) -> Arc<TrackingTable> {
        self.state.lock().table.clone()
    }

    /// Installs the table of tracking clients, and invalidates all their cached keys: they may have read those from a `Node` that
    /// this one has replaced.
    pub fn set_table(self: &Arc<Self>, table: Arc<TrackingTable>) {
        let mut state = self.state.lock();
        state.table = table;
        self.ensure_running_if_needed(&mut state);
        self.report_all_keys_changed(&mut state);
    }

    /// Updates the peers to poll and the partitions whose changes this node reports. Call after publishing the new view.
    pub(super) fn set_view(&self, view: &ClusterView) {
        let mut state = self.state.lock();
        let former = std::mem::replace(&mut state.routing, Routing::from_view(view));
        if former.digest != state.routing.digest {
            self.report_all_keys_changed(&mut state);
        }
    }

    /// Returns a guard to hold during a flush, so that clients get one invalidation instead of one per region.
    pub(super) fn coalesce_flush_invalidations(&self) -> InvalidateAllOnDrop<'_> {
        let until = Instant::now() + FLUSH_INVALIDATION.of(self.timeout);
        self.state.lock().flushing_until.get_or_insert(until);
        InvalidateAllOnDrop(self)
    }

    fn report_changed_keys(&self, state: &mut State, changed: ChangedKeys) {
        if changed.keys.is_empty() {
            return;
        }
        state.table.invalidate(&changed);
        if let Some(log) = &mut state.log {
            log.push(changed);
            self.logged.notify_waiters();
        }
    }

    fn report_all_keys_changed(&self, state: &mut State) {
        state.flushing_until = None;
        state.table.invalidate_all();
        if let Some(log) = &mut state.log {
            log.clear_and_leave_gap();
            self.logged.notify_waiters();
        }
    }

    /// Starts the background work of client-side caching: polls peers for changed keys if local clients use tracking, and watches
    /// local changes if a client or peer needs them. Returns whether any client or peer does.
    fn ensure_running_if_needed(self: &Arc<Self>, state: &mut State) -> bool {
        let has_clients = state.table.has_clients();
        if has_clients {
            self.poll_new_peers(state);
        }
        let is_needed = has_clients || state.log.is_some();
        if is_needed && !std::mem::replace(&mut state.is_active, true) {
            let observer: Weak<ClientCacheTracker> = Arc::downgrade(self);
            self.replica.set_observing(observer, true);
            let work = self
                .clone()
                .run_background_work(self.read_wall_time_and_uptime());
            self.env.spawn(Box::pin(work));
        }
        is_needed
    }

    /// Runs tracking's background work until no client or peer needs it.
    async fn run_background_work(self: Arc<Self>, began: deadlines::TimeReading) {
        let upkeep = async {
            while self.maintain_and_check_active() {
                sleep(TRACKING_PAUSE).await;
            }
        };
        let deadlines = async {
            tokio::join!(
                self.scan_sibling_deadlines(began),
                self.run_expiry_invalidation(began)
            )
        };
        tokio::select! {
            biased;
            () = upkeep => {}
            _ = deadlines => {}
        }
    }

    /// Runs periodic maintenance. Returns whether tracking is still active.
    fn maintain_and_check_active(self: &Arc<Self>) -> bool {
        let mut state = self.state.lock();
        state
            .log
            .take_if(|log| log.last_read.elapsed() > KEY_LOG_KEPT.of(self.timeout));
        if !self.ensure_running_if_needed(&mut state) {
            let observer: Weak<ClientCacheTracker> = Arc::downgrade(self);
            self.replica.set_observing(observer, false);
            (state.is_active, state.siblings) = (false, SiblingDeadlines::default());
        } else if state.flushing_until.is_some_and(|at| at <= Instant::now()) {
            self.report_all_keys_changed(&mut state);
        }
        state.is_active
    }
}

impl RowObserver for ClientCacheTracker {
    fn before_keys_change(
        &self,
        region: Region,
        changed: &mut dyn Iterator<Item = ObservedKey<'_>>,
    ) {
        let (mut keys, mut writer) = (Vec::<Bytes>::new(), WriterScope::current_writer());
        for changed in changed {
            let Ok(RowKey { key, .. }) = RowKey::decode(changed.head().clone()) else {
                continue;
            };
            for (before, after) in changed.cells() {
                let (before, after) = (before.decoded(), after.decoded());
                after.inspect(|it| self.record_sibling_deadlines(&key, it, || self.env.now_ms()));
                // A write also deletes the expired keys that it finds, and a slow one may store a value that has expired meanwhile.
                // Do not attribute either to the writing client, or `NOLOOP` would suppress an invalidation that the client needs.
                let has_expired = |cell| may_have_expired_data(cell, self.env.now_ms());
                writer.take_if(|_| before.into_iter().chain(after).any(has_expired));
            }
            // Copy the key, so that it does not keep a whole batch's buffer alive.
            keys.push(Bytes::copy_from_slice(&key));
        }
        keys.sort_unstable();
        let mut state = self.state.lock();
        if state.routing.coordinates(region) {
            self.report_changed_keys(&mut state, ChangedKeys { keys, writer });
        }
    }

    fn before_region_cleared(&self, region: Region) {
        let mut state = self.state.lock();
        if state.routing.coordinates(region) && state.flushing_until.is_none() {
            self.report_all_keys_changed(&mut state);
        }
    }
}

impl ClientCaches for ClientCacheTracker {
    fn invalidate_all(&self) {
        self.report_all_keys_changed(&mut self.state.lock());
    }

    fn note_write_with_unknown_outcome(&self, writer: WriterId) {
        self.table().invalidate_after_in_doubt_write(writer);
    }
}

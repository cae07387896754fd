//! Watches the node's store for failures and low disk space. After a failure it reopens the store
//! and replaces the node.
//!
//! ```text
//! healthy ── a write or sync fails or hangs ──▶ failed: rejects writes, serves reads, leaves the quorums
//!   ▲                                                  │ a test write succeeds, and space is free
//!   └── peers and clients get the new node ◀── close, open, scan
//! ```
//!
//! A reopened store has all acknowledged writes, and possibly some that were in flight. The node recovers as after a crash: it
//! issues dots above its old lease, and catches up before it coordinates. Low disk space only restricts writes. An unrecoverable
//! failure exits the process, for a supervisor to restart.
//!
//! Client connections and peer links survive the reopening. If the store's last batch number is below the last commit, the disk
//! has lost writes and rule 6 (amnesia) applies.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::disk_probe::{DiskCallRunner, probe};
use super::write_limits::{DiskNeeds, IndexMemory, format_megabytes};
use super::{StartError, node_options, open_replica, open_store, start_commit_threads};
use redynamo_base::history::log_event;
use redynamo_base::id::ActorId;
use redynamo_base::metrics;
use redynamo_base::timeouts::server::{
    DISK_PROBE_TIMEOUT, DISK_SPACE_TIMEOUT, STORE_CLOSE_TIMEOUT,
};
use redynamo_cluster::FEATURES;
use redynamo_cluster::Membership;
use redynamo_config::{Config, Settings};
use redynamo_network::env::random;
use redynamo_network::links::Links;
use redynamo_node::{CurrentNode, DiskMeasurement, Node};
use redynamo_peer::env::Env;
use redynamo_replica::{AcceptedWrites, Replica};
use redynamo_server::observe::system::now_ms;
use redynamo_server::{DiskSpace, Server};
use redynamo_storage::capacity::DiskCapacity;
use redynamo_storage::wait_group::WaitGroup;
use redynamo_storage::{ClosableStore, Store, StoreError, StoreUsage};

/// How often the store and the free disk space are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The shorter check interval while disk space is low, since a fast writer could exhaust the reserve.
const SHORT_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The time allowed for peers to learn that this node is leaving the quorums.
const PEER_NOTICE_DELAY: Duration = Duration::from_millis(100);
/// How often the number of dropped log lines is logged.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The initial and maximum backoff before probing a failed disk.
const INITIAL_PROBE_BACKOFF: Duration = Duration::from_secs(1);
const MAX_PROBE_BACKOFF: Duration = Duration::from_secs(30);
/// The backoff is reset after this long without a store failure.
const BACKOFF_RESET: Duration = Duration::from_secs(60);
/// The number of retries when reopening the store.
const REOPEN_RETRIES: u32 = 5;

/// A store that is open, and the threads that write to it.
pub(crate) struct OpenStore {
    pub(crate) store: Arc<ClosableStore>,
    /// The committer's threads.
    pub(crate) committing: WaitGroup,
}

/// Why the node cannot keep running.
pub enum StopReason {
    /// The node has left or was removed from the cluster.
    Dismissed(String),
    /// This process cannot recover its store.
    Lost(StartError),
}

/// Watches the store, and reopens it after a failure.
pub(crate) struct StoreMonitor {
    settings: Arc<Settings>,
    server: Arc<Server>,
    current: CurrentNode,
    env: Arc<dyn Env>,
    links: Arc<Links>,
    open: OpenStore,
    recovered: Option<Instant>,
    space: DiskCallRunner<std::io::Result<(DiskCapacity, StoreUsage)>>,
    probes: DiskCallRunner<std::io::Result<()>>,
    intake: AcceptedWrites,
    intake_since: Instant,
    space_is_tight: bool,
    pause: Duration,
    /// The count of dropped log lines at the last report.
    left_out: u64,
}

impl StoreMonitor {
    pub(crate) fn new(
        server: Arc<Server>,
        env: Arc<dyn Env>,
        links: Arc<Links>,
        open: OpenStore,
    ) -> StoreMonitor {
        StoreMonitor {
            settings: server.settings().clone(),
            current: server.current().clone(),
            server,
            env,
            links,
            open,
            recovered: None,
            space: DiskCallRunner::default(),
            probes: DiskCallRunner::default(),
            intake: AcceptedWrites::All,
            intake_since: Instant::now(),
            space_is_tight: false,
            pause: INITIAL_PROBE_BACKOFF,
            left_out: 0,
        }
    }

    /// Monitors the store until the node ceases to be a member or the store is unrecoverable.
    pub(crate) async fn monitor_until_stopped(&mut self) -> StopReason {
        let mut reported = Instant::now();
        loop {
            let node = self.current.get();
            let closely = self.space_is_tight
                && matches!(self.intake, AcceptedWrites::All | AcceptedWrites::Leaving);
            tokio::select! {
                biased;
                why = node.members.wait_until_membership_ends() => return StopReason::Dismissed(why),
                () = sleep(if closely { SHORT_CHECK_INTERVAL } else { CHECK_INTERVAL }) => drop(node),
            }
            self.check_disk_space().await;
            if reported.elapsed() >= REPORT_INTERVAL {
                reported = Instant::now();
                self.report_dropped_log_lines();
            }
            let failure = self.current.get().replica().committer().failure();
            if let Some(failure) = failure
                && let Err(error) = self.recover(&failure).await
            {
                tracing::error!("{error}");
                return StopReason::Lost(error);
            }
        }
    }

    fn report_dropped_log_lines(&mut self) {
        let count = metrics::LOG_LINES_LEFT_OUT.get();
        let more = count.saturating_sub(std::mem::replace(&mut self.left_out, count));
        if more > 0 {
            tracing::info!("{more} repeated log lines were suppressed");
        }
    }

    pub(crate) fn into_store(self) -> OpenStore {
        self.open
    }

    /// Restricts writes when disk space or index memory is low, and lifts the restriction when space is freed.
    async fn check_disk_space(&mut self) {
        let Some((space, needs, indexes)) = self.measure_space().await else {
            return;
        };
        self.space_is_tight = needs.is_near_limit(space.free) || indexes.is_near_limit();
        let may_wait =
            self.intake_since.elapsed() < PEER_NOTICE_DELAY && !needs.is_critically_low(space.free);
        let mut next = match (self.intake, needs.allowed_intake(space.free, self.intake)) {
            // Keep accepting writes briefly while reporting this node as unhealthy, so that peers take over before any write is
            // refused.
            (AcceptedWrites::All, AcceptedWrites::Removals) => AcceptedWrites::Leaving,
            (AcceptedWrites::Leaving, AcceptedWrites::Removals) if may_wait => {
                AcceptedWrites::Leaving
            }
            (_, next) => next,
        };
        let no_memory = indexes
            .restriction_message(self.intake)
            .filter(|_| next < AcceptedWrites::Removals);
        if no_memory.is_some() {
            next = AcceptedWrites::Removals;
        }
        if next == AcceptedWrites::All && self.intake == next {
            return;
        }
        let node = self.current.get();
        let why = no_memory.unwrap_or_else(|| needs.restriction_message(space.free));
        // Update even if the restriction is unchanged, since the figures in the message may differ.
        node.replica()
            .write_acceptance()
            .set_accepted_writes(next, why.clone());
        if next == self.intake {
            return;
        }
        match next {
            AcceptedWrites::All => {
                let free = format_megabytes(space.free);
                log_event!(
                    info,
                    Disk,
                    "All writes are accepted again: {free} of the disk are free"
                )
            }
            AcceptedWrites::Leaving => tracing::warn!("This node is excluded from quorums: {why}"),
            AcceptedWrites::Removals => {
                log_event!(warn, Disk, "Only deletions are accepted: {why}")
            }
            AcceptedWrites::Nothing => log_event!(warn, Disk, "No writes are accepted: {why}"),
        }
        (self.intake, self.intake_since) = (next, Instant::now());
        if next == AcceptedWrites::All {
            node.request_catch_up();
        }
        gossip_to_all_peers(node);
    }

    /// Opens the store again as soon as the disk takes writes.
    async fn recover(&mut self, failure: &StoreError) -> Result<(), StartError> {
        let (began, old) = (Instant::now(), self.current.get());
        log_event!(
            error,
            Disk,
            "{failure}. Reads continue; the store is reopened when the disk accepts writes"
        );
        let again = self
            .recovered
            .is_some_and(|recovered| recovered.elapsed() < BACKOFF_RESET);
        self.pause = if again {
            (self.pause * 2).min(MAX_PROBE_BACKOFF)
        } else {
            INITIAL_PROBE_BACKOFF
        };
        old.replica().committer().stop();
        gossip_to_all_peers(old.clone());
        sleep(self.pause).await;
        self.wait_for_writable_disk().await?;
        old.stop();
        self.close_store().await?;
        let mut tries = 0;
        let node = loop {
            match self.reopen(&old).await {
                Ok(node) => break node,
                Err(error) if tries == REOPEN_RETRIES => return Err(error),
                Err(error) => tracing::warn!("The store cannot be opened: {error}"),
            }
            tries += 1;
            sleep(INITIAL_PROBE_BACKOFF).await;
        };
        drop(old);
        self.install_node(node).await;
        self.recovered = Some(Instant::now());
        self.intake = AcceptedWrites::All;
        metrics::STORE_RECOVERIES.increment();
        log_event!(
            info,
            Disk,
            "The store takes writes again, {:.1} s after it failed",
            began.elapsed().as_secs_f64()
        );
        Ok(())
    }

    /// Waits until the committer threads have exited, and the disk accepts writes and has free space.
    async fn wait_for_writable_disk(&mut self) -> Result<(), StartError> {
        let began = Instant::now();
        loop {
            let left = self.open.committing.wait(Duration::ZERO);
            if !left && began.elapsed() > STORE_CLOSE_TIMEOUT {
                return Err(self.unrecoverable_error("a write to the store is hanging"));
            }
            let dir = self.dir();
            let writes = self
                .probes
                .run_with_timeout(DISK_PROBE_TIMEOUT, move || probe(&dir))
                .await;
            // Consider the disk recovered once it has enough free space to accept deletions, since clients can then free more.
            let has_space = self.measure_space().await.is_some_and(|(space, needs, _)| {
                needs.allowed_intake(space.free, AcceptedWrites::Nothing) != AcceptedWrites::Nothing
            });
            match writes {
                Some(Ok(())) if left && has_space => return Ok(()),
                Some(Err(error)) => {
                    tracing::debug!(%error, "the disk takes no writes: a test write failed")
                }
                _ => tracing::debug!(left, has_room = has_space, "the disk has not recovered yet"),
            }
            sleep(INITIAL_PROBE_BACKOFF).await;
        }
    }

    async fn close_store(&self) -> Result<(), StartError> {
        let store = self.open.store.clone();
        let closing = spawn_blocking(move || store.close(STORE_CLOSE_TIMEOUT));
        match timeout(STORE_CLOSE_TIMEOUT * 2, closing).await {
            Ok(Ok(true)) => Ok(()),
            _ => Err(self.unrecoverable_error("the store cannot be closed")),
        }
    }

    /// Reopens the store and creates a replacement for the node `old`, as after a crash and restart.
    async fn reopen(&mut self, old: &Node) -> Result<Arc<Node>, StartError> {
        let (config, mut membership) = (self.settings.config(), old.membership());
        let mut last_incarnation = 0;
        if let Some(me) = membership.members.get_mut(&old.me) {
            last_incarnation = me.incarnation;
            me.incarnation = now_ms().max(last_incarnation.saturating_add(1));
        }
        let members = membership.clone();
        let (opening, committed) = (config.clone(), old.replica().committer().committed_batch());
        let opened = spawn_blocking(move || reopen_and_verify_store(&opening, &members, committed));
        let (replica, open) = opened.await.map_err(StartError::from_error)??;
        self.open = open;
        let options = node_options(&config);
        let node = Node::new(self.env.clone(), replica, membership, old.me, options);
        node.members.set_previous_incarnation(last_incarnation);
        Ok(node)
    }

    /// Starts `node` with the existing peer links, and makes it the current node.
    async fn install_node(&self, node: Arc<Node>) {
        node.members.store_current_membership();
        node.start();
        node.backups.start_archive();
        node.sites.start(Arc::<Server>::downgrade(&self.server));
        self.links.report_connected_peers(&node);
        node.gossip.ping_all().await;
        self.server.switch_to(node);
    }

    /// Returns the free disk space, how much is required, and the memory of table indexes.
    async fn measure_space(&mut self) -> Option<(DiskCapacity, DiskNeeds, IndexMemory)> {
        let (dir, store) = (self.dir(), self.open.store.clone());
        // Until all members are upgraded, each can return to the former release as it is.
        let are_all_upgraded = self
            .current
            .get()
            .executor
            .view()
            .load()
            .all_support(FEATURES);
        let measure = move || {
            if are_all_upgraded && let Err(error) = store.raise_format() {
                tracing::debug!("The data format stays for now: {error}");
            }
            Ok((DiskCapacity::measure(&dir)?, store.usage()))
        };
        let measuring = self.space.run_with_timeout(DISK_SPACE_TIMEOUT, measure);
        let (space, usage) = measuring.await?.ok()?;
        let free_min = self.settings.config().disk_free_min;
        let mut needs = DiskNeeds::from_usage(free_min, space.size, &usage);
        self.server.note_disk(DiskSpace {
            free: space.free,
            size: space.size,
            least: needs.min_free_bytes(),
        });
        if !self.server.is_starting() {
            self.current
                .get()
                .evictors
                .record_disk_measurement(DiskMeasurement {
                    size: space.size,
                    free: space.free,
                    stored: usage.disk_bytes,
                    reserve: needs.free_bytes_to_resume(),
                    is_compacting: usage.compactions_running + usage.flushes_pending > 0,
                });
        }
        // A running compaction is counted twice: in the used disk space, and in the free space required to accept writes. Under
        // an eviction policy the disk stays nearly full, so every compaction would cause writes to be refused. In that case omit
        // it from the required space; writers wait for space instead.
        let evicts = self.settings.config().eviction.evicts();
        if evicts && self.intake == AcceptedWrites::All && usage.compactions_running > 0 {
            needs = needs.without_merge_space();
        }
        let indexes = IndexMemory::from_usage(self.settings.config().maxmemory, &usage);
        Some((space, needs, indexes))
    }

    fn dir(&self) -> PathBuf {
        self.settings.config().dir.clone()
    }

    fn unrecoverable_error(&self, why: &str) -> StartError {
        StartError(format!(
            "The store in {} cannot be recovered by this process: {why}",
            self.dir().display()
        ))
    }
}

/// Reopens the store, and checks that it has all batches up to number `committed`.
fn reopen_and_verify_store(
    config: &Config,
    membership: &Membership,
    committed: u64,
) -> Result<(Arc<Replica>, OpenStore), StartError> {
    let store = open_store(config)?;
    let opened = open_replica(config, store.share(), membership, false).and_then(|replica| {
        if replica.committer().current_batch() < committed {
            // The reopened store has fewer batches than were committed, which can happen after a failed fsync.
            tracing::error!("The store has lost committed writes: this node is excluded from quorums until it has recovered them from other nodes");
            replica.identity().switch_actor(ActorId(random()), true).map_err(StartError::from_error)?;
        }
        let committing = start_commit_threads(replica.committer())?;
        Ok((Arc::new(replica), committing))
    });
    match opened {
        Ok((replica, committing)) => Ok((replica, OpenStore { store, committing })),
        Err(error) => {
            store.close(STORE_CLOSE_TIMEOUT);
            Err(error)
        }
    }
}

/// Sends this node's state to all peers without waiting for the next ping.
fn gossip_to_all_peers(node: Arc<Node>) {
    tokio::spawn(async move { node.gossip.ping_all().await });
}

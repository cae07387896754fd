//! What all parts of replication share: environment, replica, view, quorums and timeouts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, join_all, select};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use super::disk_reads::DiskReads;
use super::gate::WriteGate;
use super::progress::{LongOperationTracker, ProgressGuard};
use super::quorum::Quorums;
use super::running_scripts::RunningScripts;
use super::site::SiteGate;
use super::throttle::{Throttle, ThrottleSettings};
use crate::{CommandResult, StartedCommand, Task};
use redynamo_base::id::{ActorId, Db, NodeId, Region};
use redynamo_base::timeouts::node::slowest_transfer;
use redynamo_base::timeouts::replication::FRESH_VIEW;
use redynamo_cluster::{ClusterView, Health, SiteLink};
use redynamo_commands::Call;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_model::KeySet;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{Request, Response};
use redynamo_replica::Replica;
use redynamo_resp::Reply;
use redynamo_storage::{CommitTicket, StoreError};

/// How many times a command may be forwarded: once by the client's node, and once by a node with a different view. This ends the
/// loop when two nodes consider each other the coordinator.
pub(crate) const MAX_HOPS: u8 = 2;
/// Stands for the hop count of a task that its receiver is to run across coordinators, whether or not it coordinates a key.
pub(crate) const PASSED_TO_RUNNER: u8 = u8::MAX;

/// The processing cost of one argument, expressed in bytes, since each may be a collection element.
const ARGUMENT_BYTES: usize = 100;

/// The state shared by all parts of replication. It holds no reference to any of them.
pub struct Replicator {
    /// Time, randomness, tasks and the network.
    pub(crate) env: Arc<dyn Env>,
    pub(crate) replica: Arc<Replica>,
    /// The members, their liveness, and the owners of each partition.
    pub(crate) view: ArcSwap<ClusterView>,
    view_replaced_at: Mutex<Instant>,
    /// The regions for which this node has lost a majority of the owners.
    cut_off_regions: Mutex<BTreeSet<Region>>,
    /// Notified when the view is replaced, and when this node becomes authoritative.
    view_or_authority_change: Notify,
    pub(crate) quorums: Quorums,
    pub(crate) databases: u16,
    /// How long a peer may take to answer.
    pub(crate) timeout: Duration,
    /// The rate limiter for background work.
    pub(crate) throttle: Throttle,
    /// Tracks large operations in progress, which extend timeouts.
    pub(crate) progress: Arc<LongOperationTracker>,
    pub(crate) running_scripts: RunningScripts,
    /// New writes wait here while the cluster is cut for an export or backup.
    pub(crate) gate: Arc<WriteGate>,
    pub(crate) site: SiteGate,
    disk_reads: DiskReads,
    /// Whether deltas and row queries are batched.
    is_batching: AtomicBool,
}

impl Replicator {
    pub fn new(
        env: Arc<dyn Env>,
        replica: Arc<Replica>,
        view: ClusterView,
        quorums: Quorums,
        databases: u16,
        timeout: Duration,
    ) -> Arc<Replicator> {
        let progress = LongOperationTracker::new(timeout);
        replica.access_stats().begin_tracking(env.now_ms());
        let (reporter, aside) = (progress.clone(), env.clone());
        replica
            .long_work_registry()
            .set_begin_callback(Box::new(move |region| {
                let in_progress = reporter.begin(region);
                aside.step_aside();
                Box::new(in_progress)
            }));
        let running_scripts = RunningScripts::default();
        running_scripts.set_progress_tracker(progress.clone());
        replica.set_busy_script_check(running_scripts.busy_error_callback());
        Arc::new(Replicator {
            running_scripts,
            gate: Arc::default(),
            site: SiteGate::default(),
            disk_reads: DiskReads::new(&env, &replica),
            progress,
            is_batching: AtomicBool::new(true),
            env,
            replica,
            view: ArcSwap::from_pointee(view),
            view_replaced_at: Mutex::new(Instant::now()),
            cut_off_regions: Mutex::default(),
            view_or_authority_change: Notify::new(),
            quorums,
            databases,
            timeout,
            throttle: Throttle::new(ThrottleSettings::default()),
        })
    }

    pub fn env(&self) -> &Arc<dyn Env> {
        &self.env
    }

    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    pub fn disk_reads(&self) -> &DiskReads {
        &self.disk_reads
    }

    #[inline]
    pub fn view(&self) -> &ArcSwap<ClusterView> {
        &self.view
    }

    pub fn quorums(&self) -> &Quorums {
        &self.quorums
    }

    pub fn database_count(&self) -> u16 {
        self.databases
    }

    pub fn peer_timeout(&self) -> Duration {
        self.timeout
    }

    pub fn background_throttle(&self) -> &Throttle {
        &self.throttle
    }

    pub fn progress_tracker(&self) -> &Arc<LongOperationTracker> {
        &self.progress
    }

    pub fn running_scripts(&self) -> &RunningScripts {
        &self.running_scripts
    }

    pub fn write_gate(&self) -> &Arc<WriteGate> {
        &self.gate
    }

    #[inline]
    pub fn site(&self) -> &SiteGate {
        &self.site
    }

    /// Applies the membership's link to the commands that start from now on.
    pub fn set_link(&self, link: Option<&SiteLink>) {
        self.site.follow(link);
        self.quorums
            .set_linked(link.is_some_and(SiteLink::is_active));
    }

    /// Installs a new view, and calls `on_replaced` with it before another can be installed.
    pub fn replace_view(&self, view: ClusterView, on_replaced: impl FnOnce(&ClusterView)) {
        let (view, mut replaced_at) = (Arc::new(view), self.view_replaced_at.lock());
        let former = self.view.swap(view.clone());
        let is_gained =
            |it| view.coordinator(it) == Some(view.me) && former.coordinator(it) != Some(view.me);
        if view.ring.partitions().iter().any(is_gained) {
            self.replica
                .access_stats()
                .begin_tracking(self.env.now_ms());
        }
        self.close_shares_of_rejoined_regions(&former, &view);
        on_replaced(&view);
        *replaced_at = Instant::now();
        self.notify_view_or_authority_change();
    }

    /// Starts new counter shares where the owners are back. A flush in a step may now delete the shares from the time without them,
    /// and records no totals. See rule 2 (range tombstones).
    fn close_shares_of_rejoined_regions(&self, former: &ClusterView, view: &ClusterView) {
        let mut cut_off = self.cut_off_regions.lock();
        cut_off.retain(|region| {
            let is_back = view.has_live_majority(*region);
            if is_back {
                self.replica.evaluator().start_new_counter_shares(*region);
            }
            !is_back
        });
        if former
            .nodes
            .keys()
            .any(|it| former.is_live(*it) && !view.is_live(*it))
        {
            let of_db = |db| {
                view.partitions()
                    .map(move |partition| Region { db, partition })
            };
            let regions = self.client_dbs().flat_map(of_db);
            cut_off.extend(
                regions.filter(|it| view.has_stand_ins(*it) && !view.has_live_majority(*it)),
            );
        }
    }

    /// Resolves at the first change of the view or of this node's authority after this call.
    pub fn view_or_authority_changed(&self) -> Notified<'_> {
        self.view_or_authority_change.notified()
    }

    pub(crate) fn notify_view_or_authority_change(&self) {
        self.view_or_authority_change.notify_waiters();
    }

    /// Sends each delta and row query separately, for simulations that tamper with single messages.
    pub fn disable_peer_batching(&self) {
        self.is_batching.store(false, Ordering::Relaxed);
    }

    /// Returns whether deltas and row queries for `node` are batched. They are not while it is catching up, since many deltas
    /// would have to wait for writes that it has missed.
    pub(crate) fn sends_batches_to(&self, view: &ClusterView, node: NodeId) -> bool {
        let standing = view.nodes.get(&node);
        standing.is_some_and(|it| it.health == Health::HEALTHY)
            && view.is_member(view.me)
            && self.is_batching.load(Ordering::Relaxed)
    }

    /// Returns whether the view changed very recently. Another change often follows, for example when a new member first
    /// responds, or while a starting node connects to its peers.
    pub(crate) fn has_view_changed_recently(&self) -> bool {
        Instant::now() < self.view_considered_stable_at()
    }

    pub(crate) fn view_considered_stable_at(&self) -> Instant {
        *self.view_replaced_at.lock() + FRESH_VIEW.of(self.timeout)
    }

    /// Returns the peer timeout for a command, extended by the time to transfer and store its arguments.
    pub(crate) fn peer_timeout_for_args(&self, args: &[Bytes]) -> Duration {
        let bytes: usize = args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum();
        self.timeout + slowest_transfer(bytes)
    }

    /// Begins a long-running operation in `region`. Moves other tasks off this thread, and reports progress until the guard is
    /// dropped, so that nodes waiting for the region extend their timeouts.
    pub(crate) fn begin_large_operation(&self, region: Region) -> ProgressGuard {
        self.env.step_aside();
        self.progress.begin(region)
    }

    /// Awaits `work` with a timeout that is extended while a large operation makes progress in `region` (in any region if
    /// `None`).
    pub async fn with_extendable_timeout<T>(
        &self,
        region: Option<Region>,
        time: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        self.progress
            .timeout_at(region, Instant::now() + time, work)
            .await
    }

    /// Sends a request that changes nothing, with an [extendable timeout](Self::with_extendable_timeout). The large work that extends
    /// it may be unrelated and endless. So the request is repeated after each `time`, and given up once the peer is down.
    pub(crate) async fn query_peer(
        &self,
        peer: NodeId,
        request: &Request,
        time: Duration,
    ) -> Option<Result<Response, CallError>> {
        let asking = async {
            let mut first = self.env.call(peer, request);
            let mut answer = timeout(time, &mut first).await;
            while answer.is_err()
                && self.view.load().is_live(peer)
                && self.progress.extended_deadline(request.region()).is_some()
            {
                let either = select(&mut first, self.env.call(peer, request));
                answer = timeout(
                    time,
                    either.map(|it| match it {
                        Either::Left((it, _)) | Either::Right((it, _)) => it,
                    }),
                )
                .await;
            }
            answer.ok()
        };
        self.with_extendable_timeout(request.region(), time, asking)
            .await
            .ok()?
    }

    /// Returns how many owners are guaranteed to hold a write once clients can see it. This is W, capped at a majority,
    /// since a step commits at a majority.
    pub fn guaranteed_copies(&self, owner_count: usize, write_quorum: usize) -> usize {
        write_quorum.min(owner_count / 2 + 1)
    }

    #[inline]
    pub fn region_of(&self, db: Db, key: &[u8]) -> Region {
        let partition = self.replica.partitions().of_key(key);
        Region { db, partition }
    }

    /// Returns the databases that clients can select.
    pub(crate) fn client_dbs(&self) -> impl Iterator<Item = Db> + use<> {
        (0..self.databases).map(|db| Db(db as u8))
    }

    /// Waits until no slow script or long command holds one of these regions, whose lock would block a thread.
    pub async fn await_regions_free(&self, regions: &[Region]) {
        let long_work = self.replica.long_work_registry();
        for &region in regions {
            if self.has_slow_script_in(region) {
                self.running_scripts.await_no_slow_script_in(region).await;
            }
            while long_work.holds_keys(region, KeySet::all) {
                long_work.wait_if_keys_held(region, &KeySet::all()).await;
            }
        }
    }

    pub(crate) fn has_slow_script_in(&self, region: Region) -> bool {
        self.running_scripts.slow_script_holding(region).is_some()
    }

    /// Delays a read-only result until the pending writes in `region` (all regions if `None`) are stored, since a crash could
    /// still lose data that it read. No wait is needed if the `store_had_failed` earlier, because reads then see only stored
    /// data.
    #[inline]
    pub(crate) fn reply_once_stored(
        &self,
        finished: CommandResult,
        region: Option<Region>,
        store_had_failed: bool,
    ) -> StartedCommand {
        let committer = self.replica.committer();
        let (committed, mut ticket) = (committer.committed(), committer.last_submitted());
        if let Some(region) = region.filter(|_| ticket > committed) {
            ticket = self.replica.last_commit_ticket(region);
        }
        let is_refusal =
            matches!(finished.outcome, CommandOutcome::NotDone(why) if why != Obstacle::Rejected);
        if ticket <= committed || store_had_failed || is_refusal {
            StartedCommand::Done(finished)
        } else {
            StartedCommand::Committed(finished, ticket)
        }
    }

    pub async fn await_finished(&self, started: StartedCommand) -> CommandResult {
        match started {
            StartedCommand::Done(finished) => finished,
            StartedCommand::Committed(finished, ticket) => {
                self.await_commit(finished, ticket).await
            }
            StartedCommand::Later(later) => later.await,
        }
    }

    /// Runs `work` in its own task, so that it completes even if the client disconnects.
    pub fn spawn_detached(
        &self,
        work: impl Future<Output = CommandResult> + Send + 'static,
    ) -> BoxFuture<'static, CommandResult> {
        let (done, wait) = tokio::sync::oneshot::channel();
        self.env.spawn(Box::pin(async move {
            let _ = done.send(work.await);
        }));
        Box::pin(async move {
            wait.await
                .unwrap_or_else(|_| CommandResult::unknown_outcome("this node is stopping"))
        })
    }

    /// Waits until a command's writes are stored locally, and returns its result.
    pub async fn await_commit(
        &self,
        finished: CommandResult,
        ticket: CommitTicket,
    ) -> CommandResult {
        match self.replica.committer().wait(ticket).await {
            Ok(()) => finished,
            Err(error) => CommandResult::unknown_outcome(error),
        }
    }

    /// Returns whether this node may issue dots without risk of reusing one. Its actor id must be new or confirmed by peers, and
    /// no peer or client may have sent a dot of that actor which this node never issued.
    pub(crate) fn may_issue_dots(&self) -> bool {
        self.replica.identity().is_actor_confirmed()
            && !self.replica.identity().is_actor_suspended()
    }

    /// Returns whether `actor` is this node's actor id, and this node has lost no acknowledged write.
    pub(crate) fn is_own_actor_without_data_loss(&self, actor: ActorId) -> bool {
        self.replica.actor() == actor
            && self.may_issue_dots()
            && !self.replica.identity().is_amnesiac()
    }

    /// Notes the use of a command's keys, for eviction, `OBJECT IDLETIME` and `OBJECT FREQ`.
    #[inline]
    pub fn record_key_access(&self, db: Db, call: &Call, now: u64) {
        if !call.spec.no_touch {
            let stats = self.replica.access_stats();
            call.keys()
                .for_each(|key| stats.record_access(db, key, now, call.spec.counts_as_write()));
        }
    }

    /// Returns whether `deadline` has passed. It is extended while a large command or transfer is making progress in any region.
    pub(crate) fn is_overdue(&self, deadline: Instant) -> bool {
        Instant::now() >= deadline && self.progress.extended_deadline(None).is_none()
    }

    /// Returns the response deadline for a request sent at this moment.
    pub(crate) fn call_deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// Sends a request at once, and waits for the response until the peer timeout.
    pub(crate) fn call_peer(
        &self,
        node: NodeId,
        request: &Request,
    ) -> impl Future<Output = Option<Response>> + use<> {
        timeout(self.timeout, self.env.call(node, request)).map(|answer| answer.ok()?.ok())
    }

    /// Sends a request to all live peers, and returns the responses that arrive in time.
    pub async fn call_live_peers(&self, request: &Request) -> Vec<Response> {
        let view = self.view.load_full();
        let is_asked = |node: &&NodeId| **node != view.me && view.is_live(**node);
        let peers = view.nodes.keys().filter(is_asked);
        let answers = join_all(peers.map(|node| self.call_peer(*node, request))).await;
        answers.into_iter().flatten().collect()
    }

    /// Waits until the store has all changes that were submitted so far.
    pub(crate) async fn await_pending_writes_stored(&self) -> Result<(), StoreError> {
        let committer = self.replica.committer();
        committer.wait(committer.last_submitted()).await
    }

    /// Decides whether a command runs locally or is forwarded.
    pub(crate) fn next_hop(&self, region: Region, task: &Task) -> NextHop {
        self.next_hop_in_view(&self.view.load(), region, task)
    }

    #[inline]
    pub(crate) fn next_hop_in_view(
        &self,
        view: &ClusterView,
        region: Region,
        task: &Task,
    ) -> NextHop {
        let Some(coordinator) = view.coordinator(region.partition) else {
            return NextHop::Nowhere("no replica of this key is reachable");
        };
        if coordinator == view.me {
            return NextHop::Here;
        }
        // Another node may have forwarded this command here because its view is stale or it cannot reach the coordinator. Forward
        // it once more if the coordinator is ready or reachable through a relay, or if this node is a stand-in that is not needed.
        let standing = view.nodes.get(&coordinator);
        let ready = standing.is_some_and(|node| node.health.ready || node.via.is_some());
        let is_spare = || !view.owns(region.partition) && view.has_live_majority(region);
        if task.hops == 0 || task.hops < MAX_HOPS && (ready || is_spare()) {
            return NextHop::Elsewhere;
        }
        let slots = view.replica_slots(region);
        if slots.iter().any(|slot| slot.node == view.me) {
            NextHop::Here
        } else {
            NextHop::Nowhere("this node holds no replica of this key")
        }
    }

    /// Returns a node's name, or its id if the name is unknown.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        match self.view.load().nodes.get(&node) {
            Some(standing) => standing.member.name.clone(),
            None => node.to_string(),
        }
    }

    /// Wraps a reply in the map of `DYNAMO WITH REPORT`, which lists the replicas that stored the write or served the read.
    /// Errors are returned unchanged.
    pub(crate) fn with_quorum_report(
        &self,
        finished: CommandResult,
        region: Region,
        required_replicas: usize,
        answered: impl IntoIterator<Item = NodeId>,
    ) -> CommandResult {
        if finished.reply.is_error() {
            return finished;
        }
        let view = self.view.load();
        let mut owners = Vec::new();
        let mut stand_ins = Vec::new();
        let mut zones = BTreeSet::new();
        for node in answered {
            let member = view.nodes.get(&node).map(|standing| &standing.member);
            zones.extend(member.map(|member| member.zone.clone()));
            let name = self.name_of(node);
            if view.ring.owners_of(region).contains(&node) {
                owners.push(name);
            } else {
                stand_ins.push(name);
            }
        }
        let names = |names: Vec<String>| Reply::array(names.into_iter().map(Reply::bulk));
        let answered = owners.len() + stand_ins.len();
        let reply = Reply::map([
            ("reply", finished.reply),
            ("needed", Reply::Int(required_replicas as i64)),
            ("answered", Reply::Int(answered as i64)),
            ("owners", names(owners)),
            ("stand-ins", names(stand_ins)),
            ("zones", names(zones.into_iter().collect())),
        ]);
        CommandResult { reply, ..finished }
    }
}

/// The routing decision for a command.
pub(crate) enum NextHop {
    Here,
    /// Forward the command to its coordinator.
    Elsewhere,
    /// Refuse the command with this reason.
    Nowhere(&'static str),
}

//! What all parts of the coordinator share: environment, replica, view, quorums and timeouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use super::large::{Progress, ProgressGuard};
use super::quorum::Quorums;
use super::repair::throttle::{Rules, Throttle};
use super::tracking::Tracking;
use super::{Finished, Started};
use crate::base::id::{Db, NodeId, Region};
use crate::base::timeouts::replication::FRESH_VIEW;
use crate::cluster::{ClusterView, Health};
use crate::commands::Call;
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::env::Env;
use crate::peer::{Request, Response};
use crate::replica::Replica;
use crate::storage::{StoreError, Ticket};

/// The throughput assumed of the slowest supported network and disk: 10 MB a second.
const LEAST_BYTES_PER_MICRO: u64 = 10;
/// An argument may be an element, which takes as long as so many bytes.
const ARGUMENT_BYTES: usize = 100;

/// The state that every part of the coordinator may use. It refers to none of them.
pub struct CoordinatorCore {
    /// Time, randomness, tasks and the network.
    pub env: Arc<dyn Env>,
    /// What this node holds.
    pub replica: Arc<Replica>,
    /// The members, their liveness, and the owners of each partition.
    pub view: ArcSwap<ClusterView>,
    /// When the view was last replaced.
    swapped: Mutex<Instant>,
    /// Notified when the view is replaced, and when this node becomes authoritative.
    standing_changed: Notify,
    /// R and W.
    pub quorums: Quorums,
    /// How many databases there are.
    pub databases: u16,
    /// How long a peer may take to answer.
    pub timeout: Duration,
    /// The gate of background work.
    pub throttle: Throttle,
    /// Where large work is under way.
    pub progress: Arc<Progress>,
    /// Client-side caching.
    pub tracking: Arc<Tracking>,
    /// Whether changes and questions travel in batches.
    batches: AtomicBool,
}

impl CoordinatorCore {
    pub(super) fn new(
        env: Arc<dyn Env>,
        replica: Arc<Replica>,
        view: ClusterView,
        quorums: Quorums,
        databases: u16,
        timeout: Duration,
    ) -> Arc<CoordinatorCore> {
        replica
            .row_cache()
            .allow_module_types(view.has_module_types());
        let progress = Progress::new(timeout);
        let (reporter, aside) = (progress.clone(), env.clone());
        replica.long_work().on_begin(Box::new(move |region| {
            let in_progress = reporter.begin(region);
            aside.step_aside();
            Box::new(in_progress)
        }));
        Arc::new(CoordinatorCore {
            tracking: Tracking::new(env.clone(), replica.clone(), &view, timeout),
            progress,
            batches: AtomicBool::new(true),
            env,
            replica,
            view: ArcSwap::from_pointee(view),
            swapped: Mutex::new(Instant::now()),
            standing_changed: Notify::new(),
            quorums,
            databases,
            timeout,
            throttle: Throttle::new(Rules::default()),
        })
    }

    /// Replaces the view.
    pub fn swap(&self, view: ClusterView) {
        self.replica
            .row_cache()
            .allow_module_types(view.has_module_types());
        let (view, mut swapped) = (Arc::new(view), self.swapped.lock());
        self.view.store(view.clone());
        self.tracking.set_view(&view);
        *swapped = Instant::now();
        self.notify_standing();
    }

    /// Resolves at the first change of the view or of this node's authority after this call.
    pub(super) fn standing_changed(&self) -> Notified<'_> {
        self.standing_changed.notified()
    }

    pub(super) fn notify_standing(&self) {
        self.standing_changed.notify_waiters();
    }

    /// Sends each change and question by a call of its own, for simulations that tamper with single messages.
    pub fn disable_batches(&self) {
        self.batches.store(false, Ordering::Relaxed);
    }

    /// Whether `node` is sent batches. One that catches up has gaps, and would delay one change after the other.
    pub(super) fn sends_batches_to(&self, view: &ClusterView, node: NodeId) -> bool {
        let standing = view.nodes.get(&node);
        standing.is_some_and(|it| it.health == Health::WELL)
            && view.is_member(view.me)
            && self.batches.load(Ordering::Relaxed)
    }

    /// Whether the view was swapped a moment ago. The next one often comes at once: a node that was
    /// just admitted, or made an owner, has yet to be heard, and a node that has just started hears
    /// of the others one by one.
    pub(super) fn is_view_fresh(&self) -> bool {
        Instant::now() < self.view_fresh_until()
    }

    pub(super) fn view_fresh_until(&self) -> Instant {
        *self.swapped.lock() + FRESH_VIEW.of(self.timeout)
    }

    /// How long to wait for an answer about a command: long ones take time to travel and to be stored.
    pub(crate) fn timeout_for(&self, args: &[Bytes]) -> Duration {
        let bytes: usize = args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum();
        self.timeout + Duration::from_micros(bytes as u64 / LEAST_BYTES_PER_MICRO)
    }

    /// Moves other tasks off this thread, and has all nodes wait for the large work that begins on it.
    pub(super) fn begin_large(&self, region: Region) -> ProgressGuard {
        self.env.step_aside();
        self.progress.begin(region)
    }

    /// Waits for `work` for so long, and beyond that while large work gets on in a region, or in any.
    pub async fn within<T>(
        &self,
        region: Option<Region>,
        time: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        self.progress
            .timeout_at(region, Instant::now() + time, work)
            .await
    }

    /// On how many of its owners a write may be when clients first see it. A step commits at a majority, even if W is more.
    pub fn least_copies(&self, owners: usize, write: usize) -> usize {
        if self.view.load().has_steps() {
            write.min(owners / 2 + 1)
        } else {
            write
        }
    }

    /// The region of a key.
    pub fn region_of(&self, db: Db, key: &[u8]) -> Region {
        Region {
            db,
            partition: self.replica.partitions().of_key(key),
        }
    }

    /// Holds back the result of a command that has changed nothing until the store has what it may have seen, in one region or in
    /// any: a crash could still take that back. A store that `had_failed` before the command shows only what it has.
    #[inline]
    pub(super) fn once_stored(
        &self,
        finished: Finished,
        region: Option<Region>,
        had_failed: bool,
    ) -> Started {
        let committer = self.replica.committer();
        let (committed, mut ticket) = (committer.committed(), committer.last());
        if let Some(region) = region.filter(|_| ticket > committed) {
            ticket = self.replica.submitted(region);
        }
        let is_refusal =
            matches!(finished.outcome, CommandOutcome::NotDone(why) if why != Obstacle::Rejected);
        if ticket <= committed || had_failed || is_refusal {
            Started::Done(finished)
        } else {
            Started::Committed(finished, ticket)
        }
    }

    /// Waits until the store has what a command wrote.
    pub async fn committed(&self, finished: Finished, ticket: Ticket) -> Finished {
        match self.replica.committer().wait(ticket).await {
            Ok(()) => finished,
            Err(error) => Finished::unknown(error),
        }
    }

    /// Whether this node's actor is its own beyond doubt.
    pub(super) fn may_give_dots(&self) -> bool {
        self.replica.identity().is_proven() && !self.replica.identity().is_doubted()
    }

    /// Notes the use of a command's keys, for eviction, `OBJECT IDLETIME` and `OBJECT FREQ`.
    pub(in crate::replication) fn note_use(&self, db: Db, call: &Call, now: u64) {
        if !call.spec.no_touch {
            let stats = self.replica.access_stats();
            call.keys()
                .for_each(|key| stats.note(db, key, now, call.spec.counts_as_write()));
        }
    }

    /// When a request that is sent now has to be answered.
    pub(super) fn call_deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// Sends a request at once, and waits for the response until the peer timeout.
    pub(super) fn ask(
        &self,
        node: NodeId,
        request: &Request,
    ) -> impl Future<Output = Option<Response>> + use<> {
        timeout(self.timeout, self.env.call(node, request)).map(|answer| answer.ok()?.ok())
    }

    /// Sends a request to all live peers, and returns the responses that arrive in time.
    pub(super) async fn ask_all(&self, request: &Request) -> Vec<Response> {
        let view = self.view.load_full();
        let is_asked = |node: &&NodeId| **node != view.me && view.is_live(**node);
        let peers = view.nodes.keys().filter(is_asked);
        let answers = join_all(peers.map(|node| self.ask(*node, request))).await;
        answers.into_iter().flatten().collect()
    }

    /// Waits until the store has all changes that were submitted so far.
    pub(super) async fn await_stored(&self) -> Result<(), StoreError> {
        let committer = self.replica.committer();
        committer.wait(committer.last()).await
    }
}

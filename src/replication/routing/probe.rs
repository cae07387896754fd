//! Probes: commands that test whether the coordinators really serve this node's clients, for `/ready`, `status` and `wait`.
//!
//! A probe is a transaction that only watches a key. It is routed, locked and confirmed like any write, and changes nothing. Where
//! writes are known to fail, as on full disks, it is a read instead. Probes are sent only when someone asks.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Duration, Instant, timeout};

use super::Router;
use crate::shared::transaction;
use crate::{Task, arguments};
use redynamo_base::id::{Db, NodeId, Partition, Region};
use redynamo_base::sort::{map_of, set_of};
use redynamo_base::timeouts::replication::{PROBE, PROBE_KEPT, PROBE_PAUSE};
use redynamo_cluster::Health;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::session::Quorum;
use redynamo_commands::find;
use redynamo_commands::transactions::WatchedKey;
use redynamo_resp::Reply;

/// How many random keys are tried per partition, to find one for each coordinator.
const KEY_TRIES_PER_PARTITION: usize = 16;

/// The latest probe of each coordinator.
#[derive(Default)]
pub(super) struct Probes {
    latest: Mutex<BTreeMap<NodeId, Probe>>,
    ended: Notify,
}

#[derive(Default)]
struct Probe {
    /// The partition of the latest key.
    partition: Option<Partition>,
    /// When the probe that is in flight began.
    began: Option<Instant>,
    /// When the last probe ended, and its error.
    last: Option<(Instant, Option<String>)>,
}

impl Probe {
    fn has_succeeded_after(&self, other: &Probe) -> bool {
        let other = other.began.or(other.last.as_ref().map(|it| it.0));
        matches!(self.last, Some((at, None)) if Some(at) > other)
    }

    fn is_recent(&self) -> bool {
        self.began.is_some()
            || self
                .last
                .as_ref()
                .is_some_and(|it| it.0.elapsed() < PROBE_KEPT)
    }
}

impl Router {
    /// Sends a probe to each coordinator that has not had one just now, and waits up to `max_wait` for all of them.
    pub async fn probe_coordinators(self: &Arc<Self>, own_health: Health, max_wait: Duration) {
        let view = self.view.load_full();
        let regions = view.ring.partitions().iter().map(|partition| Region {
            db: Db(0),
            partition,
        });
        let unwritable = regions.filter(|it| !self.has_write_quorum(own_health, *it));
        let only_read = set_of(unwritable.filter_map(|it| view.coordinator(it.partition)));
        drop(view);
        for (node, key) in self.probe_key_per_node() {
            let partition = self.region_of(Db(0), &key).partition;
            self.start_probe(node, partition, probe_task(key, only_read.contains(&node)));
        }
        let latest = &self.probes.latest;
        let all_ended = async {
            loop {
                let ended = self.probes.ended.notified();
                if latest.lock().values().all(|it| it.began.is_none()) {
                    return;
                }
                ended.await;
            }
        };
        let _ = timeout(max_wait, all_ended).await;
    }

    /// Returns the coordinators whose recent probe failed or is overdue, each with the reason. A successor inherits the failure
    /// until a probe of its own succeeds, since the role may be passing from one sick node to the next.
    pub(crate) fn failed_probes(&self) -> BTreeMap<NodeId, String> {
        // A large command may hold up a probe, as it would on Redis.
        let is_overdue = |began: Instant| {
            began.elapsed() >= PROBE.of(self.timeout)
                && self.progress.extended_deadline(None).is_none()
        };
        let failure = |probe: &Probe| match &probe.last {
            _ if probe.began.is_some_and(is_overdue) => Some("it does not answer".to_owned()),
            Some((_, error)) if probe.is_recent() => error.clone(),
            _ => None,
        };
        let (view, latest) = (self.view.load(), self.probes.latest.lock());
        let failed = latest.values().map(|probe| {
            let (why, node) = (failure(probe)?, view.coordinator(probe.partition?)?);
            let serves = latest
                .get(&node)
                .is_some_and(|it| it.has_succeeded_after(probe));
            (!serves).then_some((node, why))
        });
        failed.flatten().collect()
    }

    /// Returns a key of database 0 for each coordinator; none if this node is alone.
    fn probe_key_per_node(&self) -> BTreeMap<NodeId, Bytes> {
        let view = self.view.load();
        let partitions = view.ring.partitions();
        let coordinators = partitions.iter().filter_map(|at| view.coordinator(at));
        let mut keys = map_of(coordinators.map(|node| (node, Bytes::new())));
        keys.retain(|_, _| !view.is_sole_member());
        let latest = &self.probes.latest;
        latest
            .lock()
            .retain(|_, probe| probe.is_recent() && !keys.is_empty());
        for _ in 0..KEY_TRIES_PER_PARTITION * usize::from(partitions.count()) {
            if keys.values().all(|key| !key.is_empty()) {
                break;
            }
            let key = Bytes::from(format!("redynamo-probe:{}", self.env.random()));
            if let Some(node) = view.coordinator(partitions.of_key(&key)) {
                keys.insert(node, key);
            }
        }
        keys.retain(|_, key| !key.is_empty());
        keys
    }

    fn start_probe(self: &Arc<Self>, node: NodeId, partition: Partition, mut task: Task) {
        // Stand-ins would refuse to watch a key or to find none, and yet they serve.
        task.quorum.strict = Some(self.quorums.is_strict(task.db)).filter(|is_strict| !is_strict);
        let mut latest = self.probes.latest.lock();
        let probe = latest.entry(node).or_default();
        let since_last = probe.last.as_ref().map(|(at, _)| at.elapsed());
        if probe.began.is_some() || since_last.is_some_and(|it| it < PROBE_PAUSE) {
            return;
        }
        probe.last.take_if(|(at, _)| at.elapsed() >= PROBE_KEPT);
        (probe.began, probe.partition) = (Some(Instant::now()), Some(partition));
        let this = self.clone();
        self.env.spawn(Box::pin(async move {
            let finished = this.await_finished(this.start(task)).await;
            let error = match (finished.outcome, finished.reply) {
                // Neither a running script nor a shortage of memory is a reason to send clients elsewhere.
                (CommandOutcome::NotDone(Obstacle::Busy | Obstacle::NoMemory), _) => None,
                (_, Reply::Error(text)) => Some(String::from_utf8_lossy(&text).into_owned()),
                _ => None,
            };
            if let Some(probe) = this.probes.latest.lock().get_mut(&node) {
                (probe.began, probe.last) = (None, Some((Instant::now(), error)));
            }
            this.probes.ended.notify_waiters();
        }));
    }
}

fn probe_task(key: Bytes, only_reads: bool) -> Task {
    if only_reads && let Some(get) = find(b"GET") {
        return Task::new(
            get,
            arguments([Bytes::from_static(b"GET"), key]),
            Db(0),
            Quorum::PLAIN,
        );
    }
    let watched = WatchedKey {
        db: Db(0),
        key,
        seen: Bytes::new(),
        in_use: Arc::default(),
    };
    transaction::build_exec_task(Db(0), Quorum::PLAIN, &[watched], std::iter::empty())
}

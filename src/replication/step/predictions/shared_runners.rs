//! Brings the steps that want the same keys to one runner, where they [share rounds](crate::step::across) instead of taking turns.
//!
//! A participant tells a runner if it has waited behind another for a key, and names a node for that key. After a few such reports,
//! the runner passes its tasks on the key to that node for a while. This is only a hint: any node can run any step.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Replicator, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::timeouts::replication::{CONTENTION_WINDOW, SHARED_RUNNER};
use redynamo_cluster::{ClusterView, Health};
use redynamo_model::RowKey;
use redynamo_model::intent::KeyId;

/// So many reports within [`CONTENTION_WINDOW`] show that a key is hot, and that two steps have not met by chance.
const REPORTS_OF_HOT_KEY: u32 = 3;
const MAX_KEYS: usize = 1_024;

#[derive(Default)]
pub(crate) struct ContendedKeys(Mutex<BTreeMap<KeyId, Contention>>);

struct Contention {
    runner: NodeId,
    reports: u32,
    until: Instant,
}

/// Returns the node at which the steps on a hot key meet. It depends only on the name up to its last colon, so the keys of one queue
/// agree on it, and different queues use different nodes.
pub(crate) fn runner_of_key(core: &Replicator, head: &Bytes) -> Option<NodeId> {
    let RowKey { db, key, .. } = RowKey::decode(head.clone()).ok()?;
    let prefix = &key[..key.iter().rposition(|byte| *byte == b':').unwrap_or(0)];
    core.view
        .load()
        .coordinator(core.region_of(db, prefix).partition)
}

impl ContendedKeys {
    pub(crate) fn record_report(&self, key: KeyId, runner: NodeId) {
        let (mut all, now) = (self.0.lock(), Instant::now());
        if all.len() >= MAX_KEYS {
            all.clear();
        }
        let known = all.get(&key).filter(|it| it.until > now);
        let (reports, mut until) = known.map_or((1, now + CONTENTION_WINDOW), |it| {
            (it.reports + 1, it.until)
        });
        if reports == REPORTS_OF_HOT_KEY {
            until = now + SHARED_RUNNER;
        }
        all.insert(
            key,
            Contention {
                runner,
                reports,
                until,
            },
        );
    }

    fn lowest_runner(&self, keys: &[KeyId]) -> Option<NodeId> {
        let (all, now) = (self.0.lock(), Instant::now());
        let known = keys.iter().filter_map(|key| all.get(key));
        known
            .filter(|it| it.reports >= REPORTS_OF_HOT_KEY && it.until > now)
            .map(|it| it.runner)
            .min()
    }

    /// Returns the node that should run a task, if the task spans coordinators and one of its keys is hot.
    pub(crate) fn runner_for(
        &self,
        view: &ClusterView,
        home: Region,
        task: &Task,
    ) -> Option<NodeId> {
        if self.0.lock().is_empty() {
            return None;
        }
        let keys = task.key_ids();
        let runner = self.lowest_runner(keys)?;
        let is_apart = |key: &KeyId| {
            view.coordinator(key.region(view.ring.partitions()).partition)
                != view.coordinator(home.partition)
        };
        let spans = task.step.as_ref().is_some_and(|it| it.spans) || keys.iter().any(is_apart);
        let is_well = view
            .nodes
            .get(&runner)
            .is_some_and(|it| it.live && it.health == Health::HEALTHY)
            && view.is_member(runner)
            && view.active_demotion_reason(runner).is_none();
        (spans && is_well).then_some(runner)
    }

    /// Stops passing tasks to a runner that has failed to run one.
    pub(crate) fn forget_runner(&self, runner: NodeId) {
        self.0.lock().retain(|_, it| it.runner != runner);
    }
}

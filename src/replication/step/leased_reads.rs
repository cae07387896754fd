//! Reads of several keys that their coordinator serves under its leases, without key locks.

use std::collections::BTreeSet;

use tokio::time::{Duration, Instant};

use super::locks::KeyIds;
use super::round::answer_to_result;
use super::{StepEngine, entry, row_answers};
use crate::shared::trace::{self, TraceEvent};
use crate::shared::transaction;
use crate::{CommandResult, Task};
use redynamo_base::id::Region;
use redynamo_base::metrics;
use redynamo_causality::KeySummary;
use redynamo_cluster::ClusterView;
use redynamo_commands::{Answer, Call};
use redynamo_model::intent::KeyId;
use redynamo_model::{KeySet, RowKey, RowSource, View};
use redynamo_peer::{Found, Query, StepResponse};
use redynamo_replica::{AccessRequest, StepScope};
use redynamo_resp::Reply;

/// The fast path for an atomic multi-key read, which takes no key locks and asks no peer. Returns `None` unless the keys are
/// unlocked, and this node is the sole owner of their regions or holds read leases on them.
pub(crate) fn try_read_without_locks(
    steps: &StepEngine,
    view: &ClusterView,
    task: &Task,
    keys: &KeyIds,
    read: fn(&Call, &mut View) -> Answer,
) -> Option<CommandResult> {
    let is_busy = || steps.locks.must_read_wait(|| keys.clone());
    if task.as_call().reads_undeclared_keys()
        || transaction::is_watch_fingerprint_command(task.spec)
        || is_busy()
    {
        return None;
    }
    let regions: BTreeSet<Region> = keys
        .iter()
        .map(|key| key.region(steps.replica.partitions()))
        .collect();
    let is_leased = |region: &Region| holds_leases(steps, view, *region);
    let scope = StepScope {
        db: task.db,
        databases: 0,
        regions: regions.clone(),
        demand: AccessRequest {
            keys: &|| keys.iter().map(|key| key.1).collect(),
            length: task.expected_duration(&steps.replica),
            may_refuse: true,
        },
        now: &|| steps.core.env.now_ms(),
    };
    // While holding the region locks, check that no step has locked the keys. A step keeps its key locks until all its deltas are
    // applied, so this read cannot see half of a step.
    let mut misses = Vec::new();
    let answer = steps.replica.evaluator().run_read_only_step(scope, |rows| {
        (regions.iter().all(is_leased) && !is_busy())
            .then(|| {
                misses = steps.publisher.key_miss_events(task, rows);
                read(&task.as_call(), rows)
            })
            .filter(|_| !rows.has_read_expired_key())
            .transpose()
    });
    let answer = answer.transpose()?;
    // A batch that fails is run again in parts.
    if answer.is_ok() {
        steps.publisher.publish_keyspace_events(misses);
    }
    metrics::LEASED_READS.increment();
    trace::record_event(TraceEvent::Leased);
    Some(answer_to_result(task, answer))
}

/// Runs this node's share of a read across coordinators. See rule 29 (unlocked reads).
pub(super) fn read_share(steps: &StepEngine, task: &Task) -> Option<StepResponse> {
    let keys = entry::key_ids(task);
    // The read may be repeated, which must not repeat its events.
    if keys.is_empty()
        || !keys.iter().all(|key| is_readable_at_once(steps, *key))
        || steps.publisher.enabled_event_classes().has_misses()
    {
        return None;
    }
    let finished = try_read_without_locks(
        steps,
        &steps.core.view.load(),
        task,
        &keys,
        transaction::run_read_batch,
    )?;
    let Reply::Array(replies) = finished.reply else {
        return None;
    };
    let now = steps.core.env.now_ms();
    task.calls()
        .for_each(|(db, call)| steps.core.record_key_access(db, &call, now));
    let micros = steps.locks.time_unchanged(&keys)?.as_micros() as u64;
    Some(StepResponse::Unchanged { replies, micros })
}

/// Like [`read_share`], for a command that needs the rows of several coordinators together.
pub(super) fn answer_queries(steps: &StepEngine, queries: &[Query]) -> Option<StepResponse> {
    let (replica, view, now) = (
        &steps.replica,
        steps.core.view.load(),
        steps.core.env.now_ms(),
    );
    let (mut found, mut keys) = (Vec::new(), KeyIds::new());
    for query in queries {
        let head = RowKey::head_of(query.row())?;
        let key = KeyId::of_row(&head).filter(|it| is_readable_at_once(steps, *it))?;
        let cell = replica.evaluator().read_rows_with_key_locked(key, |rows| {
            row_answers::answer_query(rows, query, &mut found)?;
            rows.read_row(&head)
        });
        if head == query.row() {
            replica.access_stats().record_access(
                key.0,
                &RowKey::decode(head.clone()).ok()?.key,
                now,
                false,
            );
        }
        found.push(Found::Digest {
            head,
            digest: cell.ok()?.summary().map_or(0, KeySummary::digest),
        });
        keys.push(key);
    }
    for region in BTreeSet::from_iter(keys.iter().map(|key| key.region(replica.partitions()))) {
        holds_leases(steps, &view, region).then_some(())?;
        found.extend(
            steps
                .lost_copies
                .may_delete_expired(&steps.core, region)
                .then_some(Found::Reapable { region }),
        );
    }
    let micros = steps.locks.time_unchanged(&keys)?.as_micros() as u64;
    Some(StepResponse::UnchangedRows { found, micros })
}

/// Returns whether keys that a response calls unchanged for `micros` were so at `moment`. An eighth allows for clocks that run at
/// different rates.
pub(crate) fn reaches_back_to(moment: Instant, micros: u64) -> bool {
    Duration::from_micros(micros - micros / 8) > moment.elapsed()
}

fn holds_leases(steps: &StepEngine, view: &ClusterView, region: Region) -> bool {
    (view.is_sole_replica(region) || steps.leases.check_lease_quorum_and_renew(view, region))
        && steps.fences.term(region).is_some()
}

fn is_readable_at_once(steps: &StepEngine, key: KeyId) -> bool {
    let region = key.region(steps.replica.partitions());
    steps.replica.is_valid_region(region)
        && !steps.core.has_slow_script_in(region)
        && !steps
            .replica
            .is_held_by_long_work(region, &|| KeySet::from_iter([key.1]))
}

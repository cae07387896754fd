//! Reads of several keys that their coordinator serves under its leases, without key locks.

use tokio::time::{Duration, Instant};

use super::Rounds;
use super::on_draft::answer_to_result;
use crate::shared::trace::{self, TraceEvent};
use crate::shared::transaction;
use crate::step::locks::KeyIds;
use crate::step::rows::row_answers;
use crate::{CommandResult, Task};
use redynamo_base::id::Region;
use redynamo_base::metrics;
use redynamo_base::sort::set_of;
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
    rounds: &Rounds,
    view: &ClusterView,
    task: &Task,
    read: fn(&Call, &mut View) -> Answer,
) -> Option<CommandResult> {
    let keys = task.key_ids();
    let is_busy = || rounds.locks.must_read_wait(keys);
    if task.as_call().reads_undeclared_keys()
        || transaction::is_watch_fingerprint_command(task.spec)
        || is_busy()
    {
        return None;
    }
    let regions = set_of(
        keys.iter()
            .map(|key| key.region(rounds.replica.partitions())),
    );
    let is_leased = |region: &Region| holds_leases(rounds, view, *region);
    let scope = StepScope {
        db: task.db,
        databases: 0,
        regions: regions.clone(),
        demand: AccessRequest {
            keys: &|| keys.iter().map(|key| key.1).collect(),
            length: task.expected_duration(&rounds.replica),
            may_refuse: true,
        },
        now: &|| rounds.core.env.now_ms(),
    };
    // While holding the region locks, check that no step has locked the keys. A step keeps its key locks until all its deltas are
    // applied, so this read cannot see half of a step.
    let mut misses = Vec::new();
    let answer = rounds
        .replica
        .evaluator()
        .run_read_only_step(scope, |rows| {
            (regions.iter().all(is_leased) && !is_busy())
                .then(|| {
                    misses = rounds.consensus.publisher.key_miss_events(task, rows);
                    task.run_read(read, &rounds.core.site, rows)
                })
                .filter(|_| !rows.has_read_expired_key())
                .transpose()
        });
    let answer = answer.transpose()?;
    // A batch that fails is run again in parts.
    if answer.is_ok() {
        rounds.consensus.publisher.publish_keyspace_events(misses);
    }
    metrics::LEASED_READS.increment();
    trace::record_event(TraceEvent::Leased);
    Some(answer_to_result(task, answer))
}

/// Runs this node's share of a read across coordinators. See rule 29 (unlocked reads).
pub(crate) fn read_share(rounds: &Rounds, task: &Task) -> Option<StepResponse> {
    let keys = task.key_ids();
    // The read may be repeated, which must not repeat its events.
    if keys.is_empty()
        || !keys.iter().all(|key| is_readable_at_once(rounds, *key))
        || rounds
            .consensus
            .publisher
            .enabled_event_classes()
            .has_misses()
    {
        return None;
    }
    let finished = try_read_without_locks(
        rounds,
        &rounds.core.view.load(),
        task,
        transaction::run_read_batch,
    )?;
    let Reply::Array(replies) = finished.reply else {
        return None;
    };
    let now = rounds.core.env.now_ms();
    task.calls()
        .for_each(|(db, call)| rounds.core.record_key_access(db, &call, now));
    let micros = rounds.locks.time_unchanged(keys)?.as_micros() as u64;
    Some(StepResponse::Unchanged { replies, micros })
}

/// Like [`read_share`], for a command that needs the rows of several coordinators together.
pub(crate) fn answer_queries(rounds: &Rounds, queries: &[Query]) -> Option<StepResponse> {
    let (replica, view, now) = (
        &rounds.replica,
        rounds.core.view.load(),
        rounds.core.env.now_ms(),
    );
    let (mut found, mut keys) = (Vec::new(), KeyIds::new());
    for query in queries {
        let head = RowKey::head_of(query.row())?;
        let key = KeyId::of_row(&head).filter(|it| is_readable_at_once(rounds, *it))?;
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
    for region in set_of(keys.iter().map(|key| key.region(replica.partitions()))) {
        holds_leases(rounds, &view, region).then_some(())?;
        found.extend(
            rounds
                .consensus
                .lost_copies
                .may_delete_expired(&rounds.core, region)
                .then_some(Found::Reapable { region }),
        );
    }
    let micros = rounds.locks.time_unchanged(&keys)?.as_micros() as u64;
    Some(StepResponse::UnchangedRows { found, micros })
}

/// Returns whether keys that a response calls unchanged for `micros` were so at `moment`. An eighth allows for clocks that run at
/// different rates.
pub(crate) fn reaches_back_to(moment: Instant, micros: u64) -> bool {
    Duration::from_micros(micros - micros / 8) > moment.elapsed()
}

fn holds_leases(rounds: &Rounds, view: &ClusterView, region: Region) -> bool {
    (view.is_sole_replica(region)
        || rounds
            .consensus
            .leases
            .check_lease_quorum_and_renew(view, region))
        && rounds.consensus.fences.term(region).is_some()
}

fn is_readable_at_once(rounds: &Rounds, key: KeyId) -> bool {
    let region = key.region(rounds.replica.partitions());
    rounds.replica.is_valid_region(region)
        && !rounds.core.has_slow_script_in(region)
        && !rounds
            .replica
            .is_held_by_long_work(region, &|| KeySet::from_iter([key.1]))
}

//! Dispatches the peer requests of steps, and implements an owner's side of intent replication.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;

use futures_util::future::{FutureExt, OptionFuture};
use tokio::time::{Duration, Instant, sleep};

pub use super::calls::decode_intent_deltas;
use super::calls::{self, StepResponseFuture};
use super::{StepEngine, gaps, leased_reads, resend, sloppy, takeover, verdict};
use crate::shared::effects::WriterScope;
use crate::shared::transaction;
use crate::{MANY_ARGUMENTS, Task};
use redynamo_base::id::{Db, NodeId, Partition, Region, Term};
use redynamo_base::metrics;
use redynamo_base::wire::Wire;
use redynamo_commands::core::caching::WriterId;
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::Intent;
use redynamo_model::{Delta, Fault};
use redynamo_peer::{Gathered, StepRequest, StepResponse};
use redynamo_replica::{Rejection, Replica};
use redynamo_storage::CommitTicket;

/// Handles a step request from a peer or this node. The request takes effect before this returns, unless large intent data must
/// be fetched first, or an intent follows a [gap](gaps).
pub fn handle_request(
    steps: &Arc<StepEngine>,
    from: NodeId,
    mut request: StepRequest,
) -> StepResponseFuture {
    let intents = request.intents_mut();
    if !intents
        .iter()
        .all(|intent| has_valid_regions(steps, intent))
    {
        return ready_response(StepResponse::Declined);
    }
    let mut pieces = intents.iter().flat_map(|it| &it.pieces);
    let is_whole = pieces.all(|piece| piece.is_directly_readable());
    let waiting = match request {
        StepRequest::AcceptNumbered { number, .. } => {
            gaps::delay_intent_after_sequence_gap(steps, from, number, !is_whole)
        }
        _ => None,
    };
    if is_whole && waiting.is_none() {
        return dispatch_request(steps, from, request);
    }
    let steps = steps.clone();
    Box::pin(async move {
        let turn = OptionFuture::from(waiting).await.filter(|_| is_whole);
        if !is_whole
            && !calls::try_fetch_large_intent_data(&steps, from, request.intents_mut()).await
        {
            return StepResponse::Declined;
        }
        let answer = dispatch_request(&steps, from, request);
        drop(turn);
        answer.await
    })
}

/// Returns whether all regions of a peer's intent exist here.
pub(super) fn has_valid_regions(steps: &StepEngine, intent: &Intent) -> bool {
    let mut parts = intent.parts().chain(&intent.elsewhere);
    parts.all(|part| steps.replica.is_valid_region(part.region))
}

fn dispatch_request(
    steps: &Arc<StepEngine>,
    from: NodeId,
    request: StepRequest,
) -> StepResponseFuture {
    let (replica, this) = (&steps.replica, steps.clone());
    let is_divisible =
        matches!(request, StepRequest::AcceptNumbered { is_divisible, .. } if is_divisible);
    match request {
        StepRequest::Accept { intent } | StepRequest::AcceptNumbered { intent, .. } => {
            let (began, intent) = (Instant::now(), Arc::new(intent));
            let accepted = replica.intents().accept(intent.clone());
            if accepted.is_ok() {
                steps.publisher.on_intent_stored_or_removed(&intent, true);
            }
            let syncs = intent.needs_fsync() && !is_divisible;
            ack_intent_or_fence(steps, accepted, intent.terms(), syncs)
                .inspect(move |_| metrics::REPLICA_DURATION.note(0, began.elapsed()))
                .boxed()
        }
        StepRequest::Fence { fences, intents }
            if fences.iter().all(|it| replica.is_valid_region(it.0)) =>
        {
            let terms = Vec::from_iter(fences.iter().map(|(at, fence)| (at.partition, fence.term)));
            let accepted = replica.intents().accept_fences_and_intents(fences, intents);
            ack_intent_or_fence(steps, accepted, terms.into_iter(), true)
        }
        StepRequest::Gather { db, claims } => Box::pin(async move {
            grant_terms_and_report_intents(&this, from, db, claims)
                .await
                .unwrap_or(StepResponse::Declined)
        }),
        StepRequest::Judge { parts }
            if parts.iter().all(|it| replica.is_valid_region(it.region)) =>
        {
            Box::pin(async move {
                let verdict = verdict::commit_state_of_parts(&this, &parts).await;
                StepResponse::Judged { verdict }
            })
        }
        StepRequest::Supersede { region, term } if replica.is_valid_region(region) => {
            Box::pin(async move {
                done_or_declined(takeover::try_fence_with_later_term(&this, region, term).await)
            })
        }
        StepRequest::Sync { delay_ms } => {
            let ticket = replica.committer().last_submitted();
            Box::pin(async move {
                if delay_ms > 0 {
                    sleep(Duration::from_millis(delay_ms).min(this.core.timeout)).await;
                }
                done_or_declined(calls::try_sync_commit_to_disk(&this, ticket).await)
            })
        }
        StepRequest::ReadUnlocked { db, args } => {
            let task = Task::new(
                &transaction::READS,
                args.into_iter().collect(),
                db,
                Quorum::PLAIN,
            );
            respond_after_reading(
                steps.core.disk_reads().slow_rows_of(&task),
                this,
                move |steps| leased_reads::read_share(steps, &task),
            )
        }
        StepRequest::QueryUnlocked { queries } => {
            let rows = steps
                .core
                .disk_reads()
                .slow_rows(queries.iter().map(|it| it.row().clone()));
            respond_after_reading(rows, this, move |steps| {
                leased_reads::answer_queries(steps, &queries)
            })
        }
        StepRequest::Recall { attempt } => {
            ready_response(resend::local_attempt_outcome(steps, attempt))
        }
        StepRequest::Participate {
            runner,
            step,
            action,
        } => this
            .participants
            .dispatch_action(&this, (runner, step), action),
        StepRequest::Deliver {
            intent,
            regions,
            quorum,
        } => Box::pin(async move {
            let delivered = sloppy::apply_and_replicate(&this, &intent, &regions, quorum).await;
            done_or_declined(delivered.is_ok())
        }),
        StepRequest::Delivered { id } => ready_response(done_or_declined(
            !id.needs_majority() && replica.intents().remove(&id).is_ok(),
        )),
        StepRequest::Watch { watches } => {
            let is_valid = replica.try_adopt_peer_watches(&watches);
            steps.watched.remove_unused_watches_if_due();
            ready_response(done_or_declined(is_valid))
        }
        StepRequest::Watches { regions } => ready_response(StepResponse::Watches {
            watches: regions
                .iter()
                .filter_map(|it| replica.watches_in(*it, None))
                .collect(),
        }),
        StepRequest::WatchedKeys => ready_response(StepResponse::WatchedKeys {
            keys: steps.watched.in_use.keys(),
        }),
        StepRequest::IsActor { actor } => ready_response(done_or_declined(
            steps.core.is_own_actor_without_data_loss(actor),
        )),
        StepRequest::IsRunning { step } => {
            ready_response(done_or_declined(steps.running.has(step)))
        }
        StepRequest::Relay { to, request } => Box::pin(async move {
            relay_request(&this, (from, to), request)
                .await
                .unwrap_or(StepResponse::Declined)
        }),
        // `Conclude` is handled in the `node` module, and invalid requests are declined.
        _ => ready_response(StepResponse::Declined),
    }
}

fn respond_after_reading(
    rows_on_disk: Option<Vec<bytes::Bytes>>,
    steps: Arc<StepEngine>,
    respond: impl FnOnce(&StepEngine) -> Option<StepResponse> + Send + 'static,
) -> StepResponseFuture {
    let Some(rows) = rows_on_disk else {
        return ready_response(respond(&steps).unwrap_or(StepResponse::Declined));
    };
    Box::pin(async move {
        steps.core.disk_reads().read_ahead(rows).await;
        respond(&steps).unwrap_or(StepResponse::Declined)
    })
}

/// Acknowledges an accepted intent or fence once it is stored and no other node holds a conflicting lease. See rule 14 (read
/// leases).
fn ack_intent_or_fence(
    steps: &StepEngine,
    accepted: Result<CommitTicket, Rejection>,
    terms: impl Iterator<Item = (Partition, Term)>,
    sync_to_disk: bool,
) -> StepResponseFuture {
    let stored = match accepted {
        Ok(ticket) => calls::ack_when_stored(steps, ticket, sync_to_disk),
        Err(Rejection::Deposed(terms)) => return ready_response(StepResponse::Deposed { terms }),
        Err(Rejection::Fault(_)) => return ready_response(StepResponse::Declined),
    };
    let leases = steps.given_leases.clone();
    let forbidden =
        Vec::from_iter(terms.filter(|(at, term)| leases.has_lease_blocking_term(*at, *term)));
    if forbidden.is_empty() {
        return stored.boxed();
    }
    Box::pin(async move {
        leases.await_end_of_earlier_leases(&forbidden).await;
        stored.await
    })
}

/// Answers a new coordinator: grants its terms, then reads the local intents, then the row digests. This order misses no write,
/// since an intent is removed only after it is applied.
async fn grant_terms_and_report_intents(
    steps: &StepEngine,
    from: NodeId,
    db: Option<Db>,
    claims: Vec<(Partition, Term)>,
) -> Option<StepResponse> {
    let replica = &steps.replica;
    let (terms, _) = replica.terms().grant_terms(&claims).ok()?;
    if db.is_some() && terms != claims {
        return Some(StepResponse::Deposed { terms });
    }
    let partitions: BTreeSet<Partition> = terms.iter().map(|(partition, _)| *partition).collect();
    let is_wanted = |region: Region| {
        db.is_none_or(|db| db == region.db) && partitions.contains(&region.partition)
    };
    let votes = !replica.identity().is_amnesiac();
    let (fences, mut intents) = replica.intents().snapshot_fences_and_intents(is_wanted);
    calls::offer_large_intent_data(steps, from, &mut intents).ok()?;
    let mut digests = Vec::new();
    let needs_digest = |region: &Region| db.is_some() && is_wanted(*region);
    for region in Vec::from_iter(replica.regions().filter(needs_digest)) {
        takeover::await_region_unlocked(steps, region).await;
        digests.push((
            region,
            replica.reclaimer().merkle_root_and_clock_hash(region),
        ));
    }
    steps.core.await_pending_writes_stored().await.ok()?;
    Some(StepResponse::Gathered {
        gathered: Gathered {
            votes,
            fences,
            intents,
            digests,
        },
    })
}

async fn relay_request(
    steps: &Arc<StepEngine>,
    (from, to): (NodeId, NodeId),
    request: bytes::Bytes,
) -> Option<StepResponse> {
    let mut request = StepRequest::from_bytes(request).ok()?;
    // Refuse to relay `Gather`. Large intents in its response must be fetched separately from the responder, which only this
    // relaying node could do, not the original sender.
    let may_pass = !matches!(
        request,
        StepRequest::Relay { .. } | StepRequest::Gather { .. }
    ) && steps.core.view.load().is_live(to)
        && request
            .intents_mut()
            .iter()
            .all(|it| has_valid_regions(steps, it));
    if !may_pass || !calls::try_fetch_large_intent_data(steps, from, request.intents_mut()).await {
        return None;
    }
    Some(calls::send_step_request(steps, to, request).await)
}

/// Applies committed deltas at their coordinator.
pub(super) async fn apply_committed_deltas(
    steps: &StepEngine,
    deltas: &[Delta],
    writer: Option<WriterId>,
) -> Result<(), Fault> {
    let now = steps.core.env.now_ms();
    let rows: usize = deltas.iter().map(|delta| delta.rows.len()).sum();
    let _in_progress = deltas
        .first()
        .filter(|_| rows >= MANY_ARGUMENTS)
        .map(|delta| steps.core.begin_large_operation(delta.region));
    deltas
        .chunks(16)
        .for_each(|some| steps.replica.reader().prefetch_deltas(some.iter()));
    for delta in deltas {
        steps
            .core
            .running_scripts
            .await_no_slow_script_in(delta.region)
            .await;
        steps
            .transfers
            .await_keys_released(delta.region, || delta.keys())
            .await;
        let _writer = writer.map(WriterScope::enter);
        steps.replica.apply(delta, now, false)?;
    }
    Ok(())
}

/// Drops the patches that can never apply because their base version was superseded, for example by an unfenced write. A
/// patch's dot stays unseen, so anti-entropy fetches the result if any replica has it.
pub fn drop_patches_with_stale_base(replica: &Replica, delta: &mut Delta) {
    let region = delta.region;
    let overtaken = delta.large_values().filter_map(|(row, dot, text)| {
        let base = text.as_patch()?.base?;
        let is_gone = !replica.has_seen_dot(region, dot)
            && replica.has_seen_dot(region, base)
            && !replica
                .reader()
                .read_cell(region, row)
                .ok()?
                .contains_dot(base);
        is_gone.then(|| row.clone())
    });
    let overtaken: BTreeSet<_> = overtaken.collect();
    if overtaken.is_empty() {
        return;
    }
    let mut rows = std::mem::take(&mut delta.rows);
    for (_, change) in rows.iter_mut().filter(|(row, _)| overtaken.contains(row)) {
        change.new.clear();
        // The marker among these dots tells a takeover that the part has committed. See rule 18 (fences).
        change.superseded.retain(|dot| delta.has_issued_dot(*dot));
    }
    delta.rows = rows;
}

pub(super) fn done_or_declined(is_done: bool) -> StepResponse {
    if is_done {
        StepResponse::Done
    } else {
        StepResponse::Declined
    }
}

pub(super) fn ready_response(response: StepResponse) -> StepResponseFuture {
    ready(response).boxed()
}

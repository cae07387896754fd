//! Passes each peer request of steps to the part that answers it.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use tokio::time::{Duration, sleep};

use super::StepEngine;
use super::consensus::calls::{
    self, OwnRequestHandler, StepResponseFuture, done_or_declined, has_valid_regions,
    ready_response,
};
use super::consensus::{acceptor, cuts, gaps, resend, takeover, verdict};
use super::rounds::leased_reads;
use super::two_phase::{participant, sloppy};
use crate::Task;
use crate::shared::transaction;
use redynamo_base::id::NodeId;
use redynamo_commands::core::session::Quorum;
use redynamo_peer::{StepRequest, StepResponse};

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
        .all(|intent| has_valid_regions(&steps.consensus.core, intent))
    {
        return ready_response(StepResponse::Declined);
    }
    let mut pieces = intents.iter().flat_map(|it| &it.pieces);
    let is_whole = pieces.all(|piece| piece.is_directly_readable());
    let waiting = match request {
        StepRequest::AcceptNumbered { number, .. } => {
            gaps::delay_intent_after_sequence_gap(&steps.consensus, from, number, !is_whole)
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
            && !calls::try_fetch_large_intent_data(&steps.consensus, from, request.intents_mut())
                .await
        {
            return StepResponse::Declined;
        }
        let answer = dispatch_request(&steps, from, request);
        drop(turn);
        answer.await
    })
}

fn dispatch_request(
    steps: &Arc<StepEngine>,
    from: NodeId,
    request: StepRequest,
) -> StepResponseFuture {
    let (replica, this) = (&steps.consensus.replica, steps.clone());
    let is_divisible =
        matches!(request, StepRequest::AcceptNumbered { is_divisible, .. } if is_divisible);
    match request {
        StepRequest::Accept { intent } | StepRequest::AcceptNumbered { intent, .. } => {
            acceptor::accept_intent(&steps.consensus, intent, is_divisible)
        }
        StepRequest::Fence { fences, intents }
            if fences.iter().all(|it| replica.is_valid_region(it.0)) =>
        {
            acceptor::accept_fences(&steps.consensus, fences, intents)
        }
        StepRequest::Gather { db, claims } => Box::pin(async move {
            acceptor::grant_terms_and_report_intents(&this.consensus, from, db, claims)
                .await
                .unwrap_or(StepResponse::Declined)
        }),
        StepRequest::Applied { regions } => {
            let is_free = |it: &_| {
                replica.is_valid_region(*it) && !steps.consensus.core.has_slow_script_in(*it)
            };
            let applied = |it| replica.anti_entropy().applied_writes(it);
            let regions = regions
                .into_iter()
                .take_while(is_free)
                .map(applied)
                .collect();
            ready_response(StepResponse::Applied { regions })
        }
        StepRequest::RecentSteps { clocks } => ready_response(StepResponse::RecentSteps {
            intents: steps.consensus.recent_steps.missing_from(clocks),
        }),
        StepRequest::Judge { parts }
            if parts.iter().all(|it| replica.is_valid_region(it.region)) =>
        {
            Box::pin(async move {
                let verdict = verdict::commit_state_of_parts(&this.consensus, &parts).await;
                StepResponse::Judged { verdict }
            })
        }
        StepRequest::Supersede { region, term } if replica.is_valid_region(region) => {
            Box::pin(async move {
                done_or_declined(
                    takeover::try_fence_with_later_term(&this.consensus, region, term).await,
                )
            })
        }
        StepRequest::Sync { delay_ms } => {
            let ticket = replica.committer().last_submitted();
            Box::pin(async move {
                if delay_ms > 0 {
                    sleep(Duration::from_millis(delay_ms).min(this.consensus.core.timeout)).await;
                }
                done_or_declined(calls::try_sync_commit_to_disk(&this.consensus, ticket).await)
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
                steps.consensus.core.disk_reads().slow_rows_of(&task),
                this,
                move |steps| leased_reads::read_share(&steps.rounds, &task),
            )
        }
        StepRequest::QueryUnlocked { queries } => {
            let rows = steps
                .consensus
                .core
                .disk_reads()
                .slow_rows(queries.iter().map(|it| it.row().clone()));
            respond_after_reading(rows, this, move |steps| {
                leased_reads::answer_queries(&steps.rounds, &queries)
            })
        }
        StepRequest::Recall { attempt } => {
            ready_response(resend::local_attempt_outcome(&steps.consensus, attempt))
        }
        StepRequest::Participate {
            runner,
            step,
            action,
        } => participant::dispatch_action(&steps.two_phase, (runner, step), action),
        StepRequest::HoldsBack { runner, step, cut } => Box::pin(async move {
            done_or_declined(cuts::holds_back(&this.consensus, (runner, step), cut).await)
        }),
        StepRequest::Deliver {
            intent,
            regions,
            quorum,
        } => Box::pin(async move {
            let delivered =
                sloppy::apply_and_replicate(&this.consensus, &intent, &regions, quorum).await;
            done_or_declined(delivered.is_ok())
        }),
        StepRequest::Delivered { id } => ready_response(done_or_declined(
            !id.needs_majority() && replica.intents().remove(&id).is_ok(),
        )),
        StepRequest::Watch { watches } => {
            let is_valid = replica.try_adopt_peer_watches(&watches);
            steps.rounds.key_watcher.remove_unused_watches_if_due();
            ready_response(done_or_declined(is_valid))
        }
        StepRequest::Watches { regions } => ready_response(StepResponse::Watches {
            watches: regions
                .iter()
                .filter_map(|it| replica.watches_in(*it, None))
                .collect(),
        }),
        StepRequest::WatchedKeys => ready_response(StepResponse::WatchedKeys {
            keys: steps.rounds.key_watcher.in_use.keys(),
        }),
        StepRequest::IsActor { actor } => ready_response(done_or_declined(
            steps.consensus.core.is_own_actor_without_data_loss(actor),
        )),
        StepRequest::IsRunning { step } => ready_response(steps.two_phase.running.report(
            &steps.consensus.core,
            from,
            step,
        )),
        StepRequest::Relay { to, request } => Box::pin(async move {
            calls::relay_request(&this.consensus, (from, to), request)
                .await
                .unwrap_or(StepResponse::Declined)
        }),
        // `Conclude` is handled in the `node` crate, and invalid requests are declined.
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
        steps.consensus.core.disk_reads().read_ahead(rows).await;
        respond(&steps).unwrap_or(StepResponse::Declined)
    })
}

impl OwnRequestHandler for StepEngine {
    fn handle_own_request(self: Arc<Self>, me: NodeId, request: StepRequest) -> StepResponseFuture {
        handle_request(&self, me, request)
    }
}

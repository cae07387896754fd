//! Requests that cannot take effect at once: lent ones, and those for keys that long work holds. They wait in their
//! region's line, in a task of their own, so that the link goes on with all others. Requests for other keys go ahead.

use std::sync::Arc;

use futures_util::future::FutureExt;
use tokio::task::yield_now;

use super::Node;
use super::answer::{Answer, now, stranger};
use super::deltas::MOST_IN_LINE;
use crate::base::headroom::HEADROOM;
use crate::base::id::{NodeId, Region};
use crate::causality::text::Loan;
use crate::commands::CommandError;
use crate::env::blocking;
use crate::model::KeySet;
use crate::peer::{PeerRefusal, Request, Response};
use crate::replication::Finished;
use crate::replication::transfer::{TransferError, Turn};

/// A delta with this many rows takes a millisecond or more.
const MANY_ROWS: usize = 512;

impl Node {
    /// Does what `from` asks, and answers.
    pub fn answer(self: &Arc<Self>, from: NodeId, request: Request) -> Answer {
        let lines = &self.coordinator.transfers.lines;
        let waits = |region: &Region| self.has_to_wait(&request, *region);
        let Some(region) = request.region().filter(waits) else {
            return self.answer_now(from, request);
        };
        if lines.turns() >= MOST_IN_LINE {
            return now(Response::Refused(PeerRefusal::TooManyRequests));
        }
        let turn = lines.enter_region(region, &request.keys().unwrap_or_default());
        let this = self.clone();
        async move { this.answer_in_turn(from, request, region, turn).await }.boxed()
    }

    /// Whether a request has to join the line of its region.
    pub(super) fn has_to_wait(&self, request: &Request, region: Region) -> bool {
        let keys = || request.keys().unwrap_or_else(KeySet::all);
        is_long(request) || self.are_keys_taken(region, &keys)
    }

    /// Whether long work holds some of these keys, or a request waits for them.
    pub(super) fn are_keys_taken(&self, region: Region, keys: &dyn Fn() -> KeySet) -> bool {
        self.coordinator.transfers.lines.has_waiting(region, keys)
            || self.replica().is_held(region, keys)
    }

    /// Fetches a large request, and answers it.
    pub(super) fn answer_lent(
        self: &Arc<Self>,
        from: NodeId,
        (loan, region, keys): (Loan, Region, Option<KeySet>),
    ) -> Answer {
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        let lines = &self.coordinator.transfers.lines;
        let turn = keys.map(|keys| lines.enter_region(region, &keys));
        let (this, is_delta) = (self.clone(), turn.is_some());
        let came_ms = self.env.uptime_ms();
        let answer = async move {
            let transfers = &this.coordinator.transfers;
            let (encoded, asked_ms) = match transfers.fetch_message(from, loan, !is_delta).await {
                Ok(fetched) => fetched,
                // Nothing was done, and another node would only pass it on to this one.
                Err(TransferError::Fault(fault)) if !is_delta => {
                    let finished = Finished::from(CommandError::from(fault));
                    return finished.into_response(&this.coordinator.view.load(), from);
                }
                Err(error) => return Response::Refused(PeerRefusal::failed(error)),
            };
            let under_way = this.coordinator.progress.begin(region);
            let read = blocking(&*this.env, || Request::read(encoded)).await;
            match (read, turn) {
                (Some(Ok(request)), Some(turn)) if request.region() == Some(region) => {
                    drop(under_way);
                    this.answer_in_turn(from, request, region, turn).await
                }
                (Some(Ok(mut request @ Request::Execute { .. })), None) => {
                    // The client's node waits anew from each part that it hands out.
                    if let Request::Execute {
                        until_ms: Some(until_ms),
                        hops: 1,
                        ..
                    } = &mut request
                    {
                        *until_ms = until_ms.saturating_add(asked_ms.saturating_sub(came_ms));
                    }
                    let answer = this.answer_now(from, request);
                    drop(under_way);
                    answer.await
                }
                _ => Response::Refused(PeerRefusal::BadLoan),
            }
        };
        if !is_delta || !HEADROOM.is_limited() {
            return answer.boxed();
        }
        let coordinator = self.coordinator.clone();
        async move {
            let _waiting = coordinator.progress.begin(region);
            let turnstile = &coordinator.transfers.turnstile;
            turnstile.pass_bytes(loan.len, answer).await
        }
        .boxed()
    }

    async fn answer_in_turn(
        self: Arc<Self>,
        from: NodeId,
        request: Request,
        region: Region,
        mut turn: Turn,
    ) -> Response {
        // The link looks once whether an answer is ready.
        yield_now().await;
        turn.wait().await;
        let keys = || request.keys().unwrap_or_else(KeySet::all);
        self.coordinator.await_keys(region, keys).await;
        // Freeing a large delta takes a while too, after its region's lock is released.
        let under_way = is_long(&request).then(|| self.coordinator.progress.begin(region));
        let answer = self.answer_now(from, request);
        drop((turn, under_way, self));
        answer.await
    }
}

fn is_long(request: &Request) -> bool {
    request.delta().is_some_and(|it| it.rows.len() >= MANY_ROWS)
}

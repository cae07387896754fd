//! Deltas from peers: applied, and acknowledged once they are stored.
//!
//! Nearly all take effect at once. One with a large value waits until that is fetched, and one with a patch waits for
//! the version that it changes, which is fetched from the sender if it is not on its way. Later changes of the same rows
//! wait in line behind them, or the earlier one would seem to be in conflict with them. All other deltas go ahead.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FutureExt;
use tokio::time::Instant;

use super::Node;
use super::answer::{Answer, now, refused, stranger};
use crate::base::id::{NodeId, Partition, Region, Term};
use crate::causality::text::LargeText;
use crate::causality::{Dot, RowChange, Text};
use crate::metrics;
use crate::model::{Delta, Fault, KeySet};
use crate::peer::{PeerRefusal, Request, Response};
use crate::replica::Applied;
use crate::replication::repair::sync::SyncError;
use crate::storage::Ticket;

/// Most requests that wait in lines. Further deltas are refused, and syncs make up for them.
pub(super) const MOST_IN_LINE: usize = 65_536;
/// For so many of its rows a delta stands in line, beside those with large values.
const ROWS_IN_LINE: usize = 256;

/// A delta that is applied, and what its answer waits for.
pub(super) struct Unanswered {
    pub response: Response,
    pub ticket: Ticket,
    region: Region,
    /// Rows of which an earlier change did not arrive.
    missing: Vec<Bytes>,
    /// Its term, if a read lease forbids to acknowledge it yet.
    forbidden: Option<Term>,
}

impl Unanswered {
    pub fn needs_only_its_commit(&self) -> bool {
        self.missing.is_empty() && self.forbidden.is_none()
    }
}

impl Node {
    /// Answers [`Request::Apply`] and [`Request::Keep`].
    pub(super) fn receive(self: &Arc<Self>, from: NodeId, mut request: Request) -> Answer {
        let Some(delta) = request.delta() else {
            return now(Response::Refused(PeerRefusal::NoDelta));
        };
        let (region, lines) = (delta.region, &self.coordinator.transfers.lines);
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        let is_lent = |piece: &Text| matches!(piece.large(), Some(LargeText::Lent(_)));
        let has_loan = |(.., text): (_, _, &Text)| text.pieces().any(is_lent);
        let rows = delta.rows.iter().take(ROWS_IN_LINE).map(|(row, _)| row);
        let rows = rows.chain(delta.large_texts().map(|(row, ..)| row));
        if !delta.large_texts().any(has_loan) && !lines.is_any_taken(region, rows.clone()) {
            match self.take_in(from, &request) {
                Err(Fault::NoBase(_)) => {}
                taken => return taken.unwrap_or_else(|fault| now(refused(fault))),
            }
        }
        if lines.turns() >= MOST_IN_LINE {
            return now(Response::Refused(PeerRefusal::TooManyChanges));
        }
        let mut turn = lines.enter(region, rows.cloned());
        let this = self.clone();
        async move {
            turn.wait().await;
            let taken = this.complete_and_take_in(from, &mut request).await;
            drop(turn);
            match taken {
                Ok(answer) => answer.await,
                Err(error) => Response::Refused(PeerRefusal::failed(error)),
            }
        }
        .boxed()
    }

    /// Fetches what a delta needs, and applies it. The caller has the turn of its rows.
    async fn complete_and_take_in(
        self: &Arc<Self>,
        from: NodeId,
        request: &mut Request,
    ) -> Result<Answer, SyncError> {
        let delta = request.delta_mut().ok_or(SyncError::Away)?;
        let region = delta.region;
        let transfers = &self.coordinator.transfers;
        transfers.fetch_texts((from, region), delta, false).await?;
        let mut fetched: Vec<Bytes> = Vec::new();
        loop {
            self.coordinator
                .await_keys(region, || request.keys().unwrap_or_else(KeySet::all))
                .await;
            let row = match self.take_in(from, request) {
                Err(Fault::NoBase(row)) if !fetched.contains(&row) => row,
                taken => return Ok(taken?),
            };
            metrics::GAPS.increment();
            let texts = request.delta().into_iter().flat_map(Delta::large_texts);
            let patches = texts.filter(|(of, ..)| **of == row).map(|(_, dot, _)| dot);
            self.fetch_patched((from, region), &row, patches.collect())
                .await?;
            fetched.push(row);
        }
    }

    /// Makes up for patches without a base. The sender has their results, or has superseded them since.
    async fn fetch_patched(
        &self,
        (from, region): (NodeId, Region),
        row: &Bytes,
        patches: Vec<Dot>,
    ) -> Result<(), SyncError> {
        let (coordinator, env) = (&self.coordinator, &self.env);
        let own = self.replica().cell(region, row)?.dots().collect();
        let mut delta = coordinator.syncs.ask_row(from, region, row, own).await?;
        let transfers = &coordinator.transfers;
        transfers
            .fetch_texts((from, region), &mut delta, false)
            .await?;
        self.replica().apply(&delta, env.now_ms(), false)?;
        if patches.iter().all(|dot| self.replica().has(region, *dot)) {
            return Ok(());
        }
        // An answer is only about the dots that were named. What is new in this one comes with the patches in line.
        let mut later = coordinator
            .syncs
            .ask_row(from, region, row, patches)
            .await?;
        transfers.decline(from, &mut later);
        let superseded = later.rows.pop().map(|(_, change)| change.superseded);
        let gone = RowChange {
            superseded: superseded.unwrap_or_default(),
            ..RowChange::default()
        };
        let gone = Delta::of_row(region, row.clone(), gone);
        self.replica().apply(&gone, env.now_ms(), false)?;
        Ok(())
    }

    fn take_in(self: &Arc<Self>, from: NodeId, request: &Request) -> Result<Answer, Fault> {
        let began = Instant::now();
        let applied = self.apply_delta(request, self.env.now_ms())?;
        let note = move |_: &Response| metrics::REPLICA_DURATION.note(0, began.elapsed());
        Ok(self.acknowledge(from, applied).inspect(note).boxed())
    }

    /// Applies a delta whatever its term, and keeps it as a hint if it is for an owner that is away.
    pub(super) fn apply_delta(&self, request: &Request, now_ms: u64) -> Result<Unanswered, Fault> {
        let applied = match request {
            Request::Apply {
                delta, conditional, ..
            } => self.replica().apply(delta, now_ms, *conditional),
            Request::Keep {
                owner,
                delta,
                conditional,
            } => self.replica().keep(*owner, delta, now_ms, *conditional),
            _ => Err(no_delta()),
        };
        self.judge(request, applied?)
    }

    /// The answer to a delta that was applied. If its coordinator was deposed or had not seen all versions, it reports that
    /// instead of a plain acknowledgement.
    pub(super) fn judge(&self, request: &Request, applied: Applied) -> Result<Unanswered, Fault> {
        let (replica, delta) = (self.replica(), request.delta().ok_or_else(no_delta)?);
        let (term, exact) = match request {
            Request::Apply { term, exact, .. } => (*term, *exact),
            _ => (None, false),
        };
        let (coordinator, region) = (&self.coordinator, delta.region);
        if let Some(term) = term.filter(|_| exact) {
            coordinator.note_written(delta, term);
        }
        let later = term.and_then(|term| self.later_than(region.partition, term));
        let is_leased = |term: &Term| coordinator.given_leases.forbids(region.partition, *term);
        Ok(Unanswered {
            response: match later {
                Some(later) => Response::Deposed(later),
                None if applied.conflict => Response::Conflict,
                None if replica.identity().is_amnesiac() => Response::NonVoting,
                None => Response::Done,
            },
            ticket: applied.ticket,
            region,
            missing: self.missed_updates.note(delta, applied.missed_updates),
            forbidden: term.filter(|_| later.is_none()).filter(is_leased),
        })
    }

    /// Adopts the term of a delta, or answers a later one. Call it after the delta was applied: a coordinator that is
    /// granted a later term from then on will read it.
    fn later_than(&self, partition: Partition, term: Term) -> Option<Term> {
        let known = self.replica().terms().latest(partition);
        if term > known {
            // The coordinator has stored its term, and will send it again if storing fails here.
            let _ = self.replica().terms().adopt(partition, term);
        }
        (term < known).then_some(known)
    }

    /// Acknowledges a delta once it is stored, whatever it shows to be missing was fetched from the sender, and no other
    /// node reads under a lease.
    pub(super) fn acknowledge(self: &Arc<Self>, from: NodeId, applied: Unanswered) -> Answer {
        if applied.needs_only_its_commit() {
            return self.stored(applied.ticket, applied.response);
        }
        let this = self.clone();
        async move {
            let region = applied.region;
            let is_whole = this.clone().fill(from, region, applied.missing).await;
            if let Some(term) = applied.forbidden {
                let leases = &this.coordinator.given_leases;
                leases.outlast(&[(region.partition, term)]).await;
            }
            let done = match applied.response {
                Response::Done if !is_whole => Response::NonVoting,
                done => done,
            };
            this.stored(this.replica().submitted(region), done).await
        }
        .boxed()
    }
}

fn no_delta() -> Fault {
    Fault::Store("that is no delta".into())
}

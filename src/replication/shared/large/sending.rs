//! The sending side of transfers. The sender keeps data that is too large for one message as a loan, which the receiver fetches
//! in parts.
//!
//! ```text
//! a large value     stays out of its delta or answer, which names a loan ─▶ fetched into a blob ─▶ applied
//! a large message   is replaced by one that names a loan ─▶ fetched into memory ─▶ read as if it had come whole
//! ```
//!
//! Only a few chunks are in flight at a time, so other messages pass in between, and a slow receiver costs the sender no memory.
//! Each chunk counts as [progress](crate::shared::progress). A failed transfer is treated as a lost message.
//!
//! A node that was removed from the cluster cannot fetch, and is sent whole messages. See also [`receiving`](super::receiving).

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use futures_util::future::{FutureExt, ready};
use tokio::time::Instant;

use super::loans::{LentValue, chain_buffers};
use super::{LargeTransfers, VersionedValues};
use crate::shared::change_stream::PeerCallFuture;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::metrics;
use redynamo_base::timeouts;
use redynamo_causality::StringData;
use redynamo_causality::cell::value_data_by_dot;
use redynamo_causality::text::{LargeString, Loan};
use redynamo_cluster::FEATURES;
use redynamo_model::text::load_without_memory_budget;
use redynamo_model::{Delta, Fault, KeySet};
use redynamo_peer::env::{CallError, blocking};
use redynamo_peer::response::failure_response;
use redynamo_peer::{LargeRequest, PeerRefusal, Request, Response};

/// A large forwarded command that the coordinator may fetch. Dropping this guard withdraws the command.
pub(crate) struct LargeCommandGuard<'a> {
    transfers: &'a LargeTransfers,
    number: u64,
}

impl LargeTransfers {
    /// Whether a delta is too large for one message, or has values that the peer must fetch separately.
    #[inline]
    pub(crate) fn is_large(&self, delta: &Delta) -> bool {
        delta.approx_bytes() > self.max_message_bytes() || has_local_large_value(delta)
    }

    /// Sends a request like [`Env::call_peer_chunked_if_large`](redynamo_peer::env::Env::call_peer_chunked_if_large), but lets the peer fetch a large delta or value in parts.
    pub fn call_peer_chunked_if_large(&self, peer: NodeId, request: &Request) -> PeerCallFuture {
        let not_sent = || ready(Err(CallError::NotSent)).boxed();
        let Some(delta) = request.delta() else {
            return self.core.env.call(peer, request);
        };
        let is_patch = |(.., text): (_, _, &StringData)| text.as_patch().is_some();
        if delta.large_values().any(is_patch) && !self.can_peer_fetch_chunks(peer) {
            return not_sent();
        }
        if has_local_large_value(delta) {
            let mut request = request.clone();
            let lent = request.delta_mut().map(|delta| {
                let region = delta.region;
                self.offer_large_values_for_fetch(
                    peer,
                    Some(region),
                    delta.versioned_values_mut().map(|(.., text)| text),
                )
            });
            return match lent {
                Some(Ok(())) => self.call_peer_chunked_if_large(peer, &request),
                _ => not_sent(),
            };
        }
        if delta.approx_bytes() <= self.max_message_bytes() || !self.can_peer_fetch_chunks(peer) {
            return self.core.env.call(peer, request);
        }
        self.call_with_chunked_request(peer, delta.region, request)
            .0
    }

    /// Forwards a command to `peer`. A large response must then be [fetched](LargeTransfers::fetch_response_if_large) separately.
    pub(crate) fn forward_command(
        &self,
        peer: NodeId,
        region: Region,
        request: &Request,
    ) -> (PeerCallFuture, Option<LargeCommandGuard<'_>>) {
        if request.approximate_bytes() <= self.max_message_bytes()
            || !self.can_peer_fetch_chunks(peer)
        {
            return (self.core.env.call(peer, request), None);
        }
        let (call, loan) = self.call_with_chunked_request(peer, region, request);
        let transfers = self;
        let lent = loan.map(|Loan { number, .. }| LargeCommandGuard { transfers, number });
        (call, lent)
    }

    /// Prepares a response for sending: replaces large values, or the whole response if it is large, with handles that the peer
    /// fetches.
    pub fn replace_large_data_with_handles(
        &self,
        peer: NodeId,
        region: Option<Region>,
        mut answer: Response,
    ) -> Response {
        let lent = match &mut answer {
            Response::Row(row) => {
                let texts = value_data_by_dot(&mut row.change.new).map(|(_, text)| text);
                self.offer_large_values_for_fetch(peer, region, texts)
            }
            Response::Compared(found) => self.offer_large_values_for_fetch(
                peer,
                region,
                found.rows.versioned_values_mut().map(|(.., text)| text),
            ),
            _ => Ok(()),
        };
        if let Err(fault) = lent {
            return failure_response(fault);
        }
        if answer.approximate_bytes() <= self.max_message_bytes()
            || !self.can_peer_fetch_chunks(peer)
        {
            return answer;
        }
        self.core.env.step_aside();
        let mut encoded = BytesMut::with_capacity(answer.approximate_bytes());
        answer.put(&mut encoded);
        let text = self.charge_to_memory_budget(encoded.freeze()).into();
        // If the loan table is full, send the response whole: a completed write must not be reported as refused.
        self.offer_value_for_fetch(text, region)
            .map_or(answer, Response::Lent)
    }

    /// Answers a peer that fetches a range of a loan.
    pub async fn serve_chunk(&self, transfer_id: u64, range: Range<usize>) -> Response {
        let Some(LentValue { text, region }) = self.loans.get_and_touch(transfer_id) else {
            return Response::Refused(PeerRefusal::LoanEnded);
        };
        region.inspect(|region| self.core.progress.record_local_progress(*region));
        metrics::TRANSFER_BYTES.add(range.len() as u64);
        match blocking(&*self.core.env, move || text.read(range)).await {
            Some(Ok(bytes)) => Response::Bytes(bytes),
            Some(Err(why)) => failure_response(why),
            None => Response::Refused(PeerRefusal::Stopping),
        }
    }

    /// Returns all bytes of a loan, so that the simulator can inspect data that a message only refers to.
    pub fn read_whole_offered_value(&self, loan: Loan) -> Option<Bytes> {
        load_without_memory_budget(&self.loans.get_and_touch(loan.number)?.text).ok()
    }

    /// Frees the data of a loan that the peer has finished fetching.
    pub fn free_transfer_data(&self, transfer_id: u64) {
        // Free the bytes but keep the loan's entry: this node's timeout for the peer's response runs from the loan's last read,
        // which the entry records.
        if let Some(text) = self
            .loans
            .with_entry_mut(transfer_id, |it| std::mem::take(&mut it.text))
        {
            // Freeing hundreds of megabytes is slow, so it happens on another thread.
            self.core.env.drop_aside(text);
        }
    }

    /// Drops the loans that peers have stopped fetching. Call it periodically.
    pub fn remove_idle_transfers(&self) {
        let timeout = self.core.timeout;
        self.loans.retain(|LentValue { region, text }, idle| {
            // Keep an unread loan longer while large data is being transferred or stored in its region, since the peer's fetch
            // may be queued behind that work.
            let is_busy =
                || region.is_some() && self.core.progress.extended_deadline(*region).is_some();
            if text.is_empty() {
                return idle < timeout;
            }
            idle < timeouts::node::idle_loan(timeout)
                || idle < timeouts::node::IDLE_LOAN_IN_BUSY_REGION && is_busy()
        });
    }

    fn call_with_chunked_request(
        &self,
        peer: NodeId,
        region: Region,
        request: &Request,
    ) -> (PeerCallFuture, Option<Loan>) {
        self.core.env.step_aside();
        let own = |bytes| self.charge_to_memory_budget(bytes);
        let buffers = request.encode_as_buffers(FEATURES, self.max_message_bytes(), own);
        let Some(loan) = self.offer_value_for_fetch(chain_buffers(buffers), Some(region)) else {
            return (ready(Err(CallError::NotSent)).boxed(), None);
        };
        let keys = request.keys().map(KeySet::bounded_superset);
        let lent = Request::Large(LargeRequest::Lent { loan, region, keys });
        (self.core.env.call(peer, &lent), Some(loan))
    }

    /// Replaces large values with handles that the peer fetches, or with their bytes if the peer cannot fetch.
    pub(crate) fn offer_large_values_for_fetch<'a>(
        &self,
        peer: NodeId,
        region: Option<Region>,
        mut texts: impl Iterator<Item = &'a mut StringData>,
    ) -> Result<(), Fault> {
        let mut lend = |piece: &StringData| match piece.as_large() {
            Some(LargeString::Open(_)) if self.can_peer_fetch_chunks(peer) => {
                let loan = self.offer_value_for_fetch(piece.clone(), region);
                let loan = loan.ok_or_else(|| {
                    Fault::Busy("too much data is waiting to be fetched by other nodes".into())
                })?;
                Ok(Some(LargeString::Lent(loan).into()))
            }
            Some(LargeString::Open(_)) => {
                self.core.env.step_aside();
                load_without_memory_budget(piece).map(|bytes| Some(bytes.into()))
            }
            _ => Ok(None),
        };
        texts.try_for_each(|text| text.replace_data_pieces(&mut lend))
    }

    /// Registers a value for a peer to fetch. The id is random, so that a request from before a restart cannot match another
    /// value.
    fn offer_value_for_fetch(&self, text: StringData, region: Option<Region>) -> Option<Loan> {
        let (number, len) = (self.core.env.random(), text.len());
        let is_lent = self
            .loans
            .insert_if_not_full(number, LentValue { text, region });
        is_lent.then_some(Loan { number, len })
    }

    /// Charges an encoded buffer to the memory budget until the buffer is dropped.
    fn charge_to_memory_budget(&self, bytes: Bytes) -> Bytes {
        let budget = self.core.replica.large_values().memory_budget();
        budget.force(bytes.len()).attach(bytes)
    }

    #[inline]
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.core.replica.large_values().size_thresholds().message
    }

    /// Returns whether `peer` can be asked to fetch large data from this node in parts. Both must still be cluster members, or
    /// its fetch requests may be refused.
    pub fn can_peer_fetch_chunks(&self, peer: NodeId) -> bool {
        let view = self.core.view.load();
        view.is_member(peer) && view.is_member(view.me)
    }
}

impl LargeCommandGuard<'_> {
    /// Returns when the peer last fetched a chunk of this large forwarded command.
    pub(crate) fn last_fetched_at(&self) -> Option<Instant> {
        self.transfers.loans.last_used(self.number)
    }
}

impl Drop for LargeCommandGuard<'_> {
    fn drop(&mut self) {
        self.transfers.free_transfer_data(self.number);
        self.transfers.loans.remove(self.number);
    }
}

#[inline]
fn has_local_large_value(delta: &Delta) -> bool {
    let mut pieces = delta
        .large_values()
        .flat_map(|(.., text)| text.data_pieces());
    pieces.any(|piece| matches!(piece.as_large(), Some(LargeString::Open(_))))
}

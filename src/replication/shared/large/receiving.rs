//! Fetches large values and messages from peers in chunks.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::LargeTransfers;
use super::lines::QueuePosition;
use crate::shared::fetch::{PeerChunkReader, RemoteTransfer};
use crate::shared::throttle::WorkPriority;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::memory::{HEADROOM, Share};
use redynamo_base::timeouts;
use redynamo_causality::cell::value_data_by_dot;
use redynamo_causality::text::{LargeString, Loan};
use redynamo_causality::{Dot, StringData};
use redynamo_model::text::split_range;
use redynamo_model::{Delta, Fault};
use redynamo_peer::env::blocking;
use redynamo_peer::{FetchRequest, Response};
use redynamo_replica::LeafRows;

/// The number of chunks of a large value that are requested concurrently.
const MAX_CHUNKS_IN_FLIGHT: usize = 4;

/// Why a large value or message could not be fetched.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// The peer did not deliver the data.
    #[error("a transfer was interrupted")]
    Broken,
    /// This node cannot store the data, for example for lack of memory or disk space.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// Gives access to the values in a message that carries rows, so that large ones can be transferred separately.
pub trait VersionedValues: Send {
    /// Iterates over the values of all versions, each with its row key and dot.
    fn versioned_values_mut(&mut self) -> impl Iterator<Item = (&Bytes, Dot, &mut StringData)>;
}

impl VersionedValues for Delta {
    fn versioned_values_mut(&mut self) -> impl Iterator<Item = (&Bytes, Dot, &mut StringData)> {
        self.rows.iter_mut().flat_map(|(row, change)| {
            let row = &*row;
            value_data_by_dot(&mut change.new).map(move |(dot, text)| (row, dot, text))
        })
    }
}

impl VersionedValues for LeafRows {
    fn versioned_values_mut(&mut self) -> impl Iterator<Item = (&Bytes, Dot, &mut StringData)> {
        self.iter_mut().flat_map(|(row, cell)| {
            let row = &*row;
            cell.dots_and_value_data_mut()
                .map(move |(dot, text)| (row, dot, text))
        })
    }
}

/// A value that a peer holds for this node to fetch. Dropping it releases the value on the peer.
struct RemoteValueHandle {
    source: RemoteTransfer,
    loan: Loan,
    part_bytes: usize,
}

impl LargeTransfers {
    /// Fetches the large values of the rows in a peer's response. Returns a guard that holds back incoming patches to these rows.
    /// Keep it until the rows are merged, since the patches may modify the fetched versions.
    pub(crate) async fn fetch_response_values(
        &self,
        (peer, region): (NodeId, Region),
        rows: &mut impl VersionedValues,
        priority: Option<WorkPriority>,
    ) -> Result<Option<QueuePosition>, TransferError> {
        let loans = self.open_remote_values(peer, rows);
        let is_new = |(_, dot, _): &(_, Dot, _)| !self.core.replica.has_seen_dot(region, *dot);
        if !loans.iter().any(is_new) {
            return Ok(None);
        }
        // Wait briefly: a patch in flight may deliver the missing version, which saves fetching the whole value.
        sleep(timeouts::node::patch_in_flight(self.core.timeout)).await;
        let lent = loans.iter().map(|(row, ..)| row.clone());
        let mut place = self.lines.enqueue_for_rows(region, lent);
        place.wait_for_turn().await;
        self.fetch_remote_values_into_rows(region, rows, loans, (priority, false))
            .await?;
        Ok(Some(place))
    }

    /// Fetches the large values of `rows` into blobs. Unless `include_seen_versions` is set, skips the versions that this replica
    /// has seen, since applying ignores them.
    pub(crate) async fn fetch_large_values(
        &self,
        (peer, region): (NodeId, Region),
        rows: &mut impl VersionedValues,
        include_seen_versions: bool,
    ) -> Result<(), TransferError> {
        let loans = self.open_remote_values(peer, rows);
        self.fetch_remote_values_into_rows(region, rows, loans, (None, include_seen_versions))
            .await
    }

    /// Fetches an intent's large `values` from `peer` into local blob files. Values that this node already has are taken
    /// from `local_copies`, at the same index.
    pub(crate) async fn fetch_intent_values(
        &self,
        (peer, region): (NodeId, Region),
        values: &mut [StringData],
        local_copies: Option<&[StringData]>,
    ) -> Result<(), TransferError> {
        for (at, piece) in values.iter_mut().enumerate() {
            if let Some(LargeString::Lent(loan)) = piece.as_large() {
                let borrowed = self.open_remote_value(peer, *loan);
                *piece = match local_copies.and_then(|copies| copies.get(at)) {
                    Some(copy) => copy.clone(),
                    None => self.fetch_blob(region, &borrowed, None).await?,
                };
            }
        }
        Ok(())
    }

    /// Notifies a peer that this node will not fetch the large values of `rows`.
    pub fn release_unfetched_values(&self, peer: NodeId, rows: &mut impl VersionedValues) {
        drop(self.open_remote_values(peer, rows));
    }

    /// If a peer's response was too large to send directly ([`Response::Lent`]), fetches and decodes it. Returns other responses
    /// unchanged. Large values in rows are fetched separately.
    pub async fn fetch_response_if_large(
        &self,
        peer: NodeId,
        answer: Response,
    ) -> Result<Response, TransferError> {
        let Response::Lent(loan) = answer else {
            return Ok(answer);
        };
        let (encoded, _) = Box::pin(self.fetch_message(peer, loan, true)).await?;
        match blocking(&*self.core.env, || Response::read(encoded)).await {
            Some(Ok(Response::Lent(_)) | Err(_)) | None => Err(TransferError::Broken),
            Some(Ok(answer)) => Ok(answer),
        }
    }

    /// Fetches a large encoded message from `peer` into memory, in chunks. If `enforce_memory_limit` is set, fails if it exceeds
    /// the memory budget. Also returns this node's uptime in milliseconds at or before the request for the last chunk, with which
    /// the caller can extend a command's deadline by the transfer time.
    pub(crate) async fn fetch_message(
        &self,
        peer: NodeId,
        loan: Loan,
        enforce_memory_limit: bool,
    ) -> Result<(Bytes, u64), TransferError> {
        let borrowed = self.open_remote_value(peer, loan);
        let budget = self.core.replica.large_values().memory_budget();
        let share: Share = if enforce_memory_limit {
            budget.take(loan.len).ok_or(Fault::NoMemory)?
        } else {
            budget.force(loan.len)
        };
        let mut message = Vec::new();
        message
            .try_reserve_exact(loan.len)
            .map_err(|_| Fault::NoMemory)?;
        let mut parts = std::pin::pin!(borrowed.stream_chunks());
        let ahead = MAX_CHUNKS_IN_FLIGHT * borrowed.part_bytes;
        let mut asked_ms = self.core.env.uptime_ms();
        while let Some(part) = parts.next().await {
            if loan.len - message.len() > ahead {
                asked_ms = self.core.env.uptime_ms();
            }
            if enforce_memory_limit && HEADROOM.is_exhausted() {
                return Err(Fault::NoMemory.into());
            }
            message.extend_from_slice(&part?);
            yield_now().await;
        }
        Ok((share.attach(message), asked_ms))
    }

    fn open_remote_value(&self, peer: NodeId, loan: Loan) -> RemoteValueHandle {
        let limit = timeouts::node::loan_part(self.core.timeout);
        RemoteValueHandle {
            source: PeerChunkReader::new(&self.core.env, peer, limit).into_transfer(loan.number),
            loan,
            part_bytes: self.core.replica.large_values().size_thresholds().part,
        }
    }

    fn open_remote_values(
        &self,
        peer: NodeId,
        rows: &mut impl VersionedValues,
    ) -> Vec<(Bytes, Dot, RemoteValueHandle)> {
        let mut loans = Vec::new();
        for (row, dot, text) in rows.versioned_values_mut() {
            for piece in text.data_pieces() {
                if let Some(LargeString::Lent(loan)) = piece.as_large() {
                    loans.push((row.clone(), dot, self.open_remote_value(peer, *loan)));
                }
            }
        }
        loans
    }

    async fn fetch_remote_values_into_rows(
        &self,
        region: Region,
        rows: &mut impl VersionedValues,
        loans: Vec<(Bytes, Dot, RemoteValueHandle)>,
        (priority, include_seen_versions): (Option<WorkPriority>, bool),
    ) -> Result<(), TransferError> {
        let mut fetched = BTreeMap::new();
        for (_, dot, borrowed) in loans {
            if include_seen_versions || !self.core.replica.has_seen_dot(region, dot) {
                let text = self.fetch_blob(region, &borrowed, priority).await?;
                fetched.insert(borrowed.loan.number, text);
            }
        }
        let mut replace = |piece: &StringData| match piece.as_large() {
            Some(LargeString::Lent(loan)) => {
                Ok::<_, Infallible>(fetched.get(&loan.number).cloned())
            }
            _ => Ok(None),
        };
        for (.., text) in rows.versioned_values_mut() {
            let Ok(()) = text.replace_data_pieces(&mut replace);
        }
        Ok(())
    }

    async fn fetch_blob(
        &self,
        region: Region,
        borrowed: &RemoteValueHandle,
        priority: Option<WorkPriority>,
    ) -> Result<StringData, TransferError> {
        let (env, progress) = (&*self.core.env, &self.core.progress);
        let (pages, len) = (self.core.replica.large_values().clone(), borrowed.loan.len);
        let begun = blocking(env, move || pages.new_blob(len)).await;
        let mut blob = begun.ok_or(TransferError::Broken)??;
        let mut parts = std::pin::pin!(borrowed.stream_chunks());
        while let Some(part) = parts.next().await {
            let part = part?;
            // Report progress, which extends the timeouts of waiting commands, only while storing a part. Waiting for a stalled
            // peer must not extend them.
            let _in_progress = progress.begin(region);
            if let Some(priority) = priority {
                self.core
                    .throttle
                    .acquire_rows(priority, 0, part.len())
                    .await;
            }
            let written = blocking(env, move || blob.write(&part).map(|()| blob)).await;
            blob = written.ok_or(TransferError::Broken)??;
        }
        let _in_progress = progress.begin(region);
        let finished = blocking(env, move || blob.finish_as_value()).await;
        Ok(finished.ok_or(TransferError::Broken)??)
    }
}

impl RemoteValueHandle {
    fn stream_chunks(&self) -> impl Stream<Item = Result<Bytes, TransferError>> {
        let ranges = stream::iter(split_range(0..self.loan.len, self.part_bytes));
        ranges
            .map(|range| self.fetch_range(range))
            .buffered(MAX_CHUNKS_IN_FLIGHT)
    }

    async fn fetch_range(&self, range: Range<usize>) -> Result<Bytes, TransferError> {
        let len = range.len();
        let request = move |number| FetchRequest::Read(number, range);
        match self.source.fetch_chunk(request).await {
            Ok(Response::Bytes(bytes)) if bytes.len() == len => Ok(bytes),
            _ => Err(TransferError::Broken),
        }
    }
}

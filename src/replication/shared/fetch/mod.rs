//! Fetching in parts: how a node reads data from a peer that is too large for one message.
//!
//! ```text
//! reader                                        holder
//!                    ◀── number ──────────────  SourceTable::insert
//! PartReader::next   ─── request for a part ─▶  SourceTable::touch, reads the part
//!                    ◀── part ────────────────  ... until the reader has all parts
//! drops OpenSource   ─── Enough ─────────────▶  SourceTable::remove; SourceTable::retain drops abandoned sources
//! ```
//!
//! The reader requests each chunk, so other messages can pass in between. Each transfer has a random id, so that a request from
//! before a restart cannot match another transfer.
//!
//! | source | request | position | closed by |
//! |---|---|---|---|
//! | long reply | [`FetchRequest::Part`] | kept by the holder | [`FetchRequest::Enough`] |
//! | loan | [`FetchRequest::Read`] | a range in the request | [`FetchRequest::Enough`] |
//! | feed of an export, numbered by the reader | [`FetchRequest::Feed`] | kept by the holder | its last step |
//! | file of a backup | [`FetchRequest::Backup`] | a frame in the request | nothing: the holder keeps no state |

mod sources;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

pub use self::sources::TransferTable;
use redynamo_base::id::NodeId;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{FetchRequest, PeerRefusal, Request, Response};

/// Why a chunk of data could not be fetched from a peer.
#[derive(Debug)]
pub enum ChunkFetchError {
    /// The link failed, or the time limit passed.
    Silent(CallError),
    Refused(PeerRefusal),
}

/// Fetches large data from one peer in chunks.
pub struct PeerChunkReader {
    env: Arc<dyn Env>,
    peer: NodeId,
    /// The time limit for fetching each chunk.
    limit: Duration,
}

impl PeerChunkReader {
    pub fn new(env: &Arc<dyn Env>, peer: NodeId, chunk_timeout: Duration) -> PeerChunkReader {
        let env = env.clone();
        PeerChunkReader {
            env,
            peer,
            limit: chunk_timeout,
        }
    }

    /// Fetches one chunk. If the connection breaks, a read of a loan is retried once, since it is idempotent.
    pub async fn fetch_chunk(&self, request: FetchRequest) -> Result<Response, ChunkFetchError> {
        let may_repeat = matches!(request, FetchRequest::Read(..));
        let request = Request::Fetch(request);
        let call = async {
            match self.env.call(self.peer, &request).await {
                Err(CallError::NoAnswer) if may_repeat => self.env.call(self.peer, &request).await,
                response => response,
            }
        };
        match timeout(self.limit, call).await {
            Ok(Ok(Response::Refused(why))) => Err(ChunkFetchError::Refused(why)),
            Ok(response) => response.map_err(ChunkFetchError::Silent),
            Err(_) => Err(ChunkFetchError::Silent(CallError::NoAnswer)),
        }
    }

    /// Returns a handle to the data that the peer holds under id `transfer_id`. Dropping the handle releases that data.
    pub(crate) fn into_transfer(self, transfer_id: u64) -> RemoteTransfer {
        let reader = self;
        RemoteTransfer {
            reader,
            number: transfer_id,
        }
    }
}

/// A handle to data that a peer holds for this node to fetch. Dropping it makes the peer release the data.
pub(crate) struct RemoteTransfer {
    reader: PeerChunkReader,
    number: u64,
}

impl RemoteTransfer {
    /// Fetches one chunk from the peer. `request` builds the request from the transfer's id.
    pub(crate) async fn fetch_chunk(
        &self,
        request: impl FnOnce(u64) -> FetchRequest,
    ) -> Result<Response, ChunkFetchError> {
        self.reader.fetch_chunk(request(self.number)).await
    }
}

impl Drop for RemoteTransfer {
    fn drop(&mut self) {
        let enough = Request::Fetch(FetchRequest::Enough(self.number));
        drop(self.reader.env.call(self.reader.peer, &enough));
    }
}

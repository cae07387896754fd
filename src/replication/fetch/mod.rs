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
//! The reader sets the pace, so other messages pass between two parts. Numbers are random, so that a request from before a
//! restart finds no other source.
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

pub(super) use self::sources::SourceTable;
use crate::base::id::NodeId;
use crate::env::{CallError, Env};
use crate::peer::{FetchRequest, PeerRefusal, Request, Response};

/// Why a part did not arrive.
#[derive(Debug)]
pub(crate) enum PartError {
    /// The link failed, or the time limit passed.
    Silent(CallError),
    Refused(PeerRefusal),
}

/// Requests parts from one peer.
pub(crate) struct PartReader {
    env: Arc<dyn Env>,
    peer: NodeId,
    /// The time limit for each part.
    limit: Duration,
}

impl PartReader {
    pub(crate) fn new(env: &Arc<dyn Env>, peer: NodeId, limit: Duration) -> PartReader {
        let env = env.clone();
        PartReader { env, peer, limit }
    }

    /// Requests one part. A range of a loan is requested a second time if the link breaks, since reading it changes nothing.
    pub(crate) async fn next(&self, request: FetchRequest) -> Result<Response, PartError> {
        let may_repeat = matches!(request, FetchRequest::Read(..));
        let request = Request::Fetch(request);
        let call = async {
            match self.env.call(self.peer, &request).await {
                Err(CallError::NoAnswer) if may_repeat => self.env.call(self.peer, &request).await,
                response => response,
            }
        };
        match timeout(self.limit, call).await {
            Ok(Ok(Response::Refused(why))) => Err(PartError::Refused(why)),
            Ok(response) => response.map_err(PartError::Silent),
            Err(_) => Err(PartError::Silent(CallError::NoAnswer)),
        }
    }

    /// Makes this reader responsible for closing the source with this number.
    pub(super) fn open(self, number: u64) -> OpenSource {
        let reader = self;
        OpenSource { reader, number }
    }
}

/// A source that a peer keeps for this node. Dropping it closes the source.
pub(super) struct OpenSource {
    reader: PartReader,
    number: u64,
}

impl OpenSource {
    /// Requests one part, with the request that `request` builds from the number of the source.
    pub(crate) async fn next(
        &self,
        request: impl FnOnce(u64) -> FetchRequest,
    ) -> Result<Response, PartError> {
        self.reader.next(request(self.number)).await
    }
}

impl Drop for OpenSource {
    fn drop(&mut self) {
        let enough = Request::Fetch(FetchRequest::Enough(self.number));
        drop(self.reader.env.call(self.reader.peer, &enough));
    }
}

//! Streams a long reply from another node in parts, at the pace of the client.
//!
//! The coordinator keeps the reply and returns its id. The client's node requests one part at a time, and releases the reply at
//! the end. Neither node holds more than one part in memory. If the transfer fails, the client's connection is closed, as after a
//! local read error.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::FutureExt;

use super::LargeTransfers;
use crate::shared::fetch::{ChunkFetchError, PeerChunkReader, RemoteTransfer, TransferTable};
use crate::{CommandResult, Replicator};
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::NodeId;
use redynamo_base::limits::PART_TAKEN_WITHIN;
use redynamo_base::timeouts;
use redynamo_peer::env::{Env, blocking};
use redynamo_peer::{FetchRequest, PeerRefusal, Response};
use redynamo_resp::{Long, ReadProgress, Reply, ReplyInterrupted, ReplyShape};

/// The approximate size of the elements in one response.
const PART_BYTES: usize = 256 * 1024;

/// Keeps long replies for clients of other nodes, and fetches those that other nodes keep.
pub struct LongReplies {
    core: Arc<Replicator>,
    transfers: Arc<LargeTransfers>,
    kept: TransferTable<Long>,
}

impl LongReplies {
    pub(crate) fn new(core: &Arc<Replicator>, transfers: &Arc<LargeTransfers>) -> LongReplies {
        LongReplies {
            core: core.clone(),
            transfers: transfers.clone(),
            kept: TransferTable::default(),
        }
    }

    /// Builds the response to a forwarded command: the reply itself, or ids with which the peer fetches long replies in parts.
    pub fn build_response(&self, requester: NodeId, finished: CommandResult) -> Response {
        let view = self.core.view.load();
        // Only members may fetch a reply in chunks. A removed node can still forward commands, but its fetches are refused.
        let has_long = finished.reply.has_long() && view.is_member(requester);
        match finished.reply {
            Reply::Long(long)
                if long.shape() == ReplyShape::Bulk
                    && !self.transfers.can_peer_fetch_chunks(requester) =>
            {
                self.core.env.step_aside();
                let reply = long.whole();
                CommandResult { reply, ..finished }.into_response()
            }
            Reply::Long(long) => Response::Long {
                shape: long.shape(),
                number: self.store_reply_under_new_id(long),
            },
            Reply::Named(pairs) if has_long => {
                let kept = pairs.into_iter().map(|(name, value)| {
                    let long = match value {
                        Reply::Long(long) => long,
                        Reply::Array(items) => {
                            Long::new(ReplyShape::Array, items.len() as u64, items.into_iter())
                        }
                        other => Long::new(ReplyShape::Array, 1, std::iter::once(other)),
                    };
                    (name, long.shape(), self.store_reply_under_new_id(long))
                });
                Response::Named(kept.collect())
            }
            _ => {
                let response = finished.into_response();
                self.transfers
                    .replace_large_data_with_handles(requester, None, response)
            }
        }
    }

    /// Stores a long reply for a peer to fetch, and returns its id. The id is random, so that a request from before a restart
    /// cannot match another reply.
    fn store_reply_under_new_id(&self, long: Long) -> u64 {
        let number = self.core.env.random();
        self.kept.insert_if_not_full(number, long);
        number
    }

    /// Returns the next elements of the long reply with this id.
    pub async fn read_next_chunk(&self, requester: NodeId, reply_id: u64) -> Response {
        let Some(long) = self.kept.get_and_touch(reply_id) else {
            return Response::Refused(PeerRefusal::ReplyNotKept);
        };
        let Some(left) = count_remaining_elements(&*self.core.env, &long).await else {
            return Response::Refused(PeerRefusal::Stopping);
        };
        let put = |item: &Reply, _, out: &mut BytesMut| item.put(out);
        match encode_next_elements(&*self.core.env, &long, BytesMut::new(), PART_BYTES, put).await {
            Ok((items, _)) => {
                let items = items.freeze();
                self.transfers.replace_large_data_with_handles(
                    requester,
                    None,
                    Response::Part { left, items },
                )
            }
            Err(ReplyInterrupted(why)) => Response::Refused(PeerRefusal::Failed(why)),
        }
    }

    /// Drops the streamed reply with this id, because the peer will not fetch the rest of it.
    pub fn remove_reply(&self, reply_id: u64) {
        self.kept.remove(reply_id);
    }

    /// Drops the replies that peers have stopped fetching. Call it periodically.
    pub fn remove_idle_replies(&self) {
        self.kept
            .retain(|_, idle| idle < timeouts::node::IDLE_LONG_REPLY);
    }

    /// Builds a reply of name-value pairs whose values are streamed from `node`. `entries` has each pair's name, and the shape
    /// and id of the long reply that `node` keeps as its value.
    pub(crate) async fn stream_map_reply_from_peer(
        &self,
        node: NodeId,
        entries: Vec<(Reply, ReplyShape, u64)>,
    ) -> CommandResult {
        let mut pairs = Vec::with_capacity(entries.len());
        for (name, shape, number) in entries {
            let opened = self.stream_reply_from_peer(node, shape, number).await;
            if !matches!(opened.reply, Reply::Long(_)) {
                return opened;
            }
            pairs.push((name, opened.reply));
        }
        Reply::Named(pairs).into()
    }

    /// Opens the long reply with this id on `node`, and fetches its first part.
    pub(crate) async fn stream_reply_from_peer(
        &self,
        node: NodeId,
        shape: ReplyShape,
        reply_id: u64,
    ) -> CommandResult {
        let source = Arc::new(RemoteLongReply {
            parts: PeerChunkReader::new(&self.core.env, node, PART_TAKEN_WITHIN)
                .into_transfer(reply_id),
            transfers: self.transfers.clone(),
            node,
        });
        match source.fetch_next_chunk().await {
            Ok((left, first)) => {
                let more = move || {
                    let source = source.clone();
                    let broken = |ReplyInterrupted(why)| vec![Reply::error(why)];
                    async move {
                        source
                            .fetch_next_chunk()
                            .await
                            .map_or_else(broken, |it| it.1)
                    }
                    .boxed()
                };
                Reply::Long(Long::elsewhere(shape, left, first, more)).into()
            }
            Err(broken) => CommandResult::too_few_replicas(broken),
        }
    }
}

impl CommandResult {
    /// Fetches the rest of a reply that another node is streaming, so that it can be read here or nested in another reply. A
    /// large string becomes one bulk string.
    pub async fn fetch_whole_reply(mut self) -> CommandResult {
        let inner = match &mut self.reply {
            Reply::Named(pairs) => pairs.iter_mut().map(|(_, value)| value).collect(),
            reply => vec![reply],
        };
        for reply in inner {
            if let Reply::Long(long) = reply
                && (long.is_elsewhere() || long.shape() == ReplyShape::Bulk)
            {
                *reply = long.gathered().await;
            }
        }
        self
    }
}

/// A long reply that is being fetched from a peer.
struct RemoteLongReply {
    parts: RemoteTransfer,
    transfers: Arc<LargeTransfers>,
    node: NodeId,
}

impl RemoteLongReply {
    async fn fetch_next_chunk(&self) -> Result<(u64, Vec<Reply>), ReplyInterrupted> {
        let answer = self.parts.fetch_chunk(FetchRequest::Part).await;
        let answer = answer.map_err(|error| match error {
            ChunkFetchError::Silent(_) => {
                ReplyInterrupted("the node that holds the reply does not answer".into())
            }
            ChunkFetchError::Refused(why) => ReplyInterrupted(why.to_string()),
        })?;
        match self
            .transfers
            .fetch_response_if_large(self.node, answer)
            .await
        {
            Ok(Response::Part { left, items }) => {
                let items =
                    decode_replies(items).map_err(|error| ReplyInterrupted(error.to_string()))?;
                Ok((left, items))
            }
            Ok(_) => Err(ReplyInterrupted(
                "the node that holds the reply sent an unexpected response".into(),
            )),
            Err(error) => Err(ReplyInterrupted(error.to_string())),
        }
    }
}

fn decode_replies(items: Bytes) -> Decoded<Vec<Reply>> {
    let mut reader = Reader::new(items);
    let mut replies = Vec::new();
    while reader.remaining() > 0 {
        replies.push(Reply::read(&mut reader)?);
    }
    Ok(replies)
}

/// Returns the number of remaining elements of a reply, or `None` if the node is stopping.
pub async fn count_remaining_elements(env: &dyn Env, long: &Long) -> Option<u64> {
    let long = long.clone();
    blocking(env, move || long.left()).await
}

/// Encodes elements into `out` on a blocking thread until it holds `target_bytes` bytes. `encode_element` receives each element
/// and the number remaining. Returns the buffer, and whether more elements follow.
///
/// # Errors
/// Fails if the reply ends before its announced number of elements.
pub async fn encode_next_elements(
    env: &dyn Env,
    long: &Long,
    mut out: BytesMut,
    target_bytes: usize,
    encode_element: impl Fn(&Reply, u64, &mut BytesMut) + Copy + Send + 'static,
) -> Result<(BytesMut, bool), ReplyInterrupted> {
    loop {
        let here = long.clone();
        let read = blocking(env, move || {
            let read = here.read(|item, left| {
                encode_element(&item, left, &mut out);
                out.len() < target_bytes
            });
            (read, out)
        });
        let (read, so_far) = read
            .await
            .ok_or_else(|| ReplyInterrupted("this node is stopping".into()))?;
        out = so_far;
        match read? {
            ReadProgress::Enough => return Ok((out, true)),
            ReadProgress::All => return Ok((out, false)),
            ReadProgress::Here(more) => long.bring(more.await),
        }
    }
}

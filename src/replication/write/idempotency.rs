//! Idempotency: writes that must be done only once, although the coordinator that they are sent to may end before
//! it answers. Those are the writes of scripts whose keys lie in several partitions: half of such a script is worse than none.
//!
//! An idempotent write has an id. The coordinator sends id and reply with the delta, and replicas
//! remember them for a while. If the coordinator falls silent, the write goes to the next one,
//! which asks all others: a node that knows the id has the change and the reply. If none knows it,
//! the write is evaluated.
//!
//! ```text
//! sent ─▶ no answer ─▶ sent again ─▶ a node has heard of it: its reply, once enough have the change
//!                                 └─▶ nobody has: evaluated
//! ```
//!
//! A write that a coordinator stored but sent to no peer before it died reappears when that node
//! returns, and so takes effect twice. For that reason no other unfenced write is resent: a client that
//! gets UNKNOWN can check before it retries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::write_error::WriteError;
use crate::base::codec::Reader;
use crate::base::id::{NodeId, Region};
use crate::cluster::ClusterView;
use crate::model::delta::Answered;
use crate::peer::{IdempotencyId, Request, Response};
use crate::replication::CoordinatorCore;
use crate::resp::Reply;

/// How many replies a node remembers.
const MOST_REPLIES: usize = 65_536;

/// How many bytes of replies it remembers.
const MOST_BYTES: usize = 16 << 20;
/// For how many timeouts an idempotent write is sent again, and what must be done here is told again.
pub const TIMEOUTS: u32 = 5;

/// The replies to the latest idempotent writes that this node has heard of since it began.
struct Replies {
    began: Instant,
    remembered: Mutex<Remembered>,
}

#[derive(Default)]
struct Remembered {
    replies: BTreeMap<u64, Bytes>,
    order: VecDeque<(u64, Instant)>,
    bytes: usize,
    /// When the most recently evicted reply had been recorded.
    forgotten: Option<Instant>,
}

impl Replies {
    /// None yet.
    fn new() -> Replies {
        Replies {
            began: Instant::now(),
            remembered: Mutex::default(),
        }
    }

    fn note(
        &self,
        Answered {
            idempotency_id,
            reply,
        }: &Answered,
    ) {
        let mut remembered = self.remembered.lock();
        if let Some(before) = remembered.replies.insert(*idempotency_id, reply.clone()) {
            remembered.bytes -= before.len();
        } else {
            remembered
                .order
                .push_back((*idempotency_id, Instant::now()));
        }
        remembered.bytes += reply.len();
        while remembered.order.len() > MOST_REPLIES || remembered.bytes > MOST_BYTES {
            let Some((oldest, heard)) = remembered.order.pop_front() else {
                return;
            };
            remembered.forgotten = Some(heard);
            let forgotten = remembered
                .replies
                .remove(&oldest)
                .map_or(0, |reply| reply.len());
            remembered.bytes -= forgotten;
        }
    }

    /// Whether it would know of every idempotent write that was heard of since then.
    fn remember_since(&self, past: Duration) -> bool {
        let since = self.remembered.lock().forgotten.unwrap_or(self.began);
        since.elapsed() >= past
    }

    /// Whether it has heard of one.
    fn know(&self, idempotency_id: u64) -> bool {
        self.remembered.lock().replies.contains_key(&idempotency_id)
    }

    fn reply(&self, idempotency_id: u64) -> Option<Reply> {
        let raw = self
            .remembered
            .lock()
            .replies
            .get(&idempotency_id)
            .cloned()?;
        Reply::read(&mut Reader::new(raw)).ok()
    }
}

/// Remembers idempotent writes, and asks peers about those that are sent again.
pub struct IdempotentWrites {
    core: Arc<CoordinatorCore>,
    replies: Replies,
}

impl IdempotentWrites {
    pub(in crate::replication) fn new(core: &Arc<CoordinatorCore>) -> IdempotentWrites {
        IdempotentWrites {
            core: core.clone(),
            replies: Replies::new(),
        }
    }

    /// Remembers what a change that was told says of its idempotent write.
    pub fn note(&self, answered: Option<&Answered>) {
        if let Some(answered) = answered {
            self.replies.note(answered);
        }
    }

    /// Answers a peer with the reply of an idempotent write, or `Done` if this node never saw it. A
    /// node that restarted or evicted replies recently cannot be sure.
    pub fn recall(&self, number: u64) -> Response {
        match self.replies.reply(number) {
            Some(reply) => Response::Reply { reply, wrote: None },
            None if !self.replies.remember_since(self.core.timeout * TIMEOUTS) => {
                Response::NonVoting
            }
            None => Response::Done,
        }
    }

    /// Whether this node remembers the write of this number.
    pub(super) fn know(&self, number: u64) -> bool {
        self.replies.know(number)
    }

    /// Finds a node that remembers a write, and the reply. None if the write was not done.
    pub(super) async fn find_reply(
        &self,
        view: &ClusterView,
        region: Region,
        IdempotencyId { number, again }: IdempotencyId,
    ) -> Result<Option<(NodeId, Reply)>, WriteError> {
        let mut silent = match self.recall(number) {
            Response::Reply { reply, .. } => return Ok(Some((view.me, reply))),
            Response::NonVoting => 1,
            _ => 0,
        };
        if !again {
            return Ok(None);
        }

        let knows = |node: &NodeId| *node != view.me && view.is_live(*node);
        let live = view.nodes.keys().copied().filter(knows);
        let asked = live.map(|node| async move {
            let call = self.core.env.call(node, &Request::IdempotencyId(number));
            (node, timeout(self.core.timeout / 4, call).await)
        });
        silent += view
            .holders(region)
            .iter()
            .filter(|node| **node != view.me && !knows(node))
            .count();
        for (node, says) in join_all(asked).await {
            match says {
                Ok(Ok(Response::Reply { reply, .. })) => return Ok(Some((node, reply))),
                Ok(Ok(Response::Done)) => {}
                _ if view.holders(region).contains(&node) => silent += 1,
                _ => {}
            }
        }
        // One is the coordinator that fell silent, unless there is only this one.
        if silent > usize::from(view.holders(region).len() > 1) {
            Err(WriteError::FewRecall)
        } else {
            Ok(None)
        }
    }
}

/// An idempotent write's reply, as it is told with the change.
pub(in crate::replication) fn answered(
    idempotency_id: Option<IdempotencyId>,
    reply: &Reply,
) -> Option<Box<Answered>> {
    let mut raw = BytesMut::new();
    idempotency_id.map(|idempotency_id| {
        reply.put(&mut raw);
        Box::new(Answered {
            idempotency_id: idempotency_id.number,
            reply: raw.freeze(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_has_forgotten_an_idempotent_write_does_not_say_that_it_never_heard_of_it() {
        let replies = Replies::new();
        let past = Duration::from_secs(5);
        let note = |idempotency_id| {
            replies.note(&Answered {
                idempotency_id,
                reply: Bytes::from_static(b"x"),
            })
        };
        assert!(
            !replies.remember_since(past),
            "it may have heard of some in an earlier life"
        );
        tokio::time::advance(past).await;
        assert!(replies.remember_since(past));
        (0..=MOST_REPLIES as u64).for_each(note);
        assert_eq!(
            [0, 1, MOST_REPLIES as u64].map(|idempotency_id| replies.know(idempotency_id)),
            [false, true, true]
        );
        assert!(!replies.remember_since(past));
        tokio::time::advance(past).await;
        assert!(replies.remember_since(past));
    }
}

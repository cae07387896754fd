//! Batches the row queries of concurrent reads into one request per peer.
//!
//! A batch is sent when all runnable tasks have run, when it is full, or before any other request to its peer. The peer omits
//! large or slow results, and those queries are resent individually.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::yield_now;

use redynamo_base::id::NodeId;
use redynamo_causality::DotComparison;
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{Request, Response, RowQuestion, SyncRequest};

/// A batch is full at this many queries, or this many bytes of keys.
const MAX_BATCH_QUERIES: usize = 256;
const MAX_BATCH_KEY_BYTES: usize = 64 << 10;

/// Splits row keys into groups that fit one request each.
pub fn split_into_batches(rows: &[Bytes]) -> std::slice::Chunks<'_, Bytes> {
    let longest = rows.iter().map(Bytes::len).fold(1, usize::max);
    rows.chunks((MAX_BATCH_KEY_BYTES / longest).clamp(1, MAX_BATCH_QUERIES))
}

/// The unsent row queries for each peer.
pub(crate) struct RowQueryBatcher {
    env: Arc<dyn Env>,
    open: Mutex<BTreeMap<NodeId, UnsentQueries>>,
}

#[derive(Default)]
struct UnsentQueries {
    questions: Vec<RowQuestion>,
    askers: Vec<oneshot::Sender<Result<DotComparison, RowQuestion>>>,
    bytes: usize,
}

impl RowQueryBatcher {
    pub(crate) fn new(env: Arc<dyn Env>) -> Arc<RowQueryBatcher> {
        let open = Mutex::default();
        Arc::new(RowQueryBatcher { env, open })
    }

    /// Adds a row query to the peer's batch. The response is that of a single [`Row`](redynamo_peer::SyncRequest::Row) request.
    pub(crate) fn query_row(
        self: &Arc<Self>,
        peer: NodeId,
        question: RowQuestion,
    ) -> BoxFuture<'static, Result<Response, CallError>> {
        let (asker, answer) = oneshot::channel();
        let mut open = self.open.lock();
        let unsent = open.entry(peer).or_default();
        unsent.bytes += question.row.len();
        unsent.questions.push(question);
        unsent.askers.push(asker);
        let (count, bytes) = (unsent.askers.len(), unsent.bytes);
        drop(open);
        if count >= MAX_BATCH_QUERIES || bytes >= MAX_BATCH_KEY_BYTES {
            self.flush_batch(peer);
        } else if count == 1 {
            let this = self.clone();
            self.env.spawn(Box::pin(async move {
                yield_now().await;
                this.flush_batch(peer);
            }));
        }
        let env = self.env.clone();
        Box::pin(async move {
            match answer.await.map_err(|_| CallError::NoAnswer)? {
                Ok(answer) => Ok(Response::Row(answer)),
                Err(question) => env.call(peer, &question.into_single_request()).await,
            }
        })
    }

    /// Sends the row queries collected for `peer`, if any, as one request, and passes each result to the read that awaits it.
    pub(crate) fn flush_batch(&self, peer: NodeId) {
        let Some(unsent) = self.open.lock().remove(&peer) else {
            return;
        };
        let request = Request::Sync(SyncRequest::Rows(unsent.questions));
        let call = self.env.call(peer, &request);
        self.env.spawn(Box::pin(async move {
            let (Ok(Response::Rows(answers)), Request::Sync(SyncRequest::Rows(questions))) =
                (call.await, request)
            else {
                return;
            };
            for ((asker, question), answer) in unsent.askers.into_iter().zip(questions).zip(answers)
            {
                // The read may already have its quorum and have dropped the receiver.
                let _ = asker.send(answer.ok_or(question));
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::{join_all, ready};

    use super::*;
    use redynamo_base::id::{Db, Partition, Region};

    /// Mock peers that return a row key's length as its digest, and omit long keys from batched responses.
    #[derive(Default)]
    struct AnsweringPeers {
        /// The peer and query count of each request; the count is 0 for an unbatched query.
        messages: Mutex<Vec<(u64, usize)>>,
    }

    const AWAY: u64 = 9;

    impl Env for AnsweringPeers {
        fn now_ms(&self) -> u64 {
            0
        }

        fn uptime_ms(&self) -> u64 {
            0
        }

        fn random(&self) -> u64 {
            0
        }

        fn spawn(&self, task: BoxFuture<'static, ()>) {
            tokio::spawn(task);
        }

        fn block(&self, _: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
            unreachable!()
        }

        fn step_aside(&self) {}

        fn call(
            &self,
            to: NodeId,
            request: &Request,
        ) -> BoxFuture<'static, Result<Response, CallError>> {
            let answer = |row: &[u8]| DotComparison {
                digest: row.len() as u128,
                ..DotComparison::default()
            };
            let short = |it: &RowQuestion| (it.row.len() < 100).then(|| answer(&it.row));
            let (count, response) = match request {
                Request::Sync(SyncRequest::Row { row, .. }) => (0, Response::Row(answer(row))),
                Request::Sync(SyncRequest::Rows(all)) => {
                    (all.len(), Response::Rows(all.iter().map(short).collect()))
                }
                _ => unreachable!(),
            };
            self.messages.lock().push((to.0, count));
            ready((to.0 != AWAY).then_some(response).ok_or(CallError::NotSent)).boxed()
        }
    }

    /// Runs concurrent queries, given as (peer, key length). Returns the digests and the requests sent.
    async fn ask_all(asked: &[(u64, usize)]) -> (Vec<Option<u128>>, Vec<(u64, usize)>) {
        let peers = Arc::new(AnsweringPeers::default());
        let questions = RowQueryBatcher::new(peers.clone());
        let (db, partition) = (Db(0), Partition(0));
        let calls = asked.iter().map(|(peer, len)| {
            let (region, row, dots) = (Region { db, partition }, vec![0; *len].into(), Vec::new());
            questions.query_row(NodeId(*peer), RowQuestion { region, row, dots })
        });
        let digests = join_all(calls)
            .await
            .into_iter()
            .map(|answer| match answer {
                Ok(Response::Row(answer)) => Some(answer.digest),
                _ => None,
            });
        let mut messages = peers.messages.lock().clone();
        messages.sort_unstable();
        (digests.collect(), messages)
    }

    #[tokio::test]
    async fn concurrent_row_queries_are_batched_into_one_request_per_peer() {
        let (digests, messages) = ask_all(&[(1, 3), (2, 4), (1, 5), (AWAY, 6), (1, 7)]).await;
        assert_eq!(digests, [Some(3), Some(4), Some(5), None, Some(7)]);
        assert_eq!(messages, [(1, 3), (2, 1), (AWAY, 1)]);
    }

    #[tokio::test]
    async fn a_row_query_left_unanswered_in_a_batch_is_resent_individually() {
        let (digests, messages) = ask_all(&[(1, 3), (1, 400), (1, 5)]).await;
        assert_eq!(digests, [3, 400, 5].map(Some));
        assert_eq!(messages, [(1, 0), (1, 3)]);
    }

    #[tokio::test]
    async fn row_queries_beyond_the_batch_limit_go_in_a_second_request() {
        let (digests, messages) = ask_all(&[(1, 3); MAX_BATCH_QUERIES + 2]).await;
        assert_eq!(digests, [Some(3); MAX_BATCH_QUERIES + 2]);
        assert_eq!(messages, [(1, 2), (1, MAX_BATCH_QUERIES)]);
    }
}

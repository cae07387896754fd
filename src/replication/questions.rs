//! The questions that reads of one turn have for a peer: one message, and one answer.
//!
//! A message leaves when all tasks that were ready have had their turn, when it is full, or before anything else that is
//! sent to its peer. An answer that would be large or late is left out, and its question is then asked alone.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::base::id::NodeId;
use crate::causality::RowAnswer;
use crate::env::{CallError, Env};
use crate::peer::{Request, Response, RowQuestion, SyncRequest};

/// A message leaves with this many questions, or with keys of this many bytes.
const FULL: (usize, usize) = (256, 64 << 10);

/// The questions that have not left yet.
pub(super) struct Questions {
    env: Arc<dyn Env>,
    open: Mutex<BTreeMap<NodeId, Unsent>>,
}

#[derive(Default)]
struct Unsent {
    questions: Vec<RowQuestion>,
    askers: Vec<oneshot::Sender<Result<RowAnswer, RowQuestion>>>,
    bytes: usize,
}

impl Questions {
    pub fn new(env: Arc<dyn Env>) -> Arc<Questions> {
        let open = Mutex::default();
        Arc::new(Questions { env, open })
    }

    /// Asks a question, and answers as the peer would answer a [`Request::Row`].
    pub fn ask(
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
        if count >= FULL.0 || bytes >= FULL.1 {
            self.close(peer);
        } else if count == 1 {
            let this = self.clone();
            self.env.spawn(Box::pin(async move {
                yield_now().await;
                this.close(peer);
            }));
        }
        let env = self.env.clone();
        Box::pin(async move {
            match answer.await.map_err(|_| CallError::NoAnswer)? {
                Ok(answer) => Ok(Response::Row(answer)),
                Err(question) => env.call(peer, &question.alone()).await,
            }
        })
    }

    /// Sends the questions for a peer, if there are any.
    pub fn close(&self, peer: NodeId) {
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
                // A read may have heard enough from others.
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
    use crate::base::id::{Db, Partition, Region};

    /// Peers that answer with a row's length as its digest, and leave out the answers about long rows.
    #[derive(Default)]
    struct AnsweringPeers {
        /// Of each message: its peer, and how many questions it had; 0 for one that was asked alone.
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
            let answer = |row: &[u8]| RowAnswer {
                digest: row.len() as u128,
                ..RowAnswer::default()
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

    /// Asks peers about rows of these lengths in one turn. Answers the digests, and the messages that it took.
    async fn ask_all(asked: &[(u64, usize)]) -> (Vec<Option<u128>>, Vec<(u64, usize)>) {
        let peers = Arc::new(AnsweringPeers::default());
        let questions = Questions::new(peers.clone());
        let (db, partition) = (Db(0), Partition(0));
        let calls = asked.iter().map(|(peer, len)| {
            let (region, row, dots) = (Region { db, partition }, vec![0; *len].into(), Vec::new());
            questions.ask(NodeId(*peer), RowQuestion { region, row, dots })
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
    async fn the_questions_of_a_turn_reach_each_peer_in_one_message() {
        let (digests, messages) = ask_all(&[(1, 3), (2, 4), (1, 5), (AWAY, 6), (1, 7)]).await;
        assert_eq!(digests, [Some(3), Some(4), Some(5), None, Some(7)]);
        assert_eq!(messages, [(1, 3), (2, 1), (AWAY, 1)]);
    }

    #[tokio::test]
    async fn a_question_that_was_left_out_is_asked_alone() {
        let (digests, messages) = ask_all(&[(1, 3), (1, 400), (1, 5)]).await;
        assert_eq!(digests, [3, 400, 5].map(Some));
        assert_eq!(messages, [(1, 0), (1, 3)]);
    }

    #[tokio::test]
    async fn a_full_message_leaves_at_once() {
        let (digests, messages) = ask_all(&[(1, 3); FULL.0 + 2]).await;
        assert_eq!(digests, [Some(3); FULL.0 + 2]);
        assert_eq!(messages, [(1, 2), (1, FULL.0)]);
    }
}

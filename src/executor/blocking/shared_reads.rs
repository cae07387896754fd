//! Lets the clients of a node that are blocked in equal reads, such as the followers of a stream, wait as one. A task of its own
//! queues and retries for all of them, and ends with the last.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{FutureExt, Shared, WeakShared};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::waiting::{CurrentExecutor, RetryResult, try_command, wait_in_queues};
use redynamo_base::id::Db;
use redynamo_base::timeouts::replication::MIN_REQUEUE_BACKOFF;
use redynamo_base::wire::Wire;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::waiting::Waits;
use redynamo_replication::{CommandResult, Task};
use redynamo_resp::Reply;

/// What equal reads have in common: the database, the encoded quorum and the question.
type ReadId = (Db, Bytes, Vec<Bytes>);

/// The result of a read that has found data, and when that attempt began.
type Finding = oneshot::Receiver<Arc<(CommandResult, Instant)>>;

/// The reads that wait, each with the channel of its clients.
#[derive(Default)]
pub(super) struct SharedReads(Mutex<BTreeMap<ReadId, WeakShared<Finding>>>);

/// Keeps a read open to further clients.
struct OpenRead(Arc<SharedReads>, ReadId);

impl Drop for OpenRead {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

/// Blocks a read until it finds data.
pub(super) async fn wait_with_equal_reads(
    current: impl CurrentExecutor,
    task: Task,
    waits: &'static Waits,
) -> CommandResult {
    let quorum = Quorum {
        writer: None,
        ..task.quorum
    };
    let question = waits.question.map(|of| of(&task.as_call()));
    let question = question.unwrap_or_else(|| task.args.to_vec());
    let id = (task.db, quorum.to_bytes(), question);
    loop {
        let joined = Instant::now();
        let finding = join(&current, &id, &task, waits).await;
        match finding.ok().as_deref() {
            // An attempt that began earlier may have seen entries that were deleted before this client asked.
            Some((finished, began)) if *began > joined && !is_streamed(&finished.reply) => {
                return finished.clone();
            }
            Some(_) => {}
            None => sleep(MIN_REQUEUE_BACKOFF).await,
        }
        if let RetryResult::Found(finished, _) = try_command(current(), task.clone(), None).await {
            return finished;
        }
    }
}

/// Joins the equal read that waits already, or begins one.
fn join(
    current: &impl CurrentExecutor,
    id: &ReadId,
    task: &Task,
    waits: &'static Waits,
) -> Shared<Finding> {
    let executor = current();
    let reads = executor.waiters.shared_reads();
    let (mut sender, receiver) = {
        let mut all = reads.0.lock();
        if let Some(receiver) = all.get(id).and_then(WeakShared::upgrade) {
            return receiver;
        }
        let (sender, receiver) = oneshot::channel();
        let receiver = receiver.shared();
        all.extend(receiver.downgrade().map(|it| (id.clone(), it)));
        (sender, receiver)
    };
    let open = OpenRead(reads.clone(), id.clone());
    let (current, task) = (current.clone(), task.clone());
    let mut waiting = Box::pin(async move {
        let found = wait_in_queues(current, task, waits, pin!(sender.closed())).await;
        drop(open);
        if let Ok(found) = found {
            drop(sender.send(Arc::new(found)));
        }
    });
    // Queue at once, as a client that waits alone does.
    if waiting.as_mut().now_or_never().is_none() {
        executor.env().spawn(waiting);
    }
    receiver
}

/// Returns whether a reply has a part that only one client can read.
fn is_streamed(reply: &Reply) -> bool {
    match reply {
        Reply::Long(_) => true,
        Reply::Named(pairs) => pairs.iter().any(|(_, value)| is_streamed(value)),
        Reply::Array(items) => items.iter().any(is_streamed),
        _ => false,
    }
}

//! Forwards the commands of a client's pipeline in batches.
//!
//! ```text
//! SET a, INCR b, GET a ─▶ one request ─▶ one step at the coordinator ─▶ one response ─▶ three replies
//!                                     └▶ no effect ─▶ the commands are forwarded one by one
//! ```
//!
//! A batch runs like a transaction, so its commands stay in order, and it is resent after a failover like a single write. Reads
//! of keys that the pipeline has not written form a second batch, which needs no replication.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::scripts::transaction;
use super::step::entry;
use super::{Coordinator, Finished, Started, Task};
use crate::base::id::{NodeId, Partition, Region};
use crate::base::limits::MAX_KEY_BYTES;
use crate::cluster::ClusterView;
use crate::commands::Call;
use crate::commands::core::handling::Mark;
use crate::commands::core::outcome::CommandOutcome;
use crate::commands::core::spec::{Flags, Group, Handler, Keys};
use crate::metrics;
use crate::resp::Reply;
use crate::ring::Token;

/// The size at which a batch takes no more commands. A command of this size is forwarded alone.
const FULL_BYTES: usize = 64 << 10;
/// The bytes that each argument adds to a batch's size besides its length.
const ARGUMENT_BYTES: usize = 192;

/// The unsent batches of one connection. A batch is sent when the connection first waits for one of its replies.
#[derive(Default)]
pub(crate) struct Pipeline {
    open: Vec<OpenBatch>,
}

struct OpenBatch {
    class: BatchClass,
    keys: Vec<Token>,
    bytes: usize,
    /// Shared with the future that sends the batch, which leaves it empty.
    commands: Arc<Mutex<Vec<BatchedCommand>>>,
}

/// The properties that commands on different keys must share to travel in one batch.
#[derive(PartialEq)]
struct BatchClass {
    coordinator: NodeId,
    owners: (Partition, usize),
    writes: bool,
}

struct BatchedCommand {
    task: Task,
    key: Token,
    region: Region,
    result: oneshot::Sender<Finished>,
}

impl Pipeline {
    /// Returns the token of a command's key if the command may be batched: it is small, has one key, and behaves the same inside
    /// a transaction.
    pub(crate) fn key_of(&Call { spec, args }: &Call) -> Option<Token> {
        let key = match (&spec.keys, args) {
            (Keys::Range { first: 1, .. }, [_, key]) => key,
            _ => spec.keys.single(args)?,
        };
        let is_plain = matches!(spec.run, Handler::Read(_) | Handler::Write(_))
            && spec.allows(args.len())
            && (spec.waits.is_none() && spec.in_draft.is_none() && spec.group != Group::Dynamo)
            && !(spec.has(Mark::Debugs)
                || spec.has(Mark::UsesAccessTime)
                || spec.flags.has(Flags::NO_MULTI))
            && !Call { spec, args }.reads_undeclared_keys();
        (is_plain && key.len() <= MAX_KEY_BYTES && bytes_of(args) < FULL_BYTES)
            .then(|| Token::of(key))
    }

    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Makes later commands start new batches, so that they are not sent ahead of a command that is forwarded alone.
    #[inline]
    pub(crate) fn close(&mut self) {
        self.open.clear();
    }

    /// Returns whether a command on `key` would join the batch of the earlier commands on that key, and so need not wait for them.
    pub(crate) fn continues(&self, key: Token) -> bool {
        self.find(|batch| batch.keys.contains(&key)).is_some()
    }

    /// Returns the index of a matching batch that is neither full nor sent.
    fn find(&self, matches: impl Fn(&OpenBatch) -> bool) -> Option<usize> {
        self.open
            .iter()
            .position(|it| it.bytes < FULL_BYTES && matches(it) && !it.commands.lock().is_empty())
    }

    /// Adds a command to a batch if another node coordinates it, and otherwise starts it. `key` comes from [`Pipeline::key_of`].
    pub(crate) fn start(
        &mut self,
        coordinator: &Arc<Coordinator>,
        key: Token,
        mut task: Task,
    ) -> Started {
        let view = coordinator.view.load();
        let region = Region {
            db: task.db,
            partition: view.ring.partitions().of_slot(key.slot()),
        };
        let class = view
            .coordinator(region.partition)
            .filter(|node| *node != view.me)
            .map(|coordinator| BatchClass {
                coordinator,
                owners: view.owner_set(region),
                writes: writes(&task),
            });
        let found = self
            .find(|it| it.keys.contains(&key))
            .or_else(|| self.find(|it| Some(&it.class) == class.as_ref()));
        let batch = match (found, class) {
            (Some(at), _) => at,
            (None, Some(class)) if may_run_as_step(coordinator, &view, region, &task) => {
                self.open.push(OpenBatch {
                    class,
                    keys: Vec::new(),
                    bytes: 0,
                    commands: Arc::default(),
                });
                self.open.len() - 1
            }
            _ => return coordinator.start(task),
        };
        let (batch, (result, finished)) = (&mut self.open[batch], oneshot::channel());
        task.is_followed = false;
        batch.keys.push(key);
        batch.bytes += bytes_of(&task.args);
        batch.commands.lock().push(BatchedCommand {
            task,
            key,
            region,
            result,
        });
        // The future of the first command sends the whole batch.
        let sending = found
            .is_none()
            .then(|| Box::pin(send(coordinator.clone(), batch.commands.clone())));
        Started::Later(Box::pin(async move {
            if let Some(sending) = sending {
                sending.await;
            }
            finished
                .await
                .unwrap_or_else(|_| Finished::unknown("the coordinator sent an unexpected reply"))
        }))
    }
}

fn bytes_of(args: &[Bytes]) -> usize {
    args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum()
}

fn writes(task: &Task) -> bool {
    matches!(task.spec.run, Handler::Write(_))
}

/// Returns whether the client's quorums are those of a step, so that batching changes neither consistency nor availability.
fn may_run_as_step(
    coordinator: &Coordinator,
    view: &ClusterView,
    region: Region,
    task: &Task,
) -> bool {
    let owners = view.ring.owner_count(region);
    view.has_steps()
        && view.has_majority(region)
        && !task.quorum.report
        && coordinator.quorums.read(task, owners).replicas <= owners / 2 + 1
        && !entry::is_weak(coordinator, view, region, task.quorum, true)
        && !entry::is_weak(coordinator, view, region, task.quorum, false)
}

/// Runs a batch, and gives each command its result.
async fn send(coordinator: Arc<Coordinator>, commands: Arc<Mutex<Vec<BatchedCommand>>>) {
    let commands = std::mem::take(&mut *commands.lock());
    let [first, _, ..] = &commands[..] else {
        return send_separately(&coordinator, commands).await;
    };
    let mut batch = transaction::batch(
        &first.task,
        commands.iter().any(|it| writes(&it.task)),
        commands.iter().map(|it| &it.task.args),
    );
    batch.step_mut().options.any_keys = true;
    let finished = coordinator
        .finish(coordinator.start_in(first.region, batch))
        .await;
    if matches!(finished.outcome, CommandOutcome::NotDone(_)) {
        return send_separately(&coordinator, commands).await;
    }
    metrics::FORWARDS.add(commands.len() as u64 - 1);
    metrics::FORWARDED_BATCHES.increment();
    let Reply::Array(replies) = finished.reply else {
        // The outcome is unknown. A read can be repeated, unless it could then see a write that follows it in the pipeline.
        let written = Vec::from_iter(
            commands
                .iter()
                .filter(|it| writes(&it.task))
                .map(|it| it.key),
        );
        let (unknown, reads): (Vec<_>, _) = commands
            .into_iter()
            .partition(|it| written.contains(&it.key));
        for command in unknown {
            drop(command.result.send(finished.clone()));
        }
        return send_separately(&coordinator, reads).await;
    };
    for (command, reply) in commands.into_iter().zip(replies) {
        let own = finished
            .wrote
            .all()
            .iter()
            .find(|it| it.0 == command.region);

        let wrote = own.copied().filter(|_| writes(&command.task));
        drop(command.result.send(if reply.is_error() {
            reply.into()
        } else {
            Finished::done(reply, wrote)
        }));
    }
}

/// Runs commands concurrently, except that a command waits for the earlier ones on its key.
async fn send_separately(coordinator: &Arc<Coordinator>, commands: Vec<BatchedCommand>) {
    let (mut running, mut keys) = (Vec::new(), Vec::new());
    for BatchedCommand {
        task, key, result, ..
    } in commands
    {
        if keys.contains(&key) {
            join_all(std::mem::take(&mut running)).await;
            keys.clear();
        }
        keys.push(key);
        running.push(async move {
            drop(result.send(coordinator.finish(coordinator.start(task)).await))
        });
    }
    join_all(running).await;
}

//! Simulated clients. Each sends commands sequentially to random nodes and records them with their replies.
//! [`workload`](super::workload) generates the commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::history::{Deed, History, Op, Outcome, SimKey};
use super::leases;
use super::plant::Plant;
use super::world::World;
use redynamo_base::id::{Db, Region};
use redynamo_base::rng::Rng;
use redynamo_causality::Dot;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::session::{ClientMode, Quorum, Session};
use redynamo_commands::core::spec::Handler;
use redynamo_commands::core::waiting::BlockTimeout;
use redynamo_commands::{self as commands, Call};
use redynamo_executor::Executor;
use redynamo_executor::blocking::waiting;
use redynamo_peer::env::Env;
use redynamo_peer::{CommandRequest, Request};
use redynamo_replication::routing::pipeline::{Pipeline, PipelineRoute};
use redynamo_replication::{CommandResult, Task};
use redynamo_resp::{Arguments, Reply};

/// How long a client waits for an answer.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct SimClient {
    pub(super) world: Arc<World>,
    pub(super) history: Arc<Mutex<History>>,
    pub(super) rng: Rng,
    pub(super) number: usize,
    pub(super) written: u64,
    /// For each key: the causal context and the values of the client's last read.
    pub(super) contexts: BTreeMap<SimKey, (Bytes, BTreeSet<Bytes>)>,
    /// For each lock key: the token with which the client holds, or may hold, the lock.
    pub(super) locks: BTreeMap<SimKey, Bytes>,
    /// For each stream: the entries that the client has received but not acknowledged, with their ids.
    pub(super) received: BTreeMap<SimKey, Vec<(Bytes, Bytes)>>,
    /// The quorum that the client's commands request.
    pub(super) quorum: Quorum,
    /// The region and dot of the client's last write.
    pub(super) wrote: Option<(Region, Dot)>,
}

/// The result of a command as the client sees it.
#[derive(Debug)]
pub struct ClientResult {
    pub outcome: Outcome,
    /// The reply, or `NilArray` if none arrived.
    pub reply: Reply,
    /// Identifies the last version that the command wrote.
    pub wrote: Option<(Region, Dot)>,
}

impl ClientResult {
    fn of(finished: Option<CommandResult>) -> ClientResult {
        let Some(CommandResult {
            reply,
            wrote,
            outcome,
        }) = finished
        else {
            return ClientResult::nothing(Outcome::Unknown);
        };
        check_agreement(outcome, &reply);
        let (outcome, wrote) = (outcome_of(&reply), wrote.last());
        ClientResult {
            outcome,
            reply,
            wrote,
        }
    }

    /// Creates a result without a reply. `NilArray` serves as the placeholder.
    fn nothing(outcome: Outcome) -> ClientResult {
        let (reply, wrote) = (Reply::NilArray, None);
        ClientResult {
            outcome,
            reply,
            wrote,
        }
    }
}

impl SimClient {
    pub(crate) fn new(
        world: &Arc<World>,
        history: &Arc<Mutex<History>>,
        number: usize,
    ) -> SimClient {
        SimClient {
            rng: world.fork(),
            world: world.clone(),
            history: history.clone(),
            number,
            written: 0,
            contexts: BTreeMap::new(),
            locks: BTreeMap::new(),
            received: BTreeMap::new(),
            quorum: Quorum::default(),
            wrote: None,
        }
    }

    /// Sends commands until `end`.
    pub(crate) async fn run_until(mut self, end: Instant) {
        while Instant::now() < end {
            self.step().await;
            let think = self
                .rng
                .below(self.world.config.think.as_millis() as u64 + 1);
            sleep(Duration::from_millis(think)).await;
        }
    }

    /// Sends a command and records it in the history. `deed` derives the command's effect from its reply.
    pub(super) async fn send(
        &mut self,
        db: Db,
        args: &[&[u8]],
        key: &SimKey,
        deed: impl FnOnce(&Reply) -> Deed,
    ) {
        let began = self.history.lock().moment();
        let received = self.ask(db, args).await;
        let deed = deed(&received.reply);
        self.note(key, began, deed, &received);
    }

    pub(super) fn note(&self, key: &SimKey, began: u64, deed: Deed, received: &ClientResult) {
        let mut history = self.history.lock();
        let ended = history.moment();
        let (outcome, wrote) = (received.outcome, received.wrote);
        history.note(
            key,
            Op {
                client: self.number,
                began,
                ended,
                deed,
                outcome,
                wrote,
            },
        );
    }

    /// Sets a key twice in one pipeline.
    pub(super) async fn set_twice(&mut self, key: &SimKey) {
        let (values, at) = ([self.value(), self.value()], self.some_node());
        let Some((node, env)) = self.world.node(at) else {
            return;
        };
        let [first, second] = values.clone().map(|value| {
            let args: Arguments = ["SET".into(), key.clone(), value].into_iter().collect();
            let spec = commands::resolve(&args).expect("SET exists");
            Task::new(spec, args, Db(0), self.quorum)
        });
        let (sender, received) = oneshot::channel();
        env.spawn(Box::pin(async move {
            let _ = sender.send(
                run_in_order(&node.executor, vec![first, second], ClientMode::Standalone).await,
            );
        }));
        let finished = timeout(TIMEOUT, received).await.ok().and_then(Result::ok);
        let mut results = finished.into_iter().flatten();
        for value in values {
            let finished = results.next();
            let began = self.history.lock().moment();
            self.note(key, began, Deed::Set(value), &ClientResult::of(finished));
        }
    }

    fn some_node(&mut self) -> usize {
        let first = self.rng.below(self.world.len() as u64) as usize;
        // A node that is down refuses the connection; clients go on to the next.
        let tried = (0..self.world.len()).map(|step| (first + step) % self.world.len());
        let mut tried = tried.filter(|at| !self.may_read_stale(*at)).peekable();
        let first = tried.peek().copied().unwrap_or(first);
        tried.find(|at| self.world.serves(*at)).unwrap_or(first)
    }

    /// Returns whether this client must avoid node `at`. With a read quorum of 1, a node that was removed while isolated serves
    /// stale reads, which is a documented limit. Only clients whose reads are checked for staleness avoid such a node.
    fn may_read_stale(&self, at: usize) -> bool {
        let config = &self.world.config;
        config.options.read_quorum == 1
            && config.reads_meet(self.number)
            && self.world.forsaken.lock().contains(&at)
    }

    pub(super) async fn ask(&mut self, db: Db, args: &[&[u8]]) -> ClientResult {
        let at = self.some_node();
        let received = ask_as(
            &self.world,
            at,
            Asking {
                db,
                quorum: self.quorum,
                wrote: self.wrote,
            },
            args,
        )
        .await;
        self.wrote = received.wrote.or(self.wrote);
        match &received.reply {
            Reply::Error(why) => self.history.lock().note_refusal(why),
            Reply::NilArray => self.history.lock().note_refusal(b"no answer"),
            _ => {}
        }
        let words = || {
            args.iter()
                .map(|arg| String::from_utf8_lossy(arg))
                .collect::<Vec<_>>()
        };
        let number = self.number;
        let now = self.world.net.now_ms();
        tracing::trace!(
            "{now} ms: client {number} at node {at}, {db:?}: {:?}: {received:?}",
            words()
        );
        if let ([b"SET", _, value, ..], Outcome::Unknown, Reply::Error(_)) =
            (args, received.outcome, &received.reply)
        {
            self.world.oracle.lock().sees_given_up(now, value);
        }
        if let ([b"SET", ..], Db(0), Some(true), Some((region, dot))) =
            (args, db, self.quorum.strict, received.wrote)
            && received.reply == Reply::ok()
            && let Err(why) = leases::holders_have(&self.world, region, dot)
        {
            self.world.oracle.lock().violate(why);
        }
        let mut event = format!("{} {:?} ", self.number, received.outcome).into_bytes();
        args.iter().for_each(|arg| event.extend_from_slice(arg));
        event.extend_from_slice(format!("{:?}", received.reply).as_bytes());
        self.world
            .oracle
            .lock()
            .trace(self.world.net.now_ms(), &event);
        received
    }

    pub(super) fn value(&mut self) -> Bytes {
        self.written += 1;
        let is_long = self.world.config.has_large_values() && !self.written.is_multiple_of(3);
        let digits = if is_long {
            self.written as usize * 17 % 90
        } else {
            0
        };
        format!("v{}.{:0digits$}", self.number, self.written).into()
    }
}

/// The state of a connection that affects its commands.
#[derive(Debug, Clone, Copy)]
pub struct Asking {
    pub db: Db,
    pub quorum: Quorum,
    /// The connection's last write.
    pub wrote: Option<(Region, Dot)>,
}

/// Sends a command to a node as a new connection.
pub async fn ask(world: &World, at: usize, db: Db, args: &[&[u8]]) -> ClientResult {
    ask_as(
        world,
        at,
        Asking {
            db,
            quorum: Quorum::default(),
            wrote: None,
        },
        args,
    )
    .await
}

/// Sends a command to node `at` with the connection state `asking`: database, quorum and last write.
pub async fn ask_as(world: &World, at: usize, mut asking: Asking, args: &[&[u8]]) -> ClientResult {
    if world.plant() == Some(Plant::StandInCountsAsOwner) {
        asking.quorum.strict = Some(false);
    }
    let Some((node, env)) = world.node(at) else {
        return ClientResult::nothing(Outcome::NotDone);
    };
    let args: Vec<Bytes> = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
    let (sender, received) = oneshot::channel();
    env.spawn(Box::pin(async move {
        // Ignore a send error: the client may have timed out and dropped the receiver.
        let _ = sender.send(execute(&node.executor, asking, args).await);
    }));
    ClientResult::of(timeout(TIMEOUT, received).await.ok().and_then(Result::ok))
}

/// Returns whether a request forwards clients' commands.
pub fn is_forwarding(request: &Request) -> bool {
    matches!(
        request,
        Request::Command(CommandRequest::Execute { .. } | CommandRequest::Batch { .. })
    )
}

/// Runs tasks in a pipeline, as a client connection does.
pub async fn run_in_order(
    router: &Arc<Executor>,
    tasks: Vec<Task>,
    mode: ClientMode,
) -> Vec<CommandResult> {
    let (mut pipeline, mut unqueued, mut results) =
        (Pipeline::default(), tasks.into_iter(), Vec::new());
    std::future::poll_fn(|context| {
        let route = PipelineRoute {
            router,
            view: &router.view().load(),
            mode,
            run_asking: None,
        };
        results.extend(
            unqueued
                .by_ref()
                .filter_map(|it| pipeline.queue_or_run_now(route, it)),
        );
        pipeline.poll(route, context)
    })
    .await;
    results.extend(std::iter::from_fn(|| pipeline.next_result()));
    let mut stored = Vec::new();
    for (finished, ticket) in results {
        stored.push(match ticket {
            Some(ticket) => router.await_commit(finished, ticket).await,
            None => finished,
        });
    }
    stored
}

/// Dispatches a command as the server does.
async fn execute(executor: &Arc<Executor>, asking: Asking, args: Vec<Bytes>) -> CommandResult {
    let Asking { db, quorum, wrote } = asking;
    let spec = match commands::resolve(&args) {
        Ok(spec) => spec,
        Err(error) => return error.into_reply().into(),
    };
    let call = Call { spec, args: &args };
    match spec.run {
        Handler::Prefix(run) => match run(&call) {
            Ok((own, at)) => {
                let quorum = own.or(quorum);
                Box::pin(execute(
                    executor,
                    Asking { quorum, ..asking },
                    args[at..].to_vec(),
                ))
                .await
            }
            Err(error) => error.into_reply().into(),
        },
        Handler::Cluster(run) => match run(
            &call,
            &Session {
                db,
                ..Session::default()
            },
        ) {
            Ok(asked) => {
                let task = Task::new(spec, args.iter().cloned().collect(), db, quorum);
                let mode = ClientMode::Standalone;
                let started = executor.start_cluster_call(mode, asked, task, wrote.into());
                executor.await_finished(started).await
            }
            Err(error) => error.into_reply().into(),
        },
        _ => {
            let timeout = spec
                .waits
                .and_then(|waits| (waits.timeout)(&call).ok().flatten());
            let task = Task::new(spec, args.iter().cloned().collect(), db, quorum);
            let finished = executor.run(task.clone()).await;
            match timeout {
                Some(BlockTimeout::For(time)) if waiting::found_no_data(&finished.reply) => {
                    let task = waiting::task_for_retry(task, finished.reply);
                    let executor = executor.clone();
                    let waited =
                        waiting::run_blocking_command(move || executor.clone(), task, sleep(time))
                            .await;
                    waited.unwrap_or_else(|()| Reply::NilArray.into())
                }
                _ => finished,
            }
        }
    }
}

/// Asserts that a command's outcome matches the outcome that its reply text implies. Clients use the text to
/// decide whether to retry, while nodes use the outcome. A script could return any error text, but the simulated clients
/// run none.
fn check_agreement(field: CommandOutcome, reply: &Reply) {
    // Treat success, rejection and out-of-memory as one outcome: a command may succeed and then lack the memory for its reply.
    let steering = |outcome| match outcome {
        CommandOutcome::Done | CommandOutcome::NotDone(Obstacle::Rejected | Obstacle::NoMemory) => {
            None
        }
        other => Some(other),
    };
    assert_eq!(
        steering(field),
        steering(outcome_implied_by(reply)),
        "{reply:?}"
    );
}

fn outcome_of(reply: &Reply) -> Outcome {
    match reply {
        Reply::Error(text) if text.starts_with(b"UNKNOWN") => Outcome::Unknown,
        Reply::Error(_) => Outcome::NotDone,
        _ => Outcome::Done,
    }
}

fn outcome_implied_by(reply: &Reply) -> CommandOutcome {
    let Reply::Error(text) = reply else {
        return CommandOutcome::Done;
    };
    let text = String::from_utf8_lossy(text);
    let failures = CommandOutcome::ALL
        .into_iter()
        .filter(|it| *it != CommandOutcome::Done);
    // If several error templates match, choose the most specific: the one whose `{}` covers the least text.
    failures
        .filter_map(|it| Some((it, it.wording().detail_of(&text)?.len())))
        .min_by_key(|(_, detail)| *detail)
        .map_or(
            CommandOutcome::NotDone(Obstacle::Rejected),
            |(outcome, _)| outcome,
        )
}

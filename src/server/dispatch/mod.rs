//! Dispatches a request: looks up its command, checks permissions, and passes commands on keys to the coordinator.
//!
//! [`Server`] holds the state of the folders below, and the files here combine them. Operators' commands go to [`Admin`].

mod access;
mod admin;
mod all_clients;
mod backup;
pub mod facts;
mod host;
mod node_server;
pub(crate) mod questions;
pub(crate) mod readiness;
pub(crate) mod recording;
pub(crate) mod scripts;
mod search_basis;
mod site_link;
mod starting;
pub(crate) mod tracking;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

pub use self::admin::Admin;
pub use self::node_server::{DiskSpace, Server};
use crate::observe::monitor;
use crate::shared::SharedChange;
use redynamo_base::id::Db;
use redynamo_base::memory::{HEADROOM, NoHeadroom};
use redynamo_commands::core::errors::{NO_AUTH, miscounted, wrong_arity};
use redynamo_commands::core::handling::{InMulti, Mark};
use redynamo_commands::core::host::{Host, Pause, PauseScope};
use redynamo_commands::core::requests::SearchCommand;
use redynamo_commands::core::session::{ClientMode, Quorum};
use redynamo_commands::core::spec::{ClusterCall, Flags, Handler};
use redynamo_commands::node::debug;
use redynamo_commands::transactions::{WatchedKey, aborted};
use redynamo_commands::{Answer, Call, CommandError, Prefixed, Session, Spec, find};
use redynamo_executor::Executor;
use redynamo_node::Node;
use redynamo_replica::INDEXED_DB;
use redynamo_replication::shared::trace::{Trace, await_result_and_trace_events, events_to_reply};
use redynamo_replication::{CommandResult, ConnectionWrites, StartedCommand, Task};
use redynamo_resp::{Arguments, Reply};

impl Server {
    /// Looks up the command or subcommand without checking its arity. Renamed commands get their
    /// original names back in `args`.
    pub fn lookup(&self, args: &mut Arguments) -> Result<&'static Spec, CommandError> {
        match &self.renames {
            None => redynamo_commands::lookup(args),
            Some(renames) => renames.lookup(args),
        }
    }

    /// Checks arity and permissions, and starts a request. `called` is the result of the command lookup. Also returns the
    /// command's declaration, unless the request was refused.
    pub fn start(
        self: &Arc<Self>,
        node: &Arc<Node>,
        session: &mut Session,
        called: Result<&'static Spec, CommandError>,
        args: Arguments,
        wrote: &ConnectionWrites,
    ) -> (StartedCommand, Option<&'static Spec>) {
        let spec = match called {
            Ok(spec) if spec.allows(args.len()) => spec,
            Ok(spec) => {
                self.stats.rejected(spec);
                let mut error = miscounted(spec, &args);
                if spec.in_multi == InMulti::Executes {
                    error = aborted(error);
                }
                return (uncallable(session, error), None);
            }
            Err(error) => {
                self.stats.here().unknown_commands.add(1);
                // Redis treats `DEBUG` as one command, so a permission error takes precedence over an unknown subcommand.
                let whole = args
                    .first()
                    .and_then(|name| find(name))
                    .filter(|spec| spec.internal);
                let denied = whole.and_then(|spec| {
                    self.admits(session, &Call { spec, args: &args }, session.db)
                        .err()
                });
                let error = denied.unwrap_or(error);
                return (uncallable(session, error), None);
            }
        };
        if let Err(error) = self.admits(session, &Call { spec, args: &args }, session.db) {
            self.stats.rejected(spec);
            return (done(error.into_reply()), None);
        }
        let started = self.start_admitted(node, session, spec, args, session.quorum, wrote);
        (started, Some(spec))
    }

    /// Checks the permissions for a command or script that goes to a pipeline, and tracks its keys.
    #[inline]
    pub(crate) fn admit_for_pipeline(
        &self,
        node: &Arc<Node>,
        session: &mut Session,
        call: &Call,
    ) -> Result<(), CommandError> {
        self.admits(session, call, session.db)
            .inspect_err(|_| self.stats.rejected(call.spec))?;
        if session.tracking.is_some() {
            self.track(node, session, call, session.quorum);
        }
        Ok(())
    }

    pub(crate) fn start_admitted(
        self: &Arc<Self>,
        node: &Arc<Node>,
        session: &mut Session,
        spec: &'static Spec,
        args: Arguments,
        quorum: Quorum,
        wrote: &ConnectionWrites,
    ) -> StartedCommand {
        let call = Call { spec, args: &args };
        if let Err(error) = debug::admits(spec, session, &**self) {
            return done(error.into_reply());
        }
        if session.tracking.is_some() {
            self.track(node, session, &call, quorum);
        }
        let event = recording::client_event(session, &call, session.db);
        let started = match spec.run {
            Handler::Read(_) | Handler::Write(_) => {
                return node.executor.start(task_of(session, spec, args, quorum));
            }
            _ if spec.has(Mark::CoversAllClients) => {
                all_clients::start(self, node, session, spec, args)
            }
            Handler::Session(run) => {
                self.start_local(spec, session, |session| run(&call, session, &**self))
            }
            Handler::Node(run) => {
                self.start_local(spec, session, |session| run(&call, session, &**self))
            }
            Handler::Cluster(run) => match run(&call, session) {
                Ok(ClusterCall::Watch(_)) if HEADROOM.is_exhausted() => done(NoHeadroom.into()),
                Ok(ClusterCall::Watch(keys)) => start_watch(node, session, keys),
                Ok(ClusterCall::Sleep { ms }) => self.start_sleep(ms),
                Ok(ClusterCall::SetReaping(enabled)) => {
                    node.chores.set_active_expiry(enabled);
                    done(Reply::ok())
                }
                Ok(ClusterCall::Save) => self
                    .start_save(session.mode)
                    .map_or_else(|error| done(error.into_reply()), StartedCommand::Later),
                Ok(ClusterCall::Ready) => self.admin.start_ready(self),
                Ok(ClusterCall::Status) => self.admin.start_status(self),
                Ok(ClusterCall::Inspect(asked)) => {
                    self.admin.start_inspection(self, session, asked)
                }
                Ok(ClusterCall::Link(order)) => site_link::start_link_order(node, *order),
                Ok(ClusterCall::Migrate(migration)) => self.migrator.start_migrate(
                    &node.executor,
                    Task::new(spec, args, session.db, quorum),
                    *migration,
                ),
                Ok(ClusterCall::Search(command)) => {
                    start_search(node, session, command, task_of(session, spec, args, quorum))
                }
                Ok(asked) => {
                    let drops_indexes =
                        matches!(asked, ClusterCall::Flush(None | Some(INDEXED_DB)));
                    let task = task_of(session, spec, args, quorum);
                    let started =
                        node.executor
                            .start_cluster_call(session.mode, asked, task, wrote.clone());
                    if drops_indexes {
                        then_drop_indexes(node, started)
                    } else {
                        started
                    }
                }
                Err(error) => done(error.into_reply()),
            },
            Handler::Prefix(options) => match Prefixed::parse(&call, options) {
                Ok(prefixed) => self.start_prefixed(node, session, prefixed, wrote),
                Err(error) => done(error.into_reply()),
            },
            Handler::Script(run) => match run(&call) {
                Ok(called) => self.start_script(node, session, called, args, quorum),
                Err(error) => done(error.into_reply()),
            },
            Handler::Container => done(wrong_arity(&spec.full_name()).into_reply()),
        };
        match event {
            Some(event) => recording::then_record(node, event, started),
            None => started,
        }
    }

    /// Reports a client's command in database `db` to the monitors.
    pub(crate) fn show(&self, session: &Session, db: Db, spec: &'static Spec, args: &[Bytes]) {
        // Do not check the `SKIP_MONITOR` flag. Only script commands have it, and Redis shows those to `MONITOR` clients despite
        // the flag.
        if self.pubsub.is_monitored() && !spec.flags.has(Flags::ADMIN) {
            let line = monitor::line_of_client(session, db, spec, args);
            self.node().executor.publisher().send_to_monitors(&[line]);
        }
    }

    /// Runs a connection or node command. The reply is delayed for a change of cluster-wide state, and for a throttled login.
    fn start_local(
        self: &Arc<Self>,
        spec: &Spec,
        session: &mut Session,
        run: impl FnOnce(&mut Session) -> Answer,
    ) -> StartedCommand {
        let generation = self.accounts.users().generation();
        let listened = (session.subscribed, session.monitors);
        let settings = spec
            .has(Mark::ChangesSettings)
            .then(|| self.cluster_settings.snapshot());
        let tracked = session.tracking.as_ref().map(|it| it.options.clone());
        let (was_unshared, is_shared) = (session.has_unshared_subscriptions, !session.is_sentinel);
        let reply = run(session).unwrap_or_else(CommandError::into_reply);
        session.has_unshared_subscriptions =
            was_unshared || is_shared && listened != (session.subscribed, session.monitors);
        match (tracked, &session.tracking) {
            (None, None) => {}
            (Some(before), Some(now)) if Arc::ptr_eq(&before, &now.options) => {}
            (Some(_), None) => self.stop_tracking(session),
            (before, Some(now)) => {
                return self.start_tracking(session, &now.options, before.is_none(), reply);
            }
        }
        let pauses = spec.has(Mark::Pauses) || spec.has(Mark::Unpauses);
        let change = if settings.is_some_and(|before| before != self.cluster_settings.snapshot()) {
            Some(SharedChange::Settings)
        } else if pauses && session.mode == ClientMode::Standalone && !reply.is_error() {
            Some(SharedChange::Pause)
        } else {
            None
        };
        if spec.flags.has(Flags::ADMIN) && generation != self.accounts.users().generation() {
            self.accounts.enforce(Some(session.id));
            self.refresh(session);
            let (server, node) = (self.clone(), self.node());
            let spread = self.accounts.after_spreading(reply);
            return StartedCommand::Later(Box::pin(async move {
                if let Some(change) = change {
                    server.shared.share(change).await;
                }
                node.executor.await_finished(spread).await
            }));
        }
        if let Some(change) = change {
            return self.shared.after_sharing(change, reply);
        }
        match std::mem::take(&mut session.delay) {
            Duration::ZERO => done(reply),
            delay => StartedCommand::Later(Box::pin(async move {
                sleep(delay).await;
                reply.into()
            })),
        }
    }

    /// `DEBUG SLEEP`: pauses all clients, then replies. An earlier pause resumes afterwards.
    fn start_sleep(self: &Arc<Self>, ms: u64) -> StartedCommand {
        let asleep = Pause {
            until_ms: self.now_ms().saturating_add(ms),
            holds: PauseScope::All,
        };
        let (before, this) = (self.pause.replace(Some(asleep)), self.clone());
        StartedCommand::Later(Box::pin(async move {
            sleep(Duration::from_millis(ms)).await;
            this.pause.replace(before);
            Reply::ok().into()
        }))
    }

    /// Starts the command that follows a prefix such as `DYNAMO.WITH`, using the prefix's quorum.
    fn start_prefixed(
        self: &Arc<Self>,
        node: &Arc<Node>,
        session: &mut Session,
        prefixed: Prefixed,
        wrote: &ConnectionWrites,
    ) -> StartedCommand {
        let spec = prefixed.inner.spec;
        let args: Arguments = prefixed.inner.args.iter().cloned().collect();
        let quorum = prefixed.quorum.or(session.quorum);
        if !quorum.trace {
            return self.start_admitted(node, session, spec, args, quorum, wrote);
        }
        let trace = Trace::current_or_new();
        let executor = node.executor.clone();
        let (started, ()) = trace.start_command_in_trace(|| {
            let started = self.start_admitted(node, session, spec, args, quorum, wrote);
            (started, ())
        });
        StartedCommand::Later(Box::pin(async move {
            explain(&executor, &trace, started).await
        }))
    }
}

#[inline]
pub(crate) fn task_of(
    session: &Session,
    spec: &'static Spec,
    args: Arguments,
    quorum: Quorum,
) -> Task {
    Task {
        requester: session.requester.clone(),
        ..Task::new(spec, args, session.db, quorum)
    }
}

/// A command's reply together with its trace.
async fn explain(
    executor: &Arc<Executor>,
    trace: &Trace,
    started: StartedCommand,
) -> CommandResult {
    let (finished, steps) = await_result_and_trace_events(executor, trace, started).await;
    let took_us = i64::try_from(trace.age().as_micros()).unwrap_or(i64::MAX);
    // The confirmations of a `SUBSCRIBE` must count as one value of the map.
    let traced = match finished.reply {
        Reply::Several(replies) if replies.len() != 1 => Reply::Array(replies),
        reply => reply,
    };
    let reply = Reply::map([
        ("reply", traced),
        ("took-us", Reply::Int(took_us)),
        ("steps", events_to_reply(steps)),
    ]);
    CommandResult { reply, ..finished }
}

fn start_search(
    node: &Node,
    session: &Session,
    command: SearchCommand,
    task: Task,
) -> StartedCommand {
    let (executor, session) = (
        node.executor.clone(),
        session.restricted().map(|_| session.clone()),
    );
    StartedCommand::Later(node.executor.spawn_detached(async move {
        executor
            .searcher()
            .run(
                command,
                &task,
                session.as_ref().and_then(Session::restricted),
            )
            .await
    }))
}

/// Lets a flush drop the search indexes too.
fn then_drop_indexes(node: &Node, flush: StartedCommand) -> StartedCommand {
    let executor = node.executor.clone();
    StartedCommand::Later(node.executor.spawn_detached(async move {
        let flushed = executor.await_finished(flush).await;
        executor.searcher().drop_indexes_after(flushed).await
    }))
}

/// `WATCH`: reads the state of the keys, and stores it in the session.
fn start_watch(node: &Arc<Node>, session: &mut Session, keys: Vec<Bytes>) -> StartedCommand {
    let (executor, db, quorum) = (node.executor.clone(), session.db, session.quorum);
    let watched = session.watched.get_or_insert_default().clone();
    StartedCommand::Later(Box::pin(async move {
        let in_db = |known: &WatchedKey| (known.db == db).then(|| known.key.clone());
        let known: HashSet<Bytes> = watched.lock().iter().filter_map(in_db).collect();
        let keys: Vec<Bytes> = keys.into_iter().filter(|it| !known.contains(it)).collect();
        match executor
            .fetch_watched_key_fingerprints(db, quorum, &keys)
            .await
        {
            Ok(seen) => {
                watched.lock().extend(seen);
                Reply::ok().into()
            }
            Err(failed) => failed,
        }
    }))
}

/// Rejects an unknown command or a wrong argument count. As in Redis, an unauthenticated client gets `NOAUTH` instead.
fn uncallable(session: &Session, error: CommandError) -> StartedCommand {
    if session.authenticated {
        done(error.into_reply())
    } else {
        done(Reply::error(NO_AUTH))
    }
}

fn done(reply: Reply) -> StartedCommand {
    StartedCommand::Done(CommandResult::from_reply(reply))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{run, server, server_and_store};
    use redynamo_base::metrics::EXPIRED_KEYS;

    /// No background expiry runs in this test, so only the write can detect the expired key.
    #[test]
    fn any_write_to_an_expired_key_increments_expired_keys() {
        let server = server();
        for write in [
            "SET k w",
            "SET k w NX",
            "SETNX k w",
            "GETSET k w",
            "MSET k w",
            "SETEX k 9 w",
            "APPEND k w",
            "SETRANGE k 1 w",
            "INCR k",
            "INCRBYFLOAT k 1",
            "SETBIT k 1 1",
            "BITFIELD k SET u8 0 1",
            "PFADD k a",
            "HSET k f v",
            "HINCRBY k f 1",
            "SADD k a",
            "ZADD k 1 a",
            "RPUSH k a",
            "XADD k 1-1 f v",
            "GEOADD k 1 1 a",
        ] {
            run(&server, "DEL k");
            run(&server, "SADD k old");
            run(&server, "PEXPIRE k 1");
            std::thread::sleep(Duration::from_millis(3));
            let before = EXPIRED_KEYS.get();
            let reply = run(&server, write);
            assert!(
                !reply.is_error() && EXPIRED_KEYS.get() > before,
                "{write}: {reply:?}"
            );
        }
    }

    #[test]
    fn debug_sleep_pauses_all_clients() {
        let server = server_and_store("enable-debug-command yes").0;
        let mut args: Arguments = ["DEBUG", "SLEEP", "100"]
            .into_iter()
            .map(Bytes::from)
            .collect();
        let mut session = Session::new(1, "127.0.0.1:5".into(), String::new(), true);
        let (called, before) = (server.lookup(&mut args), server.now_ms());
        let (started, _) = server.start(
            &server.node(),
            &mut session,
            called,
            args,
            &Default::default(),
        );
        assert!(
            matches!(started, StartedCommand::Later(_)),
            "it is answered when that is over"
        );
        let pause = server.pause.latest().expect("others wait");
        assert!(pause.until_ms >= before + 100_000, "{pause:?}");
        for name in ["PING", "GET", "CLIENT"] {
            assert!(
                pause.holds(redynamo_commands::find(name.as_bytes()).unwrap()),
                "{name}"
            );
        }
    }
}

//! Handles a connection that waits in a blocking command such as `BLPOP`. Earlier replies are still sent. Input is still read, so
//! that a disconnect is noticed, but later commands run only after the blocking one ends.

use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot, watch};
use tokio::time::sleep;

use super::{Connection, End, Running};
use crate::clients::Unblock;
use crate::dispatch::Server;
use crate::observe::slow::HeldArguments;
use redynamo_commands::acl::CallSite;
use redynamo_commands::core::spec::Flags;
use redynamo_commands::core::waiting::BlockTimeout;
use redynamo_commands::{Call, Prefixed, Session, Spec};
use redynamo_executor::access::AccessControl;
use redynamo_executor::blocking::waiting;
use redynamo_executor::tracking::InvalidationDelay;
use redynamo_replication::{CommandResult, Task};
use redynamo_resp::{Arguments, Reply};
use redynamo_tls::Stream;

/// The answer to a client that CLIENT UNBLOCK woke with an error.
const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// The state that a connection needs to wait in a blocking command such as `BLPOP`.
pub(super) struct Waiting {
    /// The outermost command of the request, which may be a wrapper such as `DYNAMO.WITH`.
    spec: &'static Spec,
    task: Task,
    timeout: BlockTimeout,
    /// The arguments for the slow log, which records the command when it completes.
    held: Option<HeldArguments>,
}

impl Waiting {
    /// Prepares the command for blocking after its first attempt has found no data.
    pub(super) fn after(self, found: Reply, held: Option<HeldArguments>) -> Waiting {
        Waiting {
            task: waiting::task_for_retry(self.task, found),
            held,
            ..self
        }
    }
}

impl Connection {
    /// Blocks until the command gets data, times out or is unblocked, then buffers its reply.
    pub(super) async fn wait(&mut self, waiting: Waiting, stream: &mut Stream) -> Result<(), End> {
        let Waiting {
            spec,
            task,
            timeout,
            held,
        } = waiting;
        let wrapped = Some(task.spec).filter(|it| !std::ptr::eq(*it, spec));
        let metered = self.server.key_costs.begin([task.as_call()]);
        let ((wake, unblocked), (_until_ended, ended)) = (oneshot::channel(), watch::channel(()));
        self.client.state.lock().unblock = Some(Unblock { wake, ended });
        self.server.clients.note_change();
        let server = self.server.clone();
        let table = &server.tracking;
        let mut tracked = Vec::new();
        if let Some(tracking) = &self.session.tracking {
            let may_cache = tracking.remembers() || !tracking.options.prefixes.is_empty();
            let reads = task.spec.flags.has(Flags::READONLY);
            table.delay_invalidations(self.session.id, InvalidationDelay::OwnChanges);
            tracked.extend(
                task.as_call()
                    .keys()
                    .filter(|_| reads && may_cache)
                    .cloned(),
            );
        }
        let forbidden = forbidden(&server, self.session.clone(), task.clone());
        let stop = Notify::new();
        let ended = async {
            Some(tokio::select! {
                biased;
                () = stop.notified() => return None,
                error = forbidden => (Reply::error(error), None),
                Ok(with_error) = unblocked => (if with_error { Reply::error(UNBLOCKED) } else { Reply::NilArray }, Some(spec)),
                () = timeout_elapsed(timeout) => (Reply::NilArray, Some(spec)),
            })
        };
        let owner = server.clone();
        let executor = move || owner.node().executor.clone();
        let mut waited = pin!(waiting::run_blocking_command(executor, task, ended));
        let inbox = self.server.pubsub.inbox(self.session.id);
        let waited = loop {
            tokio::select! {
                biased;
                waited = &mut waited => break waited,
                read = self.read(stream) => {
                    read?;
                    if self.must_end() {
                        // Data may be on its way to the client, so the command cannot simply be dropped.
                        stop.notify_one();
                        break waited.await;
                    }
                    if let Some(inbox) = &inbox {
                        self.write_pushes(stream, inbox).await?;
                    }
                    self.encode_invalidations();
                    if self.replies.encoded_bytes() > 0 {
                        self.write(stream).await?;
                    }
                }
                () = async { if let Some(inbox) = &inbox { inbox.rung().await } }, if inbox.is_some() => {
                    if let Some(inbox) = &inbox {
                        self.write_pushes(stream, inbox).await?;
                    }
                }
            }
        };
        self.client.state.lock().unblock = None;
        table.track_keys_after_read(self.session.id, &tracked);
        let (finished, ran) = match waited {
            Ok(finished) => (finished, Some(spec)),
            Err(Some((reply, ran))) => (CommandResult::from_reply(reply), ran),
            Err(None) => return Err(End::AfterReply),
        };
        // Time spent blocked does not count as execution time.
        let began = Instant::now();
        let running = Running {
            held,
            metered,
            wrapped,
            ..Running::unwatched(ran, began)
        };
        self.complete(finished, running, began);
        Ok(())
    }
}

/// Returns the state needed to block on this command, or `None` if it does not block.
pub(super) fn may_wait(
    session: &Session,
    spec: Option<&'static Spec>,
    args: &Arguments,
) -> Option<Waiting> {
    let spec = spec?;
    let call = Call { spec, args };
    let (inner, quorum) = match Prefixed::of(&call) {
        Some(prefixed) => (prefixed.inner, prefixed.quorum.or(session.quorum)),
        None => (call, session.quorum),
    };
    let waits = inner
        .spec
        .waits
        .filter(|_| inner.spec.allows(inner.args.len()))?;
    let timeout = (waits.timeout)(&inner).ok()??;
    let args = inner.args.iter().cloned().collect();
    Some(Waiting {
        spec,
        task: Task::new(inner.spec, args, session.db, quorum),
        timeout,
        held: None,
    })
}

async fn timeout_elapsed(timeout: BlockTimeout) {
    /// A timeout that is endless in practice, and still fits a timer.
    const LONGEST: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
    match timeout {
        BlockTimeout::Endless => std::future::pending().await,
        BlockTimeout::For(time) => sleep(time.min(LONGEST)).await,
    }
}

/// Resolves to an error message when the ACL user loses permission for the blocked command.
async fn forbidden(server: &Server, mut session: Session, task: Task) -> String {
    let denial = server.revoked(&mut session, &task.as_call(), task.db).await;
    server.stats.rejected(task.spec);
    let command = task.spec.full_name();
    server.log_and_describe_denial(&session, &command, &denial, CallSite::TopLevel)
}

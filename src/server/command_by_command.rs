//! The fallback for a script that cannot run atomically. [`key_by_key`](crate::replication::key_by_key) lists the cases.
//!
//! The script runs on its client's node, and each of its commands as if the client had sent it. It is neither isolated nor
//! atomic: an error or a crash leaves what it has written so far.
//!
//! The script blocks its thread while a command waits. Lua 5.1 cannot yield across `pcall`, and replaying the script after each
//! wait would take quadratic time.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

use super::scripts::Calling;
use crate::commands::acl::CallSite;
use crate::commands::core::spec::Flags;
use crate::commands::script_host::verify::{may_call, unwaited, verify};
use crate::commands::{Call, Session, Spec};
use crate::lua::{Called, ScriptHost};
use crate::replication::access::Access;
use crate::replication::pubsub::publish::Audience;
use crate::replication::scripts::running::Running;
use crate::replication::{Finished, Started, Wrote};
use crate::resp::{Arguments, Reply};
use crate::storage::Ticket;

/// The maximum number of scripts that wait for other nodes at once. Each occupies a thread.
const WAITING: usize = 12;

/// State shared by the scripts that run non-atomically, command by command.
pub(crate) struct FallbackScripts {
    places: Semaphore,
    warned: AtomicBool,
}

impl Default for FallbackScripts {
    fn default() -> Self {
        FallbackScripts {
            places: Semaphore::new(WAITING),
            warned: AtomicBool::new(false),
        }
    }
}

impl Calling {
    /// Runs the script on this node, with each command executed separately.
    pub(super) fn start_command_by_command(self, session: Session) -> Started {
        if self.node.coordinator.view().load().is_alone() {
            return self.run_command_by_command(session);
        }
        if !self
            .server
            .fallback_scripts
            .warned
            .swap(true, Ordering::Relaxed)
        {
            tracing::info!(
                "script {} runs command by command and is not atomic: it calls a command that cannot be part of an atomic \
                 transaction, such as KEYS, or the cluster cannot run such transactions now.",
                String::from_utf8_lossy(&self.found.program.sha)
            );
        }
        Started::Later(Box::pin(async move {
            let _place = self.server.fallback_scripts.places.acquire().await;
            let started = self.run_command_by_command(session);
            self.node.coordinator.finish(started).await
        }))
    }

    fn run_command_by_command(&self, session: Session) -> Started {
        let run = self.begin();
        let mut host = FallbackHost {
            calling: self,
            running: &run.0,
            session: Session {
                multi: None,
                watched: None,
                requester: None,
                ..session
            },
            ticket: None,
            wrote: Wrote::default(),
        };
        let reply = self.run_with(&mut host, run.0.clone());
        let finished = Finished::done(reply, host.wrote);
        match host.ticket {
            Some(ticket) => Started::Committed(finished, ticket),
            None => Started::Done(finished),
        }
    }
}

/// Runs each command as if the client had sent it.
struct FallbackHost<'a> {
    calling: &'a Calling,
    running: &'a Running,
    session: Session,
    ticket: Option<Ticket>,
    wrote: Wrote,
}

impl FallbackHost<'_> {
    fn perform(&mut self, spec: &'static Spec, args: Arguments) -> Finished {
        let Calling {
            server,
            node,
            quorum,
            ..
        } = self.calling;
        match server.start_admitted(node, &mut self.session, spec, args, *quorum, &None.into()) {
            Started::Done(finished) => finished,
            Started::Committed(finished, ticket) => {
                self.ticket = self.ticket.max(Some(ticket));
                finished
            }
            // `block_in_place` moves this thread's other tasks to another worker.
            Started::Later(later) => block_in_place(|| {
                Handle::current().block_on(async { later.await.gathered().await })
            }),
        }
    }
}

impl ScriptHost for FallbackHost<'_> {
    fn call(&mut self, args: Arguments) -> Called {
        let spec = match verify(&args, self.calling.read_only()) {
            Ok(spec) => spec,
            Err(refused) => return Called::Answered(refused),
        };
        let (server, call) = (&self.calling.server, Call { spec, args: &args });
        if let Err(denial) = self.session.may(&call, self.session.db) {
            let command = String::from_utf8_lossy(self.calling.command()).to_lowercase();
            let refused = server.deny(&self.session, &command, &denial, CallSite::Script);
            return Called::Answered(Reply::error(refused));
        }
        if let Some(reply) = unwaited(spec) {
            return Called::Answered(reply);
        }
        if spec.flags.has(Flags::WRITE) {
            self.running.note_write();
        }
        if let Some(line) = server.pubsub.line_of_script(self.session.db, &call) {
            self.calling.node.coordinator.publisher().show(&[line]);
        }
        let finished = self.perform(spec, args);
        self.wrote.append(&finished.wrote);
        Called::Answered(finished.reply.into_whole())
    }

    fn may_call(&mut self, args: &Arguments) -> Option<bool> {
        may_call(Some(&self.session), args, self.session.db)
    }
}

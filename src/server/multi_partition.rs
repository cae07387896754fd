//! Multi-partition scripts.
//!
//! A script that no single draft suffices for runs on its client's node. Its commands run
//! separately, like those of a multi-partition transaction: in order and each exact, but neither
//! isolated nor atomic as a whole.
//!
//! Half of such a script is worse than none. So its writes are idempotent ([`crate::replication::write::idempotency`]), it waits for replicas
//! once it has written, and another node finishes it if this one ends ([`crate::replication::scripts::failover`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

use super::Server;
use super::scripts::Calling;
use crate::base::id::Db;
use crate::commands::acl::CallSite;
use crate::commands::core::session::Quorum;
use crate::commands::core::spec::{Flags, Handler};
use crate::commands::script_host::verify::{may_call, unwaited, verify};
use crate::commands::{Call, Session, Spec, resolve};
use crate::lua::{Called, ScriptHost};
use crate::node::Node;
use crate::peer::{FailoverLog, IdempotencyId};
use crate::replication::access::Access;
use crate::replication::pubsub::publish::Audience;
use crate::replication::scripts::failover::FailoverHandle;
use crate::replication::scripts::running::Running;
use crate::replication::write::idempotency::TIMEOUTS;
use crate::replication::{Finished, Started, Task, Wrote};
use crate::resp::{Arguments, Reply};
use crate::storage::Ticket;

/// Scripts that may wait for other nodes at once: each keeps a thread.
const WAITING: usize = 12;
/// How often a script that has written tries again what found too few replicas.
const PAUSE: Duration = Duration::from_millis(20);
/// How often to look for scripts that ended in the middle.
const LOOK: Duration = Duration::from_millis(100);
/// Most bytes of replies that a standby keeps of a script: one that needs more has none.
const MOST_TOLD: usize = 4 << 20;

/// What scripts of several regions share.
pub struct MultiPartitionScripts {
    places: Semaphore,
    warned: AtomicBool,
}

impl Default for MultiPartitionScripts {
    fn default() -> Self {
        MultiPartitionScripts {
            places: Semaphore::new(WAITING),
            warned: AtomicBool::new(false),
        }
    }
}

/// What is known of a script that another node began.
struct Begun {
    /// See [`FailoverLog::number`].
    number: u64,
    /// What its commands were answered.
    replies: VecDeque<Reply>,
}

impl Calling {
    /// Runs it here, each command by itself.
    pub(super) fn start_multi_partition(self, session: Session) -> Started {
        if self.node.coordinator.view.load().is_alone() {
            let (finished, ticket) = self.run_multi_partition(session, None);
            return match ticket {
                Some(ticket) => Started::Committed(finished, ticket),
                None => Started::Done(finished),
            };
        }
        if !self
            .server
            .multi_partition
            .warned
            .swap(true, Ordering::Relaxed)
        {
            tracing::info!(
                "script {} runs command by command and is not atomic: it calls a command that cannot be part of a step, such as \
                 KEYS, or the cluster cannot take steps now.",
                String::from_utf8_lossy(&self.found.program.sha)
            );
        }
        Started::Later(Box::pin(self.run_among_others(session, None)))
    }

    async fn run_among_others(self, session: Session, begun: Option<Begun>) -> Finished {
        let server = self.server.clone();
        let _place = server.multi_partition.places.acquire().await;
        let node = self.node.clone();
        match self.run_multi_partition(session, begun) {
            (finished, Some(ticket)) => node.coordinator.committed(finished, ticket).await,
            (finished, None) => finished,
        }
    }

    fn run_multi_partition(
        self,
        session: Session,
        begun: Option<Begun>,
    ) -> (Finished, Option<Ticket>) {
        let session = Session {
            multi: None,
            watched: None,
            ..session
        };
        let run = self.begin();
        let coordinator = &self.node.coordinator;
        let has_none = begun.is_some() || coordinator.view.load().is_alone();
        let standby = if has_none {
            Standby::None
        } else {
            Standby::Unasked(session.db)
        };
        let mut host = MultiPartitionRun {
            calling: &self,
            running: &run.0,
            session,
            ticket: None,
            wrote: Wrote::default(),
            number: begun
                .as_ref()
                .map_or_else(|| coordinator.env.random(), |begun| begun.number),
            doubtful: begun.is_some(),
            last: Instant::now(),
            replies: begun.map(|begun| begun.replies).unwrap_or_default(),
            standby,
            untold: BytesMut::new(),
            told: 0,
        };
        let reply = self.run_with(&mut host, run.0.clone());
        let (ticket, wrote) = (host.ticket, std::mem::take(&mut host.wrote));
        (Finished::done(reply, wrote), ticket)
    }

    /// What another node needs to run it.
    fn failover_log(&self, number: u64, db: Db, session: &Session) -> FailoverLog {
        let mut args = self.args.to_vec();
        if self.found.function.is_none() {
            // Its text may be known here only.
            args.splice(
                ..2,
                [Bytes::from_static(b"EVAL"), self.found.program.text.clone()],
            );
        }
        FailoverLog {
            number,
            db,
            quorum: self.quorum,
            args,
            caller: session.caller(self.command()),
        }
    }
}

impl Server {
    /// Finishes scripts of other nodes that ended in the middle of them, for as long as this one runs.
    pub async fn finish_orphans(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LOOK).await;
            let node = self.node();
            for (failover_log, replies) in node.coordinator.failover_logs.take_orphans().await {
                tracing::info!("a node ended in the middle of a script: it is finished here");
                tokio::spawn(self.clone().finish(node.clone(), failover_log, replies));
            }
        }
    }

    async fn finish(
        self: Arc<Self>,
        node: Arc<Node>,
        failover_log: FailoverLog,
        replies: VecDeque<Reply>,
    ) {
        let FailoverLog {
            number,
            db,
            quorum,
            args,
            caller,
        } = failover_log;
        let args: Arguments = args.into_iter().collect();
        let Ok(spec) = resolve(&args) else { return };
        let Handler::Script(run) = spec.run else {
            return;
        };
        let Ok(called) = run(&Call { spec, args: &args }) else {
            return;
        };
        let found = match node.coordinator.find_script(&called.script).await {
            Ok(found) => found,
            Err(error) => return tracing::warn!(?error, "a script stays unfinished"),
        };
        let session = match caller.map(|caller| Session::of_caller(&caller, &self.users)) {
            None => Session::new(0, String::new(), String::new(), true),
            Some(Some((session, _))) => session,
            Some(None) => return,
        };
        let session = Session { db, ..session };
        let calling = Calling {
            server: self,
            node,
            found,
            args,
            called,
            quorum,
        };
        let finished = calling
            .run_among_others(session, Some(Begun { number, replies }))
            .await;
        if let Reply::Error(error) = finished.reply {
            tracing::info!(
                "the script that was finished here failed: {}",
                String::from_utf8_lossy(&error)
            );
        }
    }
}

/// The node that finishes a script if this node ends.
enum Standby {
    /// No standby was asked, because the script has not written yet. Holds the database in which it
    /// began.
    Unasked(Db),
    /// There is none.
    None,
    /// A standby has the script's failover log.
    Told(FailoverHandle),
}

/// Has each command run as if the client had sent it.
struct MultiPartitionRun<'a> {
    calling: &'a Calling,
    running: &'a Running,
    session: Session,
    ticket: Option<Ticket>,
    wrote: Wrote,
    /// The number of the script's last idempotent write, or of its failover log.
    number: u64,
    /// Another node may have done what comes next: it began the script, or took this one for gone and finished it.
    doubtful: bool,
    /// When the last write began.
    last: Instant,
    /// Recorded replies to the script's next commands.
    replies: VecDeque<Reply>,
    standby: Standby,
    /// Replies that the standby has not been told, encoded.
    untold: BytesMut,
    /// The total size of the recorded replies, in bytes.
    told: usize,
}

impl MultiPartitionRun<'_> {
    /// Updates the standby before a write, after which the script must run to its end.
    fn update_standby(&mut self) {
        let untold = std::mem::take(&mut self.untold).freeze();
        match &self.standby {
            Standby::None => {}
            Standby::Told(testament) => testament.add(untold),
            Standby::Unasked(db) => {
                let failover_log = self.calling.failover_log(self.number, *db, &self.session);
                let coordinator = &self.calling.node.coordinator;
                let made = block_in_place(|| {
                    Handle::current().block_on(
                        coordinator
                            .failover_logs
                            .open_failover_log(failover_log, untold),
                    )
                });
                self.standby = made.map_or(Standby::None, Standby::Told);
            }
        }
    }

    /// A node that stood still for long may have been taken for gone.
    fn note_time(&mut self) {
        let since_last = std::mem::replace(&mut self.last, Instant::now()).elapsed();
        let long = since_last >= self.calling.node.coordinator.timeout / 2;
        self.doubtful |= long && matches!(self.standby, Standby::Told(_));
    }

    /// Keeps a reply until the standby is told.
    fn note(&mut self, reply: &Reply) {
        if matches!(self.standby, Standby::None) {
            return;
        }
        let before = self.untold.len();
        reply.put(&mut self.untold);
        self.told += self.untold.len() - before;
        if self.told > MOST_TOLD {
            self.standby = Standby::None;
        }
    }

    /// Runs one command. Once the script has written, a command that did not take effect is
    /// retried: a slow script is better than half of one.
    fn perform(&mut self, spec: &'static Spec, args: &Arguments) -> Finished {
        let latest = Instant::now() + self.calling.node.coordinator.timeout * TIMEOUTS;
        loop {
            let mut finished = self.perform_once(spec, args.clone());
            // Both the script and its standby read it.
            finished.reply = finished.reply.into_whole();
            let has_written = self.doubtful || self.wrote.last().is_some();
            if !has_written || !finished.lacked_replicas() || Instant::now() >= latest {
                return finished;
            }
            block_in_place(|| sleep(PAUSE));
        }
    }

    fn perform_once(&mut self, spec: &'static Spec, args: Arguments) -> Finished {
        let Calling {
            server,
            node,
            quorum,
            ..
        } = self.calling;
        let quorum = Quorum {
            insists: true,
            ..*quorum
        };
        let started = match spec.run {
            Handler::Write(_) => {
                let has_number = self.doubtful || matches!(self.standby, Standby::Told(_));
                let idempotency_id = has_number.then_some(IdempotencyId {
                    number: self.number,
                    again: self.doubtful,
                });
                node.coordinator.start(Task {
                    idempotency_id,
                    ..Task::new(spec, args, self.session.db, quorum)
                })
            }
            _ => server.start_admitted(node, &mut self.session, spec, args, quorum, &None.into()),
        };
        match started {
            Started::Done(finished) => finished,
            Started::Committed(finished, ticket) => {
                self.ticket = self.ticket.max(Some(ticket));
                finished
            }
            // Others go on with what this thread has to do.
            Started::Later(later) | Started::Replicating(later) => block_in_place(|| {
                Handle::current().block_on(async { later.await.gathered().await })
            }),
        }
    }
}

impl ScriptHost for MultiPartitionRun<'_> {
    fn call(&mut self, args: Arguments) -> Called {
        let spec = match verify(&args, self.calling.read_only()) {
            Ok(spec) => spec,
            Err(refused) => return Called::Answered(refused),
        };
        let permitted = self
            .session
            .may(&Call { spec, args: &args }, self.session.db);
        if let Some(reply) = unwaited(spec).filter(|_| permitted.is_ok()) {
            return Called::Answered(reply);
        }
        let writes = spec.flags.has(Flags::WRITE);
        if writes {
            self.running.note_write();
            self.note_time();
            self.update_standby();
            self.number = self.number.wrapping_add(1);
        }
        if let Some(reply) = self.replies.pop_front() {
            return Called::Answered(reply);
        }
        // A refusal is a reply like any other, so that a standby keeps in step though rights have changed.
        if let Err(denial) = permitted {
            let command = String::from_utf8_lossy(self.calling.command()).to_lowercase();
            let refused = Reply::error(self.calling.server.deny(
                &self.session,
                &command,
                &denial,
                CallSite::Script,
            ));
            self.note(&refused);
            return Called::Answered(refused);
        }
        self.calling
            .server
            .pubsub
            .watch(self.session.db, &Call { spec, args: &args });
        let finished = self.perform(spec, &args);
        self.wrote.append(&finished.wrote);
        self.note(&finished.reply);
        Called::Answered(finished.reply)
    }

    fn may_call(&mut self, args: &Arguments) -> Option<bool> {
        may_call(Some(&self.session), args, self.session.db)
    }
}

//! A task: a command, script, transaction or batch with the context that is needed to route and run it.

use std::ptr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::script_call;
use super::site::SiteGate;
use super::transaction::{self, BATCH, QueuedCommands, READS, SHARE};
use crate::{CommandResult, Replicator};
use redynamo_base::id::Db;
use redynamo_base::invariant::check;
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_base::timeouts::replication::{REPLY_MARGIN, STEP};
use redynamo_commands::core::errors::{Answer, check_key_length};
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::questions::Questions;
use redynamo_commands::core::requester::Requester;
use redynamo_commands::core::session::{ClientMode, Quorum};
use redynamo_commands::core::spec::{Flags, Group, ReadFn, Spec};
use redynamo_commands::{Call, CommandError};
use redynamo_model::intent::KeyId;
use redynamo_model::{Draft, KeySet, RowKey, View};
use redynamo_peer::{ReplyEncoding, StepOptions};
use redynamo_replica::long_work::ROW_BYTES;
use redynamo_replica::{ExpectedDuration, Replica};
use redynamo_resp::Arguments;
use redynamo_ring::Token;
use redynamo_storage::CommitTicket;

/// The number of arguments or reply elements at which merely iterating over them delays other clients of the thread.
pub const MANY_ARGUMENTS: usize = 4_096;

pub type KeyIds = SmallVec<KeyId, 2>;

/// The ids of the keys that a task names, hashed when they are first needed.
#[derive(Clone, Default)]
pub struct HashedKeys(OnceLock<KeyIds>);

impl From<KeyIds> for HashedKeys {
    fn from(ids: KeyIds) -> HashedKeys {
        HashedKeys(ids.into())
    }
}

/// A command with the context needed to route and run it.
#[derive(Clone)]
pub struct Task {
    pub spec: &'static Spec,
    /// The command's name, followed by its arguments.
    pub args: Arguments,
    /// What the arguments stand for.
    pub kind: TaskKind,
    /// Must be reset if the keys among `args` change.
    pub hashed_keys: HashedKeys,
    /// What of the reply may be encoded at once.
    pub encoding: ReplyEncoding,
    pub db: Db,
    /// The quorum options that the client has chosen for this command.
    pub quorum: Quorum,
    /// How many times the command has been forwarded; 0 if it came from a client.
    pub hops: u8,
    /// The latest time to start the command, by this node's [`Env::uptime_ms`]; `None` for no
    /// limit.
    pub until_ms: Option<u64>,
    /// The client that waits for the command on this node, if the command must not be retried after that client has left.
    pub requester: Option<Requester>,
    /// The options for running it as a step, which are forwarded with it.
    pub options: StepOptions,
    pub step: Option<Box<StepState>>,
}

/// The kind of a task. Between nodes each kind travels as one command, which is parsed once, when the task is created.
#[derive(Clone)]
pub enum TaskKind {
    Command,
    /// A script or function: see [`script_call`].
    Script,
    Transaction(Arc<QueuedCommands>),
    /// Pipelined commands, which can also run separately.
    Batch(Arc<QueuedCommands>),
}

impl TaskKind {
    #[inline]
    fn from_command(spec: &Spec, args: &[Bytes], db: Db) -> TaskKind {
        let queue = || QueuedCommands::parse(args, db).map(Arc::new);
        if script_call::is_eval(spec) {
            TaskKind::Script
        } else if ptr::eq(spec, &transaction::EXEC) {
            queue().map_or(TaskKind::Command, TaskKind::Transaction)
        } else if [&BATCH, &READS, &SHARE]
            .into_iter()
            .any(|it| ptr::eq(spec, it))
        {
            queue().map_or(TaskKind::Command, TaskKind::Batch)
        } else {
            TaskKind::Command
        }
    }
}

impl Task {
    /// Creates a task that originates on this node.
    pub fn new(spec: &'static Spec, args: Arguments, db: Db, quorum: Quorum) -> Task {
        Task::of_kind(
            TaskKind::from_command(spec, &args, db),
            spec,
            args,
            db,
            quorum,
        )
    }

    #[inline]
    pub(super) fn of_kind(
        kind: TaskKind,
        spec: &'static Spec,
        args: Arguments,
        db: Db,
        quorum: Quorum,
    ) -> Task {
        Task {
            kind,
            hashed_keys: HashedKeys::default(),
            encoding: ReplyEncoding::None,
            spec,
            args,
            db,
            quorum,
            hops: 0,
            until_ms: None,
            requester: None,
            options: StepOptions::default(),
            step: None,
        }
    }

    /// Saves hashing the only key of a command again.
    #[inline]
    pub fn with_token(mut self, token: Token) -> Task {
        self.hashed_keys = KeyIds::from([KeyId(self.db, token)]).into();
        self
    }

    #[inline]
    pub fn as_call(&self) -> Call<'_> {
        Call {
            spec: self.spec,
            args: &self.args,
        }
    }

    /// Runs the task, whose handler is `read`.
    #[inline]
    pub(crate) fn run_read(&self, read: ReadFn, site: &SiteGate, view: &mut View) -> Answer {
        site.check_loaded(self)?;
        view.protocol = self.encoding.protocol();
        match self.queued_commands() {
            Some(queue) => transaction::run_reads(queue, &self.args, view),
            None => read(&self.as_call(), view),
        }
    }

    #[inline]
    pub(crate) fn queued_commands(&self) -> Option<&QueuedCommands> {
        match &self.kind {
            TaskKind::Transaction(queue) | TaskKind::Batch(queue) => Some(queue),
            TaskKind::Command | TaskKind::Script => None,
        }
    }

    /// Returns the commands of a transaction or batch, or else the task's single command, each with its database.
    pub(crate) fn calls(&self) -> impl DoubleEndedIterator<Item = (Db, Call<'_>)> + Clone {
        let single = self
            .queued_commands()
            .is_none()
            .then(|| (self.db, self.as_call()));
        let queued = self
            .queued_commands()
            .into_iter()
            .flat_map(|it| it.calls(&self.args));
        single.into_iter().chain(queued)
    }

    /// Returns the keys that the task names, each with its database. Those that it watches in its own database come last.
    pub(crate) fn named_keys(&self) -> Vec<(Db, &Bytes)> {
        let mut keys = Vec::new();
        self.for_each_named_key(|db, key| keys.push((db, key)));
        keys
    }

    #[inline]
    fn for_each_named_key<'t>(&'t self, mut visit: impl FnMut(Db, &'t Bytes)) {
        if let Some(key) = self.spec.keys.single(&self.args) {
            return visit(self.db, key);
        }
        for (db, call) in self.calls() {
            // Skip the empty placeholder key of a script without keys.
            let is_key = |key: &&Bytes| !key.is_empty() || !script_call::is_eval(call.spec);
            call.keys().filter(is_key).for_each(|key| visit(db, key));
        }
        if let Some(queue) = self.queued_commands() {
            let watched = queue.watched_keys_and_fingerprints(&self.args);
            watched
                .filter(|it| it.0 == self.db)
                .for_each(|(db, key, _)| visit(db, key));
        }
    }

    /// Returns the lock ids of the [named keys](Task::named_keys).
    #[inline]
    pub(crate) fn key_ids(&self) -> &KeyIds {
        let ids = self.hashed_keys.0.get_or_init(|| self.hash_keys());
        check!(
            ids.len() >= MANY_ARGUMENTS || *ids == self.hash_keys(),
            "the keys of a task have changed since they were hashed"
        );
        ids
    }

    fn hash_keys(&self) -> KeyIds {
        let mut ids = KeyIds::new();
        self.for_each_named_key(|db, key| ids.push(KeyId(db, Token::of(key))));
        ids
    }

    /// Refuses a task with a key that is too long.
    #[inline]
    pub(crate) fn check_key_lengths(&self) -> Result<(), CommandError> {
        if self.args.iter().all(|arg| arg.len() <= MAX_KEY_BYTES) {
            return Ok(());
        }
        self.calls()
            .try_for_each(|(_, call)| call.keys().try_for_each(check_key_length))
    }

    pub(crate) fn is_plain_command(&self) -> bool {
        matches!(self.kind, TaskKind::Command)
    }

    pub(crate) fn is_script(&self) -> bool {
        matches!(self.kind, TaskKind::Script)
    }

    pub fn is_share_of_read(&self) -> bool {
        ptr::eq(self.spec, &SHARE)
    }

    pub(crate) fn is_batch(&self) -> bool {
        matches!(self.kind, TaskKind::Batch(_))
    }

    /// Returns whether the task is a script, or a transaction that calls one.
    #[inline]
    pub(crate) fn has_script(&self) -> bool {
        self.is_script()
            || self
                .queued_commands()
                .is_some_and(QueuedCommands::has_script)
    }

    pub(crate) fn script_calls(&self) -> impl Iterator<Item = Call<'_>> {
        self.calls()
            .map(|(_, call)| call)
            .filter(|call| script_call::is_eval(call.spec))
    }

    /// Returns where among the arguments each `.EVAL` begins.
    #[inline]
    pub(crate) fn script_positions(&self) -> SmallVec<usize, 4> {
        match self.queued_commands() {
            Some(queue) => queue.script_positions().collect(),
            None => self.is_script().then_some(0).into_iter().collect(),
        }
    }

    /// Returns whether one of the task's commands operates on all keys of a database.
    pub(crate) fn operates_on_whole_database(&self) -> bool {
        self.calls()
            .any(|(_, call)| call.spec.has(Mark::UsesAllKeys))
    }

    /// Returns the keys to which a write may add data: all its keys except those that it blocks on, such as `BLMOVE`'s source.
    pub(crate) fn keys_that_may_unblock_clients(&self) -> Vec<Bytes> {
        let awaited = self
            .spec
            .waits
            .map(|waits| (waits.keys)(&self.as_call()))
            .unwrap_or_default();
        let fed = self
            .spec
            .keys
            .positions(&self.args)
            .into_iter()
            .filter(|at| !awaited.contains(at));
        fed.filter_map(|at| self.args.get(at).cloned()).collect()
    }

    /// Returns those of `changed_head_rows` whose keys may now have data for blocked clients.
    pub(crate) fn rows_that_may_unblock_clients(
        &self,
        mut changed_head_rows: Vec<Bytes>,
    ) -> Vec<Bytes> {
        if self.spec.waits.is_some() {
            let fed = self.keys_that_may_unblock_clients();
            changed_head_rows.retain(|head| fed.iter().any(|key| RowKey::is_head_of(head, key)));
        }
        changed_head_rows
    }

    /// Has the step evaluated on this node, where `server_commands` answers its commands that do not run on a draft.
    pub fn require_local_evaluation(&mut self, server_commands: Arc<dyn Questions>) {
        let state = self.step_state_mut();
        (state.runs_here, state.questions) = (true, Some(server_commands));
    }

    /// Marks the task as the retry of a blocked client, which the coordinator of its keys starts in that client's turn.
    pub fn set_turn(&mut self, waiter: u64) {
        self.step_state_mut().turn = Some(waiter);
    }

    pub(crate) fn turn(&self) -> Option<u64> {
        self.step.as_ref()?.turn
    }

    pub(super) fn server_command_handler(&self) -> Option<&dyn Questions> {
        self.step.as_ref()?.questions.as_deref()
    }

    /// Returns the keys that the command names, or all keys if it names none.
    pub(crate) fn key_set(&self) -> KeySet {
        let keys: KeySet = match self.queued_commands() {
            Some(_) => self.named_keys().iter().map(|it| Token::of(it.1)).collect(),
            None => self.as_call().keys().map(|key| Token::of(key)).collect(),
        };
        if keys == KeySet::default() {
            KeySet::all()
        } else {
            keys
        }
    }

    /// Predicts whether the command will take so long that it should reserve its keys and release its region's lock. Scripts
    /// always keep the lock, because other clients get `BUSY` only while a script holds it.
    #[inline]
    pub(crate) fn expected_duration(&self, replica: &Replica) -> ExpectedDuration {
        if self.has_script() {
            ExpectedDuration::Any
        } else if replica
            .long_work_registry()
            .reaches_long_work_threshold(self.estimated_rows())
        {
            ExpectedDuration::Long
        } else {
            ExpectedDuration::Unknown
        }
    }

    #[inline]
    fn estimated_rows(&self) -> usize {
        let bytes: usize = self.args.iter().map(Bytes::len).sum();
        let mut rows = self.args.len() + bytes / ROW_BYTES;
        if self.spec.group == Group::Json {
            // Each value of a document is a row. Commas inside strings at worst cause a needless reservation.
            let commas = |arg: &Bytes| memchr::memchr_iter(b',', arg).count();
            rows += self.args.iter().map(commas).sum::<usize>();
        }
        rows
    }

    /// Returns whether the command stores large arguments that must first be written to blob files.
    pub(crate) fn needs_blob_files_for_args(&self, replica: &Replica) -> bool {
        let pages = replica.large_values();
        self.args.iter().any(|arg| pages.needs_new_blob(arg))
            && self.spec.flags.has(Flags::WRITE)
            && matches!(
                self.spec.group,
                Group::String | Group::Hash | Group::List | Group::Dynamo
            )
    }

    #[inline]
    pub(crate) fn step_state_mut(&mut self) -> &mut StepState {
        self.step.get_or_insert_default()
    }

    /// Lets the task use any keys and, for a client in standalone mode, any databases.
    pub(crate) fn allow_any_keys(&mut self, mode: ClientMode) {
        (self.options.any_keys, self.options.one_database) = (true, mode == ClientMode::Cluster);
    }

    /// Returns the number of databases that the task's draft may switch to.
    pub(crate) fn selectable_database_count(&self, core: &Replicator) -> u16 {
        if self.options.one_database {
            0
        } else {
            core.databases
        }
    }

    /// Returns the deadline of a wait that starts at `began`. For a forwarded command, it is early enough for the reply to arrive
    /// before the forwarding node times out.
    pub(crate) fn deadline(&self, core: &Replicator, began: Instant) -> Instant {
        let own = self.step.as_ref().and_then(|it| it.deadline);
        let own = own.unwrap_or(began + STEP.of(core.timeout));
        self.until_ms.map_or(own, |until_ms| {
            let left = Duration::from_millis(until_ms.saturating_sub(core.env.uptime_ms()));
            own.min(
                Instant::now()
                    + left
                        .min(STEP.of(core.timeout))
                        .saturating_sub(REPLY_MARGIN.of(core.timeout)),
            )
        })
    }

    /// Returns whether the command may be tried again: see [`Requester::allows_retry`].
    pub fn allows_retry(&self, after_failure: bool) -> bool {
        let requester = self.requester.as_ref();
        requester.is_none_or(|it| it.allows_retry(after_failure))
    }

    #[inline]
    pub(crate) fn is_abandoned_by_client(&self) -> bool {
        self.requester.as_ref().is_some_and(Requester::is_abandoned)
    }
}

/// A command that may change rows.
pub type WriteCommand = fn(&Call, &mut Draft) -> Answer;

/// The state of a command after its synchronous part has run.
pub enum StartedCommand {
    /// The reply is ready.
    Done(CommandResult),
    /// The reply may be sent once the ticket's commit is stored.
    Committed(CommandResult, CommitTicket),
    /// The command waits for other nodes.
    Later(BoxFuture<'static, CommandResult>),
}

pub fn arguments(args: impl IntoIterator<Item = Bytes>) -> Arguments {
    args.into_iter().collect()
}

/// The retry state of a [`Task`]. It is not allocated for a first try.
#[derive(Clone, Default)]
pub struct StepState {
    /// The deadline for all retries, set when the task is first rerouted.
    pub(crate) deadline: Option<Instant>,
    pub(crate) reroutes: u32,
    /// Whether the task cannot run in a local round: it needs a whole database, or a key in a region that this node has not taken
    /// over as coordinator.
    pub(crate) spans: bool,
    /// The time at which a local round has evaluated the task, and found that it spans coordinators.
    pub(crate) evaluated_at_ms: Option<u64>,
    /// Whether this node evaluates the step, whichever nodes coordinate its keys.
    pub(crate) runs_here: bool,
    /// Whether the task is a read that has failed to see one moment without locks.
    pub(crate) needs_locks: bool,
    /// Whether the task was in a round on a single node that failed.
    pub(crate) runs_alone: bool,
    /// Whether the task has waited for its rows to be [read from disk](super::disk_reads).
    pub(crate) has_read_ahead: bool,
    questions: Option<Arc<dyn Questions>>,
    turn: Option<u64>,
}

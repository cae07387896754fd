//! The internal commands in which a transaction, or a batch of pipelined commands, travels and runs over one draft.
//!
//! ```text
//! .EXEC watched [key seen ...] [count arg ...]
//! ```
//!
//! Among the commands stand `.SELECT db` and `.WATCH key seen`, which have no replies, and `.PUBLISH`, whose message is published
//! when the step commits. In a batch, `.MULTI n` says that the next n commands are a transaction.
//!
//! `EXEC` checks the [watched](super::watched_keys_and_fingerprints) keys inside the same draft, by comparing their fingerprints with those taken by
//! `WATCH`. A new TTL or the key's expiry also counts as a change.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::effects::PendingEffects;
use super::evaluator::KeyFacts;
use super::task::{KeyIds, TaskKind};
use super::{script_call, site};
use crate::{Task, arguments};
use redynamo_base::id::Db;
use redynamo_base::memory::HEADROOM;
use redynamo_base::num::parse_i64;
use redynamo_base::timeouts::replication::ROUND_SLICE;
use redynamo_commands::core::errors::SYNTAX;
use redynamo_commands::core::kind;
use redynamo_commands::core::notify::Events;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::{Group, Handler, KeySearch, Keys, Spec};
use redynamo_commands::node::pubsub::News;
use redynamo_commands::transactions::WatchedKey;
use redynamo_commands::{Answer, Call, CommandError, resolve};
use redynamo_model::{Draft, Fault, RowKey, View};
use redynamo_replica::fingerprint;
use redynamo_resp::{Arguments, Reply};

/// The handler of an internal command that the [evaluator](super::evaluator) runs itself, unless its arguments are malformed.
pub(super) const EVALUATOR_HANDLER: Handler = Handler::Write(|_, _| Err(SYNTAX.into()));

pub static EXEC: Spec = transaction_or_batch_spec(".EXEC", EVALUATOR_HANDLER).events(Events::Inner);
pub static BATCH: Spec =
    transaction_or_batch_spec(".BATCH", EVALUATOR_HANDLER).events(Events::Inner);
pub static READS: Spec = transaction_or_batch_spec(".READS", Handler::Read(run_read_batch));
/// A coordinator's share of a read without locks. Its reply ends with the microseconds for which its keys have been unchanged.
pub static SHARE: Spec = transaction_or_batch_spec(".SHARE", Handler::Read(run_read_batch));
pub static FINGERPRINT: Spec = Spec::new(
    ".SEEN",
    "key",
    Group::Transactions,
    Handler::Read(read_watch_fingerprint),
)
.arity(2)
.keys(Keys::FIRST);

const fn transaction_or_batch_spec(name: &'static str, run: Handler) -> Spec {
    Spec::new(
        name,
        "watched [key seen ...] [count arg ...]",
        Group::Transactions,
        run,
    )
    .arity(-2)
    .keys(Keys::Found(key_positions, &[KeySearch::Unknown]))
}

/// Stands for `PUBLISH` or `SPUBLISH` within `.EXEC`. The evaluator handles it: see [`parse_publish_call`].
static PUBLISH: Spec = Spec::new(
    ".PUBLISH",
    "shard channel message",
    Group::PubSub,
    EVALUATOR_HANDLER,
)
.events(Events::Inner)
.kind(kind::merges);

/// Returns the arguments with which a transaction publishes a message as part of its step.
pub fn encode_publish_call(message: News) -> Arguments {
    let shard = encode_count(message.shard.into());
    arguments([PUBLISH.name.into(), shard, message.channel, message.message])
}

/// Returns the message of a call that [`encode_publish_call`] has made.
#[inline]
pub(crate) fn parse_publish_call(call: &Call) -> Option<News> {
    std::ptr::eq(call.spec, &PUBLISH).then(|| News {
        shard: call.arg(1) == "1",
        channel: call.arg(2).clone(),
        message: call.arg(3).clone(),
    })
}

/// Returns whether `spec` is the internal command that reads a key's fingerprint, with which `WATCH` detects changes.
pub(crate) fn is_watch_fingerprint_command(spec: &Spec) -> bool {
    std::ptr::eq(spec, &FINGERPRINT)
}

/// The size limit for the replies of a batch of pipelined commands, which are all held in memory at once.
const BATCH_REPLY_BYTES: usize = 128 << 10;
/// The limit for a batch of reads without `maxmemory`. It is higher because the owners do not store those replies.
const READS_REPLY_BYTES: usize = 2 << 20;

/// Room for most transactions, so that their arguments do not grow command by command.
const USUAL_ARGUMENTS: usize = 30;

const SELECT: &str = ".SELECT";
const WATCH: &str = ".WATCH";
const MULTI: &str = ".MULTI";

/// Builds the `.EXEC` task for `commands`, each with its database. The transaction begins in `db`.
pub fn build_exec_task<'c>(
    db: Db,
    quorum: Quorum,
    watched: &[WatchedKey],
    commands: impl Iterator<Item = (Db, &'c Arguments)>,
) -> Task {
    let calls = commands.map(|(db, args)| (db, look_up(args)));
    build_exec_task_of_calls(db, quorum, watched, calls)
}

/// Like [`build_exec_task`], for commands that are looked up already.
pub fn build_exec_task_of_calls<'c>(
    db: Db,
    quorum: Quorum,
    watched: &[WatchedKey],
    commands: impl Iterator<Item = (Db, Call<'c>)>,
) -> Task {
    let (args, queue) = join_watches_and_commands(&EXEC, db, watched, commands);
    Task::of_kind(
        TaskKind::Transaction(Arc::new(queue)),
        &EXEC,
        args,
        db,
        quorum,
    )
}

/// Returns the call for a command within a transaction. An unknown one fails with a syntax error.
pub fn look_up(args: &[Bytes]) -> Call<'_> {
    let spec = queued_command_spec(args).unwrap_or(&EXEC);
    Call { spec, args }
}

/// Returns the arguments that travel between nodes, and what parsing them would find.
fn join_watches_and_commands<'c>(
    spec: &Spec,
    db: Db,
    watched: &[WatchedKey],
    commands: impl Iterator<Item = (Db, Call<'c>)>,
) -> (Arguments, QueuedCommands) {
    let (here, elsewhere): (Vec<_>, Vec<_>) = watched.iter().partition(|key| key.db == db);
    let (mut args, mut places) = (Arguments::with_capacity(USUAL_ARGUMENTS), Vec::new());
    args.extend([spec.name.into(), encode_count(here.len())]);
    for WatchedKey { key, seen, .. } in here {
        places.push((db, args.len()));
        args.extend([key.clone(), seen.clone()]);
    }
    let mut selected = db;
    let mut push = |db: Db, command: &[Bytes]| {
        if std::mem::replace(&mut selected, db) != db {
            args.extend([encode_count(2), SELECT.into(), encode_count(db.0.into())]);
        }
        args.push(encode_count(command.len()));
        args.extend(command.iter().cloned());
        args.len() - command.len()..args.len()
    };
    for WatchedKey { db, key, seen, .. } in elsewhere {
        places.push((
            *db,
            push(*db, &[WATCH.into(), key.clone(), seen.clone()]).start + 1,
        ));
    }
    let commands = Vec::from_iter(commands.map(|(db, call)| QueuedCommand {
        db,
        spec: call.spec,
        args: push(db, call.args),
        continues: false,
    }));
    (args, QueuedCommands::of(places, commands))
}

/// Packs pipelined commands into one task, with the database and quorums of `first`. Nothing is looked up or hashed again.
pub(crate) fn build_pipeline_batch_task<'c>(
    first: &Task,
    has_writes: bool,
    tasks: impl Iterator<Item = &'c Task> + Clone,
) -> Task {
    let spec = if has_writes { &BATCH } else { &READS };
    let count = |it: &Task| it.queued_commands().map_or(1, QueuedCommands::len);
    let mut commands = Vec::with_capacity(tasks.clone().map(count).sum());
    let mut args =
        Arguments::with_capacity(tasks.clone().map(|it| it.args.len() + 1).sum::<usize>() + 2);
    args.extend([spec.name.into(), encode_count(0)]);
    let mut keys = KeyIds::new();
    for task in tasks {
        if let Some(queue) = task.queued_commands() {
            args.extend([encode_count(2), MULTI.into(), encode_count(queue.len())]);
        }
        for (at, (db, call)) in task.calls().enumerate() {
            args.push(encode_count(call.args.len()));
            commands.push(QueuedCommand {
                db,
                spec: call.spec,
                args: args.len()..args.len() + call.args.len(),
                continues: at > 0,
            });
            args.extend(call.args.iter().cloned());
        }
        keys.extend(task.key_ids());
    }
    let kind = TaskKind::Batch(Arc::new(QueuedCommands::of(Vec::new(), commands)));
    Task {
        requester: first.requester.clone(),
        hashed_keys: keys.into(),
        ..Task::of_kind(kind, spec, args, first.db, first.quorum)
    }
}

pub(crate) fn build_share_task<'c>(db: Db, commands: impl Iterator<Item = Call<'c>>) -> Task {
    let (args, queue) = join_watches_and_commands(&SHARE, db, &[], commands.map(|it| (db, it)));
    let kind = TaskKind::Batch(Arc::new(queue));
    Task::of_kind(kind, &SHARE, args, db, Quorum::PLAIN)
}

fn encode_count(count: usize) -> Bytes {
    "0123456789"
        .get(count..=count)
        .map_or_else(|| count.to_string().into(), Bytes::from)
}

/// What a transaction or batch consists of, as positions in its arguments.
pub struct QueuedCommands {
    /// Each watched key, which its fingerprint follows.
    watched: Vec<(Db, usize)>,
    commands: Vec<QueuedCommand>,
    has_script: bool,
}

struct QueuedCommand {
    db: Db,
    spec: &'static Spec,
    args: Range<usize>,
    /// In a batch: whether it is in one transaction with the command before it.
    continues: bool,
}

impl QueuedCommand {
    fn call<'a>(&self, args: &'a [Bytes]) -> Option<(Db, Call<'a>)> {
        let (spec, args) = (self.spec, args.get(self.args.clone())?);
        Some((self.db, Call { spec, args }))
    }
}

impl QueuedCommands {
    /// Parses the arguments of a transaction that begins in `db`; `None` if they are malformed.
    pub(super) fn parse(args: &[Bytes], mut db: Db) -> Option<QueuedCommands> {
        let count = |at: usize| usize::try_from(parse_i64(args.get(at)?)?).ok();
        let mut at = count(1)?
            .checked_mul(2)?
            .checked_add(2)
            .filter(|end| *end <= args.len())?;
        let mut watched = Vec::from_iter((2..at).step_by(2).map(|at| (db, at)));
        let (mut commands, mut continuing) = (Vec::new(), 0..0);
        while at < args.len() {
            let range = at + 1..count(at)?.checked_add(at + 1)?;
            at = range.end;
            match args.get(range.clone())? {
                [name, number] if name == SELECT => db = Db(u8::try_from(parse_i64(number)?).ok()?),
                [name, _, _] if name == WATCH => watched.push((db, range.start + 1)),
                [name, _] if name == MULTI => {
                    continuing =
                        commands.len() + 1..count(range.start + 1)?.checked_add(commands.len())?
                }
                command => commands.push(QueuedCommand {
                    db,
                    spec: queued_command_spec(command).ok()?,
                    args: range,
                    continues: continuing.contains(&commands.len()),
                }),
            }
        }
        Some(QueuedCommands::of(watched, commands))
    }

    fn of(watched: Vec<(Db, usize)>, commands: Vec<QueuedCommand>) -> QueuedCommands {
        QueuedCommands {
            has_script: commands.iter().any(|it| script_call::is_eval(it.spec)),
            watched,
            commands,
        }
    }

    pub(super) fn calls<'a>(
        &'a self,
        args: &'a [Bytes],
    ) -> impl DoubleEndedIterator<Item = (Db, Call<'a>)> + Clone {
        self.commands.iter().filter_map(|it| it.call(args))
    }

    pub(super) fn script_positions(&self) -> impl Iterator<Item = usize> {
        let scripts = self
            .commands
            .iter()
            .filter(|it| script_call::is_eval(it.spec));
        scripts.map(|it| it.args.start)
    }

    /// Returns the single commands and the transactions of a batch.
    pub(crate) fn atomic_groups<'a>(
        &'a self,
        args: &'a [Bytes],
    ) -> impl Iterator<Item = impl Iterator<Item = (Db, Call<'a>)>> {
        let groups = self.commands.chunk_by(|_, next| next.continues);
        groups.map(move |group| group.iter().filter_map(move |it| it.call(args)))
    }

    /// Returns the database, name and fingerprint of each watched key.
    pub(super) fn watched_keys_and_fingerprints<'a>(
        &'a self,
        args: &'a [Bytes],
    ) -> impl Iterator<Item = (Db, &'a Bytes, &'a Bytes)> {
        self.watched
            .iter()
            .filter_map(|&(db, at)| Some((db, args.get(at)?, args.get(at + 1)?)))
    }

    pub(crate) fn len(&self) -> usize {
        self.commands.len()
    }

    pub(crate) fn has_watches(&self) -> bool {
        !self.watched.is_empty()
    }

    pub(super) fn has_script(&self) -> bool {
        self.has_script
    }
}

fn key_positions(args: &[Bytes]) -> Vec<usize> {
    let Some(queue) = QueuedCommands::parse(args, Db(0)) else {
        return Vec::new();
    };
    let mut keys = Vec::from_iter(queue.watched.iter().map(|(_, at)| *at));
    for QueuedCommand {
        spec, args: range, ..
    } in queue.commands
    {
        let positions = spec.keys.each_position(&args[range.clone()]);
        keys.extend(positions.map(|at| range.start + at));
    }
    keys
}

/// Resolves a command inside a transaction: a client command, `.EVAL`, `.PUBLISH`, or one of a link.
fn queued_command_spec(args: &[Bytes]) -> Result<&'static Spec, CommandError> {
    if args.len() == 4 && args[0] == PUBLISH.name {
        return Ok(&PUBLISH);
    }
    let is_called =
        |spec: &&Spec| args.first().is_some_and(|it| it == spec.name) && spec.allows(args.len());
    if let Some(spec) = [&site::EXPECT, &site::MERGE].into_iter().find(is_called) {
        return Ok(spec);
    }
    script_call::spec_if_eval(args).map_or_else(|| resolve(args), Ok)
}

/// Runs a transaction or batch, calling `run_command` for each command. As in Redis, a failed command changes nothing and the others
/// still run. A script that needs keys or commands beyond this draft aborts them all.
///
/// A batch ends early, with fewer replies, if blocked clients must be served before its next command, or if its scripts are slow.
pub(crate) fn execute_queue(
    task: &Task,
    queue: &QueuedCommands,
    (draft, effects): (&mut Draft, &mut PendingEffects),
    facts: &KeyFacts,
    run_command: &mut dyn FnMut(&Call, &mut Draft, &mut PendingEffects) -> Answer,
) -> Answer {
    let select = |draft: &mut Draft, db| {
        draft
            .try_select_db(db)
            .then_some(())
            .ok_or(Obstacle::OtherRegion)
    };
    for (db, key, seen) in queue.watched_keys_and_fingerprints(&task.args) {
        select(draft, db)?;
        let offset = (facts.digest_offset)(&RowKey::head(db, key));
        if fingerprint(&*draft.head_cell(key)?, draft.now(), offset) != *seen {
            return Ok(Reply::NilArray);
        }
    }
    let mut replies = Vec::with_capacity(queue.commands.len());
    let (mut reply_bytes, mut lacks_rows) = (BATCH_REPLY_BYTES, false);
    let began = queue.has_script.then(Instant::now);
    for (queued, (db, call)) in queue.commands.iter().zip(queue.calls(&task.args)) {
        let may_end = task.is_batch() && !replies.is_empty() && !queued.continues;
        if may_end
            && (effects.has_written_awaited_key
                || began.is_some_and(|it| it.elapsed() > ROUND_SLICE / 2))
        {
            break;
        }
        select(draft, db)?;
        draft.editor().set_savepoint();
        let earlier_writes = effects.script_writes;
        replies.push(match run_command(&call, draft, effects) {
            Ok(reply) if task.is_batch() => deduct_reply_size_or_abort(reply, &mut reply_bytes)?,
            Ok(reply) => reply,
            Err(CommandError::Fault(Fault::Stopped)) if facts.has_missing_rows => {
                draft.editor().roll_back();
                lacks_rows = true;
                Reply::Nil
            }
            Err(
                ended @ (CommandError::Fault(_) | CommandError::Hindered(Obstacle::OtherRegion, _)),
            ) => return Err(ended),
            Err(refused) if !script_call::is_eval(call.spec) => {
                draft.editor().roll_back();
                refused.into_reply()
            }
            Err(ended) if !task.is_batch() => return Err(ended),
            // The script was ended, as by `SCRIPT KILL`. If it has written, it must fail in a step of its own.
            Err(ended) if effects.script_writes == earlier_writes => ended.into_reply(),
            Err(_) => return Err(Obstacle::OtherRegion.into()),
        });
    }
    if lacks_rows {
        return Err(Fault::Stopped.into());
    }
    Ok(Reply::Array(replies))
}

/// `.READS`: runs a batch of read commands.
pub(crate) fn run_read_batch(call: &Call, view: &mut View) -> Answer {
    let queue = QueuedCommands::parse(call.args, view.db()).ok_or(SYNTAX)?;
    run_reads(&queue, call.args, view)
}

pub(super) fn run_reads(queue: &QueuedCommands, args: &[Bytes], view: &mut View) -> Answer {
    let mut reply_bytes = if HEADROOM.is_limited() {
        BATCH_REPLY_BYTES
    } else {
        READS_REPLY_BYTES
    };
    let mut replies = Vec::with_capacity(queue.commands.len());
    for (_, call) in queue.calls(args) {
        let Handler::Read(read) = call.spec.run else {
            return Err(SYNTAX.into());
        };
        replies.push(match read(&call, view) {
            Ok(reply) => deduct_reply_size_or_abort(reply, &mut reply_bytes)?,
            Err(ended @ (CommandError::Fault(_) | CommandError::Hindered(..))) => {
                return Err(ended);
            }
            Err(refused) => refused.into_reply(),
        });
    }
    Ok(Reply::Array(replies))
}

/// Subtracts a reply's size from `bytes_left`. Aborts the batch if its replies are too large; the sender then tries a shorter
/// one.
fn deduct_reply_size_or_abort(reply: Reply, bytes_left: &mut usize) -> Answer {
    let is_long = matches!(reply, Reply::Long(_)) || reply.has_long();
    let rest = bytes_left.checked_sub(reply.weight()).filter(|_| !is_long);
    *bytes_left = rest.ok_or(Obstacle::OtherRegion)?;
    Ok(reply)
}

/// `.SEEN key`: the key's fingerprint for WATCH.
fn read_watch_fingerprint(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(1);
    let now = view.now();
    let cell = view.cell(key)?;
    Ok(Reply::Bulk(fingerprint(&cell, now, 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Arguments {
        line.split(' ')
            .map(|word| Bytes::copy_from_slice(word.as_bytes()))
            .collect()
    }

    #[test]
    fn transaction_keys_include_watched_keys_and_command_keys() {
        let watched = [WatchedKey {
            db: Db(0),
            key: "w".into(),
            seen: Bytes::new(),
            in_use: Default::default(),
        }];
        let commands = [words("set a 1"), words("mget b c"), words("mset d 2 e 3")];
        let task = build_exec_task(
            Db(0),
            Quorum::default(),
            &watched,
            commands.iter().map(|args| (Db(0), args)),
        );
        let keys: Vec<&[u8]> = key_positions(&task.args)
            .into_iter()
            .map(|at| &task.args[at][..])
            .collect();
        assert_eq!(keys, [&b"w"[..], b"a", b"b", b"c", b"d", b"e"]);
    }

    #[test]
    fn a_packed_pipeline_is_what_its_coordinator_parses() {
        let task = |line: &str| {
            let args = words(line);
            Task::new(resolve(&args).unwrap(), args, Db(2), Quorum::PLAIN)
        };
        let queued = [words("incr b"), words("mset c 1 d 2")];
        let queued = queued.iter().map(|it| (Db(2), it));
        let transaction = build_exec_task(Db(2), Quorum::PLAIN, &[], queued);
        let tasks = [task("get a"), transaction, task("del e f")];
        let packed = build_pipeline_batch_task(&tasks[0], true, tasks.iter());
        let parsed = Task::new(packed.spec, packed.args.clone(), packed.db, packed.quorum);
        let groups = |task: &Task| {
            let groups = task.queued_commands().unwrap().atomic_groups(&task.args);
            let shown = |(db, call): (Db, Call)| (db, call.spec.name, call.args.to_vec());
            Vec::from_iter(groups.map(|it| Vec::from_iter(it.map(shown))))
        };
        assert_eq!(groups(&packed), groups(&parsed));
        assert_eq!(groups(&packed).len(), 3);
        assert_eq!(packed.key_ids(), parsed.key_ids());
    }

    #[test]
    fn malformed_internal_exec_arguments_are_rejected() {
        for line in [
            ".EXEC x",
            ".EXEC 1",
            ".EXEC 1 k",
            ".EXEC 0 2 get",
            ".EXEC 0 0",
            ".EXEC 0 -1",
            ".EXEC 9223372036854775807",
        ] {
            assert!(
                QueuedCommands::parse(&words(line), Db(0)).is_none(),
                "{line}"
            );
            assert!(key_positions(&words(line)).is_empty());
        }
    }
}

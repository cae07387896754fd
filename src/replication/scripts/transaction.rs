//! Runs all commands of an `EXEC` as one internal command over one draft. The transaction is therefore isolated, and a replica
//! stores its delta atomically. It is forwarded, replicated and retried like any other write.
//!
//! If the cluster supports steps, the transaction runs as [one step](crate::replication::multi_key::one_step) over any regions.
//! Only then can it contain the pseudo-commands `.SELECT db` and `.WATCH key seen`, which have no replies and are never sent to
//! 0.2.0 nodes. Likewise it contains `.PUBLISH`, whose message is published when the step commits.
//!
//! `EXEC` checks the [watched](super::watched) keys inside the same draft, by comparing their fingerprints with those taken by
//! `WATCH`. A new TTL or the key's expiry also counts as a change.
//!
//! Anti-entropy and read repair work row by row, so a replica that missed a transaction's delta may briefly hold part of it. An
//! authoritative coordinator never evaluates commands on such a state.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::script;
use crate::base::id::{Db, Region};
use crate::base::num::parse_i64;
use crate::commands::core::errors::SYNTAX;
use crate::commands::core::handling::Mark;
use crate::commands::core::notify::Events;
use crate::commands::core::outcome::Obstacle;
use crate::commands::core::session::Quorum;
use crate::commands::core::spec::{Group, Handler, KeySearch, Keys, Spec};
use crate::commands::node::pubsub::News;
use crate::commands::transactions::WatchedKey;
use crate::commands::{Answer, Call, CommandError, resolve};
use crate::memory::HEADROOM;
use crate::model::intent::KeyId;
use crate::model::{Draft, RowKey, View};
use crate::replica::fingerprint;
use crate::replication::{Coordinator, Finished, Task, WriteCommand, arguments};
use crate::resp::{Arguments, Reply};
use crate::ring::Token;

/// The internal commands that implement `EXEC` and `WATCH` at a coordinator. Clients cannot call them.
pub(in crate::replication) static INTERNAL: [Spec; 4] = [
    Spec::new(
        ".EXEC",
        "watched [key seen ...] [count arg ...]",
        Group::Transactions,
        Handler::Write(exec),
    )
    .arity(-2)
    .events(Events::Inner)
    .keys(Keys::Found(keys, &[KeySearch::Unknown])),
    Spec::new(".SEEN", "key", Group::Transactions, Handler::Read(seen))
        .arity(2)
        .keys(Keys::FIRST),
    Spec::new(
        ".BATCH",
        "watched [count arg ...]",
        Group::Transactions,
        Handler::Write(exec),
    )
    .arity(-2)
    .events(Events::Inner)
    .keys(Keys::Found(keys, &[KeySearch::Unknown])),
    Spec::new(
        ".READS",
        "watched [count arg ...]",
        Group::Transactions,
        Handler::Read(read_batch),
    )
    .arity(-2)
    .keys(Keys::Found(keys, &[KeySearch::Unknown])),
];

/// Stands for `PUBLISH` or `SPUBLISH` within `.EXEC`. The evaluator handles it: see [`message_of`].
static PUBLISH: Spec = Spec::new(
    ".PUBLISH",
    "shard channel message",
    Group::PubSub,
    Handler::Write(|_, _| Err(SYNTAX.into())),
)
.events(Events::Inner);

/// Returns the arguments with which a transaction publishes a message as part of its step.
pub fn publishing(news: News) -> Arguments {
    let shard = number(news.shard.into());
    arguments([PUBLISH.name.into(), shard, news.channel, news.message])
}

/// Returns the message of a call that [`publishing`] has made.
#[inline]
pub(in crate::replication) fn message_of(call: &Call) -> Option<News> {
    std::ptr::eq(call.spec, &PUBLISH).then(|| News {
        shard: call.arg(1) == "1",
        channel: call.arg(2).clone(),
        message: call.arg(3).clone(),
    })
}

pub(in crate::replication) fn is(spec: &Spec) -> bool {
    std::ptr::eq(spec, &INTERNAL[0]) || is_batch(spec)
}

/// Returns whether a command holds [pipelined](crate::replication::pipeline) commands, which can also run separately.
#[inline]
pub(in crate::replication) fn is_batch(spec: &Spec) -> bool {
    INTERNAL[2..]
        .as_ptr_range()
        .contains(&std::ptr::from_ref(spec))
}

/// Returns whether `spec` is the internal command that reads a key's fingerprint, with which `WATCH` detects changes.
pub(in crate::replication) fn sees(spec: &Spec) -> bool {
    std::ptr::eq(spec, &INTERNAL[1])
}

/// The size limit for the replies of a batch of pipelined commands, which are all held in memory at once.
const BATCH_REPLY_BYTES: usize = 128 << 10;
/// The limit for a batch of reads without `maxmemory`. It is higher because the owners do not store those replies.
const READS_REPLY_BYTES: usize = 2 << 20;

const SELECT: &str = ".SELECT";
const WATCH: &str = ".WATCH";

/// Builds the `.EXEC` task for `commands`, each paired with its database. The transaction begins in `db`.
pub fn task<'c>(
    db: Db,
    quorum: Quorum,
    watched: &[WatchedKey],
    commands: impl Iterator<Item = (Db, &'c Arguments)>,
) -> Task {
    let (here, elsewhere): (Vec<_>, Vec<_>) = watched.iter().partition(|key| key.db == db);
    let mut args = arguments([Bytes::from_static(b".EXEC"), number(here.len())]);
    for WatchedKey { key, seen, .. } in here {
        args.extend([key.clone(), seen.clone()]);
    }
    let mut selected = db;
    let mut push = |db: Db, command: &[Bytes]| {
        if std::mem::replace(&mut selected, db) != db {
            args.extend([number(2), SELECT.into(), number(db.0.into())]);
        }
        args.push(number(command.len()));
        args.extend(command.iter().cloned());
    };
    for WatchedKey { db, key, seen, .. } in elsewhere {
        push(*db, &[WATCH.into(), key.clone(), seen.clone()]);
    }
    commands.for_each(|(db, command)| push(db, command));
    Task::new(&INTERNAL[0], args, db, quorum)
}

/// Packs pipelined commands into one task, with the database and quorums of `first`.
pub(in crate::replication) fn batch<'c>(
    first: &Task,
    writes: bool,
    commands: impl Iterator<Item = &'c Arguments>,
) -> Task {
    let mut batch = task(
        first.db,
        first.quorum,
        &[],
        commands.map(|it| (first.db, it)),
    );
    batch.spec = &INTERNAL[if writes { 2 } else { 3 }];
    batch.args[0] = batch.spec.name.into();
    batch.requester.clone_from(&first.requester);
    batch
}

fn number(count: usize) -> Bytes {
    "0123456789"
        .get(count..=count)
        .map_or_else(|| count.to_string().into(), Bytes::from)
}

/// Returns the database that a `.SELECT` names.
fn selected_by(args: &[Bytes]) -> Option<Db> {
    match args {
        [name, db] if name == SELECT => u8::try_from(parse_i64(db)?).ok().map(Db),
        _ => None,
    }
}

/// Returns a transaction's commands, each with its database. For any other task, returns its single command.
pub(in crate::replication) fn calls_of(task: &Task) -> Vec<(Db, Call<'_>)> {
    let (mut db, spec, args) = (task.db, task.spec, &task.args[..]);
    let Some(parts) = is(spec).then(|| Parts::read(args)).flatten() else {
        return vec![(db, Call { spec, args })];
    };
    let calls = parts.commands.into_iter().filter_map(|(_, args)| {
        db = selected_by(args).unwrap_or(db);
        inner(args).ok().map(|spec| (db, Call { spec, args }))
    });
    calls.collect()
}

/// Returns the keys that a transaction watches in `task.db`; empty for other tasks.
pub(in crate::replication) fn watched_keys(task: &Task) -> impl Iterator<Item = &Bytes> {
    let parts = is(task.spec).then(|| Parts::read(&task.args)).flatten();
    parts
        .into_iter()
        .flat_map(|parts| parts.watched.iter().step_by(2))
}

/// Returns whether a task is a transaction that watches a key.
pub(in crate::replication) fn watches(task: &Task) -> bool {
    let parts = is(task.spec).then(|| Parts::read(&task.args)).flatten();
    parts.is_some_and(|it| {
        !it.watched.is_empty() || it.commands.iter().any(|(_, args)| args[0] == WATCH)
    })
}

/// The parsed arguments of `.EXEC`.
struct Parts<'a> {
    watched: &'a [Bytes],
    /// For each command of the transaction: the index at which it starts in the arguments of `.EXEC`, and its own arguments.
    commands: Vec<(usize, &'a [Bytes])>,
}

impl<'a> Parts<'a> {
    fn read(args: &'a [Bytes]) -> Option<Parts<'a>> {
        let count = |at: usize| {
            args.get(at)
                .and_then(|arg| usize::try_from(parse_i64(arg)?).ok())
        };
        let end = count(1)?.checked_mul(2)?.checked_add(2)?;
        let watched = args.get(2..end)?;
        let mut at = end;
        let mut commands = Vec::new();
        while at < args.len() {
            let begin = at + 1;
            let end = count(at)?.checked_add(at + 1)?;
            commands.push((begin, args.get(begin..end).filter(|args| !args.is_empty())?));
            at = end;
        }
        Some(Parts { watched, commands })
    }
}

fn keys(args: &[Bytes]) -> Vec<usize> {
    let Some(parts) = Parts::read(args) else {
        return Vec::new();
    };
    let mut keys: Vec<usize> = (0..parts.watched.len() / 2).map(|at| 2 + at * 2).collect();
    for (begin, args) in parts.commands {
        if let Ok(spec) = inner(args) {
            keys.extend(spec.keys.positions(args).into_iter().map(|at| begin + at));
        }
    }
    keys
}

/// Resolves a command inside a transaction: a client command, `.EVAL` or `.PUBLISH`.
fn inner(args: &[Bytes]) -> Result<&'static Spec, CommandError> {
    if args.len() == 4 && args[0] == PUBLISH.name {
        return Ok(&PUBLISH);
    }
    script::named(args).map_or_else(|| resolve(args), Ok)
}

/// Returns whether there are scripts among the commands of a transaction.
pub(in crate::replication) fn has_scripts(task: &Task) -> bool {
    let is_script = |(_, args): &(_, &[Bytes])| script::named(args).is_some();
    is(task.spec) && Parts::read(&task.args).is_some_and(|it| it.commands.iter().any(is_script))
}

/// Returns whether the task's command, or any command of its transaction, operates on all keys of a database.
pub(in crate::replication) fn uses_all_keys(task: &Task) -> bool {
    calls_of(task)
        .iter()
        .any(|(_, call)| call.spec.has(Mark::UsesAllKeys))
}

/// Returns the databases whose keys the task's command, or a command of its transaction, lists or counts.
pub(in crate::replication) fn databases_read_whole(task: &Task) -> BTreeSet<Db> {
    let reads_all = |(_, call): &(Db, Call)| {
        call.spec.has(Mark::UsesAllKeys) && matches!(call.spec.in_step(), Handler::Read(_))
    };
    let calls = calls_of(task).into_iter();
    calls.filter(reads_all).map(|(db, _)| db).collect()
}

fn exec(call: &Call, draft: &mut Draft) -> Answer {
    perform(call, draft, &|_| 0, &mut |call, command, draft| {
        command(call, draft)
    })
}

/// Runs a transaction, calling `change` for each command. As in Redis, a failed command changes nothing and the others
/// still run. A script that needs keys or commands beyond this draft aborts the whole transaction. `digest_offset` returns
/// a watched key's [offset](crate::replica::Watches).
pub(in crate::replication) fn perform(
    call: &Call,
    draft: &mut Draft,
    digest_offset: &dyn Fn(&Bytes) -> u128,
    change: &mut dyn FnMut(&Call, WriteCommand, &mut Draft) -> Answer,
) -> Answer {
    let parts = Parts::read(call.args).ok_or(SYNTAX)?;
    let has_changed = |draft: &mut Draft, key: &Bytes, seen: &Bytes| {
        let offset = digest_offset(&RowKey::head(draft.db(), key));
        let cell = draft.cell(key);
        cell.map(|cell| fingerprint(&cell, draft.now(), offset) != *seen)
    };
    for [key, seen] in parts.watched.as_chunks::<2>().0 {
        if has_changed(draft, key, seen)? {
            return Ok(Reply::NilArray);
        }
    }
    let mut replies = Vec::with_capacity(parts.commands.len());
    let mut reply_bytes = BATCH_REPLY_BYTES;
    for (_, args) in parts.commands {
        if let Some(db) = selected_by(args) {
            if !draft.select(db) {
                return Err(Obstacle::OtherRegion.into());
            }
            continue;
        }
        if let [name, key, seen] = args
            && name == WATCH
        {
            if has_changed(draft, key, seen)? {
                return Ok(Reply::NilArray);
            }
            continue;
        }
        draft.editor().save();
        let answer = inner(args).and_then(|spec| {
            let call = Call { spec, args };
            match spec.in_step() {
                Handler::Write(write) => change(&call, write, draft),
                _ => change(&call, read_in_draft, draft),
            }
        });
        replies.push(match answer {
            Ok(reply) if is_batch(call.spec) => within_batch_limit(reply, &mut reply_bytes)?,
            Ok(reply) => reply,
            Err(
                ended @ (CommandError::Fault(_) | CommandError::Hindered(Obstacle::OtherRegion, _)),
            ) => return Err(ended),
            Err(ended) if script::named(args).is_some() => return Err(ended),
            Err(refused) => {
                draft.editor().go_back();
                refused.into_reply()
            }
        });
    }
    Ok(Reply::Array(replies))
}

fn read_in_draft(call: &Call, draft: &mut Draft) -> Answer {
    match call.spec.in_step() {
        Handler::Read(read) => draft.read(|view| read(call, view)),
        _ => Err(SYNTAX.into()),
    }
}

/// `.READS`: runs a batch of read commands.
fn read_batch(call: &Call, view: &mut View) -> Answer {
    let commands = Parts::read(call.args).ok_or(SYNTAX)?.commands;
    let mut reply_bytes = if HEADROOM.is_limited() {
        BATCH_REPLY_BYTES
    } else {
        READS_REPLY_BYTES
    };
    let mut replies = Vec::with_capacity(commands.len());
    for (_, args) in commands {
        let spec = resolve(args)?;
        let Handler::Read(read) = spec.run else {
            return Err(SYNTAX.into());
        };
        replies.push(match read(&Call { spec, args }, view) {
            Ok(reply) => within_batch_limit(reply, &mut reply_bytes)?,
            Err(ended @ (CommandError::Fault(_) | CommandError::Hindered(..))) => {
                return Err(ended);
            }
            Err(refused) => refused.into_reply(),
        });
    }
    Ok(Reply::Array(replies))
}

/// Subtracts a reply's size from `left`. Aborts the batch if its replies are too large; the sender then tries a shorter one.
fn within_batch_limit(reply: Reply, left: &mut usize) -> Answer {
    let is_long = matches!(reply, Reply::Long(_)) || reply.has_long();
    let rest = left.checked_sub(reply.weight()).filter(|_| !is_long);
    *left = rest.ok_or(Obstacle::OtherRegion)?;
    Ok(reply)
}

/// `.SEEN key`: the key's fingerprint for WATCH.
fn seen(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(1);
    let now = view.now();
    let cell = view.cell(key)?;
    Ok(Reply::Bulk(fingerprint(&cell, now, 0)))
}

impl Coordinator {
    /// Fetches a fingerprint of each key's current state from its coordinator, so that `EXEC` can tell whether a watched key has
    /// changed.
    pub async fn seen(
        self: &Arc<Self>,
        db: Db,
        quorum: Quorum,
        keys: &[Bytes],
    ) -> Result<Vec<WatchedKey>, Finished> {
        let ids = keys.iter().map(|key| KeyId(db, Token::of(key))).collect();
        let in_use = &self.steps.watched().in_use.add(ids);
        let reads = keys.iter().map(|key| async move {
            let args = arguments([Bytes::from_static(b".SEEN"), key.clone()]);
            let quorum = Quorum {
                report: false,
                ..quorum
            };
            let finished = self.run(Task::new(&INTERNAL[1], args, db, quorum)).await;
            match finished.reply {
                Reply::Bulk(seen) => Ok(WatchedKey {
                    db,
                    key: key.clone(),
                    seen,
                    in_use: in_use.clone(),
                }),
                Reply::Error(_) => Err(finished),
                _ => Err(Finished::not_done(
                    "the coordinator sent an unexpected reply",
                )),
            }
        });
        try_join_all(reads).await
    }

    /// Returns whether all watched keys are unchanged.
    pub(crate) async fn is_unchanged(
        self: &Arc<Self>,
        quorum: Quorum,
        watched: &[WatchedKey],
    ) -> Result<bool, Finished> {
        for key in watched {
            let now = self
                .seen(key.db, quorum, std::slice::from_ref(&key.key))
                .await?;
            if now.first().is_none_or(|now| now.seen != key.seen) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the keys' region if they all share one.
    pub(crate) fn one_region<'k>(
        &self,
        mut keys: impl Iterator<Item = (Db, &'k Bytes)>,
    ) -> Option<Region> {
        let (db, key) = keys.next()?;
        let region = self.region_of(db, key);
        keys.all(|(db, key)| self.region_of(db, key) == region)
            .then_some(region)
    }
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
            in_use: Arc::default(),
        }];
        let commands = [words("set a 1"), words("mget b c"), words("mset d 2 e 3")];
        let task = task(
            Db(0),
            Quorum::default(),
            &watched,
            commands.iter().map(|args| (Db(0), args)),
        );
        let keys: Vec<&[u8]> = keys(&task.args)
            .into_iter()
            .map(|at| &task.args[at][..])
            .collect();
        assert_eq!(keys, [&b"w"[..], b"a", b"b", b"c", b"d", b"e"]);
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
            assert!(Parts::read(&words(line)).is_none(), "{line}");
            assert!(keys(&words(line)).is_empty());
        }
    }
}

//! The fallback for a command over several regions that cannot be a [step](super::step): a node of 0.2.0 is a member, or the
//! command is too large for `maxmemory`.
//!
//! The command is split into single-region commands, which are not atomic together. A copy is written before its source is
//! deleted. Only the source versions that were read are deleted, so a concurrent write survives.
//!
//! `MIGRATE`, and restoring a backup as new writes (`MISSING`), also copy keys with [internal commands](element_export).
//!
//! Scripts and transactions also fall back if a 0.2.0 node is a member, or if they call a command such as `KEYS`: see
//! `server/command_by_command.rs`, and `exec_in_order` in `server/connection/transaction.rs`.

pub(crate) mod element_export;
mod intersection;
mod lists;
mod restore_keys;
mod set_all;
mod sort;
mod split;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use self::element_export::{KeyOutline, internal, read_of};
use crate::base::id::{Db, Region};
use crate::base::kind::Kind;
use crate::causality::expiry::Deadline;
use crate::causality::{Cell, Clock, Dot, Moment, Payload, Stamp, Value, Version};
use crate::commands::core::across::{Across, KeyByKey};
use crate::commands::core::errors::{NO_SUCH_KEY, SYNTAX, WRONG_TYPE};
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::commands::core::spec::Handler;
use crate::commands::set::{Operation, combine};
use crate::commands::stream::Reading;
use crate::commands::zset::Scored;
use crate::commands::{Call, CommandError, Spec, bitmap, geo, hyperloglog, zset};
use crate::memory::{Growth, HEADROOM};
use crate::model::key_reader::{ExportedElement, ExportedElements, RowPage};
use crate::model::name::name_of;
use crate::model::score::to_value;
use crate::model::{Fault, Image, RowKey, RowSource, View, long_member, summarize};
use crate::replication::pubsub::Publisher;
use crate::replication::{Coordinator, Finished, MANY_ARGUMENTS, Started, Task, Wrote, arguments};
use crate::resp::Reply;

/// The memory overhead of a fetched row, excluding its name and value.
const GATHERED_ROW_BYTES: usize = 320;

impl Coordinator {
    /// Starts a command that spans regions. `regions` has the region of each key, in order.
    pub(super) fn start_key_by_key(
        self: &Arc<Self>,
        mut task: Task,
        regions: &[Region],
    ) -> Started {
        // The pieces are not atomic together, so they must all run even if the client leaves.
        task.requester = None;
        if task.quorum.report {
            return Started::Done(
                Reply::error("ERR REPORT is for commands whose keys lie in one partition").into(),
            );
        }
        let (this, regions) = (self.clone(), regions.to_vec());
        // Run long commands in their own task, so that a client disconnect cannot cancel them halfway. `DYNAMO.TRACE` does not
        // record events from that task.
        let is_long = task.spec.across == Across::Gather || task.args.len() >= MANY_ARGUMENTS;
        let work = async move {
            match task.spec.across {
                Across::Split(combine) => this.run_split(task, &regions, combine).await,
                Across::Gather => this.key_by_key(&task).run_gathering().await,
            }
        };
        Started::Later(if is_long {
            self.detached(work)
        } else {
            Box::pin(work)
        })
    }

    pub(super) fn key_by_key<'a>(self: &'a Arc<Self>, task: &'a Task) -> Fallback<'a> {
        Fallback {
            coordinator: self,
            publisher: &self.publisher,
            task,
        }
    }
}

/// Runs a command whose keys span regions as several single-region commands, without atomicity.
#[derive(Clone, Copy)]
pub(super) struct Fallback<'a> {
    coordinator: &'a Arc<Coordinator>,
    publisher: &'a Publisher,
    task: &'a Task,
}

impl Fallback<'_> {
    async fn run_gathering(self) -> Finished {
        if let Some(waits) = self.task.spec.waits
            && let Err(error) = (waits.timeout)(&self.task.call())
        {
            return error.into();
        }
        let done = match self.task.spec.key_by_key {
            KeyByKey::Rename => self.rename(false).await,
            KeyByKey::RenameIfAbsent => self.rename(true).await,
            KeyByKey::SetAllIfNone => self.set_all_if_none().await,
            KeyByKey::SetAllExpiring => self.set_all_expiring().await,
            KeyByKey::MoveMember => self.move_member().await,
            KeyByKey::StoreSet(operation) => self.store_combined(operation).await,
            KeyByKey::CountCommon(kind) => self.count_common(kind).await,
            KeyByKey::StoreSorted => {
                self.store_scored(|call, view| zset::to_store(call, view))
                    .await
            }
            KeyByKey::StorePlaces | KeyByKey::StorePlacesLast => {
                self.store_scored(|call, view| geo::to_store(call, view))
                    .await
            }
            KeyByKey::BitOperation => self.bit_operation().await,
            KeyByKey::MergeCounts => self.merge_counts().await,
            KeyByKey::Sort => self.sort().await,
            KeyByKey::MoveElement => self.move_between().await,
            KeyByKey::ReadStreams => self.read_streams().await,
            KeyByKey::FirstOf if let Some(waits) = self.task.spec.waits => {
                self.first_of(waits).await
            }
            KeyByKey::Read => self.read_gathered().await,
            KeyByKey::None | KeyByKey::FirstOf => Err(Finished::not_done(format!(
                "{} needs all its keys in one slot",
                self.task.spec.name
            ))),
        };
        done.unwrap_or_else(|failed| failed)
    }

    async fn rename(self, only_new: bool) -> Result<Finished, Finished> {
        let source = self.arg(1);
        let target = self.arg(2);
        let Some(read) = self.read_image(&source).await? else {
            return Ok(Reply::error(NO_SUCH_KEY).into());
        };
        let put = self
            .put_all(&source, self.task.db, &target, &read, only_new)
            .await?;
        if put.reply == Reply::Int(0) {
            return Ok(put);
        }
        let removed = self.remove_read(&source, &read).await?;
        self.publisher
            .notify_generic(self.task.db, "rename_from", &source);
        self.publisher
            .notify_generic(self.task.db, "rename_to", &target);
        Ok(Finished::done(
            if only_new { Reply::Int(1) } else { Reply::ok() },
            put.wrote.and(&removed.wrote),
        ))
    }

    /// Copies a key, within a database or to another one.
    pub(crate) async fn copy(
        self,
        source: &Bytes,
        target: &Bytes,
        db: Db,
        replace: bool,
    ) -> Finished {
        let copied = async {
            let Some(read) = self.read_image(source).await? else {
                return Ok(Reply::Int(0).into());
            };
            let put = self.put_all(source, db, target, &read, !replace).await?;
            if put.reply == Reply::Int(1) {
                self.publisher.notify_generic(db, "copy_to", target);
            }
            Ok(put)
        };
        copied.await.unwrap_or_else(|failed| failed)
    }

    /// `MOVE`: moves a key to database `db`, unless that database already has a key of the same name.
    pub(crate) async fn move_key(self, key: &Bytes, db: Db) -> Finished {
        let moved = async {
            let Some(read) = self.read_image(key).await? else {
                return Ok(Reply::Int(0).into());
            };
            let mut put = self.put_all(key, db, key, &read, true).await?;
            if put.reply == Reply::Int(1) {
                let removed = self.remove_read(key, &read).await?;
                put.wrote.append(&removed.wrote);
                self.publisher
                    .notify_generic(self.task.db, "move_from", key);
                self.publisher.notify_generic(db, "move_to", key);
            }
            Ok(put)
        };
        moved.await.unwrap_or_else(|failed| failed)
    }

    /// `SMOVE`: adds to the target, then removes from the source. Not atomic.
    async fn move_member(self) -> Result<Finished, Finished> {
        let source = self.arg(1);
        let target = self.arg(2);
        let member = self.arg(3);
        let there = self
            .plain("SISMEMBER", [source.clone(), member.clone()])
            .await?;
        // As in Redis, reply 0 if the source key is missing, even if the target key has the wrong type.
        if self.read_image(&source).await?.is_none() {
            return Ok(Reply::Int(0).into());
        }
        self.plain("SCARD", [target.clone()]).await?;
        if there.reply == Reply::Int(0) {
            return Ok(there);
        }
        let added = self.plain("SADD", [target, member.clone()]).await?;
        let removed = self.plain("SREM", [source, member]).await;
        let removed = removed.map_err(|_| {
            Finished::unknown("the member is in its new set and may still be in the old")
        })?;
        Ok(Finished::done(
            Reply::Int(1),
            added.wrote.and(&removed.wrote),
        ))
    }

    /// `SINTERSTORE` and related commands: fetches the source sets, and overwrites the target with the result.
    async fn store_combined(self, operation: Operation) -> Result<Finished, Finished> {
        let keys = self.task.args.get(2..).unwrap_or_default();
        let mut rows = self.gather_rows(keys.iter()).await?;
        let elements = self.over(&mut rows, |view| combine(view, keys, operation, u64::MAX))?;
        let exported_elements = elements
            .into_iter()
            .map(|it| encode_element(Kind::Set, it.name, Bytes::new()));
        self.store_rows(&self.arg(1), exported_elements).await
    }

    /// Overwrites `target` with a collection of these elements.
    async fn store_rows(
        self,
        target: &Bytes,
        exported_elements: impl Iterator<Item = Bytes>,
    ) -> Result<Finished, Finished> {
        let head = [target.clone(), "1".into(), "-".into(), "0".into()];
        let args = head.into_iter().chain(exported_elements).collect();
        let done = self.run_internal(self.task.db, ".FILL", args).await?;
        if done.reply != Reply::Int(0) {
            self.publisher.notify_own(self.task, target);
        }
        Ok(done)
    }

    /// Overwrites the destination key with the sorted set that `combine` computes from the other keys. The destination is the
    /// command's first key, or its last if an option such as `STORE` names it.
    async fn store_scored(
        self,
        combine: fn(&Call, &mut View) -> Result<Vec<Scored>, CommandError>,
    ) -> Result<Finished, Finished> {
        let call = self.task.call();
        let keys: Vec<&Bytes> = self.task.call().keys().collect();
        let is_last = self.task.spec.key_by_key == KeyByKey::StorePlacesLast;
        let split = if is_last {
            keys.split_last()
        } else {
            keys.split_first()
        };
        let (target, sources) = split.ok_or_else(|| {
            Finished::not_done("unexpected internal reply: a list of keys was expected")
        })?;
        let mut rows = self.gather_rows(sources.iter().copied()).await?;
        let members = self.over(&mut rows, |view| combine(&call, view))?;
        let exported_elements = members
            .into_iter()
            .map(|it| encode_element(Kind::Zset, name_of(&it.member), to_value(it.score)));
        self.store_rows(target, exported_elements).await
    }

    /// Fetches all keys of a read-only command, and evaluates it locally.
    async fn read_gathered(self) -> Result<Finished, Finished> {
        let mut rows = self.gather_rows(self.task.call().keys()).await?;
        let Handler::Read(command) = self.task.spec.run else {
            return Ok(Reply::error(SYNTAX).into());
        };
        let call = self.task.call();
        let answer = self.over(&mut rows, |view| command(&call, view));
        Ok(answer.into())
    }

    fn over<T>(self, rows: &mut Gathered, read: impl FnOnce(&mut View) -> T) -> T {
        let now = self.coordinator.env.now_ms();
        let moment = Moment {
            now,
            stamp: Stamp::at(now),
        };
        read(&mut View::new(
            rows,
            self.coordinator.replica.sealer(),
            self.task.db,
            moment,
        ))
    }

    /// Fetches the full contents of `keys` from their coordinators, and rebuilds their rows in memory, so that a command can be
    /// evaluated on this node.
    async fn gather_rows(self, keys: impl Iterator<Item = &Bytes>) -> Result<Gathered, Finished> {
        let mut rows = Gathered::default();
        for key in keys {
            let head = RowKey::head(self.task.db, key);
            let Some(read) = self.read_image(key).await? else {
                continue;
            };
            let mut cell = read.image.as_ref().map(cell_of).unwrap_or_default();
            let mut summary = summarize::recount(&cell, &cell);
            let mut from = Some(Bytes::new()).filter(|_| read.more);
            while let Some(first) = from {
                let (page, next) = self.read_exported_elements(key, first).await?;
                for ExportedElement { tag, name, image } in page {
                    let row = long_member::row_of(&head, tag, &name);
                    let mut cell = cell_of(&image);
                    if let Some(member) = long_member::within(&head, tag, &name) {
                        long_member::attach(&mut cell, member);
                    }
                    summarize::count_row(&mut summary, &row, &cell, |_, _| 0);
                    let index = summarize::index_of(&head, tag, &row, &cell);
                    for (row, cell) in index.into_iter().chain([(row, cell)]) {
                        rows.keep(row, cell)?;
                    }
                }
                from = next;
            }
            cell.set_summary(Some(Box::new(summary)));
            rows.keep(head, cell)?;
        }
        Ok(rows)
    }

    async fn read_exported_elements(
        self,
        key: &Bytes,
        from: Bytes,
    ) -> Result<ExportedElements, Finished> {
        let done = self
            .run_internal(self.task.db, ".PARCELS", vec![key.clone(), from])
            .await?;
        let odd =
            || Finished::not_done("unexpected internal reply: rows of a collection were expected");
        let Reply::Array(parts) = done.reply else {
            return Err(odd());
        };
        let mut parts = parts.into_iter();
        let mut page = Vec::new();
        let next = match parts.next() {
            Some(Reply::Bulk(next)) => Some(next),
            _ => None,
        };
        for part in parts {
            let Reply::Bulk(raw) = part else {
                return Err(odd());
            };
            page.push(element_export::decode(&raw).map_err(|_| odd())?);
        }
        Ok((page, next))
    }

    /// Copies `source` to `target`: first its string value, which the caller has fetched, then its elements a page at a time.
    async fn put_all(
        self,
        source: &Bytes,
        db: Db,
        target: &Bytes,
        read: &KeyOutline,
        only_new: bool,
    ) -> Result<Finished, Finished> {
        let mut put = self
            .put_image(db, target, read.image.as_ref(), only_new)
            .await?;
        if put.reply == Reply::Int(0) {
            return Ok(put);
        }
        let mut from = Some(Bytes::new()).filter(|_| read.more);
        let mut ends = element_export::text_of(read.ends);
        while let Some(first) = from {
            let (page, next) = self.read_exported_elements(source, first).await?;
            let text = if read.image.is_some() { "1" } else { "0" };
            let head = [
                target.clone(),
                "0".into(),
                std::mem::replace(&mut ends, "-".into()),
                text.into(),
            ];
            let args = head
                .into_iter()
                .chain(page.iter().map(element_export::encode))
                .collect();
            let filled = self.run_internal(db, ".FILL", args).await;
            let filled = filled.map_err(|_| {
                Finished::unknown("the key was only partly written under its new name")
            })?;
            put.wrote.append(&filled.wrote);
            from = next;
        }
        Ok(put)
    }

    /// BITOP: reads its sources, then sets or removes its target.
    async fn bit_operation(self) -> Result<Finished, Finished> {
        let call = self.task.call();
        let operation = bitmap::operation(&call)?;
        let (mut texts, mut growth) = (Vec::new(), HEADROOM.growth());
        for key in call.cursor(3).rest() {
            let read = self.read_image(key).await?;
            if read.as_ref().is_some_and(|read| read.more) {
                return Err(Reply::error(WRONG_TYPE).into());
            }
            let image = read.and_then(|read| read.image);
            let text = image.map(|image| image.winner.0).unwrap_or_default();
            growth.keep(text.len())?;
            texts.push(text);
        }
        let target = self.arg(2);
        let out = operation.of(&texts);
        let len = out.len();
        let name = if out.is_empty() { "DEL" } else { "SET" };
        let value = (len > 0).then(|| Bytes::from(out));
        let args = [target].into_iter().chain(value).collect();
        let done = self.run_as(name, args).await?;
        Ok(Finished::done(Reply::Int(len as i64), done.wrote))
    }

    /// `PFMERGE`: reads all keys, the target first, so that the first key of a wrong type causes
    /// the error. Then merges their registers into the target.
    async fn merge_counts(self) -> Result<Finished, Finished> {
        let keys = self.task.args.get(1..).unwrap_or_default();
        let mut rows = self.gather_rows(keys.iter()).await?;
        let merged = self.over(&mut rows, |view| hyperloglog::merged(keys, view))?;
        let done = self
            .run_internal(self.task.db, ".PFMERGE", vec![self.arg(1), merged])
            .await?;
        self.publisher.notify_own(self.task, &self.arg(1));
        Ok(done)
    }

    /// `XREAD` and `XREADGROUP`: reads each stream at its coordinator, after checking that any consumer group exists on all of
    /// them.
    async fn read_streams(self) -> Result<Finished, Finished> {
        let call = self.task.call();
        let asked = Reading::parse(&call)?;
        for (key, _) in asked.each() {
            let Some((group, _)) = asked.group else { break };
            let pending = [
                key.clone(),
                group.clone(),
                "-".into(),
                "+".into(),
                "0".into(),
            ];
            self.plain("XPENDING", pending)
                .await
                .map_err(|failed| match failed.outcome {
                    CommandOutcome::NotDone(Obstacle::NoGroup) => {
                        Reading::no_group(key, group).into()
                    }
                    _ => failed,
                })?;
        }
        let mut found = Vec::new();
        let mut wrote = Wrote::default();
        let mut ids = Vec::new();
        for (key, id) in asked.each() {
            let options = self.task.args.iter().take(asked.at).chain([key, id]);
            let done = Box::pin(self.coordinator.run_streamed(Task {
                args: arguments(options.cloned()),
                ..self.task.clone()
            }))
            .await;
            match done.reply {
                Reply::Named(entries) => found.extend(entries),
                Reply::NotYet(args) => ids.extend(args.last().cloned()),
                Reply::NilArray => ids.push(id.clone()),
                _ => return Err(done),
            }
            wrote.append(&done.wrote);
        }
        let before = self
            .task
            .args
            .iter()
            .take(asked.at + asked.streams)
            .cloned();
        let not_yet = || Reply::NotYet(before.chain(ids).collect());
        Ok(Finished::done(
            if found.is_empty() {
                not_yet()
            } else {
                Reply::Named(found)
            },
            wrote,
        ))
    }

    async fn read_image(self, key: &Bytes) -> Result<Option<KeyOutline>, Finished> {
        let done = self
            .run_internal(self.task.db, ".IMAGE", vec![key.clone()])
            .await?;
        match done.reply {
            Reply::Nil => Ok(None),
            Reply::Array(parts) => read_of(parts)
                .map(Some)
                .ok_or_else(|| Finished::not_done("a serialized key has no value")),
            _ => Err(Finished::not_done(
                "unexpected internal reply: a serialized key was expected",
            )),
        }
    }

    async fn put_image(
        self,
        db: Db,
        key: &Bytes,
        image: Option<&Image>,
        only_new: bool,
    ) -> Result<Finished, Finished> {
        let mut args = vec![
            key.clone(),
            Bytes::from_static(if only_new { b"1" } else { b"0" }),
        ];
        for (data, deadline) in image
            .iter()
            .flat_map(|image| [&image.winner].into_iter().chain(&image.siblings))
        {
            args.push(data.clone());
            args.push(element_export::text_of(*deadline));
        }
        self.run_internal(db, ".PUT", args).await
    }

    async fn remove_read(self, key: &Bytes, read: &KeyOutline) -> Result<Finished, Finished> {
        let removed = self
            .run_internal(
                self.task.db,
                ".REMOVE",
                vec![key.clone(), read.context.clone()],
            )
            .await;
        removed.map_err(|_| {
            Finished::unknown(
                "the key exists under its new name and may still exist under the old name",
            )
        })
    }

    /// Runs the command `name` with this task's database and quorums. Also replaces the name in the arguments, because a peer
    /// looks up a forwarded command by that name.
    async fn run_as(self, name: &'static str, args: Vec<Bytes>) -> Result<Finished, Finished> {
        let mut task = self.task.clone();
        task.spec = known(name)?;
        task.args = arguments([name.into()].into_iter().chain(args));
        self.try_run(task).await
    }

    /// Runs an ordinary command at its key's coordinator.
    async fn plain(
        self,
        name: &'static str,
        args: impl IntoIterator<Item = Bytes>,
    ) -> Result<Finished, Finished> {
        let spec = crate::commands::find(name.as_bytes()).ok_or_else(|| {
            Finished::not_done("internal error: a command is missing from the command table")
        })?;
        self.run_named(self.task.db, spec, args).await
    }

    /// Runs an internal command at its key's coordinator. An error reply is returned as `Err`.
    pub(super) async fn run_internal(
        self,
        db: Db,
        name: &'static str,
        args: Vec<Bytes>,
    ) -> Result<Finished, Finished> {
        let spec = internal(name.as_bytes()).ok_or_else(|| {
            Finished::not_done(
                "an internal command is missing from the command table; this is a bug in redynamo",
            )
        })?;
        self.run_named(db, spec, args).await
    }

    fn arg(self, at: usize) -> Bytes {
        self.task.args.get(at).cloned().unwrap_or_default()
    }

    async fn run_named(
        self,
        db: Db,
        spec: &'static Spec,
        args: impl IntoIterator<Item = Bytes>,
    ) -> Result<Finished, Finished> {
        let args = arguments([spec.name.into()].into_iter().chain(args));
        self.try_run(Task::new(spec, args, db, self.task.quorum))
            .await
    }

    /// Runs a command to its end. An error reply is returned as `Err`.
    async fn try_run(self, task: Task) -> Result<Finished, Finished> {
        let done = Box::pin(self.coordinator.run(task)).await;
        if done.reply.is_error() {
            Err(done)
        } else {
            Ok(done)
        }
    }
}

/// Fetched rows that a `View` can read, and the memory reserved for processing them.
struct Gathered(BTreeMap<Bytes, Arc<Cell>>, Growth);

impl Default for Gathered {
    fn default() -> Gathered {
        Gathered(BTreeMap::new(), HEADROOM.growth())
    }
}

impl Gathered {
    /// Adds a row, or fails if memory is short.
    fn keep(&mut self, row: Bytes, cell: Cell) -> Result<(), Finished> {
        let values = cell.versions().iter().map(|it| it.payload.data_len());
        let bytes = GATHERED_ROW_BYTES + row.len() + values.sum::<usize>();
        self.1.keep(bytes)?;
        self.0.insert(row, Arc::new(cell));
        Ok(())
    }
}

impl RowSource for Gathered {
    fn head(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        Ok(self.0.get(row).cloned().unwrap_or_default())
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let within = self.0.range(from.clone()..to.clone());
        let rows: Vec<_> = within
            .map(|(row, cell)| (row.clone(), cell.clone()))
            .take(limit + 1)
            .collect();
        let next = rows.get(limit).map(|(row, _)| row.clone());
        Ok((
            rows.into_iter()
                .take(limit)
                .filter(|(row, _)| !RowKey::is_head(row))
                .collect(),
            next,
        ))
    }

    fn clock(&self, _: &[u8]) -> Clock {
        Clock::new()
    }
}

/// Builds a cell from a value and its siblings. The winning value gets the highest dot, so that reads still return it.
fn cell_of(image: &Image) -> Cell {
    let values = image.siblings.iter().chain([&image.winner]);
    Cell::of(values.zip(1..).map(|((data, deadline), counter)| {
        let value = Value {
            deadline: deadline.ms(),
            ..Value::plain(data.clone())
        };
        let dot = Dot::new(crate::base::id::ActorId(0), counter);
        Version {
            dot,
            stamp: Stamp::default(),
            payload: Payload::Value(value),
        }
    }))
}

fn known(name: &'static str) -> Result<&'static Spec, Finished> {
    crate::commands::find(name.as_bytes())
        .ok_or_else(|| Finished::not_done(format!("{name} is missing")))
}

/// Encodes a collection element without expiry or siblings as an argument of the internal `.FILL` command.
fn encode_element(kind: Kind, name: Bytes, value: Bytes) -> Bytes {
    let image = Image {
        winner: (value, Deadline::Never),
        siblings: Vec::new(),
    };
    let tag = kind.tag();
    element_export::encode(&ExportedElement { tag, name, image })
}

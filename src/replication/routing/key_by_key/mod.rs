//! Runs a command over several regions that is too large for `maxmemory` as one step, such as a `DEL` of very many keys or a
//! `RENAME` of a large collection.
//!
//! The command is split into single-region commands, which are not atomic together. A copy is written before its source is
//! deleted. Only the source versions that were read are deleted, so a concurrent write survives.
//!
//! `MIGRATE`, and restoring a backup as new writes (`MISSING`), also copy keys with [internal commands](element_export).

pub(crate) mod element_export;
mod intersection;
mod split;

use std::sync::Arc;

use bytes::Bytes;

use self::element_export::{KeyOutline, internal_spec, parse_key_outline};
use super::Router;
use crate::base::id::Db;
use crate::commands::Spec;
use crate::commands::core::across::KeyByKey;
use crate::commands::core::errors::NO_SUCH_KEY;
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::commands::generic::copy::CopyTarget;
use crate::memory::NoHeadroom;
use crate::model::VisibleValues;
use crate::model::key_reader::ExportedElements;
use crate::replication::shared::hooks::Subscribers;
use crate::replication::{Finished, Started, Task, arguments};
use crate::resp::Reply;

/// Returns whether a step that ended with `outcome` may succeed key by key.
pub(super) fn may_succeed_key_by_key(task: &Task, outcome: CommandOutcome) -> bool {
    outcome == CommandOutcome::NotDone(Obstacle::NoMemory) && task.spec.key_by_key != KeyByKey::None
}

impl Router {
    /// Starts a command in pieces, or refuses it for lack of memory if its pieces would be no smaller.
    pub(super) fn start_key_by_key(self: &Arc<Self>, task: Task) -> Started {
        // The pieces are not atomic together, so they must all run even if the client leaves.
        let (this, task) = (
            self.clone(),
            Task::new(task.spec, task.args, task.db, task.quorum),
        );
        Started::Later(self.spawn_detached(async move {
            let fallback = this.key_by_key(&task);
            let done = match task.spec.key_by_key {
                KeyByKey::None => Err(NoHeadroom.into()),
                KeyByKey::Split(combine) => return this.run_split(task, combine).await,
                KeyByKey::Rename => fallback.rename(false).await,
                KeyByKey::RenameIfAbsent => fallback.rename(true).await,
                KeyByKey::Copy => fallback.copy_or_move().await,
                KeyByKey::CountCommon(kind) => fallback.count_intersection(kind).await,
            };
            done.unwrap_or_else(|failed| failed)
        }))
    }

    pub(crate) fn key_by_key<'a>(self: &'a Arc<Self>, task: &'a Task) -> KeyByKeyRunner<'a> {
        KeyByKeyRunner {
            router: self,
            publisher: &self.publisher,
            task,
        }
    }
}

/// Runs a command whose keys span regions as several single-region commands, without atomicity.
#[derive(Clone, Copy)]
pub(crate) struct KeyByKeyRunner<'a> {
    router: &'a Arc<Router>,
    publisher: &'a Arc<dyn Subscribers>,
    task: &'a Task,
}

impl KeyByKeyRunner<'_> {
    async fn rename(self, only_new: bool) -> Result<Finished, Finished> {
        let source = self.arg(1);
        let target = self.arg(2);
        let Some(read) = self.read_outline(&source).await? else {
            return Ok(Reply::error(NO_SUCH_KEY).into());
        };
        let put = self
            .copy_key(&source, self.task.db, &target, &read, only_new)
            .await?;
        if put.reply == Reply::Int(0) {
            return Ok(put);
        }
        let removed = self.remove_read_versions(&source, &read).await?;
        self.publisher
            .notify_generic(self.task.db, "rename_from", &source);
        self.publisher
            .notify_generic(self.task.db, "rename_to", &target);
        Ok(Finished::done(
            if only_new { Reply::Int(1) } else { Reply::ok() },
            put.wrote.followed_by(&removed.wrote),
        ))
    }

    async fn copy_or_move(self) -> Result<Finished, Finished> {
        let (source, own) = (self.arg(1), self.task.db);
        let CopyTarget {
            db,
            key,
            replace,
            moves,
        } = CopyTarget::of(&self.task.call(), own)?;
        let Some(read) = self.read_outline(&source).await? else {
            return Ok(Reply::Int(0).into());
        };
        let mut put = self.copy_key(&source, db, &key, &read, !replace).await?;
        if put.reply == Reply::Int(1) {
            if moves {
                put.wrote
                    .append(&self.remove_read_versions(&source, &read).await?.wrote);
                self.publisher.notify_generic(own, "move_from", &source);
            }
            self.publisher
                .notify_generic(db, if moves { "move_to" } else { "copy_to" }, &key);
        }
        Ok(put)
    }

    async fn read_exported_elements(
        self,
        key: &Bytes,
        from: Bytes,
    ) -> Result<ExportedElements, Finished> {
        let done = self
            .run_internal(self.task.db, ".PARCELS", vec![key.clone(), from])
            .await?;
        let odd = || {
            Finished::too_few_replicas(
                "unexpected internal reply: rows of a collection were expected",
            )
        };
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
    async fn copy_key(
        self,
        source: &Bytes,
        db: Db,
        target: &Bytes,
        read: &KeyOutline,
        only_new: bool,
    ) -> Result<Finished, Finished> {
        let mut put = self
            .put_value_and_siblings(db, target, read.image.as_ref(), only_new)
            .await?;
        if put.reply == Reply::Int(0) {
            return Ok(put);
        }
        let mut from = Some(Bytes::new()).filter(|_| read.more);
        let mut ends = element_export::deadline_argument(read.ends);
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
                Finished::unknown_outcome("the key was only partly written under its new name")
            })?;
            put.wrote.append(&filled.wrote);
            from = next;
        }
        Ok(put)
    }

    async fn read_outline(self, key: &Bytes) -> Result<Option<KeyOutline>, Finished> {
        let done = self
            .run_internal(self.task.db, ".IMAGE", vec![key.clone()])
            .await?;
        match done.reply {
            Reply::Nil => Ok(None),
            Reply::Array(parts) => parse_key_outline(parts)
                .map(Some)
                .ok_or_else(|| Finished::too_few_replicas("a serialized key has no value")),
            _ => Err(Finished::too_few_replicas(
                "unexpected internal reply: a serialized key was expected",
            )),
        }
    }

    pub(crate) async fn put_value_and_siblings(
        self,
        db: Db,
        key: &Bytes,
        image: Option<&VisibleValues>,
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
            args.push(element_export::deadline_argument(*deadline));
        }
        self.run_internal(db, ".PUT", args).await
    }

    async fn remove_read_versions(
        self,
        key: &Bytes,
        read: &KeyOutline,
    ) -> Result<Finished, Finished> {
        let removed = self
            .run_internal(
                self.task.db,
                ".REMOVE",
                vec![key.clone(), read.context.clone()],
            )
            .await;
        removed.map_err(|_| {
            Finished::unknown_outcome(
                "the key exists under its new name and may still exist under the old name",
            )
        })
    }

    /// Runs an ordinary command at its key's coordinator.
    async fn run_command(
        self,
        name: &'static str,
        args: impl IntoIterator<Item = Bytes>,
    ) -> Result<Finished, Finished> {
        let spec = crate::commands::find(name.as_bytes()).ok_or_else(|| {
            Finished::too_few_replicas(
                "internal error: a command is missing from the command table",
            )
        })?;
        self.run_spec(self.task.db, spec, args).await
    }

    /// Runs an internal command at its key's coordinator. An error reply is returned as `Err`.
    pub(crate) async fn run_internal(
        self,
        db: Db,
        name: &'static str,
        args: Vec<Bytes>,
    ) -> Result<Finished, Finished> {
        let spec = internal_spec(name.as_bytes()).ok_or_else(|| {
            Finished::too_few_replicas(
                "an internal command is missing from the command table; this is a bug in redynamo",
            )
        })?;
        self.run_spec(db, spec, args).await
    }

    fn arg(self, at: usize) -> Bytes {
        self.task.args.get(at).cloned().unwrap_or_default()
    }

    pub(crate) async fn run_spec(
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
        let done = Box::pin(self.router.run(task)).await;
        if done.reply.is_error() {
            Err(done)
        } else {
            Ok(done)
        }
    }
}

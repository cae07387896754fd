//! Runs a command over several regions that is too large for `maxmemory` as one step, such as a `DEL` of very many keys or a
//! `RENAME` of a large collection.
//!
//! The command is split into single-region commands, which are not atomic together. A copy is written before its source is
//! deleted. Only the source versions that were read are deleted, so a concurrent write survives.
//!
//! `MIGRATE`, and restoring a backup as new writes (`MISSING`), also copy keys with [internal commands](element_export).

pub mod element_export;
mod intersection;
mod split;

use std::sync::Arc;

use bytes::Bytes;

use self::element_export::{KeyWithoutElements, find_internal_command, parse_key_without_elements};
use super::Router;
use crate::shared::hooks::Subscribers;
use crate::{CommandResult, StartedCommand, Task, arguments};
use redynamo_base::id::Db;
use redynamo_base::memory::NoHeadroom;
use redynamo_commands::Spec;
use redynamo_commands::core::across::KeyByKey;
use redynamo_commands::core::errors::NO_SUCH_KEY;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::generic::copy::CopyTarget;
use redynamo_model::VisibleValues;
use redynamo_model::key_reader::ExportedElements;
use redynamo_resp::Reply;

/// Returns whether a step that ended with `outcome` may succeed key by key.
pub(super) fn may_succeed_key_by_key(task: &Task, outcome: CommandOutcome) -> bool {
    outcome == CommandOutcome::NotDone(Obstacle::NoMemory) && task.spec.key_by_key != KeyByKey::None
}

impl Router {
    /// Starts a command in pieces, or refuses it for lack of memory if its pieces would be no smaller.
    pub(super) fn start_key_by_key(self: &Arc<Self>, task: Task) -> StartedCommand {
        // The pieces are not atomic together, so they must all run even if the client leaves.
        let (this, task) = (
            self.clone(),
            Task::new(task.spec, task.args, task.db, task.quorum),
        );
        StartedCommand::Later(self.spawn_detached(async move {
            let fallback = this.key_by_key_runner(&task);
            let done = match task.spec.key_by_key {
                KeyByKey::None => Err(NoHeadroom.into()),
                KeyByKey::Split(combine) => return this.run_split_by_region(task, combine).await,
                KeyByKey::Rename => fallback.rename(false).await,
                KeyByKey::RenameIfAbsent => fallback.rename(true).await,
                KeyByKey::Copy => fallback.copy_or_move().await,
                KeyByKey::CountCommon(kind) => fallback.count_intersection(kind).await,
            };
            done.unwrap_or_else(|failed| failed)
        }))
    }

    pub fn key_by_key_runner<'a>(self: &'a Arc<Self>, task: &'a Task) -> KeyByKeyRunner<'a> {
        KeyByKeyRunner {
            router: self,
            publisher: &self.publisher,
            task,
        }
    }
}

/// Runs a command whose keys span regions as several single-region commands, without atomicity.
#[derive(Clone, Copy)]
pub struct KeyByKeyRunner<'a> {
    router: &'a Arc<Router>,
    publisher: &'a Arc<dyn Subscribers>,
    task: &'a Task,
}

impl KeyByKeyRunner<'_> {
    async fn rename(self, only_if_absent: bool) -> Result<CommandResult, CommandResult> {
        let source = self.arg(1);
        let target = self.arg(2);
        let Some(read) = self.read_key_without_elements(&source).await? else {
            return Ok(Reply::error(NO_SUCH_KEY).into());
        };
        let put = self
            .copy_key(&source, self.task.db, &target, &read, only_if_absent)
            .await?;
        if put.reply == Reply::Int(0) {
            return Ok(put);
        }
        let removed = self.remove_copied_versions(&source, &read).await?;
        self.publisher
            .publish_generic_keyspace_event(self.task.db, "rename_from", &source);
        self.publisher
            .publish_generic_keyspace_event(self.task.db, "rename_to", &target);
        Ok(CommandResult::completed(
            if only_if_absent {
                Reply::Int(1)
            } else {
                Reply::ok()
            },
            put.wrote.followed_by(&removed.wrote),
        ))
    }

    async fn copy_or_move(self) -> Result<CommandResult, CommandResult> {
        let (source, own) = (self.arg(1), self.task.db);
        let CopyTarget {
            db,
            key,
            replace,
            moves,
        } = CopyTarget::of(&self.task.as_call(), own)?;
        let Some(read) = self.read_key_without_elements(&source).await? else {
            return Ok(Reply::Int(0).into());
        };
        let mut put = self.copy_key(&source, db, &key, &read, !replace).await?;
        if put.reply == Reply::Int(1) {
            if moves {
                put.wrote
                    .append(&self.remove_copied_versions(&source, &read).await?.wrote);
                self.publisher
                    .publish_generic_keyspace_event(own, "move_from", &source);
            }
            self.publisher.publish_generic_keyspace_event(
                db,
                if moves { "move_to" } else { "copy_to" },
                &key,
            );
        }
        Ok(put)
    }

    async fn read_exported_elements(
        self,
        key: &Bytes,
        cursor: Bytes,
    ) -> Result<ExportedElements, CommandResult> {
        let done = self
            .run_internal_command(self.task.db, ".PARCELS", vec![key.clone(), cursor])
            .await?;
        let odd = || {
            CommandResult::too_few_replicas(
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
        source_state: &KeyWithoutElements,
        only_if_absent: bool,
    ) -> Result<CommandResult, CommandResult> {
        let mut put = self
            .put_value_and_siblings(db, target, source_state.image.as_ref(), only_if_absent)
            .await?;
        if put.reply == Reply::Int(0) {
            return Ok(put);
        }
        let mut from = source_state.more.then(Bytes::new);
        let mut ends = element_export::deadline_argument(source_state.ends);
        while let Some(first) = from {
            let (page, next) = self.read_exported_elements(source, first).await?;
            let text = if source_state.image.is_some() {
                "1"
            } else {
                "0"
            };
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
            let filled = self.run_internal_command(db, ".FILL", args).await;
            let filled = filled.map_err(|_| {
                CommandResult::unknown_outcome("the key was only partly written under its new name")
            })?;
            put.wrote.append(&filled.wrote);
            from = next;
        }
        Ok(put)
    }

    async fn read_key_without_elements(
        self,
        key: &Bytes,
    ) -> Result<Option<KeyWithoutElements>, CommandResult> {
        let done = self
            .run_internal_command(self.task.db, ".IMAGE", vec![key.clone()])
            .await?;
        match done.reply {
            Reply::Nil => Ok(None),
            Reply::Array(parts) => parse_key_without_elements(parts)
                .map(Some)
                .ok_or_else(|| CommandResult::too_few_replicas("a serialized key has no value")),
            _ => Err(CommandResult::too_few_replicas(
                "unexpected internal reply: a serialized key was expected",
            )),
        }
    }

    pub async fn put_value_and_siblings(
        self,
        db: Db,
        key: &Bytes,
        values: Option<&VisibleValues>,
        only_if_absent: bool,
    ) -> Result<CommandResult, CommandResult> {
        let mut args = vec![
            key.clone(),
            Bytes::from_static(if only_if_absent { b"1" } else { b"0" }),
        ];
        for (data, deadline) in values
            .iter()
            .flat_map(|values| [&values.winner].into_iter().chain(&values.siblings))
        {
            args.push(data.clone());
            args.push(element_export::deadline_argument(*deadline));
        }
        self.run_internal_command(db, ".PUT", args).await
    }

    async fn remove_copied_versions(
        self,
        key: &Bytes,
        source_state: &KeyWithoutElements,
    ) -> Result<CommandResult, CommandResult> {
        let removed = self
            .run_internal_command(
                self.task.db,
                ".REMOVE",
                vec![key.clone(), source_state.context.clone()],
            )
            .await;
        removed.map_err(|_| {
            CommandResult::unknown_outcome(
                "the key exists under its new name and may still exist under the old name",
            )
        })
    }

    /// Runs an ordinary command at its key's coordinator.
    async fn run_command(
        self,
        name: &'static str,
        args: impl IntoIterator<Item = Bytes>,
    ) -> Result<CommandResult, CommandResult> {
        let spec = redynamo_commands::find(name.as_bytes()).ok_or_else(|| {
            CommandResult::too_few_replicas(
                "internal error: a command is missing from the command table",
            )
        })?;
        self.run_command_by_spec(self.task.db, spec, args).await
    }

    /// Runs an internal command at its key's coordinator. An error reply is returned as `Err`.
    pub async fn run_internal_command(
        self,
        db: Db,
        name: &'static str,
        args: Vec<Bytes>,
    ) -> Result<CommandResult, CommandResult> {
        let spec = find_internal_command(name.as_bytes()).ok_or_else(|| {
            CommandResult::too_few_replicas(
                "an internal command is missing from the command table; this is a bug in redynamo",
            )
        })?;
        self.run_command_by_spec(db, spec, args).await
    }

    fn arg(self, index: usize) -> Bytes {
        self.task.args.get(index).cloned().unwrap_or_default()
    }

    pub async fn run_command_by_spec(
        self,
        db: Db,
        spec: &'static Spec,
        args: impl IntoIterator<Item = Bytes>,
    ) -> Result<CommandResult, CommandResult> {
        let args = arguments([spec.name.into()].into_iter().chain(args));
        self.run_and_fail_on_error_reply(Task::new(spec, args, db, self.task.quorum))
            .await
    }

    /// Runs a command to its end. An error reply is returned as `Err`.
    async fn run_and_fail_on_error_reply(self, task: Task) -> Result<CommandResult, CommandResult> {
        let done = Box::pin(self.router.run(task)).await;
        if done.reply.is_error() {
            Err(done)
        } else {
            Ok(done)
        }
    }
}

//! The source side of `MIGRATE`: a key is dumped at its coordinator, and later deleted there unless it has changed.

use std::sync::Arc;

use bytes::Bytes;

use super::Executor;
use redynamo_commands::core::spec::Spec;
use redynamo_commands::dump::encode_whole;
use redynamo_commands::{Answer, Call, CommandError};
use redynamo_model::{Draft, View};
use redynamo_replica::fingerprint;
use redynamo_replication::routing::key_by_key::element_export;
use redynamo_replication::shared::hooks::Subscribers;
use redynamo_replication::{CommandResult, Task};
use redynamo_resp::Reply;
use redynamo_resp::parts::items;

pub(super) static DUMP: Spec = element_export::read_command_spec(".DUMP", "key", dump).arity(2);
pub(super) static DELETE_IF: Spec =
    element_export::write_command_spec(".DELIF", "key fingerprint", delete_if_unchanged).arity(3);

/// A key serialized for `MIGRATE`.
pub struct DumpedKey {
    pub key: Bytes,
    /// The value in `DUMP` format.
    pub payload: Bytes,
    /// The remaining time to live in milliseconds; 0 if the key does not expire.
    pub ttl_ms: i64,
    fingerprint: Bytes,
}

impl Executor {
    /// Serializes a key; `None` if it does not exist.
    pub async fn dump(
        self: &Arc<Self>,
        task: &Task,
        key: Bytes,
    ) -> Result<Option<DumpedKey>, CommandResult> {
        let done = self
            .key_by_key_runner(task)
            .run_command_by_spec(task.db, &DUMP, vec![key.clone()])
            .await?;
        match items(&done.reply) {
            [
                Reply::Bulk(payload),
                Reply::Int(ttl_ms),
                Reply::Bulk(fingerprint),
            ] => Ok(Some(DumpedKey {
                key,
                payload: payload.clone(),
                ttl_ms: *ttl_ms,
                fingerprint: fingerprint.clone(),
            })),
            _ if done.reply == Reply::Nil => Ok(None),
            _ => Err(CommandResult::too_few_replicas(
                "unexpected internal reply: a DUMP payload was expected",
            )),
        }
    }

    /// Deletes a dumped key. Returns `None` and keeps the key if it has changed since the dump.
    pub async fn delete_dumped_key_if_unchanged(
        self: &Arc<Self>,
        task: &Task,
        dumped: &DumpedKey,
    ) -> Result<Option<CommandResult>, CommandResult> {
        let done = self
            .key_by_key_runner(task)
            .run_command_by_spec(
                task.db,
                &DELETE_IF,
                vec![dumped.key.clone(), dumped.fingerprint.clone()],
            )
            .await;
        let done = done.map_err(|_| {
            CommandResult::unknown_outcome(
                "a key was copied to the target and may still exist on this server",
            )
        })?;
        if done.reply != Reply::Int(1) {
            return Ok(None);
        }
        <dyn Subscribers>::publish_generic_keyspace_event(
            &*self.publisher,
            task.db,
            "del",
            &dumped.key,
        );
        Ok(Some(done))
    }
}

impl DumpedKey {
    /// Serializes a key; `None` if it does not exist.
    pub fn dump(view: &mut View, key: &Bytes) -> Result<Option<DumpedKey>, CommandError> {
        let (Some(encoded), now) = (encode_whole(view, key)?, view.now()) else {
            return Ok(None);
        };
        let ttl_ms = encoded
            .expires_ms
            .map_or(0, |ms| ms.saturating_sub(now).max(1));
        Ok(Some(DumpedKey {
            key: key.clone(),
            payload: encoded.value.payload(),
            ttl_ms: ttl_ms.try_into().unwrap_or(i64::MAX),
            fingerprint: fingerprint(&*view.cell(key)?, now, 0),
        }))
    }
}

/// `.DUMP key`: returns the key's `DUMP` payload, time to live and fingerprint.
fn dump(call: &Call, view: &mut View) -> Answer {
    let parts = |it: DumpedKey| {
        [
            Reply::Bulk(it.payload),
            Reply::Int(it.ttl_ms),
            Reply::Bulk(it.fingerprint),
        ]
    };
    Ok(DumpedKey::dump(view, call.arg(1))?
        .map(parts)
        .map_or(Reply::Nil, Reply::array))
}

/// `.DELIF key fingerprint`: deletes the key if its fingerprint matches. Returns 1 if it was deleted.
fn delete_if_unchanged(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let is_unchanged = fingerprint(&*draft.head_cell(key)?, draft.now(), 0) == call.arg(2);
    Ok(Reply::Int((is_unchanged && draft.remove(key)?).into()))
}

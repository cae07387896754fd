//! `WATCH`: the client's node asks the coordinators for the fingerprints of the keys.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::Router;
use crate::shared::transaction::FINGERPRINT;
use crate::{CommandResult, StartedCommand, Task, arguments};
use redynamo_base::id::Db;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::transactions::WatchedKey;
use redynamo_model::intent::KeyId;
use redynamo_resp::Reply;
use redynamo_ring::Token;

impl Router {
    /// Fetches a fingerprint of each key's current state from its coordinator, so that `EXEC` can tell whether a watched key has
    /// changed.
    pub async fn fetch_watched_key_fingerprints(
        self: &Arc<Self>,
        db: Db,
        quorum: Quorum,
        keys: &[Bytes],
    ) -> Result<Vec<WatchedKey>, CommandResult> {
        let ids = keys.iter().map(|key| KeyId(db, Token::of(key))).collect();
        let in_use = &self
            .steps
            .rounds()
            .key_watcher
            .in_use
            .register_until_dropped(ids);
        let reads = keys.iter().map(|key| async move {
            let args = arguments([Bytes::from_static(b".SEEN"), key.clone()]);
            let quorum = Quorum {
                report: false,
                ..quorum
            };
            let finished = self.run(Task::new(&FINGERPRINT, args, db, quorum)).await;
            match finished.reply {
                Reply::Bulk(seen) => Ok(WatchedKey {
                    db,
                    key: key.clone(),
                    seen,
                    in_use: in_use.clone(),
                }),
                Reply::Error(_) => Err(finished),
                _ => Err(CommandResult::too_few_replicas(
                    "the coordinator sent an unexpected reply",
                )),
            }
        });
        try_join_all(reads).await
    }

    /// Starts `.SEEN` at the coordinator, and holds its reply back until the watch would survive this node.
    pub(super) fn start_replicated_watch(
        self: &Arc<Self>,
        task: Task,
        start: impl FnOnce(Task) -> StartedCommand,
    ) -> StartedCommand {
        let key = KeyId(task.db, Token::of(task.as_call().arg(1)));
        let (this, started) = (self.clone(), start(task));
        StartedCommand::Later(Box::pin(async move {
            let finished = this.await_finished(started).await;
            if !finished.reply.is_error() {
                this.steps
                    .rounds()
                    .key_watcher
                    .copy_watch_to_owners(key)
                    .await;
            }
            finished
        }))
    }

    /// Returns whether all watched keys are unchanged.
    pub async fn are_watched_keys_unchanged(
        self: &Arc<Self>,
        quorum: Quorum,
        watched: &[WatchedKey],
    ) -> Result<bool, CommandResult> {
        for key in watched {
            let now = self
                .fetch_watched_key_fingerprints(key.db, quorum, std::slice::from_ref(&key.key))
                .await?;
            if now.first().is_none_or(|now| now.seen != key.seen) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

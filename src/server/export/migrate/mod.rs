//! `MIGRATE`. Unlike in Redis, other clients keep running. So a key is deleted only if it is unchanged since it was sent, and is
//! sent again otherwise.

mod link;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::try_join_all;

use self::link::{Link, LinkPool};
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_commands::dump::migrate::Migration;
use redynamo_config::{Requirement, Settings};
use redynamo_executor::Executor;
use redynamo_executor::migrate::DumpedKey;
use redynamo_replication::{CommandResult, CommandWrites, StartedCommand, Task};
use redynamo_resp::{Reply, encode_command};
use redynamo_tls::Tls;

/// The number of keys that are held in memory at once.
const BATCH: usize = 32;
/// The maximum number of attempts to migrate a key that keeps changing.
pub(crate) const TRIES: usize = 5;

#[derive(Debug, thiserror::Error)]
enum MigrateError {
    #[error("IOERR error or timeout connecting to the client")]
    Connect,
    #[error("IOERR error or timeout writing to target instance")]
    Write,
    #[error("IOERR error or timeout reading to target instance")]
    Read,
    #[error("ERR Target instance replied with error: {0}")]
    Target(String),
    #[error(
        "ERR a key kept changing while it was migrated: it is still here, and the target has an older copy"
    )]
    Changing,
    #[error("{0}")]
    Here(String, CommandOutcome),
}

impl From<CommandResult> for MigrateError {
    fn from(failed: CommandResult) -> MigrateError {
        MigrateError::Here(failed.error_text(), failed.outcome)
    }
}

/// What all calls of `MIGRATE` share.
pub(crate) struct Migrator {
    settings: Arc<Settings>,
    tls: Arc<Tls>,
    /// The connections to target servers that are kept open for reuse.
    links: LinkPool,
}

/// One call of `MIGRATE`.
pub(crate) struct Transfer {
    migrator: Arc<Migrator>,
    executor: Arc<Executor>,
    task: Task,
    migration: Migration,
    /// The connection to the target, opened when the first existing key is found.
    link: Option<Link>,
    /// The first error that affected only one key. The remaining keys are still migrated.
    refused: Option<MigrateError>,
    wrote: CommandWrites,
}

impl Migrator {
    /// Returns how many connections to target servers are kept open.
    pub(crate) fn idle_links(&self) -> usize {
        self.links.count()
    }

    pub(crate) fn new(settings: &Arc<Settings>, tls: &Arc<Tls>) -> Self {
        Self {
            settings: settings.clone(),
            tls: tls.clone(),
            links: LinkPool::default(),
        }
    }

    pub(crate) fn start_migrate(
        self: &Arc<Self>,
        executor: &Arc<Executor>,
        task: Task,
        migration: Migration,
    ) -> StartedCommand {
        let mut transfer = Transfer::new(self, executor, task, migration);
        StartedCommand::Later(executor.spawn_detached(async move {
            let result = transfer.run().await;
            let outcome = match result {
                Err(MigrateError::Here(_, outcome)) => outcome,
                _ => CommandOutcome::Done,
            };
            CommandResult {
                reply: result.unwrap_or_else(|error| Reply::error(error.to_string())),
                wrote: transfer.wrote,
                outcome,
            }
        }))
    }
}

impl Transfer {
    pub(crate) fn new(
        migrator: &Arc<Migrator>,
        executor: &Arc<Executor>,
        task: Task,
        migration: Migration,
    ) -> Transfer {
        Transfer {
            migrator: migrator.clone(),
            executor: executor.clone(),
            task,
            migration,
            link: None,
            refused: None,
            wrote: CommandWrites::default(),
        }
    }

    /// Sends keys that a step has dumped, and deletes none. Those that are `resent` replace their copies. Returns the reply of
    /// `MIGRATE`, and the keys that the target has accepted.
    pub(crate) async fn send_only(
        mut self,
        new: Vec<DumpedKey>,
        resent: Vec<DumpedKey>,
    ) -> (Reply, Vec<Bytes>) {
        let mut accepted = Vec::new();
        let sending = async {
            for (mut dumps, replace) in [(new, self.migration.replace), (resent, true)] {
                while !dumps.is_empty() {
                    let batch = dumps.split_off(dumps.len().saturating_sub(BATCH));
                    let restored = self.restore(batch, replace).await?;
                    accepted.extend(restored.into_iter().map(|it| it.key));
                }
            }
            self.finish()
        };
        let reply = sending
            .await
            .unwrap_or_else(|error| Reply::error(error.to_string()));
        (reply, accepted)
    }

    async fn run(&mut self) -> Result<Reply, MigrateError> {
        for batch in std::mem::take(&mut self.migration.keys).chunks(BATCH) {
            let mut changed = self
                .move_keys(batch.to_vec(), self.migration.replace)
                .await?;
            for _ in 1..TRIES {
                changed = self.move_keys(changed, true).await?;
            }
            if !changed.is_empty() {
                self.refused.get_or_insert(MigrateError::Changing);
            }
        }
        self.finish()
    }

    fn finish(&mut self) -> Result<Reply, MigrateError> {
        let Some(link) = self.link.take() else {
            return Ok(Reply::status("NOKEY"));
        };
        self.migrator.links.keep(link);
        self.refused.take().map_or(Ok(Reply::ok()), Err)
    }

    /// Migrates the keys, and returns those that changed during the transfer.
    async fn move_keys(
        &mut self,
        keys: Vec<Bytes>,
        replace: bool,
    ) -> Result<Vec<Bytes>, MigrateError> {
        let dump = |key| self.executor.dump(&self.task, key);
        let dumps = try_join_all(keys.into_iter().map(dump)).await?;
        let dumps: Vec<DumpedKey> = dumps.into_iter().flatten().collect();
        if dumps.is_empty() {
            return Ok(Vec::new());
        }
        let restored = self.restore(dumps, replace).await?;
        if self.migration.copy {
            return Ok(Vec::new());
        }
        let deletions = restored.iter().map(|dumped| {
            self.executor
                .delete_dumped_key_if_unchanged(&self.task, dumped)
        });
        let mut changed = Vec::new();
        for (deleted, dumped) in try_join_all(deletions).await?.into_iter().zip(restored) {
            match deleted {
                Some(done) => self.wrote.append(&done.wrote),
                None => changed.push(dumped.key),
            }
        }
        Ok(changed)
    }

    /// Sends `RESTORE` for each key, and returns the keys that the target has accepted.
    async fn restore(
        &mut self,
        dumps: Vec<DumpedKey>,
        replace: bool,
    ) -> Result<Vec<DumpedKey>, MigrateError> {
        let link = match &mut self.link {
            Some(link) => link,
            unopened => {
                let encrypts = self.migrator.settings.config().tls.cluster == Requirement::Yes;
                let tls = encrypts.then_some(&*self.migrator.tls);
                unopened.insert(self.migrator.links.open(&self.migration, tls).await?)
            }
        };
        let name = if self.migration.asking {
            "RESTORE-ASKING"
        } else {
            "RESTORE"
        };
        let mut commands = BytesMut::new();
        for dumped in &dumps {
            let ttl = dumped.ttl_ms.to_string();
            let mut words = vec![
                name.as_bytes(),
                &dumped.key,
                ttl.as_bytes(),
                &dumped.payload,
            ];
            words.extend(replace.then_some(&b"REPLACE"[..]));
            encode_command(&words, &mut commands);
        }
        link.send(&commands).await?;
        let mut restored = Vec::new();
        for dumped in dumps {
            match link.reply().await {
                Ok(()) => restored.push(dumped),
                Err(error @ MigrateError::Target(_)) => _ = self.refused.get_or_insert(error),
                Err(error) => return Err(error),
            }
        }
        Ok(restored)
    }
}

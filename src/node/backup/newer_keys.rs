//! Deletes the keys that a backup lacks, so that an `EXACT` restore leaves the backup's state.
//!
//! `SCAN` and backups both list keys by their token, so the two are compared as they go by.

use std::collections::VecDeque;

use bytes::Bytes;

use super::key_tally::RestoreOutcome;
use super::{BackupError, BackupResult, Backups};
use redynamo_base::id::Db;
use redynamo_base::sort::IndirectSort;
use redynamo_commands::core::operator::Restore;
use redynamo_commands::core::session::Quorum;
use redynamo_model::RowKey;
use redynamo_replication::{Task, arguments};
use redynamo_resp::Reply;
use redynamo_resp::parts::items;

const KEYS_PER_SCAN: &str = "500";

/// The keys of this cluster that a restore selects.
pub(super) struct ExistingKeys<'a> {
    backups: &'a Backups,
    restore: &'a Restore,
    /// The databases that remain to be scanned.
    dbs: VecDeque<Db>,
    cursor: Bytes,
    /// The head rows and names of a page's keys, in order.
    page: VecDeque<(Bytes, Bytes)>,
    page_db: Db,
}

impl<'a> ExistingKeys<'a> {
    pub(super) fn new(backups: &'a Backups, restore: &'a Restore) -> ExistingKeys<'a> {
        let dbs = (0..backups.core.options.databases).map(|db| Db(db as u8));
        ExistingKeys {
            backups,
            restore,
            dbs: dbs
                .filter(|db| restore.db.is_none_or(|it| it == *db))
                .collect(),
            cursor: "0".into(),
            page: VecDeque::new(),
            page_db: Db(0),
        }
    }

    /// Deletes the keys between the backup's previous key and its next one, which has this head row; `None` after its last.
    pub(super) async fn delete_before(&mut self, next: Option<&Bytes>) -> BackupResult<()> {
        loop {
            let count = self
                .page
                .partition_point(|it| next.is_none_or(|next| it.0 < *next));
            let keys = self.page.drain(..count).map(|it| it.1).collect();
            delete_surplus_keys(self.backups, self.restore, self.page_db, keys).await?;
            if let Some((head, _)) = self.page.front() {
                if Some(head) == next {
                    self.page.pop_front();
                }
                return Ok(());
            }
            let Some(db) = self.dbs.front().copied() else {
                return Ok(());
            };
            self.scan(db).await?;
        }
    }

    async fn scan(&mut self, db: Db) -> BackupResult<()> {
        let mut args = vec![
            "SCAN".into(),
            self.cursor.clone(),
            "COUNT".into(),
            KEYS_PER_SCAN.into(),
        ];
        args.extend((self.restore.pattern.iter()).flat_map(|it| ["MATCH".into(), it.clone()]));
        let reply = run_command(self.backups, db, args).await?;
        let [Reply::Bulk(cursor), keys] = items(&reply) else {
            return Err(BackupError::KeyNotWritten("SCAN has failed".to_owned()));
        };
        let mut page = Vec::new();
        for key in items(&keys.clone().into_whole()) {
            if let Reply::Bulk(key) = key {
                page.push((RowKey::head(db, key), key.clone()));
            }
        }
        page.sort_indirect();
        self.backups.core.pace_repair(page.len(), 0).await;
        (self.cursor, self.page, self.page_db) = (cursor.clone(), page.into(), db);
        if cursor == "0" {
            self.dbs.pop_front();
        }
        Ok(())
    }
}

async fn delete_surplus_keys(
    backups: &Backups,
    restore: &Restore,
    db: Db,
    mut keys: Vec<Bytes>,
) -> BackupResult<()> {
    // Not even a count may tell a user of keys to which it has no right.
    keys.retain(|key| restore.rights.may_name(db, key));
    for key in keys.extract_if(.., |key| !restore.rights.may_write(db, Some(key))) {
        backups
            .backup
            .lock()
            .keys
            .add(db, &key, RestoreOutcome::Forbidden);
    }
    if !keys.is_empty() {
        let (outcome, _) = delete_keys(backups, restore, db, &keys).await?;
        let mut status = backups.backup.lock();
        keys.iter()
            .for_each(|key| status.keys.add(db, key, outcome));
    }
    Ok(())
}

/// Deletes keys unless this is a dry run. Returns the outcome of those that exist, and whether any does.
pub(super) async fn delete_keys(
    backups: &Backups,
    restore: &Restore,
    db: Db,
    keys: &[Bytes],
) -> BackupResult<(RestoreOutcome, bool)> {
    let (command, outcome) = if restore.dry_run {
        ("EXISTS", RestoreOutcome::Surplus)
    } else {
        ("UNLINK", RestoreOutcome::Deleted)
    };
    let reply = run_command(backups, db, [&[command.into()], keys].concat()).await?;
    Ok((outcome, reply != Reply::Int(0)))
}

async fn run_command(backups: &Backups, db: Db, args: Vec<Bytes>) -> BackupResult<Reply> {
    let args = arguments(args);
    let spec = redynamo_commands::resolve(&args);
    let spec = spec.map_err(|error| BackupError::KeyNotWritten(format!("{error:?}")))?;
    let done = Box::pin(
        backups
            .core
            .executor
            .run(Task::new(spec, args, db, Quorum::default())),
    )
    .await;
    if done.reply.is_error() {
        return Err(BackupError::KeyNotWritten(done.error_text()));
    }
    Ok(done.reply.into_whole())
}

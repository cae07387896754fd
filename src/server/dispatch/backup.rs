//! Supplies backups and saves with the settings, and tells whether a backup is overdue.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;

use super::Server;
use crate::export::saves::SaveOrder;
use crate::observe::system::now_ms;
use redynamo_base::timeouts::node::ARCHIVE_LAG;
use redynamo_commands::CommandError;
use redynamo_commands::core::operator::RestoredNames;
use redynamo_commands::core::session::ClientMode;
use redynamo_config::BackupConfig;
use redynamo_node::BackupHost;
use redynamo_replication::CommandResult;
use redynamo_replication::step::scanner::ScanScope;
use redynamo_resp::Reply;

impl Server {
    /// Returns the disk space that a backup must leave free: 25 % more than client writes do, so that it fails first.
    fn disk_reserve(&self) -> u64 {
        let least = self.disk.lock().least;
        least.saturating_add(least / 4)
    }

    /// Starts writing the RDB file, which goes on if the result is dropped. A client in cluster mode gets this node's slots.
    pub(crate) fn start_save(
        &self,
        mode: ClientMode,
    ) -> Result<BoxFuture<'static, CommandResult>, CommandError> {
        let (node, config) = (self.node(), self.settings.config());
        let synced_s = self.sampler.samples().synced_s;
        let saving = self.saves.begin(SaveOrder {
            node: node.clone(),
            scope: match mode {
                ClientMode::Standalone => ScanScope::Everywhere,
                ClientMode::Cluster => ScanScope::OwnSlots,
            },
            path: config.dir.join(&config.redis_files.rdb),
            reserve: self.disk_reserve(),
            last_sync_s: self.sampler.synced_s(synced_s),
        })?;
        Ok(node.executor.spawn_detached(async move {
            match saving.await {
                Ok(()) => Reply::ok().into(),
                Err(why) => Reply::error(format!("ERR the file was not saved: {why}")).into(),
            }
        }))
    }

    /// Returns the age of the last good backup and the age at which it is overdue (0 without a schedule), in seconds.
    pub fn backup_age_and_limit(&self) -> (u64, u64) {
        let (last, now) = (self.node().backups.last_backup(), now_ms() / 1000);
        let good = last.good_ms.map(|ms| ms / 1000);
        // The latest scheduled backup may still be running, so only the previous one is required to have finished.
        let config = self.settings.config();
        let schedule = config.backup.schedule.as_ref();
        let due = schedule.and_then(|times| times.before(times.before(now + 1)?));
        let since = |at: u64| now.saturating_sub(at);
        let age = good.map_or(self.started.elapsed().as_secs(), since);
        (age, due.map_or(0, since))
    }

    /// Returns `INFO` fields that show whether this node has ever written a backup, and whether one has failed or is overdue,
    /// or the archive is behind. The node that writes the archive also gives its lag.
    pub(super) fn backup_facts(&self) -> impl Iterator<Item = (&'static str, String)> {
        let last = self.node().backups.last_backup();
        let (age, limit) = self.backup_age_and_limit();
        let archive = self.node().backups.archive_status();
        [
            ("backup_made", last.good_ms.is_some() || archive.bytes > 0),
            ("backup_failed", last.failed || last.incomplete),
            ("backup_overdue", limit > 0 && age > limit),
            ("archive_behind", archive.lag(now_ms()) > ARCHIVE_LAG),
        ]
        .map(|(name, is_so)| (name, u8::from(is_so).to_string()))
        .into_iter()
        .chain(
            archive
                .stored_ms
                .map(|ms| ("archive_lag_ms", now_ms().saturating_sub(ms).to_string())),
        )
    }
}

impl BackupHost for Server {
    fn config_and_disk_reserve(&self) -> (BackupConfig, u64) {
        (self.settings.config().backup.clone(), self.disk_reserve())
    }

    fn shared_settings(&self) -> BTreeMap<String, String> {
        self.cluster_settings.to_back_up()
    }

    fn restore_settings(
        &self,
        settings: BTreeMap<String, String>,
        replace: bool,
    ) -> BoxFuture<'_, RestoredNames> {
        Box::pin(async move {
            let restored = self.cluster_settings.restore(settings, replace);
            if restored.written > 0 {
                self.cluster_settings.spread_settings().await;
            }
            restored
        })
    }
}

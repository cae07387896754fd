//! Supplies backups and saves with the settings, and reports their status.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use jiff::Timestamp;

use super::Server;
use super::observe::system::now_ms;
use super::operate::int;
use super::saves::SaveOrder;
use redynamo_commands::CommandError;
use redynamo_commands::core::operator::RestoredNames;
use redynamo_commands::core::session::ClientMode;
use redynamo_config::{BackupConfig, Config};
use redynamo_node::{BackupHost, Node};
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
    pub(super) fn start_save(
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

/// Returns the status of the running or most recent backup operation.
pub(super) fn backups(node: &Node, config: &Config) -> Reply {
    let status = node.backups.backup_status();
    let is_running = status.is_running();
    let text = |text: String| {
        if text.is_empty() {
            Reply::Nil
        } else {
            Reply::bulk(text)
        }
    };
    let end = if status.ended_ms > 0 {
        status.ended_ms
    } else {
        now_ms()
    };
    let took = (status.began_ms > 0).then(|| end.saturating_sub(status.began_ms));
    let snapshot = status.cut.map(|id| format!("{id:016x}"));
    let last_good = node.backups.last_backup().good_ms;
    let complete = status.coverage.complete;
    Reply::map([
        ("stage", Reply::bulk_static(status.stage.name())),
        ("name", text(status.name)),
        ("running", Reply::Bool(is_running)),
        ("took-ms", took.map_or(Reply::Nil, int)),
        ("snapshot", snapshot.map_or(Reply::Nil, Reply::bulk)),
        ("regions", int(status.regions)),
        ("rows", int(status.rows)),
        ("error", text(status.error.unwrap_or_default())),
        ("skipped", texts(status.skipped)),
        ("shared", Reply::Bool(config.backup.location.is_some())),
        ("last-good-ms", last_good.map_or(Reply::Nil, int)),
        ("complete", complete.map_or(Reply::Nil, Reply::Bool)),
        ("missing", texts(status.coverage.missing)),
        ("unreachable", texts(status.coverage.unreachable)),
        ("keys-written", int(status.keys_written)),
        ("keys-existing", int(status.keys_existing)),
        ("keys-ended", int(status.keys_ended)),
        ("users-written", int(status.users.written)),
        ("users-skipped", texts(status.users.skipped)),
        ("libraries-written", int(status.libraries.written)),
        ("libraries-skipped", texts(status.libraries.skipped)),
        ("settings-written", int(status.settings.written)),
        ("settings-skipped", texts(status.settings.skipped)),
        ("indexes-written", int(status.indexes.written)),
        ("indexes-skipped", texts(status.indexes.skipped)),
    ])
}

pub(super) fn backup_list(node: &Node, config: &Config, refresh: bool) -> Reply {
    let config = &config.backup;
    if refresh {
        node.backups.begin_listing(config.clone());
    }
    let listing = node.backups.backup_listing();
    let backups = listing.entries.into_iter().map(|found| {
        let (entry, coverage) = (found.entry, found.coverage);
        let manifests = || entry.manifests.iter();
        let began = manifests().map(|manifest| manifest.began_ms / 1000).min();
        let began = began.and_then(|second| Timestamp::from_second(second.cast_signed()).ok());
        let bytes = manifests()
            .map(|manifest| manifest.summary.bytes)
            .fold(0, u64::saturating_add);
        let began = began.map_or(Reply::Nil, |time| Reply::bulk(time.to_string()));
        let nodes = entry.newest().map(|it| it.owners.len() as u64);
        let complete = coverage.complete.map_or(Reply::Nil, Reply::Bool);
        Reply::map([
            ("name", Reply::bulk(entry.name.clone())),
            ("began", began),
            ("nodes", nodes.map_or(Reply::Nil, int)),
            ("verified", int(entry.manifests.len() as u64)),
            ("bytes", int(bytes)),
            ("complete", complete),
            ("missing", texts(coverage.missing)),
            ("unreachable", texts(coverage.unreachable)),
        ])
    });
    Reply::map([
        ("running", Reply::Bool(listing.running)),
        ("error", listing.error.map_or(Reply::Nil, Reply::bulk)),
        ("backups", Reply::array(backups)),
    ])
}

fn texts(all: impl IntoIterator<Item = impl Into<bytes::Bytes>>) -> Reply {
    Reply::array(all.into_iter().map(Reply::bulk))
}

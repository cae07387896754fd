//! Backups and exports of a simulated cluster. Backup files are real, in a directory that all nodes share.

use std::collections::BTreeMap;
use std::future::ready;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use tokio::time::sleep;

use super::config::Faults;
use super::layouts::Operators;
use super::{SimConfig, World};
use redynamo_base::id::ClusterId;
use redynamo_cluster::Membership;
use redynamo_commands::core::operator::{Restore, RestoredNames, Return};
use redynamo_commands::node::follow::Follower;
use redynamo_config::{BackupConfig, SharedLocation};
use redynamo_executor::export::{Export, ExportError};
use redynamo_node::{BackupHost, BackupStatus, BackupTrigger};
use redynamo_replication::step::scanner::ScanScope;
use redynamo_storage::backup::BackupDirectory;
use redynamo_storage::backup::pieces::{ArchiveCatalog, MomentSpan, archive_name};

const POLL: Duration = Duration::from_millis(5);

/// A `backup-location`, in place of the server's settings.
pub struct Vault(BackupConfig, PathBuf);

impl BackupHost for Vault {
    fn config_and_disk_reserve(&self) -> (BackupConfig, u64) {
        (self.0.clone(), 0)
    }

    fn shared_settings(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    fn restore_settings(
        &self,
        _: BTreeMap<String, String>,
        _: bool,
    ) -> BoxFuture<'_, RestoredNames> {
        ready(RestoredNames::default()).boxed()
    }
}

impl Vault {
    pub fn new(directory: &Path) -> Arc<Vault> {
        Vault::with_archive(directory, Duration::ZERO)
    }

    pub fn with_archive(directory: &Path, keep: Duration) -> Arc<Vault> {
        let config = BackupConfig {
            location: Some(SharedLocation::Directory(directory.to_owned())),
            schedule: None,
            keep: 0,
            keep_is_set: true,
            archive_keep: Some(keep).filter(|it| !it.is_zero()),
        };
        Arc::new(Vault(config, directory.to_owned()))
    }

    /// Configures the running nodes, including those that have restarted since the last call.
    pub fn connect(self: &Arc<Self>, world: &World) {
        for (node, _) in (0..world.len()).filter_map(|at| world.node(at)) {
            if node.backups.set_host(Arc::<Vault>::downgrade(self)) && self.0.archive_keep.is_some()
            {
                node.backups.start_archive();
            }
        }
    }

    /// Asks node `at` for a backup, and waits until it has ended. Succeeds if the node reports it as complete.
    pub async fn back_up(
        self: &Arc<Self>,
        world: &World,
        at: usize,
        name: &str,
    ) -> Result<(), String> {
        let (node, _) = world.node(at).ok_or("the node is down")?;
        let begun = node.backups.begin_backup(name, BackupTrigger::Command);
        begun.map_err(|error| error.to_string())?;
        while world.node(at).is_some_and(|it| Arc::ptr_eq(&it.0, &node)) {
            self.connect(world);
            let status = node.backups.backup_status();
            if !status.is_running() {
                status.error.map_or(Ok(()), Err)?;
                let is_complete = status.coverage.complete == Some(true);
                return is_complete
                    .then_some(())
                    .ok_or(status.coverage.describe_missing());
            }
            sleep(POLL).await;
        }
        Err("the node has stopped".to_owned())
    }

    /// Restores a backup of `source` into a new cluster of one node, with its history or as new writes. Returns `None` if the
    /// restore finds the backup incomplete.
    pub async fn restore(
        self: &Arc<Self>,
        source: &World,
        name: &str,
        as_new_writes: bool,
    ) -> Result<Option<Arc<World>>, String> {
        let (world, status) = self
            .restore_into_new(source, name, None, as_new_writes)
            .await?;
        let Some(error) = status.error else {
            return Ok(Some(world));
        };
        world.end();
        if status.coverage.complete == Some(true) {
            Err(error)
        } else {
            Ok(None)
        }
    }

    /// Returns what can be restored from the archive of `source`.
    pub fn spans(&self, source: &World) -> Vec<MomentSpan> {
        let name = archive_name(source.founders().cluster);
        let catalog = ArchiveCatalog::read(&BackupDirectory::new(self.1.clone()), &name);
        catalog.map(|it| it.spans()).unwrap_or_default()
    }

    /// Like [`Vault::restore`] for the archive. Also returns the time of the moment.
    pub async fn restore_moment(
        &self,
        source: &World,
        at_ms: u64,
        as_new_writes: bool,
    ) -> Result<(Arc<World>, u64), String> {
        let (name, without_archive) =
            (archive_name(source.founders().cluster), Vault::new(&self.1));
        let restored = without_archive.restore_into_new(source, &name, Some(at_ms), as_new_writes);
        let (world, status) = restored.await?;
        if let Some(error) = status.error {
            world.end();
            return Err(error);
        }
        Ok((world, status.moment_ms.ok_or("no moment is reported")?))
    }

    async fn restore_into_new(
        self: &Arc<Self>,
        source: &World,
        name: &str,
        at_ms: Option<u64>,
        as_new_writes: bool,
    ) -> Result<(Arc<World>, BackupStatus), String> {
        let mut config = SimConfig {
            nodes: 1,
            second: None,
            faults: Faults::default(),
            operators: Operators::default(),
            ..source.config.clone()
        };
        config.options.backups.clone_from(&self.1);
        let world = World::new(config, source.fork(), None);
        let membership = Membership {
            cluster: ClusterId(8),
            ..world.founders()
        };
        world.seed_membership(0, membership);
        world.start_all();
        self.connect(&world);
        let (node, _) = world.node(0).ok_or("the new node does not start")?;
        let restore = Restore {
            name: name.to_owned(),
            at_ms,
            how: if as_new_writes {
                Return::Missing
            } else {
                Return::AsItWas
            },
            ..Restore::default()
        };
        let begun = node.backups.begin_restore(restore, self.0.clone());
        begun.map_err(|error| error.to_string())?;
        while node.backups.backup_status().is_running() {
            sleep(POLL).await;
        }
        Ok((world, node.backups.backup_status()))
    }
}

/// Exports the cluster through node `at`, and returns the records of the RDB file.
pub async fn export(world: &World, at: usize) -> Result<Vec<u8>, ExportError> {
    let (node, _) = world.node(at).ok_or(ExportError::Lost)?;
    let export = Export::begin(&node.executor, ScanScope::Everywhere, &Follower::default()).await?;
    let (mut round, mut records) = (export.next_read_pass(), Vec::new());
    while let Some(chunk) = round.next().await? {
        records.extend_from_slice(&chunk);
    }
    Ok(records)
}

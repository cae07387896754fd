//! Runs a restore: selects the backup files, and validates them before any data changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::{
    BackupError, BackupInventory, BackupResult, BackupSite, BackupStage, Backups, list_data_files,
};
use redynamo_base::id::{Db, Region};
use redynamo_causality::Cell;
use redynamo_commands::acl::UserRecord;
use redynamo_commands::core::operator::{BackupPart, Restore, Return};
use redynamo_config::BackupConfig;
use redynamo_executor::export::frame::DataFrame;
use redynamo_model::RowKey;
use redynamo_storage::backup::BackupReader;

impl Backups {
    /// Starts a restore. With a shared location, it reads the files of all nodes there. Otherwise it reads this node's directory
    /// or, when restoring keys as new writes, the directories of all nodes.
    ///
    /// # Errors
    /// Errors from peers or from shared storage are not returned here, but reported later by [`Backups::backup_status`].
    pub fn begin_restore(
        self: &Arc<Self>,
        restore: Restore,
        config: BackupConfig,
    ) -> BackupResult<()> {
        let name = restore.name.clone();
        if !self.core.executor.site().is_writable() {
            return Err(BackupError::Follower);
        }
        if config.location.is_none() && restore.at_ms.is_none() && restore.how == Return::AsItWas {
            let files = match list_data_files(&self.core.options.backups.join(&name)) {
                Ok(files) => files,
                Err(source) => return Err(BackupError::NotInDirectory { name, source }),
            };
            let mut readers = files.iter().filter_map(|it| BackupReader::open(it).ok());
            if let Some(why) = readers.find_map(|reader| self.error_if_keys_were_deleted(reader)) {
                // Record the restore as started and failed before replying, so that the client can start another one as soon as
                // it sees the error.
                self.try_mark_running(&name, BackupStage::Reading)?;
                self.mark_finished(Err(why(name.clone())));
                return Err(why(name));
            }
        }
        self.try_mark_running(&name, BackupStage::Reading)?;
        restore.event.as_ref().inspect(|event| event.record());
        let mut status = self.backup.lock();
        status.is_dry_run = restore.dry_run;
        if !restore.is_selective() && !matches!(restore.how, Return::Users | Return::Settings) {
            status.forbidden.clone_from(&restore.forbidden);
        }
        drop(status);
        let this = self.clone();
        self.core.spawn(async move {
            this.mark_finished(this.restore(restore, &config).await);
        });
        Ok(())
    }

    async fn restore(
        self: &Arc<Self>,
        restore: Restore,
        config: &BackupConfig,
    ) -> BackupResult<()> {
        if let Some(at_ms) = restore.at_ms {
            return self
                .archiver()
                .restore_moment(&restore, at_ms, config)
                .await;
        }
        let site = self.open_site(&restore.name, config, 0).await?;
        let found = self.collect_inventory(&site).await?;
        let Some(first) = found.entry.files.first() else {
            return Err(if site.shared {
                BackupError::NotInLocation {
                    name: site.name,
                    location: site.location.to_string(),
                }
            } else {
                BackupError::NotFound(site.name)
            });
        };
        if site.shared && restore.how == Return::AsItWas {
            self.check_keys_were_not_deleted(&site, first, &site.name)
                .await?;
        }
        if let Some(kept) = found.kept_moment() {
            self.backup.lock().coverage = found.coverage;
            return self
                .archiver()
                .restore_kept_moment(&restore, &site, kept)
                .await;
        }
        self.check_complete(&found, &restore)?;
        let leading = found.leading.clone();
        if restore.how == Return::Settings {
            let manifest = leading.filter(|it| !it.settings.is_empty());
            let manifest = manifest.ok_or(BackupError::NoSettings)?;
            return self.restore_settings(manifest.settings, true).await;
        }
        self.restore_files(site, found, &restore).await?;
        // In the cluster that made the backup, a setting that differs was changed on purpose. Another cluster gets the settings
        // last, so that limits and quorums do not hinder the restore.
        let is_whole = restore.how != Return::Users && restore.includes(BackupPart::Settings);
        match leading.filter(|it| is_whole && it.cluster != self.members.membership().cluster) {
            Some(manifest) => self.restore_settings(manifest.settings, false).await,
            None => Ok(()),
        }
    }

    /// A file that cannot be read passes, and is reported when it is verified.
    pub(super) async fn check_keys_were_not_deleted(
        self: &Arc<Self>,
        site: &BackupSite,
        file: &str,
        name: &str,
    ) -> BackupResult<()> {
        let (Ok(reader), this) = (self.open_file(site, file).await, self.clone()) else {
            return Ok(());
        };
        let refusal =
            self.with_location(
                site,
                move |_, _| Ok(this.error_if_keys_were_deleted(reader)),
            );
        refusal
            .await?
            .map_or(Ok(()), |why| Err(why(name.to_owned())))
    }

    pub(super) async fn restore_settings(
        &self,
        settings: BTreeMap<String, String>,
        replace: bool,
    ) -> BackupResult<()> {
        let host = self.host()?;
        let restored = host.restore_settings(settings, replace).await;
        self.backup.lock().settings = restored;
        Ok(())
    }

    /// Restores keys, functions and users from the data files.
    async fn restore_files(
        self: &Arc<Self>,
        site: BackupSite,
        inventory: BackupInventory,
        restore: &Restore,
    ) -> BackupResult<()> {
        if !site.shared && restore.how != Return::AsItWas {
            return self.restore_keys_from_node_disks(inventory, restore).await;
        }
        let files = self
            .intact_files(&site, &inventory, restore.partial)
            .await?;
        self.restore_intact_files(&site, &files, restore).await
    }

    pub(super) async fn restore_intact_files(
        self: &Arc<Self>,
        site: &BackupSite,
        files: &[String],
        restore: &Restore,
    ) -> BackupResult<()> {
        if restore.how != Return::AsItWas {
            return self
                .restore_keys_from_shared_site(site, files, restore)
                .await;
        }
        let (mut regions, mut users) = (BTreeSet::new(), Vec::new());
        for file in files {
            self.wait_for_handoff().await;
            regions.extend(self.merge_backup_file(site, file, &mut users).await?);
        }
        self.hand_off_restored(regions).await;
        if restore.includes(BackupPart::Users) {
            self.restore_users(&users, false).await?;
        }
        Ok(())
    }

    /// Restores the ACL users read from a backup's files, stores them, and sends them to the other nodes.
    pub(super) async fn restore_users(
        &self,
        records: &[UserRecord],
        replace: bool,
    ) -> BackupResult<()> {
        let Some(access) = self.core.executor.access_control() else {
            return Ok(());
        };
        let restored = access.all_users().restore(records, replace);
        self.backup.lock().users = restored;
        Ok(access.store_and_broadcast_users().await?)
    }

    /// Refuses a backup that may lack acknowledged writes, unless the restore is `partial`.
    fn check_complete(&self, inventory: &BackupInventory, restore: &Restore) -> BackupResult<()> {
        let coverage = &inventory.coverage;
        self.backup.lock().coverage = coverage.clone();
        if coverage.complete == Some(true) {
            return Ok(());
        }
        if !restore.partial {
            // Backups of 0.1.0 have no manifests, and must still be restored.
            if coverage.complete.is_some() || !inventory.entry.manifests.is_empty() {
                return Err(BackupError::Incomplete(coverage.clone()));
            }
            if restore.how != Return::AsItWas
                && inventory.away.len() >= usize::from(self.core.options.write_quorum)
            {
                let away = inventory
                    .away
                    .iter()
                    .map(|id| self.core.view().name_or_id(*id));
                return Err(BackupError::NodesAway(away.collect()));
            }
        }
        if restore.how == Return::Exact {
            return Err(BackupError::NotExact);
        }
        tracing::warn!(
            "The restore of {} may lack keys: {}",
            restore.name,
            coverage.describe_missing()
        );
        Ok(())
    }

    /// Records that a partial restore skips a damaged file.
    pub(super) fn note_skipped_file(&self, file: &str, error: &BackupError) {
        tracing::warn!("{file} is left out of the restore: {error}");
        self.backup.lock().skipped.push(file.to_owned());
    }

    /// Verifies the files that this node reads directly, and returns the intact ones. In a shared location, only a partial
    /// restore accepts a file without a manifest.
    async fn intact_files(
        &self,
        site: &BackupSite,
        inventory: &BackupInventory,
        allow_partial: bool,
    ) -> BackupResult<Vec<String>> {
        let mut intact = Vec::new();
        let own = inventory
            .held
            .get(&self.core.me)
            .filter(|it| !it.is_empty());
        for (_, file) in own.ok_or_else(|| BackupError::NotFound(site.name.clone()))? {
            // Verify against the manifest only in a shared location. In a node's data directory, it may be the copy inside
            // the file, which has no checksum of the file.
            let manifest = inventory.entry.manifest_of(file).filter(|_| site.shared);
            if site.shared && manifest.is_none() && !allow_partial {
                continue;
            }
            let written = manifest.map(|manifest| manifest.summary);
            match self.verify_file(site, file, written).await {
                Ok(()) => intact.push(file.clone()),
                Err(error @ BackupError::Damaged { .. }) if allow_partial => {
                    self.note_skipped_file(file, &error)
                }
                Err(error @ BackupError::Damaged { .. }) => {
                    return Err(BackupError::NeedsPartial(Box::new(error)));
                }
                Err(error) => return Err(error),
            }
        }
        if intact.is_empty() {
            Err(BackupError::AllDamaged)
        } else {
            Ok(intact)
        }
    }

    /// Checks whether a restore would skip the backup's keys as already deleted. This is assumed if the backup was taken from
    /// this cluster, or if most rows in its first batch were deleted here. If so, returns an error constructor that takes the
    /// backup's name. Returns `None` otherwise, or if the file cannot be read.
    fn error_if_keys_were_deleted(
        &self,
        mut reader: BackupReader,
    ) -> Option<fn(String) -> BackupError> {
        loop {
            match DataFrame::read(&mut reader).ok()?? {
                DataFrame::Origin { cluster, .. }
                    if cluster == self.members.membership().cluster =>
                {
                    return Some(BackupError::SameCluster);
                }
                DataFrame::Rows(rows) => {
                    let is_gone = |(row, cell): &&(Bytes, Cell)| self.was_deleted_here(row, cell);
                    let gone = rows.iter().filter(is_gone).count();
                    return (gone * 2 > rows.len()).then_some(BackupError::MostlyDeleted);
                }
                _ => {}
            }
        }
    }

    fn was_deleted_here(&self, row: &Bytes, cell: &Cell) -> bool {
        let Some((token, db)) = RowKey::token_of(row).zip(row.first()) else {
            return false;
        };
        let replica = self.core.replica();
        let region = Region {
            db: Db(*db),
            partition: replica.partitions().of_token(token),
        };
        replica.is_valid_region(region)
            && replica.reader().is_deleted_since_backup(region, row, cell) == Ok(true)
    }
}

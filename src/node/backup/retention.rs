//! Deletes old scheduled backups according to `backup-keep`. A complete backup is deleted only once enough newer complete backups
//! exist.

use super::{BackupResult, BackupSite, Backups};
use redynamo_config::BackupConfig;
use redynamo_storage::backup::catalog;

impl Backups {
    /// Returns how many scheduled backups to keep; 0 for all. If `backup-keep` is unset, this is at least the number recorded in
    /// the previous backup, so that one node started without the setting does not delete the backups of all nodes.
    pub(super) async fn scheduled_backups_keep_count(
        &self,
        site: &BackupSite,
        config: &BackupConfig,
    ) -> BackupResult<usize> {
        if config.keep_is_set {
            return Ok(config.keep);
        }
        for name in self.list_scheduled_backup_names(site).await? {
            // `backup-keep` is not set on this node, so use the value that other nodes recorded in their manifests. Skip the
            // backup in progress, whose manifests may not all be written yet.
            if name == site.name {
                continue;
            }
            let manifests = self.local_catalog(&site.with_name(&name)).await?.manifests;
            if manifests.is_empty() {
                continue;
            }
            let earlier = manifests.iter().filter_map(|manifest| manifest.keep);
            let most = earlier
                .chain([config.keep])
                .max_by_key(|keep| (*keep == 0, *keep));
            let keep = most.unwrap_or(config.keep);
            if keep != config.keep {
                tracing::warn!(
                    "backup-keep is not set, and stays {keep} as in the backup {name}: set backup-keep to keep a different number of backups"
                );
            }
            return Ok(keep);
        }
        Ok(config.keep)
    }

    /// Removes the scheduled backups that are older than the newest `keep_count` complete ones; none if `keep_count` is 0.
    pub(super) async fn prune_scheduled_backups(
        &self,
        site: &BackupSite,
        keep_count: usize,
    ) -> BackupResult<()> {
        let mut names = self.list_scheduled_backup_names(site).await?;
        if keep_count == 0 {
            names.truncate(2);
        }
        let keep_count = if keep_count == 0 {
            usize::MAX
        } else {
            keep_count
        };
        let (mut complete, mut incomplete) = (0, 0);
        for (age, name) in names.into_iter().enumerate() {
            let site = site.with_name(&name);
            if complete >= keep_count {
                self.remove_backup(&site).await?;
                continue;
            }
            let coverage = self.collect_inventory(&site).await?.coverage;
            complete += usize::from(coverage.complete == Some(true));
            // Never treat the newest backup as incomplete, since other nodes may still be writing it.
            if age == 0 || coverage.complete != Some(false) {
                continue;
            }
            if age == 1 {
                tracing::warn!(
                    "The scheduled backup {name} stayed incomplete: {}. All nodes need the same backup-schedule and \
                     backup-location",
                    coverage.describe_missing()
                );
            }
            incomplete += 1;
            // Limit incomplete backups too, so that they cannot fill the data disk.
            if !site.shared && incomplete > keep_count {
                self.remove_backup(&site).await?;
            }
        }
        Ok(())
    }

    async fn list_scheduled_backup_names(&self, site: &BackupSite) -> BackupResult<Vec<String>> {
        let cluster = self.members.membership().cluster;
        self.with_location(site, move |it, _| catalog::list_scheduled(it, cluster))
            .await
    }

    pub(super) async fn remove_backup(&self, site: &BackupSite) -> BackupResult<()> {
        self.with_location(site, |location, name| {
            let files = location.files(name)?;
            files.iter().try_for_each(|it| location.remove(name, it))
        })
        .await
    }
}

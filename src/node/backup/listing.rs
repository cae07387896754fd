//! Lists the backups in the background, because a command must not block on S3.

use std::sync::Arc;

use super::{BackupInventory, BackupResult, Backups};
use redynamo_base::sort::IndirectSort;
use redynamo_commands::dynamo::operate::names_backup;
use redynamo_config::BackupConfig;

/// The result of the most recent listing of backups.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// Whether a listing is in progress.
    pub running: bool,
    /// The backups, sorted by name.
    pub entries: Vec<BackupInventory>,
    pub error: Option<String>,
}

impl Backups {
    /// The outcome of the latest [`Backups::begin_listing`].
    pub fn backup_listing(&self) -> Listing {
        self.listing.lock().clone()
    }

    /// Starts listing the backups, unless a listing is in progress.
    pub fn begin_listing(self: &Arc<Self>, config: BackupConfig) {
        if std::mem::replace(&mut self.listing.lock().running, true) {
            return;
        }
        let this = self.clone();
        self.core.spawn(async move {
            let mut listing = Listing::default();
            match this.collect_all_inventories(&config).await {
                Ok(entries) => listing.entries = entries,
                Err(error) => listing.error = Some(error.to_string()),
            }
            *this.listing.lock() = listing;
        });
    }

    async fn collect_all_inventories(
        &self,
        config: &BackupConfig,
    ) -> BackupResult<Vec<BackupInventory>> {
        let root = self.open_site("", config, 0).await?;
        let mut names = self.with_location(&root, |it, _| it.backups()).await?;
        names.retain(|name| names_backup(name.as_bytes()));
        names.sort_indirect();
        let mut all = Vec::new();
        for name in names {
            all.push(self.collect_inventory(&root.with_name(&name)).await?);
        }
        all.retain(|found| !found.entry.files.is_empty());
        Ok(all)
    }
}

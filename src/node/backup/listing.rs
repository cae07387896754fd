//! Lists the backups in the background, because a command must not block on S3.

use std::sync::Arc;

use super::{BackupInventory, BackupResult, Backups};
use redynamo_base::sort::IndirectSort;
use redynamo_commands::dynamo::operate::names_backup;
use redynamo_config::BackupConfig;
use redynamo_storage::backup::pieces::{
    ArchiveCatalog, MomentSpan, may_name_archive, name_of_missing,
};

#[derive(Debug, Clone)]
pub struct ListedArchive {
    pub name: String,
    /// What can be restored, oldest first.
    pub spans: Vec<MomentSpan>,
    /// The files that others depend on, but that are not there.
    pub missing: Vec<String>,
}

/// The result of the most recent listing of backups.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// Whether a listing is in progress.
    pub running: bool,
    /// The backups, sorted by name.
    pub entries: Vec<BackupInventory>,
    /// The archives that this node can read, by name.
    pub archives: Vec<ListedArchive>,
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
            let listing = this.list(&config).await.unwrap_or_else(|error| Listing {
                error: Some(error.to_string()),
                ..Listing::default()
            });
            *this.listing.lock() = listing;
        });
    }

    async fn list(&self, config: &BackupConfig) -> BackupResult<Listing> {
        let root = self.open_site("", config, 0).await?;
        let mut names = self.with_location(&root, |it, _| it.backups()).await?;
        names.retain(|name| names_backup(name.as_bytes()));
        names.sort_indirect();
        let mut listing = Listing::default();
        for name in names {
            let site = root.with_name(&name);
            if may_name_archive(&name) {
                let catalog = self.with_location(&site, ArchiveCatalog::read).await?;
                listing.archives.push(ListedArchive {
                    spans: catalog.spans(),
                    missing: catalog.missing().into_iter().map(name_of_missing).collect(),
                    name,
                });
            }
            listing.entries.push(self.collect_inventory(&site).await?);
        }
        listing
            .entries
            .retain(|found| !found.entry.files.is_empty());
        listing
            .archives
            .retain(|it| !it.spans.is_empty() || !it.missing.is_empty());
        Ok(listing)
    }
}

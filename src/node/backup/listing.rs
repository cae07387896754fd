//! The list of backups. It is read in the background, because a command must not wait for a bucket.

use std::io;
use std::sync::Arc;

use super::{BackupError, Backups};
use crate::commands::dynamo::operate::names_backup;
use crate::config::BackupConfig;
use crate::storage::backup::Location;
use crate::storage::backup::catalog::CatalogEntry;

/// The backups that this node found when it last looked.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// Whether it is looking now.
    pub running: bool,
    /// The backups, by name.
    pub entries: Vec<CatalogEntry>,
    /// Why they could not be listed.
    pub error: Option<String>,
}

impl Backups {
    /// The outcome of the latest [`Backups::list_backups`].
    pub fn backup_listing(&self) -> Listing {
        self.listing.lock().clone()
    }

    /// Begins to read the list of backups, unless that is under way.
    pub fn list_backups(self: &Arc<Self>, config: BackupConfig) {
        if std::mem::replace(&mut self.listing.lock().running, true) {
            return;
        }
        let this = self.clone();
        self.core.env.spawn(Box::pin(async move {
            let found = async {
                let location = this.location(&config, 0).await?;
                this.off(move || {
                    entries(&*location).map_err(|source| BackupError::Io {
                        path: location.to_string(),
                        source,
                    })
                })
                .await
            };
            let listing = match found.await {
                Ok(entries) => Listing {
                    entries,
                    ..Listing::default()
                },
                Err(error) => Listing {
                    error: Some(error.to_string()),
                    ..Listing::default()
                },
            };
            *this.listing.lock() = listing;
        }));
    }
}

fn entries(location: &dyn Location) -> io::Result<Vec<CatalogEntry>> {
    let mut names = location.backups()?;
    names.retain(|name| names_backup(name.as_bytes()));
    names.sort();
    let mut entries = names
        .iter()
        .map(|name| CatalogEntry::read(location, name))
        .collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| !entry.files.is_empty());
    Ok(entries)
}

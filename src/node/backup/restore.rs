//! The course of a restore: which files are used, and what is checked before any data changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::frame::Frame;
use super::{BackupError, BackupStage, Backups, Site, files_of};
use crate::base::id::{Db, Region};
use crate::causality::Cell;
use crate::commands::dynamo::operate::{Restore, Return};
use crate::config::BackupConfig;
use crate::model::RowKey;
use crate::storage::backup::BackupReader;
use crate::storage::backup::catalog::CatalogEntry;

impl Backups {
    /// Begins a restore. From a shared location it reads the files of all nodes. Otherwise it reads this node's own
    /// directory or, to write keys anew, the directories of all nodes.
    ///
    /// # Errors
    /// A shared location may be slow, so its errors come in [`Backups::backup_status`].
    pub fn begin_restore(
        self: &Arc<Self>,
        restore: Restore,
        config: BackupConfig,
    ) -> Result<(), BackupError> {
        let name = restore.name.clone();
        let shared = config.location.is_some();
        if !shared && restore.partial {
            return Err(BackupError::PartialNeedsLocation);
        }
        if !shared && restore.how == Return::Anew {
            return self.begin(&name, BackupStage::Reading, |this| async move {
                this.write_keys_of(&restore.name).await
            });
        }
        if !shared {
            let files = files_of(&self.core.options.backups.join(&name)).map_err(|source| {
                BackupError::NotInDirectory {
                    name: name.clone(),
                    source,
                }
            })?;
            let mut readers = files
                .iter()
                .filter_map(|file| BackupReader::open(file).ok());
            if let Some(why) = readers.find_map(|reader| self.would_stay_deleted(reader)) {
                // Ended before the reply leaves, so that the client can try another way at once.
                self.note_begun(&name, BackupStage::Reading)?;
                self.note_ended(Err(why(name.clone())));
                return Err(why(name));
            }
        }
        self.begin(&name, BackupStage::Reading, |this| async move {
            this.restore(restore, &config).await
        })
    }

    async fn restore(
        self: &Arc<Self>,
        restore: Restore,
        config: &BackupConfig,
    ) -> Result<(), BackupError> {
        let site = Site {
            location: self.location(config, 0).await?,
            name: restore.name,
        };
        let entry = self.at(&site, CatalogEntry::read).await?;
        let Some(first) = entry.files.first() else {
            return Err(BackupError::NotInLocation {
                name: site.name,
                location: site.location.to_string(),
            });
        };
        let files = if config.location.is_some() {
            if restore.how == Return::AsItWas
                && let Ok(reader) = self.open_file(&site, first).await
            {
                let this = self.clone();
                let refusal = self
                    .at(&site, move |_, name| {
                        Ok(this
                            .would_stay_deleted(reader)
                            .map(|why| why(name.to_owned())))
                    })
                    .await?;
                refusal.map_or(Ok(()), Err)?;
            }
            self.intact_files(&site, &entry, restore.partial).await?
        } else {
            // Files are copied into a node's directory by hand, with or without their manifests.
            for file in &entry.files {
                self.verify_file(&site, file, None).await?;
            }
            entry.files
        };
        if restore.how == Return::Anew {
            return self.write_keys_from(&site, &files).await;
        }
        let mut regions = BTreeSet::new();
        for file in files {
            self.wait_for_handoff().await;
            regions.extend(self.read_backup(&site, &file).await?);
        }
        self.spread_restored(regions).await;
        Ok(())
    }

    /// Verifies a backup in a shared location. A `partial` restore takes every intact file, also without a manifest.
    async fn intact_files(
        &self,
        site: &Site,
        entry: &CatalogEntry,
        partial: bool,
    ) -> Result<Vec<String>, BackupError> {
        if !partial && !entry.is_complete() {
            return Err(BackupError::Incomplete);
        }
        let mut intact = Vec::new();
        for file in &entry.files {
            let manifest = entry
                .manifests
                .iter()
                .find(|manifest| manifest.file == *file);
            if manifest.is_none() && !partial {
                continue;
            }
            match self
                .verify_file(site, file, manifest.map(|manifest| manifest.summary))
                .await
            {
                Ok(()) => intact.push(file.clone()),
                Err(error @ BackupError::Damaged { .. }) if partial => {
                    tracing::warn!("Left out of the restore: {error}");
                    self.backup.lock().skipped.push(file.clone());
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

    /// Why restoring a file with its history would bring nothing back, judged by its beginning: the error, given the
    /// backup's name. Damage is left to the verification.
    fn would_stay_deleted(&self, mut reader: BackupReader) -> Option<fn(String) -> BackupError> {
        loop {
            match Frame::read(&mut reader).ok()?? {
                Frame::Origin { cluster, .. } if cluster == self.members.membership().cluster => {
                    return Some(BackupError::SameCluster);
                }
                Frame::Rows(rows) => {
                    let gone = rows
                        .iter()
                        .filter(|(row, cell)| self.has_removed(row, cell))
                        .count();
                    if gone * 2 <= rows.len() {
                        return None;
                    }
                    return Some(BackupError::MostlyDeleted);
                }
                _ => {}
            }
        }
    }

    fn has_removed(&self, row: &Bytes, cell: &Cell) -> bool {
        let Some((token, db)) = RowKey::token_of(row).zip(row.first()) else {
            return false;
        };
        let region = Region {
            db: Db(*db),
            partition: self.core.replica().partitions().of_token(token),
        };
        self.core.replica().knows(region)
            && self
                .core
                .replica()
                .has_removed(region, row, cell)
                .unwrap_or(false)
    }
}

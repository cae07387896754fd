//! Access to the files of a backup from asynchronous code, and their verification.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use super::{BackupError, BackupResult, Backups};
use redynamo_bucket::Bucket;
use redynamo_config::{BackupConfig, SharedLocation};
use redynamo_executor::export::frame::DataFrame;
use redynamo_storage::backup::{
    BackupDirectory, BackupReader, FileSummary, Location, corruption_error,
};

/// A backup's name and storage location.
#[derive(Clone)]
pub(super) struct BackupSite {
    pub(super) location: Arc<dyn Location>,
    /// Whether all nodes use this location; else it is this node's data directory.
    pub(super) shared: bool,
    pub(super) name: String,
}

impl BackupSite {
    /// Returns the backup called `name` in the same storage location.
    pub(super) fn with_name(&self, name: &str) -> BackupSite {
        BackupSite {
            name: name.to_owned(),
            ..self.clone()
        }
    }
}

impl Backups {
    /// Opens the configured backup location. Writes to it leave `disk_reserve_bytes` free on the data disk.
    pub(super) async fn open_site(
        &self,
        name: &str,
        config: &BackupConfig,
        disk_reserve_bytes: u64,
    ) -> BackupResult<BackupSite> {
        let shared = config.location.clone();
        let own = self.core.options.backups.clone();
        let location = self.run_blocking(move || -> io::Result<Arc<dyn Location>> {
            let root = match shared {
                Some(SharedLocation::Bucket(bucket)) => {
                    return Ok(Arc::new(Bucket::new(*bucket)?));
                }
                Some(SharedLocation::Directory(root)) => root,
                None => own.clone(),
            };
            Ok(Arc::new(BackupDirectory::new(root).with_disk_reserve(
                own.parent().unwrap_or(&own),
                disk_reserve_bytes,
            )))
        });
        Ok(BackupSite {
            location: location.await?,
            shared: config.location.is_some(),
            name: name.to_owned(),
        })
    }

    /// Runs `work` on a blocking thread, passing it the backup's storage location and name.
    pub(super) async fn with_location<T: Send + 'static>(
        &self,
        site: &BackupSite,
        work: impl FnOnce(&dyn Location, &str) -> io::Result<T> + Send + 'static,
    ) -> BackupResult<T> {
        let BackupSite { location, name, .. } = site.clone();
        let work = move || {
            work(&*location, &name).map_err(|source| BackupError::Io {
                path: format!("{location}/{name}"),
                source,
            })
        };
        self.run_blocking(work).await
    }

    pub(super) async fn open_file(
        &self,
        site: &BackupSite,
        file: &str,
    ) -> BackupResult<BackupReader> {
        let file = file.to_owned();
        self.with_location(site, move |location, name| {
            BackupReader::new(location.open(name, &file)?)
        })
        .await
    }

    /// The next frame of a file; `None` at its end.
    pub(super) async fn next_frame(
        &self,
        site: &BackupSite,
        mut reader: BackupReader,
    ) -> BackupResult<(Option<DataFrame>, BackupReader)> {
        self.with_location(site, move |_, _| {
            Ok((DataFrame::read(&mut reader)?, reader))
        })
        .await
    }

    /// Verifies every checksum and row of a backup file, and compares the file with the summary recorded when it was written.
    pub(super) async fn verify_file(
        &self,
        site: &BackupSite,
        file: &str,
        expected: Option<FileSummary>,
    ) -> BackupResult<()> {
        let source = match self.read_file_summary(site, file).await {
            Ok(found) if expected.is_none_or(|expected| expected == found) => return Ok(()),
            Ok(_) => corruption_error("the file read back differs from the data written"),
            Err(BackupError::Io { source, .. }) if source.kind() == ErrorKind::InvalidData => {
                source
            }
            Err(error) => return Err(error),
        };
        Err(BackupError::Damaged {
            path: format!("{}/{}/{file}", site.location, site.name),
            source,
        })
    }

    async fn read_file_summary(&self, site: &BackupSite, file: &str) -> BackupResult<FileSummary> {
        let mut reader = self.open_file(site, file).await?;
        loop {
            let before = reader.position().at;
            let (frame, rest) = self.next_frame(site, reader).await?;
            reader = rest;
            if frame.is_none() {
                return Ok(reader.summary());
            }
            let bytes = (reader.position().at - before) as usize;
            self.core.pace_repair(0, bytes).await;
        }
    }
}

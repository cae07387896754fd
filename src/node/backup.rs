//! Backups: all that this node holds, written into a file while clients go on, and such files taken in again.
//!
//! A file has every region as it was at one moment, one after the other, with siblings, counters and dots as they are.
//! Restoring is a sync whose other side is the file, so this node takes in whatever is in it, owner or not; then
//! it goes the ways of everything else: owners pull what is theirs, and what belongs to others only is given back. So a backup
//! fits a cluster of any size, and several nodes' files of the same data merge.
//!
//! A restore with history cannot bring back keys that this cluster has deleted, because its clocks
//! cover them. It is meant for another cluster. In the original one, the keys can be restored as
//! new writes.

mod anew;
mod backup_error;
mod frame;
mod history;
mod inventory;
mod listing;
mod restore;
mod retention;
mod site;
mod write;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

pub use self::backup_error::BackupError;
pub(super) use self::inventory::read_catalog;
pub use self::inventory::{BackupCoverage, BackupInventory};
pub use self::listing::Listing;
use self::site::Site;
use super::handoff::Handoff;
use super::membership::Members;
use super::shared::NodeCore;
use crate::commands::core::operator::RestoredNames;
use crate::config::BackupConfig;
use crate::env::blocking;
use crate::storage::backup::catalog::DATA;
use crate::storage::backup::{BackupReader, FramePosition};
use crate::storage::{Change, Space};

/// The key in [`Space::Node`] of [`LastBackup::good_ms`], so that a restart does not reset the age of the last backup.
const LAST_GOOD_KEY: &[u8] = b"last-backup";

/// How this node's backups have gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastBackup {
    /// When the last verified one began, in milliseconds since the Unix epoch.
    pub good_ms: Option<u64>,
    /// Whether the latest attempt since the node started has failed.
    pub failed: bool,
    /// Whether so many nodes were down that the latest one is incomplete. Writing this node's file again would not help.
    pub incomplete: bool,
}

/// What is being done with backups, or was done last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// What, and whether it goes on.
    pub stage: BackupStage,
    /// Which backup.
    pub name: String,
    /// When it began and ended, in milliseconds since the Unix epoch.
    pub began_ms: u64,
    /// 0 while it goes on.
    pub ended_ms: u64,
    /// Regions that are done.
    pub regions: u64,
    /// Rows that are done.
    pub rows: u64,
    /// Keys that were written anew.
    pub keys_written: u64,
    /// Keys that were not written anew because they exist.
    pub keys_existing: u64,
    /// Keys that were not written anew because they have expired, or a file has seen them deleted.
    pub keys_ended: u64,
    /// What became of its users.
    pub users: RestoredNames,
    /// What became of its function libraries, if they were written anew.
    pub libraries: RestoredNames,
    /// Why it failed.
    pub error: Option<String>,
    /// Damaged files that a partial restore left out.
    pub skipped: Vec<String>,
    /// What the backup lacked when this node had written its file, or when the restore began.
    pub coverage: BackupCoverage,
}

impl BackupStatus {
    /// Whether a backup or a restore is under way.
    pub fn is_running(&self) -> bool {
        self.began_ms > 0 && self.ended_ms == 0
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.is_running() && self.stage != BackupStage::Writing
    }
}

/// The stage of a backup or restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BackupStage {
    /// Nothing was ever asked for.
    #[default]
    None,
    /// Being written, or read back.
    Writing,
    /// Written and verified.
    Written,
    /// Being taken in.
    Reading,
    /// Taken in; others are getting what is theirs.
    Spreading,
    /// Taken in, and where it belongs.
    Restored,
}

impl BackupStage {
    /// As it is shown.
    pub fn name(self) -> &'static str {
        match self {
            BackupStage::None => "none",
            BackupStage::Writing => "writing",
            BackupStage::Written => "written",
            BackupStage::Reading => "reading",
            BackupStage::Spreading => "spreading",
            BackupStage::Restored => "restored",
        }
    }
}

/// Writes, lists and restores this node's backups.
pub struct Backups {
    core: Arc<NodeCore>,
    members: Arc<Members>,
    handoff: Arc<Handoff>,
    /// What is being done with backups.
    backup: Mutex<BackupStatus>,
    /// Read from the store when it is first needed.
    last_backup: OnceLock<Mutex<LastBackup>>,
    listing: Mutex<Listing>,
}

impl Backups {
    pub(super) fn new(
        core: &Arc<NodeCore>,
        members: &Arc<Members>,
        handoff: &Arc<Handoff>,
    ) -> Arc<Backups> {
        Arc::new(Backups {
            core: core.clone(),
            members: members.clone(),
            handoff: handoff.clone(),
            last_backup: OnceLock::new(),
            backup: Mutex::default(),
            listing: Mutex::default(),
        })
    }

    /// What is being done with backups, or was done last.
    pub fn backup_status(&self) -> BackupStatus {
        self.backup.lock().clone()
    }

    /// How this node's backups have gone.
    pub fn last_backup(&self) -> LastBackup {
        *self.backup_record().lock()
    }

    /// Records an attempt: when it began if it succeeded, `None` if it failed.
    pub fn note_backup(&self, good_ms: Option<u64>) {
        let mut last = self.backup_record().lock();
        *last = LastBackup {
            good_ms: good_ms.or(last.good_ms),
            failed: good_ms.is_none(),
            ..*last
        };
        let Some(good_ms) = good_ms else { return };
        let change = Change::put(Space::Node, LAST_GOOD_KEY, good_ms.to_be_bytes().to_vec());
        if let Err(error) = self.core.replica().committer().submit([change], &[]) {
            tracing::warn!("the time of the last backup could not be stored: {error}");
        }
    }

    fn backup_record(&self) -> &Mutex<LastBackup> {
        self.last_backup.get_or_init(|| {
            let stored = self
                .core
                .replica()
                .store()
                .get(Space::Node, LAST_GOOD_KEY)
                .ok()
                .flatten();
            let good_ms = stored
                .and_then(|raw| raw.first_chunk().copied())
                .map(u64::from_be_bytes);
            Mutex::new(LastBackup {
                good_ms,
                failed: false,
                incomplete: false,
            })
        })
    }

    /// Begins to write all that this node holds into the backup `name`. It leaves `reserve` bytes free on the disk of
    /// the data.
    pub fn begin_backup(
        self: &Arc<Self>,
        name: &str,
        config: BackupConfig,
        reserve: u64,
    ) -> Result<(), BackupError> {
        if self.core.replica().identity().is_amnesiac() {
            return Err(BackupError::Amnesiac);
        }
        let owned = name.to_owned();
        self.begin(name, BackupStage::Writing, move |this| async move {
            let site = this.site(&owned, &config, reserve).await?;
            this.write_backup(&site, &config).await?;
            tracing::info!(
                "Backup {} was written to {} and verified",
                site.name,
                site.location
            );
            Ok(())
        })
    }

    /// Starts a backup or restore in the background, unless one is running.
    fn begin<F>(
        self: &Arc<Self>,
        name: &str,
        stage: BackupStage,
        work: impl FnOnce(Arc<Backups>) -> F + Send + 'static,
    ) -> Result<(), BackupError>
    where
        F: Future<Output = Result<(), BackupError>> + Send,
    {
        self.note_begun(name, stage)?;
        let this = self.clone();
        self.core.env.spawn(Box::pin(async move {
            this.note_ended(work(this.clone()).await);
        }));
        Ok(())
    }

    fn note_begun(&self, name: &str, stage: BackupStage) -> Result<(), BackupError> {
        let mut status = self.backup.lock();
        if status.is_running() {
            return Err(BackupError::Busy {
                stage: status.stage,
                name: status.name.clone(),
            });
        }
        *status = BackupStatus {
            stage,
            name: name.to_owned(),
            began_ms: self.core.env.now_ms(),
            ..BackupStatus::default()
        };
        Ok(())
    }

    fn note_ended(&self, done: Result<(), BackupError>) {
        let mut status = self.backup.lock();
        status.ended_ms = self.core.env.now_ms().max(1);
        let was_writing = status.stage == BackupStage::Writing;
        if was_writing {
            self.note_backup(done.is_ok().then_some(status.began_ms));
        }
        match done {
            Ok(()) if was_writing => status.stage = BackupStage::Written,
            Ok(()) => status.stage = BackupStage::Restored,
            Err(error) => {
                tracing::warn!(backup = status.name, %error, "a backup ended early");
                status.error = Some(error.to_string());
            }
        }
    }

    /// Runs blocking disk work on another thread.
    async fn off<T: Send + 'static, E: Into<BackupError> + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, BackupError> {
        let done = blocking(&*self.core.env, work).await;
        done.ok_or(BackupError::Stopping)?.map_err(Into::into)
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.backup.lock().is_restoring()
    }
}

/// The files of a backup, of all nodes that are there.
fn files_of(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files: Vec<PathBuf> = entries.collect::<io::Result<_>>()?;
    files.retain(|file| file.to_string_lossy().ends_with(DATA));
    files.sort();
    if files.is_empty() {
        Err(io::Error::new(
            io::ErrorKind::NotFound,
            "no file of it is whole",
        ))
    } else {
        Ok(files)
    }
}

/// The frame at a place of one of the files of a backup, and where the next one begins; none behind the last, and at the
/// beginning of a file that is not there.
pub(super) fn read_frame(
    directory: &Path,
    number: u32,
    place: FramePosition,
) -> io::Result<Option<(Bytes, FramePosition)>> {
    let files = files_of(directory).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(Vec::new()),
        _ => Err(error),
    })?;
    let Some(file) = files.get(number as usize) else {
        return if place.at == 0 {
            Ok(None)
        } else {
            Err(io::Error::other(BackupError::FileRemoved))
        };
    };
    let mut reader = BackupReader::resume(file, place)?;
    Ok(reader.read()?.map(|frame| (frame, reader.place())))
}

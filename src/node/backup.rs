//! Online backup of the cluster to one file for each node, and restore from such files.
//!
//! A file holds the node's regions at the moment of a cut, including siblings, counters and dots. A restore merges the file as
//! anti-entropy would merge a peer's data, even for regions that this node does not own. The owners then pull their regions, and
//! this node hands off the rest. A backup therefore fits a cluster of any size, and overlapping files of several nodes merge.
//!
//! A restore that preserves dots cannot bring back keys that this cluster has deleted, because its clocks mark those versions as
//! superseded. Such a restore is meant for another cluster. In the original one, restore the keys as new writes.

mod archive;
mod backup_error;
mod history;
mod inventory;
mod job;
mod key_tally;
mod listing;
mod new_writes;
mod newer_keys;
mod restore;
mod retention;
mod site;
mod write;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

pub use self::archive::{ArchiveStatus, moment_text};
pub use self::backup_error::BackupError;
pub use self::inventory::BackupCoverage;
pub(crate) use self::inventory::BackupInventory;
pub(super) use self::inventory::read_catalog;
use self::job::BackupJob;
pub use self::job::BackupTrigger;
use self::key_tally::KeyTally;
pub(crate) use self::listing::Listing;
use self::site::BackupSite;
use super::handoff::Handoff;
use super::membership::Members;
use super::shared::NodeCore;
use redynamo_base::history::log_event;
use redynamo_base::sort::IndirectSort;
use redynamo_commands::core::operator::{BackupPart, RestoredNames};
use redynamo_config::BackupConfig;
use redynamo_executor::export::frame::DataFrame;
use redynamo_peer::env::blocking;
use redynamo_storage::backup::catalog::DATA_SUFFIX;
use redynamo_storage::backup::{BackupReader, FramePosition};
use redynamo_storage::{Change, Space};

type BackupResult<T> = Result<T, BackupError>;

/// The key in [`Space::Node`] of [`LastBackup::good_ms`], so that a restart does not reset the age of the last backup.
const LAST_GOOD_KEY: &[u8] = b"last-backup";

/// The settings that backups use and contain. The server has them, and outlives the node.
pub trait BackupHost: Send + Sync {
    /// Returns where backups go, and how many bytes they must leave free on the data disk.
    fn config_and_disk_reserve(&self) -> (BackupConfig, u64);

    /// Returns the value of each cluster-wide setting.
    fn shared_settings(&self) -> BTreeMap<String, String>;

    /// Sets cluster-wide settings on all nodes. Those that an operator has set are changed only with `replace`.
    fn restore_settings(
        &self,
        settings: BTreeMap<String, String>,
        replace: bool,
    ) -> BoxFuture<'_, RestoredNames>;
}

/// The results of this node's most recent backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastBackup {
    /// When the last verified backup began, in milliseconds since the Unix epoch.
    pub good_ms: Option<u64>,
    /// Whether the latest backup since the node started has failed.
    pub failed: bool,
    /// Whether the latest backup is incomplete because too many nodes were down. Rewriting this node's file would not help.
    pub incomplete: bool,
}

/// The status of the running or most recent backup or restore.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupStatus {
    pub stage: BackupStage,
    pub name: String,
    /// The start time, in milliseconds since the Unix epoch.
    pub began_ms: u64,
    /// The end time, or 0 while the operation is running.
    pub ended_ms: u64,
    /// The id of the cut that this node writes or has written.
    pub cut: Option<u64>,
    /// The moment of the archive that a restore has chosen, or a backup keeps.
    pub moment_ms: Option<u64>,
    /// The number of regions processed.
    pub regions: u64,
    /// The number of rows processed.
    pub rows: u64,
    /// What a restore as new writes has done with the keys.
    pub keys: KeyTally,
    pub is_dry_run: bool,
    /// What a restore leaves out, since its user may not change it.
    pub forbidden: Vec<BackupPart>,
    /// The result of restoring ACL users.
    pub users: RestoredNames,
    /// The result of restoring function libraries as new writes.
    pub libraries: RestoredNames,
    pub indexes: RestoredNames,
    /// The result of restoring cluster-wide settings.
    pub settings: RestoredNames,
    pub error: Option<String>,
    /// Damaged files that a partial restore left out.
    pub skipped: Vec<String>,
    /// The completeness of the backup after this node wrote its file, or when the restore began.
    pub coverage: BackupCoverage,
}

impl BackupStatus {
    /// Whether a backup or restore is in progress.
    pub fn is_running(&self) -> bool {
        self.began_ms > 0 && self.ended_ms == 0
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.is_running() && !self.stage.is_backing_up()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BackupStage {
    /// No backup or restore has been requested.
    #[default]
    None,
    /// This node is taking the cut of the cluster.
    Snapshotting,
    /// The backup file is being written or verified.
    Writing,
    /// The backup file has been written and verified.
    Written,
    /// A restore is reading the backup files.
    Reading,
    /// The owners are pulling the restored regions from this node.
    Spreading,
    /// The restored data has reached its owners.
    Restored,
}

impl BackupStage {
    fn is_backing_up(self) -> bool {
        matches!(self, BackupStage::Snapshotting | BackupStage::Writing)
    }

    /// Returns the name shown in status replies.
    pub fn name(self) -> &'static str {
        match self {
            BackupStage::None => "none",
            BackupStage::Snapshotting => "snapshotting",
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
    host: OnceLock<Weak<dyn BackupHost>>,
    /// What the running backup has yet to do. Lock it before `backup`.
    job: Mutex<BackupJob>,
    backup: Mutex<BackupStatus>,
    /// The results of the most recent backups, loaded from the store on first use.
    last_backup: OnceLock<Mutex<LastBackup>>,
    listing: Mutex<Listing>,
    archive: Mutex<ArchiveStatus>,
    moment_waiters: Mutex<archive::MomentWaiters>,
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
            host: OnceLock::new(),
            job: Mutex::default(),
            backup: Mutex::default(),
            listing: Mutex::default(),
            archive: Mutex::default(),
            moment_waiters: Mutex::default(),
        })
    }

    /// Connects the backups to the server's settings. Later calls have no effect, and return false.
    pub fn set_host(&self, host: Weak<dyn BackupHost>) -> bool {
        self.host.set(host).is_ok()
    }

    fn origin_frame(&self) -> DataFrame {
        DataFrame::Origin {
            cluster: self.members.membership().cluster,
            partitions: self.core.replica().partitions(),
        }
    }

    fn host(&self) -> BackupResult<Arc<dyn BackupHost>> {
        let host = self.host.get().and_then(Weak::upgrade);
        host.ok_or(BackupError::Starting)
    }

    /// Returns the status of the running or most recent backup or restore.
    pub fn backup_status(&self) -> BackupStatus {
        self.backup.lock().clone()
    }

    pub fn last_backup(&self) -> LastBackup {
        *self.last_backup_mutex().lock()
    }

    /// Records a backup attempt. `success_started_ms` is its start time if it succeeded, and `None` if it failed.
    pub fn note_backup_result(&self, success_started_ms: Option<u64>) {
        let mut last = self.last_backup_mutex().lock();
        *last = LastBackup {
            good_ms: success_started_ms.or(last.good_ms),
            failed: success_started_ms.is_none(),
            ..*last
        };
        let Some(good_ms) = success_started_ms else {
            return;
        };
        let change = Change::put(Space::Node, LAST_GOOD_KEY, good_ms.to_be_bytes().to_vec());
        if let Err(error) = self.core.replica().committer().submit([change], &[]) {
            tracing::warn!("the time of the last backup could not be stored: {error}");
        }
    }

    fn last_backup_mutex(&self) -> &Mutex<LastBackup> {
        self.last_backup.get_or_init(|| {
            Mutex::new(LastBackup {
                good_ms: self.core.read_metadata_u64(LAST_GOOD_KEY),
                failed: false,
                incomplete: false,
            })
        })
    }

    fn try_mark_running(&self, name: &str, stage: BackupStage) -> BackupResult<()> {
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

    fn mark_finished(&self, result: BackupResult<()>) {
        let mut status = self.backup.lock();
        status.ended_ms = self.core.env.now_ms().max(1);
        let was_writing = status.stage.is_backing_up();
        if was_writing {
            self.note_backup_result(result.is_ok().then_some(status.began_ms));
        }
        let (work, name) = (
            if was_writing { "Backup" } else { "Restore of" },
            &status.name,
        );
        match &result {
            _ if status.is_dry_run => {}
            Ok(()) => log_event!(debug, Backup, "{work} {name} is done"),
            Err(error) => log_event!(debug, Backup, "{work} {name} failed: {error}"),
        }
        match result {
            Ok(()) if was_writing => status.stage = BackupStage::Written,
            Ok(()) => status.stage = BackupStage::Restored,
            Err(error) => {
                tracing::warn!(backup = status.name, %error, "a backup ended early");
                status.error = Some(error.to_string());
            }
        }
    }

    /// Runs blocking disk work on another thread.
    async fn run_blocking<T: Send + 'static, E: Into<BackupError> + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> BackupResult<T> {
        let done = blocking(&*self.core.env, work).await;
        done.ok_or(BackupError::Stopping)?.map_err(Into::into)
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.backup.lock().is_restoring()
    }
}

/// Lists the data files in a backup's directory, sorted by name. Fails if there are none.
fn list_data_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files: Vec<PathBuf> = entries.collect::<io::Result<_>>()?;
    files.retain(|file| file.to_string_lossy().ends_with(DATA_SUFFIX));
    files.sort_indirect();
    if files.is_empty() {
        let why = "the backup has no intact file";
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    Ok(files)
}

/// Reads the frame at `position` in a backup file, and returns it with the position of the next frame. Returns `None` at the end
/// of the file, or for position 0 of a file that does not exist.
pub(super) fn read_frame(
    directory: &Path,
    file_index: u32,
    position: FramePosition,
) -> io::Result<Option<(Bytes, FramePosition)>> {
    let files = list_data_files(directory).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(Vec::new()),
        _ => Err(error),
    })?;
    let Some(file) = files.get(file_index as usize) else {
        return if position.at == 0 {
            Ok(None)
        } else {
            Err(io::Error::other(BackupError::FileRemoved))
        };
    };
    let mut reader = BackupReader::resume(file, position)?;
    Ok(reader.read()?.map(|frame| (frame, reader.position())))
}

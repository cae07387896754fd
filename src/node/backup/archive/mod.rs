//! The archive: a stream of batches in the backup location, from which any recent moment can be restored.
//!
//! ```text
//! cutting ─┬─ small batches ─▶ writing: a file at once, and one that joins them later
//!          └─ bases, comparisons, large values ─▶ a file each, in the background
//! ```
//!
//! The coordinator of partition 0 writes the archive. When anything fails, or a coordinator changes, it ends its **run** and
//! begins another from what the archive holds. Clients never wait for the archive: one that falls behind has a gap.

mod cutting;
mod kept;
mod merge;
mod moment;
mod piece_reader;
mod replay;
mod writing;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use jiff::Timestamp;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use self::cutting::ArchiveRun;
pub use self::moment::MomentError;
use super::{BackupError, BackupResult, BackupSite, Backups};
use redynamo_base::history::log_event;
use redynamo_base::id::Partition;
use redynamo_base::timeouts::node::ARCHIVE_LAG;
use redynamo_executor::export::BatchStream;
use redynamo_storage::backup::pieces::{ArchiveCatalog, CutId, KeptMoment, archive_name};

/// How often the setting is read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pauses after a run has failed. The first is short, since a failover is the usual cause.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(50);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(2);
const MAX_PRUNE_INTERVAL: Duration = Duration::from_secs(300);

/// What this node has done for the archive.
#[derive(Debug, Clone, Default)]
pub struct ArchiveStatus {
    /// While this node writes the archive: the time of the last moment that it has stored, or at which it took over.
    pub stored_ms: Option<u64>,
    /// Why nothing has been stored since then.
    pub error: Option<String>,
    pub bytes: u64,
    /// The batches for which regions were scanned, including bases.
    pub scans: u64,
    /// When a further base was last begun, so that one that fails is not repeated at once.
    base_tried_ms: u64,
    has_reported_error: bool,
}

/// The backups that wait for the next moment.
pub(super) type MomentWaiters = Vec<oneshot::Sender<CutId>>;

impl ArchiveStatus {
    /// Returns how far the archive is behind; 0 if another node writes it, or none.
    pub fn lag(&self, now_ms: u64) -> Duration {
        Duration::from_millis(self.stored_ms.map_or(0, |it| now_ms.saturating_sub(it)))
    }
}

/// Formats a time so that `restore --at` accepts it.
pub fn moment_text(ms: u64) -> String {
    let time = i64::try_from(ms)
        .ok()
        .and_then(|it| Timestamp::from_millisecond(it).ok());
    time.map_or_else(|| ms.to_string(), |it| format!("{it:.3}"))
}

impl Backups {
    pub fn archive_status(&self) -> ArchiveStatus {
        self.archive.lock().clone()
    }

    /// From now on, writes and prunes the archive while `archive-keep` is set.
    pub fn start_archive(self: &Arc<Self>) {
        self.core.spawn(self.archiver().archive_loop());
    }

    pub(crate) fn archiver(self: &Arc<Self>) -> Archiver {
        Archiver(self.clone())
    }
}

/// Writes, prunes and restores the archive, with the files and settings of the backups.
#[derive(Clone)]
pub(crate) struct Archiver(Arc<Backups>);

impl Deref for Archiver {
    type Target = Arc<Backups>;

    fn deref(&self) -> &Arc<Backups> {
        &self.0
    }
}

impl Archiver {
    async fn archive_loop(self) {
        if !self.is_restoring() {
            self.remove_scratch_files().await;
        }
        let (mut pause, mut pruned) = (MIN_RETRY_PAUSE, Instant::now());
        while !self.core.is_stopping() {
            if !self.writes_archive() {
                self.note_not_writing();
                pruned = self.prune_if_left_behind(pruned).await;
                self.wait_briefly_until(|| self.writes_archive()).await;
                continue;
            }
            let began_ms = self.core.env.now_ms();
            self.archive.lock().stored_ms.get_or_insert(began_ms);
            if let Err(error) = self.run_archive().await {
                self.note_archive_error(&error);
                let has_stored = self.archive.lock().stored_ms > Some(began_ms);
                pause = if has_stored {
                    MIN_RETRY_PAUSE
                } else {
                    MAX_RETRY_PAUSE.min(pause * 5 / 4)
                };
                sleep(pause).await;
            }
        }
    }

    fn archive_keep(&self) -> Option<Duration> {
        self.host().ok()?.config_and_disk_reserve().0.archive_keep
    }

    fn writes_archive(&self) -> bool {
        self.core.view().coordinator(Partition(0)) == Some(self.core.me)
            && self.archive_keep().is_some()
            && !self.core.is_stopping()
    }

    /// Waits for a condition that depends on the view and the settings, until these are due to be read again.
    async fn wait_briefly_until(&self, is_met: impl Fn() -> bool) {
        let _ = timeout(POLL_INTERVAL, self.core.wait_until(&Notify::new(), is_met)).await;
    }

    /// Opens the location anew, so that changed credentials take effect.
    async fn archive_site(&self) -> BackupResult<BackupSite> {
        let (config, reserve) = self.host()?.config_and_disk_reserve();
        let name = archive_name(self.members.membership().cluster);
        self.open_site(&name, &config, reserve).await
    }

    /// Runs until the coordinators change, the archive is turned off, or something fails.
    async fn run_archive(&self) -> BackupResult<()> {
        let site = self.archive_site().await?;
        let opening = async {
            let end = self.read_end_of_archive(&site);
            let (stream, end) = join(BatchStream::open(&self.core.executor, &[]), end).await;
            Ok::<_, BackupError>((end?, stream?))
        };
        let (end, stream) = tokio::select! {
            biased;
            opened = opening => opened?,
            // A coordinator that hangs would not answer.
            () = self.wait_for_other_coordinators() => return Ok(()),
        };
        let sources = stream.sources().clone();
        let is_over = || !self.writes_archive() || !sources.has_same_coordinators();
        let over = async {
            while !is_over() {
                self.wait_briefly_until(is_over).await;
            }
        };
        ArchiveRun::new(self, site).run(stream, end, over).await
    }

    async fn wait_for_other_coordinators(&self) {
        let coordinators = || self.core.view().coordinating_nodes();
        let former = coordinators();
        let has_changed = || coordinators() != former || !self.writes_archive();
        while !has_changed() {
            self.wait_briefly_until(has_changed).await;
        }
    }

    /// Without a `backup-location`, a node that has written the archive before still holds that part.
    async fn prune_if_left_behind(&self, pruned: Instant) -> Instant {
        let Some(keep) = self
            .archive_keep()
            .filter(|it| pruned.elapsed() >= prune_interval(*it))
        else {
            return pruned;
        };
        if let Ok(site) = self.archive_site().await
            && !site.shared
        {
            self.prune_archive(&site, keep, false).await;
        }
        Instant::now()
    }

    /// Removes the pieces that neither a backup nor a moment within `keep` needs, and returns the catalog as it was before.
    async fn prune_archive(
        &self,
        site: &BackupSite,
        keep: Duration,
        keeps_latest: bool,
    ) -> Option<ArchiveCatalog> {
        let oldest_ms = (self.core.env.now_ms()).saturating_sub(keep.as_millis() as u64);
        let pruned = self.with_location(site, move |location, name| {
            let files = location.files(name)?;
            let catalog = ArchiveCatalog::read(location, name)?;
            let mut kept = KeptMoment::cuts_of(location, name)?;
            kept.extend(catalog.last_cut_before(u64::MAX).filter(|_| keeps_latest));
            let mut expired = catalog.expired(&files, oldest_ms, &kept);
            // The base goes last, so that an interruption leaves no piece that seems to lack another.
            expired.sort_unstable();
            expired
                .iter()
                .rev()
                .try_for_each(|it| location.remove(name, it))?;
            Ok(catalog)
        });
        let warn = |error: &BackupError| tracing::warn!("The archive could not be pruned: {error}");
        pruned.await.inspect_err(warn).ok()
    }

    fn note_not_writing(&self) {
        let mut status = self.archive.lock();
        (status.stored_ms, status.error, status.has_reported_error) = (None, None, false);
    }

    /// Reports an error once it has lasted longer than a failover.
    fn note_archive_error(&self, error: &BackupError) {
        tracing::debug!(%error, "the archive is interrupted");
        let mut status = self.archive.lock();
        status.error = Some(error.to_string());
        if !status.has_reported_error && status.lag(self.core.env.now_ms()) > ARCHIVE_LAG {
            status.has_reported_error = true;
            log_event!(warn, Backup, "The archive cannot be written: {error}");
        }
    }

    fn note_stored(&self, bytes: u64, moment_ms: Option<u64>) {
        let mut status = self.archive.lock();
        status.bytes += bytes;
        if moment_ms > status.stored_ms {
            (status.stored_ms, status.error) = (moment_ms, None);
            if std::mem::take(&mut status.has_reported_error) {
                log_event!(info, Backup, "The archive is being written again");
            }
        }
    }
}

fn prune_interval(keep: Duration) -> Duration {
    MAX_PRUNE_INTERVAL.min(keep / 4)
}

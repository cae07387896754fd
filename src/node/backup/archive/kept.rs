//! A backup beside an archive in a shared location copies no data: it [keeps](KeptMoment) the archive's next moment.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::super::{BackupCoverage, BackupStage};
use super::{Archiver, BackupResult, BackupSite};
use redynamo_base::id::Partition;
use redynamo_base::timeouts::node::ARCHIVE_LAG;
use redynamo_base::wire::Wire;
use redynamo_cluster::BATCH_STREAMS;
use redynamo_executor::export::frame::DataFrame;
use redynamo_peer::{FetchRequest, Response};
use redynamo_resp::Reply;
use redynamo_storage::backup::BackupWriter;
use redynamo_storage::backup::catalog::{BackupCut, CatalogEntry, Manifest};
use redynamo_storage::backup::pieces::{ArchiveCatalog, CutId, KeptMoment, archive_name};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Archiver {
    /// Makes the backup `name` from the archive. Returns false if there is none, or it is behind; the nodes then write their files.
    pub(in super::super) async fn keep_next_moment(&self, name: &str) -> BackupResult<bool> {
        let (config, reserve) = self.host()?.config_and_disk_reserve();
        if config.archive_keep.is_none()
            || config.location.is_none()
            || !self.core.view().all_support(BATCH_STREAMS)
        {
            return Ok(false);
        }
        let site = self.open_site(name, &config, reserve).await?;
        let (me, cluster, began_ms) = (
            self.core.me,
            self.members.membership().cluster,
            self.core.env.now_ms(),
        );
        let archive = site.with_name(&archive_name(cluster));
        let Ok(Ok(cut)) = timeout(ARCHIVE_LAG, self.await_stored_moment(&archive)).await else {
            tracing::warn!("The archive is behind, so the backup {name} copies all data");
            return Ok(false);
        };
        let file = KeptMoment { cluster, cut }.file_name(me);
        let mut manifest = self.begin_manifest(&site, &config, file, began_ms).await?;
        let number = self.core.env.random();
        manifest.cut = Some(BackupCut {
            number,
            holders: vec![vec![me]],
        });
        (manifest.owners, manifest.write_quorum) = (vec![me], 1);
        // Releases without an archive refuse this file for its label, instead of restoring nothing.
        let frames = [self.origin_frame(), DataFrame::Label(manifest.file.clone())];
        let publish = self.with_location(&site, move |location, name| {
            let mut writer = BackupWriter::new(location.create(name, &manifest.file)?)?;
            frames.iter().try_for_each(|it| writer.put(&it.encoded()))?;
            manifest.summary = writer.finish()?;
            manifest.write(location, name)?;
            let is_replaced = |it: &&Manifest| it.began_ms < began_ms;
            for former in CatalogEntry::read(location, name)?
                .manifests
                .iter()
                .filter(is_replaced)
            {
                former.remove_previous(location, name)?;
                location.remove(name, &former.file)?;
            }
            Ok(manifest)
        });
        let manifest = publish.await?;
        tracing::info!(
            "Backup {name} keeps a moment of {}/{}",
            site.location,
            archive.name
        );
        self.check_coverage_and_prune(&site, manifest).await;
        let request = FetchRequest::MomentKept {
            name: name.to_owned(),
            number,
            moment_ms: cut.ms,
        };
        let peers = self.core.peer_ids().into_iter();
        join_all(peers.map(|it| self.fetch_chunk_from_live_peer(it, request.clone()))).await;
        let mut status = self.backup.lock();
        (status.cut, status.moment_ms) = (Some(number), Some(cut.ms));
        Ok(true)
    }

    /// Counts a backup that a peer has made as this node's too, for the schedule and the alerts.
    pub(crate) fn note_moment_kept(&self, name: &str, number: u64, moment_ms: u64) {
        let _job = self.job.lock();
        if self.try_mark_running(name, BackupStage::Writing).is_ok() {
            let mut status = self.backup.lock();
            (status.cut, status.moment_ms) = (Some(number), Some(moment_ms));
            status.coverage = BackupCoverage {
                complete: Some(true),
                ..BackupCoverage::default()
            };
            drop(status);
            self.last_backup_mutex().lock().incomplete = false;
            self.mark_finished(Ok(()));
        }
    }

    /// Returns a moment that is later than this call, once it can be restored.
    async fn await_stored_moment(&self, archive: &BackupSite) -> BackupResult<CutId> {
        let cut = loop {
            if let Some(cut) = self.ask_for_next_moment().await {
                break cut;
            }
            sleep(POLL_INTERVAL).await;
        };
        let mut pause = POLL_INTERVAL / 4;
        loop {
            sleep(pause).await;
            let catalog = self.with_location(archive, ArchiveCatalog::read).await?;
            if catalog.piece_with(cut).is_some() {
                return Ok(cut);
            }
            pause = pause * 3 / 2;
        }
    }

    /// The writer names the moment, because this node's clock cannot tell which cuts came after the request.
    async fn ask_for_next_moment(&self) -> Option<CutId> {
        let writer = self.core.view().coordinator(Partition(0))?;
        if writer == self.core.me {
            return self.next_moment().await;
        }
        match self
            .fetch_chunk_from_live_peer(writer, FetchRequest::NextMoment)
            .await?
        {
            Response::Reply {
                reply: Reply::Bulk(bytes),
                ..
            } => CutId::from_bytes(bytes).ok(),
            _ => None,
        }
    }

    /// Returns the next moment that this node cuts for the archive, and has it stored at once. `None` if there is none soon.
    pub(crate) async fn next_moment(&self) -> Option<CutId> {
        let (sender, moment) = oneshot::channel();
        {
            let mut waiters = self.moment_waiters.lock();
            waiters.retain(|it| !it.is_closed());
            waiters.push(sender);
        }
        timeout(ARCHIVE_LAG / 4, moment).await.ok()?.ok()
    }
}

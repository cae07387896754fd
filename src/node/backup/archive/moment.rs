//! Restores a moment of the archive: finds it, rebuilds it as a backup file, and restores that.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::merge::RowSelection;
use super::piece_reader::read_headers;
use super::replay::{REBUILT_FILE, Replay};
use super::{Archiver, BackupError, BackupResult, BackupSite, moment_text};
use redynamo_base::timeouts::node::ARCHIVE_IDLE;
use redynamo_commands::core::operator::{BackupPart, LATEST_MOMENT, OWN_ARCHIVE, Restore, Return};
use redynamo_config::BackupConfig;
use redynamo_storage::backup::pieces::{
    ArchiveCatalog, CutId, KeptMoment, MOMENT_LASTS_MS, NoMoment, archive_name, may_name_archive,
    name_of_missing,
};

/// The folder of the scratch files, among the node's own backups. No backup can have this name.
const SCRATCH: &str = ".restore";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub enum MomentError {
    #[error("{location} has no {name}: {}", if others.is_empty() { "set archive-keep to keep one".to_owned() } else { format!("name one of {}", others.join(", ")) })]
    NoArchive {
        name: String,
        location: String,
        others: Vec<String>,
    },
    #[error("{} is in the future", moment_text(*.0))]
    Future(u64),
    #[error("{}", describe_gap(*.0, .1))]
    Gap(u64, NoMoment),
    #[error(
        "the archive is this cluster's, so later deletions would stay: add 'missing' to bring back deleted keys, or 'exact' to return to that moment"
    )]
    SameCluster,
    #[error("the backup is a moment of the archive, whose file {0} is missing")]
    NotKept(String),
}

fn describe_gap(ms: u64, gap: &NoMoment) -> String {
    let mut text = match gap.missing {
        Some(cut) => format!(
            "the archive's file {} is missing, or still being written",
            name_of_missing(cut)
        ),
        None if ms == LATEST_MOMENT => "the archive has no moment yet".to_owned(),
        None => format!(
            "the archive has no moment in the second before {}",
            moment_text(ms)
        ),
    };
    let nearest = Vec::from_iter(
        [gap.before, gap.after]
            .into_iter()
            .flatten()
            .map(moment_text),
    );
    if !nearest.is_empty() {
        text += &format!(
            "; the nearest that can be restored: {}",
            nearest.join(" and ")
        );
    }
    text
}

impl Archiver {
    pub(in super::super) async fn restore_moment(
        &self,
        restore: &Restore,
        at_ms: u64,
        config: &BackupConfig,
    ) -> BackupResult<()> {
        let own = archive_name(self.members.membership().cluster);
        let name = if restore.name == OWN_ARCHIVE {
            &own
        } else {
            &restore.name
        };
        let site = self.open_site(name, config, 0).await?;
        let is_growing = *name == own && config.archive_keep.is_some();
        let (catalog, cut) = self.find_moment(&site, at_ms, is_growing).await?;
        if *name == own && restore.how == Return::AsItWas {
            return Err(MomentError::SameCluster.into());
        }
        self.restore_cut(restore, site, catalog, cut).await
    }

    /// Restores the backup in `site`, which keeps a moment of an archive in the same location.
    pub(in super::super) async fn restore_kept_moment(
        &self,
        restore: &Restore,
        site: &BackupSite,
        kept: KeptMoment,
    ) -> BackupResult<()> {
        let archive = site.with_name(&archive_name(kept.cluster));
        let catalog = self.with_location(&archive, ArchiveCatalog::read).await?;
        if let Some(missing) = catalog.missing_before(kept.cut) {
            let file = name_of_missing(missing);
            return Err(MomentError::NotKept(format!(
                "{}/{}/{file}",
                archive.location, archive.name
            ))
            .into());
        }
        self.restore_cut(restore, archive, catalog, kept.cut).await
    }

    async fn restore_cut(
        &self,
        restore: &Restore,
        site: BackupSite,
        catalog: ArchiveCatalog,
        cut: CutId,
    ) -> BackupResult<()> {
        let is_own = site.name == archive_name(self.members.membership().cluster);
        self.backup.lock().moment_ms = Some(cut.ms);
        let (scratch, core) = (self.scratch_site().await?, self.core.clone());
        let check = Box::new(move || {
            (!core.is_stopping())
                .then_some(())
                .ok_or(BackupError::Stopping)
        });
        let replay = Replay::new(site, scratch.clone(), RowSelection::of(restore), check);
        let restoring = async {
            let settings = self
                .run_blocking(move || replay.rebuild(catalog, cut))
                .await?;
            if restore.how == Return::Settings {
                return self.restore_settings(settings, true).await;
            }
            if restore.how == Return::AsItWas {
                self.check_keys_were_not_deleted(&scratch, REBUILT_FILE, &restore.name)
                    .await?;
            }
            self.restore_intact_files(&scratch, &[REBUILT_FILE.to_owned()], restore)
                .await?;
            if !is_own && restore.how != Return::Users && restore.includes(BackupPart::Settings) {
                self.restore_settings(settings, false).await?;
            }
            Ok(())
        };
        let restored = restoring.await;
        self.remove_scratch_files().await;
        restored
    }

    /// Returns the last moment up to `at_ms`. If the archive `is_growing`, first gives it time to get that far.
    async fn find_moment(
        &self,
        site: &BackupSite,
        at_ms: u64,
        is_growing: bool,
    ) -> BackupResult<(ArchiveCatalog, CutId)> {
        let now_ms = self.core.env.now_ms();
        if is_growing && at_ms != LATEST_MOMENT && at_ms > now_ms + MOMENT_LASTS_MS {
            return Err(MomentError::Future(at_ms).into());
        }
        let age = Duration::from_millis(now_ms.saturating_sub(at_ms));
        let deadline = Instant::now() + (ARCHIVE_IDLE * 2).saturating_sub(age);
        loop {
            let catalog = self.with_location(site, ArchiveCatalog::read).await?;
            let end = catalog.spans().last().map(|it| it.1);
            let may_wait = is_growing && Instant::now() < deadline;
            if may_wait && end < Some(at_ms.min(now_ms)) {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            if catalog.is_empty() {
                return Err(self.no_archive_error(site).await?.into());
            }
            let wanted = end.filter(|_| at_ms == LATEST_MOMENT).unwrap_or(at_ms);
            let piece = catalog
                .piece_at(wanted)
                .map_err(|it| MomentError::Gap(wanted, it))?;
            let ms = match piece.moments {
                Some((_, last)) if last <= wanted => Some(last),
                _ => {
                    let site = site.clone();
                    let headers = match self
                        .run_blocking(move || read_headers(&site, piece, wanted))
                        .await
                    {
                        // The piece has just been joined with others.
                        Err(BackupError::Io { source, .. })
                            if source.kind() == std::io::ErrorKind::NotFound && may_wait =>
                        {
                            continue;
                        }
                        read => read?,
                    };
                    headers.iter().rfind(|it| it.is_whole).map(|it| it.at_ms)
                }
            };
            let ms = ms.ok_or(BackupError::FileRemoved)?;
            return Ok((catalog, CutId { ms, ..piece.last }));
        }
    }

    async fn no_archive_error(&self, site: &BackupSite) -> BackupResult<MomentError> {
        let mut others = self.with_location(site, |it, _| it.backups()).await?;
        others.retain(|name| may_name_archive(name) && *name != site.name);
        others.sort_unstable();
        Ok(MomentError::NoArchive {
            name: site.name.clone(),
            location: site.location.to_string(),
            others,
        })
    }

    async fn scratch_site(&self) -> BackupResult<BackupSite> {
        let (config, reserve) = self.host()?.config_and_disk_reserve();
        let config = BackupConfig {
            location: None,
            ..config
        };
        self.open_site(SCRATCH, &config, reserve).await
    }

    /// Also removes those that a killed node has left.
    pub(super) async fn remove_scratch_files(&self) {
        if let Ok(site) = self.scratch_site().await
            && let Err(error) = self.remove_backup(&site).await
        {
            tracing::debug!(%error, "the scratch files of a restore could not be removed");
        }
    }
}

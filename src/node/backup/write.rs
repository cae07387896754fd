//! Writes this node's file of a backup, verifies it by reading it back, publishes its manifest, and deletes old scheduled backups.

use std::collections::BTreeMap;
use std::io;

use futures_util::future::join;

use super::job::SnapshotToWrite;
use super::{BackupError, BackupResult, BackupSite, Backups};
use redynamo_base::history::log_event;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::sort::set_of;
use redynamo_config::BackupConfig;
use redynamo_executor::export::frame::{DataFrame, frames_of};
use redynamo_replica::RegionCopy;
use redynamo_storage::backup::catalog::{self, DATA_SUFFIX, Manifest};
use redynamo_storage::backup::pieces::KeptMoment;
use redynamo_storage::backup::{BackupDirectory, BackupWriter, FileSummary};

impl Backups {
    /// Writes, verifies and publishes this node's backup file. An earlier file of the same backup is kept until the new file is
    /// verified.
    pub(super) async fn write_backup(
        &self,
        name: &str,
        snapshot: SnapshotToWrite,
    ) -> BackupResult<()> {
        let (me, (config, reserve)) = (self.core.me, self.host()?.config_and_disk_reserve());
        let site = &self.open_site(name, &config, reserve).await?;
        let (began_ms, shared) = (self.core.env.now_ms(), site.shared);
        // S3 cannot rename files, so in shared storage each attempt uses a unique file name, which the manifest records.
        let file = if shared {
            format!("{me}-{began_ms}{DATA_SUFFIX}")
        } else {
            format!("{me}.unverified")
        };
        let mut manifest = self
            .begin_manifest(site, &config, file.clone(), began_ms)
            .await?;
        manifest.cut = Some(snapshot.cut);
        // Fetch the peers' lists of backup files while this node's file is being written, so that an unresponsive peer does not
        // delay the writing.
        let writing = self.write_regions(site, file.clone(), snapshot.copy.regions);
        let (writer, peers) = join(writing, self.catalogs_of_peers(&site.name)).await;
        let mut writer = writer?;
        for (peer, answer) in peers {
            let is_left_out = snapshot
                .nodes
                .as_ref()
                .is_some_and(|it| !it.contains(&peer));
            if (answer.is_none() || is_left_out) && manifest.owners.contains(&peer) {
                manifest.absent.push(peer);
            }
        }
        let copy = DataFrame::Part(manifest.encode().into()).encoded();
        let finish = self.with_location(site, move |_, _| {
            writer.put(&copy).and_then(|()| writer.finish())
        });
        manifest.summary = finish.await?;
        if let Err(error) = self.verify_file(site, &file, Some(manifest.summary)).await {
            // A failure to remove the bad backup file is harmless: a file without a manifest is ignored.
            let _ = self
                .with_location(site, move |location, name| location.remove(name, &file))
                .await;
            return Err(error);
        }
        let own = BackupDirectory::new(self.core.options.backups.clone());
        let publish = self.with_location(site, move |location, name| {
            if !shared {
                manifest.file = format!("{me}{DATA_SUFFIX}");
                // If the node dies before the next manifest is written, the old one must not describe the new file.
                manifest.remove_previous(location, name)?;
                own.rename(name, &file, &manifest.file)?;
            }
            manifest.write(location, name)?;
            Ok(manifest)
        });
        let manifest = publish.await?;
        tracing::info!(
            "Backup {name} was written to {} and verified",
            site.location
        );
        self.wait_for_peer_backups(name, snapshot.nodes.unwrap_or_default())
            .await;
        self.check_coverage_and_prune(site, manifest).await;
        Ok(())
    }

    /// Returns the manifest of a file that is about to be written, with what it takes from earlier backups.
    pub(super) async fn begin_manifest(
        &self,
        site: &BackupSite,
        config: &BackupConfig,
        file: String,
        began_ms: u64,
    ) -> BackupResult<Manifest> {
        let mut manifest = self.build_manifest(file, began_ms);
        manifest.settings = self.host()?.shared_settings();
        let earlier = self.local_catalog(site).await?;
        if site.shared
            && earlier
                .manifests
                .iter()
                .any(|it| it.cluster != manifest.cluster)
        {
            return Err(BackupError::NameTaken);
        }
        if catalog::is_scheduled(manifest.cluster, &site.name) {
            manifest.keep = Some(self.scheduled_backups_keep_count(site, config).await?);
        } else {
            let keeps_moment = |file: &String| KeptMoment::of_file(file).is_some();
            manifest.name_reused =
                earlier.has_file_from(manifest.node) || earlier.files.iter().any(keeps_moment);
        }
        Ok(manifest)
    }

    /// Records whether the backup is complete, and removes expired backups and superseded files.
    pub(super) async fn check_coverage_and_prune(&self, site: &BackupSite, manifest: Manifest) {
        if let Err(error) = self.try_check_coverage_and_prune(site, manifest).await {
            tracing::warn!(
                "The backups in {} could not be checked, or old backups could not be removed: {error}",
                site.location
            );
        }
    }

    async fn try_check_coverage_and_prune(
        &self,
        site: &BackupSite,
        manifest: Manifest,
    ) -> BackupResult<()> {
        let coverage = self.collect_inventory(site).await?.coverage;
        // A missing backup file may just mean that its node is still writing it. So report the backup as incomplete only if at
        // least W owners were unreachable, enough to hold all copies of an acknowledged write, or if no cut could be taken.
        let cut = manifest.cut.as_ref();
        let incomplete = coverage.complete == Some(false)
            && (manifest.absent.len() as u64 >= manifest.write_quorum
                || cut.is_some_and(|it| !it.is_covered_by(|_| true)));
        if incomplete {
            log_event!(
                warn,
                Backup,
                "The backup {} is incomplete: {}",
                site.name,
                coverage.describe_missing()
            );
        }
        self.last_backup_mutex().lock().incomplete = incomplete;
        self.backup.lock().coverage = coverage;
        let expired = match manifest.keep {
            Some(keep) => self.prune_scheduled_backups(site, keep).await,
            None => Ok(()),
        };
        self.with_location(site, move |location, name| {
            manifest.remove_old_data_files(location, name)
        })
        .await
        .and(expired)
    }

    fn build_manifest(&self, file: String, began_ms: u64) -> Manifest {
        let members = self.members.membership();
        let view = self.core.executor.view().load_full();
        let owners = set_of(
            view.partitions()
                .flat_map(|at| view.joint_partition_owners(at)),
        );
        let replicas = view.ring.layout().replicas();
        let databases = (0..self.core.options.databases).map(|db| Db(db as u8));
        let quorums = self.core.executor.quorums();
        let write_quorum = |db| quorums.configured_w(db).min(replicas.of(db));
        let least = databases.map(write_quorum).min();
        let named = |id: &NodeId| (*id, self.core.view().name_or_id(*id));
        Manifest {
            cluster: members.cluster,
            node: self.core.me,
            write_quorum: least.map_or(1, u64::from).min(owners.len() as u64).max(1),
            names: owners.iter().map(named).collect(),
            owners: owners.into_iter().collect(),
            absent: Vec::new(),
            name_reused: false,
            keep: None,
            began_ms,
            cut: None,
            settings: BTreeMap::new(),
            file,
            summary: FileSummary::default(),
        }
    }

    /// Writes all regions to a backup file. The writer is moved into each blocking task, because dropping it after an error
    /// blocks while the upload is aborted.
    async fn write_regions(
        &self,
        site: &BackupSite,
        file: String,
        regions: Vec<(Region, RegionCopy)>,
    ) -> BackupResult<BackupWriter> {
        let origin = self.origin_frame();
        let access = self.core.executor.access_control();
        let users = access.map(|access| DataFrame::Users(access.all_users().records()));
        let begin = self.with_location(site, move |location, name| {
            let mut writer = BackupWriter::new(location.create(name, &file)?)?;
            for frame in [origin].into_iter().chain(users) {
                writer.put(&frame.encoded())?;
            }
            Ok(writer)
        });
        let mut writer = begin.await?;
        for (region, RegionCopy { known, rows }) in regions {
            let mut frames =
                std::iter::once(Ok(DataFrame::Region(region, known))).chain(frames_of(rows));
            loop {
                if let Err(error) = self.check_not_aborted() {
                    let discard = self.with_location(site, move |_, _| {
                        drop(writer);
                        Ok(())
                    });
                    return discard.await.and(Err(error));
                }
                let step = self.with_location(site, move |_, _| {
                    let Some(frame) = frames.next().transpose().map_err(io::Error::other)? else {
                        return Ok((writer, frames, None));
                    };
                    let (count, raw) = match &frame {
                        DataFrame::Rows(rows) => (rows.len(), frame.encoded()),
                        _ => (0, frame.encoded()),
                    };
                    writer.put(&raw)?;
                    Ok((writer, frames, Some((count, raw.len()))))
                });
                let written;
                (writer, frames, written) = step.await?;
                let Some((count, bytes)) = written else { break };
                self.backup.lock().rows += count as u64;
                self.core.pace_repair(count, bytes).await;
            }
            self.backup.lock().regions += 1;
        }
        Ok(writer)
    }
}

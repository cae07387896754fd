//! Restores a backup with its causal history, preserving siblings, counters and deletions.
//!
//! If this cluster has more partitions than the backup, each region is split and every piece gets a copy of its clock. With fewer
//! partitions the restore is refused: dots are numbered per region, so merging two regions would make their dots collide.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{BackupError, BackupResult, BackupSite, BackupStage, Backups};
use redynamo_base::id::{Partition, Region};
use redynamo_base::sort::map_of;
use redynamo_base::timeouts;
use redynamo_commands::acl::UserRecord;
use redynamo_executor::export::frame::DataFrame;
use redynamo_model::RowKey;
use redynamo_replica::{LeafRows, RegionPin, RegionSyncSnapshot};
use redynamo_ring::partition::Partitions;

/// The pause before the owners are asked again to pull a restored region.
const PULL_RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The maximum number of restored regions that their owners are asked to copy from this node at the same time.
const MAX_CONCURRENT_OFFERS: usize = 8;

impl Backups {
    /// Merges a backup file into this replica, appends its users to `users`, and returns the restored regions.
    pub(super) async fn merge_backup_file(
        self: &Arc<Self>,
        site: &BackupSite,
        file: &str,
        users: &mut Vec<UserRecord>,
    ) -> BackupResult<BTreeSet<Region>> {
        let mut reader = self.open_file(site, file).await?;
        let mut theirs = None;
        let mut open: Option<RegionRestore> = None;
        let mut regions = BTreeSet::new();
        loop {
            let (frame, rest) = self.next_frame(site, reader).await?;
            reader = rest;
            let Some(frame) = frame else { break };
            match frame {
                DataFrame::Origin { partitions, .. } => {
                    let ours = self.core.replica().partitions().count();
                    if partitions.count() > ours {
                        let theirs = partitions.count();
                        return Err(BackupError::MorePartitions { theirs, ours });
                    }
                    theirs = Some(partitions);
                }
                DataFrame::Region(region, known) => {
                    self.finish_region_restore(open.take()).await?;
                    // The merge reads from the store, so rows from earlier files must be committed first.
                    self.core.wait_for_commits().await?;
                    let theirs = theirs.ok_or(BackupError::NoOrigin)?;
                    let restored = self.begin_region_restore(theirs, region, known)?;
                    regions.extend(restored.regions.keys().copied());
                    open = Some(restored);
                }
                DataFrame::Users(records) => users.extend(records),
                // `Part` frames hold chunks of large values, which the reader inserts into the rows of the next frame.
                DataFrame::Part(_) => {}
                DataFrame::Changes(..)
                | DataFrame::Batch(_)
                | DataFrame::Settings(_)
                | DataFrame::Label(_) => {
                    return Err(BackupError::NoRegion);
                }
                DataFrame::Rows(rows) => {
                    let restored = open.as_mut().ok_or(BackupError::NoRegion)?;
                    self.restore_rows(restored, rows).await?;
                }
            }
        }
        self.finish_region_restore(open).await?;
        Ok(regions)
    }

    /// Opens the local regions for one region of the backup: several if this cluster has more
    /// partitions.
    fn begin_region_restore(
        &self,
        backup_partitions: Partitions,
        region: Region,
        backup_snapshot: RegionSyncSnapshot,
    ) -> BackupResult<RegionRestore> {
        let replica = self.core.replica();
        let finer = replica.partitions().count() / backup_partitions.count();
        let first = region.partition.0.saturating_mul(finer);
        let regions = (first..first + finer).map(|at| Region {
            db: region.db,
            partition: Partition(at),
        });
        let _pinned = regions
            .clone()
            .map(|region| replica.pin_region(region))
            .collect();
        let regions = map_of(
            regions
                .filter(|region| replica.is_valid_region(*region))
                .map(|region| (region, replica.anti_entropy().region_incarnation(region))),
        );
        if regions.len() == usize::from(finer) {
            Ok(RegionRestore {
                known: backup_snapshot,
                regions,
                reached: BTreeMap::new(),
                _pinned,
            })
        } else {
            Err(BackupError::NoDatabase(region.db.0))
        }
    }

    async fn restore_rows(&self, restore: &mut RegionRestore, rows: LeafRows) -> BackupResult<()> {
        let bytes = rows.iter().map(|(row, _)| row.len() + 100).sum();
        self.core.pace_repair(rows.len(), bytes).await;
        let partitions = self.core.replica().partitions();
        let mut by_region: BTreeMap<Region, LeafRows> = BTreeMap::new();
        let count = rows.len() as u64;
        for (row, cell) in rows {
            let token = RowKey::token_of(&row).ok_or(BackupError::NoKey)?;
            let first = restore.regions.keys().next();
            let db = first.ok_or(BackupError::NoRegion)?.db;
            let partition = partitions.of_token(token);
            let region = Region { db, partition };
            if !restore.regions.contains_key(&region) || row.first() != Some(&db.0) {
                return Err(BackupError::OutsideRegion);
            }
            by_region.entry(region).or_default().push((row, cell));
        }
        for (region, rows) in by_region {
            self.merge_restored_rows(restore, region, rows).await?;
        }
        self.core.replica().wait_for_commit_queue().await;
        self.backup.lock().rows += count;
        Ok(())
    }

    /// Merges the next page of a region's backed-up rows into the replica. An empty page marks the end of the region, and applies
    /// the backup's deletions to the remaining local rows.
    async fn merge_restored_rows(
        &self,
        restore: &mut RegionRestore,
        region: Region,
        rows: LeafRows,
    ) -> BackupResult<()> {
        let replica = self.core.replica().clone();
        let known = restore.known.clone();
        let from = restore.reached.remove(&region).unwrap_or_default();
        let merge = move || {
            let anti_entropy = replica.anti_entropy();
            anti_entropy.restore_rows(region, &from, rows, known.known_dots())
        };
        let reached = self.run_blocking(merge).await?;
        restore.reached.insert(region, reached);
        Ok(())
    }

    /// Finishes a region by merging the backup's clock, after all its rows are restored.
    async fn finish_region_restore(&self, restore: Option<RegionRestore>) -> BackupResult<()> {
        let Some(mut restore) = restore else {
            return Ok(());
        };
        for region in restore.regions.keys().copied().collect::<Vec<_>>() {
            self.merge_restored_rows(&mut restore, region, LeafRows::new())
                .await?;
        }
        let RegionRestore { known, regions, .. } = restore;
        let anti_entropy = self.core.replica().anti_entropy();
        for (region, incarnation) in regions {
            let joined = anti_entropy.merge_backup_clock(region, &known, incarnation);
            let ticket = joined?.ok_or(BackupError::RegionDropped)?;
            self.core.replica().committer().wait(ticket).await?;
        }
        self.backup.lock().regions += 1;
        Ok(())
    }

    /// Waits while restored regions are being handed off to their owners, so that this node does not accumulate the whole backup.
    pub(super) async fn wait_for_handoff(&self) {
        let core = &self.core;
        let is_owned = |region| core.view().is_joint_owner(region);
        let held = || core.stored_regions_except(is_owned).len();
        let mut fewest = held();
        while fewest > 0 {
            let progress = core.wait_until(&core.handed_off, || held() < fewest);
            match timeout(timeouts::node::RESTORE_HANDOFF, progress).await {
                Ok(()) => fewest = fewest.min(held()),
                Err(_) => return,
            }
        }
    }

    /// Asks the owners to pull the restored regions. Waits until all live owners have them, and this node holds only regions that
    /// it owns.
    pub(super) async fn hand_off_restored(&self, mut regions: BTreeSet<Region>) {
        self.backup.lock().stage = BackupStage::Spreading;
        while !self.core.is_stopping() {
            let pulls = regions.clone().into_iter().map(|region| async move {
                (!self.handoff.ask_owners_to_pull(region).await).then_some(region)
            });
            let pulls = stream::iter(pulls).buffer_unordered(MAX_CONCURRENT_OFFERS);
            let left: Vec<_> = pulls.collect().await;
            regions = left.into_iter().flatten().collect();
            if regions.is_empty() {
                break;
            }
            sleep(PULL_RETRY_PAUSE).await;
        }
        let core = &self.core;
        let is_owned = |region| core.view().owns_region(region);
        let is_done = || core.is_stopping() || core.stored_regions_except(is_owned).is_empty();
        core.wait_until(&core.handed_off, is_done).await;
    }
}

/// The state of a backup region that is being restored.
struct RegionRestore {
    known: RegionSyncSnapshot,
    /// The regions being restored into, each with its incarnation number, which reveals if the region is dropped meanwhile.
    regions: BTreeMap<Region, u64>,
    /// The row key up to which each target region has been restored.
    reached: BTreeMap<Region, Bytes>,
    /// Prevents regions that this node does not own from being handed off and dropped while they are partly restored.
    _pinned: Vec<RegionPin>,
}

//! Where the files of a backup are, and whether together they hold one whole moment of the cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use futures_util::future::join_all;

use super::{BackupResult, BackupSite, Backups};
use redynamo_base::id::NodeId;
use redynamo_base::sort::IndirectSort;
use redynamo_base::timeouts;
use redynamo_executor::export::frame::DataFrame;
use redynamo_peer::{FetchRequest, Response};
use redynamo_replication::shared::fetch::PeerChunkReader;
use redynamo_storage::backup::catalog::{CatalogEntry, Manifest};
use redynamo_storage::backup::pieces::{ArchiveCatalog, KeptMoment, archive_name};
use redynamo_storage::backup::{BackupDirectory, BackupReader};

/// Whether a backup is complete, and which of its nodes have no file in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupCoverage {
    /// Whether the backup has every acknowledged write and only whole steps: fewer than W of its files are missing, and each
    /// region is in a file that was up to date at the cut. `None` if that is unknown because nodes are unreachable, or files in
    /// their data directories have no manifest.
    pub complete: Option<bool>,
    /// The nodes whose file is missing from the backup, or shows another moment.
    pub missing: Vec<String>,
    /// The unreachable nodes, whose data directories may hold their file of the backup.
    pub unreachable: Vec<String>,
}

impl BackupCoverage {
    /// Describes the missing files, for use in a message.
    pub fn describe_missing(&self) -> String {
        let (missing, unreachable) = (self.missing.join(", "), self.unreachable.join(", "));
        match (missing.is_empty(), unreachable.is_empty()) {
            (true, true) if self.complete == Some(false) => {
                "no manifest shows that its files hold one whole moment".to_owned()
            }
            (true, true) => "the backup has no manifest".to_owned(),
            (false, true) => format!("the backup lacks the files of {missing}"),
            (true, false) => format!("the files of {unreachable} cannot be reached"),
            (false, false) => format!(
                "the backup lacks the files of {missing}, and those of {unreachable} cannot be reached"
            ),
        }
    }
}

/// The files found for a backup, and their locations.
#[derive(Debug, Clone, Default)]
pub struct BackupInventory {
    /// All files of the backup, and the latest manifest of each node.
    pub entry: CatalogEntry,
    pub coverage: BackupCoverage,
    /// The manifest that describes the backup. Others may be from other attempts under the same name.
    pub(super) leading: Option<Manifest>,
    /// The files to restore that each member can read, with the index by which [`FetchRequest::Backup`] identifies them.
    pub(super) held: BTreeMap<NodeId, Vec<(u32, String)>>,
    /// The members that were asked and did not answer.
    pub(super) away: Vec<NodeId>,
}

impl BackupInventory {
    /// Returns the moment of an archive that holds this backup's data, unless it has files of its own.
    pub fn kept_moment(&self) -> Option<KeptMoment> {
        match &self.leading {
            Some(manifest) => KeptMoment::of_file(&manifest.file),
            None => self
                .entry
                .files
                .iter()
                .find_map(|it| KeptMoment::of_file(it)),
        }
    }

    /// Returns whether `node` has a file of the same cut as `manifest`.
    fn has_file_of_same_snapshot(&self, manifest: &Manifest, node: NodeId) -> bool {
        let mut manifests = self.entry.manifests.iter();
        manifests.any(|it| it.node == node && it.cut_id() == manifest.cut_id())
    }

    /// Returns whether the files that were found, and those that `assumed_holders` may have, hold the whole cut of `manifest`.
    /// True if it has no cut.
    fn covers_cluster_snapshot(&self, manifest: &Manifest, assumed_holders: &[NodeId]) -> bool {
        let has = |node| {
            self.has_file_of_same_snapshot(manifest, node) || assumed_holders.contains(&node)
        };
        manifest.cut.as_ref().is_none_or(|it| it.is_covered_by(has))
    }

    /// Returns the newest manifest whose cut may be whole, so that the file of a node that was cut off does not spoil the backup
    /// of the others. It never goes back beyond a reuse of the name, since the operator then expects the later data.
    fn choose_manifest(&self) -> Option<&Manifest> {
        let manifests = self.entry.manifests.iter();
        let fit =
            manifests.filter(|it| it.name_reused || self.covers_cluster_snapshot(it, &self.away));
        fit.max_by_key(|it| it.began_ms).or(self.entry.newest())
    }
}

impl Backups {
    /// Looks for a backup in the shared location, or else in the data directories of all members.
    pub(super) async fn collect_inventory(
        &self,
        site: &BackupSite,
    ) -> BackupResult<BackupInventory> {
        let mut found = BackupInventory {
            entry: self.local_catalog(site).await?,
            ..BackupInventory::default()
        };
        let mut catalogs = vec![(self.core.me, found.entry.clone())];
        if !site.shared {
            for (peer, entry) in self.catalogs_of_peers(&site.name).await {
                let Some(entry) = entry else {
                    found.away.push(peer);
                    continue;
                };
                catalogs.push((peer, entry.clone()));
                found.entry.files.extend(entry.files);
                found.entry.manifests.extend(entry.manifests);
            }
            let manifests = &mut found.entry.manifests;
            manifests.sort_indirect_by_key(|manifest| (manifest.node, Reverse(manifest.began_ms)));
            manifests.dedup_by_key(|manifest| manifest.node);
        }
        found.leading = found.choose_manifest().cloned();
        found.coverage = self.assess_backup_coverage(&found, site.shared);
        if let Some(kept) = found.kept_moment() {
            let archive = site.with_name(&archive_name(kept.cluster));
            let catalog = self.with_location(&archive, ArchiveCatalog::read).await?;
            found.coverage.complete = Some(catalog.piece_with(kept.cut).is_some());
            found.coverage.missing =
                Vec::from_iter(catalog.missing_before(kept.cut).map(|_| archive.name));
            return Ok(found);
        }
        // A file of another moment would add parts of steps to a whole cut, so it is restored only for lack of one.
        let leading = found.leading.as_ref();
        let whole = leading.filter(|it| found.covers_cluster_snapshot(it, &[]));
        let moment = whole.and_then(Manifest::cut_id);
        for (node, entry) in catalogs {
            let is_wanted = |(_, file): &(u32, String)| {
                KeptMoment::of_file(file).is_none()
                    && (moment.is_none()
                        || entry.manifest_of(file).and_then(Manifest::cut_id) == moment)
            };
            let files = (0..).zip(entry.files.iter().cloned()).filter(is_wanted);
            found.held.insert(node, files.collect());
        }
        Ok(found)
    }

    /// Lists the backup files that this node can read directly.
    pub(super) async fn local_catalog(&self, site: &BackupSite) -> BackupResult<CatalogEntry> {
        if site.shared {
            return self.with_location(site, CatalogEntry::read).await;
        }
        let root = self.core.options.backups.clone();
        self.with_location(site, move |_, name| read_catalog(&root, name))
            .await
    }

    fn assess_backup_coverage(
        &self,
        inventory: &BackupInventory,
        is_shared_location: bool,
    ) -> BackupCoverage {
        let mut coverage = BackupCoverage::default();
        let entry = &inventory.entry;
        let Some(newest) = &inventory.leading else {
            coverage.complete = is_shared_location.then_some(false);
            return coverage;
        };
        let is_whole = inventory.covers_cluster_snapshot(newest, &[]);
        for owner in &newest.owners {
            // In a node's own data directory, a backup file counts as complete even without a manifest, because it gets its final
            // name only after verification.
            let is_its_file = |file: &String| file.starts_with(&owner.to_string());
            let has_file = entry.has_file_from(*owner)
                || !is_shared_location && entry.files.iter().any(is_its_file);
            let was_absent = newest.absent.contains(owner);
            let is_outdated = match newest.cut {
                Some(_) => {
                    !inventory.has_file_of_same_snapshot(newest, *owner)
                        && (was_absent || !is_whole)
                }
                None => was_absent && newest.name_reused,
            };
            if has_file && !is_outdated {
                continue;
            }
            let name = newest.names.get(owner).cloned();
            let name = name.unwrap_or_else(|| self.core.view().name_or_id(*owner));
            if inventory.away.contains(owner) && !was_absent {
                coverage.unreachable.push(name);
            } else {
                coverage.missing.push(name);
            }
        }
        coverage.missing.sort_indirect();
        coverage.unreachable.sort_indirect();
        let tolerates = |nodes: usize| (nodes as u64) < newest.write_quorum;
        let at_best = tolerates(coverage.missing.len())
            && inventory.covers_cluster_snapshot(newest, &inventory.away);
        let at_worst = tolerates(coverage.missing.len() + coverage.unreachable.len()) && is_whole;
        coverage.complete = (at_best == at_worst).then_some(at_best);
        coverage
    }

    /// Asks each peer which files of a backup are in its data directory. `None` marks a peer that did not respond.
    pub(super) async fn catalogs_of_peers(
        &self,
        name: &str,
    ) -> Vec<(NodeId, Option<CatalogEntry>)> {
        let peers = self.core.peer_ids().into_iter();
        join_all(peers.map(|peer| async move { (peer, self.catalog_of_peer(peer, name).await) }))
            .await
    }

    async fn catalog_of_peer(&self, peer: NodeId, name: &str) -> Option<CatalogEntry> {
        let request = FetchRequest::BackupCatalog(name.to_owned());
        match self.fetch_chunk_from_live_peer(peer, request).await? {
            Response::BackupCatalog(entry) => Some(*entry),
            _ => None,
        }
    }

    pub(super) async fn fetch_chunk_from_live_peer(
        &self,
        peer: NodeId,
        request: FetchRequest,
    ) -> Option<Response> {
        if !self.core.view().is_live(peer) {
            return None;
        }
        let reader = PeerChunkReader::new(&self.core.env, peer, timeouts::node::BACKUP_PART);
        reader.fetch_chunk(request).await.ok()
    }
}

/// Lists the files of a backup in the local backup directory. An operator may have copied them there without their manifests.
pub(crate) fn read_catalog(root: &Path, name: &str) -> io::Result<CatalogEntry> {
    let mut entry = CatalogEntry::read(&BackupDirectory::new(root.to_owned()), name)?;
    for file in &entry.files {
        if entry.manifest_of(file).is_none() {
            let embedded = embedded_manifest(&root.join(name), file);
            entry.manifests.extend(embedded);
        }
    }
    Ok(entry)
}

/// Reads the copy of the manifest that ends a backup's data file. This copy has no checksum of the file, so damage is detected
/// only later, when the file is verified.
fn embedded_manifest(directory: &Path, file: &str) -> Option<Manifest> {
    let path = directory.join(file);
    let DataFrame::Part(json) = DataFrame::decode(BackupReader::last_frame(&path).ok()??).ok()?
    else {
        return None;
    };
    let mut manifest = Manifest::decode(&json)?;
    manifest.file = file.to_owned();
    manifest.summary.bytes = path.metadata().ok()?.len();
    Some(manifest)
}

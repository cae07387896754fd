//! Where the files of a backup are, and whether together they hold every acknowledged write.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use futures_util::future::join_all;

use super::frame::Frame;
use super::{BackupError, Backups, Site};
use crate::base::id::NodeId;
use crate::base::timeouts;
use crate::cluster::BACKUP_CATALOG;
use crate::peer::{FetchRequest, Response};
use crate::replication::fetch::PartReader;
use crate::storage::backup::catalog::{CatalogEntry, DATA, Manifest};
use crate::storage::backup::{BackupDirectory, BackupReader, FramePosition};

/// Whether a backup is complete, and which of its nodes have no file in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BackupCoverage {
    /// Whether the backup has every acknowledged write, that is, fewer than W of its files are missing. `None` if that is unknown
    /// because nodes are unreachable, or files in their data directories have no manifest.
    pub(crate) complete: Option<bool>,
    /// The nodes whose file is missing from the backup.
    pub(crate) missing: Vec<String>,
    /// The unreachable nodes, whose data directories may hold their file of the backup.
    pub(crate) unreachable: Vec<String>,
}

impl BackupCoverage {
    /// Describes the missing files, for use in a message.
    pub(crate) fn gaps(&self) -> String {
        let (missing, unreachable) = (self.missing.join(", "), self.unreachable.join(", "));
        match (missing.is_empty(), unreachable.is_empty()) {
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
pub(crate) struct BackupInventory {
    /// All files of the backup, and the latest manifest of each node.
    pub(crate) entry: CatalogEntry,
    pub(crate) coverage: BackupCoverage,
    /// The backup files that each member can read. [`FetchRequest::Backup`] identifies a file by its index in this list.
    pub(super) held: BTreeMap<NodeId, Vec<String>>,
    /// The members that were asked and did not answer.
    pub(super) away: Vec<NodeId>,
}

impl Backups {
    /// Looks for a backup in the shared location, or else in the data directories of all members.
    pub(super) async fn inventory(&self, site: &Site) -> Result<BackupInventory, BackupError> {
        let mut found = BackupInventory {
            entry: self.catalog(site).await?,
            ..BackupInventory::default()
        };
        found.held.insert(self.core.me, found.entry.files.clone());
        if !site.shared {
            for (peer, entry) in self.catalogs_of_peers(&site.name).await {
                let Some(entry) = entry else {
                    found.away.push(peer);
                    continue;
                };
                found.held.insert(peer, entry.files.clone());
                found.entry.files.extend(entry.files);
                found.entry.manifests.extend(entry.manifests);
            }
            let manifests = &mut found.entry.manifests;
            manifests.sort_by_key(|manifest| (manifest.node, Reverse(manifest.began_ms)));
            manifests.dedup_by_key(|manifest| manifest.node);
        }
        found.coverage = self.coverage(&found, site.shared);
        Ok(found)
    }

    /// Lists the backup files that this node can read directly.
    pub(super) async fn catalog(&self, site: &Site) -> Result<CatalogEntry, BackupError> {
        if site.shared {
            return self.at(site, CatalogEntry::read).await;
        }
        let root = self.core.options.backups.clone();
        self.at(site, move |_, name| read_catalog(&root, name))
            .await
    }

    fn coverage(&self, found: &BackupInventory, shared: bool) -> BackupCoverage {
        let mut coverage = BackupCoverage::default();
        let entry = &found.entry;
        let Some(newest) = entry.newest() else {
            coverage.complete = shared.then_some(false);
            return coverage;
        };
        for owner in &newest.owners {
            // In a node's own data directory, a backup file counts as complete even without a manifest, because it gets its final
            // name only after verification.
            let is_its_file = |file: &String| file.starts_with(&owner.to_string());
            let has_file = entry.has(*owner) || !shared && entry.files.iter().any(is_its_file);
            let was_absent = newest.absent.contains(owner);
            let is_outdated = was_absent && newest.name_reused;
            if has_file && !is_outdated {
                continue;
            }
            let name = newest.names.get(owner).cloned();
            let name = name.unwrap_or_else(|| self.name_of(*owner));
            if found.away.contains(owner) && !was_absent {
                coverage.unreachable.push(name);
            } else {
                coverage.missing.push(name);
            }
        }
        coverage.missing.sort();
        coverage.unreachable.sort();
        let tolerates = |nodes: usize| (nodes as u64) < newest.write_quorum;
        let at_best = tolerates(coverage.missing.len());
        let at_worst = tolerates(coverage.missing.len() + coverage.unreachable.len());
        coverage.complete = (at_best == at_worst).then_some(at_best);
        coverage
    }

    /// A member's name, or the id of any other node.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let view = self.core.view();
        let standing = view.nodes.get(&node);
        standing.map_or_else(|| node.to_string(), |standing| standing.member.name.clone())
    }

    /// Asks each peer which files of a backup are in its data directory. `None` marks a peer that did not respond.
    pub(super) async fn catalogs_of_peers(
        &self,
        name: &str,
    ) -> Vec<(NodeId, Option<CatalogEntry>)> {
        let peers = self.core.others().into_iter();
        join_all(peers.map(|peer| async move { (peer, self.catalog_of_peer(peer, name).await) }))
            .await
    }

    async fn catalog_of_peer(&self, peer: NodeId, name: &str) -> Option<CatalogEntry> {
        if !self.core.view().can(peer, BACKUP_CATALOG) {
            return self.catalog_of_old_peer(peer, name).await;
        }
        match self
            .ask(peer, FetchRequest::BackupCatalog(name.to_owned()))
            .await?
        {
            Response::BackupCatalog(entry) => Some(*entry),
            _ => None,
        }
    }

    /// Counts the backup files on a peer of version 0.2.0, which cannot list them. Assumes that the peer wrote them all.
    async fn catalog_of_old_peer(&self, peer: NodeId, name: &str) -> Option<CatalogEntry> {
        let mut entry = CatalogEntry::default();
        loop {
            let request = FetchRequest::Backup {
                name: name.to_owned(),
                number: entry.files.len().try_into().ok()?,
                place: FramePosition::default(),
            };
            match self.ask(peer, request).await? {
                Response::Backup(Some(_)) => entry.files.push(format!("{peer}{DATA}")),
                Response::Backup(None) => return Some(entry),
                _ => return None,
            }
        }
    }

    async fn ask(&self, peer: NodeId, request: FetchRequest) -> Option<Response> {
        if !self.core.view().is_live(peer) {
            return None;
        }
        let reader = PartReader::new(&self.core.env, peer, timeouts::node::BACKUP_PART);
        reader.next(request).await.ok()
    }
}

/// Lists the files of a backup in the local backup directory. An operator may have copied them there without their manifests.
pub(in crate::node) fn read_catalog(root: &Path, name: &str) -> io::Result<CatalogEntry> {
    let mut entry = CatalogEntry::read(&BackupDirectory::new(root.to_owned()), name)?;
    for file in &entry.files {
        if entry.manifest_of(file).is_none() {
            entry
                .manifests
                .extend(embedded_manifest(&root.join(name), file));
        }
    }
    Ok(entry)
}

/// Reads the copy of the manifest that ends a backup's data file. This copy has no checksum of the file, so damage is detected
/// only later, when the file is verified.
fn embedded_manifest(directory: &Path, file: &str) -> Option<Manifest> {
    let path = directory.join(file);
    let Frame::Part(json) = Frame::decode(BackupReader::last_frame(&path).ok()??).ok()? else {
        return None;
    };
    let mut manifest = Manifest::decode(&json)?;
    manifest.file = file.to_owned();
    manifest.summary.bytes = path.metadata().ok()?.len();
    Some(manifest)
}

//! The catalog of backups and their manifests.
//!
//! A node writes its manifest last, after it has verified its data file. The manifests say which nodes should have taken part,
//! which have, and which files show the same moment.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};

use bytes::BufMut;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{FileSummary, Location};
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::{ClusterId, NodeId};
use redynamo_base::sort::{IndirectSort, map_of};

/// The file name suffix of data files.
pub const DATA_SUFFIX: &str = ".backup";
const MANIFEST_SUFFIX: &str = ".json";
const MAX_MANIFEST_BYTES: u64 = 1 << 20;
const SCHEDULED_PREFIX: &str = "auto-";

/// The moment of the cluster that a data file shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupCut {
    /// The id that the files of this moment share.
    pub number: u64,
    /// The distinct sets of nodes whose files hold all steps of a region. A replica that lagged is not among them.
    pub holders: Vec<Vec<NodeId>>,
}

impl BackupCut {
    /// Returns whether the files of the nodes selected by `has` hold the whole moment.
    pub fn is_covered_by(&self, has: impl Fn(NodeId) -> bool) -> bool {
        let is_held = |holders: &Vec<NodeId>| holders.iter().any(|node| has(*node));
        self.holders.iter().all(is_held)
    }
}

/// Describes one node's verified data file in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// All nodes that owned data when the backup was taken.
    pub owners: Vec<NodeId>,
    /// The owners' names. Manifests from 0.2.0 lack this field and the next three.
    pub names: BTreeMap<NodeId, String>,
    /// The owners that were unreachable when this node started the backup.
    pub absent: Vec<NodeId>,
    /// Whether an earlier backup had the same name. Any files of unreachable owners then belong to that earlier backup.
    pub name_reused: bool,
    /// For a scheduled backup: the value of `backup-keep` when it was taken.
    pub keep: Option<usize>,
    /// The minimum number of nodes that held each acknowledged write.
    pub write_quorum: u64,
    /// When the node started the backup, in milliseconds since the Unix epoch.
    pub began_ms: u64,
    /// `None` if a member ran 0.3.0 or older. Each region was then copied at a time of its own.
    pub cut: Option<BackupCut>,
    /// The values of the cluster-wide settings. Manifests from 0.3.0 or older have none.
    pub settings: BTreeMap<String, String>,
    /// The name of the node's data file.
    pub file: String,
    /// The size and checksum of the data file.
    pub summary: FileSummary,
}

impl Manifest {
    /// Writes the manifest, replacing the node's previous manifest for this backup.
    pub fn write(&self, location: &dyn Location, backup: &str) -> io::Result<()> {
        let mut upload = location.create(backup, &format!("{}{MANIFEST_SUFFIX}", self.node))?;
        upload.write_all(self.encode().as_bytes())?;
        upload.commit()
    }

    /// Removes the node's previous manifest for this backup, if any.
    pub fn remove_previous(&self, location: &dyn Location, backup: &str) -> io::Result<()> {
        location.remove(backup, &format!("{}{MANIFEST_SUFFIX}", self.node))
    }

    /// Returns the id of the moment that the data file shows.
    pub fn cut_id(&self) -> Option<u64> {
        self.cut.as_ref().map(|cut| cut.number)
    }

    /// Removes the node's older data files under the same backup name.
    pub fn remove_old_data_files(&self, location: &dyn Location, backup: &str) -> io::Result<()> {
        let node = self.node.to_string();
        let superseded = |file: &&String| {
            file.starts_with(&node) && !file.ends_with(MANIFEST_SUFFIX) && **file != self.file
        };
        let files = location.files(backup)?;
        let mut old = files.iter().filter(superseded);
        old.try_for_each(|file| location.remove(backup, file))
    }

    /// Encodes the manifest as JSON.
    pub fn encode(&self) -> String {
        let names = self.names.iter().map(|(id, name)| (id.to_string(), name));
        let names = map_of(names);
        let ids = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect::<Vec<_>>();
        let cut = self.cut.as_ref().map(|cut| {
            let holders: Vec<_> = cut.holders.iter().map(|nodes| ids(nodes)).collect();
            json!({ "id": format!("{:016x}", cut.number), "holders": holders })
        });
        let fields = json!({
            "cluster": self.cluster.to_string(),
            "node": self.node.to_string(),
            "owners": ids(&self.owners),
            "names": names,
            "absent": ids(&self.absent),
            "name-reused": self.name_reused,
            "keep": self.keep,
            "write-quorum": self.write_quorum,
            "began-ms": self.began_ms,
            "snapshot": cut,
            "settings": self.settings,
            "file": self.file,
            "bytes": self.summary.bytes,
            "checksum": format!("{:016x}", self.summary.checksum),
        });
        format!("{fields:#}\n")
    }

    pub fn decode(bytes: &[u8]) -> Option<Manifest> {
        let fields: Value = serde_json::from_slice(bytes).ok()?;
        let hex = |value: &Value| u64::from_str_radix(value.as_str()?, 16).ok();
        let nodes = |list: &Value| -> Option<Vec<NodeId>> {
            let ids = list.as_array()?.iter();
            ids.map(|id| hex(id).map(NodeId)).collect()
        };
        let owners = nodes(&fields["owners"])?;
        let named = |id: &NodeId| Some((*id, fields["names"][id.to_string()].as_str()?.to_owned()));
        let cut = match &fields["snapshot"] {
            Value::Null => None,
            cut => Some(BackupCut {
                number: hex(&cut["id"])?,
                holders: Option::from_iter(cut["holders"].as_array()?.iter().map(nodes))?,
            }),
        };
        let settings = fields["settings"].as_object().into_iter().flatten();
        let settings = settings.map(|(name, text)| Some((name.clone(), text.as_str()?.to_owned())));
        Some(Manifest {
            cut,
            settings: settings.collect::<Option<_>>()?,
            cluster: ClusterId(hex(&fields["cluster"])?),
            node: NodeId(hex(&fields["node"])?),
            names: owners.iter().filter_map(named).collect(),
            owners,
            absent: nodes(&fields["absent"]).unwrap_or_default(),
            name_reused: fields["name-reused"] == true,
            keep: fields["keep"].as_u64().and_then(|n| n.try_into().ok()),
            write_quorum: fields["write-quorum"].as_u64()?,
            began_ms: fields["began-ms"].as_u64()?,
            file: fields["file"].as_str()?.to_owned(),
            summary: FileSummary {
                bytes: fields["bytes"].as_u64()?,
                checksum: hex(&fields["checksum"])?,
            },
        })
    }
}

/// The files and manifests of one backup at one location.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CatalogEntry {
    pub name: String,
    /// The backup's data files, with or without a manifest.
    pub files: Vec<String>,
    /// The manifests that can be read and whose data file exists.
    pub manifests: Vec<Manifest>,
}

impl CatalogEntry {
    /// Looks up a backup. The entry is empty if the backup does not exist.
    pub fn read(location: &dyn Location, name: &str) -> io::Result<CatalogEntry> {
        let mut files = location.files(name)?;
        let mut manifests = Vec::new();
        files.sort_indirect();
        for file in files.iter().filter(|file| file.ends_with(MANIFEST_SUFFIX)) {
            let mut bytes = Vec::new();
            let opened = location.open(name, file);
            match opened.and_then(|file| file.take(MAX_MANIFEST_BYTES).read_to_end(&mut bytes)) {
                Ok(_) => manifests.extend(Manifest::decode(&bytes)),
                // Skip a manifest that has disappeared since the listing: another node is deleting this backup.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        files.retain(|file| file.ends_with(DATA_SUFFIX));
        manifests.retain(|manifest| files.contains(&manifest.file));
        Ok(CatalogEntry {
            name: name.to_owned(),
            files,
            manifests,
        })
    }

    /// Returns the manifest with the latest start time, which has the most recent member list.
    pub fn newest(&self) -> Option<&Manifest> {
        self.manifests.iter().max_by_key(|it| it.began_ms)
    }

    /// Returns whether the backup has a verified data file from `node`.
    pub fn has_file_from(&self, node: NodeId) -> bool {
        self.manifests.iter().any(|manifest| manifest.node == node)
    }

    pub fn manifest_of(&self, file: &str) -> Option<&Manifest> {
        self.manifests.iter().find(|manifest| manifest.file == file)
    }

    /// Encodes the entry for a peer message.
    pub fn encode_into(&self, out: &mut impl BufMut) {
        put_bytes(out, self.name.as_bytes());
        put_varint(out, self.files.len() as u64);
        for file in &self.files {
            put_bytes(out, file.as_bytes());
        }
        put_varint(out, self.manifests.len() as u64);
        for manifest in &self.manifests {
            put_bytes(out, manifest.encode().as_bytes());
        }
    }

    pub fn decode(reader: &mut Reader) -> Decoded<CatalogEntry> {
        let invalid = DecodeError::Invalid("manifest");
        Ok(CatalogEntry {
            name: reader.text()?,
            files: reader.list(Reader::text)?,
            manifests: reader.list(|it| Manifest::decode(&it.bytes()?).ok_or(invalid))?,
        })
    }
}

/// Returns the name of the backup scheduled at `second`, which is the same on all nodes. Names sort by time and are unique to the
/// cluster.
pub fn scheduled_name(cluster: ClusterId, second: u64) -> String {
    let time = Timestamp::from_second(second.cast_signed()).unwrap_or_default();
    let time = time.strftime("%Y%m%dT%H%M%SZ");
    format!("{SCHEDULED_PREFIX}{time}-{cluster}")
}

/// Returns whether `name` is that of a scheduled backup of `cluster`.
pub fn is_scheduled(cluster: ClusterId, name: &str) -> bool {
    name.starts_with(SCHEDULED_PREFIX) && name.ends_with(&format!("Z-{cluster}"))
}

/// Lists the cluster's scheduled backups, newest first.
pub fn list_scheduled(location: &dyn Location, cluster: ClusterId) -> io::Result<Vec<String>> {
    let mut names = location.backups()?;
    names.retain(|name| is_scheduled(cluster, name));
    names.sort_indirect();
    names.reverse();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::super::BackupDirectory;
    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn manifest(node: u64) -> Manifest {
        Manifest {
            cluster: CLUSTER,
            node: NodeId(node),
            owners: (0..3).map(NodeId).collect(),
            names: [(NodeId(1), "b".to_owned())].into(),
            absent: vec![NodeId(2)],
            name_reused: true,
            keep: Some(7),
            write_quorum: 2,
            began_ms: 1,
            cut: Some(BackupCut {
                number: 9,
                holders: vec![vec![NodeId(1)], vec![NodeId(0), NodeId(2)]],
            }),
            settings: [("timeout".to_owned(), "5".to_owned())].into(),
            file: format!("{node}{DATA_SUFFIX}"),
            summary: FileSummary {
                bytes: 5,
                checksum: u64::MAX,
            },
        }
    }

    fn store(location: &BackupDirectory, name: &str, nodes: u64) {
        for manifest in (0..nodes).map(manifest) {
            location
                .create(name, &manifest.file)
                .unwrap()
                .commit()
                .unwrap();
            manifest.write(location, name).unwrap();
        }
    }

    #[test]
    fn scheduled_backup_list_excludes_manual_backups_and_other_clusters() {
        let dir = tempfile::tempdir().unwrap();
        let location = BackupDirectory::new(dir.path().to_owned());
        let of_day = |day: u64| scheduled_name(CLUSTER, day * 86_400);
        assert_eq!(of_day(1), "auto-19700102T000000Z-0000000000000007");
        let foreign = scheduled_name(ClusterId(8), 0);
        for name in [
            of_day(1),
            of_day(2),
            of_day(0),
            foreign,
            "a-manual-one".to_owned(),
        ] {
            store(&location, &name, 3);
        }
        assert_eq!(
            list_scheduled(&location, CLUSTER).unwrap(),
            [2, 1, 0].map(of_day)
        );
    }

    #[test]
    fn manifest_round_trips_and_a_corrupt_one_never_decodes_to_the_original() {
        let text = manifest(1).encode().into_bytes();
        assert_eq!(Manifest::decode(&text), Some(manifest(1)));
        for at in 0..text.len() - 1 {
            assert_eq!(Manifest::decode(&text[..at]), None);
            for bit in [4, 8, 0x40, 0x80] {
                let mut damaged = text.clone();
                damaged[at] ^= bit;
                assert_ne!(Manifest::decode(&damaged), Some(manifest(1)), "byte {at}");
            }
        }
    }
}

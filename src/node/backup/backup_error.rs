//! Errors of backups, restores and backup listings.

use std::io;

use super::archive::MomentError;
use super::{BackupCoverage, BackupStage};
use redynamo_base::codec::DecodeError;
use redynamo_base::id::NodeId;
use redynamo_commands::core::known_error::KnownError;
use redynamo_executor::export::ExportError;
use redynamo_model::Fault;
use redynamo_peer::PeerRefusal;
use redynamo_peer::env::CallError;
use redynamo_storage::StoreError;

/// A backup or restore error. Operators see its text in a reply or in [`BackupStatus::error`](super::BackupStatus::error).
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each text says what its variant means")]
pub enum BackupError {
    #[error("this site follows another, so restore at the home")]
    Follower,
    #[error("this node may have lost data and has not caught up: back up another node")]
    Amnesiac,
    #[error("this node is still {} the backup {name}", .stage.name())]
    Busy { stage: BackupStage, name: String },
    #[error("another cluster has a backup of this name in backup-location: choose another name")]
    NameTaken,
    #[error("the node is stopping")]
    Stopping,
    #[error("the node is starting")]
    Starting,
    #[error("the snapshot of the cluster failed: {0}")]
    Snapshot(#[from] ExportError),
    #[error("a later backup of the same name has begun")]
    Superseded,
    #[error("the coordinators could not pause for a cut")]
    NoCut,
    #[error("the clock was set back")]
    ClockSetBack,
    #[error(transparent)]
    Moment(#[from] MomentError),
    #[error(
        "the backup is not known to be complete, so 'exact' might delete keys that it should hold: use 'replace'"
    )]
    NotExact,

    #[error("{}", KnownError::NoBackup.text(.0))]
    NotFound(String),
    #[error("{} in {location}", KnownError::NoBackup.text(.name))]
    NotInLocation { name: String, location: String },
    #[error("{}: {source}", KnownError::NoBackup.text(.name))]
    NotInDirectory { name: String, source: io::Error },
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
    #[error("{path} is damaged: {source}")]
    Damaged { path: String, source: io::Error },
    #[error("{}", KnownError::AllDamaged.text(""))]
    AllDamaged,
    #[error("{0}; add 'partial' to restore the other files")]
    NeedsPartial(Box<BackupError>),
    #[error("the backup is incomplete: {}; add 'partial' to restore the rest", .0.describe_missing())]
    Incomplete(BackupCoverage),
    #[error("a file of the backup was removed during the restore")]
    FileRemoved,

    #[error(
        "the backup is from this cluster, so keys deleted since then would stay deleted: 'DYNAMO.RESTORE {0} MISSING' restores them as new writes"
    )]
    SameCluster(String),
    #[error(
        "most keys of the backup have since been deleted here, and would stay deleted: 'DYNAMO.RESTORE {0} MISSING' restores them as new writes"
    )]
    MostlyDeleted(String),
    #[error(
        "the backup was made with {theirs} partitions and this cluster has {ours}: create a cluster with at least as many"
    )]
    MorePartitions { theirs: u16, ours: u16 },
    #[error(
        "the backup has a database {0}, which this node lacks: increase the setting 'databases'"
    )]
    NoDatabase(u8),
    #[error("no key matches, of those in the backup that this user may write")]
    NoMatch,
    #[error("the backup's files are from different clusters: restore them separately")]
    MixedClusters,
    #[error("the backup holds no users: it was made while a node ran 0.2.0 or older")]
    NoUsers,
    #[error("the backup holds no settings: it was made by 0.3.0 or older")]
    NoSettings,
    #[error(
        "the backup's keys are restored, but not its functions: {0}; check FUNCTION LIST, and restore it again"
    )]
    LibrariesNotWritten(String),
    #[error(
        "the backup's keys are restored, but not its search indexes and functions: {0}; restore it again"
    )]
    IndexesNotWritten(String),
    #[error("a partition was dropped from this node during the backup or restore: try again")]
    RegionDropped,

    #[error("the backup does not identify its source")]
    NoOrigin,
    #[error("the backup has rows that belong to no database and partition")]
    NoRegion,
    #[error("the backup has a row that belongs to no key")]
    NoKey,
    #[error("the backup has a row outside of its region")]
    OutsideRegion,
    #[error("a backup file has its databases and partitions in the wrong order")]
    Unordered,

    #[error(
        "part of the backup may be on {}, which cannot be queried: start the nodes that are down, or add 'partial'",
        .0.join(" and ")
    )]
    NodesAway(Vec<String>),
    #[error("{0} cannot read its backup file: {1}")]
    PeerRefused(NodeId, PeerRefusal),
    #[error("{0} sent an unexpected response")]
    PeerMisanswered(NodeId),
    #[error("{0} has part of the backup and does not answer: {1}")]
    PeerSilent(NodeId, CallError),

    /// Writing a restored key failed with this error reply.
    #[error("{0}")]
    KeyNotWritten(String),
    #[error(transparent)]
    Files(#[from] io::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Fault(#[from] Fault),
    #[error(transparent)]
    Store(#[from] StoreError),
}

//! Errors of backups, restores and backup listings.

use std::io;

use super::{BackupCoverage, BackupStage};
use crate::base::codec::DecodeError;
use crate::base::id::NodeId;
use crate::commands::core::known_error::KnownError;
use crate::env::CallError;
use crate::model::Fault;
use crate::peer::PeerRefusal;
use crate::storage::StoreError;

/// A backup or restore error. Operators see its text in a reply or in [`BackupStatus::error`](super::BackupStatus::error).
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each text says what its variant means")]
pub enum BackupError {
    #[error("this node may have forgotten what it held and has not caught up: back up another one")]
    Amnesiac,
    #[error("this node is still {} the backup {name}", .stage.name())]
    Busy { stage: BackupStage, name: String },
    #[error("another cluster has a backup of this name in backup-location: choose another name")]
    NameTaken,
    #[error("the node is stopping")]
    Stopping,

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
    #[error("the backup is incomplete: {}; add 'partial' to restore the rest", .0.gaps())]
    Incomplete(BackupCoverage),
    #[error("a file of the backup was removed during the restore")]
    FileRemoved,

    #[error(
        "it was made in this very cluster, where what was deleted since stays deleted: 'DYNAMO.RESTORE {0} ANEW' writes its keys anew"
    )]
    SameCluster(String),
    #[error(
        "most of it was deleted here since, and would stay deleted: 'DYNAMO.RESTORE {0} ANEW' writes its keys anew"
    )]
    MostlyDeleted(String),
    #[error(
        "it was made with {theirs} partitions and this cluster has {ours}: found one with as many or more"
    )]
    MorePartitions { theirs: u16, ours: u16 },
    #[error("it has a database {0} and this node has none: raise databases")]
    NoDatabase(u8),
    #[error("its files are of different clusters: restore one after the other")]
    MixedClusters,
    #[error("it holds no users: it was made by a node of 0.2.0 or older, or beside one")]
    NoUsers,
    #[error(
        "its keys are restored, but not its functions: {0}; check FUNCTION LIST, and restore it again"
    )]
    LibrariesNotWritten(String),
    #[error("a region was dropped meanwhile: begin again")]
    RegionDropped,

    #[error("a backup that does not say where it is from")]
    NoOrigin,
    #[error("rows of no region")]
    NoRegion,
    #[error("a row of no key")]
    NoKey,
    #[error("a row that lies outside of its region")]
    OutsideRegion,
    #[error("the regions of a file are not in order")]
    Unordered,

    #[error(
        "a part of it may lie at {}, which cannot be asked for it: start what is down, or add 'partial'",
        .0.join(" and ")
    )]
    NodesAway(Vec<String>),
    #[error("{0} cannot read its file: {1}")]
    PeerRefused(NodeId, PeerRefusal),
    #[error("{0} gave an answer that does not fit")]
    PeerMisanswered(NodeId),
    #[error("{0} has a part of it and does not answer: {1}")]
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

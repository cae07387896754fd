//! Why a command over whole databases fails: a scan, a count or a clear.

use crate::repair::sync::CatchUpError;
use redynamo_base::id::{NodeId, Region};
use redynamo_model::Fault;
use redynamo_peer::PeerRefusal;
use redynamo_storage::StoreError;

/// Why a scan, key count or flush failed. The messages are shown to clients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each text says what its variant means")]
pub enum KeyspaceCommandError {
    #[error("a partition has no reachable replica")]
    NoReplica,
    #[error("node {0} did not answer a scan")]
    ScanUnanswered(NodeId),
    #[error("a node did not answer")]
    CountUnanswered,
    #[error("node {0} did not answer: some keys may not have been deleted")]
    ClearUnanswered(NodeId),
    #[error("another node coordinates these keys at the same time as this node")]
    Rival,
    #[error("the transaction that clears the keys has failed")]
    StepFailed,
    /// A new coordinator has not resolved its predecessor's writes in time.
    #[error("the outcome of an earlier write is not known yet")]
    Unsettled,
    #[error("{have} of {need} replicas cleared {region} in time")]
    FewCleared {
        have: usize,
        need: usize,
        region: Region,
    },
    #[error("this node is stopping")]
    Stopping,
    #[error(transparent)]
    Refused(PeerRefusal),
    #[error(transparent)]
    CatchUp(#[from] CatchUpError),
    #[error(transparent)]
    Fault(#[from] Fault),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl KeyspaceCommandError {
    /// Returns whether the cause may be a coordinator that is being replaced.
    pub(super) fn may_be_failover(&self) -> bool {
        matches!(
            self,
            KeyspaceCommandError::ScanUnanswered(_)
                | KeyspaceCommandError::CountUnanswered
                | KeyspaceCommandError::Rival
                | KeyspaceCommandError::CatchUp(_)
        )
    }

    /// Returns whether the cause may be damaged data on one node, so that another owner is worth trying.
    pub(crate) fn may_be_data_corruption(&self) -> bool {
        matches!(
            self,
            KeyspaceCommandError::Fault(_) | KeyspaceCommandError::Refused(_)
        )
    }
}

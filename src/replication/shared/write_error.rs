//! Why a write does not reach its quorum.
//!
//! The outcome depends on when the error occurs: before evaluation the write is not done, and afterwards its outcome is unknown.

use super::quorum::ZoneCount;
use redynamo_model::Fault;

/// Why a write did not reach its quorum. The messages are shown to clients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each message says it")]
pub(crate) enum WriteError {
    #[error("too few owners of one of its keys are reachable")]
    NoMajority,
    #[error("too few replicas have confirmed the write")]
    Unconfirmed,
    #[error(
        "no owner of this key is reachable, and stand-ins do not count towards this write's quorum"
    )]
    NoOwner,
    #[error("{have} of {need} replicas reachable")]
    FewReachable { have: usize, need: usize },
    #[error("replicas in {0} reachable")]
    FewZones(ZoneCount),
    #[error("too few of this key's future owners are reachable")]
    FewPendingOwners,

    #[error("another node coordinates this key at the same time as this node")]
    Rival,
    #[error("{have} of {need} other replicas answered")]
    FewAnswers { have: usize, need: usize },
    #[error(
        "the other replicas took too long to answer while this node was taking over as coordinator"
    )]
    SlowTakeover,

    #[error("{have} of {need} replicas acknowledged it in time")]
    FewAcks { have: usize, need: usize },
    #[error("{have} of {need} replicas, in {zones}, acknowledged it in time")]
    FewZoneAcks {
        have: usize,
        need: usize,
        zones: ZoneCount,
    },
    #[error("the unacknowledged write could not be rolled back: its version no longer exists")]
    NothingToWithdraw,

    #[error(transparent)]
    Fault(#[from] Fault),
}

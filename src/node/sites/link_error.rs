//! Why a link does not work, or an order about it is refused.

use redynamo_base::codec::DecodeError;
use redynamo_executor::export::ExportError;

#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    #[error("this cluster has no link; 'redynamo link add' at an empty cluster makes one")]
    NotLinked,
    #[error(
        "this cluster is linked to another site already; run 'redynamo link remove' there first"
    )]
    LinkedElsewhere,
    #[error("a cluster cannot be linked to itself")]
    Itself,
    #[error("both sites need the same number of {0}, but one has {1} and the other {2}")]
    Unequal(&'static str, u64, u64),
    #[error(
        "this cluster has held data, so it cannot follow another; start its nodes with empty directories"
    )]
    NotEmpty,
    #[error("the cluster at that address is not the linked site: it has no link to this one")]
    Stranger,
    #[error("{0} does not answer: {1}")]
    Unreachable(String, std::io::Error),
    /// With the other site's message.
    #[error("the other site says: {0}")]
    Refused(String),
    #[error("the other site's message cannot be read, so one of the two needs an upgrade: {0}")]
    Decode(#[from] DecodeError),
    #[error("the other site has answered out of turn")]
    Misanswered,
    #[error(
        "the home cannot reach this site, so check --back, and that the user exists here too: {0}"
    )]
    NoWayBack(Box<SiteError>),
    #[error("the node that sent the batches has restarted, or given up waiting")]
    StreamLost,
    #[error("the other site is not the home")]
    NoHome,
    #[error("only the home can merge: run this at the other site")]
    NotHome,
    #[error(
        "this site has changes that the home lacks; 'redynamo link merge' at the home takes them over"
    )]
    Diverged,
    #[error("this site has only a part of the home's data")]
    Partial,
    #[error(
        "this site is not up to date with the home; add --force if that is gone, and its last writes with it"
    )]
    Behind,
    #[error(
        "the home is out of reach; add --force if it is gone, and its last writes with it: {0}"
    )]
    HomeSilent(Box<SiteError>),
    #[error("{0} does not answer, and the home moves only while all its nodes are up")]
    MemberAway(String),
    #[error(
        "the home no longer accepts writes, but this site has not merged its last batch yet; see 'redynamo link'"
    )]
    MoveUnfinished,
    #[error("there is no database {0}")]
    NoSuchDatabase(u8),
    #[error("a database can be shared only while the link is 'following'; see 'redynamo link'")]
    NotInStep,
    #[error("the other site does not follow at present")]
    NoFollower,
    #[error("{0} has not confirmed that it refuses reads, which a large batch must wait for")]
    StillReads(String),
    #[error("another node has taken the link over")]
    Superseded,
    /// With the reply of the step.
    #[error("a step on this site has failed: {0}")]
    Step(String),
    #[error(transparent)]
    Export(#[from] ExportError),
    #[error("this node is starting or stopping")]
    NotRunning,
}

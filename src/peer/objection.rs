//! The reasons for refusing a link during the handshake.
//!
//! An objection is sent as text. The dialler acts on [`HandshakeRefusal::OtherCluster`], and shows the others to the operator.

use super::handshake::VERSION;
use redynamo_base::id::NodeId;
use redynamo_base::wording::Wording;

const OTHER_CLUSTER: Wording = Wording("cluster id {}: another cluster");

/// Why a link is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each text says what its variant means")]
pub enum HandshakeRefusal {
    #[error("protocol version {0} is neither {VERSION} nor an adjacent version")]
    Version(u16),
    /// The named node runs a version that is too old. The message gives its name because both ends of the link log the same
    /// text.
    #[error(
        "node {0} runs a version before 0.4.0: upgrade all nodes release by release to 0.4.0 first, or stop all nodes \
         and start them on the new version"
    )]
    TooOld(String),
    #[error("this is cluster '{ours}', not '{theirs}'")]
    ClusterName { ours: String, theirs: String },
    /// The nodes belong to different clusters with the same name. The text contains both cluster ids.
    #[error("{}", OTHER_CLUSTER.with(.0))]
    OtherCluster(String),
    #[error("the two sides do not have the same 'cluster-secret', or one has none")]
    Secret,
    #[error("the two sides differ in 'tls-cluster'")]
    Encryption,
    #[error("the name {name} is taken by node {by}")]
    NameTaken { name: String, by: NodeId },
    #[error("the node at this address is {0}")]
    OtherMember(String),
    #[error("this address leads to the connecting node itself")]
    Itself,
    #[error("node {id} was seen at {at} a moment ago, and may still run there")]
    MayRunElsewhere { id: NodeId, at: String },
    /// A reason for refusal that the dialler received as text, and only displays.
    #[error("{0}")]
    Stated(String),
}

impl HandshakeRefusal {
    /// Parses the reason that a peer sent for refusing this node's connection.
    pub(super) fn from_wire_text(text: String) -> HandshakeRefusal {
        match OTHER_CLUSTER.detail_of(&text) {
            Some(ids) => HandshakeRefusal::OtherCluster(ids.to_owned()),
            None => HandshakeRefusal::Stated(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Released nodes recognize a cluster id mismatch by this text, so it must not change.
    #[test]
    fn cluster_id_mismatch_error_keeps_the_text_that_released_nodes_recognize() {
        let released = "cluster id 01 is not 02: another cluster";
        let objection = HandshakeRefusal::OtherCluster("01 is not 02".into());
        assert_eq!(objection.to_string(), released);
        assert_eq!(HandshakeRefusal::from_wire_text(released.into()), objection);
        let alike = "the name x: another cluster";
        assert_eq!(
            HandshakeRefusal::from_wire_text(alike.into()),
            HandshakeRefusal::Stated(alike.into())
        );
    }
}

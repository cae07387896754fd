//! Requests about the members of the cluster and their state.

use crate::base::id::{NodeId, Partition, Term};
use crate::cluster::{Digest, Health, Membership, Outlook};
use crate::peer::codec::{Codec, Trailing, codec, messages, read_if};

messages! {
    #[derive(Debug, Clone)]
    pub enum ClusterRequest: "request" {
        /// I am here; this is the digest of the members I know, and how I am.
        1 => Ping {
            /// Digest of the membership.
            digest: Digest,
            health: Health,
            /// The sender takes the receiver for live.
            sees_you: bool,
            /// What it sees. A node of 0.2.0 that has no record of the receiver leaves it out.
            outlook: Option<Outlook> as Trailing,
            /// Give me read leases under these terms.
            leases: Vec<(Partition, Term)> as TrailingLeases,
        },
        /// These are the members I know.
        2 => Members(members: Membership),
        /// When did you last hear of this node?
        18 => Probe {
            node: NodeId,
            /// Its last life that is meant: a node that knows of a later one has heard nothing of it.
            incarnation: u64,
        },
        /// How are you? For an operator who looks at the whole cluster.
        39 => Describe,
        /// How full are you?
        69 => Fill {
            /// My clients are running out of credit: evict now.
            is_urgent: bool,
        },
    }
}

// Only a ping that has an outlook may ask for leases.
codec!(
    TrailingLeases for Vec<(Partition, Term)>,
    |leases, out| if !leases.is_empty() { leases.put(out) },
    |reader| read_if(reader.remaining() > 0, reader)?.unwrap_or_default()
);

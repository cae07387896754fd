//! Requests about the members of the cluster and their state.

use crate::codec::{Trailing, messages};
use redynamo_base::id::{Db, NodeId, Partition, Term};
use redynamo_cluster::{Health, HealthAssessment, Membership, MembershipDigest, PingReport};

messages! {
    #[derive(Debug, Clone)]
    pub enum ClusterRequest: "request" {
        /// A heartbeat that carries the sender's membership digest and health.
        1 => Ping {
            /// Digest of the membership.
            digest: MembershipDigest,
            health: Health,
            /// Whether the sender considers the receiver live.
            sees_you: bool,
            /// The sender's uptime, and the members that it considers unavailable.
            outlook: Option<PingReport> as Trailing,
            /// The partitions and terms for which the sender requests read leases.
            leases: Option<Vec<(Partition, Term)>> as Trailing,
            /// Sent only together with all earlier fields.
            assessment: Option<HealthAssessment> as Trailing,
        },
        /// Sends the sender's membership for the receiver to merge.
        2 => Members(members: Membership),
        /// Asks how long ago the receiver last had a response from `node`.
        18 => Probe {
            node: NodeId,
            /// The incarnation of `node` that the sender asks about. If the receiver knows that `node` has restarted since, it
            /// reports no contact.
            incarnation: u64,
        },
        /// Requests the receiver's status, for a cluster-wide report to an operator.
        39 => Describe,
        /// Requests the receiver's data size and limits, for eviction.
        69 => Fill {
            /// Whether to start evicting at once, because writes on the sender are about to stall.
            is_urgent: bool,
        },
        /// Requests the size of the data that the receiver coordinates, before a write is refused for lack of space.
        93 => Coordinated,
        /// Like `Fill`, for the limit of one database.
        130 => DatabaseFill {
            db: Db,
            is_urgent: bool,
        },
        /// Like `Coordinated`, for one database.
        131 => DatabaseCoordinated {
            db: Db,
        },
    }
}

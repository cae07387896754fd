//! Handles [`ClusterRequest`]: pings, membership and the state of this node.

use std::sync::Arc;

use crate::Node;
use redynamo_base::id::{NodeId, Partition, Term};
use redynamo_cluster::{HealthAssessment, MembershipDigest};
use redynamo_peer::response::respond_now;
use redynamo_peer::{ClusterRequest, GrantedLeases, PendingResponse, Response};

pub(super) fn answer_cluster_request(
    node: &Arc<Node>,
    from: NodeId,
    request: ClusterRequest,
) -> PendingResponse {
    match request {
        ClusterRequest::Ping {
            digest,
            health,
            sees_you,
            outlook,
            leases,
            assessment,
        } => {
            if let Some(assessment) = assessment {
                node.leadership.note_assessment(from, assessment, None);
            }
            node.liveness.note_ping(from, health, sees_you);
            if let Some(outlook) = outlook {
                node.gossip.note_ping_report(from, outlook, &digest);
            }
            if node.view().nodes.get(&from).is_some_and(|it| !it.live) {
                // This node still considers the sender down, so ping it at once. Until each considers the other live, both may
                // act as coordinator of the same partition.
                node.env.spawn(Box::pin(node.gossip.clone().ping(from)));
            }
            node.members.refresh_view(false);
            let leased = grant_read_leases(node, from, &digest, &leases.unwrap_or_default());
            respond_now(build_pong(
                node,
                leased,
                node.leadership.assessment_to_send(from),
            ))
        }
        ClusterRequest::Members(theirs) => {
            node.members.merge_membership(&theirs);
            let mut members = node.members.membership();
            // Until a cluster holds data, its layout simply follows the member list. Once it does, send a fixed layout: the peer
            // may be about to admit a new node, which must own no partitions until it has pulled them.
            node.layout.freeze_initial_layout_if_due(&mut members);
            let syncing = node.members.sync_link();
            Box::pin(async move {
                if !syncing.await {
                    members.link = None;
                }
                Response::Members(members)
            })
        }
        ClusterRequest::Probe {
            node: about,
            incarnation,
        } => respond_now(Response::LastContact(
            node.gossip.ms_since_last_reply(about, incarnation),
        )),
        ClusterRequest::Fill { is_urgent } => respond_now(Response::Fill(
            node.evictors
                .of_node()
                .data_usage_report_for_peer(from, is_urgent),
        )),
        ClusterRequest::Coordinated => respond_now(Response::Coordinated(
            node.evictors.of_node().coordinated_bytes_by_owner(),
        )),
        ClusterRequest::DatabaseFill { db, is_urgent } => {
            let evictor = node.evictors.of_database(db);
            respond_now(Response::Fill(
                evictor.data_usage_report_for_peer(from, is_urgent),
            ))
        }
        ClusterRequest::DatabaseCoordinated { db } => respond_now(Response::Coordinated(
            node.evictors.of_database(db).coordinated_bytes_by_owner(),
        )),
        ClusterRequest::Describe => respond_now(node.status_report().into()),
    }
}

/// Builds the response to a ping.
pub(super) fn build_pong(
    node: &Node,
    leased: Option<GrantedLeases>,
    assessment: Option<HealthAssessment>,
) -> Response {
    Response::Pong {
        digest: node.members.digest(),
        health: node.health(),
        now_ms: node.env.now_ms(),
        outlook: node.gossip.build_ping_report(),
        leased: leased.or_else(|| assessment.as_ref().map(|_| GrantedLeases::default())),
        assessment,
    }
}

/// Grants read leases to a peer, provided that both nodes agree on members, incarnations and layouts.
fn grant_read_leases(
    node: &Node,
    holder: NodeId,
    holder_digest: &MembershipDigest,
    terms: &[(Partition, Term)],
) -> Option<GrantedLeases> {
    let gives = !terms.is_empty() && node.health().votes && *holder_digest == node.members.digest();
    gives.then(|| node.executor.given_leases().grant(holder, terms))
}

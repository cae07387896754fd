//! Which acknowledged writes may be lost when dead members are removed.

use redynamo_base::id::{Db, NodeId, Region};
use redynamo_cluster::{ClusterView, Member, Membership};
use redynamo_node::Node;

/// The possible data loss from removing members, under this node's write quorums.
#[derive(Default)]
pub(crate) struct RemovalLoss {
    /// The number of partitions that lose at least W replicas, and so may lose acknowledged writes.
    pub(crate) at_risk: u64,
    /// Partitions that lose all copies in some database.
    pub(crate) lost: u64,
    /// The members that are down but not being removed. Their replicas are assumed to survive.
    pub(crate) down: Vec<String>,
}

/// Returns which data may be lost if the membership changes from that of `view` to `after`; `None` if this removes no member.
/// Copies on members that were removed earlier also count as lost, until their partitions have new owners.
pub(crate) fn removal_loss(
    node: &Node,
    view: &ClusterView,
    after: &Membership,
) -> Option<RemovalLoss> {
    let is_removed = |id: &NodeId| !after.members.get(id).is_some_and(Member::is_current_member);
    if !view.nodes.keys().any(is_removed) {
        return None;
    }
    // Besides the removed members, count owners that are still recovering from data loss: their only source may be a member that
    // is being removed.
    let has_no_copy =
        |id: &&NodeId| is_removed(id) || view.is_live(**id) && !view.counts_in_quorum(**id);

    let mut loss = RemovalLoss::default();
    for partition in view.ring.partitions().iter() {
        let (mut at_risk, mut lost) = (false, false);
        for db in (0..node.options().databases).map(|db| Db(db as u8)) {
            let owners = view.ring.layout().owners_of(Region { db, partition });
            if owners.iter().any(is_removed) {
                let quorum =
                    usize::from(node.executor.quorums().configured_w(db)).min(owners.len());
                at_risk |= owners.iter().filter(has_no_copy).count() >= quorum;
                lost |= owners.iter().all(is_removed);
            }
        }
        loss.at_risk += u64::from(at_risk);
        loss.lost += u64::from(lost);
    }
    let down = after
        .current_members()
        .filter(|member| !view.is_live(member.id));
    loss.down = down.map(|member| member.name.clone()).collect();
    Some(loss)
}

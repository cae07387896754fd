//! Which owner is fit to coordinate a partition: one whose writes reach a majority of its owners. See rule 25 (leadership).

use std::collections::BTreeMap;

use super::demotions::{Demotion, DemotionReason};
use super::detector::Health;
use super::member::Member;
use redynamo_base::id::NodeId;

/// The current owners of a partition, and the pending ones, if any.
pub type OwnerSets<'a> = [&'a [NodeId]; 2];

/// Returns whether the nodes selected by `is_counted` are a majority of both the current and the pending owners.
pub fn is_majority_of([current, pending]: OwnerSets, is_counted: impl Fn(NodeId) -> bool) -> bool {
    let is_met =
        |owners: &[NodeId]| owners.iter().filter(|it| is_counted(**it)).count() > owners.len() / 2;
    is_met(current) && (pending.is_empty() || is_met(pending))
}

/// A member's status as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub member: Member,
    pub live: bool,
    /// The health that the member last reported.
    pub health: Health,
    /// If this node cannot reach the member: a relay node that reaches it and reports it ready.
    pub via: Option<NodeId>,
    pub demotion: Option<Demotion>,
    /// If the member is cut off: the members that its writes do not reach. One that does not name them reaches none.
    pub unreached: Option<Vec<NodeId>>,
}

impl MemberStatus {
    /// Returns whether the member has caught up, has a right clock, and reaches a majority of `owners`. A member that only a third
    /// node reaches can be fit too. If this node chose another, the two coordinators would keep deposing each other.
    pub(super) fn is_fit(&self, owners: OwnerSets) -> bool {
        (self.live && self.health.ready || self.via.is_some())
            && !self.has_wrong_clock()
            && self.reaches_majority(owners)
    }

    fn reaches_majority(&self, owners: OwnerSets) -> bool {
        match (&self.unreached, self.sickness()) {
            (Some(unreached), _) => is_majority_of(owners, |it| !unreached.contains(&it)),
            (None, sickness) => !matches!(
                sickness,
                Some(DemotionReason::CutOff | DemotionReason::StalledDisk)
            ),
        }
    }

    /// Of all unfit coordinators this is the worst: the others only delay commands, and it would delete keys.
    fn has_wrong_clock(&self) -> bool {
        self.sickness() == Some(DemotionReason::WrongClock)
    }

    fn sickness(&self) -> Option<DemotionReason> {
        self.demotion?.active_demotion_reason()
    }
}

/// Returns the first fit owner in `order`, or else the node that comes closest.
pub(super) fn choose_coordinator(
    nodes: &BTreeMap<NodeId, MemberStatus>,
    owners: OwnerSets,
    order: &[NodeId],
    stand_ins: &[NodeId],
) -> Option<NodeId> {
    let first = |list: &[NodeId], suits: &dyn Fn(&MemberStatus) -> bool| {
        list.iter()
            .copied()
            .find(|id| nodes.get(id).is_some_and(suits))
    };
    let votes = |it: &MemberStatus| it.live && it.health.votes;
    let is_harmless = |it: &MemberStatus| votes(it) && !it.has_wrong_clock();
    first(order, &|it| it.is_fit(owners))
        .or_else(|| first(order, &|it| is_harmless(it) && it.reaches_majority(owners)))
        .or_else(|| first(order, &is_harmless))
        .or_else(|| first(order, &votes))
        .or_else(|| first(stand_ins, &votes))
        .or_else(|| first(order, &|it| it.live))
}

//! Notices when partitions get another coordinator, for the history, `status` and the metrics.
//!
//! A view alone proves nothing: that of a starting node names one coordinator after another, as it finds its peers. Nor does a term,
//! which an isolated node may claim in vain. The role has moved once this node's view and the latest term name the same new node,
//! and if that is this node, once the term is granted.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::shared::NodeCore;
use redynamo_base::history::{SAME_EVENT_MS, log_event};
use redynamo_base::id::{NodeId, Term};
use redynamo_base::metrics;
use redynamo_cluster::{ClusterView, DemotionPhase, DemotionReason};

const MAX_CHANGES_KEPT: usize = 64;

/// Partitions have passed from one node to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoordinatorChange {
    /// The wall time of the change.
    pub at_ms: u64,
    pub from: NodeId,
    pub to: NodeId,
    /// False if the partitions only followed a new layout, which has its own line in the history.
    pub is_failover: bool,
    /// The old and the new coordinator, and the cause.
    pub text: String,
}

/// A partition's coordinator, and the circumstances in which it was last seen in that role.
#[derive(Clone, Copy)]
struct RoleHolder {
    node: NodeId,
    /// The number of its latest demotion.
    demotion: Option<u64>,
    /// The hash of the ring, unless the layout was changing.
    ring: Option<u128>,
    /// Whether this node has been well ever since. Otherwise it cannot tell when a change happened, and leaves it to the others.
    is_watched: bool,
}

impl RoleHolder {
    fn of(view: &ClusterView, node: NodeId, is_watched: bool) -> RoleHolder {
        RoleHolder {
            node,
            demotion: view.demotion(node).map(|it| it.number),
            ring: (!view.epoch.is_changing()).then(|| view.ring.hash()),
            is_watched,
        }
    }

    /// Returns why it has lost its role to `next`, or `None` if the layout is the reason.
    fn cause_of_loss(self, view: &ClusterView, next: RoleHolder) -> Option<String> {
        let demotion = view.demotion(self.node).filter(|it| match it.phase {
            DemotionPhase::Sick => true,
            DemotionPhase::Recovered => Some(it.number) != self.demotion,
            DemotionPhase::Lifted => false,
        });
        let reason = match demotion {
            _ if !view.is_member(self.node) => return None,
            Some(it) => it.reason,
            None if !view.is_live(self.node) => DemotionReason::Unreachable,
            None if next.ring.is_none() || next.ring != self.ring => return None,
            None if !view.can_coordinate(self.node) => DemotionReason::NotReady,
            None => {
                return Some(format!(
                    "{} took its usual share",
                    view.name_or_id(next.node)
                ));
            }
        };
        let name = view.name_or_id(self.node);
        Some(format!("{name} {}", reason.description()))
    }
}

/// Follows the coordinators of the partitions that this node owns.
pub struct RoleWatch {
    /// By partition. Locked before `changes`.
    holders: Mutex<Vec<Option<RoleHolder>>>,
    /// Oldest first.
    changes: Mutex<VecDeque<CoordinatorChange>>,
}

impl RoleWatch {
    pub(super) fn new(core: &NodeCore) -> RoleWatch {
        let view = core.view();
        let stored = view.partitions().map(|at| {
            let term = core.replica().terms().latest(at);
            (term != Term::NONE).then(|| RoleHolder::of(&view, term.node, false))
        });
        RoleWatch {
            holders: Mutex::new(stored.collect()),
            changes: Mutex::default(),
        }
    }

    /// Compares `view` with the terms. It must see every view, and be called regularly, since terms change in between.
    pub(super) fn observe(&self, core: &NodeCore, view: &ClusterView) {
        let has_majority = view.is_member_majority_live();
        let is_well =
            has_majority && view.is_self_ready() && view.active_demotion_reason(view.me).is_none();
        for (at, holder) in view.partitions().zip(self.holders.lock().iter_mut()) {
            let term = core.replica().terms().latest(at);
            if !view.owns(at) {
                *holder = None;
            } else if has_majority
                && view.coordinator(at) == Some(term.node)
                && (term.node != view.me || core.executor.terms().was_granted(at, term))
            {
                let next = RoleHolder::of(view, term.node, is_well);
                if let Some(former) = holder.replace(next).filter(|it| it.node != next.node)
                    && (next.node == view.me || former.is_watched && is_well)
                {
                    self.record(view, former, next, core.env.now_ms());
                }
            } else if let Some(holder) = holder {
                holder.is_watched &= is_well;
            }
        }
    }

    fn record(&self, view: &ClusterView, former: RoleHolder, next: RoleHolder, at_ms: u64) {
        let (from, to, cause) = (former.node, next.node, former.cause_of_loss(view, next));
        let (is_failover, mut changes) = (cause.is_some(), self.changes.lock());
        // Partitions move in several batches, which are one change unless the role has gone back in between.
        let is_known = (changes.iter().rev())
            .take_while(|it| at_ms.abs_diff(it.at_ms) <= SAME_EVENT_MS && it.to != from)
            .any(|it| (it.from, it.to, it.is_failover) == (from, to, is_failover));
        if is_known {
            return;
        }
        let cause = cause.as_deref().unwrap_or("the layout changed");
        let [old, new] = [from, to].map(|node| view.name_or_id(node));
        let text = format!("from {old} to {new}, because {cause}");
        if is_failover {
            log_event!(info, Failover, "Coordination moved {text}");
        } else {
            tracing::info!("Coordination moved {text}");
        }
        metrics::COORDINATOR_CHANGES.increment();
        if changes.len() == MAX_CHANGES_KEPT {
            changes.pop_front();
        }
        changes.push_back(CoordinatorChange {
            at_ms,
            from,
            to,
            is_failover,
            text,
        });
    }

    /// Returns the latest changes that this node has seen since it started, oldest first.
    pub fn changes(&self) -> Vec<CoordinatorChange> {
        self.changes.lock().iter().cloned().collect()
    }
}

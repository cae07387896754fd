//! Tracks the members that may have lost acknowledged writes. Such writes may be on fewer than W nodes until hints and
//! anti-entropy restore the lost copies.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Replicator;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::timeouts::replication::{HEALED_AFTER, SETTLED_AFTER};
use redynamo_cluster::{CLEAN_DELETIONS, ClusterView};
use redynamo_model::Fencing;
use redynamo_replica::AcceptedWrites;

/// Tracks which members have restarted or left since the cluster was last fully repaired.
#[derive(Default)]
pub(crate) struct ReplicaLossTracker(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each member's incarnation when the cluster was last fully repaired. `None` if this node does not know it.
    incarnations: BTreeMap<NodeId, Option<u64>>,
    /// The restarted members that know of no lost copies, each with the incarnation that said so.
    intact: BTreeMap<NodeId, u64>,
    /// Since when all members count in quorums. Unlike `whole_since`, it is reset only when one does not.
    all_up_since: Option<Instant>,
    whole_since: Option<Instant>,
    /// Whether all members have had [`CLEAN_DELETIONS`] since the cluster was last fully repaired. `None` before the first view.
    has_clean_deletions: Option<bool>,
    healing: HintedHandoffStatus,
}

/// How certain this node is that stand-ins have delivered all the writes that they acknowledged to the owners.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HintedHandoffStatus {
    #[default]
    Unknown,
    /// All members have been up long enough (`HEALED_AFTER`) that stand-ins have probably handed off their writes.
    Likely,
    /// All members have been up for `HEALED_AFTER`, and each has since reported that it holds no data as a stand-in.
    Confirmed,
}

impl ReplicaLossTracker {
    /// Updates, from the cluster view, which members may lack acknowledged writes. Call it regularly: it also clears the list
    /// once all members have counted in quorums for [`HEALED_AFTER`], and then returns true.
    pub(crate) fn update_and_check_healed(&self, view: &ClusterView) -> bool {
        let mut state = self.0.lock();
        let is_whole = view.nodes.keys().all(|node| view.counts_in_quorum(*node));
        state.whole_since = is_whole.then(|| state.whole_since.unwrap_or_else(Instant::now));
        state.all_up_since = is_whole.then(|| state.all_up_since.unwrap_or_else(Instant::now));
        let is_healed = |since: &mut Instant| since.elapsed() >= HEALED_AFTER;
        let has_healed = state.whole_since.take_if(is_healed).is_some();
        if has_healed {
            state.incarnations.clear();
            if state.healing == HintedHandoffStatus::Unknown {
                state.healing = HintedHandoffStatus::Likely;
            }
        }
        let had_them = has_healed || state.has_clean_deletions != Some(false);
        state.has_clean_deletions = Some(had_them && view.all_support(CLEAN_DELETIONS));
        if !is_whole || view.epoch.is_changing() {
            state.healing = HintedHandoffStatus::Unknown;
        }
        for (node, standing) in &view.nodes {
            let incarnation = has_healed.then_some(standing.member.incarnation);
            state.incarnations.entry(*node).or_insert(incarnation);
        }
        has_healed
    }

    /// Returns what a step may assume of the counter shares that it reads. See rule 3 (counters).
    pub(crate) fn fencing_of_step(&self, has_undecided_steps: bool) -> Fencing {
        if !has_undecided_steps && self.0.lock().has_clean_deletions == Some(true) {
            Fencing::Serial
        } else {
            Fencing::BesideUnknownWrites
        }
    }

    /// Returns whether all members have counted in quorums for [`SETTLED_AFTER`].
    pub(crate) fn has_been_whole_for_a_while(&self) -> bool {
        let since = self.0.lock().all_up_since;
        since.is_some_and(|it| it.elapsed() >= SETTLED_AFTER)
    }

    /// Restarts the waiting period after which stand-ins are assumed to have delivered all their writes to the owners. Call it
    /// when a stand-in still holds data that owners may lack.
    pub(crate) fn restart_hinted_handoff_timer(&self) {
        self.0.lock().whole_since = None;
        self.mark_handoff_incomplete();
    }

    pub(crate) fn hinted_handoff_status(&self) -> HintedHandoffStatus {
        self.0.lock().healing
    }

    /// Stops treating the cluster as fully repaired, because stand-ins may hold writes that the owners lack.
    pub(crate) fn mark_handoff_incomplete(&self) {
        self.0.lock().healing = HintedHandoffStatus::Unknown;
    }

    /// Records that no member still holds data as a stand-in. Has no effect unless all members have been up long enough
    /// ([`HintedHandoffStatus::Likely`]).
    pub(crate) fn confirm_handoff(&self) {
        let mut state = self.0.lock();
        if state.healing == HintedHandoffStatus::Likely {
            state.healing = HintedHandoffStatus::Confirmed;
        }
    }

    /// Returns the members that have left or were removed.
    pub(crate) fn removed_members(&self, view: &ClusterView) -> Vec<NodeId> {
        let state = self.0.lock();
        let known = state.incarnations.keys().copied();
        known.filter(|it| !view.nodes.contains_key(it)).collect()
    }

    /// Returns the members that have restarted, perhaps with an empty or older disk.
    pub(crate) fn restarted_members(&self, view: &ClusterView) -> Vec<NodeId> {
        let state = self.0.lock();
        let restarted = view.nodes.iter().filter(|(node, standing)| {
            state.incarnations.get(*node) != Some(&Some(standing.member.incarnation))
        });
        restarted.map(|(node, _)| *node).collect()
    }

    /// Records which restarted members know of no lost copies, with their incarnations.
    pub(crate) fn set_intact_members(&self, intact: BTreeMap<NodeId, u64>) {
        self.0.lock().intact = intact;
    }

    /// Returns the restarted members that have not ruled out a loss of copies.
    pub(crate) fn members_that_may_lack_writes(&self, view: &ClusterView) -> Vec<NodeId> {
        let mut members = self.restarted_members(view);
        let state = self.0.lock();
        members.retain(|node| {
            state.intact.get(node) != view.nodes.get(node).map(|it| &it.member.incarnation)
        });
        members
    }

    /// Returns whether steps may delete the expired keys that they encounter in a region. This requires that the coordinator has
    /// seen every acknowledged TTL extension.
    pub(crate) fn may_delete_expired(&self, core: &Replicator, region: Region) -> bool {
        let view = core.view.load();
        let owners = view.ring.owner_count(region);
        let need = core.quorums.default_write_quorum(region.db, owners);
        !view.is_sole_member_and_owner()
            && region.db != Db::OWN
            && core.site.is_writable()
            && !core.site.shared().contains(region.db)
            && need.replicas > owners / 2
            && core
                .replica
                .write_acceptance()
                .accepts(AcceptedWrites::Removals)
            && (need.strict
                || !view.has_stand_ins(region)
                || self.hinted_handoff_status() == HintedHandoffStatus::Confirmed)
    }
}

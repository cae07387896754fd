//! Demotions: which nodes have moved to the end of the order in which owners become coordinator. See rule 25 (leadership).
//!
//! ```text
//! no demotion ─▶ Sick ─▶ Recovered ─▶ Lifted ─▶ Sick ─▶ …
//!                 └─ any node, on the word of a majority; the node itself, for a fault that it notices
//!                         └───────────┴─ the node itself
//! ```
//!
//! Every ping carries all demotions, and the later state of each wins, so nodes that reach each other agree. They are not stored:
//! after a restart of all nodes the order starts anew.

use std::collections::BTreeMap;
use std::time::Duration;

use redynamo_base::id::NodeId;
use redynamo_base::timeouts;
use redynamo_base::wire::wire;

/// Failures count as repeated if they follow each other within this time.
const FAILURES_KEPT_MS: u64 = 2 * 3_600_000;

/// Why a node was demoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DemotionReason {
    /// It had restarted, or its store was full or damaged.
    NotReady,
    /// A majority of the members could not reach it.
    Unreachable,
    /// A majority of the members found it slow to respond or to store, although it had little to do.
    Slow,
    /// It could not reach owners that were running.
    CutOff,
    /// Its disk stored or synced nothing although writes were waiting.
    StalledDisk,
    /// Its clock disagreed with those of a majority.
    WrongClock,
    /// It was shutting down.
    Stopping,
    /// An operator moved its role.
    Request,
}

wire!(enum DemotionReason {
    0 => NotReady {},
    1 => Unreachable {},
    2 => Slow {},
    3 => CutOff {},
    4 => StalledDisk {},
    5 => WrongClock {},
    6 => Stopping {},
    7 => Request {},
});

impl DemotionReason {
    /// The reasons for which a node can be sick while it runs and serves clients.
    pub const RUNNING_FAULTS: [DemotionReason; 4] = [
        DemotionReason::Slow,
        DemotionReason::CutOff,
        DemotionReason::StalledDisk,
        DemotionReason::WrongClock,
    ];

    /// Returns the name used in `INFO` and in metrics.
    pub fn name(self) -> &'static str {
        self.name_and_description().0
    }

    /// Returns what happened to the node, to follow its name.
    pub fn description(self) -> &'static str {
        self.name_and_description().1
    }

    fn name_and_description(self) -> (&'static str, &'static str) {
        match self {
            DemotionReason::NotReady => ("not-ready", "was not ready"),
            DemotionReason::Unreachable => ("unreachable", "was unreachable"),
            DemotionReason::Slow => ("slow", "was much slower than the other nodes"),
            DemotionReason::CutOff => ("cut-off", "could not reach enough other nodes"),
            DemotionReason::StalledDisk => ("stalled-disk", "had a stalled disk"),
            DemotionReason::WrongClock => ("wrong-clock", "had a wrong clock"),
            DemotionReason::Stopping => ("stopping", "was stopping"),
            DemotionReason::Request => ("request", "gave up its role on request"),
        }
    }

    fn is_failure(self) -> bool {
        !matches!(self, DemotionReason::Stopping | DemotionReason::Request)
    }
}

/// The stages of a demotion, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DemotionPhase {
    /// The fault lasts, or the node has yet to catch up.
    Sick,
    /// The node is well, but stays behind the nodes that have not failed since.
    Recovered,
    /// The node has its usual place again.
    Lifted,
}

wire!(enum DemotionPhase {
    0 => Sick {},
    1 => Recovered {},
    2 => Lifted {},
});

/// A node's latest demotion. Of two states, the greater is the later one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Demotion {
    /// Greater than the number of every demotion that was known when this one was made.
    pub number: u64,
    pub phase: DemotionPhase,
    pub reason: DemotionReason,
    /// How often the node has failed recently, including this time.
    pub failures: u64,
    /// The wall time of the demotion.
    pub(crate) at_ms: u64,
}

wire!(struct Demotion { number, phase, reason, failures, at_ms });

impl Demotion {
    /// Returns the key by which owners are ordered: first those without a demotion, and last those that are sick.
    pub fn owner_sort_key(demotion: Option<Demotion>) -> (bool, u64) {
        match demotion {
            Some(it) if it.phase != DemotionPhase::Lifted => {
                (it.phase == DemotionPhase::Sick, it.number)
            }
            _ => (false, 0),
        }
    }

    /// Returns the reason if the node is still sick.
    pub fn active_demotion_reason(self) -> Option<DemotionReason> {
        (self.phase == DemotionPhase::Sick).then_some(self.reason)
    }
}

/// The latest demotion of each member that has had one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Demotions {
    latest: BTreeMap<NodeId, Demotion>,
    /// The latest report of each member that is cut off.
    reports: BTreeMap<NodeId, ReachReport>,
}

// The reports end their message, and are left out if there are none, as for a node of 0.4.0.
wire!(
    Demotions,
    |it, out| {
        Vec::from_iter(it.latest.clone()).encode(out);
        if !it.reports.is_empty() {
            Vec::from_iter(it.reports.clone()).encode(out);
        }
    },
    |reader| Demotions {
        latest: Vec::decode(reader)?.into_iter().collect(),
        reports: match reader.remaining() {
            0 => BTreeMap::new(),
            _ => Vec::decode(reader)?.into_iter().collect(),
        },
    }
);

/// The members that a node's writes do not reach. Of two reports, the greater is the later one.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ReachReport {
    /// The number of the demotion during which it holds.
    number: u64,
    revision: u64,
    unreached: Vec<NodeId>,
}

wire!(struct ReachReport { number, revision, unreached });

impl Demotions {
    pub fn get(&self, node: NodeId) -> Option<Demotion> {
        self.latest.get(&node).copied()
    }

    /// Returns why `node` is sick, if it is.
    pub fn active_demotion_reason(&self, node: NodeId) -> Option<DemotionReason> {
        self.get(node)?.active_demotion_reason()
    }

    /// Returns the members that the writes of `node` do not reach, if it is cut off and has named them.
    pub fn unreached_by(&self, node: NodeId) -> Option<&[NodeId]> {
        Some(&self.reports.get(&node)?.unreached)
    }

    /// Records which members the writes of `node` do not reach. It has no effect unless the node is cut off.
    pub fn report_unreached(&mut self, node: NodeId, unreached: Vec<NodeId>) {
        if let Some(Demotion { number, .. }) = self.get(node)
            && self.unreached_by(node) != Some(&unreached)
        {
            let report = self.reports.entry(node).or_default();
            *report = ReachReport {
                number,
                revision: report.revision.saturating_add(1),
                unreached,
            };
            self.drop_outdated_reports();
        }
    }

    /// Drops all reports, so that this node chooses coordinators as one of 0.4.0 does.
    pub fn clear_reports(&mut self) {
        self.reports.clear();
    }

    fn drop_outdated_reports(&mut self) {
        self.reports.retain(|node, report| {
            let demotion = self
                .latest
                .get(node)
                .filter(|it| it.number == report.number);
            demotion.and_then(|it| it.active_demotion_reason()) == Some(DemotionReason::CutOff)
        });
    }

    /// Returns whether a slow node lately recovered without its role, and another became slow instead. Then the load is too much
    /// for any node, and another change of coordinator would only add a pause.
    pub fn slowness_follows_coordinator_role(
        &self,
        now_ms: u64,
        failure_timeout: Duration,
    ) -> bool {
        let (in_a_row, lately) = timeouts::node::overload(failure_timeout);
        let apart = |a: u64, b: u64| Duration::from_millis(a.abs_diff(b));
        let slow = self.latest.values().filter(|it| {
            it.reason == DemotionReason::Slow
                && it.phase != DemotionPhase::Lifted
                && apart(it.at_ms, now_ms) < lately
        });
        // The second may not have recovered yet when the third is found slow.
        slow.clone().any(|first| {
            let mut later = slow.clone().filter(|it| it.number > first.number);
            first.phase == DemotionPhase::Recovered
                && later.any(|it| apart(it.at_ms, first.at_ms) < in_a_row)
        })
    }

    /// Keeps the later state of each demotion.
    pub fn merge(&mut self, other: &Demotions) {
        for (node, theirs) in &other.latest {
            let own = self.latest.entry(*node).or_insert(*theirs);
            *own = (*own).max(*theirs);
        }
        for (node, theirs) in &other.reports {
            if self.reports.get(node) < Some(theirs) {
                self.reports.insert(*node, theirs.clone());
            }
        }
        self.drop_outdated_reports();
    }

    /// Drops the demotions of nodes that are not members.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.latest.retain(|node, _| is_member(*node));
        self.drop_outdated_reports();
    }

    /// Moves `nodes` behind all others, and keeps their order among themselves equal to the usual one.
    pub fn demote(&mut self, nodes: &[NodeId], reason: DemotionReason, now_ms: u64) {
        let latest = self.latest.values().map(|it| it.number).max().unwrap_or(0);
        for node in nodes {
            let former = self.get(*node);
            let recent = former.filter(|it| now_ms.abs_diff(it.at_ms) < FAILURES_KEPT_MS);
            let is_new_failure =
                reason.is_failure() && self.active_demotion_reason(*node).is_none();
            let demotion = Demotion {
                number: latest.saturating_add(1),
                phase: match reason {
                    DemotionReason::Request => DemotionPhase::Recovered,
                    _ => DemotionPhase::Sick,
                },
                reason,
                failures: recent
                    .map_or(0, |it| it.failures)
                    .saturating_add(is_new_failure.into()),
                at_ms: now_ms,
            };
            self.latest.insert(*node, demotion);
        }
        self.drop_outdated_reports();
    }

    /// Moves the demotion of `node` on to `phase`, unless it is already further.
    pub fn advance_to_phase(&mut self, node: NodeId, phase: DemotionPhase) {
        if let Some(demotion) = self.latest.get_mut(&node) {
            demotion.phase = demotion.phase.max(phase);
        }
        self.drop_outdated_reports();
    }
}

/// What a node adds to its pings and their responses so that all nodes choose the same coordinators.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthAssessment {
    /// Whether the sender uses much CPU time, which explains slow responses.
    pub is_busy: bool,
    /// How long the sender's writes have lately waited for its disk.
    pub disk_wait_ms: u64,
    /// The members that respond much more slowly to the sender than another member does.
    pub slow: Vec<NodeId>,
    pub demotions: Demotions,
}

wire!(struct HealthAssessment { is_busy, disk_wait_ms, slow, demotions });

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use redynamo_base::wire::Wire;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn order(demotions: &Demotions) -> [NodeId; 3] {
        let mut nodes = [A, B, C];
        nodes.sort_by_key(|node| Demotion::owner_sort_key(demotions.get(*node)));
        nodes
    }

    #[test]
    fn a_recovered_node_stays_behind_until_its_demotion_is_lifted() {
        let mut demotions = Demotions::default();
        demotions.demote(&[A], DemotionReason::Unreachable, 0);
        demotions.advance_to_phase(A, DemotionPhase::Recovered);
        assert_eq!(order(&demotions), [B, C, A]);
        demotions.demote(&[B], DemotionReason::Request, 0);
        assert_eq!(order(&demotions), [C, A, B]);
        demotions.advance_to_phase(A, DemotionPhase::Lifted);
        assert_eq!(order(&demotions), [A, C, B]);
    }

    #[test]
    fn a_sick_node_ranks_behind_one_that_was_demoted_later_and_has_recovered() {
        let mut demotions = Demotions::default();
        demotions.demote(&[A], DemotionReason::Slow, 0);
        demotions.demote(&[B], DemotionReason::Stopping, 0);
        demotions.advance_to_phase(B, DemotionPhase::Recovered);
        assert_eq!(order(&demotions), [C, B, A]);
    }

    #[test]
    fn failures_count_once_each_and_are_forgotten_after_hours() {
        let mut demotions = Demotions::default();
        let mut fail = |reason, now_ms, recovers| {
            demotions.demote(&[A], reason, now_ms);
            if recovers {
                demotions.advance_to_phase(A, DemotionPhase::Recovered);
            }
            demotions.get(A).unwrap().failures
        };
        assert_eq!(fail(DemotionReason::Unreachable, 0, false), 1);
        assert_eq!(fail(DemotionReason::CutOff, 1, true), 1, "the same fault");
        assert_eq!(fail(DemotionReason::Stopping, 2, true), 1, "no fault");
        assert_eq!(fail(DemotionReason::Slow, 3, true), 2);
        assert_eq!(fail(DemotionReason::Slow, 3 + FAILURES_KEPT_MS, true), 1);
    }

    #[test]
    fn slowness_follows_the_role_only_if_it_passed_from_one_node_to_the_next_lately() {
        let follows = |first_phase, second_s: u64, now_s: u64| {
            let mut demotions = Demotions::default();
            demotions.demote(&[A], DemotionReason::Slow, 0);
            demotions.advance_to_phase(A, first_phase);
            demotions.demote(&[B], DemotionReason::Slow, second_s * 1_000);
            demotions.slowness_follows_coordinator_role(now_s * 1_000, Duration::from_secs(2))
        };
        assert!(follows(DemotionPhase::Recovered, 10, 599));
        assert!(!follows(DemotionPhase::Recovered, 10, 600), "long ago");
        assert!(!follows(DemotionPhase::Recovered, 30, 40), "two faults");
        assert!(!follows(DemotionPhase::Sick, 10, 20), "two slow machines");
        assert!(!follows(DemotionPhase::Lifted, 10, 20), "reset");
    }

    fn any_demotions() -> impl Strategy<Value = Demotions> {
        let change = (1u64..4, 0usize..4, 0usize..3, 0u64..3);
        prop::collection::vec(change, 0..6).prop_map(|changes| {
            let mut demotions = Demotions::default();
            for (node, reason, phase, now_ms) in changes {
                demotions.demote(
                    &[NodeId(node)],
                    DemotionReason::RUNNING_FAULTS[reason],
                    now_ms,
                );
                demotions.report_unreached(NodeId(node), vec![NodeId(now_ms)]);
                let phase = [
                    DemotionPhase::Sick,
                    DemotionPhase::Recovered,
                    DemotionPhase::Lifted,
                ][phase];
                demotions.advance_to_phase(NodeId(node), phase);
            }
            demotions
        })
    }

    proptest! {
        #[test]
        fn nodes_agree_in_whatever_order_they_merge(a in any_demotions(), b in any_demotions(), c in any_demotions()) {
            let merged = |all: &[&Demotions]| {
                let mut sum = Demotions::default();
                all.iter().for_each(|it| sum.merge(it));
                sum
            };
            prop_assert_eq!(merged(&[&a, &b, &c]), merged(&[&c, &merged(&[&b, &a]), &a]));
        }

        #[test]
        fn assessment_encoding_round_trips(demotions in any_demotions(), is_busy: bool) {
            let sent = HealthAssessment { is_busy, disk_wait_ms: 7, slow: vec![B], demotions };
            prop_assert_eq!(HealthAssessment::from_bytes(sent.to_bytes()), Ok(sent));
        }

        #[test]
        fn decoding_arbitrary_bytes_as_an_assessment_does_not_panic(raw: Vec<u8>) {
            drop(HealthAssessment::from_bytes(raw.into()));
        }
    }
}

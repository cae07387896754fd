//! Readiness checks: whether this node can serve commands (`/ready`), and whether a rolling restart may go on (`redynamo wait`).

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::Server;
use crate::observe::{flag, or_empty};
use redynamo_base::id::NodeId;
use redynamo_base::sort::IndirectSort;
use redynamo_cluster::view::MemberStatus;
use redynamo_cluster::{FreeSpaceLevel, Health, MemberState};
use redynamo_node::Node;
use redynamo_replication::routing::availability::{Availability, KeyspaceCoverage};

/// The logged reasons why this node cannot join its cluster or connect to a peer.
#[derive(Default)]
pub struct LinkFailures {
    joining: Mutex<Option<String>>,
    refusals: Mutex<BTreeMap<NodeId, String>>,
}

impl LinkFailures {
    /// Records why this node has no cluster yet; `None` once it has one.
    pub fn set_joining(&self, why: Option<&str>) {
        *self.joining.lock() = why.map(one_line);
    }

    /// Records why the latest handshake with a member was refused; `None` clears the reason.
    pub fn set_refusal(&self, member: NodeId, why: Option<&str>) {
        match why {
            Some(why) => self.refusals.lock().insert(member, one_line(why)),
            None => self.refusals.lock().remove(&member),
        };
    }

    pub(crate) fn joining(&self) -> Option<Unready> {
        self.joining.lock().clone().map(Unready::Joining)
    }
}

/// Replaces control characters, because the text may come from a peer and is used in `INFO` or an error reply.
fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Why a node cannot serve commands, or why a rolling restart must not continue yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each text says what its variant means")]
pub enum Unready {
    #[error("the node is loading its data or looking for the other nodes")]
    Starting,
    #[error("the node has not joined a cluster yet: {0}")]
    Joining(String),
    #[error("the node is stopping")]
    Stopping,
    #[error("the node takes no writes: {0}")]
    Store(String),
    #[error("the node has no quorum: {0}")]
    NoQuorum(String),
    #[error("a command for coordinator {0} failed: {1}")]
    Probe(String, String),
    #[error("the node has not yet caught up with the other nodes")]
    CatchingUp,
    #[error("no other node may stop while {0}")]
    OtherNodes(String),
    #[error("no other node may stop until the layout has changed: see 'redynamo transfers'")]
    LayoutChange,
    #[error("the node does not own its share of the data yet: {0}")]
    WithoutShare(String),
}

impl Server {
    /// Checks that this node can serve commands. A node without usable data or disk passes if it can forward them.
    pub fn health(&self) -> Result<(), Unready> {
        let node = self.node();
        self.check_serving(&node, node.executor.availability(node.health()))
    }

    fn check_serving(&self, node: &Node, available: Availability) -> Result<(), Unready> {
        if self.is_starting() {
            return Err(self.link_failures.joining().unwrap_or(Unready::Starting));
        }
        if node.has_resigned() {
            return Err(Unready::Stopping);
        }
        if available.serves {
            return Ok(());
        }
        check_store(node)?;
        check_probes(node)?;
        let ailing = self.ailing(node, |_| true);
        Err(Unready::NoQuorum(ailing.unwrap_or_else(|| {
            "the partitions of removed nodes have not been reassigned yet".to_owned()
        })))
    }

    /// Checks that a rolling restart may stop the next node: this node must be serving and caught up. If the cluster cannot
    /// tolerate another node failure, the live peers must be healthy too.
    fn check_restarted(&self, node: &Node, available: Availability) -> Result<(), Unready> {
        self.check_serving(node, available)?;
        check_store(node)?;
        check_probes(node)?;
        if !node.catch_up.is_caught_up_as_far_as_possible() {
            return Err(Unready::CatchingUp);
        }
        if awaits_share(node) {
            let down = self.ailing(node, |standing| !standing.live);
            let why = down.unwrap_or_else(|| "see 'redynamo transfers'".to_owned());
            return Err(Unready::WithoutShare(why));
        }
        check_no_peer_is_arriving(node)?;
        if available.failures_tolerated > 0 {
            return Ok(());
        }
        if let Some(ailing) = self.ailing(node, |standing| standing.live) {
            return Err(Unready::OtherNodes(ailing));
        }
        let view = node.executor.view().load();
        let can_change = view.nodes.values().all(|standing| standing.live);
        if can_change && view.epoch.is_changing() {
            return Err(Unready::LayoutChange);
        }
        Ok(())
    }

    /// Describes the members that match the filter `chosen` and cannot take part in quorums; `None` if there are none.
    fn ailing(&self, node: &Node, chosen: fn(&MemberStatus) -> bool) -> Option<String> {
        let refusals = self.link_failures.refusals.lock();
        let describe = |standing: &MemberStatus| {
            let (member, live, health) = (&standing.member, standing.live, standing.health);
            let name = &member.name;
            match refusals.get(&member.id) {
                Some(why) if !live => Some(format!("the link to {name} is refused ({why})")),
                None if !live => Some(format!("{name} is unreachable")),
                _ if health.room != FreeSpaceLevel::Enough => {
                    Some(format!("{name} takes no writes"))
                }
                _ => (!health.votes).then(|| format!("{name} is recovering its data")),
            }
        };
        let view = node.executor.view().load();
        let members = view.nodes.values().filter(|it| chosen(it));
        let mut all: Vec<String> = members.filter_map(describe).collect();
        all.sort_indirect();
        (!all.is_empty()).then(|| one_line(&all.join(", ")))
    }

    /// Returns the `INFO` fields for readiness and availability, which the command line reads.
    pub(crate) fn readiness_facts(&self) -> Vec<(&'static str, String)> {
        let node = self.node();
        let available = node.executor.availability(node.health());
        let not_serving = or_empty(self.check_serving(&node, available).err());
        let pending = or_empty(self.check_restarted(&node, available).err());
        let mut facts = vec![("not_serving", not_serving), ("restart_pending", pending)];
        if !self.is_starting() {
            let weak = node.executor.weak_quorum_databases();
            let weak = Vec::from_iter(weak.iter().map(|db| db.0.to_string()));
            let tolerated = available.failures_tolerated;
            let is_full = node
                .executor
                .write_credits()
                .of_node()
                .is_data_limit_reached();
            let writable = if is_full {
                KeyspaceCoverage::No
            } else {
                available.writable
            };
            facts.extend([
                ("data_limit_reached", flag(is_full)),
                ("weak_databases", weak.join(" ")),
                (
                    "caught_up",
                    flag(node.catch_up.is_caught_up_as_far_as_possible()),
                ),
                ("keys_readable", available.readable.name().to_owned()),
                ("keys_writable", writable.name().to_owned()),
                ("stand_ins_needed", flag(available.needs_stand_ins)),
                (
                    "stand_ins",
                    node.executor
                        .describe_stand_ins(node.executor.view().load().ring.layout()),
                ),
                ("failures_tolerated", tolerated.to_string()),
            ]);
        }
        facts
    }
}

/// Returns whether this node is new, and its join has not ended. A staged join counts once an operator has committed it.
fn awaits_share(node: &Node) -> bool {
    let members = node.membership();
    let is_up = |own| members.state_of(own) == MemberState::Up;
    // A provisional layout has every member, and would be planned anew for this question.
    !members.has_provisional_layout()
        && members.active_layout().member(node.me).is_none()
        && members.members.get(&node.me).is_some_and(is_up)
        && (!node.options().joins_staged || members.latest_placement(node.me).is_some())
}

/// A peer that is new may take over as coordinator once it has caught up. One that returns is demoted, and does not.
fn check_no_peer_is_arriving(node: &Node) -> Result<(), Unready> {
    let view = node.executor.view().load();
    let is_arriving = |it: &&MemberStatus| {
        it.member.id != view.me
            && it.demotion.is_none()
            && it.health
                == Health {
                    ready: false,
                    ..Health::HEALTHY
                }
    };
    // While a member is down, a node may never become ready.
    let can_arrive = view.nodes.values().all(|it| it.live);
    match view.nodes.values().find(is_arriving).filter(|_| can_arrive) {
        Some(it) => Err(Unready::OtherNodes(format!(
            "{} is catching up",
            one_line(&it.member.name)
        ))),
        None => Ok(()),
    }
}

fn check_probes(node: &Node) -> Result<(), Unready> {
    let mut failed = node.executor.probe_errors_despite_quorum(node.health());
    failed.pop_first().map_or(Ok(()), |(coordinator, why)| {
        let view = node.executor.view().load();
        let name = view.nodes.get(&coordinator).map(|it| &it.member.name);
        let name = name.map(|it| one_line(it)).unwrap_or_default();
        Err(Unready::Probe(name, one_line(&why)))
    })
}

fn check_store(node: &Node) -> Result<(), Unready> {
    let checked = node.replica().write_acceptance().check_accepts_all_writes();
    checked.map_err(|fault| Unready::Store(fault.to_string()))
}

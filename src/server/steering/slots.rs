//! Notifies cluster clients that asked for it (`CLIENT MAINT_NOTIFICATIONS`) when a node no longer
//! serves any slot. The notice is pushed at once, so it also reaches clients whose commands all
//! wait for that node. Other clients, and other changes, rely on a `MOVED` for the next command
//! ([`crate::connection`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::clients::Clients;
use crate::observe::system::now_ms;
use redynamo_base::id::NodeId;
use redynamo_base::sort::set_of;
use redynamo_base::timeouts::server::STABLE_SLOTS_TIMEOUT;
use redynamo_cluster::view::MemberStatus;
use redynamo_commands::Session;
use redynamo_commands::core::facts::{ClusterFacts, ClusterNode};
use redynamo_commands::core::session::{ClientMode, Notices};
use redynamo_commands::node::cluster_moves::notice;
use redynamo_node::{CurrentNode, Node};
use redynamo_resp::Reply;

/// The number of recent slot maps that are kept. A client with an older map gets a `MOVED` instead of a notification.
const KEPT: usize = 16;
/// Nodes that see the same slot change within one window of this length give its notification the same sequence number, so that
/// clients can discard duplicates.
const SAME_MS: u64 = 10_000;

/// Tracks changes of the slot map, in order to notify cluster clients.
pub(crate) struct Slots {
    current: CurrentNode,
    clients: Arc<Clients>,
    /// Recent assignments of slots to nodes, the current one last.
    recent: Mutex<VecDeque<Arc<ClusterFacts>>>,
    /// When the number of nodes that serve slots last increased.
    grew_at: Mutex<Option<Instant>>,
}

impl Slots {
    pub(crate) fn new(current: &CurrentNode, clients: &Arc<Clients>) -> Self {
        Self {
            current: current.clone(),
            clients: clients.clone(),
            recent: Mutex::default(),
            grew_at: Mutex::default(),
        }
    }

    /// Records the current slot map, and returns whether it has changed.
    pub(crate) fn note(&self, node: &Node) -> bool {
        let mut kept = self.recent.lock();
        let latest = kept.back();
        if latest.is_some_and(|latest| latest.hash == node.executor.view().load().slots.hash) {
            return false;
        }
        let current = Arc::new(cluster_facts(node));
        let serving = |facts: &ClusterFacts| set_of(facts.slots.iter().map(|it| it.2)).len();
        if latest.is_some_and(|before| serving(before) < serving(&current)) {
            *self.grew_at.lock() = Some(Instant::now());
        }
        kept.push_back(current);
        if kept.len() > KEPT {
            kept.pop_front();
        }
        true
    }

    /// Returns whether a node began to serve slots so recently that other nodes may not list it yet.
    pub(crate) fn has_just_grown(&self, node: &Node) -> bool {
        self.note(node);
        self.grew_at
            .lock()
            .is_some_and(|at| at.elapsed() < STABLE_SLOTS_TIMEOUT)
    }

    /// Returns the recent slot map with this `hash` and the current slot map, or `None` if the former is no longer kept.
    fn since(&self, hash: u64) -> Option<(Arc<ClusterFacts>, Arc<ClusterFacts>)> {
        let kept = self.recent.lock();
        let known = kept.iter().rev().find(|facts| facts.hash == hash)?;
        Some((known.clone(), kept.back()?.clone()))
    }

    /// Watches the slot map. When it changes, wakes the cluster-mode clients that have enabled maintenance notifications.
    pub(crate) async fn watch_slots(self: Arc<Self>) {
        let notify_clients = |node: &Node| {
            if !self.note(node) {
                return;
            }
            for client in self.clients.all() {
                let session = &client.state.lock().session;
                if session.mode == ClientMode::Cluster && session.notices != Notices::Off {
                    client.ask_to_move();
                }
            }
        };
        self.current.watch_view_forever(notify_clients).await;
    }

    /// Returns the notification of moved slots that is due to a client, if any, and records it in the session.
    pub(crate) fn notice_for(&self, session: &mut Session) -> Option<Reply> {
        if session.notices == Notices::Off {
            return None;
        }
        self.note(&self.current.get());
        let (known, now) = self.since(session.slots_seen?)?;
        let notice = notice(&known, &now, session, number(now.hash, now_ms()))?;
        (session.slots_seen, session.slots_noticed_ms) = (Some(now.hash), Some(now_ms()));
        Some(notice)
    }
}

/// Derives the sequence number of a slot migration notification from `hash` and the time, rounded to `SAME_MS`. Clients ignore
/// repeated numbers, so they act once on a change that every node announces, but act again if it recurs later.
fn number(hash: u64, now_ms: u64) -> i64 {
    let text = [hash.to_be_bytes(), (now_ms / SAME_MS).to_be_bytes()].concat();
    // Keep only 53 bits of the hash, so that clients in every language can represent the number exactly.
    (xxh3_64(&text) >> 11) as i64
}

/// Returns the nodes and slots that the `CLUSTER` commands report.
pub(crate) fn cluster_facts(node: &Node) -> ClusterFacts {
    let view = node.executor.view().load();
    let members = view.nodes.values().filter(|it| it.member.cluster_port > 0);
    let ids: Vec<NodeId> = members.clone().map(|it| it.member.id).collect();
    let nodes: Vec<ClusterNode> = members
        .map(|MemberStatus { member, live, .. }| ClusterNode {
            // The node id, padded to the 40 characters that clients expect.
            id: format!("{:016x}{:024}", member.id.0, 0),
            name: member.name.clone(),
            host: member.host.clone(),
            port: member.cluster_port,
            peer_port: member.peer_port,
            started_ms: member.incarnation,
            live: *live,
            myself: member.id == view.me,
        })
        .collect();

    let place = |id: NodeId| ids.iter().position(|known| *known == id);
    let slots = view
        .slots
        .ranges
        .iter()
        .filter_map(|range| Some((range.first, range.last, place(range.node)?)));
    ClusterFacts {
        slots: slots.collect(),
        nodes,
        hash: view.slots.hash,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_migration_notices_share_an_id_only_for_the_same_slot_map_at_about_the_same_time() {
        assert_eq!(number(7, 20_000), number(7, 20_900));
        assert_ne!(number(7, 20_000), number(8, 20_000));
        assert_ne!(number(7, 20_000), number(7, 50_000));
        assert!((0..1 << 53).contains(&number(u64::MAX, u64::MAX)));
    }
}

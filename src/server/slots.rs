//! How clients in cluster mode that asked for notices (`CLIENT MAINT_NOTIFICATIONS`) hear of a node that answers for no slot
//! any more: at once, also those that ask nothing because all of their commands wait for that node. Others, and of other
//! changes all, are told by a `MOVED` when they next ask for something ([`super::connection`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::Server;
use super::observe::facts;
use crate::commands::Session;
use crate::commands::core::facts::ClusterFacts;
use crate::commands::core::host::Host;
use crate::commands::core::session::{ClientMode, Notices};
use crate::commands::node::cluster_moves::notice;
use crate::node::Node;
use crate::resp::Reply;

/// How many are kept: a client that was told of an older one gets a `MOVED`.
const KEPT: usize = 16;
/// How long nodes may take one after the other to see the same change, in milliseconds.
const SAME_MS: u64 = 10_000;
/// The node may be another one by then.
const LOOK: Duration = Duration::from_secs(1);

/// Recent assignments of slots to nodes, the current one last.
#[derive(Default)]
pub(super) struct Slots(Mutex<VecDeque<Arc<ClusterFacts>>>);

impl Slots {
    /// Looks at who answers for what now, and says whether that is another one.
    pub fn note(&self, node: &Node) -> bool {
        let mut kept = self.0.lock();
        if kept
            .back()
            .is_some_and(|latest| latest.hash == node.coordinator.view.load().slots.hash)
        {
            return false;
        }
        kept.push_back(Arc::new(facts::cluster(node)));
        if kept.len() > KEPT {
            kept.pop_front();
        }
        true
    }

    /// What a client knows that was told of `hash`, and what is so now.
    fn since(&self, hash: u64) -> Option<(Arc<ClusterFacts>, Arc<ClusterFacts>)> {
        let kept = self.0.lock();
        let known = kept.iter().rev().find(|facts| facts.hash == hash)?;
        Some((known.clone(), kept.back()?.clone()))
    }
}

impl Server {
    /// Rings for those who want to hear of it whenever other nodes answer for some slots.
    pub async fn watch_slots(self: Arc<Self>) {
        loop {
            let moved = self.node().coordinator.slots_moved.clone();
            let _ = timeout(LOOK, moved.notified()).await;
            if self.slots.note(&self.node()) {
                let hears = |session: &Session| {
                    session.mode == ClientMode::Cluster && session.notices != Notices::Off
                };
                let clients = self
                    .clients
                    .all()
                    .into_iter()
                    .filter(|client| hears(&client.state.lock().session));
                clients.for_each(|client| client.moving.notify_one());
            }
        }
    }

    /// What a client is to be told of slots that have moved, if that is for a notice; then it knows.
    pub(super) fn tell_of_slots(&self, session: &mut Session) -> Option<Reply> {
        if session.notices == Notices::Off {
            return None;
        }
        self.slots.note(&self.node());
        let (known, now) = self.slots.since(session.slots_seen?)?;
        let notice = notice(&known, &now, session, number(now.hash, self.now_ms()))?;
        (session.slots_seen, session.slots_noticed_ms) = (Some(now.hash), Some(self.now_ms()));
        Some(notice)
    }
}

/// Clients hear of a change from every node and heed a number once: so all give it the same one, and another one when the same
/// happens again.
fn number(hash: u64, now_ms: u64) -> i64 {
    let text = [hash.to_be_bytes(), (now_ms / SAME_MS).to_be_bytes()].concat();
    // As much as every language has whole numbers for.
    (xxh3_64(&text) >> 11) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_has_one_number_at_all_nodes_and_another_one_when_it_happens_again() {
        assert_eq!(number(7, 20_000), number(7, 20_900));
        assert_ne!(number(7, 20_000), number(8, 20_000));
        assert_ne!(number(7, 20_000), number(7, 50_000));
        assert!((0..1 << 53).contains(&number(u64::MAX, u64::MAX)));
    }
}

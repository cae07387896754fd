//! Ties forwarded commands to the life of the node that sent them. See rule 22 (order of a connection).
//!
//! When that node dies, its clients connect to another and go on. A command that was tried again after that could undo their later
//! writes.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use redynamo_base::id::NodeId;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::requester::Requester;

/// For each peer, the requester of the commands that it has forwarded since it was last seen to go down.
#[derive(Default)]
pub(crate) struct CommandSenders(Mutex<BTreeMap<NodeId, Requester>>);

impl CommandSenders {
    pub(crate) fn requester_of(&self, peer: NodeId) -> Requester {
        self.0.lock().entry(peer).or_default().clone()
    }

    /// Ends the retries for each peer that has gone down or restarted.
    pub(crate) fn on_view_change(&self, old: &ClusterView, new: &ClusterView) {
        let running = |view: &ClusterView, peer: &NodeId| {
            let live = view.nodes.get(peer).filter(|it| it.live);
            live.map(|it| it.member.incarnation)
        };
        self.0.lock().retain(|peer, requester| {
            let has_gone = running(old, peer).is_some_and(|it| running(new, peer) != Some(it));
            if has_gone {
                requester.note_gave_up();
            }
            !has_gone
        });
    }
}

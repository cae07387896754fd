//! What `DYNAMO WITH REPORT` adds to a reply: which replicas answered.

use std::collections::BTreeSet;

use super::{CoordinatorCore, Finished};
use crate::base::id::{NodeId, Region};
use crate::resp::Reply;

impl CoordinatorCore {
    /// Returns a node's name, or its id if the name is unknown.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let name = self
            .view
            .load()
            .nodes
            .get(&node)
            .map(|standing| standing.member.name.clone());
        name.unwrap_or_else(|| node.to_string())
    }

    /// Wraps a reply in a map that lists the replicas that stored the write or served the read. Errors are returned unchanged.
    pub(super) fn reported(
        &self,
        finished: Finished,
        region: Region,
        needed: usize,
        answered: impl IntoIterator<Item = NodeId>,
    ) -> Finished {
        if finished.reply.is_error() {
            return finished;
        }
        let view = self.view.load();
        let mut owners = Vec::new();
        let mut stand_ins = Vec::new();
        let mut zones = BTreeSet::new();
        for node in answered {
            let member = view.nodes.get(&node).map(|standing| &standing.member);
            zones.extend(member.map(|member| member.zone.clone()));
            let name = self.name_of(node);
            if view.ring.owners_of(region).contains(&node) {
                &mut owners
            } else {
                &mut stand_ins
            }
            .push(name);
        }
        let names = |names: Vec<String>| Reply::array(names.into_iter().map(Reply::bulk));
        let reply = Reply::map([
            ("reply", finished.reply),
            ("needed", Reply::Int(needed as i64)),
            (
                "answered",
                Reply::Int((owners.len() + stand_ins.len()) as i64),
            ),
            ("owners", names(owners)),
            ("stand-ins", names(stand_ins)),
            ("zones", names(zones.into_iter().collect())),
        ]);
        Finished { reply, ..finished }
    }
}

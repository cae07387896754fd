//! The `SMIGRATED` notification, in Redis Enterprise's format, sent to cluster clients that opted in when a node loses all its
//! slots. A client that drops the node after `MOVED` fails its queued commands; after this notification it reroutes them.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::cluster::host_of;
use crate::core::facts::{ClusterFacts, ClusterNode};
use crate::core::session::Session;
use redynamo_resp::Reply;

/// Builds the `SMIGRATED` push for slots that moved between two topologies. Returns `None` unless a node lost all its slots.
pub fn notice(
    before: &ClusterFacts,
    now: &ClusterFacts,
    session: &Session,
    number: i64,
) -> Option<Reply> {
    let address = |node: &ClusterNode| format!("{}:{}", host_of(node, session), node.port);
    let old: Vec<String> = before.nodes.iter().map(address).collect();
    let new: Vec<String> = now.nodes.iter().map(address).collect();
    // node-redis splits addresses at the first colon, so it cannot handle IPv6 hosts.
    let is_ipv6 = |node| host_of(node, session).contains(':');
    if session.is_by("node-redis") && now.nodes.iter().any(is_ipv6) {
        return None;
    }
    let answers = |address: &String| {
        now.slots
            .iter()
            .any(|(.., at)| new.get(*at) == Some(address))
    };
    let mut former_owners = before.slots.iter().filter_map(|(.., at)| old.get(*at));
    if former_owners.all(answers) {
        return None;
    }
    let mut moves: BTreeMap<(&str, &str), String> = BTreeMap::new();
    for (first, last, from) in &before.slots {
        let overlapping = now
            .slots
            .iter()
            .skip_while(|run| run.1 < *first)
            .take_while(|run| run.0 <= *last);
        for (start, end, to) in overlapping {
            if let (Some(from), Some(to)) = (old.get(*from), new.get(*to))
                && from != to
            {
                let slots = moves.entry((from, to)).or_default();
                let comma = if slots.is_empty() { "" } else { "," };
                // Writing to a String cannot fail.
                let _ = write!(slots, "{comma}{}-{}", first.max(start), last.min(end));
            }
        }
    }
    let moves = moves.into_iter().map(|((from, to), slots)| {
        Reply::array([from.to_owned(), to.to_owned(), slots].map(Reply::bulk))
    });
    Some(Reply::Push(vec![
        Reply::bulk_static("SMIGRATED"),
        Reply::Int(number),
        Reply::array(moves),
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::facts::ClusterNode;

    /// Builds a topology of three nodes on ports 1 to 3, with the given slot ranges.
    fn cluster(slots: &[(u16, u16, usize)]) -> ClusterFacts {
        let node = |port| ClusterNode {
            host: "h".into(),
            port,
            ..ClusterNode::default()
        };
        ClusterFacts {
            nodes: (1..=3).map(node).collect(),
            slots: slots.to_vec(),
            hash: 0,
        }
    }

    #[test]
    fn smigrated_lists_new_owners_when_a_node_loses_all_slots() {
        let before = cluster(&[(0, 99, 0), (100, 199, 1), (200, 299, 2), (300, 16383, 1)]);
        let now = cluster(&[(0, 149, 0), (150, 299, 2), (300, 399, 0), (400, 16383, 2)]);
        let Some(Reply::Push(parts)) = notice(&before, &now, &Session::default(), 7) else {
            panic!("expected a notification")
        };
        let moved = |to: &str, slots: &str| {
            Reply::array(["h:2", to, slots].map(|text| Reply::bulk(text.to_owned())))
        };
        let moves = [
            moved("h:1", "100-149,300-399"),
            moved("h:3", "150-199,400-16383"),
        ];
        assert_eq!(
            parts,
            [
                Reply::bulk_static("SMIGRATED"),
                Reply::Int(7),
                Reply::array(moves)
            ]
        );
    }

    #[test]
    fn no_slot_migration_notice_is_pushed_unless_a_node_loses_all_its_slots() {
        let before = cluster(&[(0, 99, 0), (100, 16383, 1)]);
        for now in [
            before.clone(),
            cluster(&[(0, 99, 1), (100, 200, 0), (201, 16383, 2)]),
        ] {
            let sent = notice(&before, &now, &Session::default(), 7);
            assert_eq!(sent, None, "{now:?}");
        }
    }
}

//! What a client in cluster mode is told when nodes answer for no slot any more, if it asked for notices: `SMIGRATED`, as
//! Redis Enterprise words it. A client that gives up a node because of a `MOVED` fails whatever waits for that node; with a
//! notice it sends that to where the slots are now.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::cluster::host_of;
use crate::commands::core::facts::ClusterFacts;
use crate::commands::core::session::Session;
use crate::resp::Reply;

/// The numbered notice of how slots have moved since `before`; `None` if every node that served
/// slots then still serves some.
pub fn notice(
    before: &ClusterFacts,
    now: &ClusterFacts,
    session: &Session,
    number: i64,
) -> Option<Reply> {
    let addresses = |facts: &ClusterFacts| -> Vec<String> {
        facts
            .nodes
            .iter()
            .map(|node| format!("{}:{}", host_of(node, session), node.port))
            .collect()
    };
    let (old, new) = (addresses(before), addresses(now));
    // It takes what stands before the first colon for the host.
    if session.is_by("node-redis")
        && now
            .nodes
            .iter()
            .any(|node| host_of(node, session).contains(':'))
    {
        return None;
    }
    let answers = |address: &String| {
        now.slots
            .iter()
            .any(|(.., at)| new.get(*at) == Some(address))
    };
    if before
        .slots
        .iter()
        .filter_map(|(.., at)| old.get(*at))
        .all(answers)
    {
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
            let (Some(from), Some(to)) = (old.get(*from), new.get(*to)) else {
                continue;
            };
            if from != to {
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
    use crate::commands::core::facts::ClusterNode;

    /// Nodes at ports 1 to 3 that answer for these slots.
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
    fn slots_of_who_answers_for_none_any_more_are_named_with_where_they_are() {
        let before = cluster(&[(0, 99, 0), (100, 199, 1), (200, 299, 2), (300, 16383, 1)]);
        let now = cluster(&[(0, 149, 0), (150, 299, 2), (300, 399, 0), (400, 16383, 2)]);
        let Some(Reply::Push(parts)) = notice(&before, &now, &Session::default(), 7) else {
            panic!("nothing is said")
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
    fn who_still_answers_for_something_is_left_to_a_moved() {
        let before = cluster(&[(0, 99, 0), (100, 16383, 1)]);
        for now in [
            before.clone(),
            cluster(&[(0, 99, 1), (100, 200, 0), (201, 16383, 2)]),
        ] {
            let said = notice(&before, &now, &Session::default(), 7);
            assert_eq!(said, None, "{now:?}");
        }
    }
}

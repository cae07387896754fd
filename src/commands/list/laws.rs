//! Property tests for concurrent list operations on two replicas.

use std::collections::BTreeSet;

use proptest::prelude::*;

use crate::harness::TestReplica;
use redynamo_resp::Reply;

/// An operation code, and an index into the replica's current list.
type Step = (u8, usize);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    proptest::collection::vec((0u8..10, 0usize..12), 0..12)
}

fn list(side: &mut TestReplica) -> Vec<String> {
    let reply = match side.run("LRANGE l 0 -1") {
        Reply::Long(long) => long.whole(),
        short => short,
    };
    let Reply::Array(items) = reply else {
        panic!("no list: {reply:?}")
    };
    items
        .iter()
        .map(|item| {
            if let Reply::Bulk(text) = item {
                String::from_utf8_lossy(text).into_owned()
            } else {
                panic!()
            }
        })
        .collect()
}

/// Runs the operations in order, giving each inserted element a unique value. Returns the inserted values.
fn act(side: &mut TestReplica, name: char, steps: &[Step]) -> Vec<String> {
    let mut put = Vec::new();
    for (number, (what, at)) in steps.iter().enumerate() {
        let (there, new) = (list(side), format!("{name}{number}"));
        let old = there
            .get(at % there.len().max(1))
            .map_or("none", String::as_str);
        let line = match what {
            0 | 1 => format!("RPUSH l {new}"),
            2 | 3 => format!("LPUSH l {new}"),
            4 => format!("LINSERT l BEFORE {old} {new}"),
            5 => format!("LINSERT l AFTER {old} {new}"),
            6 => "LPOP l".to_owned(),
            7 => "RPOP l".to_owned(),
            8 => format!("LREM l 1 {old}"),
            _ => "LTRIM l 1 -2".to_owned(),
        };
        side.run(&line);
        put.extend(list(side).contains(&new).then_some(new));
    }
    put
}

/// Returns `list` filtered to the elements that also occur in the list `of`.
fn among(list: &[String], of: &[String]) -> Vec<String> {
    list.iter()
        .filter(|element| of.contains(element))
        .cloned()
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// After concurrent edits and a merge, both replicas hold the same list. It has exactly the elements that neither removed,
    /// and preserves each replica's order.
    #[test]
    fn concurrent_list_edits_converge_and_preserve_each_replicas_order(
        before in steps(),
        rounds in proptest::collection::vec((steps(), steps(), any::<bool>()), 1..3),
    ) {
        let mut sides = [TestReplica::new(1), TestReplica::new(2)];
        act(&mut sides[0], 'o', &before);
        let [one, other] = &mut sides;
        one.send_to(other);
        for (round, (ones, others, first)) in rounds.iter().enumerate() {
            let common = list(one);
            prop_assert_eq!(&common, &list(other));
            let names = [char::from(b'a' + round as u8), char::from(b'p' + round as u8)];
            let put = [act(one, names[0], ones), act(other, names[1], others)];
            let had = &[list(one), list(other)];
            if *first {
                one.send_to(other);
                other.send_to(one);
            } else {
                other.send_to(one);
                one.send_to(other);
            }
            let merged = list(one);
            prop_assert_eq!(&merged, &list(other));
            // The merged list must hold the original elements that neither replica removed, and those that either replica added
            // and kept.
            let (common, put) = (&common, &put);
            let kept = |side: usize| {
                common.iter().chain(&put[side]).filter(move |known| had[side].contains(known)).cloned()
            };
            let both: BTreeSet<String> = common.iter().filter(|known| had.iter().all(|had| had.contains(known))).cloned().collect();
            let new = (0..2).flat_map(|side| kept(side).filter(|element| !common.contains(element)).collect::<Vec<_>>());
            prop_assert_eq!(merged.iter().cloned().collect::<BTreeSet<_>>(), both.into_iter().chain(new).collect());
            for had in had {
                prop_assert_eq!(among(&merged, had), among(had, &merged));
            }
            prop_assert_eq!(one.run("LLEN l"), Reply::Int(merged.len() as i64));
        }
    }
}

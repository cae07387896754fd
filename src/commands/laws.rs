//! Property tests for hash fields and sorted set scores under arbitrary concurrent operations on three replicas.
//!
//! The model records each operation's causal predecessors. An element exists if any write or increment is not superseded by a
//! later write or removal. Its value is one surviving write plus all surviving increments. The order, route and duplication of
//! deliveries must not matter.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::harness::{News, TestReplica};
use redynamo_resp::Reply;

#[derive(Debug, Clone, Copy, PartialEq)]
enum TestAction {
    Write(i32),
    Raise(i32),
    /// Sets an expiry time far in the future.
    End,
    Remove,
    RemoveAll,
    /// The replica merges all changes from another replica.
    Receive,
}

/// The test commands for a collection type whose elements can be both set and incremented: hashes or sorted sets.
struct Family {
    /// Returns the command for an operation, if this type supports it.
    line: fn(usize, TestAction) -> Option<String>,
    /// The command that reads an element.
    get: &'static str,
    /// The command that lists an element's siblings.
    siblings: &'static str,
    /// The command that counts the elements.
    count: &'static str,
}

const FIELDS: Family = Family {
    line: |field, action| {
        Some(match action {
            TestAction::Write(value) => format!("HSET h e{field} {value}"),
            TestAction::Raise(by) => format!("HINCRBY h e{field} {by}"),
            TestAction::End => format!("HEXPIRE h 1000 FIELDS 1 e{field}"),
            TestAction::Remove => format!("HDEL h e{field}"),
            TestAction::RemoveAll => "DEL h".to_owned(),
            TestAction::Receive => return None,
        })
    },
    get: "HGET h",
    siblings: "DYNAMO.GET h FIELD",
    count: "HLEN h",
};

const SCORES: Family = Family {
    line: |member, action| {
        Some(match action {
            TestAction::Write(score) => format!("ZADD z {score} e{member}"),
            TestAction::Raise(by) => format!("ZINCRBY z {by} e{member}"),
            TestAction::Remove => format!("ZREM z e{member}"),
            TestAction::RemoveAll => "DEL z".to_owned(),
            TestAction::End | TestAction::Receive => return None,
        })
    },
    get: "ZSCORE z",
    siblings: "DYNAMO.GET z MEMBER",
    count: "ZCOUNT z -inf +inf",
};

/// The number of elements in the test collection. It is large enough that deleting the key uses a range tombstone instead of
/// removing each element.
const ELEMENTS: usize = 6;
const SIDES: usize = 3;

/// One test operation: (replica, action, element, replica to receive changes from).
type Step = (usize, TestAction, usize, usize);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let action = prop_oneof![
        4 => (-9..9).prop_map(TestAction::Write),
        6 => (-9..9).prop_map(TestAction::Raise),
        1 => Just(TestAction::End),
        2 => Just(TestAction::Remove),
        1 => Just(TestAction::RemoveAll),
        5 => Just(TestAction::Receive),
    ];
    // Most operations target the same two elements.
    let element = prop_oneof![3 => 0..2usize, 1 => 0..ELEMENTS];
    prop::collection::vec((0..SIDES, action, element, 0..SIDES), 1..50)
}

/// A recorded operation and its causal predecessors. `element` is `None` for an operation on the whole key.
struct Done {
    element: Option<usize>,
    action: TestAction,
    received: BTreeSet<usize>,
    news: Vec<News>,
}

struct World {
    sides: Vec<(TestReplica, BTreeSet<usize>)>,
    history: Vec<Done>,
}

impl World {
    /// Creates replicas that start with the same elements.
    fn new(family: &Family) -> World {
        let sides = (1..=SIDES)
            .map(|actor| (TestReplica::new(actor as u64), BTreeSet::new()))
            .collect();
        let mut world = World {
            sides,
            history: Vec::new(),
        };
        (0..ELEMENTS).for_each(|element| world.act(family, 0, TestAction::Write(0), element));
        (1..SIDES).for_each(|side| world.receive(side, 0, 0));
        world
    }

    fn act(&mut self, family: &Family, side: usize, action: TestAction, element: usize) {
        let Some(line) = (family.line)(element, action) else {
            return;
        };
        let (replica, received) = &mut self.sides[side];
        assert!(!replica.run(&line).is_error(), "{line}");
        let element = (action != TestAction::RemoveAll).then_some(element);
        self.history.push(Done {
            element,
            action,
            received: received.clone(),
            news: replica.news(),
        });
        received.insert(self.history.len() - 1);
    }

    /// Delivers to replica `side` the changes that replica `from` has and `side` lacks. The number `turn` varies the delivery
    /// order: the list is rotated by it, and reversed if it is odd.
    fn receive(&mut self, side: usize, from: usize, turn: usize) {
        let mut new: Vec<usize> = self.sides[from]
            .1
            .difference(&self.sides[side].1)
            .copied()
            .collect();
        let turned = turn % new.len().max(1);
        new.rotate_left(turned);
        if turn % 2 == 1 {
            new.reverse();
        }
        let (replica, received) = &mut self.sides[side];
        new.iter()
            .for_each(|at| replica.receive(&self.history[*at].news));
        received.extend(new);
    }

    /// Returns the values that an element may have; empty if it must not exist.
    fn allowed(&self, element: usize) -> BTreeSet<i32> {
        let of_element = |done: &&Done| done.element.is_none_or(|other| other == element);
        let ends = |done: &&Done| {
            matches!(
                done.action,
                TestAction::Write(_) | TestAction::Remove | TestAction::RemoveAll
            )
        };
        let enders: Vec<&Done> = self
            .history
            .iter()
            .filter(of_element)
            .filter(ends)
            .collect();
        let left = self.history.iter().enumerate().filter(|(at, done)| {
            of_element(done) && !enders.iter().any(|ender| ender.received.contains(at))
        });
        let mut written = BTreeSet::new();
        let mut added = None;
        for (_, done) in left {
            match done.action {
                TestAction::Write(value) => drop(written.insert(value)),
                TestAction::Raise(by) => *added.get_or_insert(0) += by,
                _ => {}
            }
        }
        if written.is_empty() && added.is_some() {
            written.insert(0);
        }
        written
            .into_iter()
            .map(|value| value + added.unwrap_or(0))
            .collect()
    }
}

fn number(reply: &Reply) -> Option<i32> {
    match reply {
        Reply::Bulk(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        Reply::Double(score) => Some(*score as i32),
        _ => None,
    }
}

fn check(family: &Family, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut world = World::new(family);
    for (side, action, element, from) in steps {
        match action {
            TestAction::Receive => world.receive(*side, *from, *element),
            action => world.act(family, *side, *action, *element),
        }
    }
    // Deliver the changes in three ways, which must all give the same result: one replica receives only those that it lacks, one
    // receives all of them again, and an empty one receives all in reverse order.
    let all: Vec<&[News]> = world.history.iter().map(|done| &done.news[..]).collect();
    let lacks = (0..all.len())
        .filter(|at| !world.sides[0].1.contains(at))
        .map(|at| all[at])
        .collect();
    let ways: [Vec<&[News]>; 3] = [lacks, all.clone(), all.iter().rev().copied().collect()];
    let mut ends: Vec<TestReplica> = Vec::new();
    let allowed: Vec<BTreeSet<i32>> = (0..ELEMENTS)
        .map(|element| world.allowed(element))
        .collect();
    let mut sides = world
        .sides
        .into_iter()
        .map(|(replica, _)| replica)
        .take(2)
        .chain([TestReplica::new(9)]);
    for way in ways {
        let mut side = sides
            .next()
            .expect("each way of running the command has its own side");
        way.into_iter().for_each(|news| side.receive(news));
        ends.push(side);
    }
    for (element, allowed) in allowed.iter().enumerate() {
        let siblings = format!("{} e{element}", family.siblings);
        let shown: Vec<Reply> = ends.iter_mut().map(|side| side.run(&siblings)).collect();
        prop_assert!(
            shown.iter().all(|one| *one == shown[0]),
            "e{}: {:?}",
            element,
            shown
        );
        let actual = number(&ends[0].run(&format!("{} e{element}", family.get)));
        let right = actual.map_or(allowed.is_empty(), |actual| allowed.contains(&actual));
        prop_assert!(
            right,
            "e{} is {:?} and may be {:?}",
            element,
            actual,
            allowed
        );
    }
    let count = allowed.iter().filter(|allowed| !allowed.is_empty()).count();
    for side in &mut ends {
        prop_assert_eq!(side.run(family.count), Reply::Int(count as i64));
    }
    Ok(())
}

proptest! {
    #[test]
    fn fields_of_hashes_merge_in_any_order_and_lose_nothing(steps in steps()) {
        check(&FIELDS, &steps)?;
    }

    #[test]
    fn scores_of_members_merge_in_any_order_and_lose_nothing(steps in steps()) {
        check(&SCORES, &steps)?;
    }
}

//! Checks that concurrent commands on two replicas merge as `docs/concurrent.md` describes, in either order.

mod test_cases;

use self::test_cases::{CASES, COUNTERS, Z};
use super::harness::TestReplica;
use redynamo_resp::Reply;

#[test]
fn concurrent_commands_merge_as_documented_in_either_order() {
    for (before, one, other, asked, expected) in CASES {
        for (mine, theirs) in [(one, other), (other, one)] {
            let mut sides = [TestReplica::new(1), TestReplica::new(2)];
            for line in *before {
                assert!(!sides[0].run(line).is_error(), "{line}");
            }
            exchange(&mut sides);
            assert!(
                !sides[0].run(mine).is_error() && !sides[1].run(theirs).is_error(),
                "{mine} | {theirs}"
            );
            exchange(&mut sides);
            for side in &mut sides {
                assert_eq!(
                    shown(&side.run(asked)),
                    *expected,
                    "{before:?}: {mine} | {theirs}: {asked}"
                );
            }
        }
    }
}

fn exchange([one, other]: &mut [TestReplica; 2]) {
    one.send_to(other);
    other.send_to(one);
}

pub(crate) fn shown(reply: &Reply) -> String {
    let many = |items: &[Reply]| items.iter().map(shown).collect::<Vec<_>>().join(" ");
    match reply {
        Reply::Int(number) => number.to_string(),
        Reply::Bulk(text) | Reply::Simple(text) | Reply::Error(text) => {
            String::from_utf8_lossy(text).into_owned()
        }
        Reply::Array(items) | Reply::Set(items) => many(items),
        Reply::Double(number) => number.to_string(),
        Reply::Map(pairs) | Reply::Named(pairs) | Reply::Pairs(pairs) => pairs
            .iter()
            .map(|(k, v)| [shown(k), shown(v)].join(" "))
            .collect::<Vec<_>>()
            .join(" "),
        other => format!("{other:?}"),
    }
}

/// The counter tombstones that a deletion leaves must survive any later change to the hash.
#[test]
fn increment_concurrent_with_deletion_counts_exactly_once() {
    for ended in [
        &["DEL h"][..],
        &["HSET h f 100", "DEL h"],
        &["HDEL h f", "DEL h"],
        &["DEL h", "HSET h other 1"],
        &["DEL h", COUNTERS, "DEL h"],
        &["DEL h", "SET h v", "DEL h"],
    ] {
        let mut sides = [TestReplica::new(1), TestReplica::new(2)];
        sides[0].run("HINCRBY h f 5");
        sides[0].run(COUNTERS);
        exchange(&mut sides);
        sides[0].run("HINCRBY h f 2");
        for line in ended {
            assert!(!sides[1].run(line).is_error(), "{line}");
        }
        exchange(&mut sides);
        for side in &mut sides {
            assert_eq!(shown(&side.run("HGET h f")), "2", "{ended:?}");
        }
    }
}

/// After a network partition heals, a consumer group receives the other side's entries exactly once, whatever their ids.
#[test]
fn consumer_group_receives_merged_entries_below_its_last_delivered_id() {
    const READ: &str = "XREADGROUP GROUP g c STREAMS s >";
    for other_reads in [false, true] {
        let mut sides = [TestReplica::new(1), TestReplica::new(2)];
        for line in ["XADD s 1-0 f a", "XGROUP CREATE s g 0"] {
            sides[0].run(line);
        }
        exchange(&mut sides);
        sides[0].run("XADD s 5-0 f b");
        sides[1].run("XADD s 3-0 f c");
        sides[1].run("XADD s 4-0 f d");
        assert_eq!(shown(&sides[0].run(READ)), "s 1-0 f a 5-0 f b");
        if other_reads {
            assert_eq!(
                shown(&sides[1].run("XREADGROUP GROUP g d COUNT 2 STREAMS s >")),
                "s 1-0 f a 3-0 f c"
            );
        }
        exchange(&mut sides);
        assert_eq!(shown(&sides[0].run("XADD s 6-0 f e")), "6-0");
        let missing = if other_reads {
            "s 4-0 f d 6-0 f e"
        } else {
            "s 3-0 f c 4-0 f d 6-0 f e"
        };
        assert_eq!(shown(&sides[0].run(READ)), missing, "{other_reads}");
        assert_eq!(shown(&sides[0].run(READ)), "NilArray");
        exchange(&mut sides);
        assert_eq!(shown(&sides[1].run("XADD s * f g")), "1000000-0");
        assert_eq!(shown(&sides[1].run(READ)), "s 1000000-0 f g");
        assert!(shown(&sides[1].run("XINFO STREAM s")).contains("entries-added 6"));
    }
}

#[test]
fn concurrent_stream_entries_with_one_id_are_read_and_deleted_together() {
    let mut sides = [TestReplica::new(1), TestReplica::new(2)];
    sides[0].run("XADD s 1-0 f a");
    sides[1].run("XADD s 1-0 f b");
    exchange(&mut sides);
    for side in &mut sides {
        assert_eq!(shown(&side.run("XRANGE s - +")), "1-0 f a 1-0 f b");
        assert_eq!(shown(&side.run("XREAD STREAMS s 0")), "s 1-0 f a 1-0 f b");
    }
    let siblings = shown(&sides[0].run("DYNAMO.GET s ENTRY 1-0"));
    assert!(
        siblings.contains("value f a actor") && siblings.contains("value f b actor"),
        "{siblings}"
    );
    assert_eq!(shown(&sides[0].run("XDEL s 1-0")), "1");
    exchange(&mut sides);
    assert_eq!(shown(&sides[1].run("XRANGE s - +")), "");
}

#[test]
fn concurrent_list_inserts_converge_without_interleaving() {
    for (one, other) in [
        ("RPUSH l b c", "RPUSH l d e"),
        ("LPUSH l c b", "LPUSH l e d"),
        ("LINSERT l AFTER a b", "LINSERT l AFTER a d"),
    ] {
        let mut sides = [TestReplica::new(1), TestReplica::new(2)];
        sides[0].run("RPUSH l a z");
        exchange(&mut sides);
        sides[0].run(one);
        sides[1].run(other);
        exchange(&mut sides);
        let lists = sides
            .each_mut()
            .map(|side| shown(&side.run("LRANGE l 0 -1")));
        assert_eq!(lists[0], lists[1], "{one} | {other}");
        assert!(
            !one.contains("PUSH") || (lists[0].contains("b c") && lists[0].contains("d e")),
            "{lists:?}"
        );
        // Later pushes go before or after all merged elements.
        sides[0].run("RPUSH l last");
        sides[0].run("LPUSH l first");
        exchange(&mut sides);
        assert_eq!(
            shown(&sides[1].run("LRANGE l 0 -1")),
            format!("first {} last", lists[0])
        );
    }
}

#[test]
fn hash_field_siblings_can_be_read_and_resolved_with_a_context() {
    let mut sides = [TestReplica::new(1), TestReplica::new(2)];
    sides[0].run("HSET h f one");
    sides[1].run("HSET h f two");
    exchange(&mut sides);
    let read = sides[0].run("DYNAMO.GET h FIELD f");
    let Reply::Map(fields) = &read else {
        panic!("{read:?}")
    };
    let field = |name: &str| {
        fields
            .iter()
            .find(|(key, _)| shown(key) == name)
            .map(|(_, value)| value.clone())
            .unwrap()
    };
    let Reply::Array(siblings) = field("siblings") else {
        panic!("{read:?}")
    };
    assert_eq!(siblings.len(), 2);
    let context = shown(&field("context"));
    assert_eq!(
        sides[0].run(&format!("DYNAMO.PUT h {context} both FIELD f")),
        Reply::ok()
    );
    assert!(
        sides[0]
            .run(&format!("DYNAMO.PUT h {context} both FIELD g"))
            .is_error(),
        "it is another field's"
    );
    exchange(&mut sides);
    for side in &mut sides {
        assert_eq!(shown(&side.run("HGETALL h")), "f both");
        assert!(!format!("{:?}", side.run("DYNAMO.GET h FIELD f")).contains("two"));
    }
    let context = sides[1].run("DYNAMO.GET h");
    let Reply::Map(fields) = &context else {
        panic!("{context:?}")
    };
    assert!(fields.iter().any(|(name, _)| shown(name) == "collections"));
    let context = shown(&fields[0].1);
    sides[0].run("HSET h later 1");
    sides[0].send_to(&mut { TestReplica::new(3) });
    assert_eq!(
        shown(&sides[1].run(&format!("DYNAMO.DEL h {context}"))),
        "0"
    );
    exchange(&mut sides);
    assert_eq!(
        shown(&sides[1].run("EXISTS h")),
        "0",
        "a change that was not sent to this replica is absent"
    );
    assert_eq!(shown(&sides[0].run("HGETALL h")), "later 1");
}

/// Returns the named field of a `DYNAMO.GET` reply.
fn field(reply: &Reply, name: &str) -> Reply {
    let Reply::Map(fields) = reply else {
        panic!("{reply:?}")
    };
    fields
        .iter()
        .find(|(key, _)| shown(key) == name)
        .map_or(Reply::Nil, |(_, value)| value.clone())
}

#[test]
fn list_element_siblings_can_be_read_and_resolved_by_index() {
    let mut sides = [TestReplica::new(1), TestReplica::new(2)];
    sides[0].run("RPUSH l a b c");
    exchange(&mut sides);
    sides[0].run("LSET l 1 one");
    sides[1].run("LSET l 1 two");
    exchange(&mut sides);
    let read = sides[0].run("DYNAMO.GET l INDEX -2");
    let siblings = shown(&field(&read, "siblings"));
    assert!(
        siblings.contains("value one ") && siblings.contains("value two "),
        "{siblings}"
    );
    let context = shown(&field(&read, "context"));
    sides[0].run("LPUSH l first");
    assert!(
        sides[0]
            .run(&format!("DYNAMO.PUT l {context} both INDEX 1"))
            .is_error(),
        "that is another element now"
    );
    assert_eq!(
        sides[0].run(&format!("DYNAMO.PUT l {context} both INDEX 2")),
        Reply::ok()
    );
    for line in [
        "DYNAMO.GET l INDEX 4",
        "DYNAMO.PUT l - x INDEX 4",
        "DYNAMO.GET none INDEX 0",
    ] {
        assert_eq!(
            shown(&sides[0].run(line)),
            "ERR index out of range",
            "{line}"
        );
    }
    exchange(&mut sides);
    assert_eq!(shown(&sides[1].run("LRANGE l 0 -1")), "first a both c");
    let context = shown(&field(&sides[1].run("DYNAMO.GET l INDEX 2"), "context"));
    assert_eq!(
        shown(&sides[1].run(&format!("DYNAMO.DEL l {context} INDEX 2"))),
        "0"
    );
    assert_eq!(shown(&sides[1].run("LRANGE l 0 -1")), "first a c");
}

#[test]
fn type_conflict_can_be_resolved_to_either_type() {
    for (kind, asked, kept) in [
        ("set", "GET k", "v"),
        ("string", "SMEMBERS k", "1 2 3 4 5 6 7 8"),
    ] {
        let mut sides = [TestReplica::new(1), TestReplica::new(2)];
        sides[0].run("SET k v");
        sides[1].run("SADD k 1 2 3 4 5 6 7 8");
        exchange(&mut sides);
        let read = sides[0].run("DYNAMO.GET k");
        assert_eq!(
            (
                shown(&field(&read, "value")),
                shown(&field(&read, "collections"))
            ),
            ("v".into(), "kind set count 8".into())
        );
        let context = shown(&field(&read, "context"));
        assert!(
            sides[0]
                .run(&format!("DYNAMO.DEL k {context} KIND word"))
                .is_error()
        );
        assert_eq!(
            shown(&sides[0].run(&format!("DYNAMO.DEL k {context} KIND hash"))),
            "0"
        );
        assert_eq!(
            shown(&sides[0].run(&format!("DYNAMO.DEL k {context} KIND {kind}"))),
            "0"
        );
        exchange(&mut sides);
        for side in &mut sides {
            let mut found: Vec<String> = shown(&side.run(asked))
                .split(' ')
                .map(str::to_owned)
                .collect();
            found.sort();
            assert_eq!(found.join(" "), kept, "without the {kind}");
            assert_eq!(shown(&side.run("DEL k")), "1");
            assert_eq!(shown(&side.run("EXISTS k")), "0");
        }
    }
}

#[test]
fn resolving_a_type_conflict_by_deleting_the_set_keeps_concurrently_added_members() {
    let mut sides = [TestReplica::new(1), TestReplica::new(2)];
    sides[0].run("SET k v");
    sides[1].run("SADD k a b");
    exchange(&mut sides);
    let context = shown(&field(&sides[0].run("DYNAMO.GET k"), "context"));
    sides[1].run("SADD k c");
    assert_eq!(
        shown(&sides[0].run(&format!("DYNAMO.DEL k {context} KIND set"))),
        "0"
    );
    exchange(&mut sides);
    for side in &mut sides {
        assert_eq!(shown(&side.run("SMEMBERS k")), "c");
    }
}

#[test]
fn concurrent_scores_converge_as_siblings_that_a_context_resolves() {
    let mut sides = [TestReplica::new(1), TestReplica::new(2)];
    sides[0].run("ZADD z 1.5 a 2 b");
    sides[1].run("ZADD z 3 a");
    exchange(&mut sides);
    let both = [sides[0].run(Z), sides[1].run(Z)];
    assert_eq!(both[0], both[1]);
    let read = sides[0].run("DYNAMO.GET z MEMBER a");
    let Reply::Map(fields) = &read else {
        panic!("{read:?}")
    };
    let field = |name: &str| {
        fields
            .iter()
            .find(|(key, _)| shown(key) == name)
            .map(|(_, value)| shown(value))
            .unwrap()
    };
    assert!(
        field("siblings").contains("value 1.5 ") && field("siblings").contains("value 3 "),
        "{read:?}"
    );
    let context = field("context");
    assert_eq!(
        sides[0].run(&format!("DYNAMO.PUT z {context} 0.25 MEMBER a")),
        Reply::ok()
    );
    assert!(
        sides[0]
            .run(&format!("DYNAMO.PUT z {context} word MEMBER a"))
            .is_error()
    );
    exchange(&mut sides);
    for side in &mut sides {
        assert_eq!(shown(&side.run(Z)), "a 0.25 b 2");
    }
}

/// Order matters: as doubles, (0.1 + 0.2) + 0.3 differs from 0.1 + (0.2 + 0.3).
#[test]
fn sequential_zincrby_rounds_as_in_redis_across_coordinators() {
    let mut sides = [TestReplica::new(1), TestReplica::new(2)];
    let mut score = 0.1f64;
    let mut at = 0;
    sides[0].run("ZADD z 0.1 a");
    for by in [0.2, 0.3, 0.7, -0.1, 1e-9, 0.3, 0.1] {
        exchange(&mut sides);
        score += by;
        assert_eq!(
            sides[at % 2].run(&format!("ZINCRBY z {by} a")),
            Reply::Double(score)
        );
        at += if by == 0.3 { 0 } else { 1 };
    }
    exchange(&mut sides);
    for side in &mut sides {
        assert_eq!(side.run("ZSCORE z a"), Reply::Double(score));
        assert_eq!(shown(&side.run(Z)), format!("a {score}"));
    }
}

#[test]
fn expired_collection_is_invisible_and_later_writes_persist() {
    let mut replica = TestReplica::new(1);
    for line in [
        "SADD s a b",
        "PEXPIREAT s 1000100",
        "HSET h f 1 g 2",
        "HPEXPIREAT h 1000100 FIELDS 1 f",
    ] {
        replica.run(line);
    }
    replica.now = 1_000_101;
    assert_eq!(shown(&replica.run("SCARD s")), "0");
    assert_eq!(shown(&replica.run("HLEN h")), "1");
    assert_eq!(shown(&replica.run("HGETALL h")), "g 2");
    assert_eq!(shown(&replica.run("SADD s c")), "1");
    assert_eq!(
        (
            shown(&replica.run("SMEMBERS s")),
            shown(&replica.run("TTL s"))
        ),
        ("c".into(), "-1".into())
    );
    assert_eq!(shown(&replica.run("HDEL h g")), "1");
    assert_eq!(
        shown(&replica.run("EXISTS h")),
        "0",
        "nothing but a field that has ended"
    );
}

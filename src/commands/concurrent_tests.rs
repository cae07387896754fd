//! What concurrent commands on collections come to, as `docs/concurrent.md` says: on both sides, in both orders.

use super::harness::TestReplica;
use crate::resp::Reply;

/// What both sides know, what each does, what is asked afterwards and answered.
type Case = (
    &'static [&'static str],
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

const MANY: &str = "SADD s 1 2 3 4 5 6 7 8";
const COUNTERS: &str = "HSET h a 1 b 2 c 3 d 4 e 5 g 6";

const CASES: &[Case] = &[
    (&[], "SADD s a", "SADD s a", "SMEMBERS s", "a"),
    (&[], "SADD s a", "SADD s b", "SCARD s", "2"),
    (&["SADD s a"], "SADD s a", "SREM s a", "SMEMBERS s", "a"),
    (&["SADD s a"], "SADD s a", "SPOP s", "SMEMBERS s", "a"),
    (&["SADD s a b"], "SADD s b", "SREM s a", "SMEMBERS s", "b"),
    (&["SADD s a b"], "SREM s a", "SREM s b", "EXISTS s", "0"),
    (&["SADD s a b"], "SADD s c", "DEL s", "SMEMBERS s", "c"),
    (&[MANY], "SADD s c", "DEL s", "SMEMBERS s", "c"),
    (&[MANY], "SADD s 5", "DEL s", "SMEMBERS s", "5"),
    (&[MANY], "DEL s", "DEL s", "EXISTS s", "0"),
    (&[MANY], "SREM s 1", "DEL s", "EXISTS s", "0"),
    (&[MANY], "SADD s c", "SET s v", "TYPE s", "set"),
    (&[MANY], "SADD s c", "SET s v", "SMEMBERS s", "c"),
    (
        &[MANY, "SADD t z"],
        "SADD s c",
        "SUNIONSTORE s t",
        "SCARD s",
        "2",
    ),
    (&[MANY], "SADD s c", "RENAME s t", "SCARD t", "8"),
    (&[MANY], "SADD s c", "RENAME s t", "SMEMBERS s", "c"),
    (
        &["SADD s a"],
        "SMOVE s t a",
        "SMOVE s u a",
        "SMEMBERS t",
        "a",
    ),
    (
        &["SADD s a"],
        "SMOVE s t a",
        "SMOVE s u a",
        "SMEMBERS u",
        "a",
    ),
    (
        &["SADD s a"],
        "EXPIRE s 100",
        "EXPIRE s 200",
        "TTL s",
        "200",
    ),
    (
        &["SADD s a", "EXPIRE s 100"],
        "EXPIRE s 200",
        "PERSIST s",
        "TTL s",
        "-1",
    ),
    (&["SADD s a"], "EXPIRE s 100", "SADD s b", "TTL s", "100"),
    (
        &["SADD s a", "EXPIRE s 100"],
        "SREM s a",
        "SADD s b",
        "TTL s",
        "-1",
    ),
    (&[], "SET k v", "SADD k a", "TYPE k", "set"),
    (&[], "SET k v", "SADD k a", "DEL k", "1"),
    (&[], "HSET k f v", "SADD k a", "TYPE k", "set"),
    (&[], "HSET k f v", "SET k w", "HGET k f", "v"),
    (&["HSET h f 1"], "HSET h g 2", "HDEL h f", "HKEYS h", "g"),
    (&["HSET h f 1"], "HSET h f 2", "HDEL h f", "HGET h f", "2"),
    (&["HSET h f 1"], "HSET h f 2", "DEL h", "HGETALL h", "f 2"),
    (
        &["HSET h f 1"],
        "HINCRBY h f 2",
        "HINCRBY h f 3",
        "HGET h f",
        "6",
    ),
    (
        &["HSET h f 1"],
        "HINCRBY h f 2",
        "HSET h f 10",
        "HGET h f",
        "12",
    ),
    (
        &["HSET h f 1"],
        "HINCRBY h f 2",
        "HDEL h f",
        "HGET h f",
        "2",
    ),
    (
        &["HINCRBY h f 5"],
        "HINCRBY h f 2",
        "HDEL h f",
        "HGET h f",
        "2",
    ),
    (
        &["HINCRBY h f 5"],
        "HINCRBY h f 2",
        "DEL h",
        "HGET h f",
        "2",
    ),
    (
        &["HINCRBY h f 5", COUNTERS],
        "HINCRBY h f 2",
        "DEL h",
        "HGETALL h",
        "f 2",
    ),
    (
        &["HINCRBY h f 5", COUNTERS],
        "HINCRBY h f 2",
        "SET h v",
        "HGETALL h",
        "f 2",
    ),
    (
        &["HSET h f 1"],
        "HEXPIRE h 100 FIELDS 1 f",
        "HEXPIRE h 200 FIELDS 1 f",
        "HTTL h FIELDS 1 f",
        "200",
    ),
    (
        &["HSET h f 1", "HEXPIRE h 100 FIELDS 1 f"],
        "HEXPIRE h 200 FIELDS 1 f",
        "HPERSIST h FIELDS 1 f",
        "HTTL h FIELDS 1 f",
        "-1",
    ),
    (
        &["HSET h f 1"],
        "HEXPIRE h 100 FIELDS 1 f",
        "HSET h f 2",
        "HTTL h FIELDS 1 f",
        "-1",
    ),
    (
        &["HSET h f 1"],
        "HEXPIRE h 100 FIELDS 1 f",
        "HDEL h f",
        "EXISTS h",
        "0",
    ),
    (
        &["HSET h f 1"],
        "HINCRBY h f 2",
        "HEXPIRE h 100 FIELDS 1 f",
        "HTTL h FIELDS 1 f",
        "100",
    ),
    (
        &["HSET h f 1"],
        "HINCRBYFLOAT h f 0.5",
        "HINCRBYFLOAT h f 0.5",
        "HGET h f",
        "1.5",
    ),
    (
        &["HSET h f 1"],
        "HSETEX h EX 100 FIELDS 1 f 2",
        "HDEL h f",
        "HTTL h FIELDS 1 f",
        "100",
    ),
    (
        &["HSET h f 1"],
        "HGETDEL h FIELDS 1 f",
        "HSET h f 2",
        "HGET h f",
        "2",
    ),
    (
        &["HSET h f 1"],
        "HGETDEL h FIELDS 1 f",
        "HGETDEL h FIELDS 1 f",
        "EXISTS h",
        "0",
    ),
    (
        &["HSET h f 1"],
        "HEXPIRE h 0 FIELDS 1 f",
        "HSET h f 2",
        "HGET h f",
        "2",
    ),
    (&["SET k a"], "APPEND k b", "DEL k", "GET k", "ab"),
    (
        &["SET k 1"],
        "INCRBYFLOAT k 0.5",
        "GETDEL k",
        "GET k",
        "1.5",
    ),
    (&["SET k 1"], "INCRBY k 2", "EXPIRE k 100", "TTL k", "100"),
    (
        &["SETBIT b 0 1"],
        "SETBIT b 1 1",
        "SETBIT b 2 1",
        "BITCOUNT b",
        "2",
    ),
    (
        &["SETBIT b 0 1"],
        "SETBIT b 1 1",
        "DEL b",
        "BITCOUNT b",
        "2",
    ),
    (
        &[],
        "BITFIELD b INCRBY u8 0 5",
        "BITFIELD b INCRBY u8 0 5",
        "BITFIELD b GET u8 0",
        "5",
    ),
    (&["PFADD p a"], "PFADD p b", "PFADD p c", "PFCOUNT p", "3"),
    (
        &["PFADD p a", "PFADD q d"],
        "PFADD p b",
        "PFMERGE p q",
        "PFCOUNT p",
        "3",
    ),
    (&["PFADD p a"], "PFADD p b", "DEL p", "PFCOUNT p", "2"),
    (&["RPUSH l a"], "RPUSH l b c", "RPUSH l d e", "LLEN l", "5"),
    (
        &["RPUSH l a"],
        "RPUSH l b",
        "LPUSH l c",
        "LRANGE l 0 -1",
        "c a b",
    ),
    (
        &["RPUSH l a b"],
        "RPUSH l c",
        "LPOP l",
        "LRANGE l 0 -1",
        "b c",
    ),
    (
        &["RPUSH l a b"],
        "RPUSH l c",
        "LTRIM l 1 -1",
        "LRANGE l 0 -1",
        "b c",
    ),
    (
        &["RPUSH l a b a"],
        "RPUSH l a",
        "LREM l 0 a",
        "LRANGE l 0 -1",
        "b a",
    ),
    (&["RPUSH l a b"], "RPUSH l c", "DEL l", "LRANGE l 0 -1", "c"),
    (
        &["RPUSH l a b c d e f g"],
        "RPUSH l z",
        "DEL l",
        "LRANGE l 0 -1",
        "z",
    ),
    (&["RPUSH l a b"], "LPOP l", "LPOP l", "LRANGE l 0 -1", "b"),
    (&["RPUSH l a"], "LPOP l", "RPOP l", "EXISTS l", "0"),
    (
        &["RPUSH l a b"],
        "LSET l 0 x",
        "LPOP l",
        "LRANGE l 0 -1",
        "x b",
    ),
    (&["RPUSH l a b"], "LSET l 0 x", "LSET l 0 y", "LLEN l", "2"),
    (
        &["RPUSH l a b"],
        "LINSERT l AFTER a x",
        "LINSERT l AFTER a y",
        "LLEN l",
        "4",
    ),
    (
        &["RPUSH l a b"],
        "LINSERT l AFTER a x",
        "LREM l 0 a",
        "LRANGE l 0 -1",
        "x b",
    ),
    (
        &["RPUSH l a b c d"],
        "LTRIM l 1 -1",
        "LTRIM l 0 -2",
        "LRANGE l 0 -1",
        "b c",
    ),
    (
        &["RPUSH l a b"],
        "LMOVE l m LEFT RIGHT",
        "LMOVE l n LEFT RIGHT",
        "LRANGE m 0 -1",
        "a",
    ),
    (
        &["RPUSH l a b"],
        "LMOVE l m LEFT RIGHT",
        "LPOP l",
        "LRANGE l 0 -1",
        "b",
    ),
    (&[], "ZADD z 2 a", "ZADD z 1 b", Z, "b 1 a 2"),
    (&["ZADD z 1 a"], "ZADD z 1 a", "ZREM z a", Z, "a 1"),
    (&["ZADD z 1 a"], "ZADD z 5 a", "ZPOPMIN z", Z, "a 5"),
    (&["ZADD z 1 a 2 b"], "ZPOPMIN z", "ZPOPMIN z", Z, "b 2"),
    (&["ZADD z 1 a 2 b"], "ZREM z a", "ZREM z b", "EXISTS z", "0"),
    (&["ZADD z 1 a 2 b"], "ZADD z 3 c", "DEL z", Z, "c 3"),
    (&[RANKED], "ZADD z 3 new", "DEL z", Z, "new 3"),
    (&[RANKED], "ZADD z 9 c", "ZREMRANGEBYRANK z 0 -1", Z, "c 9"),
    (
        &[RANKED, "SADD t x"],
        "ZADD z 9 c",
        "ZUNIONSTORE z 1 t",
        Z,
        "x 1 c 9",
    ),
    (&["ZADD z 1 a"], "ZINCRBY z 2 a", "ZINCRBY z 3 a", Z, "a 6"),
    (&["ZADD z 1 a"], "ZINCRBY z 2 a", "ZADD z 10 a", Z, "a 12"),
    (&["ZADD z 1 a"], "ZINCRBY z 2 a", "ZREM z a", Z, "a 2"),
    (&["ZINCRBY z 1 a"], "ZINCRBY z 2 a", "ZREM z a", Z, "a 2"),
    (
        &["ZINCRBY z 5 a", RANKED],
        "ZINCRBY z 2 a",
        "DEL z",
        Z,
        "a 2",
    ),
    (
        &["ZADD z 1 a", "ZINCRBY z 4 a"],
        "ZINCRBY z 2 a",
        "ZADD z 10 a",
        Z,
        "a 12",
    ),
    (&["ZADD z 1 a"], "ZADD z GT 5 a", "ZINCRBY z 3 a", Z, "a 8"),
    (
        &["GEOADD g 1 1 a"],
        "GEOADD g 2 2 b",
        "ZREM g a",
        "ZRANGE g 0 -1",
        "b",
    ),
    (
        &[],
        "XADD s 1-0 a 1",
        "XADD s 2-0 b 2",
        "XRANGE s - +",
        "1-0 a 1 2-0 b 2",
    ),
    (&[], "XADD s 1-0 a 1", "XADD s 1-0 b 2", "XLEN s", "1"),
    (
        &["XADD s 1-0 a 1"],
        "XDEL s 1-0",
        "XADD s 2-0 b 2",
        "XRANGE s - +",
        "2-0 b 2",
    ),
    (
        &["XADD s 1-0 a 1"],
        "XTRIM s MAXLEN 0",
        "XADD s 2-0 b 2",
        "XRANGE s - +",
        "2-0 b 2",
    ),
    (
        &["XADD s 1-0 a 1"],
        "DEL s",
        "XADD s 2-0 b 2",
        "XRANGE s - +",
        "2-0 b 2",
    ),
    (
        &["XADD s 9-0 a 1"],
        "XDEL s 9-0",
        "XSETID s 20-0",
        "XADD s 20-* b 2",
        "20-1",
    ),
    (
        DELIVERED,
        "XACK s g 1-0",
        "XACK s g 1-0",
        "XPENDING s g",
        "0 Nil Nil NilArray",
    ),
    (
        DELIVERED,
        "XACK s g 1-0",
        "XCLAIM s g d 0 1-0 JUSTID",
        "XPENDING s g - + 9",
        "1-0 d 0 1",
    ),
    (
        DELIVERED,
        "XCLAIM s g d 0 1-0 JUSTID",
        "XGROUP DELCONSUMER s g c",
        "XPENDING s g - + 9",
        "1-0 d 0 1",
    ),
    (
        DELIVERED,
        "XGROUP DESTROY s g",
        "XGROUP CREATE s h 0",
        "XINFO GROUPS s",
        H_ALONE,
    ),
];

/// All of a sorted set.
const Z: &str = "ZRANGE z 0 -1 WITHSCORES";
const RANKED: &str = "ZADD z 1 b 2 c 3 d 4 e 5 f 6 g";

const DELIVERED: &[&str] = &[
    "XADD s 1-0 a 1",
    "XGROUP CREATE s g 0",
    "XREADGROUP GROUP g c STREAMS s >",
];
const H_ALONE: &str = "name h consumers 0 pending 0 last-delivered-id 0-0 entries-read Nil lag 1";

#[test]
fn both_sides_come_to_what_the_document_says_whoever_was_first() {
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
    one.tell(other);
    other.tell(one);
}

fn shown(reply: &Reply) -> String {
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

/// What a removal remembers of the other side's counters outlives whatever is done to the hash later.
#[test]
fn an_increment_counts_once_however_the_other_side_has_ended_what_it_was_added_to() {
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

/// A group that was read on one side of a cut is given what the other side added, whatever its ids; and nothing twice.
#[test]
fn a_group_is_given_what_came_from_the_other_side_behind_what_it_had() {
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
fn two_entries_of_one_id_are_both_read_and_go_together() {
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
fn what_both_sides_put_into_a_list_has_one_order_and_stays_together() {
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
        // Whoever goes on goes on behind, and before, all of it.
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
fn siblings_of_a_field_are_shown_and_resolved_by_their_context() {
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
    sides[0].tell(&mut { TestReplica::new(3) });
    assert_eq!(
        shown(&sides[1].run(&format!("DYNAMO.DEL h {context}"))),
        "0"
    );
    exchange(&mut sides);
    assert_eq!(
        shown(&sides[1].run("EXISTS h")),
        "0",
        "what was told to nobody here is not here"
    );
    assert_eq!(shown(&sides[0].run("HGETALL h")), "later 1");
}

/// What a reply to DYNAMO.GET has under a name.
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
fn siblings_of_an_element_of_a_list_are_shown_and_resolved_by_its_index() {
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
fn of_two_kinds_under_one_key_either_can_be_kept() {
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
fn what_was_added_since_a_kind_was_seen_stays_when_it_is_deleted() {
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
fn two_scores_of_a_member_are_siblings_one_answers_everywhere_and_a_context_resolves_them() {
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

/// 0.1 + 0.2 + 0.3 is another double than 0.1 + (0.2 + 0.3).
#[test]
fn one_after_the_other_increments_of_a_score_add_up_as_in_one_redis_whoever_coordinates() {
    let mut sides = [TestReplica::new(1), TestReplica::new(2)];
    let (mut score, mut at) = (0.1f64, 0);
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
fn an_expired_collection_is_gone_at_once_and_what_is_written_then_stays() {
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

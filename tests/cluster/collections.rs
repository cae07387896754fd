//! Collections in unusual states.

use super::export::redis::Redis;
use super::process::{Cluster, SPREAD, eventually};
use super::wire::{Value, Wire, request};

fn requests(lines: &[&str]) -> Vec<Vec<u8>> {
    let words = |line: &&str| request(&line.split(' ').collect::<Vec<_>>());
    lines.iter().map(words).collect()
}

/// After a crash, deleting a counter leaves a tombstone in its row.
#[test]
fn a_large_collection_with_a_counter_from_before_a_crash_can_be_replaced_in_one_step() {
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    let filler: String = (0..100).map(|n| format!(" {n} {n}")).collect();
    let mut wire = node.wire();
    for key in ["h1", "h2", "h3", "h4"] {
        wire.say(&format!("HINCRBY {key} visits 1"));
        wire.say(&format!("HSET {key}{filler}"));
    }
    wire.say("ZINCRBY z 1 visits");
    wire.say(&format!("ZADD z{filler}"));
    node.kill();
    let mut wire = node.serve().wire();
    wire.say("HSET new visits 7");
    wire.say("ZADD scores 7 visits");
    for (lines, size) in [
        (&["DEL h1", "HSET h1 visits 0"][..], "HLEN h1"),
        (
            &[
                "DEL h2",
                "HINCRBY h2 visits 1",
                "DEL h2",
                "HSET h2 visits 0",
            ],
            "HLEN h2",
        ),
        (&["COPY new h3 REPLACE"], "HLEN h3"),
        (&["RENAME new h4"], "HLEN h4"),
        (&["ZUNIONSTORE z 1 scores"], "ZCARD z"),
    ] {
        let replies = wire.pipeline(&requests(&[&["MULTI"], lines, &[size, "EXEC"]].concat()));
        let inside = replies.last().unwrap().items().last();
        assert_eq!(inside, Some(&Value::Int(1)), "{lines:?}");
        assert_eq!(wire.say(size).int(), 1, "{lines:?}");
    }
}

/// Runs `line` with each `@` replaced by `padding` dots. Returns the reply, in which such a run of dots is an `@` again.
fn padded(wire: &mut Wire, padding: usize, line: &str) -> String {
    fn flat(reply: &Value) -> String {
        match reply {
            Value::Many(items) => Vec::from_iter(items.iter().map(flat)).join(" "),
            Value::Nil => "nil".to_owned(),
            other => other.text(),
        }
    }
    let dots = ".".repeat(padding);
    flat(&wire.say(&line.replace('@', &dots))).replace(&dots, "@")
}

/// Job queues such as Laravel's move a job from a list into a sorted set, and lose it if it does not fit there.
const JOBS: &[(&str, &str)] = &[
    ("RPUSH queue job@", "1"),
    (
        "EVAL return(redis.call('ZADD',KEYS[2],5,redis.call('LPOP',KEYS[1]))) 2 queue z",
        "1",
    ),
    ("ZADD z 1 a@ 1 b@ 1 ab 2 @x 3 @y", "5"),
    ("ZADD z 2 @x", "0"),
    ("ZINCRBY z 1.5 @y", "4.5"),
    ("ZINCRBY z 1 c@", "1"),
    (
        "ZRANGE z 0 -1 WITHSCORES",
        "a@ 1 ab 1 b@ 1 c@ 1 @x 2 @y 4.5 job@ 5",
    ),
    ("ZREVRANGEBYSCORE z 5 2 LIMIT 1 2", "@y @x"),
    ("ZMSCORE z @x @z", "2 nil"),
    ("ZRANK z b@", "2"),
    ("ZRANK z c@", "3"),
    ("ZSCAN z 0 MATCH *y COUNT 100", "0 @y 4.5"),
    ("ZRANGESTORE same z 0 3", "4"),
    ("ZRANGEBYLEX same (a@ [b@", "ab b@"),
    ("ZRANGEBYLEX same [b@ (c@", "b@"),
    ("ZINTER 2 z same", "a@ ab b@ c@"),
    ("ZDIFFSTORE rest 2 z same", "3"),
    ("RENAME rest the-rest-under-a-much-longer-name", "OK"),
    ("ZSCORE the-rest-under-a-much-longer-name job@", "5"),
    (
        "ZUNION 2 same the-rest-under-a-much-longer-name",
        "a@ ab b@ c@ @x @y job@",
    ),
    ("COPY the-rest-under-a-much-longer-name y", "1"),
    ("ZPOPMIN y", "@x 2"),
    ("ZREMRANGEBYRANK y 0 0", "1"),
    ("ZRANDMEMBER y", "job@"),
    ("ZREM y job@", "1"),
    ("EXISTS y", "0"),
    ("GEOADD places 13 38 a@ 13 38 b@", "2"),
    ("GEOSEARCH places FROMMEMBER a@ BYRADIUS 1 km", "a@ b@"),
];

#[test]
fn members_of_a_sorted_set_may_be_longer_than_a_row_key() {
    for count in [1, 4] {
        let mut cluster = Cluster::of(count, &[&SPREAD[..], &["--partitions", "16"]].concat());
        let wire = &mut cluster.nodes[count - 1].wire();
        // The second length fits in a row key under a short key name, but not under a long one.
        for padding in [100, 65_500, 100_000] {
            wire.say("FLUSHALL");
            for (line, reply) in JOBS {
                assert_eq!(padded(wire, padding, line), *reply, "{line}, {padding}");
            }
        }
        let Value::Text(dump) = wire.say("DUMP z") else {
            panic!("no payload");
        };
        wire.call(&[&b"RESTORE"[..], b"restored", b"0", &dump]);
        assert_eq!(padded(wire, 4_000_000, "ZADD longest 1 @"), "1");
        assert!(padded(wire, 4_000_001, "ZADD longest 1 @").ends_with("too long"));

        cluster.nodes[0].terminate();
        cluster.nodes[0].serve();
        cluster.wait_until_whole();
        let wire = &mut cluster.nodes[0].wire();
        assert_eq!(padded(wire, 100_000, "ZPOPMAX restored 2"), "job@ 5 @y 4.5");
        assert_eq!(padded(wire, 4_000_000, "ZPOPMAX longest"), "@ 1");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_redis_replica_receives_long_members_whole() {
    let cluster = Cluster::of(1, &[]);
    let (wire, port) = (&mut cluster.nodes[0].wire(), cluster.ports()[0]);
    padded(wire, 100_000, "ZADD z 1 a@ 2 b@");
    let replica = Redis::start(&["--replicaof", "127.0.0.1", &port.to_string()]);
    for (line, members) in [
        ("PING", "a@ b@"),
        ("ZADD z 3 c@", "a@ b@ c@"),
        ("ZREM z b@", "a@ c@"),
    ] {
        padded(wire, 100_000, line);
        eventually(line, || {
            padded(&mut replica.wire(), 100_000, "ZRANGE z 0 -1") == members
        });
    }
}

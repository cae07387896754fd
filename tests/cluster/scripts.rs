//! Scripts and functions on several nodes: known everywhere, run where their keys lie, whole or not at all when a
//! coordinator dies, and ended when they run too long.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::process::{Cluster, Node, eventually};
use super::transactions::coordinator_of;
use super::wire::{Value, Wire, request};

const ADD: &str = "return redis.call('INCRBY', KEYS[1], ARGV[1])";
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

fn library(answer: &str) -> String {
    format!(
        "#!lua name=mine\nredis.register_function('answer', function(keys, args) return '{answer}' end)"
    )
}

/// A node that has heard of a replaced function must reload it before the next call.
#[test]
fn what_one_node_was_told_every_node_knows_also_one_that_joins_later() {
    let mut cluster = Cluster::of(2, &[]);
    let mut wires: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    let loaded = wires[0].call(&["SCRIPT", "LOAD", ADD]).text();
    assert_eq!(wires[1].call(&["EVAL", "return 'met'", "0"]), "met".into());
    let met = redynamo::base::sha1::sha1_hex(b"return 'met'");
    for (at, wire) in wires.iter_mut().enumerate() {
        assert_eq!(
            wire.call(&["EVALSHA", &loaded, "1", "sum", "2"]),
            Value::Int(2 * (at as i64 + 1))
        );
        assert_eq!(wire.call(&["EVALSHA", &met, "0"]), "met".into());
        assert_eq!(
            wire.call(&["SCRIPT", "EXISTS", &loaded, &met, "x"]),
            Value::Many([1, 1, 0].map(Value::Int).to_vec())
        );
    }
    // A library that was replaced is the new one at once, wherever it is called.
    for round in 0..6 {
        let answer = format!("answer {round}");
        assert_eq!(
            wires[round % 2].call(&["FUNCTION", "LOAD", "REPLACE", &library(&answer)]),
            "mine".into()
        );
        for wire in &mut wires {
            assert_eq!(wire.call(&["FCALL", "ANSWER", "0"]), answer.as_str().into());
        }
    }
    let seed = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
    let parent = cluster.nodes[0].dir.parent().unwrap().to_owned();
    let mut late = Node::new(&parent, "late", &["--join", &seed]);
    late.serve();
    cluster.nodes.push(late);
    let mut wire = cluster.nodes[2].wire();
    assert_eq!(
        wire.call(&["EVALSHA", &loaded, "1", "sum", "4"]),
        Value::Int(8)
    );
    assert_eq!(wire.call(&["FCALL", "answer", "0"]), "answer 5".into());
    // None of it is a key of anybody's.
    assert_eq!(
        wire.say("SCAN 0 COUNT 100").items()[1],
        Value::Many(vec!["sum".into()])
    );
    assert!(!wire.say("INFO keyspace").text().contains("db255"));
    assert_eq!(wire.say("FLUSHALL"), "OK".into());
    assert_eq!(wire.call(&["FCALL", "answer", "0"]), "answer 5".into());
    assert_eq!(wires[0].say("SCRIPT FLUSH"), "OK".into());
    assert_eq!(wires[1].say("FUNCTION FLUSH"), "OK".into());
    for node in &cluster.nodes {
        assert_eq!(
            node.wire().call(&["EVALSHA", &loaded, "1", "sum", "2"]),
            Value::Error(NO_SCRIPT.into())
        );
        assert_eq!(
            node.wire().say("FCALL answer 0"),
            Value::Error("ERR Function not found".into())
        );
    }
}

/// Keys that a script does not name, of its slot and of others; and what is published from where it runs.
#[test]
fn a_script_reaches_every_key_from_every_node() {
    let cluster = Cluster::of(3, &[]);
    let inside =
        "redis.call('SET', KEYS[1] .. ':a', ARGV[1]); return redis.call('GET', KEYS[1] .. ':a')";
    let outside = "for key = 1, 20 do redis.call('SET', 'far' .. key, ARGV[1]) end return redis.call('GET', 'far7')";
    let undeclared = "redis.call('SET', '{u}x', ARGV[1]) return redis.call('INCR', '{u}x')";
    for (at, node) in cluster.nodes.iter().enumerate() {
        let mut wire = node.wire();
        let at = at.to_string();
        assert_eq!(
            wire.call(&["EVAL", inside, "1", "{k}", &at]),
            at.as_str().into()
        );
        assert_eq!(wire.call(&["EVAL", outside, "0", &at]), at.as_str().into());
        assert_eq!(
            wire.call(&["EVAL", outside, "1", "{k}", &at]),
            at.as_str().into()
        );
        assert_eq!(
            wire.call(&["EVAL", undeclared, "0", &at]),
            Value::Int(at.parse::<i64>().unwrap() + 1)
        );
        let keys: Vec<String> = (1..=20).map(|key| format!("far{key}")).collect();
        let all = wire.say(&format!("MGET {}", keys.join(" ")));
        assert!(
            all.items().iter().all(|value| *value == at.as_str().into()),
            "{all:?}"
        );
    }
    let warnings = |node: &Node| node.log().matches("is not atomic").count();
    for node in &cluster.nodes {
        assert_eq!(warnings(node), 0);
        for _ in 0..2 {
            assert!(
                node.wire()
                    .call(&["EVAL", "return redis.call('DBSIZE')", "0"])
                    .int()
                    >= 20
            );
        }
        eventually("the node warns", || warnings(node) == 1);
    }
}

#[test]
fn scripts_in_a_transaction_are_done_with_the_rest_of_it() {
    let cluster = Cluster::of(3, &[]);
    let far = "redis.call('SET', 'elsewhere', 1) return redis.call('INCR', KEYS[1])";
    for node in &cluster.nodes {
        let mut wire = node.wire();
        wire.say("DEL {t}a");
        for script in [ADD, far] {
            wire.say("MULTI");
            wire.say("SET {t}a 1");
            assert_eq!(
                wire.call(&["EVAL", script, "1", "{t}a", "1"]),
                "QUEUED".into()
            );
            wire.say("GET {t}a");
            assert_eq!(
                wire.say("EXEC"),
                Value::Many(vec!["OK".into(), Value::Int(2), "2".into()])
            );
        }
    }
    let stop = Instant::now() + Duration::from_secs(2);
    scope(|threads| {
        threads.spawn(|| {
            let mut wire = cluster.nodes[0].wire();
            while Instant::now() < stop {
                wire.say("MULTI");
                wire.say("INCR {h}a");
                wire.call(&["EVAL", ADD, "1", "{h}b", "1"]);
                assert!(!wire.say("EXEC").is_error());
            }
        });
        let mut wire = cluster.nodes[1].wire();
        while Instant::now() < stop {
            let both = wire.say("MGET {h}a {h}b");
            assert_eq!(both.items()[0], both.items()[1]);
        }
    });
}

/// The coordinator is killed again and again while a script writes three keys; what is there
/// afterwards is whole.
#[test]
fn a_coordinator_that_dies_leaves_all_of_a_script_or_nothing() {
    const SET_ALL: &str = "for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end";
    let mut cluster = Cluster::of(3, &[]);
    for round in 0..2 {
        let keys = ["a", "b", "c"].map(|part| format!("{{r{round}}}{part}"));
        let victim = coordinator_of(&cluster, &keys[0]);
        let asked = cluster.nodes[(victim + 1) % 3].port;
        let acknowledged = scope(|threads| {
            let writing = threads.spawn(|| {
                let mut wire = Wire::to(asked);
                let mut number = 0u64;
                let mut last = 0;
                let end = Instant::now() + Duration::from_secs(4);
                while Instant::now() < end {
                    number += 1;
                    let done = wire.call(&[
                        "EVAL",
                        SET_ALL,
                        "3",
                        &keys[0],
                        &keys[1],
                        &keys[2],
                        &number.to_string(),
                    ]);
                    if !done.is_error() {
                        last = number;
                    }
                }
                last
            });
            sleep(Duration::from_millis(600));
            cluster.nodes[victim].kill();
            writing.join().unwrap()
        });
        let seen = Wire::to(asked).say(&format!("MGET {}", keys.join(" ")));
        let numbers: Vec<u64> = seen
            .items()
            .iter()
            .map(|value| value.text().parse().unwrap())
            .collect();
        assert!(
            numbers.iter().all(|number| number == &numbers[0]),
            "{numbers:?} is not whole"
        );
        assert!(
            numbers[0] >= acknowledged,
            "{acknowledged} was acknowledged, {numbers:?} is there"
        );
        cluster.nodes[victim].serve();
        cluster.wait_until_whole();
    }
}

#[test]
fn a_script_of_several_partitions_gets_long_replies_whole() {
    const LENGTHS: &str = "redis.call('SET', KEYS[3], 1) \
                           return {#redis.call('LRANGE', KEYS[1], 0, -1), #redis.call('GET', KEYS[2])}";
    let cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    wire.call(&[&["RPUSH", "list"][..], &["x"; 5_000]].concat());
    wire.call(&["SETRANGE", "string", "1999999", "x"]);
    for node in &cluster.nodes {
        let lengths = node
            .wire()
            .call(&["EVAL", LENGTHS, "3", "list", "string", "third"]);
        assert_eq!(lengths.items(), [Value::Int(5_000), Value::Int(2_000_000)]);
    }
}

/// With `KEYS` it is no step.
#[test]
fn a_script_that_runs_command_by_command_catches_errors_and_gets_long_replies() {
    const SWEEP: &str = "local ok = pcall(function() redis.call('INCR', 'runs') redis.call('INCR', 'k:list') end) \
                         local length, deleted = #redis.call('LRANGE', 'k:list', 0, -1), 0 \
                         redis.call('RENAME', 'k:0', 'k:renamed') \
                         for _, key in ipairs(redis.call('KEYS', 'k:*')) do deleted = deleted + redis.call('DEL', key) end \
                         return {ok and 1 or 0, length, deleted, tonumber(redis.call('GETDEL', 'runs'))}";
    let cluster = Cluster::of(3, &super::process::SPREAD);
    let pairs: Vec<String> = (0..50).map(|n| format!("k:{n} v")).collect();
    for node in &cluster.nodes {
        let mut wire = node.wire();
        wire.say(&format!("MSET {}", pairs.join(" ")));
        wire.call(&[&["RPUSH", "k:list"][..], &["x"; 5_000]].concat());
        let seen = wire.call(&["EVAL", SWEEP, "0"]);
        assert_eq!(seen.items(), [0, 5_000, 51, 1].map(Value::Int));
        assert_eq!(wire.say("DBSIZE"), Value::Int(0));
    }
}

/// An endless script blocks only the clients that need its keys, and can be ended from any node;
/// one that has written cannot, and ends by itself, leaving nothing. The script must hold up
/// neither its thread's other tasks nor a peer's connection, or pings stop and the node is taken
/// for dead.
#[test]
fn a_script_that_does_not_end_is_ended() {
    let cluster = Cluster::of(
        3,
        &[
            "--busy-reply-threshold",
            "100",
            "--script-timeout-ms",
            "4000",
        ],
    );
    let holder = &cluster.nodes[coordinator_of(&cluster, "{b}")];
    let mut asked = cluster.nodes[0].wire();
    assert_eq!(
        asked.say("SCRIPT KILL"),
        Value::Error("NOTBUSY No scripts in execution right now.".into())
    );
    for (script, killed) in [
        (
            "redis.call('GET', KEYS[1]) while true do pcall(function() while true do end end) end",
            true,
        ),
        (
            "redis.call('SET', KEYS[1], 'half') while true do pcall(error) end",
            false,
        ),
    ] {
        let mut caught = holder.wire();
        caught
            .send(&request(&["EVAL", script, "1", "{b}k"]))
            .unwrap();
        let began = Instant::now();
        while !matches!(asked.say("GET {b}k"), Value::Error(said) if said.starts_with("BUSY Redis is busy"))
        {
            assert!(
                began.elapsed() < Duration::from_secs(8),
                "{:?}",
                (caught.read(), asked.say("GET {b}k"))
            );
        }
        for node in &cluster.nodes {
            let mut wire = node.wire();
            assert_eq!(
                (wire.say("PING"), wire.say("SET other 1")),
                ("PONG".into(), "OK".into())
            );
        }
        if killed {
            assert!(asked.say("FUNCTION KILL").error().starts_with("BUSY"));
            assert_eq!(asked.say("SCRIPT KILL"), "OK".into());
            assert!(caught.read().unwrap().error().contains("killed by user"));
        } else {
            assert!(asked.say("SCRIPT KILL").error().starts_with("UNKILLABLE"));
            assert!(
                caught
                    .read()
                    .unwrap()
                    .error()
                    .contains("longer than script-timeout-ms")
            );
        }
        assert_eq!(asked.say("GET {b}k"), Value::Nil);
    }
}

#[test]
fn monitors_are_shown_what_a_script_has_had_done() {
    let cluster = Cluster::of(1, &[]);
    let mut watching = cluster.nodes[0].wire();
    let mut asking = cluster.nodes[0].wire();
    assert_eq!(watching.say("MONITOR"), "OK".into());
    asking.call(&["EVAL", "redis.call('SET', KEYS[1], 'v')", "1", "k1"]);
    asking.call(&[
        "EVAL",
        "for n = 1, 9 do redis.call('SET', 'k' .. n, 'v') end",
        "0",
    ]);
    asking.call(&["PING", "end"]);
    let lines: Vec<String> = std::iter::repeat_with(|| watching.read().unwrap().text())
        .take_while(|line| !line.contains(r#""PING" "end""#))
        .map(|line| line.split_once(" [0 ").unwrap().1.to_owned())
        .collect();
    assert!(
        lines[0].starts_with("127.0.0.1:") && lines[0].contains("\"EVAL\""),
        "{lines:#?}"
    );
    assert_eq!(lines[1], r#"lua] "SET" "k1" "v""#);
    assert!(lines[2].contains("\"EVAL\""), "{lines:#?}");
    assert_eq!(lines.last().unwrap(), r#"lua] "SET" "k9" "v""#);
}

/// A script may answer any error, also one by which nodes say what became of a command.
#[test]
fn a_script_is_done_once_whatever_its_own_error_says() {
    const FAIL: &str = "redis.call('INCR', KEYS[1]) return {err = ARGV[1]}";
    let cluster = Cluster::of(2, &[]);
    let mut wrong = Vec::new();
    for text in [
        "\u{1}ELSEWHERE",
        "OOM Script ended: it needs more memory than 'maxmemory' leaves.",
        "NOREPLICAS not done: no replica of this key is reachable",
        "UNAVAILABLE not done: it waited for too long",
        "UNKNOWN it may or may not have been done: the coordinator did not answer",
    ] {
        // One node coordinates the key, and the other forwards.
        for node in &cluster.nodes {
            let mut wire = node.wire();
            let eval = ["EVAL", FAIL, "1", "runs", text];
            wire.say("DEL runs");
            let alone = wire.call(&eval);
            wire.say("MULTI");
            wire.call(&eval);
            let queued = wire.say("EXEC");
            let own = || Value::Error(text.into());
            let seen = (alone, queued, wire.say("GET runs"));
            if seen != (own(), Value::Many(vec![own()]), "2".into()) {
                wrong.push(format!("{text:?} at {}: {seen:?}", node.name));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

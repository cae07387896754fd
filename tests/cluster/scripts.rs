//! Scripts and functions in a cluster: distribution, routing, atomicity when a coordinator dies, and timeouts.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::process::{Cluster, Node, eventually, signal};
use super::transactions::coordinator_of;
use super::wire::{Value, Wire, request};

const ADD: &str = "return redis.call('INCRBY', KEYS[1], ARGV[1])";
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

fn library(answer: &str) -> String {
    format!(
        "#!lua name=mine\nredis.register_function('answer', function(keys, args) return '{answer}' end)"
    )
}

/// Every node must reload a replaced function before its next call.
#[test]
fn loaded_scripts_and_functions_are_available_on_all_nodes_including_new_ones() {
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
    // A replaced library takes effect on all nodes immediately.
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
    // Stored scripts and functions are not visible as keys.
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

/// Covers undeclared keys in the slot of the declared key and in other slots.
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
}

#[test]
fn a_script_inside_multi_is_atomic_with_its_transaction() {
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

/// Kills the coordinator while a script repeatedly writes three keys, which must remain equal.
#[test]
fn a_script_stays_atomic_when_its_coordinator_is_killed() {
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
fn a_cross_partition_script_reads_large_values_completely() {
    const LENGTHS: &str = "redis.call('SET', KEYS[3], 1) \
                           return {#redis.call('LRANGE', KEYS[1], 0, -1), #redis.call('GET', KEYS[2])}";
    let cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    wire.call(&[&["RPUSH", "list"][..], &["x"; 12_000]].concat());
    wire.call(&["SETRANGE", "string", "1999999", "x"]);
    for node in &cluster.nodes {
        let lengths = node
            .wire()
            .call(&["EVAL", LENGTHS, "3", "list", "string", "third"]);
        assert_eq!(lengths.items(), [Value::Int(12_000), Value::Int(2_000_000)]);
    }
}

#[test]
fn a_script_that_asks_the_node_can_catch_errors_and_read_large_replies() {
    const SWEEP: &str = "local ok = pcall(function() redis.call('INCR', 'runs') redis.call('INCR', 'k:list') end) \
                         local length, deleted = #redis.call('LRANGE', 'k:list', 0, -1), 0 \
                         redis.call('RENAME', 'k:0', 'k:renamed') redis.call('INFO', 'server') \
                         for _, key in ipairs(redis.call('KEYS', 'k:*')) do deleted = deleted + redis.call('DEL', key) end \
                         return {ok and 1 or 0, length, deleted, tonumber(redis.call('GETDEL', 'runs'))}";
    let cluster = Cluster::of(3, &super::process::SPREAD);
    let pairs: Vec<String> = (0..50).map(|n| format!("k:{n} v")).collect();
    for node in &cluster.nodes {
        let mut wire = node.wire();
        wire.say(&format!("MSET {}", pairs.join(" ")));
        wire.call(&[&["RPUSH", "k:list"][..], &["x"; 12_000]].concat());
        let seen = wire.call(&["EVAL", SWEEP, "0"]);
        assert_eq!(seen.items(), [0, 12_000, 51, 1].map(Value::Int));
        assert_eq!(wire.say("DBSIZE"), Value::Int(0));
    }
}

/// An endless script blocks only clients that need its keys. `SCRIPT KILL` on any node stops it, unless it has written; then it
/// times out without effect. It must not block its thread or a peer link, or missed pings would mark the node as dead.
#[test]
fn an_endless_script_is_stopped_by_script_kill_or_by_its_timeout() {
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
fn monitor_shows_the_commands_that_a_script_runs() {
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

/// A script may return an error that looks like an internal retryable error, which must not cause a retry.
#[test]
fn a_script_is_not_retried_when_its_error_looks_like_a_retryable_one() {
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

#[test]
fn a_script_that_is_killed_in_a_round_ends_once_and_the_others_run() {
    const SPIN: &str = "while ARGV[1] == '5' do end return redis.call('INCR', KEYS[1])";
    let cluster = Cluster::of(1, &["--io-threads", "1", "--busy-reply-threshold", "5000"]);
    let node = &cluster.nodes[0];
    let (mut asked, mut clients) = (node.wire(), Vec::from_iter((0..10).map(|_| node.wire())));
    clients
        .iter_mut()
        .for_each(|it| drop(it.call(&["SCRIPT", "LOAD", SPIN])));
    assert_eq!(asked.call(&["EVAL", SPIN, "1", "k"]), Value::Int(1));
    signal(node.pid(), "STOP");
    for (at, client) in clients.iter_mut().enumerate() {
        client
            .send(&request(&["EVAL", SPIN, "1", "k", &at.to_string()]))
            .unwrap();
    }
    signal(node.pid(), "CONT");
    sleep(Duration::from_millis(300));
    eventually("the script is killed", || {
        asked.say("SCRIPT KILL") == "OK".into()
    });
    assert!(
        clients
            .remove(5)
            .read()
            .unwrap()
            .error()
            .contains("killed by user")
    );
    let mut counts = Vec::from_iter(clients.iter_mut().map(|it| it.read().unwrap().int()));
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(2..=10));
}

/// The script's node holds none of the other client's locks, or the script holds more keys than it has read.
#[test]
fn a_long_script_across_coordinators_gives_busy_on_every_node_and_can_be_killed() {
    let cluster = Cluster::of(5, &["--busy-reply-threshold", "100"]);
    let keys = Vec::from_iter((0..20).map(|n| format!("key:{n}")));
    for start in [
        "redis.call('KEYS', 'none*')",
        "for n = 0, 19 do redis.call('GET', 'key:' .. n) end",
        "for n = 0, 19 do redis.call('GET', 'key:' .. n) end local at = 'link' while at do at = redis.call('GET', at) end",
    ] {
        let chain = "local at = 'link' for n = 1, 30 do redis.call('SET', at, at .. 'x') at = at .. 'x' end";
        let mut caught = cluster.nodes[0].wire();
        assert_eq!(caught.call(&["EVAL", chain, "0"]), Value::Nil);
        let script = format!("{start} redis.log(redis.LOG_WARNING, 'looping') while true do end");
        caught.send(&request(&["EVAL", &script, "0"])).unwrap();
        for (key, node) in keys.iter().zip(cluster.nodes.iter().cycle()) {
            let mut wire = node.wire();
            eventually("a write is refused", || {
                match wire.call(&["SET", key, "1"]) {
                    Value::Error(said) => {
                        assert!(said.starts_with("BUSY Redis is busy"), "{start}: {said}");
                        true
                    }
                    _ => false,
                }
            });
        }
        let mut wire = cluster.nodes[1].wire();
        assert_eq!(wire.say("SCRIPT KILL"), "OK".into());
        assert!(caught.read().unwrap().error().contains("killed by user"));
        eventually("writes go on", || wire.say("SET key:0 1") == "OK".into());
    }
    assert_eq!(lines_with(&cluster, "looping"), 3);
}

fn lines_with(cluster: &Cluster, text: &str) -> usize {
    let count = |node: &Node| node.log().matches(text).count();
    cluster.nodes.iter().map(count).sum()
}

#[test]
fn a_script_logs_once_and_nothing_about_rows_that_were_not_fetched() {
    let cluster = Cluster::of(5, &[]);
    let mut wire = cluster.nodes[0].wire();
    assert_eq!(wire.say("MSET a 1 b 1 c 1 d 1 e 1 f 1 g 1"), "OK".into());
    let script = "redis.log(redis.LOG_WARNING, 'begins') \
        for key in ('abcdefg'):gmatch('.') do \
        if not redis.call('GET', key) then redis.log(redis.LOG_WARNING, 'lacks') end end \
        redis.log(redis.LOG_WARNING, 'finishes')";
    assert_eq!(wire.call(&["EVAL", script, "0"]), Value::Nil);
    eventually("it has logged", || lines_with(&cluster, "finishes") > 0);
    let counts = ["begins", "lacks", "finishes"].map(|it| lines_with(&cluster, it));
    assert_eq!(counts, [1, 0, 1]);
}

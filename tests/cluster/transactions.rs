//! Transactions in a cluster: forwarding, `WATCH` across nodes, and atomicity when a coordinator dies.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;
use std::time::{Duration, Instant};

use super::place::coordinator;
use super::process::{Cluster, TIMEOUT};
use super::wire::{Value, Wire, request};

fn say_all(wire: &mut Wire, lines: &[&str]) -> Value {
    lines.iter().map(|line| wire.say(line)).last().unwrap()
}

/// Returns the index of the node that coordinates `key`.
pub(super) fn coordinator_of(cluster: &Cluster, key: &str) -> usize {
    let name = coordinator(&cluster.nodes[0].wire().say(&format!("DYNAMO.WHERE {key}"))).unwrap();
    cluster
        .nodes
        .iter()
        .position(|node| node.name == name)
        .unwrap()
}

#[test]
fn a_transaction_succeeds_through_any_node() {
    let cluster = Cluster::of(3, &[]);
    for (at, node) in cluster.nodes.iter().enumerate() {
        let mut wire = node.wire();
        let tag = format!("{{t{at}}}");
        let lines = [
            "MULTI",
            &format!("SET {tag}a 1"),
            &format!("INCR {tag}a"),
            "PING",
            &format!("GET {tag}a"),
            "EXEC",
        ];
        let replies = say_all(&mut wire, &lines);
        assert_eq!(
            replies,
            Value::Many(vec!["OK".into(), Value::Int(2), "PONG".into(), "2".into()])
        );
        let lines = ["MULTI", "SET x 1", "SET y 2", "MGET x y", "EXEC"];
        let both = Value::Many(vec!["1".into(), "2".into()]);
        assert_eq!(
            say_all(&mut wire, &lines),
            Value::Many(vec!["OK".into(), "OK".into(), both])
        );
    }
}

#[test]
fn a_single_slot_transaction_with_copy_is_isolated() {
    let cluster = Cluster::of(3, &[]);
    let lines = [
        "MULTI",
        "INCR {t}a",
        "COPY {t}a {t}b REPLACE",
        "GET {t}b",
        "EXEC",
    ];
    let requests = &lines.map(|line| request(&line.split(' ').collect::<Vec<_>>()));
    scope(|threads| {
        for mut wire in cluster.nodes.iter().map(|node| node.wire()) {
            threads.spawn(move || {
                for _ in 0..50 {
                    let done = wire.pipeline(requests).pop().unwrap();
                    assert_eq!(done.items()[0].int().to_string(), done.items()[2].text());
                }
            });
        }
    });
}

#[test]
fn a_watched_key_that_changed_through_another_node_stops_the_transaction() {
    let cluster = Cluster::of(3, &[]);
    for (at, node) in cluster.nodes.iter().enumerate() {
        let mut wire = node.wire();
        let mut other = cluster.nodes[(at + 1) % 3].wire();
        for (key, written) in [("{k}a", "{k}b"), ("k", "elsewhere")] {
            other.say(&format!("SET {key} 1"));
            wire.say(&format!("WATCH {key}"));
            other.say(&format!("SET {key} 1"));
            assert_eq!(
                say_all(
                    &mut wire,
                    &["MULTI", &format!("SET {written} wrong"), "EXEC"]
                ),
                Value::Nil
            );
            assert_eq!(wire.say(&format!("GET {written}")), Value::Nil);
            wire.say(&format!("WATCH {key}"));
            let done = say_all(&mut wire, &["MULTI", &format!("GET {key}"), "EXEC"]);
            assert_eq!(done, Value::Many(vec!["1".into()]));
        }
    }
}

#[test]
fn changing_one_element_of_a_watched_collection_aborts_the_transaction() {
    let cluster = Cluster::of(3, &[]);
    let changes = [
        ("HSET {k}h f 1 g 1", "HSET {k}h new 1", "{k}h"),
        ("HSET {k}h f 1 g 1", "HINCRBY {k}h f 1", "{k}h"),
        ("HSET {k}h f 1 g 1", "HDEL {k}h g", "{k}h"),
        ("SADD {k}s a b", "SADD {k}s c", "{k}s"),
        ("SADD {k}s a b", "SREM {k}s a", "{k}s"),
        ("XADD {k}x 1-1 f 1", "XADD {k}x 2-1 f 1", "{k}x"),
        ("SADD elsewhere a b", "SADD elsewhere c", "elsewhere"),
    ];
    for (at, (made, changed, key)) in changes.into_iter().enumerate() {
        let mut wire = cluster.nodes[at % 3].wire();
        let mut other = cluster.nodes[(at + 1) % 3].wire();
        wire.say(&format!("DEL {key}"));
        wire.say(made);
        wire.say(&format!("WATCH {key}"));
        assert_eq!(
            say_all(&mut wire, &["MULTI", "SET {k}done 1", "EXEC"]),
            Value::Many(vec!["OK".into()]),
            "{made}"
        );
        wire.say(&format!("WATCH {key}"));
        assert!(!other.say(changed).is_error());
        assert_eq!(
            say_all(&mut wire, &["MULTI", "SET {k}done 2", "EXEC"]),
            Value::Nil,
            "{changed}"
        );
        assert_eq!(wire.say("GET {k}done"), "1".into());
    }
}

#[test]
fn watch_based_increments_through_all_nodes_lose_no_update() {
    let cluster = Cluster::of(3, &[]);
    const EACH: usize = 40;
    scope(|threads| {
        for node in &cluster.nodes {
            threads.spawn(|| {
                let mut wire = node.wire();
                let mut done = 0;
                while done < EACH {
                    wire.say("WATCH {c}n");
                    let now = match wire.say("GET {c}n") {
                        Value::Nil => 0,
                        value => value.text().parse::<usize>().unwrap(),
                    };
                    wire.say("MULTI");
                    wire.say(&format!("SET {{c}}n {}", now + 1));
                    wire.say("INCR {c}check");
                    done += usize::from(wire.say("EXEC") != Value::Nil);
                }
            });
        }
    });
    let mut wire = cluster.nodes[0].wire();
    let sum = (3 * EACH).to_string();
    assert_eq!(
        wire.say("MGET {c}n {c}check"),
        Value::Many(vec![sum.as_str().into(), sum.as_str().into()])
    );
}

#[test]
fn readers_never_see_half_of_a_transaction_of_one_slot() {
    let cluster = Cluster::of(3, &[]);
    let stop = AtomicBool::new(false);
    scope(|threads| {
        threads.spawn(|| {
            let mut wire = cluster.nodes[1].wire();
            for number in 0..300 {
                let lines = [
                    "MULTI",
                    &format!("SET {{h}}a {number}"),
                    &format!("SET {{h}}b {number}"),
                    "EXEC",
                ];
                assert_eq!(
                    say_all(&mut wire, &lines),
                    Value::Many(vec!["OK".into(), "OK".into()])
                );
            }
            stop.store(true, Ordering::Relaxed);
        });
        for node in &cluster.nodes {
            threads.spawn(|| {
                let mut wire = node.wire();
                while !stop.load(Ordering::Relaxed) {
                    let both = wire.say("MGET {h}a {h}b");
                    assert_eq!(both.items()[0], both.items()[1]);
                }
            });
        }
    });
}

/// Kills the coordinator while transactions repeatedly write three keys, which must remain equal.
#[test]
fn a_transaction_stays_atomic_when_its_coordinator_is_killed() {
    let mut cluster = Cluster::of(3, &[]);
    for round in 0..3 {
        let tag = format!("{{r{round}}}");
        let victim = coordinator_of(&cluster, &tag);
        let survivor = (victim + 1) % 3;
        let port = cluster.nodes[victim].port;
        let asked = cluster.nodes[survivor].port;
        let mut acknowledged = 0;
        scope(|threads| {
            let writing = threads.spawn(|| {
                let mut wire = Wire::to(asked);
                let mut number = 0u64;
                let mut last = 0;
                let began = Instant::now();
                while began.elapsed() < Duration::from_secs(4) {
                    number += 1;
                    wire.say("MULTI");
                    for part in ["a", "b", "c"] {
                        wire.say(&format!("SET {tag}{part} {number}"));
                    }
                    if !wire.say("EXEC").is_error() {
                        last = number;
                    }
                }
                last
            });
            std::thread::sleep(Duration::from_millis(600));
            cluster.nodes[victim].kill();
            acknowledged = writing.join().unwrap();
        });
        assert_ne!(port, asked);
        let mut wire = Wire::to(asked);
        let seen = wire.say(&format!("MGET {tag}a {tag}b {tag}c"));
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
        let began = Instant::now();
        let again = loop {
            let again = wire.say(&format!("MGET {tag}a {tag}b {tag}c"));
            if !again.is_error() || began.elapsed() > TIMEOUT {
                break again;
            }
        };
        assert_eq!(again, seen, "also when it is back");
    }
}

#[test]
fn pipelines_around_transactions_are_answered_in_order() {
    let cluster = Cluster::of(3, &[]);
    for node in &cluster.nodes {
        let mut wire = node.wire();
        let lines: Vec<String> = (0..30)
            .flat_map(|number| {
                let key = format!("p{}", number % 7);
                [
                    format!("SET {key} {number}"),
                    "MULTI".into(),
                    format!("INCR {key}"),
                    format!("GET {key}"),
                    "EXEC".into(),
                ]
                .into_iter()
                .chain([format!("GET {key}")])
            })
            .collect();
        let requests: Vec<Vec<u8>> = lines
            .iter()
            .map(|line| request(&line.split(' ').collect::<Vec<_>>()))
            .collect();
        let replies = wire.pipeline(&requests);
        for (number, replies) in replies.chunks(6).enumerate() {
            let next = (number + 1).to_string();
            let done = Value::Many(vec![Value::Int(number as i64 + 1), next.as_str().into()]);
            assert_eq!((&replies[4], &replies[5]), (&done, &next.as_str().into()));
        }
        wire.say("FLUSHALL");
    }
}

/// FLUSHALL names no key, so ordering by keys alone would let a later SET overtake it and be lost.
#[test]
fn a_flush_and_what_follows_it_in_a_pipeline_keep_their_order() {
    let cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    for round in 0..20 {
        let lines = [
            "FLUSHALL".to_owned(),
            format!("SET f{round} 1"),
            format!("GET f{round}"),
        ];
        let requests: Vec<Vec<u8>> = lines
            .iter()
            .map(|line| request(&line.split(' ').collect::<Vec<_>>()))
            .collect();
        assert_eq!(wire.pipeline(&requests)[2], "1".into());
    }
}

/// Many client libraries wrap pipelines in `MULTI`, so transactions over many slots are common.
#[test]
fn a_transaction_over_many_slots_preserves_command_order_per_key() {
    let cluster = Cluster::of(3, &[]);
    for node in &cluster.nodes {
        let mut wire = node.wire();
        let mut requests = vec![request(&["MULTI"])];
        for number in 0..600 {
            let key = format!("m{}", number % 200);
            requests.push(request(&["INCR", &key]));
        }
        requests.extend([
            request(&["DBSIZE"]),
            request(&["FLUSHALL"]),
            request(&["GET", "m1"]),
            request(&["EXEC"]),
        ]);
        let replies = wire.pipeline(&requests);
        let done = replies.last().unwrap().items();
        for (number, reply) in done[..600].iter().enumerate() {
            assert_eq!(*reply, Value::Int(number as i64 / 200 + 1));
        }
        assert_eq!(done[600..], [Value::Int(200), "OK".into(), Value::Nil]);
    }
}

//! Large collections, which are streamed to the client while they are read.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;

use super::place::coordinator;
use super::process::{Cluster, TIMEOUT};
use super::wire::{Value, Wire, request};

const ELEMENTS: usize = 11_000;

fn fill(wire: &mut Wire) {
    let numbers: Vec<usize> = (0..ELEMENTS).collect();
    for some in numbers.chunks(1_000) {
        let words = |head: [&str; 2], each: fn(&usize) -> Vec<String>| -> Vec<u8> {
            request(
                &head
                    .map(str::to_owned)
                    .into_iter()
                    .chain(some.iter().flat_map(each))
                    .collect::<Vec<_>>(),
            )
        };
        let mut requests = vec![
            words(["SADD", "s"], |n| vec![format!("member {n}")]),
            words(["HSET", "h"], |n| vec![format!("field {n}"), n.to_string()]),
            words(["ZADD", "z"], |n| {
                vec![n.to_string(), format!("member {n}")]
            }),
        ];
        requests.extend(
            some.iter()
                .map(|n| request(&["XADD", "x", &format!("{}-0", n + 1), "f", &n.to_string()])),
        );
        assert!(!wire.pipeline(&requests).iter().any(Value::is_error));
    }
}

#[test]
fn an_intersection_across_partitions_is_counted_no_further_than_its_limit() {
    let cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    fill(&mut wire);
    wire.say("SET text a");
    wire.call(&["SADD", "few", "member 7", "stranger", "member 10999"]);
    for (words, count) in [
        ("SINTERCARD 2 s few", 2),
        ("SINTERCARD 3 s few none", 0),
        ("ZINTERCARD 3 z s few", 2),
        ("ZINTERCARD 2 s z", ELEMENTS),
        ("ZINTERCARD 2 z s LIMIT 5 LIMIT 0", ELEMENTS),
        ("ZINTERCARD 2 z s LIMIT 700", 700),
        ("ZINTERCARD 1 z LIMIT 700", 700),
    ] {
        assert_eq!(wire.say(words), Value::Int(count as i64), "{words}");
    }
    for words in ["SINTERCARD 2 s z", "ZINTERCARD 3 none z text LIMIT 1"] {
        assert!(wire.say(words).error().starts_with("WRONGTYPE"), "{words}");
    }
    for node in &cluster.nodes {
        let forwards = || node.figure("redynamo_forwards_total");
        let before = forwards();
        assert_eq!(node.wire().say("ZINTERCARD 2 s z LIMIT 1"), Value::Int(1));
        // The type and size of each, one page, and one look at the other.
        assert!(forwards() - before <= 6, "{}", forwards() - before);
    }
}

#[test]
fn large_collections_come_whole_and_in_their_place_through_every_node() {
    let cluster = Cluster::of(3, &[]);
    fill(&mut cluster.nodes[0].wire());
    for (node, protocols) in cluster.nodes.iter().zip([&["2", "3"][..], &["2"], &["3"]]) {
        for protocol in protocols {
            let mut wire = node.wire();
            wire.call(&["HELLO", protocol]);
            let words = [
                "ECHO one",
                "SMEMBERS s",
                "HGETALL h",
                "HKEYS h",
                "ECHO two",
                "XRANGE x - +",
                "XRANGE x 11 (21-0",
                "ECHO three",
                "ZRANGE z 0 -1",
                "ZRANGE z 10000 (1 BYSCORE REV WITHSCORES",
                "ECHO four",
                "XREVRANGE x + -",
                "XREVRANGE x 10000 - COUNT 5000",
                "XRANGE x 11 + COUNT 5000",
            ];
            let requests = words.map(|line| request(&line.split(' ').collect::<Vec<_>>()));
            let replies = wire.pipeline(&requests);
            let echoes = [&replies[0], &replies[4], &replies[7], &replies[10]].map(Value::text);
            assert_eq!(echoes, ["one", "two", "three", "four"]);
            let members: BTreeSet<String> = replies[1].items().iter().map(Value::text).collect();
            assert_eq!(
                (replies[1].items().len(), members.len()),
                (ELEMENTS, ELEMENTS)
            );
            assert_eq!(
                (replies[2].items().len(), replies[3].items().len()),
                (2 * ELEMENTS, ELEMENTS)
            );
            let pair = |pair: &[Value]| pair[0].text() == format!("field {}", pair[1].text());
            assert!(replies[2].items().chunks(2).all(pair));
            assert_eq!(replies[6].items().len(), 10);
            let ids = |reply: &Value| {
                reply
                    .items()
                    .iter()
                    .map(|entry| entry.items()[0].text())
                    .collect::<Vec<_>>()
            };
            assert_eq!(
                ids(&replies[5]),
                (1..=ELEMENTS).map(|n| format!("{n}-0")).collect::<Vec<_>>()
            );
            assert_eq!(
                ids(&replies[11]),
                (1..=ELEMENTS)
                    .rev()
                    .map(|n| format!("{n}-0"))
                    .collect::<Vec<_>>()
            );
            assert_eq!(
                ids(&replies[12]),
                (5_001..=10_000)
                    .rev()
                    .map(|n| format!("{n}-0"))
                    .collect::<Vec<_>>()
            );
            assert_eq!(
                ids(&replies[13]),
                (11..=5_010).map(|n| format!("{n}-0")).collect::<Vec<_>>()
            );
            let ranked: Vec<String> = replies[8].items().iter().map(Value::text).collect();
            assert_eq!(
                ranked,
                (0..ELEMENTS)
                    .map(|n| format!("member {n}"))
                    .collect::<Vec<_>>()
            );
            let nested = |pair: &Value| pair.items().iter().map(Value::text).collect::<Vec<_>>();
            let scored = replies[9].items();
            let scored: Vec<Vec<String>> = match *protocol {
                "2" => scored
                    .chunks(2)
                    .map(|pair| pair.iter().map(Value::text).collect())
                    .collect(),
                _ => scored.iter().map(nested).collect(),
            };
            let wanted = (2..=10_000)
                .rev()
                .map(|n| vec![format!("member {n}"), n.to_string()]);
            assert_eq!(scored, wanted.collect::<Vec<_>>());
        }
    }
}

/// Of streams that lie in one slot, and in several; beside such as are short or have nothing.
#[test]
fn streams_of_any_length_are_read_together_through_every_node() {
    let cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    for (key, entries) in [
        ("a", ELEMENTS),
        ("b", ELEMENTS),
        ("c", 2),
        ("{a}", ELEMENTS),
        ("{a}short", 3),
    ] {
        let requests: Vec<Vec<u8>> = (1..=entries)
            .map(|n| request(&["XADD", key, &format!("{n}-0"), "f", &format!("{key} {n}")]))
            .collect();
        assert!(!wire.pipeline(&requests).iter().any(Value::is_error));
    }
    for node in &cluster.nodes {
        for protocol in ["2", "3"] {
            let mut wire = node.wire();
            wire.call(&["HELLO", protocol]);
            let lines = [
                "ECHO one",
                "XREAD STREAMS a 0",
                "XREAD STREAMS a c none b 0 1-0 0 10999-0",
                "XREAD STREAMS {a}short {a} 0 1000-0",
                "ECHO two",
            ];
            let replies =
                wire.pipeline(&lines.map(|line| request(&line.split(' ').collect::<Vec<_>>())));
            assert_eq!([&replies[0], &replies[4]].map(Value::text), ["one", "two"]);
            let read = |reply: &Value| -> Vec<(String, usize, String)> {
                let named = |name: &Value, entries: &Value| {
                    let last = entries
                        .items()
                        .last()
                        .map(|entry| entry.items()[1].items()[1].text());
                    (name.text(), entries.items().len(), last.unwrap_or_default())
                };
                match protocol {
                    "2" => reply
                        .items()
                        .iter()
                        .map(|pair| named(&pair.items()[0], &pair.items()[1]))
                        .collect(),
                    _ => reply
                        .items()
                        .chunks(2)
                        .map(|pair| named(&pair[0], &pair[1]))
                        .collect(),
                }
            };
            let stream =
                |name: &str, count, last: usize| (name.to_owned(), count, format!("{name} {last}"));
            assert_eq!(read(&replies[1]), [stream("a", ELEMENTS, ELEMENTS)]);
            let several = [
                stream("a", ELEMENTS, ELEMENTS),
                stream("c", 1, 2),
                stream("b", 1, ELEMENTS),
            ];
            assert_eq!(read(&replies[2]), several);
            let of_one_slot = [
                stream("{a}short", 3, 3),
                stream("{a}", ELEMENTS - 1_000, ELEMENTS),
            ];
            assert_eq!(read(&replies[3]), of_one_slot);
        }
    }
}

/// Through every node, while others add and remove what was not there throughout.
#[test]
fn scans_of_large_collections_are_complete_while_they_change() {
    let cluster = Cluster::of(3, &[]);
    fill(&mut cluster.nodes[0].wire());
    let stop = AtomicBool::new(false);
    scope(|threads| {
        threads.spawn(|| {
            let mut wire = cluster.nodes[1].wire();
            let mut number = 0;
            while !stop.load(Ordering::Relaxed) {
                number += 1;
                let (new, old) = (format!("new {number}"), format!("new {}", number / 2));
                let changes = [
                    ["SADD", "s", &new].to_vec(),
                    ["SREM", "s", &old].to_vec(),
                    ["HSET", "h", &new, "0"].to_vec(),
                ];
                let requests: Vec<Vec<u8>> = changes.iter().map(|words| request(words)).collect();
                assert!(!wire.pipeline(&requests).iter().any(Value::is_error));
            }
        });
        for node in &cluster.nodes {
            for (command, key, each, name) in
                [("SSCAN", "s", 1, "member"), ("HSCAN", "h", 2, "field")]
            {
                let found = scanned(&mut node.wire(), command, key, each);
                let missing = (0..ELEMENTS)
                    .map(|n| format!("{name} {n}"))
                    .find(|member| !found.contains(member));
                assert_eq!(missing, None, "{command} through {}", node.name);
            }
        }
        stop.store(true, Ordering::Relaxed);
    });
}

fn scanned(wire: &mut Wire, command: &str, key: &str, each: usize) -> BTreeSet<String> {
    let mut cursor = "0".to_owned();
    let mut found = BTreeSet::new();
    loop {
        let reply = wire.call(&[command, key, &cursor, "COUNT", "500"]);
        found.extend(
            reply.items()[1]
                .items()
                .iter()
                .step_by(each)
                .map(Value::text),
        );
        cursor = reply.items()[0].text();
        if cursor == "0" {
            return found;
        }
    }
}

/// A reply of which the rest is at another node that dies: the client does not take half of it for all, and does not wait.
#[test]
fn a_reply_whose_rest_is_lost_ends_the_connection() {
    const MEMBERS: usize = 10_000;
    let mut cluster = Cluster::of(3, &[]);
    let text = "x".repeat(2_000);
    let mut wire = cluster.nodes[0].wire();
    for some in (0..MEMBERS).collect::<Vec<_>>().chunks(500) {
        let members = some.iter().map(|n| format!("{n} {text}"));
        wire.call(
            &["SADD".to_owned(), "s".to_owned()]
                .into_iter()
                .chain(members)
                .collect::<Vec<_>>(),
        );
    }
    let holder = coordinator(&wire.say("DYNAMO.WHERE s")).unwrap();
    let holder = cluster
        .nodes
        .iter()
        .position(|node| node.name == holder)
        .unwrap();
    let port = cluster.nodes[(holder + 1) % 3].port;
    assert_eq!(Wire::to(port).say("SMEMBERS s").items().len(), MEMBERS);
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(&request(&["SMEMBERS", "s"])).unwrap();
    let mut first = [0; 8];
    let mut rest = Vec::new();
    stream.read_exact(&mut first).unwrap();
    assert_eq!(&first, b"*10000\r\n");
    cluster.nodes[holder].kill();
    // An end or a reset, but no silence.
    let ended = stream.read_to_end(&mut rest);
    assert!(ended.is_ok() || ended.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset));
    assert!(
        rest.len() < MEMBERS * text.len(),
        "{} bytes came",
        rest.len()
    );
}

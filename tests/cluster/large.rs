//! Large collections, values and commands are transferred in chunks, but must be read, stored and deleted atomically.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use super::bucket::succeeds;
use super::place::coordinator;
use super::process::{Cluster, Node, TIMEOUT, eventually, holdings};
use super::wire::{Value, Wire, request};

const ELEMENTS: usize = 11_000;
const KB: usize = 1 << 10;
const MB: usize = 1 << 20;
/// Size thresholds at which strings are stored or sent differently: sector, inline edit, inline write, page, transfer chunk and
/// blob file.
const BORDERS: [usize; 6] = [512, 4 * KB, 16 * KB, 32 * KB, MB, 4 * MB];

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
fn intersection_cardinality_across_partitions_stops_at_its_limit() {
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
        // Expected forwards: the type and size of each key, one page of the first, and one lookup in the second.
        assert!(forwards() - before <= 6, "{}", forwards() - before);
    }
}

#[test]
fn large_collection_replies_are_complete_and_ordered_through_every_node() {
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

/// Covers streams in one slot and in several, mixed with short and missing streams.
#[test]
fn xread_returns_long_and_short_streams_together_through_every_node() {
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

/// Scans through every node while another client adds and removes extra members.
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

/// If the node that streams a reply dies, the client must neither hang nor accept the truncated reply.
#[test]
fn the_connection_closes_if_the_coordinator_dies_while_streaming_a_reply() {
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
    // Expect EOF or a connection reset, not a timeout.
    let ended = stream.read_to_end(&mut rest);
    assert!(ended.is_ok() || ended.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset));
    assert!(
        rest.len() < MEMBERS * text.len(),
        "{} bytes came",
        rest.len()
    );
}

/// A seeded pseudo-random number generator.
struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (self.0 >> 33) as usize % limit
    }

    fn near_a_border(&mut self) -> usize {
        BORDERS[self.below(BORDERS.len())] + self.below(5) - 2
    }

    /// Returns test data in which adjacent bytes differ and the period is prime, so that misplaced bytes are detected.
    fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut period = vec![self.below(256) as u8];
        for at in 1..length.min(65_521) {
            period.push(period[at - 1].wrapping_add(1 + self.below(255) as u8));
        }
        period.repeat(length / period.len() + 1)[..length].to_vec()
    }
}

/// Splits `line` into arguments, and appends `last` unless it is empty.
fn words_of(line: &str, last: &[u8]) -> Vec<Vec<u8>> {
    let words = line.split(' ').map(str::as_bytes).chain([last]);
    words
        .filter(|word| !word.is_empty())
        .map(Vec::from)
        .collect()
}

/// Runs a command that must succeed. Unlike [`Wire::call`], does not print the large argument on failure.
fn must(wire: &mut Wire, line: &str, last: &[u8]) -> Value {
    let reply = wire.try_call(&words_of(line, last)).expect(line);
    assert!(!reply.is_error(), "{line}: {reply:?}");
    reply
}

/// Asserts that two replies are equal, printing only the position of the first difference.
#[track_caller]
fn assert_same(got: &Value, wanted: &Value, what: &str) {
    match (got, wanted) {
        _ if got == wanted => {}
        (Value::Text(got), Value::Text(wanted)) => {
            let at = got.iter().zip(wanted).position(|(a, b)| a != b);
            let lengths = (got.len(), wanted.len());
            panic!("{what}: lengths {lengths:?}, first difference at {at:?}");
        }
        (Value::Many(got), Value::Many(wanted)) => {
            assert_eq!(got.len(), wanted.len(), "{what}");
            for (at, (got, wanted)) in got.iter().zip(wanted).enumerate() {
                assert_same(got, wanted, &format!("{what}, item {at}"));
            }
        }
        _ => panic!("{what}: {:.200}", format!("{got:?}")),
    }
}

/// Asserts that `line` returns `wanted`, or nil if `wanted` is empty.
#[track_caller]
fn assert_reads(wire: &mut Wire, line: &str, wanted: &[u8]) {
    let wanted = (!wanted.is_empty()).then(|| Value::Text(wanted.to_vec()));
    assert_same(&wire.say(line), &wanted.unwrap_or(Value::Nil), line);
}

fn kill_and_restart_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_until_whole();
}

/// Returns `length` bytes at offset `at`, extending the string with zeros if necessary.
fn room(string: &mut Vec<u8>, at: usize, length: usize) -> &mut [u8] {
    string.extend(vec![0; (at + length).saturating_sub(string.len())]);
    &mut string[at..at + length]
}

/// Generates a random command and applies it to the model, where an empty string is a missing key. Returns its arguments and
/// expected reply.
fn make_up(dice: &mut Dice, keys: [&str; 2], model: [&mut Vec<u8>; 2]) -> (Vec<Vec<u8>>, Value) {
    let ([key, to], [string, other]) = (keys, model);
    let length = string.len();
    let at = [dice.near_a_border(), dice.below(length + 1), length][dice.below(3)];
    let count = [1, 100, 100, dice.near_a_border()][dice.below(4)];
    let (bit, mask, end) = (8 * at + at % 8, 0x80 >> (at % 8), at + count - 1);
    let part = string[at.min(length)..length.min(end + 1)].to_vec();
    let was_set = Value::Int(part.first().is_some_and(|byte| byte & mask != 0).into());
    let int = |number: usize| Value::Int(number as i64);
    let mut data = Vec::new();
    let (line, reply) = match dice.below(17) {
        0 | 1 => {
            data = dice.bytes(count);
            string.extend(&data);
            (format!("APPEND {key}"), int(string.len()))
        }
        2 | 3 => {
            data = dice.bytes(count);
            room(string, at, count).copy_from_slice(&data);
            (format!("SETRANGE {key} {at}"), int(string.len()))
        }
        4 => {
            room(string, at, 1)[0] ^= mask;
            let new = 1 - was_set.int();
            (format!("SETBIT {key} {bit} {new}"), was_set)
        }
        5 => {
            let field = room(string, at, 4);
            let new = u32::from_be_bytes(field.try_into().unwrap()).wrapping_add(999_999_999);
            field.copy_from_slice(&new.to_be_bytes());
            let line = format!("BITFIELD {key} INCRBY u32 {} 999999999", 8 * at);
            (line, Value::Many(vec![Value::Int(new.into())]))
        }
        6 => (format!("GETRANGE {key} {at} {end}"), Value::Text(part)),
        7 => (format!("GETBIT {key} {bit}"), was_set),
        8 => {
            let ones = part.iter().map(|byte| byte.count_ones() as usize).sum();
            (format!("BITCOUNT {key} {at} {end}"), int(ones))
        }
        9 => {
            let first = part.iter().position(|byte| *byte != 0);
            let first = first.map(|n| int(8 * (at + n) + part[n].leading_zeros() as usize));
            let line = format!("BITPOS {key} 1 {at} {end}");
            (line, first.unwrap_or(Value::Int(-1)))
        }
        10 => (format!("STRLEN {key}"), int(length)),
        11 => (format!("EXPIRE {key} 100000"), int(length.min(1))),
        12 => {
            let both = room(other, 0, length).iter_mut().zip(string.iter());
            both.for_each(|(byte, with)| *byte ^= with);
            (format!("BITOP XOR {to} {key} {to}"), int(other.len()))
        }
        13 if length > 0 => {
            *other = std::mem::take(string);
            (format!("RENAME {key} {to}"), "OK".into())
        }
        14 if length > 0 => {
            other.clone_from(string);
            (format!("COPY {key} {to} REPLACE"), int(1))
        }
        _ => {
            let length = dice.near_a_border();
            data = dice.bytes(length);
            string.clone_from(&data);
            (format!("SET {key}"), "OK".into())
        }
    };
    (words_of(&line, &data), reply)
}

#[test]
fn string_edits_at_all_sizes_match_a_model_and_survive_killing_all_nodes() {
    const SCRIPT: &str = "local replies, at = {}, 1 while ARGV[at] do local last = at + ARGV[at] \
                          replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, last)) at = last + 1 end return replies";
    // Two keys share a slot and one does not, to cover both single-slot and cross-slot execution.
    const KEYS: [&str; 3] = ["{s}a", "{s}b", "c"];
    let mut cluster = Cluster::of(3, &[]);
    let mut wires: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    let (mut dice, mut model) = (Dice(21), [const { Vec::new() }; 3]);
    for round in 0..60 {
        let pair = [[0, 1], [1, 0], [0, 2], [2, 1]][dice.below(4)];
        let (keys, wire) = (pair.map(|at| KEYS[at]), &mut wires[dice.below(3)]);
        let next = |_| make_up(&mut dice, keys, model.get_disjoint_mut(pair).unwrap());
        let (commands, wanted): (Vec<_>, Vec<_>) = (0..4).map(next).unzip();
        let requests: Vec<_> = commands.iter().map(|words| request(words)).collect();
        let got = if round % 4 == 0 {
            let mut words = words_of("EVAL", SCRIPT.as_bytes());
            words.extend(words_of(&format!("2 {}", keys.join(" ")), b""));
            for command in commands {
                words.push(command.len().to_string().into_bytes());
                words.extend(command);
            }
            wire.try_call(&words).unwrap()
        } else if round % 4 == 1 {
            wire.say("MULTI");
            wire.pipeline(&requests);
            wire.say("EXEC")
        } else {
            let each = commands.iter().map(|words| wire.try_call(words).unwrap());
            Value::Many(each.collect())
        };
        assert_same(&got, &Value::Many(wanted), &format!("round {round}"));
        let at = pair[round / 4 % 2];
        assert_reads(
            &mut wires[round % 3],
            &format!("GET {}", KEYS[at]),
            &model[at],
        );
    }
    kill_and_restart_all(&mut cluster);
    for node in &cluster.nodes {
        for (key, string) in KEYS.iter().zip(&model) {
            assert_reads(&mut node.wire(), &format!("GET {key}"), string);
        }
    }
}

/// The restarted node has an old version of one string and lacks the other, so it cannot apply incremental edits to either.
#[test]
fn a_node_that_missed_large_writes_catches_up_while_edits_go_on() {
    let (mut cluster, mut dice) = (Cluster::of(3, &[]), Dice(1));
    let mut wire = cluster.nodes[0].wire();
    let mut model = [("old", dice.bytes(2 * MB)), ("new", dice.bytes(6 * MB))];
    must(&mut wire, "DYNAMO.WITH W 3 SET old", &model[0].1);
    cluster.nodes[2].terminate();
    must(&mut wire, "SET new", &model[1].1);
    let mut edit = || {
        for (key, string) in &mut model {
            let (at, data) = (dice.below(string.len()), dice.bytes(700));
            room(string, at, data.len()).copy_from_slice(&data);
            must(&mut wire, &format!("SETRANGE {key} {at}"), &data);
        }
    };
    (0..20).for_each(|_| edit());
    let third = cluster.nodes[2].serve();
    eventually("it has caught up", || {
        edit();
        third.figure("redynamo_ready") == 1
    });
    (0..20).for_each(|_| edit());
    for (key, _) in &model {
        eventually("all owners hold the same", || {
            let held = holdings(&wire.call(&["DYNAMO.WHERE", key]));
            held.iter().all(|dots| dots.is_some() && *dots == held[0])
        });
    }
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    let mut wire = cluster.nodes[2].wire();
    for (key, string) in &model {
        let line = format!("DYNAMO.WITH R 1 GET {key}");
        eventually("it answers alone", || !wire.say(&line).is_error());
        assert_reads(&mut wire, &line, string);
    }
}

#[test]
fn a_blob_file_is_removed_on_delete_overwrite_expiry_and_flush() {
    let (cluster, value) = (Cluster::of(3, &[]), Dice(2).bytes(5 * MB));
    let mut wire = cluster.nodes[0].wire();
    let files = |node: &Node| fs::read_dir(node.dir.join("blobs")).map_or(0, Iterator::count);
    for end in ["DEL k", "SET k short", "PEXPIRE k 1", "FLUSHALL"] {
        must(&mut wire, "DYNAMO.WITH W 3 SET k", &value);
        assert!(cluster.nodes.iter().all(|node| files(node) > 0), "{end}");
        must(&mut wire, end, b"");
        for node in &cluster.nodes {
            eventually(&format!("no file after {end}"), || files(node) == 0);
        }
    }
}

#[test]
fn large_fields_elements_and_entries_are_read_back_and_restored_from_their_dumps() {
    let (cluster, mut dice) = (Cluster::of(3, &[]), Dice(3));
    let mut wires: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    let (mut list, mut stream, mut writes) = (Vec::new(), Vec::new(), Vec::new());
    // Add enough short elements that full reads are streamed.
    let lengths = [16 * KB + 1, MB + 1, 4 * MB + 1].into_iter();
    for (n, length) in lengths.chain([9; 4_100]).enumerate() {
        let (value, id) = (dice.bytes(length), format!("{}-1", n + 1));
        let lines = [
            &format!("HSET h {n:04}"),
            "RPUSH l",
            &format!("XADD x {id} f"),
        ];
        writes.push(lines.map(|line| request(&words_of(line, &value))));
        let fields = Value::Many(vec!["f".into(), Value::Text(value.clone())]);
        stream.push(Value::Many(vec![id.as_str().into(), fields]));
        list.push(Value::Text(value));
    }
    for (at, wire) in wires.iter_mut().enumerate() {
        let requests: Vec<_> = writes.iter().map(|each| each[at].clone()).collect();
        assert!(!wire.pipeline(&requests).iter().any(Value::is_error));
    }
    let (list, stream) = (Value::Many(list), Value::Many(stream));
    for (n, wire) in wires.iter_mut().enumerate() {
        for line in [format!("HGET h {n:04}"), format!("LINDEX l {n}")] {
            assert_same(&wire.say(&line), &list.items()[n], &line);
        }
        let key = ["h", "l", "x"][n];
        let Value::Text(dump) = must(wire, "DUMP", key.as_bytes()) else {
            panic!("no dump of {key}");
        };
        must(wire, &format!("RESTORE {key}2 0"), &dump);
    }
    for (wire, [h, l, x]) in wires.iter_mut().zip([["h", "l", "x"], ["h2", "l2", "x2"]]) {
        assert_same(&wire.call(&["LRANGE", l, "0", "-1"]), &list, l);
        assert_same(&wire.call(&["XRANGE", x, "-", "+"]), &stream, x);
        let all = wire.call(&["HGETALL", h]);
        let mut pairs: Vec<&[Value]> = all.items().chunks(2).collect();
        pairs.sort_by_key(|pair| pair[0].text());
        let values = pairs.iter().map(|pair| pair[1].clone()).collect();
        assert_same(&Value::Many(values), &list, h);
        assert_same(&wire.call(&["LPOP", l]), &list.items()[0], l);
    }
}

#[test]
fn commands_with_many_elements_are_atomic_and_do_not_fail_other_clients() {
    const MANY: i64 = 30_000;
    const SCRIPT: &str = "for n = 1, 20000 do redis.call('HINCRBY', KEYS[1], n, n) end";
    let mut cluster = Cluster::of(3, &[]);
    let ports = cluster.ports();
    let dial = |at: usize| Wire::dial(([127, 0, 0, 1], ports[at % 3]).into(), 5 * TIMEOUT).unwrap();
    scope(|threads| {
        let writer = threads.spawn(|| {
            let heads = ["RPUSH l", "SADD s", "HSET h", "ZADD z", "MSET"];
            for (at, head) in heads.into_iter().enumerate() {
                let mut words = words_of(head, b"");
                let each = |n: i64| vec![n.to_string().into_bytes(); if at < 2 { 1 } else { 2 }];
                words.extend((0..MANY).flat_map(each));
                let reply = dial(at).try_call(&words).expect(head);
                assert!(!reply.is_error(), "{head}: {reply:?}");
            }
            assert_eq!(dial(2).call(&["EVAL", SCRIPT, "1", "sums"]), Value::Nil);
        });
        let mut wires = [0, 1, 2].map(dial);
        for n in (0..).take_while(|_| !writer.is_finished()) {
            let wire = &mut wires[n % 3];
            must(wire, &format!("INCR small:{}", n % 50), b"");
            let length = wire.say("LLEN l").int();
            assert!(length == 0 || length == MANY, "{length}");
            let last = wire.say("LINDEX l -1");
            assert!([Value::Nil, "29999".into()].contains(&last), "{last:?}");
            sleep(Duration::from_millis(20));
        }
    });
    kill_and_restart_all(&mut cluster);
    let mut wire = dial(1);
    let numbers: Vec<String> = (0..MANY).map(|n| n.to_string()).collect();
    let all = Value::Many(numbers.iter().map(|n| n.as_str().into()).collect());
    let mget = format!("MGET {}", numbers.join(" "));
    for line in ["LRANGE l 0 -1", "ZRANGE z 0 -1", &mget] {
        assert_same(
            &wire.try_call(&words_of(line, b"")).unwrap(),
            &all,
            &line[..6],
        );
    }
    for (line, wanted) in [
        ("SMEMBERS s", 0..MANY),
        ("HVALS h", 0..MANY),
        ("HVALS sums", 1..20_001),
    ] {
        let reply = wire.say(line);
        let got = reply.items().iter().map(|n| n.text().parse().unwrap());
        assert!(
            got.collect::<BTreeSet<i64>>().into_iter().eq(wanted),
            "{line}"
        );
    }
}

#[test]
fn an_oversized_request_is_refused_early_and_the_connection_stays_usable() {
    const OOM: &str = "OOM command not allowed when used memory > 'maxmemory'.";
    let cluster = Cluster::of(1, &["--max-in-flight", "8mb"]);
    let (mut wire, mut other) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
    let value = Dice(4).bytes(20 * MB);
    // The node must also skip the argument after the oversized value.
    let set = request(&[&b"SET"[..], b"k", &value, b"NX"]);
    wire.send(&set[..12 * MB]).unwrap();
    assert_eq!(wire.read().unwrap().error(), OOM);
    must(&mut other, "SET fits", &value[..2 * MB]);
    wire.send(&set[12 * MB..]).unwrap();
    assert_reads(&mut wire, "GET fits", &value[..2 * MB]);
    wire.say("MULTI");
    wire.say("SET queued 1");
    assert_eq!(wire.pipeline(&[set])[0].error(), OOM);
    assert!(wire.say("EXEC").error().starts_with("EXECABORT"));
    assert_eq!(wire.say("EXISTS k queued"), Value::Int(0));
    must(&mut other, "CONFIG SET max-in-flight 100mb", b"");
    must(&mut wire, "SET k", &value);
    assert_reads(&mut other, "GET k", &value);
}

#[test]
fn large_values_survive_a_default_restore_and_a_restore_as_new_writes() {
    let (old, new) = (Cluster::of(1, &[]), Cluster::of(3, &[]));
    let (old, new) = (&old.nodes[0], &new.nodes[0]);
    let (mut wire, value) = (old.wire(), Dice(5).bytes(5 * MB));
    must(&mut wire, "SET pages", &value[..100 * KB]);
    must(&mut wire, "SET edited", &value[..4 * MB]);
    must(&mut wire, "APPEND edited", &value[4 * MB..]);
    must(&mut wire, "HSET h f", &value[1..]);
    succeeds(old, "backup b");
    fs::create_dir_all(new.dir.join("backups")).unwrap();
    fs::rename(old.dir.join("backups/b"), new.dir.join("backups/b")).unwrap();
    let mut wire = new.wire();
    for line in ["restore b", "restore b anew"] {
        succeeds(new, line);
        assert_reads(&mut wire, "GET pages", &value[..100 * KB]);
        assert_reads(&mut wire, "GET edited", &value);
        assert_reads(&mut wire, "HGET h f", &value[1..]);
        must(&mut wire, "FLUSHALL", b"");
    }
}

#[test]
fn a_slowly_read_get_reply_is_unaffected_by_later_edits_and_deletion_of_the_key() {
    // The value exceeds the socket buffers.
    let (cluster, value) = (Cluster::of(3, &[]), Dice(6).bytes(20 * MB));
    let mut wire = cluster.nodes[0].wire();
    must(&mut wire, "SET k", &value);
    let mut readers: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    for reader in &mut readers {
        reader.send(&request(&["GET", "k"])).unwrap();
        // Wait for the first reply byte, which fixes the version that is read.
        reader.writer().peek(&mut [0]).unwrap();
    }
    must(&mut wire, &format!("SETRANGE k {}", 19 * MB), b"edited");
    must(&mut wire, "DEL k", b"");
    // Allow time for the blob file to be deleted, which the readers must prevent.
    sleep(Duration::from_secs(5));
    let wanted = Value::Text(value);
    for (reader, node) in readers.iter_mut().zip(&cluster.nodes) {
        assert_same(&reader.read().unwrap(), &wanted, &node.name);
        assert_eq!(reader.say("GET k"), Value::Nil);
    }
}

#[test]
fn setbit_on_a_large_string_causes_little_disk_and_network_traffic() {
    let (cluster, mut dice) = (Cluster::of(3, &[]), Dice(7));
    let mut wire = cluster.nodes[0].wire();
    must(&mut wire, "DYNAMO.WITH W 3 SET k", &dice.bytes(20 * MB));
    // Use `wchar` from `/proc`, because `write_bytes` does not count writes to tmpfs.
    let written = |node: &Node| -> u64 {
        let io = fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
        let count = io.lines().find_map(|line| line.strip_prefix("wchar: "));
        count.unwrap().parse().unwrap()
    };
    let sent = |node: &Node| node.figure("redynamo_peer_output_bytes_total");
    let sum = |of: fn(&Node) -> u64| cluster.nodes.iter().map(of).sum::<u64>();
    let before = (sum(written), sum(sent));
    for _ in 0..200 {
        let line = format!("DYNAMO.WITH W 3 SETBIT k {} 1", dice.below(160 * MB));
        must(&mut wire, &line, b"");
    }
    let each = [sum(written) - before.0, sum(sent) - before.1].map(|all| all / 200);
    // Each `SETBIT` costs less than one 32 KiB page, summed over all nodes.
    assert!(each.iter().all(|bytes| *bytes < 32 * 1024), "{each:?}");
}

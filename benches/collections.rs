//! Measures operations on collections of ten to ten million elements, the deletion of the largest, and a full read of a large set
//! through its coordinator and through another node.
//!
//! ```text
//! cargo build --release
//! cargo bench --bench collections -- [--most 10000000] [--only SADD,ZADD] [--read 1000000]
//! ```
//!
//! Uses one node on loopback, one connection and pipelines of 16 requests, and reports the median round in microseconds per
//! request. Writes are spread over many small collections, so that these stay small. On a shared machine, use the last column:
//! the cost ratio of the largest to the smallest collection, measured in alternating rounds. `REDYNAMO=path` selects another
//! binary.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use support::launch::Scratch;
use support::place::coordinator;
use support::ports::free_base;
use support::program::binary;
use support::wire::{Value, Wire, request};

/// Pipelined requests per round.
const ROUND: usize = 16;
/// Rounds per measurement.
const ROUNDS: usize = 200;
/// While filling a collection: elements per request, and requests per pipeline.
const FILL: u64 = 500;
const FILLS: u64 = 20;

/// A collection type, with the requests that fill it and the operations to measure.
struct Kind {
    key: &'static str,
    fill: fn(&str, std::ops::Range<u64>) -> Vec<Vec<u8>>,
    measured: &'static [Measured],
}

/// An operation's name, and a function that builds its request from a key and an element number.
type Measured = (&'static str, fn(&str, u64) -> Vec<u8>);

const KINDS: &[Kind] = &[
    Kind {
        key: "set",
        fill: |key, range| vec![many("SADD", key, range, |n| vec![member(n)])],
        measured: &[
            ("SADD", |key, n| request(&["SADD", key, &member(n)])),
            ("SISMEMBER", |key, n| {
                request(&["SISMEMBER", key, &member(n)])
            }),
        ],
    },
    Kind {
        key: "hash",
        fill: |key, range| vec![many("HSET", key, range, |n| vec![member(n), n.to_string()])],
        measured: &[
            ("HSET", |key, n| {
                request(&["HSET", key, &member(n), "value"])
            }),
            ("HGET", |key, n| request(&["HGET", key, &member(n)])),
        ],
    },
    Kind {
        key: "zset",
        fill: |key, range| {
            vec![many("ZADD", key, range, |n| {
                vec![scattered(n).to_string(), member(n)]
            })]
        },
        measured: &[
            ("ZADD", |key, n| {
                request(&["ZADD", key, &scattered(n).to_string(), &member(n)])
            }),
            ("ZSCORE", |key, n| request(&["ZSCORE", key, &member(n)])),
            ("ZRANK", |key, n| request(&["ZRANK", key, &member(n)])),
            // Reads ten elements at a pseudo-random rank.
            ("ZRANGE", |key, n| {
                request(&[
                    "ZRANGE",
                    key,
                    &(n / 2).to_string(),
                    &(n / 2 + 9).to_string(),
                ])
            }),
        ],
    },
    Kind {
        key: "list",
        fill: |key, range| vec![many("RPUSH", key, range, |n| vec![member(n)])],
        measured: &[
            ("RPUSH", |key, n| request(&["RPUSH", key, &member(n)])),
            ("LPUSH", |key, n| request(&["LPUSH", key, &member(n)])),
            ("LPOP", |key, _| request(&["LPOP", key])),
            // Reads the element at a pseudo-random index.
            ("LINDEX", |key, n| {
                request(&["LINDEX", key, &(n / 2).to_string()])
            }),
        ],
    },
    Kind {
        key: "stream",
        fill: |key, range| {
            range
                .map(|n| request(&["XADD", key, "*", "field", &member(n)]))
                .collect()
        },
        measured: &[("XADD", |key, n| {
            request(&["XADD", key, "*", "field", &member(n)])
        })],
    },
];

fn member(n: u64) -> String {
    format!("member:{n}")
}

/// Hashes `n` to a number below 2^32.
fn scattered(n: u64) -> u64 {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
}

fn many(
    name: &str,
    key: &str,
    range: std::ops::Range<u64>,
    element: fn(u64) -> Vec<String>,
) -> Vec<u8> {
    let words: Vec<String> = [name.to_owned(), key.to_owned()]
        .into_iter()
        .chain(range.flat_map(element))
        .collect();
    request(&words)
}

fn start_node(peer_port: u16, words: &[&str]) -> Scratch {
    let mut command = Command::new(binary());
    command.args(["--peer-port", &peer_port.to_string()]);
    command.args(["--admin-port", "off", "--loglevel", "warning"]);
    Scratch::serve(command.args(words), |port| Wire::open(port).is_ok())
}

/// Returns the peak resident memory of a node, in MiB.
fn peak(node: &Scratch) -> u64 {
    node.process.memory("VmHWM").unwrap_or(0) >> 20
}

struct Options {
    most: u64,
    read: u64,
    only: Option<String>,
}

fn options() -> Options {
    let words: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect();
    let mut options = Options {
        most: 10_000_000,
        read: 1_000_000,
        only: None,
    };
    for pair in words.chunks(2) {
        match (pair[0].as_str(), pair.get(1)) {
            ("--most", Some(value)) => options.most = value.parse().unwrap(),
            ("--read", Some(value)) => options.read = value.parse().unwrap(),
            ("--only", Some(value)) => options.only = Some(value.to_uppercase()),
            (other, _) => panic!("{other}: not an option, or without its value"),
        }
    }
    options
}

fn main() {
    let options = options();
    let sizes: Vec<u64> = (1..=10)
        .map(|power| 10u64.pow(power))
        .take_while(|size| *size <= options.most)
        .collect();
    let Some(&largest) = sizes.last() else {
        eprintln!("--most must be at least 10");
        std::process::exit(2);
    };
    let heads: Vec<String> = sizes.iter().map(|size| format!("{size:>10}")).collect();
    println!("{:<10}{}        last / first", "elements", heads.concat());
    let wanted = |name: &str| {
        options
            .only
            .as_ref()
            .is_none_or(|only| only.split(',').any(|word| word == name))
    };
    for kind in KINDS
        .iter()
        .filter(|kind| kind.measured.iter().any(|(name, _)| wanted(name)))
    {
        let node = start_node(free_base(1), &[]);
        let mut wire = Wire::to(node.port);
        if wire.pipeline(&[kind.measured[0].1("probe", 0)])[0].is_error() {
            println!("{:<10} does not exist", kind.measured[0].0);
            continue;
        }
        let mut lines: Vec<(&str, Vec<[f64; 2]>)> = kind
            .measured
            .iter()
            .map(|(name, _)| (*name, Vec::new()))
            .collect();
        let smallest = Sized {
            keys: keys_of(&mut wire, kind, sizes[0]),
            size: sizes[0],
        };
        for size in &sizes {
            let sized = Sized {
                keys: keys_of(&mut wire, kind, *size),
                size: *size,
            };
            for ((_, call), (_, took)) in kind.measured.iter().zip(&mut lines) {
                took.push(measure(&mut wire, [&sized, &smallest], *call));
            }
        }
        for (name, took) in lines.iter().filter(|(name, _)| wanted(name)) {
            let shown: Vec<String> = took.iter().map(|[us, _]| format!("{us:>10.1}")).collect();
            let [last, first] = took[took.len() - 1];
            println!("{name:<10}{} µs {:>9.2}", shown.concat(), last / first);
        }
        if kind.key == "set" {
            delete(&mut wire, &key_names(kind, largest)[0], largest);
            drop((wire, node));
            read_through_both(options.read);
        }
    }
}

/// A group of collections with `size` elements each.
struct Sized {
    keys: Vec<String>,
    size: u64,
}

/// Names enough collections of `size` elements that the measured writes do not enlarge them much.
fn key_names(kind: &Kind, size: u64) -> Vec<String> {
    let count = ((ROUND * ROUNDS * 2) as u64).div_ceil(size);
    (0..count)
        .map(|at| format!("{}:{}", kind.key, if count == 1 { 0 } else { size + at }))
        .collect()
}

/// Creates the collections of `size` elements, and returns their keys.
fn keys_of(wire: &mut Wire, kind: &Kind, size: u64) -> Vec<String> {
    let keys = key_names(kind, size);
    for key in &keys {
        // Large sizes reuse one key, which already holds a tenth of the elements.
        let from = if wire.call(&["EXISTS", key]).int() == 1 {
            size / 10
        } else {
            0
        };
        fill(wire, kind, key, from..size);
    }
    keys
}

fn fill(wire: &mut Wire, kind: &Kind, key: &str, range: std::ops::Range<u64>) {
    let mut from = range.start;
    while from < range.end {
        let until = range.end.min(from + FILL * FILLS);
        let parts = (from..until).step_by(FILL as usize);
        let requests: Vec<Vec<u8>> = parts
            .flat_map(|first| (kind.fill)(key, first..until.min(first + FILL)))
            .collect();
        for replies in requests
            .chunks(FILL as usize)
            .map(|some| wire.pipeline(some))
        {
            assert!(!replies.iter().any(Value::is_error), "{replies:?}");
        }
        from = until;
    }
}

/// Returns the median microseconds per request for two groups of collections, measured alternately.
fn measure(wire: &mut Wire, both: [&Sized; 2], call: fn(&str, u64) -> Vec<u8>) -> [f64; 2] {
    let mut rounds = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for (rounds, sized) in rounds.iter_mut().zip(both) {
            rounds.push(time_round(wire, sized, round, call));
        }
    }
    rounds.map(|mut rounds| {
        rounds.sort();
        rounds[rounds.len() / 2].as_secs_f64() * 1e6 / ROUND as f64
    })
}

fn time_round(
    wire: &mut Wire,
    Sized { keys, size }: &Sized,
    round: usize,
    call: fn(&str, u64) -> Vec<u8>,
) -> Duration {
    let number = |at: usize| (round * ROUND + at) as u64;
    // Half of the requests name an existing element.
    let element = |n: u64| {
        if n.is_multiple_of(2) {
            scattered(n) % size
        } else {
            size + n
        }
    };
    let requests: Vec<Vec<u8>> = (0..ROUND)
        .map(|at| call(&keys[number(at) as usize % keys.len()], element(number(at))))
        .collect();
    let began = Instant::now();
    let replies = wire.pipeline(&requests);
    let took = began.elapsed();
    assert!(!replies.iter().any(Value::is_error), "{replies:?}");
    took
}

fn delete(wire: &mut Wire, key: &str, size: u64) {
    let began = Instant::now();
    assert_eq!(wire.call(&["DEL", key]), Value::Int(1));
    println!(
        "{:<10}{:.2} ms for a set of {size}",
        "DEL",
        began.elapsed().as_secs_f64() * 1e3
    );
    assert_eq!(wire.call(&["SCARD", key]), Value::Int(0));
}

/// Reads a whole set through each of two nodes, of which one coordinates it.
fn read_through_both(size: u64) {
    let peer_port = free_base(1);
    let first = start_node(peer_port, &[]);
    let second = start_node(free_base(1), &["--join", &format!("127.0.0.1:{peer_port}")]);
    let coordinator = || {
        let places = [&first, &second]
            .map(|node| coordinator(&Wire::to(node.port).call(&["DYNAMO.WHERE", "whole"])).ok());
        places[0]
            .clone()
            .filter(|place| Some(place) == places[1].as_ref())
    };
    let mut known = coordinator();
    while known.is_none() {
        std::thread::sleep(Duration::from_millis(100));
        known = coordinator();
    }
    fill(&mut Wire::to(first.port), &KINDS[0], "whole", 0..size);
    let nodes = [&first, &second];
    for node in nodes {
        let before = nodes.map(peak);
        let read = read_whole(node, size);
        let grown: Vec<u64> = nodes
            .iter()
            .zip(before)
            .map(|(node, before)| peak(node) - before)
            .collect();
        println!(
            "{:<10}{size} members, {read}; the memory of the two nodes grew by {grown:?} MiB",
            "SMEMBERS"
        );
    }
}

/// Times `SMEMBERS` without parsing the reply.
fn read_whole(node: &Scratch, size: u64) -> String {
    let began = Instant::now();
    let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    stream.write_all(&request(&["SMEMBERS", "whole"])).unwrap();
    let mut buffer = vec![0; 1 << 16];
    let mut bytes = 0;
    let mut first = None;
    let mut lines = 0;
    // The reply has one line for the array header and two per member.
    while lines < 1 + 2 * size {
        let read = stream.read(&mut buffer).unwrap();
        assert!(read > 0, "the connection ended after {lines} lines");
        first = first.or_else(|| Some(began.elapsed()));
        bytes += read;
        lines += buffer[..read].iter().filter(|byte| **byte == b'\n').count() as u64;
    }
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let first = ms(first.unwrap_or_default());
    format!(
        "{} MiB: the first after {first:.0} ms, the last after {:.0}",
        bytes >> 20,
        ms(began.elapsed())
    )
}

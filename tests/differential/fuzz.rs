//! Sends random command sequences, generated from the command tables, to Redis and redynamo, and compares the replies.
//!
//! ```text
//! REDYNAMO_FUZZ=5000000 cargo test --test differential whatever -- --ignored --nocapture
//! ```
//!
//! A failing sequence is shrunk to the fewest commands that reproduce it, and reported with its seed. `REDYNAMO_SEED` sets the
//! first seed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use redynamo::commands::core::spec::Flags;
use redynamo::commands::resolve;
use redynamo::resp::Protocol;

use super::calls::{Caller, makes_consumers};
use super::differences;
use super::random::{agree, stores_ties};
use super::servers::{AS_7_2, Server};
use super::wire::{Connection, Frame};

/// The default number of commands (`REDYNAMO_FUZZ` overrides it), and the length of a sequence.
const CALLS: u64 = 20_000;
const SEQUENCE: usize = 100;
/// The test stops after this many distinct failures.
const ENOUGH: usize = 40;

type Call = Vec<Bytes>;

/// Connections to both servers, with the same protocol version.
struct Pair {
    redis: Connection,
    ours: Connection,
    explains: Explains,
}

/// The index of a command whose replies differ, and both replies.
struct Failure {
    at: usize,
    redis: Bytes,
    ours: Bytes,
}

impl Pair {
    /// Runs a sequence. Returns the number of replies compared, or the first unexplained difference.
    fn play(&mut self, calls: &[Call]) -> Result<u64, Failure> {
        let (expected, answers) = (self.redis.pipeline(calls), self.ours.pipeline(calls));
        for (at, (redis, ours)) in expected.into_iter().zip(answers).enumerate() {
            if agree(&calls[at], Some(&redis), Some(&ours)) {
                if stores_ties(&calls[at]) {
                    return Ok(at as u64 + 1);
                }
                continue;
            }
            if !(self.explains)(&calls[..at], &calls[at], &redis, &ours) {
                return Err(Failure { at, redis, ours });
            }
            // After a write with different replies the servers' data may differ, so stop comparing.
            if resolve(&calls[at]).is_ok_and(|spec| spec.flags.has(Flags::WRITE)) {
                return Ok(at as u64);
            }
        }
        Ok(calls.len() as u64)
    }

    fn empty(&mut self) {
        self.both(vec![Bytes::from_static(b"FLUSHALL")]);
    }

    /// Deletes every key that `calls` may have used, on both servers.
    fn forget(&mut self, calls: &[Call]) {
        let names: BTreeSet<Bytes> = calls.iter().flat_map(|call| &call[1..]).cloned().collect();
        self.both(
            [Bytes::from_static(b"DEL")]
                .into_iter()
                .chain(names)
                .collect(),
        );
    }

    fn both(&mut self, call: Call) {
        let call = [call];
        self.redis.pipeline(&call);
        self.ours.pipeline(&call);
    }

    /// Shrinks `calls` to the fewest that reproduce the failure.
    fn reduce(&mut self, calls: &[Call], failure: Failure) -> (Vec<Call>, Failure) {
        let mut calls = calls[..=failure.at].to_vec();
        let mut failure = failure;
        let mut size = calls.len();
        while size > 0 {
            let mut from = 0;
            while from + 1 < calls.len() {
                let mut fewer = calls.clone();
                fewer.drain(from..(from + size).min(calls.len() - 1));
                if !makes_consumers(&fewer) {
                    from += size;
                    continue;
                }
                self.forget(&calls);
                match self.play(&fewer) {
                    Err(other) if other.at + 1 == fewer.len() && other.kind() == failure.kind() => {
                        (calls, failure) = (fewer, other);
                    }
                    _ => from += size,
                }
            }
            size /= 2;
        }
        (calls, failure)
    }
}

impl Failure {
    /// Returns a signature by which similar failures are grouped.
    fn kind(&self) -> (String, String) {
        let kind = |reply: &[u8]| match reply.first() {
            Some(b'-') => String::from_utf8_lossy(reply).into_owned(),
            _ => format!("{:?}", Frame::parse(reply).shape())
                .chars()
                .take(24)
                .collect(),
        };
        (kind(&self.redis), kind(&self.ours))
    }
}

#[test]
#[ignore = "needs redis-server"]
fn replies_match_redis_whatever_commands_the_fuzzer_generates() {
    let redis = Server::redis();
    let ours = Server::ours_with(AS_7_2);
    let mut asked = redis.connect(Protocol::Resp2);
    let caller = Caller::new(|name| {
        let known = asked
            .call(&["COMMAND", "INFO", name].map(|word| Bytes::copy_from_slice(word.as_bytes())));
        !known.starts_with(b"*1\r\n*-1") && !known.starts_with(b"*1\r\n$-1")
    });
    compare(&redis, &ours, caller, differences::explains);
}

/// Whether two replies to a call, after some earlier calls, differ on purpose.
type Explains = fn(&[Call], &[Bytes], &[u8], &[u8]) -> bool;

/// Sends generated sequences to both servers, and fails on unexplained differences.
pub fn compare(redis: &Server, ours: &Server, mut caller: Caller, explains: Explains) {
    let mut pairs = [Protocol::Resp2, Protocol::Resp3].map(|protocol| Pair {
        redis: redis.connect(protocol),
        ours: ours.connect(protocol),
        explains,
    });
    let mut failures = BTreeMap::new();
    let mut compared = 0;
    let began = Instant::now();
    let wanted = number("REDYNAMO_FUZZ").unwrap_or(CALLS);
    for seed in number("REDYNAMO_SEED").unwrap_or(0).. {
        if compared >= wanted {
            break;
        }
        caller.begin(seed);
        let calls: Vec<Call> = (0..SEQUENCE).map(|_| caller.call()).collect();
        let pair = &mut pairs[(seed / 2 % 2) as usize];
        if seed % 100 == 0 {
            pair.empty();
        }
        match pair.play(&calls) {
            Ok(same) => compared += same,
            Err(failure) => {
                let kind = (calls[failure.at][0].clone(), failure.kind());
                failures.entry(kind).or_insert_with(|| {
                    let text = show(seed, pair.reduce(&calls, failure));
                    eprintln!("{text}");
                    text
                });
            }
        }
        if (seed + 1) % 5_000 == 0 {
            eprintln!(
                "{compared} calls in {:.0?}, {} failures",
                began.elapsed(),
                failures.len()
            );
        }
        assert!(failures.len() < ENOUGH, "{}", text_of(&failures));
    }
    eprintln!("{compared} calls in {:.0?}", began.elapsed());
    assert!(failures.is_empty(), "{}", text_of(&failures));
}

fn text_of<K>(failures: &BTreeMap<K, String>) -> String {
    let all: Vec<&str> = failures.values().map(String::as_str).collect();
    format!(
        "{} kinds of calls are answered otherwise:\n{}",
        all.len(),
        all.join("\n")
    )
}

fn show(seed: u64, (calls, failure): (Vec<Call>, Failure)) -> String {
    let word = |word: &Bytes| format!("\"{}\"", word.escape_ascii());
    let lines = calls.iter().map(|call| {
        format!(
            "    {}\n",
            call.iter().map(word).collect::<Vec<_>>().join(" ")
        )
    });
    let (redis, ours) = (failure.redis.escape_ascii(), failure.ours.escape_ascii());
    format!(
        "seed {seed}:\n{}  Redis: {redis}\n  ours:  {ours}",
        lines.collect::<String>()
    )
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable)
        .ok()
        .and_then(|text| text.parse().ok())
}

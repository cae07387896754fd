//! Sends each script to Redis and to redynamo, and expects identical bytes in RESP2 and RESP3.
//!
//! Redis is compared with a second Redis (which shows that the scripts are deterministic), with an in-memory replica, and with
//! the redynamo server. The tests need redis-server: `cargo test --test differential -- --include-ignored`. [`differences`] lists
//! the intentional differences.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod acl;
mod calls;
mod connections;
mod differences;
mod documented;
mod evaluations;
mod everyday;
mod fuzz;
mod newer;
mod newer_play;
mod random;
mod script;
mod servers;
mod sessions;
mod tables;
mod wire;
mod woken;

use bytes::{Bytes, BytesMut};
use redynamo::commands::transactions::Multi;
use redynamo::resp::{Protocol, Reply, encode};
use support::harness::TestReplica;

use script::{Compared, Line, Script};
use servers::{AS_7_2, Server};
use wire::{Connection, Frame};

/// A target for test scripts: a server connection or an in-memory replica.
trait Speaker {
    /// Returns the encoded reply, or `None` if this target cannot run the command.
    fn ask(&mut self, args: &[Bytes]) -> Option<Bytes>;

    /// Called before each command of a test script.
    fn tick(&mut self) {}
}

impl Speaker for Connection {
    fn ask(&mut self, args: &[Bytes]) -> Option<Bytes> {
        Some(self.call(args))
    }
}

/// Runs commands on an in-memory replica. Commands after MULTI run immediately, and EXEC returns their replies.
struct InMemory {
    replica: TestReplica,
    queued: Option<Vec<Reply>>,
}

impl InMemory {
    fn new(protocol: Protocol) -> InMemory {
        redynamo::base::version::announce_7_2();
        let mut replica = TestReplica::new(1);
        replica.session.protocol = protocol;
        InMemory {
            replica,
            queued: None,
        }
    }
}

impl Speaker for InMemory {
    fn ask(&mut self, args: &[Bytes]) -> Option<Bytes> {
        // Function libraries are cluster state, which a bare replica lacks.
        if [&b"FUNCTION"[..], b"FCALL", b"FCALL_RO"].contains(&args[0].as_ref()) {
            return None;
        }
        let reply = match (&mut self.queued, args[0].as_ref()) {
            (queued @ None, b"MULTI") => {
                *queued = Some(Vec::new());
                self.replica.session.multi = Some(Multi::default());
                Reply::ok()
            }
            (queued @ Some(_), b"EXEC") => {
                self.replica.session.multi = None;
                Reply::Array(queued.take().unwrap_or_default())
            }
            (Some(queued), _) => {
                queued.push(self.replica.call(args));
                Reply::status("QUEUED")
            }
            (None, _) => self.replica.call(args),
        };
        let mut out = BytesMut::new();
        encode(&reply, self.replica.session.protocol, &mut out);
        Some(out.freeze())
    }

    fn tick(&mut self) {
        self.replica.now = servers::wall_clock_ms();
    }
}

#[test]
#[ignore = "needs redis-server"]
fn differential_test_scripts_are_deterministic_on_real_redis() {
    let [one, other] = Server::two_of_redis();
    compare(&one, false, |protocol| Box::new(other.connect(protocol)));
}

#[test]
#[ignore = "needs redis-server"]
fn an_in_memory_replica_matches_redis_on_every_test_script() {
    let redis = Server::redis();
    compare(&redis, true, |protocol| Box::new(InMemory::new(protocol)));
}

#[test]
#[ignore = "needs redis-server"]
fn the_server_matches_redis_on_every_test_script() {
    let redis = Server::redis();
    let ours = Server::ours_with(AS_7_2);
    compare(&redis, true, |protocol| Box::new(ours.connect(protocol)));
}

/// Runs every script in RESP2 and RESP3, and fails with a list of all mismatches.
fn compare(redis: &Server, is_ours: bool, other: impl Fn(Protocol) -> Box<dyn Speaker>) {
    let mut failures = Vec::new();
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        for script in script::all() {
            let wrong = play(
                &script,
                &mut redis.connect(protocol),
                other(protocol).as_mut(),
                is_ours,
            );
            failures.extend(
                wrong
                    .into_iter()
                    .map(|line| format!("{} in {protocol:?}: {line}", script.name)),
            );
        }
    }
    assert!(
        failures.is_empty(),
        "{} lines:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

/// Runs a script on empty databases, and returns a message for each mismatch.
fn play(
    script: &Script,
    redis: &mut Connection,
    other: &mut dyn Speaker,
    is_ours: bool,
) -> Vec<String> {
    for line in ["SELECT 0", "FLUSHALL"] {
        let args = script::words(line);
        redis.ask(&args);
        other.ask(&args);
    }
    script
        .lines
        .iter()
        .filter_map(|line| play_line(line, redis, other, is_ours))
        .collect()
}

/// Runs one script line on both targets, and returns a message if the replies do not match.
fn play_line(
    line: &Line,
    redis: &mut Connection,
    other: &mut dyn Speaker,
    is_ours: bool,
) -> Option<String> {
    let (args, compared) = match line {
        Line::Sleep(duration) => {
            std::thread::sleep(*duration);
            return None;
        }
        Line::Call { args, compared, .. } => (args, *compared),
    };
    other.tick();
    let (expected, answer) = (redis.ask(args)?, other.ask(args)?);
    if let Some(difference) = differences::of(line.text()).filter(|_| is_ours) {
        return difference.check(&expected, &answer);
    }
    let same = match compared {
        // Allow a few seconds of difference: the servers do not run TTL at the same instant.
        Compared::Exactly if args[0].eq_ignore_ascii_case(b"TTL") => {
            wire::near(&expected, &answer, 5)
        }
        Compared::Exactly => expected == answer,
        Compared::InShape => Frame::parse(&expected).shape() == Frame::parse(&answer).shape(),
        Compared::InAnyOrder => Frame::parse(&expected).sorted() == Frame::parse(&answer).sorted(),
    };
    let shown = |bytes: &Bytes| String::from_utf8_lossy(bytes).escape_debug().to_string();
    (!same).then(|| {
        format!(
            "{}\n    Redis: {}\n    other: {}",
            line.text(),
            shown(&expected),
            shown(&answer)
        )
    })
}

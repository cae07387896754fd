//! The single-key linearizability checker rejects small invalid histories, and accepts similar valid ones.

use support::single_keys::CheckResult;

use super::list_append::history::Outcome;
use super::single_keys::check::{Call, check};
use super::single_keys::plan::{OPEN_WRITES, REPLIES};

/// Checks a history of calls in the form `start command = reply`. Each lasts five ticks, so those at 1 and 2 overlap.
fn verdict(history: &str) -> CheckResult {
    let call = |text: &str| {
        let (began, rest) = text.split_once(' ').unwrap();
        let (command, reply) = rest.split_once(" = ").unwrap();
        let began = began.parse().unwrap();
        let reply = match reply {
            "UNKNOWN" => Err(Outcome::Unknown(String::new())),
            "OPEN" => Err(Outcome::Open(String::new())),
            "REFUSED" => Err(Outcome::NotDone(String::new())),
            _ => Ok(reply.into()),
        };
        Call {
            node: 0,
            began,
            ended: began + 5,
            command: command.into(),
            reply,
        }
    };
    check(&Vec::from_iter(history.split("; ").map(call)))
}

/// The history is accepted with `right` in place of its `?`, and refused with `wrong`.
fn assert_only(history: &str, right: &str, wrong: &str) {
    for (filler, expected) in [(right, CheckResult::Ok), (wrong, CheckResult::Illegal)] {
        let history = history.replace('?', filler);
        assert_eq!(verdict(&history), expected, "{history}");
    }
}

#[test]
fn the_checker_requires_a_serial_order_of_concurrent_writes_of_every_type() {
    assert_only("1 SET a NX = ?; 2 SET b NX = OK", "nil", "OK");
    assert_only("1 GETSET a = ?; 2 GETSET b = nil", "b", "nil");
    assert_only("1 APPEND a = 2; 2 APPEND b = 1; 10 GET = ?", "ba", "ab");
    assert_only("1 INCR = ?; 2 INCR = 1", "2", "1");
    assert_only("1 HSETNX a 1 = ?; 2 HSETNX a 2 = 1", "0", "1");
    assert_only("1 SADD a = 1; 10 SREM a = ?; 11 DEL = 1", "0", "1");
    assert_only("1 ZADD 3 a = 1; 2 ZPOPMIN = ?; 3 ZREM a = 1", "[]", "[a 3]");
    assert_only("1 RPUSH a b = 2; 10 LPOP = ?; 11 LPOP = a", "b", "a");
    assert_only("1 XADD 1-* f a = ?; 2 XADD 1-* f b = 1-0", "1-1", "1-0");
}

#[test]
fn the_checker_rejects_stale_reads() {
    assert_only("1 SET a = OK; ? GET = nil", "2", "10");
    assert_only("1 GET = a; 5 SET a = OK; 8 GET = ?", "a", "nil");
    assert_only("1 SADD a = 1; 10 DEL = 1; 20 SMEMBERS = ?", "[]", "[a]");
}

#[test]
fn an_in_doubt_write_may_apply_at_most_once_and_a_refused_write_never() {
    for doubt in ["UNKNOWN", "OPEN"] {
        assert_only("1 INCR = ?; 10 GET = 1", doubt, "REFUSED");
        assert_only("1 INCR = ?; 10 GET = nil", doubt, "1");
        assert_only(&format!("1 INCR = {doubt}; 10 GET = ?"), "1", "2");
        assert_only(&format!("? INCR = {doubt}; 10 GET = 1"), "11", "20");
        assert_only(
            &format!("1 INCR = {doubt}; 10 GET = 1; 20 GET = ?"),
            "1",
            "nil",
        );
    }
}

#[test]
fn the_checker_rejects_an_unknown_outcome_write_that_applies_after_a_later_command() {
    assert_only("1 INCR = ?; 10 GET = nil; 20 GET = 1", "OPEN", "UNKNOWN");
    assert_only("1 INCR = UNKNOWN; ? GET = nil; 20 GET = 1", "5", "10");
    assert_only("1 INCR = UNKNOWN; 10 GET = ?; 20 GET = 1", "REFUSED", "nil");
    assert_only("1 SET a = UNKNOWN; 10 SET b = OK; 20 GET = ?", "b", "a");
}

#[test]
fn the_checker_terminates_with_the_maximum_number_of_in_doubt_writes() {
    let writes = (0..OPEN_WRITES).map(|n| format!("{n} RPUSH v{n} = OPEN"));
    let reads = (0..REPLIES).map(|n| format!("{} LLEN = 0", 20 + 2 * n));
    let history = Vec::from_iter(writes.chain(reads)).join("; ");
    assert_only(
        &format!("{history}; 900 LRANGE 0 -1 = ?"),
        "[v1 v0]",
        "[v1 v1]",
    );
}

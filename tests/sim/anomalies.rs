//! The strict serializability checker finds each anomaly in a small history, and accepts similar valid histories.

use super::list_append::check::Anomaly::{self, *};
use super::list_append::check::check;
use super::list_append::history::{Account, Element, Key, Kind, Op, Outcome, Step};

const X: Key = Key {
    number: 0,
    db: 0,
    width: None,
};
const Y: Key = Key { number: 1, ..X };
const UNKNOWN: Outcome = Outcome::Unknown(String::new());
const OPEN: Outcome = Outcome::Open(String::new());

fn append(key: Key, element: Element) -> Op {
    Op::Append(key, vec![element], None)
}

fn read(key: Key, elements: &[Element]) -> Op {
    Op::Read(key, Some(elements.to_vec()))
}

/// Builds a transaction that lasts five ticks: those that begin at 1 and 2 overlap, those at 1 and 10 do not.
fn step(began: u64, outcome: Outcome, ops: &[Op]) -> Step {
    Step {
        kind: Kind::Transaction,
        node: 0,
        began,
        ended: began + 5,
        outcome,
        ops: ops.to_vec(),
    }
}

fn done(began: u64, ops: &[Op]) -> Step {
    step(began, Outcome::Done, ops)
}

fn last(ops: &[Op]) -> Step {
    Step {
        kind: Kind::Final,
        ..done(1 << 40, ops)
    }
}

/// The anomalies of a history at whose end the two keys hold `x` and `y`.
fn found(steps: &[Step], x: &[Element], y: &[Element]) -> Vec<Anomaly> {
    let steps = [steps, &[last(&[read(X, x)]), last(&[read(Y, y)])]].concat();
    check(&steps).into_keys().collect()
}

#[test]
fn the_checker_detects_lost_duplicate_and_spurious_appends() {
    let steps = [done(1, &[append(X, 1)])];
    assert_eq!(found(&steps, &[1], &[]), []);
    assert_eq!(found(&steps, &[], &[]), [LostAppend]);
    assert_eq!(found(&steps, &[1, 1], &[]), [Duplicate]);
    assert_eq!(found(&steps, &[1], &[1]), [GarbageRead]);
    assert!(check(&steps).contains_key(&NoFinalRead));
}

#[test]
fn the_checker_reports_a_malformed_reply_as_an_anomaly() {
    let steps = [step(1, Outcome::Malformed("ERR".into()), &[append(X, 1)])];
    assert_eq!(found(&steps, &[1], &[]), [MalformedReply]);
}

#[test]
fn the_checker_detects_reads_with_incompatible_orders() {
    let steps = [
        done(1, &[append(X, 1)]),
        done(2, &[append(X, 2)]),
        done(3, &[read(X, &[2])]),
    ];
    assert_eq!(found(&steps, &[2, 1], &[]), []);
    assert_eq!(found(&steps, &[1, 2], &[]), [IncompatibleOrder]);
}

#[test]
fn the_checker_detects_reads_of_aborted_writes() {
    for outcome in [Outcome::Aborted, Outcome::NotDone(String::new())] {
        let steps = [step(1, outcome, &[append(X, 1)])];
        assert_eq!(found(&steps, &[], &[]), []);
        assert_eq!(found(&steps, &[1], &[]), [AbortedRead]);
    }
}

#[test]
fn the_checker_detects_reads_of_intermediate_state() {
    let steps = [
        done(1, &[append(X, 1), read(X, &[1]), append(X, 2)]),
        done(2, &[read(X, &[1])]),
    ];
    assert_eq!(found(&steps[..1], &[1, 2], &[]), []);
    assert_eq!(found(&steps, &[1, 2], &[]), [IntermediateRead]);
}

#[test]
fn the_checker_detects_partially_applied_transactions() {
    for outcome in [Outcome::Done, UNKNOWN, OPEN] {
        let steps = [step(1, outcome, &[append(X, 1), append(Y, 2)])];
        assert_eq!(found(&steps, &[1], &[2]), []);
        assert_eq!(found(&steps, &[1], &[]), [HalfStep]);
    }
}

#[test]
fn the_checker_detects_inconsistency_within_a_transaction() {
    for ops in [[append(X, 1), read(X, &[])], [read(X, &[1]), append(X, 1)]] {
        assert_eq!(found(&[done(1, &ops)], &[1], &[]), [Internal]);
    }
    let steps = [
        done(1, &[append(X, 1)]),
        done(2, &[read(X, &[]), read(X, &[1])]),
    ];
    assert_eq!(found(&steps, &[1], &[]), [Internal]);
    let steps = [done(1, &[Op::Append(X, vec![1, 2, 3], None)])];
    assert_eq!(found(&steps, &[2, 1, 3], &[]), [Internal]);
}

#[test]
fn the_checker_detects_an_append_that_returns_the_wrong_length() {
    let steps = [
        done(1, &[append(X, 1)]),
        done(2, &[Op::Append(X, vec![2, 3], Some(2))]),
    ];
    assert_eq!(found(&steps, &[2, 3, 1], &[]), []);
    assert_eq!(found(&steps, &[1, 2, 3], &[]), [WrongLength]);
}

#[test]
fn the_checker_detects_write_order_cycles_across_keys() {
    let steps = [
        done(1, &[append(X, 1), append(Y, 2)]),
        done(2, &[append(X, 3), append(Y, 4)]),
    ];
    assert_eq!(found(&steps, &[3, 1], &[4, 2]), []);
    assert_eq!(found(&steps, &[1, 3], &[4, 2]), [Cycle]);
}

#[test]
fn the_checker_detects_write_skew_and_circular_reads() {
    let seeing = |x, y| {
        let steps = [
            done(1, &[append(X, 1), read(Y, y)]),
            done(2, &[append(Y, 2), read(X, x)]),
        ];
        found(&steps, &[1], &[2])
    };
    assert_eq!(seeing(&[1], &[]), []);
    assert_eq!(seeing(&[1], &[2]), [Cycle]);
    assert_eq!(seeing(&[], &[]), [Cycle]);
}

#[test]
fn the_checker_detects_read_skew_across_two_keys() {
    let steps = [
        step(1, OPEN, &[append(X, 1), append(Y, 2)]),
        done(2, &[read(X, &[1]), read(Y, &[])]),
    ];
    assert_eq!(found(&steps, &[1], &[2]), [Cycle]);
}

#[test]
fn the_checker_detects_violations_of_real_time_order() {
    let stale = |began| [done(1, &[append(X, 1)]), done(began, &[read(X, &[])])];
    assert_eq!(found(&stale(2), &[1], &[]), []);
    assert_eq!(found(&stale(10), &[1], &[]), [Cycle]);
    let early = [done(1, &[read(X, &[1])]), step(10, OPEN, &[append(X, 1)])];
    assert_eq!(found(&early, &[1], &[]), [Cycle]);
}

#[test]
fn the_checker_detects_a_write_that_vanishes_after_being_read() {
    let steps = [step(1, OPEN, &[append(X, 1)]), done(2, &[read(X, &[1])])];
    assert_eq!(found(&steps, &[], &[]), [Cycle]);
}

#[test]
fn the_checker_validates_watched_reads_only_if_the_transaction_committed() {
    let steps = [
        done(1, &[append(X, 1)]),
        step(10, UNKNOWN, &[read(X, &[]), append(Y, 2)]),
    ];
    assert_eq!(found(&steps, &[1], &[]), []);
    assert_eq!(found(&steps, &[1], &[2]), [Cycle]);
}

#[test]
fn the_checker_detects_a_transaction_of_unknown_outcome_that_applies_late() {
    let history = |outcome, began, op, x| {
        found(
            &[step(1, outcome, &[append(X, 1)]), done(began, &[op])],
            x,
            &[],
        )
    };
    assert_eq!(history(UNKNOWN, 10, read(X, &[]), &[1]), [LateUnknown]);
    assert_eq!(history(UNKNOWN, 10, append(X, 2), &[2, 1]), [LateUnknown]);
    assert_eq!(history(UNKNOWN, 10, append(X, 2), &[1, 2]), []);
    assert_eq!(history(UNKNOWN, 10, read(X, &[]), &[]), []);
    assert_eq!(history(UNKNOWN, 10, read(Y, &[]), &[1]), []);
    assert_eq!(history(UNKNOWN, 2, read(X, &[]), &[1]), []);
    assert_eq!(history(OPEN, 10, read(X, &[]), &[1]), []);
}

#[test]
fn the_checker_detects_duplicate_and_partial_bank_transfers() {
    let account = |number| Account { bank: 0, number };
    let ending = |balances: [i64; 4], x| {
        let transfer = [
            Op::Add(account(0), -5),
            append(X, 1),
            Op::Add(account(1), 5),
        ];
        let audit = (0..)
            .zip(balances)
            .map(|(at, it)| Op::Balance(account(at), Some(it)));
        found(
            &[step(1, UNKNOWN, &transfer), last(&Vec::from_iter(audit))],
            x,
            &[],
        )
    };
    assert_eq!(ending([-5, 5, 0, 0], &[1]), []);
    assert_eq!(ending([0, 0, 0, 0], &[]), []);
    assert_eq!(ending([-10, 10, 0, 0], &[1]), [WrongBalance]);
    assert_eq!(ending([-5, 0, 0, 0], &[1]), [WrongTotal, WrongBalance]);
}

#[test]
fn the_counterexample_of_a_long_history_is_short() {
    let all: Vec<Element> = (1..20_000).collect();
    let appends = all
        .iter()
        .map(|it| done(10 * u64::from(*it), &[append(X, *it)]));
    let mut steps: Vec<Step> = appends.collect();
    steps.extend([done(300_000, &[read(X, &[1])]), last(&[read(X, &all)])]);
    let (_, example) = &check(&steps)[&Cycle];
    assert_eq!(example.lines().count(), 3, "{example}");
    assert!(example.contains("T300000 read list0 without T20 (rw)"));
    assert!(example.contains("T20 ended before T300000 began"));
}

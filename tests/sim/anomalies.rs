//! The checker of strict serializability finds each anomaly in a small history, and none in its lawful neighbours.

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

/// It lasts for five moments: steps that begin at 1 and 2 overlap, those at 1 and 10 do not.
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
fn an_acknowledged_append_is_there_once_and_nothing_else_is() {
    let steps = [done(1, &[append(X, 1)])];
    assert_eq!(found(&steps, &[1], &[]), []);
    assert_eq!(found(&steps, &[], &[]), [LostAppend]);
    assert_eq!(found(&steps, &[1, 1], &[]), [Duplicate]);
    assert_eq!(found(&steps, &[1], &[1]), [GarbageRead]);
    assert!(check(&steps).contains_key(&NoFinalRead));
}

#[test]
fn a_malformed_reply_is_reported() {
    let steps = [step(1, Outcome::Malformed("ERR".into()), &[append(X, 1)])];
    assert_eq!(found(&steps, &[1], &[]), [MalformedReply]);
}

#[test]
fn reads_agree_on_one_order() {
    let steps = [
        done(1, &[append(X, 1)]),
        done(2, &[append(X, 2)]),
        done(3, &[read(X, &[2])]),
    ];
    assert_eq!(found(&steps, &[2, 1], &[]), []);
    assert_eq!(found(&steps, &[1, 2], &[]), [IncompatibleOrder]);
}

#[test]
fn what_was_not_done_is_not_seen() {
    for outcome in [Outcome::Aborted, Outcome::NotDone(String::new())] {
        let steps = [step(1, outcome, &[append(X, 1)])];
        assert_eq!(found(&steps, &[], &[]), []);
        assert_eq!(found(&steps, &[1], &[]), [AbortedRead]);
    }
}

#[test]
fn the_middle_of_a_step_is_seen_only_by_itself() {
    let steps = [
        done(1, &[append(X, 1), read(X, &[1]), append(X, 2)]),
        done(2, &[read(X, &[1])]),
    ];
    assert_eq!(found(&steps[..1], &[1, 2], &[]), []);
    assert_eq!(found(&steps, &[1, 2], &[]), [IntermediateRead]);
}

#[test]
fn a_step_is_whole_whatever_its_client_was_told() {
    for outcome in [Outcome::Done, UNKNOWN, OPEN] {
        let steps = [step(1, outcome, &[append(X, 1), append(Y, 2)])];
        assert_eq!(found(&steps, &[1], &[2]), []);
        assert_eq!(found(&steps, &[1], &[]), [HalfStep]);
    }
}

#[test]
fn a_step_agrees_with_itself() {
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
fn an_append_answers_with_its_place() {
    let steps = [
        done(1, &[append(X, 1)]),
        done(2, &[Op::Append(X, vec![2, 3], Some(2))]),
    ];
    assert_eq!(found(&steps, &[2, 3, 1], &[]), []);
    assert_eq!(found(&steps, &[1, 2, 3], &[]), [WrongLength]);
}

#[test]
fn writes_have_one_order_on_all_keys() {
    let steps = [
        done(1, &[append(X, 1), append(Y, 2)]),
        done(2, &[append(X, 3), append(Y, 4)]),
    ];
    assert_eq!(found(&steps, &[3, 1], &[4, 2]), []);
    assert_eq!(found(&steps, &[1, 3], &[4, 2]), [Cycle]);
}

#[test]
fn of_two_steps_exactly_one_sees_the_other() {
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
fn a_read_of_two_keys_sees_one_moment() {
    let steps = [
        step(1, OPEN, &[append(X, 1), append(Y, 2)]),
        done(2, &[read(X, &[1]), read(Y, &[])]),
    ];
    assert_eq!(found(&steps, &[1], &[2]), [Cycle]);
}

#[test]
fn real_time_orders_steps_that_do_not_overlap() {
    let stale = |began| [done(1, &[append(X, 1)]), done(began, &[read(X, &[])])];
    assert_eq!(found(&stale(2), &[1], &[]), []);
    assert_eq!(found(&stale(10), &[1], &[]), [Cycle]);
    let early = [done(1, &[read(X, &[1])]), step(10, OPEN, &[append(X, 1)])];
    assert_eq!(found(&early, &[1], &[]), [Cycle]);
}

#[test]
fn what_was_seen_stays() {
    let steps = [step(1, OPEN, &[append(X, 1)]), done(2, &[read(X, &[1])])];
    assert_eq!(found(&steps, &[], &[]), [Cycle]);
}

#[test]
fn watched_reads_hold_if_their_step_happened() {
    let steps = [
        done(1, &[append(X, 1)]),
        step(10, UNKNOWN, &[read(X, &[]), append(Y, 2)]),
    ];
    assert_eq!(found(&steps, &[1], &[]), []);
    assert_eq!(found(&steps, &[1], &[2]), [Cycle]);
}

#[test]
fn an_unknown_step_is_shown_by_the_next_answer_or_never() {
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
fn a_bank_keeps_its_total_and_has_each_transfer_once() {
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

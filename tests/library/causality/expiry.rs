//! Rule 10 (expiry): concurrent changes to a key and its TTL merge to the result of some serial order. Wall clocks decide only
//! whether a write came before or after a deadline.

use std::collections::BTreeSet;

use redynamo::base::rng::Rng;
use redynamo::causality::counter::{
    cancelled_by_replacing, cancelled_by_versions, counter_share_of, net_total,
};
use redynamo::causality::expiry::{
    Deadline, dot_of_last_ttl_reset, latest_deadline, value_deadline,
};
use redynamo::causality::{Cell, CounterShare, Dot, Expiry, Payload, Stamp, Value, Version};

use super::seeds::{Outcome, holds, is_caught};
use super::world::{Delta, Replica, below};

const ROW: (u8, u8) = (0, 0);

/// A simplified command on a string key.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Command {
    Set(char),
    SetEx(char, u64),
    SetKeepTtl(char),
    Append(char),
    Expire(u64),
    Persist,
    Del,
}
use Command::*;

/// Where a key's expiry deadline is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// Correct: SET stores the deadline with its value. EXPIRE and PERSIST write a separate version, bound to the values that
    /// they saw.
    Bound,
    /// Wrong: EXPIRE writes the value again.
    InValue,
    /// Wrong: the deadline is always a separate version, which a key without a TTL lacks.
    Apart,
    /// Wrong: the deadline is always a separate version, which plain SET and PERSIST write too.
    ApartAlways,
}

/// A string and its deadline; none when the key is absent.
type Reading = Option<(String, Option<u64>)>;

const SIDES: [Command; 5] = [Set('x'), SetEx('y', 10), Expire(20), Expire(30), Persist];
const START: Command = SetEx('o', 50);

#[test]
fn two_concurrent_ttl_commands_merge_to_a_serial_result() {
    let pairs = || {
        SIDES
            .iter()
            .flat_map(|a| SIDES.iter().map(move |b| (*a, *b)))
    };
    let not_in_order = |rule| {
        pairs()
            .filter(|(a, b)| !is_serial(rule, &[START], &[*a], &[*b]))
            .count()
    };
    assert_eq!(not_in_order(Rule::Bound), 0);
    for wrong in [Rule::InValue, Rule::Apart, Rule::ApartAlways] {
        let caught = not_in_order(wrong);
        println!("expiry, {wrong:?} (wrong on purpose): {caught} of 25 pairs like no order");
        assert!(caught > 0, "{wrong:?} went unnoticed");
    }
}

#[test]
fn concurrent_sequences_of_ttl_commands_merge_to_a_serial_result() {
    holds("expiry, several commands", 3000, |seed| {
        several(seed, Rule::Bound)
    });
    is_caught(
        "expiry, several commands, deadline in the value",
        100,
        |seed| several(seed, Rule::InValue),
    );
}

fn several(seed: u64, rule: Rule) -> Outcome {
    let mut rng = Rng::new(seed);
    let commands = [
        Set('x'),
        SetEx('y', 10),
        Expire(20),
        Expire(30),
        Persist,
        Del,
    ];
    let mut some = |most: usize| -> Vec<Command> {
        (0..=below(&mut rng, most))
            .map(|_| commands[below(&mut rng, commands.len())])
            .collect()
    };
    let (start, a, b) = (some(1), some(2), some(2));
    if is_serial(rule, &start, &a, &b) {
        Ok(())
    } else {
        Err("like no order")
    }
}

/// Runs `a` and `b` on separate replicas, merges both ways, and returns whether some serial order gives the same result.
fn is_serial(rule: Rule, start: &[Command], a: &[Command], b: &[Command]) -> bool {
    let orders: BTreeSet<Reading> = interleavings(a, b)
        .iter()
        .map(|order| in_order(start.iter().chain(order).copied()))
        .collect();
    // Try each replica as the one with the later timestamps.
    [(100, 200), (200, 100)].into_iter().all(|(at_a, at_b)| {
        let (mut one, mut other) = (Replica::new(0), Replica::new(1));
        start
            .iter()
            .enumerate()
            .for_each(|(i, command)| run(&mut one, rule, *command, i as u64));
        other.sync_from(&one);
        a.iter()
            .enumerate()
            .for_each(|(i, command)| run(&mut one, rule, *command, at_a + i as u64));
        b.iter()
            .enumerate()
            .for_each(|(i, command)| run(&mut other, rule, *command, at_b + i as u64));
        let before = one.clone();
        one.sync_from(&other);
        other.sync_from(&before);
        assert_eq!(one.view(), other.view());
        orders.contains(&read(&one.visible(ROW), rule))
    })
}

fn interleavings(a: &[Command], b: &[Command]) -> Vec<Vec<Command>> {
    let ([first, rest @ ..], [other, others @ ..]) = (a, b) else {
        return vec![[a, b].concat()];
    };
    let with = |head: &Command, tails: Vec<Vec<Command>>| -> Vec<Vec<Command>> {
        tails
            .into_iter()
            .map(|tail| [vec![*head], tail].concat())
            .collect()
    };
    [
        with(first, interleavings(rest, b)),
        with(other, interleavings(a, others)),
    ]
    .concat()
}

/// Returns the result of running the commands serially, as a single Redis would.
fn in_order(commands: impl Iterator<Item = Command>) -> Reading {
    commands.fold(None, |state: Reading, command| match (command, state) {
        (Set(c), _) => Some((c.to_string(), None)),
        (SetEx(c, at), _) => Some((c.to_string(), Some(at))),
        (SetKeepTtl(c), state) => Some((c.to_string(), state.and_then(|(_, at)| at))),
        (Append(c), state) => {
            let (data, at) = state.unwrap_or_default();
            Some((format!("{data}{c}"), at))
        }
        (Expire(at), Some((data, _))) => Some((data, Some(at))),
        (Persist, Some((data, _))) => Some((data, None)),
        (Del, _) | (_, None) => None,
    })
}

/// Runs a command on a replica at time `at`.
fn run(me: &mut Replica, rule: Rule, command: Command, at: u64) {
    let (cell, stamp) = (me.visible(ROW), Stamp::first_in_ms(at));
    let all: Vec<Dot> = cell.dots().collect();
    let values: Vec<Dot> = values(&cell).map(|(version, _)| version.dot).collect();
    let generations = self::values(&cell)
        .map(|(version, value)| dot_of_last_ttl_reset(version, value))
        .collect();
    let old = winner(&cell);
    match command {
        Set(c) => set(me, rule, c.to_string(), None, all, stamp),
        SetEx(c, at) => set(me, rule, c.to_string(), Some(at), all, stamp),
        SetKeepTtl(c) => carry_on(me, old, values, stamp, |_| c.to_string()),
        Append(c) => carry_on(me, old, values, stamp, |data| format!("{data}{c}")),
        Expire(_) | Persist if old.is_none() => {}
        Expire(deadline) => expire(me, rule, Some(deadline), generations, stamp),
        // As Redis: nothing to do for a key without a deadline.
        Persist if read(&cell, rule).is_some_and(|(_, deadline)| deadline.is_none()) => {}
        Persist => expire(me, rule, None, generations, stamp),
        Del => drop(me.remove(ROW)),
    }
}

fn commit(me: &mut Replica, payload: Payload, superseded: Vec<Dot>, stamp: Stamp) -> Delta {
    let dot = me.next_dot();
    me.commit_at(ROW, stamp, payload, superseded, dot, None)
}

fn set(
    me: &mut Replica,
    rule: Rule,
    data: String,
    deadline: Option<u64>,
    all: Vec<Dot>,
    stamp: Stamp,
) {
    let inside = if matches!(rule, Rule::Bound | Rule::InValue) {
        deadline
    } else {
        None
    };
    commit(
        me,
        Payload::Value(Value {
            deadline: inside,
            ..Value::without_expiry(data.into())
        }),
        all,
        stamp,
    );
    if rule == Rule::ApartAlways || rule == Rule::Apart && deadline.is_some() {
        commit(
            me,
            Payload::Expiry(Expiry {
                deadline,
                generations: Vec::new(),
            }),
            Vec::new(),
            stamp,
        );
    }
}

/// Runs APPEND or SET KEEPTTL. The new value inherits the old value's generation, and so its TTL.
fn carry_on(
    me: &mut Replica,
    old: Option<(&Version, &Value)>,
    values: Vec<Dot>,
    stamp: Stamp,
    data: impl Fn(&str) -> String,
) {
    let value = match old {
        None => Value::without_expiry(data("").into()),
        Some((version, value)) => Value {
            data: bytes::Bytes::from(data(
                std::str::from_utf8(value.data.inline_bytes()).unwrap(),
            ))
            .into(),
            generation: Some(dot_of_last_ttl_reset(version, value)),
            ..value.clone()
        },
    };
    commit(me, Payload::Value(value), values, stamp);
}

fn expire(
    me: &mut Replica,
    rule: Rule,
    deadline: Option<u64>,
    generations: Vec<Dot>,
    stamp: Stamp,
) {
    let cell = me.visible(ROW);
    let old: Vec<Dot> = expiries(&cell).map(|version| version.dot).collect();
    match rule {
        Rule::Bound => drop(commit(
            me,
            Payload::Expiry(Expiry {
                deadline,
                generations,
            }),
            old,
            stamp,
        )),
        Rule::InValue => {
            let data = winner(&cell).unwrap().1.data.clone();
            commit(
                me,
                Payload::Value(Value {
                    deadline,
                    ..Value::without_expiry(data.inline_bytes().clone())
                }),
                cell.dots().collect(),
                stamp,
            );
        }
        Rule::Apart if deadline.is_none() => drop(me.remove_dots(ROW, old)),
        Rule::Apart | Rule::ApartAlways => {
            commit(
                me,
                Payload::Expiry(Expiry {
                    deadline,
                    generations: Vec::new(),
                }),
                old,
                stamp,
            );
        }
    }
}

/// Returns the value and deadline that a client would read.
fn read(cell: &Cell, rule: Rule) -> Reading {
    let (version, value) = winner(cell)?;
    let deadline = match rule {
        Rule::Bound | Rule::InValue => value_deadline(version, value, cell.versions()),
        // These variants compute one deadline for the whole key from the expiry versions alone.
        Rule::Apart | Rule::ApartAlways => {
            latest_deadline(&expiries(cell).cloned().collect::<Vec<_>>())
        }
    };
    Some((
        String::from_utf8(value.data.inline_bytes().to_vec()).unwrap(),
        deadline.ms(),
    ))
}

fn winner(cell: &Cell) -> Option<(&Version, &Value)> {
    values(cell).max_by_key(|(version, _)| (version.stamp, version.dot))
}

fn values(cell: &Cell) -> impl Iterator<Item = (&Version, &Value)> {
    cell.versions()
        .iter()
        .filter_map(|version| match &version.payload {
            Payload::Value(value) => Some((version, value)),
            _ => None,
        })
}

fn expiries(cell: &Cell) -> impl Iterator<Item = &Version> {
    cell.versions()
        .iter()
        .filter(|version| matches!(version.payload, Payload::Expiry(_)))
}

// A counter created by INCR has no base value, so its deadline applies to the whole key.

fn increment(me: &mut Replica, by: i128, also_superseded: Vec<Dot>, at: u64) -> Delta {
    let cell = me.visible(ROW);
    let own = cell
        .versions()
        .iter()
        .filter(|version| !also_superseded.contains(&version.dot));
    let own = own
        .filter_map(|version| Some((counter_share_of(version)?, version.dot)))
        .find(|((run, _), _)| run.actor == me.actor);
    let run = CounterShare::new(
        own.map(|((run, _), _)| run),
        by + own.map_or(0, |((_, run), _)| run.sum),
    );
    let superseded = own
        .map(|(_, dot)| dot)
        .into_iter()
        .chain(also_superseded)
        .collect();
    commit(me, Payload::Share(run), superseded, Stamp::first_in_ms(at))
}

fn expire_key(me: &mut Replica, deadline: Option<u64>, at: u64) -> Delta {
    let old = expiries(&me.visible(ROW))
        .map(|version| version.dot)
        .collect();
    commit(
        me,
        Payload::Expiry(Expiry {
            deadline,
            generations: Vec::new(),
        }),
        old,
        Stamp::first_in_ms(at),
    )
}

/// Deletes only the expired versions and the expiry itself. A counter tombstone records the deleted sums.
fn reap(me: &mut Replica, now: u64) -> Option<Delta> {
    let cell = me.visible(ROW);
    let deadline = latest_deadline(cell.versions());
    let is_gone = |version: &&Version| {
        matches!(version.payload, Payload::Expiry(_))
            || deadline.is_write_expired(version.stamp, cell.versions(), now)
    };
    let gone: Vec<&Version> = cell.versions().iter().filter(is_gone).collect();
    let passed = deadline.ms().is_some_and(|ms| ms < now);
    let seen = cancelled_by_replacing(gone.iter().copied());
    passed.then(|| {
        commit(
            me,
            Payload::CounterTombstone(seen),
            gone.iter().map(|version| version.dot).collect(),
            Stamp::first_in_ms(now),
        )
    })
}

/// Returns the counter's value at time `now`, or `None` if the key is absent.
fn count(me: &Replica, now: u64) -> Option<i128> {
    let cell = me.visible(ROW);
    let deadline = latest_deadline(cell.versions());
    let shown: Cell = cell
        .versions()
        .iter()
        .filter(|version| !deadline.is_write_expired(version.stamp, cell.versions(), now))
        .cloned()
        .collect();
    net_total(
        shown.versions().iter(),
        &cancelled_by_versions(shown.versions().iter()),
    )
}

#[test]
fn the_latest_concurrent_deadline_wins_and_persist_overrides_all() {
    for start in [Some(START), None] {
        for (commands, wins) in [
            ([Some(20), Some(30)], Deadline::At(30)),
            ([Some(20), None], Deadline::Never),
            ([None, Some(90)], Deadline::Never),
        ] {
            let (mut one, mut other) = (Replica::new(0), Replica::new(1));
            match start {
                Some(command) => run(&mut one, Rule::Bound, command, 1),
                None => drop(increment(&mut one, 5, Vec::new(), 1)),
            }
            other.sync_from(&one);
            for (side, deadline) in [&mut one, &mut other].into_iter().zip(commands) {
                let cell = side.visible(ROW);
                let generations = values(&cell)
                    .map(|(version, value)| dot_of_last_ttl_reset(version, value))
                    .collect();
                expire(
                    side,
                    Rule::Bound,
                    deadline,
                    generations,
                    Stamp::first_in_ms(2),
                );
            }
            one.sync_from(&other);
            assert_eq!(
                latest_deadline(one.visible(ROW).versions()),
                wins,
                "{start:?} {commands:?}"
            );
        }
    }
}

#[test]
fn a_concurrent_expire_survives_append_and_keepttl_but_not_set() {
    for (carries, reading) in [
        (Append('!'), Some(("o!".to_string(), Some(70)))),
        (SetKeepTtl('k'), Some(("k".to_string(), Some(70)))),
        (Set('x'), Some(("x".to_string(), None))),
    ] {
        let (mut one, mut other) = (Replica::new(0), Replica::new(1));
        run(&mut one, Rule::Bound, START, 1);
        other.sync_from(&one);
        run(&mut one, Rule::Bound, carries, 2);
        run(&mut other, Rule::Bound, Expire(70), 2);
        one.sync_from(&other);
        assert_eq!(read(&one.visible(ROW), Rule::Bound), reading);
    }
}

#[test]
fn an_expire_concurrent_with_del_does_not_affect_the_next_value() {
    let (mut one, mut other) = (Replica::new(0), Replica::new(1));
    run(&mut one, Rule::Bound, START, 1);
    other.sync_from(&one);
    run(&mut one, Rule::Bound, Del, 2);
    run(&mut other, Rule::Bound, Expire(20), 2);
    one.sync_from(&other);
    assert_eq!(read(&one.visible(ROW), Rule::Bound), None);
    run(&mut one, Rule::Bound, Append('x'), 3);
    assert_eq!(
        read(&one.visible(ROW), Rule::Bound),
        Some(("x".to_string(), None))
    );
}

#[test]
fn a_recreated_counter_does_not_inherit_the_ttl_of_the_deleted_one() {
    let (mut one, mut other) = (Replica::new(0), Replica::new(1));
    increment(&mut one, 5, Vec::new(), 1);
    other.sync_from(&one);
    let cell = one.visible(ROW);
    commit(
        &mut one,
        Payload::CounterTombstone(cancelled_by_replacing(cell.versions().iter())),
        cell.dots().collect(),
        Stamp::first_in_ms(2),
    );
    expire_key(&mut other, Some(20), 2);
    one.sync_from(&other);
    assert_eq!(count(&one, 3), None, "deleted");
    let dangling: Vec<Dot> = expiries(&one.visible(ROW))
        .map(|version| version.dot)
        .collect();
    let mut careless = one.clone();
    increment(&mut careless, 1, Vec::new(), 4);
    assert_eq!(
        latest_deadline(careless.visible(ROW).versions()),
        Deadline::At(20),
        "what the rule is there for"
    );
    increment(&mut one, 1, dangling, 4);
    assert_eq!(
        latest_deadline(one.visible(ROW).versions()),
        Deadline::Never
    );
    assert_eq!(count(&one, 99), Some(1));
}

#[test]
fn a_counter_initialized_by_set_keeps_the_deadline_of_that_set() {
    let mut one = Replica::new(0);
    run(&mut one, Rule::Bound, SetEx('7', 50), 1);
    increment(&mut one, 5, Vec::new(), 2);
    expire_key(&mut one, None, 3); // binds to the key as a whole, and so not to the base
    assert_eq!(
        latest_deadline(one.visible(ROW).versions()),
        Deadline::At(50)
    );
}

#[test]
fn a_write_after_the_deadline_survives_deletion_of_the_expired_key() {
    let (mut one, mut early, mut late) = (Replica::new(0), Replica::new(1), Replica::new(2));
    increment(&mut one, 5, Vec::new(), 10);
    [&mut early, &mut late]
        .into_iter()
        .for_each(|other| other.sync_from(&one));
    expire_key(&mut one, Some(100), 20);
    increment(&mut early, 2, Vec::new(), 100);
    increment(&mut late, 3, Vec::new(), 101);
    one.sync_from(&early);
    one.sync_from(&late);
    assert_eq!(count(&one, 100), Some(10));
    assert_eq!(
        count(&one, 101),
        Some(3),
        "what was added before the deadline is gone with it"
    );
    let mut greedy = one.clone();
    let all = greedy.dots(ROW);
    greedy.remove_dots(ROW, all);
    reap(&mut one, 101).expect("the deadline has passed");
    assert_eq!(count(&one, 101), Some(3));
    assert_eq!(
        latest_deadline(one.visible(ROW).versions()),
        Deadline::Never,
        "the expiry went with what it hid"
    );
    let before = late.clone();
    late.sync_from(&one);
    assert_eq!(count(&late, 500), Some(3));
    let mut after_greed = before;
    after_greed.sync_from(&greedy);
    assert_eq!(
        count(&after_greed, 500),
        None,
        "what a delete of everything would have cost"
    );
}

#[test]
fn an_elapsed_ttl_does_not_hide_later_writes_to_the_key() {
    for now in 90..110 {
        let (deadline, written) = (Deadline::At(100), Stamp::first_in_ms(now));
        let has_passed = deadline.is_write_expired(Stamp::first_in_ms(50), &[], now);
        assert_eq!(
            has_passed,
            now > 100,
            "as Redis: a key lives to the end of its millisecond"
        );
        // A write made after the deadline has passed must survive an equal deadline from another replica.
        assert_eq!(deadline.is_write_expired(written, &[], 1000), !has_passed);
    }
}

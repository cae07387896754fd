//! A merged value must behave like the same value on a store that has never merged anything.

use bytes::Bytes;

use super::families::{self, ANY_TYPE, Family};
use super::*;
use crate::testing::args;

const KEYS: [&str; 2] = ["k", "j"];

#[derive(Clone)]
enum Event {
    Run(usize, String),
    Cut([ReplicaBacking; 2]),
    Heal,
}

fn history(family: &Family, seed: u64) -> Vec<Event> {
    let (mut rng, mut events) = (Rng::new(seed), Vec::new());
    for phase in 0..5 {
        let is_cut = phase % 2 == 1;
        events.push(if is_cut {
            Event::Cut(*rng.pick(&CUTS).unwrap())
        } else {
            Event::Heal
        });
        // Chance alone rarely has a side write after a deadline that only the other one knows.
        if is_cut && rng.chance(0.4) {
            let side = rng.below(2) as usize;
            for (side, lines) in [
                (side, family.writes),
                (side, "PEXPIRE k 50"),
                (side, "SLEEP 100"),
                (1 - side, family.writes),
            ] {
                events.push(Event::Run(
                    side,
                    random_line(&mut rng, lines).replace('#', &events.len().to_string()),
                ));
            }
        }
        for _ in 0..rng.below(if is_cut { 10 } else { 6 }) {
            let family = if rng.chance(0.55) { family } else { &ANY_TYPE };
            let line = random_line(&mut rng, family.writes).replace('#', &events.len().to_string());
            events.push(Event::Run(rng.below(2) as usize, line));
        }
    }
    events
}

/// Returns a new store with the values that `merged` shows.
fn fresh_copy(merged: &mut TestReplica) -> TestReplica {
    let mut copy = TestReplica::new(9);
    copy.now = merged.now;
    for key in KEYS {
        if let Reply::Bulk(payload) = merged.run(&format!("DUMP {key}")) {
            let end = shown(&merged.run(&format!("PEXPIRETIME {key}"))).replace("-1", "0");
            let mut restore = args(&format!("RESTORE {key} {end}"));
            restore.extend([payload, Bytes::from("ABSTTL")]);
            copy.call(&restore);
        }
    }
    copy
}

/// Returns the replies to all reads, for both keys.
fn state(family: &Family, replica: &mut TestReplica) -> Vec<String> {
    let mut reads = Vec::new();
    for key in KEYS {
        let exists = replica.run(&format!("EXISTS {key}")) == Reply::Int(1);
        let all = ANY_TYPE.reads.split("; ").chain(family.reads.split("; "));
        reads.extend(
            all.take(if exists { usize::MAX } else { 1 })
                .map(|read| read.replace(" k", &format!(" {key}"))),
        );
    }
    Vec::from_iter(reads.iter().map(|read| {
        let mut reply = reply_to(replica, read);
        // Redis promises no order for these.
        match &mut reply {
            Reply::Set(members) => members.sort_by_key(shown),
            Reply::Map(fields) => fields.sort_by_key(|it| shown(&it.0)),
            _ => {}
        }
        format!("{read}: {}", shown(&reply))
    }))
}

/// Returns whether `line` may uncover a concurrent write, which a plain copy lacks: a sibling with another deadline, or a second
/// type. See promise 3 (no lost writes).
fn may_uncover_sibling(replica: &mut TestReplica, line: &str) -> bool {
    let mut places = KEYS
        .iter()
        .flat_map(|key| ["", "FIELD a", "FIELD b"].map(|it| format!("DYNAMO.GET {key} {it}")));
    let is_sleep = line.starts_with("SLEEP");
    (is_sleep || line.starts_with("SREM") || line.starts_with("LPOP"))
        && places.any(|place| {
            let all = shown(&replica.run(&place));
            let mut ends =
                Vec::from_iter(all.split("expires ").skip(1).map(|it| it.split(' ').next()));
            ends.dedup();
            let types = all.matches("kind ").count() + usize::from(!all.contains("value Nil"));
            types > 1 || (is_sleep && ends.len() > 1)
        })
}

fn compare(seen: &[String], right: &[String]) -> Result<(), String> {
    match seen.iter().zip(right).find(|(seen, right)| seen != right) {
        Some((seen, right)) => Err(format!("`{seen}` instead of `{right}`")),
        None => Ok(()),
    }
}

fn play(family: &Family, events: &[Event], pair: &mut Pair) -> Result<(), String> {
    let mut copies = pair.sides.each_mut().map(fresh_copy);
    for event in events {
        let side = match event {
            Event::Cut(backings) => {
                pair.cut(*backings);
                continue;
            }
            Event::Heal => {
                pair.heal();
                copies = pair.sides.each_mut().map(fresh_copy);
                let [one, other] = pair.sides.each_mut().map(|it| state(family, it));
                compare(&one, &other)?;
                0
            }
            Event::Run(side, line) => {
                let uncovers = pair
                    .sides
                    .each_mut()
                    .map(|it| may_uncover_sibling(it, line));
                let reply = [pair.run(*side, line)];
                for (at, copy) in copies.iter_mut().enumerate() {
                    copy.now = pair.sides[at].now;
                    if !line.starts_with("SLEEP") && (at == *side || !pair.is_cut) {
                        compare(&reply, &[shown(&reply_to(copy, line))])?;
                    }
                    if uncovers[at] {
                        *copy = fresh_copy(&mut pair.sides[at]);
                    }
                }
                *side
            }
        };
        compare(
            &state(family, &mut pair.sides[side]),
            &state(family, &mut copies[side]),
        )?;
    }
    Ok(())
}

fn check(family: &Family, cost: usize) {
    let fails = |events: &[Event]| play(family, events, &mut Pair::new()).is_err();
    for seed in seeds().step_by(cost) {
        let mut events = history(family, seed);
        if !fails(&events) {
            continue;
        }
        // Report only the events that the failure needs.
        let without = |events: &[Event], at| [&events[..at], &events[at + 1..]].concat();
        while let Some(fewer) = (0..events.len())
            .rev()
            .map(|at| without(&events, at))
            .find(|it| fails(it))
        {
            events = fewer;
        }
        let mut pair = Pair::new();
        panic!(
            "seed {seed}: {}",
            play(family, &events, &mut pair).unwrap_err()
        );
    }
}

macro_rules! check_families {
    ($($name:ident: $family:ident / $cost:literal,)*) => {$(
        #[test]
        fn $name() {
            check(&families::$family, $cost);
        }
    )*};
}

// Slow types run a part of the seeds.
check_families! {
    strings: STRINGS / 1,
    counters: COUNTERS / 1,
    floats: FLOATS / 1,
    bitmaps: BITMAPS / 1,
    hyperloglogs: HYPERLOGLOGS / 15,
    hashes: HASHES / 1,
    expiring_fields: EXPIRING_FIELDS / 1,
    sets: SETS / 1,
    sorted_sets: SORTED_SETS / 1,
    lists: LISTS / 1,
    streams: STREAMS / 1,
    json: JSON / 1,
    bloom_filters: BLOOM_FILTERS / 3,
    mixed_types: MIXED_TYPES / 1,
}

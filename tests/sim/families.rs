//! Planted bugs of which clients of each type must get to hear, by what they were told and what is there in the end; not by
//! owners that differ.

use std::collections::BTreeMap;

use redynamo::sim::{Choice, Plant, run};

use super::simulate;

/// What the first seed that shows a bug says of a key of each family.
fn seen(
    plant: Plant,
    families: &str,
    seeds: impl Iterator<Item = u64>,
) -> BTreeMap<char, (u64, String)> {
    let mut seen = BTreeMap::new();
    for seed in seeds {
        let report = simulate(run(
            seed,
            &Choice {
                plant: Some(plant),
                collections: true,
                seldom_compared: true,
                ..Default::default()
            },
        ));
        for violation in report.violations {
            let line = violation.lines().next().unwrap_or_default();
            let of_key = line
                .split_once(": ")
                .is_some_and(|(key, _)| !key.contains(' '));
            if let Some(family) = line
                .chars()
                .next()
                .filter(|family| of_key && families.contains(*family))
            {
                seen.entry(family).or_insert((seed, line.to_owned()));
            }
        }
        if seen.len() == families.len() {
            break;
        }
    }
    seen
}

/// Clients of these families of keys (see `redynamo::sim::collections`) must see the bug in one of a thousand seeds. Replicas are
/// hardly ever compared, which would mend most of it before anybody looks.
/// The `likely` seeds are tried first, which only saves time.
fn must_see(plant: Plant, families: &str, likely: &[u64]) {
    let seen = seen(plant, families, likely.iter().copied().chain(0..1000));
    println!("{plant:?}: {seen:#?}");
    let missed: String = families
        .chars()
        .filter(|family| !seen.contains_key(family))
        .collect();
    assert!(
        missed.is_empty(),
        "{plant:?} was not seen by clients of {missed}"
    );
}

#[test]
fn clients_of_every_type_see_what_is_done_twice() {
    must_see(Plant::ForwardedTwice, "kghzpxy", &[9, 40, 48, 50, 346]);
}

/// Only queues show this bug to clients: an element that was taken is handed out again.
#[test]
fn clients_of_queues_see_what_was_replaced_and_stays() {
    must_see(Plant::SupersededForgotten, "xy", &[3, 118]);
}

#[test]
fn clients_of_every_type_see_what_was_acknowledged_and_not_done() {
    must_see(
        Plant::AcknowledgedUnapplied,
        "kghzpxy",
        &[123, 147, 165, 274, 528],
    );
}

#[test]
fn clients_of_every_type_see_half_a_batch() {
    must_see(Plant::BatchTorn, "kghzpxy", &[133, 179, 320, 441]);
}

//! Planted bugs that clients of each type must notice, by their replies and by what is there in the end; not by owners that
//! differ.
//!
//! Replicas are hardly ever compared here, since that would repair most of the damage before any client sees it.

use std::collections::BTreeMap;

use redynamo::sim::{Choice, Plant, SimConfig};

use super::campaign::{cpu_time, run_watched};
use super::number;
use super::plants::search::{candidates, is_ambushed, is_cheap};

/// The families of keys (see `redynamo::sim::collections`) about which a seed reports a violation.
fn families_seen(plant: Plant, seed: u64) -> BTreeMap<char, String> {
    let choice = Choice {
        plant: Some(plant),
        collections: true,
        seldom_compared: true,
        ..Choice::default()
    };
    let of_a_key = |violation: &String| {
        let line = violation.lines().next()?;
        let key = line.split_once(": ")?.0;
        let family = key.chars().next().filter(|_| !key.contains(' '))?;
        Some((family, line.to_owned()))
    };
    let violations = run_watched(seed, &choice).violations;
    violations.iter().filter_map(of_a_key).collect()
}

/// Clients of each of these families must see the bug in one of the seeds of a search.
/// With `REDYNAMO_COUNT=n` this only counts in how many of n seeds they do.
fn must_see(plant: Plant, families: &str) {
    let seeds = candidates(plant, suits);
    let began = cpu_time();
    if let Some(count) = number("REDYNAMO_COUNT") {
        let mut hits = BTreeMap::<char, usize>::new();
        for seed in seeds.take(count as usize) {
            let seen = families_seen(plant, seed).into_keys();
            seen.for_each(|family| *hits.entry(family).or_default() += 1);
        }
        let spent = cpu_time() - began;
        return println!("{plant:?}: {hits:?} of {count}, {spent:.1?} of CPU");
    }
    let mut missed = families.to_owned();
    for (tries, seed) in (1..).zip(seeds) {
        for (family, line) in families_seen(plant, seed) {
            if let Some(at) = missed.find(family) {
                missed.remove(at);
                println!("{plant:?}: try {tries}, seed {seed}: {line}");
            }
        }
        if missed.is_empty() {
            return println!("{plant:?}: {:.1?} of CPU", cpu_time() - began);
        }
    }
    panic!("{plant:?} was not seen by clients of {missed}");
}

/// Whether many strict clients, whose checks are the tightest, meet ambushes and few other faults.
fn suits(config: &SimConfig) -> bool {
    let is_busy = config.clients > 3 && !config.contended;
    is_cheap(config)
        && config.old.is_empty()
        && is_ambushed(config)
        && config.all_strict()
        && is_busy
}

mod long {
    use super::{Plant, must_see};

    #[test]
    #[ignore = "long: dozens of seeds"]
    fn clients_of_every_type_see_what_is_done_twice() {
        must_see(Plant::ForwardedTwice, "kghzpxy");
    }

    /// Only queues show this bug to clients: an element that was taken is handed out again.
    #[test]
    #[ignore = "long: dozens of seeds"]
    fn clients_of_queues_see_what_was_replaced_and_stays() {
        must_see(Plant::SupersededForgotten, "xy");
    }

    #[test]
    #[ignore = "long: dozens of seeds"]
    fn clients_of_every_type_see_what_was_acknowledged_and_not_done() {
        must_see(Plant::AcknowledgedUnapplied, "kghzpxy");
    }

    #[test]
    #[ignore = "long: dozens of seeds"]
    fn clients_of_every_type_see_half_a_batch() {
        must_see(Plant::BatchTorn, "kghzpxy");
    }
}

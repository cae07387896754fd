//! Planted bugs that the checker of each data type must detect from replies and final values alone, without comparing replicas.
//!
//! These runs make anti-entropy rare, since it would repair most of the damage before a client sees it.

use std::collections::BTreeMap;

use simulator::{Choice, Plant, SimConfig};

use super::campaign::{cpu_time, run_watched};
use super::number;
use super::plants::search::{candidates, is_ambushed, is_cheap};

/// The families of keys (see `simulator::collections`) about which a seed reports a violation.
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

/// Asserts that some seed exposes the bug for each key family in `families`. With `REDYNAMO_COUNT=n`, only counts how many of n
/// seeds do.
fn must_see(plant: Plant, families: &str) {
    // Clients miss a write only if it comes just before a failover, so that bug needs long and busy runs.
    let is_long = |it: &SimConfig| it.chaos.as_secs() >= 10 && it.think.as_millis() < 40;
    let is_rare = plant == Plant::AcknowledgedUnapplied;
    let seeds = candidates(plant, move |it| suits(it) && (!is_rare || is_long(it)));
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

/// Returns whether a configuration has many strict-quorum clients, whose checks are the tightest, and targeted faults (ambushes)
/// but few others.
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
    fn checkers_of_every_data_type_detect_writes_applied_twice() {
        must_see(Plant::ForwardedTwice, "kghzpxy");
    }

    /// Only queues show this bug to clients: an element that was taken is handed out again.
    #[test]
    #[ignore = "long: dozens of seeds"]
    fn queue_checkers_detect_removed_elements_that_reappear() {
        must_see(Plant::SupersededForgotten, "xy");
    }

    #[test]
    #[ignore = "long: dozens of seeds"]
    fn checkers_of_every_data_type_detect_lost_acknowledged_writes() {
        must_see(Plant::AcknowledgedUnapplied, "kghzpxy");
    }

    #[test]
    #[ignore = "long: dozens of seeds"]
    fn checkers_of_every_data_type_detect_torn_batches() {
        must_see(Plant::BatchTorn, "kghzpxy");
    }
}

//! Simulations with memory shortages: `maxmemory` refuses work, and all guarantees still hold.

use std::collections::BTreeSet;

use redynamo::base::rng::Rng;
use simulator::SimConfig;

use super::campaign::{run_seed, tell};

/// The out-of-memory refusals that must occur, each on a different code path.
const REFUSED: [&str; 5] = [
    "OOM for a commit",
    "OOM for a read",
    "OOM for a union",
    "OOM for a value",
    "OOM for a split read",
];

/// The maximum number of seeds to run before every kind of refusal must have occurred.
const MOST: usize = 40;

fn seeds() -> impl Iterator<Item = u64> {
    (0..).filter(|seed| {
        let config = SimConfig::draw(&mut Rng::new(*seed));
        config.faults.shortage >= 0.1 && config.old.is_empty()
    })
}

#[test]
#[ignore = "slow: searches for a seed"]
fn simulations_trigger_every_kind_of_out_of_memory_refusal() {
    let mut left = BTreeSet::from(REFUSED);
    for seed in seeds().take(MOST) {
        let report = run_seed(seed, None);
        if !report.violations.is_empty() {
            tell(&report, 1);
            panic!("seed {seed} breaks a promise");
        }
        left.retain(|work| !report.faults.contains_key(work));
        if left.is_empty() {
            return;
        }
    }
    panic!("no seed meets {left:?}");
}

#[test]
fn simulated_memory_shortages_are_deterministic_across_threads() {
    let seed = seeds().next().unwrap();
    let run = || {
        let report = run_seed(seed, None);
        (report.trace, report.faults)
    };
    let (here, beside) = std::thread::scope(|scope| {
        let beside = scope.spawn(run);
        ([run(), run()], beside.join().unwrap())
    });
    assert!(
        beside.1.keys().any(|fault| REFUSED.contains(fault)),
        "{beside:?}"
    );
    assert_eq!(here, [beside.clone(), beside]);
}

//! Seeds in which memory runs short: they meet the refusals of `maxmemory`, and keep every promise.

use std::collections::BTreeSet;

use redynamo::base::rng::Rng;
use redynamo::sim::SimConfig;

use super::campaign::{run_seed, tell};

/// The work that has to be refused, each kind at another place.
const REFUSED: [&str; 5] = [
    "OOM for a commit",
    "OOM for a read",
    "OOM for a union",
    "OOM for a value",
    "OOM for a split read",
];

/// How many seeds with a shortage may be needed for all of that.
const MOST: usize = 40;

fn seeds() -> impl Iterator<Item = u64> {
    (0..).filter(|seed| {
        let config = SimConfig::draw(&mut Rng::new(*seed));
        config.faults.shortage >= 0.1 && config.old.is_empty()
    })
}

#[test]
fn seeds_meet_refusals_for_memory_at_every_place() {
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
fn a_shortage_is_the_same_in_any_thread_and_beside_others() {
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

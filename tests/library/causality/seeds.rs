//! Runs a randomized test over many seeds.

use std::collections::BTreeMap;
use std::env;
use std::fmt;
use std::thread;

/// The result of one seed. An error names the violation.
pub type Outcome = Result<(), &'static str>;

/// Asserts that `run` succeeds for every seed.
pub fn holds(name: &str, seeds: u64, run: impl Fn(u64) -> Outcome) {
    let tally = Tally::of(number("REDYNAMO_SEEDS").unwrap_or(seeds), run, false);
    println!("{name}: {tally}");
    if let Some((seed, what)) = tally.first {
        panic!(
            "{name}: seed {seed}: {what}. Again with: REDYNAMO_SEED={seed} cargo test --test library causality::"
        );
    }
}

/// Asserts that `run`, which has a deliberate bug, fails for some seed.
pub fn is_caught(name: &str, seeds: u64, run: impl Fn(u64) -> Outcome) {
    // Stop at the first failure, unless `REDYNAMO_SEEDS` requests statistics. That variable can only raise the number of seeds.
    let asked = number("REDYNAMO_SEEDS");
    let tally = Tally::of(asked.unwrap_or(seeds).max(seeds), run, asked.is_none());
    println!("{name} (wrong on purpose): {tally}");
    assert!(
        tally.first.is_some() || tally.runs == 1,
        "{name}: none of {} runs noticed the wrong rule",
        tally.runs
    );
}

/// Counts of runs and failures.
struct Tally {
    runs: u64,
    failures: BTreeMap<&'static str, u64>,
    first: Option<(u64, &'static str)>,
}

impl Tally {
    fn of(count: u64, run: impl Fn(u64) -> Outcome, until_one_fails: bool) -> Tally {
        let seeds = number("REDYNAMO_SEED").map_or(0..count, |seed| seed..seed.saturating_add(1));
        let mut tally = Tally {
            runs: 0,
            failures: BTreeMap::new(),
            first: None,
        };
        for seed in seeds {
            let _naming = NameOnPanic(seed);
            tally.runs += 1;
            if let Err(what) = run(seed) {
                *tally.failures.entry(what).or_default() += 1;
                tally.first.get_or_insert((seed, what));
                if until_one_fails {
                    break;
                }
            }
        }
        tally
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} runs", self.runs)?;
        self.failures
            .iter()
            .try_for_each(|(what, count)| write!(f, ", {count} {what}"))
    }
}

/// Prints the current seed if the test panics.
struct NameOnPanic(u64);

impl Drop for NameOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!(
                "panicked in seed {}: again with REDYNAMO_SEED={}",
                self.0, self.0
            );
        }
    }
}

fn number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, not {text}"))
    })
}

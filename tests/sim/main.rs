//! Deterministic simulation of whole clusters: each seed injects faults, heals them, and checks the result. See `simulator`.
//!
//! Environment variables:
//! - `REDYNAMO_ALL_SEEDS=1` runs five times the seeds of a plain `cargo test`, as `.ci/run` does.
//! - `REDYNAMO_SEEDS=n` runs n seeds, starting at `REDYNAMO_FIRST`.
//! - `REDYNAMO_SEED=k` replays one seed and prints its configuration. With it, `REDYNAMO_LOG=1` logs all events,
//!   `REDYNAMO_SHRINK=1` removes the faults that the failure does not need, and `REDYNAMO_BUG=Name` plants a bug.
//! - `REDYNAMO_COLLECTIONS=1` makes half of the commands use collections.
//! - `REDYNAMO_STILL=1` disables layout changes.
//! - `REDYNAMO_ALIKE=1` gives all databases the same N; `REDYNAMO_ALIKE=0` runs only seeds in which N differs.
//! - `REDYNAMO_ONLY_LINKS=1` disables crashes.
//!
//! The long run is `REDYNAMO_SEEDS=200000 cargo test --release --test sim seeds_keep -- --nocapture`.

// A scenario awaits a whole backup, whose futures nest deeply.
#![recursion_limit = "256"]
#![allow(
    clippy::unwrap_used,
    reason = "a helper of a test that cannot go on ends the test"
)]

mod addresses;
mod anomalies;
mod archive;
mod assertions;
mod backups;
mod batches;
mod caching;
mod campaign;
mod catch_up;
mod conflicts;
mod connections;
mod counters;
mod deposed;
mod discovery;
mod disk_reads;
mod expiring;
mod failover_events;
mod families;
mod fitness;
mod growth;
mod handoff;
mod handover;
mod hot_keys;
mod intents;
mod joined;
mod lagging;
mod large;
mod layouts;
mod leases;
mod linearizable;
mod links;
mod listings;
mod locks_and_queues;
mod lone_owner;
mod members;
mod merges;
mod messages;
mod outcomes;
mod plants;
mod power_cuts;
mod predictions;
mod ranked;
mod reads;
mod rejections;
mod removals;
mod returning;
mod scans;
mod scenarios;
mod search;
mod serializable;
mod shortage;
mod sick;
mod single_node;
mod sites;
mod sloppy_steps;
mod slow;
mod stand_ins;
mod step_faults;
mod streams;
mod succession;
mod swap;
mod takeover;
mod terms;
mod tombstones;
mod traffic;
mod transactions;
mod wait;
mod waiting;
mod wear;
mod whole_steps;
mod zones;

use std::future::Future;

use campaign::{choice, run_all, run_all_as, run_seed, shrink, tell};
use simulator::{Choice, Plant, run};
use support::{list_append, single_keys, wire};

/// How many seeds `.ci/run` runs.
const SEEDS: u64 = 100;

/// Runs `work` in simulated time, which advances only when all tasks are idle.
fn simulate<T>(work: impl Future<Output = T>) -> T {
    log_if_asked();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    simulator::assertions::watch(move || runtime.block_on(work))
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is a number, not {text}"))
    })
}

/// How many seeds a test of random faults runs: `all` in `.ci/run`, and a fifth of that in a plain `cargo test`.
fn seed_count(all: u64) -> u64 {
    let wants_all = number("REDYNAMO_ALL_SEEDS").is_some();
    number("REDYNAMO_SEEDS").unwrap_or(if wants_all { all } else { all.div_ceil(5) })
}

#[test]
fn random_simulation_seeds_keep_all_consistency_guarantees() {
    if let Some(seed) = number("REDYNAMO_SEED") {
        return replay(seed);
    }
    keep_promises(SEEDS, wants_collections());
}

/// A node left with a write that it had taken as a stand-in, and former owners retried an intent for ever.
#[test]
fn seeds_in_which_nodes_lose_their_partitions_keep_all_guarantees() {
    [17_990_874_928_596, 17_990_874_928_930]
        .into_iter()
        .for_each(replay);
}

/// A node had to forward a command a second time when its deadline had just passed, and the first node did not send it again.
#[test]
fn a_seed_whose_layouts_change_without_a_fault_refuses_no_command() {
    replay(17_991_223_469_430);
}

/// After a failed commit, a node read a packed key once for each of its elements.
#[test]
fn a_seed_with_a_failed_disk_reads_no_key_over_and_over() {
    replay(17_990_943_415_946);
}

/// With strict quorums, a broken link causes only refusals and unknown outcomes. An increment that a later coordinator has
/// already counted must return UNKNOWN, or two clients would get the same value.
#[test]
fn strict_quorums_stay_consistent_whatever_links_break() {
    let summary = run_all_as(
        0..seed_count(SEEDS / 10),
        &Choice {
            only_links: true,
            ..Choice::default()
        },
    );
    println!("{summary}");
    assert!(summary.failed.is_empty(), "seeds {:?}", summary.failed);
}

fn keep_promises(seeds: u64, collections: bool) {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let summary = run_all(first..first + seed_count(seeds), collections);
    println!("{summary}");
    assert!(summary.failed.is_empty(), "seeds {:?}", summary.failed);
}

fn wants_collections() -> bool {
    number("REDYNAMO_COLLECTIONS").is_some()
}

fn log_if_asked() {
    if number("REDYNAMO_LOG").is_some() {
        let log = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::TRACE)
            .without_time()
            .with_ansi(false);
        _ = log.with_writer(std::io::stderr).try_init();
    }
}

fn replay(seed: u64) {
    log_if_asked();
    let bug = std::env::var("REDYNAMO_BUG").ok();
    let plant = Plant::ALL.iter().copied().find(|plant| {
        bug.as_ref()
            .is_some_and(|name| *name == format!("{plant:?}"))
    });
    let mut report = simulate(run(
        seed,
        &Choice {
            plant,
            ..choice(wants_collections())
        },
    ));
    if report.violations.is_empty() {
        return println!("{report:#?}");
    }
    if number("REDYNAMO_SHRINK").is_some() {
        report = shrink(report);
    }
    tell(&report, usize::MAX);
    panic!("seed {seed} breaks a promise");
}

#[test]
fn simulation_is_deterministic_so_one_seed_is_one_run() {
    for seed in [1, 7, 23, 40, 77] {
        let (one, other) = (run_seed(seed, None), run_seed(seed, None));
        assert_eq!(
            (one.trace, one.events, one.ops),
            (other.trace, other.events, other.ops)
        );
        assert!(one.events > 100, "{one:?}");
    }
}

/// Runs the simulation with clients that share sets, hashes and other collections.
#[test]
fn collections_keep_their_consistency_guarantees_under_overlapping_faults() {
    keep_promises(SEEDS / 10, true);
}

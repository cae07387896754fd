//! Whole clusters under a seed: chaos, calm, checks. See `redynamo::sim`.
//!
//! `REDYNAMO_SEEDS=n` runs n seeds, from `REDYNAMO_FIRST=k` on; `REDYNAMO_SEED=k` runs that one and tells what it drew.
//! `REDYNAMO_LOG=1` with it tells all that clients and nodes did; `REDYNAMO_SHRINK=1` leaves out all faults that it does not
//! take to fail; with `REDYNAMO_COLLECTIONS=1` half of the commands are about collections. `REDYNAMO_STILL=1` has nobody
//! change layouts, as it was when earlier seeds were found; `REDYNAMO_ALIKE=1` has all databases have one N,
//! `REDYNAMO_ALIKE=0` runs only those of the seeds in which they have not; `REDYNAMO_ONLY_LINKS=1` lets nobody end;
//! `REDYNAMO_BUG=Name` with a seed plants that bug.
//! The long run is
//! `REDYNAMO_SEEDS=200000 cargo test --release --test sim seeds_keep -- --nocapture`.

#![allow(
    clippy::unwrap_used,
    reason = "a helper of a test that cannot go on ends the test"
)]

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

mod addresses;
mod anomalies;
mod assertions;
mod caching;
mod campaign;
mod catch_up;
mod conflicts;
mod counters;
mod deposed;
mod expiring;
mod families;
mod former_scripts;
mod handoff;
mod handover;
mod intents;
mod large;
mod layouts;
mod leases;
mod linearizable;
mod links;
mod members;
mod outcomes;
mod plants;
mod ranked;
mod reads;
mod removals;
mod returning;
mod scenarios;
mod serializable;
mod shortage;
mod sloppy_steps;
mod slow;
mod streams;
mod succession;
mod swap;
mod takeover;
mod terms;
mod traffic;
mod transactions;
mod wait;
mod waiting;
mod wear;
mod whole_steps;
mod zones;

#[path = "../common/list_append/mod.rs"]
mod list_append;
#[path = "../common/single_keys/mod.rs"]
mod single_keys;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../common/wire.rs"]
mod wire;

use std::future::Future;

use campaign::{choice, run_all, run_all_as, run_seed, shrink, tell};
use redynamo::sim::{Choice, Plant, run};

/// How many seeds a plain `cargo test` runs.
const SEEDS: u64 = 100;

/// Runs `work` where time passes only when nobody has anything to do.
fn simulate<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    redynamo::sim::assertions::watch(move || runtime.block_on(work))
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is a number, not {text}"))
    })
}

#[test]
fn seeds_keep_every_promise() {
    if let Some(seed) = number("REDYNAMO_SEED") {
        return replay(seed);
    }
    keep_promises(SEEDS, wants_collections());
}

/// Strict clients notice a broken link by refusals and unknown outcomes, and by nothing else.
/// An increment that a later coordinator has already counted must be UNKNOWN, or two clients get one number.
#[test]
fn strict_databases_are_exact_whatever_links_break() {
    let summary = run_all_as(
        0..number("REDYNAMO_SEEDS").unwrap_or(SEEDS / 10),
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
    let summary = run_all(
        first..first + number("REDYNAMO_SEEDS").unwrap_or(seeds),
        collections,
    );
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
        log.with_writer(std::io::stderr).init();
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
fn one_seed_is_one_run() {
    for seed in [1, 7, 23, 40, 77] {
        let (one, other) = (run_seed(seed, None), run_seed(seed, None));
        assert_eq!(
            (one.trace, one.events, one.ops),
            (other.trace, other.events, other.ops)
        );
        assert!(one.events > 100, "{one:?}");
    }
}

/// Whole clusters whose clients share sets, hashes and whatever else has elements.
#[test]
fn collections_keep_their_promises_under_overlapping_faults() {
    keep_promises(SEEDS / 10, true);
}

//! Invariant assertions in simulated nodes: they catch planted bugs before the history checkers do, and always fail the run.

use redynamo::base::invariant;
use redynamo::base::rng::Rng;
use simulator::{Choice, Plant, SimConfig, run};

use super::campaign::run_watched;
use super::simulate;

/// The number of suitable seeds tried per planted bug. Nearly every such seed exposes these bugs.
const TRIES: usize = 5;

/// Passes if the first violation of some seed is a failed assertion with this message.
fn is_asserted_first(plant: Plant, message: &str) {
    let choice = Choice {
        plant: Some(plant),
        collections: plant.is_about_collections(),
        ..Choice::default()
    };
    let can_show = |seed: &u64| {
        let config = SimConfig::draw(&mut Rng::new(*seed));
        plant.shows_in(&config) && config.old.is_empty()
    };
    for seed in (0..).filter(can_show).take(TRIES) {
        let report = run_watched(seed, &choice);
        let first = report.violations.first();
        let by_checkers = report.violations.len() - report.failed_assertions.len();
        println!(
            "{plant:?}, seed {seed}: {by_checkers} violations by checkers, first of all {first:?}"
        );
        if first.is_some_and(|first| {
            report.failed_assertions.contains(first) && first.contains(message)
        }) {
            return;
        }
    }
    panic!("no assertion catches {plant:?} first");
}

#[test]
fn an_assertion_catches_a_sync_that_merges_the_clock_before_the_rows() {
    is_asserted_first(
        Plant::ClockBeforeRows,
        "merged a peer's clock before verifying",
    );
}

#[test]
fn an_assertion_catches_an_owner_that_forgets_a_term_it_granted() {
    is_asserted_first(Plant::TermsForgotten, "was granted, and");
}

#[test]
fn an_assertion_catches_a_batch_that_lost_a_row() {
    is_asserted_first(Plant::BatchTorn, "src/replica/audit.rs");
}

#[test]
fn an_assertion_catches_a_missing_index_row() {
    is_asserted_first(Plant::PlacesForgotten, "lacks its index row");
}

fn fail_in_a_task() {
    tokio::spawn(async { invariant::fail(format_args!("the rule is broken")) });
}

#[test]
fn an_assertion_failure_in_a_task_is_reported_only_for_its_own_seed() {
    let choice = Choice::default();
    let report = simulate(async {
        fail_in_a_task();
        run(1, &choice).await
    });
    assert_eq!(report.violations, report.failed_assertions);
    assert!(matches!(&report.violations[..], [only] if only.ends_with("the rule is broken")));
    assert_eq!(run_watched(1, &choice).violations, [""; 0]);
}

#[test]
#[should_panic(expected = "the rule is broken")]
fn an_assertion_failure_in_a_spawned_task_fails_the_test() {
    simulate(async {
        fail_in_a_task();
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    });
}

//! The simulator must detect every planted bug, by a scripted scenario or by a bounded search of seeds. [`proof`] assigns the
//! method.
//!
//! `REDYNAMO_BUG=Name,Other` limits these tests to the named bugs. `REDYNAMO_COUNT=n` measures detection rates: each scenario
//! runs with n seeds, and each search counts how many of n seeds expose the bug: `REDYNAMO_COUNT=100 cargo test --release --test
//! sim plants:: -- --include-ignored --skip long:: --nocapture`.

mod amnesia;
mod deposal;
mod ownership;
mod quorums;
mod scenario;
pub mod search;
pub mod steps;

use std::sync::Mutex;

use simulator::{Plant, SimConfig};

use self::scenario::Scenario;
use super::number;

/// How a planted bug is detected.
enum Proof {
    /// Many suitable random seeds expose the bug.
    Search,
    /// A scenario exposes the bug. Few random seeds do, so the search runs only with the long tests.
    ScenarioAndLongSearch(Scenario),
    /// Only a scenario exposes the bug: random faults almost never trigger it.
    Scenario(Scenario),
}

fn proof(plant: Plant) -> Proof {
    use Proof::{Scenario, ScenarioAndLongSearch as Both};
    match plant {
        Plant::SilenceIsConsent => Both(quorums::no_owner_answers),
        Plant::RefusalIsConsent => Scenario(quorums::an_owner_refuses),
        Plant::CountedTwice => Scenario(quorums::one_of_four_owners_answers),
        Plant::BatchUnapplied => Both(quorums::one_owner_acknowledges_many_writes),
        Plant::ClearNotReceived => Both(quorums::the_coordinator_dies_after_a_flush),
        Plant::OneNForAll => Both(quorums::a_sole_owner_dies),
        Plant::AddressTakenForMember => Both(quorums::an_owner_returns_at_the_address_of_another),
        Plant::ProxyUnanswered => Both(deposal::a_node_coordinates_a_region_that_it_does_not_own),
        Plant::RowsWithoutDeletions => Scenario(deposal::a_deposed_coordinator_reads),

        Plant::WipeUnnoticed | Plant::AmnesiaIgnored => Both(amnesia::an_owner_loses_its_disk),
        Plant::BootUnnoticed => Scenario(amnesia::an_owner_loses_unsynced_writes),

        Plant::DeposedNotReceived => Scenario(deposal::both_coordinators_grant_a_lock),
        Plant::ConflictNotReceived => Scenario(deposal::a_late_write_precedes_a_conditional_one),
        Plant::ClaimsGrantedBlindly => Scenario(deposal::both_coordinators_write_in_turn),
        Plant::TermsForgotten => Scenario(deposal::the_granter_of_a_term_restarts),
        Plant::RowsUnasked => Both(deposal::a_deposed_coordinator_reads),
        Plant::RepairByTime => Both(deposal::a_deposed_coordinator_reads_siblings),
        Plant::CommandsWithoutEnd => Both(deposal::a_forwarded_command_arrives_late),
        Plant::LeaseTooLong => Both(deposal::a_lease_holder_is_deposed),
        Plant::OwnEyesOnly => Scenario(deposal::a_node_reaches_the_owners_only_through_another),
        Plant::PauseUnnoticed => Both(deposal::a_lease_holder_is_paused),
        Plant::LeaseKeptOverLayouts => Both(deposal::a_lease_holder_is_deposed_in_a_new_layout),

        Plant::HeldInWordOnly | Plant::FormerOwnersForget => {
            Both(ownership::the_next_owner_cannot_pull)
        }
        Plant::NewOwnersSkipped => Both(ownership::an_owner_dies_once_it_was_pulled_from),
        Plant::LayoutNotReceived => Both(ownership::an_owner_does_not_hear_that_it_was_replaced),
        Plant::OrderAloneUnpulled => Scenario(ownership::a_database_gets_more_owners),
        Plant::RemovedNodeAccepted => Both(ownership::a_paused_node_is_removed),

        Plant::SupersededForgotten
        | Plant::AcknowledgedUnapplied
        | Plant::StandInCountsAsOwner
        | Plant::ForwardedTwice
        | Plant::RetriedBlindly
        | Plant::ClockBeforeRows
        | Plant::ClockAfterTrees
        | Plant::SyncIgnoresDeletions
        | Plant::TreesAlwaysEqual
        | Plant::SyncedRowsStale
        | Plant::PagesCutShort
        | Plant::KeyRangesSkipped
        | Plant::ClearReachesTooFar
        | Plant::PulledInWordOnly
        | Plant::PatchOverNothing
        | Plant::SectorsUnwritten
        | Plant::PartsMisplaced
        | Plant::HintWithoutRows
        | Plant::RowsForgottenWithoutClock
        | Plant::DiskLies
        | Plant::BatchTorn
        | Plant::NotesForgotten
        | Plant::DotsReused
        | Plant::ScoresSentAsValues
        | Plant::PlacesForgotten
        | Plant::DeadlinesNotSent
        | Plant::WaitBelievesAll
        | Plant::ScansCutShort
        | Plant::FewerOwnersUncompared
        | Plant::PagesTakenForAll
        | Plant::RowsMisplaced
        | Plant::ReapedUnasked
        | Plant::JoinKeepsWeight
        | Plant::DelayTakenForSkew
        | Plant::RowsSoughtFromTheFirst => Proof::Search,
    }
}

fn check_all(check: impl Fn(Plant) -> Option<Result<String, String>> + Sync) {
    check_each(Plant::ALL, check);
}

/// Checks every one of `bugs` for which `check` has a result, on all cores, and prints the results.
fn check_each<Bug: Copy + std::fmt::Debug + Sync>(
    bugs: &[Bug],
    check: impl Fn(Bug) -> Option<Result<String, String>> + Sync,
) {
    let only = std::env::var("REDYNAMO_BUG").ok();
    let is_wanted = |plant: &&Bug| {
        only.as_ref()
            .is_none_or(|only| only.split(',').any(|name| name == format!("{plant:?}")))
    };
    let plants = Mutex::new(bugs.iter().filter(is_wanted).copied());
    let next = || plants.lock().unwrap().next();
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(plant) = next() {
                    match check(plant) {
                        Some(Ok(how)) => println!("{plant:?}: {how}"),
                        Some(Err(why)) => {
                            failures.lock().unwrap().push(format!("{plant:?}: {why}"))
                        }
                        None => {}
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Searches for a bug, first among the seeds that suit it.
fn search_suited(plant: Plant) -> Result<String, String> {
    let suits = |config: &SimConfig| search::suits(plant, config);
    search::find(plant, search::candidates(plant, suits))
}

#[test]
fn scenarios_fail_with_their_injected_bug_and_pass_without_it() {
    let seeds = number("REDYNAMO_COUNT").unwrap_or(2);
    check_all(|plant| match proof(plant) {
        Proof::Scenario(run) | Proof::ScenarioAndLongSearch(run) => {
            Some(scenario::check(run, plant, 0..seeds))
        }
        Proof::Search => None,
    });
}

#[test]
#[ignore = "slow: searches for a seed"]
fn random_seeds_detect_every_injected_bug_that_has_no_scripted_scenario() {
    check_all(|plant| matches!(proof(plant), Proof::Search).then(|| search_suited(plant)));
}

mod long {
    use super::{Proof, check_all, proof, search, search_suited};

    #[test]
    #[ignore = "long: hundreds of seeds"]
    fn random_seeds_also_detect_injected_bugs_that_have_a_scripted_scenario() {
        check_all(|plant| {
            let is_rare = matches!(proof(plant), Proof::ScenarioAndLongSearch(_));
            is_rare.then(|| search_suited(plant))
        });
    }

    /// Uses the seeds of an ordinary run, which include large and slow clusters.
    #[test]
    #[ignore = "long: hundreds of seeds"]
    fn the_first_thousand_seeds_detect_every_injected_bug_that_has_no_scripted_scenario() {
        check_all(|plant| {
            let seeds = search::ordinary(plant);
            matches!(proof(plant), Proof::Search).then(|| search::find(plant, seeds))
        });
    }
}

//! The search for a seed that shows a planted bug.
//!
//! Any code change alters the history of every seed, so no seeds are hard-coded. Generating a configuration takes microseconds
//! and running it a fraction of a second, so a search generates many and first runs those likely to expose the bug. They run
//! unmodified: `REDYNAMO_SEED` and `REDYNAMO_BUG` replay them.

use std::time::Duration;

use redynamo::base::rng::Rng;
use simulator::config::Second;
use simulator::{Choice, Plant, SimConfig};

use crate::campaign::{choice, cpu_time, run_watched};
use crate::number;

/// The maximum number of preselected seeds that a search runs. If one in twenty exposes the bug, one search in 28,000 misses it.
const SUITED: usize = 200;

/// The maximum number of configurations that a search generates, so that it ends even if none matches.
const DRAWS: u64 = 20_000_000;

/// The seeds whose configuration is `wanted`, in ascending order.
fn seeds(wanted: impl Fn(&SimConfig) -> bool) -> impl Iterator<Item = u64> {
    (0..DRAWS).filter(move |seed| wanted(&SimConfig::draw(&mut Rng::new(*seed))))
}

/// Those of the first thousand seeds that can show a bug.
pub fn ordinary(plant: Plant) -> impl Iterator<Item = u64> {
    (0..1_000).filter(move |seed| plant.shows_in(&SimConfig::draw(&mut Rng::new(*seed))))
}

/// Returns the seeds to try: first those that match `suits`, then ordinary ones in case that heuristic is outdated.
pub fn candidates(plant: Plant, suits: impl Fn(&SimConfig) -> bool) -> impl Iterator<Item = u64> {
    let suited = seeds(move |config| plant.shows_in(config) && suits(config));
    suited.take(SUITED).chain(ordinary(plant))
}

/// Whether runs of `config` are cheap, and show the bug often.
pub fn suits(plant: Plant, config: &SimConfig) -> bool {
    let faults = &config.faults;
    let needs_old = matches!(
        plant,
        Plant::PagesTakenForAll
            | Plant::RowsMisplaced
            | Plant::RowsSoughtFromTheFirst
            | Plant::ReapedUnasked
    );
    let is_frequent = match plant {
        _ if config.contended => false,
        Plant::SilenceIsConsent
        | Plant::ClearNotReceived
        | Plant::OneNForAll
        | Plant::WipeUnnoticed
        | Plant::AmnesiaIgnored => is_ambushed(config) && config.operators.count == 0,
        Plant::HeldInWordOnly
        | Plant::LayoutNotReceived
        | Plant::NewOwnersSkipped
        | Plant::FormerOwnersForget
        | Plant::LeaseKeptOverLayouts => is_ambushed(config) && config.nodes > config.owners(),
        Plant::PauseUnnoticed => is_lively(config) && faults.crashes + faults.cuts == 0,
        Plant::SupersededForgotten
        | Plant::AcknowledgedUnapplied
        | Plant::StandInCountsAsOwner
        | Plant::RowsUnasked
        | Plant::RepairByTime
        | Plant::PulledInWordOnly
        | Plant::LeaseTooLong => is_ambushed(config),
        Plant::BatchUnapplied => is_ambushed(config) && config.options.write_quorum > 1,
        // Removing a dead node needs W > 1, so unfenced writes need more nodes than a cheap run has.
        Plant::RemovedNodeAccepted => {
            return config.nodes == 5
                && config.owners() == 4
                && !config.writes_meet()
                && config.old.is_empty()
                && is_ambushed(config);
        }
        Plant::DiskLies => faults.blackouts,
        Plant::DotsReused => faults.crashes == 2,
        Plant::RowsForgottenWithoutClock => is_lively(config) && faults.crashes == 2,
        Plant::ProxyUnanswered => faults.crashes == 2 && config.think < Duration::from_millis(40),
        Plant::FewerOwnersUncompared => {
            let has_more = |second: Second| second.replicas > config.replicas;
            config.replicas > 1 && config.second.is_some_and(has_more) && faults.weather.loss > 0.1
        }
        Plant::PagesTakenForAll | Plant::RowsMisplaced => {
            config.page <= 4 << 10 && faults.crashes > 0 && faults.wipes && config.forgets()
        }
        Plant::ReapedUnasked => is_ambushed(config) && faults.skew_ms == 0,
        Plant::JoinKeepsWeight => config.nodes > config.most_owners() && config.clients == 2,
        Plant::DelayTakenForSkew | Plant::CommandsWithoutEnd => faults.pauses == 2,
        Plant::ClearReachesTooFar | Plant::WaitBelievesAll => {
            is_lively(config) && faults.weather.loss > 0.05 && faults.nobody_ends()
        }
        // Almost any run exposes the remaining bugs, so pick short runs.
        _ => config.clients == 2 && config.chaos < Duration::from_secs(7),
    };
    // Steps hide these bugs.
    let needs_unfenced = matches!(plant, Plant::ProxyUnanswered | Plant::CommandsWithoutEnd);
    let is_unfenced = !config.writes_meet() && config.quorums_meet() && config.all_strict();
    is_cheap(config)
        && (is_unfenced || !needs_unfenced)
        && (needs_old || config.old.is_empty())
        && is_frequent
}

/// Whether a run has few nodes, no long faults and no large collections.
pub fn is_cheap(config: &SimConfig) -> bool {
    config.nodes <= 4 && config.faults.longest.is_zero() && config.old.iter().sum::<u64>() < 2_000
}

/// Returns whether a busy single-partition cluster gets targeted faults (ambushes), and no random crashes, link failures or
/// pauses.
pub fn is_ambushed(config: &SimConfig) -> bool {
    let faults = &config.faults;
    is_lively(config) && faults.ambushes > 0 && faults.crashes + faults.cuts + faults.pauses == 0
}

/// Whether clients write much to one partition, and its coordinator is replaced sooner than syncs repair its replicas.
fn is_lively(config: &SimConfig) -> bool {
    config.partitions.count() == 1
        && config.think < Duration::from_millis(50)
        && config.options.failure_timeout < Duration::from_millis(600)
        && config.options.sync_interval > Duration::from_millis(1_000)
}

/// Runs `seeds` until one shows the bug, and describes it. With `REDYNAMO_COUNT` it counts those that do.
pub fn find(plant: Plant, seeds: impl Iterator<Item = u64>) -> Result<String, String> {
    let began = cpu_time();
    let spent = || format!("{:.1} s of CPU", (cpu_time() - began).as_secs_f64());
    if let Some(count) = number("REDYNAMO_COUNT") {
        let seeds: Vec<u64> = seeds.take(count as usize).collect();
        let shown = seeds.iter().filter(|seed| shows(plant, **seed).is_some());
        let shown: Vec<&u64> = shown.collect();
        let (hits, tries) = (shown.len(), seeds.len());
        return Ok(format!("{hits} of {tries}, {}: {shown:?}", spent()));
    }
    let mut tries = 0;
    for seed in seeds {
        tries += 1;
        if let Some(line) = shows(plant, seed) {
            return Ok(format!("try {tries}, {}, seed {seed}: {line}", spent()));
        }
    }
    Err(format!("none of {tries} seeds shows it"))
}

/// Returns a seed's first violation with the planted bug, provided that the seed passes without it.
fn shows(plant: Plant, seed: u64) -> Option<String> {
    let collections = plant.is_about_collections();
    let run = |plant| {
        let choice = Choice {
            plant,
            ..choice(collections)
        };
        run_watched(seed, &choice)
    };
    // Ignore the nodes' own assertions: the history checkers must detect the bug unaided.
    let report = run(Some(plant));
    let mut violations = report.violations.iter();
    let violation = violations.find(|it| !report.failed_assertions.contains(it))?;
    let line = violation.lines().next().unwrap_or_default().to_owned();
    run(None).violations.is_empty().then_some(line)
}

//! One simulation run: a workload under faults, then recovery, then checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::assertions;
use super::check;
use super::clients::{Asking, SimClient, ask_as};
use super::collections;
use super::config::{SimConfig, Weather};
use super::history::{
    Deed, History, Op, Outcome, SimKey, check_appends, check_contexts, check_counter,
    check_numbers, check_plain, check_reads, check_shown,
};
use super::layouts::Operators;
use super::nemesis::{self, FaultName};
use super::old;
use super::plant::Plant;
use super::sequential::{check_lock, check_moved, check_order, check_own};
use super::shortage::Shortage;
use super::streams;
use super::world::World;
use redynamo_base::id::Db;
use redynamo_base::rng::Rng;
use redynamo_causality::{Cell, Payload};
use redynamo_commands::core::session::Quorum;
use redynamo_model::SizeThresholds;
use redynamo_model::VisibleRow;

/// The time allowed for recovery after all faults have ended.
const HEALING: Duration = Duration::from_secs(60);
/// The time allowed for coordinators to establish their terms after all faults have ended.
const SETTLES_WITHIN: Duration = Duration::from_secs(1);

/// Each preloaded collection with at least this many elements extends the time allowed for recovery by `MOVING_A_MEMBER` per
/// element. Moving it is slow: an anti-entropy message may hold only a dozen elements, and successive layout changes may move
/// them several times.
const LARGE: u64 = 10_000;
const MOVING_A_MEMBER: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub struct Report {
    pub seed: u64,
    /// The configuration generated from the seed.
    pub config: SimConfig,
    /// The invariant violations in order of discovery; empty if the run passed.
    pub violations: Vec<String>,
    /// The violations found by assertions rather than by checkers.
    pub failed_assertions: Vec<String>,
    /// A hash of all requests and responses. The same seed gives the same hash.
    pub trace: u64,
    /// The number of events hashed into `trace`.
    pub events: u64,
    /// The total number of commands, and the counts by outcome: done, not done, unknown.
    pub ops: (usize, [usize; 3]),
    /// The number of failed or indeterminate commands, by error text.
    pub refusals: BTreeMap<String, u64>,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// How many faults of each kind happened.
    pub faults: BTreeMap<&'static str, u64>,
    /// The injected faults that a replay can omit individually.
    pub named_faults: Vec<FaultName>,
}

/// The options of a run besides its seed.
#[derive(Debug, Clone, Default)]
pub struct Choice {
    /// A deliberate bug to inject, to test that the simulator detects it.
    pub plant: Option<Plant>,
    /// The faults to omit, for minimizing a failing run.
    pub left_out: BTreeSet<FaultName>,
    /// Whether half of the commands operate on collections.
    pub collections: bool,
    /// Disables membership and layout changes.
    pub still: bool,
    /// Gives all databases the same replication factor.
    pub alike: bool,
    /// Uses strict quorums and injects no crashes, only network and timing faults.
    pub only_links: bool,
    /// Runs anti-entropy rarely, so that it does not hide divergence between replicas.
    pub seldom_compared: bool,
}

/// Runs the simulation for `seed`. Call it under [`assertions::watch`], in a single-threaded Tokio runtime whose clock is paused.
pub async fn run(seed: u64, choice: &Choice) -> Report {
    let mut rng = Rng::new(seed);
    let mut config = SimConfig {
        collections: choice.collections,
        ..SimConfig::draw(&mut rng)
    };
    if choice.plant.is_some_and(|it| !it.is_about_large_values()) {
        // Disable large values: the planted bug cannot alter messages that are sent in pieces.
        config.text_sizes = SizeThresholds::default();
    }
    if choice.plant.is_some() {
        // Disable simulated memory shortages: a command refused for lack of memory cannot expose the planted bug.
        config.faults.shortage = 0.0;
    }
    if choice
        .plant
        .is_some_and(|it| it != Plant::AddressTakenForMember)
    {
        // Disable address changes. They make nodes exchange their membership in handshakes, which bypass the planted bug and
        // could mask it.
        config.faults.moves = false;
    }
    if choice.alike {
        config = config.alike();
    }
    if choice.still {
        config.operators = Operators::default();
    }
    if choice.only_links {
        config = config.only_links();
    }
    if choice.seldom_compared {
        config.options.sync_interval = Duration::from_secs(15);
    }
    let began = Instant::now();
    let world = World::new(config, rng, choice.plant);
    world.leave_out(&choice.left_out);
    let history = Arc::new(Mutex::new(History::default()));
    world.start_all();
    let failed_assertions = Arc::new(Mutex::new(Vec::new()));
    let watching = [
        tokio::spawn(watch_clocks(world.clone())),
        tokio::spawn(watch_assertions(world.clone(), failed_assertions.clone())),
    ];
    let note = |found: Vec<String>| {
        note_assertions(&world, &failed_assertions);
        found
            .into_iter()
            .for_each(|why| world.oracle.lock().violate(why));
    };
    let rested = async {
        chaos(&world, &history).await?;
        calm(&world).await
    };
    match rested.await {
        Ok(()) => {
            // Check the histories even if replicas diverge, to show the effect on clients.
            let converged = converge(&world).await;
            streams::drain(&world, &history).await;
            // Consumer group reads are writes, so wait for them to replicate.
            sleep(world.config.options.sync_interval).await;
            let mut found = Vec::from_iter(converged.err());
            found.extend(checks(&world, &history.lock()));
            found.extend(world.drained_nodes_can_join().err());
            found.extend(check::survives_a_restart(&world).err());
            note(found);
        }
        Err(why) => note(vec![why]),
    }
    watching.iter().for_each(JoinHandle::abort);
    world.end();
    note_assertions(&world, &failed_assertions);
    let failed_assertions = std::mem::take(&mut *failed_assertions.lock());
    let oracle = world.oracle.lock();
    let mut violations = oracle.violations().to_vec();
    if world.config.drift == 0 {
        // Check that no command takes effect long after its reply. Allow two peer timeouts: a broken link returns `UNKNOWN` at
        // once, but the forwarded command may still start within that time.
        violations.extend(
            oracle
                .nothing_is_late(2 * world.config.options.peer_timeout.as_millis() as u64)
                .err(),
        );
    }
    let (trace, events) = oracle.traced();
    let ops = history.lock().counts();
    let refusals = history.lock().refusals().clone();
    let simulated = began.elapsed();
    let config = world.config.clone();
    let faults = world.faults();
    let named_faults = world.happened();
    Report {
        seed,
        config,
        violations,
        failed_assertions,
        trace,
        events,
        ops,
        refusals,
        simulated,
        faults,
        named_faults,
    }
}

/// Periodically copies assertion failures into the run's list of violations, so that the list is roughly chronological.
async fn watch_assertions(world: Arc<World>, failed: Arc<Mutex<Vec<String>>>) {
    loop {
        sleep(Duration::from_millis(250)).await;
        note_assertions(&world, &failed);
    }
}

fn note_assertions(world: &World, failed: &Mutex<Vec<String>>) {
    for why in assertions::take() {
        failed.lock().push(why.clone());
        world.oracle.lock().violate(why);
    }
}

/// Checks measured clock offsets throughout the run. The next ping corrects a wrong offset, so a final check would miss it.
async fn watch_clocks(world: Arc<World>) {
    loop {
        sleep(Duration::from_millis(250)).await;
        if let Err(why) = check::clocks_are_judged_right(&world) {
            return world.oracle.lock().violate(why);
        }
    }
}

async fn chaos(world: &Arc<World>, history: &Arc<Mutex<History>>) -> Result<(), String> {
    if world.config.is_calm() && !world.settled(HEALING).await {
        return Err("nodes that nothing disturbs are not ready".into());
    }
    if !world.config.old.is_empty() {
        if !world.settled(HEALING).await {
            return Err("nodes that nothing has disturbed yet are not ready".into());
        }
        world.net.set_weather(Weather {
            delay_ms: 3,
            ..Weather::default()
        });
        old::fill(world, history).await?;
        world.net.set_weather(world.config.faults.weather);
    }
    let faults = nemesis::unleash(world);
    let chance = world.config.faults.shortage;
    let _shortage = (chance > 0.0).then(|| Shortage::begin(chance, world.fork()));
    let end = Instant::now() + world.config.chaos;
    let mut clients: JoinSet<()> = (0..world.config.clients)
        .map(|number| SimClient::new(world, history, number).run_until(end))
        .collect();
    while let Some(ended) = clients.join_next().await {
        ended.map_err(|error| format!("a client ended badly: {error}"))?;
        // Faults continue until all clients have received their last reply.
    }
    drop(faults);
    Ok(())
}

fn healing_time(world: &World) -> Duration {
    let large: u64 = world
        .config
        .old
        .iter()
        .filter(|members| **members >= LARGE)
        .sum();
    HEALING + MOVING_A_MEMBER * large as u32
}

/// Returns the time to allow for pending expiry and repair.
fn resting_time(world: &World) -> Duration {
    Duration::from_secs(2) + 4 * world.config.options.max_skew
}

/// Ends all faults and waits until every node serves requests.
async fn calm(world: &Arc<World>) -> Result<(), String> {
    world.calm();
    let timeout = healing_time(world);
    world.rests(timeout).await?;
    if !world.settled(timeout).await {
        return Err(format!(
            "nodes are not ready although all is calm:{}",
            world.unready()
        ));
    }
    sleep(resting_time(world)).await;
    for (at, strict) in world
        .members()
        .into_iter()
        .flat_map(|at| [(at, false), (at, true)])
    {
        let key = format!("calm{at}{strict}");
        let quorum = Quorum {
            strict: Some(strict),
            ..Quorum::default()
        };
        let asking = Asking {
            db: Db(0),
            quorum,
            wrote: None,
        };
        let received = ask_as(world, at, asking, &[b"SET", key.as_bytes(), b"1"]).await;
        if received.outcome != Outcome::Done {
            return Err(format!(
                "node {at} does not serve although all is calm: {:?}",
                received.reply
            ));
        }
    }
    // The test writes above may have shown an idle coordinator that it was deposed. Wait until it has a new term.
    coordinators_settle(world).await
}

/// Waits until all replicas have converged.
async fn converge(world: &Arc<World>) -> Result<(), String> {
    let rest = resting_time(world);
    let end = Instant::now() + healing_time(world);
    loop {
        sleep(world.config.options.sync_interval).await;
        match check::converged(world).and_then(|()| check::given_back(world)) {
            Ok(()) => {
                check::sound(world)?;
                coordinators_settle(world).await?;
                // Wait for imminent expiries: a key that expires between two counts would make them differ.
                let end = Instant::now() + 2 * rest;
                while check::ends_within(world, rest)? && Instant::now() < end {
                    sleep(world.config.options.sync_interval).await;
                }
                return check::listed(world).await;
            }
            Err(why) if Instant::now() >= end => return Err(why),
            Err(_) => {}
        }
    }
}

/// Waits until all nodes agree on the coordinators and these hold their terms, for [`SETTLES_WITHIN`] at most.
async fn coordinators_settle(world: &World) -> Result<(), String> {
    let end = Instant::now() + SETTLES_WITHIN;
    while check::agree(world).is_err() && Instant::now() < end {
        sleep(SETTLES_WITHIN / 50).await;
    }
    check::agree(world)
}

fn checks(world: &World, history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    for (key, ops) in history.keys() {
        if let Err(why) = check_key(world, history, key, ops) {
            let received: Vec<String> = ops.iter().map(|op| format!("\n    {op:?}")).collect();
            violations.push(format!(
                "{}: {why}{}",
                String::from_utf8_lossy(key),
                received.concat()
            ));
        }
    }
    violations
}

fn check_key(world: &World, history: &History, key: &SimKey, ops: &[Op]) -> Result<(), String> {
    if matches!(
        key.first(),
        Some(b'k' | b'h' | b'g' | b'x' | b'y' | b'z' | b'p')
    ) {
        return collections::check(world, key, ops);
    }
    let db = Db(u8::from(key.starts_with(b"f")));
    let cell = check::cell_of(world, db, key)?;
    let last = values_of(&cell);
    let config = &world.config;
    let client = ops.first().map_or(0, |op| op.client);
    match key.first() {
        Some(b'r') => {
            check_contexts(ops, &last)?;
            if config.all_strict() && config.reads_meet(0) {
                check_reads(ops)
            } else {
                Ok(())
            }
        }
        Some(b's' | b'f') => {
            let follow = config.all_follow();
            let meet = config.all_follow() && config.reads_meet(0);
            check_plain(ops, &last, &world.oracle.lock(), meet)?;
            check_order(ops, &last, follow, meet)
        }
        Some(b'q') => check_own(
            ops,
            &last,
            config.writes_follow(client),
            config.reads_meet(client),
        ),
        Some(b'l') => check_lock(ops, &last, config.writes_meet()),
        Some(b'm')
            if key.ends_with(b"a") && config.writes_follow(client) && config.reads_meet(client) =>
        {
            let other: SimKey = [&key[..key.len() - 1], b"b"].concat().into();
            let there = values_of(&*check::cell_of(world, db, &other)?);
            check_moved(ops, history.of(&other), [&last, &there])
        }
        Some(b'm') => Ok(()),
        // Skip the check of TTL extensions: with this much clock skew, the key may legitimately have expired before its TTL was
        // extended.
        Some(b'b') if config.faults.skew_ms > config.options.max_skew.as_millis() as u64 / 2 => {
            Ok(())
        }
        Some(b'b') => old::check_prolonged(ops, &last),
        Some(b'a') => {
            check_appends(ops, &last, config.is_calm())?;
            let shown = VisibleRow::from_versions(cell.versions(), 0)
                .map(|visible| visible.resolved_value())
                .unwrap_or_default();
            // Check the value that `GET` shows only if no node crashes. After a crash, an `APPEND` with an unknown outcome may
            // survive as a sibling.
            if config.all_follow() && config.faults.nobody_ends() {
                check_shown(ops, shown.inline_bytes())
            } else {
                Ok(())
            }
        }
        Some(b'n') if config.all_follow() => check_numbers(ops, number_of(&cell)?),
        Some(b'n') => Ok(()),
        Some(b'c' | b'd') => check_counter(ops, number_of(&cell)?),
        _ if last.is_empty() => Ok(()),
        _ => Err(format!("{last:?} has expired and is there: {cell:?}")),
    }?;
    if config.is_calm() {
        check_calm(ops, &cell)
    } else {
        Ok(())
    }
}

/// Checks that a fault-free run produced no failed commands, unknown outcomes or unexpected siblings.
fn check_calm(ops: &[Op], cell: &Cell) -> Result<(), String> {
    let has_failed = |op: &&Op| op.outcome != Outcome::Done && op.deed != Deed::Move;
    if let Some(op) = ops.iter().find(has_failed) {
        return Err(format!("nothing went wrong and yet: {op:?}"));
    }
    let blind = ops.iter().any(|op| matches!(&op.deed, Deed::Put { .. }));
    if values_of(cell).len() > 1 && !blind {
        Err("siblings, although nothing went wrong".into())
    } else {
        Ok(())
    }
}

fn values_of(cell: &Cell) -> BTreeSet<Bytes> {
    let value = |payload: &Payload| match payload {
        Payload::Value(value) => Some(value.data.inline_bytes().clone()),
        _ => None,
    };
    cell.versions()
        .iter()
        .filter_map(|version| value(&version.payload))
        .collect()
}

fn number_of(cell: &Cell) -> Result<i64, String> {
    let Some(visible) = VisibleRow::from_versions(cell.versions(), 0) else {
        return Ok(0);
    };
    let text = visible.resolved_value();
    std::str::from_utf8(text.inline_bytes())
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or(format!("{text:?} is no number"))
}

//! Rule 4 (handoff) on the production replica: a stand-in hands a region off to its owners and drops it atomically, amid lost and
//! delayed deltas, concurrent syncs and restarts.

use redynamo::base::rng::Rng;
use redynamo::storage::{Change, Durability, Space, Store};

use super::real::{Ghost, Machine, REGION, Sync, Told, converge, refused};
use super::seeds::{Outcome, holds, is_caught};
use super::world::{below, other, take};

/// The index of the stand-in. The owners have the lower indexes.
const STAND_IN: usize = 3;
const KEYS: u8 = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Forgets {
    /// Correct: drops rows and clock together, unless a write has arrived since the handoff.
    Right,
    /// Wrong: also drops writes that arrived after the handoff.
    TheRestToo,
    /// Wrong: drops the rows but keeps the clock.
    RowsOnly,
    /// Wrong: syncs in progress continue after the data is dropped.
    SyncsGoOn,
}

#[test]
fn dropping_rows_and_clock_together_after_handoff_loses_no_data() {
    holds("stand-in forgets, real replica", 60, |seed| {
        run(seed, Forgets::Right)
    });
}

#[test]
fn the_model_fails_if_a_stand_in_drops_writes_before_handing_them_off() {
    is_caught("stand-in forgets the rest, real replica", 60, |seed| {
        run(seed, Forgets::TheRestToo)
    });
}

#[test]
fn the_model_fails_if_a_stand_in_drops_rows_but_keeps_its_clock() {
    is_caught("stand-in forgets rows only, real replica", 60, |seed| {
        run(seed, Forgets::RowsOnly)
    });
}

#[test]
fn the_model_fails_if_a_sync_continues_after_a_replica_drops_its_data() {
    is_caught("syncs go on across forgetting, real replica", 60, |seed| {
        run(seed, Forgets::SyncsGoOn)
    });
}

fn run(seed: u64, rule: Forgets) -> Outcome {
    let mut rng = Rng::new(seed);
    let mut machines = Machine::some(4);
    let mut ghost = Ghost::default();
    let mut network = Vec::new();
    let mut syncs = Vec::new();
    for _ in 0..250 {
        let me = below(&mut rng, 4);
        match rng.below(100) {
            0..35 => change(&mut rng, &machines, me, &mut ghost, &mut network)?,
            35..60 => {
                if let Some((to, told)) = take(&mut rng, &mut network)
                    && rng.chance(0.75)
                {
                    machines[to].apply(&told).map_err(refused)?;
                }
            }
            60..68 => {
                let peer = other(&mut rng, me, 4);
                let mut sync = Sync::begin(&machines[me], &machines[peer]).map_err(refused)?;
                sync.blind = rule == Forgets::SyncsGoOn;
                syncs.push((me, peer, sync));
            }
            68..90 => {
                let Some((me, peer, mut sync)) = take(&mut rng, &mut syncs) else {
                    continue;
                };
                if sync.step(&machines[me], &machines[peer]).map_err(refused)? {
                    syncs.push((me, peer, sync));
                }
            }
            90..96 => {
                let before = machines[STAND_IN]
                    .replica
                    .reclaimer()
                    .merkle_root_and_clock_hash(REGION);
                for owner in &machines[..STAND_IN] {
                    owner.sync_from(&machines[STAND_IN]).map_err(refused)?;
                }
                if rng.chance(0.4) {
                    // A write arrives after the owners have synced from the stand-in.
                    change(&mut rng, &machines, STAND_IN, &mut ghost, &mut Vec::new())?;
                }
                forget(&mut machines[STAND_IN], before, rule);
            }
            _ if rng.chance(0.5) => machines[me].restart(),
            _ => machines[me].stop_and_start(),
        }
    }
    ghost.judge(&converge(&machines, KEYS)?)
}

/// Runs a random SET or DEL, and sends its delta to all owners and sometimes to the stand-in.
fn change(
    rng: &mut Rng,
    machines: &[Machine],
    me: usize,
    ghost: &mut Ghost,
    network: &mut Vec<(usize, Told)>,
) -> Outcome {
    let key = rng.below(KEYS.into()) as u8;
    let told = if rng.chance(0.6) {
        machines[me].set(key, "v").map(Some)
    } else {
        machines[me].delete(key)
    };
    let Some(told) = told.map_err(refused)? else {
        return Ok(());
    };
    ghost.note(&told)?;
    let others = (0..machines.len()).filter(|to| *to != me);
    network.extend(
        others
            .filter(|to| *to < STAND_IN || rng.chance(0.3))
            .map(|to| (to, told.clone())),
    );
    Ok(())
}

fn forget(stand_in: &mut Machine, given_back: (u128, u64), rule: Forgets) {
    if rule == Forgets::RowsOnly {
        let rows = stand_in
            .store
            .range(Space::Data, &[], &[], usize::MAX)
            .unwrap();
        let removed = rows
            .into_iter()
            .map(|(row, _)| Change::remove(Space::Data, row))
            .collect();
        stand_in.store.write(removed, Durability::Synced).unwrap();
        return stand_in.restart();
    }
    let now = stand_in
        .replica
        .reclaimer()
        .merkle_root_and_clock_hash(REGION);
    let expected = if rule == Forgets::TheRestToo {
        now
    } else {
        given_back
    };
    let forgotten = stand_in
        .replica
        .reclaimer()
        .drop_region_if_unchanged(REGION, expected, || false)
        .unwrap();
    stand_in.commit();
    assert!(forgotten.is_none() || stand_in.clock().is_empty());
}

//! Rule 6 (amnesia) on the production replica: disks lose unsynced writes, roll back or are wiped, and nodes recover from their
//! local state and their peers.

use redynamo::base::rng::Rng;
use redynamo::model::Fault;
use redynamo::storage::memory::DiskImage;

use super::real::{Ghost, Machine, Told, converge, refused};
use super::seeds::{Outcome, holds, is_caught};
use super::world::{below, other, take};

const KEYS: u8 = 4;

/// How a node recovers after a possible loss of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Return {
    /// Correct: the node syncs from both peers before it counts in quorums, and takes a new actor id if it may have reused dots.
    Right,
    /// Wrong: the recovering node syncs from only one peer.
    AsksOne,
    /// Wrong: the recovering node syncs from no peer.
    AsksNobody,
}

#[test]
fn a_write_on_two_replicas_survives_any_single_disk_failure() {
    holds("disks, real replica", 80, |seed| run(seed, Return::Right));
}

#[test]
fn the_model_fails_if_a_node_recovers_from_too_few_peers() {
    is_caught("disks, one is asked", 60, |seed| run(seed, Return::AsksOne));
    is_caught("disks, nobody is asked", 60, |seed| {
        run(seed, Return::AsksNobody)
    });
}

/// A kind of crash, and its effect on the disk.
#[derive(Debug, Clone, Copy)]
enum WriteOutcome {
    /// The process is killed, but the machine keeps running.
    Killed,
    /// The machine loses power, and with it all unsynced writes.
    PowerCut,
    /// An older backup is restored onto the same disk.
    RolledBack,
    /// The disk is replaced with an empty one.
    Wiped,
}

fn run(seed: u64, rule: Return) -> Outcome {
    let mut rng = Rng::new(seed);
    let mut machines = Machine::some(3);
    let mut ghost = Ghost::default();
    let mut network = Vec::<(usize, Told)>::new();
    let mut backups: [Option<DiskImage>; 3] = Default::default();
    for _ in 0..200 {
        let me = below(&mut rng, 3);
        let near = other(&mut rng, me, 3);
        match rng.below(100) {
            0..45 => {
                let key = rng.below(KEYS.into()) as u8;
                let set = rng.chance(0.6);
                let told = if set {
                    machines[me].set(key, "v").map(Some)
                } else {
                    machines[me].delete(key)
                };
                let told = match told {
                    Ok(Some(told)) => told,
                    Err(Fault::NoDots(_))
                        if machines[me].replica.identity().is_actor_suspended() =>
                    {
                        come_back(&mut machines, me, near, rule)?;
                        continue;
                    }
                    Ok(None) => continue,
                    Err(_) => return Err("refused"),
                };
                ghost.note(&told)?;
                // Two replicas acknowledge the write; the third may or may not receive it.
                tell(&mut machines, near, &told, rule)?;
                network.push((3 - me - near, told));
            }
            45..80 => {
                if let Some((to, told)) = take(&mut rng, &mut network)
                    && rng.chance(0.6)
                {
                    tell(&mut machines, to, &told, rule)?;
                }
            }
            80..84 => backups[me] = Some(machines[me].store.snapshot()),
            84..89 => {
                let outcomes = [
                    WriteOutcome::Killed,
                    WriteOutcome::PowerCut,
                    WriteOutcome::RolledBack,
                    WriteOutcome::Wiped,
                ];
                let outcome = outcomes[below(&mut rng, 4)];
                befall(&mut rng, &mut machines[me], outcome, backups[me].as_ref());
                if matches!(outcome, WriteOutcome::Wiped) {
                    // A backup of another disk would be noticed by its fingerprint.
                    backups[me] = None;
                }
                come_back(&mut machines, me, near, rule)?;
            }
            89..97 => {
                let done = machines[me].sync_from(&machines[near]);
                resolve_doubt(&mut machines, me, near, done, rule)?;
            }
            _ => machines[me].replica.committer().sync().unwrap(),
        }
    }
    for me in 0..3 {
        if machines[me].replica.identity().is_actor_suspended() {
            come_back(&mut machines, me, other(&mut rng, me, 3), rule)?;
        }
    }
    ghost.judge(&converge(&machines, KEYS)?)
}

/// Delivers a delta. If the delta reveals that the receiver has lost data, the receiver recovers first and then applies it.
fn tell(machines: &mut [Machine], to: usize, told: &Told, rule: Return) -> Outcome {
    let done = machines[to].apply(told).map(drop);
    let doubted = machines[to].replica.identity().is_actor_suspended();
    resolve_doubt(machines, to, (to + 1) % 3, done, rule)?;
    if doubted {
        machines[to].apply(told).map(drop).map_err(refused)
    } else {
        Ok(())
    }
}

fn resolve_doubt(
    machines: &mut [Machine],
    me: usize,
    near: usize,
    done: Result<(), Fault>,
    rule: Return,
) -> Outcome {
    match done {
        Err(Fault::NoDots(_)) if machines[me].replica.identity().is_actor_suspended() => {
            come_back(machines, me, near, rule)
        }
        done => done.map_err(refused),
    }
}

fn befall(rng: &mut Rng, me: &mut Machine, outcome: WriteOutcome, backup: Option<&DiskImage>) {
    let mut lost = matches!(outcome, WriteOutcome::Wiped);
    match (outcome, backup) {
        (WriteOutcome::PowerCut, _) => {
            let kept = below(rng, me.store.unsynced_batches() + 1);
            lost = kept < me.store.unsynced_batches();
            me.store.crash(kept);
        }
        (WriteOutcome::RolledBack, Some(backup)) => me.store.restore(backup, true),
        (WriteOutcome::Wiped, _) => me.store.wipe(),
        (WriteOutcome::Killed | WriteOutcome::RolledBack, _) => {}
    }
    me.reopen(matches!(outcome, WriteOutcome::Wiped));
    assert!(
        me.replica.identity().is_amnesiac() || !lost,
        "{outcome:?} was not noticed"
    );
    assert_eq!(
        me.replica.identity().is_actor_confirmed(),
        !me.replica.identity().is_actor_reused()
    );
}

/// Recovers a node before it counts in quorums again. At most one node is down at a time, so only a wrong `rule` loses data.
fn come_back(machines: &mut [Machine], me: usize, near: usize, rule: Return) -> Outcome {
    let others = [near, 3 - me - near];
    let asked = match rule {
        Return::AsksNobody => 0,
        Return::AsksOne => 1,
        Return::Right => 2,
    };
    for _ in 0..2 {
        if machines[me].replica.identity().is_actor_suspended() {
            let fresh = machines[me].fresh_actor();
            machines[me]
                .replica
                .identity()
                .switch_actor(fresh, true)
                .unwrap();
        }
        let synced = others[..asked]
            .iter()
            .try_for_each(|peer| machines[me].sync_from(&machines[*peer]));
        match synced {
            Err(Fault::NoDots(_)) if machines[me].replica.identity().is_actor_suspended() => {}
            done => {
                done.map_err(refused)?;
                break;
            }
        }
    }
    machines[me].replica.identity().confirm_actor();
    machines[me].replica.identity().mark_recovered().unwrap();
    Ok(())
}

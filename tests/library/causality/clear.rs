//! Rule 2 (range tombstones): deleting a whole key writes a clock as a tombstone. Replicas keep it, send it in syncs, and apply
//! it before new versions.

use redynamo::base::rng::Rng;

use super::seeds::{Outcome, holds, is_caught};
use super::world::{Ghost, Keeping, Replica, Sweeping, below, converge, other, pair, take};

#[test]
fn rows_deleted_by_a_range_tombstone_stay_deleted() {
    for sweeping in [Sweeping::AtOnce, Sweeping::Later] {
        for wipes in [false, true] {
            let name = format!("clear, {sweeping:?}, wipes: {wipes}");
            holds(&name, 400, |seed| {
                clears(seed, Keeping::KeepAndSync, sweeping, wipes)
            });
        }
    }
}

#[test]
fn the_model_fails_if_receivers_discard_range_tombstones() {
    is_caught("clear, context forgotten", 200, |seed| {
        clears(seed, Keeping::Forget, Sweeping::AtOnce, true)
    });
}

#[test]
fn the_model_fails_if_syncs_omit_range_tombstones() {
    is_caught("clear, context not carried", 1000, |seed| {
        clears(seed, Keeping::Keep, Sweeping::AtOnce, true)
    });
}

#[test]
fn the_model_fails_if_a_range_tombstone_is_dropped_before_its_rows() {
    let rule = Sweeping::LaterAndCareless;
    is_caught("clear, context goes before the rows", 40, |seed| {
        clears(seed, Keeping::KeepAndSync, rule, false)
    });
}

fn clears(seed: u64, keeping: Keeping, sweeping: Sweeping, wipes: bool) -> Outcome {
    let mut rng = Rng::new(seed);
    let fresh = |actor| Replica {
        keeping,
        sweeping,
        ..Replica::new(actor)
    };
    let mut replicas: Vec<Replica> = (0..3).map(fresh).collect();
    let mut ghost = Ghost::default();
    let mut network = Vec::new();
    let mut actors = 100;
    for _ in 0..120 {
        let (dice, me) = (rng.below(100), below(&mut rng, 3));
        let near = other(&mut rng, me, 3);
        let far = 3 - me - near;
        match dice {
            0..45 => {
                let key = rng.below(2) as u8;
                let row = (key, rng.below(2) as u8);
                let delta = if rng.chance(0.75) {
                    replicas[me].write(row)
                } else {
                    replicas[me].clear(key)
                };
                ghost.note(&delta)?;
                replicas[near].apply(&delta);
                network.push((far, delta));
            }
            45..75 => {
                if let Some((to, delta)) = take(&mut rng, &mut network)
                    && rng.chance(0.4)
                {
                    replicas[to].apply(&delta);
                }
            }
            75..88 if wipes => {
                actors += 1;
                replicas[me] = fresh(actors);
                for peer in [near, far] {
                    let (me, peer) = pair(&mut replicas, me, peer);
                    me.sync_from(peer);
                }
            }
            75..91 => {
                let (me, peer) = pair(&mut replicas, me, near);
                me.sync_from(peer);
            }
            91..95 => replicas[me].sweep(rng.below(2) as u8),
            95..98 => {
                let (me, peer) = pair(&mut replicas, me, near);
                me.exchange((rng.below(2) as u8, rng.below(2) as u8), peer);
            }
            _ => {}
        }
    }
    ghost.judge(&converge(&mut replicas)?)
}

/// Returns two replicas that hold the same version of a key. Only the second has received a range tombstone for it.
fn one_cleared_at_the_peer() -> (Replica, Replica) {
    let lazily = |actor| Replica {
        sweeping: Sweeping::Later,
        ..Replica::new(actor)
    };
    let (mut me, mut peer, mut deleter) = (lazily(0), lazily(1), Replica::new(2));
    let delta = me.write((0, 0));
    peer.apply(&delta);
    deleter.apply(&delta);
    peer.apply(&deleter.clear(0));
    assert!(
        peer.view().is_empty() && !peer.rows.is_empty(),
        "hidden at once, swept later"
    );
    (me, peer)
}

#[test]
fn a_row_under_a_range_tombstone_is_reported_to_peers_as_deleted() {
    let (mut me, mut peer) = one_cleared_at_the_peer();
    me.exchange((0, 0), &mut peer);
    assert!(me.view().is_empty());
    let mut third = Replica::new(3);
    third.exchange((0, 0), &mut peer);
    assert!(
        third.view().is_empty(),
        "what the peer knows to be deleted must not be read from it"
    );
}

#[test]
fn merging_a_row_hidden_by_the_peers_range_tombstone_deletes_the_local_copy() {
    let (mut me, peer) = one_cleared_at_the_peer();
    let peer = peer.snapshot();
    me.merge_row((0, 0), &peer.rows[&(0, 0)], peer.known(0));
    assert!(me.view().is_empty());
    let mut third = Replica::new(3);
    third.merge_row((0, 0), &peer.rows[&(0, 0)], peer.known(0));
    assert!(
        third.view().is_empty(),
        "what the peer knows to be deleted must not spread by a merge"
    );
}

#[test]
fn a_delta_applies_its_range_tombstone_before_its_new_version() {
    let (mut a, mut b) = (Replica::new(0), Replica::new(1));
    b.apply(&a.write((0, 0)));
    let mut both = a.clear(0);
    both.change = a.write((0, 0)).change;
    b.apply(&both);
    assert_eq!(b.dots((0, 0)), a.dots((0, 0)));
    assert_eq!(b.dots((0, 0)).len(), 1);
}

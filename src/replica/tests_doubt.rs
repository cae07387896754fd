//! Tests when an actor may issue dots, and how a node detects that it has lost data.

use super::*;
use redynamo_causality::DotComparison;
use redynamo_causality::counter::CancelledIncrements;
use redynamo_causality::{CounterShare, Expiry, Value};
use redynamo_storage::{Fingerprint, StoreError};

fn unissued(replica: &Replica) -> Dot {
    let counter = replica
        .regions
        .lock_existing(REGION)
        .map_or(0, |state| state.counter);
    Dot::new(replica.actor(), counter + 1)
}

fn version(dot: Dot, payload: Payload) -> Version {
    Version {
        dot,
        stamp: Stamp::first_in_ms(1),
        payload,
    }
}

fn value(dot: Dot) -> Version {
    version(dot, Payload::Value(Value::without_expiry("v".into())))
}

fn change(new: impl IntoIterator<Item = Version>, superseded: &[Dot]) -> Delta {
    let change = RowChange {
        new: new.into_iter().collect(),
        superseded: superseded.iter().copied().collect(),
    };
    Delta::of_row(REGION, row("k"), change)
}

/// The number of cases in `say`. Each passes a dot to the replica in a different kind of request or field.
const SAYINGS: usize = 17;

fn say(replica: &Replica, which: usize, dot: Dot) -> Result<(), Fault> {
    let other = Dot::new(ActorId(99), 1 + which as u64);
    let mut seen = CancelledIncrements::default();
    seen.record_share_total(Dot::new(dot.actor, 1), dot.counter, 3);
    let named: Clock = [dot].into_iter().collect();
    let (snapshot, _) = replica.anti_entropy().snapshot(REGION)?;
    let incarnation = snapshot.incarnation;
    let apply = |delta: Delta| replica.apply(&delta, 0, false).map(drop);
    let new = |payload| apply(change([version(other, payload)], &[]));
    let plain = || Value::without_expiry("v".into());
    let put = |context: Context| {
        let sealed = context.sign_and_encode(&sealer(), REGION.db, b"k");
        let put = |draft: &mut Draft| {
            let context = draft
                .verify_causal_context(b"k", sealed.as_bytes())
                .unwrap();
            draft.put_with_context(b"k", "v".into(), Deadline::Never, &context)
        };
        run(replica, put).map(drop)
    };
    match which {
        0 => apply(change([value(dot)], &[])),
        1 => apply(change([], &[dot])),
        2 => apply(Delta {
            kept: vec![dot],
            ..change([value(other)], &[])
        }),
        3 => apply(Delta {
            clear: Some(named),
            ..Delta::new(REGION)
        }),
        4 => new(Payload::Value(Value {
            generation: Some(dot),
            ..plain()
        })),
        5 => new(Payload::Value(Value { seen, ..plain() })),
        6 => new(Payload::CounterTombstone(seen)),
        7 => new(Payload::Share(CounterShare::new(Some(dot), 1))),
        8 => new(Payload::Expiry(Expiry {
            deadline: None,
            generations: vec![dot],
        })),
        9 => replica
            .apply_with_hint(OWNER, &change([value(dot)], &[]), 0, false)
            .map(drop),
        10 => replica
            .anti_entropy()
            .compare_dots(REGION, &row("k"), &[dot])
            .map(drop),
        11 => replica
            .anti_entropy()
            .merge_rows(
                REGION,
                &[(row("k"), Cell::from_versions([value(dot)]))],
                snapshot.known_dots(),
            )
            .map(drop),
        12 => {
            let peer = RegionSyncSnapshot {
                clock: named,
                ..snapshot
            };
            replica
                .anti_entropy()
                .merge_rows(REGION, &[(row("k"), Cell::default())], peer.known_dots())
                .map(drop)
        }
        13 => replica
            .anti_entropy()
            .merge_backup_clock(
                REGION,
                &RegionSyncSnapshot {
                    clock: named,
                    ..snapshot
                },
                incarnation,
            )
            .map(drop),
        14 => replica
            .anti_entropy()
            .merge_backup_clock(
                REGION,
                &RegionSyncSnapshot {
                    clear: Some(named),
                    ..snapshot
                },
                incarnation,
            )
            .map(drop),
        15 => put(Context {
            dots: vec![dot],
            ..Context::default()
        }),
        _ => put(Context {
            seen,
            ..Context::default()
        }),
    }
}

#[test]
fn request_with_a_dot_this_node_never_issued_is_refused_and_blocks_writes() {
    for which in 0..SAYINGS {
        let (_, replica) = new(1);
        set(&replica, "k", "v");
        let before = clock(&replica);
        let said = say(&replica, which, unissued(&replica));
        assert!(
            matches!(said, Err(Fault::NoDots(_))),
            "saying {which}: {said:?}"
        );
        assert!(
            replica.identity().is_actor_suspended() && replica.identity().is_amnesiac(),
            "saying {which}"
        );
        assert_eq!(clock(&replica), before, "refused as a whole");
        assert!(replica.hints().stats().is_empty());
        assert!(matches!(
            run(&replica, |draft| write(draft, "k", "w")),
            Err(Fault::NoDots(_))
        ));
        assert_eq!(text(&replica, "k").as_deref(), Some("v"));
    }
}

#[test]
fn disk_rollback_is_detected_when_a_peer_sends_a_lost_write() {
    let (store, first) = new(1);
    drop(first);
    let before = store.snapshot();
    let forgotten = open(&store, 2);
    forgotten.identity().confirm_actor();
    let outgoing = set(&forgotten, "k", "v");
    drop(forgotten);
    // Each restart skips a random number of dot counters. Try several seeds, to cover a lost write whose dot is above the
    // restarted counter and one whose dot is below it.
    for fresh in 3..13 {
        store.restore(&before, true);
        let replica = open(&store, fresh);
        assert!(
            matches!(replica.apply(&outgoing, 0, false), Err(Fault::NoDots(_))),
            "incarnation {fresh}"
        );
        assert!(replica.identity().is_actor_suspended());
    }
}

#[test]
fn node_suspects_data_loss_when_asked_about_an_own_dot_that_it_has_no_record_of() {
    let (_, replica) = new(1);
    set(&replica, "k", "v");
    assert!(!replica.has_seen_dot(REGION, unissued(&replica)));
    assert!(
        replica.identity().is_actor_suspended(),
        "somebody asks for a dot of ours that is none"
    );
    let (_, replica) = new(1);
    replica
        .anti_entropy()
        .row_change_missing_at_peer(REGION, &row("k"), &DotComparison::default())
        .unwrap();
    assert!(!replica.identity().is_actor_suspended());
}

#[test]
fn issued_dots_and_dots_of_other_actors_do_not_signal_data_loss() {
    let (store, replica) = new(1);
    set(&replica, "k", "v");
    let all = |replica: &Replica, dot| (0..SAYINGS).try_for_each(|which| say(replica, which, dot));
    assert_eq!(all(&replica, Dot::new(ActorId(1), 1)), Ok(()));
    replica.identity().switch_actor(ActorId(2), false).unwrap();
    assert_eq!(
        all(&replica, Dot::new(ActorId(1), 1_000)),
        Ok(()),
        "somebody else's now"
    );
    assert_eq!(all(&replica, Dot::new(ActorId(3), 1_000)), Ok(()));
    replica.committer.commit_pending();
    drop(replica);
    let replica = open(&store, 4);
    replica.identity().confirm_actor();
    assert_eq!(replica.actor(), ActorId(2));
    let given_perhaps = Dot::new(ActorId(2), 1_000);
    assert_eq!(
        all(&replica, given_perhaps),
        Ok(()),
        "after an unclean end counters go on above all of them"
    );
    assert!(!replica.identity().is_actor_suspended());
}

#[test]
fn delta_is_refused_if_it_has_a_dot_that_this_node_issued_only_in_another_region() {
    let store = Arc::new(MemoryStore::new());
    let replica = Replica::open(
        store,
        Options {
            databases: 2,
            ..options(1)
        },
    )
    .unwrap();
    for _ in 0..5 {
        set(&replica, "k", "v");
    }
    let elsewhere = Region {
        db: Db(1),
        ..REGION
    };
    let delta = Delta::of_row(
        elsewhere,
        RowKey::head(Db(1), b"k"),
        RowChange {
            new: [value(Dot::new(ActorId(1), 3))].into_iter().collect(),
            ..RowChange::default()
        },
    );
    assert!(
        matches!(replica.apply(&delta, 0, false), Err(Fault::NoDots(_))),
        "given in another region only"
    );
}

#[test]
fn new_actor_starts_its_dot_counter_at_one_and_continues_after_a_restart() {
    let (store, replica) = new(1);
    incr(&replica, "n", 1);
    assert!(
        replica
            .apply(&change([value(unissued(&replica))], &[]), 0, false)
            .is_err()
    );
    replica.identity().switch_actor(ActorId(2), false).unwrap();
    assert!(replica.identity().is_actor_confirmed() && !replica.identity().is_actor_suspended());
    assert!(
        replica.identity().is_amnesiac(),
        "what was doubted has lost something"
    );
    let made = incr(&replica, "n", 2).rows[0].1.new[0].clone();
    assert_eq!(made.dot, Dot::new(ActorId(2), 1));
    assert_eq!(
        made.payload,
        Payload::Share(CounterShare::new(None, 2)),
        "another's run is not extended"
    );
    replica.identity().mark_recovered().unwrap();
    assert!(!replica.identity().is_amnesiac());
    let replica = stop_and_start(&store, &replica, 3);
    assert!(!replica.identity().is_amnesiac());
    let made = incr(&replica, "n", 3).rows[0].1.new[0].clone();
    assert_eq!(
        (made.dot, text(&replica, "n").as_deref()),
        (Dot::new(ActorId(2), 2), Some("6"))
    );
    assert_eq!(
        made.payload,
        Payload::Share(CounterShare::new(Some(Dot::new(ActorId(2), 1)), 5))
    );
}

#[test]
fn new_actor_id_is_durable_before_it_is_used() {
    let (store, replica) = new(1);
    store.fail_writes("full");
    assert!(matches!(
        replica.identity().switch_actor(ActorId(2), false),
        Err(StoreError::Failed(_))
    ));
    assert_eq!(replica.actor(), ActorId(1));
    store.stop_failing_writes();
    replica.identity().switch_actor(ActorId(2), false).unwrap();
    store.crash(0);
    drop(replica);
    assert_eq!(open(&store, 3).actor(), ActorId(2));
}

#[test]
fn restarted_node_refuses_writes_until_its_actor_id_is_confirmed() {
    let (store, replica) = new(1);
    assert!(
        replica.identity().is_actor_confirmed(),
        "a new one has no former incarnation"
    );
    replica.record_clean_shutdown().unwrap();
    let replica = open(&store, 2);
    assert!(replica.identity().is_actor_reused() && !replica.identity().is_actor_confirmed());
    assert!(matches!(
        run(&replica, |draft| write(draft, "k", "v")),
        Err(Fault::NoDots(_))
    ));
    let (_, outgoing) = run(&replica, |draft| draft.remove(b"k")).unwrap();
    assert!(outgoing.is_none(), "what gives no dot is not refused");
    replica.identity().confirm_actor();
    set(&replica, "k", "v");
}

/// Reopens a store after applying the fault `befall`. Returns the actor id, and whether the node reports possible data loss.
fn after(befall: impl FnOnce(&MemoryStore), first: SyncPolicy, returning: bool) -> (u64, bool) {
    let store = Arc::new(MemoryStore::new());
    let replica = Replica::open(
        store.clone(),
        Options {
            sync: first,
            ..options(1)
        },
    )
    .unwrap();
    set(&replica, "k", "v");
    drop(replica);
    befall(&store);
    let next = Replica::open(
        store,
        Options {
            returning,
            ..options(2)
        },
    )
    .unwrap();
    (next.actor().0, next.identity().is_amnesiac())
}

#[test]
fn startup_suspects_data_loss_after_a_power_cut_or_on_a_copied_or_wiped_directory() {
    let (every, always) = (SyncPolicy::EverySec, SyncPolicy::Always);
    assert_eq!(
        after(|_| {}, every, false),
        (1, false),
        "killed: the kernel has it all"
    );
    assert_eq!(
        after(|store| store.crash(0), every, false),
        (1, true),
        "the machine went down"
    );
    assert_eq!(
        after(|store| store.reboot(), every, false),
        (1, true),
        "who knows"
    );
    assert_eq!(
        after(|store| store.crash(0), always, false),
        (1, false),
        "all was synced"
    );
    assert_eq!(
        after(|store| store.set_fingerprint(Fingerprint(9)), always, false),
        (2, true),
        "copied"
    );
    assert_eq!(
        after(|store| store.wipe(), always, false),
        (2, false),
        "a new node"
    );
    assert_eq!(
        after(|store| store.wipe(), always, true),
        (2, true),
        "not to the cluster"
    );
}

#[test]
fn data_loss_flag_survives_restarts_and_actor_changes_until_recovery() {
    let (store, replica) = new(1);
    drop(replica);
    store.reboot();
    let replica = open(&store, 2);
    assert!(replica.identity().is_amnesiac());
    replica.record_clean_shutdown().unwrap();
    let replica = open(&store, 3);
    assert!(
        replica.identity().is_amnesiac(),
        "stopping in order brings nothing back"
    );
    replica.identity().switch_actor(ActorId(4), false).unwrap();
    assert!(replica.identity().is_amnesiac(), "nor does another name");
    replica.identity().mark_recovered().unwrap();
    replica.run_maintenance().unwrap();
    drop(replica);
    assert!(!open(&store, 5).identity().is_amnesiac());
}

#[test]
fn weaker_fsync_policy_takes_effect_only_after_it_is_recorded_on_disk() {
    let store = Arc::new(MemoryStore::new());
    let replica = Replica::open(
        store.clone(),
        Options {
            sync: SyncPolicy::Always,
            ..options(1)
        },
    )
    .unwrap();
    replica.set_sync_policy(SyncPolicy::No);
    assert_eq!(replica.committer.policy(), SyncPolicy::Always);
    store.fail_writes("full");
    assert!(replica.run_maintenance().is_err());
    assert_eq!(replica.committer.policy(), SyncPolicy::Always);
    store.stop_failing_writes();
    replica.set_sync_policy(SyncPolicy::Always);
    replica.run_maintenance().unwrap();
    assert_eq!(
        replica.committer.policy(),
        SyncPolicy::Always,
        "taken back in time"
    );
    replica.set_sync_policy(SyncPolicy::EverySec);
    replica.run_maintenance().unwrap();
    assert_eq!(replica.committer.policy(), SyncPolicy::EverySec);
    drop(replica);
    store.crash(0);
    assert!(open(&store, 2).identity().is_amnesiac());
}

//! Tests of replicas over in-memory stores, and the helpers that they share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::channel;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use redynamo_base::id::{ClusterId, Db, NodeId, Partition, Term};
use redynamo_base::kind::Kind;
use redynamo_causality::context::{Context, ContextKey};
use redynamo_causality::expiry::Deadline;
use redynamo_causality::{Clock, Payload, RowChange, Version};
use redynamo_model::{ConflictStatus, RowKey, Ttl, VisibleRow};
use redynamo_storage::tree::LEAVES;
use redynamo_storage::{Change, Durability, MemoryStore, Space};

pub(super) const REGION: Region = Region {
    db: Db(0),
    partition: Partition(0),
};
const OWNER: NodeId = NodeId(7);

/// The replicated delta, if any, and whether its command was conditional.
type Outgoing = Option<(Delta, bool)>;

fn sealer() -> ContextSigner {
    ContextSigner {
        cluster: ClusterId(7),
        key: ContextKey::derive(b"secret"),
    }
}

pub(super) fn options(fresh: u64) -> Options {
    redynamo_base::limits::shrink_in_this_thread();
    Options {
        databases: 1,
        partitions: Partitions::new(1).unwrap(),
        cache_bytes: 1 << 16,
        sealer: sealer(),
        hash_seed: 1,
        fresh_actor: ActorId(fresh),
        returning: false,
        max_skew_ms: 500,
        text_sizes: Default::default(),
        sync: SyncPolicy::EverySec,
    }
}

fn open(store: &Arc<MemoryStore>, fresh: u64) -> Replica {
    Replica::open(store.clone(), options(fresh)).unwrap()
}

fn new(actor: u64) -> (Arc<MemoryStore>, Replica) {
    let store = Arc::new(MemoryStore::new());
    (store.clone(), open(&store, actor))
}

/// Stops a replica cleanly and opens its store again.
fn stop_and_start(store: &Arc<MemoryStore>, replica: &Replica, fresh: u64) -> Replica {
    replica.checkpoints().write().unwrap();
    replica.committer.commit_pending();
    replica.record_clean_shutdown().unwrap();
    let next = open(store, fresh);
    next.identity().confirm_actor();
    next
}

fn run<T>(
    replica: &Replica,
    command: impl FnOnce(&mut Draft) -> Result<T, Fault>,
) -> Result<(T, Outgoing), Fault> {
    let (answer, commit) = replica.update(
        REGION,
        0,
        command,
        Some(|delta, conditional| (delta, conditional)),
    )?;
    replica.committer.commit_pending();
    Ok((answer, commit.and_then(|commit| commit.replicated)))
}

fn set(replica: &Replica, key: &str, value: &str) -> Delta {
    run(replica, |draft| write(draft, key, value))
        .unwrap()
        .1
        .unwrap()
        .0
}

fn write(draft: &mut Draft, key: &str, value: &str) -> Result<(), Fault> {
    draft.set(
        key.as_bytes(),
        Bytes::copy_from_slice(value.as_bytes()),
        Ttl::Set(Deadline::Never),
    )
}

fn incr(replica: &Replica, key: &str, by: i64) -> Delta {
    run(replica, |draft| {
        Ok(draft.increment(key.as_bytes(), by).unwrap())
    })
    .unwrap()
    .1
    .unwrap()
    .0
}

fn row(key: &str) -> Bytes {
    RowKey::head(REGION.db, key.as_bytes())
}

fn text(replica: &Replica, key: &str) -> Option<String> {
    let text = replica
        .with_region_view(REGION, 0, |view| view.string_bytes(key.as_bytes()))
        .unwrap();
    text.map(|text| String::from_utf8(text.to_vec()).unwrap())
}

fn apply(replica: &Replica, delta: &Delta) {
    replica.apply(delta, 0, false).unwrap();
    replica.committer.commit_pending();
}

fn clock(replica: &Replica) -> Clock {
    replica.anti_entropy().snapshot(REGION).unwrap().0.clock
}

#[test]
fn batch_of_deltas_applies_in_order_and_continues_after_an_invalid_one() {
    let ((_, writer), (_, replica)) = (new(1), new(2));
    let [first, second, other] =
        [("k", "1"), ("k", "2"), ("l", "3")].map(|(key, value)| set(&writer, key, value));
    let mut broken = set(&writer, "m", "4");
    broken.rows[0].0 = RowKey::head(Db(1), b"m");
    let deltas = [&first, &broken, &second, &other].map(|delta| (delta, true));
    let applied = replica.apply_deltas(REGION, deltas.into_iter(), 0);
    let conflicts = applied
        .iter()
        .map(|it| it.as_ref().ok().map(|it| it.conflict));
    assert!(conflicts.eq([Some(false), None, Some(false), Some(false)]));
    let shown = ["k", "l", "m"].map(|key| text(&replica, key));
    assert_eq!(shown, [Some("2".into()), Some("3".into()), None]);
}

/// If finishing a purge also removed the range tombstone of a later flush, the flushed rows would reappear.
#[test]
fn range_tombstone_written_during_a_purge_outlives_that_purge() {
    let (_, replica) = new(1);
    set(&replica, "k", "1");
    replica.clear_region(REGION, false, |_| ()).unwrap();
    replica.committer.commit_pending();
    let found = replica
        .reclaimer()
        .commit_to_await_before_purge(REGION)
        .unwrap();
    // Write a row and flush the region again. The purge's scan misses this row, which is still uncommitted, so the second flush's
    // range tombstone must remain to hide it.
    let later = |draft: &mut Draft| write(draft, "l", "2");
    replica
        .update(REGION, 0, later, Some(|_: Delta, _: bool| ()))
        .unwrap();
    replica.clear_region(REGION, false, |_| ()).unwrap();
    assert_eq!(
        replica
            .reclaimer()
            .purge_tombstoned_rows(REGION, found, &Bytes::new(), 10),
        Ok(None)
    );
    replica.committer.commit_pending();
    replica.reclaimer().drop_range_tombstone(REGION).unwrap();
    assert_eq!((text(&replica, "k"), text(&replica, "l")), (None, None));

    let found = replica
        .reclaimer()
        .commit_to_await_before_purge(REGION)
        .unwrap();
    assert_eq!(
        replica
            .reclaimer()
            .purge_tombstoned_rows(REGION, found, &Bytes::new(), 10),
        Ok(None)
    );
    replica.committer.commit_pending();
    replica.reclaimer().drop_range_tombstone(REGION).unwrap();
    assert_eq!(
        (
            replica.reclaimer().commit_to_await_before_purge(REGION),
            text(&replica, "l")
        ),
        (None, None)
    );
}

#[test]
fn prefetch_waits_for_no_lock_and_changes_nothing() {
    let (_, replica) = new(1);
    (0..40).for_each(|n| drop(set(&replica, &format!("k{n}"), "v")));
    let keys: Vec<Bytes> = (0..60).map(|n| format!("k{n}").into()).collect();
    let state = replica.regions.lock(REGION);
    let before = state.root_and_clock_hash();
    replica.reader().prefetch_keys(REGION.db, &keys, true);
    assert_eq!(state.root_and_clock_hash(), before);
    drop(state);
    replica.reader().prefetch_keys(REGION.db, &keys, true);
    assert_eq!(replica.regions.lock(REGION).root_and_clock_hash(), before);
    assert_eq!(
        (text(&replica, "k0"), text(&replica, "k59")),
        (Some("v".into()), None)
    );
}

/// Applying a delta a second time changes nothing, but its acknowledgement must still wait until the first copy is committed.
/// Otherwise a crash could lose an acknowledged write.
#[test]
fn duplicate_delta_is_not_acknowledged_before_the_original_is_stored() {
    let (_, writer) = new(1);
    let (_, other) = new(2);
    let written = set(&writer, "k", "v");
    let (_, cleared) = writer
        .clear_region(REGION, false, |delta| delta)
        .unwrap()
        .unwrap();
    for delta in [written, cleared] {
        for _ in 0..2 {
            assert!(other.apply(&delta, 0, false).unwrap().ticket > other.committer.committed());
        }
        assert!(
            other.last_commit_ticket(REGION) > other.committer.committed(),
            "nor is it said that it is there"
        );
        other.committer.commit_pending();
        assert_eq!(
            other.last_commit_ticket(REGION),
            other.committer.committed()
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn coordinator_terms_never_decrease_even_across_restarts(steps in proptest::collection::vec((0u8..6, 0u16..3, 0u64..9, 1u64..3), 1..40)) {
        let store = Arc::new(MemoryStore::new());
        let open = |fresh| {
            let partitions = Partitions::new(2).unwrap();
            Replica::open(store.clone(), Options { partitions, ..options(fresh) }).unwrap()
        };
        let (mut replica, mut known) = (open(1), [Term::NONE; 2]);
        for (at, (step, partition, number, node)) in steps.into_iter().enumerate() {
            let (at_most, term) = (usize::from(partition), Term { number, node: NodeId(node) });
            let claim = (Partition(partition), term);
            let before = known.get(at_most).copied();
            if let Some(known) = known.get_mut(at_most).filter(|_| step < 5) {
                *known = (*known).max(term);
            }
            match step {
                0..3 => {
                    // If one request claims a partition twice, the higher term wins regardless of order.
                    let (answer, _) = replica.terms().grant_terms(&[claim, (claim.0, Term { number: 0, ..term })]).unwrap();
                    let latest = known.get(at_most).map(|term| (claim.0, *term));
                    prop_assert_eq!(answer, latest.into_iter().chain(latest).collect::<Vec<_>>());
                }
                3 | 4 => {
                    let news = before.is_some_and(|before| before < term);
                    prop_assert_eq!(replica.terms().adopt_term_if_newer(claim.0, term).unwrap().is_some(), news);
                }
                _ => {
                    replica.committer.commit_pending();
                    drop(replica);
                    replica = open(2 + at as u64);
                }
            }
            for (at, term) in known.iter().enumerate() {
                prop_assert_eq!(replica.terms().latest(Partition(at as u16)), *term);
            }
        }
        prop_assert_eq!(replica.terms().latest(Partition(2)), Term::NONE);
    }
}

#[test]
fn log_replay_does_not_restore_the_clock_of_a_dropped_region() {
    let (store, replica) = new(1);
    set(&replica, "a", "1");
    set(&replica, "b", "2");
    let notes = |store: &MemoryStore| store.range(Space::Clocks, b"L", b"M", 99).unwrap().len();
    let before = notes(&store);
    let incarnation = replica.anti_entropy().region_incarnation(REGION);
    replica
        .reclaimer()
        .drop_region_if_unchanged(
            REGION,
            replica.reclaimer().merkle_root_and_clock_hash(REGION),
            || false,
        )
        .unwrap()
        .unwrap();
    assert_eq!(
        (text(&replica, "a"), replica.key_counts(REGION)),
        (None, KeyCounts::default()),
        "at once"
    );
    replica.committer.commit_pending();
    assert_ne!(
        replica.anti_entropy().region_incarnation(REGION),
        incarnation
    );
    assert!(notes(&store) > before, "the older notes are still there");
    let later = set(&replica, "c", "3");
    drop(replica);
    let replica = open(&store, 2);
    assert_eq!(
        (text(&replica, "a"), text(&replica, "c").as_deref()),
        (None, Some("3"))
    );
    let dots: Clock = later.rows[0]
        .1
        .new
        .iter()
        .map(|version| version.dot)
        .collect();
    assert_eq!(clock(&replica), dots);
    assert_eq!(replica.key_counts(REGION).keys, 1);
}

#[test]
fn dots_are_not_reused_after_a_region_is_dropped() {
    let (store, replica) = new(1);
    let last = |delta: &Delta| delta.rows[0].1.new[0].dot;
    let mut highest = last(&set(&replica, "k", "v"));
    let mut replica = replica;
    for incarnation in 2..5 {
        replica
            .reclaimer()
            .drop_region_if_unchanged(
                REGION,
                replica.reclaimer().merkle_root_and_clock_hash(REGION),
                || false,
            )
            .unwrap()
            .unwrap();
        replica = stop_and_start(&store, &replica, incarnation);
        assert!(clock(&replica).is_empty());
        let next = last(&set(&replica, "k", "v"));
        assert_eq!(
            next,
            Dot::new(highest.actor, highest.counter + 1),
            "the next one, in incarnation {incarnation}"
        );
        highest = next;
    }
}

#[test]
fn increment_after_a_region_drop_starts_a_new_counter_share() {
    let (store, stand_in) = new(1);
    let (_, owner) = new(2);
    apply(&owner, &incr(&stand_in, "n", 5));
    stand_in
        .reclaimer()
        .drop_region_if_unchanged(
            REGION,
            stand_in.reclaimer().merkle_root_and_clock_hash(REGION),
            || false,
        )
        .unwrap()
        .unwrap();
    let stand_in = stop_and_start(&store, &stand_in, 3);
    let outgoing = owner
        .anti_entropy()
        .compare_dots(REGION, &row("n"), &[])
        .unwrap()
        .change;
    apply(&stand_in, &Delta::of_row(REGION, row("n"), outgoing));
    apply(&owner, &incr(&stand_in, "n", 1));
    assert_eq!(
        owner
            .reader()
            .read_cell(REGION, &row("n"))
            .unwrap()
            .versions()
            .len(),
        2
    );
    assert_eq!(
        (text(&owner, "n"), text(&stand_in, "n")),
        (Some("6".into()), Some("6".into()))
    );
}

/// The hash is large enough to be deleted by a range tombstone. An increment that was replicated, but lost locally in a crash,
/// arrives after the deletion.
#[test]
fn hincrby_recovered_after_its_hash_was_deleted_does_not_resurrect_earlier_increments() {
    let count = |draft: &mut Draft, field: u8, by: i64| {
        draft.open_key_for_write(b"h", Kind::Hash)?;
        draft
            .increment_element(b"h", Kind::Hash, &[field], by)
            .map_err(|_| Fault::WrongKind)
    };
    let (store, mine) = new(1);
    (0..9).for_each(|field| drop(run(&mine, |draft| count(draft, field, 5)).unwrap()));
    mine.checkpoints().write().unwrap();
    mine.committer.commit_pending();
    let lost = mine
        .update(
            REGION,
            0,
            |draft| count(draft, 3, 1),
            Some(|delta, _: bool| delta),
        )
        .unwrap()
        .1;
    let lost: Delta = lost.and_then(|commit| commit.replicated).unwrap();
    drop(mine);
    let mine = open(&store, 2);
    mine.identity().confirm_actor();
    assert_eq!(
        run(&mine, |draft| count(draft, 0, 1)).unwrap().0,
        6,
        "somebody has counted since"
    );
    assert!(run(&mine, |draft| draft.remove(b"h")).unwrap().0);
    apply(&mine, &lost);
    assert_eq!(run(&mine, |draft| count(draft, 3, 0)).unwrap().0, 1);
}

/// A stand-in that coordinates `FLUSHDB` pins the region and pulls its rows, because it can delete only versions that it knows.
/// If the region were dropped in between, `FLUSHDB` would reply OK without deleting the keys.
#[test]
fn region_is_not_dropped_until_its_last_pin_is_released() {
    let replica = Arc::new(new(1).1);
    set(&replica, "k", "v");
    for pinned in [replica.pin_region(REGION), replica.pin_region(REGION)] {
        assert_eq!(
            replica
                .reclaimer()
                .drop_region_if_unchanged(
                    REGION,
                    replica.reclaimer().merkle_root_and_clock_hash(REGION),
                    || false
                )
                .unwrap(),
            None
        );
        drop(pinned);
    }
    assert!(
        replica
            .reclaimer()
            .drop_region_if_unchanged(
                REGION,
                replica.reclaimer().merkle_root_and_clock_hash(REGION),
                || false
            )
            .unwrap()
            .is_some()
    );
}

/// A stand-in may become the region's owner just before it drops the region, so it must check again under the region's lock.
#[test]
fn region_drop_is_cancelled_if_the_region_changed_or_is_reassigned_to_this_node() {
    let (_, replica) = new(1);
    let (_, other) = new(2);
    assert_eq!(
        replica
            .reclaimer()
            .drop_region_if_unchanged(
                REGION,
                replica.reclaimer().merkle_root_and_clock_hash(REGION),
                || false
            )
            .unwrap(),
        None,
        "there is nothing"
    );
    set(&replica, "k", "v");
    assert_eq!(
        replica
            .reclaimer()
            .drop_region_if_unchanged(
                REGION,
                replica.reclaimer().merkle_root_and_clock_hash(REGION),
                || true
            )
            .unwrap(),
        None,
        "it is to own it again"
    );
    assert_eq!(text(&replica, "k").as_deref(), Some("v"));
    set(&replica, "k", "v");
    for change in 0..3 {
        let before = replica.reclaimer().merkle_root_and_clock_hash(REGION);
        match change {
            0 => drop(set(&replica, "k", "w")),
            1 => apply(&replica, &set(&other, "l", "v")),
            // Change only the region's range tombstone: it covers a dot that the replica has not seen, so the rows and the clock
            // stay the same.
            _ => {
                let clear = [Dot::new(ActorId(9), 1)].into_iter().collect();
                apply(
                    &replica,
                    &Delta {
                        clear: Some(clear),
                        ..Delta::new(REGION)
                    },
                );
            }
        }
        assert_eq!(
            replica
                .reclaimer()
                .drop_region_if_unchanged(REGION, before, || false)
                .unwrap(),
            None,
            "change {change}"
        );
    }
    assert!(text(&replica, "k").is_some());
}

#[test]
fn unowned_region_is_listed_for_cleanup_and_dropping_it_keeps_its_hints() {
    let (_, replica) = new(1);
    assert_eq!(replica.reclaimer().unowned_regions(|_| false), []);
    set(&replica, "k", "v");
    replica
        .hints()
        .store_for_own_write(OWNER, &Delta::new(REGION), 1)
        .unwrap();
    assert_eq!(replica.reclaimer().unowned_regions(|_| false), [REGION]);
    assert_eq!(replica.reclaimer().unowned_regions(|_| true), []);
    replica
        .reclaimer()
        .drop_region_if_unchanged(
            REGION,
            replica.reclaimer().merkle_root_and_clock_hash(REGION),
            || false,
        )
        .unwrap();
    assert_eq!(replica.reclaimer().unowned_regions(|_| false), []);
    assert!(
        replica.hints().has_hints_for_partition(REGION.partition),
        "hints stay"
    );
}

#[test]
fn peer_clock_is_not_merged_if_either_incarnation_changed_during_the_sync() {
    let (_, peer) = new(1);
    let (store, mine) = new(2);
    set(&peer, "k", "v");
    let (snapshot, _) = peer.anti_entropy().snapshot(REGION).unwrap();
    let began = mine.anti_entropy().region_incarnation(REGION);
    assert_eq!(
        mine.anti_entropy()
            .merge_peer_clock(REGION, &snapshot, began, snapshot.incarnation + 1)
            .unwrap(),
        None
    );
    assert_eq!(
        mine.anti_entropy()
            .merge_peer_clock(REGION, &snapshot, began + 1, snapshot.incarnation)
            .unwrap(),
        None
    );
    assert!(clock(&mine).is_empty());
    let mine = open(&store, 3);
    assert_eq!(
        mine.anti_entropy()
            .merge_peer_clock(REGION, &snapshot, began, snapshot.incarnation)
            .unwrap(),
        None,
        "opened again"
    );
    // A sync into a region that does not exist yet must succeed: creating the region does not change its incarnation.
    let (_, mine) = new(4);
    let began = mine.anti_entropy().region_incarnation(REGION);
    mine.anti_entropy()
        .merge_rows(
            REGION,
            &[(row("k"), Cell::default())],
            snapshot.known_dots(),
        )
        .unwrap();
    assert!(
        mine.anti_entropy()
            .merge_backup_clock(REGION, &snapshot, began)
            .unwrap()
            .is_some()
    );
    assert_eq!(clock(&mine), snapshot.clock);
}

/// A former owner still has the value, while the peer being pulled from has seen its deletion.
#[test]
fn stale_row_received_during_a_sync_does_not_resurrect_a_deleted_key() {
    let [(_, former), (_, owner), (_, mine)] = [1, 2, 3].map(new);
    let mine = Arc::new(mine);
    apply(&owner, &set(&former, "k", "old"));
    apply(&owner, &set(&former, "other", "v"));
    run(&owner, |draft| draft.remove(b"k")).unwrap();
    let [old, current] =
        [&former, &owner].map(|peer| Arc::new(peer.anti_entropy().snapshot(REGION).unwrap().0));
    let (began, cell) = (
        mine.anti_entropy().region_incarnation(REGION),
        |peer: &Replica, key| (*peer.reader().read_cell(REGION, &row(key)).unwrap()).clone(),
    );
    let pulling = mine.begin_pull(REGION, &current);
    let bring = |peer: &Replica, snapshot: &RegionSyncSnapshot| {
        let rows = ["k", "other"].map(|key| (row(key), cell(peer, key)));
        mine.anti_entropy()
            .merge_rows(REGION, &rows, snapshot.known_dots())
            .unwrap()
    };
    bring(&owner, &current);
    bring(&former, &old);
    assert_eq!(
        mine.anti_entropy()
            .merge_peer_clock(REGION, &current, began, current.incarnation)
            .unwrap(),
        None
    );
    assert_eq!(
        pulling
            .take_rows_to_recheck()
            .unwrap()
            .into_iter()
            .collect::<Vec<_>>(),
        [row("k")],
        "and nothing else"
    );
    let dots: Vec<Dot> = cell(&mine, "k").dots().collect();
    let answer = owner
        .anti_entropy()
        .compare_dots(REGION, &row("k"), &dots)
        .unwrap();
    apply(&mine, &Delta::of_row(REGION, row("k"), answer.change));
    assert!(!pulling.has_rows_to_recheck());
    pulling.mark_verified();
    assert!(
        mine.anti_entropy()
            .merge_peer_clock(REGION, &current, began, current.incarnation)
            .unwrap()
            .is_some()
    );
    assert_eq!(
        (text(&mine, "k"), text(&mine, "other").as_deref()),
        (None, Some("v"))
    );
}

#[test]
fn region_record_in_the_old_format_is_readable() {
    let (store, replica) = new(1);
    set(&replica, "k", "v");
    replica.checkpoints().write().unwrap();
    replica.committer.commit_pending();
    let (mut old, before) = (vec![1], clock(&replica));
    before.put(&mut old);
    old.extend([0, 0, 0]);
    replica.record_clean_shutdown().unwrap();
    store
        .write(
            vec![Change::put(
                Space::Clocks,
                region::region_record_key(REGION),
                old,
            )],
            Durability::Synced,
        )
        .unwrap();
    let next = open(&store, 2);
    next.identity().confirm_actor();
    assert_eq!(clock(&next), before);
    let dot = set(&next, "k", "w").rows[0].1.new[0].dot;
    assert_eq!(dot, Dot::new(ActorId(1), 2));
}

/// If a command overwrites its own version, as `SET` and `EXPIRE` in one transaction do, replicas never receive that version. The
/// delta identifies its dot; otherwise every replica would assume a missed update and fetch the row.
#[test]
fn a_replica_reports_a_missed_delta_only_if_an_overwritten_value_is_left_in_its_row() {
    let (_, here) = new(1);
    let [there, late, empty] = [new(3).1, new(4).1, new(5).1];
    let first = set(&here, "k", "first");
    [&there, &late]
        .iter()
        .for_each(|replica| apply(replica, &first));
    let earlier = set(&here, "k", "0");
    let twice = |draft: &mut Draft| write(draft, "k", "1").and_then(|()| write(draft, "k", "2"));
    let delta = run(&here, twice).unwrap().1.unwrap().0;
    apply(&there, &earlier);
    assert_eq!(
        there.apply(&delta, 0, false).unwrap().missed_updates,
        Vec::<Bytes>::new()
    );
    assert_eq!(
        late.apply(&delta, 0, false).unwrap().missed_updates,
        [row("k")]
    );
    assert_eq!(
        empty.apply(&delta, 0, false).unwrap().missed_updates,
        Vec::<Bytes>::new(),
        "nothing there can hide it"
    );
    assert_eq!(
        (clock(&there), text(&there, "k").as_deref()),
        (clock(&here), Some("2"))
    );
}

/// A request that waits for a region's lock must fail with `BUSY`. Checking before the wait is not enough, because the script may
/// become slow only after the wait has begun.
#[test]
fn requests_for_a_region_locked_by_a_slow_script_fail_with_busy() {
    let (_, replica) = new(1);
    let delta = set(&replica, "k", "v");
    let busy = || Fault::Busy("BUSY".into());
    let check = |region| (region != REGION).then_some(false).ok_or("BUSY".into());
    replica.set_busy_script_check(Box::new(check));
    let ((holds, held), (end, ended)) = (channel(), channel::<()>());
    std::thread::scope(|threads| {
        let script = move |_: &mut Draft| {
            holds.send(()).unwrap();
            ended.recv().map_err(|_| Fault::WrongKind)
        };
        let running = threads.spawn(|| run(&replica, script).map(drop));
        held.recv().unwrap();
        assert_eq!(
            replica.with_region_view(REGION, 0, |view| view.string_bytes(b"k")),
            Err(busy())
        );
        assert_eq!(run(&replica, |draft| write(draft, "k", "w")), Err(busy()));
        assert_eq!(replica.apply(&delta, 0, false).map(drop), Err(busy()));
        end.send(()).unwrap();
        assert_eq!(running.join().unwrap(), Ok(()));
    });
    assert_eq!(text(&replica, "k").as_deref(), Some("v"));
}

#[path = "tests_cache.rs"]
mod cache;
#[path = "tests_collections.rs"]
mod collections;
#[path = "tests_counters.rs"]
mod counters;
#[path = "tests_doubt.rs"]
mod doubt;
#[path = "tests_expiry_index.rs"]
mod expiry_index;
#[path = "tests_hints.rs"]
mod hints;
#[path = "tests_intake.rs"]
mod intake;
#[path = "tests_outcome.rs"]
mod outcome;

#[test]
fn key_with_siblings_expires_only_when_the_last_sibling_expires() {
    let ((_, here), (_, there)) = (new(1), new(2));
    let until =
        |ms| move |draft: &mut Draft| draft.set(b"k", "v".into(), Ttl::Set(Deadline::At(ms)));
    let (((), outgoing), ((), _)) = (
        run(&there, until(20_000)).unwrap(),
        run(&here, until(10_000)).unwrap(),
    );
    let earlier = here
        .reader()
        .read_cell(REGION, &RowKey::head(Db(0), b"k"))
        .unwrap()
        .versions()[0]
        .clone();
    let (mut sibling, _) = outgoing.unwrap();
    // Backdate the sibling, so that the version that expires first is the visible one.
    sibling.rows[0].1.new[0].stamp =
        redynamo_causality::Stamp::first_in_ms(earlier.stamp.ms().saturating_sub(1));
    here.apply(&sibling, 5, false).unwrap();
    assert_eq!(
        here.reclaimer().expired_keys(REGION, 15_000, 9).unwrap(),
        [],
        "its sibling is there"
    );
    assert_eq!(here.key_counts(REGION).next_deadline, 20_000);
    let expired = ExpiredKey {
        key: Bytes::from_static(b"k"),
        fields: BTreeSet::new(),
    };
    assert_eq!(
        here.reclaimer().expired_keys(REGION, 25_000, 9).unwrap(),
        [expired]
    );
}
#[path = "tests_proof.rs"]
mod proof;

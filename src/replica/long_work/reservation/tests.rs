//! Tests that commands on other keys work at each stage of a long command's key reservation. The long command does not hold the
//! region's lock, so the tests can run the other commands on its thread.

use std::cell::RefCell;
use std::sync::mpsc::channel;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::tests::{REGION, options};
use crate::{Options, Replica, StepScope};
use redynamo_base::kind::Kind;
use redynamo_base::rng::Rng;
use redynamo_causality::Dot;
use redynamo_causality::expiry::Deadline;
use redynamo_model::{Delta, Draft, ElementRange, KeyReader, RowKey, SizeThresholds, Ttl, View};
use redynamo_ring::Token;
use redynamo_storage::MemoryStore;

const SET: Kind = Kind::Set;
const LONG_ROWS: usize = 40;

fn open(store: &Arc<MemoryStore>, actor: u64, long_rows: usize) -> Arc<Replica> {
    let text_sizes = SizeThresholds {
        long_rows,
        ..SizeThresholds::default()
    };
    let options = Options {
        text_sizes,
        ..options(actor)
    };
    Arc::new(Replica::open(store.clone(), options).unwrap())
}

fn new(actor: u64, long_rows: usize) -> Arc<Replica> {
    open(&Arc::new(MemoryStore::new()), actor, long_rows)
}

fn key_set(key: &str) -> KeySet {
    [Token::of(key.as_bytes())].into_iter().collect()
}

/// Runs a command that declares `key`. The last argument is called when the command's delta is replicated.
fn command(
    replica: &Replica,
    key: &str,
    change: impl FnMut(&mut Draft) -> Result<(), Fault>,
    announcement: impl FnOnce(),
) -> Option<Delta> {
    let demand = AccessRequest {
        keys: &|| key_set(key),
        length: ExpectedDuration::Unknown,
        may_refuse: true,
    };
    let replicate = |delta, _| (announcement(), delta).1;
    let done = replica.update_keys((REGION, demand), 0, || Ok(()), change, Some(replicate));
    done.unwrap().1?.replicated
}

fn add(draft: &mut Draft, key: &str, members: impl Iterator<Item = u64>) -> Result<(), Fault> {
    draft.open_key_for_write(key.as_bytes(), SET)?;
    for member in members.map(|member| format!("{member:05}")) {
        let ttl = Ttl::Set(Deadline::Never);
        draft.put_element(key.as_bytes(), SET, member.as_bytes(), Bytes::new(), ttl)?;
    }
    Ok(())
}

fn count(view: &mut View, key: &str) -> Result<usize, Fault> {
    let Some(held) = view.open_collection(key.as_bytes(), SET)? else {
        return Ok(0);
    };
    let members = view.iter_elements(key.as_bytes(), held, SET.tag(), ElementRange::default())?;
    Ok(members.count())
}

fn members(replica: &Replica, key: &str) -> usize {
    let demand = AccessRequest {
        keys: &|| key_set(key),
        length: ExpectedDuration::Unknown,
        may_refuse: true,
    };
    let read = |view: &mut View| count(view, key);
    replica
        .with_view_of_keys((REGION, demand), 0, read)
        .unwrap()
}

fn is_reserved(replica: &Replica, key: &str) -> bool {
    let holds = |key| {
        replica
            .long_work_registry()
            .holds_keys(REGION, || key_set(key))
    };
    holds(key) && !holds("another")
}

/// Returns a random change to `key`: adding or removing members, replacing the set, or setting a deadline.
fn change(rng: &mut Rng, key: &str, most: u64) -> impl Fn(&mut Draft) -> Result<(), Fault> + use<> {
    let (key, kind) = (key.to_owned(), rng.below(8));
    let (first, deadline) = (rng.below(300), 1 + rng.below(9));
    let members = first..first + 1 + rng.below(most);
    move |draft| {
        if kind == 0 {
            draft.remove(key.as_bytes())?;
        }
        if kind == 1 || kind == 2 {
            for member in members.clone().map(|member| format!("{member:05}")) {
                draft.remove_element(key.as_bytes(), SET, member.as_bytes())?;
            }
            return Ok(());
        }
        add(draft, &key, members.clone())?;
        if kind == 3 {
            draft.set_deadline(key.as_bytes(), Deadline::At(deadline))?;
        }
        Ok(())
    }
}

fn assert_same(one: &Replica, other: &Replica, seed: u64) {
    let all = |replica: &Replica| {
        let keys = ["large", "huge", "a", "b"].map(|key| members(replica, key));
        let known = (
            replica.reclaimer().merkle_root_and_clock_hash(REGION),
            replica.clock(REGION),
        );
        (
            keys,
            known,
            replica.key_counts(REGION),
            replica.deadline_sum(REGION),
        )
    };
    assert_eq!(all(one), all(other), "seed {seed}");
}

#[test]
fn writes_concurrent_with_a_key_reservation_match_serial_execution() {
    let mut evaluated_again = 0;
    for seed in 0..60 {
        let store = Arc::new(MemoryStore::new());
        let (replica, plain) = (open(&store, 1, LONG_ROWS), new(2, usize::MAX));
        let (rng, deltas) = (RefCell::new(Rng::new(seed)), RefCell::new(Vec::new()));
        let small = || {
            let mut rng = rng.borrow_mut();
            for _ in 0..rng.below(3) {
                let key = if rng.chance(0.5) { "a" } else { "b" };
                let delta = command(&replica, key, change(&mut rng, key, 2), || ());
                deltas.borrow_mut().extend(delta);
            }
            if rng.chance(0.3) {
                replica.committer().commit_pending();
            }
        };
        for round in 0..10 {
            let key = ["large", "huge"][round % 2];
            // Make one change large enough to be committed as a staged batch.
            let most = if (seed, round) == (0, 1) { 60_000 } else { 200 };
            let large = change(&mut rng.borrow_mut(), key, most);
            let mut runs = 0;
            let beside = || is_reserved(&replica, key).then(small).is_some();
            let large = |draft: &mut Draft| {
                runs += usize::from(beside());
                large(draft)
            };
            let delta = command(&replica, key, large, || _ = beside());
            deltas.borrow_mut().extend(delta);
            evaluated_again += runs.saturating_sub(1);
            small();
            for delta in deltas.take() {
                plain.apply(&delta, 0, false).unwrap();
            }
            assert_same(&replica, &plain, seed);
        }
        let last = replica.last_issued_dot(REGION).unwrap();
        let has = |counter| plain.has_seen_dot(REGION, Dot::new(last.actor, counter));
        assert!((1..=last.counter).all(has), "seed {seed} leaves a gap");
        replica.committer().commit_pending();
        assert_same(&open(&store, 3, LONG_ROWS), &plain, seed);
    }
    assert!(evaluated_again > 50, "{evaluated_again}");
}

#[test]
fn applying_a_large_delta_does_not_block_other_keys() {
    let (writer, store) = (new(1, usize::MAX), Arc::new(MemoryStore::new()));
    let replica = open(&store, 2, LONG_ROWS);
    let large = command(&writer, "large", |it| add(it, "large", 0..9_000), || ());
    let small = command(&writer, "a", |it| add(it, "a", 0..1), || ()).unwrap();
    let weak = Arc::downgrade(&replica);
    replica
        .long_work_registry()
        .set_begin_callback(Box::new(move |_| {
            let replica = weak.upgrade().unwrap();
            assert!(is_reserved(&replica, "large"));
            replica.apply(&small, 0, false).unwrap();
            assert_eq!(
                (members(&replica, "a"), replica.key_counts(REGION).keys),
                (1, 1)
            );
            Box::new(())
        }));
    replica.apply(&large.unwrap(), 0, false).unwrap();
    assert_same(&replica, &writer, 0);
    assert!(replica.has_remote_changes_since(REGION, replica.last_issued_dot(REGION).unwrap()));
    replica.committer().commit_pending();
    assert_same(&open(&store, 3, LONG_ROWS), &writer, 0);
}

#[test]
fn readers_of_a_reserved_key_wait_and_see_the_complete_write() {
    let replica = new(1, LONG_ROWS);
    let (seen, all_seen) = channel();
    let readers: [fn(&Replica) -> usize; 3] = [
        |replica| members(replica, "large"),
        |replica| {
            replica
                .with_region_view(REGION, 0, |it| count(it, "large"))
                .unwrap()
        },
        // This reader declares only the key `a`, but reads the reserved key `large`. It must wait like the others.
        |replica| {
            let demand = AccessRequest {
                keys: &|| key_set("a"),
                length: ExpectedDuration::Any,
                may_refuse: true,
            };
            let read = |view: &mut View| count(view, "large").unwrap_or(0);
            replica.with_view_of_keys((REGION, demand), 0, read)
        },
    ];
    let start_readers = || {
        for read in readers {
            let (replica, seen) = (replica.clone(), seen.clone());
            std::thread::spawn(move || seen.send(read(&replica)));
        }
        assert!(all_seen.recv_timeout(Duration::from_millis(100)).is_err());
    };
    command(
        &replica,
        "large",
        |it| add(it, "large", 0..99),
        start_readers,
    );
    assert_eq!(all_seen.iter().take(3).collect::<Vec<_>>(), [99; 3]);
}

#[test]
fn long_command_that_uses_an_undeclared_key_reserves_all_keys() {
    let replica = new(1, LONG_ROWS);
    let both = |draft: &mut Draft| {
        add(draft, "large", 0..99)?;
        // Accessing the undeclared key `a` fails at first. Even though the command ignores that error, it must be restarted
        // instead of committing only its first write.
        add(draft, "a", 0..2).or(Ok(()))
    };
    let holds_all = || assert!(replica.long_work_registry().holds_whole_region(REGION));
    command(&replica, "large", both, holds_all);
    assert_eq!(
        (members(&replica, "large"), members(&replica, "a")),
        (99, 2)
    );
}

#[test]
fn anti_entropy_rechecks_rows_that_arrived_during_a_key_reservation() {
    let (peer, replica) = (new(1, usize::MAX), new(2, LONG_ROWS));
    let large = command(&peer, "large", |it| add(it, "large", 0..99), || ());
    let snapshot = Arc::new(peer.anti_entropy().snapshot(REGION).unwrap().0);
    let pulling = replica.begin_pull(REGION, &snapshot);
    replica.apply(&large.unwrap(), 0, false).unwrap();
    let doubtful = pulling.take_rows_to_recheck().unwrap();
    let elements = doubtful.iter().filter(|row| !RowKey::is_head(row));
    assert_eq!(elements.count(), 99);
}

#[test]
fn write_restarts_only_if_its_evaluation_or_its_commit_alone_is_long() {
    for (size, expected_runs) in [(LONG_ROWS - 5, 1), (LONG_ROWS + 5, 2)] {
        for is_step in [false, true] {
            let (replica, mut runs) = (new(1, LONG_ROWS), 0);
            let change = |draft: &mut Draft| {
                runs += 1;
                add(draft, "large", 0..size as u64)
            };
            if is_step {
                let scope = StepScope {
                    db: REGION.db,
                    databases: 1,
                    regions: [REGION].into(),
                    demand: AccessRequest {
                        keys: &|| key_set("large"),
                        length: ExpectedDuration::Unknown,
                        may_refuse: true,
                    },
                    now: &|| 0,
                };
                let evaluator = replica.evaluator();
                evaluator.run_and_commit_step(scope, change).unwrap();
            } else {
                // Other clients must still wait without blocking their threads.
                let registry = replica.long_work_registry();
                let is_held = || assert!(registry.holds_keys(REGION, || key_set("large")));
                command(&replica, "large", change, is_held);
            }
            assert_eq!((runs, members(&replica, "large")), (expected_runs, size));
        }
    }
}

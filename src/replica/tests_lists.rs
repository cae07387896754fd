//! Tests that an owner which stores a coordinator's edit lists gets what merging their delta gives, and logs them once.

use redynamo_base::kind::RowTag;
use redynamo_model::intent::{Intent, IntentPart, KeyId};
use redynamo_storage::{DiskOptions, DiskStore};

use super::*;
use crate::intent_payload::{DecodedPart, decode_deltas, decode_parts};

const DISK: DiskOptions = DiskOptions {
    cache_bytes: 1 << 20,
    index_bytes: 1 << 20,
    segment_bytes: 8 << 20,
    segments_waiting: 3,
    table_bytes: 1 << 20,
    compress: false,
};

fn on_disk(dir: &tempfile::TempDir, actor: u64) -> Replica {
    let store = DiskStore::open(dir.path(), DISK).unwrap();
    Replica::open(Arc::new(store), options(actor)).unwrap()
}

fn intent_of(coordinator: &Replica, part: &mut EvaluatedPart) -> Intent {
    let (region, dot) = (part.changes.region, part.changes.last_dot());
    let (term, parts) = (Term::NONE.next(NodeId(1)), std::slice::from_mut(part));
    Intent {
        id: IntentPart { region, term, dot },
        further: Vec::new(),
        elsewhere: Vec::new(),
        replies: Bytes::new(),
        pieces: (coordinator.large_values().encode_inline_parts(parts, 0)).unwrap(),
    }
}

/// Applies an intent as an owner does, without a commit. Returns whether it needed no merge.
fn follow(owner: &Replica, intent: &Intent) -> bool {
    let mut part = decode_parts(intent).unwrap().pop().unwrap();
    let is_stored = match &mut part {
        DecodedPart::Lists(lists) => lists.try_apply(owner, 0).unwrap(),
        DecodedPart::Delta(_) => false,
    };
    if !is_stored {
        owner.apply(&part.into_delta().unwrap(), 0, false).unwrap();
    }
    is_stored
}

/// Replaces each value in pages by its length, since their ids are each replica's own.
fn comparable(versions: &[Version]) -> Vec<Version> {
    let mut versions = versions.to_vec();
    let values = versions
        .iter_mut()
        .flat_map(|it| it.payload.value_data_mut());
    for value in values.filter(|it| it.as_large().is_some()) {
        *value = Bytes::from(value.len().to_string()).into();
    }
    versions
}

/// Reads the keys as commands do, which sees writes that are not committed: by ranges, by ranks or row by row.
fn read_uncommitted(replica: &Replica, way: u64) -> Vec<(Bytes, Vec<Version>)> {
    let (state, mut found) = (replica.regions.lock(REGION), Vec::new());
    let mut rows = replica.reader().locked_region_rows(&state);
    for key in KEYS {
        let head = RowKey::head(REGION.db, key.as_bytes());
        for tag in [Kind::Hash.tag(), Kind::Zset.tag(), RowTag::ZSET_INDEX] {
            let from = RowKey::element(&head, tag, b"");
            let to = RowKey::tag_upper_bound(&head, tag);
            let field =
                |n: u64| RowKey::element(&head, tag, &with_hash_prefix(n.to_string().as_bytes()));
            let names: Vec<Bytes> = match way {
                0 => (rows.iter_rows(&from, &to).unwrap())
                    .map(|it| it.unwrap().0)
                    .collect(),
                1 => (0..)
                    .map_while(|rank| rows.at_rank(&from, rank).unwrap())
                    .collect(),
                _ => (0..26).map(field).collect(),
            };
            let read = |row: Bytes| {
                (
                    row.clone(),
                    comparable(rows.read_row(&row).unwrap().versions()),
                )
            };
            found.extend(names.into_iter().map(read));
        }
    }
    found
}

/// Leaves out the bounds of summaries, which may differ between replicas.
fn assert_same_rows(twins: [&Replica; 2], seed: u64) {
    let [one, other] = twins.map(|replica| {
        let counts =
            |it: &KindSummary| (it.kind, it.rows, it.count, it.shares, it.ending, it.digest);
        let rows = all_rows(replica).into_iter();
        let rows = rows.map(|(row, cell, parts)| {
            (
                row,
                comparable(&cell),
                Vec::from_iter(parts.iter().map(counts)),
            )
        });
        let rows = Vec::from_iter(rows);
        replica.audit_memory_against_store();
        let state = replica.regions.lock(REGION);
        (rows, state.tree.root(), state.key_counts().keys)
    });
    assert_eq!(one, other, "seed {seed}");
}

/// Returns how many steps `follower` has merged, and how many it has stored as lists.
fn follow_beside_merging(follower: &Replica, seed: u64) -> [usize; 2] {
    let (rng, mut counts) = (&mut Rng::new(seed), [0; 2]);
    let [coordinator, merging, stand_in] = [1, 3, 4].map(|actor| new(actor).1);
    let twins = [follower, &merging];
    let mut late = Vec::new();
    for _ in 0..30 {
        let mut commands = draw_commands(rng, 6);
        // Such a key has rank counts, and its deletion leaves rows to purge.
        if rng.chance(0.1) {
            commands.extend((0..20).map(|field| (Verb::Put(field, 1), "a", false)));
        }
        if rng.chance(0.05) {
            commands.push((Verb::Put(rng.below(4), 20_000), "b", false));
        }
        let Some(mut part) = evaluate(&coordinator, &commands) else {
            continue;
        };
        let (delta, intent) = (part.changes.to_delta(), intent_of(&coordinator, &mut part));
        coordinator.apply_own_part(part, 0).unwrap();
        match rng.below(30) {
            0 => {
                late.push((intent, delta));
                continue;
            }
            1 => {
                let sent = write_unfenced(&stand_in, &draw_commands(rng, 2), false);
                let all = [follower, &merging, &coordinator];
                let reached = &all[..2 + rng.below(2) as usize];
                sent.inspect(|sent| reached.iter().for_each(|it| apply(it, sent)));
            }
            2 => twins.iter().for_each(|it| apply(it, &delta)),
            3..=8 => sweep(&coordinator),
            9..=14 => twins.iter().for_each(|it| sweep(it)),
            15 if rng.chance(0.2) => {
                let (_, flush) =
                    (coordinator.clear_region(REGION, false, |it| it).unwrap()).unwrap();
                twins.iter().for_each(|it| apply(it, &flush));
            }
            _ => {}
        }
        let late = late.pop_if(|_| rng.chance(0.5));
        for (intent, delta) in [(intent, delta)].into_iter().chain(late) {
            counts[usize::from(follow(follower, &intent))] += 1;
            apply(&merging, &delta);
        }
        if rng.chance(0.5) {
            let way = rng.below(3);
            follower.row_cache().resize(0);
            let [one, other] = twins.map(|it| read_uncommitted(it, way));
            assert_eq!(one, other, "seed {seed}");
            follower.row_cache().resize(1 << 16);
        }
        if rng.chance(0.5) {
            assert_same_rows(twins, seed);
        }
    }
    assert_same_rows(twins, seed);
    let pages = |it: &Replica| {
        sweep(it);
        it.committer.commit_pending();
        it.store()
            .range(Space::Pages, b"", b"", usize::MAX)
            .unwrap()
            .len()
    };
    assert_eq!(pages(follower), pages(&merging), "seed {seed}");
    // Lists may bring dots of versions that came and went, which the delta leaves to anti-entropy.
    assert!(clock(follower).covers(&clock(&merging)), "seed {seed}");
    counts
}

#[test]
fn storing_a_coordinators_lists_equals_merging_their_delta_whatever_the_owner_has() {
    let counts = (0..250).map(|seed| follow_beside_merging(&new(2).1, seed));
    let [merged, listed] = counts.fold([0; 2], |sum, it| [sum[0] + it[0], sum[1] + it[1]]);
    assert!(
        merged > 1_000 && listed > 2_000,
        "{merged} merged, {listed} listed"
    );
}

#[test]
fn lists_that_the_log_holds_only_within_their_intents_survive_a_restart() {
    for seed in 0..10 {
        let (rng, dirs) = (
            &mut Rng::new(seed),
            [(); 2].map(|()| tempfile::tempdir().unwrap()),
        );
        let open_both = || [0, 1].map(|at| on_disk(&dirs[at], 1 + at as u64));
        let owners = open_both();
        for _ in 0..30 {
            replicate(&owners, &draw_commands(rng, 6));
        }
        let expected = owners.each_ref().map(all_rows);
        drop(owners);
        assert_eq!(
            open_both().each_ref().map(all_rows),
            expected,
            "seed {seed}"
        );
    }
}

/// Takes a step through the intents of both owners, and returns how much each has logged.
fn replicate([coordinator, follower]: &[Replica; 2], commands: &[Command]) -> [u64; 2] {
    let logged = || [coordinator, follower].map(|it| it.store().usage().wal_bytes);
    let before = logged();
    if let Some(mut part) = evaluate(coordinator, commands) {
        let intent = intent_of(coordinator, &mut part);
        let [own, other] = [coordinator, follower].map(|owner| {
            let (_, stored) = owner.intents().accept(intent.clone()).unwrap();
            owner.committer.commit_pending();
            stored
        });
        part.share_keys_with(&own);
        coordinator.apply_own_part(part, 0).unwrap();
        follow(follower, &other);
        for owner in [coordinator, follower] {
            owner.intents().remove(&intent.id).unwrap();
            owner.committer.commit_pending();
        }
    }
    [0, 1].map(|at| logged()[at] - before[at])
}

#[test]
fn every_owner_logs_a_value_once() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let owners = [0, 1].map(|at| on_disk(&dirs[at], 1 + at as u64));
    replicate(&owners, &[(Verb::Put(0, 1), "a", false)]);
    for command in [
        (Verb::Put(1, 3_000), "a", false),
        (Verb::Set(3_000), "b", false),
    ] {
        let logged = replicate(&owners, &[command]);
        assert!(
            logged.iter().all(|it| (3_000..4_000).contains(it)),
            "{logged:?}"
        );
    }
}

#[test]
fn a_store_of_the_former_format_holds_only_intents_that_its_release_reads() {
    let (dir, (_, coordinator)) = (tempfile::tempdir().unwrap(), new(1));
    let [first, second] = ["a", "b"].map(|key| {
        let mut part = evaluate(&coordinator, &[(Verb::PutAll(0, 5, 9), key, false)]).unwrap();
        intent_of(&coordinator, &mut part)
    });
    assert!(first.decode_plain_deltas().is_err());
    let owner = on_disk(&dir, 2);
    owner.intents().accept(first.clone()).unwrap();
    owner.committer.commit_pending();
    crate::downgrade_stored_intents(&**owner.store()).unwrap();
    drop(owner);
    DiskStore::downgrade(dir.path(), DISK, |_| ()).unwrap();

    let owner = on_disk(&dir, 2);
    owner.intents().accept(second.clone()).unwrap();
    for sent in [first, second] {
        let stored = owner.intents().get(&sent.id).unwrap();
        assert_eq!(
            stored.decode_plain_deltas().unwrap(),
            decode_deltas(&sent).unwrap()
        );
        assert!(!follow(&owner, &sent));
    }
}

#[test]
fn a_damaged_payload_is_decoded_or_refused_without_a_panic() {
    let (rng, (_, coordinator), mut refused) = (&mut Rng::new(1), new(1), 0);
    for _ in 0..300 {
        let Some(mut part) = evaluate(&coordinator, &draw_commands(rng, 6)) else {
            continue;
        };
        let mut intent = intent_of(&coordinator, &mut part);
        coordinator.apply_own_part(part, 0).unwrap();
        let payload = intent.pieces[0].inline_bytes().clone();
        for _ in 0..100 {
            let mut damaged = payload.to_vec();
            let at = rng.below(payload.len().min(400) as u64) as usize;
            match rng.below(4) {
                0 => damaged.truncate(at),
                1 => drop(damaged.splice(at..at, [0xff; 8])),
                _ => damaged[at] = rng.next_u64() as u8,
            }
            intent.pieces[0] = Bytes::from(damaged).into();
            refused += usize::from(decode_deltas(&intent).is_err());
        }
    }
    assert!(refused > 5_000, "{refused}");
}

#[test]
fn an_owners_watches_and_feeds_see_each_element_that_a_step_edits() {
    let ((_, coordinator), (_, follower)) = (new(1), new(2));
    let step = |verbs: &[Verb]| {
        let commands = Vec::from_iter(verbs.iter().map(|verb| (*verb, "a", false)));
        let mut part = evaluate(&coordinator, &commands).unwrap();
        follow(&follower, &intent_of(&coordinator, &mut part));
        coordinator.apply_own_part(part, 0).unwrap();
    };
    step(&[Verb::Put(0, 1)]);

    let head = RowKey::head(REGION.db, b"a");
    let (key, watches) = (KeyId::of_row(&head).unwrap(), follower.watches());
    let cell = follower.reader().read_cell(REGION, &head).unwrap();
    watches.watch_and_get_digest_offset(key, &cell, 0, 7);
    step(&[Verb::Put(1, 1), Verb::Remove(1)]);
    assert_eq!(watches.digest_offset(key), None);

    let mut feed = BatchFeed::new(vec![REGION], 1 << 20);
    feed.cut(&follower, false).unwrap();
    step(&[Verb::PutAll(1, 3, 1)]);
    let changes = feed
        .cut(&follower, false)
        .unwrap()
        .pop()
        .map(|it| it.changes);
    let Some(RegionDifference::Logged(rows)) = changes else {
        panic!("the feed has logged nothing");
    };
    assert_eq!(rows.into_sorted().unwrap().1.len(), 3);
}

#[test]
fn an_owner_stores_the_lists_of_a_long_step() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let owners = [0, 1].map(|at| on_disk(&dirs[at], 1 + at as u64));
    let pushes = |places: std::ops::Range<u64>| {
        Vec::from_iter(places.map(|place| (Verb::Push(place), "a", false)))
    };
    replicate(&owners, &pushes(0..3_000));
    assert_same_rows(owners.each_ref(), 0);

    let mut part = evaluate(&owners[0], &pushes(3_000..6_000)).unwrap();
    assert!(follow(&owners[1], &intent_of(&owners[0], &mut part)));
    owners[0].apply_own_part(part, 0).unwrap();
    assert_same_rows(owners.each_ref(), 0);
}

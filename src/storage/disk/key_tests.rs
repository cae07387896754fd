//! Tests that the rows of a key read the same wherever they are: in lists or trees of a memtable, or packed, in blocks or loose in the tables.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;

use super::*;
use crate::edits::{EditList, EditListWriter};
use crate::format::{FORMER_FORMAT, check_format};
use crate::pack::PackedRun;
use crate::tables::tests::noise;
use redynamo_base::id::Db;
use redynamo_base::kind::Kind;
use redynamo_base::rng::Rng;
use redynamo_model::RowKey;
use redynamo_model::name::with_hash_prefix;

const OPTIONS: DiskOptions = DiskOptions {
    cache_bytes: 1 << 20,
    index_bytes: 1 << 20,
    segment_bytes: 1 << 20,
    segments_waiting: usize::MAX,
    table_bytes: 1 << 20,
    compress: true,
};
/// So small that a copying compaction stops within keys.
const ROOM: DiskCapacity = DiskCapacity {
    free: 1 << 30,
    size: 64 << 8,
};
const FULL: DiskCapacity = DiskCapacity { free: 0, ..ROOM };
const KEYS: u64 = 6;
const NAMES: u64 = 120;

type Model = BTreeMap<Bytes, Bytes>;

fn head(number: u64) -> Bytes {
    RowKey::head(Db(0), &[number as u8; 3][..1 + number as usize % 3])
}

/// Even names are hashed, as the fields of a hash are.
fn name(number: u64) -> Vec<u8> {
    match number % 2 {
        0 => [&[Kind::Hash as u8], &with_hash_prefix(&[number as u8])[..]].concat(),
        _ => vec![Kind::List as u8, 0, number as u8],
    }
}

fn element(key: u64, number: u64) -> Bytes {
    row_of(key_of_row(&head(key)).unwrap(), &name(number))
}

fn new_list(is_whole: bool) -> EditListWriter {
    let mut list = EditListWriter::default();
    if is_whole {
        list.begin_whole();
    }
    list
}

/// Changes one key in one of the ways that a replica may.
pub(super) fn edit_some_key(rng: &mut Rng) -> Batch {
    let (key, mut list) = (rng.below(KEYS), EditListWriter::default());
    let value = |rng: &mut Rng| noise(rng.next_u64(), 1 + rng.below(70) as usize);
    let is_whole = rng.chance(0.25);
    if is_whole {
        list.begin_whole();
        (0..NAMES).for_each(|number| list.push(&name(number), None));
    }
    let count = [0, 1, 2, 6, 30, 90, 240][rng.below(7) as usize];
    // Neighbouring names leave some blocks unchanged, and empty others.
    let (first, width) = (rng.below(NAMES), [NAMES, 24][rng.below(2) as usize]);
    let numbers = Vec::from_iter((0..count).map(|_| (first + rng.below(width)) % NAMES));
    let writes = [0.0, 0.7, 0.7, 1.0][rng.below(4) as usize];
    for number in &numbers {
        let value = (is_whole || rng.chance(writes)).then(|| value(rng));
        list.push(&name(*number), value.as_deref());
    }
    let list = Change::edit_elements(head(key), list.take());
    match rng.below(6) {
        0 if is_whole && numbers.is_empty() => vec![Change::remove(Space::Data, head(key)), list],
        // A purge may remove the head row first.
        0 if !is_whole => vec![Change::remove(Space::Data, head(key)), list],
        1 if !is_whole => vec![list],
        2 if !is_whole => vec![Change::put(
            Space::Data,
            element(key, rng.below(NAMES)),
            value(rng),
        )],
        // A value may begin like a packed key.
        3 => vec![
            Change::put(
                Space::Data,
                head(key),
                [&[0x80, 0], &value(rng)[..]].concat(),
            ),
            list,
        ],
        // Before a whole list, any elements without a head row have been edited.
        _ => vec![Change::put(Space::Data, head(key), value(rng)), list],
    }
    .into_iter()
    .flat_map(|change| {
        let is_first_of_whole = is_whole && !change.is_edit_list;
        let touch = is_first_of_whole.then(|| Change::edit_elements(head(key), EditList::EMPTY));
        touch.into_iter().chain([change])
    })
    .collect()
}

fn open(path: &Path) -> DiskStore {
    DiskStore::open_without_threads(path, OPTIONS, 1).unwrap()
}

fn write(store: &DiskStore, model: &mut Model, batch: Batch) {
    for Change { key, value, .. } in one_change_per_row(batch.clone()) {
        match value {
            Some(value) => model.insert(key, value),
            None => model.remove(&key),
        };
    }
    store.write(batch, Durability::Buffered).unwrap();
}

fn flush_oldest(store: &DiskStore) {
    let oldest = store.shared.rows.read().sealed.first().cloned();
    store.shared.flush_one(oldest.as_deref()).unwrap();
}

fn flush(store: &DiskStore) {
    store.begin_flush();
    while store.usage().flushes_pending > 0 {
        flush_oldest(store);
    }
}

fn stored_row_count(store: &DiskStore) -> usize {
    store.shared.tables.count_stored_rows()
}

fn bound(rng: &mut Rng, key: u64) -> Bytes {
    match rng.below(6) {
        0 => head(key),
        1 => RowKey::key_upper_bound(&head(key)),
        2 => RowKey::tag_upper_bound(&head(key), Kind::Hash.tag()),
        3 => head(key).slice(..9),
        _ => element(key, rng.below(NAMES)),
    }
}

/// Checks what one lookup returns of a key.
fn is_read_whole(store: &DiskStore, model: &Model, key: u64, context: &str) -> bool {
    let (row, stored) = (head(key), store.get_key(&head(key)).unwrap());
    let value = stored.as_ref().map(|it| &it.head);
    assert_eq!(value, model.get(&row), "{context}");
    let Some(run) = stored.and_then(|it| it.elements) else {
        return false;
    };
    let mut elements = model.range(row.clone()..RowKey::key_upper_bound(&row));
    elements.next();
    PackedRun::new(&run).for_each(|name, value| {
        let expected = elements
            .next()
            .map(|it| (&it.0[row.len() - 1..], &it.1[..]));
        assert_eq!(Some((name, value)), expected, "{context}");
    });
    assert_eq!(elements.next(), None, "{context}");
    true
}

fn assert_reads_match(store: &DiskStore, model: &Model, rng: &mut Rng, context: &str) {
    let all = Vec::from_iter(model.clone());
    assert_eq!(
        store.range(Space::Data, b"", b"", usize::MAX).unwrap(),
        all,
        "{context}"
    );
    (0..KEYS).for_each(|key| _ = is_read_whole(store, model, key, context));
    let snapshot = store.snapshot_keyspace(Space::Data).unwrap();
    for _ in 0..4 {
        let key = rng.below(KEYS);
        let other = if rng.chance(0.6) {
            key
        } else {
            rng.below(KEYS)
        };
        let (from, to) = (bound(rng, key), bound(rng, other));
        assert_eq!(
            store.get(Space::Data, &from).unwrap().as_ref(),
            model.get(&from),
            "{context}"
        );
        assert_eq!(
            snapshot.get(&from).unwrap().as_ref(),
            model.get(&from),
            "{context}"
        );
        let mut rows = Vec::from_iter(
            all.iter()
                .filter(|(row, _)| (&from..&to).contains(&row))
                .cloned(),
        );
        assert_eq!(
            store.range(Space::Data, &from, &to, usize::MAX).unwrap(),
            rows,
            "{context}"
        );
        assert_eq!(snapshot.range(&from, &to).unwrap(), rows, "{context}");
        let mut heads = Vec::new();
        let mut note = |row: &[u8], value: &[u8]| {
            heads.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        };
        store.visit_heads(&from, &to, &mut note).unwrap();
        assert!(
            rows.iter()
                .filter(|(row, _)| RowKey::is_head(row))
                .eq(&heads),
            "{context}"
        );
        rows.reverse();
        assert_eq!(
            store
                .range_back(Space::Data, &from, &to, usize::MAX)
                .unwrap(),
            rows,
            "{context}"
        );
    }
}

#[test]
fn keys_read_like_rows_through_flushes_repeated_flushes_copies_and_restarts() {
    let seeds = std::env::var("REDYNAMO_SEEDS").map_or(4, |it| it.parse().unwrap());
    for seed in 0..seeds {
        let (tmp, mut rng, mut model) =
            (tempfile::tempdir().unwrap(), Rng::new(seed), Model::new());
        let mut store = open(tmp.path());
        for step in 0..500 {
            match rng.below(40) {
                0..4 => store.begin_flush(),
                4..8 => flush_oldest(&store),
                // As after a crash within a flush.
                8..10 => {
                    let (mut next, tables) = (Some(Bytes::new()), &store.shared.tables);
                    let oldest = store.shared.rows.read().sealed.first().cloned();
                    while let Some((from, oldest)) = next.zip(oldest.as_ref()) {
                        let step = FlushStep::new(from, rng.below(3_000), FULL);
                        let written =
                            tables.ingest_space(Space::Data, &oldest.memtable, None, &step);
                        next = written.unwrap().1.filter(|_| rng.chance(0.7));
                    }
                }
                10..12 => {
                    _ = store
                        .shared
                        .tables
                        .copy_live_rows(Space::Data, ROOM)
                        .unwrap()
                }
                12 => _ = store.shared.tables.merge(&|| ROOM, &|| false).unwrap(),
                13 if step % 3 == 0 => {
                    drop(store);
                    store = open(tmp.path());
                }
                _ => write(&store, &mut model, edit_some_key(&mut rng)),
            }
            assert_reads_match(
                &store,
                &model,
                &mut rng,
                &format!("seed {seed}, step {step}"),
            );
        }
    }
}

/// Writes the first `count` elements of a key, with values of `len` bytes.
fn put_elements(key: u64, count: u64, len: usize, is_whole: bool) -> Batch {
    let mut list = new_list(is_whole);
    (0..count)
        .for_each(|number| list.push(&name(number), Some(&noise(key + number + len as u64, len))));
    vec![
        Change::put(Space::Data, head(key), "head"),
        Change::edit_elements(head(key), list.take()),
    ]
}

/// Writes and flushes a batch. Returns the number of stored rows, and that of the entries that the flush has written.
fn flush_batch(store: &DiskStore, model: &mut Model, batch: Batch) -> (usize, usize) {
    let before = store.shared.tables.count_entries();
    write(store, model, batch);
    flush(store);
    assert_eq!(
        store.range(Space::Data, b"", b"", usize::MAX).unwrap(),
        Vec::from_iter(model.clone())
    );
    let written = store.shared.tables.count_entries() - before;
    (stored_row_count(store), written)
}

#[test]
fn a_key_is_one_stored_row_or_blocks_or_loose_by_its_size() {
    // The elements at first, those that a later write sets, and the stored rows after each.
    for (count, edited, rows) in [
        (5, 1, [1, 1]),
        (20, 10, [1, 1]),
        (20, 60, [1, 9]),
        (60, 59, [9, 9]),
        (60, 200, [9, 201]),
        (200, 199, [201, 201]),
    ] {
        let (tmp, mut model) = (tempfile::tempdir().unwrap(), Model::new());
        let store = open(tmp.path());
        let batches = [
            put_elements(0, count, 20, true),
            put_elements(0, edited, 21, false),
        ];
        let stored = batches.map(|batch| flush_batch(&store, &mut model, batch).0);
        assert_eq!(stored, rows, "{count} and {edited}");
    }
}

#[test]
fn one_lookup_reads_a_small_key_whole_wherever_its_edits_are() {
    let (tmp, mut model) = (tempfile::tempdir().unwrap(), Model::new());
    let store = open(tmp.path());
    for (count, len, is_whole) in [(5, 20, true), (2, 21, false), (7, 22, false), (8, 23, true)] {
        write(&store, &mut model, put_elements(0, count, len, is_whole));
        assert!(is_read_whole(&store, &model, 0, "in the memtable"));
        store.begin_flush();
        assert!(is_read_whole(&store, &model, 0, "in a sealed one"));
        if len % 2 == 0 {
            flush(&store);
        }
        assert!(is_read_whole(&store, &model, 0, "after a flush"));
    }
}

#[test]
fn the_log_has_no_removals_of_a_key_that_is_replaced() {
    let tmp = tempfile::tempdir().unwrap();
    let (store, mut list) = (open(tmp.path()), new_list(true));
    (0..NAMES).for_each(|number| list.push(&name(number), None));
    let before = store.usage().wal_bytes;
    let deletion = vec![Change::edit_elements(head(0), list.take())];
    store.write(deletion, Durability::Buffered).unwrap();
    assert!(store.usage().wal_bytes - before < 70);
}

#[test]
fn a_flush_rewrites_only_the_blocks_with_edits_and_a_deletion_removes_all() {
    let (tmp, mut model) = (tempfile::tempdir().unwrap(), Model::new());
    let store = open(tmp.path());
    let (rows, _) = flush_batch(&store, &mut model, put_elements(0, 120, 20, true));
    assert!((10..20).contains(&rows), "{rows}");
    let edit = put_elements(0, 1, 21, false);
    assert_eq!(flush_batch(&store, &mut model, edit), (rows, 2));

    let mut list = EditListWriter::default();
    (0..60).for_each(|number| list.push(&name(2 * number), None));
    let hash_removal = vec![Change::edit_elements(head(0), list.take())];
    let (left, _) = flush_batch(&store, &mut model, hash_removal);
    assert!(left <= rows / 2 + 2, "{left} of {rows}");

    list.begin_whole();
    (0..120).for_each(|number| list.push(&name(number), None));
    let deletion = vec![
        Change::remove(Space::Data, head(0)),
        Change::edit_elements(head(0), list.take()),
    ];
    assert_eq!(flush_batch(&store, &mut model, deletion), (0, left));
}

#[test]
fn keys_that_keep_getting_scattered_edits_become_loose_but_not_all_at_once() {
    let (tmp, mut model) = (tempfile::tempdir().unwrap(), Model::new());
    let store = open(tmp.path());
    let mut flush_all = |count, len, is_whole| {
        let batch = (0..40).flat_map(|key| put_elements(key, count, len, is_whole));
        flush_batch(&store, &mut model, batch.collect());
        let is_loose = |key: &u64| store.shared.tables.is_loose(&head(*key)).unwrap();
        (0..40).filter(is_loose).count()
    };
    assert_eq!(flush_all(20, 20, true), 0);
    let loose = Vec::from_iter((0..40).map(|turn| flush_all(1, 20 + turn % 2, false)));
    assert!(loose[0] < 15 && loose[39] > 35, "{loose:?}");
}

#[test]
fn a_flush_in_steps_writes_every_key_and_unpacks_none_on_a_full_disk() {
    let (tmp, mut model) = (tempfile::tempdir().unwrap(), Model::new());
    let (store, mut steps) = (open(tmp.path()), 0);
    let all =
        |count, len, is_whole| (0..40).flat_map(move |key| put_elements(key, count, len, is_whole));
    let (rows, _) = flush_batch(&store, &mut model, all(20, 20, true).collect());
    write(&store, &mut model, all(1, 21, false).collect());
    store.begin_flush();
    let (oldest, tables) = (
        store.shared.rows.write().sealed.remove(0),
        &store.shared.tables,
    );
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        assert_ne!(tables.flush_position(), Ok(oldest.marker));
        let step = FlushStep::new(from, 2_000, FULL);
        next = tables
            .ingest_step(&oldest.memtable, oldest.marker, &step)
            .unwrap();
        tables.copy_live_rows(Space::Data, ROOM).unwrap();
        steps += 1;
    }
    assert_eq!((steps, tables.flush_position()), (10, Ok(oldest.marker)));
    assert_eq!(stored_row_count(&store), rows);
    assert_reads_match(&store, &model, &mut Rng::new(1), "after the steps");
}

#[test]
fn a_flush_that_fails_between_the_two_trees_of_a_split_key_is_repeated_rightly() {
    // In blocks, and loose.
    for (count, is_whole) in [(60, true), (60, false), (200, true), (200, false)] {
        repeat_flush_of_split_key(count, is_whole);
    }
}

fn repeat_flush_of_split_key(count: u64, is_whole: bool) {
    let (tmp, mut model) = (tempfile::tempdir().unwrap(), Model::new());
    let store = open(tmp.path());
    write(&store, &mut model, put_elements(0, count, 20, true));
    flush(&store);
    let source = store.shared.tables.first_data_file();
    let (source, aside) = (source.parent().unwrap(), tmp.path().join("aside"));
    store
        .shared
        .tables
        .copy_live_rows(Space::Data, ROOM)
        .unwrap();
    assert!(store.shared.tables.is_copying(Space::Data));

    let mut list = new_list(is_whole);
    let removed = 1..if is_whole { count } else { count / 2 };
    removed.for_each(|number| list.push(&name(number), None));
    list.push(&name(0), Some(b"a new value"));
    write(
        &store,
        &mut model,
        vec![Change::edit_elements(head(0), list.take())],
    );
    store.begin_flush();
    fs::rename(source, &aside).unwrap();
    let oldest = store.shared.rows.read().sealed.first().cloned();
    assert!(store.shared.flush_one(oldest.as_deref()).is_err());
    fs::rename(&aside, source).unwrap();
    drop(store);

    let store = open(tmp.path());
    flush(&store);
    assert_reads_match(&store, &model, &mut Rng::new(1), "after the repeated flush");
}

#[test]
fn a_head_row_that_begins_like_a_packed_key_reads_as_it_was_written() {
    let tmp = tempfile::tempdir().unwrap();
    let (store, value) = (open(tmp.path()), Bytes::from_static(b"\x80\x00\x00\x01ab"));
    let put = Change::put(Space::Data, head(0), value.clone());
    store.write(vec![put], Durability::Buffered).unwrap();
    flush(&store);
    assert_eq!(store.get(Space::Data, &head(0)).unwrap(), Some(value));
}

#[test]
fn a_key_that_dies_young_leaves_nothing_in_the_tables() {
    let tmp = tempfile::tempdir().unwrap();
    let store = open(tmp.path());
    for key in 0..200 {
        let removal = [
            Change::remove(Space::Data, head(key)),
            Change::edit_elements(head(key), new_list(true).take()),
        ];
        store
            .write(
                [put_elements(key, 20, 20, true), removal.into()].concat(),
                Durability::Buffered,
            )
            .unwrap();
    }
    flush(&store);
    // A flush always writes its first entry.
    assert_eq!(store.shared.tables.count_entries(), 1);
}

#[test]
fn a_flush_over_a_damaged_packed_key_goes_on_and_its_lost_elements_are_errors() {
    let tmp = tempfile::tempdir().unwrap();
    let store = open(tmp.path());
    store
        .write(put_elements(0, 5, 20, true), Durability::Buffered)
        .unwrap();
    flush(&store);
    let table = store.shared.tables.first_data_file();
    drop(store);
    let mut bytes = fs::read(&table).unwrap();
    bytes[80] ^= 1;
    fs::write(&table, bytes).unwrap();

    let store = open(tmp.path());
    store
        .write(put_elements(0, 1, 21, false), Durability::Buffered)
        .unwrap();
    flush(&store);
    assert_eq!(store.get(Space::Data, &head(0)), Ok(Some("head".into())));
    assert_eq!(
        store
            .get(Space::Data, &element(0, 0))
            .unwrap()
            .unwrap()
            .len(),
        21
    );
    assert!(matches!(
        store.get(Space::Data, &element(0, 1)),
        Err(StoreError::Damaged(_))
    ));
}

#[test]
fn a_flush_over_a_damaged_block_keeps_the_elements_of_the_others() {
    let (tmp, mut model) = (tempfile::tempdir().unwrap(), Model::new());
    let store = open(tmp.path());
    flush_batch(&store, &mut model, put_elements(0, 120, 20, true));
    let block = row_of(key_of_row(&head(0)).unwrap(), &[u8::MAX, 0, 3]);
    assert_eq!(store.get(Space::Data, &block), Ok(None));
    let removal = vec![Change::remove(Space::Data, block.clone())];
    assert_eq!(
        store.write(removal, Durability::Buffered),
        Err(StoreError::KeyReserved)
    );
    store.shared.tables.set_stored_row(&block, None);
    let read_all = || Vec::from_iter((0..120).map(|it| store.get(Space::Data, &element(0, it))));
    let before = read_all();
    let lost = before.iter().filter(|it| it.is_err()).count();
    assert!((1..15).contains(&lost), "{lost}");

    // Removes nothing, but in each block.
    let mut list = EditListWriter::default();
    (0..120).for_each(|number| list.push(&[&name(number)[..], &[0]].concat(), None));
    let edits = Change::edit_elements(head(0), list.take());
    store.write(vec![edits], Durability::Buffered).unwrap();
    flush(&store);
    assert_eq!(read_all(), before);
    assert_eq!(stored_row_count(&store), 1 + 120 - lost);
}

#[test]
fn a_downgrade_leaves_only_plain_rows_and_the_format_stays_until_it_is_raised() {
    let (tmp, mut rng, mut model) = (tempfile::tempdir().unwrap(), Rng::new(1), Model::new());
    let store = open(tmp.path());
    (0..19).for_each(|key| write(&store, &mut model, put_elements(key, 5, 20, true)));
    write(&store, &mut model, put_elements(19, 5, 200, true));
    flush(&store);
    assert_eq!(stored_row_count(&store), 20 + 5);
    let unlisted = row_of(key_of_row(&head(0)).unwrap(), &[u8::MAX, 0, 0]);
    (store.shared.tables).set_stored_row(&unlisted, Some("block".into()));
    write(&store, &mut model, put_elements(20, 5, 20, true));
    drop(store);
    for _ in 0..2 {
        DiskStore::downgrade(tmp.path(), OPTIONS, |_| ()).unwrap();
    }
    assert_eq!(check_format(tmp.path()).unwrap(), FORMER_FORMAT);

    let store = open(tmp.path());
    assert_eq!(
        (store.usage().flushes_pending, stored_row_count(&store)),
        (0, 21 * 6)
    );
    write(&store, &mut model, put_elements(21, 5, 20, true));
    flush(&store);
    assert_eq!(stored_row_count(&store), 22 * 6);
    store.raise_format().unwrap();
    write(&store, &mut model, put_elements(21, 5, 21, true));
    flush(&store);
    assert_eq!(
        (check_format(tmp.path()).unwrap(), stored_row_count(&store)),
        (FORMAT_VERSION, 21 * 6 + 1)
    );
    assert_reads_match(&store, &model, &mut rng, "at the end");
}

//! Conformance and model-based tests that every store implementation must pass.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;

/// The store under test, which a test can close and reopen.
trait Subject {
    fn store(&self) -> &dyn Store;
    fn reopen(&mut self);
}

impl Subject for MemoryStore {
    fn store(&self) -> &dyn Store {
        self
    }

    fn reopen(&mut self) {
        self.crash(usize::MAX);
    }
}

struct OnDisk {
    store: Option<DiskStore>,
    segment_bytes: u64,
    dir: TempDir,
}

impl OnDisk {
    fn new() -> Self {
        Self::with_segments(1 << 20)
    }

    /// Creates a store that flushes to tables every few writes.
    fn of_small_segments() -> Self {
        Self::with_segments(300)
    }

    fn with_segments(segment_bytes: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        OnDisk {
            store: Some(open(dir.path(), segment_bytes)),
            segment_bytes,
            dir,
        }
    }
}

impl Subject for OnDisk {
    fn store(&self) -> &dyn Store {
        self.store.as_ref().unwrap()
    }

    fn reopen(&mut self) {
        self.store = None;
        self.store = Some(open(self.dir.path(), self.segment_bytes));
    }
}

fn open(path: &Path, segment_bytes: u64) -> DiskStore {
    DiskStore::open(
        path,
        DiskOptions {
            cache_bytes: 1 << 20,
            segment_bytes,
            ..DiskOptions::default()
        },
    )
    .unwrap()
}

macro_rules! all {
    ($($law:ident),* $(,)?) => {
        mod memory_store {
            $(#[test] fn $law() { super::$law(&mut super::MemoryStore::new()) })*
        }
        mod disk_store {
            $(#[test] fn $law() { super::$law(&mut super::OnDisk::new()) })*
        }
        mod disk_store_of_small_segments {
            $(#[test] fn $law() { super::$law(&mut super::OnDisk::of_small_segments()) })*
        }
    };
}

all![
    get_returns_the_last_written_value,
    keyspaces_are_independent,
    range_is_sorted_and_excludes_its_upper_bound,
    deleted_rows_do_not_count_towards_the_range_limit,
    visit_stops_when_the_callback_breaks,
    invalid_key_rejects_the_whole_batch,
    key_of_maximum_length_is_stored,
    range_bounds_may_exceed_the_maximum_key_length,
    last_change_to_a_row_in_a_batch_wins,
    mark_file_is_stored_separately_from_rows,
    all_data_survives_reopening,
    store_fingerprint_survives_reopening,
    periodic_maintenance_changes_no_rows,
];

fn get_returns_the_last_written_value(subject: &mut dyn Subject) {
    let store = subject.store();
    assert_eq!(store.get(Space::Data, b"k"), Ok(None));
    put(store, Space::Data, "k", "1");
    put(store, Space::Data, "k", "2");
    assert_eq!(store.get(Space::Data, b"k"), Ok(Some("2".into())));
    store
        .write(vec![Change::put(Space::Data, "k", "")], Durability::Synced)
        .unwrap();
    assert_eq!(store.get(Space::Data, b"k"), Ok(Some(Bytes::new())));
    store
        .write(vec![Change::remove(Space::Data, "k")], Durability::Buffered)
        .unwrap();
    assert_eq!(store.get(Space::Data, b"k"), Ok(None));
}

fn keyspaces_are_independent(subject: &mut dyn Subject) {
    let store = subject.store();
    let batch = Space::ALL
        .iter()
        .map(|s| Change::put(*s, "k", s.name()))
        .collect();
    store.write(batch, Durability::Buffered).unwrap();
    for space in Space::ALL {
        assert_eq!(
            all(store, space),
            [("k".to_owned(), space.name().to_owned())]
        );
    }
}

fn range_is_sorted_and_excludes_its_upper_bound(subject: &mut dyn Subject) {
    let store = subject.store();
    ["c", "a", "b", "bb", "d"]
        .iter()
        .for_each(|k| put(store, Space::Data, k, k));
    let keys = |from: &str, to: &str, limit| -> String {
        let rows = store
            .range(Space::Data, from.as_bytes(), to.as_bytes(), limit)
            .unwrap();
        rows.iter()
            .map(|(k, _)| std::str::from_utf8(k).unwrap())
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(keys("b", "d", 9), "b bb c");
    assert_eq!(keys("b", "d", 2), "b bb");
    assert_eq!(keys("b", "d", 0), "");
    assert_eq!(keys("", "", 9), "a b bb c d");
    assert_eq!(keys("ba", "", 9), "bb c d");
    assert_eq!(keys("d", "b", 9), "");
    assert_eq!(keys("b", "b", 9), "");
}

/// A range read finds the live rows regardless of how many tombstones surround them.
fn deleted_rows_do_not_count_towards_the_range_limit(subject: &mut dyn Subject) {
    const ROWS: u32 = 3_000;
    let store = subject.store();
    let key = |n: u32| Bytes::copy_from_slice(&n.to_be_bytes());
    let write = |changes: Vec<Change>| store.write(changes, Durability::Buffered).unwrap();
    write(
        (0..ROWS)
            .map(|n| Change::put(Space::Data, key(n), "v"))
            .collect(),
    );
    write(
        (0..ROWS)
            .filter(|n| !matches!(n, 5 | 2_000..=2_009 | 2_990))
            .map(|n| Change::remove(Space::Data, key(n)))
            .collect(),
    );
    let there: Vec<u32> = std::iter::once(5)
        .chain(2_000..=2_009)
        .chain([2_990])
        .collect();
    for limit in 1..=there.len() + 1 {
        let keys = |rows: Vec<(Bytes, Bytes)>| -> Vec<Bytes> {
            rows.into_iter().map(|(key, _)| key).collect()
        };
        let first: Vec<Bytes> = there.iter().take(limit).map(|n| key(*n)).collect();
        assert_eq!(
            keys(store.range(Space::Data, b"", b"", limit).unwrap()),
            first
        );
        let last: Vec<Bytes> = there.iter().rev().take(limit).map(|n| key(*n)).collect();
        assert_eq!(
            keys(store.range_back(Space::Data, b"", b"", limit).unwrap()),
            last
        );
        assert_eq!(
            keys(
                store
                    .range_back(Space::Data, &key(6), &key(2_005), limit)
                    .unwrap()
            )
            .first(),
            Some(&key(2_004))
        );
    }
}

fn visit_stops_when_the_callback_breaks(subject: &mut dyn Subject) {
    let store = subject.store();
    ["a", "b", "c"]
        .iter()
        .for_each(|k| put(store, Space::Node, k, k));
    let mut seen = 0;
    let visited = store.visit(Space::Node, b"a", b"", &mut |key, _| {
        seen += 1;
        if key == b"b" {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    assert_eq!((visited, seen), (Ok(()), 2));
}

fn invalid_key_rejects_the_whole_batch(subject: &mut dyn Subject) {
    let store = subject.store();
    for len in [0, 65_536, 1 << 20] {
        let batch = vec![
            Change::put(Space::Data, "good", "1"),
            Change::put(Space::Data, vec![b'x'; len], "2"),
        ];
        assert_eq!(
            store.write(batch, Durability::Buffered),
            Err(StoreError::KeyLength(len))
        );
        assert_eq!(store.get(Space::Data, &vec![b'x'; len]), Ok(None));
    }
    let reserved = vec![
        Change::put(Space::Data, "good", "1"),
        Change::remove(Space::Data, RESERVED_KEY.to_vec()),
    ];
    assert_eq!(
        store.write(reserved, Durability::Buffered),
        Err(StoreError::KeyReserved)
    );
    assert_eq!(all(store, Space::Data), []);
    put(store, Space::Data, "good", "3");
}

fn key_of_maximum_length_is_stored(subject: &mut dyn Subject) {
    let key = vec![0xff; 65_535];
    subject
        .store()
        .write(
            vec![Change::put(Space::Hints, key.clone(), "v")],
            Durability::Synced,
        )
        .unwrap();
    subject.reopen();
    assert_eq!(
        subject.store().get(Space::Hints, &key),
        Ok(Some("v".into()))
    );
}

fn range_bounds_may_exceed_the_maximum_key_length(subject: &mut dyn Subject) {
    let store = subject.store();
    let full = vec![b'k'; 65_535];
    let mut over = full.clone();
    over.push(0);
    store
        .write(
            vec![Change::put(Space::Data, full, "full")],
            Durability::Buffered,
        )
        .unwrap();
    put(store, Space::Data, "l", "next");
    let values = |from: &[u8], to: &[u8]| -> Vec<Bytes> {
        store
            .range(Space::Data, from, to, 9)
            .unwrap()
            .into_iter()
            .map(|(_, v)| v)
            .collect()
    };
    assert_eq!(values(b"", &over), ["full"]);
    assert_eq!(values(&over, b""), ["next"]);
    assert_eq!(values(&over, &[over.clone(), vec![1]].concat()), [""; 0]);
}

fn last_change_to_a_row_in_a_batch_wins(subject: &mut dyn Subject) {
    let store = subject.store();
    let batch = vec![
        Change::put(Space::Data, "a", "1"),
        Change::remove(Space::Data, "b"),
        Change::put(Space::Data, "b", "2"),
        Change::remove(Space::Data, "a"),
    ];
    store.write(batch, Durability::Buffered).unwrap();
    assert_eq!(all(store, Space::Data), [("b".into(), "2".into())]);
}

fn mark_file_is_stored_separately_from_rows(subject: &mut dyn Subject) {
    assert_eq!(subject.store().mark(), Ok(None));
    subject.store().set_mark(b"one").unwrap();
    subject.store().set_mark(b"two").unwrap();
    subject.reopen();
    assert_eq!(subject.store().mark(), Ok(Some("two".into())));
    assert!(
        Space::ALL
            .iter()
            .all(|s| all(subject.store(), *s).is_empty())
    );
}

fn all_data_survives_reopening(subject: &mut dyn Subject) {
    for round in 0..3 {
        let value = round.to_string();
        put(subject.store(), Space::Data, &format!("k{round}"), &value);
        put(subject.store(), Space::Clocks, "same", &value);
        subject.store().sync().unwrap();
        subject.reopen();
        assert_eq!(all(subject.store(), Space::Data).len(), round + 1);
        assert_eq!(
            all(subject.store(), Space::Clocks),
            [("same".into(), value)]
        );
    }
}

fn store_fingerprint_survives_reopening(subject: &mut dyn Subject) {
    let first = subject.store().fingerprint();
    subject.reopen();
    assert_eq!(subject.store().fingerprint(), first);
}

fn periodic_maintenance_changes_no_rows(subject: &mut dyn Subject) {
    subject.store().run_maintenance().unwrap();
    subject.reopen();
    subject.store().run_maintenance().unwrap();
    assert!(
        Space::ALL
            .iter()
            .all(|s| all(subject.store(), *s).is_empty())
    );
}

fn put(store: &dyn Store, space: Space, key: &str, value: &str) {
    let change = Change::put(space, key.to_owned(), value.to_owned());
    store.write(vec![change], Durability::Buffered).unwrap();
}

fn all(store: &dyn Store, space: Space) -> Vec<(String, String)> {
    let text = |raw: &[u8]| String::from_utf8(raw.to_vec()).unwrap();
    let mut rows = Vec::new();
    store
        .visit(space, b"", b"", &mut |key, value| {
            rows.push((text(key), text(value)));
            ControlFlow::Continue(())
        })
        .unwrap();
    rows
}

/// One step of the model test.
#[derive(Debug, Clone)]
enum Step {
    Write(Vec<Change>, bool),
    Get(Space, Vec<u8>),
    Range(Space, Vec<u8>, Vec<u8>, usize),
    Sync,
    Tend,
    Reopen,
}

fn space() -> impl Strategy<Value = Space> {
    prop::sample::select(&Space::ALL[..])
}

/// Generates keys from a small alphabet that includes 0x00 and 0xff, so that duplicates are common.
fn key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(&[0u8, 1, 0x4c, 0xff][..]), 1..4)
}

fn change() -> impl Strategy<Value = Change> {
    (
        space(),
        key(),
        prop::option::weighted(0.7, prop::collection::vec(any::<u8>(), 0..40)),
    )
        .prop_map(|(space, key, value)| Change {
            space,
            key: key.into(),
            value: value.map(Bytes::from),
            is_edit_list: false,
        })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (prop::collection::vec(change(), 0..12), any::<bool>()).prop_map(|(batch, synced)| Step::Write(batch, synced)),
        4 => (space(), key()).prop_map(|(space, key)| Step::Get(space, key)),
        4 => (space(), key(), key(), 0..9usize).prop_map(|(space, from, to, limit)| Step::Range(space, from, to, limit)),
        1 => Just(Step::Sync),
        1 => Just(Step::Tend),
        1 => Just(Step::Reopen),
    ]
}

type Model = BTreeMap<(Space, Vec<u8>), Vec<u8>>;

fn agrees_with_the_model(subject: &mut dyn Subject, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut model = Model::new();
    for step in steps {
        match step {
            Step::Write(batch, synced) => {
                let durability = if *synced {
                    Durability::Synced
                } else {
                    Durability::Buffered
                };
                prop_assert_eq!(subject.store().write(batch.clone(), durability), Ok(()));
                batch.iter().for_each(|change| apply(&mut model, change));
            }
            Step::Get(space, key) => {
                let expected = model
                    .get(&(*space, key.clone()))
                    .map(|v| Bytes::from(v.clone()));
                prop_assert_eq!(subject.store().get(*space, key), Ok(expected));
            }
            Step::Range(space, from, to, limit) => {
                let expected = rows(&model, *space, from, to)
                    .take(*limit)
                    .collect::<Vec<_>>();
                prop_assert_eq!(
                    subject.store().range(*space, from, to, *limit),
                    Ok(expected)
                );
                let mut from_end = rows(&model, *space, from, to).collect::<Vec<_>>();
                from_end.reverse();
                from_end.truncate(*limit);
                prop_assert_eq!(
                    subject.store().range_back(*space, from, to, *limit),
                    Ok(from_end)
                );
            }
            Step::Sync => prop_assert_eq!(subject.store().sync(), Ok(())),
            Step::Tend => prop_assert_eq!(subject.store().run_maintenance(), Ok(())),
            Step::Reopen => subject.reopen(),
        }
    }
    Ok(())
}

fn apply(model: &mut Model, change: &Change) {
    let row = (change.space, change.key.to_vec());
    match &change.value {
        Some(value) => drop(model.insert(row, value.to_vec())),
        None => drop(model.remove(&row)),
    }
}

fn rows(
    model: &Model,
    space: Space,
    from: &[u8],
    to: &[u8],
) -> impl Iterator<Item = (Bytes, Bytes)> {
    let within = move |key: &[u8]| key >= from && key < to;
    model
        .iter()
        .filter(move |((s, key), _)| *s == space && within(key))
        .map(|((_, key), value)| (Bytes::from(key.clone()), Bytes::from(value.clone())))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn the_memory_store_agrees_with_the_model(steps in prop::collection::vec(step(), 0..60)) {
        agrees_with_the_model(&mut MemoryStore::new(), &steps)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]
    #[test]
    fn the_disk_store_agrees_with_the_model(steps in prop::collection::vec(step(), 0..60)) {
        agrees_with_the_model(&mut OnDisk::new(), &steps)?;
        agrees_with_the_model(&mut OnDisk::of_small_segments(), &steps)?;
    }
}

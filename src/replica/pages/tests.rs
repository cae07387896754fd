//! Tests paged values on in-memory replicas against plain vectors.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use super::layout::{PAGE_BYTES, SECTOR_BYTES};
use crate::tests::{REGION, options};
use crate::{Options, Replica};
use redynamo_base::kind::Kind;
use redynamo_causality::StringData;
use redynamo_causality::expiry::Deadline;
use redynamo_causality::text::copy_overlap;
use redynamo_model::text::load_without_memory_budget;
use redynamo_model::{Delta, Draft, Fault, KeyReader, ReadText, RowKey, SizeThresholds, Ttl};
use redynamo_storage::{MemoryStore, Space, Store};

const KEY: &[u8] = b"k";
const BLOB: usize = 3 * PAGE_BYTES;
const FOR_EVER: Ttl = Ttl::Set(Deadline::Never);

fn open_with(store: &Arc<MemoryStore>, actor: u64, paged: usize) -> Replica {
    let text_sizes = SizeThresholds {
        edited: paged.min(600),
        paged,
        blob: BLOB.max(paged),
        message: 10_000,
        part: 20_000,
        ..SizeThresholds::default()
    };
    let options = Options {
        text_sizes,
        ..options(actor)
    };
    let replica = Replica::open(store.clone(), options).unwrap();
    replica.identity().confirm_actor();
    replica
}

fn new(actor: u64) -> (Arc<MemoryStore>, Replica) {
    let store = Arc::new(MemoryStore::new());
    (store.clone(), open_with(&store, actor, 1_000))
}

/// Returns non-zero bytes in which adjacent bytes differ.
fn noise(len: usize, salt: usize) -> Bytes {
    (0..len).map(|at| ((at + salt) % 251 + 1) as u8).collect()
}

/// Runs a command, and leaves it uncommitted.
fn run(replica: &Replica, command: impl FnOnce(&mut Draft) -> Result<(), Fault>) -> Option<Delta> {
    let ((), commit) = replica
        .update(REGION, 0, command, Some(|delta, _| delta))
        .unwrap();
    commit?.replicated
}

fn set(replica: &Replica, bytes: Bytes) -> Delta {
    run(replica, |draft| draft.set(KEY, bytes, FOR_EVER)).unwrap()
}

fn write(replica: &Replica, offset: usize, bytes: Bytes) -> Delta {
    run(replica, |draft| {
        draft.write_ranges(KEY, &[(offset, bytes)]).map(drop)
    })
    .unwrap()
}

fn get(replica: &Replica) -> Option<Bytes> {
    replica
        .with_region_view(REGION, 0, |view| view.string_bytes(KEY))
        .unwrap()
}

fn opened(replica: &Replica) -> StringData {
    let open = replica.with_region_view(REGION, 0, |view| {
        let text = view.string(KEY)?.unwrap_or_default();
        view.open_snapshot_of(&text)
    });
    open.unwrap()
}

/// Reclaims all garbage, and returns the numbers of remaining page rows and blobs.
fn left_over(replica: &Replica) -> (usize, usize) {
    replica.committer().commit_pending();
    while replica.reclaimer().reclaim_next_space_batch().unwrap()
        || replica.committer().commit_pending() > 0
    {}
    let rows = replica.store().range(Space::Pages, b"", b"", usize::MAX);
    (
        rows.unwrap().len(),
        replica.store().blobs().list().unwrap().len(),
    )
}

#[derive(Debug, Clone)]
enum Deed {
    Set(usize),
    /// Several (offset, length) writes in one draft. A write without an offset appends.
    Write(Vec<(Option<usize>, usize)>),
    SetAndAppend(usize, usize),
    Expire,
    Delete,
    Commit,
    Restart,
}

/// Generates sizes and offsets at and around sector, page and blob boundaries.
fn size() -> impl Strategy<Value = usize> {
    let edge = prop::sample::select(vec![
        1,
        SECTOR_BYTES,
        1_000,
        PAGE_BYTES,
        2 * PAGE_BYTES,
        BLOB,
    ]);
    prop_oneof![
        (edge, 0..3usize).prop_map(|(edge, off)| (edge + off).max(2) - 1),
        1..2 * BLOB
    ]
}

fn deed() -> impl Strategy<Value = Deed> {
    let offset = prop::option::of(prop_oneof![Just(0), size()]);
    prop_oneof![
        2 => size().prop_map(Deed::Set),
        8 => prop::collection::vec((offset, size()), 1..4).prop_map(Deed::Write),
        1 => (size(), size()).prop_map(|(set, added)| Deed::SetAndAppend(set, added)),
        1 => Just(Deed::Expire),
        1 => Just(Deed::Delete),
        2 => Just(Deed::Commit),
        1 => Just(Deed::Restart),
    ]
}

fn perform(replica: &Replica, model: &mut Vec<u8>, deed: &Deed, salt: usize) -> Option<Delta> {
    let write_into = |draft: &mut Draft, model: &mut Vec<u8>, offset: Option<usize>, len| {
        let (offset, bytes) = (offset.unwrap_or(model.len()), noise(len, salt + len));
        model.resize(model.len().max(offset + len), 0);
        copy_overlap(model, 0, (offset, &bytes));
        draft.write_ranges(KEY, &[(offset, bytes)])?;
        assert!(
            draft.string_bytes(KEY)?.unwrap() == *model,
            "within the draft"
        );
        Ok(())
    };
    run(replica, |draft| match *deed {
        Deed::Set(len) | Deed::SetAndAppend(len, _) => {
            *model = noise(len, salt).into();
            draft.set(KEY, noise(len, salt), FOR_EVER)?;
            match *deed {
                Deed::SetAndAppend(_, added) => write_into(draft, model, None, added),
                _ => Ok(()),
            }
        }
        Deed::Write(ref writes) => writes
            .iter()
            .try_for_each(|(offset, len)| write_into(draft, model, *offset, *len)),
        Deed::Expire => draft
            .set_deadline(KEY, Deadline::At(u64::MAX / 2))
            .map(drop),
        Deed::Delete => {
            model.clear();
            draft.remove(KEY).map(drop)
        }
        Deed::Commit | Deed::Restart => Ok(()),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Checks the writing replica, a peer that applies its deltas, and readers that opened the value earlier.
    #[test]
    fn paged_value_reads_back_as_written_and_frees_its_space_when_deleted(deeds in prop::collection::vec(deed(), 1..14), from in size(), len in size()) {
        let ((store, mut replica), (_, peer)) = (new(1), new(2));
        let (mut model, mut readers) = (Vec::new(), Vec::new());
        for (step, deed) in deeds.iter().chain([&Deed::Delete]).enumerate() {
            if let Some(delta) = perform(&replica, &mut model, deed, step) {
                peer.apply(&delta, 0, false).unwrap();
            }
            if matches!(deed, Deed::Commit | Deed::Restart) {
                left_over(&replica);
            }
            if matches!(deed, Deed::Restart) {
                readers.clear();
                replica = open_with(&store, 10 + step as u64, 1_000);
            }
            for replica in [&replica, &peer] {
                prop_assert!(get(replica).unwrap_or_default() == model, "after {deed:?}");
                let part = replica.with_region_view(REGION, 0, |view| {
                    let text = view.string(KEY)?.unwrap_or_default();
                    view.read_string_range(&text, from..from + len)
                });
                prop_assert!(part.unwrap() == model[from.min(model.len())..(from + len).min(model.len())]);
            }
            readers.push((opened(&replica), model.clone()));
        }
        left_over(&replica);
        for (text, then) in readers.drain(..) {
            prop_assert!(load_without_memory_budget(&text).unwrap() == then);
        }
        prop_assert_eq!([left_over(&replica), left_over(&peer)], [(0, 0); 2]);
    }
}

#[test]
fn one_byte_write_stores_one_sector_and_replicates_a_small_delta() {
    let (store, replica) = new(1);
    set(&replica, noise(10 * BLOB, 0));
    replica.committer().commit_pending();
    let delta = write(&replica, 5 * BLOB + 7, noise(1, 9));
    replica.committer().commit_pending();
    let rows = store.range(Space::Pages, b"", b"", usize::MAX).unwrap();
    assert_eq!(
        rows.iter().map(|(_, row)| row.len()).collect::<Vec<_>>(),
        [SECTOR_BYTES]
    );
    assert!(delta.approx_bytes() < 200, "{}", delta.approx_bytes());
}

#[test]
fn a_patch_without_its_base_is_refused_and_leaves_no_trace() {
    let ((_, one), (_, other)) = (new(1), new(2));
    let (base, patch) = (set(&one, noise(5_000, 0)), write(&one, 10, noise(3, 7)));
    let refusal = other.apply(&patch, 0, false).map(drop);
    assert_eq!(refusal, Err(Fault::NoBase(RowKey::head(REGION.db, KEY))));
    assert!(other.clock(REGION).is_empty());
    for delta in [&base, &patch, &patch, &base] {
        other.apply(delta, 0, false).unwrap();
    }
    assert_eq!(get(&other), get(&one));
}

#[test]
fn concurrent_patches_become_siblings_with_complete_values() {
    let ((_, one), (_, other)) = (new(1), new(2));
    other.apply(&set(&one, noise(5_000, 0)), 0, false).unwrap();
    let patch = write(&one, 0, noise(1, 100));
    write(&other, 4_000, noise(1, 200));
    let mut wanted = [get(&one).unwrap(), get(&other).unwrap()];
    assert!(matches!(
        other.apply(&patch, 0, false),
        Err(Fault::NoBase(_))
    ));
    let row = RowKey::head(REGION.db, KEY);
    let answer = one.anti_entropy().compare_dots(REGION, &row, &[]).unwrap();
    other
        .apply(&Delta::of_row(REGION, row, answer.change), 0, false)
        .unwrap();
    let image = other
        .with_region_view(REGION, 0, |view| view.visible_values(KEY))
        .unwrap()
        .unwrap();
    let mut found = [image.winner.0, image.siblings[0].0.clone()];
    wanted.sort();
    found.sort();
    assert!(found == wanted);
}

#[test]
fn power_failure_does_not_restore_a_row_whose_blob_was_deleted() {
    let (store, replica) = new(1);
    set(&replica, noise(BLOB, 0));
    replica.committer().commit_pending();
    replica.committer().sync().unwrap();
    run(&replica, |draft| draft.remove(KEY).map(drop));
    assert_eq!(left_over(&replica), (0, 0));
    store.crash(0);
    assert_eq!(get(&open_with(&store, 2, 1_000)), None);
}

#[test]
fn orphaned_pages_and_blobs_are_reclaimed_after_a_crash() {
    let (store, replica) = new(1);
    write(&replica, 2_000, noise(9, 0));
    run(&replica, |draft| draft.remove(KEY).map(drop));
    replica.committer().commit_pending();
    set(&replica, noise(BLOB, 0));
    assert_eq!(left_over(&open_with(&store, 2, 1_000)), (0, 0));
}

#[test]
fn a_store_that_has_lost_a_blob_does_not_open() {
    let (store, replica) = new(1);
    set(&replica, noise(BLOB, 0));
    replica.committer().commit_pending();
    store
        .blobs()
        .remove(store.blobs().list().unwrap()[0])
        .unwrap();
    let error = Replica::open(store, options(2)).map(drop).unwrap_err();
    assert!(error.to_string().contains("is missing"), "{error}");
}

#[test]
fn flush_delete_and_region_drop_free_pages_and_blobs() {
    let fill = |replica: &Replica| {
        set(replica, noise(BLOB, 0));
        run(replica, |draft| {
            draft.open_key_for_write(b"h", Kind::Hash)?;
            (0..9u8).try_for_each(|field| {
                draft
                    .put_element(b"h", Kind::Hash, &[field], noise(2_000, 0), FOR_EVER)
                    .map(drop)
            })
        });
        assert_eq!(left_over(replica), (9, 1));
        let field = replica.with_region_view(REGION, 0, |view| {
            let held = view.open_collection(b"h", Kind::Hash)?.unwrap();
            view.element(b"h", held, &[3])
        });
        assert_eq!(field.unwrap().unwrap().visible_value(0), noise(2_000, 0));
    };
    let (_, cleared) = new(1);
    fill(&cleared);
    let (ticket, ()) = cleared.clear_region(REGION, false, drop).unwrap().unwrap();
    // Overwrite the large value after the region is cleared but before its rows are purged.
    set(&cleared, noise(1, 0));
    cleared.committer().commit_pending();
    cleared
        .reclaimer()
        .purge_tombstoned_rows(REGION, ticket, &Bytes::new(), 1_000)
        .unwrap();
    let (_, deleted) = new(2);
    fill(&deleted);
    run(&deleted, |draft| {
        draft.remove(b"h").and(draft.remove(KEY)).map(drop)
    });
    deleted.committer().commit_pending();
    deleted
        .reclaimer()
        .purge_tombstoned_rows_of_key(REGION, &RowKey::head(REGION.db, b"h"), &Bytes::new(), 1_000)
        .unwrap();
    let (_, forgotten) = new(3);
    fill(&forgotten);
    forgotten
        .reclaimer()
        .drop_region_if_unchanged(
            REGION,
            forgotten.reclaimer().merkle_root_and_clock_hash(REGION),
            || false,
        )
        .unwrap();
    assert_eq!([&cleared, &deleted, &forgotten].map(left_over), [(0, 0); 3]);
}

#[test]
fn large_inline_value_of_an_older_format_is_readable_and_moves_to_a_blob() {
    let (store, value) = (Arc::new(MemoryStore::new()), noise(BLOB, 0));
    let earlier = open_with(&store, 1, usize::MAX);
    set(&earlier, value.clone());
    assert_eq!(left_over(&earlier), (0, 0));
    let later = open_with(&store, 2, 1_000);
    let digest = later.reclaimer().merkle_root_and_clock_hash(REGION);
    assert_eq!(get(&later), Some(value.clone()));
    assert_eq!(left_over(&later), (0, 1));
    assert_eq!(
        (
            get(&later),
            later.reclaimer().merkle_root_and_clock_hash(REGION)
        ),
        (Some(value), digest)
    );
}

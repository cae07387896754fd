//! Tests collections: key summaries, range tombstones, and three replicas under message loss, syncs, restarts, purges and
//! tombstone removal.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use self::ranks::check_ranks;
use super::*;
use redynamo_base::kind::{Kind, RowRole, RowTag};
use redynamo_base::rng::Rng;
use redynamo_causality::{KeySummary, KnownDots};
use redynamo_model::key_reader::PAGE_ROWS;
use redynamo_model::name::with_hash_prefix;
use redynamo_model::summarize::index_row_of;
use redynamo_model::{Element, ElementRange, KeyReader, rank};
use redynamo_storage::HashTree;
use redynamo_storage::tree::LEAVES;

const SET: Kind = Kind::Set;

pub(super) fn add(replica: &Replica, key: &str, member: &str) -> Result<(bool, Outgoing), Fault> {
    run(replica, |draft| {
        draft.open_key_for_write(key.as_bytes(), SET)?;
        draft.put_element(
            key.as_bytes(),
            SET,
            member.as_bytes(),
            Bytes::new(),
            Ttl::Set(Deadline::Never),
        )
    })
}

pub(super) fn remove(
    replica: &Replica,
    key: &str,
    member: &str,
) -> Result<(bool, Outgoing), Fault> {
    run(replica, |draft| {
        draft.remove_element(key.as_bytes(), SET, member.as_bytes())
    })
}

pub(super) fn members(replica: &Replica, key: &str) -> Vec<String> {
    let mut found = Vec::new();
    replica
        .with_region_view(REGION, 0, |view| {
            let Some(held) = view.open_collection(key.as_bytes(), SET)? else {
                return Ok(());
            };
            view.for_each_element(key.as_bytes(), held, |element| {
                found.push(String::from_utf8(element.name.to_vec()).unwrap());
                Ok::<(), Fault>(())
            })
        })
        .unwrap();
    assert_eq!(scroll(replica, key).map(names).unwrap_or_default(), found);
    found
}

/// Returns a lazy iterator over a set's members.
fn scroll(
    replica: &Replica,
    key: &str,
) -> Option<impl Iterator<Item = Result<Element, Fault>> + use<>> {
    replica.with_region_view(REGION, 0, |view| {
        let held = view.open_collection(key.as_bytes(), SET).unwrap()?;
        Some(
            view.iter_elements(key.as_bytes(), held, SET.tag(), ElementRange::default())
                .unwrap(),
        )
    })
}

fn names(elements: impl Iterator<Item = Result<Element, Fault>>) -> Vec<String> {
    elements
        .map(|element| String::from_utf8(element.unwrap().name.to_vec()).unwrap())
        .collect()
}

fn count(replica: &Replica, key: &str) -> Option<u64> {
    replica
        .with_region_view(REGION, 0, |view| view.open_collection(key.as_bytes(), SET))
        .unwrap()
        .map(|held| held.count)
}

fn summary(replica: &Replica, head: &Bytes) -> Option<KeySummary> {
    let cell = replica.reader().read_cell(REGION, head).unwrap();
    cell.summary().cloned()
}

fn stored(replica: &Replica) -> usize {
    replica.committer.commit_pending();
    replica.reader().stored_row_keys(REGION).unwrap().len()
}

/// Returns the head rows of the deleted collections of which anything is left.
pub(super) fn deleted_keys(replica: &Replica) -> BTreeSet<Bytes> {
    replica.committer.commit_pending();
    let reclaimer = replica.reclaimer();
    let mut heads = BTreeSet::from_iter(reclaimer.keys_to_purge(REGION));
    heads.extend(reclaimer.keys_with_saved_counter_totals(REGION));
    let mut next = Some(Default::default());
    while let Some(at) = next {
        let page = reclaimer.find_tombstones(REGION, at, false).unwrap();
        heads.extend(page.collections);
        next = page.next;
    }
    heads
}

/// Purges the rows of all deleted collections.
pub(super) fn sweep(replica: &Replica) {
    let reclaimer = replica.reclaimer();
    for head in reclaimer.keys_to_purge(REGION) {
        let Some(hidden) = reclaimer.unpurged_tombstoned_dots(REGION, &head).unwrap() else {
            continue;
        };
        replica.committer.commit_pending();
        let mut from = Some(Bytes::new());
        while let Some(row) = from {
            from = reclaimer
                .purge_tombstoned_rows_of_key(REGION, &head, &row, 3)
                .unwrap();
        }
        reclaimer.finish_key_purge(REGION, &head, &hidden).unwrap();
        replica.committer.commit_pending();
    }
}

#[test]
fn set_counts_and_orders_its_members_and_is_deleted_with_the_last_one() {
    let (store, replica) = new(1);
    assert_eq!(count(&replica, "k"), None);
    for (member, new) in [("c", true), ("a", true), ("b", true), ("a", false)] {
        assert_eq!(add(&replica, "k", member).unwrap().0, new);
    }
    assert_eq!(
        (members(&replica, "k"), count(&replica, "k")),
        (["a", "b", "c"].map(String::from).to_vec(), Some(3))
    );
    assert_eq!(replica.key_counts(REGION).keys, 1);
    let again = stop_and_start(&store, &replica, 2);
    assert_eq!(
        (
            members(&again, "k").len(),
            count(&again, "k"),
            again.key_counts(REGION).keys
        ),
        (3, Some(3), 1)
    );
    ["a", "b", "c"]
        .iter()
        .for_each(|member| assert!(remove(&again, "k", member).unwrap().0));
    assert_eq!(
        (
            count(&again, "k"),
            again.key_counts(REGION).keys,
            stored(&again)
        ),
        (None, 0, 0)
    );
    assert_eq!(
        again.anti_entropy().snapshot(REGION).unwrap().0.branches,
        HashTree::new().branches()
    );
}

#[test]
fn deleting_a_large_set_replicates_a_single_row_and_purges_the_members_later() {
    let ((_, mine), (_, theirs)) = (new(1), new(2));
    (0..100).for_each(|n| {
        apply(
            &theirs,
            &add(&mine, "k", &format!("{n}")).unwrap().1.unwrap().0,
        )
    });
    let late = add(&mine, "k", "late").unwrap().1.unwrap().0;
    let delta = run(&mine, |draft| draft.remove(b"k")).unwrap().1.unwrap().0;
    assert_eq!(
        (delta.rows.len(), count(&mine, "k"), stored(&mine)),
        (1, None, 102)
    );
    apply(&theirs, &delta);
    assert_eq!(
        (count(&theirs, "k"), theirs.key_counts(REGION).keys),
        (None, 0)
    );
    apply(&theirs, &late);
    assert_eq!(
        (count(&theirs, "k"), members(&theirs, "k")),
        (None, Vec::new()),
        "it comes after its end"
    );
    assert_eq!(
        mine.reclaimer().merkle_root_and_clock_hash(REGION),
        theirs.reclaimer().merkle_root_and_clock_hash(REGION)
    );
    add(&mine, "k", "new").unwrap();
    [&mine, &theirs].iter().for_each(|replica| sweep(replica));
    assert_eq!(
        (members(&mine, "k"), stored(&mine), stored(&theirs)),
        (vec!["new".to_owned()], 2, 1)
    );
    assert_eq!(summary(&mine, &row("k")).unwrap().hidden, None);
}

#[test]
fn a_deleted_set_whose_members_are_cached_needs_no_purge() {
    let (_, mine) = new(1);
    run(&mine, |draft| write(draft, "large", &"v".repeat(20_000))).unwrap();
    (0..15).for_each(|n| drop(add(&mine, "k", &n.to_string())));
    let delta = run(&mine, |draft| draft.remove(b"k")).unwrap().1.unwrap().0;
    add(&mine, "k", "3").unwrap();
    assert_eq!((delta.rows.len(), stored(&mine)), (1, 3));
    assert_eq!(members(&mine, "k"), ["3"]);
    assert_eq!(mine.reclaimer().keys_to_purge(REGION), [""; 0]);
}

/// The delta must record each counter that another replica has incremented, so that only concurrent increments survive the
/// deletion.
#[test]
fn the_delta_that_deletes_a_small_hash_lists_only_fields_incremented_by_other_nodes() {
    let ((_, mine), (_, theirs)) = (new(1), new(2));
    let write = |replica: &Replica, field: u64| {
        let write = |draft: &mut Draft| {
            draft.open_key_for_write(b"h", Kind::Hash)?;
            let name = field.to_be_bytes();
            match field % 10 {
                0 => draft
                    .increment_element(b"h", Kind::Hash, &name, 1)
                    .map(drop)
                    .map_err(|_| Fault::WrongKind),
                _ => draft
                    .put_element(b"h", Kind::Hash, &name, Bytes::new(), Ttl::Keep)
                    .map(drop),
            }
        };
        run(replica, write).unwrap().1.unwrap().0
    };
    let end = |replica: &Replica| {
        run(replica, |draft| draft.remove(b"h"))
            .unwrap()
            .1
            .unwrap()
            .0
            .rows
            .len()
    };
    (0..30).for_each(|field| drop(write(&mine, field)));
    assert_eq!(end(&mine), 1, "nobody else has counted");
    (0..30).for_each(|field| apply(&mine, &write(&theirs, field)));
    assert_eq!(end(&mine), 1 + 3);
    assert_eq!(
        write(&mine, 1).rows.len(),
        1,
        "what is remembered is left alone"
    );
    (2..9).for_each(|field| drop(write(&mine, field)));
    assert_eq!(end(&mine), 1 + 3, "and stays");
    (0..100).for_each(|field| apply(&mine, &write(&theirs, field)));
    assert_eq!(end(&mine), 1, "a large one is not looked through");
}

#[test]
fn flush_deletes_collections_but_keeps_concurrently_added_elements() {
    let ((store, mine), (_, theirs)) = (new(1), new(2));
    (0..40).for_each(|n| {
        apply(
            &theirs,
            &add(&mine, "k", &format!("{n}")).unwrap().1.unwrap().0,
        )
    });
    let beside = add(&theirs, "k", "beside").unwrap().1.unwrap().0;
    let (_, clear) = mine
        .clear_region(REGION, false, |delta| delta)
        .unwrap()
        .unwrap();
    assert_eq!((count(&mine, "k"), mine.key_counts(REGION).keys), (None, 0));
    apply(&theirs, &clear);
    apply(&mine, &beside);
    for replica in [&mine, &theirs] {
        assert_eq!(
            (members(replica, "k"), count(replica, "k")),
            (vec!["beside".to_owned()], Some(1))
        );
        assert_eq!(replica.key_counts(REGION).keys, 1);
    }
    let again = stop_and_start(&store, &mine, 3);
    assert_eq!(
        (members(&again, "k"), again.key_counts(REGION).keys),
        (vec!["beside".to_owned()], 1)
    );
    let found = again
        .reclaimer()
        .commit_to_await_before_purge(REGION)
        .unwrap();
    let mut from = Some(Bytes::new());
    while let Some(row) = from {
        again.committer.commit_pending();
        from = again
            .reclaimer()
            .purge_tombstoned_rows(REGION, found, &row, 7)
            .unwrap();
    }
    again.committer.commit_pending();
    again.reclaimer().drop_range_tombstone(REGION).unwrap();
    assert_eq!(
        (members(&again, "k"), count(&again, "k"), stored(&again)),
        (vec!["beside".to_owned()], Some(1), 2)
    );
}

/// Three replicas, the deltas in flight between them, and a model of the expected versions.
pub(super) struct World {
    pub rng: Rng,
    stores: Vec<Arc<MemoryStore>>,
    pub replicas: Vec<Replica>,
    pub on_the_way: Vec<(usize, Delta)>,
    made: BTreeMap<Dot, Bytes>,
    gone: BTreeSet<Dot>,
    actors: u64,
}

const KEYS: [&str; 2] = ["a", "b"];

impl World {
    pub fn new(seed: u64) -> World {
        let (stores, replicas) = (1..=3).map(new).unzip();
        World {
            rng: Rng::new(seed),
            stores,
            replicas,
            on_the_way: Vec::new(),
            made: BTreeMap::new(),
            gone: BTreeSet::new(),
            actors: 3,
        }
    }

    fn step(&mut self) {
        let me = self.rng.below(3) as usize;
        match self.rng.below(20) {
            0..=11 => self.write(me),
            more => self.go_on(me, more),
        }
    }

    /// Simulates one event on replica `me`. `what` (12 to 19) selects a delivery, sync, purge, tombstone removal or restart.
    pub fn go_on(&mut self, me: usize, what: u64) {
        match what {
            12..=15 if !self.on_the_way.is_empty() => {
                let at = self.rng.below(self.on_the_way.len() as u64) as usize;
                let (to, delta) = if self.rng.chance(0.2) {
                    self.on_the_way[at].clone()
                } else {
                    self.on_the_way.swap_remove(at)
                };
                if self.rng.chance(0.7) {
                    apply(&self.replicas[to], &delta);
                }
            }
            16 => self.sync(me, (me + 1) % 3),
            17 => sweep(&self.replicas[me]),
            18 => self.forget(me),
            _ if self.rng.chance(0.3) => self.restart(me),
            _ => {}
        }
    }

    fn write(&mut self, me: usize) {
        let key = KEYS[self.rng.below(2) as usize];
        let (member, by) = (self.rng.below(12).to_string(), self.rng.below(9) as i64 - 4);
        let replica = &self.replicas[me];
        let outgoing = match self.rng.below(32) {
            0..=9 => add(replica, key, &member).map(|(_, outgoing)| outgoing),
            10..=13 => remove(replica, key, &member).map(|(_, outgoing)| outgoing),
            14..=15 => {
                run(replica, |draft| draft.remove(key.as_bytes())).map(|(_, outgoing)| outgoing)
            }
            16..=20 => run(replica, |draft| {
                draft.open_key_for_write(key.as_bytes(), Kind::Hash)?;
                Ok(draft
                    .increment_element(key.as_bytes(), Kind::Hash, member.as_bytes(), by)
                    .is_ok())
            })
            .map(|(_, outgoing)| outgoing),
            21 => run(replica, |draft| write(draft, key, "v")).map(|(_, outgoing)| outgoing),
            24..=31 => run(replica, |draft| {
                draft.open_key_for_write(key.as_bytes(), Kind::Zset)?;
                let (name, score) = (with_hash_prefix(member.as_bytes()), f64::from(by as i32));
                match by {
                    -4..=-2 => drop(draft.remove_element(key.as_bytes(), Kind::Zset, &name)?),
                    -1..=1 => drop(draft.increment_score(key.as_bytes(), &name, score)?),
                    _ => drop(draft.update_score(key.as_bytes(), &name, |_| Some(score))?),
                }
                Ok(())
            })
            .map(|(_, outgoing)| outgoing),
            22 => run(replica, |draft| {
                draft.set_deadline(key.as_bytes(), Deadline::At(1 << 40))
            })
            .map(|(_, outgoing)| outgoing),
            _ => run(replica, |draft| {
                if key == KEYS[0] && draft.exists(b"a")? {
                    draft.rename(b"a", b"b")?;
                }
                Ok(())
            })
            .map(|(_, outgoing)| outgoing),
        };
        match outgoing {
            Ok(Some((delta, _))) => self.broadcast(me, delta),
            Ok(None) | Err(Fault::WrongKind) => {}
            Err(fault) => panic!("{fault}"),
        }
    }

    pub fn broadcast(&mut self, me: usize, delta: Delta) {
        for (row, change) in &delta.rows {
            self.gone.extend(change.superseded.iter().copied());
            for version in &change.new {
                if let Payload::RangeTombstone(clear) = &version.payload {
                    let of_key = self.made.iter().filter(|(_, other)| {
                        *other != row && RowKey::head_of(other).as_ref() == Some(row)
                    });
                    self.gone.extend(
                        of_key
                            .map(|(dot, _)| *dot)
                            .filter(|dot| clear.contains(*dot)),
                    );
                }
            }
        }
        for (row, change) in &delta.rows {
            self.made.extend(
                change
                    .new
                    .iter()
                    .filter(|version| is_content(version))
                    .map(|v| (v.dot, row.clone())),
            );
        }
        self.on_the_way
            .extend((0..3).filter(|to| *to != me).map(|to| (to, delta.clone())));
    }

    /// Runs anti-entropy, copying the differences from replica `from` to replica `to`.
    pub fn sync(&mut self, to: usize, from: usize) {
        let (mine, theirs) = (&self.replicas[to], &self.replicas[from]);
        for replica in [mine, theirs] {
            replica.committer.commit_pending();
        }
        let snapshot = theirs.anti_entropy().snapshot(REGION).unwrap().0;
        let incarnation = mine.anti_entropy().region_incarnation(REGION);
        let leaves = (0..LEAVES as u16).filter(|leaf| differs(mine, theirs, *leaf));
        let mut comparison = RangeComparison::from_ranges(
            leaves.map(|leaf| mine.anti_entropy().key_range_of_leaf(REGION, leaf)),
        );
        loop {
            let rows = match comparison.next_action(mine, REGION, &snapshot).unwrap() {
                ComparisonAction::Ask(key_ranges) => comparison
                    .advance_and_get_rows_to_merge(
                        theirs
                            .anti_entropy()
                            .compare_ranges(REGION, &key_ranges, 100)
                            .unwrap(),
                    )
                    .unwrap(),
                ComparisonAction::Merge(rows) => rows,
                ComparisonAction::Done => break,
            };
            mine.anti_entropy()
                .merge_rows(REGION, &rows, snapshot.known_dots())
                .unwrap();
        }
        mine.anti_entropy()
            .merge_backup_clock(REGION, &snapshot, incarnation)
            .unwrap();
        mine.committer.commit_pending();
    }

    /// Removes the range tombstones that all replicas have seen.
    pub fn forget(&mut self, me: usize) {
        let clocks: Vec<Clock> = self.replicas.iter().map(clock).collect();
        for head in deleted_keys(&self.replicas[me]) {
            let clears = self.replicas[me]
                .reclaimer()
                .removable_tombstones(REGION, &head)
                .unwrap();
            let seen = |dot: &Dot, clear: &Clock| {
                clocks
                    .iter()
                    .all(|clock| clock.contains(*dot) && clock.covers(clear))
            };
            let knows_all = clocks
                .iter()
                .all(|clock| self.replicas[me].reclaimer().clock_covers(REGION, clock));
            let mut keeps = self.replicas[me]
                .reclaimer()
                .has_deleted_counter_totals(REGION, &head)
                .unwrap();
            while keeps && knows_all && clears.iter().all(|(dot, clear)| seen(dot, clear)) {
                let (more, commit) = self.replicas[me]
                    .subtract_deleted_counter_totals(REGION, &head, 0, 3, |delta, _| delta)
                    .unwrap();
                commit
                    .and_then(|commit| commit.replicated)
                    .into_iter()
                    .for_each(|delta| self.broadcast(me, delta));
                keeps = more;
            }
            let dots: Vec<Dot> = clears
                .iter()
                .filter(|(dot, clear)| seen(dot, clear))
                .map(|(dot, _)| *dot)
                .collect();
            let outgoing = run(&self.replicas[me], |draft| {
                draft.editor().remove_tombstones(&head, &dots)
            })
            .unwrap()
            .1;
            outgoing
                .into_iter()
                .for_each(|(delta, _)| self.broadcast(me, delta));
        }
    }

    fn restart(&mut self, me: usize) {
        self.actors += 1;
        self.replicas[me] = stop_and_start(&self.stores[me], &self.replicas[me], self.actors);
    }

    fn live(&self, of: usize) -> BTreeSet<Dot> {
        let rows = self.replicas[of]
            .reader()
            .stored_row_keys(REGION)
            .unwrap()
            .into_iter();
        let rows = rows.filter(|row| {
            RowKey::tag_and_element(row).is_some_and(|(tag, _)| tag.role() != RowRole::Index)
        });
        let cells = rows.map(|row| self.replicas[of].reader().read_cell(REGION, &row).unwrap());
        cells
            .flat_map(|cell| {
                cell.versions()
                    .iter()
                    .filter(|v| is_content(v))
                    .map(|v| v.dot)
                    .collect::<Vec<_>>()
            })
            .collect()
    }

    /// Checks key summaries, ranks, indexes and the Merkle tree against the rows.
    pub(crate) fn check_facts(&self, of: usize) {
        let replica = &self.replicas[of];
        let state = replica.regions.lock(REGION);
        let mut tree = HashTree::new();
        for key in KEYS {
            let head = replica
                .reader()
                .locked_region_rows(&state)
                .read_row(&row(key))
                .unwrap();
            let counted = replica
                .reader()
                .locked_region_rows(&state)
                .recompute_summary(&row(key), &head, &head, None)
                .unwrap();
            let facts = |summary: &KeySummary| {
                let of = |part: &redynamo_causality::KindSummary| {
                    (
                        part.kind,
                        part.rows,
                        part.count,
                        part.side,
                        part.shares,
                        part.digest,
                    )
                };
                summary.parts.iter().map(of).collect::<Vec<_>>()
            };
            assert_eq!(
                head.summary().map(facts).unwrap_or_default(),
                facts(&counted),
                "{key} at {of}"
            );
            for tag in [SET.tag(), RowTag::ZSET_INDEX] {
                check_ranks(replica, &state, &RowKey::element(&row(key), tag, b""));
            }
            check_index(replica, &state, &row(key));
            let leaf = super::region::merkle_leaf_of(
                replica.partitions,
                RowKey::token_of(&row(key)).unwrap(),
            );
            tree.xor_into_leaf(
                leaf,
                crate::row_hashes::merkle_hash_change(1, &row(key), &Cell::default(), &head),
            );
        }
        assert_eq!(tree.root(), state.tree.root(), "the tree of {of}");
    }
}

/// Checks that a sorted set's score index matches its members exactly.
fn check_index(replica: &Replica, state: &RegionState, head: &Bytes) {
    let mut row_source = replica.reader().locked_region_rows(state);
    let mut rows = |tag| {
        row_source
            .range(
                &RowKey::element(head, tag, b""),
                &RowKey::tag_upper_bound(head, tag),
                1_000,
            )
            .unwrap()
            .0
    };
    let indexed: BTreeSet<Bytes> = rows(RowTag::ZSET_INDEX)
        .into_iter()
        .map(|(row, _)| row)
        .collect();
    let members = rows(Kind::Zset.tag()).into_iter();
    let wanted = members
        .filter_map(|(row, cell)| index_row_of(head, Kind::Zset.tag(), &row, &cell))
        .map(|(row, _)| row);
    assert_eq!(indexed, wanted.collect());
}

fn is_content(version: &Version) -> bool {
    matches!(
        version.payload,
        Payload::Value(_) | Payload::Share(_) | Payload::Expiry(_)
    )
}

fn differs(mine: &Replica, theirs: &Replica, leaf: u16) -> bool {
    let at = |replica: &Replica| {
        replica
            .anti_entropy()
            .leaf_hashes(REGION, usize::from(leaf) / 32)
            .get(usize::from(leaf) % 32)
            .copied()
    };
    at(mine) != at(theirs)
}

#[test]
fn replicas_converge_with_observed_remove_semantics_despite_message_loss() {
    check_losses(0..20);
}

fn check_losses(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut world = World::new(seed);
        for step in 0..120 {
            world.step();
            if step % 20 == 0 {
                (0..3).for_each(|of| world.check_facts(of));
            }
        }
        for _ in 0..3 {
            for (to, from) in [(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)] {
                world.sync(to, from);
            }
        }
        let wanted: BTreeSet<Dot> = world
            .made
            .keys()
            .copied()
            .filter(|dot| !world.gone.contains(dot))
            .collect();
        for of in 0..3 {
            world.check_facts(of);
            assert_eq!(world.live(of), wanted, "seed {seed}, replica {of}");
            assert_eq!(
                world.replicas[of]
                    .reclaimer()
                    .merkle_root_and_clock_hash(REGION)
                    .0,
                world.replicas[0]
                    .reclaimer()
                    .merkle_root_and_clock_hash(REGION)
                    .0,
                "seed {seed}"
            );
        }
        // All replicas are in sync, so every range tombstone can be purged and removed.
        (0..3).for_each(|of| sweep(&world.replicas[of]));
        (0..3).for_each(|of| world.forget(of));
        std::mem::take(&mut world.on_the_way)
            .iter()
            .for_each(|(to, delta)| apply(&world.replicas[*to], delta));
        for (to, from) in [(1, 0), (2, 0)] {
            world.sync(to, from);
        }
        for of in 0..3 {
            world.check_facts(of);
            assert!(
                deleted_keys(&world.replicas[of]).is_empty(),
                "seed {seed}, replica {of}"
            );
            assert_eq!(world.live(of), wanted, "seed {seed}, replica {of}");
        }
    }
}

#[test]
fn element_of_a_deleted_collection_is_reported_to_peers_as_superseded() {
    let (_, replica) = new(1);
    (0..40).for_each(|n| drop(add(&replica, "k", &format!("{n}")).unwrap()));
    let element = RowKey::element(&row("k"), SET.tag(), b"7");
    let dots: Vec<Dot> = replica
        .reader()
        .read_cell(REGION, &element)
        .unwrap()
        .dots()
        .collect();
    run(&replica, |draft| draft.remove(b"k")).unwrap();
    let answer = replica
        .anti_entropy()
        .compare_dots(REGION, &element, &dots)
        .unwrap();
    assert_eq!(
        (answer.change.superseded.to_vec(), answer.unseen.len()),
        (dots.clone(), 0)
    );
    let known = clock(&replica);
    assert!(
        KnownDots {
            clock: &known,
            clear: None
        }
        .contains(dots[0])
    );
}

#[path = "tests_drafts.rs"]
mod drafts;
#[path = "tests_purge.rs"]
mod purge;
#[path = "tests_ranges.rs"]
mod ranges;
#[path = "tests_ranks.rs"]
mod ranks;

mod long {
    #[test]
    #[ignore = "long: half a minute of CPU"]
    fn replicas_match_the_reference_model_over_a_long_run_of_random_seeds() {
        super::check_losses(20..150);
    }
}

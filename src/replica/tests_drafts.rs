//! Tests that a draft's edits, which are undone in place and committed as they are, give what merging their delta gives.

#[path = "tests_lists.rs"]
mod lists;

use std::cell::RefCell;

use super::*;
use crate::AccessRequest;
use crate::step::StepScope;
use redynamo_causality::{KindSummary, Stamp};
use redynamo_model::element_edits::MAX_COPIED_VALUE_BYTES;
use redynamo_model::order;

/// A command, and whether it fails after its changes.
type Command = (Verb, &'static str, bool);

#[derive(Debug, Clone, Copy)]
enum Verb {
    Put(u64, usize),
    PutAll(u64, u64, usize),
    Remove(u64),
    Increment(u64),
    Score(u64, u64),
    Push(u64),
    Expire(u64),
    Refill(u64),
    Delete,
    DeleteTwice,
    Rename,
    Set(usize),
}

fn draw_commands(rng: &mut Rng, most: u64) -> Vec<Command> {
    let draw = |rng: &mut Rng| {
        let field = rng.below(4);
        let verb = match rng.below(25) {
            0..=5 => Verb::Put(field, rng.below(3) as usize),
            6 => Verb::Put(field, MAX_COPIED_VALUE_BYTES + 1),
            7..=9 => Verb::Remove(field),
            10..=11 => Verb::Increment(field),
            12..=13 => Verb::Score(field, rng.below(3)),
            14 => Verb::Expire(field),
            15..=16 => Verb::Refill(rng.below(12)),
            17 => Verb::Delete,
            18 => Verb::Rename,
            19 => Verb::DeleteTwice,
            20..=23 => {
                let len = [0, 1, 30, MAX_COPIED_VALUE_BYTES + 1][rng.below(4) as usize];
                Verb::PutAll(field, 1 + rng.below(9), len)
            }
            _ => Verb::Set(1),
        };
        (verb, KEYS[rng.below(2) as usize], rng.chance(0.3))
    };
    (0..=rng.below(most)).map(|_| draw(rng)).collect()
}

/// Returns the fields and the lengths of the values of [`Verb::PutAll`]. The seventh repeats the first.
fn fields_of(first: u64, count: u64, len: usize) -> impl Iterator<Item = (u64, usize)> {
    (0..count).map(move |at| (first + at % 6, if at % 3 == 1 { len } else { 1 }))
}

fn perform(draft: &mut Draft, verb: Verb, key: &str) -> Result<(), Fault> {
    let (name, key) = (key, key.as_bytes());
    let field = |number: u64| with_hash_prefix(number.to_string().as_bytes());
    let put = |draft: &mut Draft, number, len| {
        draft.open_key_for_write(key, Kind::Hash)?;
        let (value, ttl) = (vec![b'1'; len].into(), Ttl::Set(Deadline::Never));
        draft.put_element(key, Kind::Hash, &field(number), value, ttl)
    };
    match verb {
        Verb::Put(number, len) => drop(put(draft, number, len)?),
        Verb::PutAll(first, count, len) => {
            draft.open_key_for_write(key, Kind::Hash)?;
            let fields = fields_of(first, count, len).map(|(at, len)| (field(at), vec![b'1'; len]));
            draft.put_elements((key, Kind::Hash), fields, Bytes::from)?;
        }
        Verb::Remove(number) => drop(draft.remove_element(key, Kind::Hash, &field(number))?),
        Verb::Increment(number) => {
            draft.open_key_for_write(key, Kind::Hash)?;
            drop(draft.increment_element(key, Kind::Hash, &field(number), 1));
        }
        Verb::Score(number, score) => {
            draft.open_key_for_write(key, Kind::Zset)?;
            draft.update_score(key, &field(number), |_| Some(score as f64))?;
        }
        Verb::Push(place) => {
            draft.open_key_for_write(key, Kind::List)?;
            let (value, ttl) = (Bytes::from("v"), Ttl::Set(Deadline::Never));
            draft.put_element(key, Kind::List, &place.to_be_bytes(), value, ttl)?;
        }
        Verb::Expire(number) => {
            draft.set_element_deadline(key, Kind::Hash, &field(number), Deadline::At(1 << 40))?;
        }
        Verb::Refill(count) => {
            draft.remove(key)?;
            (0..count).try_for_each(|number| put(draft, number, 1).map(drop))?;
        }
        Verb::Delete => drop(draft.remove(key)?),
        Verb::DeleteTwice => {
            draft.remove(key)?;
            (20..26).try_for_each(|number| put(draft, number, 1).map(drop))?;
            draft.remove(key)?;
        }
        Verb::Rename if draft.exists(b"a")? => draft.rename(b"a", b"b")?,
        Verb::Rename => {}
        Verb::Set(len) => write(draft, name, &"v".repeat(len))?,
    }
    Ok(())
}

/// Runs commands as a transaction does. Those that fail are either run and undone, or left out.
fn transact(draft: &mut Draft, commands: &[Command], runs_failing: bool) -> Result<(), Fault> {
    for &(verb, key, fails) in commands {
        draft.editor().set_savepoint();
        if fails && !runs_failing {
            continue;
        }
        match perform(draft, verb, key) {
            Ok(()) if !fails => {}
            Ok(()) | Err(Fault::WrongKind) => draft.editor().roll_back(),
            Err(fault) => return Err(fault),
        }
    }
    Ok(())
}

fn evaluate(replica: &Replica, commands: &[Command]) -> Option<EvaluatedPart> {
    let scope = StepScope {
        db: REGION.db,
        databases: 1,
        regions: [REGION].into(),
        demand: AccessRequest::WHOLE_REGION,
        now: &|| 0,
    };
    let change = |draft: &mut Draft| transact(draft, commands, true);
    let evaluator = replica.evaluator();
    let evaluated = evaluator.evaluate_step_to_parts(scope, &RefCell::default(), change);
    evaluated.unwrap().1.pop()
}

fn write_unfenced(replica: &Replica, commands: &[Command], runs_failing: bool) -> Option<Delta> {
    let outgoing = run(replica, |draft| transact(draft, commands, runs_failing));
    outgoing.unwrap().1.map(|it| it.0)
}

/// Leaves out hidden rows. Whether they are removed at once or purged later depends on what is cached.
fn all_rows(replica: &Replica) -> Vec<(Bytes, Vec<Version>, Vec<KindSummary>)> {
    replica.committer.commit_pending();
    let reader = replica.reader();
    let read = |row: Bytes| {
        let cell = reader.read_cell(REGION, &row).unwrap();
        let parts = cell.summary().map(|it| it.parts.to_vec());
        (row, cell.versions().to_vec(), parts.unwrap_or_default())
    };
    let rows = reader
        .stored_row_keys(REGION)
        .unwrap()
        .into_iter()
        .map(read);
    rows.filter(|it| !it.1.is_empty() || !it.2.is_empty())
        .collect()
}

fn assert_equal(twins: [&Replica; 2], seed: u64) {
    let [one, other] =
        twins.map(|it| (all_rows(it), it.regions.lock(REGION).root_and_clock_hash()));
    assert_eq!(one, other, "seed {seed}");
}

/// Returns each row's values, and when they were written. Dots may differ, since a removal takes one for each row that was read.
fn values(replica: &Replica) -> Vec<(Bytes, Stamp, Bytes, Deadline)> {
    let visible = |(row, versions, _): (Bytes, Vec<Version>, _)| {
        let visible = VisibleRow::from_versions(&versions, 0)?;
        let value = visible.resolved_value().inline_bytes().clone();
        let stamp = versions.iter().map(|it| it.stamp).max()?;
        Some((row, stamp, value, visible.deadline()))
    };
    all_rows(replica).into_iter().filter_map(visible).collect()
}

#[test]
fn an_undone_command_leaves_no_trace_in_its_draft_or_in_the_delta() {
    for seed in 0..300 {
        let rng = &mut Rng::new(seed);
        let ((_, undoing), (_, skipping), (_, peer)) = (new(1), new(1), new(2));
        for _ in 0..20 {
            let commands = draw_commands(rng, 8);
            let sent = write_unfenced(&undoing, &commands, true);
            let expected = write_unfenced(&skipping, &commands, false);
            assert_eq!(
                sent.is_some(),
                expected.is_some(),
                "seed {seed}: {commands:?}"
            );
            assert_eq!(
                values(&undoing),
                values(&skipping),
                "seed {seed}: {commands:?}"
            );
            sent.inspect(|sent| apply(&peer, sent));
            assert_equal([&undoing, &peer], seed);
        }
    }
}

#[test]
fn elements_written_together_from_the_cache_equal_those_written_one_by_one_from_the_store() {
    for seed in 0..300 {
        let (rng, (_, together), (_, singly)) = (&mut Rng::new(seed), new(1), new(1));
        for _ in 0..20 {
            let mut commands = draw_commands(rng, 4);
            // A copy keeps the order only within a page, which a long value ends.
            let has_order = seed % 2 == 0;
            for (verb, ..) in commands.iter_mut().filter(|_| has_order) {
                if let Verb::Put(_, len) | Verb::PutAll(.., len) = verb {
                    *len = 30.min(*len);
                }
            }
            let one_by_one = |draft: &mut Draft| {
                for &(verb, key, fails) in &commands {
                    let verbs = match verb {
                        Verb::PutAll(first, count, len) => fields_of(first, count, len)
                            .map(|(number, len)| Verb::Put(number, len))
                            .collect(),
                        other => vec![other],
                    };
                    draft.editor().set_savepoint();
                    match verbs.iter().try_for_each(|it| perform(draft, *it, key)) {
                        Ok(()) if !fails => {}
                        _ => draft.editor().roll_back(),
                    }
                }
                Ok(())
            };
            singly.row_cache().resize(0);
            run(&singly, one_by_one).unwrap();
            write_unfenced(&together, &commands, true);
            let read = |replica| (values(replica), has_order.then(|| insertion_order(replica)));
            let [one, other] = [&together, &singly].map(read);
            assert_eq!(one, other, "seed {seed}: {commands:?}");
        }
    }
}

fn insertion_order(replica: &Replica) -> Vec<Bytes> {
    let mut rows = all_rows(replica);
    rows.retain(|(row, ..)| RowKey::tag_and_element(row).unwrap().0 == Kind::Hash.tag());
    let inserted =
        |it: &(_, Vec<Version>, _)| order::first_insertion(&Cell::from_versions(it.1.clone()));
    rows.retain(|it| inserted(it).is_some());
    rows.sort_by_key(|it| (RowKey::head_of(&it.0), inserted(it).map(|(dot, _)| dot)));
    rows.into_iter().map(|(row, ..)| row).collect()
}

#[test]
fn committing_a_step_equals_merging_its_delta_whatever_has_overtaken_it() {
    for seed in 0..300 {
        let rng = &mut Rng::new(seed);
        let ((_, committing), (_, merging), (_, peer)) = (new(1), new(1), new(2));
        let twins = [&committing, &merging];
        for _ in 0..20 {
            let commands = draw_commands(rng, 6);
            let [Some(part), _] = twins.map(|it| evaluate(it, &commands)) else {
                continue;
            };
            let delta = part.changes.to_delta();
            // What may come during the step's round trip.
            let others = draw_commands(rng, 2);
            match rng.below(10) {
                0..=1 => {
                    let sent = write_unfenced(&peer, &others, false);
                    sent.inspect(|sent| twins.iter().for_each(|it| apply(it, sent)));
                }
                2 => {
                    let [sent, _] = twins.map(|it| write_unfenced(it, &others, false));
                    sent.inspect(|sent| apply(&peer, sent));
                }
                3 => twins.iter().for_each(|it| apply(it, &delta)),
                4 => twins.iter().for_each(|it| sweep(it)),
                5 if rng.chance(0.3) => {
                    for replica in twins {
                        replica.clear_region(REGION, false, |_| ()).unwrap();
                    }
                }
                _ => {}
            }
            committing.apply_own_part(part, 0).unwrap();
            apply(&merging, &delta);
            apply(&peer, &delta);
            assert_equal(twins, seed);
        }
    }
}

#[test]
fn a_key_that_is_filled_and_renamed_in_one_draft_keeps_its_order_and_leaves_no_tombstone() {
    for (stored, count) in [(0, 3), (0, 400), (2, 400), (0, 600)] {
        let ((_, renaming), (_, filling)) = (new(1), new(1));
        let puts = |key, numbers: std::ops::Range<u64>| {
            Vec::from_iter(numbers.map(|number| (Verb::Put(number, 1), key, false)))
        };
        write_unfenced(&filling, &puts("b", 0..count), false);
        write_unfenced(&renaming, &puts("a", 0..stored), false);
        let commands = [puts("a", stored..count), vec![(Verb::Rename, "a", false)]];
        write_unfenced(&renaming, &commands.concat(), false);

        let [mut renamed, mut filled] = [&renaming, &filling].map(insertion_order);
        // Rows that are partly stored are copied page by page.
        if stored > 0 || count > order::MAX_ORDERED_ELEMENTS {
            renamed.sort();
            filled.sort();
        }
        assert_eq!(renamed, filled, "{stored} of {count}");
        assert_eq!(all_rows(&renaming).len() as u64, 1 + count);
    }
}

#[test]
fn a_large_key_is_deleted_at_once_if_as_many_rows_replace_it() {
    for (count, is_purged_later) in [(2, true), (100, false)] {
        let (_, replica) = new(1);
        write_unfenced(&replica, &[(Verb::Refill(150), "a", false)], false);
        write_unfenced(&replica, &[(Verb::Refill(count), "a", false)], false);
        let keys = replica.reclaimer().keys_to_purge(REGION);
        assert_eq!(!keys.is_empty(), is_purged_later);
        assert_eq!(all_rows(&replica).len() as u64, 1 + count);
        replica.audit_memory_against_store();
    }
}

#[test]
fn hidden_rows_are_found_together_as_they_are_one_by_one_over_several_pages() {
    let (_, replica) = new(1);
    let puts = Vec::from_iter((0..600).map(|number| (Verb::Put(number, 4_000), "a", false)));
    write_unfenced(&replica, &puts, false);
    write_unfenced(&replica, &[(Verb::Delete, "a", false)], false);
    let (state, head) = (replica.regions.lock(REGION), RowKey::head(REGION.db, b"a"));
    let rows = replica.reader().locked_region_rows(&state);
    for numbers in [200..900, 590..610] {
        let name = |number: u64| with_hash_prefix(number.to_string().as_bytes());
        let row = |number| RowKey::element(&head, Kind::Hash.tag(), &name(number));
        let wanted = Vec::from_iter(numbers.clone().map(row));
        let cells = rows.read_all_including_tombstoned(&wanted).unwrap();
        for ((row, cell), number) in wanted.iter().zip(cells).zip(numbers) {
            assert_eq!(cell.is_empty(), number >= 600);
            assert_eq!(cell, rows.read_including_tombstoned(row).unwrap());
        }
    }
}

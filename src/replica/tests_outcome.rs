//! Tests conflict detection, write outcomes and the withdrawal of writes.

use super::*;

/// A command in the conflict property test.
#[derive(Debug, Clone, Copy)]
enum Deed {
    Set,
    SetIfThere,
    Increment,
    Expire,
    Delete,
}

fn any_deed() -> impl Strategy<Value = Deed> {
    prop_oneof![
        Just(Deed::Set),
        Just(Deed::SetIfThere),
        Just(Deed::Increment),
        Just(Deed::Expire),
        Just(Deed::Delete)
    ]
}

fn perform(replica: &Replica, deed: Deed) -> Outgoing {
    let done = run(replica, |draft| {
        match deed {
            Deed::Set => write(draft, "k", "7")?,
            Deed::SetIfThere if draft.exists(b"k")? => write(draft, "k", "8")?,
            Deed::SetIfThere => {}
            Deed::Increment => drop(draft.increment(b"k", 1)),
            Deed::Expire => drop(draft.set_deadline(b"k", Deadline::At(1 << 40))?),
            Deed::Delete => drop(draft.remove(b"k")?),
        }
        Ok(())
    });
    done.unwrap().1
}

/// The reference model: returns whether `after` has a version outside `known` that conflicts with the command.
fn surprises(deed: Deed, known: &BTreeSet<Dot>, after: &Cell) -> bool {
    let unknown = |version: &&Version| !known.contains(&version.dot);
    let visible = VisibleRow::from_versions(after.versions(), 0);
    let values = visible
        .iter()
        .flat_map(|visible| visible.values())
        .any(|(version, _)| unknown(&version));
    let sum = |cell: &Cell| {
        VisibleRow::from_versions(cell.versions(), 0)
            .and_then(|visible| visible.sum_of_increments())
    };
    let adds = |version: &Version| {
        let mut without = after.clone();
        without.remove(version.dot);
        matches!(version.payload, Payload::Share(_)) && sum(&without) != sum(after)
    };
    let runs = after.versions().iter().filter(unknown).any(adds);
    let ends = |version: &Version| matches!(version.payload, Payload::Expiry(_));
    let deadlines = after.versions().iter().filter(unknown).any(ends);
    match deed {
        Deed::Increment => values,
        Deed::Expire => values || runs,
        _ => values || runs || deadlines,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn conditional_write_conflicts_only_on_replicas_with_a_version_its_coordinator_missed(
        history in proptest::collection::vec((any::<bool>(), any_deed(), any::<bool>()), 0..6),
        deed in any_deed(),
    ) {
        let sides = [new(1).1, new(2).1];
        for (side, deed, is_received) in history {
            let (me, peer) = (&sides[usize::from(side)], &sides[usize::from(!side)]);
            let outgoing = perform(me, deed);
            if let Some((delta, _)) = outgoing.filter(|_| is_received) {
                apply(peer, &delta);
            }
        }
        let mut known: BTreeSet<Dot> = sides[0].reader().read_cell(REGION, &row("k")).unwrap().dots().collect();
        let Some((delta, conditional)) = perform(&sides[0], deed) else { return Ok(()) };
        prop_assert_eq!(conditional, !matches!(deed, Deed::Set));
        known.extend(delta.rows[0].1.new.iter().map(|version| version.dot));
        let applied = sides[1].apply(&delta, 0, conditional).unwrap();
        let after = sides[1].reader().read_cell(REGION, &row("k")).unwrap();
        prop_assert!(applied.conflict == (conditional && surprises(deed, &known, &after)), "{delta:?} {after:?}");
        let again = sides[1].apply(&delta, 0, conditional).unwrap();
        prop_assert_eq!(again.conflict, applied.conflict, "as often as it is asked");
    }
}

#[test]
fn outdated_version_of_a_counter_share_causes_no_conflict() {
    let (one, other) = (new(1).1, new(2).1);
    apply(&other, &incr(&one, "k", 1));
    incr(&one, "k", 1);
    apply(&other, &incr(&one, "k", 1));
    let (delta, _) = perform(&one, Deed::Expire).unwrap();
    assert!(!other.apply(&delta, 0, true).unwrap().conflict);
    assert_eq!(
        other
            .reader()
            .read_cell(REGION, &row("k"))
            .unwrap()
            .versions()
            .len(),
        3,
        "it never received the second"
    );
}

#[test]
fn writes_that_read_existing_data_are_marked_conditional() {
    let (_, replica) = new(1);
    let conditional = |command: &dyn Fn(&mut Draft) -> Result<(), Fault>| {
        run(&replica, command).unwrap().1.unwrap().1
    };
    assert!(!conditional(&|draft| write(draft, "k", "1")));
    assert!(conditional(&|draft| draft.set(b"k", "2".into(), Ttl::Keep)));
    assert!(conditional(&|draft| draft
        .string_bytes(b"k")
        .and_then(|_| write(draft, "k", "3"))));
    assert!(conditional(&|draft| draft
        .increment(b"k", 1)
        .map(|_| ())
        .map_err(|_| unreachable!())));
    assert!(conditional(&|draft| draft.remove(b"k").map(|_| ())));
    let context = Context::default();
    assert!(!conditional(&|draft| draft.put_with_context(
        b"k",
        "4".into(),
        Deadline::Never,
        &context
    )));
}

#[test]
fn replica_reports_whether_a_write_is_still_current_has_a_sibling_or_was_overwritten() {
    let (one, other) = (new(1).1, new(2).1);
    let attempt = set(&one, "k", "mine");
    assert_eq!(
        one.outcome_of_write_attempt(REGION, &attempt, 0),
        Ok(ConflictStatus::Stands)
    );
    apply(&one, &set(&other, "k", "theirs"));
    assert_eq!(
        one.outcome_of_write_attempt(REGION, &attempt, 0),
        Ok(ConflictStatus::Contested)
    );
    set(&one, "k", "later");
    assert_eq!(
        one.outcome_of_write_attempt(REGION, &attempt, 0),
        Ok(ConflictStatus::Replaced)
    );
    assert_eq!(
        new(3).1.outcome_of_write_attempt(REGION, &attempt, 0),
        Ok(ConflictStatus::Replaced),
        "nothing is known of it"
    );
    let removal = run(&one, |draft| draft.remove(b"k")).unwrap().1.unwrap().0;
    set(&one, "k", "again");
    assert_eq!(
        one.outcome_of_write_attempt(REGION, &removal, 0),
        Ok(ConflictStatus::Stands),
        "what is gone is gone"
    );
}

/// A deposed coordinator must recognize that a later value already includes its `APPEND`, even if it missed a delta in between.
/// Otherwise it would retry the command and append twice.
#[test]
fn later_append_supersedes_an_earlier_one_despite_a_missing_delta_between_them() {
    let (one, other) = (new(1).1, new(2).1);
    let append = |replica: &Replica, word: &str| {
        let command = |draft: &mut Draft| {
            let before = draft.string_bytes(b"k")?.unwrap_or_default();
            draft.replace_winning_value(
                b"k",
                Bytes::from([&before[..], word.as_bytes()].concat()).into(),
            )
        };
        run(replica, command).unwrap().1.unwrap().0
    };
    let attempt = append(&one, "1;");
    apply(&other, &attempt);
    append(&other, "2;");
    apply(&one, &append(&other, "3;"));
    assert_eq!(
        one.reader()
            .read_cell(REGION, &row("k"))
            .unwrap()
            .versions()
            .len(),
        2,
        "until the gap is filled"
    );
    assert_eq!(
        one.outcome_of_write_attempt(REGION, &attempt, 0),
        Ok(ConflictStatus::Replaced)
    );
}

#[test]
fn replica_detects_remote_writes_and_deletions_received_after_a_given_local_write() {
    let (one, other) = (new(1).1, new(2).1);
    let last = |delta: &Delta| delta.rows[0].1.new[0].dot;
    let attempt = last(&set(&one, "k", "mine"));
    set(&one, "k", "later");
    assert!(
        !one.has_remote_changes_since(REGION, attempt),
        "its own doing"
    );
    apply(&one, &set(&other, "elsewhere", "theirs"));
    assert!(one.has_remote_changes_since(REGION, attempt));

    let attempt = last(&set(&one, "k", "again"));
    assert!(
        !one.has_remote_changes_since(REGION, attempt),
        "it knew of that"
    );
    apply(&other, &set(&one, "k", "outgoing"));
    let snapshot = || other.anti_entropy().snapshot(REGION).unwrap().0;
    let joined = |peer: &RegionSyncSnapshot| {
        one.anti_entropy().merge_backup_clock(
            REGION,
            peer,
            one.anti_entropy().region_incarnation(REGION),
        )
    };
    joined(&snapshot()).unwrap().unwrap();
    assert!(
        !one.has_remote_changes_since(REGION, attempt),
        "nothing is new in that clock"
    );
    set(&other, "k", "in between");
    run(&other, |draft| draft.remove(b"k")).unwrap();
    joined(&snapshot()).unwrap().unwrap();
    assert!(one.has_remote_changes_since(REGION, attempt));

    let attempt = last(&set(&one, "k", "once more"));
    other
        .clear_region(REGION, false, |cleared| apply(&one, &cleared))
        .unwrap()
        .unwrap();
    assert!(one.has_remote_changes_since(REGION, attempt));
    assert!(
        one.has_remote_changes_since(REGION, last(&set(&other, "k", "theirs"))),
        "no dot of its own"
    );
}

#[test]
fn losing_concurrent_set_nx_withdraws_its_value_and_reports_failure() {
    let (one, other) = (new(1).1, new(2).1);
    let nx = |draft: &mut Draft| -> Result<bool, Fault> {
        let absent = !draft.exists(b"k")?;
        if absent {
            write(draft, "k", "mine")?;
        }
        Ok(absent)
    };
    let (won, outgoing) = run(&one, nx).unwrap();
    let (attempt, _) = outgoing.unwrap();
    assert!(won);
    apply(&one, &set(&other, "k", "theirs"));
    let (won, commit) = one
        .retry_update(REGION, 0, &attempt, nx, Some(|delta, _| delta))
        .unwrap();
    assert!(!won);
    let withdrawal = commit.unwrap().replicated.unwrap();
    // The delta that undoes the losing `SET NX` must have the same effect whether a replica receives it before or after that
    // write.
    for first in [true, false] {
        let third = new(3).1;
        apply(&third, &set(&new(2).1, "k", "theirs"));
        first.then(|| apply(&third, &attempt));
        apply(&third, &withdrawal);
        apply(&third, &attempt);
        assert_eq!(text(&third, "k").as_deref(), Some("theirs"));
        assert_eq!(
            third
                .reader()
                .read_cell(REGION, &row("k"))
                .unwrap()
                .versions()
                .len(),
            1
        );
    }
}

#[test]
fn retried_write_replaces_old_values_on_replicas_that_missed_the_first_attempt() {
    let (one, other, third) = (new(1).1, new(2).1, new(3).1);
    let old = set(&other, "k", "old");
    [&one, &third]
        .into_iter()
        .for_each(|replica| apply(replica, &old));
    let attempt = set(&one, "k", "first");
    apply(&one, &set(&other, "k", "theirs"));
    let again = |draft: &mut Draft| write(draft, "k", "second");
    let (_, commit) = one
        .retry_update::<_, _, Fault>(REGION, 0, &attempt, again, Some(|delta, _| delta))
        .unwrap();
    apply(&third, &commit.unwrap().replicated.unwrap());
    assert_eq!(
        third
            .reader()
            .read_cell(REGION, &row("k"))
            .unwrap()
            .versions()
            .len(),
        1
    );
    assert_eq!(text(&third, "k").as_deref(), Some("second"));
}

#[test]
fn rolling_back_an_incr_has_no_effect_and_rolling_back_a_set_on_a_counter_acts_as_del() {
    let (one, other) = (new(1).1, new(2).1);
    let mine = incr(&one, "n", 1);
    assert!(mine.has_only_increments() && !set(&one, "k", "v").has_only_increments());
    let nothing = |_: &mut Draft| -> Result<(), Fault> { Ok(()) };
    one.retry_update::<_, _, Fault>(REGION, 0, &mine, nothing, Some(|delta, _| delta))
        .unwrap();
    assert_eq!(text(&one, "n").as_deref(), Some("1"));
    // A `SET` overwrites a counter of 5 and is then rolled back. The 5 must stay deleted, so another node's later increment by 2
    // yields 2.
    apply(&one, &incr(&other, "m", 5));
    let attempt = set(&one, "m", "100");
    let (_, commit) = one
        .retry_update::<_, _, Fault>(REGION, 0, &attempt, nothing, Some(|delta, _| delta))
        .unwrap();
    let withdrawal = commit.unwrap().replicated.unwrap();
    apply(&one, &incr(&other, "m", 2));
    assert_eq!(text(&one, "m").as_deref(), Some("2"));
    apply(&other, &attempt);
    apply(&other, &withdrawal);
    assert_eq!(text(&other, "m").as_deref(), Some("2"));
}

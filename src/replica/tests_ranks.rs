//! Tests that the cached ranks of large collections match a scan of their rows.

use super::*;

/// Checks the cached ranks of the rows with the prefix `kin` against a scan.
pub(super) fn check_ranks(replica: &Replica, state: &RegionState, kin: &Bytes) {
    let (mut row_source, mut ranks) = (
        replica.reader().locked_region_rows(state),
        state.ranks.borrow_mut(),
    );
    let (mut there, (first, end)) = (Vec::new(), RowKey::collection_bounds(kin).unwrap());
    let each = |name: &[u8]| {
        there.push(rank::row_beside(kin, name));
        ControlFlow::Continue(())
    };
    rank::scan_elements(&mut row_source, &first, &end, each).unwrap();
    for (row, place) in there.iter().zip(0..) {
        assert_eq!(
            ranks.row_at_rank(&mut row_source, kin, place),
            Ok(Some(row.clone())),
            "place {place}"
        );
        assert_eq!(ranks.rank(&mut row_source, row), Ok(place));
    }
    assert_eq!(
        ranks.row_at_rank(&mut row_source, kin, there.len() as u64),
        Ok(None)
    );
}

#[test]
fn ranks_in_a_large_collection_match_a_scan_including_uncommitted_changes() {
    let (_, replica) = new(1);
    let mut rng = Rng::new(3);
    let mut there = BTreeSet::new();
    for round in 0..300 {
        let names: Vec<String> = (0..rng.below(12))
            .map(|_| format!("{:03}", rng.below(400)))
            .collect();
        let adds = rng.below(300) > round / 2;
        let checked = run(&replica, |draft| {
            draft.open_key_for_write(b"k", SET)?;
            for name in &names {
                if adds {
                    draft.put_element(
                        b"k",
                        SET,
                        name.as_bytes(),
                        Bytes::new(),
                        Ttl::Set(Deadline::Never),
                    )?;
                    there.insert(name.clone());
                } else {
                    draft.remove_element(b"k", SET, name.as_bytes())?;
                    there.remove(name);
                }
            }
            check_places(draft, &there, &mut rng)
        });
        checked.unwrap();
        replica
            .with_region_view(REGION, 0, |view| check_places(view, &there, &mut rng))
            .unwrap();
        check_ranks(
            &replica,
            &replica.regions.lock(REGION),
            &RowKey::element(&row("k"), SET.tag(), b""),
        );
    }
}

#[test]
fn rank_counts_built_in_batches_stay_correct_under_interleaved_writes() {
    let (_, replica) = new(1);
    let mut rng = Rng::new(5);
    let mut there = BTreeSet::new();
    let mut turns = 0;
    let change = |there: &mut BTreeSet<String>, names: Vec<String>| {
        for name in names {
            if there.remove(&name) {
                remove(&replica, "k", &name).unwrap().0
            } else {
                there.insert(name.clone()) && add(&replica, "k", &name).unwrap().0
            };
        }
    };
    change(
        &mut there,
        (0..200).map(|at| format!("{:03}", 2 * at)).collect(),
    );
    let kin = RowKey::element(&row("k"), SET.tag(), b"");
    let turn = || {
        let state = replica.regions.lock(REGION);
        replica.read_and_check_needs_retry(&state, |rows| rows.at_rank(&kin, 70))
    };
    while let (found, true) = turn() {
        assert!(matches!(found, Err(Fault::Uncounted)), "{found:?}");
        turns += 1;
        change(
            &mut there,
            (0..9).map(|_| format!("{:03}", rng.below(400))).collect(),
        );
    }
    assert!(turns > 5, "{turns}");
    for _ in 0..50 {
        replica
            .with_view_of_keys((REGION, AccessRequest::WHOLE_REGION), 0, |view| {
                check_places(view, &there, &mut rng)
            })
            .unwrap();
    }
    check_ranks(&replica, &replica.regions.lock(REGION), &kin);
}

fn check_places(
    reader: &mut impl KeyReader,
    there: &BTreeSet<String>,
    rng: &mut Rng,
) -> Result<(), Fault> {
    let Some(held) = reader.open_collection(b"k", SET)? else {
        assert!(there.is_empty());
        return Ok(());
    };
    let place = rng.below(there.len() as u64 + 1);
    let name = format!("{:03}", rng.below(400));
    let found = reader.element_name_at_rank(b"k", held, SET.tag(), place)?;
    assert_eq!(
        found.as_deref(),
        there.iter().nth(place as usize).map(String::as_bytes),
        "place {place}"
    );
    let row = reader.row_key_at_rank(&RowKey::element(&row("k"), SET.tag(), b""), place)?;
    assert_eq!(row.map(|row| RowKey::element_of(&row)), found);
    let span = ElementRange {
        from: name.as_bytes(),
        to: None,
    };
    assert_eq!(
        reader.rank_of_element(b"k", held, SET.tag(), name.as_bytes())?,
        there.range(..name.clone()).count() as u64
    );
    assert_eq!(
        reader.count_in_range(b"k", held, SET.tag(), span)?,
        there.range(name.clone()..).count() as u64
    );
    Ok(())
}

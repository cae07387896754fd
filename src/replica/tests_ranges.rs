//! Tests reading ranges of a collection beside writes that are uncommitted, later or rolled back.

use super::*;
use redynamo_model::value_scan::{ElementValue, ValueScan};

#[test]
fn range_reads_include_uncommitted_rows() {
    let (_, replica) = new(1);
    (0..700).for_each(|n| {
        let added = replica.update::<_, (), Fault>(
            REGION,
            0,
            |draft| {
                draft.open_key_for_write(b"k", SET)?;
                draft.put_element(
                    b"k",
                    SET,
                    format!("{n:03}").as_bytes(),
                    Bytes::new(),
                    Ttl::Set(Deadline::Never),
                )
            },
            None::<fn(Delta, bool)>,
        );
        assert!(added.unwrap().0);
        if n % 3 == 0 {
            replica.committer.commit_pending();
        }
    });
    let expected: Vec<String> = (0..700).map(|n| format!("{n:03}")).collect();
    assert_eq!(members(&replica, "k"), expected);
    let page = |from: &[u8], to: Option<&[u8]>| {
        replica.with_region_view(REGION, 0, |view| {
            let held = view.open_collection(b"k", SET)?.unwrap();
            view.read_element_page(b"k", held, ElementRange { from, to }, PAGE_ROWS)
        })
    };
    let (elements, next) = page(b"100", Some(b"103")).unwrap();
    assert_eq!((elements.len(), next), (3, None));
    assert!(page(b"", None).unwrap().1.is_some());
    let (mut back, mut to): (Vec<String>, Option<Bytes>) = (Vec::new(), None);
    loop {
        let (elements, next) = replica
            .with_region_view(REGION, 0, |view| {
                let held = view.open_collection(b"k", SET)?.unwrap();
                view.read_element_page_rev(
                    b"k",
                    held,
                    ElementRange {
                        from: b"010",
                        to: to.as_deref(),
                    },
                    50,
                )
            })
            .unwrap();
        back.extend(
            elements
                .into_iter()
                .map(|element| String::from_utf8(element.name.to_vec()).unwrap()),
        );
        to = next;
        if to.is_none() {
            break;
        }
    }
    assert_eq!(
        back,
        expected[10..].iter().rev().cloned().collect::<Vec<_>>()
    );
}

#[test]
fn collection_iterator_is_unaffected_by_later_writes() {
    let (_, replica) = new(1);
    let all: Vec<String> = (0..700).map(|n| format!("{n:03}")).collect();
    for (at, member) in all.iter().enumerate() {
        add(&replica, "k", member).unwrap();
        if at == 400 {
            replica.committer.commit_pending();
        }
    }
    let scroll = scroll(&replica, "k").unwrap();
    all.iter()
        .step_by(2)
        .for_each(|member| assert!(remove(&replica, "k", member).unwrap().0));
    add(&replica, "k", "0005").unwrap();
    replica.committer.commit_pending();
    assert_eq!(names(scroll), all);
    assert_eq!(count(&replica, "k"), Some(351));
}

#[test]
fn range_read_omits_an_element_whose_write_was_just_rolled_back() {
    let (_, replica) = new(1);
    add(&replica, "s", "a").unwrap();
    let attempt = add(&replica, "s", "b").unwrap().1.unwrap().0;
    let again = |draft: &mut Draft| {
        draft.editor().undo_attempt(&attempt)?;
        let head = draft.head_row_key(b"s");
        draft.read_row_page(
            &RowKey::element(&head, SET.tag(), b""),
            &RowKey::key_upper_bound(&head),
            PAGE_ROWS,
        )
    };
    let ((rows, _), _) = run(&replica, again).unwrap();
    assert_eq!(
        rows.iter()
            .map(|(row, _)| RowKey::element_of(row))
            .collect::<Vec<_>>(),
        ["a"]
    );
    assert_eq!(members(&replica, "s"), ["a"]);
}

/// Returns up to `most` names and values of a hash's range, as a scan of values and as pages of elements give them.
fn values_both_ways(
    replica: &Replica,
    span: ElementRange,
    is_descending: bool,
    most: usize,
    now: u64,
) -> [Vec<(Bytes, Bytes)>; 2] {
    replica.with_region_view(REGION, now, |view| {
        let Some(held) = view.open_collection(b"k", Kind::Hash).unwrap() else {
            return Default::default();
        };
        let (mut scanned, mut paged) = (Vec::new(), Vec::new());
        let scan = ValueScan {
            span,
            is_descending,
            expected: most as u64,
            ..ValueScan::of(b"k", held)
        };
        let take = &mut |it: ElementValue| {
            scanned.push([it.name, it.value].map(Bytes::copy_from_slice).into());
            crate::read::break_if(scanned.len() == most)
        };
        scan.run(view, take).unwrap();
        let take = |it: Element| {
            paged.push((it.name.clone(), it.visible_value(now)));
            Ok::<_, Fault>(())
        };
        view.for_each_in_range(b"k", held, span, take).unwrap();
        if is_descending {
            paged.reverse();
        }
        paged.truncate(most);
        [scanned, paged]
    })
}

#[test]
fn a_scan_of_values_sees_what_pages_do_whichever_rows_are_cached() {
    for seed in 0..20 {
        let ((_, replica), mut rng, mut seen) = (new(1), Rng::new(seed), 0);
        for now in 1..600 {
            let name = format!("{:03}", rng.below(300));
            let (name, choice) = (name.as_bytes(), rng.below(400));
            let write = |draft: &mut Draft| {
                draft.open_key_for_write(b"k", Kind::Hash)?;
                let mut put = |len, ends| {
                    draft.put_element(
                        b"k",
                        Kind::Hash,
                        name,
                        vec![b'7'; len].into(),
                        Ttl::Set(ends),
                    )
                };
                match choice {
                    0 => draft.remove(b"k"),
                    1..10 => put(100_000, Deadline::Never),
                    10..50 => put(3, Deadline::At(now + 30)),
                    50..300 => put(choice as usize % 9, Deadline::Never),
                    300..350 => Ok(draft.increment_element(b"k", Kind::Hash, name, 2).is_ok()),
                    _ => draft.remove_element(b"k", Kind::Hash, name),
                }
            };
            replica
                .update::<_, (), Fault>(REGION, now, write, None::<fn(Delta, bool)>)
                .unwrap();
            if rng.chance(0.003) {
                replica.clear_region(REGION, false, drop).unwrap();
            }
            if rng.chance(0.1) {
                replica.committer.commit_pending();
                replica
                    .row_cache
                    .resize(*rng.pick(&[0, 4 << 10, 1 << 20]).unwrap());
            }
            let [from, to] = [(); 2].map(|()| format!("{:03}", rng.below(320)));
            let to = rng.chance(0.5).then_some(to.as_bytes());
            let span = ElementRange::new(&from.as_bytes()[..rng.below(4) as usize], to);
            let most = 1 + rng.below(200) as usize;
            let [scanned, paged] = values_both_ways(&replica, span, rng.chance(0.5), most, now);
            assert!(scanned == paged, "seed {seed}, at {now}");
            seen += scanned.len();
        }
        assert!(seen > 1_000);
    }
}

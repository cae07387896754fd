//! Tests reading ranges of a collection beside writes that are uncommitted, later or rolled back.

use super::*;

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

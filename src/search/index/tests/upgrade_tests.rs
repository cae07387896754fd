//! Upgrades from release 0.4.0, and returns to it.

use super::random_tests::{DEFINITION, Trial};
use super::*;
use crate::index::index_batch::decode_record;
use crate::index::postings::terms_of;

/// Gives the first index the rows that release 0.4.0 would have written, and restarts.
fn as_former(indexes: &LocalIndexes, definition: &str) -> LocalIndexes {
    settle(indexes);
    let (names, mut batch) = (RowNames(1), indexes.batch());
    for (tag, row) in row_tags(indexes) {
        let (id, value) = (last_number(&row), batch.get(&row).unwrap().unwrap());
        match tag {
            b't' => batch.set_number(row, Some(last_number(&value))),
            b'd' => {
                for (term, _) in terms_of(&decode_record(value).unwrap()) {
                    batch.set(
                        with_number(&names.single_postings(term), id),
                        Some(Bytes::new()),
                    );
                }
            }
            _ if b"bCBlmMea".contains(&tag) => batch.set(row, None),
            _ => {}
        }
    }
    batch.set(DISCARDED.into(), None);
    batch.set(with_number(DEFINITIONS, 1), None);
    batch.set(with_number(b"i", 1), Some(encoded(definition)));
    batch.commit().unwrap();
    restarted(indexes)
}

fn restarted(indexes: &LocalIndexes) -> LocalIndexes {
    indexes.replica.committer().commit_pending();
    LocalIndexes::new(indexes.replica.clone())
}

#[test]
fn an_index_of_the_former_release_answers_rightly_while_it_is_converted() {
    let mut trial = Trial::new(2);
    trial.change_documents(1_800);
    trial.indexes = as_former(&trial.indexes, DEFINITION);
    let mut batches = 0;
    while batches == 0 || trial.indexes.build_or_purge().unwrap() > 0 {
        trial.check_queries(10);
        trial.change_documents(20);
        trial.check_queries(10);
        trial.indexes = restarted(&trial.indexes);
        batches += 1;
    }
    assert!(batches > 2, "{batches}");
    assert!(is_sound(&trial.indexes, DEFINITION));
    // Only numbers and places keep a row for each posting.
    let rows = row_tags(&trial.indexes);
    assert!(
        rows.iter()
            .all(|(tag, row)| *tag != b'p' || matches!(row[10..12], [0, 3 | 4]))
    );
}

#[test]
fn a_path_that_the_former_release_misread_is_indexed_again() {
    let definition = "FT.CREATE i ON JSON SCHEMA $colour AS colour TAG";
    // That release took the path for the name of a member.
    let indexes = with_indexes(&["FT.CREATE i ON JSON SCHEMA $.none AS colour TAG"]);
    write(&indexes, r#"JSON.SET k $ {"colour":"red"}"#);
    let upgraded = as_former(&indexes, definition);
    let counts = || ["*", "@colour:{red}"].map(|it| count_at_once(&upgraded, definition, it));
    assert_eq!(counts(), [Some(1), Some(0)]);
    assert!(is_sound(&upgraded, definition));
    settle(&upgraded);
    assert_eq!(counts(), [Some(1), Some(1)]);
    assert!(is_sound(&upgraded, definition));
}

#[test]
fn an_index_is_dropped_if_the_former_release_has_run_meanwhile() {
    type Trace = &'static dyn Fn(&LocalIndexes);
    let traces: [(Trace, &[&str]); 4] = [
        (&|_| {}, &[TEXTS]),
        (
            &|it| {
                write(it, "DEL text:1");
                let (log, nothing) = (it.replica.change_log(), Change::remove(Space::Search, "z"));
                log.discard_before(log.unread().end, nothing).unwrap();
            },
            &[],
        ),
        (
            &|it| {
                it.replica
                    .change_log()
                    .set_prefixes(vec!["user:".into()])
                    .unwrap()
            },
            &[],
        ),
        (
            &|it| {
                let mut batch = it.batch();
                batch.set(with_number(b"i", 2), Some(encoded(USERS)));
                batch.commit().unwrap();
            },
            &[USERS],
        ),
    ];
    for (run_former_release, kept) in traces {
        let indexes = with_indexes(&[TEXTS]);
        write_texts(&indexes, 3);
        settle(&indexes);
        run_former_release(&indexes);
        let definitions = restarted(&indexes).definitions();
        assert_eq!(
            definitions.unwrap(),
            Vec::from_iter(kept.iter().map(|it| encoded(it)))
        );
    }
}

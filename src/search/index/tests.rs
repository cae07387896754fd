//! What a search must wait for. There is no indexer in the background here, so all work is that of the calls.

mod random_tests;
mod recall_tests;
mod upgrade_tests;

use std::cell::Cell;

use super::*;
use crate::{Allowance, SearchRequest, Shard};
use redynamo_base::id::{ActorId, ClusterId};
use redynamo_base::wire::Wire;
use redynamo_causality::context::{ContextKey, ContextSigner};
use redynamo_commands::core::spec::Handler;
use redynamo_commands::{Call, resolve};
use redynamo_model::Draft;
use redynamo_replica::Options;
use redynamo_ring::Partitions;
use redynamo_storage::{MemoryStore, SyncPolicy};

const TEXTS: &str = "FT.CREATE texts PREFIX 1 text: SCHEMA body TEXT";
const USERS: &str = "FT.CREATE users PREFIX 1 user: SCHEMA name TAG";
const PARTITION: Partition = Partition(0);

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|it| it.to_owned().into()).collect()
}

fn encoded(definition: &str) -> Bytes {
    words(definition).to_bytes()
}

fn with_indexes(definitions: &[&str]) -> LocalIndexes {
    with_partitions(1, definitions)
}

fn with_partitions(count: u16, definitions: &[&str]) -> LocalIndexes {
    let options = Options {
        databases: 1,
        partitions: Partitions::new(count).unwrap(),
        cache_bytes: 64 << 20,
        sealer: ContextSigner {
            cluster: ClusterId(7),
            key: ContextKey::derive(b"secret"),
        },
        hash_seed: 1,
        fresh_actor: ActorId(9),
        returning: false,
        max_skew_ms: 500,
        text_sizes: Default::default(),
        sync: SyncPolicy::EverySec,
    };
    let indexes = LocalIndexes::new(Arc::new(
        Replica::open(Arc::new(MemoryStore::new()), options).unwrap(),
    ));
    indexes
        .change(
            &[],
            &Vec::from_iter(definitions.iter().map(|it| encoded(it))),
            0,
        )
        .unwrap();
    indexes
}

fn write(indexes: &LocalIndexes, line: &str) {
    write_words(indexes, &words(line));
}

fn write_words(indexes: &LocalIndexes, args: &[Bytes]) {
    let call = Call {
        spec: resolve(args).unwrap(),
        args,
    };
    let Handler::Write(write) = call.spec.run else {
        panic!("{args:?}")
    };
    let run = |draft: &mut Draft| Ok::<_, Fault>(write(&call, draft).unwrap());
    indexes
        .replica
        .update(
            Region {
                db: INDEXED_DB,
                partition: indexes.replica.partitions().of_key(&args[1]),
            },
            0,
            run,
            Some(|_, _| ()),
        )
        .unwrap();
}

fn write_texts(indexes: &LocalIndexes, count: usize) {
    (0..count).for_each(|n| write(indexes, &format!("HSET text:{n} body w{n} n {n}")));
}

fn settle(indexes: &LocalIndexes) {
    while !indexes.index_changes().unwrap() || indexes.build_or_purge().unwrap() > 0 {}
}

/// Returns a shard over a complete index.
fn shard_of<'a>(
    indexes: &'a LocalIndexes,
    definition: &str,
    (partitions, now): (&'a [Partition], u64),
) -> Shard<'a> {
    let log_end = indexes.replica.change_log().unread().end;
    let snapshot = || indexes.snapshot(&encoded(definition), partitions, log_end, &|_| Ok(0));
    Shard {
        index: std::iter::repeat_with(snapshot)
            .find_map(Result::unwrap)
            .unwrap(),
        partitions,
        now,
    }
}

/// Returns whether the scrub finds an index right.
fn is_sound(indexes: &LocalIndexes, definition: &str) -> bool {
    indexes.replica.partitions().iter().all(|partition| {
        let mut next = Some(0);
        while let Some(from) = next {
            match indexes
                .verify(&encoded(definition), partition, from)
                .unwrap()
            {
                Verification::Agrees(_, rest) => next = rest,
                Verification::Differs(_) => return false,
            }
        }
        true
    })
}

/// Returns the tag of each row of the first index.
fn row_tags(indexes: &LocalIndexes) -> Vec<(u8, Bytes)> {
    let all = RowNames(1).all();
    let names = indexes.rows_under(&all).map(|it| it.unwrap().0);
    names.map(|name| (name[all.len()], name)).collect()
}

/// Returns the number of matches, unless the search would have to wait for more than one batch.
fn count_at_once(indexes: &LocalIndexes, definition: &str, query: &str) -> Option<u64> {
    let request = |index: &IndexDefinition| {
        SearchRequest::of_search(index, &words(&format!("FT.SEARCH i {query}")))
    };
    let log_end = indexes.replica.change_log().unread().end;
    let index = indexes
        .snapshot(&encoded(definition), &[PARTITION], log_end, &|it| {
            Ok(request(it)?.fields_used(it))
        })
        .unwrap()?;
    let shard = Shard {
        index,
        partitions: &[PARTITION],
        now: 0,
    };
    Some(
        shard
            .search(
                &request(shard.definition()).unwrap(),
                &mut Allowance::without_deadline(),
            )
            .unwrap()
            .total,
    )
}

#[test]
fn a_search_follows_the_log_for_its_own_index_alone() {
    let indexes = with_indexes(&[TEXTS, USERS]);
    write_texts(&indexes, 1_000);
    write(&indexes, "HSET user:1 name anna");
    let backlogs = || [TEXTS, USERS].map(|it| indexes.backlog(&encoded(it)).unwrap());
    assert_eq!(backlogs(), [1_000, 1]);
    assert_eq!(count_at_once(&indexes, USERS, "@name:{anna}"), Some(1));
    assert_eq!(backlogs(), [1_000, 0]);

    // The index that is ahead must not take this for a change that it has seen.
    write(&indexes, "HSET user:1 name berta");
    settle(&indexes);
    assert_eq!(indexes.replica.change_log().backlog(), 0);
    assert_eq!(count_at_once(&indexes, USERS, "@name:{berta}"), Some(1));
    assert_eq!(count_at_once(&indexes, TEXTS, "*"), Some(1_000));
}

#[test]
fn an_altered_index_answers_for_its_old_fields_until_it_is_built() {
    let (indexes, altered) = (with_indexes(&[TEXTS]), &format!("{TEXTS} n NUMERIC")[..]);
    write_texts(&indexes, 3_000);
    settle(&indexes);
    let follow_catalog = || {
        indexes
            .change(&[encoded(TEXTS)], &[encoded(altered)], 0)
            .unwrap()
    };
    follow_catalog();
    write(&indexes, "HSET text:new body w7");
    assert_eq!(count_at_once(&indexes, altered, "w7 RETURN 1 n"), Some(2));
    assert_eq!(count_at_once(&indexes, altered, "@n:[5] DIALECT 2"), None);
    assert_eq!(count_at_once(&indexes, altered, "w7 SORTBY n"), None);
    let shard = shard_of(&indexes, altered, (&[PARTITION], 0));
    let grouping = words("FT.AGGREGATE i w7 LOAD 1 @n GROUPBY 0 REDUCE SUM 1 @n");
    let request = SearchRequest::of_aggregate(shard.definition(), &grouping).unwrap();
    let answer = shard.search(&request, &mut Allowance::without_deadline());
    assert_eq!(
        answer.unwrap().hits.iter().flat_map(|it| &it.row).count(),
        1
    );
    settle(&indexes);
    follow_catalog();
    assert_eq!(indexes.definitions().unwrap(), [encoded(altered)]);
    assert_eq!(
        count_at_once(&indexes, altered, "@n:[5] DIALECT 2"),
        Some(1)
    );
}

#[test]
fn only_added_fields_extend_a_definition() {
    let parse = |line: &str| IndexDefinition::parse(&words(line)).unwrap();
    for (added, due) in [
        (" a TAG", true),
        (" a TAG b GEO", true),
        (" NOSTEM a TAG", false),
        ("", false),
    ] {
        assert_eq!(
            parse(&format!("{TEXTS}{added}")).extends(&parse(TEXTS)),
            due,
            "{added}"
        );
    }
}

#[test]
fn a_large_index_that_is_dropped_and_defined_again_is_not_built_again() {
    let (indexes, definitions) = (with_indexes(&[TEXTS]), [encoded(TEXTS)]);
    write_texts(&indexes, 2_000);
    settle(&indexes);
    indexes.change(&definitions, &[], 0).unwrap();
    write(&indexes, "DEL text:1");
    indexes.change(&[], &definitions, 1).unwrap();
    assert_eq!(count_at_once(&indexes, TEXTS, "*"), Some(1_999));
    for (now_ms, kept) in [(20_000, 1), (20_000 + KEEP_DROPPED_MS, 0)] {
        indexes.change(&definitions, &[], now_ms).unwrap();
        assert_eq!(indexes.definitions().unwrap().len(), kept);
    }
}

#[test]
fn a_vector_range_with_a_narrow_filter_reads_few_vectors() {
    let definition =
        "FT.CREATE i SCHEMA user TAG v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2";
    let indexes = with_indexes(&[definition]);
    (0..2_000).for_each(|n| {
        write(
            &indexes,
            &format!("HSET k{n} user u{} v {}", n / 10, n % 10),
        )
    });
    settle(&indexes);
    let (index, checks) = (
        indexes
            .snapshot(&encoded(definition), &[PARTITION], 0, &|_| Ok(2))
            .unwrap()
            .unwrap(),
        Cell::new(0),
    );
    let shard = Shard {
        index,
        partitions: &[PARTITION],
        now: 0,
    };
    // An allowance looks at the clock once in a thousand units of work.
    let must_end = || checks.replace(checks.get() + 1) == usize::MAX;
    for (query, due, is_narrow) in [
        ("@user:{u7} @v:[VECTOR_RANGE 1 $v]", 3, true),
        ("@user:{u7} -@v:[VECTOR_RANGE 1 $v]", 7, true),
        ("@v:[VECTOR_RANGE 1 $v]", 600, false),
    ] {
        let args = [
            &words("FT.SEARCH i")[..],
            &[query.into()],
            &words("NOCONTENT PARAMS 2 v 5 DIALECT 2"),
        ]
        .concat();
        let answer = shard.search(
            &SearchRequest::of_search(shard.definition(), &args).unwrap(),
            &mut Allowance::new(&must_end),
        );
        assert_eq!(
            (answer.unwrap().total, checks.take() == 0),
            (due, is_narrow),
            "{query}"
        );
    }
}

#[test]
fn the_best_ten_of_many_matches_take_little_work() {
    let definition = "FT.CREATE i SCHEMA body TEXT kind TAG n NUMERIC";
    let indexes = with_indexes(&[definition]);
    for n in 0..5_000 {
        let (body, kind) = (",x".repeat(n % 23), n % 3);
        write(
            &indexes,
            &format!("HSET k{n} body all,w{n}{body} kind k{kind} n {n}"),
        );
    }
    let (shard, checks) = (
        shard_of(&indexes, definition, (&[PARTITION], 0)),
        Cell::new(0),
    );
    // An allowance looks at the clock once in a thousand units of work, and each record that is read takes several.
    let must_end = || checks.replace(checks.get() + 1) == usize::MAX;
    for (line, due, is_cheap) in [
        ("SEARCH i * LIMIT 0 0", 5_000, true),
        ("SEARCH i @kind:{k1} SORTBY n DESC", 1_667, true),
        ("SEARCH i @n:[100,4000],-@kind:{k1} SORTBY n", 2_600, true),
        ("SEARCH i x,@kind:{k2}", 1_593, true),
        ("SEARCH i %x4999%", 1, true),
        ("SEARCH i * LIMIT 0 5000 NOCONTENT", 5_000, false),
    ] {
        let args = Vec::from_iter(line.split(' ').map(|it| Bytes::from(it.replace(',', " "))));
        let request = SearchRequest::of_search(shard.definition(), &args).unwrap();
        let answer = shard.search(&request, &mut Allowance::new(&must_end));
        assert_eq!(
            (answer.unwrap().total, checks.take() < 3),
            (due, is_cheap),
            "{line}"
        );
    }
}

#[test]
fn an_index_without_documents_keeps_no_rows_of_them() {
    let definition = "FT.CREATE i SCHEMA body TEXT kind TAG n NUMERIC v VECTOR HNSW 6 TYPE INT8 DIM 3 DISTANCE_METRIC L2";
    let indexes = with_indexes(&[definition]);
    for n in 0..500 {
        write(
            &indexes,
            &format!("HSET k{n} body all,w{n} kind k n {n} v {n:03}"),
        );
    }
    settle(&indexes);
    assert_eq!(
        row_tags(&indexes).iter().filter(|it| it.0 == b'm').count(),
        2
    );
    (0..500).for_each(|n| write(&indexes, &format!("DEL k{n}")));
    settle(&indexes);
    assert_eq!(
        Vec::from_iter(row_tags(&indexes).iter().map(|it| it.0)),
        b"IMV"
    );
}

#[test]
fn the_scrub_notices_the_loss_of_any_kind_of_row() {
    let definition =
        "FT.CREATE i SCHEMA kind TAG n NUMERIC v VECTOR HNSW 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2";
    for tag in *b"kdtbpCBvlmea" {
        let indexes = with_indexes(&[definition]);
        (0..70).for_each(|n| write(&indexes, &format!("HSET k{n} kind k n {n} v {n:02}")));
        settle(&indexes);
        assert!(is_sound(&indexes, definition));
        let (_, row) = row_tags(&indexes)
            .into_iter()
            .find(|it| it.0 == tag)
            .unwrap();
        let mut batch = indexes.batch();
        batch.set(row, None);
        batch.commit().unwrap();
        assert!(!is_sound(&indexes, definition), "{}", char::from(tag));
    }
}

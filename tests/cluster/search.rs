//! Search indexes on real nodes: access rights, restarts, backups, the scrub, and definitions that all nodes share.

use std::ops::Range;

use redynamo::storage::{Change, DiskOptions, DiskStore, Durability, Space, Store};

use super::backup::{copy, wait_for_backup};
use super::process::{Cluster, SPREAD, eventually};
use super::search_queries::flat;
use super::wire::{Value, Wire, request};

const WORDS: &[&str] = &["--partitions", "8", SPREAD[0], SPREAD[1]];
const CREATE: &str = "FT.CREATE docs PREFIX 1 doc: SCHEMA tag TAG";
/// Those of the documents 0 to 29 that have the tag `t7`.
const SEVENS: [&str; 3] = ["doc:17", "doc:27", "doc:7"];

#[track_caller]
fn ok(wire: &mut Wire, line: &str) {
    assert_eq!(wire.say(line), Value::from("OK"), "{line}");
}

#[track_caller]
fn refused(wire: &mut Wire, line: &str, code: &str) {
    let reply = wire.say(line);
    assert!(
        reply.is_error() && reply.error().starts_with(code),
        "{line}: {reply:?}"
    );
}

/// Writes hashes `doc:<n>` with the number `n`, and a tag of `letter` and the last digit of `n`.
fn fill(wire: &mut Wire, numbers: Range<usize>, letter: char) {
    let write = |n: usize| {
        request(&[
            "HSET",
            &format!("doc:{n}"),
            "tag",
            &format!("{letter}{}", n % 10),
            "n",
            &n.to_string(),
        ])
    };
    for requests in Vec::from_iter(numbers.map(write)).chunks(500) {
        assert_eq!(
            wire.pipeline(requests).into_iter().find(Value::is_error),
            None
        );
    }
}

/// Returns the keys that match, sorted.
fn found(wire: &mut Wire, index: &str, query: &str) -> Vec<String> {
    let reply = wire.call(&[
        "FT.SEARCH",
        index,
        query,
        "NOCONTENT",
        "LIMIT",
        "0",
        "10000",
        "DIALECT",
        "2",
    ]);
    let mut keys = Vec::from_iter(reply.items()[1..].iter().map(Value::text));
    assert_eq!(reply.items()[0].int(), keys.len() as i64);
    keys.sort();
    keys
}

/// Starts a cluster with the index `docs` of 30 documents, and its alias `current`.
fn indexed(nodes: usize) -> (Cluster, Wire) {
    let cluster = Cluster::of(nodes, WORDS);
    let mut wire = cluster.nodes[0].wire();
    ok(&mut wire, CREATE);
    ok(&mut wire, "FT.ALIASADD current docs");
    fill(&mut wire, 0..30, 't');
    assert_eq!(found(&mut wire, "docs", "@tag:{t7}"), SEVENS);
    (cluster, wire)
}

#[test]
fn a_user_needs_the_category_and_access_to_all_keys_of_the_prefix() {
    let (cluster, mut admin) = indexed(1);
    let mut user = |name: &str, rules: &str| {
        ok(
            &mut admin,
            &format!("ACL SETUSER {name} on >secret {rules}"),
        );
        let mut wire = cluster.nodes[0].wire();
        ok(&mut wire, &format!("AUTH {name} secret"));
        wire
    };
    for (name, rules) in [
        ("no-category", "~* +@all -@search"),
        ("elsewhere", "~other:* +@search"),
        ("some-keys", "~doc:1* +@search"),
        ("short-keys", "~doc: ~doc:? +@search"),
        ("write-only", "%W~doc:* +@search"),
    ] {
        let mut wire = user(name, rules);
        for line in [
            "FT.SEARCH docs *",
            "FT.SEARCH current *",
            "FT.AGGREGATE docs * LOAD *",
            "FT.TAGVALS docs tag",
            "FT.DROPINDEX docs DD",
        ] {
            refused(&mut wire, line, "NOPERM");
        }
    }
    refused(
        &mut user("plain", "~* +@read +@write"),
        "FT.CREATE own SCHEMA tag TAG",
        "NOPERM",
    );
    let mut reader = user("reader", "%R~doc:* +@search");
    refused(&mut reader, "FT.DROPINDEX docs DD", "NOPERM");
    refused(&mut reader, "FT.DROP docs", "NOPERM");
    assert_eq!(found(&mut reader, "docs", "@tag:{t7}"), SEVENS);

    let mut owner = user("owner", "~doc:* +@search");
    assert_eq!(admin.say("HSET other:1 tag t7"), Value::Int(1));
    ok(
        &mut admin,
        "FT.CREATE both PREFIX 2 doc: other: SCHEMA tag TAG",
    );
    ok(&mut admin, "FT.CREATE all SCHEMA tag TAG");
    refused(&mut owner, "FT.SEARCH both *", "NOPERM");
    refused(&mut owner, "FT.SEARCH all *", "NOPERM");
    ok(&mut owner, "FT.DROPINDEX docs DD");
    assert_eq!(admin.say("KEYS *").items(), [Value::from("other:1")]);
}

#[test]
fn a_killed_node_finishes_its_build_and_indexes_its_last_writes() {
    let mut cluster = Cluster::of(1, WORDS);
    let node = &mut cluster.nodes[0];
    let mut wire = node.wire();
    fill(&mut wire, 0..10_000, 't');
    ok(&mut wire, CREATE);
    node.kill();
    let mut wire = node.serve().wire();
    // Unlike a search, `FT.INFO` does not help with the build.
    eventually("the index is built", || {
        let info = wire.say("FT.INFO docs");
        !info.is_error() && info.field("indexing").int() == 0
    });
    assert_eq!(wire.say("FT.INFO docs").field("num_docs").int(), 10_000);
    assert_eq!(found(&mut wire, "docs", "@tag:{t7}").len(), 1_000);

    fill(&mut wire, 0..30, 'u');
    assert_eq!(wire.say("DEL doc:37"), Value::Int(1));
    node.kill();
    let mut wire = node.serve().wire();
    assert_eq!(found(&mut wire, "docs", "@tag:{u7}"), SEVENS);
    assert_eq!(found(&mut wire, "docs", "@tag:{t7}").len(), 996);
}

#[test]
fn both_kinds_of_restore_bring_definitions_and_aliases() {
    let finish = |wire: &mut Wire, line: &str, stage: &str| {
        ok(wire, line);
        let status = wait_for_backup(wire);
        assert_eq!(status.field("stage").text(), stage, "{status:?}");
    };
    let (old, mut wire) = indexed(1);
    finish(&mut wire, "DYNAMO.BACKUP nightly", "written");
    ok(&mut wire, "FT.DROPINDEX docs DD");
    refused(&mut wire, "FT.SEARCH current *", "SEARCH_INDEX_NOT_FOUND");
    finish(&mut wire, "DYNAMO.RESTORE nightly MISSING", "restored");

    let new = Cluster::of(3, WORDS);
    copy(
        &old.nodes[0].dir.join("backups/nightly"),
        &new.nodes[0].dir.join("backups/nightly"),
    );
    finish(
        &mut new.nodes[0].wire(),
        "DYNAMO.RESTORE nightly",
        "restored",
    );
    for node in old.nodes.iter().chain(&new.nodes) {
        let mut wire = node.wire();
        assert_eq!(wire.say("FT._LIST").items(), [Value::from("docs")]);
        assert_eq!(found(&mut wire, "current", "@tag:{t7}"), SEVENS);
    }
}

#[test]
fn the_scrub_rebuilds_an_index_that_lacks_the_postings_of_a_tag() {
    let (mut cluster, _) = indexed(1);
    let node = &mut cluster.nodes[0];
    assert!(node.terminate().success());
    let store = DiskStore::open(&node.dir, DiskOptions::default()).unwrap();
    let rows = store.range(Space::Search, b"x", b"y", 10_000).unwrap();
    // After the number of the index: `t`, the number of the field, and the tag.
    let (posting, _) = rows
        .into_iter()
        .find(|(row, _)| row[9..] == *b"t\0\0t7")
        .unwrap();
    store
        .write(
            vec![Change::remove(Space::Search, posting)],
            Durability::Synced,
        )
        .unwrap();
    drop(store);
    let mut wire = node.serve().wire();
    assert_eq!(found(&mut wire, "docs", "@tag:{t7}").len(), 0);
    // The second scrub finds nothing more.
    for _ in 0..2 {
        ok(&mut wire, "DYNAMO.SCRUB NOW");
        eventually("the scrub has ended", || {
            wire.say("INFO everything").text().contains("scrubbing:0")
        });
        assert_eq!(node.figure("redynamo_damage_found_total"), 1);
        assert_eq!(found(&mut wire, "docs", "@tag:{t7}"), SEVENS);
    }
    node.wait_until_it_says("The search index 'docs' differs from its keys");
}

#[test]
fn a_change_of_a_definition_holds_at_once_on_all_nodes() {
    let (cluster, mut first) = indexed(3);
    let [mut second, mut third] = [1, 2].map(|at: usize| cluster.nodes[at].wire());
    refused(&mut second, CREATE, "SEARCH_INDEX_EXISTS");
    ok(&mut second, "FT.ALTER docs SCHEMA ADD n NUMERIC");
    assert_eq!(
        found(&mut third, "current", "@tag:{t7} @n:[10 20]"),
        ["doc:17"]
    );
    ok(&mut third, "FT.CREATE twos PREFIX 1 doc:2 SCHEMA tag TAG");
    ok(&mut first, "FT.ALIASUPDATE current twos");
    assert_eq!(found(&mut second, "current", "@tag:{t7}"), ["doc:27"]);
    ok(&mut second, "FT.ALIASDEL current");
    refused(&mut third, "FT.SEARCH current *", "SEARCH_INDEX_NOT_FOUND");
    ok(&mut third, "FT.DROPINDEX twos");
    refused(&mut first, "FT.SEARCH twos *", "SEARCH_INDEX_NOT_FOUND");
    assert_eq!(found(&mut first, "docs", "@tag:{t7}"), SEVENS);
}

#[test]
fn only_a_flush_of_their_database_drops_indexes_and_aliases() {
    let (cluster, mut wire) = indexed(3);
    let mut other = cluster.nodes[1].wire();
    for line in ["SELECT 1", "FLUSHDB", "SELECT 0"] {
        ok(&mut other, line);
    }
    assert_eq!(found(&mut wire, "current", "@tag:{t7}"), SEVENS);
    for flush in ["FLUSHDB", "FLUSHALL"] {
        ok(&mut other, flush);
        assert!(wire.say("FT._LIST").items().is_empty());
        ok(&mut wire, CREATE);
        refused(&mut wire, "FT.SEARCH current *", "SEARCH_INDEX_NOT_FOUND");
        fill(&mut wire, 7..8, 't');
        assert_eq!(found(&mut other, "docs", "*"), ["doc:7"]);
    }
}

mod long {
    use super::*;
    use crate::memory::{check_peak, limited, sizes};

    /// The vectors lie on a line, so the neighbours of a document are those with the next numbers.
    #[test]
    #[ignore = "long: indexes twice as many bytes of vectors as fit in memory"]
    fn an_index_larger_than_memory_is_searched_within_maxmemory() {
        let vector = |place: f32| place.to_le_bytes().repeat(2_048);
        let (cluster, count) = (limited(1), sizes().0 as usize * 256);
        let mut wire = cluster.nodes[0].wire();
        ok(
            &mut wire,
            "FT.CREATE docs SCHEMA tag TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 2048 DISTANCE_METRIC L2",
        );
        for first in (0..count).step_by(64) {
            let write = |n: usize| {
                let (key, tag) = (format!("doc:{n}"), format!("t{}", n / 2));
                request::<&[u8]>(&[
                    b"HSET",
                    key.as_bytes(),
                    b"tag",
                    tag.as_bytes(),
                    b"v",
                    &vector(n as f32),
                ])
            };
            let requests = Vec::from_iter((first..first + 64).map(write));
            assert_eq!(wire.pipeline(&requests), vec![Value::Int(2); 64]);
        }
        assert_eq!(
            found(&mut wire, "docs", "@tag:{t50}"),
            ["doc:100", "doc:101"]
        );
        for n in [1, count / 2, count - 2] {
            let probe = vector(n as f32 + 0.25);
            let words = [
                "FT.SEARCH",
                "docs",
                "*=>[KNN 3 @v $p AS d]",
                "NOCONTENT",
                "SORTBY",
                "d",
                "DIALECT",
                "2",
                "PARAMS",
                "2",
                "p",
            ];
            let mut words = words.map(str::as_bytes).to_vec();
            words.push(&probe);
            let keys = Vec::from_iter(wire.call(&words).items()[1..].iter().map(Value::text));
            assert_eq!(keys, [n, n + 1, n - 1].map(|it| format!("doc:{it}")));
        }
        check_peak(&cluster.nodes[0]);
    }
}

#[test]
fn equal_results_keep_the_order_of_a_pipeline_a_transaction_and_a_script() {
    const SCRIPT: &str = "for n = 60, 89 do redis.call('HSET', 'doc:' .. n, 'tag', 't') end";
    for nodes in [1, 3] {
        let cluster = Cluster::of(nodes, &["--partitions", "8"]);
        let mut wire = cluster.nodes[0].wire();
        ok(&mut wire, CREATE);
        fill(&mut wire, 0..30, 't');
        ok(&mut wire, "MULTI");
        fill(&mut wire, 30..60, 't');
        assert_eq!(wire.say("EXEC").items().len(), 30);
        assert!(!wire.call(&["EVAL", SCRIPT, "0"]).is_error());
        let reply = wire.say("FT.SEARCH docs * NOCONTENT LIMIT 0 100");
        assert_eq!(
            Vec::from_iter(reply.items()[1..].iter().map(Value::text)),
            Vec::from_iter((0..90).map(|n| format!("doc:{n}"))),
            "{nodes} nodes"
        );
    }
}

/// Returns the replies of a transaction, whose commands are separated by semicolons.
fn transaction(wire: &mut Wire, lines: &str) -> Vec<String> {
    ok(wire, "MULTI");
    lines
        .split("; ")
        .for_each(|line| assert_eq!(wire.say(line), "QUEUED".into(), "{line}"));
    wire.say("EXEC").items().iter().map(flat).collect()
}

#[test]
fn a_search_in_a_script_or_transaction_sees_the_writes_before_it_and_none_after() {
    const CLAIM: &str = "local claimed = {}
        for i = 1, 4 do
            claimed[i] = redis.call('FT.SEARCH', 'current', '@tag:{t7}', 'NOCONTENT', 'LIMIT', 0, 1)[2]
            if claimed[i] then redis.call('HSET', claimed[i], 'tag', 'taken', 'at', table.concat(redis.call('TIME'))) end
        end
        return {claimed, #redis.call('FT.SEARCH', 'docs', '@tag:{tak*}')}";
    for nodes in [1, 3] {
        let (_cluster, mut wire) = indexed(nodes);
        assert_eq!(
            flat(&wire.call(&["EVAL", CLAIM, "0"])),
            "doc:7 doc:17 doc:27 7"
        );
        let replies = transaction(
            &mut wire,
            "FT.SEARCH docs @tag:{t1} NOCONTENT; DEL doc:1; SET doc:11 x; RENAME doc:2 doc:new; HSET doc:new tag t1; \
             FT.SEARCH docs @tag:{t1}; FT.AGGREGATE docs @tag:{t1|t2} GROUPBY 0 REDUCE COUNT 0 AS n; \
             FLUSHDB; HSET doc:0 tag last; FT.TAGVALS docs tag; DEL doc:0",
        );
        assert_eq!(
            [0, 5, 6, 9].map(|at| &replies[at][..]),
            [
                "3 doc:1 doc:11 doc:21",
                "2 doc:21 tag t1 n 21 doc:new tag t1 n 2",
                "1 n 4",
                "last"
            ]
        );
        let replies = transaction(
            &mut wire,
            &format!("{CREATE}; HSET doc:1 tag t; FT.SEARCH docs * NOCONTENT; DEL x"),
        );
        assert_eq!(replies[2], "1 doc:1");
    }
}

/// Runs a script from twelve clients of all nodes, ten times each, and returns its replies, sorted.
fn run_by_many(cluster: &Cluster, nodes: usize, script: &str) -> Vec<String> {
    let run = |client: usize, mut wire: Wire| {
        let once = |turn: usize| {
            let (turn, client) = (turn.to_string(), client.to_string());
            flat(&wire.call(&["EVAL", script, "0", &turn, &client]))
        };
        Vec::from_iter((0..10).map(once))
    };
    let mut replies = std::thread::scope(|scope| {
        let wires = (0..12).map(|client| (client, cluster.nodes[client % nodes].wire()));
        let clients = Vec::from_iter(wires.map(|(at, wire)| scope.spawn(move || run(at, wire))));
        Vec::from_iter(clients.into_iter().flat_map(|it| it.join().unwrap()))
    });
    replies.sort();
    replies
}

#[test]
fn scripts_that_search_and_write_run_one_after_the_other() {
    const CLAIM: &str = "local job = redis.call('FT.SEARCH', 'docs', '@tag:{t1|t2|t3}', 'NOCONTENT', 'LIMIT', 0, 1)[2]
        if job then redis.call('HSET', job, 'tag', 'taken') end
        return job or 'none'";
    const REGISTER: &str = "if redis.call('FT.SEARCH', 'docs', '@tag:{user' .. ARGV[1] .. '}')[1] > 0 then return 'taken' end
        redis.call('HSET', 'doc:' .. ARGV[1] .. ':' .. ARGV[2], 'tag', 'user' .. ARGV[1])
        return ARGV[1]";
    for nodes in [1, 3, 5] {
        let (cluster, mut wire) = indexed(nodes);
        fill(&mut wire, 30..300, 't');
        let open = found(&mut wire, "docs", "@tag:{t1|t2|t3}");
        let mut claimed = run_by_many(&cluster, nodes, CLAIM);
        claimed.retain(|it| it != "none");
        assert_eq!(claimed, open, "{nodes} nodes");
        let mut registered = run_by_many(&cluster, nodes, REGISTER);
        registered.retain(|it| it != "taken");
        assert_eq!(registered.concat(), "0123456789", "{nodes} nodes");
    }
}

#[test]
fn a_script_does_not_write_to_a_document_that_was_deleted_after_it_was_found() {
    const CLAIM: &str = "local job = redis.call('FT.SEARCH', 'docs', '@tag:{open}', 'NOCONTENT')[2]
        return job and redis.call('HSET', job, 'tag', 'taken') or 0";
    for nodes in [1, 3] {
        let (cluster, mut wire) = indexed(nodes);
        std::thread::scope(|scope| {
            let mut claiming = cluster.nodes[nodes - 1].wire();
            let claims = scope.spawn(move || {
                Vec::from_iter((0..300).map(|_| flat(&claiming.call(&["EVAL", CLAIM, "0"]))))
            });
            while !claims.is_finished() {
                wire.say("HSET doc:job tag open");
                wire.say("FT.SEARCH docs @tag:{open}");
                wire.say("DEL doc:job");
            }
            // `HSET` counts the field if it has made the hash anew.
            assert_eq!(claims.join().unwrap().iter().find(|it| *it != "0"), None);
        });
    }
}

#[test]
fn the_vectors_of_a_step_that_has_not_committed_stay_out_of_other_searches() {
    const NEAREST: &str =
        "FT.SEARCH v *=>[KNN,1,@v,$to] RETURN 1 $.name DIALECT 2 PARAMS 2 to \x01";
    let (_cluster, mut wire) = indexed(1);
    ok(
        &mut wire,
        "FT.CREATE v ON JSON SCHEMA $.v AS v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2",
    );
    ok(&mut wire, r#"JSON.SET a $ {"v":[5],"name":"first"}"#);
    let replies = transaction(
        &mut wire,
        &format!(r#"JSON.SET b $ {{"v":[1],"name":"second"}}; {NEAREST}; JSON.SET b $.v [9]"#),
    );
    assert_eq!(replies[1], "1 b $.name second");
    assert_eq!(flat(&wire.say(NEAREST)), "1 a $.name first");
}

#[test]
fn a_cursor_reads_its_documents_when_their_page_is_asked_for() {
    let (_cluster, mut wire) = indexed(3);
    let first = wire.say("FT.AGGREGATE docs * LOAD 1 @n SORTBY 2 @n DESC LIMIT 1 12 FILTER @n%2==0 WITHCURSOR COUNT 2");
    let next = format!("FT.CURSOR READ docs {}", first.items()[1].int());
    assert_eq!(flat(&first.items()[0]), "2 n 8 n 6");
    assert_eq!(
        flat(&wire.say(&format!("{next} COUNT 100"))),
        "4 n 4 n 28 n 26 n 24 0"
    );

    let first =
        wire.say("FT.AGGREGATE docs @tag:{t7|t8} LOAD 1 @n FILTER @n!=8 WITHCURSOR COUNT 1");
    assert_eq!(flat(&first.items()[0]), "1 n 7");
    let next = format!("FT.CURSOR READ docs {} COUNT 5", first.items()[1].int());
    wire.say("HSET doc:18 n changed");
    wire.say("HSET doc:27 tag other");
    ok(&mut wire, "FT.ALTER docs SCHEMA ADD more TAG");
    assert_eq!(flat(&wire.say(&next)), "3 n 17 n changed n 28 0");
}

#[test]
fn each_index_has_its_own_cursors_which_end_with_it() {
    let (_cluster, mut wire) = indexed(1);
    ok(&mut wire, "FT.CREATE other NOOFFSETS SCHEMA tag TAG");
    let open = |index| format!("FT.AGGREGATE {index} * WITHCURSOR COUNT 1");
    (0..128).for_each(|_| assert!(!wire.say(&open("docs")).is_error()));
    refused(&mut wire, &open("docs"), "SEARCH_LIMIT_OVER");
    assert!(!wire.say(&open("other")).is_error());
    ok(&mut wire, "FT.DROPINDEX docs");
    let info = wire.say("FT.INFO other");
    assert_eq!(info.field("cursor_stats").field("global_total").int(), 1);
    assert_eq!(flat(info.field("index_options")), "NOOFFSETS NOHL");
    // Some clients read by position. These are the places in Redis 8.8.
    assert_eq!(
        [46, 58, 60, 66].map(|at| info.items()[at].text()),
        [
            "hash_indexing_failures",
            "gc_stats",
            "cursor_stats",
            "field statistics"
        ]
    );
}

#[test]
fn writers_of_documents_wait_for_the_indexer() {
    let cluster = Cluster::of(1, WORDS);
    let (node, mut wire) = (&cluster.nodes[0], cluster.nodes[0].wire());
    ok(&mut wire, "FT.CREATE docs SCHEMA body TEXT");
    let body = String::from_iter((0..20).map(|n| format!("word{n} ")));
    let write = |n: usize| request(&["HSET", &format!("doc:{n}"), "body", &body]);
    wire.pipeline(&Vec::from_iter((0..8_000).map(write)));
    let backlog = node.figure("redynamo_search_backlog");
    assert!(backlog < 4_500, "{backlog}");
    assert_eq!(
        wire.say("FT.SEARCH docs word7 LIMIT 0 0").items()[0].int(),
        8_000
    );
    assert_eq!(wire.say("FT.INFO docs").field("backlog").int(), 0);
}

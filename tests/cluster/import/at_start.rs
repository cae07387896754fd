//! The first start of a node in a directory that contains Redis' RDB or AOF files.

use std::fs;
use std::path::Path;
use std::slice::from_ref;

use redynamo::base::crc64::crc64;
use support::frozen::unpack;

use super::data::{NOT_LOGGED, assert_equal, change, fill};
use super::files::aof;
use super::rig::{Redis, run};
use crate::process::{Cluster, Node, eventually, is_starting};
use crate::wire::Value;

const AOF: &str = "--appendonly yes";
const MANIFEST: &str = "appendonlydir/appendonly.aof.manifest";
const TWO_PARTS: &[u8] = b"file base seq 1 type b\nfile more seq 1 type i\n";

type Files<'a> = Vec<(&'a str, Vec<u8>)>;

/// Returns an RDB file in which key `k` has the value `rdb`.
fn rdb() -> Vec<u8> {
    let body = b"REDIS0009\xfe\x00\x00\x01k\x03rdb\xff";
    [&body[..], &crc64(body).to_le_bytes()].concat()
}

fn truncated(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.len() - 3);
    bytes
}

fn in_parts(base: Vec<u8>, more: Vec<u8>) -> Files<'static> {
    vec![
        (MANIFEST, TWO_PARTS.to_vec()),
        ("appendonlydir/base", base),
        ("appendonlydir/more", more),
    ]
}

fn node_with(parent: &Path, name: &str, flags: &str, files: &Files) -> Node {
    let words: Vec<&str> = flags
        .split_whitespace()
        .chain(["--partitions", "16"])
        .collect();
    let node = Node::new(parent, name, &words);
    for (name, bytes) in files {
        let path = node.dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    node
}

fn assert_untouched(node: &Node, files: &Files) {
    for (name, bytes) in files {
        assert!(fs::read(node.dir.join(name)).unwrap() == *bytes, "{name}");
    }
}

/// Returns the test cases: flags, files in the data directory, and the expected value of `k`.
fn choices() -> Vec<(&'static str, Files<'static>, Value)> {
    let dump = || vec![("dump.rdb", rdb())];
    let single = |bytes| vec![("appendonly.aof", bytes)];
    let both = [dump(), single(aof("SET k single"))].concat();
    let all = [both.clone(), in_parts(rdb(), aof("APPEND k +more"))].concat();
    let named = vec![
        ("log/a.manifest", TWO_PARTS.to_vec()),
        ("log/base", aof("SET k named")),
        ("log/more", Vec::new()),
    ];
    let unfinished = truncated(aof("APPEND k +whole; MULTI; DEL k; EXEC"));
    vec![
        ("", all.clone(), "rdb".into()),
        (AOF, all, "rdb+more".into()),
        (AOF, both, "single".into()),
        (AOF, dump(), Value::Nil),
        (AOF, single(Vec::new()), Value::Nil),
        (AOF, in_parts(rdb(), unfinished), "rdb+whole".into()),
        ("", single(aof("SET k single")), Value::Nil),
        (
            "--dbfilename x",
            vec![("x", [rdb(), b"rest".to_vec()].concat())],
            "rdb".into(),
        ),
        (
            "--appendonly yes --appenddirname log --appendfilename a",
            named,
            "named".into(),
        ),
    ]
}

#[test]
fn settings_select_which_redis_file_is_loaded_and_no_file_is_modified() {
    let dir = tempfile::tempdir().unwrap();
    let mut started = Vec::new();
    for (nth, (flags, files, value)) in choices().into_iter().enumerate() {
        let mut node = node_with(dir.path(), &format!("case-{nth}"), flags, &files);
        node.start();
        started.push((node, files, value));
    }
    for (mut node, files, value) in started {
        node.wait_until_it_answers();
        assert_eq!(node.wire().say("GET k"), value, "{}", node.name);
        assert_untouched(&node, &files);
        assert!(!node.dir.join("redynamo-load").exists());
        assert!(node.log().contains("Loaded ") || node.log().contains("is not loaded"));
    }
}

#[test]
#[ignore = "needs redis-server"]
fn redis_loads_the_same_file_as_redynamo_for_the_same_settings() {
    for (flags, files, value) in choices() {
        let dir = tempfile::tempdir().unwrap();
        let place = node_with(dir.path(), "redis", "", &files);
        let words = flags
            .split_whitespace()
            .chain(["--dir", place.dir.to_str().unwrap()]);
        let redis = Redis::start(&words.collect::<Vec<_>>());
        eventually("Redis has loaded", || {
            !is_starting(&redis.wire().say("PING"))
        });
        assert_eq!(redis.run("GET k"), value, "{flags}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn all_types_are_loaded_from_the_files_of_a_real_server() {
    for (appendonly, ignored) in [("no", &[][..]), ("yes", NOT_LOGGED)] {
        let words = ["--appendonly", appendonly];
        let source = Redis::start(&words);
        fill(from_ref(&source), 100);
        source.run("BGREWRITEAOF");
        eventually("the AOF is rewritten", || {
            source.info("aof_rewrite_in_progress") == "0"
        });
        change(from_ref(&source), 100, 300);
        source.save();
        let target = Cluster::placed(1, &words, |node| node.dir = source.dir.path().to_owned());
        assert_equal(from_ref(&source), &target.nodes[0], ignored);
    }
}

/// Kills a node while it loads an AOF of `count` increments and pushes. Returns `None` if loading finished first.
fn killed_while_loading(parent: &Path, count: usize) -> Option<Node> {
    let files = vec![(
        "appendonly.aof",
        aof("INCR count; RPUSH list x").repeat(count),
    )];
    // These restrictions on clients must not affect loading the AOF.
    let flags = "--appendonly yes --requirepass hush --rename-command INCR other --maxclients 2";
    let mut node = node_with(parent, &format!("node-{count}"), flags, &files);
    let wal = node.dir.join("journal");
    node.start();
    eventually("the first writes are stored", || {
        let segments = fs::read_dir(&wal).into_iter().flatten().flatten();
        segments
            .filter_map(|segment| fs::read(segment.path()).ok())
            .any(|bytes| memchr::memmem::find(&bytes, b"count").is_some())
    });
    node.kill();
    node.dir.join("FORMAT.loading").exists().then_some(node)
}

#[test]
fn an_interrupted_load_starts_over_and_a_finished_one_is_not_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, total) = [4_000, 20_000, 100_000, 500_000]
        .into_iter()
        .find_map(|count| Some((killed_while_loading(dir.path(), count)?, count)))
        .unwrap();
    for left in [2, 1] {
        node.serve();
        let mut wire = node.wire();
        run(&mut wire, "AUTH hush");
        eventually("it is loaded", || {
            let count = wire.say("GET count");
            assert!(
                is_starting(&count) || count.text() == total.to_string(),
                "{count:?}"
            );
            !count.is_error()
        });
        assert_eq!(wire.say("DBSIZE").int(), left);
        assert_eq!(wire.say("LLEN list").int(), (left - 1) * total as i64);
        run(&mut wire, "DEL list");
        node.kill();
    }
}

#[test]
fn a_corrupt_redis_file_stops_startup_and_leaves_no_partial_data() {
    let dir = tempfile::tempdir().unwrap();
    let mut flipped = rdb();
    flipped[16] ^= 1;
    let dump = |bytes| vec![("dump.rdb", bytes)];
    let log = aof("SET k 1; SET k 2");
    let strict = "--appendonly yes --aof-load-truncated no";
    for (flags, files, cause, cure) in [
        ("", dump(flipped), "wrong checksum", "good copy"),
        ("", dump(truncated(rdb())), "truncated", "good copy"),
        ("", dump(Vec::new()), "the file is empty", "move it away"),
        (
            AOF,
            vec![(MANIFEST, Vec::new())],
            "names no file",
            "good copy",
        ),
        (
            AOF,
            vec![(MANIFEST, TWO_PARTS.to_vec())],
            "is missing",
            "good copy",
        ),
        (AOF, in_parts(rdb(), b"?\r\n".to_vec()), "damaged", "--fix"),
        (
            AOF,
            in_parts(truncated(log.clone()), Vec::new()),
            "truncated",
            "--fix",
        ),
        (
            strict,
            in_parts(rdb(), truncated(log)),
            "truncated",
            "--fix",
        ),
        (
            AOF,
            in_parts(rdb(), aof("SELECT 20; SET far 1")),
            "'databases'",
            "--partial",
        ),
    ] {
        let mut node = node_with(dir.path(), "node", flags, &files);
        assert_eq!(node.start().wait_for_the_end().code(), Some(1), "{cause}");
        let log = node.log();
        let last = log.lines().last().unwrap();
        assert!(
            [files[0].0, cause, cure]
                .iter()
                .all(|part| last.contains(part)),
            "{last}"
        );
        assert_untouched(&node, &files);
    }
    // The last failed load wrote `k`, which must not survive.
    let mut node = node_with(dir.path(), "node", AOF, &Vec::new());
    fs::remove_file(node.dir.join(MANIFEST)).unwrap();
    assert_eq!(node.serve().wire().say("DBSIZE").int(), 0);
}

#[test]
fn only_a_node_that_founds_a_cluster_loads_redis_files() {
    let plant = |node: &mut Node| {
        fs::create_dir_all(&node.dir).unwrap();
        fs::write(
            node.dir.join("appendonly.aof"),
            aof(&format!("RPUSH from {}", node.name)),
        )
        .unwrap();
    };
    let mut cluster = Cluster::placed(3, &["--appendonly", "yes", "--partitions", "16"], plant);
    let joined = &cluster.nodes[2];
    assert!(joined.log().contains("is not loaded: this node has joined"));
    assert_eq!(joined.wire().say("LPOP from 9").items(), ["node-1".into()]);

    let founder = &mut cluster.nodes[0];
    founder.kill();
    fs::remove_dir_all(&founder.dir).unwrap();
    plant(founder);
    founder.start().wait_until_it_says("Joined cluster");
    founder.wait_until_it_answers();
    cluster.wait_until_whole();
    assert_eq!(cluster.nodes[0].wire().say("EXISTS from").int(), 0);
}

#[test]
fn loading_an_aof_ignores_client_limits_but_honours_other_settings() {
    let dir = tempfile::tempdir().unwrap();
    let log = aof(&format!(
        "SELECT 20; HSET h a 1; SET k {}",
        "x".repeat(2 << 20)
    ));
    let flags = "--appendonly yes --proto-max-bulk-len 1mb --client-query-buffer-limit 1mb --databases 21 \
                 --hash-max-listpack-entries 0";
    let mut node = node_with(dir.path(), "node", flags, &vec![("appendonly.aof", log)]);
    let mut wire = node.serve().wire();
    assert_eq!(run(&mut wire, "SELECT 20; STRLEN k").int(), 2 << 20);
    assert_eq!(wire.say("OBJECT ENCODING h"), "hashtable".into());
}

#[test]
fn an_rdb_file_in_a_data_directory_of_an_earlier_release_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    unpack("data-2-d12b6ca.tar.gz", dir.path());
    let mut node = node_with(dir.path(), "frozen", "", &vec![("dump.rdb", rdb())]);
    assert_eq!(
        node.serve().wire().say("MGET k text").items(),
        [Value::Nil, "hello".into()]
    );
}

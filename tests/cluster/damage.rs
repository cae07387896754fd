//! Bit flips in the files of running and stopped nodes. Clients never get wrong data, and the last copy of any data is never
//! discarded.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use redynamo::storage::{Change, DiskOptions, DiskStore, Durability, Space, Store};

use super::place::{coordinator, owners};
use super::process::{Cluster, Node, eventually, holdings, program, signal};
use super::wire::{Value, Wire, request};

const WORDS: &[&str] = &["--partitions", "8", "--peer-timeout-ms", "5000"];
const KEYS: usize = 40;
/// Lengths of values that are stored inline, in pages and in a blob file.
const SMALL: usize = 2_000;
const PAGED: usize = 100_000;
const BLOB: usize = 4_300_000;

/// Bytes that do not compress, so that they can be found in a table.
fn value(key: &str, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new()
        .update(key.as_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

fn set(node: &Node, key: &str, len: usize) {
    let reply = node
        .wire()
        .call(&[&b"SET"[..], key.as_bytes(), &value(key, len)]);
    assert_eq!(reply, Value::from("OK"));
}

fn check(node: &Node, key: &str, len: usize) {
    let reply = node.wire().call(&["GET", key]);
    assert!(!reply.is_error(), "{key} through {}: {reply:?}", node.name);
    assert!(
        reply == Value::Text(value(key, len)),
        "{key} through {}",
        node.name
    );
}

/// A cluster in which all nodes have all of these keys.
fn cluster_with(keys: &[String], len: usize) -> Cluster {
    let cluster = Cluster::of(3, WORDS);
    keys.iter().for_each(|key| set(&cluster.nodes[0], key, len));
    await_copies(&cluster, keys);
    cluster
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("key:{n}")).collect()
}

fn await_copies(cluster: &Cluster, keys: &[String]) {
    let mut wire = cluster.nodes[0].wire();
    for key in keys {
        eventually("all owners have the key", || {
            let held = holdings(&wire.call(&["DYNAMO.WHERE", key]));
            held.iter()
                .all(|dots| dots.as_ref().is_some_and(|dots| !dots.is_empty()))
        });
    }
}

fn coordinator_of(cluster: &Cluster, key: &str) -> usize {
    let name = coordinator(&cluster.nodes[0].wire().call(&["DYNAMO.WHERE", key])).unwrap();
    cluster
        .nodes
        .iter()
        .position(|node| node.name == name)
        .unwrap()
}

/// Returns whether `INFO` contains all of `lines`.
fn says(node: &Node, lines: &[&str]) -> bool {
    let info = Wire::open(node.port).and_then(|mut wire| wire.try_call(&["INFO", "everything"]));
    info.is_ok_and(|info| {
        lines
            .iter()
            .all(|line| info.text().lines().any(|it| it == *line))
    })
}

fn await_health(node: &Node) {
    let healthy = [
        "scrubbing:0",
        "damaged:0",
        "refilling:0",
        "amnesiac:0",
        "ready:1",
    ];
    eventually("it has healed", || says(node, &healthy));
}

/// Checks that a repair outlasts a restart: the node finds no damage at its start.
fn restart_healthy(node: &mut Node) {
    assert!(node.terminate().success());
    await_health(node.serve());
    assert_eq!(node.figure("redynamo_damage_found_total"), 0);
}

/// Runs a scrub to completion, which also flushes all rows to sorted tables.
pub fn scrub(node: &Node) {
    assert_eq!(node.wire().say("DYNAMO.SCRUB NOW"), Value::from("OK"));
    eventually("the scrub has ended", || says(node, &["scrubbing:0"]));
}

pub fn tool(node: &Node, words: &[&str]) -> (bool, String) {
    let port = node.port.to_string();
    let output = program()
        .args(words)
        .args(["--port", &port])
        .output()
        .unwrap();
    let said = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&said).into_owned(),
    )
}

pub fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flat_map(|entry| files(&entry.unwrap().path()))
            .collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// Returns the path and size of the largest data file whose relative path starts with `prefix`.
fn largest(node: &Node, prefix: &str) -> (PathBuf, u64) {
    let mut all = files(&node.dir);
    all.retain(|path| {
        path.strip_prefix(&node.dir)
            .unwrap()
            .to_str()
            .unwrap()
            .starts_with(prefix)
    });
    let sized = all
        .into_iter()
        .map(|path| (fs::metadata(&path).unwrap().len(), path));
    let (len, path) = sized.max().unwrap();
    (path, len)
}

pub fn flip(path: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x40], at).unwrap();
}

/// Flips a bit of a key's value in a file under `folder`, and returns that file's path.
fn spoil(node: &Node, folder: &str, key: &str, len: usize) -> PathBuf {
    let needle = &value(key, len)[len / 2..][..16];
    let found = files(&node.dir.join(folder)).into_iter().find_map(|path| {
        let at = memchr::memmem::find(&fs::read(&path).ok()?, needle)?;
        Some((path, at))
    });
    let (path, at) = found.unwrap();
    flip(&path, at as u64);
    path
}

/// Stops a node once its `NODE` file is up to date, which is detected by waiting for a new ACL user to appear in the file.
fn stop(node: &mut Node) {
    let user = format!("user-of-{}", node.pid());
    assert_eq!(
        node.wire().call(&["ACL", "SETUSER", &user]),
        Value::from("OK")
    );
    eventually("the user is in NODE", || {
        let copy = fs::read(node.dir.join("NODE")).unwrap_or_default();
        memchr::memmem::find(&copy, user.as_bytes()).is_some()
    });
    assert!(node.terminate().success());
}

fn replaced(node: &Node) -> u64 {
    node.figure("redynamo_stores_replaced_total")
}

#[test]
fn a_command_that_reads_a_damaged_blob_succeeds_and_the_blob_is_repaired() {
    let cluster = cluster_with(&keys(1), BLOB);
    let (key, at) = ("key:0", coordinator_of(&cluster, "key:0"));
    let (node, other) = (&cluster.nodes[at], &cluster.nodes[(at + 1) % 3]);
    let middle = (BLOB / 2).to_string();
    let byte = vec![value(key, BLOB)[BLOB / 2]];
    let commands: [&dyn Fn(&Path); 7] = [
        &|_| check(node, key, BLOB),
        &|_| check(other, key, BLOB),
        &|blob| {
            fs::remove_file(blob).unwrap();
            check(node, key, BLOB);
        },
        &|_| {
            let reply = other.wire().call(&["GETRANGE", key, &middle, &middle]);
            assert_eq!(reply, Value::Text(byte.clone()));
        },
        &|_| {
            let lines = [
                &["MULTI"][..],
                &["INCR", "{key:0}n"],
                &["GET", key],
                &["EXEC"],
            ];
            let done = node.wire().pipeline(&lines.map(request)).pop().unwrap();
            assert!(done.items() == [Value::Int(1), Value::Text(value(key, BLOB))]);
        },
        &|_| {
            let script = "return {redis.call('INCR', '{key:0}n'), #redis.call('GET', KEYS[1])}";
            let reply = other.wire().call(&["EVAL", script, "1", key]);
            assert_eq!(reply.items(), [Value::Int(2), Value::Int(BLOB as i64)]);
        },
        &|_| {
            let words = [&b"SETRANGE"[..], key.as_bytes(), middle.as_bytes(), &byte];
            assert_eq!(node.wire().call(&words), Value::Int(BLOB as i64));
        },
    ];
    for (found, command) in (1..).zip(commands) {
        let blob = spoil(node, "blobs", key, BLOB);
        command(&blob);
        assert_eq!(node.figure("redynamo_damage_found_total"), found);
        assert!(node.log().contains(blob.to_str().unwrap()));
        await_health(node);
        eventually("the damaged blob is deleted", || !blob.exists());
    }
    check(node, key, BLOB);
    assert_eq!(node.figure("redynamo_damage_found_total"), 7);
    assert_eq!(replaced(node), 0);
}

#[test]
fn a_damaged_blob_of_a_write_that_no_peer_has_fetched_does_not_stop_the_cluster() {
    // The coordinator must not miss its paused peers before it has stored the write.
    let mut cluster = Cluster::of(3, &[WORDS, &["--failure-timeout-ms", "10000"]].concat());
    let key = "key:0";
    set(&cluster.nodes[0], key, SMALL);
    let at = coordinator_of(&cluster, key);
    cluster.nodes.swap(0, at);
    let (node, others) = cluster.nodes.split_first().unwrap();
    let (mut writer, large) = (node.wire(), value(key, BLOB));
    let set = request(&[&b"SET"[..], key.as_bytes(), &large]);
    others.iter().for_each(|it| signal(it.pid(), "STOP"));
    writer.send(&set).unwrap();
    eventually("the blob is written", || {
        let is_whole = |path| fs::metadata(path).is_ok_and(|it| it.len() >= BLOB as u64);
        files(&node.dir.join("blobs")).into_iter().any(is_whole)
    });
    spoil(node, "blobs", key, BLOB);
    others.iter().for_each(|it| signal(it.pid(), "CONT"));
    node.wait_until_it_says("Stored data is damaged");
    let is_confirmed = !writer.read().unwrap().is_error();
    eventually("the key is served", || {
        !others[0].wire().call(&["STRLEN", key]).is_error()
    });
    await_health(node);
    for each in &cluster.nodes {
        check(each, key, if is_confirmed { BLOB } else { SMALL });
    }
    assert_eq!(replaced(node), 0);
}

#[test]
fn a_scrub_repairs_blobs_from_intact_replicas_and_reports_unrepairable_ones() {
    let mut cluster = cluster_with(&keys(2), BLOB);
    let first = &cluster.nodes[0];
    for (at, key) in [(0, "key:0"), (1, "key:0"), (2, "key:1")] {
        spoil(&cluster.nodes[at], "blobs", key, BLOB);
    }
    let (is_intact, said) = tool(first, &["scrub"]);
    assert!(is_intact, "{said}");
    for node in &cluster.nodes {
        assert_eq!(node.figure("redynamo_values_repaired_total"), 1);
        eventually("the damaged blob is deleted", || {
            files(&node.dir.join("blobs")).len() == 2
        });
    }
    let blobs: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| spoil(node, "blobs", "key:0", BLOB))
        .collect();
    for subcommand in ["scrub", "doctor", "status"] {
        let (is_well, said) = tool(first, &[subcommand]);
        assert!(!is_well && said.contains("RedynamoDataDamaged"), "{said}");
        assert!(
            blobs
                .iter()
                .all(|blob| said.contains(blob.to_str().unwrap())),
            "{said}"
        );
    }
    assert_eq!(first.figure("redynamo_damaged"), 1);
    assert!(
        first
            .wire()
            .try_call(&["GET", "key:0"])
            .ok()
            .is_none_or(|it| it.is_error())
    );
    check(first, "key:1", BLOB);
    assert_eq!(first.wire().say("DEL key:0"), Value::Int(1));
    eventually("no damage is left", || tool(first, &["scrub"]).0);
    restart_healthy(&mut cluster.nodes[0]);
}

#[test]
fn a_damaged_blob_that_the_owners_have_overwritten_is_replaced_on_a_node_that_gets_no_writes() {
    let (mut cluster, key) = (Cluster::of(4, WORDS), "key:0");
    let owners = owners(&cluster.nodes[0].wire().call(&["DYNAMO.WHERE", key]));
    cluster.nodes.sort_by_key(|it| owners.contains(&it.name));
    cluster.nodes[3].kill();
    let [stand_in, owner, ..] = &mut cluster.nodes[..] else {
        panic!("four nodes")
    };
    let mut wire = owner.wire();
    wire.say("DYNAMO.QUORUM W 3");
    // While it has a hint for the partition, the stand-in keeps its copy.
    for (key, len) in [("{key:0}hinted", SMALL), (key, BLOB)] {
        eventually("the stand-in has the value", || {
            wire.call(&[&b"SET"[..], key.as_bytes(), &value(key, len)]) == Value::from("OK")
        });
    }
    assert!(stand_in.terminate().success());
    let blob = spoil(stand_in, "blobs", key, BLOB);
    eventually("no hint is sent", || says(owner, &["nodes_live:2"]));
    set(owner, key, SMALL);
    stand_in.serve();
    scrub(stand_in);
    assert_eq!(stand_in.figure("redynamo_damage_found_total"), 1);
    eventually("it has healed", || says(stand_in, &["damaged:0"]));
    eventually("the damaged blob is deleted", || !blob.exists());
    check(stand_in, key, SMALL);
}

#[test]
fn a_missing_page_of_a_large_value_is_repaired_instead_of_read_as_zeros() {
    let mut cluster = cluster_with(&keys(1), PAGED);
    let at = coordinator_of(&cluster, "key:0");
    let node = &mut cluster.nodes[at];
    node.terminate();
    let store = DiskStore::open(&node.dir, DiskOptions::default()).unwrap();
    let (page, _) = store.range(Space::Pages, b"", b"", 2).unwrap().remove(1);
    store
        .write(vec![Change::remove(Space::Pages, page)], Durability::Synced)
        .unwrap();
    drop(store);
    node.serve();
    cluster.fail_over_to(at);
    let node = &cluster.nodes[at];
    check(node, "key:0", PAGED);
    await_health(node);
    assert_eq!(node.figure("redynamo_values_repaired_total"), 1);
}

/// The damaged node founded the cluster, so it has no `join` setting to find its peers.
#[test]
fn a_restarted_node_recovers_from_a_flipped_bit_in_each_kind_of_file() {
    let keys = keys(KEYS);
    let mut cluster = cluster_with(&keys, SMALL);
    let middle: fn(u64) -> u64 = |len| len / 2;
    for (kind, place) in [
        ("rows/keyspaces/1/tables/", middle),
        ("rows/keyspaces/2/tables/", |len| len - 50),
        ("rows/keyspaces/4/tables/", |_| 50),
        ("rows/keyspaces/1/v", |_| 40),
        ("rows/keyspaces/0/current", middle),
        ("rows/version", middle),
        ("journal/segment-", |_| 100),
        ("MARK", middle),
        ("FORMAT", middle),
    ] {
        let node = &mut cluster.nodes[0];
        scrub(node);
        stop(node);
        // An outdated version file may still be there, and is never read.
        let prefix = kind.strip_suffix("/v").map_or(kind.to_owned(), |tree| {
            let current = fs::read(node.dir.join(tree).join("current")).unwrap();
            format!(
                "{kind}{}",
                u64::from_le_bytes(*current.first_chunk().unwrap())
            )
        });
        let (path, len) = largest(node, &prefix);
        flip(&path, place(len));
        let before = node.log().len();
        await_health(node.serve());
        assert_eq!(replaced(node), 1, "{kind}");
        let log = node.log().split_off(before);
        let name = path.strip_prefix(&node.dir).unwrap().to_str().unwrap();
        assert!(
            log.contains(name.trim_start_matches("journal/")),
            "{kind}: {log}"
        );
        assert!(
            !log.contains("Error") && !log.contains("Founded"),
            "{kind}: {log}"
        );
        assert!(!node.dir.join("damaged").exists());
        await_copies(&cluster, &keys);
        keys.iter()
            .for_each(|key| check(&cluster.nodes[0], key, SMALL));
    }
    let copy = cluster.nodes[0].dir.join("NODE");
    flip(&copy, 50);
    eventually("NODE is written again", || {
        redynamo::storage::aside::read_node_rows(&cluster.nodes[0].dir).is_some()
    });
}

#[test]
fn a_corrupt_last_wal_record_is_treated_as_data_loss_not_as_a_torn_write() {
    let mut cluster = cluster_with(&keys(1), SMALL);
    cluster.nodes.iter_mut().for_each(Node::kill);
    let node = &mut cluster.nodes[0];
    let (segment, len) = largest(node, "journal/segment-");
    flip(&segment, len - 1);
    assert!(says(node.serve(), &["amnesiac:1"]));
}

#[test]
fn a_node_postpones_rebuilding_its_damaged_store_while_another_owner_is_down() {
    let keys = keys(8);
    let mut cluster = cluster_with(&keys, PAGED);
    let at = coordinator_of(&cluster, "key:0");
    scrub(&cluster.nodes[at]);
    // Restart the node to empty its block cache.
    stop(&mut cluster.nodes[at]);
    await_health(cluster.nodes[at].serve());
    cluster.fail_over_to(at);
    cluster.nodes[(at + 1) % 3].terminate();
    let node = &cluster.nodes[at];
    eventually("it misses the other", || says(node, &["nodes_live:2"]));
    let table = spoil(node, "rows", "key:0", PAGED);
    keys.iter().for_each(|key| check(node, key, PAGED));
    node.wait_until_it_says("The damaged store is kept: this node is waiting for");
    assert!(tool(node, &["doctor"]).1.contains(table.to_str().unwrap()));
    set(node, "meanwhile", SMALL);
    let mut wire = node.wire();
    cluster.nodes[(at + 1) % 3].serve();
    let node = &cluster.nodes[at];
    await_health(node);
    assert_eq!((replaced(node), wire.say("PING")), (1, Value::from("PONG")));
    cluster.wait_until_whole();
    check(node, "meanwhile", SMALL);
    keys.iter().for_each(|key| check(node, key, PAGED));
}

#[test]
fn a_scan_that_reads_a_damaged_table_is_served_by_another_owner() {
    // Invariant checks would find the damaged table before the scan does.
    let cluster = Cluster::of(3, &[WORDS, &["--check-invariants", "no"]].concat());
    let node = &cluster.nodes[coordinator_of(&cluster, "key:0")];
    keys(KEYS).iter().for_each(|key| set(node, key, SMALL));
    await_copies(&cluster, &keys(KEYS));
    scrub(node);
    spoil(node, "rows", "key:0", SMALL);
    assert_eq!(node.wire().say("KEYS *").items().len(), KEYS);
    assert!(node.log().contains("Stored data is damaged: a table"));
    eventually("the table is located and counted", || {
        node.figure("redynamo_damage_found_total") > 0
    });
}

#[test]
fn scheduled_scrubs_heal_tables_that_are_damaged_on_all_nodes_at_once() {
    let keys = keys(KEYS);
    let mut cluster = cluster_with(&keys, SMALL);
    cluster.nodes.iter().for_each(scrub);
    for (node, twelfths) in cluster.nodes.iter().zip([1, 6, 11]) {
        let (table, len) = largest(node, "rows/keyspaces/1/tables/");
        flip(&table, len * twelfths / 12);
    }
    for node in &cluster.nodes {
        assert_eq!(
            node.wire().say("CONFIG SET scrub-interval 1"),
            Value::from("OK")
        );
    }
    for node in &cluster.nodes {
        eventually("its store is replaced", || replaced(node) == 1);
        node.wire().say("CONFIG SET scrub-interval 0");
    }
    cluster.nodes.iter().for_each(await_health);
    restart_healthy(&mut cluster.nodes[0]);
    cluster.wait_until_whole();
    keys.iter()
        .for_each(|key| check(&cluster.nodes[0], key, SMALL));
}

#[test]
fn if_all_replicas_start_damaged_their_files_are_kept_and_reads_fail() {
    let mut cluster = cluster_with(&keys(1), SMALL);
    cluster.nodes.iter_mut().for_each(stop);
    for node in &mut cluster.nodes {
        spoil(node, "journal", "key:0", SMALL);
        node.serve();
    }
    for node in &cluster.nodes {
        eventually("they have met", || says(node, &["nodes_live:3"]));
        scrub(node);
    }
    for node in &cluster.nodes {
        assert!(node.wire().say("GET key:0").is_error());
        assert!(says(node, &["amnesiac:1", "refilling:1"]));
        assert!(node.dir.join("damaged/store-1/journal").is_dir());
    }
    for node in &cluster.nodes {
        fs::remove_dir_all(node.dir.join("damaged")).unwrap();
    }
    cluster.nodes.iter().for_each(await_health);
    restart_healthy(&mut cluster.nodes[0]);
}

/// As 0.3.0 does with a store of 0.4.0 that it cannot read. The steps are those of `docs/damage.md`.
#[test]
fn intact_stores_that_were_all_set_aside_can_be_put_back() {
    let keys = keys(KEYS);
    let mut cluster = cluster_with(&keys, SMALL);
    for node in &mut cluster.nodes {
        stop(node);
        redynamo::storage::aside::request_replacement(&node.dir, "a mistake").unwrap();
    }
    for node in &mut cluster.nodes {
        node.start().wait_until_it_answers();
    }
    for node in &mut cluster.nodes {
        node.terminate();
        let steps =
            "rm -rf FORMAT MARK rows journal blobs && mv damaged/store-1/* . && rm -r WHY damaged";
        let manual =
            fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/damage.md")).unwrap();
        assert!(manual.contains(steps));
        let mut shell = std::process::Command::new("sh");
        assert!(
            shell
                .args(["-c", steps])
                .current_dir(&node.dir)
                .status()
                .unwrap()
                .success()
        );
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_until_whole();
    for node in &cluster.nodes {
        keys.iter().for_each(|key| check(node, key, SMALL));
    }
}

#[test]
fn a_damaged_store_is_not_discarded_if_it_holds_the_only_replica_of_a_database() {
    let mut cluster = cluster_with(&keys(1), SMALL);
    let node = &mut cluster.nodes[0];
    let (is_done, said) = tool(node, &["replicas", "1", "db", "3", "--yes"]);
    assert!(is_done, "{said}");
    scrub(node);
    let table = spoil(node, "rows", "key:0", SMALL);
    scrub(node);
    node.wait_until_it_says("kept: this node is the only owner");
    stop(node);
    assert_eq!(node.start().wait_for_the_end().code(), Some(1));
    let log = node.log();
    let last = log.lines().last().unwrap();
    assert!(
        last.contains(table.to_str().unwrap()) && last.contains("backup"),
        "{last}"
    );
    assert!(table.exists() && !node.dir.join("damaged").exists());
}

#[test]
fn a_single_node_with_a_damaged_table_keeps_serving_without_partial_results() {
    const MEMBERS: usize = 6_000;
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "single", WORDS);
    node.serve();
    let adds: Vec<_> = (1..=MEMBERS)
        .map(|n| {
            let id = n.to_string();
            request(&[&b"XADD"[..], b"log", id.as_bytes(), b"f", &value(&id, 100)])
        })
        .collect();
    assert!(!node.wire().pipeline(&adds).iter().any(Value::is_error));
    // A scrub repairs a damaged write-ahead log from memory.
    spoil(&node, "journal", "1", 100);
    assert_eq!(node.wire().say("DYNAMO.SCRUB NOW"), Value::from("OK"));
    await_health(&node);
    spoil(&node, "rows", &(MEMBERS - 100).to_string(), 100);
    let reply = node.wire().try_call(&["XRANGE", "log", "-", "+"]);
    assert!(reply.ok().is_none_or(|it| it.is_error()));
    // Write enough tables to trigger a compaction, which reads the damaged table.
    for _ in 0..10 {
        keys(KEYS).iter().for_each(|key| set(&node, key, 10));
        scrub(&node);
    }
    check(&node, "key:0", 10);
    assert!(says(
        &node,
        &[
            "damaged:1",
            "ready:1",
            "store_recoveries:0",
            "writes_refused:"
        ]
    ));
}

mod long {
    use super::*;
    use crate::procedures::{restart_in_turn, restore_of};

    #[test]
    #[ignore = "long: six restarts"]
    fn a_backup_brings_back_the_keys_of_which_all_stores_were_damaged() {
        let mut cluster = cluster_with(&keys(1), SMALL);
        eventually("a backup is made", || {
            tool(&cluster.nodes[0], &["backup", "nightly"]).0
        });
        // A backup may have moved the first key out of the journal.
        set(&cluster.nodes[0], "key:1", SMALL);
        await_copies(&cluster, &keys(2));
        cluster.nodes.iter_mut().for_each(stop);
        for node in &mut cluster.nodes {
            spoil(node, "journal", "key:1", SMALL);
            node.serve();
        }
        for node in &cluster.nodes {
            eventually("they have met", || says(node, &["nodes_live:3"]));
            fs::remove_dir_all(node.dir.join("damaged")).unwrap();
        }
        cluster.nodes.iter().for_each(await_health);
        cluster.wait_until_whole();
        assert_eq!(cluster.nodes[0].wire().say("GET key:0"), Value::Nil);

        let line = restore_of("runbooks/RedynamoDataDamaged.md");
        let (is_done, said) = tool(&cluster.nodes[0], &Vec::from_iter(line.split(' ')));
        assert!(is_done, "{said}");
        restart_in_turn(&mut cluster);
        cluster
            .nodes
            .iter()
            .for_each(|node| check(node, "key:0", SMALL));
    }
}

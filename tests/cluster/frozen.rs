//! Compatibility with the data directories, backups, configuration files and peer frames of earlier releases.
//!
//! The data and backups in `tests/frozen` never change. Each release adds new ones, and replaces the frames. To generate them into a
//! directory, install libfaketime, check out the release, add its new kinds of data to [`freeze`], and run:
//!
//! ```sh
//! REDYNAMO=path/to/redynamo REDYNAMO_FREEZE=directory cargo test --release --test cluster frozen::data_of_0_4_0
//! ```

mod frames;
mod freeze;

use std::path::Path;

use bytes::Bytes;
use redynamo::base::codec::DecodeError;
use redynamo::cluster::FEATURES;
use redynamo::peer::{Request, Response};
use support::frozen::{WRITTEN, check, fixture, shown, unpack};

use super::bucket::{fails, succeeds};
use super::cursors::{OF_COLLECTIONS, Scan, fill_collections, is_short, long_names};
use super::process::{Node, eventually};
use super::upgrade::FEATURES_OF_0_4_0;
use super::wire::Value;

/// The fixtures since 0.3.0 also contain the results of these commands, [`SETTING`], and three collections of [`SCANNED`] elements.
const WRITTEN_SINCE_0_3_0: &str = r#"
JSON.SET document $ {"price":199.75,"tags":["a"]}
JSON.ARRAPPEND document $.tags "b"
BF.ADD filter a
XGROUP CREATE once group 0 MKSTREAM
XCFGSET once IDMP-DURATION 86400 IDMP-MAXSIZE 7
XADD once IDMP producer 1 * field value
MSET from 10 to 0
MULTI
DECRBY from 3
INCRBY to 3
EXEC
EVAL redis.call('DECR',KEYS[1]);redis.call('INCR',KEYS[2]) 2 from to
SELECT 3
SET moved three
MOVE moved 0
SELECT 0"#;

const SEEN_SINCE_0_3_0: [(&str, &str); 5] = [
    ("JSON.GET document", r#"{"price":199.75,"tags":["a","b"]}"#),
    ("BF.MEXISTS filter a b", "[1 0]"),
    ("XLEN once", "1"),
    ("MGET from to", "[6 4]"),
    ("GET moved", "three"),
];

/// The fixtures since 0.4.0 also contain the results of these commands, a [`long_member`], and a stream of [`CLAIMED`] entries.
const WRITTEN_SINCE_0_4_0: &str = r#"
FT.CREATE books PREFIX 1 book: SCHEMA title TEXT genre TAG year NUMERIC SORTABLE place GEO shape VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2
HSET book:1 title running genre novel year 1907 place 13.36,38.11 shape ab
HSET book:2 title water genre poem year 1922 place 2.35,48.85 shape yz
FT.ALIASADD shelf books
JSON.SET item:1 $ {"tags":["a","b"]}
FT.CREATE items ON JSON PREFIX 1 item: SCHEMA $.tags[*] AS tag TAG"#;

const SEEN_SINCE_0_4_0: [(&str, &str); 7] = [
    ("FT.SEARCH books run NOCONTENT", "[1 book:1]"),
    ("FT.SEARCH shelf @genre:{poem} NOCONTENT", "[1 book:2]"),
    (
        "FT.SEARCH books * FILTER year 1900 1910 NOCONTENT",
        "[1 book:1]",
    ),
    (
        "FT.SEARCH books * GEOFILTER place 2 49 100 km NOCONTENT",
        "[1 book:2]",
    ),
    (
        "FT.SEARCH books * SORTBY year DESC NOCONTENT",
        "[2 book:2 book:1]",
    ),
    ("FT.SEARCH items @tag:{b} NOCONTENT", "[1 item:1]"),
    (
        "XPENDING queue group",
        "[40 1-1 40-1 [[first 39] [second 1]]]",
    ),
];

/// So many pending entries that `XREADGROUP CLAIM` notes their order in the group's row.
const CLAIMED: usize = 40;

/// A member of a sorted set that does not fit into the key of a row.
fn long_member() -> String {
    large(100 << 10)
}

const SETTING: &str = "CONFIG SET stream-node-max-entries 77";
const SCANNED: usize = 30;

/// The fixtures since 0.2.0 also contain this function library, the users below and [`LARGE`].
const LIBRARY: &str =
    "#!lua name=frozen\nredis.register_function('answer', function() return 42 end)";
const USERS: [&str; 3] = [
    "ACL SETUSER reader on >secret ~text +get",
    "ACL SETUSER former on >secret +@all",
    "ACL DELUSER former",
];

/// A value that compresses well, though no two of its blocks are equal.
fn large(len: usize) -> String {
    let block = |number| format!("{number:.<4096}");
    (0..len / 4096).map(block).collect()
}

/// The write command, read command and length of a paged string, a blob string and a paged hash field.
const LARGE: [(&str, &str, usize); 3] = [
    ("SET paged", "GET paged", 1 << 20),
    ("SET blob", "GET blob", 5 << 20),
    ("HSET wide field", "HGET wide field", 100 << 10),
];

/// The offset and text of a partial overwrite of both large strings. It is stored separately from them, in sector rows.
const PATCH: (usize, &str) = (70_000, "patched");

/// The fixture is a 0.2.0 backup of `data-2-d12b6ca.tar.gz`. Without its manifest it has the backup format of 0.1.0.
#[test]
fn backups_of_earlier_releases_are_restored() {
    for has_manifest in [true, false] {
        let place = tempfile::tempdir().unwrap();
        unpack("backup-47040cb.tar.gz", place.path());
        for file in std::fs::read_dir(place.path().join("frozen/backups/b")).unwrap() {
            let path = file.unwrap().path();
            if !has_manifest && path.extension().unwrap() == "json" {
                std::fs::remove_file(path).unwrap();
            }
        }
        let mut node = Node::new(place.path(), "frozen", &["--partitions", "16"]);
        let mut wire = node.serve().wire();
        for (restore, mistake) in [
            ("restore b", "FLUSHALL"),
            ("restore b anew", "MSET text 1 stream 2 siblings 3"),
            ("restore b replace", "XADD stream 7-1 a b"),
            ("restore b replace", "PING"),
        ] {
            succeeds(&node, restore);
            check(&mut wire, 12);
            assert!(!wire.say(mistake).is_error());
        }
        fails(&node, "restore b users", "the backup holds no users");
        fails(&node, "restore b settings", "the backup holds no settings");
    }
}

/// Returns the example configuration of 0.1.0 with every setting uncommented.
fn first_configuration() -> String {
    let settings: Vec<&str> = include_str!("../frozen/redynamo-1.conf")
        .split("\n\n")
        .skip(1)
        .filter_map(|paragraph| paragraph.lines().last()?.strip_prefix("# "))
        .collect();
    assert_eq!(settings.len(), 65);
    settings.join("\n")
}

#[test]
fn a_configuration_file_of_0_1_0_is_read() {
    let place = tempfile::tempdir().unwrap();
    unpack("data-2-d12b6ca.tar.gz", place.path());
    let file = place.path().join("redynamo.conf");
    // One value that is not a default shows that the file was read.
    let text = first_configuration().replace("slowlog-max-len 128", "slowlog-max-len 77");
    std::fs::write(&file, text).unwrap();
    let mut node = Node::new(place.path(), "frozen", &["--partitions", "16"]);
    node.config_file = Some(file);
    let mut wire = node.serve().wire();
    check(&mut wire, 12);
    let setting = wire.say("CONFIG GET slowlog-max-len");
    assert_eq!(shown(&setting), "[slowlog-max-len 77]");
}

/// Configures three nodes with N = 2, so that each key has a non-owner that can store hints.
pub fn trio(place: &Path) -> [Node; 3] {
    let words =
        "--cluster-name frozen --partitions 16 --replicas 2 --read-quorum 2 --write-quorum 2";
    let words: Vec<&str> = words.split(' ').collect();
    ["frozen-1", "frozen-2", "frozen-3"].map(|name| Node::new(place, name, &words))
}

fn join_the_first(nodes: &mut [Node]) {
    let address = format!("127.0.0.1:{}", nodes[0].peer_port);
    for node in &mut nodes[1..] {
        node.words.extend(["--join".to_owned(), address.clone()]);
    }
}

/// Returns the value of an `INFO` field.
fn info(node: &Node, name: &str) -> String {
    let text = node.wire().say("INFO everything").text();
    let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned());
    text.lines().find_map(value).unwrap()
}

fn hints(nodes: &[Node]) -> u64 {
    let kept = |node| info(node, "hints").parse::<u64>().unwrap();
    nodes.iter().map(kept).sum()
}

fn wait_until_ready(nodes: &[Node]) {
    let is_ready =
        |node| ["ready", "counted", "nodes_live"].map(|it| info(node, it)) == ["1", "1", "3"];
    eventually("all are ready", || nodes.iter().all(is_ready));
}

/// Checks the data of 0.2.0 or later, which has this many keys.
fn check_0_2_0(node: &Node, keys: i64) {
    let mut wire = node.wire();
    check(&mut wire, keys);
    assert_eq!(wire.say("FCALL answer 0"), Value::Int(42));
    for (_, get, len) in LARGE {
        let mut value = large(len);
        if get.starts_with("GET") {
            value.replace_range(PATCH.0..PATCH.0 + PATCH.1.len(), PATCH.1);
        }
        assert!(wire.say(get).text() == value, "{get}");
    }
    assert_eq!(shown(&wire.say("ACL USERS")), "[default reader]");
    assert!(wire.say("AUTH reader wrong").is_error());
    assert_eq!(wire.say("AUTH reader secret"), "OK".into());
    assert_eq!(wire.say("GET text"), "hello".into());
    assert!(wire.say("GET count").error().starts_with("NOPERM"));
}

/// Checks the data of 0.3.0 or later, which has this many keys.
fn check_since_0_3_0(node: &Node, keys: i64) {
    check_0_2_0(node, keys);
    let mut wires = [node.wire()];
    for (command, expected) in SEEN_SINCE_0_3_0 {
        assert_eq!(shown(&wires[0].say(command)), expected, "{command}");
    }
    for command in OF_COLLECTIONS {
        Scan::new(command).finish(&mut wires, 10, &long_names(SCANNED));
    }
}

fn check_0_3_0(node: &Node) {
    check_since_0_3_0(node, 24);
}

/// Checks all keys, indexes, functions and users that [`freeze::freeze`] wrote.
fn check_0_4_0(node: &Node) {
    check_since_0_3_0(node, 29);
    let mut wire = node.wire();
    for (command, expected) in SEEN_SINCE_0_4_0 {
        assert_eq!(shown(&wire.say(command)), expected, "{command}");
    }
    let mut nearest = vec!["FT.SEARCH", "books", "*=>[KNN 1 @shape $to]"];
    nearest.extend("NOCONTENT PARAMS 2 to xx DIALECT 2".split(' '));
    assert_eq!(shown(&wire.call(&nearest)), "[1 book:2]");
    assert!(wire.say("ZRANGE long 0 -1").items() == ["short".into(), long_member()[..].into()]);
    assert_eq!(wire.call(&["ZSCORE", "long", &long_member()]), "2".into());
}

fn has_the_setting(node: &Node) -> bool {
    shown(&node.wire().say("CONFIG GET stream-node-max-entries")) == "[stream-node-max-entries 77]"
}

/// Starts the [`trio`] in `place`, and waits until its hints are delivered.
fn deliver_hints(place: &Path) -> [Node; 3] {
    let kept = std::fs::read_to_string(place.join("hints")).unwrap();
    let kept: u64 = kept.parse().unwrap();
    let mut nodes = trio(place);
    let has_blobs = |node: &Node| node.dir.join("blobs").read_dir().unwrap().count() > 0;
    assert!(kept > 0 && has_blobs(&nodes[0]));
    join_the_first(&mut nodes);
    nodes[0].serve();
    nodes[1].serve();
    assert_eq!(hints(&nodes[..2]), kept);
    nodes[2].serve();
    eventually("the hints are delivered", || hints(&nodes) == 0);
    let delivered = |node: &Node| node.figure("redynamo_hints_delivered_total");
    assert_eq!(nodes.iter().map(delivered).sum::<u64>(), kept);
    wait_until_ready(&nodes);
    eventually("the third node has the users", || {
        nodes[2].wire().say("ACL USERS").items().len() == 2
    });
    nodes
}

#[test]
fn data_of_0_2_0_opens_and_its_hints_are_delivered() {
    let place = tempfile::tempdir().unwrap();
    unpack("data-4-47040cb.tar.gz", place.path());
    for node in &deliver_hints(place.path()) {
        check_0_2_0(node, 15);
    }
}

fn check_trio(archive: &str, check: fn(&Node)) {
    let place = tempfile::tempdir().unwrap();
    unpack(archive, place.path());
    for node in &deliver_hints(place.path()) {
        check(node);
        eventually("it has the setting", || has_the_setting(node));
    }
}

#[test]
fn data_of_0_3_0_opens_and_its_hints_are_delivered() {
    check_trio("data-5-78b2d148.tar.gz", check_0_3_0);
}

#[test]
fn data_of_0_4_0_opens_and_its_hints_are_delivered() {
    match std::env::var_os("REDYNAMO_FREEZE") {
        Some(into) => freeze::freeze(Path::new(&into)),
        None => check_trio("data-5-ef61f5ca.tar.gz", check_0_4_0),
    }
}

/// Without the stamp of its expiry, what was written after the deadline would never expire.
#[test]
fn expiries_of_0_4_0_cover_what_was_written_under_a_fast_clock() {
    let place = tempfile::tempdir().unwrap();
    unpack("data-5-ef61f5ca.tar.gz", place.path());
    let mut node = Node::new(place.path(), "ahead", &[]);
    let mut wire = node.serve().wire();
    for (command, expected) in [
        ("EXPIRETIME later", "4102444800"),
        ("ZRANGE later 0 -1", "[member]"),
        ("ZRANGE brief 0 -1", "[]"),
    ] {
        assert_eq!(shown(&wire.say(command)), expected, "{command}");
    }
}

#[test]
fn a_killed_node_of_0_3_0_keeps_its_data_and_finishes_its_scans() {
    check_killed_node("data-5-78b2d148.tar.gz", check_0_3_0, false);
}

#[test]
fn a_killed_node_of_0_4_0_keeps_its_data_and_finishes_its_scans() {
    check_killed_node("data-5-ef61f5ca.tar.gz", check_0_4_0, true);
}

fn check_killed_node(archive: &str, check: fn(&Node), has_short_cursors: bool) {
    let place = tempfile::tempdir().unwrap();
    unpack(archive, place.path());
    let mut node = Node::new(place.path(), "killed", &[]);
    check(node.serve());
    assert!(has_the_setting(&node));
    let mut wires = [node.wire()];
    let keys: Vec<String> = wires[0]
        .say("KEYS *")
        .items()
        .iter()
        .map(Value::text)
        .collect();
    let scans = std::fs::read_to_string(place.path().join("scans")).unwrap();
    assert_eq!(scans.lines().count(), 4);
    for line in scans.lines() {
        let mut words = line.split(',').map(str::to_owned);
        let scan = Scan {
            command: words.next().unwrap(),
            cursor: words.next().unwrap().parse().unwrap(),
            found: words.collect(),
        };
        let names = if scan.command == "SCAN" {
            keys.clone()
        } else {
            long_names(SCANNED)
        };
        assert_eq!(is_short(scan.cursor), has_short_cursors);
        assert!(is_short(scan.finish(&mut wires, 5, &names)));
    }
}

#[test]
fn a_backup_of_three_nodes_of_0_3_0_is_restored() {
    check_backup("backup-78b2d148.tar.gz", check_0_3_0);
}

#[test]
fn a_backup_of_three_nodes_of_0_4_0_is_restored() {
    let check = |node: &Node| {
        check_0_4_0(node);
        assert!(has_the_setting(node));
    };
    check_backup("backup-ef61f5ca.tar.gz", check);
}

fn check_backup(archive: &str, check: fn(&Node)) {
    let place = tempfile::tempdir().unwrap();
    unpack(archive, place.path());
    let location = place.path().join("backups");
    let words = [
        "--partitions",
        "16",
        "--backup-location",
        location.to_str().unwrap(),
    ];
    let mut node = Node::new(place.path(), "node", &words);
    let mut wire = node.serve().wire();
    for (restore, mistake) in [
        ("restore b", "FLUSHALL"),
        ("restore b missing", "MSET text 1 document 2 members 3"),
        ("restore b replace", "PING"),
    ] {
        succeeds(&node, restore);
        check(&node);
        assert!(!wire.say(mistake).is_error());
    }
}

/// The frames of one kind in a file of frames, whose comments say how they were made.
pub fn frames(file: &str, kind: &str) -> Vec<Bytes> {
    let file = std::fs::read_to_string(fixture(file)).unwrap();
    let bytes = |hex: &str| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    };
    let of_kind = file
        .lines()
        .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let frames: Vec<Bytes> = of_kind.map(bytes).collect();
    assert!(!frames.is_empty(), "no {kind}");
    frames
}

/// Checks that frames are decoded, and are encoded to the same bytes for a peer with `features`.
fn check_round_trip(file: &str, kinds: &[&str], features: u64) {
    for kind in kinds {
        for frame in frames(file, kind) {
            let recoded = frames::recode(kind, frame.clone(), features);
            let (shown, again) =
                recoded.unwrap_or_else(|error| panic!("{kind} {frame:x}: {error}"));
            assert_eq!(again, frame, "{shown}");
        }
    }
}

#[test]
fn peer_frames_of_0_4_0_round_trip_unchanged() {
    assert_eq!(FEATURES & FEATURES_OF_0_4_0, FEATURES_OF_0_4_0);
    check_round_trip(
        "frames-0.4.0.txt",
        &["handshake", "request", "response"],
        FEATURES_OF_0_4_0,
    );
}

#[test]
fn retired_message_numbers_are_not_reused() {
    for number in [9, 41, 42, 46] {
        let request = Request::read(vec![number].into());
        assert_eq!(request.err(), Some(DecodeError::Unknown("request")));
    }
    let response = Response::read(Bytes::from_static(&[10]));
    assert_eq!(response.err(), Some(DecodeError::Unknown("response")));
}

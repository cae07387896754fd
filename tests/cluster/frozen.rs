//! Compatibility with the data directories, configuration files and peer frames of earlier releases.
//!
//! The fixtures in `tests/frozen` never change. Each release adds new ones; [`freeze`] generates its data directories:
//!
//! ```sh
//! REDYNAMO_FORMER=path/to/redynamo REDYNAMO_FREEZE=tests/frozen/data-4-47040cb.tar.gz cargo test --test cluster data_of_0_2_0
//! ```

use std::path::Path;
use std::process::Command;

use bytes::{Bytes, BytesMut};
use redynamo::base::codec::DecodeError;
use redynamo::cluster::FEATURES;
use redynamo::peer::{Request, Response};

use super::bucket::{fails, succeeds};
use super::process::{Node, eventually};
use super::wire::{Value, Wire};

/// The commands that populated every fixture directory.
const WRITTEN: &str = "
SET text hello
SET ends later EXAT 4102444800
INCRBY count 41
INCR count
SETBIT bits 7 1
PFADD visitors a b c
HSET hash field value other 2
HEXPIREAT hash 4102444800 FIELDS 1 other
SADD set a b c
SREM set b
ZADD zset 1.5 one 2 two
GEOADD places 13.361389 38.115556 Palermo
RPUSH list one two three
LPOP list
XADD stream 5-1 field value
XADD stream 6-1 field value
XGROUP CREATE stream group 0
XREADGROUP GROUP group reader COUNT 1 STREAMS stream >
DYNAMO.PUT siblings - one
DYNAMO.PUT siblings - two
SET gone x
DEL gone
SCRIPT LOAD return(42)
SELECT 9
SET there nine
SELECT 0";

/// Commands that read the fixture data, with their expected replies.
const SEEN: [(&str, &str); 18] = [
    ("GET text", "hello"),
    ("EXPIRETIME ends", "4102444800"),
    ("GET count", "42"),
    ("GETBIT bits 7", "1"),
    ("PFCOUNT visitors", "3"),
    ("HGET hash field", "value"),
    ("HEXPIRETIME hash FIELDS 2 field other", "[-1 4102444800]"),
    ("SMISMEMBER set a b c", "[1 0 1]"),
    ("ZRANGE zset 0 -1 WITHSCORES", "[one 1.5 two 2]"),
    ("GEOHASH places Palermo", "[sqc8b49rny0]"),
    ("LRANGE list 0 -1", "[two three]"),
    (
        "XRANGE stream - +",
        "[[5-1 [field value]] [6-1 [field value]]]",
    ),
    ("XPENDING stream group", "[1 5-1 5-1 [[reader 1]]]"),
    ("GET gone", "nil"),
    ("EVALSHA 4cb5ac448c57471a44fc5a20f471368d8655fa8c 0", "42"),
    ("SELECT 9", "OK"),
    ("GET there", "nine"),
    ("SELECT 0", "OK"),
];

/// The 0.2.0 fixture also contains this function library, the users below and [`LARGE`].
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

pub fn unpack(archive: &str, into: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/frozen")
        .join(archive);
    let done = Command::new("tar")
        .arg("-xzf")
        .arg(archive)
        .arg("-C")
        .arg(into)
        .status()
        .unwrap();
    assert!(done.success());
}

fn check(wire: &mut Wire, keys: i64) {
    assert_eq!(wire.say("DBSIZE"), Value::Int(keys));
    for (command, expected) in SEEN {
        assert_eq!(shown(&wire.say(command)), expected, "{command}");
    }
    let siblings = wire.say("DYNAMO.GET siblings").field("siblings").clone();
    let siblings: Vec<String> = siblings.items().iter().map(shown).collect();
    let holding = |value| siblings.iter().filter(|it| it.contains(value)).count();
    assert_eq!(
        (siblings.len(), holding("value one"), holding("value two")),
        (2, 1, 1),
        "{siblings:?}"
    );
}

fn shown(value: &Value) -> String {
    match value {
        Value::Nil => "nil".to_owned(),
        Value::Int(number) => number.to_string(),
        Value::Many(items) => format!(
            "[{}]",
            items.iter().map(shown).collect::<Vec<_>>().join(" ")
        ),
        Value::Error(text) => format!("-{text}"),
        text @ Value::Text(_) => text.text(),
    }
}

#[test]
fn data_of_0_1_0_opens_and_takes_writes() {
    for archive in ["data-2.tar.gz", "data-2-d12b6ca.tar.gz"] {
        let place = tempfile::tempdir().unwrap();
        unpack(archive, place.path());
        let mut node = Node::new(place.path(), "frozen", &[]);
        check(&mut node.serve().wire(), 12);
        assert_eq!(node.wire().say("INCR count"), Value::Int(43));
        assert_eq!(node.terminate().code(), Some(0));
        assert_eq!(node.serve().wire().say("GET count"), "43".into());
    }
}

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
fn trio(place: &Path) -> [Node; 3] {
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

/// Generates the data directories of a [`trio`] with the binary in `REDYNAMO_FORMER`. The third node stops before the first
/// write, so the others store hints for it. The file `hints` records their number.
fn freeze(archive: &Path) {
    let place = tempfile::tempdir().unwrap();
    let mut nodes = trio(place.path());
    for (node, port) in nodes.iter_mut().zip(9_001..) {
        node.build = Some(std::env::var_os("REDYNAMO_FORMER").unwrap().into());
        // These addresses are stored in the fixture, so no other test may use them.
        node.peer_port = port;
        let words = "--bind 127.0.0.1 127.0.2.1 --cluster-announce-ip 127.0.2.1";
        node.words.extend(words.split(' ').map(str::to_owned));
    }
    join_the_first(&mut nodes);
    for node in &mut nodes {
        node.serve();
    }
    wait_until_ready(&nodes);
    assert_eq!(nodes[2].terminate().code(), Some(0));
    let mut wire = nodes[0].wire();
    let mut write = |line: &str, last: Option<&str>| {
        let reply = wire.call(&line.split(' ').chain(last).collect::<Vec<_>>());
        assert!(!reply.is_error(), "{line}: {reply:?}");
    };
    for line in WRITTEN.trim().lines().chain(USERS) {
        write(line, None);
    }
    write("FUNCTION LOAD", Some(LIBRARY));
    for (set, _, len) in LARGE {
        write(set, Some(&large(len)));
    }
    for key in ["paged", "blob"] {
        write(&format!("SETRANGE {key} {}", PATCH.0), Some(PATCH.1));
    }
    let kept = hints(&nodes[..2]).to_string();
    std::fs::write(place.path().join("hints"), kept).unwrap();
    for node in &mut nodes[..2] {
        assert_eq!(node.terminate().code(), Some(0));
    }
    let tar = Command::new("tar")
        .args(["--sparse", "-czf"])
        .arg(archive)
        .arg("-C")
        .arg(place.path())
        .arg("hints")
        .args(nodes.iter().map(|node| &node.name))
        .status();
    assert!(tar.unwrap().success());
}

/// Checks all that [`freeze`] wrote.
fn check_0_2_0(node: &Node) {
    let mut wire = node.wire();
    check(&mut wire, 15);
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

#[test]
fn data_of_0_2_0_opens_and_its_hints_are_delivered() {
    if let Some(archive) = std::env::var_os("REDYNAMO_FREEZE") {
        freeze(Path::new(&archive));
    }
    let place = tempfile::tempdir().unwrap();
    unpack("data-4-47040cb.tar.gz", place.path());
    let kept = std::fs::read_to_string(place.path().join("hints")).unwrap();
    let kept: u64 = kept.parse().unwrap();
    let mut nodes = trio(place.path());
    assert!(kept > 0 && nodes[0].dir.join("blobs").read_dir().unwrap().count() > 0);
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
    nodes.iter().for_each(check_0_2_0);
}

/// The frames of one kind in `frames-0.2.0.txt`, whose header says how they were made.
fn frames(kind: &str) -> Vec<Bytes> {
    let lines = include_str!("../frozen/frames-0.2.0.txt").lines();
    let bytes = |hex: &str| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    };
    let of_kind = lines.filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let frames: Vec<Bytes> = of_kind.map(bytes).collect();
    assert!(!frames.is_empty(), "no {kind}");
    frames
}

#[test]
fn peer_frames_of_0_2_0_round_trip_unchanged() {
    for frame in frames("request") {
        let (read, mut again) = (Request::read(frame.clone()), BytesMut::new());
        read.unwrap_or_else(|error| panic!("{frame:x}: {error}"))
            .put(FEATURES, &mut again);
        assert_eq!(again, frame);
    }
    for frame in frames("response") {
        let (read, mut again) = (Response::read(frame.clone()), BytesMut::new());
        read.unwrap_or_else(|error| panic!("{frame:x}: {error}"))
            .put(&mut again);
        assert_eq!(again, frame);
    }
}

#[test]
fn requests_encoded_by_0_2_0_without_optional_features_are_decoded() {
    for frame in frames("featureless") {
        Request::read(frame.clone()).unwrap_or_else(|error| panic!("{frame:x}: {error}"));
    }
}

#[test]
fn retired_message_numbers_are_not_reused() {
    let request = Request::read(Bytes::from_static(&[9]));
    assert_eq!(request.err(), Some(DecodeError::Unknown("request")));
    let response = Response::read(Bytes::from_static(&[10]));
    assert_eq!(response.err(), Some(DecodeError::Unknown("response")));
}

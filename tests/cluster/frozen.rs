//! What earlier versions wrote is still read: a data directory, a configuration file, and frames
//! between nodes.
//!
//! These files are never changed. A new format gets new ones beside them, from
//! `REDYNAMO_FREEZE=tests/frozen/data-N.tar.gz cargo test --test cluster frozen`.

use std::path::Path;
use std::process::Command;

use bytes::{Bytes, BytesMut};
use redynamo::base::codec::DecodeError;
use redynamo::cluster::FEATURES;
use redynamo::peer::{Request, Response};

use super::process::Node;
use super::wire::{Value, Wire};

/// What was written into the directory.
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

/// What is seen of it: a command, and what its reply looks like.
const SEEN: [(&str, &str); 20] = [
    ("DBSIZE", "12"),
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
    ("INCR count", "43"),
];

fn unpack(archive: &str, into: &Path) {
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

fn check(wire: &mut Wire) {
    for (command, expected) in SEEN {
        assert_eq!(shown(&wire.say(command)), expected, "{command}");
    }
    let siblings = wire.say("DYNAMO.GET siblings").field("siblings").clone();
    assert_eq!(siblings.items().len(), 2, "{siblings:?}");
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
fn a_directory_of_the_first_version_is_taken_up() {
    let place = tempfile::tempdir().unwrap();
    if let Some(archive) = std::env::var_os("REDYNAMO_FREEZE") {
        return freeze(place.path(), Path::new(&archive));
    }
    unpack("data-2.tar.gz", place.path());
    let mut node = Node::new(place.path(), "frozen", &[]);
    node.serve();
    check(&mut node.wire());
    assert_eq!(node.terminate().code(), Some(0));
    node.serve();
    assert_eq!(node.wire().say("GET count"), "43".into());
}

/// The example file of commit d12b6ca, with every setting switched on.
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
fn a_configuration_file_of_the_first_version_is_taken_up() {
    let place = tempfile::tempdir().unwrap();
    unpack("data-2-d12b6ca.tar.gz", place.path());
    let file = place.path().join("redynamo.conf");
    // One value that is not a default shows that the file was read.
    let text = first_configuration().replace("slowlog-max-len 128", "slowlog-max-len 77");
    std::fs::write(&file, text).unwrap();
    let mut node = Node::new(place.path(), "frozen", &["--partitions", "16"]);
    node.config_file = Some(file);
    let mut wire = node.serve().wire();
    check(&mut wire);
    let setting = wire.say("CONFIG GET slowlog-max-len");
    assert_eq!(shown(&setting), "[slowlog-max-len 77]");
}

fn freeze(place: &Path, archive: &Path) {
    let mut node = Node::new(place, "frozen", &["--partitions", "16"]);
    node.serve();
    let mut wire = node.wire();
    for line in WRITTEN.trim().lines() {
        let reply = wire.say(line);
        assert!(!reply.is_error(), "{line}: {reply:?}");
    }
    assert_eq!(node.terminate().code(), Some(0));
    let tar = Command::new("tar")
        .args(["--sparse", "-czf"])
        .arg(archive)
        .arg("-C")
        .arg(place)
        .arg("frozen")
        .status();
    assert!(tar.unwrap().success());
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
fn frames_of_0_2_0_are_read_and_written_as_they_were() {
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
fn requests_that_0_2_0_writes_for_an_unknown_peer_are_read() {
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

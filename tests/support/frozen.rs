//! The data directories and backups of earlier releases in `tests/frozen`, and the keys that all of them hold.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::wire::{Value, Wire};

/// The commands that populated every fixture directory.
pub const WRITTEN: &str = "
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

pub fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../frozen")
        .join(name)
}

pub fn unpack(archive: &str, into: &Path) {
    let done = Command::new("tar")
        .arg("-xzf")
        .arg(fixture(archive))
        .arg("-C")
        .arg(into)
        .status()
        .unwrap();
    assert!(done.success());
}

/// Checks the data that every fixture has, among this many keys.
pub fn check(wire: &mut Wire, keys: i64) {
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

pub fn shown(value: &Value) -> String {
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

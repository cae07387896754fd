//! Generates the fixtures of a release, by running its binary.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::frames::{RELAY_HOST, Recording};
use super::*;

fn pack(place: &Path, names: &[&str], archive: &Path) {
    let mut tar = Command::new("tar");
    tar.args(["--sparse", "-czf"]).arg(archive);
    assert!(
        tar.arg("-C")
            .arg(place)
            .args(names)
            .status()
            .unwrap()
            .success()
    );
}

fn populate(node: &Node) {
    let mut wire = node.wire();
    fill_collections(&mut wire, &long_names(SCANNED));
    let mut write = |line: &str, last: Option<&str>| {
        let reply = wire.call(&line.split(' ').chain(last).collect::<Vec<_>>());
        assert!(!reply.is_error(), "{line}: {reply:?}");
    };
    let lines =
        [WRITTEN, WRITTEN_SINCE_0_3_0, WRITTEN_SINCE_0_4_0].map(|lines| lines.trim().lines());
    for line in lines.into_iter().flatten().chain(USERS).chain([SETTING]) {
        write(line, None);
    }
    write("FUNCTION LOAD", Some(LIBRARY));
    for (set, _, len) in LARGE {
        write(set, Some(&large(len)));
    }
    for key in ["paged", "blob"] {
        write(&format!("SETRANGE {key} {}", PATCH.0), Some(PATCH.1));
    }
    write("ZADD long 1 short 2", Some(&long_member()));
    for id in 1..=CLAIMED {
        write(&format!("XADD queue {id}-1 field value"), None);
    }
    write("XGROUP CREATE queue group 0", None);
    for reader in ["first", "second COUNT 1 CLAIM 0"] {
        write(
            &format!("XREADGROUP GROUP group {reader} STREAMS queue >"),
            None,
        );
    }
    // A search waits until its index has all documents.
    for index in ["books", "items"] {
        write(&format!("FT.SEARCH {index} *"), None);
    }
}

/// Makes a node write two sets in the next century, and give them earlier deadlines once its clock is set back. One deadline is so
/// long ago that it has passed wherever the tests run.
fn write_under_a_fast_clock(mut node: Node) {
    for (shift, lines) in [
        ("+100y", ["ZADD later 1 member", "ZADD brief 1 member"]),
        ("-20y", ["EXPIREAT later 4102444800", "EXPIRE brief 60"]),
    ] {
        let variables = [
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
            ("FAKETIME", shift),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        node.variables = variables.map(|(name, it)| (name.into(), it.into())).into();
        let mut wire = node.serve().wire();
        let seconds: u64 = wire.say("TIME").items()[0].text().parse().unwrap();
        assert_eq!(
            seconds > 4_102_444_800,
            shift == "+100y",
            "needs libfaketime"
        );
        for line in lines {
            assert_eq!(wire.say(line), Value::Int(1), "{line}");
        }
        assert_eq!(node.terminate().code(), Some(0));
    }
}

/// Begins each kind of scan. Returns a line for each, with its command, its cursor and the names on its first page.
fn begin_scans(node: &Node) -> String {
    let line = |command| {
        let mut scan = Scan::new(command);
        assert!(scan.advance(&mut node.wire(), 5));
        format!("{command},{},{}\n", scan.cursor, scan.found.join(","))
    };
    ["SCAN"]
        .into_iter()
        .chain(OF_COLLECTIONS)
        .map(line)
        .collect()
}

/// Makes the nodes exchange messages that writing data does not cause.
fn converse(nodes: &[Node]) {
    let mut listeners = Vec::new();
    for line in [
        "SUBSCRIBE news",
        "PSUBSCRIBE n*",
        "MONITOR",
        "CLIENT TRACKING ON",
        "BLPOP jobs 0",
    ] {
        for node in nodes {
            let mut wire = node.wire();
            wire.send(format!("HELLO 3\r\n{line}\r\n").as_bytes())
                .unwrap();
            listeners.push(wire);
        }
    }
    let lines = "PUBLISH news a; PUBSUB CHANNELS; RPUSH jobs a; CLIENT PAUSE 1 WRITE; CLIENT UNPAUSE; SCAN 0; DBSIZE; GET blob; \
                 WATCH text count; MULTI; ZRANK zset two; ZRANGE scores 3 4; SUNIONSTORE both set members; GETRANGE paged 0 9; \
                 LRANGE list 0 -1; EXEC; WAIT 1 100; DYNAMO.SYNC NOW; DYNAMO.STATUS; SWAPDB 9 10; FT.SEARCH books run; \
                 FT.AGGREGATE books *; FT.INFO books; FT.TAGVALS books genre; DYNAMO.OVERVIEW; DYNAMO.EVENTS; DYNAMO.ACTIVITY; \
                 DYNAMO.SIBLINGS 0; DYNAMO.READY; MGET text count from to; MSET from 6 to 4; MULTI; INCR count; PUBLISH news b; EXEC";
    for node in nodes {
        let mut wire = node.wire();
        lines.split("; ").for_each(|line| drop(wire.say(line)));
    }
    succeeds(&nodes[0], "restore b replace");
    nodes[0].wire().say("FLUSHALL");
}

/// Writes three files into the directory `into`:
///
/// - `data.tar.gz` has the data directories of a [`trio`]. Its third node stopped before the first write, so the others store
///   hints for it, whose number is in the file `hints`. The directory `killed` has the same data in the write-ahead log of a
///   single node, and the file `scans` has the scans that this node began. The directory `ahead` is that of a single node whose
///   clock was fast.
/// - `backup.tar.gz` has a backup of that trio, made once its third node had returned.
/// - `frames.txt` has the messages between these nodes.
pub fn freeze(into: &Path) {
    let place = tempfile::tempdir().unwrap();
    let place = place.path();
    let mut single = Node::new(place, "killed", &["--partitions", "16"]);
    populate(single.serve());
    fs::write(place.join("scans"), begin_scans(&single)).unwrap();
    let version = info(&single, "redynamo_version");
    single.kill();
    write_under_a_fast_clock(Node::new(place, "ahead", &["--partitions", "16"]));

    let (mut nodes, recording) = (trio(place), Recording::default());
    let backups = place.join("backups");
    fs::create_dir(&backups).unwrap();
    for (node, port) in nodes.iter_mut().zip(9_001..) {
        // These addresses are stored in the fixture, so no other test may use them.
        node.peer_port = port;
        recording.relay(port);
        let words = format!(
            "--bind 127.0.0.1 {RELAY_HOST} --peer-bind 127.0.0.1 --cluster-announce-ip {RELAY_HOST} --backup-location {}",
            backups.display()
        );
        node.words.extend(words.split(' ').map(str::to_owned));
    }
    join_the_first(&mut nodes);
    let start = |nodes: &mut [Node]| {
        for node in &mut *nodes {
            node.serve();
        }
        wait_until_ready(nodes);
    };
    start(&mut nodes);
    assert_eq!(nodes[2].terminate().code(), Some(0));
    populate(&nodes[0]);
    fs::write(place.join("hints"), hints(&nodes[..2]).to_string()).unwrap();
    for node in &mut nodes[..2] {
        assert_eq!(node.terminate().code(), Some(0));
    }
    let names = [
        "hints", "scans", "killed", "ahead", "frozen-1", "frozen-2", "frozen-3",
    ];
    pack(place, &names, &into.join("data.tar.gz"));

    start(&mut nodes);
    eventually("the hints are delivered", || hints(&nodes) == 0);
    succeeds(&nodes[0], "backup b");
    pack(place, &["backups"], &into.join("backup.tar.gz"));

    converse(&nodes);
    fs::write(into.join("frames.txt"), recording.listing(&version)).unwrap();
}

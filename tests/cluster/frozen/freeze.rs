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
    let lines = [WRITTEN, WRITTEN_SINCE_0_3_0].map(|lines| lines.trim().lines());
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
                 LRANGE list 0 -1; EXEC; WAIT 1 100; DYNAMO.SYNC NOW; DYNAMO.STATUS; SWAPDB 9 10";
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
///   single node, and the file `scans` has the scans that this node began.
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
        "hints", "scans", "killed", "frozen-1", "frozen-2", "frozen-3",
    ];
    pack(place, &names, &into.join("data.tar.gz"));

    start(&mut nodes);
    eventually("the hints are delivered", || hints(&nodes) == 0);
    succeeds(&nodes[0], "backup b");
    pack(place, &["backups"], &into.join("backup.tar.gz"));

    converse(&nodes);
    fs::write(into.join("frames.txt"), recording.listing(&version)).unwrap();
}

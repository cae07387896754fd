//! Backups, and restores into the same cluster or into one of a different size.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use redynamo::base::rng::Rng;
pub use support::backups::{copy, wait_for_backup};

use super::process::{Cluster, Node, program};
use super::wire::{Value, Wire};

/// A text that LZ4 cannot compress.
pub fn noise(seed: u64, len: usize) -> String {
    let mut rng = Rng::new(seed);
    (0..len)
        .map(|_| char::from(b'!' + rng.below(90) as u8))
        .collect()
}

pub fn fill(wire: &mut Wire) {
    for key in 0..300 {
        wire.say(&format!("SET string:{key} {key}"));
    }
    for line in [
        "HSET hash a 1 b 2",
        "SADD set x y z",
        "SREM set y",
        "INCRBY counter 41",
        "SET gone 1",
        "DEL gone",
        "SET short 1 PX 3600000",
        "SELECT 3",
        "SET elsewhere 3",
        "SELECT 0",
        "SET siblings one",
        "DYNAMO.PUT siblings - two",
    ] {
        wire.say(line);
    }
    let large: Vec<String> = (0..5_000).map(|member| format!("m{member}")).collect();
    let words = ["SADD", "large"]
        .into_iter()
        .chain(large.iter().map(String::as_str));
    assert_eq!(wire.call(&words.collect::<Vec<_>>()), Value::Int(5_000));
}

/// Reads the data that `fill` wrote, in a form that can be compared.
pub fn seen(wire: &mut Wire) -> BTreeMap<String, String> {
    let mut seen = BTreeMap::new();
    let mut say = |line: &str| {
        let reply = wire.say(line);
        let mut items: Vec<String> = match &reply {
            Value::Many(items) => items.iter().map(Value::text).collect(),
            one => vec![one.text()],
        };
        items.sort();
        seen.insert(line.to_owned(), items.join(" "));
    };
    for line in [
        "HGETALL hash",
        "SMEMBERS set",
        "GET counter",
        "EXISTS gone",
        "SMEMBERS large",
        "SCARD large",
    ] {
        say(line);
    }
    (0..300).for_each(|key| say(&format!("GET string:{key}")));
    for line in ["DBSIZE", "SELECT 3", "GET elsewhere", "SELECT 0"] {
        say(line);
    }
    let mut texts = Vec::new();
    collect(&wire.say("DYNAMO.GET siblings"), &mut texts);
    texts.retain(|text| ["one", "two"].contains(&text.as_str()));
    texts.sort();
    texts.dedup();
    seen.insert("siblings".to_owned(), texts.join(" "));
    seen
}

/// Collects all strings in a reply, recursively.
fn collect(value: &Value, texts: &mut Vec<String>) {
    match value {
        Value::Many(items) => items.iter().for_each(|item| collect(item, texts)),
        Value::Text(text) => texts.push(String::from_utf8_lossy(text).into_owned()),
        _ => {}
    }
}

/// Copies a backup's files, with manifests like those of 0.3.0, whose nodes each wrote their file at a time of their own.
fn copy_as_of_earlier_release(from: &Path, to: &Path) {
    copy(from, to);
    let files = fs::read_dir(to).unwrap().map(|file| file.unwrap().path());
    for path in files.filter(|path| path.extension().unwrap() == "json") {
        let mut manifest: serde_json::Value =
            serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let fields = manifest.as_object_mut().unwrap();
        fields.retain(|name, _| name != "snapshot" && name != "settings");
        fs::write(path, manifest.to_string()).unwrap();
    }
}

#[test]
fn a_restore_into_a_larger_cluster_preserves_siblings_and_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let mut old = Node::new(dir.path(), "old", &["--partitions", "16"]);
    let mut wire = old.serve().wire();
    fill(&mut wire);
    let before = seen(&mut wire);
    assert_eq!(before["siblings"], "one two");
    assert_eq!(wire.say("DYNAMO.BACKUP nightly"), Value::from("OK"));
    let written = wait_for_backup(&mut wire);
    assert_eq!(written.field("stage").text(), "written", "{written:?}");
    let refused = wire.say("DYNAMO.RESTORE nightly");
    assert!(
        refused.error().contains("is from this cluster") && refused.error().contains("MISSING"),
        "{refused:?}"
    );
    assert!(
        wait_for_backup(&mut wire)
            .field("error")
            .text()
            .contains("is from this cluster")
    );
    old.kill();

    let mut new = Cluster::of(3, &["--partitions", "64"]);
    copy(
        &old.dir.join("backups/nightly"),
        &new.nodes[1].dir.join("backups/nightly"),
    );
    let mut wire = new.nodes[1].wire();
    assert!(
        wire.say("DYNAMO.RESTORE weekly")
            .text()
            .contains("there is no backup weekly")
    );
    assert_eq!(wire.say("DYNAMO.RESTORE nightly"), Value::from("OK"));
    let restored = wait_for_backup(&mut wire);
    assert_eq!(restored.field("stage").text(), "restored", "{restored:?}");
    // The restored data is on a quorum of owners, so it survives the loss of a node.
    new.nodes[1].kill();
    for node in [0, 2] {
        assert!(
            seen(&mut new.nodes[node].wire()) == before,
            "at node {node}"
        );
    }
    assert_eq!(new.nodes[0].wire().say("INCR counter"), Value::Int(42));
}

#[test]
fn restore_missing_recovers_deleted_keys_and_keeps_existing_keys() {
    let cluster = Cluster::of(3, &["--partitions", "16"]);
    let mut wire = cluster.nodes[0].wire();
    fill(&mut wire);
    wire.say("SET string:7 seven");
    let before = seen(&mut wire);
    let run = |words: &[&str]| {
        program()
            .args(words)
            .args(["--port", &cluster.nodes[1].port.to_string()])
            .output()
            .unwrap()
    };
    assert_eq!(run(&["backup", "nightly"]).status.code(), Some(0));
    wire.say("SET string:8 later");
    for key in ["hash", "set", "large", "string:7", "string:9"] {
        assert_eq!(wire.call(&["DEL", key]), Value::Int(1), "{key}");
    }
    let restored = run(&["restore", "nightly", "missing"]);
    assert_eq!(restored.status.code(), Some(0), "{restored:?}");
    let mut after = seen(&mut cluster.nodes[2].wire());
    assert_eq!(
        after
            .insert("GET string:8".to_owned(), before["GET string:8"].clone())
            .as_deref(),
        Some("later")
    );
    assert!(after == before, "{after:?}");
    assert_eq!(wire.say("FLUSHALL"), Value::from("OK"));
    assert_eq!(
        run(&["restore", "nightly"]).status.code(),
        Some(1),
        "all of it would stay deleted"
    );
    assert_eq!(run(&["restore", "nightly", "anew"]).status.code(), Some(0));
    let after = seen(&mut cluster.nodes[0].wire());
    assert!(after == before, "{after:?}");
    assert!(wire.say("PTTL short").text().parse::<i64>().unwrap() > 0);
    let nowhere = run(&["restore", "weekly"]);
    assert!(
        text(&nowhere.stderr).contains("no node has a backup weekly"),
        "{nowhere:?}"
    );
}

#[test]
fn restoring_a_backup_again_after_flushall_requires_the_option_named_missing() {
    let dir = tempfile::tempdir().unwrap();
    let [mut old, mut new] = ["old", "new"].map(|name| Node::new(dir.path(), name, &[]));
    let mut wire = old.serve().wire();
    fill(&mut wire);
    wire.say("DYNAMO.BACKUP b");
    wait_for_backup(&mut wire);
    copy(&old.dir.join("backups/b"), &new.dir.join("backups/b"));
    let mut wire = new.serve().wire();
    for _ in 0..2 {
        assert_eq!(
            wire.say("DYNAMO.RESTORE b"),
            Value::from("OK"),
            "twice is as good as once"
        );
        assert_eq!(wait_for_backup(&mut wire).field("stage").text(), "restored");
    }
    wire.say("FLUSHALL");
    assert!(
        wire.say("DYNAMO.RESTORE b")
            .error()
            .contains("'DYNAMO.RESTORE b MISSING' restores them as new writes")
    );
    assert_eq!(wire.say("DYNAMO.RESTORE b MISSING"), Value::from("OK"));
    wait_for_backup(&mut wire);
    assert_eq!(wire.say("GET string:42"), Value::from("42"));
}

/// With one replica per key, a restore needs the backup files of all nodes.
#[test]
fn a_cluster_wide_backup_can_be_restored_into_a_smaller_cluster() {
    let words = [
        "--partitions",
        "16",
        "--replicas",
        "1",
        "--read-quorum",
        "1",
        "--write-quorum",
        "1",
    ];
    let mut old = Cluster::of(3, &words);
    let mut wire = old.nodes[0].wire();
    fill(&mut wire);
    let before = seen(&mut wire);
    let back_up = |port: u16, name: &str| {
        program()
            .args(["backup", name, "--port", &port.to_string()])
            .output()
            .unwrap()
    };
    let made = back_up(old.nodes[1].port, "nightly");
    let told = text(&made.stdout);
    assert_eq!(
        (made.status.code(), told.matches(" written ").count()),
        (Some(0), 3),
        "{told}"
    );
    old.nodes[2].kill();
    let partial = back_up(old.nodes[1].port, "partial");
    assert!(
        partial.status.code() == Some(1) && text(&partial.stdout).contains("does not answer"),
        "{partial:?}"
    );

    let new = Cluster::of(2, &["--partitions", "64"]);
    old.nodes.iter().for_each(|node| {
        copy(
            &node.dir.join("backups/nightly"),
            &new.nodes[1].dir.join("backups/nightly"),
        )
    });
    let mut wire = new.nodes[1].wire();
    assert_eq!(wire.say("DYNAMO.RESTORE nightly"), Value::from("OK"));
    let restored = wait_for_backup(&mut wire);
    assert_eq!(restored.field("stage").text(), "restored", "{restored:?}");
    assert!(seen(&mut new.nodes[0].wire()) == before);
}

/// Earlier releases backed up their nodes at different times, so one file can hold a key whose deletion another file records.
#[test]
fn restore_omits_keys_that_one_nodes_backup_holds_and_a_later_one_records_as_deleted() {
    let old = Cluster::of(3, &["--partitions", "16"]);
    let mut wires: Vec<Wire> = old.nodes.iter().map(Node::wire).collect();
    for (key, member) in (0..20).flat_map(|key| (0..30).map(move |member| (key, member))) {
        wires[0].say(&format!("SADD set:{key} {member}"));
        wires[0].say(&format!("SET string:{key} {member}"));
    }
    let new = Node::new(
        old.nodes[0].dir.parent().unwrap(),
        "new",
        &["--partitions", "64"],
    );
    for (at, wire) in wires.iter_mut().enumerate() {
        assert_eq!(wire.say("DYNAMO.WITH W 3 SET last 1"), Value::from("OK"));
        assert_eq!(wire.say("DYNAMO.BACKUP b"), Value::from("OK"));
        assert_eq!(wait_for_backup(wire).field("stage").text(), "written");
        // Between backups, delete some set members, whole sets and strings across the key range.
        for key in (0..20).filter(|key| key % 3 == at) {
            wire.say(&format!("DYNAMO.WITH W 3 SREM set:{key} 0 1 2"));
            wire.say(&format!(
                "DYNAMO.WITH W 3 DEL string:{key} set:{}",
                (key + 10) % 20
            ));
        }
        copy_as_of_earlier_release(
            &old.nodes[at].dir.join("backups/b"),
            &new.dir.join("backups/b"),
        );
    }
    // The restore must match the newest file, which was written before the last round of deletions.
    let mut new = new;
    let mut wire = new.serve().wire();
    assert_eq!(wire.say("DYNAMO.RESTORE b"), Value::from("OK"));
    assert_eq!(wait_for_backup(&mut wire).field("stage").text(), "restored");
    for key in 0..20 {
        let deleted = key % 3 < 2;
        assert_eq!(
            wire.say(&format!("EXISTS string:{key}")),
            Value::Int(i64::from(!deleted)),
            "string:{key}"
        );
        let emptied = (0..20).any(|by: i32| by % 3 < 2 && (by + 10) % 20 == key);
        let left = if emptied {
            0
        } else {
            30 - if deleted { 3 } else { 0 }
        };
        assert_eq!(
            wire.say(&format!("SCARD set:{key}")),
            Value::Int(left),
            "set:{key}"
        );
    }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A single node's file of an earlier release may lack writes, so the restore must merge the files of all nodes.
#[test]
fn a_restore_as_new_writes_merges_the_backup_files_of_all_nodes() {
    let cluster = Cluster::of(3, &["--partitions", "16"]);
    let mut wires: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    wires[0].say("RPUSH list a b c");
    for key in 0..20 {
        wires[0].say(&format!(
            "DYNAMO.WITH W 3 SADD set:{key} old gone:0 gone:1 gone:2"
        ));
    }
    for (at, wire) in wires.iter_mut().enumerate() {
        assert_eq!(wire.say("DYNAMO.BACKUP b"), Value::from("OK"));
        assert_eq!(wait_for_backup(wire).field("stage").text(), "written");
        let dir = &cluster.nodes[at].dir;
        copy_as_of_earlier_release(&dir.join("backups/b"), &dir.join("backups/earlier"));
        for key in 0..20 {
            wire.say(&format!("DYNAMO.WITH W 3 SADD set:{key} new:{at}"));
            wire.say(&format!("DYNAMO.WITH W 3 SREM set:{key} gone:{at}"));
            wire.say(&format!("DYNAMO.WITH W 3 SET string:{at}:{key} {key}"));
        }
    }
    assert_eq!(wires[0].say("FLUSHALL"), Value::from("OK"));
    wires[0].say("SET string:0:1 mine");
    // The node that receives the restore command needs no backup file of its own.
    std::fs::remove_dir_all(cluster.nodes[2].dir.join("backups")).unwrap();
    let port = cluster.nodes[2].port.to_string();
    let run = program()
        .args(["restore", "earlier", "anew", "--port", &port])
        .output()
        .unwrap();
    assert_eq!(run.status.code(), Some(0), "{run:?}");
    let texts = |reply: Value| match reply {
        Value::Many(items) => items.iter().map(Value::text).collect::<Vec<_>>(),
        other => panic!("no list: {other:?}"),
    };
    assert_eq!(texts(wires[1].say("LRANGE list 0 -1")), ["a", "b", "c"]);
    for key in 0..20 {
        let mut members = texts(wires[1].say(&format!("SMEMBERS set:{key}")));
        members.sort();
        assert_eq!(members, ["gone:1", "gone:2", "new:0", "old"], "set:{key}");
        let value = if key == 1 {
            "mine".to_owned()
        } else {
            key.to_string()
        };
        assert_eq!(wires[2].say(&format!("GET string:0:{key}")).text(), value);
    }
}

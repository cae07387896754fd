//! Backups that lack the files of some nodes: making, listing, keeping and restoring them.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value as Json, json};

use super::backup::{copy, text};
use super::bucket::{backups, fails, names, run, succeeds};
use super::process::{Cluster, Node, eventually};

const SMALL: [&str; 2] = ["--partitions", "16"];
const KEYS: i64 = 60;

fn directory(node: &Node) -> PathBuf {
    node.dir.join("backups/b")
}

fn file_in(directory: &Path, extension: &str) -> PathBuf {
    let mut files = directory
        .read_dir()
        .unwrap()
        .map(|file| file.unwrap().path());
    files
        .find(|file| file.extension().unwrap() == extension)
        .unwrap()
}

fn manifest_in(directory: &Path) -> Json {
    serde_json::from_slice(&fs::read(file_in(directory, "json")).unwrap()).unwrap()
}

fn keys(node: &Node) -> i64 {
    node.wire().say("DBSIZE").int()
}

/// Starts three nodes with one replica per key, writes keys, and takes a backup named `b`.
fn backed_up() -> Cluster {
    let words = "--partitions 16 --replicas 1 --read-quorum 1 --write-quorum 1";
    let cluster = Cluster::of(3, &words.split(' ').collect::<Vec<_>>());
    let mut wire = cluster.nodes[0].wire();
    for key in 0..KEYS {
        assert_eq!(wire.say(&format!("SET key:{key} v")), "OK".into());
    }
    succeeds(&cluster.nodes[0], "backup b");
    cluster
}

#[test]
fn a_restore_names_the_missing_files_and_finds_them_on_any_node() {
    let (old, new) = (backed_up(), Cluster::of(2, &SMALL));
    let node = &new.nodes[0];
    // A duplicate of one node's backup file must not count for a missing file.
    for node in &new.nodes {
        copy(&directory(&old.nodes[0]), &directory(node));
    }
    let gaps = "the backup lacks the files of node-2, node-3";
    fails(node, "restore b", gaps);
    fails(node, "restore b anew", gaps);
    for node in &new.nodes {
        fs::remove_file(file_in(&directory(node), "json")).unwrap();
    }
    fails(node, "restore b", gaps);
    assert_eq!(keys(node), 0);

    assert!(text(&succeeds(node, "restore b partial").stderr).contains(gaps));
    assert!((1..KEYS).contains(&keys(node)));
    for (from, to) in old.nodes[1..].iter().zip(&new.nodes) {
        copy(&directory(from), &directory(to));
    }
    // The quorums of a cluster with one replica are all that is left out.
    assert_eq!(
        text(&succeeds(node, "restore b").stderr),
        "These settings differ from the backup: read-quorum, write-quorum. 'redynamo restore b settings' rolls them back\n"
    );
    assert_eq!(keys(node), KEYS);
}

#[test]
fn missing_backup_files_are_detected_with_manifests_of_the_previous_release() {
    let (old, new) = (backed_up(), Cluster::of(1, &SMALL));
    let node = &new.nodes[0];
    for from in old.nodes[..2].iter().map(directory) {
        let mut manifest = manifest_in(&from);
        for field in [
            "names",
            "absent",
            "name-reused",
            "keep",
            "snapshot",
            "settings",
        ] {
            manifest.as_object_mut().unwrap().remove(field);
        }
        fs::write(file_in(&from, "json"), manifest.to_string()).unwrap();
        copy(&from, &directory(node));
    }
    let last = directory(&old.nodes[2]);
    fails(
        node,
        "restore b",
        manifest_in(&last)["node"].as_str().unwrap(),
    );
    copy(&last, &directory(node));
    succeeds(node, "restore b");
    assert_eq!(keys(node), KEYS);
}

#[test]
fn restoring_with_a_lost_or_damaged_backup_file_requires_the_partial_option() {
    let (old, new) = (backed_up(), Cluster::of(2, &SMALL));
    let node = &old.nodes[0];
    assert_eq!(node.wire().say("FLUSHALL"), "OK".into());
    fs::remove_dir_all(directory(&old.nodes[2])).unwrap();
    fails(
        node,
        "restore b anew",
        "the backup lacks the files of node-3;",
    );
    assert_eq!(keys(node), 0);

    let damaged = file_in(&directory(&old.nodes[1]), "backup");
    let bytes = fs::read(&damaged).unwrap();
    fs::write(&damaged, &bytes[..bytes.len() / 2]).unwrap();
    for (from, to) in old.nodes.iter().zip(&new.nodes) {
        copy(&directory(from), &directory(to));
    }
    let named = format!("{} is damaged", damaged.file_name().unwrap().display());
    for (node, line) in [
        (node, "restore b anew partial"),
        (&new.nodes[0], "restore b partial"),
    ] {
        let said = text(&succeeds(node, line).stderr);
        assert!(said.contains(&named) && said.contains("node-3"), "{said}");
        assert!((1..KEYS).contains(&keys(node)));
    }
    assert_eq!(keys(node), keys(&new.nodes[0]));
}

#[test]
fn the_backup_list_distinguishes_complete_from_incomplete_backups() {
    let mut cluster = Cluster::of(3, &SMALL);
    let listed = |node: &Node| -> Json {
        let row = |one: &Json| {
            json!([
                one["name"],
                one["complete"],
                one["missing"],
                one["unreachable"]
            ])
        };
        backups(node).iter().map(row).collect()
    };
    succeeds(&cluster.nodes[0], "backup whole");
    succeeds(&cluster.nodes[0], "backup reused");
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let node = &cluster.nodes[0];
    let gaps = "lacks the files of node-2, node-3";
    fails(node, "backup missed", gaps);
    assert!(text(&succeeds(node, "backup reused partial").stderr).contains(gaps));
    let dead = ["node-2", "node-3"];
    let with = |whole: Json| {
        json!([
            ["missed", false, dead, []],
            ["reused", false, dead, []],
            whole
        ])
    };
    assert_eq!(listed(node), with(json!(["whole", null, [], dead])));
    fails(
        node,
        "restore whole anew",
        "node-2, node-3 cannot be reached",
    );

    for node in &mut cluster.nodes[1..] {
        node.serve();
    }
    cluster.wait_until_whole();
    assert_eq!(
        listed(&cluster.nodes[0]),
        with(json!(["whole", true, [], []]))
    );
}

#[test]
fn a_backup_fails_if_the_backup_location_is_not_shared_by_all_nodes() {
    // A relative backup location resolves inside each node's own data directory.
    let cluster = Cluster::of(3, &["--partitions", "16", "--backup-location", "unmounted"]);
    fails(
        &cluster.nodes[0],
        "backup b",
        "incomplete: the backup lacks the files of node-",
    );
}

/// Returns a function from a day to its scheduled backup's name. The cluster id comes from the manifest in `directory`.
fn scheduled_names(directory: &Path) -> impl Fn(u32) -> String + use<> {
    let cluster = manifest_in(directory)["cluster"]
        .as_str()
        .unwrap()
        .to_owned();
    move |day| format!("auto-200001{day:02}T000000Z-{cluster}")
}

#[test]
fn incomplete_scheduled_backups_are_reported_and_never_replace_a_complete_one() {
    let shared = tempfile::tempdir().unwrap();
    // In a data directory, newer incomplete backups replace older incomplete ones.
    for (location, kept) in [
        ("", &[2, 4, 5][..]),
        (shared.path().to_str().unwrap(), &[2, 3, 4, 5]),
    ] {
        let mut cluster = Cluster::of(
            3,
            &[
                "--partitions",
                "16",
                "--backup-keep",
                "1",
                "--backup-location",
                location,
            ],
        );
        let node = &cluster.nodes[0];
        succeeds(node, "backup b");
        let of_day = scheduled_names(&if location.is_empty() {
            directory(node)
        } else {
            shared.path().join("b")
        });
        // Repeat day 2, so that this node sees a complete backup even if it finishes before its peers.
        for day in [1, 2, 2] {
            succeeds(node, &format!("backup {}", of_day(day)));
        }
        assert_eq!(node.figure("redynamo_backup_failed"), 0);
        cluster.nodes[1..].iter_mut().for_each(Node::kill);
        let node = &cluster.nodes[0];
        for day in 3..=5 {
            run(node, &format!("backup {}", of_day(day)));
        }
        let kept = kept.iter().map(|day| of_day(*day)).chain(["b".to_owned()]);
        assert_eq!(names(node), kept.collect::<Vec<_>>());

        let warnings = || {
            node.log()
                .matches("is incomplete: the backup lacks the files of node-2, node-3")
                .count()
        };
        node.wire()
            .call(&["CONFIG", "SET", "backup-schedule", "* * * * * *"]);
        eventually("the schedule has made one more", || warnings() > 3);
        assert_eq!(node.figure("redynamo_backup_failed"), 1);
    }
}

#[test]
fn restarting_without_the_backup_keep_setting_deletes_no_backup() {
    for keep in ["0", "30"] {
        let dir = tempfile::tempdir().unwrap();
        let mut node = Node::new(dir.path(), "node", &["--backup-keep", keep]);
        succeeds(node.serve(), "backup b");
        let of_day = scheduled_names(&directory(&node));
        let back_up = |node: &Node, day| drop(succeeds(node, &format!("backup {}", of_day(day))));
        (1..=7).for_each(|day| back_up(&node, day));
        node.terminate();
        node.words.clear();
        node.serve();
        (8..=9).for_each(|day| back_up(&node, day));
        assert_eq!(names(&node).len(), 1 + 9);
        node.wait_until_it_says(&format!("backup-keep is not set, and stays {keep}"));
        assert_eq!(node.wire().say("CONFIG SET backup-keep 7"), "OK".into());
        back_up(&node, 10);
        assert_eq!(names(&node).len(), 1 + 7);
    }
}

#[test]
fn a_restore_as_new_writes_reports_written_and_skipped_key_counts() {
    let cluster = Cluster::of(1, &SMALL);
    let (node, mut wire) = (&cluster.nodes[0], cluster.nodes[0].wire());
    wire.say("MSET a 1 b 2 c 3");
    wire.say("SADD set x y z");
    succeeds(node, "backup b");
    wire.say("DEL set");
    let rows: Json =
        serde_json::from_slice(&succeeds(node, "restore b anew --json").stdout).unwrap();
    let counts = ["keys-written", "keys-existing", "keys-ended"].map(|name| rows[0][name].as_u64());
    assert_eq!(counts, [1, 3, 0].map(Some));
}

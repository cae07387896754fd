//! `SAVE` and `BGSAVE` write the file that backup jobs copy.

use std::fs;
use std::time::Duration;

use super::process::{Cluster, Node, eventually, signal};
use super::wire::{Value, Wire, request};

fn persistence(wire: &mut Wire, field: &str) -> String {
    let info = wire.say("INFO persistence").text();
    let value = |line: &str| Some(line.strip_prefix(field)?.strip_prefix(':')?.to_owned());
    info.lines().find_map(value).unwrap()
}

/// Starts a new node on a copy of the RDB file of `node`, and returns its replies to `lines`.
fn replies_of_copy(node: &Node, lines: [&str; 2]) -> [Value; 2] {
    let parent = tempfile::tempdir().unwrap();
    let mut copy = Node::new(parent.path(), "copy", &[]);
    fs::create_dir_all(&copy.dir).unwrap();
    fs::copy(node.dir.join("dump.rdb"), copy.dir.join("dump.rdb")).unwrap();
    let mut wire = copy.serve().wire();
    lines.map(|line| wire.say(line))
}

#[test]
fn save_and_bgsave_write_all_keys_of_the_cluster_to_the_rdb_file() {
    let cluster = Cluster::of(4, &[]);
    let (node, lines) = (&cluster.nodes[3], ["DBSIZE", "GET key:7"]);
    let mut wire = node.wire();
    let set = |number| request(&["SET", &format!("key:{number}"), "old"]);
    wire.pipeline(&Vec::from_iter((0..500).map(set)));
    assert_eq!(wire.say("SAVE").text(), "OK");
    let [count, value] = replies_of_copy(node, lines);
    assert_eq!((count.int(), &value.text()[..]), (500, "old"));

    // The usual job: it waits for `LASTSAVE` to change, which has a resolution of one second.
    let before = wire.say("LASTSAVE");
    wire.say("SET key:7 new");
    std::thread::sleep(Duration::from_millis(1_100));
    assert_eq!(wire.say("LASTSAVE"), before, "nothing was saved");
    assert_eq!(wire.say("BGSAVE").text(), "Background saving started");
    eventually("the file is written", || wire.say("LASTSAVE") != before);
    assert_eq!(replies_of_copy(node, lines)[1].text(), "new");
    assert_eq!(persistence(&mut wire, "rdb_saves"), "2");
    assert_eq!(persistence(&mut wire, "rdb_last_bgsave_status"), "ok");
}

#[test]
fn a_save_that_fails_keeps_the_former_file_and_says_so() {
    let mut cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    wire.say("SET key value");
    assert_eq!(wire.say("SAVE").text(), "OK");
    let path = cluster.nodes[0].dir.join("dump.rdb");
    let (file, saved_at) = (fs::read(&path).unwrap(), wire.say("LASTSAVE"));
    wire.say("SET key later");
    (cluster.nodes[1..].iter()).for_each(|it| signal(it.pid(), "STOP"));
    // While its read leases last, the coordinator can save without the others.
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(wire.say("BGSAVE").text(), "Background saving started");
    let shown = persistence(&mut wire, "rdb_last_save_time");
    assert_eq!(persistence(&mut wire, "rdb_bgsave_in_progress"), "1");
    for command in ["BGSAVE", "SAVE"] {
        let refusal = wire.say(command);
        assert_eq!(refusal.error(), "ERR Background save already in progress");
    }
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    eventually("the save ends", || {
        persistence(&mut wire, "rdb_bgsave_in_progress") == "0"
    });
    assert_eq!(persistence(&mut wire, "rdb_last_bgsave_status"), "err");
    assert_eq!(persistence(&mut wire, "rdb_last_save_time"), shown);
    assert_eq!(wire.say("LASTSAVE"), saved_at);
    assert!(wire.say("SAVE").error().contains("was not saved"));
    assert_eq!(fs::read(&path).unwrap(), file);
}

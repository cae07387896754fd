//! Rolling back to a backup, and restoring ACL users and functions.

use std::fs;
use std::path::PathBuf;

use super::backup::{copy, fill, seen, text};
use super::bucket::{fails, succeeds};
use super::process::{Cluster, Node};
use super::wire::Value;

/// The long peer timeout keeps a busy machine from aborting a restore.
const SMALL: [&str; 4] = ["--partitions", "16", "--peer-timeout-ms", "10000"];

/// Runs commands that are separated by `; ` and must succeed.
fn run(node: &Node, lines: &str) {
    let mut wire = node.wire();
    for line in lines.split("; ") {
        let reply = wire.say(line);
        assert!(!reply.is_error(), "{line}: {reply:?}");
    }
}

fn load(node: &Node, library: &str, function: &str, result: i64) {
    let code = format!(
        "#!lua name={library}\nredis.register_function('{function}', function() return {result} end)"
    );
    assert_eq!(
        node.wire().call(&["FUNCTION", "LOAD", "REPLACE", &code]),
        library.into()
    );
}

fn logs_in(node: &Node, login: &str) -> bool {
    !node.wire().say(&format!("AUTH {login}")).is_error()
}

/// Returns the path of the node's data file in the backup named `b`.
fn file_of(node: &Node) -> PathBuf {
    let files = fs::read_dir(node.dir.join("backups/b")).unwrap();
    let mut paths = files.map(|file| file.unwrap().path());
    paths
        .find(|path| path.extension().unwrap() == "backup")
        .unwrap()
}

#[test]
fn restore_replace_rolls_back_modified_and_deleted_keys() {
    let cluster = Cluster::of(3, &SMALL);
    let [first, second, third] = &cluster.nodes[..] else {
        unreachable!()
    };
    let mut wire = third.wire();
    fill(&mut wire);
    run(
        first,
        "RPUSH list a b c; ZADD zset 1 a 2 b; EXPIRE zset 9999; XADD stream 1-1 a b; XGROUP CREATE stream g 0; \
                HEXPIRE hash 9999 FIELDS 1 a; XGROUP CREATE empty g 0 MKSTREAM",
    );
    let mut all = || {
        let lines = "LRANGE list 0 -1; ZRANGE zset 0 -1 WITHSCORES; XINFO STREAM stream FULL; XINFO STREAM empty FULL; \
                     PEXPIRETIME zset; PEXPIRETIME list; PEXPIRETIME short; PEXPIRETIME string:3; HPEXPIRETIME hash FIELDS 2 a b";
        let replies: Vec<Value> = lines.split("; ").map(|line| wire.say(line)).collect();
        (replies, seen(&mut wire))
    };
    let before = all();
    succeeds(first, "backup b");
    run(
        first,
        "SET string:1 wrong; DEL string:2 string:4; SADD string:4 x; EXPIRE string:3 9999; PERSIST short; INCR counter; \
                HSET hash a 7 c 3; SET set text; SREM large m1; SADD large more; LPOP list; RPUSH list d; EXPIRE list 9999; \
                ZADD zset 3 a 0 c; PERSIST zset; XADD stream 2-1 c d; XREADGROUP GROUP g c STREAMS stream >; \
                XADD empty 1-1 a b; SET siblings three; SET newer 1; SELECT 3; SET elsewhere wrong",
    );
    succeeds(second, "restore b replace match string:[12]");
    assert_eq!(
        second
            .wire()
            .say("DYNAMO.BACKUP")
            .field("keys-written")
            .int(),
        2
    );
    assert_eq!(
        first.wire().say("MGET string:1 string:2 counter").items(),
        ["1", "2", "42"].map(Value::from)
    );
    succeeds(second, "restore b replace");
    assert_eq!(first.wire().say("GETDEL newer"), "1".into());
    assert_eq!(all(), before);
    assert_eq!(first.wire().say("INCR counter").int(), 42);

    let whole = fs::read(file_of(third)).unwrap();
    fs::write(file_of(third), &whole[..whole.len() - 1]).unwrap();
    fails(second, "restore b replace", "add 'partial'");
    assert_eq!(first.wire().say("GET counter"), "42".into());
    succeeds(second, "restore b replace match counter partial");
    assert_eq!(first.wire().say("GET counter"), "41".into());
    for wrong in ["match a", "anew replace", "users match a", "replace match"] {
        fails(
            first,
            &format!("restore b {wrong}"),
            "redynamo restore [NAME]",
        );
        assert_eq!(
            first
                .wire()
                .say(&format!("DYNAMO.RESTORE b {wrong}"))
                .error(),
            "ERR syntax error"
        );
    }
}

#[test]
fn a_restore_adds_users_and_functions_without_overwriting_existing_users() {
    let old = Cluster::of(1, &SMALL);
    let source = &old.nodes[0];
    load(source, "shop", "price", 1);
    run(
        source,
        "ACL SETUSER app on >a ~app:* +get; ACL SETUSER ops on >old; ACL SETUSER gone on >g; ACL DELUSER gone; \
                 ACL SETUSER default >locked",
    );
    succeeds(source, "backup b --pass locked");
    for line in ["restore b", "restore b anew"] {
        let mut new = Cluster::of(2, &SMALL);
        let [first, second] = &mut new.nodes[..] else {
            unreachable!()
        };
        copy(&source.dir.join("backups/b"), &first.dir.join("backups/b"));
        run(first, "ACL SETUSER ops on >new");
        let said = text(&succeeds(first, line).stderr);
        assert!(
            said.contains("default, ops. 'redynamo restore b users'"),
            "{said}"
        );
        let logins = |node: &Node| {
            ["app a", "ops new", "ops old", "gone g"].map(|login| logs_in(node, login))
        };
        assert_eq!(logins(second), [true, true, false, false], "{line}");
        let mut wire = second.wire();
        assert_eq!(wire.say("FCALL price 0").int(), 1);
        wire.say("AUTH app a");
        assert!(wire.say("GET other").error().starts_with("NOPERM"));

        succeeds(second, "restore b users");
        first.kill();
        second.kill();
        second.serve();
        assert_eq!(logins(second), [true, false, true, false], "{line}");
        assert!(second.wire().say("PING").error().starts_with("NOAUTH"));
    }
}

#[test]
fn a_restore_reverts_changed_users_and_functions_only_on_request() {
    let cluster = Cluster::of(1, &SMALL);
    let node = &cluster.nodes[0];
    for (library, function) in [("changed", "a"), ("deleted", "b"), ("renamed", "c")] {
        load(node, library, function, 1);
    }
    run(
        node,
        "SET k v; ACL SETUSER revoked on >r; ACL SETUSER ops on >o +@all",
    );
    succeeds(node, "backup b");
    run(
        node,
        "FUNCTION FLUSH; ACL DELUSER revoked; ACL SETUSER ops -acl; ACL SETUSER newer on >n",
    );
    load(node, "changed", "a", 2);
    load(node, "other", "c", 2);
    let results = || ["a", "b", "c"].map(|name| node.wire().call(&["FCALL", name, "0"]).int());
    succeeds(node, "restore b replace match *");
    let said = text(&succeeds(node, "restore b anew").stderr);
    assert!(
        said.contains("changed") && said.contains("renamed"),
        "{said}"
    );
    assert_eq!(results(), [2, 1, 2]);
    fails(node, "restore b replace", "Function c already exists");
    run(node, "FUNCTION DELETE other");
    succeeds(node, "restore b replace");
    assert_eq!(results(), [1, 1, 1]);

    fails(node, "restore b users --user ops --pass o", "acl|setuser");
    assert!(!logs_in(node, "revoked r"));
    succeeds(node, "restore b users");
    run(node, "AUTH revoked r; AUTH newer n; AUTH ops o; ACL LIST");
}

#[test]
fn a_restore_writes_only_what_is_chosen_and_permitted_and_names_what_it_skips() {
    const TEAM: &str = "--user team --pass t";
    let cluster = Cluster::of(1, &SMALL);
    let node = &cluster.nodes[0];
    let set_all = |value: &str| {
        let set = format!("MSET a:1 {value} a:2 {value} shared {value} theirs {value}");
        run(node, &format!("SELECT 1; {set}; SELECT 2; {set}"));
    };
    let values = || {
        let mut wire = node.wire();
        ["SELECT 1", "SELECT 2"].map(|select| {
            wire.say(select);
            let mut value = |key| wire.say(&format!("GETRANGE {key} 0 0")).text();
            ["a:1", "a:2", "shared", "theirs"].map(&mut value).concat()
        })
    };
    let said = |line: &str| text(&succeeds(node, &format!("restore b {line}")).stderr);
    set_all("o");
    load(node, "shop", "price", 1);
    run(
        node,
        "ACL SETUSER team on >t ~a:* %R~shared +@dynamo db=1 (~* +get); ACL SETUSER other on >o ~b:* +@dynamo",
    );
    succeeds(node, "backup b");
    set_all("n");
    load(node, "shop", "price", 2);

    run(node, "SELECT 1; DEL a:2");
    let dry = said("missing match a:* --db 1 --dry-run");
    assert_eq!(dry.lines().count(), 3, "{dry}");
    assert!(dry.contains("Would write \"a:2\" in database 1"), "{dry}");
    assert!(
        dry.contains("Skipped \"a:1\" in database 1: it exists"),
        "{dry}"
    );
    let mut other = node.wire();
    other.say("AUTH other o");
    assert!(other.say("DYNAMO.BACKUP").field("keys").items().is_empty());
    said("replace --dry-run");
    assert_eq!(values(), ["nnn", "nnnn"]);

    for refused in ["match theirs", "match shared", "--db 2", "match nothing"] {
        fails(
            node,
            &format!("restore b replace {refused} {TEAM}"),
            "no key matches",
        );
    }
    fails(node, &format!("restore b {TEAM}"), "NOPERM");
    fails(node, "restore b replace --db 16", "out of range");
    assert_eq!(
        said(&format!("replace {TEAM}")),
        "Skipped \"shared\" in database 1: this user may not write it\n\
         Left out, since this user may not change them: users, settings, functions, indexes\n"
    );
    assert_eq!(values(), ["oonn", "nnnn"]);
    said("replace --db 2");
    assert_eq!(values(), ["oonn", "oooo"]);
    assert_eq!(node.wire().say("FCALL price 0").int(), 2);
    let history = text(&succeeds(node, "events").stdout);
    assert!(
        history.contains("Restore of b began (replacing keys), by team at 127.0.0.1:"),
        "{history}"
    );
    assert!(!history.contains("missing keys"), "{history}");
}

#[test]
fn a_backup_is_compressed() {
    let cluster = Cluster::of(1, &SMALL);
    let (node, value) = (&cluster.nodes[0], "\0".repeat(1 << 20));
    node.wire().call(&["SET", "k", &value]);
    succeeds(node, "backup b");
    assert!(file_of(node).metadata().unwrap().len() < 20_000);
    run(node, "DEL k");
    succeeds(node, "restore b anew");
    assert!(node.wire().say("GET k").text() == value);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: needs a build of the previous release in REDYNAMO_FORMER"]
    fn old_and_new_nodes_both_restore_the_backup_of_a_mixed_version_cluster() {
        let shared = tempfile::tempdir().unwrap();
        for location in ["", shared.path().to_str().unwrap()] {
            let words = [&SMALL[..], &["--backup-location", location]].concat();
            let cluster = Cluster::placed(3, &words, |node| {
                if node.name == "node-1" {
                    node.build = Some(std::env::var_os("REDYNAMO_FORMER").unwrap().into());
                }
            });
            let (old, new) = (&cluster.nodes[0], &cluster.nodes[1]);
            fill(&mut old.wire());
            load(old, "shop", "price", 1);
            run(new, "ACL SETUSER app on >a");
            let before = seen(&mut old.wire());
            succeeds(new, "backup b");
            run(old, "FLUSHALL");
            succeeds(old, "restore b anew");
            assert!(seen(&mut new.wire()) == before);
            run(
                old,
                "INCR counter; SADD large more; SET hash text; FUNCTION FLUSH",
            );
            succeeds(new, "restore b replace");
            assert!(seen(&mut old.wire()) == before);
            assert_eq!(old.wire().say("FCALL price 0").int(), 1);
        }
    }
}

//! A backup is one moment of the cluster, with its settings.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use redynamo::base::rng::Rng;

use super::backup::{copy, text, wait_for_backup};
use super::bucket::{backups, fails, succeeds};
use super::process::{Cluster, Node, eventually};
use super::wire::{Value, Wire, request};

/// The long peer timeout lets a busy machine finish its snapshots.
const SMALL: [&str; 4] = ["--partitions", "64", "--peer-timeout-ms", "10000"];
const KEYS: u64 = 40;

fn names(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|key| format!("{prefix}:{key}")).collect()
}

/// Moves money between two accounts.
fn transfer(wire: &mut Wire, [from, to]: [u64; 2]) {
    let (from, to) = (format!("account:{from}"), format!("account:{to}"));
    let lines: [&[&str]; 4] = [&["MULTI"], &["DECR", &from], &["INCR", &to], &["EXEC"]];
    let replies = wire.pipeline(&lines.map(request));
    assert_eq!(replies[3].items().len(), 2, "{replies:?}");
}

fn move_job(wire: &mut Wire, [from, to]: [u64; 2]) {
    let reply = wire.say(&format!("LMOVE jobs:{from} jobs:{to} LEFT RIGHT"));
    assert!(!reply.is_error(), "{reply:?}");
}

/// Fills database 1 with one command, and empties it with another.
fn fill_and_flush(wire: &mut Wire, _: [u64; 2]) {
    let fill = format!("MSET {} 1", names("key").join(" 1 "));
    for line in ["SELECT 1", &fill, "FLUSHDB"] {
        assert_eq!(wire.say(line), "OK".into());
    }
}

/// Runs `back_up` while clients of `node` use commands over several partitions, none of which may fail.
fn under_load(node: &Node, back_up: impl FnOnce()) {
    let mut wire = node.wire();
    for (list, name) in names("jobs").iter().enumerate() {
        wire.say(&format!("RPUSH {name} {list}a {list}b"));
    }
    let (is_over, port) = (&AtomicBool::new(false), node.port);
    let counts = [(); 3].map(|()| AtomicU64::new(0));
    std::thread::scope(|scope| {
        let works: [fn(&mut Wire, [u64; 2]); 3] = [transfer, move_job, fill_and_flush];
        for (work, count) in works.into_iter().zip(&counts) {
            scope.spawn(move || {
                let (mut wire, mut rng) = (Wire::to(port), Rng::new(1));
                while !is_over.load(Ordering::SeqCst) {
                    work(&mut wire, [(); 2].map(|()| rng.below(KEYS)));
                    count.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            eventually("the clients have begun", || {
                counts.iter().all(|count| count.load(Ordering::SeqCst) > 2)
            });
            back_up();
        }));
        is_over.store(true, Ordering::SeqCst);
        ended.unwrap();
    });
}

#[track_caller]
fn assert_whole(node: &Node) {
    let mut wire = node.wire();
    let balances = wire.say(&format!("MGET {}", names("account").join(" ")));
    let balances = balances.items().iter().filter(|it| **it != Value::Nil);
    let balances: Vec<i64> = balances.map(|it| it.text().parse().unwrap()).collect();
    assert!(
        !balances.is_empty() && balances.iter().sum::<i64>() == 0,
        "{balances:?}"
    );
    let mut jobs = Vec::new();
    for name in names("jobs") {
        jobs.extend(
            wire.say(&format!("LRANGE {name} 0 -1"))
                .items()
                .iter()
                .map(Value::text),
        );
    }
    let count = jobs.len();
    jobs.sort();
    jobs.dedup();
    assert_eq!([count, jobs.len()], [2 * KEYS as usize; 2], "each job once");
    wire.say("SELECT 1");
    let filled = wire.say("DBSIZE").int();
    assert!([0, KEYS as i64].contains(&filled), "{filled} keys");
}

#[test]
fn a_backup_holds_only_whole_commands_and_transactions() {
    for (count, modes) in [
        (1, &["", " missing", " replace", " replace"][..]),
        (5, &[""]),
    ] {
        let shared = tempfile::tempdir().unwrap();
        let words = [
            &SMALL[..],
            &["--backup-location", shared.path().to_str().unwrap()],
        ]
        .concat();
        let old = Cluster::of(count, &words);
        under_load(&old.nodes[count - 1], || {
            for name in 0..modes.len() {
                succeeds(&old.nodes[0], &format!("backup {name}"));
            }
        });
        drop(old);
        let new = Cluster::of(1, &words);
        for (name, mode) in modes.iter().enumerate() {
            assert_eq!(new.nodes[0].wire().say("FLUSHALL"), "OK".into());
            succeeds(&new.nodes[0], &format!("restore {name}{mode}"));
            assert_whole(&new.nodes[0]);
        }
    }
}

#[test]
fn asking_one_node_or_all_of_them_backs_up_one_moment_of_all_nodes() {
    let (old, new) = (Cluster::of(3, &SMALL), Cluster::of(1, &SMALL));
    under_load(&old.nodes[2], || {
        for (name, asked) in [("one", &old.nodes[1..2]), ("all", &old.nodes[..])] {
            let mut wires: Vec<Wire> = asked.iter().map(Node::wire).collect();
            for wire in &mut wires {
                assert_eq!(wire.call(&["DYNAMO.BACKUP", name]), "OK".into());
            }
            for wire in &mut wires {
                assert_eq!(*wait_for_backup(wire).field("error"), Value::Nil);
            }
            let listed = backups(&old.nodes[0]).remove(0);
            assert!(
                listed["verified"] == 3 && listed["complete"] == true,
                "{listed}"
            );
            let ended = old
                .nodes
                .iter()
                .map(|node| wait_for_backup(&mut node.wire()));
            let cuts: Vec<String> = ended.map(|it| it.field("snapshot").text()).collect();
            assert!(cuts.iter().all(|it| *it == cuts[0]), "{cuts:?}");
        }
    });
    let node = &new.nodes[0];
    for (name, mode) in [("one", ""), ("all", " missing")] {
        let directory = |node: &Node| node.dir.join("backups").join(name);
        // Any two files of three are enough.
        for from in &old.nodes[1..] {
            copy(&directory(from), &directory(node));
        }
        node.wire().say("FLUSHALL");
        succeeds(node, &format!("restore {name}{mode}"));
        assert_whole(node);
    }
}

#[test]
fn files_of_different_moments_are_restored_only_with_the_partial_option() {
    let words = "--partitions 16 --replicas 1 --read-quorum 1 --write-quorum 1";
    let old = Cluster::of(2, &words.split(' ').collect::<Vec<_>>());
    let new = Cluster::of(1, &SMALL);
    let directory = |node: &Node| node.dir.join("backups/b");
    for (round, from) in old.nodes.iter().enumerate() {
        let values = names("key").join(&format!(" {round} "));
        from.wire().say(&format!("MSET {values} {round}"));
        succeeds(from, "backup b");
        copy(&directory(from), &directory(&new.nodes[0]));
    }
    fails(&new.nodes[0], "restore b", "lacks the files of node-1;");
    succeeds(&new.nodes[0], "restore b partial");
    assert_eq!(new.nodes[0].wire().say("DBSIZE").int(), KEYS as i64);
}

#[test]
fn a_restore_brings_the_cluster_wide_settings_that_no_operator_has_set() {
    let shared = tempfile::tempdir().unwrap();
    let cluster = |count, more: &str| {
        let words = format!(
            "--partitions 16 --backup-location {} {more}",
            shared.path().display()
        );
        Cluster::of(count, &words.split(' ').collect::<Vec<_>>())
    };
    let values = |node: &Node| {
        let names = [
            "timeout",
            "maxmemory-policy",
            "lfu-log-factor",
            "lfu-decay-time",
            "read-quorum",
            "write-quorum",
            "maxclients",
        ];
        let value = |name| {
            node.wire()
                .call(&["CONFIG", "GET", name])
                .field(name)
                .text()
        };
        names.map(value).join(" ")
    };
    let old = cluster(
        1,
        "--timeout 900 --replicas 5 --read-quorum 3 --write-quorum 4",
    );
    let source = &old.nodes[0];
    let set = "CONFIG SET maxmemory-policy allkeys-lfu lfu-log-factor 5 maxclients 99";
    assert_eq!(source.wire().say(set), "OK".into());
    source.wire().say("SET key value");
    succeeds(source, "backup b");

    let mut new = cluster(2, "--lfu-log-factor 20");
    let [first, second] = &mut new.nodes[..] else {
        unreachable!()
    };
    first.wire().say("CONFIG SET lfu-decay-time 7");
    fails(first, "restore b missing match other", "no key matches");
    assert_eq!(values(second), "0 noeviction 20 7 2 2 10000");
    let said = text(&succeeds(first, "restore b").stderr);
    let skipped =
        "lfu-decay-time, lfu-log-factor, read-quorum, write-quorum. 'redynamo restore b settings'";
    assert!(said.contains(skipped), "{said}");
    assert_eq!(values(second), "900 allkeys-lfu 20 7 2 2 10000");

    first.wire().say("ACL SETUSER ops on >o +@all -config|set");
    fails(
        first,
        "restore b settings --user ops --pass o",
        "config|set",
    );
    let said = text(&succeeds(first, "restore b settings").stderr);
    assert!(
        said.contains("do not fit") && said.contains("write-quorum"),
        "{said}"
    );
    first.kill();
    second.kill();
    assert_eq!(values(second.serve()), "900 allkeys-lfu 5 1 3 2 10000");

    let alike = cluster(1, "--replicas 5");
    succeeds(&alike.nodes[0], "restore b missing");
    assert_eq!(values(&alike.nodes[0]), "900 allkeys-lfu 5 1 3 4 10000");

    // Rolling keys back does not undo a later change of the settings.
    source.wire().say("CONFIG SET timeout 0");
    succeeds(source, "restore b replace");
    assert_eq!(values(source), "0 allkeys-lfu 5 1 3 4 99");
    succeeds(source, "restore b settings");
    assert_eq!(values(source), "900 allkeys-lfu 5 1 3 4 99");
}

//! Puts clusters into each runbook's state, and checks that `/ready`, `wait`, `status` and `doctor` match what clients observe.
//! The state of RedynamoNodeSick is in `sick.rs`, that of RedynamoArchiveBehind in `archive.rs`, and that of RedynamoLinkBehind
//! in `sites.rs`.

use std::collections::BTreeMap;
use std::fs;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::certificates::Certificates;
use super::damage::{files, flip, tool};
use super::faulty_link::{FaultyLink, RELAY_HOST};
use super::process::{Cluster, Node, TIMEOUT, eventually, signal};
use super::wire::{Value, request};

const PARTITIONS: usize = 8;
const SMALL: [&str; 2] = ["--partitions", "8"];

const ONE_MAY_FAIL: &str = "all keys can be read and written, 1 node may fail";
const NONE_MAY_FAIL: &str = "all keys can be read and written, no node may fail";
const DOWN: &str = "NO keys can be read or written";
const READ_ONLY: &str = "all keys can be read, NO keys can be written";
const DISK_FULL: &str = "RedynamoDiskNearlyFull";
const AT_MAX_DATA: &str = "RedynamoDataLimitReached";

fn cluster(count: usize, words: &[&str]) -> Cluster {
    let cluster = Cluster::of(count, &[&SMALL[..], words].concat());
    order(&cluster.nodes[0], "transfers");
    cluster
}

fn order(node: &Node, line: &str) -> String {
    let (is_done, said) = tool(node, &line.split(' ').collect::<Vec<_>>());
    assert!(is_done, "{line}: {said}");
    said
}

fn ok(node: &Node, line: &str) {
    assert_eq!(node.wire().say(line), Value::from("OK"), "{line}");
}

/// One key of each partition.
fn keys(node: &Node) -> Vec<String> {
    let names = || (0..64).map(|n| format!("k{n}"));
    let asked: Vec<_> = names()
        .map(|key| request(&["CLUSTER", "KEYSLOT", &key]))
        .collect();
    let slots = node.wire().pipeline(&asked);
    let partitions = slots
        .iter()
        .map(|slot| slot.int() as usize * PARTITIONS / 16_384);
    let keys: BTreeMap<_, _> = partitions.zip(names()).collect();
    assert_eq!(keys.len(), PARTITIONS);
    keys.into_values().collect()
}

/// Counts the partitions in which a command succeeds. Tries them concurrently, because a refusal may take seconds.
fn successes(node: &Node, command: &str) -> usize {
    let succeeds = |key: String| !node.wire().say(&command.replace("KEY", &key)).is_error();
    scope(|threads| {
        let tries: Vec<_> = keys(node)
            .into_iter()
            .map(|key| threads.spawn(move || succeeds(key)))
            .collect();
        tries
            .into_iter()
            .map(|it| usize::from(it.join().unwrap()))
            .sum()
    })
}

/// Returns a node's health report if it contradicts the expected state or the results of real reads and writes.
fn untruth(node: &Node, verdict: &str, findings: &[&str]) -> Option<String> {
    for subcommand in ["status", "doctor"] {
        let (is_well, said) = tool(node, &[subcommand]);
        let is_right = said
            .lines()
            .next()
            .is_some_and(|first| first.contains(verdict))
            && findings.iter().all(|finding| said.contains(finding))
            && is_well != said.contains("\nBAD ");
        if !is_right {
            return Some(said);
        }
    }
    let (info, ready) = (node.wire().say("INFO redynamo").text(), node.page("/ready"));
    let (written, read) = (successes(node, "SET KEY v"), successes(node, "GET KEY"));
    let share = |count| match count {
        0 => "none",
        PARTITIONS => "all",
        _ => "some",
    };
    // Clients must get through to a cluster that is full.
    let is_full = findings
        .iter()
        .any(|it| [DISK_FULL, AT_MAX_DATA].contains(it));
    let serves = 2 * if is_full { read } else { written.min(read) } >= PARTITIONS;
    let is_right = info.contains(&format!(
        "keys_readable:{}\r\nkeys_writable:{}",
        share(read),
        share(written)
    )) && ready.starts_with("HTTP/1.1 200") == serves
        && (serves || !tool(node, &["wait", "0"]).0);
    (!is_right).then(|| format!("{read} read, {written} written\n{ready}\n{info}"))
}

/// Waits until every node reports the expected state, and real reads and writes confirm it.
#[track_caller]
fn check(nodes: &[Node], verdict: &str, findings: &[&str]) {
    for node in nodes {
        let began = Instant::now();
        while let Some(said) = untruth(node, verdict, findings) {
            assert!(
                began.elapsed() < TIMEOUT,
                "{}: '{verdict}' with {findings:?} is due:\n{said}",
                node.name
            );
            sleep(Duration::from_millis(200));
        }
    }
}

#[test]
fn every_runbook_is_mentioned_in_this_test_file() {
    let tests = include_str!("states.rs");
    for page in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/runbooks")).unwrap() {
        let path = page.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        assert!(tests.contains(name), "{name}");
    }
}

#[test]
fn health_reports_track_node_failures_and_restarts() {
    let nodes = &mut cluster(3, &[]).nodes;
    check(nodes, ONE_MAY_FAIL, &[]);
    nodes[2].kill();
    check(&nodes[..2], NONE_MAY_FAIL, &["RedynamoNodeDown"]);
    nodes[1].terminate();
    // This state also covers the RedynamoWritesFailing runbook.
    check(
        &nodes[..1],
        DOWN,
        &["RedynamoQuorumAtRisk", "node-2 is unreachable"],
    );
    assert!(!tool(&nodes[0], &["doctor"]).1.contains("ok    all "));
    assert!(order(nodes[1].start(), "wait").contains("only 2 of 3 nodes are up"));
    check(&nodes[..2], NONE_MAY_FAIL, &[]);

    // After all nodes have stopped, the cluster needs two of them to serve again.
    nodes[..2].iter_mut().for_each(Node::kill);
    nodes[2].serve();
    check(&nodes[2..], DOWN, &[]);
    nodes[1].serve();
    check(&nodes[1..], NONE_MAY_FAIL, &[]);
    order(&nodes[2], "wait");
}

#[test]
fn another_node_can_be_stopped_safely_once_the_wait_subcommand_returns() {
    let nodes = &mut cluster(2, &[]).nodes;
    check(nodes, NONE_MAY_FAIL, &["3 copies are configured"]);
    let seed = format!("127.0.0.1:{}", nodes[1].peer_port);
    let mut third = Node::new(nodes[0].dir.parent().unwrap(), "node-3", &["--join", &seed]);
    order(third.start(), "wait");
    nodes[0].terminate();
    eventually("the other two serve", || {
        successes(&third, "SET KEY v") == PARTITIONS
    });

    // A join needs every member, so this one cannot end yet.
    let mut fourth = Node::new(nodes[0].dir.parent().unwrap(), "node-4", &["--join", &seed]);
    fourth.start();
    eventually("the new node lacks only its share", || {
        let (is_done, said) = tool(&fourth, &["wait", "0"]);
        assert!(!is_done, "{said}");
        said.contains("does not own its share of the data yet: node-1 is unreachable")
    });
    nodes[0].start();
    order(&fourth, "wait");
    let info = fourth.wire().say("INFO redynamo").text();
    let share = format!("partitions_owned:{}\r", PARTITIONS * 3 / 4);
    assert!(info.contains(&share), "{info}");
}

#[test]
fn health_reports_show_full_disks_and_refused_writes() {
    const FULL: &str = "CONFIG SET disk-free-min 900000gb";
    let nodes = &cluster(3, &[]).nodes;
    ok(&nodes[0], FULL);
    check(nodes, NONE_MAY_FAIL, &["RedynamoStoreFailed", DISK_FULL]);
    let (may_go_on, said) = tool(&nodes[2], &["wait", "0"]);
    assert!(
        !may_go_on && said.contains("node-1 takes no writes"),
        "{said}"
    );
    ok(&nodes[1], FULL);
    check(
        &nodes[2..],
        "NO keys can be",
        &[DISK_FULL, "node-2 takes no writes"],
    );
    assert_eq!(successes(&nodes[2], "SET KEY v"), 0);

    let single = &cluster(1, &[]).nodes;
    ok(&single[0], FULL);
    check(single, READ_ONLY, &[DISK_FULL]);
}

#[test]
fn with_all_disks_full_nodes_stay_ready_for_reads_and_deletions() {
    let nodes = &cluster(3, &[]).nodes;
    check(nodes, ONE_MAY_FAIL, &[]);
    let reserve = |bytes: u64| {
        nodes
            .iter()
            .for_each(|it| ok(it, &format!("CONFIG SET disk-free-min {bytes}")))
    };
    let free = nodes[0].figure("redynamo_disk_free_bytes");
    reserve(free / 2 * 3);
    check(nodes, READ_ONLY, &[DISK_FULL]);
    for node in nodes {
        assert_eq!(successes(node, "DEL KEY"), PARTITIONS);
        assert!(!tool(node, &["wait", "0"]).0);
    }
    reserve(free * 10);
    nodes
        .iter()
        .for_each(|it| it.wait_until_it_says("No writes are accepted"));
    check(nodes, READ_ONLY, &[DISK_FULL]);
}

#[test]
fn health_reports_show_that_max_data_is_reached_until_keys_are_deleted() {
    let nodes = &cluster(3, &["--max-data", "1mb"]).nodes;
    let flags = || {
        nodes
            .iter()
            .map(|it| it.figure("redynamo_data_limit_reached"))
            .sum::<u64>()
    };
    ok(&nodes[1], &format!("SET large {}", "v".repeat(2 << 20)));
    check(nodes, READ_ONLY, &[AT_MAX_DATA]);
    assert_eq!(flags(), 3);
    assert!(
        !tool(&nodes[0], &["doctor"])
            .1
            .contains("RedynamoQuorumAtRisk")
    );
    assert_eq!(nodes[2].wire().say("DEL large"), Value::Int(1));
    check(nodes, ONE_MAY_FAIL, &[]);
    eventually("the metric falls", || flags() == 0);
}

#[test]
fn doctor_names_the_settings_that_differ_between_the_files_of_nodes() {
    let nodes = &mut cluster(2, &[]).nodes;
    let words = "--requirepass hush --appendfsync always --peer-timeout-ms 1234";
    nodes[1].terminate();
    nodes[1].words.extend(words.split(' ').map(str::to_owned));
    nodes[1].start();
    eventually("all three are named", || {
        let said = tool(&nodes[0], &["doctor", "-a", "hush"]).1;
        let findings = [
            "'requirepass' differs: \"\" at node-1",
            "'appendfsync' differs",
            "'peer-timeout-ms' differs",
        ];
        findings.iter().all(|it| said.contains(it))
    });
}

#[test]
fn each_plan_says_how_many_failures_the_cluster_then_tolerates() {
    let zoned = |node: &mut Node| node.words.extend(["--zone".into(), node.name.clone()]);
    let nodes = &Cluster::placed(3, &SMALL, zoned).nodes;
    check(&nodes[..1], ONE_MAY_FAIL, &[]);
    for (change, then, warns) in [
        (
            "weight node-1 2",
            "3 copies of each key, 1 node or a whole zone may fail",
            false,
        ),
        (
            "zone node-1 node-2",
            "3 copies of each key, 1 node may fail",
            true,
        ),
        (
            "replicas 1 db 5",
            "1 copy of each key, no node may fail",
            true,
        ),
        (
            "leave node-3",
            "2 copies of each key, no node may fail",
            true,
        ),
        (
            "drain node-3 --yes",
            "2 copies of each key, no node may fail",
            true,
        ),
    ] {
        let said = tool(&nodes[0], &Vec::from_iter(change.split(' '))).1;
        assert!(
            said.lines()
                .any(|it| it.starts_with("tolerance-then") && it.ends_with(then)),
            "{said}"
        );
        assert_eq!(
            said.contains("Warning: the cluster will tolerate fewer"),
            warns,
            "{said}"
        );
    }
    check(&nodes[..1], NONE_MAY_FAIL, &[]);
}

#[test]
fn with_two_of_four_nodes_down_only_sloppy_quorums_keep_all_keys_writable() {
    let nodes = &mut cluster(4, &[]).nodes;
    check(&nodes[..1], ONE_MAY_FAIL, &[]);
    nodes[2..].iter_mut().for_each(Node::kill);
    let left = &nodes[..2];
    // This state covers the RedynamoHintsPilingUp runbook.
    check(left, "all keys can be written, but reads MAY MISS", &[]);
    assert!(
        left.iter()
            .any(|node| node.wire().say("DYNAMO.HINTS").field("count").int() > 0)
    );
    left.iter()
        .for_each(|node| ok(node, "CONFIG SET strict-databases all"));
    check(left, "ONLY SOME keys can be read and written", &[]);
}

#[test]
fn a_single_node_reports_non_fatal_alerts_and_keeps_serving() {
    let certificates = Certificates::new();
    certificates.authority.issue("node", 20).unwrap();
    let nodes = [certificates.node(&SMALL).0];
    let (node, mut wire) = (&nodes[0], nodes[0].wire());
    eventually("status counts the copies", || {
        tool(node, &["status"]).1.contains(" 1 copy of each")
    });
    fs::write(node.dir.join("backups"), "in the way").unwrap();
    wire.say("DYNAMO.BACKUP nightly");

    let puts: Vec<_> = (0..300)
        .map(|n| request(&["DYNAMO.PUT", &format!("s{}", n / 2), "-", &n.to_string()]))
        .collect();
    wire.pipeline(&puts);

    wire.call(&["SET", "blob", &"b".repeat(4_300_000)]);
    flip(&files(&node.dir.join("blobs"))[0], 2_000_000);
    ok(node, "DYNAMO.SCRUB NOW");

    let _idle: Vec<_> = (0..200).map(|_| node.wire()).collect();
    // Connections are accepted in order, so this reply proves that all earlier ones are open.
    node.wire().say("PING");
    let most = Some(node.figure("process_open_fds") + 40);
    prlimit(
        Pid::from_raw(node.pid().cast_signed()),
        Resource::Nofile,
        Rlimit {
            current: most,
            maximum: most,
        },
    )
    .unwrap();
    let findings = [
        "only one copy",
        "RedynamoCertificateExpiring",
        "RedynamoBackupFailed",
        "RedynamoTooManySiblings",
        "RedynamoDataDamaged",
        "RedynamoFileDescriptors",
    ];
    check(&nodes, NONE_MAY_FAIL, &findings);
}

#[test]
fn rows_lost_during_anti_entropy_are_reported_and_fetched_again() {
    let dir = tempfile::tempdir().unwrap();
    let options = [
        "--cluster-announce-ip",
        RELAY_HOST,
        "--peer-bind",
        "127.0.0.1",
    ];
    let mut first = Node::new(dir.path(), "node-1", &[&SMALL[..], &options].concat());
    let _link = FaultyLink::to(first.peer_port);
    first.serve();
    (0..100).for_each(|n| ok(&first, &format!("SET old:{n} v")));
    let seed = format!("{RELAY_HOST}:{}", first.peer_port);
    let mut second = Node::new(dir.path(), "node-2", &["--join", &seed]);
    order(second.start(), "wait");
    let nodes = [first, second];
    check(&nodes, NONE_MAY_FAIL, &["RedynamoSyncMissedRows"]);
    for node in &nodes {
        assert_eq!(node.wire().say("KEYS old:*").items().len(), 100);
    }
}

#[test]
fn doctor_names_the_acl_permission_that_it_lacks() {
    let nodes = &cluster(1, &["--user", "watcher on >hush +dynamo.nodes"]).nodes;
    let doctor = || {
        tool(
            &nodes[0],
            &["doctor", "--user", "watcher", "--pass", "hush"],
        )
    };
    let (is_well, said) = doctor();
    assert!(
        !is_well && said.lines().count() == 1 && said.contains("'info' command; grant"),
        "{said}"
    );
    ok(&nodes[0], "ACL SETUSER watcher +info");
    let (_, said) = doctor();
    assert!(
        said.contains(NONE_MAY_FAIL) && said.contains("+config|get"),
        "{said}"
    );
}

#[test]
fn admin_subcommands_have_taken_effect_on_all_nodes_when_they_return() {
    let nodes = &cluster(3, &[]).nodes;
    successes(&nodes[0], "SET KEY v");
    let mut wires: Vec<_> = nodes.iter().map(Node::wire).collect();
    for line in [
        "sync now",
        "layout stage weight node-2 2",
        "layout revert",
        "layout stage drain node-3",
        "layout COMMIT",
        "join node-3 weight 1 --yes",
        "replicas 2 --yes",
        "zone node-2 b --yes",
    ] {
        order(&nodes[0], line);
        assert_eq!(wires[0].say("DYNAMO.SYNC").field("wanted").int(), 0);
        for wire in &mut wires {
            let layout = wire.say("DYNAMO.LAYOUT");
            assert_eq!(*layout.field("change"), Value::Nil, "{line}");
            assert_eq!(
                layout.field("staged").items().len(),
                usize::from(line.contains("stage")),
                "{line}"
            );
        }
    }
}

mod long {
    use super::super::injection::{HANGS, Injection, SYNCS};
    use super::super::memory::long_text;
    use super::*;

    #[test]
    #[ignore = "long: waits for timeouts"]
    fn health_reports_show_a_hung_node() {
        let nodes = &cluster(3, &[]).nodes;
        signal(nodes[0].pid(), "STOP");
        check(
            &nodes[1..],
            NONE_MAY_FAIL,
            &["is silent", "RedynamoNodeSilent"],
        );
        let (is_done, said) = tool(&nodes[1], &["sync", "now"]);
        assert!(
            !is_done && said.contains("8 copies are not compared"),
            "{said}"
        );
        signal(nodes[0].pid(), "CONT");
        check(nodes, ONE_MAY_FAIL, &[]);
    }

    #[test]
    #[ignore = "long: four clusters"]
    fn reported_fault_tolerance_is_correct_for_each_quorum_setting() {
        for (words, verdicts) in [
            (
                "--read-quorum 1 --write-quorum 1",
                ["2 nodes may fail", ONE_MAY_FAIL, NONE_MAY_FAIL],
            ),
            (
                "--read-quorum 1 --write-quorum 2",
                [ONE_MAY_FAIL, NONE_MAY_FAIL, READ_ONLY],
            ),
            (
                "--read-quorum 1 --write-quorum 3",
                [NONE_MAY_FAIL, READ_ONLY, DOWN],
            ),
            ("--write-zones 2", [NONE_MAY_FAIL, READ_ONLY, DOWN]),
        ] {
            let nodes = &mut cluster(3, &words.split(' ').collect::<Vec<_>>()).nodes;
            order(&nodes[0], "zone node-3 b --yes");
            for verdict in verdicts {
                check(nodes, verdict, &[]);
                nodes.pop();
            }
        }
    }

    #[test]
    #[ignore = "long: needs libfaketime too"]
    fn health_reports_show_clock_skew() {
        let nodes = &mut cluster(3, &[]).nodes;
        let variables = [
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
            ("FAKETIME", "+60"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        nodes[2].terminate();
        nodes[2]
            .variables
            .extend(variables.map(|(name, value)| (name.into(), value.into())));
        nodes[2].serve();
        check(nodes, ONE_MAY_FAIL, &["RedynamoClockSkew"]);
    }

    #[test]
    #[ignore = "long: writes 100 MB to three nodes"]
    fn health_reports_show_full_table_indexes_until_maxmemory_is_raised() {
        let nodes = &cluster(3, &["--maxmemory", "128mb"]).nodes;
        let (mut wire, stem, mut added) = (nodes[0].wire(), long_text(60_000), 0);
        let began = Instant::now();
        loop {
            let reply = wire.call(&["SADD", "set", &format!("{added}{stem}")]);
            assert!(began.elapsed() < 5 * TIMEOUT, "after {added}: {reply:?}");
            if !reply.is_error() {
                added += 1;
            } else if reply.error().contains("table indexes need") {
                break;
            } else {
                sleep(Duration::from_millis(50));
            }
        }
        let warns = || {
            tool(&nodes[0], &["doctor"])
                .1
                .contains("RedynamoIndexMemory")
        };
        assert!(warns());
        for node in nodes {
            ok(node, "CONFIG SET maxmemory 1gb");
        }
        check(nodes, ONE_MAY_FAIL, &[]);
        assert!(!warns());
        // An earlier try to add the refused member may have had an unknown outcome.
        wire.call(&["SADD", "set", &format!("{added}{stem}")]);
        assert_eq!(wire.say("SCARD set"), Value::Int(added + 1));
    }

    #[test]
    #[ignore = "long: waits for two scheduled times"]
    fn health_reports_show_missed_scheduled_backups() {
        let nodes = &cluster(1, &[]).nodes;
        fs::write(nodes[0].dir.join("backups"), "in the way").unwrap();
        nodes[0]
            .wire()
            .call(&["CONFIG", "SET", "backup-schedule", "* * * * *"]);
        sleep(Duration::from_secs(90));
        check(nodes, NONE_MAY_FAIL, &["RedynamoBackupTooOld"]);
    }

    #[test]
    #[ignore = "long: each sync takes over a second; needs strace"]
    fn a_node_with_a_slow_disk_is_still_reported_as_available() {
        let nodes = &cluster(1, &[]).nodes;
        // This state covers the RedynamoSyncToDiskSlow runbook.
        let _slow = Injection::into(nodes[0].pid(), SYNCS, "delay_enter=1200000", &[]);
        check(nodes, NONE_MAY_FAIL, &[]);
        // This state covers the RedynamoSlow runbook.
        ok(&nodes[0], "CONFIG SET appendfsync always");
        check(nodes, NONE_MAY_FAIL, &[]);
    }

    #[test]
    #[ignore = "long: fills three segments of the log; needs strace"]
    fn health_reports_show_a_memtable_flush_backlog_until_it_clears() {
        let nodes = &cluster(1, &["--maxmemory", "256mb"]).nodes;
        let (node, mut wire) = (&nodes[0], nodes[0].wire());
        // The flush thread hangs when it deletes the first segment that it has flushed.
        let stuck = Injection::into(
            node.pid(),
            "unlink,unlinkat",
            HANGS,
            &files(&node.dir.join("journal")),
        );
        let batch = vec![request(&["RPUSH", "list", &"v".repeat(10_000)]); 100];
        eventually("two segments wait", || {
            wire.pipeline(&batch);
            wire.say("INFO everything")
                .text()
                .contains("storage_flushes_pending:2")
        });
        check(nodes, NONE_MAY_FAIL, &["RedynamoCompactionBacklog"]);
        drop(stuck);
        eventually("the finding ends", || {
            !tool(node, &["doctor"])
                .1
                .contains("RedynamoCompactionBacklog")
        });
    }

    #[test]
    #[ignore = "long: many restarts"]
    fn health_reports_track_a_node_that_is_isolated_and_then_wiped() {
        let nodes = &mut cluster(3, &["--sync-interval-ms", "1000"]).nodes;
        nodes[2].terminate();
        nodes[2]
            .words
            .extend(["--cluster-secret".into(), "other".into()]);
        nodes[2].serve();
        ok(&nodes[0], "DYNAMO.WEIGHT node-1 2");
        let verdict = "all keys can be read and written (but not at 1 node), no node may fail";
        let findings = [
            "RedynamoNetworkCut",
            "RedynamoSyncStalled",
            "RedynamoLayoutDisagreement",
            "'cluster-secret'",
        ];
        check(nodes, verdict, &findings);

        nodes[2].kill();
        fs::remove_dir_all(&nodes[2].dir).unwrap();
        nodes[2].start().wait_until_it_says("Not joined yet");
        check(
            &nodes[..1],
            NONE_MAY_FAIL,
            &["node-3 is starting", "'cluster-secret'"],
        );
        assert!(!tool(&nodes[0], &["doctor"]).1.contains("start it again"));

        // A wiped node and one intact node do not form a quorum.
        nodes[1..].iter_mut().for_each(Node::kill);
        nodes[2]
            .words
            .extend(["--cluster-secret".into(), String::new()]);
        nodes[2].serve();
        check(&nodes[2..], DOWN, &["node-3 is recovering its data"]);
        nodes[1].serve();
        check(nodes, ONE_MAY_FAIL, &[]);
    }
}

//! On the standalone port, `CONFIG SET`, `PUBLISH`, `MONITOR` and `CLIENT PAUSE` apply to the whole cluster.

use std::fs;

use redynamo::config::{SettingScope, Sources, table};

use super::cluster_mode::{cluster_of, modes};
use super::process::{Cluster, Node, SPREAD, eventually, signal};
use super::users::ok;
use super::wire::{Value, Wire, request};

/// Long timeouts that prevent false failure detection on a busy machine.
const PATIENT: [&str; 6] = [
    "--peer-timeout-ms",
    "20000",
    "--failure-timeout-ms",
    "20000",
    "--partitions",
    "16",
];

fn patient_cluster(count: usize) -> Cluster {
    Cluster::of(count, &[&PATIENT[..], &SPREAD].concat())
}

fn setting(node: &Node, name: &str) -> String {
    node.wire()
        .call(&["CONFIG", "GET", name])
        .field(name)
        .text()
}

fn settings(cluster: &Cluster, name: &str) -> Vec<String> {
    cluster.nodes.iter().map(|it| setting(it, name)).collect()
}

fn set(node: &Node, name: &str, value: &str) {
    assert_eq!(
        node.wire().call(&["CONFIG", "SET", name, value]),
        "OK".into()
    );
}

/// Reads `MONITOR` output up to `ECHO end`, and returns the commands without their prefixes.
fn monitored(monitor: &mut Wire) -> Vec<String> {
    std::iter::repeat_with(|| monitor.read().unwrap().text())
        .take_while(|line| !line.ends_with(r#""ECHO" "end""#))
        .map(|line| line.split_once("] ").unwrap().1.to_owned())
        .collect()
}

#[test]
fn a_cluster_wide_setting_applies_on_all_nodes_when_config_set_returns() {
    let mut cluster = patient_cluster(3);
    let (mut wire, mut listener) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
    listener.say("SUBSCRIBE __keyevent@0__:set");
    ok(
        &mut wire,
        &["CONFIG SET notify-keyspace-events KEA slowlog-max-len 7 LUA-time-limit 77"],
    );
    assert_eq!(settings(&cluster, "busy-reply-threshold"), ["77"; 3]);
    assert_eq!(settings(&cluster, "slowlog-max-len"), ["7", "128", "128"]);
    for key in (0..12).map(|n| format!("route{n}")) {
        wire.call(&["SET", &key, "v"]);
        assert_eq!(listener.read().unwrap().items()[2].text(), key);
    }
    assert!(
        wire.say("CONFIG SET strict-databases 3 write-quorum 4")
            .is_error()
    );
    assert_eq!(settings(&cluster, "strict-databases"), [""; 3]);
    for (at, value, expected) in [
        (0, "5 1 3", "5 1 3"),
        (1, "2 3 3", "2 3 3 5 1 3"),
        (2, "", ""),
    ] {
        set(&cluster.nodes[at], "database-quorum", value);
        assert_eq!(settings(&cluster, "database-quorum"), [expected; 3]);
    }
    set(&cluster.nodes[2], "write-quorum", "3");
    cluster.nodes[2].kill();
    eventually(
        "two nodes are too few",
        || matches!(wire.say("SET k v"), Value::Error(it) if it.contains("2 of 3 replicas")),
    );
}

#[test]
fn every_cluster_wide_setting_propagates_with_its_value_unchanged() {
    let load = |text: &str| {
        let stdin = Some(text.to_owned());
        Sources {
            stdin,
            ..Sources::default()
        }
        .load()
        .unwrap()
    };
    let other = "database-quorum 5 1 3\nstrict-databases 1 2\nnotify-keyspace-events KEAn\nbackup-schedule 0 3 * * *\n\
                 client-output-buffer-limit pubsub 1mb 0 0\nsentinel-master-name a b\nmaxmemory-policy allkeys-lfu";
    for (from, to) in [("", other), (other, "database-quorum 2 1 1")] {
        let (from, to) = (load(from), load(to));
        let shared = table::all().filter(|it| it.scope == SettingScope::Cluster);
        let mut texts: Vec<_> = shared
            .map(|it| from.cluster_text(it.name.as_bytes()).unwrap())
            .collect();
        let ignored = [
            ("requirepass", "x"),
            ("unknown", "1"),
            ("write-quorum", "4"),
        ];
        texts.extend(ignored.map(|(name, text)| (name.into(), text.into())));
        assert_eq!(to.adopt(&texts).len(), 7);
        assert_eq!(to.get(&["*"]), from.get(&["*"]));
    }
}

#[test]
fn settings_survive_a_cluster_restart_and_reach_restarted_and_new_nodes() {
    let mut cluster = patient_cluster(2);
    cluster.nodes[1].kill();
    ok(
        &mut cluster.nodes[0].wire(),
        &["CONFIG SET strict-databases all timeout 500"],
    );
    cluster.nodes[0].kill();
    set(cluster.nodes[1].serve(), "timeout", "600");
    assert_eq!(setting(cluster.nodes[0].serve(), "strict-databases"), "all");
    eventually("both have the later value of each", || {
        settings(&cluster, "strict-databases") == ["all"; 2]
            && settings(&cluster, "timeout") == ["600"; 2]
    });
    let dir = tempfile::tempdir().unwrap();
    let seed = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
    let own = ["--join", &seed, "--strict-databases", "3"];
    let mut new = Node::new(dir.path(), "new", &[&PATIENT[..], &own].concat());
    assert_eq!(setting(new.serve(), "strict-databases"), "all");
    new.wait_until_it_says("but the cluster's 'all' applies");
}

#[test]
fn a_config_file_overrides_config_set_only_if_the_file_was_edited() {
    let mut cluster = patient_cluster(2);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.conf");
    cluster.nodes[1].config_file = Some(file.clone());
    let restart = |cluster: &mut Cluster, text: &str| {
        cluster.nodes[1].terminate();
        fs::write(&file, text).unwrap();
        cluster.nodes[1].serve();
        settings(cluster, "timeout")
    };
    assert_eq!(restart(&mut cluster, "timeout 100"), ["0", "100"]);
    set(&cluster.nodes[0], "timeout", "0");
    assert_eq!(restart(&mut cluster, ""), ["0"; 2]);
    assert_eq!(restart(&mut cluster, "timeout 100"), ["0"; 2]);
    assert_eq!(restart(&mut cluster, "timeout 200"), ["200"; 2]);
    ok(
        &mut cluster.nodes[1].wire(),
        &[
            "CONFIG SET timeout 300",
            "CONFIG REWRITE",
            "CONFIG SET timeout 400",
        ],
    );
    let rewritten = fs::read_to_string(&file).unwrap();
    assert_eq!(restart(&mut cluster, &rewritten), ["400"; 2]);
}

#[test]
fn publish_counts_subscribers_on_all_nodes_without_waiting_for_peers() {
    let mut cluster = patient_cluster(2);
    let (mut wire, mut listener) = (cluster.nodes[0].wire(), cluster.nodes[1].wire());
    for (line, expected) in [
        ("SUBSCRIBE news", [1, 0]),
        ("PSUBSCRIBE n*", [2, 0]),
        ("PSUBSCRIBE x*", [2, 0]),
        ("SSUBSCRIBE news", [2, 1]),
        ("UNSUBSCRIBE", [1, 1]),
        ("RESET", [0, 0]),
    ] {
        // This round trip to the peer flushes earlier messages, which a new subscription could otherwise receive.
        wire.say("PUBSUB NUMPAT");
        listener.say(line);
        for (command, count) in ["PUBLISH", "SPUBLISH"].into_iter().zip(expected) {
            assert_eq!(wire.call(&[command, "news", "m"]).int(), count, "{line}");
            for key in ["a", "b", "c", "d"] {
                let script = "return redis.call(ARGV[1], 'news', 'm')";
                assert_eq!(wire.call(&["EVAL", script, "1", key, command]).int(), count);
            }
            (0..5 * count).for_each(|_| drop(listener.read().unwrap()));
        }
    }
    // Subscribe to more channels than fit into one peer message.
    let names = (0..5_000).map(|n| n.to_string());
    listener.call(
        &["SUBSCRIBE".to_owned()]
            .into_iter()
            .chain(names)
            .collect::<Vec<_>>(),
    );
    cluster.nodes[0].kill();
    let mut wire = cluster.nodes[0].serve().wire();
    signal(cluster.nodes[1].pid(), "STOP");
    let publishes: Vec<_> = (0..100)
        .map(|n| request(&["PUBLISH", &n.to_string(), "m"]))
        .collect();
    assert!(wire.pipeline(&publishes).iter().all(|it| it.int() == 1));
    signal(cluster.nodes[1].pid(), "CONT");
    drop(listener);
    eventually("a client that has left is not counted", || {
        wire.say("PUBLISH 1 m").int() == 0
    });
    let mut listener = cluster.nodes[1].wire();
    listener.say("SUBSCRIBE news");
    cluster.nodes[1].kill();
    eventually("nor is one of a dead node", || {
        wire.say("PUBLISH news m").int() == 0
    });
    cluster.nodes[1].serve();
    assert_eq!(wire.say("PUBLISH news m").int(), 0);
}

#[test]
fn a_monitor_sees_each_command_of_a_script_once_wherever_it_runs() {
    for nodes in [1, 3] {
        let cluster = patient_cluster(nodes);
        let (mut monitor, mut wire) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
        ok(&mut monitor, &["MONITOR"]);
        for n in 0..12 {
            // The undeclared key and `INFO` each force a re-evaluation.
            let last = ["PING", "DBSIZE", "INFO"][n % 3];
            let script =
                "redis.call('INCR', KEYS[1]) redis.call('GET', ARGV[1]) redis.call(ARGV[2])";
            wire.call(&[
                "EVAL",
                script,
                "1",
                &format!("a{n}"),
                &format!("b{n}"),
                last,
            ]);
            wire.say("ECHO end");
            let expected = [
                format!(r#""INCR" "a{n}""#),
                format!(r#""GET" "b{n}""#),
                format!(r#""{last}""#),
            ];
            assert_eq!(monitored(&mut monitor)[1..], expected);
        }
    }
}

#[test]
fn a_monitor_sees_the_clients_of_all_nodes_except_on_the_cluster_port() {
    let cluster = cluster_of(2);
    let (mut plain, mut own) = (cluster.nodes[0].wire(), Wire::to(modes(&cluster)[0]));
    ok(&mut plain, &["MONITOR"]);
    ok(&mut own, &["MONITOR"]);
    let mut wire = cluster.nodes[1].wire();
    ok(&mut wire, &["SET k v", "AUTH default hush"]);
    wire.call(&["ECHO", &"x".repeat(100_000)]);
    wire.say("ECHO end");
    let lines = monitored(&mut plain);
    assert_eq!(
        lines[..2],
        [r#""SET" "k" "v""#, r#""AUTH" "(redacted)" "(redacted)""#]
    );
    assert!(lines.len() == 3 && lines[2].ends_with(" more bytes)\""));
    cluster.nodes[0].wire().say("ECHO end");
    assert_eq!(monitored(&mut own), [""; 0]);
}

#[test]
fn client_pause_blocks_clients_on_all_nodes() {
    let cluster = patient_cluster(2);
    let [mut admin, mut writer, mut reader] = [0, 1, 1].map(|at| cluster.nodes[at].wire());
    ok(&mut admin, &["CLIENT PAUSE 600000 WRITE"]);
    writer.send(&request(&["SET", "k", "v"])).unwrap();
    eventually("the write waits", || {
        assert_eq!(reader.say("GET k"), Value::Nil);
        reader
            .say("INFO clients")
            .text()
            .contains("blocked_clients:1")
    });
    ok(&mut admin, &["CLIENT UNPAUSE"]);
    assert_eq!(writer.read().unwrap(), "OK".into());
}

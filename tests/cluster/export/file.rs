//! Exports to RDB files.

use std::io::Write;
use std::net::{Shutdown, TcpListener};
use std::path::Path;
use std::process::Output;
use std::{fs, thread};

use bytes::BytesMut;
use redynamo::executor::export::ExportSummary;
use redynamo::resp::{Protocol, encode};

use super::data::{LIBRARY, PATIENT, Writer, assert_same, let_expire};
use super::redis::{Redis, tool};
use crate::certificates::Certificates;
use crate::process::{Cluster, eventually, free_ports, program};
use crate::users::ok;
use crate::wire::{Value, Wire};

fn export(port: u16, file: &Path, words: &[&str]) -> Output {
    program()
        .arg("export")
        .arg(file)
        .args(["--port", &port.to_string()])
        .args(words)
        .output()
        .unwrap()
}

fn summary(run: &Output) -> String {
    let said = String::from_utf8_lossy(&run.stderr).into_owned();
    assert!(run.status.success(), "{said}");
    said
}

fn assert_refused(run: &Output, why: &str) {
    let said = String::from_utf8_lossy(&run.stderr);
    assert!(
        run.status.code() == Some(1) && said.contains(why) && said.lines().count() == 1,
        "{why}: {said}"
    );
}

#[test]
#[ignore = "needs redis-server"]
fn an_export_is_complete_with_one_node_down_and_fails_with_two_down() {
    let probe = Redis::start(&[]);
    let mut cluster = Cluster::of(4, PATIENT);
    let port = cluster.nodes[0].port;
    let dir = tempfile::tempdir().unwrap();
    let mut wire = Wire::to(port);
    let file = dir.path().join("all.rdb");
    Writer::new(probe.knows("HEXPIRE")).fill(&mut wire);
    wire.call(&["FUNCTION", "LOAD", LIBRARY]);
    wire.say("DYNAMO.PUT cart - milk");
    wire.say("DYNAMO.PUT cart - eggs");
    let_expire();
    let words: &[&str] = if probe.is_valkey() && probe.knows("HEXPIRE") {
        &["--rdb-version", "80"]
    } else {
        &[]
    };
    for _ in 0..2 {
        let said = summary(&export(port, &file, words));
        assert!(said.contains("that a normal read returns: 1\n"), "{said}");
        let redis = Redis::load(&file);
        assert_same(port, redis.port);
        assert_eq!(redis.wire().say("FCALL one 0"), Value::Int(1));
        cluster.nodes.pop().unwrap().kill();
    }
    assert_refused(&export(port, &file, words), "too few owners");
}

#[test]
#[ignore = "needs redis-server"]
fn an_export_that_contains_a_write_contains_all_earlier_acknowledged_writes() {
    const COUNTERS: usize = 16;
    let cluster = Cluster::of(3, PATIENT);
    let port = cluster.nodes[0].port;
    let dir = tempfile::tempdir().unwrap();
    let mut wire = cluster.nodes[1].wire();
    // Put keys in all partitions, so that many writes overlap the export.
    wire.say(&format!(
        "MSET{}",
        (0..2000)
            .map(|n| format!(" user:{n} v"))
            .collect::<String>()
    ));
    let exports = thread::spawn(move || {
        let counts = |_| {
            let file = dir.path().join("cut.rdb");
            summary(&export(port, &file, &[]));
            let redis = Redis::load(&file);
            (0..COUNTERS)
                .map(|n| redis.wire().say(&format!("INCRBY counter:{n} 0")).int())
                .collect()
        };
        (0..5).map(counts).collect::<Vec<Vec<i64>>>()
    });
    for n in (0..COUNTERS).cycle().take_while(|_| !exports.is_finished()) {
        wire.say(&format!("INCR counter:{n}")).int();
    }
    let files = exports.join().unwrap();
    assert!(files[0] < files[4], "the client wrote meanwhile");
    for counts in files {
        assert!(
            counts.is_sorted_by(|a, b| a >= b) && counts[0] - counts[COUNTERS - 1] <= 1,
            "{counts:?}"
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn an_export_never_contains_a_partial_mset() {
    let (cluster, dir) = (Cluster::of(5, PATIENT), tempfile::tempdir().unwrap());
    let keys = |client: usize, value: &str| {
        String::from_iter((0..64).map(|n| format!(" {client}:{n}{value}")))
    };
    let port = cluster.nodes[0].port;
    let exports = thread::spawn(move || {
        let values = |_| {
            let file = dir.path().join("cut.rdb");
            summary(&export(port, &file, &[]));
            let redis = Redis::load(&file);
            let mut wire = redis.wire();
            [0, 1, 2].map(|client| {
                Vec::from_iter((0..64).map(|n| wire.say(&format!("INCRBY {client}:{n} 0")).int()))
            })
        };
        Vec::from_iter((0..4).flat_map(values))
    });
    thread::scope(|scope| {
        for (client, node) in cluster.nodes.iter().enumerate().take(3) {
            let (mut wire, exports) = (node.wire(), &exports);
            scope.spawn(move || {
                for round in (1..).take_while(|_| !exports.is_finished()) {
                    wire.say(&format!("MSET{}", keys(client, &format!(" {round}"))));
                }
            });
        }
    });
    let found = exports.join().unwrap();
    assert!(found[0] < found[9], "the clients wrote meanwhile");
    for values in found {
        assert!(values.iter().all(|it| *it == values[0]), "{values:?}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn redis_cli_rdb_gets_all_keys_in_standalone_mode_and_one_shard_in_cluster_mode() {
    let modes: [u16; 2] = free_ports();
    let cluster = Cluster::placed(2, PATIENT, |node| {
        node.words.extend([
            "--cluster-port".to_owned(),
            modes[usize::from(node.name == "node-2")].to_string(),
        ]);
    });
    let dir = tempfile::tempdir().unwrap();
    cluster.nodes[0].wire().say(&format!(
        "MSET{}",
        (0..100).map(|n| format!(" k{n} v")).collect::<String>()
    ));
    let count = |port: u16, flag| {
        let file = dir.path().join(format!("{port}{flag}"));
        summary(
            &tool("cli")
                .args(["-p", &port.to_string(), flag])
                .arg(&file)
                .output()
                .unwrap(),
        );
        Redis::load(&file).wire().say("DBSIZE").int()
    };
    assert_eq!(
        ["--rdb", "--functions-rdb"].map(|flag| count(cluster.nodes[0].port, flag)),
        [100, 0]
    );
    eventually("the shares add up", || {
        modes.map(|port| count(port, "--rdb")).iter().sum::<i64>() == 100
    });
    assert!(summary(&export(modes[0], Path::new("-"), &[])).starts_with("Exported 100 keys"));
}

#[test]
fn export_defaults_to_the_oldest_lossless_rdb_version_and_reports_what_older_ones_omit() {
    let cluster = Cluster::of(1, &[]);
    let piped = |words| export(cluster.nodes[0].port, Path::new("-"), words);
    let mut wire = cluster.nodes[0].wire();
    wire.say("HSET h a 1 b 2");
    assert!(piped(&[]).stdout.starts_with(b"REDIS0009"));
    wire.call(&["FUNCTION", "LOAD", LIBRARY]);
    assert!(piped(&[]).stdout.starts_with(b"REDIS0010"));
    wire.say("HEXPIRE h 900 FIELDS 1 a");
    assert!(piped(&[]).stdout.starts_with(b"REDIS0012"));
    assert!(
        piped(&["--rdb-version", "80"])
            .stdout
            .starts_with(b"VALKEY080")
    );
    assert_eq!(
        summary(&piped(&["--rdb-version", "9"]))
            .matches("cannot hold: 1\n")
            .count(),
        2
    );
}

#[test]
#[ignore = "needs redis-server"]
fn listpack_lengths_are_encoded_for_the_requested_rdb_version() {
    let probe = Redis::start(&["--rdbcompression", "no"]);
    let cluster = Cluster::of(1, PATIENT);
    let port = cluster.nodes[0].port;
    let dir = tempfile::tempdir().unwrap();
    for port in [port, probe.port] {
        Wire::to(port).call(&[
            "XADD",
            "k",
            "1",
            "f",
            &"x".repeat(16_378),
            "g",
            &"y".repeat(2_097_146),
        ]);
    }
    let is_legacy = |rdb: &[u8]| rdb.windows(4).any(|bytes| bytes == b"x\0\xff\xff");
    for (version, legacy) in [("10", true), ("14", false), ("80", true), ("80.1", false)] {
        let run = export(port, Path::new("-"), &["--rdb-version", version]);
        assert_eq!(
            [
                is_legacy(&run.stdout),
                summary(&run).contains("Valkey 9.1: 1")
            ],
            [legacy; 2],
            "{version}"
        );
    }
    let version = match probe.wire().say("DUMP k") {
        Value::Text(payload) if is_legacy(&payload) => "10",
        _ if probe.is_valkey() => "80.1",
        _ => "14",
    };
    let file = dir.path().join("stream.rdb");
    summary(&export(port, &file, &["--rdb-version", version]));
    assert_same(port, Redis::load(&file).port);
}

#[test]
fn export_supports_tls_and_acl_users_and_reports_errors_in_one_line() {
    let certificates = Certificates::new();
    let (node, tls_port) = certificates.node(&["--tls-auth-clients", "no"]);
    let users = [
        "ACL SETUSER out on >pw +sync +replconf",
        "ACL SETUSER app on >pw ~* +@read",
        "ACL SETUSER one on >pw ~* +@all db=1",
    ];
    ok(&mut node.wire(), &users);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("all.rdb");
    summary(&export(
        tls_port,
        &file,
        &[
            "--tls",
            "--cacert",
            &certificates.path("ca.crt"),
            "--user",
            "out",
            "-a",
            "pw",
        ],
    ));
    let before = fs::read(&file).unwrap();

    assert_refused(
        &export(node.port, &file, &["--user", "out", "-a", "wrong"]),
        "password",
    );
    assert_refused(
        &export(node.port, &file, &["--user", "app", "-a", "pw"]),
        "NOPERM",
    );
    assert_refused(
        &export(node.port, &file, &["--user", "one", "-a", "pw"]),
        "NOPERM",
    );
    assert_refused(
        &export(node.port, &file, &["--rdb-version", "7"]),
        "9, 10, 11, 12, 14, 80 or 80.1",
    );
    assert_refused(
        &export(node.port, &dir.path().join("no/such.rdb"), &[]),
        "Cannot write",
    );
    assert_refused(
        &export(node.port, Path::new("/dev/full"), &[]),
        "No space left",
    );
    assert_refused(
        &export(node_that_sends(b"REDIS"), &file, &[]),
        "was interrupted",
    );
    assert_refused(
        &export(node_that_sends(b"REDIS0009\xffchecksum"), &file, &[]),
        "checksum is wrong",
    );
    assert_eq!(
        (
            fs::read(&file).unwrap(),
            fs::read_dir(&dir).unwrap().count()
        ),
        (before, 1)
    );
}

/// Starts a mock node that announces 18 bytes and then sends `snapshot`. Returns its port.
fn node_that_sends(snapshot: &'static [u8]) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut replies = BytesMut::from("+OK\r\n+OK\r\n\n\n");
        encode(
            &ExportSummary {
                bytes: 18,
                ..ExportSummary::default()
            }
            .to_reply(),
            Protocol::Resp3,
            &mut replies,
        );
        socket.write_all(&[&replies, snapshot].concat()).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        std::io::copy(&mut socket, &mut std::io::sink())
    });
    port
}

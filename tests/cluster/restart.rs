//! Clusters keep all data across clean shutdowns and kills. `tests/promises/restart.rs` shows that for a single node.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::damage::tool;
use super::process::{Cluster, Node, TIMEOUT, eventually};
use super::wire::{Value, Wire, request};

/// How a node is stopped: with SIGTERM or SIGKILL.
#[derive(Debug, Clone, Copy)]
enum End {
    Terminated,
    Killed,
}

const KEYS: usize = 2_000;

#[test]
fn the_first_writes_to_a_restarted_node_succeed() {
    let mut cluster = Cluster::of(3, &[]);
    for node in 0..3 {
        cluster.nodes[node].kill();
        cluster.nodes[node].start();
        let port = cluster.nodes[node].port;
        let began = Instant::now();
        let mut wire = loop {
            match Wire::open(port) {
                Ok(wire) => break wire,
                Err(error) => assert!(began.elapsed() < TIMEOUT, "{error}"),
            }
        };
        for n in 0..200 {
            assert_eq!(
                wire.call(&["SET", &format!("key:{n}"), "x"]),
                Value::from("OK")
            );
        }
        cluster.wait_until_whole();
    }
}

#[test]
fn a_cluster_keeps_all_data_when_all_nodes_restart() {
    let mut cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    let sets: Vec<_> = (0..KEYS)
        .map(|n| request(&["SET", &format!("key:{n}"), &n.to_string()]))
        .collect();
    let refused: Vec<Value> = wire
        .pipeline(&sets)
        .into_iter()
        .filter(|reply| *reply != Value::from("OK"))
        .collect();
    assert!(
        refused.is_empty(),
        "{} of {KEYS}: {:?}",
        refused.len(),
        refused[0]
    );
    for end in [End::Terminated, End::Killed] {
        for node in &mut cluster.nodes {
            match end {
                End::Terminated => assert_eq!(node.terminate().code(), Some(0)),
                End::Killed => node.kill(),
            }
        }
        cluster.nodes.iter_mut().for_each(|node| {
            node.start();
        });
        cluster
            .nodes
            .iter_mut()
            .for_each(Node::wait_until_it_answers);
        cluster.wait_until_whole();
        for node in &cluster.nodes {
            let mut wire = node.wire();
            assert_eq!(wire.say("DBSIZE"), Value::Int(KEYS as i64), "{end:?}");
            let gets: Vec<_> = (0..KEYS)
                .map(|n| request(&["GET", &format!("key:{n}")]))
                .collect();
            for (n, value) in wire.pipeline(&gets).into_iter().enumerate() {
                assert_eq!(value, Value::from(n.to_string().as_str()));
            }
        }
    }
}

#[test]
fn nodes_that_restart_at_new_addresses_reconnect_through_a_seed_node() {
    let mut cluster = Cluster::of(3, &[]);
    assert_eq!(cluster.nodes[2].wire().say("SET k v"), Value::from("OK"));
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate().code(), Some(0));
        node.move_elsewhere();
    }
    let seed = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
    for node in &mut cluster.nodes[1..] {
        node.words = vec!["--join".to_owned(), seed.clone()];
    }
    cluster.nodes.iter_mut().for_each(|node| {
        node.start();
    });
    cluster.wait_until_whole();
    for node in &cluster.nodes {
        assert_eq!(node.wire().say("GET k"), Value::from("v"));
        assert_eq!(node.wire().say("SET k v"), Value::from("OK"));
    }
}

/// Returns whether `node` considers the member named `other` live.
fn sees(node: &Node, other: &str) -> bool {
    let nodes = node.wire().say("DYNAMO.NODES");
    let found = nodes
        .items()
        .iter()
        .find(|one| one.field("name").text() == other)
        .unwrap();
    ["1", "t"].contains(&found.field("live").text().as_str())
}

fn wait_until(node: &Node, other: &str, live: bool) {
    let began = Instant::now();
    while sees(node, other) != live {
        assert!(
            began.elapsed() < TIMEOUT,
            "{} sees {other} otherwise",
            node.name
        );
        sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_node_delivers_its_hints_to_live_owners_before_it_shuts_down() {
    let words = [
        "--partitions",
        "16",
        "--replicas",
        "2",
        "--write-quorum",
        "1",
        "--read-quorum",
        "1",
    ];
    let mut cluster = Cluster::of(3, &words);
    let [first, second, third] = &mut cluster.nodes[..] else {
        panic!("three nodes")
    };
    third.kill();
    wait_until(first, "node-3", false);
    let value = "x".repeat(1_000);
    let sets: Vec<_> = (0..6_000)
        .map(|key| request(&["SET", &format!("key:{key}"), &value]))
        .collect();
    assert!(
        first
            .wire()
            .pipeline(&sets)
            .iter()
            .all(|reply| *reply == Value::from("OK"))
    );
    let kept = |node: &Node| node.wire().say("DYNAMO.HINTS").field("count").int();
    assert!(kept(first) > 500, "{}", kept(first));
    assert!(first.terminate().success());
    assert!(
        first
            .log()
            .contains("hints for unreachable owners remain on this node"),
        "{}",
        first.log()
    );

    first.serve();
    assert!(kept(first) > 500, "{}", kept(first));
    third.serve();
    wait_until(first, "node-3", true);
    assert!(first.terminate().success());
    [second, third].into_iter().for_each(Node::kill);
    first.serve();
    assert_eq!(kept(first), 0);
}

#[test]
fn a_killed_node_restores_counts_deadlines_and_blobs_from_its_checkpoints() {
    let mut cluster = Cluster::of(1, &["--partitions", "2"]);
    let (node, blob) = (&mut cluster.nodes[0], "b".repeat(4_300_000));
    let run = |node: &Node, line: &str, count: usize| {
        let one = |n: usize| {
            request(
                &line
                    .replace('#', &n.to_string())
                    .split(' ')
                    .collect::<Vec<_>>(),
            )
        };
        let replies = node
            .wire()
            .pipeline(&(0..count).map(one).collect::<Vec<_>>());
        assert!(!replies.iter().any(Value::is_error), "{line}");
    };
    run(node, "SET s# v EX 3600", 5_000);
    run(node, "HSET h# a 1 b 2", 500);
    node.wire().call(&["SET", "early", &blob]);
    // An orderly stop writes the checkpoints. The later changes are only in notes.
    node.terminate();
    node.serve();
    run(node, "DEL h#", 100);
    run(node, "ZADD z # m#", 3_000);
    node.wire().call(&["SET", "late", &blob]);
    run(node, "PEXPIRE s# 1500", 1_000);
    node.kill();
    let mut wire = node.serve().wire();
    eventually("1,000 keys expire", || {
        wire.say("INFO keyspace")
            .text()
            .contains("keys=4403,expires=4000")
    });
    let (is_done, output) = tool(node, &["scrub"]);
    assert!(is_done, "{output}");
    assert!(
        !node.log().contains("does not match its rows"),
        "{}",
        node.log()
    );
    assert!(
        ["early", "late"]
            .iter()
            .all(|key| wire.call(&["GET", key]).text() == blob)
    );
}

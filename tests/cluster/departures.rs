//! The `remove` and `leave` subcommands.

use std::fs::{self, File};
use std::process::Stdio;

use serde_json::Value as Json;

use super::bucket::succeeds;
use super::process::{Cluster, Node, eventually, program};

/// The exit code and the standard error of a subcommand that must not hang.
fn order(node: &Node, line: &str) -> (i32, String) {
    let path = node.dir.with_extension("err");
    let mut child = program()
        .args(line.split(' '))
        .args(["--port", &node.port.to_string()])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(&path).unwrap())
        .spawn()
        .unwrap();
    eventually(line, || child.try_wait().unwrap().is_some());
    (
        child.wait().unwrap().code().unwrap(),
        fs::read_to_string(path).unwrap(),
    )
}

fn members(node: &Node) -> Vec<Json> {
    let layout: Json = serde_json::from_slice(&succeeds(node, "layout --json").stdout).unwrap();
    layout["nodes"].as_array().unwrap().clone()
}

/// A cluster with data, of which only the first `live` nodes still run.
fn cluster(count: usize, live: usize) -> Cluster {
    let mut cluster = Cluster::of(count, &["--partitions", "16"]);
    let mut wire = cluster.nodes[0].wire();
    for key in 0..50 {
        assert_eq!(wire.say(&format!("SET key:{key} v")), "OK".into());
    }
    cluster.nodes[live..].iter_mut().for_each(Node::kill);
    eventually("the others are down", || {
        members(&cluster.nodes[0])
            .iter()
            .filter(|node| node["live"] == true)
            .count()
            == live
    });
    cluster
}

#[test]
fn several_dead_nodes_are_removed_together_after_a_warning() {
    let cluster = cluster(3, 1);
    let node = &cluster.nodes[0];
    for (line, why) in [
        ("remove node-2 node-3", "16 partitions lose a write quorum"),
        ("remove node-2 node-1 --yes", "is live"),
        ("remove node-2 nobody --yes", "there is no node nobody"),
    ] {
        let (code, said) = order(node, line);
        assert!(code == 1 && said.contains(why), "{line}: {said}");
    }
    assert!(
        node.wire()
            .say("DYNAMO.REMOVE node-2 node-3 node-1")
            .is_error()
    );
    assert_eq!(members(node).len(), 3);

    let (code, said) = order(node, "remove node-2 node-3 node-2 --yes");
    assert!(
        code == 0 && said.contains("acknowledged writes may be lost"),
        "{said}"
    );
    assert_eq!(members(node).len(), 1);
    assert_eq!(node.wire().say("SET key v"), "OK".into());
    node.wait_until_it_says("writes of 16 partitions may be lost");
}

#[test]
fn a_removal_blocked_by_another_dead_node_reports_that_node() {
    let cluster = cluster(4, 1);
    let node = &cluster.nodes[0];
    let (code, said) = order(node, "remove node-2 --yes");
    assert!(code == 1 && said.contains("node-3 is down too"), "{said}");
    assert!(!said.contains("lose a write quorum"), "{said}");
    let (code, said) = order(node, "remove node-3 --yes --partial");
    assert!(
        code == 0 && said.contains("'redynamo remove node-4'"),
        "{said}"
    );
    assert!(said.contains("lose a write quorum"), "{said}");
    let (code, said) = order(node, "remove node-4 --yes");
    assert!(
        code == 0 && said.contains("4 partitions have keys with no other copy"),
        "{said}"
    );
    assert_eq!(members(node)[0]["owned"], 16);
}

#[test]
fn removing_one_node_warns_of_data_loss_only_if_a_write_quorum_is_one() {
    let cluster = cluster(3, 2);
    let node = &cluster.nodes[0];
    assert!(!order(node, "remove node-3").1.contains("may be lost"));
    assert_eq!(
        node.wire()
            .call(&["CONFIG", "SET", "database-quorum", "5 1 1"]),
        "OK".into()
    );
    for line in [
        "remove node-3",
        "replace node-3 node-2",
        "layout stage remove node-3",
    ] {
        let (_, said) = order(node, line);
        assert!(
            said.contains("acknowledged writes may be lost with node-3"),
            "{line}: {said}"
        );
    }
}

#[test]
fn leave_sent_to_any_node_returns_only_after_the_member_has_left() {
    let mut cluster = cluster(4, 4);
    for (leaving, asked) in [(3, 0), (2, 2)] {
        let (code, said) = order(
            &cluster.nodes[asked],
            &format!("leave node-{} --yes", leaving + 1),
        );
        cluster.nodes[leaving].kill();
        assert_eq!(code, 0, "{said}");
        eventually("the others do not miss it", || {
            members(&cluster.nodes[0]).len() == leaving
        });
    }
}

#[test]
fn a_closed_output_pipe_does_not_abort_subcommands() {
    let cluster = cluster(3, 1);
    let node = &cluster.nodes[0];
    let export = format!("export {}", node.dir.with_extension("rdb").display());
    for (line, code) in [
        ("remove node-2", 1),
        ("remove node-2 node-3 --yes", 0),
        ("transfers", 0),
        ("ping", 0),
        ("--check-config", 0),
        ("statsu", 1),
        (&export, 0),
    ] {
        let (_, pipe) = std::io::pipe().unwrap();
        let status = program()
            .args(line.split(' '))
            .args(["--port", &node.port.to_string()])
            .stdin(Stdio::null())
            .stdout(pipe.try_clone().unwrap())
            .stderr(pipe)
            .status();
        assert_eq!(status.unwrap().code(), Some(code), "{line}");
    }
}

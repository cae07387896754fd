//! Which cluster a node belongs to: nodes that found one, lose their disks, or are told late which
//! node to join.

use std::fs;
use std::time::Instant;

use super::process::{Node, TIMEOUT};
use super::wire::Value;

fn at(node: &Node) -> String {
    format!("127.0.0.1:{}", node.peer_port)
}

/// Waits until a node answers a read so: it may be starting anew.
fn wait_for_value(node: &mut Node, key: &str, wanted: &str) {
    let began = Instant::now();
    loop {
        let read =
            super::wire::Wire::open(node.port).and_then(|mut wire| wire.try_call(&["GET", key]));
        if read.as_ref().is_ok_and(|read| *read == Value::from(wanted)) {
            return;
        }
        assert!(
            began.elapsed() < TIMEOUT && node.ended().is_none(),
            "{read:?}, {}",
            node.log()
        );
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}

/// Three nodes; the first was told of nobody.
fn founded_by_the_first(parent: &std::path::Path) -> [Node; 3] {
    let mut first = Node::new(parent, "first", &[]);
    first.serve();
    let join = at(&first);
    let [mut second, mut third] =
        ["second", "third"].map(|name| Node::new(parent, name, &["--join", &join]));
    second.serve();
    third.serve();
    assert_eq!(first.wire().say("SET k v"), Value::from("OK"));
    [first, second, third]
}

#[test]
fn the_first_node_that_lost_its_disk_returns_to_its_cluster_though_it_is_told_of_nobody() {
    let parent = tempfile::tempdir().unwrap();
    let [mut first, second, _third] = founded_by_the_first(parent.path());
    first.kill();
    fs::remove_dir_all(&first.dir).unwrap();
    first.serve();
    wait_for_value(&mut first, "k", "v");
    assert!(
        first.log().contains("this node begins anew, and joins"),
        "{}",
        first.log()
    );
    let nodes = second.wire().say("DYNAMO.NODES");
    assert_eq!(nodes.items().len(), 3, "{nodes:?}");
    assert_eq!(first.terminate().code(), Some(0), "{}", first.log());
}

#[test]
fn a_second_truth_that_was_written_to_is_not_served_and_not_thrown_away() {
    let parent = tempfile::tempdir().unwrap();
    let [mut first, mut second, mut third] = founded_by_the_first(parent.path());
    [&mut first, &mut second, &mut third]
        .into_iter()
        .for_each(Node::kill);
    fs::remove_dir_all(&first.dir).unwrap();
    first.serve();
    assert_eq!(
        first.wire().say("SET other truth"),
        Value::from("OK"),
        "the others are not there to be found"
    );
    second.start();
    third.start();
    for _ in 0..2 {
        assert_eq!(first.wait_for_the_end().code(), Some(1));
        let log = first.log();
        let line = log.trim_end().lines().last().unwrap();
        assert!(
            line.starts_with("This node is in two clusters (cluster id "),
            "{line}"
        );
        assert!(
            line.contains(&format!("--join {}", at(&second))) || line.contains("--join 127.0.0.1:"),
            "{line}"
        );
        // Nor is it served when a supervisor starts it again.
        first.start();
    }
    first.kill();
    first.words = vec!["--cluster-name".to_owned(), "mine".to_owned()];
    first.serve();
    assert_eq!(first.wire().say("GET other"), Value::from("truth"));
}

#[test]
fn a_node_that_was_alone_joins_when_it_is_told_to_if_it_is_empty_and_else_names_both_clusters() {
    let parent = tempfile::tempdir().unwrap();
    let mut first = Node::new(parent.path(), "first", &[]);
    first.serve();
    assert_eq!(first.wire().say("SET k v"), Value::from("OK"));
    let [mut empty, mut used] = ["empty", "used"].map(|name| Node::new(parent.path(), name, &[]));
    empty.serve();
    used.serve();
    assert_eq!(used.wire().say("SET own x"), Value::from("OK"));
    for node in [&mut empty, &mut used] {
        assert_eq!(node.terminate().code(), Some(0));
        node.words = vec!["--join".to_owned(), at(&first)];
    }
    empty.serve();
    wait_for_value(&mut empty, "k", "v");
    assert_eq!(used.start().wait_for_the_end().code(), Some(1));
    let log = used.log();
    let line = log.trim_end().lines().last().unwrap();
    assert!(
        line.contains("cluster id ") && line.contains(" is not ") && line.contains("holds data"),
        "{line}"
    );
    // Also if the node to join comes up only later.
    first.kill();
    used.serve();
    assert_eq!(used.wire().say("GET own"), Value::from("x"));
    first.serve();
    assert_eq!(used.wait_for_the_end().code(), Some(1), "{}", used.log());
}

#[test]
fn nodes_that_are_all_told_the_same_addresses_found_one_cluster_and_return_to_it() {
    let parent = tempfile::tempdir().unwrap();
    let mut nodes = ["a", "b", "c"].map(|name| Node::new(parent.path(), name, &[]));
    let join = nodes.each_ref().map(at).join(",");
    nodes.iter_mut().for_each(|node| {
        node.words = vec!["--join".to_owned(), join.clone()];
        node.start();
    });
    nodes
        .iter_mut()
        .for_each(|node| node.wait_until_it_answers());
    assert_eq!(nodes[0].wire().say("SET k v"), Value::from("OK"));
    assert_eq!(nodes[2].wire().say("DYNAMO.NODES").items().len(), 3);
    nodes[0].kill();
    fs::remove_dir_all(&nodes[0].dir).unwrap();
    nodes[0].serve();
    wait_for_value(&mut nodes[0], "k", "v");
    let founded: usize = nodes
        .iter()
        .map(|node| node.log().matches("Founded cluster").count())
        .sum();
    assert_eq!(founded, 1);
}

#[test]
fn who_cannot_join_hears_what_is_wrong_with_the_address_or_the_secret() {
    let parent = tempfile::tempdir().unwrap();
    let mut first = Node::new(parent.path(), "first", &["--cluster-secret", "right"]);
    first.serve();
    for (name, to, secret, why) in [
        ("clients", first.port, "right", "this is a port for clients"),
        (
            "secret",
            first.peer_port,
            "wrong",
            "the two sides do not have the same 'cluster-secret'",
        ),
    ] {
        let mut node = Node::new(
            parent.path(),
            name,
            &[
                "--join",
                &format!("127.0.0.1:{to}"),
                "--cluster-secret",
                secret,
            ],
        );
        node.start().wait_until_it_says("Not joined yet");
        assert!(node.log().contains(why), "{}", node.log());
        assert_eq!(node.terminate().code(), Some(0));
    }
}

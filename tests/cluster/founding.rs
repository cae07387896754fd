//! Cluster identity when nodes found a cluster, lose their disks, or get `--join` after running alone.

use std::fs;
use std::time::Instant;

use super::process::{Node, TIMEOUT, eventually, is_starting};
use super::wire::Value;

fn at(node: &Node) -> String {
    format!("127.0.0.1:{}", node.peer_port)
}

/// Waits until `GET key` returns `wanted`. Tolerates connection errors, because the node may be restarting.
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

/// Starts three nodes. The first has no `--join` and founds the cluster.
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
fn a_wiped_founding_node_rejoins_its_cluster_without_a_join_setting() {
    let parent = tempfile::tempdir().unwrap();
    let [mut first, second, _third] = founded_by_the_first(parent.path());
    first.kill();
    fs::remove_dir_all(&first.dir).unwrap();
    first.serve();
    wait_for_value(&mut first, "k", "v");
    assert!(
        first
            .log()
            .contains("it discards its own cluster, and joins"),
        "{}",
        first.log()
    );
    let nodes = second.wire().say("DYNAMO.NODES");
    assert_eq!(nodes.items().len(), 3, "{nodes:?}");
    assert_eq!(first.terminate().code(), Some(0), "{}", first.log());
}

#[test]
fn a_wiped_node_that_founded_a_second_cluster_exits_and_keeps_its_new_data() {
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
        // The node must also refuse to serve after a restart.
        first.start();
    }
    first.kill();
    first.words = vec!["--cluster-name".to_owned(), "mine".to_owned()];
    first.serve();
    assert_eq!(first.wire().say("GET other"), Value::from("truth"));
}

#[test]
fn a_standalone_node_can_join_another_cluster_only_if_it_is_empty() {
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
    // The conflict is also detected if the `--join` target starts later.
    first.kill();
    used.serve();
    assert_eq!(used.wire().say("GET own"), Value::from("x"));
    first.serve();
    assert_eq!(used.wait_for_the_end().code(), Some(1), "{}", used.log());
}

#[test]
fn nodes_with_the_same_join_list_form_one_cluster_and_rejoin_after_a_wipe() {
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
fn a_failed_join_logs_whether_the_port_or_the_secret_is_wrong() {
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

fn found_by_majority(node: &mut Node, join: &str) {
    let words = [
        "--partitions",
        "16",
        "--found-by-majority",
        "yes",
        "--join",
        join,
    ];
    node.words = words.map(str::to_owned).into();
}

#[test]
fn with_found_by_majority_a_wiped_first_node_waits_for_its_old_cluster() {
    let parent = tempfile::tempdir().unwrap();
    let mut nodes = ["a", "b", "c"].map(|name| Node::new(parent.path(), name, &[]));
    let join = nodes.each_ref().map(at).join(",");
    nodes
        .iter_mut()
        .for_each(|node| found_by_majority(node, &join));
    let [a, b, c] = &mut nodes;
    b.start().wait_until_it_says("Not joined yet");
    // Two of three nodes are enough to found the cluster.
    a.serve();
    b.wait_until_it_answers();
    c.serve();
    eventually("all have the key", || {
        c.wire().say("DYNAMO.WITH W 3 SET k v") == "OK".into()
    });
    nodes.iter_mut().for_each(Node::kill);

    let [a, b, c] = &mut nodes;
    fs::remove_dir_all(&a.dir).unwrap();
    let before = a.log().len();
    a.start();
    eventually("it waits", || {
        a.log()[before..].contains("Not founding a cluster yet: 1 of the 3")
    });
    assert!(is_starting(&a.wire().say("SET other truth")));
    assert!(a.page("/ready").starts_with("HTTP/1.1 503"));
    b.start();
    c.start();
    wait_for_value(a, "k", "v");
    let logs = nodes.each_ref().map(Node::log).concat();
    assert_eq!(logs.matches("Founded cluster").count(), 1);
}

#[test]
fn founding_a_cluster_by_majority_counts_a_node_with_two_addresses_only_once() {
    let parent = tempfile::tempdir().unwrap();
    let mut nodes = ["a", "b", "c"].map(|name| Node::new(parent.path(), name, &[]));
    let join = nodes.each_ref().map(at).join(",");
    let join = format!("{join},localhost:{}", nodes[1].peer_port);
    nodes
        .iter_mut()
        .for_each(|node| found_by_majority(node, &join));
    let [a, b, c] = &mut nodes;
    b.start().wait_until_it_says("Not joined yet");
    a.start()
        .wait_until_it_says("Not founding a cluster yet: 2 of the 4");
    c.words
        .extend(["--cluster-secret", "other"].map(str::to_owned));
    c.start();
    a.wait_until_it_says("do not have the same 'cluster-secret'");
    assert!(is_starting(&a.wire().say("PING")));
    c.kill();
    found_by_majority(c, &join);
    c.start();
    nodes.iter_mut().for_each(Node::wait_until_it_answers);
    let founded = nodes
        .each_ref()
        .map(|node| node.log().contains("Founded cluster"));
    assert_eq!(founded, [true, false, false]);
}

#[test]
fn startup_fails_if_the_found_by_majority_setting_is_given_without_join_addresses() {
    let parent = tempfile::tempdir().unwrap();
    let mut node = Node::new(parent.path(), "a", &["--found-by-majority", "yes"]);
    assert!(!node.start().wait_for_the_end().success());
    assert!(
        node.log()
            .contains("needs the nodes of the cluster in 'join'")
    );
}

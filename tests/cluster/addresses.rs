//! Nodes that restart at new or swapped addresses: see rule 15 (identity).

use std::fs;
use std::mem::swap;
use std::process::Command;

use super::process::{Cluster, Node, eventually, free_ports, program};

const STRICT: [&str; 4] = ["--strict-databases", "all", "--partitions", "16"];

/// Swaps all ports of two nodes that are down.
fn swap_addresses(cluster: &mut Cluster, one: usize, other: usize) {
    let [one, other] = cluster.nodes.get_disjoint_mut([one, other]).unwrap();
    swap(&mut one.port, &mut other.port);
    swap(&mut one.peer_port, &mut other.peer_port);
    swap(&mut one.admin_port, &mut other.admin_port);
}

/// Returns the names of the members that `node` considers live, including itself.
fn live(node: &Node) -> Vec<String> {
    let members = node.wire().say("DYNAMO.NODES");
    let live = members
        .items()
        .iter()
        .filter(|it| it.field("live").int() == 1);
    let mut names: Vec<String> = live.map(|it| it.field("name").text()).collect();
    names.sort();
    names
}

/// Waits until each node reaches all others and can write to all owners of a key.
fn wait_until_healed(nodes: &mut [Node]) {
    let count = nodes.len();
    let write = format!("DYNAMO.WITH W {} SET k v", count.min(3));
    for node in nodes {
        node.wait_until_it_answers();
        eventually("it reaches all", || live(node).len() == count);
        eventually("all owners take a write", || {
            node.wire().say(&write) == "OK".into()
        });
    }
}

fn start_and_heal(nodes: &mut [Node]) {
    for node in &mut *nodes {
        node.start();
    }
    wait_until_healed(nodes);
}

/// Starts a cluster with strict quorums and one key. Its nodes restart without `--join`.
fn cluster_of(count: usize, place: impl Fn(&mut Node)) -> Cluster {
    let mut cluster = Cluster::placed(count, &STRICT, place);
    wait_until_healed(&mut cluster.nodes);
    for node in &mut cluster.nodes {
        node.words.truncate(STRICT.len());
    }
    cluster
}

/// Runs a subcommand, and returns whether it succeeded and its output.
fn tool(node: &Node, words: &[&str]) -> (bool, String) {
    let output = program()
        .args(words)
        .args(["--port", &node.port.to_string()])
        .output()
        .unwrap();
    (
        output.status.success(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

#[test]
fn a_node_at_another_members_address_is_not_counted_twice_in_a_quorum() {
    let mut cluster = cluster_of(3, |_| {});
    cluster.nodes.iter_mut().for_each(Node::kill);
    swap_addresses(&mut cluster, 0, 1);
    // A node tries to connect to all members before it serves clients.
    let alone = cluster.nodes[0].serve();
    assert_eq!(live(alone), ["node-1"]);
    let reply = alone.wire().say("SET k new");
    assert!(reply.error().starts_with("NOREPLICAS"), "{reply:?}");
    alone.wait_until_it_says("this address leads to the connecting node itself");
}

/// Restarts the second node at the third node's address, then the third node at a new address.
fn displace_the_third(cluster: &mut Cluster, meanwhile: impl Fn(&Node)) {
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    swap_addresses(cluster, 1, 2);
    cluster.nodes[1].serve();
    let first = &cluster.nodes[0];
    eventually("the first has dialled the address of the third", || {
        first.log().contains("the node at this address is node-2") || live(first).len() == 3
    });
    eventually("it reaches the second alone", || {
        live(first) == ["node-1", "node-2"]
    });
    meanwhile(first);
    cluster.nodes[2].move_elsewhere();
    cluster.nodes[2].serve();
}

#[test]
fn a_member_whose_address_was_taken_is_reported_down_and_can_rejoin() {
    let mut cluster = cluster_of(3, |_| {});
    displace_the_third(&mut cluster, |first| {
        let taken = "the node at this address is node-2";
        eventually("status misses the third", || {
            let (is_well, said) = tool(first, &["status"]);
            assert!(!is_well && !said.contains("3 of 3 nodes answer"), "{said}");
            said.contains("2 of 3 nodes answer") && said.contains(taken)
        });
        let (is_whole, said) = tool(first, &["backup", "nightly"]);
        assert!(!is_whole && said.contains(taken), "{said}");
    });
    wait_until_healed(&mut cluster.nodes);
}

#[test]
fn two_nodes_that_swap_addresses_reconnect_after_separate_restarts() {
    let mut cluster = cluster_of(2, |_| {});
    cluster.nodes.iter_mut().for_each(Node::kill);
    swap_addresses(&mut cluster, 0, 1);
    for node in &mut cluster.nodes {
        assert_eq!(live(node.serve()).len(), 1);
        node.terminate();
    }
    start_and_heal(&mut cluster.nodes);
}

#[test]
fn nodes_that_all_change_address_reconnect_through_partial_join_lists() {
    let mut cluster = cluster_of(4, |_| {});
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::move_elsewhere);
    // Only the second node has seeds in both pairs of nodes, and it connects to the first before the other pair starts.
    for (at, seed) in [(1, 0), (1, 2), (3, 2)] {
        let address = format!("127.0.0.1:{}", cluster.nodes[seed].peer_port);
        cluster.nodes[at]
            .words
            .extend(["--join".to_owned(), address]);
    }
    for node in &mut cluster.nodes {
        node.serve();
    }
    wait_until_healed(&mut cluster.nodes);
}

#[test]
#[ignore = "needs unshare, as root"]
fn members_reconnect_when_their_host_names_resolve_to_new_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let (hosts, wrapper) = (dir.path().join("hosts"), dir.path().join("with-hosts"));
    let script = format!(
        "#!/bin/sh\nexec unshare -m sh -c 'mount --bind \"$0\" /etc/hosts && exec \"$@\"' '{}' '{}' \"$@\"\n",
        hosts.display(),
        program().get_program().display()
    );
    // `install` writes the executable. If this process did, a parallel test's child could inherit the descriptor and cause
    // ETXTBSY.
    let source = dir.path().join("script");
    fs::write(&source, script).unwrap();
    let installed = Command::new("install").args([&source, &wrapper]).status();
    assert!(installed.unwrap().success());
    let resolve = |[a, b]: [u8; 2]| {
        let lines = format!("127.0.0.{a} a.test all.test\n127.0.0.{b} b.test all.test\n");
        fs::write(&hosts, lines).unwrap();
    };
    let [port] = free_ports();
    let mut nodes = ["a", "b"].map(|name| Node::new(dir.path(), name, &[]));
    let move_to = |nodes: &mut [Node], hosts: [u8; 2], by_name: bool| {
        for (node, host) in nodes.iter_mut().zip(hosts) {
            node.kill();
            let names = if by_name {
                format!(
                    "--join a.test:{port} --cluster-announce-ip {}.test",
                    node.name
                )
            } else {
                format!("--join all.test:{port}")
            };
            let words =
                format!("--partitions 16 --cluster-secret s --peer-bind 127.0.0.{host} {names}");
            node.words = words.split(' ').map(str::to_owned).collect();
            (node.peer_port, node.build) = (port, Some(wrapper.clone()));
        }
    };
    resolve([2, 3]);
    move_to(&mut nodes, [2, 3], true);
    start_and_heal(&mut nodes);

    // The host names are updated only after the nodes have restarted at their new addresses.
    move_to(&mut nodes, [3, 2], true);
    for node in &mut nodes {
        assert_eq!(live(node.serve()).len(), 1);
    }
    resolve([3, 2]);
    wait_until_healed(&mut nodes);

    // Only the shared host name `all.test` is updated to the new addresses.
    move_to(&mut nodes, [3, 2], false);
    start_and_heal(&mut nodes);
    move_to(&mut nodes, [4, 5], false);
    let lines = "127.0.0.9 a.test b.test\n127.0.0.4 all.test\n127.0.0.5 all.test\n";
    fs::write(&hosts, lines).unwrap();
    start_and_heal(&mut nodes);
}

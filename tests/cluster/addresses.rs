//! Nodes that return at other addresses, also at each other's: see rule 15 (identity).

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

/// The members that a node takes for live, itself included.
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

/// Waits until each node reaches all others, and all owners take a write through it.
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

/// A strict cluster that holds a key. Its nodes will start without `join`.
fn cluster_of(count: usize, place: impl Fn(&mut Node)) -> Cluster {
    let mut cluster = Cluster::placed(count, &STRICT, place);
    wait_until_healed(&mut cluster.nodes);
    for node in &mut cluster.nodes {
        node.words.truncate(STRICT.len());
    }
    cluster
}

/// Whether a subcommand succeeds, and what it prints.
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
fn a_node_at_the_address_of_another_member_does_not_count_for_both() {
    let mut cluster = cluster_of(3, |_| {});
    cluster.nodes.iter_mut().for_each(Node::kill);
    swap_addresses(&mut cluster, 0, 1);
    // It has dialled all members before it serves.
    let alone = cluster.nodes[0].serve();
    assert_eq!(live(alone), ["node-1"]);
    let reply = alone.wire().say("SET k new");
    assert!(reply.error().starts_with("NOREPLICAS"), "{reply:?}");
    alone.wait_until_it_says("this address leads to the dialling node itself");
}

/// The second node takes the address of the third, which then returns at a new one.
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
fn a_member_whose_address_was_taken_is_missed_and_can_return() {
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
fn two_nodes_that_swap_addresses_meet_although_each_has_restarted_alone() {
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
fn nodes_that_all_move_and_meet_in_two_groups_become_one_cluster() {
    let mut cluster = cluster_of(4, |_| {});
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::move_elsewhere);
    // Only the second knows both groups, and it has met the first before the others start.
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
fn host_names_that_resolve_anew_lead_to_the_right_members() {
    let dir = tempfile::tempdir().unwrap();
    let (hosts, wrapper) = (dir.path().join("hosts"), dir.path().join("with-hosts"));
    let script = format!(
        "#!/bin/sh\nexec unshare -m sh -c 'mount --bind \"$0\" /etc/hosts && exec \"$@\"' '{}' '{}' \"$@\"\n",
        hosts.display(),
        program().get_program().display()
    );
    // Another process writes the executable: a child of a parallel test could inherit it open, and it would be "busy".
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

    // The names follow the nodes late.
    move_to(&mut nodes, [3, 2], true);
    for node in &mut nodes {
        assert_eq!(live(node.serve()).len(), 1);
    }
    resolve([3, 2]);
    wait_until_healed(&mut nodes);

    // Only one name for all nodes follows them.
    move_to(&mut nodes, [3, 2], false);
    start_and_heal(&mut nodes);
    move_to(&mut nodes, [4, 5], false);
    let lines = "127.0.0.9 a.test b.test\n127.0.0.4 all.test\n127.0.0.5 all.test\n";
    fs::write(&hosts, lines).unwrap();
    start_and_heal(&mut nodes);
}

mod long {
    use std::path::PathBuf;

    use super::*;

    /// Runs 0.2.0 on the node of this name.
    fn with_0_2_0(name: &str) -> Cluster {
        let former = std::env::var_os("REDYNAMO_FORMER").map(PathBuf::from);
        let former = former.expect("REDYNAMO_FORMER names a build of 0.2.0 (commit 47040cb)");
        cluster_of(3, |node| {
            node.build = (node.name == name).then(|| former.clone())
        })
    }

    #[test]
    #[ignore = "long: needs a build of 0.2.0 in REDYNAMO_FORMER"]
    fn a_node_of_0_2_0_gets_no_link_to_another_member_than_it_dials() {
        let mut cluster = with_0_2_0("node-1");
        displace_the_third(&mut cluster, |_| {});
        wait_until_healed(&mut cluster.nodes);
    }

    #[test]
    #[ignore = "long: needs a build of 0.2.0 in REDYNAMO_FORMER"]
    fn a_node_of_0_2_0_does_not_count_for_the_member_whose_address_it_has() {
        let mut cluster = with_0_2_0("node-2");
        cluster.nodes[1..].iter_mut().for_each(Node::kill);
        swap_addresses(&mut cluster, 1, 2);
        cluster.nodes[1].serve();
        let first = &cluster.nodes[0];
        first.wait_until_it_says("the node at this address is node-2");
        eventually("it reaches the second alone", || {
            live(first) == ["node-1", "node-2"]
        });
    }
}

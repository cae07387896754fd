//! Three nodes lose no confirmed write when one fails, and tell Sentinel's clients where to go.

use support::process::{Cluster, Node, eventually};
use support::wire::Wire;

use super::client::{assert_written, insist, write_around};

/// The port of the node that orders all commands, as `node` tells it to Sentinel's clients.
fn master(node: &Node) -> Option<u16> {
    let reply = node.wire().say("SENTINEL get-master-addr-by-name mymaster");
    (!reply.is_error()).then(|| reply.items()[1].text().parse().unwrap())
}

/// Waits until these nodes name the same one among them as the master, and returns its port.
fn agreed_master(nodes: &[Node]) -> u16 {
    let mut named = None;
    eventually("all name the same master", || {
        named = master(&nodes[0]);
        nodes.iter().any(|it| Some(it.port) == named) && nodes.iter().all(|it| master(it) == named)
    });
    named.unwrap()
}

/// Starts three nodes, of which the first is the master.
fn three_nodes() -> Cluster {
    let mut cluster = Cluster::of(3, &["--sentinel-master-name", "mymaster"]);
    let master = agreed_master(&cluster.nodes);
    cluster.nodes.sort_by_key(|node| node.port != master);
    cluster
}

#[test]
fn confirmed_writes_survive_the_master_which_catches_up_when_it_returns() {
    let mut cluster = three_nodes();
    let count = write_around(&mut cluster.nodes[1].wire(), || cluster.nodes[0].kill());
    assert_written(&mut cluster.nodes[2].wire(), count);

    cluster.nodes[0].serve();
    cluster.wait_until_whole();
    cluster.nodes[1].kill();
    assert_written(&mut cluster.nodes[0].wire(), count);
}

#[test]
fn sentinel_names_a_successor_that_has_the_data_and_takes_writes() {
    let mut cluster = three_nodes();
    insist(&mut cluster.nodes[0].wire(), "SET k before");
    cluster.nodes[0].kill();
    let mut wire = Wire::to(agreed_master(&cluster.nodes[1..]));
    assert_eq!(insist(&mut wire, "GET k"), "before".into());
    assert_eq!(insist(&mut wire, "SET k after"), "OK".into());
}

#[test]
fn a_node_without_a_majority_refuses_commands_until_it_has_one_again() {
    let mut cluster = three_nodes();
    let mut wire = cluster.nodes[0].wire();
    insist(&mut wire, "SET k v");
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    assert!(wire.say("SET other v").is_error());
    eventually("its read leases end", || wire.say("GET k").is_error());
    cluster.nodes[1].serve();
    assert_eq!(insist(&mut wire, "GET k"), "v".into());
}

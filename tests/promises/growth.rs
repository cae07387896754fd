//! Nodes join and leave under load.

use support::process::{Cluster, Node, eventually};
use support::wire::Value;

use super::client::{assert_written, insist, write_around};

const FLAGS: [&str; 4] = ["--partitions", "16", "--strict-databases", "all"];

#[test]
fn one_node_grows_to_four_and_one_leaves_while_a_client_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::of(1, &FLAGS);
    let seed = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
    let joining = [&FLAGS[..], &["--join", &seed]].concat();
    let count = write_around(&mut cluster.nodes[0].wire(), || {
        for name in ["node-2", "node-3", "node-4"] {
            let mut node = Node::new(dir.path(), name, &joining);
            node.serve();
            cluster.nodes.push(node);
        }
        cluster.wait_until_whole();
        let mut wire = cluster.nodes[0].wire();
        eventually("the data has moved", || {
            *insist(&mut wire, "DYNAMO.LAYOUT").field("change") == Value::Nil
        });
        insist(&mut wire, "DYNAMO.LEAVE node-2");
        assert!(cluster.nodes.remove(1).wait_for_the_end().success());
    });
    for node in &cluster.nodes {
        assert_written(&mut node.wire(), count);
    }
}

//! ACL changes on both sides of a network partition.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::arena::within;
use super::cluster::Cluster;
use super::net::{Cut, Layer, between};
use super::wire::TIMEOUT;

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn permissions_revoked_during_a_network_partition_stay_revoked() {
    within(
        "users::permissions_revoked_during_a_network_partition_stay_revoked",
        |dir| {
            let mut cluster = Cluster::of(3, 0, dir, &[]);
            let mut wires: Vec<_> = cluster
                .nodes
                .iter()
                .map(|node| node.wire(TIMEOUT).unwrap())
                .collect();
            let mut say =
                |at: usize, line: &str| assert!(!wires[at].say(line).is_error(), "{line}");
            say(0, "ACL SETUSER app on nopass ~* +@all");
            say(0, "ACL SETUSER gone on nopass");
            let cut = cluster.net.cut(Layer {
                ways: between(&[vec![0], vec![1, 2]]),
                cut: Cut::Swallow,
            });
            say(0, "ACL SETUSER app -set");
            say(0, "ACL DELUSER gone");
            // The majority side changes the same users later.
            say(1, "ACL SETUSER app resetkeys ~app:*");
            say(2, "ACL SETUSER gone +get");
            cluster.net.mend(cut);
            let expected = [
                "user app on nopass sanitize-payload ~app:* resetchannels +@all -set".into(),
                "user default on nopass sanitize-payload ~* &* +@all".into(),
            ];
            let began = Instant::now();
            for wire in &mut wires {
                while wire.say("ACL LIST").items() != expected {
                    assert!(began.elapsed() < TIMEOUT, "{:?}", wire.say("ACL LIST"));
                    sleep(Duration::from_millis(20));
                }
            }
        },
    );
}

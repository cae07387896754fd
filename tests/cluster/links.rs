//! Enabling TLS on peer links and rotating the cluster secret under load, by the steps of the manual.

use std::thread::{scope, sleep};
use std::time::Duration;

use super::certificates::Certificates;
use super::procedures::{follow, steps, steps_to_encrypt};
use super::process::{Cluster, Node, eventually};
use super::users::ok;
use super::wire::{Value, request};

/// Longer than the grace period of links that use outdated credentials.
const GRACE: Duration = Duration::from_millis(6_500);

#[test]
fn a_running_cluster_changes_to_tls_and_to_another_secret_and_no_command_fails() {
    let certificates = Certificates::new();
    // With W = 3, a broken link fails writes.
    let mut cluster = Cluster::of(
        3,
        &[
            "--cluster-secret",
            "OLD",
            "--write-quorum",
            "3",
            "--peer-timeout-ms",
            "10000",
        ],
    );
    let plain_links = |cluster: &Cluster| {
        cluster
            .nodes
            .iter()
            .map(|node| node.figure("redynamo_unencrypted_links"))
            .sum::<u64>()
    };
    eventually("each has a link from both others", || {
        plain_links(&cluster) == 6
    });
    let mut wires: Vec<_> = cluster.nodes.iter().map(Node::wire).collect();
    let mut waiting: Vec<_> = cluster.nodes.iter().map(Node::wire).collect();
    waiting
        .iter_mut()
        .for_each(|wire| wire.send(&request(&["BLPOP", "queue", "0"])).unwrap());
    let to_change_secret: [_; 3] = steps("tls.md", "Changing the cluster's secret", "CONFIG SET");
    let steps = [&steps_to_encrypt(&certificates)[..], &to_change_secret].concat();
    scope(|scope| {
        let changing = scope.spawn(|| {
            for (step, node) in steps
                .iter()
                .flat_map(|step| cluster.nodes.iter().map(move |node| (step, node)))
            {
                follow(node, step);
                sleep(Duration::from_millis(300));
            }
            sleep(GRACE);
        });
        let increments: Vec<_> = (0..12)
            .map(|key| request(&["INCR", &key.to_string()]))
            .collect();
        for round in (1..).take_while(|_| !changing.is_finished()) {
            assert_eq!(
                wires[round as usize % 3].pipeline(&increments),
                vec![Value::Int(round); 12]
            );
            sleep(Duration::from_millis(1));
        }
    });
    assert_eq!(plain_links(&cluster), 0);
    wires[0].say("RPUSH queue a a a");
    waiting
        .iter_mut()
        .for_each(|wire| assert_eq!(wire.read().unwrap().items()[1], "a".into()));
    assert!(
        wires[0]
            .call(&["CONFIG", "SET", "cluster-secret", ""])
            .error()
            .ends_with("but not removed")
    );

    // Its flags still name the old secret, and no TLS.
    cluster.nodes[2].kill();
    cluster.nodes[2].serve();
    cluster.wait_until_whole();
    assert_eq!(plain_links(&cluster), 0);
    cluster.nodes[2].wait_until_it_says("configuration is out of date in cluster-secret:");
}

#[test]
fn a_node_that_is_left_with_the_old_secret_loses_its_links() {
    let cluster = Cluster::of(2, &["--cluster-secret", "old"]);
    ok(
        &mut cluster.nodes[0].wire(),
        &["CONFIG SET cluster-secret new"],
    );
    cluster
        .nodes
        .iter()
        .for_each(|node| node.wait_until_it_says("do not have the same 'cluster-secret'"));
}

#[test]
fn a_joining_node_needs_both_a_trusted_certificate_and_the_cluster_secret() {
    let ours = Certificates::new();
    let theirs = Certificates::new();
    // The foreign node trusts the cluster's CA, but not vice versa.
    let both = [&ours, &theirs]
        .map(|each| std::fs::read(each.path("ca.crt")).unwrap())
        .concat();
    std::fs::write(theirs.path("ca.crt"), both).unwrap();
    let (first, _) = ours.node(&["--tls-cluster", "yes", "--cluster-secret", "right"]);
    let seed = format!("127.0.0.1:{}", first.peer_port);
    for (name, certificates, tls, secret, said) in [
        (
            "plain",
            &ours,
            "no",
            "right",
            "the two sides differ in 'tls-cluster'",
        ),
        ("stranger", &theirs, "yes", "right", "TLS failed"),
        (
            "guesser",
            &ours,
            "yes",
            "wrong",
            "do not have the same 'cluster-secret'",
        ),
        ("member", &ours, "yes", "right", "Joined cluster"),
    ] {
        assert_eq!(first.wire().say("DYNAMO.NODES").items().len(), 1);
        let mut node = Node::new(
            ours.dir.path(),
            name,
            &[
                "--join",
                &seed,
                "--tls-cluster",
                tls,
                "--cluster-secret",
                secret,
            ],
        );
        certificates.equip(&mut node);
        node.start().wait_until_it_says(said);
    }
}

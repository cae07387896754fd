//! Clients that enable `CLIENT MAINT_NOTIFICATIONS` see no errors during a rolling restart.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::process::Cluster;
use super::wire::{Value, Wire};

/// A client that reconnects to the address in a `MOVING` notification.
struct Guided {
    wire: Wire,
    moves: usize,
}

impl Guided {
    fn to(port: u16) -> Guided {
        let mut wire = Wire::to(port);
        wire.say("HELLO 3");
        assert_eq!(
            wire.say("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip"),
            "OK".into()
        );
        Guided { wire, moves: 0 }
    }

    fn say(&mut self, line: &str) -> Value {
        let first = self.wire.say(line);
        let Value::Many(notice) = &first else {
            return first;
        };
        assert_eq!(
            (&notice[0], &notice[2]),
            (&"MOVING".into(), &Value::Int(8)),
            "{notice:?}"
        );
        let reply = self.wire.read().unwrap();
        let port = notice[3]
            .text()
            .rsplit_once(':')
            .unwrap()
            .1
            .parse()
            .unwrap();
        *self = Guided {
            moves: self.moves + 1,
            ..Guided::to(port)
        };
        reply
    }
}

#[test]
fn clients_with_maintenance_notifications_see_no_errors_in_a_rolling_restart() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.wait_until_whole();
    let ports = cluster.ports();
    let done = AtomicBool::new(false);
    scope(|threads| {
        let clients: Vec<_> = (0..6)
            .map(|number| {
                let port = ports[number % 3];
                let done = &done;
                threads.spawn(move || {
                    let mut client = Guided::to(port);
                    let mut count = 0;
                    while !done.load(Ordering::Relaxed) {
                        count += 1;
                        assert_eq!(
                            client.say(&format!("INCR count:{number}")),
                            Value::Int(count)
                        );
                        assert_eq!(
                            client.say(&format!("GET count:{number}")),
                            count.to_string().as_str().into()
                        );
                    }
                    client.moves
                })
            })
            .collect();
        for node in &mut cluster.nodes {
            sleep(Duration::from_millis(300));
            assert_eq!(node.terminate().code(), Some(0), "{}", node.log());
            assert!(
                !node.log().contains("Some clients are still connected"),
                "{}",
                node.log()
            );
            node.serve();
        }
        cluster.wait_until_whole();
        done.store(true, Ordering::Relaxed);
        let moves: usize = clients
            .into_iter()
            .map(|client| client.join().unwrap())
            .sum();
        assert!(moves >= 6, "only {moves} times did anybody go elsewhere");
    });
}

/// The node must exit within `shutdown-timeout`, or a container runtime would kill it.
#[test]
fn a_node_exits_within_shutdown_timeout_although_a_client_stays_connected() {
    let mut cluster = Cluster::of(2, &["--shutdown-timeout", "10"]);
    cluster.wait_until_whole();
    let stays = Guided::to(cluster.nodes[1].port);
    let began = Instant::now();
    assert_eq!(
        cluster.nodes[1].terminate().code(),
        Some(0),
        "{}",
        cluster.nodes[1].log()
    );
    assert!(
        began.elapsed() < Duration::from_secs(10),
        "{}",
        cluster.nodes[1].log()
    );
    assert!(
        cluster.nodes[1]
            .log()
            .contains("Some clients are still connected after being asked to move to another node")
    );
    drop(stays);
}

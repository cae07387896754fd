//! Verifies that the checkers detect deliberately lost writes and diverged replicas.

use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use simulator::history::{Deed, History, Op, Outcome};

use super::arena::within;
use super::check::check_all;
use super::cluster::{Cluster, HEALED_WITHIN};
use super::net::{Cut, Layer, between};
use super::place::coordinator;
use super::wire::Value;

const TIMEOUT: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn the_checkers_detect_lost_writes_and_diverged_replicas() {
    within(
        "planted::the_checkers_detect_lost_writes_and_diverged_replicas",
        |dir| {
            let mut cluster = Cluster::of(3, 0, dir, &[]);
            let mut history = History::default();
            // Use keys that node-1 already coordinates, because a takeover would have to contact its peers.
            let mut wire = cluster.nodes[0].wire(TIMEOUT).unwrap();
            let its_own = |id: &u64| {
                coordinator(&wire.call(&["DYNAMO.WHERE", &format!("s{id}")])).unwrap() == "node-1"
            };
            let keys: Vec<Bytes> = (0..)
                .filter(its_own)
                .take(20)
                .map(|id| Bytes::from(format!("s{id}")))
                .collect();
            let cut = cluster.net.cut(Layer {
                ways: between(&[vec![0], vec![1, 2]]),
                cut: Cut::Swallow,
            });
            // Wait until node-1 detects the partition. Writes sent earlier would survive the kill in kernel buffers, and arrive
            // when the network heals.
            sleep(Duration::from_secs(4));
            for key in &keys {
                let words = [
                    "DYNAMO.WITH",
                    "R",
                    "1",
                    "W",
                    "1",
                    "SET",
                    std::str::from_utf8(key).unwrap(),
                    "alone",
                ];
                let cut_off = Instant::now();
                while wire.call(&words) != Value::from("OK") {
                    assert!(
                        cut_off.elapsed() < HEALED_WITHIN,
                        "{}",
                        cluster.nodes[0].log()
                    );
                    sleep(Duration::from_millis(100));
                }
                let began = history.moment();
                let deed = Deed::Set(Bytes::from_static(b"alone"));
                let ended = history.moment();
                history.note(
                    key,
                    Op {
                        client: 0,
                        began,
                        ended,
                        deed,
                        outcome: Outcome::Done,
                        wrote: None,
                    },
                );
            }
            let differing = cluster.differing(1, &keys);
            assert_eq!(
                differing.len(),
                keys.len(),
                "owners differ while they are cut off"
            );
            cluster.nodes[0].kill();
            cluster.nodes[0].wipe();
            cluster.net.mend(cut);
            let held = cluster.read(1, &keys).unwrap();
            let wrong = check_all(history.keys(), &held);
            assert_eq!(wrong.len(), keys.len(), "{wrong:?}");
        },
    );
}

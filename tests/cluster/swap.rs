//! `SWAPDB` with concurrent clients and node kills. The simulator covers cluster faults.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::thread::scope;

use super::process::{Cluster, eventually};
use super::wire::{Value, request};

#[test]
fn swapdb_wakes_clients_blocked_on_a_key() {
    for nodes in [1, 2] {
        let cluster = Cluster::of(nodes, &[]);
        let [mut waiting, mut wire] = [(); 2].map(|()| cluster.nodes[nodes - 1].wire());
        waiting.send(&request(&["BLPOP", "list", "0"])).unwrap();
        eventually("it waits", || {
            wire.say("INFO clients")
                .text()
                .contains("blocked_clients:1")
        });
        for line in ["SELECT 1", "RPUSH list a", "SWAPDB 0 1"] {
            assert!(!wire.say(line).is_error(), "{line}");
        }
        assert_eq!(waiting.read().unwrap().items()[1], "a".into());
    }
}

#[test]
fn swapdb_loses_no_concurrent_write_and_is_atomic_across_kills() {
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    let keys: String = (0..200).map(|n| format!(" key:{n}")).collect();
    node.wire()
        .say(&format!("MSET first{} v", keys.replace(' ', " v ")));
    let [swaps, increments] = &[0, 0].map(AtomicI64::new);
    for _ in 0..3 {
        let enough = swaps.load(Relaxed) + 3;
        scope(|threads| {
            for (call, done) in [
                (["SWAPDB", "0", "1"], swaps),
                (["INCRBY", "n", "1"], increments),
            ] {
                let mut wire = node.wire();
                threads.spawn(move || {
                    while let Ok(reply) = wire.try_call(&call) {
                        assert!(!reply.is_error(), "{reply:?}");
                        done.fetch_add(1, Relaxed);
                    }
                });
            }
            eventually("some swaps are done", || swaps.load(Relaxed) >= enough);
            node.kill();
        });
        let mut wire = node.serve().wire();
        let [zero, one] = ["SELECT 0", "SELECT 1"].map(|select| {
            wire.say(select);
            [wire.say(&format!("EXISTS{keys}")), wire.say("INCRBY n 0")]
                .each_ref()
                .map(Value::int)
        });
        assert!(
            matches!((zero[0], one[0]), (200, 0) | (0, 200)),
            "{zero:?} {one:?}"
        );
        let sum = zero[1] + one[1];
        assert!(matches!(sum - increments.swap(sum, Relaxed), 0 | 1));
    }
}

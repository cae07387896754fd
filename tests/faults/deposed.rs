//! A coordinator whose incoming peer connections are blocked is replaced without noticing, while it can still reach its peers.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::arena::within;
use super::cluster::{Cluster, HEALED_WITHIN};
use super::net::{Cut, Layer};
use super::place::coordinator;
use super::wire::{Value, Wire};

/// More hash fields than a read compares with other replicas when the coordinator considers itself up to date.
const FIELDS: usize = 17_000;

/// Repeats a command until its outcome is certain.
fn insist(wire: &mut Wire, line: &str) -> Value {
    let began = Instant::now();
    loop {
        match wire.say(line) {
            Value::Error(why) if why.contains("not done") || why.starts_with("UNKNOWN") => {
                assert!(began.elapsed() < HEALED_WITHIN, "{why}");
                sleep(Duration::from_millis(100));
            }
            answer => return answer,
        }
    }
}

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn a_deposed_coordinator_serves_no_stale_data() {
    within(
        "deposed::a_deposed_coordinator_serves_no_stale_data",
        |dir| {
            let mut cluster = Cluster::of(3, 0, dir, &["--strict-databases", "all"]);
            let [mut old, mut other] =
                [0, 1].map(|at| cluster.nodes[at].wire(HEALED_WITHIN).unwrap());
            // Use a separate partition per read, because the first read in a partition reveals the new coordinator to the old
            // one.
            let mut partitions = std::collections::BTreeSet::new();
            let mut keys = (0..10_000).map(|n| format!("k{n}")).filter(|key| {
                let place = other.call(&["DYNAMO.WHERE", key]);
                coordinator(&place).is_ok_and(|name| name == cluster.nodes[0].name)
                    && partitions.insert(place.field("partition").int())
            });
            let [hash, list, text] = [(); 3].map(|()| keys.next().unwrap());
            for first in (0..FIELDS).step_by(500) {
                let fields: Vec<_> = (first..first + 500).map(|n| format!("f{n} old")).collect();
                insist(&mut other, &format!("HSET {hash} {}", fields.join(" ")));
            }
            cluster.net.cut(Layer {
                ways: vec![(1, 0), (2, 0)],
                cut: Cut::Calls,
            });
            let mut stale = Vec::new();
            for (write, question, right) in [
                (
                    format!("HSET {hash} f1 new"),
                    format!("HGET {hash} f1"),
                    Value::from("new"),
                ),
                (
                    format!("RPUSH {list} a"),
                    format!("LSET {list} 0 b"),
                    Value::from("OK"),
                ),
                (
                    format!("SET {text} a"),
                    format!("KEYS {text}"),
                    Value::Many(vec![text.as_str().into()]),
                ),
            ] {
                assert!(!insist(&mut other, &write).is_error());
                let answer = insist(&mut old, &question);
                stale.extend((answer != right).then_some((question, answer)));
            }
            assert!(stale.is_empty(), "{stale:?}");
        },
    );
}

//! Failovers beside an owner that has missed much, and what four nodes serve without a majority.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::damage::tool;
use super::place::coordinator;
use super::process::{Cluster, Node, eventually, signal};
use super::sick::{beside, info};
use super::wire::{Value, Wire};

const KEYS_PER_WRITE: usize = 200;

/// Returns the coordinator of `key`, and then its other owners.
fn owners_of(cluster: &Cluster, key: &str) -> Vec<usize> {
    let mut wire = cluster.nodes[0].wire();
    let place = wire.call(&["DYNAMO.WHERE", key]);
    let terms = wire.say(&format!("DYNAMO.TERMS {}", place.field("partition").int()));
    let mut names = Vec::from_iter(
        terms.items()[0]
            .field("owners")
            .items()
            .iter()
            .map(Value::text),
    );
    names.sort_by_key(|name| Some(name) != coordinator(&place).as_ref().ok());
    let number = |name: &String| name["node-".len()..].parse::<usize>().unwrap() - 1;
    names.iter().map(number).collect()
}

fn write_keys(wire: &mut Wire, prefix: &str, first: usize, value: &str) {
    let pairs = (first..first + KEYS_PER_WRITE).map(|key| format!(" {prefix}{key} {value:x<100}"));
    assert_eq!(
        wire.say(&format!("MSET{}", String::from_iter(pairs))),
        "OK".into()
    );
}

fn await_live(asked: &Node, count: usize) {
    eventually("the change is noticed", || {
        info(asked, "nodes_live") == count.to_string()
    });
}

/// One owner misses a write to each of `keys` keys, and returns. Then the coordinator is killed under load. No client may get an
/// error. Prints the longest pause, which `tests/sim/lagging.rs` judges.
fn fail_over_beside_lagging_owner(nodes: usize, prefix: &str, keys: usize) {
    let cluster = Cluster::of(nodes, &["--check-invariants", "no"]);
    let counter = format!("{prefix}visits");
    let overwrite = |node: &Node, value| {
        let mut wire = node.wire();
        (0..keys)
            .step_by(KEYS_PER_WRITE)
            .for_each(|first| write_keys(&mut wire, prefix, first, value));
    };
    overwrite(&cluster.nodes[0], "old");
    let owners = owners_of(&cluster, &counter);
    let [first, away, healthy] = [0, 1, 2].map(|at| &cluster.nodes[owners[at]]);
    signal(away.pid(), "STOP");
    await_live(first, nodes - 1);
    await_live(healthy, nodes - 1);
    overwrite(first, "new");
    signal(away.pid(), "CONT");
    await_live(healthy, nodes);

    let (mut wire, mut count, mut longest) = (healthy.wire(), 0, Duration::ZERO);
    let client = || {
        let began = Instant::now();
        count += 1;
        assert_eq!(wire.call(&["INCR", &counter]), Value::Int(count));
        write_keys(
            &mut wire,
            prefix,
            count as usize * KEYS_PER_WRITE % keys,
            "new",
        );
        longest = longest.max(began.elapsed());
        sleep(Duration::from_millis(5));
    };
    beside(client, || {
        sleep(Duration::from_millis(500));
        println!("caught_up before the kill: {}", info(away, "caught_up"));
        signal(first.pid(), "KILL");
        sleep(Duration::from_secs(4));
    });
    let last = healthy.wire().say(&format!("GET {prefix}{}", keys - 1));
    assert!(last.text().starts_with("new"), "{last:?}");
    println!("{nodes} nodes, {keys} keys {prefix}…: the longest pause took {longest:.2?}");
}

#[test]
fn a_failover_beside_a_lagging_owner_gives_no_error() {
    fail_over_beside_lagging_owner(3, "key:", 40_000);
}

#[test]
fn four_nodes_say_what_they_refuse_without_a_majority_until_the_database_is_sloppy() {
    let mut cluster = Cluster::of(4, &["--partitions", "16"]);
    let owners = owners_of(&cluster, "lock");
    let status = tool(&cluster.nodes[0], &["status"]).1;
    assert!(
        status.contains("locks, counters, pops and writing scripts fail"),
        "{status}"
    );
    let history = tool(&cluster.nodes[0], &["events"]).1;
    assert!(history.contains("sloppy-databases"), "{history}");
    owners[1..].iter().for_each(|at| cluster.nodes[*at].kill());
    let mut wire = cluster.nodes[owners[0]].wire();
    eventually("stand-ins serve", || {
        wire.say("SET {lock}plain 1") == "OK".into()
    });
    let refusal = wire.say("SET lock anna NX");
    assert!(refusal.error().ends_with("sloppy-databases"), "{refusal:?}");
    assert_eq!(wire.say("CONFIG SET sloppy-databases 0"), "OK".into());
    assert_eq!(wire.say("SET lock anna NX"), "OK".into());
}

mod long {
    #[test]
    #[ignore = "long: writes millions of keys"]
    fn a_failover_after_a_million_missed_writes_gives_no_error() {
        // Of five nodes, the lagging one owns three fifths of the keys without a hashtag.
        for (nodes, prefix, keys) in [
            (3, "key:", 1_000_000),
            (5, "{shop}:", 1_000_000),
            (5, "key:", 1_700_000),
        ] {
            super::fail_over_beside_lagging_owner(nodes, prefix, keys);
        }
    }
}

//! Per-database replication factors.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::process::{Cluster, TIMEOUT};
use super::wire::{Value, Wire, request};

const KEYS: usize = 300;

/// A connection to a database.
fn wire(cluster: &Cluster, at: usize, db: u8) -> Wire {
    let mut wire = cluster.nodes[at].wire();
    assert_eq!(wire.say(&format!("SELECT {db}")), Value::from("OK"));
    wire
}

fn fill(cluster: &Cluster, db: u8) {
    let sets: Vec<_> = (0..KEYS)
        .map(|key| request(&["SET", &format!("key:{key}"), "1"]))
        .collect();
    assert!(
        wire(cluster, 0, db)
            .pipeline(&sets)
            .iter()
            .all(|reply| *reply == Value::from("OK"))
    );
}

/// Counts the keys of a database through node `at`, retrying until no read fails.
fn found(cluster: &Cluster, at: usize, db: u8) -> usize {
    let gets: Vec<_> = (0..KEYS)
        .map(|key| request(&["GET", &format!("key:{key}")]))
        .collect();
    let began = Instant::now();
    loop {
        let told = wire(cluster, at, db).pipeline(&gets);
        if !told.iter().any(Value::is_error) {
            return told
                .iter()
                .filter(|reply| **reply == Value::from("1"))
                .count();
        }
        assert!(began.elapsed() < TIMEOUT, "{told:?}");
        sleep(Duration::from_millis(50));
    }
}

/// Returns the number of a key's owners, and how many of them store it.
fn copies(cluster: &Cluster, db: u8, key: usize) -> (usize, usize) {
    let place = wire(cluster, 0, db).say(&format!("DYNAMO.WHERE key:{key}"));
    let owners = place
        .field("nodes")
        .items()
        .iter()
        .filter(|node| *node.field("role") == Value::from("owner"));
    let holds = |node: &&&Value| {
        *node.field("holds") != Value::Nil && !node.field("holds").items().is_empty()
    };
    let owners: Vec<&Value> = owners.collect();
    (owners.len(), owners.iter().filter(holds).count())
}

fn wait_until_nothing_changes(cluster: &Cluster) {
    let began = Instant::now();
    for node in &cluster.nodes {
        while *node.wire().say("DYNAMO.LAYOUT").field("change") != Value::Nil {
            assert!(
                began.elapsed() < TIMEOUT,
                "{:?}",
                node.wire().say("DYNAMO.LAYOUT")
            );
            sleep(Duration::from_millis(50));
        }
    }
}

/// Returns the number of regions that former owners have transferred and deleted, summed over all nodes.
fn given_back(cluster: &Cluster) -> usize {
    let count = |text: String| {
        text.lines()
            .find_map(|line| line.strip_prefix("regions_given_back:")?.parse().ok())
    };
    let each = cluster
        .nodes
        .iter()
        .map(|node| count(node.wire().say("INFO everything").text()));
    each.map(|count: Option<usize>| count.expect("a number"))
        .sum()
}

/// Returns the number of partitions that contain test keys.
fn partitions_in_use(cluster: &Cluster) -> usize {
    let place = |key| {
        wire(cluster, 0, 0)
            .say(&format!("DYNAMO.WHERE key:{key}"))
            .field("partition")
            .int()
    };
    (0..KEYS).map(place).collect::<BTreeSet<i64>>().len()
}

#[test]
fn each_database_can_have_its_own_replication_factor() {
    let mut cluster = Cluster::of(5, &[]);
    [0, 5, 7].into_iter().for_each(|db| fill(&cluster, db));
    assert!(
        [0, 5, 7]
            .iter()
            .all(|db| copies(&cluster, *db, 1) == (3, 3))
    );
    let first = || cluster.nodes[1].wire();
    assert_eq!(
        first().say("DYNAMO.LAYOUT STAGE REPLICAS 1 DB 5"),
        Value::from("OK")
    );
    assert_eq!(
        first().say("DYNAMO.LAYOUT STAGE REPLICAS 5 DB 7"),
        Value::from("OK")
    );
    let staged = first()
        .say("DYNAMO.LAYOUT")
        .field("staged")
        .items()
        .to_vec();
    assert_eq!(
        staged,
        ["REPLICAS 1 DB 5", "REPLICAS 5 DB 7"].map(Value::from)
    );
    let plan = first().say("DYNAMO.LAYOUT PLAN");
    let partitions = first().say("DYNAMO.LAYOUT").field("partitions").int();
    assert_eq!(
        plan.field("partitions-moved").int(),
        2 * partitions,
        "two more copies of one database, and nothing else"
    );
    let before = given_back(&cluster);
    assert_eq!(first().say("DYNAMO.LAYOUT COMMIT"), Value::from("OK"));
    wait_until_nothing_changes(&cluster);
    for (db, owners) in [(0, 3), (5, 1), (7, 5)] {
        assert!(
            (0..KEYS)
                .step_by(29)
                .all(|key| copies(&cluster, db, key) == (owners, owners)),
            "database {db}"
        );
        assert!(
            (0..5).all(|at| found(&cluster, at, db) == KEYS),
            "database {db}"
        );
    }
    assert!(
        first()
            .say("INFO everything")
            .text()
            .contains("\r\ndatabase_replicas:5=1,7=5\r\n")
    );

    // Wait for former owners to delete their copies. They would keep them if the remaining owner died first.
    let began = Instant::now();
    while given_back(&cluster) < before + 2 * partitions_in_use(&cluster) {
        assert!(
            began.elapsed() < TIMEOUT,
            "{} of {}",
            given_back(&cluster) - before,
            2 * partitions_in_use(&cluster)
        );
        sleep(Duration::from_millis(50));
    }

    // Keys with one replica are refused while their node is down, and never look absent. The other databases stay complete.
    cluster.nodes[4].kill();
    let mut reader = wire(&cluster, 0, 5);
    let replies = Vec::from_iter((0..KEYS).map(|key| reader.say(&format!("GET key:{key}"))));
    assert!(replies.iter().any(Value::is_error) && replies.contains(&"1".into()));
    assert!(!replies.contains(&Value::Nil));
    assert_eq!([0, 7].map(|db| found(&cluster, 0, db)), [KEYS; 2]);
    cluster.nodes[4].serve();
    cluster.wait_until_whole();
    assert_eq!([0, 5, 7].map(|db| found(&cluster, 0, db)), [KEYS; 3]);

    assert_eq!(
        cluster.nodes[3].wire().say("DYNAMO.REPLICAS - DB 5"),
        Value::from("OK")
    );
    wait_until_nothing_changes(&cluster);
    assert!(
        (0..KEYS)
            .step_by(29)
            .all(|key| copies(&cluster, 5, key) == (3, 3))
    );
}

//! Deleted data leaves nothing behind, and what must wait for an absent node costs no work meanwhile.

use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use support::launch::holds_within;

use super::place::holdings;
use super::process::{Cluster, Node, eventually};
use super::transactions::coordinator_of;
use super::wire::request;

const COUNTERS: &str = "redynamo_tombstones{kind=\"counter\"}";
const COLLECTIONS: &str = "redynamo_tombstones{kind=\"collection\"}";

/// Commands that make and delete each kind of counter. `#` is its number, and `%` that of its collection.
const KINDS: [[&str; 2]; 3] = [
    ["INCR hits:#", "DEL hits:#"],
    ["HINCRBY stock:% item:# 1", "HDEL stock:% item:#"],
    ["ZINCRBY scores:% 1 player:#", "ZREM scores:% player:#"],
];

/// Runs `line` for each of `numbers`. Repeats a batch that a failover has interrupted.
fn for_each(node: &Node, numbers: Range<u64>, line: &str) {
    let mut wire = node.wire();
    for first in numbers.clone().step_by(500) {
        let batch = Vec::from_iter((first..numbers.end.min(first + 500)).map(|n| {
            let line = line.replace('#', &n.to_string());
            let line = line.replace('%', &(n / 1_000).to_string());
            request(&Vec::from_iter(line.split(' ')))
        }));
        eventually(line, || {
            !wire.pipeline(&batch).iter().any(|it| it.is_error())
        });
    }
}

fn is_stored(node: &Node, key: &str) -> bool {
    let place = node.wire().say(&format!("DYNAMO.WHERE {key}"));
    holdings(&place).iter().flatten().any(|it| !it.is_empty())
}

/// Makes counters under one coordinator and deletes them under the next, after crashes and handovers in turn.
fn counters_leave_the_disk_as_it_was(nodes: usize, default_count: u64) {
    const ROUNDS: u64 = 4;
    /// Tables are rewritten only once a keyspace has a megabyte of stale rows.
    const SLACK_BYTES: u64 = 8 << 20;
    let count = std::env::var("REDYNAMO_COUNTERS").map_or(default_count, |it| it.parse().unwrap());
    let each = count.div_ceil(ROUNDS * KINDS.len() as u64);
    let timeout = Duration::from_secs(90 + count / 10_000);
    let mut cluster = Cluster::of(nodes, &[]);
    let table_bytes = |node: &Node| {
        let wal = node.figure("redynamo_storage_journal_bytes");
        node.figure("redynamo_storage_disk_bytes")
            .saturating_sub(wal)
    };
    let before = Vec::from_iter(cluster.nodes.iter().map(table_bytes));
    for round in 0..ROUNDS {
        let (numbers, crashes) = (round * each..(round + 1) * each, round % 2 == 0);
        let sample = format!("hits:{}", numbers.end - 1);
        let old = coordinator_of(&cluster, &sample);
        let next = (old + 1) % nodes;
        for [make, _] in KINDS {
            for_each(&cluster.nodes[old], numbers.clone(), make);
        }
        if crashes {
            cluster.nodes[old].kill();
        } else {
            cluster.fail_over_to(next);
        }
        for [_, delete] in KINDS {
            for_each(&cluster.nodes[next], numbers.clone(), delete);
        }
        if crashes {
            cluster.nodes[old].serve();
            cluster.wait_until_whole_within(timeout);
        }
        let is_gone = || !is_stored(&cluster.nodes[next], &sample);
        assert!(holds_within(timeout, 200, is_gone), "{sample} is left");
    }
    for (node, before) in cluster.nodes.iter().zip(before) {
        let left = || [COUNTERS, COLLECTIONS, "redynamo_data_bytes"].map(|it| node.figure(it));
        let is_clean = holds_within(timeout, 200, || {
            left() == [0; 3] && table_bytes(node) <= before + SLACK_BYTES
        });
        let (name, after) = (&node.name, table_bytes(node));
        println!("{name}: tables of {before} bytes before {count} counters, and of {after} after");
        assert!(is_clean, "{name} keeps {:?}", left());
    }
}

#[test]
fn counters_deleted_across_failovers_leave_the_disk_as_it_was() {
    counters_leave_the_disk_as_it_was(3, 3_000);
}

#[test]
fn deleted_collections_cost_no_work_while_a_node_is_down() {
    let mut cluster = Cluster::of(3, &[]);
    let at = coordinator_of(&cluster, "set:0");
    let away = (at + 1) % 3;
    cluster.nodes[away].terminate();
    let node = &cluster.nodes[at];
    let members = String::from_iter((0..200).map(|n| format!(" {n}")));
    for_each(node, 0..100, &format!("SADD set:#{members}"));
    for_each(node, 0..100, "DEL set:#");
    for work in ["row_cache_hits", "tombstone_search_rows"] {
        let rows_read = || node.figure(&format!("redynamo_{work}_total"));
        eventually("the idle node reads no deleted key", || {
            let before = rows_read();
            sleep(Duration::from_secs(3));
            rows_read() - before < 100
        });
    }
    assert_eq!(node.figure(COLLECTIONS), 100);
    cluster.nodes[away].serve();
    cluster.wait_until_whole();
    for node in &cluster.nodes {
        eventually("the tombstones are gone", || node.figure(COLLECTIONS) == 0);
    }
}

#[test]
fn keys_expire_while_a_node_is_down_and_the_others_have_just_started() {
    let mut cluster = Cluster::of(5, &["--notify-keyspace-events", "Ex"]);
    cluster.nodes[3].kill();
    cluster.nodes[3].serve();
    cluster.wait_until_whole();
    cluster.nodes[4].kill();
    let (node, mut subscriber) = (&cluster.nodes[0], cluster.nodes[0].wire());
    subscriber.say("SUBSCRIBE __keyevent@0__:expired");
    for_each(node, 0..100, "SET timer:# 1");
    for_each(node, 0..100, "EXPIRE timer:# 1");
    for count in 0..100 {
        assert!(subscriber.read().is_ok(), "only {count} events");
    }
}

#[test]
fn the_removal_of_tombstones_does_not_abort_a_watching_transaction() {
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    for_each(node, 0..600, "HINCRBY watched # 1");
    for_each(node, 0..600, "HINCRBY other # 1");
    node.kill();
    let mut watcher = node.serve().wire();
    for_each(node, 1..600, "HDEL watched #");
    watcher.say("WATCH watched");
    for_each(node, 1..600, "HDEL other #");
    eventually("half are gone", || node.figure(COUNTERS) < 600);
    watcher.say("MULTI");
    watcher.say("HLEN watched");
    assert_eq!(watcher.say("EXEC").items()[0].int(), 1);
    eventually("all are gone", || node.figure(COUNTERS) == 0);
}

mod long {
    #[test]
    #[ignore = "long: twenty million writes"]
    fn ten_million_counters_leave_the_disk_as_it_was() {
        super::counters_leave_the_disk_as_it_was(3, 10_000_000);
    }
}

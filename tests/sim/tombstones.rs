//! Steps delete counters without a trace. Other tombstones stay exactly as long as an unseen increment may need them.

use std::time::Duration;

use futures_util::future::join_all;
use redynamo::base::id::{Db, Partition, Region};
use redynamo::commands::core::session::Quorum;
use redynamo::resp::Reply;
use redynamo::storage::Space;
use simulator::net::Cut;
use tokio::time::sleep;

use super::ranked::{Cluster, PLAIN, bulk};
use super::scenarios::config;
use super::simulate;

const UNFENCED: Quorum = Quorum {
    read: Some(1),
    write: Some(1),
    ..Quorum::PLAIN
};
const A_WHILE: Duration = Duration::from_secs(20);

/// Commands that make a counter, and commands that end it.
const LIVES: &[[&str; 2]] = &[
    ["INCR k", "DEL k"],
    ["INCR k", "DEL k a b c d"],
    ["INCR k;INCR k", "INCR k;GETDEL k"],
    ["SET k 1;INCR k", "SET k v;DEL k"],
    ["INCR k", "RENAME k r;DEL r"],
    ["INCR k", "PEXPIRE k 100"],
    ["HINCRBY k f 1", "HDEL k f"],
    ["HINCRBY k f 1", "HSET k f v;DEL k"],
    ["HINCRBY k f 1", "HPEXPIRE k 100 FIELDS 1 f"],
    ["HINCRBY k f 1", "PEXPIRE k 100"],
    ["ZINCRBY k 1 m", "ZPOPMIN k"],
    ["ZINCRBY k 1 m", "SET k v;DEL k"],
];

/// For each kind of counter: the commands that add 10, delete, and read.
const KINDS: [[&str; 3]; 3] = [
    ["INCRBY k 10", "DEL k", "GET k"],
    ["HINCRBY h f 10", "HDEL h f", "HGET h f"],
    ["ZINCRBY z 10 m", "DEL z", "ZSCORE z m"],
];

async fn run_lives(cluster: &Cluster, place: usize, quorum: Quorum, stage: usize) {
    for (n, life) in LIVES.iter().cycle().take(6 * LIVES.len()).enumerate() {
        for line in life[stage].split(';') {
            let line = line.replace(" k", &format!(" k{n}"));
            cluster.insist(place, quorum, &line).await;
        }
    }
}

/// Returns the stored rows and the counted counter tombstones of a node.
fn remains(cluster: &Cluster, place: usize) -> (usize, i64) {
    let replica = cluster.node(place).replica().clone();
    let rows = replica.store().range(Space::Data, &[], &[], usize::MAX);
    (
        rows.unwrap().len(),
        replica.reclaimer().tombstones().counters,
    )
}

/// Makes counters with `quorum`, kills a coordinator, and ends them while it is down.
async fn end_counters_after_a_crash(nodes: usize, quorum: Quorum) -> Cluster {
    let cluster = Cluster::ordinary(config(nodes, 3, 8), 1).await;
    run_lives(&cluster, 0, quorum, 0).await;
    sleep(Duration::from_secs(1)).await;
    cluster.kill(0);
    sleep(Duration::from_secs(5)).await;
    run_lives(&cluster, 1, PLAIN, 1).await;
    sleep(A_WHILE).await;
    cluster
}

async fn assert_nothing_remains_once_healed(cluster: &Cluster) {
    cluster.heal().await;
    sleep(A_WHILE).await;
    for place in 0..cluster.order.len() {
        assert_eq!(remains(cluster, place), (0, 0), "node {place}");
    }
    cluster.world.end();
}

#[test]
fn what_only_steps_wrote_leaves_no_tombstone_while_its_writer_is_down() {
    for nodes in [3, 5] {
        simulate(async {
            let cluster = end_counters_after_a_crash(nodes, PLAIN).await;
            for place in 1..nodes {
                assert_eq!(remains(&cluster, place).1, 0, "{place} of {nodes}");
            }
            assert_nothing_remains_once_healed(&cluster).await;
        });
    }
}

#[test]
fn a_large_hash_of_counters_leaves_one_row_while_its_writer_is_down() {
    simulate(async {
        let cluster = Cluster::ordinary(config(3, 3, 1), 1).await;
        let lines = Vec::from_iter((0..4_200).map(|field| format!("HINCRBY h {field} 1")));
        for some in lines.chunks(100) {
            join_all(some.iter().map(|line| cluster.insist(0, PLAIN, line))).await;
        }
        cluster.kill(0);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(cluster.insist(1, PLAIN, "DEL h").await, Reply::Int(1));
        sleep(A_WHILE).await;
        assert_eq!([1, 2].map(|place| remains(&cluster, place)), [(1, 0); 2]);
        assert_nothing_remains_once_healed(&cluster).await;
    });
}

#[test]
fn tombstones_of_unfenced_counters_are_counted_until_all_members_are_back() {
    for nodes in [3, 5] {
        simulate(async {
            let cluster = end_counters_after_a_crash(nodes, UNFENCED).await;
            let before = remains(&cluster, 1).1;
            assert!(before > 0);
            cluster.kill(1);
            cluster.revive(1);
            sleep(A_WHILE).await;
            assert_eq!(remains(&cluster, 1).1, before);
            assert_nothing_remains_once_healed(&cluster).await;
        });
    }
}

async fn assert_only_one_increment_counts(cluster: &Cluster) {
    cluster.heal().await;
    sleep(A_WHILE).await;
    for [_, delete, read] in KINDS {
        let value = cluster.insist(2, PLAIN, read).await;
        assert!(
            value == bulk("10") || value == Reply::Double(10.0),
            "{read}: {value:?}"
        );
        cluster.insist(2, PLAIN, delete).await;
    }
    assert_nothing_remains_once_healed(cluster).await;
}

#[test]
fn an_unfenced_increment_beside_a_deleting_step_brings_nothing_back() {
    let histories = [[PLAIN, PLAIN], [PLAIN, UNFENCED], [UNFENCED, PLAIN]];
    for (nodes, quorums) in histories.into_iter().flat_map(|it| [(3, it), (5, it)]) {
        simulate(async {
            let cluster = Cluster::start(nodes, 1).await;
            for [add, ..] in KINDS {
                for quorum in quorums {
                    cluster.insist(0, quorum, add).await;
                }
            }
            sleep(A_WHILE).await;
            (1..nodes).for_each(|other| cluster.part(0, other, Some(Cut::Refuse)));
            sleep(Duration::from_secs(5)).await;
            for [add, delete, _] in KINDS {
                cluster.insist(0, UNFENCED, add).await;
                assert_eq!(cluster.insist(1, PLAIN, delete).await, Reply::Int(1));
            }
            sleep(A_WHILE).await;
            assert_only_one_increment_counts(&cluster).await;
        });
    }
}

/// The stand-in answers the coordinator, but keeps its copy after the handoff.
#[test]
fn a_tombstone_that_all_owners_have_waits_for_the_share_of_a_stand_in() {
    simulate(async {
        let cluster = Cluster::start(5, 1).await;
        sleep(A_WHILE).await;
        let region = Region {
            db: Db(0),
            partition: Partition(0),
        };
        let pin = cluster.node(4).replica().pin_region(region);
        for [add, ..] in KINDS {
            cluster.write_only_at(4..5, add);
        }
        sleep(A_WHILE).await;
        for [_, delete, _] in KINDS {
            assert_eq!(cluster.insist(0, PLAIN, delete).await, Reply::Int(1));
        }
        sleep(A_WHILE).await;
        for [add, ..] in KINDS {
            cluster.write_only_at(4..5, add);
        }
        drop(pin);
        assert_only_one_increment_counts(&cluster).await;
    });
}

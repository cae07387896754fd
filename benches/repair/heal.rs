//! Measures the time and network traffic that three slightly diverged replicas need to converge.
//!
//! Suspended processes simulate a network partition: two nodes accept half of the writes while the third is suspended, and vice
//! versa. All nodes own all keys, so there are no hints, and anti-entropy must find the differences.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Options;
use super::cluster::{Cluster, fill, key_of};
use support::wire::{Value, Wire, request};

/// The interval between convergence checks.
const LOOK: Duration = Duration::from_millis(250);
/// Keys checked per pipeline.
const AT_ONCE: usize = 500;
/// One in this many keys that did not diverge is checked too.
const SAMPLE: usize = 97;
/// The time limit for convergence.
const TIMEOUT: Duration = Duration::from_secs(600);

pub async fn run(options: &Options) {
    let cluster = Cluster::start(&[
        "--read-quorum",
        "1",
        "--write-quorum",
        "1",
        "--hint-limit",
        "0",
    ])
    .await;
    let all: Vec<u16> = cluster.ports.iter().map(|ports| ports[0]).collect();
    println!(
        "{} rows of {} bytes, of which {} diverge",
        options.rows, options.bytes, options.diverged
    );
    let began = Instant::now();
    fill(0..options.rows, &vec![b'v'; options.bytes], &all);
    let step = (options.rows / options.diverged.max(1)).max(1) as usize;
    let diverging: Vec<u64> = (0..options.rows)
        .step_by(step)
        .take(options.diverged as usize)
        .collect();
    let looked_at: Vec<u64> = (0..options.rows)
        .step_by(SAMPLE)
        .chain(diverging.iter().copied())
        .collect();
    until_equal(&cluster, &looked_at).await;
    println!(
        "loaded and equal after {:.1} s",
        began.elapsed().as_secs_f64()
    );
    let idle = idle_bytes(&cluster).await;

    let before = diverge(&cluster, &diverging, options.bytes).await;
    let began = Instant::now();
    [0, 1].iter().for_each(|at| cluster.pause(*at, false));
    let (took, looks) = until_equal(&cluster, &diverging).await;
    let now = Counted::of(&cluster, &[0, 1, 2]);
    let (moved, repaired) = (now.sent - before.sent, now.repaired - before.repaired);
    let beside = idle * began.elapsed().as_secs_f64()
        + looks as f64 * bytes_of_a_look(&cluster, &diverging).await;
    let moved = moved - beside;
    until_equal(&cluster, &looked_at).await;
    println!(
        "equal {:.1} s after the heal; {:.0} KB moved between nodes, {:.0} bytes for each of {} rows that diverged; \
         {repaired:.0} rows made whole at a replica",
        took.as_secs_f64(),
        moved / 1e3,
        moved / diverging.len() as f64,
        diverging.len(),
    );
    println!(
        "without anything that differs, {:.1} KB move in a second",
        idle / 1e3
    );
}

/// Repair metrics, summed over several nodes.
#[derive(Default)]
struct Counted {
    /// Bytes sent to other nodes.
    sent: f64,
    /// Rows repaired.
    repaired: f64,
}

impl Counted {
    fn of(cluster: &Cluster, nodes: &[usize]) -> Counted {
        let sum = |name| nodes.iter().map(|at| cluster.metric(*at, name)).sum();
        Counted {
            sent: sum("redynamo_peer_output_bytes_total"),
            repaired: sum("redynamo_repaired_rows_total"),
        }
    }
}

/// Writes half of the keys on each side while the other side is suspended. Returns the metrics before the repair starts.
async fn diverge(cluster: &Cluster, keys: &[u64], bytes: usize) -> Counted {
    let (one, other) = keys.split_at(keys.len() / 2);
    cluster.pause(2, true);
    cluster.until_it_sees(0, 2).await;
    cluster.until_it_sees(1, 2).await;
    fill(
        one.iter().copied(),
        &vec![b'a'; bytes],
        &[cluster.ports[0][0], cluster.ports[1][0]],
    );
    // Let ordinary replication finish, so that it does not count as repair traffic.
    sleep(Duration::from_secs(2)).await;
    let before = Counted::of(cluster, &[0, 1]);
    [0, 1].iter().for_each(|at| cluster.pause(*at, true));
    cluster.pause(2, false);
    cluster.until_it_sees(2, 1).await;
    fill(
        other.iter().copied(),
        &vec![b'b'; bytes],
        &[cluster.ports[2][0]],
    );
    let third = Counted::of(cluster, &[2]);
    Counted {
        sent: before.sent + third.sent,
        repaired: before.repaired + third.repaired,
    }
}

/// Returns the peer traffic of an idle, converged cluster in bytes per second.
async fn idle_bytes(cluster: &Cluster) -> f64 {
    let sent = || Counted::of(cluster, &[0, 1, 2]).sent;
    let before = sent();
    let began = Instant::now();
    sleep(Duration::from_secs(20)).await;
    (sent() - before) / began.elapsed().as_secs_f64()
}

/// Returns the bytes of peer traffic that one `DYNAMO.WHERE` causes.
async fn bytes_of_a_look(cluster: &Cluster, keys: &[u64]) -> f64 {
    let before = Counted::of(cluster, &[0, 1, 2]).sent;
    let (_, looks) = until_equal(cluster, keys).await;
    (Counted::of(cluster, &[0, 1, 2]).sent - before) / looks.max(1) as f64
}

/// Waits until all replicas hold the same versions of `keys`. Returns the elapsed time and the number of lookups.
async fn until_equal(cluster: &Cluster, keys: &[u64]) -> (Duration, usize) {
    let began = Instant::now();
    let mut left = keys;
    let mut looks = 0;
    loop {
        let equal = equal_ones(cluster.ports[0][0], left, &mut looks);
        left = &left[equal..];
        if left.is_empty() {
            return (began.elapsed(), looks);
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "replicas differ after {:?}",
            began.elapsed()
        );
        sleep(LOOK).await;
    }
}

/// Returns the number of leading keys on which all three replicas agree.
fn equal_ones(port: u16, keys: &[u64], looks: &mut usize) -> usize {
    let mut wire = Wire::to(port);
    for (turn, some) in keys.chunks(AT_ONCE).enumerate() {
        let asked: Vec<Vec<u8>> = some
            .iter()
            .map(|key| request(&[b"DYNAMO.WHERE", &key_of(*key)[..]]))
            .collect();
        *looks += some.len();
        if let Some(at) = wire
            .pipeline(&asked)
            .iter()
            .position(|place| !is_equal(place))
        {
            return turn * AT_ONCE + at;
        }
    }
    keys.len()
}

/// Returns whether a `DYNAMO.WHERE` reply shows the same versions on all three owners.
fn is_equal(place: &Value) -> bool {
    let Value::Many(_) = place else { return false };
    let held: Vec<&Value> = place
        .field("nodes")
        .items()
        .iter()
        .map(|node| node.field("holds"))
        .collect();
    held.len() == 3
        && held
            .iter()
            .all(|dots| **dots != Value::Nil && *dots == held[0])
}

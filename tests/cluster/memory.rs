//! `maxmemory` bounds the whole process. `REDYNAMO_MEMORY="512 10000000"` sets the megabytes and the number of keys.

use std::io::Write;
use std::thread;
use std::time::Duration;

use super::process::{Cluster, Node};
use super::wire::{Value, request};

const PIPELINE: usize = 500;

fn sizes() -> (u64, usize) {
    let text = std::env::var("REDYNAMO_MEMORY").unwrap_or("128 400000".into());
    let (megabytes, keys) = text.split_once(' ').unwrap();
    (megabytes.parse().unwrap(), keys.parse().unwrap())
}

fn limited(nodes: usize) -> Cluster {
    Cluster::of(nodes, &["--maxmemory", &format!("{}mb", sizes().0)])
}

/// Checks the most memory that a node has had, which is to be within a tenth of its limit.
fn check_peak(node: &Node) {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().nth(1));
    let megabytes = kilobytes.unwrap().parse::<u64>().unwrap() >> 10;
    println!("{}: at most {megabytes} MB of {}", node.name, sizes().0);
    assert!(megabytes <= sizes().0 * 11 / 10, "{megabytes} MB");
}

/// Sends a request for each number, and checks the replies.
fn for_each(
    node: &Node,
    numbers: impl Iterator<Item = usize>,
    call: impl Fn(usize) -> (Vec<u8>, Value),
) {
    let (mut wire, mut calls) = (node.wire(), numbers.map(call).peekable());
    while calls.peek().is_some() {
        let (requests, replies): (Vec<_>, Vec<_>) = calls.by_ref().take(PIPELINE).unzip();
        assert_eq!(wire.pipeline(&requests), replies);
    }
}

/// Sizes change over time, so that the room of earlier values does not fit later ones.
fn value(n: usize) -> String {
    let len = [100, 20, 300, 60][n * 4 / sizes().1];
    format!("{n:len$}")
}

#[test]
fn more_data_than_fits_is_written_and_read_within_the_limit() {
    let mut cluster = limited(1);
    let (node, keys) = (&mut cluster.nodes[0], sizes().1);
    for_each(node, 0..keys, |n| {
        let (key, value) = (format!("key:{n}"), value(n));
        match n % 8 {
            0 => (request(&["HSET", "hash", &key, &value]), Value::Int(1)),
            1 => (request(&["SETEX", &key, "9999", &value]), "OK".into()),
            _ => (request(&["SET", &key, &value]), "OK".into()),
        }
    });
    for restarts in [true, false] {
        for_each(node, (0..keys / 5).map(|n| n * 7_919 % keys), |n| {
            let key = format!("key:{n}");
            let read = match n % 8 {
                0 => request(&["HGET", "hash", &key]),
                _ => request(&["GET", &key]),
            };
            (read, value(n).as_str().into())
        });
        check_peak(node);
        if restarts {
            node.kill();
            node.serve();
        }
    }
}

/// Nearly all values of each batch are replaced, so the few that stay must not keep their batches alive.
#[test]
fn replicas_keep_no_more_than_their_coordinator() {
    let cluster = limited(3);
    let value = "v".repeat(2_000);
    for_each(&cluster.nodes[0], 0..80_000, |n| {
        let key = if n % 16 == 0 { n } else { n % 500 };
        (request(&["SET", &key.to_string(), &value]), "OK".into())
    });
    cluster.nodes.iter().for_each(check_peak);
}

#[test]
fn clients_that_do_not_read_wait_and_those_that_send_without_end_are_closed() {
    let cluster = limited(1);
    let (node, value) = (&cluster.nodes[0], "v".repeat(10_000));
    assert_eq!(node.wire().call(&["SET", "k", &value]), Value::from("OK"));
    let reads = request(&["GET", "k"]).repeat(2_000);
    let mut idle: Vec<_> = (0..30).map(|_| node.wire()).collect();
    idle.iter_mut().for_each(|wire| wire.send(&reads).unwrap());
    thread::sleep(Duration::from_secs(1));
    let mut endless = node.wire().writer();
    let sent = (0..20_000).take_while(|_| endless.write_all(&reads).is_ok());
    assert!(sent.count() < 20_000, "it was never closed");
    for wire in &mut idle {
        (0..2_000).for_each(|_| assert_eq!(wire.read().unwrap().text(), value));
    }
    check_peak(node);
}

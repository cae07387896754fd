//! Batched forwarding and replication, and read leases, on real nodes.

use std::thread::sleep;
use std::time::Duration;

use super::process::{Cluster, Node, SPREAD, eventually, signal};
use super::wire::{Value, Wire, request};

const DEPTH: i64 = 2_000;

/// Returns a key that the node at index `place` coordinates.
pub fn key_of(cluster: &Cluster, place: usize) -> String {
    let mut wire = cluster.nodes[place].wire();
    let mut is_own = |key: &String| {
        let trace = wire.say(&format!("DYNAMO.TRACE GET {key}"));
        let mut steps = trace.field("steps").items().iter();
        !steps.any(|step| step.items()[2].text().starts_with("forwards the command"))
    };
    (0..1000)
        .map(|n| format!("k{n}"))
        .find(&mut is_own)
        .unwrap()
}

/// Waits until a node reads `key` under a lease. This must also work on the founding node, whose partitions were never taken
/// over.
fn await_leases(cluster: &Cluster, place: usize, key: &str) {
    let (node, name) = (&cluster.nodes[place], "redynamo_leased_reads_total");
    let before = node.figure(name);
    eventually("a read is answered under leases", || {
        node.wire().call(&["GET", key]);
        node.figure(name) > before
    });
}

#[test]
fn a_pipeline_on_one_key_is_evaluated_in_order_and_replicated_in_a_few_batches() {
    let cluster = Cluster::of(3, &SPREAD);
    for (place, node) in cluster.nodes.iter().enumerate() {
        let key = key_of(&cluster, place);
        await_leases(&cluster, place, &key);
        let names = [["INCR", &key], ["INCR", &key], ["GET", &key]];
        let requests: Vec<_> = (0..DEPTH)
            .flat_map(|_| names.map(|it| request(&it)))
            .collect();
        let replies = node.wire().pipeline(&requests);
        for (replies, round) in replies.chunks(3).zip(1..) {
            let shown = Value::from((2 * round).to_string().as_str());
            assert_eq!(
                replies,
                [Value::Int(2 * round - 1), Value::Int(2 * round), shown]
            );
        }
        let changes = || node.figure("redynamo_stream_changes_total");
        eventually("both replicas have all", || changes() >= 4 * DEPTH as u64);
        let batches = node.figure("redynamo_stream_batches_total");
        assert!(changes() > 5 * batches, "{} in {batches}", changes());
    }
}

#[test]
fn a_suspended_lease_holder_serves_no_stale_read_when_it_resumes() {
    let cluster = Cluster::of(3, &[SPREAD, ["--strict-databases", "all"]].concat());
    let key = key_of(&cluster, 1);
    let (mut reader, mut writer) = (cluster.nodes[1].wire(), cluster.nodes[0].wire());
    assert_eq!(writer.call(&["SET", &key, "old"]), Value::from("OK"));
    await_leases(&cluster, 1, &key);
    signal(cluster.nodes[1].pid(), "STOP");
    eventually("another node coordinates", || {
        writer.call(&["SET", &key, "new"]) == Value::from("OK")
    });
    // The suspended node finds this read waiting as soon as it resumes.
    reader.send(&request(&["GET", &key])).unwrap();
    signal(cluster.nodes[1].pid(), "CONT");
    assert_ne!(reader.read().unwrap(), Value::from("old"));
}

#[test]
fn config_set_can_disable_read_leases() {
    let cluster = Cluster::of(3, &SPREAD);
    let (key, node) = (key_of(&cluster, 2), &cluster.nodes[2]);
    await_leases(&cluster, 2, &key);
    let mut wire = node.wire();
    assert_eq!(wire.say("CONFIG SET read-leases no"), Value::from("OK"));
    let before = node.figure("redynamo_leased_reads_total");
    let report = wire.say(&format!("DYNAMO.WITH REPORT GET {key}"));
    assert_eq!(*report.field("answered"), Value::Int(2));
    assert_eq!(node.figure("redynamo_leased_reads_total"), before);
}

#[test]
fn without_leases_a_pipeline_reads_small_and_large_values_in_order() {
    let cluster = Cluster::of(3, &[SPREAD, ["--read-leases", "no"]].concat());
    let pairs: Vec<(String, String)> = (0..600)
        .map(|n| {
            (
                format!("k{n}"),
                n.to_string().repeat(if n % 97 == 0 { 50_000 } else { 1 }),
            )
        })
        .collect();
    let mut wire = cluster.nodes[0].wire();
    for (key, value) in &pairs {
        assert_eq!(wire.call(&["SET", key, value]), Value::from("OK"));
    }
    let reads: Vec<_> = pairs
        .iter()
        .map(|(key, _)| request(&["GET", key]))
        .collect();
    for node in &cluster.nodes {
        let values = pairs.iter().map(|(_, value)| Value::from(value.as_str()));
        assert!(values.eq(node.wire().pipeline(&reads)));
        assert_eq!(node.figure("redynamo_leased_reads_total"), 0);
    }
}

/// Sends a command on each wire while `node` is paused, so that one poll brings them all.
fn send_together(node: &Node, wires: &mut [Wire; 3], lines: [&str; 3]) {
    signal(node.pid(), "STOP");
    for (wire, line) in wires.iter_mut().zip(lines) {
        let args = Vec::from_iter(line.split(' '));
        wire.send(&request(&args)).unwrap();
    }
    signal(node.pid(), "CONT");
}

#[test]
fn a_slow_read_does_not_hold_up_the_other_commands_of_its_batch() {
    let words = [&super::caching::PATIENT[..], &["--io-threads", "1"]].concat();
    let cluster = Cluster::of(3, &words);
    cluster.fail_over_to(0);
    let mut wire = cluster.nodes[0].wire();
    for key in ["{k}a", "{k}b"] {
        let members = (0..200_000).map(|n| format!("{key}{n}"));
        let args = Vec::from_iter(
            ["SADD".to_owned(), key.to_owned()]
                .into_iter()
                .chain(members),
        );
        assert_eq!(wire.call(&args), Value::Int(200_000));
    }
    wire.say("SET quick v");
    await_leases(&cluster, 0, "quick");
    // The batch of a node that forwards them, and that of their coordinator.
    for node in [&cluster.nodes[1], &cluster.nodes[0]] {
        let mut wires = [(); 3].map(|()| node.wire());
        wires.iter_mut().for_each(|it| drop(it.say("GET quick")));
        let quick_ones_come_first = |_| {
            let lines = ["GET quick", "SINTERCARD 2 {k}a {k}b", "GET quick"];
            send_together(node, &mut wires, lines);
            let [before, slow, after] = &mut wires;
            for quick in [before, after] {
                assert_eq!(quick.read().unwrap(), Value::from("v"));
            }
            sleep(Duration::from_millis(10));
            let socket = slow.writer();
            socket.set_nonblocking(true).unwrap();
            let is_running = socket.peek(&mut [0]).is_err();
            socket.set_nonblocking(false).unwrap();
            assert_eq!(slow.read().unwrap(), Value::Int(0));
            is_running
        };
        // A busy machine may delay the test itself.
        assert!((0..5).any(quick_ones_come_first));
    }
}

#[test]
fn an_endless_script_or_a_broken_request_leaves_the_rest_of_its_batch_alone() {
    let cluster = Cluster::of(1, &["--io-threads", "1"]);
    let node = &cluster.nodes[0];
    let mut wires = [(); 3].map(|()| node.wire());
    wires.iter_mut().for_each(|it| drop(it.say("PING")));
    let endless = "EVAL while(true)do\tend 1 other";
    send_together(node, &mut wires, ["INCR n", endless, "INCR n"]);
    let [before, script, after] = &mut wires;
    let sum = before.read().unwrap().int() + after.read().unwrap().int();
    assert_eq!(sum, 3);
    eventually("the script is killed", || {
        before.say("SCRIPT KILL") == Value::from("OK")
    });
    assert!(script.read().unwrap().is_error());
    send_together(node, &mut wires, ["INCR n", "POST /", "INCR n"]);
    let [before, closed, after] = &mut wires;
    let sum = before.read().unwrap().int() + after.read().unwrap().int();
    assert_eq!(sum, 7);
    assert!(closed.read().is_err());
}

#[test]
fn the_slow_log_of_a_single_node_has_the_time_of_each_script_in_a_pipeline() {
    let cluster = Cluster::of(1, &["--slowlog-log-slower-than", "200000"]);
    let mut wire = cluster.nodes[0].wire();
    let slow = "for at = 1, 3e8 do end";
    let quick = request(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "k"]);
    let get = request(&["GET", "k"]);
    wire.pipeline(&[
        quick.clone(),
        request(&["EVAL", slow, "1", "k"]),
        quick,
        get,
    ]);
    let entries = wire.say("SLOWLOG GET");
    let scripts = entries
        .items()
        .iter()
        .map(|it| it.items()[3].items()[1].text());
    assert_eq!(Vec::from_iter(scripts), [slow]);
}

#[test]
fn a_script_travels_once_and_again_when_its_coordinator_has_forgotten_it() {
    let mut cluster = Cluster::of(3, &super::caching::PATIENT);
    let text = format!(
        "--{}\nreturn redis.call('INCR', KEYS[1])",
        "x".repeat(20_000)
    );
    let mut wire = cluster.nodes[2].wire();
    let sha = wire.call(&["SCRIPT", "LOAD", &text]).text();
    let (call, mut count) = (request(&["EVALSHA", &sha, "1", "k"]), 0);
    for has_restarted in [false, true] {
        if has_restarted {
            cluster.nodes[0].terminate();
            cluster.nodes[0].serve();
            cluster.wait_until_whole();
        }
        cluster.fail_over_to(0);
        let sent = || cluster.nodes[2].figure("redynamo_peer_output_bytes_total");
        let before = sent();
        for depth in [1, 20].repeat(20) {
            for reply in wire.pipeline(&vec![call.clone(); depth]) {
                count += 1;
                assert_eq!(reply, Value::Int(count));
            }
        }
        // A write that meets a new term is sent again with its text.
        assert!(sent() - before < 420 * 2_000, "{} bytes", sent() - before);
    }
    assert_eq!(wire.call(&["EVAL", "", "1", "k"]), Value::Nil);
}

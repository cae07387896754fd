//! Atomic operations across several coordinators: observability, large operations and coordinator failure.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use super::process::{Cluster, SPREAD, TIMEOUT, eventually, program};
use super::transactions::coordinator_of;
use super::wire::{Value, Wire, request};

/// So that a loaded machine causes no timeout and no change of coordinators. A kill is still noticed, by its broken links.
const PATIENT: [&str; 4] = [
    "--peer-timeout-ms",
    "20000",
    "--failure-timeout-ms",
    "60000",
];

const INCR_BOTH: &str = "return {redis.call('INCR', KEYS[1]), redis.call('INCR', KEYS[2])}";

/// Two keys, which have different coordinators if the cluster has several.
pub fn two_keys(cluster: &Cluster) -> [String; 2] {
    let first = coordinator_of(cluster, "a");
    let other = (0..200)
        .map(|n| format!("b{n}"))
        .find(|key| coordinator_of(cluster, key) != first);
    ["a".into(), other.unwrap_or("b".into())]
}

fn spread_cluster() -> (Cluster, [String; 2]) {
    let cluster = Cluster::of(3, &[&PATIENT[..], &SPREAD].concat());
    let keys = two_keys(&cluster);
    (cluster, keys)
}

fn dial(cluster: &Cluster, at: usize) -> Wire {
    let port = cluster.nodes[at % cluster.nodes.len()].port;
    Wire::dial(([127, 0, 0, 1], port).into(), 5 * TIMEOUT).unwrap()
}

#[test]
fn doctor_flags_a_frequent_script_only_if_it_spans_coordinators() {
    let (cluster, [a, b]) = spread_cluster();
    let mut wire = dial(&cluster, 0);
    let sha = wire.call(&["SCRIPT", "LOAD", INCR_BOTH]).text();
    let mut advice_after = |runs: usize, other: &str| {
        for _ in 0..runs {
            assert_eq!(
                wire.call(&["EVALSHA", &sha, "2", &a, other]).items().len(),
                2
            );
        }
        let (port, mut text) = (cluster.nodes[0].port.to_string(), String::new());
        eventually("doctor reaches all nodes", || {
            let output = program().args(["doctor", "--port", &port]).output();
            text = String::from_utf8(output.unwrap().stdout).unwrap();
            text.contains("all nodes answer")
        });
        text
    };
    for text in [
        advice_after(110, &format!("{{{a}}}near")),
        advice_after(10, &b),
    ] {
        assert!(!text.contains(&sha), "{text}");
    }
    let text = advice_after(100, &b);
    let finding = format!("the script {sha} across coordinators 110 times");
    assert!(
        text.contains(&finding) && text.contains("{hashtag}"),
        "{text}"
    );
}

#[test]
fn the_trace_of_a_cross_node_mset_lists_its_coordinators_from_any_node() {
    let (cluster, [a, b]) = spread_cluster();
    let participants = [&a, &b].map(|key| coordinator_of(&cluster, key));
    for asked in 0..3 {
        let trace = dial(&cluster, asked).say(&format!("DYNAMO.TRACE MSET {a} 1 {b} 2"));
        assert_eq!(trace.field("reply"), &Value::from("OK"));
        let lines = trace.field("steps").items().iter();
        let lines: Vec<_> = lines.map(|it| it.items()[2].text()).collect();
        for (at, node) in cluster.nodes.iter().enumerate() {
            let is_shown = lines.contains(&format!("locks and reads keys at {}", node.name));
            assert_eq!(is_shown, participants.contains(&at), "{lines:#?}");
        }
        assert!(
            lines.contains(&"commits in 2 partitions".into()),
            "{lines:#?}"
        );
    }
}

#[test]
fn metrics_count_local_and_cross_node_commits_and_their_waits_and_restarts() {
    let (cluster, [a, b]) = spread_cluster();
    let total = |name: &str| -> u64 {
        let name = format!("redynamo_{name}_total");
        cluster.nodes.iter().map(|node| node.figure(&name)).sum()
    };
    let kinds = || ["local_steps", "spanning_steps"].map(total);
    let mut wires = [0, 1, 2].map(|at| dial(&cluster, at));
    for (other, more) in [(&format!("{{{a}}}near"), [3, 0]), (&b, [0, 3])] {
        let before = kinds();
        for wire in &mut wires {
            assert_eq!(wire.call(&["MSET", &a, "1", other, "2"]), "OK".into());
        }
        assert_eq!(kinds(), [before[0] + more[0], before[1] + more[1]]);
    }
    let [waits, restarts] = ["step_waits", "step_restarts"].map(total);
    eventually("steps that contend wait", || {
        for (wire, [one, other]) in wires.iter_mut().zip([[&a, &b], [&b, &a], [&a, &b]]) {
            wire.send(&request(&["MSET", one, "1", other, "2"]))
                .unwrap();
        }
        for wire in &mut wires {
            assert_eq!(wire.read().unwrap(), "OK".into());
        }
        total("step_waits") > waits
    });
    // The script begins at one coordinator, and finds that it needs another.
    wires[0].call(&["EVAL", "return redis.call('INCR', ARGV[1])", "1", &a, &b]);
    assert!(total("step_restarts") > restarts);
}

#[test]
fn clients_of_other_nodes_get_no_error_when_a_coordinator_is_killed() {
    // Cases: kill the coordinator of both keys, of the first key only, and of the second key only.
    for (nodes, killed_key) in [(3, 0), (5, 0), (5, 1)] {
        let mut cluster = Cluster::of(nodes, &PATIENT);
        let keys = two_keys(&cluster);
        let victim = coordinator_of(&cluster, &keys[killed_key]);
        let (done, enough) = (AtomicI64::new(0), AtomicI64::new(i64::MAX));
        let client = |mut wire: Wire| {
            let mut numbers = Vec::new();
            while done.fetch_add(1, Ordering::SeqCst) < enough.load(Ordering::SeqCst) {
                let both = wire.call(&["EVAL", INCR_BOTH, "2", &keys[0], &keys[1]]);
                assert_eq!(both.items()[0], both.items()[1]);
                numbers.push(both.items()[0].int());
                let read: i64 = wire
                    .call(&["GET", &keys[killed_key]])
                    .text()
                    .parse()
                    .unwrap();
                assert!(read >= both.items()[0].int());
            }
            numbers
        };
        let mut numbers: Vec<i64> = scope(|threads| {
            let wires = (1..nodes).map(|after| dial(&cluster, victim + after));
            let clients: Vec<_> = wires
                .map(|wire| threads.spawn(move || client(wire)))
                .collect();
            while done.load(Ordering::SeqCst) < 30 && !clients[0].is_finished() {
                sleep(Duration::from_millis(5));
            }
            cluster.nodes[victim].kill();
            enough.store(done.load(Ordering::SeqCst) + 30, Ordering::SeqCst);
            clients
                .into_iter()
                .flat_map(|it| it.join().unwrap())
                .collect()
        });
        numbers.sort_unstable();
        let last = dial(&cluster, victim + 1).call(&["INCR", &keys[0]]).int();
        assert_eq!(numbers, Vec::from_iter(1..last), "each step is done once");
    }
}

#[test]
fn a_large_copy_store_or_rename_is_atomic() {
    const MEMBERS: i64 = 9_000;
    // Returns each set's size and how many of nine sample members it contains.
    const LOOK: &str = "
        local seen = {}
        for at, key in ipairs(KEYS) do
            local found = 0
            for n = 0, 8 do found = found + redis.call('SISMEMBER', key, 'm' .. n * 1111) end
            seen[at] = redis.call('SCARD', key) .. '/' .. found
        end
        return table.concat(seen, ' ')";
    for nodes in [3, 5] {
        let cluster = Cluster::of(nodes, &PATIENT);
        let [a, b] = two_keys(&cluster);
        let mut writer = dial(&cluster, 1);
        let mut readers: Vec<_> = (0..nodes).map(|at| dial(&cluster, at)).collect();
        let members: Vec<_> = (0..MEMBERS).map(|n| format!("m{n}")).collect();
        assert_eq!(
            writer.say(&format!("SADD {a} {}", members.join(" "))).int(),
            MEMBERS
        );
        for (command, after) in [
            (format!("COPY {a} {b} REPLACE"), "9000/9 9000/9"),
            (format!("SUNIONSTORE {b} {a} {b}"), "9000/9 9001/9"),
            (format!("RENAME {a} {b}"), "0/0 9000/9"),
        ] {
            writer.call(&["DEL", &b]);
            writer.call(&["SADD", &b, "old"]);
            let mut look = |turn: usize| {
                readers[turn % nodes]
                    .call(&["EVAL", LOOK, "2", &a, &b])
                    .text()
            };
            let mut seen = vec![look(0)];
            scope(|threads| {
                let writing = threads.spawn(|| writer.say(&command));
                seen.extend((0..).take_while(|_| !writing.is_finished()).map(&mut look));
                let reply = writing.join().unwrap();
                assert!(!reply.is_error(), "{command}: {reply:?}");
            });
            seen.extend((0..nodes).map(look));
            seen.dedup();
            assert_eq!(seen, ["9000/9 1/0", after], "{command} on {nodes} nodes");
        }
    }
}

/// Runs `long` at a node that does not coordinate the key `a`, while clients of all nodes write other keys. None may get an error.
fn beside_other_clients(cluster: &Cluster, long: &[&str]) -> Value {
    let (first, has_ended) = (coordinator_of(cluster, "a"), &AtomicBool::new(false));
    scope(|threads| {
        for at in 0..cluster.nodes.len() {
            let mut wire = dial(cluster, at);
            threads.spawn(move || {
                for n in (0..).take_while(|_| !has_ended.load(Ordering::SeqCst)) {
                    assert_eq!(wire.say(&format!("SET small{at}:{n} 1")), "OK".into());
                    sleep(Duration::from_millis(20));
                }
            });
        }
        let mut wire = dial(cluster, first + 1);
        let reply = wire.send(&request(long)).and_then(|_| wire.read());
        has_ended.store(true, Ordering::SeqCst);
        reply.unwrap()
    })
}

#[test]
fn a_forwarded_script_may_run_for_many_peer_timeouts() {
    let settings = [
        "--peer-timeout-ms",
        "700",
        "--script-timeout-ms",
        "6000",
        "--busy-reply-threshold",
        "60000",
    ];
    let script = "for n = 1, 200 do redis.call('SET', 'k' .. n, 1) end while true do end";
    let reply = beside_other_clients(&Cluster::of(3, &settings), &["EVAL", script, "1", "a"]);
    assert!(reply.error().contains("script-timeout-ms"), "{reply:?}");
}

/// Applying them in quadratic time would stop each node for a minute.
#[test]
fn many_writes_to_one_key_in_one_step_fail_no_other_client() {
    let cluster = Cluster::of(3, &["--busy-reply-threshold", "60000"]);
    let script =
        "local last for _ = 1, 500000 do last = redis.call('INCR', KEYS[1]) end return last";
    assert_eq!(
        beside_other_clients(&cluster, &["EVAL", script, "1", "a"]).int(),
        500_000
    );
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: writes 300,000 keys in one step"]
    fn a_huge_mset_or_script_completes_without_failing_concurrent_clients() {
        for (nodes, keys) in [(3, 300_000), (5, 60_000)] {
            let cluster = Cluster::of(
                nodes,
                &[
                    "--peer-timeout-ms",
                    "700",
                    "--busy-reply-threshold",
                    "60000",
                ],
            );
            let names: Vec<_> = (0..keys).map(|n| format!("k{n}")).collect();
            let pairs = names.iter().flat_map(|name| [name.as_str(), "1"]);
            let mset: Vec<_> = ["MSET", "a", "1"].into_iter().chain(pairs).collect();
            assert_eq!(beside_other_clients(&cluster, &mset), "OK".into());
            let script = format!(
                "local sum = 0 for n = 0, {keys} - 1 do sum = sum + redis.call('INCR', 'k' .. n) end return sum"
            );
            assert_eq!(
                beside_other_clients(&cluster, &["EVAL", &script, "1", "a"]).int(),
                2 * keys
            );
        }
    }
}

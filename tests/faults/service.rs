//! While one node is sick or restarts, and when it returns, the clients of the other nodes get no error. See rule 25 (leadership).
//!
//! The tests print the longest pauses, and do not judge them, since they depend on the machine. `REDYNAMO_EACH_NODE=1` makes each
//! node sick in turn instead of only a coordinator, and `REDYNAMO_MISSED=n` sets how many writes a paused node misses.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::arena::within;
use super::cluster::{Cluster, HEALED_WITHIN};
use super::number;
use super::place::coordinator;
use super::sickness::{Sick, Sickness};
use super::wire::{Value, Wire};

/// Enough counters that each of five nodes coordinates some.
const KEYS: usize = 12;

/// Runs `work` while a client of each node but `skipped` increments its counters. Each must get every number once, and no error.
/// Returns the longest time that a command took.
fn longest_pause(
    cluster: &mut Cluster,
    skipped: Option<usize>,
    work: impl FnOnce(&mut Cluster),
) -> Duration {
    let healthy = cluster.nodes.iter().filter(|it| Some(it.number) != skipped);
    let wires = Vec::from_iter(healthy.map(|it| (it.number, it.wire(HEALED_WITHIN).unwrap())));
    let is_over = &AtomicBool::new(false);
    let client = move |(node, mut wire): (usize, Wire)| {
        let (mut counts, mut longest) = ([None; KEYS], Duration::ZERO);
        for key in (0..KEYS).cycle().take_while(|_| !is_over.load(SeqCst)) {
            let began = Instant::now();
            let reply = wire.say(&format!("INCR counter:{node}:{key}"));
            longest = longest.max(began.elapsed());
            let Value::Int(count) = reply else {
                panic!("a client of node {} got {reply:?}", node + 1)
            };
            let former = counts[key].replace(count);
            assert!(
                former.is_none_or(|it| it + 1 == count),
                "{former:?}, {count}"
            );
            sleep(Duration::from_millis(10));
        }
        longest
    };
    scope(|threads| {
        let clients = wires
            .into_iter()
            .map(|it| threads.spawn(move || client(it)));
        let clients = Vec::from_iter(clients);
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(cluster)));
        is_over.store(true, SeqCst);
        worked.unwrap();
        clients
            .into_iter()
            .map(|it| it.join().unwrap())
            .max()
            .unwrap()
    })
}

fn a_coordinator(cluster: &Cluster) -> usize {
    let mut wire = cluster.nodes[0].wire(HEALED_WITHIN).unwrap();
    let name = coordinator(&wire.say("DYNAMO.WHERE counter:0:0")).unwrap();
    cluster.nodes.iter().position(|it| it.name == name).unwrap()
}

/// Waits until the node called `name` coordinates nothing.
fn await_no_role(wire: &mut Wire, name: &str) {
    let began = Instant::now();
    let has_role =
        |it: &Value| it.field("name").text() == name && it.field("coordinated").int() > 0;
    while wire.say("DYNAMO.NODES").items().iter().any(has_role) {
        assert!(began.elapsed() < HEALED_WITHIN, "{name} keeps its role");
        sleep(Duration::from_millis(100));
    }
}

fn write_many(wire: &mut Wire, count: u64) {
    for first in (0..count).step_by(100) {
        let pairs = (first..first + 100).map(|key| format!("{{{first}}}{key} {first}"));
        let line = format!("MSET {}", Vec::from_iter(pairs).join(" "));
        assert_eq!(wire.say(&line), "OK".into());
    }
}

/// Returns the longest pause while the node is sick, and after it has returned.
fn fall_sick(cluster: &mut Cluster, node: usize, sickness: Sickness) -> [Duration; 2] {
    let time = Duration::from_secs(match sickness {
        Sickness::Starved | Sickness::Flapping => 11,
        _ => 5,
    });
    let mut sick = None;
    let during = longest_pause(cluster, Some(node), |cluster| {
        sick = Some(Sick::begin(cluster, node, sickness));
        let began = Instant::now();
        if matches!(sickness, Sickness::Starved | Sickness::SlowDisk) {
            let other = &cluster.nodes[(node + 1) % cluster.len()];
            await_no_role(
                &mut other.wire(HEALED_WITHIN).unwrap(),
                &cluster.nodes[node].name,
            );
            println!("{sickness:?} node is left after {:.1?}", began.elapsed());
        }
        sleep(time.saturating_sub(began.elapsed()));
    });
    if sickness == Sickness::Paused {
        let other = &cluster.nodes[(node + 1) % cluster.len()];
        let missed = number("REDYNAMO_MISSED").unwrap_or(10_000);
        write_many(&mut other.wire(HEALED_WITHIN).unwrap(), missed);
    }
    let after = longest_pause(cluster, Some(node), |cluster| {
        sick.unwrap().end(cluster);
        sleep(Duration::from_secs(1));
        cluster.wait_until_whole().unwrap();
    });
    [during, after]
}

fn check(dir: &Path, nodes: usize, threads: &str) {
    let mut cluster = Cluster::of(nodes, 0, dir, &["--io-threads", threads]);
    let order = |cluster: &Cluster, line: &str| {
        let reply = cluster.nodes[0].wire(HEALED_WITHIN).unwrap().say(line);
        assert_eq!(reply, "OK".into(), "{line}");
        sleep(Duration::from_millis(500));
    };
    longest_pause(&mut cluster, None, |_| sleep(Duration::from_secs(1)));
    let pause = longest_pause(&mut cluster, None, |cluster| {
        for at in (0..nodes).rev() {
            order(cluster, &format!("DYNAMO.FAILOVER FROM node-{}", at + 1));
        }
        order(cluster, "DYNAMO.FAILOVER RESET");
    });
    let report = |event: &str, pause: Duration| {
        let ms = pause.as_millis();
        println!("{nodes} nodes, {threads} threads, {event}: {ms} ms");
    };
    report("planned handovers", pause);
    let restart = |node| {
        longest_pause(&mut cluster, Some(node), |cluster| {
            cluster.nodes[node].stop();
            cluster.nodes[node].start();
            cluster.wait_until_whole().unwrap();
        })
    };
    report("rolling restart", (0..nodes).map(restart).max().unwrap());
    order(&cluster, "DYNAMO.FAILOVER RESET");
    for sickness in Sickness::ALL {
        let chosen = match number("REDYNAMO_EACH_NODE") {
            Some(_) => Vec::from_iter(0..nodes),
            None => vec![a_coordinator(&cluster)],
        };
        for node in chosen {
            let [during, after] = fall_sick(&mut cluster, node, sickness);
            report(&format!("node {} {sickness:?}", node + 1), during);
            report(&format!("node {} returns", node + 1), after);
            order(&cluster, "DYNAMO.FAILOVER RESET");
        }
    }
}

mod long {
    use super::{check, within};

    #[test]
    #[ignore = "long: needs network namespaces, ip, iptables, strace and libfaketime"]
    fn three_nodes_with_one_thread_serve() {
        let name = "service::long::three_nodes_with_one_thread_serve";
        within(name, |dir| check(dir, 3, "1"));
    }

    #[test]
    #[ignore = "long: needs network namespaces, ip, iptables, strace and libfaketime"]
    fn three_nodes_with_four_threads_serve() {
        let name = "service::long::three_nodes_with_four_threads_serve";
        within(name, |dir| check(dir, 3, "4"));
    }

    #[test]
    #[ignore = "long: needs network namespaces, ip, iptables, strace and libfaketime"]
    fn five_nodes_with_one_thread_serve() {
        let name = "service::long::five_nodes_with_one_thread_serve";
        within(name, |dir| check(dir, 5, "1"));
    }

    #[test]
    #[ignore = "long: needs network namespaces, ip, iptables, strace and libfaketime"]
    fn five_nodes_with_four_threads_serve() {
        let name = "service::long::five_nodes_with_four_threads_serve";
        within(name, |dir| check(dir, 5, "4"));
    }
}

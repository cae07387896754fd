//! Sick, slow and returning nodes as real processes, and failovers on request. See rule 25 (leadership).
//!
//! These tests judge who coordinates and what clients are told. `tests/sim/sick.rs` judges how long clients wait.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::damage::tool;
use super::injection::{HANGS, Injection, SYNCS};
use super::place::coordinator;
use super::process::{Cluster, Node, eventually, free_ports, signal};
use super::wire::{Value, Wire, request};

const SMALL: [&str; 2] = ["--partitions", "16"];

pub fn info(node: &Node, name: &str) -> String {
    let (info, prefix) = (node.wire().say("INFO redynamo").text(), format!("{name}:"));
    let value = info.lines().find_map(|line| line.strip_prefix(&prefix));
    value.unwrap().to_owned()
}

/// Returns the names of the nodes that coordinate, as `asked` sees it.
fn coordinators(asked: &Node) -> Vec<String> {
    let members = asked.wire().say("DYNAMO.NODES");
    let members = members.items().iter();
    let coordinating = members.filter(|it| it.field("coordinated").int() > 0);
    let mut names = Vec::from_iter(coordinating.map(|it| it.field("name").text()));
    names.sort();
    names
}

fn await_coordinator(asked: &Node, name: &str) {
    eventually(&format!("{name} coordinates"), || {
        coordinators(asked) == [name]
    });
}

fn master(asked: &Node) -> u16 {
    let reply = asked.wire().say("SENTINEL get-master-addr-by-name any");
    reply.items()[1].text().parse().unwrap()
}

/// Starts three nodes, of which the first coordinates.
fn three(words: &[&str]) -> Cluster {
    let cluster = Cluster::of(3, &[&SMALL[..], words].concat());
    assert_eq!(cluster.nodes[0].wire().say("SET visits 0"), "OK".into());
    assert!(cluster.nodes.iter().all(|node| tool(node, &["wait"]).0));
    cluster
        .nodes
        .iter()
        .for_each(|it| await_coordinator(it, "node-1"));
    cluster
}

/// Sets a flag when dropped, so that a failing test ends its threads.
struct Raise<'a>(&'a AtomicBool);

impl Drop for Raise<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Runs `background` again and again until `work` returns.
pub fn beside(mut background: impl FnMut() + Send, work: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    scope(|threads| {
        threads.spawn(|| {
            while !is_done.load(Relaxed) {
                background();
            }
        });
        let _ends = Raise(&is_done);
        work();
    });
}

/// Runs `work` while a client of `node` counts. The client must get every number once, and no error.
fn while_counting(node: &Node, work: impl FnOnce()) {
    let (mut wire, mut count) = (node.wire(), 0);
    let increment = || {
        count += 1;
        assert_eq!(wire.say("INCR visits"), Value::Int(count));
        sleep(Duration::from_millis(5));
    };
    beside(increment, work);
}

#[test]
fn a_coordinator_that_hangs_again_and_again_is_replaced_once_and_catches_up() {
    hang_repeatedly(3);
}

/// Pauses the first coordinator `hangs` times. It must lose its role once, and catch up each time.
fn hang_repeatedly(hangs: usize) {
    let cluster = three(&[]);
    let [first, second, third] = &cluster.nodes[..] else {
        panic!()
    };
    let changes = || third.figure("redynamo_coordinator_changes_total");
    let before = changes();
    while_counting(third, || {
        for hang in 0..hangs {
            signal(first.pid(), "STOP");
            eventually("it is missed", || {
                [second, third]
                    .iter()
                    .all(|it| info(it, "nodes_live") == "2")
            });
            // It is demoted, and can become well again, only once both have told each other.
            sleep(Duration::from_secs(1));
            await_coordinator(third, "node-2");
            let sets = (0..5_000).map(|key| request(&["SET", &format!("{hang}:{key}"), "x"]));
            let replies = second.wire().pipeline(&Vec::from_iter(sets));
            assert!(replies.iter().all(|reply| *reply == "OK".into()));
            signal(first.pid(), "CONT");
            eventually("it is well", || {
                first.log().matches("is well again").count() > hang
            });
            assert_eq!(coordinators(first), ["node-2"]);
            assert_eq!(master(third), second.port);
        }
    });
    assert_eq!(changes() - before, 1);
    let (_, status) = tool(third, &["status"]);
    let why = "ago from node-1 to node-2, because node-1 was unreachable";
    assert!(
        status.contains("coordinated by node-2 (16 partitions)\n") && status.contains(why),
        "{status}"
    );
}

#[test]
fn a_coordinator_that_gets_little_cpu_time_is_replaced() {
    let cluster = three(&[]);
    let [first, _, third] = &cluster.nodes[..] else {
        panic!()
    };
    let pid = Pid::from_raw(first.pid() as i32).unwrap();
    let starve = || {
        kill_process(pid, Signal::STOP).unwrap();
        sleep(Duration::from_millis(400));
        kill_process(pid, Signal::CONT).unwrap();
        sleep(Duration::from_millis(20));
    };
    while_counting(third, || {
        beside(starve, || {
            await_coordinator(third, "node-2");
            eventually("it knows", || info(first, "sick") == "slow");
            // The node is paused several times during a scrape, and its state can change meanwhile.
            let metric = "redynamo_sick{reason=\"slow\"} 1";
            eventually("it reports it", || first.page("/metrics").contains(metric));
        });
        eventually("it is well", || info(first, "sick").is_empty());
    });
    assert_eq!(coordinators(first), ["node-2"]);
}

#[test]
#[ignore = "needs strace"]
fn a_coordinator_whose_disk_hangs_is_replaced() {
    hang_disk_beside_writes_of(1);
}

#[test]
#[ignore = "needs strace"]
fn a_coordinator_whose_disk_hangs_is_replaced_while_large_values_are_written() {
    hang_disk_beside_writes_of(5 << 20);
}

fn hang_disk_beside_writes_of(bytes: usize) {
    // With a second thread, the node still answers pings.
    let cluster = three(&["--io-threads", "2"]);
    let [first, second, third] = &cluster.nodes[..] else {
        panic!()
    };
    let (mut wire, value) = (second.wire(), "x".repeat(bytes));
    let write = || {
        assert_eq!(wire.call(&["SET", "other", &value]), "OK".into());
        sleep(Duration::from_millis(700));
    };
    let wal = fs::read_dir(first.dir.join("journal")).unwrap();
    let wal: Vec<PathBuf> = wal.map(|entry| entry.unwrap().path()).collect();
    let fault = || {
        let hanging = Injection::into(first.pid(), "write,writev,pwrite64,pwritev", HANGS, &wal);
        await_coordinator(third, "node-2");
        assert_eq!(third.wire().say("SET during x"), "OK".into());
        assert!(first.log().contains("had a stalled disk"));
        drop(hanging);
        first.wait_until_it_says("is well again");
    };
    while_counting(third, || beside(write, fault));
    assert_eq!(first.wire().say("GET during"), "x".into());
}

#[test]
#[ignore = "needs libfaketime"]
fn a_node_that_restarts_with_a_fast_clock_expires_nothing() {
    let library = format!(
        "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
        std::env::consts::ARCH
    );
    assert!(Path::new(&library).exists(), "no {library}");
    // With spread coordinators a node gets its share back right after a restart.
    let mut cluster = Cluster::of(3, &["--partitions", "16", "--spread-coordinators", "yes"]);
    let [first, second, _] = &mut cluster.nodes[..] else {
        panic!()
    };
    first.terminate();
    let keys = Vec::from_iter((0..100).map(|at| format!("session:{at}")));
    for key in &keys {
        assert_eq!(
            second.wire().call(&["SET", key, "anna", "EX", "1800"]),
            "OK".into()
        );
    }
    let fake = [
        ("LD_PRELOAD", &library[..]),
        ("FAKETIME", "+1h"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    first
        .variables
        .extend(fake.map(|(name, value)| (name.to_owned(), value.to_owned())));
    first.serve();
    eventually("it has caught up", || info(first, "ready") == "1");
    assert_eq!(info(first, "sick"), "wrong-clock");
    let (_, doctor) = tool(second, &["doctor"]);
    assert!(
        doctor.contains("node-1 has given up coordinating: wrong-clock"),
        "{doctor}"
    );
    for key in &keys {
        assert_eq!(first.wire().call(&["SET", key, "ben", "NX"]), Value::Nil);
    }
    assert_eq!(coordinators(second), ["node-2", "node-3"]);
}

#[test]
fn a_node_that_wakes_from_a_pause_grants_no_lock_that_is_held() {
    let cluster = Cluster::of(5, &SMALL);
    let (paused, other) = (&cluster.nodes[0], &cluster.nodes[1]);
    assert_eq!(other.wire().say("SET first x"), "OK".into());
    assert!(cluster.nodes.iter().all(|node| tool(node, &["wait"]).0));
    let mut clients: Vec<Wire> = (0..32).map(|_| paused.wire()).collect();
    let take = |at: usize, by: &str| request(&["SET", &format!("lock:{at}"), by, "NX"]);
    signal(paused.pid(), "STOP");
    eventually("it is missed", || info(other, "nodes_live") == "4");
    for (at, client) in clients.iter_mut().enumerate() {
        assert_eq!(other.wire().pipeline(&[take(at, "anna")]), ["OK".into()]);
        client.send(&take(at, "ben")).unwrap();
    }
    // Its own failure detector must have reason to find all peers silent.
    sleep(Duration::from_secs(1));
    signal(paused.pid(), "CONT");
    for client in &mut clients {
        assert_eq!(client.read().unwrap(), Value::Nil);
    }
}

#[test]
fn failovers_on_request_move_the_role_and_fail_no_command() {
    let cluster = three(&[]);
    let [first, second, third] = &cluster.nodes[..] else {
        panic!()
    };
    while_counting(second, || {
        assert_eq!(third.wire().say("SENTINEL FAILOVER mymaster"), "OK".into());
        await_coordinator(first, "node-2");
        assert_eq!(master(first), second.port);
        for (words, coordinator) in [
            (&["failover", "from", "node-2"][..], third),
            (&["failover", "to", "node-2"], second),
            (&["failover", "reset"], first),
        ] {
            assert!(tool(first, words).0, "{words:?}");
            cluster
                .nodes
                .iter()
                .for_each(|it| await_coordinator(it, &coordinator.name));
            assert_eq!(master(third), coordinator.port);
        }
    });
    let refusal = first.wire().say("DYNAMO.FAILOVER TO nobody");
    assert_eq!(refusal.error(), "ERR there is no node nobody");
}

#[test]
fn cluster_failover_makes_a_node_the_master_of_its_slots() {
    let ports: [u16; 3] = free_ports();
    let cluster = Cluster::placed(3, &SMALL, |node| {
        let at: usize = node.name["node-".len()..].parse().unwrap();
        node.words
            .extend(["--cluster-port".to_owned(), ports[at - 1].to_string()]);
    });
    assert!(cluster.nodes.iter().all(|node| tool(node, &["wait"]).0));
    eventually("all coordinate", || {
        coordinators(&cluster.nodes[0]).len() == 3
    });
    assert_eq!(Wire::to(ports[2]).say("CLUSTER FAILOVER"), "OK".into());
    await_coordinator(&cluster.nodes[0], "node-3");
    let slots = Wire::to(ports[0]).say("CLUSTER SLOTS");
    let [range] = slots.items() else {
        panic!("{slots:?}")
    };
    assert_eq!(range.items()[2].items()[1], Value::Int(ports[2].into()));
}

#[test]
fn a_failover_is_refused_without_a_healthy_successor() {
    let mut cluster = three(&[]);
    let [first, second, third] = &mut cluster.nodes[..] else {
        panic!()
    };
    third.kill();
    eventually("it is missed", || info(first, "nodes_live") == "2");
    assert!(
        first
            .wire()
            .say("DYNAMO.FAILOVER TO node-3")
            .error()
            .contains("not well")
    );
    second.kill();
    eventually("it is missed", || info(first, "nodes_live") == "1");
    assert!(
        first
            .wire()
            .say("DYNAMO.FAILOVER FROM node-1")
            .error()
            .contains("too few")
    );
    assert!(
        first
            .wire()
            .say("SENTINEL FAILOVER mymaster")
            .error()
            .starts_with("NOGOODSLAVE")
    );
}

/// Each script takes tens of milliseconds, so that together they keep the coordinator busy for longer than any timeout.
#[test]
fn many_slow_scripts_cause_no_election_and_no_error() {
    const SCRIPT: &str = "local began = os.clock() \
                          if redis.call('INCR', KEYS[1]) > 1 then while os.clock() - began < 0.03 do end end return 1";
    let cluster = three(&[]);
    let claimed = || Vec::from_iter(cluster.nodes.iter().map(|it| info(it, "terms_claimed")));
    let mut wires = Vec::from_iter(cluster.nodes.iter().cycle().take(300).map(Node::wire));
    let before = claimed();
    // The first call is quick, which lets the script share rounds.
    for _ in 0..2 {
        for (client, wire) in wires.iter_mut().enumerate() {
            let call = request(&["EVAL", SCRIPT, "1", &format!("client:{client}")]);
            wire.send(&call).unwrap();
        }
        for wire in &mut wires {
            assert_eq!(wire.read().unwrap(), Value::Int(1));
        }
    }
    assert_eq!(claimed(), before);
    assert_eq!(coordinators(&cluster.nodes[2]), ["node-1"]);
}

/// Writes to its log still succeed, but the first command of a database needs a fence on disk.
#[test]
#[ignore = "needs strace"]
fn a_coordinator_whose_syncs_hang_is_replaced_without_an_error() {
    let cluster = three(&["--io-threads", "2"]);
    let _hanging = Injection::into(cluster.nodes[0].pid(), SYNCS, HANGS, &[]);
    let mut wire = cluster.nodes[2].wire();
    assert_eq!(wire.say("SELECT 5"), "OK".into());
    assert_eq!(wire.say("INCR visits"), Value::Int(1));
    assert_eq!(info(&cluster.nodes[0], "sick"), "stalled-disk");
}

/// All nodes answer pings and count in quorums, but no takeover can be synced to a majority of the disks.
#[test]
#[ignore = "needs strace"]
fn ready_status_and_wait_fail_while_commands_do_although_all_members_are_live() {
    let cluster = three(&["--io-threads", "2"]);
    let [first, second, third] = &cluster.nodes[..] else {
        panic!()
    };
    let hang = |node: &Node| Injection::into(node.pid(), SYNCS, HANGS, &[]);
    let hanging = [hang(second), hang(third)];
    assert_eq!(first.wire().say("DYNAMO.FAILOVER FROM node-1"), "OK".into());
    eventually("the node says that it is not ready", || {
        first.page("/ready").contains("503")
    });
    assert!(first.wire().say("DYNAMO.READY").is_error());
    assert!(!tool(first, &["wait", "1"]).0);
    let (is_well, status) = tool(first, &["status"]);
    assert!(
        !is_well && !status.contains("all keys can be read and written"),
        "{status}"
    );
    drop(hanging);
    eventually("the node is ready again", || {
        first.wire().say("DYNAMO.READY") == "OK".into()
    });
}

#[test]
fn status_warns_of_quorums_that_are_too_small_for_the_number_of_copies() {
    let cluster = Cluster::of(4, &SMALL);
    let warns = || tool(&cluster.nodes[0], &["status"]).1.contains("too low");
    assert!(!warns());
    assert!(!cluster.nodes[0].wire().say("DYNAMO.REPLICAS 4").is_error());
    eventually("status warns", warns);
}

/// Founds a cluster with two of three nodes, adds the third after a write, and kills the first as soon as `wait` allows it.
fn kill_a_founder_after_wait() {
    let parent = tempfile::tempdir().unwrap();
    let words = ["--found-by-majority", "yes", "--strict-databases", "all"];
    let mut nodes =
        ["node-1", "node-2", "node-3"].map(|name| Node::new(parent.path(), name, &words));
    let peers = Vec::from_iter(nodes.iter().map(|it| format!("127.0.0.1:{}", it.peer_port)));
    for node in &mut nodes {
        node.words.extend(["--join".to_owned(), peers.join(",")]);
    }
    let wait = |node: &Node| {
        let (is_done, said) = tool(node, &["wait", "60"]);
        assert!(is_done, "{said}");
    };
    let [first, second, third] = &mut nodes;
    first.start();
    second.start();
    wait(first);
    wait(second);
    assert_eq!(first.wire().say("SET early x"), "OK".into());
    third.start();
    wait(third);
    first.kill();
    for node in [&*second, &*third] {
        eventually("it is missed", || info(node, "nodes_live") == "2");
        let mut wire = node.wire();
        assert_eq!(wire.say("GET early"), "x".into());
        for key in 0..20 {
            assert_eq!(wire.say(&format!("SET key:{key} x")), "OK".into());
        }
    }
}

#[test]
fn a_new_cluster_may_lose_a_node_once_wait_has_returned() {
    kill_a_founder_after_wait();
}

#[test]
fn a_single_node_serves_again_once_its_dead_first_joiner_is_removed() {
    let mut cluster = Cluster::of(2, &SMALL);
    let [first, joiner] = &mut cluster.nodes[..] else {
        panic!()
    };
    assert_eq!(first.wire().say("SET before x"), "OK".into());
    assert!(tool(first, &["wait"]).0);
    joiner.kill();
    eventually("it is missed", || info(first, "nodes_live") == "1");
    let refusal = first.wire().say("SET during x");
    assert!(refusal.error().starts_with("NOREPLICAS"), "{refusal:?}");
    let (is_done, said) = tool(first, &["remove", "node-2", "--yes"]);
    assert!(is_done, "{said}");
    assert_eq!(first.wire().say("SET after x"), "OK".into());
    assert_eq!(first.wire().say("GET before"), "x".into());
    first.kill();
    assert_eq!(first.serve().wire().say("GET after"), "x".into());
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: waits for ten hangs and recoveries"]
    fn a_coordinator_that_hangs_ten_times_is_replaced_once() {
        hang_repeatedly(10);
    }

    #[test]
    #[ignore = "long: repeats a race"]
    fn six_new_clusters_may_each_lose_a_node_once_wait_has_returned() {
        (0..6).for_each(|_| kill_a_founder_after_wait());
    }

    #[test]
    #[ignore = "long: writes 300,000 fields"]
    fn a_node_that_restarts_beside_a_large_busy_hash_becomes_ready() {
        const FIELDS: usize = 300_000;
        let mut cluster = three(&[]);
        let (mut wire, mut starts) = (cluster.nodes[1].wire(), (0..).step_by(100));
        let mut write = || {
            let start: usize = starts.next().unwrap();
            let fields = (start..start + 100).map(|at| format!("{} {at}", at * 7_919 % FIELDS));
            let reply = wire.say(&format!("HSET busy {}", Vec::from_iter(fields).join(" ")));
            assert_eq!(reply, Value::Int(if start < FIELDS { 100 } else { 0 }));
        };
        (0..FIELDS / 100).for_each(|_| write());
        beside(write, || {
            for at in [2, 0] {
                let node = &mut cluster.nodes[at];
                node.kill();
                sleep(Duration::from_secs(3));
                node.serve();
                eventually("it has caught up", || info(node, "ready") == "1");
            }
        });
    }

    /// Nodes keep only so many recent replies. Those of other clients must not displace the proof that a command did not run.
    #[test]
    #[ignore = "long: keeps five nodes busy"]
    fn commands_in_flight_survive_a_failover_beside_long_replies() {
        const SCRIPT: &str = "redis.call('INCR', KEYS[1]) return string.rep('x', 200000)";
        let cluster = Cluster::of(5, &[]);
        let (hanging, asked) = (&cluster.nodes[0], &cluster.nodes[4]);
        let keys = Vec::from_iter((0..100).map(|key| format!("count:{key}")));
        for key in &keys {
            assert_eq!(asked.wire().call(&["INCR", key]), Value::Int(1));
        }
        assert!(cluster.nodes.iter().all(|node| tool(node, &["wait"]).0));
        eventually("all coordinate", || coordinators(asked).len() == 5);
        let keys_of = |node: &Node| {
            let (mut wire, mut own) = (asked.wire(), keys.clone());
            own.retain(|key| coordinator(&wire.call(&["DYNAMO.WHERE", key])).unwrap() == node.name);
            own
        };
        let (is_done, scripts) = (AtomicBool::new(false), AtomicUsize::new(0));
        let run_scripts = |key: String| {
            let mut wire = asked.wire();
            while !is_done.load(Relaxed) {
                let reply = wire.call(&["EVAL", SCRIPT, "1", &key]);
                scripts.fetch_add(usize::from(!reply.is_error()), Relaxed);
            }
        };
        let in_flight = keys_of(hanging);
        assert!(!in_flight.is_empty(), "no command would be in flight");
        let busy = Vec::from_iter(
            cluster.nodes[1..4]
                .iter()
                .flat_map(|it| keys_of(it).into_iter().take(4)),
        );
        let mut clients = Vec::from_iter(in_flight.iter().map(|_| asked.wire()));
        scope(|threads| {
            let _ends = Raise(&is_done);
            for key in busy {
                threads.spawn(move || run_scripts(key));
            }
            eventually("30 MB of replies have passed", || {
                scripts.load(Relaxed) >= 150
            });
            signal(hanging.pid(), "STOP");
            for (client, key) in clients.iter_mut().zip(&in_flight) {
                client.send(&request(&["INCR", key])).unwrap();
            }
            for client in &mut clients {
                assert_eq!(client.read().unwrap(), Value::Int(2));
            }
        });
    }
}

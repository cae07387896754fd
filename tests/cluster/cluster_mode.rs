//! Redis Cluster mode: the slot map, per-node key commands, and how clients learn of topology changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::process::{Cluster, Node, TIMEOUT, free_ports};
use super::wire::{Value, Wire, request};

/// Starts nodes that each have a standalone port and a cluster-mode port.
pub(super) fn cluster_of(count: usize) -> Cluster {
    Cluster::placed(count, &[], |node| {
        let [port] = free_ports();
        node.words
            .extend(["--cluster-port".to_owned(), port.to_string()]);
    })
}

fn mode_of(node: &Node) -> u16 {
    let at = node
        .words
        .iter()
        .position(|word| word == "--cluster-port")
        .unwrap();
    node.words[at + 1].parse().unwrap()
}

pub(super) fn modes(cluster: &Cluster) -> Vec<u16> {
    cluster.nodes.iter().map(mode_of).collect()
}

/// Returns the ranges of `CLUSTER SLOTS` as (first slot, last slot, port).
fn slots(wire: &mut Wire) -> Vec<(i64, i64, u16)> {
    let rows = wire.say("CLUSTER SLOTS");
    let row = |row: &Value| {
        let parts = row.items();
        assert_eq!(parts.len(), 3, "one node for each slot, no replicas");
        (
            parts[0].int(),
            parts[1].int(),
            parts[2].items()[1].int() as u16,
        )
    };
    rows.items().iter().map(row).collect()
}

fn owner(slots: &[(i64, i64, u16)], slot: i64) -> u16 {
    slots
        .iter()
        .find(|(first, last, _)| (*first..=*last).contains(&slot))
        .unwrap()
        .2
}

#[test]
fn all_nodes_report_the_same_slot_map_covering_each_slot_once() {
    let cluster = cluster_of(3);
    let views: BTreeSet<Vec<(i64, i64, u16)>> = modes(&cluster)
        .into_iter()
        .map(|port| slots(&mut Wire::to(port)))
        .collect();
    assert_eq!(views.len(), 1);
    let view = views.into_iter().next().unwrap();
    let mut next = 0;
    for (first, last, _) in &view {
        assert!(*first == next && last >= first);
        next = last + 1;
    }
    assert_eq!(next, 16384);
    assert!(
        view.windows(2).all(|pair| pair[0].2 != pair[1].2),
        "neighbours of one node stand together"
    );
    let ports: BTreeSet<u16> = view.iter().map(|row| row.2).collect();
    assert_eq!(ports, modes(&cluster).into_iter().collect());
    let lines = |port: u16| {
        Wire::to(port)
            .say("CLUSTER NODES")
            .text()
            .replace("myself,", "")
    };
    assert!(
        modes(&cluster)
            .into_iter()
            .all(|port| lines(port) == lines(mode_of(&cluster.nodes[0])))
    );
    for node in &cluster.nodes {
        let mut wire = Wire::to(mode_of(node));
        assert!(
            wire.say("CLUSTER INFO")
                .text()
                .contains("cluster_state:ok\r\n")
        );
        let id = wire.say("CLUSTER MYID").text();
        let mine = format!(
            "{id} 127.0.0.1:{}@{} myself,master - 0 0 ",
            mode_of(node),
            node.peer_port
        );
        assert!(wire.say("CLUSTER NODES").text().contains(&mine));
        assert_eq!(wire.say("CLUSTER SHARDS").items().len(), 3);
        assert_eq!(wire.say("CLUSTER LINKS").items().len(), 4);
        assert_eq!(
            node.wire().say("CLUSTER SLOTS").error(),
            "ERR This instance has cluster support disabled"
        );
    }
}

#[test]
fn a_node_in_cluster_mode_scans_only_its_own_slots_but_serves_every_key() {
    let cluster = cluster_of(3);
    let mut plain = cluster.nodes[0].wire();
    let mut keys: BTreeSet<String> = (0..200).map(|number| format!("key:{number}")).collect();
    keys.iter()
        .for_each(|key| assert_eq!(plain.say(&format!("SET {key} v")), "OK".into()));
    let view = slots(&mut Wire::to(mode_of(&cluster.nodes[0])));
    let mut sum = 0;
    let mut scanned = BTreeSet::new();
    for port in modes(&cluster) {
        let mut wire = Wire::to(port);
        sum += wire.say("DBSIZE").int();
        let mut cursor = "0".to_owned();
        loop {
            let page = wire.say(&format!("SCAN {cursor} COUNT 50"));
            for key in page.items()[1].items() {
                let slot = wire.say(&format!("CLUSTER KEYSLOT {}", key.text())).int();
                assert_eq!(owner(&view, slot), port, "{} is another's", key.text());
                assert!(scanned.insert(key.text()), "{} twice", key.text());
            }
            cursor = page.items()[0].text();
            if cursor == "0" {
                break;
            }
        }
        assert!(
            keys.iter()
                .all(|key| wire.say(&format!("GET {key}")) == "v".into()),
            "any node takes any key"
        );
    }
    assert_eq!((sum, scanned), (200, keys.clone()));
    let mut wire = Wire::to(mode_of(&cluster.nodes[0]));
    let slot = wire.say("CLUSTER KEYSLOT key:1").int();
    assert_eq!(
        wire.say(&format!("CLUSTER COUNTKEYSINSLOT {slot}")),
        Value::Int(1)
    );
    assert_eq!(
        wire.say(&format!("CLUSTER GETKEYSINSLOT {slot} 10")),
        Value::Many(vec!["key:1".into()])
    );
    assert_eq!(
        wire.say("CLUSTER COUNTKEYSINSLOT 16384").error(),
        "ERR Invalid slot"
    );
    assert_eq!(
        wire.say("CLUSTER GETKEYSINSLOT 1 -1").error(),
        "ERR Invalid slot or number of keys"
    );
    assert_eq!(
        wire.say("MSET a 1 b 2 c 3"),
        "OK".into(),
        "also of several slots"
    );
    keys.extend(["a", "b", "c"].map(str::to_owned));
    assert_eq!(plain.say("DBSIZE").int(), keys.len() as i64);
    wire.say("FLUSHDB");
    let left = plain.say("DBSIZE").int();
    assert!(
        0 < left && left < keys.len() as i64,
        "only what it answers for: {left}"
    );
    modes(&cluster)
        .into_iter()
        .for_each(|port| drop(Wire::to(port).say("FLUSHALL")));
    assert_eq!(plain.say("DBSIZE"), Value::Int(0));
}

/// The notification must be pushed, because all of a client's commands may be waiting for the dead node.
#[test]
fn maintenance_notifications_push_the_new_owners_of_a_dead_nodes_slots() {
    let mut cluster = cluster_of(3);
    let [one, other, dead] = modes(&cluster)[..] else {
        panic!("three nodes")
    };
    let before = slots(&mut Wire::to(one));
    let mut wires = [one, other].map(Wire::to);
    for wire in &mut wires {
        wire.say("HELLO 3");
        assert_eq!(
            wire.say("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip"),
            "OK".into()
        );
    }
    cluster.nodes[2].kill();
    let notices = wires.each_mut().map(|wire| wire.read().unwrap());
    assert_eq!(notices[0].items()[2], notices[1].items()[2]);
    assert_eq!(notices[0].items()[0], "SMIGRATED".into());
    let after = slots(&mut Wire::to(one));
    let mut moved = 0;
    for entry in notices[0].items()[2].items() {
        let [from, to, runs] = entry.items() else {
            panic!("{entry:?}")
        };
        assert_eq!(from.text(), format!("127.0.0.1:{dead}"));
        for run in runs.text().split(',') {
            let (first, last) = run.split_once('-').unwrap();
            for slot in first.parse::<i64>().unwrap()..=last.parse().unwrap() {
                assert_eq!(
                    (owner(&before, slot), to.text()),
                    (dead, format!("127.0.0.1:{}", owner(&after, slot)))
                );
                moved += 1;
            }
        }
    }
    assert_eq!(
        moved,
        before
            .iter()
            .filter(|run| run.2 == dead)
            .map(|run| run.1 - run.0 + 1)
            .sum::<i64>()
    );
    for wire in &mut wires {
        assert_eq!(
            wire.say("SET key:1 v"),
            "OK".into(),
            "it needs no MOVED any more"
        );
    }
    cluster.nodes[2].serve();
    until_moved(&mut wires[0], "GET key:1");
}

/// Models the default cluster client of go-redis v9.22. It enables maintenance notifications but ignores them, and refreshes its
/// slot map only after a redirect or once a minute.
struct GoRedis {
    wires: BTreeMap<u16, Wire>,
    slots: Vec<(i64, i64, u16)>,
}

impl GoRedis {
    fn to(port: u16) -> GoRedis {
        GoRedis {
            wires: BTreeMap::new(),
            slots: slots(&mut Wire::to(port)),
        }
    }

    /// Sends a command to a node, which may be down.
    fn ask(&mut self, port: u16, line: &str) -> std::io::Result<Value> {
        let mut wire = match self.wires.remove(&port) {
            Some(wire) => wire,
            None => {
                let mut wire = Wire::open(port)?;
                wire.try_call(&["HELLO", "3"])?;
                wire.try_call(&[
                    "CLIENT",
                    "MAINT_NOTIFICATIONS",
                    "ON",
                    "moving-endpoint-type",
                    "internal-ip",
                ])?;
                wire
            }
        };
        wire.send(&request(&line.split(' ').collect::<Vec<_>>()))?;
        let mut answer = wire.read()?;
        while matches!(&answer, Value::Many(notice) if notice.first() == Some(&"SMIGRATED".into()))
        {
            answer = wire.read()?;
        }
        self.wires.insert(port, wire);
        Ok(answer)
    }

    fn get(&mut self, key: &str, slot: i64) -> Result<Value, String> {
        let mut port = owner(&self.slots, slot);
        let mut last = String::new();
        for _ in 0..4 {
            match self.ask(port, &format!("GET {key}")) {
                Ok(Value::Error(moved)) if moved.starts_with("MOVED ") => {
                    port = moved.rsplit_once(':').unwrap().1.parse().unwrap();
                    self.slots = slots(&mut Wire::to(port));
                }
                Ok(answer) => return Ok(answer),
                Err(error) => last = error.to_string(),
            }
        }
        Err(last)
    }
}

#[test]
fn a_client_that_ignores_maintenance_notifications_recovers_from_a_dead_node() {
    let mut cluster = cluster_of(3);
    let mut plain = Wire::to(modes(&cluster)[0]);
    let keys: Vec<(String, i64)> = (0..60)
        .map(|number| format!("key:{number}"))
        .map(|key| {
            (
                key.clone(),
                plain.say(&format!("CLUSTER KEYSLOT {key}")).int(),
            )
        })
        .collect();
    let mut client = GoRedis::to(modes(&cluster)[0]);
    keys.iter()
        .for_each(|(key, slot)| assert_eq!(client.get(key, *slot), Ok(Value::Nil)));
    cluster.nodes[2].kill();
    let began = Instant::now();
    while keys
        .iter()
        .filter(|(key, slot)| client.get(key, *slot).is_err())
        .count()
        > 0
    {
        assert!(
            began.elapsed() < Duration::from_secs(20),
            "its keys are not found"
        );
    }
}

#[test]
fn cluster_slots_and_cluster_nodes_report_the_announced_port() {
    let announced = [
        "--cluster-announce-port",
        "1234",
        "--cluster-announce-ip",
        "10.0.0.7",
    ];
    let cluster = Cluster::placed(1, &announced, |node| {
        let [port] = free_ports();
        node.words
            .extend(["--cluster-port".to_owned(), port.to_string()]);
    });
    let mut wire = Wire::to(mode_of(&cluster.nodes[0]));
    assert_eq!(slots(&mut wire), [(0, 16383, 1234)]);
    assert!(wire.say("CLUSTER NODES").text().contains(" 10.0.0.7:1234@"));
}

/// Repeats a command until it returns `MOVED`.
fn until_moved(wire: &mut Wire, line: &str) -> String {
    let began = Instant::now();
    loop {
        let answer = wire.say(line);
        if let Value::Error(text) = answer {
            assert!(text.starts_with("MOVED "), "{text}");
            return text;
        }
        assert!(began.elapsed() < TIMEOUT, "no nudge");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn after_a_node_dies_each_connection_gets_one_moved_redirect() {
    let mut cluster = cluster_of(3);
    let (survivor, other) = (mode_of(&cluster.nodes[0]), mode_of(&cluster.nodes[1]));
    let mut wire = Wire::to(survivor);
    let mut unaware = Wire::to(survivor);
    let mut plain = cluster.nodes[0].wire();
    let mut queueing = Wire::to(survivor);
    let mut piping = Wire::to(survivor);
    for number in 0..20 {
        assert_eq!(
            wire.say(&format!("SET key:{number} v")),
            "OK".into(),
            "nothing has changed yet"
        );
    }
    queueing.say("MULTI");
    cluster.nodes[2].kill();
    let moved = until_moved(&mut wire, "GET key:1");
    let slot = wire.say("CLUSTER KEYSLOT key:1").int();
    assert_eq!(moved, format!("MOVED {slot} 127.0.0.1:{other}"));
    let view = slots(&mut wire);
    for number in 0..20 {
        assert_eq!(wire.say(&format!("GET key:{number}")), "v".into(), "once");
    }
    assert!(view.iter().all(|row| row.2 == survivor || row.2 == other));
    assert_eq!(
        unaware.say("PING"),
        "PONG".into(),
        "what names no key is answered"
    );
    assert!(unaware.say("GET key:1").is_error());
    let gets: Vec<Vec<u8>> = (0..5).map(|_| request(&["GET", "key:1"])).collect();
    assert!(
        piping
            .pipeline(&gets)
            .iter()
            .all(|value| *value == "v".into()),
        "not in a pipeline"
    );
    assert_eq!(
        queueing.say("GET key:1"),
        "QUEUED".into(),
        "nor in a transaction"
    );
    assert_eq!(queueing.say("EXEC"), Value::Many(vec!["v".into()]));
    assert_eq!(plain.say("GET key:1"), "v".into(), "nor on the plain face");
    let mut newcomer = Wire::to(survivor);
    assert_eq!(
        newcomer.say("GET key:1"),
        "v".into(),
        "who comes now is told by the slots it asks for"
    );
    cluster.nodes[2].serve();
    cluster.wait_until_whole();
    until_moved(&mut wire, "GET key:1");
    assert_eq!(
        slots(&mut wire)
            .iter()
            .map(|row| row.2)
            .collect::<BTreeSet<_>>()
            .len(),
        3
    );
}

/// A client's slot refresh may go to the dead node and fail. Without another `MOVED`, redis-rs would keep using that node.
#[test]
fn moved_redirects_repeat_until_the_client_refreshes_its_slot_map() {
    let mut cluster = cluster_of(3);
    let [mut wire, mut other] = [0, 1].map(|node| Wire::to(mode_of(&cluster.nodes[node])));
    wire.say("SET key:1 v");
    cluster.nodes[2].kill();
    for wire in [&mut wire, &mut other] {
        (0..4).for_each(|_| drop(until_moved(wire, "GET key:1")));
    }
    slots(&mut wire);
    std::thread::sleep(Duration::from_secs(1));
    for _ in 0..20 {
        assert_eq!(wire.say("GET key:1"), "v".into(), "it has asked");
    }
    cluster.nodes[2].serve();
    cluster.wait_until_whole();
    // The slot map is back to its state at connection time, but has changed since this client's last `MOVED`.
    until_moved(&mut other, "GET key:1");
}

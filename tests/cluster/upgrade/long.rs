//! Upgrades a cluster node by node under load. `REDYNAMO_FORMER=path` names a build of the previous release.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use super::former;
use crate::cursors::{OF_COLLECTIONS, Scan, fill_collections, fill_keys, is_short, long_names};
use crate::downgrade::downgrade;
use crate::procedures::restart_in_turn;
use crate::process::{Cluster, Node, SPREAD, TIMEOUT, eventually, holdings, program};
use crate::sentinel::{MASTER, add_only_sentinel_port, listed_ports, roles, sentinel};
use crate::wire::{Value, Wire, request};

/// Transactions and scripts move money between these keys, whose sum stays 0.
const ACCOUNTS: [&str; 4] = ["a", "b", "c", "d"];
const TRANSFER: &str =
    "redis.call('DECR',KEYS[1]);redis.call('INCR',KEYS[2]);return(redis.call('INCR',KEYS[3]))";

/// The counters of a client, each of which a round increments: alone, in a transaction and in a script.
const COUNTERS: [&str; 3] = ["count", "transactions", "scripts"];

/// The writes of one round that were acknowledged.
#[derive(Default)]
struct Round {
    string: bool,
    member: bool,
    counted: [bool; 3],
    /// The value to which it raised the watched key.
    raised: Option<i64>,
}

/// Sends commands as a pipeline. Returns their replies, with `None` for errors and after the connection has broken.
fn send<const COUNT: usize>(wire: &mut Wire, lines: [&str; COUNT]) -> [Option<Value>; COUNT] {
    let requests = lines.map(|line| request(&line.split(' ').collect::<Vec<_>>()));
    let is_sent = wire.send(&requests.concat()).is_ok();
    lines.map(|_| {
        is_sent
            .then(|| wire.read().ok())?
            .filter(|it| !it.is_error())
    })
}

fn number(value: &Value) -> i64 {
    value.text().parse().unwrap()
}

fn check_accounts(balances: &Value) {
    let sum: i64 = balances.items().iter().map(number).sum();
    assert_eq!(sum, 0, "{balances:?}");
}

/// Increments the key `watched` by compare and set, for which all clients contend.
fn raise(wire: &mut Wire) -> Option<i64> {
    let [watching] = send(wire, ["WATCH watched"]);
    let [value] = send(wire, ["GET watched"]);
    let raised = number(&watching.and(value)?) + 1;
    let [.., done] = send(wire, ["MULTI", &format!("SET watched {raised}"), "EXEC"]);
    (done? != Value::Nil).then_some(raised)
}

fn play_round(wire: &mut Wire, port: u16, n: usize) -> Round {
    let (from, to) = (ACCOUNTS[n % 4], ACCOUNTS[(n + 1) % 4]);
    let [
        string,
        read,
        member,
        count,
        ..,
        transaction,
        script,
        balances,
    ] = send(
        wire,
        [
            &format!("SET {port}:{n} v"),
            &format!("GET {port}:{n}"),
            &format!("SADD {port}:set:{} {n}", n % 16),
            &format!("INCR {port}:count"),
            "MULTI",
            &format!("DECRBY {from} 3"),
            &format!("INCRBY {to} 3"),
            &format!("INCR {port}:transactions"),
            "EXEC",
            &format!("EVAL {TRANSFER} 3 {to} {from} {port}:scripts"),
            &format!("MGET {}", ACCOUNTS.join(" ")),
        ],
    );
    if let (Some(_), Some(read)) = (&string, read) {
        assert_eq!(read, "v".into(), "a pipeline reads its own write");
    }
    balances.iter().for_each(check_accounts);
    Round {
        string: string.is_some(),
        member: member.is_some(),
        counted: [count, transaction, script].map(|it| it.is_some()),
        raised: raise(wire),
    }
}

/// Plays rounds until `is_over` is set, and counts in `whole` those without an error.
fn play(port: u16, (whole, is_over): (&AtomicUsize, &AtomicBool)) -> Vec<Round> {
    let mut rounds = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        let Ok(mut wire) = Wire::open(port) else {
            thread::sleep(TIMEOUT / 1_000);
            continue;
        };
        let round = play_round(&mut wire, port, rounds.len());
        let is_whole = round.string && round.member && round.counted == [true; 3];
        whole.fetch_add(is_whole.into(), Ordering::Relaxed);
        rounds.push(round);
        thread::sleep(TIMEOUT / 30_000);
    }
    rounds
}

/// Checks that every acknowledged write of a client took effect, and none twice.
fn check_rounds(wire: &mut Wire, port: u16, rounds: &[Round]) {
    for (n, round) in rounds.iter().enumerate() {
        let key = format!("{port}:{n}");
        assert!(
            !round.string || wire.call(&["GET", &key]) == "v".into(),
            "{key}"
        );
        let asked = format!("SISMEMBER {port}:set:{} {n}", n % 16);
        assert!(
            !round.member || wire.say(&asked) == Value::Int(1),
            "{asked}"
        );
        eventually("all owners hold it", || {
            let held = holdings(&wire.call(&["DYNAMO.WHERE", &key]));
            held.iter().all(|dots| dots.is_some() && *dots == held[0])
        });
    }
    for (at, counter) in COUNTERS.iter().enumerate() {
        let acknowledged = rounds.iter().filter(|round| round.counted[at]).count();
        let count = number(&wire.say(&format!("GET {port}:{counter}"))) as usize;
        println!(
            "{port}:{counter}: {acknowledged} of {} acknowledged, {count} counted",
            rounds.len()
        );
        assert!((acknowledged..=rounds.len()).contains(&count));
    }
}

/// Writes, edits and reads large values through different nodes, so that chunked transfers and patches pass between versions
/// in both directions.
fn exchange_large_values(cluster: &Cluster, round: usize) {
    let mut wires: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    for at in 0..6 {
        let (key, mut value) = (
            format!("large:{round}:{at}"),
            at.to_string().repeat(5 << 20),
        );
        assert_eq!(wires[at % 3].call(&["SET", &key, &value]), "OK".into());
        let patched = wires[(at + 1) % 3].call(&["SETRANGE", &key, "70000", "patched"]);
        assert_eq!(patched, Value::Int(5 << 20));
        value.replace_range(70_000..70_007, "patched");
        let read = wires[(at + 2) % 3].call(&["DYNAMO.WITH", "R", "3", "GET", &key]);
        assert!(read.text() == value, "{key}");
    }
}

/// Adds a document through each node, and checks that a search through each node then finds all so far.
fn exchange_documents(cluster: &Cluster, round: usize) {
    let mut wires: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    for (at, wire) in wires.iter_mut().enumerate() {
        let added = wire.say(&format!("HSET note:{round}:{at} text running"));
        assert_eq!(added, Value::Int(1));
    }
    for wire in &mut wires {
        let found = wire.say("FT.SEARCH notes run NOCONTENT");
        assert_eq!(found.items()[0].int(), 3 * (round as i64 + 1), "{found:?}");
    }
}

/// Checks that `doctor`, run against any node, lists the versions while they differ.
fn check_builds(cluster: &Cluster, upgraded: usize) {
    let names: Vec<&str> = cluster.nodes.iter().map(|it| &it.name[..]).collect();
    let (new, old) = names.split_at(upgraded);
    let build = format!("{} ({})", env!("CARGO_PKG_VERSION"), env!("BUILT_FROM"));
    let expected = if old.is_empty() {
        vec!["all nodes run the same version".to_owned()]
    } else {
        let (old, new) = (old.join(", "), new.join(", "));
        vec![
            "versions differ: \"0.4.0".to_owned(),
            format!("\" at {old}; \"{build}\" at {new}"),
        ]
    };
    for port in cluster.ports() {
        let doctor = program()
            .args(["doctor", "--port", &port.to_string()])
            .output();
        let said = String::from_utf8(doctor.unwrap().stdout).unwrap();
        assert!(expected.iter().all(|part| said.contains(part)), "{said}");
    }
}

/// Connects to every node. Scans have databases of their own: 1 for the keys, and 2 for the collections.
fn wires_for(cluster: &Cluster, command: &str) -> Vec<Wire> {
    let connect = |node: &Node| {
        let mut wire = node.wire();
        wire.say(if command == "SCAN" {
            "SELECT 1"
        } else {
            "SELECT 2"
        });
        wire
    };
    cluster.nodes.iter().map(connect).collect()
}

/// Upgrades each node in turn. After each, it reads some pages of scans that began before the upgrade, and runs whole scans that
/// alternate between the nodes. `go_on` waits until the clients have done some work.
fn upgrade(cluster: &mut Cluster, go_on: impl Fn()) {
    let names = long_names(300);
    fill_keys(&mut wires_for(cluster, "SCAN")[0], &names);
    fill_collections(&mut wires_for(cluster, "HSCAN")[0], &names);
    let commands = || ["SCAN"].into_iter().chain(OF_COLLECTIONS);
    let mut scans: Vec<Scan> = commands().map(Scan::new).collect();
    for at in 0..3 {
        for scan in &mut scans {
            for wire in &mut wires_for(cluster, &scan.command) {
                assert!(scan.advance(wire, 10));
            }
        }
        for command in commands() {
            Scan::new(command).finish(&mut wires_for(cluster, command), 10, &names);
        }
        go_on();
        cluster.nodes[at].terminate();
        cluster.nodes[at].build = None;
        cluster.nodes[at].serve();
        cluster.wait_until_whole();
        exchange_large_values(cluster, at);
        exchange_documents(cluster, at);
        check_builds(cluster, at + 1);
    }
    go_on();
    for scan in scans {
        let mut wires = wires_for(cluster, &scan.command);
        assert!(is_short(scan.finish(&mut wires, 10, &names)));
    }
}

#[test]
#[ignore = "long: needs a build of 0.4.0 in REDYNAMO_FORMER"]
fn every_sentinel_names_servers_that_confirm_their_roles_during_an_upgrade() {
    let mut cluster = Cluster::placed(3, &[], |node| {
        node.build = Some(former());
        add_only_sentinel_port(node);
    });
    let has_role = |port, role: &str| roles(&mut Wire::to(port))[0] == role;
    for at in 0..3 {
        cluster.nodes[at].terminate();
        cluster.nodes[at].build = None;
        cluster.nodes[at].serve();
        cluster.wait_until_whole();
        for node in &cluster.nodes {
            eventually("the roles are as listed", || {
                let mut wire = sentinel(node);
                let master = wire.say("SENTINEL master mymaster").field("port").text();
                let replicas = listed_ports(&mut wire, "replicas");
                has_role(master.parse().unwrap(), "master")
                    && replicas.len() == 2
                    && replicas.iter().all(|port| has_role(*port, "slave"))
            });
        }
        assert_eq!(roles(&mut cluster.nodes[at].wire())[1..], MASTER[1..]);
    }
    for node in &cluster.nodes {
        assert_eq!(roles(&mut node.wire()), MASTER);
    }
}

fn upgrade_under_load(words: &[&str]) {
    let mut cluster = Cluster::placed(3, words, |node| node.build = Some(former()));
    for line in [
        "ACL SETUSER reader on >secret ~* +get",
        "MSET a 0 b 0 c 0 d 0 watched 0",
        "FT.CREATE notes PREFIX 1 note: SCHEMA text TEXT",
    ] {
        assert_eq!(cluster.nodes[0].wire().say(line), "OK".into());
    }
    let (ports, whole, is_over) = (cluster.ports(), AtomicUsize::new(0), AtomicBool::new(false));
    let go_on = || {
        // Wait in increments with separate timeouts, so that a slow machine is not mistaken for a stalled cluster.
        for _ in 0..10 {
            let enough = whole.load(Ordering::Relaxed) + 30;
            eventually("writes go on", || whole.load(Ordering::Relaxed) > enough);
        }
    };
    let played: Vec<Vec<Round>> = thread::scope(|scope| {
        let shared = (&whole, &is_over);
        let start = |&port: &u16| scope.spawn(move || play(port, shared));
        let clients: Vec<_> = ports.iter().map(start).collect();
        let upgraded = scope.spawn(|| upgrade(&mut cluster, go_on)).join();
        is_over.store(true, Ordering::Relaxed);
        upgraded.unwrap();
        clients.into_iter().map(|it| it.join().unwrap()).collect()
    });
    restart_in_turn(&mut cluster);
    for node in &cluster.nodes {
        assert_eq!(node.wire().say("AUTH reader secret"), "OK".into());
    }
    let mut wire = cluster.nodes[0].wire();
    for (port, rounds) in ports.iter().zip(&played) {
        check_rounds(&mut wire, *port, rounds);
    }
    check_accounts(&wire.call(&[&["MGET"][..], &ACCOUNTS].concat()));
    let mut raised = BTreeSet::new();
    for value in played.iter().flatten().filter_map(|round| round.raised) {
        assert!(
            raised.insert(value),
            "two clients raised the watched key to {value}"
        );
    }
    println!("the watched key was raised {} times", raised.len());
    assert!(*raised.last().unwrap() <= number(&wire.say("GET watched")));
}

#[test]
#[ignore = "long: needs a build of 0.4.0 in REDYNAMO_FORMER"]
fn a_cluster_of_0_4_0_is_upgraded_node_by_node_and_loses_nothing() {
    upgrade_under_load(&[]);
}

/// Here old and new nodes coordinate at the same time, and take part in the same steps.
#[test]
#[ignore = "long: needs a build of 0.4.0 in REDYNAMO_FORMER"]
fn a_cluster_of_0_4_0_with_several_coordinators_is_upgraded_and_loses_nothing() {
    upgrade_under_load(&SPREAD);
}

#[test]
#[ignore = "long: needs a build of 0.4.0 in REDYNAMO_FORMER"]
fn an_index_answers_rightly_after_an_upgrade_a_return_to_0_4_0_and_another_upgrade() {
    const DOCUMENTS: usize = 9_000;
    let mut cluster = Cluster::placed(1, &[], |node| node.build = Some(former()));
    let node = &mut cluster.nodes[0];
    let create = "FT.CREATE i SCHEMA text TEXT round TAG n NUMERIC v VECTOR HNSW 6 TYPE INT8 DIM 4 DISTANCE_METRIC L2";
    assert_eq!(node.wire().say(create), "OK".into());
    for (round, next) in [None, Some(former()), None, None].into_iter().enumerate() {
        // Each round rewrites fewer documents, so that some stay from each build.
        let (mut wire, written) = (node.wire(), DOCUMENTS >> round);
        for n in 0..written {
            let line = format!("HSET k{n} text running round r{round} n {n} v {n:04}");
            assert!(!wire.say(&line).is_error());
        }
        let check = |wire: &mut Wire| {
            let mut found = |query: &str| {
                let options = "NOCONTENT SORTBY n DESC LIMIT 0 1 DIALECT 2 PARAMS 2 v 0123";
                let words = ["FT.SEARCH", "i", query].into_iter();
                let found = wire.call(&Vec::from_iter(words.chain(options.split(' '))));
                (found.items()[0].int() as usize, found.items()[1].text())
            };
            let last = |count: usize| (count, format!("k{}", count - 1));
            assert_eq!(found("run"), last(DOCUMENTS));
            assert_eq!(found(&format!("@round:{{r{round}}}")), last(written));
            assert_eq!(found("@n:[0 99]"), last(100));
            assert_eq!(found("*=>[KNN 1 @v $v]"), (1, "k123".to_owned()));
        };
        check(&mut wire);
        node.terminate();
        if next.is_some() {
            downgrade(node);
        }
        node.build = next;
        check(&mut node.serve().wire());
    }
}

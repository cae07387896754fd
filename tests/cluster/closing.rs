//! The end of a connection: a command is not sent again after its client has left, and a stopping node answers all that it ran.

use std::io::Read;
use std::net::Shutdown;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use super::process::{Cluster, Node, eventually, signal};
use super::sick::info;
use super::transactions::coordinator_of;
use super::wire::{Value, Wire, request};

/// Pauses the coordinator, and has each of four clients of another node send its lines and wait. Returns that node and the
/// coordinator with the clients.
fn send_to_paused<'a>(cluster: &'a Cluster, lines: [&[&str]; 4]) -> ([&'a Node; 2], [Wire; 4]) {
    let coordinator = coordinator_of(cluster, "k");
    let node = &cluster.nodes[(coordinator + 1) % 3];
    node.wire().say("SET k v");
    // The clients must leave before the failover, and on a busy machine a scrape of the metrics takes longer than that.
    let count_forwards = || info(node, "forwards").parse::<u64>().unwrap();
    let forwards = count_forwards();
    signal(cluster.nodes[coordinator].pid(), "STOP");
    let clients = lines.map(|lines| {
        let encode = |line: &&str| request(&Vec::from_iter(line.split(' ')));
        let (mut wire, bytes) = (node.wire(), Vec::from_iter(lines.iter().flat_map(encode)));
        wire.send(&bytes).unwrap();
        wire
    });
    eventually("the commands are forwarded", || {
        count_forwards() >= forwards + 4
    });
    std::thread::sleep(Duration::from_millis(100));
    ([node, &cluster.nodes[coordinator]], clients)
}

#[test]
fn commands_of_a_client_that_timed_out_do_not_overwrite_its_later_writes() {
    let cluster = Cluster::of(3, &[]);
    let lines: [&[&str]; 4] = [
        &["SET alone old"],
        &["SET first old", "SET second old", "PING", "SET behind old"],
        &["MULTI", "SET queued old", "EXEC"],
        &["EVAL redis.call('SET',KEYS[1],'old') 1 script"],
    ];
    let ([node, coordinator], clients) = send_to_paused(&cluster, lines);
    drop(clients);
    let mut wire = node.wire();
    eventually("the node has ended the connections", || {
        let clients = wire.say("INFO clients").text();
        clients.contains("connected_clients:1\r")
    });
    signal(coordinator.pid(), "CONT");
    let keys = "alone first second behind queued script";
    assert_eq!(wire.say(&format!("EXISTS {keys}")), Value::Int(0));
}

#[test]
fn a_client_that_gives_up_but_still_reads_gets_no_error_for_commands_that_were_dropped() {
    let cluster = Cluster::of(3, &[]);
    let cases: [(&[&str], &str); 4] = [
        (&["SET alone x"], ""),
        (&["PING", "SET a x", "SET b x", "PING"], "+PONG\r\n"),
        (&["MULTI", "SET queued x", "EXEC"], "+OK\r\n+QUEUED\r\n"),
        (&["EVAL redis.call('SET',KEYS[1],'x') 1 script"], ""),
    ];
    let (_, clients) = send_to_paused(&cluster, cases.map(|(lines, _)| lines));
    let sockets = clients.map(|wire| wire.writer());
    for socket in &sockets {
        socket.shutdown(Shutdown::Write).unwrap();
    }
    for (mut socket, (lines, expected)) in sockets.into_iter().zip(cases) {
        let mut replies = String::new();
        socket.read_to_string(&mut replies).unwrap();
        assert_eq!(replies, expected, "{lines:?}");
    }
}

/// The first write needs a takeover, and so a second attempt.
#[test]
fn a_client_that_closes_right_behind_its_requests_is_served_by_a_new_cluster() {
    let cluster = Cluster::of(3, &[]);
    for (db, node) in cluster.nodes.iter().enumerate() {
        let mut wire = node.wire();
        let select = request(&["SELECT", &(db + 1).to_string()]);
        let requests = [select, request(&["SET", "k", "v"]), request(&["DBSIZE"])];
        let (mut socket, mut replies) = (wire.writer(), String::new());
        wire.send(&requests.concat()).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        socket.read_to_string(&mut replies).unwrap();
        assert_eq!(replies, "+OK\r\n+OK\r\n:1\r\n");
    }
}

/// Increments a key until the connection ends, and returns the last reply.
fn count_until_closed(mut wire: Wire, key: &str, depth: usize, rounds: &AtomicUsize) -> i64 {
    let (requests, mut last) = (request(&["INCR", key]).repeat(depth), 0);
    while wire.send(&requests).is_ok() {
        for _ in 0..depth {
            match wire.read() {
                Ok(reply) => last = reply.int(),
                Err(_) => return last,
            }
        }
        rounds.fetch_add(1, SeqCst);
    }
    last
}

#[test]
fn a_stopping_node_answers_every_command_that_took_effect() {
    for count in [1, 3] {
        let mut cluster = Cluster::of(count, &[]);
        for at in 0..count.min(2) {
            let rounds = AtomicUsize::new(0);
            let keys = Vec::from_iter((0..8).map(|client| format!("{at}:{client}")));
            let mut blocked = cluster.nodes[at].wire();
            blocked.send(&request(&["BLPOP", "jobs", "0"])).unwrap();
            let last: Vec<i64> = std::thread::scope(|scope| {
                let clients = Vec::from_iter(keys.iter().enumerate().map(|(client, key)| {
                    let (wire, rounds) = (cluster.nodes[at].wire(), &rounds);
                    scope.spawn(move || count_until_closed(wire, key, 1 + client % 2 * 15, rounds))
                }));
                eventually("the clients write", || rounds.load(SeqCst) > 100);
                assert!(cluster.nodes[at].terminate().success());
                clients.into_iter().map(|it| it.join().unwrap()).collect()
            });
            assert!(blocked.read().is_err());
            assert!(!cluster.nodes[at].log().contains("still running"));
            cluster.nodes[at].serve();
            cluster.wait_until_whole();
            let mut wire = cluster.nodes[at].wire();
            let stored = keys
                .iter()
                .map(|key| wire.call(&["INCRBY", key, "0"]).int());
            assert_eq!(Vec::from_iter(stored), last, "node {at} of {count}");
        }
    }
}

#[test]
fn a_killed_client_is_gone_for_the_next_command() {
    let cluster = Cluster::of(1, &["--io-threads", "1"]);
    let mut admin = cluster.nodes[0].wire();
    assert_eq!(admin.say("ACL SETUSER app on >secret"), "OK".into());
    for kill in [
        &["CLIENT", "KILL", "USER", "app"][..],
        &["ACL", "DELUSER", "app"],
    ] {
        let mut victim = cluster.nodes[0].wire();
        assert_eq!(victim.say("AUTH app secret"), "OK".into());
        eventually("the client is listed", || {
            admin.say("CLIENT LIST").text().contains("user=app")
        });
        let replies = admin.pipeline(&[request(kill), request(&["CLIENT", "LIST"])]);
        assert_eq!(replies[0], Value::Int(1));
        assert!(!replies[1].text().contains("user=app"), "{kill:?}");
        assert!(victim.read().is_err());
    }
}

//! Client connections during startup and at the file descriptor limit, SIGHUP, and stray HTTP requests.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use super::process::{Cluster, Node, TIMEOUT, free_ports, signal};
use super::wire::{Value, Wire, request};

/// Returns the HTTP status line for `path` on the admin port.
fn asked(node: &Node, path: &str) -> String {
    node.page(path)
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn a_node_replies_loading_until_it_has_joined_the_cluster() {
    let parent = tempfile::tempdir().unwrap();
    let mut first = Node::new(parent.path(), "first", &[]);
    let mut second = Node::new(
        parent.path(),
        "second",
        &["--join", &format!("127.0.0.1:{}", first.peer_port)],
    );
    let [mode] = free_ports();
    second
        .words
        .extend(["--cluster-port".to_owned(), mode.to_string()]);
    second.start().wait_until_it_says("Not joined yet");
    let mut plain = second.wire();
    let mut clustered = Wire::to(mode);
    for wire in [&mut plain, &mut clustered] {
        assert_eq!(wire.say("HELLO 3").field("server"), &"redis".into());
        for line in ["PING", "GET k", "SET k v", "CLUSTER SLOTS", "DBSIZE"] {
            assert_eq!(
                wire.say(line).error(),
                "LOADING Redis is loading the dataset in memory",
                "{line}"
            );
        }
        assert!(
            wire.say("INFO").text().contains("\r\nloading:1\r\n"),
            "ioredis waits while it reads this"
        );
    }
    for path in ["/ready", "/metrics"] {
        assert!(asked(&second, path).contains("503"), "{path}");
    }
    assert!(
        asked(&second, "/health").starts_with("HTTP/1.1 "),
        "it is alive"
    );
    first.serve();
    second.wait_until_it_answers();
    for wire in [&mut plain, &mut clustered] {
        assert_eq!(wire.say("SET k v"), "OK".into(), "on the same connection");
    }
    assert!(plain.say("INFO").text().contains("\r\nloading:0\r\n"));
    assert!(asked(&second, "/metrics").contains("200"));
}

#[test]
fn maxclients_is_reduced_to_reserve_file_descriptors_for_storage() {
    let parent = tempfile::tempdir().unwrap();
    let mut node = Node::new(parent.path(), "poor", &[]);
    node.most_files = Some(300);
    node.serve();
    let mut wire = node.wire();
    assert_eq!(
        wire.say("CONFIG GET maxclients").field("maxclients"),
        &"150".into()
    );
    assert!(
        node.log()
            .contains("maxclients has been reduced from 10000 to 150"),
        "{}",
        node.log()
    );
    let refused = wire.say("CONFIG SET maxclients 1000").error().to_owned();
    assert!(
        refused.ends_with("not able to handle the specified number of clients, try with 150"),
        "{refused}"
    );
    let mut crowd: Vec<Wire> = (0..400).map(|_| node.wire()).collect();
    let served = crowd.iter_mut().map(|wire| {
        wire.try_call(&["PING"])
            .is_ok_and(|answer| !answer.is_error())
    });
    assert_eq!(served.filter(|served| *served).count(), 149);
    let value = "x".repeat(100_000);
    for key in 0..1_000 {
        assert_eq!(
            wire.call(&["SET", &format!("key:{key}"), &value]),
            "OK".into()
        );
    }
    assert_eq!(node.terminate().code(), Some(0), "{}", node.log());
    node.serve();
    assert_eq!(node.wire().say("DBSIZE"), Value::Int(1_000));
    assert!(
        !node.log().contains("Too many open files"),
        "{}",
        node.log()
    );
}

#[test]
fn sighup_does_not_stop_a_node() {
    let parent = tempfile::tempdir().unwrap();
    let mut node = Node::new(parent.path(), "hung-up", &[]);
    node.serve();
    signal(node.pid(), "HUP");
    node.wait_until_it_says("Received SIGHUP");
    assert_eq!(node.wire().say("PING"), "PONG".into());
    assert_eq!(node.terminate().code(), Some(0));
}

/// Any web page can make a browser send an HTTP POST to a local port.
#[test]
fn an_http_post_is_dropped_without_running_commands_and_is_logged() {
    const WARNING: &str = "Possible SECURITY ATTACK detected";
    let parent = tempfile::tempdir().unwrap();
    let [mode] = free_ports();
    let mut node = Node::new(
        parent.path(),
        "visited",
        &["--cluster-port", &mode.to_string()],
    );
    node.serve();
    for (port, warned) in [(node.port, 1), (mode, 2), (node.peer_port, 2)] {
        let mut page = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        page.set_read_timeout(Some(TIMEOUT)).unwrap();
        let from = page.local_addr().unwrap();
        page.write_all(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET pwned yes\r\n")
            .unwrap();
        let mut answer = Vec::new();
        match page.read_to_end(&mut answer) {
            Ok(_) => {}
            Err(error) => assert_eq!(
                error.kind(),
                ErrorKind::ConnectionReset,
                "port {port} does not close"
            ),
        }
        assert_eq!(answer, b"", "port {port}");
        assert_eq!(node.wire().say("DBSIZE"), Value::Int(0), "port {port}");
        let log = node.log();
        assert_eq!(log.matches(WARNING).count(), warned, "port {port}: {log}");
        let names_it =
            |line: &str| line.contains(WARNING) && line.contains(&format!("addr={from}"));
        assert!(
            port == node.peer_port || log.lines().any(names_it),
            "{from}: {log}"
        );
    }
}

/// Behind a load balancer, a client's second connection may reach another node than its first.
#[test]
fn a_client_id_names_no_client_of_another_node() {
    let cluster = Cluster::of(2, &["--partitions", "16"]);
    let connect = |at: usize| Vec::from_iter((0..100).map(|_| cluster.nodes[at].wire()));
    let (mut here, mut there) = (connect(0), connect(1));
    there.iter_mut().for_each(|wire| drop(wire.say("PING")));
    for wire in &mut here {
        let id = wire.say("CLIENT ID").int();
        assert!(id < 1 << 53, "{id}");
        assert_eq!(there[0].say(&format!("CLIENT KILL ID {id}")).int(), 0);
    }
}

#[test]
fn client_unblock_replies_once_the_blocked_command_has_ended() {
    let cluster = Cluster::of(1, &["--io-threads", "3"]);
    let (mut admin, mut blocked) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
    let unblock = format!("CLIENT UNBLOCK {}", blocked.say("CLIENT ID").int());
    for round in 1..100 {
        blocked.send(&request(&["BLPOP", "jobs", "0"])).unwrap();
        while admin.say(&unblock) != Value::Int(1) {}
        let stats = admin.say("INFO commandstats").text();
        assert!(stats.contains(&format!("cmdstat_blpop:calls={round},")));
        assert_eq!(blocked.read().unwrap(), Value::Nil);
    }
}

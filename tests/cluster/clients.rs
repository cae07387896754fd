//! Client connections during startup and at the file descriptor limit, SIGHUP, and stray HTTP requests.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use super::caching::PATIENT;
use super::cluster_mode::modes;
use super::process::{Cluster, Node, TIMEOUT, eventually, free_ports, signal};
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

/// Returns a field of each client in a list that has a name.
fn named_clients(wire: &mut Wire, options: &str, field: &str) -> Vec<String> {
    let list = wire.say(&format!("CLIENT LIST {options}")).text();
    let named = list.lines().filter(|line| !line.contains(" name= "));
    let value = |line: &str| {
        let mut fields = line.split(' ').filter_map(|it| it.split_once('='));
        fields.find(|it| it.0 == field).unwrap().1.to_owned()
    };
    named.map(value).collect()
}

/// Behind a load balancer, a client's second connection may reach another node than its first.
#[test]
fn client_list_kill_and_unblock_cover_the_cluster_only_on_the_regular_port() {
    let mut cluster = Cluster::placed(3, &PATIENT, |node| {
        let [port] = free_ports();
        let words = ["--cluster-port".to_owned(), port.to_string()];
        node.words.extend(words);
    });
    let (mut admin, mut of_node) = (cluster.nodes[0].wire(), Wire::to(modes(&cluster)[0]));
    let worker = |at: usize| {
        let mut wire = cluster.nodes[at % 3].wire();
        wire.say(&format!("CLIENT SETNAME w{at}"));
        let id = wire.say("CLIENT ID").int();
        assert!(id < 1 << 53, "{id}");
        (wire, id)
    };
    let (mut workers, ids): (Vec<_>, Vec<_>) = (0..6).map(worker).unzip();
    let mut sorted = ids.clone();
    sorted.sort_unstable();
    assert_eq!(
        named_clients(&mut admin, "", "id"),
        Vec::from_iter(sorted.iter().map(i64::to_string))
    );
    assert_eq!(named_clients(&mut of_node, "", "name"), ["w0", "w3"]);
    let by_id = format!("ID {} 77 {} {}", ids[2], ids[0], ids[1]);
    assert_eq!(
        named_clients(&mut admin, &by_id, "name"),
        ["w2", "w0", "w1"]
    );
    assert!(admin.say("CLIENT LIST TYPE none").is_error());

    workers[1].send(&request(&["BLPOP", "jobs", "0"])).unwrap();
    eventually("the worker is blocked", || {
        named_clients(&mut admin, &format!("ID {}", ids[1]), "flags") == ["b"]
    });
    let unblock = format!("CLIENT UNBLOCK {} ERROR", ids[1]);
    assert_eq!(of_node.say(&unblock), Value::Int(0));
    assert_eq!(admin.say(&unblock), Value::Int(1));
    assert!(workers[1].read().unwrap().error().starts_with("UNBLOCKED"));
    assert_eq!(admin.say(&unblock), Value::Int(0));

    let kill = format!("CLIENT KILL ID {}", ids[1]);
    assert_eq!(of_node.say(&kill), Value::Int(0));
    admin.say("MULTI");
    admin.say(&kill);
    assert_eq!(admin.say("EXEC").items(), [Value::Int(1)]);
    assert!(workers[1].read().is_err());

    let address = named_clients(&mut admin, &format!("ID {}", ids[4]), "addr").remove(0);
    let kill = format!("CLIENT KILL {address}");
    assert_eq!(admin.say(&kill), "OK".into());
    assert_eq!(admin.say(&kill).error(), "ERR No such client");

    for at in [0, 2] {
        workers[at].say("SUBSCRIBE news");
        workers[at].say("PING");
    }
    assert_eq!(named_clients(&mut admin, "TYPE pubsub", "id").len(), 2);
    assert_eq!(admin.say("CLIENT KILL TYPE pubsub"), Value::Int(2));
    assert_eq!(admin.say("PUBLISH news 1"), Value::Int(0));

    cluster.nodes[2].kill();
    assert_eq!(named_clients(&mut admin, "", "name"), ["w3"]);
    cluster.nodes[2].serve();
    let id = cluster.nodes[2].wire().say("CLIENT ID").int();
    assert_ne!(id >> 32, ids[5] >> 32, "a restart repeats no id");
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

#[test]
fn other_clients_see_a_change_of_a_connection_as_soon_as_it_is_confirmed() {
    let cluster = Cluster::of(1, &[]);
    let [mut changing, mut listing] = [0; 2].map(|at: usize| cluster.nodes[at].wire());
    for n in 0..3_000 {
        changing.say(&format!("CLIENT SETNAME n{n}"));
        let list = listing.say("CLIENT LIST").text();
        assert!(list.contains(&format!(" name=n{n} ")), "{n}: {list}");
    }
}

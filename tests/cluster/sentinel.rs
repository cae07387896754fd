//! Redis Sentinel emulation. `tests/clients/sentinel.py` tests failover with real client libraries. The tests here replay
//! what the libraries do that cannot be installed with it: StackExchange.Redis, Lettuce and rueidis.

use std::time::Duration;

use redynamo::commands::everything;

use super::process::{Cluster, Node, eventually, free_ports, signal};
use super::wire::{Value, Wire, request};

fn master(node: &Node) -> Option<u16> {
    let reply = node.wire().say("SENTINEL get-master-addr-by-name any");
    (!reply.is_error()).then(|| reply.items()[1].text().parse().unwrap())
}

const MASTER: [&str; 3] = ["master"; 3];
const REPLICA: [&str; 3] = ["slave", "slave", "replica"];

/// Returns a node's role according to `ROLE`, `INFO` and `HELLO`.
fn roles(node: &Node) -> [String; 3] {
    let mut wire = node.wire();
    [
        wire.say("ROLE").items()[0].text(),
        role_in(&wire.say("INFO replication")),
        wire.say("HELLO 2").field("role").text(),
    ]
}

fn role_in(info: &Value) -> String {
    let text = info.text();
    text.lines()
        .find_map(|it| it.strip_prefix("role:"))
        .unwrap()
        .into()
}

fn add_sentinel_port(node: &mut Node) {
    let [port] = free_ports();
    node.words
        .extend(["--sentinel-port".into(), port.to_string()]);
}

fn sentinel(node: &Node) -> Wire {
    Wire::to(node.words.last().unwrap().parse().unwrap())
}

/// Starts three nodes with a `sentinel-port`. The first is the master.
fn with_sentinel_ports() -> Cluster {
    let cluster = Cluster::placed(3, &[], add_sentinel_port);
    let first = Some(cluster.nodes[0].port);
    eventually("all name the first node", || {
        cluster.nodes.iter().all(|node| master(node) == first)
    });
    cluster
}

fn assert_closed(wire: &mut Wire) {
    eventually("the connection is closed", || {
        wire.try_call(&["PING"]).is_err()
    });
}

/// Sends the handshake of StackExchange.Redis in two packets, and returns the connection with the role that it is told.
fn connect_as_stack_exchange(node: &Node, uses_sentinel: bool) -> (Wire, String) {
    let mut lines = vec![
        "CLIENT ID",
        "SENTINEL MASTERS",
        "INFO replication",
        "INFO server",
        "CLUSTER NODES",
    ];
    lines.extend((!uses_sentinel).then_some("GET __Booksleeve_TieBreak"));
    lines.push("ECHO tracer");
    let requests = Vec::from_iter(
        lines
            .iter()
            .map(|it| request(&Vec::from_iter(it.split(' ')))),
    );
    let mut wire = node.wire();
    wire.send(&requests[..3].concat()).unwrap();
    std::thread::sleep(Duration::from_millis(20));
    wire.send(&requests[3..].concat()).unwrap();
    let replies = Vec::from_iter(lines.iter().map(|_| wire.read().unwrap()));
    (wire, role_in(&replies[2]))
}

/// Subscribes as Lettuce does.
fn subscribe(node: &Node) -> Wire {
    let mut wire = sentinel(node);
    wire.say("PSUBSCRIBE *");
    wire
}

/// Skips events until one on `channel` begins with `start`, and returns the rest of its text.
fn await_event(wire: &mut Wire, channel: &str, start: &str) -> String {
    loop {
        let event = wire
            .read()
            .unwrap_or_else(|_| panic!("no {channel} {start}"));
        if event.items()[2].text() == channel
            && let Some(rest) = event.items()[3].text().strip_prefix(start)
        {
            return rest.into();
        }
    }
}

fn as_replica(node: &Node) -> String {
    format!(
        "slave 127.0.0.1:{0} 127.0.0.1 {0} @ mymaster 127.0.0.1 ",
        node.port
    )
}

#[test]
fn nodes_report_the_roles_that_sentinel_lists_when_the_master_dies_or_hangs() {
    for fault in ["KILL", "STOP"] {
        let cluster = with_sentinel_ports();
        let [old, new, third] = &cluster.nodes[..] else {
            panic!()
        };
        assert_eq!([old, new, third].map(roles), [MASTER, REPLICA, REPLICA]);
        assert_eq!(third.wire().say("SET k v"), "OK".into());
        let (mut on_old, old_role) = connect_as_stack_exchange(old, true);
        let (mut on_new, new_role) = connect_as_stack_exchange(new, true);
        let (mut plain, plain_role) = connect_as_stack_exchange(new, false);
        assert_eq!(
            [old_role, new_role, plain_role],
            ["master", "slave", "master"]
        );
        let mut events = subscribe(third);

        signal(old.pid(), fault);
        let from = format!("mymaster 127.0.0.1 {} 127.0.0.1 ", old.port);
        assert_eq!(
            await_event(&mut events, "+switch-master", &from),
            new.port.to_string()
        );
        await_event(&mut events, "+sdown", &as_replica(old));
        assert_closed(&mut on_new);
        assert_eq!(connect_as_stack_exchange(new, true).1, "master");
        assert_eq!([new, third].map(roles), [MASTER, REPLICA]);
        assert_eq!(
            third.wire().say("ROLE").items()[2].int(),
            i64::from(new.port)
        );
        assert_eq!(
            [plain.say("GET k"), third.wire().say("GET k")],
            ["v".into(), "v".into()]
        );
        if fault == "STOP" {
            signal(old.pid(), "CONT");
            assert_closed(&mut on_old);
            eventually("one master remains", || {
                cluster
                    .nodes
                    .iter()
                    .filter(|it| roles(it) == MASTER)
                    .count()
                    == 1
            });
        }
    }
}

#[test]
fn clients_without_sentinel_see_a_master_on_a_replica() {
    let cluster = Cluster::placed(2, &[], |node| {
        let [port] = free_ports();
        node.words
            .splice(..0, ["--cluster-port".into(), port.to_string()]);
        add_sentinel_port(node);
    });
    let replica = cluster
        .nodes
        .iter()
        .find(|it| roles(it) == REPLICA)
        .unwrap();
    let mut glide = replica.wire();
    glide.say("CLIENT SETINFO LIB-NAME GlidePy");
    let mut lettuce = replica.wire();
    lettuce.say("CLIENT SETINFO LIB-NAME Lettuce");
    let in_cluster_mode = Wire::to(replica.words[1].parse().unwrap());
    for mut wire in [
        glide,
        lettuce,
        in_cluster_mode,
        connect_as_stack_exchange(replica, false).0,
    ] {
        assert_eq!(role_in(&wire.say("INFO replication")), "master");
    }
    let hello = request(&["HELLO", "2", "SETNAME", "web(SE.Redis-v2.8)"]);
    let replies = replica
        .wire()
        .pipeline(&[hello.clone(), request(&["GET", "tie-breaker"])]);
    assert_eq!(replies[0].field("role").text(), "master");
    // A handshake that never ends still gets its reply.
    assert_eq!(
        replica.wire().pipeline(&[hello])[0].field("role").text(),
        "replica"
    );
}

#[test]
fn subscribers_learn_of_replicas_that_hang_restart_or_join() {
    let mut cluster = with_sentinel_ports();
    let [first, _, third] = &mut cluster.nodes[..] else {
        panic!()
    };
    let mut events = subscribe(first);
    // rueidis skips the replicas that have this field.
    let down = || {
        let listed = sentinel(first).say("SENTINEL replicas mymaster");
        let down = listed
            .items()
            .iter()
            .filter(|it| it.items().contains(&"s-down-time".into()));
        Vec::from_iter(down.map(|it| it.field("port").text()))
    };
    signal(third.pid(), "STOP");
    await_event(&mut events, "+sdown", &as_replica(third));
    assert_eq!(down(), [third.port.to_string()]);
    signal(third.pid(), "CONT");
    await_event(&mut events, "-sdown", &as_replica(third));
    assert!(down().is_empty());
    third.kill();
    third.serve();
    await_event(&mut events, "+reboot", &as_replica(third));

    let (dir, seed) = (
        tempfile::tempdir().unwrap(),
        format!("127.0.0.1:{}", first.peer_port),
    );
    // On the regular port, events name the regular ports, whereas these nodes' Sentinel ports have no common offset.
    let mut sentinels = first.wire();
    sentinels.say("PSUBSCRIBE +sentinel");
    let mut fourth = Node::new(dir.path(), "node-4", &["--join", &seed]);
    let id = fourth.serve().wire().say("SENTINEL myid").text();
    await_event(&mut events, "+slave", &as_replica(&fourth));
    await_event(
        &mut sentinels,
        "+sentinel",
        &format!("sentinel {id} 127.0.0.1 {} @ mymaster ", fourth.port),
    );
}

/// Lettuce and Predis ask the next Sentinel only if the connection to this one fails.
#[test]
fn a_node_without_its_peers_closes_sentinel_connections_and_is_no_master() {
    let mut cluster = with_sentinel_ports();
    let [alone, second, third] = &mut cluster.nodes[..] else {
        panic!()
    };
    let mut events = subscribe(alone);
    second.kill();
    third.kill();
    assert_closed(&mut events);
    let ask = || sentinel(alone).try_call(&["SENTINEL", "master", "mymaster"]);
    assert!(ask().is_err());
    assert_eq!(roles(alone), REPLICA);
    assert!(
        alone
            .wire()
            .say("INFO")
            .text()
            .contains("master_link_status:down")
    );
    second.serve();
    eventually("it answers again", || ask().is_ok_and(|it| !it.is_error()));
}

#[test]
fn sentinel_reports_a_live_master_or_none_if_writes_are_unavailable() {
    let mut cluster = Cluster::of(3, &["--sentinel-master-name", "shop"]);
    let mut old = None;
    eventually("all name the same node", || {
        old = master(&cluster.nodes[0]);
        old.is_some() && cluster.nodes.iter().all(|node| master(node) == old)
    });
    cluster.nodes.sort_by_key(|node| Some(node.port) == old);
    let [asked, other, first] = &mut cluster.nodes[..] else {
        panic!()
    };
    assert_eq!(roles(asked), MASTER, "there is no sentinel-port");
    let (mut client, mut application) = (asked.wire(), asked.wire());
    client.say("SUBSCRIBE +switch-master");
    application.say("PSUBSCRIBE *");
    first.kill();
    // Skip any `+switch-master` message left over from startup.
    let from = format!("shop 127.0.0.1 {} 127.0.0.1 ", first.port);
    let new = loop {
        if let Some(port) = client.read().unwrap().items()[2].text().strip_prefix(&from) {
            break port.parse().unwrap();
        }
    };
    assert!([asked.port, other.port].contains(&new));
    eventually("both name it", || {
        [master(asked), master(other)] == [Some(new); 2]
    });
    assert_eq!(application.say("PING").items()[0], "pong".into());
    let listed = asked.wire().say("SENTINEL replicas shop");
    let mut flags: Vec<_> = listed
        .items()
        .iter()
        .map(|it| it.field("flags").text())
        .collect();
    flags.sort();
    assert_eq!(flags, ["s_down,slave,disconnected", "slave"]);
    other.kill();
    eventually("it names no master", || master(asked).is_none());
    assert!(
        asked
            .wire()
            .say("SENTINEL ckquorum shop")
            .error()
            .starts_with("NOQUORUM 1 ")
    );
}

#[test]
fn the_sentinel_port_has_its_own_password_and_reaches_no_data() {
    let ([port], dir) = (free_ports(), tempfile::tempdir().unwrap());
    let mut node = Node::new(dir.path(), "n", &["--sentinel-port", &port.to_string()]);
    let mut admin = node.serve().wire();
    let (mut wire, mut listener) = (Wire::to(port), Wire::to(port));
    listener.say("PSUBSCRIBE *");
    assert!(
        admin
            .say("SENTINEL masters")
            .error()
            .starts_with("ERR unknown command")
    );
    for line in [
        "CONFIG SET requirepass data",
        "ACL SETUSER root on >data ~* &* +@all",
    ] {
        assert_eq!(admin.say(line), "OK".into());
    }
    assert!(wire.say("AUTH root data").error().starts_with("WRONGPASS"));
    assert_eq!(wire.say("AUTH data"), "OK".into());
    assert_eq!(wire.say("ROLE").items()[0], "sentinel".into());
    assert!(!wire.say("INFO everything").text().contains("Keyspace"));
    let masters = Wire::to(port).say("SENTINEL masters");
    assert_eq!(
        masters.items()[0].field("port").text(),
        node.port.to_string()
    );
    let harmless = [
        "auth",
        "client|get",
        "client|id",
        "client|info",
        "client|no-",
        "client|reply",
        "client|set",
        "client|tracking",
        "hello",
        "info",
        "ping",
        "psubscribe",
        "punsubscribe",
        "quit",
        "role",
        "sentinel",
        "subscribe",
        "unsubscribe",
    ];
    for spec in everything().filter(|spec| spec.children.is_empty()) {
        let name = spec.full_name();
        let mut words: Vec<&str> = name.split('|').collect();
        words.resize(spec.arity.unsigned_abs().into(), "1");
        if !harmless.iter().any(|it| name.starts_with(it)) {
            assert!(wire.call(&words).error().starts_with("NOPERM"), "{name}");
        }
    }
    // rueidis does not start if one of these fails.
    let mut tracker = Wire::to(port);
    for line in [
        "HELLO 3",
        "CLIENT TRACKING ON OPTIN",
        "CLIENT NO-TOUCH ON",
        "CLIENT NO-EVICT ON",
        "CLIENT TRACKING OFF",
        "CLIENT TRACKING ON BCAST",
    ] {
        assert!(!tracker.say(line).is_error(), "{line}");
    }
    assert_eq!(admin.say("SET secret text"), "OK".into());
    assert!(
        admin
            .say("INFO clients")
            .text()
            .contains("tracking_clients:0")
    );
    assert_eq!(tracker.say("PING"), "PONG".into());
    assert_eq!(admin.say("PUBLISH secret text"), Value::Int(0));
    assert_eq!(listener.say("PING").items()[0], "pong".into());

    assert_eq!(
        admin.say("CONFIG SET sentinel-requirepass own"),
        "OK".into()
    );
    let mut wire = Wire::to(port);
    for (line, code) in [
        ("SENTINEL masters", "NOAUTH"),
        ("AUTH data", "WRONGPASS"),
        ("RESET", "NOPERM"),
    ] {
        assert!(wire.say(line).error().starts_with(code), "{line}");
    }
    assert_eq!(
        wire.say("HELLO 2 AUTH default own").field("mode").text(),
        "sentinel"
    );
    assert_eq!(wire.say("SENTINEL masters"), masters);
    assert!(node.wire().say("AUTH own").is_error());
}

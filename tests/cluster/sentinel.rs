//! Redis Sentinel emulation. `tests/clients/sentinel.py` tests failover with real client libraries. The tests here replay
//! what the libraries do that cannot be installed with it: StackExchange.Redis, Lettuce and rueidis.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread::sleep;
use std::time::{Duration, Instant};

use redynamo::commands::everything;

use super::certificates::{Certificates, connect};
use super::process::{Cluster, Node, eventually, free_base, free_ports, signal};
use super::wire::{Value, Wire, request};

pub fn master(node: &Node) -> Option<u16> {
    let reply = node.wire().say("SENTINEL get-master-addr-by-name any");
    (!reply.is_error() && reply != Value::Nil).then(|| reply.items()[1].text().parse().unwrap())
}

pub const MASTER: [&str; 3] = ["master"; 3];
pub const REPLICA: [&str; 3] = ["slave", "slave", "replica"];

/// Returns the role according to `ROLE`, `INFO` and `HELLO`.
pub fn roles(wire: &mut Wire<impl Read + Write>) -> [String; 3] {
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

fn add_port(node: &mut Node, flag: &str) {
    let [port] = free_ports();
    node.words.extend([flag.into(), port.to_string()]);
}

pub fn add_sentinel_ports(node: &mut Node) {
    add_port(node, "--sentinel-port");
    add_port(node, "--sentinel-data-port");
}

/// Sets only `sentinel-port`, to a port whose default `sentinel-data-port` is free too.
pub fn add_only_sentinel_port(node: &mut Node) {
    let port = free_base(501);
    node.words
        .extend(["--sentinel-port".into(), port.to_string()]);
}

pub fn port_of(node: &Node, flag: &str) -> u16 {
    let at = node.words.iter().position(|it| it == flag).unwrap();
    node.words[at + 1].parse().unwrap()
}

pub fn sentinel(node: &Node) -> Wire {
    Wire::to(port_of(node, "--sentinel-port"))
}

pub fn data_port(node: &Node) -> u16 {
    port_of(node, "--sentinel-data-port")
}

fn data_roles(node: &Node) -> [String; 3] {
    roles(&mut Wire::to(data_port(node)))
}

/// Returns the sorted ports in the reply to `SENTINEL REPLICAS` or `SENTINEL SENTINELS`.
pub fn listed_ports(wire: &mut Wire, what: &str) -> Vec<u16> {
    let listed = wire.call(&["SENTINEL", what, "mymaster"]);
    let ports = listed.items().iter().map(|it| it.field("port").text());
    sorted(ports.map(|it| it.parse().unwrap()))
}

fn sorted(ports: impl IntoIterator<Item = u16>) -> Vec<u16> {
    let mut ports = Vec::from_iter(ports);
    ports.sort_unstable();
    ports
}

/// Starts three nodes with both Sentinel ports. The first is the master.
fn with_sentinel_ports() -> Cluster {
    let cluster = Cluster::placed(3, &[], add_sentinel_ports);
    make_first_the_master(&cluster, data_port(&cluster.nodes[0]));
    cluster
}

/// On a busy machine, the first node may have lost its role for being slow.
fn make_first_the_master(cluster: &Cluster, port: u16) {
    eventually("all name the first node", || {
        let is_named = cluster.nodes.iter().all(|node| master(node) == Some(port));
        if !is_named {
            cluster.nodes[0].wire().say("DYNAMO.FAILOVER RESET");
        }
        is_named
    });
}

fn assert_closed(wire: &mut Wire) {
    eventually("the connection is closed", || {
        wire.try_call(&["PING"]).is_err()
    });
}

/// Connects to `sentinel-data-port`, and checks the role that it reports.
fn connect_to(node: &Node, role: [&str; 3]) -> Wire {
    let mut wire = Wire::to(data_port(node));
    assert_eq!(roles(&mut wire), role);
    wire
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
        data_port(node)
    )
}

#[test]
fn nodes_report_the_roles_that_sentinel_lists_when_the_master_dies_or_hangs() {
    for fault in ["KILL", "STOP"] {
        let cluster = with_sentinel_ports();
        let [old, new, third] = &cluster.nodes[..] else {
            panic!()
        };
        let (mut on_old, mut on_new) = (connect_to(old, MASTER), connect_to(new, REPLICA));
        let (mut on_third, mut plain) = (connect_to(third, REPLICA), new.wire());
        assert_eq!(roles(&mut plain), MASTER);
        assert_eq!(on_third.say("SET k v"), "OK".into());
        let others = [new, third];
        assert_eq!(
            listed_ports(&mut sentinel(old), "replicas"),
            sorted(others.map(data_port))
        );
        assert_eq!(
            listed_ports(&mut sentinel(old), "sentinels"),
            sorted(others.map(|it| port_of(it, "--sentinel-port")))
        );
        let mut events = subscribe(third);

        signal(old.pid(), fault);
        let from = format!("mymaster 127.0.0.1 {} 127.0.0.1 ", data_port(old));
        assert_eq!(
            await_event(&mut events, "+switch-master", &from),
            data_port(new).to_string()
        );
        await_event(&mut events, "+sdown", &as_replica(old));
        assert_closed(&mut on_new);
        assert_eq!(others.map(data_roles), [MASTER, REPLICA]);
        assert_eq!(
            on_third.say("ROLE").items()[2].int(),
            i64::from(data_port(new))
        );
        assert_eq!(
            [plain.say("GET k"), on_third.say("GET k")],
            ["v".into(), "v".into()]
        );
        if fault == "STOP" {
            signal(old.pid(), "CONT");
            assert_closed(&mut on_old);
            eventually("one master remains", || {
                cluster
                    .nodes
                    .iter()
                    .filter(|it| data_roles(it) == MASTER)
                    .count()
                    == 1
            });
        }
    }
}

#[test]
fn a_master_that_has_hung_drops_the_requests_of_clients_that_went_on_elsewhere() {
    let cluster = with_sentinel_ports();
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[1]);
    let mut clients = [old.wire(), connect_to(old, MASTER), old.wire()];
    clients.iter_mut().for_each(|it| _ = it.say("PING"));
    signal(old.pid(), "STOP");
    let stopped = Instant::now();
    eventually("another master is named", || {
        master(new).is_some_and(|it| it != data_port(old))
    });
    for (wire, key) in clients.iter_mut().zip(["closed", "moved", "waiting"]) {
        wire.send(&request(&["SET", key, "old"])).unwrap();
    }
    old.wire()
        .send(&request(&["SET", "unaccepted", "old"]))
        .unwrap();
    let [closed, mut moved, mut waiting] = clients;
    drop(closed);
    let wire = &mut new.wire();
    eventually("the clients go on", || {
        !wire
            .say("MSET closed new moved new unaccepted new")
            .is_error()
    });
    // The default of `failure-timeout-ms` has to pass, however soon the others notice.
    sleep(Duration::from_millis(2200).saturating_sub(stopped.elapsed()));

    signal(old.pid(), "CONT");
    assert!(moved.read().is_err());
    assert!(waiting.read().is_ok());
    eventually("the node has ended the connections", || {
        waiting
            .say("INFO clients")
            .text()
            .contains("connected_clients:1\r")
    });
    for key in ["closed", "moved", "unaccepted"] {
        assert_eq!(wire.say(&format!("GET {key}")), "new".into(), "{key}");
    }
}

/// A firewall that was made for these settings admits only `port` and `sentinel-port`.
#[test]
fn with_only_a_sentinel_port_the_master_keeps_its_address_and_replicas_have_their_own() {
    let mut cluster = Cluster::placed(2, &[], add_only_sentinel_port);
    make_first_the_master(&cluster, cluster.nodes[0].port);
    cluster
        .nodes
        .iter()
        .for_each(|it| assert_eq!(roles(&mut it.wire()), MASTER));
    let [first, second] = &mut cluster.nodes[..] else {
        panic!()
    };
    let port = port_of(second, "--sentinel-port") + 500;
    assert_eq!(listed_ports(&mut sentinel(first), "replicas"), [port]);
    let mut replica = Wire::to(port);
    assert_eq!(replica.say("RESET"), "RESET".into());
    assert_eq!(roles(&mut replica), REPLICA);
    // Nothing else makes StackExchange.Redis leave a master that hangs.
    eventually("the second node is the master", || {
        second
            .wire()
            .say(&format!("DYNAMO.FAILOVER TO {}", second.name));
        master(second) == Some(second.port)
    });
    assert_closed(&mut replica);
    eventually("the first node is the master again", || {
        first.wire().say("DYNAMO.FAILOVER RESET");
        master(first) == Some(first.port)
    });

    second.kill();
    let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    second.serve();
    eventually("a port that is taken is not named", || {
        master(first).is_some() && listed_ports(&mut first.wire(), "replicas") == [second.port]
    });
}

#[test]
fn failover_needs_the_rights_of_the_client_port_and_lets_started_commands_end() {
    let cluster = with_sentinel_ports();
    let node = &cluster.nodes[0];
    let mut client = connect_to(node, MASTER);
    let mut admin = node.wire();
    for line in [
        "ACL SETUSER app on >app ~* +@all -@admin",
        "ACL SETUSER root on >root +@all",
        "CONFIG SET requirepass data",
    ] {
        assert_eq!(admin.say(line), "OK".into());
    }
    let fail_over = |logins: &[&str]| {
        let mut wire = sentinel(node);
        for login in logins {
            assert_eq!(wire.say(login), "OK".into(), "{login}");
        }
        wire.say("SENTINEL FAILOVER mymaster")
    };
    assert!(fail_over(&[]).error().starts_with("NOAUTH"));
    assert!(fail_over(&["AUTH wrong"]).error().starts_with("NOAUTH"));
    assert!(fail_over(&["AUTH app app"]).error().starts_with("NOPERM"));
    let mut revoked = sentinel(node);
    assert_eq!(revoked.say("AUTH root root"), "OK".into());
    admin.say("ACL DELUSER root");
    assert!(
        revoked
            .say("SENTINEL FAILOVER mymaster")
            .error()
            .starts_with("NOAUTH")
    );
    admin.say("CONFIG SET sentinel-requirepass own");
    assert!(fail_over(&["AUTH own"]).error().starts_with("NOAUTH"));

    // This command keeps waiting, since there are not so many replicas.
    assert_eq!(client.say("SET k v"), "OK".into());
    client.send(&request(&["WAIT", "9", "3000"])).unwrap();
    eventually("a successor is fit", || {
        !fail_over(&["AUTH own", "AUTH data"]).is_error()
    });
    assert!(matches!(client.read(), Ok(Value::Int(_))));
    assert_closed(&mut client);
}

#[test]
fn a_plain_sentinel_port_names_the_ports_of_a_node_with_only_tls() {
    let certificates = Certificates::new();
    let mut node = Node::new(
        certificates.dir.path(),
        "data",
        &["--sentinel-port-tls", "no"],
    );
    let tls_port = certificates.equip(&mut node);
    add_only_sentinel_port(&mut node);
    node.port = 0;
    let named = |node: &Node| {
        let mut wire = Wire::open(port_of(node, "--sentinel-port")).ok()?;
        let reply = wire.try_call(&["SENTINEL", "master", "mymaster"]).ok()?;
        (!reply.is_error()).then(|| reply.field("port").text().parse::<u16>().unwrap())
    };
    node.start();
    eventually("tls-port is named", || named(&node) == Some(tls_port));
    // The client port needs no password here, but a certificate.
    let refusal = sentinel(&node).say("SENTINEL FAILOVER mymaster");
    assert!(refusal.error().starts_with("NOAUTH"));

    node.kill();
    add_port(&mut node, "--sentinel-data-port");
    node.start();
    let port = data_port(&node);
    eventually("the data port is named", || named(&node) == Some(port));
    let client = certificates.client(Some("app"));
    assert_eq!(roles(&mut Wire::new(connect(&client, port))), MASTER);
    assert!(
        !Wire::to(port)
            .try_call(&["PING"])
            .is_ok_and(|it| !it.is_error())
    );
}

#[test]
fn a_name_that_one_node_has_answered_gets_its_events_from_all_also_after_a_restart() {
    let mut cluster = Cluster::of(3, &[]);
    let address = |node: &Node, name: &str| {
        node.wire()
            .call(&["SENTINEL", "get-master-addr-by-name", name])
    };
    cluster.nodes[2].kill();
    eventually("the name is answered", || {
        matches!(address(&cluster.nodes[0], "shop"), Value::Many(_))
    });
    // Its events would send the clients of mymaster to another address.
    let forged = "mymaster 127.0.0.1 1 127.0.0.1 2";
    assert_eq!(address(&cluster.nodes[0], forged), Value::Nil);
    cluster.nodes[2].serve();
    cluster.wait_until_whole();
    make_first_the_master(&cluster, cluster.nodes[0].port);
    let mut listeners = [1, 2].map(|at| cluster.nodes[at].wire());
    for wire in &mut listeners {
        wire.say("PSUBSCRIBE +switch-master");
    }
    cluster.nodes[0].kill();
    for wire in &mut listeners {
        await_event(wire, "+switch-master", "shop ");
    }

    let node = &cluster.nodes[1];
    let answered = (0..70).filter(|n| address(node, &format!("name-{n}")) != Value::Nil);
    // Of the 64 places, "shop" and "any" have taken two.
    assert_eq!(answered.count(), 62);
    let refusal = node.wire().say("SENTINEL replicas name-69");
    assert_eq!(refusal.error(), "ERR No such master with that name");
    for name in ["mymaster", "shop"] {
        assert_ne!(address(node, name), Value::Nil);
    }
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
    assert_eq!(down(), [data_port(third).to_string()]);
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
    // On the regular port, the other Sentinels are named at their regular ports.
    let mut sentinels = first.wire();
    sentinels.say("PSUBSCRIBE +sentinel");
    let mut fourth = Node::new(dir.path(), "node-4", &["--join", &seed]);
    add_sentinel_ports(&mut fourth);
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
    assert_eq!(roles(&mut alone.wire()), MASTER);
    assert!(
        connect_to(alone, REPLICA)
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
    assert_eq!(roles(&mut asked.wire()), MASTER);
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
    let mut node = Node::new(
        dir.path(),
        "n",
        &[
            "--sentinel-data-port",
            "off",
            "--sentinel-port",
            &port.to_string(),
        ],
    );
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
    assert!(wire.say("AUTH root wrong").error().starts_with("WRONGPASS"));
    assert_eq!(wire.say("AUTH data"), "OK".into());
    assert_eq!(wire.say("AUTH root data"), "OK".into());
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

//! Redis Sentinel emulation. `tests/clients/sentinel.py` tests failover with real client libraries.

use redynamo::commands::everything;

use super::process::{Cluster, Node, eventually, free_ports};
use super::wire::{Value, Wire};

fn master(node: &Node) -> Option<u16> {
    let reply = node.wire().say("SENTINEL get-master-addr-by-name any");
    (!reply.is_error()).then(|| reply.items()[1].text().parse().unwrap())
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
        "client|getname",
        "client|id",
        "client|set",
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

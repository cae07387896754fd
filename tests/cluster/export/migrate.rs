//! `DUMP`, `RESTORE` and `MIGRATE` between redynamo and Redis, in both directions.

use std::net::TcpListener;

use super::data::{LIBRARY, PATIENT, Writer, keys, let_expire, value};
use super::redis::Redis;
use crate::certificates::Certificates;
use crate::process::Cluster;
use crate::users::ok;
use crate::wire::{Value, Wire, request};

fn payload(reply: Value) -> Vec<u8> {
    let Value::Text(payload) = reply else {
        panic!("{reply:?}")
    };
    payload
}

#[test]
#[ignore = "needs redis-server"]
fn keys_and_functions_migrate_from_redis_and_back() {
    let redis = Redis::start(&[]);
    let cluster = Cluster::of(3, PATIENT);
    Writer::new(redis.knows("HEXPIRE") && !redis.is_valkey()).fill(&mut redis.wire());
    redis.wire().call(&["FUNCTION", "LOAD", LIBRARY]);
    let_expire();
    let names = keys(&mut redis.wire());
    let describe =
        |wire: &mut Wire, key: &String| (value(wire, key), wire.call(&["TTL", key]).int() > 0);
    let before: Vec<_> = names
        .iter()
        .map(|key| describe(&mut redis.wire(), key))
        .collect();
    for (from, to) in [
        (redis.port, cluster.nodes[0].port),
        (cluster.nodes[1].port, redis.port),
    ] {
        let mut source = Wire::to(from);
        let mut target = Wire::to(to);
        let port = to.to_string();
        let mut words = vec![
            "MIGRATE",
            "127.0.0.1",
            &port,
            "",
            "0",
            "20000",
            "KEYS",
            "absent",
        ];
        words.extend(names.iter().map(String::as_str));
        assert_eq!(
            [source.call(&words), source.call(&words)],
            ["OK".into(), "NOKEY".into()]
        );
        names
            .iter()
            .zip(&before)
            .for_each(|(key, before)| assert_eq!(describe(&mut target, key), *before, "{key}"));

        let functions = payload(source.say("FUNCTION DUMP"));
        assert_eq!(
            target.call(&[&b"FUNCTION"[..], b"RESTORE", &functions, b"FLUSH"]),
            "OK".into()
        );
        assert_eq!(target.say("FCALL one 0"), Value::Int(1));
    }
}

#[test]
fn a_refused_migrate_keeps_the_key_and_credentials_are_not_reused() {
    let source = Cluster::of(1, &[]);
    let target = Cluster::of(1, &["--user", "app on >pw +migrate ~app:*"]);
    let mut here = source.nodes[0].wire();
    let mut there = target.nodes[0].wire();
    ok(&mut there, &["CONFIG SET requirepass hush"]);
    ok(&mut here, &["SET k v"]);
    let migrate = format!("MIGRATE 127.0.0.1 {} k", target.nodes[0].port);
    ok(&mut here, &[&format!("{migrate} 0 20000 COPY AUTH hush")]);
    for (rest, error) in [
        ("1 20000", "NOAUTH"),
        ("1 20000 AUTH2 default wrong", "WRONGPASS"),
        ("0 20000 AUTH hush", "BUSYKEY"),
        ("99 20000 AUTH hush", "out of range"),
    ] {
        assert!(
            here.say(&format!("{migrate} {rest}"))
                .error()
                .contains(error),
            "{rest}"
        );
        assert_eq!(here.say("GET k"), "v".into());
    }
    ok(&mut there, &["AUTH app pw"]);
    let port = source.nodes[0].port.to_string();
    let mut as_app = |key| {
        there.call(&[
            "MIGRATE",
            "127.0.0.1",
            &port,
            "",
            "0",
            "1",
            "AUTH",
            "keys",
            "KEYS",
            key,
        ])
    };
    assert_eq!(as_app("app:1"), "NOKEY".into());
    assert!(as_app("k").error().starts_with("NOPERM"));
}

#[test]
fn a_write_during_a_migration_is_never_lost() {
    let cluster = Cluster::of(1, &[]);
    let mut mover = cluster.nodes[0].wire();
    let mut writer = cluster.nodes[0].wire();
    for (writes, last_reply, outcome) in [
        (1, "+OK", "OK"),
        (5, "+OK", "ERR a key kept changing"),
        (0, ":1", "IOERR"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        writer.say("RPUSH k first");
        mover
            .send(&request(&[
                "MIGRATE",
                "127.0.0.1",
                &port,
                "k",
                "0",
                "20000",
            ]))
            .unwrap();
        let mut target = Wire::new(listener.accept().unwrap().0);
        assert_eq!(target.read().unwrap().items()[0], "SELECT".into());
        for sent in 0..(writes + 1).min(5) {
            target.send(b"+OK\r\n").unwrap();
            assert_eq!(target.read().unwrap().items()[3], writer.say("DUMP k"));
            if sent < writes {
                writer.say("RPUSH k more");
            }
        }
        target.send(format!("{last_reply}\r\n").as_bytes()).unwrap();
        let reply = mover.read().unwrap();
        assert!(
            reply == outcome.into() || reply.error().starts_with(outcome),
            "{reply:?}"
        );
        assert_eq!(writer.say("EXISTS k"), Value::Int(reply.is_error().into()));
    }
}

#[test]
fn migrate_honours_tls_cluster_even_in_scripts_and_transactions() {
    let certificates = Certificates::new();
    let (node, port) = certificates.node(&["--tls-cluster", "yes"]);
    let mut wire = node.wire();
    ok(
        &mut wire,
        &[
            "MSET a 1 b 2 c 3",
            &format!("MIGRATE 127.0.0.1 {port} a 1 20000"),
            "MULTI",
        ],
    );
    wire.say(&format!("MIGRATE 127.0.0.1 {port} b 1 20000"));
    assert_eq!(wire.say("EXEC").items(), ["OK".into()]);
    ok(
        &mut wire,
        &[
            &format!("EVAL return(redis.call('MIGRATE','127.0.0.1',{port},KEYS[1],1,20000)) 1 c"),
            "SELECT 1",
        ],
    );
    assert_eq!(wire.say("EXISTS a b c"), Value::Int(3));
}

#[test]
fn dump_supports_a_stream_emptied_by_trimming() {
    let cluster = Cluster::of(1, &[]);
    let mut wire = cluster.nodes[0].wire();
    wire.say("XADD k 1 f v");
    wire.say("XTRIM k MAXLEN 0");
    let dumped = payload(wire.say("DUMP k"));
    wire.call(&[&b"RESTORE"[..], b"copy", b"0", &dumped]);
    assert_eq!(value(&mut wire, "copy"), value(&mut wire, "k"));
}

#[test]
fn restore_sets_the_idle_time_or_the_frequency() {
    let cluster = Cluster::of(1, &[]);
    let mut wire = cluster.nodes[0].wire();
    wire.say("SADD k a");
    let dumped = payload(wire.say("DUMP k"));
    for (policy, option) in [("noeviction", "IDLETIME"), ("allkeys-lfu", "FREQ")] {
        wire.call(&["CONFIG", "SET", "maxmemory-policy", policy]);
        wire.call(&[
            &b"RESTORE"[..],
            b"k",
            b"0",
            &dumped,
            b"REPLACE",
            option.as_bytes(),
            b"200",
        ]);
        assert!(
            (199..250).contains(&wire.call(&["OBJECT", option, "k"]).int()),
            "{option}"
        );
    }
}

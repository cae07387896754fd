//! Client-side caching and subkey notifications, on one node and on more nodes than a key has owners.

use std::collections::BTreeSet;

use super::process::{Cluster, Node, eventually};
use super::users::ok;
use super::wire::{Value, Wire, request};

/// Long timeouts that prevent false failure detection on a busy machine. They also delay a cluster's deletion of expired keys by
/// 40 s.
pub(super) const PATIENT: [&str; 6] = [
    "--peer-timeout-ms",
    "40000",
    "--failure-timeout-ms",
    "40000",
    "--partitions",
    "16",
];

fn many<const N: usize>(items: [Value; N]) -> Value {
    Value::Many(items.into())
}

fn invalidation(key: &str) -> Value {
    many(["invalidate".into(), many([key.into()])])
}

fn of_all() -> Value {
    many(["invalidate".into(), Value::Nil])
}

fn tracking(node: &Node, options: &str) -> Wire {
    let mut wire = node.wire();
    wire.say("HELLO 3");
    ok(&mut wire, &[&format!("CLIENT TRACKING ON {options}")]);
    wire
}

fn pipeline(wire: &mut Wire, lines: &[&str]) -> Vec<Value> {
    let requests = lines
        .iter()
        .map(|line| request(&Vec::from_iter(line.split(' '))));
    wire.pipeline(&requests.collect::<Vec<_>>())
}

/// Checks the tracking modes. Invalidations of keys with one hash tag are ordered, so a spurious one would precede the expected
/// one.
fn check_modes(node: &Node, writer: &mut Wire, tag: &str) {
    let mut number = 0;
    let mut check = |options: &str, lines: &[&str]| {
        number += 1;
        let expand = |text: &str| text.replace('@', &format!("{{{tag}}}{number}"));
        let mut client = tracking(node, &expand(options));
        for line in lines {
            let reply = client.say(&expand(line));
            assert!(!reply.is_error(), "{line}: {reply:?}");
        }
        ok(writer, &[&expand("SET @no 1"), &expand("SET @yes 1")]);
        assert_eq!(
            client.read().unwrap(),
            invalidation(&expand("@yes")),
            "{options} {lines:?}"
        );
        assert_eq!(client.say("PING"), "PONG".into());
    };
    let script = "EVAL return(redis.call('get',ARGV[1])) 1 @no @yes";
    check("", &["GET @yes"]);
    check("", &["DYNAMO.WITH R 1 HLEN @yes"]);
    check("", &["MULTI", "SET @no 0", "MGET other @yes", "EXEC"]);
    check("", &[script]);
    check("", &["MULTI", script, "EXEC"]);
    check("OPTIN", &["CLIENT CACHING YES", "GET @yes", "GET @no"]);
    check(
        "OPTIN",
        &[
            "CLIENT CACHING YES",
            "MULTI",
            "PING",
            "GET @yes",
            "EXEC",
            "GET @no",
        ],
    );
    check(
        "OPTIN",
        &["MULTI", "CLIENT CACHING YES", "GET @yes", "EXEC", "GET @no"],
    );
    check("OPTOUT", &["CLIENT CACHING NO", "GET @no", "GET @yes"]);
    check("BCAST PREFIX @y", &["GET @no"]);
    check(
        "NOLOOP",
        &["MGET @own @yes", "SET @own 1", "MSET @own 2 x 2 y 2 z 2"],
    );
    check(
        "BCAST NOLOOP PREFIX @y",
        &["INCR @y1", "EVAL redis.call('incr',KEYS[1]) 1 @y2"],
    );
}

fn check_order(node: &Node, writer: &mut Wire, key: &str) {
    let mut client = tracking(node, "");
    let (get, set) = (format!("GET {key}"), format!("SET {key} 1"));
    assert_eq!(
        pipeline(&mut client, &[&get, &set]),
        [Value::Nil, "OK".into()]
    );
    assert_eq!(client.say("PING"), invalidation(key), "its own write");
    assert_eq!(client.read().unwrap(), "PONG".into());

    let key = &format!("{key}:blocked");
    client.call(&["GET", key]);
    client.send(&request(&["BLPOP", "empty", "0"])).unwrap();
    writer.call(&["SET", key, "1"]);
    assert_eq!(client.read().unwrap(), invalidation(key));
}

fn check_expiry(node: &Node, key: &str) {
    let mut client = tracking(node, &format!("BCAST NOLOOP PREFIX {key}"));
    ok(&mut client, &[&format!("SET {key} 1 PX 20")]);
    assert_eq!(client.read().unwrap(), invalidation(key));
}

fn check_redirection(node: &Node, writer: &mut Wire) {
    let mut listener = node.wire();
    let id = listener.say("CLIENT ID");
    listener.say("SUBSCRIBE __redis__:invalidate");
    let mut client = tracking(node, &format!("REDIRECT {}", id.int()));
    assert_eq!(client.say("CLIENT GETREDIR"), id);
    client.say("MGET r1 r2");
    writer.say("SET r1 1");
    let message = many([
        "message".into(),
        "__redis__:invalidate".into(),
        many(["r1".into()]),
    ]);
    assert_eq!(listener.read().unwrap(), message);
    ok(&mut listener, &["QUIT"]);
    writer.say("SET r2 1");
    assert_eq!(
        client.read().unwrap(),
        many(["tracking-redir-broken".into(), id])
    );
    assert!(client.say("CLIENT INFO").text().contains(" flags=tR "));
}

fn check_table(node: &Node, writer: &mut Wire) {
    let shows = |line: &str| node.wire().say("INFO").text().lines().any(|it| it == line);
    eventually("all have left", || shows("tracking_clients:0"));
    let mut client = tracking(node, "");
    client.say("MGET t1 t2 t3");
    assert!(shows("tracking_total_keys:3") && shows("tracking_total_items:3"));
    ok(writer, &["CONFIG SET tracking-table-max-keys 1"]);
    let evicted = [(); 2].map(|()| client.read().unwrap().items()[1].items()[0].text());
    assert_eq!(BTreeSet::from(evicted).len(), 2);
    assert!(shows("tracking_total_keys:1"));
    ok(writer, &["FLUSHALL"]);
    assert_eq!(client.read().unwrap(), of_all());
}

fn check_all(cluster: &Cluster, tags: &[&str]) {
    let mut writer = cluster.nodes[0].wire();
    for (tag, node) in tags.iter().zip(cluster.nodes.iter().rev().cycle()) {
        check_modes(node, &mut writer, tag);
        check_order(node, &mut writer, &format!("order:{tag}"));
        check_expiry(node, &format!("expiry:{tag}"));
    }
    let node = cluster.nodes.last().unwrap();
    check_redirection(node, &mut writer);
    check_table(node, &mut writer);
}

#[test]
fn tracking_clients_receive_invalidations_on_a_single_node() {
    check_all(&Cluster::of(1, &PATIENT), &["a"]);
}

#[test]
fn tracking_clients_receive_invalidations_for_keys_on_any_node() {
    check_all(&Cluster::of(4, &PATIENT), &["a", "b", "c", "d"]);
}

/// A subscriber that learns of a change from a message must not find the old value in its cache.
#[test]
fn a_message_does_not_overtake_an_invalidation() {
    let cluster = Cluster::of(1, &PATIENT);
    let (mut client, mut writer) = (tracking(&cluster.nodes[0], ""), cluster.nodes[0].wire());
    let message = |text: &str| many(["message".into(), "c".into(), text.into()]);
    client.say("SUBSCRIBE c");

    client.say("GET k");
    let mut replies = pipeline(
        &mut client,
        &["GET k", "SET k 1", "PUBLISH c own", "SUBSCRIBE d"],
    );
    replies.extend([(); 2].map(|()| client.read().unwrap()));
    let place = |wanted: Value| replies.iter().position(|it| *it == wanted).unwrap();
    let is_own_in_order = place(invalidation("k")) < place(message("own"));

    for is_blocked in [false, true] {
        client.say("GET k");
        if is_blocked {
            client.send(&request(&["BLPOP", "empty", "0"])).unwrap();
            eventually("it waits", || {
                writer
                    .say("INFO clients")
                    .text()
                    .contains("blocked_clients:1")
            });
        }
        pipeline(&mut writer, &["PUBLISH c one", "INCR k", "PUBLISH c two"]);
        let received = [(); 3].map(|()| client.read().unwrap());
        assert_eq!(
            received,
            [message("one"), invalidation("k"), message("two")]
        );
    }
    assert!(is_own_in_order, "{replies:?}");
}

#[test]
fn losing_a_peer_invalidates_all_client_side_caches() {
    let mut cluster = Cluster::of(2, &PATIENT);
    let mut client = tracking(&cluster.nodes[0], "");
    assert_eq!(client.say("GET k"), Value::Nil);
    cluster.nodes[1].kill();
    assert_eq!(client.read().unwrap(), of_all());
}

/// The expected messages match Redis 8.8.
#[test]
fn subkey_notifications_list_the_changed_hash_fields() {
    let cluster = Cluster::of(
        2,
        &["--notify-keyspace-events", "hSTIV", "--partitions", "16"],
    );
    let (mut writer, mut listener) = (cluster.nodes[0].wire(), cluster.nodes[1].wire());
    listener.say("PSUBSCRIBE *");
    let mut next = || {
        let message = listener.read().unwrap();
        [2, 3].map(|at| message.items()[at].text())
    };
    writer.call(&["HSET", "a\nb", "", "1"]);
    writer.say("HSET h b 1 aa 2");
    for expected in [
        ["__subkeyspace@0__:a\nb", "hset|0:"],
        ["__subkeyevent@0__:hset", "3:a\nb|0:"],
        ["__subkeyspaceevent@0__:hset|a\nb", "0:"],
        ["__subkeyspace@0__:h", "hset|1:b,2:aa"],
        ["__subkeyevent@0__:hset", "1:h|1:b,2:aa"],
        ["__subkeyspaceitem@0__:h\nb", "hset"],
        ["__subkeyspaceitem@0__:h\naa", "hset"],
        ["__subkeyspaceevent@0__:hset|h", "1:b,2:aa"],
    ] {
        assert_eq!(next(), expected);
    }
    ok(&mut writer, &["CONFIG SET notify-keyspace-events AS"]);
    for (line, messages) in [
        ("HMSET h c 1 d 2 c 3", "hset|1:c,1:d,1:c"),
        ("HSETNX h c 1", ""),
        ("SADD set a", ""),
        ("HINCRBY h n 1", "hincrby|1:n"),
        ("HINCRBYFLOAT h n 1", "hincrbyfloat|1:n"),
        ("HDEL h z n b n", "hdel|1:n,1:b"),
        ("HEXPIRE h 900 NX FIELDS 2 d d", "hexpire|1:d"),
        ("HEXPIRE h 900 FIELDS 4 d z c d", "hexpire|1:d,1:c,1:d"),
        ("HPERSIST h FIELDS 3 d aa d", "hpersist|1:d"),
        ("HGETEX h FIELDS 2 d c PERSIST", "hpersist|1:c"),
        ("HGETEX h PXAT 1 FIELDS 3 d z d", "hdel|1:d"),
        ("HGETDEL h FIELDS 2 z c", "hdel|1:c"),
        ("HSETEX h EX 900 FIELDS 1 y 1", "hset|1:y hexpire|1:y"),
        (
            "HSETEX h PXAT 1 FIELDS 2 y 1 q 2",
            "hset|1:y,1:q hdel|1:y,1:q",
        ),
        ("HSETEX h PXAT 1 FIELDS 1 q 1", "hset|1:q hdel|1:q"),
        ("HPEXPIRE h 1 FIELDS 1 aa", "hexpire|2:aa hexpired|2:aa"),
    ] {
        writer.say(line);
        for message in messages.split_whitespace() {
            assert_eq!(next(), ["__subkeyspace@0__:h", message], "{line}");
        }
    }
}

//! `maxmemory` bounds the whole process. `REDYNAMO_MEMORY="512 10000000"` sets the megabytes and the number of keys.

use std::io::Write;
use std::thread;
use std::time::Duration;

use redynamo::base::rng::Rng;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::place::coordinator;
use super::process::{Cluster, Node, TIMEOUT, eventually};
use super::wire::{Value, Wire, request};

const PIPELINE: usize = 500;

pub fn sizes() -> (u64, usize) {
    let text = std::env::var("REDYNAMO_MEMORY").unwrap_or("128 400000".into());
    let (megabytes, keys) = text.split_once(' ').unwrap();
    (megabytes.parse().unwrap(), keys.parse().unwrap())
}

pub fn limited(nodes: usize) -> Cluster {
    Cluster::of(
        nodes,
        &[
            ["--maxmemory", &format!("{}mb", sizes().0)],
            super::process::SPREAD,
        ]
        .concat(),
    )
}

/// Asserts that a node's peak resident memory exceeds `maxmemory` by at most 10 %.
pub fn check_peak(node: &Node) {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().nth(1));
    let megabytes = kilobytes.unwrap().parse::<u64>().unwrap() >> 10;
    println!("{}: at most {megabytes} MB of {}", node.name, sizes().0);
    assert!(megabytes <= sizes().0 * 11 / 10, "{megabytes} MB");
}

/// Sends a request for each number, and checks the replies.
fn for_each(
    node: &Node,
    numbers: impl Iterator<Item = usize>,
    call: impl Fn(usize) -> (Vec<u8>, Value),
) {
    let (mut wire, mut calls) = (node.wire(), numbers.map(call).peekable());
    while calls.peek().is_some() {
        let (requests, replies): (Vec<_>, Vec<_>) = calls.by_ref().take(PIPELINE).unzip();
        assert_eq!(wire.pipeline(&requests), replies);
    }
}

/// Returns whether a reply is an out-of-memory error. Any other error fails the test.
fn is_refused(reply: &Value) -> bool {
    let says = |what| reply.is_error() && reply.error().contains(what);
    let is_refused = says("OOM ") || says("not enough memory");
    assert!(is_refused || !reply.is_error(), "{reply:?}");
    is_refused
}

/// Adds `count` members to a set or sorted set, 100 per command.
fn add_members(node: &Node, command: &str, key: &str, count: usize) {
    let mut wire = node.wire();
    for first in (0..count).step_by(100) {
        let mut words = vec![command.to_owned(), key.to_owned()];
        for n in first..first + 100 {
            words.extend((command == "ZADD").then(|| n.to_string()));
            words.push(format!("{n:0100}"));
        }
        assert_eq!(wire.call(&words), Value::Int(100));
    }
}

/// Returns a value whose size changes during the run, to provoke memory fragmentation.
fn value(n: usize) -> String {
    let len = [100, 20, 300, 60][n * 4 / sizes().1];
    format!("{n:len$}")
}

/// Returns a text that does not compress.
pub fn long_text(len: usize) -> String {
    let mut rng = Rng::new(1);
    (0..len)
        .map(|_| char::from(b'0' + rng.below(64) as u8))
        .collect()
}

#[test]
fn an_emptied_node_gives_its_memory_back() {
    let cluster = Cluster::of(1, &[]);
    let (node, stem) = (&cluster.nodes[0], long_text(3_000));
    let allocated = || node.figure("redynamo_memory_allocated_bytes");
    let at_start = allocated();
    let hash = |n: usize| {
        let mut words = vec!["HSET".to_owned(), format!("hash{n}")];
        for field in 0..20 {
            words.extend([
                field.to_string(),
                stem[n % 1_000 + 100 * field..][..100].into(),
            ]);
        }
        (request(&words), Value::Int(20))
    };
    for_each(node, 0..20_000, hash);
    assert!(allocated() > at_start + (50 << 20));
    assert_eq!(node.wire().say("FLUSHALL"), "OK".into());
    eventually("the memory is free", || allocated() < at_start + (15 << 20));
}

#[test]
fn long_members_and_key_names_can_take_more_than_maxmemory() {
    let len = 8_000;
    for is_name in [false, true] {
        let mut cluster = limited(1);
        let (count, stem) = (((sizes().0 as usize) << 20) * 3 / 2 / len, long_text(len));
        let call = |command, n: usize| {
            let text = format!("{stem}{:08}", n * 7_919 % count);
            let words = if is_name {
                [command, &text[..len / 2], &text[len / 2..]]
            } else {
                [command, "set", &text]
            };
            (request(&words), Value::Int(1))
        };
        for_each(&cluster.nodes[0], 0..count, |n| call("SADD", n));
        check_peak(&cluster.nodes[0]);
        cluster.nodes[0].kill();
        cluster.nodes[0].serve();
        for_each(&cluster.nodes[0], (0..count).step_by(50), |n| {
            call("SISMEMBER", n)
        });
        let mut wire = cluster.nodes[0].wire();
        assert!(
            !wire
                .say(if is_name { "FLUSHALL" } else { "DEL set" })
                .is_error()
        );
        eventually("the rows are purged", || {
            cluster.nodes[0].figure("redynamo_storage_disk_bytes") < 8 << 20
        });
        check_peak(&cluster.nodes[0]);
    }
}

#[test]
fn writes_are_refused_while_table_indexes_do_not_fit_and_resume_after_a_deletion() {
    let cluster = limited(1);
    let (node, stem) = (&cluster.nodes[0], long_text(60_000));
    let (mut wire, most) = (node.wire(), sizes().0 as usize * 50);
    // Requests of this size get `OOM` while the process is at its limit, as it can be during the rewrite.
    let add = |n| {
        let mut reply = Value::Int(0);
        eventually("there is memory for the request", || {
            reply = wire.call(&["SADD", "set", &format!("{n}{stem}")]);
            !reply.is_error() || !reply.error().starts_with("OOM")
        });
        reply
    };
    let (added, refusal) = (0..most)
        .map(add)
        .enumerate()
        .find(|it| it.1.is_error())
        .unwrap();
    assert!(
        refusal.error().contains("table indexes need"),
        "{refusal:?}"
    );
    assert!(added > most / 8, "{added}");
    let limit = node.figure("redynamo_storage_index_limit_bytes");
    assert_eq!(limit, (sizes().0 << 20) / 8);
    assert!(node.figure("redynamo_storage_index_bytes") > limit / 2);
    assert_eq!(wire.say("SCARD set"), Value::Int(added as i64));
    let members = wire.say("SMEMBERS set");
    assert!(is_refused(&members) || members.items().len() == added);
    assert_eq!(wire.say("DEL set"), Value::Int(1));
    eventually("writes are accepted", || !wire.say("SET k v").is_error());
    check_peak(node);
}

#[test]
fn slow_readers_are_paused_and_clients_that_send_endlessly_are_disconnected() {
    let cluster = limited(1);
    let (node, value) = (&cluster.nodes[0], "v".repeat(10_000));
    assert_eq!(node.wire().call(&["SET", "k", &value]), Value::from("OK"));
    let reads = request(&["GET", "k"]).repeat(2_000);
    let mut idle: Vec<_> = (0..30).map(|_| node.wire()).collect();
    idle.iter_mut().for_each(|wire| wire.send(&reads).unwrap());
    thread::sleep(Duration::from_secs(1));
    let mut endless = node.wire().writer();
    let sent = (0..20_000).take_while(|_| endless.write_all(&reads).is_ok());
    assert!(sent.count() < 20_000, "it was never closed");
    for wire in &mut idle {
        (0..2_000).for_each(|_| assert_eq!(wire.read().unwrap().text(), value));
    }
    check_peak(node);
}

#[test]
fn keys_expire_even_if_the_expiry_index_does_not_fit_in_memory() {
    let cluster = limited(1);
    let (node, keys) = (&cluster.nodes[0], sizes().1 / 4);
    // Use one common deadline, so that no key expires before the expiry index outgrows its memory.
    let now = node.wire().say("TIME").items()[0].text();
    let end = (now.parse::<usize>().unwrap() + keys / 10_000).to_string();
    for_each(node, 0..keys, |n| {
        let key = format!("key:{n}");
        let end = if n % 100 == 0 { "9999999999" } else { &end };
        (request(&["SET", &key, "v", "EXAT", end]), "OK".into())
    });
    let mut left = keys;
    while left > keys / 100 {
        let before = left;
        eventually("more keys are reaped", || {
            left = node.wire().say("DBSIZE").int() as usize;
            left < before
        });
    }
    assert_eq!(left, keys / 100);
    check_peak(node);
}

#[test]
fn a_small_request_whose_execution_would_exceed_maxmemory_is_refused_without_effect() {
    let cluster = limited(1);
    let (node, count) = (&cluster.nodes[0], sizes().1 / 2);
    add_members(node, "ZADD", "{a}large", count);
    add_members(node, "SADD", "{a}small", 2_000);
    let mut wire = node.wire();
    for line in [
        "ZUNIONSTORE {a}target 1 {a}large",
        "ZUNIONSTORE {b}target 2 {a}large {c}other",
        "ZREMRANGEBYSCORE {a}large -inf (190000",
        "SRANDMEMBER {a}small -9000000",
        "SORT {a}large ALPHA GET x* GET y* GET z* GET # STORE {b}target",
    ] {
        assert!(is_refused(&wire.say(line)), "{line}");
        check_peak(node);
    }
    for script in [
        "local t = {} for i = 1, 4e6 do t[i] = string.rep('x', 50) .. i end",
        "return #string.rep('x', 2e8)",
        "local v = string.rep('x', 9000) for i = 1, 1e5 do redis.call('RPUSH', KEYS[1], v) end",
        "local t = {} for i = 1, 99 do t[i] = redis.call('ZRANGE', '{a}large', 0, -1) end",
    ] {
        let reply = wire.call(&["EVAL", script, "1", "{a}target"]);
        assert!(is_refused(&reply), "{script}");
        check_peak(node);
    }
    assert_eq!(wire.say("EXISTS {a}target {b}target"), Value::Int(0));
    // Commands that scan, stream their reply or need little memory still succeed.
    assert_eq!(wire.say("ZCOUNT {a}large 1 +inf").int() as usize, count - 1);
    assert_eq!(wire.say("ZRANGE {a}large 0 -1").items().len(), count);
    let stored = wire.say("SUNIONSTORE {b}target {a}small {c}other");
    assert_eq!(stored, Value::Int(2_000));
    check_peak(node);
}

#[test]
fn a_step_across_coordinators_that_would_exceed_maxmemory_is_refused_without_effect() {
    let cluster = limited(3);
    let ([a, b], mut wire) = (super::spanning::two_keys(&cluster), cluster.nodes[0].wire());
    let script = "redis.call('SET', KEYS[1], 1) local v = string.rep('x', 9000) for i = 1, 1e5 do redis.call('RPUSH', KEYS[2], v) end";
    assert!(is_refused(&wire.call(&["EVAL", script, "2", &a, &b])));
    assert_eq!(wire.call(&["EXISTS", &a, &b]), Value::Int(0));
    cluster.nodes.iter().for_each(check_peak);
}

#[test]
fn queued_commands_and_subscriptions_are_refused_at_the_memory_limit() {
    let cluster = limited(1);
    let (node, text) = (&cluster.nodes[0], "v".repeat(10_000));
    let most = sizes().0 as usize * 200;
    for (first, words) in [("MULTI", &["SET", "k"][..]), ("PING", &["SUBSCRIBE"])] {
        let mut wire = node.wire();
        wire.say(first);
        let mut send = |n: usize| wire.call(&[words, &[&format!("{n}{text}")]].concat());
        assert!((0..most).any(|n| is_refused(&send(n))), "{words:?}");
        check_peak(node);
        if first == "MULTI" {
            assert!(wire.say("EXEC").error().starts_with("EXECABORT"));
        }
    }
    eventually("the memory is free again", || {
        !is_refused(&node.wire().say("WATCH k"))
    });
}

#[test]
fn at_the_memory_limit_acl_users_cannot_be_added_but_can_be_disabled() {
    let cluster = limited(2);
    let (mut wire, text) = (cluster.nodes[0].wire(), "k".repeat(50_000));
    let mut add = |n: u64| wire.call(&["ACL", "SETUSER", &n.to_string(), &format!("~{text}")]);
    let count = (0..sizes().0 * 20).position(|n| is_refused(&add(n)));
    assert!(count.is_some_and(|count| count > 20), "{count:?}");
    for node in &cluster.nodes {
        assert_eq!(
            node.wire().say("ACL LIST").items().len(),
            count.unwrap() + 1
        );
        check_peak(node);
    }
    assert_eq!(wire.say("ACL SETUSER 0 off -@all"), Value::from("OK"));
    assert_eq!(wire.say("ACL DELUSER 1 2 3"), Value::Int(3));
}

#[test]
fn concurrent_function_loads_are_refused_at_the_memory_limit() {
    let cluster = limited(2);
    let (node, text) = (&cluster.nodes[0], "c".repeat(200_000));
    let load = |name: &str| {
        let function = format!("redis.register_function('{name}', function() return 7 end)");
        let code = format!("#!lua name={name}\n{function} --{text}");
        node.wire().call(&["FUNCTION", "LOAD", &code])
    };
    assert_eq!(load("first"), Value::from("first"));
    thread::scope(|scope| {
        for client in 0..20 {
            scope.spawn(move || {
                assert!((0..sizes().0).any(|n| is_refused(&load(&format!("f{client}_{n}")))));
            });
        }
    });
    for node in &cluster.nodes {
        assert_eq!(node.wire().say("FCALL first 0"), Value::Int(7));
        assert!(!node.wire().say("FUNCTION LIST WITHCODE").is_error());
        check_peak(node);
    }
    assert_eq!(node.wire().say("FUNCTION FLUSH"), Value::from("OK"));
    eventually("there is room again", || !is_refused(&load("last")));
}

/// Raises the file descriptor limit, because these tests open thousands of sockets.
fn allow_all_files() {
    let most = getrlimit(Resource::Nofile).maximum;
    let (current, maximum) = (most, most);
    let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
}

fn info_number(wire: &mut Wire, name: &str) -> usize {
    let info = wire.say("INFO").text();
    let text = info
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    text.unwrap().parse().unwrap()
}

#[test]
fn a_node_with_little_memory_admits_exactly_its_reported_maxclients() {
    assert_eq!(fill_with_clients(3_000), 3_000);
}

/// Checks that a node with little memory admits exactly the `maxclients` that it reports, and returns that number.
fn fill_with_clients(maxclients: usize) -> usize {
    allow_all_files();
    let cluster = Cluster::of(
        1,
        &[
            "--maxmemory",
            "100mb",
            "--maxclients",
            &maxclients.to_string(),
        ],
    );
    let (node, mut wire) = (&cluster.nodes[0], cluster.nodes[0].wire());
    let shown = info_number(&mut wire, "maxclients");
    assert_eq!(
        wire.say("CONFIG GET maxclients").field("maxclients").text(),
        shown.to_string()
    );
    let mut idle = Vec::new();
    for count in 1..shown {
        let mut wire = node.wire();
        assert_eq!(wire.say("PING"), "PONG".into(), "after {count}");
        idle.push(wire);
    }
    assert_eq!(
        node.wire().say("PING").error(),
        "ERR max number of clients reached"
    );
    if shown < maxclients {
        node.wait_until_it_says(&format!("maxmemory leaves room for {shown} clients"));
    }
    let set = request(&["SET", "k", "v"]);
    idle.iter_mut().for_each(|wire| wire.send(&set).unwrap());
    for wire in &mut idle {
        assert_eq!(wire.read().unwrap(), "OK".into());
    }
    check_peak(node);
    shown
}

#[test]
fn a_client_that_has_become_idle_keeps_no_buffers() {
    allow_all_files();
    let cluster = Cluster::of(1, &[]);
    let (node, text) = (&cluster.nodes[0], "v".repeat(30_000));
    let used = || info_number(&mut node.wire(), "used_memory");
    let before = used();
    let mut idle: Vec<Wire> = (0..500).map(|_| node.wire()).collect();
    for _ in 0..2 {
        for wire in &mut idle {
            assert_eq!(wire.call(&["ECHO", &text]).text(), text);
        }
        eventually("the buffers are freed", || {
            used() < before + idle.len() * 16_000
        });
    }
}

#[test]
fn a_node_stays_within_maxmemory_despite_the_combined_buffers_of_hundreds_of_clients() {
    allow_all_files();
    let cluster = limited(1);
    let (node, value) = (&cluster.nodes[0], "v".repeat(900_000));
    let connect = || -> Vec<Wire> { (0..300).map(|_| node.wire()).collect() };
    let set = request(&["SET", "k", &value]);
    let (most, end) = set.split_at(set.len() - 10);
    let mut writers = connect();
    writers.iter_mut().for_each(|wire| wire.send(most).unwrap());
    let mut refused = 0;
    for wire in &mut writers {
        wire.send(end).unwrap();
        refused += usize::from(is_refused(&wire.read().unwrap()));
        assert_eq!(wire.say("PING"), "PONG".into());
    }
    assert!(refused < writers.len());
    check_peak(node);
    drop(writers);

    eventually("the writers have left", || {
        node.figure("redis_connected_clients") == 0
    });
    let (pipeline, reply) = (
        request(&["SET", "s", &value[..200]]).repeat(60),
        &value[..15_000],
    );
    assert_eq!(node.wire().call(&["SET", "reply", reply]), "OK".into());
    let mut crowd: Vec<Wire> = (0..2).flat_map(|_| connect()).collect();
    let pipeline = [pipeline, request(&["GET", "reply"]).repeat(9)].concat();
    crowd.iter_mut().for_each(|it| it.send(&pipeline).unwrap());
    for wire in &mut crowd {
        (0..60).for_each(|_| assert_eq!(wire.read().unwrap(), "OK".into()));
        (0..9).for_each(|_| assert_eq!(wire.read().unwrap(), reply.into()));
    }
    check_peak(node);
    drop(crowd);

    // No single subscriber comes near its output buffer limit.
    let mut subscribers = connect().split_off(280);
    for (n, wire) in subscribers.iter_mut().enumerate() {
        let subscribe = format!("SUBSCRIBE {n}");
        eventually("it subscribes", || !is_refused(&wire.say(&subscribe)));
    }
    let mut publisher = node.wire();
    for n in 0..20_000 {
        is_refused(&publisher.call(&["PUBLISH", &(n % 20).to_string(), &value[..15_000]]));
    }
    check_peak(node);
    drop(subscribers);
    eventually("large values are served again", || {
        !is_refused(&publisher.call(&["SET", "k", &value]))
    });
}

#[test]
fn nodes_stay_within_maxmemory_while_forwarding_and_replicating_large_values() {
    let cluster = limited(3);
    let (first, value) = (&cluster.nodes[0], "v".repeat(300_000));
    for n in 0..30 {
        let set = first.wire().call(&["SET", &n.to_string(), &value]);
        assert_eq!(set, "OK".into());
    }
    for_each(first, 0..1_000, |n| {
        let get = request(&["GET", &(n % 30).to_string()]);
        (get, value.as_str().into())
    });
    cluster.nodes.iter().for_each(check_peak);

    // These concurrent writes exceed the memory limit together, although each is below the threshold for large requests.
    thread::scope(|scope| {
        for n in 0..60 {
            let (mut wire, value) = (cluster.nodes[n % 3].wire(), &value);
            scope.spawn(move || {
                // Nodes that are this busy may time out.
                (0..8).for_each(|key| drop(wire.call(&["SET", &key.to_string(), value])));
            });
        }
    });
    cluster.nodes.iter().for_each(check_peak);

    // All nodes coordinate large writes at once, so each also receives those of both peers.
    let elements = vec!["element"; sizes().0 as usize * 150];
    let push = |node: &Node| {
        let mut wire = node.wire();
        let (mut keys, mut key) = ((0..).map(|n| format!("list:{n}")), String::new());
        // The writes above may have cost the node its role.
        eventually("the node coordinates a key", || {
            wire.say("DYNAMO.FAILOVER RESET");
            key = keys.next().unwrap();
            coordinator(&wire.call(&["DYNAMO.WHERE", &key])).is_ok_and(|it| it == node.name)
        });
        let words = [&["RPUSH", &key], &elements[..]].concat();
        (0..3).filter(|_| !is_refused(&wire.call(&words))).count()
    };
    let pushed = thread::scope(|scope| {
        let pushing = cluster.nodes.iter().map(|it| scope.spawn(|| push(it)));
        let pushing: Vec<_> = pushing.collect();
        pushing
            .into_iter()
            .map(|it| it.join().unwrap())
            .sum::<usize>()
    });
    assert!(pushed > 0);
    cluster.nodes.iter().for_each(check_peak);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: opens eleven thousand connections"]
    fn maxclients_is_reduced_to_fit_maxmemory() {
        assert_eq!(fill_with_clients(12_000), 10_922);
    }

    /// Most values are overwritten. The surviving ones must not pin the buffers of their replication batches in memory.
    #[test]
    #[ignore = "long: half a minute of CPU"]
    fn replicas_stay_within_maxmemory_when_most_values_are_overwritten() {
        let cluster = limited(3);
        let value = "v".repeat(2_000);
        for_each(&cluster.nodes[0], 0..80_000, |n| {
            let key = if n % 16 == 0 { n } else { n % 500 };
            (request(&["SET", &key.to_string(), &value]), "OK".into())
        });
        cluster.nodes.iter().for_each(check_peak);
    }

    #[test]
    #[ignore = "long: writes more than fits into memory"]
    fn more_data_than_fits_in_memory_is_served_within_maxmemory() {
        let mut cluster = limited(1);
        let (node, keys) = (&mut cluster.nodes[0], sizes().1);
        // Startup reads every row, so its time limit grows with the key count.
        node.starts_within = TIMEOUT * (1 + keys as u32 / 2_000_000);
        for_each(node, 0..keys, |n| {
            let (key, value) = (format!("key:{n}"), value(n));
            match n % 8 {
                0 => (request(&["HSET", "hash", &key, &value]), Value::Int(1)),
                1 => (request(&["SETEX", &key, "9999", &value]), "OK".into()),
                _ => (request(&["SET", &key, &value]), "OK".into()),
            }
        });
        for restarts in [true, false] {
            for_each(node, (0..keys / 5).map(|n| n * 7_919 % keys), |n| {
                let key = format!("key:{n}");
                let read = match n % 8 {
                    0 => request(&["HGET", "hash", &key]),
                    _ => request(&["GET", &key]),
                };
                (read, value(n).as_str().into())
            });
            check_peak(node);
            if restarts {
                node.kill();
                node.serve();
            }
        }
    }
}

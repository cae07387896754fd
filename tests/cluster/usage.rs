//! Whose load is it: the figures of commands, databases and users, and the limits that let teams share a cluster.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use super::eviction::{PATIENT, each};
use super::process::{Cluster, Node, SPREAD, eventually};
use super::users::ok;
use super::wire::{Value, Wire, request};

/// Returns a number from the line `name` of `INFO`: that of `part`, or the whole value if `part` is empty.
fn info(wire: &mut Wire, name: &str, part: &str) -> u64 {
    let text = wire.say("INFO everything").text();
    let line = text
        .lines()
        .find_map(|it| it.strip_prefix(name)?.strip_prefix(':'));
    let mut parts = line.into_iter().flat_map(|it| it.split(','));
    let value = parts.find_map(|it| it.strip_prefix(part));
    value.map_or(0, |it| it.trim_start_matches('=').parse().unwrap())
}

fn send_all(wire: &mut Wire, lines: &[&str]) -> Vec<Value> {
    let words = |line: &&str| request(&Vec::from_iter(line.split(' ')));
    wire.pipeline(&Vec::from_iter(lines.iter().map(words)))
}

fn in_database(node: &Node, db: u8) -> Wire {
    let mut wire = node.wire();
    ok(&mut wire, &[&format!("SELECT {db}")]);
    wire
}

fn logged_in(node: &Node, user: &str) -> Wire {
    let mut wire = node.wire();
    ok(&mut wire, &[&format!("AUTH {user} any")]);
    wire
}

/// Returns the row of a list in `DYNAMO.USAGE` whose field `key` is `wanted`.
fn usage(wire: &mut Wire, list: &str, key: &str, wanted: &Value) -> Value {
    let usage = wire.say("DYNAMO.USAGE");
    let mut rows = usage.field(list).items().iter();
    rows.find(|it| it.field(key) == wanted).unwrap().clone()
}

fn is_refused(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with("OOM ") && text.contains("'database-max-data'"))
}

#[test]
fn figures_and_lists_count_commands_however_they_are_wrapped() {
    let cluster = Cluster::of(1, &PATIENT);
    let node = &cluster.nodes[0];
    let wire = &mut node.wire();
    let script = "EVAL redis.call('GET',KEYS[1])return(redis.call('INCR',KEYS[1])) 1 #";
    let wrappings = [
        (&["MULTI", "GET #", "INCR #", "EXEC"][..], "GET", [0, 1]),
        (&[script], "EVAL", [0, 1]),
        (
            &["DYNAMO.WITH R 1 GET #", "DYNAMO.WITH W 1 INCR #"],
            "DYNAMO.WITH",
            [1, 1],
        ),
    ];
    for (at, (lines, logged, requests)) in wrappings.into_iter().enumerate() {
        let key = format!("key:{at}");
        let lines = Vec::from_iter(lines.iter().map(|it| it.replace('#', &key)));
        let lines = Vec::from_iter(lines.iter().map(String::as_str));
        ok(
            wire,
            &[
                "CONFIG SET slowlog-log-slower-than 0",
                "CONFIG RESETSTAT",
                "SLOWLOG RESET",
            ],
        );
        send_all(wire, &lines);
        let slow = wire.say("SLOWLOG GET 1");
        assert_eq!(slow.items()[0].items()[3].items()[0].text(), logged);
        send_all(wire, &lines);

        for (class, requests) in ["read", "write"].into_iter().zip(requests) {
            let name = format!("redynamo_command_duration_seconds_count{{class=\"{class}\"}}");
            assert_eq!(node.figure(&name), 2 * requests, "{lines:?}");
        }
        let counts = [
            info(wire, "cmdstat_get", "calls"),
            info(wire, "cmdstat_incr", "calls"),
            info(wire, "keyspace_hits", ""),
            info(wire, "keyspace_misses", ""),
        ];
        assert_eq!(counts, [2, 2, 1, 1], "{lines:?}");
        send_all(wire, &lines.repeat(200));
        assert!(
            format!("{:?}", wire.say("DYNAMO.HOT"))
                .contains(&format!("{:?}", wire.call(&["ECHO", &key])))
        );
    }
}

#[test]
fn the_latency_of_status_covers_scripts_and_transactions() {
    for lines in [
        &["MULTI", "INCR k", "EXEC"][..],
        &["EVAL return(redis.call('INCR',KEYS[1])) 1 k"],
    ] {
        let cluster = Cluster::of(1, &PATIENT);
        let wire = &mut cluster.nodes[0].wire();
        assert_eq!(info(wire, "foreground_p99_us", ""), 0);
        eventually("a latency is shown", || {
            send_all(wire, &lines.repeat(100));
            info(wire, "foreground_p99_us", "") > 0
        });
    }
}

#[test]
fn a_cache_and_a_queue_share_a_cluster_within_their_own_limits() {
    for count in [1, 4] {
        let mut cluster = Cluster::of(count, &[&PATIENT[..], &SPREAD].concat());
        let node = &cluster.nodes[count - 1];
        let [mut free, mut cache, mut queue] = [0, 1, 2].map(|db| in_database(node, db));
        let limits = "1 100kb allkeys-lru 2 100kb noeviction";
        assert_eq!(
            free.call(&["CONFIG", "SET", "database-max-data", limits])
                .text(),
            "OK"
        );
        each(&mut free, 0..200, "SET k:# $");

        each(&mut cache, 0..600, "SET k:# $");
        for node in &cluster.nodes {
            let wire = &mut node.wire();
            eventually("the cache is within its limit", || {
                info(wire, "database_1", "bytes") <= 100 << 10
            });
        }
        assert!(cache.say("DBSIZE").int() > 50);

        let (job, mut accepted) = ("j".repeat(1000), 0);
        eventually("the queue is full", || {
            let add = |_| {
                let reply = queue.say(&format!("RPUSH jobs:{accepted} {job}"));
                accepted += i64::from(!reply.is_error());
                reply
            };
            (0..20).map(add).any(|it| is_refused(&it))
        });
        assert!((90..200).contains(&accepted), "{accepted}");
        assert_eq!(queue.say("DBSIZE").int(), accepted);
        for line in [
            "MOVE k:0 2",
            "COPY k:0 k DB 2",
            "EVAL redis.call('SELECT',2)return(redis.pcall('SET','k',1)) 0",
        ] {
            eventually(line, || {
                send_all(&mut queue, &["DEL k k:0"]);
                ok(&mut free, &["SET k:0 v"]);
                is_refused(&free.say(line))
            });
        }
        assert!(is_refused(
            &send_all(&mut free, &["MULTI", "SELECT 2", "SET k v", "DISCARD"])[2]
        ));
        assert!(is_refused(
            &queue.say("EVAL return(redis.pcall('SET',KEYS[1],1)) 1 k")
        ));
        assert_eq!(node.figure("redynamo_database_limit_reached{db=\"2\"}"), 1);
        assert_eq!(
            usage(&mut free, "databases", "db", &Value::Int(2))
                .field("full")
                .int(),
            1
        );
        let status =
            Vec::from_iter(free.say("DYNAMO.STATUS").items().iter().map(Value::text)).join("\n");
        assert!(
            status.contains("database 2 is at its own limit"),
            "{status}"
        );
        ok(&mut free, &["SET more v"]);
        ok(&mut cache, &["SET more v"]);
        assert_eq!(free.say("DBSIZE").int(), 201);

        cluster.nodes[0].terminate();
        cluster.nodes[0].serve();
        cluster.wait_until_whole();
        let mut queue = in_database(&cluster.nodes[0], 2);
        eventually("the limit outlasts a restart", || {
            is_refused(&queue.say("SET k v"))
        });
        ok(&mut queue, &["FLUSHDB", "SET k v"]);
    }
}

#[test]
fn the_limit_of_a_node_evicts_from_each_database_by_its_own_policy() {
    let own = ["--database-max-data", "1 0 allkeys-lfu 2 0 noeviction"];
    let cluster = Cluster::of(
        1,
        &[&PATIENT[..], &own, &["--maxmemory-policy", "allkeys-lru"]].concat(),
    );
    let mut wires = [0, 1, 2].map(|db| in_database(&cluster.nodes[0], db));
    for wire in &mut wires {
        each(wire, 0..100, "SET k:# $");
    }
    let counts_uses = wires
        .each_mut()
        .map(|it| !it.say("OBJECT FREQ k:0").is_error());
    assert_eq!(counts_uses, [false, true, false]);

    ok(&mut wires[0], &["CONFIG SET max-data 210000"]);
    eventually("keys are evicted", || {
        info(&mut wires[0], "used_data", "") <= 210_000
    });
    let kept = wires.each_mut().map(|it| it.say("DBSIZE").int());
    assert!(matches!(kept, [30..70, 30..70, 100]), "{kept:?}");
}

#[test]
fn usage_and_the_largest_keys_cover_all_nodes() {
    let cluster = Cluster::of(4, &[&PATIENT[..], &SPREAD].concat());
    // Each node reports the keys that it coordinates, so the sums are exact only while no role moves.
    eventually("each node coordinates its share", || {
        cluster.nodes.iter().all(|node| {
            let members = node.wire().say("DYNAMO.NODES");
            members
                .items()
                .iter()
                .all(|it| it.field("coordinated").int() > 0)
        })
    });
    cluster.wait_until_whole();
    let admin = &mut in_database(&cluster.nodes[0], 3);
    ok(admin, &["ACL SETUSER a:b on nopass ~* +@all -scan"]);
    for (at, node) in (0..).zip(&cluster.nodes) {
        let wire = &mut logged_in(node, "a:b");
        ok(wire, &["SELECT 3"]);
        each(wire, at * 50..(at + 1) * 50, "SET page:big:# $");
        each(wire, at * 200..(at + 1) * 200, "SET {tag}:# v");
        assert_eq!(
            node.figure("redynamo_user_commands_total{user=\"a%3Ab\"}"),
            252
        );
        assert!(info(wire, "user_a%3Ab", "usec") > 0);
        assert!(wire.say("DYNAMO.LARGEST").error().starts_with("NOPERM"));
    }
    each(admin, 0..30, "RPUSH page:list $");

    let user = usage(
        admin,
        "users",
        "user",
        &cluster.nodes[0].wire().say("ECHO a:b"),
    );
    assert_eq!(user.field("commands").int(), 4 * 254);
    let database = usage(admin, "databases", "db", &Value::Int(3));
    assert_eq!(database.field("keys").int(), 1001);
    assert!(
        (250_000..300_000).contains(&database.field("bytes").int()),
        "{database:?}"
    );

    let rows = |reply: &Value, list: &str, name: &str, figure: &str| {
        let rows = reply.field(list).items().iter();
        Vec::from_iter(rows.map(|it| (it.field(name).text(), it.field(figure).int())))
    };
    let all = admin.say("DYNAMO.LARGEST COUNT 2");
    assert!(
        matches!(&rows(&all, "keys", "key", "bytes")[..], [(key, 30_000..33_000), (_, ..1100)] if key == "page:list")
    );
    assert_eq!(
        rows(&all, "prefixes", "prefix", "keys"),
        [("page:".into(), 201), ("{tag}:".into(), 800)]
    );
    let below = admin.say("DYNAMO.LARGEST PREFIX page:");
    assert_eq!(
        rows(&below, "prefixes", "prefix", "keys"),
        [("page:big:".into(), 200), ("page:".into(), 1)]
    );
    // Keys that share a slot must be sampled like any others.
    let sample = admin.say("DYNAMO.LARGEST PREFIX { SAMPLES 300");
    assert!(sample.field("sampled").int() < 700, "{sample:?}");
    assert!(
        matches!(
            rows(&sample, "prefixes", "prefix", "keys")[..],
            [(_, 500..1100)]
        ),
        "{sample:?}"
    );
    for wrong in ["COUNT 0", "SAMPLES 100001", "PREFIX", "MATCH a"] {
        assert!(
            admin
                .say(&format!("DYNAMO.LARGEST {wrong}"))
                .error()
                .starts_with("ERR")
        );
    }
}

#[test]
fn commands_beyond_a_rate_wait_and_hold_up_nobody_else() {
    let cluster = Cluster::of(1, &PATIENT);
    let node = &cluster.nodes[0];
    ok(&mut node.wire(), &["ACL SETUSER web on nopass ~* +@all"]);
    let (mut flood, mut web) = (node.wire(), logged_in(node, "web"));
    let set_rate = |wire: &mut Wire, rate| wire.call(&["CONFIG", "SET", "user-rate", rate]).text();

    assert_eq!(set_rate(&mut web, "default 100"), "OK");
    let began = Instant::now();
    let replies = send_all(&mut flood, &["INCR n"; 60]);
    assert!(began.elapsed() >= Duration::from_millis(490));
    assert_eq!(replies, Vec::from_iter((1..=60).map(Value::Int)));

    // At this rate the pipeline would take over an hour. Its first replies must not wait for the last.
    assert_eq!(set_rate(&mut web, "default 1"), "OK");
    flood.send(&request(&["INCR", "n"]).repeat(4000)).unwrap();
    assert_eq!([0; 2].map(|_| flood.read().unwrap().int()), [61, 62]);
    each(&mut logged_in(node, "web"), 0..200, "SET k:# v");
    assert_eq!(info(&mut web, "user_web", "waited_usec"), 0);
    assert!(web.say("GET n").text().parse::<u64>().unwrap() < 200);

    assert_eq!(set_rate(&mut web, "default 0"), "OK");
    assert!((63..4061).all(|n| flood.read().unwrap().int() == n));
}

#[test]
fn a_rate_holds_for_all_nodes_together() {
    let cluster = Cluster::of(3, &[&PATIENT[..], &["--user-rate", "batch 90"]].concat());
    ok(
        &mut cluster.nodes[0].wire(),
        &["ACL SETUSER batch on nopass +@all"],
    );
    let done = [const { AtomicU64::new(0) }; 3];
    let has_stopped = [const { AtomicBool::new(false) }; 3];
    let await_rates = |wanted: [f64; 3]| {
        (0..30).any(|_| {
            let (began, before) = (Instant::now(), done.each_ref().map(|it| it.load(SeqCst)));
            sleep(Duration::from_secs(1));
            let rate = |at: usize| {
                (done[at].load(SeqCst) - before[at]) as f64 / began.elapsed().as_secs_f64()
            };
            (0..3).all(|at| (rate(at) - wanted[at]).abs() < 10.0)
        })
    };
    let reached = thread::scope(|scope| {
        for ((node, done), has_stopped) in cluster.nodes.iter().zip(&done).zip(&has_stopped) {
            scope.spawn(move || {
                let mut wire = logged_in(node, "batch");
                while !has_stopped.load(SeqCst) {
                    done.fetch_add(send_all(&mut wire, &["PING"; 3]).len() as u64, SeqCst);
                }
            });
        }
        let is_shared = await_rates([30.0; 3]);
        has_stopped[1..]
            .iter()
            .for_each(|it| it.store(true, SeqCst));
        let is_whole = await_rates([90.0, 0.0, 0.0]);
        has_stopped[0].store(true, SeqCst);
        (is_shared, is_whole)
    });
    assert_eq!(reached, (true, true));
}

//! A script or transaction is one step whatever it calls: a flush, a question to the node, `MIGRATE`, or a login.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use super::listings::{on_each_cluster, transaction};
use super::process::{Cluster, SPREAD, eventually};
use super::wire::{Value, Wire, request};

fn eval(wire: &mut Wire, script: &str) -> Value {
    wire.call(&["EVAL", script, "0"])
}

fn run(wire: &mut Wire, lines: &[&str]) {
    for line in lines {
        let reply = wire.say(line);
        assert!(!reply.is_error(), "{line}: {reply:?}");
    }
}

/// Calls `write` over and over, and checks through every node that `a` and `b` always exist and are equal.
fn assert_isolated(cluster: &Cluster, write: impl Fn(&mut Wire, u64) + Sync) {
    let (mut writer, is_over) = (
        cluster.nodes.last().unwrap().wire(),
        &AtomicBool::new(false),
    );
    write(&mut writer, 0);
    let read = |mut wire: Wire| {
        while !is_over.load(SeqCst) {
            let pair = wire.say("MGET a b");
            assert!(
                pair.items()[0] == pair.items()[1] && pair.items()[0] != Value::Nil,
                "{pair:?}"
            );
        }
    };
    std::thread::scope(|scope| {
        for wire in cluster.nodes.iter().take(2).map(|node| node.wire()) {
            scope.spawn(|| read(wire));
        }
        let written = scope
            .spawn(|| (1..25).for_each(|round| write(&mut writer, round)))
            .join();
        is_over.store(true, SeqCst);
        written.unwrap();
    });
    assert_eq!(writer.say("GET b"), "24".into());
}

#[test]
fn no_reader_sees_the_empty_database_between_a_flush_and_its_reload() {
    on_each_cluster(|cluster| {
        assert_isolated(cluster, |wire, n| {
            transaction(
                wire,
                &["FLUSHDB", &format!("SET a {n}"), &format!("SET b {n}")],
            );
        });
        assert_isolated(cluster, |wire, n| {
            eval(
                wire,
                &format!("redis.call('FLUSHALL') redis.call('MSET', 'a', {n}, 'b', {n})"),
            );
        });
    });
}

#[test]
fn a_flush_within_a_transaction_hides_all_earlier_data_also_after_a_crash() {
    let members = Vec::from_iter((0..300).map(|n| format!("{n} m{n}"))).join(" ");
    let large = format!("ZADD z {members}");
    let before = [
        &large,
        "SET gone 1",
        "INCRBY n 5",
        "RPUSH l a b",
        "HSET h old 1",
        "XADD s 5-1 f v",
        "SET t 1 EX 900",
    ];
    let after = [
        "ZADD z 7 new",
        "INCR n",
        "RPUSH l c",
        "HSET h new 1",
        "XADD s 1-1 f v",
        "APPEND t 2",
    ];
    let reads = [
        "DBSIZE",
        "ZRANGE z 0 -1",
        "ZRANK z new",
        "GET n",
        "LRANGE l 0 -1",
        "HKEYS h",
        "XLEN s",
        "TTL t",
        "KEYS *o*",
    ];
    for mut cluster in [
        Cluster::of(1, &[]),
        Cluster::of(3, &[]),
        Cluster::of(5, &SPREAD),
    ] {
        let mut wire = cluster.nodes.last().unwrap().wire();
        run(&mut wire, &[&["SELECT 1"], &after[..]].concat());
        let expected = reads.map(|line| wire.say(line));
        run(&mut wire, &[&["SELECT 0"], &before[..]].concat());
        let own = [
            "SET own 1",
            "ZADD z 1 own",
            "ZRANGE z 0 1",
            "FLUSHDB",
            "SADD own a",
            "FLUSHDB ASYNC",
        ];
        let replies = transaction(&mut wire, &[&own[..], &after, &reads].concat());
        assert_eq!(replies[own.len() + after.len()..], expected);
        assert_eq!(reads.map(|line| wire.say(line)), expected);
        cluster.nodes.iter_mut().for_each(|node| node.kill());
        cluster.nodes.iter_mut().for_each(|node| _ = node.serve());
        cluster.wait_until_whole();
        let mut wire = cluster.nodes[0].wire();
        for db in ["SELECT 0", "SELECT 1"] {
            run(&mut wire, &[db]);
            assert_eq!(reads.map(|line| wire.say(line)), expected, "{db}");
        }
    }
}

#[test]
fn a_script_lists_and_flushes_while_stand_ins_serve_a_part_of_the_database() {
    let mut cluster = Cluster::of(5, &[]);
    let mut wire = cluster.nodes[0].wire();
    (0..40).for_each(|n| run(&mut wire, &[&format!("DYNAMO.WITH W 3 SET key:{n} 1")]));
    // A lone owner cannot apply a step whose outcome it has not learned. These reads follow the outcomes to all owners.
    (0..40).for_each(|n| run(&mut wire, &[&format!("DYNAMO.WITH R 3 GET key:{n}")]));
    cluster.nodes[3..].iter_mut().for_each(|node| node.kill());
    eventually("all keys are listed", || {
        eval(&mut wire, "return #redis.call('KEYS', '*')") == Value::Int(40)
    });
    let script = "redis.call('FLUSHDB') return redis.call('SET', 'new', 1)";
    assert!(eval(&mut wire, script).is_error());
    assert_eq!(wire.say("KEYS *").items().len(), 40);
    run(&mut wire, &["DYNAMO.QUORUM STRICT no"]);
    assert_eq!(eval(&mut wire, script), "OK".into());
    assert_eq!(wire.say("KEYS *").items(), ["new".into()]);
}

#[test]
fn a_script_that_asks_the_node_is_isolated() {
    on_each_cluster(|cluster| {
        for question in [
            "'INFO', 'server'",
            "'PUBSUB', 'NUMSUB', 'c'",
            "'PUBSUB', 'CHANNELS'",
            "'DYNAMO.WITH', 'W', 3, 'GET', 'c'",
            "'SELECT', 99",
        ] {
            assert_isolated(cluster, |wire, n| {
                eval(
                    wire,
                    &format!(
                        "redis.call('SET', 'a', {n}) redis.pcall({question}) redis.call('SET', 'b', {n})"
                    ),
                );
            });
        }
    });
}

#[test]
fn a_script_gets_the_answers_that_its_client_would_and_takes_effect_once() {
    on_each_cluster(|cluster| {
        let (mut subscriber, node) = (cluster.nodes[0].wire(), cluster.nodes.last().unwrap());
        let mut wire = node.wire();
        subscriber.say("SUBSCRIBE c1500");
        let script = "local count, names = redis.call('INCR', 'runs'), 0 \
            for n = 1, 2000 do names = names + #redis.call('PUBSUB', 'CHANNELS', 'c' .. n) end \
            return {count, names, redis.call('PUBSUB', 'NUMSUB', 'c1500')[2], redis.call('CLUSTER', 'KEYSLOT', 'somekey'), \
            tonumber(string.match(redis.call('INFO', 'server'), 'tcp_port:(%d+)'))}";
        assert_eq!(
            eval(&mut wire, script).items(),
            [1, 1, 1, 11058, node.port.into()].map(Value::Int)
        );
        assert_eq!(wire.say("GET runs"), "1".into());
    });
}

#[test]
fn a_transaction_with_a_login_a_new_script_or_a_refused_command_is_isolated() {
    let cluster = Cluster::of(3, &[]);
    run(
        &mut cluster.nodes[0].wire(),
        &["ACL SETUSER app on >secret ~a ~b +@all"],
    );
    let long = format!("GET {}", "k".repeat(40_000));
    for between in [
        &["SCRIPT LOAD return", "EVAL return 0"][..],
        &[&long],
        &["MOVE a 99"],
        &["DYNAMO.WITH W 3 INCR c"],
        &["AUTH app secret"],
    ] {
        assert_isolated(&cluster, |wire, n| {
            transaction(
                wire,
                &[&[&*format!("SET a {n}")], between, &[&format!("SET b {n}")]].concat(),
            );
        });
    }
    let replies = transaction(
        &mut cluster.nodes[1].wire(),
        &[
            "SET c 1",
            "ACL WHOAMI",
            "AUTH app secret",
            "SET c 2",
            "ACL WHOAMI",
        ],
    );
    assert_eq!(replies[..3], ["OK", "default", "OK"].map(Value::from));
    assert!(replies[3].error().starts_with("NOPERM"));
    assert_eq!(replies[4], "app".into());
}

#[test]
fn a_quorum_within_a_step_holds_for_all_of_it() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.nodes[2].kill();
    let mut wire = cluster.nodes[0].wire();
    let is_refused = |reply: Value| reply.is_error() && reply.error().starts_with("NOREPLICAS");
    eventually("the node is missed", || {
        is_refused(wire.say("DYNAMO.WITH W 3 SET probe 1"))
    });
    run(&mut wire, &["MULTI", "SET a 1", "DYNAMO.WITH W 3 SET b 1"]);
    assert!(is_refused(wire.say("EXEC")));
    assert!(is_refused(eval(
        &mut wire,
        "redis.call('SET', 'a', 1) redis.call('DYNAMO.WITH', 'W', 3, 'SET', 'b', 1)"
    )));
    assert_eq!(wire.say("EXISTS a b"), Value::Int(0));
}

#[test]
fn migrate_sends_what_its_step_has_written_and_deletes_it_within_the_step() {
    let target = Cluster::of(1, &[]);
    let port = target.nodes[0].port;
    on_each_cluster(|cluster| {
        let (mut wire, mut there) = (cluster.nodes.last().unwrap().wire(), target.nodes[0].wire());
        run(&mut there, &["FLUSHALL", "SET key:20 theirs"]);
        let replies = transaction(
            &mut wire,
            &[
                "SET k new",
                &format!("MIGRATE 127.0.0.1 {port} k 0 9000"),
                "GET k",
            ],
        );
        assert_eq!(replies[1..], ["OK".into(), Value::Nil]);
        assert_eq!(there.say("GET k"), "new".into());
        // The script ends at the key that the target refuses, so no later one may be sent.
        let script = format!(
            "for n = 1, 40 do redis.call('SET', 'key:' .. n, n) redis.call('MIGRATE', '127.0.0.1', {port}, 'key:' .. n, 0, 9000) end"
        );
        assert!(eval(&mut wire, &script).error().contains("BUSYKEY"));
        assert_eq!(wire.say("KEYS *").items(), ["key:20".into()]);
        assert_eq!(there.say("DBSIZE"), Value::Int(21));
    });
}

#[test]
fn equal_calls_of_migrate_in_one_step_each_reach_the_target() {
    let target = Cluster::of(1, &[]);
    let migrate = format!("MIGRATE 127.0.0.1 {} k 0 9000", target.nodes[0].port);
    let replace = format!("{migrate} REPLACE");
    on_each_cluster(|cluster| {
        let (mut wire, mut there) = (cluster.nodes.last().unwrap().wire(), target.nodes[0].wire());
        transaction(
            &mut wire,
            &[
                "SET k 1", &replace, "SET k 2", &replace, "SET k 1", &replace,
            ],
        );
        assert_eq!(there.say("GETDEL k"), "1".into());
        let replies = transaction(&mut wire, &["SET k 1", &migrate, "SET k 2", &migrate]);
        assert!(replies[3].error().contains("BUSYKEY"));
        assert_eq!(
            [there.say("GETDEL k"), wire.say("GET k")],
            ["1".into(), "2".into()]
        );
    });
}

#[test]
fn migrate_sends_values_that_depend_on_the_time_and_on_chance() {
    let target = Cluster::of(1, &[]);
    let migrate = ["x", "s"].map(|key| {
        format!(
            "MIGRATE 127.0.0.1 {} {key} 0 9000 REPLACE",
            target.nodes[0].port
        )
    });
    on_each_cluster(|cluster| {
        let (mut wire, mut there) = (cluster.nodes.last().unwrap().wire(), target.nodes[0].wire());
        let fill = "for n = 1, 1000 do redis.call('XADD', KEYS[1], n, 'a', n) redis.call('SADD', KEYS[2], n) end";
        assert_eq!(wire.call(&["EVAL", fill, "2", "x", "s"]), Value::Nil);
        let replies = transaction(
            &mut wire,
            &["XADD x * a b", "SPOP s", &migrate[0], &migrate[1]],
        );
        assert_eq!(
            there.say("XREVRANGE x + - COUNT 1").items()[0].items()[0],
            replies[0]
        );
        assert_eq!(
            there.say(&format!("SISMEMBER s {}", replies[1].text())),
            Value::Int(0)
        );
        assert_eq!(
            [there.say("SCARD s"), wire.say("EXISTS x s")],
            [Value::Int(999), Value::Int(0)]
        );
    });
}

#[test]
fn a_transaction_that_aborts_during_migrate_says_that_copies_remain() {
    let (source, target) = (Cluster::of(1, &[]), Cluster::of(1, &[]));
    let (mut wire, mut there) = (source.nodes[0].wire(), target.nodes[0].wire());
    run(&mut there, &["CLIENT PAUSE 60000 WRITE"]);
    let migrate = format!("MIGRATE 127.0.0.1 {} k 0 60000", target.nodes[0].port);
    run(&mut wire, &["SET k 1", "WATCH w", "MULTI", &migrate]);
    std::thread::scope(|scope| {
        let exec = scope.spawn(|| wire.say("EXEC"));
        eventually("the source connects", || {
            there.say("CLIENT LIST").text().lines().count() > 1
        });
        run(&mut source.nodes[0].wire(), &["SET w 1"]);
        run(&mut there, &["CLIENT UNPAUSE"]);
        assert!(exec.join().unwrap().error().starts_with("IOERR"));
    });
    assert_eq!(
        [wire.say("GET k"), there.say("GET k")],
        ["1".into(), "1".into()]
    );
}

#[test]
fn tracking_that_begins_in_a_transaction_does_not_change_the_replies_of_its_scripts() {
    let cluster = Cluster::of(1, &[]);
    let (script, load) = ("EVAL return{1,2} 0", "SCRIPT LOAD return");
    let replies = transaction(
        &mut cluster.nodes[0].wire(),
        &[script, "CLIENT TRACKING ON", load, script],
    );
    for at in [0, 3] {
        assert_eq!(replies[at].items(), [Value::Int(1), Value::Int(2)]);
    }
}

#[test]
fn a_script_with_a_report_may_use_undeclared_keys() {
    on_each_cluster(|cluster| {
        let mut wire = cluster.nodes[0].wire();
        let reply = wire.call(&[
            "DYNAMO.WITH",
            "REPORT",
            "EVAL",
            "return redis.call('INCR', 'other')",
            "1",
            "a",
        ]);
        assert_eq!(reply.items()[..2], ["reply".into(), Value::Int(1)]);
    });
}

#[test]
fn a_transaction_needs_no_majority_if_none_of_its_commands_does() {
    let mut cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    run(&mut wire, &["DYNAMO.WITH W 3 SET a 0"]);
    // This read follows the outcome of the write to all owners, so that the survivor can apply it.
    run(&mut wire, &["DYNAMO.WITH R 3 GET a"]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    eventually("the majority is missed", || wire.say("GET a").is_error());
    eventually("a weak write succeeds", || {
        !wire.say("DYNAMO.WITH W 1 SET b 1").is_error()
    });
    assert_eq!(
        transaction(&mut wire, &["DYNAMO.WITH W 1 SET a 1"]),
        ["OK".into()]
    );
    assert_eq!(
        transaction(&mut wire, &["DYNAMO.WITH R 1 GET a"]),
        ["1".into()]
    );
    run(&mut wire, &["MULTI", "DYNAMO.WITH W 1 SET a 2", "SET b 2"]);
    assert!(wire.say("EXEC").error().starts_with("NOREPLICAS"));
}

#[test]
fn a_listing_in_a_script_does_not_repeat_the_event_of_the_write_before_it() {
    let cluster = Cluster::of(1, &["--notify-keyspace-events", "Kg$"]);
    let (mut wire, mut subscriber) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
    subscriber.say("SUBSCRIBE __keyspace@0__:k");
    eval(
        &mut wire,
        "redis.call('SET', 'k', 1) redis.call('DEL', 'k') redis.call('KEYS', '*') redis.call('SET', 'k', 2)",
    );
    let events = [(); 3].map(|()| subscriber.read().unwrap().items()[2].text());
    assert_eq!(events, ["set", "del", "set"]);
}

#[test]
fn a_library_that_is_loaded_through_all_nodes_at_once_has_one_winner() {
    let cluster = Cluster::of(3, &[]);
    let mut wires = Vec::from_iter(cluster.nodes.iter().map(|node| node.wire()));
    for name in 0..20 {
        for (at, wire) in wires.iter_mut().enumerate() {
            let code = format!(
                "#!lua name=l{name}\nredis.register_function('f{name}', function() return {at} end)"
            );
            wire.send(&request(&["FUNCTION", "LOAD", &code])).unwrap();
        }
        let winners = Vec::from_iter((0..3).filter(|at| !wires[*at].read().unwrap().is_error()));
        assert_eq!(
            winners,
            [wires[0].say(&format!("FCALL f{name} 0")).int() as usize]
        );
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: needs a build of the previous release in REDYNAMO_FORMER"]
    fn steps_stay_whole_while_their_coordinator_runs_the_previous_release() {
        let former = std::env::var_os("REDYNAMO_FORMER").unwrap();
        let cluster = Cluster::placed(3, &[], |node| {
            node.build = (node.name == "node-1").then(|| former.clone().into())
        });
        assert_isolated(&cluster, |wire, n| {
            transaction(
                wire,
                &["FLUSHDB", &format!("SET a {n}"), &format!("SET b {n}")],
            );
        });
        assert_isolated(&cluster, |wire, n| {
            eval(
                wire,
                &format!(
                    "redis.call('SET', 'a', {n}) redis.call('INFO') redis.call('SET', 'b', {n})"
                ),
            );
        });
        let (mut wire, target) = (cluster.nodes[2].wire(), Cluster::of(1, &[]));
        let migrate = format!("MIGRATE 127.0.0.1 {} a 0 9000", target.nodes[0].port);
        assert_eq!(
            transaction(&mut wire, &[&migrate, "GET a"]),
            ["OK".into(), Value::Nil]
        );
        assert_eq!(wire.say("SCAN 0").items()[1].items(), ["b".into()]);
    }
}

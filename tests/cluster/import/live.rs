//! Imports from running servers.

use std::slice::from_ref;

use super::data::{Writer, assert_equal, change, fill};
use super::rig::{Importer, Redis, run, setting, time_limit};
use crate::archive::{stages, state};
use crate::certificates::Certificates;
use crate::process::{Cluster, Node, eventually, free_ports, signal};
use crate::wire::Value;

fn load() -> (usize, usize) {
    (
        setting("KEYS").unwrap_or(1500),
        setting("RATE").unwrap_or(100),
    )
}

/// Starts three nodes. The default run uses few partitions, which speeds up failover.
fn three_nodes() -> Cluster {
    Cluster::of(
        3,
        if setting("KEYS").is_some() {
            &[]
        } else {
            &["--partitions", "16"]
        },
    )
}

fn until_it_has(node: &Node, line: &str, wanted: impl Into<Value>) {
    let wanted = wanted.into();
    eventually(line, || node.wire().say(line) == wanted);
}

#[test]
fn a_redynamo_is_followed_up_to_its_last_write_although_the_node_restarts() {
    let (mut source, target) = (three_nodes(), Cluster::of(1, &[]));
    let url = format!("redis://127.0.0.1:{}", source.nodes[1].port);
    let mut importer = Importer::start(&url, &target.nodes[0], "").caught_up();
    // The last stages would exchange and empty the databases.
    for (number, stage) in stages().into_iter().take(2).enumerate() {
        if number == 1 {
            source.nodes[1].kill();
            source.nodes[1].serve();
            source.wait_until_whole();
            importer = importer.until("a redynamo cannot resume a stream");
            importer = importer.until_times("Caught up", 2);
        }
        let mut wire = source.nodes[0].wire();
        for line in stage {
            assert!(!wire.call(&Vec::from_iter(line.split(' '))).is_error());
        }
    }
    run(&mut source.nodes[2].wire(), "RPUSH list last; INCR count");
    importer.signal("INT");
    assert!(importer.succeeds().contains("Safe to switch"));
    // An import does not keep the idle times of consumers.
    let [mut found, mut expected] = [&target.nodes[0], &source.nodes[0]].map(state);
    assert!(found.remove("0 feed").is_some() && expected.remove("0 feed").is_some());
    assert!(
        found == expected,
        "{:?} for {:?}",
        found.keys(),
        expected.keys()
    );
    let groups =
        |node: &Node| ["XINFO GROUPS feed", "XPENDING feed group"].map(|it| node.wire().say(it));
    assert_eq!(groups(&target.nodes[0]), groups(&source.nodes[0]));
}

#[test]
#[ignore = "needs redis-server"]
fn a_server_under_load_is_copied_exactly_by_a_live_import() {
    let source = Redis::start(&[]);
    let (sources, mut target, (keys, rate)) = (from_ref(&source), Cluster::of(1, &[]), load());
    fill(sources, keys);
    let writer = Writer::start(sources, keys, rate);
    let importer = Importer::start(&source.url(), &target.nodes[0], "").caught_up();
    change(sources, keys, 3000);
    writer.stop();
    let said = importer.switch();
    println!("{said}");
    assert!(!said.contains("Left out"));
    target.nodes[0].kill();
    assert_equal(sources, target.nodes[0].serve(), &[]);
}

#[test]
#[ignore = "needs redis-server"]
fn a_cluster_under_load_is_copied_exactly_by_an_import_although_target_nodes_are_killed() {
    let sources = Redis::cluster();
    let (mut target, (keys, rate)) = (three_nodes(), load());
    fill(&sources, keys);
    let writer = Writer::start(&sources, keys, rate);
    let importer = Importer::start(&sources[1].url(), &target.nodes[0], "");
    for part in 1..=8 {
        let is_far = |size| matches!(size, Value::Int(size) if size as usize > keys * part / 16);
        eventually("the snapshot is being copied", || {
            is_far(target.nodes[1].wire().say("DBSIZE"))
        });
    }
    target.nodes[0].kill();
    let importer = importer.caught_up();
    // Client load throttles repair, so reduce it before restarting the node.
    writer.stop();
    let writer = Writer::start(&sources, keys, rate.min(100));
    target.nodes[0].serve();
    target.wait_until_whole_within(time_limit());
    change(&sources, keys, 2000);
    target.nodes[1].kill();
    change(&sources, keys, 500);
    target.nodes[1].serve();
    target.wait_until_whole_within(time_limit());
    writer.stop();
    println!("{}", importer.switch());
    assert_equal(&sources, &target.nodes[2], &[]);
}

#[test]
#[ignore = "needs redis-server"]
fn a_failover_of_the_source_is_followed_and_resharding_is_refused() {
    let mut sources = Redis::cluster();
    let (target, [bus], url) = (Cluster::of(1, &[]), free_ports(), sources[1].url());
    let replica = Redis::start(&[
        "--cluster-enabled",
        "yes",
        "--cluster-port",
        &bus.to_string(),
    ]);
    sources.iter().for_each(|source| {
        drop(source.run(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", replica.port)))
    });
    let [first, second] = [0, 1].map(|nth| sources[nth].run("CLUSTER MYID").text());
    eventually("it replicates", || {
        !replica
            .wire()
            .call(&["CLUSTER", "REPLICATE", &first])
            .is_error()
    });
    eventually("it is in sync", || {
        replica.info("master_link_status") == "up"
    });
    // A Redis replica takes over only those of its primary's slots that it knows about.
    eventually("it knows all slots", || {
        replica
            .run("CLUSTER INFO")
            .text()
            .contains("slots_ok:16384")
    });
    let importer = Importer::start(&url, &target.nodes[0], "").caught_up();
    // Key `b` hashes to slot 3300, on the first primary.
    sources[0].run("RPUSH b before; WAIT 2 0");
    sources[0].kill();
    replica.run("CLUSTER FAILOVER TAKEOVER");
    eventually("it takes writes", || {
        !replica.wire().say("RPUSH b after").is_error()
    });
    until_it_has(
        &target.nodes[0],
        "LRANGE b 0 -1",
        Value::Many(vec!["before".into(), "after".into()]),
    );
    sources[1].run(&format!(
        "CLUSTER SETSLOT 16383 NODE {second}; CLUSTER BUMPEPOCH"
    ));
    importer.fails("slots have moved");
}

#[test]
#[ignore = "needs redis-server"]
fn imported_writes_held_only_by_a_dead_node_are_not_duplicated_on_its_restart() {
    let source = Redis::start(&[]);
    let mut target = three_nodes();
    let importer = Importer::start(&source.url(), &target.nodes[0], "--retry 90").caught_up();
    let push = |value| {
        let pushes: String = (0..30)
            .map(|n| format!("RPUSH list{n} {value}; INCR count{n}; "))
            .collect();
        source.run(&format!("MULTI; {pushes}EXEC"));
    };
    push("first");
    until_it_has(&target.nodes[0], "DBSIZE", Value::Int(60));
    // Suspend the other two nodes, so that only the first stores the next writes.
    target.nodes[1..]
        .iter()
        .for_each(|node| signal(node.pid(), "STOP"));
    push("second");
    std::thread::sleep(std::time::Duration::from_millis(300));
    target.nodes.iter_mut().for_each(Node::kill);
    target.nodes[1].start();
    target.nodes[2].serve();
    push("third");
    eventually("the two have all changes", || {
        (0..30).all(|n| target.nodes[2].wire().say(&format!("GET count{n}")) == "3".into())
    });
    target.nodes[0].serve();
    target.wait_until_whole();
    println!("{}", importer.switch());
    assert_equal(from_ref(&source), &target.nodes[0], &[]);
}

#[test]
#[ignore = "needs redis-server"]
fn an_import_resumes_without_a_new_snapshot_after_disconnects_and_kills() {
    let source = Redis::start(&["--repl-backlog-size", "32mb", "--repl-diskless-sync", "no"]);
    let (sources, target) = (from_ref(&source), Cluster::of(1, &[]));
    let (node, start) = (&target.nodes[0], || {
        Importer::start(&source.url(), &target.nodes[0], "")
    });
    fill(sources, 5000);
    let importer = start();
    eventually("the first keys are there", || {
        node.wire().say("DBSIZE").int() > 0
    });
    drop(importer);
    change(sources, 5000, 500);
    let importer = start().caught_up();
    source.run("CLIENT KILL TYPE replica");
    let importer = importer.until("no change was missed");
    source.wire().call(&[
        "EVAL",
        "for n = 1, 5000 do redis.call('rpush', 'burst', n) end",
        "0",
    ]);
    until_it_has(node, "EXISTS burst", Value::Int(1));
    drop(importer);
    change(sources, 5000, 500);
    assert!(start().switch().contains("Continuing"));
    assert_eq!(source.info("sync_full"), "1");
    assert_equal(sources, node, &[]);
}

#[test]
#[ignore = "needs redis-server"]
fn a_key_that_expired_on_the_target_is_recopied_if_the_source_extended_it() {
    let source = Redis::start(&[]);
    let target = Cluster::of(1, &[]);
    let importer = Importer::start(&source.url(), &target.nodes[0], "").caught_up();
    source.run("HSET session a 1; PEXPIRE session 3000; SET seen yes");
    until_it_has(&target.nodes[0], "GET seen", "yes");
    importer.signal("STOP");
    source.run("HSET session b 2; EXPIRE session 9000");
    until_it_has(&target.nodes[0], "EXISTS session", Value::Int(0));
    importer.signal("CONT");
    importer.switch();
    assert_equal(from_ref(&source), &target.nodes[0], &[]);
}

/// Uses only Redis 3 commands, so that it also runs against old servers that replicate relative expiries.
#[test]
#[ignore = "needs redis-server"]
fn a_lagging_import_preserves_exact_expiry_times() {
    let source = Redis::start(&[]);
    let target = Cluster::of(1, &[]);
    source.run("HSET session a 1");
    let importer = Importer::start(&source.url(), &target.nodes[0], "").caught_up();
    importer.signal("STOP");
    source.run("EXPIRE session 9000; SETEX token 9000 t; SET lock l PX 9000000");
    importer.signal("CONT");
    importer.switch();
    assert_equal(from_ref(&source), &target.nodes[0], &[]);
}

#[test]
#[ignore = "needs redis-server"]
fn source_flushes_and_resyncs_delete_only_imported_keys() {
    let source = Redis::start(&["--repl-backlog-size", "16kb"]);
    let target = Cluster::of(1, &[]);
    let (node, start) = (&target.nodes[0], |words| {
        Importer::start(&source.url(), &target.nodes[0], words)
    });
    let values = || {
        node.wire()
            .say("MGET own both later a b c")
            .items()
            .to_vec()
    };
    let own_and = |more: [Value; 3]| [["ours"; 3].map(Value::from), more].concat();
    node.wire().say("MSET own ours both ours");
    source.run("MSET both theirs a 1");
    start("").fails("already has \"both\" (db 0)");
    let importer = start("--skip").caught_up();
    node.wire().say("SET later ours");
    source.run("APPEND both !; DEL own both; SET c 0; FLUSHALL; SET b 2");
    importer.switch();
    assert_eq!(values(), own_and([Value::Nil, "2".into(), Value::Nil]));
    (0..20).for_each(|_| drop(source.run(&format!("SET filler {}", "x".repeat(9000)))));
    source.run("DEL b; SET c 3");
    start("--replace").fails("--skip");
    assert!(start("--skip").switch().contains("repl-backlog-size"));
    assert_eq!(values(), own_and([Value::Nil, Value::Nil, "3".into()]));
    source.run("SWAPDB 0 1; SET a 4");
    start("--skip").switch();
    assert_eq!(values(), own_and(["4".into(), Value::Nil, Value::Nil]));
}

#[test]
#[ignore = "needs redis-server"]
fn key_filters_and_database_mappings_apply_to_live_changes() {
    let source = Redis::start(&[]);
    let target = Cluster::of(1, &[]);
    let ours = &mut target.nodes[0].wire();
    run(ours, "SELECT 3; RPUSH app:taken old");
    source.run("RPUSH app:a 1; RPUSH app:b 2; RPUSH app:c 3; RPUSH other 4; SET app:text 5; SELECT 3; RPUSH app:z 0");
    let words = "--db 0:3 --db 1:4 --match app:* --type list --replace --partial";
    let importer = Importer::start(&source.url(), &target.nodes[0], words).caught_up();
    source
        .run("RENAME other app:in; RENAME app:a out; SET app:b text; MOVE app:c 1; RPUSH app:taken new; SADD app:s 1");
    let Value::Text(dump) = source.run("DUMP out") else {
        panic!()
    };
    source
        .wire()
        .call(&[b"RESTORE", &b"app:back"[..], b"0", &dump]);
    assert!(importer.switch().contains("database 3 does not exist"));
    assert_eq!(ours.say("DBSIZE").int(), 3);
    for (db, key, value) in [
        (3, "in", "4"),
        (3, "taken", "new"),
        (3, "back", "1"),
        (4, "c", "3"),
    ] {
        assert_eq!(
            run(ours, &format!("SELECT {db}; LRANGE app:{key} 0 -1")).items(),
            [value.into()]
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn function_libraries_and_newer_redis_commands_are_imported_live() {
    let source = Redis::start(&[]);
    let target = Cluster::of(1, &[]);
    let (theirs, ours) = (&mut source.wire(), &mut target.nodes[0].wire());
    let code = |name| {
        format!("#!lua name={name}\nredis.register_function('{name}', function() return 7 end)")
    };
    ours.call(&["FUNCTION", "LOAD", &code("own")]);
    ["kept", "gone"]
        .into_iter()
        .for_each(|name| drop(theirs.call(&["FUNCTION", "LOAD", &code(name)])));
    let foreign = ["VADD vectors VALUES 2 1 2 a", "ARSET array 0 a 1 2.5"];
    let omitted = foreign
        .into_iter()
        .filter(|line| !theirs.say(line).is_error())
        .count();
    let importer =
        Importer::start(&source.url(), &target.nodes[0], "--list-omitted --partial").caught_up();
    theirs.call(&["FUNCTION", "LOAD", &code("late")]);
    fill(from_ref(&source), 10);
    for line in [
        "FUNCTION DELETE gone",
        "XACKDEL user:0:gaps g IDS 1 2-0",
        "ARSET array 9 b",
        "DEL vectors array",
    ] {
        theirs.say(line);
    }
    let said = importer.switch();
    assert_eq!(said.matches("omitted\t").count(), omitted, "{said}");
    assert_equal(from_ref(&source), &target.nodes[0], &[]);
    let works =
        ["own", "kept", "late", "gone"].map(|name| !ours.call(&["FCALL", name, "0"]).is_error());
    assert_eq!(
        works,
        [true, source.has("FCALL"), source.has("FCALL"), false]
    );
}

#[test]
#[ignore = "needs redis-server"]
fn imported_data_is_kept_when_the_source_dies_or_restarts_empty() {
    let mut source = Redis::start(&[]);
    let (target, url) = (Cluster::of(1, &[]), source.url());
    let start = |words| Importer::start(&url, &target.nodes[0], words);
    source.run("SET a 1");
    let importer = start("--retry 1").caught_up();
    source.kill();
    importer.fails("is unavailable");
    source.start_empty();
    start("").fails("new replication id");
    assert_eq!(target.nodes[0].wire().say("GET a"), "1".into());
    source.run("SET b 2");
    start("--restart").switch();
    assert_equal(from_ref(&source), &target.nodes[0], &[]);
}

#[test]
#[ignore = "needs redis-server"]
fn the_importer_authenticates_over_tls_and_copies_one_database() {
    let source = Redis::start(&[]);
    let (certificates, [port], target) = (Certificates::new(), free_ports(), Cluster::of(1, &[]));
    let theirs = &mut source.wire();
    for [name, value] in certificates
        .settings()
        .into_iter()
        .chain([["tls-port".to_owned(), port.to_string()]])
    {
        assert!(
            !theirs.call(&["CONFIG", "SET", &name, &value]).is_error(),
            "redis-server has no TLS"
        );
    }
    let rights =
        "~* +@read +@transaction +psync +replconf +info +select +time +command +cluster|slots";
    run(
        theirs,
        &format!(
            "SET a 0; SELECT 2; SET b 2; ACL SETUSER mover on >hush@ {rights}; CONFIG SET requirepass x"
        ),
    );
    let [authority, certificate, key] =
        ["ca.crt", "app.crt", "app.key"].map(|name| certificates.path(name));
    let files =
        format!("--source-cacert {authority} --source-cert {certificate} --source-key {key}");
    let start = |login, words| {
        Importer::start(
            &format!("rediss://{login}127.0.0.1:{port}/2"),
            &target.nodes[0],
            words,
        )
    };
    start("mover:hush%40@", "").fails("certificate");
    start("", &files).fails("requires a password");
    assert!(
        !start("mover:hush@", &files)
            .fails("password is wrong")
            .contains("hush")
    );
    let importer = start("mover:hush%40@", &files).caught_up();
    run(theirs, "SELECT 0; MOVE a 2; SET c 0");
    importer.switch();
    let ours = &mut target.nodes[0].wire();
    assert_eq!(
        (
            run(ours, "DBSIZE").int(),
            run(ours, "SELECT 2; EXISTS a b").int()
        ),
        (0, 2)
    );
}

#[test]
#[ignore = "needs redis-server"]
fn a_source_may_be_named_by_host_and_port() {
    let (source, target) = (Redis::start(&[]), Cluster::of(1, &[]));
    source.run("SET a 1");
    Importer::start(&format!("127.0.0.1:{}", source.port), &target.nodes[0], "").switch();
    assert_eq!(target.nodes[0].wire().say("GET a"), "1".into());
}

#[test]
#[ignore = "needs redis-server"]
fn import_warns_that_wait_counts_it_as_a_replica_and_fails_once_the_backlog_expires() {
    let source = Redis::start(&["--repl-backlog-ttl", "1"]);
    let target = Cluster::of(1, &[]);
    let start = || Importer::start(&source.url(), &target.nodes[0], "");
    let importer = start().caught_up();
    assert_eq!(source.run("SET a 1; WAIT 1 0"), Value::Int(1));
    assert!(importer.switch().contains("WAIT and min-replicas-to-write"));
    eventually("the source frees its backlog", || {
        source.info("repl_backlog_active") == "0"
    });
    start().fails("paused for longer than the source's repl-backlog-ttl");
}

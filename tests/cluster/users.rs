//! ACL users are cluster-wide: they apply on every node, in forwarded scripts, and across restarts.

use std::fs;

use super::process::{Cluster, Node, eventually, program};
use super::wire::{Value, Wire, request};

/// Runs each command, and asserts that it returns `OK`.
pub fn ok(wire: &mut Wire, lines: &[&str]) {
    lines
        .iter()
        .for_each(|line| assert_eq!(wire.say(line), "OK".into(), "{line}"));
}

fn login(node: &Node, user_and_password: &str) -> Option<Wire> {
    let mut wire = node.wire();
    (wire.say(&format!("AUTH {user_and_password}")) == "OK".into()).then_some(wire)
}

/// Returns whether the node closes the connection before the read times out.
pub fn is_closed(wire: &mut Wire) -> bool {
    wire.read()
        .is_err_and(|error| error.kind() != std::io::ErrorKind::WouldBlock)
}

#[test]
fn an_acl_change_applies_at_once_on_all_nodes_even_to_blocked_clients() {
    let cluster = Cluster::of(3, &["--peer-timeout-ms", "10000"]);
    let mut admin = cluster.nodes[0].wire();
    ok(&mut admin, &["ACL SETUSER app on >pw ~app:* &news +@all"]);
    let [mut idle, mut listening, mut waiting] =
        [1, 2, 2].map(|at| login(&cluster.nodes[at], "app pw").unwrap());
    ok(&mut idle, &["SET app:1 v"]);
    assert_eq!(
        idle.say("GET other").error(),
        "NOPERM No permissions to access a key"
    );
    listening.say("SUBSCRIBE news");
    waiting
        .send(&request(&["BLPOP", "app:queue", "0"]))
        .unwrap();
    eventually("it waits", || {
        cluster.nodes[2]
            .wire()
            .say("INFO clients")
            .text()
            .contains("blocked_clients:1")
    });

    ok(&mut admin, &["ACL SETUSER app -@write resetchannels"]);
    assert!(idle.say("SET app:1 w").error().starts_with("NOPERM"));
    assert!(is_closed(&mut listening));
    assert_eq!(
        waiting.read().unwrap().error(),
        "NOPERM User app has no permissions to run the 'blpop' command"
    );
    assert_eq!(
        cluster.nodes[1].figure("redynamo_access_denied_total{reason=\"key\"}"),
        1
    );

    assert_eq!(admin.say("ACL DELUSER app"), Value::Int(1));
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| login(node, "app pw").is_none())
    );
    assert!(is_closed(&mut idle) && is_closed(&mut waiting));
}

#[test]
fn scripts_have_their_users_rights_wherever_they_run() {
    let cluster = Cluster::of(3, &["--peer-timeout-ms", "10000"]);
    let mut admin = cluster.nodes[0].wire();
    ok(&mut admin, &["ACL SETUSER app on >pw ~app* +@all db=0"]);
    let library = "#!lua name=lib\nredis.register_function('put', function(_, a) return redis.call('SET', a[1], 1) end)";
    assert_eq!(admin.call(&["FUNCTION", "LOAD", library]), "lib".into());
    let mut app = login(&cluster.nodes[1], "app pw").unwrap();
    let put = "redis.call('GET', KEYS[1]) return redis.call('SET', ARGV[1], 1)";
    let refused = |reply: &Value| {
        assert!(
            reply
                .error()
                .contains("ACL failure in script: No permissions"),
            "{reply:?}"
        )
    };
    // Use many slots, so that some scripts are forwarded to another node.
    for tag in 0..20 {
        let own = format!("app{{{tag}}}");
        let beside = format!("secret{{{tag}}}");
        let far = format!("secret:{tag}");
        assert_eq!(app.call(&["EVAL", put, "1", &own, &own]), "OK".into());
        assert_eq!(
            app.call(&[
                "EVAL",
                "return redis.acl_check_cmd('GET', ARGV[1])",
                "1",
                &own,
                &beside
            ]),
            Value::Nil
        );
        refused(&app.call(&["EVAL", put, "1", &own, &beside]));
        refused(&app.call(&["EVAL", put, "2", &own, "app:elsewhere", &far]));
        refused(&app.call(&["FCALL", "put", "0", &beside]));
        refused(&app.call(&[
            "EVAL",
            "return redis.call('DYNAMO.WITH', 'SET', ARGV[1], 1)",
            "1",
            &own,
            &far,
        ]));
        refused(&app.call(&["EVAL", "return redis.call('SELECT', 1)", "1", &own]));
        ok(&mut app, &["MULTI"]);
        app.call(&["EVAL", put, "1", &own, &own]);
        app.call(&["EVAL", put, "1", &own, &beside]);
        let replies = app.say("EXEC");
        assert_eq!(replies.items()[0], "OK".into());
        refused(&replies.items()[1]);
    }
    assert!(admin.say("KEYS secret*").items().is_empty());
    let behind_prefix = app.call(&[
        "EVAL",
        "return redis.call('DYNAMO.WITH', 'AUTH', 'default', '')",
        "0",
    ]);
    assert!(behind_prefix.error().contains("not allowed from script"));
}

#[test]
fn acl_checks_follow_select_inside_a_transaction() {
    let cluster = Cluster::of(1, &[]);
    ok(
        &mut cluster.nodes[0].wire(),
        &["ACL SETUSER app on >pw +@all %R~* db=0,1 (+set ~* db=1)"],
    );
    let mut app = login(&cluster.nodes[0], "app pw").unwrap();
    for (db, is_done) in [(1, true), (0, false)] {
        let replies =
            ["MULTI", &format!("SELECT {db}"), "SET k v", "EXEC"].map(|line| app.say(line));
        assert_eq!(!replies[3].is_error(), is_done, "{replies:?}");
    }
}

#[test]
fn a_restarted_or_new_node_receives_the_acl_users_before_serving_clients() {
    let mut cluster = Cluster::of(3, &[]);
    ok(&mut cluster.nodes[0].wire(), &["ACL SETUSER old on >pw"]);
    cluster.nodes[1].kill();
    let mut admin = cluster.nodes[0].wire();
    admin.say("ACL DELUSER old");
    ok(
        &mut admin,
        &["ACL SETUSER new on >pw", "ACL SETUSER default >hush"],
    );
    cluster.nodes.iter_mut().for_each(Node::kill);

    // These clients connect before the joining node has learned the cluster's password.
    let dir = tempfile::tempdir().unwrap();
    let seed = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
    let mut joiner = Node::new(
        dir.path(),
        "joiner",
        &["--join", &seed, "--user", "old on >pw"],
    );
    joiner.start().wait_until_it_says("Not joined yet");
    let mut early = [joiner.wire(), joiner.wire(), joiner.wire()];
    for line in [
        "CONFIG GET dir",
        "ACL SETUSER mine on nopass",
        "SUBSCRIBE c",
        "MONITOR",
        "SHUTDOWN",
        "AUTH hush",
    ] {
        assert!(early[0].say(line).error().starts_with("LOADING"), "{line}");
    }
    early[1].say("RESET");
    early[2].say("AUTH default guess");

    cluster.nodes[0].serve();
    cluster.nodes[1].serve();
    joiner.wait_until_it_says("Ready to accept");
    for wire in &mut early {
        assert!(wire.say("GET k").error().starts_with("NOAUTH"));
    }
    for node in [&cluster.nodes[0], &cluster.nodes[1], &joiner] {
        node.wait_until_it_says("Ready to accept");
        assert!(
            login(node, "old pw").is_none() && login(node, "new pw").is_some(),
            "{}",
            node.name
        );
        assert!(node.wire().say("GET k").error().starts_with("NOAUTH"));
    }
}

#[test]
fn a_restart_applies_only_the_edited_lines_of_the_acl_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.acl");
    fs::write(&file, "user a on >1\nuser b on >1\nuser c on >1\n").unwrap();
    let mut node = Node::new(dir.path(), "node", &["--aclfile", file.to_str().unwrap()]);
    let known = |node: &Node| ["a 1", "b 1", "b 2", "c 1"].map(|user| login(node, user).is_some());
    assert_eq!(node.serve().wire().say("ACL DELUSER a"), Value::Int(1));
    node.kill();
    fs::write(&file, "user a on >1\nuser b on >2\n").unwrap();
    assert_eq!(known(node.serve()), [false, false, true, true]);
    node.wait_until_it_says("User 'c' is no longer in this node's files");
    assert_eq!(node.wire().say("ACL DELUSER c"), Value::Int(1));

    fs::write(&file, "user c on >1\nuser b +nosuch\n").unwrap();
    let cause = "users.acl:2: Error in applying operation '+nosuch'";
    assert!(node.wire().say("ACL LOAD").error().contains(cause));
    assert_eq!(known(&node), [false, false, true, false]);
    node.kill();
    assert!(!node.start().wait_for_the_end().success() && node.log().contains(cause));

    fs::write(&file, "user a on >1\n").unwrap();
    ok(
        &mut node.serve().wire(),
        &[
            "ACL LOAD",
            "ACL SETUSER c on >1",
            "ACL SAVE",
            "ACL SETUSER b on >1",
            "ACL LOAD",
        ],
    );
    assert_eq!(known(&node), [true, false, false, true]);
}

#[test]
fn restarting_without_and_then_with_the_acl_file_leaves_users_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (file, empty) = (dir.path().join("users.acl"), dir.path().join("empty.acl"));
    fs::write(&file, "user default off\nuser app on >1 ~* +@all\n").unwrap();
    fs::write(&empty, "").unwrap();
    let mut cluster = Cluster::of(2, &[]);
    let usual = cluster.nodes[1].words.clone();
    let mut restart = |file: Option<&std::path::Path>, password: &str| {
        let node = &mut cluster.nodes[1];
        node.terminate();
        node.words.clone_from(&usual);
        if let Some(file) = file {
            node.words
                .extend(["--aclfile".to_owned(), file.display().to_string()]);
        }
        node.serve();
        for node in &cluster.nodes {
            eventually("app can log in", || {
                login(node, &format!("app {password}")).is_some()
            });
            assert!(node.wire().say("GET k").error().starts_with("NOAUTH"));
        }
        login(&cluster.nodes[0], &format!("app {password}")).unwrap()
    };
    restart(Some(&file), "1");
    restart(Some(&empty), "1");
    ok(&mut restart(None, "1"), &["ACL SETUSER app resetpass >2"]);
    restart(Some(&file), "2");
}

#[test]
fn restarting_without_acl_pubsub_default_leaves_users_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let lines = ["--user", "app on >old +@all", "--user", "gone on >old"];
    let mut node = Node::new(dir.path(), "node", &lines);
    let without = node.words.clone();
    let with = |value: &str| {
        [
            without.clone(),
            vec!["--acl-pubsub-default".to_owned(), value.to_owned()],
        ]
        .concat()
    };
    node.words = with("allchannels");
    ok(
        &mut node.serve().wire(),
        &["ACL SETUSER app resetpass >new"],
    );
    assert_eq!(node.wire().say("ACL DELUSER gone"), Value::Int(1));
    for words in [without.clone(), with("allchannels")] {
        node.terminate();
        node.words = words;
        assert!(login(node.serve(), "gone old").is_none());
        assert_eq!(
            login(&node, "app new").unwrap().say("PUBLISH news 1"),
            Value::Int(0)
        );
    }
    node.terminate();
    node.words = with("resetchannels");
    assert!(
        login(node.serve(), "app old")
            .unwrap()
            .say("PUBLISH news 1")
            .is_error()
    );
}

#[test]
fn a_node_warns_when_it_restarts_without_its_previous_password() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node", &["--requirepass", "old"]);
    // `serve` returns on the first `NOAUTH` reply, which can precede the end of startup.
    node.serve();
    eventually("it has started", || node.log().contains("Ready to accept"));
    node.terminate();
    assert!(!node.log().contains("its clients need no password"));
    node.words.clear();
    assert!(node.serve().log().contains("its clients need no password"));
}

#[test]
fn removing_and_restoring_requirepass_does_not_revert_an_acl_password_change() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node", &["--requirepass", "old"]);
    let mut admin = login(node.serve(), "default old").unwrap();
    ok(&mut admin, &["ACL SETUSER default resetpass >new"]);
    let with_password = node.words.clone();
    for words in [Vec::new(), with_password] {
        node.terminate();
        node.words = words;
        node.serve();
        let known = ["default old", "default new"].map(|user| login(&node, user).is_some());
        assert_eq!(known, [false, true]);
    }
}

#[test]
fn config_set_requirepass_holds_on_all_nodes_whichever_gets_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let nodes = &mut Cluster::of(3, &["--aclfile", file.path().to_str().unwrap()]).nodes;
    let mut wires = [nodes[0].wire(), nodes[1].wire()];
    // Only a connection that the node has accepted before the change stays logged in.
    assert_eq!(wires[1].say("PING"), "PONG".into());
    let has_only = |node: &Node, password: &str| {
        ["a", "b", "***"]
            .iter()
            .all(|it| login(node, it).is_some() == (*it == password))
            && node.wire().say("PING").is_error()
    };
    ok(&mut wires[0], &["CONFIG SET requirepass a"]);
    assert_eq!(
        wires[1].say("CONFIG GET requirepass").items()[1].text(),
        "***"
    );
    for (at, given, password) in [(1, "***", "a"), (1, "b", "b"), (0, "a", "a")] {
        ok(
            &mut wires[at],
            &[&format!("CONFIG SET requirepass {given}")],
        );
        assert!(nodes.iter().all(|it| has_only(it, password)), "{given}");
    }
    ok(
        &mut wires[1],
        &["ACL SETUSER default -flushall", "ACL LOAD"],
    );
    assert!(nodes.iter().all(|it| has_only(it, "a")));
    nodes[2].kill();
    ok(&mut wires[0], &["CONFIG SET requirepass b"]);
    nodes[2].serve();
    eventually("the node that was down has it", || has_only(&nodes[2], "b"));
    login(&nodes[2], "b")
        .unwrap()
        .call(&["CONFIG", "SET", "requirepass", ""]);
    eventually("all are open", || {
        nodes.iter().all(|it| !it.wire().say("PING").is_error())
    });
}

#[test]
fn requirepass_from_a_file_is_per_node_and_survives_acl_changes_on_other_nodes() {
    let mut cluster = Cluster::of(2, &[]);
    cluster.nodes[1].terminate();
    cluster.nodes[1]
        .words
        .extend(["--requirepass".into(), "hush".into()]);
    cluster.nodes[1].serve();
    eventually("it is back", || {
        !cluster.nodes[0].wire().say("SET k v").is_error()
    });
    ok(
        &mut cluster.nodes[0].wire(),
        &["SET k v", "ACL SETUSER default -flushall"],
    );
    let mut wire = login(&cluster.nodes[1], "hush").unwrap();
    eventually("the change is there", || {
        wire.say("ACL DRYRUN default FLUSHALL") != "OK".into()
    });
    assert!(
        cluster.nodes[1]
            .wire()
            .say("GET k")
            .error()
            .starts_with("NOAUTH")
    );
}

#[test]
fn rules_may_name_the_modules_of_redis_8_and_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let rules = "+@all -@search -@timeseries -@cuckoo -@cms -@topk -@tdigest +@array -ft.config|set +ts.add -@json";
    let mut node = Node::new(
        dir.path(),
        "node",
        &["--user", &format!("app on >pw ~* {rules}")],
    );
    node.serve().terminate();
    let mut wire = login(node.serve(), "app pw").unwrap();
    ok(&mut wire, &["SET k v"]);
    assert!(wire.say("JSON.GET k").error().starts_with("NOPERM"));
    assert_eq!(wire.say("ACL GETUSER app").field("commands").text(), rules);
    for rule in ["-@serch", "+ft.", "+ft.a b", "--@search"] {
        assert!(
            wire.call(&["ACL", "SETUSER", "app", rule]).is_error(),
            "{rule}"
        );
    }
}

#[test]
fn subcommands_take_a_url_as_redis_cli_does() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(
        dir.path(),
        "node",
        &["--requirepass", "other", "--user", "ops on >hush ~* +@all"],
    );
    let address = format!("127.0.0.1:{}", node.serve().port);
    for (url, wanted) in [
        (format!("redis://ops:hush@{address}/0"), "1 of 1"),
        (format!("redis://:other@{address}"), "1 of 1"),
        (format!("redis://{address}"), "the node requires a password"),
        (
            format!("redis://ops:hush@{address}/3"),
            "select no database",
        ),
        (format!("http://ops:hush@{address}"), "a URL has the form"),
    ] {
        let said = format!(
            "{:?}",
            program().args(["status", "-u", &url]).output().unwrap()
        );
        assert!(
            said.contains(wanted) && !said.contains("hush"),
            "{url}: {said}"
        );
    }
}

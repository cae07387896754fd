//! Secrets are never exposed, and unauthenticated clients cannot run commands.

use std::fs;

use redynamo::base::rng::Rng;
use redynamo::commands::everything;

use super::process::{Node, program};
use super::users::{is_closed, ok};
use super::wire::{Value, request};

#[test]
fn a_secret_is_in_no_log_no_reply_no_metric_and_no_process_list() {
    let dir = tempfile::tempdir().unwrap();
    let words = "--requirepass hush1 --cluster-secret=hush2 --user app on >hush3 --slowlog-log-slower-than 0 --loglevel debug";
    let mut node = Node::new(dir.path(), "node", &words.split(' ').collect::<Vec<_>>());
    node.start().wait_until_it_says("Ready to accept");
    let mut monitor = node.wire();
    let mut wire = node.wire();
    ok(&mut monitor, &["AUTH hush1", "MONITOR"]);
    ok(
        &mut wire,
        &[
            "AUTH app hush3",
            "AUTH hush1",
            "DYNAMO.WITH AUTH hush1",
            "ACL SETUSER app >hush4",
        ],
    );
    ok(
        &mut wire,
        &["CONFIG SET cluster-secret-alternate hush5 tls-key-file-pass hush6 primaryauth hush7"],
    );
    ok(&mut wire, &["CONFIG SET requirepass ***", "AUTH hush1"]);
    for _ in 0..5 {
        assert!(wire.say("HELLO 2 SETNAME auth AUTH app hush8").is_error());
    }
    let mut shown = fs::read_to_string(format!("/proc/{}/cmdline", node.pid())).unwrap();
    for line in [
        "CONFIG GET *",
        "SLOWLOG GET 99",
        "DYNAMO.SLOW 99",
        "ACL LOG",
        "ACL LIST",
        "INFO everything",
        "ECHO last",
    ] {
        shown += &flat(&wire.say(line));
    }
    while !shown.ends_with("\"last\"") {
        shown += &monitor.read().unwrap().text();
    }
    shown.extend([node.page("/metrics"), node.log()]);
    for words in [
        &["--requirepass", "hush", "more"][..],
        &["--requirepas", "hush"],
        &["--user", "app", "<hush"],
    ] {
        let refused = program()
            .arg("--check-config")
            .args(words)
            .output()
            .unwrap();
        assert!(!refused.status.success());
        shown += &String::from_utf8_lossy(&refused.stderr);
    }
    assert_eq!(shown.lines().find(|line| line.contains("hush")), None);
    assert_eq!(
        node.figure("redynamo_access_denied_total{reason=\"auth\"}"),
        5
    );
    assert_eq!(node.log().matches("Failed login from").count(), 1);
}

fn flat(value: &Value) -> String {
    match value {
        Value::Many(items) => items.iter().map(flat).collect(),
        Value::Text(_) => value.text() + "\n",
        other => format!("{other:?}\n"),
    }
}

#[test]
fn a_password_comes_from_a_file_which_is_read_again_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    fs::write(&file, "\u{feff}one\r\n").unwrap();
    let mut node = Node::new(
        dir.path(),
        "node",
        &["--requirepass-file", file.to_str().unwrap()],
    );
    node.start().wait_until_it_says("Ready to accept");
    let mut wire = node.wire();
    let again = format!("CONFIG SET requirepass-file {}", file.display());
    fs::write(&file, "\n").unwrap();
    ok(&mut wire, &["AUTH one", "CONFIG SET timeout 0"]);
    assert!(
        wire.say(&again)
            .error()
            .ends_with("password: the file must hold one line of UTF-8 text")
    );
    fs::write(&file, "two").unwrap();
    ok(&mut wire, &["AUTH one", &again, "AUTH two"]);
    assert!(wire.say("AUTH one").is_error());

    let warning = "requirepass-file: the line begins or ends with a space";
    assert!(!node.log().contains(warning));
    fs::write(&file, "three \n").unwrap();
    ok(&mut wire, &[&again]);
    node.wait_until_it_says(warning);
    assert_eq!(wire.call(&["AUTH", "three "]), "OK".into());
    let mut check = program();
    let checked = check
        .args(["--check-config", "--cluster-secret-file"])
        .arg(&file)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&checked.stdout);
    assert!(
        said.contains("cluster-secret-file: the line begins") && !said.contains("three"),
        "{checked:?}"
    );
}

#[test]
fn unauthenticated_clients_are_dropped_if_too_many_too_slow_or_not_reading_replies() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(
        dir.path(),
        "node",
        &["--requirepass", "hush", "--maxclients-unauthenticated", "1"],
    );
    node.start().wait_until_it_says("Ready to accept");
    let mut admin = node.wire();
    ok(&mut admin, &["AUTH hush"]);
    assert!(node.wire().send(&b"PING\r\n".repeat(10_000_000)).is_err());
    node.wait_until_it_says("does not read its replies");
    let mut older = node.wire();
    let mut newer = node.wire();
    assert!(is_closed(&mut older));
    ok(&mut newer, &["AUTH hush", "CONFIG SET login-timeout 1"]);
    newer.say("RESET");
    assert!(is_closed(&mut newer));
    ok(&mut admin, &["SET k v"]);
}

/// Sends random commands with login-like arguments, intact and corrupted. `REDYNAMO_FUZZ` sets their number.
#[test]
fn nothing_that_is_sent_before_a_login_is_run() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(
        dir.path(),
        "node",
        &["--requirepass", "hush", "--user", "off off nopass +@all ~*"],
    );
    node.start().wait_until_it_says("Ready to accept");
    let names: Vec<String> = everything().map(|spec| spec.full_name()).collect();
    let words = [
        "2", "3", "AUTH", "SETNAME", "default", "off", "", "hus", "hush\0", "SET", "k", "\r\n",
        "-1",
    ];
    let mut rng = Rng::new(24);
    for _ in 0..std::env::var("REDYNAMO_FUZZ").map_or(5_000, |count| count.parse().unwrap()) / 10 {
        let mut bytes = Vec::new();
        for _ in 0..10 {
            let any = rng.pick(&names).unwrap().as_str();
            let name = *rng
                .pick(&["hello", "reset", "dynamo.with", any, any, any])
                .unwrap();
            let mut args: Vec<&str> = if rng.chance(0.02) {
                vec!["auth"]
            } else {
                name.split('|').collect()
            };
            args.extend((0..rng.below(7)).map(|_| rng.pick(&words).unwrap()));
            bytes.extend(request(&args));
        }
        for _ in 0..rng.below(2) {
            let at = rng.below(bytes.len() as u64) as usize;
            bytes[at] = *rng.pick(b"*$-9 \"\n\x16\xff").unwrap();
        }
        let mut wire = node.wire();
        wire.send(&[bytes, request(&["SET", "k", "v"])].concat())
            .unwrap();
        let _ = wire.writer().shutdown(std::net::Shutdown::Write);
        while let Ok(reply) = wire.read() {
            assert!(
                reply.is_error()
                    || reply == "RESET".into()
                    || (reply == "OK".into() && is_closed(&mut wire)),
                "{reply:?}"
            );
        }
    }
    let mut admin = node.wire();
    ok(&mut admin, &["AUTH hush"]);
    assert_eq!(admin.say("DBSIZE"), Value::Int(0));
    assert!(!node.log().contains("panicked"));
}

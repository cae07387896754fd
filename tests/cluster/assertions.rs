//! Invariant checks are enabled in test nodes, and a failed check stops the node.

use std::io::{BufRead, BufReader, Read, Write, stdin, stdout};
use std::panic::catch_unwind;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;

use redynamo::base::invariant;
use redynamo::config::Sources;
use redynamo::{log, runtime};

use super::process::{Node, eventually};
use super::wire::{Value, Wire};

/// The environment variable that makes this test binary run as a node. It holds one argument per line.
const FLAGS: &str = "ASSERTING_NODE";

#[test]
fn invariant_checks_are_on_in_tests_and_off_by_default() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "n", &[]);
    let setting = node.serve().wire().say("CONFIG GET check-invariants");
    assert_eq!(setting.field("check-invariants").text(), "yes");
    let default = Sources::default().load().unwrap();
    assert!(!default.config().check_invariants);
}

/// No client input can violate an invariant, so the node runs inside this test binary, where a thread triggers the failure.
#[test]
fn a_failed_assertion_stops_its_node_and_nothing_more_is_committed() {
    if let Ok(flags) = std::env::var(FLAGS) {
        return serve_and_fail(&flags);
    }
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "n", &[]);
    let flags = format!(
        "--bind 127.0.0.1 --node-name n --port {} --peer-port {} --admin-port {} --io-threads 3 \
         --check-invariants yes --dir ",
        node.port, node.peer_port, node.admin_port
    );
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", thread::current().name().unwrap(), "--nocapture"])
        .env(FLAGS, flags.replace(' ', "\n") + node.dir.to_str().unwrap())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let set = |key: &str| {
        let address = ([127, 0, 0, 1], node.port).into();
        let reply = Wire::dial(address, std::time::Duration::from_secs(3))
            .and_then(|mut wire| wire.try_call(&["SET", key, "1"]));
        reply.is_ok_and(|reply| reply == Value::from("OK"))
    };
    eventually("the node takes a write", || set("before"));

    let mut orders = child.stdin.take().unwrap();
    writeln!(orders, "fail").unwrap();
    let mut errors = BufReader::new(child.stderr.take().unwrap());
    let mut line = String::new();
    errors.read_line(&mut line).unwrap();
    assert!(
        line.starts_with("assertion failed at tests/cluster/assertions.rs"),
        "{line}"
    );
    assert!(!set("after"), "a write was acknowledged after the failure");
    assert_eq!(child.try_wait().unwrap(), None, "its log is still blocked");

    drop(orders);
    let mut log = String::new();
    child
        .stdout
        .take()
        .unwrap()
        .read_to_string(&mut log)
        .unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(70), "{log}");
    assert!(
        log.contains(": the rule is broken. This is a bug in redynamo. The node stops"),
        "{log}"
    );
    let mut wire = node.serve().wire();
    assert_eq!(wire.say("GET before"), Value::from("1"));
    assert_eq!(wire.say("GET after"), Value::Nil);
}

/// Runs a node, and fails an assertion when a line arrives on stdin. Blocks the log until stdin closes, which delays the exit.
fn serve_and_fail(flags: &str) {
    let sources = Sources {
        flags: flags.lines().map(str::to_owned).collect(),
        ..Sources::default()
    };
    let settings = Arc::new(sources.load().unwrap());
    log::start(&settings.config()).unwrap();
    thread::spawn(move || runtime::run_node(settings, redynamo::cli::import::load_at_start));
    let mut orders = stdin().lines();
    if orders.next().is_none() {
        return;
    }
    assert!(invariant::is_checking());
    let log = stdout().lock();
    let failing =
        thread::spawn(|| catch_unwind(|| invariant::fail(format_args!("the rule is broken"))));
    orders.for_each(drop);
    drop(log);
    drop(failing.join());
}

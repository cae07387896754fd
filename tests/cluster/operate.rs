//! The operators' command line against a real cluster: what it prints, what it does, and its exit codes.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use super::process::{Cluster, Node, TIMEOUT, free_ports, program, signal};
use super::wire::{Value, Wire, request};

const LOOK: Duration = Duration::from_millis(50);

/// Returns a `redynamo` command directed at the node on `port`.
fn redynamo(port: u16, words: &[&str]) -> Command {
    let mut command = program();
    command.args(words).args(["--port", &port.to_string()]);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn staged(wire: &mut Wire) -> Vec<String> {
    wire.say("DYNAMO.LAYOUT")
        .field("staged")
        .items()
        .iter()
        .map(Value::text)
        .collect()
}

/// Waits until no node reports a staged or running layout change.
fn wait_until_calm(cluster: &Cluster) {
    let began = Instant::now();
    for node in &cluster.nodes {
        let mut wire = node.wire();
        while *wire.say("DYNAMO.LAYOUT").field("change") != Value::Nil
            || !staged(&mut wire).is_empty()
        {
            assert!(began.elapsed() < TIMEOUT, "{:?}", wire.say("DYNAMO.LAYOUT"));
            sleep(LOOK);
        }
    }
}

/// A TCP proxy that holds back the first request containing a given string.
struct Turnstile {
    port: u16,
    /// Signals that the proxy is holding the request.
    held: Receiver<()>,
    /// Releases the held request.
    go: Sender<()>,
    /// Signals that the held request was forwarded.
    gone: Receiver<()>,
}

impl Turnstile {
    fn before(node: u16, word: &'static str) -> Turnstile {
        let [port] = free_ports();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        let (say_held, held) = channel();
        let (go, wait) = channel();
        let (say_gone, gone) = channel();
        thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            let mut node = TcpStream::connect((Ipv4Addr::LOCALHOST, node)).unwrap();
            let mut answers = node.try_clone().unwrap();
            let mut back = client.try_clone().unwrap();
            thread::spawn(move || std::io::copy(&mut answers, &mut back));
            let mut some = [0; 4096];
            while let Some(read) = client.read(&mut some).ok().filter(|read| *read > 0) {
                let is_it = text(&some[..read]).contains(word);
                if is_it {
                    say_held.send(()).unwrap();
                    wait.recv().unwrap();
                }
                node.write_all(&some[..read]).unwrap();
                if is_it {
                    say_gone.send(()).unwrap();
                }
            }
            let _ = node.shutdown(std::net::Shutdown::Both);
        });
        Turnstile {
            port,
            held,
            go,
            gone,
        }
    }
}

/// Submits concurrent layout changes to two nodes, one through the CLI and one directly. Returns the CLI's output.
fn collide(cluster: &Cluster, round: u32) -> Output {
    let [first, second, _] = &cluster.nodes[..] else {
        panic!("three nodes")
    };
    let weight = (round + 2).to_string();
    let mut rival = first.wire();
    let turnstile = Turnstile::before(second.port, "DYNAMO.weight");
    let order = redynamo(turnstile.port, &["weight", "node-3", &weight, "--yes"])
        .spawn()
        .unwrap();
    turnstile.held.recv_timeout(TIMEOUT).unwrap();
    [first, second]
        .iter()
        .for_each(|node| signal(node.pid(), "STOP"));
    rival
        .send(&request(&["DYNAMO.WEIGHT", "node-1", &weight]))
        .unwrap();
    turnstile.go.send(()).unwrap();
    turnstile.gone.recv_timeout(TIMEOUT).unwrap();
    let pids = [first, second].map(|node| node.pid().to_string());
    assert!(
        Command::new("kill")
            .arg("-CONT")
            .args(&pids)
            .status()
            .unwrap()
            .success()
    );
    rival.read().unwrap();
    order.wait_with_output().unwrap()
}

#[test]
fn a_layout_change_overridden_by_a_concurrent_one_fails_and_can_be_committed_later() {
    let cluster = Cluster::of(3, &["--partitions", "16"]);
    let mut wire = cluster.nodes[1].wire();
    wire.say("SET k v");
    for round in 0.. {
        let output = collide(&cluster, round);
        let (said, told) = (text(&output.stdout), text(&output.stderr));
        let wish = format!("JOIN node-3 WEIGHT {} ZONE default", round + 2);
        let is_staged = staged(&mut wire).contains(&wish);
        assert_eq!(output.status.code(), Some(is_staged.into()), "{said}{told}");
        assert_eq!(
            said.contains("is in force, and no change is in progress"),
            !is_staged,
            "{said}{told}"
        );
        if told.contains(&format!("took precedence. Still staged: {wish}")) {
            break;
        }
        assert!(round < 100, "they never were at the same time");
        assert_eq!(wire.say("DYNAMO.LAYOUT REVERT"), Value::from("OK"));
        wait_until_calm(&cluster);
    }
    let output = redynamo(cluster.nodes[1].port, &["layout", "commit", "--yes"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert_eq!(staged(&mut wire), Vec::<String>::new());
}

/// The exit code and output of a subcommand run against the first node.
struct Told {
    code: Option<i32>,
    said: String,
    complained: String,
}

impl Told {
    fn of(cluster: &Cluster, line: &str) -> Told {
        let words: Vec<&str> = line.split(' ').collect();
        let output = redynamo(cluster.nodes[0].port, &words).output().unwrap();
        Told {
            code: output.status.code(),
            said: text(&output.stdout),
            complained: text(&output.stderr),
        }
    }

    /// Asserts that a subcommand succeeds and prints `wanted`.
    fn did(cluster: &Cluster, line: &str, wanted: &str) -> Told {
        let told = Told::of(cluster, line);
        let well = told.code == Some(0) && told.said.contains(wanted);
        assert!(
            well,
            "{line}: {:?}\n{}{}",
            told.code, told.said, told.complained
        );
        told
    }

    /// Asserts that a subcommand fails and prints `why` to stderr.
    fn refused(cluster: &Cluster, line: &str, why: &str) {
        let told = Told::of(cluster, line);
        let well = told.code == Some(1) && told.complained.contains(why);
        assert!(
            well,
            "{line}: {:?}\n{}{}",
            told.code, told.said, told.complained
        );
    }

    fn json(cluster: &Cluster, line: &str) -> serde_json::Value {
        let told = Told::did(cluster, &format!("{line} --json"), "");
        serde_json::from_str(&told.said)
            .unwrap_or_else(|error| panic!("{line}: {error} in {}", told.said))
    }

    /// Waits until the killed node is detected as down, then asserts that the subcommand succeeds.
    fn did_when_dead(cluster: &Cluster, line: &str, wanted: &str) -> Told {
        let began = Instant::now();
        while Told::of(cluster, &line.replace(" --yes", ""))
            .complained
            .contains("is live")
        {
            assert!(began.elapsed() < TIMEOUT, "{line}");
            sleep(LOOK);
        }
        Told::did(cluster, line, wanted)
    }
}

/// The lines of `DYNAMO.STATUS`, which is `redynamo status` for users of redis-cli.
fn status(cluster: &Cluster) -> Vec<String> {
    cluster.nodes[1]
        .wire()
        .say("DYNAMO.STATUS")
        .items()
        .iter()
        .map(Value::text)
        .collect()
}

/// How many partitions a node owns.
fn owned(cluster: &Cluster, node: &str) -> i64 {
    let layout = cluster.nodes[0].wire().say("DYNAMO.LAYOUT");
    let found = layout
        .field("nodes")
        .items()
        .iter()
        .find(|one| one.field("node").text() == node);
    found.map_or(-1, |one| one.field("owned").int())
}

const IN_FORCE: &str = "is in force, and no change is in progress";

#[test]
fn subcommands_inspect_a_cluster_and_change_its_membership() {
    let mut cluster = Cluster::of(3, &["--partitions", "16"]);
    cluster.nodes[0].wire().say("SET k v");
    Told::did(&cluster, "status", "3 of 3 nodes answer");
    assert_eq!(Told::json(&cluster, "status")["nodes"][2]["state"], "live");
    let lines = status(&cluster);
    assert!(
        lines[0].contains("3 of 3 nodes answer") && lines[1].starts_with("NODE  "),
        "{lines:?}"
    );
    assert!(
        (1..=3).all(|node| lines[node + 1].starts_with(&format!("node-{node}  live "))),
        "{lines:?}"
    );
    Told::did(&cluster, "layout", "node-3");
    Told::did(&cluster, "where k", "node-3");
    assert_eq!(
        Told::json(&cluster, "where k")["nodes"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    Told::did(&cluster, "sync", "pairs");
    Told::did(&cluster, "sync now", "32");
    Told::did(&cluster, "transfers", IN_FORCE);

    let first = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
    let words = [
        "--partitions",
        "16",
        "--join-staged",
        "yes",
        "--join",
        &first,
    ];
    let mut fourth = Node::new(cluster.nodes[0].dir.parent().unwrap(), "node-4", &words);
    fourth.serve();
    let began = Instant::now();
    while staged(&mut cluster.nodes[0].wire()).is_empty() {
        assert!(began.elapsed() < TIMEOUT, "node-4 does not want to join");
        sleep(LOOK);
    }
    Told::refused(
        &cluster,
        "join node-4",
        "cannot ask for confirmation without a terminal: pass --yes",
    );
    assert_eq!(owned(&cluster, "node-4"), 0);
    Told::did(&cluster, "join node-4 --yes", IN_FORCE);
    assert!(owned(&cluster, "node-4") > 0);

    Told::did(&cluster, "layout stage drain node-4", "OK");
    assert_eq!(
        Told::json(&cluster, "layout plan")["changes"][0],
        "JOIN node-4 WEIGHT 0 ZONE default"
    );
    Told::did(&cluster, "layout revert", "OK");
    Told::refused(&cluster, "layout commit --yes", "nothing is staged");
    let moved = Told::json(&cluster, "drain node-4 --yes")["partitions-moved"]
        .as_i64()
        .unwrap();
    assert!(moved > 0 && owned(&cluster, "node-4") == 0, "{moved}");

    Told::refused(&cluster, "remove node-3 --yes", "is live");
    Told::refused(&cluster, "leave nobody --yes", "there is no node nobody");
    cluster.nodes[2].kill();
    assert!(
        status(&cluster)
            .iter()
            .any(|line| line.starts_with("BAD   node-3 does not answer"))
    );
    let plan = Told::did_when_dead(&cluster, "replace node-3 node-4 --yes", IN_FORCE).said;
    assert!(
        plan.contains("REMOVE node-3") && plan.contains("JOIN node-4 "),
        "{plan}"
    );
    assert!(
        !plan.contains("JOIN node-3"),
        "who is dead does not join: {plan}"
    );
    assert_eq!(
        (owned(&cluster, "node-3"), owned(&cluster, "node-4")),
        (-1, 16)
    );
    Told::did(&cluster, "leave node-4 --yes", IN_FORCE);
    assert!(fourth.wait_for_the_end().success());
    cluster.nodes[1].kill();
    Told::did_when_dead(&cluster, "remove node-2 --yes", IN_FORCE);
    Told::did(&cluster, "status", "1 of 1 nodes answer");
    assert_eq!(cluster.nodes[0].wire().say("GET k"), Value::from("v"));
    cluster.nodes[0].kill();
    Told::refused(&cluster, "status", "does not answer");
}

#[test]
fn a_layout_change_requested_during_another_runs_afterwards() {
    let cluster = Cluster::of(3, &[]);
    let first = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
    for round in 1.. {
        let parent = tempfile::tempdir().unwrap();
        let mut fourth = Node::new(parent.path(), "node-4", &["--join", &first]);
        fourth.serve();
        if round == 1 {
            // `transfers` must wait for the join even if the other nodes do not know the new node yet.
            Told::did(&cluster, "transfers", IN_FORCE);
            assert!(owned(&cluster, "node-4") > 0);
        }
        let began = Instant::now();
        let mut wire = cluster.nodes[0].wire();
        while *wire.say("DYNAMO.LAYOUT").field("change") == Value::Nil
            && owned(&cluster, "node-4") <= 0
        {
            assert!(began.elapsed() < TIMEOUT, "node-4 does not join");
        }
        let told = Told::did(&cluster, "leave node-4 --yes", IN_FORCE);
        assert!(fourth.wait_for_the_end().success());
        if told.complained.contains("this change will follow it") {
            break;
        }
        assert!(round < 20, "it always came too late: {}", told.complained);
    }
}

#[test]
fn subcommands_explain_how_to_supply_a_required_password() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "locked", &["--requirepass", "secret"]);
    node.serve();
    let none = "the node requires a password: pass --requirepass PASSWORD, or set REDISCLI_AUTH";
    let wrong =
        "authentication failed: check --user and the password in --requirepass or REDISCLI_AUTH";
    for subcommand in ["status", "layout"] {
        let ask = |words: &[&str], variable: Option<&str>| {
            let mut command = redynamo(node.port, &[&[subcommand], words].concat());
            command
                .env_remove("REDISCLI_AUTH")
                .envs(variable.map(|password| ("REDISCLI_AUTH", password)));
            let output = command.output().unwrap();
            (
                output.status.code(),
                text(&output.stdout),
                text(&output.stderr),
            )
        };
        for (variable, why) in [(None, none), (Some("guess"), wrong)] {
            let (code, said, complained) = ask(&[], variable);
            assert!(
                code == Some(1) && complained.contains(why),
                "{subcommand}: {code:?}\n{said}{complained}"
            );
        }
        // Both fixes that the error message suggests must work.
        for (words, variable) in [
            (&["--requirepass", "secret"][..], None),
            (&[], Some("secret")),
        ] {
            let (code, said, complained) = ask(words, variable);
            assert!(
                code == Some(0) && said.contains("locked"),
                "{subcommand}: {code:?}\n{said}{complained}"
            );
        }
    }
}

#[test]
fn top_without_a_terminal_fails_and_suggests_the_status_subcommand() {
    let cluster = Cluster::of(1, &[]);
    let mut top = redynamo(cluster.nodes[0].port, &["top"]).spawn().unwrap();
    let began = Instant::now();
    while top.try_wait().unwrap().is_none() && began.elapsed() < TIMEOUT {
        sleep(LOOK);
    }
    // If `top` is still running, killing it fails the exit code check below.
    let _ = top.kill();
    let output = top.wait_with_output().unwrap();
    assert_eq!(
        (output.status.code(), text(&output.stdout)),
        (Some(1), String::new())
    );
    assert_eq!(
        text(&output.stderr),
        "'redynamo top' requires a terminal; use 'redynamo status' for plain output\n"
    );
}

//! Observability: command traces, terminal output, metrics, and the absence of user data in logs.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::{ChildStdin, Command, Output};
use std::sync::mpsc::{Receiver, channel};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tempfile::NamedTempFile;

use super::process::{Cluster, TIMEOUT, eventually, program, signal};
use super::wire::{Value, Wire};
use support::launch::Process;

/// Commands that the log test skips: they block, close the connection, stop the node, or log a backup name.
const LEFT_OUT: [&str; 14] = [
    "shutdown",
    "debug",
    "quit",
    "reset",
    "monitor",
    "subscribe",
    "psubscribe",
    "ssubscribe",
    "wait",
    "waitaof",
    "dynamo|backup",
    "dynamo|restore",
    "dynamo.backup",
    "dynamo.restore",
];

/// Returns the lines of a trace, and asserts that they are in time order.
fn said(steps: &Value) -> Vec<String> {
    let steps: Vec<&[Value]> = steps.items().iter().map(Value::items).collect();
    assert!(steps.is_sorted_by_key(|step| step[0].int()), "{steps:?}");
    steps
        .iter()
        .map(|step| format!("{}: {}", step[1].text(), step[2].text()))
        .collect()
}

fn position(steps: &[String], what: &str) -> usize {
    steps
        .iter()
        .position(|step| step.contains(what))
        .unwrap_or_else(|| panic!("'{what}' in {steps:#?}"))
}

#[test]
fn dynamo_trace_shows_the_stages_of_a_command_sent_to_any_node() {
    let cluster = Cluster::of(
        3,
        &[
            "--replicas",
            "3",
            "--read-quorum",
            "2",
            "--write-quorum",
            "2",
        ],
    );
    let coordinator =
        super::place::coordinator(&cluster.nodes[0].wire().say("DYNAMO.WHERE k")).unwrap();
    for node in &cluster.nodes {
        let mut wire = node.wire();
        let set = wire.say("DYNAMO.TRACE SET k v");
        let steps = said(set.field("steps"));
        assert_eq!(set.field("reply"), &Value::from("OK"));
        let last_at = set.field("steps").items().last().unwrap().items()[0].int();
        assert!(last_at <= set.field("took-us").int(), "{set:?}");
        let order = [
            "waited in the queue",
            "coordinates partition",
            "holds the lock",
            "has evaluated the command",
            "and 2 other replicas",
            "has the change",
            "reached the quorum: 2 replicas",
        ];
        let places = order.map(|what| position(&steps, what));
        assert!(places.is_sorted(), "{steps:#?}");
        assert_eq!(
            steps
                .iter()
                .any(|step| step.contains("forwards the command to")),
            node.name != coordinator,
            "{steps:#?}"
        );
        assert!(
            steps[places[1]].starts_with(&format!("{coordinator}: ")),
            "{steps:#?}"
        );

        let get = wire.say("DYNAMO.TRACE R 3 GET k");
        let steps = said(get.field("steps"));
        assert_eq!(get.field("reply"), &Value::from("v"));
        assert!(
            position(&steps, "has answered") < position(&steps, "reached the quorum: 3 replicas")
        );
        assert!(wire.say("DYNAMO.TRACE DYNAMO.TRACE GET k").is_error());
        assert!(wire.say("DYNAMO.TRACE GET").is_error());
    }
}

#[test]
fn slow_log_entries_include_the_trace_from_the_coordinator() {
    let cluster = Cluster::of(
        3,
        &["--slowlog-log-slower-than", "0", "--slowlog-trace", "yes"],
    );
    for node in &cluster.nodes {
        let mut wire = node.wire();
        wire.say("SET k v");
        let slow = wire.say("DYNAMO.SLOW 1");
        let entry = &slow.items()[0];
        let steps = said(entry.items().last().unwrap());
        position(&steps, "coordinates partition");
        position(&steps, "has evaluated the command");
    }
}

/// Starts a mock trace collector. Returns its address and a channel with the spans of each request.
fn collector() -> (String, Receiver<Vec<serde_json::Value>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (tell, told) = channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let mut lines = BufReader::new(stream.try_clone().unwrap());
            let mut length = 0;
            let mut line = String::new();
            while lines.read_line(&mut line).unwrap() > 2 {
                length = line
                    .strip_prefix("Content-Length: ")
                    .map_or(length, |text| text.trim().parse().unwrap());
                line.clear();
            }
            let mut letter = vec![0; length];
            lines.read_exact(&mut letter).unwrap();
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                .unwrap();
            let letter: serde_json::Value = serde_json::from_slice(&letter).unwrap();
            let nodes = letter["resourceSpans"].as_array().unwrap().iter();
            let spans =
                nodes.flat_map(|node| node["scopeSpans"][0]["spans"].as_array().unwrap().clone());
            if tell.send(spans.collect()).is_err() {
                return;
            }
        }
    });
    (address, told)
}

fn now_ns() -> u128 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_nanos()
}

#[test]
fn trace_span_timestamps_fall_between_request_and_reply() {
    let (address, letters) = collector();
    let cluster = Cluster::of(2, &["--trace-collector", &address, "--trace-one-in", "1"]);
    let began = now_ns();
    for node in &cluster.nodes {
        assert_eq!(node.wire().say("SET k v"), "OK".into());
    }
    let ended = now_ns();
    let mut spans = Vec::new();
    // The direct `SET` produces one span, and the forwarded `SET` two.
    while spans.len() < 3 {
        let letter = letters.recv_timeout(TIMEOUT).unwrap();
        spans.extend(letter.into_iter().filter(|span| span["name"] == "set"));
    }
    let at = |span: &serde_json::Value, name: &str| {
        span[name].as_str().unwrap().parse::<u128>().unwrap()
    };
    for span in &spans {
        let (first, last) = (at(span, "startTimeUnixNano"), at(span, "endTimeUnixNano"));
        assert!(
            began <= first && first <= last && last <= ended,
            "{began} to {ended}: {span:#}"
        );
    }
    assert_eq!(
        spans
            .iter()
            .filter(|span| span["parentSpanId"] == "")
            .count(),
        2,
        "{spans:#?}"
    );
}

#[test]
fn keys_and_values_are_not_logged_at_the_default_log_level() {
    const SECRET: &str = "tell-nobody";
    let mut cluster = Cluster::of(3, &[]);
    let listed = cluster.nodes[0].wire().say("COMMAND LIST");
    let names: Vec<String> = listed
        .items()
        .iter()
        .map(Value::text)
        .filter(|name| !LEFT_OUT.contains(&name.as_str()))
        .collect();
    assert!(names.len() > 150, "{names:?}");
    for (at, name) in names.iter().enumerate() {
        for count in 0..4 {
            let mut call: Vec<String> = name.split('|').map(str::to_owned).collect();
            call.extend((0..count).map(|n| format!("{SECRET}-{n}")));
            let mut wire = Wire::dial(
                ([127, 0, 0, 1], cluster.nodes[at % 3].port).into(),
                Duration::from_millis(300),
            )
            .unwrap();
            // A blocking command gets no answer. Only what is logged about it matters here.
            let _ = wire.try_call(&call);
        }
    }
    let mut wire = cluster.nodes[0].wire();
    wire.say(&format!("SET {SECRET} {SECRET}"));
    cluster.nodes[2].kill();
    (0..50).for_each(|n| drop(wire.say(&format!("SET {SECRET}:{n} {SECRET}"))));
    cluster.nodes[2].serve();
    cluster.wait_until_whole();
    for node in &cluster.nodes {
        let log = node.log();
        assert!(log.contains("Ready to accept connections"), "{log}");
        // The history names the users that were changed, but not their rules.
        let log = log.replace(&format!("ACL SETUSER {SECRET}-0"), "");
        let mut lines = log.lines().filter(|it| !it.contains("* ACL DELUSER "));
        assert!(!lines.any(|it| it.contains(SECRET)), "{log}");
    }
}

#[test]
fn a_normal_start_join_and_shutdown_log_no_unexpected_warnings() {
    let mut cluster = Cluster::of(
        3,
        &[
            "--save",
            "",
            "--pidfile",
            "/nowhere/redynamo.pid",
            "--replicas",
            "2",
        ],
    );
    cluster.nodes[0].wire().say("MSET a 1 b 2 c 3");
    while let Some(mut node) = cluster.nodes.pop() {
        assert!(node.terminate().success());
        let log = node.log();
        assert!(
            log.contains("Ready to accept connections") && log.contains("bye bye"),
            "{log}"
        );
        // The remaining nodes cannot distinguish a peer's shutdown from a failure, so these warnings are expected.
        let of_others =
            |line: &&str| line.contains("is down") || line.contains("This node is alone");
        let warnings: Vec<&str> = log
            .lines()
            .filter(|line| line.contains(" # "))
            .filter(|line| !of_others(line))
            .collect();
        assert!(warnings.is_empty(), "{warnings:#?}");
    }
}

fn shown(words: &[&str], port: u16) -> (Output, String) {
    let output = program()
        .args(words)
        .args(["--port", &port.to_string()])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    (output, text)
}

#[test]
fn status_and_doctor_report_a_healthy_cluster_and_a_dead_node() {
    let mut cluster = Cluster::of(3, &[]);
    let port = cluster.nodes[0].port;
    let (output, text) = shown(&["status"], port);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("3 of 3 nodes answer"), "{text}");
    let (_, text) = shown(&["doctor"], port);
    for line in [
        "ok    all nodes answer",
        "ok    all nodes reach each other",
        "ok    the clocks agree",
    ] {
        assert!(text.contains(line), "{line} in\n{text}");
    }
    cluster.nodes[2].kill();
    let began = Instant::now();
    loop {
        let (output, text) = shown(&["status"], port);
        if text.contains("\nnode-3  dead") && text.contains("BAD   node-3 does not answer") {
            assert!(!output.status.success());
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "{text}");
    }
    let (_, json) = shown(&["status", "--json"], port);
    let json: serde_json::Value = json.parse().unwrap();
    assert_eq!(json["nodes"][2]["answers"], false);
    cluster
        .nodes
        .iter_mut()
        .for_each(super::process::Node::kill);
    let (output, _) = shown(&["status"], port);
    assert!(!output.status.success() && !output.stderr.is_empty());
}

/// A subcommand running in a pseudo-terminal, with its captured output.
struct Screen {
    process: Process,
    keys: ChildStdin,
    _drawn: NamedTempFile,
}

impl Screen {
    fn of(words: &str) -> Screen {
        let line = format!(
            "stty rows 40 cols 140; exec {} {words}",
            program().get_program().display()
        );
        let mut script = Command::new("script");
        script
            .args([
                "--quiet",
                "--return",
                "--flush",
                "--command",
                &line,
                "/dev/null",
            ])
            .env("TERM", "xterm");
        let drawn = NamedTempFile::new().unwrap();
        let mut process = Process::logging_to(drawn.path().to_owned());
        let keys = process.start_with_input(&mut script);
        Screen {
            process,
            keys,
            _drawn: drawn,
        }
    }

    fn wait_for(&self, wanted: &str) {
        self.process.wait_until_it_says(TIMEOUT, wanted);
    }

    fn press_q(mut self) {
        self.keys.write_all(b"q").unwrap();
        assert!(self.process.wait_for_the_end(TIMEOUT).success());
    }
}

#[test]
fn top_lists_the_nodes_and_can_be_quit_while_its_node_hangs() {
    let cluster = Cluster::of(2, &["--replicas", "2"]);
    let words = format!("top --port {}", cluster.nodes[0].port);
    let screen = Screen::of(&words);
    screen.wait_for("node-2");
    signal(cluster.nodes[0].pid(), "STOP");
    screen.wait_for("silent");
    screen.press_q();
    let (output, said) = shown(&["doctor"], cluster.nodes[1].port);
    assert!(!output.status.success());
    assert!(
        said.contains("node-1 does not answer: connected, but the server is silent for 2 s"),
        "{said}"
    );
    let screen = Screen::of(&words);
    screen.wait_for("asking");
    screen.press_q();
    signal(cluster.nodes[0].pid(), "CONT");
}

/// Each key has three replicas, but the sum of the nodes' metrics must count it once.
#[test]
fn the_key_count_metrics_of_all_nodes_sum_to_dbsize() {
    let cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    (0..300).for_each(|key| assert_eq!(wire.say(&format!("SET key:{key} x")), "OK".into()));
    (0..20).for_each(|key| assert_eq!(wire.say(&format!("DEL key:{key}")), Value::Int(1)));
    // Nodes exchange key counts about once a second, and must not add them to their own metric.
    for node in &cluster.nodes {
        let mut wire = node.wire();
        eventually("the node knows of all keys", || {
            wire.say("INFO keyspace").text().contains("db0:keys=280,")
        });
    }
    let counted: Vec<u64> = cluster
        .nodes
        .iter()
        .map(|node| node.figure("redis_db_keys{db=\"db0\"}"))
        .collect();
    assert_eq!(wire.say("DBSIZE"), Value::Int(280));
    assert_eq!(counted.iter().sum::<u64>(), 280, "{counted:?}");
}

#[test]
fn an_empty_node_reports_no_compactions() {
    let cluster = Cluster::of(1, &[]);
    // The node checks for compaction work about once a second.
    sleep(Duration::from_secs(3));
    let figure = |name: &str| cluster.nodes[0].figure(name);
    assert_eq!(figure("redynamo_storage_tables"), 0);
    assert_eq!(figure("redynamo_storage_compactions_total"), 0);
}

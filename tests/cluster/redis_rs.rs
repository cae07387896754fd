//! Tests redis-rs against a single node, and against three nodes in standalone and cluster mode.

use std::collections::{BTreeMap, HashMap};
use std::process::{ChildStdin, Command};
use std::time::{Duration, Instant};

use redis::{
    AsyncCommands, Client, Commands, Connection, ErrorKind, ProtocolVersion, RedisResult,
    ServerErrorKind,
};
use tempfile::TempDir;

use super::ports::free_base;
use super::process::{TIMEOUT, eventually, program, signal};
use support::launch::{Process, holds_within, send_signal};

/// The name of the node that joins during a test.
const JOINED: &str = "joined";

/// A `CLUSTER SLOTS` entry: first slot, last slot, and the node's host, port, id and metadata.
type Run = (u16, u16, (String, u16, String, redis::Value));

/// Nodes that end with the test: they stop when their standard input closes.
struct Nodes {
    process: Process,
    /// The nodes exit when this pipe closes.
    _lifeline: ChildStdin,
    ports: Vec<u16>,
    /// The cluster-mode ports. Empty for a single node.
    modes: Vec<u16>,
    _dir: TempDir,
}

impl Nodes {
    fn one(words: &[&str]) -> Nodes {
        Nodes::start(1, |command| {
            command.args(["--exit-with-stdin", "yes"]).args(words)
        })
    }

    fn three() -> Nodes {
        Nodes::start(3, |command| command)
    }

    /// Returns the seed URLs for a cluster client.
    fn cluster(&self) -> Vec<String> {
        self.modes
            .iter()
            .map(|port| format!("redis://127.0.0.1:{port}/"))
            .collect()
    }

    /// Kills a node with SIGKILL.
    fn kill(&self, node: usize) {
        let mut connection = connect(self.ports[node], ProtocolVersion::RESP2);
        let info: redis::InfoDict = redis::cmd("INFO")
            .arg("server")
            .query(&mut connection)
            .unwrap();
        signal(info.get("process_id").unwrap(), "KILL");
    }

    /// Adds a node, and waits until it owns its partitions.
    fn join(&self) -> Nodes {
        let peer = format!("127.0.0.1:{}", self.ports[0] + 10_000);
        let mode = free_base(1).to_string();
        let words = [
            "--join",
            &peer,
            "--cluster-port",
            &mode,
            "--node-name",
            JOINED,
        ];
        let mut joined = None;
        self.change_layout(|| joined = Some(Nodes::one(&words)));
        joined.unwrap()
    }

    /// Runs a membership command, such as `DYNAMO.LEAVE`, for the added node, and waits for the new layout.
    fn tell(&self, order: &str) {
        let mut connection = connect(self.ports[0], ProtocolVersion::RESP2);
        self.change_layout(|| redis::cmd(order).arg(JOINED).exec(&mut connection).unwrap());
    }

    /// Runs `change`, and waits until the new layout is in force.
    fn change_layout(&self, change: impl FnOnce()) {
        let before = self.layout().0;
        change();
        let deadline = Instant::now() + TIMEOUT;
        while !matches!(self.layout(), (version, true) if version > before) {
            assert!(Instant::now() < deadline, "the layout does not change");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns the current layout version, and whether no layout change is in progress.
    fn layout(&self) -> (i64, bool) {
        let mut connection = connect(self.ports[0], ProtocolVersion::RESP3);
        let layout: HashMap<String, redis::Value> =
            redis::cmd("DYNAMO.LAYOUT").query(&mut connection).unwrap();
        (
            redis::from_redis_value_ref(&layout["version"]).unwrap(),
            layout["change"] == redis::Value::Nil,
        )
    }

    /// Waits until every node has slots, and returns the slot map.
    fn slots(&self, connection: &mut Connection) -> Vec<Run> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let slots: Vec<Run> = redis::cmd("CLUSTER")
                .arg("SLOTS")
                .query(connection)
                .unwrap();
            if self
                .modes
                .iter()
                .all(|mode| slots.iter().any(|(.., (_, port, ..))| port == mode))
            {
                return slots;
            }
            assert!(Instant::now() < deadline, "a node answers for no slot");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn start(count: u16, words: impl FnOnce(&mut Command) -> &mut Command) -> Nodes {
        let base = free_base(count);
        let modes = free_base(count);
        let dir = tempfile::tempdir().unwrap();
        let mut command = program();
        if count > 1 {
            command.args([
                "local",
                &count.to_string(),
                "--cluster-port",
                &modes.to_string(),
            ]);
        }
        command.args([
            "--port",
            &base.to_string(),
            "--dir",
            dir.path().join("data").to_str().unwrap(),
            "--admin-port",
            "off",
        ]);
        let mut process = Process::logging_to(dir.path().join("log"));
        let lifeline = process.start_with_input(words(&mut command));
        let ready = if count > 1 {
            "nodes are ready"
        } else {
            "Ready to accept connections"
        };
        process.wait_until_it_says(TIMEOUT, ready);
        let modes = if count > 1 {
            (modes..modes + count).collect()
        } else {
            Vec::new()
        };
        let nodes = Nodes {
            process,
            _lifeline: lifeline,
            ports: (base..base + count).collect(),
            modes,
            _dir: dir,
        };
        nodes.await_each_other();
        nodes
    }

    /// Waits until every node can write to all others.
    fn await_each_other(&self) {
        let all = i64::try_from(self.ports.len()).unwrap();
        for port in &self.ports {
            eventually("the nodes find each other", || {
                written_by_all(*port, all).unwrap_or(true)
            });
        }
    }

    fn connections(&self) -> Vec<Connection> {
        let both = |port: &u16| {
            [
                connect(*port, ProtocolVersion::RESP2),
                connect(*port, ProtocolVersion::RESP3),
            ]
        };
        self.ports.iter().flat_map(both).collect()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        // SIGTERM makes `redynamo local` stop its child nodes too. `terminate` could panic while a failed test unwinds.
        if send_signal(self.process.pid(), "TERM") {
            let _ = holds_within(TIMEOUT, 5, || self.process.ended().is_some());
        }
        if std::thread::panicking() {
            eprintln!("--- the nodes said:\n{}", self.process.log());
        }
    }
}

/// Returns whether a write with W = `all` succeeds, or `None` if the node requires a password.
fn written_by_all(port: u16, all: i64) -> Option<bool> {
    let mut connection = connect(port, ProtocolVersion::RESP2);
    let done: RedisResult<()> = redis::cmd("DYNAMO.WITH")
        .arg("W")
        .arg(all)
        .arg("SET")
        .arg(format!("there:{port}"))
        .arg(1)
        .query(&mut connection);
    match done {
        Err(error) if error.code() == Some("NOAUTH") => None,
        done => Some(done.is_ok()),
    }
}

fn connect(port: u16, protocol: ProtocolVersion) -> Connection {
    client(port, protocol, "").get_connection().unwrap()
}

fn client(port: u16, protocol: ProtocolVersion, user: &str) -> Client {
    let version = if protocol == ProtocolVersion::RESP3 {
        "?protocol=resp3"
    } else {
        ""
    };
    Client::open(format!("redis://{user}127.0.0.1:{port}/{version}")).unwrap()
}

/// Flushes the database, then checks a range of common commands.
fn battery(connection: &mut Connection) -> RedisResult<()> {
    let _: () = redis::cmd("FLUSHALL").query(connection)?;
    let _: () = connection.set("key", "value")?;
    assert_eq!(connection.get::<_, String>("key")?, "value");
    assert_eq!(connection.get::<_, Option<String>>("absent")?, None);
    assert!(!connection.set_nx::<_, _, bool>("key", "other")?);
    assert_eq!(connection.incr::<_, _, i64>("n", 41)?, 41);
    assert_eq!(connection.decr::<_, _, i64>("n", 1)?, 40);
    assert_eq!(connection.incr::<_, _, f64>("f", 2.5)?, 2.5);
    let _: () = connection.mset(&[("a", 1), ("b", 2)])?;
    assert_eq!(
        connection.mget::<_, Vec<Option<i64>>>(&["a", "absent", "b"])?,
        [Some(1), None, Some(2)]
    );
    assert!(connection.expire::<_, bool>("a", 100)?);
    assert!((1..=100).contains(&connection.ttl::<_, i64>("a")?));
    let bytes: Vec<u8> = (0..=255).chain(*b"\r\n").collect();
    let _: () = connection.set(&bytes, &bytes)?;
    assert_eq!(connection.get::<_, Vec<u8>>(&bytes)?, bytes);
    let (first, second): (i64, String) = redis::pipe()
        .incr("piped", 1)
        .get("piped")
        .query(connection)?;
    assert_eq!((first, second.as_str()), (1, "1"));
    assert_eq!(
        connection
            .scan_match::<_, String>("[abn]")?
            .filter_map(Result::ok)
            .count(),
        3
    );
    let _: () = connection.set("text", "abc")?;
    let error = connection.incr::<_, _, i64>("text", 1).unwrap_err();
    assert_eq!(
        error.kind(),
        ErrorKind::Server(ServerErrorKind::ResponseError)
    );
    assert!(
        error
            .to_string()
            .contains("value is not an integer or out of range"),
        "{error}"
    );
    let settings: HashMap<String, String> = redis::cmd("CONFIG")
        .arg("GET")
        .arg("maxmemory-policy")
        .query(connection)?;
    assert_eq!(settings["maxmemory-policy"], "noeviction");
    let info: redis::InfoDict = redis::cmd("INFO").query(connection)?;
    assert_eq!(
        info.get::<String>("redis_mode").as_deref(),
        Some("standalone")
    );
    connection
        .del::<_, i64>(&["key", "absent", "text"])
        .map(|deleted| assert_eq!(deleted, 2))
}

#[test]
fn the_redis_rs_client_library_works_with_a_single_node() {
    let nodes = Nodes::one(&[]);
    nodes
        .connections()
        .iter_mut()
        .for_each(|connection| battery(connection).unwrap());
}

#[test]
fn redis_rs_sees_the_same_data_through_each_of_three_nodes() {
    let nodes = Nodes::three();
    let mut connections = nodes.connections();
    connections
        .iter_mut()
        .for_each(|connection| battery(connection).unwrap());
    let count = connections.len();
    for n in 0..120 {
        let _: () = connections[n % count].set(format!("seen:{n}"), n).unwrap();
        let _: i64 = connections[n % count].incr("counted", 1).unwrap();
    }
    for connection in &mut connections {
        assert_eq!(connection.get::<_, i64>("counted").unwrap(), 120);
        let keys: Vec<String> = (0..120).map(|n| format!("seen:{n}")).collect();
        assert_eq!(
            connection.mget::<_, Vec<usize>>(&keys).unwrap(),
            (0..120).collect::<Vec<_>>()
        );
    }
}

#[test]
fn redis_rs_connects_only_with_the_correct_password() {
    let nodes = Nodes::one(&["--requirepass", "correct"]);
    for protocol in [ProtocolVersion::RESP2, ProtocolVersion::RESP3] {
        assert!(
            client(nodes.ports[0], protocol, ":wrong@")
                .get_connection()
                .is_err()
        );
        let mut connection = client(nodes.ports[0], protocol, ":correct@")
            .get_connection()
            .unwrap();
        let _: () = connection.set("k", "v").unwrap();
    }
}

#[tokio::test]
async fn many_tasks_share_one_connection() {
    let nodes = Nodes::one(&[]);
    let connection = client(nodes.ports[0], ProtocolVersion::RESP3, "")
        .get_multiplexed_async_connection()
        .await
        .unwrap();
    let tasks = (0..200).map(|n: i64| {
        let mut connection = connection.clone();
        tokio::spawn(async move {
            let _: () = connection.set(format!("task:{n}"), n).await.unwrap();
            let _: i64 = connection.incr("tasks", 1).await.unwrap();
            connection.get::<_, i64>(format!("task:{n}")).await.unwrap()
        })
    });
    for (n, task) in tasks.collect::<Vec<_>>().into_iter().enumerate() {
        assert_eq!(task.await.unwrap(), i64::try_from(n).unwrap());
    }
    assert_eq!(
        connection.clone().get::<_, i64>("tasks").await.unwrap(),
        200
    );
}

/// The results and latencies of a client's writes.
#[derive(Debug, Default)]
struct Seen {
    keys: Vec<String>,
    writes: usize,
    errors: Vec<String>,
    longest: Duration,
    /// The last value of each key that was acknowledged.
    written: BTreeMap<String, usize>,
}

impl Seen {
    /// Creates an empty record whose keys alternate between the three nodes.
    fn nothing(nodes: &Nodes) -> Seen {
        let mut connection = connect(nodes.modes[0], ProtocolVersion::RESP2);
        let slots = nodes.slots(&mut connection);
        let mut mode_of = |key: &String| {
            let slot: u16 = redis::cmd("CLUSTER")
                .arg("KEYSLOT")
                .arg(key)
                .query(&mut connection)
                .unwrap();
            slots
                .iter()
                .find(|(first, last, _)| (*first..=*last).contains(&slot))
                .unwrap()
                .2
                .1
        };
        let mut keys: Vec<Vec<String>> = vec![Vec::new(); nodes.modes.len()];
        for key in (0..1_000).map(|n| format!("cluster:{n}")) {
            let mode = mode_of(&key);
            keys[nodes.modes.iter().position(|known| *known == mode).unwrap()].push(key);
        }
        Seen {
            keys: (0..KEYS).map(|n| keys[n % 3][n / 3].clone()).collect(),
            ..Seen::default()
        }
    }

    fn key(&self, n: usize) -> String {
        self.keys[n % KEYS].clone()
    }

    fn note(&mut self, n: usize, began: Instant, result: RedisResult<()>) {
        self.writes += 1;
        self.longest = self.longest.max(began.elapsed());
        match result {
            Ok(()) => drop(self.written.insert(self.key(n), n)),
            Err(error) => {
                // The write may have been applied, so stop checking this key.
                self.written.remove(&self.key(n));
                self.errors.push(error.to_string());
            }
        }
    }

    fn is_harmless(&self, most_errors: usize) {
        let Seen {
            errors, longest, ..
        } = self;
        eprintln!(
            "{} writes, {} errors, the longest took {longest:?}",
            self.writes,
            errors.len()
        );
        assert!(
            errors.len() <= most_errors,
            "{} errors: {errors:?}",
            errors.len()
        );
        assert!(
            *longest < Duration::from_secs(4),
            "a write took {longest:?}"
        );
        assert!(self.written.len() >= 90, "{}", self.written.len());
    }
}

/// The number of keys that a client writes round-robin.
const KEYS: usize = 99;

/// How long clients write before and after a node is killed.
const BEFORE: Duration = Duration::from_millis(700);
const AFTER: Duration = Duration::from_secs(4);
/// The pause between writes. Without it, a client would hit the dead node many times before it is redirected.
const PACE: Duration = Duration::from_millis(25);
/// The number of errors allowed after a kill. The synchronous redis-rs client refreshes its slot map only on a redirect, so
/// writes to the dead node fail until then.
const UNTOLD: usize = 6;

/// A node that missed the first layout would briefly own nothing, so clients would notice another node's failure.
#[test]
fn nodes_that_start_together_own_partitions_immediately() {
    let nodes = Nodes::three();
    let mut connection = connect(nodes.ports[0], ProtocolVersion::RESP3);
    for key in (0..30).map(|n| format!("key:{n}")) {
        let place: HashMap<String, redis::Value> = redis::cmd("DYNAMO.WHERE")
            .arg(&key)
            .query(&mut connection)
            .unwrap();
        let nodes: Vec<HashMap<String, redis::Value>> =
            redis::from_redis_value_ref(&place["nodes"]).unwrap();
        let role = |node: &HashMap<String, redis::Value>| {
            redis::from_redis_value_ref::<String>(&node["role"]).unwrap()
        };
        assert_eq!(
            nodes.iter().map(role).collect::<Vec<_>>(),
            ["owner"; 3],
            "{key}"
        );
    }
}

#[test]
fn a_cluster_client_recovers_when_a_node_dies() {
    let nodes = Nodes::three();
    let mut connection = redis::cluster::ClusterClient::new(nodes.cluster())
        .unwrap()
        .get_connection()
        .unwrap();
    let mut seen = Seen::nothing(&nodes);
    let began = Instant::now();
    let mut killed = false;
    for n in 0.. {
        if !killed && began.elapsed() > BEFORE {
            nodes.kill(2);
            killed = true;
        }
        if began.elapsed() > BEFORE + AFTER && n >= 120 {
            break;
        }
        let one = Instant::now();
        seen.note(n, one, connection.set(seen.key(n), n));
        std::thread::sleep(PACE);
    }
    seen.is_harmless(UNTOLD);
    for (key, n) in &seen.written {
        assert_eq!(connection.get::<_, usize>(key).unwrap(), *n, "{key}");
    }
}

#[test]
fn a_cluster_client_sees_no_errors_while_a_node_joins_drains_and_leaves() {
    let nodes = Nodes::three();
    let mut connection = redis::cluster::ClusterClient::new(nodes.cluster())
        .unwrap()
        .get_connection()
        .unwrap();
    let mut seen = Seen::nothing(&nodes);
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| {
            let _joined = nodes.join();
            nodes.tell("DYNAMO.DRAIN");
            nodes.tell("DYNAMO.LEAVE");
        });
        for n in 0.. {
            if changes.is_finished() && n >= 120 {
                break;
            }
            let one = Instant::now();
            seen.note(n, one, connection.set(seen.key(n), n));
            std::thread::sleep(PACE);
        }
    });
    seen.is_harmless(0);
    for (key, n) in &seen.written {
        assert_eq!(connection.get::<_, usize>(key).unwrap(), *n, "{key}");
    }
}

#[tokio::test]
async fn an_async_cluster_client_sees_no_errors_when_a_node_dies() {
    let nodes = Nodes::three();
    let client = redis::cluster::ClusterClient::new(nodes.cluster()).unwrap();
    let mut connection = client.get_async_connection().await.unwrap();
    let mut seen = Seen::nothing(&nodes);
    let began = Instant::now();
    let mut killed = false;
    for n in 0.. {
        if !killed && began.elapsed() > BEFORE {
            nodes.kill(2);
            killed = true;
        }
        if began.elapsed() > BEFORE + AFTER && n >= 120 {
            break;
        }
        let one = Instant::now();
        seen.note(n, one, connection.set(seen.key(n), n).await);
        tokio::time::sleep(PACE).await;
    }
    seen.is_harmless(0);
    for (key, n) in &seen.written {
        assert_eq!(connection.get::<_, usize>(key).await.unwrap(), *n, "{key}");
    }
}

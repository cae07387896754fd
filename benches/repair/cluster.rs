//! Starts three node processes on loopback, connects to them and loads data.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use support::launch::{Process, send_signal};
use support::ports::free_ports;
use support::program::{binary, locate};
use support::wire::{Value, Wire, page, request};

/// Writes in flight on each of the connections that load the rows.
const PIPELINE: usize = 200;
/// Connections to each node that load the rows.
const LOADERS: usize = 4;
/// The polling interval while waiting for a condition.
const LOOK: Duration = Duration::from_millis(500);
/// The time limit for a node to start, join and catch up.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Three nodes that each own every partition. They are stopped on drop.
pub struct Cluster {
    nodes: [Process; 3],
    home: tempfile::TempDir,
    /// The client, peer and admin port of each node.
    pub ports: Vec<[u16; 3]>,
    settings: Vec<String>,
}

impl Cluster {
    /// Starts three nodes with these settings, and waits until they are one cluster.
    pub async fn start(settings: &[&str]) -> Cluster {
        let settings = settings.iter().map(|word| (*word).to_owned()).collect();
        let ports = (0..3).map(|_| free_ports()).collect();
        let mut cluster = Cluster {
            home: tempfile::tempdir().unwrap(),
            ports,
            nodes: Default::default(),
            settings,
        };
        for at in 0..3 {
            cluster.start_node(at).await;
        }
        cluster.until_ready().await;
        cluster
    }

    /// Starts a node, keeping any data in its directory.
    pub async fn start_node(&mut self, at: usize) {
        let mut command = Command::new(binary());
        locate(&mut command, self.ports[at], &self.dir(at));
        command.args(["--loglevel", "warning"]).args(&self.settings);
        if at > 0 {
            command.args(["--join", &format!("127.0.0.1:{}", self.ports[0][1])]);
        }
        self.nodes[at].start(&mut command);
        until(async || ask(self.ports[at][0], &["PING"]).await == "PONG").await;
    }

    /// Kills a node, and deletes its data directory if `wipe` is set.
    pub fn kill(&mut self, at: usize, wipe: bool) {
        self.nodes[at].kill();
        if wipe {
            std::fs::remove_dir_all(self.dir(at)).unwrap();
        }
    }

    /// Suspends a node with SIGSTOP, or resumes it with SIGCONT.
    pub fn pause(&self, at: usize, yes: bool) {
        let name = if yes { "STOP" } else { "CONT" };
        assert!(send_signal(self.nodes[at].pid(), name));
    }

    /// Waits until all three are ready and see each other.
    pub async fn until_ready(&self) {
        for [port, ..] in &self.ports {
            until(async || {
                let info = info(*port).await;
                says(&info, "ready", "1") && says(&info, "nodes_live", "3")
            })
            .await;
        }
    }

    /// Waits until node `at` reports `live` live nodes, including itself.
    pub async fn until_it_sees(&self, at: usize, live: usize) {
        until(async || {
            says(
                &info(self.ports[at][0]).await,
                "nodes_live",
                &live.to_string(),
            )
        })
        .await;
    }

    /// Returns a node's metric, summed over all labels.
    pub fn metric(&self, at: usize, name: &str) -> f64 {
        let admin = (Ipv4Addr::LOCALHOST, self.ports[at][2]);
        page(admin, "/metrics", TIMEOUT)
            .unwrap()
            .lines()
            .filter_map(|line| value_of(line, name))
            .sum()
    }

    fn dir(&self, at: usize) -> std::path::PathBuf {
        Path::new(self.home.path()).join(at.to_string())
    }
}

fn value_of(line: &str, name: &str) -> Option<f64> {
    let rest = line.strip_prefix(name)?;
    let value = if rest.starts_with('{') {
        rest.split_once('}')?.1
    } else {
        rest
    };
    value.strip_prefix(' ')?.trim().parse().ok()
}

fn connect(port: u16) -> std::io::Result<Wire> {
    Wire::dial((Ipv4Addr::LOCALHOST, port).into(), TIMEOUT)
}

/// Returns the text of a reply, which is empty if the node does not answer. It does not block the threads that run the load.
async fn ask(port: u16, words: &'static [&str]) -> String {
    let reply = tokio::task::spawn_blocking(move || connect(port)?.try_call(words));
    reply.await.unwrap().map(|it| it.text()).unwrap_or_default()
}

/// Returns the fields of `INFO redynamo`. Other sections would query peers; that, or frequent calls, would slow the measured
/// clients.
pub async fn info(port: u16) -> BTreeMap<String, String> {
    let text = ask(port, &["INFO", "redynamo"]).await;
    let pairs = text.lines().filter_map(|line| line.split_once(':'));
    pairs
        .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
        .collect()
}

pub fn says(info: &BTreeMap<String, String>, name: &str, value: &str) -> bool {
    info.get(name).is_some_and(|said| said == value)
}

pub async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "it took too long");
        sleep(LOOK).await;
    }
}

pub fn key_of(at: u64) -> Vec<u8> {
    format!("key:{at:012}").into_bytes()
}

/// Writes a value under every one of these keys, at the nodes with these ports.
pub fn fill(keys: impl Iterator<Item = u64>, value: &[u8], ports: &[u16]) {
    let keys = keys.collect::<Vec<u64>>();
    let workers = LOADERS * ports.len();
    let set = |at: &u64| request(&[b"SET", &key_of(*at)[..], value]);
    let load = |worker: usize| {
        let mut wire = connect(ports[worker % ports.len()]).unwrap();
        let mine: Vec<u64> = keys.iter().copied().skip(worker).step_by(workers).collect();
        for chunk in mine.chunks(PIPELINE) {
            for reply in wire.pipeline(&chunk.iter().map(set).collect::<Vec<_>>()) {
                assert_eq!(reply, Value::from("OK"));
            }
        }
        mine.len()
    };
    let written: usize = std::thread::scope(|scope| {
        let start = |worker| scope.spawn(move || load(worker));
        let loaders: Vec<_> = (0..workers).map(start).collect();
        loaders.into_iter().map(|it| it.join().unwrap()).sum()
    });
    assert_eq!(written, keys.len());
}

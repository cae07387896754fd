//! Nodes and clusters on loopback.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Mutex;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::launch::{Process, holds_within, send_signal, threads_are};
pub use super::place::holdings;
use super::place::{check_ready, coordinator, owners};
pub use super::ports::{free_base, free_ports};
pub use super::program::program;
use super::program::{binary, locate, with_test_settings, without_settings};
use super::wire::{Value, Wire, page};

/// Long enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The flags with which every node of a small cluster coordinates some keys.
pub const SPREAD: [&str; 2] = ["--spread-coordinators", "yes"];

/// Serializes CPU-heavy tests, so that they do not distort each other's measurements.
pub static ALONE: Mutex<()> = Mutex::new(());

/// A node's directory, ports and arguments, and its process while it runs.
pub struct Node {
    pub name: String,
    pub dir: PathBuf,
    pub port: u16,
    pub peer_port: u16,
    pub admin_port: u16,
    /// A configuration file, which all other settings here override.
    pub config_file: Option<PathBuf>,
    /// Extra command-line arguments.
    pub words: Vec<String>,
    /// Extra environment variables.
    pub variables: Vec<(String, String)>,
    /// The file descriptor limit, or `None` to inherit it.
    pub most_files: Option<u32>,
    /// A binary to run instead of the one under test.
    pub build: Option<PathBuf>,
    /// The startup timeout.
    pub starts_within: Duration,
    process: Process,
}

impl Node {
    /// Configures a node with a data directory under `parent`, without starting it.
    pub fn new(parent: &Path, name: &str, words: &[&str]) -> Node {
        let [port, peer_port, admin_port] = free_ports();
        Node {
            name: name.to_owned(),
            dir: parent.join(name),
            port,
            peer_port,
            admin_port,
            config_file: None,
            words: words.iter().map(|word| (*word).to_owned()).collect(),
            variables: Vec::new(),
            most_files: None,
            build: None,
            starts_within: TIMEOUT,
            process: Process::logging_to(parent.join(format!("{name}.log"))),
        }
    }

    /// Starts the process without waiting for it to serve clients.
    pub fn start(&mut self) -> &mut Node {
        let mut command = match &self.build {
            Some(build) => {
                // An earlier release does not know all settings of the tests.
                let mut command = without_settings(Command::new(build));
                command.env("REDYNAMO_IO_THREADS", "3");
                command
            }
            None => self.most_files.map_or_else(program, program_with_files),
        };
        command.args(&self.config_file);
        command.args(["--bind", "127.0.0.1", "--node-name", &self.name]);
        let ports = [self.port, self.peer_port, self.admin_port];
        locate(&mut command, ports, &self.dir);
        command.envs(self.variables.iter().cloned());
        self.process.start(command.args(&self.words));
        self
    }

    /// Starts the node and waits until it replies to `PING`.
    pub fn serve(&mut self) -> &mut Node {
        self.start().wait_until_it_answers();
        self
    }

    pub fn wait_until_it_answers(&mut self) {
        self.process
            .wait_until_ready(self.starts_within, || answers(self.port));
    }

    /// Assigns new ports to a stopped node.
    pub fn move_elsewhere(&mut self) {
        assert!(!self.process.runs(), "{} runs", self.name);
        [self.port, self.peer_port, self.admin_port] = free_ports();
    }

    /// Returns the exit status if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.process.ended()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> ExitStatus {
        self.process.terminate(TIMEOUT)
    }

    /// Waits until the process ends by itself.
    pub fn wait_for_the_end(&mut self) -> ExitStatus {
        self.process.wait_for_the_end(TIMEOUT)
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The node's log, across all restarts.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Waits until the log contains `wanted`.
    pub fn wait_until_it_says(&self, wanted: &str) {
        self.process.wait_until_it_says(TIMEOUT, wanted);
    }

    pub fn wire(&self) -> Wire {
        Wire::to(self.port)
    }

    /// Returns the full HTTP response for `path` on the admin port.
    pub fn page(&self, path: &str) -> String {
        page((Ipv4Addr::LOCALHOST, self.admin_port), path, TIMEOUT).unwrap()
    }

    /// Returns the value of a Prometheus metric. `name` includes any labels.
    pub fn figure(&self, name: &str) -> u64 {
        let page = self.page("/metrics");
        let found = page
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
        found.unwrap_or_else(|| panic!("no {name} in {page}"))
    }

    pub fn resident_bytes(&self) -> u64 {
        self.process.memory("VmRSS").unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- {} said:\n{}", self.name, self.log());
        }
    }
}

/// Returns a command that runs the binary with a file descriptor limit of `most`.
fn program_with_files(most: u32) -> Command {
    let mut command = with_test_settings(Command::new("sh"));
    command
        .args(["-c", &format!("ulimit -n {most} && exec \"$0\" \"$@\"")])
        .arg(binary());
    command
}

/// Returns whether a server replies to `PING`, and has finished loading.
pub fn answers(port: u16) -> bool {
    let answer = Wire::open(port).and_then(|mut wire| wire.try_call(&["PING"]));
    answer.is_ok_and(|answer| !is_starting(&answer))
}

/// Returns whether a reply is a `LOADING` error.
pub fn is_starting(answer: &Value) -> bool {
    matches!(answer, Value::Error(text) if text.starts_with("LOADING "))
}

/// Waits until a condition holds.
pub fn eventually(what: &str, is_so: impl FnMut() -> bool) {
    let became_so = holds_within(TIMEOUT, 20, is_so);
    assert!(became_so, "it never became so: {what}");
}

/// Sends a signal by name.
pub fn signal(pid: u32, name: &str) {
    assert!(send_signal(pid, name));
    // SIGSTOP is asynchronous: other threads keep running until the receiving thread is scheduled.
    if name == "STOP" {
        eventually("all its threads stand still", || {
            threads_are(pid, &['T', 't'])
        });
    }
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    _dir: TempDir,
}

impl Cluster {
    /// Starts `count` nodes, and waits until each sees all others.
    pub fn of(count: usize, words: &[&str]) -> Cluster {
        Cluster::placed(count, words, |_| {})
    }

    /// Like [`Cluster::of`], but `place` may change each node before it starts.
    pub fn placed(count: usize, words: &[&str], place: impl Fn(&mut Node)) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes: Vec<Node> = Vec::new();
        for number in 1..=count {
            let mut node = Node::new(dir.path(), &format!("node-{number}"), words);
            if let Some(first) = nodes.first() {
                node.words.extend([
                    "--join".to_owned(),
                    format!("127.0.0.1:{}", first.peer_port),
                ]);
            }
            place(&mut node);
            node.serve();
            nodes.push(node);
        }
        let cluster = Cluster { nodes, _dir: dir };
        cluster.wait_until_whole();
        cluster
    }

    pub fn ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.port).collect()
    }

    /// Waits until all nodes see each other alive, agree on the owners and coordinators, and each is ready and owns
    /// some keys.
    pub fn wait_until_whole(&self) {
        self.wait_until_whole_within(TIMEOUT);
    }

    /// Makes node `at` the coordinator of all that it owns, once it is well.
    pub fn fail_over_to(&self, at: usize) {
        let line = format!("DYNAMO.FAILOVER TO {}", self.nodes[at].name);
        eventually("the node is well", || {
            !self.nodes[at].wire().say(&line).is_error()
        });
        self.wait_until_whole();
    }

    pub fn wait_until_whole_within(&self, limit: Duration) {
        let began = Instant::now();
        let mut seen = Err("nothing yet".to_owned());
        while began.elapsed() < limit {
            seen = self.is_whole();
            if seen.is_ok() {
                return;
            }
            sleep(limit / 3000);
        }
        panic!("the cluster does not become whole: {seen:?}");
    }

    fn is_whole(&self) -> Result<(), String> {
        let keys: Vec<String> = (0..40).map(|key| format!("probe:{key}")).collect();
        let (mut opinions, mut everyone) = (BTreeSet::new(), BTreeSet::new());
        for node in &self.nodes {
            let mut wire =
                Wire::open(node.port).map_err(|error| format!("{}: {error}", node.name))?;
            check_ready(&mut wire)?;
            let mut opinion = Vec::new();
            for key in &keys {
                let place = wire
                    .try_call(&["DYNAMO.WHERE", key])
                    .map_err(|error| format!("{}: {error}", node.name))?;
                // Nodes adopt a layout one by one, so the owners belong to the opinion: a node that has just learned of a new
                // owner may still agree with the others on each coordinator that it was asked for.
                opinion.push((coordinator(&place)?, owners(&place)));
                everyone.extend(owners(&place));
            }
            opinions.insert(opinion);
        }
        let whole = opinions.len() == 1 && everyone.len() == self.nodes.len();
        if whole {
            Ok(())
        } else {
            Err(format!(
                "{} opinions, {everyone:?} own keys",
                opinions.len()
            ))
        }
    }
}

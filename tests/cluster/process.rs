//! Runs nodes and clusters as child processes, which are killed when the test ends or panics.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tempfile::TempDir;

pub use super::place::holdings;
use super::place::{check_ready, coordinator, owners};
pub use super::ports::free_ports;
pub use super::program::program;
use super::program::{with_test_settings, without_settings};
use super::wire::{Value, Wire};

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
    log: PathBuf,
    child: Option<Child>,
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
            log: parent.join(format!("{name}.log")),
            child: None,
        }
    }

    /// Starts the process without waiting for it to serve clients.
    pub fn start(&mut self) -> &mut Node {
        assert!(self.child.is_none(), "{} runs", self.name);
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap();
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
        command.args([
            "--port",
            &self.port.to_string(),
            "--peer-port",
            &self.peer_port.to_string(),
        ]);
        command
            .args(["--admin-port", &self.admin_port.to_string()])
            .arg("--dir")
            .arg(&self.dir)
            .args(&self.words);
        command.envs(self.variables.iter().cloned());
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.child = Some(command.spawn().unwrap());
        self
    }

    /// Starts the node and waits until it replies to `PING`.
    pub fn serve(&mut self) -> &mut Node {
        self.start().wait_until_it_answers();
        self
    }

    pub fn wait_until_it_answers(&mut self) {
        let began = Instant::now();
        loop {
            if let Ok(mut wire) = Wire::open(self.port)
                && wire
                    .try_call(&["PING"])
                    .is_ok_and(|answer| !is_starting(&answer))
            {
                return;
            }
            if let Some(status) = self.ended() {
                panic!("{} ended with {status}:\n{}", self.name, self.log());
            }
            assert!(
                began.elapsed() < self.starts_within,
                "{} does not answer:\n{}",
                self.name,
                self.log()
            );
            sleep(Duration::from_millis(10));
        }
    }

    /// Assigns new ports to a stopped node.
    pub fn move_elsewhere(&mut self) {
        assert!(self.child.is_none(), "{} runs", self.name);
        [self.port, self.peer_port, self.admin_port] = free_ports();
    }

    /// Returns the exit status if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child
            .as_mut()
            .and_then(|child| child.try_wait().unwrap())
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> ExitStatus {
        signal(self.pid(), "TERM");
        self.wait_for_the_end()
    }

    /// Waits until the process ends by itself.
    pub fn wait_for_the_end(&mut self) -> ExitStatus {
        let mut child = self.child.take().unwrap();
        let began = Instant::now();
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                return status;
            }
            if began.elapsed() > TIMEOUT {
                child.kill().unwrap();
                child.wait().unwrap();
                panic!("{} does not end:\n{}", self.name, self.log());
            }
            sleep(Duration::from_millis(5));
        }
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    /// The node's log, across all restarts.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Waits until the log contains `wanted`.
    pub fn wait_until_it_says(&self, wanted: &str) {
        let began = Instant::now();
        while !self.log().contains(wanted) {
            assert!(
                began.elapsed() < TIMEOUT,
                "'{wanted}' was not said in:\n{}",
                self.log()
            );
            sleep(Duration::from_millis(10));
        }
    }

    pub fn wire(&self) -> Wire {
        Wire::to(self.port)
    }

    /// Returns the full HTTP response for `path` on the admin port.
    pub fn page(&self, path: &str) -> String {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.admin_port)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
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
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status
            .lines()
            .find(|line| line.starts_with("VmRSS:"))
            .unwrap();
        line.split_whitespace()
            .nth(1)
            .unwrap()
            .parse::<u64>()
            .unwrap()
            * 1024
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = self.child.as_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("--- {} said:\n{}", self.name, self.log());
        }
    }
}

/// Returns a command that runs the binary with a file descriptor limit of `most`.
fn program_with_files(most: u32) -> Command {
    let program = program();
    let mut command = with_test_settings(Command::new("sh"));
    command
        .args(["-c", &format!("ulimit -n {most} && exec \"$0\" \"$@\"")])
        .arg(program.get_program());
    command
}

/// Returns whether a reply is a `LOADING` error.
pub fn is_starting(answer: &Value) -> bool {
    matches!(answer, Value::Error(text) if text.starts_with("LOADING "))
}

/// Waits until a condition holds.
pub fn eventually(what: &str, mut is_so: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < TIMEOUT, "it never became so: {what}");
        sleep(Duration::from_millis(20));
    }
}

/// Sends a signal by name.
pub fn signal(pid: u32, name: &str) {
    assert!(
        Command::new("kill")
            .args([&format!("-{name}"), &pid.to_string()])
            .status()
            .unwrap()
            .success()
    );
    // SIGSTOP is asynchronous: other threads keep running until the receiving thread is scheduled.
    if name == "STOP" {
        eventually("all its threads stand still", || !has_running_thread(pid));
    }
}

/// Returns whether any thread of the process is not stopped. Always false without `/proc`.
fn has_running_thread(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    threads.into_iter().flatten().flatten().any(|thread| {
        let status = std::fs::read_to_string(thread.path().join("status"));
        status.is_ok_and(|it| !it.to_lowercase().contains("state:\tt"))
    })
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

    /// Waits until all nodes see each other alive, agree on the coordinators, and each is ready and owns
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
                opinion.push(coordinator(&place)?);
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

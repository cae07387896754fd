//! `redynamo local N`: a cluster on one machine with one process per node, for experiments and tests.
//!
//! Each node is a child in its own process group, so Ctrl-C reaches only the parent. A node stops when its standard input closes,
//! which also happens if the parent is killed. A dead node is not restarted, so that the user can observe the failover; its
//! restart command is printed.

use std::io::{self, Write};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Refusal;
use super::client::{NodeClient, field, text};
use super::ping::{is_serving, ping};
use super::secrets::conceal;
use super::survey::Entrance;
use redynamo_base::timeouts::cli::{LOCAL_PING_TIMEOUT, LOCAL_START_TIMEOUT, LOCAL_STOP_TIMEOUT};
use redynamo_config::{Config, Settings, Sources, join_port, without};
use redynamo_resp::Reply;
use redynamo_tls::Tls;
use redynamo_tls::authority::Authority;

/// How often a starting node is pinged.
const ASK_EVERY: Duration = Duration::from_millis(50);

/// Settings that each node needs its own value of, so one value for all nodes is refused.
const OWN: [&str; 4] = ["join", "node-name", "logfile", "pidfile"];
/// Settings whose environment variables are not passed to the nodes, since each node gets its own value.
const PLANNED: [&str; 8] = [
    "port",
    "sentinel-port",
    "sentinel-data-port",
    "tls-port",
    "cluster-port",
    "peer-port",
    "admin-port",
    "dir",
];
/// The maximum size of a local cluster.
pub(crate) const MOST_NODES: u16 = 32;

/// The planned nodes of a local cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    nodes: Vec<Node>,
    /// The number of nodes in a site. Any further ones form a second, which follows the first.
    site_size: usize,
    /// How long nodes may take to stop before they are killed.
    stop_timeout: Duration,
}

#[derive(Clone, Debug)]
struct Node {
    name: String,
    /// The node's command-line arguments.
    arguments: Vec<String>,
    port: u16,
    /// The TLS flags that redis-cli needs to connect to the node.
    tls_flags: String,
    /// The node's client address and credentials.
    entrance: Entrance,
    metrics: Option<String>,
}

impl Plan {
    /// Plans `count` nodes. Per-node settings in directives and environment apply to the first
    /// node; the others get the ports that follow.
    pub fn new(
        count: u16,
        directives: Vec<String>,
        environment: Vec<(String, String)>,
    ) -> Result<Plan, Refusal> {
        Plan::of_sites(1, count, directives, environment)
    }

    /// Like [`Plan::new`], with `count` nodes in each of one or two sites.
    pub fn of_sites(
        sites: u16,
        count: u16,
        directives: Vec<String>,
        environment: Vec<(String, String)>,
    ) -> Result<Plan, Refusal> {
        let first = Sources::load_flags(&environment, &directives)?;
        for name in OWN {
            if first.get(&[name]).iter().any(|(_, text)| !text.is_empty()) {
                let why =
                    format!("{name} cannot be set, because each node needs a different value");
                return Err(refusal(why));
            }
        }
        if first.config().daemonize {
            let why = "daemonize is not supported; add '&' to run in the background";
            return Err(refusal(why));
        }
        let nodes = (0..sites * count)
            .map(|index| {
                Node::new(
                    (index, index - index % count),
                    &first,
                    &directives,
                    &environment,
                )
            })
            .collect::<Result<_, _>>()?;
        Ok(Plan {
            nodes,
            site_size: count.into(),
            stop_timeout: first.config().shutdown_timeout + LOCAL_STOP_TIMEOUT,
        })
    }
}

impl Node {
    /// Plans the node at `index`, which joins that at `founder`.
    fn new(
        (index, founder): (u16, u16),
        first: &Settings,
        directives: &[String],
        environment: &[(String, String)],
    ) -> Result<Node, Refusal> {
        let config = first.config();
        let name = format!("node-{}", index + 1);
        let dir = config.dir.join(&name).to_string_lossy().into_owned();
        let mut own = Vec::from(["--node-name", &name, "--dir", &dir].map(str::to_owned));
        for (directive, port) in ports(first, &config) {
            let Some(port) = port.checked_add(if port == 0 { 0 } else { index }) else {
                let why =
                    format!("there are not enough ports above {directive} for that many nodes");
                return Err(refusal(why));
            };
            own.extend([format!("--{directive}"), port.to_string()]);
        }
        if index > founder {
            let host = match config.peer_bind.first().map(|bind| bind.host.as_str()) {
                None | Some("0.0.0.0") => "127.0.0.1",
                Some("::") => "::1",
                Some(host) => host,
            };
            own.extend([
                "--join".to_owned(),
                join_port(host, config.peer_port.saturating_add(founder)),
            ]);
        }
        let names: Vec<&str> = own.iter().filter_map(|it| it.strip_prefix("--")).collect();
        let arguments = [without(directives, &names)?, own].concat();
        // Validate the node's arguments before any process is started.
        let config = Sources::load_flags(environment, &arguments)?.config();
        Ok(Node {
            name,
            arguments,
            port: config.client_port(),
            tls_flags: tls_flags(&config),
            entrance: Entrance::of(&config, false)?,
            metrics: config.metrics_url(),
        })
    }

    /// Returns the shell command with which a user can start this node manually. Secrets are replaced by placeholders.
    fn command(&self, program: &[String]) -> String {
        let (arguments, _) = conceal(&self.arguments);
        let words = program.iter().chain(&arguments);
        Vec::from_iter(words.map(|word| shell_quoted(word))).join(" ")
    }
}

/// Returns the directives for `redynamo local --tls`. Generates certificates unless valid ones exist.
pub(super) fn with_tls(
    directives: Vec<String>,
    environment: &[(String, String)],
) -> Result<Vec<String>, Refusal> {
    let load = |flags: &[String]| Sources::load_flags(environment, flags);
    let config = load(&directives)?.config();
    let dir = config.dir.join("tls");
    let port = config.tls.port.unwrap_or(config.client_port()).to_string();
    let mut words =
        Vec::from(["--port", "0", "--tls-port", &port, "--tls-cluster", "yes"].map(str::to_owned));
    for (flag, file) in [
        ("--tls-cert-file", "local.crt"),
        ("--tls-key-file", "local.key"),
        ("--tls-ca-cert-file", "ca.crt"),
    ] {
        let path = dir.join(file).to_string_lossy().into_owned();
        words.extend([flag.to_owned(), path]);
    }
    let with_files = load(&words)?.config();
    if Tls::default().configure(&with_files.tls).is_err() {
        let made = Authority::create(&dir).and_then(|authority| authority.issue("local", 365));
        made.map_err(|error| refusal(format!("{}: {error}", dir.display())))?;
    }
    Ok([words, without(&directives, &["port", "tls-port"])?].concat())
}

/// Returns the TLS flags for redis-cli, or an empty string if the node has a plaintext port.
fn tls_flags(config: &Config) -> String {
    let Some(own) = config.tls.server.as_ref().filter(|_| config.port.is_none()) else {
        return String::new();
    };
    let here = std::env::current_dir().unwrap_or_default();
    let authority = config.tls.authority_file.as_ref();
    let authority = authority.unwrap_or(&own.certificate);
    let [authority, certificate, key] = [authority, &own.certificate, &own.key]
        .map(|path| shell_quoted(&path.strip_prefix(&here).unwrap_or(path).to_string_lossy()));
    format!("--tls --cacert {authority} --cert {certificate} --key {key} ")
}

/// Returns the ports that must be set explicitly for each node, because they are not derived from another port.
fn ports(first: &Settings, config: &Config) -> Vec<(&'static str, u16)> {
    let given = |name: &str| {
        let found = first.get(&[name]);
        found.iter().any(|(_, text)| text != "0" && text != "off")
    };
    let peer_port = given("peer-port").then_some(config.peer_port);
    let admin_port = config.admin_port.filter(|_| given("admin-port"));
    let data_port = config
        .sentinel_data_port
        .filter(|_| config.needs_sentinel_data_port);
    let ports = [
        ("port", config.port.or(Some(0))),
        ("tls-port", config.tls.port),
        ("cluster-port", config.cluster_port),
        ("sentinel-port", config.sentinel_port),
        ("sentinel-data-port", data_port),
        ("peer-port", peer_port),
        ("admin-port", admin_port),
    ];
    ports
        .into_iter()
        .filter_map(|(name, port)| Some((name, port?)))
        .collect()
}

pub(super) fn refusal(why: impl std::fmt::Display) -> Refusal {
    Refusal::Other(format!("redynamo local: {why}"))
}

/// Quotes `word` for a shell if necessary.
fn shell_quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@%+,".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// The shared writer for status messages and node logs.
pub type Output = Arc<Mutex<dyn Write + Send>>;

/// Prints a line, ignoring errors: a closed output must not prevent stopping the nodes.
fn write_line(output: &Output, line: impl AsRef<str>) {
    let mut output = output.lock();
    let _ = writeln!(output, "{}", line.as_ref());
    let _ = output.flush();
}

/// Runs the planned nodes with the current executable until Ctrl-C or SIGTERM.
pub fn run_until_signal(plan: &Plan) -> Result<(), String> {
    let wrong = |error: io::Error| format!("redynamo local: {error}");
    let program = std::env::current_exe().map_err(wrong)?;
    let program = program.to_string_lossy().into_owned();
    let runtime = super::new_runtime().map_err(wrong)?;
    runtime.block_on(async {
        use tokio::signal::unix::{SignalKind, signal};
        let mut interrupt = signal(SignalKind::interrupt()).map_err(wrong)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(wrong)?;
        let stop = async move {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        };
        run(plan, &[program], stop, Arc::new(Mutex::new(io::stdout()))).await
    })
}

/// Runs the planned nodes until `stop` resolves. `program` is the executable and its leading arguments. Fails if a node does not
/// start or all nodes exit.
pub async fn run(
    plan: &Plan,
    program: &[String],
    stop: impl Future<Output = ()>,
    output: Output,
) -> Result<(), String> {
    let mut cluster = Cluster::start(plan, program, output)?;
    tokio::pin!(stop);
    let result = tokio::select! {
        () = &mut stop => Ok(()),
        result = cluster.serve() => result,
    };
    cluster.stop().await;
    result
}

/// The index of a node whose process has ended, and its exit status.
type Death = (usize, io::Result<ExitStatus>);

struct Cluster<'p> {
    plan: &'p Plan,
    program: &'p [String],
    output: Output,
    /// The nodes' standard inputs. A node stops when its pipe is closed.
    lifelines: Vec<ChildStdin>,
    /// Sending `true` kills the node processes.
    kill: watch::Sender<bool>,
    deaths: UnboundedReceiver<Death>,
    alive: usize,
    readers: Vec<JoinHandle<()>>,
}

impl<'p> Cluster<'p> {
    fn start(plan: &'p Plan, program: &'p [String], output: Output) -> Result<Cluster<'p>, String> {
        let (died, deaths) = unbounded_channel();
        let mut cluster = Cluster {
            plan,
            program,
            output,
            lifelines: Vec::new(),
            kill: watch::Sender::new(false),
            deaths,
            alive: 0,
            readers: Vec::new(),
        };
        for (index, node) in plan.nodes.iter().enumerate() {
            cluster
                .spawn(index, node, died.clone())
                .map_err(|error| format!("{} cannot be started: {error}", node.name))?;
        }
        Ok(cluster)
    }

    fn spawn(&mut self, index: usize, node: &Node, died: UnboundedSender<Death>) -> io::Result<()> {
        let [program, leading @ ..] = self.program else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let mut command = Command::new(program);
        command
            .args(leading)
            .args(&node.arguments)
            .args(["--exit-with-stdin", "yes"]);
        for name in PLANNED {
            if let Some(directive) = redynamo_config::find(name) {
                command.env_remove(directive.variable());
            }
        }
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        let mut child = command.spawn()?;
        self.lifelines.extend(child.stdin.take());
        self.forward(node, child.stdout.take());
        self.forward(node, child.stderr.take());
        self.alive += 1;
        let pid = child.id().map_or("?".to_owned(), |pid| pid.to_string());
        self.print(format!("{} is starting, pid {pid}", node.name));
        tokio::spawn(attend(index, child, self.kill.subscribe(), died));
        Ok(())
    }

    /// Starts a task that prints an output stream of `node`.
    fn forward(&mut self, node: &Node, from: Option<impl AsyncRead + Unpin + Send + 'static>) {
        let printer = from.map(|from| print(node.name.clone(), from, self.output.clone()));
        self.readers.extend(printer.map(tokio::spawn));
    }

    /// Waits for all nodes to start, then reports each exit until no node is left.
    async fn serve(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + LOCAL_START_TIMEOUT;
        for node in &self.plan.nodes {
            tokio::select! {
                answered = timeout_at(deadline, answers(&node.entrance)) => {
                    answered.map_err(|_| format!("{} does not answer at {}", node.name, node.entrance.address))?;
                }
                Some((index, status)) = self.deaths.recv() => {
                    self.alive -= 1;
                    return Err(format!("{} failed to start: {}", self.name(index), ending(&status)));
                }
            }
        }
        if let Some((home, follower)) = self.plan.nodes.split_at_checked(self.plan.site_size)
            && !follower.is_empty()
        {
            let linked = timeout_at(deadline, link_sites(home, follower)).await;
            linked
                .unwrap_or(Err(io::ErrorKind::TimedOut.into()))
                .map_err(|error| format!("the sites could not be linked: {error}"))?;
        }
        self.introduce();
        while self.alive > 0 {
            let Some((index, status)) = self.deaths.recv().await else {
                break;
            };
            self.alive -= 1;
            self.report_exit(index, &status);
        }
        Err("no node is left running".to_owned())
    }

    fn introduce(&self) {
        let count = self.plan.nodes.len();
        let mut text = format!("\n{count} nodes are ready. Each node accepts any command:\n");
        for (index, node) in self.plan.nodes.iter().enumerate() {
            if index == self.plan.site_size {
                text += "These are a second site, linked to the first:\n";
            }
            text += &format!(
                "  redis-cli {}-p {:<6} # {}",
                node.tls_flags, node.port, node.name
            );
            if let Some(url) = &node.metrics {
                text += &format!(", metrics at {url}");
            }
            text.push('\n');
        }
        self.print(text + "Ctrl-C stops them all.\n");
    }

    fn report_exit(&self, index: usize, status: &io::Result<ExitStatus>) {
        let others = if self.alive == 1 {
            "1 node is left".to_owned()
        } else {
            format!("{} nodes are left", self.alive)
        };
        let name = self.name(index);
        let how = ending(status);
        self.print(format!(
            "{name} is dead: {how}; {others}. To bring it back:"
        ));
        if let Some(node) = self.plan.nodes.get(index) {
            self.print(format!("  {}", node.command(self.program)));
        }
    }

    /// Stops the nodes, kills them after a timeout, and prints their remaining output.
    async fn stop(mut self) {
        self.lifelines.clear();
        let deadline = Instant::now() + self.plan.stop_timeout;
        while self.alive > 0 {
            match timeout_at(deadline, self.deaths.recv()).await {
                Ok(Some(_)) => self.alive -= 1,
                Ok(None) => break,
                Err(_) => {
                    self.print(format!(
                        "{} nodes did not stop in time and are killed",
                        self.alive
                    ));
                    self.kill.send_replace(true);
                    while self.deaths.recv().await.is_some() {}
                    break;
                }
            }
        }
        for reader in self.readers.drain(..) {
            // A node's child process may keep the output pipe open, so limit the wait.
            let _ = timeout(LOCAL_PING_TIMEOUT, reader).await;
        }
        self.print("All nodes have stopped.");
    }

    fn print(&self, line: impl AsRef<str>) {
        write_line(&self.output, line);
    }

    fn name(&self, index: usize) -> &str {
        let node = self.plan.nodes.get(index);
        node.map_or("a node", |node| &node.name)
    }
}

/// Has `follower` follow `home`, unless an earlier run has linked them, and waits until they are in step.
async fn link_sites(home: &[Node], follower: &[Node]) -> io::Result<()> {
    let addresses = |nodes: &[Node]| {
        Vec::from_iter(nodes.iter().map(|it| it.entrance.address.clone())).join(",")
    };
    let entrance = follower[0].entrance.clone();
    let mut add = vec![
        "DYNAMO.LINK".to_owned(),
        "ADD".into(),
        addresses(home),
        "BACK".into(),
        addresses(follower),
    ];
    add.extend(
        entrance
            .password
            .iter()
            .flat_map(|it| ["PASSWORD".to_owned(), it.clone()]),
    );
    add.extend(entrance.tls.iter().map(|_| "TLS".to_owned()));
    let link = move || {
        let mut client = NodeClient::connect(&entrance, LOCAL_START_TIMEOUT)?;
        if client.ask(&["DYNAMO.LINK"])? == Reply::Nil {
            client.ask(&Vec::from_iter(add.iter().map(String::as_str)))?;
        }
        let is_filling = |status: &Reply| text(field(status, "state")) == "partial";
        while is_filling(&client.ask(&["DYNAMO.LINK"])?) {
            std::thread::sleep(ASK_EVERY);
        }
        Ok(())
    };
    spawn_blocking(link).await?
}

/// Waits for a node process to exit, or kills it when `kill` is set.
async fn attend(
    index: usize,
    mut child: Child,
    mut kill: watch::Receiver<bool>,
    died: UnboundedSender<Death>,
) {
    let signalled = async {
        // An error means that the `Cluster` handle was dropped; kill the node in that case too.
        let _ = kill.wait_for(|kill| *kill).await;
    };
    let status = tokio::select! {
        status = child.wait() => status,
        () = signalled => match child.start_kill() {
            Ok(()) => child.wait().await,
            Err(error) => Err(error),
        },
    };
    // The receiver is gone if the cluster was dropped.
    let _ = died.send((index, status));
}

/// Prints each line of a node's output, prefixed with the node's name.
async fn print(name: String, from: impl AsyncRead + Unpin, output: Output) {
    let mut reader = BufReader::new(from);
    let mut line = Vec::new();
    while let Ok(1..) = reader.read_until(b'\n', &mut line).await {
        let text = String::from_utf8_lossy(&line);
        write_line(&output, format!("{name} | {}", text.trim_end()));
        line.clear();
    }
}

/// Waits until the node serves clients.
async fn answers(entrance: &Entrance) {
    loop {
        let asked = entrance.clone();
        let answer = spawn_blocking(move || ping(&asked, LOCAL_PING_TIMEOUT)).await;
        if matches!(answer, Ok(Ok(answer)) if is_serving(&answer)) {
            return;
        }
        sleep(ASK_EVERY).await;
    }
}

fn ending(status: &io::Result<ExitStatus>) -> String {
    status
        .as_ref()
        .map_or_else(ToString::to_string, ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(count: u16, words: &[&str]) -> Result<Plan, Refusal> {
        Plan::new(
            count,
            words.iter().map(|word| (*word).to_owned()).collect(),
            Vec::new(),
        )
    }

    #[test]
    fn nodes_get_consecutive_ports_and_own_directories_and_join_the_first() {
        let plan = plan(3, &["--port", "7000", "--dir", "/d", "--requirepass", "x"]).unwrap();
        let commands: Vec<String> = plan
            .nodes
            .iter()
            .map(|node| node.command(&["redynamo".to_owned()]))
            .collect();
        let common = "redynamo --requirepass '(hidden-1)'";
        let own = |n: u16| format!("--node-name node-{n} --dir /d/node-{n} --port {}", 6999 + n);
        let join = "--join 127.0.0.1:17000";
        assert_eq!(commands[0], format!("{common} {}", own(1)));
        assert_eq!(commands[1], format!("{common} {} {join}", own(2)));
        assert_eq!(commands[2], format!("{common} {} {join}", own(3)));
        assert_eq!(plan.nodes[2].entrance.address, "127.0.0.1:7002");
        assert_eq!(
            plan.nodes[2].metrics.as_deref(),
            Some("http://127.0.0.1:27002/metrics")
        );
    }

    #[test]
    fn explicit_ports_increment_per_node_and_disabled_ports_stay_off() {
        let plan = plan(
            2,
            &[
                "--peer-port",
                "9000",
                "--admin-port",
                "off",
                "--cluster-port",
                "8000",
            ],
        )
        .unwrap();
        let arguments = plan.nodes[1].arguments.join(" ");
        assert!(
            arguments.ends_with(
                "--port 6380 --cluster-port 8001 --peer-port 9001 --join 127.0.0.1:9000"
            ),
            "{arguments}"
        );
        assert_eq!(plan.nodes[1].metrics, None);
    }

    #[test]
    fn local_cluster_rejects_per_node_and_invalid_settings() {
        for words in [
            ["--join", "localhost:1"],
            ["--node-name", "x"],
            ["--logfile", "/x"],
            ["--pidfile", "/x"],
        ] {
            assert!(
                matches!(plan(2, &words), Err(Refusal::Other(_))),
                "{words:?}"
            );
        }
        assert!(matches!(plan(2, &["--pot", "1"]), Err(Refusal::Config(_))));
        assert!(
            plan(3, &["--port", "65534"]).is_err(),
            "the third one's port would be 65536"
        );
        assert!(plan(2, &["--daemonize", "yes"]).is_err());
    }

    #[test]
    fn arguments_of_printed_commands_are_shell_quoted_where_needed() {
        assert_eq!(shell_quoted("--dir"), "--dir");
        assert_eq!(shell_quoted("it's $x"), r"'it'\''s $x'");
        assert_eq!(shell_quoted(""), "''");
    }
}

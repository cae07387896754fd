//! The command line: exit codes, output streams and `redynamo local`.

mod program {
    use std::io::Write;
    use std::process::{Output, Stdio};

    /// Runs the program to completion.
    pub fn redynamo(words: &[&str], stdin: &str) -> Output {
        let mut command = crate::process::program();
        command
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // A program that does not read its input may have closed it.
        let _ = child.stdin.take().unwrap().write_all(stdin.as_bytes());
        child.wait_with_output().unwrap()
    }

    pub fn text(bytes: &[u8]) -> String {
        String::from_utf8(bytes.to_vec()).unwrap()
    }
}

use program::{redynamo, text};

use crate::process::{TIMEOUT, signal};
use support::launch::{holds_within, send_signal};

#[test]
fn version_and_help_go_to_standard_output() {
    let output = redynamo(&["--version"], "");
    assert_eq!(output.status.code(), Some(0));
    let (version, commit, bits) = (env!("CARGO_PKG_VERSION"), env!("BUILT_FROM"), usize::BITS);
    assert_eq!(
        text(&output.stdout),
        format!(
            "redynamo v={version} redis_version=8.8.0 bits={bits} commit={commit} data_format=6\n"
        )
    );
    let output = redynamo(&["--help"], "");
    assert_eq!(output.status.code(), Some(0));
    for part in [
        "redynamo [CONFIG-FILE]",
        "redynamo local 3",
        "--port 6379",
        "redynamo.conf",
    ] {
        assert!(text(&output.stdout).contains(part), "{part}");
    }
}

#[test]
fn the_man_pages_have_every_subcommand_and_setting() {
    let help = |topic: &str| text(&redynamo(&["help", topic], "").stdout).replace("\\-", "-");
    let overview = text(&redynamo(&["--help"], "").stdout);
    let (_, commands) = overview.split_once("Commands:\n").unwrap();
    let page = help("redynamo.1");
    for line in commands.lines().take_while(|line| !line.is_empty()) {
        let name = line.split_whitespace().next().unwrap();
        assert!(page.contains(&format!(".B\nredynamo {name}")), "{name}");
    }
    assert!(page.contains(".B\n--dry-run\n"));
    let page = help("redynamo.conf.5");
    for row in ::redynamo::config::table::GROUPS
        .iter()
        .flat_map(|group| group.rows)
    {
        let listed = page.contains(&format!(".B\n{} ", row.name));
        assert_eq!(listed, !row.hidden, "{}", row.name);
    }
}

#[test]
fn bash_completes_subcommands_flags_and_values() {
    let script = text(&redynamo(&["help", "bash"], "").stdout);
    for (typed, offered) in [
        ("doc", "doctor"),
        ("--check-c", "--check-config"),
        ("x.conf --read-q", "--read-quorum"),
        ("local 3 --appendfsync e", "everysec"),
        ("--protected-mode ''", "no yes"),
        ("import --dry", "--dry-run"),
        ("status --dry", ""),
        ("leave node-1 --cace", "--cacert"),
        ("layout com", "commit"),
        ("help RedynamoNodeD", "RedynamoNodeDown"),
        // No completions, so that bash falls back to file names.
        ("--dir ''", ""),
    ] {
        let line = format!("COMP_WORDS=(redynamo {typed})");
        let tab = "COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); _redynamo; echo \"${COMPREPLY[*]}\"";
        let mut bash = std::process::Command::new("bash");
        bash.arg("-c").arg([script.as_str(), &line, tab].join("\n"));
        let output = bash.output().unwrap();
        assert_eq!(text(&output.stdout).trim(), offered, "{typed}");
    }
}

#[test]
fn an_unknown_directive_ends_the_program_with_code_1_and_a_suggestion() {
    let output = redynamo(&["--maxmemry", "1gb"], "");
    assert_eq!(output.status.code(), Some(1));
    let said = text(&output.stderr);
    assert!(
        said.lines().count() == 1 && said.starts_with("'--maxmemry 1gb': "),
        "{said}"
    );
    assert!(said.contains("Did you mean 'maxmemory'?"), "{said}");
}

#[test]
fn an_error_in_a_file_is_shown_with_file_line_and_text() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("x.conf");
    std::fs::write(&file, "# first\nport 6379\nread-qorum 2\n").unwrap();
    let output = redynamo(&[file.to_str().unwrap()], "");
    assert_eq!(output.status.code(), Some(1));
    let said = text(&output.stderr);
    assert!(
        said.contains(&format!("{}:3\n>>> 'read-qorum 2'", file.display())),
        "{said}"
    );
    assert!(said.contains("Did you mean 'read-quorum'?"), "{said}");
    let output = redynamo(&["/no/such/file.conf"], "");
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("can't open config file '/no/such/file.conf'"));
}

#[test]
fn the_docker_entrypoint_accepts_the_arguments_of_the_redis_image() {
    let dir = tempfile::tempdir().unwrap();
    // Each stub program prints its name and arguments.
    for name in ["redynamo", "redis-server", "redis-cli"] {
        let path = dir.path().join(name);
        std::fs::write(&path, "#!/bin/sh\necho $(basename $0) $@\n").unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .unwrap();
    }
    let entrypoint = concat!(env!("CARGO_MANIFEST_DIR"), "/docker-entrypoint.sh");
    let path = format!(
        "{}:{}",
        dir.path().display(),
        std::env::var("PATH").unwrap()
    );
    let cases: [(&[&str], &str); 7] = [
        (&[], "redynamo"),
        (&["--port", "7000"], "redynamo --port 7000"),
        (
            &["/etc/redis.conf", "--port", "7000"],
            "redynamo /etc/redis.conf --port 7000",
        ),
        (&["join", "node-4"], "redynamo join node-4"),
        (
            &["redis-server", "--appendonly", "yes"],
            "redis-server --appendonly yes",
        ),
        (&["redis-cli", "ping"], "redis-cli ping"),
        (
            &["sh", "-c", "exec redis-server --requirepass x"],
            "redis-server --requirepass x",
        ),
    ];
    for (words, run) in cases {
        let output = std::process::Command::new(entrypoint)
            .args(words)
            .env("PATH", &path)
            .output()
            .unwrap();
        assert_eq!(
            text(&output.stdout).trim_end(),
            run,
            "{words:?}: {}",
            text(&output.stderr)
        );
    }
}

#[test]
fn a_configuration_can_be_checked_without_starting_a_node() {
    let output = redynamo(
        &[
            "--check-config",
            "--activedefrag",
            "yes",
            "--daemonize",
            "no",
            "-",
        ],
        "port 7000\n",
    );
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let said = text(&output.stdout);
    assert!(
        said.contains("ignored: activedefrag") && said.contains("127.0.0.1:7000"),
        "{said}"
    );
    assert_eq!(
        redynamo(&["--check-config", "-"], "port x\n").status.code(),
        Some(1)
    );
}

#[test]
fn ping_fails_when_no_node_is_listening() {
    let free = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let output = redynamo(
        &[
            "ping",
            "--port",
            &free.to_string(),
            "--peer-port",
            "1",
            "--admin-port",
            "off",
        ],
        "",
    );
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text(&output.stderr).contains("does not answer"),
        "{}",
        text(&output.stderr)
    );
}

/// The pid of a daemonized node, which is killed on drop.
struct Background(Option<u32>);

impl Drop for Background {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            send_signal(pid, "KILL");
        }
    }
}

/// Uses `daemonize yes` as in Debian's redis.conf. The default admin port is occupied, as it would be by a Redis Sentinel.
#[test]
fn daemonize_returns_once_the_node_serves_or_reports_the_startup_error() {
    let dir = tempfile::tempdir().unwrap();
    let port = crate::ports::free_base(3);
    let _sentinel = std::net::TcpListener::bind(("127.0.0.1", port + 20_000));
    let settings = |name: &str| {
        let dir = dir.path().join(name);
        format!(
            "port {port}\ndaemonize yes\ndir {}\npidfile redis.pid\nlogfile redis.log\n",
            dir.display()
        )
    };
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap_or_default();
    let output = redynamo(&["redis-server", "-"], &settings("one"));
    let mut node = Background(read("one/redis.pid").trim().parse().ok());
    assert_eq!(
        output.status.code(),
        Some(0),
        "{}{}",
        text(&output.stderr),
        read("one/redis.log")
    );
    let port_text = port.to_string();
    let output = redynamo(&["wait", "0", "--port", &port_text], "");
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let nothing = format!("Cannot serve http://127.0.0.1:{}/metrics", port + 20_000);
    assert!(
        read("one/redis.log").contains(&nothing),
        "{}",
        read("one/redis.log")
    );

    let output = redynamo(&["-"], &settings("two"));
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text(&output.stderr).contains(&format!("Could not listen on 127.0.0.1:{port}")),
        "{}",
        text(&output.stderr)
    );
    assert!(
        read("two/redis.log").contains("Could not listen on"),
        "{}",
        read("two/redis.log")
    );

    signal(node.0.unwrap(), "TERM");
    let has_ended = holds_within(TIMEOUT, 10, || read("one/redis.pid").is_empty());
    assert!(has_ended, "it does not end:\n{}", read("one/redis.log"));
    node.0 = None;
    let output = redynamo(&["wait", "0", "--port", &port_text], "");
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text(&output.stderr).contains("is not ready"),
        "{}",
        text(&output.stderr)
    );
}

/// Finds the pid of a node in the output of `redynamo local`.
fn pid_of(said: &str, node: &str) -> u32 {
    let (_, after) = said
        .split_once(&format!("{node} is starting, pid "))
        .unwrap();
    after.lines().next().unwrap().parse().unwrap()
}

/// Tests `redynamo local` with this test binary acting as a fake node.
mod local {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::sync::Arc;
    use std::time::Duration;

    use parking_lot::Mutex;
    use redynamo::cli::local::{Plan, run};
    use redynamo::cli::ping::ping;
    use redynamo::cli::survey::Entrance;
    use tokio::sync::oneshot;

    use super::pid_of;
    use crate::process::{TIMEOUT, signal};

    type Said = Arc<Mutex<Vec<u8>>>;

    /// Returns the command line that runs this test binary as a fake node.
    fn program() -> Vec<String> {
        let this = std::env::current_exe()
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned();
        let words = [
            this.as_str(),
            "--exact",
            "cli::local::the_test_binary_can_be_invoked_as_a_fake_node",
            "--nocapture",
            "--",
        ];
        words.map(str::to_owned).to_vec()
    }

    /// With `--port`, acts as a fake node that replies PONG until stdin closes. In an ordinary test run, only checks that
    /// `program` names this test.
    #[test]
    fn the_test_binary_can_be_invoked_as_a_fake_node() {
        let words: Vec<String> = std::env::args().collect();
        let Some(port) = words
            .iter()
            .rposition(|word| word == "--port")
            .and_then(|at| words.get(at + 1))
        else {
            let [this, _, name, ..] = &program()[..] else {
                panic!()
            };
            let listed = std::process::Command::new(this)
                .arg("--list")
                .output()
                .unwrap();
            assert!(
                String::from_utf8(listed.stdout)
                    .unwrap()
                    .contains(&format!("{name}: test"))
            );
            return;
        };
        if words.iter().any(|word| word == "broken") {
            eprintln!("the stand-in is broken");
            std::process::exit(3);
        }
        let listener = TcpListener::bind(format!("127.0.0.1:{port}")).unwrap();
        println!("\nlistening on {port}");
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = stream.read(&mut [0; 64]);
                let _ = stream.write_all(b"+PONG\r\n");
            }
        });
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).unwrap();
        println!("\nthe lifeline is cut");
        std::process::exit(0);
    }

    fn plan(nodes: u16, words: &[&str]) -> (Plan, u16) {
        let port = crate::ports::free_base(3);
        let port_text = port.to_string();
        let common = [
            "--port",
            &port_text,
            "--dir",
            "/no/such",
            "--admin-port",
            "off",
        ];
        let words = common
            .iter()
            .chain(words)
            .map(|word| (*word).to_owned())
            .collect();
        (Plan::new(nodes, words, Vec::new()).unwrap(), port)
    }

    fn text(said: &Said) -> String {
        String::from_utf8(said.lock().clone()).unwrap()
    }

    async fn until(said: &Said, wanted: &str) {
        let heard = async {
            while !text(said).contains(wanted) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        if tokio::time::timeout(TIMEOUT, heard).await.is_err() {
            panic!("'{wanted}' was not said in:\n{}", text(said));
        }
    }

    #[tokio::test]
    async fn a_local_cluster_survives_a_killed_node_and_stops_on_request() {
        let (plan, port) = plan(3, &[]);
        let said = Said::default();
        let (stop, stopped) = oneshot::channel::<()>();
        let output = Arc::clone(&said);
        let running = tokio::spawn(async move {
            let stopped = async { stopped.await.unwrap() };
            run(&plan, &program(), stopped, output).await
        });

        until(&said, "3 nodes are ready").await;
        until(&said, &format!("node-2 | listening on {}", port + 1)).await;
        assert!(text(&said).contains(&format!("redis-cli -p {}", port + 2)));

        signal(pid_of(&text(&said), "node-2"), "KILL");
        until(
            &said,
            "node-2 is dead: signal: 9 (SIGKILL); 2 nodes are left. To bring it back:",
        )
        .await;
        until(
            &said,
            &format!(
                "--node-name node-2 --dir /no/such/node-2 --port {} --join 127.0.0.1:",
                port + 1
            ),
        )
        .await;

        stop.send(()).unwrap();
        assert_eq!(
            tokio::time::timeout(TIMEOUT, running)
                .await
                .unwrap()
                .unwrap(),
            Ok(())
        );
        for node in ["node-1", "node-3"] {
            assert!(
                text(&said).contains(&format!("{node} | the lifeline is cut")),
                "{}",
                text(&said)
            );
        }
        for node in 0..3 {
            assert!(
                ping(
                    &Entrance {
                        address: format!("127.0.0.1:{}", port + node),
                        ..Entrance::default()
                    },
                    TIMEOUT
                )
                .is_err(),
                "node {node} still answers"
            );
        }
    }

    #[tokio::test]
    async fn a_local_cluster_exits_with_an_error_if_one_node_fails_to_start() {
        let (plan, _) = plan(2, &["--zone", "broken"]);
        let said = Said::default();
        let output = Arc::clone(&said);
        let result = tokio::time::timeout(
            TIMEOUT,
            run(&plan, &program(), std::future::pending(), output),
        )
        .await;
        let error = result.unwrap().unwrap_err();
        assert!(error.contains("failed to start: exit status: 3"), "{error}");
        assert!(
            text(&said).contains("node-1 | the stand-in is broken"),
            "{}",
            text(&said)
        );
    }
}

/// Tests `redynamo local 3` with the real binary and real nodes.
mod real_local {
    use std::path::Path;
    use std::process::{Command, Stdio};

    use redynamo::cli::ping::ping;
    use redynamo::cli::survey::Entrance;

    use super::pid_of;
    use crate::process::{TIMEOUT, eventually, signal};
    use support::launch::Process;

    /// A `redynamo local` process. Dropping it stops the process and its nodes.
    struct Local {
        process: Process,
        _said: tempfile::NamedTempFile,
        port: u16,
    }

    impl Local {
        fn start(dir: &Path) -> Local {
            let port = crate::ports::free_base(3);
            let said = tempfile::NamedTempFile::new().unwrap();
            let mut command = crate::process::program();
            command
                .args([
                    "local",
                    "3",
                    "--port",
                    &port.to_string(),
                    "--admin-port",
                    "off",
                    "--dir",
                ])
                .arg(dir);
            let mut process = Process::logging_to(said.path().to_owned());
            process.start(&mut command);
            Local {
                process,
                _said: said,
                port,
            }
        }

        fn text(&self) -> String {
            self.process.log()
        }

        fn until(&self, wanted: &str) {
            self.process.wait_until_it_says(TIMEOUT, wanted);
        }

        fn answers(&self, node: u16) -> bool {
            let entrance = Entrance {
                address: format!("127.0.0.1:{}", self.port + node),
                ..Entrance::default()
            };
            ping(&entrance, TIMEOUT).is_ok()
        }

        fn until_silent(&self) {
            eventually("no node answers", || !(0..3).any(|node| self.answers(node)));
        }
    }

    #[test]
    fn a_local_cluster_survives_a_killed_node_and_stops_on_ctrl_c() {
        let dir = tempfile::tempdir().unwrap();
        let mut local = Local::start(dir.path());
        local.until("3 nodes are ready");
        for node in 1..=3 {
            local.until(&format!("node-{node} | "));
            assert!(
                local
                    .text()
                    .contains(&format!("redis-cli -p {}", local.port + node - 1))
            );
        }
        assert_eq!(
            local.text().matches("Ready to accept connections").count(),
            3,
            "{}",
            local.text()
        );

        let victim = pid_of(&local.text(), "node-2");
        signal(victim, "KILL");
        local.until("node-2 is dead: signal: 9 (SIGKILL); 2 nodes are left. To bring it back:");
        // The printed command must restart the killed node.
        let text = local.text();
        let command = text
            .lines()
            .find(|line| line.contains("--node-name node-2 --dir"))
            .unwrap()
            .trim()
            .to_owned();
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec {command}")]);
        let mut returned = Process::spawn(shell.stdout(Stdio::null()));
        returned.wait_until_ready(TIMEOUT, || local.answers(1));
        signal(local.process.pid(), "INT");
        let status = local.process.wait_for_the_end(TIMEOUT);
        assert_eq!(status.code(), Some(0), "{}", local.text());
        assert!(
            local.text().contains("All nodes have stopped."),
            "{}",
            local.text()
        );
        returned.kill();
        local.until_silent();
    }

    #[test]
    fn local_nodes_shut_down_when_their_parent_process_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let mut local = Local::start(dir.path());
        local.until("3 nodes are ready");
        local.process.kill();
        local.until_silent();
        // The data directories are unlocked and can be opened again.
        let mut again = Local::start(dir.path());
        again.until("3 nodes are ready");
        let status = again.process.terminate(TIMEOUT);
        assert_eq!(status.code(), Some(0), "{}", again.text());
    }
}

//! Runs a test in an arena: private network, mount and PID namespaces, in which the test binary re-executes itself. When that
//! process exits, the kernel removes all its processes, links, firewall rules and mounts.

use std::io::{BufRead, BufReader, Read, Write, stdin};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;

use super::program::without_settings;

/// The environment variable that holds the working directory. It is set only inside the namespaces.
const ARENA: &str = "FAULTS_ARENA";

/// Serializes fault tests, so that they do not compete for CPU.
static ALONE: Mutex<()> = Mutex::new(());

/// `unshare` flags to try in order. Users other than root need a user namespace.
const WAYS: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];

/// `unshare` flags that create a test's namespaces.
const NAMESPACES: [&str; 6] = [
    "--net",
    "--mount",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
];

/// A shell command that checks for every kernel feature that the tests need.
const PROBE: &str = "ip link add probe type bridge && ip link add one type veth peer name other \
                     && mount -t tmpfs -o size=1m probe /mnt \
                     && iptables -A INPUT -m statistic --mode random --probability 0.5 -j DROP \
                     && iptables -A INPUT -p tcp -j REJECT --reject-with tcp-reset";

/// Runs the body of the test named `test` in private namespaces, with a directory that is kept on failure.
pub fn within(test: &str, body: impl FnOnce(&Path)) {
    let _alone = ALONE
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    within_beside_others(test, body);
}

/// Like [`within`], for a test that mostly waits and so need not have the machine to itself.
pub fn within_beside_others(test: &str, body: impl FnOnce(&Path)) {
    if let Some(dir) = std::env::var_os(ARENA) {
        end_with_the_parent();
        return body(&PathBuf::from(dir));
    }
    let way = WAYS
        .into_iter()
        .find(|way| is_possible(way))
        .expect("this machine allows no network namespaces with bridge and iptables");
    let dir = tempfile::Builder::new()
        .prefix("faults-")
        .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
        .unwrap();
    if !run_again(way, test, dir.path()) {
        panic!(
            "{test} failed; logs and data of its nodes are in {}",
            dir.keep().display()
        );
    }
}

fn is_possible(way: &[&str]) -> bool {
    let mut probe = Command::new("unshare");
    probe.args(way).args(NAMESPACES).args(["sh", "-c", PROBE]);
    probe
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    probe.status().is_ok_and(|status| status.success())
}

/// Re-executes a test in new namespaces, and returns whether it passed.
fn run_again(way: &[&str], test: &str, dir: &Path) -> bool {
    let mut command = Command::new("unshare");
    command
        .args(way)
        .args(NAMESPACES)
        .arg(std::env::current_exe().unwrap());
    command
        .args([
            "--include-ignored",
            "--exact",
            test,
            "--nocapture",
            "--test-threads",
            "1",
        ])
        .env(ARENA, dir);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The child exits when this pipe closes.
    let _life = child.stdin.take();
    let (out, err) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
    let told = thread::spawn(move || {
        BufReader::new(err)
            .lines()
            .map_while(Result::ok)
            .for_each(|line| eprintln!("{line}"))
    });
    // Check that the test ran, because a filter that matches nothing also exits successfully.
    let mut has_run = false;
    for line in BufReader::new(out).lines().map_while(Result::ok) {
        has_run |= line.starts_with("test result: ok. 1 passed");
        println!("{line}");
    }
    let _ = told.join();
    child.wait().unwrap().success() && has_run
}

/// Exits when the parent closes stdin. As PID 1 of its namespace, this process ignores terminal signals.
fn end_with_the_parent() {
    thread::spawn(|| {
        let _ = stdin().read_to_end(&mut Vec::new());
        std::process::exit(101);
    });
}

/// Runs a tool that must succeed.
pub fn tool(program: &str, args: &[&str]) {
    tool_with(program, args, "");
}

/// Runs a tool that must succeed, with text on its standard input.
pub fn tool_with(program: &str, args: &[&str], input: &str) {
    let mut command = without_settings(Command::new(program));
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .unwrap_or_else(|error| panic!("{program}: {error}"));
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "{program} {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

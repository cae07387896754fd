//! `daemonize yes`: runs the node in the background. The starting command exits once the node accepts connections, so the next
//! line of a script can connect.
//!
//! Instead of forking like Redis, the program spawns itself with the same arguments. The parent waits for a ready message on the
//! child's standard error.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use super::output::eprint_line;
use redynamo_base::timeouts::cli::DAEMON_START_TIMEOUT;
use redynamo_config::Config;
use redynamo_runtime::supervisor::{READY, STARTER_VARIABLE, Supervisor};

/// Spawns the node in the background if `daemonize` is set. Returns `None` if this process must run the node itself. `words` are
/// the command-line arguments, and `stdin` is the text read from standard input.
pub fn begin(
    config: &Config,
    words: impl IntoIterator<Item = OsString>,
    stdin: &str,
) -> Option<Result<(), String>> {
    if !config.daemonize || Supervisor::detect(config.supervised).is_systemd() {
        return None;
    }
    if std::env::var_os(STARTER_VARIABLE).is_some() {
        // Fails only if the process has already detached from its terminal.
        let _ = rustix::process::setsid();
        return None;
    }
    if std::process::id() == 1 {
        eprint_line(
            "daemonize is ignored: a container exits with its first process, so the node stays in the foreground",
        );
        return None;
    }
    let started = start(words, stdin).and_then(|child| see_through(child, DAEMON_START_TIMEOUT));
    Some(started.map_err(|error| format!("The node did not start in the background: {error}")))
}

fn start(words: impl IntoIterator<Item = OsString>, stdin: &str) -> io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(words).env(STARTER_VARIABLE, "1");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    // Ignore a failed write: if the child has already exited, its standard error reports why.
    if let Some(mut input) = child.stdin.take() {
        let _ = input.write_all(stdin.as_bytes());
    }
    Ok(child)
}

/// Forwards the child's standard error until the child is ready, exits, or `timeout` elapses.
fn see_through(mut child: Child, timeout: Duration) -> io::Result<()> {
    let (sender, receiver) = channel();
    let stderr = BufReader::new(child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?);
    let mut lines = stderr.lines().map_while(Result::ok);
    std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
    let until = Instant::now() + timeout;
    loop {
        match receiver.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok(line) if line == READY => return Ok(()),
            Ok(line) => eprint_line(line),
            Err(RecvTimeoutError::Timeout) => {
                eprint_line(format_args!(
                    "The node, process {}, is still starting in the background: see its log",
                    child.id()
                ));
                return Ok(());
            }
            Err(RecvTimeoutError::Disconnected) => {
                return Err(io::Error::other(child.wait()?.to_string()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen_through(script: &str, timeout: Duration) -> io::Result<()> {
        let mut command = Command::new("sh");
        see_through(
            command
                .args(["-c", script])
                .stderr(Stdio::piped())
                .spawn()
                .unwrap(),
            timeout,
        )
    }

    #[test]
    fn daemonizing_parent_returns_on_node_readiness_node_exit_or_timeout() {
        let long = Duration::from_secs(60);
        assert!(seen_through(&format!("echo {READY} >&2; exec sleep 1"), long).is_ok());
        assert_eq!(
            seen_through("echo no room >&2; exit 3", long)
                .unwrap_err()
                .to_string(),
            "exit status: 3"
        );
        assert!(seen_through("exec sleep 1", Duration::from_millis(1)).is_ok());
    }
}

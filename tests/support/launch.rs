//! Runs nodes and other programs as child processes, which are killed when the test ends or panics.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::ports::free_base;

pub const NO_LIMIT: Duration = Duration::MAX;

/// A child process that can be started again after it ends. It is killed on drop.
#[derive(Default)]
pub struct Process {
    /// The last command, for failure messages.
    command: String,
    log: Option<PathBuf>,
    child: Option<Child>,
}

impl Process {
    /// Prepares a process that appends its output to `log`, without starting it.
    pub fn logging_to(log: PathBuf) -> Process {
        let mut process = Process::default();
        process.log = Some(log);
        process
    }

    /// Starts a process whose output goes where `command` directs it.
    pub fn spawn(command: &mut Command) -> Process {
        let mut process = Process::default();
        process.start(command);
        process
    }

    pub fn start(&mut self, command: &mut Command) {
        self.launch(command.stdin(Stdio::null()));
    }

    /// Starts the process, and returns a pipe to its standard input.
    pub fn start_with_input(&mut self, command: &mut Command) -> ChildStdin {
        self.launch(command.stdin(Stdio::piped()));
        self.child.as_mut().unwrap().stdin.take().unwrap()
    }

    fn launch(&mut self, command: &mut Command) {
        assert!(!self.runs(), "{} runs", self.command);
        if let Some(log) = &self.log {
            let log = File::options().create(true).append(true).open(log).unwrap();
            command.stdout(log.try_clone().unwrap()).stderr(log);
        }
        self.command = format!("{command:?}");
        let child = command.spawn();
        self.child = Some(child.unwrap_or_else(|error| panic!("{command:?}: {error}")));
    }

    /// Polls `is_ready`. Panics if the process exits first, or after `limit`.
    pub fn wait_until_ready(&mut self, limit: Duration, mut is_ready: impl FnMut() -> bool) {
        let began = Instant::now();
        while !is_ready() {
            if let Some(status) = self.ended() {
                self.fail(&format!("ended with {status}"));
            }
            if began.elapsed() > limit {
                self.fail("does not answer");
            }
            sleep(Duration::from_millis(10));
        }
    }

    /// Waits until the log contains `wanted`. Panics after `limit`.
    pub fn wait_until_it_says(&self, limit: Duration, wanted: &str) {
        if !holds_within(limit, 10, || self.log().contains(wanted)) {
            self.fail(&format!("does not say '{wanted}'"));
        }
    }

    /// Waits until the process exits. Kills it and panics after `limit`.
    pub fn wait_for_the_end(&mut self, limit: Duration) -> ExitStatus {
        assert!(self.runs(), "{} does not run", self.command);
        if !holds_within(limit, 5, || self.ended().is_some()) {
            self.kill();
            self.fail("does not end");
        }
        self.child.take().unwrap().wait().unwrap()
    }

    /// Sends SIGTERM and waits until the process exits.
    pub fn terminate(&mut self, limit: Duration) -> ExitStatus {
        assert!(send_signal(self.pid(), "TERM"));
        self.wait_for_the_end(limit)
    }

    /// Kills the process with SIGKILL, even if it is paused.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Returns whether the process was started, and has been neither killed nor waited for.
    pub fn runs(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the exit status if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().unwrap()
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    /// The log, across all restarts.
    pub fn log(&self) -> String {
        let bytes = self.log.as_ref().and_then(|log| fs::read(log).ok());
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    }

    /// Returns a memory figure of `/proc`, such as `VmRSS`, in bytes.
    pub fn memory(&self, name: &str) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        let line = status.lines().find(|line| line.starts_with(name))?;
        Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
    }

    fn fail(&self, why: &str) -> ! {
        panic!("{} {why}:\n{}", self.command, self.log())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A node or a Redis on a free port, with a temporary directory.
pub struct Scratch {
    pub process: Process,
    pub port: u16,
    _dir: TempDir,
}

impl Scratch {
    /// Starts a server, and waits until `is_ready` accepts its port.
    pub fn serve(command: &mut Command, is_ready: impl Fn(u16) -> bool) -> Scratch {
        let (port, _dir) = (free_base(1), tempfile::tempdir().unwrap());
        command.args(["--port", &port.to_string(), "--dir"]);
        let mut process = Process::spawn(command.arg(_dir.path()));
        process.wait_until_ready(NO_LIMIT, || is_ready(port));
        Scratch {
            process,
            port,
            _dir,
        }
    }
}

/// Polls a condition every `pause_ms`, and returns whether it held before `limit` had passed.
#[must_use]
pub fn holds_within(limit: Duration, pause_ms: u64, mut is_so: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !is_so() {
        if began.elapsed() > limit {
            return false;
        }
        sleep(Duration::from_millis(pause_ms));
    }
    true
}

/// Sends a signal by name, and returns whether that succeeded.
pub fn send_signal(pid: u32, name: &str) -> bool {
    let mut kill = Command::new("kill");
    kill.args([format!("-{name}"), pid.to_string()]);
    kill.status().is_ok_and(|status| status.success())
}

/// Returns whether every thread of a process is in one of the `states` of `/proc`. Always true without `/proc`.
pub fn threads_are(pid: u32, states: &[char]) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    threads.into_iter().flatten().flatten().all(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .is_none_or(|(_, state)| state.starts_with(states))
    })
}

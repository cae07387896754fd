//! Errors and delays of a running process's system calls, injected with strace.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::launch::Process;

const ATTACHES_WITHIN: Duration = Duration::from_secs(60);

pub const SYNCS: &str = "fsync,fdatasync";
/// Delays a system call for longer than the test's time limit. The unit is microseconds.
pub const HANGS: &str = "delay_enter=300000000";

/// An strace process that injects faults into a node's system calls. Dropping it sends SIGKILL, the only signal that strace
/// responds to during an injected delay. The traced process keeps running.
pub struct Injection(#[expect(dead_code, reason = "it is held to be dropped")] Process);

impl Injection {
    pub fn into(pid: u32, calls: &str, fault: &str, files: &[PathBuf]) -> Injection {
        let mut command = Command::new("strace");
        let (trace, inject) = (format!("trace={calls}"), format!("inject={calls}:{fault}"));
        command.args([
            "-f",
            "-qq",
            "-e",
            &trace,
            "-e",
            &inject,
            "-p",
            &pid.to_string(),
        ]);
        files.iter().for_each(|file| {
            command.arg("-P").arg(file);
        });
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = Process::spawn(&mut command);
        // strace attaches to one thread after the other.
        let has_untraced_thread = || {
            let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
            threads
                .filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
                .any(|status| status.contains("TracerPid:\t0\n"))
        };
        let began = Instant::now();
        while has_untraced_thread() {
            assert!(
                child.ended().is_none() && began.elapsed() < ATTACHES_WITHIN,
                "strace may not trace other processes here"
            );
            sleep(Duration::from_millis(10));
        }
        Injection(child)
    }
}

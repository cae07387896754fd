//! Runs the Redis server that receives exports: `REDYNAMO_EXPORT_TO`, or `redis-server` by default.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::process::{TIMEOUT, answers, free_ports};
use crate::wire::{Value, Wire};
use support::launch::Process;
use support::program::redis_server;

pub struct Redis {
    pub port: u16,
    process: Process,
    _dir: TempDir,
}

/// Returns a command for a Redis program, such as `redis-cli` for `"cli"`.
pub fn tool(name: &str) -> Command {
    let server = std::env::var("REDYNAMO_EXPORT_TO").unwrap_or_else(|_| "redis-server".to_owned());
    Command::new(format!("{}{name}", server.strip_suffix("server").unwrap()))
}

impl Redis {
    pub fn start(words: &[&str]) -> Redis {
        let [port] = free_ports();
        let dir = tempfile::tempdir().unwrap();
        let mut command = redis_server(tool("server").get_program());
        command.args(["--port", &port.to_string()]);
        command.args(["--sanitize-dump-payload", "yes"]);
        let mut process = Process::logging_to(dir.path().join("log"));
        process.start(command.args(words).current_dir(&dir));
        process.wait_until_ready(TIMEOUT, || answers(port));
        Redis {
            port,
            process,
            _dir: dir,
        }
    }

    /// Checks a file with `redis-check-rdb`, and starts a Redis that loads it.
    pub fn load(file: &Path) -> Redis {
        let checked = tool("check-rdb").arg(file).output().unwrap();
        let said = String::from_utf8_lossy(&checked.stdout);
        assert!(
            checked.status.success() && said.contains("Checksum OK"),
            "{said}"
        );
        let dir = file.parent().unwrap().to_str().unwrap();
        let name = file.file_name().unwrap().to_str().unwrap();
        Redis::start(&["--dir", dir, "--dbfilename", name])
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub fn wire(&self) -> Wire {
        Wire::to(self.port)
    }

    pub fn knows(&self, command: &str) -> bool {
        self.wire().call(&["COMMAND", "INFO", command]).items() != [Value::Nil]
    }

    pub fn is_valkey(&self) -> bool {
        self.wire()
            .say("INFO server")
            .text()
            .contains("valkey_version")
    }

    pub fn log(&self) -> String {
        self.process.log()
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.process.kill();
        if std::thread::panicking() {
            eprintln!("--- Redis said:\n{}", self.log());
        }
    }
}

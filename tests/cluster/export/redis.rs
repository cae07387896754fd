//! Runs the Redis server that receives exports: `REDYNAMO_EXPORT_TO`, or `redis-server` by default.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};

use tempfile::TempDir;

use crate::process::{eventually, free_ports, is_starting};
use crate::wire::{Value, Wire};

pub struct Redis {
    pub port: u16,
    child: Child,
    dir: TempDir,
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
        let mut command = tool("server");
        command.args([
            "--bind",
            "127.0.0.1",
            "--port",
            &port.to_string(),
            "--save",
            "",
        ]);
        command
            .args(["--sanitize-dump-payload", "yes"])
            .args(words)
            .current_dir(&dir);
        let child = command
            .stdout(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .expect("redis-server is not installed");
        let redis = Redis { port, child, dir };
        let ping = || Wire::open(port)?.try_call(&["PING"]);
        eventually("Redis answers", || {
            ping().is_ok_and(|answer| !is_starting(&answer))
        });
        redis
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
        self.child.id()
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
        String::from_utf8_lossy(&fs::read(self.dir.path().join("log")).unwrap()).into_owned()
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- Redis said:\n{}", self.log());
        }
    }
}

//! A source server and a running importer.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::process::{Node, TIMEOUT, eventually, free_ports, program, signal};
use crate::wire::{Value, Wire};
use support::launch::Process;
use support::program::redis_server;

pub fn setting(name: &str) -> Option<usize> {
    std::env::var(format!("REDYNAMO_IMPORT_{name}"))
        .ok()
        .map(|value| value.parse().unwrap())
}

/// Returns the default timeout plus one millisecond per key in `REDYNAMO_IMPORT_KEYS`.
pub fn time_limit() -> Duration {
    TIMEOUT + Duration::from_millis(setting("KEYS").unwrap_or(0) as u64)
}

/// Runs commands that are separated by `; ` and must succeed; returns the last reply.
pub fn run(wire: &mut Wire, lines: &str) -> Value {
    lines.split("; ").fold(Value::Nil, |_, line| {
        let reply = wire.say(line);
        assert!(!reply.is_error(), "{line:.80}: {reply:?}");
        reply
    })
}

pub struct Redis {
    pub port: u16,
    command: Command,
    process: Process,
    pub dir: TempDir,
}

impl Redis {
    pub fn start(words: &[&str]) -> Redis {
        let program = std::env::var("REDYNAMO_IMPORT_SERVER").unwrap_or("redis-server".into());
        Redis::start_program(&program, words)
    }

    pub fn start_program(program: &str, words: &[&str]) -> Redis {
        let ([port], dir) = (free_ports(), tempfile::tempdir().unwrap());
        let mut command = redis_server(program);
        command.args(["--port", &port.to_string()]);
        command.args(["--repl-diskless-sync-delay", "0"]);
        command.args(words).current_dir(&dir);
        let mut redis = Redis {
            port,
            command,
            process: Process::default(),
            dir,
        };
        redis.start_empty();
        redis
    }

    /// Three primaries with a third of the slots each.
    pub fn cluster() -> Vec<Redis> {
        let buses = free_ports::<3>().map(|port| port.to_string());
        let start =
            |bus: &String| Redis::start(&["--cluster-enabled", "yes", "--cluster-port", bus]);
        let all: Vec<Redis> = buses.iter().map(start).collect();
        // Primaries with equal epochs raise them at some later time, which may undo a failover.
        for (epoch, redis) in (1..).zip(&all) {
            redis.run(&format!("CLUSTER SET-CONFIG-EPOCH {epoch}"));
        }
        for (nth, (redis, slots)) in all
            .iter()
            .zip(["0 5461", "5462 10923", "10924 16383"])
            .enumerate()
        {
            let next = (nth + 1) % 3;
            redis.run(&format!(
                "CLUSTER ADDSLOTSRANGE {slots}; CLUSTER MEET 127.0.0.1 {} {}",
                all[next].port, buses[next]
            ));
        }
        eventually("the cluster is up", || {
            all.iter()
                .all(|one| one.run("CLUSTER INFO").text().contains("state:ok"))
        });
        all
    }

    pub fn wire(&self) -> Wire {
        Wire::to(self.port)
    }

    pub fn run(&self, lines: &str) -> Value {
        run(&mut self.wire(), lines)
    }

    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    pub fn info(&self, name: &str) -> String {
        let info = self.run("INFO").text();
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
            .unwrap()
            .to_owned()
    }

    pub fn version(&self) -> (u32, u32) {
        let numbers: Vec<u32> = self
            .info("redis_version")
            .split('.')
            .map(|part| part.parse().unwrap())
            .collect();
        (numbers[0], numbers[1])
    }

    pub fn has(&self, command: &str) -> bool {
        self.run(&format!("COMMAND INFO {command}")).items()[0] != Value::Nil
    }

    pub fn path(&self, file: &str) -> String {
        self.dir.path().join(file).display().to_string()
    }

    pub fn save(&self) -> String {
        self.run("SAVE");
        self.path("dump.rdb")
    }

    pub fn kill(&mut self) {
        self.process.kill();
    }

    pub fn start_empty(&mut self) {
        let _ = fs::remove_file(self.path("dump.rdb"));
        self.process.start(&mut self.command);
        self.process
            .wait_until_ready(TIMEOUT, || Wire::open(self.port).is_ok());
    }
}

/// A `redynamo import` process, killed on drop. Imports into one node share a working directory, so they can resume.
pub struct Importer {
    process: Process,
    out: PathBuf,
}

impl Importer {
    pub fn start(source: &str, node: &Node, words: &str) -> Importer {
        let out = node.dir.with_file_name("import.out");
        let mut command = program();
        command
            .args(["import", source, "--port", &node.port.to_string()])
            .args(words.split_whitespace());
        command
            .stdout(File::create(&out).unwrap())
            .stderr(File::create(out.with_extension("err")).unwrap());
        Importer {
            process: Process::spawn(command.current_dir(out.parent().unwrap())),
            out,
        }
    }

    pub fn signal(&self, name: &str) {
        signal(self.process.pid(), name);
    }

    fn said(&self) -> (String, String) {
        (
            fs::read_to_string(&self.out).unwrap(),
            fs::read_to_string(self.out.with_extension("err")).unwrap(),
        )
    }

    pub fn until(self, wanted: &str) -> Importer {
        self.until_times(wanted, 1)
    }

    pub fn until_times(mut self, wanted: &str, times: usize) -> Importer {
        let deadline = Instant::now() + time_limit();
        loop {
            let runs = self.process.ended().is_none();
            if self.said().0.matches(wanted).count() >= times {
                return self;
            }
            assert!(
                runs && Instant::now() < deadline,
                "no {wanted:?} in {:?}",
                self.said()
            );
            sleep(Duration::from_millis(20));
        }
    }

    pub fn caught_up(self) -> Importer {
        self.until("Caught up")
    }

    fn end(mut self, code: i32) -> (String, String) {
        let status = self.process.wait_for_the_end(TIMEOUT);
        assert_eq!(status.code(), Some(code), "{:?}", self.said());
        self.said()
    }

    /// Waits for a successful exit, and returns the standard output.
    pub fn succeeds(self) -> String {
        self.end(0).0
    }

    /// Waits until the import has caught up, stops it with SIGINT, and returns its output.
    pub fn switch(self) -> String {
        let importer = self.caught_up();
        importer.signal("INT");
        importer.until("Safe to switch:").succeeds()
    }

    /// Waits for a failure, and returns the error, which must be one line containing `with`.
    pub fn fails(self, with: &str) -> String {
        let error = self.end(1).1;
        assert!(
            error.lines().count() == 1 && error.contains(with),
            "{error}"
        );
        error
    }
}

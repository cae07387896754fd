//! A node process in a network namespace, with a fillable disk and an adjustable clock.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use super::arena::tool;
use super::net::{ADMIN_PORT, PEER_PORT, PORT, address, ip};
use super::program::{binary, locate, with_test_settings};
use super::wire::{Wire, page};
use support::launch::{NO_LIMIT, Process, holds_within, send_signal, threads_are};

/// The default of `disk-stall-timeout`.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(30);
const LONG_HANG: &str = "its disk will hang for longer than disk-stall-timeout";

/// The tmpfs size for nodes whose disk can be filled.
const SMALL_DISK: &str = "size=160m";

const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The subdirectories of `/usr/lib` to search for libfaketime.
const FAKETIME: [&str; 3] = ["x86_64-linux-gnu", "aarch64-linux-gnu", ""];

/// A node's directory and arguments, and its process while it runs.
pub struct Node {
    /// The node's index in the cluster, which determines its address.
    pub number: usize,
    pub name: String,
    home: PathBuf,
    namespace: PathBuf,
    log: PathBuf,
    small_disk: bool,
    faketime: PathBuf,
    /// Extra command-line arguments.
    pub words: Vec<String>,
    process: Process,
}

impl Node {
    /// Configures a node with a directory under `parent`, without starting it.
    pub fn new(
        number: usize,
        parent: &Path,
        namespace: PathBuf,
        small_disk: bool,
        words: &[&str],
    ) -> Node {
        let name = format!("node-{}", number + 1);
        let (home, log) = (parent.join(&name), parent.join(format!("{name}.log")));
        fs::create_dir(&home).unwrap();
        if small_disk {
            tool(
                "mount",
                &[
                    "-t",
                    "tmpfs",
                    "-o",
                    SMALL_DISK,
                    "small-disk",
                    home.to_str().unwrap(),
                ],
            );
        }
        let words = words.iter().map(|word| (*word).to_owned()).collect();
        let mut node = Node {
            number,
            name,
            home,
            namespace,
            process: Process::logging_to(log.clone()),
            log,
            small_disk,
            faketime: faketime().expect("libfaketime is not installed"),
            words,
        };
        node.set_clock(0);
        node
    }

    /// Starts the process without waiting for it to serve clients.
    pub fn start(&mut self) {
        self.note(&format!("started at {}", ip(self.number)));
        let mut command = with_test_settings(Command::new("nsenter"));
        command
            .arg(format!("--net={}", self.namespace.display()))
            .arg(binary());
        command.args([
            "--bind",
            &ip(self.number).to_string(),
            "--node-name",
            &self.name,
        ]);
        locate(&mut command, [PORT, PEER_PORT, ADMIN_PORT], &self.data());
        command.args([
            "--protected-mode",
            "no",
            "--cluster-secret",
            "between ourselves",
        ]);
        command
            .env("LD_PRELOAD", &self.faketime)
            .env("FAKETIME_TIMESTAMP_FILE", self.clock());
        command
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        self.process.start(command.args(&self.words));
    }

    /// Returns the exit status if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.process.ended()
    }

    /// Returns whether the last start failed on a full disk. That is acceptable, but a node that is already serving must survive
    /// a full disk.
    pub fn found_no_room_to_start(&self) -> bool {
        let log = self.log();
        let life = log.rsplit("---- started").next().unwrap_or_default();
        life.ends_with("No space left on device (os error 28)\n")
            && !life.contains("Ready to accept connections")
    }

    pub fn note_hung_disk(&self, time: Duration) {
        if time > DISK_STALL_TIMEOUT {
            self.note(LONG_HANG);
        }
    }

    /// Returns whether the process exited as it should, after its disk was made to hang for longer than `disk-stall-timeout`.
    pub fn gave_up_hung_disk(&self) -> bool {
        let log = self.log();
        let life = log.rsplit("---- started").next().unwrap_or_default();
        life.contains(LONG_HANG) && life.contains("a write to the store is hanging")
    }

    /// Returns whether the process last exited because the node had left or been removed from the cluster.
    pub fn has_left(&self) -> bool {
        let log = self.log();
        let life = log.rsplit("---- started").next().unwrap_or_default();
        [
            "this node has left its cluster",
            "was removed from its cluster",
        ]
        .iter()
        .any(|why| life.contains(why))
    }

    pub fn pid(&self) -> Option<u32> {
        self.runs().then(|| self.process.pid())
    }

    pub fn runs(&self) -> bool {
        self.process.runs()
    }

    /// Kills the process with SIGKILL, even if it is paused.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends SIGTERM, and waits until the process has exited.
    pub fn stop(&mut self) {
        assert!(self.process.terminate(NO_LIMIT).success());
    }

    /// Sends SIGSTOP, and waits until all threads have stopped.
    pub fn pause(&self) {
        self.signal("STOP");
        let Some(pid) = self.pid() else { return };
        let has_stopped = || threads_are(pid, &['T', 'Z', 'X']);
        let stops = holds_within(Duration::from_secs(120), 1, has_stopped);
        assert!(stops, "the process does not stop");
    }

    pub fn go_on(&self) {
        self.signal("CONT");
    }

    fn signal(&self, name: &str) {
        if let Some(pid) = self.pid() {
            // Ignore failure: the process may just have exited, which is detected elsewhere.
            send_signal(pid, name);
        }
    }

    /// Swaps addresses and join lists with another node. Both nodes must be stopped.
    pub fn swap_addresses(&mut self, other: &mut Node) {
        assert!(!self.runs() && !other.runs());
        std::mem::swap(&mut self.number, &mut other.number);
        std::mem::swap(&mut self.namespace, &mut other.namespace);
        std::mem::swap(&mut self.words, &mut other.words);
    }

    /// Deletes the data directory. The node must be stopped.
    pub fn wipe(&mut self) {
        assert!(!self.runs(), "{} runs", self.name);
        let _ = fs::remove_dir_all(self.data());
    }

    /// Saves a copy of the data directory. The node must be stopped.
    pub fn take_snapshot(&self) {
        assert!(!self.runs(), "{} runs", self.name);
        self.drop_snapshot();
        copy(&self.data(), &self.snapshot());
    }

    pub fn drop_snapshot(&self) {
        let _ = fs::remove_dir_all(self.snapshot());
    }

    pub fn has_snapshot(&self) -> bool {
        self.snapshot().exists()
    }

    /// Restores the data directory from the snapshot. The node must be stopped.
    pub fn roll_back(&mut self) {
        self.wipe();
        copy(&self.snapshot(), &self.data());
    }

    /// Fills the node's tmpfs completely.
    pub fn fill_disk(&self) {
        assert!(
            self.small_disk,
            "{} has no disk that could be filled",
            self.name
        );
        let mut ballast = File::create(self.ballast()).unwrap();
        while ballast.write_all(&[0; 1 << 16]).is_ok() {}
        // Fill the remainder of the last block.
        while ballast.write_all(&[0; 64]).is_ok() {}
    }

    /// Fills the node's tmpfs until at most `left` bytes are free.
    pub fn nearly_fill_disk(&self, left: u64) {
        assert!(self.small_disk, "{} has no small disk", self.name);
        let free = || rustix::fs::statvfs(&self.home).map_or(0, |it| it.f_bavail * it.f_frsize);
        let mut ballast = File::create(self.ballast()).unwrap();
        while free() > left && ballast.write_all(&[0; 1 << 16]).is_ok() {}
    }

    pub fn free_disk(&self) {
        let _ = fs::remove_file(self.ballast());
    }

    pub fn has_small_disk(&self) -> bool {
        self.small_disk
    }

    /// Sets the offset of the node's wall clock in milliseconds.
    pub fn set_clock(&mut self, ms: i64) {
        let sign = if ms < 0 { '-' } else { '+' };
        let whole = ms.unsigned_abs();
        let next = self.clock().with_extension("next");
        fs::write(
            &next,
            format!("{sign}{}.{:03}\n", whole / 1000, whole % 1000),
        )
        .unwrap();
        fs::rename(next, self.clock()).unwrap();
    }

    /// Copies the data directory out of the tmpfs, so that it can be inspected after the test.
    pub fn keep_data(&self) {
        if self.small_disk {
            self.free_disk();
            copy(&self.data(), &self.home.with_extension("data"));
        }
    }

    /// The node's log, across all restarts.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Appends a marker line to the node's log.
    pub fn note(&self, line: &str) {
        let log = File::options().create(true).append(true).open(&self.log);
        let _ = log.and_then(|mut log| writeln!(log, "---- {line}"));
    }

    pub fn wire(&self, timeout: Duration) -> std::io::Result<Wire> {
        Wire::dial(address(self.number), timeout)
    }

    /// Returns whether the node reports that it has caught up and accepts writes.
    pub fn is_ready(&self) -> bool {
        self.page("/metrics")
            .is_ok_and(|page| page.contains("\nredynamo_ready 1\n"))
    }

    /// Returns the full HTTP response for `path` on the admin port.
    pub fn page(&self, path: &str) -> std::io::Result<String> {
        page((ip(self.number), ADMIN_PORT), path, ADMIN_TIMEOUT)
    }

    pub fn data(&self) -> PathBuf {
        self.home.join("data")
    }

    fn snapshot(&self) -> PathBuf {
        self.home.with_extension("snapshot")
    }

    fn ballast(&self) -> PathBuf {
        self.home.join("ballast")
    }

    fn clock(&self) -> PathBuf {
        self.home.with_extension("clock")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            self.keep_data();
        }
        if self.small_disk {
            let _ = Command::new("umount").arg(&self.home).status();
        }
    }
}

fn copy(from: &Path, to: &Path) {
    // Write-ahead log segments are sparse files.
    let _ = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .arg(from)
        .arg(to)
        .status();
}

fn faketime() -> Option<PathBuf> {
    let places = FAKETIME.iter().map(|place| {
        Path::new("/usr/lib")
            .join(place)
            .join("faketime/libfaketimeMT.so.1")
    });
    places.into_iter().find(|place| place.exists())
}

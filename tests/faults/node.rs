//! A node process in a network namespace, with a fillable disk and an adjustable clock.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use super::arena::tool;
use super::net::{ADMIN_PORT, PEER_PORT, PORT, address, ip};
use super::program::with_test_settings;
use super::wire::Wire;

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
    child: Option<Child>,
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
            log,
            small_disk,
            faketime: faketime().expect("libfaketime is not installed"),
            words,
            child: None,
        };
        node.set_clock(0);
        node
    }

    /// Starts the process without waiting for it to serve clients.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "{} runs", self.name);
        let mut log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap();
        let _ = writeln!(log, "---- started at {}", ip(self.number));
        let mut command = with_test_settings(Command::new("nsenter"));
        command
            .arg(format!("--net={}", self.namespace.display()))
            .arg(super::program::program().get_program());
        command.args([
            "--bind",
            &ip(self.number).to_string(),
            "--node-name",
            &self.name,
        ]);
        command.args([
            "--port",
            &PORT.to_string(),
            "--peer-port",
            &PEER_PORT.to_string(),
        ]);
        command.args(["--admin-port", &ADMIN_PORT.to_string()]);
        command.args([
            "--protected-mode",
            "no",
            "--cluster-secret",
            "between ourselves",
        ]);
        command.arg("--dir").arg(self.data()).args(&self.words);
        command
            .env("LD_PRELOAD", &self.faketime)
            .env("FAKETIME_TIMESTAMP_FILE", self.clock());
        command
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    /// Returns the exit status if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child
            .as_mut()
            .and_then(|child| child.try_wait().unwrap())
    }

    /// Returns whether the last start failed on a full disk. That is acceptable, but a node that is already serving must survive
    /// a full disk.
    pub fn found_no_room_to_start(&self) -> bool {
        let log = self.log();
        let life = log.rsplit("---- started").next().unwrap_or_default();
        life.ends_with("No space left on device (os error 28)\n")
            && !life.contains("Ready to accept connections")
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
        self.child.as_ref().map(Child::id)
    }

    pub fn runs(&self) -> bool {
        self.child.is_some()
    }

    /// Kills the process with SIGKILL, even if it is paused.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            child.wait().unwrap();
        }
    }

    /// Sends SIGTERM, and waits until the process has exited.
    pub fn stop(&mut self) {
        self.signal("TERM");
        assert!(self.child.take().unwrap().wait().unwrap().success());
    }

    /// Sends SIGSTOP, and waits until all threads have stopped.
    pub fn pause(&self) {
        self.signal("STOP");
        let Some(child) = &self.child else { return };
        let runs = |thread: &std::fs::DirEntry| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(") ")
                .is_some_and(|(_, state)| !state.starts_with(['T', 'Z', 'X']))
        };
        let threads = || {
            std::fs::read_dir(format!("/proc/{}/task", child.id()))
                .into_iter()
                .flatten()
                .flatten()
        };
        let began = std::time::Instant::now();
        while threads().any(|thread| runs(&thread)) {
            assert!(began.elapsed().as_secs() < 120, "the process does not stop");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn go_on(&self) {
        self.signal("CONT");
    }

    fn signal(&self, name: &str) {
        if let Some(child) = &self.child {
            // Ignore failure: the process may just have exited, which is detected elsewhere.
            let _ = Command::new("kill")
                .args([&format!("-{name}"), &child.id().to_string()])
                .status();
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
        assert!(self.child.is_none(), "{} runs", self.name);
        let _ = fs::remove_dir_all(self.data());
    }

    /// Saves a copy of the data directory. The node must be stopped.
    pub fn take_snapshot(&self) {
        assert!(self.child.is_none(), "{} runs", self.name);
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
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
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
        let mut stream =
            TcpStream::connect_timeout(&(ip(self.number), ADMIN_PORT).into(), ADMIN_TIMEOUT)?;
        stream.set_read_timeout(Some(ADMIN_TIMEOUT))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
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

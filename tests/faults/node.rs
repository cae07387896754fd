//! A node as a process in a namespace, with a disk that can fill up and a clock that can be wrong.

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

/// Room for a node's data where the disk is to fill up.
const SMALL_DISK: &str = "size=160m";

/// How long a node may take to say how it is.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Where Debian has it, by architecture.
const FAKETIME: [&str; 3] = ["x86_64-linux-gnu", "aarch64-linux-gnu", ""];

/// A node's directory and arguments, and its process while it runs.
pub struct Node {
    /// Its place in the cluster, which decides its address.
    pub number: usize,
    pub name: String,
    home: PathBuf,
    namespace: PathBuf,
    log: PathBuf,
    small_disk: bool,
    faketime: PathBuf,
    /// Directives besides those of its place.
    pub words: Vec<String>,
    child: Option<Child>,
}

impl Node {
    /// A node that is not running yet, below `parent`.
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

    /// Starts the process; whether it serves is not waited for.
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

    /// Its exit status, if it has ended by itself.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child
            .as_mut()
            .and_then(|child| child.try_wait().unwrap())
    }

    /// Whether its last life ended before it served, since its disk was full: one line says so, and
    /// its supervisor starts it again. Once it serves it must outlive that.
    pub fn found_no_room_to_start(&self) -> bool {
        let log = self.log();
        let life = log.rsplit("---- started").next().unwrap_or_default();
        life.ends_with("No space left on device (os error 28)\n")
            && !life.contains("Ready to accept connections")
    }

    /// Whether its last life ended since it is no member any more: it has left, or was killed before it knew that it had.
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

    pub fn runs(&self) -> bool {
        self.child.is_some()
    }

    /// SIGKILL, which a paused process hears too.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            child.wait().unwrap();
        }
    }

    /// Returns when none of its threads runs any more.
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
            // It may just have ended by itself, which others notice.
            let _ = Command::new("kill")
                .args([&format!("-{name}"), &child.id().to_string()])
                .status();
        }
    }

    /// Exchanges addresses with another node, and the lists of addresses to join. Neither must run.
    pub fn swap_addresses(&mut self, other: &mut Node) {
        assert!(!self.runs() && !other.runs());
        std::mem::swap(&mut self.number, &mut other.number);
        std::mem::swap(&mut self.namespace, &mut other.namespace);
        std::mem::swap(&mut self.words, &mut other.words);
    }

    /// Loses all data; it must not run.
    pub fn wipe(&mut self) {
        assert!(self.child.is_none(), "{} runs", self.name);
        let _ = fs::remove_dir_all(self.data());
    }

    /// Keeps a copy of its data as it is now; it must not run.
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

    /// Puts its data back to what they were; it must not run.
    pub fn roll_back(&mut self) {
        self.wipe();
        copy(&self.snapshot(), &self.data());
    }

    /// Takes all room that is left on its disk, which must be a small one.
    pub fn fill_disk(&self) {
        assert!(
            self.small_disk,
            "{} has no disk that could be filled",
            self.name
        );
        let mut ballast = File::create(self.ballast()).unwrap();
        while ballast.write_all(&[0; 1 << 16]).is_ok() {}
        // Whatever is left of the last block.
        while ballast.write_all(&[0; 64]).is_ok() {}
    }

    /// Takes all but so many bytes of that room.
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

    /// How far its wall clock is off, in milliseconds.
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

    /// Data and ballast; the data must outlive a small disk.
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

    /// Writes a line into its log.
    pub fn note(&self, line: &str) {
        let log = File::options().create(true).append(true).open(&self.log);
        let _ = log.and_then(|mut log| writeln!(log, "---- {line}"));
    }

    pub fn wire(&self, timeout: Duration) -> std::io::Result<Wire> {
        Wire::dial(address(self.number), timeout)
    }

    /// Whether it holds what it should and its store takes writes, as it says itself.
    pub fn is_ready(&self) -> bool {
        self.page("/metrics")
            .is_ok_and(|page| page.contains("\nredynamo_ready 1\n"))
    }

    /// The whole answer of its admin port.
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
    // Write-ahead log segments are mostly holes.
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

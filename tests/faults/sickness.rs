//! Faults that leave a node running, or from which it returns. See rule 25 (leadership).

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::cluster::Cluster;
use super::injection::{HANGS, Injection, SYNCS};
use super::net::{Cut, Layer};

/// For how long a process stands still and runs, in milliseconds.
const STARVED: (u64, u64) = (190, 10);
const FLAPPING: (u64, u64) = (3_000, 3_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sickness {
    Paused,
    /// All its packets to and from other nodes are lost.
    Isolated,
    /// It responds to the other nodes, but cannot connect to them.
    CannotConnect,
    /// It connects to the other nodes, but they cannot connect to it.
    CannotBeReached,
    /// Writes and syncs of its log hang.
    HungDisk,
    /// Writes and syncs of its log take 300 ms.
    SlowDisk,
    /// It gets a twentieth of its CPU time.
    Starved,
    /// It hangs for longer than the failure timeout, again and again.
    Flapping,
    /// It restarts with its clock an hour ahead.
    WrongClockAtStart,
}

impl Sickness {
    pub const ALL: [Sickness; 9] = [
        Sickness::Paused,
        Sickness::Isolated,
        Sickness::CannotConnect,
        Sickness::CannotBeReached,
        Sickness::HungDisk,
        Sickness::SlowDisk,
        Sickness::Starved,
        Sickness::Flapping,
        Sickness::WrongClockAtStart,
    ];
}

/// A sickness in progress.
pub struct Sick {
    pub node: usize,
    cause: Cause,
}

enum Cause {
    Cut(u64),
    Injection(Injection),
    /// A thread that stops and continues the process until the sender is dropped.
    Stutter(mpsc::Sender<()>, JoinHandle<()>),
    Clock,
}

impl Sick {
    /// Makes a running node sick.
    pub fn begin(cluster: &mut Cluster, node: usize, sickness: Sickness) -> Sick {
        let pid = cluster.nodes[node].pid().unwrap();
        let others = (0..cluster.len()).filter(|other| *other != node);
        let (from, to): (Vec<_>, Vec<_>) = others.map(|it| ((node, it), (it, node))).unzip();
        let mut cut = |ways, cut| Cause::Cut(cluster.net.cut(Layer { ways, cut }));
        let cause = match sickness {
            Sickness::Paused => stutter(pid, (3_600_000, 0)),
            Sickness::Starved => stutter(pid, STARVED),
            Sickness::Flapping => stutter(pid, FLAPPING),
            Sickness::Isolated => cut([from, to].concat(), Cut::Swallow),
            Sickness::CannotConnect => cut(from, Cut::Calls),
            Sickness::CannotBeReached => cut(to, Cut::Calls),
            Sickness::HungDisk | Sickness::SlowDisk => {
                let delay = if sickness == Sickness::HungDisk {
                    HANGS
                } else {
                    "delay_enter=300000"
                };
                let log = std::fs::read_dir(cluster.nodes[node].data().join("journal")).unwrap();
                let log = Vec::from_iter(log.flatten().map(|entry| entry.path()));
                let calls = format!("write,writev,pwrite64,pwritev,{SYNCS}");
                Cause::Injection(Injection::into(pid, &calls, delay, &log))
            }
            Sickness::WrongClockAtStart => {
                let node = &mut cluster.nodes[node];
                node.kill();
                node.set_clock(3_600_000);
                node.start();
                Cause::Clock
            }
        };
        Sick { node, cause }
    }

    pub fn end(self, cluster: &mut Cluster) {
        match self.cause {
            Cause::Cut(cut) => cluster.net.mend(cut),
            Cause::Injection(injection) => drop(injection),
            Cause::Stutter(goes_on, thread) => {
                drop(goes_on);
                thread.join().unwrap();
            }
            Cause::Clock => cluster.nodes[self.node].set_clock(0),
        }
    }
}

fn stutter(pid: u32, (stands_ms, runs_ms): (u64, u64)) -> Cause {
    let (goes_on, ended) = mpsc::channel();
    // The process may have exited, which is detected elsewhere.
    let signal = move |signal| _ = kill_process(Pid::from_raw(pid as i32).unwrap(), signal);
    let thread = spawn(move || {
        let lasts =
            |ms| ended.recv_timeout(Duration::from_millis(ms)) == Err(RecvTimeoutError::Timeout);
        loop {
            signal(Signal::STOP);
            let is_sick = lasts(stands_ms);
            signal(Signal::CONT);
            if !is_sick || !lasts(runs_ms) {
                return;
            }
        }
    });
    Cause::Stutter(goes_on, thread)
}

//! Runs the workload in a child process under strace, injects a fault, and parses the recorded system calls.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::CHILD;
use super::workload::{Plan, WorkloadReport};
use redynamo_base::rng::Rng;

/// The system calls to record. A question mark denotes a call that some architectures lack.
const RECORDED: &str = "?open,openat,close,lseek,write,pwrite64,ftruncate,fsync,fdatasync,?rename,?renameat,renameat2,\
    ?unlink,unlinkat,?rmdir,?mkdir,mkdirat,?readlink,readlinkat";

/// The number of initial opens and writes that never fail. Faults apply to every thread, and the test harness's own calls must
/// succeed.
pub(super) const SPARED_CALLS: u64 = 20;

/// A recorded system call. All variants except `Failed` succeeded.
#[derive(Debug)]
pub(super) enum Call {
    Open {
        name: Name,
        fd: u64,
        creates: bool,
        truncates: bool,
    },
    Close(u64),
    Seek(u64, usize),
    /// A write: descriptor, offset (`None` for the current position) and data.
    Write(u64, Option<usize>, Vec<u8>),
    Truncate(u64, usize),
    Sync(u64),
    Rename(Name, Name),
    Remove(Name),
    MakeDir(Name),
    /// A call with an injected failure. `sync_of` is its descriptor if it was a sync.
    Failed {
        sync_of: Option<u64>,
    },
    Note(WorkloadReport),
}

/// A path, and the descriptor of the directory that it is relative to.
#[derive(Debug)]
pub(super) struct Name(pub Option<u64>, pub String);

/// The recorded system calls of one process.
#[derive(Debug, Default)]
pub(super) struct SyscallTrace {
    pub(crate) calls: Vec<Call>,
    /// How often each system call was made.
    counts: BTreeMap<String, u64>,
}

/// A fault injection expression in strace's syntax.
#[derive(Debug)]
pub(super) struct Fault(String);

impl Fault {
    /// Picks a random system call failure to inject, or none. `last`, the previous process's trace, indicates how many calls
    /// there are to choose from.
    pub fn pick_random(rng: &mut Rng, last: &SyscallTrace) -> Option<Fault> {
        let (calls, effect, times) = match rng.below(10) {
            0 => return None,
            1 | 2 => ("fsync", "error=EIO:signal=SIGKILL", 1),
            3 | 4 => ("fsync", "error=EIO", 1),
            5 => ("fdatasync", "error=EIO", 1),
            6 | 7 => ("write", "error=ENOSPC", 1 + rng.below(6)),
            8 => ("openat", "error=ENOSPC", 1),
            _ if rng.chance(0.5) => ("?rename,?renameat,renameat2", "error=EIO", 1),
            _ => ("?unlink,unlinkat", "error=EIO", 1),
        };
        let names = calls.split(',').map(|name| name.trim_start_matches('?'));
        let count = names.filter_map(|name| last.counts.get(name)).max();
        let spared = if matches!(calls, "openat" | "write") {
            SPARED_CALLS
        } else {
            0
        };
        // Pick the first system call that will fail, within the number of calls that the previous process made. If that number is
        // unknown, pick an early call, made while the data directory is set up.
        let first = spared + 1 + rng.below(count.map_or(100, |count| count.saturating_sub(spared)));
        let until = first + times - 1;
        Some(Fault(format!(
            "inject={calls}:{effect}:when={first}..{until}"
        )))
    }

    pub fn kills(&self) -> bool {
        self.0.contains("SIGKILL")
    }
}

impl SyscallTrace {
    /// Runs a child process to completion and parses its strace output, which is written to `file`.
    pub(crate) fn trace_child(plan: &Plan, fault: Option<&Fault>, file: &Path) -> SyscallTrace {
        let mut strace = Command::new("strace");
        strace.args([
            "-f",
            "-qq",
            "-xx",
            "-s",
            "1000000",
            "-e",
            "signal=none",
            "-o",
        ]);
        strace.arg(file).args(["-e", &format!("trace={RECORDED}")]);
        if !fault.is_some_and(Fault::kills) {
            // seccomp-bpf stops the child only for traced calls, but does not support signal injection.
            strace.arg("--seccomp-bpf");
        }
        strace.args(fault.iter().flat_map(|fault| ["-e", &fault.0]));
        strace.arg(std::env::current_exe().unwrap());
        strace.args(["--exact", CHILD, "--ignored", "--nocapture"]);
        plan.put_into_environment(&mut strace);
        strace.stdout(Stdio::null()).status().expect("strace runs");
        let mut record = SyscallTrace::default();
        let text = fs::read_to_string(file).unwrap();
        // strace counts calls per thread, so keep only the workload thread, which is identified by its progress notes.
        let lines = text.lines().filter_map(|line| line.split_once(' '));
        let noted = lines
            .clone()
            .find(|(_, call)| matches!(parse(call), Some((_, Some(Call::Note(_))))));
        let thread = noted.map(|(thread, _)| thread);
        let own = lines.filter(|(id, _)| Some(*id) == thread);
        let own = join_interrupted_calls(own.map(|(_, call)| call));
        for (name, call) in own.iter().filter_map(|call| parse(call)) {
            *record.counts.entry(name.to_owned()).or_default() += 1;
            record.calls.extend(call);
        }
        record
    }
}

/// strace ends a thread's line early if another thread makes a call meanwhile, and prints the rest on a later one.
fn join_interrupted_calls<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let (mut calls, mut begun) = (Vec::new(), "");
    for line in lines {
        if let Some(start) = line.strip_suffix(" <unfinished ...>") {
            begun = start;
        } else if let Some((_, rest)) = line.split_once(" resumed>") {
            calls.push(format!("{begun}{rest}"));
        } else {
            calls.push(line.to_owned());
        }
    }
    calls
}

/// Parses an strace line of the form `name(arguments) = result`. Yields no `Call` for a system call that is unfinished, or that
/// failed with an error which the test did not inject.
fn parse(line: &str) -> Option<(&str, Option<Call>)> {
    let (call, result) = line.trim_start().rsplit_once(" = ")?;
    let (name, arguments) = call.trim_end().strip_suffix(')')?.split_once('(')?;
    let mut arguments: Vec<&str> = arguments.split(", ").collect();
    // Normalize legacy calls to the arguments of their `*at` variants.
    match name {
        "open" | "unlink" | "rmdir" | "mkdir" | "readlink" => arguments.insert(0, "AT_FDCWD"),
        "rename" => arguments = vec!["AT_FDCWD", arguments[0], "AT_FDCWD", arguments[1]],
        _ => {}
    }
    let fd = || arguments[0].parse::<u64>().unwrap();
    let size = |at: usize| arguments[at].parse::<usize>().unwrap();
    let text = |at: usize| String::from_utf8(unhex(arguments[at])).unwrap();
    let name_at = |at: usize| Name(arguments[at].parse().ok(), text(at + 1));
    let written = |len: u64| unhex(arguments[1])[..len as usize].to_vec();
    let call = match (name, result.parse::<u64>()) {
        ("readlink" | "readlinkat", _) => WorkloadReport::parse(&text(1)).map(Call::Note),
        _ if result.ends_with("(INJECTED)") => Some(Call::Failed {
            sync_of: name.ends_with("sync").then(fd),
        }),
        (_, Err(_)) => None,
        ("open" | "openat", Ok(fd)) => Some(Call::Open {
            name: name_at(0),
            fd,
            creates: arguments[2].contains("O_CREAT"),
            truncates: arguments[2].contains("O_TRUNC"),
        }),
        ("close", _) => Some(Call::Close(fd())),
        ("lseek", Ok(at)) => Some(Call::Seek(fd(), at as usize)),
        ("write", Ok(len)) => Some(Call::Write(fd(), None, written(len))),
        ("pwrite64", Ok(len)) => Some(Call::Write(fd(), Some(size(3)), written(len))),
        ("ftruncate", _) => Some(Call::Truncate(fd(), size(1))),
        ("fsync" | "fdatasync", _) => Some(Call::Sync(fd())),
        ("rename" | "renameat" | "renameat2", _) => Some(Call::Rename(name_at(0), name_at(2))),
        ("unlink" | "unlinkat" | "rmdir", _) => Some(Call::Remove(name_at(0))),
        ("mkdir" | "mkdirat", _) => Some(Call::MakeDir(name_at(0))),
        _ => panic!("unknown: {line}"),
    };
    Some((name, call))
}

/// Decodes a quoted, hex-escaped string such as `"\x01\x02"`.
fn unhex(quoted: &str) -> Vec<u8> {
    let digit = |digit: u8| (digit & 0xf) + 9 * (digit >> 6);
    let bytes = quoted.as_bytes()[1..].as_chunks::<4>().0.iter();
    bytes.map(|it| (digit(it[2]) << 4) | digit(it[3])).collect()
}

#[test]
fn a_call_that_another_thread_has_interrupted_is_recorded() {
    let lines = [" fsync(7 <unfinished ...>", " <... fsync resumed>) = 0"];
    let calls = join_interrupted_calls(lines.into_iter());
    let calls = Vec::from_iter(calls.iter().filter_map(|it| parse(it)?.1));
    assert!(matches!(calls[..], [Call::Sync(7)]), "{calls:?}");
}

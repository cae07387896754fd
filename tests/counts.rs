//! What one operation of each kind costs a single node, in counts that do not depend on the machine. `--nocapture` prints them.
//!
//! The node runs in this process, whose allocator counts. Each figure is the least of several samples, which leaves out periodic work.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test")]

use std::alloc::System;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use redynamo::base::tally;
use redynamo::cli::{self, Invocation, Surroundings};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const SAMPLES: usize = 10;
const OPERATIONS_OF_SAMPLE: usize = 50;

/// Commands that are sent together, in which `#` is a serial number and `~` a long list of floats. Then their allocations, the bytes
/// that they write to files, the system calls for that, and the bytes copied, rows encoded and hashes of [`tally`].
const COSTS: [(&str, [usize; 6]); 17] = [
    ("SET page:# value EX 600", [13, 125, 1, 53, 1, 6]),
    ("GET page:#", [2, 0, 0, 53, 0, 4]),
    (
        "MGET page:# page:1000 page:1001 page:1002",
        [21, 0, 0, 212, 0, 16],
    ),
    ("INCR visits", [9, 117, 1, 74, 1, 6]),
    (
        "MULTI\nHSET login:# a 1 b 2 c 3\nEXPIRE login:# 600\nSADD team #\nEXEC",
        [102, 492, 1, 345, 6, 24],
    ),
    (
        "HGETALL login:#\nEXPIRE login:# 600",
        [23, 160, 1, 304, 1, 14],
    ),
    (
        "ZINCRBY scores 1 player\nZREVRANK scores player",
        [33, 322, 1, 550, 3, 22],
    ),
    (
        "RPUSH ready #\nLMOVE ready busy LEFT RIGHT\nLREM busy 1 #",
        [105, 190, 1, 544, 8, 42],
    ),
    (
        "EVAL redis.call('RPUSH',KEYS[1],ARGV[1]);redis.call('LMOVE',KEYS[1],KEYS[2],'LEFT','RIGHT');\
         redis.call('LREM',KEYS[2],1,ARGV[1]) 2 ready busy #",
        [149, 194, 1, 251, 4, 20],
    ),
    (
        "XADD feed * a 1\nXREADGROUP GROUP readers one STREAMS feed >",
        [113, 594, 1, 846, 8, 35],
    ),
    // Hundreds of entries are pending by now.
    (
        "XADD feed * a 1\nXREADGROUP GROUP readers one CLAIM 600000 STREAMS feed >",
        [131, 615, 1, 1267, 8, 38],
    ),
    (
        "JSON.SET user:# $ {\"a\":[1,2,3],\"b\":\"c\"}\nJSON.GET user:#",
        [113, 538, 1, 928, 7, 41],
    ),
    (
        "JSON.SET row:# $ [1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16]",
        [161, 1334, 1, 1273, 18, 74],
    ),
    ("JSON.GET row:1000", [2, 0, 0, 38, 0, 7]),
    ("BF.ADD seen #", [61, 559, 1, 1078, 3, 20]),
    // These come last, because the flushes that they cause would outlast all samples of a small command.
    (
        "JSON.SET embedding:# $ [~0.5]",
        [4417, 67385, 3, 73259, 770, 3082],
    ),
    (
        "JSON.SET wide:# $ [~~0.5]",
        [8710, 127_354, 3, 139_286, 1537, 6151],
    ),
];

fn counts() -> [usize; 6] {
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    let field = |name| {
        io.lines()
            .find_map(|it| it.strip_prefix(name)?.parse().ok())
            .unwrap()
    };
    let (heap, [copied, rows, hashes]) = (ALLOCATOR.stats(), tally::counts());
    [
        heap.allocations + heap.reallocations,
        field("wchar: "),
        field("syscw: "),
        copied,
        rows,
        hashes,
    ]
}

fn encode(commands: &str) -> String {
    let bulk = |word: &str| format!("${}\r\n{word}\r\n", word.len());
    let request = |line: &str| {
        format!(
            "*{}\r\n{}",
            line.split(' ').count(),
            String::from_iter(line.split(' ').map(bulk))
        )
    };
    let commands = commands.replace('~', &"0.25,".repeat(767));
    commands.lines().chain(["PING"]).map(request).collect()
}

/// Sends commands that end with `PING`, and reads the replies into `line`, which needs no allocation.
fn exchange(client: &mut BufReader<UnixStream>, commands: &str, line: &mut String) {
    client.get_mut().write_all(commands.as_bytes()).unwrap();
    loop {
        line.clear();
        assert!(
            client.read_line(line).unwrap() > 0 && !line.starts_with('-'),
            "{commands}{line}"
        );
        if line.starts_with("+PONG") {
            return;
        }
    }
}

#[test]
fn no_operation_costs_a_fifth_more_than_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let (data, socket) = (dir.path().join("data"), dir.path().join("socket"));
    let free = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let [port, peer_port] = free.map(|it| it.local_addr().unwrap().port());
    let words = format!(
        "redynamo --bind 127.0.0.1 --port {port} --peer-port {peer_port} --admin-port off --io-threads 1 --dir"
    );
    let paths = [
        data.into_os_string(),
        "--unixsocket".into(),
        socket.clone().into(),
    ];
    let surroundings = Surroundings {
        environment: Default::default(),
        stdin: &|| Ok(String::new()),
    };
    let Ok(Invocation::Serve(settings)) =
        cli::read(words.split(' ').map(Into::into).chain(paths), surroundings)
    else {
        panic!("the settings are refused")
    };
    let node = std::thread::spawn(|| {
        redynamo::runtime::run_node(Arc::new(settings), cli::import::load_at_start).is_ok()
    });
    let connect = |_| {
        std::thread::sleep(Duration::from_millis(100));
        let mut client = BufReader::new(UnixStream::connect(&socket).ok()?);
        client
            .get_mut()
            .write_all(b"XGROUP CREATE feed readers $ MKSTREAM\n")
            .ok()?;
        ((&mut client).lines().next()?.ok()? == "+OK").then_some(client)
    };
    let (mut client, mut line) = ((0..600).find_map(connect).unwrap(), String::new());
    let mut dearer = Vec::new();
    for (commands, recorded) in COSTS {
        let numbers = (1_000..).take(SAMPLES * OPERATIONS_OF_SAMPLE);
        let requests =
            Vec::from_iter(numbers.map(|n| encode(&commands.replace('#', &n.to_string()))));
        let mut least = [usize::MAX; 6];
        for sample in requests.chunks(OPERATIONS_OF_SAMPLE) {
            let before = counts();
            sample
                .iter()
                .for_each(|it| exchange(&mut client, it, &mut line));
            for (at, after) in counts().into_iter().enumerate() {
                least[at] = least[at].min((after - before[at]) / sample.len());
            }
        }
        println!("{least:?} {commands:?}");
        if least
            .iter()
            .zip(recorded)
            .any(|(now, then)| *now > then + then / 5)
        {
            dearer.push((commands, least));
        }
    }
    client.get_mut().write_all(b"SHUTDOWN\n").unwrap();
    assert!(node.join().unwrap());
    assert_eq!(dearer, []);
}
